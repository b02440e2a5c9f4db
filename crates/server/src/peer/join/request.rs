//! Sending a join request. Members also use it to fetch the cluster configuration and to update their peer URL.

use std::time::Duration;

use lograft_proto::v1;
use lograft_proto::v1::raft_client::RaftClient;
use lograft_runtime::sanitize::sanitize;
use lograft_types::{Membership, level};
use tonic::Request;

use super::wire::{JoinAnswer, MAX_REASON_BYTES};
use crate::peer::Dialer;
use crate::peer::dialer::NoAnswer;
use crate::peer::wire::PROTOCOL;

/// The timeout of a join request, not counting the time to connect. The member may have to contact its leader and
/// commit an entry before it can respond.
const JOIN_TIMEOUT: Duration = Duration::from_secs(6);

/// A member's request to update its peer URL in the cluster configuration.
#[derive(Clone, Debug)]
pub struct AddressChange {
    /// The name of the member that moved.
    pub name: String,
    /// The unique id of the member's data directory.
    pub incarnation: u64,
    /// The member's new peer URL.
    pub peer_url: String,
}

impl AddressChange {
    /// Asks `member` at `url` to update the address in the cluster configuration.
    ///
    /// # Errors
    /// Returns the reason if the request fails or the configuration still lacks the new address.
    pub async fn send(&self, dialer: &Dialer, member: &str, url: &str) -> Result<(), String> {
        let question = v1::JoinRequest {
            name: self.name.clone(),
            incarnation: self.incarnation,
            feature_level: level::CURRENT,
            peer_urls: vec![self.peer_url.clone()],
            ..join_request()
        };
        let membership = members(dialer, member, url, question).await?;
        let known = membership.find(&self.name).map(|member| member.peer_urls.as_slice());
        let is_changed = known == Some(std::slice::from_ref(&self.peer_url));
        is_changed
            .then_some(())
            .ok_or_else(|| "the cluster configuration does not have the new peer URL yet".to_owned())
    }
}

/// Fetches the cluster configuration from `member`, on behalf of the node that `question` identifies.
///
/// # Errors
/// Fails if the member does not respond or does not recognize the requesting node.
pub(crate) async fn members(
    dialer: &Dialer,
    member: &str,
    url: &str,
    question: v1::JoinRequest,
) -> Result<Membership, String> {
    match ask(dialer, member, url, question).await.map_err(|failure| failure.why)? {
        JoinAnswer::Joined { membership, .. } => Ok(membership),
        JoinAnswer::New { .. } | JoinAnswer::MayBootstrap { .. } => Err(format!("{member} is bootstrapping")),
        JoinAnswer::AwaitReplacement { reason, .. }
        | JoinAnswer::Late { reason, .. }
        | JoinAnswer::Vacant { reason, .. }
        | JoinAnswer::Refused { reason, .. } => Err(reason),
    }
}

/// Sends a join request to `member` at `url`.
pub(super) async fn ask(
    dialer: &Dialer,
    member: &str,
    url: &str,
    question: v1::JoinRequest,
) -> Result<JoinAnswer, NoAnswer> {
    let answer = async {
        let mut client = RaftClient::new(dialer.connect(member, url).await?);
        let mut request = Request::new(question);
        request.set_timeout(JOIN_TIMEOUT);
        let response = tokio::time::timeout(JOIN_TIMEOUT, client.join(request)).await;
        let response = response.map_err(|_| "the join request timed out".to_owned())??;
        JoinAnswer::decode(response.get_ref()).map_err(NoAnswer::from)
    };
    answer.await.map_err(|failure| NoAnswer { why: sanitize(&failure.why, MAX_REASON_BYTES), ..failure })
}

/// Returns a join request with the protocol version set, and defaults in all other fields.
pub(in crate::peer) fn join_request() -> v1::JoinRequest {
    v1::JoinRequest { protocol: PROTOCOL, ..Default::default() }
}
