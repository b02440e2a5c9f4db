//! Replaces an invalid `:authority` in a header block (RFC 7541). No other value is decoded.
//!
//! The placeholder never enters the library's dynamic table: in place of an empty value, it could evict an entry that
//! the client still has. The library's table is therefore the client's without the invalid authorities, and references
//! to older entries are renumbered. It evicts no entry before the client does, so sizes need not be tracked.

use std::borrow::Cow;

use axum::http::uri::Authority;

use super::{Edits, PLACEHOLDER};

/// The index of `:authority` in the static table. Its value there is empty.
const AUTHORITY: usize = 1;
/// The index of the newest entry in the dynamic table.
const FIRST_DYNAMIC: usize = 62;

// The bits of a field's first byte that hold its index. They also tell the kinds of fields apart (§6).
const INDEXED: u8 = 0x7f;
const STORED_LITERAL: u8 = 0x3f;
const SIZE_UPDATE: u8 = 0x1f;
const OTHER_LITERAL: u8 = 0x0f;

/// A longer value counts as invalid, and is not decoded. A host name has at most 253 bytes.
const MAX_AUTHORITY_BYTES: usize = 1024;

/// `:authority` in Huffman code.
pub(super) const HUFFMAN_NAME: &[u8] = b"\xb8\x3b\x53\x39\xec\x32\x7d\x7f";

/// The symbols whose Huffman code has 1 to 13 bits, in the order of their codes, which are consecutive (Appendix B).
/// No valid authority has any other symbol.
const HUFFMAN_SYMBOLS: [&[u8]; 13] = [
    b"",
    b"",
    b"",
    b"",
    b"012aceiost",
    b" %-./3456789=A_bdfghlmnpru",
    b":BCDEFGHIJKLMNOPQRSTUVWYjkqvwxyz",
    b"&*,;XZ",
    b"",
    b"!\"()?",
    b"'+|",
    b"#>",
    b"\0$@[]~",
];

/// Sets of entries in the client's dynamic table, with the newest in the lowest bit. The table has 4,096 bytes, and an
/// entry takes at least 32.
#[derive(Debug, Default)]
pub(super) struct Table {
    authorities: u128,
    invalid_authorities: u128,
}

impl Table {
    /// Returns the block for the library, which is borrowed if nothing changes. `None` if the block is malformed.
    pub(super) fn repair<'a>(&mut self, block: &'a [u8]) -> Option<Cow<'a, [u8]>> {
        let mut edits = Edits::new(block);
        let mut reader = Reader { block, at: 0 };
        while let Some(&first) = block.get(reader.at) {
            // The usual field: a reference of one byte, to anything but the empty authority.
            if (0x82..0xff).contains(&first) && self.invalid_authorities == 0 {
                reader.at += 1;
            } else {
                self.repair_field(first, &mut reader, &mut edits)?;
            }
        }
        Some(edits.finish(block.len()))
    }

    fn repair_field(&mut self, first: u8, reader: &mut Reader<'_>, edits: &mut Edits<'_>) -> Option<()> {
        let mask = match first {
            0x80..=0xff => INDEXED,
            0x40..=0x7f => STORED_LITERAL,
            0x20..=0x3f => SIZE_UPDATE,
            0x00..=0x1f => OTHER_LITERAL,
        };
        let start = reader.at;
        let index = reader.integer(mask)?;
        let index_end = reader.at;
        if mask == SIZE_UPDATE {
            return Some(());
        }

        let entry = match index.checked_sub(FIRST_DYNAMIC) {
            Some(age) => 1_u128.checked_shl(u32::try_from(age).ok()?)?,
            None => 0,
        };
        let is_authority = if index == 0 && mask != INDEXED {
            reader.literal()?.is_authority_name()
        } else {
            index == AUTHORITY || self.authorities & entry != 0
        };
        let refers_to_invalid = index == AUTHORITY || self.invalid_authorities & entry != 0;
        let is_invalid = if mask == INDEXED {
            refers_to_invalid
        } else {
            let value = reader.literal()?;
            is_authority && !value.is_valid_authority()
        };

        let newer_invalid = (self.invalid_authorities & entry.saturating_sub(1)).count_ones() as usize;
        let new_index = if refers_to_invalid { AUTHORITY } else { index - newer_invalid };
        if is_invalid {
            let output = edits.replace(start..reader.at);
            output.extend_from_slice(&[AUTHORITY as u8, PLACEHOLDER.len() as u8]);
            output.extend_from_slice(PLACEHOLDER.as_bytes());
        } else if new_index != index {
            write_integer(first & !mask, mask, new_index, edits.replace(start..index_end));
        }

        if mask == STORED_LITERAL {
            self.authorities = (self.authorities << 1) | u128::from(is_authority);
            self.invalid_authorities = (self.invalid_authorities << 1) | u128::from(is_invalid);
        }
        Some(())
    }
}

struct Reader<'a> {
    block: &'a [u8],
    at: usize,
}

impl<'a> Reader<'a> {
    fn bytes(&mut self, len: usize) -> Option<&'a [u8]> {
        let bytes = self.block.get(self.at..self.at + len)?;
        self.at += len;
        Some(bytes)
    }

    /// Reads an integer that begins in the bits of `mask` (§5.1). As in the library, it has at most five bytes.
    fn integer(&mut self, mask: u8) -> Option<usize> {
        let mut value = usize::from(self.bytes(1)?[0] & mask);
        if value < usize::from(mask) {
            return Some(value);
        }
        for shift in [0_u32, 7, 14, 21] {
            let byte = self.bytes(1)?[0];
            value += usize::from(byte & 0x7f) << shift;
            if byte < 0x80 {
                return Some(value);
            }
        }
        None
    }

    fn literal(&mut self) -> Option<Literal<'a>> {
        let is_huffman = *self.block.get(self.at)? >= 0x80;
        let len = self.integer(0x7f)?;
        Some(Literal { is_huffman, bytes: self.bytes(len)? })
    }
}

/// Writes an integer that begins in the bits of `mask`, after `high_bits` (§5.1).
pub(super) fn write_integer(high_bits: u8, mask: u8, value: usize, output: &mut Vec<u8>) {
    let Some(mut rest) = value.checked_sub(usize::from(mask)) else {
        output.push(high_bits | value as u8);
        return;
    };
    output.push(high_bits | mask);
    while rest >= 0x80 {
        output.push(0x80 | rest as u8);
        rest >>= 7;
    }
    output.push(rest as u8);
}

/// An encoded name or value (§5.2).
struct Literal<'a> {
    is_huffman: bool,
    bytes: &'a [u8],
}

impl Literal<'_> {
    fn is_authority_name(&self) -> bool {
        if self.is_huffman { self.bytes == HUFFMAN_NAME } else { self.bytes == b":authority" }
    }

    fn is_valid_authority(&self) -> bool {
        if self.bytes.len() > MAX_AUTHORITY_BYTES {
            return false;
        }
        if self.is_huffman {
            return decode_huffman(self.bytes).is_some_and(|text| Authority::try_from(text).is_ok());
        }
        Authority::try_from(self.bytes).is_ok()
    }
}

/// Returns `None` if a symbol is not among [`HUFFMAN_SYMBOLS`]. The padding is left for the library to check.
fn decode_huffman(bytes: &[u8]) -> Option<Vec<u8>> {
    let mut text = Vec::with_capacity(2 * bytes.len());
    let mut bits = 0_usize;
    // The distance of the bits so far from the first code of their length.
    let mut offset = 0_usize;
    for &byte in bytes {
        for shift in (0..u8::BITS).rev() {
            let symbols = HUFFMAN_SYMBOLS.get(bits)?;
            offset = 2 * offset + usize::from((byte >> shift) & 1);
            if let Some(&symbol) = symbols.get(offset) {
                text.push(symbol);
                bits = 0;
                offset = 0;
            } else {
                bits += 1;
                offset -= symbols.len();
            }
        }
    }
    Some(text)
}
