//! The same operations through the client library, which speaks gRPC, and over HTTP.

use std::cmp::Ordering;
use std::fmt;

use lograft::client::v1::op::Op;
use lograft::client::v1::op_result::Result as OpResult;
use lograft::client::{Client, Error, v1};
use serde_json::{Value, json};

use super::model::{Answer, Done, Operation};
use crate::http::{self, key_value, key_values};
use crate::{get_request, revision_of, set_request};

/// A way to the cluster.
pub(super) enum Door {
    Library(Client),
    /// To this endpoint.
    Http(String),
}

/// What a client is told about a write that was not answered.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Failure {
    NotApplied,
    Unknown,
}

impl fmt::Display for Door {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Library(_) => f.write_str("gRPC"),
            Self::Http(endpoint) => write!(f, "HTTP to {endpoint}"),
        }
    }
}

impl Door {
    /// Sends an operation. `id` may be empty.
    pub(super) async fn send(&self, operation: &Operation, id: &str) -> Result<Answer, Failure> {
        match self {
            Self::Http(endpoint) => over_http(endpoint, operation, id).await,
            Self::Library(client) => match by_library(client, operation.clone(), id.to_owned()).await {
                Ok(done) => Ok(Answer::Done(done)),
                Err(Error::ConditionFailed { found, .. }) => Ok(Answer::ConditionFailed(found)),
                Err(Error::UnknownOutcome(_)) => Err(Failure::Unknown),
                Err(Error::BadConnection(_) | Error::Failed(_)) => Err(Failure::NotApplied),
                Err(Error::Invalid(why) | Error::Denied(why)) => panic!("{operation:?} is refused: {why}"),
            },
        }
    }
}

fn done(header: Option<v1::Header>, changed: u64, kvs: impl IntoIterator<Item = v1::KeyValue>) -> Done {
    Done { revision: revision_of(header), changed, kvs: kvs.into_iter().collect(), more: false }
}

fn relation(ordering: Ordering) -> v1::compare::Result {
    match ordering {
        Ordering::Less => v1::compare::Result::Less,
        Ordering::Equal => v1::compare::Result::Equal,
        Ordering::Greater => v1::compare::Result::Greater,
    }
}

async fn by_library(client: &Client, operation: Operation, request_id: String) -> Result<Done, Error> {
    let ops = |ops: Vec<Op>| ops.into_iter().map(|op| v1::Op { op: Some(op) }).collect();
    let get = |key: &str, serializable| v1::GetRequest { serializable, ..get_request(key) };
    Ok(match operation {
        Operation::Set { key, value, if_mod_revision, prev_kv } => {
            let set = client
                .set(v1::SetRequest { if_mod_revision, prev_kv, request_id, ..set_request(&key, &value) })
                .await?;
            done(set.header, 1, set.prev_kv)
        }
        Operation::Delete { key, if_mod_revision, prev_kv } => {
            let gone = client
                .delete(v1::DeleteRequest { key, if_mod_revision, prev_kv, request_id, ..Default::default() })
                .await?;
            done(gone.header, gone.deleted, gone.prev_kv)
        }
        Operation::DeleteRange { keys } => {
            let (start, end) = (keys.start, keys.end);
            let gone = client
                .delete_range(v1::DeleteRangeRequest {
                    start,
                    end,
                    prev_kv: true,
                    request_id,
                    ..Default::default()
                })
                .await?;
            done(gone.header, gone.deleted, gone.prev_kvs)
        }
        Operation::Txn { key, ordering, revision, other, value } => {
            let set = |key| Op::Set(set_request(key, &value));
            let success = ops(vec![Op::Get(get(&other, false)), set(&key), set(&other)]);
            let failure = ops(vec![Op::Delete(v1::DeleteRequest { key: other, ..Default::default() })]);
            let operand = Some(v1::compare::Operand::ModRevision(revision));
            let compare =
                vec![v1::Compare { key, result: relation(ordering).into(), operand, ..Default::default() }];
            let txn = client
                .txn(v1::TxnRequest { compare, success, failure, request_id, ..Default::default() })
                .await?;
            assert_eq!(txn.succeeded, txn.results.len() == 3, "{txn:?}");
            of_txn(txn)
        }
        Operation::Replace { key, value } => {
            let success = ops(vec![Op::Set(set_request(&key, &value))]);
            let txn = client.txn(v1::TxnRequest { success, request_id, ..if_it_exists(key) }).await?;
            txn.succeeded
                .then(|| of_txn(txn))
                .ok_or(Error::ConditionFailed { found: 0, message: String::new() })?
        }
        Operation::Exists { key } => {
            let txn = client.txn(if_it_exists(key)).await?;
            Done { more: txn.succeeded, ..of_txn(txn) }
        }
        Operation::Get { key, serializable } => {
            let got = client.get(get(&key, serializable)).await?;
            done(got.header, 0, got.kv)
        }
        Operation::GetBoth { keys: [first, second], serializable } => {
            let success = ops(vec![Op::Get(get(&first, serializable)), Op::Get(get(&second, true))]);
            of_txn(client.txn(v1::TxnRequest { success, ..Default::default() }).await?)
        }
        Operation::List { after: start_after, reverse, limit, min_create_revision, serializable } => {
            let prefix = "k/".to_owned();
            let page = client
                .list(v1::ListRequest {
                    prefix,
                    start_after,
                    reverse,
                    limit,
                    min_create_revision,
                    serializable,
                    ..Default::default()
                })
                .await?;
            Done { more: page.more, ..done(page.header, 0, page.kvs) }
        }
    })
}

fn if_it_exists(key: String) -> v1::TxnRequest {
    let (result, operand) = (relation(Ordering::Greater).into(), Some(v1::compare::Operand::Version(0)));
    v1::TxnRequest {
        compare: vec![v1::Compare { key, result, operand, ..Default::default() }],
        ..Default::default()
    }
}

fn of_txn(txn: v1::TxnResponse) -> Done {
    let mut done = done(txn.header, 0, None);
    for result in txn.results {
        match result.result {
            Some(OpResult::Set(_)) => done.changed += 1,
            Some(OpResult::Delete(gone)) => done.changed += gone.deleted,
            Some(OpResult::Get(got)) => done.kvs.extend(got.kv),
            other => panic!("nobody has asked for {other:?}"),
        }
    }
    done
}

/// The first line of a request without the version, and its body.
fn http_request(operation: &Operation) -> (String, String) {
    let txn = |body: Value| ("POST /v1/txn".to_owned(), body.to_string());
    let request = match operation {
        Operation::Set { key, value, prev_kv, .. } => {
            return (format!("PUT /v1/kv/{key}?prev_kv={prev_kv}"), value.clone());
        }
        Operation::Txn { key, ordering, revision, other, value } => {
            let set = |key| json!({"set": {"key": key, "value": value}});
            return txn(json!({
                "compare": [{"key": key, "result": relation(*ordering).as_str_name(), "mod_revision": revision}],
                "success": [{"get": {"key": other}}, set(key), set(other)],
                "failure": [{"delete": {"key": other}}],
            }));
        }
        Operation::GetBoth { keys: [first, second], serializable } => {
            let get = |key, serializable| json!({"get": {"key": key, "serializable": serializable}});
            return txn(json!({"success": [get(first, *serializable), get(second, true)]}));
        }
        Operation::Replace { key, value } => return (format!("PUT /v1/kv/{key}"), value.clone()),
        Operation::Exists { key } => {
            return txn(json!({"compare": [{"key": key, "result": "GREATER", "version": 0}]}));
        }
        Operation::Delete { key, prev_kv, .. } => format!("DELETE /v1/kv/{key}?prev_kv={prev_kv}"),
        Operation::DeleteRange { keys } => {
            format!("DELETE /v1/kv?start={}&end={}&prev_kv", keys.start, keys.end)
        }
        Operation::Get { key, serializable } => format!("GET /v1/kv/{key}?serializable={serializable}"),
        Operation::List { after, reverse, limit, min_create_revision, serializable } => {
            format!(
                "GET /v1/kv?prefix=k/&start_after={after}&reverse={reverse}&limit={limit}&min_create_revision={min_create_revision}&serializable={serializable}"
            )
        }
    };
    (request, String::new())
}

async fn over_http(endpoint: &str, operation: &Operation, id: &str) -> Result<Answer, Failure> {
    let mut headers = vec!["accept: application/json".to_owned()];
    headers.extend((!id.is_empty()).then(|| format!("idempotency-key: {id}")));
    if let Operation::Set { if_mod_revision: Some(asked), .. }
    | Operation::Delete { if_mod_revision: Some(asked), .. } = operation
    {
        headers.push(if *asked == 0 {
            "if-none-match: *".to_owned()
        } else {
            format!("if-match: \"{asked}\"")
        });
    }
    headers.extend(matches!(operation, Operation::Replace { .. }).then(|| "if-match: *".to_owned()));
    let (request, body) = http_request(operation);
    let mut response = http::send(endpoint, &request, &headers, &body).await.ok_or(Failure::Unknown)?;
    let document = response.json().await.ok_or(Failure::Unknown)?;
    let revision = document["header"]["revision"].as_u64().or(response.number("lograft-revision"));
    match (response.status, revision) {
        (200 | 404, Some(revision)) => {
            let is_set = matches!(operation, Operation::Set { .. } | Operation::Replace { .. });
            let more = document
                [if matches!(operation, Operation::Exists { .. }) { "succeeded" } else { "more" }]
                == true;
            let etag = if is_set { Some(revision) } else { document["kv"]["mod_revision"].as_u64() };
            assert_eq!(response.number("etag"), etag, "the ETag of {request}");
            let mut done = Done { revision, changed: is_set.into(), kvs: Vec::new(), more };
            add(&document, &mut done);
            Ok(Answer::Done(done))
        }
        (412, _) if document["message"].as_str().is_some_and(|message| message.contains("condition")) => {
            Ok(Answer::ConditionFailed(response.number("etag").unwrap_or(0)))
        }
        (400, _) => panic!("{request} is refused: {document}"),
        _ => Err(if response.is_not_applied() { Failure::NotApplied } else { Failure::Unknown }),
    }
}

/// Adds what a document tells of keys.
fn add(document: &Value, done: &mut Done) {
    done.changed += document["deleted"].as_u64().unwrap_or(0);
    done.kvs.extend(["kv", "prev_kv"].into_iter().filter_map(|name| key_value(&document[name])));
    done.kvs.extend(["kvs", "prev_kvs"].into_iter().flat_map(|name| key_values(&document[name])));
    for result in document["results"].as_array().into_iter().flatten() {
        done.changed += u64::from(result["set"].is_object());
        add(&result["get"], done);
        add(&result["delete"], done);
    }
}
