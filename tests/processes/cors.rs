//! `lograft serve --cors`: requests from the web pages of other origins.

use lograft_harness::http::Request;
use lograft_harness::process::Cluster;

const PAGE: [&str; 2] = ["origin: https://app.example", "sec-fetch-site: cross-site"];
const OTHER_PAGE: [&str; 2] = ["origin: https://other.example", "sec-fetch-site: cross-site"];
const ALLOW_ORIGIN: &str = "access-control-allow-origin";

async fn start(origins: &str) -> Cluster {
    let mut cluster = Cluster::new(1);
    cluster.nodes[0].add_flags(&[("cors", origins)]);
    cluster.nodes[0].start();
    cluster.ready().await;
    cluster
}

fn requests() -> [Request; 5] {
    [
        Request::new("OPTIONS", "/v1/kv/k"),
        Request::new("PUT", "/v1/kv/k").body("v"),
        Request::new("GET", "/v1/kv/k"),
        Request::new("GET", "/v1/watch?key=k"),
        Request::new("POST", "/v3/kv/range").body(r#"{"key":"aw=="}"#),
    ]
}

#[tokio::test]
async fn only_a_listed_origin_may_call_the_http_apis() {
    let cluster = start("http://localhost:3000, app://., HTTPS://App.example:443/").await;
    let port = cluster.nodes[0].client_port;
    for request in requests() {
        let response = request.headers(PAGE).send(port).await;
        assert_eq!(response.status, 200);
        assert_eq!(response.headers[ALLOW_ORIGIN], "https://app.example");
        assert_eq!(response.headers["access-control-expose-headers"], "*");
        assert!(!response.headers.contains_key("access-control-allow-credentials"));
    }
    for request in requests() {
        let response = request.headers(OTHER_PAGE).send(port).await;
        assert!(
            response.status != 200 && !response.headers.contains_key(ALLOW_ORIGIN),
            "{}",
            response.status
        );
    }

    let call = Request::new("OPTIONS", "/lograft.v1.Kv/Set").headers(PAGE).send(port).await;
    assert!(!call.headers.contains_key(ALLOW_ORIGIN));
}

#[tokio::test]
async fn an_allowed_page_still_needs_a_token_and_can_read_the_refusal() {
    let cluster = start("*").await;
    cluster.nodes[0].eventually_logs("--cors '*': authentication is disabled").await;
    cluster.enable_auth().await;
    let port = cluster.nodes[0].client_port;
    assert_eq!(Request::new("OPTIONS", "/v1/kv").headers(PAGE).send(port).await.status, 200);

    let refused = Request::new("GET", "/v1/kv").headers(PAGE).send(port).await;
    assert_eq!(refused.status, 401);
    assert_eq!(refused.headers[ALLOW_ORIGIN], "*");

    let token = format!("authorization: Bearer {}", cluster.root_token);
    assert_eq!(Request::new("GET", "/v1/kv").headers(PAGE).headers([token]).send(port).await.status, 200);
}
