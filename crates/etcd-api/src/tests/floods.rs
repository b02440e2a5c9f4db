//! Endless and compressed request bodies, sent to every row of the method tables.

use std::convert::Infallible;
use std::io::Write;
use std::sync::atomic::{AtomicUsize, Ordering};

use axum::body::Body;
use axum::http::{self, Request, Version};
use bytes::Bytes;
use flate2::write::GzEncoder;
use futures_util::{FutureExt, stream};
use lograft_api::grpc::transport::prefix;
use lograft_node::config::limits::{KIB, MIB};
use lograft_proto::etcd::etcdserverpb::{WatchCreateRequest, WatchRequest, watch_request};
use prost::Message;

use super::*;
use crate::methods::METHODS;

const ALLOWANCE_BYTES: usize = 16 * KIB;
const FRAME_BYTES: usize = KIB;

fn grpc_call(path: &str) -> http::request::Builder {
    Request::post(path).header("content-type", "application/grpc").header("grpc-encoding", "gzip")
}

fn compressed(message: &[u8]) -> Vec<u8> {
    let mut encoder = GzEncoder::new(Vec::new(), flate2::Compression::best());
    encoder.write_all(message).unwrap();
    let message = encoder.finish().unwrap();
    [&[1], &prefix(message.len() as u32)[1..], &message].concat()
}

/// Sends `start`, and then repeats `unit`, up to 1 MiB. Returns the bytes that were read, and the response frames.
async fn flood(client: &Client, head: http::request::Builder, start: &[u8], unit: &[u8]) -> (usize, usize) {
    let read = Arc::new(AtomicUsize::new(0));
    let mut bytes = [start, &unit.repeat(MIB / unit.len())].concat();
    bytes.truncate(MIB);
    let counter = Arc::clone(&read);
    let bytes = Bytes::from(bytes);
    let frames = stream::iter((0..bytes.len()).step_by(FRAME_BYTES)).map(move |at| {
        counter.fetch_add(FRAME_BYTES, Ordering::Relaxed);
        Ok::<_, Infallible>(bytes.slice(at..bytes.len().min(at + FRAME_BYTES)))
    });
    // Over HTTP/1.1, the rest of a rejected body is discarded, so that the client can receive the error.
    let request = head.version(Version::HTTP_2).body(Body::from_stream(frames)).unwrap();
    let response = crate::serve(&client.session(), request).await.response;
    let frames = tokio::time::timeout(STEP_TIMEOUT, response.into_body().into_data_stream().count()).await;
    (read.load(Ordering::Relaxed), frames.expect("the response ends"))
}

#[tokio::test(start_paused = true)]
async fn no_method_reads_more_than_the_allowance_of_an_unauthenticated_client() {
    let client = Client::new().with_auth().await;
    let mut floods = Vec::new();
    let own = lograft_api::methods::METHODS.iter().map(|method| method.path);
    for path in own.chain(METHODS.iter().map(|method| method.path)) {
        floods.push((grpc_call(path), Vec::new(), prefix(0).to_vec()));
        floods.push((grpc_call(path), prefix(MIB as u32).to_vec(), vec![0]));
    }
    let gateway = METHODS
        .iter()
        .flat_map(|method| method.gateway)
        .map(|path| (http::Method::POST, format!("/v3{path}")));
    let routes = lograft_api::http::paths().map(|(method, path)| (method, path.replace(['{', '*', '}'], "")));
    for (method, path) in gateway.chain(routes) {
        for (start, unit) in [("", "{}"), ("", " "), (r#"{"key":""#, "A"), ("{} not JSON", "x")] {
            floods.push((Request::builder().method(&method).uri(&path), start.into(), unit.into()));
        }
    }
    for (head, start, unit) in floods {
        let path = head.uri_ref().unwrap().clone();
        let (read_bytes, _) = flood(&client, head, &start, &unit).await;
        assert!(read_bytes <= ALLOWANCE_BYTES + FRAME_BYTES, "{path} read {read_bytes} bytes of {unit:?}");
    }
}

#[tokio::test(start_paused = true)]
async fn the_allowance_of_a_stream_applies_after_decompression() {
    let client = Client::new().with_auth().await;
    let create = WatchCreateRequest { key: vec![b'k'; 4000].into(), ..Default::default() };
    let request = WatchRequest { request_union: Some(watch_request::RequestUnion::CreateRequest(create)) };
    let unit = compressed(&request.encode_to_vec());
    let (_, responses) = flood(&client, grpc_call("/etcdserverpb.Watch/Watch"), &[], &unit).await;
    assert_eq!(responses, ALLOWANCE_BYTES / 4000);
}

#[tokio::test]
async fn a_stream_of_empty_messages_yields_to_other_tasks() {
    let call = Client::new().call(true).await.unwrap();
    let mut messages = call.metered(stream::repeat(Ok(Bytes::new())).take(10_000).boxed());
    let ready = std::iter::from_fn(|| messages.next().now_or_never().flatten()).count();
    assert!((1..=128).contains(&ready), "{ready}");
}
