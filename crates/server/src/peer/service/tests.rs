//! The peer service over real connections, with the test in place of the actor.

use std::time::Duration;

use futures_util::FutureExt;
use lograft_node::config::limits::Limits;
use lograft_node::{DiskWatermark, PeerRequest, PeerResult, RequestError};
use lograft_raft::{AppendEntriesResponse, AppendResult, ReplyTo};
use lograft_types::{Identity, LogIndex, Member, Membership, NodeId, Term};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinHandle;
use tokio::time::timeout;
use tokio_stream::StreamExt;
use tonic::transport::{Channel, Endpoint};

use super::*;
use crate::peer::routes::peer_router;
use crate::peer::{Gate, testing};
use crate::port::{Audience, Grace, Port, serve};
use crate::scripted_node;
use lograft_actor::{ClientMessage, PeerEvent, PendingForward};
use lograft_net::Listener;
use lograft_proto::v1::raft_client::RaftClient;

const IDENTITY: Identity = Identity { cluster: scripted_node::CLUSTER, node: scripted_node::NODE };
const PEER: NodeId = NodeId::new(2);
const TIMEOUT: Duration = Duration::from_secs(20);

/// Starts the service. Returns a client, and the receiver of the events meant for the actor.
async fn open(max_stream_requests: usize) -> (RaftClient<Channel>, mpsc::Receiver<PeerEvent>) {
    let (handle, _script) = scripted_node::node(Limits::default());
    let (actor, lane) = PeerHandle::new(IDENTITY, testing::INCARNATION);
    let (client, _stop, _server) = serve_for(actor, handle, max_stream_requests).await;
    (client, lane)
}

/// Like [`open`], for a given node. Also returns a sender that stops the service, and the task that ends with it.
async fn open_for(
    handle: NodeHandle,
) -> (RaftClient<Channel>, mpsc::Receiver<PeerEvent>, watch::Sender<bool>, JoinHandle<()>) {
    let (actor, lane) = PeerHandle::new(IDENTITY, testing::INCARNATION);
    let (client, stop, server) = serve_for(actor, handle, MAX_STREAM_REQUESTS).await;
    (client, lane, stop, server)
}

async fn serve_for(
    actor: PeerHandle,
    handle: NodeHandle,
    max_stream_requests: usize,
) -> (RaftClient<Channel>, watch::Sender<bool>, JoinHandle<()>) {
    let handshake_info = testing::local_handshake_info();
    let (stop, stopping) = watch::channel(false);
    let data = tempfile::tempdir().unwrap();
    let files = SnapshotFiles::new(data.path(), IDENTITY.cluster);
    let service = RaftService::new(actor, handle.clone(), handshake_info, files, stopping);
    let service = Gate::new(RaftService { max_stream_requests, ..service });
    let listener = Listener::bind(([127, 0, 0, 1], 0).into()).await.unwrap();
    let url = format!("http://{}", listener.local_addr().unwrap());
    let port = Port::new(Audience::Peers, peer_router(handle, service, None), 8, Grace(TIMEOUT));
    let server = tokio::spawn(serve(Box::new(listener), port, stop_after(stop.clone())));
    let channel = Endpoint::from_shared(url).unwrap().connect().await.unwrap();
    (RaftClient::new(channel), stop, server)
}

async fn stop_after(stop: watch::Sender<bool>) {
    let _ = stop.subscribe().wait_for(|stop| *stop).await;
}

fn append(request_id: u64) -> v1::AppendEntriesRequest {
    v1::AppendEntriesRequest {
        cluster_id: IDENTITY.cluster.get(),
        from: PEER.get(),
        to: IDENTITY.node.get(),
        term: 1,
        leader_id: PEER.get(),
        request_id,
        ..Default::default()
    }
}

fn matched(request_id: u64) -> PeerResult {
    let response = AppendEntriesResponse {
        term: Term::new(1),
        request_id,
        read_round: 0,
        can_lead: true,
        disk_full: false,
        result: AppendResult::Matched { match_index: LogIndex::ZERO },
    };
    Ok((PEER, raft::Response::AppendEntries(response)))
}

async fn next_event(lane: &mut mpsc::Receiver<PeerEvent>) -> PeerEvent {
    timeout(TIMEOUT, lane.recv()).await.expect("the actor receives the event").expect("the service is alive")
}

async fn expect_opened(lane: &mut mpsc::Receiver<PeerEvent>) -> (ReplyTo, mpsc::Sender<PeerResult>) {
    match next_event(lane).await {
        PeerEvent::StreamOpened { reply_to, stream } => (
            reply_to,
            stream.responses.and_then(|responses| responses.upgrade()).expect("a stream of appends"),
        ),
        other => panic!("{other:?}"),
    }
}

async fn expect_append(lane: &mut mpsc::Receiver<PeerEvent>) -> u64 {
    match next_event(lane).await {
        PeerEvent::Append { request: PeerRequest::Append(append), .. } => append.request_id,
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn a_notice_gets_a_response_only_if_it_does_not_match() {
    let (mut client, mut lane) = open(1).await;
    let notice = |id| v1::AppendEntriesRequest { is_notice: true, ..append(id) };
    let requests = tokio_stream::iter([notice(1), notice(2), append(3)]);
    let answers = tokio::spawn(async move { client.append_entries(requests).await.unwrap().into_inner() });
    let (_, to_peer) = expect_opened(&mut lane).await;
    let Ok((_, raft::Response::AppendEntries(second))) = matched(2) else { panic!() };
    let refused = AppendEntriesResponse {
        result: AppendResult::Conflict { conflict: lograft_types::EntryId::ORIGIN },
        ..second
    };
    // The next request is read only after the previous one has released its slot.
    for response in [matched(1), Ok((PEER, raft::Response::AppendEntries(refused))), matched(3)] {
        expect_append(&mut lane).await;
        to_peer.try_send(response).unwrap();
    }
    let answers =
        answers.await.unwrap().take(2).map(|answer| answer.map(|it| (it.request_id, it.success)).unwrap());
    assert_eq!(timeout(TIMEOUT, answers.collect::<Vec<_>>()).await.unwrap(), [(2, false), (3, true)]);
}

#[tokio::test]
async fn a_response_reports_whether_the_node_has_clients() {
    for has_clients in [false, true] {
        let (actor, mut lane) = PeerHandle::new(IDENTITY, testing::INCARNATION);
        actor.has_clients.store(has_clients, std::sync::atomic::Ordering::Relaxed);
        let (handle, _script) = scripted_node::node(Limits::default());
        let (mut client, _stop, _server) = serve_for(actor, handle, MAX_STREAM_REQUESTS).await;
        let answers =
            tokio::spawn(async move { client.append_entries(tokio_stream::iter([append(1)])).await });
        let (_, to_peer) = expect_opened(&mut lane).await;
        to_peer.try_send(matched(expect_append(&mut lane).await)).unwrap();
        let answer = answers.await.unwrap().unwrap().into_inner().message().await.unwrap().unwrap();
        assert_eq!(answer.has_no_clients, !has_clients);
    }
}

#[tokio::test]
async fn pending_requests_get_responses_after_the_sender_half_closes() {
    let (mut client, mut lane) = open(MAX_STREAM_REQUESTS).await;
    let both = tokio_stream::iter([append(1), append(2)]);
    let answers = tokio::spawn(async move { client.append_entries(both).await.unwrap().into_inner() });
    let (reply_to, to_peer) = expect_opened(&mut lane).await;
    assert_eq!((expect_append(&mut lane).await, expect_append(&mut lane).await), (1, 2));
    let mut answers = answers.await.unwrap();
    // The responses come late, as they do when they wait for the disk.
    for request_id in [1, 2] {
        assert!(lane.try_recv().is_err(), "the stream ended although responses are pending");
        to_peer.try_send(matched(request_id)).unwrap();
        let answer = timeout(TIMEOUT, answers.next()).await.unwrap().unwrap().unwrap();
        assert_eq!((answer.request_id, answer.success), (request_id, true));
    }
    let PeerEvent::StreamEnded { reply_to: ended, in_order } = next_event(&mut lane).await else { panic!() };
    assert_eq!((ended, in_order), (reply_to, true));
}

#[tokio::test]
async fn a_handshake_identifies_both_sides_and_responses_carry_the_incarnation() {
    let (mut client, mut lane) = open(MAX_STREAM_REQUESTS).await;
    let info = HandshakeInfo {
        name: "n2".to_owned(),
        client_urls: vec!["http://n2:2379".to_owned()],
        peer_urls: vec!["http://n2:2380".to_owned(), "http://n2:2381".to_owned()],
        feature_level: lograft_types::level::PREVIOUS,
        auto_finalize_ms: None,
        incarnation: 12,
        added_index: LogIndex::new(13),
        run_id: 14,
        has_peer_tls: true,
        log: None,
    };
    let watermark =
        |term| DiskWatermark { incarnation: 12, term: Term::new(term), ..DiskWatermark::default() };
    let envelope = Envelope { cluster: IDENTITY.cluster, from: PEER, to: IDENTITY.node, incarnation: 12 };
    let hello = wire::handshake_to_wire(envelope, info.clone(), watermark(3));
    let mut again = client.clone();
    let response = tokio::spawn(async move { again.handshake(hello).await });
    let PeerEvent::Handshake { from, handshake_info, watermark: received, respond } =
        next_event(&mut lane).await
    else {
        panic!()
    };
    assert_eq!((from, handshake_info, received), (PEER, info, watermark(3)));
    respond.send(Ok(watermark(4))).unwrap();
    let response = response.await.unwrap().unwrap().into_inner();
    assert_eq!(wire::watermark_from_wire(response.watermark), watermark(4));
    let envelope: Envelope = wire::envelope!(response);
    assert_eq!(envelope, Envelope::between(IDENTITY, testing::INCARNATION, PEER));
    assert_eq!(wire::handshake_info!(response), testing::handshake_info());

    let one = tokio_stream::iter([append(1)]);
    let answers = tokio::spawn(async move { client.append_entries(one).await.unwrap().into_inner() });
    let (_, to_peer) = expect_opened(&mut lane).await;
    assert_eq!(expect_append(&mut lane).await, 1);
    to_peer.try_send(matched(1)).unwrap();
    let answer = timeout(TIMEOUT, answers.await.unwrap().next()).await.unwrap().unwrap().unwrap();
    assert_eq!(answer.incarnation, testing::INCARNATION);
}

#[tokio::test]
async fn a_peer_disconnect_is_reported_even_while_no_slot_is_free() {
    let (mut client, mut lane) = open(1).await;
    let (requests, queue) = mpsc::channel(4);
    requests.send(append(1)).await.unwrap();
    let opening = tokio::spawn(async move {
        let answers = client.append_entries(ReceiverStream::new(queue)).await.unwrap().into_inner();
        (client, answers)
    });
    let (reply_to, _to_peer) = expect_opened(&mut lane).await;
    assert_eq!(expect_append(&mut lane).await, 1);
    // No response comes, so the only slot stays in use; then the peer goes away.
    drop(opening.await.unwrap());
    drop(requests);
    let PeerEvent::StreamEnded { reply_to: ended, in_order } = next_event(&mut lane).await else { panic!() };
    assert_eq!((ended, in_order), (reply_to, false));
}

#[tokio::test]
async fn a_message_that_cannot_be_read_is_refused_and_counted() {
    let (mut client, mut lane) = open(MAX_STREAM_REQUESTS).await;
    let entry = v1::Entry { index: 1, term: 1, kind: 99, ..Default::default() };
    let bad = v1::AppendEntriesRequest { entries: vec![entry], ..append(1) };
    let answers = tokio::spawn(async move {
        let mut answers = client.append_entries(tokio_stream::iter([bad])).await.unwrap().into_inner();
        answers.next().await
    });
    assert!(matches!(next_event(&mut lane).await, PeerEvent::StreamOpened { .. }));
    assert!(matches!(next_event(&mut lane).await, PeerEvent::Event(lograft_node::Event::Refused)));
    let refused = timeout(TIMEOUT, answers).await.unwrap().unwrap().unwrap().unwrap_err();
    assert_eq!(refused.code(), tonic::Code::InvalidArgument, "{refused}");
    assert!(refused.message().contains("unknown kind 99"), "{refused}");
}

fn forward(id: u64) -> v1::ForwardRequest {
    v1::ForwardRequest {
        cluster_id: IDENTITY.cluster.get(),
        from: PEER.get(),
        to: IDENTITY.node.get(),
        id,
        timeout_ms: 5000,
        request: Some(v1::forward_request::Request::ReadIndex(v1::ReadIndexRequest {})),
        ..Default::default()
    }
}

async fn expect_forward(mailbox: &mut mpsc::Receiver<ClientMessage>) -> PendingForward {
    match timeout(TIMEOUT, mailbox.recv())
        .await
        .expect("the request reaches the actor")
        .expect("the service is alive")
    {
        ClientMessage::Forward(forward) => forward,
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn a_shutdown_sends_the_last_responses_and_then_the_shutdown_status() {
    let limits = Limits::default();
    let (handle, mut mailbox) = scripted_node::handle(limits);
    let (mut client, _lane, stop, server) = open_for(handle).await;
    let (requests, queue) = mpsc::channel(4);
    requests.send(forward(1)).await.unwrap();
    requests.send(forward(2)).await.unwrap();
    let opening = async { client.forward(ReceiverStream::new(queue)).await.unwrap().into_inner() };
    let mut answers = timeout(TIMEOUT, opening).await.unwrap();
    let first = expect_forward(&mut mailbox).await;
    let second = expect_forward(&mut mailbox).await;
    first.respond.send(Err(RequestError::Replaced), None);
    let answer = timeout(TIMEOUT, answers.next()).await.unwrap().unwrap().unwrap();
    assert_eq!(answer.id, 1);

    // The node has answered every request it took: the last response is on its way when the port begins to close.
    second.respond.send(Err(RequestError::Replaced), None);
    stop.send_replace(true);
    let answer = timeout(TIMEOUT, answers.next()).await.unwrap().unwrap().expect("the last answer arrives");
    assert_eq!(answer.id, 2);
    let end = timeout(TIMEOUT, answers.next()).await.unwrap().unwrap().unwrap_err();
    assert!(wire::is_shutdown_status(&end), "{end:?}");
    // The port closes before its grace period is over.
    timeout(TIMEOUT / 2, server).await.expect("the port closes by itself").unwrap();
    drop(requests);
}

#[test]
fn only_a_large_result_is_encoded_on_another_thread() {
    testing::with_blocked_jobs(async |blocker| {
        let encode =
            |result| Box::pin(forwards::encode_response(ForwardResult { id: 1, result: Ok(result) }));
        assert!(encode(testing::applied_write(1000)).now_or_never().is_some());

        let large = testing::applied_write(wire::MAX_INLINE_RESULT_BYTES);
        let mut encoding = encode(large.clone());
        assert!(encoding.as_mut().now_or_never().is_none());
        drop(blocker);
        assert!(wire::forward_response_from_wire(encoding.await, "n1") == Ok(large));
    });
}

#[tokio::test]
async fn the_stream_of_a_crashed_node_ends_without_the_shutdown_status() {
    let limits = Limits::default();
    let (handle, mut mailbox) = scripted_node::handle(limits);
    let (mut client, _lane, _stop, _server) = open_for(handle).await;
    let (requests, queue) = mpsc::channel(4);
    requests.send(forward(1)).await.unwrap();
    let mut answers = client.forward(ReceiverStream::new(queue)).await.unwrap().into_inner();
    // The node took the request and never answers, as after a panic.
    drop(expect_forward(&mut mailbox).await);
    drop(requests);
    let end = timeout(TIMEOUT, answers.next()).await.unwrap();
    assert!(end.is_none(), "{end:?}");
}

#[tokio::test]
async fn a_peer_of_another_protocol_is_refused_with_advice_to_back_up_and_restore() {
    let (mut client, mut lane) = open(MAX_STREAM_REQUESTS).await;
    let envelope = Envelope { cluster: IDENTITY.cluster, from: PEER, to: IDENTITY.node, incarnation: 12 };
    // Pre-release builds send no protocol version, and feature level 13.
    let handshake_info = HandshakeInfo { feature_level: 13, ..HandshakeInfo::default() };
    let hello = wire::handshake_to_wire(envelope, handshake_info, DiskWatermark::default());
    let join =
        v1::JoinRequest { name: "n2".to_owned(), incarnation: 12, feature_level: 13, ..Default::default() };
    let handshake = timeout(TIMEOUT, client.handshake(v1::HandshakeRequest { protocol: 0, ..hello })).await;
    for status in [handshake.unwrap().unwrap_err(), client.join(join).await.unwrap_err()] {
        assert_eq!(status.code(), tonic::Code::FailedPrecondition);
        let message = status.message();
        assert!(message.contains("`lograft backup`") && message.contains("`lograft restore`"), "{message}");
        assert!(matches!(next_event(&mut lane).await, PeerEvent::Event(lograft_node::Event::Refused)));
    }
}

#[tokio::test]
async fn only_a_leader_with_a_quorum_dismisses_a_peer_with_another_history() {
    for (voters, leads, has_quorum, is_dismissed) in
        [(3, true, true, true), (1, true, true, false), (3, true, false, false), (3, false, true, false)]
    {
        let (actor, mut lane) = PeerHandle::new(IDENTITY, testing::INCARNATION);
        actor
            .committed_members
            .send_modify(|members| members.voters = (1..=voters).map(NodeId::new).collect());
        actor.leads.send_replace(leads);
        let (answering, _script) = scripted_node::node(Limits::default());
        let handle = if has_quorum { answering } else { scripted_node::handle(Limits::default()).0 };
        let (mut client, _stop, _server) = serve_for(actor, handle, MAX_STREAM_REQUESTS).await;

        let envelope = Envelope { cluster: IDENTITY.cluster, from: PEER, to: IDENTITY.node, incarnation: 12 };
        let hello = wire::handshake_to_wire(envelope, HandshakeInfo::default(), DiskWatermark::default());
        let response = tokio::spawn(async move { client.handshake(hello).await });
        if let PeerEvent::Handshake { respond, .. } = next_event(&mut lane).await {
            respond.send(Err(Refusal::OtherHistory { own: "n1".to_owned(), peer: "n2".to_owned() })).unwrap();
        }
        let dismissal =
            response.await.unwrap().err().and_then(|status| wire::identity::dismissal_in(&status));
        assert_eq!(dismissal.is_some(), is_dismissed, "{voters}, {leads}, {has_quorum}");
    }
}

#[tokio::test]
async fn a_successor_dismisses_only_a_caller_that_has_dialed_its_own_url() {
    // The settings state `STATED`. A recovered copy still has `OLD` in its configuration.
    const STATED: &str = "http://n1:2380";
    const OLD: &str = "http://old:2380";
    for (configured, is_confirmed, dialed, is_dismissed) in [
        (STATED, false, STATED, true),
        (STATED, true, OLD, false),
        (STATED, true, "", false),
        (OLD, false, OLD, false),
        (OLD, true, OLD, true),
        (OLD, true, STATED, false),
    ] {
        let (actor, _lane) = PeerHandle::new(IDENTITY, testing::INCARNATION);
        let own = Member { id: IDENTITY.node, name: "n1".to_owned(), peer_urls: vec![configured.to_owned()] };
        actor.committed_members.send_replace(Membership::first(&[own]));
        let handshake_info = testing::local_handshake_info();
        handshake_info.reached(dialed.to_owned());
        if is_confirmed {
            handshake_info.confirm_address();
        }
        let (handle, _script) = scripted_node::node(Limits::default());
        let files = SnapshotFiles::new("no such directory".as_ref(), IDENTITY.cluster);
        let service = RaftService::new(actor, handle, handshake_info, files, watch::channel(false).1);

        let refusal =
            Refusal::Predecessor { ours: IDENTITY.cluster, theirs: ClusterId::new(9), branch: None };
        let status = service.refuse_cluster(PEER, &refusal, dialed).await;
        let dismissal = wire::identity::dismissal_in(&status);
        assert_eq!(dismissal.is_some(), is_dismissed, "{configured}, {is_confirmed}, {dialed}");
    }
}
