//! A key with its value and metadata.

use bytes::Bytes;
use lograft_document::Typed;
use lograft_types::ValueType;
use serde::Deserialize;

use crate::{Error, v1};

/// A key with its value and metadata. Keys and values are arbitrary bytes. Cloning is cheap.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Entry {
    pub(crate) key: Bytes,
    value: Bytes,
    revision: u64,
    create_revision: u64,
    version: u64,
    lease: u64,
    value_type: ValueType,
}

impl Entry {
    /// The key.
    pub fn key(&self) -> &[u8] {
        &self.key
    }

    /// The key as text.
    ///
    /// # Errors
    /// [`Error::Decode`] if the key is not UTF-8.
    pub fn key_text(&self) -> Result<&str, Error> {
        str::from_utf8(&self.key).map_err(|_| self.undecodable("the key is not UTF-8"))
    }

    /// The value.
    pub fn value(&self) -> &[u8] {
        &self.value
    }

    /// Returns the value without copying it.
    pub fn into_value(self) -> Bytes {
        self.value
    }

    /// The value as text.
    ///
    /// # Errors
    /// [`Error::Decode`] if the value is not UTF-8.
    pub fn text(&self) -> Result<&str, Error> {
        str::from_utf8(&self.value).map_err(|_| self.undecodable("the value is not UTF-8"))
    }

    /// Parses the value as JSON. Plain numbers and `true` or `false` are JSON too.
    ///
    /// # Errors
    /// [`Error::Decode`] if the value is not the JSON of a `T`.
    pub fn json<'a, T: Deserialize<'a>>(&'a self) -> Result<T, Error> {
        serde_json::from_slice(&self.value)
            .map_err(|error| self.undecodable(&format!("the value is not the expected JSON: {error}")))
    }

    /// The revision of the key's last write (`mod_revision`). Pass it to [`Set::if_revision`](crate::Set::if_revision).
    pub const fn revision(&self) -> u64 {
        self.revision
    }

    /// The revision at which the key was created.
    pub const fn create_revision(&self) -> u64 {
        self.create_revision
    }

    /// The number of writes since the key was created, including the first.
    pub const fn version(&self) -> u64 {
        self.version
    }

    /// The id of the lease that the key is attached to.
    pub const fn lease(&self) -> Option<u64> {
        if self.lease == 0 { None } else { Some(self.lease) }
    }

    /// The type that the import of a nested document has given the key; [`ValueType::NONE`] if there is none.
    pub const fn value_type(&self) -> ValueType {
        self.value_type
    }

    pub(crate) fn to_wire(&self) -> v1::KeyValue {
        v1::KeyValue {
            key_bytes: self.key.clone(),
            value_bytes: self.value.clone(),
            mod_revision: self.revision,
            create_revision: self.create_revision,
            version: self.version,
            lease: self.lease,
            r#type: self.value_type.to_field(),
            ..Default::default()
        }
    }

    fn undecodable(&self, problem: &str) -> Error {
        Error::Decode(format!("key \"{}\": {problem}", self.key.escape_ascii()))
    }
}

impl Typed for Entry {
    fn value(&self) -> &[u8] {
        &self.value
    }

    fn value_type(&self) -> ValueType {
        self.value_type
    }

    fn set_value_type(&mut self, value_type: ValueType) {
        self.value_type = value_type;
    }

    fn set_value(&mut self, value: &'static [u8]) {
        self.value = Bytes::from_static(value);
    }
}

impl From<v1::KeyValue> for Entry {
    fn from(pair: v1::KeyValue) -> Self {
        let either = |text: String, bytes: Bytes| if bytes.is_empty() { text.into() } else { bytes };
        Self {
            key: either(pair.key, pair.key_bytes),
            value: either(pair.value, pair.value_bytes),
            revision: pair.mod_revision,
            create_revision: pair.create_revision,
            version: pair.version,
            lease: pair.lease,
            // The field is empty without a type. A key whose type only a newer version knows is read as untyped.
            value_type: if pair.r#type.is_empty() {
                ValueType::NONE
            } else {
                pair.r#type.parse().unwrap_or_default()
            },
        }
    }
}

/// Copies a key or value that a caller has passed.
pub(crate) fn owned(bytes: impl AsRef<[u8]>) -> Bytes {
    Bytes::copy_from_slice(bytes.as_ref())
}

/// Returns the revision in a response's header.
pub(crate) fn revision_of(header: Option<v1::Header>) -> u64 {
    header.map_or(0, |header| header.revision)
}
