//! The responses of handlers, in a form that both transports can send.

use bytes::Bytes;
use futures_util::{StreamExt, TryStreamExt};
use lograft_kv::KeyValue;
use lograft_proto::etcd::etcdserverpb as pb;
use lograft_service::Scan;
use prost::Message;
use tonic::Code;

use super::error::Failure;
use super::{Responses, key_value};
use crate::grpc::transport::{frame, prefix};

/// The response of a call.
pub(super) enum Output {
    Message(Encoded),
    Stream(Responses<Piece>),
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

/// An item of a response stream.
pub(super) enum Piece {
    /// A whole message.
    Message(Encoded),
    /// A watch response without its events, which follow. The prefix has the length of the whole message.
    Head(Encoded),
    /// The next events of that response, encoded as a `WatchResponse` that has nothing else.
    Events { events: Bytes, is_first: bool, is_last: bool },
}

impl Piece {
    pub(super) fn message(message: &impl Message) -> Self {
        Self::Message(Encoded::new(message))
    }

    /// Returns the start of a response whose events take `events_bytes`.
    pub(super) fn head(response: &pb::WatchResponse, events_bytes: usize) -> Result<Self, Failure> {
        let too_large = "the revision exceeds gRPC's limit of 4 GiB: create the watch with `fragment`";
        let length = u32::try_from(response.encoded_len() + events_bytes)
            .map_err(|_| Failure::Protocol(Code::ResourceExhausted, too_large))?;
        Ok(Self::Head(Encoded([&prefix(length), &response.encode_to_vec()[..]].concat().into())))
    }

    /// Returns the bytes to send over gRPC.
    pub(super) fn into_bytes(self) -> Bytes {
        let (Self::Message(Encoded(bytes)) | Self::Head(Encoded(bytes)) | Self::Events { events: bytes, .. }) =
            self;
        bytes
    }
}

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
        Self::Stream(messages.map_ok(|message| Piece::message(&message)).boxed())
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
