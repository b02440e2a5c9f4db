//! Name resolution that survives a slow or failing name server.
//!
//! Every dial resolves its host name again, so DNS changes take effect. If the lookup fails or is slow, the dial uses
//! the addresses from the last successful lookup. A lookup keeps running after the dial that started it has timed out,
//! so the caller's next attempt can use the result.

use std::collections::BTreeMap;
use std::future::ready;
use std::io::{self, ErrorKind};
use std::net::{SocketAddr, ToSocketAddrs};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, Shared};
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};

use super::dial::Target;
use super::simulated;

/// How long a dial waits for a DNS lookup when no addresses are cached for the name.
///
/// 30 s: a dead name server costs 5 s for each search domain, and a Kubernetes pod has up to five search domains.
const DNS_TIMEOUT: Duration = Duration::from_secs(30);

/// How long a dial waits for a DNS lookup before it falls back to the cached addresses.
const STALE_FALLBACK_DELAY: Duration = Duration::from_millis(250);

/// How many host names a resolver caches. Each name has at most one lookup in flight, so this also bounds the number of
/// lookup threads.
const MAX_NAMES: usize = 128;

/// A lookup that any number of dials can wait for. It yields at least one address, or an error message.
pub(super) type Lookup = Shared<BoxFuture<'static, Result<Vec<SocketAddr>, String>>>;

/// Resolves `HOST:PORT` and caches the last good addresses. Clones share the cache.
#[derive(Clone, Debug, Default)]
pub struct Resolver(Arc<Mutex<BTreeMap<String, Name>>>);

#[derive(Clone, Debug)]
pub(super) struct Name {
    /// The result of the last successful lookup before `lookup`; empty if there was none.
    pub(super) addresses: Vec<SocketAddr>,
    pub(super) lookup: Lookup,
    started: Instant,
}

impl Name {
    fn result(&self) -> Option<Result<Vec<SocketAddr>, String>> {
        self.lookup.clone().now_or_never()
    }
}

impl Resolver {
    /// Finds the addresses of `HOST:PORT`.
    ///
    /// # Errors
    /// Fails if the lookup fails or times out and no earlier lookup of the name has succeeded.
    pub async fn resolve(&self, authority: &str) -> io::Result<Target> {
        let Name { addresses, lookup, started } = self.refresh(authority);
        let deadline =
            if addresses.is_empty() { Instant::now() + DNS_TIMEOUT } else { started + STALE_FALLBACK_DELAY };
        let failed = |kind, why| io::Error::new(kind, format!("cannot resolve {authority}: {why}"));
        let (addresses, lookup) = match timeout_at(deadline, lookup.clone()).await {
            Ok(Ok(fresh)) => (fresh, None),
            Ok(Err(why)) if addresses.is_empty() => return Err(failed(ErrorKind::NotFound, why)),
            Err(_) if addresses.is_empty() => {
                return Err(failed(ErrorKind::TimedOut, format!("no DNS response within {DNS_TIMEOUT:?}")));
            }
            Ok(Err(_)) => (addresses, None),
            Err(_) => (addresses, Some(lookup)),
        };
        Ok(Target { resolver: self.clone(), authority: authority.to_owned(), addresses, lookup })
    }

    /// Finds the addresses of `HOST:PORT` for an access check. It never falls back to cached addresses, which may
    /// belong to another host by now. Returns none if the lookup fails or times out.
    pub async fn current_addresses(&self, authority: &str) -> Vec<SocketAddr> {
        let lookup = self.refresh(authority).lookup;
        match timeout_at(Instant::now() + DNS_TIMEOUT, lookup).await {
            Ok(Ok(addresses)) => addresses,
            Ok(Err(_)) | Err(_) => Vec::new(),
        }
    }

    /// Starts a DNS lookup of `authority` unless one is in flight. Returns the lookup and the cached addresses.
    pub(super) fn refresh(&self, authority: &str) -> Name {
        let started = Instant::now();
        let uncached =
            |result| Name { addresses: Vec::new(), lookup: ready(result).boxed().shared(), started };
        if let Ok(address) = authority.parse() {
            return Name { addresses: vec![address], ..uncached(Ok(vec![address])) };
        }
        let mut names = self.0.lock().unwrap_or_else(PoisonError::into_inner);
        let addresses = match names.get(authority) {
            Some(name) => match name.result() {
                None => return name.clone(),
                Some(result) => result.unwrap_or_else(|_| name.addresses.clone()),
            },
            None if names.len() < MAX_NAMES => Vec::new(),
            None => {
                let idle = names.iter().filter(|(_, name)| name.result().is_some());
                let Some(oldest) = idle.min_by_key(|(_, name)| name.started).map(|(key, _)| key.clone())
                else {
                    return uncached(Err(format!(
                        "too many DNS lookups in flight (the limit is {MAX_NAMES})"
                    )));
                };
                names.remove(&oldest);
                Vec::new()
            }
        };
        let name = Name { addresses, lookup: start_lookup(authority), started };
        names.insert(authority.to_owned(), name.clone());
        name
    }
}

fn start_lookup(authority: &str) -> Lookup {
    let found = simulated().map_or_else(|| system_lookup(authority), |network| network.lookup(authority));
    let checked = found.map(|found| match found {
        Ok(addresses) if addresses.is_empty() => Err("the name has no addresses".to_owned()),
        Ok(addresses) => Ok(interleave_families(addresses)),
        Err(error) => Err(error.to_string()),
    });
    // Opt out of tokio's cooperative scheduling: `Name::result` polls only once, and must see a finished lookup even if
    // the calling task has used up its budget.
    tokio::task::unconstrained(checked).boxed().shared()
}

/// Runs `getaddrinfo` on a detached thread. Tokio's blocking pool is not used, because the call cannot be cancelled: a
/// slow lookup would compete with disk reads and delay the shutdown of the runtime.
fn system_lookup(authority: &str) -> BoxFuture<'static, io::Result<Vec<SocketAddr>>> {
    let authority = authority.to_owned();
    let (sender, receiver) = oneshot::channel();
    let lookup = move || drop(sender.send(authority.to_socket_addrs().map(Iterator::collect)));
    let spawned = std::thread::Builder::new().name("lograft-dns".to_owned()).spawn(lookup).map(drop);
    async move {
        spawned?;
        receiver.await.map_err(io::Error::other)?
    }
    .boxed()
}

/// Alternates between IPv6 and IPv4, starting with the family that the system prefers (RFC 8305, section 4).
fn interleave_families(addresses: Vec<SocketAddr>) -> Vec<SocketAddr> {
    let prefers_ipv6 = addresses.first().is_some_and(SocketAddr::is_ipv6);
    let (preferred, others): (Vec<_>, Vec<_>) =
        addresses.into_iter().partition(|address| address.is_ipv6() == prefers_ipv6);
    let pairs = (0..preferred.len().max(others.len())).flat_map(|at| [preferred.get(at), others.get(at)]);
    pairs.flatten().copied().collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn only_a_dial_falls_back_to_cached_addresses() {
        // Without a port, a lookup fails before it asks a name server.
        const NAME: &str = "gone";
        let lookup = ready(Ok(vec![SocketAddr::from(([10, 0, 0, 1], 1))])).boxed().shared();
        let cached = Name { addresses: Vec::new(), lookup, started: Instant::now() };
        let resolver = Resolver::default();
        resolver.0.lock().unwrap().insert(NAME.to_owned(), cached);

        assert!(resolver.current_addresses(NAME).await.is_empty());
        assert!(resolver.resolve(NAME).await.is_ok());
    }
}
