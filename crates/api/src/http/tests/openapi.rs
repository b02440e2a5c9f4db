//! The OpenAPI description. `tests/python/http_api` also tests it with generated requests.

use std::collections::BTreeSet;

use super::*;
use crate::http::ROUTES;

fn resolve<'a>(document: &'a Value, item: &'a Value) -> &'a Value {
    let Some(target) = item["$ref"].as_str() else { return item };
    document.pointer(&target[1..]).unwrap_or_else(|| panic!("{target} is not defined"))
}

/// Asserts that `value` has the type and the required fields of `schema`, and no other fields.
fn assert_conforms(document: &Value, schema: &Value, value: &Value) {
    let schema = resolve(document, schema);
    match (schema["type"].as_str().unwrap(), value) {
        ("object", Value::Object(fields)) => {
            for name in schema["required"].as_array().into_iter().flatten() {
                assert!(fields.contains_key(name.as_str().unwrap()), "{value} lacks {name}");
            }
            for (name, field) in fields {
                let described = schema["properties"].get(name).or(schema.get("additionalProperties"));
                assert_conforms(
                    document,
                    described.unwrap_or_else(|| panic!("{name} is not described")),
                    field,
                );
            }
        }
        ("array", Value::Array(items)) => {
            items.iter().for_each(|item| assert_conforms(document, &schema["items"], item));
        }
        ("string", Value::String(_)) | ("integer", Value::Number(_)) | ("boolean", Value::Bool(_)) => {}
        (kind, _) => panic!("{value} is not of type {kind}"),
    }
}

#[tokio::test]
async fn every_route_and_parameter_is_described() {
    let document = Edge::new().get("/v1/openapi.json").await.json();
    let mut ids = BTreeSet::new();
    for route in ROUTES.iter().filter(|route| route.path != "/v1/kv/") {
        let operation =
            &document["paths"][route.path.replace("{*", "{")][route.method.as_str().to_lowercase()];
        let id = operation["operationId"].as_str().unwrap_or_else(|| panic!("{} is missing", route.path));
        assert!(ids.insert(id), "two routes are called {id}");
        let parameters = operation["parameters"].as_array().unwrap();
        assert!(parameters.iter().all(|parameter| parameter["description"] != ""), "{id}");
        let query = parameters.iter().filter(|parameter| parameter["in"] == "query");
        let query: Vec<_> = query.map(|parameter| parameter["name"].as_str().unwrap()).collect();
        assert_eq!(query, route.operation.parameters);
    }
}

#[tokio::test]
async fn responses_have_the_described_fields_and_headers() {
    let edge = Edge::new();
    let document = edge.get("/v1/openapi.json").await.json();
    let txn = r#"{"success":[{"set":{"key64":"/w==","value64":"/w=="}},{"list":{}},{"txn":{}}]}"#;
    for (method, path, target, body) in [
        ("POST", "/v1/leases", "/v1/leases?ttl_ms=5000&id=7", ""),
        ("PUT", "/v1/kv/{key}", "/v1/kv/k?lease=7", "v"),
        ("PUT", "/v1/kv/{key}", "/v1/kv/k?if_mod_revision=0", "v"),
        ("GET", "/v1/kv/{key}", "/v1/kv/k", ""),
        ("POST", "/v1/txn", "/v1/txn", txn),
        ("GET", "/v1/kv", "/v1/kv?keys_only", ""),
        ("GET", "/v1/leases/{id}", "/v1/leases/7?keys", ""),
        ("GET", "/v1/history", "/v1/history?values", ""),
        ("GET", "/v1/tree", "/v1/tree", ""),
        ("GET", "/v1/search", "/v1/search?limit=1", ""),
        ("POST", "/v1/logout", "/v1/logout", ""),
        ("GET", "/v1/whoami", "/v1/whoami", ""),
        ("GET", "/v1/usage", "/v1/usage", ""),
        ("GET", "/v1/top", "/v1/top", ""),
        ("GET", "/v1/samples", "/v1/samples", ""),
        ("GET", "/v1/status", "/v1/status", ""),
        ("GET", "/v1/cluster", "/v1/cluster", ""),
        ("GET", "/version", "/version", ""),
        ("GET", "/health", "/health?serializable", ""),
    ] {
        let answer = edge.with(method, target, &[("accept", "application/json")], body).await;
        let responses = &document["paths"][path][method.to_lowercase()]["responses"];
        let response = resolve(&document, &responses[answer.status().to_string()]);
        assert_conforms(&document, &response["content"]["application/json"]["schema"], &answer.json());
        for name in answer.response.headers().keys().filter(|name| name.as_str().starts_with("lograft-")) {
            assert!(response["headers"].get(name.as_str()).is_some(), "{method} {target}: {name}");
        }
    }
}

#[tokio::test]
async fn request_bodies_list_the_fields_that_the_parser_accepts() {
    let document = Edge::new().get("/v1/openapi.json").await.json();
    let schemas = &document["components"]["schemas"];
    let set = schemas["SetRequest"]["properties"].as_object().unwrap();
    let error = lograft_proto::json::parse_txn(r#"{"success":[{"set":{"?":1}}]}"#).unwrap_err();
    let accepted: BTreeSet<_> = error.split('`').skip(3).step_by(2).collect();
    assert_eq!(set.keys().map(String::as_str).collect::<BTreeSet<_>>(), accepted);
    assert_eq!(set["prev_kv"]["description"], "Return the previous key-value pair.");
    assert_eq!(schemas["AddMemberInput"]["required"], json!(["name", "peer_urls"]));
}

#[tokio::test]
async fn links_are_relative_so_that_a_proxy_can_add_a_sub_path() {
    let edge = Edge::new();
    assert_eq!(edge.get("/v1/openapi.json").await.json()["servers"], json!([{ "url": ".." }]));
    for path in ["/", "/ui"] {
        assert_eq!(edge.get(path).await.header("location"), "ui/");
    }
    assert!(!edge.get("/ui/?from=bookmark").await.body.contains("=\"/"));
}
