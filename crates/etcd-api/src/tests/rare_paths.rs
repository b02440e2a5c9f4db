//! Refusals, and requests that meet an unusual state: a restore, a lack of memory, or a change while they wait.

use lograft_node::{RequestError, WriteBlocker};
use lograft_types::Revision;
use tokio::time::timeout;

use super::*;

/// Asserts that a request is still waiting after a moment on the paused clock.
async fn assert_waits(request: impl Future) {
    assert!(timeout(Duration::from_millis(500), request).await.is_err(), "the request has ended");
}

#[tokio::test]
async fn a_refused_request_names_its_cause_and_changes_nothing() {
    let root = Client::new().with_auth().await.user("root");
    let (secret, own) = new_token("root");
    let add_token = |user, sha256: &str| format!("Auth/Change add_token{{user:'{user}' sha256:'{sha256}'}}");
    for sha256 in [&own.sha256, &format!("{:064}", 1), &format!("{:064}", 2)] {
        root.run(&add_token("root", sha256)).await;
    }
    let root = root.bearer(&secret);
    let before = root.show_auth(v1::ShowAuthRequest {}).await.unwrap();
    for (request, cause) in [
        ("Auth/Change", "the auth change is missing"),
        ("Auth/Change set_user{name:'ann' tokens:'00'}", "use add_token"),
        ("Auth/Change remove_token{sha256:'000000000000'}", "ambiguous token digest prefix"),
        ("Auth/Change remove_token{user:'ann' sha256:'000000000000'}", "TOKEN_NOT_FOUND"),
        (&format!("Auth/Change remove_token{{sha256:'{}'}}", own.sha256), "WOULD_LOCK_OUT"),
        ("Auth/Change set_user{name:'root' roles:'ann'}", "WOULD_LOCK_OUT"),
        (&add_token("ann", &own.sha256), "TOKEN_EXISTS"),
        ("Cluster/MemberChange changes{}", "unknown membership change"),
        ("Kv/Tree start:'a' start_after:'a'", "both given"),
        ("Kv/Txn success{}", "operation is empty"),
        ("Kv/Txn success{delete_range{prefix:'a' limit:1}}", "does not support limit"),
        ("Kv/Txn compare{key:'a' result:9 version:1}", "unknown result 9"),
        (r"Kv/Set key:'a' request_id:'a request id with \0'", "NUL byte"),
        ("KV/Txn compare{key:'a' target:9}", "unknown result or target"),
        ("KV/Txn success{}", "etcdserver: key not found"),
        (r#"POST /v3/kv/txn {"success":{}}"#, "a list"),
        (r#"POST /v1/auth {"set_rules":"other"}"#, "use lograft or etcd"),
        ("Lock/Unlock", "key is not provided"),
        ("Election/Resign leader{}", "key is not provided"),
        ("Election/Proclaim", "field must be provided"),
        ("Maintenance/Alarm action:9", "unknown action"),
        ("Maintenance/HashKV revision:4", "future revision"),
    ] {
        root.expect_error(request, cause).await;
    }
    let txn = r#"POST /v1/txn {"request_id":"the id in the document","success":[{"delete":{"key":"a"}}]}"#;
    let refused = root.open_with(txn, &[("idempotency-key", "the-id-in-the-header")]).await.outcome().await;
    assert!(refused.unwrap_err().contains("differ: give one of them"));
    assert_eq!(root.show_auth(v1::ShowAuthRequest {}).await.unwrap(), before);
}

#[tokio::test]
async fn a_lease_gives_its_owner_no_access_to_the_keys_of_another_user() {
    let ann = Client::new().with_auth().await.user("ann");
    let root = ann.user("root");
    ann.grant(grant(7)).await.unwrap();
    root.run("Kv/Set key:'b' lease:7").await;
    for may_grant in [true, false] {
        root.run(&format!("Auth/Change set_role{{name:'ann' lease:{may_grant}}}")).await;
        for request in [
            "Lease/Revoke id:7",
            "Lease/KeepAlive id:7",
            "Lease/TimeToLive id:7 keys:true",
            "Lease/LeaseRevoke ID:7",
            "Lease/LeaseKeepAlive ID:7",
            "Lease/LeaseTimeToLive ID:7 keys:true",
        ] {
            ann.expect_error(request, "PermissionDenied").await;
        }
        ann.expect("Lease/LeaseTimeToLive ID:7", "ID:7 TTL:1 grantedTTL:1").await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_write_that_is_in_flight_while_auth_is_enabled_is_authorized_again() {
    for (user, lease, expected) in [
        ("root", 0, Ok(())),
        ("root", 9, Err(Reason::LeaseExpired)),
        ("ann", 0, Err(Reason::PermissionDenied)),
        ("mal", 0, Err(Reason::Unauthenticated)),
    ] {
        let api = Client::new().with_users().await.user(user);
        api.script.hold_writes();
        let mut enable = Box::pin(api.apply_as_root(AccessChange::Enable));
        let mut write = Box::pin(api.set(v1::SetRequest { lease, ..set("k") }));
        assert_waits(&mut enable).await;
        assert_waits(&mut write).await;
        api.script.release();
        assert_eq!(write.await.map(drop).map_err(|error| error.reason), expected, "{user}");
        assert_eq!(api.user("root").get(get("k")).await.unwrap().kv.is_some(), expected.is_ok());
    }
}

#[tokio::test]
async fn no_period_ends_at_a_revision_that_a_restore_has_skipped() {
    let api = Client::new().with_users().await;
    api.apply(Command::Bump { revision: Revision::new(100), ages_keys: false }).await;
    for method in ["Changes", "Diff", "Undo"] {
        let request = |to| format!("History/{method} key:'b' from_revision:2 to_revision:{to}");
        api.expect_error(&request(50), "revision 50 was skipped by a restore").await;
        api.run(&request(3)).await;
    }
}

#[tokio::test(start_paused = true)]
async fn a_watch_that_waits_for_memory_loses_no_event() {
    // The paused clock would not wait for the thread that reads a larger value.
    const VALUE_BYTES: usize = 50_000;
    // A response keeps its memory until it is written to a socket, or here until its exchange is dropped.
    for (request, empty_responses) in [
        ("Kv/Watch key:'k' from_revision:2", 0),
        ("Kv/Watch key:'k' initial:true", 0),
        ("Watch/Watch create_request{key:'k' start_revision:2}", 1),
    ] {
        let limits = Limits { max_pending_bytes: 4 << 20, ..Limits::default() };
        let api = Client::configured(limits, |_| {});
        api.set(v1::SetRequest { value: "v".repeat(VALUE_BYTES), ..set("k") }).await.unwrap();
        let mut unwritten = Vec::new();
        let mut waiting = loop {
            let mut watch = api.open(request).await;
            for _ in 0..empty_responses {
                watch.message().await.unwrap();
            }
            let Ok(response) = timeout(Duration::from_secs(1), watch.message()).await else { break watch };
            assert!(response.unwrap().has_field_by_name("events"), "{request}");
            unwritten.push(watch);
            assert!(
                unwritten.len() * VALUE_BYTES <= 2 * limits.max_pending_bytes,
                "{request}: no watch waits"
            );
        };
        drop(unwritten);
        assert!(waiting.message().await.unwrap().has_field_by_name("events"), "{request}");
    }
}

#[tokio::test]
async fn the_failures_of_a_node_have_the_codes_and_texts_on_which_etcd_clients_retry() {
    const RESEND: &str = "there is no connection available";
    let unknown = RequestError::UnknownOutcome { reason: "the leader was lost".to_owned() };
    let overloaded = RequestError::Overloaded { what: "max-pending-requests", limit: 1 };
    let api = Client::new().with_users().await;
    api.grant(grant(7)).await.unwrap();
    for (failure, write_error) in [
        (RequestError::ShuttingDown, format!("Unavailable {RESEND}")),
        (RequestError::Replaced, format!("Unavailable {RESEND}")),
        (unknown, "Unavailable etcdserver: request timed out".to_owned()),
        (overloaded, "ResourceExhausted etcdserver: too many requests".to_owned()),
    ] {
        api.script.fail_with(failure);
        for write in [
            "KV/Put key:'a'",
            "KV/DeleteRange key:'a'",
            "KV/Txn failure{request_put{key:'a'}}",
            "KV/Compact revision:2",
            "Lease/LeaseGrant TTL:5",
            "Lease/LeaseRevoke ID:7",
            "Lock/Unlock key:'a'",
            "Election/Resign leader{key:'a'}",
        ] {
            api.expect_error(write, &write_error).await;
        }
        // A client resumes a stream only after UNAVAILABLE.
        api.expect_error("Lease/LeaseKeepAlive ID:7", "Unavailable").await;
    }
}

#[tokio::test]
async fn a_refused_etcd_watch_leaves_the_others_on_its_stream_alone() {
    let api = Client::new();
    let mut stream = api.open("Watch/Watch create_request{key:'k' watch_id:1}").await;
    stream.expect("created:true watch_id:1").await;
    for (options, reason) in [
        ("start_revision:-1", "etcdserver: mvcc: required revision has been compacted"),
        ("range_end:'a'", "mvcc: watcher range is empty"),
        ("watch_id:1", "mvcc: duplicate watch ID provided on the WatchStream"),
    ] {
        stream.send(&format!("create_request{{key:'other' {options}}}"));
        stream.expect(&format!("watch_id:-1 created:true canceled:true cancel_reason:'{reason}'")).await;
    }
    // The server skips the id that the client has chosen.
    for id in [0, 2] {
        stream.send("create_request{key:'other'}");
        stream.expect(&format!("created:true watch_id:{id}")).await;
    }
    api.run("KV/Put key:'k'").await;
    stream.expect("watch_id:1 events{kv{key:'k' create_revision:2 mod_revision:2 version:1}}").await;
}

#[tokio::test]
async fn the_nospace_alarm_is_listed_only_while_a_full_disk_blocks_writes() {
    let api = Client::new();
    let nospace = "alarms{memberID:0xab alarm:NOSPACE}";
    for (blocker, alarms) in [
        (WriteBlocker::DiskFull, nospace),
        (WriteBlocker::QuorumDiskFull { nodes: "n2".to_owned() }, nospace),
        (WriteBlocker::MemoryFull, nospace),
        (WriteBlocker::DiskStuck, ""),
    ] {
        api.script.report_write_blockers(vec![blocker]);
        for (request, expected) in [
            ("alarm:NONE", alarms),
            ("alarm:NOSPACE", alarms),
            ("alarm:CORRUPT", ""),
            ("action:DEACTIVATE", ""),
        ] {
            api.expect(&format!("Maintenance/Alarm {request}"), expected).await;
        }
    }
}

#[tokio::test]
async fn an_overloaded_node_responds_with_429_over_http_and_the_gateway() {
    let api = Client::new();
    api.script.fail_with(RequestError::Overloaded { what: "max-pending-requests", limit: 1 });
    for request in ["PUT /v1/kv/a value", r#"POST /v3/kv/put {"key":"YQ=="}"#] {
        assert_eq!(api.open(request).await.http_status(), 429, "{request}");
    }
}

#[tokio::test]
async fn the_gateway_takes_a_request_that_needs_a_preflight_with_the_host_of_a_proxy() {
    let client = Client::new();
    for (content_type, status) in [("application/json", 200), ("text/plain", 403)] {
        let headers =
            [("origin", "http://10.0.0.9"), ("host", "lograft_http"), ("content-type", content_type)];
        assert_eq!(client.open_with("POST /v3/kv/txn {}", &headers).await.http_status(), status);
    }
}
