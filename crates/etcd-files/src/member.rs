//! Reads the data directory of an etcd member: its database, and the rest of its log.
//!
//! The whole log is applied, because an entry may have been acknowledged although this member does not know it to be
//! committed.

use std::os::unix::fs::MetadataExt;
use std::path::{Path, PathBuf};

use lograft_kv::{MIN_RECENT_HISTORY_BYTES, StateMemory, Store, Usage};
use lograft_node::Limits;
use lograft_node::space::budget::Budget;
use lograft_os::{HostOs, Os, ReadFile};
use lograft_proto::etcd::etcdserverpb::AlarmType;
use lograft_types::{EntryId, Identity, Revision, Term};

use super::bolt::reader::Database;
pub use super::clients::ClientFacts;
use super::roster::Roster;
pub use super::state::Member;
use super::state::State;
use super::wal::{Log, Wal};
use super::{EtcdError, convert, corrupt, retry, v2};

/// etcd begins a new segment after 64 MB.
const MAX_FILE_BYTES: u64 = 1 << 30;

/// How often a survey reads the log again, because it may have seen half of a write.
const LOG_RETRIES: usize = 3;

/// The term of the entries that list the initial members. Every leader has a later one, and begins it with an entry.
pub const INITIAL_TERM: Term = Term::new(1);

/// What an etcd member has stored.
#[derive(Debug)]
pub struct MemberData {
    /// The ids of the cluster and of this member.
    pub identity: Identity,
    /// The members after the last entry.
    pub members: Vec<Member>,
    /// The last entry of the log.
    pub last: EntryId,
    /// The last revision that this member knows to be committed.
    pub committed_revision: Revision,
    /// The number of entries that the database lacked.
    pub replayed: usize,
    /// The state after the last entry.
    pub store: Store,
    /// What the operator should know before using the state, one sentence each.
    pub warnings: Vec<String>,
}

/// What decides whether a member can be taken over.
#[derive(Debug)]
pub struct Survey {
    /// The ids of the cluster and of this member.
    pub identity: Identity,
    /// The members after the last entry.
    pub members: Vec<Member>,
    /// The live keys in the database. Writes that are only in the log are not counted.
    pub data: Usage,
    /// The approximate memory of the store that [`read`] would return without a memory limit.
    pub memory: StateMemory,
    /// The keys of the v2 API, including those whose deletion is uncertain.
    pub v2_keys: Vec<String>,
    /// What the database shows about the clients.
    pub clients: ClientFacts,
    /// The limits that the data exceeds, one sentence each.
    pub warnings: Vec<String>,
}

/// Examines a member's files, without holding large values in memory. etcd may be running. `progress` is as for
/// [`read`].
pub fn survey(
    snap_dir: &Path,
    wal_dir: &Path,
    limits: &Limits,
    budget: Budget,
    progress: &mut dyn FnMut(u64, u64),
) -> Result<Survey, EtcdError> {
    let mut state = State::read_sizes(&HostOs.open(&snap_dir.join("db"))?, budget, progress)?;
    let (mut roster, log) = retry(LOG_RETRIES, || {
        let (roster, wal) = read_log(&HostOs, snap_dir, wal_dir, &mut state)?;
        Ok((roster, wal.finish()?))
    })?;
    check_alarms(&state)?;

    for entry in &log.v2_requests {
        if entry.index > roster.index
            && let Some(request) = v2::Request::from_entry(&entry.data)
        {
            roster.v2_keys.apply(&request);
        }
    }
    let v2_keys = roster.v2_keys.names();

    Ok(Survey {
        identity: log.identity,
        members: roster.after(&log.member_changes, &state)?,
        data: state.memory.pairs,
        memory: StateMemory {
            data_bytes: state.memory.data_bytes(),
            history_bytes: state.memory.all_changes_bytes.min(MIN_RECENT_HISTORY_BYTES),
            records_bytes: 0,
        },
        v2_keys,
        clients: ClientFacts::from_state(&state),
        warnings: crate::limits::check(&state.data, limits)?,
    })
}

/// Reads a member's files. `progress` receives the bytes read of the database, and their approximate total.
///
/// The caller must keep etcd from running, by locking the file `db` in `snap_dir`.
pub fn read(
    os: &impl Os,
    snap_dir: &Path,
    wal_dir: &Path,
    limits: &Limits,
    budget: Budget,
    progress: &mut dyn FnMut(u64, u64),
) -> Result<MemberData, EtcdError> {
    let database = os.open(&snap_dir.join("db"))?;
    let mut state =
        State::read(&mut Database::open(&database, progress)?, MIN_RECENT_HISTORY_BYTES as usize, budget)?;
    let (roster, wal) = read_log(os, snap_dir, wal_dir, &mut state)?;
    replay(state, roster, wal, limits)
}

/// Reads the latest Raft snapshot that `state` includes, and the log after it. Sets the time of `state`.
fn read_log(
    os: &impl Os,
    snap_dir: &Path,
    wal_dir: &Path,
    state: &mut State,
) -> Result<(Roster, Wal), EtcdError> {
    let segments = numbered_files(os, wal_dir, ".wal")?;
    let roster = match numbered_files(os, snap_dir, ".snap")?.iter().rfind(|(_, index)| *index <= state.index)
    {
        Some((path, index)) => Roster::decode(&read_file(os, path)?, *index)?,
        // etcd 3.8 writes no `.snap` files. Since 3.6, the database decides who is a member.
        None if state.minor_version >= Some(6) => {
            Roster { index: state.index, members: state.members.clone(), ..Roster::default() }
        }
        None => Roster::default(),
    };
    let first = segments.iter().rposition(|(_, index)| *index <= roster.index).ok_or_else(|| {
        corrupt(format!(
            "the start of the log is not in {}, and no .snap file in {} replaces it",
            wal_dir.display(),
            snap_dir.display()
        ))
    })?;
    let mut wal = Wal::after(state.index);
    for (number, (path, _)) in segments.iter().enumerate().skip(first) {
        wal.read(&open_file(os, path)?, number + 1 == segments.len())?;
        state.data.time_ms = written_ms(path);
    }
    Ok((roster, wal))
}

pub(super) fn replay(
    mut state: State,
    roster: Roster,
    wal: Wal,
    limits: &Limits,
) -> Result<MemberData, EtcdError> {
    let Log { identity, last, commit, tail, member_changes, .. } = wal.finish()?;
    assert_eq!(state.index + tail.len() as u64, last.index.get(), "the log should continue the database");

    let mut committed_revision = state.data.revision;
    let replayed = tail.len();
    for entry in tail {
        state.replay(&entry)?;
        if entry.index <= commit {
            committed_revision = state.data.revision;
        }
    }
    check_alarms(&state)?;

    let members = roster.after(&member_changes, &state)?;
    let (store, warnings) = convert(state, last.index, limits)?;
    Ok(MemberData { identity, members, last, committed_revision, replayed, store, warnings })
}

fn check_alarms(state: &State) -> Result<(), EtcdError> {
    if state.alarms.iter().any(|(alarm, _)| *alarm == AlarmType::Corrupt as i32) {
        return Err(corrupt("etcd has raised the alarm CORRUPT"));
    }
    Ok(())
}

/// Returns when a file was last written, because etcd records no times; 0 on a simulated disk, which has none. With
/// whole minutes, members that stopped together usually get the same state.
fn written_ms(path: &Path) -> u64 {
    if lograft_os::host::is_simulated() {
        return 0;
    }
    let seconds = path.metadata().map_or(0, |file| file.mtime());
    let minutes = seconds.max(0).cast_unsigned() / 60;
    minutes.saturating_mul(60_000).min(lograft_os::clock::unix_time_ms())
}

fn open_file<O: Os>(os: &O, path: &Path) -> Result<O::File, EtcdError> {
    let file = os.open(path)?;
    if file.size_bytes()? > MAX_FILE_BYTES {
        return Err(corrupt(format!("{} is too large", path.display())));
    }
    Ok(file)
}

fn read_file(os: &impl Os, path: &Path) -> Result<Vec<u8>, EtcdError> {
    open_file(os, path)?;
    Ok(os.read_file(path, MAX_FILE_BYTES as usize)?)
}

/// Returns the segments or snapshots in order, each with the log index in its name.
fn numbered_files(os: &impl Os, dir: &Path, suffix: &str) -> Result<Vec<(PathBuf, u64)>, EtcdError> {
    let index = |name: &str| {
        let (_, index) = name.strip_suffix(suffix)?.split_once('-')?;
        u64::from_str_radix(index, 16).ok()
    };
    let names = os.list(dir).map_err(|error| corrupt(format!("cannot read {}: {error}", dir.display())))?;
    let mut files: Vec<_> = names.iter().filter_map(|name| Some((dir.join(name), index(name)?))).collect();
    files.sort();
    Ok(files)
}
