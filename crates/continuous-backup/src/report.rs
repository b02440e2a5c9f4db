//! How the tasks of a backup report their state, and pace their retries.

use std::sync::Arc;
use std::time::Duration;

use lograft_types::uploads::{BackupStatus, BackupTask};
use tokio::sync::watch;
use tokio::time::sleep;
use tracing::{info, warn};

use crate::Error;

/// The pause after a failure of the bucket during background work.
const RETRY: Backoff = Backoff::new(Duration::from_secs(2), Duration::from_secs(300));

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
    pub(crate) fn failed(&self, task: BackupTask, error: &impl ToString) {
        let error = error.to_string();
        self.update(|status| {
            if !status.errors.contains_key(&task) {
                warn!(?task, error, "the backup is failing; retrying");
            }
            status.errors.insert(task, error);
        });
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
        let mut backoff = RETRY;
        loop {
            match operation().await {
                Err(Error::Bucket(error)) => self.failed(task, &error),
                result => return result,
            }
            sleep(backoff.next()).await;
        }
    }
}
