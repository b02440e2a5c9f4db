//! Tests of reads of past revisions: against the model, and at the boundaries of the history.

use lograft_fuzz_helpers::sized;

use super::*;
use crate::testing::{Step, keys, selections, steps};
use crate::{
    Attachment, ChangePosition, Compacted, EventFilter, Op, PastChange, Position, Refusal, RequestId,
    Selection, Txn, UserRef, with_time,
};

fn at(revision: u64) -> Revision {
    Revision::new(revision)
}

fn compact(revision: u64) -> Command {
    Command::Compact { revision: at(revision), purge: false }
}

fn restore(revision: u64) -> Command {
    Command::Bump { revision: at(revision), ages_keys: false }
}

/// Returns a key's value at a revision.
fn value_at(store: &Store, key: &str, revision: u64) -> Result<Option<Bytes>, Compacted> {
    Ok(store.get_at(key.as_bytes(), at(revision))?.map(|stored| stored.to_versioned().value))
}

/// Returns the number of keys at a revision.
fn count_at(store: &Store, revision: u64) -> Result<usize, Compacted> {
    let all = Selection { limit: u32::MAX, max_bytes: usize::MAX, ..Selection::default() };
    Ok(store.page_at(&all, at(revision))?.items.len())
}

/// Returns all retained changes, newest first.
fn changes(store: &Store) -> Vec<PastChange> {
    let end = ChangePosition { revision: store.revision().next(), op: 0 };
    store.changes(&KeyRange::default(), at(0), end).map(Result::unwrap).collect()
}

impl Store {
    fn run_at(&mut self, command: &Command, time_ms: u64) -> Outcome {
        self.apply(self.applied.next(), &with_time(&command.encode(), time_ms))
            .expect("a command with a time")
    }

    /// Evicts all of the history so far.
    fn evict_history(&mut self) {
        self.run(&Command::LimitHistory { limit_bytes: 1 });
        self.run(&Command::LimitHistory { limit_bytes: 0 });
    }
}

#[test]
fn the_floor_can_be_read_and_earlier_revisions_only_for_keys_that_did_not_change() {
    let mut store = store_of(&["quiet"]);
    store.run(&set("a", "3"));
    store.run(&set("a", "4"));
    store.evict_history();
    store.run(&set("a", "5"));
    assert_eq!((store.history_status().floor, store.oldest_revision(&KeyRange::default())), (at(4), at(4)));
    assert_eq!(
        [3, 4, 5].map(|revision| value_at(&store, "a", revision)),
        [Err(Compacted), Ok(Some("4".into())), Ok(Some("5".into()))]
    );
    assert_eq!([3, 4].map(|revision| count_at(&store, revision)), [Err(Compacted), Ok(2)]);
    assert_eq!(value_at(&store, "quiet", 2), Ok(Some("0123456789".into())));
    assert_eq!(value_at(&store, "quiet", 1), Err(Compacted));
    assert!(store.changed_keys(at(3)).is_none());
    assert!(store.changed_keys(at(4)).unwrap().eq([(at(5), &b"a"[..])]));
}

#[test]
fn a_key_that_was_deleted_at_the_floor_is_not_reported_as_absent_before_it() {
    let mut store = store_of(&["a", "b"]);
    store.run(&delete("a"));
    store.evict_history();
    store.run(&delete("b"));
    for through in [0, 99] {
        store.run(&Command::CompactTombstones { through: at(through) });
        assert_eq!([3, 4].map(|revision| value_at(&store, "a", revision)), [Err(Compacted), Ok(None)]);
        assert_eq!([3, 4, 5].map(|revision| count_at(&store, revision)), [Err(Compacted), Ok(1), Ok(0)]);
    }
    assert_eq!(store.compacted_through(), at(4), "the tombstone of b is needed");
}

#[test]
fn a_key_that_is_recreated_after_its_tombstone_was_compacted_does_not_hide_its_earlier_life() {
    let mut store = store_of(&["a"]);
    store.run(&delete("a"));
    store.run(&set("b", ""));
    store.evict_history();
    store.run(&Command::CompactTombstones { through: at(4) });
    store.run(&set("a", "again"));
    assert_eq!(
        [2, 3, 4, 5].map(|revision| value_at(&store, "a", revision)),
        [Err(Compacted), Err(Compacted), Ok(None), Ok(Some("again".into()))]
    );
    assert!(!store.lists_changes_after(&KeyRange::only(&bytes("a")), at(2)));
}

#[test]
fn a_compaction_keeps_its_revision_and_purges_what_that_replaced() {
    let mut store = store_of(&["quiet"]);
    for value in ["secret", "4", "5"] {
        store.run(&set("a", value));
    }
    assert_eq!(store.run(&compact(4)), Outcome { revision: at(5), effect: Effect::Noted });
    assert_eq!(value_at(&store, "a", 4), Ok(Some("4".into())));
    assert_eq!(["a", "quiet"].map(|key| value_at(&store, key, 3)), [Err(Compacted), Err(Compacted)]);
    let mut lines = store.lines();
    let mut out = Vec::new();
    while lines.next(&mut out) > 0 {}
    assert!(!String::from_utf8(out).unwrap().contains("secret"));
    assert_eq!(store.run(&compact(4)).effect, Effect::Refused(Refusal::Compacted { compacted: at(4) }));
    assert_eq!(store.run(&compact(6)).effect, Effect::Refused(Refusal::FutureRevision { present: at(5) }));
    assert_eq!(store.run(&compact(5)).effect, Effect::Noted);
}

#[test]
fn the_changes_of_a_revision_keep_the_order_of_their_operations() {
    let mut store = store_of(&["m"]);
    let set = |key, value| Op::Set {
        key: bytes(key),
        value: Some(bytes(value)),
        lease: Attachment::None,
        value_type: None,
        prev_kv: false,
    };
    let success = vec![
        set("z", "first"),
        Op::Delete { key: bytes("m"), prev_kv: false },
        set("z", "last"),
        set("a", ""),
    ];
    store.run(&Command::Txn(Txn { success, ..Txn::default() }));
    let show = |change: PastChange| {
        format!("{}+{} {:?}", change.position.revision, change.position.op, change.diff.key)
    };
    let listed: Vec<_> = changes(&store).into_iter().map(show).collect();
    assert_eq!(listed, [r#"3+2 "a""#, r#"3+1 "m""#, r#"3+0 "z""#, r#"2+0 "m""#]);
    assert_eq!([2, 3].map(|revision| value_at(&store, "z", revision)), [Ok(None), Ok(Some("last".into()))]);
}

#[test]
fn a_change_has_its_user_and_the_latest_time_in_the_log() {
    let mut store = Store::new();
    store.run_at(&Command::Authenticated(UserRef::User("ann".to_owned()), Box::new(set("a", ""))), 100);
    store.run(&set("a", "no time"));
    store.run_at(&set("a", "an earlier time"), 50);
    store.run_at(&delete("missing"), 200);
    store.run(&delete("a"));
    let changes = changes(&store);
    let authors: Vec<_> =
        changes.iter().map(|change| (change.author.time_ms, change.author.user.as_deref())).collect();
    assert_eq!(authors, [(200, None), (100, None), (100, None), (100, Some("ann"))]);
    store.run_at(&restore(1000), 70);
    assert_eq!(store.time_ms(), 200, "not even a restore turns the time back");
}

/// Returns a store with changes at the revisions 2 to 4, 11 and 31, and restores at 10, 20 and 30.
fn restored_store() -> Store {
    let mut store = store_of(&["quiet", "a"]);
    for command in [delete("a"), restore(10), set("a", "11"), restore(20), restore(30), set("a", "31")] {
        store.run(&command);
    }
    store
}

/// Returns the revisions at which a key can be read.
fn readable(store: &Store, key: &str) -> Vec<u64> {
    (1..=store.revision().get()).filter(|revision| value_at(store, key, *revision).is_ok()).collect()
}

#[test]
fn restores_keep_the_history_except_the_revisions_that_they_skip() {
    let store = restored_store();
    for key in ["a", "quiet", "missing"] {
        assert_eq!(readable(&store, key), [1, 2, 3, 4, 10, 11, 30, 31], "{key}");
    }
    assert_eq!([3, 4, 10, 11, 30].map(|revision| count_at(&store, revision)), [2, 1, 1, 2, 2].map(Ok));
    assert!(changes(&store).iter().map(|change| change.position.revision.get()).eq([31, 11, 4, 3, 2]));
    let all = KeyRange::default();
    let diff = |(from, to)| store.diff(&all, at(from), at(to)).map(Iterator::count);
    assert_eq!([(3, 31), (3, 5), (9, 31)].map(diff), [Ok(1), Err(Compacted), Err(Compacted)]);
    assert_eq!(
        [4, 5, 9, 10].map(|known| store.lists_changes_after(&all, at(known))),
        [true, false, false, true]
    );
    assert_eq!([11, 29, 30].map(|known| store.changed_keys(at(known)).is_some()), [false, false, true]);
}

#[test]
fn skipped_revisions_stay_unreadable_while_the_changes_before_them_are_evicted() {
    let mut store = restored_store();
    let mut floors = Vec::new();
    while store.history_status().size_bytes > 0 {
        store.run(&Command::LimitHistory { limit_bytes: store.history_status().size_bytes - 1 });
        let floor = store.history_status().floor.get();
        let expected = [1, 2, 3, 4, 10, 11, 30, 31].into_iter().filter(|revision| *revision >= floor.min(30));
        assert_eq!(readable(&store, "quiet"), expected.collect::<Vec<_>>(), "with the floor at {floor}");
        floors.push(floor);
    }
    floors.retain(|floor| *floor > 1);
    floors.dedup();
    assert_eq!(floors, [3, 10, 30, 31]);
}

#[test]
fn a_compaction_cannot_precede_the_last_restore() {
    let mut store = restored_store();
    for revision in [4, 11, 29] {
        assert_eq!(
            store.run(&compact(revision)).effect,
            Effect::Refused(Refusal::Compacted { compacted: at(30) })
        );
    }
    assert_eq!(store.run(&compact(30)).effect, Effect::Noted);
    assert_eq!((readable(&store, "a"), changes(&store).len()), (vec![30, 31], 1));
}

#[test]
fn revision_before_excludes_its_time_and_fails_beyond_the_history() {
    let mut store = Store::new();
    for time_ms in [100, 200, 200, 300] {
        store.run_at(&set("a", ""), time_ms);
    }
    let before =
        |store: &Store| [100, 101, 200, 201, 301].map(|ms| store.revision_before(ms).ok().map(Revision::get));
    assert_eq!(before(&store), [1, 2, 2, 4, 5].map(Some));
    store.run(&compact(4));
    assert_eq!(before(&store), [None, None, None, Some(4), Some(5)], "revision 3 was written at 200");
}

#[test]
fn a_retry_with_another_time_is_a_duplicate() {
    let request_id = RequestId { id: "once".to_owned(), issued: Some(at(1)) };
    let request = Command::Idempotent(request_id, Box::new(set("a", "1")));
    for request in
        [request.clone(), Command::Authenticated(UserRef::User("ann".to_owned()), Box::new(request))]
    {
        let mut store = Store::new();
        let first = store.run_at(&request, 100);
        assert_eq!([store.run_at(&request, 200), store.run(&request)], [first.clone(), first]);
        assert_eq!(store.revision(), at(2));
    }
}

#[test]
fn every_version_of_a_key_that_was_overwritten_many_times_can_be_read() {
    let end = sized(10_002, 100_002);
    let mut store = Store::new();
    for revision in 2..end {
        store.run(&set("a", &revision.to_string()));
    }
    for revision in 2..end {
        assert_eq!(value_at(&store, "a", revision), Ok(Some(revision.to_string().into())));
    }
    assert_eq!(value_at(&store, "a", 1), Ok(None));
}

#[test]
fn keys_that_changed_since_a_past_revision_count_more_against_the_limit_of_a_transaction() {
    let mut store = Store::new();
    for number in 0..2000 {
        store.run(&set(&format!("{:03}", number % 1000), ""));
    }
    let is_refused = |revision, is_complete, lists| {
        let selection =
            Selection { revision: Some(at(revision)), limit: 1, is_complete, ..Selection::default() };
        let txn = Txn { success: vec![Op::List(selection); lists], ..Txn::default() };
        store.read(None, &txn) == Effect::Refused(Refusal::TooLarge)
    };
    assert_eq!([100, 101].map(|lists| is_refused(2001, true, lists)), [false, true]);
    assert_eq!([25, 26].map(|lists| is_refused(1001, false, lists)), [false, true]);
    assert_eq!([14, 15].map(|lists| is_refused(1001, true, lists)), [false, true]);
}

fn filters() -> impl Strategy<Value = EventFilter> {
    let mostly = || prop::bool::weighted(0.8);
    (mostly(), mostly(), any::<bool>()).prop_map(|(sets, deletes, prev_kv)| EventFilter {
        sets,
        deletes,
        prev_kv,
        authors: false,
    })
}

/// Generates selections of any range, of all keys, and of one key.
fn reads() -> impl Strategy<Value = Selection> {
    let range = prop_oneof![
        Just(None),
        Just(Some(KeyRange::default())),
        keys().prop_map(|key| Some(KeyRange::only(&key)))
    ];
    (selections(keys()), range, 1..5_usize).prop_map(|(selection, range, scale)| Selection {
        range: range.unwrap_or(selection.range),
        limit: selection.limit * scale as u32,
        max_bytes: selection.max_bytes * scale.pow(3),
        ..selection
    })
}

proptest! {
    #[test]
    fn every_read_of_the_past_equals_the_model_or_reports_a_gap(
        steps in steps(),
        reads in prop::collection::vec((0..100_usize, reads(), filters(), 0..3_u32, 0..1200_u64), 1..8),
    ) {
        let mut store = Store::new();
        let mut model = Model::default();
        for (number, step) in steps.iter().enumerate() {
            let Step { command, time_ms } = step;
            let expected = model.run_at(&store, command, time_ms.unwrap_or(0));
            prop_assert_eq!(step.apply(&mut store), expected);
            model.check_history(&store);
            let due = reads.iter().filter(|(after, ..)| number == (*after).min(steps.len() - 1));
            for (_, selection, filter, next_op, time_ms) in due {
                prop_assert_eq!(store.state_hash(), store.recompute_hash());
                model.check_time(&store, *time_ms);
                for revision in model.revisions() {
                    model.check_reads(&store, selection, revision);
                    let start = Position::parse(&format!("{revision}+{next_op}")).unwrap_or(Position::at(revision));
                    model.check_watch(&store, &selection.range, *filter, start);
                }
            }
        }
    }
}
