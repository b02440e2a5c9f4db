//! Simulated holders of leases: who relies on a lease, and until when.
//!
//! A holder relies on its lease for its time to live after it sent the last request that was answered, as its own clock
//! measures that. The clocks run at different speeds. A leader must never end a lease before.

use std::collections::BTreeMap;

use bytes::Bytes;
use lograft_kv::{Attachment, Command, Effect, Op, Txn};
use lograft_node::{ClientRequest, ClientResponse, ClientToken, RequestError, ResponseBody};
use lograft_types::LeaseId;

use super::scenario::{ELECTION_US, Scenario};
use super::{Violation, ensure};
use lograft_fuzzing::chance::Chance;

/// How many there are.
const HOLDERS: u64 = 3;

/// Each uses this many ids in turn, so that an id comes again soon.
const IDS: u64 = 2;

/// The longest time to live. Leases end soon after the faults.
pub(super) const MAX_TTL_MS: u64 = 6 * ELECTION_US / 1000;

#[derive(Debug)]
pub(super) struct Holders {
    chance: Chance,
    keys: u64,
    all: Vec<Holder>,
    asked: BTreeMap<ClientToken, Asked>,
}

#[derive(Debug)]
struct Holder {
    /// For how many microseconds of the simulation its clock takes to show a millisecond.
    ms_us: u64,
    lease: LeaseId,
    ttl_ms: u64,
    /// It relies on its lease until then. 0: it has none.
    until_us: u64,
    /// Goes up with each lease: responses to earlier requests do not count.
    epoch: u64,
}

/// A request for a lease's time that was not answered yet.
#[derive(Debug)]
struct Asked {
    who: usize,
    epoch: u64,
    sent_us: u64,
}

impl Holders {
    pub(super) fn new(scenario: &Scenario) -> Self {
        let mut chance = Chance::new(scenario.seed, 13);
        let drift_us = 10 * scenario.clock_drift_percent.min(50);
        let holder = |_| Holder {
            ms_us: chance.between(1000 - drift_us, 1000 + drift_us),
            lease: LeaseId::NONE,
            ttl_ms: 0,
            until_us: 0,
            epoch: 0,
        };
        let all = (0..HOLDERS).map(holder).collect();
        Self { chance, keys: scenario.keys, all, asked: BTreeMap::new() }
    }

    /// By how much a leader must assume that clocks differ.
    pub(super) fn clock_drift_percent(scenario: &Scenario) -> u64 {
        let drift = scenario.clock_drift_percent.min(50);
        (200 * drift).div_ceil(100 - drift).max(1)
    }

    /// What one of them asks now, if anything.
    pub(super) fn draw(&mut self, token: ClientToken, now_us: u64) -> Option<ClientRequest> {
        if self.chance.percent(60) {
            return None;
        }
        let who = self.chance.index(self.all.len());
        let holder = &mut self.all[who];
        if now_us >= holder.until_us {
            // Its lease may still be there: then the id is not free yet.
            if !self.chance.percent(30) {
                return None;
            }
            holder.epoch += 1;
            let id = 1 + who as u64 + HOLDERS * self.chance.below(IDS);
            (holder.lease, holder.ttl_ms) = (LeaseId::new(id), self.chance.between(30, MAX_TTL_MS));
            self.asked.insert(token, Asked { who, epoch: holder.epoch, sent_us: now_us });
            let (lease, ttl_ms) = (holder.lease, holder.ttl_ms);
            return Some(ClientRequest::Write(Command::Grant { lease, ttl_ms, label: None }));
        }
        let lease = holder.lease;
        let key = Bytes::from(format!("k{}", self.chance.below(self.keys)));
        let set = |attachment| Op::Set {
            key,
            value: Some(Bytes::from(format!("v{}", token.0))),
            lease: attachment,
            prev_kv: true,
        };
        let fenced = |op| {
            let txn = Txn { if_lease: Some(lease), success: vec![op], ..Txn::default() };
            Some(ClientRequest::Write(Command::Txn(txn)))
        };
        match self.chance.below(100) {
            0..8 => fenced(set(Attachment::To(lease))),
            8..16 => fenced(set(Attachment::None)),
            16..20 => {
                // From here on it relies on nothing.
                holder.until_us = 0;
                Some(ClientRequest::Write(Command::Revoke { lease, granted: None }))
            }
            20..25 => Some(ClientRequest::Lease { lease, keeps_alive: false }),
            25..30 => {
                // It dies. Nobody ends its lease but the leader.
                holder.until_us = 0;
                None
            }
            _ => {
                self.asked.insert(token, Asked { who, epoch: holder.epoch, sent_us: now_us });
                Some(ClientRequest::Lease { lease, keeps_alive: true })
            }
        }
    }

    /// A response has arrived.
    pub(super) fn answered(&mut self, token: ClientToken, result: &Result<ClientResponse, RequestError>) {
        let Some(Asked { who, epoch, sent_us }) = self.asked.remove(&token) else { return };
        let holder = &mut self.all[who];
        let Ok(answer) = result else { return };
        let ttl_ms = match &answer.body {
            _ if epoch != holder.epoch => return,
            ResponseBody::Applied(outcome) if matches!(outcome.effect, Effect::Granted { .. }) => {
                holder.ttl_ms
            }
            ResponseBody::Lease(Some(time)) if holder.until_us > 0 => time.left_ms,
            // It has ended, or the id was not free.
            _ => {
                holder.until_us = 0;
                return;
            }
        };
        holder.until_us = holder.until_us.max(sent_us + ttl_ms * holder.ms_us);
    }

    /// A leader has ended a lease because its time was over.
    pub(super) fn ended(&self, lease: LeaseId, now_us: u64) -> Result<(), Violation> {
        for (who, holder) in self.all.iter().enumerate() {
            ensure!(
                holder.lease != lease || holder.until_us <= now_us,
                "lease {lease} was ended, but holder {who} relies on it until {}",
                holder.until_us
            );
        }
        Ok(())
    }
}
