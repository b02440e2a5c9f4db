//! A peer's outbox stays bounded whatever the peer does, and urgent messages never wait for others.

use bytes::Bytes;
use futures_util::FutureExt;
use lograft_node::ForwardRequest;
use lograft_raft::{DEFAULT_MAX_INFLIGHT_BYTES, RequestVote};
use lograft_types::{EntryId, EntryMeta, LogIndex, NodeId, Term};

use super::*;

const KIB: u32 = 1024;

fn linked(limits: &Limits) -> Outbox {
    let outbox = Outbox::new(limits, &BufferSizes::default());
    outbox.link_up();
    outbox
}

fn append(request_id: u64, size_bytes: u32) -> AppendEntries {
    let id = EntryId::new(Term::new(1), LogIndex::new(request_id));
    let entries = if size_bytes == 0 { Vec::new() } else { vec![EntryMeta { id, size_bytes }] };
    AppendEntries {
        term: Term::new(1),
        prev: EntryId::ORIGIN,
        entries,
        configurations: Vec::new(),
        commit: LogIndex::ZERO,
        request_id,
        read_round: 0,
        is_notice: false,
        trails_entries: false,
        clipped: false,
    }
}

fn entries(request_id: u64, size_bytes: u32) -> PeerMessage {
    PeerMessage::Append { request: append(request_id, size_bytes), payloads: Payloads::InLog }
}

fn forward(id: u64, bytes: usize, timeout_ms: u64) -> Forward {
    let request = ForwardRequest::Write(Bytes::from(vec![b'x'; bytes]));
    Forward::new(NodeId::new(2), ForwardId(id), request, timeout_ms)
}

#[test]
fn the_queue_to_a_stalled_peer_stays_bounded() {
    let limits = Limits::default();
    let outbox = linked(&limits);
    for request_id in 1..=10_000 {
        outbox.push(entries(request_id, 64 * KIB));
        outbox.push(PeerMessage::Heartbeat(append(request_id, 0)));
        let weight = lock(&outbox.queue).appends_weight;
        assert!(weight.count <= 2 * DEFAULT_MAX_INFLIGHT_MESSAGES, "{weight:?}");
        assert!(weight.bytes <= 2 * (DEFAULT_MAX_INFLIGHT_BYTES + DEFAULT_MAX_APPEND_BYTES), "{weight:?}");
        assert_eq!(weight.count, lock(&outbox.queue).appends.len());
    }
    let newest = lock(&outbox.queue).appends.back().map(|(request, _)| request.request_id);
    assert_eq!(newest, Some(10_000), "the newest entries are not the ones dropped");
    let OutboundMessage::Heartbeat(heartbeat) = outbox.next_urgent().now_or_never().unwrap() else {
        panic!()
    };
    assert_eq!(heartbeat.request_id, 10_000, "one heartbeat, the newest");
}

#[test]
fn a_full_inflight_window_is_delivered_in_order() {
    let limits = Limits::default();
    let outbox = linked(&limits);
    let count = DEFAULT_MAX_INFLIGHT_MESSAGES as u64;
    (1..=count).for_each(|request_id| outbox.push(entries(request_id, KIB)));
    let delivered: Vec<_> = (1..=count)
        .map(|_| outbox.next_append().now_or_never().expect("entries wait").0.request_id)
        .collect();
    assert_eq!(delivered, (1..=count).collect::<Vec<_>>());
    assert_eq!(lock(&outbox.queue).appends_weight, Weight::default());
}

#[test]
fn forwards_to_a_stalled_leader_are_returned_when_the_queue_is_full() {
    let limits = Limits { max_pending_requests: 10, max_pending_bytes: 1000, ..Limits::default() };
    let outbox = linked(&limits);
    let taken = (0..100).filter(|id| outbox.push_forward(forward(*id, 10, 5000)).is_ok()).count();
    assert_eq!(taken, Pool::size(10));
    let outbox = linked(&limits);
    let taken = (0..100).filter(|id| outbox.push_forward(forward(*id, 300, 5000)).is_ok()).count();
    assert_eq!(taken, 4, "1200 of 1334 bytes");
    assert!(outbox.next_forward(Lane::Data).now_or_never().unwrap().is_ok());
    assert!(outbox.push_forward(forward(200, 300, 5000)).is_ok(), "there is capacity again");
    assert_eq!(outbox.link_down().len(), 4);
    assert!(outbox.push_forward(forward(300, 1, 5000)).is_err(), "taken without a link");
}

#[test]
fn heartbeats_and_votes_bypass_queued_messages() {
    let outbox = linked(&Limits::default());
    for id in 0..50 {
        outbox.push(entries(id, KIB));
        assert!(outbox.push_forward(forward(id, 10, 5000)).is_ok());
    }
    let vote =
        RequestVote { term: Term::new(2), last: EntryId::ORIGIN, pre_vote: true, leadership_transfer: false };
    outbox.push(PeerMessage::Heartbeat(append(99, 0)));
    outbox.push(PeerMessage::Vote(vote));
    assert!(matches!(outbox.next_urgent().now_or_never(), Some(OutboundMessage::Vote(_))));
    assert!(matches!(outbox.next_urgent().now_or_never(), Some(OutboundMessage::Heartbeat(_))));
    assert!(outbox.next_urgent().now_or_never().is_none(), "entries or requests count as urgent");
    assert!(outbox.next_append().now_or_never().is_some());
    assert!(outbox.next_forward(Lane::Data).now_or_never().is_some());
}

#[tokio::test]
async fn an_expired_forward_is_not_sent_and_others_carry_their_remaining_timeout() {
    let outbox = linked(&Limits::default());
    outbox.push_forward(forward(1, 1, 5)).unwrap();
    outbox.push_forward(forward(2, 1, 60_000)).unwrap();
    // Real time must pass here.
    tokio::time::sleep(Duration::from_millis(10)).await;
    assert_eq!(outbox.next_forward(Lane::Data).await, Err(ForwardId(1)));
    let Ok(Forward { id: ForwardId(2), timeout_ms, .. }) = outbox.next_forward(Lane::Data).await else {
        panic!()
    };
    assert!((1..=59_990).contains(&timeout_ms), "{timeout_ms}");
    assert_eq!(
        lock(&outbox.queue).forwards_weight[Lane::Data as usize],
        Weight::default(),
        "both requests released their capacity"
    );
}

#[test]
fn timeout_now_is_sent_before_a_heartbeat_and_never_without_a_link() {
    let outbox = linked(&Limits::default());
    let request = TimeoutNow { term: Term::new(2), last: EntryId::ORIGIN };
    outbox.push(PeerMessage::Heartbeat(append(9, 0)));
    outbox.push(PeerMessage::TimeoutNow(request));
    let Some(OutboundMessage::TimeoutNow(first)) = outbox.next_urgent().now_or_never() else { panic!() };
    assert_eq!(first, request);
    assert!(matches!(outbox.next_urgent().now_or_never(), Some(OutboundMessage::Heartbeat(_))));
    outbox.link_down();
    outbox.push(PeerMessage::TimeoutNow(request));
    outbox.link_up();
    assert!(outbox.next_urgent().now_or_never().is_none(), "a stale handover is dropped");
}

#[test]
fn without_a_link_queued_messages_are_returned_except_the_newest_vote_request() {
    let outbox = linked(&Limits::default());
    let vote = |term| {
        let term = Term::new(term);
        RequestVote { term, last: EntryId::ORIGIN, pre_vote: false, leadership_transfer: false }
    };
    for term in [2, 3] {
        outbox.push(PeerMessage::Vote(vote(term)));
    }
    for id in 1..=3 {
        outbox.push_forward(forward(id, 10, 5000)).unwrap();
    }
    outbox.push(entries(1, KIB));
    let Some(OutboundMessage::Vote(newest)) = outbox.next_urgent().now_or_never() else { panic!() };
    assert_eq!(newest, vote(3));
    let ids: Vec<_> = outbox.link_down().into_iter().map(|forward| forward.id).collect();
    assert_eq!(ids, [1, 2, 3].map(ForwardId));
    assert!(outbox.next_append().now_or_never().is_none(), "the core knows that the entries are lost");
    assert_eq!(outbox.link_down(), []);
}

#[test]
fn a_commit_notice_that_replaces_a_heartbeat_requests_a_response() {
    let outbox = linked(&Limits::default());
    for (is_notice, leaves_as_notice) in
        [([true, true], true), ([false, true], false), ([true, false], false)]
    {
        for is_notice in is_notice {
            outbox.push(PeerMessage::Heartbeat(AppendEntries { is_notice, ..append(1, 0) }));
        }
        let Some(OutboundMessage::Heartbeat(sent)) = outbox.next_urgent().now_or_never() else { panic!() };
        assert_eq!(sent.is_notice, leaves_as_notice, "{is_notice:?}");
    }
}

fn notice(request_id: u64) -> PeerMessage {
    PeerMessage::Heartbeat(AppendEntries { is_notice: true, ..append(request_id, 0) })
}

/// Returns the id of the heartbeat or commit notice that would be sent next.
fn leaving(outbox: &Outbox) -> Option<u64> {
    match outbox.next_urgent().now_or_never()? {
        OutboundMessage::Heartbeat(heartbeat) => Some(heartbeat.request_id),
        other => panic!("{other:?}"),
    }
}

/// Returns the outbox of a peer without clients, with notice 1 sent in this tick and notice 2 deferred.
fn holding() -> Outbox {
    let outbox = linked(&Limits::default());
    outbox.peer_has_clients(false);
    for (request_id, leaves) in [(1, Some(1)), (2, None)] {
        outbox.push(notice(request_id));
        assert_eq!(leaving(&outbox), leaves);
    }
    outbox
}

#[test]
fn a_peer_without_clients_gets_the_first_notice_at_once_and_the_newest_with_the_next_tick() {
    let outbox = holding();
    outbox.push(notice(3));
    assert_eq!(leaving(&outbox), None);
    outbox.tick();
    assert_eq!([leaving(&outbox), leaving(&outbox)], [Some(3), None]);
    outbox.tick();
    outbox.push(notice(4));
    assert_eq!(leaving(&outbox), Some(4), "after a quiet tick, the next notice is sent immediately");
}

#[test]
fn a_peer_that_has_clients_gets_every_notice_at_once() {
    let outbox = holding();
    outbox.peer_has_clients(true);
    assert_eq!(leaving(&outbox), Some(2));
    outbox.push(notice(3));
    assert_eq!(leaving(&outbox), Some(3));
}

#[test]
fn on_a_new_link_a_peer_has_clients_until_it_reports_otherwise() {
    let outbox = holding();
    outbox.link_down();
    outbox.link_up();
    for request_id in [3, 4] {
        outbox.push(notice(request_id));
        assert_eq!(leaving(&outbox), Some(request_id));
    }
}

#[test]
fn entries_and_heartbeats_replace_a_notice_that_is_held() {
    for (message, leaves) in [(entries(3, KIB), None), (PeerMessage::Heartbeat(append(3, 0)), Some(3))] {
        let outbox = holding();
        outbox.push(message);
        assert_eq!(leaving(&outbox), leaves);
        outbox.tick();
        assert_eq!(leaving(&outbox), None);
    }
}

#[test]
fn a_read_index_passes_a_full_queue_of_forwarded_writes() {
    let outbox = linked(&Limits::default());
    let mut id = 1;
    while outbox.push_forward(forward(id, 1, 60_000)).is_ok() {
        id += 1;
    }
    let read = Forward::new(NodeId::new(2), ForwardId(id), ForwardRequest::ReadIndex, 60_000);
    assert!(outbox.push_forward(read).is_ok());
    assert_eq!(outbox.next_forward(Lane::Control).now_or_never().unwrap().unwrap().id, ForwardId(id));
}
