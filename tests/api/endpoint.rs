//! Sends a [`Call`] to one node over gRPC or HTTP, without retries.

use std::collections::BTreeMap;

use lograft::proto::v1::pipeline_operation::Request as Operation;
use lograft::proto::{OUTCOME, v1};
use lograft_harness::TIMEOUT;
use lograft_harness::etcd::{Etcd, next};
use lograft_harness::http::{Connection, Response};
use prost::Message;
use prost_reflect::{DynamicMessage, MessageDescriptor, Value};
use serde_json::Value as Json;
use tokio::net::TcpSocket;
use tokio::time::timeout;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};
use tonic::transport::Channel;
use tonic::{Code, Status, Streaming};
use tonic_types::StatusExt;

use crate::api::call::{Call, Protocol};
use crate::api::{gateway, http};

/// The flow control window of a response. It is small, so that a slow reader causes backpressure.
const WINDOW_BYTES: u32 = 64 << 10;

/// The default message size limit of gRPC clients.
const MAX_RESPONSE_BYTES: usize = 4 << 20;

pub(crate) type Reply = Result<DynamicMessage, Failure>;

/// Everything that a client receives with an error.
#[derive(Clone, Debug, PartialEq)]
pub(crate) struct Failure {
    pub(crate) code: Code,
    /// `None` for the response to a HEAD request, which has no body.
    pub(crate) reason: Option<String>,
    pub(crate) oldest_revision: Option<u64>,
    /// Metadata or headers, without the date.
    pub(crate) headers: BTreeMap<String, String>,
    body: String,
}

impl Failure {
    pub(crate) fn outcome(&self) -> Option<&str> {
        self.headers.get(OUTCOME).map(String::as_str)
    }

    pub(crate) fn says(&self, text: &str) -> bool {
        self.body.contains(text)
    }

    /// Whether the result of a pipelined operation is the same error.
    pub(crate) fn matches(&self, response: &v1::pipeline_result::Response) -> bool {
        matches!(response, v1::pipeline_result::Response::Error(error)
            if Code::from(error.code) == self.code
                && Some(&error.reason) == self.reason.as_ref()
                && error.outcome == self.outcome().unwrap_or_default()
                && self.says(&error.message))
    }

    fn from_grpc(status: Status) -> Self {
        let headers = status.metadata().clone().into_headers();
        let headers = headers.iter().filter(|(name, _)| *name != "date");
        let headers = headers.map(|(name, value)| (name.to_string(), value.to_str().expect("ASCII").into()));
        let body = format!("{} {}", status.message(), String::from_utf8_lossy(status.details()));
        let info = status.get_details_error_info();
        let oldest_revision =
            info.as_ref().and_then(|info| info.metadata.get("oldest_revision")?.parse().ok());
        let reason = info.map(|info| info.reason);
        Self { code: status.code(), reason, oldest_revision, headers: headers.collect(), body }
    }

    fn from_http(status: u16, headers: BTreeMap<String, String>, body: String) -> Self {
        let code = match status {
            400 => Code::InvalidArgument,
            401 => Code::Unauthenticated,
            403 => Code::PermissionDenied,
            404 => Code::NotFound,
            412 => Code::FailedPrecondition,
            _ => Code::Unknown,
        };
        let document: Json = serde_json::from_str(&body).unwrap_or_default();
        let reason = document["reason"].as_str().map(str::to_owned);
        let oldest_revision = document["oldest_revision"].as_u64();
        Self { code: code_in(&document).unwrap_or(code), reason, oldest_revision, headers, body }
    }
}

/// Parses the status code from a JSON error document. etcd's gateway sends a number.
fn code_in(document: &Json) -> Option<Code> {
    let numbered = || Some(Code::from_i32(document["code"].as_i64()?.try_into().ok()?));
    numbered().or_else(|| code_named(&document["code"].as_str()?.replace('_', "")))
}

fn code_named(name: &str) -> Option<Code> {
    (1..=16).map(Code::from_i32).find(|code| format!("{code:?}").eq_ignore_ascii_case(name))
}

/// Converts the response with which etcd's API refuses a watch into a failure.
fn unless_canceled(response: DynamicMessage) -> Reply {
    let reason =
        response.get_field_by_name("cancel_reason").and_then(|text| text.as_str().map(str::to_owned));
    let Some(body) = reason.filter(|reason| !reason.is_empty()) else { return Ok(response) };
    let name = body.strip_prefix("rpc error: code = ").and_then(|rest| rest.split(' ').next());
    let code = name.and_then(code_named).unwrap_or(Code::Unknown);
    Err(Failure { code, reason: None, oldest_revision: None, headers: BTreeMap::new(), body })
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
        match protocol {
            Protocol::Grpc => self.open_grpc(call).await,
            Protocol::Http => self.open_http(call).await,
        }
    }

    /// Sends a request as the only operation of a pipeline. Returns `None` if pipelines do not carry its method.
    pub(crate) async fn send_pipelined(&self, call: &Call) -> Option<v1::pipeline_result::Response> {
        let message = &call.message;
        let request = match call.name {
            "Kv/Get" => message.transcode_to().map(Operation::Get),
            "Kv/Set" => message.transcode_to().map(Operation::Set),
            "Kv/Delete" => message.transcode_to().map(Operation::Delete),
            "Kv/Txn" => message.transcode_to().map(Operation::Txn),
            _ => return None,
        };
        let request = Some(request.expect("the method's request type"));
        let operations = vec![v1::PipelineOperation { request, ..Default::default() }];
        let opened =
            self.grpc().server_stream("lograft.v1.Kv/Pipeline", v1::PipelineRequest { operations }).await;
        let mut response: v1::PipelineResponse =
            next(&mut opened.expect("the stream opens")).await.expect("no error");
        let result = response.results.remove(0);
        Some(result.response.expect("a response"))
    }

    fn grpc(&self) -> Etcd {
        let client = Etcd::over(self.channel.clone()).max_response_bytes(MAX_RESPONSE_BYTES);
        match &self.token {
            Some(token) => client.with("authorization", &format!("Bearer {token}")),
            None => client,
        }
    }

    async fn open_grpc(&self, call: &Call) -> Result<Responses, Failure> {
        let method = format!("{}/{}", call.method.parent_service().full_name(), call.method.name());
        // On the wire, a unary call is a stream with one message.
        let request = tokio_stream::once(call.message.clone());
        let responses = self.grpc().open_with(&method, request, DynamicCodec(call.method.output())).await;
        Ok(Responses::Grpc(Box::new(responses.map_err(Failure::from_grpc)?)))
    }

    async fn open_http(&self, call: &Call) -> Result<Responses, Failure> {
        let socket = TcpSocket::new_v4().expect("a socket");
        socket.set_recv_buffer_size(WINDOW_BYTES).expect("a socket option");
        let stream = socket.connect(([127, 0, 0, 1], self.port).into()).await.expect("the node listens");
        let encode = if call.is_etcd() { gateway::request } else { http::request };
        let request = encode(call, self.token.as_deref());
        let mut response = Connection::over(stream).await.send(request).await.expect("a response");
        let status = response.status;
        let mut headers = response.headers.clone();
        headers.remove("date");
        let content_type = headers.get("content-type").cloned().unwrap_or_default();
        if content_type == "text/event-stream" {
            return Ok(Responses::Events(response, call.method.output()));
        }
        if call.is_etcd() && status == 200 {
            return Ok(Responses::Lines(response, call.method.output()));
        }
        let body = response.bytes().await.expect("a body");
        if !(200..400).contains(&status) {
            return Err(Failure::from_http(status, headers, String::from_utf8_lossy(&body).into()));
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
    Events(Response, MessageDescriptor),
    /// The documents of etcd's gateway.
    Lines(Response, MessageDescriptor),
}

impl Responses {
    pub(crate) async fn next(&mut self) -> Reply {
        timeout(TIMEOUT, self.read()).await.expect("a response arrives").and_then(unless_canceled)
    }

    /// Asserts that a stream ends without a further response or an error.
    pub(crate) async fn expect_end(self) {
        let has_ended = async {
            match self {
                Self::Grpc(mut stream) => matches!(stream.message().await, Ok(None)),
                Self::Document(_) => true,
                Self::Events(mut stream, _) | Self::Lines(mut stream, _) => {
                    stream.bytes().await.is_ok_and(|rest| rest.is_empty())
                }
            }
        };
        assert!(timeout(TIMEOUT, has_ended).await.expect("the stream ends"));
    }

    async fn read(&mut self) -> Reply {
        match self {
            Self::Grpc(stream) => Ok(stream.message().await.map_err(Failure::from_grpc)?.expect("a message")),
            Self::Document(message) => Ok(message.clone()),
            Self::Lines(stream, descriptor) => {
                let document: Json =
                    serde_json::from_str(&stream.line().await.expect("a line")).expect("JSON");
                if let Some(error) = document.get("error") {
                    return Err(Failure::from_http(200, BTreeMap::new(), error.to_string()));
                }
                let message = document.get("result").unwrap_or(&document);
                Ok(DynamicMessage::deserialize(descriptor.clone(), message).expect("a message"))
            }
            Self::Events(stream, descriptor) => {
                let mut fields = stream.event().await.expect("an event");
                let data = fields.remove("data").unwrap_or_else(|| "{}".to_owned());
                if fields.get("event").is_some_and(|event| event == "error") {
                    return Err(Failure::from_http(200, BTreeMap::new(), data));
                }
                let mut message = http::from_json(descriptor, &serde_json::from_str(&data).expect("JSON"));
                if let Some(id) = fields.remove("id") {
                    message.set_field_by_name("position", Value::String(id));
                }
                Ok(message)
            }
        }
    }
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
