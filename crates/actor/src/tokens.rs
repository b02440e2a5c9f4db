//! What the actor keeps of each open request, by the token under which the node knows it.

use slab::Slab;

use crate::handle::{ForwardResponder, Permit, Responder};
use crate::slow_requests::Timing;
use crate::traces::Trace;

/// A request of a client of this node.
#[derive(Debug)]
pub(super) struct OpenRequest {
    pub(super) respond: Responder,
    pub(super) permit: Permit,
    /// The turn in which the node has taken it.
    pub(super) turn: u64,
    pub(super) timing: Timing,
    pub(super) trace: Option<Trace>,
}

/// A request of another node's client.
#[derive(Debug)]
pub(super) struct OpenForward {
    pub(super) respond: ForwardResponder,
    pub(super) _permit: Permit,
    /// The turn in which the node has taken it.
    pub(super) turn: u64,
    pub(super) timing: Timing,
}

/// A table that finds a value without a search: the lower half of a token is its place.
///
/// Places are used again. The upper half counts the insertions, so a token that comes back twice does not find the value of
/// another request.
#[derive(Debug)]
pub(super) struct Tokens<T> {
    places: Slab<(u64, T)>,
    inserted: u32,
}

impl<T> Default for Tokens<T> {
    fn default() -> Self {
        Self { places: Slab::new(), inserted: 0 }
    }
}

impl<T> Tokens<T> {
    /// Returns the token of this value.
    pub(super) fn insert(&mut self, value: T) -> u64 {
        let place = u32::try_from(self.places.vacant_key()).expect("each open request holds a permit");
        self.inserted = self.inserted.wrapping_add(1);
        let token = u64::from(self.inserted) << 32 | u64::from(place);
        self.places.insert((token, value));
        token
    }

    pub(super) fn get_mut(&mut self, token: u64) -> Option<&mut T> {
        self.places.get_mut(place_of(token)).filter(|(own, _)| *own == token).map(|(_, value)| value)
    }

    pub(super) fn remove(&mut self, token: u64) -> Option<T> {
        self.get_mut(token)?;
        Some(self.places.remove(place_of(token)).1)
    }

    pub(super) fn len(&self) -> usize {
        self.places.len()
    }

    pub(super) fn is_empty(&self) -> bool {
        self.places.is_empty()
    }

    pub(super) fn into_values(self) -> impl Iterator<Item = T> {
        self.places.into_iter().map(|(_, (_, value))| value)
    }
}

const fn place_of(token: u64) -> usize {
    token as u32 as usize
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn an_old_token_does_not_find_what_has_taken_its_place() {
        let mut tokens = Tokens::default();
        let old = tokens.insert("first");
        assert_eq!(tokens.remove(old), Some("first"));
        let new = tokens.insert("second");
        assert_eq!(place_of(new), place_of(old));
        assert_eq!((tokens.remove(old), tokens.get_mut(new)), (None, Some(&mut "second")));
    }
}
