//! Feature levels, which let a cluster upgrade one member at a time, and roll back.
//!
//! A level names one version of the state machine, the files and the peer protocol. Each minor release adds one level,
//! and also supports that of the release before it. A cluster stays at its level until the upgrade is finalized, so
//! that it writes nothing that the previous release cannot read.
//!
//! Code never compares a level with a number. It names a [`Feature`], so a search for `Feature::` finds every check.
//! No feature is ever deleted, because an old log replays by the rules of its own level. CONTRIBUTING.md explains how
//! to add one.

/// The level of a state that records none. Every new cluster begins there.
pub const BASE: u32 = 1;

/// The lowest level for which this version encodes its commands. A leader raises any lower one at once, and the writes
/// that could depend on it wait.
pub const WRITABLE: u32 = 4;

/// The level of the previous release, which is the oldest that can run in one cluster with this version.
pub const PREVIOUS: u32 = CURRENT - 1;

/// The highest level that this version supports.
pub const CURRENT: u32 = RELEASES.len() as u32;

/// The release that introduced each level, from [`BASE`] on. The names are part of the state hash, and never change.
const RELEASES: [&str; 7] = ["0.2", "0.3", "0.4", "0.5", "0.6", "0.7", "0.8"];

/// Returns the minor release that introduced `level`; `None` if this version does not know the level.
pub fn release(level: u32) -> Option<&'static str> {
    let position = level.checked_sub(BASE)?;
    RELEASES.get(position as usize).copied()
}

/// Whether a peer that supports at most `level` is too old for this version. Level 0 means that it is not known yet.
pub fn is_outdated(level: u32) -> bool {
    (BASE..PREVIOUS).contains(&level)
}

/// Names the program to use in an error message. `release` may be untrusted text from a file.
pub fn program_name(release: Option<&str>) -> String {
    let is_version = |text: &str| text.len() <= 16 && text.split('.').all(|part| part.parse::<u16>().is_ok());
    match release {
        Some(release) if is_version(release) => format!("lograft {release}"),
        Some(_) | None => "a newer lograft".to_owned(),
    }
}

/// Warns that a new cluster will not stay at `feature_level`, the level of the state that it starts from.
pub fn new_cluster_warning(feature_level: u32) -> Option<String> {
    if feature_level >= CURRENT {
        return None;
    }
    let previous = program_name(release(PREVIOUS));
    Some(format!(
        "the new cluster cannot be rolled back to {previous}, unless it first starts with that release"
    ))
}

/// A change that the release before it does not understand.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Feature {
    /// The members' client URLs and the cluster's capacity are part of the state.
    Publish,
    /// A transaction can be exempt from the limits on the keys that it touches, and on the keys of a lease.
    LargeTxns,
    /// The permission rules are part of the state, and can be etcd's.
    PermissionRules,
    /// A login can be ended, and a user can have 1,024 logins instead of 64.
    Logout,
    /// Users and client addresses can have rate limits.
    RateLimits,
    /// A snapshot has an outline of the entries that it replaces.
    SnapshotOutline,
    /// No leader chooses the permission rules anymore. Only an operator changes them.
    SettledPermissionRules,
    /// The data may take seven eighths of the capacity instead of three quarters.
    LargerCapacity,
    /// Overwrites that add a few bytes pass at the data limit.
    GrowthReserve,
    /// The history takes at most half of the capacity.
    HistoryLeavesHalf,
    /// A Set can give its key a TTL.
    KeyTtl,
    /// A transaction has the same limits as any other if it has a request id, or lists a page.
    EveryTxnIsLarge,
    /// The command `NOOP`.
    Noop,
    /// A key with a TTL does not count towards a quota of leases.
    TtlOutsideLeaseQuota,
    /// The write that gives a key a TTL also sets its deadline.
    TtlStartsAtWrite,
    /// The state remembers the tokens that `--root-token-file` has added.
    RootTokenOnce,
    /// The history records why a key was deleted.
    DeleteCause,
    /// The tokens that restore an operator's access fit into a full auth state.
    RecoveryAboveLimit,
    /// With authentication enabled, a peer port without certificates serves only members.
    Dialback,
    /// A compaction can also purge the discarded values from every member's files.
    Purge,
    /// A write can have a message, change a schema, or omit its results.
    Annotations,
    /// The history divides its limit among folders, and not among the first words of keys.
    HistoryByFolder,
    /// A member proves itself in each call, and no longer for a whole connection.
    CallProofs,
    /// The history keeps what a deletion or an import has replaced for a day.
    UndoForADay,
    /// A restore counts the time since its backup against the TTLs of keys.
    RestoreAgesKeys,
    /// A data directory records that its continuous backup has worked.
    BackupMarker,
    /// A key can have a [`ValueType`](crate::ValueType).
    ValueTypes,
    /// A change of a schema takes a revision and is in the history, a write can change several, and they count towards
    /// quotas and the data limit.
    SchemasAsData,
    /// The state has issuers of JWTs, bindings and sign-ins.
    Federation,
    /// A user can change their own password.
    OwnPassword,
    /// Snapshots are stored as zstd frames.
    CompressedSnapshots,
    /// The records of request ids that state a deadline expire after it.
    RequestDeadlines,
}

impl Feature {
    /// The level that enables the feature.
    pub const fn level(self) -> u32 {
        match self {
            Self::Publish | Self::LargeTxns | Self::PermissionRules | Self::Logout | Self::RateLimits => 2,
            Self::SnapshotOutline
            | Self::SettledPermissionRules
            | Self::LargerCapacity
            | Self::GrowthReserve => 3,
            Self::HistoryLeavesHalf | Self::KeyTtl | Self::EveryTxnIsLarge | Self::Noop => 4,
            Self::TtlOutsideLeaseQuota | Self::TtlStartsAtWrite | Self::RootTokenOnce | Self::DeleteCause => {
                5
            }
            Self::RecoveryAboveLimit
            | Self::Dialback
            | Self::Purge
            | Self::Annotations
            | Self::HistoryByFolder => 6,
            Self::CallProofs
            | Self::UndoForADay
            | Self::RestoreAgesKeys
            | Self::BackupMarker
            | Self::ValueTypes
            | Self::SchemasAsData
            | Self::Federation
            | Self::OwnPassword
            | Self::CompressedSnapshots
            | Self::RequestDeadlines => 7,
        }
    }

    /// Whether a cluster at `level` may use the feature.
    pub const fn is_enabled_at(self, level: u32) -> bool {
        level >= self.level()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_minor_release_has_its_own_level() {
        let minor_release = concat!(env!("CARGO_PKG_VERSION_MAJOR"), ".", env!("CARGO_PKG_VERSION_MINOR"));
        assert_eq!(release(CURRENT), Some(minor_release));
        assert_eq!((release(0), release(CURRENT + 1)), (None, None));
    }

    #[test]
    fn only_a_version_number_is_quoted_from_a_file() {
        assert_eq!(program_name(Some("1.12")), "lograft 1.12");
        for text in ["", "0.4\n", "\x1b[2J", &"1.".repeat(100)] {
            assert_eq!(program_name(Some(text)), "a newer lograft");
        }
    }
}
