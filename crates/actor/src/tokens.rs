//! The actor's table of unanswered requests. Each request is identified by a numeric token, which the actor passes to
//! the node with the request and gets back with the response.

use lograft_telemetry::slow_requests::Timing;
use lograft_telemetry::traces::Trace;
use slab::Slab;

use crate::handle::{ForwardResponder, Permit, Responder};

/// An open request from a client of this node.
#[derive(Debug)]
pub(super) struct OpenRequest {
    pub(super) respond: Responder,
    pub(super) permit: Permit,
    /// The iteration of the actor's event loop in which the node received the request.
    pub(super) turn: u64,
    pub(super) timing: Timing,
    pub(super) trace: Option<Trace>,
}

/// An open request forwarded by another node.
#[derive(Debug)]
pub(super) struct OpenForward {
    pub(super) respond: ForwardResponder,
    pub(super) _permit: Permit,
    /// The iteration of the actor's event loop in which the node received the request.
    pub(super) turn: u64,
    pub(super) timing: Timing,
}

/// A table of pending requests with constant-time lookup: the lower 32 bits of a token are an index into a slab.
///
/// Indexes are reused. The upper 32 bits count insertions, so a stale token never matches another request.
#[derive(Debug)]
pub(super) struct Tokens<T> {
    slots: Slab<(u64, T)>,
    inserted: u32,
}

impl<T> Default for Tokens<T> {
    fn default() -> Self {
        Self { slots: Slab::new(), inserted: 0 }
    }
}

impl<T> Tokens<T> {
    /// Inserts a value and returns its token.
    pub(super) fn insert(&mut self, value: T) -> u64 {
        let slot =
            u32::try_from(self.slots.vacant_key()).expect("the pending request count should fit in a u32");
        self.inserted = self.inserted.wrapping_add(1);
        let token = u64::from(self.inserted) << 32 | u64::from(slot);
        self.slots.insert((token, value));
        token
    }

    pub(super) fn get_mut(&mut self, token: u64) -> Option<&mut T> {
        self.slots.get_mut(slot_index(token)).filter(|(own, _)| *own == token).map(|(_, value)| value)
    }

    pub(super) fn remove(&mut self, token: u64) -> Option<T> {
        self.get_mut(token)?;
        Some(self.slots.remove(slot_index(token)).1)
    }

    pub(super) fn iter(&self) -> impl Iterator<Item = (u64, &T)> {
        self.slots.iter().map(|(_, (token, value))| (*token, value))
    }

    pub(super) fn len(&self) -> usize {
        self.slots.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.slots.is_empty()
    }

    pub(super) fn into_values(self) -> impl Iterator<Item = T> {
        self.slots.into_iter().map(|(_, (_, value))| value)
    }
}

const fn slot_index(token: u64) -> usize {
    token as u32 as usize
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stale_token_does_not_match_a_reused_slot() {
        let mut tokens = Tokens::default();
        let old = tokens.insert("first");
        assert_eq!(tokens.remove(old), Some("first"));
        let new = tokens.insert("second");
        assert_eq!(slot_index(new), slot_index(old));
        assert_eq!((tokens.remove(old), tokens.get_mut(new)), (None, Some(&mut "second")));
    }
}
