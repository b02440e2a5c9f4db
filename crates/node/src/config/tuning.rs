//! The constants that tests and simulators must change, to reach rare paths with little data and time.

use std::time::Duration;

use crate::config::limits::{KIB, MIB};

/// Values that no flag sets. Production always uses the defaults.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Tuning {
    /// An entry that changes or compares more keys than this is applied on another thread.
    ///
    /// 5,000: deleting that many keys takes about ten milliseconds, during which heartbeats would be delayed.
    pub long_entry_keys: usize,
    /// The target size of a watch response in bytes. Whole revisions are added until the response reaches this size.
    ///
    /// 64 KiB: the chunk size of the HTTP library.
    pub watch_response_bytes: usize,
    /// The minimum number of bytes appended to the log between two snapshots. For a large store, the minimum rises to a
    /// fixed fraction of the store's size.
    ///
    /// 16 MiB: a small state is not rewritten after every few writes.
    pub min_snapshot_bytes: u64,
    /// The number of bytes appended to the log that triggers a snapshot even before `snapshot_count` entries. For a
    /// large store, the threshold rises to a fixed fraction of the store's size.
    ///
    /// 64 MiB: bounds the log when values are large, so that few entries take much space.
    pub max_log_growth_bytes: u64,
    /// The most bytes of entries that the node applies, or reads from the log to apply, per pass of its event loop.
    ///
    /// 1 MiB takes a few milliseconds, so a node that is catching up does not delay its heartbeats.
    pub max_turn_bytes: usize,
    /// The cost of the writes that may be proposed but not applied, unless a long round trip needs more. Costs are in
    /// bytes of entries.
    ///
    /// 1 MiB: a few milliseconds of work. With less, batches are too small for a busy client.
    pub write_window: u64,
    /// The size limit of the cache of entries that a peer or the state machine still needs.
    ///
    /// 16 MiB: twice what may be in flight to a peer, so a peer that keeps up never makes the leader read its disk.
    pub entry_cache_bytes: usize,
    /// The age in milliseconds at which tombstones expire. A watch that was disconnected for longer may have to resync.
    ///
    /// One week: a client that was offline over a holiday can still resume its watch.
    pub tombstone_retention_ms: u64,
    /// How long the record of a request is kept after the deadline in its id, in milliseconds. At least 5.
    ///
    /// Five minutes: a client whose clock is behind by less notices nothing.
    pub request_margin_ms: u64,
    /// The tolerated difference in clock rate between machines. The leader extends each lease by this percentage.
    ///
    /// 1%: the rates of real clocks differ by less than 0.1%, even while NTP is slewing one of them.
    pub clock_drift_percent: u64,
    /// A backup is aborted if its client reads nothing for this long.
    pub backup_stall: Duration,
    /// How often an idle watch of Lograft's API reports progress, if the client asked for it.
    pub watch_progress: Duration,
}

impl Default for Tuning {
    fn default() -> Self {
        Self {
            long_entry_keys: 5_000,
            watch_response_bytes: 64 * KIB,
            min_snapshot_bytes: 16 * MIB as u64,
            max_log_growth_bytes: 64 * MIB as u64,
            max_turn_bytes: MIB,
            write_window: MIB as u64,
            entry_cache_bytes: 16 * MIB,
            tombstone_retention_ms: 7 * 24 * 3_600_000,
            request_margin_ms: 300_000,
            clock_drift_percent: 1,
            backup_stall: Duration::from_secs(30),
            watch_progress: Duration::from_secs(10),
        }
    }
}
