//! Simulated operators: they request membership changes through any node, and start and stop machines accordingly.
//!
//! Operators make mistakes, but always leave enough voters for a majority. A disk is wiped only if a majority remains
//! whatever the outcome of the pending changes.

use lograft_node::{ClientRequest, ClientResponse, ClientToken, ForwardRequest, RequestError, ResponseBody};
use lograft_types::{ConfiguredMember, EntryKind, LogIndex, MemberChange, NodeId};

use super::faults::Crash;
use super::{Machine, SimEvent, World};
use crate::Violation;
use crate::checks::configurations::is_voter;
use crate::ledger::Image;
use crate::network::{Body, Packet};
use crate::scenario::ELECTION_US;

/// A pending membership change request.
#[derive(Debug)]
pub(super) struct Change {
    changes: Vec<MemberChange>,
    /// The configuration that was committed when the change was requested.
    since: LogIndex,
    /// The machines to start once the change has an outcome.
    starts: Vec<usize>,
}

impl World<'_> {
    /// Requests a membership change through a random running node.
    fn ask_to_change(&mut self, changes: Vec<MemberChange>, starts: Vec<usize>) {
        let running = (0..self.machines.len()).filter(|&at| self.machines[at].node.is_some());
        let running: Vec<_> = running.collect();
        if running.is_empty() {
            return;
        }
        // Prefer the leader, which answers soonest.
        let leader = self.newest_leader().filter(|_| self.mischief.percent(50));
        let through = leader.unwrap_or_else(|| self.mischief.pick(&running));
        self.ask_to_change_through(through, changes, starts);
    }

    pub(super) fn ask_to_change_through(
        &mut self,
        through: usize,
        changes: Vec<MemberChange>,
        starts: Vec<usize>,
    ) {
        let token = ClientToken(self.number());
        self.checks.change_asked(&changes);
        self.refusals_are_due |= changes.iter().any(|change| matches!(change, MemberChange::Remove { .. }));
        let request = ClientRequest::ChangeMembers(changes.clone());
        self.send_client_request(through, token, request, self.scenario.request_timeout_ms);
        let since = self.configuration().index;
        self.changes.insert(token, Change { changes, since, starts });
    }

    /// Checks the response to a membership change, and starts or stops machines accordingly.
    pub(super) fn change_answered(
        &mut self,
        change: &Change,
        result: &Result<ClientResponse, RequestError>,
    ) -> Result<(), Violation> {
        let is_made = match result {
            Ok(ClientResponse { body: ResponseBody::Members(membership), .. }) => {
                self.checks.change_answered(&change.changes, change.since, membership)?;
                true
            }
            _ => false,
        };
        // Some operators start the machines even if the change failed. The new nodes then ask whether they may join.
        for &at in &change.starts {
            if is_made || self.faults_are_on && self.mischief.percent(30) {
                self.commission(at);
            }
        }
        if is_made && self.faults_are_on && self.mischief.percent(30) {
            self.stop_outsiders();
        }
        Ok(())
    }

    /// Starts a spare machine with an empty disk.
    fn commission(&mut self, at: usize) {
        if self.machines[at].node.is_none() && !self.machines[at].is_used {
            self.renew(at);
        }
    }

    /// Stops the machines of removed nodes.
    pub(super) fn stop_outsiders(&mut self) {
        for at in 0..self.machines.len() {
            let machine = &self.machines[at];
            let configuration = self.configuration();
            let is_gone = configuration.member(machine.identity.node).is_none();
            if is_gone
                && !configuration.is_joint()
                && machine.added_index <= configuration.index
                && machine.node.is_some()
            {
                self.note(|| format!("n{} was removed and is being stopped", at + 1));
                self.machines[at].is_used = false;
                let generation = self.machines[at].generation;
                self.plan(1_000, SimEvent::Stop { at, generation });
            }
        }
    }

    /// The machines that are off and whose names no member has.
    fn spare_machines(&mut self) -> Vec<usize> {
        let spare = |at: &usize| {
            let machine = &self.machines[*at];
            !machine.is_used && machine.node.is_none() && self.configuration().find(&machine.name).is_none()
        };
        let mut spare: Vec<_> = (0..self.machines.len()).filter(spare).collect();
        let first = self.mischief.below(spare.len().max(1) as u64);
        spare.rotate_left(usize::try_from(first).unwrap_or(0));
        spare
    }

    fn addition_of(&mut self, at: usize) -> MemberChange {
        let no_auto_promote = self.mischief.percent(25);
        let machine = &self.machines[at];
        MemberChange::Add {
            name: machine.name.clone(),
            peer_urls: vec![machine.url.clone()],
            no_auto_promote,
        }
    }

    /// Returns a member's name or its id, at random.
    fn named(&mut self, id: NodeId) -> String {
        let by_name = self.mischief.percent(50);
        let member = self.configuration().member(id).filter(|_| by_name);
        member.map_or_else(|| id.to_string(), |member| member.name.clone())
    }

    fn removal_of(&mut self, id: NodeId) -> MemberChange {
        MemberChange::Remove { member: self.named(id) }
    }

    /// Requests that one or two spare machines be added as members.
    pub(super) fn ask_for_members(&mut self) {
        let mut starts = self.spare_machines();
        starts.truncate(self.mischief.pick(&[1, 1, 2]));
        if !starts.is_empty() {
            let changes = starts.iter().map(|&at| self.addition_of(at)).collect();
            self.ask_to_change(changes, starts);
        }
    }

    /// Requests the removal of members, always keeping at least one voter.
    pub(super) fn ask_for_removals(&mut self) {
        let configuration = self.configuration();
        let mut voters = configuration.voters.clone();
        let learners = configuration.learners.clone();
        if self.a_member_is_lost() {
            return;
        }
        let first = self.mischief.index(voters.len());
        voters.rotate_left(first);
        if self.mischief.percent(25)
            && let Some(leader) = self.newest_leader().map(|leader| self.id(leader))
        {
            voters.retain(|voter| *voter != leader);
            voters.insert(0, leader);
        }
        let fewest = self.mischief.pick(&[1, 2, 2, 3]);
        voters.truncate(voters.len().saturating_sub(fewest).min(self.mischief.pick(&[1, 1, 2])));
        let goes = match self.mischief.below(10) {
            0..3 if !learners.is_empty() => vec![self.mischief.pick(&learners)],
            3 if !learners.is_empty() => voters.into_iter().take(1).chain([learners[0]]).collect(),
            _ => voters,
        };
        if !goes.is_empty() {
            let changes = goes.into_iter().map(|id| self.removal_of(id)).collect();
            self.ask_to_change(changes, Vec::new());
        }
    }

    /// Requests a promotion, a replacement, an address update or an invalid change.
    pub(super) fn ask_for_another_change(&mut self) {
        let configuration = self.configuration().clone();
        let of = |world: &mut Self, ids: &[NodeId]| {
            if ids.is_empty() { None } else { Some(world.mischief.pick(ids)) }
        };
        let voter = self.mischief.pick(&configuration.voters);
        let learner = of(self, &configuration.learners);
        let spare = self.spare_machines().first().copied();
        match (self.mischief.below(10), learner, spare) {
            (0..4, Some(learner), _) if !self.a_member_is_lost() => {
                let member = self.named(learner);
                self.ask_to_change(vec![MemberChange::Promote { member }], Vec::new());
            }
            (4, Some(learner), _) if !self.a_member_is_lost() => {
                let member = self.named(learner);
                let changes = vec![MemberChange::Promote { member }, self.removal_of(voter)];
                self.ask_to_change(changes, Vec::new());
            }
            (0..6, _, Some(spare)) if configuration.voters.len() > 1 && !self.a_member_is_lost() => {
                let changes = vec![self.removal_of(voter), self.addition_of(spare)];
                self.ask_to_change(changes, vec![spare]);
            }
            (6, _, _) => {
                let nonsense = [
                    Vec::new(),
                    vec![MemberChange::Remove { member: "nobody".to_owned() }],
                    vec![MemberChange::Promote { member: voter.to_string() }],
                ];
                let changes = nonsense[self.mischief.index(nonsense.len())].clone();
                self.ask_to_change(changes, Vec::new());
            }
            _ => {
                let member = self.named(voter);
                let number = self.mischief.below(100);
                let url = format!("http://{voter}:{number}");
                // Some operators mistype the address, or never move the machine.
                let moves = self.mischief.percent(50) && self.all_others_are_found(voter);
                if let Some(at) = self.machine_of(voter).filter(|_| moves) {
                    self.move_to(at, url.clone());
                }
                let changes = vec![MemberChange::Update { member, peer_urls: vec![url], priority: None }];
                self.ask_to_change(changes, Vec::new());
            }
        }
    }

    /// Whether all other members are at their configured addresses. Two members that move at the same time, without
    /// learning each other's new address, could never reconnect.
    fn all_others_are_found(&self, id: NodeId) -> bool {
        let others = self.configuration().members.iter().filter(|member| member.id != id);
        let is_found = |member: &ConfiguredMember| {
            let at = self.machine_of(member.id).map(|at| &self.machines[at].url);
            at.is_none_or(|url| member.peer_urls.contains(url))
        };
        others.into_iter().all(is_found)
    }

    /// Whether any member's data directory is permanently lost.
    fn a_member_is_lost(&self) -> bool {
        self.configuration().members.iter().any(|member| self.is_lost(member))
    }

    /// Whether this member's data directory is lost: no node runs in it or is about to.
    pub(super) fn is_lost(&self, member: &ConfiguredMember) -> bool {
        let is_used = |at: usize| self.machines[at].is_used;
        let joins = |machine: &Machine| {
            machine.is_used && machine.is_new && machine.incarnation == member.incarnation
        };
        member.incarnation != 0
            && !self.machine_of(member.id).is_some_and(is_used)
            && !self.machines.iter().any(joins)
    }

    /// Whether a majority remains if this member's disk is lost, whatever the outcome of changes.
    fn may_lose(&self, id: NodeId) -> bool {
        let configuration = self.configuration();
        let is_known = configuration.member(id).is_some_and(|member| member.incarnation != 0);
        let settled = is_known && configuration.index > LogIndex::ZERO && !configuration.is_joint();
        if !settled || self.a_member_is_lost() || self.a_change_is_under_way() {
            return false;
        }
        let later = |log: &Image| {
            let held = log.entries().iter().filter(|entry| entry.kind == EntryKind::Configuration);
            held.into_iter().any(|entry| entry.id.index > configuration.index)
        };
        if self
            .machines
            .iter()
            .any(|machine| later(machine.disk.durable()) || later(machine.disk.handed_in()))
        {
            return false;
        }
        let voters = configuration.voters.len();
        // A learner may be promoted just before its loss is noticed.
        let (left, limit) =
            if is_voter(configuration, id) { (voters - 1, voters) } else { (voters, voters + 1) };
        2 * left > limit
    }

    pub(super) fn a_change_is_under_way(&self) -> bool {
        let is_change = |sim_event: &SimEvent| {
            let SimEvent::Deliver(Packet { body: Body::Forward { request, .. }, .. }) = sim_event else {
                return false;
            };
            matches!(request, ForwardRequest::Change(_))
        };
        let is_open = self.forwarded_changes.iter().any(|token| self.forwarded.contains_key(token));
        self.clients.a_change_waits() || is_open || self.agenda.values().any(is_change)
    }

    /// Replaces a member's disk with an empty one.
    pub(super) fn wipe_a_disk(&mut self) {
        let members = self.members();
        let members: Vec<_> = members.into_iter().filter(|&at| self.machines[at].is_used).collect();
        let may_lose: Vec<_> = members.into_iter().filter(|&at| self.may_lose(self.id(at))).collect();
        if may_lose.is_empty() {
            return;
        }
        let at = self.mischief.pick(&may_lose);
        if self.machines[at].node.is_some() {
            self.crash(at, Crash::PowerCut);
        }
        self.renew(at);
        let in_us = self.mischief.below(5 * ELECTION_US);
        self.plan(in_us, SimEvent::Replace { at });
    }

    /// Requests the removal of a member that has lost its disk, usually adding a new member on the same machine.
    pub(super) fn replace(&mut self, at: usize) {
        let named = self.configuration().find(&self.machines[at].name);
        if !self.faults_are_on || !named.is_some_and(|member| self.is_lost(member)) {
            return;
        }
        let name = self.machines[at].name.clone();
        let mut changes = vec![MemberChange::Remove { member: name }];
        if self.mischief.percent(80) {
            changes.push(self.addition_of(at));
        }
        self.ask_to_change(changes, vec![at]);
        let in_us = self.mischief.between(ELECTION_US, 5 * ELECTION_US);
        self.plan(in_us, SimEvent::Replace { at });
    }

    /// Requests the removal of a permanently lost voter. Returns whether there is one.
    pub(super) fn remove_the_lost(&mut self) -> bool {
        let configuration = self.configuration();
        let lost = |id: &&NodeId| self.machine_of(**id).is_none_or(|at| !self.machines[at].is_used);
        let Some(&id) = configuration.voters.iter().find(lost) else { return false };
        if let Some(leader) = self.newest_leader().filter(|_| !self.a_change_is_under_way()) {
            let changes = vec![MemberChange::Remove { member: id.to_string() }];
            self.ask_to_change_through(leader, changes, Vec::new());
        }
        true
    }
}
