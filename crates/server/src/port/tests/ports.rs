//! Tests of which protocols, origins and connections each port accepts.

use lograft_node::space::budget::Budget;

use super::*;
use crate::port::connection::Timeouts;

/// Sends `request` unchanged over a new connection and returns the whole response.
async fn http1(port: &Port, request: &[u8]) -> String {
    http1_over(TcpStream::connect(port.address).await.unwrap(), request).await
}

async fn http1_over(mut stream: TcpStream, request: &[u8]) -> String {
    stream.write_all(request).await.unwrap();
    let mut answer = String::new();
    stream.read_to_string(&mut answer).await.unwrap();
    answer
}

#[tokio::test]
async fn one_port_speaks_grpc_and_http_over_http2_and_http1() {
    let (port, mut kv) = port().await;
    kv.set(set("a/b", "über grpc")).await.unwrap();

    let over_http1 = http1(&port, b"GET /v1/kv/a%2Fb HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n").await;
    assert!(over_http1.starts_with("HTTP/1.1 200 OK\r\n"), "{over_http1}");
    assert!(over_http1.ends_with("\r\n\r\nüber grpc"), "{over_http1}");

    let mut channel = port.channel().await;
    let uri = format!("http://{}/v1/kv/a%2Fb", port.address);
    let request = http::Request::get(uri).body(tonic::body::Body::empty()).unwrap();
    std::future::poll_fn(|context| Service::poll_ready(&mut channel, context)).await.unwrap();
    let over_http2 = channel.call(request).await.unwrap();
    assert_eq!((over_http2.version(), over_http2.status()), (http::Version::HTTP_2, http::StatusCode::OK));
    let body = axum::body::to_bytes(axum::body::Body::new(over_http2.into_body()), 1000).await.unwrap();
    assert_eq!(body, "über grpc");
}

#[tokio::test]
async fn http1_bodies_of_unknown_length_are_read_to_their_end() {
    let (port, _) = port().await;
    let request =
        b"PUT /v1/kv/k HTTP/1.1\r\nhost: x\r\nconnection: close\r\ntransfer-encoding: chunked\r\n\r\n\
        3\r\nabc\r\n2\r\nde\r\n0\r\n\r\n";
    let answer = http1(&port, request).await;
    assert!(answer.starts_with("HTTP/1.1 200 OK\r\n"), "{answer}");
    let answer = http1(&port, b"GET /v1/kv/k HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n").await;
    assert!(answer.ends_with("\r\n\r\nabcde"), "{answer}");
}

/// A cross-origin page can make a browser send these content types without a CORS preflight.
#[tokio::test]
async fn a_call_without_the_grpc_content_type_is_not_executed() {
    let (port, _) = port().await;
    let message = prost::Message::encode_to_vec(&set("k", "v"));
    let length = u8::try_from(message.len()).unwrap();
    let body = [&[0, 0, 0, 0, length][..], &message].concat();
    for kind in ["", "content-type: text/plain\r\n", "content-type: application/x-www-form-urlencoded\r\n"] {
        let head = format!(
            "POST /lograft.v1.Kv/Set HTTP/1.1\r\nhost: x\r\nconnection: close\r\n{kind}content-length: {}\r\n\r\n",
            body.len()
        );
        let answer = http1(&port, &[head.as_bytes(), &body].concat()).await;
        assert!(answer.starts_with("HTTP/1.1 415 "), "{kind}: {answer}");
    }
    assert!(port.script.seen().is_empty());
}

#[tokio::test]
async fn a_cross_site_grpc_call_is_not_executed() {
    let (port, mut kv) = port().await;
    let mut request = tonic::Request::new(set("k", "v"));
    request.metadata_mut().insert("origin", "http://evil.example".parse().unwrap());
    assert_eq!(kv.set(request).await.unwrap_err().code(), Code::PermissionDenied);
    assert!(port.script.seen().is_empty());
}

/// nginx replaces `Host` by default, so only `Origin` has the page's host name.
#[tokio::test]
async fn a_dns_rebinding_page_cannot_write_through_a_proxy() {
    let (port, _) = port().await;
    for (origin, status) in [
        ("http://evil.example", 403),
        ("http://203.0.113.7", 403),
        ("http://[2001:db8::7]:81", 403),
        ("http://10.0.0.9:8080", 200),
    ] {
        for line in ["PUT /v1/kv/k", "POST /v3/kv/txn"] {
            let request = format!(
                "{line} HTTP/1.1\r\nhost: lograft_http\r\norigin: {origin}\r\nconnection: close\r\n\
                 content-type: application/json\r\ncontent-length: 2\r\n\r\n{{}}"
            );
            let answer = http1(&port, request.as_bytes()).await;
            assert!(answer.starts_with(&format!("HTTP/1.1 {status} ")), "{origin}: {line}: {answer}");
        }
    }
}

#[tokio::test]
async fn an_unknown_service_or_method_is_unimplemented() {
    let (clients, _) = port().await;
    let peers = Port::open_peers(Limits::default()).await;
    let cases = [
        (&clients, "/lograft.v1.Kv/Nothing"),
        (&clients, "/lograft.v1.Cluster/Nothing"),
        (&clients, "/grpc.health.v1.Health/Nothing"),
        (&clients, "/grpc.reflection.v1.ServerReflection/Nothing"),
        (&clients, "/lograft.v2.Kv/Set"),
        (&peers, "/lograft.v1.Kv/Set"),
        (&peers, "/grpc.health.v1.Health/Nothing"),
    ];
    for (port, path_text) in cases {
        let mut grpc = tonic::client::Grpc::new(port.channel().await);
        grpc.ready().await.unwrap();
        let codec = tonic_prost::ProstCodec::<v1::SetRequest, v1::SetResponse>::default();
        let path = http::uri::PathAndQuery::from_static(path_text);
        let refused = grpc.unary(Request::new(set("k", "v")), path, codec).await.unwrap_err();
        assert_eq!(refused.code(), Code::Unimplemented);
        assert!(refused.message().contains(path_text), "{refused:?}");
    }
}

#[tokio::test]
async fn observers_need_no_user_and_see_no_key() {
    let (clients, _) = port().await;
    enable_auth(&clients).await;
    let observers = clients.open_for_observers().await;
    let get =
        |path: &str| format!("GET {path} HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n").into_bytes();
    for path in ["/metrics", "/v1/status"] {
        let refused = http1(&clients, &get(path)).await;
        assert!(refused.starts_with("HTTP/1.1 401 "), "{refused}");
        let shown = http1(&observers, &get(path)).await;
        assert!(shown.starts_with("HTTP/1.1 200 "), "{shown}");
    }
    for path in ["/v1/kv/k", "/v1/kv", "/v1/backup", "/ui/", "/v1/auth"] {
        let hidden = http1(&observers, &get(path)).await;
        assert!(hidden.starts_with("HTTP/1.1 404 ") && hidden.contains("metrics listener"), "{hidden}");
    }
    let mut cluster = ClusterClient::new(observers.channel().await);
    let status =
        cluster.status(v1::StatusRequest::default()).await.expect("lograft status needs nothing else");
    assert_eq!(status.into_inner().state_hash, "", "a hash would confirm a guess of a value");
    let refused = KvClient::new(observers.channel().await).set(set("k", "v")).await.unwrap_err();
    assert_eq!(refused.code(), Code::Unimplemented);
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs several loopback addresses")]
async fn two_addresses_cannot_keep_probes_out() {
    let port = port().await.0.open_for_observers().await;
    let mut held = Vec::new();
    for from in ["127.0.0.2:0", "127.0.0.3:0"] {
        for _ in 0..100 {
            let socket = TcpSocket::new_v4().unwrap();
            socket.bind(from.parse().unwrap()).unwrap();
            held.push(socket.connect(port.address).await.unwrap());
        }
    }
    let alive = http1(&port, b"GET /livez HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n").await;
    assert!(alive.starts_with("HTTP/1.1 200 "), "{alive}");
}

#[tokio::test]
async fn the_peer_port_responds_that_it_is_not_for_clients() {
    let port = Port::open_peers(Limits::default()).await;
    let mut kv = KvClient::new(port.channel().await);
    let refused = kv.set(set("k", "v")).await.unwrap_err();
    let message = "no service for \"/lograft.v1.Kv/Set\" on this port: it is for peers";
    assert_eq!((refused.code(), refused.message()), (Code::Unimplemented, message));
    let answer = http1(&port, b"GET /v1/kv/k HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n").await;
    assert!(answer.starts_with("HTTP/1.1 404 ") && answer.contains("it is for peers"), "{answer}");
}

#[tokio::test]
async fn broken_connections_do_not_end_the_accept_loop() {
    let (port, mut kv) = port().await;
    for garbage in
        [&b""[..], b"\0\0\0", b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\nnot a frame", b"\xff garbage\r\n\r\n"]
    {
        let mut stream = TcpStream::connect(port.address).await.unwrap();
        stream.write_all(garbage).await.unwrap();
        // Closed with a reset, as by a process that is killed.
        stream.set_zero_linger().unwrap();
        drop(stream);
    }
    kv.set(set("k", "v")).await.expect("the earlier connection works");
    let mut fresh = KvClient::new(port.channel().await);
    fresh.get(get("k")).await.expect("a new connection works");
}

#[tokio::test]
async fn a_shutdown_answers_accepted_requests_and_rejects_new_ones() {
    let (mut port, mut kv) = port().await;
    port.script.hold();
    let waiting = tokio::spawn(async move { kv.set(set("k", "v")).await });
    let mut health = HealthClient::new(port.channel().await);
    while port.script.seen().is_empty() {
        health.check(HealthCheckRequest::default()).await.unwrap();
    }
    port.begin_shutdown();
    while TcpStream::connect(port.address).await.is_ok() {
        tokio::task::yield_now().await;
    }
    port.script.release();
    waiting.await.unwrap().expect("a request taken before the shutdown succeeds");
    port.ended().await;
}

#[tokio::test]
async fn probes_and_status_are_served_beyond_the_connection_limit() {
    let port = Port::open_with(Limits::default(), 0, Default::default()).await;
    let mut silent = Vec::new();
    for _ in 0..2 * lograft_admission::connections::overflow::MAX_CONNECTIONS {
        silent.push(TcpStream::connect(port.address).await.unwrap());
    }
    for (path, status) in [("/livez", 200), ("/readyz/non_learner", 200), ("/health", 200), ("/v1/kv/k", 503)]
    {
        let answer = http1(&port, format!("GET {path} HTTP/1.1\r\nhost: x\r\n\r\n").as_bytes()).await;
        assert!(answer.starts_with(&format!("HTTP/1.1 {status} ")), "{path}: {answer}");
    }

    let channel = port.channel().await;
    assert_eq!(health_of(&mut HealthClient::new(channel.clone()), "").await, Ok(ServingStatus::Serving));
    let status = ClusterClient::new(channel).status(v1::StatusRequest::default()).await.unwrap().into_inner();
    assert!(status.warnings.concat().contains("connections were refused because of max-connections"));
}

#[tokio::test]
async fn the_status_reports_the_refusals_of_both_protocols() {
    let (port, mut kv) = port().await;
    port.script.fail_with(RequestError::Overloaded { what: "max-pending-requests", limit: 9 });
    kv.get(get("k")).await.unwrap_err();
    http1(&port, b"GET /v1/kv/k HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n").await;
    let status = http1(&port, b"GET /v1/status HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n").await;
    assert!(status.contains("requests were refused because of max-pending-requests (2 so far"), "{status}");
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs a second loopback address")]
async fn a_node_without_memory_refuses_and_then_sheds_the_connections_of_the_greediest_address() {
    const GET: &[u8] = b"GET /v1/kv/k HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n";
    let timeouts = Timeouts { first_bytes: Duration::from_secs(3600), ..Timeouts::default() };
    let port = Port::open_with(Limits::default(), 1000, timeouts).await;
    let budget = Budget { limit_bytes: 200 << 20, ..Budget::default() };
    let measure = |used_mib: u64| port.handle.admission().free_memory.measured(budget, used_mib << 20, 100);
    let assert_served = |answer: String| assert!(answer.starts_with("HTTP/1.1 404 "), "{answer}");

    measure(20);
    let mut greedy = Vec::new();
    for _ in 0..100 {
        greedy.push(TcpStream::connect(port.address).await.unwrap());
    }
    // Connections are accepted in order, so an answer shows that the earlier ones are counted.
    assert_served(http1(&port, GET).await);

    measure(185);
    let socket = TcpSocket::new_v4().unwrap();
    socket.bind("127.0.0.2:0".parse().unwrap()).unwrap();
    let modest = socket.connect(port.address).await.unwrap();
    let refusal = http1(&port, GET).await;
    assert!(refusal.starts_with("HTTP/1.1 503 ") && refusal.contains("free memory"), "{refusal}");

    measure(200);
    let mut newest = greedy.pop().unwrap();
    assert_eq!(newest.read(&mut [0]).await.unwrap(), 0);
    assert_served(http1_over(greedy.remove(0), GET).await);
    assert_served(http1_over(modest, GET).await);
    let alive = http1(&port, b"GET /livez HTTP/1.1\r\nhost: x\r\nconnection: close\r\n\r\n").await;
    assert!(alive.starts_with("HTTP/1.1 200 "), "{alive}");

    measure(20);
    assert_served(http1(&port, GET).await);
}
