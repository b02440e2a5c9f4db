//! The answer to a join request, and its encoding as a `JoinResponse`.

use bytes::Bytes;
use lograft_node::InitialMemberInfo;
use lograft_proto::v1;
use lograft_proto::v1::join_response::Answer;
use lograft_runtime::sanitize::sanitize;
use lograft_types::{
    ClusterId, ClusterIdentity, Identity, Instance, LogIndex, MAX_NAME_BYTES, Membership, NodeId,
};
use tonic::Status;

use crate::peer::wire::{PROTOCOL, check_protocol, identity};

/// The length to which the reason in a join response is truncated.
pub(super) const MAX_REASON_BYTES: usize = 1024;

/// The answer to a join request.
///
/// A `member` is the responder's cluster, and the id of the member that has the joining node's name (0 if none).
#[derive(Clone, Debug, PartialEq, Eq)]
pub(in crate::peer) enum JoinAnswer {
    /// The responder is new too, and would bootstrap `cluster`; `None` if it may only join.
    New { name: String, cluster: Option<ClusterId>, info: InitialMemberInfo, restored_crc32c: Option<u32> },
    /// The responder has bootstrapped the cluster that the node would bootstrap, with these initial members.
    MayBootstrap { cluster: ClusterId, membership: Membership, restored_crc32c: Option<u32> },
    /// The committed `membership` records the node's data directory.
    Joined { member: Identity, added_index: LogIndex, membership: Membership, origin: ClusterIdentity },
    /// The leader may replace `member` with the node. Only the leader gives a reason for the wait.
    AwaitReplacement { member: Identity, membership: Membership, has_quorum: bool, reason: String },
    /// The node is refused as an initial member without which the cluster has started.
    Late { member: Identity, reason: String },
    /// The node has only probed, and the cluster would accept an empty node with its name and its URL.
    Vacant { member: Identity, reason: String },
    /// The cluster does not expect the node's data directory.
    Refused { member: Identity, reason: String },
}

impl JoinAnswer {
    pub(in crate::peer) fn encode(self) -> Result<v1::JoinResponse, Status> {
        let response = |answer: Answer, cluster: Option<ClusterId>| v1::JoinResponse {
            answer: answer.into(),
            cluster_id: cluster.map_or(0, ClusterId::get),
            protocol: PROTOCOL,
            ..Default::default()
        };
        let about = |answer, member: Identity| v1::JoinResponse {
            node_id: member.node.get(),
            ..response(answer, Some(member.cluster))
        };
        let encode = |membership: Membership| {
            membership.encode().map(Bytes::from).map_err(|error| Status::internal(error.to_string()))
        };

        Ok(match self {
            Self::New { name, cluster, info, restored_crc32c } => v1::JoinResponse {
                name,
                incarnation: info.incarnation,
                feature_level: info.feature_level,
                is_restored: restored_crc32c.is_some(),
                restored_crc32c,
                ..response(Answer::New, cluster)
            },
            Self::MayBootstrap { cluster, membership, restored_crc32c } => v1::JoinResponse {
                membership: encode(membership)?,
                restored_crc32c,
                ..response(Answer::MayBootstrap, Some(cluster))
            },
            Self::Joined { member, added_index, membership, origin } => v1::JoinResponse {
                added_index: added_index.get(),
                membership: encode(membership)?,
                cluster_identity: identity::json(&origin),
                ..about(Answer::Joined, member)
            },
            Self::AwaitReplacement { member, membership, has_quorum, reason } => v1::JoinResponse {
                may_rejoin: true,
                membership: encode(membership)?,
                has_quorum,
                reason,
                ..about(Answer::Refused, member)
            },
            Self::Late { member, reason } => {
                v1::JoinResponse { is_late: true, reason, ..about(Answer::Refused, member) }
            }
            Self::Vacant { member, reason } => {
                v1::JoinResponse { is_vacant: true, reason, ..about(Answer::Refused, member) }
            }
            Self::Refused { member, reason } => v1::JoinResponse { reason, ..about(Answer::Refused, member) },
        })
    }

    /// Sanitizes the peer's strings, because they reach the log, stderr, systemd and clients.
    pub(super) fn decode(response: &v1::JoinResponse) -> Result<Self, String> {
        check_protocol(response.protocol).map_err(|refusal| refusal.to_string())?;
        let &v1::JoinResponse { incarnation, feature_level, restored_crc32c, has_quorum, .. } = response;
        let cluster = ClusterId::new(response.cluster_id);
        let member = Identity { cluster, node: NodeId::new(response.node_id) };
        let reason = sanitize(&response.reason, MAX_REASON_BYTES);
        let membership = || Membership::decode(&response.membership).map_err(|error| error.to_string());

        Ok(match response.answer() {
            Answer::New => Self::New {
                name: sanitize(&response.name, MAX_NAME_BYTES),
                cluster: (cluster.get() != 0).then_some(cluster),
                info: InitialMemberInfo { incarnation, feature_level },
                restored_crc32c,
            },
            Answer::MayBootstrap => {
                Self::MayBootstrap { cluster, membership: membership()?, restored_crc32c }
            }
            Answer::Joined => Self::Joined {
                member,
                added_index: LogIndex::new(response.added_index),
                membership: membership()?,
                origin: identity::decode(&response.cluster_identity, Instance::new(cluster)),
            },
            Answer::Refused if response.may_rejoin => {
                Self::AwaitReplacement { member, membership: membership()?, has_quorum, reason }
            }
            Answer::Refused if response.is_late => Self::Late { member, reason },
            Answer::Refused if response.is_vacant => Self::Vacant { member, reason },
            Answer::Refused => Self::Refused { member, reason },
            Answer::Unspecified => return Err("invalid join response".to_owned()),
        })
    }
}
