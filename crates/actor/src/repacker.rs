//! Decides when the node [repacks](lograft_kv::Store::repack) its state, and paces the steps.
//!
//! The overhead of a process is its measured memory less the estimated size of its state. Repacking starts when the
//! overhead has grown by half of the memory that is still spare. So it is rare while there is space, becomes more
//! frequent towards the limit, and is not repeated for an overhead that it could not remove.
//!
//! A step cannot move what a reader shares. Under critical pressure, applying waits for the pass. That also holds back
//! new linearizable reads and lets watches catch up, so that overlapping readers cannot block the pass.

use std::time::Duration;

use lograft_admission::old_states::OldStates;
use lograft_kv::{RepackCursor, RepackPause};
use lograft_node::Node;
use lograft_node::space::budget::{Budget, Pressure};
use lograft_os::process;
use tokio::sync::oneshot;
use tokio::time::Instant;
use tracing::info;

use crate::TICK_MS;
use crate::change_feed::ChangeFeed;

/// What one step moves. It takes about a millisecond.
const STEP_BYTES: usize = 1 << 20;

/// The time between two steps, unless memory is short or an operator waits.
const STEP_INTERVAL: Duration = Duration::from_millis(TICK_MS);

/// How long applying waits for a pass that a clone blocks. Reads and watches release their clones sooner.
const BLOCKED_TIMEOUT: Duration = Duration::from_secs(2);

/// A smaller change of the overhead is noise.
const NOISE_BYTES: u64 = 2 << 20;

/// Another pass follows one that has freed this fraction of the memory: pages that are more than half full take two.
const REPEAT_DIVISOR: u64 = 32;

/// See the [module](self).
#[derive(Debug, Default)]
pub(crate) struct Repacker {
    /// The lowest overhead since the last pass.
    baseline_bytes: Option<u64>,
    pass: Option<Pass>,
    waiters: Vec<oneshot::Sender<()>>,
}

#[derive(Debug)]
struct Pass {
    cursor: RepackCursor,
    /// The overhead at the start.
    overhead_bytes: u64,
    next_step_at: Instant,
    /// Since when a clone has blocked every step under critical pressure.
    blocked_at: Option<Instant>,
}

impl Pass {
    fn paused(&mut self, pause: RepackPause, pressure: Pressure, now: Instant) {
        let is_blocked = pause == RepackPause::Shared && pressure >= Pressure::Critical;
        self.blocked_at = if is_blocked { self.blocked_at.or(Some(now)) } else { None };
        self.next_step_at = now + STEP_INTERVAL;
    }
}

impl Repacker {
    pub(crate) const fn is_running(&self) -> bool {
        self.pass.is_some()
    }

    /// Whether a node under critical pressure should apply nothing, because a pass will soon free memory.
    pub(crate) fn is_worth_awaiting(&self, now: Instant) -> bool {
        self.pass.as_ref().is_some_and(|pass| pass.blocked_at.is_none_or(|at| now < at + BLOCKED_TIMEOUT))
    }

    /// Starts repacking if a measurement calls for it.
    pub(crate) fn measured(&mut self, budget: Budget, used_bytes: u64, state_bytes: u64) {
        let overhead_bytes = used_bytes.saturating_sub(state_bytes);
        let baseline_bytes = self.baseline_bytes.unwrap_or(u64::MAX).min(overhead_bytes);
        self.baseline_bytes = Some(baseline_bytes);
        if overhead_bytes - baseline_bytes >= (budget.spare_bytes(used_bytes) / 2).max(NOISE_BYTES) {
            self.start(overhead_bytes);
        }
    }

    /// Starts repacking for an operator, and tells `done` when it has ended.
    pub(crate) fn request(&mut self, node: &Node, done: oneshot::Sender<()>) {
        self.waiters.retain(|waiter| !waiter.is_closed());
        self.waiters.push(done);
        self.start(overhead_bytes(node, process::anonymous_bytes()));
    }

    fn start(&mut self, overhead_bytes: u64) {
        self.pass.get_or_insert_with(|| Pass {
            cursor: RepackCursor::default(),
            overhead_bytes,
            next_step_at: Instant::now(),
            blocked_at: None,
        });
    }

    /// Runs a step, if one is due. Returns whether the next one should follow without waiting for a tick.
    pub(crate) fn step(&mut self, node: &mut Node, feed: &ChangeFeed, old_states: &OldStates) -> bool {
        let Some(pass) = &mut self.pass else { return false };
        let now = Instant::now();
        let is_urgent =
            node.memory_pressure() > Pressure::None || self.waiters.iter().any(|waiter| !waiter.is_closed());
        // While a backup shares the values, the pass would skip them.
        if (now < pass.next_step_at && !is_urgent) || old_states.is_pinned() {
            return false;
        }

        match feed.without_store(node, |node| node.repack(&mut pass.cursor, STEP_BYTES)) {
            Err(pause) => {
                pass.paused(pause, node.memory_pressure(), now);
                is_urgent && pause == RepackPause::StepDone
            }
            Ok(()) => {
                process::release_all_free_memory();
                let used_bytes = process::anonymous_bytes();
                self.finish(used_bytes, overhead_bytes(node, used_bytes));
                is_urgent
            }
        }
    }

    fn finish(&mut self, used_bytes: u64, overhead_bytes: u64) {
        let freed_bytes =
            self.pass.take().map_or(0, |pass| pass.overhead_bytes.saturating_sub(overhead_bytes));
        self.baseline_bytes = Some(overhead_bytes);
        if freed_bytes >= (used_bytes / REPEAT_DIVISOR).max(NOISE_BYTES) {
            info!(freed_bytes, used_bytes, "repacked the state in memory");
            return self.start(overhead_bytes);
        }
        for waiter in self.waiters.drain(..) {
            // Ignore the error: the caller may have stopped waiting.
            let _ = waiter.send(());
        }
    }
}

fn overhead_bytes(node: &Node, used_bytes: u64) -> u64 {
    used_bytes.saturating_sub(node.store().memory().total_bytes())
}

#[cfg(test)]
mod tests {
    use super::*;

    fn runs_after(repacker: &mut Repacker, used_mib: u64, state_mib: u64) -> bool {
        let budget = Budget { limit_bytes: 256 << 20, ..Budget::default() };
        repacker.measured(budget, used_mib << 20, state_mib << 20);
        repacker.is_running()
    }

    #[test]
    fn the_same_overhead_starts_a_pass_only_once_memory_gets_scarce() {
        let mut repacker = Repacker::default();
        assert!(!runs_after(&mut repacker, 15, 0));
        assert!(!runs_after(&mut repacker, 60, 10));
        assert!(runs_after(&mut repacker, 200, 150));
    }

    #[test]
    fn applying_waits_for_a_pass_unless_a_clone_blocks_it_for_long() {
        let mut repacker = Repacker::default();
        let mut now = Instant::now();
        assert!(!repacker.is_worth_awaiting(now));

        repacker.start(0);
        for (pause, pressure, expected) in [
            (RepackPause::Shared, Pressure::High, true),
            (RepackPause::Shared, Pressure::Critical, true),
            (RepackPause::Shared, Pressure::Critical, true),
            (RepackPause::Shared, Pressure::Critical, false),
            (RepackPause::StepDone, Pressure::Critical, true),
        ] {
            now += BLOCKED_TIMEOUT / 2;
            repacker.pass.as_mut().unwrap().paused(pause, pressure, now);
            assert_eq!(repacker.is_worth_awaiting(now), expected, "{pause:?} at {pressure:?}");
        }
    }

    #[test]
    fn passes_repeat_only_while_they_free_memory() {
        let mut repacker = Repacker::default();
        assert!(!runs_after(&mut repacker, 165, 150));
        assert!(runs_after(&mut repacker, 240, 150));
        repacker.finish(220 << 20, 70 << 20);
        assert!(repacker.is_running());
        repacker.finish(219 << 20, 69 << 20);
        assert!(!runs_after(&mut repacker, 220, 150));
        assert!(runs_after(&mut repacker, 230, 150));
    }
}
