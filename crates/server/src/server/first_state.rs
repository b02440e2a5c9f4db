//! The stage of a start in which the members [agree](crate::peer::repair::agreement) on their cluster's first state.

use std::ops::ControlFlow;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use lograft_actor::snapshot_files::load_threads;
use lograft_admission::memory::load_limit;
use lograft_config::ServerConfig;
use lograft_node::space::budget::Budget;
use lograft_node::{LoadLimit, load_within};
use lograft_os::{Os as _, process, threads};
use lograft_runtime::tasks::blocking;
use lograft_storage::{Directory, DirectoryState, HostOs, Meta, snapshot};
use lograft_types::ConfiguredMember;
use tokio::time::{Instant, sleep};
use tracing::warn;

use super::StartError;
use super::joining::probe;
use super::lifecycle::{Lifecycle, Phase};
use crate::data_dir::enrollment::{late_member_meta, restored_with};
use crate::fingerprint::Contents;
use crate::peer::majority::Absence;
use crate::peer::repair::agreement::{Agreement, Round};
use crate::peer::routes::agreement_peer_router;
use crate::peer::{Dialback, Dialer};

const PAUSE: Duration = Duration::from_millis(100);
const REMINDER_INTERVAL: Duration = Duration::from_secs(5);
/// How long a node keeps answering after it has found a conflict, so that the others report it too, and do not wait.
const CONFLICT_LINGER: Duration = Duration::from_secs(2);
/// How long a node waits for the connections that still share its offered state.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(5);

pub(super) const READING: &str = "reading this member's state";

const MAJORITY_ADVICE: &str =
    "A majority of restored members continues without the others after a few seconds";
const SUPERSEDED: &str = "the other members were restored from a snapshot, and this one has data from before that: move its \
                          data directory away, and restore the same snapshot here";

/// Replaces a [provisional](DirectoryState::Provisional) state by the newest one that any member has restored.
pub(super) async fn settle(
    config: &ServerConfig,
    lifecycle: &mut Lifecycle,
    directory: &mut Directory,
) -> Result<(), StartError> {
    let own = directory.meta().expect("an initialized data directory should have metadata").clone();
    let dir = directory.path();
    let advice = "Restore the same URL with the same flags for every member, and start them";
    lifecycle.enter(Phase::Agreeing, READING);
    let contents = load_restored(dir, &own, load_limit(config.budget)).await?;
    let meta = match agree(config, lifecycle, dir, own.clone(), contents, dir, advice).await? {
        Outcome::Own => Meta { state: DirectoryState::Restored(own.state.first()), ..own },
        Outcome::Other(meta) => *meta,
        Outcome::TooLarge { .. } => unreachable!("a restored state has no footprint"),
    };
    Ok(directory.update(meta)?)
}

/// Converts this member's files, and returns a data directory in `staging_dir` with the state on which the members have
/// agreed. `prepare` returns the work that writes a directory within a budget, and `refusal` the error for a reason.
pub(super) async fn choose_conversion<F: FnOnce() -> Result<(Meta, Contents), String> + Send + 'static>(
    config: &ServerConfig,
    lifecycle: &mut Lifecycle,
    staging_dir: &Path,
    advice: &str,
    prepare: impl Fn(&Lifecycle, Budget, PathBuf) -> F,
    refusal: impl Fn(String) -> StartError,
) -> Result<PathBuf, StartError> {
    let own_dir = staging_dir.join("own");
    let copy_dir = staging_dir.join("copy");
    let mut budget = config.budget;
    loop {
        let removed = HostOs.remove_tree(staging_dir);
        removed.map_err(|error| refusal(format!("cannot remove {}: {error}", staging_dir.display())))?;
        let converted = on_own_thread(prepare(lifecycle, budget, own_dir.clone())).await;
        let whose = if budget == config.budget { "" } else { "within the smallest member's memory: " };
        let (meta, contents) = converted.map_err(|why| refusal(format!("{whose}{why}")))?;

        let mut copy = Directory::open_for_restore(&copy_dir)?;
        match agree(config, lifecycle, &own_dir, meta, contents.within(budget), &copy_dir, advice).await {
            Ok(Outcome::Own) => return Ok(own_dir),
            Ok(Outcome::Other(meta)) => return Ok(copy.initialize(*meta).map(|()| copy_dir)?),
            Ok(Outcome::TooLarge { limit_bytes }) => budget.limit_bytes = limit_bytes,
            Err(StartError::Disagreement(why)) => return Err(refusal(why)),
            Err(error) => return Err(error),
        }
        warn!(limit_bytes = budget.limit_bytes, "another member has less memory: keeping less history");
    }
}

async fn load_restored(dir: &Path, meta: &Meta, limit: LoadLimit) -> Result<Contents, StartError> {
    let index = meta.state.first().snapshot().map(|id| id.index).unwrap_or_default();
    let file = snapshot::open_at(&HostOs, dir, index, meta.cluster_id)?;
    let store =
        blocking(move || load_within(&file, load_threads(), limit, &|_, _| ControlFlow::Continue(())))
            .await?;
    // A backup has only committed entries.
    let committed = store.revision();
    Ok(Contents::from_lograft(store, committed))
}

/// Runs `work` on a thread that ends with it. The allocator keeps memory for the thread that allocated it, so an idle
/// thread of a pool would hold that of a dropped store while the next one is loaded.
pub(super) async fn on_own_thread<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> T {
    let (sender, result) = tokio::sync::oneshot::channel();
    let thread = threads::spawn("lograft-convert", move || {
        let output = work();
        process::release_all_free_memory();
        // The caller may have been cancelled.
        drop(sender.send(output));
    });
    blocking(move || thread.join()).await;
    result.await.expect("the thread should have sent a result")
}

/// Frees a state that is no longer offered, because there may be no space for a second one.
async fn release(own: Arc<Agreement>) {
    let deadline = Instant::now() + RELEASE_TIMEOUT;
    while Arc::strong_count(&own) > 1 && Instant::now() < deadline {
        sleep(PAUSE / 10).await;
    }
    on_own_thread(move || drop(own)).await;
}

/// How the offer of a state has ended.
enum Outcome {
    /// It is chosen.
    Own,
    /// Another state is chosen, and the node gets this metadata.
    Other(Box<Meta>),
    /// It must be converted again, within the memory limit of another member.
    TooLarge { limit_bytes: u64 },
}

/// Offers the snapshot in `dir` until the members have agreed. Another member's is copied to `copy_dir`.
async fn agree(
    config: &ServerConfig,
    lifecycle: &mut Lifecycle,
    dir: &Path,
    meta: Meta,
    contents: Contents,
    copy_dir: &Path,
    advice: &str,
) -> Result<Outcome, StartError> {
    let phase = lifecycle.phase();
    let moved =
        if meta.state.first().continues_member() { Vec::new() } else { restored_with(config, &meta)? };
    let own = Agreement::open(dir, &meta, Some(contents), moved)?;
    let dialback = Dialback::for_first_state(&meta);
    lifecycle.enter_with_peers(phase, "asking the other members", agreement_peer_router(&own, &dialback));
    let dialer = Dialer::new(lifecycle.tls.peers.clone(), Some(meta.cluster_id)).with_dialback(dialback);
    let mut question = own.first_question();
    let mut absence = config.policies.bootstraps_by_majority.then(Absence::default);
    let advice = if absence.is_some() && !own.is_used(&own.candidate) { MAJORITY_ADVICE } else { advice };
    let mut reminder = Instant::now() + 10 * PAUSE;
    let copied = loop {
        let mut round = own.round(&dialer, &mut question, absence.as_mut()).await;
        let is_waiting = matches!(&round, Round::Waiting(missing) if !missing.is_empty());
        // The members may have been down during a tentative restore, and belong to a cluster.
        if is_waiting
            && meta.tentative_since_s.is_some()
            && probe(config, &lifecycle.tls, config.others()).find_member().await.is_some()
        {
            round = Round::Late;
        }
        let (text, reasons) = match round {
            Round::Late => return Ok(Outcome::Other(Box::new(late_member_meta(meta)))),
            Round::TooLarge(limit_bytes) => {
                lifecycle.enter(phase, "shortening the history");
                release(own).await;
                return Ok(Outcome::TooLarge { limit_bytes });
            }
            Round::Superseded => (SUPERSEDED.to_owned(), String::new()),
            Round::Conflict(why) => {
                sleep(CONFLICT_LINGER).await;
                return Err(StartError::Disagreement(why));
            }
            Round::Chosen(chosen) if chosen.equals(&own.candidate) => break None,
            Round::Chosen(chosen) => {
                snapshot::remove_leftovers(&HostOs, copy_dir)?;
                let Err(failure) = own.download(&dialer, &chosen, copy_dir).await else {
                    break Some(chosen);
                };
                ("fetching the latest state from another member".to_owned(), failure.why)
            }
            Round::Waiting(missing) if missing.is_empty() => {
                ("comparing the members' data".to_owned(), String::new())
            }
            Round::Waiting(missing) => {
                let names: Vec<_> = missing.keys().map(String::as_str).collect();
                (format!("waiting for {}. {advice}", names.join(" and ")), format!("{missing:?}"))
            }
        };
        let text = lifecycle.report(&text);
        if Instant::now() >= reminder {
            reminder = Instant::now() + REMINDER_INTERVAL;
            warn!(reasons, "{text}");
            if is_waiting {
                lifecycle.wait_for_members();
            }
        }
        sleep(PAUSE).await;
    };
    lifecycle.enter(phase, "storing the chosen state");
    release(own).await;
    Ok(copied.map_or(Outcome::Own, |chosen| {
        let state = DirectoryState::Restored(meta.state.first().replaced_by(Some(chosen.state_id())));
        let members = chosen.membership().members.iter().map(ConfiguredMember::contact);
        Outcome::Other(Box::new(Meta { members: members.collect(), state, ..meta }))
    }))
}
