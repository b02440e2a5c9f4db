//! The changes that a mirror has received, and the rules for showing them.
//!
//! A mirror shows only whole revisions. Around an outage or a restore, it also holds back a state that would lose leased
//! keys, because their owners may still be reconnecting.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use tokio::time::Instant;

use super::Snapshot;
use super::layers::Layers;
use crate::raw::whole_revision;
use crate::{Change, DeleteCause, Entry, v1};

/// How long a mirror keeps leased keys after an outage or a restore.
const GRACE: Duration = Duration::from_secs(5);
// Their owners get two attempts, whatever their pause.
const _: () = assert!(GRACE.as_millis() > 2 * crate::retry::PAUSE_RANGE.1.as_millis());

/// The changes that are not shown yet.
#[derive(Default)]
pub(super) struct Pending {
    /// Whether `changes` replace all keys.
    is_reset: bool,
    /// The latest change of each key.
    changes: BTreeMap<Bytes, Change>,
    revision: Option<u64>,
}

impl Pending {
    pub(super) fn add(&mut self, response: v1::WatchResponse) {
        if response.restart {
            *self = Self { is_reset: true, ..Self::default() };
        }
        self.revision = whole_revision(&response);
        for change in response.events.into_iter().map(Change::from) {
            if let Change::Set(Entry { key, .. }) | Change::Delete { key, .. } = &change {
                self.changes.insert(key.clone(), change);
            }
        }
    }

    /// The revision to which the changes lead; `None` in the middle of one.
    pub(super) const fn revision(&self) -> Option<u64> {
        self.revision
    }

    pub(super) fn is_empty(&self) -> bool {
        !self.is_reset && self.changes.is_empty()
    }

    pub(super) const fn is_reset(&self) -> bool {
        self.is_reset
    }

    pub(super) fn sets_a_key(&self) -> bool {
        self.changes.values().any(|change| matches!(change, Change::Set(_)))
    }

    /// Returns whether the changes replace all keys, and the changes.
    pub(super) fn into_changes(self) -> (bool, BTreeMap<Bytes, Change>) {
        (self.is_reset, self.changes)
    }

    /// Returns the changes that a mirror with these layers would show.
    pub(super) fn through(&self, layers: &Layers, shown: &Snapshot) -> Self {
        Self {
            changes: layers.clone().apply(self.is_reset, self.changes.clone(), shown, &shown.schemas),
            ..*self
        }
    }

    /// Whether the changes take a leased key of `shown` away from its owner, or back to an earlier write.
    pub(super) fn loses_leased_key(&self, shown: &Snapshot) -> bool {
        if self.is_reset {
            return shown.iter().any(|old| self.loses(old));
        }
        self.changes.keys().filter_map(|key| shown.get(key)).any(|old| self.loses(old))
    }

    fn loses(&self, old: &Entry) -> bool {
        match self.changes.get(old.key()) {
            _ if old.lease().is_none() => false,
            Some(Change::Set(new)) => new.revision() < old.revision(),
            // An instance that has unlisted itself is about to close its port.
            Some(Change::Delete { cause, .. }) => matches!(cause, None | Some(DeleteCause::Expired)),
            Some(Change::Reset) | None => self.is_reset,
        }
    }
}

/// The times at which a state that would lose leased keys is held back: during an outage, and for [`GRACE`] after it.
pub(super) struct Protection {
    /// While the mirror catches up: from when on that counts as an outage.
    outage_from: Option<Instant>,
    grace_end: Instant,
}

impl Protection {
    pub(super) const fn new(now: Instant) -> Self {
        Self { outage_from: None, grace_end: now }
    }

    pub(super) const fn interrupt(&mut self, outage_from: Instant) {
        self.outage_from = Some(outage_from);
    }

    /// Records that the mirror has caught up.
    pub(super) fn recover(&mut self, now: Instant) {
        if self.is_in_outage(now) {
            self.extend(now);
        }
        self.outage_from = None;
    }

    pub(super) fn extend(&mut self, from: Instant) {
        self.grace_end = self.grace_end.max(from + GRACE);
    }

    pub(super) const fn grace_end(&self) -> Instant {
        self.grace_end
    }

    pub(super) fn is_active(&self, now: Instant) -> bool {
        self.is_in_outage(now) || now < self.grace_end
    }

    fn is_in_outage(&self, now: Instant) -> bool {
        self.outage_from.is_some_and(|from| from <= now)
    }
}

#[cfg(test)]
mod tests {
    use v1::event::Type;

    use super::*;

    const SECOND: Duration = Duration::from_secs(1);

    fn kv(lease: u64, mod_revision: u64) -> v1::KeyValue {
        v1::KeyValue { key: "k".to_owned(), lease, mod_revision, ..Default::default() }
    }

    fn received(restart: bool, events: Vec<v1::Event>) -> Pending {
        let mut pending = Pending::default();
        pending.add(v1::WatchResponse { restart, events, ..Default::default() });
        pending
    }

    #[test]
    fn an_outage_protects_until_its_grace_ends_and_a_failover_does_not() {
        let start = Instant::now();
        let mut protection = Protection::new(start);
        protection.interrupt(start + 2 * SECOND);
        protection.recover(start + SECOND);
        assert!(!protection.is_active(start + 3 * SECOND));

        let end = start + 60 * SECOND;
        protection.interrupt(start + 5 * SECOND);
        assert!(protection.is_active(end));
        protection.recover(end);
        protection.extend(start);
        assert!(protection.is_active(end + GRACE - SECOND));
        assert!(!protection.is_active(end + GRACE));
    }

    #[test]
    fn only_a_leased_key_that_its_owner_has_not_removed_is_lost() {
        let set = |revision| v1::Event {
            r#type: Type::Set.into(),
            kv: Some(kv(7, revision)),
            ..Default::default()
        };
        let delete = v1::Event { r#type: Type::Delete.into(), ..set(11) };
        let with_cause = |cause: v1::DeleteCause| v1::Event { cause: cause.into(), ..delete.clone() };
        for (restart, events, expected) in [
            (false, vec![], false),
            (true, vec![], true),
            (true, vec![set(10)], false),
            (true, vec![set(9)], true),
            (false, vec![delete.clone()], true),
            (false, vec![with_cause(v1::DeleteCause::Expired)], true),
            (false, vec![with_cause(v1::DeleteCause::Revoked)], false),
            (false, vec![delete.clone(), set(12)], false),
        ] {
            let pending = received(restart, events.clone());
            assert_eq!(pending.loses(&kv(7, 10).into()), expected, "{restart}: {events:?}");
            assert!(!pending.loses(&kv(0, 10).into()));
        }
    }

    #[test]
    fn a_leased_override_is_found_under_its_stored_key() {
        let set = |key: &str| v1::Event {
            r#type: Type::Set.into(),
            kv: Some(v1::KeyValue { key: key.to_owned(), ..kv(7, 10) }),
            ..Default::default()
        };
        let layers = Layers::new(&Bytes::from("app/"), &["canary/".to_owned()], false).unwrap().unwrap();
        let mut shown = Snapshot::default();
        shown.apply(true, received(true, vec![set("app/k")]).into_changes().1);

        assert!(!received(true, vec![set("canary/k")]).through(&layers, &shown).loses_leased_key(&shown));
        assert!(received(true, vec![set("canary/other")]).through(&layers, &shown).loses_leased_key(&shown));
        let cause = v1::DeleteCause::Revoked.into();
        let unlisted = v1::Event { r#type: Type::Delete.into(), cause, ..set("canary/k") };
        assert!(!received(true, vec![unlisted]).through(&layers, &shown).loses_leased_key(&shown));
    }

    #[test]
    fn a_part_of_a_revision_is_not_shown() {
        let mut pending = Pending::default();
        for (position, expected) in [("5", Some(5)), ("5.1", None), ("", None)] {
            pending.add(v1::WatchResponse {
                complete_revision: 5,
                position: position.to_owned(),
                ..Default::default()
            });
            assert_eq!(pending.revision(), expected);
        }
    }
}
