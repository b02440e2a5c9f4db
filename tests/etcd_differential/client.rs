//! Sends the same request over gRPC or the JSON gateway. Errors are text, because they are only compared.

use futures_util::Stream;
use lograft_harness::etcd::Etcd;
use lograft_harness::http::{Connection, Request, Response};
use prost::Message;
use prost_reflect::{DynamicMessage, SerializeOptions};
use serde_json::Value;
use tonic::{Status, Streaming};

use crate::etcd_differential::differences::GATEWAY_ERROR_FIELD;
use crate::etcd_differential::transcript::Method;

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
    grpc: Etcd,
    /// An idle connection to the gateway.
    connection: Option<Connection>,
}

impl Client {
    pub(crate) fn new(port: u16) -> Self {
        Self { transport: Transport::Grpc, port, grpc: Etcd::new(port), connection: None }
    }

    /// Sends one request, and returns the first response.
    pub(crate) async fn call<Req, Resp>(&mut self, method: Method, request: Req) -> Result<Resp, String>
    where
        Req: Message + 'static,
        Resp: Message + Default + 'static,
    {
        if self.transport == Transport::Grpc {
            return self.grpc.call(&grpc_name(method), request).await.map_err(describe);
        }
        let mut body = self.post(method, &request).await?;
        let response = body.message().await;
        body.response.bytes().await.map_err(text)?;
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
        self.grpc.open(&grpc_name(method), requests).await.map_err(describe)
    }

    /// Sends a request to the gateway, and reads the head of the response.
    pub(crate) async fn post(&mut self, method: Method, request: &impl Message) -> Result<Body, String> {
        let message = DynamicMessage::decode(method.descriptor().input(), &request.encode_to_vec()[..]);
        let json = to_json(&message.expect("a valid message"), self.transport).to_string();
        let mut connection = match self.connection.take() {
            Some(connection) => connection,
            None => Connection::open(self.port).await.map_err(text)?,
        };
        let request = Request::new("POST", &format!("/v3/{}", method.gateway)).body(json);
        let response = connection.send(request).await.map_err(text)?;
        Ok(Body { method, connection, response })
    }
}

/// The body of a response from the gateway.
pub(crate) struct Body {
    method: Method,
    connection: Connection,
    response: Response,
}

impl Body {
    /// Reads the next message, and checks that its JSON is in the canonical form, as etcd's is.
    pub(crate) async fn message<Resp: Message + Default>(&mut self) -> Result<Resp, String> {
        let document = self.response.line().await.map_err(text)?;
        let mut json: Value = serde_json::from_str(&document).map_err(text)?;
        if self.response.status != 200 {
            if GATEWAY_ERROR_FIELD.is_allowed() && json["error"] == json["message"] {
                json.as_object_mut().and_then(|fields| fields.remove("error"));
            }
            json.sort_all_objects();
            return Err(format!("{} {json}", self.response.status));
        }
        let descriptor = self.method.descriptor();
        let json = if descriptor.is_server_streaming() { &json["result"] } else { &json };
        let message = DynamicMessage::deserialize(descriptor.output(), json).map_err(text)?;
        if to_json(&message, Transport::Gateway) != *json {
            return Err(format!("not canonical JSON: {json}"));
        }
        message.transcode_to().map_err(text)
    }
}

fn grpc_name(method: Method) -> String {
    format!("{}/{}", method.service, method.name)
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
