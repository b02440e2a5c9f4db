//! Rereads the log of a running node from the disk, past the page cache, while the log is written.
//!
//! Only flushed records are read. The unused space after them holds nothing that could be lost.

use std::io;
use std::ops::ControlFlow;
use std::path::Path;

use lograft_os::{Os, ReadFile};
use lograft_types::{Identity, LogIndex};

use crate::error::LogError;
use crate::reader::LogReader;
use crate::record::{HEADER_BYTES, Record, RecordKind, RecordRead, record_size_bytes, u32_at};
use crate::recovery::corrupt;
use crate::segment::{FIRST_RECORD, SegmentHeader, segment_path};
use crate::summary::{Copies, summary_path};

/// The size of one read, unless a record is larger.
const READ_BYTES: u64 = 1 << 20;

impl<O: Os> LogReader<O> {
    /// Checks the summary and the flushed records. Calls `progress` with the size of each read; it may block to set the
    /// pace, or end the check early.
    ///
    /// # Errors
    /// The first [corruption](LogError::corruption) that is found, or another I/O error.
    pub fn scrub(
        &self,
        os: &O,
        identity: Identity,
        progress: &mut dyn FnMut(u64) -> ControlFlow<()>,
    ) -> Result<(), LogError> {
        let first = self.first_segment();
        let end = self.flushed().summarized;
        let copies = Copies::read(self.dir(), identity, |path| os.open_uncached(path))?;
        // If the log was flushed meanwhile, a copy may have been read half written, and both are new anyway.
        let path = summary_path(self.dir());
        if !copies.are_intact() && self.flushed().records == end && os.exists(&path) {
            return Err(corrupt(path, 0, LogIndex::ZERO, "a copy of the log's summary is corrupt"));
        }
        for id in first..=end.segment {
            let path = segment_path(self.dir(), id);
            let scrubbed = match os.open_uncached(&path) {
                Ok(file) => scrub_segment(
                    &file,
                    &path,
                    (identity, id),
                    (id == end.segment).then_some(end.offset),
                    progress,
                ),
                // Without the summary, the whole directory was moved. The log notices if that matters.
                Err(error)
                    if error.kind() == io::ErrorKind::NotFound && os.exists(&summary_path(self.dir())) =>
                {
                    Err(corrupt(path, 0, LogIndex::ZERO, "the segment file is missing"))
                }
                Err(error) => Err(LogError::io("open", path)(error)),
            };
            // The segment may have been compacted meanwhile.
            if id >= self.first_segment() && scrubbed?.is_break() {
                break;
            }
        }
        Ok(())
    }
}

/// Checks a segment's header, and its records up to `end` or else up to its end record.
fn scrub_segment(
    file: &impl ReadFile,
    path: &Path,
    (identity, id): (Identity, u64),
    end: Option<u64>,
    progress: &mut dyn FnMut(u64) -> ControlFlow<()>,
) -> Result<ControlFlow<()>, LogError> {
    let corrupt = |offset, reason| corrupt(path.to_owned(), offset, LogIndex::ZERO, reason);
    let read = |offset, count: u64| {
        let mut bytes = vec![0; count as usize];
        file.read_at(offset, &mut bytes).map(|()| bytes).map_err(LogError::io("read", path))
    };
    let header = SegmentHeader::new(identity, id, file.size_bytes().map_err(LogError::io("read", path))?);
    if SegmentHeader::decode(&read(0, FIRST_RECORD)?) != Ok(header) {
        return Err(corrupt(0, "the header of the segment is corrupt"));
    }
    let limit = end.unwrap_or(header.size_bytes);
    let mut offset = FIRST_RECORD;
    let mut wanted = READ_BYTES;
    while Some(offset) != end {
        let bytes = read(offset, wanted.min(limit - offset))?;
        if progress(bytes.len() as u64).is_break() {
            return Ok(ControlFlow::Break(()));
        }
        let mut rest = &bytes[..];
        while let RecordRead::Record { record, .. } = Record::decode(rest, offset, header.seed) {
            if record.kind == RecordKind::SegmentEnd {
                return Ok(ControlFlow::Continue(()));
            }
            rest = &rest[record.size_bytes() as usize..];
            offset += record.size_bytes();
        }
        // The next record is corrupt, unless the read has cut it off.
        let size_bytes = record_size_bytes(
            rest.first_chunk::<HEADER_BYTES>().map_or(0, |header| u32_at(header, 8) as usize),
        );
        if Some(offset) != end && (size_bytes <= rest.len() as u64 || size_bytes > limit - offset) {
            return Err(corrupt(offset, "a record is corrupt"));
        }
        wanted = size_bytes.max(READ_BYTES);
    }
    Ok(ControlFlow::Continue(()))
}

#[cfg(test)]
mod tests {
    use lograft_mem_os::MemOs;

    use super::*;
    use crate::Log;
    use crate::testing::{IDENTITY, dir, entries, entry, hard_state, open, try_open, write};

    fn finding(os: &MemOs, log: &Log<MemOs>) -> Option<String> {
        let scrubbed = log.reader().scrub(os, IDENTITY, &mut |_| ControlFlow::Continue(()));
        scrubbed.err().map(|error| error.corruption().unwrap())
    }

    #[test]
    fn a_scrub_finds_on_the_disk_whatever_recovery_would_refuse() {
        let os = MemOs::new();
        let (mut log, _) = open(&os);
        log.append_write(&write(1, Some(hard_state(1, 0)), entries(1..=100, 1))).unwrap();
        log.write_sync_marker().unwrap();
        log.append_write(&write(2, None, entries(101..=102, 1))).unwrap();
        for (id, bit) in [1, 2].into_iter().flat_map(|id| (0..8 * 8192).step_by(61).map(move |bit| (id, bit)))
        {
            let path = segment_path(dir(), id);
            os.flip_bit_on_disk(&path, bit);
            let is_found = finding(&os, &log).is_some();
            os.flip_bit_on_disk(&path, bit);
            let copy = os.crash(0);
            copy.flip_bit(&path, bit);
            assert_eq!(is_found, try_open(&copy).is_err(), "bit {bit} of segment {id}");
        }
        os.flip_bit_on_disk(&summary_path(dir()), 8 * 8200);
        assert!(finding(&os, &log).unwrap().contains("summary"));
    }

    #[test]
    fn records_may_be_larger_than_a_read_and_a_sealed_segment_can_be_removed() {
        let os = MemOs::new();
        let (mut log, _) = open(&os);
        let large = [3 << 19, 700_000, 700_000]
            .into_iter()
            .zip(1..)
            .map(|(size, index)| entry(index, 1, &vec![7; size]));
        log.append_write(&write(1, Some(hard_state(1, 0)), large.collect())).unwrap();
        log.flush().unwrap();
        assert_eq!(finding(&os, &log), None);
        os.flip_bit_on_disk(&segment_path(dir(), 2), 8 * 2_500_000);
        assert!(finding(&os, &log).is_some());

        log.seal();
        log.prepare_next().unwrap();
        log.commit(LogIndex::new(3));
        log.compact(LogIndex::new(3));
        log.flush().unwrap();
        log.take_removal().unwrap().run().unwrap();
        assert_eq!(finding(&os, &log), None);
    }
}
