//! Makes the disk of a stopped node lose flushed writes: a file or a block reverts to an older version, or a file is
//! truncated or deleted.
//!
//! No node can notice a loss that leaves no trace. So the summary is hit only within the limits that
//! `docs/reference/recovery.md` lists. They are checked with the layout in `docs/FORMAT.md`, not with production code.

use std::collections::BTreeMap;
use std::ops::Range;
use std::path::{Path, PathBuf};

use lograft_fuzz_helpers::chance::Chance;
use lograft_os::Os as _;

use super::{DIR, Disk};

/// The size of a sync marker, and of a hard state record.
const SMALL_RECORD_BYTES: usize = 48;
const KIND_OFFSET: usize = 12;
const HARD_STATE_KIND: u8 = 2;
const SYNC_MARKER_KIND: u8 = 5;

/// The number of older versions of the disk that are kept.
const MAX_VERSIONS: usize = 6;

/// What a disk held earlier.
#[derive(Debug, Default)]
pub(super) struct Versions {
    older: Vec<BTreeMap<PathBuf, Vec<u8>>>,
    /// The summary that was lost, while the other files cannot replace it.
    pub(super) needed_summary: Option<Vec<u8>>,
}

/// The fields of a summary's first copy.
struct SummaryFields {
    segment: u64,
    offset: usize,
    term_and_vote: [u64; 2],
    last_term: u64,
}

impl SummaryFields {
    fn decode(bytes: &[u8]) -> Self {
        Self {
            segment: word(bytes, 2),
            offset: word(bytes, 3) as usize,
            term_and_vote: [word(bytes, 4), word(bytes, 5)],
            last_term: word(bytes, 7 + 2 * word(bytes, 1) as usize),
        }
    }
}

fn word(bytes: &[u8], number: usize) -> u64 {
    u64::from_le_bytes(bytes.as_chunks().0[number])
}

fn summary_path() -> PathBuf {
    Path::new(DIR).join("log.summary")
}

fn segment_path(id: u64) -> PathBuf {
    Path::new(DIR).join(format!("{id:016x}.log"))
}

impl Disk {
    /// Keeps the current version of the log's files. All records must be flushed.
    pub(crate) fn keep_version(&mut self) {
        let paths = self.paths(".log").into_iter().chain([summary_path()]);
        let files = paths.filter_map(|path| Some((path.clone(), self.os.contents(&path)?))).collect();
        self.versions.older.push(files);
        if self.versions.older.len() > MAX_VERSIONS {
            self.versions.older.remove(0);
        }
    }

    fn older_version(&self, path: &Path, chance: &mut Chance) -> Option<Vec<u8>> {
        let versions: Vec<_> = self.versions.older.iter().filter_map(|files| files.get(path)).collect();
        if versions.is_empty() {
            return None;
        }
        Some(chance.pick(&versions).clone())
    }

    fn delete(&self, path: &Path) {
        self.os.remove(path).expect("the disk works");
        self.os.sync_dir(Path::new(DIR)).expect("the disk works");
    }

    /// Loses writes to a segment or a snapshot. Returns what was lost.
    pub(crate) fn lose_data_writes(&mut self, chance: &mut Chance) -> Option<String> {
        let paths = self.paths(chance.pick(&[".log", ".log", ".log", ".db"]));
        if paths.is_empty() {
            return None;
        }
        let path = &paths[chance.index(paths.len())];
        let current = self.os.contents(path)?;
        let used = current.iter().rposition(|byte| *byte != 0)? + 1;

        let (fault, lost) = match chance.below(6) {
            0 => {
                self.delete(path);
                ("deleted", 0..used)
            }
            1 => {
                let size = chance.index(used);
                self.os.put(path, current[..size].to_vec());
                ("truncated", size..used)
            }
            _ => {
                let older = self.older_version(path, chance).filter(|older| older.len() == current.len())?;
                let first_change = older.iter().zip(&current[..used]).position(|(old, new)| old != new)?;
                let byte = first_change + chance.index(used - first_change);
                let block_bytes = chance.pick(&[512, 4096, current.len()]);
                let start = byte - byte % block_bytes;
                let end = current.len().min(start + block_bytes);
                self.os.overwrite(path, start as u64, &older[start..end]);
                ("reverted", start.max(first_change)..end.min(used))
            }
        };
        self.is_suspect = true;
        self.corrupted.push((path.clone(), lost.clone()));
        Some(format!("{} is {fault}: {lost:?}", path.display()))
    }

    /// Loses writes to the summary, unless that would leave no trace of a vote or of the log's end. Returns what was
    /// lost.
    pub(crate) fn lose_summary_writes(&mut self, chance: &mut Chance) -> Option<String> {
        let path = summary_path();
        let current = self.os.contents(&path)?;
        let now = SummaryFields::decode(&current);
        if !self.ends_with_intact_marker(&now) {
            return None;
        }

        let (fault, is_needed) = match chance.below(10) {
            0 => {
                self.delete(&path);
                ("deleted", true)
            }
            1 => {
                let size = chance.index(current.len());
                self.os.put(&path, current[..size].to_vec());
                ("truncated", size < current.len() / 2)
            }
            _ => {
                let older = self.older_version(&path, chance)?;
                let then = SummaryFields::decode(&older);
                let hides_vote = then.term_and_vote != now.term_and_vote && then.last_term == now.last_term;
                if hides_vote && !self.has_intact_vote(&now) {
                    return None;
                }
                let reverted_bytes = chance.pick(&[4096, older.len(), older.len(), older.len()]);
                self.os.overwrite(&path, 0, &older[..reverted_bytes]);
                ("reverted", !self.is_intact_between(&then, &now))
            }
        };
        self.is_suspect = true;
        if is_needed {
            self.versions.needed_summary = Some(current);
        }
        Some(format!("the summary is {fault}"))
    }

    /// Puts the lost summary back, if a node is right to refuse to start without it. Returns whether it did.
    pub(crate) fn restore_needed_summary(&mut self) -> bool {
        let Some(summary) = self.versions.needed_summary.take() else { return false };
        self.os.put(&summary_path(), summary);
        true
    }

    /// Whether a fault has hit any of these bytes.
    pub(super) fn is_touched(&self, path: &Path, bytes: Range<usize>) -> bool {
        self.corrupted
            .iter()
            .any(|(file, hit)| file == path && hit.start < bytes.end && bytes.start < hit.end)
    }

    fn ends_with_intact_marker(&self, summary: &SummaryFields) -> bool {
        let path = segment_path(summary.segment);
        let marker = summary.offset - SMALL_RECORD_BYTES..summary.offset;
        let bytes = self.os.contents(&path).unwrap_or_default();
        bytes.get(marker.start + KIND_OFFSET) == Some(&SYNC_MARKER_KIND) && !self.is_touched(&path, marker)
    }

    fn has_intact_vote(&self, summary: &SummaryFields) -> bool {
        self.paths(".log").iter().any(|path| {
            let bytes = self.os.contents(path).unwrap_or_default();
            bytes.windows(SMALL_RECORD_BYTES).enumerate().step_by(8).any(|(offset, record)| {
                record[KIND_OFFSET] == HARD_STATE_KIND
                    && [word(record, 3), word(record, 5)] == summary.term_and_vote
                    && !self.is_touched(path, offset..offset + SMALL_RECORD_BYTES)
            })
        })
    }

    /// Whether the disk has all records that were written between two summaries.
    fn is_intact_between(&self, older: &SummaryFields, newer: &SummaryFields) -> bool {
        (older.segment..=newer.segment).all(|id| {
            let path = segment_path(id);
            let start = if id == older.segment { older.offset } else { 0 };
            self.os.exists(&path) && !self.is_touched(&path, start..usize::MAX)
        })
    }
}
