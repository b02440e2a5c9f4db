//! A row of the method table, and the adapters that let a typed handler take and return encoded messages.
//!
//! The adapters are the only code that is compiled for each method, so they do nothing but decode and encode.

use axum::http::HeaderMap;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::BoxStream;
use futures_util::{FutureExt, StreamExt};
use lograft_node::config::limits::KIB;
use lograft_service::Error;
use prost::Message;
use tonic::Status;

use crate::call::{self, Admit, Audience, Call, Messages};
use crate::decode_guard::Nesting;
use crate::error::{ToStatus, unreadable};
use crate::etcd;
use crate::grpc::deadline;
use crate::grpc::transport::SizeLimit;
use crate::output::Output;

/// The memory reserved for a gRPC reflection stream. It covers the few protobuf descriptors that stay buffered if the
/// client stops reading.
const REFLECTION_BYTES: usize = 200 * KIB;

/// A gRPC method with its admission policy, size limit and handler.
pub(crate) struct Method {
    pub(crate) api: Api,
    /// The gRPC path: `/SERVICE/NAME`.
    pub(crate) path: &'static str,
    /// The paths in etcd's JSON gateway, without their `/v3` prefix.
    pub(crate) gateway: &'static [&'static str],
    /// The value of the `method` label in metrics.
    pub(crate) label: &'static str,
    pub(crate) kind: Kind,
    pub(crate) audience: Audience,
    pub(crate) limit: SizeLimit,
    /// Describes the nested messages of the request, so that their fields can be counted and limited before decoding.
    pub(crate) nesting: Option<&'static Nesting>,
    pub(crate) handler: Handler,
}

/// Whose conventions a request follows for tokens, deadlines and errors.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Api {
    Lograft,
    Etcd,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    Unary,
    /// A unary call that waits for as long as it takes, and therefore counts as a stream.
    Waiting,
    ServerStream,
    Bidirectional,
}

/// What serves a method. Messages must pass [`Method::check`] before a function gets them.
#[derive(Clone, Copy)]
pub(crate) enum Handler {
    /// A function of the request's only message. It fails at once if the message cannot be decoded.
    Single(fn(Call, &[u8]) -> Result<Running, Error>),
    /// A function of a stream of messages.
    Stream(fn(Call, Messages<Bytes>) -> Running),
    /// `Kv.Pipeline`, which applies the decode guard to each operation instead of each message.
    Pipeline,
    /// tonic's health server, which the peer port has too.
    Health,
    /// tonic's reflection server, which the peer port has too.
    Reflection,
}

/// A handler that has been given its request.
type Running = BoxFuture<'static, Result<Output, Status>>;

impl Api {
    /// Describes a request for `method`, or for an unknown method of this API.
    pub(crate) fn admit(self, method: Option<&Method>, headers: &HeaderMap) -> Admit {
        let kind = method.map_or(Kind::Unary, |method| method.kind);
        let is_reflection = method.is_some_and(|method| matches!(method.handler, Handler::Reflection));
        Admit {
            label: method.map_or("other", |method| method.label),
            name: method.map(|method| method.path),
            audience: method.map_or(Audience::Public, |method| method.audience),
            is_stream: kind != Kind::Unary,
            extra_bytes: if is_reflection { REFLECTION_BYTES } else { 0 },
            // etcd works until the client's deadline, so that the client reports its own timeout. A waiting call ends
            // earlier, to leave its queue before the client gives up.
            timeout: if self == Self::Etcd && kind != Kind::Waiting {
                deadline::client_timeout(headers)
            } else {
                deadline::timeout(headers)
            },
            requires_leader: self == Self::Etcd && etcd::requires_leader(headers),
            authorization: match self {
                Self::Lograft => call::authorization,
                Self::Etcd => etcd::auth::authorization,
            },
        }
    }
}

impl Method {
    /// Returns the full name of the service, and the name of the method.
    pub(crate) fn service_and_name(&self) -> (&'static str, &'static str) {
        self.path[1..].split_once('/').expect("a path should name a service and a method")
    }

    /// Returns a request message if it passes the decode guard.
    pub(crate) fn check(&self, message: Bytes, max_fields: usize) -> Result<Bytes, Error> {
        self.nesting.map_or(Ok(()), |nesting| nesting.check(&message, max_fields)).map(|()| message)
    }
}

/// Adapts a handler that returns one message.
pub(crate) fn unary<Req: Message + Default, Resp: Message, E: ToStatus, F>(
    call: Call,
    message: &[u8],
    handler: impl FnOnce(Call, Req) -> F,
) -> Result<Running, Error>
where
    F: Future<Output = Result<Resp, E>> + Send + 'static,
{
    Ok(erase(handler(call, decode(message)?), |response| Output::message(&response)))
}

/// Adapts a handler that encodes its own response, which may be too large to encode at once.
pub(crate) fn output<Req: Message + Default, E: ToStatus, F>(
    call: Call,
    message: &[u8],
    handler: impl FnOnce(Call, Req) -> F,
) -> Result<Running, Error>
where
    F: Future<Output = Result<Output, E>> + Send + 'static,
{
    Ok(erase(handler(call, decode(message)?), |output| output))
}

/// Adapts a handler that returns a stream of messages.
pub(crate) fn server_stream<Req: Message + Default, Resp: Message + 'static, E: ToStatus, F>(
    call: Call,
    message: &[u8],
    handler: impl FnOnce(Call, Req) -> F,
) -> Result<Running, Error>
where
    F: Future<Output = Result<BoxStream<'static, Result<Resp, E>>, E>> + Send + 'static,
{
    Ok(erase(handler(call, decode(message)?), Output::stream))
}

/// Adapts a handler that takes a stream of messages.
pub(crate) fn bidirectional<Req: Message + Default, E: ToStatus, F>(
    call: Call,
    messages: Messages<Bytes>,
    handler: impl FnOnce(Call, Messages<Req>) -> F,
) -> Running
where
    F: Future<Output = Result<Output, E>> + Send + 'static,
{
    erase(handler(call, messages.map(|message| decode(&message?)).boxed()), |output| output)
}

/// Decodes a request. Keys and values are copied, because a slice would keep the transport's buffer in memory.
pub(crate) fn decode<Req: Message + Default>(message: &[u8]) -> Result<Req, Error> {
    Req::decode(message).map_err(|error| unreadable(&error))
}

fn erase<T, E: ToStatus>(
    running: impl Future<Output = Result<T, E>> + Send + 'static,
    encode: impl FnOnce(T) -> Output + Send + 'static,
) -> Running {
    Box::pin(running.map(|result| match result {
        Ok(response) => Ok(encode(response)),
        Err(error) => Err(error.status()),
    }))
}
