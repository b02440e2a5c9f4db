//! Expires old tombstones. The state machine has no clock, so the leader proposes an entry to compact them.
//!
//! Every node periodically samples its store's revision. A new leader can therefore determine the age of each tombstone
//! that was created since its own process started.

use std::collections::VecDeque;

use lograft_kv::{Command, Store};
use lograft_types::Revision;

/// The number of revision samples per tombstone retention period.
const SAMPLES: u64 = 64;

/// Samples of the store's revision over time.
#[derive(Debug, Default)]
pub(crate) struct TombstoneExpiry {
    /// The time in milliseconds and the revision of each sample, oldest first.
    samples: VecDeque<(u64, Revision)>,
    next_ms: u64,
}

impl TombstoneExpiry {
    /// Called every tick. Returns the command that compacts tombstones older than `age_ms`, if one is due. If the log
    /// rejects the command, it is retried at the next sample.
    pub(crate) fn tick(&mut self, now_ms: u64, age_ms: u64, store: &Store) -> Option<Command> {
        if !self.sample(now_ms, store.revision(), age_ms) {
            return None;
        }
        let through = self.expired_revision(now_ms, age_ms)?;
        store.has_tombstones_until(through).then_some(Command::CompactTombstones { through })
    }

    /// Samples the revision if a sample is due. Returns whether one was taken.
    fn sample(&mut self, now_ms: u64, revision: Revision, age_ms: u64) -> bool {
        let is_due = now_ms >= self.next_ms;
        if is_due {
            self.next_ms = now_ms + age_ms / SAMPLES;
            self.samples.push_back((now_ms, revision));
            // Of the samples past the retention period, only the newest is needed.
            while self.samples.get(1).is_some_and(|(sampled_ms, _)| sampled_ms + age_ms <= now_ms) {
                self.samples.pop_front();
            }
        }
        is_due
    }

    /// The newest sampled revision that is at least `age_ms` old.
    fn expired_revision(&self, now_ms: u64, age_ms: u64) -> Option<Revision> {
        self.samples
            .front()
            .filter(|(sampled_ms, _)| sampled_ms + age_ms <= now_ms)
            .map(|(_, revision)| *revision)
    }
}
