//! Writes with a TTL. During its first entries, a new cluster is below feature level 4. There the client grants a lease,
//! and attaches the key to it.
//!
//! A node of Lograft 0.4 ignores `ttl_ms`, so every Set with a TTL carries a guard that such a node rejects.

use std::collections::{BTreeMap, BTreeSet};

use lograft_proto::TTL_GUARD_LEASE;
use prost::Message;

use super::write::Write;
use super::{Error, RawClient, v1};
use crate::{Cause, Outcome, Reason};
use v1::op::Op;
use v1::op_result::Result as OpResult;

/// A request that may contain Sets.
pub(super) trait Sets: Write + Clone {
    type Response: Message + Default;

    /// Visits the Sets of all branches.
    fn for_each_set(&mut self, visit: &mut impl FnMut(&mut v1::SetRequest));

    /// Whether a Set that was executed has attached its key to `lease`.
    fn has_used(&self, lease: u64, response: &Self::Response) -> bool;
}

impl Sets for v1::SetRequest {
    type Response = v1::SetResponse;

    fn for_each_set(&mut self, visit: &mut impl FnMut(&mut v1::SetRequest)) {
        visit(self);
    }

    fn has_used(&self, lease: u64, _: &v1::SetResponse) -> bool {
        self.lease == lease
    }
}

impl Sets for v1::TxnRequest {
    type Response = v1::TxnResponse;

    fn for_each_set(&mut self, visit: &mut impl FnMut(&mut v1::SetRequest)) {
        for operation in self.success.iter_mut().chain(&mut self.failure) {
            match &mut operation.op {
                Some(Op::Set(set)) => visit(set),
                Some(Op::Txn(inner)) => inner.for_each_set(visit),
                Some(Op::Get(_) | Op::List(_) | Op::Delete(_) | Op::DeleteRange(_)) | None => {}
            }
        }
    }

    fn has_used(&self, lease: u64, response: &v1::TxnResponse) -> bool {
        let executed = if response.succeeded { &self.success } else { &self.failure };
        executed.iter().zip(&response.results).any(|(operation, result)| {
            match (&operation.op, &result.result) {
                (Some(Op::Set(set)), _) => set.lease == lease,
                (Some(Op::Txn(inner)), Some(OpResult::Txn(response))) => inner.has_used(lease, response),
                _ => false,
            }
        })
    }
}

impl RawClient {
    /// Sends a write. Its keys with a TTL expire, whatever the feature level is.
    pub(super) async fn write_with_ttls<R: Sets>(
        &self,
        method: &'static str,
        mut request: R,
    ) -> Result<R::Response, Error> {
        let ttls_ms = add_guards(&mut request)?;
        if ttls_ms.is_empty() {
            return self.write(method, request).await;
        }
        match self.write(method, request.clone()).await {
            Err(error) if is_unsupported(&error) => {}
            written => return written,
        }

        // A repeated call would name other leases, so the cluster would not recognize it as a retry.
        if request.mark().is_some_and(|(request_id, _)| !request_id.is_empty()) {
            let message = "not applied: a TTL with a request id needs feature level 4: see `lograft upgrade`";
            return Err(Error::Rejected(Cause { reason: Some(Reason::UpgradeRequired), ..message.into() }));
        }
        Box::pin(self.write_with_leases(method, request, ttls_ms)).await
    }

    /// Sends a write with a granted lease in place of each TTL, and revokes the leases that stay unused.
    async fn write_with_leases<R: Sets>(
        &self,
        method: &'static str,
        mut request: R,
        ttls_ms: BTreeSet<u64>,
    ) -> Result<R::Response, Error> {
        let mut leases = BTreeMap::new();
        let written = async {
            for ttl_ms in ttls_ms {
                let grant = v1::GrantRequest { ttl_ms, ..Default::default() };
                leases.insert(ttl_ms, self.grant(grant).await.map_err(Error::before_write)?.id);
            }
            request.for_each_set(&mut |set| {
                if let Some(ttl_ms) = set.ttl_ms.take() {
                    set.lease = leases[&ttl_ms];
                    set.keep_lease = false;
                }
            });
            self.write(method, request.clone()).await
        }
        .await;

        for lease in leases.into_values() {
            let is_unused = match &written {
                Ok(response) => !request.has_used(lease, response),
                Err(error) => error.outcome() == Outcome::NotApplied && !error.is_transient(),
            };
            // An unused lease counts against quotas. If revoking fails, it expires on its own.
            if is_unused {
                let _ = self.revoke_drawn(lease).await;
            }
        }
        written
    }
}

/// Adds the guard to each Set with a TTL, and returns the TTLs.
fn add_guards(request: &mut impl Sets) -> Result<BTreeSet<u64>, Error> {
    let mut ttls_ms = BTreeSet::new();
    let mut has_conflict = false;
    request.for_each_set(&mut |set| {
        if let Some(ttl_ms) = set.ttl_ms {
            has_conflict |= !matches!((set.lease, set.keep_lease), (0, false) | (TTL_GUARD_LEASE, true));
            ttls_ms.insert(ttl_ms);
            set.lease = TTL_GUARD_LEASE;
            set.keep_lease = true;
        }
    });
    if has_conflict {
        let message = "a TTL is given with lease or keep_lease: give one of them";
        return Err(Error::Invalid(Cause { reason: Some(Reason::InvalidRequest), ..message.into() }));
    }
    Ok(ttls_ms)
}

/// Whether no attempt of a write was applied, because the cluster does not support `ttl_ms`.
fn is_unsupported(error: &Error) -> bool {
    error.reason() == Some(Reason::UpgradeRequired) && error.outcome() == Outcome::NotApplied
}
