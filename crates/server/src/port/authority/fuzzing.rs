//! The fuzz target of [`AuthorityRepair`].

use axum::http::request::Parts;
use futures_util::FutureExt;
use tokio::io::{AsyncWriteExt, duplex};

use super::{AuthorityRepair, HEAD_BYTES, MAX_BLOCK_FRAMES, MAX_PAYLOAD_BYTES, PLACEHOLDER, PREFACE};

/// The bytes that a client sends after the HTTP/2 preface.
///
/// However they are split, the repair has the same result and holds back a bounded part. It changes nothing unless it
/// writes a placeholder.
pub fn authority(frames: &[u8]) -> &'static str {
    let sent = [PREFACE, frames].concat();
    let repaired = repair_in_any_chunks(&sent);
    if sent.starts_with(&repaired) {
        return "unchanged";
    }
    assert!(String::from_utf8_lossy(&repaired).contains(PLACEHOLDER), "a valid connection has changed");
    let is_accepted =
        accepted_requests(&repaired).iter().any(|request| request.uri.host() == Some(PLACEHOLDER));
    if is_accepted { "repaired" } else { "repaired, but rejected" }
}

/// Returns what the repair passes on, which must not depend on the size of the reads.
pub(super) fn repair_in_any_chunks(sent: &[u8]) -> Vec<u8> {
    let expected = AuthorityRepair::default().apply(sent).into_owned();
    for chunk_bytes in [1, 2 + sent.len() % 31] {
        let mut repair = AuthorityRepair::default();
        let mut repaired: Vec<u8> = Vec::new();
        for chunk in sent.chunks(chunk_bytes) {
            repaired.extend_from_slice(&repair.apply(chunk));
            assert!(repair.held.len() < MAX_BLOCK_FRAMES * (HEAD_BYTES + MAX_PAYLOAD_BYTES));
        }
        assert_eq!(repaired, expected, "in chunks of {chunk_bytes} bytes");
    }
    expected
}

/// Returns the requests that the HTTP/2 library accepts.
pub(super) fn accepted_requests(bytes: &[u8]) -> Vec<Parts> {
    let (mut client, server) = duplex(usize::MAX);
    let mut send = |bytes| client.write_all(bytes).now_or_never().expect("the pipe is unbounded");
    send(PREFACE).expect("the pipe is open");
    let handshake = h2::server::handshake(server).now_or_never().expect("the preface has arrived");
    let mut connection = handshake.expect("the preface is valid");
    let mut requests = Vec::new();
    // At most one frame ends in each chunk, so that a later error cannot discard an accepted request.
    for chunk in bytes[PREFACE.len()..].chunks(HEAD_BYTES) {
        send(chunk).expect("the pipe is open");
        while let Some(accepted) = connection.accept().now_or_never() {
            let Some(Ok((request, _))) = accepted else { return requests };
            requests.push(request.into_parts().0);
        }
    }
    requests
}
