//! Reads and writes of keys.

use bytes::Bytes;
use lograft_admission::reservations::Work;
use lograft_kv::{
    Attachment, Command, Compare, CompareTarget, Effect, KeyRange, KeyValue, Metadata, Op, OpEffect, Operand,
    Ordering, Page, RequestId, Selection, Txn, TxnEffect,
};
use lograft_node::Consistency;
use lograft_node::config::limits::MAX_LIST_BYTES;
use lograft_types::{LeaseId, Reason, Revision};

use crate::access::authorizer::{Freshness, Permission};
use crate::node_client::view::View;
use crate::offload::search;
use crate::{Error, Reply, RequestContext, Service, WriteOutcome, validate};

/// The overhead of a key-value pair in a response, in addition to its key and value: revisions, lease and JSON field
/// names.
pub(crate) const PAIR_OVERHEAD_BYTES: usize = 128;

/// The conditions and the request id of a Set or a Delete.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WriteOptions {
    /// Apply the write only if the key has this mod_revision; 0 means that the key must not exist.
    pub if_mod_revision: Option<Revision>,
    /// Apply the write only if this lease is alive.
    pub if_lease: Option<LeaseId>,
    /// The idempotency key: the write is applied at most once, however often it is sent.
    pub request_id: Option<RequestId>,
    /// Return the previous value, which needs the permission to read it.
    pub prev_kv: bool,
    /// Why the change is made, for the history.
    pub message: String,
}

/// A request to delete a range.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct DeleteRange {
    /// The range of keys to delete.
    pub range: KeyRange,
    /// Delete at most this many keys, and no more than fit into the response; 0 means all.
    pub limit: u32,
    /// Return the deleted key-value pairs, which needs the permission to read them.
    pub prev_kv: bool,
    /// Delete the range only if this lease is alive.
    pub if_lease: Option<LeaseId>,
    /// The idempotency key: see [`WriteOptions::request_id`].
    pub request_id: Option<RequestId>,
    /// Why the change is made, for the history.
    pub message: String,
}

/// The result of a deletion.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RangeDeleted {
    /// How many keys were deleted.
    pub deleted: u64,
    /// The deleted key-value pairs, if `prev_kv` was set.
    pub prev: Vec<KeyValue>,
    /// Whether keys remain in the range because the limit was reached.
    pub more: bool,
}

impl Service {
    /// Reads one key.
    ///
    /// # Errors
    /// Fails if the key is invalid, permission is denied, or no leader responds in time.
    pub async fn get(
        &self,
        context: &RequestContext,
        key: Bytes,
        consistency: Consistency,
    ) -> Result<Reply<Option<KeyValue>>, Error> {
        validate::key(&key, self.limits())?;
        self.read_key(context, &key, consistency).await
    }

    /// Lists one page of keys. A limit of 0 means the server's limit.
    ///
    /// # Errors
    /// Fails if the selection is invalid, permission is denied, or no leader responds in time.
    pub async fn list(
        &self,
        context: &RequestContext,
        mut selection: Selection,
        consistency: Consistency,
    ) -> Result<Reply<Page>, Error> {
        validate::selection(&mut selection, MAX_LIST_BYTES, self.limits())?;
        let permission = Permission::Read(&selection.range);
        match self.0.authorizer.authorize(context, permission, Freshness::ConfirmDenial).await {
            // This early permission check fails with `NoLeader` if the local auth state denies the read and no majority
            // is available to confirm that. Continue in that case: the read is authorized again below, against the same
            // state that it reads.
            Err(error) if error.reason != Reason::NoLeader => return Err(error),
            Ok(()) | Err(_) => {}
        }
        if !selection.is_search() {
            return self.read_page(context, &selection, consistency).await;
        }

        let view = self.scan(context, permission, consistency).await?;
        let cost_bytes = if selection.is_plain_count() { 0 } else { view.keys.scan_cost_bytes(&view.range) };
        view.answer(context, cost_bytes, move |view| view.keys.page(&selection), page_bytes).await
    }

    /// Stores a value, or keeps the present one if `value` is `None`. The write is durable on a majority when this
    /// returns.
    ///
    /// # Errors
    /// Fails if the key or value is invalid, a condition does not hold, or the write is denied or not committed in
    /// time.
    pub async fn set(
        &self,
        context: &RequestContext,
        key: Bytes,
        value: Option<Bytes>,
        lease: Attachment,
        options: WriteOptions,
    ) -> Result<Reply<Option<KeyValue>>, Error> {
        let expected = options.if_mod_revision;
        let command = self.single_key_command(
            Op::Set { key, value, lease, value_type: None, prev_kv: options.prev_kv },
            options,
        )?;
        let Reply { header, value } = self.write(context, command).await?;
        match single_key_effect(value, expected)? {
            OpEffect::Set { prev } => Ok(Reply { header, value: prev }),
            _ => Err(Error::unexpected_response()),
        }
    }

    /// Deletes a key.
    ///
    /// # Errors
    /// Fails if the key is invalid, a condition does not hold, or the write is denied or not committed in time.
    pub async fn delete(
        &self,
        context: &RequestContext,
        key: Bytes,
        options: WriteOptions,
    ) -> Result<Reply<RangeDeleted>, Error> {
        let expected = options.if_mod_revision;
        let command = self.single_key_command(Op::Delete { key, prev_kv: options.prev_kv }, options)?;
        let Reply { header, value } = self.write(context, command).await?;
        let OpEffect::Deleted { existed, prev } = single_key_effect(value, expected)? else {
            return Err(Error::unexpected_response());
        };
        let value = RangeDeleted { deleted: existed.into(), prev: prev.into_iter().collect(), more: false };
        Ok(Reply { header, value })
    }

    /// Deletes a range at one revision.
    ///
    /// # Errors
    /// Fails if the range is invalid, the previous values are too large, or the write is denied or not committed in time.
    pub async fn delete_range(
        &self,
        context: &RequestContext,
        request: DeleteRange,
    ) -> Result<Reply<RangeDeleted>, Error> {
        let DeleteRange { range, limit, prev_kv, if_lease, request_id, message } = request;
        let annotation = validate::message(message)?;
        let command = |range| {
            let mut txn =
                Txn { if_lease, success: vec![Op::DeleteRange { range, prev_kv }], ..Txn::default() };
            validate::txn(&mut txn, self.limits())?;
            with_request_id(Command::Txn(txn).annotated(annotation.clone()), request_id.clone())
        };
        let whole = command(range.clone())?;
        let end = match limit {
            0 => None,
            limit => self.end_of_first_keys(context, &whole, &range, limit, prev_kv).await?,
        };
        let more = end.is_some();
        let command = if more { command(KeyRange { end, ..range })? } else { whole };
        let Reply { header, value } = self.write(context, command).await.map_err(|error| {
            if limit == 0 || error.reason != Reason::RequestIdReused {
                return error;
            }
            // The request id was already used for a different command. This is probably a retry: the first attempt
            // deleted keys, so applying `limit` again has produced a different end key.
            let message = "outcome unknown: this request_id was already used, either by an earlier attempt that \
             has deleted the first keys of the range, or by a different request: use a new request_id for the \
             remaining keys";
            Error::new(Reason::PartiallyApplied, message).with_outcome(WriteOutcome::Unknown)
        })?;
        match txn_effect(value)?.effects.pop() {
            Some(OpEffect::RangeDeleted { deleted, prev }) => {
                Ok(Reply { header, value: RangeDeleted { deleted, prev, more } })
            }
            _ => Err(Error::unexpected_response()),
        }
    }

    /// Executes a transaction atomically. A read-only transaction bypasses the Raft log and is served with
    /// `consistency`.
    ///
    /// # Errors
    /// Fails if the transaction is invalid, permission for any branch is denied, or it does not complete in time.
    pub async fn txn(
        &self,
        context: &RequestContext,
        txn: Txn,
        request_id: Option<RequestId>,
        consistency: Consistency,
    ) -> Result<Reply<TxnEffect>, Error> {
        self.txn_with_message(context, txn, String::new(), request_id, consistency).await
    }

    /// Like [`Self::txn`], with a message for the history.
    ///
    /// # Errors
    /// Fails like [`Self::txn`], or if the message is too long.
    pub async fn txn_with_message(
        &self,
        context: &RequestContext,
        mut txn: Txn,
        message: String,
        request_id: Option<RequestId>,
        consistency: Consistency,
    ) -> Result<Reply<TxnEffect>, Error> {
        let memory_bytes = validate::txn(&mut txn, self.limits())?;
        context.reservation.cover_body(memory_bytes)?;
        if txn.is_write() {
            let command = Command::Txn(txn).annotated(validate::message(message)?);
            let Reply { header, value } = self.write(context, with_request_id(command, request_id)?).await?;
            return Ok(Reply { header, value: txn_effect(value)? });
        }
        request_id.as_ref().map_or(Ok(()), validate::request_id)?;
        let view = self.scan(context, Permission::Txn(&txn), consistency).await?;
        if let Some(lease) = txn.if_lease {
            self.deny_foreign_lease(context, &view, lease, None)?;
        }
        self.limit_result(&mut txn);
        let cost_bytes = if txn.names_its_keys() { 0 } else { usize::MAX };
        let read = move |view: &View| view.execute(&txn);
        let Reply { header, value } = view.answer(context, cost_bytes, read, effect_bytes).await?;
        if let Effect::Refused(refusal) = &value {
            return Err(self.refusal_error(refusal));
        }
        Ok(Reply { header, value: txn_effect(value)? })
    }

    /// Builds the command for a Set or a Delete: a plain command if possible, or else a transaction with one operation.
    fn single_key_command(&self, mut operation: Op, options: WriteOptions) -> Result<Command, Error> {
        validate::operation(&mut operation, 0, self.limits())?;
        let WriteOptions { if_mod_revision, if_lease, request_id, prev_kv, message } = options;
        if_lease.map_or(Ok(()), validate::lease)?;
        // `prev_kv` needs a transaction. The result of a plain Set or Delete loses the previous value when it is stored
        // for retries or forwarded between nodes.
        let is_plain = if_lease.is_none() && !prev_kv;
        let command = match operation {
            Op::Set { key, value: Some(value), lease: Attachment::None, .. } if is_plain => {
                Command::Set { key, value, if_mod_revision }
            }
            Op::Delete { key, .. } if is_plain => Command::Delete { key, if_mod_revision },
            Op::Set { ref key, .. } | Op::Delete { ref key, .. } => {
                let compare = if_mod_revision.map(|revision| Compare {
                    keys: CompareTarget::Key(key.clone()),
                    result: Ordering::Equal,
                    operand: Operand::ModRevision(revision),
                });
                // If the comparison fails, this List returns the key's mod_revision for the error.
                let range = KeyRange::only(key);
                let max_bytes = usize::MAX;
                let found = Selection { range, limit: 1, max_bytes, keys_only: true, ..Selection::default() };
                let success = vec![operation];
                let failure = vec![Op::List(found)];
                let compare = compare.into_iter().collect();
                Command::Txn(Txn { if_lease, compare, success, failure, large_result_bytes: None })
            }
            Op::DeleteRange { .. } | Op::Get { .. } | Op::List(_) | Op::Txn(_) => {
                unreachable!("the operation must be a Set or a Delete")
            }
        };
        with_request_id(command.annotated(validate::message(message)?), request_id)
    }

    /// Finds the exclusive end key for a DeleteRange with a limit: the key after the first `limit` keys, or after as
    /// many as fit into a response. Returns `None` if the whole range is within the limit.
    async fn end_of_first_keys(
        &self,
        context: &RequestContext,
        whole: &Command,
        range: &KeyRange,
        limit: u32,
        returns_values: bool,
    ) -> Result<Option<Bytes>, Error> {
        // Authorize the whole range, not the shortened one, so that a denial does not reveal which keys exist.
        let view = self.try_view(context, Permission::Write(whole), Consistency::Linearizable).await;
        let view = match view.map_err(Error::not_applied)? {
            Ok(view) => view,
            Err(denial) => return Err(self.0.authorizer.deny_write(context, denial, whole).await),
        };
        let _work = context.reservation.reserve_work(Work::Read, context.deadline).await?;
        let cost_bytes = view.keys.scan_cost_bytes(range);
        let range = range.clone();
        search(context, cost_bytes, move || {
            let mut size_bytes = 0;
            let is_beyond = |(position, (key, metadata)): &(usize, (&[u8], Metadata))| {
                if returns_values {
                    size_bytes += key.len() + metadata.size_bytes as usize + PAIR_OVERHEAD_BYTES;
                }
                *position >= limit as usize || *position > 0 && size_bytes > MAX_LIST_BYTES
            };
            let (_, (beyond, _)) = view.metadata(&range).enumerate().find(is_beyond)?;
            // A part of a document may not fit its schema, so stop before it, unless that would delete nothing.
            let (first, _) = view.metadata(&range).next()?;
            let document = view.keys.document_of(beyond).filter(|document| !first.starts_with(document));
            Some(Bytes::copy_from_slice(document.unwrap_or(beyond)))
        })
        .await
    }
}

/// The estimated memory that the response for a page needs, in bytes.
pub(crate) fn page_bytes(page: &Page) -> usize {
    page.size_bytes() + PAIR_OVERHEAD_BYTES * page.items.len()
}

/// The estimated memory that the response for a command's effect needs, in bytes.
pub(crate) fn effect_bytes(effect: &Effect) -> usize {
    fn pairs(txn: &TxnEffect) -> usize {
        let counts = txn.effects.iter().map(|effect| match effect {
            OpEffect::Set { .. } | OpEffect::Deleted { .. } | OpEffect::Got(_) => 1,
            OpEffect::RangeDeleted { prev: items, .. } | OpEffect::Listed(Page { items, .. }) => items.len(),
            OpEffect::Txn(inner) => pairs(inner),
        });
        counts.sum()
    }
    let Effect::Txn(txn) = effect else { return 0 };
    txn.size_bytes() + PAIR_OVERHEAD_BYTES * pairs(txn)
}

pub(super) fn with_request_id(command: Command, request_id: Option<RequestId>) -> Result<Command, Error> {
    let Some(request_id) = request_id else { return Ok(command) };
    validate::request_id(&request_id)?;
    Ok(Command::Idempotent(request_id, Box::new(command)))
}

pub(super) fn txn_effect(effect: Effect) -> Result<TxnEffect, Error> {
    match effect {
        Effect::Txn(effect) => Ok(effect),
        _ => Err(Error::unexpected_response()),
    }
}

/// Extracts the result of a Set or a Delete, whether it ran as a plain command or as a transaction. `expected` is the
/// request's `if_mod_revision`, for the error message.
fn single_key_effect(effect: Effect, expected: Option<Revision>) -> Result<OpEffect, Error> {
    let found = match effect {
        Effect::Set { .. } => return Ok(OpEffect::Set { prev: None }),
        Effect::Deleted { prev } => return Ok(OpEffect::Deleted { existed: prev.is_some(), prev: None }),
        Effect::ConditionFailed { found } => found,
        Effect::Txn(TxnEffect { succeeded, mut effects }) => match (succeeded, effects.pop()) {
            (true, Some(effect)) => return Ok(effect),
            (false, Some(OpEffect::Listed(page))) => {
                page.items.first().map_or(Revision::new(0), |found| found.stored.mod_revision)
            }
            _ => return Err(Error::unexpected_response()),
        },
        Effect::Refused(_) | Effect::Granted { .. } | Effect::Revoked { .. } | Effect::Noted => {
            return Err(Error::unexpected_response());
        }
    };
    let expected = match expected.map_or(0, Revision::get) {
        0 => "if_mod_revision is 0 (no such key)".to_owned(),
        expected => format!("if_mod_revision is {expected}"),
    };
    let actual = match found.get() {
        0 => "there is no such key (0)".to_owned(),
        found => format!("the key's mod_revision is {found}"),
    };
    Err(Error::condition_failed(&expected, &actual, found))
}
