//! A lock or lease that several Python threads can use, wait on and release.

use std::sync::Arc;

use lograft_client::{Error, Lease, Lock};
use pyo3::prelude::*;
use tokio::sync::{RwLock, watch};
use tokio::time::Instant;

use crate::call::Call;
use crate::convert::{Data, NONE, Seconds, within};
use crate::error::{Failure, LockLostError};
use crate::runtime::{Local, Runtime};

const NOT_HELD: &str = "not applied: the lock is not held by this process";

pub enum Held {
    Lease(Lease),
    Lock(Lock),
}

impl Held {
    fn lease(&self) -> &Lease {
        match self {
            Self::Lease(lease) => lease,
            Self::Lock(lock) => lock.lease(),
        }
    }

    fn is_held(&self) -> bool {
        match self {
            Self::Lease(lease) => lease.is_held(),
            Self::Lock(lock) => lock.is_held(),
        }
    }

    async fn lost(&self) {
        match self {
            Self::Lease(lease) => lease.lost().await,
            Self::Lock(lock) => lock.lost().await,
        }
    }

    async fn release(self) -> Result<(), Error> {
        match self {
            Self::Lease(lease) => lease.release().await,
            Self::Lock(lock) => lock.unlock().await,
        }
    }

    fn abandon(self) {
        match self {
            Self::Lease(lease) => lease.abandon(),
            Self::Lock(lock) => lock.abandon(),
        }
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum End {
    Released,
    Lost,
}

struct Shared {
    /// Locked for writing only after `end` is set, so reading never waits before then.
    held: RwLock<Option<Held>>,
    /// Set once, under the GIL, when the holder releases or abandons the hold. The release may then reveal a loss.
    end: watch::Sender<Option<End>>,
}

impl Shared {
    async fn ended(&self) {
        let mut end = self.end.subscribe();
        let lost = async {
            if let Some(held) = &*self.held.read().await {
                held.lost().await;
            }
        };
        tokio::select! {
            () = lost => {}
            _ = end.wait_for(Option::is_some) => {}
        }
    }

    async fn take(&self) -> Option<Held> {
        self.held.write().await.take()
    }
}

/// Dropping the hold releases it. In a forked child, it is neither held nor lost.
#[pyclass(frozen, module = "lograft._native")]
pub struct Hold {
    #[pyo3(get)]
    lease: u64,
    shared: Local<Arc<Shared>>,
}

impl Hold {
    pub fn new(runtime: &'static Runtime, held: Held) -> Self {
        let lease = held.lease().id();
        let shared = Shared { held: RwLock::new(Some(held)), end: watch::Sender::new(None) };
        Self { lease, shared: Local::new(runtime, Arc::new(shared)) }
    }

    /// Builds a fenced request.
    pub fn fence<T>(&self, build: impl FnOnce(&Lock) -> T) -> PyResult<T> {
        self.shared.get()?;
        let request = self.inspect(|held| match held {
            Held::Lock(lock) => Some(build(lock)),
            Held::Lease(_) => None,
        });
        request.flatten().ok_or_else(|| LockLostError::new_err(NOT_HELD))
    }

    /// Returns `None` if the hold was released, abandoned or inherited.
    fn inspect<T>(&self, read: impl FnOnce(&Held) -> T) -> Option<T> {
        self.unreleased()?.held.try_read().ok()?.as_ref().map(read)
    }

    fn unreleased(&self) -> Option<&Arc<Shared>> {
        self.shared.get().ok().filter(|shared| shared.end.borrow().is_none())
    }

    /// Marks the hold as ended. Only the first call returns it.
    fn end(&self, is_lost: bool) -> Option<Arc<Shared>> {
        let shared = self.unreleased()?;
        shared.end.send_replace(Some(if is_lost { End::Lost } else { End::Released }));
        Some(Arc::clone(shared))
    }
}

#[pymethods]
impl Hold {
    fn is_held(&self) -> bool {
        self.inspect(Held::is_held) == Some(true)
    }

    /// Whether the hold has ended without its holder releasing it first.
    fn is_lost(&self) -> bool {
        self.inspect(Held::is_held) == Some(false)
            || self.shared.get().is_ok_and(|shared| *shared.end.borrow() == Some(End::Lost))
    }

    fn remaining(&self) -> f64 {
        match self.inspect(|held| held.lease().until()) {
            Some(until) if self.is_held() => (until - Instant::now()).as_secs_f64(),
            Some(_) | None => 0.0,
        }
    }

    /// Waits for a loss or release. The result is false after the timeout.
    fn ended(&self, timeout: Option<Seconds>) -> PyResult<Call> {
        let shared = Arc::clone(self.shared.get()?);
        Ok(Call::start(
            self.shared.runtime,
            async move { Ok(within(timeout, shared.ended()).await.is_some()) },
        ))
    }

    fn proclaim(&self, value: Data) -> PyResult<Call> {
        let shared = Arc::clone(self.shared.get()?);
        Ok(Call::start(self.shared.runtime, async move {
            let Some(Held::Lock(lock)) = &*shared.held.read().await else {
                return Err(Failure::LockLost(NOT_HELD.to_owned()));
            };
            lock.proclaim(value).await?;
            Ok(NONE)
        }))
    }

    /// Ends the hold at once. The revocation continues if the call is cancelled.
    #[pyo3(signature = (as_lost = false))]
    fn release(&self, py: Python<'_>, as_lost: bool) -> PyResult<Call> {
        let runtime = Runtime::current(py)?;
        let was_held = self.is_held();
        let revoking = self.end(as_lost || !was_held).map(|shared| {
            runtime.handle.spawn(async move {
                let Some(held) = shared.take().await else { return Ok(()) };
                match held.release().await {
                    Err(Error::LeaseExpired(_)) => {
                        shared.end.send_replace(Some(End::Lost));
                        Ok(())
                    }
                    released => released,
                }
            })
        });
        Ok(Call::start(runtime, async move {
            // After a loss, the cluster is probably unreachable, and waiting would delay the exception.
            if was_held && let Some(revoking) = revoking {
                revoking.await.map_err(|_| Failure::Panicked)??;
            }
            Ok(NONE)
        }))
    }

    fn abandon(&self, py: Python<'_>) -> PyResult<Call> {
        let shared = self.end(self.is_lost());
        Ok(Call::start(Runtime::current(py)?, async move {
            if let Some(shared) = shared
                && let Some(held) = shared.take().await
            {
                held.abandon();
            }
            Ok(NONE)
        }))
    }
}
