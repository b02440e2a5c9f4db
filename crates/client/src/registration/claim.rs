//! Decides whether a registration writes its key, or leaves it to a rival.
//!
//! A new registration takes the key over. Two that could each displace the other would do so forever, so the one that
//! was listed first stands by. So does a late worker of an instance that has been replaced meanwhile.

use super::sibling::Sibling;

/// What a registration remembers about its key.
#[derive(Clone, Copy, Debug)]
pub(super) struct Claim {
    /// The revision of this registration's last known write; 0 if the key is not expected to exist.
    written: u64,
    /// The id of the cluster in which `written` was last confirmed.
    cluster_id: u64,
    /// Whether the registration has neither had the key nor stood by.
    is_new: bool,
    /// The last holder that a new registration has seen with its own value.
    sibling: Option<Sibling>,
    /// The lease that was given up after the last failed check. Its revocation may still be under way.
    former_lease: Option<u64>,
}

/// The key as it was just read.
#[derive(Clone, Copy, Debug)]
pub(super) struct Facts {
    pub(super) cluster_id: u64,
    /// 0 if the key does not exist.
    pub(super) mod_revision: u64,
    pub(super) create_revision: u64,
    pub(super) attached_to: Option<u64>,
    /// Whether the key has the wanted value.
    pub(super) has_value: bool,
    /// The registration's current lease.
    pub(super) lease: u64,
}

#[derive(Debug, PartialEq, Eq)]
pub(super) enum Decision {
    Keep,
    StandBy { rival: u64 },
    Write(Overwritten),
}

/// What a write replaces.
#[derive(Debug, PartialEq, Eq)]
pub(super) enum Overwritten {
    /// The registration's own write, or its absence.
    Expected,
    /// The key of an earlier registration, which has this lease.
    Predecessor(u64),
    ForeignValue,
    Deletion,
}

impl Claim {
    pub(super) const NEW: Self =
        Self { written: 0, cluster_id: 0, is_new: true, sibling: None, former_lease: None };

    pub(super) fn decide(&self, facts: Facts) -> Decision {
        if facts.attached_to == Some(facts.lease) && facts.has_value {
            return Decision::Keep;
        }
        let other_lease = facts.attached_to.filter(|attached_to| *attached_to != facts.lease);
        if other_lease.is_some() && other_lease == self.former_lease {
            return Decision::Write(Overwritten::Expected);
        }

        // A restore changes the id, unless it repeats the previous one. Nothing else brings an earlier write back.
        let is_restored =
            self.written > 0 && (facts.cluster_id != self.cluster_id || facts.mod_revision < self.written);
        match other_lease {
            Some(other) if self.is_new && !self.is_replaced(facts) => {
                Decision::Write(Overwritten::Predecessor(other))
            }
            Some(rival) if !is_restored => Decision::StandBy { rival },
            _ if facts.mod_revision == self.written => Decision::Write(Overwritten::Expected),
            _ if facts.mod_revision == 0 => Decision::Write(Overwritten::Deletion),
            _ => Decision::Write(Overwritten::ForeignValue),
        }
    }

    /// Whether another instance has taken the key over from a sibling. One that has found the key free may be older.
    fn is_replaced(&self, facts: Facts) -> bool {
        self.sibling.is_some_and(|sibling| {
            let follows_without_gap = facts.cluster_id == sibling.cluster_id
                && facts.create_revision == sibling.create_revision
                && facts.mod_revision > sibling.mod_revision;
            follows_without_gap && facts.attached_to != Some(sibling.lease) && !facts.has_value
        })
    }

    pub(super) const fn set_sibling(&mut self, sibling: Option<Sibling>) {
        self.sibling = sibling;
    }

    /// Records that the key is this registration's, as written at this revision.
    pub(super) const fn confirm(&mut self, written: u64, cluster_id: u64) {
        *self = Self { written, cluster_id, is_new: false, ..*self };
    }

    pub(super) const fn stand_by(&mut self) {
        self.written = 0;
        self.is_new = false;
        self.former_lease = None;
    }

    /// Records that the key is being deleted, by the revocation of `lease`.
    pub(super) fn unlist(&mut self, lease: Option<u64>) {
        self.written = 0;
        self.former_lease = lease.or(self.former_lease);
    }
}

#[cfg(test)]
mod tests {
    use super::Decision::{Keep, StandBy, Write};
    use super::Overwritten::{Deletion, Expected, ForeignValue, Predecessor};
    use super::*;

    const OWN: Facts = Facts {
        cluster_id: 1,
        mod_revision: 10,
        create_revision: 5,
        attached_to: Some(7),
        has_value: true,
        lease: 7,
    };
    const RIVAL: Facts = Facts { mod_revision: 11, attached_to: Some(8), ..OWN };
    const ABSENT: Facts =
        Facts { mod_revision: 0, create_revision: 0, attached_to: None, has_value: false, ..OWN };

    fn listed() -> Claim {
        let mut claim = Claim::NEW;
        claim.confirm(OWN.mod_revision, OWN.cluster_id);
        claim
    }

    #[test]
    fn a_new_registration_displaces_any_other() {
        assert_eq!(Claim::NEW.decide(ABSENT), Write(Expected));
        assert_eq!(Claim::NEW.decide(RIVAL), Write(Predecessor(8)));
    }

    #[test]
    fn a_new_registration_stands_by_only_if_another_instance_has_displaced_its_sibling() {
        let successor = Facts { attached_to: Some(9), has_value: false, ..RIVAL };
        let recreated = Facts { create_revision: 11, ..successor };
        let mut claim = Claim::NEW;
        claim.set_sibling(Some(Sibling { cluster_id: 1, create_revision: 5, mod_revision: 10, lease: 8 }));
        for (facts, expected) in [
            (successor, StandBy { rival: 9 }),
            (RIVAL, Write(Predecessor(8))),
            (Facts { has_value: false, ..RIVAL }, Write(Predecessor(8))),
            (Facts { has_value: true, ..successor }, Write(Predecessor(9))),
            (recreated, Write(Predecessor(9))),
            (Facts { mod_revision: 9, ..successor }, Write(Predecessor(9))),
            (Facts { cluster_id: 2, ..successor }, Write(Predecessor(9))),
        ] {
            assert_eq!(claim.decide(facts), expected, "{facts:?}");
        }

        claim.stand_by();
        assert_eq!(claim.decide(recreated), StandBy { rival: 9 });
    }

    #[test]
    fn a_listed_registration_corrects_every_change_but_that_of_a_successor() {
        for (facts, expected) in [
            (OWN, Keep),
            (Facts { has_value: false, ..OWN }, Write(Expected)),
            (ABSENT, Write(Deletion)),
            (Facts { attached_to: None, ..RIVAL }, Write(ForeignValue)),
            (RIVAL, StandBy { rival: 8 }),
            (Facts { mod_revision: 9, ..RIVAL }, Write(ForeignValue)),
            (Facts { cluster_id: 2, ..RIVAL }, Write(ForeignValue)),
        ] {
            assert_eq!(listed().decide(facts), expected, "{facts:?}");
        }
    }

    #[test]
    fn after_a_failed_check_its_own_old_lease_is_not_a_rival_but_a_successor_is() {
        let mut claim = listed();
        claim.unlist(Some(7));
        claim.unlist(None);
        assert_eq!(claim.decide(Facts { lease: 9, ..OWN }), Write(Expected));
        assert_eq!(claim.decide(Facts { lease: 9, ..RIVAL }), StandBy { rival: 8 });
    }

    #[test]
    fn a_displaced_registration_stands_by_through_a_restore_until_the_key_is_free() {
        let mut claim = listed();
        claim.stand_by();
        assert_eq!(claim.decide(Facts { cluster_id: 2, ..RIVAL }), StandBy { rival: 8 });
        assert_eq!(claim.decide(ABSENT), Write(Expected));
    }
}
