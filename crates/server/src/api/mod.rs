//! What gRPC and HTTP share: client requests, their checks, conversion, and outcomes.
//!
//! [`check`] checks a request against the limits. [`keys`], [`txn`] and [`lease`] each have the methods of [`Api`] for their
//! resource, and convert its requests for the node and the node's responses for the wire; [`convert`] does that for the cluster.
//! Errors become an [`ApiError`], which gRPC and HTTP report alike. [`backup`] streams
//! database files, [`watch`] changes.
//!
//! [`caller`] knows who asks. Each method checks their rights, against the state that the response is made from.
//!
//! Clients can rely on this:
//! - A refused write carries the metadata `lograft-outcome: not-applied`, and a write with an unknown outcome
//!   `lograft-outcome: unknown`. A write that was answered OK was applied.
//! - A request that breaks a limit gets INVALID_ARGUMENT, with its size and the limit.
//! - A condition that does not hold gets FAILED_PRECONDITION, with `lograft-found-mod-revision` in the
//!   metadata.

mod audit;
mod auth;
pub mod backup;
pub(crate) mod caller;
pub mod check;
pub mod convert;
mod error;
mod exposure;
pub(crate) mod fields;
#[cfg(any(test, fuzzing))]
pub(crate) mod fuzzing;
mod handle;
mod health;
pub mod keys;
pub mod lease;
mod measure;
mod offload;
pub mod txn;
pub(crate) mod user_stream;
pub mod watch;
mod work;

use std::sync::atomic::AtomicBool;
use std::sync::{Arc, OnceLock};
use std::time::{Duration, UNIX_EPOCH};

use futures_util::future::{BoxFuture, join_all};
use lograft_kv::{Effect, KeyRange, Right, Store, Usage};
use lograft_node::{ClientRequest, Consistency, Header, Limits, MemberStatus, RequestError, ResponseBody};
use lograft_types::MemberChange;
use prometheus::GaugeVec;
use tokio::sync::Semaphore;
use tokio::time::Instant;
use tracing::{Span, debug_span};

use crate::budget;
use crate::observe::audit::{Act, Audit};
use lograft_actor::NodeHandle;
use lograft_actor::metrics::Stage;
use lograft_actor::shared_answer::SharedAnswer;
use lograft_actor::snapshot_files::SnapshotFiles;
use lograft_actor::tenants::{Pool, Share, Tenant};
use lograft_os::clock::today;
use lograft_proto::v1;

pub(crate) use exposure::Exposure;
pub(crate) use offload::offload;

pub use error::{ApiError, Certainty};

use audit::Denials;
use caller::tenant;
use handle::CallerHandle;
use offload::{KEY_BYTES, offload_by};

/// How long a majority has to confirm that this node is current.
const CONFIRMED_WITHIN: Duration = Duration::from_secs(1);

/// Asks other members for their status.
pub(crate) trait OtherMembers: std::fmt::Debug + Send + Sync {
    /// The status of `member`, or why there is none. `own` identifies this node.
    fn status<'a>(
        &'a self,
        own: Header,
        member: &'a MemberStatus,
    ) -> BoxFuture<'a, Result<v1::StatusResponse, String>>;
}

/// Client requests, for gRPC and HTTP.
///
/// `timeout` limits how long a request waits; the node's own request timeout applies in any case. The
/// [`ApiError`] of a failed write says whether it was certainly not applied.
#[derive(Clone, Debug)]
pub struct Api {
    handle: CallerHandle,
    files: SnapshotFiles,
    /// A permit for each backup.
    backups: Arc<Semaphore>,
    /// How long the receiver of a backup may take nothing.
    stall: Duration,
    /// How often a watch tells its progress.
    progress: Duration,
    exposure: Arc<Exposure>,
    denials: Arc<Denials>,
    /// Whoever reaches this may see the state of the cluster.
    is_open_to_observers: bool,
    /// Since its start, the node has once known everything that was committed: so it knows whether rights are checked.
    knows_rights: Arc<AtomicBool>,
    /// When a majority was last asked whether this node is current, and the answer.
    confirmed: SharedAnswer<bool>,
    /// How long stale reads wait for that.
    settles_by: Arc<OnceLock<Instant>>,
    /// The keys that the transactions look at which this node has sent and not answered yet.
    work: Arc<Pool>,
    /// The keep-alives that this node works on.
    keep_alives: Arc<Pool>,
    audit: Option<Arc<Audit>>,
    /// What the roles use of their quotas, and these.
    quotas: Arc<OnceLock<[GaugeVec; 2]>>,
    neighbours: Option<Arc<dyn OtherMembers>>,
    /// Why the leader rejected writes when a health check last asked it.
    leader_blockers: SharedAnswer<Vec<String>>,
    /// Unsafe settings that were found at startup.
    startup_warnings: Arc<[String]>,
    version: &'static str,
}

impl Api {
    /// Serves requests to the node of `handle`, whose database files are `files`. `version` is the program's
    /// version.
    pub fn new(handle: NodeHandle, files: SnapshotFiles, version: &'static str) -> Self {
        let backups = Arc::new(Semaphore::new(backup::MAX_BACKUPS));
        let (stall, progress) = (backup::STALL, watch::PROGRESS);
        Self {
            handle: CallerHandle(handle),
            files,
            backups,
            stall,
            progress,
            exposure: Arc::default(),
            denials: Arc::default(),
            is_open_to_observers: false,
            knows_rights: Arc::default(),
            confirmed: SharedAnswer::default(),
            settles_by: Arc::default(),
            work: work::pool(),
            keep_alives: Pool::new(lease::KEEP_ALIVES),
            audit: None,
            quotas: Arc::default(),
            neighbours: None,
            leader_blockers: SharedAnswer::default(),
            startup_warnings: Arc::default(),
            version,
        }
    }

    /// The same for a node that knows from the beginning whether rights are checked.
    #[cfg(any(test, fuzzing, feature = "testing"))]
    pub(crate) fn knowing_rights(self) -> Self {
        Self { knows_rights: Arc::new(true.into()), ..self }
    }

    /// The same for a port where everybody may see the state of the cluster.
    pub(crate) fn open_to_observers(self) -> Self {
        Self { is_open_to_observers: true, ..self }
    }

    /// The same for a node that is reached in this way.
    pub(crate) fn with_exposure(self, exposure: Exposure) -> Self {
        Self { exposure: Arc::new(exposure), ..self }
    }

    /// The same for a node that notes what clients change.
    pub(crate) fn with_audit(self, audit: Option<Arc<Audit>>) -> Self {
        Self { audit, ..self }
    }

    /// The same with a way to the other members.
    pub(crate) fn with_neighbours(self, neighbours: Arc<dyn OtherMembers>) -> Self {
        Self { neighbours: Some(neighbours), ..self }
    }

    /// Adds warnings that every status reports.
    pub(crate) fn with_startup_warnings(self, warnings: Vec<String>) -> Self {
        Self { startup_warnings: warnings.into(), ..self }
    }

    /// The handle to the node.
    pub fn handle(&self) -> &CallerHandle {
        &self.handle
    }

    /// The limits for requests.
    pub fn limits(&self) -> &Limits {
        self.handle.limits()
    }

    /// The program's version.
    pub fn version(&self) -> &'static str {
        self.version
    }

    /// Looks for something in a state, on behalf of the caller. It costs as much as handling this many bytes, and begins by
    /// `until`.
    async fn search<T: Send + 'static>(
        &self,
        cost_bytes: usize,
        until: Instant,
        look: impl FnOnce() -> T + Send + 'static,
    ) -> Result<T, ApiError> {
        let found = offload_by(self.tenant(), cost_bytes, until, look).await;
        let what = "the number of searches of a user at a time";
        found.ok_or_else(|| RequestError::Overloaded { what, limit: offload::AT_A_TIME }.into())
    }

    /// Waits until the caller has room for a response of so many bytes.
    async fn room_for(&self, bytes: usize, until: Instant) -> Result<(), RequestError> {
        budget::for_response(|| self.tenant(), bytes, until).await
    }

    /// Waits for a place among the Lists, if work on so many bytes leaves this thread.
    async fn place_for(&self, bytes: usize, timeout: Option<Duration>) -> Result<Option<Share>, ApiError> {
        if !offload::is_large(bytes) {
            return Ok(None);
        }
        Ok(budget::for_list(self.tenant(), self.deadline(timeout)).await?)
    }

    /// Whether this node knows all that the cluster has acknowledged until now. Many who ask at the same time share an answer,
    /// and it counts for none of them.
    async fn is_current(&self) -> bool {
        let handle = self.handle.clone();
        let confirm =
            async move { handle.request(ClientRequest::Barrier, Some(CONFIRMED_WITHIN)).await.is_ok() };
        self.confirmed.since(Instant::now(), confirm).await
    }

    /// To whom the request counts that is being served.
    pub(crate) fn tenant(&self) -> Tenant {
        tenant(self.handle.feed().guard().as_deref())
    }

    /// The whole state, with the header of a response that is made from it.
    ///
    /// # Errors
    /// No leader in time, unless it may be stale.
    async fn view(
        &self,
        consistency: Consistency,
        timeout: Option<Duration>,
    ) -> Result<(Header, Store), ApiError> {
        if consistency == Consistency::Serializable {
            self.settle_rights().await;
        }
        let answer = self.handle.request(ClientRequest::View { consistency }, timeout).await?;
        let ResponseBody::Viewed(store) = answer.body else { return Err(ApiError::misfit()) };
        Ok((answer.header, *store))
    }

    /// The time until which a request may wait for anything other than the node.
    fn deadline(&self, timeout: Option<Duration>) -> Instant {
        let own = Duration::from_millis(self.limits().request_timeout_ms);
        Instant::now() + timeout.map_or(own, |timeout| timeout.min(own))
    }

    /// Makes another member lead: the named one, or the most up-to-date one if none is named.
    ///
    /// # Errors
    /// There is no such member, or leadership was not handed over.
    pub async fn transfer_leadership(
        &self,
        request: v1::TransferLeadershipRequest,
        timeout: Option<Duration>,
    ) -> Result<v1::TransferLeadershipResponse, ApiError> {
        self.confirm(Right::Operate, timeout).await?;
        let members = self.handle.status().await?.members;
        let to = match request.to.as_str() {
            "" => None,
            named => Some(convert::member_named(named, &members)?.id),
        };
        let change = |_: Option<&Effect>| Some(Act::of_leader(request.to.clone()));
        let answer = self.audited(ClientRequest::HandOver { to }, timeout, change).await?;
        convert::transfer_leadership_response(answer, &members)
    }

    /// Changes the members.
    ///
    /// # Errors
    /// A name or a URL that cannot be used, a change that the leader refuses, or any of [`lograft_node::RequestError`].
    pub async fn member_change(
        &self,
        request: v1::MemberChangeRequest,
        timeout: Option<Duration>,
    ) -> Result<v1::MemberChangeResponse, ApiError> {
        // Whoever has no right learns nothing more.
        self.admit_by(Right::Operate).await?;
        let request = convert::member_change_request(request)?;
        self.confirm(Right::Operate, timeout).await?;
        self.check_scheme(&request).await?;
        let answer = self.audited(request.clone(), timeout, |_| Act::of_members(&request)).await?;
        // The change is made, even if the node stops now and its status is missing from the response.
        let status = self.handle.status().await.ok();
        convert::member_change_response(answer, status.as_ref())
    }

    /// Checks that no member which answers is to begin to speak TLS, or to end that, by a change of its address: nobody would
    /// reach it until it has started again.
    async fn check_scheme(&self, request: &ClientRequest) -> Result<(), ApiError> {
        let ClientRequest::ChangeMembers(changes) = request else { return Ok(()) };
        let [MemberChange::Update { member: named, peer_urls }] = &changes[..] else { return Ok(()) };
        let status = self.handle.status().await?;
        let own = status.header;
        let is_meant = |member: &&MemberStatus| member.name == *named || member.id.to_string() == *named;
        let Some(member) = status.members.iter().find(is_meant) else { return Ok(()) };
        let is_tls = |url: &String| url.starts_with("https://");
        let keeps =
            member.peer_urls.iter().any(|known| peer_urls.iter().any(|url| is_tls(url) == is_tls(known)));
        let others = status.members.iter().filter(|other| other.id != member.id);
        // Nobody goes back while another one speaks TLS: the leader says so.
        let is_refused =
            !peer_urls.iter().any(is_tls) && others.flat_map(|other| &other.peer_urls).any(is_tls);
        if keeps || is_refused || member.peer_urls.is_empty() {
            return Ok(());
        }
        let there = MemberStatus { peer_urls: peer_urls.clone(), ..member.clone() };
        let answers = async |member| self.member_status(own, member).await.is_ok();
        if member.id != own.node && (!answers(member).await || answers(&there).await) {
            return Ok(());
        }
        Err(ApiError::speaks_otherwise(&member.name, &peer_urls.join(",")))
    }

    /// The members, as of the last complete change or as this node knows them.
    ///
    /// # Errors
    /// No leader in time, unless the list may be stale.
    pub async fn member_list(
        &self,
        request: v1::MemberListRequest,
        timeout: Option<Duration>,
    ) -> Result<v1::MemberListResponse, ApiError> {
        if request.serializable {
            self.observes()?;
        } else {
            let confirmed = self.handle.request(ClientRequest::Barrier, timeout).await;
            let confirmed = confirmed.map_err(|error| match error {
                RequestError::ReadTimedOut { waited_ms } => ApiError::members_unconfirmed(waited_ms),
                error => error.into(),
            })?;
            self.has_right(confirmed.guard.as_deref(), Right::Observe)?;
        }
        let answer = self.handle.request(ClientRequest::Members, timeout).await?;
        convert::member_list_response(answer, &self.handle.status().await?)
    }

    /// What the node knows about itself and its cluster, and how the other members answer it if the request asks for that.
    ///
    /// # Errors
    /// The caller is no observer, or the node has stopped.
    pub async fn status(&self, request: v1::StatusRequest) -> Result<v1::StatusResponse, ApiError> {
        self.observes()?;
        let status = self.own_status().await?;
        let others = if request.others { self.others().await? } else { Vec::new() };
        Ok(v1::StatusResponse { others, ..status })
    }

    async fn member_status(&self, own: Header, member: &MemberStatus) -> Result<v1::StatusResponse, String> {
        self.neighbours.as_ref().ok_or("this node has no connections to peers")?.status(own, member).await
    }

    async fn others(&self) -> Result<Vec<v1::OtherMember>, ApiError> {
        let known = self.handle.status().await?;
        let own = known.header;
        let ask = async |member: &MemberStatus| {
            let (status, error) = match self.member_status(own, member).await {
                Ok(status) => (Some(status), String::new()),
                Err(error) => (None, error),
            };
            v1::OtherMember { name: member.name.clone(), status, error }
        };
        Ok(join_all(known.members.iter().filter(|member| member.id != own.node).map(ask)).await)
    }

    /// The same for whoever has shown already that they may know it.
    pub(crate) async fn own_status(&self) -> Result<v1::StatusResponse, ApiError> {
        let status = convert::status_response(self.status_with_blockers().await?, self.version);
        let disk_usage = if status.disk_full { self.disk_usage().await } else { None };
        let (ports, mut warnings) = (self.exposure.ports(), self.exposure.warnings());
        warnings.extend(self.handle.feed().guard().and_then(|access| auth::last_token_warning(&access)));
        warnings.extend_from_slice(&self.startup_warnings);
        let metrics = self.handle.metrics();
        let latency = |stage: Stage| v1::StageLatency {
            stage: stage.as_str().to_owned(),
            p99_us: u64::try_from(metrics.p99(stage).as_micros()).unwrap_or(u64::MAX),
        };
        let latencies = Stage::ALL.into_iter().map(latency).collect();
        let clock = today().duration_since(UNIX_EPOCH).unwrap_or_default();
        let clock_ms = u64::try_from(clock.as_millis()).unwrap_or(u64::MAX);
        Ok(v1::StatusResponse { ports, warnings, latencies, clock_ms, disk_usage, ..status })
    }
}

/// What it costs to look at all keys of a range, however few there will be in the response: as much as handling this many
/// bytes.
fn search_cost_bytes(store: &Store, range: &KeyRange) -> usize {
    let Usage { keys, bytes } = store.usage(range);
    usize::try_from(KEY_BYTES as u64 * keys + bytes).unwrap_or(usize::MAX)
}

/// The request's span in the log: never a value, and only the length of a key.
fn span(method: &'static str, key_bytes: usize) -> Span {
    debug_span!("request", method, key_bytes)
}
