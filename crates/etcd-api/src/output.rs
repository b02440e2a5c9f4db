//! What etcd's handlers return, before it is sent as gRPC or converted to JSON.
//!
//! Most responses are whole messages. But etcd has no page limit, so a range or one revision of a watch can be larger
//! than the memory that a request may use. Such a message is sent in parts, which are read from the store as the client
//! receives them. gRPC only concatenates the parts, because protobuf merges concatenated messages. The gateway must
//! know what each part is, to put brackets and commas between them.

use bytes::Bytes;
use futures_util::stream::{BoxStream, StreamExt, TryStreamExt};
use lograft_api::grpc::transport::{PREFIX_BYTES, frame, prefix, split_prefix};
use lograft_api::method::{self, Frames};
use lograft_proto::etcd::etcdserverpb as pb;
use lograft_service::Scan;
use prost::Message;
use tonic::Status;

/// The response of a call.
pub(crate) enum Output {
    /// One encoded message, with gRPC's length prefix.
    Message(Bytes),
    /// The responses of a stream.
    Stream(BoxStream<'static, Result<Piece, Status>>),
    /// One message with large ranges.
    Large {
        /// The message without the pairs of its large ranges.
        skeleton: Skeleton,
        /// One entry for each `RangeResponse` in the skeleton, depth first. A large range has the source of its pairs.
        scans: Vec<Option<Scan>>,
    },
}

/// A message that can contain ranges.
pub(crate) enum Skeleton {
    Range(pb::RangeResponse),
    Txn(pb::TxnResponse),
}

/// An item of a response stream. A large revision of a watch is one `Head`, followed by its `Events`.
pub(crate) enum Piece {
    /// One or more whole messages, each with gRPC's prefix.
    Messages(Bytes),
    /// A watch response without its events. Its prefix has the length of the whole message, with the events.
    Head(Bytes),
    /// The next events of that response, encoded as a `WatchResponse` that has nothing else.
    Events { events: Bytes, is_first: bool, is_last: bool },
}

impl Output {
    /// Returns the response of a read, which is a plain message unless one of its ranges is large.
    pub(crate) fn with_scans(skeleton: Skeleton, scans: Vec<Option<Scan>>) -> Self {
        if scans.iter().any(Option::is_some) {
            return Self::Large { skeleton, scans };
        }
        match skeleton {
            Skeleton::Range(range) => Self::Message(frame(&range)),
            Skeleton::Txn(txn) => Self::Message(frame(&txn)),
        }
    }
}

impl method::Output for Output {
    fn from_frame(frame: Bytes) -> Self {
        Self::Message(frame)
    }

    fn from_frames(frames: Frames) -> Self {
        Self::Stream(frames.map_ok(Piece::Messages).boxed())
    }

    fn into_frames(self) -> Result<Frames, Status> {
        match self {
            Self::Message(frame) => Ok(Frames::from_frame(frame)),
            Self::Stream(pieces) => Ok(pieces.map_ok(Piece::into_bytes).boxed()),
            Self::Large { skeleton, scans } => crate::large::encode(skeleton, scans),
        }
    }
}

impl Piece {
    /// Returns the start of a watch response whose events take `events_bytes`.
    pub(crate) fn head(response: &pb::WatchResponse, events_bytes: usize) -> Result<Self, Status> {
        let Ok(length) = u32::try_from(response.encoded_len() + events_bytes) else {
            let message = "the revision exceeds gRPC's limit of 4 GiB: create the watch with `fragment`";
            return Err(Status::resource_exhausted(message));
        };
        let mut head = prefix(length).to_vec();
        head.extend(response.encode_to_vec());
        Ok(Self::Head(head.into()))
    }

    /// Splits this into pieces of at most one message, because the gateway writes a line for each.
    pub(crate) fn split(self) -> Vec<Self> {
        let Self::Messages(mut rest) = self else { return vec![self] };
        let mut pieces = Vec::new();
        while let Some((_, length, _)) = split_prefix(&rest) {
            pieces.push(Self::Messages(rest.split_to(PREFIX_BYTES + length)));
        }
        pieces
    }

    fn into_bytes(self) -> Bytes {
        match self {
            Self::Messages(bytes) | Self::Head(bytes) | Self::Events { events: bytes, .. } => bytes,
        }
    }
}
