//! Applies entries of etcd's log to its state.
//!
//! Clients have seen the outcomes that etcd computed, so this follows etcd's rules and not those of Lograft's state
//! machine, which has other limits and permissions. Where etcd's outcome depends on its version or on the member, the
//! replay fails instead of guessing.

use bytes::Bytes;
use lograft_kv::{AccessChange, Key, KeyRange, Privilege, ROOT, StoredValue, VersionedValue};
use lograft_proto::etcd::etcdserverpb::alarm_request::AlarmAction;
use lograft_proto::etcd::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use lograft_proto::etcd::etcdserverpb::request_op::Request as Op;
use lograft_proto::etcd::{authpb, etcdserverpb as pb};
use lograft_types::{LeaseId, MAX_COUNTER, Revision};
use prost::{Message, Oneof};

use super::keys::key_range;
use super::snapshot::LeaseRecord;
use super::state::{MAX_TTL_S, State, decode};
use super::wal::{Entry, MEMBER_CHANGE};
use super::{EtcdError, access, corrupt};

/// The TTL to which etcd raises a shorter one, with its default timing.
const MIN_TTL_S: i64 = 2;

/// The requests that change the state. Reads, logins and lease checkpoints are skipped as unknown fields.
#[derive(Message)]
pub(super) struct Request {
    #[prost(message, optional, tag = "100")]
    pub(super) sender: Option<Sender>,
    #[prost(oneof = "Write", tags = "4, 5, 6, 7, 8, 9, 10")]
    pub(super) write: Option<Write>,
    #[prost(oneof = "Auth", tags = "1000, 1011, 1100, 1101, 1103, 1104, 1105, 1200, 1201, 1203, 1204")]
    pub(super) auth: Option<Auth>,
}

#[derive(Message)]
pub(super) struct Sender {
    #[prost(string, tag = "2")]
    pub(super) user: String,
    #[prost(uint64, tag = "3")]
    pub(super) auth_revision: u64,
}

#[derive(Oneof)]
pub(super) enum Write {
    #[prost(message, tag = "4")]
    Put(pb::PutRequest),
    #[prost(message, tag = "5")]
    Delete(pb::DeleteRangeRequest),
    #[prost(message, tag = "6")]
    Txn(pb::TxnRequest),
    #[prost(message, tag = "7")]
    Compact(pb::CompactionRequest),
    #[prost(message, tag = "8")]
    Grant(pb::LeaseGrantRequest),
    #[prost(message, tag = "9")]
    Revoke(pb::LeaseRevokeRequest),
    #[prost(message, tag = "10")]
    Alarm(pb::AlarmRequest),
}

#[derive(Oneof)]
pub(super) enum Auth {
    #[prost(message, tag = "1000")]
    Enable(pb::AuthEnableRequest),
    #[prost(message, tag = "1011")]
    Disable(pb::AuthDisableRequest),
    #[prost(message, tag = "1100")]
    UserAdd(pb::AuthUserAddRequest),
    #[prost(message, tag = "1101")]
    UserDelete(pb::AuthUserDeleteRequest),
    #[prost(message, tag = "1103")]
    UserChangePassword(pb::AuthUserChangePasswordRequest),
    #[prost(message, tag = "1104")]
    UserGrantRole(pb::AuthUserGrantRoleRequest),
    #[prost(message, tag = "1105")]
    UserRevokeRole(pb::AuthUserRevokeRoleRequest),
    #[prost(message, tag = "1200")]
    RoleAdd(pb::AuthRoleAddRequest),
    #[prost(message, tag = "1201")]
    RoleDelete(pb::AuthRoleDeleteRequest),
    #[prost(message, tag = "1203")]
    RoleGrantPermission(pb::AuthRoleGrantPermissionRequest),
    #[prost(message, tag = "1204")]
    RoleRevokePermission(pb::AuthRoleRevokePermissionRequest),
}

/// A request of the v2 API, with which members still publish their names. No other request has this field.
#[derive(Message)]
struct RequestV2 {
    #[prost(bytes = "vec", optional, tag = "2")]
    method: Option<Vec<u8>>,
}

fn uncertain(why: &str) -> EtcdError {
    corrupt(format!("the outcome of a request in the log is uncertain, because {why}"))
}

impl State {
    pub(super) fn replay(&mut self, entry: &Entry) -> Result<(), EtcdError> {
        match entry.kind {
            0 if decode::<RequestV2>("a request", &entry.data)?.method.is_some() => Ok(()),
            0 => {
                let Request { sender, write, auth } = decode("a request", &entry.data)?;
                let sender = sender.unwrap_or_default();
                write.map_or(Ok(()), |write| self.write(&sender, write))?;
                auth.filter(|_| self.is_admin(&sender)).map_or(Ok(()), |auth| self.change_auth(auth))
            }
            MEMBER_CHANGE => Ok(()),
            _ => Err(uncertain("its type is unknown")),
        }
    }

    fn write(&mut self, sender: &Sender, write: Write) -> Result<(), EtcdError> {
        if !self.alarms.is_empty() && matches!(write, Write::Put(_) | Write::Txn(_) | Write::Grant(_)) {
            return Err(uncertain("an alarm is active"));
        }
        if self.data.revision.next().get() >= MAX_COUNTER {
            return Err(corrupt("the revision is too large"));
        }
        match write {
            Write::Put(put) => self.execute(sender, &Op::RequestPut(put))?,
            Write::Delete(delete) => self.execute(sender, &Op::RequestDeleteRange(delete))?,
            Write::Txn(txn) => self.execute(sender, &Op::RequestTxn(txn))?,
            Write::Compact(pb::CompactionRequest { revision, .. }) => {
                let revision = Revision::new(revision.cast_unsigned());
                if revision <= self.data.revision {
                    self.compact(revision);
                }
            }
            Write::Grant(pb::LeaseGrantRequest { ttl, id }) => {
                if !self.may_attach(id) && ttl <= MAX_TTL_S.cast_signed() {
                    self.grant(&LeaseRecord { id, ttl_s: ttl.max(MIN_TTL_S) })?;
                }
            }
            Write::Revoke(pb::LeaseRevokeRequest { id }) => {
                if self.may_write_attached(sender, id) && self.data.leases.remove(&lease_id(id)).is_some() {
                    self.delete(self.data.revision.next(), self.attached_to(id).cloned().collect());
                }
            }
            Write::Alarm(request) => match request.action() {
                AlarmAction::Activate => _ = self.alarms.insert((request.alarm, request.member_id)),
                AlarmAction::Deactivate => _ = self.alarms.remove(&(request.alarm, request.member_id)),
                AlarmAction::Get => {}
            },
        }
        Ok(())
    }

    /// Executes a request as one revision, unless etcd has refused it.
    fn execute(&mut self, sender: &Sender, request: &Op) -> Result<(), EtcdError> {
        if !self.permits(sender, request) {
            return if self.was_permitted(sender, request) {
                Err(uncertain("only some versions of etcd permit it"))
            } else {
                Ok(())
            };
        }
        let mut ops = Vec::new();
        let next = self.data.revision.next();
        self.select(request, &mut ops);
        let readable = self.data.compacted.get()..next.get();
        for op in &ops {
            match op {
                Op::RequestPut(put) if !self.accepts(put) => return Ok(()),
                Op::RequestRange(range)
                    if range.revision != 0 && !readable.contains(&range.revision.cast_unsigned()) =>
                {
                    return Err(uncertain("it fails only on the member that received it"));
                }
                _ => {}
            }
        }
        for op in ops {
            match op {
                Op::RequestPut(put) => self.put(next, put),
                Op::RequestDeleteRange(delete) => {
                    self.delete(
                        next,
                        self.range(&delete.key, &delete.range_end).map(|(key, _)| Key::from(key)).collect(),
                    );
                }
                Op::RequestRange(_) | Op::RequestTxn(_) => {}
            }
        }
        Ok(())
    }

    /// Collects the operations in the branches that are taken. All comparisons see the state before the request.
    fn select<'a>(&self, op: &'a Op, selected: &mut Vec<&'a Op>) {
        let Op::RequestTxn(txn) = op else { return selected.push(op) };
        let succeeds = txn.compare.iter().all(|compare| {
            let mut found = self.range(&compare.key, &compare.range_end).peekable();
            match found.peek() {
                Some(_) => found.all(|(_, stored)| holds(compare, &stored.to_versioned())),
                None => {
                    compare.target() != CompareTarget::Value && holds(compare, &VersionedValue::default())
                }
            }
        });
        let branch = if succeeds { &txn.success } else { &txn.failure };
        branch.iter().flat_map(|op| &op.request).for_each(|op| self.select(op, selected));
    }

    fn accepts(&self, put: &pb::PutRequest) -> bool {
        let needs_key = put.ignore_value || put.ignore_lease;
        !put.key.is_empty()
            && self.may_attach(put.lease)
            && (!needs_key || self.data.pairs.get(&put.key).is_some())
    }

    fn put(&mut self, revision: Revision, put: &pb::PutRequest) {
        let key = Key::from(&put.key[..]);
        let new = VersionedValue { create_revision: revision, ..VersionedValue::default() };
        let before = self.data.pairs.get(&key).map_or(new, StoredValue::to_versioned);
        let after = VersionedValue {
            value: if put.ignore_value { before.value } else { put.value.clone() },
            create_revision: before.create_revision,
            mod_revision: revision,
            version: before.version + 1,
            lease: if put.ignore_lease { before.lease } else { lease_id(put.lease) },
            ..before
        };
        self.change(revision, key, Some(after));
    }

    fn delete(&mut self, revision: Revision, keys: Vec<Key>) {
        keys.into_iter().for_each(|key| self.change(revision, key, None));
    }

    fn range(&self, key: &Bytes, end: &Bytes) -> impl Iterator<Item = (&[u8], &StoredValue)> {
        let range = key_range(key.clone(), end.clone());
        self.data.pairs.iter_from(key).take_while(move |(key, _)| range.contains(key))
    }

    fn may_attach(&self, lease: i64) -> bool {
        lease == 0 || self.data.leases.contains_key(&lease_id(lease))
    }

    fn attached_to(&self, lease: i64) -> impl Iterator<Item = &Key> {
        let from_first = self.attached.range((lease_id(lease), Key::from(&[][..]))..);
        from_first.take_while(move |(id, _)| *id == lease_id(lease)).map(|(_, key)| key)
    }

    fn is_admin(&self, sender: &Sender) -> bool {
        !self.data.access.enabled || self.data.access.is_operator(&sender.user.as_str().into())
    }

    /// etcd refuses a request that was authenticated before the latest change of any user or role.
    fn may(&self, sender: &Sender, privilege: fn(KeyRange) -> Privilege, key: &[u8], end: &[u8]) -> bool {
        let range = || key_range(Bytes::copy_from_slice(key), Bytes::copy_from_slice(end));
        !self.data.access.enabled
            || sender.auth_revision >= self.auth_revision.max(1)
                && self.data.access.has(&sender.user.as_str().into(), &privilege(range()))
    }

    fn may_write_attached(&self, sender: &Sender, lease: i64) -> bool {
        self.is_admin(sender)
            || self.attached_to(lease).all(|key| self.may(sender, Privilege::Write, key, &[]))
    }

    fn permits(&self, sender: &Sender, op: &Op) -> bool {
        let changes = |key, end, prev_kv: bool| {
            self.may(sender, Privilege::Write, key, end)
                && (!prev_kv || self.may(sender, Privilege::Read, key, end))
        };
        match op {
            Op::RequestRange(range) => self.may(sender, Privilege::Read, &range.key, &range.range_end),
            Op::RequestPut(put) => {
                changes(&put.key, &[], put.prev_kv) && self.may_write_attached(sender, put.lease)
            }
            Op::RequestDeleteRange(delete) => changes(&delete.key, &delete.range_end, delete.prev_kv),
            Op::RequestTxn(txn) => self.permits_txn(sender, txn, &|op| self.permits(sender, op)),
        }
    }

    /// Whether older versions permit a transaction. They check no nested one, and only the key of a Put.
    fn was_permitted(&self, sender: &Sender, request: &Op) -> bool {
        let Op::RequestTxn(txn) = request else { return false };
        self.permits_txn(sender, txn, &|op| match op {
            Op::RequestPut(put) => self.may(sender, Privilege::Write, &put.key, &[]),
            Op::RequestTxn(_) => true,
            Op::RequestRange(_) | Op::RequestDeleteRange(_) => self.permits(sender, op),
        })
    }

    fn permits_txn(&self, sender: &Sender, txn: &pb::TxnRequest, permits: &dyn Fn(&Op) -> bool) -> bool {
        txn.compare.iter().all(|compare| self.may(sender, Privilege::Read, &compare.key, &compare.range_end))
            && txn.success.iter().chain(&txn.failure).flat_map(|op| &op.request).all(permits)
    }

    fn change_auth(&mut self, request: Auth) -> Result<(), EtcdError> {
        let Some(change) = self.auth_change(request)? else { return Ok(()) };
        let Ok(mut access) = self.data.access.clone().with(&change) else { return Ok(()) };
        // etcd has no login epochs, and the result must not depend on how much of its log is replayed.
        access.logouts.clear();
        access.base_epoch = 0;
        let is_repeated = matches!(change, AccessChange::Disable | AccessChange::GrantRole { .. })
            && access == self.data.access;
        self.auth_revision += u64::from(!is_repeated && change != AccessChange::Enable);
        self.data.access = access;
        if let AccessChange::AddUser { name, password } = change {
            self.without_password.remove(&name);
            self.without_password.extend(password.is_none().then_some(name));
        }
        Ok(())
    }

    /// Returns `None` for a request that etcd refuses, although Lograft's state machine might not.
    fn auth_change(&self, request: Auth) -> Result<Option<AccessChange>, EtcdError> {
        let access = &self.data.access;
        let is_protected = |name: &str| access.enabled && name == ROOT;
        let hash = |is_allowed: bool, password: &str, hashed: &str| match password {
            _ if !is_allowed => Ok(None),
            "" => Ok(access::parse_hashed_password(hashed, u32::MAX)),
            _ => Err(uncertain("its password is not hashed")),
        };
        Ok(match request {
            Auth::Enable(_) => access.is_operator(&ROOT.into()).then_some(AccessChange::Enable),
            Auth::Disable(_) => Some(AccessChange::Disable),
            Auth::UserAdd(request) if access.users.contains_key(&request.name) => None,
            Auth::UserChangePassword(request) if !access.users.contains_key(&request.name) => None,
            Auth::UserAdd(pb::AuthUserAddRequest { name, password, options, hashed_password }) => {
                let password = hash(!options.unwrap_or_default().no_password, &password, &hashed_password)?;
                (!name.is_empty()).then_some(AccessChange::AddUser { name, password })
            }
            Auth::UserDelete(request) => {
                (!is_protected(&request.name)).then_some(AccessChange::RemoveUser { name: request.name })
            }
            Auth::UserChangePassword(pb::AuthUserChangePasswordRequest {
                name,
                password,
                hashed_password,
            }) => {
                let password = hash(!self.without_password.contains(&name), &password, &hashed_password)?;
                Some(AccessChange::SetPassword { user: name, password })
            }
            Auth::UserGrantRole(request) => {
                Some(AccessChange::GrantRole { user: request.user, role: request.role })
            }
            Auth::UserRevokeRole(pb::AuthUserRevokeRoleRequest { name, role }) => (!is_protected(&name)
                || role != ROOT)
                .then_some(AccessChange::RevokeRole { user: name, role }),
            Auth::RoleAdd(request) => {
                (!request.name.is_empty()).then_some(AccessChange::AddRole { name: request.name })
            }
            Auth::RoleDelete(request) => {
                (!is_protected(&request.role)).then_some(AccessChange::RemoveRole { name: request.role })
            }
            Auth::RoleGrantPermission(request) => {
                let keys = request.perm.filter(access::is_valid).map(access::parse_permission);
                keys.map(|keys| AccessChange::GrantPermission { role: request.name, keys })
            }
            Auth::RoleRevokePermission(pb::AuthRoleRevokePermissionRequest { role, key, range_end }) => {
                let keys = access::parse_permission(authpb::Permission { key, range_end, perm_type: 0 });
                Some(AccessChange::RevokePermission { role, keys })
            }
        })
    }
}

const fn lease_id(id: i64) -> LeaseId {
    LeaseId::new(id.cast_unsigned())
}

/// An operand for another target counts as 0 or empty. An unknown target is equal, and an unknown operator holds.
fn holds(compare: &pb::Compare, stored: &VersionedValue) -> bool {
    let mut operand = lograft_proto::etcd::mvccpb::KeyValue::default();
    match compare.target_union.clone() {
        Some(TargetUnion::Version(version)) => operand.version = version,
        Some(TargetUnion::CreateRevision(revision)) => operand.create_revision = revision,
        Some(TargetUnion::ModRevision(revision)) => operand.mod_revision = revision,
        Some(TargetUnion::Value(value)) => operand.value = value,
        Some(TargetUnion::Lease(lease)) => operand.lease = lease,
        None => {}
    }
    let order = match CompareTarget::try_from(compare.target) {
        Ok(CompareTarget::Version) => stored.version.cast_signed().cmp(&operand.version),
        Ok(CompareTarget::Create) => stored.create_revision.get().cast_signed().cmp(&operand.create_revision),
        Ok(CompareTarget::Mod) => stored.mod_revision.get().cast_signed().cmp(&operand.mod_revision),
        Ok(CompareTarget::Value) => stored.value.cmp(&operand.value),
        Ok(CompareTarget::Lease) => stored.lease.get().cast_signed().cmp(&operand.lease),
        Err(_) => std::cmp::Ordering::Equal,
    };
    match CompareResult::try_from(compare.result) {
        Ok(CompareResult::Equal) => order.is_eq(),
        Ok(CompareResult::NotEqual) => order.is_ne(),
        Ok(CompareResult::Greater) => order.is_gt(),
        Ok(CompareResult::Less) => order.is_lt(),
        Err(_) => true,
    }
}

#[cfg(test)]
mod tests;
