//! A simple reference model of the store that keeps every version of every key, and defines the expected responses.
//!
//! The committed entries define the order of writes. Each write that changes a key takes the next revision, so a
//! response can be checked against the state at its revision. Leases and stored request ids change without a revision,
//! so the response to a write must match the outcome of some committed entry.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use lograft_kv::{
    Access, AccessChange, Attachment, Author, Command, Compare, CompareTarget, Effect, KeyPermission,
    KeyRange, KeyValue, Op, OpEffect, Operand, Ordering, Outcome, Page, Refusal, Selection, Sort, Txn,
    TxnEffect, UserRef, VersionedValue,
};
use lograft_types::request_id::deadline_s;
use lograft_types::{LeaseId, LogIndex, Revision};

/// The state that bounds and dates the history.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub(super) struct HistoryBounds {
    /// The revision of the last explicit compaction; 0 if there was none.
    pub(super) compacted: Revision,
    /// The revision of the last compaction that has purged the files; 0 if there was none.
    pub(super) purged: Revision,
    /// Whether the limit of the history was ever set.
    pub(super) was_limited: bool,
    /// The latest time in any entry, in milliseconds since the Unix epoch.
    pub(super) time_ms: u64,
}

/// The store at every revision.
#[derive(Debug)]
pub(super) struct Model {
    revision: Revision,
    /// The versions of each key, in revision order; `None` is a deletion.
    versions: BTreeMap<Bytes, Vec<(Revision, Option<VersionedValue>)>>,
    /// The author of each revision, and its changed keys in the order of their operations.
    changesets: BTreeMap<Revision, (Author, Vec<Bytes>)>,
    /// The retention state after each command, by log index.
    retention: BTreeMap<LogIndex, HistoryBounds>,
    /// Every command and its effect, by the revision in its outcome.
    effects: BTreeMap<Revision, Vec<(Command, Effect)>>,
    /// The leases, each with the entry that granted it.
    leases: BTreeMap<LeaseId, LogIndex>,
    /// The user that owns each lease, for leases granted with auth enabled.
    owners: BTreeMap<LeaseId, String>,
    /// The command and stored outcome of each idempotent request, by request id.
    requests: BTreeMap<String, (Command, Outcome, LogIndex)>,
    /// The latest deadline of a request that was removed from `requests`.
    expired_deadline_s: u64,
    /// The leases that have ended since the last call of `take_ended`.
    ended: Vec<LeaseEnd>,
    /// The history of the auth state: the initial state, then one per change.
    auth: Vec<Access>,
    /// For each auth command (by its debug text), the position in `auth` after it was first applied.
    changed_by: BTreeMap<String, usize>,
}

/// How a lease has ended.
#[derive(Clone, Copy, Debug)]
pub(super) enum LeaseEnd {
    /// A leader has expired it.
    Expired(LeaseId),
    /// A client has revoked it, not necessarily its holder.
    Revoked(LeaseId),
}

impl Model {
    pub(super) fn new() -> Self {
        Self {
            revision: Revision::EMPTY_STORE,
            versions: BTreeMap::new(),
            changesets: BTreeMap::new(),
            retention: BTreeMap::new(),
            effects: BTreeMap::new(),
            leases: BTreeMap::new(),
            owners: BTreeMap::new(),
            requests: BTreeMap::new(),
            expired_deadline_s: 0,
            ended: Vec::new(),
            auth: vec![Access::default()],
            changed_by: BTreeMap::new(),
        }
    }

    pub(super) fn revision(&self) -> Revision {
        self.revision
    }

    /// The number of keys at a revision.
    pub(super) fn keys_at(&self, at: Revision) -> u64 {
        self.versions.keys().filter(|key| self.get(key, at).is_some()).count() as u64
    }

    /// What is stored under a key at a revision.
    pub(super) fn get(&self, key: &[u8], at: Revision) -> Option<&VersionedValue> {
        let versions = self.versions.get(key)?;
        let known = versions.partition_point(|(revision, _)| *revision <= at);
        versions[..known].last()?.1.as_ref()
    }

    /// What the keys of a range held at a revision.
    pub(super) fn range(&self, range: &KeyRange, at: Revision) -> BTreeMap<Bytes, VersionedValue> {
        self.keys_in(range).filter_map(|key| Some((key.clone(), self.get(key, at)?.clone()))).collect()
    }

    /// Returns the keys of a range that have ever existed, in order.
    pub(super) fn keys_in(&self, range: &KeyRange) -> impl Iterator<Item = &Bytes> {
        self.versions.keys().filter(|key| range.contains(key))
    }

    /// Returns the revision and key of each change to a range in revisions `(after, through]`, in operation order.
    pub(super) fn changes(
        &self,
        range: &KeyRange,
        after: Revision,
        through: Revision,
    ) -> Vec<(Revision, &Bytes)> {
        let due = self.changesets.range(after.next()..).take_while(|(revision, _)| **revision <= through);
        let changes = due.flat_map(|(revision, (_, keys))| keys.iter().map(|key| (*revision, key)));
        changes.filter(|(_, key)| range.contains(key)).collect()
    }

    /// Returns who wrote a revision, and when.
    pub(super) fn author(&self, revision: Revision) -> Option<&Author> {
        self.changesets.get(&revision).map(|(author, _)| author)
    }

    /// Returns the current retention state.
    pub(super) fn retention(&self) -> HistoryBounds {
        self.retention.values().next_back().copied().unwrap_or_default()
    }

    /// Returns the retention state after the entry at `index`.
    pub(super) fn retention_at(&self, index: LogIndex) -> HistoryBounds {
        self.retention.range(..=index).next_back().map(|(_, retention)| *retention).unwrap_or_default()
    }

    /// The page of a list at a revision.
    pub(super) fn list(&self, selection: &Selection, at: Revision) -> Page {
        Trial::at(self, at).page(selection)
    }

    /// The leases, each with the entry that granted it.
    pub(super) fn leases(&self) -> &BTreeMap<LeaseId, LogIndex> {
        &self.leases
    }

    /// Takes the leases that have ended since the last call, in log order.
    pub(super) fn take_ended(&mut self) -> Vec<LeaseEnd> {
        std::mem::take(&mut self.ended)
    }

    /// Returns the current auth state.
    pub(super) fn auth(&self) -> &Access {
        self.auth.last().expect("the history starts with the initial auth state")
    }

    /// Returns the last position of this auth state in the auth history, or `None` if it never occurred. A `guard` of
    /// `None` matches any state with auth disabled.
    pub(super) fn age_of(&self, guard: Option<&Access>) -> Option<usize> {
        self.auth.iter().rposition(|known| match guard {
            Some(guard) => known == guard,
            None => !known.enabled,
        })
    }

    /// Returns the position in the auth history after this auth command was first applied.
    pub(super) fn first_age_of(&self, command: &Command) -> usize {
        self.changed_by.get(&format!("{command:?}")).copied().unwrap_or(0)
    }

    /// Returns the refusal if the command's user is not authorized to run it now.
    fn forbids(&self, command: &Command) -> Option<Refusal> {
        let (user, command) = command.split_user();
        let command = if let Command::Idempotent(_, command) = command { command } else { command };
        let access = self.auth();
        let is_of_leader = matches!(
            command,
            Command::Noop
                | Command::CompactTombstones { .. }
                | Command::ExpireRequests { .. }
                | Command::EvictHistory { .. }
                | Command::Bump { .. }
                | Command::Upgrade { .. }
                | Command::Publish(_)
                | Command::Checkpoint(_)
                | Command::Revoke { granted: Some(_), .. }
        );
        if !access.enabled || is_of_leader {
            return None;
        }
        let name = user.map_or("", UserRef::user);
        let Some(user) = access.users.get(name) else { return Some(Refusal::Unauthenticated) };
        let roles: Vec<_> = user.roles.iter().filter_map(|role| access.roles.get(role)).collect();
        let may = |key: &Bytes, reads: bool, writes: bool| {
            let has = |permission: &&KeyPermission| permission.range.contains(key);
            let auth = || roles.iter().flat_map(|role| &role.keys).filter(has);
            (!reads || auth().any(|permission| permission.read))
                && (!writes || auth().any(|permission| permission.write))
        };
        let may_all = roles.iter().any(|role| role.operator);
        let is_allowed = match command {
            Command::Set { key, .. } | Command::Delete { key, .. } => may(key, false, true),
            // Simulated transactions list and delete key ranges, which only the operator role covers.
            Command::Txn(_) => may_all,
            Command::Access(_) | Command::Compact { .. } | Command::LimitHistory { .. } => may_all,
            Command::Grant { .. } => {
                let writes = roles.iter().flat_map(|role| &role.keys).any(|permission| permission.write);
                may_all || writes
            }
            // To other users, the lease appears not to exist.
            Command::Revoke { lease, .. }
                if !may_all && self.owners.get(lease).is_some_and(|it| it != name) =>
            {
                return Some(Refusal::NoLease(*lease));
            }
            Command::Revoke { lease, .. } => {
                let trial = Trial::at(self, self.revision);
                let mut attached = trial.all().filter(|item| item.stored.lease == *lease);
                attached.all(|item| may(&item.key, false, true))
            }
            Command::Noop
            | Command::CompactTombstones { .. }
            | Command::ExpireRequests { .. }
            | Command::EvictHistory { .. }
            | Command::Bump { .. }
            | Command::Upgrade { .. }
            | Command::Publish(_)
            | Command::Checkpoint(_)
            | Command::Annotated(..)
            | Command::Authenticated(..)
            | Command::Idempotent(..) => false,
        };
        (!is_allowed).then_some(Refusal::Forbidden)
    }

    /// Applies the next committed command. `time_ms` is the time in its entry, if any.
    pub(super) fn apply(&mut self, index: LogIndex, command: &Command, time_ms: Option<u64>) {
        let before = self.retention();
        self.retention
            .insert(index, HistoryBounds { time_ms: before.time_ms.max(time_ms.unwrap_or(0)), ..before });
        if let Some(refusal) = self.forbids(command) {
            let effects = self.effects.entry(self.revision).or_default();
            effects.push((command.clone(), Effect::Refused(refusal)));
            return;
        }
        let (signer, inner) = command.split_user();
        let user = signer.map(UserRef::user);
        let outcome = match inner {
            // Request ids are scoped per user, but only one simulated user sends them, so the model ignores the scope.
            Command::Idempotent(once, inner) => match self.requests.get(&once.id) {
                Some((first, outcome, _)) if *first == **inner => outcome.clone(),
                Some(_) => panic!("simulated clients use an id for one request"),
                None if deadline_s(&once.id)
                    .is_some_and(|deadline_s| deadline_s <= self.expired_deadline_s) =>
                {
                    Outcome { revision: self.revision, effect: Effect::Refused(Refusal::TooLate) }
                }
                None => {
                    let outcome = self.apply_new(index, user, inner);
                    let mut remembered = outcome.clone();
                    if outcome.effect.is_too_long() {
                        let expired_through = outcome.revision;
                        remembered.effect = Effect::Refused(Refusal::TooOld { expired_through });
                    }
                    self.requests.insert(once.id.clone(), ((**inner).clone(), remembered, index));
                    outcome
                }
            },
            command => self.apply_new(index, user, command),
        };
        if matches!(command.split_user().1, Command::Access(_)) {
            self.changed_by.entry(format!("{command:?}")).or_insert(self.auth.len() - 1);
        }
        self.effects.entry(outcome.revision).or_default().push((command.clone(), outcome.effect));
    }

    fn apply_new(&mut self, index: LogIndex, user: Option<&str>, command: &Command) -> Outcome {
        let mut trial = Trial::at(self, self.revision);
        let effect = trial.run(command);
        let Trial { next, left, order, .. } = trial;
        let retention = self.retention.entry(index).or_default();
        let time_ms = retention.time_ms;
        match (command, &effect) {
            (Command::Access(change), Effect::Noted) => self.change_auth(change),
            (Command::ExpireRequests { through_s }, Effect::Noted) => self.expire_requests(*through_s),
            (Command::Compact { revision, purge }, Effect::Noted) => {
                if *purge {
                    retention.purged = *revision;
                }
                retention.compacted = *revision;
                self.purge_responses(*revision);
            }
            (Command::LimitHistory { .. } | Command::EvictHistory { .. }, Effect::Noted) => {
                retention.was_limited = true
            }
            (_, Effect::Granted { lease }) => {
                self.leases.insert(*lease, index);
                let owner = user.filter(|_| self.auth().enabled);
                self.owners.extend(owner.map(|owner| (*lease, owner.to_owned())));
            }
            (Command::Revoke { granted, .. }, Effect::Revoked { lease, .. }) => {
                self.leases.remove(lease);
                self.owners.remove(lease);
                self.ended.push(match granted {
                    Some(_) => LeaseEnd::Expired(*lease),
                    None => LeaseEnd::Revoked(*lease),
                });
            }
            _ => {}
        }
        if !left.is_empty() {
            self.revision = next;
            self.changesets.insert(next, (Author { time_ms, user: user.map(Into::into) }, order));
            for (key, left) in left {
                self.versions.entry(key).or_default().push((next, left));
            }
        }
        Outcome { revision: self.revision, effect }
    }

    /// Removes the requests with a deadline up to `through_s`, except those of the last 32 entries that have any. No run
    /// has so many that one command leaves a part of them.
    fn expire_requests(&mut self, through_s: u64) {
        let newest_block = self.requests.values().map(|(_, _, index)| index.get() / 32).max();
        let is_due = |id: &str| deadline_s(id).is_some_and(|deadline_s| deadline_s <= through_s);
        let expired = self
            .requests
            .extract_if(.., |id, (_, _, index)| Some(index.get() / 32) < newest_block && is_due(id));
        self.expired_deadline_s =
            expired.filter_map(|(id, _)| deadline_s(&id)).fold(self.expired_deadline_s, u64::max);
    }

    /// Drops the stored responses up to a revision that have a value which is no longer current.
    fn purge_responses(&mut self, through: Revision) {
        let mut requests = std::mem::take(&mut self.requests);
        let is_old = |pair: &KeyValue| self.get(&pair.key, self.revision) != Some(&pair.stored);
        for (_, outcome, _) in requests.values_mut() {
            if outcome.revision <= through && outcome.effect.returns_value(&is_old) {
                outcome.effect = Effect::Refused(Refusal::TooOld { expired_through: outcome.revision });
            }
        }
        self.requests = requests;
    }

    /// Applies an auth change. Simulated clients send only valid ones.
    fn change_auth(&mut self, change: &AccessChange) {
        let mut auth = self.auth().clone();
        match change.clone() {
            AccessChange::Enable => auth.enabled = true,
            AccessChange::Disable => auth.enabled = false,
            AccessChange::SetRole { name, role } => drop(auth.roles.insert(name, role)),
            AccessChange::SetUser { name, roles } => auth.users.entry(name).or_default().roles = roles,
            AccessChange::RemoveRole { .. }
            | AccessChange::RemoveUser { .. }
            | AccessChange::AddToken { .. }
            | AccessChange::AddRootToken { .. }
            | AccessChange::RemoveToken { .. }
            | AccessChange::AddUser { .. }
            | AccessChange::SetPassword { .. }
            | AccessChange::GrantRole { .. }
            | AccessChange::RevokeRole { .. }
            | AccessChange::AddRole { .. }
            | AccessChange::GrantPermission { .. }
            | AccessChange::RevokePermission { .. }
            | AccessChange::SetRateLimit(_)
            | AccessChange::RemoveRateLimit(_)
            | AccessChange::SetRules(_)
            | AccessChange::ChangePassword { .. }
            | AccessChange::Federation(_)
            | AccessChange::Logout { .. }
            | AccessChange::Login { .. } => {
                panic!("simulated clients never send this auth change: {change:?}")
            }
        }
        self.auth.push(auth);
    }

    /// Whether a command can have had the outcome in its response.
    pub(super) fn explains(&self, command: &Command, outcome: &Outcome) -> bool {
        let here = self.effects.get(&outcome.revision).into_iter().flatten();
        here.into_iter().any(|(known, effect)| known == command && *effect == outcome.effect)
    }
}

/// A command tried on the state of one revision.
struct Trial<'m> {
    model: &'m Model,
    at: Revision,
    /// The revision that the command's changes get.
    next: Revision,
    /// The new value of each key that the command changed; `None` if deleted.
    left: BTreeMap<Bytes, Option<VersionedValue>>,
    /// The changed keys, in the order of their operations.
    order: Vec<Bytes>,
}

impl<'m> Trial<'m> {
    fn at(model: &'m Model, at: Revision) -> Self {
        Self { model, at, next: at.next(), left: BTreeMap::new(), order: Vec::new() }
    }

    fn get(&self, key: &[u8]) -> Option<VersionedValue> {
        self.left.get(key).cloned().unwrap_or_else(|| self.model.get(key, self.at).cloned())
    }

    /// Returns all keys that currently exist, including this command's changes, with their values.
    fn all(&self) -> impl Iterator<Item = KeyValue> {
        let keys: BTreeSet<&Bytes> = self.model.versions.keys().chain(self.left.keys()).collect();
        keys.into_iter().filter_map(|key| Some(KeyValue { key: key.clone(), stored: self.get(key)? }))
    }

    fn page(&self, selection: &Selection) -> Page {
        let mut selected: Vec<_> = self.all().filter(|item| selection.range.contains(&item.key)).collect();
        // The sorts are stable, so reversing before and after them leaves ties in ascending key order.
        if selection.reverse && selection.sort != Sort::Key {
            selected.reverse();
        }
        // Simulated clients use no bounds on revisions.
        match selection.sort {
            Sort::Version => selected.sort_by_key(|item| item.stored.version),
            Sort::ModRevision => selected.sort_by_key(|item| item.stored.mod_revision),
            Sort::CreateRevision => selected.sort_by_key(|item| item.stored.create_revision),
            Sort::Value => selected.sort_by_key(|item| item.stored.value.clone()),
            Sort::Key => {}
        }
        if selection.reverse {
            selected.reverse();
        }
        let mut page = Page::default();
        for mut item in selected {
            if page.items.len() as u64 == u64::from(selection.limit) {
                page.more = true;
                break;
            }
            if selection.keys_only {
                item.stored.value = Bytes::new();
            }
            page.items.push(item);
        }
        page
    }

    fn run(&mut self, command: &Command) -> Effect {
        match command {
            Command::Set { key, if_mod_revision: Some(wanted), .. }
            | Command::Delete { key, if_mod_revision: Some(wanted) }
                if mod_revision(self.get(key).as_ref()) != *wanted =>
            {
                Effect::ConditionFailed { found: mod_revision(self.get(key).as_ref()) }
            }
            Command::Set { key, value, .. } => {
                Effect::Set { prev: self.set(key, value, Attachment::None).map(Into::into) }
            }
            Command::Delete { key, .. } => Effect::Deleted { prev: self.delete(key) },
            Command::Txn(txn) => match txn.if_lease.filter(|lease| !self.model.leases.contains_key(lease)) {
                Some(lease) => Effect::Refused(Refusal::NoLease(lease)),
                None => Effect::Txn(self.run_txn(txn)),
            },
            Command::Compact { revision, purge } => match self.model.retention() {
                HistoryBounds { compacted, purged, .. }
                    if *revision < compacted || *revision == if *purge { purged } else { compacted } =>
                {
                    Effect::Refused(Refusal::Compacted { compacted })
                }
                _ if *revision > self.at => Effect::Refused(Refusal::FutureRevision { present: self.at }),
                _ => Effect::Noted,
            },
            Command::Noop
            | Command::CompactTombstones { .. }
            | Command::ExpireRequests { .. }
            | Command::EvictHistory { .. }
            | Command::LimitHistory { .. }
            | Command::Checkpoint(_)
            | Command::Upgrade { .. }
            | Command::Publish(_)
            | Command::Access(_) => Effect::Noted,
            Command::Bump { .. } => unreachable!("the simulator never restores a cluster"),
            Command::Grant { lease, .. } if self.model.leases.contains_key(lease) => {
                Effect::Refused(Refusal::LeaseExists(*lease))
            }
            Command::Grant { lease, .. } => Effect::Granted { lease: *lease },
            Command::Revoke { lease, granted } => {
                let found = self.model.leases.get(lease);
                if found.is_none() || granted.is_some() && granted.as_ref() != found {
                    return Effect::Refused(Refusal::NoLease(*lease));
                }
                let gone: Vec<_> = self.all().filter(|item| item.stored.lease == *lease).collect();
                gone.iter().for_each(|item| drop(self.delete(&item.key)));
                Effect::Revoked { lease: *lease, deleted: gone.len() as u64 }
            }
            Command::Authenticated(..) | Command::Idempotent(..) | Command::Annotated(..) => {
                unreachable!("`apply` unwraps these commands")
            }
        }
    }

    fn run_txn(&mut self, txn: &Txn) -> TxnEffect {
        // Comparisons see the state before the whole transaction.
        let before = Self::at(self.model, self.at);
        let succeeded = txn.compare.iter().all(|compare| before.holds(compare));
        let operations = if succeeded { &txn.success } else { &txn.failure };
        let effects = operations.iter().map(|operation| match operation {
            Op::Set { key, value, lease, prev_kv, .. } => {
                let value = value.as_ref().expect("simulated clients give a value");
                let prev = self.set(key, value, *lease).filter(|_| *prev_kv);
                OpEffect::Set { prev: prev.map(|prev| prev.with_key(key)) }
            }
            Op::Delete { key, prev_kv } => {
                let prev = self.delete(key);
                let existed = prev.is_some();
                OpEffect::Deleted { existed, prev: prev.filter(|_| *prev_kv).map(|prev| prev.with_key(key)) }
            }
            Op::DeleteRange { range, prev_kv } => {
                let gone: Vec<_> = self.all().filter(|item| range.contains(&item.key)).collect();
                gone.iter().for_each(|item| drop(self.delete(&item.key)));
                let deleted = gone.len() as u64;
                OpEffect::RangeDeleted { deleted, prev: if *prev_kv { gone } else { Vec::new() } }
            }
            Op::Get { key } => OpEffect::Got(self.get(key).map(|stored| stored.with_key(key))),
            Op::List(selection) => OpEffect::Listed(self.page(selection)),
            Op::Txn(inner) => OpEffect::Txn(self.run_txn(inner)),
        });
        TxnEffect { succeeded, effects: effects.collect() }
    }

    /// Evaluates a comparison. Simulated clients compare only mod revisions.
    fn holds(&self, compare: &Compare) -> bool {
        let (CompareTarget::Key(key), Operand::ModRevision(wanted)) = (&compare.keys, &compare.operand)
        else {
            panic!("simulated clients never send this comparison: {compare:?}")
        };
        let found = mod_revision(self.get(key).as_ref());
        match compare.result {
            Ordering::Equal => found == *wanted,
            Ordering::NotEqual => found != *wanted,
            Ordering::Greater => found > *wanted,
            Ordering::Less => found < *wanted,
        }
    }

    /// Sets a key and returns its previous value.
    fn set(&mut self, key: &Bytes, value: &Bytes, lease: Attachment) -> Option<VersionedValue> {
        let prev = self.get(key);
        let versioned = VersionedValue {
            value: value.clone(),
            create_revision: prev.as_ref().map_or(self.next, |prev| prev.create_revision),
            mod_revision: self.next,
            version: prev.as_ref().map_or(1, |prev| prev.version + 1),
            lease: match lease {
                Attachment::None => LeaseId::NONE,
                Attachment::Kept => prev.as_ref().map_or(LeaseId::NONE, |prev| prev.lease),
                Attachment::To(lease) => lease,
                Attachment::Ttl { .. } => unreachable!("the simulated clients grant their leases"),
            },
            ..VersionedValue::default()
        };
        self.left.insert(key.clone(), Some(versioned));
        self.order.push(key.clone());
        prev
    }

    fn delete(&mut self, key: &Bytes) -> Option<VersionedValue> {
        let prev = self.get(key);
        if prev.is_some() {
            self.left.insert(key.clone(), None);
            self.order.push(key.clone());
        }
        prev
    }
}

/// The mod_revision of a key; 0 if it does not exist.
fn mod_revision(stored: Option<&VersionedValue>) -> Revision {
    stored.map_or(Revision::new(0), |stored| stored.mod_revision)
}
