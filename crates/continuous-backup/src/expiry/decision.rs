//! Decides what may expire, without I/O. The parent module gathers the [`Facts`], and acts on the [`Decision`].
//!
//! # Invariants
//! - A base is older than the retention by its own time, the members' slowest clock and the target's clock.
//! - A snapshot that may be forged is never a base, so it cannot let the real ones expire.

use super::BackupRetention;
use crate::catalog::Trust;
use crate::object::{Label, Object};

/// Returns the slowest clock and the longest retention, if a majority has answered.
pub(super) fn agree(own: BackupRetention, others: &[Option<BackupRetention>]) -> Option<BackupRetention> {
    let mut agreed = own;
    let mut answers = 1;
    for other in others.iter().flatten() {
        agreed.clock_ms = agreed.clock_ms.min(other.clock_ms);
        agreed.retention_ms = agreed.retention_ms.max(other.retention_ms);
        answers += 1;
    }
    (2 * answers > others.len() + 1).then_some(agreed)
}

#[derive(Clone, Copy, Debug)]
pub(super) struct Facts<'a> {
    /// The snapshots that `trust` admits, oldest first.
    pub(super) manifests: &'a [Object],
    pub(super) trust: Trust,
    /// The snapshot before which everything was removed.
    pub(super) done: Option<Object>,
    pub(super) agreed: BackupRetention,
    /// The time by the target's clock, once it was read.
    pub(super) target_time_ms: Option<u64>,
}

#[derive(Clone, Debug, PartialEq, Eq)]
pub(super) enum Decision {
    /// Read the target's clock, which takes a write, and decide again.
    ReadTargetClock,
    /// Remove everything before the first of these snapshots that is intact. They are positions in the manifests.
    RemoveBefore(Vec<usize>),
}

pub(super) fn decide(Facts { manifests, trust, done, agreed, target_time_ms }: Facts<'_>) -> Decision {
    let limit_ms = agreed.clock_ms.saturating_sub(agreed.retention_ms);
    let stored_limit_ms =
        target_time_ms.unwrap_or(u64::MAX).saturating_sub(agreed.retention_ms).min(limit_ms);
    let old = manifests.iter().take_while(|manifest| manifest.stored_ms <= stored_limit_ms).count();
    let newest_first = (0..old).rev().take_while(|position| Some(manifests[*position]) != done);
    let is_base = |base: &Object| base.label.point().time_ms <= limit_ms && trust.may_replace(base);
    let bases: Vec<_> = newest_first.filter(|position| is_base(&manifests[*position])).collect();
    if target_time_ms.is_none() && !bases.is_empty() {
        Decision::ReadTargetClock
    } else {
        Decision::RemoveBefore(bases)
    }
}

/// Whether `base` makes an object unnecessary. `earlier` are the snapshots before it. Some may have its index, as after a
/// change of the keys.
pub(super) fn is_expired(object: Object, base: Object, earlier: &[Object]) -> bool {
    match object.label {
        Label::Chunk { end, .. } => end.index <= base.index(),
        Label::Check { .. } => object.stored_ms < base.stored_ms,
        Label::Manifest { .. } | Label::Part { .. } if object.index() == base.index() => {
            let upload = object.label.upload();
            upload != base.label.upload() && earlier.iter().any(|other| other.label.upload() == upload)
        }
        Label::Manifest { .. } | Label::Part { .. } => object.index() < base.index(),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_majority_must_answer_and_the_most_cautious_member_decides() {
        let member = |clock_ms, retention_ms| BackupRetention { clock_ms, retention_ms };
        let agreed = |others: &[_]| agree(member(900, 1), others).map(|all| (all.clock_ms, all.retention_ms));
        assert_eq!(agreed(&[]), Some((900, 1)));
        assert_eq!(agreed(&[None]), None);
        assert_eq!(agreed(&[None, None]), None);
        assert_eq!(agreed(&[Some(member(100, 7)), None]), Some((100, 7)));
    }
}
