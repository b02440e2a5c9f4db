//! The limits of `Kv.Pipeline`, and its messages with the requests and responses left encoded.
//!
//! These types have the same wire format as their counterparts in [`v1`]. With them, a node decodes an operation only
//! after it has reserved memory for it, and the client handles the same bytes as in a unary call.

use bytes::Bytes;

use crate::v1;

/// The most operations in one request message, and the most that a node executes concurrently for one connection.
pub const MAX_OPERATIONS: usize = 1024;

/// The size limit of a request message. It bounds the buffers of a stream, and how long one message delays the next.
pub const MAX_REQUEST_BYTES: usize = 128 << 10;

/// A [`v1::PipelineRequest`].
#[derive(Clone, PartialEq, prost::Message)]
pub struct Request {
    /// At most [`MAX_OPERATIONS`] operations.
    #[prost(message, repeated, tag = "1")]
    pub operations: Vec<Operation>,
}

/// A [`v1::PipelineOperation`].
#[derive(Clone, PartialEq, prost::Message)]
pub struct Operation {
    /// The id that the result will have.
    #[prost(uint64, tag = "1")]
    pub id: u64,
    /// The client's timeout; 0 if it has none.
    #[prost(uint64, tag = "2")]
    pub timeout_ms: u64,
    /// The request; `None` if it is missing or of an unknown method.
    #[prost(oneof = "Payload", tags = "3, 4, 5, 6")]
    pub request: Option<Payload>,
}

/// A [`v1::PipelineResponse`].
#[derive(Clone, PartialEq, prost::Message)]
pub struct Response {
    /// The results, in any order.
    #[prost(message, repeated, tag = "1")]
    pub results: Vec<OperationResult>,
}

/// A [`v1::PipelineResult`].
#[derive(Clone, PartialEq, prost::Message)]
pub struct OperationResult {
    /// The id of the operation.
    #[prost(uint64, tag = "1")]
    pub id: u64,
    /// The error, if the operation failed.
    #[prost(message, optional, boxed, tag = "2")]
    pub error: Option<Box<v1::PipelineError>>,
    /// The response, if the operation succeeded.
    #[prost(oneof = "Payload", tags = "3, 4, 5, 6")]
    pub response: Option<Payload>,
}

/// The encoded request or response of a unary method.
#[derive(Clone, PartialEq, Eq, prost::Oneof)]
pub enum Payload {
    /// A message of `Kv.Get`.
    #[prost(bytes = "bytes", tag = "3")]
    Get(Bytes),
    /// A message of `Kv.Set`.
    #[prost(bytes = "bytes", tag = "4")]
    Set(Bytes),
    /// A message of `Kv.Delete`.
    #[prost(bytes = "bytes", tag = "5")]
    Delete(Bytes),
    /// A message of `Kv.Txn`.
    #[prost(bytes = "bytes", tag = "6")]
    Txn(Bytes),
}

impl Payload {
    /// The encoded message.
    pub const fn bytes(&self) -> &Bytes {
        let (Self::Get(bytes) | Self::Set(bytes) | Self::Delete(bytes) | Self::Txn(bytes)) = self;
        bytes
    }
}
