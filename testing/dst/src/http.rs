//! A minimal HTTP client with one connection per request. It uses HTTP/1.0, so a body ends when the connection closes.

use std::collections::BTreeMap;
use std::time::Duration;

use lograft_client::v1;
use lograft_net::Stream;
use serde_json::Value;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::time::timeout;

/// Response timeout: longer than a node waits for a leader.
const TIMEOUT: Duration = Duration::from_secs(6);

/// A response whose status line and headers have been read.
pub(crate) struct Response {
    pub(crate) status: u16,
    /// The headers, by lowercase name.
    pub(crate) headers: BTreeMap<String, String>,
    body: BufReader<Stream>,
}

/// Sends a request such as `GET /v1/status`. Returns `None` if no response arrives.
pub(crate) async fn send(endpoint: &str, request: &str, headers: &[String], body: &str) -> Option<Response> {
    let headers: String = headers.iter().map(|header| format!("{header}\r\n")).collect();
    let text = format!(
        "{request} HTTP/1.0\r\nhost: {endpoint}\r\ncontent-length: {}\r\n{headers}\r\n{body}",
        body.len()
    );
    let mut stream = timeout(
        Duration::from_secs(1),
        lograft_net::connect(endpoint.parse().expect("the endpoint is a valid address")),
    )
    .await
    .ok()?
    .ok()?;
    stream.write_all(text.as_bytes()).await.ok()?;
    let mut response = Response { status: 0, headers: BTreeMap::new(), body: BufReader::new(stream) };
    response.status = response.line().await?.split(' ').nth(1)?.parse().ok()?;
    response.headers = response.fields().await?;
    Some(response)
}

impl Response {
    async fn line(&mut self) -> Option<String> {
        let mut line = String::new();
        timeout(TIMEOUT, self.body.read_line(&mut line)).await.ok()?.ok()?;
        Some(line.strip_suffix('\n')?.trim_end().to_owned())
    }

    /// Reads `name: value` lines up to an empty line: either the headers or one Server-Sent Event.
    pub(crate) async fn fields(&mut self) -> Option<BTreeMap<String, String>> {
        let mut fields = BTreeMap::new();
        while let Some((name, value)) = self.line().await?.split_once(':') {
            fields.insert(name.to_lowercase(), value.trim().to_owned());
        }
        Some(fields)
    }

    /// Parses a header as a number, which may be quoted.
    pub(crate) fn number(&self, name: &str) -> Option<u64> {
        self.headers.get(name)?.trim_matches('"').parse().ok()
    }

    pub(crate) fn is_not_applied(&self) -> bool {
        self.headers.get(lograft_client::OUTCOME).is_some_and(|outcome| outcome == "not-applied")
    }

    /// Reads a body in Prometheus's text format up to the metric `name`, and returns its value.
    pub(crate) async fn sample(&mut self, name: &str) -> Option<f64> {
        loop {
            if let Some(value) = self.line().await?.strip_prefix(name) {
                return value.trim().parse().ok();
            }
        }
    }

    /// Reads the body as JSON; `None` if it is truncated.
    pub(crate) async fn json(&mut self) -> Option<Value> {
        let mut body = Vec::new();
        timeout(TIMEOUT, self.body.read_to_end(&mut body)).await.ok()?.ok()?;
        serde_json::from_slice(&body).ok()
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
