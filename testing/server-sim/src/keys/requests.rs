//! Random requests with every option of the key-value API.

use lograft_client::v1;
use lograft_client::v1::compare::Operand;
use lograft_client::v1::op::Op;
use lograft_fuzz_helpers::chance::Chance;

/// How many keys there are under a prefix.
pub(crate) const KEYS: u64 = 15;
/// A lease that is never granted.
pub(crate) const MISSING_LEASE: u64 = 8;
/// Maximum nesting depth of transactions.
const MAX_DEPTH: u64 = 4;

/// A request, independent of the API that carries it.
#[derive(Clone, Debug)]
pub(crate) struct Operation {
    pub(crate) op: Op,
    /// A Set or Delete that requires its key to exist: `If-Match: *`.
    pub(crate) must_exist: bool,
    /// HTTP sends `if_mod_revision` as `If-Match` or `If-None-Match` instead of a parameter.
    pub(crate) uses_etag: bool,
}

impl From<Op> for Operation {
    fn from(op: Op) -> Self {
        Self { op, must_exist: false, uses_etag: false }
    }
}

impl Operation {
    /// Sets a key to its own name.
    pub(crate) fn set(key: &str) -> Self {
        Op::Set(crate::set_request(key, key)).into()
    }

    pub(crate) fn is_write(&self) -> bool {
        leaves(&self.op).iter().any(|op| !matches!(op, Op::Get(_) | Op::List(_)))
    }

    /// Whether the request has at least one operation and consists only of serializable reads.
    pub(crate) fn may_be_stale(&self) -> bool {
        let is_serializable = |op: &&Op| {
            matches!(op, Op::Get(get) if get.serializable)
                || matches!(op, Op::List(list) if list.serializable)
        };
        let leaves = leaves(&self.op);
        !leaves.is_empty() && leaves.iter().all(is_serializable)
    }

    /// Whether the request can fail because a lease or a key does not exist.
    pub(crate) fn may_be_refused(&self) -> bool {
        let is_at_risk =
            |set: &v1::SetRequest| set.keep_value || set.keep_lease || set.lease == MISSING_LEASE;
        self.fence() == Some(MISSING_LEASE)
            || leaves(&self.op).iter().any(|op| matches!(op, Op::Set(set) if is_at_risk(set)))
    }

    /// The past revision that the request reads, if any.
    pub(super) fn past_revision(&self) -> Option<u64> {
        match &self.op {
            Op::Get(v1::GetRequest { revision, .. }) | Op::List(v1::ListRequest { revision, .. }) => {
                Some(*revision).filter(|revision| *revision > 0)
            }
            Op::Set(_) | Op::Delete(_) | Op::DeleteRange(_) | Op::Txn(_) => None,
        }
    }

    /// The request's `if_lease` fence, if any.
    pub(crate) fn fence(&self) -> Option<u64> {
        match &self.op {
            Op::Set(set) => set.if_lease,
            Op::Delete(delete) => delete.if_lease,
            Op::DeleteRange(delete) => delete.if_lease,
            Op::Txn(txn) => txn.if_lease,
            Op::Get(_) | Op::List(_) => None,
        }
    }

    pub(crate) fn with_fence(mut self, if_lease: Option<u64>) -> Self {
        match &mut self.op {
            Op::Set(set) => set.if_lease = if_lease,
            Op::Delete(delete) => delete.if_lease = if_lease,
            Op::DeleteRange(delete) => delete.if_lease = if_lease,
            Op::Txn(txn) => txn.if_lease = if_lease,
            Op::Get(_) | Op::List(_) => {}
        }
        self
    }
}

/// The operations in all branches and at all depths, except transactions.
fn leaves(op: &Op) -> Vec<&Op> {
    let Op::Txn(txn) = op else { return vec![op] };
    txn.success.iter().chain(&txn.failure).flat_map(|op| &op.op).flat_map(leaves).collect()
}

/// Whether a key is in the range of a request. An empty bound means unbounded.
pub(super) fn is_in_range(key: &str, prefix: &str, start: &str, end: &str) -> bool {
    key.starts_with(prefix) && key >= start && (end.is_empty() || key < end)
}

/// Whether a key is in the range of a List, and after its previous page.
pub(super) fn is_listed(key: &str, list: &v1::ListRequest) -> bool {
    let after = list.start_after.as_str();
    is_in_range(key, &list.prefix, &list.start, &list.end)
        && (after.is_empty() || if list.reverse { key < after } else { key > after })
}

pub(crate) fn branch(ops: impl IntoIterator<Item = Op>) -> Vec<v1::Op> {
    ops.into_iter().map(|op| v1::Op { op: Some(op) }).collect()
}

/// Generates random valid requests for the keys `{prefix}00` to `{prefix}14`.
///
/// The response to a write stays below the 3 KiB that the cluster caches per request id.
pub(crate) struct Generator {
    pub(crate) chance: Chance,
    pub(crate) prefix: &'static str,
    /// A lease that should exist.
    lease: u64,
    /// A recently seen key, so that conditions hold often.
    pub(crate) recent: v1::KeyValue,
}

impl Generator {
    pub(crate) fn new(seed: u64, prefix: &'static str, lease: u64) -> Self {
        let recent = v1::KeyValue { key: format!("{prefix}00"), ..Default::default() };
        Self { chance: Chance::new(seed, 0), prefix, lease, recent }
    }

    fn key(&self, number: u64) -> String {
        format!("{}{number:02}", self.prefix)
    }

    fn any_key(&mut self) -> String {
        let number = self.chance.below(KEYS);
        self.key(number)
    }

    /// Whether the range of a List or a DeleteRange excludes all of this generator's keys.
    pub(crate) fn misses_all_keys(&self, op: &Op) -> bool {
        (0..KEYS).map(|number| self.key(number)).all(|key| match op {
            Op::List(list) => !is_listed(&key, list),
            Op::DeleteRange(delete) => !is_in_range(&key, &delete.prefix, &delete.start, &delete.end),
            Op::Set(_) | Op::Delete(_) | Op::Get(_) | Op::Txn(_) => false,
        })
    }

    fn maybe_lease(&mut self) -> Option<u64> {
        match self.chance.below(20) {
            0 => Some(MISSING_LEASE),
            1..6 => Some(self.lease),
            _ => None,
        }
    }

    /// A write of any kind, with any condition and fence.
    pub(crate) fn write(&mut self) -> Operation {
        let mut operation = loop {
            let op =
                if self.chance.percent(30) { self.txn(true, 1, &mut 8, &mut 0) } else { self.change().0 };
            let operation = self.with_condition(op);
            if operation.is_write() {
                break operation;
            }
        };
        operation.uses_etag = self.chance.percent(50);
        operation.with_fence(self.maybe_lease())
    }

    /// Gives a Set or a Delete one of the conditions, or none.
    pub(crate) fn with_condition(&mut self, op: Op) -> Operation {
        let mut operation = Operation::from(op);
        if let Op::Set(v1::SetRequest { key, if_mod_revision, .. })
        | Op::Delete(v1::DeleteRequest { key, if_mod_revision, .. }) = &mut operation.op
        {
            match self.chance.below(8) {
                0..2 => {
                    *key = self.recent.key.clone();
                    *if_mod_revision = Some(self.recent.mod_revision);
                }
                2 => *if_mod_revision = Some(0),
                3 => operation.must_exist = true,
                _ => {}
            }
        }
        operation
    }

    /// A Get, a List or a read-only transaction.
    pub(crate) fn read(&mut self) -> Operation {
        if self.chance.percent(65) {
            return self.lookup(&[0, 1, 2, 5]).into();
        }
        let operation = Operation::from(self.txn(false, 1, &mut 8, &mut 0));
        // A lagging node may not have the lease yet.
        if operation.may_be_stale() { operation } else { operation.with_fence(self.maybe_lease()) }
    }

    /// A Get or a List as of a revision up to `newest`.
    pub(super) fn past_read(&mut self, newest: u64) -> Operation {
        let mut op = self.lookup(&[0, 1, 2, 5]);
        if let Op::Get(v1::GetRequest { revision, .. }) | Op::List(v1::ListRequest { revision, .. }) = &mut op
        {
            let max_age = self.chance.pick(&[5, 40, newest]).min(newest);
            *revision = newest - self.chance.below(max_age);
        }
        op.into()
    }

    /// Generates a Set, Delete or DeleteRange, with a bitmask of the keys that it may change.
    pub(crate) fn change(&mut self) -> (Op, u32) {
        let number = self.chance.below(KEYS);
        let prev_kv = self.chance.percent(40);
        let key = self.key(number);
        match self.chance.below(9) {
            0 => {
                let mut delete = v1::DeleteRangeRequest::default();
                let end = self.key(number + 3);
                match self.chance.below(3) {
                    0 => delete.prefix = key,
                    1 => {
                        delete.start = key;
                        delete.end = end;
                    }
                    _ => {
                        delete.prefix = self.key_group();
                        delete.start = key;
                        delete.end = end;
                    }
                }
                (Op::DeleteRange(v1::DeleteRangeRequest { prev_kv, ..delete }), 0b111 << number)
            }
            1 | 2 => (Op::Delete(v1::DeleteRequest { key, prev_kv, ..Default::default() }), 1 << number),
            _ => {
                let keep_value = self.chance.percent(8);
                let keep_lease = self.chance.percent(8);
                let value =
                    if keep_value { String::new() } else { format!("{:x}", self.chance.seed() >> 32) };
                let lease = self.maybe_lease().filter(|_| !keep_lease).unwrap_or(0);
                let set = v1::SetRequest { key, value, prev_kv, lease, ..Default::default() };
                (Op::Set(v1::SetRequest { keep_value, keep_lease, ..set }), 1 << number)
            }
        }
    }

    /// The prefix of keys 00 to 09, or of keys 10 to 14.
    fn key_group(&mut self) -> String {
        format!("{}{}", self.prefix, self.chance.below(2))
    }

    /// A Get, or a List with one of these limits.
    pub(crate) fn lookup(&mut self, limits: &[u32]) -> Op {
        let serializable = self.chance.percent(30);
        if self.chance.percent(35) {
            return Op::Get(v1::GetRequest { key: self.any_key(), serializable, ..Default::default() });
        }
        let mut list =
            v1::ListRequest { serializable, limit: self.chance.pick(limits), ..Default::default() };
        let start = self.any_key();
        let end = self.any_key();
        match self.chance.below(6) {
            0 => {
                list.start = start;
                list.end = end;
            }
            1 => {
                list.prefix = self.key_group();
                list.start = start;
            }
            2 => {
                list.prefix = self.prefix.to_owned();
                list.end = end;
            }
            3 => list.prefix = self.key_group(),
            _ => {
                list.prefix = self.prefix.to_owned();
                list.end = self.key(KEYS);
            }
        }
        match self.chance.below(3) {
            0 => list.sort = self.chance.pick(&[1, 2, 3]),
            1 => list.start_after = self.any_key(),
            _ => {}
        }
        let Self { chance, recent, .. } = self;
        list.reverse = chance.percent(30);
        list.keys_only = chance.percent(25);
        list.count_only = chance.percent(15);
        [list.min_mod_revision, list.max_mod_revision, list.min_create_revision, list.max_create_revision] =
            [recent.mod_revision, recent.mod_revision, recent.create_revision, recent.create_revision]
                .map(|bound| if chance.percent(12) { bound } else { 0 });
        Op::List(list)
    }

    pub(crate) fn compare(&mut self) -> v1::Compare {
        let recent = self.recent.clone();
        let operand = match self.chance.below(5) {
            0 => Operand::Value(recent.value),
            1 => Operand::Version(self.chance.pick(&[0, recent.version])),
            2 => Operand::CreateRevision(recent.create_revision),
            3 => Operand::ModRevision(recent.mod_revision),
            _ => Operand::Lease(self.chance.pick(&[0, self.lease])),
        };
        let (key, prefix) = match self.chance.below(4) {
            0 => (String::new(), self.key_group()),
            1 => (self.any_key(), String::new()),
            _ => (recent.key, String::new()),
        };
        let result = self.chance.pick(&[0, 0, 1, 2, 3]);
        v1::Compare { key, prefix, result, operand: Some(operand), ..Default::default() }
    }

    /// A transaction of at most `left` operations. `changed` has a bit for each key that an earlier operation may
    /// change: no key may change twice.
    fn txn(&mut self, writes: bool, depth: u64, left: &mut u64, changed: &mut u32) -> Op {
        let compare = (0..self.chance.pick(&[0, 1, 1, 1, 2])).map(|_| self.compare()).collect();
        let before = *changed;
        let [success, failure] = [(); 2].map(|()| {
            let count = self.chance.below(4).min(*left);
            let mut changed_here = before;
            *left -= count;
            let ops = branch((0..count).map(|_| match (self.chance.below(4), self.change()) {
                (0, _) if depth < MAX_DEPTH => self.txn(writes, depth + 1, left, &mut changed_here),
                (1 | 2, (op, keys)) if writes && changed_here & keys == 0 => {
                    changed_here |= keys;
                    op
                }
                _ => self.lookup(&[1, 2]),
            }));
            *changed |= changed_here;
            ops
        });
        Op::Txn(v1::TxnRequest { compare, success, failure, ..Default::default() })
    }

    /// Puts an operation into a random branch of up to `levels` nested transactions, which otherwise only read.
    pub(crate) fn nest(&mut self, mut op: Op, levels: u64) -> Op {
        for _ in 0..self.chance.below(levels + 1) {
            let mut ops = [op, self.lookup(&[1])];
            self.chance.shuffle(&mut ops);
            let mut branches = [branch(ops), Vec::new()];
            self.chance.shuffle(&mut branches);
            let [success, failure] = branches;
            let compare = vec![self.compare()];
            op = Op::Txn(v1::TxnRequest { compare, success, failure, ..Default::default() });
        }
        op
    }

    /// A watch that includes key 05. It may start shortly after the revision `newest`.
    pub(crate) fn watch(&mut self, newest: u64) -> v1::WatchRequest {
        let mut watch = v1::WatchRequest::default();
        let start = self.chance.below(6);
        let end = self.chance.between(6, KEYS);
        let start = self.key(start);
        let end = self.key(end);
        let prefix = self.prefix.to_owned();
        match self.chance.below(7) {
            0 => watch.key = self.key(5),
            1 | 2 => {
                watch.start = start;
                watch.end = end;
            }
            3 => {
                watch.prefix = prefix;
                watch.start = start;
            }
            4 => {
                watch.prefix = prefix;
                watch.end = end;
            }
            _ => watch.prefix = prefix,
        }
        let chance = &mut self.chance;
        match chance.below(8) {
            0 => watch.from_revision = chance.between(1, 30),
            1 => watch.from_revision = (newest + chance.below(30)).saturating_sub(15).max(1),
            2 | 3 => {}
            _ => watch.initial = true,
        }
        (watch.no_set, watch.no_delete) = match chance.below(10) {
            0 => (true, false),
            1 => (false, true),
            _ => (false, false),
        };
        v1::WatchRequest { prev_kv: chance.percent(50), no_coalesce: chance.percent(15), ..watch }
    }
}
