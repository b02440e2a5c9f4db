//! The key type stored in the nodes of the ordered map.

use std::cmp::Ordering;
use std::fmt;
use std::ops::Deref;
use std::sync::Arc;

/// The longest key that needs no allocation.
///
/// 30: with its length and the tag, a key takes half a cache line. The history counts the memory of longer keys, so
/// nodes with different values would diverge.
const INLINE_BYTES: usize = 30;

/// The bytes of a key. A clone never allocates.
///
/// Short keys are stored inline: a search compares about forty keys, and in a large map each pointer dereference is a
/// cache miss.
#[derive(Clone)]
pub struct Key(Storage);

#[derive(Clone)]
enum Storage {
    /// The bytes after `len` are zeros.
    Inline {
        len: u8,
        bytes: [u8; INLINE_BYTES],
    },
    Shared(Arc<[u8]>),
}

impl Key {
    /// Compares the bytes of this key with those of `other`.
    #[inline]
    pub(crate) fn compare(&self, other: &SearchKey<'_>) -> Ordering {
        match &self.0 {
            Storage::Inline { len, bytes } => {
                let words = words(bytes);
                for (word, other) in words.iter().zip(&other.start) {
                    if word != other {
                        return word.cmp(other);
                    }
                }
                // The padded bytes are equal, so the shorter key is a prefix of the longer one.
                usize::from(*len).cmp(&other.bytes.len())
            }
            Storage::Shared(bytes) => (**bytes).cmp(other.bytes),
        }
    }

    /// Returns the length of a key if it needs its own allocation, and 0 if it is stored inline.
    pub(crate) const fn heap_bytes(key: &[u8]) -> usize {
        if key.len() > INLINE_BYTES { key.len() } else { 0 }
    }
}

/// A key to search for, prepared for many comparisons. Comparing it with an inline key takes a few instructions,
/// without a call to `memcmp`.
#[derive(Clone, Copy)]
pub(crate) struct SearchKey<'a> {
    pub(crate) bytes: &'a [u8],
    /// The first [`INLINE_BYTES`] of the key, padded with zeros, as [`words`].
    start: [u64; 4],
}

impl<'a> SearchKey<'a> {
    #[inline]
    pub(crate) fn new(bytes: &'a [u8]) -> Self {
        let mut start = [0; INLINE_BYTES];
        let len = bytes.len().min(INLINE_BYTES);
        start[..len].copy_from_slice(&bytes[..len]);
        Self { bytes, start: words(&start) }
    }
}

/// Returns four numbers that have the same order as the bytes. The last two overlap.
#[inline]
fn words(bytes: &[u8; INLINE_BYTES]) -> [u64; 4] {
    let word =
        |at: usize| u64::from_be_bytes(*bytes[at..].first_chunk().expect("a word should end within the key"));
    [word(0), word(8), word(16), word(INLINE_BYTES - 8)]
}

impl From<&[u8]> for Key {
    fn from(key: &[u8]) -> Self {
        let mut bytes = [0; INLINE_BYTES];
        let Some(start) = bytes.get_mut(..key.len()) else { return Self(Storage::Shared(key.into())) };
        start.copy_from_slice(key);
        Self(Storage::Inline { len: key.len() as u8, bytes })
    }
}

impl Deref for Key {
    type Target = [u8];

    #[inline]
    fn deref(&self) -> &[u8] {
        match &self.0 {
            Storage::Inline { len, bytes } => &bytes[..usize::from(*len)],
            Storage::Shared(bytes) => bytes,
        }
    }
}

impl PartialEq for Key {
    fn eq(&self, other: &Self) -> bool {
        **self == **other
    }
}

impl Eq for Key {}

impl PartialOrd for Key {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Key {
    fn cmp(&self, other: &Self) -> Ordering {
        (**self).cmp(other)
    }
}

impl fmt::Debug for Key {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "\"{}\"", self.escape_ascii())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn inline_and_heap_keys_have_the_same_bytes_and_order() {
        let lengths = [0, 1, INLINE_BYTES - 1, INLINE_BYTES, INLINE_BYTES + 1, 256];
        let mut all: Vec<Vec<u8>> =
            [0, 7, 255].iter().flat_map(|byte| lengths.map(|len| vec![*byte; len])).collect();
        // Keys that first differ at each position.
        all.extend((0..=INLINE_BYTES).map(|at| [vec![7; at], vec![8]].concat()));
        for one in &all {
            assert_eq!(*Key::from(&one[..]), one[..]);
            for other in &all {
                assert_eq!(Key::from(&one[..]).cmp(&Key::from(&other[..])), one.cmp(other));
                assert_eq!(Key::from(&one[..]).compare(&SearchKey::new(other)), one.cmp(other));
            }
        }
        assert_eq!(size_of::<Key>(), 32);
    }
}
