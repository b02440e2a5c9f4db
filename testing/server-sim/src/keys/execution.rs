//! A reference implementation of each request on a map of keys, independent of the server's.
#![expect(clippy::result_large_err, reason = "a refusal is an answer like any other")]

use lograft_client::v1;
use lograft_client::v1::compare::{Operand, Result as Relation};
use lograft_client::v1::list_request::Sort;
use lograft_client::v1::op::Op;
use lograft_client::v1::op_result::Result as OpResult;

use super::model::Answer;
use super::requests::{MISSING_LEASE, Operation, is_in_range, is_listed};
use crate::Map;

/// The changed keys with their new values (`None`: deleted), in the order of their operations.
pub(super) type Changes = Vec<(String, Option<v1::KeyValue>)>;

/// Executes an operation on the keys at `revision`. Returns the expected answer and the changed keys.
pub(super) fn execute(operation: &Operation, before: &Map, revision: u64) -> (Answer, Changes) {
    let mut execution = Execution { before, keys: before.clone(), changes: Vec::new(), next: revision + 1 };
    match check_conditions(operation, before).and_then(|()| execution.run(&operation.op)) {
        Ok(result) => {
            (Answer::Done(revision + u64::from(!execution.changes.is_empty()), result), execution.changes)
        }
        Err(refusal) => (refusal, Vec::new()),
    }
}

fn check_conditions(operation: &Operation, keys: &Map) -> Result<(), Answer> {
    if operation.fence() == Some(MISSING_LEASE) {
        return Err(Answer::NoLease);
    }
    if let Op::Set(v1::SetRequest { key, if_mod_revision, .. })
    | Op::Delete(v1::DeleteRequest { key, if_mod_revision, .. }) = &operation.op
    {
        let found = keys.get(key).map_or(0, |kv| kv.mod_revision);
        if if_mod_revision.is_some_and(|wanted| wanted != found) || operation.must_exist && found == 0 {
            return Err(Answer::ConditionFailed(found));
        }
    }
    Ok(())
}

struct Execution<'a> {
    /// The keys before the operation. Comparisons at every nesting depth read these.
    before: &'a Map,
    keys: Map,
    changes: Changes,
    /// The revision that this operation's changes get.
    next: u64,
}

impl Execution<'_> {
    fn run(&mut self, op: &Op) -> Result<OpResult, Answer> {
        let header = None;
        Ok(match op {
            Op::Set(set) => {
                OpResult::Set(v1::SetResponse { header, prev_kv: self.set(set)?.filter(|_| set.prev_kv) })
            }
            Op::Delete(delete) => {
                let prev = self.keys.remove(&delete.key);
                self.changes.extend(prev.iter().map(|kv| (kv.key.clone(), None)));
                let deleted = prev.is_some().into();
                let prev_kv = prev.filter(|_| delete.prev_kv);
                OpResult::Delete(v1::DeleteResponse { header, deleted, prev_kv })
            }
            Op::DeleteRange(v1::DeleteRangeRequest { prefix, start, end, prev_kv, .. }) => {
                let removed = self.keys.extract_if(.., |key, _| is_in_range(key, prefix, start, end));
                let removed: Vec<_> = removed.map(|(_, kv)| kv).collect();
                self.changes.extend(removed.iter().map(|kv| (kv.key.clone(), None)));
                let deleted = removed.len() as u64;
                let prev_kvs = if *prev_kv { removed } else { Vec::new() };
                OpResult::DeleteRange(v1::DeleteRangeResponse { header, deleted, prev_kvs, more: false })
            }
            Op::Get(get) => OpResult::Get(v1::GetResponse { header, kv: self.keys.get(&get.key).cloned() }),
            Op::List(list) => OpResult::List(self.list(list)),
            Op::Txn(txn) => {
                let succeeded = txn.compare.iter().all(|compare| self.holds(compare));
                let mut results = Vec::new();
                for op in if succeeded { &txn.success } else { &txn.failure }.iter().flat_map(|op| &op.op) {
                    results.push(v1::OpResult { result: Some(self.run(op)?) });
                }
                OpResult::Txn(v1::TxnResponse { header, succeeded, results })
            }
        })
    }

    /// Executes a Set and returns the key's previous value.
    fn set(&mut self, set: &v1::SetRequest) -> Result<Option<v1::KeyValue>, Answer> {
        let prev = match self.keys.get(&set.key) {
            None if set.keep_value || set.keep_lease => return Err(Answer::NoKey),
            _ if set.lease == MISSING_LEASE => return Err(Answer::NoLease),
            None => v1::KeyValue { key: set.key.clone(), create_revision: self.next, ..Default::default() },
            Some(prev) => prev.clone(),
        };
        let kv = v1::KeyValue {
            value: if set.keep_value { &prev.value } else { &set.value }.clone(),
            lease: if set.keep_lease { prev.lease } else { set.lease },
            mod_revision: self.next,
            version: prev.version + 1,
            ..prev
        };
        self.changes.push((set.key.clone(), Some(kv.clone())));
        Ok(self.keys.insert(set.key.clone(), kv))
    }

    fn list(&self, list: &v1::ListRequest) -> v1::ListResponse {
        let is_within = |revision, min, max| min <= revision && (max == 0 || revision <= max);
        let is_selected = |kv: &&v1::KeyValue| {
            is_listed(&kv.key, list)
                && is_within(kv.mod_revision, list.min_mod_revision, list.max_mod_revision)
                && is_within(kv.create_revision, list.min_create_revision, list.max_create_revision)
        };
        let mut kvs: Vec<_> = self.keys.values().filter(is_selected).cloned().collect();
        if list.count_only {
            return v1::ListResponse { count: Some(kvs.len() as u64), ..Default::default() };
        }
        // The sort is stable, so reversing before and after it leaves ties in ascending key order.
        if list.reverse && list.sort() != Sort::Key {
            kvs.reverse();
        }
        kvs.sort_by_key(|kv| match list.sort() {
            Sort::Key => 0,
            Sort::Version => kv.version,
            Sort::CreateRevision => kv.create_revision,
            Sort::ModRevision => kv.mod_revision,
        });
        if list.reverse {
            kvs.reverse();
        }
        let more = list.limit > 0 && kvs.len() > list.limit as usize;
        if more {
            kvs.truncate(list.limit as usize);
        }
        if list.keys_only {
            kvs.iter_mut().for_each(|kv| kv.value.clear());
        }
        v1::ListResponse { kvs, more, ..Default::default() }
    }

    fn holds(&self, compare: &v1::Compare) -> bool {
        let holds_for = |kv: &v1::KeyValue| {
            let ordering = match compare.operand.as_ref().expect("the comparison has an operand") {
                Operand::Value(_) if kv.version == 0 => return false,
                Operand::Value(value) => kv.value.cmp(value),
                Operand::Version(version) => kv.version.cmp(version),
                Operand::CreateRevision(revision) => kv.create_revision.cmp(revision),
                Operand::ModRevision(revision) => kv.mod_revision.cmp(revision),
                Operand::Lease(lease) => kv.lease.cmp(lease),
                Operand::ValueBytes(_) => unreachable!("all values are text"),
            };
            match compare.result() {
                Relation::Equal => ordering.is_eq(),
                Relation::NotEqual => ordering.is_ne(),
                Relation::Greater => ordering.is_gt(),
                Relation::Less => ordering.is_lt(),
            }
        };
        let is_target = |kv: &&v1::KeyValue| {
            if compare.prefix.is_empty() {
                kv.key == compare.key
            } else {
                kv.key.starts_with(&compare.prefix)
            }
        };
        let mut targets = self.before.values().filter(is_target).peekable();
        if targets.peek().is_none() { holds_for(&v1::KeyValue::default()) } else { targets.all(holds_for) }
    }
}
