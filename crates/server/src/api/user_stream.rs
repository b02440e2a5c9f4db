//! A stream of responses that lasts only while its caller is a user, and has the right to it.
//!
//! What a stream holds counts for its user. So a stolen token must not keep it once it is revoked, or has expired. A thief
//! may be silent and read nothing, and then nobody polls the stream: a task of its own drops it.
//!
//! Caveat: a node without a majority cannot be sure that a token was revoked, and waits until it has one again.

use std::fmt;
use std::net::IpAddr;
use std::pin::Pin;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};
use std::task::{Context, Poll, Waker};

use futures_util::future::OptionFuture;
use futures_util::stream::{self, BoxStream, Stream, StreamExt};
use lograft_kv::Right;
use lograft_node::RequestError;
use tokio::task::AbortHandle;
use tokio::time::{Duration, sleep};

use super::caller::{Caller, Denial, now_s};
use super::{Api, ApiError, CONFIRMED_WITHIN};
use crate::budget;
use lograft_actor::tasks::spawn;

/// A stream whose token expires looks at the clock at least this often: somebody may set it.
const EXPIRY_CHECK: Duration = Duration::from_secs(60);

/// A stream whose caller seems to be no user any more asks again after this time, if the node is not current.
const UNCONFIRMED_PAUSE: Duration = Duration::from_secs(1);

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
        let guard = spawn(Caller::scope_of(caller, end));
        Self { state, guard: guard.abort_handle() }
    }
}

impl Api {
    /// Waits until the caller is no user, or lacks this right, while rights are checked. Returns why. `from`: their address.
    async fn until_denied(&self, right: Option<Right>, from: Option<IpAddr>) -> ApiError {
        let (feed, caller) = (self.handle.feed(), Caller::current());
        // Later, their token may name nobody.
        let name = self.acting(None);
        let denial = || self.known_denial(|| right.clone());
        let mut changes = feed.rights_changes();
        loop {
            let pause = match (denial(), &caller, feed.guard()) {
                // A node that lags or catches up has old rights.
                (Some(_), ..) => match (Box::pin(self.is_current()).await, denial()) {
                    (true, Some(denial)) => {
                        let read = denial.read();
                        return self.denied_to(from, name, denial.into(), read);
                    }
                    // The token may have been extended: the client tries another node.
                    (false, Some(Denial::Expired(..))) => {
                        return RequestError::ReadTimedOut { waited_ms: CONFIRMED_WITHIN.as_secs() * 1000 }
                            .into();
                    }
                    (false, Some(_)) => Some(UNCONFIRMED_PAUSE),
                    (_, None) => continue,
                },
                (None, Some(Caller::Token(digest)), Some(access)) => {
                    access.token(digest).map(|(_, token)| {
                        Duration::from_secs(token.end_s().saturating_sub(now_s())).min(EXPIRY_CHECK)
                    })
                }
                (None, ..) => None,
            };
            tokio::select! {
                biased;
                // The feed lives as long as this handle.
                _ = changes.changed() => {}
                Some(()) = OptionFuture::from(pause.map(sleep)) => {}
            }
        }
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
