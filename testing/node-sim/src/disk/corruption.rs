//! Corrupts the files of a simulated disk, and knows which copies are still intact without asking production code.

use std::ops::{ControlFlow, Range};
use std::path::{Path, PathBuf};

use lograft_fuzz_helpers::chance::Chance;
use lograft_mem_os::MemOs;
use lograft_node::{Event, Repair, RepairError, RepairRounds, Round, SnapshotInfo};
use lograft_os::Os as _;
use lograft_storage::incidents::IndexedHash;
use lograft_storage::snapshot::{self, SnapshotFile};
use lograft_storage::{Evidence, record_size_bytes};
use lograft_types::{Entry, LogIndex};

use super::{DIR, Disk};

const HEADER_BYTES: usize = record_size_bytes(0) as usize;

impl Disk {
    /// Whether a file was ever corrupted, or taken out of use by a repair.
    pub(crate) const fn is_suspect(&self) -> bool {
        self.is_suspect
    }

    pub(super) fn paths(&self, extension: &str) -> Vec<PathBuf> {
        let names = self.os.list(Path::new(DIR)).unwrap_or_default();
        names.iter().filter(|name| name.ends_with(extension)).map(|name| Path::new(DIR).join(name)).collect()
    }

    /// Finds a record of this entry that no corruption has touched. `docs/FORMAT.md` has the layout.
    fn find_record(&self, entry: &Entry) -> Option<(PathBuf, Range<usize>)> {
        let id = [entry.id.index.get(), entry.id.term.get()].map(u64::to_le_bytes);
        let length = entry.payload.len();
        self.paths(".log").into_iter().find_map(|path| {
            let bytes = self.os.contents(&path)?;
            let (step, _) =
                bytes.windows(HEADER_BYTES + length).step_by(8).enumerate().find(|(step, record)| {
                    record[16..32] == *id.as_flattened()
                        && record[8..12] == length.to_le_bytes()[..4]
                        && record[HEADER_BYTES..] == entry.payload
                        && !self.is_touched(&path, 8 * step..8 * step + record.len())
                })?;
            Some((path, 8 * step..8 * step + HEADER_BYTES + length))
        })
    }

    /// Whether the disk has an intact record of this entry. A compacted one does not count, even while its segment
    /// exists: the summary may have forgotten its term, and a repair then cannot tell it from a replaced entry.
    pub(crate) fn has_record(&self, entry: &Entry) -> bool {
        entry.id.index > self.compacted && self.durable().holds(entry.id) && self.find_record(entry).is_some()
    }

    /// Whether the disk has an intact snapshot that covers this index.
    pub(crate) fn has_snapshot(&self, index: LogIndex) -> bool {
        let indexes = snapshot::list(&self.os, Path::new(DIR)).unwrap_or_default();
        indexes.into_iter().any(|last| last >= index && self.is_whole(last))
    }

    fn is_whole(&self, snapshot: LogIndex) -> bool {
        self.file(&self.os, snapshot).is_ok_and(|file| file.verify().is_ok())
    }

    /// Flips a bit or zeroes a block: in an entry, a record header, anywhere in a segment, in a snapshot, or in the
    /// second copy of the summary. Returns where. All records must be flushed.
    pub(crate) fn corrupt(&mut self, chance: &mut Chance) -> Option<(PathBuf, Range<usize>)> {
        let anywhere = |extension, chance: &mut Chance| {
            let path = Some(self.paths(extension))
                .filter(|paths| !paths.is_empty())
                .map(|mut paths| paths.swap_remove(chance.index(paths.len())))?;
            let used = self.os.contents(&path)?.iter().rposition(|byte| *byte != 0)? + 1;
            Some((path, 0..used))
        };
        let (path, within) = match chance.below(12) {
            0 => (self.paths(".summary").pop()?, 8192..8192 + 80),
            1..=3 => anywhere(".db", chance)?,
            4..=5 => anywhere(".log", chance)?,
            kind => {
                // The last entries matter most: they have the fewest copies.
                let depth = chance.pick(&[1, 4, 30]);
                let (path, record) =
                    self.find_record(self.durable().entries().iter().nth_back(chance.index(depth))?)?;
                (path, record.start..if kind % 2 == 0 { record.start + HEADER_BYTES } else { record.end })
            }
        };
        let byte = within.start + chance.index(within.len());
        let block_bytes = chance.pick(&[1, 1, 512, 4096]);
        let start = byte - byte % block_bytes;
        let bytes = start..self.os.contents(&path)?.len().min(start + block_bytes);
        match block_bytes {
            1 => self.os.flip_bit(&path, 8 * byte as u64 + chance.below(8)),
            _ => self.os.overwrite(&path, start as u64, &vec![0; bytes.len()]),
        };
        self.is_suspect = true;
        self.corrupted.push((path, bytes));
        self.corrupted.last().cloned()
    }

    /// Scrubs the log and these snapshots of a running node.
    pub(crate) fn scrub(&self, snapshots: &[SnapshotInfo]) -> Vec<Event> {
        let progress = &mut |_| ControlFlow::Continue(());
        let log = self
            .log()
            .reader()
            .scrub(&self.os, self.identity, progress)
            .err()
            .and_then(|error| error.corruption());
        let snapshots = snapshots.iter().filter_map(|&SnapshotInfo { id, .. }| {
            let error = SnapshotFile::scrub(&self.os, Path::new(DIR), id, progress).err()?;
            Some(Event::SnapshotCorrupt { id, reason: error.to_string() })
        });
        snapshots.chain(log.map(|reason| Event::LogCorrupt { reason })).collect()
    }

    /// Begins a repair, unless the node can start without one.
    pub(crate) fn open_repair(
        &mut self,
        added_index: LogIndex,
        expected: Option<IndexedHash>,
    ) -> Result<Option<Repair<MemOs>>, RepairError> {
        if expected.is_none() && (!self.is_suspect || self.open_all(&self.os).is_ok()) {
            return Ok(None);
        }
        self.is_suspect = true;
        let mut repair =
            Repair::open(self.os.clone(), Path::new(DIR), self.identity, &self.members, added_index)?;
        expected.map_or(Ok(()), |expected| repair.expect(expected))?;
        Ok(Some(repair))
    }

    /// Rewrites the log: see [`Repair::finish`].
    pub(crate) fn finish_repair(&mut self, rounds: &mut RepairRounds<MemOs>) -> Result<Round, RepairError> {
        self.is_rewritten = true;
        rounds.finish(self.options)
    }

    /// Copies a peer's snapshot, if it is intact.
    pub(crate) fn copy_snapshot(&self, peer: &Self, index: LogIndex) -> Option<SnapshotFile<MemOs>> {
        let path = snapshot::snapshot_path(Path::new(DIR), index);
        self.os.put(&path, peer.os.contents(&path).filter(|_| peer.is_whole(index))?);
        self.file(&self.os, index).ok()
    }

    /// Takes corrupt snapshots that are not in use out of the way, as a starting node does. Returns whether it did.
    pub(crate) fn quarantine_snapshots(&self, in_use: &[SnapshotInfo]) -> bool {
        let dir = Path::new(DIR);
        let mut indexes = snapshot::list(&self.os, Path::new(DIR)).unwrap_or_default();
        indexes.retain(|index| {
            self.is_suspect && in_use.iter().all(|file| file.id.index != *index) && !self.is_whole(*index)
        });
        for index in &indexes {
            Evidence::Snapshot
                .quarantine(&self.os, dir, &snapshot::snapshot_path(dir, *index))
                .expect("the disk works");
        }
        !indexes.is_empty()
    }
}
