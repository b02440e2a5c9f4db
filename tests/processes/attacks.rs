//! Denial-of-service attacks on a node, each with a well-behaved client running alongside.
//!
//! Each attack runs briefly on many connections. No request of the normal client may fail, the node's memory must stay
//! bounded, and the node must keep running. The test prints the normal client's latency.

use std::sync::Arc;
use std::time::Duration;

use lograft::proto::v1;
use lograft_client::tls::provider;
use lograft_client::{Options, RawClient};
use lograft_fuzz_helpers::sized;
use lograft_harness::process::Cluster;
use lograft_harness::set_request;
use lograft_os::process::raise_descriptor_limit;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpStream;
use tokio::runtime::{self, Handle, Runtime};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use tokio_rustls::rustls;

use crate::processes::supervisor::{Supervisor, six_ports};
use crate::processes::tls::files;

/// The latency at which the normal client counts as starved. An attack continues until that client is served, and a new
/// TLS handshake queues behind the attackers', which takes minutes on a slow machine.
const STARVED: Duration = Duration::from_secs(600);

/// The limit on the node's anonymous memory: the request and response budgets listed in SECURITY.md, connection
/// buffers, and the node's baseline.
const MAX_BYTES: u64 = 400 << 20;

/// An attack: many connections that all behave the same way.
struct Attack {
    name: &'static str,
    connections: usize,
    /// The bytes that each connection sends first.
    first: Vec<u8>,
    /// The bytes that each connection then sends repeatedly. If empty, the connection idles.
    again: Vec<u8>,
    /// The pause before each repetition of `again`.
    pause: Duration,
    /// Whether the connections read the node's responses.
    reads: bool,
}

impl Attack {
    fn new(name: &'static str, first: impl Into<Vec<u8>>, again: impl Into<Vec<u8>>) -> Self {
        let first = first.into();
        let again = again.into();
        Self { name, connections: 20, first, again, pause: Duration::ZERO, reads: true }
    }

    fn slow(self) -> Self {
        Self { pause: Duration::from_millis(20), connections: 200, ..self }
    }

    fn unread(self) -> Self {
        Self { reads: false, ..self }
    }

    fn with(self, connections: usize) -> Self {
        Self { connections, ..self }
    }

    /// Runs one attacking connection, and reconnects whenever it closes.
    async fn connection(port: u16, first: Vec<u8>, again: Vec<u8>, pause: Duration, reads: bool) {
        loop {
            let Ok(stream) = TcpStream::connect(("127.0.0.1", port)).await else { continue };
            let (mut input, mut output) = stream.into_split();
            let reading = async {
                let mut buffer = vec![0; 64 << 10];
                while reads && matches!(input.read(&mut buffer).await, Ok(1..)) {}
                if !reads {
                    std::future::pending::<()>().await;
                }
            };
            let writing = async {
                let mut written = output.write_all(&first).await;
                while written.is_ok() && !again.is_empty() {
                    sleep(pause).await;
                    written = output.write_all(&again).await;
                }
                if written.is_ok() {
                    std::future::pending::<()>().await;
                }
            };
            tokio::select! {
                () = reading => {}
                () = writing => {}
            }
            sleep(Duration::from_millis(1)).await;
        }
    }

    fn begin(&self, port: u16, attackers: &Handle) -> JoinSet<()> {
        let mut connections = JoinSet::new();
        for _ in 0..self.connections {
            let first = self.first.clone();
            let again = self.again.clone();
            connections.spawn_on(Self::connection(port, first, again, self.pause, self.reads), attackers);
        }
        connections
    }
}

// --- HTTP/2, by hand -------------------------------------------------------------------------------------------------

const DATA: u8 = 0;
const HEADERS: u8 = 1;
const PRIORITY: u8 = 2;
const RESET: u8 = 3;
const SETTINGS: u8 = 4;
const PUSH: u8 = 5;
const PING: u8 = 6;
const GO_AWAY: u8 = 7;
const WINDOW: u8 = 8;
const CONTINUATION: u8 = 9;

const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let length = u32::try_from(payload.len()).expect("the length fits").to_be_bytes();
    [&length[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
}

/// Encodes a header as an uncompressed HPACK literal.
fn header(name: &str, value: &str) -> Vec<u8> {
    let text = |text: &str| {
        let length = u8::try_from(text.len()).expect("the length fits");
        assert!(length < 127, "the length must fit in one HPACK byte");
        [&[length], text.as_bytes()].concat()
    };
    [vec![0], text(name), text(value)].concat()
}

fn request(path: &str, more: &[(&str, &str)]) -> Vec<u8> {
    let usual =
        [(":method", "POST"), (":scheme", "http"), (":authority", "x"), (":path", path), ("te", "trailers")];
    usual.iter().chain(more).flat_map(|(name, value)| header(name, value)).collect()
}

fn grpc(path: &str, more: &[(&str, &str)]) -> Vec<u8> {
    request(path, &[&[("content-type", "application/grpc")], more].concat())
}

/// The HTTP/2 connection preface, followed by these frames.
fn h2(frames: impl IntoIterator<Item = Vec<u8>>) -> Vec<u8> {
    let begin = [b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n".to_vec(), frame(SETTINGS, 0, 0, &[])].concat();
    frames.into_iter().fold(begin, |sent, frame| [sent, frame].concat())
}

/// Concatenates the frames that `each` returns for 1000 streams.
fn streams(each: impl Fn(u32) -> Vec<u8>) -> Vec<u8> {
    many_streams(1000, each)
}

fn many_streams(count: u32, each: impl Fn(u32) -> Vec<u8>) -> Vec<u8> {
    (0..count).flat_map(|stream| each(2 * stream + 1)).collect()
}

fn call(more: &[(&str, &str)], body: &[u8]) -> Vec<u8> {
    let head = frame(HEADERS, END_HEADERS, 1, &grpc("/lograft.v1.Kv/Set", more));
    h2([head, frame(DATA, END_STREAM, 1, body)])
}

fn http2() -> Vec<Attack> {
    let set = grpc("/lograft.v1.Kv/Set", &[]);
    let get = request("/v1/kv/k", &[]);
    let open = |stream| frame(HEADERS, END_HEADERS, stream, &set);
    let stream_of = |path| {
        let head = grpc(path, &[]);
        move |stream| frame(HEADERS, END_HEADERS, stream, &head)
    };
    let keep_alive = stream_of("/lograft.v1.Lease/KeepAlive");
    let health = stream_of("/grpc.health.v1.Health/Watch");
    // An incomplete gRPC message whose length prefix announces 1 MiB.
    let half = [&[0, 0, 16, 0, 0][..], &[0; 2000]].concat();
    let continued = frame(CONTINUATION, 0, 1, &header("x", "y").repeat(500));
    // An HPACK bomb: one dynamic table entry, referenced thousands of times.
    let bomb = [&[0x40], &header("bomb", &"x".repeat(120))[1..], &[0xbe; 15_000]].concat();
    vec![
        Attack::new("h2: nothing but a preface", h2([]), "").with(500),
        Attack::new("h2: half a preface", "PRI * HTTP/2.0\r\n", "").with(500),
        Attack::new("h2: SETTINGS flood", h2([]), frame(SETTINGS, 0, 0, &[0, 4, 0, 0, 0, 9]).repeat(500)),
        Attack::new("h2: SETTINGS flood, acks unread", h2([]), frame(SETTINGS, 0, 0, &[]).repeat(500))
            .unread(),
        Attack::new("h2: PING flood", h2([]), frame(PING, 0, 0, &[7; 8]).repeat(500)),
        Attack::new("h2: PING flood, acks unread", h2([]), frame(PING, 0, 0, &[7; 8]).repeat(500)).unread(),
        Attack::new(
            "h2: rapid reset",
            h2([streams(|stream| [open(stream), frame(RESET, 0, stream, &[0, 0, 0, 8])].concat())]),
            "",
        ),
        Attack::new("h2: stream flood", h2([streams(open)]), "").unread(),
        Attack::new("h2: as many streams as a connection may have", h2([many_streams(10_000, open)]), "")
            .unread(),
        Attack::new("h2: CONTINUATION flood", h2([frame(HEADERS, 0, 1, &set)]), continued),
        Attack::new(
            "h2: slow headers",
            h2([frame(HEADERS, 0, 1, &set)]),
            frame(CONTINUATION, 0, 1, &header("x", "y")),
        )
        .slow(),
        Attack::new(
            "h2: a header bomb",
            h2([frame(HEADERS, END_HEADERS, 1, &[set.clone(), bomb].concat())]),
            "",
        ),
        Attack::new(
            "h2: a header that is not in the table",
            h2([frame(HEADERS, END_HEADERS, 1, &[0xff, 0xff, 0x7f])]),
            "",
        ),
        Attack::new(
            "h2: a huge table",
            h2([frame(HEADERS, END_HEADERS, 1, &[0x3f, 0xff, 0xff, 0xff, 0x7f])]),
            "",
        ),
        Attack::new("h2: empty DATA flood", h2([open(1)]), frame(DATA, 0, 1, &[]).repeat(500)),
        Attack::new("h2: padding without data", h2([open(1)]), frame(DATA, 8, 1, &[255; 256]).repeat(50)),
        Attack::new("h2: a slow body", h2([open(1)]), frame(DATA, 0, 1, &[0])).slow(),
        Attack::new("h2: data for no stream", h2([frame(DATA, 0, 77, &[0; 100])]), ""),
        Attack::new("h2: headers on stream 0", h2([frame(HEADERS, END_HEADERS, 0, &set)]), ""),
        Attack::new("h2: a frame that is too large", h2([frame(DATA, 0, 1, &vec![0; 1 << 20])]), ""),
        Attack::new("h2: a window that overflows", h2([]), frame(WINDOW, 0, 0, &[127, 255, 255, 255])),
        Attack::new("h2: a zero window increment", h2([open(1)]), frame(WINDOW, 0, 1, &[0; 4])),
        Attack::new("h2: PRIORITY flood", h2([]), frame(PRIORITY, 0, 3, &[0, 0, 0, 1, 9]).repeat(500)),
        Attack::new("h2: a push by the client", h2([frame(PUSH, END_HEADERS, 1, &[0, 0, 0, 2])]), ""),
        Attack::new("h2: resets of an idle stream", h2([]), frame(RESET, 0, 9, &[0; 4])),
        Attack::new("h2: GOAWAY flood", h2([]), frame(GO_AWAY, 0, 0, &[0; 8]).repeat(100)),
        Attack::new("h2: unknown frame flood", h2([]), frame(99, 0, 0, &[1; 1000]).repeat(50)),
        Attack::new(
            "h2: unread responses",
            h2([streams(|stream| frame(HEADERS, END_HEADERS | END_STREAM, stream, &get))]),
            "",
        )
        .unread(),
        Attack::new("gRPC: a message longer than its stream", call(&[], &[0, 0, 0, 9, 9, 1, 2]), ""),
        Attack::new("gRPC: a message of 4 GiB", call(&[], &[0, 255, 255, 255, 255]), ""),
        Attack::new("gRPC: half a length", call(&[], &[0, 0]), ""),
        Attack::new("gRPC: malformed protobuf", call(&[], &[0, 0, 0, 0, 5, 255, 255, 255, 255, 255]), ""),
        Attack::new(
            "gRPC: an unknown compression",
            call(&[("grpc-encoding", "snappy")], &[1, 0, 0, 0, 1, 1]),
            "",
        ),
        Attack::new(
            "gRPC: keep-alives that begin a large message",
            h2([streams(|stream| [keep_alive(stream), frame(DATA, 0, stream, &half)].concat())]),
            "",
        )
        .with(100),
        Attack::new(
            "gRPC: health watch flood",
            h2([streams(|stream| [health(stream), frame(DATA, END_STREAM, stream, &[0; 5])].concat())]),
            "",
        ),
        Attack::new("gRPC: an invalid deadline", call(&[("grpc-timeout", "99999999999999H")], &[0; 5]), ""),
    ]
}

fn http1() -> Vec<Attack> {
    let put = |more: &str| format!("PUT /v1/kv/k HTTP/1.1\r\nhost: x\r\n{more}\r\n");
    let get = "GET /v1/kv?prefix= HTTP/1.1\r\nhost: x\r\n\r\n";
    vec![
        Attack::new("idle connections", "", "").with(1000),
        Attack::new("short-lived connections", "\r\n\r\n", "\r\n").with(200),
        Attack::new("binary garbage", [0x80, 0, 255, 10].repeat(1000), [13, 10, 0].repeat(100)),
        Attack::new("TLS on a plaintext port", [22, 3, 1, 2, 0, 1, 0, 1, 252, 3, 3], ""),
        Attack::new("slow headers", "GET / HTTP/1.1\r\nx: ", "y").slow(),
        Attack::new("a slow body", put("content-length: 100000\r\n"), "y").slow(),
        Attack::new("an endless request line", "GET /", "x".repeat(10_000)),
        Attack::new("an endless header", "GET / HTTP/1.1\r\nx: ", "y".repeat(10_000)),
        Attack::new("header flood", "GET / HTTP/1.1\r\n", "x: y\r\n".repeat(1000)),
        Attack::new(
            "trailer flood",
            put("transfer-encoding: chunked\r\n") + "0\r\n",
            "x: y\r\n".repeat(1000),
        ),
        Attack::new("a body longer than Content-Length", put("content-length: 1\r\n"), "x".repeat(10_000)),
        Attack::new("a body shorter than Content-Length", put("content-length: 1000000\r\n") + "x", "")
            .with(200),
        Attack::new("two lengths", put("content-length: 1\r\ncontent-length: 2\r\n") + "xy", ""),
        Attack::new(
            "a length and chunks",
            put("content-length: 5\r\ntransfer-encoding: chunked\r\n") + "0\r\n\r\nGET",
            "",
        ),
        Attack::new("a negative length", put("content-length: -1\r\n"), ""),
        Attack::new("a length that overflows", put("content-length: 99999999999999999999999\r\n"), ""),
        Attack::new(
            "a chunk that overflows",
            put("transfer-encoding: chunked\r\n") + "fffffffffffffffff\r\n",
            "",
        ),
        Attack::new(
            "an endless chunk extension",
            put("transfer-encoding: chunked\r\n") + "1;",
            "x".repeat(10_000),
        ),
        Attack::new(
            "a body beyond every limit",
            put("transfer-encoding: chunked\r\n"),
            format!("2710\r\n{}\r\n", "x".repeat(10_000)),
        ),
        Attack::new("pipelined request flood", "", get.repeat(100)),
        Attack::new("request flood, responses unread", "", get.repeat(100)).unread(),
        Attack::new(
            "unread watches of all keys",
            "GET /v1/watch?prefix=&initial=true HTTP/1.1\r\nhost: x\r\n\r\n",
            "",
        )
        .with(500)
        .unread(),
        Attack::new("100-continue without a body", put("content-length: 5\r\nexpect: 100-continue\r\n"), ""),
        Attack::new("invalid percent escapes", "GET /v1/kv/%ff%zz%0 HTTP/1.1\r\nhost: x\r\n\r\n", ""),
        Attack::new("a NUL byte in a header", "GET / HTTP/1.1\r\nx: \0\r\n\r\n", ""),
    ]
}

/// Attacks on a TLS port.
fn over_tls() -> Vec<Attack> {
    let config =
        rustls::ClientConfig::builder_with_provider(provider()).with_safe_default_protocol_versions();
    let config = config
        .expect("the default TLS versions are supported")
        .with_root_certificates(rustls::RootCertStore::empty());
    let name = "localhost".try_into().expect("a name");
    let client = rustls::ClientConnection::new(Arc::new(config.with_no_client_auth()), name);
    let mut hello = Vec::new();
    client.expect("a client").write_tls(&mut hello).expect("writing to a Vec succeeds");
    // A valid ClientHello makes the node do the key exchange; garbage follows it.
    let broken = [&hello[..], &[23, 3, 3, 0, 2, 0, 0]].concat();
    vec![
        Attack::new("handshake flood", broken, "").with(200),
        Attack::new("half a handshake", hello, "").with(500),
        Attack::new("an endless handshake message", [22, 3, 1, 64, 0, 1, 0, 255, 255], [0; 1000]),
        Attack::new("plain text", "GET / HTTP/1.1\r\nhost: x\r\n\r\n", "").with(200),
    ]
}

/// Runs the normal client, which writes for the duration of an attack. Returns its p99 latency.
async fn normal(set: impl AsyncFn(v1::SetRequest)) -> Duration {
    let mut times = Vec::new();
    let begun = Instant::now();
    let attack_duration = Duration::from_millis(sized(50, 200));
    while times.is_empty() || begun.elapsed() < attack_duration {
        let sent = Instant::now();
        timeout(STARVED, set(set_request("beside", "an attack")))
            .await
            .expect("the normal client is not starved");
        times.push(sent.elapsed());
    }
    times.sort_unstable();
    times[times.len() * 99 / 100]
}

/// Runs the normal client and the attackers on separate runtimes, so that its latency measures only the node.
fn beside_attackers(test: impl AsyncFnOnce(&Handle)) {
    raise_descriptor_limit().expect("this process may have more connections");
    let attackers = Runtime::new().expect("threads can be started");
    let normal = runtime::Builder::new_current_thread().enable_all().build().expect("a runtime");
    normal.block_on(test(attackers.handle()));
}

#[test]
fn a_node_withstands_every_attack_and_keeps_serving_a_normal_client() {
    beside_attackers(run_plaintext_attacks);
}

async fn run_plaintext_attacks(attackers: &Handle) {
    let cluster = Cluster::start(1).await;
    let node = &cluster.nodes[0];
    for key in 0..300 {
        node.set(&format!("large/{key}"), &"x".repeat(10_000)).await.expect("the write succeeds");
    }
    let kv = node.kv().await.expect("a connection");
    let set = async |request| drop(kv.clone().set(request).await.expect("a normal client is served"));
    let alone = normal(set).await;
    println!("{:>45}  p99 {alone:?}", "alone");
    for attack in http1().into_iter().chain(http2()) {
        let mut connections = attack.begin(node.client_port, attackers);
        let p99 = normal(set).await;
        connections.shutdown().await;
        // Drain the attack's backlog with one more request, so that it does not affect the next measurement.
        let begun = Instant::now();
        set(set_request("after", attack.name)).await;
        let after = begun.elapsed();
        let memory = if cfg!(target_os = "linux") { node.anonymous_bytes() } else { 0 };
        println!("{:>45}  p99 {p99:?}, {after:?} after it, {} MiB", attack.name, memory >> 20);
        assert!(memory < MAX_BYTES, "{}: {memory} bytes\n{}", attack.name, node.log_tail());
    }
    assert_eq!(node.get("beside").await.expect("the node serves reads"), Some("an attack".to_owned()));
    assert!(node.logged("panicked").is_empty(), "{}", node.log_tail());
}

#[test]
fn a_node_with_tls_withstands_handshake_floods() {
    beside_attackers(async |attackers| {
        let data = tempfile::tempdir().expect("a directory");
        // A single node needs no election, however slow it is.
        let request_timeout = format!("{}s", STARVED.as_secs());
        let flags = ["--tls", "--nodes", "1", "--", "--request-timeout", &request_timeout];
        let cluster = Supervisor::start_with(&data.path().join("data"), six_ports(), &flags);
        cluster.wait_for_log("the cluster is ready", 0).await;
        let certs = cluster.dir.join("certs");
        let connect = || {
            let endpoints = vec![format!("https://127.0.0.1:{}", cluster.base)];
            let tls = files(&certs, &certs, "admin");
            let dial_timeout = STARVED;
            let command_timeout = STARVED;
            // With request ids, the client would abandon its connection after one second and queue up for a new
            // handshake.
            let options = Options {
                endpoints,
                tls,
                dial_timeout,
                command_timeout,
                request_ids: false,
                ..Options::default()
            };
            RawClient::new(&options).expect("the TLS files exist")
        };
        let client = connect();
        let set = async |request| drop(client.set(request).await.expect("a normal client is served"));
        println!("{:>45}  p99 {:?}", "alone", normal(set).await);
        for attack in over_tls() {
            let mut connections = attack.begin(cluster.base, attackers);
            let p99 = normal(set).await;
            let begun = Instant::now();
            connect().set(set_request("beside", attack.name)).await.expect("a new client is served");
            println!("{:>45}  p99 {p99:?}, {:?} for a new client", attack.name, begun.elapsed());
            connections.shutdown().await;
        }
    });
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_request_of_countless_empty_elements_is_not_decoded() {
    let cluster = Cluster::start(1).await;
    let txn = v1::TxnRequest { success: vec![v1::Op::default(); 50_000], ..Default::default() };
    let refused =
        cluster.nodes[0].kv().await.expect("a connection").txn(txn).await.expect_err("too many operations");
    assert_eq!(refused.code(), tonic::Code::InvalidArgument);
    assert!(refused.message().contains("fields and list elements"), "{refused}");
}
