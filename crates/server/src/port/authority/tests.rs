use super::fuzzing::{accepted_requests, repair_in_any_chunks};
use super::hpack::{HUFFMAN_NAME, write_integer};
use super::*;

/// `POST`, `http` and `/`.
const START: &[u8] = b"\x83\x86\x84";

fn frame(kind: u8, flags: u8, payload: &[u8]) -> Vec<u8> {
    let mut frame = Vec::new();
    Head { payload_bytes: payload.len(), kind, flags, stream: 1 }.write(&mut frame);
    frame.extend_from_slice(payload);
    frame
}

/// A field with the encoded `name`, and a value without Huffman code.
fn field(name: &[u8], value: &[u8]) -> Vec<u8> {
    let mut field = name.to_vec();
    write_integer(0, 0x7f, value.len(), &mut field);
    field.extend_from_slice(value);
    field
}

/// A connection with a request for each list of encoded fields.
fn connection(requests: &[&[u8]]) -> Vec<u8> {
    let mut sent = [PREFACE, b"\0\0\0\x04\0\0\0\0\0"].concat();
    for (stream, &fields) in (1_u32..).step_by(2).zip(requests) {
        let head = Head { payload_bytes: 0, kind: HEADERS, flags: END_STREAM, stream };
        write_block(head, &[START, fields].concat(), &mut sent);
    }
    sent
}

/// The authority of each request that reaches a handler.
fn authorities(sent: &[u8]) -> Vec<String> {
    let requests = accepted_requests(&repair_in_any_chunks(sent));
    requests.iter().map(|request| request.uri.authority().unwrap().to_string()).collect()
}

#[test]
fn any_invalid_authority_is_replaced_however_it_is_encoded() {
    let huffman_name = [&b"\x40\x88"[..], HUFFMAN_NAME].concat();
    let names: [&[u8]; 5] = [b"\x41", b"\x01", b"\x11", b"\x00\x0a:authority", &huffman_name];
    let values: [&[u8]; 7] = [b"a:1,b:2", b"run%2Fetcd", b"/run/etcd", b"#a=[]", b"", b" ", b"\xff\0"];
    for name in names {
        for value in values {
            let sent = connection(&[&field(name, b"a:1"), &field(name, value), &field(name, b"b:2")]);
            assert_eq!(authorities(&sent), ["a:1", PLACEHOLDER, "b:2"], "{name:?} {value:?}");
        }
    }
    // The static table's empty value, `/` and `{` in Huffman code, and more than the limit of all headers.
    let long = field(b"\x41", &vec![b'a'; 70_000]);
    let sent = connection(&[b"\x81", b"\x41\x81\x63", b"\x41\x82\xff\xfd", &long]);
    assert_eq!(authorities(&sent), [PLACEHOLDER; 4]);
}

#[test]
fn valid_requests_and_their_data_are_not_copied() {
    // `[::1]:2379` in Huffman code, and then a reference to it.
    let mut sent = connection(&[b"\x41\x8a\xff\xdd\xcb\x81\xff\xe5\xc1\x32\xeb\xff", b"\xbe"]);
    assert_eq!(authorities(&sent), ["[::1]:2379"; 2]);
    sent.extend(frame(0, 0, &frame(HEADERS, END_HEADERS, b"\x81")));
    assert!(matches!(AuthorityRepair::default().apply(&sent), Cow::Borrowed(all) if all.len() == sent.len()));
}

#[test]
fn references_to_the_dynamic_table_keep_their_meaning() {
    // The first three store a value. 0x7e and 0x0f 0x2f take their name from the newest entry.
    let sent =
        connection(&[b"\x41\x01a", b"\x7e\x01/", b"\x7e\x01b", b"\xc0", b"\xbf", b"\xbe", b"\x0f\x2f\x01/"]);
    assert_eq!(authorities(&sent), ["a", PLACEHOLDER, "b", "a", PLACEHOLDER, "b", PLACEHOLDER]);
}

#[test]
fn an_empty_authority_evicts_nothing_from_a_full_table() {
    // The table is resized to 85 bytes, which the two entries fill exactly.
    let mut sent = connection(&[]);
    sent.extend(frame(HEADERS, END_HEADERS | END_STREAM, b"\x3f\x36\x83\x86\x84\x41\x01a"));
    let first_bytes = connection(&[b""]).len();
    sent.extend_from_slice(&connection(&[b"", b"\x41\x00", b"\xbf", b"\xbe"])[first_bytes..]);
    assert_eq!(authorities(&sent), ["a", PLACEHOLDER, "a", PLACEHOLDER]);
}

#[test]
fn a_block_may_be_padded_and_continued_anywhere() {
    let block = [START, b"\x41\x07a:1,b:2"].concat();
    for at in 0..=block.len() {
        let padded = [&b"\x02\0\0\0\0\x10"[..], &block[..at], b"\0\0"].concat();
        let mut sent = connection(&[]);
        sent.extend(frame(HEADERS, PADDED | PRIORITY | END_STREAM, &padded));
        sent.extend(frame(CONTINUATION, END_HEADERS, &block[at..]));
        assert_eq!(repair_in_any_chunks(&sent), connection(&[b"\x01\x01!"]));
    }
}

#[test]
fn a_repaired_block_may_need_several_frames() {
    let fields = field(b"\x81\x00\x01x", &vec![b'y'; 20_000]);
    let requests = accepted_requests(&repair_in_any_chunks(&connection(&[&fields])));
    assert_eq!(requests[0].headers["x"].len(), 20_000);
}

#[test]
fn other_protocols_and_malformed_or_endless_blocks_are_left_to_the_library() {
    let mut other = connection(&[b"\x81"]);
    other[1] = b'U';
    assert_eq!(repair_in_any_chunks(&other), other);

    let open = frame(HEADERS, 0, b"\x81");
    for frames in [
        [open.clone(), frame(CONTINUATION, 0, b"").repeat(MAX_BLOCK_FRAMES - 1)].concat(),
        [open, frame(0, END_HEADERS, b"")].concat(),
        frame(HEADERS, 0, &vec![0x81; MAX_PAYLOAD_BYTES + 1]),
        frame(HEADERS, END_HEADERS | PADDED, b"\x02\x81"),
        frame(HEADERS, END_HEADERS, b"\x41\x05/"),
        frame(HEADERS, END_HEADERS, b"\x81\xff\x7f"),
    ] {
        let sent = [connection(&[]), frames].concat();
        assert_eq!(repair_in_any_chunks(&sent), sent);
    }
}
