//! A gRPC proxy that injects faults into chosen batches of a command. It lowers each `limit`, so that a few keys make
//! several batches.

use std::convert::Infallible;
use std::future::ready;
use std::sync::{Arc, Mutex};

use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::body::Incoming;
use hyper::server::conn::http2;
use hyper::service::service_fn;
use hyper::{HeaderMap, Request, Response};
use hyper_util::rt::{TokioExecutor, TokioIo};
use lograft_client::Reason;
use lograft_harness::TIMEOUT;
use lograft_harness::etcd::Etcd;
use lograft_proto::{DESCRIPTOR_SET, OUTCOME, v1};
use prost::Message;
use prost_reflect::{DescriptorPool, DynamicMessage, MethodDescriptor, Value};
use tokio::net::TcpListener;
use tokio::sync::{Notify, Semaphore};
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::transport::Channel;
use tonic::{Code, Status};
use tonic_types::{ErrorDetails, StatusExt};

/// The keys in one page, or in one batch of a deletion.
pub(super) const LIMIT: usize = 2;

/// The size of the prefix of a gRPC message.
const PREFIX_BYTES: usize = 5;

#[derive(Clone, Copy, Debug, PartialEq)]
pub(super) enum Fault {
    /// The batch is refused for good.
    Rejected,
    /// The first attempt is refused, and a retry is served.
    Unavailable,
    /// The first attempt is applied but its response is lost, and a retry is served.
    ResponseLost,
    /// The batch is applied, but no retry can reveal that.
    OutcomeUnknown,
    /// The batch waits for [`Proxy::release`].
    Held,
}

impl Fault {
    pub(super) const ERRORS: [Self; 4] =
        [Self::Rejected, Self::Unavailable, Self::ResponseLost, Self::OutcomeUnknown];

    pub(super) fn is_applied(self) -> bool {
        matches!(self, Self::ResponseLost | Self::OutcomeUnknown)
    }

    pub(super) fn is_transient(self) -> bool {
        matches!(self, Self::Unavailable | Self::ResponseLost)
    }

    fn status(self) -> Status {
        let code = if self.is_transient() { Code::Unavailable } else { Code::FailedPrecondition };
        let mut status = Status::new(code, "injected fault");
        let outcome = if self.is_applied() { "unknown" } else { "not-applied" };
        status.metadata_mut().insert(OUTCOME, outcome.parse().expect("ASCII"));
        status
    }
}

pub(super) struct Proxy {
    pub(super) address: String,
    node: Channel,
    method: MethodDescriptor,
    faults: Vec<(usize, Fault)>,
    /// The requests of the batches so far, without their retries.
    batches: Mutex<Vec<DynamicMessage>>,
    held: Notify,
    /// Has no permits, and is closed on release.
    released: Semaphore,
}

impl Proxy {
    /// Forwards to a client port. Each call of `method` is a batch, or for `Undo`, each key. Batches count from 0.
    pub(super) async fn start(port: u16, method: &str, faults: &[(usize, Fault)]) -> Arc<Self> {
        let listener = TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let (service, method) = method.split_once('/').expect("SERVICE/METHOD");
        let pool = DescriptorPool::decode(DESCRIPTOR_SET).expect("valid descriptors");
        let service = pool.get_service_by_name(&format!("lograft.v1.{service}")).expect("a service");
        let proxy = Arc::new(Self {
            address: listener.local_addr().expect("an address").to_string(),
            node: Channel::from_shared(format!("http://127.0.0.1:{port}")).expect("a URL").connect_lazy(),
            method: service.methods().find(|known| known.name() == method).expect("a method"),
            faults: faults.to_vec(),
            batches: Mutex::default(),
            held: Notify::new(),
            released: Semaphore::new(0),
        });
        tokio::spawn(Arc::clone(&proxy).accept(listener));
        proxy
    }

    /// Waits until a batch is held.
    pub(super) async fn held(&self) {
        tokio::time::timeout(TIMEOUT, self.held.notified()).await.expect("the batch is sent");
    }

    pub(super) fn release(&self) {
        self.released.close();
    }

    async fn accept(self: Arc<Self>, listener: TcpListener) {
        while let Ok((stream, _)) = listener.accept().await {
            stream.set_nodelay(true).expect("a socket option");
            let proxy = Arc::clone(&self);
            let service = service_fn(move |request| Arc::clone(&proxy).serve(request));
            tokio::spawn(
                http2::Builder::new(TokioExecutor::new()).serve_connection(TokioIo::new(stream), service),
            );
        }
    }

    async fn serve(self: Arc<Self>, request: Request<Incoming>) -> hyper::Result<Response<Body>> {
        match request.uri().path().rsplit('/').next() {
            // The client then sends each batch as a call of its own.
            Some("Pipeline") => return Ok(Status::unimplemented("").into_http()),
            Some(name) if name == self.method.name() => {}
            _ => return Ok(self.forward(request.map(Body::new)).await),
        }
        let (head, body) = request.into_parts();
        let encoded = body.collect().await?.to_bytes().slice(PREFIX_BYTES..);
        let mut message = DynamicMessage::decode(self.method.input(), encoded).expect("a request");
        // An import then takes several transactions.
        if message
            .get_field_by_name("changes")
            .is_some_and(|all| all.as_list().is_some_and(|all| all.len() > 96))
        {
            let details = ErrorDetails::with_error_info(Reason::RequestTooLarge.as_str(), Reason::DOMAIN, []);
            return Ok(Status::with_error_details(Code::InvalidArgument, "", details).into_http());
        }
        // Not every request has a limit.
        drop(message.try_set_field_by_name("limit", Value::U32(LIMIT as u32)));
        let request = Request::from_parts(head, Body::new(Full::<Bytes>::from(frame(&message))));
        Ok(match self.fault(message.clone()) {
            None => self.forward(request).await,
            Some((_, Fault::Held)) => {
                self.held.notify_one();
                self.released.acquire().await.expect_err("there are no permits");
                self.forward(request).await
            }
            Some((batch, fault)) if self.method.name() == "Undo" => {
                self.undo_partly(message.transcode_to().expect("an undo"), batch, fault).await
            }
            Some((_, fault)) => {
                if fault.is_applied() {
                    self.forward(request).await;
                }
                fault.status().into_http()
            }
        })
    }

    fn fault(&self, mut request: DynamicMessage) -> Option<(usize, Fault)> {
        if request.has_field_by_name("dry_run") {
            return None;
        }
        // A retry differs only in this field.
        request.clear_field_by_name("issued_revision");
        let mut batches = self.batches.lock().expect("the mutex is not poisoned");
        let earlier = batches.iter().position(|batch| *batch == request);
        let number = earlier.unwrap_or(batches.len());
        batches.extend(earlier.is_none().then_some(request));
        let mut faults = self.faults.iter().copied();
        if self.method.name() == "Undo" {
            return faults.next().filter(|_| number == 0 && earlier.is_none());
        }
        faults.find(|(batch, fault)| *batch == number && !(earlier.is_some() && fault.is_transient()))
    }

    async fn forward(&self, request: Request<Body>) -> Response<Body> {
        let mut node = self.node.clone();
        std::future::poll_fn(|context| node.poll_ready(context)).await.expect("the channel is open");
        node.call(request).await.unwrap_or_else(|error| Status::from_error(error.into()).into_http())
    }

    /// Responds like a node that takes one transaction per key, and fails at the key with the index `batch`.
    async fn undo_partly(&self, request: v1::UndoRequest, batch: usize, fault: Fault) -> Response<Body> {
        let [plan, planned] = self.undo(v1::UndoRequest { dry_run: true, ..request.clone() }).await;
        let mut frames = vec![frame(&v1::UndoResponse { atomic: false, ..plan })];
        for v1::UndoKey { key, .. } in planned.keys.into_iter().take(batch + usize::from(fault.is_applied()))
        {
            let [_, written] =
                self.undo(v1::UndoRequest { key, prefix_bytes: Bytes::new(), ..request.clone() }).await;
            frames.push(frame(&written));
        }
        let mut trailers = HeaderMap::new();
        fault.status().add_header(&mut trailers).expect("valid trailers");
        let body =
            Full::<Bytes>::from(frames[..=batch].concat())
                .with_trailers(ready(Some(Ok::<_, Infallible>(trailers))));
        Response::builder()
            .header("content-type", "application/grpc")
            .body(Body::new(body))
            .expect("a response")
    }

    /// Runs an atomic undo, and returns its responses.
    async fn undo(&self, request: v1::UndoRequest) -> [v1::UndoResponse; 2] {
        let responses = Etcd::over(self.node.clone()).server_stream("lograft.v1.History/Undo", request).await;
        let mut responses = responses.expect("the undo starts");
        [responses.message().await, responses.message().await]
            .map(|next| next.expect("no error").expect("a response"))
    }
}

fn frame(message: &impl Message) -> Vec<u8> {
    [&[0][..], &(message.encoded_len() as u32).to_be_bytes(), &message.encode_to_vec()].concat()
}
