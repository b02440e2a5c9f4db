//! A copy of `member/snap/db`. Unlike a saved snapshot, it has no SHA-256, its two meta pages describe different trees,
//! and it contains stale pages, preallocated space, and perhaps a transaction or a compaction in progress.

use super::*;

mod history;

/// Where a meta page has its transaction id.
const TRANSACTION_AT: usize = 64;

type Record = (Vec<u8>, Vec<u8>);

/// A file that grows as bbolt's does: a transaction writes new pages, and then replaces the older meta page.
struct LiveFile {
    bytes: Vec<u8>,
    page_bytes: usize,
    transaction: u64,
}

impl LiveFile {
    fn new(page_bytes: usize) -> Self {
        // Later ids differ in more than their lowest byte.
        Self { bytes: vec![0; 2 * page_bytes], page_bytes, transaction: 254 }
    }

    fn append(&mut self, node: &[u8]) -> u64 {
        let at = self.bytes.len();
        let page = (self.bytes.len() / self.page_bytes) as u64;
        self.bytes.resize(at + self.page_bytes, 0);
        put(&mut self.bytes, at, node);
        put(&mut self.bytes, at, &page.to_le_bytes());
        page
    }

    /// Replaces all buckets. Returns the offset of the new meta page.
    fn commit(&mut self, contents: &[(&str, Record)]) -> usize {
        let buckets = ["alarm", "auth", "authUsers", "key", "lease", "members", "meta"].map(|name| {
            let records =
                contents.iter().filter(|(bucket, _)| *bucket == name).map(|(_, record)| record.clone());
            let page = self.append(&leaf(&records.collect::<Vec<_>>()));
            (name.into(), u128::from(page).to_le_bytes().into())
        });
        let root = self.append(&leaf(&buckets));
        self.transaction += 1;
        let at = (self.transaction % 2) as usize * self.page_bytes;
        let page = &mut self.bytes[at..];
        put(page, 16, &[0xED0C_DAED, 2, self.page_bytes as u32].map(u32::to_le_bytes).concat());
        // etcd does not store the list of free pages.
        put(page, 32, &[root, 0, u64::MAX, root + 1, self.transaction].map(u64::to_le_bytes).concat());
        seal_meta_page(page);
        at
    }
}

fn key(revision: i64) -> (&'static str, Record) {
    ("key", version(revision, &format!("k{revision}"), |_| {}))
}

fn copy_of(contents: &[(&str, Record)]) -> (Store, EtcdFacts) {
    let mut file = LiveFile::new(4096);
    file.commit(contents);
    imported(&file.bytes).unwrap()
}

#[test]
fn a_copy_has_the_last_transaction_whose_meta_page_is_complete() {
    for page_bytes in [4096, 16 << 10, 64 << 10] {
        let mut file = LiveFile::new(page_bytes);
        let mut contents = vec![key(2)];
        file.commit(&contents);
        // The meta pages take turns.
        for revision in 3..=5 {
            let before = file.bytes.clone();
            contents.push(key(revision));
            let meta_at = file.commit(&contents);
            let with_old = |range: std::ops::Range<usize>| {
                let mut copy = file.bytes.clone();
                put(&mut copy, range.start, &before[range]);
                copy
            };
            for (state, copy, expected) in [
                ("committed", file.bytes.clone(), revision),
                ("preallocated", [file.bytes.clone(), vec![0; 5 * page_bytes]].concat(), revision),
                ("uncommitted", with_old(0..2 * page_bytes), revision - 1),
                ("torn", with_old(meta_at + TRANSACTION_AT + 8..meta_at + page_bytes), revision - 1),
            ] {
                let (store, facts) = imported(&copy).unwrap();
                let expected = expected.cast_unsigned();
                assert_eq!(
                    (store.revision().get(), facts.keys, facts.has_sha256, facts.size_bytes),
                    (expected, expected - 1, false, copy.len() as u64),
                    "revision {revision} is {state}, with pages of {page_bytes} bytes"
                );
            }
            // The file grew while it was being copied. The older tree is intact, but lacks a committed write.
            assert_corrupt(file.bytes[..file.bytes.len() - page_bytes].to_vec(), "truncated");
        }
    }
}

#[test]
fn the_revision_counts_a_compaction_at_any_stage() {
    let mark = |name: &str, revision| ("meta", (name.into(), version(revision, "", |_| {}).0));
    let finished = |at| mark("finishedCompactRev", at);
    let scheduled = |at| mark("scheduledCompactRev", at);
    for (marks, expected) in [
        (vec![scheduled(9)], 9),
        (vec![finished(3), scheduled(9)], 9),
        (vec![finished(9)], 9),
        (vec![finished(3), scheduled(3)], 5),
    ] {
        let index = ("meta", ("consistent_index".into(), 77_u64.to_be_bytes().into()));
        let (store, _) = copy_of(&[vec![key(5), index], marks.clone()].concat());
        assert_eq!((store.revision().get(), store.len()), (expected, 1), "{marks:?}");
    }
}

#[test]
fn a_tombstone_may_outlive_the_versions_of_its_key() {
    let (position, record) = version(6, "compacted", |_| {});
    let (store, _) = copy_of(&[key(5), ("key", ([&position[..], b"t"].concat(), record))]);
    assert_eq!((store.revision().get(), store.len()), (6, 1));
}

#[test]
fn auth_that_was_disabled_again_is_not_reported() {
    for is_enabled in [false, true] {
        let flag = ("auth", ("authEnabled".into(), vec![is_enabled.into()]));
        let revision = ("auth", ("authRevision".into(), 4_u64.to_be_bytes().into()));
        let root = lograft_proto::etcd::authpb::User { roles: vec!["root".into()], ..Default::default() };
        let root = ("authUsers", ("root".into(), root.encode_to_vec()));
        assert_eq!(copy_of(&[flag, revision, root]).1.auth_enabled, is_enabled);
    }
}

#[test]
fn a_checkpointed_lease_starts_with_its_full_ttl() {
    let mut record = LeaseRecord { id: 7, ttl_s: 600 }.encode_to_vec();
    prost::encoding::int64::encode(3, &5, &mut record);
    let (store, _) = copy_of(&[("lease", (7_i64.to_be_bytes().into(), record))]);
    let lease = store.lease(LeaseId::new(7)).unwrap();
    assert_eq!((lease.ttl_ms, lease.left_ms), (600_000, 600_000));
}
