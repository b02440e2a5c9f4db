//! Ports for the nodes of a test.

use std::net::TcpListener;
use std::sync::atomic::{AtomicU32, Ordering};

/// The first test port. The range lies below the ephemeral ports, so no outgoing connection can take a port before a
/// node binds it, or while the node is down.
const FIRST: u32 = 10_000;
const COUNT: u32 = 20_000;

/// Free ports, each handed out only once in this process. Other processes begin at another port.
pub(crate) fn free_ports(count: usize) -> Vec<u16> {
    (0..count).map(|_| free_row(1)).collect()
}

/// Returns the first of `count` consecutive free ports, each handed out only once in this process.
pub(crate) fn free_row(count: u16) -> u16 {
    static NEXT: AtomicU32 = AtomicU32::new(0);
    let begin = std::process::id().wrapping_mul(397);
    let candidates = std::iter::repeat_with(|| {
        let index = begin.wrapping_add(NEXT.fetch_add(count.into(), Ordering::Relaxed));
        // The last row may extend past the end of the range, where no other row starts.
        u16::try_from(FIRST + index % COUNT).expect("a port")
    });
    let is_free = |port: u16| TcpListener::bind(("127.0.0.1", port)).is_ok();
    let mut free = candidates.take(COUNT as usize).filter(|first| (*first..first + count).all(is_free));
    free.next().expect("a port is free")
}
