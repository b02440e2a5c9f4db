//! Compares the derived JSON with the documents that were written by hand.

use serde_json::{to_string, to_value};

use super::tests::*;
use super::*;
use crate::documents::{self as old, auth as old_auth, lease as old_lease, txn as old_txn};

/// Compares each message, and one with nothing but a header.
macro_rules! same {
    ($as:ident, $old:expr, $type:ident $(, $message:expr)*) => {
        #[allow(clippy::needless_update)]
        for message in [v1::$type { header: HEADER, ..Default::default() } $(, $message)*] {
            assert_eq!($as(&message).unwrap(), $as(&$old(message)).unwrap());
        }
    };
}

#[test]
fn responses_are_the_same_byte_for_byte() {
    let header = HEADER;
    for kv in [kv(), binary_kv(), v1::KeyValue { value: "\"\u{0}é".into(), ..kv() }] {
        let (one, kvs) = (|| Some(kv.clone()), || vec![kv.clone(); 2]);
        same!(to_string, old::GetDoc::from, GetResponse, v1::GetResponse { header, kv: one() });
        same!(to_string, old::SetDoc::from, SetResponse, v1::SetResponse { header, prev_kv: one() });
        let deleted = v1::DeleteResponse { header, deleted: 1, prev_kv: one() };
        same!(to_string, old::DeleteDoc::from, DeleteResponse, deleted);
        let deleted = v1::DeleteRangeResponse { header, deleted: 2, prev_kvs: kvs(), more: true };
        same!(to_string, old_txn::DeleteRangeDoc::from, DeleteRangeResponse, deleted);
        let list = v1::ListResponse { header, kvs: kvs(), more: true, count: Some(0) };
        let without = old::ListDoc::new(list.clone(), false);
        assert_eq!(to_string(&keys_only(&list)).unwrap(), to_string(&without).unwrap());
        same!(to_string, |list| old::ListDoc::new(list, true), ListResponse, list);
        let time = v1::TimeToLiveResponse { header, id: 1, ttl_ms: 2, left_ms: 3, kvs: kvs(), more: true };
        same!(to_string, old_lease::TimeToLiveDoc::from, TimeToLiveResponse, time);
    }
    same!(to_string, old_txn::TxnDoc::from, TxnResponse, txn());
    same!(to_string, old::WatchDoc::from, WatchResponse, watch());
    same!(to_string, old_lease::LeaseDoc::from, GrantResponse);
    same!(to_string, old_lease::LeaseDoc::from, KeepAliveResponse);
    same!(to_string, old_lease::RevokeDoc::from, RevokeResponse);
    same!(to_string, old_lease::LeaseListDoc::from, LeaseListResponse, leases());
    same!(to_string, old::SnapshotDoc::from, SnapshotResponse);
    same!(to_string, old::TransferLeadershipDoc::from, TransferLeadershipResponse);
    same!(to_string, old_auth::AuthDoc::from, ShowAuthResponse, auth());
    same!(to_string, old_auth::ChangedDoc::from, ChangeAuthResponse);
}

#[test]
fn a_status_and_members_differ_only_in_the_order_of_their_fields() {
    let (header, leader_id, last_index) = (HEADER, 2, 9);
    same!(
        to_value,
        old::StatusDoc::from,
        StatusResponse,
        v1::StatusResponse { members: members(), ..status() }
    );
    let list = v1::MemberListResponse { header, members: members(), leader_id, last_index };
    same!(to_value, old::MemberListDoc::from, MemberListResponse, list);
    let changed = v1::MemberChangeResponse { header, members: members(), leader_id, last_index };
    same!(to_value, |changed| old::MemberChangeDoc::new(changed, None), MemberChangeResponse, changed);
}

/// The inside of objects: no field, each field with each value, and pairs of fields with some values.
fn fields(names: &str) -> Vec<String> {
    let with = |values: &str| -> Vec<String> {
        let of = |name| values.split(' ').map(move |value| format!(r#""{name}":{value}"#));
        names.split_whitespace().flat_map(of).collect()
    };
    let mut all =
        with(r#"null true false 0 7 -1 1.5 4294967296 "" "7" "YQ==" "LESS" "VERSION" [] [{}] [[]] ["a"] {}"#);
    let some = with(r#"null true 7 "YQ==" {}"#);
    all.extend(some.iter().flat_map(|one| some.iter().map(move |other| format!("{one},{other}"))));
    all.push(String::new());
    all
}

#[test]
fn the_same_transactions_are_accepted() {
    let names = "key key64 key_bytes value value64 prefix prefix64 start start64 end end64 start_after start_after64
        result version create_revision mod_revision lease if_lease if_mod_revision request_id issued_revision prev_kv
        keep_lease keep_value serializable limit keys_only count_only reverse sort min_mod_revision max_mod_revision
        min_create_revision max_create_revision compare success failure set get txn";
    let operations = ["set", "delete", "delete_range", "get", "list", "txn"];
    let mut places = operations.map(|name| format!(r#"{{"success":[{{"{name}":{{@}}}}]}}"#)).to_vec();
    places.extend(["{@}", r#"{"compare":[{@}]}"#, r#"{"failure":[{@}]}"#].map(str::to_owned));
    for fields in fields(names) {
        for place in &places {
            let json = place.replace('@', &fields);
            assert_eq!(parse_txn(&json).ok(), old_txn::TxnRequestDoc::parse(&json).ok(), "{json}");
        }
    }
}

#[test]
fn the_same_changes_of_rights_are_accepted() {
    let names = "enabled remove_role remove_user set_user name keys operator observer backup lease quota used bytes leases
        watches prefix prefix64 read write roles tokens user sha256 expires_in_s created_s expires_s";
    let places = [
        "{@}",
        r#"{"set_role":{@}}"#,
        r#"{"set_role":{"name":"a","keys":[{@}]}}"#,
        r#"{"set_role":{"name":"a","quota":{@}}}"#,
        r#"{"set_user":{@}}"#,
        r#"{"add_token":{@}}"#,
        r#"{"add_token":{"user":"a",@}}"#,
        r#"{"remove_token":{@}}"#,
    ];
    for fields in fields(names) {
        for place in places {
            let json = place.replace('@', &fields);
            let old = serde_json::from_str::<old_auth::ChangeDoc>(&json).map(v1::ChangeAuthRequest::from);
            assert_eq!(serde_json::from_str(&json).ok(), old.ok(), "{json}");
        }
    }
}
