//! A member lets the writes of other members go first that have lost against its own.

use std::time::Duration;

use tokio::time::{Instant, timeout};

use super::*;

/// Returns a member with a schema for `app/`, and a write of another member whose check is outdated.
async fn with_outdated_write() -> (Client, Command) {
    let api = Client::new();
    let schema = v1::Schema { prefix: "app/".to_owned(), json: "{}".to_owned(), overrides: String::new() };
    let request = v1::ApplyRequest { set_schema: Some(schema), ..Default::default() };
    api.call(false).await.unwrap().apply(request).await.unwrap();
    api.set(set("app/far")).await.unwrap();
    let outdated = api.writes().pop().unwrap();
    (api, outdated)
}

async fn duration_of_write(api: &Client) -> Duration {
    let begun = Instant::now();
    api.set(set("app/near")).await.unwrap();
    begun.elapsed()
}

#[tokio::test]
async fn a_write_waits_until_one_that_has_lost_is_settled() {
    let (api, outdated) = with_outdated_write().await;
    for _ in 0..5 {
        api.apply(outdated.clone()).await;
    }
    api.script.clear_seen();
    let mut near = std::pin::pin!(api.set(set("app/near")));
    let is_waiting = async || api.seen().len() > 5 || !api.writes().is_empty();
    tokio::select! {
        _ = &mut near => panic!("the write has not waited"),
        () = eventually(is_waiting) => assert!(api.writes().is_empty()),
    }

    api.apply(outdated.inner().clone()).await;
    // It would otherwise wait for half of the request's timeout.
    timeout(Duration::from_secs(2), near).await.unwrap().unwrap();
}

#[tokio::test]
async fn a_write_that_is_never_repeated_is_waited_for_once() {
    let (api, outdated) = with_outdated_write().await;
    api.apply(outdated).await;
    assert!(duration_of_write(&api).await >= Duration::from_millis(250));

    api.script.clear_seen();
    duration_of_write(&api).await;
    assert!(api.seen().len() <= 3, "{:?}", api.seen());
}

#[tokio::test]
async fn one_slow_write_does_not_turn_away_those_with_a_shorter_deadline() {
    let mut api = Client::configured(Limits { request_timeout_ms: 600_000, ..Limits::default() }, |_| {});
    let schema = v1::Schema { prefix: "app/".to_owned(), json: "{}".to_owned(), overrides: String::new() };
    let request = v1::ApplyRequest { set_schema: Some(schema), ..Default::default() };
    api.call(false).await.unwrap().apply(request).await.unwrap();
    api.set(set("app/first")).await.unwrap();

    api.script.clear_seen();
    api.script.hold_writes();
    let slow = api.set(set("app/slow"));
    let delay = async {
        eventually(async || !api.writes().is_empty()).await;
        tokio::time::pause();
        tokio::time::advance(Duration::from_secs(50)).await;
        tokio::time::resume();
        api.script.release();
    };
    tokio::join!(slow, delay).0.unwrap();

    api.timeout = Some(Duration::from_secs(40));
    api.set(set("app/limit")).await.unwrap();
}
