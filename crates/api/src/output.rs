//! The responses of handlers, in a form that both gRPC and etcd's JSON gateway can send.

use bytes::Bytes;
use futures_util::stream::{BoxStream, StreamExt};
use lograft_proto::etcd::etcdserverpb as pb;
use lograft_service::Scan;
use prost::Message;
use tonic::Status;

use crate::error::ToStatus;
use crate::grpc::transport::{PREFIX_BYTES, frame, prefix, split_prefix};

/// The response of a call.
pub(crate) enum Output {
    /// An encoded message, with gRPC's length prefix.
    Message(Bytes),
    Stream(BoxStream<'static, Result<Piece, Status>>),
    /// A response whose largest lists of pairs are missing. `scans` has one entry for each `RangeResponse` in it, in
    /// depth-first order, with the pairs if they are missing.
    Large {
        skeleton: Skeleton,
        scans: Vec<Option<Scan>>,
    },
}

/// A message that can contain ranges.
pub(crate) enum Skeleton {
    Range(pb::RangeResponse),
    Txn(pb::TxnResponse),
}

/// An item of a response stream.
pub(crate) enum Piece {
    /// One or more whole messages, each with gRPC's prefix.
    Messages(Bytes),
    /// A watch response without its events, which follow. The prefix has the length of the whole message.
    Head(Bytes),
    /// The next events of that response, encoded as a `WatchResponse` that has nothing else.
    Events { events: Bytes, is_first: bool, is_last: bool },
}

impl Piece {
    pub(crate) fn message(message: &impl Message) -> Self {
        Self::Messages(frame(message))
    }

    /// Splits this into pieces of at most one message.
    pub(crate) fn split(self) -> Vec<Self> {
        let Self::Messages(mut rest) = self else { return vec![self] };
        let mut pieces = Vec::new();
        while let Some((_, length, _)) = split_prefix(&rest) {
            pieces.push(Self::Messages(rest.split_to(PREFIX_BYTES + length)));
        }
        pieces
    }

    /// Returns the start of a response whose events take `events_bytes`.
    pub(crate) fn head(response: &pb::WatchResponse, events_bytes: usize) -> Result<Self, Status> {
        let too_large = "the revision exceeds gRPC's limit of 4 GiB: create the watch with `fragment`";
        let length = u32::try_from(response.encoded_len() + events_bytes)
            .map_err(|_| Status::resource_exhausted(too_large))?;
        Ok(Self::Head([&prefix(length), &response.encode_to_vec()[..]].concat().into()))
    }

    /// Returns the bytes to send over gRPC.
    pub(crate) fn into_bytes(self) -> Bytes {
        let (Self::Messages(bytes) | Self::Head(bytes) | Self::Events { events: bytes, .. }) = self;
        bytes
    }
}

impl Output {
    pub(crate) fn message(message: &impl Message) -> Self {
        Self::Message(frame(message))
    }

    pub(crate) fn stream<T: Message + 'static, E: ToStatus>(
        messages: BoxStream<'static, Result<T, E>>,
    ) -> Self {
        let pieces = messages.map(|message| match message {
            Ok(message) => Ok(Piece::message(&message)),
            Err(error) => Err(error.status()),
        });
        Self::Stream(pieces.boxed())
    }

    pub(crate) fn with_scans(skeleton: Skeleton, scans: Vec<Option<Scan>>) -> Self {
        match skeleton {
            _ if scans.iter().any(Option::is_some) => Self::Large { skeleton, scans },
            Skeleton::Range(range) => Self::message(&range),
            Skeleton::Txn(txn) => Self::message(&txn),
        }
    }
}
