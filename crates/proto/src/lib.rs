//! Lograft's wire format: the generated messages of package `lograft.v1`, their gRPC clients, their JSON form and the
//! names of headers.
//!
//! The feature `server` adds what only a node needs: the gRPC servers and the peer protocol.

#![forbid(unsafe_code)]

pub mod json;

/// Package `lograft.v1`.
#[allow(missing_docs, unreachable_pub, clippy::all, clippy::pedantic)]
pub mod v1 {
    tonic::include_proto!("lograft.v1");
    #[cfg(feature = "server")]
    include!(concat!(env!("OUT_DIR"), "/servers/lograft.v1.rs"));
    #[cfg(feature = "server")]
    include!(concat!(env!("OUT_DIR"), "/peers/lograft.v1.rs"));
}

impl v1::KeyValue {
    /// The key, whether it is text or not.
    pub fn raw_key(&self) -> &[u8] {
        if self.key_bytes.is_empty() { self.key.as_bytes() } else { &self.key_bytes }
    }

    /// The value, whether it is text or not.
    pub fn raw_value(&self) -> &[u8] {
        if self.value_bytes.is_empty() { self.value.as_bytes() } else { &self.value_bytes }
    }
}

/// The outcome of a failed write, as gRPC metadata and as an HTTP header: `not-applied` or `unknown`.
pub const OUTCOME: &str = "lograft-outcome";
/// The value of [`OUTCOME`] for a write that was not applied, and never will be.
pub const NOT_APPLIED: &str = "not-applied";
/// Metadata of a failed condition: the key's mod_revision, 0 if the key does not exist.
pub const FOUND_MOD_REVISION: &str = "lograft-found-mod-revision";
/// The cluster that a request is meant for, as gRPC metadata and as an HTTP header. A node of another one refuses it,
/// and names its own in the same metadata.
pub const CLUSTER_ID: &str = "lograft-cluster-id";
/// Metadata of a request that some members do not understand yet: its value is `true`.
pub const NEEDS_UPGRADE: &str = "lograft-needs-upgrade";

/// A [`v1::WatchResponse`] as a node sends it. The events are encoded already: once, for all who watch.
#[cfg(feature = "server")]
#[derive(Clone, PartialEq, prost::Message)]
pub struct EncodedWatchResponse {
    /// See [`v1::WatchResponse::header`].
    #[prost(message, optional, tag = "1")]
    pub header: Option<v1::Header>,
    /// Each a [`v1::Event`].
    #[prost(bytes = "bytes", repeated, tag = "2")]
    pub events: Vec<bytes::Bytes>,
    /// See [`v1::WatchResponse::net`].
    #[prost(bool, tag = "3")]
    pub net: bool,
    /// See [`v1::WatchResponse::complete_revision`].
    #[prost(uint64, tag = "4")]
    pub complete_revision: u64,
    /// See [`v1::WatchResponse::restart`].
    #[prost(bool, tag = "5")]
    pub restart: bool,
    /// See [`v1::WatchResponse::position`].
    #[prost(string, tag = "6")]
    pub position: String,
}

/// The compiled protos, for server reflection.
pub const DESCRIPTOR_SET: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/lograft_descriptor.bin"));

/// The methods of the client port, such as `Kv/Set`.
#[cfg(feature = "server")]
pub const METHODS: &[&str] = &include!(concat!(env!("OUT_DIR"), "/methods.rs"));
