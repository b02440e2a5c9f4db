//! Transactions and deleted ranges: their checks, and conversion between wire and domain.

use std::time::Duration;

use bytes::Bytes;
use lograft_kv::{
    Command, Compare, CompareTarget, Effect, KeyValue, MAX_RETURNED_BYTES, Once, Op, OpEffect, Operand,
    Ordering, Refusal, Selection, Txn, TxnEffect, VersionedValue,
};
use lograft_node::limits::{LARGEST_VALUE_BYTES, Limits};
use lograft_node::{ClientRequest, Consistency, Header, ResponseBody};
use lograft_types::{LeaseId, Revision, level};
use tokio::time::Instant;
use tracing::Instrument;

use super::check::{self, Invalid};
use super::convert::header;
use super::error::ApiError;
use super::keys::{self, key_value};
use super::lease::lease_id;
use super::{Api, offload, search_cost_bytes, span, work};
use crate::budget;
use lograft_proto::v1;

/// The most comparisons and operations of a transaction, those inside it included.
///
/// 128: etcd's limit for each list of a transaction.
pub const MAX_OPERATIONS: usize = 128;

/// The most transactions that are inside each other, the outermost included.
const MAX_DEPTH: usize = 4;

/// The most bytes of keys and values in a transaction, whatever `--max-request-bytes` allows.
///
/// As much as a single value may have: no node would take a larger entry from its leader.
const MAX_BYTES: usize = LARGEST_VALUE_BYTES;

impl Api {
    /// Removes all keys of a range.
    ///
    /// # Errors
    /// A broken limit, no range, or any of [`lograft_node::RequestError`].
    pub async fn delete_range(
        &self,
        mut delete: v1::DeleteRangeRequest,
        timeout: Option<Duration>,
    ) -> Result<v1::DeleteRangeResponse, ApiError> {
        let span = span("DeleteRange", delete.prefix.len() + delete.prefix_bytes.len());
        let limit = std::mem::take(&mut delete.limit);
        let (mut txn, once) = delete_range_request(delete, self.limits())?;
        let more = limit > 0 && self.shorten(&mut txn, once.as_ref(), limit, timeout).await?;
        let (header, effect) =
            self.carry_out(txn, once, Consistency::Linearizable, timeout).instrument(span).await?;
        if limit > 0 && effect == Effect::Refused(Refusal::OtherRequest) {
            // When it came first, other keys were the first ones.
            return Err(ApiError::applied_in_part());
        }
        let response =
            offload(self.tenant(), effect.size_bytes(), move || delete_range_response(header, effect))
                .await?;
        Ok(v1::DeleteRangeResponse { more, ..response })
    }

    /// Ends the only range that a transaction deletes after its first `limit` keys, or before, if more would not fit into the
    /// response. Returns whether there are more.
    async fn shorten(
        &self,
        txn: &mut Txn,
        once: Option<&Once>,
        limit: u32,
        timeout: Option<Duration>,
    ) -> Result<bool, ApiError> {
        let view = self.view(Consistency::Linearizable, timeout).await;
        let (_, store) = view.map_err(ApiError::not_applied)?;
        // Judged with the range as it was asked for: a refusal must not tell which keys there are.
        if let Some(denial) = self.denial(&store, txn) {
            let command = keys::marked(Command::Txn(txn.clone()), once.cloned());
            return Err(self.refuse(denial, &command, timeout).await);
        }
        let Some(Op::DeleteRange { range, prev_kv }) = txn.success.first_mut() else { return Ok(false) };
        let whole = range.clone();
        let returns = *prev_kv;
        let cost_bytes = search_cost_bytes(&store, &whole);
        let next = move || {
            let mut size_bytes = 0;
            let is_next = |(place, (key, stored)): &(usize, (&[u8], &VersionedValue))| {
                size_bytes += if returns { key.len() + stored.value.len() } else { 0 };
                *place >= limit as usize || *place > 0 && size_bytes > MAX_RETURNED_BYTES
            };
            let (_, (key, _)) = store.range(&whole).enumerate().find(is_next)?;
            Some(Bytes::copy_from_slice(key))
        };
        let until = self.deadline(timeout);
        let _place = budget::for_list(self.tenant(), until).await?;
        let Some(next) = self.search(cost_bytes, until, next).await? else { return Ok(false) };
        range.end = Some(next);
        Ok(true)
    }

    /// Carries out a transaction.
    ///
    /// # Errors
    /// A broken limit, a key that would change twice, or any of [`lograft_node::RequestError`].
    pub async fn txn(
        &self,
        txn: v1::TxnRequest,
        timeout: Option<Duration>,
    ) -> Result<v1::TxnResponse, ApiError> {
        let (txn, once, consistency) = txn_request(txn, self.limits())?;
        let (header, effect) =
            self.carry_out(txn, once, consistency, timeout).instrument(span("Txn", 0)).await?;
        offload(self.tenant(), effect.size_bytes(), move || txn_response(header, effect)).await
    }

    async fn carry_out(
        &self,
        txn: Txn,
        once: Option<Once>,
        consistency: Consistency,
        timeout: Option<Duration>,
    ) -> Result<(Header, Effect), ApiError> {
        let until = self.deadline(timeout);
        if txn.is_write() {
            // The room comes first: a client that reads nothing may wait long for it, and others wait for the work.
            self.room_for(txn.max_returned_bytes(self.limits().max_value_bytes), until).await?;
            let work = self.admit(&txn, until).await?;
            let timeout = Some(until.saturating_duration_since(Instant::now()));
            let request = ClientRequest::Write(keys::marked(Command::Txn(txn), once));
            let answer = work::after(work, self.write(request, timeout).await)?;
            let ResponseBody::Applied(outcome) = answer.body else { return Err(ApiError::misfit()) };
            return Ok((answer.header, outcome.effect));
        }
        let _place = budget::for_list(self.tenant(), until).await?;
        let (header, store) = self.view(consistency, timeout).await?;
        let guard = store.guard().map(AsRef::as_ref);
        self.permit(guard, |access, user| access.lacks_for_txn(user, &txn, level::RIGHTS))?;
        let user = self.user(guard)?;
        if let Some(lease) = txn.if_lease {
            self.note_foreign_lease(&store, lease, None);
        }
        let cost_bytes = if txn.names_its_keys() { 0 } else { usize::MAX };
        let effect = self.search(cost_bytes, until, move || store.read(user.as_deref(), &txn)).await?;
        self.room_for(effect.size_bytes(), until).await?;
        Ok((header, effect))
    }
}

/// Converts a Txn. Also returns its request's id, and how fresh its reads must be.
///
/// # Errors
/// [`Invalid`] if it breaks a limit, or would change a key twice.
pub(crate) fn txn_request(
    mut txn: v1::TxnRequest,
    limits: &Limits,
) -> Result<(Txn, Option<Once>, Consistency), Invalid> {
    let once = keys::once(std::mem::take(&mut txn.request_id), std::mem::take(&mut txn.issued_revision))?;
    let if_lease = txn.if_lease.take().map(lease_id).transpose()?;
    let mut converter =
        Converter { limits, lists: lists(&txn), left: MAX_OPERATIONS, only_serializable: None };
    let txn = Txn { if_lease, ..converter.txn(txn, 1)? };
    txn.check().map_err(|twice| Invalid::Txn(twice.to_string()))?;
    let bytes = txn.size_bytes();
    if bytes > MAX_BYTES {
        return Err(Invalid::Txn(format!("the transaction has {bytes} bytes, the limit is {MAX_BYTES}")));
    }
    Ok((txn, once, keys::consistency(converter.only_serializable == Some(true))))
}

/// Converts a DeleteRange. To the node it is a transaction with one operation. Also returns its request's id.
///
/// # Errors
/// [`Invalid`] if it breaks a limit, or has no range.
fn delete_range_request(
    mut delete: v1::DeleteRangeRequest,
    limits: &Limits,
) -> Result<(Txn, Option<Once>), Invalid> {
    let id = std::mem::take(&mut delete.request_id);
    let once = keys::once(id, std::mem::take(&mut delete.issued_revision))?;
    let if_lease = delete.if_lease.take().map(lease_id).transpose()?;
    Ok((Txn { if_lease, success: vec![delete_range(delete, limits)?], ..Txn::default() }, once))
}

fn delete_range(delete: v1::DeleteRangeRequest, limits: &Limits) -> Result<Op, Invalid> {
    without_condition(None, delete.if_lease, &delete.request_id)?;
    if delete.limit > 0 {
        return Err(Invalid::Txn("a DeleteRange in a transaction has no limit: give it an end".to_owned()));
    }
    let prefix = (delete.prefix, delete.prefix_bytes);
    let start = (delete.start, delete.start_bytes);
    let end = (delete.end, delete.end_bytes);
    if [&prefix, &start, &end].iter().all(|(text, bytes)| text.is_empty() && bytes.is_empty()) {
        let message = "no range is given: give a prefix, a start or an end; a start of the byte 0 (%00 in a URL, \"\\u0000\" in JSON) means \
             every key";
        return Err(Invalid::Txn(message.to_owned()));
    }
    let range = keys::key_range(prefix, start, end, limits)?;
    Ok(Op::DeleteRange { range, prev_kv: delete.prev_kv })
}

/// The number of Lists in a transaction. They share the size of one page.
fn lists(txn: &v1::TxnRequest) -> usize {
    use v1::op::Op;
    let lists = txn.success.iter().chain(&txn.failure).map(|operation| match &operation.op {
        Some(Op::List(_)) => 1,
        Some(Op::Txn(inner)) => lists(inner),
        _ => 0,
    });
    lists.sum()
}

struct Converter<'l> {
    limits: &'l Limits,
    lists: usize,
    /// How many more comparisons and operations the transaction may have.
    left: usize,
    /// Whether all reads so far may be stale; `None` before the first.
    only_serializable: Option<bool>,
}

impl Converter<'_> {
    fn count(&mut self) -> Result<(), Invalid> {
        let left = self.left.checked_sub(1).ok_or_else(|| {
            Invalid::Txn(format!("the transaction has more than {MAX_OPERATIONS} comparisons and operations"))
        })?;
        self.left = left;
        Ok(())
    }

    fn txn(&mut self, txn: v1::TxnRequest, depth: usize) -> Result<Txn, Invalid> {
        if depth > MAX_DEPTH {
            return Err(Invalid::Txn(format!("the transaction has more than {MAX_DEPTH} levels")));
        }
        without_condition(None, txn.if_lease, &txn.request_id)?;
        let compare =
            txn.compare.into_iter().map(|compare| self.compare(compare)).collect::<Result<_, _>>()?;
        let mut operations = |operations: Vec<v1::Op>| -> Result<Vec<Op>, Invalid> {
            operations.into_iter().map(|operation| self.operation(operation, depth)).collect()
        };
        let (success, failure) = (operations(txn.success)?, operations(txn.failure)?);
        Ok(Txn { if_lease: None, compare, success, failure })
    }

    fn compare(&mut self, compare: v1::Compare) -> Result<Compare, Invalid> {
        use v1::compare::{Operand as Wire, Result as Relation};
        self.count()?;
        let invalid = |what: &str| Invalid::Txn(format!("a comparison {what}"));
        let key = keys::given("key", compare.key, compare.key_bytes)?;
        let prefix = keys::key_like("prefix", compare.prefix, compare.prefix_bytes, self.limits)?;
        let keys = match (key.is_empty(), prefix.is_empty()) {
            (false, true) => {
                check::key(&key, self.limits)?;
                CompareTarget::Key(key)
            }
            (true, false) => CompareTarget::Prefix(prefix),
            (true, true) => return Err(invalid("has neither a key nor a prefix")),
            (false, false) => return Err(invalid("has both a key and a prefix")),
        };
        let result = match Relation::try_from(compare.result) {
            Ok(Relation::Equal) => Ordering::Equal,
            Ok(Relation::NotEqual) => Ordering::NotEqual,
            Ok(Relation::Greater) => Ordering::Greater,
            Ok(Relation::Less) => Ordering::Less,
            Err(_) => return Err(invalid(&format!("has the unknown result {}", compare.result))),
        };
        let operand = match compare.operand {
            Some(Wire::Value(value)) => Operand::Value(keys::value(value, Bytes::new(), self.limits)?),
            Some(Wire::ValueBytes(value)) => Operand::Value(keys::value(String::new(), value, self.limits)?),
            Some(Wire::Version(version)) => Operand::Version(version),
            Some(Wire::CreateRevision(revision)) => Operand::CreateRevision(Revision::new(revision)),
            Some(Wire::ModRevision(revision)) => Operand::ModRevision(Revision::new(revision)),
            Some(Wire::Lease(lease)) => Operand::Lease(LeaseId::new(lease)),
            None => return Err(invalid("has no operand: give a value, a version, a revision or a lease")),
        };
        Ok(Compare { keys, result, operand })
    }

    fn operation(&mut self, operation: v1::Op, depth: usize) -> Result<Op, Invalid> {
        use v1::op::Op as Wire;
        self.count()?;
        Ok(match operation.op {
            Some(Wire::Set(set)) => {
                without_condition(set.if_mod_revision, set.if_lease, &set.request_id)?;
                keys::set_op(set, self.limits)?
            }
            Some(Wire::Delete(delete)) => {
                without_condition(delete.if_mod_revision, delete.if_lease, &delete.request_id)?;
                let key = keys::key(delete.key, delete.key_bytes, self.limits)?;
                Op::Delete { key, prev_kv: delete.prev_kv }
            }
            Some(Wire::DeleteRange(delete)) => delete_range(delete, self.limits)?,
            Some(Wire::Get(get)) => {
                self.reads(get.serializable);
                Op::Get { key: keys::key(get.key, get.key_bytes, self.limits)? }
            }
            Some(Wire::List(list)) => {
                self.reads(list.serializable);
                let selection = keys::selection(list, self.limits)?;
                let max_bytes = selection.max_bytes / self.lists;
                Op::List(Selection { max_bytes, ..selection })
            }
            Some(Wire::Txn(inner)) => Op::Txn(self.txn(inner, depth + 1)?),
            None => return Err(Invalid::Txn("an operation is empty, or unknown to this version".to_owned())),
        })
    }

    fn reads(&mut self, serializable: bool) {
        self.only_serializable = Some(serializable && self.only_serializable.unwrap_or(true));
    }
}

/// Checks that an operation leaves to the whole transaction what belongs there.
fn without_condition(
    if_mod_revision: Option<u64>,
    if_lease: Option<u64>,
    request_id: &str,
) -> Result<(), Invalid> {
    let message = if if_mod_revision.is_some() {
        "an operation has a condition: put it into the comparisons of the transaction"
    } else if if_lease.is_some() || !request_id.is_empty() {
        "an operation has an if_lease or a request_id: they belong to the whole transaction"
    } else {
        return Ok(());
    };
    Err(Invalid::Txn(message.to_owned()))
}

/// The response to a Txn.
///
/// # Errors
/// [`ApiError`] if the transaction was too large to be carried out, or the node's response does not fit.
fn txn_response(of: Header, effect: Effect) -> Result<v1::TxnResponse, ApiError> {
    Ok(v1::TxnResponse { header: Some(header(of)), ..results(txn_effect(effect)?) })
}

/// The response to a DeleteRange.
///
/// # Errors
/// As [`txn_response`].
fn delete_range_response(of: Header, effect: Effect) -> Result<v1::DeleteRangeResponse, ApiError> {
    match txn_effect(effect)?.effects.pop() {
        Some(OpEffect::RangeDeleted { deleted, prev }) => {
            Ok(v1::DeleteRangeResponse { header: Some(header(of)), ..range_deleted(deleted, &prev) })
        }
        _ => Err(ApiError::misfit()),
    }
}

fn txn_effect(effect: Effect) -> Result<TxnEffect, ApiError> {
    match effect {
        Effect::Txn(effect) => Ok(effect),
        Effect::Refused(refusal) => Err(ApiError::refused(&refusal)),
        _ => Err(ApiError::misfit()),
    }
}

fn results(effect: TxnEffect) -> v1::TxnResponse {
    let results = effect.effects.into_iter().map(|effect| v1::OpResult { result: Some(result(effect)) });
    v1::TxnResponse { header: None, succeeded: effect.succeeded, results: results.collect() }
}

fn result(effect: OpEffect) -> v1::op_result::Result {
    use v1::op_result::Result as Wire;
    let one = |kv: Option<KeyValue>| kv.as_ref().map(key_value);
    match effect {
        OpEffect::Set { prev } => Wire::Set(v1::SetResponse { header: None, prev_kv: one(prev) }),
        OpEffect::Deleted { existed, prev } => {
            Wire::Delete(v1::DeleteResponse { header: None, deleted: existed.into(), prev_kv: one(prev) })
        }
        OpEffect::RangeDeleted { deleted, prev } => Wire::DeleteRange(range_deleted(deleted, &prev)),
        OpEffect::Got(found) => Wire::Get(v1::GetResponse { header: None, kv: one(found) }),
        OpEffect::Listed(page) => Wire::List(keys::page_response(&page)),
        OpEffect::Txn(inner) => Wire::Txn(results(inner)),
    }
}

fn range_deleted(deleted: u64, prev: &[KeyValue]) -> v1::DeleteRangeResponse {
    let prev_kvs = prev.iter().map(key_value).collect();
    v1::DeleteRangeResponse { deleted, prev_kvs, ..Default::default() }
}

#[cfg(test)]
mod tests;
