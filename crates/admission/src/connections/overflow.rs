//! Connections beyond a port's limit.
//!
//! **Such a connection is served briefly, and only for probes, status and metrics.** Any other request gets the reason,
//! so that its client can try another node. Few are open at a time, and a new one displaces an old one. Holding
//! connections open therefore keeps no probe out.
//!
//! Caveat: a gRPC probe looks like any other gRPC client until its handshake is complete. While many of those
//! reconnect, it may need several attempts. A probe over HTTP/1.1 does not.

use std::net::IpAddr;
use std::sync::{Mutex, MutexGuard, PoisonError};
use std::time::Duration;

use tokio::sync::oneshot;
use tokio::time::Instant;

use crate::tenants::network;

/// How many connections beyond its limit a port keeps open.
pub const MAX_CONNECTIONS: usize = 32;

/// How long a connection has to send its requests.
pub const REQUEST_WINDOW: Duration = Duration::from_secs(1);

/// When a connection is closed by force. A status request may have to wait for other members.
pub const LIFETIME: Duration = Duration::from_secs(5);
// A request that arrives in time must still get its answer.
const _: () = assert!(REQUEST_WINDOW.as_millis() < LIFETIME.as_millis());

/// The least time between two HTTP/2 handshakes while more than half of [`MAX_CONNECTIONS`] are open.
///
/// gRPC clients back off only after a failed handshake. Otherwise they would displace each other in a busy loop.
const HTTP_2_INTERVAL: Duration = Duration::from_millis(10);

/// The open connections beyond the limit of one port.
#[derive(Debug, Default)]
pub struct Overflow(Mutex<State>);

#[derive(Debug, Default)]
struct State {
    /// Oldest first. Dropping a sender closes its connection.
    open: Vec<(IpAddr, oneshot::Sender<()>)>,
    last_http_2: Option<Instant>,
}

impl Overflow {
    /// Counts a connection until the result is dropped. The result completes when the connection is displaced.
    pub fn enter(&self, from: IpAddr) -> oneshot::Receiver<()> {
        let mut state = self.state();
        if state.open.len() == MAX_CONNECTIONS {
            // An address that floods the port displaces only its own connections.
            let count = |address: &IpAddr| state.open.iter().filter(|(other, _)| other == address).count();
            let flooding = state.open.iter().position(|(address, _)| count(address) > MAX_CONNECTIONS / 4);
            state.open.remove(flooding.unwrap_or(0));
        }

        let (sender, displaced) = oneshot::channel();
        state.open.push((network(from), sender));
        displaced
    }

    /// Whether the next connection would displace another.
    pub fn is_full(&self) -> bool {
        self.state().open.len() == MAX_CONNECTIONS
    }

    /// Returns whether a connection may complete its HTTP/2 handshake, and records it if so.
    pub fn admit_http_2(&self) -> bool {
        let mut state = self.state();
        let is_early = state.last_http_2.is_some_and(|last| last.elapsed() < HTTP_2_INTERVAL);
        if is_early && state.open.len() > MAX_CONNECTIONS / 2 {
            return false;
        }
        state.last_http_2 = Some(Instant::now());
        true
    }

    /// Locks the state, and removes the connections that have closed.
    fn state(&self) -> MutexGuard<'_, State> {
        let mut state = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        state.open.retain(|(_, sender)| !sender.is_closed());
        state
    }
}

#[cfg(test)]
mod tests {
    use tokio::sync::oneshot::error::TryRecvError;

    use super::*;

    fn address(host: u8) -> IpAddr {
        IpAddr::from([10, 0, 0, host])
    }

    #[test]
    fn a_flood_displaces_only_its_own_connections() {
        let overflow = Overflow::default();
        let mut probe = overflow.enter(address(1));
        let mut flood: Vec<_> = (0..100).map(|_| overflow.enter(address(2))).collect();
        assert_eq!(overflow.state().open.len(), MAX_CONNECTIONS);
        assert_eq!(probe.try_recv(), Err(TryRecvError::Empty));
        assert_eq!(flood[0].try_recv(), Err(TryRecvError::Closed));
        assert_eq!(flood[99].try_recv(), Err(TryRecvError::Empty));
    }

    #[tokio::test(start_paused = true)]
    async fn http_2_handshakes_are_paced_only_among_many_connections() {
        let overflow = Overflow::default();
        let many: Vec<_> = (0..100).map(|host| overflow.enter(address(host))).collect();
        assert!(overflow.admit_http_2());
        assert!(!overflow.admit_http_2());
        tokio::time::advance(HTTP_2_INTERVAL).await;
        assert!(overflow.admit_http_2());
        drop(many);
        assert!(overflow.admit_http_2());
    }
}
