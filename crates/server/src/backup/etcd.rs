//! Converts a snapshot of etcd into a store: a file from `etcdctl snapshot save`, or a copy of `member/snap/db`.
//!
//! The store gets the live keys with their revisions, versions and leases, and the leases with their ids and TTLs. It
//! depends only on the file, not on settings, so every node that restores the file gets the same state.
//!
//! Left out: the history, the members, the alarms, and the users and roles, whose bcrypt passwords Lograft cannot use.
//!
//! Caveats: the file is read a page at a time, but the live keys are held in memory, as they are in a node. Without
//! the SHA-256 that `etcdctl` appends, a corrupt value cannot be detected.

mod bolt;
#[cfg(any(test, fuzzing))]
pub(crate) mod fuzzing;
mod limits;

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::path::Path;

use lograft_api::etcd::snapshot::LeaseRecord;
use lograft_kv::{Key, Lease, Store, VersionedValue};
use lograft_node::Limits;
use lograft_proto::etcd::mvccpb::KeyValue;
use lograft_service::quote;
use lograft_types::{EntryId, LeaseId, LogIndex, MAX_COUNTER, Revision, Term};
use prost::Message;

use bolt::{Bucket, Database, Input};

/// The log entry that an imported state is attributed to. etcd's own Raft log is not continued.
pub(crate) const IMPORT_ENTRY: EntryId = EntryId::new(Term::new(1), LogIndex::new(1));

/// The longest TTL that etcd grants, in seconds.
const MAX_TTL_S: u64 = 9_000_000_000;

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
}

fn corrupt(reason: impl Into<String>) -> EtcdError {
    EtcdError::Corrupt(reason.into())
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
pub(crate) fn is_snapshot(path: &Path) -> bool {
    let mut head = [0; 32];
    File::open(path).and_then(|file| file.fill(&mut head, 0)).is_ok() && bolt::has_magic(&head)
}

/// Checks the SHA-256 at the end of a snapshot, in constant memory.
pub(crate) fn check_sha256(path: &Path) -> Result<(), EtcdError> {
    let is_verified = Database::open(&File::open(path)?, &mut |_, _| {})?.has_sha256;
    if is_verified { Ok(()) } else { Err(corrupt("it does not end with a SHA-256")) }
}

/// Reads a snapshot of etcd. What exceeds `limits` is imported too, with a warning. `progress` receives the bytes read
/// and their approximate total, once for the checksum and again for the contents.
pub(crate) fn import(
    path: &Path,
    limits: &Limits,
    progress: &mut dyn FnMut(u64, u64),
) -> Result<(Store, EtcdFacts), EtcdError> {
    read(&File::open(path)?, limits, progress)
}

fn read(
    input: &dyn Input,
    limits: &Limits,
    progress: &mut dyn FnMut(u64, u64),
) -> Result<(Store, EtcdFacts), EtcdError> {
    let mut database = Database::open(input, progress)?;
    let mut state = State::read(&mut database)?;
    let mut warnings = Vec::from_iter(limits::detach_missing_leases(&mut state));
    warnings.extend(limits::check(&state, limits)?);
    let facts = EtcdFacts {
        revision: state.revision,
        keys: state.pairs.len() as u64,
        leases: state.leases.len() as u64,
        size_bytes: input.size_bytes()?,
        has_sha256: database.has_sha256,
        auth_enabled: state.auth_enabled,
        warnings,
    };
    Ok((Store::import(IMPORT_ENTRY.index, state.revision, state.leases, state.pairs), facts))
}

/// etcd's state, as far as it has been read.
#[derive(Debug, Default)]
struct State {
    revision: Revision,
    pairs: BTreeMap<Key, VersionedValue>,
    leases: BTreeMap<LeaseId, Lease>,
    auth_enabled: bool,
}

/// Adds a key and value of a bucket to the state.
type Add = fn(&mut State, &[u8], &[u8]) -> Result<(), EtcdError>;

/// The buckets that are read. Every etcd since 3.0 creates all of them at its first start.
const BUCKETS: [(&str, Add); 4] = [
    ("auth", State::add_auth),
    ("meta", State::add_meta),
    ("lease", State::add_lease),
    ("key", State::add_version),
];

impl State {
    fn read(database: &mut Database<'_>) -> Result<Self, EtcdError> {
        let mut found = BTreeMap::new();
        database.scan(database.root(), &mut |name, value| {
            if let Some((name, _)) = BUCKETS.iter().find(|(wanted, _)| wanted.as_bytes() == name) {
                found.insert(*name, Bucket::decode(value)?);
            }
            Ok(())
        })?;
        let mut state = Self { revision: Revision::EMPTY_STORE, ..Self::default() };
        for (name, add) in BUCKETS {
            let missing =
                || corrupt(format!("it has no bucket \"{name}\": another program may have written it"));
            database.scan(found.remove(name).ok_or_else(missing)?, &mut |key, value| {
                add(&mut state, key, value)
            })?;
        }
        Ok(state)
    }

    fn add_auth(&mut self, key: &[u8], value: &[u8]) -> Result<(), EtcdError> {
        self.auth_enabled |= key == b"authEnabled" && value != [0];
        Ok(())
    }

    /// A compaction may have removed the latest change, if that was a deletion. Its revision still counts.
    fn add_meta(&mut self, key: &[u8], value: &[u8]) -> Result<(), EtcdError> {
        if key == b"finishedCompactRev" || key == b"scheduledCompactRev" {
            self.revision = self.revision.max(decode_revision(value)?.0);
        }
        Ok(())
    }

    fn add_lease(&mut self, _: &[u8], value: &[u8]) -> Result<(), EtcdError> {
        let record = LeaseRecord::decode(value).map_err(|error| corrupt(format!("a lease: {error}")))?;
        let (id, ttl_s) = (LeaseId::new(record.id.cast_unsigned()), record.ttl_s.cast_unsigned());
        if id == LeaseId::NONE || !(1..=MAX_TTL_S).contains(&ttl_s) {
            return Err(corrupt(format!("lease {id} has an invalid id or TTL")));
        }
        let ttl_ms = ttl_s * 1000;
        self.leases
            .insert(id, Lease { granted: IMPORT_ENTRY.index, ttl_ms, left_ms: ttl_ms, ..Lease::default() });
        Ok(())
    }

    /// Applies one version of a key. The bucket is sorted by revision, so the last version wins.
    fn add_version(&mut self, position: &[u8], value: &[u8]) -> Result<(), EtcdError> {
        let (revision, is_tombstone) = decode_revision(position)?;
        self.revision = self.revision.max(revision);
        // `etcdutl snapshot restore --bump-revision` raises the revision with an empty record.
        if value.is_empty() {
            return Ok(());
        }
        let pair =
            KeyValue::decode(value).map_err(|error| corrupt(format!("revision {revision}: {error}")))?;
        let key = Key::from(&pair.key[..]);
        if is_tombstone {
            self.pairs.remove(&key);
            return Ok(());
        }
        let versioned = VersionedValue {
            value: pair.value,
            create_revision: Revision::new(pair.create_revision.cast_unsigned()),
            mod_revision: Revision::new(pair.mod_revision.cast_unsigned()),
            version: pair.version.cast_unsigned(),
            lease: LeaseId::new(pair.lease.cast_unsigned()),
        };
        let is_possible = !key.is_empty()
            && Revision::EMPTY_STORE < versioned.create_revision
            && (versioned.create_revision..=revision).contains(&versioned.mod_revision)
            && (1..MAX_COUNTER).contains(&versioned.version);
        if !is_possible {
            let key = quote(&*key);
            return Err(corrupt(format!(
                "revision {revision}: key {key} is empty or has impossible metadata"
            )));
        }
        self.pairs.insert(key, versioned);
        Ok(())
    }
}

/// Decodes a position in etcd's history: the revision, `_` and the position within the revision (big-endian), then
/// `t` for a tombstone. Returns the revision, and whether it is a tombstone.
fn decode_revision(bytes: &[u8]) -> Result<(Revision, bool), EtcdError> {
    match bytes.split_first_chunk().map(|(revision, rest)| (u64::from_be_bytes(*revision), rest)) {
        Some((revision @ ..MAX_COUNTER, [b'_', _, _, _, _, _, _, _, _, mark @ ..]))
            if matches!(mark, [] | [b't']) =>
        {
            Ok((Revision::new(revision), !mark.is_empty()))
        }
        _ => Err(corrupt("a revision is invalid")),
    }
}

#[cfg(test)]
mod tests;
