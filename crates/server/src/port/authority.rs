//! Repairs the `:authority` header of version 3.5.0 of etcd's Go client, which CoreDNS 1.8 and Kubernetes 1.22 use.
//!
//! That client sends `#initially=[…]`. This is no valid authority, so the HTTP/2 library resets the stream before any
//! handler sees it. The value is therefore overwritten in the byte stream, with a valid one of the same encoded length.
//! That client uses Huffman code only where it is shorter, so the new value never decodes to more bytes than the old
//! one. The decoder's HPACK table therefore still has every entry that the client may refer to (RFC 7541 §4.4).
//!
//! A connection that is not HTTP/2, or whose first request has any other authority, is not inspected further.
//!
//! # Invariants
//! This runs on every port, after TLS and before a request is authenticated. The fuzz target `authority` checks that:
//!
//! - Only the value of an `:authority` that begins with `#` changes. No length changes, so frames and fields keep their
//!   boundaries, and the result is a request that the client could have sent itself.
//! - The result does not depend on how the bytes are split into reads.
//! - Nothing is buffered but one frame header.
//!
//! Only that client's encoding is recognized. With padding, a priority, a table size update or a value that continues
//! in another frame, the request is left alone, and the HTTP/2 library rejects it.

#[cfg(any(test, fuzzing))]
pub(crate) mod fuzzing;

/// The client's connection preface, and the length of a frame's header (RFC 9113 §3.4, §4.1).
const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
const HEAD_BYTES: usize = 9;

const HEADERS: u8 = 1;
/// The flags PADDED and PRIORITY, which the client never sets.
const EXTRA_FIELDS: u8 = 0x28;

/// The position of `:authority` in HPACK's static table.
const AUTHORITY: u8 = 1;

/// `$03` and `X` in HPACK's Huffman code. The code of `$` begins with the same byte as that of `#`.
const HUFFMAN_START: [u8; 3] = [0xff, 0xc8, 0x19];
const HUFFMAN_X: u8 = 0xfc;

/// Follows the bytes that an HTTP/2 client sends, however they are split. See the [module](self).
#[derive(Debug)]
pub(super) struct AuthorityRepair {
    /// The part of the preface that has not arrived yet.
    preface: &'static [u8],
    /// The header of the next frame, as far as it has arrived.
    head: Vec<u8>,
    /// The remaining bytes of the current frame's payload.
    left: usize,
    field: Field,
    has_repaired: bool,
    is_done: bool,
}

/// The position within a header block.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Field {
    /// The rest of the frame is of no interest.
    Skip,
    Start,
    /// The second byte of an index.
    Index,
    Length {
        is_authority: bool,
    },
    Other {
        left: u8,
    },
    /// The continuation of a long authority's length.
    LongLength {
        is_huffman: bool,
        len: u16,
        shift: u8,
    },
    Authority {
        is_huffman: bool,
        at: u16,
        len: u16,
    },
}

impl AuthorityRepair {
    pub(super) const fn new() -> Self {
        Self {
            preface: PREFACE,
            head: Vec::new(),
            left: 0,
            field: Field::Skip,
            has_repaired: false,
            is_done: false,
        }
    }

    /// Inspects the next bytes of the connection, and repairs them if necessary.
    pub(super) fn apply(&mut self, mut bytes: &mut [u8]) {
        while !self.is_done && !bytes.is_empty() {
            let mut read = 1;
            if let Some(expected) = self.preface.split_off_first() {
                self.is_done = bytes[0] != *expected;
            } else if self.left == 0 {
                self.read_head(bytes[0]);
            } else if self.field == Field::Skip {
                read = self.left.min(bytes.len());
                self.left -= read;
            } else {
                self.left -= 1;
                self.field = self.read_field(&mut bytes[0]);
                self.is_done = self.is_other_client();
            }
            bytes = &mut bytes[read..];
        }
    }

    /// Within a HEADERS frame: whether it is the first one, and has turned out to need no repair.
    fn is_other_client(&self) -> bool {
        !self.has_repaired && (self.field == Field::Skip || self.left == 0)
    }

    fn read_head(&mut self, byte: u8) {
        self.head.push(byte);
        if let Ok([a, b, c, kind, flags, ..]) = <[u8; HEAD_BYTES]>::try_from(&self.head[..]) {
            self.left = u32::from_be_bytes([0, a, b, c]) as usize;
            self.field =
                if kind == HEADERS && flags & EXTRA_FIELDS == 0 { Field::Start } else { Field::Skip };
            self.is_done = kind == HEADERS && self.is_other_client();
            self.head.clear();
        }
    }

    /// Reads one byte of a header block. The authority is a pseudo-header, so only short fields with a name from the
    /// static table precede it.
    fn read_field(&mut self, byte: &mut u8) -> Field {
        match (self.field, *byte) {
            // An indexed field, whose index has one byte or two.
            (Field::Start, 0x80..=0xfe) | (Field::Index, ..0x80) => Field::Start,
            (Field::Start, 0xff) => Field::Index,
            // A literal with the name of a pseudo-header, with or without indexing.
            (Field::Start, 0x41..=0x47 | 0x01..=0x07) => {
                Field::Length { is_authority: *byte & 0x0f == AUTHORITY }
            }
            (Field::Length { is_authority }, _) if (3..0x7f).contains(&(*byte & 0x7f)) => {
                match is_authority {
                    true => Field::Authority { is_huffman: *byte >= 0x80, at: 0, len: (*byte & 0x7f).into() },
                    false => Field::Other { left: *byte & 0x7f },
                }
            }
            // The value lists all endpoints, so it may be long. A length takes two bytes up to 254, and three beyond.
            (Field::Length { is_authority: true }, 0x7f | 0xff) => {
                Field::LongLength { is_huffman: *byte >= 0x80, len: 0x7f, shift: 0 }
            }
            (Field::LongLength { is_huffman, len, shift: shift @ (0 | 7) }, _) => {
                let len = len + (u16::from(*byte & 0x7f) << shift);
                match *byte >= 0x80 {
                    true => Field::LongLength { is_huffman, len, shift: shift + 7 },
                    false => Field::Authority { is_huffman, at: 0, len },
                }
            }
            (Field::Other { left: 1 }, _) => Field::Start,
            (Field::Other { left }, _) => Field::Other { left: left - 1 },
            (Field::Authority { is_huffman, at, len }, _) => {
                let is_malformed = match (is_huffman, at) {
                    (false, 0) => *byte == b'#',
                    // The code of `#` is 0xffa.
                    (true, 0) => *byte == 0xff,
                    (true, 1) => *byte >> 4 == 0xa,
                    _ => true,
                };
                let ends_in_this_frame = usize::from(len - at - 1) <= self.left;
                if !is_malformed || !ends_in_this_frame {
                    return Field::Skip;
                }
                *byte =
                    if is_huffman { *HUFFMAN_START.get(usize::from(at)).unwrap_or(&HUFFMAN_X) } else { b'X' };
                self.has_repaired |= at + 1 == len;
                if at + 1 == len { Field::Skip } else { Field::Authority { is_huffman, at: at + 1, len } }
            }
            (
                Field::Skip | Field::Start | Field::Index | Field::Length { .. } | Field::LongLength { .. },
                _,
            ) => Field::Skip,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// A connection with a SETTINGS frame, and a request with this encoded authority followed by data that looks alike.
    fn connection(authority: &[u8]) -> Vec<u8> {
        let frame = |kind, payload: &[u8]| {
            [&[0, (payload.len() >> 8) as u8, payload.len() as u8, kind, 4, 0, 0, 0, 1], payload].concat()
        };
        let block = [b"\x83\x86\x45\x04/a/b\x41", authority, b"\x5f\x01#"].concat();
        let request = [frame(HEADERS, &block), frame(0, b"\x41\x04#abc")].concat();
        [PREFACE, &frame(4, &[]), &request, &request].concat()
    }

    #[test]
    fn other_protocols_are_left_alone() {
        let mut bytes = connection(b"\x05#a=[]");
        bytes[1] = b'U';
        let sent = bytes.clone();
        AuthorityRepair::new().apply(&mut bytes);
        assert_eq!(bytes, sent);
    }

    #[test]
    fn only_an_authority_that_begins_with_a_hash_is_replaced_however_the_bytes_arrive() {
        let long = |fill| [&b"\x7f\xad\x01"[..], &[fill; 300]].concat();
        let cases: [(&[u8], &[u8]); 5] = [
            (&long(b'#'), &long(b'X')),
            (b"\x05#a=[]", b"\x05XXXXX"),
            (b"\x85\xff\xa3\x54\x64\x98", b"\x85\xff\xc8\x19\xfc\xfc"),
            (b"\x09localhost", b"\x09localhost"),
            // An IPv6 address begins with the same Huffman byte.
            (b"\x85\xff\xdd\xcb\x81\xff", b"\x85\xff\xdd\xcb\x81\xff"),
        ];
        for (sent, expected) in cases {
            for chunk_bytes in [1, 7, 1000] {
                let (mut repair, mut bytes) = (AuthorityRepair::new(), connection(sent));
                bytes.chunks_mut(chunk_bytes).for_each(|chunk| repair.apply(chunk));
                assert_eq!(bytes, connection(expected));
                assert_eq!(repair.is_done, sent == expected);
            }
        }
    }
}
