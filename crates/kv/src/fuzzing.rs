//! Fuzz targets for `testing/fuzz-targets`: apply arbitrary bytes as log entries, and parse them as snapshot lines.

use std::collections::BTreeMap;

use lograft_types::{LogIndex, Revision};

use super::store::lines::{BlockCheck, StoreCheck};
use super::store::model::Model;
use super::{
    ApplyError, ChangeBatch, Command, CommandError, EventFilter, HistoryRead, KeyRange, LineError, Position,
    Selection, Store, StoreBlock, StoredValue, Watcher,
};
use crate::command::json::Parts;

/// Applies payloads, one per line. A line that does not begin with a brace is a command in shorthand: `key=value`
/// sets the key and `key` deletes it; a prefix of `@` and one byte adds a condition on that revision.
///
/// Checks that an invalid payload changes nothing, that commands round-trip within the promised size, that the store
/// and its history match a simple model, that its hash matches its contents, that it round-trips through its snapshot
/// lines, and that a watcher ends up with an exact copy.
pub fn command(bytes: &[u8]) -> &'static str {
    let mut store = Store::new();
    let mut watch = Watch::new();
    let mut model = Model::default();
    let mut reached = "no command";
    for line in bytes.split(|byte| *byte == b'\n') {
        let before = (store.state_hash(), store.applied(), store.len());
        let index = LogIndex::new(before.1.get() + 1);
        let payload = match shorthand(line) {
            Some(command) => command.encode(),
            None => bytes::Bytes::copy_from_slice(line),
        };
        match Command::decode(&payload) {
            Ok(command) => {
                survives(&command);
                let expected = model.run_at(&store, &command, Parts::new(&payload).time_ms);
                let outcome = store.apply(index, &payload).expect("a command that can be decoded is applied");
                assert_eq!(outcome, expected);
                let all = store.list(b"", b"", u32::MAX, usize::MAX, false);
                assert_eq!(all, model.list(b"", b"", u32::MAX, usize::MAX));
                assert!(model.has_same_leases_as(&store), "leases and attached keys match the model");
                model.check_history(&store);
                if line.len() % 3 == 0 {
                    watch.poll(&store);
                }
                reached = "applied";
            }
            Err(source) => {
                if reached == "no command" && matches!(source, CommandError::Unknown { .. }) {
                    reached = "unknown command";
                }
                assert_eq!(store.apply(index, &payload), Err(ApplyError { index, source }));
                assert_eq!((store.state_hash(), store.applied(), store.len()), before, "nothing changed");
            }
        }
        assert_eq!(store.state_hash(), store.recompute_hash(), "the running hash matches the map");
    }
    while watch.poll(&store) {}
    assert!(store.range(&KeyRange::default()).eq(watch.copy.iter().map(|(key, stored)| (&key[..], stored))));
    let (prefix, after) = bytes.split_at(bytes.len().min(1));
    let after = &after[..after.len().min(2)];
    let page = store.list(prefix, after, 3, 64, false);
    assert_eq!(page, model.list(prefix, after, 3, 64));
    check_past(&store, &model, prefix);
    let again = read(&all_lines(&store), store.revision()).expect("a store's own snapshot lines are valid");
    assert_eq!(again.state_hash(), store.state_hash(), "a store round-trips through its snapshot lines");
    reached
}

/// Compares reads of all keys, of a prefix and of one key with the model, at a sample of the revisions.
fn check_past(store: &Store, model: &Model, key: &[u8]) {
    const SAMPLES: usize = 8;
    let key = bytes::Bytes::copy_from_slice(key);
    let revisions = model.revisions();
    for range in [KeyRange::default(), KeyRange::prefix(&key), KeyRange::only(&key)] {
        let selection = Selection { range, limit: 100, max_bytes: usize::MAX, ..Selection::default() };
        for &revision in revisions.iter().rev().step_by(revisions.len().div_ceil(SAMPLES)) {
            model.check_reads(store, &selection, revision);
            model.check_watch(store, &selection.range, EventFilter::ALL, Position::at(revision));
        }
    }
    model.check_time(store, store.time_ms());
}

/// A client that mirrors a store by watching it.
struct Watch {
    watcher: Watcher,
    copy: BTreeMap<Vec<u8>, StoredValue>,
}

impl Watch {
    fn new() -> Self {
        let watcher = Watcher::new(KeyRange::default(), EventFilter::ALL, Position::default());
        Self { watcher, copy: BTreeMap::new() }
    }

    /// Applies the next batch of changes to the copy. Returns `false` once the watcher is up to date.
    fn poll(&mut self, store: &Store) -> bool {
        let batch = match self.watcher.read(store, 20) {
            HistoryRead::ChangeBatch(batch) => Some(batch),
            HistoryRead::Nothing | HistoryRead::Early(_) => None,
            HistoryRead::Behind => match self.watcher.catch_up(store, 20) {
                None => return true,
                diff => diff,
            },
            HistoryRead::Unfinished => return true,
        };
        let Some(ChangeBatch { changes, starts_over, .. }) = batch else { return false };
        if starts_over {
            self.copy.clear();
        }
        for change in changes {
            match change.stored.as_ref() {
                Some(stored) => drop(self.copy.insert(change.key.to_vec(), stored.clone())),
                None => drop(self.copy.remove(&*change.key)),
            }
        }
        true
    }
}

fn shorthand(line: &[u8]) -> Option<Command> {
    if matches!(line.first(), None | Some(b'{')) {
        return None;
    }
    let (condition, line) = match line.strip_prefix(b"@") {
        Some(rest) => (Some(u64::from(*rest.first()?)), rest.get(1..)?),
        None => (None, line),
    };
    let if_mod_revision = condition.map(lograft_types::Revision::new);
    let bytes = bytes::Bytes::copy_from_slice;
    let equals = line.iter().position(|byte| *byte == b'=');
    let key = bytes(&line[..equals.unwrap_or(line.len())]);
    if key.is_empty() {
        return None;
    }
    Some(match equals {
        Some(at) => Command::Set { key, value: bytes(&line[at + 1..]), if_mod_revision },
        None => Command::Delete { key, if_mod_revision },
    })
}

/// Asserts that a command round-trips through its encoding, within the promised size.
fn survives(command: &Command) {
    let encoded = command.encode();
    assert_eq!(Command::decode(&encoded).as_ref(), Ok(command), "a command round-trips through its encoding");
    let max_bytes = match command {
        Command::Set { key, value, .. } => Command::max_encoded_bytes(key.len(), value.len()),
        Command::Delete { key, .. } => Command::max_encoded_bytes(key.len(), 0),
        _ => usize::MAX,
    };
    assert!(encoded.len() <= max_bytes);
}

/// Parses bytes as snapshot lines. Input that does not begin with a brace holds commands in shorthand, one per line:
/// they fill a store, whose snapshot lines are parsed instead.
///
/// Checks that accepted lines are rewritten byte for byte, that a store round-trips however its lines are split into
/// blocks, and that a changed byte is rejected or changes the state.
pub fn lines(bytes: &[u8]) -> &'static str {
    if bytes.first().is_none_or(|byte| *byte == b'{') {
        return read(bytes, last_change(bytes).unwrap_or(Revision::new(u64::MAX))).map_or_else(
            |error| {
                assert!(!error.to_string().contains('\n'), "one line: {error}");
                if matches!(error, LineError::UnknownType { .. }) { "unknown type" } else { "refused" }
            },
            |store| if store.history().floor() < store.revision() { read_history(&store) } else { "lines" },
        );
    }
    let mut store = Store::new();
    if bytes.len() % 2 == 1 {
        // A small limit makes the history drop values and evict records.
        store
            .apply_command(LogIndex::new(1), &Command::LimitHistory { limit_bytes: 10 * bytes.len() as u64 });
    }
    for command in bytes.split(|byte| *byte == b'\n').filter_map(shorthand) {
        store.apply_command(LogIndex::new(store.applied().get() + 1), &command);
    }
    let mut written = all_lines(&store);
    let again = read(&written, store.revision()).expect("a store's own snapshot lines are valid");
    assert_eq!(again.state_hash(), store.state_hash(), "a store round-trips through its snapshot lines");
    assert_eq!(again.recompute_hash(), store.state_hash(), "the running hash matches the map");
    let Some(at) = bytes.len().checked_rem(written.len()) else { return "empty store" };
    written[at] = written[at].wrapping_add(bytes[0].max(1));
    if let Ok(other) = read(&written, store.revision()) {
        assert_ne!(other.state_hash(), store.state_hash(), "a changed byte is refused or changes the state");
    }
    "store"
}

/// Returns the revision of the last change line, at which the history must end.
fn last_change(lines: &[u8]) -> Option<Revision> {
    let line = lines.rsplit(|byte| *byte == b'\n').find_map(|line| line.strip_prefix(b"{\"change\":"))?;
    let digits = line.split(|byte| *byte == b',').next()?;
    str::from_utf8(digits).ok()?.parse().ok().map(Revision::new)
}

/// Reads and then evicts a parsed history. Its records may contradict the keys, so the results are arbitrary, but
/// nothing may panic or loop.
fn read_history(store: &Store) -> &'static str {
    let all = Selection { limit: u32::MAX, max_bytes: usize::MAX, ..Selection::default() };
    let floor = store.history().floor();
    drop(store.page_at(&all, floor));
    drop(Watcher::new(KeyRange::default(), EventFilter::ALL, Position::at(floor)).read(store, usize::MAX));
    let mut store = store.clone();
    for limit_bytes in [store.history_status().size_bytes - 1, 1] {
        store.apply_command(store.applied().next(), &Command::LimitHistory { limit_bytes });
        assert_eq!(store.state_hash(), store.recompute_hash(), "the running hash matches the history");
        all_lines(&store);
    }
    "history"
}

fn all_lines(store: &Store) -> Vec<u8> {
    let mut lines = store.lines();
    let mut out = Vec::new();
    while lines.next(&mut out) > 0 {}
    assert_eq!(out.len() as u64, store.size_bytes());
    out
}

/// Parses snapshot lines both as one block and as one block per line, and checks that the results agree.
fn read(bytes: &[u8], revision: Revision) -> Result<Store, LineError> {
    let assemble = |blocks: Vec<StoreBlock>| Store::assemble(blocks, LogIndex::ZERO, revision);
    let whole = StoreBlock::parse(bytes).and_then(|block| assemble(vec![block]));
    let split: Result<Vec<_>, _> =
        bytes.split_inclusive(|byte| *byte == b'\n').map(StoreBlock::parse).collect();
    let split = split.and_then(assemble);
    assert_eq!(whole.is_ok(), split.is_ok(), "block boundaries do not affect validity");
    if let (Ok(whole), Ok(split)) = (&whole, &split) {
        assert_eq!(all_lines(whole), bytes, "parsed lines are rewritten byte for byte");
        assert_eq!((whole.state_hash(), whole.len()), (split.state_hash(), split.len()));
        let mut check = StoreCheck::default();
        let verified = BlockCheck::parse(bytes).and_then(|block| check.add(block));
        assert_eq!(verified.and_then(|()| check.state_hash(revision)), Ok(whole.state_hash()));
    }
    whole
}

#[cfg(test)]
#[test]
fn corpus_of_lines() {
    lograft_fuzz_helpers::play(
        "lines",
        lines,
        &["lines", "history", "unknown type", "refused", "store", "empty store"],
    );
}

#[cfg(test)]
#[test]
fn corpus() {
    lograft_fuzz_helpers::play("command", command, &["applied", "unknown command", "no command"]);
}
