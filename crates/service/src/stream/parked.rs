//! Holds a stream's view of the store between two responses, but only for as long as its client keeps reading.
//!
//! A view keeps every value alive that later writes replace, and no reservation covers that. A stream whose client
//! pauses therefore loses its view, and continues from the history of a new one.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use lograft_runtime::tasks::spawn;
use tokio::task::AbortHandle;
use tokio::time::sleep;

/// How long a value stays parked. A client that reads as fast as it can needs less for a response.
const TIMEOUT: Duration = Duration::from_millis(100);

/// A slot whose value is dropped unless it is taken within [`TIMEOUT`]. Clones share the slot.
#[derive(Debug)]
pub(crate) struct Parked<T>(Arc<Mutex<Option<(T, Timer)>>>);

#[derive(Debug)]
struct Timer(AbortHandle);

impl<T: Send + 'static> Parked<T> {
    pub(crate) fn empty() -> Self {
        Self(Arc::default())
    }

    pub(crate) fn new(value: T) -> Self {
        let parked = Self::empty();
        parked.put(value);
        parked
    }

    pub(crate) fn put(&self, value: T) {
        let slot = Arc::downgrade(&self.0);
        let timer = spawn(async move {
            sleep(TIMEOUT).await;
            drop(slot.upgrade().map(|slot| Self(slot).take()));
        });
        *self.0.lock().unwrap_or_else(PoisonError::into_inner) = Some((value, Timer(timer.abort_handle())));
    }

    pub(crate) fn take(&self) -> Option<T> {
        let parked = self.0.lock().unwrap_or_else(PoisonError::into_inner).take();
        parked.map(|(value, _)| value)
    }
}

impl<T> Clone for Parked<T> {
    fn clone(&self) -> Self {
        Self(Arc::clone(&self.0))
    }
}

impl Drop for Timer {
    fn drop(&mut self) {
        self.0.abort();
    }
}
