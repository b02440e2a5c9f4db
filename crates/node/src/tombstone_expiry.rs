//! Ends the memory of old deletions. The state machine has no clock, so the leader proposes an entry for that.
//!
//! Every node notes now and then which revision its map has reached. So a new leader knows how old a deletion is, as far
//! back as its process has run.

use std::collections::VecDeque;

use lograft_kv::{Command, Store};
use lograft_types::Revision;

/// How many notes a node makes until deletions are old enough.
const SAMPLES: u64 = 64;

/// When the map was at which revision.
#[derive(Debug, Default)]
pub(crate) struct TombstoneExpiry {
    /// The time of each note in milliseconds, and the revision; oldest first.
    samples: VecDeque<(u64, Revision)>,
    next_ms: u64,
}

impl TombstoneExpiry {
    /// A tick has passed. Returns the command that forgets the deletions of this age, if one is due. If the log does not
    /// take it, the next note tries again.
    pub(crate) fn tick(&mut self, now_ms: u64, age_ms: u64, store: &Store) -> Option<Command> {
        if !self.sample(now_ms, store.revision(), age_ms) {
            return None;
        }
        let through = self.expired_revision(now_ms, age_ms)?;
        store.has_tombstones_until(through).then_some(Command::CompactTombstones { through })
    }

    /// Makes a note if one is due. Returns whether it was.
    fn sample(&mut self, now_ms: u64, revision: Revision, age_ms: u64) -> bool {
        let is_due = now_ms >= self.next_ms;
        if is_due {
            self.next_ms = now_ms + age_ms / SAMPLES;
            self.samples.push_back((now_ms, revision));
            // Of those that are old enough, the last one says all.
            while self.samples.get(1).is_some_and(|(sampled_ms, _)| sampled_ms + age_ms <= now_ms) {
                self.samples.pop_front();
            }
        }
        is_due
    }

    /// The last revision that is at least this old.
    fn expired_revision(&self, now_ms: u64, age_ms: u64) -> Option<Revision> {
        self.samples
            .front()
            .filter(|(sampled_ms, _)| sampled_ms + age_ms <= now_ms)
            .map(|(_, revision)| *revision)
    }
}
