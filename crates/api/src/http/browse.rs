//! The HTTP handlers for `/v1/tree`, `/v1/usage`, `/v1/search` and `/v1/locks`.

use axum::http::request::Parts;
use bytes::Bytes;
use lograft_proto::v1;
use lograft_service::validate;

use super::query::Query;
use super::{HandlerResult, respond};
use crate::call::Call;

/// Lists the keys and subfolders of a folder.
pub(super) async fn tree(call: Call, _: Parts, query: Query, _: Bytes) -> HandlerResult {
    let request = v1::TreeRequest {
        prefix_bytes: query.bytes("prefix"),
        start_bytes: query.key("start")?,
        start_after_bytes: query.bytes("start_after"),
        reverse: query.flag("reverse")?,
        limit: validate::list_limit(query.number("limit")?.unwrap_or_default())?,
        serializable: query.flag("serializable")?,
        ..Default::default()
    };
    Ok(respond::long(&call, call.clone().tree(request).await?).await)
}

/// Lists the largest folders and keys.
pub(super) async fn usage(call: Call, _: Parts, query: Query, _: Bytes) -> HandlerResult {
    let request = v1::UsageRequest {
        prefix_bytes: query.bytes("prefix"),
        depth: query.number("depth")?.unwrap_or_default().try_into().unwrap_or(u32::MAX),
        limit: validate::list_limit(query.number("limit")?.unwrap_or_default())?,
        serializable: query.flag("serializable")?,
        ..Default::default()
    };
    Ok(respond::long(&call, call.clone().usage(request).await?).await)
}

/// Finds keys by a part of their name.
pub(super) async fn search(call: Call, _: Parts, query: Query, _: Bytes) -> HandlerResult {
    let request = v1::SearchRequest {
        text_bytes: query.bytes("text"),
        prefix_bytes: query.bytes("prefix"),
        start_after_bytes: query.bytes("start_after"),
        limit: validate::list_limit(query.number("limit")?.unwrap_or_default())?,
        serializable: query.flag("serializable")?,
        ..Default::default()
    };
    Ok(respond::long(&call, call.clone().search(request).await?).await)
}

/// Lists the locks and elections.
pub(super) async fn locks(call: Call, _: Parts, query: Query, _: Bytes) -> HandlerResult {
    let prefix_bytes = query.bytes("prefix");
    let start_after_bytes = query.bytes("start_after");
    let request = v1::LocksRequest { prefix_bytes, start_after_bytes, ..Default::default() };
    Ok(respond::long(&call, call.clone().locks(request).await?).await)
}
