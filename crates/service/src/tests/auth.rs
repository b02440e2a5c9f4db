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
    let mut watch = fixture.service.watch(&ann, range, WatchStart::Now, options).await.unwrap();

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
