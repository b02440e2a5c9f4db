//! A front end for a scripted node, for tests and fuzzing.

use std::future::ready;
use std::path::Path;
use std::sync::Arc;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use lograft_actor::NodeHandle;
use lograft_actor::snapshot_files::SnapshotFiles;
use lograft_actor::testing::CLUSTER;
use lograft_node::{Header, MemberStatus};
use lograft_proto::v1;
use lograft_service::{Environment, PortStatus, Service, ServiceConfig, Timing};

use crate::{FrontEnd, PeerStatus};

/// The version that a scripted node reports.
pub const VERSION: &str = "1.2.3";

/// A node without ports, warnings or reachable peers.
#[derive(Debug)]
struct Isolated;

impl Environment for Isolated {
    fn ports(&self) -> Vec<PortStatus> {
        Vec::new()
    }

    fn warnings(&self) -> Vec<String> {
        Vec::new()
    }

    fn probe(&self, _: Header, _: MemberStatus) -> BoxFuture<'static, Result<Vec<String>, String>> {
        ready(Err("unreachable".to_owned())).boxed()
    }
}

impl PeerStatus for Isolated {
    fn status(&self, _: Header, _: MemberStatus) -> BoxFuture<'static, Result<v1::StatusResponse, String>> {
        ready(Err("unreachable".to_owned())).boxed()
    }
}

/// The configuration of a service without a data directory or an audit log.
pub fn config(handle: NodeHandle) -> ServiceConfig {
    ServiceConfig {
        handle,
        files: SnapshotFiles::new(Path::new("no such directory"), CLUSTER),
        audit_log: None,
        environment: Box::new(Isolated),
        version: VERSION,
        timing: Timing::default(),
    }
}

/// The front end of a service with this configuration.
pub fn front_end(config: ServiceConfig) -> Arc<FrontEnd> {
    FrontEnd::new(Service::new(config), Arc::new(Isolated))
}
