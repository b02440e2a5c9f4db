//! The receiver over a real connection, with the test in place of the sender and of the actor.

use std::path::PathBuf;

use lograft_node::config::limits::Limits;
use lograft_raft::InstallSnapshotResponse;
use lograft_storage::snapshot::{SnapshotId, snapshot_path};
use lograft_types::{EntryId, Identity, LogIndex, Member, NodeId};
use tokio_stream::wrappers::ReceiverStream;
use tonic::Code;
use tonic::transport::{Channel, Endpoint};

use super::*;
use crate::peer::routes::peer_router;
use crate::peer::testing::{self, CLUSTER, FILE_TERM};
use crate::peer::{Gate, RaftService};
use crate::port::{Audience, Grace, Port, Routes, serve};
use crate::scripted_node;
use crate::tls::Certificate;
use lograft_actor::PeerEvent;
use lograft_net::Listener;
use lograft_proto::v1::raft_client::RaftClient;

const IDENTITY: Identity = Identity { cluster: CLUSTER, node: scripted_node::NODE };
const LEADER: NodeId = NodeId::new(2);
const NEXT_LEADER: NodeId = NodeId::new(3);
const WAIT: Duration = Duration::from_secs(20);
const CHUNK: u64 = 64 << 10;

/// A receiving node, and a snapshot to send to it.
struct Bench {
    client: RaftClient<Channel>,
    actor: PeerHandle,
    lane: mpsc::Receiver<PeerEvent>,
    data: tempfile::TempDir,
    stop: watch::Sender<bool>,
}

/// A snapshot on the sender's side.
struct Source {
    info: SnapshotInfo,
    bytes: Vec<u8>,
    _data: tempfile::TempDir,
}

impl Source {
    async fn new(keys: u64) -> Self {
        let data = tempfile::tempdir().unwrap();
        let (file, info) = testing::write(data.path(), keys).await;
        let bytes = file.read_bytes(0, usize::MAX).unwrap();
        assert_eq!(bytes.len() as u64, info.size_bytes);
        Self { info, bytes, _data: data }
    }

    fn announcement(&self, from: NodeId, term: u64) -> v1::InstallSnapshotRequest {
        let envelope = Envelope { cluster: CLUSTER, from, to: IDENTITY.node, incarnation: 0 };
        wire::install_to_wire(envelope, Term::new(term), &self.info)
    }

    fn chunk(&self, announcement: &v1::InstallSnapshotRequest, offset: u64) -> v1::InstallSnapshotRequest {
        let end = (offset + CHUNK).min(self.info.size_bytes);
        let data = self.bytes[usize::try_from(offset).unwrap()..usize::try_from(end).unwrap()].to_vec();
        v1::InstallSnapshotRequest {
            offset,
            crc32c: crc32c::crc32c(&data),
            data: data.into(),
            ..announcement.clone()
        }
    }
}

/// A snapshot stream to the node under test.
struct Sending {
    requests: mpsc::Sender<v1::InstallSnapshotRequest>,
    answers: Streaming<v1::InstallSnapshotResponse>,
    announcement: v1::InstallSnapshotRequest,
}

impl Sending {
    async fn send(&self, message: v1::InstallSnapshotRequest) {
        self.requests.send(message).await.unwrap();
    }

    async fn answer(&mut self) -> Result<v1::InstallSnapshotResponse, Status> {
        let answer = timeout(WAIT, self.answers.message()).await.expect("an answer in time");
        answer.map(|answer| answer.expect("the stream is still open"))
    }

    /// Sends the chunks from `offset` to `end`. Returns the next offset.
    async fn send_up_to(&mut self, source: &Source, mut offset: u64, end: u64) -> u64 {
        while offset < end {
            self.send(source.chunk(&self.announcement, offset)).await;
            let answer = self.answer().await.expect("the chunk is accepted");
            assert!(answer.next_offset > offset && !answer.installed);
            assert_eq!((answer.from, answer.term), (IDENTITY.node.get(), self.announcement.term));
            offset = answer.next_offset;
        }
        offset
    }

    /// Skips repeated acknowledgements, and returns the last response.
    async fn last(&mut self) -> Result<v1::InstallSnapshotResponse, Status> {
        loop {
            let answer = self.answer().await?;
            if answer.installed || answer.term > self.announcement.term {
                assert!(timeout(WAIT, self.answers.message()).await.unwrap().unwrap().is_none());
                return Ok(answer);
            }
        }
    }
}

impl Bench {
    async fn new() -> Self {
        Self::shown(None).await
    }

    /// Creates a test bench in which every stream appears to present this certificate.
    async fn shown(certificate: Option<Arc<Certificate>>) -> Self {
        let limits = Limits::default();
        let (handle, _script) = scripted_node::node(limits);
        let (port, lane) = PeerHandle::new(IDENTITY, testing::INCARNATION);
        let handshake_info = testing::local_handshake_info();
        let data = tempfile::tempdir().unwrap();
        let files = SnapshotFiles::new(data.path(), CLUSTER);
        let (stop, stopping) = watch::channel(false);
        let service = RaftService::new(port.clone(), handle.clone(), handshake_info, files, stopping.clone());
        let listener = Listener::bind(([127, 0, 0, 1], 0).into()).await.unwrap();
        let url = format!("http://{}", listener.local_addr().unwrap());
        let mut routes = peer_router(handle, Gate::new(service), None);
        if let (Routes::Router(router), Some(certificate)) = (&mut routes, certificate) {
            *router = router.clone().layer(axum::Extension(certificate));
        }
        let actor = port;
        let port = Port::new(Audience::Peers, routes, 8, Grace(WAIT));
        let mut stopped = stopping;
        tokio::spawn(serve(
            Box::new(listener),
            port,
            async move { drop(stopped.wait_for(|stop| *stop).await) },
        ));
        let channel = Endpoint::from_shared(url).unwrap().connect().await.unwrap();
        Self { client: RaftClient::new(channel), actor, lane, data, stop }
    }

    /// Opens a stream with this message. The node has not been asked yet.
    async fn open(&self, announcement: v1::InstallSnapshotRequest) -> Sending {
        let (requests, queue) = mpsc::channel(16);
        requests.send(announcement.clone()).await.unwrap();
        let opening = self.client.clone().install_snapshot(ReceiverStream::new(queue)).await;
        Sending { requests, answers: opening.unwrap().into_inner(), announcement }
    }

    /// Waits until the node receives an install request, and responds with `answer`.
    async fn node_responds(&mut self, answer: PeerResult) -> InstallRequest {
        loop {
            match timeout(WAIT, self.lane.recv())
                .await
                .expect("the node is asked")
                .expect("the receiver is running")
            {
                PeerEvent::Call { request: PeerRequest::Install(install), waiting, .. } => {
                    waiting.respond.send(answer).unwrap();
                    return install;
                }
                PeerEvent::Event(lograft_node::Event::Refused) => {}
                other => panic!("{other:?}"),
            }
        }
    }

    /// Opens a stream for a snapshot that the node needs. Returns the stream and the starting offset.
    async fn wanted(&mut self, source: &Source, from: NodeId, term: u64) -> (Sending, u64) {
        let mut sending = self.open(source.announcement(from, term)).await;
        let install = self.node_responds(Err(Refusal::SnapshotNeeded(source.info.last.index))).await;
        assert_eq!((install.leader, install.term.get(), install.received), (from, term, None));
        assert_eq!((install.file.id, install.file.last), (source.info.id, source.info.last));
        let answer = sending.answer().await.expect("the transfer is accepted");
        (sending, answer.next_offset)
    }

    fn names(&self) -> Vec<String> {
        let entries = std::fs::read_dir(self.data.path()).unwrap();
        let mut names: Vec<_> =
            entries.map(|entry| entry.unwrap().file_name().into_string().unwrap()).collect();
        names.sort();
        names
    }

    fn path(&self, source: &Source) -> PathBuf {
        snapshot_path(self.data.path(), source.info.last.index)
    }

    /// Sends the rest, lets the node install the file, and checks that it equals the sender's.
    async fn arrives(&mut self, source: &Source, mut sending: Sending, offset: u64) {
        sending.send_up_to(source, offset, source.info.size_bytes).await;
        let term = sending.announcement.term;
        let index = source.info.last.index.get();
        let install = self.node_responds(install_result(sending.announcement.from, term, index, true)).await;
        assert_eq!(install.received.expect("the configuration").voters.len(), 3);
        assert_eq!(install.file, SnapshotInfo { keys: 0, ..source.info });
        let last = sending.last().await.expect("the snapshot is installed");
        assert_eq!((last.term, last.commit_index, last.installed), (term, index, true));
        assert_eq!(last.next_offset, source.info.size_bytes);
        assert_eq!(std::fs::read(self.path(source)).unwrap(), source.bytes);
        let only = self.path(source).file_name().unwrap().to_str().unwrap().to_owned();
        assert_eq!(self.names(), [only]);
    }
}

fn install_result(to: u64, term: u64, commit: u64, installed: bool) -> PeerResult {
    let response =
        InstallSnapshotResponse { term: Term::new(term), commit: LogIndex::new(commit), installed };
    Ok((NodeId::new(to), raft::Response::InstallSnapshot(response)))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_removed_member_cannot_finish_a_snapshot_transfer_begun_under_another_id() {
    let params = rcgen::CertificateParams::new(["n2".to_owned()]).unwrap();
    let signed = params.self_signed(&rcgen::KeyPair::generate().unwrap()).unwrap();
    let source = Source::new(300).await;
    for is_sent_ahead in [false, true] {
        let mut bench = Bench::shown(Some(Arc::new(Certificate::read(signed.der()).unwrap()))).await;
        bench.actor.set_members(vec![Member { id: LEADER, name: "n2".to_owned(), peer_urls: Vec::new() }]);
        let mut first = source.announcement(NodeId::new(77), 3);
        if is_sent_ahead {
            first.crc32c = crc32c::crc32c(&source.bytes);
            first.data = source.bytes.clone().into();
        }
        let mut sending = bench.open(first).await;
        let asked = timeout(WAIT, bench.lane.recv()).await.expect("the node is asked");
        let Some(PeerEvent::Call { waiting, .. }) = asked else { panic!("{asked:?}") };
        bench.actor.set_members(Vec::new());
        waiting.respond.send(Err(Refusal::SnapshotNeeded(source.info.last.index))).unwrap();
        let offset = sending.answer().await.expect("the first message was authenticated").next_offset;
        assert_eq!(offset == source.info.size_bytes, is_sent_ahead);
        if !is_sent_ahead {
            sending.send(source.chunk(&sending.announcement, offset)).await;
        }
        assert_eq!(sending.answer().await.unwrap_err().code(), Code::PermissionDenied);
        assert!(!bench.path(&source).exists());
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_snapshot_is_renamed_before_the_node_is_notified() {
    let mut bench = Bench::new().await;
    let source = Source::new(300).await;
    let (sending, offset) = bench.wanted(&source, LEADER, 3).await;
    assert_eq!(offset, 0);
    bench.arrives(&source, sending, offset).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_file_that_the_node_does_not_need_is_not_received() {
    let mut bench = Bench::new().await;
    let source = Source::new(10).await;
    for (term, installed) in [(3, true), (7, false)] {
        let mut sending = bench.open(source.announcement(LEADER, 3)).await;
        bench.node_responds(install_result(LEADER.get(), term, 40, installed)).await;
        let last = sending.last().await.expect("the response is the node's");
        assert_eq!((last.term, last.commit_index, last.installed), (term, 40, installed));
    }
    assert_eq!(bench.names(), [""; 0]);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_transfer_resumes_where_the_sender_died_even_under_another_leader() {
    let mut bench = Bench::new().await;
    let source = Source::new(300).await;
    let (mut sending, offset) = bench.wanted(&source, LEADER, 3).await;
    let offset = sending.send_up_to(&source, offset, 2 * CHUNK).await;
    // The sender dies.
    drop(sending);
    let (mut sending, again) = bench.wanted(&source, LEADER, 3).await;
    assert_eq!(again, offset);
    let offset = sending.send_up_to(&source, offset, 3 * CHUNK).await;
    // This sender merely loses leadership: its stream stays open.
    let (next, again) = bench.wanted(&source, NEXT_LEADER, 4).await;
    assert_eq!(again, offset);
    let replaced = sending.answer().await.expect_err("the stream was preempted");
    assert_eq!(replaced.code(), Code::Aborted, "{replaced}");
    // A transfer that a deposed leader starts now does not preempt the current one.
    let mut old = bench.open(source.announcement(LEADER, 3)).await;
    bench.node_responds(Err(Refusal::SnapshotNeeded(source.info.last.index))).await;
    assert_eq!(old.answer().await.expect_err("the sender's term is stale").code(), Code::Aborted);
    bench.arrives(&source, next, offset).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn another_snapshot_replaces_a_partial_one() {
    let mut bench = Bench::new().await;
    let first = Source::new(300).await;
    let second = Source::new(310).await;
    let (mut sending, offset) = bench.wanted(&first, LEADER, 3).await;
    sending.send_up_to(&first, offset, 2 * CHUNK).await;
    let (next, offset) = bench.wanted(&second, LEADER, 3).await;
    assert_eq!(offset, 0, "no part of this snapshot was received");
    assert_eq!(sending.answer().await.expect_err("the stream was preempted").code(), Code::Aborted);
    bench.arrives(&second, next, offset).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_file_that_arrived_under_an_old_leader_is_not_sent_again() {
    let mut bench = Bench::new().await;
    let source = Source::new(100).await;
    let (mut sending, offset) = bench.wanted(&source, LEADER, 3).await;
    sending.send_up_to(&source, offset, source.info.size_bytes).await;
    bench.node_responds(install_result(LEADER.get(), 4, 0, false)).await;
    let last = sending.last().await.expect("a response");
    assert_eq!((last.term, last.installed), (4, false));
    let (sending, offset) = bench.wanted(&source, NEXT_LEADER, 4).await;
    assert_eq!(offset, source.info.size_bytes);
    bench.arrives(&source, sending, offset).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_invalid_chunk_is_refused_and_changes_nothing() {
    let mut bench = Bench::new().await;
    let source = Source::new(300).await;
    let (mut sending, offset) = bench.wanted(&source, LEADER, 3).await;
    let offset = sending.send_up_to(&source, offset, CHUNK).await;
    // A chunk that has arrived before is acknowledged again.
    sending.send(source.chunk(&sending.announcement, 0)).await;
    assert_eq!(sending.answer().await.expect("a duplicate chunk is acknowledged").next_offset, offset);
    drop(sending);

    let good = source.chunk(&source.announcement(LEADER, 3), offset);
    let size = source.info.size_bytes;
    let long = |bytes: usize| (vec![0; bytes], crc32c::crc32c(&vec![0; bytes]));
    let (past, past_crc) = long(CHUNK as usize);
    let (huge, huge_crc) = long(MAX_CHUNK_BYTES + 1);
    let invalid = [
        (Code::OutOfRange, v1::InstallSnapshotRequest { offset: offset + 1, ..good.clone() }),
        (
            Code::OutOfRange,
            v1::InstallSnapshotRequest {
                offset: size - 1,
                data: past.into(),
                crc32c: past_crc,
                ..good.clone()
            },
        ),
        (Code::OutOfRange, v1::InstallSnapshotRequest { offset: u64::MAX, ..good.clone() }),
        (Code::DataLoss, v1::InstallSnapshotRequest { crc32c: good.crc32c ^ 1, ..good.clone() }),
        (
            Code::InvalidArgument,
            v1::InstallSnapshotRequest { data: huge.into(), crc32c: huge_crc, ..good.clone() },
        ),
        (Code::FailedPrecondition, v1::InstallSnapshotRequest { cluster_id: 1, ..good.clone() }),
        (Code::FailedPrecondition, v1::InstallSnapshotRequest { to: 9, ..good.clone() }),
        (Code::InvalidArgument, v1::InstallSnapshotRequest { snapshot_id: u64::MAX, ..good.clone() }),
        (
            Code::InvalidArgument,
            v1::InstallSnapshotRequest { snapshot_id: good.snapshot_id ^ 1, ..good.clone() },
        ),
        (Code::InvalidArgument, v1::InstallSnapshotRequest { size_bytes: size + 1, ..good.clone() }),
        (Code::InvalidArgument, v1::InstallSnapshotRequest { term: 4, ..good.clone() }),
    ];
    for (code, message) in invalid {
        let (mut sending, again) = bench.wanted(&source, LEADER, 3).await;
        assert_eq!(again, offset, "nothing has changed");
        sending.send(message).await;
        let refused = sending.answer().await.expect_err("refused");
        assert_eq!(refused.code(), code, "{refused}");
    }
    let (sending, again) = bench.wanted(&source, LEADER, 3).await;
    bench.arrives(&source, sending, again).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn absurd_sizes_are_refused_before_anything_is_written() {
    let mut bench = Bench::new().await;
    let source = Source::new(10).await;
    let free_bytes = SnapshotFiles::new(bench.data.path(), CLUSTER).free_bytes().unwrap();
    let too_much = (free_bytes * 2).min(MAX_FILE_BYTES);
    let sizes = [
        (0, Code::InvalidArgument),
        (MAX_FILE_BYTES + 1, Code::InvalidArgument),
        (u64::MAX, Code::InvalidArgument),
        (too_much, Code::ResourceExhausted),
    ];
    for (size_bytes, code) in sizes {
        let announcement = source.announcement(LEADER, 3);
        let mut sending = bench.open(v1::InstallSnapshotRequest { size_bytes, ..announcement }).await;
        bench.node_responds(Err(Refusal::SnapshotNeeded(source.info.last.index))).await;
        let refused = sending.answer().await.expect_err("refused");
        assert_eq!(refused.code(), code, "{refused}");
        assert_eq!(bench.names(), [""; 0]);
    }
    let (sending, offset) = bench.wanted(&source, LEADER, 3).await;
    bench.arrives(&source, sending, offset).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_snapshot_that_differs_from_its_announcement_is_dropped_without_notifying_the_node() {
    let mut bench = Bench::new().await;
    let mut source = Source::new(100).await;
    let correct = source.info;
    let other_term = EntryId::new(Term::new(FILE_TERM.get() - 1), correct.last.index);
    let other_id = SnapshotId { crc32c: correct.id.crc32c ^ 1, ..correct.id };
    let whole = source.bytes.clone();
    let mut corrupt = whole.clone();
    corrupt[1000] ^= 1;
    for (info, bytes) in [
        (correct, corrupt),
        (SnapshotInfo { last: other_term, ..correct }, whole.clone()),
        (SnapshotInfo { id: other_id, ..correct }, whole.clone()),
        (SnapshotInfo { size_bytes: correct.size_bytes - 1, ..correct }, whole.clone()),
    ] {
        source.info = info;
        source.bytes = bytes;
        let (mut sending, offset) = bench.wanted(&source, LEADER, 3).await;
        assert_eq!(offset, 0, "the previous snapshot was discarded");
        sending.send_up_to(&source, offset, info.size_bytes).await;
        let refused = sending.last().await.expect_err("the snapshot fails verification");
        assert_eq!(refused.code(), Code::DataLoss, "{refused}");
        assert_eq!(bench.names(), [""; 0]);
    }
    source.info = correct;
    source.bytes = whole;
    let (sending, offset) = bench.wanted(&source, LEADER, 3).await;
    bench.arrives(&source, sending, offset).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn streams_end_when_the_node_stops() {
    let mut bench = Bench::new().await;
    let source = Source::new(100).await;
    let (mut sending, _) = bench.wanted(&source, LEADER, 3).await;
    bench.stop.send_replace(true);
    let end = sending.answer().await.expect_err("the node stops");
    assert_eq!(end.code(), Code::Unavailable, "{end}");
}
