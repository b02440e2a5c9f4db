//! Decides when an upgrade may be finalized. See [`lograft_types::level`].
//!
//! Finalizing takes two entries, in this order:
//!
//! 1. A configuration requires the new level of every member. Being a membership change, it cannot overlap with the
//!    join of a member that runs the old release. Once it is committed, that release is refused.
//! 2. [`Command::Upgrade`] raises the level of the state machine. Unlike a configuration,
//!    it is replayed from backups, and stops a version that does not know it.
//!
//! The first configuration of a new cluster requires the highest level that all members support, and is followed by
//! the same command. A cluster below [`level::WRITABLE`] has skipped a release, and is [finalized at once](is_overdue).

use lograft_kv::{Command, Store};
use lograft_types::{ConfiguredMember, Membership, level};

use crate::cluster_view::ClusterView;
use crate::health::operator_log;

/// The longest pause after a failed automatic finalization. Each attempt appends an entry.
const RETRY_MS: u64 = 60_000;

/// Whether a write must wait until the level is [`level::WRITABLE`]. It could be refused before that, or prevent the
/// [choice of the permission rules](crate::membership::permission_rules).
pub(crate) fn awaits_first_level(store: &Store, payload: &[u8]) -> bool {
    let depends_on_level =
        |command: Command| command.feature().is_some() || matches!(command.inner(), Command::Access(_));
    store.feature_level() < level::WRITABLE && Command::decode(payload).is_ok_and(depends_on_level)
}

/// Whether the upgrade must be finalized without waiting for absent members. At such a level they cannot take part
/// with the release that they had, so there is no rollback to protect, and writes are waiting.
pub(crate) fn is_overdue(view: ClusterView<'_>) -> bool {
    (level::BASE..level::WRITABLE).contains(&view.latest().feature_level)
}

/// Whether the configuration `next` raises the level, and every member must be ready for that.
pub(crate) fn needs_all_members(view: ClusterView<'_>, next: &Membership) -> bool {
    next.feature_level > view.latest().feature_level && !is_overdue(view)
}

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

/// Checks that every member, including learners, is running this release now, unless the upgrade is overdue.
pub(crate) fn check_members(view: ClusterView<'_>) -> Result<(), String> {
    check_versions(view)?;
    let unreachable = members_with(view, Readiness::Unreachable);
    if unreachable.is_empty() || is_overdue(view) {
        return Ok(());
    }
    Err(format!(
        "every member must confirm its release: start {}, or use `lograft member remove`",
        unreachable.join(", ")
    ))
}

/// Measures for how long all members have run this release, for `--auto-finalize-after`.
///
/// Every node measures, so that an election loses no time. The time is counted in ticks, so that a wrong clock cannot
/// end the possibility of a rollback. It is not stored, because a node cannot know what ran while it was down.
#[derive(Debug, Default)]
pub(crate) struct FinalizeTimer {
    /// The result of [`delay_ms`] at the last tick.
    delay_ms: Option<u64>,
    elapsed_ms: u64,
}

impl FinalizeTimer {
    /// Called every tick. An unreachable member pauses the timer. A rollback or a changed setting restarts it, so that
    /// neither can end the possibility of a rollback without notice.
    pub(crate) fn tick(&mut self, view: ClusterView<'_>) {
        let delay_ms = delay_ms(view);
        if delay_ms != self.delay_ms {
            *self = Self { delay_ms, elapsed_ms: 0 };
        }
        let Some(delay_ms) = delay_ms else { return };
        if view.latest().members.iter().any(|member| readiness(view, member) != Readiness::Ready) {
            return;
        }

        if self.elapsed_ms == 0 && !is_overdue(view) {
            operator_log::finalization_scheduled(view, delay_ms);
        }
        self.elapsed_ms += view.config.tick_ms;
    }

    /// Schedules another attempt after one has failed.
    pub(crate) fn postpone(&mut self) {
        self.elapsed_ms = self.delay_ms.unwrap_or_default().saturating_sub(RETRY_MS);
    }

    /// The time until the upgrade is finalized automatically; `None` if it will not be.
    pub(crate) fn left_ms(&self) -> Option<u64> {
        Some(self.delay_ms?.saturating_sub(self.elapsed_ms))
    }
}

/// The longest `--auto-finalize-after` of any member, so that the result does not depend on which one leads. `None` if
/// one has turned it off or runs an older release, or if there is nothing to finalize.
fn delay_ms(view: ClusterView<'_>) -> Option<u64> {
    let latest = view.latest();
    if !(level::BASE..view.config.feature_level).contains(&latest.feature_level) {
        return None;
    }
    let mut delay_ms = view.config.auto_finalize_ms?;
    for member in &latest.members {
        if readiness(view, member) == Readiness::Older {
            return None;
        }
        if let Some(announced) = view.peers.handshake_info(member.id) {
            delay_ms = delay_ms.max(announced.auto_finalize_ms?);
        }
    }
    Some(delay_ms)
}
