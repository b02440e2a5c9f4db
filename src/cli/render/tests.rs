//! Tests of the output formats: scripts read them.

use super::*;
use lograft_client::Error;

fn kv(key: &str, value: &str) -> v1::KeyValue {
    v1::KeyValue {
        key: key.to_owned(),
        value: value.to_owned(),
        create_revision: 2,
        mod_revision: 3,
        version: 2,
        ..Default::default()
    }
}

fn header_3() -> Option<v1::Header> {
    Some(v1::Header { cluster_id: 0xc, node_id: 0xa, term: 4, revision: 3 })
}

fn parse(line: impl AsRef<[u8]>) -> Value {
    let text = str::from_utf8(line.as_ref()).unwrap();
    assert_eq!(text.lines().count(), 1, "one document is one line: {text:?}");
    serde_json::from_str(text).unwrap()
}

#[test]
fn a_get_prints_the_key_line_then_the_value_line() {
    let answer = v1::GetResponse { header: header_3(), kv: Some(kv("greeting", "hello")) };
    assert_eq!(get(Format::Simple, answer.clone()), b"greeting\nhello\n");
    let document = parse(get(Format::Json, answer));
    assert_eq!(
        document,
        json!({
            "header": {"cluster_id": "12", "node_id": "10", "term": 4, "revision": 3},
            "kv": {"key": "greeting", "value": "hello", "create_revision": 2, "mod_revision": 3, "version": 2},
        })
    );
}

#[test]
fn a_missing_key_prints_nothing() {
    let answer = v1::GetResponse { header: header_3(), kv: None };
    assert_eq!(get(Format::Simple, answer.clone()), b"");
    assert_eq!(get(Format::Table, answer.clone()), b"");
    assert!(parse(get(Format::Json, answer)).get("kv").is_none());
}

#[test]
fn a_set_prints_ok_and_the_previous_value_on_request() {
    let answer = v1::SetResponse { header: header_3(), prev_kv: None };
    assert_eq!(set(Format::Simple, answer), b"OK\n");
    let answer = v1::SetResponse { header: header_3(), prev_kv: Some(kv("k", "old")) };
    assert_eq!(set(Format::Simple, answer.clone()), b"OK\nk\nold\n");
    assert_eq!(parse(set(Format::Json, answer))["prev_kv"]["value"], "old");
}

#[test]
fn a_delete_prints_a_count() {
    let answer = v1::DeleteResponse { header: header_3(), deleted: 1, prev_kv: None };
    assert_eq!(del(Format::Simple, answer.clone()), b"1\n");
    assert_eq!(parse(del(Format::Json, answer))["deleted"], 1);
}

#[test]
fn a_list_prints_key_and_value_lines_or_only_keys() {
    let kvs = vec![kv("a", "1"), kv("b", "2")];
    let answer = v1::ListResponse { header: header_3(), kvs, more: true, count: None };
    assert_eq!(list(Format::Simple, answer.clone(), false), b"a\n1\nb\n2\n");
    assert_eq!(list(Format::Simple, answer.clone(), true), b"a\nb\n");
    let document = parse(list(Format::Json, answer, true));
    assert_eq!(document["kvs"][1]["key"], "b");
    assert!(document["kvs"][1].get("value").is_none());
    assert_eq!(document["more"], true);
}

#[test]
fn binary_data_is_printed_raw_and_as_base64_in_json() {
    let bytes = |bytes: &'static [u8]| bytes::Bytes::from_static(bytes);
    let kv = v1::KeyValue { key_bytes: bytes(b"k\xff"), value_bytes: bytes(b"\0\xfe"), ..Default::default() };
    let answer = v1::GetResponse { header: header_3(), kv: Some(kv) };
    assert_eq!(get(Format::Simple, answer.clone()), b"k\xff\n\0\xfe\n");
    let document = parse(get(Format::Json, answer));
    assert_eq!((&document["kv"]["key64"], &document["kv"]["value64"]), (&json!("a/8="), &json!("AP4=")));
    assert!(document["kv"].get("key").is_none() && document["kv"].get("value").is_none());
}

#[test]
fn a_count_prints_only_the_number() {
    let answer = v1::ListResponse { header: header_3(), count: Some(0), ..Default::default() };
    assert_eq!(list(Format::Simple, answer.clone(), false), b"0\n");
    assert_eq!(parse(list(Format::Json, answer, false))["count"], 0);
}

#[test]
fn a_table_survives_control_characters() {
    let kvs = vec![kv("a", "1\n\u{1b}[2J")];
    let answer = v1::ListResponse { header: header_3(), kvs, ..Default::default() };
    let text = String::from_utf8(list(Format::Table, answer, false)).unwrap();
    assert!(text.contains(r"1\n\u{1b}[2J"), "{text}");
    assert!(text.lines().all(|line| line.starts_with(['|', '+'])), "{text}");
}

#[test]
fn a_status_names_the_leader_and_the_unreachable_endpoints() {
    let answer = v1::StatusResponse {
        header: header_3(),
        name: "n1".to_owned(),
        role: "follower".to_owned(),
        leader_id: 0xb,
        members: vec![v1::Member { id: 0xb, name: "n2".to_owned(), ..Default::default() }],
        ..Default::default()
    };
    let down = Error::BadConnection("b:2: Connection refused".into());
    let answers = [("a:1".to_owned(), Ok(answer)), ("b:2".to_owned(), Err(down))];
    let simple = status(Format::Simple, &answers);
    assert!(simple.starts_with("a:1, n1, follower, leader n2, term 4, "), "{simple}");
    assert_eq!(simple.lines().count(), 1);
    let document = parse(status(Format::Json, &answers));
    assert_eq!(document[0]["status"]["leader_id"], "11");
    assert!(document[1]["error"].as_str().unwrap().contains("Connection refused"));
    assert!(status(Format::Table, &answers).contains("| n2"));
}

#[test]
fn a_status_table_shows_a_down_node_and_a_full_disk() {
    let member = v1::Member {
        name: "n2".to_owned(),
        client_urls: vec!["http://b:2".to_owned()],
        ..Default::default()
    };
    let answer = v1::StatusResponse { disk_full: true, members: vec![member], ..Default::default() };
    let down = || Err(Error::BadConnection("b:2: Connection refused".into()));
    let answers = [("a:1".to_owned(), Ok(answer)), ("b:2".to_owned(), down()), ("c:3".to_owned(), down())];
    let table = status(Format::Table, &answers);
    let row = |endpoint: &str| table.lines().find(|row| row.contains(endpoint)).unwrap_or_default();
    assert!(row("a:1").contains("| FULL |"), "{table}");
    assert!(row("b:2").contains("| n2 ") && row("b:2").contains("| unreachable |"), "{table}");
    assert!(row("c:3").contains("| unreachable |"), "{table}");
}

#[test]
fn a_status_reports_a_member_that_has_lost_data() {
    let member = |id, data_loss_count| v1::Member {
        id,
        name: format!("n{id}"),
        data_loss_count,
        ..Default::default()
    };
    let header = |node_id| Some(v1::Header { node_id, ..Default::default() });
    let leader = v1::StatusResponse {
        header: header(1),
        members: vec![member(1, 0), member(2, 3)],
        ..Default::default()
    };
    let with_data_loss = v1::StatusResponse { header: header(2), ..Default::default() };
    let answers = [("a:1".to_owned(), Ok(leader)), ("b:2".to_owned(), Ok(with_data_loss))];
    let lines = status(Format::Simple, &answers);
    assert_eq!(lines.matches("HAS LOST DATA").count(), 1);
    assert!(lines.lines().next().is_some_and(|line| line.ends_with(", n2 HAS LOST DATA")), "{lines}");
    let table = status(Format::Table, &answers);
    let row = table.lines().find(|row| row.contains("b:2")).expect("a row for each node");
    assert!(row.contains("HAS LOST DATA"), "{table}");
    assert_eq!(table.matches("HAS LOST DATA").count(), 1);
}

#[test]
fn health_output_lists_each_endpoint_and_its_problem() {
    let down = Err(Error::BadConnection("b:2: Connection refused".into()));
    let answers = [("a:1".to_owned(), Ok(v1::HealthResponse::default())), ("b:2".to_owned(), down)];
    let expected = "a:1, healthy\nb:2, unhealthy: cannot connect: b:2: Connection refused\n";
    assert_eq!(health(Format::Simple, ("healthy", "unhealthy"), &answers), expected);
    let document = parse(health(Format::Json, ("healthy", "unhealthy"), &answers));
    assert_eq!((&document[0]["health"], &document[1]["health"]), (&json!(true), &json!(false)));
    assert!(document[1]["error"].as_str().unwrap().contains("Connection refused"));
    assert!(health(Format::Table, ("healthy", "unhealthy"), &answers).contains("| unhealthy |"));
}

fn member_list() -> v1::MemberListResponse {
    let member = |id: u64, match_index: u64, progress: &str| v1::Member {
        id,
        name: format!("n{id}"),
        peer_urls: vec![format!("http://n{id}:2380")],
        match_index,
        progress: progress.to_owned(),
        pinned: true,
        incarnation: 77,
        feature_level: 3,
        ..Default::default()
    };
    let mut learner = v1::Member { learner: true, pinned: false, ..member(3, 5, "replicate") };
    learner.client_urls = vec!["http://n3:2379".to_owned()];
    learner.waits_for = "it catches up".to_owned();
    let leaving = v1::Member { leaving: true, ..member(2, 9, "probe") };
    let members = vec![member(1, 0, ""), leaving, learner];
    v1::MemberListResponse { header: header_3(), members, leader_id: 1, last_index: 9 }
}

#[test]
fn members_are_shown_with_their_role_and_lag() {
    assert_eq!(
        members(Format::Simple, member_list()),
        "1, n1, voter, leader, peers http://n1:2380, clients unknown, pinned, level 3\n\
         2, n2, leaving, peers http://n2:2380, clients unknown, pinned, level 3, lag 0\n\
         3, n3, learner, peers http://n3:2380, clients http://n3:2379, not pinned, level 3, lag 4, no vote yet: it catches up\n"
    );
    let document = parse(members(Format::Json, member_list()));
    assert_eq!((&document["leader_id"], &document["last_index"]), (&json!("1"), &json!(9)));
    assert_eq!(document["members"][2]["learner"], true);
    assert_eq!(document["members"][2]["incarnation"], "77");
    let table = members(Format::Table, member_list());
    let cells = |name: &str| -> Vec<String> {
        let row = table.lines().find(|row| row.contains(&format!("| {name} "))).unwrap_or_default();
        row.split('|').map(|cell| cell.trim().to_owned()).filter(|cell| !cell.is_empty()).collect()
    };
    assert_eq!(cells("n1"), ["1", "n1", "voter", "*", "1", "http://n1:2380", "yes", "3"], "{table}");
    assert_eq!(
        cells("n3"),
        ["3", "n3", "learner", "1", "http://n3:2380", "http://n3:2379", "no", "3", "5", "4", "it catches up"],
        "{table}"
    );
}

#[test]
fn a_member_that_was_added_comes_with_the_command_that_starts_it() {
    let v1::MemberListResponse { header, members, leader_id, last_index } = member_list();
    let changed = v1::MemberChangeResponse { header, members, leader_id, last_index };
    let command = || Some("lograft serve --name n3".to_owned());
    assert_eq!(members_changed(Format::Simple, changed.clone(), command()), "lograft serve --name n3\n");
    let document = parse(members_changed(Format::Json, changed.clone(), command()));
    assert_eq!(
        (&document["command"], &document["leader_id"]),
        (&json!("lograft serve --name n3"), &json!("1"))
    );
    let table = members_changed(Format::Table, changed.clone(), command());
    assert!(table.ends_with("\nstart it with:\nlograft serve --name n3\n"), "{table}");
    assert_eq!(
        members_changed(Format::Simple, changed.clone(), None),
        super::members(Format::Simple, member_list())
    );
    assert!(parse(members_changed(Format::Json, changed, None)).get("command").is_none());
}

#[test]
fn members_are_shown_with_the_reason_why_a_rejoin_waits() {
    for format in [Format::Simple, Format::Table] {
        let mut list = member_list();
        list.members[2].rejoin_waits_for = "no quorum".to_owned();
        assert!(members(format, list).contains("rejoining: no quorum"));
    }
}
