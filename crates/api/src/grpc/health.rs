//! `grpc.health.v1`: whether a node is serving.
//!
//! A service that needs a quorum is SERVING while the node is [ready](lograft_node::health::readiness).
//!
//! The others, such as the peer service, are SERVING while the node's actor responds: they are needed most when there is
//! no leader. The empty service name stands for the port's main service (Kv or Raft), so a load balancer's default check
//! reports on the service that it routes to.
//!
//! Each check queries the node; nothing runs in the background. Health watches poll every [`WATCH_INTERVAL`] and share
//! one query.

use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::{self, BoxStream, StreamExt};
use lograft_runtime::single_flight::SingleFlight;
use lograft_service::{Error, Reason, Service, quote};
use tokio::time::{Instant, sleep};
use tonic::codec::CompressionEncoding::Gzip;
use tonic::{Request, Response, Status};
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_server::{Health, HealthServer};
use tonic_health::pb::{HealthCheckRequest, HealthCheckResponse};

use crate::http::probes::READY_WITHIN;
use lograft_actor::NodeHandle;

/// The polling interval of a health watch, and the maximum age of the status that it uses.
const WATCH_INTERVAL: Duration = Duration::from_millis(250);

/// A service name, and whether the node must be ready for the service to be SERVING.
#[derive(Clone, Copy, Debug)]
pub struct ServiceHealth {
    /// The full name of the service.
    pub name: &'static str,
    /// Whether the node must be ready.
    pub needs_quorum: bool,
}

/// What a port asks about the node.
#[derive(Clone, Debug)]
enum Source {
    Clients(Service),
    /// No service of the peer port needs a quorum.
    Peers(NodeHandle),
}

/// The health of the services of one port.
#[derive(Clone, Debug)]
pub(super) struct HealthService {
    source: Source,
    services: Arc<[ServiceHealth]>,
    is_alive: SingleFlight<bool>,
    is_ready: SingleFlight<bool>,
}

impl HealthService {
    /// Creates the health service for the client port.
    pub(super) fn for_clients(service: Service, others: &[ServiceHealth]) -> Self {
        const SERVICES: &[ServiceHealth] = &[
            ServiceHealth { name: "", needs_quorum: true },
            ServiceHealth { name: "lograft.v1.Kv", needs_quorum: true },
            ServiceHealth { name: "lograft.v1.History", needs_quorum: true },
            ServiceHealth { name: "lograft.v1.Import", needs_quorum: true },
            ServiceHealth { name: "lograft.v1.Settings", needs_quorum: true },
            ServiceHealth { name: "lograft.v1.Lease", needs_quorum: true },
            ServiceHealth { name: "lograft.v1.Auth", needs_quorum: true },
            ServiceHealth { name: "lograft.v1.Cluster", needs_quorum: false },
        ];
        Self::new(Source::Clients(service), &[SERVICES, others].concat())
    }

    /// Creates the health service for the peer port.
    pub(super) fn for_peers(handle: NodeHandle) -> Self {
        const SERVICES: &[ServiceHealth] = &[
            ServiceHealth { name: "", needs_quorum: false },
            ServiceHealth { name: "lograft.v1.Raft", needs_quorum: false },
        ];
        Self::new(Source::Peers(handle), SERVICES)
    }

    fn new(source: Source, services: &[ServiceHealth]) -> Self {
        Self {
            source,
            services: services.into(),
            is_alive: SingleFlight::default(),
            is_ready: SingleFlight::default(),
        }
    }

    pub(super) fn into_server(self) -> HealthServer<Self> {
        HealthServer::new(self)
            .max_decoding_message_size(super::transport::MAX_NAME_REQUEST_BYTES)
            .accept_compressed(Gzip)
    }

    fn find(&self, name: &str) -> Option<ServiceHealth> {
        self.services.iter().find(|watched| watched.name == name).copied()
    }

    /// Returns the status of `watched`, from a query that began at most `max_age` ago.
    async fn status(&self, watched: ServiceHealth, max_age: Duration) -> ServingStatus {
        let now = Instant::now();
        let is_serving = match self.source.clone() {
            Source::Clients(service) if watched.needs_quorum => {
                let query = async move { service.readiness(now + READY_WITHIN).await.is_ok() };
                self.is_ready.since(now - max_age, query).await
            }
            Source::Clients(service) => {
                self.is_alive
                    .since(now - max_age, async move { service.handle().status().await.is_ok() })
                    .await
            }
            Source::Peers(handle) => {
                self.is_alive.since(now - max_age, async move { handle.status().await.is_ok() }).await
            }
        };
        if is_serving { ServingStatus::Serving } else { ServingStatus::NotServing }
    }
}

#[tonic::async_trait]
impl Health for HealthService {
    type WatchStream = BoxStream<'static, Result<HealthCheckResponse, Status>>;

    async fn check(
        &self,
        request: Request<HealthCheckRequest>,
    ) -> Result<Response<HealthCheckResponse>, Status> {
        let name = request.into_inner().service;
        let Some(watched) = self.find(&name) else {
            return Err(crate::error::status(&Error::new(
                Reason::NotFound,
                format!("no service {} on this port", quote(name)),
            )));
        };
        let status = self.status(watched, Duration::ZERO).await;
        Ok(Response::new(HealthCheckResponse { status: status.into() }))
    }

    async fn watch(
        &self,
        request: Request<HealthCheckRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let watched = self.find(&request.into_inner().service);
        let changes = stream::unfold((self.clone(), None), move |(health, last_sent)| async move {
            loop {
                let now = match watched {
                    Some(watched) => health.status(watched, WATCH_INTERVAL).await,
                    None => ServingStatus::ServiceUnknown,
                };
                if last_sent != Some(now) {
                    let response = HealthCheckResponse { status: now.into() };
                    return Some((Ok(response), (health, Some(now))));
                }
                sleep(WATCH_INTERVAL).await;
            }
        });
        Ok(Response::new(changes.boxed()))
    }
}
