//! Connects to whichever address of a host name responds first (Happy Eyeballs, RFC 8305). Used for both peer and
//! client connections.
//!
//! An attempt includes the caller's handshake, because the kernel also accepts connections for a process that hangs.
//! While no address responds, the name is resolved again and new attempts start alongside the pending ones. A pending
//! attempt alone can take seconds to notice that a partition has healed, because the kernel retransmits a SYN with
//! exponential backoff.
//!
//! The tests are in `testing/server-sim/tests/dst/dial.rs`, because they need a simulated clock.

use std::collections::{BTreeSet, VecDeque};
use std::io::{self, ErrorKind};
use std::net::SocketAddr;
use std::time::Duration;

use futures_util::future::{BoxFuture, OptionFuture};
use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use tokio::time::{Instant, sleep_until};

use super::resolver::{Lookup, Resolver};
use super::{Stream, connect};
use crate::wording::format_rounded;

/// The delay between starting connection attempts to successive addresses (RFC 8305, section 5).
const ATTEMPT_DELAY: Duration = Duration::from_millis(250);

/// The delay between trying the last address and retrying all addresses.
pub const REDIAL_INTERVAL: Duration = Duration::from_millis(500);

/// A host name and its resolved addresses, ready to be dialed. Created by [`Resolver::resolve`].
#[derive(Debug)]
pub struct Target {
    pub(super) resolver: Resolver,
    pub(super) authority: String,
    /// The resolved addresses; never empty.
    pub(super) addresses: Vec<SocketAddr>,
    /// The DNS lookup in flight, if `addresses` are cached from an earlier lookup.
    pub(super) lookup: Option<Lookup>,
}

impl Target {
    /// Connects to the addresses and runs `handshake` on each connection. Returns the result of the first handshake
    /// that succeeds. `tcp_timeout` limits the time for TCP connections; `handshake` must enforce its own timeout.
    ///
    /// # Errors
    /// Fails if every address has failed or the timeout has passed. A handshake error is reported in preference to a
    /// connection error.
    pub async fn connect<'a, T>(
        self,
        tcp_timeout: Duration,
        handshake: impl Fn(Stream) -> BoxFuture<'a, io::Result<T>>,
    ) -> io::Result<T> {
        let mut schedule = Schedule::new(self);
        let deadline = schedule.next_attempt + tcp_timeout;
        let mut has_expired = false;
        let mut connecting = FuturesUnordered::new();
        let mut handshakes = FuturesUnordered::new();
        let mut connected = BTreeSet::new();
        let mut tcp_error = None;
        let mut handshake_error = None;

        loop {
            if handshakes.is_empty() && (has_expired || schedule.have_all_failed()) {
                return Err(handshake_error.or(tcp_error).unwrap_or_else(|| timed_out(tcp_timeout)));
            }

            // Compare the time directly, because even a timer that is already due takes up to a millisecond to fire.
            if !has_expired && schedule.next_attempt <= Instant::now() {
                let next = schedule.advance();
                if let Some(address) = next
                    && !connected.contains(&address)
                {
                    connecting.push(connect(address).map(move |result| (address, result)));
                }
            }

            tokio::select! {
                biased;
                Some((address, result)) = handshakes.next() => match result {
                    Ok(done) => return Ok(done),
                    Err(error) => {
                        connected.remove(&address);
                        handshake_error = Some(error);
                        schedule.record_failure(address);
                    }
                },
                Some((address, result)) = connecting.next(), if !has_expired => match result {
                    Ok(stream) => {
                        let is_first = connected.insert(address);
                        if is_first {
                            handshakes.push(handshake(stream).map(move |result| (address, result)));
                        }
                    }
                    Err(error) => {
                        tcp_error = Some(error);
                        schedule.record_failure(address);
                    }
                },
                Some(result) = OptionFuture::from(schedule.target.lookup.clone()) => {
                    schedule.finish_lookup(result.ok());
                }
                () = sleep_until(schedule.next_attempt.min(deadline)), if !has_expired => {
                    has_expired = deadline <= Instant::now();
                }
            }
        }
    }
}

fn timed_out(tcp_timeout: Duration) -> io::Error {
    io::Error::new(ErrorKind::TimedOut, format!("no connection within {}", format_rounded(tcp_timeout)))
}

/// Decides which address of a target to try next, and when.
struct Schedule {
    target: Target,
    /// Whether the addresses are cached ones, which the DNS lookup in flight may replace.
    is_stale: bool,
    /// The addresses that are left in this round.
    untried: VecDeque<SocketAddr>,
    failed: BTreeSet<SocketAddr>,
    next_attempt: Instant,
}

impl Schedule {
    fn new(target: Target) -> Self {
        let is_stale = target.lookup.is_some();
        let untried = VecDeque::from(target.addresses.clone());
        Self { target, is_stale, untried, failed: BTreeSet::new(), next_attempt: Instant::now() }
    }

    /// Whether to give up. Stale addresses are no reason to, because the lookup may return new ones.
    fn have_all_failed(&self) -> bool {
        !self.is_stale && self.target.addresses.iter().all(|address| self.failed.contains(address))
    }

    /// Returns the address to try now, and schedules the attempt after it. A new round resolves the name again.
    fn advance(&mut self) -> Option<SocketAddr> {
        if self.untried.is_empty() {
            self.target.lookup = Some(self.target.resolver.refresh(&self.target.authority).lookup);
            self.untried.extend(&self.target.addresses);
        }

        let address = self.untried.pop_front();
        let delay = if self.untried.is_empty() { REDIAL_INTERVAL } else { ATTEMPT_DELAY };
        self.next_attempt = Instant::now() + delay;
        address
    }

    /// Records a failed attempt. The next address of this round is due at once.
    fn record_failure(&mut self, address: SocketAddr) {
        self.failed.insert(address);
        if !self.untried.is_empty() {
            self.next_attempt = Instant::now();
        }
    }

    /// Takes the addresses of a DNS lookup, or `None` if it failed. A new address starts a round at once.
    fn finish_lookup(&mut self, fresh: Option<Vec<SocketAddr>>) {
        self.target.lookup = None;
        self.is_stale = false;

        let Some(fresh) = fresh else { return };
        if fresh.iter().any(|address| !self.target.addresses.contains(address)) {
            self.untried = fresh.clone().into();
            self.next_attempt = Instant::now();
        }
        self.target.addresses = fresh;
    }
}
