//! Databases that are larger than the memory budget.

use lograft_kv::KeyRange;

use super::*;

/// Creates 12 keys of 1 MiB, and then deletes the first ones.
fn database(deleted: i64) -> InMemory {
    let mut records = Vec::new();
    for number in 0..12_i64 {
        records
            .push(version(2 + number, &number.to_string(), |pair| pair.value = vec![b'v'; 1 << 20].into()));
    }
    for number in 0..deleted {
        let (mut position, record) = version(14 + number, &number.to_string(), |_| {});
        position.push(b't');
        records.push((position, record));
    }
    InMemory(file(&[], &[leaf(&records)]))
}

/// Has the lowest capacity, which is 8 MiB.
fn small() -> Budget {
    Budget { limit_bytes: 1, ..Budget::default() }
}

fn take_over(file: &InMemory, budget: Budget) -> Result<Store, EtcdError> {
    let state = State::read(&mut Database::open(file, &mut |_, _| {})?, usize::MAX, budget)?;
    Ok(convert(state, IMPORT_ENTRY.index, &Limits::default())?.0)
}

#[test]
fn the_history_gives_way_even_if_the_data_was_once_too_large() {
    for deleted in [7, 9] {
        let file = database(deleted);
        let whole = take_over(&file, Budget::default()).unwrap();
        let store = take_over(&file, small()).unwrap();
        assert!(store.memory().total_bytes() <= small().capacity_bytes());
        let oldest = store.oldest_revision(&KeyRange::default());
        assert_eq!(oldest < store.revision(), deleted == 7);
        for revision in [oldest, store.revision()] {
            assert_eq!(store.pairs_hash_at(revision).unwrap(), whole.pairs_hash_at(revision).unwrap());
        }
    }
}

#[test]
fn data_that_does_not_fit_is_refused_with_a_limit_that_suffices() {
    let file = database(0);
    let Err(EtcdError::Memory(error)) = take_over(&file, small()) else { panic!("it should not fit") };
    take_over(&file, Budget { limit_bytes: error.needed_bytes, ..small() }).unwrap();
}

/// Creates keys of five bytes with empty values.
fn tiny_keys(count: i64) -> InMemory {
    let records: Vec<_> =
        (0..count).map(|number| version(2 + number, &format!("{number:05x}"), |_| {})).collect();
    let (first, second) = records.split_at(records.len() / 2);
    let second_page = 4 + leaf(first).len().div_ceil(PAGE) as u64;
    InMemory(file(&[], &[branch(&[4, second_page]), leaf(first), leaf(second)]))
}

#[test]
fn tiny_keys_are_imported_if_the_store_can_hold_them() {
    let store = take_over(&tiny_keys(80_000), small()).unwrap();
    assert_eq!(store.len(), 80_000);
    assert!(store.memory().data_bytes > small().capacity_bytes() / 100 * 95);

    let too_many = tiny_keys(120_000);
    let Err(EtcdError::Memory(error)) = take_over(&too_many, small()) else { panic!("it should not fit") };
    take_over(&too_many, Budget { limit_bytes: error.needed_bytes, ..small() }).unwrap();
}
