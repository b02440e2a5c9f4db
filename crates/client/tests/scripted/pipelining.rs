//! Tests that concurrent calls share a pipeline, and that callers see no difference.

use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{join_all, try_join, try_join_all};
use lograft_client::{Client, Error, Options, Outcome, RawClient, v1};
use lograft_harness::balancer::Balancer;
use lograft_node::RequestError;
use lograft_node::config::limits::{Limits, MIB};
use lograft_proto::pipeline::MAX_OPERATIONS;
use lograft_server::scripted_node::Port;
use tokio::net::{TcpListener, TcpStream};
use tonic::codegen::http::Response;

use super::setup::{TIMEOUT, Users, connect, soon};

/// A node on which no request times out.
async fn node() -> (Port, Client) {
    let port = Port::open(Limits { request_timeout_ms: 600_000, ..Limits::default() }).await;
    let client = connect(port.address);
    (port, client)
}

/// Sends concurrent reads until some are pipelined. An idle pipeline closes, so call this right before the calls that
/// must use it.
pub(super) async fn open_pipeline(port: &Port, client: &RawClient) {
    let before = port.pipelined_operations();
    soon(async {
        while port.pipelined_operations() == before {
            try_join(client.get(super::get()), client.get(super::get())).await.unwrap();
        }
    })
    .await;
    port.script.clear_seen();
}

async fn until_seen(port: &Port, requests: usize) {
    soon(async {
        while port.script.seen().len() < requests {
            tokio::task::yield_now().await;
        }
    })
    .await;
}

/// A client whose writes have no request id, and so get a single attempt with the whole timeout.
fn without_retries(endpoint: impl ToString) -> RawClient {
    RawClient::new(&options(endpoint)).unwrap()
}

fn options(endpoint: impl ToString) -> Options {
    let endpoints = vec![endpoint.to_string()];
    Options {
        endpoints,
        request_ids: false,
        dial_timeout: TIMEOUT,
        command_timeout: TIMEOUT,
        ..Options::default()
    }
}

async fn set_many(client: &RawClient, count: usize) -> Vec<Result<v1::SetResponse, Error>> {
    let set = |number| client.set(v1::SetRequest { key: format!("many/{number}"), ..super::set() });
    join_all((0..count).map(set)).await
}

async fn assert_each_is_written_once(client: &Client, count: usize) {
    let entries = client.list("many/").await.unwrap();
    assert_eq!(entries.len(), count);
    assert!(entries.iter().all(|entry| entry.version() == 1));
}

#[tokio::test]
async fn concurrent_calls_are_pipelined_and_a_lone_call_is_not() {
    let (port, client) = node().await;
    let raw = without_retries(port.address);
    open_pipeline(&port, &raw).await;
    let before = port.pipelined_operations();
    for _ in 0..10 {
        raw.set(super::set()).await.unwrap();
    }
    assert_eq!(port.pipelined_operations(), before);
    let count = 3 * MAX_OPERATIONS;
    open_pipeline(&port, &raw).await;
    let before = port.pipelined_operations();
    port.script.hold();
    let release = async {
        until_seen(&port, MAX_OPERATIONS).await;
        // The first call finds no other in flight, so it is unary.
        assert!(port.pipelined_operations() - before >= MAX_OPERATIONS as u64 - 1);
        port.script.release();
    };
    let (results, ()) = tokio::join!(set_many(&raw, count), release);
    assert!(results.iter().all(Result::is_ok));
    assert_each_is_written_once(&client, count).await;
}

#[tokio::test]
async fn a_pipelined_call_returns_what_a_unary_call_does() {
    let (port, _) = node().await;
    let users = Users::enable(&port).await;
    users.restrict("k").await;
    let client =
        &RawClient::new(&Options { token: Some(users.anns_token), ..options(port.address) }).unwrap();
    client.set(super::set()).await.unwrap();
    users.root.raw().compact(2).await.unwrap();
    open_pipeline(&port, client).await;
    let calls = async |number| match number {
        0 => format!("{:?}", client.get(super::get()).await),
        1 => format!("{:?}", client.set(v1::SetRequest { if_mod_revision: Some(0), ..super::set() }).await),
        2 => format!("{:?}", client.set(v1::SetRequest { if_lease: Some(7), ..super::set() }).await),
        3 => {
            format!("{:?}", client.delete(v1::DeleteRequest { key: "x".into(), ..Default::default() }).await)
        }
        4 => format!("{:?}", client.get(v1::GetRequest::default()).await),
        5 => format!("{:?}", client.get(v1::GetRequest { revision: 1000, ..super::get() }).await),
        6 => format!("{:?}", client.get(v1::GetRequest { revision: 1, ..super::get() }).await),
        _ => format!("{:?}", client.txn(v1::TxnRequest::default()).await),
    };
    let before = port.pipelined_operations();
    // The first call finds no other in flight, so it is unary.
    let pipelined = join_all([0, 0, 1, 2, 3, 4, 5, 6, 7].map(calls)).await;
    assert!(port.pipelined_operations() - before >= 8);
    for (number, pipelined) in pipelined[1..].iter().enumerate() {
        assert_eq!(*pipelined, calls(number).await);
    }
    open_pipeline(&port, client).await;
    let before = port.pipelined_operations();
    port.script.fail_with(RequestError::DiskFull { node: "n1".to_owned() });
    let (unary, pipelined) = tokio::join!(client.set(super::set()), client.set(super::set()));
    assert!(unary.is_err() && unary == pipelined, "{unary:?} {pipelined:?}");
    assert_eq!(port.pipelined_operations() - before, 1);
}

#[tokio::test]
async fn large_requests_stay_unary_and_large_responses_are_pipelined() {
    let (port, _) = node().await;
    let client = without_retries(port.address);
    open_pipeline(&port, &client).await;
    let before = port.pipelined_operations();
    let set = |bytes| client.set(v1::SetRequest { value: "v".repeat(bytes), ..super::set() });
    try_join_all([60 << 10; 10].map(set)).await.unwrap();
    try_join_all([MIB; 3].map(set)).await.unwrap();
    assert_eq!(port.pipelined_operations() - before, 9);
    open_pipeline(&port, &client).await;
    let before = port.pipelined_operations();
    let values = try_join_all((0..20).map(|_| client.get(super::get()))).await.unwrap();
    assert!(values.into_iter().all(|response| response.kv.unwrap().value.len() == MIB));
    assert!(port.pipelined_operations() - before >= 19);
}

#[tokio::test]
async fn a_pipeline_runs_on_the_runtime_of_its_connection() {
    let port = Arc::new(node().await.0);
    let client = without_retries(port.address);
    client.set(super::set()).await.unwrap();
    let call_from_another_runtime = {
        let port = Arc::clone(&port);
        let client = client.clone();
        move || {
            let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().unwrap();
            runtime.block_on(open_pipeline(&port, &client));
            runtime.metrics().num_alive_tasks()
        }
    };
    assert_eq!(tokio::task::spawn_blocking(call_from_another_runtime).await.unwrap(), 0);
    assert!(set_many(&client, 10).await.iter().all(Result::is_ok));
}

#[tokio::test]
async fn writes_on_a_broken_pipeline_are_retried_and_applied_once() {
    let (port, _) = node().await;
    let balancer = Balancer::start(&[port.address; 2]).await;
    let client = connect(&balancer.address);
    open_pipeline(&port, client.raw()).await;
    port.script.hold();
    let cut = async {
        until_seen(&port, 200).await;
        balancer.set_up(0, false);
        until_seen(&port, 400).await;
        port.script.release();
    };
    let (results, ()) = tokio::join!(set_many(client.raw(), 200), cut);
    assert!(results.iter().all(Result::is_ok), "{results:?}");
    assert_each_is_written_once(&client, 200).await;
}

#[tokio::test]
async fn only_the_writes_that_were_sent_on_a_broken_pipeline_have_an_unknown_outcome() {
    let (port, _) = node().await;
    let balancer = Balancer::start(&[port.address; 2]).await;
    let client = without_retries(&balancer.address);
    open_pipeline(&port, &client).await;
    port.script.hold();
    let cut = async {
        // The unary call counts against the node's limit, but not against the client's.
        until_seen(&port, MAX_OPERATIONS).await;
        balancer.set_up(0, false);
        until_seen(&port, MAX_OPERATIONS + 2).await;
        port.script.release();
    };
    let (results, ()) = tokio::join!(set_many(&client, MAX_OPERATIONS + 101), cut);
    let is_unknown =
        |result: &&Result<_, Error>| result.as_ref().is_err_and(|e| e.outcome() == Outcome::Unknown);
    assert!(results.iter().filter(is_unknown).count() > MAX_OPERATIONS);
    assert!(results.iter().any(Result::is_ok), "the queued writes are sent on a new connection");
}

#[tokio::test]
async fn writes_that_a_stopping_node_has_not_started_need_no_request_id() {
    let (port, reader) = node().await;
    let client = without_retries(port.address);
    open_pipeline(&port, &client).await;
    port.script.close_feed();
    assert!(set_many(&client, 100).await.iter().all(Result::is_ok));
    assert_each_is_written_once(&reader, 100).await;
}

#[tokio::test]
async fn a_call_that_is_dropped_in_the_queue_is_never_sent() {
    let (port, reader) = node().await;
    let client = without_retries(port.address);
    open_pipeline(&port, &client).await;
    port.script.hold();
    let dropped = async {
        until_seen(&port, MAX_OPERATIONS).await;
        drop(tokio::time::timeout(Duration::ZERO, client.set(super::set())).await);
        port.script.release();
    };
    tokio::join!(set_many(&client, MAX_OPERATIONS + 10), dropped);
    set_many(&client, 10).await;
    assert!(reader.get("k").await.unwrap().is_none());
}

/// How a proxy treats a pipeline.
#[derive(Clone, Copy)]
enum Streams {
    Unimplemented,
    /// It sends the response headers, but waits for the end of the request before it forwards anything.
    Buffered,
}

/// Starts an HTTP/2 proxy that forwards only unary calls. Also returns the number of pipelines that it has seen.
async fn unary_proxy(
    backend: SocketAddr,
    streams: Streams,
) -> (SocketAddr, tokio::sync::watch::Receiver<usize>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let (seen, pipelines) = tokio::sync::watch::channel(0);
    tokio::spawn(async move {
        let (node, connection) = h2::client::handshake(TcpStream::connect(backend).await.unwrap()).await?;
        tokio::spawn(connection);
        let mut client = h2::server::handshake(listener.accept().await.unwrap().0).await?;
        let mut held = Vec::new();
        while let Some((request, mut respond)) = client.accept().await.transpose()? {
            if request.uri().path().ends_with("/Pipeline") {
                seen.send_modify(|seen| *seen += 1);
                let head = Response::builder().header("content-type", "application/grpc").body(()).unwrap();
                let body = match streams {
                    Streams::Unimplemented => {
                        respond.send_response(tonic::Status::unimplemented("").into_http(), true)
                    }
                    Streams::Buffered => respond.send_response(head, false),
                };
                held.push((request, body));
                continue;
            }
            let node = node.clone();
            tokio::spawn(async move {
                let (head, body) = request.into_parts();
                let head = tonic::codegen::http::Request::from_parts(head, ());
                let (response, sink) = node.ready().await?.send_request(head, false)?;
                copy(body, sink).await?;
                let (head, body) = response.await?.into_parts();
                copy(body, respond.send_response(Response::from_parts(head, ()), false)?).await
            });
        }
        Ok::<_, h2::Error>(())
    });
    (address, pipelines)
}

async fn copy(mut from: h2::RecvStream, mut to: h2::SendStream<bytes::Bytes>) -> Result<(), h2::Error> {
    while let Some(data) = from.data().await.transpose()? {
        from.flow_control().release_capacity(data.len())?;
        to.send_data(data, false)?;
    }
    match from.trailers().await? {
        Some(trailers) => to.send_trailers(trailers),
        None => to.send_data(bytes::Bytes::new(), true),
    }
}

#[tokio::test]
async fn calls_stay_unary_behind_a_proxy_that_passes_no_streams() {
    for streams in [Streams::Unimplemented, Streams::Buffered] {
        let (port, _) = node().await;
        let (proxy, pipelines) = unary_proxy(port.address, streams).await;
        let client = without_retries(proxy);
        for _ in 0..5 {
            assert!(set_many(&client, 10).await.iter().all(Result::is_ok));
        }
        assert!(*pipelines.borrow() > 0 && port.pipelined_operations() == 0);
    }
}
