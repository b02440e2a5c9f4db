//! Reads what is left of a log that recovery has refused.
//!
//! Records are found by their checksums, wherever they are. The [summary](crate::summary) says which ids belong to the
//! log, so an entry that was replaced is left out even if the record that replaced it is lost. Nothing is changed.
//!
//! Caveat: all intact entries are held in memory.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use lograft_os::{Os, PAGE_BYTES, ReadFile, is_unreadable};
use lograft_types::{Entry, EntryId, Identity, LogIndex};

use crate::error::LogError;
use crate::record::{ALIGNMENT, Record, RecordKind, RecordRead};
use crate::recovery::{corrupt, segment_ids};
use crate::segment::{FIRST_RECORD, MAX_SEGMENT_BYTES, seed, segment_path};
use crate::summary::{Copies, Position, Summary, summary_path};

/// What a log has held, and which of its entries are intact.
#[derive(Clone, Debug)]
pub struct Salvage {
    /// Covers every term, vote and entry that the log has reported as durable.
    pub summary: Summary,
    /// The intact entries, by index.
    pub entries: BTreeMap<LogIndex, Entry>,
    /// The first segment in which durable records are lost.
    pub(crate) corrupt_segment: Option<PathBuf>,
}

/// An intact record.
struct Found {
    start: Position,
    /// Where the next record begins.
    next: Position,
    /// The log was durable up to here when the record was written.
    durable: Position,
    kind: RecordKind,
    id: EntryId,
    payload: Bytes,
}

impl Salvage {
    /// Reads the log in `dir`.
    ///
    /// # Errors
    /// [`LogError::Corrupt`] if both copies of the summary are lost, because the vote is then unknown, or if a newer
    /// version wrote a record. Any I/O error other than unreadable data.
    pub fn read<O: Os>(os: &O, dir: &Path, identity: Identity) -> Result<Self, LogError> {
        let copies = Copies::read(dir, identity, |path| os.open(path))?;
        let Some(mut summary) = copies.newest().cloned() else {
            let reason = "both copies of the log's summary are lost, so the term and the vote are unknown";
            return Err(corrupt(summary_path(dir), 0, LogIndex::ZERO, reason));
        };
        let mut records = Vec::new();
        for segment in segment_ids(os, dir)? {
            find_records(os, &segment_path(dir, segment), segment, seed(identity, segment), &mut records)?;
        }
        let durable = records.iter().map(|record| record.durable).fold(summary.end, Position::max);
        let (mut entries, mut first_gap) = (BTreeMap::new(), None);
        let mut expected = Position {
            segment: records.first().map_or(0, |first| first.start.segment),
            offset: FIRST_RECORD,
        };
        for record in records {
            if record.start != expected {
                if expected >= durable {
                    // A torn write: nothing from here on was acknowledged.
                    break;
                }
                first_gap.get_or_insert(expected);
            }
            expected = record.next;
            // After a power failure the summary may lag, but only by entries of its last term.
            if let Some(last) = record
                .last_entry()
                .filter(|last| record.start >= summary.end && Some(last.term) == summary.last_term())
            {
                summary.last_index = summary.last_index.max(last.index);
            }
            if let Found { kind: RecordKind::Entry(kind), id, payload, .. } = record
                && summary.id_at(id.index) == Some(id)
            {
                entries.insert(id.index, Entry { id, kind, payload });
            }
        }
        let first_gap = first_gap.or((expected < durable).then_some(expected));
        Ok(Self { summary, entries, corrupt_segment: first_gap.map(|gap| segment_path(dir, gap.segment)) })
    }

    /// Drops the entry at `first`, which must be above 0, and all later ones.
    pub fn truncate(&mut self, first: LogIndex) {
        self.entries.split_off(&first);
        let summary = &mut self.summary;
        summary.last_index = summary.last_index.min(first.prev().unwrap_or_default());
        summary.committed = summary.committed.min(summary.last_index);
    }
}

impl Found {
    /// The log's last entry after this record, if the record shows it.
    fn last_entry(&self) -> Option<EntryId> {
        match self.kind {
            RecordKind::Entry(_) | RecordKind::Reset | RecordKind::SyncMarker => Some(self.id),
            RecordKind::SegmentStart => Some(EntryId::new(self.id.term, self.id.index.prev()?)),
            RecordKind::HardState | RecordKind::SegmentEnd => None,
        }
    }
}

fn find_records<O: Os>(
    os: &O,
    path: &Path,
    segment: u64,
    seed: u32,
    records: &mut Vec<Found>,
) -> Result<(), LogError> {
    let bytes = read_around_bad_sectors(os, path).map_err(LogError::io("read", path))?;
    let (at, mut offset) = (|offset| Position { segment, offset }, FIRST_RECORD);
    while let Some(rest) = bytes.get(offset as usize..) {
        match Record::decode(rest, offset, seed) {
            RecordRead::Record { record, .. } => {
                let start = at(offset);
                offset += record.size_bytes();
                let is_last = record.kind == RecordKind::SegmentEnd;
                let next = if is_last {
                    Position { segment: segment + 1, offset: FIRST_RECORD }
                } else {
                    at(offset)
                };
                let (kind, id, payload) = (record.kind, record.id(), bytes.slice_ref(record.payload));
                records.push(Found { start, next, durable: at(record.durable), kind, id, payload });
            }
            RecordRead::UnknownKind { .. } => {
                return Err(corrupt(
                    path.to_owned(),
                    offset,
                    LogIndex::ZERO,
                    "a newer lograft wrote a record of an unknown kind",
                ));
            }
            RecordRead::Broken => offset += ALIGNMENT as u64,
        }
    }
    Ok(())
}

/// Reads a segment, with zeros for the pages that cannot be read.
fn read_around_bad_sectors<O: Os>(os: &O, path: &Path) -> std::io::Result<Bytes> {
    let file = os.open(path)?;
    let mut bytes = vec![0; file.size_bytes()?.min(MAX_SEGMENT_BYTES) as usize];
    if file.read_at(0, &mut bytes).is_err() {
        for (page, offset) in bytes.chunks_mut(PAGE_BYTES).zip((0..).step_by(PAGE_BYTES)) {
            match file.read_at(offset, page) {
                Err(error) if is_unreadable(&error) => page.fill(0),
                read => read?,
            }
        }
    }
    Ok(bytes.into())
}

#[cfg(test)]
mod tests;
