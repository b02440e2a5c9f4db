//! Liveness of leases: once the faults are over, every lease without a holder expires within a bound.

use lograft_kv::Command;
use lograft_node::{ClientRequest, ClientToken};
use lograft_types::LeaseId;

use super::faults::Crash;
use super::settle::SETTLE_TIMEOUTS;
use super::{LONG_TIMEOUT_MS, World};
use crate::holders::{Holders, MAX_TTL_MS};
use crate::scenario::ELECTION_US;
use crate::{Violation, ensure};

/// For how long each leader serves before it is deposed.
const SHORT_TERM_US: u64 = 2 * ELECTION_US;

/// The TTL of the abandoned lease, in short terms. No leader serves for half of it.
const TTL_TERMS: u64 = 4;

impl World<'_> {
    /// Checks that all leases expire. No holder sends keep-alives any more.
    pub(super) fn outlive_leases(&mut self) -> Result<(), Violation> {
        let until_us = self.now_us + self.longest_lease_us(MAX_TTL_MS * 1000) + 2 * ELECTION_US;
        while !self.checks.model.leases().is_empty() {
            let leases = self.checks.model.leases();
            ensure!(self.now_us < until_us, "leases did not expire: {leases:?}");
            self.step()?;
        }
        self.wait_until_settled()
    }

    /// Grants a lease that gets no keep-alive, and kills or freezes one leader after another. The lease must expire
    /// within a bounded number of terms, and not before its TTL. Requires a settled cluster without leases.
    pub(super) fn expire_a_lease_in_short_terms(&mut self) -> Result<(), Violation> {
        // In a slow cluster, a short term may commit nothing.
        if self.scenario.message_us + self.scenario.turn_us + self.scenario.append_us > SHORT_TERM_US / 10 {
            return Ok(());
        }
        // No holder uses this id. A holder's grant may still be on its way.
        let lease = LeaseId::new(1000);
        let ttl_us = TTL_TERMS * SHORT_TERM_US;
        let leader = self.wait_for_a_serving_leader()?;
        let token = ClientToken(self.number());
        let earliest_us = self.now_us + ttl_us;
        let grant = Command::Grant { lease, ttl_ms: ttl_us / 1000, label: None };
        self.send_client_request(leader, token, ClientRequest::Write(grant), LONG_TIMEOUT_MS);
        self.answer_all()?;
        // The first term does not count towards the TTL, and each later one counts at least half its length.
        let max_terms = 1 + self.longest_lease_us(ttl_us).div_ceil(SHORT_TERM_US / 2);
        for _ in 0..max_terms {
            let leader = self.wait_for_a_serving_leader()?;
            let until_us = self.now_us + SHORT_TERM_US;
            while self.now_us < until_us {
                if !self.checks.model.leases().contains_key(&lease) {
                    ensure!(self.now_us >= earliest_us, "lease {lease} expired before {earliest_us}");
                    return self.wait_until_settled();
                }
                self.step()?;
            }
            if self.mischief.percent(50) {
                self.crash(leader, Crash::Kill);
                self.start(leader)?;
            } else {
                self.note(|| format!("n{} is frozen", leader + 1));
                self.machines[leader].paused_until_us = self.now_us + 3 * ELECTION_US;
            }
        }
        Err(Violation::new(format!("lease {lease} has not expired after {max_terms} short terms")))
    }

    /// The longest time that leaders need to count down a TTL: a slow clock takes up to twice as long, plus the drift
    /// margin.
    fn longest_lease_us(&self, ttl_us: u64) -> u64 {
        ttl_us * 2 * (100 + Holders::clock_drift_percent(&self.scenario)) / 100
    }

    /// Runs until a leader that is not frozen has applied an entry of its own term, and returns its machine.
    fn wait_for_a_serving_leader(&mut self) -> Result<usize, Violation> {
        // A restarted node first replays its log, which takes long if it has no recent snapshot.
        let until_us = self.now_us + (SETTLE_TIMEOUTS + self.backlog() / 2) * ELECTION_US;
        loop {
            let serves = |at: &usize| {
                let machine = &self.machines[*at];
                let node = machine.node.as_ref().filter(|_| machine.paused_until_us <= self.now_us);
                node.is_some_and(|node| node.raft().term_at(node.applied()) == Ok(node.raft().term()))
            };
            if let Some(leader) = self.newest_leader().filter(serves) {
                return Ok(leader);
            }
            ensure!(self.now_us < until_us, "no leader has applied an entry of its term");
            self.step()?;
        }
    }
}
