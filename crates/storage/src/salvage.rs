//! Reads what is left of a log that recovery has refused.
//!
//! Records are found by their checksums, wherever they are. The [summary](crate::summary) says which ids belong to the
//! log, so an entry that was replaced is left out even if the record that replaced it is lost. The summary itself may
//! be old, so it is first checked against the records after it: see [`mod@reconcile`]. Nothing is changed.
//!
//! A long log stays in mapped files, and no memory is kept for each record.
//!
//! Caveat: a segment with an unreadable sector cannot be mapped, and is copied into memory.

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};

use bytes::Bytes;
use lograft_os::{Os, PAGE_BYTES, ReadFile, is_unreadable};
use lograft_types::{EntryId, Identity, LogIndex};

use crate::directory::format::LAST_EARLY_FORMAT;
use crate::error::LogError;
use crate::record::{HEADER_BYTES, Record, RecordKind, SegmentStart, decode_hard_state};
use crate::recovery::{MAX_COPIED_BYTES, corrupt, derive_summary, segment_ids};
use crate::segment::{FIRST_RECORD, MAX_SEGMENT_BYTES, SegmentHeader, segment_path};
use crate::summary::{Copies, Position, Summary, summary_path};

mod entries;
mod reconcile;
mod records;

pub use entries::Entries;
pub use reconcile::Ambiguity;
use reconcile::{End, Fact, reconcile};
use records::Records;

/// What the first segment of a [rewritten](crate::Log::rewrite) log has in place of the previous segment's checksum.
pub(crate) const REWRITE_CRC: u32 = 0;

/// What a log has held, and which of its entries are intact.
#[derive(Clone, Debug)]
pub struct Salvage {
    /// Covers every term, vote and entry that the log has reported as durable.
    pub summary: Summary,
    /// The intact entries, by index.
    pub entries: Entries,
    /// The most advanced intact entry. After [`Ambiguity::Entries`], it may lie beyond the summary.
    pub newest_intact: EntryId,
    /// Whether the configurations have the feature levels of the commits before release 0.1.
    pub has_early_levels: bool,
    /// The first segment in which durable records are lost.
    pub(crate) corrupt_segment: Option<PathBuf>,
}

/// The contents of the segment files, by id.
type Segments = BTreeMap<u64, Bytes>;

/// An intact record.
struct Found<'a> {
    start: Position,
    record: Record<'a>,
    crc: u32,
}

impl Salvage {
    /// Reads the log in `dir`.
    ///
    /// # Errors
    /// [`LogError::Corrupt`] if the vote or the entries' ids are unknown, because the summary is lost or older than
    /// lost records, or if a newer version wrote a record. Any I/O error other than unreadable data.
    pub fn read<O: Os>(os: &O, dir: &Path, identity: Identity) -> Result<Self, LogError> {
        match Self::read_proven(os, dir, identity)? {
            (salvage, None) => Ok(salvage),
            (salvage, Some(ambiguity)) => {
                Err(corrupt(summary_path(dir), 0, salvage.summary.last_index, &ambiguity.to_string()))
            }
        }
    }

    /// Reads what the files in `dir` prove, and also returns why the log may have held more. With such an ambiguity,
    /// the result can start a new cluster, but its node must never vote again.
    ///
    /// # Errors
    /// [`LogError::Corrupt`] if the summary is lost, or a newer version wrote a record. Any I/O error other than
    /// unreadable data.
    pub fn read_proven<O: Os>(
        os: &O,
        dir: &Path,
        identity: Identity,
    ) -> Result<(Self, Option<Ambiguity>), LogError> {
        let copies = Copies::read(dir, identity, |path| os.open(path))?;
        let derived = derive_summary(os, dir, identity)?;
        let has_early_levels = derived.as_ref().is_some_and(|(format, _)| *format <= LAST_EARLY_FORMAT);
        let Some(stored) = derived.as_ref().map(|(_, summary)| summary).or(copies.newest()) else {
            let reason = "both copies of the log's summary are lost, so the term and the vote are unknown";
            return Err(corrupt(summary_path(dir), 0, LogIndex::ZERO, reason));
        };
        let mut segments = Segments::new();
        let mut read_bytes = 0;
        for id in segment_ids(os, dir)? {
            let path = segment_path(dir, id);
            let bytes =
                read_around_bad_sectors(os, &path, read_bytes).map_err(LogError::io("read", &path))?;
            read_bytes += bytes.len() as u64;
            segments.insert(id, bytes);
        }
        let records = Records::find(&segments, dir, identity)?;

        let proven = records_after(stored.end, &records, &segments);
        let end = proven.clone().last().map_or(stored.end, |(found, _)| found.next());
        let mut reached = stored.end;
        let facts = proven.flat_map(|(found, follows_gap)| {
            reached = found.next();
            found.facts(follows_gap)
        });
        let mut summary = stored.clone();
        let mut ambiguity = reconcile(&mut summary, facts, classify_end(end, &segments)).err();
        // A failing disk may return other records in each pass.
        if ambiguity.is_none() && reached != end {
            ambiguity = Some(Ambiguity::End);
        }
        // If an old summary and an old segment have come back, a log that was in use looks like an unfinished rewrite.
        let later = records.since(stored.end);
        let mut rewritten = later.skip_while(|found| !found.begins_unfinished_rewrite(&segments));
        if rewritten.any(|found| found.adds_to(&summary)) {
            ambiguity = Some(Ambiguity::Contradiction);
        }
        summary.end = end;

        let mut entries = Entries::default();
        for file in records.files() {
            entries.insert_file(file, |id| summary.id_at(id.index) == Some(id));
        }
        let corrupt_segment = first_gap(&records, end).map(|gap| segment_path(dir, gap.segment));
        let intact = records
            .since(Position::default())
            .filter(|found| matches!(found.record.kind, RecordKind::Entry(_)));
        let newest_intact = intact.map(|found| found.record.id()).max_by_key(|id| (id.term, id.index));
        let newest_intact = newest_intact.unwrap_or(EntryId::ORIGIN);
        Ok((Self { summary, entries, newest_intact, has_early_levels, corrupt_segment }, ambiguity))
    }

    /// Drops the entry at `first`, which must be above 0, and all later ones.
    pub fn truncate(&mut self, first: LogIndex) {
        self.entries.remove_from(first);
        let summary = &mut self.summary;
        summary.last_index = summary.last_index.min(first.prev().unwrap_or_default());
        summary.committed = summary.committed.min(summary.last_index);
    }
}

impl Found<'_> {
    /// Where the next record begins.
    fn next(&self) -> Position {
        if self.record.kind == RecordKind::SegmentEnd {
            return Position { segment: self.start.segment + 1, offset: FIRST_RECORD };
        }
        Position { offset: self.start.offset + self.record.size_bytes(), ..self.start }
    }

    /// The log was durable up to here when the record was written.
    fn durable(&self) -> Position {
        Position { offset: self.record.durable, ..self.start }
    }

    fn segment_start(&self) -> Option<SegmentStart> {
        if self.record.kind != RecordKind::SegmentStart {
            return None;
        }
        SegmentStart::decode(self.record.payload)
    }

    /// The checksum of the record that was written before this one.
    fn prev_crc(&self) -> u32 {
        self.segment_start().map_or(self.record.prev_crc, |start| start.prev_segment_crc)
    }

    /// Whether this record begins a rewritten log, and the old one still exists. No node has used such a log.
    fn begins_unfinished_rewrite(&self, segments: &Segments) -> bool {
        let Some(start) = self.segment_start() else { return false };
        let older = segments.range(..self.start.segment).next_back();
        start.prev_segment_crc == REWRITE_CRC && older.is_some_and(|(id, _)| *id < start.prev_segment)
    }

    /// Whether the record is more than a copy of something that `summary` covers.
    fn adds_to(&self, summary: &Summary) -> bool {
        match self.record.kind {
            RecordKind::Entry(_) => self.record.id().index > summary.last_index,
            RecordKind::HardState | RecordKind::Reset => true,
            RecordKind::SyncMarker | RecordKind::SegmentStart | RecordKind::SegmentEnd => false,
        }
    }

    /// What the record shows. A malformed record counts as lost.
    fn facts(&self, follows_gap: bool) -> Vec<Fact> {
        let mut facts = Vec::new();
        if follows_gap {
            facts.push(Fact::Gap);
        }
        // A roll flushes only the segment, not the summary.
        if self.durable() == self.start && self.record.kind != RecordKind::SegmentStart {
            facts.push(Fact::Flushed);
        }

        let id = self.record.id();
        match self.record.kind {
            RecordKind::Entry(_) => facts.push(Fact::Entry(id)),
            RecordKind::Reset => facts.push(Fact::Reset(id)),
            RecordKind::SyncMarker => facts.push(Fact::Last(id)),
            RecordKind::HardState => {
                facts.push(decode_hard_state(&self.record).map_or(Fact::Gap, Fact::Vote))
            }
            RecordKind::SegmentStart => match self.segment_start().zip(id.index.prev()) {
                Some((start, last_index)) => {
                    facts.push(Fact::Vote(start.hard_state));
                    facts.push(Fact::Last(EntryId::new(id.term, last_index)));
                }
                None => facts.push(Fact::Gap),
            },
            RecordKind::SegmentEnd => {}
        }
        facts
    }
}

/// The records from `start` on, up to a torn write, and whether durable records are lost before each.
fn records_after<'a>(
    start: Position,
    records: &'a Records,
    segments: &'a Segments,
) -> impl Iterator<Item = (Found<'a>, bool)> + Clone {
    let later = records.since(start).take_while(move |found| !found.begins_unfinished_rewrite(segments));
    let durable = later.clone().map(|found| found.durable()).fold(start, Position::max);

    let mut next = start;
    let mut last_crc = records.crc_before(start);
    let proven = later.map_while(move |found| {
        let continues = found.start == next && last_crc.is_none_or(|crc| crc == found.prev_crc());
        if !continues && next >= durable {
            return None;
        }
        next = found.next();
        last_crc = Some(found.crc);
        Some((found, !continues))
    });
    proven.fuse()
}

fn classify_end(end: Position, segments: &Segments) -> End {
    let Some(bytes) = segments.get(&end.segment) else { return End::Lost };
    let rest = bytes.get(end.offset as usize..).unwrap_or_default();
    let is_truncated =
        SegmentHeader::decode(bytes).is_ok_and(|header| header.size_bytes > bytes.len() as u64);

    if rest.len() >= HEADER_BYTES && rest.iter().all(|byte| *byte == 0) {
        End::Clean
    } else if is_truncated || rest.is_empty() {
        End::Lost
    } else {
        End::Broken
    }
}

/// The first position before `end` at which a record is lost.
fn first_gap(records: &Records, end: Position) -> Option<Position> {
    let mut records = records.since(Position::default()).peekable();
    let mut next = Position { segment: records.peek()?.start.segment, offset: FIRST_RECORD };
    for found in records {
        if found.start != next {
            break;
        }
        next = found.next();
    }
    (next < end).then_some(next)
}

/// Reads a segment, with ones for the pages that cannot be read. Zeros would look like unused space.
/// `earlier_bytes` is the size of the segments before it.
fn read_around_bad_sectors<O: Os>(os: &O, path: &Path, earlier_bytes: u64) -> std::io::Result<Bytes> {
    let file = os.open(path)?;
    let size_bytes = file.size_bytes()?.min(MAX_SEGMENT_BYTES);
    if earlier_bytes + size_bytes > MAX_COPIED_BYTES
        && let Some(view) = file.view()
    {
        let mut bytes = Bytes::from_owner(view);
        bytes.truncate(size_bytes as usize);
        return Ok(bytes);
    }

    let mut bytes = vec![0; size_bytes as usize];
    if file.read_at(0, &mut bytes).is_err() {
        for (page, offset) in bytes.chunks_mut(PAGE_BYTES).zip((0..).step_by(PAGE_BYTES)) {
            match file.read_at(offset, page) {
                Err(error) if is_unreadable(&error) => page.fill(0xff),
                read => read?,
            }
        }
    }
    Ok(bytes.into())
}

#[cfg(test)]
mod tests;
