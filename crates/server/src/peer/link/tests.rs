//! The link over a real connection, with the test in place of the peer and of the actor.

use std::os::unix::fs::FileExt;

use bytes::Bytes;
use futures_util::FutureExt;
use lograft_node::config::limits::Limits;
use lograft_node::space::buffer_sizes::BufferSizes;
use lograft_node::{Event, Forward, ForwardRequest, PeerMessage};
use lograft_storage::{Log, LogOptions};
use lograft_types::{EntryId, EntryKind, EntryMeta, LogIndex, LogWrite, Term, WriteSeq};
use tokio::time::timeout;

use super::*;
use crate::peer::testing::{self, Appends, AtPeer, Forwards, IDENTITY, PeerClaims, next};
use crate::peer::wire::PROTOCOL;
use lograft_actor::PeerEvent;

const PEER: NodeId = NodeId::new(2);
const ANOTHER: NodeId = NodeId::new(3);
const TIMEOUT: Duration = Duration::from_secs(20);

/// A link to a fake peer, with access to both ends.
struct Bench {
    outbox: Arc<Outbox>,
    /// The peer URLs that the link dials.
    looked_for: watch::Sender<Vec<String>>,
    actor: PeerHandle,
    /// The events that the link sends to the actor.
    lane: mpsc::Receiver<PeerEvent>,
    peer: AtPeer,
    log: Log<HostOs>,
    link: tokio::task::JoinHandle<()>,
    data: tempfile::TempDir,
}

impl Drop for Bench {
    fn drop(&mut self) {
        self.link.abort();
    }
}

impl Bench {
    async fn new() -> Self {
        Self::with(PeerClaims { in_handshake: PEER, with_votes: PEER, protocol: PROTOCOL }).await
    }

    async fn with(claims: PeerClaims) -> Self {
        Self::over(claims, Dialer::default()).await
    }

    async fn over(claims: PeerClaims, dialer: Dialer) -> Self {
        let peer = testing::peer(claims).await;

        let data = tempfile::tempdir().unwrap();
        let (log, _) =
            Log::open(HostOs, data.path(), IDENTITY, LogOptions::default(), EntryId::ORIGIN).unwrap();
        let (actor, lane) = PeerHandle::new(IDENTITY, testing::INCARNATION);
        let outbox = Arc::new(Outbox::new(&Limits::default(), &BufferSizes::default()));
        let (looked_for, urls) = watch::channel(vec![peer.url.clone()]);
        let link = Link {
            peer: Member { id: PEER, name: "n2".to_owned(), peer_urls: Vec::new() },
            urls,
            dialer,
            actor: actor.clone(),
            outbox: Arc::clone(&outbox),
            reader: log.reader(),
            handshake_info: testing::local_handshake_info(),
            silence: TIMEOUT,
            round_trips: lograft_telemetry::metrics::Metrics::default().round_trips("n2"),
            etcd_metrics: None,
        };
        let link = tokio::spawn(link.run());
        Self { outbox, looked_for, actor, lane, peer, log, link, data }
    }

    /// Returns the next event for the actor, skipping those from link setup.
    async fn next_event(&mut self) -> Event {
        loop {
            let event = timeout(TIMEOUT, self.lane.recv()).await.expect("the actor receives an event");
            match event.expect("the link lives") {
                PeerEvent::Event(
                    Event::Handshake { .. } | Event::Linked { .. } | Event::Unreachable { .. },
                ) => {}
                PeerEvent::Event(event) => return event,
                other => panic!("{other:?}"),
            }
        }
    }

    /// Fills the actor's lane, which nothing is draining. Returns the number of queued messages.
    fn fill_the_lane(&self) -> usize {
        while self.actor.refused().now_or_never().is_some() {}
        self.lane.len()
    }

    /// Waits until this many messages wait for the actor.
    async fn waits_in_the_lane(&self, messages: usize) {
        let waits = async {
            while self.lane.len() < messages {
                tokio::task::yield_now().await;
            }
        };
        timeout(TIMEOUT, waits).await.expect("the lane has a free slot");
    }

    /// Puts a write for the leader into the outbox, as soon as there is a link.
    async fn forward(&self, id: u64, timeout_ms: u64) {
        let request = ForwardRequest::Write(Bytes::from_static(b"a command"));
        let mut forward = Forward::new(PEER, ForwardId(id), request, timeout_ms);
        let linked = async {
            while let Err(refused) = self.outbox.push_forward(forward) {
                forward = refused;
                tokio::task::yield_now().await;
            }
        };
        timeout(TIMEOUT, linked).await.expect("a link");
    }

    /// Asserts that the link exits and reports nothing but its loss.
    async fn ends(&mut self) {
        let event = self.next_event().await;
        assert!(matches!(event, Event::LinkLost { to: PEER }), "{event:?}");
        timeout(TIMEOUT, &mut self.link).await.expect("it ends").expect("in order");
        assert!(self.lane.is_empty(), "each request is reported once");
    }

    /// Lets the link open its streams.
    async fn opened(&mut self) -> (Appends, Forwards) {
        self.peer.opened().await
    }
}

fn read_at(id: u64, index: u64) -> Result<v1::ForwardResponse, Status> {
    let response = v1::forward_response::Response::ReadIndex(v1::ReadIndexResponse { index });
    Ok(v1::ForwardResponse { id, response: Some(response) })
}

#[tokio::test]
async fn a_request_that_expires_in_the_outbox_is_unsent_and_others_carry_their_remaining_timeout() {
    let mut bench = Bench::new().await;
    // The peer is slow to open the streams.
    bench.forward(1, 5).await;
    bench.forward(2, 60_000).await;
    // Real time must pass here.
    tokio::time::sleep(Duration::from_millis(20)).await;
    let (_appends, mut forwards) = bench.opened().await;
    let event = bench.next_event().await;
    let is_not_taken =
        matches!(&event, Event::ForwardDone { id: ForwardId(1), result: Err(ForwardFailure::NotTaken) });
    assert!(is_not_taken, "{event:?}");
    let left = next(&mut forwards).await;
    assert_eq!(left.id, 2, "the first request was never sent");
    assert!((1..=59_980).contains(&left.timeout_ms), "{}", left.timeout_ms);
    // The actor gets the response once, however often the peer sends it.
    for answer in [read_at(2, 9), read_at(2, 9), read_at(1, 9)] {
        forwards.answers.send(answer).await.unwrap();
    }
    bench.forward(3, 60_000).await;
    assert_eq!(next(&mut forwards).await.id, 3);
    forwards.answers.send(read_at(3, 10)).await.unwrap();
    for (wanted, index) in [(2, 9), (3, 10)] {
        let Event::ForwardDone { id, result } = bench.next_event().await else { panic!() };
        assert_eq!(
            (id, result),
            (ForwardId(wanted), Ok(lograft_node::ForwardResponse::ReadAt(LogIndex::new(index))))
        );
    }
}

#[test]
fn a_large_result_is_decoded_on_another_thread_and_outlasts_its_link() {
    testing::with_blocked_jobs(async |blocker| {
        let (actor, mut lane) = PeerHandle::new(IDENTITY, testing::INCARNATION);
        let results = [testing::applied_write(1000), testing::applied_write(wire::MAX_INLINE_RESULT_BYTES)];
        for result in results.clone() {
            let slot = actor.reserve().await.unwrap();
            let response = wire::forward_response_to_wire(1, Ok(result));
            // A link that fails drops the future like this.
            report_forward_response(&actor, slot, response, "n2").now_or_never();
        }
        tokio::task::yield_now().await;
        assert_eq!(lane.len(), 1, "only the small result is decoded");

        drop(blocker);
        for expected in results {
            let event = timeout(TIMEOUT, lane.recv()).await.unwrap();
            let Some(PeerEvent::Event(Event::ForwardDone { id, result })) = event else {
                panic!("{event:?}")
            };
            assert!(id == ForwardId(1) && result == Ok(expected));
        }
    });
}

#[tokio::test]
async fn a_link_begins_with_a_handshake_and_each_message_carries_the_incarnation() {
    let mut bench = Bench::new().await;
    let hello = timeout(TIMEOUT, bench.peer.handshakes.recv()).await.expect("in time").expect("a handshake");
    let envelope: Envelope = wire::envelope!(hello);
    assert_eq!(envelope, Envelope::between(IDENTITY, testing::INCARNATION, PEER));
    assert_eq!(wire::handshake_info!(hello), testing::handshake_info());
    let event = timeout(TIMEOUT, bench.lane.recv()).await.expect("in time");
    assert!(matches!(event, Some(PeerEvent::Event(Event::Unreachable { to: PEER }))), "{event:?}");
    let event = timeout(TIMEOUT, bench.lane.recv()).await.expect("in time");
    let Some(PeerEvent::Event(Event::Handshake { from, handshake_info, watermark: _ })) = event else {
        panic!("{event:?}")
    };
    assert_eq!((from, handshake_info), (PEER, testing::peer_handshake_info(&bench.peer.url)));

    let (_appends, mut forwards) = bench.opened().await;
    bench.forward(1, 60_000).await;
    assert_eq!(next(&mut forwards).await.incarnation, testing::INCARNATION);
}

#[tokio::test]
async fn a_broken_link_reports_lost_and_unsent_requests() {
    let mut bench = Bench::new().await;
    let (appends, mut forwards) = bench.opened().await;
    bench.forward(1, 60_000).await;
    assert_eq!(next(&mut forwards).await.id, 1);
    // The peer ends the stream without a response.
    drop((appends, forwards));
    let Event::ForwardDone { id: ForwardId(1), result: Err(ForwardFailure::Lost { .. }) } =
        bench.next_event().await
    else {
        panic!("the write's outcome must be unknown")
    };
    assert!(matches!(bench.next_event().await, Event::LinkLost { to: PEER }), "the core sends nothing twice");

    // The next link breaks before it has opened its streams.
    bench.forward(2, 60_000).await;
    bench.peer.open.close();
    let Event::ForwardDone { id: ForwardId(2), result: Err(ForwardFailure::NotTaken) } =
        bench.next_event().await
    else {
        panic!("the request must be reported as unsent")
    };
    assert!(matches!(bench.next_event().await, Event::LinkLost { to: PEER }));
}

#[tokio::test]
async fn a_replaced_session_drains_without_holding_up_anything_but_entries() {
    let claims = PeerClaims { in_handshake: PEER, with_votes: PEER, protocol: PROTOCOL };
    let mut bench = Bench::over(claims, Dialer::default().with_max_age(Duration::from_secs(2))).await;
    let (mut heartbeats, mut forwards) = bench.opened().await;
    let mut entries = bench.peer.entries.take().expect("the entry stream is open");
    assert_closed_in_order(&mut entries).await;

    // Entries are still in transit, so the session keeps serving.
    bench.outbox.push(PeerMessage::Heartbeat(heartbeat(7)));
    assert_eq!(next(&mut heartbeats).await.request_id, 7);
    for id in [1, 2] {
        bench.forward(id, 60_000).await;
        assert_eq!(next(&mut forwards).await.id, id);
    }
    entries.answers.send(Ok(matched(PEER, 6))).await.unwrap();
    drop(entries);
    assert!(matches!(bench.next_event().await, Event::PeerResponse { .. }));
    assert!(matches!(bench.next_event().await, Event::LinkLost { to: PEER }));
    assert_closed_in_order(&mut heartbeats).await;
    assert_closed_in_order(&mut forwards).await;

    // The replacement serves while the old session's requests are open.
    let (_heartbeats, mut new_forwards) = bench.opened().await;
    bench.forward(3, 60_000).await;
    assert_eq!(next(&mut new_forwards).await.id, 3);
    forwards.answers.send(read_at(1, 9)).await.unwrap();
    let event = bench.next_event().await;
    assert!(matches!(&event, Event::ForwardDone { id: ForwardId(1), result: Ok(_) }), "{event:?}");
    drop(forwards);
    let event = bench.next_event().await;
    assert!(
        matches!(&event, Event::ForwardDone { id: ForwardId(2), result: Err(ForwardFailure::Lost { .. }) }),
        "{event:?}"
    );
    assert!(!heartbeats.answers.is_closed(), "the peer would take a reset for a dead leader");
}

async fn assert_closed_in_order<Q, A>(stream: &mut testing::Stream<Q, A>) {
    let end = timeout(TIMEOUT, stream.requests.message()).await.expect("the stream is closed");
    assert!(end.expect("in order").is_none());
}

#[tokio::test]
async fn a_requests_outcome_is_reported_although_the_link_breaks_while_the_lane_is_full() {
    let mut bench = Bench::new().await;
    let (appends, mut forwards) = bench.opened().await;
    bench.forward(1, 60_000).await;
    assert_eq!(next(&mut forwards).await.id, 1);
    let full = bench.fill_the_lane();
    forwards.answers.send(read_at(1, 9)).await.unwrap();
    // This request times out before it can be sent.
    bench.forward(2, 0).await;
    bench.waits_in_the_lane(full + 2).await;
    drop((appends, forwards));
    let mut done = Vec::new();
    loop {
        match bench.next_event().await {
            Event::ForwardDone { id, result } => done.push((id, result)),
            Event::LinkLost { .. } => break,
            Event::Refused => {}
            other => panic!("{other:?}"),
        }
    }
    done.sort_by_key(|(id, _)| *id);
    let answer = lograft_node::ForwardResponse::ReadAt(LogIndex::new(9));
    assert_eq!(done, [(ForwardId(1), Ok(answer)), (ForwardId(2), Err(ForwardFailure::NotTaken))]);
}

#[tokio::test]
async fn a_closed_link_reports_lost_and_unsent_requests_and_exits() {
    let mut bench = Bench::new().await;
    let (appends, mut forwards) = bench.opened().await;
    bench.forward(1, 60_000).await;
    assert_eq!(next(&mut forwards).await.id, 1);
    bench.outbox.close();
    let event = bench.next_event().await;
    let is_lost =
        matches!(&event, Event::ForwardDone { id: ForwardId(1), result: Err(ForwardFailure::Lost { .. }) });
    assert!(is_lost, "the write's outcome must be unknown: {event:?}");
    bench.ends().await;
    timeout(TIMEOUT, appends.answers.closed()).await.expect("the connection is closed");

    // The streams are not open yet.
    let mut bench = Bench::new().await;
    bench.forward(2, 60_000).await;
    bench.outbox.close();
    let event = bench.next_event().await;
    let is_not_taken =
        matches!(&event, Event::ForwardDone { id: ForwardId(2), result: Err(ForwardFailure::NotTaken) });
    assert!(is_not_taken, "the request must be reported as unsent: {event:?}");
    bench.ends().await;
}

#[tokio::test]
async fn a_link_keeps_serving_until_its_replacement_is_connected() {
    let mut bench = Bench::new().await;
    let (mut heartbeats, mut forwards) = bench.opened().await;
    let silent = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    bench.looked_for.send_replace(vec![format!("http://{}", silent.local_addr().unwrap())]);
    let _attempt = timeout(TIMEOUT, silent.accept()).await.expect("the link dials the new URL");
    bench.outbox.push(PeerMessage::Heartbeat(heartbeat(7)));
    assert_eq!(next(&mut heartbeats).await.request_id, 7);
    bench.forward(1, 60_000).await;
    assert_eq!(next(&mut forwards).await.id, 1);

    let mut moved =
        testing::peer(PeerClaims { in_handshake: PEER, with_votes: PEER, protocol: PROTOCOL }).await;
    bench.looked_for.send_replace(vec![moved.url.clone()]);
    assert_closed_in_order(&mut bench.peer.entries.take().expect("the entry stream is open")).await;
    let _streams = moved.opened().await;
}

#[tokio::test]
async fn heartbeats_pass_entries_that_the_peer_does_not_read() {
    let mut bench = Bench::new().await;
    let (mut heartbeats, _forwards) = bench.opened().await;
    let id = EntryId::new(Term::new(1), LogIndex::new(1));
    let entry = Entry { id, kind: EntryKind::Normal, payload: vec![b'x'; 1 << 20].into() };
    for request_id in 1..=16 {
        let entries = vec![EntryMeta { id, size_bytes: 1 << 20 }];
        let request = AppendEntries { entries, ..heartbeat(request_id) };
        bench.outbox.push(PeerMessage::Append { request, payloads: Payloads::Cached(vec![entry.clone()]) });
    }
    assert_eq!(next(bench.peer.entries.as_mut().expect("the entry stream is open")).await.request_id, 1);
    bench.outbox.push(PeerMessage::Heartbeat(heartbeat(17)));
    assert_eq!(next(&mut heartbeats).await.request_id, 17);
}

#[tokio::test]
async fn a_peer_is_found_although_its_other_address_accepts_connections_and_hangs() {
    let mut bench = Bench::new().await;
    let silent = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let urls = vec![format!("http://{}", silent.local_addr().unwrap()), bench.peer.url.clone()];
    // The link's timeout for an unresponsive peer is as long as this test's timeout.
    bench.looked_for.send_replace(Vec::new());
    bench.looked_for.send_replace(urls);
    let _streams = bench.opened().await;
}

#[tokio::test]
async fn a_peer_without_an_address_gets_no_link_and_its_link_ends_when_it_is_not_needed() {
    let mut bench = Bench::new().await;
    let link = Link {
        peer: Member { id: PEER, name: "n2".to_owned(), peer_urls: Vec::new() },
        urls: watch::channel(Vec::new()).1,
        dialer: Dialer::default(),
        actor: bench.actor.clone(),
        outbox: Arc::new(Outbox::new(&Limits::default(), &BufferSizes::default())),
        reader: bench.log.reader(),
        handshake_info: testing::local_handshake_info(),
        silence: TIMEOUT,
        round_trips: lograft_telemetry::metrics::Metrics::default().round_trips("n2"),
        etcd_metrics: None,
    };
    let Err(broken) = link.connect("").await else { panic!("there is nothing to connect to") };
    assert!(matches!(broken, LinkError::Connect(_)), "{broken}");
    let outbox = Arc::clone(&link.outbox);
    bench.link.abort();
    bench.link = tokio::spawn(link.run());
    outbox.close();
    timeout(TIMEOUT, &mut bench.link).await.expect("it ends").expect("in order");
}

#[tokio::test]
async fn replaced_or_unwritten_entries_are_not_sent() {
    let mut bench = Bench::new().await;
    let entry = |term, index| Entry {
        id: EntryId::new(Term::new(term), LogIndex::new(index)),
        kind: EntryKind::NoOp,
        payload: Bytes::new(),
    };
    let entries = vec![entry(1, 1), entry(2, 2), entry(2, 3)];
    bench.log.append_write(&LogWrite { seq: WriteSeq::new(1), entries, ..LogWrite::default() }).unwrap();
    let _streams = bench.opened().await;
    let request = |request_id, ids: &[(u64, u64)]| PeerMessage::Append {
        request: AppendEntries {
            term: Term::new(2),
            prev: EntryId::ORIGIN,
            entries: ids
                .iter()
                .map(|&(term, index)| EntryMeta { id: entry(term, index).id, size_bytes: 0 })
                .collect(),
            configurations: Vec::new(),
            commit: LogIndex::ZERO,
            request_id,
            read_round: 0,
            is_notice: false,
            trails_entries: false,
            clipped: false,
        },
        payloads: Payloads::InLog,
    };
    bench.outbox.push(request(1, &[(1, 1), (1, 2)]));
    bench.outbox.push(request(2, &[(2, 3), (2, 4)]));
    bench.outbox.push(request(3, &[(2, 9)]));
    bench.outbox.push(request(4, &[(1, 1), (2, 2)]));
    let left = next(bench.peer.entries.as_mut().expect("the entry stream is open")).await;
    let ids: Vec<_> = left.entries.iter().map(|entry| (entry.term, entry.index)).collect();
    assert_eq!((left.request_id, ids), (4, vec![(1, 1), (2, 2)]));
}

#[tokio::test]
async fn a_corrupt_log_entry_is_reported_to_the_node() {
    let mut bench = Bench::new().await;
    let (_appends, _forwards) = bench.opened().await;
    let entry = |index: u64| Entry {
        id: EntryId::new(Term::new(1), LogIndex::new(index)),
        kind: EntryKind::Normal,
        payload: Bytes::from(format!("the payload of {index}")),
    };
    let entries: Vec<Entry> = (1..=3).map(entry).collect();
    let write = LogWrite { seq: WriteSeq::ZERO.next(), entries: entries.clone(), ..LogWrite::default() };
    bench.log.append_write(&write).unwrap();
    bench.log.flush().unwrap();
    let path = bench.data.path().join("0000000000000001.log");
    let mut bytes = std::fs::read(&path).unwrap();
    let wanted = &*entries[1].payload;
    let at = bytes.windows(wanted.len()).position(|found| found == wanted).unwrap();
    bytes[at] ^= 1;
    // Corrupt the file in place, because the log has it memory-mapped.
    let file = std::fs::File::options().write(true).open(&path).unwrap();
    file.write_all_at(&bytes[at..=at], at as u64).unwrap();
    let meta = |entry: &Entry| EntryMeta { id: entry.id, size_bytes: 1 };
    let request = AppendEntries {
        term: Term::new(1),
        prev: EntryId::ORIGIN,
        entries: entries.iter().map(meta).collect(),
        configurations: Vec::new(),
        commit: LogIndex::ZERO,
        request_id: 1,
        read_round: 0,
        is_notice: false,
        trails_entries: false,
        clipped: false,
    };
    bench.outbox.push(PeerMessage::Append { request, payloads: Payloads::InLog });
    let event = bench.next_event().await;
    let Event::EntryCorrupt { index, reason } = event else { panic!("{event:?}") };
    assert_eq!(index, LogIndex::new(2));
    assert!(reason.contains("0000000000000001.log"), "{reason}");
}

fn heartbeat(request_id: u64) -> AppendEntries {
    AppendEntries {
        term: Term::new(1),
        prev: EntryId::ORIGIN,
        entries: Vec::new(),
        configurations: Vec::new(),
        commit: LogIndex::ZERO,
        request_id,
        read_round: 0,
        is_notice: false,
        trails_entries: false,
        clipped: false,
    }
}

fn matched(from: NodeId, request_id: u64) -> v1::AppendEntriesResponse {
    v1::AppendEntriesResponse {
        cluster_id: IDENTITY.cluster.get(),
        from: from.get(),
        to: IDENTITY.node.get(),
        term: 1,
        request_id,
        success: true,
        ..Default::default()
    }
}

#[tokio::test]
async fn an_acknowledgement_for_another_node_is_refused_and_counted() {
    let mut bench = Bench::new().await;
    let (mut appends, _forwards) = bench.opened().await;
    bench.outbox.push(PeerMessage::Heartbeat(heartbeat(7)));
    let request_id = next(&mut appends).await.request_id;
    for from in [ANOTHER, PEER] {
        appends.answers.send(Ok(matched(from, request_id))).await.unwrap();
    }
    let event = bench.next_event().await;
    assert!(matches!(event, Event::Refused), "{event:?}");
    let event = bench.next_event().await;
    assert!(matches!(event, Event::PeerResponse { envelope: Envelope { from: PEER, .. }, .. }), "{event:?}");
}

#[tokio::test]
async fn a_notice_is_held_only_while_the_peer_reports_no_clients() {
    let mut bench = Bench::new().await;
    let (mut appends, _forwards) = bench.opened().await;
    let notice =
        |request_id| PeerMessage::Heartbeat(AppendEntries { is_notice: true, ..heartbeat(request_id) });
    let answer = |has_no_clients| v1::AppendEntriesResponse { has_no_clients, ..matched(PEER, 1) };
    appends.answers.send(Ok(answer(true))).await.unwrap();
    bench.next_event().await;
    bench.outbox.push(notice(2));
    assert_eq!(next(&mut appends).await.request_id, 2);
    bench.outbox.push(notice(3));
    // Once this response has reached the actor, the link has sent everything it could.
    appends.answers.send(Ok(answer(true))).await.unwrap();
    bench.next_event().await;
    bench.outbox.push(notice(4));
    appends.answers.send(Ok(answer(false))).await.unwrap();
    assert_eq!(next(&mut appends).await.request_id, 4);
}

#[tokio::test]
async fn a_vote_for_another_node_is_refused_and_counted() {
    for (with_votes, counts) in [(PEER, true), (ANOTHER, false)] {
        let mut bench = Bench::with(PeerClaims { in_handshake: PEER, with_votes, protocol: PROTOCOL }).await;
        // A vote request waits for the link.
        let vote = RequestVote {
            term: Term::new(1),
            last: EntryId::ORIGIN,
            pre_vote: false,
            leadership_transfer: false,
        };
        bench.outbox.push(PeerMessage::Vote(vote));
        let _streams = bench.opened().await;
        let event = bench.next_event().await;
        assert_eq!(matches!(event, Event::PeerResponse { .. }), counts, "{event:?}");
        assert_eq!(matches!(event, Event::Refused), !counts, "{event:?}");
    }
}

#[tokio::test]
async fn another_node_at_the_address_of_a_peer_gets_no_link() {
    let mut bench =
        Bench::with(PeerClaims { in_handshake: ANOTHER, with_votes: PEER, protocol: PROTOCOL }).await;
    let event = bench.next_event().await;
    assert!(matches!(event, Event::Refused), "{event:?}");
}

#[tokio::test]
async fn a_peer_of_another_protocol_gets_no_link() {
    let mut bench = Bench::with(PeerClaims { in_handshake: PEER, with_votes: PEER, protocol: 0 }).await;
    let event = bench.next_event().await;
    assert!(matches!(event, Event::Refused), "{event:?}");
}

#[tokio::test]
async fn a_peer_of_another_incarnation_gets_no_link() {
    let mut bench = Bench::new().await;
    bench.outbox.set_watermark(DiskWatermark { incarnation: 99, ..DiskWatermark::default() });
    let event = bench.next_event().await;
    assert!(matches!(event, Event::Refused), "{event:?}");
}

#[tokio::test]
async fn a_peer_below_the_clusters_feature_level_gets_no_link() {
    let mut bench = Bench::new().await;
    bench
        .actor
        .committed_members
        .send_modify(|members| members.feature_level = lograft_types::level::CURRENT + 1);
    let event = bench.next_event().await;
    assert!(matches!(event, Event::Refused), "{event:?}");
}
