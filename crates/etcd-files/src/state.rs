//! etcd's state, as its database has it.

mod memory;

use std::collections::{BTreeMap, BTreeSet};

use lograft_kv::{Import, ImportedChange, Key, Lease, MAX_TOUCHED_KEYS, StoredValue, User, VersionedValue};
use lograft_node::config::limits::{LARGEST_KEY_BYTES, LARGEST_VALUE_BYTES};
use lograft_node::space::budget::Budget;
use lograft_os::ReadFile;
use lograft_proto::etcd::authpb;
use lograft_proto::etcd::etcdserverpb::AlarmMember;
use lograft_proto::etcd::mvccpb::KeyValue;
use lograft_types::{LeaseId, MAX_COUNTER, Revision, quote};
use prost::Message;
use serde::Deserialize;

use super::access::{parse_password_hash, parse_permission};
use super::bolt::reader::{Bucket, Database};
use super::snapshot::LeaseRecord;
use super::{EtcdError, IMPORT_ENTRY, corrupt, retry};
use memory::Memory;

/// The longest TTL that etcd grants, in seconds.
pub(super) const MAX_TTL_S: u64 = 9_000_000_000;

/// How often the scan of a bucket resumes, because a running etcd may have reused a page.
const MAX_RESUMES: usize = 20;

/// etcd's state, as far as it has been read.
#[derive(Debug, Default)]
pub(super) struct State {
    pub(super) data: Import,
    /// The keys of each lease.
    pub(super) attached: BTreeSet<(LeaseId, Key)>,
    /// The index of the last log entry that the database includes.
    pub(super) index: u64,
    /// Counts the changes of users and roles.
    pub(super) auth_revision: u64,
    /// The users who cannot be given a password.
    pub(super) without_password: BTreeSet<String>,
    pub(super) members: BTreeMap<u64, Member>,
    /// The second number of the cluster version.
    pub(super) minor_version: Option<u32>,
    /// The active alarms, as their type and their member.
    pub(super) alarms: BTreeSet<(i32, u64)>,
    max_history_bytes: usize,
    history_bytes: usize,
    /// The history has no changes up to this revision.
    floor: Revision,
    /// The keys that the current revision has changed.
    changed: BTreeSet<Key>,
    pub(super) memory: Memory,
}

/// A value of the bucket `members`.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(default)]
pub struct Member {
    /// The member id.
    pub id: u64,
    /// Empty until the member has started.
    pub name: String,
    /// `None` in the request that promotes a learner.
    #[serde(rename = "peerURLs")]
    pub peer_urls: Option<Vec<String>>,
    /// `None` until the member has started.
    #[serde(rename = "clientURLs")]
    pub client_urls: Option<Vec<String>>,
    /// Whether the member has no vote.
    #[serde(rename = "isLearner")]
    pub is_learner: bool,
}

impl Member {
    pub(super) fn decode(json: &[u8]) -> Result<Self, EtcdError> {
        serde_json::from_slice(json).map_err(|_| corrupt("a member is invalid"))
    }
}

/// Adds a key and value of a bucket to the state.
type Add = fn(&mut State, &[u8], &[u8]) -> Result<(), EtcdError>;

/// The buckets that every etcd since 3.0 creates at its first start.
const REQUIRED: [&str; 4] = ["auth", "meta", "lease", "key"];

/// The buckets that are read, in this order.
const BUCKETS: [(&str, Add); 9] = [
    ("alarm", State::add_alarm),
    ("cluster", State::add_cluster),
    ("members", State::add_member),
    ("authRoles", State::add_role),
    ("authUsers", State::add_user),
    ("auth", State::add_auth),
    ("meta", State::add_meta),
    ("lease", State::add_lease),
    ("key", State::add_version),
];

impl State {
    pub(super) fn new(max_history_bytes: usize) -> Self {
        let mut state = Self { max_history_bytes, ..Self::default() };
        state.skip_to(Revision::EMPTY_STORE);
        state
    }

    /// Reads a database, with as many of its latest changes as fit into `max_history_bytes`, and into the budget.
    pub(super) fn read(
        database: &mut Database<'_>,
        max_history_bytes: usize,
        budget: Budget,
    ) -> Result<Self, EtcdError> {
        let mut found = find_buckets(database)?;
        let mut state = Self { memory: Memory::new(budget), ..Self::new(max_history_bytes) };
        for (name, add) in BUCKETS {
            if let Some(bucket) = found.remove(name) {
                database.scan(bucket, &mut |key, value| add(&mut state, key, value))?;
            }
        }
        // Older versions of etcd also compact the deletions at the revision of the compaction.
        if state.data.revision < state.data.compacted {
            state.skip_to(state.data.compacted);
        }

        state.memory.check_values()?;
        if state.memory.has_omitted_values() {
            database.rewind();
            let bucket = find_buckets(database)?.remove("key").expect("the bucket is required");
            database.scan(bucket, &mut |_, value| state.fill_in(value))?;
        }
        Ok(state)
    }

    /// Restores the value of a version, if that is the current one.
    fn fill_in(&mut self, version: &[u8]) -> Result<(), EtcdError> {
        let pair: KeyValue = decode("a key", version)?;
        if let Some(current) = self.data.pairs.get(&pair.key)
            && current.mod_revision.get() == pair.mod_revision.cast_unsigned()
            && current.value().len() == pair.value.len()
            && self.memory.is_omitted(current.value())
        {
            let omitted = current.to_versioned();
            let filled = VersionedValue { value: pair.value, ..omitted };
            self.memory.replace(&pair.key, Some(&omitted), Some(&filled));
            self.data.pairs.replace(&pair.key, Some(filled));
        }
        Ok(())
    }

    /// Reads a database that etcd may be writing, without history, and with zeros for large values. The result may mix
    /// several transactions.
    ///
    /// etcd soon reuses the pages that it has replaced, so a scan of a large database would fail however often it
    /// restarted. Instead, it resumes in the newest transaction.
    pub(super) fn read_sizes(
        file: &dyn ReadFile,
        budget: Budget,
        progress: &mut dyn FnMut(u64, u64),
    ) -> Result<Self, EtcdError> {
        let mut state = Self { memory: Memory::without_values(budget), ..Self::new(0) };
        for (name, add) in BUCKETS {
            let mut last = Vec::new();
            retry(MAX_RESUMES, || state.resume(file, name, add, &mut last, progress))?;
        }
        state.memory.check_keys()?;
        Ok(state)
    }

    /// Adds the keys of a bucket after `last`, which it advances.
    fn resume(
        &mut self,
        file: &dyn ReadFile,
        name: &str,
        add: Add,
        last: &mut Vec<u8>,
        progress: &mut dyn FnMut(u64, u64),
    ) -> Result<(), EtcdError> {
        let mut database = Database::open(file, progress)?;
        let Some(bucket) = find_buckets(&mut database)?.remove(name) else { return Ok(()) };
        let start = last.clone();
        database.scan_after(bucket, &start, &mut |key, value| {
            add(self, key, value)?;
            last.clear();
            last.extend_from_slice(key);
            Ok(())
        })
    }

    fn add_alarm(&mut self, key: &[u8], _: &[u8]) -> Result<(), EtcdError> {
        let alarm: AlarmMember = decode("an alarm", key)?;
        self.alarms.insert((alarm.alarm, alarm.member_id));
        Ok(())
    }

    fn add_cluster(&mut self, key: &[u8], value: &[u8]) -> Result<(), EtcdError> {
        if key == b"clusterVersion" {
            let version = String::from_utf8_lossy(value);
            self.minor_version = version.split('.').nth(1).and_then(|minor| minor.parse().ok());
        }
        Ok(())
    }

    fn add_member(&mut self, _: &[u8], value: &[u8]) -> Result<(), EtcdError> {
        let member = Member::decode(value)?;
        self.members.insert(member.id, member);
        Ok(())
    }

    fn add_role(&mut self, key: &[u8], value: &[u8]) -> Result<(), EtcdError> {
        let name = decode_name(key)?;
        let stored: authpb::Role = decode("a role", value)?;
        let mut role = self.data.access.role(&name).cloned().unwrap_or_default();
        role.keys.extend(
            stored.key_permission.into_iter().map(parse_permission).filter(|keys| !keys.range.is_empty()),
        );
        self.data.access.roles.insert(name, role);
        Ok(())
    }

    fn add_user(&mut self, key: &[u8], value: &[u8]) -> Result<(), EtcdError> {
        let name = decode_name(key)?;
        let stored: authpb::User = decode("a user", value)?;
        let has_none = stored.options.is_some_and(|options| options.no_password);
        self.without_password.extend(has_none.then(|| name.clone()));
        let roles = stored.roles.into_iter().filter(|role| self.data.access.role(role).is_some()).collect();
        let password = parse_password_hash(&stored.password, u32::MAX).filter(|_| !has_none);
        self.data.access.users.insert(name, User { roles, password, ..User::default() });
        Ok(())
    }

    fn add_auth(&mut self, key: &[u8], value: &[u8]) -> Result<(), EtcdError> {
        match key {
            b"authEnabled" => self.data.access.enabled = value != [0],
            b"authRevision" => self.auth_revision = decode_counter(value)?,
            _ => {}
        }
        Ok(())
    }

    fn add_meta(&mut self, key: &[u8], value: &[u8]) -> Result<(), EtcdError> {
        match key {
            b"finishedCompactRev" | b"scheduledCompactRev" => self.compact(decode_revision(value)?.0),
            b"consistent_index" => self.index = decode_counter(value)?,

            _ => {}
        }
        Ok(())
    }

    fn add_lease(&mut self, _: &[u8], value: &[u8]) -> Result<(), EtcdError> {
        self.grant(&decode("a lease", value)?)
    }

    pub(super) fn grant(&mut self, record: &LeaseRecord) -> Result<(), EtcdError> {
        let id = LeaseId::new(record.id.cast_unsigned());
        let ttl_s = record.ttl_s.cast_unsigned();
        if id == LeaseId::NONE || !(1..=MAX_TTL_S).contains(&ttl_s) {
            return Err(corrupt(format!("lease {id} has an invalid id or TTL")));
        }
        self.memory.add_lease();
        let ttl_ms = ttl_s * 1000;
        self.data
            .leases
            .insert(id, Lease { granted: IMPORT_ENTRY.index, ttl_ms, left_ms: ttl_ms, ..Lease::default() });
        Ok(())
    }

    /// Applies one version of a key. The bucket is sorted by revision, so the last version wins.
    fn add_version(&mut self, position: &[u8], value: &[u8]) -> Result<(), EtcdError> {
        let (revision, is_tombstone) = decode_revision(position)?;

        // `etcdutl snapshot restore --bump-revision` raises the revision with an empty record.
        if value.is_empty() {
            self.data.restored = revision;
            self.skip_to(revision);
            return Ok(());
        }
        let pair =
            KeyValue::decode(value).map_err(|error| corrupt(format!("revision {revision}: {error}")))?;
        let key = Key::from(&pair.key[..]);
        if is_tombstone {
            self.change(revision, key, None);
            return Ok(());
        }
        let versioned = VersionedValue {
            value: self.memory.keep_or_omit(pair.value),
            create_revision: Revision::new(pair.create_revision.cast_unsigned()),
            mod_revision: Revision::new(pair.mod_revision.cast_unsigned()),
            version: pair.version.cast_unsigned(),
            lease: LeaseId::new(pair.lease.cast_unsigned()),
            ..VersionedValue::default()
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
        if self.memory.is_full_of_keys() && self.data.pairs.get(&key).is_none() {
            self.memory.omit_key(&key, &versioned);
            return Ok(());
        }
        self.change(revision, key, Some(versioned));
        Ok(())
    }

    /// Sets or deletes a key. The history restarts after any change that a store could not have made.
    pub(super) fn change(&mut self, revision: Revision, key: Key, after: Option<VersionedValue>) {
        if revision > self.data.revision.next() {
            self.skip_to(Revision::new(revision.get() - 1));
        }
        if revision > self.data.revision {
            self.data.revision = revision;
            self.changed.clear();
        }
        let mut before = self.data.pairs.get(&key).map(StoredValue::to_versioned);
        self.memory.replace(&key, before.as_ref(), after.as_ref());
        if revision > self.data.compacted {
            self.memory.note_change(&key, before.as_ref());
        }
        if before.is_none() && revision == self.data.compacted {
            before = compacted_version(revision, after.as_ref());
        }
        let expected =
            before.as_ref().map_or((revision, 1), |before| (before.create_revision, before.version + 1));
        let follows = after.as_ref().map_or(before.is_some(), |after| {
            (after.create_revision, after.version) == expected && after.mod_revision == revision
        });
        let fits = key.len() <= LARGEST_KEY_BYTES
            && before.as_ref().is_none_or(|before| {
                before.value.len() <= LARGEST_VALUE_BYTES && !self.memory.is_omitted(&before.value)
            });
        if let Some(before) = &before {
            self.attached.remove(&(before.lease, key.clone()));
        }
        if let Some(after) = &after
            && after.lease != LeaseId::NONE
        {
            self.attached.insert((after.lease, key.clone()));
        }
        self.data.pairs.replace(&key, after);
        if !(revision > self.floor
            && follows
            && fits
            && self.changed.len() < MAX_TOUCHED_KEYS
            && self.changed.insert(key.clone()))
        {
            return self.skip_to(revision);
        }
        let change = ImportedChange { revision, key, before };
        self.history_bytes += change_bytes(&change);
        self.memory.add_change(&change);
        self.data.history.push_back(change);
        while (self.history_bytes > self.max_history_bytes || self.memory.is_exceeded())
            && let Some(oldest) = self.data.history.front()
        {
            self.skip_to(oldest.revision);
        }
    }

    /// Drops the history before a revision. That revision can still be watched.
    pub(super) fn compact(&mut self, revision: Revision) {
        self.data.compacted = self.data.compacted.max(revision);
        self.skip_to(Revision::new(revision.get().saturating_sub(1)));
    }

    /// Drops the history up to a revision, which the state has then reached.
    pub(super) fn skip_to(&mut self, revision: Revision) {
        self.floor = self.floor.max(revision);
        self.data.revision = self.data.revision.max(revision);
        while let Some(change) = self.data.history.pop_front_if(|change| change.revision <= revision) {
            self.history_bytes -= change_bytes(&change);
            self.memory.remove_change(&change);
        }
    }
}

pub(super) fn find_buckets(database: &mut Database<'_>) -> Result<BTreeMap<&'static str, Bucket>, EtcdError> {
    let mut found = BTreeMap::new();
    database.scan(database.root(), &mut |name, value| {
        if let Some((name, _)) = BUCKETS.iter().find(|(wanted, _)| wanted.as_bytes() == name) {
            found.insert(*name, Bucket::decode(value)?);
        }
        Ok(())
    })?;
    if let Some(name) = REQUIRED.iter().find(|name| !found.contains_key(*name)) {
        return Err(corrupt(format!("it has no bucket \"{name}\": another program may have written it")));
    }
    Ok(found)
}

/// Returns a placeholder for the version that a change at the revision of a compaction has replaced, if there was one.
/// etcd has discarded that version, but a store records an update or a deletion only of a key that exists. The import
/// drops its value, and no earlier revision can be read.
fn compacted_version(revision: Revision, after: Option<&VersionedValue>) -> Option<VersionedValue> {
    let mod_revision = Revision::new(revision.get().checked_sub(1)?);
    let create_revision = after.map_or(mod_revision, |after| after.create_revision);
    let version = after.map_or(1, |after| after.version - 1);
    if version == 0 || create_revision <= Revision::EMPTY_STORE || create_revision > mod_revision {
        return None;
    }
    Some(VersionedValue { create_revision, mod_revision, version, ..VersionedValue::default() })
}

fn change_bytes(change: &ImportedChange) -> usize {
    size_of::<ImportedChange>()
        + change.key.len()
        + change.before.as_ref().map_or(0, |before| before.value.len())
}

pub(super) fn decode<M: Message + Default>(what: &str, bytes: &[u8]) -> Result<M, EtcdError> {
    M::decode(bytes).map_err(|error| corrupt(format!("{what}: {error}")))
}

fn decode_name(bytes: &[u8]) -> Result<String, EtcdError> {
    String::from_utf8(bytes.to_vec()).map_err(|_| corrupt(format!("the name {} is not UTF-8", quote(bytes))))
}

fn decode_counter(bytes: &[u8]) -> Result<u64, EtcdError> {
    bytes
        .try_into()
        .ok()
        .map(u64::from_be_bytes)
        .filter(|number| *number < MAX_COUNTER)
        .ok_or_else(|| corrupt("a counter is invalid"))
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
