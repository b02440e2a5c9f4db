//! Keeps a message back until all of it has arrived.
//!
//! The gRPC library reserves memory for as long a message as its first five bytes announce. So it only sees them together with
//! the rest: a client takes as much memory as it has sent, and that counts in its budget.

use bytes::{Bytes, BytesMut};

use crate::api::ApiError;
use crate::api::fields::Nesting;

/// What comes before each message: a flag for compression, and the length in big-endian order.
pub(crate) const PREFIX_BYTES: usize = 5;

/// The length of the message that these bytes announce, and what follows the prefix.
pub(crate) fn split_prefix(bytes: &[u8]) -> Option<(usize, &[u8])> {
    let (&[_, length @ ..], rest) = bytes.split_first_chunk::<PREFIX_BYTES>()?;
    Some((u32::from_be_bytes(length) as usize, rest))
}

/// The part of a message that has arrived.
#[derive(Debug)]
pub(crate) struct PartialMessage {
    arrived: BytesMut,
    /// On a port for clients, the library refuses a longer message as soon as it sees the length.
    max_bytes: usize,
    nesting: Option<&'static Nesting>,
    has_message: bool,
}

impl PartialMessage {
    pub(crate) fn new(max_bytes: usize, method: &str) -> Self {
        Self { arrived: BytesMut::new(), max_bytes, nesting: Nesting::of(method), has_message: false }
    }

    /// Takes the next bytes of a body, and returns those that the library may see now.
    ///
    /// # Errors
    /// A message with lists is not worth decoding (see [`Nesting::check`]), or is not the only one.
    pub(crate) fn add(&mut self, more: Bytes) -> Result<Bytes, ApiError> {
        let whole = self.complete(more);
        let Some(nesting) = self.nesting else { return Ok(whole) };
        if let Some((length, message)) = split_prefix(&whole) {
            // The library would decode all of them.
            if std::mem::replace(&mut self.has_message, true) || message.len() > length {
                return Err(ApiError::invalid(
                    "the request has more than one message: send one in each call",
                ));
            }
            if message.len() == length {
                nesting.check(message)?;
            }
        }
        Ok(whole)
    }

    /// The messages that these bytes complete.
    fn complete(&mut self, more: Bytes) -> Bytes {
        if self.is_empty() && self.whole_bytes(&more) == more.len() {
            return more;
        }
        self.arrived.extend_from_slice(&more);
        match self.whole_bytes(&self.arrived) {
            0 => Bytes::new(),
            whole if whole == self.arrived.len() => self.take(),
            whole => self.arrived.split_to(whole).freeze(),
        }
    }

    pub(crate) fn is_empty(&self) -> bool {
        self.arrived.is_empty()
    }

    /// All that was kept back.
    pub(crate) fn take(&mut self) -> Bytes {
        std::mem::take(&mut self.arrived).freeze()
    }

    /// The length of the whole messages with which these bytes begin; all of them if one is too long.
    fn whole_bytes(&self, bytes: &[u8]) -> usize {
        let mut rest = bytes;
        while let Some((length, after)) = split_prefix(rest) {
            if length > self.max_bytes {
                return bytes.len();
            }
            let Some(next) = after.get(length..) else { break };
            rest = next;
        }
        bytes.len() - rest.len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nothing_is_reserved_for_a_message_that_is_only_announced() {
        let (whole, announced) = (b"\0\0\0\0\0\0\0\0\0\x02hi", b"\0\0\0\0\x09part");
        let body = [&whole[..], announced].concat();
        for piece_bytes in 1..=body.len() {
            let mut partial = PartialMessage::new(9, "");
            let seen: Vec<_> = body
                .chunks(piece_bytes)
                .map(|piece| partial.add(Bytes::copy_from_slice(piece)).unwrap())
                .collect();
            assert_eq!(seen.concat(), whole, "in pieces of {piece_bytes}");
            assert_eq!(partial.take(), announced[..]);
        }
        assert_eq!(
            PartialMessage::new(8, "").add(Bytes::from_static(announced)).unwrap(),
            announced[..],
            "to be refused at once"
        );
    }

    #[test]
    fn a_transaction_is_one_message() {
        let of_txn = || PartialMessage::new(9, "/lograft.v1.Kv/Txn");
        let two = Bytes::from_static(&[0; 2 * PREFIX_BYTES]);
        let mut in_pieces = of_txn();
        assert!(in_pieces.add(two.slice(..7)).is_ok());
        assert!(in_pieces.add(two.slice(7..)).is_err());
        assert!(of_txn().add(two).is_err());
    }
}
