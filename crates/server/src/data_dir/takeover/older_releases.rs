//! What older releases of etcd allowed their clients, and Lograft refuses.
//!
//! A directory shows neither etcd's patch version nor what the clients call, so none of this stops a takeover.

use lograft_etcd_files::member::ClientFacts;
use lograft_service::quote;

/// CVE-2026-33413.
const LOGIN: &str = "etcd before 3.4.42, 3.5.28 and 3.6.9 served calls such as MemberList, Status, Alarm, Compact, \
                     LeaseGrant and LeaseKeepAlive without a login, and Lograft does not: give credentials \
                     to every client, also to monitoring and to scripts that run `etcdctl member list`";
/// CVE-2026-33413, CVE-2026-33343 and CVE-2026-44283.
const PERMISSIONS: &str = "etcd before 3.4.44, 3.5.30 and 3.6.11 skipped permission checks that Lograft makes, in \
                           nested transactions, for prev_kv, for the keys of a lease, and for Compact and \
                           other maintenance: grant users what `lograft help etcd-compatibility` lists";
const TLS: &str = "releases of etcd up to 3.4 accepted certificates with SHA-1 signatures or with the host only in \
                   the common name, and cipher suites with CBC or RSA key exchange, and Lograft does not: \
                   replace such certificates and clients";
const HTTP_PATHS: &str = "etcd up to 3.3 served /v3alpha, and the v2 API even without --enable-v2, and Lograft \
                          serves neither: move clients to /v3, and set ETCDCTL_API=3 for etcdctl 3.3";

/// Returns the warnings that can apply to a member's clients.
pub(super) fn warnings(facts: &ClientFacts, uses_tls: bool) -> Vec<String> {
    let mut warnings = Vec::new();
    if facts.auth_enabled && facts.minor_version.is_none_or(|minor| minor <= 6) {
        warnings.extend([LOGIN, PERMISSIONS].map(str::to_owned));
        if let Some(prefix) = &facts.patroni_prefix {
            warnings.push(format!(
                "Patroni has keys under {}, and its older releases list the members without a login, so they \
                 would leave PostgreSQL read-only: make sure that Patroni is 4.1.1 or later",
                quote(prefix)
            ));
        }
    }
    if uses_tls && facts.minor_version.is_some_and(|minor| minor <= 4) {
        warnings.push(TLS.to_owned());
    }
    if facts.minor_version.is_some_and(|minor| minor <= 3) {
        warnings.push(HTTP_PATHS.to_owned());
    }
    warnings
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_what_can_apply_is_reported() {
        for (minor_version, auth_enabled, uses_tls, expected) in [
            (Some(3), false, false, vec![HTTP_PATHS]),
            (Some(4), false, false, vec![]),
            (Some(4), false, true, vec![TLS]),
            (Some(5), false, true, vec![]),
            (Some(6), true, false, vec![LOGIN, PERMISSIONS]),
            (Some(7), true, true, vec![]),
            (None, true, true, vec![LOGIN, PERMISSIONS]),
        ] {
            let facts = ClientFacts { minor_version, auth_enabled, patroni_prefix: None };
            assert_eq!(warnings(&facts, uses_tls), expected, "{facts:?}");
        }
    }

    #[test]
    fn patroni_is_named_only_if_auth_is_enabled() {
        for auth_enabled in [false, true] {
            let facts =
                ClientFacts { minor_version: Some(4), auth_enabled, patroni_prefix: Some(b"/db".to_vec()) };
            assert_eq!(warnings(&facts, false).concat().contains("Patroni"), auth_enabled);
        }
    }
}
