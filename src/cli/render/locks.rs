//! Renders the list of locks.

use serde::Serialize;
use serde_json::json;

use super::lease::seconds;
use super::{Format, cell, line, table, value_cell, visible};

/// The candidates of a lock or election.
#[derive(Debug, Serialize)]
pub(in super::super) struct Queue {
    pub(in super::super) name: String,
    /// The first of `holders`, which is the only one unless the lock is a semaphore.
    pub(in super::super) holder: Candidate,
    pub(in super::super) holders: Vec<Candidate>,
    /// The waiters, in the order in which they get the lock.
    pub(in super::super) waiters: Vec<Candidate>,
}

/// The holder of a lock, or a waiter.
#[derive(Clone, Debug, Serialize)]
pub(in super::super) struct Candidate {
    pub(in super::super) key: String,
    /// The value that a candidate of an election publishes.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(in super::super) value: String,
    pub(in super::super) create_revision: u64,
    /// The lease ID, as text like all IDs in JSON.
    pub(in super::super) lease: String,
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(in super::super) lease_name: String,
    /// The user that owns the lease.
    #[serde(skip_serializing_if = "String::is_empty")]
    pub(in super::super) owner: String,
    /// The time since the candidate joined the queue, if known.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub(in super::super) age_s: Option<u64>,
}

/// Renders each lock with its holders and waiters.
pub(in super::super) fn locks(format: Format, queues: &[Queue]) -> String {
    let candidates = queues.iter().flat_map(|queue| {
        // Every holder has the position 0.
        let holders = queue.holders.iter().map(|holder| (0, holder));
        holders
            .chain((1..).zip(&queue.waiters))
            .map(|(position, candidate)| (queue.name.as_str(), position, candidate))
    });
    match format {
        Format::Json => line(&json!({"locks": queues})),
        Format::Simple => {
            let lines = candidates.map(|(name, position, candidate)| match position {
                0 => format!("{}: held by {}\n", visible(name, ""), candidate.summary(name)),
                _ => format!("  waiter {position}: {}\n", candidate.summary(name)),
            });
            lines.collect()
        }
        Format::Table => {
            let rows = candidates.map(|(name, position, candidate)| {
                [
                    visible(name, ""),
                    if position == 0 { "holder".to_owned() } else { format!("waiter {position}") },
                    candidate.lease.clone(),
                    candidate.client(name),
                    cell(candidate.owner.as_bytes()),
                    candidate.age_s.map(seconds).unwrap_or_default(),
                    value_cell(candidate.value.as_bytes()),
                ]
            });
            table(&["LOCK", "STATE", "LEASE", "CLIENT", "OWNER", "AGE", "VALUE"], rows)
        }
    }
}

impl Candidate {
    /// The lease's name, without the name of the lock that Lograft's clients put before their process ID and host.
    fn client(&self, lock: &str) -> String {
        visible(self.lease_name.strip_prefix(&format!("{lock}, ")).unwrap_or(&self.lease_name), "")
    }

    fn summary(&self, lock: &str) -> String {
        let known = [
            Some(self.client(lock)).filter(|client| !client.is_empty()),
            Some(format!("lease {}", self.lease)),
            (!self.owner.is_empty()).then(|| format!("user {}", cell(self.owner.as_bytes()))),
            self.age_s.map(|age_s| format!("age {}", seconds(age_s))),
            (!self.value.is_empty()).then(|| format!("value {}", value_cell(self.value.as_bytes()))),
        ];
        known.into_iter().flatten().collect::<Vec<_>>().join(", ")
    }
}
