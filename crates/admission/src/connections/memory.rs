//! Charges the connections of a port to the node's [free memory](crate::free_memory).

use std::net::IpAddr;
use std::pin::pin;
use std::sync::Arc;

use futures_util::future::{BoxFuture, select};
use lograft_node::config::limits::KIB;

use crate::free_memory::{FreeMemory, LASTING_FLOOR_BYTES, Tenure};
use crate::tenants::{Pool, PoolPermit, Tenant};

/// The task and the buffers of a connection. Measurements show if it takes more.
const PLAINTEXT_BYTES: usize = 32 * KIB;

/// The memory of a connection with the state and the buffers of TLS.
const TLS_BYTES: usize = 56 * KIB;

/// The memory for the connections of one port.
#[derive(Clone)]
pub struct ConnectionMemory {
    free: Arc<FreeMemory>,
    pool: Arc<Pool>,
}

/// The memory of one connection.
pub struct Charge {
    free: Arc<FreeMemory>,
    permit: PoolPermit,
}

impl ConnectionMemory {
    /// Charges connections to the free memory, which sheds them when it runs out.
    pub fn new(free: &Arc<FreeMemory>) -> Self {
        let pool = free.pool(Tenure::Lasting, FreeMemory::ANY_BYTES, LASTING_FLOOR_BYTES);
        Self { free: Arc::clone(free), pool }
    }

    /// Allows each address `max_bytes`, and never sheds a connection.
    pub fn unmeasured(max_bytes: usize) -> Self {
        Self { free: Arc::default(), pool: Pool::new(max_bytes) }
    }

    /// Returns `None` if there is no memory for another connection from that address.
    pub fn charge(&self, from: IpAddr, is_tls: bool) -> Option<Charge> {
        let bytes = if is_tls { TLS_BYTES } else { PLAINTEXT_BYTES };
        let permit = self.pool.take(Tenant::from_address(from), bytes)?;
        Some(Charge { free: Arc::clone(&self.free), permit })
    }
}

impl Charge {
    /// Runs a connection until it ends, or the node sheds it.
    pub async fn hold_during(self, served: BoxFuture<'static, ()>) {
        let shed = pin!(self.free.sheddable(self.permit.tenant()).shed());
        select(shed, served).await;
    }
}
