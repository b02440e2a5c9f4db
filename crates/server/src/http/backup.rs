//! Database files: one is written, or streamed as a backup.

use axum::body::Body;
use axum::http::header::{CONTENT_DISPOSITION, CONTENT_LENGTH};
use axum::http::request::Parts;
use axum::http::{HeaderValue, Request, Response, StatusCode};
use tokio_stream::StreamExt;

use super::query::Query;
use super::respond;
use crate::api::{Api, ApiError};
use lograft_proto::v1;

/// Makes this node write a database file. The response comes once the file is durable; a client that gives up hangs up.
pub(super) async fn snapshot(api: Api, request: Request<Body>) -> Result<Response<Body>, ApiError> {
    Query::parse(request.uri().query(), &[])?;
    let snapshot = api.snapshot(None).await?;
    Ok(respond::json(StatusCode::OK, &snapshot))
}

/// Streams a backup. If it fails halfway, the connection breaks: the body is shorter than its `Content-Length` says.
pub(super) async fn get(api: Api, parts: &Parts) -> Result<Response<Body>, ApiError> {
    let query = Query::parse(parts.uri.query(), &["serializable"])?;
    let request = v1::BackupRequest { serializable: query.flag("serializable")?, stamped: true };
    let backup = api.backup(request, None).await?;
    let disposition = format!("attachment; filename=\"{}\"", backup.file_name());
    let size_bytes = backup.size_bytes();
    let body = Body::from_stream(backup.map(|chunk| chunk.map(|chunk| chunk.data)));
    let mut response = respond::stream("application/x-ndjson", body);
    let headers = response.headers_mut();
    headers.insert(CONTENT_LENGTH, HeaderValue::from(size_bytes));
    let disposition = HeaderValue::from_str(&disposition).expect("hexadecimal numbers are plain text");
    headers.insert(CONTENT_DISPOSITION, disposition);
    Ok(response)
}
