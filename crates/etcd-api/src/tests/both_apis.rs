//! State that is created through Lograft's API and used through etcd's, and the other way round.

use super::*;

#[tokio::test]
async fn a_lease_has_one_id_and_ttl_in_both_apis() {
    // etcd's TTLs are rounded down, so that a holder never overestimates one. But 0 would mean that it has expired.
    for (grant, id, ttl_ms, ttl_s) in [
        ("Lease/Grant id:7 ttl_ms:1", 7, 1, 1),
        ("Lease/Grant id:7 ttl_ms:999", 7, 999, 1),
        ("Lease/Grant id:7 ttl_ms:2999", 7, 2999, 2),
        ("POST /v1/leases?id=18446744073709551615&ttl_ms=3000", u64::MAX, 3000, 3),
        ("Lease/LeaseGrant ID:7 TTL:1", 7, 2000, 2),
        (r#"POST /v3/lease/grant {"ID":"-2","TTL":60}"#, u64::MAX - 1, 60_000, 60),
    ] {
        let signed = id.cast_signed();
        for revoke in [format!("Lease/Revoke id:{id}"), format!("Lease/LeaseRevoke ID:{signed}")] {
            let api = Client::new();
            api.run(grant).await;
            api.expect_error(&format!("Lease/Grant id:{id} ttl_ms:9000"), "AlreadyExists").await;
            api.expect_error(&format!("Lease/LeaseGrant ID:{signed} TTL:9"), "lease already exists").await;
            api.run(&format!("Kv/Set key:'a' lease:{id}")).await;
            api.run(&format!("KV/Put key:'b' lease:{signed}")).await;
            let ours = format!("id:{id}");
            let theirs = format!("ID:{signed}");
            let time = format!("{theirs} TTL:{} grantedTTL:{ttl_s}", ttl_ms / 1000);
            for (request, response) in [
                (format!("Lease/KeepAlive {ours}"), format!("{ours} ttl_ms:{ttl_ms}")),
                (format!("Lease/LeaseKeepAlive {theirs}"), format!("{theirs} TTL:{ttl_s}")),
                (format!("Lease/LeaseTimeToLive {theirs} keys:true"), format!("{time} keys:['a','b']")),
                (format!("Lease/LeaseTimeToLive {theirs}"), time),
                ("Lease/List".into(), format!("leases{{{ours} ttl_ms:{ttl_ms} keys:2}}")),
                ("Lease/LeaseLeases".into(), format!("leases{{{theirs}}}")),
                (format!("Kv/Txn if_lease:{id} compare{{key:'b' lease:{id}}}"), "succeeded:true".into()),
                (format!("KV/Txn compare{{key:'a' target:LEASE lease:{signed}}}"), "succeeded:true".into()),
            ] {
                api.expect(&request, &response).await;
            }
            api.run(&revoke).await;
            api.expect("Kv/List", "header{revision:4}").await;
            api.expect(&format!("Lease/KeepAlive {ours}"), &ours).await;
            api.expect(&format!("Lease/LeaseKeepAlive {theirs}"), &theirs).await;
            api.expect(&format!("Lease/LeaseTimeToLive {theirs}"), &format!("{theirs} TTL:-1")).await;
        }
    }
}

#[tokio::test]
async fn every_write_is_read_watched_listed_and_undone_through_both_apis() {
    const OLD: &str = "value:'old' lease:7 create_revision:2 mod_revision:2 version:1";
    // Each write, with the value and lease that it leaves; `None` if it deletes the key.
    let writes = [
        ("Kv/Set key:'k' value:'new'", Some("value:'new'")),
        ("Kv/Set key:'k' value:'new' keep_lease:true", Some("value:'new' lease:7")),
        ("Kv/Pipeline operations{set{key:'k' keep_value:true}}", Some("value:'old'")),
        ("PUT /v1/kv/k?if_mod_revision=2 new", Some("value:'new'")),
        ("KV/Put key:'k' value:'new' ignore_lease:true", Some("value:'new' lease:7")),
        ("KV/Txn success{request_put{key:'k' ignore_value:true}}", Some("value:'old'")),
        (r#"POST /v3/kv/put {"key":"aw==","value":"bmV3"}"#, Some("value:'new'")),
        ("Election/Proclaim leader{key:'k' rev:2} value:'new'", Some("value:'new' lease:7")),
        ("Kv/DeleteRange prefix:'k'", None),
        (r"KV/DeleteRange key:'\0' range_end:'\0'", None),
        ("Election/Resign leader{key:'k' rev:2}", None),
    ];
    for create in ["Kv/Set", "KV/Put"] {
        for (write, left) in writes {
            println!("{create}, then {write}");
            let api = Client::new();
            api.grant(grant(7)).await.unwrap();
            api.run(&format!("{create} key:'k' value:'old' lease:7")).await;
            let mut ours = api.open("Kv/Watch key:'k' prev_kv:true").await;
            ours.expect("complete_revision:2 position:'2'").await;
            let mut theirs = api.open("Watch/Watch create_request{key:'k' prev_kv:true}").await;
            theirs.expect("created:true").await;
            api.run(write).await;

            let new = left.map(|left| format!("{left} create_revision:2 mod_revision:3 version:2"));
            let if_set = |template: &str| new.as_ref().map(|new| template.replace("NEW", new));
            api.expect("Kv/Get key:'k'", &if_set("kv{key:'k' NEW}").unwrap_or_default()).await;
            api.expect("KV/Range key:'k'", &if_set("kvs{key:'k' NEW} count:1").unwrap_or_default()).await;
            api.expect("Kv/Get key:'k' revision:2", &format!("kv{{key:'k' {OLD}}}")).await;
            api.expect("KV/Range key:'k' revision:2", &format!("kvs{{key:'k' {OLD}}} count:1")).await;
            let event = if_set("kv{key:'k' NEW}").unwrap_or("type:DELETE kv{key:'k' mod_revision:3}".into());
            let events = format!("header{{revision:3}} events{{{event} prev_kv{{key:'k' {OLD}}}}}");
            let cause = if new.is_some() { "" } else { "cause:DELETED" };
            let with_cause = events.replace("events{", &format!("events{{{cause} "));
            ours.expect(&format!("{with_cause} complete_revision:3 position:'3'")).await;
            theirs.expect(&events).await;
            let after = if_set("after{NEW size_bytes:3}").unwrap_or_default();
            let change =
                format!("changes{{revision:3 key:'k' before{{{OLD} size_bytes:3}} {after} {cause}}}");
            api.expect("History/Changes key:'k' from_revision:2 values:true", &change).await;

            let undo = api
                .undo(v1::UndoRequest { key: "k".into(), revision: 3, ..Default::default() })
                .await
                .unwrap();
            assert_eq!(undo.map(Result::unwrap).count().await, 2);
            let counters =
                if new.is_some() { "create_revision:2 version:3" } else { "create_revision:4 version:1" };
            let prev = if_set("prev_kv{key:'k' NEW}").unwrap_or_default();
            theirs
                .expect(&format!(
                    "events{{kv{{key:'k' value:'old' lease:7 mod_revision:4 {counters}}} {prev}}}"
                ))
                .await;
        }
    }
}

#[tokio::test]
async fn binary_keys_and_values_are_the_same_in_both_apis() {
    const COUNTERS: &str = "create_revision:2 mod_revision:2 version:1";
    for write in [
        r"Kv/Set key_bytes:'\xff\0' value_bytes:'\x80'",
        r"KV/Put key:'\xff\0' value:'\x80'",
        r#"POST /v3/kv/put {"key":"/wA=","value":"gA=="}"#,
    ] {
        let api = Client::new();
        api.run(write).await;
        api.expect("Kv/List", &format!(r"kvs{{key_bytes:'\xff\0' value_bytes:'\x80' {COUNTERS}}}")).await;
        api.expect(
            r"KV/Range key:'\xff\0'",
            &format!(r"kvs{{key:'\xff\0' value:'\x80' {COUNTERS}}} count:1"),
        )
        .await;
        assert_eq!(api.open("GET /v1/kv/%FF%00").await.data().await.unwrap(), b"\x80"[..]);
    }
}

#[tokio::test]
async fn a_compaction_through_either_api_applies_to_both() {
    const COMPACTIONS: [&str; 2] = ["History/Compact revision:4", "KV/Compact revision:4"];
    for compact in COMPACTIONS {
        let api = Client::new();
        for _ in 2..=5 {
            api.set(set("k")).await.unwrap();
        }
        api.run(compact).await;
        for read in [
            "Kv/Get key:'k' revision:AT",
            "Kv/Pipeline operations{get{key:'k' revision:AT}}",
            "History/Diff key:'k' from_revision:AT",
            "History/Undo key:'k' from_revision:AT dry_run:true",
            "KV/Range key:'k' revision:AT",
            "KV/Txn success:[{request_put{key:'x'}},{request_range{key:'k' revision:AT}}]",
            "Maintenance/HashKV revision:AT",
        ] {
            api.expect_error(&read.replace("AT", "3"), "compacted").await;
            api.run(&read.replace("AT", "4")).await;
        }
        for (request, field) in
            [("History/Status", "compacted_revision:4"), ("Maintenance/HashKV", "compact_revision:4")]
        {
            let response = api.open(request).await.message().await.unwrap().to_text_format();
            assert!(response.contains(field), "{response}");
        }
        // Only a purge adds something to a compaction.
        for again in [compact, COMPACTIONS[1]] {
            api.expect_error(again, "OutOfRange").await;
        }
    }
}

#[tokio::test]
async fn the_candidates_of_both_apis_share_one_queue() {
    let api = Client::new().with_auth().await.user("root");
    api.run("Lease/LeaseGrant ID:255 TTL:60").await;
    api.run("Lease/Grant id:26 ttl_ms:60000 name:'worker'").await;
    api.run("Kv/Set key:'job/ff' value:'first' lease:255").await;
    let mut campaign = Box::pin(api.expect(
        "Election/Campaign name:'job' lease:26 value:'second'",
        "header{revision:6} leader{name:'job' key:'job/1a' rev:5 lease:26}",
    ));
    tokio::select! {
        () = &mut campaign => panic!("the campaign did not wait"),
        () = eventually(async || api.get(get("job/1a")).await.unwrap().kv.is_some()) => {}
    }
    let queue = "locks{name:'job' candidate_count:2 holder_count:1 \
                 candidates{key:'job/ff' value:'first' create_revision:4 lease:255 owner:'root'} \
                 candidates{key:'job/1a' value:'second' create_revision:5 lease:26 owner:'root' \
                 lease_name:'worker'}}";
    api.expect("Lease/Locks", queue).await;
    let mut leaders = api.open("Election/Observe name:'job'").await;
    leaders
        .expect("kv{key:'job/ff' value:'first' lease:255 create_revision:4 mod_revision:4 version:1}")
        .await;

    api.run("Lease/Revoke id:255").await;
    campaign.await;
    leaders
        .expect("kv{key:'job/1a' value:'second' lease:26 create_revision:5 mod_revision:5 version:1}")
        .await;
    // A key that is created again is another candidate.
    api.run("Kv/Delete key:'job/1a'").await;
    api.run("Kv/Set key:'job/1a' lease:26").await;
    api.expect_error("Election/Proclaim leader{key:'job/1a' rev:5}", "election: not leader").await;
    api.expect("Election/Resign leader{key:'job/1a' rev:5}", "header{revision:8}").await;
}

#[tokio::test]
async fn a_quota_counts_what_both_apis_have_created() {
    for (quota, requests) in [
        ("keys:1", ["Kv/Set key:'q/1'", "KV/Put key:'q/2'"]),
        ("leases:1", ["Lease/Grant ttl_ms:1000", "Lease/LeaseGrant TTL:5"]),
        ("watches:1", ["Kv/Watch key:'q/1'", "Watch/Watch create_request{key:'q/1'}"]),
    ] {
        let etcd_error = if quota == "watches:1" { "quota" } else { "database space exceeded" };
        for (first, second, error) in
            [(requests[0], requests[1], etcd_error), (requests[1], requests[0], "quota")]
        {
            let ann = Client::new().with_auth().await.user("ann");
            let role = format!("name:'ann' keys{{prefix:'q/' read:true write:true}} quota{{{quota}}}");
            ann.user("root").run(&format!("Auth/Change set_role{{{role}}}")).await;
            let mut held = ann.open(first).await;
            held.outcome().await.expect(first);
            ann.expect_error(second, error).await;
        }
    }
}
