//! etcd's file formats. All files are read through [`Os`], and none is changed.
//!
//! - [`import`] converts a snapshot into a store: a file from `etcdctl snapshot save`, or a copy of `member/snap/db`.
//! - [`member::read`] converts a member's data directory, and [`member::survey`] measures it, also while etcd runs.
//! - [`snapshot::encode`] converts a store into a snapshot.
//!
//! The store gets the live keys with their revisions, versions and leases, the leases with their ids and TTLs, and the
//! users, roles and passwords. It depends only on the file, not on settings, so every node that restores the file gets
//! the same state. Only the takeover of a whole data directory (`member`) also imports the history and the members.
//!
//! Caveats: the file is read a page at a time, but the live keys are held in memory, as they are in a node. Without
//! the SHA-256 that `etcdctl` appends, a corrupt value cannot be detected.

pub mod access;
mod bolt;
mod clients;
#[cfg(any(test, fuzzing))]
pub mod fuzzing;
pub mod keys;
mod limits;
pub mod member;
mod replay;
mod roster;
pub mod snapshot;
mod state;
mod v2;
mod wal;

use std::io;
use std::path::Path;

use lograft_kv::{PermissionRules, Store};
use lograft_node::Limits;
use lograft_node::space::budget::{Budget, OutOfMemory};
use lograft_os::{HostOs, Os, ReadFile};
use lograft_types::{EntryId, LogIndex, Revision, Term};

use bolt::reader::{Database, has_magic};
use state::State;

/// The log entry that an imported state is attributed to. etcd's own Raft log is not continued.
pub const IMPORT_ENTRY: EntryId = EntryId::new(Term::new(1), LogIndex::new(1));

/// Why a snapshot of etcd cannot be imported.
#[derive(Debug, thiserror::Error)]
pub enum EtcdError {
    /// The file cannot be read.
    #[error("cannot read the etcd snapshot: {0}")]
    Io(#[from] io::Error),
    /// The file is not as etcd writes it.
    #[error("the etcd snapshot is corrupt: {0}")]
    Corrupt(String),
    /// The file is intact, but exceeds a limit that no setting raises.
    #[error(
        "the etcd snapshot exceeds Lograft's limits: {0}; remove these from etcd, and save a new snapshot"
    )]
    TooLarge(String),
    /// The live keys do not fit into the budget.
    #[error(transparent)]
    Memory(#[from] OutOfMemory),
}

fn corrupt(reason: impl Into<String>) -> EtcdError {
    EtcdError::Corrupt(reason.into())
}

/// Repeats a read that can fail because etcd is writing the file.
fn retry<T>(retries: usize, mut read: impl FnMut() -> Result<T, EtcdError>) -> Result<T, EtcdError> {
    for _ in 0..retries {
        if let Ok(found) = read() {
            return Ok(found);
        }
    }
    read()
}

/// The metadata of an intact snapshot of etcd.
#[derive(Clone, Debug)]
pub struct EtcdFacts {
    /// etcd's revision.
    pub revision: Revision,
    /// The number of live keys.
    pub keys: u64,
    /// The number of leases.
    pub leases: u64,
    /// The file's size.
    pub size_bytes: u64,
    /// Whether the file ends with a SHA-256, which has been verified.
    pub has_sha256: bool,
    /// Whether etcd had authentication enabled.
    pub auth_enabled: bool,
    /// What the operator should know before using the imported state, one sentence each.
    pub warnings: Vec<String>,
}

/// Whether the file can be read, and begins like a snapshot of etcd.
pub fn is_snapshot(path: &Path) -> bool {
    let mut head = [0; 32];
    HostOs.open(path).and_then(|file| file.read_at(0, &mut head)).is_ok() && has_magic(&head)
}

/// Checks the SHA-256 at the end of a snapshot, in constant memory.
pub fn check_sha256(path: &Path) -> Result<(), EtcdError> {
    let is_verified = Database::open(&HostOs.open(path)?, &mut |_, _| {})?.has_sha256;
    if is_verified { Ok(()) } else { Err(corrupt("it does not end with a SHA-256")) }
}

/// Reads a snapshot of etcd. What exceeds `limits` is imported too, with a warning. `progress` receives the bytes read
/// and their approximate total, once for the checksum and again for the contents.
pub fn import(
    path: &Path,
    limits: &Limits,
    budget: Budget,
    progress: &mut dyn FnMut(u64, u64),
) -> Result<(Store, EtcdFacts), EtcdError> {
    read(&HostOs.open(path)?, limits, budget, progress)
}

fn read(
    input: &dyn ReadFile,
    limits: &Limits,
    budget: Budget,
    progress: &mut dyn FnMut(u64, u64),
) -> Result<(Store, EtcdFacts), EtcdError> {
    let mut database = Database::open(input, progress)?;
    let mut state = State::read(&mut database, 0, budget)?;
    // The first leader raises the revision, which ends every watch from this one. The cluster id depends on both
    // fields.
    state.data.compacted = Revision::default();
    if state.data.revision > Revision::EMPTY_STORE {
        state.data.restored = state.data.revision;
    }
    let (store, warnings) = convert(state, IMPORT_ENTRY.index, limits)?;
    let facts = EtcdFacts {
        revision: store.revision(),
        keys: store.len() as u64,
        leases: store.lease_count() as u64,
        size_bytes: input.size_bytes()?,
        has_sha256: database.has_sha256,
        auth_enabled: store.access().enabled,
        warnings,
    };
    Ok((store, facts))
}

/// Returns the store for a state, and the warnings about it.
fn convert(mut state: State, applied: LogIndex, limits: &Limits) -> Result<(Store, Vec<String>), EtcdError> {
    if state.data.access.enabled && state.data.access.operators().next().is_none() {
        return Err(corrupt("authentication is enabled, but no user has the role root"));
    }
    // The store builds its own index of attached keys, and the budget counts only one.
    state.attached.clear();
    let mut warnings = Vec::from_iter(limits::detach_missing_leases(&mut state.data));
    warnings.extend(limits::check(&state.data, limits)?);
    state.data.access.rules = PermissionRules::Etcd;
    Ok((Store::import(applied, state.data), warnings))
}

#[cfg(test)]
mod tests;
