//! Asks the other members for their status, so that one node can show the whole cluster.

use std::collections::BTreeMap;
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use bytes::Bytes;
use lograft_node::{Header, MemberStatus};
use prost::Message;
use tokio::time::timeout;
use tonic::transport::Channel;

use super::Dialer;
use lograft_net::wording;
use lograft_proto::v1;
use lograft_proto::v1::raft_client::RaftClient;

/// The timeout of a status request to a member, not counting the time to connect.
const STATUS_TIMEOUT: Duration = Duration::from_millis(800);

/// How long connecting to a member may take.
///
/// 2 s, less than the dialer's own timeouts, because a client is waiting (5 s by default). DNS needs no allowance: the
/// peer links have already resolved and cached the host name.
const CONNECT_TIMEOUT: Duration = Duration::from_secs(2);

/// Cached connections for status requests to other members, by URL. Clones share the cache.
#[derive(Clone, Debug, Default)]
pub(crate) struct Neighbours {
    dialer: Dialer,
    channels: Arc<Mutex<BTreeMap<String, Channel>>>,
}

impl Neighbours {
    pub(crate) fn new(dialer: Dialer) -> Self {
        Self { dialer, channels: Arc::default() }
    }

    /// Fetches a member's `StatusResponse`, or what else `wanted` selects. `own` identifies this node.
    ///
    /// # Errors
    /// Returns a description of the failure if the member is unreachable, times out or refuses the request.
    pub(crate) async fn fetch<M: Message + Default>(
        self,
        own: Header,
        member: MemberStatus,
        wanted: v1::MemberStatusRequest,
    ) -> Result<M, String> {
        let answer = self.ask(own, &member, wanted).await;
        if answer.is_err() {
            self.channels().retain(|url, _| !member.peer_urls.contains(url));
        }
        M::decode(answer?).map_err(|error| error.to_string())
    }

    async fn ask(
        &self,
        own: Header,
        member: &MemberStatus,
        wanted: v1::MemberStatusRequest,
    ) -> Result<Bytes, String> {
        let url = member.peer_urls.first().ok_or("the member has no known peer URL")?;
        let known = self.channels().get(url).cloned();
        let channel = match known {
            Some(channel) => channel,
            None => {
                let connecting = self.dialer.connect(&member.name, url);
                let channel = timeout(CONNECT_TIMEOUT, connecting)
                    .await
                    .map_err(|_| format!("no connection within {CONNECT_TIMEOUT:?}"))?;
                let channel = channel.map_err(|error| wording::root_cause(&error))?;
                self.channels().entry(url.clone()).or_insert(channel).clone()
            }
        };
        let request = v1::MemberStatusRequest {
            cluster_id: own.cluster.get(),
            from: own.node.get(),
            to: member.id.get(),
            ..wanted
        };
        let answer = timeout(STATUS_TIMEOUT, RaftClient::new(channel).status(request)).await;
        let answer = answer.map_err(|_| format!("no response within {} ms", STATUS_TIMEOUT.as_millis()))?;
        Ok(answer.map_err(|status| wording::status_message(&status))?.into_inner().status)
    }

    fn channels(&self) -> std::sync::MutexGuard<'_, BTreeMap<String, Channel>> {
        self.channels.lock().unwrap_or_else(PoisonError::into_inner)
    }
}
