//! Counts the frames of an HTTP/2 connection, from its bytes (RFC 9113 §4.1).
//!
//! Each frame costs CPU time, however small it is. The HTTP library handles some frame types internally, so they can
//! only be counted in the byte stream.

/// The size of an HTTP/2 frame header after its length field: the type, the flags and the stream id.
const REST_OF_HEAD: usize = 6;

/// The parser's position within a stream of HTTP/2 frames.
#[derive(Debug, Default)]
pub(super) struct Frames {
    /// The next frame's length as parsed so far. `known` counts how many of its three bytes were read.
    length: usize,
    known: usize,
    /// The remaining bytes of the current frame.
    left: usize,
}

impl Frames {
    /// Consumes `bytes`, and returns how many frames begin in them.
    pub(super) fn count(&mut self, mut bytes: &[u8]) -> usize {
        let mut begun = 0;
        while let Some(first) = bytes.first() {
            let read = if self.left > 0 {
                let read = self.left.min(bytes.len());
                self.left -= read;
                read
            } else {
                self.length = self.length << 8 | usize::from(*first);
                self.known += 1;
                if self.known == 3 {
                    begun += 1;
                    *self = Self { left: REST_OF_HEAD + self.length, ..Self::default() };
                }
                1
            };
            bytes = &bytes[read..];
        }
        begun
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn frames_are_counted_however_they_arrive() {
        let frame = |length: usize| {
            let head = u32::try_from(length).unwrap().to_be_bytes();
            [&head[1..], &[0; REST_OF_HEAD], &vec![1; length]].concat()
        };
        let sent = [frame(0), frame(300), frame(70_000), frame(0), frame(1)].concat();
        assert_eq!(Frames::default().count(&sent), 5);
        let mut frames = Frames::default();
        assert_eq!(sent.chunks(1).map(|part| frames.count(part)).sum::<usize>(), 5);
        assert_eq!((frames.left, frames.known), (0, 0));
    }
}
