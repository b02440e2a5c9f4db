//! The history that follows from the answers to all requests.

use std::collections::BTreeMap;
use std::ops::Range;

use lograft::client::v1::op_result::Result as OpResult;
use lograft::client::v1::{Event, KeyValue, SetResponse, event};

use super::execution::execute;
use super::requests::Operation;
use crate::{Map, Violation, require};

/// What a response says.
#[derive(Clone, Debug, PartialEq)]
pub(crate) enum Answer {
    /// The revision in the header, and the rest of the response.
    Done(u64, OpResult),
    /// The key has this mod_revision.
    ConditionFailed(u64),
    /// The lease of a fence or of a Set does not exist.
    NoLease,
    /// The key of a Set with `keep_value` or `keep_lease` does not exist.
    NoKey,
}

impl Answer {
    pub(super) fn stored(revision: u64) -> Self {
        Self::Done(revision, OpResult::Set(SetResponse::default()))
    }

    /// The revision of the change, if the request changed a key.
    pub(crate) fn changed_at(&self) -> Option<u64> {
        let Self::Done(revision, result) = self else { return None };
        is_change(result).then_some(*revision)
    }

    /// The first key that a Get or a List returned.
    pub(crate) fn first_kv(&self) -> Option<&KeyValue> {
        match self {
            Self::Done(_, OpResult::Get(got)) => got.kv.as_ref(),
            Self::Done(_, OpResult::List(page)) => page.kvs.first(),
            _ => None,
        }
    }
}

fn is_change(result: &OpResult) -> bool {
    match result {
        OpResult::Set(_) => true,
        OpResult::Delete(delete) => delete.deleted > 0,
        OpResult::DeleteRange(delete) => delete.deleted > 0,
        OpResult::Get(_) | OpResult::List(_) => false,
        OpResult::Txn(txn) => txn.results.iter().flat_map(|op| &op.result).any(is_change),
    }
}

/// What clients knew before a request was first sent.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Known {
    /// The answer has to reflect this revision.
    pub(super) revision: u64,
    /// So many calls were answered: none of them can reflect this one.
    pub(super) calls: usize,
}

/// A request that was answered.
#[derive(Clone, Debug)]
pub(super) struct Call {
    pub(super) operation: Operation,
    pub(super) known: Known,
    pub(super) answer: Answer,
}

/// Every change that was made.
#[derive(Debug, Default)]
pub(super) struct History {
    /// What each key held from each revision on.
    keys: BTreeMap<String, BTreeMap<u64, Option<KeyValue>>>,
    /// For each revision after the first, how many calls were answered before its write was sent.
    sent_after: Vec<usize>,
    last: u64,
}

impl History {
    /// Plays the calls that have changed something, each of which must have taken the next revision.
    pub(super) fn from_calls(calls: &[Call]) -> Result<Self, Violation> {
        let writes = calls.iter().filter_map(|call| Some((call.answer.changed_at()?, call)));
        let mut writes: Vec<_> = writes.collect();
        writes.sort_by_key(|(revision, _)| *revision);
        let mut history = Self { last: 1, ..Self::default() };
        for (revision, call) in writes {
            require!(revision > history.last, "two writes were told revision {revision}: {call:?}");
            require!(
                revision == history.last + 1,
                "no write was told revision {}: one was applied twice, or in silence",
                history.last + 1
            );
            let before = history.shared_keys_at(history.last);
            let (_, after) = execute(&call.operation, &before, history.last);
            for key in before.keys().chain(after.keys()).filter(|key| before.get(*key) != after.get(*key)) {
                history.keys.entry(key.clone()).or_default().insert(revision, after.get(key).cloned());
            }
            history.sent_after.push(call.known.calls);
            history.last = revision;
        }
        Ok(history)
    }

    /// Checks that the answer of the call at this position was true between its request and its response.
    pub(super) fn verify(&self, position: usize, call: &Call) -> Result<(), Violation> {
        let expected = |at| execute(&call.operation, &self.shared_keys_at(at), at).0;
        let possible_writes = self.sent_after.iter().take_while(|answered| **answered <= position).count();
        let mut possible = call.known.revision..=1 + possible_writes as u64;
        let Answer::Done(revision, _) = &call.answer else {
            require!(possible.any(|at| expected(at) == call.answer), "this was not so at its time: {call:?}");
            return Ok(());
        };
        let at = revision - u64::from(call.answer.changed_at().is_some());
        require!(possible.contains(&at), "an answer is of the past, or of a revision that is gone: {call:?}");
        require!(expected(at) == call.answer, "{call:?} should be {:?}", expected(at));
        Ok(())
    }

    /// The keys that an operation can find: every key outside `k/` is set only once.
    fn shared_keys_at(&self, at: u64) -> Map {
        self.keys_at(&("k/".to_owned().."k0".to_owned()), at)
    }

    fn get(&self, key: &str, at: u64) -> Option<&KeyValue> {
        self.keys.get(key)?.range(..=at).next_back()?.1.as_ref()
    }

    /// The keys of a range as they were at a revision.
    pub(super) fn keys_at(&self, keys: &Range<String>, at: u64) -> Map {
        self.keys
            .range(keys.clone())
            .filter_map(|(key, _)| Some((key.clone(), self.get(key, at)?.clone())))
            .collect()
    }

    /// The changes of these keys after one revision and up to another one, in order.
    pub(super) fn events(&self, keys: &Range<String>, after: u64, through: u64) -> Vec<Event> {
        let mut events = BTreeMap::new();
        for (key, changes) in self.keys.range(keys.clone()) {
            for (&revision, kv) in
                changes.range(after + 1..).take_while(|(revision, _)| **revision <= through)
            {
                let r#type = if kv.is_some() { event::Type::Set } else { event::Type::Delete }.into();
                let gone = || KeyValue { key: key.clone(), mod_revision: revision, ..Default::default() };
                let (kv, prev_kv) =
                    (Some(kv.clone().unwrap_or_else(gone)), self.get(key, revision - 1).cloned());
                events.insert((revision, key), Event { r#type, kv, prev_kv });
            }
        }
        events.into_values().collect()
    }
}
