//! The wire: generated types and services of package `lograft.v1`, and their descriptors for reflection. Those of the
//! client port are in [`lograft_client`].

use bytes::Bytes;

/// Package `lograft.v1`.
#[allow(missing_docs, unreachable_pub, clippy::all, clippy::pedantic)]
pub mod v1 {
    pub use lograft_client::v1::*;
    tonic::include_proto!("lograft.v1");
    include!(concat!(env!("OUT_DIR"), "/servers/lograft.v1.rs"));
}

/// A [`v1::WatchResponse`] as a node sends it. The events are encoded already: once, for all who watch.
#[derive(Clone, PartialEq, prost::Message)]
pub struct EncodedWatchResponse {
    /// See [`v1::WatchResponse::header`].
    #[prost(message, optional, tag = "1")]
    pub header: Option<v1::Header>,
    /// Each a [`v1::Event`].
    #[prost(bytes = "bytes", repeated, tag = "2")]
    pub events: Vec<Bytes>,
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
pub(crate) const METHODS: &[&str] = &include!(concat!(env!("OUT_DIR"), "/methods.rs"));

pub use lograft_client::{CLUSTER_ID, FOUND_MOD_REVISION, OUTCOME};
