//! Tests with files that etcd wrote, and with hand-built files that are corrupt, hostile or beyond the limits.

#![expect(clippy::disallowed_methods, clippy::disallowed_types, reason = "the fixtures are real files")]

use std::fs;

use lograft_kv::MAX_LEASE_KEYS;
use lograft_node::config::limits::LARGEST_KEY_BYTES;
use lograft_node::space::budget::Budget;
use lograft_proto::etcd::mvccpb::KeyValue;
use lograft_types::LeaseId;
use prost::Message;

use super::*;
use crate::bolt::reader::seal_meta_page;
use crate::fuzzing::InMemory;
use crate::snapshot::LeaseRecord;

mod directory;
mod live_copy;
mod memory;
mod migration;
mod survey;

const FIXTURES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/fixtures/etcd-3.5.30");
const PAGE: usize = 512;

fn fixture(name: &str) -> Vec<u8> {
    fs::read(Path::new(FIXTURES).join(name)).unwrap()
}

fn imported(file: &[u8]) -> Result<(Store, EtcdFacts), EtcdError> {
    read(&InMemory(file.to_vec()), &Limits::default(), Budget::default(), &mut |_, _| {})
}

#[track_caller]
fn assert_corrupt(file: Vec<u8>, reason: &str) {
    assert_refused(imported(&file), reason);
}

#[track_caller]
pub(crate) fn assert_refused<T>(result: Result<T, EtcdError>, reason: &str) {
    let Err(error) = result else { panic!("expected a refusal with {reason:?}") };
    assert!(matches!(&error, EtcdError::Corrupt(found) if found.contains(reason)), "{error}");
}

fn header(flags: u16, count: usize) -> Vec<u8> {
    [&[0; 8][..], &flags.to_le_bytes(), &(count as u16).to_le_bytes(), &[0; 4]].concat()
}

fn leaf(pairs: &[(Vec<u8>, Vec<u8>)]) -> Vec<u8> {
    let mut node = header(2, pairs.len());
    let mut data = Vec::new();
    for (number, (key, value)) in pairs.iter().enumerate() {
        let fields = [0, (pairs.len() - number) * 16 + data.len(), key.len(), value.len()];
        node.extend(fields.iter().flat_map(|field| (*field as u32).to_le_bytes()));
        data.extend(key.iter().chain(value));
    }
    [node, data].concat()
}

fn branch(children: &[u64]) -> Vec<u8> {
    let elements = children.iter().flat_map(|child| [[0; 8], child.to_le_bytes()]).flatten();
    header(1, children.len()).into_iter().chain(elements).collect()
}

/// Builds a file whose nodes follow each other from page 3, which is the root of the bucket `key`.
fn file(leases: &[(i64, i64)], nodes: &[Vec<u8>]) -> Vec<u8> {
    let lease =
        |&(id, ttl_s): &(i64, i64)| (id.to_be_bytes().to_vec(), LeaseRecord { id, ttl_s }.encode_to_vec());
    let inline = |pairs: &[_]| [vec![0; 16], leaf(pairs)].concat();
    let root = leaf(&[
        (b"auth".to_vec(), inline(&[])),
        (b"key".to_vec(), 3_u128.to_le_bytes().to_vec()),
        (b"lease".to_vec(), inline(&leases.iter().map(lease).collect::<Vec<_>>())),
        (b"meta".to_vec(), inline(&[])),
    ]);
    let mut file = vec![0; 2 * PAGE];
    for node in [&root].into_iter().chain(nodes) {
        let at = file.len();
        let pages = node.len().div_ceil(PAGE);
        file.extend(node);
        file.resize(at + pages * PAGE, 0);
        put(&mut file, at, &((at / PAGE) as u64).to_le_bytes());
        put(&mut file, at + 12, &(pages as u32 - 1).to_le_bytes());
    }
    let pages = (file.len() / PAGE) as u64;
    put(&mut file, 16, &[0xED0C_DAED, 2, PAGE as u32].map(u32::to_le_bytes).concat());
    put(&mut file, 32, &[2, 0, 0, pages, 1].map(u64::to_le_bytes).concat());
    seal_meta_page(&mut file);
    file
}

fn put(file: &mut [u8], at: usize, bytes: &[u8]) {
    file[at..][..bytes.len()].copy_from_slice(bytes);
}

/// The record that creates `key` at `revision`, after `change` has modified it.
fn version(revision: i64, key: &str, change: impl FnOnce(&mut KeyValue)) -> (Vec<u8>, Vec<u8>) {
    let key = key.as_bytes().to_vec().into();
    let mut pair = KeyValue {
        key,
        create_revision: revision,
        mod_revision: revision,
        version: 1,
        ..KeyValue::default()
    };
    change(&mut pair);
    ([&revision.to_be_bytes()[..], b"_", &[0; 8]].concat(), pair.encode_to_vec())
}

#[test]
fn live_keys_keep_their_revisions_versions_and_leases() {
    let (store, facts) = imported(&fixture("keys.db")).unwrap();
    assert_eq!((facts.revision.get(), facts.keys, facts.leases), (217, 158, 2));
    assert!(facts.has_sha256 && !facts.auth_enabled && facts.warnings.is_empty(), "{facts:?}");
    let get = |key: &[u8]| {
        let found = store.get(key).unwrap();
        (
            found.value(),
            found.create_revision.get(),
            found.mod_revision.get(),
            found.version,
            found.lease().get(),
        )
    };
    assert_eq!(get(b"greeting"), (&b"hello"[..], 2, 206, 3, 0));
    assert_eq!(get(b"many/120"), (&b"again"[..], 208, 208, 1, 0));
    assert_eq!(get(b"\xff\x00binary"), (&b"\x00\x80\xff"[..], 209, 209, 1, 0));
    assert_eq!(get(b"empty"), (&b""[..], 210, 210, 1, 0));
    assert_eq!(get(b"large"), ("0123456789".repeat(2000).as_bytes(), 211, 211, 1, 0));
    assert_eq!(get(b"leased"), (&b"held"[..], 212, 212, 1, 7));
    assert_eq!((get(b"txn/a").2, get(b"txn/b").2), (215, 215));
    for deleted in ["old", "many/100", "many/149", "revoked", "last"] {
        assert_eq!(store.get(deleted.as_bytes()), None, "{deleted}");
    }
    let leases = store.leases_after(LeaseId::NONE).map(|(id, lease)| (id.get(), lease.left_ms, lease.owner));
    assert_eq!(leases.collect::<Vec<_>>(), [(7, 3_600_000, 0), (8, 600_000, 0)]);
    assert_eq!(store.attached_keys(LeaseId::new(7)).collect::<Vec<_>>(), [b"leased"]);
}

#[test]
fn the_revision_counts_a_compacted_deletion_and_an_empty_record() {
    let (store, facts) = imported(&fixture("auth.db")).unwrap();
    assert_eq!((store.get(b"secret").unwrap().mod_revision.get(), facts.revision.get()), (219, 221));
    let bumped = leaf(&[version(2, "a", |_| {}), version(1000, "", |pair| pair.clear())]);
    let (store, _) = imported(&file(&[], &[bumped])).unwrap();
    assert_eq!((store.len(), store.revision().get()), (1, 1000));
    let (store, _) = imported(&fixture("empty.db")).unwrap();
    assert_eq!((store.len(), store.revision()), (0, Revision::EMPTY_STORE));
}

#[test]
fn the_sha256_is_optional_but_must_match() {
    let whole = fixture("keys.db");
    let (store, facts) = imported(&whole[..whole.len() - 32]).unwrap();
    assert_eq!((store, facts.has_sha256), (imported(&whole).unwrap().0, false));
    let mut flipped = whole.clone();
    flipped[whole.len() / 2] ^= 1;
    assert_corrupt(flipped, "SHA-256");
    assert_corrupt(whole[..whole.len() - 1].to_vec(), "truncated");
    assert_corrupt(whole[..4 * 4096].to_vec(), "truncated");
}

#[test]
fn one_valid_meta_page_is_enough() {
    let mut file = fixture("auth.db");
    file.truncate(file.len() - 32);
    file[24] ^= 1;
    assert!(imported(&file).unwrap().0.get(b"secret").is_some());
    file[4096 + 64] ^= 1;
    assert_corrupt(file, "no meta page");
}

#[test]
fn cycles_shared_subtrees_and_deep_trees_are_rejected() {
    assert_corrupt(file(&[], &[branch(&[3])]), "more than once");
    // 30^40 paths lead to the same empty leaf.
    let shared: Vec<_> = (4..44).map(|next| branch(&[next; 30])).chain([leaf(&[])]).collect();
    assert_corrupt(file(&[], &shared), "more than once");
    let deep: Vec<_> = (4..1000).map(|next| branch(&[next])).chain([leaf(&[])]).collect();
    assert_corrupt(file(&[], &deep), "levels");
    assert_corrupt(file(&[], &[branch(&[4, 4]), leaf(&[version(2, "a", |_| {})])]), "out of order");
    for page in [1, 4, u64::MAX] {
        assert_corrupt(file(&[], &[branch(&[page])]), "not a data page");
    }
}

#[test]
fn offsets_and_lengths_are_bounded() {
    let valid = file(&[], &[leaf(&[version(2, "a", |_| {})])]);
    let fields = [
        (0, "another page"),
        (8, "type"),
        (12, "overflow"),
        (20, "outside"),
        (24, "outside"),
        (28, "outside"),
    ];
    for (at, reason) in fields {
        let mut file = valid.clone();
        put(&mut file, 3 * PAGE + at, &[0xff; 4]);
        assert_corrupt(file, reason);
    }
    // The second element claims the rest of the page, which includes the first one's value.
    let mut node = leaf(&[version(2, "a", |pair| pair.value = vec![0; 300].into()), version(3, "b", |_| {})]);
    put(&mut node, 36, &[16, 17, 400].map(u32::to_le_bytes).concat());
    assert_corrupt(file(&[], &[node]), "overlap");
}

#[test]
fn impossible_keys_and_leases_are_rejected() {
    let changes: [fn(&mut KeyValue); 5] = [
        |pair| pair.key.clear(),
        |pair| pair.create_revision = 1,
        |pair| pair.create_revision = 6,
        |pair| pair.mod_revision = 6,
        |pair| pair.version = -1,
    ];
    for change in changes {
        assert_corrupt(file(&[], &[leaf(&[version(5, "a", change)])]), "impossible");
    }
    assert_corrupt(file(&[], &[leaf(&[version(i64::MAX, "a", |_| {})])]), "revision is invalid");
    for lease in [(0, 1), (1, -1), (1, i64::MAX)] {
        assert_corrupt(file(&[lease], &[leaf(&[])]), "invalid id or TTL");
    }
}

#[test]
fn keys_of_a_missing_lease_are_detached_with_a_warning() {
    let lease = |number| if number == 2 { -1 } else { 9 };
    let keys =
        (2..10).map(|number| version(number, &format!("k{number}"), |pair| pair.lease = lease(number)));
    let (store, facts) = imported(&file(&[(-1, 5)], &[leaf(&keys.collect::<Vec<_>>())])).unwrap();
    let leases = [b"k2", b"k3", b"k9"].map(|key| store.get(key).unwrap().lease().get());
    assert_eq!(leases, [u64::MAX, 0, 0]);
    let [warning] = &facts.warnings[..] else { panic!("{facts:?}") };
    assert!(warning.contains("missing: \"k3\" (lease 9), ") && warning.contains("and 2 more"), "{warning}");
}

#[test]
fn exceeding_a_setting_warns_and_does_not_change_the_state() {
    let limits = Limits {
        max_key_bytes: 7,
        max_value_bytes: 99,
        max_lease_ttl_ms: 600_000,
        max_leases: 1,
        ..Limits::default()
    };
    let (store, facts) =
        read(&InMemory(fixture("keys.db")), &limits, Budget::default(), &mut |_, _| {}).unwrap();
    assert_eq!(store, imported(&fixture("keys.db")).unwrap().0);
    let expected = [
        "than 7 bytes: \"greeting\" (8 bytes)",
        "\"large\" (20000 bytes); raise --max-value-bytes",
        ": 7 (3600000 ms); raise --max-lease-ttl",
        "there are 2 leases",
    ];
    assert_eq!(facts.warnings.len(), expected.len());
    for (warning, expected) in facts.warnings.iter().zip(expected) {
        assert!(warning.contains(expected), "{warning}");
    }
}

#[test]
fn exceeding_a_fixed_limit_fails_unless_the_key_was_deleted() {
    let huge = version(2, &"k".repeat(LARGEST_KEY_BYTES + 1), |_| {});
    let error = imported(&file(&[], &[leaf(std::slice::from_ref(&huge))])).unwrap_err();
    assert!(
        matches!(&error, EtcdError::TooLarge(found) if found.contains("k…\" (1048577 bytes)")),
        "{error}"
    );
    let (position, record) = version(3, &"k".repeat(LARGEST_KEY_BYTES + 1), |_| {});
    let tombstone = ([&position[..], b"t"].concat(), record);
    assert!(imported(&file(&[], &[leaf(&[huge, tombstone])])).unwrap().0.is_empty());
}

#[test]
fn a_lease_may_have_any_number_of_keys() {
    let attach = |revision: i64| version(revision, &revision.to_string(), |pair| pair.lease = 7);
    let keys: Vec<_> = (2..).take(MAX_LEASE_KEYS + 1).map(attach).collect();
    let [left, right] = [&keys[..50_000], &keys[50_000..]].map(leaf);
    let root = branch(&[4, 4 + left.len().div_ceil(PAGE) as u64]);
    let (store, facts) = imported(&file(&[(7, 5)], &[root, left, right])).unwrap();
    assert_eq!(store.count_attached(LeaseId::new(7)), MAX_LEASE_KEYS + 1);
    assert!(!facts.warnings.iter().any(|warning| warning.contains("100001")), "{facts:?}");
}

#[test]
fn no_change_of_a_single_byte_breaks_the_reader() {
    let leaves = [leaf(&[version(2, "a", |pair| pair.lease = 7)]), leaf(&[version(3, "b", |_| {})])];
    let valid = file(&[(7, 5)], &[&[branch(&[4, 5])][..], &leaves].concat());
    let mut reached = std::collections::BTreeSet::new();
    for (at, mask) in (0..valid.len()).flat_map(|at| [1, 2, 0x80, 0xff].map(|mask| (at, mask))) {
        let mut file = valid.clone();
        file[at] ^= mask;
        reached.insert(fuzzing::etcd_snapshot(&file));
    }
    assert_eq!(Vec::from_iter(reached), ["corrupt", "imported", "warned"]);
}
