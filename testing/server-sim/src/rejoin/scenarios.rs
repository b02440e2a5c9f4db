//! Scenarios with a known outcome. Each begins with a complete cluster, and no other fault is injected.

use std::time::Duration;

use lograft_client::v1;
use lograft_node::RoleName;

use super::{MAX_REJOINS, Rejoin};
use crate::cluster::End;
use crate::identity::removal;
use crate::{RECOVERY, Violation, require, sleep_ms};

/// A little less than the time for which a member must be silent before it is replaced.
const MIN_SILENCE: Duration = Duration::from_secs(4);
/// More than the longest backoff of a handover, plus the time for which `move-leader` overrides the priorities.
const HANDOVER_TIMEOUT: Duration = Duration::from_secs(420);
/// More than the time after which a leader hands over to a better voter.
const STABLE_TIME: Duration = Duration::from_secs(12);

impl Rejoin<'_> {
    /// Plays one scenario. A node that ends up outside the cluster is dropped from its nodes.
    pub(super) fn play_scenario(&mut self) -> Result<(), Violation> {
        // Dead connections and retried handovers outlast the faults.
        self.run_for(self.replacement_time())?;
        let mut nodes = self.roster.nodes();
        nodes.retain(|node| self.rejoins(*node) < MAX_REJOINS);
        require!(!nodes.is_empty(), "there were more rejoins than lost disks: {:?}", self.roster);
        let node = self.chance.pick(&nodes);
        if self.cluster.tls.is_some() && self.chance.percent(30) {
            return self.use_wrong_certificate(node);
        }
        match self.chance.below(7) {
            0 => self.wipe_repeatedly(node),
            1 => self.remove_member(node),
            2 => self.run_namesake_of_stopped_member(node),
            3 => self.run_copy_of_running_member(node),
            4 => self.run_copy_of_stopped_leader(),
            _ => self.lose_best_voter(),
        }
    }

    fn rejoins(&self, node: usize) -> usize {
        self.roster.status(node).rejoin_times_ms.len()
    }

    fn check_not_replaced(&mut self, node: usize, duration: Duration, when: &str) -> Result<(), Violation> {
        let id = self.roster.status(node).id;
        self.run_for(duration)?;
        require!(self.roster.status(node).id == id, "{} was replaced {when}", self.cluster.nodes[node].name);
        Ok(())
    }

    fn wait_for_reason(&mut self, node: usize, phrase: &str) -> Result<(), Violation> {
        self.until(&format!("the leader reports {phrase:?}"), RECOVERY, |this| {
            this.roster.status(node).rejoin_waits_for.as_ref().is_some_and(|reason| reason.contains(phrase))
        })
    }

    /// An empty node with another member's certificate replaces no member. With its own, it rejoins.
    fn use_wrong_certificate(&mut self, node: usize) -> Result<(), Violation> {
        let own_flags = self.cluster.nodes[node].flags.clone();
        let other = (node + 1) % self.cluster.nodes.len();
        for flag in ["peer-cert-file", "peer-key-file"] {
            let file = self.cluster.nodes[other].flags[flag].clone();
            self.cluster.nodes[node].flags.insert(flag, file);
        }
        self.wipe(node);
        self.cluster.start(node);
        self.check_not_replaced(node, self.replacement_time(), "by a node with a wrong certificate")?;

        self.cluster.kill(node, true);
        self.cluster.nodes[node].flags = own_flags;
        self.recover()
    }

    /// A member whose volume is never persistent rejoins a few times. Then it waits, and stays alive.
    fn wipe_repeatedly(&mut self, node: usize) -> Result<(), Violation> {
        for _ in self.rejoins(node)..MAX_REJOINS {
            self.wipe(node);
            self.cluster.start(node);
            self.check_not_replaced(node, MIN_SILENCE, "although it has only just fallen silent")?;
            self.recover()?;
        }
        self.wipe(node);
        self.cluster.nodes[node].last_end = None;
        self.cluster.start(node);
        self.check_not_replaced(node, self.replacement_time(), "too often")?;
        self.wait_for_reason(node, "times in the last hour")?;
        let end = &self.cluster.nodes[node].last_end;
        require!(end.is_none(), "a node that waits to rejoin has exited: {end:?}");
        self.drop_node(node);
        Ok(())
    }

    /// A member that an operator removes stays out, even at any stage of a rejoin, and with an empty disk afterwards.
    fn remove_member(&mut self, node: usize) -> Result<(), Violation> {
        if self.chance.percent(60) {
            self.wipe(node);
            self.cluster.start(node);
            let pause = Duration::from_millis(self.chance.below(8_000));
            self.run_for(pause)?;
        }
        let mut others = self.roster.nodes();
        others.remove(node);
        let client = self.cluster.client(&others);
        let change = v1::MemberChange { change: Some(removal(self.cluster, node)) };
        self.cluster.nodes[node].last_end = None;
        self.cluster.wait("the member is removed", async move {
            // The response to an earlier attempt may have been lost.
            while let Err(error) = client.member_change(vec![change.clone()]).await
                && !error.to_string().contains("is not a member")
            {
                sleep_ms(100).await;
            }
        })?;
        self.cluster.until("the removed member exits", |cluster| cluster.nodes[node].last_end.clone())?;

        self.wipe(node);
        self.cluster.nodes[node].last_end = None;
        self.cluster.start(node);
        let end =
            self.cluster.until("the empty node exits", |cluster| cluster.nodes[node].last_end.clone())?;
        require!(
            matches!(&end, End::Failed(why) if why.contains("member add")),
            "a removed member with an empty disk has ended with {end:?}"
        );
        self.cluster.run_for(self.replacement_time())?;
        let status = self.cluster.until("there is a leader", |cluster| cluster.status(cluster.leader()?))?;
        require!(status.members.len() == others.len(), "a removed member is back: {:?}", status.members);
        self.drop_node(node);
        Ok(())
    }

    fn drop_node(&mut self, node: usize) {
        self.cluster.kill(node, true);
        self.cluster.nodes.remove(node);
    }

    /// An empty node at another address does not replace a member, however long that is down.
    fn run_namesake_of_stopped_member(&mut self, node: usize) -> Result<(), Violation> {
        self.cluster.kill(node, self.chance.percent(50));
        self.start_namesake(node, None);
        self.run_for(self.replacement_time())?;
        self.wait_for_reason(node, "cannot reach")?;
        self.remove_namesake();
        self.recover()
    }

    /// A copy of a member's directory does not replace the member.
    fn run_copy_of_running_member(&mut self, node: usize) -> Result<(), Violation> {
        let copy = self.copy_directory(node);
        self.start_namesake(node, Some(&copy));
        self.run_for(self.replacement_time())?;
        self.remove_namesake();
        self.recover()
    }

    /// A copy with the longest log is not elected, even if the other running voters need it for a quorum.
    fn run_copy_of_stopped_leader(&mut self) -> Result<(), Violation> {
        let leader = self.cluster.until("there is a leader", |cluster| cluster.leader())?;
        let mut followers = self.roster.voters();
        followers.retain(|node| *node != leader);
        for &node in &followers[..followers.len() / 2] {
            self.cluster.kill(node, true);
        }
        self.cluster.kill(leader, true);
        let copy = self.copy_directory(leader);
        self.start_namesake(leader, Some(&copy));
        self.run_for(self.replacement_time())?;
        self.recover()?;
        self.remove_namesake();
        Ok(())
    }

    /// The best voter leads. The next best leads while that one is down, and until it has returned.
    fn lose_best_voter(&mut self) -> Result<(), Violation> {
        let leader = self.check_best_voter_leads()?;
        if self.chance.percent(50) {
            self.cluster.kill(leader, self.chance.percent(50));
            self.check_best_voter_leads()?;
            self.recover()?;
            self.check_best_voter_leads()?;
        }
        Ok(())
    }

    /// Checks that the leadership settles on a running voter of the highest priority, and returns its node.
    fn check_best_voter_leads(&mut self) -> Result<usize, Violation> {
        let running = self.roster.voters().into_iter().filter(|node| self.cluster.runs(*node));
        let best = running.map(|node| self.roster.status(node).priority).max();
        self.until("the best voter leads", HANDOVER_TIMEOUT, |this| {
            this.cluster.leader().map(|node| this.roster.status(node).priority) == best
        })?;
        let leader = self.cluster.leader().expect("the best voter leads");
        let term = self.cluster.status(leader).expect("a leader serves").header.term;

        self.run_for(STABLE_TIME)?;
        let status = self.cluster.status(leader);
        require!(
            status.is_some_and(|status| status.role == RoleName::Leader && status.header.term == term),
            "the best voter {} has not kept the leadership of term {term}",
            self.cluster.nodes[leader].name
        );
        Ok(leader)
    }
}
