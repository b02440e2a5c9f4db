//! Carries out membership changes, upgrades and leadership handovers, and stops a node that was removed.
//!
//! # Invariants
//! - A configuration holds the index of its own entry, so nothing is appended between its planning and that entry.
//! - The Raft core accepts every configuration that the node passes to it.
//! - Pinning late members, which probes no disk, leaves the voters unchanged.

use std::collections::BTreeSet;

use lograft_kv::Command;
use lograft_raft::{HandoverRefusal, Input};
use lograft_types::{EntryId, LogIndex, MemberChange, Membership, NodeId, level, mark};

use super::Node;
use super::step::StepPayloads;
use crate::cluster_view::ClusterView;
use crate::event::{Effects, ForwardResponse};
use crate::health::halt::HaltReason;
use crate::health::operator_log;
use crate::health::state_hashes::Comparison;
use crate::leadership::handover;
use crate::membership::configurations::configuration;
use crate::membership::disk_probe::{ChangeCause, DiskProbe, ProbeResult};
use crate::membership::reconfiguration::Plan;
use crate::membership::rejoin::Replacement;
use crate::membership::{client_urls, permission_rules, reconfiguration, upgrade};
use crate::peers::dismissal;
use crate::peers::dismissal::Dismissal;
use crate::peers::identity;
use crate::requests::RequestError;
use crate::requests::pending::{Kind, Operation, Stage, WaiterId};
use crate::space::log_credit::Fit;

impl Node {
    /// On a leader: appends the cluster's first configuration, or the final one after a joint configuration, if due.
    pub(super) fn configure_if_due(&mut self, effects: &mut Effects) {
        if let Some(membership) = self.reconfiguration.due(view!(self)) {
            self.configure(membership, effects);
        }
    }

    /// On the leader of a cluster that was just restored from a backup: proposes the command that raises the revision,
    /// which must precede all other commands. Returns whether other commands may be proposed.
    pub(super) fn raise_revision(&mut self, effects: &mut Effects) -> bool {
        let revision = self.store().revision();
        let Some(bump) = self.reconfiguration.revision_bump(view!(self), revision, self.wall_clock_ms) else {
            return true;
        };
        let is_proposed = self.propose_own([bump], effects) == 1;
        if is_proposed {
            self.reconfiguration.revision_raised(self.raft.last());
        }
        is_proposed
    }

    /// Whether this leader must neither confirm reads nor run lease timers yet.
    pub(super) fn is_restoring(&self) -> bool {
        self.reconfiguration.is_restoring(view!(self), self.applied())
    }

    /// Called every tick: promotes the learners that have caught up.
    pub(super) fn promote_learners(&mut self, effects: &mut Effects) {
        let has_credit_for = |next: &Membership| self.credit.reserve_configuration(next) == Fit::Now;
        let store = self.applier.store();
        let view = view!(self);
        let has_memory =
            |id| !self.memory.awaits_report(id, store) && !self.memory.is_too_small(view, id, store);
        let is_eligible = |id| has_memory(id) && !awaits_agreement(view, &self.comparison, id);
        if let Some(membership) = self.reconfiguration.promotion(view, is_eligible, has_credit_for)
            && self.probe_disks(ChangeCause::Promotion, &membership, effects) == ProbeResult::Passed
        {
            mark!(AutoPromoted);
            self.configure(membership, effects);
        }
    }

    /// Called every tick: see [`reconfiguration::late_pins`]. The voters stay the same, so no disk is probed.
    pub(super) fn pin_late_members(&mut self, effects: &mut Effects) {
        if !self.raft.takes_changes() {
            return;
        }
        let pins = reconfiguration::late_pins(view!(self));
        if !pins.is_empty()
            && let Ok(Plan::Change(next)) = self.plan(&pins)
            && self.credit.reserve_configuration(&next) == Fit::Now
        {
            assert_eq!(next.voters, next.outgoing, "the voters must not change without a disk probe");
            self.configure(next, effects);
        }
    }

    /// Called every tick: replaces a member that has started with an empty directory. See [`crate::membership::rejoin`].
    pub(super) fn replace_emptied_members(&mut self, effects: &mut Effects) {
        let due = self.rejoins.tick(view!(self), self.wall_clock_ms);
        let planned = due
            .iter()
            .find_map(|replacement| Some((replacement.old.id, self.plan_replacement(replacement)?)));
        if let Some((old, next)) = planned {
            match self.probe_disks(ChangeCause::Rejoin, &next, effects) {
                ProbeResult::Due | ProbeResult::Open => return,
                ProbeResult::Passed => {
                    self.rejoins.started(view!(self));
                    self.configure(next, effects);
                }
                ProbeResult::Failed(missing) => {
                    self.rejoins.failed(old, reconfiguration::not_flushed(view!(self), missing))
                }
            }
        }
        self.reconfiguration.probes.end_rejoin();
    }

    /// Returns the joint configuration for `replacement`, if it can be appended now.
    fn plan_replacement(&mut self, replacement: &Replacement) -> Option<Membership> {
        let planned = match self.plan(&replacement.changes()) {
            Ok(Plan::Change(next)) => replacement.record(next, self.wall_clock_ms),
            Ok(Plan::Done | Plan::Wait | Plan::HandOver { .. }) => return None,
            Err(why) => Err(why),
        };
        let why = match planned {
            Ok(next) => match self.credit.reserve_configuration(&next) {
                Fit::Now => return Some(next),
                Fit::Soon | Fit::Later => return None,
                Fit::Never => "the leader's disk is full: free space on it".to_owned(),
            },
            Err(why) => why,
        };
        self.rejoins.failed(replacement.old.id, why);
        None
    }

    /// Called every tick: finalizes an upgrade once all members have run this release for long enough.
    pub(super) fn finalize_if_due(&mut self, effects: &mut Effects) {
        self.finalize_timer.tick(view!(self));
        let is_due = self.finalize_timer.left_ms() == Some(0) || upgrade::is_overdue(view!(self));
        if is_due
            && self.raft.takes_changes()
            && let Ok(Plan::Change(next)) = self.plan(&[MemberChange::FinalizeUpgrade])
            && self.credit.reserve_configuration(&next) == Fit::Now
        {
            match self.probe_disks(ChangeCause::Finalization, &next, effects) {
                ProbeResult::Due | ProbeResult::Open => return,
                ProbeResult::Passed => self.configure(next, effects),
                ProbeResult::Failed(missing) => {
                    operator_log::finalization_postponed(
                        view!(self),
                        &reconfiguration::not_flushed(view!(self), missing),
                    );
                    self.finalize_timer.postpone();
                }
            }
        }
        self.reconfiguration.probes.end_finalization();
    }

    fn plan(&mut self, changes: &[MemberChange]) -> Result<Plan, String> {
        if self.has_alarm() && changes.contains(&MemberChange::FinalizeUpgrade) {
            return Err(
                "the members' states differ, and the new release may be the cause: run `lograft doctor`"
                    .to_owned(),
            );
        }
        let plan = self.reconfiguration.plan(view!(self), changes)?;
        if changes.contains(&MemberChange::FinalizeUpgrade)
            && matches!(plan, Plan::Change(_))
            && self.store().enabled_access().is_some()
        {
            identity::check_proofs(view!(self))?;
        }
        if let Plan::Change(next) = &plan
            && self.promotes_too_small(next)
        {
            return Err(
                "a learner has too little memory to become a voter: see `lograft member list`".to_owned()
            );
        }
        if let Plan::Change(next) = &plan {
            let learners = &self.memberships.latest().learners;
            for &promoted in next.voters.iter().filter(|id| learners.contains(id)) {
                if self.comparison.differs_from(promoted) {
                    return Err("a learner's state differs from the voter's: run `lograft doctor`".to_owned());
                }
                if awaits_agreement(view!(self), &self.comparison, promoted) {
                    return Ok(Plan::Wait);
                }
            }
        }
        Ok(plan)
    }

    fn promotes_too_small(&self, next: &Membership) -> bool {
        let mut learners = self.memberships.latest().learners.iter();
        learners
            .any(|id| next.voters.contains(id) && self.memory.is_too_small(view!(self), *id, self.store()))
    }

    /// Called every tick: runs [`Self::propose_cluster_state`] on a leader that has applied all earlier such proposals.
    pub(super) fn update_cluster_state(&mut self, effects: &mut Effects) {
        let term = self.raft.term();
        let is_in_flight =
            self.cluster_state_entry.term == term && self.cluster_state_entry.index > self.applied();
        if self.raft.is_leader() && self.has_applied_earlier_terms() && !is_in_flight {
            self.propose_cluster_state(effects);
        }
    }

    /// Proposes what the store lacks of the permission rules, the configuration's feature level, the client URLs and
    /// the capacity. That configuration need not be committed, because later entries cannot commit without it.
    fn propose_cluster_state(&mut self, effects: &mut Effects) {
        let feature_level = self.memberships.latest().feature_level;
        // There is no level before the first configuration. A leader that was rolled back during a finalization must
        // not write a level that it does not support.
        if !(level::WRITABLE..=self.config.feature_level).contains(&feature_level) {
            return;
        }

        let mut commands = permission_rules::choice(&self.config.settings, self.store());
        if self.store().feature_level() < feature_level {
            commands.push(Command::Upgrade { feature_level });
        }
        let capacity = self.memory.capacity(view!(self), self.store().capacity());
        commands.extend(client_urls::publication(view!(self), self.store(), capacity));
        if commands.is_empty() {
            return;
        }
        if self.propose_own(commands, effects) > 0 {
            self.cluster_state_entry = self.raft.last();
        }
    }

    fn configure(&mut self, membership: Membership, effects: &mut Effects) {
        assert_eq!(membership.index, self.raft.last().index.next(), "a configuration must be the next entry");

        let raises_level = membership.feature_level > self.memberships.latest().feature_level;
        if raises_level && self.memberships.latest().index > LogIndex::ZERO {
            operator_log::finalizing(view!(self), membership.feature_level);
        }
        let payload = membership.encode().expect("a validated membership, or a subset of one, must encode");
        let size_bytes =
            u32::try_from(payload.len()).expect("an encoded membership's size must fit in a u32");
        operator_log::configuration_appended(view!(self), &membership);
        let configuration = configuration(&membership);
        let carried = StepPayloads::Configuration(payload.into());
        self.step(Input::Configure { configuration, size_bytes }, carried, effects);
        assert_eq!(*self.memberships.latest(), membership, "the Raft core must accept a planned change");

        if raises_level {
            self.propose_cluster_state(effects);
        }
        if !membership.voters.contains(&self.config.identity.node) {
            // The new configuration removes this leader from the voters, so it will step down. First write the lease
            // deadlines to the log, so that the next leader does not extend any lease.
            self.checkpoint_before_handover(effects);
        }
    }

    /// Starts the membership changes that await dispatch.
    pub(super) fn change_parked(&mut self, effects: &mut Effects) {
        if !self.raft.takes_changes() {
            // The changes wait for the next leader, or until this leader has committed an entry of its own term.
            return;
        }
        let parked: Vec<_> = self.pending.parked(Kind::Change).map(|(id, _)| id).collect();
        let mut unchanged = BTreeSet::new();
        for waiter in parked {
            let Some(Operation::Change { changes, .. }) =
                self.pending.get(waiter).map(|waiter| &waiter.operation)
            else {
                continue;
            };
            let changes = changes.clone();
            match self.plan(&changes) {
                Ok(Plan::Done) => {
                    unchanged.insert(waiter);
                }
                Ok(Plan::Wait) => {}
                Ok(Plan::HandOver { to, voters }) => {
                    // The request stays queued, and is forwarded to the next leader.
                    let better = self.priorities.better_successor(view!(self), to, &voters);
                    self.hand_over(better.unwrap_or(to), effects);
                }
                Ok(Plan::Change(membership)) => match self.credit.reserve_configuration(&membership) {
                    Fit::Now => self.begin_change(waiter, membership, effects),
                    Fit::Never => {
                        self.fail(waiter, RequestError::DiskFull { node: self.config.name.clone() }, effects);
                    }
                    Fit::Soon | Fit::Later => {}
                },
                Err(why) => self.fail(waiter, RequestError::NotChanged(why), effects),
            }
        }
        if !unchanged.is_empty() {
            // These requests change nothing. Confirm leadership before reporting that, because a deposed leader may
            // have a stale membership.
            let id = self.pending.confirm(unchanged);
            self.step(Input::Read { id }, StepPayloads::Nothing, effects);
        }
    }

    /// Appends the joint configuration for a requested change, once the new voters have shown that their disks work by
    /// flushing a no-op entry. Until then, the request stays queued.
    fn begin_change(&mut self, waiter: WaiterId, membership: Membership, effects: &mut Effects) {
        match self.probe_disks(ChangeCause::Request(waiter), &membership, effects) {
            ProbeResult::Passed => {
                self.pending.proposed(waiter, EntryId::new(self.raft.term(), membership.index));
                self.configure(membership, effects);
            }
            ProbeResult::Due | ProbeResult::Open => {}
            ProbeResult::Failed(missing) => {
                let why = reconfiguration::not_flushed(view!(self), missing);
                self.fail(waiter, RequestError::NotChanged(why), effects);
            }
        }
    }

    /// Checks that the members that the joint configuration `next` depends on have working disks. If a new test is
    /// needed, appends a no-op entry that those members must flush.
    fn probe_disks(&mut self, cause: ChangeCause, next: &Membership, effects: &mut Effects) -> ProbeResult {
        let result = self.reconfiguration.probes.result(cause, view!(self), next);
        if result == ProbeResult::Due && self.propose_own([Command::Noop], effects) == 1 {
            let probe = DiskProbe { entry: self.raft.last(), appended_ms: self.pending.now_ms() };
            self.reconfiguration.probes.appended(cause, probe);
        }
        result
    }

    /// Answers a no-op membership change after leadership was confirmed. If the membership has changed meanwhile, the
    /// request is planned again.
    pub(super) fn answer_unchanged(&mut self, waiter: WaiterId, effects: &mut Effects) {
        let Some(Operation::Change { changes, .. }) =
            self.pending.get(waiter).map(|waiter| waiter.operation.clone())
        else {
            return;
        };
        if matches!(self.plan(&changes), Ok(Plan::Done)) {
            let response = ForwardResponse::Changed(self.memberships.latest().clone());
            self.respond(waiter, Ok(response), effects);
        } else {
            self.pending.delay(waiter);
        }
    }

    /// Answers the requests whose membership change is complete.
    pub(super) fn end_changes(&mut self, effects: &mut Effects) {
        let changing = self.pending.changing();
        if changing.is_empty() || self.applier.is_replacing() {
            // No change can be confirmed while an installed snapshot is being loaded: the membership at the applied
            // index is unknown, because the snapshot has already replaced the older memberships.
            return;
        }
        let now = self.memberships.at(self.applied());
        if now.is_joint() || self.store().feature_level() < now.feature_level {
            return;
        }
        let response = ForwardResponse::Changed(now.clone());
        let index = now.index;
        for waiter in changing {
            let begun = self.pending.get(waiter).map(|waiter| waiter.stage);
            if matches!(begun, Some(Stage::Changing(begun)) if begun < index) {
                self.respond(waiter, Ok(response.clone()), effects);
            }
        }
    }

    /// Begins the requested handovers.
    pub(super) fn hand_over_parked(&mut self, effects: &mut Effects) {
        let parked: Vec<_> = self.pending.parked(Kind::HandOver).map(|(id, _)| id).collect();
        for waiter in parked {
            let Some(Operation::HandOver { to, .. }) =
                self.pending.get(waiter).map(|waiter| &waiter.operation)
            else {
                continue;
            };
            let successor = match *to {
                Some(to) => self.raft.may_hand_over_to(to).map(|()| to),
                None => self.raft.successor().map(|to| self.better_successor(to).unwrap_or(to)),
            };
            match successor {
                Ok(to) => {
                    self.pending.hand_over(waiter, to);
                    self.hand_over(to, effects);
                }
                // The target is already the leader, so a retried handover succeeds.
                Err(HandoverRefusal::AlreadyLeader) => {
                    let leader = self.config.identity.node;
                    let term = self.raft.term();
                    self.respond(waiter, Ok(ForwardResponse::HandedOver { leader, term }), effects);
                }
                Err(refusal) => {
                    let error =
                        RequestError::NotHandedOver(handover::describe_refusal(view!(self), *to, refusal));
                    self.fail(waiter, error, effects);
                }
            }
        }
    }

    /// Called after ticks: hands over to a voter of higher priority, if that is due.
    pub(super) fn follow_priorities(&mut self, effects: &mut Effects) {
        if let Some(to) = self.priorities.tick(view!(self)) {
            operator_log::outranked(view!(self), to);
            self.hand_over(to, effects);
        }
    }

    fn better_successor(&self, chosen: NodeId) -> Option<NodeId> {
        self.priorities.better_successor(view!(self), chosen, &self.memberships.latest().voters)
    }

    fn hand_over(&mut self, to: NodeId, effects: &mut Effects) {
        self.checkpoint_before_handover(effects);
        self.step(Input::HandOver { to }, StepPayloads::Nothing, effects);
    }

    /// Checkpoints the leases and starts a leadership handover before shutdown.
    pub(super) fn leave(&mut self, effects: &mut Effects) {
        self.checkpoint_before_handover(effects);
        if let Ok(chosen) = self.raft.successor()
            && let Some(to) = self.better_successor(chosen)
        {
            self.step(Input::HandOver { to }, StepPayloads::Nothing, effects);
        }
        self.step(Input::Leave, StepPayloads::Nothing, effects);
    }

    /// Answers the requests that waited for a handover, if it has ended.
    pub(super) fn end_handovers(&mut self, effects: &mut Effects) {
        if self.is_handing_over() {
            return;
        }
        let Some(leader) = self.raft.leader() else { return };
        for waiter in self.pending.handing_over() {
            let Some(Stage::HandingOver(to)) = self.pending.get(waiter).map(|waiter| waiter.stage) else {
                continue;
            };
            let result = handover::check_result(view!(self), to, leader);
            let result = result.map(|()| ForwardResponse::HandedOver { leader, term: self.raft.term() });
            self.respond(waiter, result, effects);
        }
    }

    /// Reports to the Raft core whether the disk is full and whether a snapshot is being loaded.
    pub(super) fn update_eligibility(&mut self, effects: &mut Effects) {
        let is_disk_full = self.credit.disk_full();
        for input in self.eligibility.update(self.applier.is_replacing(), is_disk_full) {
            self.step(input, StepPayloads::Nothing, effects);
        }
        self.operator_log.check_eligibility(view!(self), is_disk_full);
    }

    /// Detects whether this node was removed from the cluster. If so, rejects all requests except in-flight writes, so
    /// that clients can retry on another node.
    pub(super) fn check_removal(&mut self, effects: &mut Effects) {
        if !self.raft.is_leader() {
            let known =
                identity::removed_at(view!(self), self.config.identity.node, Some(self.config.added_index));
            if let Some(index) = known {
                self.on_removed(index, identity::has_rejoined(view!(self), &self.config.name), effects);
            }
        }
        if effects.removed.is_some() {
            self.reject_pending(effects);
        }
    }

    /// Reports this node's removal. The newest configuration decides whether it rejoins.
    pub(super) fn on_removed(&self, index: LogIndex, is_replaced: bool, effects: &mut Effects) {
        if effects.removed < Some(index) {
            effects.removed = Some(index);
            effects.rejoins = is_replaced && self.config.settings.auto_rejoin;
        }
    }

    pub(super) fn on_dismissed(&mut self, from: NodeId, url: &str, dismissal: Dismissal) {
        if let Some(sender) = dismissal::binding_sender(view!(self), from, url, &dismissal) {
            self.dismissal = Some((sender, dismissal));
        }
    }

    /// Halts a dismissed node. One that has just started first replays its log, so that it can report its revision. It
    /// answers no read or write before that.
    pub(super) fn check_dismissal(&self, effects: &mut Effects) {
        if let Some((sender, dismissal)) = &self.dismissal
            && self.applied() >= self.applier.commit_at_start()
        {
            let why = dismissal::explain(view!(self), sender, dismissal, self.store().revision());
            effects.halt = Some(HaltReason::Dismissed(why));
        }
    }

    /// Handles another cluster's report that this node runs under the name and address of one of that cluster's
    /// members. This node halts only if it bootstrapped a single-node cluster, because only such a cluster can be
    /// created by accident.
    pub(super) fn on_displaced(&self, why: String, effects: &mut Effects) {
        let is_initial_member = self.config.added_index == LogIndex::ZERO;
        if is_initial_member && self.memberships.members().len() == 1 {
            effects.halt = Some(HaltReason::Displaced(why));
        }
    }
}

/// Whether this node is the sole voter, and has not agreed with `learner` on a state since that was added.
fn awaits_agreement(view: ClusterView<'_>, comparison: &Comparison, learner: NodeId) -> bool {
    let added = view.latest().member(learner).map_or(LogIndex::ZERO, |member| member.added_index);
    comparison.awaits_agreement(view.raft.configuration(), learner, added)
}
