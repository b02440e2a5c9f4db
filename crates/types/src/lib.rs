//! The types that every layer shares: ids, terms, indexes, entries.
//!
//! Every number that could be confused with another has its own type, with checked arithmetic and no implicit
//! conversion between kinds. The coverage [`marks`] are here too, because every layer uses them.
//!
//! Terms and indexes start at 1; no entry has term 0 or index 0. [`EntryId::ORIGIN`] is the position before the first
//! entry of every log.

#![forbid(unsafe_code)]

#[cfg(windows)]
compile_error!(
    "Lograft does not build on Windows: use WSL (https://learn.microsoft.com/windows/wsl/install)."
);

pub mod api_settings;
mod cluster_identity;
pub mod file;
pub mod level;
pub mod lock_key;
pub mod marks;
mod membership;
pub mod mismatch;
mod names;
mod quoting;
mod reason;
pub mod request_id;
pub mod schema_text;
pub mod secret;
pub mod shell;
pub mod text;
pub mod token;
pub mod uploads;
mod url;
mod value_type;

use std::fmt;

use bytes::Bytes;
use serde::{Deserialize, Serialize};

pub use cluster_identity::{Ancestor, BranchPoint, ClusterIdentity, Instance, Relation};
pub use membership::{
    ConfiguredMember, DEFAULT_PRIORITY, InitialMember, MAX_MEMBERS, MAX_MEMBERSHIP_BYTES, MAX_NAME_BYTES,
    MAX_PRIORITY, MAX_URL_BYTES, MemberChange, Membership, MembershipError, UNNAMED_PREFIX,
};
pub use names::{MAX_PEER_URLS, check_name, check_peer_urls, parse_advertised_url};
pub use quoting::{MAX_QUOTED_BYTES, quote, quote_half};
pub use reason::Reason;
pub use url::{HttpUrl, is_downgrade, is_tls_url};
pub use value_type::{Kind, MAX_TYPED_SLASHES, Slash, UnknownType, ValueType};

/// The etcd release whose behavior Lograft's implementation of etcd's API follows, and which it reports by default.
pub const ETCD_VERSION: &str = "3.5.30";

/// The maximum length of a lease name, in bytes.
///
/// 128 bytes fit a lock name, a host name and a process id.
pub const MAX_LEASE_NAME_BYTES: usize = 128;

/// The id of a node. Never 0 in a running node, and never reused for another data directory.
///
/// Displayed in decimal, as protobuf tools and `meta.json` show it.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct NodeId(u64);

/// The id of a cluster. Nodes with different cluster ids reject each other's messages.
///
/// Displayed in decimal, as protobuf tools and `meta.json` show it.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct ClusterId(u64);

/// A term of Raft (§5.1): each has at most one leader. 0 is the term before the first election.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Term(u64);

/// A position in the log. The first entry has index 1; 0 is the position before it.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct LogIndex(u64);

/// The sequence number of a write to the log: each batch handed to the log gets the next one.
///
/// Durability is tracked by write, not by log index: a flush that covered an index before its entry was overwritten
/// does not make the replacement durable.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub struct WriteSeq(u64);

/// A revision of the key-value store, which increases with each change. An empty store is at revision 1.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Revision(u64);

/// The id of a lease, which the client may choose. 0 means no lease.
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
#[serde(transparent)]
pub struct LeaseId(u64);

macro_rules! plain_number {
    ($($name:ident),+) => {$(
        impl $name {
            /// Wraps a raw `u64`.
            #[inline]
            pub const fn new(number: u64) -> Self {
                Self(number)
            }

            /// Returns the raw `u64`.
            #[inline]
            pub const fn get(self) -> u64 {
                self.0
            }
        }

        impl fmt::Display for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                write!(f, "{}", self.0)
            }
        }

        impl fmt::Debug for $name {
            fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
                fmt::Display::fmt(self, f)
            }
        }
    )+};
}

plain_number!(NodeId, ClusterId, Term, LogIndex, WriteSeq, Revision, LeaseId);

macro_rules! counts_up {
    ($($name:ident),+) => {$(
        impl $name {
            /// Returns this value plus one.
            ///
            /// # Panics
            /// Panics on overflow, which a 64-bit counter does not reach in practice.
            #[inline]
            #[must_use]
            pub const fn next(self) -> Self {
                Self(self.0.checked_add(1).expect("a 64-bit counter should not overflow"))
            }
        }
    )+};
}

counts_up!(Term, LogIndex, WriteSeq, Revision);

/// Terms and indexes that come from outside (a peer, a file) must be below this, so that increments cannot overflow.
/// No node ever counts that far.
pub const MAX_COUNTER: u64 = 1 << 62;

/// Whether `value` is its type's default. Serde's `skip_serializing_if` uses this to omit a field.
pub fn is_default<T: Default + PartialEq>(value: &T) -> bool {
    *value == T::default()
}

impl Term {
    /// The term before the first election.
    pub const ZERO: Self = Self(0);
}

impl LogIndex {
    /// The index before the first entry.
    pub const ZERO: Self = Self(0);

    /// The previous index, or `None` at 0.
    #[inline]
    pub fn prev(self) -> Option<Self> {
        self.0.checked_sub(1).map(Self)
    }

    /// Returns this index plus `count`, or `None` on overflow.
    #[inline]
    pub const fn checked_add(self, count: u64) -> Option<Self> {
        match self.0.checked_add(count) {
            Some(index) => Some(Self(index)),
            None => None,
        }
    }

    /// Returns this index plus `count`.
    ///
    /// # Panics
    /// Panics on overflow. Use [`Self::checked_add`] for untrusted input.
    #[inline]
    #[must_use]
    pub const fn plus(self, count: u64) -> Self {
        self.checked_add(count).expect("a log index should not overflow")
    }

    /// Returns this index minus `earlier`, or `None` if `earlier` is greater.
    #[inline]
    pub const fn distance_from(self, earlier: Self) -> Option<u64> {
        self.0.checked_sub(earlier.0)
    }
}

impl WriteSeq {
    /// The sequence number before the first write.
    pub const ZERO: Self = Self(0);
}

impl LeaseId {
    /// No lease.
    pub const NONE: Self = Self(0);
}

impl Revision {
    /// The revision of an empty store.
    pub const EMPTY_STORE: Self = Self(1);
}

/// Identifies an entry. Two entries with the same id are the same entry, and all entries before them are the same too
/// (Log Matching, Raft §5.3).
///
/// Ordered as Raft compares logs: by term, then by index (§5.4.1).
#[derive(Clone, Copy, Default, PartialEq, Eq, PartialOrd, Ord, Hash, Serialize, Deserialize)]
pub struct EntryId {
    /// The term in which the entry was created.
    pub term: Term,
    /// The entry's position in the log.
    pub index: LogIndex,
}

impl EntryId {
    /// The position before the first entry of every log.
    pub const ORIGIN: Self = Self { term: Term::ZERO, index: LogIndex::ZERO };

    /// Creates an entry id from a term and an index.
    #[inline]
    pub const fn new(term: Term, index: LogIndex) -> Self {
        Self { term, index }
    }
}

impl fmt::Display for EntryId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}@{}", self.index, self.term)
    }
}

impl fmt::Debug for EntryId {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        fmt::Display::fmt(self, f)
    }
}

/// What an entry's payload contains.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Hash)]
pub enum EntryKind {
    /// A command of the state machine: JSON, followed by any raw values.
    Normal,
    /// A new leader's first entry. Its payload is empty and it changes nothing.
    NoOp,
    /// A configuration of the cluster: the JSON of a [`Membership`].
    Configuration,
}

/// An entry of the log. The payload is shared, not copied: the same bytes go to the log, to the peers and to the
/// state machine.
#[derive(Clone, PartialEq, Eq)]
pub struct Entry {
    /// The entry's id.
    pub id: EntryId,
    /// What the payload contains.
    pub kind: EntryKind,
    /// The encoded command, exactly as stored in the log; empty in a no-op.
    pub payload: Bytes,
}

impl fmt::Debug for Entry {
    // A payload contains users' values, which must never be logged.
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        write!(f, "{}({:?}, {} bytes)", self.id, self.kind, self.payload.len())
    }
}

/// The state that a node must persist (Raft §5.1): its term, and its vote in that term.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct HardState {
    /// The latest term that this node has seen.
    pub term: Term,
    /// The candidate that this node voted for in that term.
    pub vote: Option<NodeId>,
}

impl fmt::Display for HardState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self.vote {
            Some(vote) => write!(f, "term {} and a vote for node {vote}", self.term),
            None => write!(f, "term {} and no vote", self.term),
        }
    }
}

/// A node's identity: every message between peers is checked against it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct Identity {
    /// The id of the node's cluster.
    pub cluster: ClusterId,
    /// The node's id.
    pub node: NodeId,
}

/// A member of the cluster, as configured at bootstrap.
#[derive(Clone, Debug, PartialEq, Eq, Serialize, Deserialize)]
pub struct Member {
    /// The member's id.
    pub id: NodeId,
    /// The member's name.
    pub name: String,
    /// The URLs at which peers reach the member.
    pub peer_urls: Vec<String>,
}

/// A batch for the log, which becomes durable as a whole. The log reports durability by the batch's sequence number.
///
/// Writing an entry at index i drops the old entry at i and everything after it: this is how a conflicting tail of
/// the log is replaced.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct LogWrite {
    /// The sequence number of this write.
    pub seq: WriteSeq,
    /// A new term or vote, written first.
    pub hard_state: Option<HardState>,
    /// If set, discards the whole log before `entries` are written. The log restarts after this entry, which a durable
    /// snapshot covers.
    pub reset: Option<EntryId>,
    /// The commit index, as far as it is known when the write is made. At most the index of the last entry.
    pub committed: LogIndex,
    /// Entries at consecutive indexes, starting at most one past the end of the log.
    pub entries: Vec<Entry>,
}

/// The upper bound of the configurable value size limit, in bytes.
pub const LARGEST_VALUE_BYTES: usize = 256 << 20;

/// The most keys that one `Kv.Apply` changes, and that a prefix with a schema holds.
pub const MAX_APPLIED_KEYS: usize = 10_000;

/// The most schemas that one `Kv.Apply` sets or deletes.
pub const MAX_APPLIED_SCHEMAS: usize = 1000;

/// The size of one schema, [without its white space](schema_text).
pub const MAX_SCHEMA_BYTES: usize = 256 << 10;

/// The metadata of a log entry. The Raft core sees only this, never the payload.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EntryMeta {
    /// The entry's id.
    pub id: EntryId,
    /// The payload's size.
    pub size_bytes: u32,
}
