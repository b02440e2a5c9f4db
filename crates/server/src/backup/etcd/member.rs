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
use super::roster::Roster;
pub(crate) use super::state::Member;
use super::state::State;
use super::wal::Wal;
use super::{EtcdError, convert, corrupt};

/// etcd begins a new segment after 64 MB.
const MAX_FILE_BYTES: u64 = 1 << 30;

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
    snap_dir: &Path,
    wal_dir: &Path,
    limits: &Limits,
    progress: &mut dyn FnMut(u64, u64),
) -> Result<MemberData, EtcdError> {
    let segments = numbered_files(wal_dir, ".wal")?;
    let mut state = State::read(&mut Database::open(database, progress)?, MIN_RECENT_HISTORY_BYTES as usize)?;
    let roster = match numbered_files(snap_dir, ".snap")?.iter().rfind(|(_, index)| *index <= state.index) {
        Some((path, index)) => Roster::decode(&read_file(path)?, *index)?,
        None => Roster::default(),
    };
    let first = segments.iter().rposition(|(_, index)| *index <= roster.index);
    let first =
        first.ok_or_else(|| corrupt(format!("the start of the log is not in {}", wal_dir.display())))?;
    let mut wal = Wal::after(state.index);
    for (number, (path, _)) in segments.iter().enumerate().skip(first) {
        wal.read(&read_file(path)?, number + 1 == segments.len())?;
        // etcd records no times. With whole minutes, members that stopped together usually get the same state.
        let written_ms = (fs::metadata(path)?.mtime().max(0).cast_unsigned() / 60).saturating_mul(60_000);
        state.data.time_ms = written_ms.min(lograft_os::clock::unix_time_ms());
    }
    replay(state, roster, wal, limits)
}

pub(super) fn replay(
    mut state: State,
    roster: Roster,
    mut wal: Wal,
    limits: &Limits,
) -> Result<MemberData, EtcdError> {
    let applied_term = wal.applied_term;
    // A snapshot from the leader has replaced these entries.
    wal.tail.retain(|entry| entry.term >= applied_term);
    let (term, index) = wal.tail.last().map_or((applied_term, state.index), |last| (last.term, last.index));
    if wal.hard_state.commit > index || index != state.index + wal.tail.len() as u64 {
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
        (roster.after(&wal.member_changes, &state)?, EntryId::new(Term::new(term), LogIndex::new(index)));
    let (store, warnings) = convert(state, last.index, limits)?;
    Ok(MemberData { identity, members, last, replayed: wal.tail.len(), store, warnings })
}

fn read_file(path: &Path) -> Result<Vec<u8>, EtcdError> {
    let file = fs::metadata(path)?;
    if !file.is_file() || file.len() > MAX_FILE_BYTES {
        return Err(corrupt(format!("{} is too large, or not a file", path.display())));
    }
    Ok(fs::read(path)?)
}

/// Returns the segments or snapshots in order, each with the log index in its name.
fn numbered_files(dir: &Path, suffix: &str) -> Result<Vec<(PathBuf, u64)>, EtcdError> {
    let index = |path: &Path| {
        let (_, index) = path.file_name()?.to_str()?.strip_suffix(suffix)?.split_once('-')?;
        u64::from_str_radix(index, 16).ok()
    };
    let mut files = Vec::new();
    for entry in
        fs::read_dir(dir).map_err(|error| corrupt(format!("cannot read {}: {error}", dir.display())))?
    {
        let path = entry?.path();
        files.extend(index(&path).map(|index| (path, index)));
    }
    files.sort();
    Ok(files)
}
