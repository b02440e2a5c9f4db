//! Sends a [`Call`] to one node over gRPC or HTTP, without retries.

use std::collections::BTreeMap;

use lograft::proto::OUTCOME;
use prost::Message;
use prost_reflect::{DynamicMessage, MessageDescriptor, Value};
use serde_json::Value as Json;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::{TcpSocket, TcpStream};
use tokio::time::timeout;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::transport::Channel;
use tonic::{Code, Request, Status, Streaming};

use crate::call::{Call, Protocol};
use crate::cluster::TIMEOUT;
use crate::http;

/// The flow control window of a response. It is small, so that a slow reader causes backpressure.
const WINDOW_BYTES: u32 = 64 << 10;

pub(crate) type Reply = Result<DynamicMessage, Failure>;

/// Everything that a client receives with an error.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Failure {
    pub(crate) code: Code,
    /// Metadata or headers, without the date.
    pub(crate) headers: BTreeMap<String, String>,
    body: String,
}

impl Failure {
    pub(crate) fn outcome(&self) -> Option<&str> {
        self.headers.get(OUTCOME).map(String::as_str)
    }

    fn from_grpc(status: Status) -> Self {
        let headers = status.metadata().clone().into_headers();
        let headers = headers.iter().filter(|(name, _)| *name != "date");
        let headers = headers.map(|(name, value)| (name.to_string(), value.to_str().expect("ASCII").into()));
        let body = format!("{} {}", status.message(), String::from_utf8_lossy(status.details()));
        Self { code: status.code(), headers: headers.collect(), body }
    }

    fn from_http(status: &str, headers: BTreeMap<String, String>, body: String) -> Self {
        let code = match status {
            "400" => Code::InvalidArgument,
            "401" => Code::Unauthenticated,
            "403" => Code::PermissionDenied,
            "404" => Code::NotFound,
            "412" => Code::FailedPrecondition,
            _ => Code::Unknown,
        };
        Self { code: code_in(&body).unwrap_or(code), headers, body }
    }
}

/// Parses the status code from a JSON error document.
fn code_in(document: &str) -> Option<Code> {
    let name = serde_json::from_str::<Json>(document).ok()?["code"].as_str()?.replace('_', "");
    (1..=16).map(Code::from_i32).find(|code| format!("{code:?}").eq_ignore_ascii_case(&name))
}

pub(crate) fn code(reply: &Reply) -> Code {
    reply.as_ref().map_or_else(|failure| failure.code, |_| Code::Ok)
}

/// A node's client port, with a bearer token or without. Clones share one gRPC connection.
#[derive(Clone)]
pub(crate) struct Endpoint {
    pub(crate) port: u16,
    channel: Channel,
    token: Option<String>,
}

impl Endpoint {
    pub(crate) fn new(port: u16) -> Self {
        let channel = Channel::from_shared(format!("http://127.0.0.1:{port}")).expect("a URL");
        Self { port, channel: channel.initial_stream_window_size(WINDOW_BYTES).connect_lazy(), token: None }
    }

    pub(crate) fn with_token(&self, token: Option<&str>) -> Self {
        Self { token: token.map(str::to_owned), ..self.clone() }
    }

    /// Returns the first response.
    pub(crate) async fn send(&self, protocol: Protocol, call: &Call) -> Reply {
        self.open(protocol, call).await?.next().await
    }

    /// Sends a request over gRPC that must succeed.
    pub(crate) async fn expect<T: Message + Default>(&self, call: &Call) -> T {
        let response = self.send(Protocol::Grpc, call).await;
        response
            .unwrap_or_else(|failure| panic!("{call}: {failure:?}"))
            .transcode_to()
            .expect("the expected response type")
    }

    pub(crate) async fn open(&self, protocol: Protocol, call: &Call) -> Result<Responses, Failure> {
        let opened = match protocol {
            Protocol::Grpc => timeout(TIMEOUT, self.open_grpc(call)).await,
            Protocol::Http => timeout(TIMEOUT, self.open_http(call)).await,
        };
        opened.unwrap_or_else(|_| panic!("{protocol:?} {call}: no response"))
    }

    async fn open_grpc(&self, call: &Call) -> Result<Responses, Failure> {
        let mut request = Request::new(call.message.clone());
        if let Some(token) = &self.token {
            request.metadata_mut().insert("authorization", format!("Bearer {token}").parse().expect("ASCII"));
        }
        let mut client = tonic::client::Grpc::new(self.channel.clone());
        client.ready().await.expect("the channel is open");
        let path = format!("/lograft.v1.{}", call.name).parse().expect("a path");
        // On the wire, a unary call is a stream with one message.
        let response = client.server_streaming(request, path, DynamicCodec(call.method.output())).await;
        Ok(Responses::Grpc(Box::new(response.map_err(Failure::from_grpc)?.into_inner())))
    }

    async fn open_http(&self, call: &Call) -> Result<Responses, Failure> {
        let socket = TcpSocket::new_v4().expect("a socket");
        socket.set_recv_buffer_size(WINDOW_BYTES).expect("a socket option");
        let mut stream = socket.connect(([127, 0, 0, 1], self.port).into()).await.expect("the node listens");
        stream.write_all(&http::request(call, self.token.as_deref())).await.expect("the request is sent");
        let mut stream = BufReader::new(stream);
        let status = read_line(&mut stream).await.split(' ').nth(1).expect("a status line").to_owned();
        let mut headers = read_fields(&mut stream).await;
        headers.remove("date");
        let content_type = headers.get("content-type").cloned().unwrap_or_default();
        if content_type == "text/event-stream" {
            return Ok(Responses::Events(stream, call.method.output()));
        }
        let mut body = Vec::new();
        stream.read_to_end(&mut body).await.expect("a body");
        if !status.starts_with(['2', '3']) {
            return Err(Failure::from_http(&status, headers, String::from_utf8_lossy(&body).into()));
        }
        let has_json = content_type == "application/json" && !body.is_empty();
        let json = if has_json { serde_json::from_slice(&body).expect("JSON") } else { Json::Null };
        Ok(Responses::Document(http::from_json(&call.method.output(), &json)))
    }
}

/// The responses to one call.
pub(crate) enum Responses {
    Grpc(Box<Streaming<DynamicMessage>>),
    Document(DynamicMessage),
    /// Server-Sent Events.
    Events(BufReader<TcpStream>, MessageDescriptor),
}

impl Responses {
    pub(crate) async fn next(&mut self) -> Reply {
        timeout(TIMEOUT, self.read()).await.expect("a response arrives")
    }

    async fn read(&mut self) -> Reply {
        match self {
            Self::Grpc(stream) => Ok(stream.message().await.map_err(Failure::from_grpc)?.expect("a message")),
            Self::Document(message) => Ok(message.clone()),
            Self::Events(stream, descriptor) => {
                let mut fields = read_fields(stream).await;
                let data = fields.remove("data").unwrap_or_else(|| "{}".to_owned());
                if fields.get("event").is_some_and(|event| event == "error") {
                    return Err(Failure::from_http("200", BTreeMap::new(), data));
                }
                let mut message = http::from_json(descriptor, &serde_json::from_str(&data).expect("JSON"));
                message.set_field_by_name("position", Value::String(fields.remove("id").unwrap_or_default()));
                Ok(message)
            }
        }
    }
}

async fn read_line(stream: &mut BufReader<TcpStream>) -> String {
    let mut line = String::new();
    assert_ne!(stream.read_line(&mut line).await.expect("a line"), 0, "the connection was closed");
    line
}

/// Reads `name: value` lines up to an empty line: the headers of a response, or one event.
async fn read_fields(stream: &mut BufReader<TcpStream>) -> BTreeMap<String, String> {
    let mut fields = BTreeMap::new();
    while let Some((name, value)) = read_line(stream).await.split_once(':') {
        fields.insert(name.to_lowercase(), value.trim().to_owned());
    }
    fields
}

/// A codec that encodes any message, and decodes messages of the given descriptor.
#[derive(Clone)]
struct DynamicCodec(MessageDescriptor);

impl Codec for DynamicCodec {
    type Encode = DynamicMessage;
    type Decode = DynamicMessage;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        self.clone()
    }

    fn decoder(&mut self) -> Self {
        self.clone()
    }
}

impl Encoder for DynamicCodec {
    type Item = DynamicMessage;
    type Error = Status;

    fn encode(&mut self, message: DynamicMessage, buffer: &mut EncodeBuf<'_>) -> Result<(), Status> {
        message.encode(buffer).map_err(|error| Status::internal(error.to_string()))
    }
}

impl Decoder for DynamicCodec {
    type Item = DynamicMessage;
    type Error = Status;

    fn decode(&mut self, buffer: &mut DecodeBuf<'_>) -> Result<Option<DynamicMessage>, Status> {
        let message = DynamicMessage::decode(self.0.clone(), buffer);
        message.map(Some).map_err(|error| Status::internal(error.to_string()))
    }
}
