//! Fake peers and snapshots for tests.

use std::path::Path;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use bytes::Bytes;
use lograft_kv::{Command, Effect, OpEffect, Outcome, Store, TxnEffect, VersionedValue};
use lograft_node::{
    DiskWatermark, Envelope, Event, ForwardResponse, HandshakeInfo, SnapshotInfo, SnapshotOrder,
};
use lograft_storage::HostOs;
use lograft_storage::snapshot::{SnapshotFile, SnapshotHeader};
use lograft_types::{
    ClusterId, EntryId, Identity, LogIndex, Member, Membership, NodeId, Revision, Term, level,
};
use tokio::net::TcpListener;
use tokio::sync::{Semaphore, mpsc, oneshot};
use tokio::time::timeout;
use tokio_stream::wrappers::{ReceiverStream, TcpListenerStream};
use tonic::transport::Server;
use tonic::{Request, Response, Status, Streaming};

use super::wire;
use lograft_actor::snapshot_files::SnapshotFiles;
use lograft_proto::v1;
use lograft_proto::v1::raft_server::{Raft, RaftServer};

pub(super) const CLUSTER: ClusterId = crate::scripted_node::CLUSTER;
/// The node under test.
pub(super) const IDENTITY: Identity = Identity { cluster: CLUSTER, node: NodeId::new(1) };
/// The incarnation of the tested node's data directory.
pub(super) const INCARNATION: u64 = 11;
/// After this time a test fails instead of hanging.
pub(super) const TIMEOUT: Duration = Duration::from_secs(20);
/// The term of the last entry in each test snapshot.
pub(super) const FILE_TERM: Term = Term::new(2);

/// Returns the leader's response to a write that returns a value of `value_bytes`.
pub(super) fn applied_write(value_bytes: usize) -> ForwardResponse {
    let stored = VersionedValue { value: vec![7; value_bytes].into(), ..VersionedValue::default() };
    let effects = vec![OpEffect::Got(Some(stored.with_key(&Bytes::from_static(b"k"))))];
    let effect = Effect::Txn(TxnEffect { succeeded: true, effects });
    ForwardResponse::Applied { id: EntryId::ORIGIN, outcome: Outcome { revision: Revision::new(9), effect } }
}

/// Runs `test` on a runtime where no blocking job starts until the test drops its argument.
pub(super) fn with_blocked_jobs(test: impl AsyncFnOnce(oneshot::Sender<()>)) {
    let mut builder = tokio::runtime::Builder::new_current_thread();
    let runtime = builder.max_blocking_threads(1).enable_all().build().unwrap();
    let (blocker, released) = oneshot::channel();
    runtime.spawn_blocking(|| released.blocking_recv());
    runtime.block_on(test(blocker));
}

/// Returns node 1's handshake information.
pub(super) fn handshake_info() -> HandshakeInfo {
    HandshakeInfo {
        name: "n1".to_owned(),
        client_urls: vec!["http://n1:2379".to_owned()],
        peer_urls: vec!["http://n1:2380".to_owned()],
        feature_level: level::CURRENT,
        auto_finalize_ms: None,
        incarnation: INCARNATION,
        added_index: LogIndex::ZERO,
        run_id: 5,
        has_peer_tls: true,
        log: None,
    }
}

/// Returns node 1's handshake information, before any peer has reached it.
pub(super) fn local_handshake_info() -> super::LocalHandshakeInfo {
    super::LocalHandshakeInfo::new(handshake_info(), None)
}

/// Serves a peer. Returns its URL, and a sender that stops it when dropped.
pub(super) async fn serve(peer: impl Raft) -> (String, oneshot::Sender<()>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let (stop, stopped) = oneshot::channel::<()>();
    let server = Server::builder().add_service(RaftServer::new(peer));
    let incoming = TcpListenerStream::new(listener);
    tokio::spawn(server.serve_with_incoming_shutdown(incoming, async { drop(stopped.await) }));
    (url, stop)
}

/// Writes a snapshot of a store with `keys` keys. Each takes about 1 KiB and was set by its own entry.
pub(super) async fn write(dir: &Path, keys: u64) -> (SnapshotFile<HostOs>, SnapshotInfo) {
    let mut store = Store::new();
    for number in 1..=keys {
        let value = Bytes::from(format!("{number:01000}"));
        let set = Command::Set { key: Bytes::from(format!("k{number}")), value, if_mod_revision: None };
        store.apply_command(LogIndex::new(number), &set);
    }
    let member = |number: u64| Member {
        id: NodeId::new(number),
        name: format!("n{number}"),
        peer_urls: vec![format!("http://n{number}:2380")],
    };
    let header = SnapshotHeader {
        cluster: CLUSTER,
        last: EntryId::new(FILE_TERM, LogIndex::new(keys)),
        revision: store.revision(),
        state_hash: store.state_hash(),
        configuration: Membership::first(&[member(1), member(2), member(3)]),
        keys: store.len() as u64,
        outline: Default::default(),
    };
    let files = SnapshotFiles::new(dir, CLUSTER);
    let order = SnapshotOrder {
        header,
        lines: store.lines(),
        bytes_per_second: u64::MAX,
        priority: lograft_storage::snapshot::Priority::Space,
    };
    let Event::SnapshotWritten(Ok(info)) = files.write(order, None, || true, || false).await else {
        panic!("the disk works")
    };
    (files.open_file(info.id).expect("the snapshot was just written"), info)
}

/// The requests on a stream to the peer, and where the responses go.
pub(super) struct Stream<Q, A> {
    pub(super) requests: Streaming<Q>,
    pub(super) answers: mpsc::Sender<Result<A, Status>>,
    /// The client's address, which identifies the connection.
    remote: Option<std::net::SocketAddr>,
}

pub(super) type Appends = Stream<v1::AppendEntriesRequest, v1::AppendEntriesResponse>;
pub(super) type Forwards = Stream<v1::ForwardRequest, v1::ForwardResponse>;

/// Returns the handshake information of a peer at `url`.
pub(super) fn peer_handshake_info(url: &str) -> HandshakeInfo {
    HandshakeInfo {
        name: "n2".to_owned(),
        client_urls: vec!["http://n2:2379".to_owned()],
        peer_urls: vec![url.to_owned()],
        feature_level: lograft_types::level::PREVIOUS,
        auto_finalize_ms: None,
        incarnation: 12,
        added_index: LogIndex::new(13),
        has_peer_tls: true,
        log: None,
        run_id: 6,
    }
}

/// A fake peer that hands each stream to the test.
struct Peer {
    /// The identity that the peer claims in handshakes and votes.
    claims: PeerClaims,
    /// The URL at which the peer is served.
    url: Arc<OnceLock<String>>,
    /// A permit for each stream that may open.
    open: Arc<Semaphore>,
    handshakes: mpsc::Sender<v1::HandshakeRequest>,
    appends: mpsc::Sender<Appends>,
    forwards: mpsc::Sender<Forwards>,
}

#[derive(Clone, Copy)]
pub(super) struct PeerClaims {
    pub(super) in_handshake: NodeId,
    pub(super) with_votes: NodeId,
    pub(super) protocol: u32,
}

#[tonic::async_trait]
impl Raft for Peer {
    async fn handshake(
        &self,
        request: Request<v1::HandshakeRequest>,
    ) -> Result<Response<v1::HandshakeResponse>, Status> {
        // Drop the handshake if the channel is full: some tests never read it.
        drop(self.handshakes.try_send(request.into_inner()));
        let from = self.claims.in_handshake;
        let envelope = Envelope { cluster: IDENTITY.cluster, from, to: IDENTITY.node, incarnation: 12 };
        let handshake_info = peer_handshake_info(self.url.get().map_or("", String::as_str));
        let response = wire::handshake_response_to_wire(envelope, handshake_info, DiskWatermark::default());
        Ok(Response::new(v1::HandshakeResponse { protocol: self.claims.protocol, ..response }))
    }

    /// Responds with a configuration of only this peer and the node under test.
    async fn join(&self, _: Request<v1::JoinRequest>) -> Result<Response<v1::JoinResponse>, Status> {
        let member = |id: NodeId, name: &str| Member {
            id,
            name: name.to_owned(),
            peer_urls: vec![format!("http://{name}:2380")],
        };
        let members = [member(IDENTITY.node, "n1"), member(self.claims.in_handshake, "n5")];
        let membership = Membership::first(&members).encode().expect("the configuration is valid").into();
        let answer = v1::join_response::Answer::Joined.into();
        Ok(Response::new(v1::JoinResponse {
            answer,
            membership,
            protocol: self.claims.protocol,
            ..Default::default()
        }))
    }

    async fn status(
        &self,
        _: Request<v1::MemberStatusRequest>,
    ) -> Result<Response<v1::MemberStatusResponse>, Status> {
        Err(Status::unimplemented("the fake peer does not serve Status"))
    }

    type AppendEntriesStream = ReceiverStream<Result<v1::AppendEntriesResponse, Status>>;

    async fn append_entries(
        &self,
        request: Request<Streaming<v1::AppendEntriesRequest>>,
    ) -> Result<Response<Self::AppendEntriesStream>, Status> {
        let may_open = self.open.acquire().await.map_err(|_| Status::unavailable("the peer stops"))?;
        may_open.forget();
        let (answers, answered) = mpsc::channel(16);
        let stream = Stream { remote: request.remote_addr(), requests: request.into_inner(), answers };
        self.appends.send(stream).await.map_err(|_| Status::unavailable("the test is over"))?;
        Ok(Response::new(ReceiverStream::new(answered)))
    }

    async fn request_vote(
        &self,
        _: Request<v1::RequestVoteRequest>,
    ) -> Result<Response<v1::RequestVoteResponse>, Status> {
        Ok(Response::new(v1::RequestVoteResponse {
            cluster_id: IDENTITY.cluster.get(),
            from: self.claims.with_votes.get(),
            to: IDENTITY.node.get(),
            term: 1,
            vote_granted: true,
            ..Default::default()
        }))
    }

    async fn compare_hashes(
        &self,
        _: Request<v1::CompareHashesRequest>,
    ) -> Result<Response<v1::CompareHashesResponse>, Status> {
        Ok(Response::new(v1::CompareHashesResponse {}))
    }

    async fn timeout_now(
        &self,
        _: Request<v1::TimeoutNowRequest>,
    ) -> Result<Response<v1::TimeoutNowResponse>, Status> {
        Err(Status::unimplemented("the fake peer does not serve TimeoutNow"))
    }

    async fn liveness(
        &self,
        _: Request<Streaming<v1::LivenessRequest>>,
    ) -> Result<Response<v1::LivenessResponse>, Status> {
        Err(Status::unimplemented("the fake peer does not serve Liveness"))
    }

    type ForwardStream = ReceiverStream<Result<v1::ForwardResponse, Status>>;

    async fn forward(
        &self,
        request: Request<Streaming<v1::ForwardRequest>>,
    ) -> Result<Response<Self::ForwardStream>, Status> {
        self.open.acquire().await.map_err(|_| Status::unavailable("the peer stops"))?.forget();
        let (answers, answered) = mpsc::channel(16);
        let stream = Stream { remote: request.remote_addr(), requests: request.into_inner(), answers };
        self.forwards.send(stream).await.map_err(|_| Status::unavailable("the test is over"))?;
        Ok(Response::new(ReceiverStream::new(answered)))
    }

    type InstallSnapshotStream = ReceiverStream<Result<v1::InstallSnapshotResponse, Status>>;

    async fn install_snapshot(
        &self,
        _: Request<Streaming<v1::InstallSnapshotRequest>>,
    ) -> Result<Response<Self::InstallSnapshotStream>, Status> {
        Err(Status::unimplemented("a link sends no snapshots"))
    }
}

/// A running fake peer, and the requests that it receives.
pub(super) struct AtPeer {
    pub(super) url: String,
    /// A permit for each stream that may open.
    pub(super) open: Arc<Semaphore>,
    pub(super) handshakes: mpsc::Receiver<v1::HandshakeRequest>,
    pub(super) appends: mpsc::Receiver<Appends>,
    pub(super) forwards: mpsc::Receiver<Forwards>,
    /// The latest link's stream of entries.
    pub(super) entries: Option<Appends>,
    /// Its stream of read indexes and renewals.
    pub(super) controls: Option<Forwards>,
    _stop: oneshot::Sender<()>,
}

impl AtPeer {
    /// Lets a link open its streams. Returns the heartbeat and forward streams, and keeps the entry stream.
    pub(super) async fn opened(&mut self) -> (Appends, Forwards) {
        self.open.add_permits(3);
        let forwards = timeout(TIMEOUT, self.forwards.recv()).await.expect("in time").expect("forwards");
        let mut heartbeats = None;
        for _ in 0..2 {
            let appends = timeout(TIMEOUT, self.appends.recv()).await.expect("in time").expect("appends");
            let kind = if appends.remote == forwards.remote { &mut self.entries } else { &mut heartbeats };
            *kind = Some(appends);
        }
        let heartbeats = heartbeats.expect("heartbeats have a connection of their own");

        self.open.add_permits(1);
        let controls = timeout(TIMEOUT, self.forwards.recv()).await.expect("in time").expect("controls");
        assert_eq!(controls.remote, heartbeats.remote, "read indexes and renewals do not wait behind data");
        self.controls = Some(controls);
        (heartbeats, forwards)
    }
}

/// Serves a peer that hands each stream to the test.
pub(super) async fn peer(claims: PeerClaims) -> AtPeer {
    let open = Arc::new(Semaphore::new(0));
    let own_url = Arc::new(OnceLock::new());
    let (to_handshakes, handshakes) = mpsc::channel(4);
    let (to_appends, appends) = mpsc::channel(4);
    let (to_forwards, forwards) = mpsc::channel(4);
    let peer = Peer {
        claims,
        url: Arc::clone(&own_url),
        open: Arc::clone(&open),
        handshakes: to_handshakes,
        appends: to_appends,
        forwards: to_forwards,
    };
    let (url, stop) = serve(peer).await;
    let url = own_url.get_or_init(|| url).clone();
    AtPeer { url, open, handshakes, appends, forwards, entries: None, controls: None, _stop: stop }
}

pub(super) async fn next<Q, A>(stream: &mut Stream<Q, A>) -> Q {
    timeout(TIMEOUT, stream.requests.message()).await.expect("in time").expect("whole").expect("more")
}
