//! Background jobs: the disk I/O and other slow work that must not block the actor.
//!
//! Each job runs on another thread. Its result, if it has one, returns to the actor as an [`Event`].

use std::sync::Arc;

use lograft_kv::Store;
use lograft_node::space::budget::Budget;
use lograft_node::{Effects, Event, Load};
use lograft_runtime::tasks::{blocking, spawn};
use lograft_storage::snapshot::SnapshotId;
use lograft_storage::{Evidence, HostOs, LogReader};
use lograft_telemetry::metrics::Metrics;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;
use tokio_util::sync::CancellationToken;

use crate::change_feed::ChangeFeed;
use crate::pace::WriteActivity;
use crate::snapshot_files::SnapshotFiles;

/// The capacity of the queue of results. It is small, because few jobs run at a time.
const QUEUE_CAPACITY: usize = 16;

/// Starts background jobs. See the [module](self).
#[derive(Debug)]
pub(crate) struct Jobs {
    reader: LogReader<HostOs>,
    files: SnapshotFiles,
    metrics: Arc<Metrics>,
    feed: Arc<ChangeFeed>,
    done: mpsc::Sender<Event>,
    memory_shortage: watch::Receiver<bool>,
    /// Cancelled when a snapshot is installed, which makes writing or loading an older one useless.
    superseded: CancellationToken,
    /// Every job that may change a file or hold a store has a receiver, or is awaited by a job that has one.
    running: watch::Sender<()>,
}

impl Jobs {
    /// Also returns the queue of results.
    pub(crate) fn new(
        reader: LogReader<HostOs>,
        files: SnapshotFiles,
        metrics: Arc<Metrics>,
        feed: Arc<ChangeFeed>,
        memory_shortage: watch::Receiver<bool>,
    ) -> (Self, mpsc::Receiver<Event>) {
        let (done, results) = mpsc::channel(QUEUE_CAPACITY);
        let superseded = CancellationToken::new();
        let running = watch::Sender::default();
        (Self { reader, files, metrics, feed, done, memory_shortage, superseded, running }, results)
    }

    /// Starts the jobs in `effects` that work on the store or on snapshot files.
    pub(crate) fn start(&mut self, effects: Effects, budget: Budget, now: Instant) {
        if let Some(store) = effects.discarded {
            self.discard(store);
        }
        if let Some(order) = effects.snapshot {
            let done = self.done.clone();
            let metrics = Arc::clone(&self.metrics);
            let shortage = self.memory_shortage.clone();
            let written =
                self.files.write(order, Some(WriteActivity::new(&self.feed)), self.is_wanted(), move || {
                    *shortage.borrow()
                });
            let running = self.running.subscribe();
            spawn(async move {
                let event = written.await;
                drop(running);
                metrics.snapshot_seconds.observe(now.elapsed().as_secs_f64());
                // Ignore the error: the actor may have stopped.
                drop(done.send(event).await);
            });
        }
        if let Some(entry) = effects.long_entry {
            self.spawn_job(move || Some(Event::Applied(entry.apply())));
        }
        if let Some(id) = effects.load_snapshot {
            self.load(id, budget);
        }
        if let Some(indexes) = effects.retained_snapshots {
            let files = self.files.clone();
            self.spawn_job(move || {
                files.keep(&indexes);
                None
            });
        }
        if effects.remove_evidence {
            let files = self.files.clone();
            self.spawn_job(move || {
                if let Err(error) = Evidence::remove_all(&HostOs, files.dir()) {
                    tracing::warn!(%error, "cannot remove the *.corrupt files, which may hold purged values");
                }
                None
            });
        }
    }

    /// Loads an installed snapshot once all earlier jobs have ended, because two states may not fit into memory.
    fn load(&mut self, id: SnapshotId, budget: Budget) {
        std::mem::take(&mut self.superseded).cancel();
        let earlier = std::mem::take(&mut self.running);

        let files = self.files.clone();
        let is_wanted = self.is_wanted();
        let job = self.job(move || files.load(id, budget, is_wanted));
        spawn(async move {
            earlier.closed().await;
            job.await;
        });
    }

    /// Returns a test whether the node still needs a snapshot job that starts now.
    fn is_wanted(&self) -> impl Fn() -> bool + Send + use<> {
        let queue = self.done.clone();
        let superseded = self.superseded.clone();
        move || !queue.is_closed() && !superseded.is_cancelled()
    }

    /// Waits for the jobs, and returns the files. A snapshot write gives up once the queue of results is dropped.
    pub(crate) async fn finish(self) -> SnapshotFiles {
        self.running.closed().await;
        self.files
    }

    /// Reads log entries on a blocking thread.
    pub(crate) fn read_log(&self, load: Load) {
        let reader = self.reader.clone();
        let done = self.done.clone();
        let reading = tokio::spawn(blocking(move || {
            reader.read(load.first, load.last, load.max_bytes).map_err(|error| error.to_string())
        }));
        spawn(async move {
            // Always send a result: without one, the node would never apply another entry.
            let entries = reading.await.unwrap_or_else(|panic| Err(panic.to_string()));
            // Ignore the error: the actor may have stopped.
            drop(done.send(Event::Loaded { entries }).await);
        });
    }

    /// Drops a store on another thread, because that may be slow.
    pub(crate) fn discard(&self, store: Store) {
        self.spawn_job(move || {
            drop(store);
            None
        });
    }

    /// Measures the free disk space on another thread, because the call may hang on a failing disk.
    pub(crate) fn measure_space(&self) {
        let files = self.files.clone();
        let gauge = self.metrics.disk_free.clone();
        self.spawn_job(move || {
            let free_bytes = files.free_bytes()?;
            gauge.with_label_values::<&str>(&[]).set(free_bytes.try_into().unwrap_or(i64::MAX));
            Some(Event::Space { unfinished_bytes: files.unfinished_bytes(), free_bytes })
        });
    }

    /// Runs `work` on a thread that may block, and passes the resulting event to the node.
    fn spawn_job(&self, work: impl FnOnce() -> Option<Event> + Send + 'static) {
        spawn(self.job(work));
    }

    fn job<W: FnOnce() -> Option<Event> + Send + 'static>(
        &self,
        work: W,
    ) -> impl Future<Output = ()> + Send + use<W> {
        let done = self.done.clone();
        let running = self.running.subscribe();
        async move {
            let event = blocking(work).await;
            drop(running);
            if let Some(event) = event {
                // Ignore the error: the actor may have stopped.
                drop(done.send(event).await);
            }
        }
    }
}
