//! A client for etcd's API, over gRPC and the JSON gateway. Errors are text, because they are only compared.

use std::time::Duration;

use futures_util::{Stream, stream};
use prost::Message;
use prost_reflect::{DynamicMessage, SerializeOptions};
use serde_json::Value;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;
use tonic::client::Grpc;
use tonic::transport::{Channel, Endpoint};
use tonic::{Request, Status, Streaming};
use tonic_prost::ProstCodec;

use crate::etcd_differential::differences::GATEWAY_ERROR_FIELD;
use crate::etcd_differential::transcript::Method;

/// After this time a test fails instead of hanging. No sequence takes this long, even on the slowest machine.
pub(crate) const TIMEOUT: Duration = Duration::from_secs(60);

const fn method(service: &'static str, name: &'static str, gateway: &'static str) -> Method {
    Method { service, name, gateway }
}

pub(crate) const RANGE: Method = method("KV", "Range", "kv/range");
pub(crate) const PUT: Method = method("KV", "Put", "kv/put");
pub(crate) const DELETE: Method = method("KV", "DeleteRange", "kv/deleterange");
pub(crate) const TXN: Method = method("KV", "Txn", "kv/txn");
pub(crate) const COMPACT: Method = method("KV", "Compact", "kv/compaction");
pub(crate) const WATCH: Method = method("Watch", "Watch", "watch");
pub(crate) const GRANT: Method = method("Lease", "LeaseGrant", "lease/grant");
pub(crate) const REVOKE: Method = method("Lease", "LeaseRevoke", "lease/revoke");
pub(crate) const KEEP_ALIVE: Method = method("Lease", "LeaseKeepAlive", "lease/keepalive");
pub(crate) const TIME_TO_LIVE: Method = method("Lease", "LeaseTimeToLive", "lease/timetolive");
pub(crate) const LEASES: Method = method("Lease", "LeaseLeases", "lease/leases");

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Transport {
    Grpc,
    /// The JSON gateway, with the field names of the protos.
    Gateway,
    /// The JSON gateway, with field names in camel case and enums and 64-bit integers as numbers.
    GatewayCamelCase,
}

pub(crate) struct Client {
    pub(crate) transport: Transport,
    port: u16,
    grpc: Grpc<Channel>,
    /// An idle connection to the gateway.
    connection: Option<BufReader<TcpStream>>,
}

impl Client {
    pub(crate) fn new(port: u16) -> Self {
        let channel =
            Endpoint::from_shared(format!("http://127.0.0.1:{port}")).expect("a URL").connect_lazy();
        let grpc = Grpc::new(channel).max_decoding_message_size(usize::MAX);
        Self { transport: Transport::Grpc, port, grpc, connection: None }
    }

    /// Sends one request, and returns the first response.
    pub(crate) async fn call<Req, Resp>(&mut self, method: Method, request: Req) -> Result<Resp, String>
    where
        Req: Message + 'static,
        Resp: Message + Default + 'static,
    {
        if self.transport == Transport::Grpc {
            let mut responses = self.stream(method, stream::iter([request])).await?;
            let response = responses.message().await.map_err(describe)?.ok_or("no response")?;
            // Dropping an unfinished call would reset it, and both servers limit the rate of resets.
            return match responses.message().await.map_err(describe)? {
                None => Ok(response),
                Some(_) => Err("more than one response".to_owned()),
            };
        }
        let mut body = self.post(method, &request).await?;
        let response = body.message().await;
        while body.read_part().await? {}
        self.connection = Some(body.connection);
        response
    }

    /// Starts a gRPC call.
    pub(crate) async fn stream<Req, Resp>(
        &mut self,
        method: Method,
        requests: impl Stream<Item = Req> + Send + 'static,
    ) -> Result<Streaming<Resp>, String>
    where
        Req: Message + 'static,
        Resp: Message + Default + 'static,
    {
        self.grpc.ready().await.map_err(text)?;
        let path = format!("/etcdserverpb.{}/{}", method.service, method.name).parse().expect("a path");
        let response = self.grpc.streaming(Request::new(requests), path, ProstCodec::default()).await;
        Ok(response.map_err(describe)?.into_inner())
    }

    /// Sends a request to the gateway, and reads the head of the response.
    pub(crate) async fn post(&mut self, method: Method, request: &impl Message) -> Result<Body, String> {
        let message = DynamicMessage::decode(method.descriptor().input(), &request.encode_to_vec()[..]);
        let json = to_json(&message.expect("a valid message"), self.transport).to_string();
        let mut connection = match self.connection.take() {
            Some(connection) => connection,
            None => BufReader::new(TcpStream::connect(("127.0.0.1", self.port)).await.map_err(text)?),
        };
        let (path, length) = (method.gateway, json.len());
        let request =
            format!("POST /v3/{path} HTTP/1.1\r\nHost: 127.0.0.1\r\nContent-Length: {length}\r\n\r\n{json}");
        connection.write_all(request.as_bytes()).await.map_err(text)?;
        let status = line(&mut connection).await?.split(' ').nth(1).ok_or("no status")?.to_owned();
        let mut rest = Rest::Chunks;
        loop {
            let header = line(&mut connection).await?.to_lowercase();
            if header.is_empty() {
                return Ok(Body { method, status, connection, rest, buffer: Vec::new() });
            }
            if let Some(length) = header.strip_prefix("content-length: ") {
                rest = Rest::Bytes(length.parse().map_err(text)?);
            }
        }
    }
}

/// The body of a response from the gateway.
pub(crate) struct Body {
    method: Method,
    status: String,
    connection: BufReader<TcpStream>,
    rest: Rest,
    buffer: Vec<u8>,
}

/// The unread part of a body.
enum Rest {
    Bytes(usize),
    Chunks,
    Nothing,
}

impl Body {
    /// Reads the next message, and checks that its JSON is in the canonical form, as etcd's is.
    pub(crate) async fn message<Resp: Message + Default>(&mut self) -> Result<Resp, String> {
        while !self.buffer.contains(&b'\n') && self.read_part().await? {}
        let end = self.buffer.iter().position(|byte| *byte == b'\n').map_or(self.buffer.len(), |at| at + 1);
        let document: Vec<u8> = self.buffer.drain(..end).collect();
        let mut json: Value = serde_json::from_slice(&document).map_err(text)?;
        if self.status != "200" {
            if GATEWAY_ERROR_FIELD.is_allowed() && json["error"] == json["message"] {
                json.as_object_mut().and_then(|fields| fields.remove("error"));
            }
            json.sort_all_objects();
            return Err(format!("{} {json}", self.status));
        }
        let descriptor = self.method.descriptor();
        let json = if descriptor.is_server_streaming() { &json["result"] } else { &json };
        let message = DynamicMessage::deserialize(descriptor.output(), json).map_err(text)?;
        if to_json(&message, Transport::Gateway) != *json {
            return Err(format!("not canonical JSON: {json}"));
        }
        message.transcode_to().map_err(text)
    }

    /// Appends the next part of the body to the buffer. Returns false at the end.
    async fn read_part(&mut self) -> Result<bool, String> {
        let length = match self.rest {
            Rest::Nothing => return Ok(false),
            Rest::Bytes(length) => length,
            Rest::Chunks => usize::from_str_radix(&line(&mut self.connection).await?, 16).map_err(text)?,
        };
        let start = self.buffer.len();
        self.buffer.resize(start + length, 0);
        self.connection.read_exact(&mut self.buffer[start..]).await.map_err(text)?;
        // A chunk ends with an empty line. After the last one, trailers may come first.
        while matches!(self.rest, Rest::Chunks) && !line(&mut self.connection).await?.is_empty() {}
        if length == 0 || matches!(self.rest, Rest::Bytes(_)) {
            self.rest = Rest::Nothing;
        }
        Ok(true)
    }
}

async fn line(connection: &mut BufReader<TcpStream>) -> Result<String, String> {
    let mut line = String::new();
    match connection.read_line(&mut line).await.map_err(text)? {
        0 => Err("the connection was closed".to_owned()),
        _ => Ok(line.trim_end().to_owned()),
    }
}

fn to_json(message: &DynamicMessage, transport: Transport) -> Value {
    let is_canonical = transport != Transport::GatewayCamelCase;
    let options = SerializeOptions::new()
        .use_proto_field_name(is_canonical)
        .stringify_64_bit_integers(is_canonical)
        .use_enum_numbers(!is_canonical);
    message
        .serialize_with_options(serde_json::value::Serializer, &options)
        .expect("a message has a JSON form")
}

pub(crate) fn describe(status: Status) -> String {
    format!("{:?}: {}", status.code(), status.message())
}

fn text(error: impl ToString) -> String {
    error.to_string()
}
