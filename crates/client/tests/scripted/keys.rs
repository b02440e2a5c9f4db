//! Tests reads, writes and transactions.

use std::time::Duration;

use futures_util::future::join_all;
use lograft_client::{Client, Entry, Error, Outcome, Reason, key, v1};
use lograft_node::RequestError;

use super::dead;
use super::setup::{LONG, lease_count, node, text};

/// Returns the revision that a failed condition reports.
#[track_caller]
fn found<T: std::fmt::Debug>(result: Result<T, Error>) -> u64 {
    let error = result.unwrap_err();
    assert_eq!((error.outcome(), error.is_transient()), (Outcome::NotApplied, false));
    let Error::ConditionFailed { found, .. } = error else { panic!("{error:?}") };
    found
}

async fn lease_of(client: &Client, key: &str) -> Option<u64> {
    client.get(key).await.unwrap().unwrap().lease()
}

#[tokio::test]
async fn keys_and_values_are_bytes() {
    let (_port, client) = node().await;
    for (key, value) in [(&b"b/\0"[..], &b""[..]), (b"b/text", b"\xff\0"), (b"b/\xff", b"text")] {
        let revision = client.set(key, value).await.unwrap();
        let entry = client.get(key).await.unwrap().unwrap();
        assert_eq!((entry.key(), entry.value(), entry.revision()), (key, value, revision));
        assert_eq!(client.list("b/").await.unwrap().last(), Some(&entry));
        client.set(key, value).if_value(value).await.unwrap();
    }
    let entries = client.list("b/").await.unwrap();
    assert!(matches!(entries[1].text(), Err(Error::Decode(why)) if why.contains("b/text")));
    assert!(matches!(entries[2].key_text(), Err(Error::Decode(_))));
    assert!(matches!(entries[2].json::<u32>(), Err(Error::Decode(_))));
    assert_eq!(client.delete_prefix(b"b/\xff").await, Ok(1));
    assert_eq!((client.delete(b"b/\0").await, client.delete(b"b/\0").await), (Ok(true), Ok(false)));
    assert!(matches!(client.delete_prefix("").await, Err(Error::Invalid(_))));
    assert_eq!(client.count("").await, Ok(1));
}

#[tokio::test]
async fn a_key_can_be_read_at_a_revision_until_that_is_compacted() {
    let (_port, client) = node().await;
    let first = client.set("k", "1").await.unwrap();
    let second = client.set("k", "2").await.unwrap();
    assert_eq!(client.get("k").at_revision(first).await.unwrap().unwrap().json(), Ok(1));
    assert_eq!(client.list("").at_revision(first).await.unwrap()[0].json(), Ok(1));
    let entry = client.get("k").serializable().await.unwrap().unwrap();
    assert_eq!((entry.create_revision(), entry.revision(), entry.version()), (first, second, 2));
    client.raw().compact(second).await.unwrap();
    let error = client.get("k").at_revision(first).await.unwrap_err();
    assert!(matches!(error, Error::Compacted(_)) && error.oldest_revision() == Some(second), "{error:?}");
}

#[tokio::test]
async fn a_set_is_applied_only_if_all_conditions_hold() {
    let (_port, client) = node().await;
    let set = |value| client.set("k", value);
    assert_eq!(found(set("x").if_revision(9).await), 0);
    assert_eq!(found(set("x").if_value("").await), 0);
    let first = set("1").if_absent().await.unwrap();
    for conditional in [
        set("x").if_absent(),
        set("x").if_revision(first + 1),
        set("x").if_value("other"),
        set("x").if_value("1").if_revision(first + 1),
        set("x").if_value("other").if_revision(first),
    ] {
        assert_eq!(found(conditional.await), first);
    }
    let second = set("2").if_revision(first).await.unwrap();
    let third = set("3").if_value("2").if_revision(second).await.unwrap();
    assert_eq!((second, third), (first + 1, first + 2));
    assert_eq!(text(&client, "k").await.unwrap(), "3");
}

#[tokio::test]
async fn a_delete_is_applied_only_if_all_conditions_hold() {
    let (_port, client) = node().await;
    let revision = client.set("k", "1").await.unwrap();
    assert_eq!(found(client.delete("k").if_revision(revision + 1).await), revision);
    assert_eq!(found(client.delete("k").if_value("2").await), revision);
    assert_eq!(client.delete("k").if_revision(revision).await, Ok(true));
    assert_eq!(found(client.delete("k").if_value("1").await), 0);
    client.set("k", "1").await.unwrap();
    assert_eq!(client.delete("k").if_value("1").await, Ok(true));
    assert_eq!(client.get("k").await, Ok(None));
}

#[tokio::test]
async fn a_set_attaches_keeps_or_detaches_a_lease() {
    let (_port, client) = node().await;
    let lease = client.lease(LONG).await.unwrap();
    let id = lease.id();
    client.set("k", "1").lease(&lease).await.unwrap();
    client.set("k", "2").keep_lease().await.unwrap();
    client.set("k", "3").keep_lease().if_value("2").await.unwrap();
    client.update("k", |_| "4").await.unwrap();
    assert_eq!(lease_of(&client, "k").await, Some(id));
    client.set("k", "5").await.unwrap();
    assert_eq!(lease_of(&client, "k").await, None);
    assert!(matches!(client.set("absent", "").keep_lease().await, Err(Error::Rejected(_))));
    client.set("k", "6").lease(id).if_value("5").await.unwrap();
    lease.revoke().await.unwrap();
    assert_eq!(client.get("k").await, Ok(None));
    assert!(matches!(client.set("k", "7").lease(id).await, Err(Error::LeaseExpired(_))));
    // `update` relies on this when a key expires between its read and its write.
    assert_eq!(found(client.set("k", "8").if_revision(2).keep_lease().await), 0);
}

#[tokio::test]
async fn a_set_with_a_ttl_has_its_own_lease_and_leaks_none() {
    let (_port, client) = node().await;
    client.set("k", "1").ttl(LONG).await.unwrap();
    let ask = v1::TimeToLiveRequest { id: lease_of(&client, "k").await.unwrap(), ..Default::default() };
    assert_eq!(u128::from(client.raw().time_to_live(ask).await.unwrap().ttl_ms), LONG.as_millis());
    found(client.set("k", "2").ttl(LONG).if_absent().await);
    for ttl in [Duration::ZERO, Duration::MAX] {
        assert!(matches!(client.set("k", "2").ttl(ttl).await, Err(Error::Invalid(_))), "{ttl:?}");
    }
    assert_eq!(lease_count(&client).await, 1);
}

#[tokio::test]
async fn a_transaction_sets_the_ttl_of_the_branch_that_it_takes() {
    let (_port, client) = node().await;
    let lock = client.lock("job").ttl(LONG).await.unwrap();
    for (ttl, leases) in [(LONG, 2), (2 * LONG, 2)] {
        let txn = client.txn().when(key("k").is_absent()).fenced_by(&lock);
        txn.set_with_ttl("k", "", LONG).or_set_with_ttl("k", "", 2 * LONG).await.unwrap();
        let ask = v1::TimeToLiveRequest { id: lease_of(&client, "k").await.unwrap(), ..Default::default() };
        assert_eq!(u128::from(client.raw().time_to_live(ask).await.unwrap().ttl_ms), ttl.as_millis());
        assert_eq!(lease_count(&client).await, leases);
    }
    let both = v1::SetRequest { ttl_ms: Some(1000), keep_lease: true, ..super::set() };
    assert!(matches!(client.raw().set(both).await, Err(Error::Invalid(_))));
}

#[tokio::test]
async fn concurrent_updates_lose_nothing() {
    let (_port, client) = node().await;
    let increment = |old: Option<&Entry>| (old.map_or(0, |old| old.json::<u32>().unwrap()) + 1).to_string();
    let updates = (0..20)
        .map(|_| client.clone())
        .map(|client| tokio::spawn(async move { client.update("hits", increment).await.unwrap() }));
    assert!(join_all(updates).await.iter().all(Result::is_ok));
    let failed = client.try_update("hits", |old| old.unwrap().json::<String>()).await;
    assert!(matches!(failed, Err(Error::Decode(_))));
    assert_eq!(text(&client, "hits").await.unwrap(), "20");
}

#[tokio::test]
async fn an_asynchronous_update_is_repeated_after_a_conflict() {
    let (_port, client) = node().await;
    let rival = &client;
    let append = |old: Option<Entry>| async move {
        let Some(old) = old else {
            rival.set("log", "rival").await?;
            return Ok::<_, Error>("stale".to_owned());
        };
        Ok(format!("{}, own", old.text()?))
    };
    client.try_update_async("log", append).await.unwrap();
    assert_eq!(text(&client, "log").await.unwrap(), "rival, own");
}

#[tokio::test]
async fn a_list_has_all_pages_from_one_revision() {
    let (_port, client) = node().await;
    let keys: Vec<_> = (0..2500).map(|number| format!("p/{number:04}")).collect();
    let mut revision = 0;
    for batch in keys.chunks(100) {
        revision = batch.iter().fold(client.txn(), |txn, key| txn.set(key, "old")).await.unwrap().revision();
    }
    let mut list = client.list("p/");
    assert_eq!(list.revision(), None);
    for (number, key) in keys.iter().enumerate() {
        let entry = list.next().await.unwrap().unwrap();
        assert_eq!((entry.key(), entry.text()), (key.as_bytes(), Ok("old")));
        if number % 500 == 0 {
            let later = client.txn().set("p/2499", "new").delete("p/1500").set(format!("p/z{number}"), "");
            later.await.unwrap();
        }
    }
    assert_eq!((list.next().await, list.revision()), (None, Some(revision)));
    let reversed = client.list("p/").at_revision(revision).reverse().start_after("p/2000").keys_only();
    let reversed = reversed.await.unwrap();
    assert!(reversed.iter().map(Entry::key).eq(keys[..2000].iter().rev().map(String::as_bytes)));
    assert!(reversed.iter().all(|entry| entry.value().is_empty()));

    let mut slow = client.list("p/");
    slow.next().await.unwrap().unwrap();
    client.raw().compact(client.set("p/2499", "newest").await.unwrap()).await.unwrap();
    assert!(matches!(slow.await, Err(Error::Compacted(_))));
}

#[tokio::test]
async fn a_transaction_executes_one_branch() {
    let (_port, client) = node().await;
    let claim = |name| client.txn().when(key("a").is_absent()).set("a", name).get("a").or_get("a");
    let won = claim("ann").await.unwrap();
    let lost = claim("bob").await.unwrap();
    assert_eq!((won.succeeded(), lost.succeeded()), (true, false));
    assert_eq!((won.entries(), won.revision()), (lost.entries(), lost.revision()));
    assert_eq!(lost.get("a").unwrap().text(), Ok("ann"));
    let lease = client.lease(LONG).await.unwrap();
    client.txn().set_with_lease("b/1", "", &lease).set("b/2", "").await.unwrap();
    for (holds, fails) in [
        (key("a").exists(), key("z").exists()),
        (key("a").has_revision(won.revision()), key("b/1").has_revision(won.revision())),
        (key("a").has_version(1), key("a").has_version(2)),
        (key("b/1").has_value(""), key("z").has_value("")),
        (key("b/1").has_lease(&lease), key("b/2").has_lease(&lease)),
    ] {
        assert!(client.txn().when(holds.clone()).await.unwrap().succeeded(), "{holds:?}");
        assert!(!client.txn().when(holds).when(fails.clone()).await.unwrap().succeeded(), "{fails:?}");
    }
    client.txn().when(key("z").exists()).delete("b/1").or_set("c", "").or_delete("a").await.unwrap();
    assert_eq!((client.count("b/").await, client.count("a").await), (Ok(2), Ok(0)));
    client.txn().delete_prefix("b/").delete("c").await.unwrap();
    assert_eq!(client.count("").await, Ok(0));
}

#[tokio::test]
async fn each_write_error_has_an_outcome() {
    let describe = |error: Error| (error.outcome(), error.is_transient(), error.reason());
    let unreachable = Client::connect(&dead().await).unwrap().set("k", "").await.unwrap_err();
    assert_eq!(describe(unreachable), (Outcome::NotApplied, true, None));
    let (port, client) = node().await;
    let invalid = client.set("", "").await.unwrap_err();
    assert_eq!(describe(invalid), (Outcome::NotApplied, false, Some(Reason::InvalidRequest)));
    port.script.fail_with(RequestError::DiskFull { node: "n1".to_owned() });
    let full = client.set("k", "").await.unwrap_err();
    assert_eq!(describe(full), (Outcome::NotApplied, true, Some(Reason::DiskFull)));

    port.script.recover();
    port.script.hold_writes();
    let builder = Client::builder().endpoints(&port.address.to_string()).timeout(Duration::from_secs(2));
    let hasty = builder.build().unwrap();
    let (set, with_ttl) = tokio::join!(hasty.set("k", ""), hasty.set("k", "").ttl(LONG));
    let set = set.unwrap_err();
    let with_ttl = with_ttl.unwrap_err();
    assert_eq!((set.outcome(), set.is_transient()), (Outcome::Unknown, false));
    assert_eq!(with_ttl.outcome(), Outcome::Unknown);
}

#[tokio::test]
async fn a_list_fetches_no_more_than_its_page_size() {
    let (_port, client) = node().await;
    client.txn().set("a", "1").set("b", "1").await.unwrap();
    for keys in [0, 1, 999, u32::MAX] {
        assert_eq!(client.list("").page_size(keys).await.unwrap().len(), 2);
    }
    let mut list = client.list("").page_size(1);
    list.next().await.unwrap().unwrap();
    let last = client.set("b", "2").await.unwrap();
    client.raw().compact(last).await.unwrap();
    assert!(matches!(list.next().await, Some(Err(Error::Compacted(_)))));
}

#[tokio::test]
async fn an_update_gives_its_ttl_only_to_a_key_that_it_creates() {
    let (_port, client) = node().await;
    let hour = std::time::Duration::from_secs(3600);
    let update = async |key| {
        client.try_update_with_ttl(key, hour, |_| Ok::<_, Error>("v")).await.unwrap();
        client.get(key).await.unwrap().unwrap().lease()
    };
    let lease = update("counter").await;
    assert!(lease.is_some() && update("counter").await == lease);
    client.set("setting", "").await.unwrap();
    assert_eq!(update("setting").await, None);
}
