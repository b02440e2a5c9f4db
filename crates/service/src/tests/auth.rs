//! Changes of the auth state.

use lograft_kv::PermissionRules;

use super::*;

#[tokio::test]
async fn only_an_operator_changes_the_permission_rules() {
    let fixture = Fixture::with_auth().await;
    let root = fixture.context("root").await;
    let ann = fixture.context("ann").await;
    let service = &fixture.service;
    for rules in [PermissionRules::Etcd, PermissionRules::Lograft] {
        service.change_auth(&ann, AccessChange::SetRules(rules)).await.unwrap_err();
        service.change_auth(&root, AccessChange::SetRules(rules)).await.unwrap();
        assert_eq!(service.0.node.auth().unwrap().rules, rules);
    }
}

/// An empty response tells its client that the range has not changed up to a revision.
#[tokio::test(start_paused = true)]
async fn a_watch_that_has_lost_its_permission_gets_no_empty_response() {
    let fixture = Fixture::with_auth().await;
    let ann = fixture.context("ann").await;
    let options = WatchOptions { filter: EventFilter::ALL, progress: false, coalesce: true };
    let range = KeyRange::only(&"quiet".into());
    let mut watch = fixture.service.watch(&ann, &[range], WatchStart::Now, options).await.unwrap();

    // The stream stays open until a majority has confirmed the denial. A confirmation of the same instant would count.
    tokio::time::advance(Duration::from_millis(1)).await;
    fixture.script.hold_barriers();
    let revoke = AccessChange::SetRole { name: "ann".to_owned(), role: Role::default() };
    fixture.apply(Command::Access(revoke)).await;
    let early = timeout(Duration::from_millis(100), watch.next()).await;
    assert!(early.is_err(), "{early:?}");

    fixture.script.release();
    assert_eq!(watch.next().await.unwrap().unwrap_err().reason, Reason::PermissionDenied);
}

/// Takes all permissions from ann while no majority confirms anything. Checks that `stream` yields nothing meanwhile,
/// and then ends with the denial.
async fn assert_ends_without_an_item<T>(fixture: &Fixture, mut stream: BoxStream<'static, Result<T, Error>>) {
    tokio::time::advance(Duration::from_millis(1)).await;
    fixture.script.hold_barriers();
    let revoke = AccessChange::SetRole { name: "ann".to_owned(), role: Role::default() };
    fixture.apply(Command::Access(revoke)).await;
    assert!(timeout(Duration::from_millis(50), stream.next()).await.is_err(), "an item has left");

    fixture.script.release();
    assert_eq!(stream.next().await.unwrap().map(drop).unwrap_err().reason, Reason::PermissionDenied);
    assert!(stream.next().await.is_none());
}

#[tokio::test(start_paused = true)]
async fn a_range_that_has_lost_its_permission_gets_no_further_chunk() {
    for pauses in [false, true] {
        let fixture = Fixture::with_auth().await;
        fixture.fill(1).await;
        let chunks = fixture.start_scan(Sort::Key).await;
        if pauses {
            pause().await;
        }
        assert_ends_without_an_item(&fixture, chunks).await;
    }
}

#[tokio::test(start_paused = true)]
async fn an_observer_that_has_lost_its_permission_gets_no_further_leader() {
    let fixture = Fixture::with_auth().await;
    let proclaim =
        || fixture.apply(Command::Set { key: "e/1".into(), value: "v".into(), if_mod_revision: None });
    proclaim().await;
    let mut leaders = fixture.service.observe(&fixture.context("ann").await, "e".into());
    leaders.try_next().await.unwrap();
    // The observer reads both values at once, and sends the first.
    proclaim().await;
    proclaim().await;
    leaders.try_next().await.unwrap();
    assert_ends_without_an_item(&fixture, leaders).await;
}

#[tokio::test(start_paused = true)]
async fn a_denied_item_that_no_majority_confirms_sends_the_client_to_another_node() {
    let fixture = Fixture::with_auth().await;
    fixture.fill(1).await;
    let mut chunks = fixture.start_scan(Sort::Key).await;
    tokio::time::advance(Duration::from_millis(1)).await;
    fixture.script.hold_barriers();
    fixture.apply(Command::Access(AccessChange::RemoveUser { name: "ann".to_owned() })).await;
    fixture.script.fail_with(RequestError::ReadTimedOut { waited_ms: 1000 });
    fixture.script.release();
    assert_eq!(chunks.try_next().await.map(drop).unwrap_err().reason, Reason::NodeLagging);
}
