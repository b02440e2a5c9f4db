//! Get, Set and List.

use bytes::Bytes;
use lograft_kv::{KeyRange, Op, Revisions, Selection, Sort};
use lograft_service::Detail;
use lograft_types::Revision;

use super::*;

/// The selection that reaches the node.
async fn selection(list: v1::ListRequest) -> Selection {
    let api = Client::new();
    // Wrap the List in a write transaction, so that it reaches the node even if it needs a scan.
    let delete = v1::op::Op::Delete(v1::DeleteRequest { key: "k".to_owned(), ..Default::default() });
    let success = [v1::op::Op::List(list), delete].map(|op| v1::Op { op: Some(op) }).into();
    api.txn(v1::TxnRequest { success, ..Default::default() }).await.unwrap();
    let Some(Command::Txn(txn)) = api.writes().pop() else { panic!("no transaction") };
    let Op::List(selection) = &txn.success[0] else { panic!("{txn:?}") };
    selection.clone()
}

async fn range(request: v1::ListRequest) -> (String, Option<String>) {
    let text = |bytes: &Bytes| String::from_utf8(bytes.to_vec()).expect("text");
    let KeyRange { start, end } = selection(request).await.range;
    (text(&start), end.as_ref().map(text))
}

#[tokio::test]
async fn stored_bytes_come_back_as_text_if_they_are_text() {
    let api = Client::new();
    let key_bytes = "ü".into();
    let value_bytes = Bytes::from_static(b"\xfc");
    api.set(v1::SetRequest { key_bytes, value_bytes, ..Default::default() }).await.unwrap();
    let kv = api.get(get("ü")).await.unwrap().kv.unwrap();
    assert_eq!((kv.key.as_str(), kv.key_bytes.len()), ("ü", 0));
    assert_eq!((kv.value.as_str(), &kv.value_bytes[..]), ("", &b"\xfc"[..]));
}

#[tokio::test]
async fn the_next_page_begins_where_the_last_one_ended_in_either_direction() {
    let request = v1::ListRequest { prefix: "a/".into(), start_after: "a/5".into(), ..Default::default() };
    assert_eq!(range(request.clone()).await, ("a/5\0".into(), Some("a0".into())));
    assert_eq!(range(v1::ListRequest { reverse: true, ..request }).await, ("a/".into(), Some("a/5".into())));
}

#[tokio::test]
async fn a_list_in_another_order_has_no_next_page() {
    let sort = v1::list_request::Sort::ModRevision.into();
    let sorted = v1::ListRequest { sort, ..Default::default() };
    assert_eq!(selection(sorted.clone()).await.sort, Sort::ModRevision);
    for invalid in [
        v1::ListRequest { start_after: "k".into(), ..sorted },
        v1::ListRequest { sort: 9, ..Default::default() },
    ] {
        assert_eq!(reason(Client::new().list(invalid).await), Reason::InvalidRequest);
    }
}

#[tokio::test]
async fn a_bound_of_zero_means_unbounded() {
    let request = v1::ListRequest { min_mod_revision: 5, max_create_revision: 7, ..Default::default() };
    let selection = selection(request).await;
    assert_eq!(selection.modified, Revisions { min: Some(Revision::new(5)), max: None });
    assert_eq!(selection.created, Revisions { min: None, max: Some(Revision::new(7)) });
}

#[tokio::test]
async fn a_set_becomes_a_transaction_only_if_its_options_require_one() {
    let command = async |set| {
        let api = Client::new();
        let _ = api.set(set).await;
        api.writes().pop().unwrap()
    };
    assert!(matches!(command(set("k")).await, Command::Set { .. }));
    let marked = v1::SetRequest { request_id: "a".to_owned(), issued_revision: 7, ..set("k") };
    let Command::Idempotent(request_id, inner) = command(marked.clone()).await else { panic!() };
    assert_eq!((request_id.id.as_str(), request_id.issued), ("a", Some(Revision::new(7))));
    assert!(matches!(*inner, Command::Set { .. }));
    let Command::Idempotent(_, inner) = command(v1::SetRequest { prev_kv: true, ..marked }).await else {
        panic!()
    };
    assert!(matches!(*inner, Command::Txn(_)), "the whole response must be stored for retries");
    for set in [
        v1::SetRequest { prev_kv: true, ..set("k") },
        v1::SetRequest { lease: 7, ..set("k") },
        v1::SetRequest { if_lease: Some(7), ..set("k") },
    ] {
        assert!(matches!(command(set).await, Command::Txn(_)));
    }
}

#[tokio::test]
async fn contradictory_options_are_rejected() {
    let api = Client::new();
    for (set, cause) in [
        (set(""), "key is 0 bytes"),
        (v1::SetRequest { key_bytes: "k".into(), ..set("k") }, "key and key_bytes are both given"),
        (v1::SetRequest { lease: 7, keep_lease: true, ..set("k") }, "lease and keep_lease are both given"),
        (v1::SetRequest { keep_value: true, ..set("k") }, "a value and keep_value are both given"),
        (v1::SetRequest { request_id: "x".repeat(129), ..set("k") }, "129 bytes, the limit is 128"),
        (v1::SetRequest { issued_revision: 1, ..set("k") }, "needs a request_id"),
        (v1::SetRequest { if_lease: Some(0), ..set("k") }, "lease id must not be 0"),
    ] {
        let error = error(api.set(set).await);
        assert!(error.reason == Reason::InvalidRequest && error.message().contains(cause), "{error}");
    }
    assert_eq!(api.seen(), []);
}

#[tokio::test]
async fn a_failed_condition_has_the_same_error_with_and_without_a_request_id() {
    let api = Client::new();
    let plain = v1::SetRequest { if_mod_revision: Some(9), ..set("k") };
    let marked = v1::SetRequest { request_id: "a".to_owned(), prev_kv: true, ..plain.clone() };
    let failed = error(api.set(plain).await);
    assert_eq!(
        (failed.reason, failed.detail),
        (Reason::ConditionFailed, Some(Detail::ModRevision(Revision::new(0))))
    );
    assert_eq!(error(api.set(marked).await), failed);
    assert_eq!(api.set(set("k")).await.unwrap().prev_kv, None);
    let second =
        v1::SetRequest { request_id: "b".to_owned(), prev_kv: true, value: "w".to_owned(), ..set("k") };
    let response = api.set(second.clone()).await.unwrap();
    assert_eq!(response.prev_kv.as_ref().map(|kv| kv.value.as_str()), Some("v"));
    assert_eq!(api.set(second).await.unwrap(), response, "a retry gets the first response");
    let other = v1::SetRequest { request_id: "b".to_owned(), ..set("k") };
    assert_eq!(reason(api.set(other).await), Reason::RequestIdReused);
    api.set(v1::SetRequest { keep_lease: true, ..set("k") }).await.unwrap();
    assert_eq!(
        reason(api.set(v1::SetRequest { keep_lease: true, ..set("none") }).await),
        Reason::KeyNotFound
    );
}
