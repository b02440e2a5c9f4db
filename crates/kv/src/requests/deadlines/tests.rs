use std::collections::BTreeMap;

use lograft_types::level::{CURRENT, PREVIOUS};
use lograft_types::request_id::with_deadline;
use lograft_types::{LogIndex, Revision};
use proptest::prelude::*;

use super::super::BLOCK_ENTRIES;
use super::*;
use crate::{Command, Effect, Outcome, Refusal, RequestId, RequestMark, Store, StoreBlock, Subject};

const NOW_S: u64 = 1_798_761_600;

fn store_at(feature_level: u32) -> Store {
    let mut store = Store::new();
    run(&mut store, &Command::Upgrade { feature_level });
    store
}

fn run(store: &mut Store, command: &Command) -> Effect {
    store.apply_command(store.applied().next(), command).effect
}

fn id(after_s: u64, number: u64) -> String {
    with_deadline(NOW_S + after_s, u128::from(number) << 48)
}

fn write(id: &str) -> Command {
    let set = Command::Set { key: "k".into(), value: "v".into(), if_mod_revision: None };
    Command::Idempotent(RequestId { id: id.to_owned(), issued: Some(Revision::EMPTY_STORE) }, Box::new(set))
}

fn expire(after_s: u64) -> Command {
    Command::ExpireRequests { through_s: NOW_S + after_s }
}

/// Begins a new block, so that all earlier records can expire.
fn end_block(store: &mut Store) {
    for _ in 0..BLOCK_ENTRIES {
        run(store, &Command::Noop);
    }
    run(store, &write(&format!("chosen {}", store.applied())));
}

fn reloaded(store: &Store) -> Store {
    let mut lines = store.lines();
    let mut text = Vec::new();
    while lines.next(&mut text) > 0 {}
    Store::assemble([StoreBlock::parse(&text).unwrap()], store.applied(), store.revision()).unwrap()
}

#[test]
fn an_attempt_after_the_expiry_is_refused_and_other_ids_keep_their_guarantee() {
    let mut store = store_at(CURRENT);
    for id in [&id(5, 1), "chosen", &id(7, 2), &id(11, 3)] {
        run(&mut store, &write(id));
    }
    end_block(&mut store);
    assert!(!store.has_requests_until(NOW_S + 4) && store.has_requests_until(NOW_S + 5));
    let mut clone = store.clone();
    for store in [&mut store, &mut clone] {
        run(store, &expire(10));
        assert!(!store.has_requests_until(NOW_S + 10));
    }

    for mut store in [reloaded(&store), store, clone] {
        let revision = store.revision();
        for late in [id(5, 1), id(7, 2), id(7, 4)] {
            assert_eq!(run(&mut store, &write(&late)), Effect::Refused(Refusal::TooLate));
            let mark = RequestMark::for_command(&Subject::Local("ann".into()), &write(&late)).unwrap();
            assert!(store.may_have_applied(&mark));
        }
        for retained in ["chosen", &id(11, 3)] {
            assert_eq!(run(&mut store, &write(retained)), Effect::Set { prev: None });
        }
        assert_eq!(store.revision(), revision);

        // Neither the leader's time nor an old `issued_revision` refuses a new request.
        for new in ["new", &id(8, 5)] {
            assert!(run(&mut store, &write(new)).is_change());
        }
        assert_eq!(store.revision().get(), revision.get() + 2);
    }
}

#[test]
fn nothing_expires_before_the_upgrade_is_finalized() {
    let mut store = store_at(PREVIOUS);
    run(&mut store, &write(&id(0, 1)));
    end_block(&mut store);
    assert!(!store.has_requests_until(u64::MAX));
    assert_eq!(run(&mut store, &expire(1)), Effect::Refused(Refusal::UpgradeRequired));
    run(&mut store, &Command::Upgrade { feature_level: CURRENT });
    assert!(store.has_requests_until(NOW_S));
}

#[test]
fn one_command_does_a_bounded_amount_of_work() {
    let mut store = store_at(CURRENT);
    for number in 0..VISITED_RECORDS as u64 * 3 / 2 {
        run(&mut store, &write(&id(0, number)));
    }
    end_block(&mut store);
    let size_bytes = |store: &Store| store.size_bytes() - store.history_line_bytes();
    let before_bytes = size_bytes(&store);
    for is_due in [true, false] {
        run(&mut store, &expire(0));
        assert_eq!(store.has_requests_until(NOW_S), is_due);
    }
    assert!(size_bytes(&store) < before_bytes / 1000);
}

proptest! {
    /// Each step adds a record, and may then expire some. The small limit evicts others.
    #[test]
    fn a_table_acts_like_one_that_is_rebuilt_from_its_records_and_forgets_no_id_silently(
        steps in prop::collection::vec((0..3_usize, prop::option::of(0..40_u64), prop::option::weighted(0.1, 0..40_u64)), 200),
    ) {
        let new_table = || {
            let mut table = Requests::default();
            table.limit_memory(Some(6000));
            table
        };
        let mut table = new_table();
        let mut sent = BTreeMap::new();
        for (number, (user, deadline, expiry)) in (1_u64..).zip(steps) {
            let mut rebuilt = new_table();
            rebuilt.set_expired_deadline(table.expired_deadline_s());
            table.expired_through().for_each(|(user, through)| rebuilt.set_expired_through(user, through));
            prop_assert!(table.after(LogIndex::ZERO).all(|record| rebuilt.add(record.clone())));

            let own = deadline.map_or_else(|| number.to_string(), |after_s| id(after_s, number));
            let scoped = ["", "ann\0", "ci:\0job\0"][user].to_owned() + &own;
            let outcome = Outcome { revision: Revision::new(number), effect: Effect::Set { prev: None } };
            for table in [&mut table, &mut rebuilt] {
                table.record_outcome(&scoped, LogIndex::new(5 * number), 0, &outcome);
                if let Some(after_s) = expiry {
                    table.expire_deadlines(NOW_S + after_s);
                }
            }
            sent.insert(scoped, outcome.revision);
            prop_assert!(table.lines().eq(rebuilt.lines()));
            prop_assert_eq!(table.totals().hash_sum, rebuilt.totals().hash_sum);
            prop_assert_eq!(table.len(), table.after(LogIndex::ZERO).count());
            prop_assert_eq!(table.first_due(u64::MAX), rebuilt.first_due(u64::MAX));
            if let Some(after_s) = expiry {
                let newest = 5 * number / BLOCK_ENTRIES;
                let stays = |record: &RequestRecord| record.block() == newest
                    || !record.id.contains('~')
                    || (after_s + 1..40).any(|later_s| record.id.contains(&format!("~{}~", NOW_S + later_s)));
                prop_assert!(table.after(LogIndex::ZERO).all(stays));
            }
        }
        for (id, revision) in sent {
            prop_assert!(table.get(&id, 0).is_some() || table.is_too_late(&id) || revision <= table.expired_through_for(&id));
        }
    }
}
