//! The fuzz target of [`AuthorityRepair`].

use std::collections::BTreeMap;

use futures_util::FutureExt;
use tokio::io::{AsyncWriteExt, duplex};

use super::{AuthorityRepair, HEAD_BYTES, PREFACE};

/// The bytes that a client sends after the HTTP/2 preface.
///
/// However they are split, the repair changes the same bytes as a parser of whole frames. The HTTP/2 library decodes a
/// request that was valid already to the same fields afterwards.
pub fn authority(frames: &[u8]) -> &'static str {
    let sent = [PREFACE, frames].concat();
    // Complete a truncated last frame, as far as a field can reach.
    let mut expected = [&sent[..], &[0; 1 << 15]].concat();
    repair_frames(&mut expected[PREFACE.len()..]);
    expected.truncate(sent.len());
    for chunk_bytes in [1, 2 + frames.len() % 31, sent.len()] {
        let (mut repair, mut repaired) = (AuthorityRepair::new(), sent.clone());
        for chunk in repaired.chunks_mut(chunk_bytes) {
            repair.apply(chunk);
            assert!(repair.head.len() < HEAD_BYTES, "more than a frame header is buffered");
        }
        assert_eq!(repaired, expected, "in chunks of {chunk_bytes} bytes");
    }
    if expected == sent {
        return "unchanged";
    }
    let before = accepted_requests(&sent);
    let mut reached = "repaired, but rejected";
    for (stream, request) in accepted_requests(&expected) {
        match before.get(&stream) {
            Some(original) => assert_eq!(&request, original, "a valid request has changed"),
            None if request.contains("//$03") => reached = "repaired in Huffman code",
            None => reached = "repaired",
        }
    }
    reached
}

/// The reference implementation.
fn repair_frames(mut frames: &mut [u8]) {
    let mut has_repaired = false;
    while let Some(&mut [a, b, c, kind, flags, ..]) = frames.split_off_mut(..HEAD_BYTES) {
        let len = usize::min(u32::from_be_bytes([0, a, b, c]) as usize, frames.len());
        let payload = frames.split_off_mut(..len).expect("the length is within bounds");
        if kind != super::HEADERS {
            continue;
        }
        match find_authority(payload).filter(|_| flags & super::EXTRA_FIELDS == 0) {
            Some((false, value @ [b'#', ..])) => value.fill(b'X'),
            Some((true, value @ [0xff, 0xa0..=0xaf, ..])) => {
                value.fill(super::HUFFMAN_X);
                value[..3].copy_from_slice(&super::HUFFMAN_START);
            }
            _ if has_repaired => {}
            _ => return,
        }
        has_repaired = true;
    }
}

/// Returns whether the authority in a header block is in Huffman code, and its value (RFC 7541 §6.1, §6.2).
fn find_authority(mut block: &mut [u8]) -> Option<(bool, &mut [u8])> {
    loop {
        if *block.first()? >= 0x80 {
            integer(&mut block, 1)?;
            continue;
        }
        let name @ 1..=7 = *block.split_off_first_mut()? & !0x40 else { return None };
        let (is_authority, is_huffman) = (name == super::AUTHORITY, *block.first()? >= 0x80);
        let len = integer(&mut block, if is_authority { 2 } else { 0 }).filter(|len| *len >= 3)?;
        let value = block.split_off_mut(..len)?;
        if is_authority {
            return Some((is_huffman, value));
        }
    }
}

/// Consumes an integer with a 7-bit prefix and at most `more_bytes` further bytes (RFC 7541 §5.1).
fn integer(block: &mut &mut [u8], more_bytes: usize) -> Option<usize> {
    let mut value = usize::from(*block.split_off_first_mut()? & 0x7f);
    if value < 0x7f {
        return Some(value);
    }
    for position in 0..more_bytes {
        let byte = *block.split_off_first_mut()?;
        value += usize::from(byte & 0x7f) << (7 * position);
        if byte < 0x80 {
            return Some(value);
        }
    }
    None
}

/// Returns the method, URI and headers of each request that the HTTP/2 library accepts, by stream id.
fn accepted_requests(bytes: &[u8]) -> BTreeMap<u32, String> {
    let (mut client, server) = duplex(usize::MAX);
    let mut send = |bytes| client.write_all(bytes).now_or_never().expect("the pipe is unbounded");
    send(PREFACE).expect("the pipe is open");
    let handshake = h2::server::handshake(server).now_or_never().expect("the preface has arrived");
    let mut connection = handshake.expect("the preface is valid");
    let mut requests = BTreeMap::new();
    // At most one frame ends in each chunk, so that a later error cannot discard an accepted request.
    for chunk in bytes[PREFACE.len()..].chunks(HEAD_BYTES) {
        send(chunk).expect("the pipe is open");
        while let Some(accepted) = connection.accept().now_or_never() {
            let Some(Ok((request, response))) = accepted else { return requests };
            requests.insert(response.stream_id().as_u32(), format!("{:?}", request.into_parts().0));
        }
    }
    requests
}
