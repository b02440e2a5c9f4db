//! Tests of the events that a watcher receives, however far behind it is.

use std::collections::BTreeMap;

use proptest::prelude::*;

use super::*;
use crate::store::model::Model;
use crate::testing::history;
use crate::{Attachment, Command, Op, Txn};

/// A store, and optionally a model with its full history.
struct Bench {
    store: Store,
    model: Option<Model>,
}

/// A client that mirrors the keys that it watches.
struct Client {
    watcher: Watcher,
    copy: BTreeMap<Key, StoredValue>,
}

impl Bench {
    /// `limit_bytes` is the limit of the history; 0 for the default.
    fn new(limit_bytes: u64) -> Self {
        let mut bench = Self { store: Store::new(), model: None };
        bench.apply(&Command::LimitHistory { limit_bytes });
        bench
    }

    fn apply(&mut self, command: &Command) {
        if let Some(model) = &mut self.model {
            model.run_at(&self.store, command, 0);
        }
        self.store.apply_command(self.store.applied().next(), command);
    }

    fn set(&mut self, key: &str, value: &str) {
        let [key, value] = [key, value].map(|text| Bytes::copy_from_slice(text.as_bytes()));
        self.apply(&Command::Set { key, value, if_mod_revision: None });
    }

    fn delete(&mut self, key: &str) {
        self.apply(&Command::Delete { key: Bytes::copy_from_slice(key.as_bytes()), if_mod_revision: None });
    }

    fn compact(&mut self, through: u64) {
        self.apply(&Command::CompactTombstones { through: Revision::new(through) });
    }

    /// Returns a watcher's next batch: from the history if possible, otherwise as a diff.
    fn next_batch(&self, watcher: &mut Watcher, max_bytes: usize) -> Option<ChangeBatch> {
        match watcher.read(&self.store, max_bytes) {
            HistoryRead::ChangeBatch(batch) => Some(batch),
            HistoryRead::Nothing | HistoryRead::Early(_) => None,
            HistoryRead::Behind => {
                watcher.catch_up(&self.store, max_bytes).or_else(|| self.next_batch(watcher, max_bytes))
            }
            HistoryRead::Unfinished => self.next_batch(watcher, max_bytes),
        }
    }
}

fn watcher(prefix: &str, known: u64) -> Watcher {
    let prefix = Bytes::copy_from_slice(prefix.as_bytes());
    Watcher::new(KeyRange::prefix(&prefix), EventFilter::ALL, Position::at(Revision::new(known)))
}

/// `=` for a Set, `-` for a deletion, with the revision.
fn summary(batch: &ChangeBatch) -> Vec<String> {
    let show = |change: &Change| {
        let sign = if change.stored.is_some() { '=' } else { '-' };
        format!("{}{sign}{}", str::from_utf8(&change.key).unwrap(), change.revision)
    };
    batch.changes.iter().map(show).collect()
}

#[test]
fn every_change_is_delivered_once_and_in_order() {
    let mut bench = Bench::new(10_000);
    bench.set("a", "1");
    let mut watcher = watcher("a", 2);
    assert_eq!(bench.next_batch(&mut watcher, 1000), None, "a=2 was already delivered");
    bench.set("a", "2");
    bench.set("b", "not watched");
    bench.delete("a");
    bench.set("b", "nor this");
    let batch = bench.next_batch(&mut watcher, 1000).unwrap();
    assert_eq!(summary(&batch), ["a=3", "a-5"]);
    assert_eq!((batch.is_diff, batch.starts_over, batch.position.complete), (false, false, Revision::new(6)));
    assert_eq!(batch.changes[1].prev.as_ref().unwrap().value(), b"2");
    assert_eq!(bench.next_batch(&mut watcher, 1000), None);
}

#[test]
fn changes_of_one_revision_come_together() {
    let mut bench = Bench::new(10_000);
    for key in ["a1", "a2", "a3"] {
        bench.set(key, "0123456789");
    }
    let range = KeyRange::prefix(&Bytes::from_static(b"a"));
    let success = vec![Op::DeleteRange { range, prev_kv: false }];
    bench.apply(&Command::Txn(Txn { success, ..Default::default() }));
    let mut watcher = watcher("a", 1);
    let mut next = || summary(&bench.next_batch(&mut watcher, 1).unwrap());
    assert_eq!([next(), next(), next()], [["a1=2"], ["a2=3"], ["a3=4"]]);
    assert_eq!(next(), ["a1-5", "a2-5", "a3-5"]);
}

#[test]
fn a_revision_in_the_future_is_waited_for() {
    let mut bench = Bench::new(10_000);
    let mut watcher = watcher("", 3);
    for key in ["a", "b"] {
        assert_eq!(bench.next_batch(&mut watcher, 1000), None);
        bench.set(key, "older than wanted");
    }
    assert_eq!(bench.next_batch(&mut watcher, 1000), None);
    bench.set("c", "");
    assert_eq!(summary(&bench.next_batch(&mut watcher, 1000).unwrap()), ["c=4"]);
}

#[test]
fn a_watcher_behind_the_history_receives_a_diff() {
    let mut bench = Bench::new(1000);
    for key in ["a", "b", "c", "d"] {
        bench.set(key, "old");
    }
    let mut watcher = watcher("", 5);
    for _ in 0..3 {
        bench.set("b", "changed often");
    }
    bench.delete("c");
    bench.set("e", "made and gone");
    bench.delete("e");
    bench.set("x", "0123456789");
    let batch = bench.next_batch(&mut watcher, 1000).unwrap();
    assert_eq!(summary(&batch), ["b=8", "c-9", "e-11", "x=12"]);
    assert_eq!((batch.is_diff, batch.starts_over, batch.position.complete), (true, false, Revision::new(12)));
    bench.set("a", "1");
    assert!(
        !bench.next_batch(&mut watcher, 1000).unwrap().is_diff,
        "after the diff, the watcher receives every change"
    );
}

#[test]
fn a_new_watcher_receives_the_current_keys_and_then_changes() {
    let mut bench = Bench::new(10_000);
    let mut early = watcher("a", 0);
    let batch = bench.next_batch(&mut early, 1000).unwrap();
    assert_eq!(
        (summary(&batch), batch.starts_over, batch.position.complete),
        (vec![], true, Revision::new(1)),
        "the range is empty"
    );
    for key in ["a1", "a2", "a3"] {
        bench.set(key, "0123456789");
    }
    bench.delete("a2");
    let mut late = watcher("a", 0);
    let first = bench.next_batch(&mut late, 1).unwrap();
    assert_eq!(
        (summary(&first), first.starts_over, first.position.complete),
        (vec!["a1=2".into()], true, Revision::new(0))
    );
    bench.set("a1", "changed after delivery");
    let second = bench.next_batch(&mut late, 1).unwrap();
    assert_eq!((summary(&second), second.starts_over), (vec!["a3=4".into()], false));
    assert_eq!(second.position.complete, Revision::new(5), "all keys were delivered as of this revision");
    assert_eq!(summary(&bench.next_batch(&mut late, 1000).unwrap()), ["a1=6"]);
}

#[test]
fn a_watcher_that_missed_compacted_tombstones_starts_over() {
    let mut bench = Bench::new(1);
    for key in ["a", "b", "c"] {
        bench.set(key, "value");
    }
    let mut missed = watcher("", 4);
    let mut received = watcher("", 5);
    bench.delete("b");
    bench.set("c", "new");
    bench.compact(5);
    let batch = bench.next_batch(&mut missed, 1000).unwrap();
    assert_eq!((summary(&batch), batch.starts_over), (vec!["a=2".into(), "c=6".into()], true));
    let batch = bench.next_batch(&mut received, 1000).unwrap();
    assert_eq!((summary(&batch), batch.starts_over), (vec!["c=6".into()], false));
}

#[test]
fn a_partial_diff_counts_even_if_the_connection_broke_after_it() {
    let mut bench = Bench::new(1);
    for key in ["a", "b"] {
        bench.set(key, "value");
    }
    let first = bench.next_batch(&mut watcher("", 1), 1).unwrap();
    assert_eq!((summary(&first), first.position.complete), (vec!["a=2".into()], Revision::new(1)));
    bench.delete("a");
    let mut again = watcher("", first.position.complete.get());
    assert_eq!(summary(&bench.next_batch(&mut again, 1000).unwrap()), ["a-4", "b=3"]);
}

#[test]
fn an_interrupted_diff_resumes_without_older_changes() {
    let mut ahead = Bench::new(1);
    let mut behind = Bench::new(10_000);
    let histories = ["a1", "b1", "a2", "b2"];
    for value in histories {
        ahead.set(&value[..1], value);
    }
    let first = ahead.next_batch(&mut watcher("", 1), 1).unwrap();
    assert_eq!((summary(&first), first.position.to_string()), (vec!["a=4".into()], "1-5".into()));
    // The lagging node's history reaches back to revision 1, and would deliver the stale change a=2.
    let mut moved = Watcher::new(KeyRange::default(), EventFilter::ALL, Position::parse("1-5").unwrap());
    for value in histories {
        assert_eq!(moved.read(&behind.store, 1000), HistoryRead::Early(Revision::new(5)));
        assert_eq!(moved.catch_up(&behind.store, 1000), None);
        behind.set(&value[..1], value);
    }
    let rest = behind.next_batch(&mut moved, 1000).unwrap();
    assert_eq!((summary(&rest), rest.position.to_string()), (vec!["a=4".into(), "b=5".into()], "5".into()));
}

#[test]
fn a_watcher_with_a_partial_initial_state_starts_over_at_the_next_node() {
    let mut bench = Bench::new(10_000);
    for key in ["a", "b", "c"] {
        bench.set(key, "value");
    }
    let first = bench.next_batch(&mut watcher("", 0), 1).unwrap();
    assert_eq!((first.starts_over, first.position.to_string()), (true, "0-4".into()));
    let again = bench
        .next_batch(&mut Watcher::new(KeyRange::default(), EventFilter::ALL, first.position), 1000)
        .unwrap();
    assert_eq!((summary(&again).len(), again.starts_over, again.position.to_string()), (3, true, "4".into()));
}

#[test]
fn a_diff_completes_while_the_store_keeps_changing() {
    let mut bench = Bench::new(1);
    for key in ["a", "b", "c"] {
        bench.set(key, "0123456789");
    }
    let mut watcher = watcher("", 1);
    let mut delivered = Vec::new();
    while !watcher.position().is_whole() || delivered.is_empty() {
        delivered.extend(summary(&bench.next_batch(&mut watcher, 100).unwrap()));
        bench.set("a", "0123456789");
    }
    assert_eq!(delivered, ["a=2", "b=3", "c=4", "a=5"], "delivered changes are not repeated");
}

#[test]
fn a_revision_too_large_for_one_batch_is_delivered_in_fragments() {
    let mut bench = Bench::new(0);
    let keys = ["d", "b", "c", "a", "e"];
    for key in keys {
        bench.set(key, &key.repeat(1 << 20));
    }
    bench.set("f", "");
    let success = keys.map(|key| Op::Delete { key: key.into(), prev_kv: false }).into();
    bench.apply(&Command::Txn(Txn { success, ..Default::default() }));
    let resume = |bench: &Bench, text: &str, prev_kv| {
        let filter = EventFilter { prev_kv, ..EventFilter::ALL };
        let mut watcher = Watcher::new(KeyRange::default(), filter, Position::parse(text).unwrap());
        let batch = bench.next_batch(&mut watcher, usize::MAX).unwrap();
        format!(
            "{} to {}{}",
            summary(&batch).join(" "),
            batch.position,
            if batch.is_diff { ", a diff" } else { "" }
        )
    };
    assert_eq!(resume(&bench, "6", true), "f=7 to 7", "a revision is split only if it fills a batch");
    assert_eq!(resume(&bench, "7", true), "d-8 b-8 to 7+2");
    assert_eq!(resume(&bench, "7+2", true), "c-8 a-8 to 7+4");
    assert_eq!(resume(&bench, "7+4", true), "e-8 to 8");
    assert_eq!(resume(&bench, "7", false), "d-8 b-8 c-8 a-8 e-8 to 8");
    bench.apply(&Command::LimitHistory { limit_bytes: 10_000 });
    assert_eq!(resume(&bench, "7+2", true), "a-8 b-8 c-8 d-8 e-8 to 8, a diff");
    assert_eq!(resume(&bench, "7+2", false), "c-8 a-8 e-8 to 8", "deletions need no values");
}

fn delete_range(prefix: &str) -> Command {
    let range = KeyRange::prefix(&Bytes::copy_from_slice(prefix.as_bytes()));
    let success = vec![Op::DeleteRange { range, prev_kv: false }];
    Command::Txn(Txn { success, ..Default::default() })
}

#[test]
fn a_heavy_writer_does_not_evict_the_history_of_other_ranges() {
    const KIB: usize = 1 << 10;
    let mut bench = Bench::new(8 << 20);
    bench.set("mine", "1");
    for number in 0..2000 {
        bench.set(&format!("bulk/{number:04}"), "");
        bench.set("large", &"x".repeat(100 * KIB));
    }
    let since = bench.store.revision().get();
    bench.set("mine", "2");
    bench.apply(&delete_range("bulk/"));
    for _ in 0..20 {
        bench.set("large", &"x".repeat(100 * KIB));
    }
    bench.set("mine", "3");
    let mut mine = watcher("mine", 1);
    let mut received = Vec::new();
    while let Some(batch) = bench.next_batch(&mut mine, KIB) {
        assert!(!batch.is_diff);
        received.extend(summary(&batch));
    }
    let revisions = [2, since + 1, since + 23].map(|revision| format!("mine={revision}"));
    assert_eq!(received, revisions);
    for (prefix, changes) in [("bulk/", 2000), ("bulk/0003", 1), ("large", 1)] {
        let batch = bench.next_batch(&mut watcher(prefix, since), 200 * KIB).unwrap();
        assert_eq!((batch.changes.len(), batch.is_diff), (changes, false), "{prefix}");
    }
    let batch = bench.next_batch(&mut watcher("large", 1), 200 * KIB).unwrap();
    assert_eq!((batch.changes.len(), batch.is_diff), (1, true), "the oldest large values were dropped");
    bench.apply(&delete_range("large"));
    let batch = bench.next_batch(&mut watcher("large", since + 23), KIB).unwrap();
    assert!(!batch.is_diff, "recent large revisions are delivered as changes, not as a diff");
}

#[test]
fn a_bulk_import_does_not_evict_the_history_of_other_ranges() {
    let mut bench = Bench::new(0);
    for part in 0..1000 {
        bench.set("mine", "");
        let set = |number: usize| Op::Set {
            key: format!("import/{part:010}/{number:010}").into(),
            value: Some("value".into()),
            lease: Attachment::None,
            value_type: None,
            prev_kv: false,
        };
        let success = (0..128).map(set).collect();
        bench.apply(&Command::Txn(Txn { success, ..Default::default() }));
    }
    let mut mine = watcher("mine", 1);
    let mut received = 0;
    while let Some(batch) = bench.next_batch(&mut mine, 1 << 20) {
        assert!(!batch.is_diff);
        received += batch.changes.len();
    }
    assert_eq!(received, 1000);
}

#[test]
fn an_evicted_revision_causes_a_diff_only_for_the_ranges_that_it_changed() {
    let mut bench = Bench::new(1);
    for number in 0..500 {
        for prefix in ["a/", "m/", "z/"] {
            bench.set(&format!("{prefix}{number:03}"), "");
        }
    }
    let known = bench.store.revision().get();
    let success = ["a/", "z/"].map(|prefix| {
        let range = KeyRange::prefix(&Bytes::copy_from_slice(prefix.as_bytes()));
        Op::DeleteRange { range, prev_kv: false }
    });
    bench.apply(&Command::Txn(Txn { success: success.into(), ..Default::default() }));
    bench.apply(&Command::LimitHistory { limit_bytes: 0 });
    for (prefix, is_concerned) in
        [("a/1", true), ("b", false), ("m/", false), ("y", false), ("z/", true), ("zz", false)]
    {
        bench.set(prefix, "");
        let batch = bench.next_batch(&mut watcher(prefix, known), 1000).unwrap();
        assert_eq!(batch.is_diff, is_concerned, "{prefix}");
    }
}

#[test]
fn a_long_history_scan_is_done_in_steps() {
    let mut bench = Bench::new(100 << 20);
    for _ in 0..2 * MAX_REVISIONS {
        bench.set("b", "");
    }
    bench.set("a", "");
    let mut watcher = watcher("a", 1);
    for _ in 0..2 {
        assert_eq!(watcher.read(&bench.store, 1000), HistoryRead::Unfinished);
    }
    assert_eq!(summary(&bench.next_batch(&mut watcher, 1000).unwrap()), ["a=2002"]);
}

impl Client {
    /// Applies a batch to the copy, and checks it against the full history.
    fn receive(&mut self, batch: ChangeBatch, before: Revision, bench: &Bench) {
        if batch.starts_over {
            self.copy.clear();
        } else {
            assert!(batch.position.complete >= before, "the position never decreases");
        }
        if !batch.is_diff {
            let model = bench.model.as_ref().expect("a model");
            let due =
                model.events(self.watcher.range(), EventFilter::ALL, Position::at(before), batch.position);
            assert_eq!(batch.changes, due, "every change, once, in order");
        }
        for change in batch.changes {
            match change.stored.as_ref() {
                Some(stored) => drop(self.copy.insert(change.key.clone(), stored.clone())),
                None => drop(self.copy.remove(&change.key)),
            }
        }
    }

    fn check(&self, store: &Store) {
        let there = store.range(self.watcher.range());
        let copy = self.copy.iter().map(|(key, stored)| (&key[..], stored));
        assert!(there.eq(copy), "the copy differs from the store");
    }
}

proptest! {
    /// Every client's copy converges to the store, however small the history and however rarely the client polls.
    #[test]
    fn a_copy_kept_by_watching_equals_the_store(
        history in history(),
        prefixes in prop::collection::vec((prop::sample::select(vec!["", "a", "a/", "zz"]), 0..9_u64), 1..5),
        limit_bytes in prop::sample::select(vec![1_u64, 600, 3_000, 100_000]),
        listens in prop::collection::vec((0..60_usize, 0..5_usize, 1..80_usize), 0..80),
    ) {
        let mut bench = Bench { store: Store::new(), model: Some(Model::default()) };
        bench.apply(&Command::LimitHistory { limit_bytes });
        let mut clients: Vec<Client> = Vec::new();
        for (prefix, at) in prefixes {
            let known = if at < 2 { at } else { 0 };
            clients.push(Client { watcher: watcher(prefix, known), copy: BTreeMap::new() });
        }
        for (step, command) in history.iter().enumerate() {
            bench.apply(command);
            for (_, client, max_bytes) in listens.iter().filter(|(at, ..)| *at == step) {
                let Some(client) = clients.get_mut(*client) else { continue };
                let before = client.watcher.position().complete;
                if let Some(batch) = bench.next_batch(&mut client.watcher, *max_bytes) {
                    client.receive(batch, before, &bench);
                }
            }
        }
        for client in &mut clients {
            loop {
                let before = client.watcher.position().complete;
                match bench.next_batch(&mut client.watcher, 30) {
                    Some(batch) => client.receive(batch, before, &bench),
                    None => break,
                }
            }
            client.check(&bench.store);
            prop_assert_eq!(client.watcher.position().complete, bench.store.revision());
        }
    }
}
