//! How the tasks of a backup report their state, and pace their retries.

use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};
use std::time::Duration;

use lograft_types::LogIndex;
use lograft_types::uploads::{BackupStatus, BackupTask, Culprit, TaskFailure};
use tokio::sync::watch;
use tokio::time::sleep;
use tracing::{info, warn};

use crate::Error;
use crate::object::{MANIFESTS, Series};

/// The pause after a failure of the bucket during background work.
const RETRY: Backoff = Backoff::new(Duration::from_secs(2), Duration::from_secs(300));
/// About two minutes.
const MAX_REREADS: u32 = 6;

/// A pause that doubles with each failure.
#[derive(Clone, Debug)]
pub(crate) struct Backoff {
    next: Duration,
    longest: Duration,
}

impl Backoff {
    pub(crate) const fn new(first: Duration, longest: Duration) -> Self {
        Self { next: first, longest }
    }

    pub(crate) fn next(&mut self) -> Duration {
        let pause = self.next.min(self.longest);
        self.next = 2 * pause;
        pause
    }
}

/// Publishes a node's [`BackupStatus`].
#[derive(Clone, Debug)]
pub struct Reporter(Arc<watch::Sender<BackupStatus>>);

impl Reporter {
    /// Starts with a status that has the node's settings.
    pub fn new(status: BackupStatus) -> (Self, watch::Receiver<BackupStatus>) {
        let (sender, receiver) = watch::channel(status);
        (Self(Arc::new(sender)), receiver)
    }

    pub(crate) fn update(&self, change: impl FnOnce(&mut BackupStatus)) {
        self.0.send_modify(change);
    }

    /// Records a failure. Only the first of a run is logged.
    fn failed(&self, task: BackupTask, error: &Error) {
        let culprit = match error {
            Error::Bucket(_) | Error::Corrupt(_) | Error::NotFound(_) => Culprit::Target,
            Error::Key(_) => Culprit::Key,
            Error::Node(_) => Culprit::Node,
        };
        let message = error.to_string();
        self.update(|status| {
            if !status.errors.contains_key(&task) {
                warn!(?task, error = message, "the backup is failing; retrying");
            }
            status.errors.insert(task, TaskFailure { culprit, message });
        });
    }

    /// The URL of the backup, once it is known to have worked.
    pub(crate) fn working_url(&self) -> Option<String> {
        let status = self.0.borrow();
        status.has_worked.then(|| status.url.clone())
    }

    pub(crate) fn succeeded(&self, task: BackupTask) {
        self.update(|status| {
            if status.errors.remove(&task).is_some() {
                info!(?task, "the backup works again");
            }
        });
    }

    pub(crate) fn is_failing(&self, task: BackupTask) -> bool {
        self.0.borrow().errors.contains_key(&task)
    }

    pub(crate) fn record<T>(&self, task: BackupTask, result: &Result<T, Error>) {
        match result {
            Ok(_) => self.succeeded(task),
            Err(error) => self.failed(task, error),
        }
    }

    /// Records something that the node has dealt with, but whose cause an operator must find.
    pub(crate) fn incident(&self, text: String) {
        warn!("{text}");
        self.update(|status| status.incident = Some((lograft_os::clock::unix_time_ms(), text)));
    }

    /// Repeats one operation while the bucket fails, so that the work before it need not be repeated.
    pub(crate) async fn retry<T, F>(&self, task: BackupTask, operation: impl Fn() -> F) -> Result<T, Error>
    where
        F: Future<Output = Result<T, Error>>,
    {
        let was_failing = self.is_failing(task);
        let mut backoff = RETRY;
        loop {
            let result = operation().await;
            let Err(error @ Error::Bucket(_)) = result else {
                if !was_failing {
                    self.succeeded(task);
                }
                return result;
            };
            self.failed(task, &error);
            sleep(backoff.next()).await;
        }
    }

    /// Like [`Self::retry`], but an object counts as corrupt if it stays unreadable while the bucket can be listed.
    pub(crate) async fn reread<T, F>(
        &self,
        task: BackupTask,
        series: &Series,
        read: impl Fn() -> F,
    ) -> Result<T, Error>
    where
        F: Future<Output = Result<T, Error>>,
    {
        let failures = AtomicU32::new(0);
        let attempt = || async {
            let error = match read().await {
                Err(Error::Bucket(error)) => error,
                result => return result,
            };
            series.list(MANIFESTS, LogIndex::ZERO).await?;
            let earlier = failures.fetch_add(1, Ordering::Relaxed);
            Err(if earlier < MAX_REREADS { Error::Bucket(error) } else { Error::Corrupt(error.to_string()) })
        };
        self.retry(task, attempt).await
    }
}
