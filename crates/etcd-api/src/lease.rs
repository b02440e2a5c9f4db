//! The Lease service. TTLs are whole seconds, and ids are signed: both APIs use the same 64 bits.

use std::time::Duration;

use futures_util::stream::{self, StreamExt, TryStreamExt};
use lograft_api::call::{Call, Messages};
use lograft_api::method::Output as _;
use lograft_proto::etcd::etcdserverpb as pb;
use lograft_service::{KeptAlive, Reply};
use lograft_types::LeaseId;
use tokio::sync::oneshot;
use tokio::time::timeout;
use tonic::Code;

use crate::error::Failure;
use crate::header;
use crate::output::Output;

/// Shorter TTLs are raised to this one, as in etcd with its default election timeout.
const MIN_TTL_S: i64 = 2;

/// How long the refusal of a keep-alive stream waits for the first request. If etcd's Go client finds the stream closed
/// when it sends, it reports EOF instead of the status. Meanwhile, the stream counts against its caller's limits.
const FIRST_REQUEST_WAIT: Duration = Duration::from_millis(250);

/// Converts a lease id; `None` for 0, which no lease has.
pub(crate) fn lease_id(id: i64) -> Option<LeaseId> {
    (id != 0).then(|| LeaseId::new(id.cast_unsigned()))
}

pub(crate) async fn grant(
    call: Call,
    request: pb::LeaseGrantRequest,
) -> Result<pb::LeaseGrantResponse, Failure> {
    let ttl = request.ttl.max(MIN_TTL_S);
    let ttl_ms = ttl.cast_unsigned().saturating_mul(1000);
    if ttl_ms > call.limits().max_lease_ttl_ms {
        return Err(Failure::Protocol(Code::OutOfRange, "etcdserver: too large lease TTL"));
    }
    let granted = call.service().grant(&call.context, lease_id(request.id), ttl_ms, String::new()).await;
    let Reply { header: at, value: id } = granted.map_err(Failure::for_write)?;
    Ok(pb::LeaseGrantResponse { header: header(at), id: id.get().cast_signed(), ttl, error: String::new() })
}

pub(crate) async fn revoke(
    call: Call,
    request: pb::LeaseRevokeRequest,
) -> Result<pb::LeaseRevokeResponse, Failure> {
    let lease = lease_id(request.id).ok_or(Failure::LEASE_NOT_FOUND)?;
    let reply = call.service().revoke(&call.context, lease).await.map_err(Failure::for_write)?;
    Ok(pb::LeaseRevokeResponse { header: header(reply.header) })
}

pub(crate) async fn keep_alive(
    call: Call,
    requests: Messages<pb::LeaseKeepAliveRequest>,
) -> Result<Output, Failure> {
    let mut leases = requests.map_ok(|request| LeaseId::new(request.id.cast_unsigned())).boxed();
    // The service gets the requests only once it has accepted the stream, because a refusal still needs them.
    let (hand_over, handed_over) = oneshot::channel::<Messages<LeaseId>>();
    let accepted = stream::once(handed_over).flat_map(stream::iter).flatten().boxed();
    let renewals = match call.service().keep_alive_stream(&call.context, accepted).await {
        Ok(renewals) => renewals,
        Err(error) => {
            let _ = timeout(FIRST_REQUEST_WAIT, leases.next()).await;
            return Err(Failure::for_stream(error));
        }
    };
    let _ = hand_over.send(leases);
    Ok(Output::stream(renewals.map_ok(kept_alive).map_err(Failure::for_stream).boxed()))
}

fn kept_alive(reply: Reply<KeptAlive>) -> pb::LeaseKeepAliveResponse {
    let KeptAlive { lease, ttl_ms } = reply.value;
    pb::LeaseKeepAliveResponse {
        header: header(reply.header),
        id: lease.get().cast_signed(),
        ttl: ttl_s(ttl_ms),
    }
}

/// Converts a granted TTL. Lograft's own API grants leases of less than a second, which must not look expired.
fn ttl_s(ttl_ms: u64) -> i64 {
    (ttl_ms / 1000).max(ttl_ms.min(1)).cast_signed()
}

pub(crate) async fn time_to_live(
    call: Call,
    request: pb::LeaseTimeToLiveRequest,
) -> Result<pb::LeaseTimeToLiveResponse, Failure> {
    let pb::LeaseTimeToLiveRequest { id, keys } = request;
    let Reply { header: at, value } =
        call.service().inspect_lease(&call.context, LeaseId::new(id.cast_unsigned()), keys).await?;
    let unknown = pb::LeaseTimeToLiveResponse { header: header(at), id, ttl: -1, ..Default::default() };
    let Some((time, keys)) = value else { return Ok(unknown) };
    let ttl = (time.left_ms / 1000).cast_signed();
    let granted_ttl = ttl_s(time.ttl_ms);
    Ok(pb::LeaseTimeToLiveResponse { ttl, granted_ttl, keys, ..unknown })
}

pub(crate) async fn leases(
    call: Call,
    _: pb::LeaseLeasesRequest,
) -> Result<pb::LeaseLeasesResponse, Failure> {
    let Reply { header: at, value: ids } = call.service().lease_ids(&call.context).await?;
    let leases = ids.into_iter().map(|id| pb::LeaseStatus { id: id.get().cast_signed() }).collect();
    Ok(pb::LeaseLeasesResponse { header: header(at), leases })
}
