//! Clients' histories, checked for linearizability as a black box: by requests, responses and their times
//! only.
//!
//! Other checks rely on the revisions that responses name. This one ignores them. Each key is a register: a
//! read returns its value, a write returns the value it replaced, and some order must explain every response
//! without contradicting the clients' clocks (Herlihy and Wing; the search is Wing and Gong's, with Lowe's
//! memoization). Keys are independent, so each is searched alone. A write without a response may have
//! happened at any time after it was sent, or never.
//!
//! A List counts as one read of every key in its range.
//!
//! Caveats: the search leaves out writes whose condition failed (`clients` checks them against their
//! revision), and does not check that a List read all its keys at one moment. A search that takes too long
//! gives up, and is counted.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;

use super::{Violation, ensure};
use lograft_kv::{Command, Effect, KeyValue, Op, OpEffect, Txn, TxnEffect, VersionedValue};

/// The most steps of one key's search.
const MAX_STEPS: usize = 20_000;

/// The value of a key.
type Value = Option<Bytes>;

/// An operation on one key, as the client observed it.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Action {
    /// A read returned this value.
    Read(Value),
    /// A write replaced one value with another.
    Swap { from: Value, to: Value },
    /// A write of this value was never answered.
    Maybe { to: Value },
}

/// Returns a write's action on each key, derived from its response. Transaction operations must set `prev_kv`.
pub(super) fn actions(command: &Command, effect: &Effect) -> Vec<(Bytes, Action)> {
    let swap = |key: &Bytes, prev: Option<&VersionedValue>, to| {
        vec![(key.clone(), Action::Swap { from: prev.map(|prev| prev.value.clone()), to })]
    };
    match (command, effect) {
        (Command::Idempotent(_, command) | Command::Authenticated(_, command), effect) => {
            actions(command, effect)
        }
        (Command::Set { key, value, .. }, Effect::Set { prev }) => {
            swap(key, prev.clone().map(VersionedValue::from).as_ref(), Some(value.clone()))
        }
        (Command::Delete { key, .. }, Effect::Deleted { prev }) => swap(key, prev.as_ref(), None),
        (Command::Txn(txn), Effect::Txn(effect)) => txn_actions(txn, effect),
        // The write's condition failed. (A response of the wrong type is caught in `clients`.)
        _ => Vec::new(),
    }
}

fn txn_actions(txn: &Txn, effect: &TxnEffect) -> Vec<(Bytes, Action)> {
    let operations = if effect.succeeded { &txn.success } else { &txn.failure };
    let held = |kv: &Option<KeyValue>| kv.as_ref().map(|kv| kv.stored.value.clone());
    let mut actions = Vec::new();
    for (operation, effect) in operations.iter().zip(&effect.effects) {
        match (operation, effect) {
            (Op::Set { key, value, .. }, OpEffect::Set { prev }) => {
                actions.push((key.clone(), Action::Swap { from: held(prev), to: value.clone() }));
            }
            (Op::Delete { key, .. }, OpEffect::Deleted { prev, .. }) => {
                actions.push((key.clone(), Action::Swap { from: held(prev), to: None }));
            }
            (Op::Get { key }, OpEffect::Got(found)) => actions.push((key.clone(), Action::Read(held(found)))),
            (Op::DeleteRange { .. }, OpEffect::RangeDeleted { prev, .. }) => {
                let gone = |item: &KeyValue| {
                    (item.key.clone(), Action::Swap { from: Some(item.stored.value.clone()), to: None })
                };
                actions.extend(prev.iter().map(gone));
            }
            (Op::Txn(txn), OpEffect::Txn(effect)) => actions.extend(txn_actions(txn, effect)),
            _ => {}
        }
    }
    actions
}

impl Action {
    fn values(&self) -> Vec<&Value> {
        match self {
            Self::Read(value) | Self::Maybe { to: value } => vec![value],
            Self::Swap { from, to } => vec![from, to],
        }
    }
}

/// An action with its request and response times, on a logical clock shared by all clients.
#[derive(Clone, Debug)]
struct Operation {
    asked: u64,
    /// `u64::MAX` if there was no response.
    responded: u64,
    action: Action,
}

/// The histories of all keys.
#[derive(Debug, Default)]
pub(super) struct History {
    clock: u64,
    keys: BTreeMap<Bytes, Vec<Operation>>,
}

impl History {
    /// Advances the logical clock and returns the new time.
    pub(super) fn now(&mut self) -> u64 {
        self.clock += 1;
        self.clock
    }

    /// Records an action whose response arrives now.
    pub(super) fn record(&mut self, key: &Bytes, asked: u64, action: Action) {
        let responded = self.now();
        self.record_at(responded, key, asked, action);
    }

    /// Records a client's response at the moment `responded`, which several keys may share.
    pub(super) fn record_at(&mut self, responded: u64, key: &Bytes, asked: u64, action: Action) {
        self.keys.entry(key.clone()).or_default().push(Operation { asked, responded, action });
    }

    /// Records a write whose outcome the client never learns.
    pub(super) fn record_unknown(&mut self, key: &Bytes, asked: u64, to: Value) {
        let operation = Operation { asked, responded: u64::MAX, action: Action::Maybe { to } };
        self.keys.entry(key.clone()).or_default().push(operation);
    }

    /// Exempts a key from the check.
    pub(super) fn forget(&mut self, key: &[u8]) {
        self.keys.remove(key);
    }

    /// Checks all histories. Returns the number of keys for which the search gave up.
    pub(super) fn check(&self) -> Result<u64, Violation> {
        let mut given_up = 0;
        for (key, operations) in &self.keys {
            match Search::new(operations).run() {
                Some(explained) => ensure!(
                    explained,
                    "the history of {key:?} is not linearizable: {:?}",
                    operations.iter().take(60).collect::<Vec<_>>()
                ),
                None => given_up += 1,
            }
        }
        Ok(given_up)
    }
}

/// A search for a linearization of one key's history.
///
/// Two rules keep it short. A read that matches the key's value can be taken at once, because it changes
/// nothing. A write without a response can be placed right before an operation that saw its value; if none
/// did, it need not have happened.
struct Search {
    /// Operations with a response, in the order of their requests.
    known: Vec<Known>,
    /// Writes without a response, by the value that each leaves: request times in order, and positions among
    /// all of them.
    unknown: Vec<Vec<(u64, usize)>>,
    unknowns: usize,
}

/// An operation with a response. Values are interned as numbers; 0 means that the key is absent.
#[derive(Clone, Copy)]
struct Known {
    asked: u64,
    responded: u64,
    from: usize,
    to: usize,
    is_read: bool,
}

/// A state of the search: which operations are done.
struct Step {
    /// One bit for each known operation, then one for each unknown write.
    done: Vec<u64>,
    left: usize,
    /// All known operations before this one are done.
    open: usize,
    /// A known operation, and the unknown write that must precede it.
    candidates: Vec<(usize, Option<usize>)>,
}

impl Search {
    fn new(operations: &[Operation]) -> Self {
        let mut numbers = BTreeMap::from([(&None, 0)]);
        for operation in operations {
            for value in operation.action.values() {
                let next = numbers.len();
                numbers.entry(value).or_insert(next);
            }
        }
        let mut search = Self { known: Vec::new(), unknown: vec![Vec::new(); numbers.len()], unknowns: 0 };
        for &Operation { asked, responded, ref action } in operations {
            let (from, to, is_read) = match action {
                Action::Read(value) => (numbers[value], numbers[value], true),
                Action::Swap { from, to } => (numbers[from], numbers[to], false),
                Action::Maybe { to } => {
                    search.unknown[numbers[to]].push((asked, search.unknowns));
                    search.unknowns += 1;
                    continue;
                }
            };
            search.known.push(Known { asked, responded, from, to, is_read });
        }
        search.known.sort_by_key(|known| known.asked);
        search.unknown.iter_mut().for_each(|writes| writes.sort_unstable());
        search
    }

    /// Whether an order exists; `None` if the search would take too long.
    fn run(&self) -> Option<bool> {
        let words = (self.known.len() + self.unknowns).div_ceil(64);
        let mut tried = BTreeSet::new();
        let mut path = vec![self.step(vec![0; words], self.known.len(), 0, 0)];
        let mut steps = 0;
        while let Some(here) = path.last_mut() {
            if here.left == 0 {
                return Some(true);
            }
            let Some((next, before)) = here.candidates.pop() else {
                path.pop();
                continue;
            };
            let state = self.known[next].to;
            let mut done = here.done.clone();
            set(&mut done, next);
            if let Some(before) = before {
                set(&mut done, self.known.len() + before);
            }
            let left = here.left - 1;
            let open = here.open;
            if !tried.insert((state, done.clone())) {
                continue;
            }
            steps += 1;
            if steps > MAX_STEPS {
                return None;
            }
            path.push(self.step(done, left, open, state));
        }
        Some(false)
    }

    /// Lists what may come next: every operation requested before the earliest response still to come.
    fn step(&self, done: Vec<u64>, left: usize, open: usize, state: usize) -> Step {
        let open = (open..self.known.len()).find(|&pos| !is_set(&done, pos)).unwrap_or(self.known.len());
        let mut first_response = u64::MAX;
        let mut indexes = Vec::new();
        for pos in (open..self.known.len()).filter(|&pos| !is_set(&done, pos)) {
            if self.known[pos].asked > first_response {
                break;
            }
            first_response = first_response.min(self.known[pos].responded);
            indexes.push(pos);
        }
        let mut candidates = Vec::new();
        for pos in indexes.into_iter().filter(|&pos| self.known[pos].asked < first_response) {
            let Known { from, is_read, .. } = self.known[pos];
            if from != state {
                let before = self.unknown_that_leaves(from, first_response, &done);
                candidates.extend(before.map(|before| (pos, Some(before))));
            } else if is_read {
                candidates = vec![(pos, None)];
                break;
            } else {
                candidates.push((pos, None));
            }
        }
        // The last candidate is tried first: one that needs no unknown write, then the one answered first.
        candidates
            .sort_by_key(|&(pos, before)| (before.is_none(), std::cmp::Reverse(self.known[pos].responded)));
        Step { done, left, open, candidates }
    }

    /// The first unused unknown write of this value requested before `by`. It is as good as any later one.
    fn unknown_that_leaves(&self, value: usize, by: u64, done: &[u64]) -> Option<usize> {
        let mut asked = self.unknown[value].iter().take_while(|(asked, _)| *asked < by);
        asked.find(|(_, pos)| !is_set(done, self.known.len() + pos)).map(|(_, pos)| *pos)
    }
}

fn set(bits: &mut [u64], pos: usize) {
    bits[pos / 64] |= 1 << (pos % 64);
}

fn is_set(bits: &[u64], pos: usize) -> bool {
    bits[pos / 64] >> (pos % 64) & 1 == 1
}

#[cfg(test)]
mod tests {
    use super::*;

    fn value(text: &'static str) -> Value {
        Some(Bytes::from_static(text.as_bytes()))
    }

    fn is_linearizable(operations: &[(u64, u64, Action)]) -> bool {
        let operations = operations.iter().cloned();
        let operations: Vec<_> =
            operations.map(|(asked, responded, action)| Operation { asked, responded, action }).collect();
        Search::new(&operations).run().expect("the search is short")
    }

    #[test]
    fn a_read_that_overlaps_a_write_may_return_either_value() {
        let write = (1, 4, Action::Swap { from: None, to: value("a") });
        assert!(is_linearizable(&[write.clone(), (2, 3, Action::Read(None))]));
        assert!(is_linearizable(&[write, (2, 3, Action::Read(value("a")))]));
    }

    #[test]
    fn a_read_after_a_write_must_not_be_stale() {
        let write = (1, 2, Action::Swap { from: None, to: value("a") });
        assert!(!is_linearizable(&[write, (3, 4, Action::Read(None))]));
    }

    #[test]
    fn a_lost_write_is_detected_from_the_previous_value_of_the_next_write() {
        let a = value("a");
        let b = value("b");
        let first = (1, 2, Action::Swap { from: None, to: a.clone() });
        assert!(!is_linearizable(&[first.clone(), (3, 4, Action::Swap { from: None, to: b.clone() })]));
        assert!(is_linearizable(&[first, (3, 4, Action::Swap { from: a, to: b })]));
    }

    #[test]
    fn an_unknown_write_applies_at_most_once_and_never_before_its_request() {
        let never = (3, u64::MAX, Action::Maybe { to: value("a") });
        assert!(is_linearizable(&[never.clone(), (4, 5, Action::Read(None)), (6, 7, Action::Read(None))]));
        assert!(is_linearizable(&[
            never.clone(),
            (4, 5, Action::Read(None)),
            (6, 7, Action::Read(value("a")))
        ]));
        assert!(!is_linearizable(&[never.clone(), (1, 2, Action::Read(value("a")))]));
        let back = [never, (4, 5, Action::Read(value("a"))), (6, 7, Action::Read(None))];
        assert!(!is_linearizable(&back), "no client deleted it");
    }
}
