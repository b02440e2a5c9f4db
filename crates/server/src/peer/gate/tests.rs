//! Every method of the peer service with every kind of wrong identity, over TLS, with the test in place of the actor.

mod plaintext;

use std::path::Path;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use lograft_node::config::limits::Limits;
use lograft_node::{Event, Refusal};
use lograft_storage::{HostOs, Log, LogOptions, Meta};
use lograft_types::{ClusterId, ClusterIdentity, EntryId, Instance, LogIndex, Member, NodeId};
use prost::Message;
use rcgen::SanType;
use tokio::sync::{mpsc, watch};
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;
use tonic::body::Body;
use tonic::transport::Endpoint;
use tonic::{Code, Status};

use super::*;
use crate::peer::channel::PeerChannel;
use crate::peer::join::{Caller, JoiningNode, JoiningNodeService};
use crate::peer::repair::{Fetcher, RepairService, Source};
use crate::peer::routes::{bootstrap_peer_router, peer_router, repair_peer_router};
use crate::peer::testing::{self, IDENTITY, TIMEOUT};
use crate::peer::wire::PROTOCOL;
use crate::peer::{Dialer, wire};
use crate::port::{Audience, Grace, Port, Routes, SocketSettings, serve};
use crate::scripted_node;
use crate::tls::ca::{CertificateAuthority, Pair, params};
use crate::tls::{Tls, Verifier};
use lograft_actor::snapshot_files::SnapshotFiles;
use lograft_actor::{ClientMessage, PeerEvent, PeerHandle};
use lograft_config::PortTls;
use lograft_net::Listener;
use lograft_os::clock::system_time;
use lograft_proto::v1::raft_server::SERVICE_NAME;
use lograft_proto::{DESCRIPTOR_SET, v1};

const YEAR: Duration = Duration::from_secs(365 * 24 * 60 * 60);

/// The member in whose name all requests are sent.
const N2: NodeId = NodeId::new(2);

/// Certificates of the cluster's CA that pass the TLS handshake and belong to no member.
const NON_MEMBERS: [&str; 3] = ["web1", "removed", "other-cluster"];

/// The other callers that are not n2. `plaintext` has no certificate.
const OTHER_IMPOSTORS: [&str; 5] = ["n3", "client", "expired", "other-ca", "plaintext"];

const REPAIR_METHODS: [&str; 2] = ["Fetch", "FetchSnapshot"];

/// One valid request from n2 for each method.
fn requests() -> Vec<(&'static str, Vec<u8>)> {
    let cluster_id = IDENTITY.cluster.get();
    let from = N2.get();
    let to = IDENTITY.node.get();
    macro_rules! from_n2 {
        ($message:ident { $($field:ident: $value:expr),* }) => {{
            #[allow(clippy::needless_update)]
            let message = v1::$message { cluster_id, from, to, $($field: $value,)* ..Default::default() };
            message.encode_to_vec()
        }};
    }
    let read_index = Some(v1::forward_request::Request::ReadIndex(v1::ReadIndexRequest {}));
    let join =
        v1::JoinRequest { name: "n2".to_owned(), incarnation: 1, protocol: PROTOCOL, ..Default::default() };
    vec![
        ("Handshake", from_n2!(HandshakeRequest { name: "n2".to_owned(), protocol: PROTOCOL })),
        ("AppendEntries", from_n2!(AppendEntriesRequest { term: 1, leader_id: from })),
        ("Liveness", from_n2!(LivenessRequest {})),
        ("RequestVote", from_n2!(RequestVoteRequest { term: 1, candidate_id: from })),
        ("TimeoutNow", from_n2!(TimeoutNowRequest { term: 1, leader_id: from })),
        ("Forward", from_n2!(ForwardRequest { timeout_ms: 1000, request: read_index })),
        ("InstallSnapshot", from_n2!(InstallSnapshotRequest { term: 1, leader_id: from })),
        ("Join", join.encode_to_vec()),
        ("Status", from_n2!(MemberStatusRequest {})),
        ("CompareHashes", from_n2!(CompareHashesRequest {})),
    ]
}

/// The gRPC prefix that announces a message of this length.
fn prefix(length: usize) -> Vec<u8> {
    [&[0][..], &u32::try_from(length).unwrap().to_be_bytes()].concat()
}

fn framed(message: &[u8]) -> Vec<u8> {
    [&prefix(message.len()), message].concat()
}

fn issue_certificates(dir: &Path) {
    let ca = CertificateAuthority::create(dir, YEAR).unwrap();
    for name in ["n1", "n2", "n3", "web1", "removed"] {
        ca.issue_node(name, &[], YEAR).unwrap();
    }
    let named_n2 = || {
        let mut params = params("n2", YEAR);
        params.subject_alt_names = vec![SanType::DnsName("n2".try_into().unwrap())];
        params
    };
    let mut client = named_n2();
    let mut expired = named_n2();
    let mut bound = named_n2();
    client.extended_key_usages = vec![rcgen::ExtendedKeyUsagePurpose::ClientAuth];
    expired.not_after = (system_time() - Duration::from_secs(60)).into();
    bound.subject_alt_names.push(SanType::URI("lograft://1/n2".try_into().unwrap()));
    let mut unknown = params("n4", YEAR);
    let uri = format!("lograft://{}/n4", IDENTITY.cluster);
    unknown.subject_alt_names = vec![SanType::URI(uri.try_into().unwrap())];
    for (name, params) in
        [("n4", unknown), ("client", client), ("expired", expired), ("other-cluster", bound)]
    {
        ca.issue(name, params).unwrap();
    }
    let other =
        CertificateAuthority::create(&dir.join("other"), YEAR).unwrap().issue("n2", named_n2()).unwrap();
    let Pair { cert, key } = Pair::at(dir, "other-ca");
    std::fs::rename(other.cert, cert).unwrap();
    std::fs::rename(other.key, key).unwrap();
}

fn tls(dir: &Path, name: &str) -> Arc<Tls> {
    let Pair { cert, key } = Pair::at(dir, name);
    let verifier =
        Verifier::Peers { member: name.to_owned(), peer_url: String::new(), cluster: Default::default() };
    Arc::new(
        Tls::open(PortTls::new(cert, key, Some(CertificateAuthority::files(dir).cert)), verifier).unwrap(),
    )
}

/// The peer port of n1.
struct PeerPort {
    dir: tempfile::TempDir,
    address: std::net::SocketAddr,
}

impl PeerPort {
    async fn open(routes: Routes) -> Self {
        Self::serve(routes, true).await
    }

    async fn serve(routes: Routes, has_tls: bool) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let tls = has_tls.then(|| {
            issue_certificates(dir.path());
            tls(dir.path(), "n1")
        });
        let listener = Listener::bind(([127, 0, 0, 1], 0).into()).await.unwrap();
        let address = listener.local_addr().unwrap();
        let port = Port::new(Audience::Peers, routes, 1000, Grace(TIMEOUT));
        tokio::spawn(serve(
            Box::new(listener),
            port.with_socket(SocketSettings { tls, ..Default::default() }),
            std::future::pending(),
        ));
        Self { dir, address }
    }

    /// Calls a method with this certificate. Returns the first response, or why there is none.
    async fn call(&self, identity: &str, method: &str, body: axum::body::Body) -> Result<Bytes, Status> {
        let channel = if identity == "plaintext" {
            Endpoint::from_shared(format!("http://{}", self.address))
                .unwrap()
                .connect()
                .await
                .ok()
                .map(PeerChannel::new)
        } else {
            let dialer = Dialer::new(Some(tls(self.dir.path(), identity)), None);
            dialer.connect("n1", &format!("https://{}", self.address)).await.ok()
        };
        let mut channel = channel.ok_or_else(|| Status::unavailable("no connection"))?;
        let service =
            if REPAIR_METHODS.contains(&method) { v1::repair_server::SERVICE_NAME } else { SERVICE_NAME };
        let request =
            Request::post(format!("/{service}/{method}")).header("content-type", "application/grpc");
        let request = request.body(Body::new(body)).unwrap();
        let call = async {
            let broken = |error| Status::from_error(Box::new(error));
            std::future::poll_fn(|context| channel.poll_ready(context)).await.map_err(broken)?;
            let (head, mut body) = channel.call(request).await.map_err(broken)?.into_parts();
            let mut trailers = head.headers;
            while let Some(frame) = std::future::poll_fn(|context| {
                http_body::Body::poll_frame(std::pin::Pin::new(&mut body), context)
            })
            .await
            {
                match frame?.into_data() {
                    Ok(data) if data.is_empty() => {}
                    Ok(data) => return Ok(data.slice(prefix(0).len()..)),
                    Err(frame) => trailers = frame.into_trailers().unwrap(),
                }
            }
            Err(Status::from_header_map(&trailers).unwrap_or_else(|| Status::unknown("no status")))
        };
        timeout(TIMEOUT, call).await.unwrap_or_else(|_| panic!("{method} does not respond to {identity}"))
    }
}

/// A member whose peers are n2 and n3.
struct Node {
    port: PeerPort,
    actor: PeerHandle,
    lane: mpsc::Receiver<PeerEvent>,
    mailbox: mpsc::Receiver<ClientMessage>,
    /// The fake actor's response when asked whether a sender was removed.
    removal: Option<Refusal>,
    _stop: watch::Sender<bool>,
}

/// The outcome of a call to the peer service.
#[derive(Debug)]
enum Outcome {
    /// The request had an effect, or got a response other than a refusal.
    Served,
    Refused(Status),
}

impl Node {
    async fn start() -> Self {
        Self::serve(true).await
    }

    async fn serve(has_tls: bool) -> Self {
        let (handle, mailbox) = scripted_node::handle(Limits::default());
        let (actor, lane) = PeerHandle::new(IDENTITY, testing::INCARNATION);
        let member = |id| Member { id: NodeId::new(id), name: format!("n{id}"), peer_urls: Vec::new() };
        actor.set_members(vec![member(2), member(3)]);
        let (stop, stopping) = watch::channel(false);
        let files = SnapshotFiles::new(Path::new("unused"), IDENTITY.cluster);
        let service = RaftService::new(
            actor.clone(),
            handle.clone(),
            testing::local_handshake_info(),
            files.clone(),
            stopping,
        );
        let reader = empty_log(tempfile::tempdir().unwrap().path()).reader();
        let repair = RepairService::server(
            Source::Node(Arc::new(service.clone()), reader),
            files,
            service.dialback.clone(),
        );
        let gate = Gate::new(service.with_status_source(Arc::new(EmptyStatus)));
        let port = PeerPort::serve(peer_router(handle, gate, Some(repair)), has_tls).await;
        Self { port, actor, lane, mailbox, removal: None, _stop: stop }
    }

    async fn call(&mut self, identity: &str, method: &str, body: impl Into<axum::body::Body>) -> Outcome {
        let mut call = self.port.call(identity, method, body.into()).boxed();
        let mut streams = Vec::new();
        let response = loop {
            tokio::select! {
                biased;
                _ = self.mailbox.recv() => return Outcome::Served,
                Some(event) = self.lane.recv() => match event {
                    PeerEvent::Event(Event::Refused) => {}
                    PeerEvent::StreamOpened { stream, .. } => streams.push(stream),
                    PeerEvent::StreamEnded { .. } => streams.clear(),
                    PeerEvent::Removal { respond, .. } => drop(respond.send(self.removal.clone())),
                    _ => return Outcome::Served,
                },
                response = &mut call => break response,
            }
        };
        match response {
            Err(status) => Outcome::Refused(status),
            // A forwarded request is refused in a response.
            Ok(response) if method == "Forward" => {
                match v1::ForwardResponse::decode(response).unwrap().response {
                    Some(v1::forward_response::Response::Error(error)) => {
                        Outcome::Refused(Status::aborted(error.message))
                    }
                    _ => Outcome::Served,
                }
            }
            Ok(_) => Outcome::Served,
        }
    }
}

#[test]
fn every_method_has_a_request_in_the_table() {
    /// The parts of `google.protobuf.FileDescriptorSet` that name methods.
    #[derive(Message)]
    struct Files(#[prost(message, repeated, tag = "1")] Vec<File>);
    #[derive(Message)]
    struct File(#[prost(message, repeated, tag = "6")] Vec<Described>);
    #[derive(Message)]
    struct Described(#[prost(string, tag = "1")] String, #[prost(message, repeated, tag = "2")] Vec<Method>);
    #[derive(Message)]
    struct Method(#[prost(string, tag = "1")] String);

    let mut services = Files::decode(DESCRIPTOR_SET).unwrap().0.into_iter().flat_map(|file| file.0);
    let raft = services.find(|service| service.0 == "Raft").unwrap();
    let mut described: Vec<_> = raft.1.into_iter().map(|method| method.0).collect();
    let mut tested: Vec<_> = requests().into_iter().map(|(method, _)| method).collect();
    described.sort();
    tested.sort_unstable();
    assert_eq!(described, tested);
}

#[tokio::test]
async fn every_method_refuses_every_wrong_identity() {
    for (method, request) in requests() {
        let mut node = Node::start().await;
        for identity in NON_MEMBERS.into_iter().chain(OTHER_IMPOSTORS) {
            let outcome = node.call(identity, method, framed(&request)).await;
            assert!(matches!(outcome, Outcome::Refused(_)), "{method} serves {identity}");
        }
        let outcome = node.call("n2", method, framed(&request)).await;
        assert!(matches!(outcome, Outcome::Served), "{method} must serve n2: {outcome:?}");
    }
}

fn empty_log(dir: &Path) -> Log<HostOs> {
    Log::open(HostOs, dir, IDENTITY, LogOptions::default(), EntryId::ORIGIN).unwrap().0
}

/// The peer port of a node that is repairing the directory `dir`.
async fn repairing_node(dir: &Path, auth_required_at: LogIndex) -> Routes {
    drop(empty_log(dir));
    testing::write(dir, 3).await;
    let members = [Member { id: N2, name: "n2".to_owned(), peer_urls: Vec::new() }];
    let repair = lograft_node::Repair::open(HostOs, dir, IDENTITY, &members, LogIndex::ZERO).unwrap();
    let meta =
        Meta { cluster_id: IDENTITY.cluster, node_id: IDENTITY.node, auth_required_at, ..Meta::new("n1", 1) };
    let files = SnapshotFiles::new(dir, IDENTITY.cluster);
    let dialback = crate::peer::Dialback::open(&meta, watch::Sender::default());
    let fetcher = Fetcher::new(repair, meta, Dialer::new(None, None), files.clone(), Vec::new());
    repair_peer_router(watch::channel(String::new()).1, Arc::new(fetcher), files, &dialback)
}

/// A valid request from n2 for each of the [`REPAIR_METHODS`].
fn fetch_request() -> Vec<u8> {
    let cluster_id = IDENTITY.cluster.get();
    let from = N2.get();
    let to = IDENTITY.node.get();
    v1::FetchRequest { cluster_id, from, to, first_index: 1, last_index: 1, ..Default::default() }
        .encode_to_vec()
}

#[tokio::test]
async fn only_a_member_can_fetch_data_from_a_running_or_a_repairing_node() {
    let dir = tempfile::tempdir().unwrap();
    let repairing = PeerPort::open(repairing_node(dir.path(), LogIndex::ZERO).await).await;
    let request = fetch_request();
    for method in REPAIR_METHODS {
        let mut running = Node::start().await;
        for identity in NON_MEMBERS.into_iter().chain(OTHER_IMPOSTORS).chain(["n4", "n2"]) {
            let by_running =
                matches!(running.call(identity, method, framed(&request)).await, Outcome::Served);
            let by_repairing = repairing.call(identity, method, framed(&request).into()).await.is_ok();
            assert_eq!([by_running, by_repairing], [identity == "n2"; 2], "{method} for {identity}");
        }
    }
}

#[tokio::test]
async fn no_method_waits_for_a_large_message_from_a_non_member() {
    let mut node = Node::start().await;
    for (method, _) in requests() {
        for identity in NON_MEMBERS {
            // The rest of the message never arrives.
            let announced = Ok::<_, Infallible>(prefix(MAX_UNAUTHENTICATED_BYTES + 1));
            let announced = stream::iter([announced]).chain(stream::pending());
            let outcome = node.call(identity, method, axum::body::Body::from_stream(announced)).await;
            let code =
                if SMALL_CALLS.contains(&method) { Code::InvalidArgument } else { Code::PermissionDenied };
            let is_refused = matches!(&outcome, Outcome::Refused(status) if status.code() == code);
            assert!(is_refused, "{method} for {identity}: {outcome:?}");
        }
    }
}

#[tokio::test]
async fn the_open_stream_of_a_removed_member_is_not_read_any_further() {
    let mut node = Node::start().await;
    let (parts, body) = mpsc::channel::<Result<_, Infallible>>(1);
    let body = axum::body::Body::from_stream(ReceiverStream::new(body));
    let removal = async {
        let opened = node.lane.recv().await;
        assert!(matches!(opened, Some(PeerEvent::StreamOpened { .. })), "{opened:?}");
        node.actor.set_members(Vec::new());
        parts.send(Ok(prefix(MAX_PEER_MESSAGE_BYTES))).await.unwrap();
        assert!(matches!(node.lane.recv().await, Some(PeerEvent::Event(Event::Refused))));
        assert!(matches!(node.lane.recv().await, Some(PeerEvent::StreamEnded { .. })));
    };
    let (response, ()) = tokio::join!(node.port.call("n2", "AppendEntries", body), removal);
    response.expect_err("the stream ends without a response");
}

#[tokio::test]
async fn a_removed_member_learns_of_its_removal() {
    let mut node = Node::start().await;
    let index = LogIndex::new(9);
    node.actor.set_members(Vec::new());
    node.removal = Some(Refusal::Removed { node: N2, index, is_replaced: true });
    for (method, request) in
        requests().into_iter().filter(|(method, _)| ["Handshake", "RequestVote"].contains(method))
    {
        let Outcome::Refused(status) = node.call("n2", method, framed(&request)).await else {
            panic!("{method}")
        };
        assert_eq!(wire::removed_at(&status), Some(index), "{method}");
        assert!(wire::is_replaced(&status), "{method}");
    }
}

#[tokio::test]
async fn a_bootstrapping_node_responds_only_to_its_initial_members() {
    let (callers, mut called) = mpsc::channel(16);
    let node = JoiningNode {
        name: "n1".to_owned(),
        bootstrap_cluster: Some(IDENTITY.cluster),
        incarnation: 1,
        feature_level: lograft_types::level::PREVIOUS,
        others: ["n2", "n3"].map(|name| (name.to_owned(), String::new())).into(),
        ..JoiningNode::default()
    };
    let service = JoiningNodeService::new(node, callers);
    let port = PeerPort::open(bootstrap_peer_router(service, None)).await;
    let hello_from = |cluster_id, name: &str| {
        let peer_urls = vec![format!("https://{name}:2380")];
        let hello =
            v1::HandshakeRequest { cluster_id, name: name.to_owned(), peer_urls, ..Default::default() };
        framed(&hello.encode_to_vec()).into()
    };
    let hello = |name: &str| hello_from(IDENTITY.cluster.get(), name);
    for identity in ["web1", "removed"].into_iter().chain(OTHER_IMPOSTORS) {
        for (method, request) in requests() {
            let response = port.call(identity, method, framed(&request).into()).await;
            assert!(response.is_err(), "{method} serves {identity}");
        }
        port.call(identity, "Handshake", hello("n2")).await.unwrap_err();
    }
    port.call("web1", "Handshake", hello("web1")).await.unwrap_err();
    // A certificate with a listed name from another cluster is refused, whichever cluster it claims.
    port.call("other-cluster", "Handshake", hello("n2")).await.unwrap_err();
    port.call("other-cluster", "Handshake", hello_from(1, "n2")).await.unwrap_err();
    assert!(called.try_recv().is_err(), "the node would ask a non-member whether to join its cluster");
    port.call("n2", "Handshake", hello("n2")).await.unwrap_err();
    assert_eq!(called.try_recv().unwrap().name, "n2");
    port.call("n4", "Handshake", hello("n4")).await.unwrap_err();
    assert_eq!(
        called.try_recv().unwrap().name,
        "n4",
        "a later member whose certificate is bound to the cluster"
    );

    let large = v1::JoinRequest { name: "n".repeat(MAX_UNAUTHENTICATED_BYTES), ..Default::default() };
    let refused = port.call("web1", "Join", framed(&large.encode_to_vec()).into()).await.unwrap_err();
    assert_eq!(refused.code(), Code::InvalidArgument, "{refused}");
}

#[tokio::test]
async fn no_forwarded_request_is_read_from_a_member_that_the_node_does_not_know() {
    let mut node = Node::start().await;
    let announced =
        stream::iter([Ok::<_, Infallible>(prefix(MAX_PEER_MESSAGE_BYTES))]).chain(stream::pending());
    let outcome = node.call("n4", "Forward", axum::body::Body::from_stream(announced)).await;
    assert!(matches!(outcome, Outcome::Refused(_)), "{outcome:?}");
}

#[tokio::test]
async fn a_callers_response_counts_only_for_the_cluster_that_both_certificates_fit() {
    /// Refuses every join request on behalf of cluster 2.
    async fn refuse() -> axum::response::Response {
        let answer = v1::join_response::Answer::Refused.into();
        let refusal = v1::JoinResponse {
            answer,
            cluster_id: 2,
            node_id: N2.get(),
            protocol: PROTOCOL,
            ..Default::default()
        };
        let trailers = Status::ok("").into_http::<()>().into_parts().0.headers;
        let frames = [
            http_body::Frame::data(Bytes::from(framed(&refusal.encode_to_vec()))),
            http_body::Frame::trailers(trailers),
        ];
        Response::new(axum::body::Body::new(Frames(frames.into())))
    }
    struct Frames(std::collections::VecDeque<http_body::Frame<Bytes>>);
    impl http_body::Body for Frames {
        type Data = Bytes;
        type Error = Infallible;

        fn poll_frame(
            mut self: std::pin::Pin<&mut Self>,
            _: &mut Context<'_>,
        ) -> Poll<Option<Result<http_body::Frame<Bytes>, Infallible>>> {
            Poll::Ready(self.0.pop_front().map(Ok))
        }
    }

    let port = PeerPort::open(Routes::Router(axum::Router::new().fallback(refuse))).await;
    // "other-cluster" is bound to cluster 1.
    for (identity, claimed, counts) in [("n2", 2, true), ("n2", 1, false), ("other-cluster", 2, false)] {
        let joining_node = JoiningNode {
            name: "n2".to_owned(),
            url: String::new(),
            incarnation: 1,
            feature_level: lograft_types::level::PREVIOUS,
            bootstrap_cluster: None,
            cluster_token: None,
            others: Vec::new(),
            has_lasting_address: true,
            is_local: true,
            restored_crc32c: None,
            is_tentative: false,
            waits_for_all: true,
            calls: Default::default(),
            rejoin: None,
            dialer: Dialer::new(Some(tls(port.dir.path(), identity)), None),
        };
        let peer_urls = vec![format!("https://{}", port.address)];
        let caller = Caller { name: "n1".to_owned(), cluster: ClusterId::new(claimed), peer_urls, wants: N2 };
        assert_eq!(joining_node.ask_caller(&caller).await.is_some(), counts, "{identity}, cluster {claimed}");
    }
}

#[tokio::test]
async fn a_handshake_for_a_former_id_reports_only_a_replacement_within_the_lineage() {
    let mut node = Node::start().await;
    node.actor.committed_members.send_modify(|members| members.lineage = 5);
    for (lineage, is_replaced, is_reported) in
        [(5, true, true), (5, false, false), (0, true, false), (6, true, false)]
    {
        node.removal = Some(Refusal::Removed { node: N2, index: LogIndex::new(9), is_replaced });
        let cluster = ClusterIdentity::from(Instance { lineage, ..Instance::new(IDENTITY.cluster) });
        let hello = v1::HandshakeRequest {
            cluster_id: IDENTITY.cluster.get(),
            from: N2.get(),
            to: 99,
            protocol: PROTOCOL,
            cluster_identity: wire::identity::json(&cluster),
            ..Default::default()
        };
        let outcome = node.call("n2", "Handshake", framed(&hello.encode_to_vec())).await;
        let Outcome::Refused(status) = outcome else { panic!("the handshake was accepted") };
        assert_eq!(wire::removed_at(&status).is_some(), is_reported, "{lineage}, {is_replaced}");
    }
}

#[derive(Debug)]
struct EmptyStatus;

impl crate::peer::service::StatusSource for EmptyStatus {
    fn encoded(
        &self,
        _: v1::MemberStatusRequest,
    ) -> futures_util::future::BoxFuture<'_, Result<Vec<u8>, String>> {
        Box::pin(async { Ok(Vec::new()) })
    }
}
