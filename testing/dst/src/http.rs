//! A client of HTTP as plain as curl: a connection for each request. It speaks HTTP/1.0, so a body ends with its connection.

use std::collections::BTreeMap;
use std::time::Duration;

use lograft::client::v1;
use lograft::net::{self, Stream};
use serde_json::Value;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::time::timeout;

/// How long it waits for a node: longer than the node waits for a leader.
const TIMEOUT: Duration = Duration::from_secs(6);

/// A response whose head has arrived.
pub(crate) struct Response {
    pub(crate) status: u16,
    /// By their names in lower case.
    pub(crate) headers: BTreeMap<String, String>,
    body: BufReader<Stream>,
}

/// Sends a request such as `GET /v1/status`. `None`: no response has come.
pub(crate) async fn send(endpoint: &str, request: &str, headers: &[String], body: &str) -> Option<Response> {
    let headers: String = headers.iter().map(|header| format!("{header}\r\n")).collect();
    let text = format!(
        "{request} HTTP/1.0\r\nhost: {endpoint}\r\ncontent-length: {}\r\n{headers}\r\n{body}",
        body.len()
    );
    let mut stream =
        timeout(Duration::from_secs(1), net::connect(endpoint.parse().expect("it is an address")))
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

    /// The next lines up to an empty one, by their names: headers, or a Server-Sent Event.
    pub(crate) async fn fields(&mut self) -> Option<BTreeMap<String, String>> {
        let mut fields = BTreeMap::new();
        while let Some((name, value)) = self.line().await?.split_once(':') {
            fields.insert(name.to_lowercase(), value.trim().to_owned());
        }
        Some(fields)
    }

    /// The number in a header, which may be in quotes.
    pub(crate) fn number(&self, name: &str) -> Option<u64> {
        self.headers.get(name)?.trim_matches('"').parse().ok()
    }

    pub(crate) fn is_not_applied(&self) -> bool {
        self.headers.get(lograft::client::OUTCOME).is_some_and(|outcome| outcome == "not-applied")
    }

    /// The body; `None` if it broke off.
    pub(crate) async fn json(&mut self) -> Option<Value> {
        let mut body = Vec::new();
        timeout(TIMEOUT, self.body.read_to_end(&mut body)).await.ok()?.ok()?;
        serde_json::from_slice(&body).ok()
    }
}

/// A key of a document, if there is one at this place.
pub(crate) fn key_value(kv: &Value) -> Option<v1::KeyValue> {
    let number = |name: &str| kv[name].as_u64().unwrap_or(0);
    Some(v1::KeyValue {
        key: kv["key"].as_str()?.to_owned(),
        value: kv["value"].as_str().unwrap_or_default().to_owned(),
        create_revision: number("create_revision"),
        mod_revision: number("mod_revision"),
        version: number("version"),
        lease: kv["lease"].as_str().map_or(0, |id| id.parse().expect("it is an id")),
        ..Default::default()
    })
}

/// Those of a list.
pub(crate) fn key_values(kvs: &Value) -> Vec<v1::KeyValue> {
    kvs.as_array().into_iter().flatten().filter_map(key_value).collect()
}
