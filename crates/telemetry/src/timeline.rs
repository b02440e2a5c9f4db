//! Records when a leader's write batches reach each stage, for metrics and the slow-request log.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use lograft_types::LogIndex;
use tokio::time::Instant;

use crate::metrics::{Metrics, Stage};
use crate::traces::Trace;

/// The maximum number of uncommitted write batches whose timings are tracked. Beyond it, the oldest is discarded.
const MAX_BATCHES: usize = 4096;

/// The timings of the writes that the leader appended in one iteration of the actor's event loop.
#[derive(Clone, Debug)]
pub struct Batch {
    turn: u64,
    last: LogIndex,
    /// When the batch was sent to the log and the peers.
    pub left_at: Instant,
    /// How long the batch took to become durable on a majority.
    pub majority: Duration,
    /// The member whose acknowledgement completed the majority.
    pub completed_by: Arc<str>,
}

impl Batch {
    /// Adds spans for the stages of one write in this batch to `trace`.
    pub fn add_to(&self, trace: &Trace, sent_at: Instant, answered_at: Instant) {
        let committed_at = self.left_at + self.majority;
        trace.add("before", sent_at, self.left_at, None);
        trace.add("majority", self.left_at, committed_at, Some(&self.completed_by));
        trace.add("apply", committed_at, answered_at, None);
    }
}

/// The stage timings of a leader's write batches. See the [module](self).
#[derive(Debug)]
pub struct Timeline {
    metrics: Arc<Metrics>,
    under_way: VecDeque<Batch>,
    /// The batches committed in the current iteration of the actor's event loop.
    committed: Vec<Batch>,
}

impl Timeline {
    /// Reports the stages to `metrics`.
    pub fn new(metrics: Arc<Metrics>) -> Self {
        Self { metrics, under_way: VecDeque::new(), committed: Vec::new() }
    }

    /// Records that a batch was sent to the log and the peers.
    pub fn record_sent(&mut self, turn: u64, last: LogIndex, left_at: Instant) {
        if self.under_way.len() == MAX_BATCHES {
            self.under_way.pop_front();
        }
        let completed_by = Arc::from("");
        self.under_way.push_back(Batch { turn, last, left_at, majority: Duration::ZERO, completed_by });
    }

    /// Records that all entries up to `commit` were committed at `began` and applied by `now`. `by` is the member whose
    /// acknowledgement completed the majority.
    pub fn committed(&mut self, commit: LogIndex, by: &str, began: Instant, now: Instant) {
        self.committed.clear();
        while let Some(mut batch) = self.under_way.pop_front_if(|batch| batch.last <= commit) {
            batch.majority = began.saturating_duration_since(batch.left_at);
            batch.completed_by = by.into();
            self.metrics.observe_stage(Stage::Majority, batch.majority);
            self.metrics.observe_stage(Stage::Apply, now - began);
            self.committed.push(batch);
        }
    }

    /// Finds the batch of a write that has just been committed. `turn` is the number of the event loop iteration in
    /// which the actor received the write.
    pub fn batch_for_turn(&self, turn: u64) -> Option<&Batch> {
        self.committed.iter().find(|batch| batch.turn >= turn)
    }

    /// Discards all batches. Called when this node is not the leader.
    pub fn clear(&mut self) {
        self.under_way.clear();
        self.committed.clear();
    }
}
