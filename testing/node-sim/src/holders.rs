//! Simulated lease holders: tracks which client relies on which lease, and until when.
//!
//! A holder relies on its lease for one TTL after sending its last successful grant or keep-alive, measured on its own
//! clock. Clocks run at different speeds. A leader must never expire a lease earlier.

use std::collections::BTreeMap;

use bytes::Bytes;
use lograft_kv::{Attachment, Command, Effect, Op, Txn};
use lograft_node::{ClientRequest, ClientResponse, ClientToken, LeaseAction, RequestError, ResponseBody};
use lograft_types::LeaseId;

use super::clients::key_of;
use super::scenario::{ELECTION_US, Scenario};
use super::{Violation, ensure};
use lograft_fuzz_helpers::chance::Chance;

/// The number of lease holders.
const HOLDERS: u64 = 3;

/// The number of lease ids per holder. It is small so that ids are reused soon.
const IDS: u64 = 2;

/// The maximum lease TTL. It is short so that leases expire soon after the faults stop.
pub(super) const MAX_TTL_MS: u64 = 6 * ELECTION_US / 1000;

#[derive(Debug)]
pub(super) struct Holders {
    chance: Chance,
    keys: u64,
    all: Vec<Holder>,
    asked: BTreeMap<ClientToken, Asked>,
    /// When a client last revoked a lease with each id.
    revoked_us: BTreeMap<LeaseId, u64>,
}

#[derive(Debug)]
struct Holder {
    /// Simulated microseconds per millisecond of this holder's clock.
    ms_us: u64,
    lease: LeaseId,
    ttl_ms: u64,
    /// The time until which the holder relies on its lease; 0 if it has none.
    until_us: u64,
    /// When the holder sent the grant or keep-alive from which it counts `until_us`.
    since_us: u64,
    /// Incremented for each new lease, so that responses about earlier leases are ignored.
    epoch: u64,
}

/// A pending grant or keep-alive request.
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
            since_us: 0,
            epoch: 0,
        };
        let all = (0..HOLDERS).map(holder).collect();
        Self { chance, keys: scenario.keys, all, asked: BTreeMap::new(), revoked_us: BTreeMap::new() }
    }

    /// The maximum relative clock drift, in percent, that a leader must allow for.
    pub(super) fn clock_drift_percent(scenario: &Scenario) -> u64 {
        let drift = scenario.clock_drift_percent.min(50);
        (200 * drift).div_ceil(100 - drift).max(1)
    }

    /// Generates the next request of a random holder, if it sends one now.
    pub(super) fn draw(&mut self, token: ClientToken, now_us: u64) -> Option<ClientRequest> {
        if self.chance.percent(60) {
            return None;
        }
        let who = self.chance.index(self.all.len());
        let holder = &mut self.all[who];
        if now_us >= holder.until_us {
            // The holder's old lease may still exist, in which case its id is not free yet.
            if !self.chance.percent(30) {
                return None;
            }
            holder.epoch += 1;
            let id = 1 + who as u64 + HOLDERS * self.chance.below(IDS);
            holder.lease = LeaseId::new(id);
            holder.ttl_ms = self.chance.between(30, MAX_TTL_MS);
            self.asked.insert(token, Asked { who, epoch: holder.epoch, sent_us: now_us });
            let lease = holder.lease;
            let ttl_ms = holder.ttl_ms;
            return Some(ClientRequest::Write(Command::Grant { lease, ttl_ms, label: None }));
        }
        let lease = holder.lease;
        let key = key_of(self.chance.below(self.keys));
        let set = |attachment| Op::Set {
            key,
            value: Some(Bytes::from(format!("v{}", token.0))),
            lease: attachment,
            value_type: None,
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
                // The holder stops relying on the lease as soon as it sends the revocation.
                holder.until_us = 0;
                Some(ClientRequest::Write(Command::Revoke { lease, granted: None }))
            }
            20..25 => Some(ClientRequest::Lease { lease, action: LeaseAction::Query }),
            25..30 => {
                // The holder crashes, so the leader must expire its lease.
                holder.until_us = 0;
                None
            }
            _ => {
                self.asked.insert(token, Asked { who, epoch: holder.epoch, sent_us: now_us });
                Some(ClientRequest::Lease { lease, action: LeaseAction::Renew })
            }
        }
    }

    /// Updates a holder's deadline from the response to its grant or keep-alive.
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
            // The lease has expired, or its id was still in use.
            _ => {
                holder.until_us = 0;
                return;
            }
        };
        let until_us = sent_us + ttl_ms * holder.ms_us;
        if until_us > holder.until_us {
            holder.since_us = sent_us;
            holder.until_us = until_us;
        }
    }

    /// Records that a client has revoked a lease. Its holder may not know that, and continues to use the id.
    pub(super) fn revoked(&mut self, lease: LeaseId, now_us: u64) {
        self.revoked_us.insert(lease, now_us);
    }

    /// Checks that no holder still relies on a lease that a leader has expired.
    pub(super) fn expired(&self, lease: LeaseId, now_us: u64) -> Result<(), Violation> {
        for (who, holder) in self.all.iter().enumerate() {
            // After a revocation, a delayed grant can reuse the id with a shorter TTL. That is another lease.
            if self.revoked_us.get(&lease).is_some_and(|revoked_us| *revoked_us >= holder.since_us) {
                continue;
            }
            ensure!(
                holder.lease != lease || holder.until_us <= now_us,
                "lease {lease} expired, but holder {who} relies on it until {}",
                holder.until_us
            );
        }
        Ok(())
    }
}
