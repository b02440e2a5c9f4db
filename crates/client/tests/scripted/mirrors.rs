//! Tests that a mirror always equals the keys at one revision.

use lograft_client::{Client, Error, Snapshot};
use lograft_harness::balancer::Balancer;

use super::setup::{connect, node, soon};

/// Sets keys under `m/` whose values fill many watch responses. Returns the last revision.
async fn fill(client: &Client, byte: u8) -> u64 {
    let mut revision = 0;
    for number in 0..30 {
        revision = client.set(format!("m/{number:02}"), vec![byte; 100_000]).await.unwrap();
    }
    revision
}

async fn assert_is_exact(client: &Client, snapshot: &Snapshot) {
    let listed = client.list("m/").at_revision(snapshot.revision()).await.unwrap();
    assert!(snapshot.iter().eq(&listed), "the mirror differs at revision {}", snapshot.revision());
}

#[tokio::test]
async fn a_mirror_follows_its_prefix_and_a_snapshot_never_changes() {
    let (_port, client) = node().await;
    let mut mirror = client.mirror("m/").await.unwrap();
    let empty = mirror.snapshot();
    let mut clone = mirror.clone();
    client.set("other", "").await.unwrap();
    let revision = client.txn().set("m/a", "1").set(b"m/\xff", b"\xfe").await.unwrap().revision();
    let both = soon(mirror.changed()).await.unwrap();
    assert_eq!((both.len(), both.revision()), (2, revision));
    assert_eq!(both.get(b"m/\xff").unwrap().value(), b"\xfe");
    assert_eq!(soon(clone.changed()).await.as_ref(), Ok(&both));
    drop(mirror);
    client.delete("m/a").await.unwrap();
    assert_eq!(soon(clone.changed()).await.unwrap().get("m/a"), None);
    assert!(empty.is_empty() && both.get("m/a").is_some());
}

#[tokio::test]
async fn a_revision_in_several_fragments_appears_at_once() {
    let (_port, client) = node().await;
    for batch in 0..10 {
        let keys = (0..100).map(|number| format!("m/{batch}/{number:04000}"));
        keys.fold(client.txn(), |txn, key| txn.set(key, "")).await.unwrap();
    }
    let mut mirror = client.mirror("m/").await.unwrap();
    assert_eq!(mirror.snapshot().len(), 1000);
    // The deleted keys add up to 4 MB, and a response has at most 3 MiB.
    let (changed, deleted) = tokio::join!(soon(mirror.changed()), client.delete_prefix("m/"));
    assert_eq!((changed.unwrap().len(), deleted), (0, Ok(1000)));
}

#[tokio::test]
async fn a_load_in_several_batches_shows_no_half_transaction() {
    let (port, client) = node().await;
    fill(&client, 0).await;
    let load = connect(port.address);
    let write = async {
        for round in 0.. {
            // These are the first and the last key.
            client.txn().set("m/!", format!("{round}")).set("m/~", format!("{round}")).await.unwrap();
        }
    };
    let follow = async {
        let mut mirror = load.mirror("m/").await.unwrap();
        let mut snapshots = vec![mirror.snapshot()];
        for _ in 0..3 {
            snapshots.push(mirror.changed().await.unwrap());
        }
        snapshots
    };
    let snapshots = tokio::select! {
        () = write => unreachable!(),
        snapshots = soon(follow) => snapshots,
    };
    for snapshot in snapshots {
        assert_is_exact(&client, &snapshot).await;
    }
}

#[tokio::test]
async fn a_coalesced_diff_appears_at_once() {
    let (port, client) = node().await;
    fill(&client, 0).await;
    let proxy = Balancer::start(&[port.address]).await;
    let mut mirror = connect(&proxy.address).mirror("m/").await.unwrap();
    proxy.set_up(0, false);
    fill(&client, 1).await;
    client.delete("m/07").await.unwrap();
    let last = client.set("m/00", "overwritten twice").await.unwrap();
    client.raw().compact(last).await.unwrap();
    assert_eq!(mirror.snapshot().len(), 30, "a disconnected mirror keeps its state");
    proxy.set_up(0, true);
    let snapshot = soon(mirror.changed()).await.unwrap();
    assert_eq!(snapshot.revision(), last);
    assert_is_exact(&client, &snapshot).await;
}

#[tokio::test]
async fn a_mirror_waits_for_any_revision() {
    let (_port, client) = node().await;
    let mirror = client.mirror("m/").await.unwrap();
    let own = client.set("m/a", "1").await.unwrap();
    assert!(soon(mirror.wait_for(own)).await.unwrap().get("m/a").is_some());
    // With one progress notification for each, these would time out.
    soon(async {
        for _ in 0..10 {
            let elsewhere = client.set("other", "").await.unwrap();
            assert_eq!(mirror.wait_for(elsewhere).await.unwrap().revision(), elsewhere);
        }
    })
    .await;
    let next = mirror.snapshot().revision() + 1;
    let (reached, _) = tokio::join!(soon(mirror.wait_for(next)), client.delete("m/a"));
    assert!(reached.unwrap().is_empty());
}

#[tokio::test]
async fn a_snapshot_is_deserialized_with_the_types_that_its_reader_asks_for() {
    #[derive(Debug, PartialEq, serde::Deserialize)]
    struct Database {
        port: u16,
        password: String,
        ratio: f64,
        hosts: Vec<String>,
        weights: Vec<u8>,
        limit: Option<u32>,
    }
    type Settings = std::collections::BTreeMap<String, Database>;

    let (_port, client) = node().await;
    let snapshot = async |prefix| client.mirror(prefix).await.unwrap().snapshot();
    for pair in ["port=5432", "password=1234", "ratio=0.50", r#"hosts=["a b"]"#, "weights/0=7", "limit="] {
        let (name, value) = pair.split_once('=').unwrap();
        client.set(format!("m/db/{name}"), value).await.unwrap();
    }
    let hosts = vec!["a b".to_owned()];
    let expected =
        Database { port: 5432, password: "1234".into(), ratio: 0.5, hosts, weights: vec![7], limit: None };
    assert_eq!(snapshot("m/").await.nested::<Settings>().unwrap()["db"], expected);
    let guessed = serde_json::json!(
        {"port": 5432, "password": 1234, "ratio": "0.50", "hosts": ["a b"], "weights": {"0": 7}, "limit": ""}
    );
    assert_eq!(snapshot("m/db/").await.nested(), Ok(guessed));

    for (key, prefix, problem) in
        [("m/db/port", "m/", "db.port: invalid type"), ("m/db", "m/", "also a key"), ("m", "m", "a slash")]
    {
        client.set(key, "text").await.unwrap();
        let error = snapshot(prefix).await.nested::<Settings>().unwrap_err();
        assert!(matches!(&error, Error::Decode(why) if why.contains(problem)), "{error}");
    }
}
