//! Every HTTP method through every node.

use lograft_harness::in_process::{Cluster, Node};
use serde_json::Value;

async fn json(node: &Node, path: &str) -> Value {
    let (status, body) = node.http("GET", path, "").await;
    assert_eq!(status, 200, "{path}: {body}");
    serde_json::from_str(&body).expect("JSON")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_http_method_works_through_every_node() {
    let cluster = Cluster::three().await;
    for (index, node) in cluster.nodes.iter().enumerate() {
        let other = &cluster.nodes[(index + 1) % 3];
        let path = format!("/v1/kv/a%2F{index}%20%25");
        assert_eq!(node.http("PUT", &path, "hällo").await.0, 200);
        assert_eq!(other.http("GET", &path, "").await, (200, "hällo".to_owned()));
        let key = format!("a/{index} %");
        assert_eq!(other.get(&key).await.expect("get").expect("the same key"), "hällo");

        let (status, body) = other.http("PUT", &format!("{path}?if_mod_revision=0"), "again").await;
        assert_eq!(status, 412, "{body}");
        let listed = json(node, "/v1/kv?prefix=a%2F&limit=10").await;
        assert_eq!(listed["kvs"][0]["key"], key.as_str(), "{listed}");
        assert_eq!(node.http("DELETE", &path, "").await.0, 200);
        let (status, body) = other.http("GET", &format!("{path}?serializable=false"), "").await;
        let error: Value = serde_json::from_str(&body).expect("JSON");
        assert!(status == 404 && error["code"].is_string() && error["message"].is_string(), "{body}");

        let status = json(node, "/v1/status").await;
        assert_eq!(status["name"], format!("n{}", index + 1), "{status}");
        for probe in ["/livez", "/readyz", "/health", "/version"] {
            assert_eq!(node.http("GET", probe, "").await.0, 200, "{probe}");
        }
        let (status, body) = node.http("GET", "/v1/kv?limit=1001", "").await;
        assert!(status == 400 && body.contains("1001") && body.contains("1000"), "{body}");
    }
}
