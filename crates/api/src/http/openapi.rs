//! The OpenAPI 3.1 description at `/v1/openapi.json`, generated from [`ROUTES`] and the proto descriptors.
//!
//! It leaves out etcd's JSON gateway, which etcd's own description covers, and HEAD requests.

mod parameters;
mod schemas;

use std::collections::BTreeMap;
use std::sync::LazyLock;

use axum::http::StatusCode;
use axum::http::request::Parts;
use bytes::Bytes;
use lograft_proto::{CLUSTER_ID, FOUND_MOD_REVISION, OUTCOME};
use lograft_service::{Error, Reason};
use serde_json::{Map, Value, json};

use super::body::BodyLimit;
use super::operations::Reply;
use super::query::Query;
use super::respond::{self, EVENT_STREAM};
use super::{HandlerResult, ROUTES, Route, keys};
use crate::call::{Audience, Call};
use schemas::Schemas;

const JSON: &str = "application/json";

const DESCRIPTION: &str = "The HTTP API of Lograft, a replicated key-value store. Every node accepts every request. \
    Unknown or repeated parameters and JSON fields are errors. Responses may gain fields. Every GET also supports \
    HEAD, except watches and backups. In JSON, a field `NAME_bytes` of the proto files is `NAME64`.";

/// Returns the description. It is the same on every node, and reveals no data.
pub(super) async fn get(_: Call, _: Parts, _: Query, _: Bytes) -> HandlerResult {
    static TEXT: LazyLock<String> = LazyLock::new(|| format!("{}\n", document()));
    Ok(respond::with_type(StatusCode::OK, JSON, TEXT.as_str().into()))
}

fn document() -> Value {
    let mut schemas = Schemas::new();
    let errors = errors(&mut schemas);
    let mut paths = json!({});
    // The routes for the empty key only report that it is invalid.
    for route in ROUTES.iter().filter(|route| route.path != keys::PREFIX) {
        paths[route.path.replace("{*", "{")][route.method.as_str().to_lowercase()] =
            operation(route, &errors, &mut schemas);
    }
    json!({
        "openapi": "3.1.0",
        "info": { "title": "Lograft", "version": "v1", "description": DESCRIPTION },
        // Relative to this document, so that it also holds under a proxy's sub-path.
        "servers": [{ "url": ".." }],
        // The empty alternative applies while auth is disabled, and to clients with a certificate.
        "security": [{ "bearer": [] }, {}],
        "paths": paths,
        "components": {
            "schemas": schemas.into_components(),
            "responses": errors,
            "securitySchemes": {
                "bearer": {
                    "type": "http",
                    "scheme": "bearer",
                    "description": "A token from `lograft token new`. Accepted only over TLS or loopback.",
                },
            },
        },
    })
}

fn operation(route: &Route, errors: &Map<String, Value>, schemas: &mut Schemas) -> Value {
    let mut operation = json!({
        "operationId": route.operation.id,
        "summary": route.operation.summary,
        "parameters": parameters::describe(route, schemas),
        "responses": responses(route, errors, schemas),
    });
    match route.audience {
        Audience::Public => operation["security"] = json!([]),
        // A probe needs authentication for `verbose`.
        Audience::Users | Audience::Observers | Audience::Probes => {}
    }
    match route.body {
        BodyLimit::Empty => {
            let comment = schemas.message_comment(route.operation.request);
            if !comment.is_empty() {
                operation["description"] = comment.into();
            }
        }
        BodyLimit::Value | BodyLimit::Bytes(_) => {
            operation["requestBody"] = json!({ "content": { "application/octet-stream": binary() } });
        }
        BodyLimit::Request | BodyLimit::Document => {
            let schema = schemas.request(route.operation.request);
            operation["requestBody"] = json!({ "required": true, "content": { JSON: { "schema": schema } } });
        }
    }
    operation
}

fn responses(route: &Route, errors: &Map<String, Value>, schemas: &mut Schemas) -> Value {
    let reference = |status| json!({ "$ref": format!("#/components/responses/{status}") });
    let mut responses: Value = errors.keys().map(|status| (status, reference(status))).collect();
    let text = json!({ "schema": { "type": "string" } });
    let content = match route.operation.reply {
        Reply::Json(name) => json!({ JSON: { "schema": schemas.response(name) } }),
        Reply::Events(name) => {
            schemas.response(name);
            let description = format!(
                "Server-Sent Events. The data of an event is a `{name}`, or an `Error` if its type is `error`."
            );
            responses["200"] = json!({ "description": description, "content": { EVENT_STREAM: text } });
            return responses;
        }
        Reply::Value => {
            responses["304"] = json!({ "description": "`If-None-Match` matches.", "headers": key_headers() });
            let document = json!({ "schema": schemas.response("GetResponse") });
            json!({ "text/plain": text, "application/octet-stream": binary(), JSON: document })
        }
        Reply::Backup => json!({ "application/x-ndjson": binary() }),
        Reply::Text => json!({ "text/plain": text }),
        Reply::Probe => {
            let content = json!({ "text/plain": text, JSON: { "schema": schemas.response("Error") } });
            responses["503"] = json!({ "description": "The check failed.", "content": content });
            json!({ "text/plain": text })
        }
        Reply::Health => {
            let health = schemas.response("Health");
            let error = schemas.response("Error");
            let content = json!({ JSON: { "schema": { "anyOf": [health, error] } } });
            responses["503"] = json!({ "description": "The check failed.", "content": content });
            json!({ JSON: { "schema": health } })
        }
        Reply::Console => json!({ "text/html": text, "text/css": text, "text/javascript": text }),
        Reply::Redirect => {
            let headers = json!({ "Location": header("The web console.", "string") });
            responses["308"] = json!({ "description": "Permanent redirect.", "headers": headers });
            return responses;
        }
    };
    responses["200"] = json!({ "description": "Success.", "content": content });
    if route.operation.reply == Reply::Value {
        responses["200"]["description"] = "The raw value, or JSON if `Accept` lists application/json.".into();
        responses["200"]["headers"] = key_headers();
    } else if route.body == BodyLimit::Value {
        responses["200"]["headers"] = json!({ "ETag": etag() });
    }
    responses
}

/// The error responses, by status.
fn errors(schemas: &mut Schemas) -> Map<String, Value> {
    let mut reasons = BTreeMap::from([(
        StatusCode::PAYLOAD_TOO_LARGE,
        vec![Reason::ValueTooLarge, Reason::RequestTooLarge],
    )]);
    for &reason in Reason::ALL {
        // The status of a write may differ from that of a read.
        for error in [Error::new(reason, ""), Error::rejected(reason, "")] {
            let reasons = reasons.entry(respond::http_status(&error)).or_default();
            if !reasons.contains(&reason) {
                reasons.push(reason);
            }
        }
    }
    let describe = |(status, reasons): (StatusCode, Vec<Reason>)| {
        let reasons: Vec<_> = reasons.into_iter().map(Reason::as_str).collect();
        let outcome = "For a write: `not-applied`, or `unknown` if it may have been applied.";
        let mut headers = json!({ OUTCOME: header(outcome, "string") });
        if status == StatusCode::PRECONDITION_FAILED {
            headers[FOUND_MOD_REVISION] =
                header("The key's mod_revision; 0 if there is no such key.", "integer");
            headers["ETag"] = etag();
        } else if status == StatusCode::SERVICE_UNAVAILABLE {
            headers[CLUSTER_ID] = header("With WRONG_CLUSTER: the id of this node's cluster.", "string");
        }
        let response = json!({
            "description": format!("An error. Reasons: {}.", reasons.join(", ")),
            "headers": headers,
            "content": { JSON: { "schema": schemas.response("Error") } },
        });
        (status.as_str().to_owned(), response)
    };
    reasons.into_iter().map(describe).collect()
}

fn key_headers() -> Value {
    json!({
        "ETag": etag(),
        "lograft-create-revision": header("The revision at which the key was created.", "integer"),
        "lograft-mod-revision": header("The revision of the last Set of the key.", "integer"),
        "lograft-version": header("The number of Sets since the key was created.", "integer"),
        "lograft-revision": header("The store's current revision.", "integer"),
        "lograft-term": header("The responding node's Raft term.", "integer"),
        "lograft-node-id": header("The id of the responding node.", "string"),
        CLUSTER_ID: header("The id of the cluster.", "string"),
    })
}

fn etag() -> Value {
    header("The key's mod_revision in quotes.", "string")
}

fn header(description: &str, kind: &str) -> Value {
    json!({ "description": description, "schema": { "type": kind } })
}

fn binary() -> Value {
    json!({ "schema": { "type": "string", "format": "binary" } })
}
