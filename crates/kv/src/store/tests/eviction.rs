//! Tests of what the history keeps: recent revisions by default, and the past of quiet keys beside a heavy writer.

use lograft_fuzz_helpers::sized;

use super::*;
use crate::{
    Attachment, ChangePosition, Compacted, EventFilter, MAX_TOMBSTONES, MIN_OLD_HISTORY_BYTES,
    MIN_RECENT_HISTORY_BYTES, Op, Position, RECENT_HISTORY_MS, StoreBlock, Txn, Watcher, with_time,
};

const KIB: usize = 1 << 10;
const MIB: usize = 1 << 20;
const MINUTE_MS: u64 = 60_000;
const START_MS: u64 = 1000 * MINUTE_MS;

/// Returns a store in which the key `quiet` has the value `old` at revision 2, and another one since revision 3.
fn with_quiet_key(old: &str) -> Store {
    let mut store = Store::new();
    store.run(&set("quiet", old));
    store.run(&set("quiet", "new"));
    store
}

fn assert_quiet_key_survived(store: &Store, old: &str) {
    let status = store.history_status();
    assert!(status.size_bytes <= status.limit_bytes, "{status:?}");
    assert_eq!(store.oldest_revision(&KeyRange::only(&bytes("quiet"))), Revision::EMPTY_STORE);
    assert_eq!(store.get_at(b"quiet", Revision::new(2)), Ok(Some(versioned(old, 2, 2, 1).into())));
}

fn delete_prefix(store: &mut Store, prefix: &str) {
    let success = vec![Op::DeleteRange { range: KeyRange::prefix(&bytes(prefix)), prev_kv: false }];
    assert!(store.run(&Command::Txn(Txn { success, ..Txn::default() })).effect.is_change());
}

/// Sets keys to a value, in transactions of `txn_keys` keys.
fn set_all(store: &mut Store, keys: impl Iterator<Item = String>, value: &str, txn_keys: usize) {
    let set = |key: String| Op::Set {
        key: key.into(),
        value: Some(bytes(value)),
        lease: Attachment::None,
        value_type: None,
        prev_kv: false,
    };
    for ops in keys.map(set).collect::<Vec<_>>().chunks(txn_keys) {
        let txn = Command::Txn(Txn { success: ops.to_vec(), ..Txn::default() });
        store.apply_command(store.applied().next(), &txn);
    }
}

/// Creates 128 keys in one transaction.
fn import(store: &mut Store, part: usize) {
    set_all(store, (0..128).map(|number| format!("import/{part:010}/{number:010}")), "value", 128);
}

/// Applies the entry that a leader proposes to an idle store.
fn tick(store: &mut Store, time_ms: u64) {
    store
        .apply(
            store.applied().next(),
            &with_time(&Command::CompactTombstones { through: Revision::new(0) }.encode(), time_ms),
        )
        .unwrap();
}

/// Applies entries at a time until no eviction is due. Returns their number.
fn idle(store: &mut Store, time_ms: u64) -> usize {
    let mut count = 0;
    while store.is_eviction_due(time_ms) {
        tick(store, time_ms);
        count += 1;
        assert!(count < 1000, "the eviction does not end");
    }
    count
}

/// Replaces a key's value of 1 MiB `count` times. The versions share their memory.
fn churn(store: &mut Store, key: &str, count: usize) {
    if store.get(key.as_bytes()).is_none() {
        store.run(&set(key, &"x".repeat(MIB)));
    }
    let touch =
        Op::Set { key: bytes(key), value: None, lease: Attachment::None, value_type: None, prev_kv: false };
    let touch = Command::Txn(Txn { success: vec![touch], ..Txn::default() });
    (0..count).for_each(|_| drop(store.apply_command(store.applied().next(), &touch)));
}

fn size_mib(store: &Store) -> u64 {
    store.history_status().size_bytes.div_ceil(MIB as u64)
}

/// Returns the store that a node loads from a snapshot.
fn reloaded(store: &Store) -> Store {
    let mut lines = store.lines();
    let mut out = Vec::new();
    while lines.next(&mut out) > 0 {}
    assert_eq!(out.len() as u64, store.size_bytes());
    let loaded =
        Store::assemble([StoreBlock::parse(&out).unwrap()], store.applied(), store.revision()).unwrap();
    assert_eq!(
        (loaded.state_hash(), loaded.history_status()),
        (store.recompute_hash(), store.history_status())
    );
    loaded
}

#[test]
fn revisions_are_kept_for_ten_minutes_and_then_within_the_lower_limit() {
    let mut store = with_quiet_key("old");
    for minute in 0..10 {
        tick(&mut store, START_MS + minute * MINUTE_MS);
        churn(&mut store, "busy", 25);
    }
    assert_eq!(idle(&mut store, START_MS + RECENT_HISTORY_MS), 0);
    assert_eq!(store.history_status().oldest_revision, Revision::EMPTY_STORE);
    idle(&mut store, START_MS + RECENT_HISTORY_MS + 4 * MINUTE_MS + 1);
    assert_eq!(size_mib(&store), 125 + 32);
    idle(&mut store, START_MS + 2 * RECENT_HISTORY_MS);
    assert_eq!(size_mib(&store), 32);
    assert_quiet_key_survived(&store, "old");
    assert_eq!(idle(&mut store, u64::MAX), 0, "nothing is left to evict");
}

#[test]
fn a_setting_keeps_its_history_beside_a_busy_folder_at_any_level() {
    for (setting, busy) in [
        ("team-a/limit", "team-b/N"),
        ("prod/config/limit", "prod/workers/N"),
        ("prod/config/limit", "prod/workers/N/beat"),
        ("prod/config/limit", "prod/N"),
        ("prod/limit", "prod/workers/N"),
        ("/eu/prod/config/limit", "/eu/prod/workers/N"),
        ("config:limit", "session:N"),
    ] {
        let mut store = Store::new();
        store.run(&Command::Upgrade { feature_level: lograft_types::level::CURRENT });
        store.run(&Command::LimitHistory { limit_bytes: 256 << 10 });
        let mut revisions = Vec::new();
        for round in 0..10 {
            revisions.push(store.run(&set(setting, &round.to_string())).revision);
            set_all(
                &mut store,
                (0..500).map(|number| busy.replace('N', &(number % 400).to_string())),
                "x",
                1,
            );
        }
        assert!(store.history_status().floor > Revision::new(2000), "{busy} should have lost changes");
        let store = reloaded(&store);
        for (round, revision) in revisions.into_iter().enumerate() {
            let value =
                store.get_at(setting.as_bytes(), revision).map(|old| old.unwrap().to_versioned().value);
            assert_eq!(value, Ok(round.to_string().into()), "{setting} beside {busy}");
        }
    }
}

#[test]
fn a_flood_of_large_values_evicts_only_its_own_oldest_values() {
    let mut store = with_quiet_key("old");
    churn(&mut store, "warm", 100);
    let warm = store.revision();
    tick(&mut store, 1000);
    churn(&mut store, "flood", 400);
    assert_quiet_key_survived(&store, "old");
    let status = store.history_status();
    assert_eq!(status.limit_bytes, MIN_RECENT_HISTORY_BYTES + MIN_OLD_HISTORY_BYTES);
    assert_eq!(store.oldest_revision(&KeyRange::only(&bytes("warm"))), Revision::EMPTY_STORE);
    assert!(status.oldest_revision > warm && status.oldest_time_ms == 1000, "{status:?}");
    assert!(store.get_at(b"flood", status.oldest_revision).is_ok());
    assert_eq!(store.get_at(b"flood", Revision::new(status.oldest_revision.get() - 1)), Err(Compacted));
}

#[test]
fn many_revisions_become_old_in_bounded_steps_that_survive_a_snapshot() {
    let mut store = with_quiet_key("old");
    tick(&mut store, START_MS);
    for part in 0..400 {
        import(&mut store, part);
    }
    churn(&mut store, "import", 33);
    let later_ms = START_MS + RECENT_HISTORY_MS + 1;
    (0..3).for_each(|_| tick(&mut store, later_ms));
    let mut loaded = reloaded(&store);
    while store.is_eviction_due(later_ms) {
        for store in [&mut store, &mut loaded] {
            tick(store, later_ms);
            assert!(store.work() < 10_000, "{}", store.work());
            store.apply_command(store.applied().next(), &delete("missing"));
            assert!(store.work() < 1000, "{}", store.work());
        }
        assert_eq!(loaded.state_hash(), store.state_hash());
    }
    assert!(store.history_status().size_bytes <= MIN_OLD_HISTORY_BYTES);
    assert_eq!(store.get_at(b"quiet", Revision::new(2)), Ok(Some(versioned("old", 2, 2, 1).into())));
}

#[test]
fn revisions_age_while_the_clock_is_behind_the_log() {
    let mut store = Store::new();
    tick(&mut store, 1000 * START_MS);
    churn(&mut store, "busy", 50);
    assert_eq!(idle(&mut store, START_MS), 1, "the store must learn that the clock was set back");
    assert_eq!(idle(&mut store, START_MS + RECENT_HISTORY_MS), 0);
    idle(&mut store, START_MS + RECENT_HISTORY_MS + 1);
    assert_eq!(size_mib(&store), 32);
}

#[test]
fn a_clock_that_is_set_back_and_corrected_evicts_nothing() {
    let mut store = Store::new();
    tick(&mut store, START_MS);
    churn(&mut store, "busy", 50);
    for time_ms in [1, 1000, START_MS + 1000] {
        tick(&mut store, time_ms);
        churn(&mut store, "busy", 1);
    }
    assert_eq!(store.history_status().oldest_revision, Revision::EMPTY_STORE);
}

#[test]
fn deleting_all_data_can_be_undone_for_ten_minutes_beside_other_history() {
    let mut store = with_quiet_key("old");
    let large = "x".repeat(MIB);
    tick(&mut store, START_MS);
    set_all(&mut store, (0..300).map(|number| format!("bulk/{number}")), &large, 1);
    churn(&mut store, "busy", 200);
    let before = store.revision();
    assert!(store.can_undo_delete(&KeyRange::default()));
    delete_prefix(&mut store, "");
    tick(&mut store, START_MS + RECENT_HISTORY_MS);
    assert_eq!(store.history_status().oldest_revision, Revision::EMPTY_STORE);
    idle(&mut store, START_MS + RECENT_HISTORY_MS + 1);
    assert_eq!(store.get_at(b"bulk/7", before), Err(Compacted));
    let status = store.history_status();
    assert!(status.size_bytes <= MIN_OLD_HISTORY_BYTES, "{status:?}");
    assert_eq!(status.limit_bytes, MIN_RECENT_HISTORY_BYTES + MIN_OLD_HISTORY_BYTES);
}

#[test]
fn a_deletion_keeps_its_values_if_and_only_if_that_was_predicted() {
    let mut outcomes = Vec::new();
    for (others, keys, value_bytes) in
        itertools::iproduct!([0, 30, 200], [1, 20, 50, 70, 90, 200, 2000, 4000], [10, 10 * KIB])
    {
        let mut store = with_quiet_key("old");
        store.run(&Command::LimitHistory { limit_bytes: MIB as u64 });
        set_all(&mut store, (0..keys).map(|number| format!("bulk/{number}")), &"x".repeat(value_bytes), 100);
        set_all(&mut store, (0..others).map(|_| "other".to_owned()), &"x".repeat(10 * KIB), 1);
        let before = store.revision();
        let predicted = store.can_undo_delete(&KeyRange::prefix(&bytes("bulk/")));
        delete_prefix(&mut store, "bulk/");
        assert_eq!(store.get_at(b"bulk/0", before).is_ok(), predicted, "{others} {keys} {value_bytes}");
        assert!(store.history_status().size_bytes <= MIB as u64);
        outcomes.push(predicted);
    }
    assert!(outcomes.contains(&true) && outcomes.contains(&false));
}

#[test]
fn a_deletion_beyond_the_limit_keeps_its_records_and_evicts_nothing_else() {
    let mut store = with_quiet_key("old");
    store.run(&Command::LimitHistory { limit_bytes: MIB as u64 });
    set_all(&mut store, (0..1000).map(|number| format!("bulk/{number}")), &"x".repeat(2 * KIB), 1);
    let before = store.revision();
    delete_prefix(&mut store, "bulk/");
    assert_quiet_key_survived(&store, "old");
    assert_eq!(reloaded(&store).history_status().oldest_revision, store.revision());
    let diff = store.diff(&KeyRange::default(), before, store.revision()).unwrap();
    assert_eq!(diff.filter(|diff| diff.as_ref().unwrap().lacks_value()).count(), 1000);
}

/// Sets a limit of 1 MiB, and runs a flood with far more records than that. Checks that the whole past of `app/limit`
/// and `app/mode` can still be read, also from a snapshot.
fn assert_flood_spares_quiet_keys(flood: impl FnOnce(&mut Store)) {
    let mut store = Store::new();
    store.run(&Command::LimitHistory { limit_bytes: 1 << 20 });
    for command in [set("app/limit", "10"), set("app/mode", "on"), set("app/limit", "20"), delete("app/mode")]
    {
        store.run(&command);
    }
    flood(&mut store);
    for store in [reloaded(&store), store] {
        let status = store.history_status();
        assert!(status.floor > Revision::new(5) && status.size_bytes <= status.limit_bytes, "{status:?}");
        assert_eq!(store.get_at(b"app/limit", Revision::new(3)), Ok(Some(versioned("10", 2, 2, 1).into())));
        assert_eq!(store.get_at(b"app/mode", Revision::new(4)), Ok(Some(versioned("on", 3, 3, 1).into())));
        let quiet = KeyRange { start: bytes("app/l"), end: Some(bytes("app/n")) };
        let from = store.revision_before(0).unwrap();
        assert!(store.lists_changes_after(&quiet, from));
        let changes = store.changes(&quiet, from, ChangePosition { revision: store.revision(), op: 0 });
        assert!(changes.map(|change| change.unwrap().position.revision.get()).eq([5, 4, 3, 2]));
        assert!(!store.lists_changes_after(&KeyRange::default(), from), "the flood has lost records");
    }
}

#[test]
fn a_flood_of_small_changes_under_another_prefix_spares_quiet_keys() {
    for txn_keys in sized(vec![10], vec![1, 10, 128]) {
        assert_flood_spares_quiet_keys(|store| {
            set_all(store, (0..30_000).map(|number| format!("/bulk/{number}")), "value", txn_keys);
            delete_prefix(store, "/bulk/");
        });
    }
}

#[test]
fn a_compaction_purges_the_archive() {
    for (compacted, is_readable) in [(2, true), (3, false), (1000, false)] {
        let mut store = with_quiet_key("secret");
        store.run(&Command::LimitHistory { limit_bytes: 10_000 });
        set_all(&mut store, (0..1000).map(|number| format!("bulk/{number}")), "", 1);
        store.run(&Command::Compact { revision: Revision::new(compacted), purge: false });
        let mut lines = store.lines();
        let mut out = Vec::new();
        while lines.next(&mut out) > 0 {}
        assert_eq!(String::from_utf8(out).unwrap().contains("secret"), is_readable, "{compacted}");
        assert_eq!(store.state_hash(), store.recompute_hash());
    }
}

#[test]
fn a_watch_does_not_skip_archived_changes() {
    let mut store = with_quiet_key("old");
    store.run(&Command::LimitHistory { limit_bytes: 10_000 });
    set_all(&mut store, (0..1000).map(|number| format!("bulk/{number}")), "", 1);
    let range = KeyRange::only(&bytes("quiet"));
    let start = Position::at(Revision::new(2));
    let batch = Watcher::new(range, EventFilter::ALL, start).catch_up(&store, 1000).unwrap();
    assert!(batch.is_diff && batch.changes.iter().map(|change| change.revision.get()).eq([3]), "{batch:?}");
}

#[test]
fn the_default_limit_for_old_revisions_is_a_quarter_of_a_large_state() {
    let mut store = Store::new();
    let large = "x".repeat(1 << 20);
    assert_eq!(store.history_status().old_limit_bytes, MIN_OLD_HISTORY_BYTES);
    for number in 0..132 {
        store.run(&set(&number.to_string(), &large));
    }
    assert_eq!(store.history_status().old_limit_bytes >> 20, 33);
}

#[test]
fn tombstones_exceed_their_limit_while_the_history_needs_them() {
    let mut store = Store::new();
    store.run(&Command::LimitHistory { limit_bytes: 1 << 30 });
    let parts = MAX_TOMBSTONES / 128 + 1;
    (0..parts).for_each(|part| import(&mut store, part));
    let before = store.revision();
    (0..parts).for_each(|part| delete_prefix(&mut store, &format!("import/{part:010}/")));
    assert_eq!((store.tombstones.len(), store.compacted_through()), (parts * 128, Revision::new(0)));
    assert!(store.get_at(b"import/0000000000/0000000000", before).is_ok_and(|found| found.is_some()));
    store.run(&Command::LimitHistory { limit_bytes: 1 });
    assert!(store.tombstones.len() > MAX_TOMBSTONES, "one command evicts only a few tombstones");
    assert_eq!(idle(&mut store, START_MS), 1);
    assert_eq!((store.tombstones.len(), store.compacted_through()), (MAX_TOMBSTONES, before.next()));
}

/// Returns a store at `feature_level` in which `replace` has just replaced 40 MiB, and the revision before that.
fn after_replacing(feature_level: u32, replace: fn(&mut Store)) -> (Store, Revision) {
    let mut store = Store::new();
    store.run(&Command::Upgrade { feature_level });
    tick(&mut store, START_MS);
    set_all(&mut store, (0..40).map(|number| format!("app/{number}")), &"x".repeat(MIB), 1);
    let before = store.revision();
    replace(&mut store);
    (store, before)
}

fn overwrite_all(store: &mut Store, is_brief: bool) {
    let set = |number| Op::Set {
        key: format!("app/{number}").into(),
        value: Some(bytes("new")),
        lease: Attachment::None,
        value_type: None,
        prev_kv: false,
    };
    let txn = Command::Txn(Txn { success: (0..40).map(set).collect(), ..Txn::default() });
    let annotation = crate::Annotation { is_brief, message: "why".into(), ..Default::default() };
    store.apply_command(store.applied().next(), &Command::Annotated(annotation.into(), txn.into()));
}

#[test]
fn what_a_deletion_or_an_import_has_replaced_stays_for_a_day() {
    let day_ms = 24 * 60 * MINUTE_MS;
    let current = lograft_types::level::CURRENT;
    let delete: fn(&mut Store) = |store| delete_prefix(store, "app/");
    for (feature_level, replace, is_protected) in [
        (current, delete, true),
        (current, |store| overwrite_all(store, true), true),
        (current, |store| overwrite_all(store, false), false),
        (6, delete, false),
    ] {
        let (mut store, before) = after_replacing(feature_level, replace);
        let can_undo = |store: &Store| {
            (0..40).all(|number| store.get_at(format!("app/{number}").as_bytes(), before).is_ok())
        };
        assert!(can_undo(&store));
        // Overwrites in the same folder and in another one age as ever.
        for (minute, key) in [(20, "app/busy"), (40, "busy"), (60, "app/busy")] {
            idle(&mut store, START_MS + minute * MINUTE_MS);
            tick(&mut store, START_MS + minute * MINUTE_MS);
            churn(&mut store, key, 50);
        }
        idle(&mut store, START_MS + 90 * MINUTE_MS);
        let mut store = reloaded(&store);
        idle(&mut store, START_MS + day_ms);
        assert_eq!(can_undo(&store), is_protected);
        assert!(size_mib(&store) <= 32 + 41);

        idle(&mut store, START_MS + day_ms + 3 * 60 * MINUTE_MS);
        assert!(!can_undo(&reloaded(&store)) && size_mib(&store) <= 32);
    }
}

#[test]
fn a_protected_deletion_gives_way_to_a_lower_limit() {
    let (mut store, _) = after_replacing(lograft_types::level::CURRENT, |store| delete_prefix(store, "app/"));
    idle(&mut store, START_MS + 20 * MINUTE_MS);
    store.run(&Command::LimitHistory { limit_bytes: 8 * MIB as u64 });
    idle(&mut store, START_MS + 21 * MINUTE_MS);
    assert!(size_mib(&reloaded(&store)) <= 8);
}

#[test]
fn a_deletion_is_protected_whatever_else_its_revision_does() {
    fn with_set(store: &mut Store, key: &str, lease: Attachment) {
        let set =
            Op::Set { key: bytes(key), value: Some(bytes("v")), lease, value_type: None, prev_kv: false };
        let delete = Op::DeleteRange { range: KeyRange::prefix(&bytes("app/")), prev_kv: false };
        let txns = if key == "other" { vec![vec![set, delete]] } else { vec![vec![set], vec![delete]] };
        for success in txns {
            store.apply_command(store.applied().next(), &Command::Txn(Txn { success, ..Txn::default() }));
        }
    }
    let replacements: [fn(&mut Store); 2] = [
        |store| with_set(store, "other", Attachment::None),
        |store| with_set(store, "app/session", Attachment::Ttl { ttl_ms: 1000 }),
    ];
    for replace in replacements {
        let (mut store, before) = after_replacing(lograft_types::level::CURRENT, replace);
        idle(&mut store, START_MS + 60 * MINUTE_MS);
        assert!(
            (0..40).all(|number| matches!(
                store.get_at(format!("app/{number}").as_bytes(), before),
                Ok(Some(_))
            ))
        );
    }
}

#[test]
fn what_an_import_has_replaced_can_be_read_although_later_changes_of_its_keys_are_evicted() {
    let (mut store, before) =
        after_replacing(lograft_types::level::CURRENT, |store| overwrite_all(store, true));
    let import = store.revision();
    store.run(&set("app/7", &"y".repeat(MIB)));
    for minute in [20, 40] {
        tick(&mut store, START_MS + minute * MINUTE_MS);
        churn(&mut store, "app/7", 50);
        idle(&mut store, START_MS + (minute + 15) * MINUTE_MS);
    }
    // Many small records exceed the limit too, and then whole revisions are evicted.
    (0..2000).for_each(|_| set_all(&mut store, (0..100).map(|key| format!("app/small{key}")), "", 100));
    idle(&mut store, START_MS + 120 * MINUTE_MS);

    let range = KeyRange::prefix(&bytes("app/"));
    assert_eq!(store.get_at(b"app/7", before), Err(Compacted));
    let replaced: Vec<_> = store.replaced(&range, before, import).unwrap().collect();
    assert_eq!(replaced.len(), 40);
    for key in replaced {
        assert_eq!(key.before.unwrap().retained().map(|old| old.value().len()), Some(MIB));
        assert_eq!(key.is_changed_since, *key.key == *b"app/7");
    }
    assert!(store.replaced(&range, before, import.next()).is_err(), "the next revision is evicted");
}
