//! Reads the data directory of a stopped etcd member: its database, and the rest of its log.
//!
//! The whole log is applied, because an entry may have been acknowledged although this member does not know it to be
//! committed.

use std::fs::{self, File};
use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use lograft_kv::{MIN_RECENT_HISTORY_BYTES, Store};
use lograft_node::Limits;
use lograft_proto::etcd::etcdserverpb::AlarmType;
use lograft_types::{ClusterId, EntryId, Identity, LogIndex, MAX_COUNTER, NodeId, Term};

use super::bolt::Database;
pub(crate) use super::state::Member;
use super::state::State;
use super::wal::Wal;
use super::{EtcdError, convert, corrupt};

/// etcd begins a new segment after 64 MB.
const MAX_SEGMENT_BYTES: u64 = 1 << 30;

/// What an etcd member has stored.
#[derive(Debug)]
pub(crate) struct MemberData {
    pub(crate) identity: Identity,
    pub(crate) members: Vec<Member>,
    /// The last entry of the log.
    pub(crate) last: EntryId,
    /// The number of entries that the database lacked.
    pub(crate) replayed: usize,
    pub(crate) store: Store,
    pub(crate) warnings: Vec<String>,
}

/// Reads a member's files. `progress` receives the bytes read of the database, and their approximate total.
pub(crate) fn read(
    database: &File,
    wal_dir: &Path,
    limits: &Limits,
    progress: &mut dyn FnMut(u64, u64),
) -> Result<MemberData, EtcdError> {
    let segments = segments(wal_dir)?;
    let mut state = State::read(&mut Database::open(database, progress)?, MIN_RECENT_HISTORY_BYTES as usize)?;
    let first = segments.iter().rposition(|(_, index)| *index <= state.index).unwrap_or(0);
    let mut wal = Wal::after(state.index);
    for (number, (path, _)) in segments.iter().enumerate().skip(first) {
        let file = fs::metadata(path)?;
        if !file.is_file() || file.len() > MAX_SEGMENT_BYTES {
            return Err(corrupt(format!("{} is not a segment of the log", path.display())));
        }
        wal.read(&fs::read(path)?, number + 1 == segments.len())?;
        // etcd records no times. With whole minutes, members that stopped together usually get the same state.
        let written_ms = (file.mtime().max(0).cast_unsigned() / 60).saturating_mul(60_000);
        state.data.time_ms = written_ms.min(lograft_os::clock::unix_time_ms());
    }
    replay(state, wal, limits)
}

pub(super) fn replay(mut state: State, mut wal: Wal, limits: &Limits) -> Result<MemberData, EtcdError> {
    let applied_term = if state.term > 0 { state.term } else { wal.applied_term };
    // A snapshot from the leader has replaced these entries.
    wal.tail.retain(|entry| entry.term >= applied_term);
    let (term, index) = wal.tail.last().map_or((applied_term, state.index), |last| (last.term, last.index));
    if wal.commit > index || index != state.index + wal.tail.len() as u64 {
        return Err(corrupt("neither the database nor the log has the last committed entries"));
    }
    if [wal.metadata.cluster, wal.metadata.node, term, index].contains(&0)
        || term.max(index) >= MAX_COUNTER / 2
    {
        return Err(corrupt("the log lacks the member's id, or a valid last entry"));
    }
    wal.tail.iter().try_for_each(|entry| state.replay(entry))?;
    if state.alarms.iter().any(|(alarm, _)| *alarm == AlarmType::Corrupt as i32) {
        return Err(corrupt("etcd has raised the alarm CORRUPT"));
    }
    let identity =
        Identity { cluster: ClusterId::new(wal.metadata.cluster), node: NodeId::new(wal.metadata.node) };
    let (members, last) =
        (state.members.values().cloned().collect(), EntryId::new(Term::new(term), LogIndex::new(index)));
    let (store, warnings) = convert(state, last.index, limits)?;
    Ok(MemberData { identity, members, last, replayed: wal.tail.len(), store, warnings })
}

/// Returns the segments in order, each with the index at which it begins.
fn segments(dir: &Path) -> Result<Vec<(PathBuf, u64)>, EtcdError> {
    let index = |path: &Path| {
        let (_, index) = path.file_name()?.to_str()?.strip_suffix(".wal")?.split_once('-')?;
        u64::from_str_radix(index, 16).ok()
    };
    let missing =
        |why: &dyn std::fmt::Display| corrupt(format!("the log in {} cannot be read: {why}", dir.display()));
    let mut segments = Vec::new();
    for entry in fs::read_dir(dir).map_err(|error| missing(&error))? {
        let path = entry?.path();
        segments.extend(index(&path).map(|index| (path, index)));
    }
    segments.sort();
    if segments.is_empty() { Err(missing(&"it has no segments")) } else { Ok(segments) }
}
