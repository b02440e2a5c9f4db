//! The guards of a port's resources, which all of its sockets and connections share.

use std::sync::Arc;

use lograft_admission::connections::ConnectionSlots;
use lograft_admission::connections::memory::ConnectionMemory;
use lograft_admission::connections::overflow::Overflow;
use lograft_admission::free_memory::FreeMemory;
use lograft_runtime::rate_limited_log::RateLimitedLog;
use lograft_telemetry::metrics::Metrics;

use super::handshakes::Handshakes;
use super::usage::PortUsage;
use super::{Audience, Routes};

#[derive(Clone)]
pub(super) struct Guards {
    pub(super) slots: Arc<ConnectionSlots>,
    pub(super) overflow: Arc<Overflow>,
    pub(super) memory: ConnectionMemory,
    pub(super) handshakes: Arc<Handshakes>,
    pub(super) usage: Arc<PortUsage>,
    /// Counts and logs the times that a connection was throttled for too many rejected requests or HTTP/2 frames.
    pub(super) throttled: Arc<RateLimitedLog>,
}

impl Guards {
    pub(super) fn new(audience: Audience, routes: &Routes, connections: usize) -> Self {
        let usage = match routes {
            Routes::Api(front_end) => {
                let sizes = front_end.admission().buffer_sizes();
                PortUsage {
                    max_read_bytes: sizes.read_bytes as u64,
                    throttle_ceiling_bytes: sizes.throttle_ceiling_bytes,
                    free_memory: (audience == Audience::Clients)
                        .then(|| Arc::clone(front_end.admission().free_memory())),
                    ..PortUsage::new(sizes.throttled_connections)
                }
            }
            Routes::Router(_) | Routes::Starting(_) => PortUsage::default(),
        };
        let memory = match routes {
            Routes::Api(front_end) => ConnectionMemory::new(front_end.admission().free_memory()),
            Routes::Router(_) | Routes::Starting(_) => ConnectionMemory::unmeasured(FreeMemory::ANY_BYTES),
        };
        Self {
            slots: Arc::new(ConnectionSlots::new(audience.as_str(), connections)),
            overflow: Arc::default(),
            memory,
            handshakes: Arc::new(Handshakes::new(audience.as_str())),
            usage: Arc::new(usage),
            throttled: Arc::default(),
        }
    }

    pub(super) fn register(&self, metrics: &Arc<Metrics>) {
        let slots = Arc::clone(&self.slots);
        let throttled = Arc::clone(&self.throttled);
        let handshakes = Arc::clone(&self.handshakes);
        metrics.add_source(move |scrape| {
            scrape.gauge("lograft_client_connections", "Open client connections.", slots.taken() as u64);
            let help = "Client connections rejected at the connection limit.";
            scrape.counter("lograft_refused_connections_total", help, slots.refused());
            let help =
                "Times a client connection was throttled for too many rejected requests or HTTP/2 frames.";
            scrape.counter("lograft_throttled_connections_total", help, throttled.total());
            let help = "Failed TLS handshakes on the client port.";
            scrape.counter("lograft_tls_failures_total", help, handshakes.failures());
        });
    }
}
