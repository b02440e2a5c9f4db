//! Random requests over a small key space, so that they often meet the same keys, leases and revisions.

use bytes::Bytes;
use lograft::proto::etcd::etcdserverpb as pb;
use pb::compare::TargetUnion;
use pb::request_op::Request;
use rand::rngs::Xoshiro256PlusPlus;
use rand::{Rng, SeedableRng};

use crate::etcd_differential::differences::{
    COMPACT_ZERO, DUPLICATE_KEY, NEGATIVE_REVISION_IN_TXN, SORT_BEFORE_LIMIT, UNDEFINED_ENUM,
};

/// With the key for markers, fewer than the 12 up to which etcd's sort is stable.
pub(crate) const KEYS: [&[u8]; 9] =
    [b"a", b"b", b"ab", b"c", b"a\0", b"\0", b"b/\"\\\n", b"\xc3\xa9\x80", b"\xff\xff"];
const BOUNDS: [&[u8]; 8] = [b"\0\0", b"a", b"a\0", b"ac", b"b", b"c", b"d", b"\xff\xff\0"];
const VALUES: [&[u8]; 7] = [b"", b"1", b"2", b"10", b"\0", b"\xff\xfe", b"{\"\\\n\xc3\xa9"];
const LEASES: [i64; 5] = [1, -1, 2, i64::MAX, i64::MIN];
const WATCH_IDS: [i64; 6] = [0, 1, 2, 3, -7, i64::MAX];

/// The most entries that etcd allows in a list of a transaction.
const MAX_OPERATIONS: usize = 128;

pub(crate) struct Generator {
    random: Xoshiro256PlusPlus,
    /// The server's revision. Requests use revisions near it.
    pub(crate) revision: i64,
    /// The revision of the last compaction; 0 before the first.
    pub(crate) compacted: i64,
}

impl Generator {
    pub(crate) fn new(seed: u64) -> Self {
        Self { random: Xoshiro256PlusPlus::seed_from_u64(seed), revision: 1, compacted: 0 }
    }

    pub(crate) fn below(&mut self, bound: usize) -> usize {
        (self.random.next_u64() % bound as u64) as usize
    }

    pub(crate) fn one_in(&mut self, count: usize) -> bool {
        self.below(count) == 0
    }

    pub(crate) fn pick<T: Copy>(&mut self, items: &[T]) -> T {
        items[self.below(items.len())]
    }

    /// Picks an item, and prefers the first ones.
    fn skewed<T: Copy>(&mut self, items: &[T]) -> T {
        items[self.below(items.len()).min(self.below(items.len()))]
    }

    /// Returns a generated value once in `count` times, and the default otherwise.
    fn sometimes<T: Default>(&mut self, count: usize, generate: impl FnOnce(&mut Self) -> T) -> T {
        if self.one_in(count) { generate(self) } else { T::default() }
    }

    fn list<T>(&mut self, max_len: usize, mut generate: impl FnMut(&mut Self) -> T) -> Vec<T> {
        (0..self.below(max_len + 1)).map(|_| generate(self)).collect()
    }

    fn key(&mut self) -> Bytes {
        if self.one_in(100) { Bytes::new() } else { self.skewed(&KEYS).into() }
    }

    /// A key and a range end. Of `count` results, one has a range end.
    fn keys(&mut self, count: usize) -> (Bytes, Bytes) {
        if !self.one_in(count) {
            return (self.key(), Bytes::new());
        }
        match self.below(4) {
            0 => ("\0".into(), "\0".into()),
            1 => (self.key(), "\0".into()),
            _ => (self.key(), self.pick(&BOUNDS).into()),
        }
    }

    fn value(&mut self) -> Bytes {
        self.pick(&VALUES).into()
    }

    pub(crate) fn lease(&mut self) -> i64 {
        if self.one_in(30) { 0 } else { self.skewed(&LEASES) }
    }

    fn revision(&mut self) -> i64 {
        match self.below(12) {
            0 => self.pick(&[0, 1, -1, -3, i64::MAX, i64::MIN]),
            1 | 2 => self.compacted + self.pick(&[-1, 0, 0, 1]),
            3..6 => self.revision + self.pick(&[-1, 0, 0, 1]),
            _ => self.compacted + self.below((self.revision - self.compacted + 1).max(1) as usize) as i64,
        }
    }

    pub(crate) fn range(&mut self) -> pb::RangeRequest {
        let count = self.pick(&[1, 2]);
        let (key, range_end) = self.keys(count);
        let mut range = pb::RangeRequest {
            key,
            range_end,
            limit: self.sometimes(3, |this| this.skewed(&[1, 2, 3, 5, -1, 1 << 32, i64::MAX])),
            revision: self.sometimes(3, Self::revision),
            sort_order: self.sometimes(2, |this| this.pick(&[1, 2])),
            sort_target: self.sometimes(2, |this| this.pick(&[1, 2, 3, 4])),
            serializable: self.one_in(5),
            keys_only: self.one_in(5),
            count_only: self.one_in(8),
            min_mod_revision: self.sometimes(10, Self::revision),
            max_mod_revision: self.sometimes(10, Self::revision),
            min_create_revision: self.sometimes(10, Self::revision),
            max_create_revision: self.sometimes(10, Self::revision),
        };
        if range.limit > 0
            && range.sort_target != 0
            && range.sort_order == 0
            && SORT_BEFORE_LIMIT.is_allowed()
        {
            range.sort_order = 1;
        }
        range
    }

    pub(crate) fn put(&mut self) -> pb::PutRequest {
        let ignore_value = self.one_in(12);
        let ignore_lease = self.one_in(12);
        let has_value = !ignore_value || self.one_in(8);
        pb::PutRequest {
            key: self.key(),
            value: if has_value { self.value() } else { Bytes::new() },
            lease: self.sometimes(if ignore_lease { 10 } else { 4 }, Self::lease),
            prev_kv: self.one_in(3),
            ignore_value,
            ignore_lease,
        }
    }

    pub(crate) fn delete(&mut self) -> pb::DeleteRangeRequest {
        let (key, range_end) = self.keys(3);
        pb::DeleteRangeRequest { key, range_end, prev_kv: self.one_in(2) }
    }

    pub(crate) fn compaction(&mut self) -> pb::CompactionRequest {
        let revision = match self.revision() {
            0 if self.compacted == 0 && COMPACT_ZERO.is_allowed() => -1,
            revision => revision,
        };
        pb::CompactionRequest { revision, physical: self.one_in(3) }
    }

    /// A grant whose lease, if there is one, outlives the test.
    pub(crate) fn grant(&mut self) -> pb::LeaseGrantRequest {
        let ttl = self.skewed(&[3600, 604_800, 9_000_000_000, 9_000_000_001, i64::MAX]);
        pb::LeaseGrantRequest { ttl, id: self.skewed(&LEASES) }
    }

    pub(crate) fn txn(&mut self) -> pb::TxnRequest {
        if self.one_in(40) {
            return self.long_txn();
        }
        loop {
            let only_reads = self.one_in(5);
            let txn = self.nested_txn(3, only_reads);
            if !(hides_duplicate(&txn) && DUPLICATE_KEY.is_allowed()) {
                return txn;
            }
        }
    }

    fn nested_txn(&mut self, levels: usize, only_reads: bool) -> pb::TxnRequest {
        pb::TxnRequest {
            compare: self.list(2, Self::compare),
            success: self.list(levels + 1, |this| this.operation(levels, only_reads)),
            failure: self.list(levels.min(2), |this| this.operation(levels, only_reads)),
        }
    }

    fn operation(&mut self, levels: usize, only_reads: bool) -> pb::RequestOp {
        let request = match self.below(10) {
            0 if levels > 1 => Request::RequestTxn(self.nested_txn(levels - 1, only_reads)),
            1..5 if !only_reads => Request::RequestPut(self.put()),
            5 | 6 if !only_reads => Request::RequestDeleteRange(self.delete()),
            _ => {
                let mut range = self.range();
                if NEGATIVE_REVISION_IN_TXN.is_allowed() {
                    range.revision = range.revision.max(0);
                }
                Request::RequestRange(range)
            }
        };
        pb::RequestOp { request: (!self.one_in(300)).then_some(request) }
    }

    /// A transaction just within or beyond the limit on its lists, which a nested transaction shares with its parent.
    fn long_txn(&mut self) -> pb::TxnRequest {
        let inner_len = self.pick(&[0, 1, 64]);
        let outer_len = MAX_OPERATIONS - inner_len + self.below(2);
        let [inner, mut outer] = [inner_len, outer_len].map(|len| {
            let key = Bytes::from(self.pick(&KEYS));
            let request = match self.one_in(2) {
                true => Request::RequestRange(pb::RangeRequest { key: key.clone(), ..Default::default() }),
                false => Request::RequestDeleteRange(pb::DeleteRangeRequest {
                    key: key.clone(),
                    ..Default::default()
                }),
            };
            let operations = vec![pb::RequestOp { request: Some(request) }; len];
            match self.below(3) {
                0 => pb::TxnRequest {
                    compare: vec![pb::Compare { key, ..Default::default() }; len],
                    ..Default::default()
                },
                1 => pb::TxnRequest { success: operations, ..Default::default() },
                _ => pb::TxnRequest { failure: operations, ..Default::default() },
            }
        });
        outer.success.pop();
        outer.success.push(pb::RequestOp { request: Some(Request::RequestTxn(inner)) });
        outer
    }

    fn compare(&mut self) -> pb::Compare {
        let (key, range_end) = self.keys(4);
        let extra = usize::from(!UNDEFINED_ENUM.is_allowed());
        let result = self.below(4 + extra);
        let target = self.below(5 + extra);
        // An operand may be missing, or belong to another target.
        let target_union = match if self.one_in(15) { self.below(6) } else { target } {
            0 => Some(TargetUnion::Version(self.skewed(&[0, 1, 2, 3, -1, i64::MAX]))),
            1 => Some(TargetUnion::CreateRevision(self.sometimes(2, Self::revision))),
            2 => Some(TargetUnion::ModRevision(self.revision())),
            3 => Some(TargetUnion::Value(self.value())),
            4 => Some(TargetUnion::Lease(self.sometimes(2, Self::lease))),
            _ => None,
        };
        pb::Compare { result: result as i32, target: target as i32, key, range_end, target_union }
    }

    pub(crate) fn watch_id(&mut self) -> i64 {
        self.skewed(&WATCH_IDS)
    }

    pub(crate) fn watch(&mut self) -> pb::WatchCreateRequest {
        let count = self.pick(&[1, 1, 2]);
        let (key, range_end) = self.keys(count);
        let start_revision = match self.below(5) {
            0 | 1 => 0,
            2 => self.revision + self.pick(&[1, 2, 4]),
            _ => self.revision(),
        };
        pb::WatchCreateRequest {
            key,
            range_end,
            start_revision,
            progress_notify: self.one_in(4),
            filters: self.sometimes(3, |this| this.list(2, |this| this.pick(&[0, 1, 0, 1, 2]))),
            prev_kv: self.one_in(2),
            watch_id: self.sometimes(2, Self::watch_id),
            fragment: self.one_in(4),
        }
    }
}

/// Whether a transaction puts and deletes a key in one of the ways that etcd does not detect.
fn hides_duplicate(txn: &pb::TxnRequest) -> bool {
    let is_nested = |operation: &pb::RequestOp| matches!(operation.request, Some(Request::RequestTxn(_)));
    [&txn.success, &txn.failure].into_iter().any(|branch| {
        let pairs = (0..branch.len()).flat_map(|put| (0..branch.len()).map(move |delete| (put, delete)));
        let is_hidden = pairs.filter(|(put, delete)| put != delete).any(|(put, delete)| {
            let is_later = put < delete && is_nested(&branch[put]) && is_nested(&branch[delete]);
            let deletes = leaves(&branch[delete]);
            leaves(&branch[put]).into_iter().any(|put| {
                deletes.iter().any(|delete| match (put, delete) {
                    (Request::RequestPut(put), Request::RequestDeleteRange(delete)) => {
                        match &delete.range_end[..] {
                            [] => is_later && put.key == delete.key,
                            [0] => put.key >= delete.key,
                            _ => is_later && (&delete.key..&delete.range_end).contains(&&put.key),
                        }
                    }
                    _ => false,
                })
            })
        });
        is_hidden
            || branch.iter().any(|operation| {
                matches!(&operation.request, Some(Request::RequestTxn(inner)) if hides_duplicate(inner))
            })
    })
}

/// Returns the operation, or all operations inside it if it is a transaction.
fn leaves(operation: &pb::RequestOp) -> Vec<&Request> {
    match &operation.request {
        Some(Request::RequestTxn(txn)) => txn.success.iter().chain(&txn.failure).flat_map(leaves).collect(),
        request => request.iter().collect(),
    }
}
