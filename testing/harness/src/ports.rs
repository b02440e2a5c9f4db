//! Ports for the nodes of a test.

use lograft_embed::internal;
use tonic::transport::Endpoint;

/// Free ports, each handed out only once in this process. Other processes begin at another port.
pub fn free_ports(count: usize) -> Vec<u16> {
    (0..count).map(|_| free_row(1)).collect()
}

/// Returns the first of `count` consecutive free ports, each handed out only once in this process.
pub fn free_row(count: u16) -> u16 {
    internal::free_row(count).expect("a port is free")
}

pub(crate) fn url(port: u16) -> String {
    format!("http://127.0.0.1:{port}")
}

pub(crate) fn endpoint(port: u16) -> Endpoint {
    Endpoint::from_shared(url(port)).expect("a URL")
}
