//! The progress of an upgrade, and its next step. It needs only fields that the previous release reports too.

use std::collections::BTreeSet;

use lograft_types::level;
use serde::Serialize;

use crate::cluster::Cluster;
use crate::v1::write_blocker::Reason;
use crate::{Finding, v1};

/// Where a cluster is in an upgrade between minor releases.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum UpgradeState {
    /// No member supports a higher feature level than the cluster's.
    Current,
    /// Some members run the new release, and others the previous one.
    Mixed,
    /// The upgrade cannot continue, because a member is down or cannot store writes.
    Blocked,
    /// All members run the new release, and the upgrade can be finalized.
    Ready,
    /// The finalization is in a log, and waits for a quorum. A rollback is no longer safe.
    Finalizing,
}

/// The program that a member runs.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct MemberVersion {
    pub name: String,
    /// `None` without a status of the member.
    pub version: Option<String>,
    /// The highest level that the member supports, as last known; 0 if it has never started.
    pub feature_level: u64,
    #[serde(skip)]
    is_down: bool,
}

impl MemberVersion {
    fn new(cluster: &Cluster<'_>, member: &v1::Member) -> Self {
        let status = cluster.member_status(member.id);
        let own_entry = status.and_then(|status| status.members.iter().find(|own| own.id == member.id));
        let feature_level = own_entry.unwrap_or(member).feature_level;
        Self {
            name: member.name.clone(),
            version: status.map(|status| status.version.clone()),
            feature_level,
            is_down: status.is_none() && (feature_level == 0 || cluster.probe_failure(member).is_some()),
        }
    }
}

/// The output of `lograft upgrade`.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Upgrade {
    /// The cluster's feature level; 0 while it bootstraps.
    pub feature_level: u64,
    pub state: UpgradeState,
    pub next_step: String,
    pub members: Vec<MemberVersion>,
}

impl Upgrade {
    pub(super) fn new(cluster: &Cluster<'_>) -> Self {
        let feature_level = cluster.statuses().map(|status| status.feature_level).max().unwrap_or_default();
        let members: Vec<_> =
            cluster.members().iter().map(|member| MemberVersion::new(cluster, member)).collect();
        let target = members.iter().map(|member| member.feature_level).max().unwrap_or_default();
        let down = names(&members, |member| member.is_down);
        let older = names(&members, |member| !member.is_down && member.feature_level < target);
        let mut blockers = cluster.statuses().flat_map(|status| &status.write_blockers);
        let has_fault = blockers.any(|blocker| {
            matches!(blocker.reason(), Reason::Corrupt | Reason::DiskFull | Reason::DiskStuck)
        });
        let is_complete = members.iter().all(|member| member.is_down || member.version.is_some());

        let state = if feature_level == 0 || target <= feature_level {
            UpgradeState::Current
        } else if cluster.statuses().any(|status| status.finalizing) {
            UpgradeState::Finalizing
        } else if has_fault || !down.is_empty() {
            UpgradeState::Blocked
        } else if !older.is_empty() {
            UpgradeState::Mixed
        } else {
            UpgradeState::Ready
        };

        let next_step = if state == UpgradeState::Finalizing {
            format!(
                "run all members with {}; do not roll back, because the finalization has begun",
                program_at(target)
            )
        } else if has_fault {
            "first resolve the disk problem or corruption that `lograft doctor` reports".to_owned()
        } else if !down.is_empty() {
            format!("start {down} before you stop another member, or use `lograft member remove`")
        } else if !is_complete {
            // What one member reports about another may be outdated.
            "`lograft upgrade` shows the next step".to_owned()
        } else if feature_level == 0 {
            "wait until the cluster has bootstrapped".to_owned()
        } else if !older.is_empty() {
            format!("restart {older} with {}, one member at a time", program_at(target))
        } else if state == UpgradeState::Ready {
            finalize_step(cluster, feature_level)
        } else if feature_level < level::CURRENT.into() {
            format!(
                "take a backup, then restart the members with {}, one at a time",
                program_at(feature_level + 1)
            )
        } else {
            "none; there is nothing to finalize".to_owned()
        };
        Self { feature_level, state, next_step, members }
    }

    /// Reports an unfinished upgrade, also between patch releases.
    pub(super) fn finding(&self) -> Option<Finding> {
        if self.state != UpgradeState::Current {
            return Some(Finding::warning(format!("the upgrade is not finalized: {}", self.next_step)));
        }
        let versions: BTreeSet<_> =
            self.members.iter().filter_map(|member| member.version.as_deref()).collect();
        if versions.len() < 2 {
            return None;
        }
        let versions = Vec::from_iter(versions).join(" and ");
        Some(Finding::warning(format!("the nodes run different versions ({versions}): finish the upgrade")))
    }
}

fn names(members: &[MemberVersion], is_wanted: impl Fn(&MemberVersion) -> bool) -> String {
    let wanted = members.iter().filter(|member| is_wanted(member));
    wanted.map(|member| member.name.as_str()).collect::<Vec<_>>().join(", ")
}

fn finalize_step(cluster: &Cluster<'_>, feature_level: u64) -> String {
    // Any member may become the leader, so the earliest time counts.
    let left_ms = cluster.statuses().filter_map(|status| status.auto_finalize_in_ms).min();
    let automatic = match left_ms {
        Some(left_ms) => {
            format!("otherwise the cluster finalizes by itself after {}", crate::short_duration(left_ms))
        }
        None => "automatic finalization is off".to_owned(),
    };
    format!(
        "run `lograft upgrade --finalize`, which rules out a rollback to {}; {automatic}",
        program_at(feature_level)
    )
}

/// Names the release that introduced a feature level.
pub(super) fn program_at(feature_level: u64) -> String {
    level::program_name(u32::try_from(feature_level).ok().and_then(level::release))
}
