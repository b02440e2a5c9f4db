use super::*;

fn list(list: v1::ListRequest) -> Result<Selection, Invalid> {
    selection(list, &Limits::default())
}

fn range(request: v1::ListRequest) -> (String, Option<String>) {
    let text = |bytes: &Bytes| String::from_utf8(bytes.to_vec()).expect("text");
    let KeyRange { start, end } = list(request).expect("within the limits").range;
    (text(&start), end.as_ref().map(text))
}

#[test]
fn a_key_is_text_or_bytes_but_not_both() {
    let limits = Limits::default();
    let bytes = Bytes::from_static(b"\xff");
    assert_eq!(key(String::new(), bytes.clone(), &limits).as_ref(), Ok(&bytes));
    assert_eq!(key("k".to_owned(), Bytes::new(), &limits), Ok(Bytes::from_static(b"k")));
    assert_eq!(key(String::new(), Bytes::new(), &limits), Err(Invalid::EmptyKey));
    let both = key("k".to_owned(), bytes, &limits).expect_err("two keys");
    assert_eq!(both.to_string(), "key and key_bytes are both given: give one of them");
}

#[test]
fn stored_bytes_come_back_as_text_if_they_are_text() {
    let stored = |value: &'static [u8]| VersionedValue {
        value: Bytes::from_static(value),
        create_revision: Revision::new(2),
        mod_revision: Revision::new(2),
        version: 1,
        lease: LeaseId::NONE,
    };
    let kv = with_key(&Bytes::from_static("ü".as_bytes()), &stored(b"\xfc"));
    assert_eq!((kv.key.as_str(), kv.key_bytes.len()), ("ü", 0));
    assert_eq!((kv.value.as_str(), &kv.value_bytes[..]), ("", &b"\xfc"[..]));
}

#[test]
fn the_next_page_begins_where_the_last_one_ended_in_either_direction() {
    let request = v1::ListRequest { prefix: "a/".into(), start_after: "a/5".into(), ..Default::default() };
    assert_eq!(range(request.clone()), ("a/5\0".into(), Some("a0".into())));
    assert_eq!(range(v1::ListRequest { reverse: true, ..request }), ("a/".into(), Some("a/5".into())));
}

#[test]
fn a_list_in_another_order_has_no_next_page() {
    let sort = v1::list_request::Sort::ModRevision.into();
    let sorted = v1::ListRequest { sort, ..Default::default() };
    assert_eq!(list(sorted.clone()).expect("a list").sort, Sort::ModRevision);
    let next = list(v1::ListRequest { start_after: "k".into(), ..sorted }).expect_err("no next page");
    assert_eq!(next.to_string(), "start_after needs a list that is sorted by key");
    let unknown = list(v1::ListRequest { sort: 9, ..Default::default() }).expect_err("a newer client");
    assert!(unknown.to_string().contains("does not know what the list is to be sorted by"), "{unknown}");
}

#[test]
fn a_bound_of_zero_is_none() {
    let request = v1::ListRequest { min_mod_revision: 5, max_create_revision: 7, ..Default::default() };
    let selection = list(request).expect("a list");
    assert_eq!(selection.modified, Revisions { min: Some(Revision::new(5)), max: None });
    assert_eq!(selection.created, Revisions { min: None, max: Some(Revision::new(7)) });
}

fn command(set: v1::SetRequest) -> Command {
    let request = set_request(v1::SetRequest { key: "k".to_owned(), ..set }, &Limits::default());
    match request.expect("a Set") {
        ClientRequest::Write(command) => command,
        other => panic!("{other:?}"),
    }
}

#[test]
fn only_a_set_that_needs_it_is_a_transaction() {
    assert!(matches!(command(v1::SetRequest::default()), Command::Set { .. }));
    let marked = v1::SetRequest { request_id: "a".to_owned(), issued_revision: 7, ..Default::default() };
    let Command::Once(once, set) = command(marked.clone()) else { panic!() };
    assert_eq!((once.id.as_str(), once.issued), ("a", Some(Revision::new(7))));
    assert!(matches!(*set, Command::Set { .. }));
    let Command::Once(_, txn) = command(v1::SetRequest { prev_kv: true, ..marked }) else { panic!() };
    assert!(matches!(*txn, Command::Txn(_)), "the response has to be remembered whole");
    assert!(matches!(command(v1::SetRequest { prev_kv: true, ..Default::default() }), Command::Txn(_)));
    let leased = v1::SetRequest { lease: 7, ..Default::default() };
    assert!(matches!(command(leased), Command::Txn(_)));
    assert!(matches!(command(v1::SetRequest { if_lease: Some(7), ..Default::default() }), Command::Txn(_)));
}

#[test]
fn what_contradicts_itself_is_refused() {
    let refused = |set: v1::SetRequest| {
        let request = set_request(v1::SetRequest { key: "k".to_owned(), ..set }, &Limits::default());
        request.expect_err("it is refused").to_string()
    };
    let both = v1::SetRequest { lease: 7, keep_lease: true, ..Default::default() };
    assert_eq!(refused(both), "lease and keep_lease are both given: give one of them");
    let both = v1::SetRequest { value: "v".to_owned(), keep_value: true, ..Default::default() };
    assert_eq!(refused(both), "a value and keep_value are both given: give one of them");
    let long = v1::SetRequest { request_id: "x".repeat(129), ..Default::default() };
    assert_eq!(refused(long), "request_id is 129 bytes, the limit is 128");
    let nameless = v1::SetRequest { issued_revision: 1, ..Default::default() };
    assert_eq!(refused(nameless), "an issued_revision needs a request_id");
    let none = v1::SetRequest { if_lease: Some(0), ..Default::default() };
    assert_eq!(refused(none), "no lease has the id 0");
}

/// Applies Sets and Deletes one after another, and returns the responses.
#[test]
fn a_condition_is_reported_alike_in_every_form() {
    let mut store = lograft_kv::Store::new();
    let mut set = |set: v1::SetRequest| {
        let asked = set.if_mod_revision;
        let request = set_request(v1::SetRequest { key: "k".to_owned(), ..set }, &Limits::default()).unwrap();
        let ClientRequest::Write(command) = &request else { panic!() };
        let outcome = store.apply_command(store.applied().next(), command);
        let header = Header {
            cluster: lograft_types::ClusterId::new(1),
            node: lograft_types::NodeId::new(1),
            term: lograft_types::Term::new(1),
            revision: outcome.revision,
        };
        let response = ClientResponse { header, body: ResponseBody::Applied(outcome), guard: None };
        set_response(response, asked)
    };
    let plain = v1::SetRequest { if_mod_revision: Some(9), ..Default::default() };
    let marked = v1::SetRequest { request_id: "a".to_owned(), prev_kv: true, ..plain.clone() };
    let said = set(plain).expect_err("there is no such key");
    assert_eq!((said.found, set(marked).expect_err("there is none")), (Some(Revision::new(0)), said));
    let first = v1::SetRequest { value: "1".to_owned(), ..Default::default() };
    assert_eq!(set(first).unwrap().prev_kv, None);
    let second = v1::SetRequest { request_id: "b".to_owned(), prev_kv: true, ..Default::default() };
    let answer = set(second.clone()).unwrap();
    assert_eq!(answer.prev_kv.as_ref().map(|kv| kv.value.as_str()), Some("1"));
    assert_eq!(set(second).unwrap(), answer, "the response to the first one, revision and all");
    let other = v1::SetRequest { request_id: "b".to_owned(), ..Default::default() };
    assert!(
        set(other).expect_err("another request").to_string().contains("another request had this request_id")
    );
    let nothing = v1::SetRequest { keep_lease: true, ..Default::default() };
    assert!(set(nothing).is_ok(), "the key exists");
}
