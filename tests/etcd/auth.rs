//! The Auth service, and credentials.

use futures_util::stream::{FuturesUnordered, StreamExt};
use lograft::client::token;
use lograft::proto::etcd::etcdserverpb::watch_request::RequestUnion;
use lograft::proto::etcd::{etcdserverpb as pb, v3lockpb};
use lograft::proto::v1::{self, change_auth_request::Change};
use lograft_harness::auth::digest;
use lograft_harness::etcd::{Etcd, assert_fails, bytes, next};
use lograft_harness::in_process::Cluster;
use lograft_harness::until;
use lograft_node::config::settings::PermissionRules;
use tonic::{Code, Status, Streaming};

const DENIED: &str = "etcdserver: permission denied";

async fn authenticate(etcd: &Etcd, name: &str, password: &str) -> Result<String, Status> {
    let request = pb::AuthenticateRequest { name: name.into(), password: password.into() };
    Ok(etcd.call::<pb::AuthenticateResponse>("Auth/Authenticate", request).await?.token)
}

async fn is_enabled(etcd: &Etcd) -> bool {
    etcd.call::<pb::AuthStatusResponse>("Auth/AuthStatus", ()).await.unwrap().enabled
}

#[tokio::test]
async fn without_auth_a_stale_token_is_ignored() {
    let cluster = Cluster::start(1, &[]).await;
    let etcd = cluster.etcd(0).with("token", "AbCdEf.42");
    let not_enabled = "etcdserver: authentication is not enabled";
    assert_fails(authenticate(&etcd, "ann", "secret").await, Code::FailedPrecondition, not_enabled);
    assert!(!is_enabled(&etcd).await);
    etcd.put("k", "v", 0).await.unwrap();
}

#[tokio::test]
async fn the_auth_status_has_an_empty_header_for_an_unauthenticated_caller() {
    let cluster = Cluster::start(1, &[]).await;
    let etcd = &cluster.etcd(0);
    let ann = cluster.add_user("ann", "ann/").await;
    let header = async |token: &str| {
        let status: pb::AuthStatusResponse =
            etcd.with("token", token).call("Auth/AuthStatus", ()).await.unwrap();
        status.header.unwrap()
    };
    assert_ne!(header("").await.member_id, 0);
    cluster.enable_auth().await;
    assert_ne!(header(&ann).await.member_id, 0);
    for unknown in ["", &token::new()] {
        assert_eq!(header(unknown).await, pb::ResponseHeader::default());
    }
}

#[tokio::test]
async fn a_token_of_the_user_works_as_the_password_and_failures_are_audited() {
    let directory = tempfile::tempdir().unwrap();
    let log = directory.path().join("audit.log");
    let cluster = Cluster::start(1, &[("audit-log", log.to_str().unwrap())]).await;
    let etcd = &cluster.etcd(0);
    let ann = cluster.add_user("ann", "ann/").await;
    cluster.enable_auth().await;
    assert!(is_enabled(etcd).await);
    // Clients send their old token when they authenticate again.
    assert_eq!(authenticate(&etcd.with("token", &token::new()), "ann", &ann).await.unwrap(), ann);
    assert_eq!(authenticate(etcd, "ann", &format!(" {ann}\n")).await.unwrap(), ann);
    let failed = "etcdserver: authentication failed, invalid user ID or password";
    for (name, password) in [("root", &*ann), ("bob", &ann), ("ann", &token::new()), ("ann", "")] {
        assert_fails(
            authenticate(&etcd.with("token", &ann), name, password).await,
            Code::InvalidArgument,
            failed,
        );
    }
    let audit = || std::fs::read_to_string(&log).unwrap();
    until("a failure is audited", async || audit().contains("Auth/Authenticate")).await;
    set_password(&cluster, "ann", "word").await;
    authenticate(etcd, "ann", "word").await.unwrap();
    assert_eq!(audit().matches(r#""user":"ann","change":"login""#).count(), 1, "a token creates no login");
    assert!(!audit().contains(&ann));
}

#[tokio::test]
async fn tokens_are_accepted_in_every_form_and_refused_with_the_errors_of_etcd() {
    let cluster = Cluster::start(1, &[]).await;
    let etcd = &cluster.etcd(0);
    let ann = cluster.add_user("ann", "ann/").await;
    cluster.enable_auth().await;
    for (name, value) in
        [("token", &ann), ("authorization", &ann), ("authorization", &format!("Bearer {ann}"))]
    {
        etcd.with(name, value).put("ann/k", "v", 0).await.unwrap();
        assert_fails(etcd.with(name, value).put("bob/k", "v", 0).await, Code::PermissionDenied, DENIED);
    }
    for anonymous in [etcd.clone(), etcd.with("token", "")] {
        assert_fails(
            anonymous.put("ann/k", "v", 0).await,
            Code::InvalidArgument,
            "etcdserver: user name is empty",
        );
    }
    for unknown in ["AbCdEf.42", &token::new()] {
        let refused = etcd.with("token", unknown).put("ann/k", "v", 0).await;
        assert_fails(refused, Code::Unauthenticated, "etcdserver: invalid auth token");
    }

    let (requests, mut responses) = etcd.with("token", &ann).stream("Watch/Watch").await.unwrap();
    for (key, is_refused) in [("bob/k", true), ("ann/k", false)] {
        let create = pb::WatchCreateRequest { key: bytes(key), ..Default::default() };
        requests.send(pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }).unwrap();
        let response: pb::WatchResponse = next(&mut responses).await.unwrap();
        assert_eq!((response.created, response.cancel_reason.ends_with(DENIED)), (true, is_refused));
    }
}

#[tokio::test]
async fn only_a_user_who_may_read_every_value_sees_a_hash_of_values() {
    let cluster = Cluster::start(3, &[]).await;
    let mut observers = Vec::new();
    for (name, prefix) in [("all", ""), ("some", "app/")] {
        let token = cluster.add_user(name, prefix).await;
        let keys = vec![v1::KeyPermission { prefix: prefix.into(), read: true, ..Default::default() }];
        let role = v1::Role { name: name.into(), keys, observer: true, ..Default::default() };
        cluster.change_auth(Change::SetRole(role)).await;
        observers
            .push((cluster.etcd(0).with("authorization", &format!("Bearer {token}")), prefix.is_empty()));
    }
    cluster.enable_auth().await;
    for (observer, reads_all) in observers {
        for method in ["Maintenance/Hash", "Maintenance/HashKV"] {
            assert_eq!(observer.call::<()>(method, ()).await.is_ok(), reads_all, "{method}");
        }
        let request = v1::StatusRequest { others: true };
        let own: v1::StatusResponse = observer.call("lograft.v1.Cluster/Status", request).await.unwrap();
        let others = own.others.iter().filter_map(|other| other.status.as_ref());
        let has_hash: Vec<_> = others.chain([&own]).map(|status| !status.state_hash.is_empty()).collect();
        assert_eq!(has_hash, [reads_all; 3]);
    }
}

#[tokio::test]
async fn any_user_may_discover_the_cluster_but_not_operate_it_or_lock_foreign_keys() {
    let cluster = Cluster::start(1, &[]).await;
    let anonymous = &cluster.etcd(0);
    let ann = cluster.add_user("ann", "ann/").await;
    cluster.enable_auth().await;
    let ann = anonymous.with("token", &ann);
    let root = anonymous.with("token", &cluster.root_token);
    for method in ["Cluster/MemberList", "Maintenance/Status", "Maintenance/Alarm", "Lease/LeaseLeases"] {
        ann.call::<()>(method, ()).await.unwrap();
        assert_eq!(
            anonymous.call::<()>(method, ()).await.unwrap_err().code(),
            Code::InvalidArgument,
            "{method}"
        );
    }
    for method in
        ["Maintenance/Hash", "Maintenance/HashKV", "Maintenance/MoveLeader", "v3electionpb.Election/Leader"]
    {
        assert_fails(ann.call::<()>(method, ()).await, Code::PermissionDenied, DENIED);
    }
    let lock =
        |name| ann.call::<()>("v3lockpb.Lock/Lock", v3lockpb::LockRequest { name: bytes(name), lease: 0 });
    lock("ann/l").await.unwrap();
    assert_fails(lock("bob/l").await, Code::PermissionDenied, DENIED);

    root.grant(7, 600).await.unwrap();
    let request = pb::LeaseTimeToLiveRequest { id: 7, keys: true };
    assert_fails(ann.call::<()>("Lease/LeaseTimeToLive", request).await, Code::PermissionDenied, DENIED);
}

#[tokio::test]
async fn a_watch_without_a_valid_token_is_canceled_and_reveals_nothing() {
    let cluster = Cluster::start(1, &[]).await;
    cluster.enable_auth().await;
    for (token, reason) in [
        ("AbCdEf.42", "rpc error: code = Unauthenticated desc = etcdserver: invalid auth token"),
        ("", "rpc error: code = InvalidArgument desc = etcdserver: user name is empty"),
    ] {
        let (requests, mut responses) =
            cluster.etcd(0).with("token", token).stream("Watch/Watch").await.unwrap();
        // The second range is empty, which is reported only to an authenticated client.
        for range_end in ["c", "a"] {
            let create =
                pb::WatchCreateRequest { key: bytes("b"), range_end: bytes(range_end), ..Default::default() };
            requests
                .send(pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) })
                .unwrap();
            let expected = pb::WatchResponse {
                header: Some(pb::ResponseHeader::default()),
                watch_id: -1,
                created: true,
                canceled: true,
                cancel_reason: reason.to_owned(),
                ..Default::default()
            };
            assert_eq!(next::<pb::WatchResponse>(&mut responses).await.unwrap(), expected);
        }
    }
}

async fn set_password(cluster: &Cluster, user: &str, password: &str) {
    cluster
        .change_auth(Change::SetPassword(v1::Password { user: user.into(), password: password.into() }))
        .await;
}

/// Starts a cluster with auth, in which `ann` has the password `first`. Returns her login.
async fn logged_in(size: usize, flags: &[(&str, &str)]) -> (Cluster, String) {
    let cluster = Cluster::start(size, flags).await;
    cluster.add_user("ann", "ann/").await;
    set_password(&cluster, "ann", "first").await;
    cluster.enable_auth().await;
    let token = authenticate(&cluster.etcd(0), "ann", "first").await.unwrap();
    (cluster, token)
}

async fn watch(etcd: &Etcd) -> Streaming<pb::WatchResponse> {
    let create =
        RequestUnion::CreateRequest(pb::WatchCreateRequest { key: bytes("ann/k"), ..Default::default() });
    let mut responses =
        etcd.server_stream("Watch/Watch", pb::WatchRequest { request_union: Some(create) }).await.unwrap();
    assert!(!next::<pb::WatchResponse>(&mut responses).await.unwrap().canceled);
    responses
}

#[tokio::test]
async fn a_login_is_valid_on_every_member_and_in_both_apis_until_the_password_changes() {
    let (cluster, token) = logged_in(3, &[]).await;
    let clients = [0, 1, 2].map(|node| cluster.etcd(node).with("authorization", &format!("Bearer {token}")));
    for ann in &clients {
        ann.put("ann/k", "v", 0).await.unwrap();
        assert_eq!(ann.call::<v1::WhoAmIResponse>("lograft.v1.Auth/WhoAmI", ()).await.unwrap().user, "ann");
    }
    assert_eq!(authenticate(&clients[0], "ann", "first").await.unwrap(), token, "no second login is stored");
    authenticate(&clients[0], "ann", "wrong").await.unwrap_err();
    let mut events = watch(&clients[2]).await;
    set_password(&cluster, "ann", "second").await;
    for ann in &clients {
        assert_fails(ann.put("ann/k", "v", 0).await, Code::Unauthenticated, "etcdserver: invalid auth token");
        authenticate(ann, "ann", "first").await.unwrap_err();
    }
    assert!(!next(&mut events).await.is_ok_and(|response| !response.canceled));
    let log = std::fs::read(&cluster.nodes[0].files("log")[0]).unwrap();
    let has = |text| String::from_utf8_lossy(&log).contains(text);
    assert_eq!([has("$2a$10$"), has("second"), has(&token)], [true, false, false]);
}

#[tokio::test]
async fn a_login_expires_unless_a_request_or_a_stream_uses_it() {
    let (cluster, used) = logged_in(3, &[("auth-token-ttl", "3"), ("bcrypt-cost", "4")]).await;
    let etcd = cluster.etcd(2);
    let watching = authenticate(&cluster.etcd(1), "ann", "first").await.unwrap();
    let mut events = watch(&cluster.etcd(1).with("token", &watching)).await;
    let idle = authenticate(&etcd, "ann", "first").await.unwrap();
    // Presenting a token as the password checks it without extending it.
    until("the idle login expires", async || {
        etcd.with("token", &used).list("ann/").await;
        authenticate(&etcd, "ann", &idle).await.is_err()
    })
    .await;
    assert_eq!(
        etcd.with("token", &idle).put("ann/k", "v", 0).await.unwrap_err().code(),
        Code::Unauthenticated
    );
    for token in [&used, &watching] {
        cluster.etcd(0).with("token", token).put("ann/k", "v", 0).await.unwrap();
        assert_eq!(next(&mut events).await.unwrap().events.len(), 1);
    }
}

#[tokio::test]
async fn a_login_in_use_outlasts_the_loss_of_the_majority() {
    let (cluster, token) = logged_in(2, &[("auth-token-ttl", "3"), ("bcrypt-cost", "4")]).await;
    let ann = cluster.etcd(0).with("token", &token);
    let _events = watch(&ann).await;
    cluster.stop(1).await;
    // As a password, a token is checked against the replicated state alone.
    until("the stored login expires", async || authenticate(&cluster.etcd(0), "ann", &token).await.is_err())
        .await;
    ann.range(pb::RangeRequest { key: bytes("ann/k"), serializable: true, ..Default::default() })
        .await
        .unwrap();
}

#[tokio::test]
async fn a_fixed_lifetime_ends_a_login_in_use_but_not_its_watch() {
    let flags = [("auth-token-ttl", "3"), ("bcrypt-cost", "4")];
    let cluster = Cluster::start_adjusted(1, &flags, |config| config.api.is_token_ttl_fixed = true).await;
    cluster.enable_auth().await;
    set_password(&cluster, "root", "word").await;
    let etcd = cluster.etcd(0);
    let root = etcd.with("token", &authenticate(&etcd, "root", "word").await.unwrap());
    let mut events = watch(&root).await;
    until("the login expires", async || root.put("other", "v", 0).await.is_err()).await;
    etcd.with("token", &cluster.root_token).put("ann/k", "v", 0).await.unwrap();
    assert_eq!(next(&mut events).await.unwrap().events.len(), 1);
}

#[tokio::test]
async fn a_logout_ends_one_login_and_its_streams_on_every_member() {
    let (cluster, other) = logged_in(2, &[("bcrypt-cost", "4")]).await;
    let token = authenticate(&cluster.etcd(1), "ann", "first").await.unwrap();
    let clients = [0, 1].map(|node| cluster.etcd(node).with("authorization", &format!("Bearer {token}")));
    let mut events = watch(&clients[1]).await;
    clients[0].call::<()>("lograft.v1.Auth/Logout", ()).await.unwrap();
    assert_eq!(next(&mut events).await.unwrap_err().code(), Code::Unavailable);
    for ann in &clients {
        assert_fails(ann.put("ann/k", "v", 0).await, Code::Unauthenticated, "etcdserver: invalid auth token");
    }
    cluster.etcd(1).with("token", &other).put("ann/k", "v", 0).await.unwrap();
}

#[tokio::test]
async fn a_flood_of_logins_is_shed_while_other_requests_are_served() {
    let (cluster, token) = logged_in(1, &[("request-timeout", "10m")]).await;
    let connections: Vec<_> = (0..10).map(|_| Etcd::new(cluster.nodes[0].client_port)).collect();
    let mut flood: FuturesUnordered<_> =
        connections.iter().cycle().take(600).map(|etcd| authenticate(etcd, "ann", "wrong")).collect();
    while flood.next().await.expect("some login is shed").unwrap_err().code() != Code::ResourceExhausted {}
    cluster.etcd(0).with("token", &token).put("ann/k", "v", 0).await.unwrap();
    assert_eq!(cluster.nodes[0].http("GET", "/readyz", "").await.0, 200);
}

#[tokio::test]
async fn enabling_auth_ends_a_watch_so_that_its_client_resumes_it() {
    let cluster = Cluster::start(1, &[]).await;
    let mut events = watch(&cluster.etcd(0)).await;
    cluster.enable_auth().await;
    assert_fails(next(&mut events).await, Code::Unavailable, "etcdserver: user name is empty");
}

#[tokio::test]
async fn the_last_credential_of_the_operators_cannot_be_removed() {
    let (cluster, _) = logged_in(1, &[("bcrypt-cost", "4")]).await;
    set_password(&cluster, "root", "word").await;
    let token = authenticate(&cluster.etcd(0), "root", "word").await.unwrap();
    let root = cluster.etcd(0).with("authorization", &format!("Bearer {token}"));
    let removal =
        Change::RemoveToken(v1::Token { sha256: digest(&cluster.root_token), ..Default::default() });
    root.call::<()>("lograft.v1.Auth/Change", v1::ChangeAuthRequest { change: Some(removal) }).await.unwrap();

    let request = pb::AuthUserChangePasswordRequest { name: "root".into(), ..Default::default() };
    let refused = root.call::<()>("Auth/UserChangePassword", request).await;
    assert_fails(refused, Code::InvalidArgument, "etcdserver: invalid auth management");
}

#[tokio::test]
async fn by_etcds_rules_the_keys_of_a_lease_decide_who_may_use_it() {
    let cluster = Cluster::start_adjusted(1, &[], |config| {
        config.settings.initial_permission_rules = PermissionRules::Etcd
    })
    .await;
    let ann = cluster.etcd(0).with("token", &cluster.add_user("ann", "a").await);
    let writer = cluster.etcd(0).with("token", &cluster.add_user("writer", "a").await);
    let keys = vec![v1::KeyPermission { prefix: "a".into(), write: true, ..Default::default() }];
    cluster
        .change_auth(Change::SetRole(v1::Role { name: "writer".into(), keys, ..Default::default() }))
        .await;
    cluster.enable_auth().await;
    let root = cluster.etcd(0).with("token", &cluster.root_token);
    root.grant(7, 600).await.unwrap();
    let time = |keys| pb::LeaseTimeToLiveRequest { id: 7, keys };
    ann.put("a1", "v", 7).await.unwrap();

    writer.put("a2", "v", 7).await.unwrap();
    let metadata = pb::RangeRequest { key: bytes("a2"), keys_only: true, ..Default::default() };
    assert_fails(writer.range(metadata).await, Code::PermissionDenied, DENIED);
    assert_fails(
        writer.call::<()>("Lease/LeaseTimeToLive", time(true)).await,
        Code::PermissionDenied,
        DENIED,
    );

    // Before the permitted range, at its end, and beyond.
    for foreign in ["0", "b", "c"] {
        root.put(foreign, "v", 7).await.unwrap();
        let left: pb::LeaseTimeToLiveResponse = ann.call("Lease/LeaseTimeToLive", time(false)).await.unwrap();
        assert!(left.ttl > 0);
        assert_fails(ann.put("a3", "v", 7).await, Code::PermissionDenied, DENIED);
        assert_fails(ann.revoke(7).await, Code::PermissionDenied, DENIED);
        assert_fails(ann.call::<()>("Lease/LeaseLeases", ()).await, Code::PermissionDenied, DENIED);
        root.put(foreign, "v", 0).await.unwrap();
    }
    assert_eq!(ann.call::<pb::LeaseLeasesResponse>("Lease/LeaseLeases", ()).await.unwrap().leases.len(), 1);
    ann.revoke(7).await.unwrap();
}

#[tokio::test]
async fn by_etcds_rules_roles_have_no_size_limit_before_auth_is_enabled() {
    let cluster = Cluster::start_adjusted(1, &[], |config| {
        config.settings.initial_permission_rules = PermissionRules::Etcd
    })
    .await;
    let keys: Vec<_> = (0..50)
        .map(|number| v1::KeyPermission {
            prefix: format!("{number:0500}"),
            read: true,
            ..Default::default()
        })
        .collect();
    for number in 0..12 {
        let role = v1::Role { name: format!("role{number}"), keys: keys.clone(), ..Default::default() };
        cluster.change_auth(Change::SetRole(role)).await;
    }
}
