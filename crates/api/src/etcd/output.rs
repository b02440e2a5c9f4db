//! The responses of handlers, in a form that both transports can send.

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt};
use lograft_kv::KeyValue;
use lograft_proto::etcd::etcdserverpb as pb;
use lograft_service::Scan;
use prost::Message;

use super::{Responses, key_value};
use crate::grpc::transport::frame;

/// The response of a call.
pub(super) enum Output {
    Message(Encoded),
    Stream(Responses<Encoded>),
    /// A response whose largest lists of pairs are missing. `scans` has one entry for each `RangeResponse` in it, in
    /// depth-first order, with the pairs if they are missing.
    Large {
        skeleton: Skeleton,
        scans: Vec<Option<Scan>>,
    },
}

/// A message that can contain ranges.
pub(super) enum Skeleton {
    Range(pb::RangeResponse),
    Txn(pb::TxnResponse),
}

/// An encoded message, with gRPC's length prefix.
pub(super) struct Encoded(pub(super) Bytes);

impl Encoded {
    fn new(message: &impl Message) -> Self {
        Self(frame(message))
    }
}

impl Output {
    pub(super) fn message(message: &impl Message) -> Self {
        Self::Message(Encoded::new(message))
    }

    pub(super) fn stream<T: Message + 'static>(messages: Responses<T>) -> Self {
        Self::Stream(messages.map_ok(|message| Encoded::new(&message)).boxed())
    }

    pub(super) fn with_scans(skeleton: Skeleton, scans: Vec<Option<Scan>>) -> Self {
        match skeleton {
            _ if scans.iter().any(Option::is_some) => Self::Large { skeleton, scans },
            Skeleton::Range(range) => Self::message(&range),
            Skeleton::Txn(txn) => Self::message(&txn),
        }
    }
}

/// Returns a `RangeResponse` that has only these pairs. Protobuf merges it into a message that it is appended to.
pub(super) fn chunk(pairs: &[KeyValue]) -> pb::RangeResponse {
    let kvs = pairs.iter().map(|pair| key_value(pair.key.clone(), &pair.stored)).collect();
    pb::RangeResponse { kvs, ..Default::default() }
}

/// Returns the encoded size of a pair within a `RangeResponse`.
pub(super) fn measure(pair: &KeyValue) -> usize {
    let length = key_value(pair.key.clone(), &pair.stored).encoded_len();
    1 + prost::length_delimiter_len(length) + length
}
