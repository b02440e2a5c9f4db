//! The settings of a node that are not [limits](crate::config::limits).

pub use lograft_kv::PermissionRules;

use crate::config::limits::MIB;

/// What a node decides for its cluster while it leads, and how its Raft log grows.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct NodeSettings {
    /// Whether a new leader keeps the deadlines of leases that are in the log. Otherwise each lease gets its full TTL.
    pub keeps_lease_deadlines: bool,
    /// How much history the leader keeps when it compacts; `None` if it never does.
    pub auto_compaction: Option<AutoCompaction>,
    /// The permission rules that this node chooses if it leads a cluster that has not settled them yet.
    pub initial_permission_rules: PermissionRules,
    /// Whether members that have lost their data directory are replaced without an operator. A node for which this is
    /// off neither replaces others nor rejoins by itself.
    pub auto_rejoin: bool,
    /// The maximum size of a log segment in bytes, a power of two. Segments reach it only with a long log or large
    /// flushes, and on a disk with space for several.
    pub max_segment_bytes: u64,
    /// The minimum number of entries between two snapshots, unless `max_log_growth_bytes` is reached first. At least 1.
    pub snapshot_count: u64,
    /// Compaction keeps this many bytes of the latest entries for the continuous backup, unless disk space is low.
    pub min_log_bytes: u64,
}

impl Default for NodeSettings {
    fn default() -> Self {
        Self {
            keeps_lease_deadlines: true,
            auto_compaction: None,
            initial_permission_rules: PermissionRules::Lograft,
            auto_rejoin: true,
            max_segment_bytes: 64 * MIB as u64,
            snapshot_count: 100_000,
            min_log_bytes: 0,
        }
    }
}

/// The history that automatic compaction keeps.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AutoCompaction {
    /// The revisions of this many milliseconds.
    Periodic(u64),
    /// This many revisions before the current one.
    Revisions(u64),
    /// The revisions of this many milliseconds, and older ones within the default limit. It has no effect if the
    /// history has a limit of its own, or if there is no space quota.
    AtLeast(u64),
}
