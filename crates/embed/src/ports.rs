//! Ports for the members of a test cluster, which must know each other's addresses before they start.

use std::sync::atomic::{AtomicU32, Ordering};

use tokio::net::TcpSocket;

/// The first test port. The range lies below the ephemeral ports, so no outgoing connection can take a port before a
/// node binds it, or while the node is down.
const FIRST: u32 = 10_000;
const COUNT: u32 = 12_000;

/// Returns the first of `count` consecutive free ports, each handed out only once in this process. Other
/// processes begin at another port.
pub fn free_row(count: u16) -> Option<u16> {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    let begin = std::process::id().wrapping_mul(397);
    let candidates = std::iter::repeat_with(|| {
        let index = begin.wrapping_add(NEXT.fetch_add(count.into(), Ordering::Relaxed));
        // The last row may extend past the end of the range, where no other row starts.
        u16::try_from(FIRST + index % COUNT).expect("a port")
    });
    candidates.take(COUNT as usize).find(|first| (*first..first + count).all(is_free))
}

/// Whether a node could listen on this port.
///
/// The probe binds but does not listen. A child process that another thread is starting holds a copy of the socket
/// until it calls exec, and a copy that listened would block the port.
pub fn is_free(port: u16) -> bool {
    let Ok(socket) = TcpSocket::new_v4() else { return false };
    socket.set_reuseaddr(true).is_ok() && socket.bind(([127, 0, 0, 1], port).into()).is_ok()
}
