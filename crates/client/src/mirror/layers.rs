//! Lays the keys of further prefixes over those of a mirror.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;

use bytes::Bytes;
use lograft_document::overlay;

use super::Snapshot;
use super::schemas::Schemas;
use crate::{Change, Entry, Error};

/// The prefixes of a mirror with overrides, and their keys as they are stored.
#[derive(Clone)]
pub(super) struct Layers {
    /// The mirror's own prefix first. Later ones win.
    prefixes: Vec<Bytes>,
    pub(super) stored: Snapshot,
    /// Whether the mirror's states keep `stored`.
    keeps_stored: bool,
}

impl Layers {
    /// Returns `None` if a mirror needs no layers.
    pub(super) fn new(
        prefix: &Bytes,
        overrides: &[String],
        keeps_stored: bool,
    ) -> Result<Option<Self>, Error> {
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
        let is_needed = keeps_stored || !overrides.is_empty();
        Ok(is_needed.then(|| Self { prefixes, stored: Snapshot::default(), keeps_stored }))
    }

    /// Returns what a state keeps of the stored keys.
    pub(super) fn kept(&self) -> Option<Arc<Snapshot>> {
        self.keeps_stored.then(|| Arc::new(self.stored.clone()))
    }

    /// Applies changes of the stored keys. Returns those of the mirror's keys, which all have its own prefix, and are
    /// now as in `shown`.
    ///
    /// An override affects only keys that begin with the same name, so only those subtrees are merged again.
    pub(super) fn apply(
        &mut self,
        is_reset: bool,
        changes: BTreeMap<Bytes, Change>,
        shown: &Snapshot,
        schemas: &Arc<Schemas>,
    ) -> BTreeMap<Bytes, Change> {
        self.stored.apply(is_reset, changes.clone());

        let mut subtrees = BTreeSet::new();
        let mut causes = BTreeMap::new();
        let mut own = BTreeMap::new();
        for (key, change) in changes {
            let Some((layer, name)) = self.split(&key) else { continue };
            if layer == 0 && !self.is_overridden(&first_name(&name)) {
                own.insert(key, change);
                continue;
            }
            subtrees.insert(first_name(&name));
            if let Change::Delete { cause, .. } = change {
                causes.insert(self.key(0, &name), cause);
            }
        }
        // A schema decides whether a null removes a mapping.
        if *schemas != shown.schemas {
            let names = self.stored.iter().filter_map(|entry| self.split(&entry.key));
            subtrees.extend(names.filter(|(layer, _)| *layer > 0).map(|(_, name)| first_name(&name)));
        }

        for name in subtrees {
            let merged = self.merged(&name, schemas);
            let root = self.key(0, &name);
            for old in shown.subtree(&root).filter(|old| !merged.contains_key(old.key())) {
                let cause = causes.get(old.key()).copied().flatten();
                own.insert(old.key.clone(), Change::Delete { key: old.key.clone(), revision: 0, cause });
            }
            let changed = merged.into_iter().filter(|(key, entry)| is_reset || shown.get(key) != Some(entry));
            own.extend(changed.map(|(key, entry)| (key, Change::Set(entry))));
        }
        own
    }

    /// Returns the layer of a stored key, and the rest of the key.
    fn split(&self, key: &Bytes) -> Option<(usize, Bytes)> {
        let layer = self.prefixes.iter().position(|prefix| key.starts_with(prefix))?;
        Some((layer, key.slice(self.prefixes[layer].len()..)))
    }

    fn key(&self, layer: usize, name: &[u8]) -> Bytes {
        [&self.prefixes[layer][..], name].concat().into()
    }

    fn is_overridden(&self, name: &[u8]) -> bool {
        (1..self.prefixes.len()).any(|layer| self.stored.subtree(&self.key(layer, name)).next().is_some())
    }

    /// Returns the keys that the mirror shows for one name and its folder.
    fn merged(&self, name: &[u8], schemas: &Schemas) -> BTreeMap<Bytes, Entry> {
        let keys_of = |layer: usize| {
            let renamed = |stored: &Entry| {
                let mut entry = stored.clone();
                entry.key = self.key(0, &stored.key[self.prefixes[layer].len()..]);
                (entry.key.clone(), entry)
            };
            self.stored.subtree(&self.key(layer, name)).map(renamed).collect()
        };
        let mut merged = keys_of(0);
        for layer in 1..self.prefixes.len() {
            overlay(&self.prefixes[0], &mut merged, keys_of(layer), schemas.parsed());
        }
        // A null that has emptied a mapping now stands for that mapping.
        for (key, entry) in &mut merged {
            entry.key.clone_from(key);
        }
        merged
    }
}

fn first_name(path: &Bytes) -> Bytes {
    path.slice(..path.iter().position(|byte| *byte == b'/').unwrap_or(path.len()))
}
