//! Joining nodes. A node with a new data directory must ask a member whether it may join before it can start.
//!
//! No joining node bootstraps a cluster here: the initial members are bootstrapped before the run begins.

use lograft_node::{
    ClientRequest, ClientResponse, ClientToken, JoinVerdict, Joiner, RequestError, ResponseBody, check_join,
};
use lograft_types::{Identity, LogIndex, Member, MemberChange, Membership, NodeId, level};

use super::{SimEvent, World};
use crate::disk::Disk;
use crate::scenario::ELECTION_US;
use crate::{Violation, ensure};

/// How long a member waits for the cluster to pin a new data directory, in milliseconds.
const PIN_TIMEOUT_MS: u64 = 1_000;

impl World<'_> {
    /// Gives a machine that is off an empty disk, and starts it. Keeps the old disk for the checks, because
    /// its node's acknowledgements still count.
    pub(super) fn renew(&mut self, at: usize) {
        let number = self.number();
        let incarnation = self.mischief.seed() | 1;
        self.note(|| format!("n{} has an empty disk of incarnation {incarnation}", at + 1));
        let machine = &mut self.machines[at];
        let identity = Identity { cluster: machine.identity.cluster, node: NodeId::new(u64::MAX - number) };
        let before = std::mem::replace(&mut machine.identity, identity);
        let disk = Disk::new(identity, Vec::new(), &self.scenario);
        self.buried.push((before.node, std::mem::replace(&mut machine.disk, disk)));
        machine.incarnation = incarnation;
        machine.added_index = LogIndex::ZERO;
        machine.generation += 1;
        machine.disk_is_full = false;
        machine.recorded_peers = None;
        (machine.repairing, machine.incidents) = Default::default();
        machine.is_used = true;
        machine.is_new = true;
        let in_us = self.mischief.below(self.scenario.downtime_us);
        self.plan(in_us, SimEvent::AskToJoin { at, incarnation });
    }

    fn asks(&self, at: usize, incarnation: u64) -> bool {
        let machine = &self.machines[at];
        machine.is_used && machine.is_new && machine.incarnation == incarnation
    }

    /// Sends the join request of a new data directory to a member, and schedules a retry.
    pub(super) fn ask_to_join(&mut self, at: usize, incarnation: u64) {
        if !self.asks(at, incarnation) {
            return;
        }
        let again_us = self.timing.between(ELECTION_US / 4, ELECTION_US);
        self.plan(again_us, SimEvent::AskToJoin { at, incarnation });
        let others = (0..self.machines.len()).filter(|&other| other != at && !self.is_partitioned(at, other));
        let others: Vec<_> = others.filter(|&other| self.machines[other].node.is_some()).collect();
        let asked = if others.is_empty() { None } else { Some(self.timing.pick(&others)) };
        // Once the faults are over, ask the leader, whose membership is up to date.
        let asked = if self.faults_are_on { asked } else { self.newest_leader() };
        let Some((asked, node)) = asked.and_then(|asked| Some((asked, self.machines[asked].node.as_ref()?)))
        else {
            return;
        };
        let name = self.machines[at].name.clone();
        let cluster = self.machines[at].identity.cluster;
        let committed = node.committed_members().clone();
        let verdict = check_join(
            cluster,
            &committed,
            Joiner { name: &name, peer_url: "", incarnation, bootstrap_cluster: None },
        );
        self.note(|| format!("n{} asks n{} to join: {verdict:?}", at + 1, asked + 1));
        match verdict {
            JoinVerdict::Known => self.admit(at, incarnation, committed),
            JoinVerdict::Awaited => {
                let token = ClientToken(self.number());
                let pin = MemberChange::Pin { name, incarnation, feature_level: level::CURRENT };
                self.checks.change_asked(std::slice::from_ref(&pin));
                self.send_client_request(
                    asked,
                    token,
                    ClientRequest::ChangeMembers(vec![pin]),
                    PIN_TIMEOUT_MS,
                );
                self.pins.insert(token, (at, incarnation));
            }
            // The rejected process exits. An operator may start it again.
            JoinVerdict::Refused(_) => {
                self.machines[at].is_used = self.faults_are_on && self.mischief.percent(70);
            }
            JoinVerdict::MayBootstrap => unreachable!("the joining node has no cluster to bootstrap"),
        }
    }

    /// Handles the response to a request to pin a new data directory.
    pub(super) fn pinned(
        &mut self,
        (at, incarnation): (usize, u64),
        result: &Result<ClientResponse, RequestError>,
    ) {
        if let Ok(ClientResponse { body: ResponseBody::Members(membership), .. }) = result {
            self.admit(at, incarnation, membership.clone());
        }
    }

    fn admit(&mut self, at: usize, incarnation: u64, membership: Membership) {
        let in_us = self.timing.below(5_000);
        self.plan(in_us, SimEvent::Join { at, incarnation, membership });
    }

    /// Gives a new data directory its member identity and starts the node.
    pub(super) fn join(
        &mut self,
        at: usize,
        incarnation: u64,
        membership: &Membership,
    ) -> Result<(), Violation> {
        let named = membership.find(&self.machines[at].name);
        let Some(member) = named.filter(|member| member.incarnation == incarnation) else { return Ok(()) };
        if !self.asks(at, incarnation) {
            return Ok(());
        }
        let held = self.machine_of(member.id).is_some() || self.buried.iter().any(|(id, _)| *id == member.id);
        ensure!(!held, "n{} joins as {}, an id that another data directory has used", at + 1, member.id);
        self.note(|| format!("n{} joins as {}, added by {}", at + 1, member.id, member.added_index));
        let voters = membership.members.iter().filter(|other| membership.voters.contains(&other.id));
        let first = voters.filter(|voter| voter.id != member.id).map(|voter| Member {
            id: voter.id,
            name: voter.name.clone(),
            peer_urls: voter.peer_urls.clone(),
        });
        let first = first.collect();
        let machine = &mut self.machines[at];
        machine.identity = Identity { cluster: machine.identity.cluster, node: member.id };
        machine.disk = Disk::new(machine.identity, first, &self.scenario);
        machine.added_index = member.added_index;
        machine.is_new = false;
        self.start(at)
    }
}
