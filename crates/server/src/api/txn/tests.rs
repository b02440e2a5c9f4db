use super::*;
use lograft_proto::json::parse_txn;

fn convert(json: &str) -> Result<(Txn, Consistency), Invalid> {
    let txn = txn_request(parse_txn(json).unwrap(), &Limits::default());
    txn.map(|(txn, _, consistency)| (txn, consistency))
}

fn refused(json: &str) -> String {
    convert(json).expect_err(json).to_string()
}

#[test]
fn what_an_unset_variable_leaves_is_no_bound_and_no_condition() {
    for (json, said) in [
        (r#"{"success":[{"delete_range":{"start":"a","end":""}}]}"#, "a start or an end is empty"),
        (r#"{"success":[{"list":{"end64":""}}]}"#, "a start or an end is empty"),
        (r#"{"if_lease":null}"#, "an id: a number"),
    ] {
        let error = parse_txn(json).unwrap_err();
        assert!(error.contains(said), "{error}");
    }
}

#[test]
fn what_no_node_takes_is_refused_in_words() {
    for (json, said) in [
        (r#"{"compare":[{"version":1}]}"#, "neither a key nor a prefix"),
        (r#"{"compare":[{"key":"a","prefix":"a","version":1}]}"#, "both a key and a prefix"),
        (r#"{"compare":[{"key":"a"}]}"#, "no operand"),
        (r#"{"success":[{"txn":{"if_lease":7}}]}"#, "belong to the whole transaction"),
        (r#"{"success":[{"txn":{"request_id":"a"}}]}"#, "belong to the whole transaction"),
        (r#"{"if_lease":"0"}"#, "no lease has the id 0"),
        (r#"{"success":[{"set":{"key":"","value":"b"}}]}"#, "key is 0 bytes"),
        (r#"{"success":[{"delete_range":{}}]}"#, "no range is given"),
        (
            r#"{"success":[{"set":{"key":"a","value":"b"}},{"delete_range":{"prefix":"a"}}]}"#,
            "changes \"a\" twice",
        ),
        (r#"{"failure":[{"set":{"key":"a","value":"b"}},{"delete":{"key":"a"}}]}"#, "changes \"a\" twice"),
    ] {
        let error = refused(json);
        assert!(error.contains(said), "{error}");
    }
    let long = "x".repeat(4097);
    let error = refused(&format!(r#"{{"success":[{{"get":{{"key":"{long}"}}}}]}}"#));
    assert!(error.contains("key is 4097 bytes, the limit is 4096"), "{error}");
    let set = v1::SetRequest { key: "a".to_owned(), if_mod_revision: Some(1), ..Default::default() };
    let op = v1::Op { op: Some(v1::op::Op::Set(set)) };
    let txn = v1::TxnRequest { success: vec![op], ..Default::default() };
    let error = txn_request(txn, &Limits::default()).expect_err("a condition").to_string();
    assert!(error.contains("put it into the comparisons"), "{error}");
}

#[test]
fn a_transaction_that_is_too_long_or_too_deep_is_refused() {
    let gets = |count: usize| vec![r#"{"get":{"key":"a"}}"#; count].join(",");
    assert!(convert(&format!(r#"{{"success":[{}]}}"#, gets(128))).is_ok());
    let error = refused(&format!(r#"{{"success":[{}],"failure":[{}]}}"#, gets(100), gets(29)));
    assert!(error.contains("more than 128 comparisons and operations"), "{error}");
    let nested = |levels: usize| {
        format!("{}{}{}", r#"{"success":[{"txn":"#.repeat(levels - 1), r#"{}"#, "}]}".repeat(levels - 1))
    };
    assert!(convert(&nested(4)).is_ok());
    assert!(refused(&nested(5)).contains("more than 4 levels"));
}

/// No node would take a larger entry from its leader, so the leader must not have it.
#[test]
fn pitfall_79_a_transaction_fits_into_an_entry_whatever_the_limits_of_the_node_are() {
    let value = Bytes::from(vec![0; MAX_BYTES / 2]);
    let set = |key: &str| {
        let set = v1::SetRequest { key: key.to_owned(), value_bytes: value.clone(), ..Default::default() };
        v1::Op { op: Some(v1::op::Op::Set(set)) }
    };
    let limits = Limits { max_value_bytes: MAX_BYTES, max_request_bytes: 2 * MAX_BYTES, ..Limits::default() };
    let txn = v1::TxnRequest { success: vec![set("a"), set("b")], ..Default::default() };
    let error = txn_request(txn, &limits).expect_err("two bytes too many").to_string();
    assert_eq!(error, "the transaction has 268435458 bytes, the limit is 268435456");
}

#[test]
fn what_only_reads_takes_no_entry_and_may_be_stale_only_if_every_read_may() {
    let consistency = |json: &str| {
        let (txn, consistency) = convert(json).unwrap();
        assert!(!txn.is_write());
        consistency
    };
    let stale = r#"{"get":{"key":"a","serializable":true}}"#;
    let fresh = r#"{"list":{"prefix":"a"}}"#;
    assert_eq!(consistency(&format!(r#"{{"success":[{stale}]}}"#)), Consistency::Serializable);
    assert_eq!(
        consistency(&format!(r#"{{"success":[{stale}],"failure":[{fresh}]}}"#)),
        Consistency::Linearizable
    );
    assert_eq!(consistency("{}"), Consistency::Linearizable);
    let (write, _) = convert(r#"{"failure":[{"delete":{"key":"a"}}]}"#).unwrap();
    assert!(write.is_write());
}

#[test]
fn lists_share_one_page() {
    let list = r#"{"list":{}}"#;
    let (txn, _) = convert(&format!(r#"{{"success":[{list},{list}]}}"#)).unwrap();
    let sizes = txn.success.iter().map(|operation| match operation {
        Op::List(selection) => selection.max_bytes,
        other => panic!("{other:?}"),
    });
    let sizes: Vec<usize> = sizes.collect();
    assert_eq!(sizes, [Limits::default().max_list_bytes / 2; 2]);
}

#[test]
fn a_range_is_where_prefix_and_bounds_meet() {
    let range = |prefix: &str, start: &str, end: &str| {
        let (prefix, start, end) = (prefix.to_owned(), start.to_owned(), end.to_owned());
        let delete = v1::DeleteRangeRequest { prefix, start, end, ..Default::default() };
        let Ok(Op::DeleteRange { range, .. }) = delete_range(delete, &Limits::default()) else { panic!() };
        (range.start, range.end)
    };
    let key = |text: &'static str| Bytes::from_static(text.as_bytes());
    assert_eq!(range("a/", "", ""), (key("a/"), Some(key("a0"))));
    assert_eq!(range("a/", "a/5", "b"), (key("a/5"), Some(key("a0"))));
    assert_eq!(range("", "a", ""), (key("a"), None));
    assert_eq!(range("", "", "c"), (key(""), Some(key("c"))));
}
