//! How far the log may grow before the next snapshot is due.

use lograft_kv::MIN_OLD_HISTORY_BYTES;

use super::Growth;
use crate::config::tuning::Tuning;

/// A snapshot is due when the log has grown by the state size divided by this constant. With two snapshots retained,
/// the log then holds about half the state size.
const STATE_DIVISOR: u64 = 4;
/// Under heavy load, a snapshot is not due until the log has grown by this multiple of the history in the previous
/// snapshot. The history can be far larger than the keys, and rewriting it then adds at most a fifth to the bytes
/// written.
const HISTORY_FACTOR: u64 = 5;
/// The log growth that [`HISTORY_FACTOR`] may require is at most this multiple of `min_snapshot_bytes`: 160 MiB.
const MAX_HISTORY_FACTOR: u64 = 10;
/// The history beyond [`MIN_OLD_HISTORY_BYTES`] requires this multiple of log growth in addition. A higher factor would
/// save little CPU time, but make the log large and slow to replay.
const LARGE_HISTORY_FACTOR: u64 = 2;

/// From either of these rates on, frequent snapshots would cost throughput. Below them, a long log only costs space.
const HEAVY_ENTRIES_PER_S: u64 = 2_000;
const HEAVY_BYTES_PER_S: u64 = 64 << 20;

/// A state that is mostly history is not rewritten more often than this for the sake of a short log.
const HISTORY_INTERVAL_MS: u64 = 600_000;

/// Whether the log has grown so fast that CPU time matters more than disk space. `elapsed_ms` comes from the times in
/// the log, so all replicas decide alike.
pub(super) fn is_heavy_load(growth: Growth, elapsed_ms: u64, history_bytes: u64, state_bytes: u64) -> bool {
    let is_mostly_history = history_bytes > (state_bytes / 2).max(2 * MIN_OLD_HISTORY_BYTES);
    growth.entries * 1000 / HEAVY_ENTRIES_PER_S >= elapsed_ms
        || growth.bytes * 1000 / HEAVY_BYTES_PER_S >= elapsed_ms
        || is_mostly_history && elapsed_ms < HISTORY_INTERVAL_MS
}

/// The log growth in bytes between two snapshots.
pub(super) fn growth_threshold_bytes(state_bytes: u64, tuning: &Tuning) -> u64 {
    (state_bytes / STATE_DIVISOR).max(tuning.min_snapshot_bytes)
}

/// The log growth in bytes that is worth rewriting a history of this size.
pub(super) fn history_threshold_bytes(history_bytes: u64, tuning: &Tuning) -> u64 {
    (HISTORY_FACTOR * history_bytes).min(tuning.min_snapshot_bytes.saturating_mul(MAX_HISTORY_FACTOR))
        + LARGE_HISTORY_FACTOR * history_bytes.saturating_sub(MIN_OLD_HISTORY_BYTES)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_log_between_snapshots_grows_with_a_large_history() {
        let growth_mib =
            |history_mib: u64| history_threshold_bytes(history_mib << 20, &Tuning::default()) >> 20;
        assert_eq!([1, 32, 256, 1024].map(growth_mib), [5, 160, 608, 2144]);
    }

    #[test]
    fn a_load_is_heavy_by_its_entries_its_bytes_or_its_history() {
        // Entries and MiB in so many seconds, beside MiB of history and of other data.
        for (entries, mib, seconds, history_mib, data_mib, is_heavy) in [
            (100_000, 50, 10_000, 32, 1, false),
            (100_000, 50, 51, 32, 1, false),
            (100_000, 50, 50, 32, 1, true),
            (640, 640, 11, 100, 300, false),
            (640, 640, 10, 100, 300, true),
            (640, 640, 599, 256, 200, true),
            (640, 640, 600, 256, 200, false),
            (1, 0, 0, 0, 0, true),
        ] {
            let growth = Growth { entries, bytes: mib << 20 };
            let found =
                is_heavy_load(growth, seconds * 1000, history_mib << 20, (history_mib + data_mib) << 20);
            assert_eq!(found, is_heavy, "{entries} entries and {mib} MiB in {seconds} s");
        }
    }
}
