//! Fuzz targets for `testing/fuzz`: apply arbitrary bytes as log entries, and parse them as snapshot lines.

use std::collections::BTreeMap;

use lograft_types::{LogIndex, Revision};

use super::store::model::Model;
use super::{
    ApplyError, ChangeBatch, Command, CommandError, KeyRange, LineError, Position, Store, StoreBlock,
    VersionedValue, Watcher, Window, WindowRead,
};

/// Applies payloads, one per line. A line that does not begin with a brace is a command in shorthand: `key=value`
/// sets the key and `key` deletes it; a prefix of `@` and one byte adds a condition on that revision.
///
/// Checks that an invalid payload changes nothing, that commands round-trip within the promised size, that the store
/// matches a simple model, that its hash matches its contents, and that a watcher ends up with an exact copy.
pub fn command(bytes: &[u8]) -> &'static str {
    let mut store = Store::new();
    store.enable_tombstones();
    let mut watch = Watch::new(bytes.len());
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
                let outcome = store.apply(index, &payload).expect("a command that can be decoded is applied");
                assert_eq!(outcome, model.run(&command));
                let all = store.list(b"", b"", u32::MAX, usize::MAX, false);
                assert_eq!(all, model.list(b"", b"", u32::MAX, usize::MAX));
                assert!(model.has_same_leases_as(&store), "leases and attached keys match the model");
                watch.window.extend(store.take_changes());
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
    reached
}

/// A client that mirrors a store by watching it.
struct Watch {
    window: Window,
    watcher: Watcher,
    copy: BTreeMap<bytes::Bytes, VersionedValue>,
}

impl Watch {
    fn new(window_bytes: usize) -> Self {
        let window = Window::new(window_bytes % 64 * 100, Revision::EMPTY_STORE);
        Self {
            window,
            watcher: Watcher::new(KeyRange::default(), Position::default()),
            copy: BTreeMap::new(),
        }
    }

    /// Applies the next batch of changes to the copy. Returns `false` once the watcher is up to date.
    fn poll(&mut self, store: &Store) -> bool {
        let batch = match self.watcher.read(&self.window, 20) {
            WindowRead::ChangeBatch(batch) => Some(batch),
            WindowRead::Nothing | WindowRead::Early(_) => None,
            WindowRead::Behind => self.watcher.catch_up(store, 20),
            WindowRead::Unfinished => return true,
        };
        let Some(ChangeBatch { changes, starts_over, .. }) = batch else { return false };
        if starts_over {
            self.copy.clear();
        }
        for change in changes {
            match change.stored.as_deref() {
                Some(stored) => drop(self.copy.insert(change.key.clone(), stored.clone())),
                None => drop(self.copy.remove(&change.key)),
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
        return read(bytes, Revision::new(u64::MAX)).map_or_else(
            |error| {
                assert!(!error.to_string().contains('\n'), "one line: {error}");
                if matches!(error, LineError::UnknownType { .. }) { "unknown type" } else { "refused" }
            },
            |_| "lines",
        );
    }
    let mut store = Store::new();
    if bytes.len() % 2 == 1 {
        store.enable_tombstones();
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

fn all_lines(store: &Store) -> Vec<u8> {
    let (mut lines, mut out) = (store.lines(), Vec::new());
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
    }
    whole
}

#[cfg(test)]
#[test]
fn corpus_of_lines() {
    lograft_fuzzing::play("lines", lines, &["lines", "unknown type", "refused", "store", "empty store"]);
}

#[cfg(test)]
#[test]
fn corpus() {
    lograft_fuzzing::play("command", command, &["applied", "unknown command", "no command"]);
}
