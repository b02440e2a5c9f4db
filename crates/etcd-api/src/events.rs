//! Encodes the responses of watches that have events.

use bytes::Bytes;
use lograft_api::grpc::transport::{PREFIX_BYTES, frame, prefix};
use lograft_kv::{Change, VersionedValue};
use lograft_node::Header;
use lograft_proto::etcd::mvccpb::event::EventType;
use lograft_proto::etcd::{etcdserverpb as pb, mvccpb};
use lograft_service::WatchEvents;
use prost::Message;

use crate::{header, key_value};

/// How many earlier responses each one is compared with. Watches that keep up read only a few revisions at a time.
const MAX_COMPARED: usize = 8;

/// Returns the responses one after another, each with gRPC's prefix.
///
/// The responses for the watches of one key differ only in their watch id, so the rest is encoded once. Protobuf allows
/// the id to come last.
pub(crate) fn encode(at: Header, responses: &[WatchEvents]) -> Bytes {
    if let [only] = responses {
        // It may be large, and is not copied again.
        return frame(&pb::WatchResponse { watch_id: only.id, ..without_id(at, only) });
    }

    let mut distinct: Vec<(&WatchEvents, Vec<u8>)> = Vec::new();
    let mut parts = Vec::with_capacity(responses.len());
    let mut total_bytes = 0;
    for response in responses {
        let is_same =
            |other: &WatchEvents| other.revision == response.revision && other.changes == response.changes;
        let known = (0..distinct.len()).rev().take(MAX_COMPARED).find(|at| is_same(distinct[*at].0));
        let shared = known.unwrap_or(distinct.len());
        if known.is_none() {
            distinct.push((response, without_id(at, response).encode_to_vec()));
        }
        let length = distinct[shared].1.len() + only_id(response).encoded_len();
        parts.push((shared, length));
        total_bytes += PREFIX_BYTES + length;
    }

    let mut encoded = Vec::with_capacity(total_bytes);
    for (response, (shared, length)) in responses.iter().zip(parts) {
        encoded.extend(prefix(u32::try_from(length).expect("responses that are sent together are small")));
        encoded.extend_from_slice(&distinct[shared].1);
        only_id(response).encode_raw(&mut encoded);
    }
    encoded.into()
}

fn without_id(at: Header, response: &WatchEvents) -> pb::WatchResponse {
    pb::WatchResponse {
        header: header(Header { revision: response.revision, ..at }),
        events: response.changes.iter().map(event).collect(),
        ..Default::default()
    }
}

fn only_id(response: &WatchEvents) -> pb::WatchResponse {
    pb::WatchResponse { watch_id: response.id, ..Default::default() }
}

/// Returns the encoded size of an event within a `WatchResponse`.
pub(crate) fn measure(change: &Change) -> usize {
    let length = event(change).encoded_len();
    1 + prost::length_delimiter_len(length) + length
}

pub(crate) fn event(change: &Change) -> mvccpb::Event {
    let key = Bytes::copy_from_slice(&change.key);
    let prev_kv = change.prev.as_ref().map(|prev| key_value(key.clone(), &prev.to_versioned()));
    let (r#type, kv) = match &change.stored {
        Some(stored) => (EventType::Put, key_value(key, &stored.to_versioned())),
        None => (
            EventType::Delete,
            key_value(key, &VersionedValue { mod_revision: change.revision, ..Default::default() }),
        ),
    };
    mvccpb::Event { r#type: r#type.into(), kv: Some(kv), prev_kv }
}
