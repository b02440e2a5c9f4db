//! How far the log may grow before the next snapshot is due.

use lograft_kv::MIN_OLD_HISTORY_BYTES;

use crate::config::tuning::Tuning;

/// A snapshot is due when the log has grown by the state size divided by this constant. With two snapshots retained,
/// the log then holds about half the state size.
const STATE_DIVISOR: u64 = 4;
/// A snapshot is not due until the log has grown by this multiple of the history in the previous snapshot. The history
/// can be far larger than the keys, and rewriting it then adds at most a fifth to the bytes written.
const HISTORY_FACTOR: u64 = 5;
/// The log growth that [`HISTORY_FACTOR`] may require is at most this multiple of `min_snapshot_bytes`: 160 MiB.
const MAX_HISTORY_FACTOR: u64 = 10;
/// The history beyond [`MIN_OLD_HISTORY_BYTES`] requires this multiple of log growth in addition. A higher factor would
/// save little CPU time, but make the log large and slow to replay.
const LARGE_HISTORY_FACTOR: u64 = 2;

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
}
