//! HTTP over the simulated network, with one connection per request.

use std::io;
use std::time::Duration;

use lograft_client::v1;
pub(crate) use lograft_harness::http::Response;
use lograft_harness::http::{Connection, Request};
use serde_json::Value;
use tokio::time::timeout;

/// Response timeout: longer than a node waits for a leader.
const TIMEOUT: Duration = Duration::from_secs(6);

/// Sends a request such as `GET /v1/status`. Returns `None` if no response arrives.
pub(crate) async fn send(endpoint: &str, request: &str, headers: &[String], body: &str) -> Option<Response> {
    let (method, target) = request.split_once(' ').expect("a method and a target");
    let request =
        Request::new(method, target).headers([format!("host: {endpoint}")]).headers(headers).body(body);
    let address = endpoint.parse().expect("the endpoint is a valid address");
    let stream = timeout(Duration::from_secs(1), lograft_net::connect(address)).await.ok()?.ok()?;
    receive(Connection::over(stream).await.send(request)).await
}

/// Waits for a part of a response. Returns `None` if the connection breaks or stalls.
pub(crate) async fn receive<T>(part: impl Future<Output = io::Result<T>>) -> Option<T> {
    timeout(TIMEOUT, part).await.ok()?.ok()
}

/// Reads a body in Prometheus's text format up to the metric `name`, and returns its value.
pub(crate) async fn sample(metrics: &mut Response, name: &str) -> Option<f64> {
    loop {
        if let Some(value) = receive(metrics.line()).await?.strip_prefix(name) {
            return value.trim().parse().ok();
        }
    }
}

/// Parses a JSON key-value pair; `None` if it is absent.
pub(crate) fn key_value(kv: &Value) -> Option<v1::KeyValue> {
    let number = |name: &str| kv[name].as_u64().unwrap_or(0);
    Some(v1::KeyValue {
        key: kv["key"].as_str()?.to_owned(),
        value: kv["value"].as_str().unwrap_or_default().to_owned(),
        create_revision: number("create_revision"),
        mod_revision: number("mod_revision"),
        version: number("version"),
        lease: kv["lease"].as_str().map_or(0, |id| id.parse().expect("the lease id is a number")),
        ..Default::default()
    })
}

/// Parses a JSON array of key-value pairs.
pub(crate) fn key_values(kvs: &Value) -> Vec<v1::KeyValue> {
    kvs.as_array().into_iter().flatten().filter_map(key_value).collect()
}
