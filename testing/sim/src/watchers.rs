//! Simulated clients that watch keys, and keep a copy of them.
//!
//! Each listens now and then, to a node that may be slow, behind, or die. Then it goes on at another one, from the position
//! of the last response that it has taken, as text: like every client. Responses that it has not taken are lost. It must
//! hear every change once and in order, or a difference, and never what is older than what it has heard. Whenever it knows
//! everything as of one revision, its copy must equal the store at that revision.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use lograft_kv::{ChangeBatch, KeyRange, Position, Store, VersionedValue, Watcher, WindowRead};
use lograft_types::Revision;

use super::model::Model;
use super::scenario::Scenario;
use super::world::Machine;
use super::{Violation, ensure};
use lograft_fuzzing::chance::Chance;

/// How many there are. They listen in turn, the later ones more seldom.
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
    copy: BTreeMap<Bytes, VersionedValue>,
    /// Of the last response.
    position: String,
    /// The newest change that it has heard of, for each key.
    seen: BTreeMap<Bytes, Revision>,
    served: Option<Served>,
}

/// A watch at a node.
#[derive(Debug)]
struct Served {
    /// The machine, and which life of its node.
    at: (usize, u64),
    watcher: Watcher,
    /// The responses that the client has not taken.
    waiting: VecDeque<ChangeBatch>,
}

impl Watchers {
    pub(super) fn new(scenario: &Scenario) -> Self {
        let mut chance = Chance::new(scenario.seed, 12);
        let client = |_| {
            let prefix = Bytes::from(chance.pick(&["", "k", "k1"]));
            // Who has seen the empty store needs no start.
            let position = chance.pick(&["0", "1"]).to_owned();
            Client {
                range: KeyRange::prefix(&prefix),
                copy: BTreeMap::new(),
                position,
                seen: BTreeMap::new(),
                served: None,
            }
        };
        let all = (0..WATCHERS).map(client).collect();
        Self { chance, batch_bytes: scenario.batch_bytes, batches_ahead: scenario.batches_ahead, all }
    }

    /// One of them listens, perhaps.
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

    /// Each of them listens to one of these settled nodes, until there is nothing more to hear.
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
                "someone who watches {:?} at n{} has another copy than the store",
                client.range,
                at + 1
            );
        }
        Ok(())
    }
}

impl Client {
    /// The machine whose node serves it, if that still lives.
    fn served_by(&self, machines: &[Machine]) -> Option<usize> {
        let (at, generation) = self.served.as_ref()?.at;
        (machines[at].generation == generation && machines[at].node.is_some()).then_some(at)
    }

    /// Takes the next response at this machine, whose node then has up to `ahead` more in store. Returns whether there was
    /// any.
    fn receive(
        &mut self,
        at: usize,
        machines: &[Machine],
        max_bytes: usize,
        ahead: usize,
        model: &Model,
    ) -> Result<bool, Violation> {
        let machine = &machines[at];
        let Some(store) = machine.node.as_ref().and_then(|node| node.loaded_store()) else {
            return Ok(false);
        };
        if self.served_by(machines) != Some(at) {
            let position = Position::parse(&self.position).expect("it is that of a response");
            let watcher = Watcher::new(self.range.clone(), position);
            self.served = Some(Served { at: (at, machine.generation), watcher, waiting: VecDeque::new() });
        }
        let served = self.served.as_mut().expect("it is served");
        while served.waiting.len() <= ahead && served.respond(machine, store, max_bytes, model)? {}
        let Some(batch) = served.waiting.pop_front() else { return Ok(false) };
        self.take(batch, model)?;
        Ok(true)
    }

    /// Takes a response.
    fn take(&mut self, batch: ChangeBatch, model: &Model) -> Result<(), Violation> {
        if batch.starts_over {
            self.copy.clear();
        }
        for change in batch.changes {
            let seen = self.seen.insert(change.key.clone(), change.revision).unwrap_or_default();
            let is_new = seen < change.revision || batch.is_diff && seen == change.revision;
            ensure!(is_new, "{change:?} was told to someone who had heard of revision {seen}");
            match change.stored.as_deref() {
                Some(stored) => drop(self.copy.insert(change.key.clone(), stored.clone())),
                None => drop(self.copy.remove(&change.key)),
            }
        }
        self.position = batch.position.to_string();
        ensure!(
            !batch.position.is_whole() || self.copy == model.range(&self.range, batch.position.complete),
            "someone who watches {:?} has heard everything up to {}, but their copy is wrong",
            self.range,
            self.position
        );
        Ok(())
    }
}

impl Served {
    /// The node makes the next response. Returns whether there is anything to tell.
    fn respond(
        &mut self,
        machine: &Machine,
        store: &Store,
        max_bytes: usize,
        model: &Model,
    ) -> Result<bool, Violation> {
        let before = self.watcher.position();
        let batch = match self.watcher.read(&machine.window, max_bytes) {
            WindowRead::ChangeBatch(batch) => Some(batch),
            WindowRead::Nothing | WindowRead::Early(_) => None,
            WindowRead::Behind => self.watcher.catch_up(store, max_bytes),
            WindowRead::Unfinished => return self.respond(machine, store, max_bytes, model),
        };
        let Some(batch) = batch else { return Ok(false) };
        self.check(&batch, before, store.revision(), model)?;
        self.waiting.push_back(batch);
        Ok(true)
    }

    /// Checks news against the committed entries. `before`: what was told until then; `present`: the revision of the node.
    fn check(
        &self,
        batch: &ChangeBatch,
        before: Position,
        present: Revision,
        model: &Model,
    ) -> Result<(), Violation> {
        let Position { complete, newest } = batch.position;
        ensure!(newest <= present.max(before.newest), "progress was told too early: {batch:?} at {present}");
        let goes_on = newest >= before.newest && (batch.starts_over || complete >= before.complete);
        ensure!(goes_on, "progress went back from {before}: {batch:?}");
        if batch.is_diff {
            let wrong = batch
                .changes
                .iter()
                .find(|change| change.stored.as_deref() != model.get(&change.key, present));
            ensure!(wrong.is_none(), "a difference tells what is not there at {present}: {wrong:?}");
            return Ok(());
        }
        let is_ordered = batch.changes.is_sorted_by_key(|change| change.revision);
        let mut reported: Vec<_> = batch
            .changes
            .iter()
            .map(|change| (change.revision, &change.key, change.stored.as_deref()))
            .collect();
        reported.sort_by_key(|(revision, key, _)| (*revision, *key));
        let expected = model.changes(self.watcher.range(), before.complete, complete);
        ensure!(
            is_ordered && reported == expected,
            "after {before}, {reported:?} was told instead of {expected:?}"
        );
        Ok(())
    }
}
