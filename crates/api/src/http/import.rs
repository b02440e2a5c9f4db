//! Imports, copies and moves over HTTP.

use axum::http::request::Parts;
use bytes::Bytes;

use super::query::Query;
use super::{HandlerResult, body, respond};
use crate::call::Call;

pub(super) async fn files(call: Call, _: Parts, _: Query, body: Bytes) -> HandlerResult {
    let example = r#"{"files":[{"name":"app.yaml","text":"port: 80"}],"prefix":"app/"}"#;
    let request = body::document(&call, body, "an import", example).await?;
    Ok(respond::long(&call, call.clone().import(request).await?).await)
}

pub(super) async fn copy(call: Call, _: Parts, _: Query, body: Bytes) -> HandlerResult {
    let example = r#"{"source":"staging/","target":"prod/","is_prefix":true}"#;
    let request = body::document(&call, body, "a copy", example).await?;
    Ok(respond::long(&call, call.clone().copy(request).await?).await)
}
