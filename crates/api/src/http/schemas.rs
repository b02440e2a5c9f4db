//! Schemas, and changes of many keys, over HTTP.

use axum::http::StatusCode;
use axum::http::request::Parts;
use bytes::Bytes;
use lograft_proto::v1;
use lograft_service::Error;

use super::query::{Query, not_utf8};
use super::txn::add_request_id;
use super::{HandlerResult, body, operations, respond};
use crate::call::Call;

pub(super) async fn apply(call: Call, parts: Parts, _: Query, body: Bytes) -> HandlerResult {
    let example = r#"{"changes":[{"key":"a","value":"1"},{"key":"b","delete":true}]}"#;
    let mut request: v1::ApplyRequest = body::document(&call, body, "a list of changes", example).await?;
    add_request_id(&parts, &mut request.request_id)?;
    answer(call, request).await
}

/// Sets the schema in the body.
pub(super) async fn set(call: Call, _: Parts, query: Query, body: Bytes) -> HandlerResult {
    let json = str::from_utf8(&body).map_err(|error| not_utf8("the schema", &error))?;
    let json = json.trim_start_matches('\u{feff}').to_owned();
    let set_schema = Some(v1::Schema { json, ..query.request(&operations::SET_SCHEMA)? });
    answer(call, v1::ApplyRequest { set_schema, ..Default::default() }).await
}

pub(super) async fn delete(call: Call, _: Parts, query: Query, _: Bytes) -> HandlerResult {
    let v1::Schema { prefix, .. } = query.request(&operations::DELETE_SCHEMA)?;
    if prefix.is_empty() {
        return Err(Error::invalid("parameter prefix is required"));
    }
    answer(call, v1::ApplyRequest { delete_schema: prefix, ..Default::default() }).await
}

pub(super) async fn describe(call: Call, _: Parts, _: Query, body: Bytes) -> HandlerResult {
    let example = r#"{"keys":[{"key":"app/limit"}]}"#;
    let request = body::document(&call, body, "a list of keys", example).await?;
    Ok(respond::long(&call, call.clone().describe(request).await?).await)
}

async fn answer(call: Call, request: v1::ApplyRequest) -> HandlerResult {
    Ok(respond::json(StatusCode::OK, &call.apply(request).await?))
}
