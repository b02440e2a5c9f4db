//! Generates the table in `docs/reference/metrics.md` from a scrape of a running leader.

use std::collections::BTreeSet;

use lograft_fuzz_helpers::reference;
use lograft_harness::http::Request;
use lograft_harness::in_process::Cluster;
use lograft_harness::{TIMEOUT, pause};
use lograft_types::token;
use serde_json::json;
use tokio::time::Instant;

/// A metric with labels is exported only while it has a series. The test must create one for each such metric.
const CONDITIONAL: [&str; 5] = [
    "lograft_disk_free_bytes",
    "lograft_member_lag_entries",
    "lograft_peer_round_trip_seconds",
    "lograft_rate_limit",
    "lograft_role_quota",
];

/// Formats one metric of the Prometheus text format, from just after `# HELP `, as a table row.
pub(crate) fn row(family: &str) -> String {
    let mut lines = family.lines();
    let (name, help) = lines.next().and_then(|line| line.split_once(' ')).expect("a name and help text");
    let (_, kind) = lines.next().and_then(|line| line.rsplit_once(' ')).expect("a TYPE line");
    let pairs = lines.filter_map(|sample| sample.split_once('{')).flat_map(|(_, pairs)| pairs.split(','));
    let labels: BTreeSet<_> = pairs.filter_map(|pair| Some(pair.split_once('=')?.0)).collect();
    let labels: Vec<_> = labels.into_iter().filter(|label| *label != "le").collect();
    let labels = if labels.is_empty() { String::new() } else { format!("{{{}}}", labels.join(",")) };
    format!("| `{name}{labels}` | {kind} | {help} |\n")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_reference_lists_every_metric() {
    let cluster = Cluster::three().await;
    let leader = &cluster.nodes[cluster.leader().await];
    // Quotas are exported only while auth is enabled.
    let token = token::new();
    let headers = [format!("authorization: Bearer {token}")];
    for change in [
        json!({"set_role": {"name": "admin", "operator": true, "quota": {"leases": 1}}}),
        json!({"set_user": {"name": "ann", "roles": ["admin"]}}),
        json!({"add_token": {"user": "ann", "sha256": token::digest(&token).expect("the token is valid")}}),
        json!({"set_rate_limit": {"user": "ann", "requests_per_s": 1}}),
        json!({"enabled": true}),
    ] {
        let request = Request::new("POST", "/v1/auth").headers(&headers).body(change.to_string());
        let (status, body) = request.fetch(leader.client_port).await;
        assert_eq!(status, 200, "{change}: {body}");
    }
    // Try each node in turn, because leadership may have moved.
    let begun = Instant::now();
    let mut nodes = cluster.nodes.iter().cycle();
    let metrics = loop {
        let node = nodes.next().expect("the cycle never ends");
        let (_, metrics) = Request::new("GET", "/metrics").headers(&headers).fetch(node.client_port).await;
        if CONDITIONAL.iter().all(|name| metrics.contains(name)) {
            break metrics;
        }
        assert!(begun.elapsed() < TIMEOUT, "one of {CONDITIONAL:?} is missing:\n{metrics}");
        pause().await;
    };
    let rows: String = metrics.split("# HELP ").skip(1).map(row).collect();
    reference::check(
        "metrics.md",
        "metrics",
        &format!("| Metric | Type | Description |\n|---|---|---|\n{rows}"),
    );
}
