//! Transactions.

use lograft_kv::{
    Compare, CompareTarget, KeyRange, KeyValue, Op, OpEffect, Operand, Ordering, Selection, Txn, TxnEffect,
};
use lograft_node::Limits;
use lograft_proto::v1;
use lograft_service::{Error, Reply};
use lograft_types::{LeaseId, Revision};

use super::{consistency, either, header, key_value, kv, request_id};
use crate::call::Call;

impl Call {
    pub(crate) async fn txn(self, mut txn: v1::TxnRequest) -> Result<v1::TxnResponse, Error> {
        let request_id = request_id(std::mem::take(&mut txn.request_id), txn.issued_revision);
        let message = std::mem::take(&mut txn.message);
        let if_lease = txn.if_lease.take().map(LeaseId::new);
        let mut converter =
            Converter { limits: self.limits(), only_serializable: None, has_complete_list: false };
        let txn = Txn { if_lease, ..converter.txn(txn)? };
        let consistency = consistency(converter.only_serializable == Some(true));
        let with_lists = converter.has_complete_list.then(|| txn.clone());
        let Reply { header: reply_header, mut value } =
            self.service().txn_with_message(&self.context, txn, message, request_id, consistency).await?;
        if let Some(txn) = &with_lists {
            omit_range_counts(txn, &mut value);
        }
        Ok(self
            .offload(value.size_bytes(), move || v1::TxnResponse {
                header: header(reply_header),
                ..results(value)
            })
            .await)
    }
}

/// Converts a transaction and its nested transactions. The decoders' depth limit bounds the recursion.
struct Converter<'a> {
    limits: &'a Limits,
    /// Whether all reads so far are serializable; `None` before the first.
    only_serializable: Option<bool>,
    has_complete_list: bool,
}

impl Converter<'_> {
    fn txn(&mut self, txn: v1::TxnRequest) -> Result<Txn, Error> {
        check_no_options(None, txn.if_lease, [&txn.request_id, &txn.message])?;
        let compare = txn.compare.into_iter().map(compare).collect::<Result<_, _>>()?;
        let mut operations = |operations: Vec<v1::Op>| -> Result<Vec<Op>, Error> {
            operations.into_iter().map(|operation| self.operation(operation)).collect()
        };
        Ok(Txn {
            if_lease: None,
            large_result_bytes: None,
            compare,
            success: operations(txn.success)?,
            failure: operations(txn.failure)?,
        })
    }

    fn operation(&mut self, operation: v1::Op) -> Result<Op, Error> {
        use v1::op::Op as Wire;
        Ok(match operation.op {
            Some(Wire::Set(set)) => {
                check_no_options(set.if_mod_revision, set.if_lease, [&set.request_id, &set.message])?;
                let prev_kv = set.prev_kv;
                let (key, value, lease) = kv::set_arguments(set)?;
                Op::Set { key, value, lease, value_type: None, prev_kv }
            }
            Some(Wire::Delete(delete)) => {
                check_no_options(
                    delete.if_mod_revision,
                    delete.if_lease,
                    [&delete.request_id, &delete.message],
                )?;
                Op::Delete { key: either("key", (delete.key, delete.key_bytes))?, prev_kv: delete.prev_kv }
            }
            Some(Wire::DeleteRange(delete)) => {
                check_no_options(None, delete.if_lease, [&delete.request_id, &delete.message])?;
                if delete.limit > 0 {
                    return Err(Error::invalid(
                        "DeleteRange does not support limit in a transaction: set end to bound the range instead",
                    ));
                }
                Op::DeleteRange { prev_kv: delete.prev_kv, range: kv::deleted_range(delete, self.limits)? }
            }
            Some(Wire::Get(get)) => {
                check_no_revision(get.revision)?;
                self.note_read(get.serializable);
                Op::Get { key: either("key", (get.key, get.key_bytes))? }
            }
            Some(Wire::List(list)) => {
                check_no_revision(list.revision)?;
                self.note_read(list.serializable);
                let selection = kv::selection(list, self.limits)?;
                if selection.limit > 0 || selection.count_only {
                    Op::List(selection)
                } else {
                    self.has_complete_list = true;
                    // There is no next page: the transaction may delete the keys that it has listed.
                    Op::List(Selection {
                        limit: u32::MAX,
                        max_bytes: usize::MAX,
                        is_complete: true,
                        ..selection
                    })
                }
            }
            Some(Wire::Txn(inner)) => Op::Txn(self.txn(inner)?),
            None => {
                return Err(Error::invalid(
                    "a transaction operation is empty, or unknown to this server version",
                ));
            }
        })
    }

    fn note_read(&mut self, serializable: bool) {
        self.only_serializable = Some(serializable && self.only_serializable.unwrap_or(true));
    }
}

pub(super) fn compare(compare: v1::Compare) -> Result<Compare, Error> {
    use v1::compare::{Operand as Wire, Result as Relation};
    let invalid = |what: &str| Error::invalid(format!("a comparison {what}"));
    let key = either("key", (compare.key, compare.key_bytes))?;
    let prefix = either("prefix", (compare.prefix, compare.prefix_bytes))?;
    let keys = match (key.is_empty(), prefix.is_empty()) {
        (false, true) => CompareTarget::Key(key),
        (true, false) => CompareTarget::Range(KeyRange::prefix(&prefix)),
        (true, true) => return Err(invalid("has neither a key nor a prefix")),
        (false, false) => return Err(invalid("has both a key and a prefix")),
    };
    let result = match Relation::try_from(compare.result) {
        Ok(Relation::Equal) => Ordering::Equal,
        Ok(Relation::NotEqual) => Ordering::NotEqual,
        Ok(Relation::Greater) => Ordering::Greater,
        Ok(Relation::Less) => Ordering::Less,
        Err(_) => {
            return Err(invalid(&format!(
                "has the unknown result {}: expected EQUAL, NOT_EQUAL, GREATER or LESS",
                compare.result
            )));
        }
    };
    let operand = match compare.operand {
        Some(Wire::Value(value)) => Operand::Value(value.into()),
        Some(Wire::ValueBytes(value)) => Operand::Value(value),
        Some(Wire::Version(version)) => Operand::Version(version),
        Some(Wire::CreateRevision(revision)) => Operand::CreateRevision(Revision::new(revision)),
        Some(Wire::ModRevision(revision)) => Operand::ModRevision(Revision::new(revision)),
        Some(Wire::Lease(lease)) => Operand::Lease(LeaseId::new(lease)),
        None => return Err(invalid("has no operand: give a value, a version, a revision or a lease")),
    };
    Ok(Compare { keys, result, operand })
}

/// Rejects `if_mod_revision`, `if_lease`, `request_id` and `message` on an operation inside a transaction. They
/// must be set on the transaction itself.
fn check_no_options(
    if_mod_revision: Option<u64>,
    if_lease: Option<u64>,
    texts: [&str; 2],
) -> Result<(), Error> {
    if if_mod_revision.is_some() {
        return Err(Error::invalid(
            "if_mod_revision is not allowed on an operation: use the transaction's comparisons",
        ));
    }
    if if_lease.is_some() || texts != ["", ""] {
        return Err(Error::invalid(
            "if_lease, request_id and message are not allowed on an operation: set them on the transaction",
        ));
    }
    Ok(())
}

fn check_no_revision(revision: u64) -> Result<(), Error> {
    if revision != 0 {
        return Err(Error::invalid(
            "revision is not allowed in a transaction: read a past revision with a separate Get or List",
        ));
    }
    Ok(())
}

/// A complete list counts its range, whatever its filters, as etcd does. This API has a count only with `count_only`.
fn omit_range_counts(txn: &Txn, effect: &mut TxnEffect) {
    let branch = if effect.succeeded { &txn.success } else { &txn.failure };
    for (operation, effect) in branch.iter().zip(&mut effect.effects) {
        match (operation, effect) {
            (Op::List(selection), OpEffect::Listed(page)) if selection.is_complete => page.count = None,
            (Op::Txn(inner), OpEffect::Txn(effect)) => omit_range_counts(inner, effect),
            _ => {}
        }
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
        OpEffect::RangeDeleted { deleted, prev } => Wire::DeleteRange(kv::range_deleted(deleted, &prev)),
        OpEffect::Got(found) => Wire::Get(v1::GetResponse { header: None, kv: one(found) }),
        OpEffect::Listed(page) => Wire::List(kv::page(&page)),
        OpEffect::Txn(inner) => Wire::Txn(results(inner)),
    }
}
