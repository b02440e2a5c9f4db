//! Reads the state that a mirror shows, or once showed, without following it.

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;

use super::layers::Layers;
use super::schemas::Schemas;
use super::{MirrorRequest, Snapshot};
use crate::{Change, Client, Error};

impl MirrorRequest {
    /// Reads the keys of the prefix as of `revision`, and lays over them the overrides as of `overrides_revision`. 0
    /// stands for the present. The history has no schemas of the past, so the keys are read by the present ones.
    ///
    /// # Errors
    /// [`Error::Compacted`] if the history no longer has one of the revisions.
    pub async fn read_at(self, revision: u64, overrides_revision: u64) -> Result<Snapshot, Error> {
        let Self { raw, prefix, overrides, keeps_stored, .. } = self;
        let layers = Layers::new(&prefix, &overrides, keeps_stored)?;
        let schemas = Arc::new(Schemas::new(raw.all_schemas(prefix.clone()).await?));
        let client = Client::from(raw);

        let own = [(prefix.clone(), revision)];
        let others = overrides.into_iter().map(|prefix| (Bytes::from(prefix), overrides_revision));
        let mut changes = BTreeMap::new();
        let mut present = 0;
        for (prefix, wanted) in own.into_iter().chain(others) {
            let mut list = client.list(prefix).at_revision(if wanted == 0 { present } else { wanted });
            while let Some(entry) = list.next().await.transpose()? {
                changes.insert(entry.key.clone(), Change::Set(entry));
            }
            if wanted == 0 {
                present = list.revision().unwrap_or(0);
            }
        }

        let revision = present.max(revision).max(overrides_revision);
        let mut snapshot = Snapshot { prefix, revision, ..Snapshot::default() };
        if let Some(mut layers) = layers {
            changes = layers.apply(true, changes, &snapshot, &schemas);
            snapshot.stored = layers.kept();
        }
        snapshot.schemas = schemas;
        snapshot.apply(true, changes);
        Ok(snapshot)
    }
}
