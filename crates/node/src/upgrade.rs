//! Decides when an upgrade may be finalized. See [`lograft_types::level`].
//!
//! Finalizing takes two entries, in this order:
//!
//! 1. A configuration requires the new level of every member. Being a membership change, it cannot overlap with the
//!    admission of a member that runs the old release. Once it is committed, that release is refused.
//! 2. [`Command::Upgrade`](lograft_kv::Command::Upgrade) raises the level of the state machine. Unlike a configuration,
//!    it is replayed from backups, and stops a version that does not know it.
//!
//! The first configuration of a new cluster requires the highest level that all members support, and is followed by
//! the same command.

use lograft_types::ConfiguredMember;

use crate::cluster_view::ClusterView;

/// Whether a member can take part in raising the cluster to this node's level.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Readiness {
    Ready,
    /// Its last handshake came from an older release.
    Older,
    /// Its last handshake proves nothing, because it may have been stopped for a rollback.
    Unreachable,
}

fn readiness(view: ClusterView<'_>, member: &ConfiguredMember) -> Readiness {
    if member.id == view.id() {
        return Readiness::Ready;
    }
    match view.peers.handshake_info(member.id) {
        Some(announced) if announced.feature_level < view.config.feature_level => Readiness::Older,
        Some(_) if view.is_connected(member.id) => Readiness::Ready,
        Some(_) | None => Readiness::Unreachable,
    }
}

fn members_with(view: ClusterView<'_>, wanted: Readiness) -> Vec<&str> {
    let members = view.latest().members.iter().filter(|member| readiness(view, member) == wanted);
    let mut names: Vec<_> = members.map(|member| member.name.as_str()).collect();
    names.sort_unstable();
    names
}

/// Checks that no member is known to run an older release.
pub(crate) fn check_versions(view: ClusterView<'_>) -> Result<(), String> {
    let older = members_with(view, Readiness::Older);
    if older.is_empty() {
        return Ok(());
    }
    Err(format!("every member must run the new release: upgrade {} first", older.join(", ")))
}

/// Checks that every member, including learners, is running this release now.
pub(crate) fn check_members(view: ClusterView<'_>) -> Result<(), String> {
    check_versions(view)?;
    let unreachable = members_with(view, Readiness::Unreachable);
    if unreachable.is_empty() {
        return Ok(());
    }
    Err(format!(
        "every member must confirm its release: start {}, or remove what is lost",
        unreachable.join(", ")
    ))
}

/// Measures for how long all members have run this release, for `--auto-finalize-after`.
///
/// Every node measures, so that an election loses no time. The time is counted in ticks, so that a wrong clock cannot end
/// the possibility of a rollback. It is not stored, because a node cannot know what ran while it was down.
#[derive(Debug, Default)]
pub(crate) struct FinalizeTimer {
    /// `None` if the cluster has this node's level, or a member runs an older release.
    elapsed_ms: Option<u64>,
}

impl FinalizeTimer {
    /// Called every tick. A rollback resets the timer, and an unreachable member pauses it.
    pub(crate) fn tick(&mut self, view: ClusterView<'_>) {
        let latest = view.latest();
        let has_member = |wanted| latest.members.iter().any(|member| readiness(view, member) == wanted);
        let is_pending = (1..view.config.feature_level).contains(&latest.feature_level);
        if !is_pending || has_member(Readiness::Older) {
            self.elapsed_ms = None;
            return;
        }

        let elapsed_ms = self.elapsed_ms.get_or_insert(0);
        if !has_member(Readiness::Unreachable) {
            *elapsed_ms += view.config.tick_ms;
        }
    }

    /// The time until the upgrade is finalized automatically; `None` if it will not be. The most cautious setting of any
    /// member applies, so that the result does not depend on which one leads.
    pub(crate) fn left_ms(&self, view: ClusterView<'_>) -> Option<u64> {
        let elapsed_ms = self.elapsed_ms?;
        let mut delay_ms = view.config.auto_finalize_ms?;
        for member in &view.latest().members {
            if let Some(announced) = view.peers.handshake_info(member.id) {
                delay_ms = delay_ms.max(announced.auto_finalize_ms?);
            }
        }
        Some(delay_ms.saturating_sub(elapsed_ms))
    }
}
