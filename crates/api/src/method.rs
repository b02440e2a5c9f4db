//! A row of a method table, and the adapters that let a typed handler take and return encoded messages.
//!
//! The adapters are the only code that is compiled for each method, so they do nothing but decode and encode.

use axum::http::HeaderMap;
use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::stream::{self, BoxStream};
use futures_util::{FutureExt, StreamExt};
use lograft_node::config::limits::KIB;
use lograft_service::{Error, Metering};
use prost::Message;
use tonic::Status;

use crate::call::{self, Admit, Audience, Call, Messages};
use crate::decode_guard::Nesting;
use crate::error::{ToStatus, unreadable};
use crate::grpc::deadline;
use crate::grpc::transport::{SizeLimit, frame};

/// The memory reserved for a gRPC reflection stream. It covers the few protobuf descriptors that stay buffered if the
/// client stops reading.
const REFLECTION_BYTES: usize = 200 * KIB;

/// Builds a table of [`Method`]s. A package reads `PACKAGE, LABEL PREFIX { ROWS }`. A row reads
/// `NAME [GATEWAY PATHS] as LABEL: KIND, AUDIENCE, SIZE LIMIT, DECODE GUARD => HANDLER, METERING`; the paths, the label
/// and the metering are optional.
#[macro_export]
macro_rules! methods {
    (@handler bidirectional($run:path)) => {
        $crate::method::Handler::Stream(|call, input| $crate::method::bidirectional(call, input, $run))
    };
    (@handler $adapter:ident($run:path)) => {
        $crate::method::Handler::Single(|call, input| $crate::method::$adapter(call, input, $run))
    };
    (@handler $variant:ident) => { $crate::method::Handler::$variant };
    ($($package:literal, $prefix:literal {
        $($name:literal $([$($gateway:literal),+])? $(as $label:literal)?:
            $kind:ident, $audience:ident, $limit:ident, $nesting:expr
            => $handler:ident $(($run:path))? $(, $metering:ident)?;)+
    })+) => {
        &[$($($crate::method::Method {
            path: concat!("/", $package, ".", $name),
            gateway: &[$($($gateway),+)?],
            label: [$($label,)? concat!($prefix, $name)][0],
            kind: $crate::method::Kind::$kind,
            audience: $crate::call::Audience::$audience,
            metering: [$(lograft_service::Metering::$metering,)? lograft_service::Metering::Request][0],
            limit: $crate::grpc::transport::SizeLimit::$limit,
            nesting: $nesting,
            handler: $crate::methods!(@handler $handler $(($run))?),
        },)+)+]
    };
}

/// The body of a gRPC response: messages with their length prefixes, or an error that ends them.
pub type Frames = BoxStream<'static, Result<Bytes, Status>>;

/// What the handlers of a table return. For an API that is served only over gRPC, that is [`Frames`].
pub trait Output: Sized + Send + 'static {
    /// Wraps one message, with its length prefix.
    fn from_frame(frame: Bytes) -> Self;

    /// Wraps a stream whose items are one message each.
    fn from_frames(frames: Frames) -> Self;

    /// Returns the body to send over gRPC.
    ///
    /// # Errors
    /// Fails if gRPC cannot carry the response.
    fn into_frames(self) -> Result<Frames, Status>;

    /// Encodes one message.
    fn message(message: &impl Message) -> Self {
        Self::from_frame(frame(message))
    }

    /// Encodes a stream of messages.
    fn stream<T: Message + 'static, E: ToStatus>(messages: BoxStream<'static, Result<T, E>>) -> Self {
        let frames = messages.map(|message| match message {
            Ok(message) => Ok(frame(&message)),
            Err(error) => Err(error.status()),
        });
        Self::from_frames(frames.boxed())
    }
}

impl Output for Frames {
    fn from_frame(frame: Bytes) -> Self {
        stream::iter([Ok(frame)]).boxed()
    }

    fn from_frames(frames: Frames) -> Self {
        frames
    }

    fn into_frames(self) -> Result<Frames, Status> {
        Ok(self)
    }
}

/// A gRPC method with its admission policy, size limit and handler.
pub struct Method<O = Frames> {
    /// The gRPC path: `/SERVICE/NAME`.
    pub path: &'static str,
    /// The paths under which a JSON gateway serves the method too.
    pub gateway: &'static [&'static str],
    /// The value of the `method` label in metrics.
    pub label: &'static str,
    /// Which sides of the call are streams.
    pub kind: Kind,
    /// Who may call the method.
    pub audience: Audience,
    /// How a call counts against rate limits.
    pub metering: Metering,
    /// The size limit of a request message.
    pub limit: SizeLimit,
    /// Describes the nested messages of the request, so that their fields can be counted and limited before decoding.
    pub nesting: Option<&'static Nesting>,
    /// What serves the method.
    pub handler: Handler<O>,
}

/// Which sides of a call are streams.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Kind {
    /// Neither.
    Unary,
    /// Neither, but the call waits for as long as it takes, and therefore counts as a stream.
    Waiting,
    /// The responses.
    ServerStream,
    /// The requests and the responses.
    Bidirectional,
}

/// What serves a method. Messages must pass [`Method::check`] before a function gets them.
pub enum Handler<O> {
    /// A function of the request's only message. It fails at once if the message cannot be decoded.
    Single(fn(Call, &[u8]) -> Result<Running<O>, Error>),
    /// A function of a stream of messages.
    Stream(fn(Call, Messages<Bytes>) -> Running<O>),
    /// `Kv.Pipeline`, which applies the decode guard to each operation instead of each message.
    Pipeline,
    /// tonic's health server, which the peer port has too.
    Health,
    /// tonic's reflection server, which the peer port has too.
    Reflection,
}

/// A handler that has been given its request.
pub type Running<O> = BoxFuture<'static, Result<O, Status>>;

/// Describes a request for `method`, or for an unknown method.
pub fn admit<O>(method: Option<&Method<O>>, headers: &HeaderMap) -> Admit {
    let is_reflection = method.is_some_and(|method| matches!(method.handler, Handler::Reflection));
    Admit {
        label: method.map_or("other", |method| method.label),
        audience: method.map_or(Audience::Public, |method| method.audience),
        metering: method.map_or(Metering::Request, |method| method.audience.metering(method.metering)),
        is_stream: method.is_some_and(|method| method.kind != Kind::Unary),
        extra_bytes: if is_reflection { REFLECTION_BYTES } else { 0 },
        timeout: deadline::timeout(headers),
        requires_leader: false,
        authorization: call::authorization,
    }
}

impl<O> Method<O> {
    /// Returns the full name of the service, and the name of the method.
    pub fn service_and_name(&self) -> (&'static str, &'static str) {
        self.path[1..].split_once('/').expect("a path should name a service and a method")
    }

    /// Returns a request message if it passes the decode guard.
    pub fn check(&self, message: Bytes, max_fields: usize) -> Result<Bytes, Error> {
        self.nesting.map_or(Ok(()), |nesting| nesting.check(&message, max_fields)).map(|()| message)
    }
}

/// Adapts a handler that returns one message.
pub fn unary<Req: Message + Default, Resp: Message, E: ToStatus, O: Output, F>(
    call: Call,
    message: &[u8],
    handler: impl FnOnce(Call, Req) -> F,
) -> Result<Running<O>, Error>
where
    F: Future<Output = Result<Resp, E>> + Send + 'static,
{
    Ok(erase(handler(call, decode(message)?), |response| O::message(&response)))
}

/// Adapts a handler that encodes its own response, which may be too large to encode at once.
pub fn output<Req: Message + Default, E: ToStatus, O: Output, F>(
    call: Call,
    message: &[u8],
    handler: impl FnOnce(Call, Req) -> F,
) -> Result<Running<O>, Error>
where
    F: Future<Output = Result<O, E>> + Send + 'static,
{
    Ok(erase(handler(call, decode(message)?), |output| output))
}

/// Adapts a handler that returns a stream of messages.
pub fn server_stream<Req: Message + Default, Resp: Message + 'static, E: ToStatus, O: Output, F>(
    call: Call,
    message: &[u8],
    handler: impl FnOnce(Call, Req) -> F,
) -> Result<Running<O>, Error>
where
    F: Future<Output = Result<BoxStream<'static, Result<Resp, E>>, E>> + Send + 'static,
{
    Ok(erase(handler(call, decode(message)?), O::stream))
}

/// Adapts a handler that takes a stream of messages.
pub fn bidirectional<Req: Message + Default, E: ToStatus, O: Output, F>(
    call: Call,
    messages: Messages<Bytes>,
    handler: impl FnOnce(Call, Messages<Req>) -> F,
) -> Running<O>
where
    F: Future<Output = Result<O, E>> + Send + 'static,
{
    erase(handler(call, messages.map(|message| decode(&message?)).boxed()), |output| output)
}

/// Decodes a request. Keys and values are copied, because a slice would keep the transport's buffer in memory.
pub fn decode<Req: Message + Default>(message: &[u8]) -> Result<Req, Error> {
    Req::decode(message).map_err(|error| unreadable(&error))
}

fn erase<T, E: ToStatus, O>(
    running: impl Future<Output = Result<T, E>> + Send + 'static,
    encode: impl FnOnce(T) -> O + Send + 'static,
) -> Running<O> {
    Box::pin(running.map(|result| match result {
        Ok(response) => Ok(encode(response)),
        Err(error) => Err(error.status()),
    }))
}
