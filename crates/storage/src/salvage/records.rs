//! Finds the intact records of a log. A log may have millions, so each pass decodes them again instead of keeping them.

use std::collections::BTreeMap;
use std::iter;
use std::path::{Path, PathBuf};
use std::sync::Arc;

use bytes::Bytes;
use lograft_types::{Identity, LogIndex};

use super::{Found, Segments};
use crate::error::LogError;
use crate::record::{ALIGNMENT, Record, RecordRead};
use crate::recovery::corrupt;
use crate::segment::{FIRST_RECORD, seed, segment_path};
use crate::summary::Position;

/// The contents of a file that has records from [`FIRST_RECORD`] on.
pub(super) struct RecordFile {
    pub(super) path: PathBuf,
    pub(super) bytes: Bytes,
    pub(super) seed: u32,
}

impl RecordFile {
    pub(super) fn decode(&self, offset: u64) -> RecordRead<'_> {
        Record::decode(self.bytes.get(offset as usize..).unwrap_or_default(), offset, self.seed)
    }

    /// The records with a valid checksum, and their offsets.
    pub(super) fn scan(&self) -> impl Iterator<Item = (u64, RecordRead<'_>)> + Clone {
        let mut next = FIRST_RECORD;
        iter::from_fn(move || {
            while next < self.bytes.len() as u64 {
                let offset = next;
                let read = self.decode(offset);
                next += match read {
                    RecordRead::Record { record, .. } => record.size_bytes(),
                    RecordRead::UnknownKind { .. } | RecordRead::Broken => ALIGNMENT as u64,
                };
                if !matches!(read, RecordRead::Broken) {
                    return Some((offset, read));
                }
            }
            None
        })
    }
}

/// The segments by id, each up to its last intact record.
pub(super) struct Records(BTreeMap<u64, Arc<RecordFile>>);

impl Records {
    /// Fails if a newer version wrote a record.
    pub(super) fn find(segments: &Segments, dir: &Path, identity: Identity) -> Result<Self, LogError> {
        let mut files = BTreeMap::new();
        for (&id, bytes) in segments {
            let mut file =
                RecordFile { path: segment_path(dir, id), bytes: bytes.clone(), seed: seed(identity, id) };
            let mut used_bytes = 0;
            for (offset, read) in file.scan() {
                let RecordRead::Record { record, .. } = read else {
                    let reason = "a newer lograft wrote a record of an unknown kind";
                    return Err(corrupt(segment_path(dir, id), offset, LogIndex::ZERO, reason));
                };
                used_bytes = offset + record.size_bytes();
            }
            file.bytes.truncate(used_bytes as usize);
            files.insert(id, Arc::new(file));
        }
        Ok(Self(files))
    }

    pub(super) fn files(&self) -> impl Iterator<Item = &Arc<RecordFile>> {
        self.0.values()
    }

    /// The intact records from `start` on, in order.
    pub(super) fn since(&self, start: Position) -> impl Iterator<Item = Found<'_>> + Clone {
        let found = self.0.range(start.segment..).flat_map(|(&segment, file)| {
            file.scan().filter_map(move |(offset, read)| match read {
                RecordRead::Record { record, crc } => {
                    Some(Found { start: Position { segment, offset }, record, crc })
                }
                RecordRead::UnknownKind { .. } | RecordRead::Broken => None,
            })
        });
        found.filter(move |found| found.start >= start)
    }

    /// The checksum of the record that `position` follows, if that is intact.
    pub(super) fn crc_before(&self, position: Position) -> Option<u32> {
        let previous_segment = Position { segment: position.segment.saturating_sub(1), offset: 0 };
        let earlier = self.since(previous_segment).take_while(|found| found.start < position);
        earlier.filter(|found| found.next() == position).last().map(|found| found.crc)
    }
}
