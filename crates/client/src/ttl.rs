//! The TTL of a key, by its name.

use std::time::Duration;

use crate::entry::owned;
use crate::{Client, Error, Reason, v1};

/// When a key expires; see [`Client::ttl`].
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Ttl {
    /// The key does not exist.
    Absent,
    /// The key never expires.
    Permanent,
    /// The key expires after this time, unless its TTL or its lease is renewed.
    Left(Duration),
}

impl Client {
    /// Returns the time that a key has left, whether from a TTL of its own or from a lease.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn ttl(&self, key: impl AsRef<[u8]>) -> Result<Ttl, Error> {
        match self.raw.key_ttl(v1::KeyTtlRequest { key_bytes: owned(key), ..Default::default() }).await {
            Ok(found) => Ok(found.left_ms.map(Duration::from_millis).map_or(Ttl::Permanent, Ttl::Left)),
            Err(error) if error.reason() == Some(Reason::KeyNotFound) => Ok(Ttl::Absent),
            Err(error) => Err(error),
        }
    }

    /// Restarts the TTL that a key was [set with](crate::Set::ttl), and returns whether the key exists. This is not a
    /// write: it changes no revision, and wakes no watcher.
    ///
    /// # Errors
    /// See [`Error`]. The reason is [`Reason::NoKeyTtl`] if the key is permanent, or attached to a granted lease.
    pub async fn renew(&self, key: impl AsRef<[u8]>) -> Result<bool, Error> {
        match self.raw.renew_key(v1::KeyTtlRequest { key_bytes: owned(key), ..Default::default() }).await {
            Ok(_) => Ok(true),
            Err(error) if error.reason() == Some(Reason::KeyNotFound) => Ok(false),
            Err(error) => Err(error),
        }
    }
}
