//! A permission on keys, and its JSON form.

use bytes::Bytes;
use serde::{Deserialize, Serialize};

use crate::command::selection::KeyRange;
use crate::text::Base64;

/// A permission on a range of keys.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(from = "Stored", into = "Stored")]
pub struct KeyPermission {
    /// The keys.
    pub range: KeyRange,
    /// Allows reading the keys.
    pub read: bool,
    /// Allows writing and deleting the keys.
    pub write: bool,
}

impl KeyPermission {
    /// Returns a permission on all keys that begin with `prefix`.
    pub fn for_prefix(prefix: impl Into<Bytes>, read: bool, write: bool) -> Self {
        Self { range: KeyRange::prefix(&prefix.into()), read, write }
    }
}

/// A range that is a prefix is always stored as one, because the state hashes of backups depend on the encoding.
#[derive(Serialize, Deserialize)]
#[serde(untagged, deny_unknown_fields)]
enum Stored {
    Prefix { prefix64: Base64, read: bool, write: bool },
    Range { start64: Base64, end64: Option<Base64>, read: bool, write: bool },
}

impl From<Stored> for KeyPermission {
    fn from(stored: Stored) -> Self {
        match stored {
            Stored::Prefix { prefix64, read, write } => Self::for_prefix(prefix64.0, read, write),
            Stored::Range { start64, end64, read, write } => {
                Self { range: KeyRange { start: start64.0, end: end64.map(|end| end.0) }, read, write }
            }
        }
    }
}

impl From<KeyPermission> for Stored {
    fn from(KeyPermission { range, read, write }: KeyPermission) -> Self {
        if range.is_prefix() {
            Self::Prefix { prefix64: Base64(range.start), read, write }
        } else {
            Self::Range { start64: Base64(range.start), end64: range.end.map(Base64), read, write }
        }
    }
}
