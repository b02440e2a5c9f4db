//! `grpc.health.v1`: whether a node is serving.
//!
//! A client service is SERVING while the node knows a leader and is not joining, stopping or lagging.
//!
//! The peer service is SERVING while the node's actor responds: peers need it most
//! when there is no leader. The empty service name stands for the port's main service (Kv or Raft), so a load
//! balancer's default check reports on the service that it routes to.
//!
//! Each check queries the node; nothing runs in the background. Health watches poll every [`WATCH_INTERVAL`] and share
//! one status query.

use std::time::Duration;

use futures_util::stream::{self, BoxStream, StreamExt};
use lograft_service::{Error, Reason, quote};
use tokio::time::{Instant, sleep};
use tonic::codec::CompressionEncoding::Gzip;
use tonic::{Request, Response, Status};
use tonic_health::pb::health_check_response::ServingStatus;
use tonic_health::pb::health_server::{Health, HealthServer};
use tonic_health::pb::{HealthCheckRequest, HealthCheckResponse};

use lograft_actor::NodeHandle;
use lograft_actor::single_flight::SingleFlight;

/// The polling interval of a health watch, and the maximum age of the status that it uses.
const WATCH_INTERVAL: Duration = Duration::from_millis(250);

/// A service name, and whether the service needs a leader to be SERVING.
#[derive(Clone, Copy, Debug)]
struct ServiceHealth {
    name: &'static str,
    needs_leader: bool,
}

/// The health of the services of one port.
#[derive(Clone, Debug)]
pub(super) struct HealthService {
    handle: NodeHandle,
    services: &'static [ServiceHealth],
    last: SingleFlight<State>,
}

/// Whether the node is running and knows a leader.
#[derive(Clone, Copy, Debug)]
enum State {
    Led,
    Leaderless,
    Joining,
    Stopped,
}

impl HealthService {
    /// Creates the health service for the client port.
    pub(super) fn for_clients(handle: NodeHandle) -> Self {
        const SERVICES: &[ServiceHealth] = &[
            ServiceHealth { name: "", needs_leader: true },
            ServiceHealth { name: "lograft.v1.Kv", needs_leader: true },
            ServiceHealth { name: "lograft.v1.History", needs_leader: true },
            ServiceHealth { name: "lograft.v1.Lease", needs_leader: true },
            ServiceHealth { name: "lograft.v1.Auth", needs_leader: true },
            ServiceHealth { name: "lograft.v1.Cluster", needs_leader: false },
            ServiceHealth { name: "etcdserverpb.KV", needs_leader: true },
            ServiceHealth { name: "etcdserverpb.Watch", needs_leader: true },
            ServiceHealth { name: "etcdserverpb.Lease", needs_leader: true },
            ServiceHealth { name: "etcdserverpb.Auth", needs_leader: true },
            ServiceHealth { name: "etcdserverpb.Cluster", needs_leader: false },
            ServiceHealth { name: "etcdserverpb.Maintenance", needs_leader: false },
            ServiceHealth { name: "v3lockpb.Lock", needs_leader: true },
            ServiceHealth { name: "v3electionpb.Election", needs_leader: true },
        ];
        Self { handle, services: SERVICES, last: SingleFlight::default() }
    }

    /// Creates the health service for the peer port.
    pub(super) fn for_peers(handle: NodeHandle) -> Self {
        const SERVICES: &[ServiceHealth] = &[
            ServiceHealth { name: "", needs_leader: false },
            ServiceHealth { name: "lograft.v1.Raft", needs_leader: false },
        ];
        Self { handle, services: SERVICES, last: SingleFlight::default() }
    }

    pub(super) fn into_server(self) -> HealthServer<Self> {
        HealthServer::new(self)
            .max_decoding_message_size(super::transport::MAX_NAME_REQUEST_BYTES)
            .accept_compressed(Gzip)
    }

    fn find(&self, name: &str) -> Option<ServiceHealth> {
        self.services.iter().find(|watched| watched.name == name).copied()
    }
}

async fn state(handle: NodeHandle) -> State {
    match handle.status().await {
        Ok(status) if status.is_joining => State::Joining,
        Ok(status) if status.leader.is_some() => State::Led,
        Ok(_) => State::Leaderless,
        Err(_) => State::Stopped,
    }
}

impl ServiceHealth {
    fn serving_status(self, handle: &NodeHandle, state: State) -> ServingStatus {
        match state {
            _ if self.needs_leader && (handle.is_leaving() || handle.feed().is_lagging()) => {
                ServingStatus::NotServing
            }
            State::Led => ServingStatus::Serving,
            State::Leaderless | State::Joining if !self.needs_leader => ServingStatus::Serving,
            State::Leaderless | State::Joining | State::Stopped => ServingStatus::NotServing,
        }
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
        let status = watched.serving_status(&self.handle, state(self.handle.clone()).await);
        Ok(Response::new(HealthCheckResponse { status: status.into() }))
    }

    async fn watch(
        &self,
        request: Request<HealthCheckRequest>,
    ) -> Result<Response<Self::WatchStream>, Status> {
        let watched = self.find(&request.into_inner().service);
        let handle = self.handle.clone();
        let last = self.last.clone();
        let start = (handle, last, None);
        let changes = stream::unfold(start, move |(handle, last, last_sent)| async move {
            loop {
                let now = match watched {
                    Some(watched) => {
                        let since = Instant::now() - WATCH_INTERVAL;
                        watched.serving_status(&handle, last.since(since, state(handle.clone())).await)
                    }
                    None => ServingStatus::ServiceUnknown,
                };
                if last_sent != Some(now) {
                    let response = HealthCheckResponse { status: now.into() };
                    return Some((Ok(response), (handle, last, Some(now))));
                }
                sleep(WATCH_INTERVAL).await;
            }
        });
        Ok(Response::new(changes.boxed()))
    }
}
