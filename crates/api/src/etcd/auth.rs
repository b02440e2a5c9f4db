//! The Auth service, and the ways in which etcd's clients send a token.

use std::borrow::Cow;

use axum::http::HeaderMap;
use axum::http::header::AUTHORIZATION;
use lograft_proto::etcd::etcdserverpb as pb;
use lograft_service::{Detail, Reason, Reply};

use super::error::Failure;
use super::header;
use crate::call::Call;

/// Returns the token of a request as the value of a standard `authorization` header. Clients send it as the metadata
/// `token` or as `authorization`, usually without a scheme. Some send an empty one until they have authenticated.
pub(crate) fn authorization(headers: &HeaderMap) -> Option<Cow<'_, [u8]>> {
    let values = ["token", "grpc-metadata-token", AUTHORIZATION.as_str()].map(|name| headers.get(name));
    let value = values.into_iter().flatten().find(|value| !value.is_empty())?.as_bytes();
    Some(if value.contains(&b' ') { value.into() } else { [b"Bearer ", value].concat().into() })
}

pub(crate) async fn authenticate(
    call: Call,
    request: pb::AuthenticateRequest,
) -> Result<pb::AuthenticateResponse, Failure> {
    let pb::AuthenticateRequest { name, password } = request;
    match call.service().login(&call.context, &name, &password).await {
        Ok(Reply { header: at, value: token }) => Ok(pb::AuthenticateResponse { header: header(at), token }),
        Err(error)
            if matches!(error.reason, Reason::Unauthenticated | Reason::TokenExpired)
                && error.detail != Some(Detail::InsecureToken) =>
        {
            Err(Failure::invalid("etcdserver: authentication failed, invalid user ID or password"))
        }
        Err(error) => Err(error.into()),
    }
}

/// The auth state has no revision of its own, so the response has that of a new etcd cluster.
pub(crate) async fn status(call: Call, _: pb::AuthStatusRequest) -> Result<pb::AuthStatusResponse, Failure> {
    let (at, enabled) = call.service().is_auth_enabled(&call.context).await?;
    // Clients expect a header, so a caller who may not see it gets an empty one.
    Ok(pb::AuthStatusResponse {
        header: Some(at.and_then(header).unwrap_or_default()),
        enabled,
        auth_revision: 1,
    })
}
