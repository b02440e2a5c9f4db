//! Who leads.

use axum::body::Body;
use axum::http::{Request, Response, StatusCode};

use super::query::Query;
use super::respond;
use crate::api::{Api, ApiError};
use lograft_proto::v1;

/// Makes another member lead.
pub(super) async fn transfer(api: Api, request: Request<Body>) -> Result<Response<Body>, ApiError> {
    let to = Query::parse(request.uri().query(), &["to"])?.text("to").unwrap_or_default().into_owned();
    let moved = api.transfer_leadership(v1::TransferLeadershipRequest { to }, None).await?;
    Ok(respond::json(StatusCode::OK, &moved))
}
