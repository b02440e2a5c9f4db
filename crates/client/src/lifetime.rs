//! Closing a client, and the background tasks that end with it.

use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Mutex, PoisonError};
use std::time::Duration;

use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tokio_util::sync::CancellationToken;

use crate::{Client, Error};

/// How long [`Client::close`] waits. That is enough to fail over from a hung node.
const CLOSE_TIMEOUT: Duration = Duration::from_secs(3);

/// How long a revocation is awaited even after a failed drain, in case the cluster has just returned.
const MIN_REVOCATION_WAIT: Duration = Duration::from_millis(300);

/// A background task that is aborted on drop.
#[derive(Debug)]
pub(crate) struct Task<T = ()>(pub(crate) JoinHandle<T>);

impl<T> Drop for Task<T> {
    fn drop(&mut self) {
        self.0.abort();
    }
}

/// What the clones of a client share in order to be closed together.
#[derive(Debug, Default)]
pub(crate) struct Lifetime {
    closed: CancellationToken,
    /// Each receiver is a [`CloseGuard`].
    guards: watch::Sender<()>,
    has_failed_revocation: AtomicBool,
    /// When a drain began that could not reach the cluster, until any revocation succeeds.
    failed_drain: Mutex<Option<Instant>>,
}

/// Makes [`Client::close`] wait. One exists for each lease, from before its grant until after its revocation.
pub(crate) type CloseGuard = watch::Receiver<()>;

impl Lifetime {
    pub(crate) fn guard(&self) -> CloseGuard {
        self.guards.subscribe()
    }

    pub(crate) fn is_closed(&self) -> bool {
        self.closed.is_cancelled()
    }

    pub(crate) async fn closed(&self) {
        self.closed.cancelled().await;
    }

    /// Waits until the client is closed, and the time for its revocations is over.
    pub(crate) async fn ended(&self) {
        self.closed().await;
        sleep(CLOSE_TIMEOUT).await;
    }

    pub(crate) async fn unless_closed<T>(
        &self,
        wait: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
        tokio::select! {
            biased;
            () = self.closed() => Err(Error::closed()),
            result = wait => result,
        }
    }

    pub(crate) fn set_failed_drain(&self, begun: Option<Instant>) {
        *self.failed_drain.lock().unwrap_or_else(PoisonError::into_inner) = begun;
    }

    /// Waits for a revocation. After a failed drain, all of them share one timeout, because a service that stops during
    /// an outage would otherwise wait for each of its leases in turn, until its supervisor kills it.
    pub(crate) async fn await_revocation<T>(
        &self,
        revocation: impl Future<Output = Result<T, Error>>,
    ) -> Result<T, Error> {
        let failed_drain = *self.failed_drain.lock().unwrap_or_else(PoisonError::into_inner);
        let Some(begun) = failed_drain else { return revocation.await };
        let deadline = (begun + CLOSE_TIMEOUT).max(Instant::now() + MIN_REVOCATION_WAIT);
        timeout_at(deadline, revocation).await.unwrap_or_else(|_| Err(not_revoked()))
    }

    pub(crate) fn revocation_failed(&self) {
        if self.is_closed() {
            self.has_failed_revocation.store(true, Ordering::SeqCst);
        }
    }
}

fn not_revoked() -> Error {
    Error::Failed("a lease could not be revoked, so its keys stay until its TTL ends".into())
}

impl Client {
    /// Ends everything that this client and its clones wait for or maintain, and revokes their leases. Holders see their
    /// locks as lost before those are released. Single reads and writes are not affected.
    ///
    /// # Errors
    /// [`Error::Failed`] if a lease was not revoked within 3 seconds. It then expires after its TTL.
    pub async fn close(&self) -> Result<(), Error> {
        let lifetime = &self.raw.lifetime;
        lifetime.closed.cancel();
        let revoked =
            async { timeout(CLOSE_TIMEOUT, lifetime.guards.closed()).await.map_err(|_| not_revoked()) };
        lifetime.await_revocation(revoked).await?;
        if lifetime.has_failed_revocation.load(Ordering::SeqCst) {
            return Err(not_revoked());
        }
        Ok(())
    }
}
