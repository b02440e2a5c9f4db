//! Every change is in the audit log: for each shape of a transaction, each method, and each way in which a write ends.

use std::collections::BTreeSet;
use std::io::read_to_string;
use std::path::Path;

use lograft_service::audit::AuditLog;
use serde_json::{Value, json};
use tempfile::NamedTempFile;

use super::*;

/// Returns the lines that were appended since the last call, without their times.
pub(super) fn new_lines(log: &NamedTempFile) -> Vec<Value> {
    let parse = |line| {
        let mut line: Value = serde_json::from_str(line).unwrap();
        line.as_object_mut().unwrap().remove("time").unwrap();
        line
    };
    read_to_string(log.as_file()).unwrap().lines().map(parse).collect()
}

/// Returns a client of root at 10.0.0.7, on a node with auth enabled that is at revision 3.
async fn start(is_required: bool) -> (Client, NamedTempFile) {
    let log = NamedTempFile::new().unwrap();
    let mut root = audited(log.path(), is_required).with_auth().await.user("root");
    root.remote.address = Some([10, 0, 0, 7].into());
    new_lines(&log);
    (root, log)
}

fn covers(line: &Value, key: &str) -> bool {
    let items = |name| line[name].as_array().into_iter().flatten();
    let contains =
        |range: &Value| range[0].as_str() <= Some(key) && range[1].as_str().is_none_or(|end| key < end);
    items("keys").any(|listed| listed == key) || items("ranges").any(contains)
}

/// Returns a transaction that reaches `operations` through one level per condition. The branch that is not taken writes
/// a key too, and with `siblings`, so does each level before and after the next.
fn nested(conditions: &[bool], operations: &str, siblings: bool) -> String {
    let (holds, inner) = conditions.split_first().unwrap();
    let set = |name| format!("{{set{{key:'{name}{}'}}}}", conditions.len());
    let mut taken = match inner {
        [] => operations.to_owned(),
        _ => format!("{{txn{{{}}}}}", nested(inner, operations, siblings)),
    };
    if siblings {
        taken = format!("{},{taken},{}", set("before"), set("after"));
    }
    let (success, failure) = if *holds { (taken, set("skipped")) } else { (set("skipped"), taken) };
    format!("compare{{key:'missing' version:{}}} success:[{success}] failure:[{failure}]", u8::from(!holds))
}

/// Returns the requests that execute a transaction of Lograft's API over each transport.
fn requests(txn: &str) -> [String; 3] {
    let renamed = [
        ("{set{", "{request_put{"),
        ("{get{", "{request_range{"),
        ("{txn{", "{request_txn{"),
        ("{delete{", "{request_delete_range{"),
        ("start:'z'", r"start:'z' end:'\0'"),
        ("{delete_range{start:", "{request_delete_range{key:"),
        (" end:", " range_end:"),
    ];
    let etcd = renamed.iter().fold(txn.to_owned(), |txn, (ours, theirs)| txn.replace(ours, theirs));
    [format!("Kv/Txn {txn}"), format!("Kv/Pipeline operations{{txn{{{txn}}}}}"), format!("KV/Txn {etcd}")]
}

async fn versions(api: &Client) -> BTreeSet<(String, u64)> {
    let kvs = api.list(v1::ListRequest::default()).await.unwrap().kvs;
    kvs.into_iter().map(|kv| (kv.key, kv.mod_revision)).collect()
}

#[tokio::test]
async fn every_changed_key_of_a_generated_transaction_is_in_the_audit_log() {
    let (api, log) = start(true).await;
    // More and longer keys, and more ranges, than the line of a denial lists.
    let many =
        (0..5).map(|n| format!("{{set{{key:'{n:0300}'}}}},{{delete_range{{start:'r{n}' end:'r{n}~'}}}}"));
    let many = many.collect::<Vec<_>>().join(",");
    let operations = [
        "{set{key:'d' value:'secret'}}",
        "{get{key:'a'}},{delete{key:'d'}}",
        "{delete_range{start:'r' end:'s'}}",
        "{delete_range{start:'z'}}",
        &many,
    ];
    let paths = (1..=3)
        .flat_map(|depth| (0..1 << depth).map(move |bits| (0..depth).map(move |at| bits >> at & 1 == 1)));
    for conditions in paths.map(Vec::from_iter) {
        let txns = operations
            .iter()
            .flat_map(|each| [false, true].map(|siblings| nested(&conditions, each, siblings)));
        for request in txns.flat_map(|txn| requests(&txn)) {
            for key in ["d", "r4", "zz"] {
                api.set(set(key)).await.unwrap();
            }
            let before = versions(&api).await;
            new_lines(&log);
            api.run(&request).await;
            let after = versions(&api).await;
            let [announced, recorded] = <[Value; 2]>::try_from(new_lines(&log)).expect(&request);

            let case = format!("{request}\n{announced}\n{recorded}");
            assert_ne!(before, after, "{case}");
            for (key, _) in before.symmetric_difference(&after) {
                assert!(covers(&announced, key) && covers(&recorded, key), "{key}: {case}");
            }
            // Only the outermost branch is known afterwards.
            for untouched in ["a", "missing", &format!("skipped{}", conditions.len())] {
                assert!(!covers(&recorded, untouched), "{untouched}: {case}");
            }
            assert_eq!(recorded["revision"], api.handle().feed().present().revision.get(), "{case}");
            assert!(!format!("{announced}{recorded}").contains("secret"), "{case}");
        }
    }
}

#[tokio::test]
async fn every_method_that_changes_something_has_its_line() {
    let keys = |change, key| json!({"change": change, "keys": [key]});
    let target = |change, target| json!({"change": change, "target": target});
    let range = |start, end| json!({"change": "txn", "ranges": [[start, end]]});
    let sha256 = new_token("bob").1.sha256;
    let steps = [
        ("Lease/Grant id:7 ttl_ms:1000", target("lease grant", "7")),
        ("Lease/LeaseGrant ID:8 TTL:5", target("lease grant", "8")),
        ("Election/Campaign name:'e' lease:7", keys("txn", "e/7")),
        ("Election/Proclaim leader{key:'e/7' rev:4} value:'v'", keys("txn", "e/7")),
        ("Election/Resign leader{key:'e/7' rev:4}", keys("txn", "e/7")),
        ("Lock/Lock name:'l' lease:8", keys("txn", "l/8")),
        ("Lock/Unlock key:'l/8'", keys("delete", "l/8")),
        ("Kv/Set key:'k1' request_id:'first request of root'", keys("set", "k1")),
        ("Kv/Set key:'k2' lease:7", keys("txn", "k2")),
        (r"KV/Put key:'k\xff'", keys("set", "k\u{fffd}")),
        ("PUT /v1/kv/k3 v", keys("set", "k3")),
        (r#"POST /v3/kv/put {"key":"aw=="}"#, keys("set", "k")),
        (r#"POST /v1/txn {"success":[{"delete":{"key":"k"}}]}"#, keys("txn", "k")),
        ("Kv/DeleteRange prefix:'k' limit:1", range("k", "k2")),
        ("KV/DeleteRange key:'k' range_end:'l'", range("k", "l")),
        ("Kv/Pipeline operations{delete{key:'a'}}", keys("delete", "a")),
        ("KV/DeleteRange key:'b' prev_kv:true", keys("txn", "b")),
        ("Lease/LeaseRevoke ID:7", target("lease revoke", "7")),
        ("DELETE /v1/leases/8", target("lease revoke", "8")),
        ("History/Compact revision:2", target("compact", "2")),
        ("KV/Compact revision:3", target("compact", "3")),
        ("History/SetLimit limit_bytes:2000000", target("history limit", "2000000")),
        ("Auth/Change set_role{name:'staff'}", target("role set", "staff")),
        ("Auth/Change set_user{name:'bob'}", target("user set", "bob")),
        (
            "Auth/UserGrantRole user:'bob' role:'staff'",
            json!({"change": "user grant-role", "target": "bob", "roles": ["staff"]}),
        ),
        (
            "Auth/Change set_role{name:'staff' backup:true keys{prefix:'a' read:true}}",
            json!({"change": "role set", "target": "staff",
                "granted": [{"range": ["a", "b"], "read": true, "write": false}, "backup"]}),
        ),
        (
            "Auth/RoleGrantPermission name:'staff' perm{permType:WRITE key:'k'}",
            json!({"change": "role grant-permission", "target": "staff",
                "granted": [{"key": "k", "read": false, "write": true}]}),
        ),
        (&format!("Auth/Change add_token{{user:'bob' sha256:'{sha256}'}}"), target("token new", "bob")),
        (&format!("Auth/Change remove_token{{sha256:'{}'}}", &sha256[..12]), target("token remove", "bob")),
        (
            "Auth/Change set_rate_limit{user:'bob' requests_per_s:5}",
            json!({"change": "limit set", "target": "user bob", "requests_per_s": 5}),
        ),
        ("Auth/Change remove_rate_limit{user:'bob'}", target("limit remove", "user bob")),
        ("Auth/Change set_rules:'lograft'", target("auth rules", "lograft")),
        ("Auth/Change remove_user:'bob'", target("user remove", "bob")),
        ("Auth/Change remove_role:'staff'", target("role remove", "staff")),
        (
            "Cluster/MemberChange changes:[{add{name:'n4' peer_urls:'http://n4:1'}},{promote{member:'n3'}},\
             {remove{member:'n1'}}]",
            target("members", "add n4, promote n3, remove n1"),
        ),
        (
            "Cluster/MemberChange changes{update{member:'n2' peer_urls:'http://n2:1'}}",
            target("members", "update n2"),
        ),
    ];
    for is_required in [false, true] {
        let (api, log) = start(is_required).await;
        for (request, mut line) in steps.clone() {
            api.run(request).await;
            line["user"] = json!("root");
            line["from"] = json!("10.0.0.7");
            let mut announced = line.clone();
            announced["begins"] = json!(true);
            announced["revision"] = Value::Null;
            line["revision"] = json!(api.handle().feed().present().revision.get());
            let expected = if is_required { vec![announced, line] } else { vec![line] };
            assert_eq!(new_lines(&log), expected, "{request}");
        }
    }
}

#[tokio::test]
async fn a_request_that_changes_nothing_has_no_line() {
    let (api, log) = start(false).await;
    for (request, succeeds) in [
        ("Kv/Set key:'a' if_mod_revision:9", false),
        ("Kv/Delete key:'a' if_mod_revision:9 prev_kv:true", false),
        ("KV/Put key:'a' lease:9", false),
        ("KV/Compact revision:9", false),
        ("Auth/Change remove_user:'bob'", false),
        ("Kv/Txn success{get{key:'a'}} failure{delete{key:'a'}}", true),
        ("KV/Txn compare{key:'a' version:9} success{request_put{key:'a'}}", true),
    ] {
        assert_eq!(api.open(request).await.outcome().await.is_ok(), succeeds, "{request}");
        assert_eq!(new_lines(&log), [] as [Value; 0], "{request}");
    }
}

#[tokio::test(start_paused = true)]
async fn a_write_with_an_unknown_outcome_lists_both_branches() {
    let line =
        json!({"from": "10.0.0.7", "user": "root", "change": "txn", "keys": ["x", "y"], "revision": null});
    for request in requests("success{set{key:'x'}} failure{delete{key:'y'}}") {
        let (api, log) = start(false).await;
        let send = async || api.open(&request).await.outcome().await;
        api.script.fail_with(RequestError::NoLeader { waited_ms: 1 });
        send().await.unwrap_err();
        assert_eq!(new_lines(&log), [] as [Value; 0], "not applied: {request}");

        api.script.fail_with(RequestError::UnknownOutcome { reason: "the leader was lost".to_owned() });
        send().await.unwrap_err();
        assert_eq!(new_lines(&log), std::slice::from_ref(&line), "{request}");

        api.script.recover();
        api.script.hold_writes();
        tokio::time::timeout(Duration::from_secs(1), send()).await.expect_err("the client disconnects");
        eventually(async || new_lines(&log) == std::slice::from_ref(&line)).await;
    }
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs /dev/full")]
async fn a_backup_is_audited_and_is_refused_if_a_required_log_is_unwritable() {
    let dir = tempfile::tempdir().unwrap();
    let log = NamedTempFile::new().unwrap();
    let file = lograft_actor::testing::snapshot_file(dir.path(), 1, 1);
    let client = |path: &Path, is_required| {
        let log = Arc::new(AuditLog::open(path, is_required).unwrap());
        Client::with_file(&file, |config| config.audit_log = Some(log))
    };
    client(log.path(), false).run("Cluster/Backup").await;
    let line: serde_json::Value =
        serde_json::from_str(std::fs::read_to_string(&log).unwrap().lines().last().unwrap()).unwrap();
    assert_eq!(line["change"], "backup");
    client("/dev/full".as_ref(), true).expect_error("Cluster/Backup", "AUDIT_UNAVAILABLE").await;
}
