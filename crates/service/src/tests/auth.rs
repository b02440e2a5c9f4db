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

#[tokio::test]
async fn a_logout_waits_for_the_work_quota_of_its_user() {
    let fixture = Fixture::with_auth().await;
    let ann = fixture.context("ann").await;
    let logout = Command::Access(AccessChange::Logout { user: "ann".to_owned(), sha256: "a".to_owned() });
    let permits = (exhaust(&ann, Work::Write(1000)).await, exhaust(&ann, Work::Write(1)).await);
    assert!(!fixture.abandon(fixture.service.write(&ann, logout.clone()).map(|_| Ok(()))).await);
    drop(permits);
    fixture.service.write(&ann, logout).await.unwrap();
}
