//! Tests the order of the actor's lanes, and that every request gets a response.

use std::time::Duration;

use bytes::Bytes;
use futures_util::FutureExt;
use lograft_admission::tenants::Tenant;
use lograft_kv::{AccessChange, Command, EventFilter, KeyRange, Position, ROOT, UserRef, Watcher};
use lograft_node::config::limits::Limits;
use lograft_node::{
    AppendRequest, ClientRequest, Consistency, DiskWatermark, Envelope, Event, HandshakeInfo, PeerRequest,
    PeerResult, RequestError,
};
use lograft_raft as raft;
use lograft_raft::RequestVote;
use lograft_storage::{Log, LogOptions};
use lograft_types::{
    ClusterId, Entry, EntryId, EntryKind, HardState, Identity, LogIndex, LogWrite, Member, NodeId, Term,
    WriteSeq,
};
use tokio::sync::watch;
use tokio::time::{Instant, timeout};

use super::handle::NodeHandle;
use super::{ActorGone, *};

const IDENTITY: Identity = Identity { cluster: ClusterId::new(77), node: NodeId::new(1) };
const PEER: NodeId = NodeId::new(2);
/// After this time a test fails instead of hanging.
const TIMEOUT: Duration = Duration::from_secs(20);

struct Bench {
    actor: Actor,
    handle: NodeHandle,
    peers: PeerHandle,
    begins: mpsc::UnboundedReceiver<PeerQueueHandle>,
    _data: tempfile::TempDir,
}

/// Node 1 of a cluster of this size, with a log on this machine's disk.
fn bench(members: u64, limits: Limits) -> Bench {
    let (reports, log_reports) = watch::channel(empty_report());
    bench_with(members, limits, log_reports, move |report| drop(reports.send_replace(report)))
}

fn bench_with(
    members: u64,
    limits: Limits,
    reports: watch::Receiver<LogReport>,
    on_report: impl Fn(LogReport) + Send + 'static,
) -> Bench {
    let data = tempfile::tempdir().unwrap();
    let (log, recovered) =
        Log::open(HostOs, data.path(), IDENTITY, LogOptions::default(), EntryId::ORIGIN).unwrap();
    let reader = log.reader();
    let log = LogThread::spawn(log, on_report);
    let member = |id| Member { id: NodeId::new(id), name: format!("n{id}"), peer_urls: Vec::new() };
    let config = NodeConfig { limits, tick_ms: 1, ..NodeConfig::new(IDENTITY, 11, "n1") };
    let files = SnapshotFiles::new(data.path(), IDENTITY.cluster);
    let start_state = StartState::empty(&(1..=members).map(member).collect::<Vec<_>>());
    let disk = OpenedDisk { files, start_state, recovered, log, reader };
    let (actor, handle, peers, begins) = Actor::new(config, disk, reports, Arc::default());
    Bench { actor, handle, peers, begins, _data: data }
}

fn empty_report() -> LogReport {
    LogReport { credit_bytes: 1 << 20, segment_bytes: 1 << 20, ..LogReport::default() }
}

fn set(key: &'static str) -> ClientRequest {
    let key = Bytes::from_static(key.as_bytes());
    let value = Bytes::from_static(b"v");
    ClientRequest::Write(Command::Set { key, value, if_mod_revision: None })
}

fn get(key: &'static str) -> ClientRequest {
    ClientRequest::Get { key: Bytes::from_static(key.as_bytes()), consistency: Consistency::Linearizable }
}

fn envelope() -> Envelope {
    Envelope { cluster: IDENTITY.cluster, from: PEER, to: IDENTITY.node, incarnation: 0 }
}

fn vote(term: u64) -> PeerRequest {
    let vote = RequestVote {
        term: Term::new(term),
        last: EntryId::ORIGIN,
        pre_vote: false,
        leadership_transfer: false,
    };
    PeerRequest::Vote { candidate: PEER, vote }
}

/// Lets the spawned tasks run until they wait.
async fn settle() {
    for _ in 0..10 {
        tokio::task::yield_now().await;
    }
}

#[tokio::test]
async fn a_burst_of_status_calls_causes_no_rejected_request() {
    let Bench { actor, handle, _data, .. } =
        bench(1, Limits { max_pending_requests: 2, ..Limits::default() });
    let asking: Vec<_> = (0..500)
        .map(|_| {
            let handle = handle.clone();
            tokio::spawn(async move { handle.status().await })
        })
        .collect();
    settle().await;
    let writer = handle.clone();
    let written = tokio::spawn(async move { writer.request(set("k"), RequestOptions::default()).await });
    settle().await;
    let actor = tokio::spawn(actor.run(std::future::pending()));
    timeout(TIMEOUT, written).await.unwrap().unwrap().expect("a permit was free");
    for asked in asking {
        timeout(TIMEOUT, asked).await.unwrap().unwrap().expect("each request is answered");
    }
    actor.abort();
}

#[tokio::test]
async fn ticks_advance_under_continuous_peer_traffic() {
    let Bench { mut actor, handle, peers, _data, .. } = bench(3, Limits::default());
    let mut clock = Clock::new(actor.tick);
    let asked = tokio::spawn(async move {
        handle.request(set("k"), RequestOptions::with_timeout(Duration::from_millis(20))).await
    });
    settle().await;
    let begun = Instant::now();
    while !asked.is_finished() {
        // Keep the peer lane non-empty in every turn.
        peers.refused().await.unwrap();
        assert_eq!(actor.next_turn(&mut clock).await, None);
        tokio::task::yield_now().await;
        assert!(begun.elapsed() < TIMEOUT, "the request timed out long ago");
    }
    assert!(matches!(asked.await.unwrap(), Err(RequestError::NoLeader { .. })));
}

#[tokio::test]
async fn after_a_pause_peer_messages_are_processed_before_ticks() {
    let Bench { mut actor, peers, _data, .. } = bench(3, Limits::default());
    let mut clock = Clock::new(actor.tick);
    // Block the thread, so that its timers cannot fire.
    std::thread::sleep(50 * actor.tick);
    for _ in 0..3 {
        peers.refused().await.unwrap();
    }
    let mut turn = Turn::default();
    actor.drain(&mut turn, &mut clock);
    let [.., Event::Refused, Event::Refused, Event::Refused, Event::Ticks(50..)] = turn.events[..] else {
        panic!("{:?}", turn.events)
    };
}

type Responses = (mpsc::Sender<PeerResult>, mpsc::Receiver<PeerResult>);

/// A stream of appends, with one heartbeat from this peer on it. The service holds both ends of the responses.
async fn stream(peers: &PeerHandle, from: NodeId) -> (ReplyTo, Responses) {
    let (responses, answered) = mpsc::channel(4);
    let reply_to = peers.stream_opened(&responses, Activity::default()).await.unwrap();
    let heartbeat = AppendRequest {
        term: Term::new(1),
        leader: from,
        prev: EntryId::ORIGIN,
        entries: Vec::new(),
        commit: LogIndex::ZERO,
        request_id: 1,
        read_round: 0,
    };
    let envelope = Envelope { from, ..envelope() };
    peers.append(envelope, reply_to, PeerRequest::Append(heartbeat)).await.unwrap();
    (reply_to, (responses, answered))
}

/// Takes everything that waits into one turn, and returns the peers whose streams were lost.
fn lost(actor: &mut Actor) -> Vec<NodeId> {
    let mut turn = Turn::default();
    actor.drain(&mut turn, &mut Clock::new(TIMEOUT));
    let lost = turn.events.iter().filter_map(|event| match event {
        Event::StreamLost { from } => Some(*from),
        _ => None,
    });
    lost.collect()
}

#[tokio::test]
async fn only_the_end_of_the_newest_stream_from_a_peer_is_reported() {
    let other = NodeId::new(3);
    let Bench { mut actor, peers, _data, .. } = bench(3, Limits::default());
    let (older, _older) = stream(&peers, PEER).await;
    let (newer, _newer) = stream(&peers, PEER).await;
    let (others, _others) = stream(&peers, other).await;
    peers.liveness_stream_opened(PEER, Activity::default()).await.unwrap();
    let liveness = peers.liveness_stream_opened(PEER, Activity::default()).await.unwrap();
    peers.stream_ended(liveness, false).await.unwrap();
    assert_eq!(lost(&mut actor), [], "liveness streams neither count as nor replace a stream of appends");
    peers.stream_ended(older, false).await.unwrap();
    assert_eq!(lost(&mut actor), [], "the peer has opened another stream since");
    peers.stream_ended(newer, false).await.unwrap();
    assert_eq!(lost(&mut actor), [PEER], "another peer's stream is no replacement");
    peers.stream_ended(newer, false).await.unwrap();
    assert_eq!(lost(&mut actor), [], "the stream has already ended");
    peers.stream_ended(others, true).await.unwrap();
    assert_eq!(lost(&mut actor), [], "the stream was closed gracefully");

    // The newer stream ends first: the peer may be dead, even if the older stream is still open.
    let (older, _older) = stream(&peers, PEER).await;
    let (newer, _newer) = stream(&peers, PEER).await;
    peers.stream_ended(newer, false).await.unwrap();
    assert_eq!(lost(&mut actor), [PEER]);
    peers.stream_ended(older, false).await.unwrap();
    assert_eq!(lost(&mut actor), [PEER]);

    // No message has named the peer of this stream.
    let (responses, _answered) = mpsc::channel(4);
    let silent = peers.stream_opened(&responses, Activity::default()).await.unwrap();
    peers.stream_ended(silent, false).await.unwrap();
    assert_eq!(lost(&mut actor), []);
}

#[tokio::test]
async fn a_late_liveness_heartbeat_does_not_hide_that_the_peer_has_exited() {
    let Bench { mut actor, peers, _data, .. } = bench(3, Limits::default());
    let (appends, _appends) = stream(&peers, PEER).await;
    let heartbeats = Activity::default();
    let liveness = peers.liveness_stream_opened(PEER, heartbeats.clone()).await.unwrap();
    peers.stream_ended(appends, false).await.unwrap();
    assert_eq!(lost(&mut actor), [PEER]);

    heartbeats.record();
    peers.stream_ended(liveness, false).await.unwrap();
    assert_eq!(lost(&mut actor), [PEER]);
}

#[tokio::test]
async fn each_answer_goes_back_on_the_stream_of_its_request() {
    let Bench { mut actor, peers, _data, .. } = bench(3, Limits::default());
    let mut clock = Clock::new(TIMEOUT);
    let (_, (_older, mut older)) = stream(&peers, PEER).await;
    let (ended, gone) = stream(&peers, PEER).await;
    drop(gone);
    peers.stream_ended(ended, false).await.unwrap();
    let (_, (_newer, mut newer)) = stream(&peers, PEER).await;
    while older.is_empty() || newer.is_empty() {
        let turn = timeout(TIMEOUT, actor.next_turn(&mut clock)).await.expect("the flush is reported");
        assert_eq!(turn, None);
    }
    for answers in [&mut older, &mut newer] {
        assert!(matches!(answers.try_recv(), Ok(Ok((PEER, _)))));
        assert!(answers.try_recv().is_err(), "one answer for one request");
    }
}

#[tokio::test]
async fn the_log_receives_a_commit_only_after_the_write_that_replaced_its_entry() {
    let Bench { mut actor, _data, .. } = bench(3, Limits::default());
    for (number, committed) in [(1, None), (2, Some(LogIndex::new(1)))] {
        let seq = WriteSeq::new(number);
        let term = Term::new(number);
        let id = EntryId::new(term, LogIndex::new(1));
        let write = LogWrite {
            seq,
            hard_state: Some(HardState { term, vote: None }),
            reset: None,
            entries: vec![Entry { id, kind: EntryKind::NoOp, payload: Bytes::new() }],
            committed: LogIndex::ZERO,
        };
        actor.execute_effects(
            Effects { writes: vec![write], committed, ..Effects::default() },
            Instant::now(),
        );
        actor.log.release();
        let flushed = actor.reports.wait_for(|report| report.persisted == seq || report.failed.is_some());
        assert_eq!(timeout(TIMEOUT, flushed).await.unwrap().unwrap().failed, None);
    }
}

#[tokio::test]
async fn a_node_has_clients_while_a_watch_or_a_request_is_open() {
    let Bench { mut actor, handle, peers, _data, .. } = bench(3, Limits::default());
    let mut clock = Clock::new(actor.tick);
    let mut has_clients = async || {
        assert_eq!(actor.next_turn(&mut clock).await, None);
        peers.has_clients.load(Ordering::Relaxed)
    };
    assert!(!has_clients().await);
    let watcher = Watcher::new(KeyRange::prefix(&Bytes::new()), EventFilter::ALL, Position::default());
    let watch = handle.feed().subscribe(watcher, Tenant::default(), None).unwrap();
    assert!(has_clients().await);
    drop(watch);
    assert!(!has_clients().await);
    // Without a leader, the write waits.
    assert!(handle.request(set("k"), RequestOptions::default()).now_or_never().is_none());
    assert!(has_clients().await);
}

#[tokio::test]
async fn a_forward_that_no_outbox_accepts_is_retried_and_then_fails() {
    let Bench { mut actor, handle, peers, _data, .. } = bench(3, Limits::default());
    let mut clock = Clock::new(actor.tick);
    // The peer is the leader, but there is no link to it.
    let (_, _answers) = stream(&peers, PEER).await;
    let asked = tokio::spawn(async move {
        handle.request(set("k"), RequestOptions::with_timeout(Duration::from_millis(50))).await
    });
    settle().await;
    let begun = Instant::now();
    while !asked.is_finished() {
        assert_eq!(actor.next_turn(&mut clock).await, None);
        tokio::task::yield_now().await;
        assert!(begun.elapsed() < TIMEOUT, "the request timed out long ago");
    }
    let result = asked.await.unwrap();
    assert!(matches!(result, Err(RequestError::NoLeader { .. })), "the request was never sent: {result:?}");
    assert!(actor.node.unfinished().is_none(), "no request state remains");
}

#[tokio::test]
async fn a_forwarded_request_inherits_the_remaining_timeout_of_its_client() {
    let Bench { mut actor, handle, _data, .. } = bench(3, Limits::default());
    let (responses, _answered) = mpsc::channel(4);
    let longest_ms = handle.limits().request_timeout_ms;
    for (id, ms) in [(1, 20), (2, longest_ms), (3, 10 * longest_ms)] {
        let request = lograft_node::ForwardRequest::ReadIndex;
        handle
            .forwarded(id, Tenant::default(), request, Duration::from_millis(ms), responses.clone(), "")
            .unwrap();
    }
    let mut turn = Turn::default();
    actor.drain(&mut turn, &mut Clock::new(TIMEOUT));
    let left = turn.events.iter().filter_map(|event| match event {
        Event::Forwarded { timeout_ms, .. } => Some(*timeout_ms),
        _ => None,
    });
    assert_eq!(left.collect::<Vec<_>>(), [20, longest_ms, longest_ms]);
}

#[tokio::test]
async fn queued_writes_leave_space_for_a_renewal_of_their_tenant() {
    let Bench { handle, actor: _actor, _data, .. } =
        bench(3, Limits { max_pending_requests: 1, ..Limits::default() });
    let answer =
        |request| futures_util::FutureExt::now_or_never(handle.request(request, RequestOptions::default()));
    assert_eq!(answer(set("a")), None);
    assert!(matches!(answer(set("b")), Some(Err(RequestError::Overloaded { .. }))));
    let renewal = ClientRequest::Lease {
        lease: lograft_types::LeaseId::new(7),
        action: lograft_node::LeaseAction::Renew,
    };
    assert_eq!(answer(renewal), None);
}

#[tokio::test]
async fn a_full_mailbox_holds_up_no_peer_and_no_flush() {
    let limits = Limits { max_pending_requests: 2, ..Limits::default() };
    let Bench { mut actor, handle, peers, _data, .. } = bench(3, limits);
    let waiting: Vec<_> = ["a", "b"]
        .map(|key| {
            let handle = handle.clone();
            tokio::spawn(async move { handle.request(set(key), RequestOptions::default()).await })
        })
        .into();
    settle().await;
    let refused = handle.request(set("c"), RequestOptions::default()).await;
    assert_eq!(refused, Err(RequestError::Overloaded { what: "max-pending-requests", limit: 2 }));

    timeout(TIMEOUT, peers.report(Event::LinkLost { to: PEER }))
        .await
        .expect("the peers' lane is separate")
        .unwrap();
    let mut clock = Clock::new(TIMEOUT);
    let mut turn = Turn::default();
    actor.drain(&mut turn, &mut clock);
    let peers = turn.events.iter().position(|event| matches!(event, Event::LinkLost { .. })).unwrap();
    let clients = turn.events.iter().position(|event| matches!(event, Event::Client { .. })).unwrap();
    assert!(peers < clients, "{:?}", turn.events);
    assert_eq!(waiting.len(), actor.requests.len());
}

#[tokio::test]
async fn permits_are_released_with_the_responses() {
    let limits = Limits { max_pending_requests: 4, ..Limits::default() };
    let Bench { actor, handle, _data, .. } = bench(1, limits);
    let actor = tokio::spawn(actor.run(std::future::pending()));
    for _ in 0..20 {
        let four = ["a", "b", "c", "d"].map(|key| {
            let handle = handle.clone();
            tokio::spawn(async move { handle.request(set(key), RequestOptions::default()).await })
        });
        for written in four {
            timeout(TIMEOUT, written).await.unwrap().unwrap().expect("there are four permits");
        }
        // A caller that does not wait for its response.
        let mut forgotten = Box::pin(handle.request(get("a"), RequestOptions::default()));
        assert!(forgotten.as_mut().now_or_never().is_none());
        drop(forgotten);
        let idle = async {
            while handle.status().await.unwrap().pending_requests > 0 {
                tokio::task::yield_now().await;
            }
        };
        timeout(TIMEOUT, idle).await.expect("no permit stays in use");
    }
    actor.abort();
}

#[tokio::test]
async fn the_actor_is_killed_and_every_caller_is_answered() {
    let Bench { actor, handle, peers, _data, .. } = bench(3, Limits::default());
    let actor = tokio::spawn(actor.run(std::future::pending()));
    let writer = handle.clone();
    let reader = handle.clone();
    let candidate = peers.clone();
    let written = tokio::spawn(async move { writer.request(set("k"), RequestOptions::default()).await });
    let read = tokio::spawn(async move { reader.request(get("k"), RequestOptions::default()).await });
    while handle.status().await.unwrap().pending_requests < 2 {
        tokio::task::yield_now().await;
    }
    actor.abort();
    let written = timeout(TIMEOUT, written).await.unwrap().unwrap();
    assert!(matches!(written, Err(RequestError::UnknownOutcome { .. })), "{written:?}");
    let read = timeout(TIMEOUT, read).await.unwrap().unwrap();
    assert_eq!(read, Err(RequestError::ShuttingDown));

    assert_eq!(handle.request(set("k"), RequestOptions::default()).await, Err(RequestError::ShuttingDown));
    assert_eq!(handle.status().await, Err(RequestError::ShuttingDown));
    let voted = timeout(TIMEOUT, candidate.call(envelope(), vote(1))).await.unwrap();
    assert_eq!(voted, Err(ActorGone));
}

#[tokio::test]
async fn the_log_fails_and_every_caller_is_answered() {
    let (reports, log_reports) = watch::channel(empty_report());
    // A log that never reports anything durable.
    let Bench { actor, handle, _data, .. } = bench_with(1, Limits::default(), log_reports, |_| {});
    let actor = tokio::spawn(actor.run(std::future::pending()));
    let writer = handle.clone();
    let written = tokio::spawn(async move { writer.request(set("k"), RequestOptions::default()).await });
    while handle.status().await.unwrap().pending_requests == 0 {
        tokio::task::yield_now().await;
    }
    reports.send_replace(LogReport {
        failed: Some(lograft_storage::LogFailure::Broken("the disk is gone".to_owned())),
        ..empty_report()
    });
    let written = timeout(TIMEOUT, written).await.unwrap().unwrap();
    let Err(RequestError::UnknownOutcome { reason }) = written else { panic!("{written:?}") };
    assert!(reason.contains("the disk is gone"), "{reason}");
    let ended = timeout(TIMEOUT, actor).await.unwrap().unwrap();
    assert_eq!(ended, ActorEnd::Halted(HaltReason::LogFailed("the disk is gone".to_owned())));
}

#[tokio::test]
async fn the_node_halts_if_the_log_thread_dies_silently() {
    let (reports, log_reports) = watch::channel(empty_report());
    let Bench { actor, handle, _data, .. } = bench_with(1, Limits::default(), log_reports, |_| {});
    let written = tokio::spawn(async move { handle.request(set("k"), RequestOptions::default()).await });
    settle().await;
    drop(reports);
    let ended = timeout(TIMEOUT, actor.run(std::future::pending())).await.unwrap();
    assert!(matches!(ended, ActorEnd::Halted(HaltReason::LogFailed(_))), "{ended:?}");
    let written = timeout(TIMEOUT, written).await.unwrap().unwrap();
    assert_eq!(written, Err(RequestError::ShuttingDown), "the request never left the mailbox");
}

#[tokio::test]
async fn the_next_handshake_carries_the_disk_watermark_of_the_peer() {
    let Bench { mut actor, peers, mut begins, _data, .. } = bench(3, Limits::default());
    let mut clock = Clock::new(actor.tick);
    assert_eq!(actor.next_turn(&mut clock).await, None);
    let to_peer = begins.try_recv().expect("the first turn names the peers");
    assert_eq!((to_peer.peer.id, to_peer.outbox.watermark()), (PEER, DiskWatermark::default()));

    let handshake_info = HandshakeInfo { name: "n2".to_owned(), incarnation: 22, ..HandshakeInfo::default() };
    peers.handshake(PEER, handshake_info, DiskWatermark::default()).await.unwrap();
    let refused = raft::RequestVoteResponse { term: Term::new(5), granted: false, pre_vote: false };
    let envelope = Envelope { incarnation: 22, ..envelope() };
    let response = raft::Response::RequestVote(refused);
    peers.report(Event::PeerResponse { envelope, response }).await.unwrap();
    peers.report(Event::LinkLost { to: PEER }).await.unwrap();
    assert_eq!(actor.next_turn(&mut clock).await, None);
    let watermark = DiskWatermark { incarnation: 22, term: Term::new(5), acknowledged: EntryId::ORIGIN };
    assert_eq!(to_peer.outbox.watermark(), watermark);
}

#[tokio::test]
async fn votes_that_wait_for_the_disk_are_bounded_and_leave_nothing_behind() {
    let (reports, log_reports) = watch::channel(empty_report());
    let Bench { mut actor, peers, _data, .. } = bench_with(3, Limits::default(), log_reports, |_| {});
    let mut clock = Clock::new(TIMEOUT);
    let asking: Vec<_> = (1..=200)
        .map(|term| {
            let peers = peers.clone();
            tokio::spawn(async move { peers.call(envelope(), vote(term)).await })
        })
        .collect();
    settle().await;
    let mut last_term = 0;
    while last_term < 200 && actor.calls.len() < 64 {
        actor.next_turn(&mut clock).await;
        settle().await;
        last_term += 1;
    }
    assert_eq!(actor.calls.len(), 64, "more votes than their bound are open");
    // The callers cancel their requests, and the disk recovers.
    asking.iter().for_each(tokio::task::JoinHandle::abort);
    settle().await;
    reports.send_replace(LogReport { persisted: WriteSeq::new(64), ..empty_report() });
    actor.next_turn(&mut clock).await;
    assert_eq!(actor.calls.len(), 0);
}

#[tokio::test]
async fn a_stopping_node_reports_that_it_is_leaving() {
    let Bench { actor, handle, _data, .. } = bench(1, Limits::default());
    assert!(!handle.is_leaving());
    let other = handle.clone();
    assert_eq!(timeout(TIMEOUT, actor.run(std::future::ready(()))).await, Ok(ActorEnd::ShutDown));
    assert!(handle.is_leaving() && other.is_leaving());
}

#[tokio::test]
async fn shutdown_answers_pending_requests_and_flushes_the_log() {
    let Bench { actor, handle, _data, .. } = bench(3, Limits::default());
    let (stop, stopped) = tokio::sync::oneshot::channel::<()>();
    let actor = tokio::spawn(actor.run(async { drop(stopped.await) }));
    let writer = handle.clone();
    let written = tokio::spawn(async move { writer.request(set("k"), RequestOptions::default()).await });
    while handle.status().await.unwrap().pending_requests == 0 {
        tokio::task::yield_now().await;
    }
    drop(stop);
    let written = timeout(TIMEOUT, written).await.unwrap().unwrap();
    assert_eq!(written, Err(RequestError::ShuttingDown), "certainly not applied: no leader took it");
    assert_eq!(timeout(TIMEOUT, actor).await.unwrap().unwrap(), ActorEnd::ShutDown);
}

#[tokio::test]
async fn the_time_that_an_idle_leader_has_slept_does_not_count_against_a_request() {
    let Bench { mut actor, handle, _data, .. } = bench(1, Limits::default());
    let mut clock = Clock::new(actor.tick);
    while actor.node.idle_ticks().is_none() {
        actor.next_turn(&mut clock).await;
    }
    tokio::time::pause();
    while actor.node.idle_ticks() < Some(9) {
        actor.next_turn(&mut clock).await;
    }
    let tick = actor.tick;
    let asked = tokio::spawn(async move {
        tokio::time::sleep(5 * tick).await;
        handle.request(get("k"), RequestOptions::with_timeout(2 * tick)).await
    });
    while !asked.is_finished() {
        actor.next_turn(&mut clock).await;
    }
    asked.await.unwrap().expect("the read is served at once");
}

/// Waits until a new node takes the commands of every feature level.
async fn await_current_level(handle: &NodeHandle) {
    while handle.status().await.unwrap().feature_level < lograft_types::level::CURRENT {
        tokio::task::yield_now().await;
    }
}

async fn write(handle: &NodeHandle, command: Command) -> ClientResponse {
    handle.request(ClientRequest::Write(command), RequestOptions::with_timeout(TIMEOUT)).await.unwrap()
}

#[tokio::test]
async fn a_lone_node_requires_peer_authentication_while_auth_is_enabled() {
    let Bench { actor, handle, peers, _data, .. } = bench(1, Limits::default());
    let actor = tokio::spawn(actor.run(std::future::pending()));
    let is_required = || *peers.auth_required_at.borrow() > LogIndex::ZERO;
    timeout(TIMEOUT, await_current_level(&handle)).await.unwrap();
    assert!(!is_required());

    let enable = AccessChange::AddRootToken { sha256: "0".repeat(64), created_s: 1 };
    write(&handle, Command::Access(enable)).await;
    assert!(is_required());

    let disable = Box::new(Command::Access(AccessChange::Disable));
    write(&handle, Command::Authenticated(UserRef::User(ROOT.to_owned()), disable)).await;
    assert!(!is_required());
    actor.abort();
}

#[tokio::test]
async fn a_purge_removes_a_deleted_value_from_every_file() {
    const SECRET: &str = "a leaked password";
    let Bench { actor, handle, _data: data, .. } = bench(1, Limits::default());
    let actor = tokio::spawn(actor.run(std::future::pending()));
    let files_with_secret = || {
        let paths = std::fs::read_dir(data.path()).unwrap().map(|entry| entry.unwrap().path());
        let has_secret = |bytes: Vec<u8>| String::from_utf8_lossy(&bytes).contains(SECRET);
        // The snapshot is compressed, and has one block.
        let lines = |path: &std::path::Path| {
            lograft_storage::snapshot::SnapshotFile::open(&lograft_storage::HostOs, path, None)?.read_block(0)
        };
        let read = |path: &std::path::Path| {
            lines(path).map_or_else(|_| std::fs::read(path), |block| Ok(block.lines))
        };
        paths.filter(|path| read(path).is_ok_and(has_secret)).collect::<Vec<_>>()
    };
    timeout(TIMEOUT, await_current_level(&handle)).await.unwrap();
    write(&handle, Command::Set { key: "k".into(), value: SECRET.into(), if_mod_revision: None }).await;
    handle.request(ClientRequest::Snapshot, RequestOptions::with_timeout(TIMEOUT)).await.unwrap();
    std::fs::write(data.path().join("segment.corrupt"), SECRET).unwrap();
    write(&handle, Command::Delete { key: "k".into(), if_mod_revision: None }).await;
    let revision = handle.request(set("other"), RequestOptions::default()).await.unwrap().header.revision;
    assert_eq!(files_with_secret().len(), 3, "the log, the snapshot and the corrupt file");

    write(&handle, Command::Compact { revision, purge: true }).await;
    // The node's delay passes at once, but its disk needs real time.
    tokio::time::pause();
    let deadline_ms = unix_time_ms() + TIMEOUT.as_millis() as u64;
    while !files_with_secret().is_empty() {
        assert!(unix_time_ms() < deadline_ms, "{:?}", files_with_secret());
        tokio::time::sleep(Duration::from_secs(2)).await;
    }
    actor.abort();
}
