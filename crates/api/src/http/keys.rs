//! The HTTP handlers for `/v1/kv`. The key is part of the URL path, and the value is the request or response body.

use super::HandlerResult;
use crate::call::Call;
use axum::http::header::{ACCEPT, ETAG, VARY};
use axum::http::request::Parts;
use axum::http::{HeaderMap, HeaderName, HeaderValue, StatusCode, Uri};
use bytes::Bytes;
use lograft_service::{Error, Reason, validate};

use super::condition::{self, ReadCondition, Verdict, WriteCondition};
use super::query::{Query, decode, invalid_value};
use super::{operations, respond};
use lograft_proto::json::id_text;
use lograft_proto::v1;
use lograft_proto::v1::list_request::Sort;

/// The part of a path before the key.
pub(super) const PREFIX: &str = "/v1/kv/";

fn key(uri: &Uri) -> Result<Bytes, Error> {
    decode("key", uri.path().strip_prefix(PREFIX).unwrap_or_default())
}

/// Returns the value of the `Idempotency-Key` header without surrounding quotes, or an empty string if the header is
/// absent.
pub(super) fn request_id(headers: &HeaderMap) -> Result<String, Error> {
    let mut ids = headers.get_all("idempotency-key").iter();
    let Some(id) = ids.next() else { return Ok(String::new()) };
    let invalid = |why: &str| Error::invalid(format!("Idempotency-Key {why}"));
    if ids.next().is_some() {
        return Err(invalid("is given twice"));
    }
    let id = id.to_str().map_err(|_| invalid("is not ASCII"))?.trim();
    let id = id.strip_prefix('"').and_then(|id| id.strip_suffix('"')).unwrap_or(id);
    if id.is_empty() { Err(invalid("is empty")) } else { Ok(id.to_owned()) }
}

/// Reads one key, as a raw value or as JSON.
pub(super) async fn get(call: Call, parts: Parts, query: Query, _: Bytes) -> HandlerResult {
    let key_bytes = key(&parts.uri)?;
    let condition = ReadCondition::from_headers(&parts.headers);
    let get = v1::GetRequest {
        serializable: query.flag("serializable")?,
        revision: query.number("revision")?.unwrap_or_default(),
        key_bytes,
        ..Default::default()
    };
    let found = call.clone().get(get).await?;
    let header = found.header.unwrap_or_default();
    let Some(kv) = &found.kv else {
        let mut response = respond::error_response(&Error::new(Reason::KeyNotFound, "there is no such key"));
        put_header(response.headers_mut(), &header);
        return Ok(response);
    };
    let mut response = match condition.verdict(kv.mod_revision) {
        Verdict::Respond if wants_document(&parts.headers) => respond::long(&call, found.clone()).await,
        Verdict::Respond => respond::value(kv),
        Verdict::NotModified => respond::empty(StatusCode::NOT_MODIFIED),
        Verdict::Failed(error) => respond::error_response(&error),
    };
    let headers = response.headers_mut();
    put_header(headers, &header);
    for (name, number) in [
        ("lograft-create-revision", kv.create_revision),
        ("lograft-mod-revision", kv.mod_revision),
        ("lograft-version", kv.version),
    ] {
        headers.insert(HeaderName::from_static(name), HeaderValue::from(number));
    }
    headers.insert(ETAG, condition::etag(kv.mod_revision));
    headers.insert(VARY, HeaderValue::from_static("accept"));
    Ok(response)
}

/// Stores the request body as the key's value.
pub(super) async fn put(call: Call, parts: Parts, query: Query, value_bytes: Bytes) -> HandlerResult {
    let key_bytes = key(&parts.uri)?;
    let condition = WriteCondition::from_headers(&parts.headers, query.number("if_mod_revision")?)?;
    let set = v1::SetRequest {
        key_bytes,
        value_bytes,
        if_mod_revision: condition.if_mod_revision(),
        prev_kv: query.flag("prev_kv")?,
        lease: query.number("lease")?.unwrap_or_default(),
        if_lease: query.number("if_lease")?,
        keep_lease: query.flag("keep_lease")?,
        ttl_ms: query.duration_ms("ttl", "ttl_ms")?,
        keep_value: query.flag("keep_value")?,
        request_id: request_id(&parts.headers)?,
        issued_revision: query.number("issued_revision")?.unwrap_or_default(),
        message: query.text("message")?.unwrap_or_default().to_owned(),
        ..Default::default()
    };
    let stored = match condition {
        WriteCondition::Exists => set_existing(call, set).await,
        WriteCondition::None
        | WriteCondition::Parameter(_)
        | WriteCondition::Absent
        | WriteCondition::Is(_) => call.set(set).await,
    };
    let stored = match stored {
        Ok(stored) => stored,
        Err(error) => return Ok(condition.refusal(error)),
    };
    let revision = stored.header.unwrap_or_default().revision;
    let mut response = respond::json(StatusCode::OK, &stored);
    response.headers_mut().insert(ETAG, condition::etag(revision));
    Ok(response)
}

/// Stores a value only if the key exists. Set has no such condition, so this uses a transaction.
async fn set_existing(call: Call, mut set: v1::SetRequest) -> Result<v1::SetResponse, Error> {
    use v1::compare::{Operand, Result as Relation};
    use v1::op_result::Result as OpResult;
    let exists = v1::Compare {
        key_bytes: set.key_bytes.clone(),
        result: Relation::Greater.into(),
        operand: Some(Operand::Version(0)),
        ..Default::default()
    };
    let txn = v1::TxnRequest {
        request_id: std::mem::take(&mut set.request_id),
        issued_revision: std::mem::take(&mut set.issued_revision),
        if_lease: set.if_lease.take(),
        message: std::mem::take(&mut set.message),
        compare: vec![exists],
        success: vec![v1::Op { op: Some(v1::op::Op::Set(set)) }],
        failure: Vec::new(),
    };
    let mut done = call.txn(txn).await?;
    match done.results.pop().and_then(|result| result.result) {
        Some(OpResult::Set(stored)) => Ok(v1::SetResponse { header: done.header, ..stored }),
        _ => Err(condition::missing()),
    }
}

/// Deletes a key. A missing key is not an error: the response reports 0 deleted keys.
pub(super) async fn delete(call: Call, parts: Parts, query: Query, _: Bytes) -> HandlerResult {
    let key_bytes = key(&parts.uri)?;
    let condition = WriteCondition::from_headers(&parts.headers, query.number("if_mod_revision")?)?;
    let delete = v1::DeleteRequest {
        key_bytes,
        if_mod_revision: condition.if_mod_revision(),
        prev_kv: query.flag("prev_kv")?,
        if_lease: query.number("if_lease")?,
        request_id: request_id(&parts.headers)?,
        issued_revision: query.number("issued_revision")?.unwrap_or_default(),
        message: query.text("message")?.unwrap_or_default().to_owned(),
        ..Default::default()
    };
    let deleted = match call.delete(delete).await {
        // Deleting a missing key changes nothing, so `If-Match: *` can be checked after the delete.
        Ok(deleted) if deleted.deleted == 0 && matches!(condition, WriteCondition::Exists) => {
            Err(condition::missing())
        }
        deleted => deleted,
    };
    match deleted {
        Ok(deleted) => Ok(respond::json(StatusCode::OK, &deleted)),
        Err(error) => Ok(condition.refusal(error)),
    }
}

/// Parses the `sort` parameter of a list.
fn sort(query: &Query) -> Result<Sort, Error> {
    Ok(match query.text("sort")? {
        None | Some("key") => Sort::Key,
        Some("version") => Sort::Version,
        Some("create_revision") => Sort::CreateRevision,
        Some("mod_revision") => Sort::ModRevision,
        Some(value) => {
            let wanted = "key, version, create_revision or mod_revision";
            return Err(invalid_value("sort", value, wanted));
        }
    })
}

/// Lists keys in order, or counts them.
pub(super) async fn list(call: Call, _: Parts, query: Query, _: Bytes) -> HandlerResult {
    // A missing limit must stay 0, or `large_page` would have no effect.
    let limit = match query.number("limit")? {
        None | Some(0) => 0,
        Some(limit) => validate::list_limit(limit)?,
    };
    let list = v1::ListRequest { limit, sort: sort(&query)?.into(), ..query.request(&operations::LIST)? };
    let keys_only = list.keys_only;
    let answer = call.clone().list(list).await?;
    Ok(if keys_only { respond::keys_only(&call, answer).await } else { respond::long(&call, answer).await })
}

fn put_header(headers: &mut HeaderMap, header: &v1::Header) {
    let id = |id: u64| {
        HeaderValue::from_str(&id_text(id)).expect("a formatted id should be a valid HTTP header value")
    };
    headers.insert("lograft-cluster-id", id(header.cluster_id));
    headers.insert("lograft-node-id", id(header.node_id));
    headers.insert("lograft-term", HeaderValue::from(header.term));
    headers.insert("lograft-revision", HeaderValue::from(header.revision));
}

/// Whether `Accept` explicitly lists JSON. Otherwise, as for curl's `*/*`, the raw value is returned.
fn wants_document(headers: &HeaderMap) -> bool {
    headers
        .get_all(ACCEPT)
        .iter()
        .filter_map(|accept| accept.to_str().ok())
        .flat_map(|accept| accept.split(','))
        .any(|range| {
            range.split(';').next().unwrap_or_default().trim().eq_ignore_ascii_case("application/json")
        })
}
