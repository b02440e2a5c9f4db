//! A value as the map and the history hold it: one pointer, usually to one allocation with metadata and bytes.
//!
//! A 100-byte value takes 160 bytes this way. As an `Arc<VersionedValue>` it would take 208, and 240 once it has been
//! read, because the first clone of a [`Bytes`] allocates a reference count.

use std::fmt;
use std::ops::Deref;

use bytes::Bytes;
use lograft_types::{LeaseId, Revision, ValueType};
use serde::{Deserialize, Serialize};
use triomphe::ThinArc;
use twox_hash::XxHash3_128;

use crate::command::effect::VersionedValue;
use crate::history::changeset::Metadata;
use crate::line::{line_bytes_without_value, value_field_bytes};
use crate::map::ordered_map::MapValue;

/// The longest value that is stored next to its metadata. Such a value is copied when it is read, and hashed again when
/// it is replaced. Up to this length, that is cheap compared with a search of the map.
///
/// Nothing replicated depends on this limit.
const INLINE_BYTES: usize = 256;

/// A value with its revisions, version, lease and type, shared by the map, its clones, the history and watch events. A clone
/// never allocates. Dereferences to its [`ValueHeader`].
#[derive(Clone, Serialize, Deserialize)]
#[serde(from = "VersionedValue", into = "VersionedValue")]
pub struct StoredValue(ThinArc<ValueHeader, u8>);

/// The revisions and version of a [`StoredValue`].
#[derive(Debug)]
pub struct ValueHeader {
    /// The revision at which the key was created.
    pub create_revision: Revision,
    /// The revision of the last Set of the key.
    pub mod_revision: Revision,
    /// The number of Sets since the key was created, including the first.
    pub version: u64,
    extra: Option<Box<Extra>>,
}

/// What most keys do not have, and should not pay for.
#[derive(Debug)]
struct Extra {
    lease: LeaseId,
    value_type: ValueType,
    /// The length of a large value's field in a snapshot line. It is not in [`Large`], where it would need padding.
    field_bytes: u32,
    /// `None`: the value follows the header.
    large: Option<Large>,
}

/// A value of more than [`INLINE_BYTES`]. Reads do not copy it, and replacing it need not read it again.
#[derive(Clone, Debug)]
struct Large {
    value: Bytes,
    /// Held as bytes because the alignment of `u128` would enlarge [`Extra`].
    hash: [u8; 16],
}

impl StoredValue {
    /// Whether a value of this length is copied when it is stored. A longer one shares its buffer.
    pub const fn is_inline(value_bytes: usize) -> bool {
        value_bytes <= INLINE_BYTES
    }

    /// Like `from`, for a caller that knows the length of the pair's snapshot line. Avoids scanning a large value.
    pub(crate) fn with_line(key: &[u8], versioned: VersionedValue, line_bytes: u64) -> Self {
        Self::new(versioned, |versioned| {
            line_bytes.saturating_sub(line_bytes_without_value(key, Metadata::new(versioned)))
        })
    }

    fn new(versioned: VersionedValue, field_bytes: impl FnOnce(&VersionedValue) -> u64) -> Self {
        if Self::is_inline(versioned.value.len()) {
            return Self::from_parts(Metadata::new(&versioned), None, &versioned.value);
        }
        let metadata = Metadata::new(&versioned);
        let field_bytes = u32::try_from(field_bytes(&versioned)).expect("a value must fit into a log entry");
        let large =
            Large { hash: XxHash3_128::oneshot(&versioned.value).to_le_bytes(), value: versioned.value };
        Self::from_parts(metadata, Some((large, field_bytes)), &[])
    }

    fn from_parts(metadata: Metadata, large: Option<(Large, u32)>, inline: &[u8]) -> Self {
        let Metadata { create_revision, mod_revision, version, lease, value_type, .. } = metadata;
        let has_extra = lease != LeaseId::NONE || !value_type.is_none() || large.is_some();
        let extra = has_extra.then(|| {
            let (large, field_bytes) = large.unzip();
            Box::new(Extra { lease, value_type, field_bytes: field_bytes.unwrap_or(0), large })
        });
        let header = ValueHeader { create_revision, mod_revision, version, extra };
        Self(ThinArc::from_header_and_slice(header, inline))
    }

    /// Returns the same value with the revisions, version, lease and type of `metadata`. Does not read a large value.
    pub(crate) fn with_metadata(&self, metadata: Metadata) -> Self {
        Self::from_parts(metadata, self.large().cloned().zip(self.large_field_bytes()), &self.0.slice)
    }

    /// Moves the value to new allocations, unless another owner would keep the old ones. Returns whether it did.
    ///
    /// The hash is kept, so that a scrub still finds a corrupt value.
    pub(crate) fn repack(&mut self) -> bool {
        if ThinArc::strong_count(&self.0) > 1 || self.large().is_some_and(|large| !large.value.is_unique()) {
            return false;
        }
        let large = self.large().map(|large| Large { value: Bytes::copy_from_slice(&large.value), ..*large });
        *self = Self::from_parts(self.metadata(), large.zip(self.large_field_bytes()), &self.0.slice);
        true
    }

    #[inline]
    fn large(&self) -> Option<&Large> {
        self.extra.as_ref()?.large.as_ref()
    }

    #[inline]
    fn large_field_bytes(&self) -> Option<u32> {
        let extra = self.extra.as_ref()?;
        extra.large.is_some().then_some(extra.field_bytes)
    }

    /// Returns the key's type.
    #[inline]
    pub fn value_type(&self) -> ValueType {
        self.extra.as_ref().map_or(ValueType::NONE, |extra| extra.value_type)
    }

    /// Returns the lease that the key is attached to; 0: none.
    #[inline]
    pub fn lease(&self) -> LeaseId {
        self.extra.as_ref().map_or(LeaseId::NONE, |extra| extra.lease)
    }

    /// Returns the value.
    #[inline]
    pub fn value(&self) -> &[u8] {
        self.large().map_or(&self.0.slice, |large| &large.value)
    }

    /// Returns an owned value with its metadata. A small value is copied, a large one is shared.
    #[inline]
    pub fn to_versioned(&self) -> VersionedValue {
        self.to_versioned_with(Bytes::copy_from_slice)
    }

    /// Like [`Self::to_versioned`], but also shares a small value. That is slower, and takes less memory.
    pub(crate) fn to_shared(&self) -> VersionedValue {
        self.to_versioned_with(|_| Bytes::from_owner(self.clone()))
    }

    /// Like [`Self::to_versioned`], with the function that copies a small value.
    pub(crate) fn to_versioned_with(&self, copy: impl FnOnce(&[u8]) -> Bytes) -> VersionedValue {
        let ValueHeader { create_revision, mod_revision, version, .. } = **self;
        let value = self.large().map_or_else(|| copy(&self.0.slice), |large| large.value.clone());
        VersionedValue {
            value,
            create_revision,
            mod_revision,
            version,
            lease: self.lease(),
            value_type: self.value_type(),
        }
    }

    /// Returns the number of bytes that [`Self::to_versioned`] copies.
    pub(crate) fn copied_bytes(&self) -> usize {
        self.0.slice.len()
    }

    /// Returns everything but the bytes of the value.
    #[inline]
    pub fn metadata(&self) -> Metadata {
        let ValueHeader { create_revision, mod_revision, version, .. } = **self;
        let size_bytes = u32::try_from(self.value().len()).expect("a value must fit into a log entry");
        Metadata {
            size_bytes,
            create_revision,
            mod_revision,
            version,
            lease: self.lease(),
            value_type: self.value_type(),
        }
    }

    /// Returns the XXH3-128 of the value.
    pub(crate) fn value_hash(&self) -> u128 {
        self.large()
            .map_or_else(|| XxHash3_128::oneshot(&self.0.slice), |large| u128::from_le_bytes(large.hash))
    }

    /// Returns the length of the pair's snapshot line in bytes, including the newline.
    pub(crate) fn line_bytes(&self, key: &[u8]) -> u64 {
        let field_bytes =
            self.large_field_bytes().map_or_else(|| value_field_bytes(&self.0.slice), u64::from);
        line_bytes_without_value(key, self.metadata()) + field_bytes
    }

    #[cfg(test)]
    pub(crate) fn strong_count(&self) -> usize {
        ThinArc::strong_count(&self.0)
    }
}

impl Deref for StoredValue {
    type Target = ValueHeader;

    #[inline]
    fn deref(&self) -> &ValueHeader {
        &self.0.header.header
    }
}

impl AsRef<[u8]> for StoredValue {
    fn as_ref(&self) -> &[u8] {
        self.value()
    }
}

impl From<VersionedValue> for StoredValue {
    fn from(versioned: VersionedValue) -> Self {
        Self::new(versioned, |versioned| value_field_bytes(&versioned.value))
    }
}

impl From<StoredValue> for VersionedValue {
    fn from(stored: StoredValue) -> Self {
        stored.to_versioned()
    }
}

impl PartialEq for StoredValue {
    fn eq(&self, other: &Self) -> bool {
        self.metadata() == other.metadata() && self.value() == other.value()
    }
}

impl Eq for StoredValue {}

impl fmt::Debug for StoredValue {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        self.to_versioned().fmt(f)
    }
}

impl MapValue for StoredValue {
    fn revised_at(&self) -> Revision {
        self.mod_revision
    }

    fn size_bytes(&self) -> usize {
        self.value().len()
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::line::parse::parse_line;
    use crate::line::{BorrowedLine, Line};
    use crate::map::key::Key;

    fn versioned(value: Vec<u8>, version: u64) -> VersionedValue {
        let create_revision = Revision::new(2);
        let mod_revision = Revision::new(version + 1);
        let lease = LeaseId::new(7);
        let value_type = if version == 1 { ValueType::NONE } else { "text?:n".parse().unwrap() };
        VersionedValue { value: value.into(), create_revision, mod_revision, version, lease, value_type }
    }

    #[test]
    fn inline_and_shared_values_have_the_same_hash_and_line_length() {
        // Plain text, text with an escape, and base64.
        for first in [b'a', b'\n', 0xff] {
            for len in [0, 1, INLINE_BYTES, INLINE_BYTES + 1, 5000] {
                let value: Vec<u8> = [first].into_iter().chain(std::iter::repeat(b'a')).take(len).collect();
                let old = versioned(value.clone(), 1);
                let new = versioned(value, 1000);
                let set = StoredValue::from(new.clone());
                let mut line = Vec::new();
                BorrowedLine::Pair(b"k\"", &set).append_to(&mut line);
                let Ok((Line::Pair(_, parsed), _)) = parse_line(&line, 1) else { panic!("{line:?}") };
                let kept = StoredValue::from(old).with_metadata(Metadata::new(&new));
                for stored in [set, parsed, kept] {
                    assert_eq!(stored.to_versioned(), new);
                    assert_eq!(stored.value_hash(), XxHash3_128::oneshot(&new.value));
                    assert_eq!(stored.line_bytes(b"k\""), line.len() as u64);
                }
            }
        }
    }

    #[test]
    fn a_large_value_is_never_copied() {
        let versioned = versioned(vec![7; INLINE_BYTES + 1], 1);
        let stored = StoredValue::from(versioned.clone()).with_metadata(Metadata::new(&versioned));
        assert_eq!(stored.to_versioned().value.as_ptr(), versioned.value.as_ptr());
    }

    #[test]
    fn a_pair_with_a_100_byte_value_takes_200_bytes() {
        assert_eq!(size_of::<(Key, StoredValue)>(), 40);
        let stored = StoredValue::from(VersionedValue { lease: LeaseId::NONE, ..versioned(vec![7; 100], 1) });
        assert!(stored.extra.is_none());
        // With the reference count. mimalloc adds 7 bytes for alignment, and its size class after 160 is 192.
        assert_eq!(size_of::<usize>() + size_of_val(&*stored.0), 152);
        // A type takes no space of its own beside a lease or a large value, nor in a record of the history.
        assert_eq!((size_of::<Extra>(), size_of::<Metadata>()), (64, 40));
    }
}
