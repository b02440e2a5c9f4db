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
