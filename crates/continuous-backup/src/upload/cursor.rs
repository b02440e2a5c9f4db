//! Finds where a series ends, and checks that this cluster has written what it continues.

use std::collections::BTreeMap;

use lograft_actor::RequestOptions;
use lograft_node::ClientRequest;
use lograft_runtime::tasks::blocking;
use lograft_types::{Entry, EntryKind, LogIndex};
use tracing::warn;
use twox_hash::XxHash3_64;

use super::Uploader;
use crate::catalog::Catalog;
use crate::link::Link;
use crate::object::{Label, Object, ObjectId, Point, command, decode_entries, encode_entries};
use crate::{Error, unless_corrupt};

/// The last point that can be restored, and what a restore of it needs.
#[derive(Debug)]
pub(super) struct Cursor {
    pub(super) end: Point,
    pub(super) link: Link,
    pub(super) manifest: Object,
    pub(super) snapshot_bytes: u64,
    pub(super) chunks: u64,
    pub(super) chunk_bytes: u64,
    /// Whether each of the node's keys decrypts all of that.
    pub(super) has_current_keys: bool,
    /// Whether some of that is plaintext, although the node has a key.
    pub(super) rests_on_plaintext: bool,
}

impl Cursor {
    /// The point that counts as backed up: none until a restore with the key would accept it.
    pub(super) fn reported_end(&self) -> Point {
        if self.rests_on_plaintext { Point::default() } else { self.end }
    }
}

/// What a series holds.
#[derive(Debug)]
pub(super) enum End {
    /// No intact snapshot.
    Nothing,
    Own(Cursor),
    /// This object has entries that this node has not committed.
    Foreign(Object),
}

/// What reading an object has shown.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Verdict {
    /// It does not contradict the log, and ends with this link.
    Own(Link),
    Corrupt,
    Foreign,
}

/// The verdicts so far, so that no object is downloaded twice.
pub(super) type Verdicts = BTreeMap<ObjectId, Verdict>;

impl Uploader {
    /// Finds the last point that can be restored from the newest intact snapshot.
    pub(super) async fn find_end(&self, mut catalog: Catalog, verdicts: &mut Verdicts) -> Result<End, Error> {
        let mut earlier = std::mem::take(verdicts);
        loop {
            for object in catalog.manifests.iter().chain(&catalog.chunks) {
                if let Some(verdict) = earlier.remove(&object.id()) {
                    verdicts.insert(object.id(), verdict);
                }
            }
            let start = catalog.start().index;
            let end = self.find_end_in(&mut catalog, verdicts).await?;
            if !matches!(end, End::Nothing) || start == LogIndex::ZERO {
                return Ok(end);
            }

            warn!(index = %start, "a snapshot in the backup is incomplete or corrupt; skipping it");
            catalog = Catalog::since_snapshot(catalog.series, Some(start)).await?;
            if catalog.start().index >= start {
                return Ok(End::Nothing);
            }
        }
    }

    async fn find_end_in(&self, catalog: &mut Catalog, verdicts: &mut Verdicts) -> Result<End, Error> {
        // Legitimate overlaps are rare, and a clone that has uploaded at the same time causes one.
        let overlapping =
            catalog.chunks.windows(2).filter(|pair| pair[1].after() < pair[0].index()).flatten();
        let suspects: Vec<_> =
            overlapping.chain(catalog.chunks.last()).chain(&catalog.manifests).copied().collect();
        for object in suspects {
            if self.judge(catalog, object, verdicts).await? == Verdict::Foreign {
                return Ok(End::Foreign(object));
            }
        }

        let keys = catalog.series.keys.ids();
        let is_usable = |manifest: &&Object| {
            verdicts[&manifest.id()] != Verdict::Corrupt && catalog.parts_of(manifest).is_ok()
        };
        let usable = catalog.manifests.iter().filter(is_usable);
        let Some(&manifest) = usable.max_by_key(|manifest| (manifest.index(), manifest.keys.includes(keys)))
        else {
            return Ok(End::Nothing);
        };
        loop {
            catalog
                .chunks
                .retain(|chunk| chunk.size_bytes > 0 && verdicts.get(&chunk.id()) != Some(&Verdict::Corrupt));
            let chain = catalog.chain(manifest.index());
            let last = *chain.last().unwrap_or(&manifest);
            let link = match self.judge(catalog, last, verdicts).await? {
                Verdict::Own(link) => link,
                Verdict::Corrupt => continue,
                Verdict::Foreign => return Ok(End::Foreign(last)),
            };
            return Ok(End::Own(Cursor {
                end: last.label.point(),
                link,
                manifest,
                snapshot_bytes: catalog.parts_of(&manifest)?.iter().map(|part| part.size_bytes).sum(),
                chunks: chain.len() as u64,
                chunk_bytes: chain.iter().map(|chunk| chunk.size_bytes).sum(),
                has_current_keys: chain.iter().chain([&manifest]).all(|object| object.keys.includes(keys)),
                rests_on_plaintext: !keys.is_empty()
                    && chain.iter().chain([&manifest]).any(|object| object.keys.is_empty()),
            }));
        }
    }

    /// Compares a chunk or a manifest with this node's log, as far as that reaches back.
    async fn judge(
        &self,
        catalog: &Catalog,
        object: Object,
        verdicts: &mut Verdicts,
    ) -> Result<Verdict, Error> {
        if let Some(verdict) = verdicts.get(&object.id()) {
            return Ok(*verdict);
        }
        if !self.has_committed(object.index()).await? {
            verdicts.insert(object.id(), Verdict::Foreign);
            return Ok(Verdict::Foreign);
        }
        let series = &catalog.series;
        // It predates the encryption, or its key was retired. A snapshot with the current keys replaces it.
        if series.check_keys(&object).is_err() {
            verdicts.insert(object.id(), Verdict::Own(Link::begin()));
            return Ok(verdicts[&object.id()]);
        }

        let parse = |label, body| match label {
            Label::Chunk { .. } => decode_entries(label, body),
            Label::Manifest { .. } | Label::Part { .. } | Label::Check { .. } => Ok(Vec::new()),
        };
        let verdict = match unless_corrupt(series.read(object, parse).await)? {
            None => Verdict::Corrupt,
            Some((head, entries)) => {
                let link = head.link.map_or_else(Link::begin, |link| link.extend(&entries));
                let hashes = head.entry_hash.zip(self.entry_hash(object.index()).await);
                if hashes.is_some_and(|(theirs, own)| theirs != own) || self.contradicts_log(entries).await {
                    Verdict::Foreign
                } else {
                    Verdict::Own(link)
                }
            }
        };
        verdicts.insert(object.id(), verdict);
        Ok(verdict)
    }

    /// Whether the cluster has committed the entry at `index`. If so, it is in this node's log or snapshot.
    async fn has_committed(&self, index: LogIndex) -> Result<bool, Error> {
        // Only a new leader needs the barrier. The last upload of a cluster that is shutting down has no majority.
        if self.node.status().await.map_err(Error::node)?.commit_index < index {
            self.node
                .request(ClientRequest::Barrier, RequestOptions::default())
                .await
                .map_err(Error::node)?;
            if self.node.status().await.map_err(Error::node)?.commit_index < index {
                return Ok(false);
            }
        }
        self.wait_for_disk(index).await?;
        Ok(true)
    }

    async fn contradicts_log(&self, entries: Vec<Entry>) -> bool {
        let log = self.log.clone();
        let object_bytes = self.object_bytes();
        let compare = move || {
            let mut rest = &entries[..];
            while let Some((first, last)) = rest.first().zip(rest.last()) {
                let own = log.read(first.id.index, last.id.index, object_bytes).unwrap_or_default();
                if own
                    .iter()
                    .zip(rest)
                    .any(|(own, theirs)| own.id != theirs.id || command(own) != command(theirs))
                {
                    return true;
                }
                rest = &rest[own.len().max(1)..];
            }
            false
        };
        blocking(compare).await
    }

    /// The hash of the last command up to a committed `index`, if it is in this node's log. Other entries, such as the
    /// first one of a leader, can be the same in different histories.
    pub(super) async fn entry_hash(&self, index: LogIndex) -> Option<u64> {
        self.wait_for_disk(index).await.ok()?;
        let log = self.log.clone();
        let find = move || {
            for index in (1..=index.get()).rev().map(LogIndex::new) {
                let entries = log.read(index, index, 0).ok()?;
                if entries.first()?.kind == EntryKind::Normal {
                    return Some(XxHash3_64::oneshot(&encode_entries(&entries)));
                }
            }
            None
        };
        blocking(find).await
    }
}
