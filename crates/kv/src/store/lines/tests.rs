//! A store round-trips through its snapshot lines, and no other lines produce the same store.

use std::collections::BTreeSet;

use bytes::Bytes;
use proptest::prelude::*;

use super::*;
use crate::testing::{Step, steps};
use crate::{Command, KeyRange, Op, Selection, Txn, UserRef};

fn all_lines(store: &Store) -> Vec<u8> {
    let mut lines = store.lines();
    let mut out = Vec::new();
    while lines.next(&mut out) > 0 {}
    out
}

/// Parses lines that are cut into blocks of about this many bytes.
fn parse(lines: &[u8], block_bytes: usize, like: &Store) -> Result<Store, LineError> {
    let mut blocks = vec![Vec::new()];
    for line in lines.split_inclusive(|byte| *byte == b'\n') {
        if blocks.last().is_some_and(|block| block.len() >= block_bytes) {
            blocks.push(Vec::new());
        }
        blocks.last_mut().expect("there is at least one block").extend_from_slice(line);
    }
    let blocks: Result<Vec<_>, _> = blocks.iter().map(|block| StoreBlock::parse(block)).collect();
    Store::assemble(blocks?, like.applied(), like.revision())
}

fn error(lines: &str) -> LineError {
    StoreBlock::parse(lines.as_bytes()).expect_err(lines)
}

fn set(key: &[u8], value: &[u8]) -> Command {
    let bytes = Bytes::copy_from_slice;
    Command::Set { key: bytes(key), value: bytes(value), if_mod_revision: None }
}

fn store_of(pairs: &[(&[u8], &[u8])]) -> Store {
    let mut store = Store::new();
    for (key, value) in pairs {
        store.apply_command(store.applied().next(), &set(key, value));
    }
    store
}

#[test]
fn lines_have_a_fixed_format() {
    let store =
        store_of(&[(b"b", b"say \"hi\"\n"), (b"a", b"old"), (b"a", "é".as_bytes()), (b"\xff", b"\0\0\0\0")]);
    let expected = concat!(
        "{\"change\":2,\"time_ms\":0,\"key\":\"b\",\"absent_since\":0}\n",
        "{\"change\":3,\"time_ms\":0,\"key\":\"a\",\"absent_since\":0}\n",
        r#"{"change":4,"time_ms":0,"key":"a","value":"old","create_revision":3,"mod_revision":3,"version":1}"#,
        "\n",
        "{\"change\":5,\"time_ms\":0,\"key64\":\"/w==\",\"absent_since\":0}\n",
        r#"{"key":"a","value":"é","create_revision":3,"mod_revision":4,"version":2}"#,
        "\n",
        r#"{"key":"b","value":"say \"hi\"\n","create_revision":2,"mod_revision":2,"version":1}"#,
        "\n",
        r#"{"key64":"/w==","value64":"AAAAAA==","create_revision":5,"mod_revision":5,"version":1}"#,
        "\n",
    );
    assert_eq!(String::from_utf8(all_lines(&store)).unwrap(), expected);
    assert_eq!(store.size_bytes(), expected.len() as u64);
    let read = parse(expected.as_bytes(), 1, &store).unwrap();
    assert_eq!((read.state_hash(), read.size_bytes()), (store.state_hash(), store.size_bytes()));
}

#[test]
fn tombstones_come_before_the_keys() {
    let mut store = store_of(&[(b"a", b""), (b"b", b""), (b"\xff", b""), (b"c", b"")]);
    store.apply_command(store.applied().next(), &Command::LimitHistory { limit_bytes: 1 });
    store.apply_command(store.applied().next(), &Command::CompactTombstones { through: store.revision() });
    for key in [&b"b"[..], b"\xff", b"a"] {
        let delete = Command::Delete { key: Bytes::copy_from_slice(key), if_mod_revision: None };
        store.apply_command(store.applied().next(), &delete);
    }
    let expected = concat!(
        "{\"forgotten\":5}\n",
        "{\"deleted\":\"a\",\"revision\":8}\n",
        "{\"deleted\":\"b\",\"revision\":6}\n",
        "{\"deleted64\":\"/w==\",\"revision\":7}\n",
        "{\"history_limit_bytes\":1,\"compacted\":0,\"restored\":0,\"archived\":4,\"time_ms\":0,\"floor_time_ms\":0}\n",
        "{\"key\":\"c\",\"value\":\"\",\"create_revision\":5,\"mod_revision\":5,\"version\":1}\n",
    );
    assert_eq!(String::from_utf8(all_lines(&store)).unwrap(), expected);
    for block_bytes in [1, 60, 10_000] {
        let read = parse(expected.as_bytes(), block_bytes, &store).unwrap();
        assert_eq!((read.state_hash(), read.size_bytes()), (store.state_hash(), store.size_bytes()));
        assert_eq!(all_lines(&read), expected.as_bytes());
    }
    let lines: Vec<&str> = expected.split_inclusive('\n').collect();
    let later = lines[1].replace(":8", ":9");
    let refused =
        |lines: &[&str]| parse(lines.concat().as_bytes(), 1, &store).expect_err("the lines are invalid");
    assert_eq!(refused(&[lines[1], lines[0]]), LineError::BlocksOutOfOrder);
    assert_eq!(refused(&[lines[0], lines[5], lines[1]]), LineError::BlocksOutOfOrder);
    assert!(matches!(refused(&["{\"forgotten\":0}\n"]), LineError::Malformed { .. }));
    let [found, revision] = [9, 8].map(Revision::new);
    assert_eq!(refused(&[lines[0], &later]), LineError::Revision { found, revision });
}

/// Returns a store with a record of every kind, and its lines.
fn with_history() -> (Store, [&'static str; 7]) {
    let mut store = store_of(&[(b"a", b"1"), (b"b", b"2"), (b"b", b"3")]);
    let success = vec![Op::DeleteRange { range: KeyRange::default(), prev_kv: false }];
    let delete = Command::Txn(Txn { success, ..Txn::default() });
    for (command, time_ms) in [
        (Command::Authenticated(UserRef::User("ann".to_owned()), Box::new(delete)), 70),
        (set(b"a", b""), 80),
        (Command::Compact { revision: Revision::new(4), purge: false }, 90),
    ] {
        Step { command, time_ms: Some(time_ms) }.apply(&mut store);
    }
    let lines = [
        r#"{"deleted":"b","revision":5}"#,
        r#"{"history_limit_bytes":0,"compacted":4,"restored":0,"archived":0,"time_ms":90,"floor_time_ms":0}"#,
        r#"{"change":4,"time_ms":0,"key":"b","size":1,"create_revision":3,"mod_revision":3,"version":1}"#,
        concat!(
            r#"{"change":5,"time_ms":70,"user":"ann","delete":true,"#,
            r#""key":"a","value":"1","create_revision":2,"mod_revision":2,"version":1}"#
        ),
        r#"{"change":5,"op":1,"delete":true,"key":"b","value":"3","create_revision":3,"mod_revision":4,"version":2}"#,
        r#"{"change":6,"time_ms":80,"key":"a","absent_since":5}"#,
        r#"{"key":"a","value":"","create_revision":6,"mod_revision":6,"version":1}"#,
    ];
    (store, lines)
}

#[test]
fn the_history_comes_directly_before_the_keys() {
    let (store, lines) = with_history();
    assert_eq!(String::from_utf8(all_lines(&store)).unwrap(), lines.join("\n") + "\n");
}

#[test]
fn other_spellings_of_a_change_and_impossible_changes_are_refused() {
    let good = with_history().1.join("\n") + "\n";
    for (from, to) in [
        (r#""op":1"#, r#""op":0"#),
        (r#""op":1"#, r#""op":4294967296"#),
        (r#""op":1"#, r#""op":1,"user":"ann""#),
        (r#""time_ms":70"#, r#""time_ms":070"#),
        (r#""time_ms":80,"#, ""),
        (r#""user":"ann""#, r#""user":"""#),
        (r#""user":"ann""#, r#""user":"\u0061nn""#),
        (r#""user":"ann""#, r#""user64":"YW5u""#),
        (r#""user":"ann""#, r#""user64":"/w==""#),
        (r#""delete":true"#, r#""delete":false"#),
        (r#""key":"b","size""#, r#""key":"","size""#),
        (r#""size":1"#, r#""size":4294967296"#),
        (r#""size":1"#, r#""size":1,"value":"2""#),
        (r#""value":"3""#, r#""value64":"Mw==""#),
        (r#""mod_revision":4"#, r#""mod_revision":5"#),
        (r#""version":2"#, r#""version":0"#),
        (r#""absent_since":5"#, r#""absent_since":6"#),
        (
            r#"{"change":6,"time_ms":80,"key":"a","absent_since":5"#,
            r#"{"change":1,"time_ms":80,"key":"a","absent_since":0"#,
        ),
        (
            r#""compacted":4,"restored":0,"archived":0,"time_ms":90"#,
            r#""compacted":0,"restored":0,"archived":0,"time_ms":0"#,
        ),
        (r#""compacted":4,"restored":0"#, r#""restored":0,"compacted":4"#),
        (r#""restored":0,"#, ""),
    ] {
        let found = error(&good.replacen(from, to, 1));
        assert!(matches!(found, LineError::Malformed { .. }), "{to}: {found}");
    }
}

#[test]
fn a_history_with_a_gap_or_a_contradiction_is_refused() {
    let (store, lines) = with_history();
    let good = lines.join("\n") + "\n";
    let without = |line: usize| good.replace(&format!("{}\n", lines[line]), "");
    for (what, lines, revision) in [
        ("a revision is missing", without(3).replace(&format!("{}\n", lines[4]), ""), 6),
        ("a revision's first change is missing", without(3), 5),
        ("the last revision is missing", without(5), 6),
        ("a position is skipped", good.replace(r#""op":1"#, r#""op":2"#), 5),
        ("the time goes backwards", good.replace(r#""time_ms":80"#, r#""time_ms":69"#), 6),
        ("a key changes twice", good.replace(r#""key":"b","value""#, r#""key":"a","value""#), 5),
        ("only some values were dropped", good.replace(r#""value":"3""#, r#""size":1"#), 5),
    ] {
        let expected = LineError::History { revision: Revision::new(revision) };
        for block_bytes in [1, 10_000] {
            assert_eq!(parse(lines.as_bytes(), block_bytes, &store).unwrap_err(), expected, "{what}");
        }
        let mut check = StoreCheck::default();
        let added = check.add(BlockCheck::parse(lines.as_bytes()).unwrap());
        assert_eq!(added.and_then(|()| check.state_hash(store.revision())), Err(expected), "{what}");
    }
}

#[test]
fn a_history_may_have_gaps_only_up_to_the_last_restore() {
    let mut store = store_of(&[(b"a", b"")]);
    let restore = |revision| Command::Bump { revision: Revision::new(revision), ages_keys: false };
    for (command, restored) in
        [(restore(10), 10), (set(b"a", b""), 10), (restore(20), 20), (set(b"a", b""), 20)]
    {
        store.apply_command(store.applied().next(), &command);
        let lines = String::from_utf8(all_lines(&store)).unwrap();
        let read = parse(lines.as_bytes(), 1, &store).unwrap();
        assert_eq!((read.state_hash(), read.history_status()), (store.state_hash(), store.history_status()));
        let [field, earlier] = [restored, restored - 1].map(|revision| format!("\"restored\":{revision}"));
        let refused = parse(lines.replace(&field, &earlier).as_bytes(), 1, &store).unwrap_err();
        assert!(matches!(refused, LineError::History { .. }), "{refused}");
    }
}

#[test]
fn an_empty_store_has_no_lines() {
    let mut out = Vec::new();
    assert_eq!(Store::new().lines().next(&mut out), 0);
    assert!(out.is_empty());
    let block = StoreBlock::parse(b"").unwrap();
    assert_eq!(block.keys(), 0);
    let read = Store::assemble([block], LogIndex::new(3), Revision::new(9)).unwrap();
    assert_eq!((read.len(), read.applied(), read.revision()), (0, LogIndex::new(3), Revision::new(9)));
}

#[test]
fn lines_come_in_chunks_from_a_point_in_time_view() {
    let mut store = Store::new();
    for number in 0..3000 {
        let key = format!("{number:05}");
        store.apply_command(store.applied().next(), &set(key.as_bytes(), &[b'v'; 256]));
    }
    let before = all_lines(&store);
    let size_bytes = store.size_bytes();
    let mut lines = store.lines();
    let mut out = Vec::new();
    let mut total = Vec::new();
    let mut count = 0;
    loop {
        out.clear();
        let keys = lines.next(&mut out);
        if keys == 0 {
            break;
        }
        assert!(out.len() < FILL_BYTES + 400 && out.ends_with(b"\n"));
        count += keys;
        total.extend_from_slice(&out);
        store.apply_command(store.applied().next(), &set(b"00000", b"changed"));
        store.apply_command(store.applied().next(), &set(format!("0{count}-new").as_bytes(), b""));
    }
    assert_eq!((total.len() as u64, count), (size_bytes, 2 * 3000));
    assert_eq!(total, before);
}

#[test]
fn an_evicted_value_is_freed_once_its_line_was_produced() {
    let value = [b'v'; 1000];
    let mut store = store_of(&[(&b"a"[..], &value[..]); 200]);
    let [first, last] =
        [2, 200].map(|revision| store.get_at(b"a", Revision::new(revision)).unwrap().unwrap());
    let references = || [&first, &last].map(StoredValue::strong_count);
    let expected = all_lines(&store);
    let mut lines = store.lines();
    let mut out = Vec::new();
    store.apply_command(
        store.applied().next(),
        &Command::Compact { revision: store.revision(), purge: false },
    );
    assert_eq!(references(), [2, 2]);
    lines.next(&mut out);
    assert_eq!(references(), [1, 2]);
    while lines.next(&mut out) > 0 {}
    assert_eq!(references(), [1, 1]);
    assert_eq!(out, expected);
}

#[test]
fn other_spellings_of_a_line_are_refused() {
    let line = r#"{"key":"a","value":"b","create_revision":2,"mod_revision":3,"version":2}"#;
    let good = format!("{line}\n");
    assert_eq!(StoreBlock::parse(good.as_bytes()).unwrap().keys(), 1);
    let others = [
        line.to_owned(),
        format!("\n{good}"),
        format!("{good}\n"),
        good.replace("\n", "\r\n"),
        good.replace("\"a\"", "\"\\u0061\""),
        good.replace("\"key\":\"a\"", "\"key64\":\"YQ==\""),
        good.replace("\"value\":\"b\"", "\"value64\":\"Yg==\""),
        good.replace("\"value\":\"b\"", "\"value\":\"b\",\"value64\":\"Yg==\""),
        good.replace("\"key\":\"a\"", "\"key\":\"a\",\"key64\":\"YQ==\""),
        good.replace("\"a\"", "\"\""),
        good.replace("\"a\"", "null"),
        good.replace(":2,", ": 2,"),
        good.replace(":2,", ":02,"),
        good.replace(":3,", ":3.0,"),
        good.replace(":3,", ":18446744073709551616,"),
        good.replace(":2,\"mod_revision\":3", ":4,\"mod_revision\":3"),
        good.replace(":2,\"mod_revision\":3", ":1,\"mod_revision\":3"),
        good.replace("\"version\":2", "\"version\":0"),
        good.replace(",\"version\":2", ""),
        good.replace(",\"version\":2", ",\"version\":2,\"lease\":0"),
        good.replace(",\"version\":2", ",\"version\":2,\"version\":2"),
        good.replace("\"create_revision\":2,\"mod_revision\":3", "\"mod_revision\":3,\"create_revision\":2"),
        format!("[\"a\",\"b\"]{}", "\n"),
        "null\n".to_owned(),
    ];
    for other in others {
        assert_ne!(other, good);
        let found = error(&other);
        assert!(matches!(found, LineError::Malformed { .. }), "{other:?}: {found}");
        assert!(!found.to_string().contains('\n'), "one line: {found}");
    }
    let bad_utf8 = good.as_bytes().iter().map(|byte| if *byte == b'b' { 0xff } else { *byte });
    StoreBlock::parse(&bad_utf8.collect::<Vec<_>>()).unwrap_err();
}

#[test]
fn an_unknown_line_type_is_reported() {
    let good = "{\"key\":\"a\",\"value\":\"b\",\"create_revision\":2,\"mod_revision\":3,\"version\":2}\n";
    let found = error(&format!("{good}{{\"role\":7,\"ttl\":30}}\n"));
    assert_eq!(found, LineError::UnknownType { line: 2, name: "role".to_owned() });
    assert_eq!(error("{\"\":1}\n"), LineError::UnknownType { line: 1, name: String::new() });
    // A newer version may also add fields to known line types.
    for line in [
        good.replace("\"version\":2", "\"version\":2,\"quo\\nta\":7"),
        "{\"lease\":7,\"granted\":12,\"ttl_ms\":5,\"left_ms\":5,\"holder\":\"ann\"}\n".to_owned(),
        "{\"forgotten\":7,\"since\":5}\n".to_owned(),
        "{\"history_limit_bytes\":7,\"max_age_ms\":5}\n".to_owned(),
        "{\"change\":2,\"time_ms\":0,\"key\":\"a\",\"absent_since\":0,\"reason\":\"undo\"}\n".to_owned(),
        "{\"request\":\"1f0c\",\"index\":14,\"digest\":1,\"revision\":4,\"effect\":\"Appended\"}\n"
            .to_owned(),
        "{\"access\":{\"enabled\":true,\"roles\":{},\"users\":{},\"groups\":{}}}\n".to_owned(),
    ] {
        let found = error(&line);
        assert!(matches!(found, LineError::UnknownField { line: 1, .. }) && found.is_newer(), "{found:?}");
        assert!(!found.to_string().contains('\n'), "one line: {found}");
    }
}

#[test]
fn the_state_hash_is_what_the_documentation_says() {
    let page = include_str!("../../../../../docs/FORMAT.md");
    let section = page.split("### The state hash").nth(1).and_then(|rest| rest.split("###").next()).unwrap();
    let mut rows = section.lines().filter_map(|line| line.strip_prefix("    "));
    let hash_of = |lines: &str| {
        let mut check = StoreCheck::default();
        check.add(BlockCheck::parse(lines.as_bytes()).unwrap()).unwrap();
        format!("{:032x}", check.state_hash(Revision::new(21)).unwrap())
    };
    let mut lines = String::new();
    assert_eq!(rows.next(), Some(&*hash_of("")));
    while let (Some(line), Some(hash)) = (rows.next(), rows.next()) {
        lines.extend([line, "\n"]);
        assert_eq!(hash_of(&lines), hash, "{line}");
    }
    let kinds: BTreeSet<_> = lines.lines().filter_map(|line| line.split('"').nth(1)).collect();
    assert_eq!(kinds.len(), 11, "{kinds:?}");
}

#[test]
fn keys_must_ascend_within_and_across_blocks() {
    let line = |key: &str| {
        format!(
            "{{\"key\":\"{key}\",\"value\":\"\",\"create_revision\":2,\"mod_revision\":2,\"version\":1}}\n"
        )
    };
    let like = store_of(&[(b"x", b"")]);
    let build = |keys: &[&str], block_bytes| {
        let lines: String = keys.iter().map(|key| line(key)).collect();
        parse(lines.as_bytes(), block_bytes, &like).map(|store| store.len())
    };
    for block_bytes in [1, 150, 10_000] {
        assert_eq!(build(&["a", "aa", "b"], block_bytes), Ok(3));
    }
    assert_eq!(build(&["a", "b", "b"], 10_000), Err(LineError::OutOfOrder { line: 3 }));
    assert_eq!(build(&["b", "a"], 10_000), Err(LineError::OutOfOrder { line: 2 }));
    assert_eq!(build(&["b", "a"], 1), Err(LineError::BlocksOutOfOrder));
    assert_eq!(build(&["a", "a"], 1), Err(LineError::BlocksOutOfOrder));
}

#[test]
fn a_key_with_a_revision_above_that_of_the_store_is_refused() {
    let lines = all_lines(&store_of(&[(b"a", b""), (b"b", b""), (b"c", b"")]));
    let block = || StoreBlock::parse(&lines).unwrap();
    let at = |revision| Store::assemble([block()], LogIndex::new(3), Revision::new(revision));
    let [found, revision] = [4, 3].map(Revision::new);
    assert_eq!(at(3).map(drop), Err(LineError::Revision { found, revision }));
    assert_eq!(at(4).unwrap().len(), 3);
}

/// Bytes of every kind: text, text to escape, and bytes that are not UTF-8.
fn any_bytes(min: usize) -> impl Strategy<Value = Vec<u8>> {
    prop_oneof![
        prop::collection::vec(prop::sample::select(&b"ab\"\\\n\0\x7f/"[..]), min..6),
        "[a-zé€😀]{1,8}".prop_map(String::into_bytes),
        prop::collection::vec(any::<u8>(), min..12),
    ]
}

fn history() -> impl Strategy<Value = Vec<Command>> {
    let key = || any_bytes(1).prop_map(Bytes::from);
    let command = prop_oneof![
        4 => (key(), any_bytes(0).prop_map(Bytes::from))
            .prop_map(|(key, value)| Command::Set { key, value, if_mod_revision: None }),
        1 => key().prop_map(|key| Command::Delete { key, if_mod_revision: None }),
    ];
    prop::collection::vec(command, 0..120)
}

proptest! {
    /// A store round-trips through its lines, whatever bytes it holds and however the lines are split into blocks.
    #[test]
    fn a_store_round_trips_through_its_lines(history in history(), limit_bytes in prop_oneof![Just(0), 1..5000_u64], block_bytes in 1_usize..2000) {
        let mut store = Store::new();
        store.apply_command(store.applied().next(), &Command::LimitHistory { limit_bytes });
        for command in &history {
            store.apply_command(store.applied().next(), command);
        }
        let lines = all_lines(&store);
        prop_assert_eq!(store.size_bytes(), lines.len() as u64);
        let mut read = parse(&lines, block_bytes, &store).expect("a store's own snapshot lines are valid");
        prop_assert_eq!(read.state_hash(), store.state_hash());
        prop_assert_eq!(read.recompute_hash(), store.state_hash());
        prop_assert_eq!((read.applied(), read.revision()), (store.applied(), store.revision()));
        prop_assert_eq!(all_lines(&read), lines);
        // The restored store behaves like the original.
        for command in history.iter().rev() {
            let index = store.applied().next();
            prop_assert_eq!(read.apply_command(index, command), store.apply_command(index, command));
        }
        prop_assert_eq!(all_lines(&read), all_lines(&store));
        prop_assert_eq!(read.size_bytes(), store.size_bytes());
    }

    /// No line of any type is lost at a chunk or block boundary.
    #[test]
    fn no_line_is_lost_between_chunks_or_blocks(
        history in crate::testing::history(),
        chunk_bytes in 0_usize..300,
        block_bytes in 1_usize..300,
    ) {
        let mut store = Store::new();
        for command in &history {
            store.apply_command(store.applied().next(), command);
        }
        let mut lines = store.lines();
        let mut out = Vec::new();
        while lines.next_chunk(chunk_bytes, &mut out) > 0 {}
        prop_assert_eq!(out.len() as u64, store.size_bytes());
        prop_assert_eq!(&out, &all_lines(&store));
        let read = parse(&out, block_bytes, &store).expect("a store's own snapshot lines are valid");
        prop_assert_eq!(&read, &store);
        prop_assert_eq!(read.recompute_hash(), store.state_hash());
    }

    /// A store that is rebuilt from its lines at any point has the same history, and then evicts the same records.
    #[test]
    fn a_rebuilt_store_has_the_same_history_and_evolves_identically(
        steps in steps(),
        rebuilt_at: prop::sample::Index,
        chunk_bytes in 0_usize..600,
        block_bytes in 1_usize..600,
    ) {
        let (earlier, later) = steps.split_at(rebuilt_at.index(steps.len() + 1));
        let mut store = Store::new();
        for step in earlier {
            step.apply(&mut store);
        }
        let mut lines = store.lines();
        let mut out = Vec::new();
        let mut check = StoreCheck::default();
        let mut checked = 0;
        while lines.next_chunk(chunk_bytes, &mut out) > 0 {
            check.add(BlockCheck::parse(&out[checked..]).unwrap()).unwrap();
            checked = out.len();
        }
        prop_assert_eq!(check.state_hash(store.revision()), Ok(store.state_hash()));
        prop_assert_eq!(store.emptied().state_hash(), store.state_hash());
        let mut read = parse(&out, block_bytes, &store).expect("a store's own snapshot lines are valid");
        prop_assert_eq!((read.size_bytes(), store.size_bytes()), (out.len() as u64, out.len() as u64));
        prop_assert_eq!(read.recompute_hash(), store.state_hash());
        let all = Selection { limit: u32::MAX, max_bytes: usize::MAX, ..Selection::default() };
        for revision in (1..store.revision().get()).map(Revision::new) {
            prop_assert_eq!(read.page_at(&all, revision), store.page_at(&all, revision));
        }
        let summary = |store: &Store| (store.state_hash(), store.size_bytes(), store.history_status());
        prop_assert_eq!(summary(&read), summary(&store));
        for step in later {
            prop_assert_eq!(step.apply(&mut read), step.apply(&mut store));
            prop_assert_eq!(summary(&read), summary(&store));
        }
        prop_assert_eq!(all_lines(&read), all_lines(&store));
    }

    /// The same pairs have the same lines, whatever happened to other keys before and in whatever order the map grew.
    #[test]
    fn snapshot_lines_depend_only_on_the_state(
        pairs in prop::collection::btree_map(any_bytes(1), any_bytes(0), 0..80),
        others in 0_u64..40,
    ) {
        // Both stores set keys and delete them in different orders. One is then restored from its own lines.
        let mut one = Store::new();
        let mut other = Store::new();
        let gone = |n: u64| Bytes::from(format!("gone-{n}-with-a-key-that-no-pair-has"));
        for n in 0..others {
            for store in [&mut one, &mut other] {
                store.apply_command(store.applied().next(), &set(&gone(n), b"x"));
            }
        }
        for n in 0..others {
            let order = [n, others - 1 - n];
            for (store, n) in [&mut one, &mut other].into_iter().zip(order) {
                let delete = Command::Delete { key: gone(n), if_mod_revision: None };
                store.apply_command(store.applied().next(), &delete);
            }
        }
        // The history and the tombstones record the order, so both stores discard them.
        for store in [&mut one, &mut other] {
            let evict = Command::LimitHistory { limit_bytes: 1 };
            let through = store.revision();
            for command in [evict, Command::CompactTombstones { through }, Command::LimitHistory { limit_bytes: 0 }] {
                store.apply_command(store.applied().next(), &command);
            }
        }
        let blocks = [StoreBlock::parse(&all_lines(&other)).expect("a store's own snapshot lines are valid")];
        let mut other = Store::assemble(blocks, other.applied(), other.revision()).expect("a store's own snapshot lines are valid");
        for (key, value) in pairs.iter().rev() {
            for store in [&mut one, &mut other] {
                store.apply_command(store.applied().next(), &set(key, value));
            }
        }
        prop_assert_eq!(one.len(), pairs.len());
        prop_assert_eq!(all_lines(&one), all_lines(&other));
        prop_assert_eq!(one.state_hash(), other.state_hash());
    }

    /// Lines with a changed byte are refused, or read as another state.
    #[test]
    fn a_changed_byte_is_refused_or_changes_the_state(
        history in history(),
        at in any::<prop::sample::Index>(),
        byte: u8,
    ) {
        let mut store = Store::new();
        for command in &history {
            store.apply_command(store.applied().next(), command);
        }
        let mut lines = all_lines(&store);
        prop_assume!(!lines.is_empty());
        let at = at.index(lines.len());
        let before = std::mem::replace(&mut lines[at], byte);
        if let Ok(read) = parse(&lines, 300, &store) {
            prop_assert_eq!(read.state_hash() == store.state_hash(), byte == before);
        }
    }
}
