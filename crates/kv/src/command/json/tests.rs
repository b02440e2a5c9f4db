use base64::Engine as _;
use proptest::prelude::*;

use super::time::{MAX_TIME_BYTES, split_time, with_time};
use super::*;
use crate::text::BASE64;

fn set(key: &[u8], value: &[u8], if_mod_revision: Option<u64>) -> Command {
    Command::Set {
        key: Bytes::copy_from_slice(key),
        value: Bytes::copy_from_slice(value),
        if_mod_revision: if_mod_revision.map(Revision::new),
    }
}

fn delete(key: &[u8], if_mod_revision: Option<u64>) -> Command {
    Command::Delete { key: Bytes::copy_from_slice(key), if_mod_revision: if_mod_revision.map(Revision::new) }
}

fn malformed_reason(json: &str) -> String {
    match Command::decode(json.as_bytes()) {
        Err(CommandError::Malformed { reason }) => reason,
        other => panic!("{json}: {other:?}"),
    }
}

#[test]
fn a_command_encodes_as_one_object_with_a_fixed_field_order() {
    let cases: [(Command, &str); 18] = [
        (Command::Noop, r#"{"command":"NOOP"}"#),
        (Command::CompactTombstones { through: Revision::new(0) }, r#"{"command":"FORGET","revision":0}"#),
        (set(b"greeting", b"hello", None), r#"{"command":"SET","key":"greeting","value":"hello"}"#),
        (set(b"a", b"", Some(0)), r#"{"command":"SET","key":"a","value":"","if_mod_revision":0}"#),
        (delete(b"a/b", None), r#"{"command":"DELETE","key":"a/b"}"#),
        (Command::ExpireRequests { through_s: 7 }, r#"{"command":"FORGET_REQUESTS","deadline_s":7}"#),
        (Command::CompactTombstones { through: Revision::new(7) }, r#"{"command":"FORGET","revision":7}"#),
        (
            Command::Compact { revision: Revision::new(7), purge: false },
            r#"{"command":"COMPACT","revision":7}"#,
        ),
        (
            Command::Compact { revision: Revision::new(7), purge: true },
            r#"{"command":"COMPACT","revision":7,"purge":true}"#,
        ),
        (Command::LimitHistory { limit_bytes: 900 }, r#"{"command":"HISTORY","limit_bytes":900}"#),
        (
            Command::Bump { revision: Revision::new(70), ages_keys: false },
            r#"{"command":"BUMP","revision":70}"#,
        ),
        (
            delete(b"a", Some(u64::MAX)),
            r#"{"command":"DELETE","key":"a","if_mod_revision":18446744073709551615}"#,
        ),
        (
            set(b"k", "é ☃ \u{1f600} \u{7f}".as_bytes(), None),
            "{\"command\":\"SET\",\"key\":\"k\",\"value\":\"é ☃ 😀 \u{7f}\"}",
        ),
        (set(b"k", b"a \"b\"\n of text", None), r#"{"command":"SET","key":"k","value":"a \"b\"\n of text"}"#),
        // A control character without a short escape takes six bytes; in a long text that is still shorter than
        // base64.
        (
            set(b"k", b"a long text with one \x1f", None),
            r#"{"command":"SET","key":"k","value":"a long text with one \u001f"}"#,
        ),
        // Escaping these bytes would be longer than base64.
        (set(b"k", b"\0\0\0", None), r#"{"command":"SET","key":"k","value64":"AAAA"}"#),
        (set(b"\\\\\\", b"v", None), r#"{"command":"SET","key64":"XFxc","value":"v"}"#),
        // Not UTF-8.
        (set(b"\xff\x00", b"\xc0\x80", None), r#"{"command":"SET","key64":"/wA=","value64":"wIA="}"#),
    ];
    for (command, json) in cases {
        assert_eq!(std::str::from_utf8(&command.encode()), Ok(json));
        assert_eq!(Command::decode(json.as_bytes()), Ok(command), "{json}");
    }
}

#[test]
fn the_time_is_the_last_field_and_replaces_an_earlier_one() {
    let bare = set(b"k", b"v", None).encode();
    let timed = with_time(&bare, 1_798_761_600_000);
    assert_eq!(timed, r#"{"command":"SET","key":"k","value":"v","time_ms":1798761600000}"#);
    assert_eq!(Command::decode(&timed), Ok(set(b"k", b"v", None)));
    assert_eq!(split_time(&with_time(&timed, 7)), (bare[..].into(), 7));
    assert_eq!(with_time(&bare, u64::MAX).len(), bare.len() + MAX_TIME_BYTES);
    assert_eq!(with_time(&[&bare[..], b" \n"].concat(), 7), with_time(&bare, 7));
}

#[test]
fn a_time_in_a_value_or_in_another_position_is_not_the_time_of_the_entry() {
    let lookalike = set(b"k", br#"a long text that ends like an entry,"time_ms":7}"#, None).encode();
    assert_eq!(split_time(&lookalike), (lookalike[..].into(), 0));
    for end in [
        r#""time_ms":7,"value":"v"}"#,
        r#""value":"v","time_ms":7,"time_ms":8}"#,
        r#""value":"v","time_ms":-7}"#,
    ] {
        let json = format!(r#"{{"command":"SET","key":"k",{end}"#);
        assert!(Command::decode(json.as_bytes()).is_err(), "{json}");
    }
}

#[test]
fn binary_values_follow_the_json_in_the_order_of_their_operations() {
    let value = |byte| [&[byte; raw::MIN_RAW_BYTES][..], br#","time_ms":7}"#].concat();
    let put = |key| format!(r#"{{"command":"SET","key":"{key}","value_bytes":77}}"#);
    let txn = |success, failure| {
        format!(r#"{{"command":"TXN","compare":[],"success":[{success}],"failure":[{failure}]}}"#)
    };
    for (json, values) in [(put("a"), &[0][..]), (txn(txn(put("a"), put("b")), put("c")), &[0xff, 0, 0xfe])] {
        let mut entry: Vec<u8> = json.bytes().chain([0]).collect();
        values.iter().for_each(|byte| raw::stuff(&value(*byte), &mut entry));
        let inline = values.iter().fold(json, |json, byte| {
            json.replacen(r#"_bytes":77"#, &format!(r#"64":"{}""#, BASE64.encode(value(*byte))), 1)
        });
        let command = Command::decode(inline.as_bytes()).unwrap();
        assert_eq!(command.encode(), entry);
        let timed = with_time(&entry, 9);
        assert_eq!((time::time_of(&entry), time::time_of(&timed)), (None, Some(9)));
        assert_eq!(Command::decode(&timed), Ok(command));
        assert_eq!(*raw::entry_as_json(&timed), with_time(inline.as_bytes(), 9));
    }
}

#[test]
fn no_value_puts_a_nul_into_the_log_where_it_could_pass_for_a_record() {
    for (run, end) in (0..520).flat_map(|run| [(run, 0), (run, 1), (run, 2)]) {
        let value = [vec![0; 64], vec![0xff; run], vec![0; end]].concat();
        let command = set(b"k", &value, None);
        let limit = Command::max_encoded_bytes(1, value.len());
        let entry = command.encode();
        assert!(!raw::split(&entry).1[1..].contains(&0) && entry.len() <= limit);
        assert_eq!(Command::decode(&entry), Ok(command));
    }
}

#[test]
fn raw_bytes_must_match_the_fields_that_announce_them() {
    let decode =
        |fields, raw| Command::decode(format!(r#"{{"key":"k","command":{fields}}}{raw}"#).as_bytes());
    assert_eq!(decode(r#""SET","value_bytes":5"#, "\0\x03ab\x01\x02c"), Ok(set(b"k", b"ab\0\0c", None)));
    for (fields, raw) in [
        (r#""SET","value_bytes":2"#, ""),
        (r#""SET","value_bytes":2"#, "\0\x03a"),
        (r#""SET","value_bytes":2"#, "\0\x03abc"),
        (r#""SET","value_bytes":2"#, "\0\x04abc"),
        (r#""SET","value_bytes":1"#, "\0\0"),
        (r#""SET","value_bytes":18446744073709551615"#, "\0\x02a"),
        (r#""SET","value":"v","value_bytes":1"#, "\0\x02a"),
        (r#""SET","value":"v""#, "\0"),
        (r#""DELETE","value_bytes":1"#, "\0\x02a"),
    ] {
        assert!(decode(fields, raw).is_err(), "{fields} {raw:?}");
    }
}

#[test]
fn a_request_id_tells_raw_values_apart() {
    let mut store = crate::Store::new();
    let mut send = |byte, issued: Option<u64>| {
        let id = RequestId { id: "r".to_owned(), issued: issued.map(Revision::new) };
        let command = Command::Idempotent(id, Box::new(set(b"k", &[byte; 100], None)));
        store.apply_command(store.applied().next(), &command)
    };
    assert_eq!(send(0xff, None), send(0xff, Some(1)));
    assert_eq!(send(0xfe, None).effect, crate::Effect::Refused(crate::Refusal::OtherRequest));
}

#[test]
fn a_retry_may_have_another_result_limit_or_none() {
    let mut store = crate::Store::new();
    store.apply_command(store.applied().next(), &Command::Upgrade { feature_level: 4 });
    let mut send = |large_result_bytes| {
        let id = RequestId { id: "r".to_owned(), issued: Some(Revision::new(1)) };
        let lease = crate::Attachment::None;
        let success = vec![crate::Op::Set {
            key: "k".into(),
            value: Some("v".into()),
            lease,
            value_type: None,
            prev_kv: true,
        }];
        let txn = Command::Txn(Txn { success, large_result_bytes, ..Txn::default() });
        store.apply_command(store.applied().next(), &Command::Idempotent(id, Box::new(txn)))
    };
    let first = send(None);
    assert_eq!(first.revision, Revision::new(2));
    assert_eq!(send(Some(1000)), first);
    assert_eq!(send(Some(2000)), first);
}

#[test]
fn every_byte_of_text_survives() {
    // Long enough that the escaped text is shorter than base64.
    for byte in 0..128_u8 {
        let text = [b"thirty bytes of ordinary text: ", &[byte][..]].concat();
        let json = set(&text, &text, None).encode();
        assert!(
            std::str::from_utf8(&json).is_ok_and(|json| !json.contains("64")),
            "{byte} is written as text"
        );
        assert_eq!(Command::decode(&json), Ok(set(&text, &text, None)), "{byte}");
    }
}

#[test]
fn decoding_accepts_any_field_order_whitespace_and_escapes() {
    let cases: [(&str, Command); 6] = [
        (" {\n\"value\" : \"v\", \"key\":\"k\",\t\"command\":\"SET\" }\n", set(b"k", b"v", None)),
        (
            r#"{"command":"S\u0045T","key":"\u0000\/","value":"\ud83d\ude00"}"#,
            set(b"\0/", "😀".as_bytes(), None),
        ),
        // Text may also be given as base64.
        (r#"{"command":"DELETE","key64":"aw=="}"#, delete(b"k", None)),
        (r#"{"command":"SET","key":"k","value64":""}"#, set(b"k", b"", None)),
        (r#"{"command":"SET","key":"k","value":"v","if_mod_revision":null}"#, set(b"k", b"v", None)),
        (r#"{"command":"DELETE","key":"k","value":null}"#, delete(b"k", None)),
    ];
    for (json, command) in cases {
        assert_eq!(Command::decode(json.as_bytes()), Ok(command), "{json}");
    }
}

#[test]
fn an_unknown_command_is_reported_as_such_whatever_its_fields() {
    for json in [
        r#"{"command":"CAS","key":"k","value":"v"}"#,
        r#"{"command":"CAS","key":"k","lease":7}"#,
        r#"{"lease":{"id":[1,2]},"command":"CAS"}"#,
        r#"{"command":"CAS","key":7}"#,
    ] {
        let error = Command::decode(json.as_bytes());
        assert_eq!(error, Err(CommandError::Unknown { name: "CAS".to_owned() }), "{json}");
    }
    for name in ["", "set", "SET ", "S\0ET", "ＳＥＴ"] {
        let json = serde_json::json!({"command": name, "key": "k", "value": "v"}).to_string();
        let error = Command::decode(json.as_bytes());
        assert_eq!(error, Err(CommandError::Unknown { name: name.to_owned() }), "{name:?}");
    }
}

#[test]
fn decode_errors_name_the_problem() {
    for (json, reason) in [
        (r#"{"command":"SET","value":"v"}"#, "missing field `key`"),
        (r#"{"command":"SET","key":"k"}"#, "missing field `value`"),
        (r#"{"command":"DELETE"}"#, "missing field `key`"),
        (r#"{"command":"DELETE","key":"k","value64":""}"#, "unexpected field `value64`"),
        (r#"{"command":"SET","key":"k","key64":"aw==","value":"v"}"#, "unexpected field `key64`"),
        (r#"{"command":"SET","key":"k","value":"v","value64":"dg=="}"#, "unexpected field `value64`"),
        (r#"{"command":"SET","key":"k","value":"v","lease":7}"#, "unexpected field `lease`"),
        (r#"{"command":"SET","key":"","value":"v"}"#, "the key is empty"),
        (r#"{"command":"DELETE","key64":""}"#, "the key is empty"),
        (r#"{"command":"DELETE","key":null,"key64":null}"#, "missing field `key`"),
        (r#"{"command":"TXN"}"#, "missing field `compare`"),
    ] {
        assert_eq!(malformed_reason(json), reason, "{json}");
    }
}

#[test]
fn a_transaction_has_the_field_order_on_which_request_digests_depend() {
    let json = concat!(
        r#"{"command":"TXN","#,
        r#""compare":[{"key":"a","result":"EQUAL","mod_revision":7},"#,
        r#"{"start":"b/","end64":"/w==","result":"NOT_EQUAL","value":"v"}],"#,
        r#""success":[{"command":"SET","key":"a","value":"1","lease":7,"prev_kv":true},"#,
        r#"{"command":"SET","key":"c","keep_value":true,"keep_lease":true},"#,
        r#"{"command":"DELETE_RANGE","start":"b/","end":"b0","prev_kv":true}],"#,
        r#""failure":[{"command":"GET","key":"a"},{"command":"TXN","compare":[],"success":[],"failure":[]},"#,
        r#"{"command":"LIST","start":"a","end":"b","limit":1,"max_bytes":2,"min_create_revision":3,"#,
        r#""max_create_revision":4,"min_mod_revision":5,"max_mod_revision":6,"revision":7,"#,
        r#""sort":"CREATE_REVISION","reverse":true,"keys_only":true,"count_only":true,"complete":true}],"#,
        r#""if_lease":7,"request_id":"r","issued_revision":9,"user":"ann","large":1000}"#,
    );
    assert_eq!(Command::decode(json.as_bytes()).unwrap().encode(), json);
}

#[test]
fn transaction_decode_errors_name_the_problem() {
    let reason = |compare: &str, success: &str| {
        malformed_reason(&format!(
            r#"{{"command":"TXN","compare":[{compare}],"success":[{success}],"failure":[]}}"#
        ))
    };
    for (operation, part) in [
        (r#"{"command":"GET","key":"a","value":"b"}"#, "unexpected field `value`"),
        (r#"{"command":"SET","key":"a","value":"b","limit":1}"#, "unexpected field `limit`"),
        (r#"{"command":"SET","key":"a","value":"b","keep_value":true}"#, "unexpected field `keep_value`"),
        (r#"{"command":"SET","key":"a","value":"b","lease":7,"ttl_ms":1}"#, "unexpected field `lease`"),
        (r#"{"command":"SET","key":"a","value":"b","user":"root"}"#, "unexpected field `user`"),
        (r#"{"command":"DELETE","key":"a","if_mod_revision":1}"#, "unexpected field `if_mod_revision`"),
        (r#"{"command":"TXN","compare":[],"success":[],"failure":[],"large":1}"#, "unexpected field `large`"),
        (r#"{"command":"GET","key":""}"#, "the key is empty"),
        (r#"{"command":"CAS"}"#, "unknown variant `CAS`"),
        (r#"{"command":"LIST","start":"a"}"#, "missing field `limit`"),
    ] {
        assert!(reason("", operation).contains(part), "{operation}");
    }
    for (compare, part) in [
        (r#"{"key":"a","start":"a","result":"EQUAL","version":1}"#, "unexpected field `key`"),
        (r#"{"key":"a","end":"b","result":"EQUAL","version":1}"#, "unexpected field `end`"),
        (r#"{"end":"b","result":"EQUAL","version":1}"#, "missing field `key`"),
        (r#"{"key":"a","result":"SAME","version":1}"#, "unknown variant `SAME`"),
        (r#"{"key":"a","version":1}"#, "missing field `result`"),
        (r#"{"key":"a","result":"EQUAL"}"#, "missing field `value`"),
        (r#"{"key":"a","result":"EQUAL","version":1,"value":""}"#, "unexpected field `version`"),
    ] {
        assert!(reason(compare, "").contains(part), "{compare}");
    }
}

#[test]
fn a_too_deeply_nested_transaction_is_refused() {
    let json = r#"{"command":"TXN","success":["#.repeat(100_000);
    assert!(matches!(Command::decode(json.as_bytes()), Err(CommandError::Malformed { .. })));
}

#[test]
fn broken_base64_is_refused() {
    // A blank, no padding, too much padding, the URL-safe alphabet, lost trailing bits, padding in the middle, and so
    // on.
    for base64 in ["a w=", "aw", "aw===", "_wA=", "ax==", "aw==aw==", "a", "=", "\u{e9}"] {
        let json = serde_json::json!({"command": "DELETE", "key64": base64}).to_string();
        assert!(malformed_reason(&json).contains("not base64"), "{base64:?}");
    }
}

#[test]
fn odd_json_is_refused_with_a_reason() {
    let nested = format!(r#"{{"command":{}"SET"{}}}"#, "[".repeat(100_000), "]".repeat(100_000));
    let nested_elsewhere = format!(r#"{{"command":"SET","x":{}"#, "{\"a\":".repeat(100_000));
    for (json, part) in [
        ("", "JSON object"),
        ("{", "EOF"),
        ("null", "JSON object"),
        ("[]", "JSON object"),
        (r#"["SET","k",null,"v",null,null]"#, "JSON object"),
        (r#"["CAS"]"#, "JSON object"),
        (r#""SET""#, "JSON object"),
        ("{}", "missing field `command`"),
        (r#"{"command":null}"#, "expected"),
        (r#"{"command":"SET","key":"k","value":"v""#, "EOF"),
        (r#"{"command":"SET","key":"k","value":"v"} x"#, "trailing"),
        (r#"{"command":"SET","key":"k","value":"v"}{}"#, "trailing"),
        (r#"{"command":"SET","key":"k","value":"v",}"#, "trailing comma"),
        (r#"{"command":"SET","key":"k","value":"v","ttl":1}"#, "unknown field `ttl`"),
        (r#"{"command":"SET","key":"k","value":"v","Key":"k"}"#, "unknown field `Key`"),
        (r#"{"command":"SET","key":"k","value":"v","value":"v"}"#, "duplicate field `value`"),
        (r#"{"command":"SET","command":"SET","key":"k","value":"v"}"#, "duplicate field `command`"),
        (r#"{"command":"SET","key":7,"value":"v"}"#, "integer `7`"),
        (r#"{"command":"SET","key":["k"],"value":"v"}"#, "sequence"),
        (r#"{"command":"SET","key":"\ud83d","value":"v"}"#, ""),
        (r#"{"command":"SET","key":"\ude00\ud83d","value":"v"}"#, ""),
        (r#"{"command":"SET","key":"\x00","value":"v"}"#, "escape"),
        ("{\"command\":\"SET\",\"key\":\"a\nb\",\"value\":\"v\"}", "control character"),
        (r#"{"command":"SET","key":"k","value":"v","if_mod_revision":-1}"#, "-1"),
        (r#"{"command":"SET","key":"k","value":"v","if_mod_revision":1.0}"#, "floating point"),
        (
            r#"{"command":"SET","key":"k","value":"v","if_mod_revision":18446744073709551616}"#,
            "floating point",
        ),
        (r#"{"command":"SET","key":"k","value":"v","if_mod_revision":1e999999999}"#, "out of range"),
        (r#"{"command":"SET","key":"k","value":"v","if_mod_revision":"7"}"#, "string"),
        (&nested, "expected"),
        (&nested_elsewhere, "EOF"),
    ] {
        let reason = malformed_reason(json);
        assert!(reason.contains(part), "{:.80}: {reason}", json);
    }
    let not_utf8 = b"{\"command\":\"SET\",\"key\":\"\xff\",\"value\":\"v\"}";
    assert!(matches!(Command::decode(not_utf8), Err(CommandError::Malformed { .. })));
    // A torn entry is malformed, not an unknown command.
    assert!(malformed_reason(r#"{"command":"CAS","key":"k""#).contains("EOF"));
}

/// Bytes of every sort: arbitrary bytes, arbitrary text, ordinary text, and text that is mostly escapes.
fn bytes(length: std::ops::Range<usize>) -> impl Strategy<Value = Bytes> {
    let escapes = prop::sample::select(b"\0\x01\x08\t\n\x1f\"\\/au".to_vec());
    prop_oneof![
        prop::collection::vec(any::<u8>(), length.clone()),
        prop::collection::vec(escapes, length.clone()),
        prop::collection::vec(any::<char>(), length.clone())
            .prop_map(|text| text.into_iter().collect::<String>().into_bytes()),
        prop::collection::vec(b' '..b'~', length),
    ]
    .prop_map(Bytes::from)
}

fn commands() -> impl Strategy<Value = Command> {
    let condition = || prop::option::of(prop_oneof![0..20_u64, any::<u64>()].prop_map(Revision::new));
    prop_oneof![
        (bytes(1..40), bytes(0..400), condition()).prop_map(|(key, value, if_mod_revision)| Command::Set {
            key,
            value,
            if_mod_revision
        }),
        (bytes(1..40), condition())
            .prop_map(|(key, if_mod_revision)| Command::Delete { key, if_mod_revision }),
        crate::testing::transactions(bytes(1..10).boxed()).prop_map(Command::Txn),
        crate::testing::plain_commands(),
    ]
}

/// Generates SETs in the canonical encoding, with fragments that terminate or corrupt their strings.
fn almost_plain_sets() -> impl Strategy<Value = Vec<u8>> {
    let pieces: [&[u8]; 9] =
        [b"a", "é".as_bytes(), b"\xc3", b"\"", b"\\", b"\\n", b"\n", b"\"}", b"\",\"value\":\""];
    let piece = prop_oneof![8 => Just(&b"text"[..]), 1 => prop::sample::select(pieces.to_vec())];
    let text = prop::collection::vec(piece, 0..4).prop_map(|pieces| pieces.concat());
    (text.clone(), text.clone(), prop::option::of(text)).prop_map(|(key, value, id)| {
        let id = id.map_or_else(Vec::new, |id| [&br#"","request_id":""#[..], &id].concat());
        [&br#"{"command":"SET","key":""#[..], &key, br#"","value":""#, &value, &id, br#""}"#].concat()
    })
}

#[test]
fn common_sets_take_the_fast_path() {
    let plain = set("é".as_bytes(), b"", None);
    let marked = Command::Idempotent(RequestId { id: "7".to_owned(), issued: None }, Box::new(plain.clone()));
    for command in [plain, marked] {
        assert_eq!(plain_key_of_set(&command.encode()), Some("é".as_bytes()));
        assert_eq!(decode_plain_set(&command.encode()), Some(command));
    }
}

proptest! {
    #[test]
    fn the_fast_path_agrees_with_the_full_decoder(json in almost_plain_sets()) {
        prop_assert_eq!(Command::decode(&json).ok(), Command::decode_any(&json, &mut &[][..]).ok());
    }

    /// A command round-trips through its encoding, which is never longer than promised.
    #[test]
    fn round_trip(command in commands()) {
        let json = command.encode();
        prop_assert_eq!(Command::decode(&json), Ok(command.clone()));
        let request_id = RequestId { id: "an \"id\"".to_owned(), issued: Some(Revision::new(7)) };
        if command.single_key().is_some() || matches!(command, Command::Txn(_)) {
            let marked = Command::Idempotent(request_id, Box::new(command.clone()));
            prop_assert_eq!(Command::decode(&marked.encode()), Ok(marked));
        }
        match &command {
            Command::Set { key, value, .. } => {
                prop_assert!(json.len() <= Command::max_encoded_bytes(key.len(), value.len()));
            }
            Command::Delete { key, .. } => {
                prop_assert!(json.len() <= Command::max_encoded_bytes(key.len(), 0));
            }
            _ => {}
        }
        let parsed: Result<serde_json::Map<String, serde_json::Value>, _> = serde_json::from_slice(raw::split(&json).0);
        prop_assert!(parsed.is_ok(), "other parsers read it as JSON too");
    }

    /// Generated histories contain every kind of command, with users and request ids.
    #[test]
    fn every_command_of_a_history_survives_its_encoding(history in crate::testing::history()) {
        for command in history {
            prop_assert_eq!(Command::decode(&command.encode()), Ok(command));
        }
    }

    /// Whatever bytes come from a disk or a peer, decoding at worst returns an error.
    #[test]
    fn decoding_arbitrary_input_does_not_panic(
        json in prop::collection::vec(any::<u8>(), 0..200),
        command in commands(),
        at in any::<prop::sample::Index>(),
        byte in any::<u8>(),
    ) {
        let _ = Command::decode(&json);
        let mut broken = command.encode().to_vec();
        let at = at.index(broken.len());
        broken[at] = byte;
        if let Ok(other) = Command::decode(&broken) {
            prop_assert_eq!(Command::decode(&other.encode()), Ok(other));
        }
    }
}

#[test]
fn max_encoded_bytes_is_a_tight_bound() {
    // Bytes that are not text and the largest revision reach the bound, except for the three letters that DELETE is
    // longer than SET.
    let json = set(b"\xff\xff", b"\xff\xff", Some(u64::MAX)).encode();
    assert_eq!(json.len() + "DELETE".len() - "SET".len(), Command::max_encoded_bytes(2, 2));
}
