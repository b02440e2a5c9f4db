//! The spans that an OpenTelemetry collector receives for traced requests.

use std::sync::{Arc, Mutex};

use lograft::proto::v1;
use lograft_harness::in_process::Cluster;
use opentelemetry_proto::tonic::collector::trace::v1::trace_service_server::{
    TraceService, TraceServiceServer,
};
use opentelemetry_proto::tonic::collector::trace::v1::{
    ExportTraceServiceRequest, ExportTraceServiceResponse,
};
use opentelemetry_proto::tonic::trace::v1::Span;
use tokio::net::TcpListener;
use tokio_stream::wrappers::TcpListenerStream;
use tonic::transport::Server;
use tonic::{Request, Response, Status};

#[derive(Clone, Default)]
struct Collector(Arc<Mutex<Vec<Span>>>);

#[tonic::async_trait]
impl TraceService for Collector {
    async fn export(
        &self,
        request: Request<ExportTraceServiceRequest>,
    ) -> Result<Response<ExportTraceServiceResponse>, Status> {
        let scopes =
            request.into_inner().resource_spans.into_iter().flat_map(|resource| resource.scope_spans);
        self.0.lock().expect("the mutex is not poisoned").extend(scopes.flat_map(|scope| scope.spans));
        Ok(Response::new(ExportTraceServiceResponse::default()))
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn one_trace_shows_a_write_on_its_way_through_two_nodes() {
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let collector_url = format!("http://{}", listener.local_addr().expect("a valid address"));
    let collector = Collector::default();
    let service = TraceServiceServer::new(collector.clone());
    tokio::spawn(
        Server::builder().add_service(service).serve_with_incoming(TcpListenerStream::new(listener)),
    );
    let cluster = Cluster::with(3, 3, &[("otlp-endpoint", &collector_url)]).await;
    let follower = &cluster.nodes[(cluster.leader().await + 1) % 3];
    let asked = [0xa5; 16];
    let silent = [0x5a; 16];
    let client = [0x11; 8];
    let hex = |bytes: &[u8]| bytes.iter().map(|byte| format!("{byte:02x}")).collect::<String>();
    for (trace, flag) in [(asked, "01"), (silent, "00")] {
        let mut request = Request::new(v1::SetRequest { key: "k".to_owned(), ..Default::default() });
        let parent = format!("00-{}-{}-{flag}", hex(&trace), hex(&client));
        request.metadata_mut().insert("traceparent", parent.parse().expect("text"));
        follower.kv().set(request).await.expect("set");
    }
    // A node exports its buffered spans when it shuts down.
    for node in &cluster.nodes {
        node.begin_stop();
    }
    for node in &cluster.nodes {
        node.ended().await;
    }
    let spans = collector.0.lock().expect("the mutex is not poisoned").clone();
    assert!(!spans.iter().any(|span| span.trace_id == silent), "an unsampled trace was exported");
    let below = |parent: &[u8], name: &str| {
        let found = spans
            .iter()
            .find(|span| span.trace_id == asked && span.parent_span_id == parent && span.name == name);
        found.unwrap_or_else(|| panic!("no span {name} below {}: {spans:#?}", hex(parent)))
    };
    let set = below(&client, "Kv/Set");
    let forwarded = below(&set.span_id, "Raft/Forward");
    let majority = below(&forwarded.span_id, "majority");
    assert!(set.start_time_unix_nano <= majority.start_time_unix_nano);
    assert!(majority.end_time_unix_nano <= set.end_time_unix_nano);
    assert_eq!(majority.attributes[0].key, "completed_by");
}
