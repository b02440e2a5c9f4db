//! The KV service: Range, Put, DeleteRange, Txn and Compact.

use bytes::Bytes;
use futures_util::stream::{self, StreamExt, TryStreamExt};
use lograft_api::call::Call;
use lograft_api::consistency;
use lograft_api::method::Output as _;
use lograft_kv::{
    Attachment, Compare, CompareTarget, KeyValue, Op, OpEffect, Operand, Ordering, Page, Revisions,
    Selection, Sort, Txn, TxnEffect,
};
use lograft_node::{Consistency, Header};
use lograft_proto::etcd::etcdserverpb::compare::{CompareResult, CompareTarget as Target, TargetUnion};
use lograft_proto::etcd::etcdserverpb::range_request::{SortOrder, SortTarget};
use lograft_proto::etcd::etcdserverpb::request_op::Request;
use lograft_proto::etcd::etcdserverpb::response_op::Response;
use lograft_proto::etcd::{etcdserverpb as pb, mvccpb};
use lograft_service::{DeleteRange, Error, Read, Reason, Reply, WriteOptions};
use lograft_types::{LeaseId, Revision};
use tonic::Code;

use crate::error::Failure;
use crate::large::{chunk, measure};
use crate::output::{Output, Skeleton};
use crate::{Responses, header, key_range, key_value};

pub(crate) async fn range(call: Call, request: pb::RangeRequest) -> Result<Output, Failure> {
    let consistency = consistency(request.serializable);
    let operation = read_operation(request)?;
    if let Op::Get { key } = operation {
        let Reply { header: at, value } = call.service().get(&call.context, key, consistency).await?;
        return Ok(Output::message(&pb::RangeResponse { header: header(at), ..listed(&found(value)) }));
    }
    let (range, Read { scans, .. }) = read_one(&call, operation, consistency).await?;
    Ok(Output::with_scans(Skeleton::Range(range), scans))
}

/// Sends a range in chunks. The header, `more` and `count` come with the last keys, because Kubernetes stops reading
/// once its page is full.
pub(crate) async fn range_stream(
    call: Call,
    request: pb::RangeRequest,
) -> Result<Responses<pb::RangeStreamResponse>, Failure> {
    let operation = read_operation(request.clone())?;
    check_streamable(&request)?;
    let (summary, Read { mut scans, .. }) =
        read_one(&call, operation, consistency(request.serializable)).await?;
    let Some(scan) = scans.pop().flatten() else {
        return Ok(stream::iter([Ok(pb::RangeStreamResponse { range_response: Some(summary) })]).boxed());
    };

    // The size identifies the last chunk. Reading ahead would hold one chunk's memory while waiting for the next one's.
    let mut unsent_bytes = scan.encoded_bytes;
    let responses = scan.chunks.err_into::<Failure>().map_ok(move |pairs| {
        unsent_bytes -= pairs.iter().map(measure).sum::<usize>();
        let mut range = chunk(&pairs);
        if unsent_bytes == 0 {
            range = pb::RangeResponse { kvs: range.kvs, ..summary.clone() };
        }
        pb::RangeStreamResponse { range_response: Some(range) }
    });
    Ok(responses.boxed())
}

/// Refuses the options that etcd offers only for Range.
fn check_streamable(request: &pb::RangeRequest) -> Result<(), Failure> {
    let sort = (request.sort_order(), request.sort_target());
    if !matches!(sort, (SortOrder::None, _) | (SortOrder::Ascend, SortTarget::Key)) {
        return Err(Failure::Protocol(
            Code::Unimplemented,
            "RangeStream does not support custom sort orders",
        ));
    }
    let bounds = [
        request.min_create_revision,
        request.max_create_revision,
        request.min_mod_revision,
        request.max_mod_revision,
    ];
    if bounds != [0; 4] {
        return Err(Failure::Protocol(Code::Unimplemented, "RangeStream does not support revision filters"));
    }
    Ok(())
}

async fn read_one(
    call: &Call,
    operation: Op,
    consistency: Consistency,
) -> Result<(pb::RangeResponse, Read), Failure> {
    let txn = Txn { success: vec![operation], ..Txn::default() };
    let Reply { header: at, value: mut read } =
        call.service().read(&call.context, txn, consistency, measure).await?;
    let Some(OpEffect::Listed(page)) = read.effect.effects.pop() else {
        unreachable!("a read should return a page")
    };
    Ok((pb::RangeResponse { header: header(at), ..listed(&page) }, read))
}

pub(crate) async fn put(call: Call, request: pb::PutRequest) -> Result<pb::PutResponse, Failure> {
    let Op::Set { key, value, lease, prev_kv, .. } = put_operation(request)? else {
        unreachable!("a Put is a Set")
    };
    let options = WriteOptions { prev_kv, ..WriteOptions::default() };
    let reply =
        call.service().set(&call.context, key, value, lease, options).await.map_err(Failure::for_write)?;
    Ok(pb::PutResponse { header: header(reply.header), prev_kv: reply.value.as_ref().map(pair) })
}

pub(crate) async fn delete_range(call: Call, request: pb::DeleteRangeRequest) -> Result<Output, Failure> {
    let service = call.service();
    let context = &call.context;
    let reply = match delete_operation(request)? {
        Op::Delete { key, prev_kv } => {
            service.delete(context, key, WriteOptions { prev_kv, ..WriteOptions::default() }).await
        }
        Op::DeleteRange { range, prev_kv } => {
            service.delete_range(context, DeleteRange { range, prev_kv, ..DeleteRange::default() }).await
        }
        _ => unreachable!("a DeleteRange deletes a key or a range"),
    };
    let Reply { header: at, value } = reply.map_err(Failure::for_write)?;

    let size_bytes = value.prev.iter().map(KeyValue::size_bytes).sum();
    let encode = move || {
        Output::message(&pb::DeleteRangeResponse {
            header: header(at),
            ..deleted(value.deleted, &value.prev)
        })
    };
    Ok(call.offload(size_bytes, encode).await)
}

pub(crate) async fn txn(call: Call, request: pb::TxnRequest) -> Result<Output, Failure> {
    let is_serializable = |operation: &pb::RequestOp| matches!(&operation.request, Some(Request::RequestRange(range)) if range.serializable);
    let operations = || request.success.iter().chain(&request.failure);
    let is_empty = request.compare.is_empty() && operations().next().is_none();
    if call.settings().refuses_etcd_txns && !is_empty {
        return Err(Error::rejected(Reason::TooManyOperations, "--max-txn-ops is 0").into());
    }
    // Unlike etcd, a transaction that has only comparisons is linearizable.
    let consistency = consistency(operations().next().is_some() && operations().all(is_serializable));
    let service = call.service();
    let context = &call.context;
    let txn = transaction(request)?;
    if txn.is_write() {
        let reply = service.txn(context, txn, None, consistency).await.map_err(Failure::for_write)?;
        let size_bytes = reply.value.size_bytes();
        let encode = move || Output::message(&txn_response(reply.header, &reply.value));
        return Ok(call.offload(size_bytes, encode).await);
    }
    let Reply { header: at, value } = service.read(context, txn, consistency, measure).await?;
    Ok(Output::with_scans(Skeleton::Txn(txn_response(at, &value.effect)), value.scans))
}

pub(crate) async fn compact(
    call: Call,
    request: pb::CompactionRequest,
) -> Result<pb::CompactionResponse, Failure> {
    let revision = positive(request.revision).ok_or(Failure::COMPACTED)?;
    let at = call.service().compact(&call.context, revision).await.map_err(Failure::for_write)?;
    Ok(pb::CompactionResponse { header: header(at) })
}

fn positive(revision: i64) -> Option<Revision> {
    u64::try_from(revision).ok().filter(|revision| *revision > 0).map(Revision::new)
}

fn required(key: Bytes) -> Result<Bytes, Failure> {
    if key.is_empty() { Err(Failure::EMPTY_KEY) } else { Ok(key) }
}

/// Converts a Range to a Get if it is a plain read of one key, and to a complete List otherwise.
fn read_operation(request: pb::RangeRequest) -> Result<Op, Failure> {
    let key = required(request.key)?;
    let invalid_sort = |_| Failure::invalid("etcdserver: invalid sort option");
    let reverse = SortOrder::try_from(request.sort_order).map_err(invalid_sort)? == SortOrder::Descend;
    let sort = match SortTarget::try_from(request.sort_target).map_err(invalid_sort)? {
        SortTarget::Key => Sort::Key,
        SortTarget::Version => Sort::Version,
        SortTarget::Create => Sort::CreateRevision,
        SortTarget::Mod => Sort::ModRevision,
        SortTarget::Value => Sort::Value,
    };
    // 0 means no bound. Every revision is above a negative minimum, and none is below a negative maximum.
    let bounds = |min, max: i64| Revisions {
        min: positive(min),
        max: (max != 0).then(|| positive(max).unwrap_or_default()),
    };
    let created = bounds(request.min_create_revision, request.max_create_revision);
    let modified = bounds(request.min_mod_revision, request.max_mod_revision);
    let revision = positive(request.revision);
    let keys_only = request.keys_only;
    let count_only = request.count_only;
    let is_plain = (created, modified, revision, keys_only, count_only) == Default::default();
    if request.range_end.is_empty() && is_plain {
        return Ok(Op::Get { key });
    }
    let limit = u32::try_from(request.limit).ok().filter(|limit| *limit > 0).unwrap_or(u32::MAX);
    let all = Selection::all(key_range(key, request.range_end));
    Ok(Op::List(Selection {
        created,
        modified,
        sort,
        reverse,
        limit,
        keys_only,
        count_only,
        revision,
        ..all
    }))
}

fn put_operation(request: pb::PutRequest) -> Result<Op, Failure> {
    let key = required(request.key)?;
    if request.ignore_value && !request.value.is_empty() {
        return Err(Failure::invalid("etcdserver: value is provided"));
    }
    let lease = match (request.lease, request.ignore_lease) {
        (0, false) => Attachment::None,
        (0, true) => Attachment::Kept,
        (lease, false) => Attachment::To(LeaseId::new(lease.cast_unsigned())),
        (_, true) => return Err(Failure::invalid("etcdserver: lease is provided")),
    };
    Ok(Op::Set {
        key,
        value: (!request.ignore_value).then_some(request.value),
        lease,
        value_type: None,
        prev_kv: request.prev_kv,
    })
}

fn delete_operation(request: pb::DeleteRangeRequest) -> Result<Op, Failure> {
    let key = required(request.key)?;
    let prev_kv = request.prev_kv;
    Ok(match request.range_end.is_empty() {
        true => Op::Delete { key, prev_kv },
        false => Op::DeleteRange { range: key_range(key, request.range_end), prev_kv },
    })
}

/// Converts a transaction. The decoder's depth limit bounds the recursion.
fn transaction(request: pb::TxnRequest) -> Result<Txn, Failure> {
    let operation = |operation: pb::RequestOp| match operation.request {
        Some(Request::RequestRange(range)) => read_operation(range),
        Some(Request::RequestPut(put)) => put_operation(put),
        Some(Request::RequestDeleteRange(delete)) => delete_operation(delete),
        Some(Request::RequestTxn(inner)) => transaction(inner).map(Op::Txn),
        None => Err(Failure::KEY_NOT_FOUND),
    };
    Ok(Txn {
        if_lease: None,
        large_result_bytes: None,
        compare: request.compare.into_iter().map(compare).collect::<Result<_, _>>()?,
        success: request.success.into_iter().map(operation).collect::<Result<_, _>>()?,
        failure: request.failure.into_iter().map(operation).collect::<Result<_, _>>()?,
    })
}

fn compare(compare: pb::Compare) -> Result<Compare, Failure> {
    let key = required(compare.key)?;
    let keys = match compare.range_end.is_empty() {
        true => CompareTarget::Key(key),
        false => CompareTarget::Range(key_range(key, compare.range_end)),
    };
    let unknown =
        |_| Failure::Protocol(Code::InvalidArgument, "the comparison has an unknown result or target");
    let result = match CompareResult::try_from(compare.result).map_err(unknown)? {
        CompareResult::Equal => Ordering::Equal,
        CompareResult::NotEqual => Ordering::NotEqual,
        CompareResult::Greater => Ordering::Greater,
        CompareResult::Less => Ordering::Less,
    };
    let target = Target::try_from(compare.target).map_err(unknown)?;
    // An operand that does not belong to the target counts as 0.
    let number = match (target, compare.target_union) {
        (Target::Value, Some(TargetUnion::Value(value))) => {
            return Ok(Compare { keys, result, operand: Operand::Value(value) });
        }
        (Target::Version, Some(TargetUnion::Version(number)))
        | (Target::Create, Some(TargetUnion::CreateRevision(number)))
        | (Target::Mod, Some(TargetUnion::ModRevision(number)))
        | (Target::Lease, Some(TargetUnion::Lease(number))) => number,
        _ => 0,
    };
    // Every version and revision is above a negative operand, and none has the highest value.
    let (result, number) = match result {
        _ if number >= 0 || target == Target::Lease => (result, number.cast_unsigned()),
        Ordering::Greater | Ordering::NotEqual => (Ordering::NotEqual, u64::MAX),
        Ordering::Less | Ordering::Equal => (Ordering::Equal, u64::MAX),
    };
    let operand = match target {
        Target::Version => Operand::Version(number),
        Target::Create => Operand::CreateRevision(Revision::new(number)),
        Target::Mod => Operand::ModRevision(Revision::new(number)),
        Target::Lease => Operand::Lease(LeaseId::new(number)),
        Target::Value => Operand::Value(Bytes::new()),
    };
    Ok(Compare { keys, result, operand })
}

fn pair(pair: &KeyValue) -> mvccpb::KeyValue {
    key_value(pair.key.clone(), &pair.stored)
}

fn found(pair: Option<KeyValue>) -> Page {
    Page { count: Some(pair.is_some().into()), items: pair.into_iter().collect(), more: false }
}

fn listed(page: &Page) -> pb::RangeResponse {
    pb::RangeResponse {
        more: page.more,
        count: page.count.unwrap_or_default().cast_signed(),
        ..chunk(&page.items)
    }
}

fn deleted(deleted: u64, prev: &[KeyValue]) -> pb::DeleteRangeResponse {
    pb::DeleteRangeResponse {
        header: None,
        deleted: deleted.cast_signed(),
        prev_kvs: prev.iter().map(pair).collect(),
    }
}

fn txn_response(at: Header, effect: &TxnEffect) -> pb::TxnResponse {
    let last = at.revision.get().cast_signed();
    let mut revision = last - i64::from(effect.is_change());
    pb::TxnResponse { header: header(at), ..results(effect, &mut revision, last) }
}

/// Converts the results of a transaction. Each has a header with only a revision: `revision`, which becomes `last` with
/// the first change.
fn results(effect: &TxnEffect, revision: &mut i64, last: i64) -> pb::TxnResponse {
    let responses = effect.effects.iter().map(|effect| {
        if matches!(
            effect,
            OpEffect::Set { .. }
                | OpEffect::Deleted { existed: true, .. }
                | OpEffect::RangeDeleted { deleted: 1.., .. }
        ) {
            *revision = last;
        }
        let header = Some(pb::ResponseHeader { revision: *revision, ..Default::default() });
        let response = match effect {
            OpEffect::Set { prev } => {
                Response::ResponsePut(pb::PutResponse { header, prev_kv: prev.as_ref().map(pair) })
            }
            OpEffect::Deleted { existed, prev } => Response::ResponseDeleteRange(pb::DeleteRangeResponse {
                header,
                ..deleted((*existed).into(), prev.as_slice())
            }),
            OpEffect::RangeDeleted { deleted: count, prev } => {
                Response::ResponseDeleteRange(pb::DeleteRangeResponse { header, ..deleted(*count, prev) })
            }
            OpEffect::Got(pair) => {
                Response::ResponseRange(pb::RangeResponse { header, ..listed(&found(pair.clone())) })
            }
            OpEffect::Listed(page) => Response::ResponseRange(pb::RangeResponse { header, ..listed(page) }),
            OpEffect::Txn(inner) => Response::ResponseTxn(results(inner, revision, last)),
        };
        pb::ResponseOp { response: Some(response) }
    });
    pb::TxnResponse {
        header: Some(pb::ResponseHeader::default()),
        succeeded: effect.succeeded,
        responses: responses.collect(),
    }
}
