//! Charges the connections of a port to the node's [free memory](lograft_admission::free_memory).

use std::net::IpAddr;
use std::pin::pin;
use std::sync::Arc;

use futures_util::future::{BoxFuture, select};
use lograft_admission::free_memory::{FreeMemory, LASTING_FLOOR_BYTES, Tenure};
use lograft_admission::tenants::{Pool, PoolPermit, Tenant};
use lograft_node::config::limits::KIB;

/// The task and the buffers of a connection. Measurements show if it takes more.
const PLAINTEXT_BYTES: usize = 32 * KIB;

/// The memory of a connection with the state and the buffers of TLS.
const TLS_BYTES: usize = 56 * KIB;

/// The memory for the connections of one port.
#[derive(Clone)]
pub(super) struct ConnectionMemory {
    free: Arc<FreeMemory>,
    pool: Arc<Pool>,
}

/// The memory of one connection.
pub(super) struct Charge {
    free: Arc<FreeMemory>,
    permit: PoolPermit,
}

impl ConnectionMemory {
    pub(super) fn new(free: &Arc<FreeMemory>) -> Self {
        let pool = free.pool(Tenure::Lasting, FreeMemory::ANY_BYTES, LASTING_FLOOR_BYTES);
        Self { free: Arc::clone(free), pool }
    }

    /// Allows each address `max_bytes`, and never sheds a connection.
    pub(super) fn unmeasured(max_bytes: usize) -> Self {
        Self { free: Arc::default(), pool: Pool::new(max_bytes) }
    }

    /// Returns `None` if there is no memory for another connection from that address.
    pub(super) fn charge(&self, from: IpAddr, is_tls: bool) -> Option<Charge> {
        let bytes = if is_tls { TLS_BYTES } else { PLAINTEXT_BYTES };
        let permit = self.pool.take(Tenant::from_address(from), bytes)?;
        Some(Charge { free: Arc::clone(&self.free), permit })
    }
}

impl Charge {
    /// Runs a connection until it ends, or the node sheds it.
    pub(super) async fn hold_during(self, served: BoxFuture<'static, ()>) {
        let shed = pin!(self.free.sheddable(self.permit.tenant()).shed());
        select(shed, served).await;
    }
}
