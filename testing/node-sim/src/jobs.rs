//! Runs work on several threads. The result does not depend on their number.

use std::collections::BTreeMap;
use std::ops::ControlFlow;
use std::sync::Mutex;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

/// Runs `work` on 0, 1, 2, … in `jobs` threads and passes the results to `take` in that order, until `take` breaks.
/// Later results are dropped.
pub(super) fn in_order<T: Send>(
    jobs: usize,
    work: impl Fn(u64) -> T + Sync,
    take: impl FnMut(u64, T) -> ControlFlow<()> + Send,
) {
    let next = AtomicU64::new(0);
    let enough = AtomicBool::new(false);
    let taking = Mutex::new((take, BTreeMap::new(), 0_u64));
    let worker = || {
        while !enough.load(Ordering::Relaxed) {
            let pos = next.fetch_add(1, Ordering::Relaxed);
            let outcome = work(pos);
            let mut taking = taking.lock().expect("no thread panics while holding the results");
            let (take, early, wanted) = &mut *taking;
            early.insert(pos, outcome);
            while let Some(outcome) = early.remove(wanted) {
                if enough.load(Ordering::Relaxed) {
                    return;
                }
                if take(*wanted, outcome).is_break() {
                    enough.store(true, Ordering::Relaxed);
                }
                *wanted += 1;
            }
        }
    };
    std::thread::scope(|scope| {
        for _ in 0..jobs.max(1) {
            scope.spawn(worker);
        }
    });
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn results_are_consumed_in_order_until_the_consumer_stops() {
        for jobs in [1, 2, 5] {
            let mut taken = Vec::new();
            in_order(
                jobs,
                |pos| pos * pos,
                |pos, outcome| {
                    taken.push((pos, outcome));
                    if pos == 6 { ControlFlow::Break(()) } else { ControlFlow::Continue(()) }
                },
            );
            assert_eq!(taken, (0..=6).map(|pos| (pos, pos * pos)).collect::<Vec<_>>());
        }
    }
}
