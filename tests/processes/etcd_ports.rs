//! Where a node that is started as etcd listens, and what it serves there.

use lograft_client::{Options, RawClient, TlsFiles};
use lograft_harness::http::{Connection, Request};
use lograft_harness::process::Cluster;
use lograft_harness::{free_row, set_request};
use tokio::net::{TcpListener, TcpStream, UnixStream};

/// Starts a node. In a value, `PORT` stands for its client port.
async fn start(flags: &[(&str, &str)]) -> Cluster {
    let mut cluster = Cluster::new(1);
    let node = &mut cluster.nodes[0];
    for &(name, value) in flags {
        let value = value.replace("PORT", &node.client_port.to_string());
        node.add_flags(&[(name, value.as_str())]);
    }
    node.start_as_etcd();
    cluster.ready().await;
    cluster
}

fn range() -> Request {
    Request::new("POST", "/v3/kv/range").body(r#"{"key":"aw=="}"#)
}

#[tokio::test]
async fn an_http_url_serves_keys_only_with_the_gateway_and_never_grpc() {
    for (gateway, expected) in [("true", 200), ("false", 404)] {
        let port = free_row(1);
        let url = format!("http://127.0.0.1:{port}");
        let cluster = start(&[("listen-client-http-urls", &url), ("enable-grpc-gateway", gateway)]).await;
        for request in [range(), Request::new("GET", "/v1/kv"), Request::new("GET", "/ui/")] {
            assert_eq!(request.send(port).await.status, expected);
        }
        for path in ["/health", "/version", "/metrics"] {
            assert_eq!(Request::new("GET", path).fetch(port).await.0, 200, "{path}");
        }
        let call = Request::new("POST", "/etcdserverpb.KV/Range").headers(["content-type: application/grpc"]);
        assert_eq!(call.send(port).await.number("grpc-status"), Some(tonic::Code::Unimplemented as u64));
        assert_eq!(range().send(cluster.nodes[0].client_port).await.status, 404);
    }
}

#[tokio::test]
async fn only_listed_hosts_and_origins_are_served() {
    let cluster = start(&[("host-whitelist", "localhost"), ("cors", "http://app.example:80")]).await;
    let port = cluster.nodes[0].client_port;
    for request in [range(), Request::new("GET", "/v1/kv")] {
        assert_eq!(request.headers(["host: 127.0.0.1"]).send(port).await.status, 403);
    }
    let page = ["origin: http://app.example:80", "sec-fetch-site: cross-site"];
    for request in [Request::new("OPTIONS", "/v3/kv/range"), range()] {
        let response = request.headers(page).send(port).await;
        assert_eq!(response.status, 200);
        assert_eq!(response.headers["access-control-allow-origin"], "http://app.example:80");
    }
    assert_eq!(Request::new("GET", "/v1/kv").headers(page).send(port).await.status, 403);
    assert_eq!(range().headers(["origin: http://other.example"]).send(port).await.status, 403);
}

#[tokio::test]
async fn a_wildcard_address_includes_ipv6() {
    let cluster = start(&[("listen-client-urls", "http://0.0.0.0:PORT")]).await;
    let has_ipv6 = TcpListener::bind("[::1]:0").await.is_ok();
    assert_eq!(TcpStream::connect(("::1", cluster.nodes[0].client_port)).await.is_ok(), has_ipv6);
}

#[tokio::test]
async fn a_port_or_unix_socket_may_be_listed_with_and_without_tls() {
    let dir = tempfile::tempdir().unwrap();
    let [cert, key, socket] =
        ["cert", "key", "socket"].map(|name| dir.path().join(name).display().to_string());
    let made = rcgen::generate_simple_self_signed(["127.0.0.1".to_owned()]).unwrap();
    std::fs::write(&cert, made.cert.pem()).unwrap();
    std::fs::write(&key, made.signing_key.serialize_pem()).unwrap();
    let urls = format!("http://127.0.0.1:PORT,https://127.0.0.1:PORT,unix://{socket},unixs://{socket}");
    let mut cluster = start(&[("listen-client-urls", &urls), ("cert-file", &cert), ("key-file", &key)]).await;
    // A crash leaves the socket's file behind.
    cluster.nodes[0].kill();
    cluster.nodes[0].start_as_etcd();
    cluster.ready().await;

    let endpoints = vec![format!("https://{}", cluster.nodes[0].endpoint())];
    let tls = TlsFiles { cacert: Some(cert.into()), cert: None, key: None };
    let client = RawClient::new(&Options { endpoints, tls, ..Options::default() }).unwrap();
    client.set(set_request("k", "v")).await.unwrap();
    let mut local = Connection::over(UnixStream::connect(&socket).await.unwrap()).await;
    assert_eq!(local.send(range()).await.unwrap().json().await.unwrap()["count"], "1");
}

#[tokio::test]
async fn only_lografts_own_metrics_need_a_login() {
    let cluster = start(&[]).await;
    cluster.enable_auth().await;
    let node = &cluster.nodes[0];
    let (_, text) = node.http("GET", "/metrics", "").await;
    assert!(text.contains("\netcd_server_has_leader 1") && !text.contains("\nlograft_"), "{text}");
    let request =
        Request::new("GET", "/metrics").headers([format!("authorization: Bearer {}", cluster.root_token)]);
    assert!(request.fetch(node.client_port).await.1.contains("\nlograft_has_leader 1"));
}

#[tokio::test]
async fn the_log_is_appended_to_every_output() {
    let file = tempfile::NamedTempFile::new().unwrap();
    std::fs::write(&file, "earlier\n").unwrap();
    let outputs = format!("{0},file://{0},stdout", file.path().display());
    let cluster = start(&[("log-outputs", &outputs), ("log-level", "info")]).await;
    cluster.nodes[0].eventually_logs("ready to serve client requests").await;

    let text = std::fs::read_to_string(&file).unwrap();
    assert!(text.starts_with("earlier\n"), "{text}");
    assert_eq!(text.matches("starting Lograft in place of etcd").count(), 1, "{text}");
}

#[tokio::test]
async fn the_peer_port_shows_the_version_and_the_members_but_lets_no_etcd_join() {
    let cluster = start(&[]).await;
    let node = &cluster.nodes[0];
    let version = Request::new("GET", "/version").send(node.peer_port).await.json().await.unwrap();
    assert!(version["etcdserver"].is_string() && version["etcdcluster"].is_string(), "{version}");

    let mut response = Request::new("GET", "/members").send(node.peer_port).await;
    assert!(!response.headers.contains_key("x-etcd-cluster-id"));
    let members = response.json().await.unwrap();
    assert!(members[0]["id"].is_u64(), "{members}");
    assert_eq!(members[0]["name"], node.name);
    assert_eq!(members[0]["peerURLs"][0], format!("http://127.0.0.1:{}", node.peer_port));
    assert_eq!(members[0]["clientURLs"][0], format!("http://127.0.0.1:{}", node.client_port));
}

#[tokio::test]
async fn the_metrics_port_serves_only_metrics_and_health_checks() {
    let port = free_row(1);
    let _cluster = start(&[("listen-metrics-urls", &format!("http://127.0.0.1:{port}"))]).await;
    for (path, expected) in [("/metrics", 200), ("/health", 200), ("/v1/status", 404), ("/version", 404)] {
        assert_eq!(Request::new("GET", path).fetch(port).await.0, expected, "{path}");
    }
}

#[tokio::test]
async fn the_metrics_port_has_few_connections_and_serves_probes_beyond_them() {
    let port = free_row(1);
    let cluster = start(&[("listen-metrics-urls", &format!("http://127.0.0.1:{port}"))]).await;
    let _held: Vec<_> = (0..65).map(|_| std::net::TcpStream::connect(("127.0.0.1", port)).unwrap()).collect();
    cluster.nodes[0].eventually_logs("rejecting new observers").await;
    assert_eq!(Request::new("GET", "/metrics").fetch(port).await.0, 200);
}

#[tokio::test]
async fn a_generated_certificate_is_saved_before_the_other_members_start() {
    let mut cluster = Cluster::new(3);
    let node = &mut cluster.nodes[0];
    let url = format!("https://{}", node.endpoint());
    node.add_flags(&[("listen-client-urls", url.as_str()), ("auto-tls", "true")]);
    node.start_as_etcd();
    node.eventually_logs("generated a self-signed certificate").await;
    assert!(node.data_dir.join("fixtures/client/cert.pem").exists());
}

const REBOUND: &str = "host: rebound.example:2379";
const BROWSER: &str = "user-agent: Mozilla/5.0";

fn websocket() -> Request {
    let key = "sec-websocket-key: dGhlIHNhbXBsZSBub25jZQ==";
    let headers = ["connection: upgrade", "upgrade: websocket", "sec-websocket-version: 13", key];
    Request::new("GET", "/v3/watch").headers(headers)
}

#[tokio::test]
async fn by_default_no_web_page_reaches_the_keys() {
    let cluster = start(&[]).await;
    let port = cluster.nodes[0].client_port;
    let foreign = ["origin: https://news.example", BROWSER];
    let local = ["origin: http://localhost:3000", "host: localhost:2379", BROWSER];
    let rebound = ["origin: http://rebound.example:2379", REBOUND, BROWSER];
    for page in [&foreign[..], &local, &rebound, &["origin: null", REBOUND]] {
        for request in [range(), websocket(), Request::new("POST", "/v1/txn").body("{}")] {
            let response = request.headers(page).send(port).await;
            assert_eq!(response.status, 403, "{page:?}");
            assert!(!response.headers.contains_key("access-control-allow-origin"));
        }
    }
    let preflight = Request::new("OPTIONS", "/v3/kv/range").headers(foreign).send(port).await;
    assert!(!preflight.headers.contains_key("access-control-allow-origin"));

    // A page's GET for its own origin looks like a program's.
    for path in ["/v1/kv", "/v1/watch", "/v1/backup", "/ui/"] {
        let (status, text) = Request::new("GET", path).headers([REBOUND]).fetch(port).await;
        assert!(status == 403 && text.contains("LOGRAFT_ALLOWED_HOST=rebound.example"), "{path}: {text}");
    }
}

#[tokio::test]
async fn programs_reach_etcds_paths_under_any_host_name() {
    let cluster = start(&[]).await;
    let node = &cluster.nodes[0];
    let node_fetch = [REBOUND, "sec-fetch-mode: cors", "accept-language: *"];
    assert_eq!(range().headers(node_fetch).send(node.client_port).await.status, 200);
    for path in ["/version", "/metrics", "/health?serializable=true", "/readyz?verbose"] {
        assert_eq!(
            Request::new("GET", path).headers([REBOUND]).fetch(node.client_port).await.0,
            200,
            "{path}"
        );
    }
    assert_eq!(Request::new("GET", "/members").headers([REBOUND]).fetch(node.peer_port).await.0, 200);
    for library in ["accept: */*", "origin: http://rebound.example:2379", "origin: http://localhost/"] {
        assert_eq!(
            websocket().headers([REBOUND, library]).send(node.client_port).await.status,
            101,
            "{library}"
        );
    }
}

#[tokio::test]
async fn an_operator_can_admit_pages_and_host_names() {
    let page = ["origin: http://rebound.example:2379", REBOUND, BROWSER];
    for (setting, own_api) in
        [(("host-whitelist", "rebound.example"), 200), (("host-whitelist", "*"), 200), (("cors", "*"), 403)]
    {
        let cluster = start(&[setting]).await;
        let port = cluster.nodes[0].client_port;
        assert_eq!(range().headers(page).send(port).await.status, 200, "{setting:?}");
        assert_eq!(websocket().headers(page).send(port).await.status, 101, "{setting:?}");
        assert_eq!(Request::new("GET", "/v1/kv").headers([REBOUND]).send(port).await.status, own_api);
    }
}
