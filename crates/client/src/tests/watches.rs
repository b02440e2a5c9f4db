//! Tests of watches, with responses that a scripted node cannot give.

use std::future::pending;

use bytes::Bytes;
use h2::RecvStream;
use h2::server::SendResponse;
use lograft_net::Listener;
use prost::Message;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};

use super::at_once;
use super::network::MemoryNetwork;
use crate::{Client, Reason, v1};

/// A flag and a length precede each gRPC message.
const FRAME_HEADER_BYTES: usize = 5;

/// Starts a server that gives each new watch the next of these `streams`. Also returns the requests of the watches.
async fn server(streams: Vec<Vec<v1::WatchResponse>>) -> (Client, UnboundedReceiver<v1::WatchRequest>) {
    MemoryNetwork::install();
    let listener = Listener::bind("127.0.0.1:0".parse().unwrap()).await.unwrap();
    let client = Client::connect(&listener.local_addr().unwrap().to_string()).unwrap();
    let (sender, requests) = unbounded_channel();
    tokio::spawn(async move {
        let mut connection = h2::server::handshake(listener.accept().await.unwrap().0).await.unwrap();
        let mut streams = streams.into_iter();
        while let Some(Ok((request, respond))) = connection.accept().await {
            tokio::spawn(serve(request.into_body(), respond, streams.next().unwrap(), sender.clone()));
        }
    });
    (client, requests)
}

async fn serve(
    mut body: RecvStream,
    mut respond: SendResponse<Bytes>,
    responses: Vec<v1::WatchResponse>,
    requests: UnboundedSender<v1::WatchRequest>,
) {
    let frame = body.data().await.unwrap().unwrap();
    requests.send(v1::WatchRequest::decode(&frame[FRAME_HEADER_BYTES..]).unwrap()).unwrap();

    let head = hyper::Response::builder().header("content-type", "application/grpc").body(()).unwrap();
    let mut stream = respond.send_response(head, false).unwrap();
    for response in responses {
        let mut frame = vec![0];
        frame.extend((response.encoded_len() as u32).to_be_bytes());
        frame.extend(response.encode_to_vec());
        stream.send_data(frame.into(), false).unwrap();
    }
    pending().await
}

#[tokio::test(start_paused = true)]
async fn a_watch_starts_over_if_its_cluster_was_created_anew_with_the_same_id() {
    let response =
        |lineage_id: u64| v1::WatchResponse { lineage_id, position: "5".into(), ..Default::default() };
    let snapshot = v1::WatchResponse { restart: true, ..response(2) };
    // A node that does not know its lineage yet sends 0.
    let (client, mut requests) = server(vec![[1, 0, 2].map(response).to_vec(), vec![snapshot]]).await;
    let mut watch = client.raw().watch(v1::WatchRequest::default());
    for restart in [false, false, true] {
        assert_eq!(at_once(watch.next()).await.unwrap().restart, restart);
    }

    requests.try_recv().unwrap();
    let second = requests.try_recv().unwrap();
    assert!(second.initial && second.position.is_empty(), "{second:?}");
}

#[tokio::test(start_paused = true)]
async fn a_mirror_with_overrides_refuses_a_node_that_ignores_them() {
    let snapshot =
        v1::WatchResponse { restart: true, complete_revision: 5, position: "5".into(), ..Default::default() };
    let (client, _requests) = server(vec![vec![snapshot]]).await;
    let error = at_once(client.mirror("m/").overrides(["host/"])).await.unwrap_err();
    assert_eq!(error.reason(), Some(Reason::UpgradeRequired));
}
