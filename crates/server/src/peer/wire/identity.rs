//! The identity of a cluster in peer messages.

use bytes::Bytes;
use lograft_node::{Dismissal, EmptyNode};
use lograft_proto::v1;
use lograft_types::{ClusterId, ClusterIdentity, Instance};
use serde::Serialize;
use tonic::Status;
use tonic::metadata::MetadataValue;

/// The gRPC metadata key with which a refusal asks the caller to stop. The value is a [`Dismissal`] as JSON.
const DISMISSAL: &str = "lograft-dismissal-bin";
/// The gRPC metadata key with which a node that waits to rejoin fails a handshake. The value is an [`EmptyNode`] as
/// JSON.
const EMPTY_NODE: &str = "lograft-empty-node-bin";

/// Encodes a field that holds JSON.
pub(in crate::peer) fn json(value: &impl Serialize) -> Bytes {
    serde_json::to_vec(value).expect("numbers and strings should be serializable").into()
}

/// Decodes the field `cluster_identity`. If it is invalid, only `fallback` is known of the peer.
pub(in crate::peer) fn decode(field: &[u8], fallback: Instance) -> ClusterIdentity {
    match serde_json::from_slice::<ClusterIdentity>(field) {
        Ok(cluster) if cluster.instance.id == fallback.id => cluster,
        Ok(_) | Err(_) => fallback.into(),
    }
}

pub(in crate::peer) fn from_handshake(hello: &v1::HandshakeRequest) -> ClusterIdentity {
    decode(&hello.cluster_identity, Instance::new(ClusterId::new(hello.cluster_id)))
}

pub(in crate::peer) fn with_dismissal(mut status: Status, dismissal: &Dismissal) -> Status {
    status.metadata_mut().insert_bin(DISMISSAL, MetadataValue::from_bytes(&json(dismissal)));
    status
}

pub(in crate::peer) fn dismissal_in(status: &Status) -> Option<Dismissal> {
    serde_json::from_slice(&status.metadata().get_bin(DISMISSAL)?.to_bytes().ok()?).ok()
}

pub(in crate::peer) fn with_empty_node(mut status: Status, node: &EmptyNode) -> Status {
    status.metadata_mut().insert_bin(EMPTY_NODE, MetadataValue::from_bytes(&json(node)));
    status
}

pub(in crate::peer) fn empty_node_in(status: &Status) -> Option<EmptyNode> {
    serde_json::from_slice(&status.metadata().get_bin(EMPTY_NODE)?.to_bytes().ok()?).ok()
}
