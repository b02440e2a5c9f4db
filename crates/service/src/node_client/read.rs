//! The path of every read: authenticate, count, read, authorize and reserve.
//!
//! Only this module can ask the node for keys, because [`NodeClient::request`] is private. Each of its functions takes
//! or implies a [`Permission`], and checks it against the same state that it returns.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use lograft_actor::RequestOptions;
use lograft_actor::change_feed::{Subscription, WakeGroup};
use lograft_admission::reservations::Work;
use lograft_kv::{Access, CompareTarget, KeyRange, KeyValue, Page, Selection, Store, Watcher};
use lograft_node::{ClientRequest, ClientResponse, Consistency, RequestError, ResponseBody};
use tokio::time::sleep;

use super::NodeClient;
use super::view::View;
use super::view::keys::Keys;
use crate::access::authorizer::Permission;
use crate::access::principal::Denial;
use crate::cluster::scrub::ForScrub;
use crate::data::keys::page_bytes;
use crate::{Error, Reason, Reply, RequestContext, Service};

/// The pause before a stream retries reading the store of a busy node.
const RETRY_PAUSE: Duration = Duration::from_millis(100);

impl Service {
    /// Reads one key.
    pub(crate) async fn read_key(
        &self,
        context: &RequestContext,
        key: &Bytes,
        consistency: Consistency,
    ) -> Result<Reply<Option<KeyValue>>, Error> {
        let permission = Permission::ReadKey(key);
        self.begin_read(context, permission)?;
        let request = ClientRequest::Get { key: key.clone(), consistency };
        let response = self.0.node.request(context, request, first_keys(permission)).await?;
        self.0.authorizer.authorize_in(context, response.auth_state.as_ref(), permission)?;

        context.reserve_response(response.body.size_bytes()).await?;
        let ResponseBody::Got(value) = response.body else { return Err(Error::unexpected_response()) };
        Ok(Reply { header: response.header, value })
    }

    /// Reads one page in the actor, which a [search](Selection::is_search) would block.
    pub(crate) async fn read_page(
        &self,
        context: &RequestContext,
        selection: &Selection,
        consistency: Consistency,
    ) -> Result<Reply<Page>, Error> {
        let permission = Permission::Read(&selection.range);
        let _work = context.reservation.reserve_work(Work::Read, context.deadline).await?;
        self.begin_read(context, permission)?;
        let request = ClientRequest::List { selection: Box::new(selection.clone()), consistency };
        let response = self.0.node.request(context, request, first_keys(permission)).await?;
        self.0.authorizer.authorize_in(context, response.auth_state.as_ref(), permission)?;

        let ResponseBody::Listed(value) = response.body else { return Err(Error::unexpected_response()) };
        context.reserve_response(page_bytes(&value)).await?;
        Ok(Reply { header: response.header, value })
    }

    /// Returns a view for a read that visits few keys.
    pub(crate) async fn view(
        &self,
        context: &RequestContext,
        permission: Permission<'_>,
        consistency: Consistency,
    ) -> Result<View, Error> {
        self.begin_read(context, permission)?;
        let view = self.try_view(context, permission, consistency).await?;
        view.map_err(|denial| self.0.authorizer.deny(context, permission, denial))
    }

    /// Returns a view for a read that may visit many keys, once it is the caller's turn.
    pub(crate) async fn scan(
        &self,
        context: &RequestContext,
        permission: Permission<'_>,
        consistency: Consistency,
    ) -> Result<View, Error> {
        self.deny_unauthenticated(context)?;
        let work = Some(context.reservation.reserve_work(Work::Read, context.deadline).await?);
        let mut view = self.view(context, permission, consistency).await?;
        view.work = work;
        Ok(view)
    }

    /// Returns a view for one step of an operation. It does not count as traffic, and a denial is left to the caller.
    pub(crate) async fn try_view(
        &self,
        context: &RequestContext,
        permission: Permission<'_>,
        consistency: Consistency,
    ) -> Result<Result<View, Denial>, Error> {
        let request = ClientRequest::View { consistency };
        let ClientResponse { header, body, .. } =
            self.0.node.request(context, request, first_keys(permission)).await?;
        let ResponseBody::Viewed(store) = body else { return Err(Error::unexpected_response()) };
        Ok(View::open(context, permission, header, *store))
    }

    /// Returns the local keys of `ranges`, for a stream to continue with. Waits while the node is overloaded or is
    /// loading a snapshot.
    pub(crate) async fn await_view(
        &self,
        context: &RequestContext,
        ranges: &[KeyRange],
    ) -> Result<Keys, Error> {
        let permission = Permission::ReadEach(ranges);
        loop {
            match self.try_view(&context.next_step(), permission, Consistency::Serializable).await {
                Ok(Ok(view)) => return Ok(view.keys),
                Ok(Err(_)) => return Err(self.0.authorizer.confirm_denial(context, permission).await),
                Err(error) if error.reason == Reason::ShuttingDown => return Err(error),
                Err(_) => sleep(RETRY_PAUSE).await,
            }
        }
    }

    /// Subscribes to the changes of the watcher's range, alone or as a member of `group`. The permission may end later,
    /// so they must leave through [`crate::stream`].
    pub(crate) fn follow(
        &self,
        context: &RequestContext,
        watcher: Watcher,
        group: Option<&Arc<WakeGroup>>,
    ) -> Result<Subscription, Error> {
        let auth = self.0.node.auth();
        self.0.authorizer.authorize_in(context, auth.as_ref(), Permission::ReadEach(watcher.ranges()))?;
        let tenant = context.principal.tenant(auth.as_ref(), context.reservation.remote());
        Ok(self.0.node.handle.feed().subscribe(watcher, tenant, group)?)
    }

    /// Sends [`ClientRequest::Snapshot`] or [`ClientRequest::Export`] for a caller who may take backups, and so may
    /// read all keys.
    pub(crate) async fn read_backup(
        &self,
        context: &RequestContext,
        request: ClientRequest,
    ) -> Result<ClientResponse, Error> {
        let response = self.0.node.request(&context.next_step(), request, None).await?;
        self.0.authorizer.authorize_in(context, response.auth_state.as_ref(), Permission::Backup)?;
        Ok(response)
    }

    fn begin_read(&self, context: &RequestContext, permission: Permission<'_>) -> Result<(), Error> {
        self.deny_unauthenticated(context)?;
        match permission {
            Permission::ReadKey(key) => self.0.traffic.read(context, || KeyRange::only(key)),
            Permission::Read(range) => self.0.traffic.read(context, || range.clone()),
            Permission::Txn(txn) => self.0.traffic.txn(context, txn),
            _ => {}
        }
        Ok(())
    }
}

/// The node's own reads. They have no caller, and do not wait for the node to catch up.
impl NodeClient {
    /// Returns the auth state, even while auth is disabled, and the feature level of the same moment.
    pub(crate) async fn read_access(&self, consistency: Consistency) -> Result<(Arc<Access>, u32), Error> {
        let view =
            self.handle.request(ClientRequest::View { consistency }, RequestOptions::default()).await?;
        let ResponseBody::Viewed(store) = view.body else { return Err(Error::unexpected_response()) };
        Ok((Arc::clone(store.access()), store.feature_level()))
    }

    /// Returns the store to the scrubber; `None` if nothing was applied yet.
    pub(crate) async fn export(&self, _: ForScrub) -> Result<Option<Store>, Error> {
        match self.handle.request(ClientRequest::Export, RequestOptions::default()).await {
            Ok(ClientResponse { body: ResponseBody::Exported(state), .. }) => Ok(Some(state.1)),
            Ok(_) => Err(Error::unexpected_response()),
            Err(RequestError::NothingApplied) => Ok(None),
            Err(error) => Err(error.into()),
        }
    }
}

/// The keys that the record of a slow read names.
fn first_keys(permission: Permission<'_>) -> Option<CompareTarget> {
    match permission {
        Permission::ReadKey(key) => Some(CompareTarget::Key(key.clone())),
        Permission::Read(range) => Some(CompareTarget::Range(range.clone())),
        Permission::ReadEach([range, ..]) => Some(CompareTarget::Range(range.clone())),
        Permission::Txn(txn) => txn.first_keys(),
        _ => None,
    }
}
