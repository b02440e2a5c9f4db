//! The ordered map, and how keys and values are laid out in memory.

pub(crate) mod key;
pub(crate) mod ordered_map;
pub(crate) mod repack;
pub(crate) mod stored_value;
