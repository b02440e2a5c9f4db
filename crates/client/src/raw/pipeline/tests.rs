//! Tests that need the state of a pipeline. The others are in `tests/scripted/pipelining.rs`.

use std::sync::atomic::Ordering;

use futures_util::future::{try_join, try_join_all};
use lograft_node::config::limits::Limits;
use lograft_server::scripted_node::Port;

use super::*;
use crate::raw::endpoint::Connection;
use crate::{Error, Options, RawClient};

/// Only a test that fails waits this long.
const TIMEOUT: Duration = Duration::from_secs(60);

/// A node, and a client that has its address twice. The client's writes get a single attempt.
async fn node() -> (Port, RawClient) {
    let port = Port::open(Limits { request_timeout_ms: 600_000, ..Limits::default() }).await;
    let endpoints = vec![port.address.to_string(); 2];
    let options = Options { endpoints, request_ids: false, command_timeout: TIMEOUT, ..Options::default() };
    (port, RawClient::new(&options).unwrap())
}

fn set(key: &str) -> v1::SetRequest {
    v1::SetRequest { key: key.to_owned(), ..Default::default() }
}

async fn connection(client: &RawClient) -> Arc<Connection> {
    client.endpoints[client.in_use.load(Ordering::Relaxed)].connection(client.deadline()).await.unwrap()
}

/// Sends concurrent writes until some are pipelined.
async fn open_pipeline(port: &Port, client: &RawClient) {
    let before = port.pipelined_operations();
    let begun = Instant::now();
    while port.pipelined_operations() == before {
        assert!(begun.elapsed() < TIMEOUT, "no pipeline was opened");
        try_join(client.set(set("k")), client.set(set("k"))).await.unwrap();
    }
}

async fn until(connection: &Connection, condition: impl Fn(&State) -> bool) {
    let begun = Instant::now();
    while !condition(&connection.pipeline.shared.state()) {
        assert!(begun.elapsed() < TIMEOUT, "timed out");
        sleep(Duration::from_millis(1)).await;
    }
}

#[tokio::test]
async fn a_call_that_times_out_in_the_queue_is_not_applied_and_keeps_the_connection() {
    let (port, client) = node().await;
    open_pipeline(&port, &client).await;
    let before = connection(&client).await;
    port.script.hold();
    let time_out = async {
        until(&before, |state| state.sent.len() == MAX_OPERATIONS).await;
        // The second timeout is longer than that of the first attempt, so the write is queued again.
        for (timeout_ms, request_ids) in [(20, false), (1500, true)] {
            let command_timeout = Duration::from_millis(timeout_ms);
            let client = RawClient { command_timeout, request_ids, ..client.clone() };
            let written = client.set(set("late")).await;
            assert!(matches!(written, Err(Error::Failed(_))), "{written:?}");
            assert!(Arc::ptr_eq(&before, &connection(&client).await));
        }
        port.script.release();
    };
    let (earlier, ()) =
        tokio::join!(try_join_all((0..=MAX_OPERATIONS).map(|_| client.set(set("k")))), time_out);
    earlier.unwrap();
    let late = client.get(v1::GetRequest { key: "late".to_owned(), ..Default::default() }).await;
    assert_eq!(late.unwrap().kv, None);
}

#[tokio::test]
async fn an_idle_pipeline_is_closed_and_opened_again_on_demand() {
    let (port, client) = node().await;
    open_pipeline(&port, &client).await;
    let before = connection(&client).await;
    until(&before, |state| matches!(state.phase, Phase::Closed)).await;
    open_pipeline(&port, &client).await;
    assert!(Arc::ptr_eq(&before, &connection(&client).await));
}

#[tokio::test]
async fn a_write_behind_others_is_not_retried_while_results_arrive() {
    let (port, client) = node().await;
    open_pipeline(&port, &client).await;
    let before = connection(&client).await;
    assert!(before.pipeline.shared.state().last_result_at.is_some());
    // As if results kept arriving, however slow the machine is.
    before.pipeline.shared.state().last_result_at = Some(Instant::now() + TIMEOUT);
    port.script.clear_seen();
    port.script.hold();
    let release = async {
        until(&before, |state| state.sent.len() == 1).await;
        // Longer than the timeout of the first attempt.
        sleep(Duration::from_millis(1200)).await;
        port.script.release();
    };
    let retrying = RawClient { request_ids: true, ..client.clone() };
    let (written, ()) =
        tokio::join!(biased; try_join(client.set(set("k")), retrying.set(set("late"))), release);
    written.unwrap();
    assert_eq!(port.script.seen().len(), 2);
    assert!(Arc::ptr_eq(&before, &connection(&client).await));
}
