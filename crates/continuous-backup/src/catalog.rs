//! What a series can restore, judged by the names of its objects.

use std::io;
use std::sync::Arc;

use lograft_types::LogIndex;

use crate::Error;
use crate::bucket::Bucket;
use crate::object::{CHUNKS, Label, MANIFESTS, Object, PARTS, Point, Series};

/// The objects of a series, each kind in the order of their indexes.
#[derive(Debug)]
pub struct Catalog {
    /// Whose objects these are.
    pub series: Series,
    pub(crate) manifests: Vec<Object>,
    pub(crate) parts: Vec<Object>,
    pub(crate) chunks: Vec<Object>,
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
    pub async fn all(bucket: &Arc<dyn Bucket>, wanted: &str) -> Result<Vec<Self>, Error> {
        let mut all = Vec::new();
        for dir in bucket.directories().await? {
            if let Some(series) = Series::parse(bucket, &dir).filter(|_| dir.starts_with(wanted)) {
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
        let manifests = series.list(MANIFESTS, from).await?;
        Ok(Self {
            manifests,
            parts: series.list(PARTS, from).await?,
            chunks: series.list(CHUNKS, from).await?,
            series,
        })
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
                let to = self.chain(from.index, &[]).last().map_or(from, |chunk| chunk.label.point());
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
            Label::Manifest { .. } | Label::Chunk { .. } | Label::Part { .. } => Gap::Missing,
        })
    }

    /// The chunks that lead from `index` as far as possible, without those that are `corrupt`. They may overlap.
    pub(crate) fn chain(&self, mut index: LogIndex, corrupt: &[Object]) -> Vec<Object> {
        let later = &self.chunks[self.chunks.partition_point(|chunk| chunk.index() <= index)..];
        let continues = |chunk: &&Object| {
            let continues = matches!(chunk.label, Label::Chunk { end, after } if (after..end.index).contains(&index))
                && !corrupt.contains(chunk);
            index = if continues { chunk.index() } else { index };
            continues
        };
        later.iter().filter(continues).copied().collect()
    }

    /// The parts of a snapshot, in order.
    pub(crate) fn parts_of(&self, manifest: &Object) -> Result<Vec<Object>, Error> {
        let Label::Manifest { at, upload, parts, .. } = manifest.label else {
            unreachable!("only a manifest has parts")
        };
        let candidates = &self.parts[self.parts.partition_point(|part| part.index() < at.index)..];
        let part = |number| {
            let label = Label::Part { index: at.index, upload, number };
            candidates
                .iter()
                .find(|part| part.label == label)
                .copied()
                .ok_or_else(|| Error::Corrupt(format!("{}/{label}-* is missing", self.series)))
        };
        (0..parts).map(part).collect()
    }
}
