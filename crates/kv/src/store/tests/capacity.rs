//! Tests of a store within a capacity: the history gives way, then the data stops growing.

use lograft_types::{LeaseId, level};

use super::*;
use crate::{
    Attachment, Capacity, Compacted, MIN_HISTORY_BYTES, Op, Publication, Refusal, RequestId, StoreBlock, Txn,
};

const CAPACITY_BYTES: u64 = 16 << 20;
const RESERVE_BYTES: u64 = CAPACITY_BYTES / 128;

fn apply(store: &mut Store, command: &Command) -> Effect {
    store.apply_command(store.applied().next(), command).effect
}

fn publish(store: &mut Store, capacity: Capacity) {
    apply(store, &Command::Upgrade { feature_level: level::CURRENT });
    apply(store, &Command::Publish(Publication { members: Vec::new(), capacity }));
}

fn small_store() -> Store {
    let mut store = Store::new();
    publish(&mut store, Capacity::new(CAPACITY_BYTES));
    store
}

fn with_id(number: usize, command: Command) -> Command {
    Command::Idempotent(RequestId { id: format!("{number:032}"), issued: None }, Box::new(command))
}

fn delete_prefix(prefix: &str) -> Command {
    let success = vec![Op::DeleteRange { range: KeyRange::prefix(&bytes(prefix)), prev_kv: false }];
    Command::Txn(Txn { success, large_result_bytes: Some(1024), ..Txn::default() })
}

/// Adds keys until one is refused, and checks that the state stays within the capacity. Returns their number.
fn fill(store: &mut Store, value: &str) -> usize {
    for number in 0.. {
        let effect = apply(store, &with_id(number, set(&format!("k/{number}"), value)));
        let memory = store.memory();
        let is_history_minimal = memory.history_bytes <= MIN_HISTORY_BYTES;
        assert!(memory.total_bytes() <= CAPACITY_BYTES + 1024 || is_history_minimal, "{memory:?}");
        if !effect.is_change() {
            let limit_bytes = store.data_limit_bytes().unwrap();
            assert_eq!(effect, Effect::Refused(Refusal::MemoryFull { limit_bytes }));
            return number;
        }
    }
    unreachable!()
}

fn reloaded(store: &Store) -> Store {
    let mut lines = store.lines();
    let mut text = Vec::new();
    while lines.next(&mut text) > 0 {}
    Store::assemble([StoreBlock::parse(&text).unwrap()], store.applied(), store.revision()).unwrap()
}

#[test]
fn the_history_gives_way_and_then_only_growth_is_refused() {
    let mut store = small_store();
    let value = "v".repeat(50_000);
    for _ in 0..700 {
        assert!(apply(&mut store, &set("hot", &value)).is_change());
    }
    assert!((CAPACITY_BYTES / 20 * 9..=CAPACITY_BYTES / 2).contains(&store.memory().history_bytes));

    let refused = fill(&mut store, &value);
    assert!(store.is_memory_full());
    let grant = Command::Grant { lease: LeaseId::new(1), ttl_ms: 1000, label: None };
    for growth in [grant, set("hot", &value.repeat(2))] {
        assert!(matches!(apply(&mut store, &growth), Effect::Refused(Refusal::MemoryFull { .. })));
    }
    assert!(apply(&mut store, &set("hot", &value)).is_change());

    assert!(apply(&mut store, &delete_prefix("hot")).is_change());
    let retry = with_id(refused, set(&format!("k/{refused}"), &value));
    assert!(apply(&mut store, &retry).is_change(), "the refusal is not recorded");
}

#[test]
fn the_history_shrinks_to_half_of_the_capacity_when_the_upgrade_is_finalized() {
    let feature_level = level::Feature::HistoryLeavesHalf.level();
    let value = "v".repeat(50_000);
    for (quota_bytes, limit_bytes) in [(0, 0), (1 << 30, 0), (0, 1 << 30)] {
        let mut store = Store::new();
        let capacity = Capacity { quota_bytes, ..Capacity::new(CAPACITY_BYTES) };
        apply(&mut store, &Command::Upgrade { feature_level: feature_level - 1 });
        apply(&mut store, &Command::Publish(Publication { members: Vec::new(), capacity }));
        apply(&mut store, &Command::LimitHistory { limit_bytes });
        for _ in 0..400 {
            apply(&mut store, &set("hot", &value));
        }
        assert!(store.memory().history_bytes > CAPACITY_BYTES / 10 * 9);

        apply(&mut store, &Command::Upgrade { feature_level });
        apply(&mut store, &set("hot", &value));
        assert!((CAPACITY_BYTES / 20 * 9..=CAPACITY_BYTES / 2).contains(&store.memory().history_bytes));
    }
}

/// Returns a store with 2,000 empty values, whose last write has exceeded the data limit by more than the reserve.
fn overfull_store() -> Store {
    let mut store = small_store();
    for number in 0..2000 {
        apply(&mut store, &set(&format!("small/{number}"), ""));
    }
    fill(&mut store, &"v".repeat(1_000_000));
    assert!(store.memory().data_bytes > store.data_limit_bytes().unwrap() + RESERVE_BYTES);
    store
}

#[test]
fn only_small_overwrites_draw_on_the_growth_reserve() {
    let mut store = overfull_store();
    let txn = |keys: [&str; 2], length: usize| {
        let value = Some(bytes(&"v".repeat(length)));
        let puts = keys.map(|key| Op::Set {
            key: bytes(key),
            value: value.clone(),
            lease: Attachment::None,
            value_type: None,
            prev_kv: false,
        });
        Command::Txn(Txn { success: puts.into(), ..Txn::default() })
    };
    for (command, passes) in [
        (set("new", ""), false),
        (set("small/0", &"v".repeat(129)), false),
        (set("small/0", &"v".repeat(128)), true),
        (txn(["small/1", "new"], 1), false),
        (txn(["small/1", "small/2"], 65), false),
        (txn(["small/1", "small/2"], 64), true),
    ] {
        assert_eq!(apply(&mut store, &command).is_change(), passes, "{command:?}");
    }
}

#[test]
fn the_growth_reserve_bounds_the_net_growth_until_the_data_is_below_its_limit() {
    let mut store = overfull_store();
    let grows = |store: &mut Store, number: u64| {
        apply(store, &set(&format!("small/{number}"), &"v".repeat(128))).is_change()
    };
    let refused = RESERVE_BYTES / 128;
    for number in 0..refused {
        assert!(grows(&mut store, number), "{number}");
    }
    assert_eq!(reloaded(&store), store);
    store = reloaded(&store);
    publish(&mut store, Capacity::new(CAPACITY_BYTES));
    assert!(!grows(&mut store, refused));

    let mut lowered = store.clone();
    publish(&mut lowered, Capacity::new(CAPACITY_BYTES / 2));
    assert!(grows(&mut lowered, refused), "another capacity has its own reserve");

    apply(&mut store, &set("small/0", ""));
    assert!(grows(&mut store, refused), "a value that shrinks returns its bytes");
    assert!(!grows(&mut store, 0));

    apply(&mut store, &set("k/0", ""));
    apply(&mut store, &set("k/0", &"v".repeat(1_000_000)));
    assert!(store.is_memory_full());
    assert!(grows(&mut store, 0));
}

#[test]
fn no_transaction_adds_keys_or_attachments_to_full_data() {
    let mut store = small_store();
    let lease = LeaseId::new(1);
    apply(&mut store, &Command::Grant { lease, ttl_ms: 1000, label: None });
    fill(&mut store, &"v".repeat(13_000));
    let put = |key: String, value, lease| Op::Set {
        key: key.into(),
        value,
        lease,
        value_type: None,
        prev_kv: false,
    };

    let attach = vec![put("k/0".to_owned(), None, Attachment::To(lease))];
    let mut swap: Vec<_> =
        (0..120).map(|key| put(key.to_string(), Some(bytes("")), Attachment::None)).collect();
    swap.push(Op::Delete { key: "k/0".into(), prev_kv: false });
    for success in [attach, swap] {
        let effect = apply(&mut store, &Command::Txn(Txn { success, ..Txn::default() }));
        assert!(matches!(effect, Effect::Refused(Refusal::MemoryFull { .. })), "{effect:?}");
    }
}

#[test]
fn a_deletion_whose_records_would_not_fit_ends_the_history() {
    let mut store = small_store();
    apply(&mut store, &set("kept", "v"));
    fill(&mut store, "v");
    let before = store.revision();
    assert!(store.can_undo_delete(&KeyRange::prefix(&bytes("k/999"))));
    assert!(!store.can_undo_delete(&KeyRange::prefix(&bytes("k/"))));

    assert!(apply(&mut store, &delete_prefix("k/")).is_change());
    assert_eq!((store.len(), store.history_status().floor), (1, store.revision()));
    assert_eq!((store.tombstones.len(), store.compacted_through()), (0, store.revision()));
    assert_eq!(store.get_at(b"k/99", before), Err(Compacted));

    apply(&mut store, &set("k/99", "new"));
    assert_eq!(store.get_at(b"k/99", before), Err(Compacted));
    assert_eq!(store.get_at(b"k/99", before.next()), Ok(None));
    assert_eq!(reloaded(&store), store);
}

#[test]
fn a_store_from_a_snapshot_evicts_and_refuses_the_same() {
    let mut store = small_store();
    let mut copy = store.clone();
    let value = "v".repeat(300);
    for number in 0..90_000 {
        let command = match number % 3 {
            0 => delete_prefix(&format!("k/{:05}", number.max(1) - 1)),
            _ => set(&format!("k/{number:05}"), &value),
        };
        let command = with_id(number, command);
        assert_eq!(apply(&mut store, &command), apply(&mut copy, &command));
        assert_eq!((store.state_hash(), store.memory()), (copy.state_hash(), copy.memory()), "{number}");
        if number % 20_000 == 0 {
            copy = reloaded(&store);
        }
    }
    assert!(store.is_memory_full() && store.compacted_through().get() > 0);
}

#[test]
fn the_operators_limit_holds_within_a_quota() {
    let mut store = Store::new();
    apply(&mut store, &Command::LimitHistory { limit_bytes: 5 << 20 });
    let capacity = Capacity { quota_bytes: 32 << 20, ..Capacity::new(1 << 30) };
    publish(&mut store, capacity);
    assert_eq!(store.history_status().limit_bytes, 29 << 20, "the limit of the previous level is lifted");

    for (limit_bytes, expected) in [(2 << 20, 2 << 20), (64 << 20, 29 << 20)] {
        apply(&mut store, &Command::LimitHistory { limit_bytes });
        publish(&mut store, capacity);
        assert_eq!(store.history_status().limit_bytes, expected);
    }
}

#[test]
fn a_full_store_replaces_a_ttl_but_adds_none() {
    let with_ttl = |key| {
        let set = Op::Set {
            key: bytes(key),
            value: None,
            lease: Attachment::Ttl { ttl_ms: 1000 },
            value_type: None,
            prev_kv: false,
        };
        Command::Txn(Txn { success: vec![set], ..Txn::default() })
    };
    let mut store = small_store();
    apply(&mut store, &set("hot", ""));
    apply(&mut store, &with_ttl("hot"));
    fill(&mut store, &"v".repeat(50_000));
    assert!(apply(&mut store, &with_ttl("hot")).is_change());
    assert!(matches!(apply(&mut store, &with_ttl("k/0")), Effect::Refused(Refusal::MemoryFull { .. })));
}
