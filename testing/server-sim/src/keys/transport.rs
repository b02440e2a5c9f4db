//! Sends operations through the client library (gRPC), over HTTP or through etcd's API.

use std::fmt;

use lograft_client::v1::compare::{Operand, Result as Relation};
use lograft_client::v1::op::Op;
use lograft_client::v1::op_result::Result as OpResult;
use lograft_client::{Error, FOUND_MOD_REVISION, RawClient, Reason, v1};
use serde_json::{Value, json};

use super::model::Answer;
use super::requests::{Operation, branch};
use crate::http::{self, key_value, key_values};
use crate::revision_of;

/// How requests reach the cluster.
pub(crate) enum Transport {
    Library(RawClient),
    /// HTTP, with the endpoint and an optional token.
    Http(String, Option<String>),
    /// etcd's gRPC API at this endpoint. It has no request ids.
    Etcd(String),
}

/// Why a request has no [`Answer`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Failure {
    /// The request was not applied. The client library also reports [`Answer::NoLease`] and [`Answer::NoKey`] this way.
    NotApplied,
    Unknown,
    /// Authentication failed, or a permission is missing.
    Denied,
}

impl fmt::Display for Transport {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Library(_) => f.write_str("gRPC"),
            Self::Http(endpoint, _) => write!(f, "HTTP to {endpoint}"),
            Self::Etcd(endpoint) => write!(f, "etcd's API at {endpoint}"),
        }
    }
}

impl Transport {
    /// Sends an operation. `id` may be empty.
    pub(crate) async fn send(&self, operation: &Operation, id: &str) -> Result<Answer, Failure> {
        match self {
            Self::Http(endpoint, token) => {
                let response = send_http(endpoint, token.as_deref(), operation, id).await;
                http_answer(operation, response.ok_or(Failure::Unknown)?).await
            }
            Self::Etcd(endpoint) => super::etcd::send(endpoint, operation).await,
            Self::Library(client) => match by_library(client, operation.clone(), id.to_owned()).await {
                Ok(answer) => Ok(answer),
                Err(Error::ConditionFailed { found, .. }) => Ok(Answer::ConditionFailed(found)),
                Err(error) if let Some(oldest) = error.oldest_revision() => Ok(Answer::Compacted(oldest)),
                Err(error) if error.reason() == Some(Reason::FutureRevision) && operation.may_be_stale() => {
                    Err(Failure::NotApplied)
                }
                Err(Error::UnknownOutcome(_)) => Err(Failure::Unknown),
                Err(
                    Error::BadConnection(_) | Error::Failed(_) | Error::Rejected(_) | Error::LeaseExpired(_),
                ) => Err(Failure::NotApplied),
                Err(Error::Denied(_)) => Err(Failure::Denied),
                Err(error) => panic!("{operation:?} is invalid: {error}"),
            },
        }
    }
}

async fn by_library(client: &RawClient, operation: Operation, request_id: String) -> Result<Answer, Error> {
    /// Separates a response from its header.
    macro_rules! done {
        ($variant:ident, $response:expr) => {{
            let mut response = $response;
            Answer::Done(revision_of(response.header.take()), OpResult::$variant(response))
        }};
    }
    Ok(match operation.op {
        // Build the transaction that `If-Match: *` expands to, so that gRPC and HTTP can share a request id.
        Op::Set(mut set) if operation.must_exist => {
            let key = set.key.clone();
            let result = Relation::Greater.into();
            let operand = Some(Operand::Version(0));
            let compare = vec![v1::Compare { key, result, operand, ..Default::default() }];
            let if_lease = set.if_lease.take();
            let success = branch([Op::Set(set)]);
            let txn = v1::TxnRequest { compare, success, if_lease, request_id, ..Default::default() };
            let mut txn = client.txn(txn).await?;
            match txn.results.pop().and_then(|result| result.result) {
                Some(result) => Answer::Done(revision_of(txn.header), result),
                None => Answer::ConditionFailed(0),
            }
        }
        Op::Set(set) => done!(Set, client.set(v1::SetRequest { request_id, ..set }).await?),
        Op::Delete(delete) => match client.delete(v1::DeleteRequest { request_id, ..delete }).await? {
            deleted if operation.must_exist && deleted.deleted == 0 => Answer::ConditionFailed(0),
            deleted => done!(Delete, deleted),
        },
        Op::DeleteRange(delete) => {
            done!(DeleteRange, client.delete_range(v1::DeleteRangeRequest { request_id, ..delete }).await?)
        }
        Op::Get(get) => done!(Get, client.get(get).await?),
        Op::List(list) => done!(List, client.list(list).await?),
        Op::Txn(txn) => done!(Txn, client.txn(v1::TxnRequest { request_id, ..txn }).await?),
    })
}

/// Builds a JSON object from the listed fields of a message, omitting default values.
macro_rules! fields {
    ($message:expr, $($field:ident),+) => {{
        let mut object = json!({$(stringify!($field): $message.$field),+});
        let defaults = [Value::Null, json!(""), json!(0), json!(false)];
        object.as_object_mut().expect("the JSON value is an object").retain(|_, value| !defaults.contains(value));
        object
    }};
}

/// The name of an operation in a transaction, and its fields without conditions.
fn to_json(op: &Op) -> (&'static str, Value) {
    match op {
        Op::Set(set) => {
            let mut object = fields!(set, key, prev_kv, lease, keep_lease, keep_value);
            if !set.keep_value {
                object["value"] = json!(set.value);
            }
            ("set", object)
        }
        Op::Delete(delete) => ("delete", fields!(delete, key, prev_kv)),
        Op::DeleteRange(delete) => ("delete_range", fields!(delete, prefix, start, end, prev_kv, limit)),
        Op::Get(get) => ("get", fields!(get, key, serializable, revision)),
        Op::List(list) => {
            #[rustfmt::skip]
            let mut object = fields!(
                list, prefix, start, end, start_after, limit, keys_only, count_only, serializable, reverse,
                min_mod_revision, max_mod_revision, min_create_revision, max_create_revision, revision
            );
            object["sort"] = json!(list.sort().as_str_name());
            ("list", object)
        }
        Op::Txn(txn) => {
            let compare = txn.compare.iter().map(|compare| {
                let (name, operand) = match compare.operand.as_ref().expect("the comparison has an operand") {
                    Operand::Value(value) => ("value", json!(value)),
                    Operand::Version(version) => ("version", json!(version)),
                    Operand::CreateRevision(revision) => ("create_revision", json!(revision)),
                    Operand::ModRevision(revision) => ("mod_revision", json!(revision)),
                    Operand::Lease(lease) => ("lease", json!(lease)),
                    Operand::ValueBytes(_) => unreachable!("all values are text"),
                };
                let mut object = fields!(compare, key, prefix);
                object["result"] = json!(compare.result().as_str_name());
                object[name] = operand;
                object
            });
            let [success, failure] = [&txn.success, &txn.failure].map(|ops| {
                Value::from_iter(ops.iter().flat_map(|op| &op.op).map(|op| Value::from_iter([to_json(op)])))
            });
            ("txn", json!({"compare": Value::from_iter(compare), "success": success, "failure": failure}))
        }
    }
}

/// Encodes the fields of a JSON object as URL query parameters.
fn query(object: &Value) -> String {
    let parameters = object.as_object().into_iter().flatten().map(|(name, value)| match value.as_str() {
        Some(text) => format!("{name}={}", text.to_lowercase()),
        None => format!("{name}={value}"),
    });
    parameters.collect::<Vec<_>>().join("&")
}

/// The HTTP request line for a watch. The position is sent separately, in a header.
pub(crate) fn watch_line(watch: &v1::WatchRequest) -> String {
    let mut object =
        fields!(watch, key, prefix, start, end, initial, prev_kv, no_set, no_delete, no_coalesce);
    object["from"] = json!(watch.from_revision);
    format!("GET /v1/watch?{}", query(&object))
}

/// Sends an operation over HTTP. Returns `None` if no response arrives.
pub(crate) async fn send_http(
    endpoint: &str,
    token: Option<&str>,
    operation: &Operation,
    id: &str,
) -> Option<http::Response> {
    let mut headers = vec!["accept: application/json".to_owned()];
    headers.extend(token.map(|token| format!("authorization: Bearer {token}")));
    headers.extend((!id.is_empty()).then(|| format!("idempotency-key: {id}")));
    headers.extend(operation.must_exist.then(|| "if-match: *".to_owned()));
    let (_, mut object) = to_json(&operation.op);
    if let Op::Set(v1::SetRequest { if_mod_revision: Some(revision), .. })
    | Op::Delete(v1::DeleteRequest { if_mod_revision: Some(revision), .. }) = operation.op
    {
        match (operation.uses_etag, revision) {
            (true, 0) => headers.push("if-none-match: *".to_owned()),
            (true, _) => headers.push(format!("if-match: \"{revision}\"")),
            (false, _) => object["if_mod_revision"] = json!(revision),
        }
    }
    if let Some(lease) = operation.fence() {
        object["if_lease"] = json!(lease);
    }
    object.as_object_mut()?.retain(|name, _| name != "key" && name != "value");
    let (line, body) = match &operation.op {
        Op::Set(set) => (format!("PUT /v1/kv/{}?{}", set.key, query(&object)), set.value.clone()),
        Op::Delete(delete) => (format!("DELETE /v1/kv/{}?{}", delete.key, query(&object)), String::new()),
        Op::DeleteRange(_) => (format!("DELETE /v1/kv?{}", query(&object)), String::new()),
        Op::Get(get) => (format!("GET /v1/kv/{}?{}", get.key, query(&object)), String::new()),
        Op::List(_) => (format!("GET /v1/kv?{}", query(&object)), String::new()),
        Op::Txn(_) => ("POST /v1/txn".to_owned(), object.to_string()),
    };
    http::send(endpoint, &line, &headers, &body).await
}

async fn http_answer(operation: &Operation, mut response: http::Response) -> Result<Answer, Failure> {
    let document = http::receive(response.json()).await.ok_or(Failure::Unknown)?;
    let revision = document["header"]["revision"].as_u64().or(response.number("lograft-revision"));
    match (response.status, revision) {
        (200 | 404, Some(revision)) => {
            let is_set = matches!(operation.op, Op::Set(_));
            let etag = if is_set { Some(revision) } else { document["kv"]["mod_revision"].as_u64() };
            assert_eq!(response.number("etag"), etag, "the ETag of {operation:?}");
            Ok(Answer::Done(revision, from_json(to_json(&operation.op).0, &document)))
        }
        _ if let Some(oldest) = document["oldest_revision"].as_u64() => Ok(Answer::Compacted(oldest)),
        _ if document["reason"] == "FUTURE_REVISION" && operation.may_be_stale() => Err(Failure::NotApplied),
        (412, _) if let Some(found) = response.number(FOUND_MOD_REVISION) => {
            assert_eq!(response.number("etag").unwrap_or(0), found, "the ETag of {operation:?}");
            Ok(Answer::ConditionFailed(found))
        }
        (412, _) if response.is_not_applied() => Ok(Answer::NoKey),
        (404, _) => Ok(Answer::NoLease),
        (401 | 403, _) => Err(Failure::Denied),
        (400, _) => panic!("{operation:?} is invalid: {document}"),
        _ => Err(if response.is_not_applied() { Failure::NotApplied } else { Failure::Unknown }),
    }
}

/// Parses the JSON response to the named operation, ignoring its header.
fn from_json(name: &str, document: &Value) -> OpResult {
    let header = None;
    let prev_kv = key_value(&document["prev_kv"]);
    let deleted = document["deleted"].as_u64().unwrap_or(0);
    let more = document["more"] == true;
    match name {
        "set" => OpResult::Set(v1::SetResponse { header, prev_kv }),
        "delete" => OpResult::Delete(v1::DeleteResponse { header, deleted, prev_kv }),
        "delete_range" => {
            let prev_kvs = key_values(&document["prev_kvs"]);
            OpResult::DeleteRange(v1::DeleteRangeResponse { header, deleted, prev_kvs, more })
        }
        "get" => OpResult::Get(v1::GetResponse { header, kv: key_value(&document["kv"]) }),
        "list" => {
            let kvs = key_values(&document["kvs"]);
            let count = document["count"].as_u64();
            OpResult::List(v1::ListResponse { header, kvs, more, count })
        }
        "txn" => {
            let results = document["results"].as_array().into_iter().flatten().flat_map(Value::as_object);
            let results = results
                .flatten()
                .map(|(name, result)| v1::OpResult { result: Some(from_json(name, result)) });
            let succeeded = document["succeeded"] == true;
            OpResult::Txn(v1::TxnResponse { header, succeeded, results: results.collect() })
        }
        _ => panic!("unknown result {name}: {document}"),
    }
}
