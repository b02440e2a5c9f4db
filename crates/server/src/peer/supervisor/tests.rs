//! A whole actor and its links, with the test in place of the other nodes.

use bytes::Bytes;
use lograft_kv::Command;
use lograft_node::HandshakeInfo;
use lograft_node::config::limits::Limits;
use lograft_node::{
    AppendRequest, ClientRequest, ClientResponse, DiskWatermark, NodeConfig, PeerRequest, RequestError,
    StartState,
};
use lograft_raft as raft;
use lograft_storage::{Log, LogOptions, LogReport, LogThread};
use lograft_types::{EntryId, LogIndex, Member, NodeId, Term};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::timeout;

use super::*;
use crate::peer::testing::{self, AtPeer, IDENTITY, INCARNATION, PeerClaims, TIMEOUT, next};
use crate::peer::wire::PROTOCOL;
use lograft_actor::{Actor, ActorEnd, NodeHandle, OpenedDisk, RequestOptions};

const N2: NodeId = NodeId::new(2);
const N3: NodeId = NodeId::new(3);
/// A node that is not in the configuration.
const N4: NodeId = NodeId::new(4);

/// Node 1 of three. Node 2 is served by the test, and node 3 has no address.
struct Bench {
    handle: NodeHandle,
    peers: PeerHandle,
    n2: AtPeer,
    actor: JoinHandle<ActorEnd>,
    supervisor: JoinHandle<()>,
    _data: tempfile::TempDir,
}

impl Drop for Bench {
    fn drop(&mut self) {
        self.actor.abort();
        self.supervisor.abort();
    }
}

async fn peer(id: NodeId) -> AtPeer {
    testing::peer(PeerClaims { in_handshake: id, with_votes: id, protocol: PROTOCOL }).await
}

impl Bench {
    async fn new() -> Self {
        let n2 = peer(N2).await;
        let data = tempfile::tempdir().unwrap();
        let (log, recovered) =
            Log::open(HostOs, data.path(), IDENTITY, LogOptions::default(), EntryId::ORIGIN).unwrap();
        let (reports, log_reports) = watch::channel(LogReport {
            credit_bytes: 1 << 20,
            segment_bytes: 1 << 20,
            ..LogReport::default()
        });
        let reader = log.reader();
        let log = LogThread::spawn(log, move |report| drop(reports.send_replace(report)));
        let member = |id: NodeId, peer_urls| Member { id, name: format!("n{id}"), peer_urls };
        let config = NodeConfig {
            limits: Limits { request_timeout_ms: 60_000, ..Limits::default() },
            // A very long election timeout keeps the node from campaigning.
            raft: raft::Config { election_timeout_ticks: 100_000, ..raft::Config::new(IDENTITY.node) },
            ..NodeConfig::new(IDENTITY, INCARNATION, "n1")
        };
        let files = SnapshotFiles::new(data.path(), IDENTITY.cluster);
        let start_state = StartState::empty(&[
            member(IDENTITY.node, Vec::new()),
            member(N2, vec![n2.url.clone()]),
            member(N3, Vec::new()),
        ]);
        let disk = OpenedDisk { files: files.clone(), start_state, recovered, log, reader: reader.clone() };
        let (actor, handle, peers, peer_queues) = Actor::new(config, disk, log_reports, Arc::default());
        let supervisor = supervisor(peer_queues, peers.clone(), files, reader);
        let supervisor = tokio::spawn(supervisor.run());
        let actor = tokio::spawn(actor.run(std::future::pending()));
        Self { handle, peers, n2, actor, supervisor, _data: data }
    }

    /// Delivers a handshake in which `from` advertises the URL of `at`.
    async fn handshake(&self, from: NodeId, at: &AtPeer) {
        let handshake_info = HandshakeInfo {
            name: format!("n{from}"),
            peer_urls: vec![at.url.clone()],
            ..HandshakeInfo::default()
        };
        self.peers.handshake(from, handshake_info, DiskWatermark::default()).await.unwrap();
    }

    /// Delivers a heartbeat from `leader`.
    async fn leads(&self, leader: NodeId, term: u64) {
        let (responses, _answered) = mpsc::channel(4);
        let reply_to = self.peers.stream_opened(&responses, Default::default()).await.unwrap();
        let heartbeat = AppendRequest {
            term: Term::new(term),
            leader,
            prev: EntryId::ORIGIN,
            entries: Vec::new(),
            commit: LogIndex::ZERO,
            request_id: 1,
            read_round: 0,
        };
        let envelope =
            lograft_node::Envelope { from: leader, to: IDENTITY.node, ..self.peers.envelope_to(leader) };
        self.peers.append(envelope, reply_to, PeerRequest::Append(heartbeat)).await.unwrap();
    }

    /// Submits a client write.
    fn ask(&self) -> JoinHandle<Result<ClientResponse, RequestError>> {
        let handle = self.handle.clone();
        let key = Bytes::from_static(b"k");
        let value = Bytes::from_static(b"v");
        let request = ClientRequest::Write(Command::Set { key, value, if_mod_revision: None });
        tokio::spawn(async move { handle.request(request, RequestOptions::default()).await })
    }
}

/// Asserts that the write fails with an unknown outcome.
async fn is_lost(asked: JoinHandle<Result<ClientResponse, RequestError>>) {
    let result = timeout(TIMEOUT, asked).await.expect("in time").unwrap();
    assert!(matches!(result, Err(RequestError::UnknownOutcome { .. })), "{result:?}");
}

#[tokio::test]
async fn links_come_and_go_with_a_leader_outside_the_configuration_and_the_others_stay() {
    let mut bench = Bench::new().await;
    let (_appends, mut to_n2) = bench.n2.opened().await;
    let mut here = peer(N4).await;
    let mut there = peer(N4).await;

    // The node is linked, and gets the client's request.
    bench.handshake(N4, &here).await;
    bench.leads(N4, 1).await;
    let first = bench.ask();
    let (appends_here, mut to_here) = here.opened().await;
    assert_eq!(next(&mut to_here).await.to, N4.get());

    // The leader has a new address. The request in flight gets no response, and the next one goes to the new address.
    bench.handshake(N4, &there).await;
    let mut entries = here.entries.take().expect("the entry stream is open");
    let no_more = timeout(TIMEOUT, entries.requests.message()).await.expect("the link is replaced");
    assert!(no_more.expect("in order").is_none());
    drop(entries);
    let no_more = timeout(TIMEOUT, to_here.requests.message()).await.expect("the old session ends");
    assert!(no_more.expect("in order").is_none());
    drop((appends_here, to_here, here.controls.take()));
    is_lost(first).await;
    let second = bench.ask();
    let (_appends_there, mut to_there) = there.opened().await;
    assert_eq!(next(&mut to_there).await.to, N4.get());

    // Another node becomes the leader.
    bench.leads(N2, 2).await;
    is_lost(second).await;
    timeout(TIMEOUT, to_there.answers.closed()).await.expect("the link has ended");
    let _third = bench.ask();
    assert_eq!(next(&mut to_n2).await.to, N2.get(), "on the stream that was opened first");
    for (at, peer) in [&bench.n2, &here, &there].into_iter().enumerate() {
        assert_eq!(peer.handshakes.len(), 2, "{at} is linked once, with two connections");
    }
}

#[tokio::test]
async fn a_node_that_advertises_the_same_url_again_keeps_its_link() {
    let bench = Bench::new().await;
    let mut n4 = peer(N4).await;
    bench.handshake(N4, &n4).await;
    bench.leads(N4, 1).await;
    let (_appends, mut forwards) = n4.opened().await;
    bench.handshake(N4, &n4).await;
    bench.leads(N4, 2).await;
    let _asked = bench.ask();
    assert_eq!(next(&mut forwards).await.to, N4.get());
    assert_eq!(n4.handshakes.len(), 2, "one for each connection");
}

fn supervisor(
    peer_queues: mpsc::UnboundedReceiver<PeerQueueHandle>,
    actor: PeerHandle,
    files: SnapshotFiles,
    reader: LogReader<HostOs>,
) -> Supervisor {
    Supervisor {
        peer_queues,
        actor,
        dialer: Dialer::default(),
        files,
        writes: None,
        reader,
        handshake_info: testing::local_handshake_info(),
        silence: TIMEOUT,
        metrics: Arc::default(),
        tasks: JoinSet::new(),
    }
}

/// A supervisor without links. Dropping the sender ends it.
fn idle() -> (Supervisor, mpsc::UnboundedSender<PeerQueueHandle>, tempfile::TempDir) {
    let data = tempfile::tempdir().unwrap();
    let (log, _) = Log::open(HostOs, data.path(), IDENTITY, LogOptions::default(), EntryId::ORIGIN).unwrap();
    let (begun, peer_queues) = mpsc::unbounded_channel();
    let (peers, _lane) = PeerHandle::new(IDENTITY, INCARNATION);
    let files = SnapshotFiles::new(data.path(), IDENTITY.cluster);
    (supervisor(peer_queues, peers, files, log.reader()), begun, data)
}

#[tokio::test]
#[should_panic(expected = "the link is broken")]
async fn a_link_that_panics_takes_the_supervisor_with_it() {
    let (mut supervisor, _begun, _data) = idle();
    supervisor.tasks.spawn(async {});
    supervisor.tasks.spawn(async { panic!("the link is broken") });
    let _ = timeout(TIMEOUT, supervisor.run()).await;
}

#[tokio::test]
async fn the_supervisor_exits_after_the_actor_and_the_last_link() {
    let (mut supervisor, begun, _data) = idle();
    let (end, ended) = tokio::sync::oneshot::channel::<()>();
    supervisor.tasks.spawn(async { drop(ended.await) });
    let mut supervisor = tokio::spawn(supervisor.run());
    drop(begun);
    tokio::task::yield_now().await;
    assert!(!supervisor.is_finished(), "a link is left");
    drop(end);
    timeout(TIMEOUT, &mut supervisor).await.expect("in time").expect("in order");
}
