//! What a series can restore, judged by the names of its objects.

use std::io;
use std::sync::Arc;

use lograft_os::clock::unix_time_ms;
use lograft_types::LogIndex;

use crate::Error;
use crate::bucket::Bucket;
use crate::keys::{KeyError, KeyIds, Keys, MISSING_KEY_REMEDY};
use crate::object::{CHECKS, CHUNKS, Label, MANIFESTS, Object, PARTS, Point, Series};

/// The objects of a series, each kind in the order of their indexes.
#[derive(Debug)]
pub struct Catalog {
    /// Whose objects these are.
    pub series: Series,
    pub(crate) manifests: Vec<Object>,
    pub(crate) parts: Vec<Object>,
    pub(crate) chunks: Vec<Object>,
    checks: Vec<Object>,
    /// The manifests and chunks that [`Trust`] has set aside.
    refused: Vec<Object>,
}

/// The rule that a reader with a key sets aside plaintext after the first encrypted snapshot: anyone may have written it.
#[derive(Clone, Copy, Debug)]
pub(crate) struct Trust {
    /// `None` if nothing is set aside.
    plaintext_until: Option<LogIndex>,
}

impl Trust {
    pub(crate) fn new(series: &Series, manifests: &[Object]) -> Self {
        if series.keys.check_plaintext().is_ok() {
            return Self { plaintext_until: None };
        }
        let first_encrypted = manifests.iter().find(|manifest| !manifest.keys.is_empty());
        Self { plaintext_until: first_encrypted.map(Object::index) }
    }

    pub(crate) fn admits(self, object: &Object) -> bool {
        !object.keys.is_empty() || self.plaintext_until.is_none_or(|until| object.index() <= until)
    }

    /// Whether a snapshot may take the place of all others up to its index. Plaintext never replaces an encrypted one.
    pub(crate) fn may_replace(self, manifest: &Object) -> bool {
        !manifest.keys.is_empty() || self.plaintext_until.is_none_or(|until| manifest.index() < until)
    }
}

/// A period in which every point can be restored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Span {
    /// The first point.
    pub from: Point,
    /// The last point.
    pub to: Point,
    /// Why the span ends; `None` if the series ends there.
    pub gap: Option<Gap>,
}

/// Why a period cannot be restored.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Gap {
    /// The cluster had discarded the entries before it could upload them.
    Recorded,
    /// Objects were uploaded, and are gone.
    Missing,
}

impl Catalog {
    /// Lists the series in a bucket whose names begin with `wanted`, the one that ended last at the end.
    ///
    /// # Errors
    /// Fails if the bucket does, or has no such series.
    pub async fn all(bucket: &Arc<dyn Bucket>, keys: &Keys, wanted: &str) -> Result<Vec<Self>, Error> {
        let mut all = Vec::new();
        for dir in bucket.directories().await? {
            if let Some(series) = Series::parse(bucket, keys, &dir).filter(|_| dir.starts_with(wanted)) {
                all.push(Self::list(series, LogIndex::ZERO).await?);
            }
        }
        all.retain(|catalog| catalog.end().index > LogIndex::ZERO);
        all.sort_by_key(|catalog| (catalog.end().time_ms, catalog.series.lineage));
        let of = if wanted.is_empty() { "" } else { " of that series" };
        if all.is_empty() {
            Err(Error::NotFound(format!("there is no backup{of} at this URL")))
        } else {
            Ok(all)
        }
    }

    /// Lists the objects from an index on. Manifests come first, because all that they refer to was uploaded earlier.
    pub(crate) async fn list(series: Series, from: LogIndex) -> io::Result<Self> {
        let manifests = series.list(MANIFESTS, LogIndex::ZERO).await?;
        Self::with_manifests(series, manifests, from).await
    }

    /// Lists the objects from the newest snapshot on.
    pub(crate) async fn latest(series: Series) -> io::Result<Self> {
        Self::since_snapshot(series, None).await
    }

    /// Lists the objects from the newest snapshot before an index on; all if there is none.
    pub(crate) async fn since_snapshot(series: Series, before: Option<LogIndex>) -> io::Result<Self> {
        let manifests = series.list(MANIFESTS, LogIndex::ZERO).await?;
        let is_early = |index: &LogIndex| before.is_none_or(|before| *index < before);
        let trust = Trust::new(&series, &manifests);
        let admitted = manifests.iter().filter(|manifest| trust.admits(manifest));
        let from = admitted.map(Object::index).rfind(is_early).unwrap_or_default();
        Self::with_manifests(series, manifests, from).await
    }

    async fn with_manifests(series: Series, mut manifests: Vec<Object>, from: LogIndex) -> io::Result<Self> {
        let (parts, mut chunks, checks) = tokio::try_join!(
            series.list(PARTS, from),
            series.list(CHUNKS, from),
            series.list(CHECKS, LogIndex::new(1)),
        )?;
        let trust = Trust::new(&series, &manifests);
        manifests.retain(|manifest| manifest.index() >= from);
        let mut refused = Vec::new();
        for objects in [&mut manifests, &mut chunks] {
            refused.extend(objects.iter().filter(|object| !trust.admits(object)).copied());
            objects.retain(|object| trust.admits(object));
        }
        refused.sort_by_key(Object::index);
        Ok(Self { series, manifests, parts, chunks, checks, refused })
    }

    /// Names the objects after `index` that were set aside, if there are any.
    pub(crate) fn refusal_after(&self, index: LogIndex) -> Option<String> {
        let refused = &self.refused[self.refused.partition_point(|object| object.index() <= index)..];
        if refused.is_empty() {
            return None;
        }
        Some(format!("cannot use {}: {}", self.series.paths(refused), KeyError::Plaintext))
    }

    /// The last index, including what was set aside. That may be genuine, so an earlier state is not the latest one.
    pub(crate) fn claimed_end(&self) -> LogIndex {
        self.end().index.max(self.refused.last().map_or(LogIndex::ZERO, Object::index))
    }

    /// When the cluster last found the latest state to be restorable, in milliseconds since the Unix epoch.
    pub fn checked_ms(&self) -> Option<u64> {
        // Not the latest time, which a fast clock may have written.
        let now_ms = unix_time_ms();
        self.checks
            .iter()
            .map(|check| check.label.point().time_ms)
            .min_by_key(|time_ms| time_ms.abs_diff(now_ms))
    }

    /// Each set of keys that objects are encrypted for, with the last point that it was used for.
    pub fn key_periods(&self) -> Vec<(KeyIds, Point)> {
        let mut periods: Vec<(KeyIds, Point)> = Vec::new();
        for object in self.manifests.iter().chain(&self.chunks).chain(&self.refused) {
            let point = object.label.point();
            match periods.iter_mut().find(|(keys, _)| *keys == object.keys) {
                Some((_, last)) if last.index < point.index => *last = point,
                Some(_) => {}
                None => periods.push((object.keys, point)),
            }
        }
        periods.sort_by_key(|(_, last)| last.index);
        periods
    }

    /// Checks that there is a key for the newest encrypted object, if there is one.
    pub(crate) fn check_keys(&self) -> Result<(), Error> {
        let objects = self.parts.iter().chain(&self.chunks).chain(&self.manifests);
        let newest = objects
            .filter(|object| !object.keys.is_empty())
            .max_by_key(|object| (object.index(), object.stored_ms));
        newest.map_or(Ok(()), |newest| self.series.check_keys(newest))
    }

    /// The first point that was uploaded, and has not expired.
    pub(crate) fn start(&self) -> Point {
        self.manifests.first().map(|first| first.label.point()).unwrap_or_default()
    }

    /// The chunks that have entries after `index`.
    pub(crate) fn chunks_after(&self, index: LogIndex) -> &[Object] {
        &self.chunks[self.chunks.partition_point(|chunk| chunk.index() <= index)..]
    }

    /// The total size of the objects.
    pub fn size_bytes(&self) -> u64 {
        [&self.manifests, &self.parts, &self.chunks]
            .into_iter()
            .flatten()
            .map(|object| object.size_bytes)
            .sum()
    }

    /// The numbers of snapshots and of chunks.
    pub const fn counts(&self) -> (usize, usize) {
        (self.manifests.len(), self.chunks.len())
    }

    /// The newest point that was uploaded, even if it cannot be restored.
    pub fn end(&self) -> Point {
        self.manifests
            .last()
            .into_iter()
            .chain(self.chunks.last())
            .map(|object| object.label.point())
            .max_by_key(|point| point.index)
            .unwrap_or_default()
    }

    /// The periods that can be restored, oldest first.
    pub fn spans(&self) -> Vec<Span> {
        let mut spans: Vec<Span> = Vec::new();
        for manifest in &self.manifests {
            let from = manifest.label.point();
            if spans.last().is_none_or(|last| last.to.index < from.index) && self.parts_of(manifest).is_ok() {
                let to = self.chain(from.index).last().map_or(from, |chunk| chunk.label.point());
                spans.push(Span { from, to, gap: self.gap_after(to.index) });
            }
        }
        spans
    }

    /// Why no chunk continues after `index`; `None` if the series ends there.
    pub(crate) fn gap_after(&self, index: LogIndex) -> Option<Gap> {
        let next = self
            .chunks
            .iter()
            .chain(&self.manifests)
            .filter(|object| object.index() > index)
            .min_by_key(|object| object.index())?;
        Some(match next.label {
            Label::Manifest { restart_after: Some(end), .. } if end <= index => Gap::Recorded,
            Label::Manifest { .. } | Label::Chunk { .. } | Label::Part { .. } | Label::Check { .. } => {
                Gap::Missing
            }
        })
    }

    /// The chunks that lead from `index` as far as possible. They may overlap.
    pub(crate) fn chain(&self, mut index: LogIndex) -> Vec<Object> {
        let mut chain = Vec::new();
        for chunk in self.chunks_after(index) {
            if chunk.after() <= index {
                index = chunk.index();
                chain.push(*chunk);
            }
        }
        chain
    }

    /// The parts of a snapshot, in order.
    pub(crate) fn parts_of(&self, manifest: &Object) -> Result<Vec<Object>, Error> {
        find_parts(&self.series, &self.parts, manifest)
    }
}

/// Checks that a node without a key writes beside no encrypted snapshot, in any series.
///
/// Encryption belongs to the URL, because a restored cluster has the secrets of its predecessor, but a series of its own.
pub(crate) async fn check_encryption(own: &Series) -> Result<(), Error> {
    if !own.keys.ids().is_empty() {
        return Ok(());
    }
    let dirs = match own.bucket.directories().await {
        // The first upload creates the directory.
        Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
        dirs => dirs?,
    };
    for dir in dirs {
        let Some(other) = Series::parse(&own.bucket, &own.keys, &dir) else { continue };
        let manifests = other.list(MANIFESTS, LogIndex::ZERO).await?;
        if manifests.iter().any(|manifest| !manifest.keys.is_empty()) {
            return Err(Error::Key(format!(
                "the key is missing: the series {other} at this URL is encrypted, so no plaintext is uploaded \
                 beside it: {MISSING_KEY_REMEDY}, or use another --backup-url"
            )));
        }
    }
    Ok(())
}

/// Finds the parts of a snapshot among those that are `listed`.
pub(crate) fn find_parts(
    series: &Series,
    listed: &[Object],
    manifest: &Object,
) -> Result<Vec<Object>, Error> {
    let Label::Manifest { at, upload, parts, .. } = manifest.label else {
        unreachable!("only a manifest has parts")
    };
    let candidates = &listed[listed.partition_point(|part| part.index() < at.index)..];
    let part = |number| {
        let label = Label::Part { index: at.index, upload, number };
        let found = candidates.iter().find(|part| part.label == label && part.size_bytes > 0);
        found.copied().ok_or_else(|| Error::Corrupt(format!("{series}/{label}-* is missing")))
    };
    (0..parts).map(part).collect()
}
