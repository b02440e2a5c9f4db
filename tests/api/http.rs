//! The HTTP form of a [`Call`], and the parser for JSON responses. Both follow the documented rules and share no code
//! with the server.

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use lograft_harness::http::Request;
use percent_encoding::{NON_ALPHANUMERIC, percent_encode};
use prost_reflect::{DynamicMessage, FieldDescriptor, Kind, MessageDescriptor, Value};
use serde_json::Value as Json;

use crate::api::call::Call;

fn route(call: &Call) -> &'static str {
    call.route.unwrap_or_else(|| match call.name {
        "Kv/Get" => "GET /v1/kv/{key}",
        "Kv/Set" => "PUT /v1/kv/{key}",
        "Kv/Delete" => "DELETE /v1/kv/{key}",
        "Kv/List" => "GET /v1/kv",
        "Kv/DeleteRange" => "DELETE /v1/kv",
        "Kv/Txn" => "POST /v1/txn",
        "Kv/Apply" => "POST /v1/apply",
        "Import/Files" => "POST /v1/import",
        "Import/Copy" => "POST /v1/copy",
        "Settings/Describe" => "POST /v1/describe",
        "Settings/Rollout" => "GET /v1/rollout",
        "Kv/Schemas" => "GET /v1/schemas",
        "Kv/Watch" => "GET /v1/watch",
        "Kv/Tree" => "GET /v1/tree",
        "Kv/Usage" => "GET /v1/usage",
        "Kv/Search" => "GET /v1/search",
        "Lease/Locks" => "GET /v1/locks",
        "Auth/WhoAmI" => "GET /v1/whoami",
        "Cluster/Samples" => "GET /v1/samples",
        "Cluster/Top" => "GET /v1/top",
        "History/Changes" => "GET /v1/history",
        "History/Diff" => "GET /v1/diff",
        "History/Undo" => "POST /v1/undo",
        "History/Status" => "GET /v1/history/status",
        "History/SetLimit" if call.message.has_field_by_name("limit_bytes") => "POST /v1/history/limit",
        "History/SetLimit" => "POST /v1/history/limit?limit_bytes=0",
        "History/Compact" => "POST /v1/history/compact",
        "Lease/Grant" => "POST /v1/leases",
        "Lease/Revoke" => "DELETE /v1/leases/{id}",
        "Lease/KeepAlive" => "POST /v1/leases/{id}",
        "Lease/TimeToLive" => "GET /v1/leases/{id}",
        "Lease/KeyTtl" => "GET /v1/ttl/{key}",
        "Lease/ListTtls" => "GET /v1/ttls",
        "Lease/RenewKey" => "POST /v1/ttl/{key}",
        "Lease/List" => "GET /v1/leases",
        "Cluster/Status" if call.message.has_field_by_name("others") => "GET /v1/cluster",
        "Cluster/Status" => "GET /v1/status",
        "Cluster/Health" => "GET /health",
        "Cluster/Backup" => "GET /v1/backup",
        "Cluster/FinalizeUpgrade" => "POST /v1/upgrade/finalize",
        "Cluster/Snapshot" => "POST /v1/snapshot",
        "Cluster/Verify" => "POST /v1/verify",
        "Cluster/TransferLeadership" => "POST /v1/leader",
        "Cluster/MemberChange" => "POST /v1/members",
        "Cluster/MemberList" => "GET /v1/members",
        "Auth/Show" => "GET /v1/auth",
        "Auth/Change" => "POST /v1/auth",
        "Auth/Login" => "POST /v1/login",
        "Auth/Logout" => "POST /v1/logout",
        "Auth/ChangePassword" => "POST /v1/password",
        "Auth/Providers" => "GET /v1/providers",
        "Auth/SignIn" => "POST /v1/sign-in",
        name => panic!("{name} has no HTTP route"),
    })
}

pub(crate) fn has_json_body(call: &Call) -> bool {
    call.name.starts_with("Import/")
        || matches!(
            call.name,
            "Kv/Txn"
                | "Kv/Apply"
                | "Settings/Describe"
                | "Cluster/MemberChange"
                | "Auth/Change"
                | "Auth/Login"
                | "Auth/ChangePassword"
                | "Auth/SignIn"
        )
}

/// Encodes a request.
pub(crate) fn request(call: &Call, token: Option<&str>) -> Request {
    let mut target = route(call).to_owned();
    let mut query = Vec::new();
    let mut body = Vec::new();
    let mut headers = vec!["Host: 127.0.0.1".to_owned()];
    headers.extend(call.route.is_none().then(|| "Accept: application/json".to_owned()));
    headers.extend(token.map(|token| format!("Authorization: Bearer {token}")));
    headers.extend(call.header.clone());
    let mut document = serde_json::Map::new();
    for (field, value) in call.message.fields() {
        let name = stem(&field);
        let json = to_json(&field, value);
        let raw = match (value, &json) {
            (Value::Bytes(bytes), _) => bytes.to_vec(),
            (Value::EnumNumber(_), Json::String(name)) => name.to_lowercase().into_bytes(),
            (Value::String(text), _) => text.clone().into_bytes(),
            (Value::List(items), _) if let [Value::String(text)] = &items[..] => text.clone().into_bytes(),
            _ => json.to_string().into_bytes(),
        };
        let text = String::from_utf8_lossy(&raw);
        let escaped = percent_encode(&raw, NON_ALPHANUMERIC);
        let placeholder = format!("{{{name}}}");
        match name {
            "request_id" => headers.push(format!("Idempotency-Key: {text}")),
            "position" => headers.push(format!("Last-Event-ID: {text}")),
            _ if has_json_body(call) => drop(document.insert(json_name(&field), json)),
            _ if target.contains(&placeholder) => target = target.replace(&placeholder, &escaped.to_string()),
            "value" => body = raw,
            "from_revision" if call.name == "Kv/Watch" => query.push(format!("from={escaped}")),
            // The HTTP route implies these fields.
            "progress" | "stamped" | "others" => {}
            _ => query.push(format!("{name}={escaped}")),
        }
    }
    if has_json_body(call) {
        body = Json::Object(document).to_string().into_bytes();
    }
    if !query.is_empty() {
        target = format!("{target}?{}", query.join("&"));
    }
    let (method, target) = target.split_once(' ').expect("a method and a path");
    Request::new(method, target).headers(headers).body(body)
}

/// The name of a field, without the suffix `_bytes`.
fn stem(field: &FieldDescriptor) -> &str {
    field.name().strip_suffix("_bytes").filter(|_| field.kind() == Kind::Bytes).unwrap_or(field.name())
}

fn json_name(field: &FieldDescriptor) -> String {
    if field.kind() == Kind::Bytes { format!("{}64", stem(field)) } else { field.name().to_owned() }
}

fn to_json(field: &FieldDescriptor, value: &Value) -> Json {
    match (value, field.kind()) {
        (Value::Bool(flag), _) => (*flag).into(),
        (Value::U32(number), _) => (*number).into(),
        (Value::U64(number), _) => (*number).into(),
        (Value::String(text), _) => text.as_str().into(),
        (Value::Bytes(bytes), _) => STANDARD.encode(bytes).into(),
        (Value::EnumNumber(number), Kind::Enum(of)) => of.get_value(*number).expect("declared").name().into(),
        (Value::List(items), _) => items.iter().map(|item| to_json(field, item)).collect(),
        (Value::Message(message), _) => {
            message.fields().map(|(field, value)| (json_name(&field), to_json(&field, value))).collect()
        }
        _ => panic!("{} has no JSON form", field.full_name()),
    }
}

/// Converts a JSON response. Ignores members that the message does not have.
pub(crate) fn from_json(descriptor: &MessageDescriptor, json: &Json) -> DynamicMessage {
    let mut message = DynamicMessage::new(descriptor.clone());
    for field in descriptor.fields() {
        if let Some(json) = json.get(json_name(&field)) {
            message.set_field(&field, value_from_json(&field.kind(), json));
        }
    }
    message
}

fn value_from_json(kind: &Kind, json: &Json) -> Value {
    match (kind, json) {
        (_, Json::Array(items)) => {
            Value::List(items.iter().map(|item| value_from_json(kind, item)).collect())
        }
        (Kind::Message(descriptor), _) => Value::Message(from_json(descriptor, json)),
        (Kind::Bool, Json::Bool(flag)) => Value::Bool(*flag),
        (Kind::Uint32, Json::Number(number)) => Value::U32(number.to_string().parse().expect("32 bits")),
        (Kind::Uint64, Json::Number(number)) => Value::U64(number.as_u64().expect("unsigned")),
        (Kind::Uint64, Json::String(id)) => Value::U64(id.parse().expect("a decimal id")),
        (Kind::String, Json::String(text)) => Value::String(text.clone()),
        (Kind::Bytes, Json::String(text)) => Value::Bytes(STANDARD.decode(text).expect("base64").into()),
        (Kind::Enum(of), Json::String(name)) => {
            Value::EnumNumber(of.get_value_by_name(name).expect("declared").number())
        }
        _ => panic!("{json} is not a {kind:?}"),
    }
}
