//! What the operations of the workload do, written down once more, and the history that follows from their answers.

use std::cmp::Ordering;
use std::collections::BTreeMap;
use std::ops::Range;

use lograft::client::v1::{Event, KeyValue, event};

use crate::{Map, Violation, require};

/// A request, whichever door it takes.
#[derive(Clone, Debug)]
pub(super) enum Operation {
    Set {
        key: String,
        value: String,
        if_mod_revision: Option<u64>,
        prev_kv: bool,
    },
    /// Sets a key if it exists.
    Replace {
        key: String,
        value: String,
    },
    /// A transaction without operations: `more` says whether the key exists.
    Exists {
        key: String,
    },
    Delete {
        key: String,
        if_mod_revision: Option<u64>,
        prev_kv: bool,
    },
    DeleteRange {
        keys: Range<String>,
    },
    /// If the mod_revision of `key` compares so with `revision`, it reads `other` and sets both. If not, it deletes `other`.
    Txn {
        key: String,
        ordering: Ordering,
        revision: u64,
        other: String,
        value: String,
    },
    Get {
        key: String,
        serializable: bool,
    },
    /// A transaction that only reads. Its second read may always be stale, which must not make the first one so.
    GetBoth {
        keys: [String; 2],
        serializable: bool,
    },
    List {
        after: String,
        reverse: bool,
        limit: u32,
        /// 0 and 1 select the same keys, but a node searches for them in another way.
        min_create_revision: u64,
        serializable: bool,
    },
}

impl Operation {
    /// Sets a key to its own name.
    pub(super) fn set(key: &str) -> Self {
        Self::Set { key: key.to_owned(), value: key.to_owned(), if_mod_revision: None, prev_kv: false }
    }
}

/// What a response says.
#[derive(Clone, Debug, PartialEq)]
pub(super) enum Answer {
    Done(Done),
    /// The key has this mod_revision.
    ConditionFailed(u64),
}

#[derive(Clone, Debug, Default, PartialEq)]
pub(super) struct Done {
    pub(super) revision: u64,
    /// How many keys were set or deleted.
    pub(super) changed: u64,
    /// What was read, or was there before.
    pub(super) kvs: Vec<KeyValue>,
    pub(super) more: bool,
}

impl Answer {
    pub(super) fn stored(revision: u64) -> Self {
        Self::Done(Done { revision, changed: 1, ..Done::default() })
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

/// Keys, and their new values; `None`: the key is deleted.
type Changes = Vec<(String, Option<String>)>;

impl History {
    /// Plays the calls that have changed something, each of which must have taken the next revision.
    pub(super) fn of(calls: &[Call]) -> Result<Self, Violation> {
        let writes = calls.iter().filter_map(|call| match &call.answer {
            Answer::Done(done) if done.changed > 0 => Some((done.revision, call)),
            Answer::Done(_) | Answer::ConditionFailed(_) => None,
        });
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
            for (key, value) in history.carry_out(&call.operation, history.last).1 {
                let (create_revision, version) = history
                    .get(&key, history.last)
                    .map_or((revision, 1), |prev| (prev.create_revision, prev.version + 1));
                let kv = |value| KeyValue {
                    key: key.clone(),
                    value,
                    create_revision,
                    mod_revision: revision,
                    version,
                    ..Default::default()
                };
                history.keys.entry(key.clone()).or_default().insert(revision, value.map(kv));
            }
            history.sent_after.push(call.known.calls);
            history.last = revision;
        }
        Ok(history)
    }

    /// Checks that the answer of the call at this position was true between its request and its response.
    pub(super) fn judge(&self, position: usize, call: &Call) -> Result<(), Violation> {
        let expected = |at| self.carry_out(&call.operation, at).0;
        let possible_writes = self.sent_after.iter().take_while(|answered| **answered <= position).count();
        let mut possible = call.known.revision..=1 + possible_writes as u64;
        let Answer::Done(done) = &call.answer else {
            require!(possible.any(|at| expected(at) == call.answer), "this was not so at its time: {call:?}");
            return Ok(());
        };
        let at = done.revision - u64::from(done.changed > 0);
        require!(possible.contains(&at), "an answer is of the past, or of a revision that is gone: {call:?}");
        require!(expected(at) == call.answer, "{call:?} should be {:?}", expected(at));
        Ok(())
    }

    /// What an operation does to the keys as they were at a revision.
    fn carry_out(&self, operation: &Operation, at: u64) -> (Answer, Changes) {
        let get = |key: &String| Vec::from_iter(self.get(key, at).cloned());
        let modified = |key: &String| self.get(key, at).map_or(0, |kv| kv.mod_revision);
        let deleted = |kvs: &[KeyValue]| kvs.iter().map(|kv| (kv.key.clone(), None)).collect();
        let prev = |key, is_wanted: &bool| if *is_wanted { get(key) } else { Vec::new() };
        let mut more = false;
        let (changes, kvs): (Changes, _) = match operation {
            Operation::Set { key, if_mod_revision: Some(asked), .. }
            | Operation::Delete { key, if_mod_revision: Some(asked), .. }
                if modified(key) != *asked =>
            {
                return (Answer::ConditionFailed(modified(key)), Vec::new());
            }
            Operation::Set { key, value, prev_kv, .. } => {
                (vec![(key.clone(), Some(value.clone()))], prev(key, prev_kv))
            }
            Operation::Delete { key, prev_kv, .. } => (deleted(&get(key)), prev(key, prev_kv)),
            Operation::DeleteRange { keys } => {
                let gone: Vec<_> = self.keys_at(keys, at).into_values().collect();
                (deleted(&gone), gone)
            }
            Operation::Txn { key, ordering, revision, other, value }
                if modified(key).cmp(revision) == *ordering =>
            {
                ([key, other].map(|key| (key.clone(), Some(value.clone()))).into(), get(other))
            }
            Operation::Txn { other, .. } => (deleted(&get(other)), Vec::new()),
            Operation::Replace { key, .. } if modified(key) == 0 => {
                return (Answer::ConditionFailed(0), Vec::new());
            }
            Operation::Replace { key, value } => (vec![(key.clone(), Some(value.clone()))], Vec::new()),
            Operation::Exists { key } => {
                more = modified(key) > 0;
                (Vec::new(), Vec::new())
            }
            Operation::Get { key, .. } => (Vec::new(), get(key)),
            Operation::GetBoth { keys, .. } => (Vec::new(), keys.iter().flat_map(get).collect()),
            Operation::List { after, reverse, limit, .. } => {
                let mut kvs: Vec<_> = match reverse {
                    false => {
                        self.keys_at(&(format!("{after}\0").."k0".to_owned()), at).into_values().collect()
                    }
                    true => self.keys_at(&("k/".to_owned()..after.clone()), at).into_values().rev().collect(),
                };
                more = kvs.len() > *limit as usize;
                kvs.truncate(*limit as usize);
                (Vec::new(), kvs)
            }
        };
        let (revision, changed) = (at + u64::from(!changes.is_empty()), changes.len() as u64);
        (Answer::Done(Done { revision, changed, kvs, more }), changes)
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
