//! How bytes are written in JSON: as text where that is possible and short, and otherwise as base64.

use std::sync::LazyLock;

use base64::engine;

/// Standard base64 with padding. Every node converts every binary value, and SIMD does that several times faster.
#[cfg(any(target_arch = "x86_64", target_arch = "aarch64"))]
pub(crate) static BASE64: LazyLock<engine::Simd> =
    LazyLock::new(|| engine::Simd::standard(engine::general_purpose::PAD));

/// Standard base64 with padding.
#[cfg(not(any(target_arch = "x86_64", target_arch = "aarch64")))]
pub(crate) static BASE64: LazyLock<engine::GeneralPurpose> =
    LazyLock::new(|| engine::general_purpose::STANDARD);

/// Bytes that serde reads and writes as base64.
#[derive(Debug, PartialEq, serde::Serialize, serde::Deserialize)]
pub(crate) struct Base64(#[serde(with = "base64_bytes")] pub(crate) bytes::Bytes);

/// A serde adapter for base64.
pub(crate) mod base64_bytes {
    use std::borrow::Cow;

    use base64::Engine as _;
    use bytes::Bytes;
    use serde::de::Error;
    use serde::{Deserialize, Deserializer, Serializer};

    use super::BASE64;

    pub(crate) fn serialize<S: Serializer>(bytes: &Bytes, serializer: S) -> Result<S::Ok, S::Error> {
        serializer.serialize_str(&BASE64.encode(bytes))
    }

    pub(crate) fn deserialize<'de, D: Deserializer<'de>>(deserializer: D) -> Result<Bytes, D::Error> {
        let text = Cow::<str>::deserialize(deserializer)?;
        let bytes = BASE64
            .decode(text.as_bytes())
            .map_err(|error| D::Error::custom(format!("not base64: {error}")))?;
        // The store may keep the allocation, so it must have no spare capacity.
        Ok(bytes.into_boxed_slice().into())
    }
}

/// The form in which a key or value is written. The bytes alone decide it.
#[derive(Clone, Copy)]
pub(crate) enum Form {
    /// Text without escapes.
    Plain,
    /// Text with escapes; `len` is the escaped length.
    Escaped {
        len: usize,
    },
    Base64,
}

impl Form {
    pub(crate) fn detect(bytes: &[u8]) -> Self {
        if is_plain_ascii(bytes) {
            return Self::Plain;
        }
        // Binary data usually fails within its first bytes.
        if std::str::from_utf8(bytes).is_err() {
            return Self::Base64;
        }
        match escaped_len(bytes) {
            len if len == bytes.len() => Self::Plain,
            len if len > base64_len(bytes.len()) => Self::Base64,
            len => Self::Escaped { len },
        }
    }
}

/// Whether all bytes are ASCII without escapes. The last chunk overlaps the previous one, because checking a remainder
/// byte by byte would cost more than all the rest of a short key or value.
fn is_plain_ascii(bytes: &[u8]) -> bool {
    const fn is_special(byte: u8) -> bool {
        // As a signed number, a byte outside ASCII is less than a space too.
        (byte.cast_signed() < 0x20) | (byte == b'"') | (byte == b'\\')
    }
    fn is_plain<const N: usize>(chunk: &[u8; N]) -> bool {
        !chunk.iter().fold(false, |found, byte| found | is_special(*byte))
    }
    let Some(last_chunk) = bytes.last_chunk::<16>() else { return !bytes.iter().copied().any(is_special) };
    let (long_chunks, rest) = bytes.as_chunks::<64>();
    is_plain(last_chunk) && long_chunks.iter().all(is_plain) && rest.as_chunks::<16>().0.iter().all(is_plain)
}

/// Consumes `expected` from the input; `None` if the input does not start with it.
pub(crate) fn skip(rest: &mut &[u8], expected: &[u8]) -> Option<()> {
    *rest = rest.strip_prefix(expected)?;
    Some(())
}

/// Consumes text up to the next quote. `None` if there is no quote, or the text has or needs an escape, or is not
/// UTF-8.
pub(crate) fn take_text<'a>(rest: &mut &'a [u8]) -> Option<&'a [u8]> {
    let (text, after) = rest.split_at(memchr::memchr(b'"', rest)?);
    *rest = after;
    matches!(Form::detect(text), Form::Plain).then_some(text)
}

const fn needs_escape(byte: u8) -> bool {
    byte < 0x20 || byte == b'"' || byte == b'\\'
}

pub(crate) const fn base64_len(len: usize) -> usize {
    len.div_ceil(3) * 4
}

fn escaped_len(text: &[u8]) -> usize {
    // Unlike a lookup in a table, this is vectorized. The sum for a chunk fits into a byte.
    let extra = |byte: &u8| {
        let is_long = (*byte < 0x08) | (*byte == 0x0b) | (0x0e..0x20).contains(byte);
        u8::from(needs_escape(*byte)) + 4 * u8::from(is_long)
    };
    let sum = |chunk: &[u8]| usize::from(chunk.iter().map(extra).fold(0, u8::wrapping_add));
    let (chunks, rest) = text.as_chunks::<32>();
    text.len() + chunks.iter().map(|chunk| sum(chunk)).sum::<usize>() + sum(rest)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn any_special_byte_is_found_at_any_position() {
        for len in 1..150 {
            for (at, byte) in (0..len).flat_map(|at| (0..=u8::MAX).map(move |byte| (at, byte))) {
                let mut bytes = vec![b'a'; len];
                bytes[at] = byte;
                assert_eq!(is_plain_ascii(&bytes), byte.is_ascii() && !needs_escape(byte), "{bytes:?}");
            }
        }
    }

    #[test]
    fn the_length_of_escaped_text_is_exact() {
        for character in (0..=0xff).filter_map(char::from_u32) {
            let text = character.to_string().repeat(70);
            let escaped = serde_json::to_string(&text).unwrap();
            assert_eq!(escaped_len(text.as_bytes()) + 2, escaped.len(), "{character:?}");
        }
    }
}
