//! A model of the store, for its tests and for fuzzing: a sorted map of the standard library, and no hash.

mod inspect;
mod past;

use std::collections::BTreeMap;
use std::sync::Arc;

use bytes::Bytes;
use lograft_types::{LeaseId, LogIndex, Revision, ValueType};

use super::Store;
use crate::access::owner_id;
use crate::access::state::AuthState;
use crate::command::effect::{Effect, KeyValue, OpEffect, Outcome, Page, Refusal, TxnEffect, VersionedValue};
use crate::command::selection::{KeyRange, Revisions, Selection, Sort};
use crate::command::txn::{Compare, CompareTarget, Op, Operand, Ordering, Txn};
use crate::command::{Command, UserRef};
use crate::leases::types::{Attachment, Lease};
use past::Past;

/// The simplest possible store.
#[derive(Clone, Default)]
pub(crate) struct Model {
    map: BTreeMap<Bytes, VersionedValue>,
    leases: BTreeMap<LeaseId, Lease>,
    lease_clock_ms: u64,
    feature_level: u32,
    /// The applied requests, keyed by user and request id.
    requests: BTreeMap<(Option<String>, String), (Command, Outcome)>,
    auth: AuthState,
    commands: u64,
    changes: u64,
    /// The keys that the current command has changed, in order.
    changed: Vec<Bytes>,
    past: Past,
}

impl Model {
    const fn revision(&self) -> Revision {
        Revision::new(1 + self.changes)
    }

    /// Runs a command whose entry has this time; 0 if it has none. `store` must not have applied it yet: the model
    /// evicts nothing, so it asks the store which past revisions can still be read.
    pub(crate) fn run_at(&mut self, store: &Store, command: &Command, time_ms: u64) -> Outcome {
        self.past.time_ms = self.past.time_ms.max(time_ms);
        self.commands += 1;
        let (user_ref, command) = command.split_user();
        let user = user_ref.map(UserRef::user);
        let (request_id, plain) = match command {
            Command::Idempotent(request_id, command) => (Some(request_id), &**command),
            command => (None, command),
        };
        if plain.feature().is_some_and(|feature| !store.is_enabled(feature)) {
            return Outcome { revision: self.revision(), effect: Effect::Refused(Refusal::UpgradeRequired) };
        }
        if let Some(refusal) = self.auth_refusal(user_ref, plain.inner()) {
            return Outcome { revision: self.revision(), effect: Effect::Refused(refusal) };
        }
        let Some(request_id) = request_id else { return self.run_within_quota(store, user, plain) };
        let owner = user.map(str::to_owned);
        let key = (owner, request_id.id.clone());
        // A retry gains or loses its user if auth was enabled or disabled in between.
        let users = &self.auth.access().users;
        let is_same = |(known, id): &(Option<String>, String)| {
            let is_other = match known {
                None => user.is_some(),
                Some(known) => user.is_none() && users.contains_key(known),
            };
            is_other && *id == request_id.id
        };
        let mut same = self.requests.iter().filter(|(key, (first, _))| is_same(key) && first == plain);
        if let Some((first, outcome)) = self.requests.get(&key).or_else(|| same.next().map(|(_, done)| done))
        {
            if first == plain {
                return outcome.clone();
            }
            let revision = self.revision();
            return Outcome { revision, effect: Effect::Refused(Refusal::OtherRequest) };
        }
        let outcome = self.run_within_quota(store, user, plain);
        if let Effect::Refused(Refusal::Forbidden | Refusal::OverQuota { .. }) = outcome.effect {
            return outcome;
        }
        let remembered = match &outcome.effect {
            Effect::Set { .. } => Effect::Set { prev: None },
            Effect::Deleted { prev: Some(_) } => Effect::Deleted { prev: Some(VersionedValue::default()) },
            effect if effect.is_too_long() => {
                Effect::Refused(Refusal::TooOld { expired_through: outcome.revision })
            }
            effect => effect.clone(),
        };
        let remembered = Outcome { effect: remembered, ..outcome };
        self.requests.insert(key, (plain.clone(), remembered));
        outcome
    }

    fn run_within_quota(&mut self, store: &Store, user: Option<&str>, command: &Command) -> Outcome {
        let before = self.clone();
        let outcome = self.run_one(store, user, command.inner());
        let access = before.auth.access();
        let roles = user.and_then(|user| access.users.get(user)).filter(|_| access.enabled);
        for name in roles.into_iter().flat_map(|user| &user.roles) {
            let role = &access.roles[name];
            let held = |model: &Self| {
                let may_write = |key: &Bytes| {
                    role.keys.iter().any(|permission| permission.write && permission.range.contains(key))
                };
                let pairs: Vec<_> = model.map.iter().filter(|(key, _)| may_write(key)).collect();
                let bytes = pairs.iter().map(|(key, stored)| key.len() + stored.value.len()).sum::<usize>();
                let owners: Vec<_> = access
                    .users
                    .iter()
                    .filter(|(_, user)| user.roles.contains(name))
                    .map(|(name, _)| owner_id(name))
                    .collect();
                let leases = model.leases.values().filter(|lease| owners.contains(&lease.owner)).count();
                [pairs.len(), bytes, leases]
            };
            let quota = [role.quota.keys, role.quota.bytes, role.quota.leases];
            let parts = held(self).into_iter().zip(held(&before)).zip(quota).zip(["keys", "bytes", "leases"]);
            for (((now, then), limit), resource) in parts {
                if limit > 0 && now as u64 > limit && now > then {
                    *self = before.clone();
                    let refusal =
                        Refusal::OverQuota { role: name.clone(), resource: resource.to_owned(), limit };
                    let revision = self.revision();
                    return Outcome { revision, effect: Effect::Refused(refusal) };
                }
            }
        }
        outcome
    }

    fn run_one(&mut self, store: &Store, user: Option<&str>, command: &Command) -> Outcome {
        let before = self.clone();
        let found = |key| before.map.get(key).map_or(Revision::new(0), |stored| stored.mod_revision);
        let fails = |key, wanted: &Option<Revision>| wanted.is_some_and(|wanted| wanted != found(key));
        let effect = match command {
            Command::Set { key, if_mod_revision, .. } | Command::Delete { key, if_mod_revision }
                if fails(key, if_mod_revision) =>
            {
                Effect::ConditionFailed { found: found(key) }
            }
            Command::Set { key, value, .. } => {
                Effect::Set { prev: self.set(user, key, Some(value), Attachment::None, None).map(Into::into) }
            }
            Command::Delete { key, .. } => Effect::Deleted { prev: self.delete(key) },
            Command::Txn(txn) => match before.refusal(user, txn).or_else(|| before.unreadable(store, txn)) {
                Some(refusal) => Effect::Refused(refusal),
                None => Effect::Txn(self.run_txn(user, txn, &before)),
            },
            Command::Noop | Command::CompactTombstones { .. } | Command::ExpireRequests { .. } => {
                Effect::Noted
            }
            &Command::Compact { revision, purge }
                if revision < self.past.compacted.max(self.past.restored)
                    || revision == if purge { self.past.purged } else { self.past.compacted } =>
            {
                Effect::Refused(Refusal::Compacted { compacted: self.past.compacted.max(self.past.restored) })
            }
            &Command::Compact { revision, .. } if revision > self.revision() => {
                Effect::Refused(Refusal::FutureRevision { present: self.revision() })
            }
            &Command::Compact { revision, purge } => {
                if purge {
                    self.past.purged = revision;
                }
                self.past.compacted = revision;
                let is_old = |pair: &KeyValue| self.map.get(&pair.key) != Some(&pair.stored);
                for (_, outcome) in self.requests.values_mut() {
                    if outcome.revision <= revision && outcome.effect.returns_value(&is_old) {
                        outcome.effect =
                            Effect::Refused(Refusal::TooOld { expired_through: outcome.revision });
                    }
                }
                Effect::Noted
            }
            &Command::LimitHistory { limit_bytes } => {
                self.past.was_limited |= limit_bytes > 0;
                Effect::Noted
            }
            Command::EvictHistory { .. } => {
                self.past.was_limited = true;
                Effect::Noted
            }
            Command::Upgrade { feature_level } => {
                if self.feature_level < 5 && *feature_level >= 5 {
                    self.auth = self.auth.with_root_tokens_recorded();
                }
                self.feature_level = self.feature_level.max(*feature_level);
                Effect::Noted
            }
            Command::Publish(_) => Effect::Noted,
            Command::Bump { revision, .. } => {
                self.changes = self.changes.max(revision.get().saturating_sub(1));
                self.past.restored = self.revision();
                Effect::Noted
            }
            Command::Grant { lease, .. } if self.leases.contains_key(lease) => {
                Effect::Refused(Refusal::LeaseExists(*lease))
            }
            &Command::Grant { lease, ttl_ms, ref label } => {
                let granted = LogIndex::new(self.commands);
                let granted_revision = self.revision();
                let owner = if self.auth.access().enabled { user.map_or(0, owner_id) } else { 0 };
                let label = label.clone().map(Arc::new);
                self.leases.insert(
                    lease,
                    Lease {
                        granted,
                        granted_revision,
                        ttl_ms,
                        left_ms: ttl_ms,
                        measured_at_ms: 0,
                        owner,
                        external: None,
                        label,
                        is_key_ttl: false,
                    },
                );
                Effect::Granted { lease }
            }
            &Command::Revoke { lease, granted } => {
                let found = self.leases.get(&lease).map(|found| found.granted);
                if found.is_none() || granted.is_some() && granted != found {
                    Effect::Refused(Refusal::NoLease(lease))
                } else {
                    self.leases.remove(&lease);
                    self.changed.extend(
                        self.map.extract_if(.., |_, stored| stored.lease == lease).map(|(key, _)| key),
                    );
                    Effect::Revoked { lease, deleted: self.changed.len() as u64 }
                }
            }
            Command::Checkpoint(checkpoint) => {
                self.lease_clock_ms = self.lease_clock_ms.max(checkpoint.clock_ms);
                for remaining in &checkpoint.leases {
                    let found = self.leases.get_mut(&remaining.lease);
                    if let Some(found) = found.filter(|found| found.granted == remaining.granted) {
                        found.left_ms = remaining.left_ms.min(found.ttl_ms);
                        found.measured_at_ms = checkpoint.clock_ms;
                    }
                }
                Effect::Noted
            }
            Command::Access(change) => match self.auth.changed(change, self.feature_level) {
                Ok(auth) => {
                    self.auth = auth;
                    Effect::Noted
                }
                Err(refusal) => Effect::Refused(refusal),
            },
            Command::Authenticated(..) | Command::Idempotent(..) | Command::Annotated(..) => {
                unreachable!("the caller should have unwrapped the user and request id")
            }
        };
        self.leases
            .retain(|id, lease| !lease.is_key_ttl || self.map.values().any(|stored| stored.lease == *id));
        if !self.changed.is_empty() {
            self.changes += 1;
            let cause = match command {
                _ if !lograft_types::level::Feature::DeleteCause.is_enabled_at(self.feature_level) => None,
                Command::Revoke { granted: Some(_), .. } => Some(crate::DeleteCause::Expired),
                Command::Revoke { granted: None, .. } => Some(crate::DeleteCause::Revoked),
                _ => Some(crate::DeleteCause::Deleted),
            };
            self.past.record(self.revision(), user, cause, &std::mem::take(&mut self.changed), &self.map);
        }
        Outcome { revision: self.revision(), effect }
    }

    /// Returns the refusal if the user may not run the command.
    fn auth_refusal(&self, user_ref: Option<&UserRef>, command: &Command) -> Option<Refusal> {
        let access = self.auth.access();
        let is_own = matches!(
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
        if !access.enabled || is_own && user_ref.is_none() {
            return None;
        }
        let name = user_ref.map_or("", UserRef::user);
        let Some(user) = access.users.get(name) else { return Some(Refusal::Unauthenticated) };
        if let Some(UserRef::Token { token, .. }) = user_ref
            && !user.tokens.keys().any(|sha256| sha256.starts_with(token))
        {
            return Some(Refusal::Unauthenticated);
        }
        let roles: Vec<_> = user.roles.iter().filter_map(|role| access.roles.get(role)).collect();
        let keys: Vec<_> = roles.iter().flat_map(|role| &role.keys).collect();
        // A gap in coverage can begin only at the start of the range or at the end of a permission.
        let may = |range: &KeyRange, is_write: bool| {
            let granted =
                || keys.iter().filter(|permission| if is_write { permission.write } else { permission.read });
            let ends = granted().filter_map(|permission| permission.range.end.clone());
            let mut bounds = ends.chain([range.start.clone()]).filter(|bound| range.contains(bound));
            bounds.all(|bound| granted().any(|permission| permission.range.contains(&bound)))
        };
        let mut needs = Vec::new();
        let is_allowed = match command {
            Command::Set { key, .. } | Command::Delete { key, .. } => may(&KeyRange::only(key), true),
            Command::Txn(txn) => {
                needed(txn, &mut needs);
                needs.iter().all(|(range, need)| match need {
                    Need::Write => may(range, true),
                    Need::Metadata if may(range, true) => true,
                    Need::Metadata | Need::Read => may(range, false),
                })
            }
            Command::Revoke { lease, .. } if self.is_gone(Some(name), *lease) => {
                return Some(Refusal::NoLease(*lease));
            }
            Command::Revoke { lease, .. } => {
                let attached = self.map.iter().filter(|(_, stored)| stored.lease == *lease);
                attached.into_iter().all(|(key, _)| may(&KeyRange::only(key), true))
            }
            Command::Grant { .. } => {
                let writes = keys.iter().any(|permission| permission.write);
                writes || roles.iter().any(|role| role.operator || role.lease)
            }
            Command::Compact { .. } if may(&KeyRange::default(), true) => true,
            Command::Access(_) | Command::Compact { .. } | Command::LimitHistory { .. } => {
                roles.iter().any(|role| role.operator)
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
            | Command::Idempotent(..)
            | Command::Authenticated(..) => false,
        };
        (!is_allowed).then_some(Refusal::Forbidden)
    }

    /// Whether the lease does not exist or is invisible to the user.
    fn is_gone(&self, user: Option<&str>, lease: LeaseId) -> bool {
        let access = self.auth.access();
        let is_operator = |user: &str| {
            let roles = access.users.get(user).map(|user| &user.roles);
            roles.into_iter().flatten().any(|role| access.roles[role].operator)
        };
        let is_theirs = |owner| user.is_some_and(|user| owner_id(user) == owner || is_operator(user));
        let owner = self.leases.get(&lease).map(|lease| lease.owner);
        owner.is_none_or(|owner| access.enabled && owner != 0 && !is_theirs(owner))
    }

    /// Whether a user may attach keys to a lease that is visible to them.
    fn may_attach(&self, user: Option<&str>, lease: LeaseId) -> bool {
        let access = self.auth.access();
        let first = self.map.iter().find(|(_, stored)| stored.lease == lease);
        let (Some(user), Some((first, _))) = (user, first) else { return true };
        let mut roles = access.users.get(user).into_iter().flat_map(|user| &user.roles);
        let may = |role: &String| {
            let role = &access.roles[role];
            role.operator
                || role.keys.iter().any(|permission| permission.write && permission.range.contains(first))
        };
        !access.enabled || self.leases[&lease].owner != 0 || roles.any(may)
    }

    /// Returns the refusal if the transaction cannot run.
    fn refusal(&self, user: Option<&str>, txn: &Txn) -> Option<Refusal> {
        let is_gone = |lease: &LeaseId| self.is_gone(user, *lease);
        if let Some(lease) = txn.if_lease.filter(is_gone) {
            return Some(Refusal::NoLease(lease));
        }
        let succeeded = txn.compare.iter().all(|compare| self.holds(compare));
        let operations = if succeeded { &txn.success } else { &txn.failure };
        operations.iter().find_map(|operation| match operation {
            Op::Set { key, value, lease, .. } => match lease {
                _ if (value.is_none() || *lease == Attachment::Kept) && !self.map.contains_key(key) => {
                    Some(Refusal::NoKey(key.clone()))
                }
                Attachment::To(lease) if is_gone(lease) => Some(Refusal::NoLease(*lease)),
                Attachment::To(lease) if !self.may_attach(user, *lease) => Some(Refusal::Forbidden),
                Attachment::To(lease)
                    if self.leases[lease].is_key_ttl
                        && self.map.get(key).is_none_or(|stored| stored.lease != *lease) =>
                {
                    Some(Refusal::LeaseOfOtherKey(*lease))
                }
                _ => None,
            },
            Op::Txn(inner) => self.refusal(user, inner),
            _ => None,
        })
    }

    /// Checks that a store has the same leases, with the same keys.
    pub(crate) fn has_same_leases_as(&self, store: &Store) -> bool {
        let leases = store.leases_after(LeaseId::NONE);
        let keys =
            |id| self.map.iter().filter(move |(_, stored)| stored.lease == id).map(|(key, _)| &key[..]);
        leases.eq(self.leases.iter().map(|(id, lease)| (*id, lease)))
            && self.lease_clock_ms == store.lease_clock_ms()
            && self.has_schedule_of(store)
            && self.leases.keys().all(|id| store.attached_keys(*id).eq(keys(*id)))
    }

    fn has_schedule_of(&self, store: &Store) -> bool {
        let mut expected: Vec<_> =
            self.leases.iter().map(|(id, lease)| (lease.key_deadline_ms(), *id)).collect();
        expected.sort_unstable();
        let without = store.leases_without_key_deadline().map(|id| (None, id));
        let with = store.key_deadlines_after((0, LeaseId::NONE)).map(|(at_ms, id)| (Some(at_ms), id));
        without.chain(with).eq(expected)
            && store.granted_leases() == self.leases.values().filter(|lease| !lease.is_key_ttl).count()
    }

    fn run_txn(&mut self, user: Option<&str>, txn: &Txn, before: &Self) -> TxnEffect {
        let succeeded = txn.compare.iter().all(|compare| before.holds(compare));
        let operations = if succeeded { &txn.success } else { &txn.failure };
        let effects = operations.iter().map(|operation| match operation {
            Op::Set { key, value, lease, value_type, prev_kv } => {
                let prev = self.set(user, key, value.as_ref(), *lease, *value_type).filter(|_| *prev_kv);
                OpEffect::Set { prev: prev.map(|prev| prev.with_key(key)) }
            }
            Op::Delete { key, prev_kv } => {
                let prev = self.delete(key);
                let existed = prev.is_some();
                OpEffect::Deleted { existed, prev: prev.filter(|_| *prev_kv).map(|prev| prev.with_key(key)) }
            }
            Op::DeleteRange { range, prev_kv } => {
                let gone: Vec<_> = self.map.extract_if(.., |key, _| is_in(key, range)).collect();
                self.changed.extend(gone.iter().map(|(key, _)| key.clone()));
                let prev = gone.iter().filter(|_| *prev_kv);
                let prev = prev.map(|(key, stored)| stored.clone().with_key(key));
                OpEffect::RangeDeleted { deleted: gone.len() as u64, prev: prev.collect() }
            }
            Op::Get { key } => OpEffect::Got(self.map.get(key).map(|stored| stored.clone().with_key(key))),
            Op::List(selection) => OpEffect::Listed(self.listed(selection)),
            Op::Txn(inner) => OpEffect::Txn(self.run_txn(user, inner, before)),
        });
        TxnEffect { succeeded, effects: effects.collect() }
    }

    fn set(
        &mut self,
        user: Option<&str>,
        key: &Bytes,
        value: Option<&Bytes>,
        lease: Attachment,
        value_type: Option<ValueType>,
    ) -> Option<VersionedValue> {
        let prev = self.map.get(key).cloned();
        let now = Revision::new(2 + self.changes);
        let stored = VersionedValue {
            value: value.or(prev.as_ref().map(|prev| &prev.value)).cloned().unwrap_or_default(),
            create_revision: prev.as_ref().map_or(now, |prev| prev.create_revision),
            mod_revision: now,
            version: 1 + prev.as_ref().map_or(0, |prev| prev.version),
            lease: match lease {
                Attachment::None => LeaseId::NONE,
                Attachment::Kept => prev.as_ref().map_or(LeaseId::NONE, |prev| prev.lease),
                Attachment::To(lease) => lease,
                Attachment::Ttl { ttl_ms } => self.start_ttl(user, key, ttl_ms),
            },
            value_type: match (value_type, &prev) {
                (Some(stated), _) => stated,
                (None, None) => ValueType::NONE,
                (None, Some(prev)) if value.is_none() => prev.value_type,
                (None, Some(prev)) => prev.value_type.inherited(),
            },
        };
        self.map.insert(key.clone(), stored);
        self.changed.push(key.clone());
        prev
    }

    fn start_ttl(&mut self, user: Option<&str>, key: &Bytes, ttl_ms: u64) -> LeaseId {
        let granted = LogIndex::new(self.commands);
        let starts_now = lograft_types::level::Feature::TtlStartsAtWrite.is_enabled_at(self.feature_level);
        let id = super::ttl::ttl_lease_id(granted, key, |id| self.leases.contains_key(&id));
        let lease = Lease {
            granted,
            granted_revision: self.revision(),
            ttl_ms,
            left_ms: ttl_ms,
            measured_at_ms: if starts_now { self.lease_clock_ms.max(1) } else { 0 },
            owner: if self.auth.access().enabled { user.map_or(0, owner_id) } else { 0 },
            is_key_ttl: true,
            ..Lease::default()
        };
        self.leases.insert(id, lease);
        id
    }

    fn delete(&mut self, key: &Bytes) -> Option<VersionedValue> {
        let prev = self.map.remove(key);
        self.changed.extend(prev.is_some().then(|| key.clone()));
        prev
    }

    fn holds(&self, compare: &Compare) -> bool {
        let mut found: Vec<Option<&VersionedValue>> = match &compare.keys {
            CompareTarget::Key(key) => vec![self.map.get(key)],
            CompareTarget::Range(range) => {
                self.map.iter().filter(|(key, _)| is_in(key, range)).map(|(_, stored)| Some(stored)).collect()
            }
        };
        if found.is_empty() {
            found.push(None);
        }
        let number =
            |stored: Option<&VersionedValue>, field: fn(&VersionedValue) -> u64| stored.map_or(0, field);
        found.into_iter().all(|stored| {
            let order = match &compare.operand {
                Operand::Value(value) => stored.map(|stored| stored.value.cmp(value)),
                Operand::Version(wanted) => Some(number(stored, |stored| stored.version).cmp(wanted)),
                Operand::CreateRevision(wanted) => {
                    Some(number(stored, |stored| stored.create_revision.get()).cmp(&wanted.get()))
                }
                Operand::ModRevision(wanted) => {
                    Some(number(stored, |stored| stored.mod_revision.get()).cmp(&wanted.get()))
                }
                Operand::Lease(wanted) => Some(
                    number(stored, |stored| stored.lease.get())
                        .cast_signed()
                        .cmp(&wanted.get().cast_signed()),
                ),
            };
            order.is_some_and(|order| match compare.result {
                Ordering::Equal => order.is_eq(),
                Ordering::NotEqual => order.is_ne(),
                Ordering::Greater => order.is_gt(),
                Ordering::Less => order.is_lt(),
            })
        })
    }

    #[cfg(test)]
    pub(super) fn len(&self) -> usize {
        self.map.len()
    }

    pub(crate) fn list(&self, prefix: &[u8], after: &[u8], limit: u32, max_bytes: usize) -> Page {
        self.page_of(
            |key, _| key.starts_with(prefix) && &key[..] > after,
            &Selection { limit, max_bytes, ..Selection::default() },
        )
    }

    pub(crate) fn page(&self, selection: &Selection) -> Page {
        let Selection { range, created, modified, .. } = selection;
        let is_between = |revision: Revision, bounds: &Revisions| {
            revision >= bounds.min.unwrap_or(Revision::new(0))
                && revision <= bounds.max.unwrap_or(Revision::new(u64::MAX))
        };
        self.page_of(
            |key, stored| {
                is_in(key, range)
                    && is_between(stored.create_revision, created)
                    && is_between(stored.mod_revision, modified)
            },
            selection,
        )
    }

    /// Returns a page of the keys that match `is_listed`, ignoring the selection's range and revision bounds.
    fn page_of(&self, is_listed: impl Fn(&Bytes, &VersionedValue) -> bool, selection: &Selection) -> Page {
        let listed = self.map.iter().filter(|(key, stored)| is_listed(key, stored));
        let mut listed: Vec<KeyValue> =
            listed.map(|(key, stored)| KeyValue { key: key.clone(), stored: stored.clone() }).collect();
        if selection.count_only {
            return Page { count: Some(listed.len() as u64), ..Page::default() };
        }
        let sort_key = |KeyValue { key, stored }: &KeyValue| match selection.sort {
            Sort::Key => (0, key.clone()),
            Sort::Version => (stored.version, Bytes::new()),
            Sort::CreateRevision => (stored.create_revision.get(), Bytes::new()),
            Sort::ModRevision => (stored.mod_revision.get(), Bytes::new()),
            Sort::Value => (0, stored.value.clone()),
        };
        listed.sort_by(|one, other| {
            let order = sort_key(one).cmp(&sort_key(other));
            if selection.reverse { order.reverse() } else { order }.then(one.key.cmp(&other.key))
        });
        if selection.keys_only {
            listed.iter_mut().for_each(|item| item.stored.value.clear());
        }
        let mut size = 0;
        let fits = |(taken, item): &(usize, &KeyValue)| {
            size += item.key.len() + item.stored.value.len();
            *taken < selection.limit as usize && (*taken == 0 || size <= selection.max_bytes)
        };
        let taken = listed.iter().enumerate().take_while(fits).count();
        let more = taken < listed.len();
        listed.truncate(taken);
        Page { items: listed, more, count: None }
    }
}

fn is_in(key: &Bytes, range: &KeyRange) -> bool {
    *key >= range.start && range.end.as_ref().is_none_or(|end| key < end)
}

/// The kind of access that a transaction needs to a range.
#[derive(Clone, Copy, PartialEq, Eq)]
enum Need {
    Read,
    Write,
    /// Reads everything about a key except its value.
    Metadata,
}

/// The ranges that a transaction may read or write.
fn needed(txn: &Txn, needs: &mut Vec<(KeyRange, Need)>) {
    needs.extend(txn.compare.iter().map(|compare| match &compare.keys {
        CompareTarget::Key(key) if matches!(compare.operand, Operand::Value(_)) => {
            (KeyRange::only(key), Need::Read)
        }
        CompareTarget::Key(key) => (KeyRange::only(key), Need::Metadata),
        CompareTarget::Range(range) => (range.clone(), Need::Read),
    }));
    for operation in txn.success.iter().chain(&txn.failure) {
        let (range, is_write, reads) = match operation {
            Op::Set { key, prev_kv, .. } | Op::Delete { key, prev_kv } => {
                (KeyRange::only(key), true, *prev_kv)
            }
            Op::DeleteRange { range, prev_kv } => (range.clone(), true, *prev_kv),
            Op::Get { key } => (KeyRange::only(key), false, true),
            Op::List(selection) => {
                let is_key = selection.range == KeyRange::only(&selection.range.start);
                let hides = selection.keys_only || selection.count_only;
                needs.push((
                    selection.range.clone(),
                    if is_key && hides { Need::Metadata } else { Need::Read },
                ));
                continue;
            }
            Op::Txn(inner) => {
                needed(inner, needs);
                continue;
            }
        };
        needs.extend(reads.then(|| (range.clone(), Need::Read)));
        needs.extend(is_write.then_some((range, Need::Write)));
    }
}
