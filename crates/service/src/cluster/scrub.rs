//! The scrubber: rehashes the state in memory and rereads the node's files, so that corruption is found while the other
//! copies are still intact. It only reports; the node repairs.
//!
//! The time between two passes grows with the data, which keeps the average cost constant. A pass runs on a thread of
//! low priority, at a limited rate. One that an operator waits for is limited only beside writes.

use std::ops::ControlFlow;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use lograft_actor::pace::Pace;
use lograft_kv::Store;
use lograft_node::{Event, Status, WriteBlocker, rehash};
use lograft_os::clock::unix_time_ms;
use lograft_os::threads;
use lograft_storage::snapshot::SnapshotFile;
use lograft_storage::{Directory, HostOs, LogReader};
use lograft_types::{Identity, Reason};
use tokio::sync::{mpsc, oneshot, watch};
use tokio::time::{Instant, timeout, timeout_at};
use tracing::warn;

use crate::{Error, Incident, Reply, RequestContext, Service};

/// The rate limit of a running pass.
const BYTES_PER_SECOND: u64 = 32 << 20;

/// Memory is checked more often than files, because clients read from it.
const MEMORY: Schedule = Schedule { min_period: Duration::from_secs(5), bytes_per_second: 128 << 10 };
const FILES: Schedule = Schedule { min_period: Duration::from_secs(30), bytes_per_second: 256 << 10 };

/// The longest time between two passes.
const MAX_PERIOD: Duration = Duration::from_secs(30 * 60);

/// How long [`Service::verify`] waits for the pass before it returns the progress.
const POLL_WAIT: Duration = Duration::from_millis(500);

struct Schedule {
    min_period: Duration,
    /// The average rate, between `min_period` and [`MAX_PERIOD`].
    bytes_per_second: u64,
}

impl Schedule {
    fn period(&self, size_bytes: u64) -> Duration {
        Duration::from_secs(size_bytes / self.bytes_per_second).clamp(self.min_period, MAX_PERIOD)
    }
}

/// Asks the owner of the data directory to rewrite its metadata. The reply says whether it did.
pub type RewriteMeta = oneshot::Sender<bool>;

/// The progress of a pass that an operator has requested.
#[derive(Clone, Debug, Default)]
pub struct Pass {
    /// When it was requested, in milliseconds since the Unix epoch.
    pub since_time_ms: u64,
    /// The bytes that were checked so far.
    pub checked_bytes: u64,
    /// An estimate of all bytes to check.
    pub total_bytes: u64,
    /// `None` until the pass ends. Corruption is no error: the error says why a part could not be checked.
    pub outcome: Option<Result<(), String>>,
}

#[derive(Debug, Default)]
pub(crate) struct Scrubber {
    /// The time of the latest request for a pass.
    requested_ms: watch::Sender<u64>,
    /// The latest requested pass that has begun.
    pass: watch::Sender<Pass>,
    /// When the files were last checked completely, in seconds since the Unix epoch.
    pub(crate) completed_s: AtomicU64,
}

type Progress<'a> = &'a mut dyn FnMut(u64) -> ControlFlow<()>;

/// Only this module can make one, so no request can ask for the store that a scrub gets without a permission.
pub(crate) struct ForScrub(());

impl Service {
    /// Ensures that a complete pass begins after `since_time_ms`, or after this call if that is 0. Returns its
    /// progress, and the incidents that are open or were detected since. Callers poll with [`Pass::since_time_ms`],
    /// which also works across a restart of the node.
    ///
    /// # Errors
    /// Fails if the principal is no operator, or the node has stopped.
    pub async fn verify(
        &self,
        context: &RequestContext,
        since_time_ms: u64,
    ) -> Result<Reply<(Pass, Vec<Incident>)>, Error> {
        self.require_operator(context).await?;
        let mut passes = self.0.scrubber.pass.subscribe();
        let now_ms = unix_time_ms().max(passes.borrow().since_time_ms + 1);
        let since_time_ms = if since_time_ms == 0 { now_ms } else { since_time_ms.min(now_ms) };
        self.0.scrubber.requested_ms.send_modify(|requested| *requested = since_time_ms.max(*requested));
        let is_new = |pass: &Pass| pass.since_time_ms >= since_time_ms;
        let deadline = context.deadline.min(Instant::now() + POLL_WAIT);
        drop(timeout_at(deadline, passes.wait_for(|pass| is_new(pass) && pass.outcome.is_some())).await);
        let pass = Some(passes.borrow().clone()).filter(is_new).unwrap_or_default();
        let Status { header, incidents, .. } = self.handle().status().await?;
        let incidents = incidents
            .all()
            .iter()
            .filter(|incident| !incident.is_repaired || incident.time_ms >= since_time_ms);
        Ok(Reply { header, value: (Pass { since_time_ms, ..pass }, incidents.cloned().collect()) })
    }

    /// Scrubs the node until it stops.
    pub async fn scrub(self, log: LogReader<HostOs>, meta: mpsc::Sender<RewriteMeta>) {
        let Scrubber { requested_ms, pass, .. } = &self.0.scrubber;
        let mut requests = requested_ms.subscribe();
        let mut memory_checked = Instant::now();
        let mut files_checked = Instant::now();
        let mut was_disputed = false;
        loop {
            let served_ms = pass.borrow().since_time_ms;
            let request = timeout(MEMORY.min_period, requests.wait_for(|time_ms| *time_ms > served_ms));
            let request = request.await.ok().and_then(|time_ms| Some(*time_ms.ok()?));
            let Ok(status) = self.handle().status().await else { return };
            let file_bytes =
                log.used_bytes() + status.snapshots.iter().map(|file| file.size_bytes).sum::<u64>();
            if let Some(since_time_ms) = request {
                pass.send_replace(Pass {
                    since_time_ms,
                    total_bytes: status.state_bytes + file_bytes,
                    ..Pass::default()
                });
            }
            let mut outcome = Ok(());
            // If no majority can tell which member is wrong, the corrupt one may find out by itself.
            let is_disputed = status.write_blockers.contains(&WriteBlocker::Corrupt);
            let is_newly_disputed = !std::mem::replace(&mut was_disputed, is_disputed) && is_disputed;
            if request.is_some()
                || is_newly_disputed
                || memory_checked.elapsed() >= MEMORY.period(status.state_bytes)
            {
                match self.is_state_intact().await {
                    Ok(true) => {}
                    // The node halts, and repeats a requested pass after its restart.
                    Ok(false) => return self.report(Event::StateCorrupt).await,
                    Err(error) => outcome = Err(error.to_string()),
                }
                // An early retry of a check that ran out of memory would keep the node under pressure.
                memory_checked = Instant::now();
            }
            if request.is_some() || files_checked.elapsed() >= FILES.period(file_bytes) {
                let scrubbed = self.scrub_files(log.clone(), &meta).await;
                outcome = outcome
                    .and(scrubbed.inspect_err(|error| warn!(error, "cannot scrub the data directory")));
                files_checked = Instant::now();
            }
            pass.send_modify(|pass| _ = pass.outcome.get_or_insert(outcome));
        }
    }

    async fn is_state_intact(&self) -> Result<bool, Error> {
        match self.0.node.export(ForScrub(())).await? {
            Some(store) => self.rehash_while_memory_lasts(store).await,
            None => Ok(true),
        }
    }

    /// A clone keeps alive all that is overwritten meanwhile, so the check hurries if memory is short, and gives up
    /// if that is not enough.
    async fn rehash_while_memory_lasts(&self, store: Store) -> Result<bool, Error> {
        let shortage = self.handle().admission().memory_shortage();
        let old_states = self.handle().admission().old_states.clone();
        let checked = self.paced(move |progress| {
            let mut is_short = false;
            let is_intact = rehash(store, &mut |bytes| {
                is_short = old_states.must_release();
                let paced_bytes = if *shortage.borrow() { 0 } else { bytes };
                if is_short { ControlFlow::Break(()) } else { progress(paced_bytes) }
            });
            (!is_short).then_some(is_intact)
        });
        checked
            .await
            .ok_or_else(|| Error::new(Reason::Overloaded, "this node is short of memory: try again later"))
    }

    async fn scrub_files(
        &self,
        log: LogReader<HostOs>,
        meta: &mpsc::Sender<RewriteMeta>,
    ) -> Result<(), String> {
        let Status { header, snapshots, .. } =
            self.handle().status().await.map_err(|error| error.to_string())?;
        let identity = Identity { cluster: header.cluster, node: header.node };
        if let Err(error) = self.paced(move |progress| log.scrub(&HostOs, identity, progress)).await {
            self.report(Event::LogCorrupt { reason: error.corruption().ok_or_else(|| error.to_string())? })
                .await;
        }
        for id in snapshots.into_iter().map(|file| file.id) {
            let files = self.0.files.clone();
            match self.paced(move |progress| SnapshotFile::scrub(&HostOs, files.dir(), id, progress)).await {
                // The node ignores the report if it has deleted the snapshot meanwhile.
                Err(error) if error.is_permanent() => {
                    self.report(Event::SnapshotCorrupt { id, reason: error.to_string() }).await
                }
                scrubbed => scrubbed.map_err(|error| error.to_string())?,
            }
        }
        let files = self.0.files.clone();
        if let Some(path) = self.paced(move |_| Directory::scrub(files.dir())).await {
            let reason = format!("{} is corrupt", path.display());
            let (request, reply) = oneshot::channel();
            if meta.send(request).await.is_err() || reply.await != Ok(true) {
                return Err(format!("{reason}, and cannot be rewritten"));
            }
            self.report(Event::MetaRewritten { reason }).await;
        }
        self.0.scrubber.completed_s.store(unix_time_ms() / 1000, Ordering::Relaxed);
        Ok(())
    }

    async fn report(&self, corruption: Event) {
        // Ignore the error: the node has stopped, and its next start checks everything that it reads.
        let _ = self.handle().report_corruption(corruption).await;
    }

    /// Runs a check on a thread of its own. Dropping the future ends the check.
    async fn paced<T: Send + 'static>(&self, check: impl FnOnce(Progress<'_>) -> T + Send + 'static) -> T {
        let pass = self.0.scrubber.pass.clone();
        let is_awaited = *self.0.scrubber.requested_ms.borrow() > 0 && pass.borrow().outcome.is_none();
        let writes = is_awaited.then(|| self.handle().write_activity());
        let (done, result) = oneshot::channel();
        threads::spawn_in_background("lograft-scrub", move || {
            let mut pace = Pace::new(BYTES_PER_SECOND).beside_writes(writes);
            let result = check(&mut |bytes| {
                // Nobody waits for progress, so no task is woken.
                pass.send_if_modified(|pass| {
                    pass.checked_bytes += if pass.outcome.is_none() { bytes } else { 0 };
                    false
                });
                threads::sleep(pace.pause_after(bytes));
                if done.is_closed() { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
            });
            drop(done.send(result));
        });
        result.await.expect("a check should not panic")
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_state_of_two_gibibytes_is_checked_within_an_hour() {
        // Two snapshots, and a log that reaches back to the older one.
        let state_bytes = 2 << 30;
        let file_bytes = 4 * (2 << 30);
        let passes = Duration::from_secs((state_bytes + file_bytes) / BYTES_PER_SECOND);
        assert!(
            MEMORY.period(state_bytes).max(FILES.period(file_bytes)) + passes < Duration::from_secs(3600)
        );
    }
}
