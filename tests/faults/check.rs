//! The linearizability checker: is there an order of all operations that explains every response and respects real
//! time?
//!
//! Each key is a separate register, checked by the crate porcupine-rs. Three more checks cover what a per-key search
//! cannot see. First, each revision belongs to one write. Second, revisions in responses never decrease, neither
//! between linearizable responses of any nodes, nor between serializable reads from one node between restarts. Third,
//! an acknowledged write to a key with no other write is found by every later linearizable read; these violations are
//! counted separately, because durability is the most important guarantee.
//!
//! Each value is written only once, so a value identifies its write. That makes writes with an unknown outcome cheap to
//! check. If such a write's value was read, the write took effect before the first such read; otherwise it explains
//! nothing and is omitted. A Delete with an unknown outcome may take effect at any later time.
//!
//! Caveats: rejected writes are not in the history, so reading one of their values is a violation. A failed condition
//! is not checked if it reports a revision that no client ever saw.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use porcupine_rs::{CheckResult, Model};

use crate::faults::history::{Found, KeyRequest, Operation, Reply};

/// The time limit for the linearizability search of one key. Exceeding it fails the check.
const SEARCH_TIME: Duration = Duration::from_secs(60);
/// The maximum number of operations printed for a violation.
const SHOWN: usize = 400;

/// The result of a check.
#[derive(Debug, Default)]
pub(crate) struct Verdict {
    /// The number of keys whose history was checked.
    pub(crate) histories: usize,
    pub(crate) violations: Vec<Violation>,
}

/// An observation that is impossible in a correct cluster.
#[derive(Clone, Debug)]
pub(crate) struct Violation {
    pub(crate) kind: Kind,
    pub(crate) key: String,
    /// A human-readable reason, followed by the operations involved.
    pub(crate) text: String,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Kind {
    /// An acknowledged write was lost.
    Lost,
    /// The history of a key is not linearizable.
    NotLinearizable,
    /// The linearizability search timed out.
    Undecided,
    /// A response is stale: its revision is older than one received earlier, or its value is older than its revision.
    BackInTime,
    /// Two writes have the same revision.
    Revision,
}

impl Verdict {
    pub(crate) fn count(&self, kind: Kind) -> usize {
        self.violations.iter().filter(|violation| violation.kind == kind).count()
    }
}

/// Checks a history of operations on any number of keys.
pub(crate) fn check(operations: &[Operation]) -> Verdict {
    let mut keys: BTreeMap<&str, Vec<&Operation>> = BTreeMap::new();
    for operation in operations {
        keys.entry(&operation.key).or_default().push(operation);
    }
    let mut verdict = Verdict::default();
    verdict.violations.extend(revisions_that_name_two_writes(operations));
    verdict.violations.extend(linearizable_answers_from_the_past(operations));
    verdict.violations.extend(reads_that_went_back(operations));
    for (key, operations) in keys {
        let register = Register::new(&operations);
        verdict.histories += 1;
        verdict
            .violations
            .extend(register.misnamed.iter().map(|why| violation(Kind::Revision, key, why, &operations)));
        verdict.violations.extend(stale_for_their_revision(key, &operations, &register));
        verdict.violations.extend(lost(key, &operations));
        verdict.violations.extend(search(key, &operations, &register));
    }
    verdict
}

fn violation(kind: Kind, key: &str, why: &str, operations: &[&Operation]) -> Violation {
    let mut operations = operations.to_vec();
    operations.sort_by_key(|operation| operation.asked_at);
    let mut text = format!("{key}: {why}\n");
    let hidden = operations.len().saturating_sub(SHOWN);
    if hidden > 0 {
        text.push_str(&format!("  (the first {hidden} operations are not shown)\n"));
    }
    for operation in &operations[hidden..] {
        text.push_str(&format!("  {operation}\n"));
    }
    Violation { kind, key: key.to_owned(), text }
}

// ---------------------------------------------------------------------------------------------------------------------
// One key: a register.

/// A key's value, interned as a number; `None` if the key does not exist.
type State = Option<u32>;

/// An operation of the register model.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
struct Step {
    /// The state required before the step; `None` accepts any state.
    needs: Option<State>,
    /// The state after the step; `None` leaves it unchanged.
    leaves: Option<State>,
    /// Whether the step may have had no effect: its outcome is unknown, and its condition may have failed.
    may_miss: bool,
}

/// A register with conditional writes, including the condition that the key does not exist.
#[derive(Clone, Debug)]
struct RegisterModel;

impl Model for RegisterModel {
    type State = State;
    type Op = Step;
    type Metadata = ();

    fn init() -> State {
        None
    }

    fn step(state: &State, step: &Step) -> (bool, State) {
        match step.needs {
            Some(needed) if needed != *state => (step.may_miss, *state),
            _ => (true, step.leaves.unwrap_or(*state)),
        }
    }
}

/// A key's history, converted for porcupine-rs.
struct Register {
    history: Vec<porcupine_rs::Operation<RegisterModel>>,
    /// The value that each revision stored, as far as clients learned it.
    values: BTreeMap<u64, String>,
    /// Descriptions of revisions that were seen with two different values.
    misnamed: Vec<String>,
    numbers: BTreeMap<String, u32>,
}

impl Register {
    fn new(operations: &[&Operation]) -> Self {
        let mut register = Self {
            history: Vec::new(),
            values: BTreeMap::new(),
            misnamed: Vec::new(),
            numbers: BTreeMap::new(),
        };
        for operation in operations {
            register.learn(operation);
        }
        let known: Vec<_> = operations
            .iter()
            .filter_map(|operation| Some((*operation, register.known(operation)?)))
            .collect();
        let mut seen: BTreeMap<State, Vec<(i64, i64)>> = BTreeMap::new();
        for (operation, step) in &known {
            if let Some(state) = step.needs {
                seen.entry(state).or_default().push((operation.asked_at, operation.replied_at));
            }
        }
        // A serializable read may be stale, but the value that it returns has been committed.
        for operation in operations {
            if let (KeyRequest::Get { serializable: true }, Reply::Got { found: Some((value, _)), .. }) =
                (&operation.ask, &operation.reply)
            {
                seen.entry(register.number(value))
                    .or_default()
                    .push((operation.asked_at, operation.replied_at));
            }
        }
        // If a create-only Set with an unknown outcome took effect, the key was absent before it. A Delete with an
        // unknown outcome may be the explanation.
        for operation in operations.iter().filter(|operation| operation.is_unknown()) {
            let KeyRequest::Set { value, only_if: Some(0) } = &operation.ask else { continue };
            if seen.contains_key(&register.number(value)) {
                seen.entry(None).or_default().push((operation.asked_at, i64::MAX));
            }
        }
        register.history =
            known.into_iter().map(|(operation, step)| entry(operation, operation.replied_at, step)).collect();
        for operation in operations.iter().filter(|operation| operation.is_unknown()) {
            let step = register.unknown(operation, &seen);
            register.history.extend(step);
        }
        register
    }

    /// Records which revision stored which value.
    fn learn(&mut self, operation: &Operation) {
        if let Reply::Got { found: Some((value, revision)), .. }
        | Reply::Applied { replaced: Some((value, revision)), .. } = &operation.reply
        {
            self.name(*revision, value);
        }
        if let (KeyRequest::Set { value, .. }, Reply::Applied { revision, .. }) =
            (&operation.ask, &operation.reply)
        {
            self.name(*revision, value);
        }
    }

    fn name(&mut self, revision: u64, value: &str) {
        let known = self.values.entry(revision).or_insert_with(|| value.to_owned());
        if known != value {
            self.misnamed.push(format!("revision {revision} stored {known} and {value}"));
        }
    }

    fn number(&mut self, value: &str) -> State {
        let next = u32::try_from(self.numbers.len()).expect("few values");
        Some(*self.numbers.entry(value.to_owned()).or_insert(next))
    }

    fn state(&mut self, found: &Found) -> State {
        found.as_ref().and_then(|(value, _)| self.number(value))
    }

    /// The state that a revision stored; `None` if no client observed it.
    fn state_at(&mut self, revision: u64) -> Option<State> {
        if revision == 0 {
            return Some(None);
        }
        let value = self.values.get(&revision)?.clone();
        Some(self.number(&value))
    }

    /// Converts an operation with a known outcome; `None` if it does not constrain the register.
    fn known(&mut self, operation: &Operation) -> Option<Step> {
        let certain = |needs, leaves| Some(Step { needs: Some(needs), leaves, may_miss: false });
        match (&operation.ask, &operation.reply) {
            (KeyRequest::Get { serializable: true }, _) => None,
            (_, Reply::Got { found, .. }) => certain(self.state(found), None),
            (KeyRequest::Set { value, .. }, Reply::Applied { replaced, .. }) => {
                let needs = self.state(replaced);
                let leaves = self.number(value);
                certain(needs, Some(leaves))
            }
            (_, Reply::Applied { replaced, .. }) => certain(self.state(replaced), Some(None)),
            (_, Reply::Mismatch { found }) => certain(self.state_at(*found)?, None),
            (_, Reply::Refused { .. } | Reply::Unknown { .. }) => None,
        }
    }

    /// Converts a write with an unknown outcome; `None` if no observed state depends on it.
    fn unknown(
        &mut self,
        operation: &Operation,
        seen: &BTreeMap<State, Vec<(i64, i64)>>,
    ) -> Option<porcupine_rs::Operation<RegisterModel>> {
        let (leaves, only_if) = match &operation.ask {
            KeyRequest::Get { .. } => return None,
            KeyRequest::Set { value, only_if } => (self.number(value), only_if),
            KeyRequest::Delete { only_if } => (None, only_if),
        };
        let seen = seen.get(&leaves)?;
        let needs = match only_if {
            Some(revision) => Some(self.state_at(*revision)?),
            None => None,
        };
        if leaves.is_some() {
            let first_reply = seen.iter().map(|(_, replied_at)| *replied_at).min()?;
            let step = Step { needs, leaves: Some(leaves), may_miss: false };
            // If the value was read before this write was sent, the history is illegal with any return time.
            return Some(entry(operation, first_reply.max(operation.asked_at), step));
        }
        let explains = seen.iter().any(|(_, replied_at)| *replied_at >= operation.asked_at);
        explains.then(|| entry(operation, i64::MAX, Step { needs, leaves: Some(None), may_miss: true }))
    }
}

fn entry(operation: &Operation, return_time: i64, op: Step) -> porcupine_rs::Operation<RegisterModel> {
    let client_id = u32::try_from(operation.client).ok();
    porcupine_rs::Operation { client_id, call_time: operation.asked_at, return_time, op, metadata: None }
}

fn search(key: &str, operations: &[&Operation], register: &Register) -> Option<Violation> {
    match porcupine_rs::check_operations_timeout(&register.history, SEARCH_TIME) {
        CheckResult::Ok => None,
        CheckResult::Illegal => {
            Some(violation(Kind::NotLinearizable, key, "the history is not linearizable", operations))
        }
        CheckResult::Unknown => {
            Some(violation(Kind::Undecided, key, "the linearizability search timed out", operations))
        }
    }
}

/// An acknowledged Set that is the only write of its key must be found by every later linearizable read.
fn lost(key: &str, operations: &[&Operation]) -> Option<Violation> {
    let mut writes = operations.iter().filter(|operation| operation.is_write() && operation.counts());
    let (write, None) = (writes.next()?, writes.next()) else { return None };
    let (KeyRequest::Set { value, .. }, Reply::Applied { .. }) = (&write.ask, &write.reply) else {
        return None;
    };
    let missed = operations.iter().any(|read| match (&read.ask, &read.reply) {
        (KeyRequest::Get { serializable: false }, Reply::Got { found, .. }) => {
            read.asked_at > write.replied_at && found.as_ref().map(|(found, _)| found) != Some(value)
        }
        _ => false,
    });
    missed.then(|| violation(Kind::Lost, key, "an acknowledged write was lost", operations))
}

/// A read at some revision must show at least the writes that are known up to that revision. This holds for
/// serializable reads, too.
fn stale_for_their_revision(key: &str, operations: &[&Operation], register: &Register) -> Option<Violation> {
    let deleted = operations.iter().filter_map(|operation| match (&operation.ask, &operation.reply) {
        (KeyRequest::Delete { .. }, Reply::Applied { replaced: Some(_), revision }) => Some(*revision),
        _ => None,
    });
    let writes: BTreeSet<u64> = register.values.keys().copied().chain(deleted).collect();
    // The revision of a Delete with an unknown outcome is missing from `writes`.
    let may_be_deleted = operations.iter().any(|operation| {
        matches!((&operation.ask, &operation.reply), (KeyRequest::Delete { .. }, Reply::Unknown { .. }))
    });
    operations.iter().find_map(|operation| {
        let Reply::Got { found, revision } = &operation.reply else { return None };
        let newest = writes.range(..=*revision).next_back().copied().unwrap_or(0);
        let fits = match found {
            Some((_, mod_revision)) => *mod_revision == newest,
            None => may_be_deleted || !register.values.contains_key(&newest),
        };
        let why = format!("a response at revision {revision} does not match the write at {newest}");
        (!fits).then(|| violation(Kind::BackInTime, key, &why, &[*operation]))
    })
}

// ---------------------------------------------------------------------------------------------------------------------
// All keys: revisions.

/// The revision of an effective write, which no other write may have.
fn own_revision(operation: &Operation) -> Option<u64> {
    match (&operation.ask, &operation.reply) {
        (KeyRequest::Set { .. }, Reply::Applied { revision, .. })
        | (KeyRequest::Delete { .. }, Reply::Applied { revision, replaced: Some(_) }) => Some(*revision),
        _ => None,
    }
}

fn revisions_that_name_two_writes(operations: &[Operation]) -> Vec<Violation> {
    let mut writes: BTreeMap<u64, &Operation> = BTreeMap::new();
    let mut violations = Vec::new();
    for operation in operations {
        let Some(revision) = own_revision(operation) else { continue };
        if let Some(other) = writes.insert(revision, operation) {
            let why = format!("two writes have the revision {revision}");
            violations.push(violation(Kind::Revision, &operation.key, &why, &[other, operation]));
        }
    }
    violations
}

/// Checks that no linearizable response has an older revision than one received before its request was sent.
fn linearizable_answers_from_the_past(operations: &[Operation]) -> Option<Violation> {
    let linearizable = operations.iter().filter_map(|operation| match (&operation.ask, &operation.reply) {
        (KeyRequest::Get { serializable: true }, _) => None,
        (_, Reply::Got { revision, .. } | Reply::Applied { revision, .. }) => Some((operation, *revision)),
        _ => None,
    });
    went_back(linearizable.collect(), "in the cluster")
}

/// Checks that the revisions of reads from one node never decrease between restarts. Writes are exempt: their responses
/// do not come from the contacted node's state machine.
fn reads_that_went_back(operations: &[Operation]) -> Vec<Violation> {
    let mut by_generation: BTreeMap<(usize, u64), Vec<(&Operation, u64)>> = BTreeMap::new();
    for operation in operations {
        if let (Some(generation), Reply::Got { revision, .. }) = (operation.generation, &operation.reply) {
            by_generation.entry((operation.node, generation)).or_default().push((operation, *revision));
        }
    }
    by_generation
        .into_values()
        .filter_map(|reads| went_back(reads, "on this node since its last restart"))
        .collect()
}

fn went_back(answers: Vec<(&Operation, u64)>, scope: &str) -> Option<Violation> {
    let mut by_asked = answers.clone();
    by_asked.sort_by_key(|(operation, _)| operation.asked_at);
    let mut by_reply_time = answers.into_iter().collect::<Vec<_>>();
    by_reply_time.sort_by_key(|(operation, _)| operation.replied_at);
    let mut reply = by_reply_time.into_iter().peekable();
    let mut newest: Option<(&Operation, u64)> = None;
    for (operation, revision) in by_asked {
        while let Some(earlier) = reply.next_if(|(earlier, _)| earlier.replied_at < operation.asked_at) {
            if newest.is_none_or(|(_, newest)| earlier.1 > newest) {
                newest = Some(earlier);
            }
        }
        if let Some((earlier, newest)) = newest.filter(|(_, newest)| *newest > revision) {
            let why = format!("a response at revision {revision}, although {newest} had been seen {scope}");
            return Some(violation(Kind::BackInTime, &operation.key, &why, &[earlier, operation]));
        }
    }
    None
}
