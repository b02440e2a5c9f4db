//! How the methods count against rate limits, and the delay of a refused call.

use axum::body::Body;
use lograft_service::{DelayedRefusal, Error, Metering, Reservation};
use tokio::time::{sleep_until, timeout_at};

use crate::call::Audience;
use crate::http::body::drain;

/// The methods that do not simply count as one request, by their gRPC path or HTTP operation id.
const SPECIAL: &[(Metering, &[&str])] = &[
    // A limit must not cost a client its leases.
    (Metering::Exempt, &["/lograft.v1.Lease/KeepAlive", "/etcdserverpb.Lease/LeaseKeepAlive", "renewLease"]),
    // The operations and watches on these streams count instead.
    (Metering::Exempt, &["/lograft.v1.Kv/Pipeline", "/etcdserverpb.Watch/Watch"]),
    // An operator must be able to see and lift a limit, even their own.
    (Metering::ExemptForOperators, &["/lograft.v1.Auth/Show", "getAuth"]),
    (Metering::ExemptForOperators, &["/lograft.v1.Auth/Change", "changeAuth"]),
    (Metering::ExemptForOperators, &["/lograft.v1.Cluster/Top", "getTop"]),
    (Metering::ExemptForOperators, &["/lograft.v1.Cluster/Samples", "getSamples"]),
    (Metering::Exempt, &["/lograft.v1.Auth/WhoAmI", "whoAmI"]),
    (Metering::Exempt, &["/etcdserverpb.Maintenance/Status", "getCluster"]),
    (Metering::Release, &["/lograft.v1.Lease/Revoke", "/etcdserverpb.Lease/LeaseRevoke", "revokeLease"]),
    (Metering::Release, &["/v3lockpb.Lock/Unlock", "/v3electionpb.Election/Resign"]),
    (Metering::Release, &["/lograft.v1.Auth/Logout", "logout"]),
    (Metering::Write, &["/lograft.v1.Kv/Set", "/etcdserverpb.KV/Put", "set"]),
    (Metering::Write, &["/lograft.v1.Kv/Txn", "/etcdserverpb.KV/Txn", "txn"]),
    (Metering::MultiWrite, &["/v3electionpb.Election/Campaign", "/v3electionpb.Election/Proclaim"]),
    (Metering::MultiWrite, &["/v3lockpb.Lock/Lock", "/lograft.v1.History/Undo", "undo"]),
];

/// Returns how a method counts. `name` is `None` for an unknown one.
pub(crate) fn metering(name: Option<&'static str>, audience: Audience) -> Metering {
    let Some(name) = name else { return Metering::Request };
    match audience {
        // Status, metrics, probes, logins and the console's files.
        Audience::Observers | Audience::Probes | Audience::Public => Metering::Exempt,
        Audience::Users => {
            let special = SPECIAL.iter().find(|(_, names)| names.contains(&name));
            special.map_or(Metering::Request, |(metering, _)| *metering)
        }
    }
}

/// Waits until a refusal is due, and discards up to `max_bytes` of the body meanwhile. Unread bodies would use up the
/// connection's flow-control window, and so stall its keep-alives.
pub(crate) async fn delay(
    refusal: DelayedRefusal,
    body: Body,
    max_bytes: usize,
) -> (Error, Option<Reservation>) {
    // The port throttles a connection whose responses have no reservation.
    if refusal.reservation.is_none() {
        return (refusal.error, None);
    }
    let discard = drain(body.into_data_stream(), max_bytes);
    if timeout_at(refusal.send_at, discard).await.is_ok() {
        sleep_until(refusal.send_at).await;
    }
    (refusal.error, refusal.reservation)
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::{http, methods};

    #[test]
    fn every_method_with_special_metering_exists() {
        for &name in SPECIAL.iter().flat_map(|(_, names)| *names) {
            assert!(methods::find(name).is_some() || http::has_operation(name), "{name}");
        }
    }

    #[test]
    fn a_method_counts_unless_it_is_listed_or_not_for_users() {
        assert_eq!(metering(None, Audience::Public), Metering::Request);
        for audience in [Audience::Observers, Audience::Probes, Audience::Public] {
            assert_eq!(metering(Some("unlisted"), audience), Metering::Exempt);
        }
        for (expected, names) in [
            (Metering::Request, "unlisted"),
            (Metering::ExemptForOperators, "getAuth changeAuth getTop getSamples"),
            (Metering::Release, "revokeLease logout /v3lockpb.Lock/Unlock"),
            (Metering::Write, "set txn /lograft.v1.Kv/Txn /etcdserverpb.KV/Txn"),
            (Metering::MultiWrite, "undo /v3electionpb.Election/Proclaim"),
        ] {
            for name in names.split(' ') {
                assert_eq!(metering(Some(name), Audience::Users), expected, "{name}");
            }
        }
    }

    #[tokio::test(start_paused = true)]
    async fn a_refusal_that_holds_no_memory_is_not_delayed() {
        let send_at = tokio::time::Instant::now() + std::time::Duration::from_secs(1);
        let refusal = DelayedRefusal { error: Error::invalid("refused"), send_at, reservation: None };
        assert!(delay(refusal, Body::empty(), 0).await.1.is_none());
        assert!(tokio::time::Instant::now() < send_at);
    }
}
