//! Encodes a [`Call`] of etcd's API for its JSON gateway.

use crate::api::call::Call;

/// Returns the path of a method after `/v3/`; `None` if the gateway does not serve it.
pub(crate) fn path(call: &Call) -> Option<String> {
    let (service, method) = (call.method.parent_service().name().to_lowercase(), call.method.name());
    Some(match method {
        "RangeStream" => return None,
        "Watch" => service,
        "Compact" => "kv/compaction".to_owned(),
        "MemberList" => "cluster/member/list".to_owned(),
        "MoveLeader" => "maintenance/transfer-leadership".to_owned(),
        "AuthStatus" => "auth/status".to_owned(),
        _ => format!("{service}/{}", method.strip_prefix("Lease").unwrap_or(method).to_lowercase()),
    })
}

/// Returns the request in HTTP/1.0, so that the response is not chunked.
pub(crate) fn request(call: &Call, token: Option<&str>) -> Vec<u8> {
    let (path, body) = (path(call).expect("a path"), serde_json::to_string(&call.message).expect("JSON"));
    let token = token.map(|token| format!("authorization: {token}\r\n")).unwrap_or_default();
    format!(
        "POST /v3/{path} HTTP/1.0\r\nhost: localhost\r\n{token}content-length: {}\r\n\r\n{body}",
        body.len()
    )
    .into()
}
