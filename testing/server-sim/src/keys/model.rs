//! Reconstructs the history of the store from the responses to all requests, and checks each response against it.

use std::collections::BTreeMap;
use std::ops::Range;

use lograft_client::v1::op_result::Result as OpResult;
use lograft_client::v1::{DeleteCause, Event, KeyValue, SetResponse, event};

use super::execution::execute;
use super::requests::Operation;
use crate::{Map, Violation, require};

/// The result of a request, independent of the API that carried it.
#[derive(Clone, Debug, PartialEq)]
#[expect(clippy::large_enum_variant, reason = "nearly every answer is `Done`")]
pub(crate) enum Answer {
    /// The revision in the header, and the rest of the response.
    Done(u64, OpResult),
    /// The condition failed; holds the key's actual `mod_revision`.
    ConditionFailed(u64),
    /// The lease of a fence or of a Set does not exist.
    NoLease,
    /// The key of a Set with `keep_value` or `keep_lease` does not exist.
    NoKey,
    /// The requested revision was compacted; holds the oldest revision that can be read.
    Compacted(u64),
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

/// What clients had observed before a request was first sent.
#[derive(Clone, Copy, Debug, Default)]
pub(super) struct Known {
    /// The highest observed revision, which the response must reflect.
    pub(super) revision: u64,
    /// The number of calls already answered. None of them can reflect this request.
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
    /// The versions of each key by revision; `None` marks a deletion.
    keys: BTreeMap<String, BTreeMap<u64, Option<KeyValue>>>,
    /// The keys that each revision changed, in the order of their operations.
    changed: BTreeMap<u64, Vec<String>>,
    /// For each revision after the first, how many calls were answered before its write was sent.
    sent_after: Vec<usize>,
    last: u64,
    /// Whether the cluster's history may have evicted changes, because of a small limit or a full disk.
    pub(super) is_limited: bool,
}

impl History {
    /// Replays the calls that changed a key, and checks that their revisions are consecutive.
    pub(super) fn from_calls(calls: &[Call], is_limited: bool) -> Result<Self, Violation> {
        let writes = calls.iter().filter_map(|call| Some((call.answer.changed_at()?, call)));
        let mut writes: Vec<_> = writes.collect();
        writes.sort_by_key(|(revision, _)| *revision);
        let mut history = Self { last: 1, is_limited, ..Self::default() };
        for (revision, call) in writes {
            require!(revision > history.last, "two writes returned revision {revision}: {call:?}");
            require!(
                revision == history.last + 1,
                "no write returned revision {}: a write was applied twice or without a response",
                history.last + 1
            );
            let before = history.shared_keys_at(history.last);
            for (key, kv) in execute(&call.operation, &before, history.last).1 {
                history.changed.entry(revision).or_default().push(key.clone());
                history.keys.entry(key).or_default().insert(revision, kv);
            }
            history.sent_after.push(call.known.calls);
            history.last = revision;
        }
        Ok(history)
    }

    /// Checks that the answer of the call at `position` was correct at some point between its request and its response.
    pub(super) fn verify(&self, position: usize, call: &Call) -> Result<(), Violation> {
        let expected = |at| execute(&call.operation, &self.shared_keys_at(at), at).0;
        let possible_writes = self.sent_after.iter().take_while(|answered| **answered <= position).count();
        let mut possible = call.known.revision..=1 + possible_writes as u64;
        if let Some(past) = call.operation.past_revision() {
            let is_correct = match &call.answer {
                Answer::Done(present, result) => {
                    possible.contains(present) && expected(past) == Answer::Done(past, result.clone())
                }
                Answer::Compacted(oldest) => self.is_limited && (past + 1..=*possible.end()).contains(oldest),
                Answer::ConditionFailed(_) | Answer::NoLease | Answer::NoKey => false,
            };
            require!(is_correct, "{call:?} should be {:?}, as of {possible:?}", expected(past));
            return Ok(());
        }
        let Answer::Done(revision, _) = &call.answer else {
            require!(
                possible.any(|at| expected(at) == call.answer),
                "the answer matches no revision between request and response: {call:?}"
            );
            return Ok(());
        };
        let at = revision - u64::from(call.answer.changed_at().is_some());
        require!(possible.contains(&at), "the answer's revision is stale or not in the history: {call:?}");
        require!(expected(at) == call.answer, "{call:?} should be {:?}", expected(at));
        Ok(())
    }

    /// The keys that operations can read at revision `at`. Keys outside `k/` are written only once and are left out.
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

    /// The changes to `keys` in the revisions `after + 1..=through`, in the order of their operations.
    pub(super) fn events(&self, keys: &Range<String>, after: u64, through: u64) -> Vec<Event> {
        let mut events = Vec::new();
        for (&revision, changed) in
            self.changed.range(after + 1..).take_while(|(revision, _)| **revision <= through)
        {
            for key in changed.iter().filter(|key| keys.contains(*key)) {
                let kv = self.get(key, revision).cloned();
                let r#type = if kv.is_some() { event::Type::Set } else { event::Type::Delete }.into();
                let gone = || KeyValue { key: key.clone(), mod_revision: revision, ..Default::default() };
                let prev_kv = self.get(key, revision - 1).cloned();
                let cause =
                    if kv.is_some() { DeleteCause::CauseUnknown } else { DeleteCause::Deleted }.into();
                events.push(Event {
                    r#type,
                    kv: Some(kv.unwrap_or_else(gone)),
                    prev_kv,
                    cause,
                    ..Event::default()
                });
            }
        }
        events
    }
}
