//! The service layer: request handling that all front ends share. It uses domain types and is independent of wire
//! formats.
//!
//! Every request takes the same steps:
//!
//! | Step | Performed by |
//! |---|---|
//! | authenticate, reserve | [`Service::admit`], which returns the [`RequestContext`] |
//! | count against rate limits | [`Service::check_rate`] |
//! | read and decode | the front end, which reports the bytes to [`Service::receive`] |
//! | authorize, execute | a method of [`Service`]; it also validates the request and reserves memory for the response |
//! | respond | the front end; the listener holds the [`Reservation`] until the last byte is written |
//!
//! Three parts with private state serve all methods: [`lograft_admission`] bounds memory and concurrency, `access`
//! decides what a principal may do, and [`audit`] records changes and denials.
//!
//! The operations are in `data`, `watch`, `coordination` and `cluster`. All writes pass through `write`, all
//! reads through `node_client::read`, and the items of all streams through `stream`.
//!
//! A failed write returns an [`Error`] whose [`WriteOutcome`] says whether it was certainly not applied.

#![forbid(unsafe_code)]

mod access;
pub mod audit;
mod cluster;
mod context;
mod coordination;
mod data;
mod error;
mod node_client;
mod offload;
mod schema;
mod stream;
mod telemetry;
#[cfg(test)]
mod tests;
pub mod validate;
mod watch;
mod write;

use std::sync::atomic::AtomicBool;
use std::sync::{Arc, Mutex, Weak};

use lograft_actor::NodeHandle;
use lograft_actor::snapshot_files::SnapshotFiles;
pub use lograft_admission::reservations::{Admission, Connection, Remote, Reservation, ResponsePermit};
use lograft_admission::tenants::Pool;
use lograft_kv::Store;
use lograft_node::Encoded;
use lograft_node::space::buffer_sizes::BufferSizes;
use lograft_node::{Header, Limits, Tuning};
use lograft_runtime::rate_limited_log::RateLimitedLog;
pub use lograft_storage::incidents::Incident;
pub use lograft_types::api_settings::ApiSettings;
pub use lograft_types::{MAX_QUOTED_BYTES, Reason, quote};
use tokio::sync::Semaphore;
use tokio::time::Instant;

pub use access::federation::changes::parse_issuer_keys;
pub use access::federation::keys::{KubernetesAccount, ProviderRequest, ProviderResponse};
pub use access::federation::sign_in::{AuthorizationCode, Provider, SIGN_IN_LIFETIME_S};
pub use access::login::TokenSharing;
pub use access::management::{AuthOverview, Caller};
pub use access::root_token::RootToken;
pub use cluster::maintenance::{NodeSummary, PairsHash};
pub use cluster::readiness::START_WAIT;
pub use cluster::scrub::{Pass, RewriteMeta};
pub use cluster::snapshots::{Backup, BackupOptions, MAX_BACKUPS};
pub use cluster::{Environment, Members, NodeStatus, PortStatus, Reachability, Survey};
pub use context::rate_limit::{DelayedRefusal, Metering};
pub use context::{MethodPolicy, RequestContext, RequestHead};
pub use coordination::election::Candidate;
pub use coordination::keep_alive::KeptAlive;
pub use coordination::key_ttl::{KeyTtl, ListedTtl};
pub use coordination::lease::{LeaseInfo, LeaseStatus, Listed};
pub use data::apply::{Apply, KeyChange};
pub use data::browse::{Largest, Lock, LockClient, Matches, Tree, TreeQuery};
pub use data::history::{Changes, ChangesPage, ChangesToken, Diff, DiffPage, ListedChange, Since};
pub use data::keys::{DeleteRange, RangeDeleted, WriteOptions};
pub use data::page::PageLimit;
pub use data::purge::Leftovers;
pub use data::range::{Measure, Read, Scan};
pub use data::undo::{Undo, UndoAction, UndoKey, UndoProgress};
pub use error::{Detail, Error, WriteOutcome};
pub use node_client::NodeClient;
pub use offload::offload;
pub use schema::describe::{Describe, DescribedKey, Description, Descriptions};
pub use telemetry::memory_usage::MemoryUsage;
pub use telemetry::monitor::{Event, MAX_SAMPLES, Recording, SAMPLE_INTERVAL_MS, Sample};
pub use telemetry::traffic::{Counts, Hit, Top};
pub use watch::large_revision::{Fragment, MeasureEvent};
pub use watch::set::{WatchCommand, WatchEvents, WatchRefusal, WatchUpdate};
pub use watch::single::{WatchBatch, WatchOptions, WatchStart};

use access::authorizer::Authorizer;
use access::federation;
use audit::{Audit, AuditLog};

/// The client-facing operations of one node. Cheap to clone.
#[derive(Clone)]
pub struct Service(Arc<Parts>);

/// Omits the parts, through which the whole store is reachable.
impl std::fmt::Debug for Service {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        formatter.debug_struct("Service").finish_non_exhaustive()
    }
}

struct Parts {
    node: Arc<NodeClient>,
    /// Until when requests wait for the node to catch up.
    start_deadline: Instant,
    /// See [`lograft_node::health::readiness::ends_start`].
    has_started: AtomicBool,
    /// Whether the node has ever been ready.
    was_ready: AtomicBool,
    authorizer: Authorizer,
    audit: Arc<Audit>,
    files: SnapshotFiles,
    environment: Box<dyn Environment>,
    backups: Arc<Semaphore>,
    undos: Arc<Pool>,
    counts: data::range::counts::RecentCounts,
    checks: schema::Checks,
    logins: access::login::Logins,
    sessions: access::session::Sessions,
    jwts: Mutex<federation::bearer::RememberedJwts>,
    fetches: federation::keys::Fetches,
    /// The slots for the codes of sign-ins that are being exchanged.
    exchanges: Arc<Pool>,
    failed_exchanges: RateLimitedLog,
    signature_checks: Arc<Pool>,
    external_watchers: Mutex<federation::watchers::ExternalWatchers>,
    /// See [`Environment::kubernetes_audience`].
    kubernetes_audience: Option<Arc<str>>,
    /// Held by the auth change that removes expired tokens.
    token_removal: tokio::sync::Mutex<()>,
    /// Whether campaigns must end because the node is about to stop. Each running campaign holds a receiver.
    campaigns_end: tokio::sync::watch::Sender<bool>,
    leader_blockers: cluster::LeaderBlockers,
    admissions: Mutex<Vec<Weak<Admission>>>,
    monitor: telemetry::monitor::Monitor,
    traffic: telemetry::traffic::Traffic,
    scrubber: cluster::scrub::Scrubber,
    ancestors: Vec<lograft_types::Instance>,
    version: &'static str,
    etcd_version: String,
    etcd_snapshot_encoder: fn(&Store) -> Encoded,
    settings: ApiSettings,
    tuning: Tuning,
    buffer_sizes: BufferSizes,
}

/// The dependencies and settings of a [`Service`].
#[derive(Debug)]
pub struct ServiceConfig {
    /// The handle for sending requests to the node's actor.
    pub handle: NodeHandle,
    /// The node's snapshots, for backups.
    pub files: SnapshotFiles,
    /// The audit log; `None` disables auditing.
    pub audit_log: Option<Arc<AuditLog>>,
    /// The service's access to the server's ports and peers.
    pub environment: Box<dyn Environment>,
    /// The clusters from whose data this one was restored or recovered, the latest first.
    pub ancestors: Vec<lograft_types::Instance>,
    /// The program's version.
    pub version: &'static str,
    /// The version that is reported to etcd's clients and tools.
    pub etcd_version: String,
    /// Writes a backup in etcd's format.
    pub etcd_snapshot_encoder: fn(&Store) -> Encoded,
    /// The settings that are not limits.
    pub settings: ApiSettings,
    /// The constants that simulators change.
    pub tuning: Tuning,
    /// Whether the node serves nothing until it has seen auth enabled; see [`Service::ensure_root_token`].
    pub requires_auth: bool,
    /// The sizes that follow from the node's memory limit.
    pub buffer_sizes: BufferSizes,
}

/// An operation's result, with the response header that identifies the node and the revision.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Reply<T> {
    /// The response header. Its revision is that of the write, or of the state that was read if nothing changed.
    pub header: Header,
    /// The operation's result.
    pub value: T,
}

impl Service {
    /// Creates the service.
    pub fn new(config: ServiceConfig) -> Self {
        let ServiceConfig {
            handle,
            files,
            audit_log,
            environment,
            ancestors,
            version,
            etcd_version,
            etcd_snapshot_encoder,
            settings,
            tuning,
            requires_auth,
            buffer_sizes,
        } = config;
        let checks = schema::Checks::new(&handle.admission().free_memory, &buffer_sizes);
        let node = Arc::new(NodeClient::new(handle, requires_auth));
        let audit = Arc::new(Audit::new(audit_log, Arc::clone(&node)));
        Self(Arc::new(Parts {
            authorizer: Authorizer::new(Arc::clone(&node), Arc::clone(&audit)),
            node,
            start_deadline: Instant::now() + START_WAIT,
            has_started: AtomicBool::new(false),
            was_ready: AtomicBool::new(false),
            audit,
            files,
            kubernetes_audience: environment.kubernetes_audience().map(Arc::from),
            environment,
            backups: Arc::new(Semaphore::new(MAX_BACKUPS)),
            undos: Pool::new(data::undo::UNDOS_PER_TENANT),
            counts: data::range::counts::RecentCounts::default(),
            checks,
            logins: access::login::Logins::new(),
            sessions: access::session::Sessions::default(),
            jwts: Mutex::default(),
            fetches: federation::keys::Fetches::default(),
            exchanges: Pool::new(federation::sign_in::EXCHANGES_PER_ADDRESS),
            failed_exchanges: RateLimitedLog::default(),
            signature_checks: Pool::new(federation::bearer::CHECKS_PER_ADDRESS),
            external_watchers: Mutex::default(),
            token_removal: tokio::sync::Mutex::default(),
            campaigns_end: tokio::sync::watch::Sender::default(),
            leader_blockers: cluster::LeaderBlockers::default(),
            admissions: Mutex::default(),
            monitor: telemetry::monitor::Monitor::default(),
            traffic: telemetry::traffic::Traffic::default(),
            scrubber: cluster::scrub::Scrubber::default(),
            ancestors,
            version,
            etcd_version,
            etcd_snapshot_encoder,
            settings,
            tuning,
            buffer_sizes,
        }))
    }

    /// The node's status and metrics. Its keys are reachable only through the operations, which check permissions.
    pub fn handle(&self) -> &NodeClient {
        &self.0.node
    }

    /// The configured limits on request sizes, counts and timeouts.
    pub fn limits(&self) -> &Limits {
        self.handle().limits()
    }

    /// The settings that are not limits.
    pub fn settings(&self) -> &ApiSettings {
        &self.0.settings
    }

    /// The program's version.
    pub fn version(&self) -> &'static str {
        self.0.version
    }

    /// The version that is reported to etcd's clients and tools.
    pub fn etcd_version(&self) -> &str {
        &self.0.etcd_version
    }

    /// The version that etcd would report for a cluster of such members.
    pub fn etcd_cluster_version(&self) -> String {
        format!("{}.0", self.0.etcd_version.rsplit_once('.').map_or("", |(release, _)| release))
    }

    /// The [`BackupOptions::encoder`] for etcd's format.
    pub fn etcd_snapshot_encoder(&self) -> fn(&Store) -> Encoded {
        self.0.etcd_snapshot_encoder
    }
}
