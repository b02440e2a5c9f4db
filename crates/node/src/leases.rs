//! The leader's clock for leases.
//!
//! The state machine has no clock. The leader measures the time of every lease, and proposes an entry that ends it. What
//! a holder is told always ends before that:
//!
//! - A holder may rely on its lease for its time to live, counted from when it *sent* the last keep-alive that was
//!   answered. The leader counts from when it *handles* the keep-alive, and longer, by as much as clocks may differ
//!   ([`Limits::clock_drift_percent`]).
//! - A keep-alive counts only once a majority has confirmed the leader after it arrived, like a linearizable read. So every
//!   later leader begins later, and gives each lease its whole time anew.
//! - So that the dead do not live for ever when leaders change often, the leader notes in the log how much is left of a
//!   lease that nobody keeps alive, and the next leader gives it only that. It does so for all leases before it hands over
//!   in order. Before such a lease is kept alive again, the log must say so.
//!
//! Whoever holds a lease can still be late: a process that was stopped does not know it. That is what `if_lease` is for.

use std::collections::{BTreeMap, BTreeSet};

use lograft_kv::{Checkpoint, Command, Effect, Lease, Store};
use lograft_raft::Raft;
use lograft_types::{LeaseId, LogIndex, Term, mark};

use crate::applier::Applier;
use crate::config::NodeConfig;
use crate::limits::Limits;
use crate::pending::Pending;
use crate::request::LeaseTime;

/// A tick ends no more leases than this, and notes what is left of no more. The next tick goes on.
///
/// 1,000: the entries of a tick take no longer than those of a busy one.
pub(crate) const MAX_PER_TICK: usize = 1_000;

/// Before a handover, the leader notes what is left of a lease if this share of its time is over: a tenth.
const NOTICEABLE_SHARE: u64 = 10;

/// No entry has this index: the log does not say that the whole time is left.
const NEVER: LogIndex = LogIndex::new(u64::MAX);

/// The leases as the leader measures them.
#[derive(Debug, Default)]
pub(crate) struct LeaseClock {
    /// Milliseconds since the node started, as the node counts them: never faster than real time.
    now_ms: u64,
    /// `None` unless this node leads and has applied an entry of its own term.
    tenure: Option<Tenure>,
}

/// The leases in one term of this node.
#[derive(Debug)]
struct Tenure {
    term: Term,
    leases: BTreeMap<LeaseId, Timer>,
    /// When to look at each lease again.
    agenda: BTreeSet<(u64, LeaseId)>,
}

/// A lease, and its time on the clock of this node.
#[derive(Clone, Copy, Debug)]
struct Timer {
    granted: LogIndex,
    ttl_ms: u64,
    /// It ends then.
    until_ms: u64,
    /// When it is in the agenda. `None`: the entry that ends it is in the log.
    next_ms: Option<u64>,
    /// From this entry on, the log says that the whole time is left.
    whole_from: LogIndex,
}

impl Tenure {
    fn look_at(&mut self, id: LeaseId, timer: Timer) {
        self.forget(id);
        self.leases.insert(id, timer);
        self.agenda.extend(timer.next_ms.map(|next_ms| (next_ms, id)));
    }

    fn forget(&mut self, id: LeaseId) {
        if let Some(Timer { next_ms: Some(next_ms), .. }) = self.leases.remove(&id) {
            self.agenda.remove(&(next_ms, id));
        }
    }

    /// The leases to look at by now.
    fn due(&self, now_ms: u64) -> impl Iterator<Item = (LeaseId, Timer)> {
        let due = self.agenda.iter().take_while(move |(next_ms, _)| *next_ms <= now_ms);
        due.map(|(_, id)| (*id, self.leases[id]))
    }
}

/// What to do about a request for a lease.
#[derive(Debug)]
pub(crate) enum LeaseAnswer {
    /// Respond with its time; `None`: it has ended, or was never granted.
    Time(Option<LeaseTime>),
    /// The next leader would give it less than its whole time. Propose this, so that the log says otherwise, and call
    /// [`LeaseClock::renewed`].
    Renew(Command),
    /// That is proposed already: ask again once this entry is applied.
    After(LogIndex),
}

impl LeaseClock {
    /// Time has passed.
    pub(crate) const fn advance(&mut self, now_ms: u64) {
        self.now_ms = now_ms;
    }

    /// Begins or ends to measure the leases, and returns whether this node does: it leads, and knows everything that
    /// earlier leaders have committed. The methods that return leases or commands need that.
    pub(crate) fn follow_role(&mut self, raft: &Raft, applier: &Applier, config: &NodeConfig) -> bool {
        let (term, store) = (raft.term(), applier.store());
        let applied_own = raft.is_leader() && raft.term_at(store.applied()) == Ok(term);
        if !applied_own || applier.is_replacing() {
            self.tenure = None;
            return false;
        }
        if self.tenure.as_ref().is_none_or(|tenure| tenure.term != term) {
            self.tenure = Some(Tenure { term, leases: BTreeMap::new(), agenda: BTreeSet::new() });
            for (id, lease) in store.leases_after(LeaseId::NONE) {
                mark!(LeaseTakenOver);
                self.begin(id, lease, config);
            }
        }
        true
    }

    /// A command was applied to this store.
    pub(crate) fn applied(&mut self, effect: &Effect, store: &Store, config: &NodeConfig) {
        match effect {
            Effect::Granted { lease } => {
                self.begin(*lease, store.lease(*lease).expect("it was just granted"), config)
            }
            Effect::Revoked { lease, .. } => {
                if let Some(tenure) = &mut self.tenure {
                    tenure.forget(*lease);
                }
            }
            _ => {}
        }
    }

    /// The leases whose time is over, as many as a tick ends. A lease lives on while a keep-alive waits for its
    /// confirmation: if this node was busy, the keep-alive may have come in time.
    pub(crate) fn expired(&self, pending: &Pending) -> Vec<LeaseId> {
        let over = self.tenure().due(self.now_ms).filter(|(_, timer)| timer.until_ms <= self.now_ms);
        let mut over = over.map(|(id, _)| id).peekable();
        if over.peek().is_none() {
            return Vec::new();
        }
        let kept_alive = pending.kept_alive();
        over.filter(|id| !kept_alive.contains(id)).take(MAX_PER_TICK).collect()
    }

    /// The command that ends a lease.
    pub(crate) fn revocation(&self, lease: LeaseId) -> Command {
        Command::Revoke { lease, granted: Some(self.timer(lease).granted) }
    }

    /// The [revocation](Self::revocation) of this lease is in the log.
    pub(crate) fn revoked(&mut self, id: LeaseId) {
        mark!(LeaseEnded);
        self.set_timer(id, Timer { next_ms: None, ..self.timer(id) });
    }

    /// The leases that nobody has kept alive for a while, as many as a tick notes in the log.
    pub(crate) fn idle(&self) -> Vec<LeaseId> {
        let due = self.tenure().due(self.now_ms).filter(|(_, timer)| timer.until_ms > self.now_ms);
        due.map(|(id, _)| id).take(MAX_PER_TICK).collect()
    }

    /// The leases to which the next leader would give noticeably more time than they have left.
    pub(crate) fn aged(&self, store: &Store, limits: &Limits) -> Vec<LeaseId> {
        let is_older = |(id, timer): &(&LeaseId, &Timer)| {
            let left_ms = relied_on_ms(timer.until_ms.saturating_sub(self.now_ms), limits);
            let noted_ms = store.lease(**id).map_or(0, |known| known.left_ms);
            timer.next_ms.is_some() && noted_ms.saturating_sub(left_ms) >= timer.ttl_ms / NOTICEABLE_SHARE
        };
        self.tenure().leases.iter().filter(is_older).map(|(id, _)| *id).collect()
    }

    /// The command that notes in the log how much is left of these leases.
    pub(crate) fn checkpoint(&self, leases: &[LeaseId], limits: &Limits) -> Command {
        let checkpoint = |&lease: &LeaseId| {
            let timer = self.timer(lease);
            Checkpoint { lease, granted: timer.granted, left_ms: self.left_ms(timer, limits) }
        };
        Command::Checkpoint(leases.iter().map(checkpoint).collect())
    }

    /// The [checkpoint](Self::checkpoint) of these leases is in the log.
    pub(crate) fn checkpointed(&mut self, leases: &[LeaseId], limits: &Limits) {
        mark!(LeaseNoted);
        for &id in leases {
            let timer = self.timer(id);
            let next_ms = timer.until_ms.min(self.now_ms + checkpoint_gap_ms(timer.ttl_ms, limits).max(1));
            self.set_timer(id, Timer { next_ms: Some(next_ms), whole_from: NEVER, ..timer });
        }
    }

    /// Handles a request for a lease. This node was the leader after the request had arrived, and has `applied` everything
    /// that was committed by then.
    pub(crate) fn answer(
        &mut self,
        id: LeaseId,
        keeps_alive: bool,
        applied: LogIndex,
        config: &NodeConfig,
    ) -> LeaseAnswer {
        // A lease whose end is in the log already has ended for its holder.
        let timer = self.tenure().leases.get(&id).copied().filter(|timer| timer.next_ms.is_some());
        let Some(timer) = timer else { return LeaseAnswer::Time(None) };
        let Timer { granted, ttl_ms, whole_from, .. } = timer;
        if !keeps_alive {
            LeaseAnswer::Time(Some(LeaseTime { ttl_ms, left_ms: self.left_ms(timer, &config.limits) }))
        } else if whole_from <= applied {
            self.begin(id, &Lease { granted, ttl_ms, left_ms: ttl_ms, ..Lease::default() }, config);
            LeaseAnswer::Time(Some(LeaseTime { ttl_ms, left_ms: ttl_ms }))
        } else if whole_from == NEVER {
            LeaseAnswer::Renew(Command::Checkpoint(vec![Checkpoint { lease: id, granted, left_ms: ttl_ms }]))
        } else {
            LeaseAnswer::After(whole_from)
        }
    }

    /// The command of [`LeaseAnswer::Renew`] is in the log, at this index.
    pub(crate) fn renewed(&mut self, id: LeaseId, index: LogIndex) {
        mark!(LeaseRenoted);
        self.set_timer(id, Timer { whole_from: index, ..self.timer(id) });
    }

    /// A lease of the map begins to be measured, or is kept alive.
    fn begin(&mut self, id: LeaseId, lease: &Lease, config: &NodeConfig) {
        let (now_ms, limits) = (self.now_ms, &config.limits);
        let Some(tenure) = &mut self.tenure else { return };
        // The first tick may come at once.
        let until_ms = now_ms.saturating_add(kept_ms(lease.left_ms, limits)).saturating_add(config.tick_ms);
        let Lease { granted, ttl_ms, left_ms, .. } = *lease;
        let whole_from = if left_ms == ttl_ms { LogIndex::ZERO } else { NEVER };
        let next_ms = Some(until_ms.min(now_ms + checkpoint_gap_ms(ttl_ms, limits)));
        tenure.look_at(id, Timer { granted, ttl_ms, until_ms, next_ms, whole_from });
    }

    /// For how long the holder may still rely on a lease.
    fn left_ms(&self, timer: Timer, limits: &Limits) -> u64 {
        relied_on_ms(timer.until_ms.saturating_sub(self.now_ms), limits).min(timer.ttl_ms)
    }

    fn tenure(&self) -> &Tenure {
        self.tenure.as_ref().expect("this node measures the leases")
    }

    fn timer(&self, id: LeaseId) -> Timer {
        self.tenure().leases[&id]
    }

    fn set_timer(&mut self, id: LeaseId, timer: Timer) {
        self.tenure.as_mut().expect("this node measures the leases").look_at(id, timer);
    }
}

/// For how long a leader keeps a lease whose holder may rely on it for `ms`.
fn kept_ms(ms: u64, limits: &Limits) -> u64 {
    let percent = u128::from(100 + limits.clock_drift_percent);
    u64::try_from((u128::from(ms) * percent).div_ceil(100)).unwrap_or(u64::MAX)
}

/// The inverse: a leader that keeps a lease for the time returned does not end it earlier.
fn relied_on_ms(kept_ms: u64, limits: &Limits) -> u64 {
    let percent = u128::from(100 + limits.clock_drift_percent);
    u64::try_from((u128::from(kept_ms) * 100).div_ceil(percent)).expect("it is less")
}

/// How long nobody must have kept a lease alive until what is left of it is noted.
fn checkpoint_gap_ms(ttl_ms: u64, limits: &Limits) -> u64 {
    (ttl_ms / 2).min(limits.max_checkpoint_gap_ms)
}
