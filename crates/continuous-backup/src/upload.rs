//! The task that keeps a backup up to date.
//!
//! The leader uploads. It learns from the bucket where its predecessor has stopped, and reads the entries from its log,
//! so the write path does nothing for a backup and never waits for one. If the log no longer has them, it starts again
//! from a snapshot. A member without a leader uploads the entries that it has applied: there may never be another leader.

mod chunks;
mod cursor;
mod probe;
mod snapshot;

use std::path::PathBuf;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use futures_util::FutureExt;
use lograft_actor::{NodeHandle, RequestOptions};
use lograft_admission::memory::detect_budget;
use lograft_kv::Store;
use lograft_node::{ClientRequest, ResponseBody, RoleName, Status};
use lograft_os::clock::unix_time_ms;
use lograft_runtime::tasks::{blocking, raise};
use lograft_storage::snapshot::SnapshotHeader;
use lograft_storage::{BACKUP_MARKER_FILE, HostOs, LogReader, Os};
use lograft_types::level::Feature;
use lograft_types::uploads::{BackupStatus, BackupTask};
use lograft_types::{LogIndex, MemberChange};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, timeout};
use tracing::warn;

use crate::Error;
use crate::bucket::Bucket;
use crate::catalog::{Catalog, check_encryption};
use crate::check::Checker;
use crate::expiry::{Expiry, Members};
use crate::keys::Keys;
use crate::object::{Head, OBJECT_BYTES, Object, Point, Series};
use crate::report::{Backoff, Reporter};
use cursor::{Cursor, End, Verdicts};
use snapshot::Start;

/// The pause between two rounds. Of ten seconds, it leaves enough for an election and the next leader's first round.
const PAUSE: Duration = Duration::from_secs(2);
/// The pause after failed rounds. It still lets a write reach a target within ten seconds of its return.
const RETRY: Backoff = Backoff::new(PAUSE, Duration::from_secs(8));
/// The pause after rounds in which the target has lost a whole snapshot.
const RESEND: Backoff = Backoff::new(PAUSE, Duration::from_secs(600));
/// Each listing costs money. A leader without writes first waits this long for the next, and then longer and longer.
const IDLE_LISTING: Duration = Duration::from_secs(10);
const IDLE_GROWTH_FACTOR: u32 = 4;
const LONGEST_IDLE_LISTING: Duration = Duration::from_secs(600);
/// How often an uploader without a key looks for encrypted series at its URL.
const ENCRYPTION_CHECK_PERIOD: Duration = Duration::from_secs(60);
/// A listing is followed by a rest that is this many times as long, up to [`LONGEST_REST`].
const REST_FACTOR: u32 = 50;
const LONGEST_REST: Duration = Duration::from_secs(60);
/// The longest pause after failed uploads of a snapshot.
const LONGEST_SNAPSHOT_PAUSE: Duration = Duration::from_secs(1800);
/// A snapshot is due after this long, or after a quarter of the retention, because only a snapshot lets anything expire.
const SNAPSHOT_PERIOD: Duration = Duration::from_hours(24);
/// A snapshot is also due after this many chunks, which a new leader must list and a restore must fetch.
const MAX_CHUNKS: u64 = 5000;
/// It is also due once the chunks are this many times as large as the last one, or as [`MIN_SNAPSHOT_BYTES`].
const GROWTH_FACTOR: u64 = 4;
const MIN_SNAPSHOT_BYTES: u64 = 64 << 20;
/// An object takes at most this fraction of the memory limit. Uploads and the check hold several copies.
const OBJECTS_PER_LIMIT: usize = 256;
/// No path or object name is longer.
const MAX_URL_BYTES: usize = 8192;

/// What the task needs. See the [crate](crate).
#[derive(Clone, Debug)]
pub struct Uploader {
    /// The node.
    pub node: NodeHandle,
    /// Its log.
    pub log: LogReader<HostOs>,
    /// Its `--memory-limit`.
    pub max_memory_bytes: Option<u64>,
    /// Its data directory, where a snapshot waits for its upload if memory is tight.
    pub data_dir: PathBuf,
    /// Where the backup is.
    pub bucket: Arc<dyn Bucket>,
    /// For how long every point stays restorable.
    pub retention: Duration,
    /// The file with the keys, which is reread in each round.
    pub key_file: Option<PathBuf>,
    /// The other members.
    pub members: Arc<dyn Members>,
    /// Receives the progress.
    pub reporter: Reporter,
}

/// What a node does for the backup.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Duty {
    /// It uploads, checks and expires.
    Leader,
    /// It has no leader, and only appends entries.
    Stranded,
    /// It only probes the target.
    Follower,
}

/// The state of one period with the same duty, series and keys.
#[derive(Debug)]
struct Shift {
    duty: Duty,
    series: Series,
    /// `None` while the series has no snapshot.
    cursor: Option<Cursor>,
    verdicts: Verdicts,
    /// When the bucket was last listed, and the rest after that. `None` if it must be asked now.
    listed: Option<(Instant, Duration)>,
    /// The rest after the next listing, if nothing is written until then.
    idle_rest: Duration,
    /// When the target last allowed uploads.
    encryption_checked: Option<Instant>,
    /// What was last reported about plaintext in the series.
    refusal: Option<String>,
    /// Whether an object was lost or corrupt, and no snapshot has followed.
    needs_snapshot: Arc<AtomicBool>,
    /// The upload of a snapshot beside the entries.
    snapshot: JoinSet<()>,
    last_snapshot: Option<Instant>,
    /// The expiry, or the probe.
    maintenance: JoinSet<()>,
    check: JoinSet<()>,
}

impl Uploader {
    /// Uploads until the node has stopped. Once `stopping` changes, it does a last round.
    pub async fn run(self, mut keys: Keys, mut stopping: watch::Receiver<()>) {
        let mut shift = None;
        let mut backoff = RETRY;
        let mut resend = RESEND;
        let mut had_leader = true;
        let mut is_last = false;
        let mut is_marked = self.read_marker().await;
        // The end of the log with which the node has started.
        let mut replay_end = LogIndex::new(u64::MAX);
        while let Ok(node) = self.node.status().await {
            let duty = match node.leader {
                _ if node.role == RoleName::Leader => Duty::Leader,
                // An ordinary election is over by the next round.
                None if !had_leader || is_last => Duty::Stranded,
                Some(_) | None => Duty::Follower,
            };
            had_leader = node.leader.is_some();
            replay_end = replay_end.min(node.last_index);
            let is_replaying = match duty {
                Duty::Leader => node.applied_index < replay_end,
                Duty::Stranded => node.applied_index < replay_end.min(node.commit_index),
                Duty::Follower => false,
            };
            // A clone of the store would keep alive all that the replay replaces.
            if is_replaying && !is_last {
                is_last = timeout(PAUSE / 20, stopping.changed()).await.is_ok();
                continue;
            }
            self.reload(&mut keys).await;

            let result = self.round(&mut shift, duty, &node, &keys).await;
            self.reporter.record(BackupTask::Upload, &result);
            self.reporter.update(|status| status.keeps_versions = self.bucket.keeps_versions());
            if !is_marked && Feature::BackupMarker.is_enabled_at(node.feature_level) {
                is_marked = self.write_marker().await;
            }
            if is_last {
                return;
            }
            let pause = match result {
                Err(Error::Corrupt(_)) if duty == Duty::Leader => resend.next(),
                Err(_) if duty == Duty::Leader => backoff.next(),
                Err(_) | Ok(()) => {
                    backoff = RETRY;
                    resend = RESEND;
                    PAUSE
                }
            };
            is_last = timeout(pause, stopping.changed()).await.is_ok();
        }
    }

    /// Learns whether the backup has worked before a restart, which an unreachable target cannot tell.
    async fn read_marker(&self) -> bool {
        let path = self.data_dir.join(BACKUP_MARKER_FILE);
        let marked = blocking(move || HostOs.read_file(&path, MAX_URL_BYTES)).await;
        self.reporter
            .update(|status| status.has_worked = marked.is_ok_and(|url| url == status.url.as_bytes()));
        self.reporter.working_url().is_some()
    }

    /// Records that the backup has worked, if it has. Returns whether it is recorded.
    async fn write_marker(&self) -> bool {
        let Some(url) = self.reporter.working_url() else { return false };
        let path = self.data_dir.join(BACKUP_MARKER_FILE);
        blocking(move || HostOs.write_file(&path, url.as_bytes())).await.is_ok()
    }

    /// Keeps the keys if the file has become unusable.
    async fn reload(&self, keys: &mut Keys) {
        let Some(path) = self.key_file.clone() else { return };
        let loaded = blocking(move || Keys::load(Some(&path)).map_err(Error::Key)).await;
        self.reporter.record(BackupTask::KeyFile, &loaded);
        if let Ok(loaded) = loaded {
            self.reporter.update(|status| status.key_ids = loaded.ids().names());
            *keys = loaded;
        }
    }

    async fn round(
        &self,
        current: &mut Option<Shift>,
        duty: Duty,
        node: &Status,
        keys: &Keys,
    ) -> Result<(), Error> {
        let members = self.node.request(ClientRequest::Members, RequestOptions::default()).await;
        let lineage = match members.map(|response| response.body) {
            Ok(ResponseBody::Members(membership)) if membership.lineage != 0 => membership.lineage,
            Err(error) if duty == Duty::Leader => return Err(Error::node(error)),
            // The cluster has only just begun.
            Ok(_) | Err(_) => return Ok(()),
        };
        current.take_if(|shift| {
            shift.duty != duty || shift.series.lineage != lineage || shift.series.keys.ids() != keys.ids()
        });
        let series = Series {
            bucket: Arc::clone(&self.bucket),
            keys: keys.clone(),
            cluster: node.header.cluster,
            lineage,
        };
        let shift = current.get_or_insert_with(|| self.begin_shift(duty, series));
        for tasks in [&mut shift.maintenance, &mut shift.check] {
            if let Some(ended) = tasks.try_join_next() {
                raise(ended);
            }
        }
        if duty == Duty::Follower {
            return Ok(());
        }

        let begun_ms = unix_time_ms();
        let result = self.catch_up(shift).await;
        match result {
            // A restore with the key would refuse it, so the lag grows.
            Ok(()) if shift.cursor.as_ref().is_some_and(|cursor| cursor.rests_on_plaintext) => {}
            Ok(()) => self.reporter.update(|status| status.current_at_ms = Some(begun_ms)),
            // An upload that has failed may have left an object.
            Err(_) => shift.listed = None,
        }
        if matches!(result, Err(Error::Key(_))) {
            shift.stop_tasks().await;
        }
        result
    }

    fn begin_shift(&self, duty: Duty, series: Series) -> Shift {
        self.reporter.update(|status| {
            *status = BackupStatus {
                current_at_ms: (duty != Duty::Follower)
                    .then(|| status.current_at_ms.unwrap_or_else(unix_time_ms)),
                series: series.to_string(),
                ..status.lasting()
            };
        });
        let mut maintenance = JoinSet::new();
        if duty == Duty::Follower {
            maintenance.spawn(probe::run(self.clone(), series.clone()).boxed());
        }
        Shift {
            duty,
            series,
            cursor: None,
            verdicts: Verdicts::new(),
            listed: None,
            idle_rest: IDLE_LISTING,
            encryption_checked: None,
            refusal: None,
            needs_snapshot: Arc::default(),
            snapshot: JoinSet::new(),
            last_snapshot: None,
            maintenance,
            check: JoinSet::new(),
        }
    }

    /// Clones the node's state; `None` if this round has nothing to upload.
    async fn export(&self, shift: &Shift) -> Result<Option<(SnapshotHeader, Store)>, Error> {
        let exported = self.node.request(ClientRequest::Export, RequestOptions::default()).await;
        match exported.map(|response| response.body) {
            Ok(ResponseBody::Exported(state)) if state.0.configuration.lineage == shift.series.lineage => {
                Ok(Some(*state))
            }
            Err(error) if shift.duty == Duty::Leader => Err(Error::node(error)),
            Ok(_) | Err(_) => Ok(None),
        }
    }

    /// The size at which an object ends.
    fn object_bytes(&self) -> usize {
        OBJECT_BYTES.min(detect_budget(self.max_memory_bytes).scale_bytes() / OBJECTS_PER_LIMIT)
    }

    /// Brings the backup up to the node's current state.
    async fn catch_up(&self, shift: &mut Shift) -> Result<(), Error> {
        let leads = shift.duty == Duty::Leader;
        let Some((header, store)) = self.export(shift).await? else { return Ok(()) };
        let head = Head::with_state(header.last.term, &store);
        // The target may be slow, and only a snapshot needs the store.
        let mut store = Some(store);
        let old_states = &self.node.admission().old_states;

        if let Some(ended) = shift.snapshot.try_join_next() {
            raise(ended);
            shift.listed = None;
        }
        let is_idle = shift.cursor.as_ref().is_some_and(|cursor| cursor.end.revision == header.revision);
        if !is_idle {
            shift.idle_rest = IDLE_LISTING;
        }
        let least_rest = if is_idle { shift.idle_rest.min(self.retention) } else { Duration::ZERO };
        let period = ENCRYPTION_CHECK_PERIOD.max(least_rest);
        if shift.encryption_checked.is_none_or(|checked| checked.elapsed() >= period) {
            old_states.holding(&mut store, check_encryption(&shift.series)).await?;
            shift.encryption_checked = Some(Instant::now());
        }
        if shift.listed.is_none_or(|(listed, rest)| listed.elapsed() >= rest.max(least_rest)) {
            if is_idle && shift.listed.is_some() {
                shift.idle_rest = LONGEST_IDLE_LISTING.min(shift.idle_rest * IDLE_GROWTH_FACTOR);
            }
            old_states.holding(&mut store, self.examine(shift, &header)).await?;
        }

        let may_wait = !self.is_snapshot_due(shift);
        let is_continued =
            old_states.holding(&mut store, self.send_entries(shift, &header, head, may_wait)).await?;
        if leads && !is_continued {
            blocking(move || drop(store)).await;
            self.restart(shift).await?;
        } else if self.is_snapshot_due(shift)
            && let Some(store) = store
        {
            self.start_snapshot(shift, header, store);
        }
        Ok(())
    }

    /// Lists what a restore of the latest state needs. Also returns how long to rest before the next listing.
    async fn list(&self, series: &Series) -> Result<(Catalog, Duration), Error> {
        let begun = Instant::now();
        let catalog = Catalog::latest(series.clone()).await?;
        self.reporter.update(|status| {
            status.checked_ms = catalog.checked_ms().unwrap_or(0);
            status.has_worked |= catalog.end() != Point::default();
        });
        catalog.check_keys()?;
        Ok((catalog, LONGEST_REST.min(REST_FACTOR * begun.elapsed())))
    }

    /// Asks the bucket where the series ends, which also reveals objects that are foreign or were lost.
    async fn examine(&self, shift: &mut Shift, header: &SnapshotHeader) -> Result<(), Error> {
        let (catalog, rest) = self.list(&shift.series).await?;
        if let Some(refusal) = catalog.refusal_after(LogIndex::ZERO)
            && shift.refusal.as_ref() != Some(&refusal)
        {
            self.reporter.incident(format!("the encrypted backup contains plaintext: {refusal}"));
            shift.refusal = Some(refusal);
        }
        let checked_ms = catalog.checked_ms();
        let uploaded = catalog.end().index.max(shift.end().index);
        let base = shift.cursor.as_ref().map(|cursor| cursor.manifest.index());
        if shift.duty == Duty::Stranded && uploaded > header.last.index {
            // Another member is ahead, and this one cannot compare its entries.
            shift.cursor = None;
            shift.listed = Some((Instant::now(), rest.max(IDLE_LISTING)));
            return Ok(());
        }

        shift.cursor = match self.find_end(catalog, &mut shift.verdicts).await? {
            End::Nothing => None,
            End::Own(cursor) => Some(cursor),
            End::Foreign(object) => return Err(self.leave_series(shift, &object, header).await),
        };
        shift.listed = Some((Instant::now(), rest));
        self.publish(shift.cursor.as_ref().map(Cursor::reported_end).unwrap_or_default());
        if shift.duty != Duty::Leader {
            return Ok(());
        }

        let end = shift.end().index;
        let has_lost_objects =
            end < uploaded || shift.cursor.as_ref().map(|cursor| cursor.manifest.index()) < base;
        if has_lost_objects && !shift.needs_snapshot.load(Ordering::Relaxed) {
            shift.needs_snapshot.store(true, Ordering::Relaxed);
            self.reporter.incident(format!(
                "the backup had to start again from a snapshot: objects up to index {uploaded} were missing or corrupt"
            ));
        }
        // Only now is the series known to be this cluster's.
        if shift.maintenance.is_empty() {
            let expiry = Expiry::new(shift.series.clone(), self.reporter.clone());
            shift.maintenance.spawn(expiry.run(self.retention, Arc::clone(&self.members)).boxed());
        }
        if shift.check.is_empty() && shift.cursor.as_ref().is_some_and(|cursor| cursor.has_current_keys) {
            let needs_snapshot = Arc::clone(&shift.needs_snapshot);
            let checker =
                Checker { series: shift.series.clone(), reporter: self.reporter.clone(), needs_snapshot };
            shift.check.spawn(checker.run(self.retention, checked_ms).boxed());
        }
        Ok(())
    }

    /// Has the cluster begin a new series, because another one writes this one. Returns why this round uploads nothing.
    async fn leave_series(&self, shift: &mut Shift, foreign: &Object, header: &SnapshotHeader) -> Error {
        let why = format!(
            "the series {} has entries up to index {} that this cluster lacks, as after a machine was cloned or started from \
             an older disk",
            shift.series,
            foreign.index()
        );
        shift.stop_tasks().await;
        if shift.duty == Duty::Leader {
            // The clone of a running machine has the same random numbers.
            let new = (rand::random::<u64>() ^ header.state_hash as u64).max(1);
            let request =
                ClientRequest::ChangeMembers(vec![MemberChange::Fork { old: shift.series.lineage, new }]);
            match self.node.request(request, RequestOptions::default()).await {
                Ok(_) => self.reporter.incident(format!("the backup continues in a new series: {why}")),
                Err(error) => return Error::Node(format!("{why}; cannot begin a new series: {error}")),
            }
        }
        Error::Node(why)
    }

    /// Uploads a snapshot that no entries lead to.
    async fn restart(&self, shift: &mut Shift) -> Result<(), Error> {
        if shift.cursor.is_some() {
            warn!(after = %shift.end(), "the backup has a gap, because the log was compacted; uploading a snapshot");
        } else if self.key_file.is_none() && self.members.any_has_key().await {
            // An empty series does not show whether it is meant to be encrypted.
            return Err(Error::Key("the key is missing: other members have --backup-key-file".to_owned()));
        }
        shift.snapshot.shutdown().await;
        let Some((header, store)) = self.export(shift).await? else { return Ok(()) };
        // A first snapshot records a gap too, because an interrupted one may precede it.
        let start = Start::AfterGap(shift.end().index.max(LogIndex::new(1)));
        self.publish(snapshot::upload(self, &shift.series, header, store, start).await?);
        self.reporter.succeeded(BackupTask::Snapshot);
        shift.needs_snapshot.store(false, Ordering::Relaxed);
        shift.last_snapshot = Some(Instant::now());
        shift.listed = None;
        Ok(())
    }

    fn start_snapshot(&self, shift: &mut Shift, header: SnapshotHeader, store: Store) {
        let Some(cursor) = shift.cursor.as_ref().filter(|cursor| cursor.end.index == header.last.index)
        else {
            return;
        };
        let start = Start::AfterChunks(cursor.end, cursor.link);
        let uploader = self.clone();
        let series = shift.series.clone();
        let needs_snapshot = Arc::clone(&shift.needs_snapshot);
        // Corruption that is found later may lie after this snapshot.
        let is_repair = needs_snapshot.load(Ordering::Relaxed);
        // Each failure doubles the time from one attempt to the next.
        let pause = match shift.last_snapshot {
            Some(last) if self.reporter.is_failing(BackupTask::Snapshot) => {
                (2 * last.elapsed()).min(LONGEST_SNAPSHOT_PAUSE)
            }
            Some(_) | None => PAUSE,
        };
        let upload = async move {
            let uploaded = snapshot::upload(&uploader, &series, header, store, start).await;
            uploader.reporter.record(BackupTask::Snapshot, &uploaded);
            if uploaded.is_err() {
                tokio::time::sleep(pause).await;
            } else if is_repair {
                needs_snapshot.store(false, Ordering::Relaxed);
            }
        };
        shift.snapshot.spawn(upload.boxed());
        shift.last_snapshot = Some(Instant::now());
    }

    fn is_snapshot_due(&self, shift: &Shift) -> bool {
        let Some(cursor) = &shift.cursor else { return false };
        if shift.duty != Duty::Leader || !shift.snapshot.is_empty() {
            return false;
        }
        // Even an idle cluster renews its snapshot, so that a lifecycle rule of the bucket never removes the only one.
        let period = if cursor.chunks > 0 {
            SNAPSHOT_PERIOD.min(self.retention / 4)
        } else {
            SNAPSHOT_PERIOD.max(self.retention)
        };
        // The wall clock counts only until this node has a time of its own.
        let snapshot_age =
            shift.last_snapshot.map_or_else(|| age(cursor.manifest.stored_ms), |last| last.elapsed());

        snapshot_age >= period
            || cursor.chunks >= MAX_CHUNKS
            || cursor.chunk_bytes >= GROWTH_FACTOR * cursor.snapshot_bytes.max(MIN_SNAPSHOT_BYTES)
            || !cursor.has_current_keys
            || shift.needs_snapshot.load(Ordering::Relaxed)
            || self.reporter.is_failing(BackupTask::Snapshot)
    }

    fn publish(&self, end: Point) {
        self.reporter.update(|status| {
            status.newest_write_ms = end.time_ms;
            status.revision = end.revision;
            status.has_worked |= end != Point::default();
        });
    }
}

impl Shift {
    /// Ends all that changes the series in the background.
    async fn stop_tasks(&mut self) {
        for tasks in [&mut self.snapshot, &mut self.maintenance, &mut self.check] {
            tasks.shutdown().await;
        }
    }

    fn end(&self) -> Point {
        self.cursor.as_ref().map(|cursor| cursor.end).unwrap_or_default()
    }
}

fn age(time_ms: u64) -> Duration {
    Duration::from_millis(unix_time_ms().abs_diff(time_ms))
}
