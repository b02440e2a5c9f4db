//! Simulated watch clients, each of which maintains a copy of a key range.
//!
//! Each client reads now and then from a node that may be slow, lag or crash. It resumes on another node from the
//! position of the last response that it received, in text form like a real client; queued responses are lost. It must
//! receive every change once and in order, or a diff if the history lacks something, and never a change older than one
//! already received. Whenever its position is a complete revision, its copy must equal the store at that revision.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use lograft_kv::{
    ChangeBatch, EventFilter, HistoryRead, KeyRange, Position, Store, StoredValue, VersionedValue, Watcher,
};
use lograft_types::Revision;

use super::model::Model;
use super::scenario::Scenario;
use super::world::Machine;
use super::{Violation, ensure};
use lograft_fuzz_helpers::chance::Chance;

/// The number of watch clients. Those with higher numbers read less often.
const WATCHERS: usize = 4;

#[derive(Debug)]
pub(super) struct Watchers {
    chance: Chance,
    batch_bytes: usize,
    batches_ahead: usize,
    all: Vec<Client>,
}

#[derive(Debug)]
struct Client {
    range: KeyRange,
    filter: EventFilter,
    copy: BTreeMap<Bytes, VersionedValue>,
    /// The resume position from the last response.
    position: String,
    /// The revision of the newest change received for each key.
    seen: BTreeMap<Bytes, Revision>,
    served: Option<Served>,
}

/// The server side of a watch.
#[derive(Debug)]
struct Served {
    /// The serving machine and its process generation.
    at: (usize, u64),
    watcher: Watcher,
    /// Whether events include the previous values.
    prev_kv: bool,
    /// Responses that the client has not received yet.
    waiting: VecDeque<ChangeBatch>,
}

impl Watchers {
    pub(super) fn new(scenario: &Scenario) -> Self {
        let mut chance = Chance::new(scenario.seed, 12);
        let client = |_| {
            let prefix = Bytes::from(chance.pick(&["", "k", "k1"]));
            // Position 1 is the empty store, so a watch from there needs no initial snapshot.
            let position = chance.pick(&["0", "1"]).to_owned();
            Client {
                range: KeyRange::prefix(&prefix),
                filter: EventFilter { prev_kv: chance.percent(50), ..EventFilter::ALL },
                copy: BTreeMap::new(),
                position,
                seen: BTreeMap::new(),
                served: None,
            }
        };
        let all = (0..WATCHERS).map(client).collect();
        Self { chance, batch_bytes: scenario.batch_bytes, batches_ahead: scenario.batches_ahead, all }
    }

    /// Lets a random client receive its next response, with some probability.
    pub(super) fn listen(&mut self, machines: &[Machine], model: &Model) -> Result<(), Violation> {
        let who = self.chance.index(WATCHERS);
        if self.chance.percent(40 * who as u64 / (WATCHERS as u64 - 1) + 55) {
            return Ok(());
        }
        let at = if self.chance.percent(10) { None } else { self.all[who].served_by(machines) };
        let at = at.unwrap_or_else(|| self.chance.index(machines.len()));
        let max_bytes = self.chance.pick(&[1, self.batch_bytes]);
        let ahead = self.chance.index(self.batches_ahead + 1);
        self.all[who].receive(at, machines, max_bytes, ahead, model).map(drop)
    }

    /// Lets each client read from a node of the settled cluster until it has caught up, then checks its copy.
    pub(super) fn drain_all(
        &mut self,
        machines: &[Machine],
        members: &[usize],
        model: &Model,
    ) -> Result<(), Violation> {
        for client in &mut self.all {
            let at = self.chance.pick(members);
            while client.receive(at, machines, 1_000, 0, model)? {}
            ensure!(
                machines[at].node.is_none() || client.copy == model.range(&client.range, model.revision()),
                "the copy of the watcher of {:?} at n{} differs from the store",
                client.range,
                at + 1
            );
        }
        Ok(())
    }
}

impl Client {
    /// Returns the machine that serves this client's watch, if that process is still running.
    fn served_by(&self, machines: &[Machine]) -> Option<usize> {
        let (at, generation) = self.served.as_ref()?.at;
        (machines[at].generation == generation && machines[at].node.is_some()).then_some(at)
    }

    /// Receives the next response from machine `at`, which queues up to `ahead` more. Returns whether there was a
    /// response.
    fn receive(
        &mut self,
        at: usize,
        machines: &[Machine],
        max_bytes: usize,
        ahead: usize,
        model: &Model,
    ) -> Result<bool, Violation> {
        let machine = &machines[at];
        let Some(store) = machine.intact_store() else {
            return Ok(false);
        };
        if self.served_by(machines) != Some(at) {
            let position = Position::parse(&self.position).expect("the position came from a response");
            let watcher = Watcher::new(self.range.clone(), self.filter, position);
            self.served = Some(Served {
                at: (at, machine.generation),
                watcher,
                prev_kv: self.filter.prev_kv,
                waiting: VecDeque::new(),
            });
        }
        let served = self.served.as_mut().expect("the watch was set up above");
        while served.waiting.len() <= ahead && served.respond(store, max_bytes, model)? {}
        let Some(batch) = served.waiting.pop_front() else { return Ok(false) };
        self.take(batch, model)?;
        Ok(true)
    }

    /// Applies a watch response to the client's copy, and checks it.
    fn take(&mut self, batch: ChangeBatch, model: &Model) -> Result<(), Violation> {
        if batch.starts_over {
            self.copy.clear();
        }
        for change in batch.changes {
            let key = Bytes::copy_from_slice(&change.key);
            let seen = self.seen.insert(key.clone(), change.revision).unwrap_or_default();
            let is_new = seen < change.revision || batch.is_diff && seen == change.revision;
            ensure!(is_new, "{change:?} was sent to a watcher that had already seen revision {seen}");
            match &change.stored {
                Some(stored) => drop(self.copy.insert(key, stored.to_versioned())),
                None => drop(self.copy.remove(&key)),
            }
        }
        self.position = batch.position.to_string();
        ensure!(
            !batch.position.is_whole() || self.copy == model.range(&self.range, batch.position.complete),
            "the watcher of {:?} is complete up to {}, but its copy differs from the store",
            self.range,
            self.position
        );
        Ok(())
    }
}

impl Served {
    /// Produces, checks and queues the next watch response. Returns whether there was one.
    fn respond(&mut self, store: &Store, max_bytes: usize, model: &Model) -> Result<bool, Violation> {
        let (batch, before) = loop {
            let position = self.watcher.position();
            match self.watcher.read(store, max_bytes) {
                HistoryRead::ChangeBatch(batch) => break (batch, position),
                HistoryRead::Nothing | HistoryRead::Early(_) => return Ok(false),
                HistoryRead::Unfinished => {}
                HistoryRead::Behind => {
                    let oldest = store.oldest_revision(self.watcher.range());
                    ensure!(
                        !position.is_whole() || position.complete < oldest,
                        "a watch at {position} is behind a history that is complete from {oldest} on"
                    );
                    if let Some(batch) = self.watcher.catch_up(store, max_bytes) {
                        break (batch, position);
                    }
                }
            }
            ensure!(self.watcher.position() != position, "a watch is stuck at {position}");
        };
        self.check(&batch, before, store, model)?;
        self.waiting.push_back(batch);
        Ok(true)
    }

    /// Checks a watch response against the committed entries. `before` is the watch's previous position.
    fn check(
        &self,
        batch: &ChangeBatch,
        before: Position,
        store: &Store,
        model: &Model,
    ) -> Result<(), Violation> {
        let Position { complete, newest, next_op } = batch.position;
        let present = store.revision();
        ensure!(next_op == 0, "a small revision was split: {batch:?}");
        ensure!(
            newest <= present.max(before.newest),
            "watch progress reported too early: {batch:?} at {present}"
        );
        let goes_on = newest >= before.newest && (batch.starts_over || complete >= before.complete);
        ensure!(goes_on, "watch position regressed from {before}: {batch:?}");
        let versioned = |stored: &Option<StoredValue>| stored.as_ref().map(StoredValue::to_versioned);
        if batch.is_diff {
            let wrong = batch
                .changes
                .iter()
                .find(|change| versioned(&change.stored).as_ref() != model.get(&change.key, present));
            ensure!(wrong.is_none(), "a diff does not match the store at {present}: {wrong:?}");
            return Ok(());
        }
        let reported = batch.changes.iter().map(|change| {
            (change.revision, &*change.key, versioned(&change.stored), versioned(&change.prev))
        });
        let compacted = store.history_status().compacted;
        let changes = model.changes(self.watcher.range(), before.complete, complete);
        let expected = changes.into_iter().map(|(revision, key)| {
            let prev = model.get(key, Revision::new(revision.get() - 1));
            (
                revision,
                &key[..],
                model.get(key, revision).cloned(),
                prev.filter(|_| self.prev_kv && revision > compacted).cloned(),
            )
        });
        let reported: Vec<_> = reported.collect();
        let expected: Vec<_> = expected.collect();
        ensure!(reported == expected, "after {before}, {reported:?} was sent instead of {expected:?}");
        Ok(())
    }
}
