//! The decisions of one instance of a rollout. [`Instance::step`] makes all of them, without I/O or a clock.
//!
//! It looks only at how things are, not at what has happened. So it can be called at any time, and a write that is
//! lost, late or repeated needs no handling: the next step sees its effect on the board, or asks for it again.
//!
//! Invariants:
//! - A healthy program takes a change only in its turn, and only after the board shows its attempt.
//! - No program takes settings that a failed attempt suspects.
//! - Going back needs neither the turn nor the cluster.

use std::time::Duration;

use lograft_rollout::board::{Attempt, Board, Layers, Mark, Phase, Presence, Record, Version};

use crate::cli::configuration::exec::health::Condition;

/// The settings of one instance. `content` is what its program gets.
#[derive(Clone, Debug)]
pub(crate) struct Settings<C> {
    pub(crate) revision: u64,
    /// The revision at which the overrides were read. It differs only for the first settings of a new instance.
    pub(crate) overrides_revision: u64,
    pub(crate) layers: Layers,
    pub(crate) content: C,
}

impl<C> Settings<C> {
    const fn mark(&self) -> Mark {
        Mark { revision: self.revision, version: self.layers.base }
    }
}

/// What an instance knows.
pub(crate) struct Facts<'a, C> {
    /// Its newest settings; `None` if they are invalid or unknown.
    pub(crate) target: Option<&'a Settings<C>>,
    /// When those arrived, on the clock of `program`.
    pub(crate) changed_at: Duration,
    /// `None` during an outage.
    pub(crate) board: Option<&'a Board>,
    /// `None` until the program has been started.
    pub(crate) program: Option<&'a Condition>,
    /// Whether the program has had its signal, and has not been healthy since.
    pub(crate) is_reloading: bool,
    pub(crate) has_turn: bool,
}

/// What to do with the program. It gets the [running](Instance::running) settings.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Action {
    Keep,
    /// Start it for the first time.
    Start,
    /// Give it a change, in its turn.
    Try {
        /// Whether no other instance has run the change, although others can serve meanwhile.
        is_first: bool,
    },
    /// Give it a change without a turn and without a way back, because it does not work anyway.
    Force,
    /// Give it its last good settings again, because of this failure.
    GoBack(String),
    /// Restart it, because its signal has not brought it back to health.
    Restart,
    /// Exit like it.
    Exit,
}

#[derive(Debug)]
pub(crate) struct Decision {
    pub(crate) action: Action,
    /// Whether to hold the turn, or wait for it.
    pub(crate) wants_turn: bool,
    /// What to write over the board's record.
    pub(crate) record: Option<Record>,
    /// Whether the running settings have proved to be good.
    pub(crate) is_proven: bool,
    pub(crate) phase: Phase,
}

/// Whether the instance may take its target.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Gate {
    /// There is nothing to take, or it cannot be judged.
    Closed,
    /// An attempt at it has failed.
    Stopped,
    /// Another instance is trying it.
    Busy,
    Open,
    /// It is open, and the board shows this instance's attempt.
    Recorded,
}

#[derive(Debug)]
pub(crate) struct Instance<C> {
    id: String,
    name: String,
    prefix: String,
    running: Settings<C>,
    /// See [`Presence::loaded`].
    loaded: Version,
    /// The last good settings, during an attempt.
    fallback: Option<Settings<C>>,
    /// What has failed and why, until the board shows that.
    failed: Option<(C, String)>,
}

impl<C: Clone + PartialEq> Instance<C> {
    /// `first` are the last good settings, or else the newest.
    pub(crate) fn new(id: String, name: String, prefix: String, first: Settings<C>) -> Self {
        Self { id, name, prefix, loaded: first.layers.base, running: first, fallback: None, failed: None }
    }

    /// The settings that the program has, or is about to get.
    pub(crate) const fn running(&self) -> &Settings<C> {
        &self.running
    }

    pub(crate) fn presence(&self, phase: Phase) -> Presence {
        Presence {
            name: self.name.clone(),
            prefix: self.prefix.clone(),
            phase,
            revision: self.running.revision,
            layers: self.running.layers.clone(),
            loaded: self.loaded,
            problem: None,
        }
    }

    /// Decides what to do. The caller must complete the action before the next step.
    pub(crate) fn step(&mut self, facts: &Facts<'_, C>) -> Decision {
        self.take_note(facts);
        let gate = self.gate(facts);
        let was_trying = self.fallback.is_some();
        let proposes = self.proposes(gate, facts);
        let action = self.choose(gate, proposes, facts);
        self.apply(&action, facts);

        let program = facts.program.filter(|_| action == Action::Keep);
        let is_proven = program == Some(&Condition::Healthy);
        if is_proven {
            self.fallback = None;
        }
        let wants_turn = if self.fallback.is_some() {
            true
        } else if is_proven {
            // After an attempt, the others come first.
            !was_trying && matches!(gate, Gate::Busy | Gate::Open | Gate::Recorded)
        } else {
            // The next instance waits until this one serves again.
            facts.has_turn
                && matches!(program, None | Some(Condition::Starting { .. }))
                && action != Action::Exit
        };

        let phase = match program {
            _ if self.fallback.is_some() => Phase::Trying,
            None | Some(Condition::Starting { has_passed: false, .. } | Condition::Exited { .. }) => {
                Phase::Starting
            }
            Some(Condition::Starting { has_passed: true, .. }) => Phase::Settling,
            Some(Condition::Healthy) => Phase::Healthy,
            Some(Condition::Unhealthy { why, .. }) => Phase::Unhealthy(why.clone()),
        };
        let record = self.record(facts, proposes && action == Action::Keep, is_proven);
        Decision { action, wants_turn, record, is_proven, phase }
    }

    /// Ends an attempt because the process is about to exit. Returns what to write over the board's record.
    ///
    /// A supervisor may be stopping the program because it is unhealthy, so that counts as a failure unless it `is_passing`.
    pub(crate) fn leave(&mut self, facts: &Facts<'_, C>, is_passing: bool) -> Option<Record> {
        if is_passing {
            self.fallback = None;
        } else {
            self.go_back("it was stopped before it became healthy");
        }
        self.record(facts, false, false)
    }

    /// Takes the changes that make no difference to the program, and forgets a failure that the board need not learn.
    fn take_note(&mut self, facts: &Facts<'_, C>) {
        let Some(target) = facts.target else { return };
        if target.content == self.running.content {
            self.running = target.clone();
        }
        let is_shown = facts.board.into_iter().flat_map(Board::attempts).any(|attempt| {
            attempt.id == self.id && attempt.failure.is_some() && target.layers.includes(&attempt.suspects)
        });
        self.failed.take_if(|(content, _)| is_shown || *content != target.content);
    }

    /// The target and the board, unless this instance lags behind the settings that another one has seen.
    fn view<'a>(facts: &Facts<'a, C>) -> Option<(&'a Settings<C>, &'a Board)> {
        let (target, board) = facts.target.zip(facts.board)?;
        let is_behind = board.record.as_ref().is_some_and(|record| {
            record.latest.version != target.layers.base && record.latest.revision > target.revision
        });
        (!is_behind).then_some((target, board))
    }

    fn good(&self) -> &Settings<C> {
        self.fallback.as_ref().unwrap_or(&self.running)
    }

    fn is_own_open(&self, attempt: &Attempt) -> bool {
        attempt.id == self.id && attempt.failure.is_none()
    }

    fn gate(&self, facts: &Facts<'_, C>) -> Gate {
        let Some((target, board)) = Self::view(facts) else { return Gate::Closed };
        if target.content == self.running.content {
            return Gate::Closed;
        }

        let (own, others): (Vec<_>, Vec<_>) = board
            .attempts()
            .filter(|attempt| board.holds_back(attempt, &target.layers, &self.good().layers))
            .partition(|attempt| self.is_own_open(attempt));
        let suspects = target.layers.suspects(&self.good().layers);
        if self.failed.is_some() || others.iter().any(|attempt| board.failure(attempt).is_some()) {
            Gate::Stopped
        } else if !others.is_empty() {
            Gate::Busy
        } else if own.iter().any(|attempt| attempt.suspects == suspects) {
            Gate::Recorded
        } else {
            Gate::Open
        }
    }

    /// Whether the instance tries its target as soon as the board shows that attempt.
    fn proposes(&self, gate: Gate, facts: &Facts<'_, C>) -> bool {
        // An attempt whose instance is absent would count as failed.
        let Some(board) = facts.board.filter(|board| board.instances.contains_key(&self.id)) else {
            return false;
        };
        let is_ready = match facts.program {
            // An instance that is alone need not run outdated settings first.
            None => board.instances.len() == 1,
            Some(Condition::Healthy) => {
                facts.has_turn && self.fallback.is_none() && !self.awaits_relief(board)
            }
            // An attempt that is stuck does not make its correction wait.
            Some(Condition::Starting { is_passing, .. }) => {
                facts.has_turn && self.fallback.is_some() && !is_passing
            }
            Some(Condition::Unhealthy { .. }) => {
                self.fallback.is_none() && Self::is_doubtful(facts) && !self.has_better_tester(facts)
            }
            Some(Condition::Exited { .. }) => false,
        };
        is_ready && matches!(gate, Gate::Open | Gate::Recorded)
    }

    /// Whether the target may have a value that has failed, so that even an unhealthy program must try it alone.
    fn is_doubtful(facts: &Facts<'_, C>) -> bool {
        Self::view(facts)
            .is_some_and(|(target, board)| board.has_failed() && !board.has_tested(target.layers.base))
    }

    /// Whether a working instance is still to take the target. A broken one may fail on it for reasons of its own.
    fn has_better_tester(&self, facts: &Facts<'_, C>) -> bool {
        let Some((target, board)) = Self::view(facts) else { return false };
        self.others(board).any(|other| match other.phase {
            Phase::Healthy | Phase::Settling => {
                other.layers.base != target.layers.base && other.problem.is_none()
            }
            Phase::Trying => true,
            Phase::Starting | Phase::Unhealthy(_) => false,
        })
    }

    /// Whether no other instance serves yet, but one is about to.
    fn awaits_relief(&self, board: &Board) -> bool {
        self.others(board).any(|other| other.phase == Phase::Starting) && !self.is_another_serving(board)
    }

    fn is_another_serving(&self, board: &Board) -> bool {
        self.others(board).any(|other| matches!(other.phase, Phase::Healthy | Phase::Settling))
    }

    fn choose(&self, gate: Gate, proposes: bool, facts: &Facts<'_, C>) -> Action {
        let is_open = matches!(gate, Gate::Open | Gate::Recorded);
        if let Some((target, board)) = Self::view(facts)
            && proposes
            && gate == Gate::Recorded
        {
            return Action::Try { is_first: self.is_first(target, board) };
        }

        match facts.program {
            None if proposes => Action::Keep,
            None => Action::Start,
            Some(Condition::Unhealthy { why, .. } | Condition::Exited { why, .. })
                if self.fallback.is_some() =>
            {
                Action::GoBack(why.clone())
            }
            Some(Condition::Exited { is_failed_start: true, .. }) if is_open => Action::Force,
            Some(Condition::Exited { .. }) => Action::Exit,
            // If it became unhealthy during another's attempt, perhaps from the added load, it awaits the verdict.
            Some(Condition::Unhealthy { since, .. })
                if (is_open || gate == Gate::Busy && *since <= facts.changed_at)
                    && !Self::is_doubtful(facts) =>
            {
                Action::Force
            }
            Some(Condition::Unhealthy { .. }) if facts.is_reloading => Action::Restart,
            // The rollout has finished while the program was failing to start on the earlier settings.
            Some(Condition::Starting { has_passed: false, .. }) if is_open && self.is_outdated(facts) => {
                Action::Force
            }
            Some(Condition::Starting { .. } | Condition::Healthy | Condition::Unhealthy { .. }) => {
                Action::Keep
            }
        }
    }

    fn is_outdated(&self, facts: &Facts<'_, C>) -> bool {
        let Some((target, Board { record: Some(record), .. })) = Self::view(facts) else { return false };
        self.fallback.is_none()
            && record.good.version == target.layers.base
            && record.good.version != self.running.layers.base
            && target.layers.suspects(&self.running.layers).overrides.is_empty()
    }

    fn is_first(&self, target: &Settings<C>, board: &Board) -> bool {
        let has_own_change = !target.layers.suspects(&self.good().layers).overrides.is_empty();
        self.is_another_serving(board) && (has_own_change || !board.has_tested(target.layers.base))
    }

    fn others<'a>(&self, board: &'a Board) -> impl Iterator<Item = &'a Presence> {
        board.instances.iter().filter(|(id, _)| **id != self.id).map(|(_, presence)| presence)
    }

    fn apply(&mut self, action: &Action, facts: &Facts<'_, C>) {
        match action {
            Action::Keep | Action::Start | Action::Restart | Action::Exit => return,
            Action::GoBack(why) => self.go_back(why),
            Action::Try { .. } | Action::Force => {
                let target = facts.target.expect("an open gate should have a target").clone();
                let previous = std::mem::replace(&mut self.running, target);
                if *action != Action::Force {
                    self.fallback.get_or_insert(previous);
                }
            }
        }
        self.loaded = self.running.layers.base;
    }

    fn go_back(&mut self, why: &str) {
        if let Some(good) = self.fallback.take() {
            let tried = std::mem::replace(&mut self.running, good);
            self.failed = Some((tried.content, why.to_owned()));
        }
    }

    /// Returns the record as it should be, if that differs from the board's.
    fn record(&self, facts: &Facts<'_, C>, proposes: bool, is_proven: bool) -> Option<Record> {
        let (target, board) = Self::view(facts)?;
        // Before any program has been healthy, no settings are known to be good.
        if board.record.is_none() && !is_proven && self.fallback.is_none() {
            return None;
        }
        let mut record = board.record.clone().unwrap_or_else(|| {
            let good = if self.good().layers.base.is_empty() { target } else { self.good() };
            Record {
                prefix: self.prefix.clone(),
                good: good.mark(),
                latest: target.mark(),
                has_failed: false,
                attempts: Vec::new(),
            }
        });
        if record.latest.version != target.layers.base {
            record.latest = target.mark();
            record.has_failed = board.has_failed();
        }
        record
            .attempts
            .retain(|attempt| attempt.revision > target.revision || board.matters(attempt, &target.layers));

        let failure = self
            .failed
            .as_ref()
            .filter(|(content, _)| *content == target.content)
            .map(|(_, why)| why.clone());
        let is_trying_target = self.fallback.is_some() && self.running.content == target.content;
        let attempt = Attempt {
            id: self.id.clone(),
            instance: self.name.clone(),
            suspects: target.layers.suspects(&self.good().layers),
            revision: target.revision,
            good_revision: self.good().overrides_revision,
            failure,
        };
        if attempt.failure.is_some() || proposes || is_trying_target {
            let is_same = |shown: &Attempt| Attempt { revision: shown.revision, ..attempt.clone() } == *shown;
            if !record.attempts.iter().any(is_same) {
                // It takes over from an attempt at the same overrides with an earlier version of the prefix.
                let is_replaced = |shown: &Attempt| {
                    shown.suspects.base != attempt.suspects.base
                        && shown.suspects.overrides == attempt.suspects.overrides
                };
                record.attempts.retain(|shown| !self.is_own_open(shown) && !is_replaced(shown));
                record.attempts.push(attempt);
            }
        } else if self.fallback.is_none() {
            record.attempts.retain(|shown| !self.is_own_open(shown));
        }

        if is_proven && self.has_finished(&record, board) {
            record.good = record.latest;
            record.has_failed = false;
        }
        (board.record.as_ref() != Some(&record)).then_some(record)
    }

    /// Whether the latest settings count as good, given that this instance is healthy.
    fn has_finished(&self, record: &Record, board: &Board) -> bool {
        let latest = record.latest.version;
        let concerns_all = |attempt: &Attempt| attempt.suspects.overrides.is_empty();
        if self.running.layers.base != latest || record.attempts.iter().any(concerns_all) {
            return false;
        }

        // Instances that cannot take the settings delay no others, provided that this one has tested the settings.
        let is_excused = |other: &Presence| {
            let has_failed_override = record.attempts.iter().any(|attempt| {
                let mut suspected = attempt.suspects.overrides.keys();
                board.failure(attempt).is_some()
                    && suspected.all(|prefix| other.layers.overrides.contains_key(prefix))
            });
            let is_out = matches!(other.phase, Phase::Starting | Phase::Unhealthy(_));
            self.loaded == latest && (is_out || has_failed_override || other.problem.is_some())
        };
        self.others(board)
            .all(|other| other.phase == Phase::Healthy && other.layers.base == latest || is_excused(other))
    }
}
