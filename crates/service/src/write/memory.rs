//! The memory of a write: its request and its result.
//!
//! Memory for the result is reserved before the write is proposed, because a write that was applied can no longer be
//! refused. Only a transaction returns keys and values. What it will return is estimated from the local store.

use lograft_admission::reservations::SMALL_BYTES;
use lograft_kv::{Command, Effect, KeyRange, Op, Txn, Usage};
use lograft_node::{Consistency, Limits};
use lograft_runtime::tasks::spawn;
use lograft_types::Reason;
use tokio::runtime::Handle;
use tokio::time::{Instant, sleep_until};

use crate::access::authorizer::Permission;
use crate::data::keys::{PAIR_OVERHEAD_BYTES, effect_bytes};
use crate::node_client::view::keys::Keys;
use crate::{Error, RequestContext, ResponsePermit, Service, WriteOutcome};

/// The store may change before a transaction is applied, so it reserves at least this fraction of its worst case.
///
/// 64: one user can still have about 2,700 transactions in flight that return a value.
const WORST_CASE_DIVISOR: usize = 64;

/// The memory for the result of a write that is in flight; `None` if the result is too small to need any.
///
/// If the client disconnects or its deadline passes, the nodes may still apply the write and send its result. So a
/// permit that is dropped is kept until its time, which is the end of `--request-timeout`.
#[derive(Debug)]
pub(super) struct ResultMemory(Option<(ResponsePermit, Instant)>);

impl Service {
    /// Makes the state machine refuse a transaction whose result could exceed what this node allows.
    pub(crate) fn limit_result(&self, txn: &mut Txn) {
        txn.large_result_bytes = Some(self.0.buffer_sizes.large_result_bytes);
    }

    /// Reserves memory for both copies of a pending command, and waits for memory for its result.
    pub(super) async fn reserve_for_write(
        &self,
        context: &RequestContext,
        command: &Command,
    ) -> Result<ResultMemory, Error> {
        context.reservation.cover_write(command.size_bytes())?;
        let Command::Txn(txn) = command.inner() else { return Ok(ResultMemory(None)) };
        let worst_bytes = result_bytes(txn, None, self.limits()).min(self.0.buffer_sizes.large_result_bytes);
        if worst_bytes <= SMALL_BYTES {
            return Ok(ResultMemory(None));
        }
        Box::pin(self.reserve_result(context, txn, worst_bytes)).await
    }

    async fn reserve_result(
        &self,
        context: &RequestContext,
        txn: &Txn,
        worst_bytes: usize,
    ) -> Result<ResultMemory, Error> {
        let bytes = match self.try_view(context, Permission::Txn(txn), Consistency::Serializable).await {
            Ok(Ok(view)) => result_bytes(txn, Some(&view.keys), self.limits()),
            // The local store cannot be read while a snapshot is loading, and its permissions may be stale.
            Ok(Err(_)) | Err(_) => worst_bytes,
        };
        let bytes = bytes.clamp(worst_bytes / WORST_CASE_DIVISOR, worst_bytes);

        let permit = context.reservation.reserve_response(bytes, context.deadline).await?;
        Ok(ResultMemory(Some((permit, Instant::now() + context.request_timeout))))
    }
}

impl ResultMemory {
    /// Releases the memory of a write that has failed, unless it may still be applied.
    pub(super) fn release_after(mut self, error: &Error) {
        if error.outcome == Some(WriteOutcome::NotApplied) {
            self.0 = None;
        }
    }

    /// Keeps the memory until the response with `effect` is written.
    pub(super) fn keep_for_response(
        mut self,
        context: &RequestContext,
        effect: &Effect,
    ) -> Result<(), Error> {
        let Some((permit, _)) = self.0.take() else { return Ok(()) };
        // A refusal releases its memory, which another attempt would otherwise wait for.
        if matches!(effect, Effect::Refused(_)) {
            return Ok(());
        }

        // The result may be larger than estimated. Waiting for memory would leave it unaccounted for meanwhile.
        let Some(permit) = context.reservation.grow(permit, effect_bytes(effect)) else {
            let message = "outcome unknown: no memory is available for the write's result: receive the \
                 responses to your outstanding requests to free memory, then retry with the same request id";
            return Err(Error::new(Reason::Overloaded, message).with_outcome(WriteOutcome::Unknown));
        };
        context.reservation.attach(permit);
        Ok(())
    }
}

impl Drop for ResultMemory {
    fn drop(&mut self) {
        // If there is no Tokio runtime, the process is exiting and the permit need not be held.
        if let Some((permit, until)) = self.0.take()
            && Handle::try_current().is_ok()
        {
            spawn(async move {
                sleep_until(until).await;
                drop(permit);
            });
        }
    }
}

/// An upper bound on the memory of the pairs that a transaction would return from `store`, or else from any store.
fn result_bytes(txn: &Txn, store: Option<&Keys>, limits: &Limits) -> usize {
    let pairs_bytes = |range: &KeyRange, max_pairs: u32, max_value_bytes: usize| {
        let usage = match store {
            Some(store) => store.usage(range),
            None if range.key().is_some() => Usage { keys: 1, bytes: u64::MAX },
            None => Usage { keys: u64::MAX, bytes: u64::MAX },
        };
        let pairs = usage.keys.min(max_pairs.into());
        let max_pair_bytes = range.key().map_or(limits.max_key_bytes, |key| key.len()) + max_value_bytes;
        let bytes = usage.bytes.min(pairs * max_pair_bytes as u64) + pairs * PAIR_OVERHEAD_BYTES as u64;
        usize::try_from(bytes).unwrap_or(usize::MAX)
    };
    let operation_bytes = |operation: &Op| match operation {
        Op::Get { key } | Op::Set { key, prev_kv: true, .. } | Op::Delete { key, prev_kv: true } => {
            pairs_bytes(&KeyRange::only(key), 1, limits.max_value_bytes)
        }
        Op::DeleteRange { range, prev_kv: true } => pairs_bytes(range, u32::MAX, limits.max_value_bytes),
        Op::Set { .. } | Op::Delete { .. } | Op::DeleteRange { .. } => 0,
        Op::List(list) if list.count_only => 0,
        Op::List(list) if list.keys_only => pairs_bytes(&list.range, list.limit, 0).min(list.max_bytes),
        Op::List(list) => pairs_bytes(&list.range, list.limit, limits.max_value_bytes).min(list.max_bytes),
        Op::Txn(inner) => result_bytes(inner, store, limits),
    };

    let branch_bytes = |branch: &[Op]| branch.iter().map(operation_bytes).fold(0, usize::saturating_add);
    branch_bytes(&txn.success).max(branch_bytes(&txn.failure))
}
