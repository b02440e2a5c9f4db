//! Clients rely on these JSON formats. Adding a field is the only compatible change.

use serde::de::DeserializeOwned;

use super::*;

const HEADER: Option<v1::Header> =
    Some(v1::Header { cluster_id: u64::MAX, node_id: 2, term: 3, revision: 4 });

/// In the expected text, these words stand for the documents of [`HEADER`], [`kv`] and [`binary_kv`].
const PARTS: [(&str, &str); 3] = [
    ("HEADER", r#""header":{"cluster_id":"18446744073709551615","node_id":"2","term":3,"revision":4}"#),
    ("TEXT", r#"{"key":"a","value":"","create_revision":1,"mod_revision":2,"version":3}"#),
    (
        "BINARY",
        r#"{"key64":"/w==","value64":"/g==","create_revision":1,"mod_revision":2,"version":3,"lease":"7"}"#,
    ),
];

#[track_caller]
fn assert_written(document: &impl Serialize, expected: &str) {
    let expected: String = expected.lines().map(str::trim_start).collect();
    let expected = PARTS.iter().fold(expected, |text, (placeholder, part)| text.replace(placeholder, part));
    assert_eq!(serde_json::to_string(document).unwrap(), expected);
}

fn kv() -> v1::KeyValue {
    v1::KeyValue { key: "a".into(), create_revision: 1, mod_revision: 2, version: 3, ..Default::default() }
}

fn binary_kv() -> v1::KeyValue {
    let key_bytes = Bytes::from_static(b"\xff");
    let value_bytes = Bytes::from_static(b"\xfe");
    v1::KeyValue { key: String::new(), key_bytes, value_bytes, lease: 7, ..kv() }
}

#[test]
fn keys_are_text_or_base64_and_absent_if_there_are_none() {
    let header = HEADER;
    assert_written(&v1::GetResponse { header, kv: None }, "{HEADER}");
    assert_written(&v1::GetResponse { header, kv: Some(kv()) }, r#"{HEADER,"kv":TEXT}"#);
    assert_written(&v1::SetResponse { header, prev_kv: None }, "{HEADER}");
    assert_written(&v1::SetResponse { header, prev_kv: Some(binary_kv()) }, r#"{HEADER,"prev_kv":BINARY}"#);
    assert_written(&v1::DeleteResponse { header, deleted: 0, prev_kv: None }, r#"{HEADER,"deleted":0}"#);
    assert_written(
        &v1::DeleteResponse { header, deleted: 1, prev_kv: Some(kv()) },
        r#"{HEADER,"deleted":1,"prev_kv":TEXT}"#,
    );
    assert_written(&v1::DeleteRangeResponse { header, ..Default::default() }, r#"{HEADER,"deleted":0}"#);
    assert_written(
        &v1::DeleteRangeResponse { header, deleted: 1, prev_kvs: vec![kv()], more: true },
        r#"{HEADER,"deleted":1,"prev_kvs":[TEXT],"more":true}"#,
    );
}

#[test]
fn a_list_has_values_unless_only_keys_were_asked_for() {
    let counted = v1::ListResponse { header: HEADER, count: Some(0), ..Default::default() };
    assert_written(&counted, r#"{HEADER,"kvs":[],"more":false,"count":0}"#);
    let list = v1::ListResponse { header: HEADER, kvs: vec![kv(), binary_kv()], more: true, count: None };
    assert_written(&list, r#"{HEADER,"kvs":[TEXT,BINARY],"more":true}"#);
    assert_written(
        &keys_only(&list),
        r#"{HEADER,"kvs":[{"key":"a","create_revision":1,"mod_revision":2,"version":3},
           {"key64":"/w==","create_revision":1,"mod_revision":2,"version":3,"lease":"7"}],"more":true}"#,
    );
}

fn txn() -> v1::TxnResponse {
    use v1::op_result::Result;
    let results = [
        Result::Set(Default::default()),
        Result::Delete(v1::DeleteResponse { header: None, deleted: 1, prev_kv: Some(kv()) }),
        Result::DeleteRange(Default::default()),
        Result::Get(v1::GetResponse { header: None, kv: Some(binary_kv()) }),
        Result::List(Default::default()),
        Result::Txn(Default::default()),
    ];
    let results = results.map(|result| v1::OpResult { result: Some(result) }).into();
    v1::TxnResponse { header: HEADER, succeeded: true, results }
}

#[test]
fn the_results_of_a_transaction_are_named_by_their_operations() {
    assert_written(
        &txn(),
        r#"{HEADER,"succeeded":true,"results":[{"set":{}},{"delete":{"deleted":1,"prev_kv":TEXT}},
           {"delete_range":{"deleted":0}},{"get":{"kv":BINARY}},{"list":{"kvs":[],"more":false}},
           {"txn":{"succeeded":false,"results":[]}}]}"#,
    );
}

fn watch() -> v1::WatchResponse {
    let events = vec![
        v1::Event { r#type: v1::event::Type::Set.into(), kv: Some(kv()), ..Default::default() },
        v1::Event {
            r#type: v1::event::Type::Delete.into(),
            kv: Some(kv()),
            prev_kv: Some(kv()),
            ..Default::default()
        },
    ];
    let position = "p".into();
    v1::WatchResponse {
        lineage_id: 0,
        ancestors: Vec::new(),
        more_prefixes: 0,
        schemas_digest: 0,
        header: HEADER,
        events,
        coalesced: true,
        complete_revision: 4,
        restart: true,
        position,
        fragment: true,
    }
}

#[test]
fn a_delete_event_has_only_a_previous_value() {
    assert_written(
        &v1::WatchResponse { header: HEADER, ..Default::default() },
        r#"{HEADER,"events":[],"complete_revision":0,"position":""}"#,
    );
    assert_written(
        &watch(),
        r#"{HEADER,"events":[{"type":"SET","kv":TEXT},
           {"type":"DELETE","kv":{"key":"a","create_revision":1,"mod_revision":2,"version":3},"prev_kv":TEXT}],
           "coalesced":true,"complete_revision":4,"restart":true,"position":"p","fragment":true}"#,
    );
}

fn leases() -> v1::LeaseListResponse {
    let lease = v1::LeaseInfo {
        id: 7,
        ttl_ms: 9,
        owner: "ann".into(),
        name: "job".into(),
        granted_s: 5,
        keys: None,
        left_ms: None,
    };
    v1::LeaseListResponse { header: HEADER, leases: vec![lease, Default::default()], more: false }
}

#[test]
fn the_id_of_a_lease_is_text() {
    let header = HEADER;
    let id = 7;
    let ttl_ms = 9;
    assert_written(
        &v1::GrantResponse { header, id, ttl_ms, ..Default::default() },
        r#"{HEADER,"id":"7","ttl_ms":9}"#,
    );
    assert_written(&v1::KeepAliveResponse { header, id, ttl_ms }, r#"{HEADER,"id":"7","ttl_ms":9}"#);
    assert_written(&v1::RevokeResponse { header, deleted: 0 }, r#"{HEADER,"deleted":0}"#);
    let time = v1::TimeToLiveResponse { header, id, ttl_ms, ..Default::default() };
    assert_written(&time, r#"{HEADER,"id":"7","ttl_ms":9,"left_ms":0}"#);
    assert_written(
        &v1::TimeToLiveResponse { kvs: vec![kv()], more: true, ..time },
        r#"{HEADER,"id":"7","ttl_ms":9,"left_ms":0,
           "kvs":[{"key":"a","create_revision":1,"mod_revision":2,"version":3}],"more":true}"#,
    );
    assert_written(
        &leases(),
        r#"{HEADER,"leases":[{"id":"7","ttl_ms":9,"owner":"ann","name":"job","granted_s":5},{"id":"0","ttl_ms":0}],
           "more":false}"#,
    );
}

fn members() -> Vec<v1::Member> {
    let waits_for = "w".into();
    let copy_urls = vec!["c".into()];
    let member = v1::Member {
        id: 2,
        incarnation: 8,
        waits_for,
        copy_urls,
        priority: Some(0),
        rejoin_times_ms: vec![5],
        rejoin_waits_for: "r".into(),
        ..Default::default()
    };
    vec![member, Default::default()]
}

#[test]
fn an_unknown_leader_is_absent() {
    let header = HEADER;
    let empty = r#"{HEADER,"members":[],"last_index":0}"#;
    assert_written(&v1::MemberListResponse { header, ..Default::default() }, empty);
    assert_written(&v1::MemberChangeResponse { header, ..Default::default() }, empty);
    let full = r#"{HEADER,"members":[
        {"id":"2","name":"","peer_urls":[],"client_urls":[],"match_index":0,"progress":"","learner":false,
         "incarnation":"8","pinned":false,"added_index":0,"feature_level":0,"data_loss_count":0,"leaving":false,
         "no_auto_promote":false,"waits_for":"w","copy_urls":["c"],"priority":0,"rejoin_times_ms":[5],
         "rejoin_waits_for":"r"},
        {"id":"0","name":"","peer_urls":[],"client_urls":[],"match_index":0,"progress":"","learner":false,
         "incarnation":"0","pinned":false,"added_index":0,"feature_level":0,"data_loss_count":0,"leaving":false,
         "no_auto_promote":false}],"leader_id":"2","last_index":9}"#;
    assert_written(&v1::MemberListResponse { header, members: members(), leader_id: 2, last_index: 9 }, full);
    assert_written(
        &v1::MemberChangeResponse { header, members: members(), leader_id: 2, last_index: 9 },
        full,
    );
    assert_written(
        &v1::TransferLeadershipResponse { header, leader_id: 2, leader: "n2".into() },
        r#"{HEADER,"leader_id":"2","leader":"n2"}"#,
    );
}

fn status() -> v1::StatusResponse {
    let latency = |stage: &str, p99_us| v1::StageLatency { stage: stage.into(), p99_us };
    let port =
        v1::PortStatus { audience: "peers".into(), tls: true, certificate_expires: 5, ..Default::default() };
    v1::StatusResponse {
        header: HEADER,
        leader_id: 2,
        ports: vec![port, Default::default()],
        latencies: vec![latency("mailbox", 1), latency("flush", 2)],
        ..Default::default()
    }
}

#[test]
fn a_status_has_its_latencies_by_stage() {
    assert_written(
        &status(),
        r#"{HEADER,"name":"","version":"","role":"","leader_id":"2","first_index":0,"last_index":0,"commit_index":0,
           "applied_index":0,"state_hash":"","members":[],"persisted_index":0,"keys":0,"log_size_bytes":0,
           "pending_requests":0,"refused_messages":0,"disk_full":false,"snapshot_index":0,"snapshot_size_bytes":0,
           "all_pinned":false,"configuration_index":0,
           "ports":[{"audience":"peers","tls":true,"certificate_expires":5},{"audience":"","tls":false}],
           "warnings":[],"leases":0,"p99_us":{"flush":2,"mailbox":1},"clock_ms":0,"disk_stuck":false,
           "feature_level":0,"finalizing":false,"starting":"","not_ready":""}"#,
    );
    let silent = v1::OtherMember { name: "n3".into(), status: None, error: "down".into() };
    assert_written(&silent, r#"{"name":"n3","error":"down"}"#);
    assert_written(
        &v1::SnapshotResponse { header: HEADER, index: 1, keys: 2, size_bytes: 3 },
        r#"{HEADER,"index":1,"keys":2,"size_bytes":3}"#,
    );
}

fn auth() -> v1::ShowAuthResponse {
    let binary =
        v1::KeyPermission { prefix_bytes: Bytes::from_static(b"\xff"), write: true, ..Default::default() };
    let quota = Some(v1::Resources { keys: 1, ..Default::default() });
    let role =
        v1::Role { name: "app".into(), keys: vec![Default::default(), binary], quota, ..Default::default() };
    let user = v1::User { name: "ann".into(), roles: vec!["app".into()], tokens: Vec::new() };
    let token = v1::Token { user: "ann".into(), sha256: "ab".into(), ..Default::default() };
    let tokens = vec![v1::Token { created_s: 1, expires_s: 2, ..token.clone() }, token];
    v1::ShowAuthResponse {
        header: HEADER,
        enabled: true,
        roles: vec![role],
        users: vec![user],
        tokens,
        ..Default::default()
    }
}

#[test]
fn roles_are_read_as_they_are_written() {
    assert_written(&v1::ChangeAuthResponse { header: HEADER }, "{HEADER}");
    assert_written(
        &auth(),
        r#"{HEADER,"enabled":true,"roles":[{"name":"app",
           "keys":[{"prefix":"","read":false,"write":false},{"prefix64":"/w==","read":false,"write":true}],
           "operator":false,"observer":false,"backup":false,"lease":false,
           "quota":{"keys":1,"bytes":0,"leases":0,"watches":0}}],
           "users":[{"name":"ann","roles":["app"],"tokens":[]}],
           "tokens":[{"user":"ann","sha256":"ab","created_s":1,"expires_s":2},{"user":"ann","sha256":"ab"}]}"#,
    );
    let role = auth().roles.remove(0);
    assert_eq!(serde_json::from_str::<v1::Role>(&serde_json::to_string(&role).unwrap()).unwrap(), role);
}

#[test]
fn a_transaction_is_read_into_its_message() {
    use v1::op::Op;
    let json = r#"{"compare":[{"key64":"/w==","result":"LESS","value":null,"lease":"7"}],"if_lease":8,
        "success":[{"set":{"key":"a","value":""}}],"failure":[{"list":{"sort":"VERSION","end":"b"}}]}"#;
    let compare = v1::Compare {
        key_bytes: Bytes::from_static(b"\xff"),
        result: v1::compare::Result::Less.into(),
        operand: Some(v1::compare::Operand::Lease(7)),
        ..Default::default()
    };
    let set = v1::SetRequest { key: "a".into(), ..Default::default() };
    let sort = v1::list_request::Sort::Version.into();
    let list = v1::ListRequest { sort, end: "b".into(), ..Default::default() };
    let expected = v1::TxnRequest {
        compare: vec![compare],
        success: vec![v1::Op { op: Some(Op::Set(set)) }],
        failure: vec![v1::Op { op: Some(Op::List(list)) }],
        if_lease: Some(8),
        ..Default::default()
    };
    assert_eq!(parse_txn(json), Ok(expected));
}

#[track_caller]
fn assert_refused<T: DeserializeOwned + fmt::Debug>(json: &str, message: &str) {
    let error = serde_json::from_str::<T>(json).expect_err(json).to_string();
    assert!(error.contains(message), "{json}: {error}");
}

#[test]
fn invalid_json_requests_are_rejected() {
    for (operation, message) in [
        (r#"{}"#, "expected one of `set`, `delete`"),
        (r#"{"put":{}}"#, "unknown variant `put`"),
        (r#"{"get":{},"list":{}}"#, "more than one op"),
        (r#"{"get":["a"]}"#, "expected an object"),
        (r#"{"get":{"key":"a","key":"b"}}"#, "duplicate field `key`"),
        (r#"{"get":{"key_bytes":"YQ=="}}"#, "unknown field `key_bytes`"),
        (r#"{"get":{"key64":"?"}}"#, "not base64"),
        (r#"{"get":{"key":null}}"#, "invalid type: null"),
        (r#"{"set":{"key":"a"}}"#, "set requires a value"),
        (r#"{"set":{"key":"a","value":null}}"#, "set requires a value"),
        (r#"{"set":{"value":"","lease":"x"}}"#, "\"x\" is not a valid id"),
        (r#"{"delete":{"if_mod_revision":1}}"#, "unknown field `if_mod_revision`"),
        (r#"{"delete_range":{"start":""}}"#, "range start or end is empty"),
        (r#"{"list":{"end64":""}}"#, "range start or end is empty"),
        (r#"{"list":{"sort":"SIZE"}}"#, "unknown enum value \"SIZE\""),
        (r#"{"txn":{"if_lease":null}}"#, "an id: a number"),
        (r#"{"txn":{"compare":[{"value":"","version":1}]}}"#, "more than one operand"),
    ] {
        assert_refused::<v1::Op>(operation, message);
    }
    assert_refused::<v1::TxnRequest>(&r#"{"success":[{"txn":"#.repeat(1000), "recursion limit");
    for (change, message) in [
        (r#"{"set_user":{}}"#, "missing field `name`"),
        (r#"{"add_token":{"sha256":"ab"}}"#, "missing field `user`"),
        (r#"{"add_token":{"user":"ann","sha256":"ab","expires_s":1}}"#, "unknown field `expires_s`"),
        (r#"{"remove_token":{"sha256":"ab","expires_in_s":1}}"#, "unknown field `expires_in_s`"),
    ] {
        assert_refused::<v1::ChangeAuthRequest>(change, message);
    }
}
