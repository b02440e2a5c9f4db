//! Logins, changes of auth and membership, and backups.

use axum::body::Body;
use axum::http::header::{CONTENT_DISPOSITION, CONTENT_LENGTH};
use axum::http::request::Parts;
use axum::http::{HeaderValue, StatusCode};
use bytes::Bytes;
use lograft_service::{BackupOptions, TokenSharing};

use super::query::Query;
use super::{HandlerResult, body, respond};
use crate::call::Call;

pub(super) async fn login(call: Call, _: Parts, _: Query, body: Bytes) -> HandlerResult {
    let login = body::document(&call, body, "a login", r#"{"user":"ann","password":"secret"}"#).await?;
    Ok(respond::json(StatusCode::OK, &call.login_with(login, TokenSharing::Exclusive).await?))
}

pub(super) async fn sign_in(call: Call, _: Parts, _: Query, body: Bytes) -> HandlerResult {
    let example = r#"{"issuer":"corp","code":"…","code_verifier":"…","redirect_uri":"https://…/ui/"}"#;
    let code = body::document(&call, body, "a sign-in", example).await?;
    Ok(respond::json(StatusCode::OK, &call.sign_in(code).await?))
}

pub(super) async fn change_password(call: Call, _: Parts, _: Query, body: Bytes) -> HandlerResult {
    let example = r#"{"old_password":"secret","new_password":"another"}"#;
    let change = body::document(&call, body, "a change of a password", example).await?;
    Ok(respond::json(StatusCode::OK, &call.change_password(change).await?))
}

pub(super) async fn change_auth(call: Call, _: Parts, _: Query, body: Bytes) -> HandlerResult {
    let example = r#"{"set_user":{"name":"ann","roles":["app"]}}"#;
    let change = body::document(&call, body, "a valid auth change", example).await?;
    Ok(respond::json(StatusCode::OK, &call.change_auth(change).await?))
}

pub(super) async fn change_members(call: Call, _: Parts, _: Query, body: Bytes) -> HandlerResult {
    let example = r#"{"changes":[{"remove":{"member":"n4"}}]}"#;
    let changes = body::document(&call, body, "a list of membership changes", example).await?;
    Ok(respond::json(StatusCode::OK, &call.member_change(changes).await?))
}

/// Streams a backup. If it fails midway, the connection is aborted, so the body is shorter than its `Content-Length`.
pub(super) async fn backup(call: Call, _: Parts, query: Query, _: Bytes) -> HandlerResult {
    let serializable = query.flag("serializable")?;
    let encoder = query.flag("etcd_format")?.then_some(call.service().etcd_snapshot_encoder());
    let backup =
        call.service().backup(&call.context, BackupOptions { serializable, stamped: true, encoder }).await?;
    let cluster = backup.header.cluster.get();
    let index = backup.index.get();
    let disposition = format!("attachment; filename=\"lograft-{cluster:016x}-{index:016x}.db\"");
    let mut response = respond::stream("application/x-ndjson", Body::from_stream(backup.chunks));
    let headers = response.headers_mut();
    headers.insert(CONTENT_LENGTH, HeaderValue::from(backup.size_bytes));
    headers.insert(
        CONTENT_DISPOSITION,
        HeaderValue::try_from(disposition).expect("the backup's file name must be ASCII"),
    );
    Ok(response)
}
