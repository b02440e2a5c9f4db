//! Tests the snapshot sender over a real connection, with the test in place of the peer and the actor.

use std::sync::Arc;

use lograft_node::config::limits::Limits;
use lograft_node::space::buffer_sizes::BufferSizes;
use lograft_node::{Event, PeerMessage};
use lograft_raft::AppendEntries;
use lograft_storage::snapshot::snapshot_path;
use lograft_storage::{Log, LogOptions};
use lograft_types::{EntryId, Identity, LogIndex, NodeId, Term};
use tokio::sync::oneshot;
use tonic::{Request, Response as Answer, Status};

use super::*;
use crate::peer::Link;
use crate::peer::testing::{self, CLUSTER};
use lograft_actor::{Outbox, PeerEvent};
use lograft_proto::v1::raft_server::Raft;

const IDENTITY: Identity = Identity { cluster: CLUSTER, node: NodeId::new(1) };
const PEER: NodeId = NodeId::new(2);
const WAIT: Duration = Duration::from_secs(20);

type Answers<T> = ReceiverStream<Result<T, Status>>;

/// A snapshot transfer as the peer receives it.
struct Incoming {
    requests: Streaming<v1::InstallSnapshotRequest>,
    answers: mpsc::Sender<Result<v1::InstallSnapshotResponse, Status>>,
}

/// The peer: it hands each transfer and each append to the test.
struct Peer {
    transfers: mpsc::Sender<Incoming>,
    appends: mpsc::Sender<v1::AppendEntriesRequest>,
}

#[tonic::async_trait]
impl Raft for Peer {
    async fn handshake(
        &self,
        _: Request<v1::HandshakeRequest>,
    ) -> Result<Answer<v1::HandshakeResponse>, Status> {
        Ok(Answer::new(v1::HandshakeResponse {
            protocol: wire::PROTOCOL,
            cluster_id: CLUSTER.get(),
            from: PEER.get(),
            to: IDENTITY.node.get(),
            ..Default::default()
        }))
    }

    async fn join(&self, _: Request<v1::JoinRequest>) -> Result<Answer<v1::JoinResponse>, Status> {
        Err(Status::unimplemented("the fake peer does not serve Join"))
    }

    async fn status(
        &self,
        _: Request<v1::MemberStatusRequest>,
    ) -> Result<Answer<v1::MemberStatusResponse>, Status> {
        Err(Status::unimplemented("the fake peer does not serve Status"))
    }

    type AppendEntriesStream = Answers<v1::AppendEntriesResponse>;

    async fn append_entries(
        &self,
        request: Request<Streaming<v1::AppendEntriesRequest>>,
    ) -> Result<Answer<Self::AppendEntriesStream>, Status> {
        let (answers, answered) = mpsc::channel(1);
        let appends = self.appends.clone();
        let mut requests = request.into_inner();
        tokio::spawn(async move {
            while let Ok(Some(append)) = requests.message().await {
                let _ = appends.send(append).await;
            }
            drop(answers);
        });
        Ok(Answer::new(ReceiverStream::new(answered)))
    }

    async fn request_vote(
        &self,
        _: Request<v1::RequestVoteRequest>,
    ) -> Result<Answer<v1::RequestVoteResponse>, Status> {
        Err(Status::unimplemented("nobody campaigns"))
    }

    async fn compare_hashes(
        &self,
        _: Request<v1::CompareHashesRequest>,
    ) -> Result<Answer<v1::CompareHashesResponse>, Status> {
        Ok(Answer::new(v1::CompareHashesResponse {}))
    }

    async fn timeout_now(
        &self,
        _: Request<v1::TimeoutNowRequest>,
    ) -> Result<Answer<v1::TimeoutNowResponse>, Status> {
        Err(Status::unimplemented("the fake peer does not serve TimeoutNow"))
    }

    async fn liveness(
        &self,
        _: Request<Streaming<v1::LivenessRequest>>,
    ) -> Result<Answer<v1::LivenessResponse>, Status> {
        Err(Status::unimplemented("the fake peer does not serve Liveness"))
    }

    type ForwardStream = Answers<v1::ForwardResponse>;

    async fn forward(
        &self,
        _: Request<Streaming<v1::ForwardRequest>>,
    ) -> Result<Answer<Self::ForwardStream>, Status> {
        // The stream stays open and idle until the test ends.
        let (answers, answered) = mpsc::channel(1);
        tokio::spawn(async move { answers.closed().await });
        Ok(Answer::new(ReceiverStream::new(answered)))
    }

    type InstallSnapshotStream = Answers<v1::InstallSnapshotResponse>;

    async fn install_snapshot(
        &self,
        request: Request<Streaming<v1::InstallSnapshotRequest>>,
    ) -> Result<Answer<Self::InstallSnapshotStream>, Status> {
        let (answers, answered) = mpsc::channel(64);
        let incoming = Incoming { requests: request.into_inner(), answers };
        self.transfers.send(incoming).await.map_err(|_| Status::unavailable("the test is over"))?;
        Ok(Answer::new(ReceiverStream::new(answered)))
    }
}

/// A snapshot sender with a snapshot, and access to both ends.
struct Bench {
    wanted: watch::Sender<Option<Transfer>>,
    lane: mpsc::Receiver<PeerEvent>,
    actor: PeerHandle,
    peer: Member,
    transfers: mpsc::Receiver<Incoming>,
    appends: mpsc::Receiver<v1::AppendEntriesRequest>,
    info: SnapshotInfo,
    bytes: Vec<u8>,
    data: tempfile::TempDir,
    snapshot_sender: tokio::task::JoinHandle<()>,
    urls: watch::Sender<Vec<String>>,
    _stop: oneshot::Sender<()>,
}

impl Drop for Bench {
    fn drop(&mut self) {
        self.snapshot_sender.abort();
    }
}

impl Bench {
    async fn new() -> Self {
        let (to_transfers, transfers) = mpsc::channel(4);
        let (to_appends, appends) = mpsc::channel(64);
        let peer = Peer { transfers: to_transfers, appends: to_appends };
        let (url, _stop) = testing::serve(peer).await;

        let data = tempfile::tempdir().unwrap();
        let (file, info) = testing::write(data.path(), 4000).await;
        let bytes = file.read_bytes(0, usize::MAX).unwrap();
        let (actor, lane) = PeerHandle::new(IDENTITY, testing::INCARNATION);
        let (wanted, transfers_wanted) = watch::channel(None);
        let peer = Member { id: PEER, name: "n2".to_owned(), peer_urls: vec![url] };
        let urls = watch::Sender::new(peer.peer_urls.clone());
        let snapshot_sender = SnapshotSender {
            peer: peer.clone(),
            urls: urls.subscribe(),
            dialer: Dialer::default(),
            actor: actor.clone(),
            files: SnapshotFiles::new(data.path(), CLUSTER),
            writes: None,
            transfers: transfers_wanted,
        };
        let snapshot_sender = tokio::spawn(snapshot_sender.run());
        Self {
            wanted,
            lane,
            actor,
            peer,
            transfers,
            appends,
            info,
            bytes,
            data,
            snapshot_sender,
            urls,
            _stop,
        }
    }

    fn want(&self, term: u64) {
        let id = self.info.id;
        let bytes_per_second = 1 << 30;
        let transfer = Transfer { to: PEER, term: Term::new(term), id, bytes_per_second };
        self.wanted.send_replace(Some(transfer));
    }

    /// Waits for a transfer of this term to start.
    async fn begins(&mut self, term: u64) -> Incoming {
        let incoming =
            timeout(WAIT, self.transfers.recv()).await.expect("the transfer starts").expect("a peer");
        let mut incoming = incoming;
        let first = incoming.next().await;
        assert_eq!((first.term, first.leader_id, first.from), (term, 1, 1));
        assert_eq!((first.cluster_id, first.to), (CLUSTER.get(), PEER.get()));
        assert_eq!((first.snapshot_index, first.size_bytes), (4000, self.info.size_bytes));
        assert_eq!((first.snapshot_id, first.offset), (self.info.id.crc32c.into(), 0));
        assert!(first.data.is_empty(), "the first message only announces the snapshot");
        incoming
    }

    async fn next_event(&mut self) -> Event {
        match timeout(WAIT, self.lane.recv())
            .await
            .expect("the node receives an event")
            .expect("the sender is running")
        {
            PeerEvent::Event(event) => event,
            other => panic!("{other:?}"),
        }
    }

    /// Asserts that the transfer of this term is reported as failed.
    async fn fails(&mut self, term: u64) {
        let event = self.next_event().await;
        let is_failed =
            matches!(&event, Event::TransferFailed { to: PEER, term: actual } if actual.get() == term);
        assert!(is_failed, "{event:?}");
    }

    /// Asserts that the local snapshot is reported as corrupt.
    async fn expect_corruption(&mut self, wrong: &str) {
        let event = self.next_event().await;
        let Event::SnapshotCorrupt { id, reason } = event else { panic!("{event:?}") };
        assert_eq!(id, self.info.id);
        assert!(reason.contains(wrong) && reason.contains("0000000000000fa0.db"), "{reason}");
    }

    fn response(&self, term: u64, next_offset: u64) -> v1::InstallSnapshotResponse {
        let envelope = Envelope { cluster: CLUSTER, from: PEER, to: IDENTITY.node, incarnation: 0 };
        wire::received_to_wire(envelope, Term::new(term), next_offset)
    }

    /// Receives the rest of the snapshot, and completes the transfer.
    async fn arrives(&mut self, mut incoming: Incoming, term: u64, from: u64) {
        incoming.answer(self.response(term, from)).await;
        let mut offset = from;
        while offset < self.info.size_bytes {
            let chunk = incoming.next().await;
            assert_eq!((chunk.offset, chunk.crc32c), (offset, crc32c::crc32c(&chunk.data)));
            let start = usize::try_from(offset).unwrap();
            assert_eq!(chunk.data, self.bytes[start..start + chunk.data.len()]);
            offset += chunk.data.len() as u64;
            incoming.answer(self.response(term, offset)).await;
        }
        // The peer repeats its acknowledgement while it verifies the snapshot.
        incoming.answer(self.response(term, offset)).await;
        let last = v1::InstallSnapshotResponse {
            installed: true,
            commit_index: 4000,
            ..self.response(term, offset)
        };
        incoming.answer(last).await;
        let Event::PeerResponse { envelope, response: Response::InstallSnapshot(response) } =
            self.next_event().await
        else {
            panic!("the peer's response")
        };
        assert_eq!(envelope.from, PEER);
        assert_eq!((response.commit, response.installed), (LogIndex::new(4000), true));
    }
}

impl Incoming {
    async fn next(&mut self) -> v1::InstallSnapshotRequest {
        timeout(WAIT, self.requests.message()).await.expect("in time").expect("whole").expect("more")
    }

    async fn answer(&self, answer: v1::InstallSnapshotResponse) {
        self.answers.send(Ok(answer)).await.unwrap();
    }

    /// Waits for the sender to close the stream, draining any chunks that it had already sent.
    async fn ends(&mut self) {
        let gone = async { while let Ok(Some(_)) = self.requests.message().await {} };
        timeout(WAIT, gone).await.expect("the sender aborts the transfer");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_transfer_resumes_at_the_peers_offset_and_stays_within_its_window() {
    let mut bench = Bench::new().await;
    bench.want(3);
    let incoming = bench.begins(3).await;
    bench.arrives(incoming, 3, 0).await;

    bench.want(4);
    let mut incoming = bench.begins(4).await;
    let from = 1000;
    incoming.answer(bench.response(4, from)).await;
    let mut offset = from;
    while offset < from + WINDOW_BYTES {
        let chunk = incoming.next().await;
        assert_eq!(chunk.offset, offset);
        offset += chunk.data.len() as u64;
    }
    // Real time must pass here.
    let more = timeout(Duration::from_millis(50), incoming.requests.message()).await;
    assert!(more.is_err(), "the window is full");
    incoming.answer(bench.response(4, from + 1)).await;
    assert_eq!(incoming.next().await.offset, offset);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn each_transfer_that_breaks_is_reported_once_and_the_next_one_works() {
    let mut bench = Bench::new().await;
    let ended = |incoming: Incoming| async move { drop(incoming) };
    bench.want(3);
    ended(bench.begins(3).await).await;
    bench.fails(3).await;

    bench.want(3);
    let incoming = bench.begins(3).await;
    incoming.answers.send(Err(Status::resource_exhausted("no space"))).await.unwrap();
    bench.fails(3).await;

    let invalid = [
        // An offset past the end of the file, an old term, and two numbers that the node would refuse.
        bench.response(3, bench.info.size_bytes + 1),
        bench.response(2, 0),
        bench.response(u64::MAX, 0),
        v1::InstallSnapshotResponse { installed: true, commit_index: u64::MAX, ..bench.response(3, 0) },
    ];
    for answer in invalid {
        bench.want(3);
        let mut incoming = bench.begins(3).await;
        incoming.answer(answer).await;
        incoming.ends().await;
        bench.fails(3).await;
    }
    for answer in [
        v1::InstallSnapshotResponse { from: 9, ..bench.response(3, 0) },
        v1::InstallSnapshotResponse { installed: true, cluster_id: 9, ..bench.response(3, 0) },
    ] {
        bench.want(3);
        let mut incoming = bench.begins(3).await;
        incoming.answer(answer).await;
        incoming.ends().await;
        let event = bench.next_event().await;
        assert!(matches!(event, Event::Refused), "{event:?}");
        bench.fails(3).await;
    }
    bench.want(3);
    let incoming = bench.begins(3).await;
    bench.arrives(incoming, 3, 0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_transfer_without_a_file_or_without_a_peer_fails() {
    let mut bench = Bench::new().await;
    // The peer is down. A port that is bound but does not listen refuses connections.
    let closed = tokio::net::TcpSocket::new_v4().unwrap();
    closed.bind(([127, 0, 0, 1], 0).into()).unwrap();
    bench.urls.send_replace(vec![format!("http://{}", closed.local_addr().unwrap())]);
    bench.want(3);
    bench.fails(3).await;
    // The snapshot was deleted.
    std::fs::remove_file(snapshot_path(bench.data.path(), bench.info.last.index)).unwrap();
    bench.want(4);
    bench.expect_corruption("cannot open").await;
    bench.fails(4).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn corruption_found_by_a_peer_is_reported_only_if_the_local_snapshot_is_corrupt() {
    let mut bench = Bench::new().await;
    let refuse = Status::data_loss("the checksum of block 1 is wrong");
    bench.want(3);
    bench.begins(3).await.answers.send(Err(refuse.clone())).await.unwrap();
    // The local snapshot is intact, so only the transfer is reported as failed.
    bench.fails(3).await;

    let path = snapshot_path(bench.data.path(), bench.info.last.index);
    let mut bytes = bench.bytes.clone();
    // The frame and the first block are read when the file is opened, the middle only when it is verified.
    let middle = bytes.len() / 2;
    bytes[middle] ^= 1;
    std::fs::write(&path, &bytes).unwrap();
    bench.want(4);
    bench.begins(4).await.answers.send(Err(refuse)).await.unwrap();
    bench.expect_corruption("the checksum of block 2 is wrong").await;
    bench.fails(4).await;

    for (at, wrong) in [(20, "is corrupt"), (bytes.len() - 20, "is corrupt")] {
        let mut bytes = bench.bytes.clone();
        bytes[at] ^= 1;
        std::fs::write(&path, &bytes).unwrap();
        bench.want(5);
        bench.expect_corruption(wrong).await;
        bench.fails(5).await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_transfer_of_a_later_term_replaces_the_running_one() {
    let mut bench = Bench::new().await;
    bench.want(3);
    let mut old = bench.begins(3).await;
    old.answer(bench.response(3, 0)).await;
    old.next().await;
    bench.want(5);
    let incoming = bench.begins(5).await;
    old.ends().await;
    // Only the newer transfer is reported to the node.
    bench.arrives(incoming, 5, 100_000).await;
}

#[tokio::test]
async fn closing_the_link_fails_the_transfer_and_stops_the_snapshot_sender() {
    for has_begun in [true, false] {
        let mut bench = Bench::new().await;
        bench.want(3);
        let incoming = if has_begun { Some(bench.begins(3).await) } else { None };
        drop(std::mem::replace(&mut bench.wanted, watch::channel(None).0));
        bench.fails(3).await;
        timeout(WAIT, &mut bench.snapshot_sender).await.expect("it ends").expect("in order");
        assert!(bench.lane.is_empty(), "the transfer is reported once");
        if let Some(mut incoming) = incoming {
            incoming.ends().await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn heartbeats_do_not_wait_behind_a_transfer() {
    let mut bench = Bench::new().await;
    let outbox = Arc::new(Outbox::new(&Limits::default(), &BufferSizes::default()));
    let (log, _) =
        Log::open(HostOs, bench.data.path(), IDENTITY, LogOptions::default(), EntryId::ORIGIN).unwrap();
    let link = Link {
        peer: bench.peer.clone(),
        urls: watch::channel(bench.peer.peer_urls.clone()).1,
        dialer: Dialer::default(),
        actor: bench.actor.clone(),
        outbox: Arc::clone(&outbox),
        reader: log.reader(),
        handshake_info: testing::local_handshake_info(),
        silence: WAIT,
        round_trips: lograft_telemetry::metrics::Metrics::default().round_trips("n2"),
        etcd_metrics: None,
    };
    let link = tokio::spawn(link.run());
    bench.want(3);
    let incoming = bench.begins(3).await;
    // From here on, the peer stops reading the transfer but still lets the sender continue.
    incoming.answer(bench.response(3, 0)).await;
    let heartbeat = |request_id| {
        PeerMessage::Heartbeat(AppendEntries {
            term: Term::new(3),
            prev: EntryId::ORIGIN,
            entries: Vec::new(),
            configurations: Vec::new(),
            commit: LogIndex::ZERO,
            request_id,
            read_round: 0,
            is_notice: false,
            trails_entries: false,
            clipped: false,
        })
    };
    // A link that is not up yet drops heartbeats; a leader sends the next one at its next tick.
    let mut ticks = tokio::time::interval(Duration::from_millis(10));
    let first = async {
        loop {
            tokio::select! {
                arrived = bench.appends.recv() => break arrived,
                _ = ticks.tick() => outbox.push(heartbeat(0)),
            }
        }
    };
    timeout(WAIT, first).await.expect("the link comes up").expect("a peer");
    for request_id in 1..=20 {
        outbox.push(heartbeat(request_id));
        let passes = async { while bench.appends.recv().await.expect("a peer").request_id != request_id {} };
        timeout(WAIT, passes).await.expect("it passes");
    }
    link.abort();
    drop(incoming);
}
