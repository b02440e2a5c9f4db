//! Connects to whichever address of a host name responds first (Happy Eyeballs, RFC 8305). Used for both peer and
//! client connections.
//!
//! An attempt includes the caller's handshake, because the kernel also accepts connections for a process that hangs.
//! While no address responds, the name is resolved again and new attempts start alongside the pending ones. A pending
//! attempt alone can take seconds to notice that a partition has healed, because the kernel retransmits a SYN with
//! exponential backoff.
//!
//! The tests are in `testing/dst/tests/dst/dial.rs`, because they need a simulated clock.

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
        let Self { resolver, authority, mut addresses, mut lookup } = self;
        // Do not give up on cached addresses while a DNS lookup is in flight: the lookup may return new ones.
        let mut is_stale = lookup.is_some();
        let mut untried = VecDeque::from(addresses.clone());
        let (mut connecting, mut handshakes) = (FuturesUnordered::new(), FuturesUnordered::new());
        let (mut connected, mut failed) = (BTreeSet::new(), BTreeSet::new());
        let (mut tcp_error, mut handshake_error) = (None, None);
        let mut next_attempt = Instant::now();
        let (deadline, mut has_expired) = (next_attempt + tcp_timeout, false);
        loop {
            let have_all_failed = !is_stale && addresses.iter().all(|address| failed.contains(address));
            if handshakes.is_empty() && (has_expired || have_all_failed) {
                let timed_out = || {
                    io::Error::new(
                        ErrorKind::TimedOut,
                        format!("no connection within {}", format_rounded(tcp_timeout)),
                    )
                };
                return Err(handshake_error.or(tcp_error).unwrap_or_else(timed_out));
            }
            // Compare the time directly, because even a timer that is already due takes up to a millisecond to fire.
            if !has_expired && next_attempt <= Instant::now() {
                if untried.is_empty() {
                    lookup = Some(resolver.refresh(&authority).lookup);
                    untried.extend(&addresses);
                }
                if let Some(address) = untried.pop_front().filter(|address| !connected.contains(address)) {
                    connecting.push(connect(address).map(move |result| (address, result)));
                }
                next_attempt =
                    Instant::now() + if untried.is_empty() { REDIAL_INTERVAL } else { ATTEMPT_DELAY };
            }
            let failed_address = tokio::select! {
                biased;
                Some((address, result)) = handshakes.next() => match result {
                    Ok(done) => return Ok(done),
                    Err(error) => {
                        connected.remove(&address);
                        handshake_error = Some(error);
                        address
                    }
                },
                Some((address, result)) = connecting.next(), if !has_expired => match result {
                    Ok(stream) => {
                        if connected.insert(address) {
                            handshakes.push(handshake(stream).map(move |result| (address, result)));
                        }
                        continue;
                    }
                    Err(error) => {
                        tcp_error = Some(error);
                        address
                    }
                },
                Some(result) = OptionFuture::from(lookup.clone()) => {
                    (lookup, is_stale) = (None, false);
                    if let Ok(fresh) = result {
                        if fresh.iter().any(|address| !addresses.contains(address)) {
                            (untried, next_attempt) = (fresh.clone().into(), Instant::now());
                        }
                        addresses = fresh;
                    }
                    continue;
                }
                () = sleep_until(next_attempt.min(deadline)), if !has_expired => {
                    has_expired = deadline <= Instant::now();
                    continue;
                }
            };
            failed.insert(failed_address);
            if !untried.is_empty() {
                next_attempt = Instant::now();
            }
        }
    }
}
