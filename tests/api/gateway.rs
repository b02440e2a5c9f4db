//! Encodes a [`Call`] of etcd's API for its JSON gateway.

use lograft_harness::http::Request;

use crate::api::call::Call;

/// Returns the path of a method after `/v3/`; `None` if the gateway does not serve it.
pub(crate) fn path(call: &Call) -> Option<String> {
    let service = call.method.parent_service().name().to_lowercase();
    let method = call.method.name();
    Some(match method {
        "RangeStream" => return None,
        "Watch" => service,
        "Compact" => "kv/compaction".to_owned(),
        _ if let Some(call) = method.strip_prefix("Member") => {
            format!("cluster/member/{}", call.to_lowercase())
        }
        "MoveLeader" => "maintenance/transfer-leadership".to_owned(),
        "AuthStatus" | "AuthEnable" | "AuthDisable" => format!("auth/{}", method[4..].to_lowercase()),
        "UserChangePassword" => "auth/user/changepw".to_owned(),
        _ if let Some((noun @ ("User" | "Role"), verb)) = method.split_at_checked(4) => {
            format!("auth/{noun}/{}", verb.trim_end_matches("Role").trim_end_matches("Permission"))
                .to_lowercase()
        }
        _ => format!("{service}/{}", method.strip_prefix("Lease").unwrap_or(method).to_lowercase()),
    })
}

/// Encodes a request in HTTP/1.0. The `etcd` suite covers the gateway in HTTP/1.1.
pub(crate) fn request(call: &Call, token: Option<&str>) -> Request {
    let path = path(call).expect("a path");
    let body = serde_json::to_string(&call.message).expect("JSON");
    let token = token.map(|token| format!("authorization: {token}"));
    Request::new("POST", &format!("/v3/{path}"))
        .http10()
        .headers(["host: localhost"])
        .headers(token)
        .body(body)
}
