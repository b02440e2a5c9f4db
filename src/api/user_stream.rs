//! A stream of responses that lasts only while its caller is a user, and has the right to it.
//!
//! What a stream holds counts for its user. So a stolen token must not keep it once it is revoked, or has expired. A thief
//! may be silent and read nothing, and then nobody polls the stream: a task of its own drops it.
//!
//! Caveat: a node without a majority cannot be sure that a token was revoked, and waits until it has one again.

use std::fmt;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker};

use futures_util::stream::{self, BoxStream, Stream, StreamExt};
use lograft_kv::Right;
use tokio::task::AbortHandle;

use super::caller::Caller;
use super::{Api, ApiError};
use crate::budget;
use crate::tasks::spawn;

/// See the [module](self). Its last item says why it ends.
pub(crate) struct UserStream<T, E> {
    state: Arc<Mutex<State<T, E>>>,
    guard: AbortHandle,
}

struct State<T, E> {
    responses: BoxStream<'static, Result<T, E>>,
    /// Of the last poll.
    waker: Waker,
}

impl<T: Send + 'static, E: From<ApiError> + Send + 'static> UserStream<T, E> {
    /// The responses to the request that is being served, which `caller` has sent. `right`: what they need for it.
    pub(crate) fn new(
        api: Api,
        caller: Option<Caller>,
        right: Option<Right>,
        responses: BoxStream<'static, Result<T, E>>,
    ) -> Self {
        let state = Arc::new(Mutex::new(State { responses, waker: Waker::noop().clone() }));
        let (guarded, from) = (Arc::downgrade(&state), budget::from());
        let end = async move {
            let last = stream::iter([Err(api.until_denied(right, from).await.into())]).boxed();
            if let Some(state) = guarded.upgrade() {
                let mut state = locked(&state);
                state.responses = last;
                state.waker.wake_by_ref();
            }
        };
        let guard = match caller {
            Some(caller) => spawn(caller.scope(end)),
            None => spawn(end),
        };
        Self { state, guard: guard.abort_handle() }
    }
}

impl<T, E> Stream for UserStream<T, E> {
    type Item = Result<T, E>;

    fn poll_next(self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let mut state = locked(&self.state);
        state.waker.clone_from(context.waker());
        state.responses.poll_next_unpin(context)
    }
}

impl<T, E> fmt::Debug for UserStream<T, E> {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.debug_struct("UserStream").finish_non_exhaustive()
    }
}

impl<T, E> Drop for UserStream<T, E> {
    fn drop(&mut self) {
        self.guard.abort();
    }
}

fn locked<T>(state: &Mutex<T>) -> MutexGuard<'_, T> {
    state.lock().unwrap_or_else(PoisonError::into_inner)
}
