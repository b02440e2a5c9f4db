//! Encoded requests to a session. There is no socket, so a test can pause the clock and claim any [`Remote`].
//!
//! A request is one line: `Service/Method` of either gRPC API and a message in protobuf's text format, or an HTTP
//! method, a path and a body.

use std::convert::Infallible;
use std::sync::LazyLock;

use axum::body::Body;
use axum::http::{HeaderMap, Request};
use bytes::{Buf, Bytes, BytesMut};
use http_body_util::BodyExt;
use lograft_api::Served;
use prost::Message;
use prost_reflect::{DescriptorPool, DynamicMessage, MethodDescriptor, ReflectMessage, Value};
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::UnboundedReceiverStream;
use tonic::{Code, Status};
use tonic_types::StatusExt;

use super::*;

/// The methods of Lograft's API, and then those of etcd's.
static METHODS: LazyLock<Vec<MethodDescriptor>> = LazyLock::new(|| {
    let sets = [lograft_proto::DESCRIPTOR_SET, lograft_proto::etcd::DESCRIPTOR_SET];
    let pools = sets.map(|set| DescriptorPool::decode(set).unwrap());
    let services: Vec<_> = pools.iter().flat_map(DescriptorPool::services).collect();
    services.iter().flat_map(|service| service.methods()).collect()
});

/// A call in progress. A client stream stays open until this is dropped.
pub(super) struct Exchange {
    /// `None` for HTTP.
    method: Option<MethodDescriptor>,
    requests: Option<mpsc::UnboundedSender<Result<Bytes, Infallible>>>,
    served: Served,
    received: BytesMut,
}

pub(super) trait Wire {
    async fn open(&self, line: &str) -> Exchange {
        self.open_with(line, &[]).await
    }

    async fn open_with(&self, line: &str, headers: &[(&str, &str)]) -> Exchange;

    /// Sends a request that must succeed.
    async fn run(&self, line: &str) {
        assert_eq!(self.open(line).await.outcome().await, Ok(()), "{line}");
    }

    /// Sends a gRPC request, and checks its first response with [`Exchange::expect`].
    async fn expect(&self, line: &str, expected: &str) {
        self.open(line).await.expect(expected).await;
    }

    /// Sends a request that must fail with an error that contains `expected`.
    async fn expect_error(&self, line: &str, expected: &str) {
        let error = self.open(line).await.outcome().await.expect_err(line);
        assert!(error.contains(expected), "{line}: {error}");
    }
}

impl Wire for Client {
    async fn open_with(&self, line: &str, headers: &[(&str, &str)]) -> Exchange {
        let (name, rest) = line.split_once(' ').unwrap_or((line, ""));
        let headers = headers
            .iter()
            .copied()
            .chain(self.authorization.as_deref().map(|value| ("authorization", value)));
        let head = headers.fold(Request::builder(), |head, (name, value)| head.header(name, value));
        let method = name.split_once('/').map(|name| {
            METHODS
                .iter()
                .find(|method| (method.parent_service().name(), method.name()) == name)
                .expect(line)
                .clone()
        });
        let (request, requests) = if let Some(method) = &method {
            let (requests, queue) = mpsc::unbounded_channel();
            requests.send(Ok(frame(method, rest))).unwrap();
            let path = format!("/{}/{}", method.parent_service().full_name(), method.name());
            let head = head.method("POST").uri(path).header("content-type", "application/grpc");
            let body = Body::from_stream(UnboundedReceiverStream::new(queue));
            (head.body(body), method.is_client_streaming().then_some(requests))
        } else {
            let (path, body) = rest.split_once(' ').unwrap_or((rest, ""));
            (head.method(name).uri(path).body(body.to_owned().into()), None)
        };
        let request = request.unwrap();
        let session = self.session();
        let serve =
            if crate::accepts(&session, &request) { crate::serve } else { lograft_api::Session::serve };
        let served = serve(&session, request).await;
        Exchange { method, requests, served, received: BytesMut::new() }
    }
}

impl Exchange {
    pub(super) fn http_status(&self) -> u16 {
        self.served.response.status().as_u16()
    }

    /// Sends another message on a client stream.
    pub(super) fn send(&self, text: &str) {
        self.requests.as_ref().unwrap().send(Ok(frame(self.method.as_ref().unwrap(), text))).unwrap();
    }

    /// Returns the next gRPC message, or the code, reason and text of the final status. It is cancel safe.
    pub(super) async fn message(&mut self) -> Result<DynamicMessage, String> {
        check_status(self.served.response.headers())?;
        loop {
            if let Some(length) = self.received.get(1..5).map(|mut prefix| prefix.get_u32() as usize)
                && self.received.len() >= 5 + length
            {
                let descriptor = self.method.as_ref().unwrap().output();
                let frame = self.received.split_to(5 + length);
                return Ok(DynamicMessage::decode(descriptor, &frame[5..]).unwrap());
            }
            let data = self.data().await?;
            self.received.extend_from_slice(&data);
        }
    }

    /// Returns the next frame of the response body.
    pub(super) async fn data(&mut self) -> Result<Bytes, String> {
        let frame = timeout(STEP_TIMEOUT, self.served.response.body_mut().frame()).await;
        let frame = frame.expect("a response in time").expect("a response").unwrap();
        frame.into_data().map_err(|end| check_status(end.trailers_ref().unwrap()).expect_err("a message"))
    }

    /// Reads the next response. Returns it as an error if it reports one, in whichever way its transport does that.
    pub(super) async fn outcome(&mut self) -> Result<(), String> {
        let text = match self.method {
            Some(_) => self.message().await?.to_text_format(),
            None => String::from_utf8(self.data().await?.into()).unwrap(),
        };
        let is_success = self.served.response.status().is_success();
        if is_success && !text.contains("error") { Ok(()) } else { Err(text) }
    }

    /// Asserts that the next gRPC message is exactly `expected`, apart from times and the identity of the node. The
    /// header is compared only if `expected` has one.
    pub(super) async fn expect(&mut self, expected: &str) {
        let mut actual = self.message().await.expect(expected);
        let expected = DynamicMessage::parse_text_format(actual.descriptor(), expected).expect(expected);
        if !expected.has_field_by_name("header") {
            actual.clear_field_by_name("header");
        }
        clear_incidental_fields(&mut actual);
        assert_eq!(actual.to_text_format(), expected.to_text_format(), "{}", actual.descriptor().name());
    }
}

fn frame(method: &MethodDescriptor, text: &str) -> Bytes {
    let message = DynamicMessage::parse_text_format(method.input(), text).expect(text).encode_to_vec();
    [&[0][..], &(message.len() as u32).to_be_bytes(), &message].concat().into()
}

fn check_status(headers: &HeaderMap) -> Result<(), String> {
    let Some(status) = Status::from_header_map(headers).filter(|status| status.code() != Code::Ok) else {
        return Ok(());
    };
    let reason = status.get_details_error_info().map(|info| info.reason + " ").unwrap_or_default();
    Err(format!("{:?} {reason}{}", status.code(), status.message()))
}

fn clear_incidental_fields(message: &mut DynamicMessage) {
    for name in
        ["cluster_id", "node_id", "member_id", "term", "raft_term", "granted_s", "since_ms", "clock_ms"]
    {
        message.clear_field_by_name(name);
    }
    for (_, value) in message.fields_mut() {
        match value {
            Value::Message(inner) => clear_incidental_fields(inner),
            Value::List(items) => {
                items.iter_mut().filter_map(Value::as_message_mut).for_each(clear_incidental_fields)
            }
            _ => {}
        }
    }
}
