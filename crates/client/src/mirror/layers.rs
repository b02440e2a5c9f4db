//! Lays the keys of further prefixes over those of a mirror.

use std::collections::BTreeMap;

use bytes::Bytes;

use super::Snapshot;
use crate::{Change, Entry, Error};

/// The prefixes of a mirror with overrides, and their keys as they are stored.
#[derive(Clone)]
pub(super) struct Layers {
    /// The mirror's own prefix first. Later ones win.
    prefixes: Vec<Bytes>,
    pub(super) stored: Snapshot,
}

impl Layers {
    /// Returns `None` without overrides.
    pub(super) fn new(prefix: &Bytes, overrides: &[String]) -> Result<Option<Self>, Error> {
        let prefixes: Vec<_> =
            [prefix.clone()].into_iter().chain(overrides.iter().cloned().map(Bytes::from)).collect();
        for (at, one) in prefixes.iter().enumerate().filter(|_| !overrides.is_empty()) {
            let name = one.escape_ascii();
            if !one.ends_with(b"/") {
                return Err(Error::Invalid(
                    format!("with overrides, each prefix must end with a slash, unlike \"{name}\"").into(),
                ));
            }
            if let Some(other) =
                prefixes[..at].iter().find(|other| one.starts_with(other) || other.starts_with(one))
            {
                let why =
                    format!("the prefixes \"{}\" and \"{name}\" of the mirror overlap", other.escape_ascii());
                return Err(Error::Invalid(why.into()));
            }
        }
        Ok((!overrides.is_empty()).then(|| Self { prefixes, stored: Snapshot::default() }))
    }

    /// Applies changes of the stored keys. Returns those of the mirror's keys, which all have its own prefix.
    pub(super) fn apply(
        &mut self,
        is_reset: bool,
        changes: BTreeMap<Bytes, Change>,
    ) -> BTreeMap<Bytes, Change> {
        let name_and_cause = |(key, change): (&Bytes, &Change)| {
            let prefix = self.prefixes.iter().find(|prefix| key.starts_with(prefix))?;
            let cause = if let Change::Delete { cause, .. } = change { *cause } else { None };
            Some((key.slice(prefix.len()..), cause))
        };
        let names: Vec<_> = changes.iter().filter_map(name_and_cause).collect();
        self.stored.apply(is_reset, changes);

        let shown = |(name, cause): (Bytes, _)| {
            let mut keys = self.prefixes.iter().map(|prefix| [&prefix[..], &name].concat());
            let winner = keys.clone().rev().find_map(|key| self.stored.get(key));
            let key = Bytes::from(keys.next().expect("a mirror should have a prefix"));
            let deletion = || Change::Delete { key: key.clone(), revision: 0, cause };
            let set = |winner: &Entry| {
                let mut entry = winner.clone();
                entry.key = key.clone();
                Change::Set(entry)
            };
            (key.clone(), winner.map_or_else(deletion, set))
        };
        names.into_iter().map(shown).collect()
    }
}
