//! Checks that a peer connects from a host in its certificate, so that a copy of its key is useless elsewhere.

use std::collections::BTreeSet;
use std::future::ready;
use std::net::IpAddr;
use std::sync::{Mutex, PoisonError};

use futures_util::stream::FuturesUnordered;
use futures_util::{FutureExt, StreamExt};
use lograft_net::Resolver;
use tokio::sync::{Semaphore, oneshot};

use super::Certificate;

/// Bounds the threads that wait for a slow name server.
static REVERSE_LOOKUPS: Semaphore = Semaphore::const_new(16);

/// Compares source addresses with certificates.
#[derive(Debug, Default)]
pub(super) struct SourceCheck {
    resolver: Resolver,
    /// The hosts of the members that this node has dialed. They are the candidates for a wildcard: a pod has a
    /// name for each of its services, and a reverse lookup returns only one of them.
    member_hosts: Mutex<BTreeSet<String>>,
}

impl SourceCheck {
    pub(super) fn add_member_host(&self, host: String) {
        self.member_hosts.lock().unwrap_or_else(PoisonError::into_inner).insert(host);
    }

    /// Accepts a certificate that lists no host at all, or `source`, or a name of `source`.
    pub(super) async fn check(&self, shown: &Certificate, source: IpAddr) -> Result<(), String> {
        let is_valid = shown.addresses.contains(&source)
            || if shown.dns_names.is_empty() {
                shown.addresses.is_empty()
            } else {
                self.has_name(shown, source).await
            };
        if is_valid {
            return Ok(());
        }
        Err(format!(
            "the certificate of {shown} is not valid for its source address {source}: add that address to it, \
             or set --peer-skip-client-san-verification"
        ))
    }

    /// Runs all lookups at once, so that a name without a response does not delay one that matches.
    async fn has_name(&self, shown: &Certificate, source: IpAddr) -> bool {
        let mut hosts = self.member_hosts.lock().unwrap_or_else(PoisonError::into_inner).clone();
        hosts.retain(|host| covers(shown, host));
        hosts.extend(shown.dns_names.iter().filter(|name| !name.starts_with("*.")).cloned());

        let lookups = FuturesUnordered::new();
        for host in hosts {
            lookups.push(self.resolves_to(host, source).boxed());
        }
        lookups.push(async move { host_name(source).await.is_some_and(|host| covers(shown, &host)) }.boxed());
        lookups.any(ready).await
    }

    async fn resolves_to(&self, host: String, source: IpAddr) -> bool {
        let authority = format!("{host}:0");
        let addresses = self.resolver.current_addresses(&authority).await;
        addresses.iter().any(|address| address.ip().to_canonical() == source)
    }
}

/// Whether one of the certificate's DNS names matches `host`. As in etcd, a wildcard matches any number of labels here.
fn covers(shown: &Certificate, host: &str) -> bool {
    let host = host.trim_end_matches('.');
    shown.dns_names.iter().any(|name| name == host || (name.starts_with("*.") && host.ends_with(&name[1..])))
}

/// Runs a reverse lookup on a detached thread, because it cannot be cancelled and must not delay a shutdown.
async fn host_name(address: IpAddr) -> Option<String> {
    let permit = REVERSE_LOOKUPS.acquire().await.ok()?;
    let (sender, receiver) = oneshot::channel();
    let lookup = move || {
        // The connection may have been decided meanwhile.
        let _ = sender.send(lograft_os::dns::host_name(address));
        drop(permit);
    };
    std::thread::Builder::new().name("lograft-dns".to_owned()).spawn(lookup).ok()?;
    receiver.await.ok()?
}

#[cfg(test)]
mod tests {
    use super::*;

    fn certificate(host: &str) -> Certificate {
        Certificate::read(rcgen::generate_simple_self_signed([host.to_owned()]).unwrap().cert.der()).unwrap()
    }

    #[test]
    fn a_name_covers_itself_and_a_wildcard_its_subdomains() {
        for (name, host, expected) in [
            ("etcd.svc", "etcd.svc.", true),
            ("etcd.svc", "a.etcd.svc", false),
            ("*.etcd.svc", "a.b.etcd.svc", true),
            ("*.etcd.svc", "etcd.svc", false),
            ("*.etcd.svc", "not-etcd.svc", false),
            ("*.etcd.svc", "a.etcd.svc.example", false),
        ] {
            assert_eq!(covers(&certificate(name), host), expected, "{name} for {host}");
        }
    }

    #[tokio::test]
    async fn a_host_counts_only_if_the_certificate_covers_it_and_it_has_the_source_address() {
        let check = SourceCheck::default();
        check.add_member_host("localhost".to_owned());
        assert!(!check.has_name(&certificate("*.invalid"), IpAddr::from([127, 0, 0, 1])).await);
        assert!(check.resolves_to("localhost".to_owned(), IpAddr::from([127, 0, 0, 1])).await);
        assert!(!check.resolves_to("localhost".to_owned(), IpAddr::from([10, 0, 0, 1])).await);
    }
}
