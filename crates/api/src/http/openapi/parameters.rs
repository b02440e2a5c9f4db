//! The parameters of an operation. A query parameter takes its type and description from the request's proto field.

use lograft_proto::CLUSTER_ID;
use prost_reflect::{FieldDescriptor, Kind as FieldKind};
use serde_json::{Value, json};

use super::schemas::{Schemas, field_comment, id, is_id, unsigned};
use crate::http::operations::{Operation, Reply};
use crate::http::{Kind, Route};

/// Describes the path, query and header parameters of a route.
pub(super) fn describe(route: &Route, schemas: &Schemas) -> Vec<Value> {
    let operation = route.operation;
    let path = route.path.split_once("{*").map(|(_, name)| {
        let name = name.trim_end_matches('}');
        let (schema, description) = match name {
            "key" => (non_empty(), "The key, percent-encoded. Slashes may be left as they are."),
            "id" => (id(), "The lease id."),
            "check" => (non_empty(), "The name of the check, such as `serializable_read`."),
            "file" => (non_empty(), "The file name."),
            _ => panic!("path parameter {name} has no description"),
        };
        json!({ "name": name, "in": "path", "required": true, "schema": schema, "description": description })
    });
    let query = operation.parameters.iter().map(|name| {
        let (schema, description) = query(operation, name, schemas);
        let required = operation.required.contains(name);
        let mut parameter =
            json!({ "name": name, "in": "query", "required": required, "schema": schema, "description": description });
        if schema["type"] == "boolean" {
            // A flag without a value is true.
            parameter["allowEmptyValue"] = true.into();
        }
        parameter
    });
    let headers = headers(route).into_iter().map(|(name, schema, description)| {
        json!({ "name": name, "in": "header", "schema": schema, "description": description })
    });
    path.into_iter().chain(query).chain(headers).collect()
}

/// The schema and description of a query parameter.
fn query(operation: &Operation, name: &str, schemas: &Schemas) -> (Value, String) {
    let field = |name| schemas.field(operation.request, name);
    let (schema, description) = match (name, field(if name == "from" { "from_revision" } else { name })) {
        (_, Some(field)) => {
            let comment = field_comment(&field);
            return (
                field_schema(&field),
                if comment.is_empty() { common(name).to_owned() } else { comment },
            );
        }
        ("since", None) => (non_empty(), "Like `since_ms`, as a duration such as `90s`, `10m` or `2h`."),
        ("ttl", None) => (non_empty(), "Like `ttl_ms`, as a duration such as `90s`, `10m` or `2h`."),
        ("serializable", None) => (json!({ "type": "boolean" }), "For /health: check only what /livez does."),
        ("verbose", None) => (json!({ "type": "boolean" }), "For /readyz: list each check."),
        ("exclude", None) => (
            json!({ "type": "array", "items": { "type": "string" } }),
            "The checks to skip: `linearizable_read` for /readyz, `NOSPACE` for /health.",
        ),
        (_, None) => panic!("parameter {name} of {} has no description", operation.id),
    };
    (schema, description.to_owned())
}

fn field_schema(field: &FieldDescriptor) -> Value {
    match field.kind() {
        FieldKind::Bool => json!({ "type": "boolean" }),
        FieldKind::Enum(values) => {
            let names: Vec<_> = values.values().map(|value| value.name().to_lowercase()).collect();
            json!({ "type": "string", "enum": names })
        }
        // A list of leases starts after an id.
        FieldKind::Uint64 if is_id(field) || field.name() == "start_after" => id(),
        FieldKind::Uint32 | FieldKind::Uint64 => unsigned(u64::MAX),
        FieldKind::String if matches!(field.name(), "key" | "start" | "end") => non_empty(),
        FieldKind::String if field.full_name() == "lograft.v1.UndoRequest.prefix" => non_empty(),
        FieldKind::String | FieldKind::Bytes => json!({ "type": "string" }),
        kind => panic!("{} cannot be a parameter: it is {kind:?}", field.full_name()),
    }
}

/// The description of a field that the proto documents with its message, or with a neighboring field.
fn common(name: &str) -> &'static str {
    match name {
        "key" => "Select only this key.",
        "prefix" => "Select the keys with this prefix.",
        "start" => "The start of the key range, inclusive.",
        "end" => "The end of the key range, exclusive.",
        "sort" => "The field to sort by.",
        "max_mod_revision" | "max_create_revision" => "An inclusive upper bound; 0 means unbounded.",
        "issued_revision" => {
            "A revision that the client had seen when it first sent the write. A retry whose `Idempotency-Key` may \
             have expired is then rejected."
        }
        _ => panic!("parameter {name} has no description: add a comment to its field"),
    }
}

/// The name, schema and description of each request header.
fn headers(route: &Route) -> Vec<(&'static str, Value, &'static str)> {
    let text = || json!({ "type": "string" });
    let mut headers = vec![(CLUSTER_ID, id(), "Reject the request unless the node belongs to this cluster.")];
    if matches!(route.kind, Kind::Idempotent | Kind::Conditional) {
        headers.push((
            "Idempotency-Key",
            non_empty(),
            "A unique id of this write, which makes retries safe.",
        ));
    }
    if route.kind == Kind::Conditional {
        let tag = json!({ "type": "string", "pattern": r#"^(\*|(W/)?"[1-9][0-9]*")$"# });
        headers.push(("If-Match", tag, "Write only if the key has this ETag, or with `*`, if it exists."));
        let any = json!({ "type": "string", "enum": ["*"] });
        headers.push(("If-None-Match", any, "Write only if the key does not exist."));
    }
    if route.operation.reply == Reply::Value {
        headers.push(("If-Match", text(), "Return 412 unless the key has one of these ETags."));
        headers.push(("If-None-Match", text(), "Return 304 if the key has one of these ETags."));
    }
    if route.operation.reply == Reply::Events("WatchResponse") {
        headers.push(("Last-Event-ID", non_empty(), "Resume after the event with this id, on any node."));
    }
    headers
}

fn non_empty() -> Value {
    json!({ "type": "string", "minLength": 1 })
}
