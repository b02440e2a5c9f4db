//! Runs the decisions of five instances against a model of the store and of their programs, from a seed.
//!
//! Each instance sees the settings and the board late, and independently of each other. Writes arrive late too. With
//! faults, instances are also killed and cut off, and the store has outages. Only the first instance has overrides.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use lograft_rollout::board::{Board, Layers, Phase, Record, Version};
use lograft_rollout::progress::State;
use rand::rngs::StdRng;
use rand::{RngExt, SeedableRng};

use super::instance::{Action, Facts, Instance, Settings};
use crate::cli::configuration::exec::health::{Condition, Health, Limits};

const TICK: Duration = Duration::from_millis(500);
const LIMITS: Limits = Limits { start_timeout: Duration::from_secs(12), min_healthy: Duration::from_secs(3) };
const SLOTS: usize = 5;
const CANARY: &str = "canary/";

// In ticks.
const TTL: u32 = 20;
const DRAIN: u32 = 3;
const BOOT: u32 = 2;
const CHANGES_END: u32 = 600;
const END: u32 = 1000;

/// What a value does to a program.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord)]
enum Effect {
    Good,
    NeverHealthy,
    /// It crashes the program after that has passed its check.
    LateCrash,
    Crash,
    /// It ends `exec` too.
    KillsContainer,
}

/// The revision at which it was written makes each value unique.
type Value = (Effect, u64);

#[derive(Clone, Copy, Debug, PartialEq)]
struct Content {
    base: Value,
    canary: Option<Value>,
}

impl Content {
    fn effect(self) -> Effect {
        self.canary.map_or(self.base.0, |canary| canary.0.max(self.base.0))
    }
}

struct Program {
    content: Content,
    started: u32,
    health: Health,
    was_healthy: bool,
    is_listed: bool,
    has_crashed: bool,
}

struct Member {
    id: String,
    instance: Instance<Content>,
    program: Option<Program>,
    /// When the drain ends, and the quarantine after it.
    restart: Option<(u32, Duration)>,
    target: Settings<Content>,
    changed_at: u32,
    board: Board,
    cut_off_until: u32,
    has_served: bool,
}

struct World {
    random: StdRng,
    has_faults: bool,
    now: u32,
    revision: u64,
    /// Each state of the settings, with its first revision.
    history: Vec<(u64, Content)>,
    board: Board,
    queue: Vec<String>,
    /// When the lease of each instance was last renewed.
    renewed: BTreeMap<String, u32>,
    /// Each write in flight, with its time of arrival and its condition.
    writes: Vec<(u32, u64, Record)>,
    outage_until: u32,
    /// The instances that each bad value of the prefix has reached, apart from the canary.
    reached: BTreeMap<Value, BTreeSet<String>>,
    lost_requests: u32,
}

impl World {
    fn chance(&mut self, one_in: u32) -> bool {
        self.random.random_ratio(1, one_in)
    }

    fn next_revision(&mut self) -> u64 {
        self.revision += 1;
        self.revision
    }

    fn at(&self, revision: Option<u64>) -> Content {
        self.history.iter().rfind(|(first, _)| *first <= revision.unwrap_or(u64::MAX)).unwrap().1
    }

    fn settings(
        &self,
        slot: usize,
        revision: Option<u64>,
        overrides_revision: Option<u64>,
    ) -> Settings<Content> {
        let version = |value: Value| Version { written: value.1, keys: 1 };
        let canary = self.at(overrides_revision).canary.filter(|_| slot == 0);
        let content = Content { base: self.at(revision).base, canary };
        let mut layers = Layers { base: version(content.base), ..Layers::default() };
        if slot == 0 {
            layers.overrides.insert(CANARY.to_owned(), canary.map(version).unwrap_or_default());
        }
        Settings {
            revision: revision.unwrap_or(self.revision),
            overrides_revision: overrides_revision.unwrap_or(self.revision),
            layers,
            content,
        }
    }

    fn change(&mut self, change: impl FnOnce(&mut Content, u64)) {
        let mut content = self.at(None);
        let revision = self.next_revision();
        change(&mut content, revision);
        self.history.push((revision, content));
    }

    fn change_at_random(&mut self) {
        let bad = [Effect::NeverHealthy, Effect::LateCrash, Effect::Crash, Effect::KillsContainer];
        let effect = bad.get(self.random.random_range(0..7)).copied().unwrap_or(Effect::Good);
        match self.random.random_range(0..6) {
            0 => self.change(|content, revision| content.canary = Some((effect, revision))),
            1 => self.change(|content, _| content.canary = None),
            _ => self.change(|content, revision| content.base = (effect, revision)),
        }
    }

    fn advance_store(&mut self) {
        if self.now < self.outage_until {
            // Leases do not expire without a leader.
            return self.renewed.values_mut().for_each(|renewed| *renewed += 1);
        }
        let now = self.now;
        for (_, condition, record) in
            self.writes.extract_if(.., |(arrival, ..)| *arrival <= now).collect::<Vec<_>>()
        {
            if condition == self.board.record_revision {
                self.board.record = Some(record);
                self.board.record_revision = self.next_revision();
            }
        }
        self.renewed.retain(|_, renewed| now < *renewed + TTL);
        self.board.instances.retain(|id, _| self.renewed.contains_key(id));
        self.queue.retain(|id| self.renewed.contains_key(id));
    }

    fn join(&mut self, slot: usize) -> Member {
        let id = format!("{slot}-{}", self.now);
        let target = self.settings(slot, None, None);
        let first = match self.board.origin(&target.layers) {
            Some(origin) => self.settings(slot, origin.revision, origin.overrides_revision),
            None => target.clone(),
        };
        let instance = Instance::new(id.clone(), id.clone(), "app/".to_owned(), first);
        self.renewed.insert(id.clone(), self.now);
        self.board.instances.insert(id.clone(), instance.presence(Phase::Starting));
        let board = self.board.clone();
        Member {
            id,
            instance,
            program: None,
            restart: None,
            target,
            changed_at: self.now,
            board,
            cut_off_until: 0,
            has_served: false,
        }
    }

    fn start_program(&mut self, slot: usize, member: &mut Member, quarantine: Duration) {
        let content = member.instance.running().content;
        if slot > 0 && content.base.0 != Effect::Good {
            self.reached.entry(content.base).or_default().insert(member.id.clone());
        }
        let health = Health::new(LIMITS, quarantine, TICK * self.now);
        member.program = Some(Program {
            content,
            started: self.now,
            health,
            was_healthy: false,
            is_listed: false,
            has_crashed: false,
        });
    }

    /// Returns `false` if the container has ended.
    fn run_program(&mut self, program: &mut Program) -> bool {
        let age = self.now - program.started;
        let effect = program.content.effect();
        if matches!((effect, age), (Effect::Crash | Effect::KillsContainer, 1..) | (Effect::LateCrash, 6..)) {
            self.lost_requests += u32::from(program.is_listed && program.content.canary.is_none());
            program.is_listed = false;
            program.has_crashed = true;
            return effect != Effect::KillsContainer;
        }
        let is_up = age >= BOOT && effect != Effect::NeverHealthy;
        program.health.observe(&if is_up { Ok(()) } else { Err("refused".to_owned()) }, TICK * self.now);
        program.was_healthy |= *program.health.condition() == Condition::Healthy;
        program.is_listed = is_up && program.health.is_cleared();
        true
    }

    /// Returns `false` if the container has ended.
    fn run_member(&mut self, slot: usize, member: &mut Member) -> bool {
        let is_connected = self.now >= member.cut_off_until.max(self.outage_until);
        if is_connected {
            self.renewed.insert(member.id.clone(), self.now);
            let target = self.settings(slot, None, None);
            if target.layers != member.target.layers && self.chance(3) {
                member.target = target;
                member.changed_at = self.now;
            }
            if self.chance(2) {
                member.board = self.board.clone();
            }
        }
        match member.restart {
            Some((at, _)) if self.now < at => return true,
            Some((_, quarantine)) => self.start_program(slot, member, quarantine),
            None => {}
        }
        member.restart = None;
        if member.program.as_mut().is_some_and(|program| !self.run_program(program)) {
            return false;
        }

        let condition = member.program.as_ref().map(|program| match program.has_crashed {
            true => Condition::Exited { why: "crashed".to_owned(), is_failed_start: !program.was_healthy },
            false => program.health.condition().clone(),
        });
        member.has_served |= condition == Some(Condition::Healthy);
        // An instance notices an outage only after a while.
        let sees_board = is_connected || self.chance(2);
        let decision = member.instance.step(&Facts {
            target: Some(&member.target),
            changed_at: TICK * member.changed_at,
            board: Some(&member.board).filter(|_| sees_board),
            program: condition.as_ref(),
            is_reloading: false,
            has_turn: self.queue.first() == Some(&member.id),
        });
        if is_connected {
            self.board.instances.insert(member.id.clone(), member.instance.presence(decision.phase));
            if !decision.wants_turn {
                self.queue.retain(|id| *id != member.id);
            } else if !self.queue.contains(&member.id) {
                self.queue.push(member.id.clone());
            }
            if let Some(record) = decision.record {
                let delay = if self.has_faults && self.chance(10) { 12 } else { 1 };
                self.writes.push((
                    self.now + self.random.random_range(0..=delay),
                    member.board.record_revision,
                    record,
                ));
            }
        }

        let quarantine = match decision.action {
            Action::Keep => return true,
            Action::Exit => return false,
            Action::Try { is_first: true } => LIMITS.min_healthy,
            Action::Try { is_first: false }
            | Action::Start
            | Action::Force
            | Action::GoBack(_)
            | Action::Restart => Duration::ZERO,
        };
        let was_listed =
            member.program.as_mut().is_some_and(|program| std::mem::take(&mut program.is_listed));
        member.restart = Some((self.now + if was_listed { DRAIN } else { 0 }, quarantine));
        true
    }

    fn inject_fault(&mut self, members: &mut [Option<Member>]) {
        let slot = self.random.random_range(0..SLOTS);
        let end = self.now + self.random.random_range(1..3 * TTL);
        match (self.random.random_range(0..3), &mut members[slot]) {
            (0, member) => *member = None,
            (1, Some(member)) => member.cut_off_until = end,
            _ => self.outage_until = end,
        }
    }
}

/// Returns how many bad values have reached an instance.
fn simulate(seed: u64, has_faults: bool) -> usize {
    let mut world = World {
        random: StdRng::seed_from_u64(seed),
        has_faults,
        now: 0,
        revision: 1,
        history: vec![(1, Content { base: (Effect::Good, 1), canary: None })],
        board: Board::default(),
        queue: Vec::new(),
        renewed: BTreeMap::new(),
        writes: Vec::new(),
        outage_until: 0,
        reached: BTreeMap::new(),
        lost_requests: 0,
    };
    let mut members: [Option<Member>; SLOTS] = Default::default();

    for now in 0..END {
        world.now = now;
        if (60..CHANGES_END).contains(&now) {
            if now >= world.outage_until && world.chance(30) {
                world.change_at_random();
            }
            if has_faults && world.chance(25) {
                world.inject_fault(&mut members);
            }
        } else if now == CHANGES_END + 5 * TTL {
            world.change(|content, revision| {
                *content = Content { base: (Effect::Good, revision), canary: None }
            });
        }
        world.advance_store();

        for (slot, place) in members.iter_mut().enumerate() {
            // A supervisor starts a container again.
            if place.is_none() && now >= world.outage_until && world.chance(3) {
                *place = Some(world.join(slot));
            }
            place.take_if(|member| !world.run_member(slot, member));
        }

        let context = format!("seed {seed}, tick {now}");
        assert!(world.reached.values().all(|reached| reached.len() == 1), "{context}: {:?}", world.reached);
        if !has_faults {
            let is_listed =
                |member: &Member| member.program.as_ref().is_some_and(|program| program.is_listed);
            let unlisted = members.iter().flatten().filter(|member| member.has_served && !is_listed(member));
            assert!(unlisted.count() <= 1, "{context}: two instances have left the service");
        }
        assert!(has_faults || world.lost_requests == 0, "{context}: a listed program has crashed");
    }

    let last = world.settings(0, None, None);
    let progress = world.board.progress(&last.layers);
    assert_eq!(progress.state, State::Finished, "seed {seed}: {progress:?}");
    for member in &members {
        assert_eq!(member.as_ref().and_then(|member| member.program.as_ref()).unwrap().content, last.content);
    }
    assert_eq!(world.queue, [""; 0], "seed {seed}");
    world.reached.len()
}

fn seeds() -> std::ops::Range<u64> {
    0..lograft_fuzz_helpers::sized(60, 3000)
}

#[test]
fn a_bad_value_reaches_one_instance_and_loses_no_request() {
    assert!(seeds().map(|seed| simulate(seed, false)).sum::<usize>() > seeds().count());
}

#[test]
fn a_bad_value_reaches_one_instance_under_crashes_and_outages() {
    assert!(seeds().map(|seed| simulate(seed, true)).sum::<usize>() > seeds().count());
}
