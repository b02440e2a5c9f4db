//! The path of every write: authorize it, reserve memory and work quota, submit it, and interpret the result.

use lograft_admission::tenants::PoolPermit;
use lograft_kv::{
    AccessChange, Command, Effect, KeyRange, LARGE_PAIR_BYTES, MAX_RETURNED_BYTES, MAX_TOUCHED_KEYS, Op,
    Refusal, Store, Txn,
};
use lograft_node::{ClientRequest, Consistency, ResponseBody};
use lograft_runtime::tasks::spawn;
use lograft_types::Reason;
use tokio::runtime::Handle;
use tokio::time::{Instant, sleep_until};

use crate::access::principal::Denial;
use crate::admission::Work;
use crate::audit::AuditEvent;
use crate::coordination::lease;
use crate::data::keys::{PAIR_OVERHEAD_BYTES, effect_bytes};
use crate::{Error, Reply, RequestContext, ResponsePermit, Service, WriteOutcome};

/// A transaction that can touch at most this many keys is exempt from the per-user quota of keys in pending writes.
/// 1,500 is enough for one page of a List plus the transaction's other operations.
const CHEAP_KEYS: usize = 1500;

/// Lower bounds for a transaction's reservation. Its cost is estimated from the current store, but the store may change
/// before the transaction is applied. So it reserves at least 1/`WORK_DIVISOR` of its worst-case key count, and at
/// least 1/`RESPONSE_DIVISOR` of its worst-case response size.
///
/// With these values, one user can still have 64 range transactions in flight, or 4,096 transactions that return a
/// value.
const WORK_DIVISOR: usize = 32;
const RESPONSE_DIVISOR: usize = 64;

impl Service {
    /// Replicates and applies a command on behalf of the caller. A rejection by the state machine is returned as an
    /// error, never as [`Effect::Refused`].
    pub(crate) async fn write(
        &self,
        context: &RequestContext,
        command: Command,
    ) -> Result<Reply<Effect>, Error> {
        let command = self.0.authorizer.authorize_write(context, command).await?;
        self.charge_write(context, &command)?;
        self.0.traffic.write(context, &command);
        if let Command::Txn(txn) = command.inner()
            && txn.has_ttl()
        {
            Box::pin(self.admit_ttls(context, txn)).await?;
        }
        let reply = self.attempt(context, &command).await?;
        match reply.value {
            Effect::Refused(refusal) => Box::pin(self.refused(context, command, refusal)).await,
            _ => Ok(reply),
        }
    }

    /// Submits a command, and repeats it as a large transaction if it needs to be one.
    async fn attempt(&self, context: &RequestContext, command: &Command) -> Result<Reply<Effect>, Error> {
        let reply = self.submit(context, command).await?;
        // Only a transaction that needs it is marked as large. One with a request id cannot be repeated, because its
        // refusal is recorded.
        if self.limits().allows_large_txns
            && matches!(reply.value, Effect::Refused(Refusal::TooLarge | Refusal::LeaseFull(_)))
            && let (_, Command::Txn(txn)) = command.split_user()
        {
            return Box::pin(self.submit_large(context, txn)).await;
        }
        Ok(reply)
    }

    async fn submit_large(&self, context: &RequestContext, txn: &Txn) -> Result<Reply<Effect>, Error> {
        let max_bytes = self.0.buffer_sizes.large_result_bytes;
        let large_result_bytes = Some(large_result_bytes(txn, max_bytes));
        let large = Command::Txn(Txn { large_result_bytes, ..txn.clone() });
        let command = self.0.authorizer.authorize_write(context, large).await?;
        let reply = self.submit(context, &command).await?;
        if matches!(reply.value, Effect::Refused(Refusal::TooLarge)) {
            let source = self.0.buffer_sizes.large_result_source();
            let message = format!(
                "the write could return more than {max_bytes} bytes ({source}), or would scan \
                 the same keys too often: process fewer keys at a time"
            );
            return Err(Error::new(Reason::TxnTooLarge, message).not_applied());
        }
        Ok(reply)
    }

    async fn refused(
        &self,
        context: &RequestContext,
        command: Command,
        refusal: Refusal,
    ) -> Result<Reply<Effect>, Error> {
        let (user_ref, unsigned) = command.split_user();
        let event = || AuditEvent::write(&command, None);
        match (&refusal, unsigned) {
            (Refusal::Forbidden, Command::Revoke { .. }) => Err(self.0.audit.denied(
                context,
                Error::from(Denial::LeaseKeys(context.admitted_user.clone())).not_applied(),
                event(),
            )),
            // The auth state changed while the write was in flight. Authorize it again with the new state, which either
            // yields a precise error or allows one more attempt.
            (Refusal::Unauthenticated | Refusal::Forbidden, _) => {
                let retry = async {
                    self.0.node.barrier(context).await?;
                    let command = self.0.authorizer.authorize_write(context, unsigned.clone()).await?;
                    let reply = self.attempt(context, &command).await?;
                    match &reply.value {
                        Effect::Refused(refusal @ (Refusal::Unauthenticated | Refusal::Forbidden)) => {
                            Err(self.0.audit.denied(context, refusal.into(), event()))
                        }
                        Effect::Refused(refusal) => Err(refusal.into()),
                        _ => Ok(reply),
                    }
                };
                // If the write has a request id, report an unknown outcome instead of "not applied": an earlier attempt
                // may have been applied before the user lost the permission.
                retry.await.map_err(|error| match unsigned {
                    Command::Idempotent(..) if error.outcome == Some(WriteOutcome::NotApplied) => {
                        error.maybe_applied_before()
                    }
                    _ => error,
                })
            }
            (Refusal::NoLease(lease), _) if user_ref.is_some() => {
                let view = self.0.node.view(context, Consistency::Serializable).await;
                let (_, store) = view.map_err(Error::not_applied)?;
                self.deny_foreign_lease(context, &store, *lease, event()).map_err(Error::not_applied)?;
                Err((&refusal).into())
            }
            _ => Err((&refusal).into()),
        }
    }

    async fn submit(&self, context: &RequestContext, command: &Command) -> Result<Reply<Effect>, Error> {
        context.reservation.cover_write(command.size_bytes())?;
        let worst = Cost::worst_case(command, self.limits().max_value_bytes);
        let is_cheap =
            worst.keys == 0 && context.reservation.covers(&ResponsePermit::default(), worst.response_bytes);
        let in_flight = match is_cheap {
            true => None,
            false => Some(Box::pin(self.reserve(context, command, worst)).await?),
        };
        let request =
            self.0.node.request_for(context, ClientRequest::Write(command.clone()), command.first_keys());
        let result =
            self.0.audit.record_change(context, request, |effect| AuditEvent::write(command, effect)).await;
        let is_settled =
            result.as_ref().err().is_none_or(|error| error.outcome == Some(WriteOutcome::NotApplied));
        let permit = in_flight.filter(|_| is_settled).map(InFlight::finish);
        let response = result?;
        let ResponseBody::Applied(outcome) = response.body else { return Err(Error::unexpected_response()) };
        // A refusal releases its memory, which another attempt would otherwise wait for.
        if let Some(permit) = permit
            && !matches!(outcome.effect, Effect::Refused(_))
        {
            // A large transaction is refused unless its pairs fit into the reservation.
            let bytes = if is_large(command) { 0 } else { effect_bytes(&outcome.effect) };
            // Enlarge the reservation if the returned values are larger than estimated. If no memory is free, fail
            // instead of waiting, because the result would occupy unreserved memory during the wait.
            let permit = context.reservation.grow(permit, bytes).ok_or_else(|| {
                let message = "outcome unknown: no memory is available for the write's result: receive the \
                 responses to your outstanding requests to free memory, then retry with the same request id";
                Error::new(Reason::Overloaded, message).with_outcome(WriteOutcome::Unknown)
            })?;
            context.reservation.attach(permit);
        }
        Ok(Reply { header: response.header, value: outcome.effect })
    }

    /// Reserves response memory and work quota for a write, estimated from the current contents of the store.
    async fn reserve(
        &self,
        context: &RequestContext,
        command: &Command,
        worst: Cost,
    ) -> Result<InFlight, Error> {
        // Assume the worst case if the local store cannot be read, as while a snapshot is loading.
        let view = self.0.node.view(context, Consistency::Serializable).await;
        let cost = view.map_or(worst, |(_, store)| Cost::estimate(context, &store, command, worst));
        // Reserve response memory before work quota. If the client is not reading its responses, the wait for memory
        // can be long, and the request must not hold work quota during that time.
        let response = if is_large(command) {
            context.reservation.reserve_whole_response(cost.response_bytes, context.deadline).await?
        } else {
            context.reservation.reserve_response(cost.response_bytes, context.deadline).await?
        };
        let work = match cost.keys {
            0 => None,
            keys => Some(context.reservation.reserve_work(Work::Write(keys), context.deadline).await?),
        };
        Ok(InFlight { permits: Some((response, work)), until: Instant::now() + context.request_timeout })
    }
}

/// The resources that a write needs in addition to its request: keys to visit and response memory.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
struct Cost {
    /// How many keys every node visits to apply the write; 0 if too few to count against the work quota.
    keys: usize,
    response_bytes: usize,
}

impl Cost {
    fn worst_case(command: &Command, max_value_bytes: usize) -> Self {
        match command.inner() {
            Command::Txn(txn) => Self {
                keys: Some(txn.max_work().min(MAX_TOUCHED_KEYS))
                    .filter(|keys| *keys > CHEAP_KEYS)
                    .unwrap_or(0),
                response_bytes: txn.max_returned_bytes(max_value_bytes),
            },
            Command::Revoke { .. } | Command::Access(AccessChange::Logout { .. }) => {
                Self { keys: MAX_TOUCHED_KEYS, response_bytes: 0 }
            }
            _ => Self::default(),
        }
    }

    fn estimate(context: &RequestContext, store: &Store, command: &Command, worst: Self) -> Self {
        match command.inner() {
            Command::Txn(txn) => {
                let keys = if worst.keys == 0 { 0 } else { store.count_txn_keys(txn, MAX_TOUCHED_KEYS) };
                // A large result is not estimated, so that it never lacks memory once the write is applied.
                let response_bytes = if txn.is_large() {
                    worst.response_bytes
                } else {
                    returned_bytes(store, txn)
                        .clamp(worst.response_bytes / RESPONSE_DIVISOR, worst.response_bytes)
                        + PAIR_OVERHEAD_BYTES * returned_pairs(store, txn)
                };
                Self { keys: keys.clamp(worst.keys / WORK_DIVISOR, worst.keys), response_bytes }
            }
            // Any user may send many logouts at once, whereas logins take turns.
            Command::Access(AccessChange::Logout { .. }) => {
                Self { keys: store.auth_change_work().min(worst.keys), response_bytes: 0 }
            }
            Command::Revoke { lease, .. } if lease::is_visible(context, store, *lease) => {
                Self { keys: store.count_attached(*lease).min(worst.keys), response_bytes: 0 }
            }
            _ => Self::default(),
        }
    }
}

fn is_large(command: &Command) -> bool {
    matches!(command.inner(), Command::Txn(txn) if txn.is_large())
}

/// The memory to reserve for the result of a large transaction: `max_bytes`, unless it needs less whatever is stored.
fn large_result_bytes(txn: &Txn, max_bytes: usize) -> usize {
    let mut total_bytes = 0;
    txn.for_each_operation(&mut |operation: &Op| {
        let bytes = match operation {
            Op::Set { prev_kv: false, .. }
            | Op::Delete { prev_kv: false, .. }
            | Op::DeleteRange { prev_kv: false, .. } => 0,
            Op::List(selection) if selection.count_only => 0,
            Op::List(selection) if selection.keys_only => {
                selection.range.key().map_or(max_bytes, |key| key.len() + LARGE_PAIR_BYTES)
            }
            Op::Set { .. }
            | Op::Delete { .. }
            | Op::DeleteRange { .. }
            | Op::Get { .. }
            | Op::List(_)
            | Op::Txn(_) => max_bytes,
        };
        total_bytes = max_bytes.min(total_bytes + bytes);
    });
    total_bytes
}

/// An upper bound on the number of results and key-value pairs that a transaction would return from `store`.
fn returned_pairs(store: &Store, txn: &Txn) -> usize {
    let keys = |range: &KeyRange, limit: usize| {
        usize::try_from(store.usage(range).keys).map_or(limit, |keys| keys.min(limit))
    };
    let operation_pairs = |operation: &Op| match operation {
        Op::DeleteRange { range, prev_kv: true } => keys(range, MAX_TOUCHED_KEYS),
        Op::List(selection) if !selection.count_only => keys(&selection.range, selection.limit as usize),
        Op::Get { .. } | Op::Set { .. } | Op::Delete { .. } | Op::DeleteRange { .. } | Op::List(_) => 1,
        Op::Txn(inner) => returned_pairs(store, inner),
    };
    let branches =
        [&txn.success, &txn.failure].map(|branch| branch.iter().map(operation_pairs).sum::<usize>());
    branches[0].max(branches[1])
}

/// An upper bound on the bytes of the keys and values that a transaction would return from `store`.
fn returned_bytes(store: &Store, txn: &Txn) -> usize {
    let range_bytes = |range| usize::try_from(store.usage(range).bytes).unwrap_or(usize::MAX);
    let operation_bytes = |operation| match operation {
        &Op::Get { ref key }
        | &Op::Set { ref key, prev_kv: true, .. }
        | &Op::Delete { ref key, prev_kv: true } => {
            store.get(key).map_or(0, |stored| key.len() + stored.value().len())
        }
        Op::DeleteRange { range, prev_kv: true } => range_bytes(range).min(MAX_RETURNED_BYTES),
        Op::Set { .. } | Op::Delete { .. } | Op::DeleteRange { .. } => 0,
        Op::List(selection) if selection.count_only => 0,
        Op::List(selection)
            if selection.keys_only
                && let Some(key) = selection.range.key() =>
        {
            key.len()
        }
        Op::List(selection) => range_bytes(&selection.range).min(selection.max_bytes),
        Op::Txn(inner) => returned_bytes(store, inner),
    };
    let branches =
        [&txn.success, &txn.failure].map(|branch| branch.iter().map(operation_bytes).sum::<usize>());
    branches[0].max(branches[1])
}

/// The response memory and work quota that a submitted write holds.
///
/// If the client disconnects or its deadline passes, the nodes may still apply the write and send its result. So unless
/// the outcome is known, the permits are kept for `--request-timeout`.
#[derive(Debug)]
struct InFlight {
    permits: Option<(ResponsePermit, Option<PoolPermit>)>,
    until: Instant,
}

impl InFlight {
    /// Releases the work permit and returns the response permit, once the write's outcome is known.
    fn finish(mut self) -> ResponsePermit {
        self.permits.take().map(|(response, _)| response).unwrap_or_default()
    }
}

impl Drop for InFlight {
    fn drop(&mut self) {
        // If there is no Tokio runtime, the process is exiting and the permits need not be held.
        if let Some(permits) = self.permits.take().filter(|_| Handle::try_current().is_ok()) {
            let until = self.until;
            spawn(async move {
                sleep_until(until).await;
                drop(permits);
            });
        }
    }
}
