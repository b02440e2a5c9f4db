//! Transactions.

use bytes::Bytes;
use lograft_kv::{Op, Txn};
use lograft_node::Consistency;
use lograft_node::config::limits::{LARGEST_VALUE_BYTES, MAX_LIST_BYTES};
use lograft_proto::json::parse_txn;

use super::*;

/// The last request that reaches the node.
async fn submit(json: &str) -> Result<ClientRequest, Error> {
    let api = Client::new();
    api.txn(parse_txn(json).unwrap()).await?;
    Ok(api.seen().pop().unwrap())
}

async fn written(json: &str) -> Txn {
    match submit(json).await.unwrap() {
        ClientRequest::Write(Command::Txn(txn)) => txn,
        other => panic!("{other:?}"),
    }
}

#[test]
fn an_empty_bound_or_condition_is_rejected() {
    for (json, expected) in [
        (r#"{"success":[{"delete_range":{"start":"a","end":""}}]}"#, "range start or end is empty"),
        (r#"{"success":[{"list":{"end64":""}}]}"#, "range start or end is empty"),
        (r#"{"if_lease":null}"#, "an id: a number"),
    ] {
        let error = parse_txn(json).unwrap_err();
        assert!(error.contains(expected), "{error}");
    }
}

#[tokio::test]
async fn an_invalid_transaction_is_rejected_with_an_explanation() {
    for (json, expected) in [
        (r#"{"compare":[{"version":1}]}"#, "neither a key nor a prefix"),
        (r#"{"compare":[{"key":"a","prefix":"a","version":1}]}"#, "both a key and a prefix"),
        (r#"{"compare":[{"key":"a"}]}"#, "no operand"),
        (r#"{"success":[{"txn":{"if_lease":7}}]}"#, "set them on the transaction"),
        (r#"{"success":[{"txn":{"request_id":"a"}}]}"#, "set them on the transaction"),
        (r#"{"if_lease":"0"}"#, "lease id must not be 0"),
        (r#"{"success":[{"set":{"key":"","value":"b"}}]}"#, "key is 0 bytes"),
        (r#"{"success":[{"delete_range":{}}]}"#, "no range is given"),
        (
            r#"{"success":[{"set":{"key":"a","value":"b"}},{"delete_range":{"prefix":"a"}}]}"#,
            "changes \"a\" twice",
        ),
        (r#"{"failure":[{"set":{"key":"a","value":"b"}},{"delete":{"key":"a"}}]}"#, "changes \"a\" twice"),
    ] {
        let error = error(submit(json).await);
        let reason = if expected.ends_with("twice") { Reason::DuplicateKey } else { Reason::InvalidRequest };
        assert!(error.reason == reason && error.message().contains(expected), "{error}");
    }
    let long = "x".repeat(4097);
    assert_eq!(
        reason(submit(&format!(r#"{{"success":[{{"get":{{"key":"{long}"}}}}]}}"#)).await),
        Reason::KeyTooLarge
    );
    let set = v1::SetRequest { key: "a".to_owned(), if_mod_revision: Some(1), ..Default::default() };
    let op = v1::Op { op: Some(v1::op::Op::Set(set)) };
    let txn = v1::TxnRequest { success: vec![op], ..Default::default() };
    let error = error(Client::new().txn(txn).await).to_string();
    assert!(error.contains("use the transaction's comparisons"), "{error}");
}

#[tokio::test]
async fn a_transaction_that_is_too_long_or_too_deep_is_refused() {
    let gets = |count: usize| vec![r#"{"get":{"key":"a"}}"#; count].join(",");
    let both = |operations: &str| format!(r#"{{"success":[{operations}],"failure":[{operations}]}}"#);
    let around = |inner: usize| both(&format!(r#"{{"txn":{}}}"#, both(&gets(inner))));
    let beside = |inner: usize| format!(r#"{{"success":[{},{{"txn":{}}}]}}"#, gets(99), both(&gets(inner)));
    for (longest, too_long) in
        [(both(&gets(128)), both(&gets(129))), (around(127), around(128)), (beside(28), beside(29))]
    {
        submit(&longest).await.unwrap();
        assert_eq!(reason(submit(&too_long).await), Reason::TooManyOperations);
    }
    // Each list is within its limit, so only the total can refuse these.
    let in_total = |count: usize| {
        let inner = format!(r#"{{"txn":{}}}"#, both(&gets(64)));
        both(&vec![inner; count].join(","))
    };
    submit(&in_total(63)).await.unwrap();
    assert_eq!(reason(submit(&in_total(64)).await), Reason::TooManyOperations);
    let nested = |levels: usize| {
        format!("{}{}{}", r#"{"success":[{"txn":"#.repeat(levels - 1), r#"{}"#, "}]}".repeat(levels - 1))
    };
    submit(&nested(16)).await.unwrap();
    assert_eq!(reason(submit(&nested(17)).await), Reason::TooManyOperations);
}

/// Followers would reject a larger entry, so the leader must not append it.
#[tokio::test]
async fn a_transaction_fits_into_an_entry_whatever_the_limits_of_the_node_are() {
    let value = Bytes::from(vec![0; LARGEST_VALUE_BYTES / 2]);
    let set = |key: &str| {
        let set = v1::SetRequest { key: key.to_owned(), value_bytes: value.clone(), ..Default::default() };
        v1::Op { op: Some(v1::op::Op::Set(set)) }
    };
    let limits = Limits {
        max_value_bytes: LARGEST_VALUE_BYTES,
        max_request_bytes: 2 * LARGEST_VALUE_BYTES,
        ..Limits::default()
    };
    let txn = v1::TxnRequest { success: vec![set("a"), set("b")], ..Default::default() };
    let error = error(Client::configured(limits, |_| {}).txn(txn).await);
    assert_eq!(error.reason, Reason::RequestTooLarge);
    assert_eq!(error.message(), "the transaction has 268435458 bytes, the limit is 268435456");
}

#[tokio::test]
async fn a_read_only_transaction_skips_the_log_and_is_serializable_only_if_every_read_is() {
    let consistency = async |json: &str| match submit(json).await.unwrap() {
        ClientRequest::View { consistency } => consistency,
        other => panic!("{other:?}"),
    };
    let stale = r#"{"get":{"key":"a","serializable":true}}"#;
    let fresh = r#"{"list":{"prefix":"a"}}"#;
    assert_eq!(consistency(&format!(r#"{{"success":[{stale}]}}"#)).await, Consistency::Serializable);
    assert_eq!(
        consistency(&format!(r#"{{"success":[{stale}],"failure":[{fresh}]}}"#)).await,
        Consistency::Linearizable
    );
    assert_eq!(consistency("{}").await, Consistency::Linearizable);
    written(r#"{"failure":[{"delete":{"key":"a"}}]}"#).await;
}

#[tokio::test]
async fn the_lists_of_a_transaction_share_one_page_limit() {
    let list = r#"{"list":{"limit":10}}"#;
    let txn =
        written(&format!(r#"{{"success":[{list},{list}],"failure":[{{"delete":{{"key":"a"}}}}]}}"#)).await;
    let sizes = txn.success.iter().map(|operation| match operation {
        Op::List(selection) => selection.max_bytes,
        other => panic!("{other:?}"),
    });
    let sizes: Vec<usize> = sizes.collect();
    assert_eq!(sizes, [MAX_LIST_BYTES / 2; 2]);
}

#[tokio::test]
async fn a_range_is_the_intersection_of_prefix_and_bounds() {
    let range = async |prefix: &str, start: &str, end: &str| {
        let prefix = prefix.to_owned();
        let start = start.to_owned();
        let end = end.to_owned();
        let delete = v1::DeleteRangeRequest { prefix, start, end, ..Default::default() };
        let api = Client::new();
        api.delete_range(delete).await.unwrap();
        let Some(Command::Txn(mut txn)) = api.writes().pop() else { panic!("no transaction") };
        let Some(Op::DeleteRange { range, .. }) = txn.success.pop() else { panic!("no range") };
        (range.start, range.end)
    };
    let key = |text: &'static str| Bytes::from_static(text.as_bytes());
    assert_eq!(range("a/", "", "").await, (key("a/"), Some(key("a0"))));
    assert_eq!(range("a/", "a/5", "b").await, (key("a/5"), Some(key("a0"))));
    assert_eq!(range("", "a", "").await, (key("a"), None));
    assert_eq!(range("", "", "c").await, (key(""), Some(key("c"))));
}
