//! Opens a data directory that may be corrupt, and repairs it first if it is.
//!
//! During a repair the ports are open, so that peers can fetch from this node and operators can see what it waits for.
//! But there is no node yet: nothing votes, acknowledges or serves data.

use std::collections::BTreeMap;
use std::ops::RangeInclusive;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use lograft_actor::snapshot_files::SnapshotFiles;
use lograft_admission::memory::load_limit;
use lograft_config::ServerConfig;
use lograft_node::{Repair, RepairError};
use lograft_os::clock::unix_time_ms;
use lograft_runtime::tasks::blocking;
use lograft_storage::incidents::{INCIDENTS_FILE, IncidentKind, Incidents, IndexedHash, MAX_REBUILDS};
use lograft_storage::{Directory, HostOs, LogError, Meta, STOP_FILE, Summary};
use lograft_types::LogIndex;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use tracing::{error, warn};

use super::lifecycle::{Lifecycle, Phase};
use super::{StartError, address};
use crate::data_dir::enrollment::record_dismissal;
use crate::data_dir::open::{OpenDirectory, in_background, load};
use crate::data_dir::{DataDirError, name_entries};
use crate::peer::repair::{Fetcher, Round};
use crate::peer::routes::repair_peer_router;
use crate::peer::{Dialback, Dialer};

/// The first and the longest pause after a round of requests without progress.
const RETRY: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(1));

/// How long a node that knows no other member waits to be dialed by one. Members redial several times per second.
const LISTEN_PERIOD: Duration = Duration::from_secs(2);

const LOADING: &str = "reading the snapshot and the log";

/// Like [`load`], but repairs what is corrupt, which can wait for other members indefinitely. `incidents` are those
/// from before this start.
pub(super) async fn open_repaired(
    config: &ServerConfig,
    lifecycle: &mut Lifecycle,
    mut directory: Directory,
    mut incidents: Incidents,
) -> Result<(Directory, OpenDirectory), StartError> {
    lifecycle.enter(Phase::Loading, LOADING);
    let meta = directory.meta().expect("an initialized data directory should have metadata").clone();
    let files = SnapshotFiles::new(directory.path(), meta.cluster_id);
    let before = incidents.clone();
    let mut startup = Startup { config, lifecycle, meta, files };
    if incidents.is_recurring() {
        return Err(startup.stay_out_of_service().await);
    }
    let has_log = startup.meta.state.has_log();
    if has_log
        && let Some(path) = Summary::find_corruption(&HostOs, directory.path(), startup.meta.identity())
    {
        incidents.detected(IncidentKind::Log, format!("{} is corrupt", path.display()), unix_time_ms());
    }
    if has_log && let Some(path) = Directory::scrub(directory.path()) {
        incidents.detected(IncidentKind::Metadata, format!("{} is corrupt", path.display()), unix_time_ms());
        if rewrite_meta(&mut directory) {
            incidents.repaired(IncidentKind::Metadata);
        }
    }
    if incidents.expected.is_some() {
        startup.repair(incidents.expected, "this node's state has differed from the majority's").await?;
    }
    let (mut directory, mut opened) = startup.load(directory).await;
    if let Err(DataDirError::Log(error)) = &opened
        && let Some(corruption) = error.corruption()
    {
        let kind =
            if matches!(error, LogError::Gap { .. }) { IncidentKind::Snapshot } else { IncidentKind::Log };
        incidents.detected(kind, corruption.clone(), unix_time_ms());
        save(&incidents, directory.path());
        startup.repair(None, &corruption).await?;
        (directory, opened) = startup.load(directory).await;
    }
    let mut opened = opened?;
    if let Some(error) = &opened.skipped {
        incidents.detected(IncidentKind::Snapshot, error.to_string(), unix_time_ms());
    }
    incidents.restarted();
    if incidents != before {
        save(&incidents, directory.path());
    }
    opened.start_state.incidents = incidents;
    Ok((directory, opened))
}

/// Rewrites both copies of `meta.json`. Returns whether it did.
pub(super) fn rewrite_meta(directory: &mut Directory) -> bool {
    let meta = directory.meta().expect("an initialized data directory should have metadata").clone();
    directory.update(meta).inspect_err(|error| warn!(%error, "cannot rewrite a corrupt file")).is_ok()
}

/// Saves a running node's incidents whenever they change, until its actor has ended.
pub(super) async fn save_changes(mut incidents: watch::Receiver<Incidents>, dir: PathBuf) {
    while incidents.changed().await.is_ok() {
        let incidents = incidents.borrow_and_update().clone();
        let dir = dir.clone();
        blocking(move || save(&incidents, &dir)).await;
    }
}

fn save(incidents: &Incidents, dir: &Path) {
    if let Err(error) = incidents.save(&HostOs, dir) {
        warn!(%error, "cannot record the incident in the data directory");
    }
}

struct Startup<'a> {
    config: &'a ServerConfig,
    lifecycle: &'a mut Lifecycle,
    meta: Meta,
    files: SnapshotFiles,
}

impl Startup<'_> {
    async fn load(&mut self, directory: Directory) -> (Directory, Result<OpenDirectory, DataDirError>) {
        let options = self.config.log_options();
        let budget = self.config.budget;
        let progress = self.lifecycle.progress(LOADING);
        in_background(directory, move |directory| load(options, budget, directory, &progress)).await
    }

    async fn repair(&mut self, expected: Option<IndexedHash>, corruption: &str) -> Result<(), StartError> {
        let meta = &self.meta;
        let path = self.files.dir().to_owned();
        let failed = |source| StartError::Repair {
            corruption: corruption.to_owned(),
            name: meta.name.clone(),
            source: Box::new(source),
        };
        let own = meta.clone();
        let dir = path.clone();
        let scanned = blocking(move || {
            let mut repair = Repair::open(HostOs, &dir, own.identity(), &own.members, own.added_index)?;
            if let Some(expected) = expected {
                repair.expect(expected)?;
            }
            Ok(repair)
        });
        let repair = scanned.await.map_err(failed)?.within(load_limit(self.config.budget));
        let dialback = Dialback::open(meta, watch::Sender::default());
        let dialer = Dialer::new(self.lifecycle.tls.peers.clone(), Some(meta.cluster_id))
            .with_dialback(dialback.clone());
        let listed = address::listed_peers(self.config, meta);
        let meta = meta.clone();
        let files = self.files.clone();
        let fetcher = blocking(move || Arc::new(Fetcher::new(repair, meta, dialer, files, listed))).await;
        let fetching = "this node's data is corrupt, and it is fetching what it has lost";
        let status = self.lifecycle.status();
        let peers = repair_peer_router(status.clone(), Arc::clone(&fetcher), self.files.clone(), &dialback);
        self.lifecycle.enter_with_peers(Phase::Repairing, fetching, peers);
        let begun = Instant::now();
        let mut pause = RETRY.0;
        let outcome = loop {
            match fetcher.round(self.config.log_options()).await {
                Ok(Round::Done) => break Ok(()),
                Ok(Round::Progress) => drop(self.lifecycle.report(fetching)),
                Ok(Round::Removed) => break Err(DataDirError::Removed { path }.into()),
                Ok(Round::Stalled { .. }) if let Some(why) = fetcher.dismissal.get() => {
                    record_dismissal(&path, why);
                    break Err(
                        DataDirError::Dismissed { file: path.join(STOP_FILE), why: why.clone() }.into()
                    );
                }
                Ok(Round::Stalled { missing, peers: 0, .. }) if begun.elapsed() > LISTEN_PERIOD => {
                    break Err(StartError::LostEntries {
                        corruption: corruption.to_owned(),
                        entries: name_entries(&missing),
                        path,
                    });
                }
                Ok(Round::Stalled { missing, peers, failures }) => {
                    let text = stalled(&missing, &failures);
                    if peers > 0 && !status.borrow().ends_with(&text) {
                        let text = self.lifecycle.report(&text);
                        error!(?failures, "{text}");
                    }
                    if !failures.is_empty() && begun.elapsed() > LISTEN_PERIOD {
                        self.lifecycle.wait_for_members();
                    }
                    sleep(pause).await;
                    pause = (2 * pause).min(RETRY.1);
                }
                Err(RepairError::OutOfMemory(error)) => break Err(DataDirError::OutOfMemory(error).into()),
                Err(error) => break Err(failed(error)),
            }
        };
        self.lifecycle.enter(Phase::Loading, LOADING);
        outcome
    }

    /// Waits forever. Exiting instead would make a service manager restart the node. A node inside another
    /// program has no such manager, and reports the error to that program.
    async fn stay_out_of_service(&mut self) -> StartError {
        let text = format!(
            "this node's state was corrupt more than {MAX_REBUILDS} times within a day. Test the machine's memory; \
             then remove {INCIDENTS_FILE} from the data directory, and restart the node"
        );
        if !self.config.notifies_systemd {
            return StartError::OutOfService(text);
        }
        self.lifecycle.enter(Phase::OutOfService, &text);
        let status = self.lifecycle.status().borrow().clone();
        error!("{status}");
        std::future::pending().await
    }
}

/// Describes a repair that makes no progress. Unauthenticated clients see this, so it omits the reasons of `failures`.
fn stalled(missing: &[RangeInclusive<LogIndex>], failures: &BTreeMap<String, String>) -> String {
    let names: Vec<_> = failures.keys().map(String::as_str).collect();
    let situation = match names.is_empty() {
        true => format!(
            "no member has offered an intact copy of entry {}, which may be committed. If that lasts while the other \
             members serve requests, move its directory away and run `lograft member replace`. Otherwise restore a backup, \
             or accept the loss with `lograft recover`",
            missing[0].start()
        ),
        false => format!("it waits for a copy from {}", names.join(" or ")),
    };
    format!(
        "this node has lost {} to corruption, and {situation} (`lograft help troubleshooting`, \"A log is corrupt\")",
        name_entries(missing)
    )
}
