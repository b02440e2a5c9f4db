//! Divides a key into the names of a document.

use lograft_types::{Slash, ValueType};

/// Returns the position and meaning of each slash that ends a name, in order.
pub(crate) fn separators(key: &[u8], value_type: ValueType) -> impl Iterator<Item = (usize, Slash)> {
    let positions = (0..key.len()).filter(move |at| key[*at] == b'/');
    let later = (0..positions.clone().count()).rev();
    let slashes = positions.zip(later).map(move |(at, later)| (at, value_type.slash(later)));
    slashes.filter(|(_, slash)| *slash != Slash::Name)
}

/// Returns the meaning of the slash at a position of a key.
pub(crate) fn slash_at(key: &[u8], value_type: ValueType, at: usize) -> Slash {
    value_type.slash(key[at + 1..].iter().filter(|byte| **byte == b'/').count())
}
