//! The exit of every stream. It ends the stream when its principal loses the permission for it, or when its node can no
//! longer serve it.
//!
//! Each item is authorized as it leaves, against an auth state that is at least as new as the item. That includes an
//! empty one, which reveals that nothing has changed. So the code that produces the items checks nothing.
//!
//! A stream's memory counts against its user's limit, so a stream opened with a stolen token must release that memory
//! when the token is revoked. A stream whose client stops reading is never polled, so a separate task drops it.

pub(crate) mod parked;
pub(crate) mod pipeline;

use std::future::pending;
use std::pin::Pin;
use std::sync::{Arc, Mutex};
use std::task::{Context, Poll, Waker, ready};

use futures_util::stream::{self, BoxStream, Stream, StreamExt};
use lograft_actor::change_feed::LeaderState;
use lograft_kv::KeyRange;
use lograft_node::RequestError;
use lograft_node::health::readiness::NotReady;
use lograft_os::sync::lock;
use lograft_runtime::tasks::spawn;
use lograft_types::Reason;
use tokio::sync::Notify;
use tokio::task::AbortHandle;

use crate::access::authorizer::{Freshness, Permission};
use crate::{Error, RequestContext, Service, WriteOutcome};

/// The permission that a stream needs for as long as it lasts.
pub(crate) enum StreamPermission {
    Authenticated,
    /// Like `Authenticated`. A lagging leader keeps such a stream, because any other node would forward to it.
    KeepAlive,
    Read(KeyRange),
    ReadEach(Vec<KeyRange>),
    Backup,
}

/// What a stream shares with the task that monitors it.
struct Exit {
    service: Service,
    context: RequestContext,
    permission: StreamPermission,
    /// Notified when an item was denied.
    denied: Notify,
}

struct State<T> {
    items: BoxStream<'static, Result<T, Error>>,
    waker: Waker,
}

struct MonitoredStream<T> {
    exit: Arc<Exit>,
    state: Arc<Mutex<State<T>>>,
    monitor: AbortHandle,
}

impl StreamPermission {
    const fn as_permission(&self) -> Permission<'_> {
        match self {
            Self::Authenticated | Self::KeepAlive => Permission::Authenticated,
            Self::Read(range) => Permission::Read(range),
            Self::ReadEach(ranges) => Permission::ReadEach(ranges.as_slice()),
            Self::Backup => Permission::Backup,
        }
    }
}

impl Service {
    /// Authorizes a stream whose requests are authorized one by one. It may stay idle forever, so only authenticated
    /// users may open one.
    ///
    /// # Errors
    /// Fails if the client is not authenticated, or the node has just started and no leader responds in time.
    pub async fn authorize_stream(&self, context: &RequestContext) -> Result<(), Error> {
        // No request of the stream is executed.
        self.require_authentication(context).map_err(|error| error.with_outcome(WriteOutcome::NotApplied))?;
        let freshness =
            if self.0.node.has_caught_up() { Freshness::ConfirmDenial } else { Freshness::Confirmed };
        self.0.authorizer.authorize(context, Permission::Authenticated, freshness).await
    }

    /// Yields `items` until the caller loses `permission`, and then ends the stream with the denial error.
    pub(crate) fn while_authorized<T: Send + 'static>(
        &self,
        context: &RequestContext,
        permission: StreamPermission,
        items: BoxStream<'static, Result<T, Error>>,
    ) -> BoxStream<'static, Result<T, Error>> {
        self.until(context, permission, items, pending())
    }

    /// Like [`Self::while_authorized`], for a stream that follows the present state, such as a watch. It also ends
    /// once the node is lagging, or has lost a leader that the request requires, so that its client moves to another
    /// node. The caller must [`Self::check_current`] first.
    pub(crate) fn while_current<T: Send + 'static>(
        &self,
        context: &RequestContext,
        permission: StreamPermission,
        items: BoxStream<'static, Result<T, Error>>,
    ) -> BoxStream<'static, Result<T, Error>> {
        let service = self.clone();
        let requires_leader = context.requires_leader;
        let stays_on_leader = matches!(permission, StreamPermission::KeepAlive);
        self.until(context, permission, items, async move {
            let feed = service.handle().feed();
            let lagging = async {
                let error = service.fallen_behind().await;
                if stays_on_leader && feed.leads() {
                    pending::<()>().await;
                }
                error
            };
            tokio::select! {
                biased;
                error = lagging => error,
                _ = feed.await_leader(|state| *state == LeaderState::Lost), if requires_leader => {
                    Error::leader_required()
                }
            }
        })
    }

    /// Refuses a watch, keep-alive, lock or observer while the node is lagging, or has not caught up since it started.
    pub(crate) fn check_current(&self) -> Result<(), Error> {
        if !self.0.node.has_caught_up() {
            return Err(RequestError::Starting(NotReady::CatchingUp).into());
        }
        if self.handle().feed().is_lagging() { Err(behind()) } else { Ok(()) }
    }

    /// Waits until the node is lagging, and returns the error of [`Self::check_current`].
    pub(crate) async fn fallen_behind(&self) -> Error {
        self.handle().feed().lagging().await;
        behind()
    }

    /// Yields `items` until the caller loses `permission`, or `end` completes. They are then dropped at once, and the
    /// stream ends with the error.
    fn until<T: Send + 'static>(
        &self,
        context: &RequestContext,
        permission: StreamPermission,
        items: BoxStream<'static, Result<T, Error>>,
        end: impl Future<Output = Error> + Send + 'static,
    ) -> BoxStream<'static, Result<T, Error>> {
        let context = context.next_step();
        let exit = Arc::new(Exit { service: self.clone(), context, permission, denied: Notify::new() });
        let state = Arc::new(Mutex::new(State { items, waker: Waker::noop().clone() }));
        let shared = Arc::clone(&exit);
        let monitored = Arc::downgrade(&state);
        let monitor = spawn(async move {
            let error = tokio::select! {
                biased;
                error = shared.revoked() => error,
                error = end => error,
            };
            if let Some(state) = monitored.upgrade() {
                let mut state = lock(&state);
                state.items = stream::iter([Err(error)]).boxed();
                state.waker.wake_by_ref();
            }
        });
        MonitoredStream { exit, state, monitor: monitor.abort_handle() }.fuse().boxed()
    }
}

fn behind() -> Error {
    Error::new(Reason::NodeLagging, "the node cannot keep up with the committed entries: use another node")
}

impl Exit {
    /// Waits until a majority has confirmed the loss of the permission, or an item was denied.
    async fn revoked(&self) -> Error {
        let authorizer = &self.service.0.authorizer;
        let permission = self.permission.as_permission();
        let denied = async {
            self.denied.notified().await;
            authorizer.confirm_denial(&self.context, permission).await
        };
        let error = tokio::select! {
            biased;
            error = authorizer.revoked(&self.context, permission) => error,
            error = denied => error,
        };
        self.context.reservation.revoke();
        error
    }
}

impl<T: Send + 'static> Stream for MonitoredStream<T> {
    type Item = Result<T, Error>;

    fn poll_next(self: Pin<&mut Self>, task: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        let Exit { service, context, permission, denied } = &*self.exit;
        let mut state = lock(&self.state);
        state.waker.clone_from(task.waker());
        let item = ready!(state.items.poll_next_unpin(task));

        if matches!(item, Some(Ok(_)))
            && permission.as_permission().check(context, service.0.node.auth().as_ref()).is_err()
        {
            // The item is lost, so the monitor ends the stream even if the permission returns.
            state.items = stream::pending().boxed();
            denied.notify_one();
            return Poll::Pending;
        }
        Poll::Ready(item)
    }
}

impl<T> Drop for MonitoredStream<T> {
    fn drop(&mut self) {
        self.monitor.abort();
    }
}
