//! Sends operations through etcd's gRPC API, with one connection per request.

pub(super) mod watcher;

use std::time::Duration;

use futures_util::FutureExt;
use lograft_client::v1::compare::{Operand, Result as Relation};
use lograft_client::v1::list_request::Sort;
use lograft_client::v1::op::Op;
use lograft_client::v1::op_result::Result as OpResult;
use lograft_client::{OUTCOME, v1};
use lograft_harness::etcd::Etcd;
use lograft_net::Duplex;
use lograft_proto::etcd::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use lograft_proto::etcd::etcdserverpb::range_request::{SortOrder, SortTarget};
use lograft_proto::etcd::etcdserverpb::request_op::Request;
use lograft_proto::etcd::etcdserverpb::response_op::Response;
use lograft_proto::etcd::{etcdserverpb as pb, mvccpb};
use tokio::time::timeout;
use tonic::codegen::Bytes;
use tonic::transport::Endpoint;
use tonic::{Code, Status};

use super::model::Answer;
use super::requests::Operation;
use super::transport::Failure;

/// Response timeout: longer than a node waits for a leader.
const TIMEOUT: Duration = Duration::from_secs(6);

pub(crate) async fn connect(endpoint: &str) -> Option<Etcd> {
    let address = endpoint.parse().expect("the endpoint is a valid address");
    let dial =
        move || async move { Ok(Box::new(lograft_net::connect(address).await?) as Box<dyn Duplex>) }.boxed();
    let endpoint = Endpoint::from_shared(format!("http://{endpoint}")).expect("the endpoint is valid");
    let channel =
        timeout(Duration::from_secs(1), lograft_net::channel(endpoint, Box::new(dial))).await.ok()?.ok()?;
    Some(Etcd::over(channel))
}

/// Removes the options that etcd's API lacks: conditions, fences, and revision bounds on a count.
pub(super) fn restrict(op: &mut Op) {
    match op {
        Op::Set(v1::SetRequest { if_mod_revision, if_lease, .. })
        | Op::Delete(v1::DeleteRequest { if_mod_revision, if_lease, .. }) => {
            *if_mod_revision = None;
            *if_lease = None;
        }
        Op::DeleteRange(delete) => delete.if_lease = None,
        Op::List(list) if list.count_only => {
            list.min_mod_revision = 0;
            list.max_mod_revision = 0;
            list.min_create_revision = 0;
            list.max_create_revision = 0;
        }
        Op::Get(_) | Op::List(_) => {}
        Op::Txn(txn) => {
            txn.if_lease = None;
            txn.success.iter_mut().chain(&mut txn.failure).flat_map(|op| &mut op.op).for_each(restrict);
        }
    }
}

/// Sends an operation that has passed through [`restrict`].
pub(super) async fn send(endpoint: &str, operation: &Operation) -> Result<Answer, Failure> {
    let etcd = connect(endpoint).await.ok_or(Failure::NotApplied)?;
    let call = async {
        match request(&operation.op) {
            Request::RequestRange(range) => etcd.range(range).await.map(Response::ResponseRange),
            Request::RequestPut(put) => etcd.call("KV/Put", put).await.map(Response::ResponsePut),
            Request::RequestDeleteRange(delete) => {
                etcd.call("KV/DeleteRange", delete).await.map(Response::ResponseDeleteRange)
            }
            Request::RequestTxn(txn) => etcd.txn(txn).await.map(Response::ResponseTxn),
        }
    };
    let response = timeout(TIMEOUT, call).await.map_err(|_| Failure::Unknown)?;
    match response {
        Ok(response) => {
            let (Response::ResponseRange(pb::RangeResponse { header, .. })
            | Response::ResponsePut(pb::PutResponse { header, .. })
            | Response::ResponseDeleteRange(pb::DeleteRangeResponse { header, .. })
            | Response::ResponseTxn(pb::TxnResponse { header, .. })) = &response;
            Ok(Answer::Done(revision_of(header.as_ref()), result(&operation.op, &response)))
        }
        Err(status) => refusal(operation, &status),
    }
}

fn refusal(operation: &Operation, status: &Status) -> Result<Answer, Failure> {
    match status.message() {
        "etcdserver: key not found" => Ok(Answer::NoKey),
        "etcdserver: requested lease not found" => Ok(Answer::NoLease),
        // The error does not name the oldest revision, so assume the lowest that it can be.
        "etcdserver: mvcc: required revision has been compacted" => {
            Ok(Answer::Compacted(operation.past_revision().expect("only past revisions are compacted") + 1))
        }
        "etcdserver: mvcc: required revision is a future revision" if operation.may_be_stale() => {
            Err(Failure::NotApplied)
        }
        "there is no connection available" => Err(Failure::NotApplied),
        _ if matches!(status.code(), Code::InvalidArgument | Code::OutOfRange | Code::Unimplemented) => {
            panic!("{operation:?} is invalid: {status}")
        }
        _ if status.metadata().get(OUTCOME).is_some_and(|outcome| outcome == "not-applied") => {
            Err(Failure::NotApplied)
        }
        _ => Err(Failure::Unknown),
    }
}

/// The `key` and `range_end` of the keys that have a prefix and lie within all bounds. Empty bounds are ignored.
fn bounds(prefix: &str, starts: &[&str], ends: &[&str]) -> (Bytes, Bytes) {
    // All keys are ASCII, and none contains the last character.
    let after_prefix = format!("{prefix}\x7f");
    let start = starts.iter().fold(prefix, |start, other| start.max(other));
    let end = ends.iter().filter(|end| !end.is_empty()).fold(&*after_prefix, |end, other| end.min(other));
    (bytes(start), bytes(end))
}

fn request(op: &Op) -> Request {
    match op {
        Op::Set(set) => Request::RequestPut(pb::PutRequest {
            key: bytes(&set.key),
            value: bytes(&set.value),
            lease: set.lease.cast_signed(),
            prev_kv: set.prev_kv,
            ignore_value: set.keep_value,
            ignore_lease: set.keep_lease,
        }),
        Op::Delete(delete) => {
            let key = bytes(&delete.key);
            let range_end = Bytes::new();
            Request::RequestDeleteRange(pb::DeleteRangeRequest { key, range_end, prev_kv: delete.prev_kv })
        }
        Op::DeleteRange(delete) => {
            let (key, range_end) = bounds(&delete.prefix, &[&delete.start], &[&delete.end]);
            Request::RequestDeleteRange(pb::DeleteRangeRequest { key, range_end, prev_kv: delete.prev_kv })
        }
        Op::Get(get) => Request::RequestRange(pb::RangeRequest {
            key: bytes(&get.key),
            revision: get.revision.cast_signed(),
            serializable: get.serializable,
            ..Default::default()
        }),
        Op::List(list) => Request::RequestRange(range(list)),
        Op::Txn(txn) => {
            let [success, failure] = [&txn.success, &txn.failure].map(|ops| {
                ops.iter().map(|op| pb::RequestOp { request: op.op.as_ref().map(request) }).collect()
            });
            let compare = txn.compare.iter().map(compare).collect();
            Request::RequestTxn(pb::TxnRequest { compare, success, failure })
        }
    }
}

fn range(list: &v1::ListRequest) -> pb::RangeRequest {
    let (key, range_end) = match list.reverse {
        true => bounds(&list.prefix, &[&list.start], &[&list.end, &list.start_after]),
        false => bounds(&list.prefix, &[&list.start, &format!("{}\0", list.start_after)], &[&list.end]),
    };
    let sort_target = match list.sort() {
        Sort::Key => SortTarget::Key,
        Sort::Version => SortTarget::Version,
        Sort::CreateRevision => SortTarget::Create,
        Sort::ModRevision => SortTarget::Mod,
    };
    pb::RangeRequest {
        key,
        range_end,
        limit: list.limit.into(),
        revision: list.revision.cast_signed(),
        sort_order: if list.reverse { SortOrder::Descend } else { SortOrder::Ascend }.into(),
        sort_target: sort_target.into(),
        serializable: list.serializable,
        keys_only: list.keys_only,
        count_only: list.count_only,
        min_mod_revision: list.min_mod_revision.cast_signed(),
        max_mod_revision: list.max_mod_revision.cast_signed(),
        min_create_revision: list.min_create_revision.cast_signed(),
        max_create_revision: list.max_create_revision.cast_signed(),
    }
}

fn compare(compare: &v1::Compare) -> pb::Compare {
    let (key, range_end) = match compare.prefix.as_str() {
        "" => (bytes(&compare.key), Bytes::new()),
        prefix => bounds(prefix, &[], &[]),
    };
    let result = match compare.result() {
        Relation::Equal => CompareResult::Equal,
        Relation::NotEqual => CompareResult::NotEqual,
        Relation::Greater => CompareResult::Greater,
        Relation::Less => CompareResult::Less,
    };
    let (target, operand) = match compare.operand.as_ref().expect("the comparison has an operand") {
        Operand::Value(value) => (CompareTarget::Value, TargetUnion::Value(bytes(value))),
        Operand::Version(version) => (CompareTarget::Version, TargetUnion::Version(version.cast_signed())),
        Operand::CreateRevision(at) => (CompareTarget::Create, TargetUnion::CreateRevision(at.cast_signed())),
        Operand::ModRevision(at) => (CompareTarget::Mod, TargetUnion::ModRevision(at.cast_signed())),
        Operand::Lease(lease) => (CompareTarget::Lease, TargetUnion::Lease(lease.cast_signed())),
        Operand::ValueBytes(_) => unreachable!("all values are text"),
    };
    pb::Compare { key, range_end, result: result.into(), target: target.into(), target_union: Some(operand) }
}

/// Converts the response to an operation, ignoring its header.
fn result(op: &Op, response: &Response) -> OpResult {
    let header = None;
    let all = |kvs: &[mvccpb::KeyValue]| kvs.iter().map(key_value).collect();
    match (op, response) {
        (Op::Set(_), Response::ResponsePut(put)) => {
            OpResult::Set(v1::SetResponse { header, prev_kv: put.prev_kv.as_ref().map(key_value) })
        }
        (Op::Delete(_), Response::ResponseDeleteRange(delete)) => {
            let deleted = delete.deleted.cast_unsigned();
            let prev_kv = delete.prev_kvs.first().map(key_value);
            OpResult::Delete(v1::DeleteResponse { header, deleted, prev_kv })
        }
        (Op::DeleteRange(_), Response::ResponseDeleteRange(delete)) => {
            let deleted = delete.deleted.cast_unsigned();
            let prev_kvs = all(&delete.prev_kvs);
            OpResult::DeleteRange(v1::DeleteRangeResponse { header, deleted, prev_kvs, more: false })
        }
        (Op::Get(_), Response::ResponseRange(range)) => {
            OpResult::Get(v1::GetResponse { header, kv: range.kvs.first().map(key_value) })
        }
        (Op::List(list), Response::ResponseRange(range)) => {
            let count = list.count_only.then_some(range.count.cast_unsigned());
            OpResult::List(v1::ListResponse { header, kvs: all(&range.kvs), more: range.more, count })
        }
        (Op::Txn(txn), Response::ResponseTxn(pb::TxnResponse { succeeded, responses, .. })) => {
            let ops = if *succeeded { &txn.success } else { &txn.failure };
            assert_eq!(ops.len(), responses.len(), "the number of responses to {txn:?}");
            let results = ops.iter().zip(responses).map(|(op, response)| v1::OpResult {
                result: op.op.as_ref().zip(response.response.as_ref()).map(|(op, got)| result(op, got)),
            });
            OpResult::Txn(v1::TxnResponse { header, succeeded: *succeeded, results: results.collect() })
        }
        _ => panic!("{op:?} got {response:?}"),
    }
}

fn key_value(kv: &mvccpb::KeyValue) -> v1::KeyValue {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).into_owned();
    v1::KeyValue {
        key: text(&kv.key),
        value: text(&kv.value),
        create_revision: kv.create_revision.cast_unsigned(),
        mod_revision: kv.mod_revision.cast_unsigned(),
        version: kv.version.cast_unsigned(),
        lease: kv.lease.cast_unsigned(),
        ..Default::default()
    }
}

fn bytes(text: &str) -> Bytes {
    Bytes::copy_from_slice(text.as_bytes())
}

fn revision_of(header: Option<&pb::ResponseHeader>) -> u64 {
    header.expect("each response has a header").revision.cast_unsigned()
}
