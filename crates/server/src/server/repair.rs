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
use lograft_actor::tasks::blocking;
use lograft_config::ServerConfig;
use lograft_node::Repair;
use lograft_os::clock::unix_time_ms;
use lograft_service::{Error, Reason};
use lograft_storage::incidents::{INCIDENTS_FILE, IncidentKind, Incidents, IndexedHash, MAX_REBUILDS};
use lograft_storage::{Directory, HostOs, LogError, Meta, Summary};
use lograft_types::LogIndex;
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep};
use tracing::{error, warn};

use super::directory::{OpenDirectory, log_options, open};
use super::ports::{Listeners, Ports, PortsTls};
use super::routes::{repair_peer_router, unavailable_client_router};
use super::{StartError, address, systemd};
use crate::peer::Dialer;
use crate::peer::repair::{Fetcher, Round};

/// The first and the longest pause after a round of requests without progress.
const RETRY: (Duration, Duration) = (Duration::from_millis(50), Duration::from_secs(1));

/// How long a node that knows no other member waits to be dialed by one. Members redial several times per second.
const LISTEN_PERIOD: Duration = Duration::from_secs(2);

/// The most ranges of entries that a message names.
const MAX_NAMED_RANGES: usize = 8;

/// Like [`open`], but repairs what is corrupt, which can wait for other members indefinitely. `incidents` are those
/// from before this start.
pub(super) async fn open_repaired(
    config: &ServerConfig,
    tls: &PortsTls,
    directory: &mut Directory,
    mut incidents: Incidents,
) -> Result<OpenDirectory, StartError> {
    let meta = directory.meta().expect("an initialized data directory should have metadata").clone();
    let (files, before) = (SnapshotFiles::new(directory.path(), meta.cluster_id), incidents.clone());
    let startup = Startup { config, tls, meta, files };
    if incidents.is_recurring() {
        return Err(startup.stay_out_of_service().await);
    }
    let has_log = startup.meta.has_log;
    if has_log
        && let Some(path) = Summary::find_corruption(&HostOs, directory.path(), startup.meta.identity())
    {
        incidents.detected(IncidentKind::Log, format!("{} is corrupt", path.display()), unix_time_ms());
    }
    if has_log && let Some(path) = Directory::scrub(directory.path()) {
        incidents.detected(IncidentKind::Metadata, format!("{} is corrupt", path.display()), unix_time_ms());
        if rewrite_meta(directory) {
            incidents.repaired(IncidentKind::Metadata);
        }
    }
    if incidents.expected.is_some() {
        startup.repair(incidents.expected, "this node's state has differed from the majority's").await?;
    }
    let mut opened = open(config, directory);
    if let Err(StartError::Log(error)) = &opened
        && let Some(corruption) = error.corruption()
    {
        let kind =
            if matches!(error, LogError::Gap { .. }) { IncidentKind::Snapshot } else { IncidentKind::Log };
        incidents.detected(kind, corruption.clone(), unix_time_ms());
        save(&incidents, directory.path());
        startup.repair(None, &corruption).await?;
        opened = open(config, directory);
    }
    let mut opened = opened?;
    if let Some(error) = opened.files.quarantine_skipped(&opened.start_state) {
        incidents.detected(IncidentKind::Snapshot, error.to_string(), unix_time_ms());
    }
    incidents.restarted();
    if incidents != before {
        save(&incidents, directory.path());
    }
    opened.start_state.incidents = incidents;
    Ok(opened)
}

/// Rewrites both copies of `meta.json`. Returns whether it did.
pub(super) fn rewrite_meta(directory: &mut Directory) -> bool {
    let meta = directory.meta().expect("an initialized data directory should have metadata").clone();
    directory.update(meta).inspect_err(|error| warn!(%error, "cannot rewrite a corrupt file")).is_ok()
}

/// Saves a running node's incidents whenever they change, until its actor has ended.
pub(super) async fn save_changes(mut incidents: watch::Receiver<Incidents>, dir: PathBuf) {
    while incidents.changed().await.is_ok() {
        let (incidents, dir) = (incidents.borrow_and_update().clone(), dir.clone());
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
    tls: &'a PortsTls,
    meta: Meta,
    files: SnapshotFiles,
}

impl Startup<'_> {
    async fn repair(&self, expected: Option<IndexedHash>, corruption: &str) -> Result<(), StartError> {
        let (meta, path) = (&self.meta, self.files.dir().to_owned());
        let failed = |source| StartError::Repair {
            corruption: corruption.to_owned(),
            name: meta.name.clone(),
            source: Box::new(source),
        };
        let mut repair =
            Repair::open(HostOs, &path, meta.identity(), &meta.members, meta.added_index).map_err(failed)?;
        expected.map_or(Ok(()), |expected| repair.expect(expected)).map_err(failed)?;
        let (dialer, listed) = (
            Dialer::new(self.tls.peers.clone(), Some(meta.cluster_id)),
            address::listed_peers(self.config, meta),
        );
        let fetcher = Arc::new(Fetcher::new(repair, meta.clone(), dialer, self.files.clone(), listed));
        let fetching = "repairing: this node's data is corrupt, and it is fetching what it has lost";
        let state = watch::Sender::new(fetching.to_owned());
        let (mut ports, _serves) = self.serve(state.subscribe(), Some(Arc::clone(&fetcher))).await?;
        let (begun, mut pause) = (Instant::now(), RETRY.0);
        let outcome = loop {
            match fetcher.round(log_options(self.config)).await {
                Ok(Round::Done) => break Ok(()),
                Ok(Round::Progress) => drop(state.send_replace(fetching.to_owned())),
                Ok(Round::Removed) => break Err(StartError::Removed { path }),
                Ok(Round::Stalled { missing, peers: 0, .. }) if begun.elapsed() > LISTEN_PERIOD => {
                    break Err(StartError::LostEntries {
                        corruption: corruption.to_owned(),
                        entries: name_entries(&missing),
                        path,
                    });
                }
                Ok(Round::Stalled { missing, peers, failures }) => {
                    let text = stalled(&missing, &failures);
                    if peers > 0 && state.send_replace(text.clone()) != text {
                        error!(?failures, "{text}");
                    }
                    sleep(pause).await;
                    pause = (2 * pause).min(RETRY.1);
                }
                Err(error) => break Err(failed(error)),
            }
        };
        // The ports are bound again when the node starts.
        ports.shutdown().await;
        outcome
    }

    /// Returns only if the ports cannot be opened. Exiting instead would make a service manager restart the node.
    async fn stay_out_of_service(&self) -> StartError {
        let text = format!(
            "out of service: this node's state was corrupt more than {MAX_REBUILDS} times within a day. Test the \
             machine's memory; then remove {INCIDENTS_FILE} from the data directory, and restart the node"
        );
        error!("{text}");
        match self.serve(watch::channel(text).1, None).await {
            Ok(_ports) => std::future::pending().await,
            Err(error) => error,
        }
    }

    /// Opens the ports, which answer with `state` for as long as the result lives.
    async fn serve(
        &self,
        state: watch::Receiver<String>,
        fetcher: Option<Arc<Fetcher>>,
    ) -> Result<(JoinSet<()>, watch::Sender<bool>), StartError> {
        let (listeners, (serves, stopping)) =
            (Listeners::bind(self.config, None).await?, watch::channel(false));
        systemd::ready(&state.borrow());
        let peers = repair_peer_router(state.clone(), fetcher, self.files.clone());
        let clients = unavailable_client_router(false, move || {
            Error::rejected(Reason::Repairing, state.borrow().clone())
        });
        Ok((
            Ports::new(self.config, clients.clone(), clients, peers).serve(listeners, self.tls, &stopping),
            serves,
        ))
    }
}

/// Describes a repair that makes no progress. Unauthenticated clients see this, so it omits the reasons of `failures`.
fn stalled(missing: &[RangeInclusive<LogIndex>], failures: &BTreeMap<String, String>) -> String {
    let names: Vec<_> = failures.keys().map(String::as_str).collect();
    let situation = match names.is_empty() {
        true => format!(
            "no member has offered an intact copy of entry {}, which may be committed. If that lasts, restore a backup, \
             or accept the loss with `lograft recover`",
            missing[0].start()
        ),
        false => format!("it waits for a copy from {}", names.join(" or ")),
    };
    format!(
        "repairing: this node has lost {} to corruption, and {situation} (docs/guide/troubleshooting.md, \"A log is corrupt\")",
        name_entries(missing)
    )
}

/// Names entries by their indexes, as in "entries 7, 12 to 15".
pub fn name_entries(ranges: &[RangeInclusive<LogIndex>]) -> String {
    let name = |range: &RangeInclusive<LogIndex>| match range.clone().into_inner() {
        (first, last) if first == last => first.to_string(),
        (first, last) => format!("{first} to {last}"),
    };
    let named: Vec<_> = ranges.iter().take(MAX_NAMED_RANGES).map(name).collect();
    let noun = if matches!(ranges, [only] if only.start() == only.end()) { "entry" } else { "entries" };
    format!("{noun} {}{}", named.join(", "), if ranges.len() > named.len() { " and more" } else { "" })
}
