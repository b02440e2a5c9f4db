//! A front end for a scripted node, for tests and fuzzing.

#[cfg(any(test, feature = "testing"))]
#[doc(hidden)]
pub mod client;

use std::future::ready;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use lograft_actor::NodeHandle;
use lograft_actor::snapshot_files::SnapshotFiles;
use lograft_actor::testing::CLUSTER;
use lograft_node::space::budget::Budget;
use lograft_node::space::buffer_sizes::BufferSizes;
use lograft_node::{Encoded, Header, MemberStatus};
use lograft_proto::v1;
use lograft_service::{
    ApiSettings, Environment, Error, MethodPolicy, PortStatus, RequestHead, Service, ServiceConfig,
};

use crate::call::Call;
use crate::grpc::{client_port_services, reflection};
use crate::{FrontEnd, PeerStatus, Session};

/// The version that a scripted node reports.
pub const VERSION: &str = "1.2.3";

/// A node without ports, warnings or reachable peers.
#[derive(Debug)]
pub struct Isolated;

impl Environment for Isolated {
    fn ports(&self) -> Vec<PortStatus> {
        Vec::new()
    }

    fn warnings(&self) -> Vec<String> {
        Vec::new()
    }

    fn probe(
        &self,
        _: Header,
        _: MemberStatus,
    ) -> BoxFuture<'static, Result<Vec<lograft_node::WriteBlocker>, String>> {
        ready(Err("unreachable".to_owned())).boxed()
    }
}

impl PeerStatus for Isolated {
    fn status(&self, _: Header, _: MemberStatus) -> BoxFuture<'static, Result<v1::StatusResponse, String>> {
        ready(Err("unreachable".to_owned())).boxed()
    }

    fn traffic(&self, _: Header, _: MemberStatus) -> BoxFuture<'static, Result<v1::TopResponse, String>> {
        ready(Err("unreachable".to_owned())).boxed()
    }

    fn samples(
        &self,
        _: Header,
        _: MemberStatus,
        _: u64,
    ) -> BoxFuture<'static, Result<v1::NodeSamples, String>> {
        ready(Err("unreachable".to_owned())).boxed()
    }
}

/// The configuration of a service without a data directory or an audit log.
pub fn config(handle: NodeHandle) -> ServiceConfig {
    ServiceConfig {
        ancestors: Vec::new(),
        buffer_sizes: BufferSizes::new(Budget::default(), handle.limits()),
        handle,
        files: SnapshotFiles::new(Path::new("no such directory"), CLUSTER),
        audit_log: None,
        environment: Box::new(Isolated),
        version: VERSION,
        tuning: lograft_node::Tuning::default(),
        etcd_version: "3.5.30".to_owned(),
        etcd_snapshot_encoder: |_| Encoded { size_bytes: 0, chunks: Box::new(std::iter::empty()) },
        requires_auth: false,
        settings: ApiSettings::default(),
    }
}

/// The front end of a service with this configuration.
pub fn front_end(config: ServiceConfig) -> Arc<FrontEnd> {
    let service = Service::new(config);
    let standard_services = client_port_services(service.clone(), &[], reflection::for_clients(&[], &[]));
    FrontEnd::new(service, Arc::new(Isolated), standard_services)
}

/// Admits a request that has no wire format.
pub(crate) async fn call(
    session: &Session,
    authorization: Option<&str>,
    timeout: Option<Duration>,
    is_stream: bool,
) -> Result<Call, Error> {
    let head = RequestHead {
        policy: MethodPolicy { is_public: false, is_stream, is_probe: false },
        line: ("POST", "/test"),
        authorization: authorization.map(str::as_bytes),
        size_bytes: 0,
        timeout,
        requires_leader: false,
        trace: None,
    };
    let context = session.front_end.service.admit(&session.connection, head).await?;
    Ok(Call { front_end: Arc::clone(&session.front_end), context })
}
