//! Ports for the nodes of a test.

use std::sync::atomic::{AtomicU32, Ordering};

use tokio::net::TcpSocket;
use tonic::transport::Endpoint;

/// The first test port. The range lies below the ephemeral ports, so no outgoing connection can take a port before a
/// node binds it, or while the node is down. It also lies below the fixed ports of `scripts/cluster-life`.
const FIRST: u32 = 10_000;
const COUNT: u32 = 12_000;

/// Free ports, each handed out only once in this process. Other processes begin at another port.
pub fn free_ports(count: usize) -> Vec<u16> {
    (0..count).map(|_| free_row(1)).collect()
}

/// Returns the first of `count` consecutive free ports, each handed out only once in this process.
pub fn free_row(count: u16) -> u16 {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    let begin = std::process::id().wrapping_mul(397);
    let candidates = std::iter::repeat_with(|| {
        let index = begin.wrapping_add(NEXT.fetch_add(count.into(), Ordering::Relaxed));
        // The last row may extend past the end of the range, where no other row starts.
        u16::try_from(FIRST + index % COUNT).expect("a port")
    });
    let mut free = candidates.take(COUNT as usize).filter(|first| (*first..first + count).all(is_free));
    free.next().expect("a port is free")
}

/// Whether a node could listen on this port.
///
/// The probe binds but does not listen. A child process that another thread is starting holds a copy of the socket until
/// it calls exec, and a copy that listened would block the port.
pub(crate) fn is_free(port: u16) -> bool {
    let socket = TcpSocket::new_v4().expect("a socket");
    socket.set_reuseaddr(true).expect("a socket option");
    socket.bind(([127, 0, 0, 1], port).into()).is_ok()
}

pub(crate) fn url(port: u16) -> String {
    format!("http://127.0.0.1:{port}")
}

pub(crate) fn endpoint(port: u16) -> Endpoint {
    Endpoint::from_shared(url(port)).expect("a URL")
}
