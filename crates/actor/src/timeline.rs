//! When the batches of a leader reached each stage, for the metrics and for requests that took long.

use std::collections::VecDeque;
use std::sync::Arc;
use std::time::Duration;

use lograft_types::LogIndex;
use tokio::time::Instant;

use crate::metrics::{Metrics, Stage};
use crate::traces::Trace;

/// More batches are never under way: a turn makes one, and the oldest are applied first.
const MAX_BATCHES: usize = 4096;

/// The writes of one turn.
#[derive(Clone, Debug)]
pub struct Batch {
    turn: u64,
    last: LogIndex,
    pub(super) left_at: Instant,
    /// How long it took to get durable on a majority.
    pub majority: Duration,
    /// The member whose acknowledgement completed the majority.
    pub(crate) completed_by: Arc<str>,
}

impl Batch {
    /// Adds the stages of one of its writes to a trace.
    pub(super) fn add_to(&self, trace: &Trace, sent_at: Instant, answered_at: Instant) {
        let committed_at = self.left_at + self.majority;
        trace.add("before", sent_at, self.left_at, None);
        trace.add("majority", self.left_at, committed_at, Some(&self.completed_by));
        trace.add("apply", committed_at, answered_at, None);
    }
}

/// The batches of a leader. See the [module](self).
#[derive(Debug)]
pub(super) struct Timeline {
    metrics: Arc<Metrics>,
    under_way: VecDeque<Batch>,
    /// Those that were committed in the present turn.
    committed: Vec<Batch>,
}

impl Timeline {
    pub(super) fn new(metrics: Arc<Metrics>) -> Self {
        Self { metrics, under_way: VecDeque::new(), committed: Vec::new() }
    }

    /// A batch leaves for the log and the peers.
    pub(super) fn record_sent(&mut self, turn: u64, last: LogIndex, left_at: Instant) {
        if self.under_way.len() == MAX_BATCHES {
            self.under_way.pop_front();
        }
        let completed_by = Arc::from("");
        self.under_way.push_back(Batch { turn, last, left_at, majority: Duration::ZERO, completed_by });
    }

    /// In a turn from `began` to `now`, everything up to `commit` was committed, by the response of this member, and
    /// applied.
    pub(super) fn committed(&mut self, commit: LogIndex, by: &str, began: Instant, now: Instant) {
        self.committed.clear();
        while let Some(mut batch) = self.under_way.pop_front_if(|batch| batch.last <= commit) {
            batch.majority = began.saturating_duration_since(batch.left_at);
            batch.completed_by = by.into();
            self.metrics.observe_stage(Stage::Majority, batch.majority);
            self.metrics.observe_stage(Stage::Apply, now - began);
            self.committed.push(batch);
        }
    }

    /// The batch of a write that was taken in this turn and is answered now.
    pub(super) fn batch_for_turn(&self, turn: u64) -> Option<&Batch> {
        self.committed.iter().find(|batch| batch.turn >= turn)
    }

    /// This node does not lead.
    pub(super) fn clear(&mut self) {
        self.under_way.clear();
        self.committed.clear();
    }
}
