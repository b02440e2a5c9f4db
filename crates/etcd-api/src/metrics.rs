//! Counts gRPC calls as etcd does: a call ends with its status, or as canceled if the client leaves before that.

use std::sync::Arc;

use axum::body::Body;
use axum::http::{HeaderMap, Request};
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use http_body_util::BodyExt;
use lograft_api::Served;
use lograft_api::method::Kind;
use lograft_telemetry::metrics::etcd::EtcdMetrics;
use tokio::time::Instant;
use tonic::{Code, Status};

use crate::methods::{METHODS, Method};

/// Creates the series that the dashboard subtracts from each other, so that they exist before the first call.
pub(crate) fn register(metrics: &EtcdMetrics) {
    for method in METHODS {
        let labels = labels(method, "OK");
        metrics.grpc.started.with_label_values(&labels[..3]);
        metrics.grpc.handled.with_label_values(&labels);
    }
}

/// Passes a request to `serve`, and measures the call.
pub(crate) fn measure(
    metrics: Arc<EtcdMetrics>,
    method: &'static Method,
    request: Request<Body>,
    serve: impl FnOnce(Request<Body>) -> BoxFuture<'static, Served>,
) -> BoxFuture<'static, Served> {
    metrics.grpc.started.with_label_values(&labels(method, "")[..3]).inc();
    let received = metrics.grpc.received_bytes.clone();
    let request = request.map(|body| {
        Body::new(body.map_frame(move |frame| {
            received.inc_by(frame.data_ref().map_or(0, |data| data.len() as u64));
            frame
        }))
    });
    let mut call = OpenCall { metrics, method, started: Instant::now(), code: Code::Cancelled };
    Box::pin(serve(request).map(|Served { response, reservation }| {
        call.read_status(response.headers());
        let response = response.map(|body| {
            Body::new(body.map_frame(move |frame| {
                call.metrics.grpc.sent_bytes.inc_by(frame.data_ref().map_or(0, |data| data.len() as u64));
                frame.trailers_ref().inspect(|trailers| call.read_status(trailers));
                frame
            }))
        });
        Served { response, reservation }
    }))
}

/// Records the end of a call when it is dropped.
struct OpenCall {
    metrics: Arc<EtcdMetrics>,
    method: &'static Method,
    started: Instant,
    code: Code,
}

impl OpenCall {
    fn read_status(&mut self, headers: &HeaderMap) {
        self.code =
            headers.get(Status::GRPC_STATUS).map_or(self.code, |code| Code::from_bytes(code.as_bytes()));
    }
}

impl Drop for OpenCall {
    fn drop(&mut self) {
        let code = match self.code {
            Code::Ok => "OK",
            Code::Cancelled => "Canceled",
            code => &format!("{code:?}"),
        };
        let labels = labels(self.method, code);
        self.metrics.grpc.handled.with_label_values(&labels).inc();
        self.metrics
            .grpc
            .seconds
            .with_label_values(&labels[..3])
            .observe(self.started.elapsed().as_secs_f64());
    }
}

fn labels<'a>(method: &Method, code: &'a str) -> [&'a str; 4] {
    let (service, name) = method.service_and_name();
    let kind = match method.kind {
        Kind::Unary | Kind::Waiting => "unary",
        Kind::ServerStream => "server_stream",
        Kind::Bidirectional => "bidi_stream",
    };
    [kind, service, name, code]
}
