//! Tests that a mirror with a parser keeps its last valid state.

use std::future::ready;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use lograft_client::{Client, Error};
use lograft_harness::until;
use serde::Deserialize;

use super::setup::{Log, Users, node, soon};

#[derive(Debug, Deserialize, PartialEq)]
struct Settings {
    limit: u32,
    db: Database,
}

#[derive(Debug, Deserialize, PartialEq)]
struct Database {
    password: String,
    address: Option<std::net::IpAddr>,
    mode: Option<Mode>,
}

#[derive(Debug, Deserialize, PartialEq)]
#[serde(rename_all = "lowercase")]
enum Mode {
    Fast,
    Safe,
}

async fn set_valid(client: &Client, limit: u32) -> u64 {
    let txn = client.txn().set("app/limit", limit.to_string()).set("app/db/password", "493817");
    txn.set("app/db/mode", "safe").delete("app/db").delete("app/db/address").await.unwrap().revision()
}

#[tokio::test]
async fn an_invalid_revision_is_reported_without_values_and_the_next_valid_one_clears_it() {
    let (_port, other) = node().await;
    let (client, mut log) = Log::attach(&other);
    assert!(matches!(client.mirror("app/").parse::<Settings>().await, Err(Error::Decode(_))));
    set_valid(&other, 0).await;
    let mut settings = client.mirror("app/").parse::<Settings>().await.unwrap();
    assert_eq!(settings.value().db.password, "493817");

    let mistakes = [
        ("app/limit", Some("hunter2"), "limit: expected u32"),
        ("app/limit", Some("-1"), "limit: expected u32"),
        ("app/limit", None, "missing field `limit`"),
        ("app/db/address", Some("hunter2"), "db.address: its type rejects the value"),
        ("app/db/mode", Some("hunter2"), "db.mode: expected one of: fast, safe"),
        ("app/db", Some("hunter2"), "also a key"),
    ];
    for (limit, (key, value, problem)) in (0..).zip(mistakes) {
        let valid = settings.snapshot();
        let txn = other.txn();
        let revision =
            value.map_or(other.txn().delete(key), |value| txn.set(key, value)).await.unwrap().revision();
        let error = soon(settings.wait_for(revision)).await.unwrap_err();
        let message = error.to_string();
        assert!(message.starts_with(&format!("revision {revision} is invalid")), "{message}");
        assert!(
            message.contains(problem) && message.contains(key) && !message.contains("hunter2"),
            "{message}"
        );
        log.expect(&message).await;
        assert_eq!((settings.rejection(), settings.stale()), (Some(error), None));
        assert_eq!((settings.value().limit, settings.snapshot()), (limit, valid));

        set_valid(&other, limit + 1).await;
        soon(settings.changed()).await.unwrap();
        assert_eq!((settings.value().limit, settings.rejection()), (limit + 1, None));
        log.expect("is valid again").await;
    }
}

#[tokio::test]
async fn a_number_or_a_boolean_may_end_with_a_newline() {
    #[derive(Debug, Deserialize, PartialEq)]
    struct FromFiles {
        port: u16,
        size: u64,
        debug: bool,
    }

    let (_port, client) = node().await;
    client.txn().set("app/port", "80\n").set("app/size", "7\n").set("app/debug", "true\n").await.unwrap();
    let settings = client.mirror("app/").parse::<FromFiles>().await.unwrap();
    assert_eq!(*settings.value(), FromFiles { port: 80, size: 7, debug: true });
}

#[tokio::test]
async fn a_state_is_parsed_once_however_often_it_is_read() {
    let (_port, client) = node().await;
    let calls = Arc::new(AtomicUsize::new(0));
    let counter = Arc::clone(&calls);
    let count = move |_| ready(Ok(counter.fetch_add(1, Ordering::Relaxed) + 1));
    let mirror = client.mirror("app/").parse_with(count).await.unwrap();
    for (key, expected) in [("elsewhere", 1), ("app/k", 2), ("elsewhere", 2)] {
        soon(mirror.wait_for(client.set(key, "").await.unwrap())).await.unwrap();
        assert_eq!((*mirror.clone().value(), calls.load(Ordering::Relaxed)), (expected, expected));
    }
}

#[tokio::test]
async fn the_file_keeps_the_last_valid_state_for_a_restart_during_the_mistake() {
    let (port, client) = node().await;
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("mirror");
    let open = async |client: &Client| client.mirror("app/").file(&path).parse::<Settings>().await;
    set_valid(&client, 1).await;
    let first = open(&client).await.unwrap();
    soon(first.wait_for(client.set("app/limit", "ten").await.unwrap())).await.unwrap_err();
    drop(first);

    let dead = Client::connect(&super::dead().await).unwrap();
    let restarted = open(&client).await.unwrap();
    assert!(restarted.value().limit == 1 && restarted.rejection().is_some());
    let cut_off = open(&dead).await.unwrap();
    assert!(cut_off.value().limit == 1 && cut_off.stale().is_some());
    drop((restarted, cut_off));

    let users = Users::enable(&port).await;
    let settings = open(&users.ann).await.unwrap();
    soon(settings.wait_for(set_valid(&users.root, 2).await)).await.unwrap();
    until("the change is saved", async || open(&dead).await.unwrap().value().limit == 2).await;
    users.restrict("other/").await;
    until("a denial deletes the file", async || !path.exists()).await;
    assert!(matches!(settings.current(), Err(Error::Denied(_))));
}

#[tokio::test]
async fn a_parser_that_panics_rejects_and_one_that_hangs_hides_no_denial() {
    let (port, _) = node().await;
    let users = Users::enable(&port).await;
    let parse = async |snapshot: lograft_client::Snapshot| match snapshot.len() {
        1 => panic!("a bug"),
        2 => std::future::pending().await,
        _ => Ok(()),
    };
    let mirror = users.ann.mirror("app/").parse_with(parse).await.unwrap();
    let error = soon(mirror.wait_for(users.root.set("app/1", "").await.unwrap())).await.unwrap_err();
    assert!(error.to_string().contains("panicked") && mirror.stale().is_none(), "{error}");

    users.root.set("app/2", "").await.unwrap();
    users.restrict("other/").await;
    until("the denial shows", async || matches!(mirror.current(), Err(Error::Denied(_)))).await;
}
