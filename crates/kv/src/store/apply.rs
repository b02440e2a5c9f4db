//! How commands change the store.
//!
//! Revisions and versions work as in etcd. An empty store is at revision 1. A command that changes something takes
//! the next revision, one for all its changes; a command whose condition fails or that deletes nothing takes none.
//!
//! Caveat: a command that cannot be decoded changes nothing, not even [`Store::applied`]: the caller must stop.

use std::sync::Arc;

use bytes::Bytes;
use lograft_types::level::Feature;
use lograft_types::{LeaseId, LogIndex, Revision, ValueType, mark};

use super::Store;
use super::early_rules::EarlyRule;
use super::plan::Plan;
use super::quota::Growth;
use super::work::HASHED_BYTES;
use crate::Subject;
use crate::access::owner_id;
use crate::command::effect::{Effect, KeyValue, OpEffect, Outcome, Page, Refusal, TxnEffect, VersionedValue};
use crate::command::json::{Parts, plain_key_of_set};
use crate::command::selection::KeyRange;
use crate::command::txn::{MAX_RETURNED_BYTES, Op, Txn};
use crate::command::{Command, CommandError, RequestId, UserRef};
use crate::history::changeset::{Before, Changeset, DeleteCause, Metadata, Note, Record};
use crate::history::retention::DataSize;
use crate::leases::types::{Attachment, Lease};
use crate::line::Totals;
use crate::line::change::{HistoryLine, Purge};
use crate::map::stored_value::StoredValue;
use crate::requests::OtherRequest;
use crate::schemas::SchemaChange;
use crate::store::capacity::{deletion_bytes, type_bytes};
use crate::store::cluster_state::Publication;

/// How many surplus tombstones a command evicts, in addition to one per key that it changes. The limit keeps a small
/// command cheap when the tombstones of a large deletion leave the history all at once.
const TRIMMED_TOMBSTONES: usize = 16;

/// How many records a command visits to evict history, in addition to those that offset its own changes. The
/// limit keeps a small command cheap when many revisions become old at once.
const TRIMMED_RECORDS: usize = 256;

/// How many records and tombstones [`Command::Noop`] visits. That takes a few milliseconds.
const TRIMMED_BY_NOOP: usize = 4096;

/// How many keys a large deletion lists at a time, so that it never holds a copy of all of them.
const DELETED_BATCH: usize = 256;

/// An entry cannot be applied. The node must stop: if it skipped the entry, the replicas would diverge.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
#[error("log entry {index} cannot be applied: {source}")]
pub struct ApplyError {
    /// The entry's log index.
    pub index: LogIndex,
    /// The decoding error.
    pub source: CommandError,
}

/// A log entry whose command is decoded, so that its cost can be estimated before it is applied.
#[derive(Clone, Debug)]
pub struct DecodedEntry<'a> {
    index: LogIndex,
    payload: Parts<'a>,
    command: Command,
}

impl<'a> DecodedEntry<'a> {
    /// Decodes an entry that holds a command, as [`Command::encode`] wrote it.
    ///
    /// # Errors
    /// Fails if the payload is not a known command. The node must then stop.
    pub fn new(index: LogIndex, payload: &'a [u8]) -> Result<Self, ApplyError> {
        let payload = Parts::new(payload);
        let command = payload.decode().map_err(|source| ApplyError { index, source })?;
        Ok(Self { index, payload, command })
    }

    /// The entry's command.
    pub const fn command(&self) -> &Command {
        &self.command
    }
}

impl StoredValue {
    /// Returns a key's value after a Set at revision `next`. See [`Op::Set`] for the arguments.
    fn after(
        prev: Option<&Self>,
        value: Option<Bytes>,
        lease: Attachment,
        stated: Option<ValueType>,
        next: Revision,
    ) -> Self {
        let (create_revision, version) =
            prev.map_or((next, 1), |prev| (prev.create_revision, prev.version + 1));
        let lease = match lease {
            Attachment::None => LeaseId::NONE,
            Attachment::Kept => prev.map_or(LeaseId::NONE, |prev| prev.lease()),
            Attachment::To(lease) => lease,
            Attachment::Ttl { .. } => unreachable!("the lease for a TTL is created before its key is set"),
        };
        let kept = prev.map_or(ValueType::NONE, Self::value_type);
        let value_type = stated.unwrap_or(if value.is_some() { kept.inherited() } else { kept });
        let versioned =
            |value| VersionedValue { value, create_revision, mod_revision: next, version, lease, value_type };
        match (value, prev) {
            // The command was just decoded, so its value is no slice of a larger buffer.
            (Some(value), _) => versioned(value).into(),
            (None, Some(prev)) => prev.with_metadata(Metadata {
                mod_revision: next,
                version,
                lease,
                value_type,
                ..prev.metadata()
            }),
            (None, None) => versioned(Bytes::new()).into(),
        }
    }
}

impl Store {
    /// Applies an entry that holds a command, as [`Command::encode`] wrote it.
    ///
    /// # Errors
    /// Fails if the payload is not a known command. The store is then unchanged, and the node must stop.
    ///
    /// # Panics
    /// If `index` is not the one after [`Self::applied`].
    pub fn apply(&mut self, index: LogIndex, payload: &[u8]) -> Result<Outcome, ApplyError> {
        DecodedEntry::new(index, payload).map(|entry| self.apply_decoded(entry))
    }

    /// Applies a decoded entry.
    ///
    /// # Panics
    /// If the entry's index is not the one after [`Self::applied`].
    pub fn apply_decoded(&mut self, entry: DecodedEntry<'_>) -> Outcome {
        let DecodedEntry { index, payload, command } = entry;
        self.advance(index);
        let previous_ms = self.time_ms();
        self.pause_ms = if previous_ms > 0 { payload.time_ms.saturating_sub(previous_ms) } else { 0 };
        if payload.time_ms > 0 {
            self.history.set_time(payload.time_ms);
        }
        self.touched_keys = 0;
        let (user_ref, command) = match command {
            Command::Authenticated(user_ref, command) => (Some(user_ref), *command),
            command => (None, command),
        };
        let user = user_ref.as_ref().map(UserRef::subject);
        let user = user.as_ref();
        let user_ref = user_ref.as_ref();
        let (request_id, command) = match command {
            Command::Idempotent(request_id, command) => (Some(request_id), *command),
            command => (None, command),
        };
        if command.feature().is_some_and(|feature| !self.is_enabled(feature)) {
            return Outcome { revision: self.revision, effect: Effect::Refused(Refusal::UpgradeRequired) };
        }
        // Authorize before deduplicating: a user who has lost permission must not see a recorded response.
        if let Some(refusal) = self.auth_refusal(user_ref, &command) {
            return Outcome { revision: self.revision, effect: Effect::Refused(refusal) };
        }
        match request_id {
            Some(request_id) => {
                let digest = request_id.digest(user_ref, &command, &payload);
                self.execute_idempotent(index, user, &request_id, command, digest)
            }
            None => self.execute(index, user, command),
        }
    }

    /// Prefetches the keys that these entries will set into the CPU cache. Most effective for a few dozen at a time.
    pub fn prefetch<'p>(&self, payloads: impl Iterator<Item = &'p [u8]>) {
        self.map.prefetch(payloads.filter_map(plain_key_of_set));
    }

    /// Applies a command.
    ///
    /// # Panics
    /// If `index` is not the one after [`Self::applied`].
    pub fn apply_command(&mut self, index: LogIndex, command: &Command) -> Outcome {
        self.apply(index, &command.encode()).expect("an encoded command should be decodable")
    }

    /// Executes a command, unless it lacks a check or would exceed a quota of its user.
    fn execute(&mut self, index: LogIndex, user: Option<&Subject<'_>>, command: Command) -> Outcome {
        if let Some(refusal) = self.check_refusal(user, &command) {
            return Outcome { revision: self.revision, effect: Effect::Refused(refusal) };
        }
        if let Command::Annotated(annotation, command) = command {
            return self.execute_annotated(index, user, *annotation, *command);
        }
        self.execute_bare(index, user, Note::default(), command)
    }

    pub(super) fn execute_bare(
        &mut self,
        index: LogIndex,
        user: Option<&Subject<'_>>,
        mut note: Note,
        command: Command,
    ) -> Outcome {
        let next = self.revision.next();
        let before = self.data_size();
        self.deletions_bytes = Some(self.capacity().deletions_bytes(self.memory(), self.feature_level()));
        let max_trimmed = match command {
            Command::Noop | Command::CompactTombstones { .. } => (TRIMMED_BY_NOOP, TRIMMED_BY_NOOP),
            // A new limit holds at once. The node applies this command on another thread.
            Command::LimitHistory { .. } => (usize::MAX, TRIMMED_TOMBSTONES),
            _ => (TRIMMED_RECORDS, TRIMMED_TOMBSTONES),
        };
        let effect = match command {
            Command::Set { key, value, if_mod_revision } => {
                match self.other_revision(&key, if_mod_revision) {
                    Some(found) => Effect::ConditionFailed { found },
                    None => match self.quota_refusal(user, |_| Growth::for_set(&key, value.len())) {
                        Some(refusal) => Effect::Refused(refusal),
                        None => {
                            Effect::Set { prev: self.set(&key, Some(value), Attachment::None, None, next) }
                        }
                    },
                }
            }
            Command::Delete { key, if_mod_revision } => match self.other_revision(&key, if_mod_revision) {
                Some(found) => Effect::ConditionFailed { found },
                None => Effect::Deleted {
                    prev: self.delete(&key, next, Some(DeleteCause::Deleted)).map(Into::into),
                },
            },
            Command::Txn(txn) => {
                let effect = self.run_txn(user, &txn, &note.schemas, next);
                self.commit_schemas(&effect, &mut note, next);
                effect
            }
            Command::Noop => Effect::Noted,
            Command::CompactTombstones { through } => {
                if through > Revision::new(0) {
                    mark!(TombstonesCompacted);
                }
                self.tombstones.compact(through.min(self.history.floor()));
                Effect::Noted
            }
            Command::ExpireRequests { through_s } => {
                self.touched_keys += self.requests.expire_deadlines(through_s);
                Effect::Noted
            }
            Command::Compact { revision, purge } => self.compact(revision, purge.then_some(index)),
            Command::EvictHistory { through } => {
                self.touched_keys += self.history.evict(through);
                Effect::Noted
            }
            Command::LimitHistory { limit_bytes } => {
                self.history.settings.limit_bytes = limit_bytes;
                Effect::Noted
            }
            Command::Bump { revision, ages_keys } => {
                self.revision = self.revision.max(revision);
                self.history.skip_to(self.revision);
                self.history.settings.restored = self.revision;
                if ages_keys {
                    self.age_key_ttls(self.pause_ms);
                }
                Effect::Noted
            }
            Command::Grant { lease, ttl_ms, label } => {
                if self.lease(lease).is_some() {
                    Effect::Refused(Refusal::LeaseExists(lease))
                } else if let Some(refusal) = self.quota_refusal(user, |_| Growth::for_lease()) {
                    Effect::Refused(refusal)
                } else {
                    let owner = self.lease_owner(user);
                    let label = label.map(Arc::new);
                    let granted = Lease {
                        granted: index,
                        granted_revision: self.revision,
                        ttl_ms,
                        left_ms: ttl_ms,
                        measured_at_ms: 0,
                        owner,
                        external: user.and_then(Subject::external).filter(|_| owner != 0).cloned(),
                        label,
                        is_key_ttl: false,
                    };
                    self.leases.put(lease, granted);
                    Effect::Granted { lease }
                }
            }
            Command::Revoke { lease, granted } => self.revoke(lease, granted, next),
            Command::Checkpoint(checkpoint) => {
                self.leases.checkpoint(&checkpoint);
                Effect::Noted
            }
            Command::Upgrade { feature_level } => {
                self.upgrade(feature_level);
                Effect::Noted
            }
            Command::Publish(publication) => {
                self.publish(publication);
                Effect::Noted
            }
            Command::Access(change) => {
                self.touched_keys += self.auth_change_work();
                match self.auth.changed(&change, self.feature_level()) {
                    Ok(auth) => {
                        self.auth = auth;
                        Effect::Noted
                    }
                    Err(refusal) => Effect::Refused(refusal),
                }
            }
            Command::Authenticated(..) | Command::Idempotent(..) | Command::Annotated(..) => {
                unreachable!("a command was not unwrapped before execution")
            }
        };
        self.leases.end_vacated();
        self.record_changes(user, note, before, max_trimmed);
        Outcome { revision: self.revision, effect }
    }

    /// The [`Lease::owner`] of a lease that `user` creates.
    pub(super) fn lease_owner(&self, user: Option<&Subject<'_>>) -> u64 {
        let is_owned = self.enabled_access().is_some() && self.follows(EarlyRule::Owners);
        if is_owned { user.map_or(0, |user| owner_id(user.name())) } else { 0 }
    }

    fn upgrade(&mut self, feature_level: u32) {
        let before = self.feature_level();
        let begins =
            |feature: Feature| !feature.is_enabled_at(before) && feature.is_enabled_at(feature_level);
        self.cluster.upgrade(feature_level);
        if begins(Feature::LargerCapacity) {
            self.divide_capacity();
        }
        if begins(Feature::UndoForADay) {
            self.history.release_old();
        }
        if begins(Feature::HistoryByFolder) || begins(Feature::UndoForADay) {
            self.history.count_by_folder(self.is_enabled(Feature::UndoForADay));
        }
        if begins(Feature::RootTokenOnce) {
            self.auth = self.auth.with_root_tokens_recorded();
        }
    }

    fn publish(&mut self, publication: Publication) {
        // Before the first capacity, a leader with a quota has used the operator's limit to enforce it.
        if self.capacity().is_unlimited() && publication.capacity.quota_bytes > 0 {
            self.history.settings.limit_bytes = 0;
        }
        self.cluster.publish(publication);
        self.divide_capacity();
    }

    /// Moves the command's changes into the history, and enforces the limits of the history and the tombstones.
    /// `before` is the size of the data before the command.
    pub(super) fn record_changes(
        &mut self,
        user: Option<&Subject<'_>>,
        mut note: Note,
        before: DataSize,
        (max_records, max_tombstones): (usize, usize),
    ) {
        let changed = self.changes.len();
        if self.deletions_bytes.is_none() {
            // The history has no gaps, so it ends with the revision that it cannot record.
            self.changes = Vec::new();
            self.touched_keys += changed + self.history.evict(self.history.present());
            self.history.skip_to(self.revision);
            self.tombstones.compact(self.revision);
            return;
        }
        note.is_import &= self.changes.iter().any(|record| record.before.metadata().is_some())
            || note.schemas.iter().any(|change| change.before.is_some());
        let changeset = (changed + note.schemas.len() > 0)
            .then(|| Changeset::new(self.history.author(user.map(Subject::name)), note, &mut self.changes));
        let evicted = self.history.record(changeset, (before, self.data_size()), max_records)
            + self.tombstones.trim(self.history.floor(), changed + max_tombstones);
        self.touched_keys = self.touched_keys.max(changed).max(evicted);
    }

    /// `purge_index` is the index of the entry, if it purges.
    fn compact(&mut self, revision: Revision, purge_index: Option<LogIndex>) -> Effect {
        let HistoryLine { compacted, restored, .. } = self.history.settings;
        let done = if purge_index.is_some() { self.last_purge().revision } else { compacted };
        if revision <= done || revision < compacted || revision < restored {
            return Effect::Refused(Refusal::Compacted { compacted: compacted.max(restored) });
        }
        if revision > self.revision {
            return Effect::Refused(Refusal::FutureRevision { present: self.revision });
        }
        if let Some(index) = purge_index {
            self.history.settings.purge = Some(Purge { revision, index });
        }
        self.touched_keys += self.history.compact(revision);
        // A later response cannot have a discarded value: a request with an id reads only the present.
        let Self { requests, map, .. } = self;
        requests.purge(revision, |pair| {
            map.get(&pair.key).is_none_or(|stored| stored.mod_revision != pair.stored.mod_revision)
        });
        Effect::Noted
    }

    /// Returns the refusal if `growth` would exceed the capacity, or one of the user's quotas.
    fn quota_refusal<'c>(
        &mut self,
        user: Option<&Subject<'_>>,
        growth: impl Fn(&Self) -> Growth<'c>,
    ) -> Option<Refusal> {
        let (refusal, work) = self.over_quota(user, || growth(self));
        self.touched_keys += work;
        refusal.or_else(|| self.admit_growth(growth))
    }

    /// Executes a command, or returns the recorded outcome if it is a duplicate.
    fn execute_idempotent(
        &mut self,
        index: LogIndex,
        user: Option<&Subject<'_>>,
        request_id: &RequestId,
        command: Command,
        digest: u64,
    ) -> Outcome {
        let revision = self.revision;
        let refused = |refusal| Outcome { revision, effect: Effect::Refused(refusal) };
        let id = request_id.scoped_id(if self.follows(EarlyRule::Owners) { user } else { None });
        let done = self.requests.get(&id, digest);
        if let Some(done) = done.or_else(|| self.outcome_before_auth_toggle(user, request_id, digest)) {
            mark!(RequestDeduplicated);
            return done.unwrap_or_else(|OtherRequest| refused(Refusal::OtherRequest));
        }
        if self.requests.is_too_late(&id) {
            return refused(Refusal::TooLate);
        }
        let expired_through = self.requests.expired_through_for(&id);
        if request_id.issued.is_some_and(|issued| issued <= expired_through) {
            return refused(Refusal::TooOld { expired_through });
        }
        let outcome = self.execute(index, user, command);
        if let Effect::Refused(
            Refusal::Forbidden | Refusal::OverQuota { .. } | Refusal::MemoryFull { .. } | Refusal::Unchecked,
        ) = outcome.effect
        {
            // Not recorded: a retry may succeed once the permission is granted, there is space, or it is checked.
            return outcome;
        }
        let revision = outcome.revision;
        // Large responses are not stored, because they would evict other users' records.
        let too_long = outcome.effect.is_too_long().then(|| Outcome {
            revision,
            effect: Effect::Refused(Refusal::TooOld { expired_through: revision }),
        });
        self.requests.record_outcome(&id, index, digest, too_long.as_ref().unwrap_or(&outcome));
        outcome
    }

    /// Returns the recorded outcome of a request whose first attempt was applied before auth was enabled or disabled.
    fn outcome_before_auth_toggle(
        &mut self,
        user: Option<&Subject<'_>>,
        request_id: &RequestId,
        digest: u64,
    ) -> Option<Result<Outcome, OtherRequest>> {
        let Self { requests, auth, .. } = self;
        match user {
            Some(_) => requests.get(&request_id.id, digest).filter(Result::is_ok),
            None => {
                let is_user = |user: &str| auth.access().users.contains_key(user);
                requests.get_for_any_user(&request_id.id, digest, is_user).map(Ok)
            }
        }
    }

    /// Executes a read-only transaction for a user (`None`: unauthenticated).
    ///
    /// # Panics
    /// If the transaction may change something.
    pub fn read(&self, user: Option<&Subject<'_>>, txn: &Txn) -> Effect {
        assert!(!txn.is_write(), "a transaction that writes was passed to the read-only path");
        // Cloning is O(1), and a read-only transaction does not modify the clone.
        self.clone().run_txn(user, txn, &[], self.revision)
    }

    /// Executes a transaction. Its changes get the revision `next`. `schemas` count towards its growth.
    fn run_txn(
        &mut self,
        user: Option<&Subject<'_>>,
        txn: &Txn,
        schemas: &[SchemaChange],
        next: Revision,
    ) -> Effect {
        let mut plan = Plan::new(self, user, txn);
        self.plan(txn, &mut plan);
        self.touched_keys = plan.touched_keys;
        let growth = |store: &Self| Growth::for_txn(txn, schemas, &plan.decisions, store);
        if let Some(refusal) = plan.refusal().or_else(|| self.quota_refusal(user, growth)) {
            return Effect::Refused(refusal);
        }
        let mut decisions = plan.decisions.into_iter();
        let mut past_pages = plan.past_pages.into_iter();
        Effect::Txn(self.execute_txn(user, txn, next, &mut decisions, &mut past_pages, &mut 0))
    }

    /// Runs the operations of a planned transaction. `listed_bytes` is the total size returned by Lists so far.
    fn execute_txn(
        &mut self,
        user: Option<&Subject<'_>>,
        txn: &Txn,
        next: Revision,
        decisions: &mut impl Iterator<Item = bool>,
        past_pages: &mut impl Iterator<Item = Page>,
        listed_bytes: &mut usize,
    ) -> TxnEffect {
        let succeeded =
            decisions.next().expect("every executed transaction should have a precomputed comparison result");
        let operations = if succeeded { &txn.success } else { &txn.failure };
        let mut effects = Vec::with_capacity(operations.len());
        for operation in operations {
            effects.push(match operation {
                Op::Set { key, value, lease, value_type, prev_kv } => {
                    let lease = match *lease {
                        Attachment::Ttl { ttl_ms } => Attachment::To(self.start_ttl(user, key, ttl_ms, next)),
                        Attachment::None | Attachment::Kept | Attachment::To(_) => *lease,
                    };
                    let prev = self.set(key, value.clone(), lease, *value_type, next);
                    OpEffect::Set {
                        prev: prev.filter(|_| *prev_kv).map(|prev| prev.to_versioned().with_key(key)),
                    }
                }
                Op::Delete { key, prev_kv } => {
                    let prev = self.delete(key, next, Some(DeleteCause::Deleted));
                    let existed = prev.is_some();
                    OpEffect::Deleted {
                        existed,
                        prev: prev.filter(|_| *prev_kv).map(|prev| prev.to_versioned().with_key(key)),
                    }
                }
                Op::DeleteRange { range, prev_kv } => self.delete_range(range, *prev_kv, next),
                Op::Get { key } => {
                    OpEffect::Got(self.get(key).map(|stored| stored.to_versioned().with_key(key)))
                }
                Op::List(selection) => {
                    let page = if selection.revision.is_some() {
                        past_pages.next()
                    } else {
                        self.listed(selection).ok()
                    };
                    let mut page = page.expect("the plan should have checked every List");
                    *listed_bytes += if selection.is_complete { 0 } else { page.size_bytes() };
                    self.touched_keys += page.items.len();
                    // Each page has at least one pair of any size, so many Lists together could exceed the limit.
                    if !selection.is_complete
                        && !page.items.is_empty()
                        && *listed_bytes > MAX_RETURNED_BYTES + page.size_bytes()
                    {
                        page = Page { more: true, ..Page::default() };
                    }
                    OpEffect::Listed(page)
                }
                Op::Txn(inner) => {
                    OpEffect::Txn(self.execute_txn(user, inner, next, decisions, past_pages, listed_bytes))
                }
            });
        }
        TxnEffect { succeeded, effects }
    }

    /// Skips an entry without a command: a new leader's no-op, or a configuration.
    ///
    /// # Panics
    /// If `index` is not the one after [`Self::applied`].
    pub fn skip(&mut self, index: LogIndex) {
        self.advance(index);
    }

    fn advance(&mut self, index: LogIndex) {
        assert_eq!(index, self.applied.next(), "entries must be applied in order, exactly once");
        self.applied = index;
        self.leases.take_ttl_changes();
    }

    /// Returns the key's mod_revision (0 if the key does not exist) if it differs from `wanted`.
    fn other_revision(&self, key: &[u8], wanted: Option<Revision>) -> Option<Revision> {
        let wanted = wanted?;
        let found = self.get(key).map_or(Revision::new(0), |stored| stored.mod_revision);
        (found != wanted).then_some(found)
    }

    /// Sets a key. The lease must exist. If `value` is `None`, the key keeps its current value.
    pub(super) fn set(
        &mut self,
        key: &[u8],
        value: Option<Bytes>,
        lease: Attachment,
        value_type: Option<ValueType>,
        next: Revision,
    ) -> Option<StoredValue> {
        self.revision = next;
        let mut attached = LeaseId::NONE;
        let prev = self.map.update(key, |before| {
            let stored = StoredValue::after(before, value, lease, value_type, next);
            self.totals.add(Totals::of_pair(key, &stored));
            self.pair_bytes += (key.len() + stored.value().len()) as u64;
            self.type_bytes += type_bytes(stored.value_type());
            // Hashing a large value costs as much as many small keys.
            self.touched_keys += stored.value().len() / HASHED_BYTES;
            attached = stored.lease();
            stored
        });
        self.leases.move_key(key, prev.as_ref().map_or(LeaseId::NONE, |prev| prev.lease()), attached);
        let before = match &prev {
            Some(prev) => self.retire(key, prev),
            None => Before::Absent { since: self.tombstones.remove(key).unwrap_or(self.compacted_through()) },
        };
        self.changes.push(Record { key: key.into(), is_delete: false, cause: None, before });
        prev
    }

    pub(super) fn delete(
        &mut self,
        key: &[u8],
        next: Revision,
        cause: Option<DeleteCause>,
    ) -> Option<StoredValue> {
        let prev = self.map.remove(key)?;
        self.revision = next;
        self.leases.move_key(key, prev.lease(), LeaseId::NONE);
        let before = self.retire(key, &prev);

        // Recording the deletion of small keys takes more memory than it frees. Deleting must work all the same.
        self.deletions_bytes = self.deletions_bytes.and_then(|left| left.checked_sub(deletion_bytes(key)));
        if self.deletions_bytes.is_some() {
            self.tombstones.insert(key, next);
            let cause = if self.is_enabled(Feature::DeleteCause) { cause } else { None };
            self.changes.push(Record { key: key.into(), is_delete: true, cause, before });
        }
        Some(prev)
    }

    fn delete_range(&mut self, range: &KeyRange, prev_kv: bool, next: Revision) -> OpEffect {
        let mut deleted = 0;
        let mut prev = Vec::new();
        loop {
            let batch = self.range(range).take(DELETED_BATCH);
            let keys: Vec<Bytes> = batch.map(|(key, _)| Bytes::copy_from_slice(key)).collect();
            if keys.is_empty() {
                return OpEffect::RangeDeleted { deleted, prev };
            }
            for key in keys {
                let stored = self.delete(&key, next, Some(DeleteCause::Deleted));
                let stored = stored.expect("a key that was just listed should exist");
                deleted += 1;
                if prev_kv {
                    prev.push(KeyValue { key, stored: stored.to_versioned() });
                }
            }
        }
    }

    pub(super) fn revoke(&mut self, lease: LeaseId, granted: Option<LogIndex>, next: Revision) -> Effect {
        let is_meant = |found: &Lease| granted.is_none_or(|granted| found.granted == granted);
        if !self.lease(lease).is_some_and(is_meant) {
            return Effect::Refused(Refusal::NoLease(lease));
        }
        // Only the leader's timer names the grant.
        let cause = if granted.is_some() { DeleteCause::Expired } else { DeleteCause::Revoked };
        let deleted = self.leases.count_keys(lease) as u64;
        while self.leases.count_keys(lease) > 0 {
            let keys: Vec<Bytes> =
                self.leases.keys(lease).take(DELETED_BATCH).map(Bytes::copy_from_slice).collect();
            for key in &keys {
                self.delete(key, next, Some(cause)).expect("a key that is attached to a lease should exist");
            }
        }
        self.leases.remove(lease);
        Effect::Revoked { lease, deleted }
    }

    /// Subtracts a removed or replaced pair from the hash and size totals, and converts it for the history.
    fn retire(&mut self, key: &[u8], stored: &StoredValue) -> Before {
        let line = Totals::of_pair(key, stored);
        self.totals.subtract(line);
        self.pair_bytes -= (key.len() + stored.value().len()) as u64;
        self.type_bytes -= type_bytes(stored.value_type());
        let line_bytes = u32::try_from(line.size_bytes).expect("a pair must fit into a log entry");
        Before::Retained { stored: stored.clone(), hash: line.hash_sum.to_le_bytes(), line_bytes }
    }
}
