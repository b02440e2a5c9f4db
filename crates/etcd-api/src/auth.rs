//! The Auth service, and the ways in which etcd's clients send a token.

use std::borrow::Cow;

use axum::http::HeaderMap;
use axum::http::header::AUTHORIZATION;
use lograft_api::call::Call;
use lograft_etcd_files::access;
use lograft_kv::{AccessChange, ROOT, Refusal};
use lograft_proto::etcd::{authpb, etcdserverpb as pb};
use lograft_service::{Detail, Error, Reason, Reply, TokenSharing};
use tonic::Code;

use crate::error::{Failure, INVALID_MANAGEMENT};
use crate::header;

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
    match call.service().login(&call.context, &name, &password, TokenSharing::Shared).await {
        Ok(Reply { header: at, value: token }) => Ok(pb::AuthenticateResponse { header: header(at), token }),
        Err(error)
            if matches!(error.reason, Reason::Unauthenticated | Reason::TokenExpired)
                && error.detail != Some(Detail::InsecureToken) =>
        {
            Err(Failure::invalid("etcdserver: authentication failed, invalid user ID or password"))
        }
        // Clients repeat a login only after this text. Any of etcd's own errors would also end the watch that needs it.
        Err(error) if lograft_api::error::code(&error) == Code::Unavailable => {
            Err(Failure::Protocol(Code::Unavailable, super::error::NOT_SENT))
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

pub(crate) async fn enable(call: Call, _: pb::AuthEnableRequest) -> Result<pb::AuthEnableResponse, Failure> {
    let Reply { header: at, value: access } = call.service().view_auth(&call.context, |_, _| false).await?;
    if access.enabled {
        return Ok(pb::AuthEnableResponse { header: header(at) });
    }
    let root = access.users.get(ROOT).ok_or(Failure::precondition("etcdserver: root user does not exist"))?;
    if !root.roles.contains(ROOT) {
        return Err(Failure::precondition("etcdserver: root user does not have root role"));
    }
    Ok(pb::AuthEnableResponse {
        header: header(
            call.service().enable_auth_unchecked(&call.context).await.map_err(Failure::for_write)?,
        ),
    })
}

pub(crate) async fn disable(
    call: Call,
    _: pb::AuthDisableRequest,
) -> Result<pb::AuthDisableResponse, Failure> {
    let change = AccessChange::Disable;
    Ok(pb::AuthDisableResponse { header: apply(&call, change).await? })
}

pub(crate) async fn add_user(
    call: Call,
    request: pb::AuthUserAddRequest,
) -> Result<pb::AuthUserAddResponse, Failure> {
    if request.name.is_empty() {
        return Err(Failure::invalid("etcdserver: user name is empty"));
    }
    let password = match request.options {
        Some(authpb::UserAddOptions { no_password: true }) => None,
        Some(_) | None => Some(password_hash(&call, request.password, &request.hashed_password).await?),
    };
    let change = AccessChange::AddUser { name: request.name, password };
    Ok(pb::AuthUserAddResponse { header: apply(&call, change).await? })
}

pub(crate) async fn get_user(
    call: Call,
    request: pb::AuthUserGetRequest,
) -> Result<pb::AuthUserGetResponse, Failure> {
    let reply = call.service().view_auth(&call.context, |name, _| name == request.name).await?;
    let user =
        reply.value.users.get(&request.name).ok_or_else(|| Error::from(&Refusal::NoUser(request.name)))?;
    Ok(pb::AuthUserGetResponse { header: header(reply.header), roles: user.roles.iter().cloned().collect() })
}

pub(crate) async fn list_users(
    call: Call,
    _: pb::AuthUserListRequest,
) -> Result<pb::AuthUserListResponse, Failure> {
    let reply = call.service().view_auth(&call.context, |_, _| false).await?;
    Ok(pb::AuthUserListResponse {
        header: header(reply.header),
        users: reply.value.users.keys().cloned().collect(),
    })
}

pub(crate) async fn delete_user(
    call: Call,
    request: pb::AuthUserDeleteRequest,
) -> Result<pb::AuthUserDeleteResponse, Failure> {
    protect_root(&call, request.name == ROOT).await?;
    let change = AccessChange::RemoveUser { name: request.name };
    Ok(pb::AuthUserDeleteResponse { header: apply(&call, change).await? })
}

pub(crate) async fn change_password(
    call: Call,
    request: pb::AuthUserChangePasswordRequest,
) -> Result<pb::AuthUserChangePasswordResponse, Failure> {
    let password = if request.password.is_empty() && request.hashed_password.is_empty() {
        None
    } else {
        Some(password_hash(&call, request.password, &request.hashed_password).await?)
    };
    let change = AccessChange::SetPassword { user: request.name, password };
    Ok(pb::AuthUserChangePasswordResponse { header: apply(&call, change).await? })
}

pub(crate) async fn grant_role(
    call: Call,
    request: pb::AuthUserGrantRoleRequest,
) -> Result<pb::AuthUserGrantRoleResponse, Failure> {
    let change = AccessChange::GrantRole { user: request.user, role: request.role };
    Ok(pb::AuthUserGrantRoleResponse { header: apply(&call, change).await? })
}

pub(crate) async fn revoke_role(
    call: Call,
    request: pb::AuthUserRevokeRoleRequest,
) -> Result<pb::AuthUserRevokeRoleResponse, Failure> {
    protect_root(&call, request.name == ROOT && request.role == ROOT).await?;
    let change = AccessChange::RevokeRole { user: request.name, role: request.role };
    Ok(pb::AuthUserRevokeRoleResponse { header: apply(&call, change).await? })
}

pub(crate) async fn add_role(
    call: Call,
    request: pb::AuthRoleAddRequest,
) -> Result<pb::AuthRoleAddResponse, Failure> {
    if request.name.is_empty() {
        return Err(Failure::invalid("etcdserver: role name is empty"));
    }
    let change = AccessChange::AddRole { name: request.name };
    Ok(pb::AuthRoleAddResponse { header: apply(&call, change).await? })
}

pub(crate) async fn get_role(
    call: Call,
    request: pb::AuthRoleGetRequest,
) -> Result<pb::AuthRoleGetResponse, Failure> {
    let reply = call.service().view_auth(&call.context, |_, user| user.roles.contains(&request.role)).await?;
    let role = reply
        .value
        .roles
        .get(&request.role)
        .ok_or_else(|| Error::from(&Refusal::NoRole(request.role.clone())))?;
    Ok(pb::AuthRoleGetResponse {
        header: header(reply.header),
        perm: access::permissions(&request.role, role),
    })
}

pub(crate) async fn list_roles(
    call: Call,
    _: pb::AuthRoleListRequest,
) -> Result<pb::AuthRoleListResponse, Failure> {
    let reply = call.service().view_auth(&call.context, |_, _| false).await?;
    Ok(pb::AuthRoleListResponse {
        header: header(reply.header),
        roles: reply.value.roles.keys().cloned().collect(),
    })
}

pub(crate) async fn delete_role(
    call: Call,
    request: pb::AuthRoleDeleteRequest,
) -> Result<pb::AuthRoleDeleteResponse, Failure> {
    protect_root(&call, request.role == ROOT).await?;
    let change = AccessChange::RemoveRole { name: request.role };
    Ok(pb::AuthRoleDeleteResponse { header: apply(&call, change).await? })
}

pub(crate) async fn grant_permission(
    call: Call,
    request: pb::AuthRoleGrantPermissionRequest,
) -> Result<pb::AuthRoleGrantPermissionResponse, Failure> {
    let permission = request.perm.ok_or(Failure::invalid("etcdserver: permission not given"))?;
    if !access::is_valid(&permission) {
        return Err(Failure::invalid(INVALID_MANAGEMENT));
    }
    let change =
        AccessChange::GrantPermission { role: request.name, keys: access::parse_permission(permission) };
    Ok(pb::AuthRoleGrantPermissionResponse { header: apply(&call, change).await? })
}

pub(crate) async fn revoke_permission(
    call: Call,
    request: pb::AuthRoleRevokePermissionRequest,
) -> Result<pb::AuthRoleRevokePermissionResponse, Failure> {
    let keys = access::parse_permission(authpb::Permission {
        key: request.key,
        range_end: request.range_end,
        perm_type: 0,
    });
    let change = AccessChange::RevokePermission { role: request.role, keys };
    Ok(pb::AuthRoleRevokePermissionResponse { header: apply(&call, change).await? })
}

async fn apply(call: &Call, change: AccessChange) -> Result<Option<pb::ResponseHeader>, Failure> {
    call.service().change_auth(&call.context, change).await.map(header).map_err(Failure::for_write)
}

/// Refuses a change that `removes_root` while auth is enabled. The state machine only insists on some operator.
async fn protect_root(call: &Call, removes_root: bool) -> Result<(), Failure> {
    if removes_root && call.service().view_auth(&call.context, |_, _| false).await?.value.enabled {
        return Err(Failure::invalid(INVALID_MANAGEMENT));
    }
    Ok(())
}

async fn password_hash(call: &Call, password: String, hashed: &str) -> Result<String, Failure> {
    if hashed.is_empty() {
        return Ok(call.service().hash_password(&call.context, password).await?);
    }
    // Anyone can make a node check this hash, so that must not take much more than a second.
    access::parse_hashed_password(hashed, call.settings().bcrypt_cost.max(14))
        .ok_or(Failure::invalid("hashedPassword is not a bcrypt hash in base64, or costs too much"))
}
