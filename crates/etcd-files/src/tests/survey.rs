//! The reading of a database that etcd may be writing.

use super::*;

#[test]
fn a_scan_resumes_after_any_key() {
    let file = InMemory(fixture("keys.db"));
    let keys_after = |start: &[u8]| {
        let mut progress = |_: u64, _: u64| {};
        let mut database = Database::open(&file, &mut progress).unwrap();
        let bucket = state::find_buckets(&mut database).unwrap().remove("key").unwrap();
        let mut keys = Vec::new();
        let scanned = database.scan_after(bucket, start, &mut |key, _| {
            keys.push(key.to_vec());
            Ok(())
        });
        scanned.unwrap();
        keys
    };
    let all = keys_after(&[]);
    for (position, key) in all.iter().enumerate() {
        assert_eq!(keys_after(key), all[position + 1..]);
    }
}

#[test]
fn the_sizes_are_those_of_the_imported_store() {
    let (store, _) = imported(&fixture("keys.db")).unwrap();
    let pairs = State::read_sizes(&InMemory(fixture("keys.db")), Budget::default(), &mut |_, _| {})
        .unwrap()
        .data
        .pairs;
    let bytes: usize = pairs.iter().map(|(key, stored)| key.len() + stored.value().len()).sum();
    assert_eq!(pairs.iter().count(), store.len());
    assert_eq!(bytes as u64, store.usage(&lograft_kv::KeyRange::default()).bytes);
}

#[test]
fn the_version_and_the_auth_status_are_read() {
    for (name, auth_enabled) in [("keys.db", false), ("auth.db", true)] {
        let state = State::read_sizes(&InMemory(fixture(name)), Budget::default(), &mut |_, _| {}).unwrap();
        let facts = member::ClientFacts::from_state(&state);
        assert_eq!(facts.minor_version, Some(5));
        assert_eq!(facts.auth_enabled, auth_enabled);
    }
}
