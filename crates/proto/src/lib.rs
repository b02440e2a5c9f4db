//! Lograft's wire format: the generated messages of package `lograft.v1`, their gRPC clients, their JSON form and the
//! names of headers.
//!
//! The feature `server` adds what only a node needs: the peer protocol.

#![forbid(unsafe_code)]

pub mod json;

/// Package `lograft.v1`.
#[allow(missing_docs, unreachable_pub, clippy::all, clippy::pedantic)]
pub mod v1 {
    tonic::include_proto!("lograft.v1");
    #[cfg(feature = "server")]
    include!(concat!(env!("OUT_DIR"), "/peers/lograft.v1.rs"));
}

impl v1::KeyValue {
    /// Returns the key as bytes, from either `key` or `key_bytes`.
    pub fn raw_key(&self) -> &[u8] {
        if self.key_bytes.is_empty() { self.key.as_bytes() } else { &self.key_bytes }
    }

    /// Returns the value as bytes, from either `value` or `value_bytes`.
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
/// The id of the cluster that a request is intended for, as gRPC metadata and as an HTTP header. A node of another
/// cluster rejects the request, and returns its own cluster id under the same name.
pub const CLUSTER_ID: &str = "lograft-cluster-id";

/// The compiled protos, for server reflection.
pub const DESCRIPTOR_SET: &[u8] = include_bytes!(concat!(env!("OUT_DIR"), "/lograft_descriptor.bin"));
