//! The handle to the node, for requests on behalf of the current caller.

use std::ops::Deref;
use std::time::Duration;

use lograft_actor::{NodeHandle, RequestOptions};
use lograft_node::{ClientRequest, ClientResponse, RequestError};
use tokio::time::Instant;

use super::caller;
use crate::budget;
use crate::observe::TRACE;

/// A [`NodeHandle`] that takes a request's tenant, trace and connection from the task.
#[derive(Clone, Debug)]
pub struct CallerHandle(pub(super) NodeHandle);

impl CallerHandle {
    /// Waits for a place among the requests of the caller's connection, and then calls [`NodeHandle::request`].
    pub(crate) async fn request(
        &self,
        request: ClientRequest,
        timeout: Option<Duration>,
    ) -> Result<ClientResponse, RequestError> {
        let own = Duration::from_millis(self.limits().request_timeout_ms);
        let (timeout, asked_at) = (timeout.map_or(own, |timeout| timeout.min(own)), Instant::now());
        let _place = budget::for_work(asked_at + timeout).await?;
        let waited = Duration::from_millis(asked_at.elapsed().as_millis() as u64);
        let options = RequestOptions {
            tenant: caller::tenant(self.feed().guard().as_deref()),
            timeout: Some(timeout.saturating_sub(waited)),
            trace: TRACE.try_with(Clone::clone).ok().flatten(),
        };
        self.0.request(request, options).await
    }
}

impl Deref for CallerHandle {
    type Target = NodeHandle;

    fn deref(&self) -> &NodeHandle {
        &self.0
    }
}
