//! Lease timers. Only the leader runs them, and it proposes the entry that revokes an expired lease.
//!
//! Time is measured on the *lease clock*: the milliseconds for which the cluster has had a leader. A *checkpoint* is a
//! log entry that records the lease clock and, optionally, lease deadlines. Each new leader resumes the clock from the
//! last checkpoint. The lease clock may fall behind real time, but never runs ahead.
//!
//! **A lease never expires early.**
//!
//! - A holder may rely on its lease for the TTL, counted from when it *sent* the last acknowledged keep-alive. The
//!   leader counts from when it *handles* the keep-alive, and adds [`Tuning::clock_drift_percent`].
//! - The leader handles a keep-alive only after a majority has confirmed its leadership, as for a linearizable read.
//!   Any later leader therefore takes over after the keep-alive was sent. A new leader gives a full TTL to each lease
//!   that has no deadline in the log.
//! - If a lease has a deadline in the log, a keep-alive is acknowledged only after a new entry clears that deadline.
//! - A keep-alive also postpones the deadline in memory as soon as it arrives, so it counts even if it times out.
//!
//! **An abandoned lease expires, however often leaders change.** The leader checkpoints a lease's deadline once the
//! lease has gone without a keep-alive for half its TTL, or for [`MAX_UNLOGGED_MS`] if that is less. A new leader
//! immediately checkpoints all deadlines that are not in the log yet. While the log has any deadline, the leader also
//! checkpoints the lease clock periodically, which takes one small entry for any number of leases. A leader without
//! `keeps_lease_deadlines` gives up this guarantee, as etcd does. It still writes and clears deadlines, because
//! the next leader may use them.
//!
//! **Keys with a TTL cost a new leader nothing.** Their deadlines are in the log from their write on, and the store keeps
//! them in order. Such a key gets a timer only when its deadline is near, or when it is renewed.
//!
//! A holder that was paused may not notice that its lease has expired. The `if_lease` condition fences its writes.

use std::collections::{BTreeMap, BTreeSet};

use lograft_kv::{Checkpoint, Command, Effect, Lease, RemainingTtl, Store};
use lograft_raft::Raft;
use lograft_types::{LeaseId, LogIndex, Term, mark};

use crate::applier::{AppliedCommand, Applier};
use crate::config::NodeConfig;
use crate::config::tuning::Tuning;
use crate::requests::LeaseTime;
use crate::requests::pending::Pending;

/// The most timers that one tick starts, and the most deadlines in one checkpoint. The rest wait for the next tick.
///
/// 1,000 is no more work than a busy node already does for its clients in one tick.
const MAX_PER_TICK: usize = 1_000;

/// Controls how often the leader writes the lease clock to the log. A checkpoint is due once the time since the last
/// one exceeds the leader's time in office divided by this constant.
///
/// With 4, at least three quarters of each term count towards lease expiry even if the leader crashes, and a one-hour
/// term needs about 50 checkpoint entries.
const UNLOGGED_TERM_PARTS: u64 = 4;

/// The longest time that the leader goes without writing the remaining TTLs of leases to the log. This bounds how much
/// a leader
/// crash can extend a lease.
///
/// Five minutes, as in etcd. Without this bound, a crash could extend a long lease by hours.
const MAX_UNLOGGED_MS: u64 = 300_000;

/// Replaces [`MAX_UNLOGGED_MS`] for a key with a TTL, because there may be millions of them.
const MAX_UNLOGGED_KEY_MS: u64 = 1000;

/// The lease clock and the timers of all leases, on the leader.
#[derive(Debug, Default)]
pub(crate) struct LeaseClock {
    /// Milliseconds since the node started, counted in ticks. Never runs faster than real time.
    node_ms: u64,
    /// The current term's lease timers; `None` unless this node leads and has applied an entry of its own term.
    tenure: Option<Tenure>,
}

/// The lease timers of one leader term. Times are on the lease clock unless the field name contains `node`.
///
/// # Invariants
/// - `deadlines` has one element per timer. `unlogged` has one element per timer whose deadline is not in the log.
/// - A lease has a timer, unless its revocation is in the log, or it has a [`Lease::key_deadline_ms`] after
///   `loaded_through`.
#[derive(Debug)]
struct Tenure {
    term: Term,
    /// The value of the lease clock when this leader took over.
    resumed_ms: u64,
    /// The node's uptime in milliseconds when it took over as leader and resumed the lease clock.
    resumed_node_ms: u64,
    now_ms: u64,
    /// The lease clock value in the last proposed checkpoint, which may be uncommitted.
    logged_ms: u64,
    timers: BTreeMap<LeaseId, Timer>,
    /// When each lease expires: first the granted leases, and then those of keys with a TTL.
    deadlines: [BTreeSet<(u64, LeaseId)>; 2],
    /// The last of the store's [key deadlines](Store::key_deadlines_after) that was given a timer in their order.
    loaded_through: (u64, LeaseId),
    /// The lease clock at the last [`LeaseClock::load_due`].
    last_load_ms: u64,
    /// For each lease whose deadline is not in the log, the time at which to checkpoint that deadline.
    unlogged: BTreeSet<(u64, LeaseId)>,
}

#[derive(Clone, Copy, Debug)]
struct Timer {
    granted: LogIndex,
    ttl_ms: u64,
    is_key_ttl: bool,
    deadline_ms: u64,
    /// When to write the lease's deadline to the log; `None` if the deadline is already in the log.
    unlogged: Option<Unlogged>,
}

/// The state of a lease deadline that exists only in the leader's memory, and not yet in the log.
#[derive(Clone, Copy, Debug)]
struct Unlogged {
    /// The index of the entry that granted the lease or cleared its logged deadline; 0 if that entry precedes this
    /// leader's term. Keep-alives are acknowledged only once this index is applied.
    since: LogIndex,
    /// When to write the lease's deadline to the log.
    due_ms: u64,
}

impl Tenure {
    /// Restores the lease clock and the lease timers from the store, on a new leader.
    fn resume(term: Term, store: &Store, node_ms: u64, config: &NodeConfig) -> Self {
        // Start the lease clock at 1, because a checkpoint with clock value 0 encodes a lease renewal.
        let now_ms = store.lease_clock_ms().max(1);
        let mut tenure = Self {
            term,
            resumed_ms: now_ms,
            resumed_node_ms: node_ms,
            now_ms,
            logged_ms: now_ms,
            timers: BTreeMap::new(),
            deadlines: Default::default(),
            loaded_through: (0, LeaseId::NONE),
            last_load_ms: now_ms,
            unlogged: BTreeSet::new(),
        };
        for id in store.leases_without_key_deadline() {
            mark!(LeaseTakenOver);
            tenure.load(id, store, config);
        }
        tenure
    }

    /// Gives a lease the timer that the log implies, unless it has one.
    fn load(&mut self, id: LeaseId, store: &Store, config: &NodeConfig) {
        let Some(lease) = store.lease(id).filter(|_| !self.timers.contains_key(&id)) else { return };
        self.insert(id, self.logged_timer(lease, config));
    }

    /// Returns the timer that the log implies for a lease.
    fn logged_timer(&self, lease: &Lease, config: &NodeConfig) -> Timer {
        let &Lease { granted, ttl_ms, is_key_ttl, .. } = lease;
        let keeps_deadline = lease.is_checkpointed() && (is_key_ttl || config.settings.keeps_lease_deadlines);
        let deadline_ms = if keeps_deadline {
            deadline_ms(lease.measured_at_ms, lease.left_ms, config)
        } else {
            deadline_ms(self.now_ms, ttl_ms, config)
        };
        let unlogged =
            (!lease.is_checkpointed()).then_some(Unlogged { since: LogIndex::ZERO, due_ms: self.now_ms });
        Timer { granted, ttl_ms, is_key_ttl, deadline_ms, unlogged }
    }

    /// Returns a lease's remaining time; `None` if it has ended. It starts no timer, because an export asks about every
    /// key with a TTL.
    fn time(&self, id: LeaseId, store: &Store, config: &NodeConfig) -> Option<LeaseTime> {
        let timer = self.timers.get(&id).copied().or_else(|| {
            let lease = store.lease(id).filter(|lease| self.awaits_timer(id, lease))?;
            Some(self.logged_timer(lease, config))
        })?;
        Some(LeaseTime { ttl_ms: timer.ttl_ms, left_ms: self.left_ms(timer, &config.tuning) })
    }

    /// Returns a lease's timer, which a key with a TTL may only now get; `None` if the lease has ended.
    fn timer(&mut self, id: LeaseId, store: &Store, config: &NodeConfig) -> Option<Timer> {
        if !self.timers.contains_key(&id) && store.lease(id).is_some_and(|lease| self.awaits_timer(id, lease))
        {
            self.load(id, store, config);
        }
        self.timers.get(&id).copied()
    }

    /// Whether [`LeaseClock::load_due`] has yet to reach a lease.
    fn awaits_timer(&self, id: LeaseId, lease: &Lease) -> bool {
        lease.key_deadline_ms().is_some_and(|deadline_ms| (deadline_ms, id) > self.loaded_through)
    }

    /// Starts the timer of a lease that the last entry has created, unless that can wait.
    fn start(&mut self, id: LeaseId, lease: &Lease, store: &Store, config: &NodeConfig) {
        if self.awaits_timer(id, lease) {
            return;
        }
        self.remove(id);
        self.load(id, store, config);
        if !lease.is_checkpointed() {
            self.restart(id, lease.granted, config);
        }
    }

    /// Restarts a lease's timer with a full TTL. `since` is the log index from which the log holds no deadline for the
    /// lease.
    fn restart(&mut self, id: LeaseId, since: LogIndex, config: &NodeConfig) {
        let timer = self.timers[&id];
        // Write the deadline to the log if no keep-alive arrives within half the TTL, or five minutes if that is less.
        // Clients renew after a third of the TTL, so a live holder causes at most one such write every five minutes.
        let max_unlogged_ms = if timer.is_key_ttl { MAX_UNLOGGED_KEY_MS } else { MAX_UNLOGGED_MS };
        let due_ms = self.now_ms.saturating_add((timer.ttl_ms / 2).min(max_unlogged_ms));
        let unlogged = Some(Unlogged { since, due_ms });
        self.insert(
            id,
            Timer { deadline_ms: deadline_ms(self.now_ms, timer.ttl_ms, config), unlogged, ..timer },
        );
    }

    /// How long the holder may still rely on a lease. Rounded up, so that a deadline recomputed from the result is
    /// never earlier than the timer's deadline.
    fn left_ms(&self, timer: Timer, tuning: &Tuning) -> u64 {
        relied_on_ms(timer.deadline_ms.saturating_sub(self.now_ms), tuning).min(timer.ttl_ms)
    }

    fn insert(&mut self, id: LeaseId, timer: Timer) {
        self.remove(id);
        self.timers.insert(id, timer);
        self.deadlines[usize::from(timer.is_key_ttl)].insert((timer.deadline_ms, id));
        self.unlogged.extend(timer.unlogged.map(|unlogged| (unlogged.due_ms, id)));
    }

    fn remove(&mut self, id: LeaseId) {
        let Some(timer) = self.timers.remove(&id) else { return };
        self.deadlines[usize::from(timer.is_key_ttl)].remove(&(timer.deadline_ms, id));
        if let Some(unlogged) = timer.unlogged {
            self.unlogged.remove(&(unlogged.due_ms, id));
        }
    }

    /// Builds a checkpoint with the lease clock and the lease deadlines that are due to be logged by `due_ms`.
    ///
    /// If no deadline is due, returns `None` unless the clock itself needs a checkpoint. It needs one if some lease has
    /// a deadline in the log, and the last logged clock value is more than `max_lag_ms` old.
    fn checkpoint(&self, due_ms: u64, max_lag_ms: u64, store: &Store, tuning: &Tuning) -> Option<Checkpoint> {
        let remaining = |lease| {
            let timer = self.timers[&lease];
            RemainingTtl { lease, granted: timer.granted, left_ms: self.left_ms(timer, tuning) }
        };
        let leases: Vec<_> = due_by(&self.unlogged, due_ms).take(MAX_PER_TICK).map(remaining).collect();
        let has_logged_deadline = self.unlogged.len() < self.timers.len()
            || store.key_deadlines_after(self.loaded_through).next().is_some();
        let lags = has_logged_deadline && self.now_ms - self.logged_ms > max_lag_ms;
        (lags || !leases.is_empty()).then_some(Checkpoint { clock_ms: self.now_ms, leases })
    }
}

/// The next step for a keep-alive or TTL query.
#[derive(Debug)]
pub(crate) enum LeaseAnswer {
    /// Respond with the lease's remaining time; `None` if the lease has expired, was revoked or never existed.
    Time(Option<LeaseTime>),
    /// The lease's old deadline is in the log. Propose this checkpoint to clear the deadline, and retry the keep-alive
    /// once the checkpoint is applied.
    Renew(Checkpoint),
    /// A log entry that clears the lease's old deadline is already proposed at this index. Retry the keep-alive once
    /// that entry is applied.
    After(LogIndex),
}

impl LeaseClock {
    /// Sets the node's uptime to `node_ms`. On a leader, also advances the lease clock by the elapsed time.
    pub(crate) fn advance(&mut self, node_ms: u64, config: &NodeConfig) {
        self.node_ms = node_ms;
        if let Some(tenure) = &mut self.tenure {
            // Time is counted in whole ticks, and the first tick may come immediately after this node became leader.
            // Subtract one tick, so that the lease clock never runs ahead of real time.
            let led_ms = (node_ms - tenure.resumed_node_ms).saturating_sub(config.tick_ms);
            tenure.now_ms = tenure.resumed_ms.saturating_add(led_ms);
        }
    }

    /// Starts or stops the lease timers to match the node's role, and returns whether they are running. The timers run
    /// while this node is the leader and has applied everything that earlier leaders committed.
    ///
    /// The methods that expire, checkpoint, renew or query leases may be called only while the timers run, and panic
    /// otherwise.
    pub(crate) fn follow_role(&mut self, raft: &Raft, applier: &Applier, config: &NodeConfig) -> bool {
        let term = raft.term();
        let store = applier.store();
        let applied_own = raft.is_leader() && raft.term_at(store.applied()) == Ok(term);
        if !applied_own || applier.is_replacing() {
            self.tenure = None;
            return false;
        }
        if self.tenure.as_ref().is_none_or(|tenure| tenure.term != term) {
            self.tenure = Some(Tenure::resume(term, store, self.node_ms, config));
        }
        true
    }

    /// Starts and removes the timers of the leases that a command has just created and ended in `store`.
    pub(crate) fn applied(&mut self, command: &AppliedCommand, store: &Store, config: &NodeConfig) {
        let Some(tenure) = &mut self.tenure else { return };
        for &id in &command.ttl_changes {
            match store.lease(id) {
                Some(lease) if lease.granted == store.applied() => tenure.start(id, lease, store, config),
                // The key has returned to its lease.
                Some(_) => {}
                None => tenure.remove(id),
            }
        }
        match command.outcome.effect {
            Effect::Granted { lease: id } => {
                let lease = store.lease(id).expect("a lease that was just granted must be in the store");
                tenure.start(id, lease, store, config);
            }
            Effect::Revoked { lease, .. } => tenure.remove(lease),
            _ => {}
        }
    }

    /// The time until the next lease expires, or its deadline must be logged; `None` if there is no lease.
    pub(crate) fn next_due_in_ms(&self, store: &Store) -> Option<u64> {
        let tenure = self.tenure.as_ref()?;
        let timers = tenure.deadlines.iter().chain([&tenure.unlogged]).filter_map(BTreeSet::first).copied();
        let (due_ms, _) = timers.chain(store.key_deadlines_after(tenure.loaded_through).next()).min()?;
        Some(due_ms.saturating_sub(tenure.now_ms))
    }

    /// Starts the timers of keys whose TTL has passed, which still have the margin for drift: of the oldest, and of those
    /// since the last call. Keys that are due together then do not hold up later ones.
    pub(crate) fn load_due(&mut self, store: &Store, config: &NodeConfig) {
        let tenure = self.tenure_mut();
        let now_ms = tenure.now_ms;
        let due_after = |position| {
            store.key_deadlines_after(position).take_while(|(at_ms, _)| *at_ms <= now_ms).take(MAX_PER_TICK)
        };
        for (deadline_ms, id) in due_after(tenure.loaded_through) {
            tenure.load(id, store, config);
            tenure.loaded_through = (deadline_ms, id);
        }

        let last_load = (std::mem::replace(&mut tenure.last_load_ms, now_ms), LeaseId::new(u64::MAX));
        for (_, id) in due_after(tenure.loaded_through.max(last_load)) {
            tenure.load(id, store, config);
        }
    }

    /// Whether the deadline of any lease has passed: of a key with a TTL, or else of a granted one.
    pub(crate) fn has_expired(&self, is_key_ttl: bool) -> bool {
        let tenure = self.tenure();
        due_by(&tenure.deadlines[usize::from(is_key_ttl)], tenure.now_ms).next().is_some()
    }

    /// Returns up to `limit` such leases, except those with a keep-alive that awaits the confirmation of leadership.
    ///
    /// If there are more, it alternates between the last and the first to have expired, so that a lease does not wait
    /// for a million before it.
    pub(crate) fn expired(&self, is_key_ttl: bool, limit: usize, pending: &Pending) -> Vec<LeaseId> {
        if !self.has_expired(is_key_ttl) {
            return Vec::new();
        }
        let tenure = self.tenure();
        let kept_alive = pending.kept_alive();
        let over = due_by(&tenure.deadlines[usize::from(is_key_ttl)], tenure.now_ms);
        let mut over = over.filter(|id| !kept_alive.contains(id));
        if over.clone().nth(limit).is_none() {
            return over.collect();
        }
        // A caller that revokes only the first of them gets the other end next time.
        let first = tenure.deadlines[usize::from(is_key_ttl)].len() % 2;
        (first..first + limit)
            .map_while(|number| if number % 2 == 0 { over.next_back() } else { over.next() })
            .collect()
    }

    /// Returns the command that revokes an expired lease.
    pub(crate) fn revocation(&self, lease: LeaseId) -> Command {
        Command::Revoke { lease, granted: Some(self.tenure().timers[&lease].granted) }
    }

    /// Removes a lease's timer once its [revocation](Self::revocation) is in the log.
    pub(crate) fn revoked(&mut self, id: LeaseId) {
        mark!(LeaseExpired);
        self.tenure_mut().remove(id);
    }

    /// The lease checkpoint to propose in this tick, if one is due.
    pub(crate) fn due_checkpoint(&self, store: &Store, tuning: &Tuning) -> Option<Checkpoint> {
        let tenure = self.tenure();
        let max_lag_ms = ((tenure.now_ms - tenure.resumed_ms) / UNLOGGED_TERM_PARTS).min(MAX_UNLOGGED_MS);
        tenure.checkpoint(tenure.now_ms, max_lag_ms, store, tuning)
    }

    /// Returns the next checkpoint to propose before a leadership handover, even if none is due. `None` once the log
    /// has all lease deadlines and the current lease clock.
    pub(crate) fn final_checkpoint(&self, store: &Store, tuning: &Tuning) -> Option<Checkpoint> {
        self.tenure().checkpoint(u64::MAX, 0, store, tuning)
    }

    /// Returns the checkpoint that must precede a write with a TTL, which counts from the lease clock in the log.
    ///
    /// None is needed until the timers run, because the clock then resumes from the log.
    pub(crate) fn clock_checkpoint(&self) -> Option<Checkpoint> {
        let tenure = self.tenure.as_ref()?;
        (tenure.logged_ms < tenure.now_ms)
            .then_some(Checkpoint { clock_ms: tenure.now_ms, leases: Vec::new() })
    }

    /// Records that `checkpoint` was appended to the log at `index`.
    pub(crate) fn checkpointed(&mut self, checkpoint: &Checkpoint, index: LogIndex, config: &NodeConfig) {
        let tenure = self.tenure_mut();
        tenure.logged_ms = tenure.logged_ms.max(checkpoint.clock_ms);
        for &RemainingTtl { lease, .. } in &checkpoint.leases {
            if checkpoint.is_renewal() {
                mark!(LeaseCheckpointCleared);
                tenure.restart(lease, index, config);
            } else {
                mark!(LeaseCheckpointed);
                tenure.insert(lease, Timer { unlogged: None, ..tenure.timers[&lease] });
            }
        }
    }

    /// Postpones the expiry of a lease whose keep-alive has just arrived. That promises its holder nothing, so the log
    /// need not know.
    pub(crate) fn protect(&mut self, id: LeaseId, store: &Store, config: &NodeConfig) {
        let tenure = self.tenure_mut();
        if let Some(timer) = tenure.timer(id, store, config) {
            tenure
                .insert(id, Timer { deadline_ms: deadline_ms(tenure.now_ms, timer.ttl_ms, config), ..timer });
        }
    }

    /// Handles a keep-alive or TTL query. Leadership must have been confirmed after the request arrived, and `store`
    /// must have applied the commit index at the time of that confirmation.
    pub(crate) fn answer(
        &mut self,
        id: LeaseId,
        keeps_alive: bool,
        store: &Store,
        config: &NodeConfig,
    ) -> LeaseAnswer {
        let tenure = self.tenure_mut();
        if !keeps_alive {
            return LeaseAnswer::Time(tenure.time(id, store, config));
        }
        let Some(Timer { granted, ttl_ms, unlogged, .. }) = tenure.timer(id, store, config) else {
            return LeaseAnswer::Time(None);
        };
        match unlogged {
            Some(Unlogged { since, .. }) if since <= store.applied() => {
                tenure.restart(id, since, config);
                LeaseAnswer::Time(Some(LeaseTime { ttl_ms, left_ms: ttl_ms }))
            }
            Some(Unlogged { since, .. }) => LeaseAnswer::After(since),
            None => LeaseAnswer::Renew(Checkpoint::renewal(id, granted, ttl_ms)),
        }
    }

    fn tenure(&self) -> &Tenure {
        self.tenure.as_ref().expect("this node must be the leader and have started its lease timers")
    }

    fn tenure_mut(&mut self) -> &mut Tenure {
        self.tenure.as_mut().expect("this node must be the leader and have started its lease timers")
    }
}

/// Returns the leases in `schedule` that are due at or before `until_ms`, earliest first.
fn due_by(
    schedule: &BTreeSet<(u64, LeaseId)>,
    until_ms: u64,
) -> impl DoubleEndedIterator<Item = LeaseId> + Clone {
    schedule.range(..=(until_ms, LeaseId::new(u64::MAX))).map(|(_, id)| *id)
}

/// Returns the time at which the leader expires a lease that has `left_ms` remaining at `now_ms`.
///
/// Two margins prevent early expiry: a percentage for clock drift between machines, and one extra tick, because time is
/// counted in whole ticks and the current tick may be almost over.
fn deadline_ms(now_ms: u64, left_ms: u64, config: &NodeConfig) -> u64 {
    let percent = u128::from(100 + config.tuning.clock_drift_percent);
    let kept_ms = u64::try_from((u128::from(left_ms) * percent).div_ceil(100)).unwrap_or(u64::MAX);
    now_ms.saturating_add(kept_ms).saturating_add(config.tick_ms)
}

/// Converts a lease's remaining time on the leader, `kept_ms`, to the time that the holder may rely on, by removing the
/// margin for clock drift.
fn relied_on_ms(kept_ms: u64, tuning: &Tuning) -> u64 {
    let percent = u128::from(100 + tuning.clock_drift_percent);
    u64::try_from((u128::from(kept_ms) * 100).div_ceil(percent))
        .expect("a lease TTL that was reduced for clock drift must fit in a u64")
}
