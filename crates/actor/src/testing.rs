//! A scripted fake node, for testing the layers above the actor.

use std::sync::{Arc, Mutex};

use lograft_admission::rate_limiter::RateLimiter;
use lograft_kv::{Command, Effect, Outcome, Refusal, RequestId, Store};
use lograft_node::config::limits::Limits;
use lograft_node::{
    ClientRequest, ClientResponse, Header, LeaseTime, MemberStatus, RequestError, ResponseBody, RoleName,
    SnapshotInfo, Status, WriteBlocker,
};
use lograft_storage::HostOs;
use lograft_storage::snapshot::{SnapshotFile, SnapshotHeader};
use lograft_types::{ClusterId, LogIndex, Member, Membership, NodeId, Revision, Term, level};

use tokio::sync::mpsc;

use crate::change_feed::ChangeFeed;
use crate::{ClientMessage, NodeHandle, PendingRequest};

mod file;
pub use file::{snapshot_file, store, write_snapshot};

/// The ID of the scripted node.
pub const NODE: NodeId = NodeId::new(0xab);
/// The cluster of the scripted node.
pub const CLUSTER: ClusterId = ClusterId::new(0xc1);

/// Controls the scripted node's behavior and records its requests.
#[derive(Clone)]
pub struct Script {
    seen: Arc<Mutex<Vec<(ClientRequest, u64)>>>,
    state: Arc<Mutex<State>>,
}

struct State {
    store: Store,
    feed: Arc<ChangeFeed>,
    rate_limiter: Arc<RateLimiter>,
    error: Option<RequestError>,
    forgets_ids: bool,
    mute: bool,
    holds_writes: bool,
    holds_barriers: bool,
    mutes_watches: bool,
    held: Vec<PendingRequest>,
    leaderless: bool,
    write_blockers: Vec<WriteBlocker>,
    members: Vec<MemberStatus>,
    lineage: u64,
    applied_index: LogIndex,
    file: Option<SnapshotInfo>,
    exported: Option<Box<(SnapshotHeader, Store)>>,
}

impl Script {
    /// From now on every request fails with this error.
    pub fn fail_with(&self, error: RequestError) {
        self.state.lock().unwrap().error = Some(error);
    }

    /// Makes retried writes fail as too old to deduplicate.
    pub fn expire_request_ids(&self) {
        self.state.lock().unwrap().forgets_ids = true;
    }

    /// Lets the lease of a key expire. The scripted node has no timers.
    pub fn expire(&self, key: &str) {
        let mut state = self.state.lock().unwrap();
        let lease = state.store.get(key.as_bytes()).expect("the key").lease();
        let granted = Some(state.store.lease(lease).expect("its lease").granted);
        let index = state.store.applied().next();
        state.store.apply_command(index, &Command::Revoke { lease, granted });
        state.feed.publish(state.header(), state.store.enabled_access(), Some(&state.store));
    }

    /// Stops failing requests, undoing [`Self::fail_with`].
    pub fn recover(&self) {
        self.state.lock().unwrap().error = None;
    }

    /// Holds all further requests until [`Self::release`].
    pub fn hold(&self) {
        self.state.lock().unwrap().mute = true;
    }

    /// Holds all further writes and handovers until [`Self::release`]. Reads are still served.
    pub fn hold_writes(&self) {
        self.state.lock().unwrap().holds_writes = true;
    }

    /// Holds all further read barriers until [`Self::release`].
    pub fn hold_barriers(&self) {
        self.state.lock().unwrap().holds_barriers = true;
    }

    /// Answers the waiting requests.
    pub fn release(&self) {
        let mut state = self.state.lock().unwrap();
        state.mute = false;
        state.holds_writes = false;
        state.holds_barriers = false;
        for pending in std::mem::take(&mut state.held) {
            state.answer(pending);
        }
    }

    /// Stops publishing changes to watches, as if the node hung.
    pub fn mute_watches(&self) {
        self.state.lock().unwrap().mutes_watches = true;
    }

    /// Sets the write blockers that the status reports.
    pub fn report_write_blockers(&self, blockers: Vec<WriteBlocker>) {
        self.state.lock().unwrap().write_blockers = blockers;
    }

    /// Lets the status list the three members. By default, it lists none.
    pub fn report_members(&self) {
        let Membership { members, learners, .. } = membership();
        let statuses = members.into_iter().map(|member| MemberStatus {
            id: member.id,
            name: member.name,
            peer_urls: member.peer_urls,
            client_urls: Vec::new(),
            match_index: None,
            progress: None,
            learner: learners.contains(&member.id),
            leaving: false,
            incarnation: member.incarnation,
            pinned: member.incarnation != 0,
            added_index: member.added_index,
            feature_level: member.feature_level,
            no_auto_promote: false,
            losses: 0,
            waits_for: None,
            lacks_memory: false,
            copy_urls: Vec::new(),
            priority: member.priority,
            rejoin_times_ms: Vec::new(),
            rejoin_waits_for: None,
            is_connected: false,
        });
        self.state.lock().unwrap().members = statuses.collect();
    }

    /// Sets whether the status reports that there is no leader.
    pub fn lose_leader(&self, lost: bool) {
        self.state.lock().unwrap().leaderless = lost;
    }

    /// Terminates all watches, as on shutdown.
    pub fn close_feed(&self) {
        self.state.lock().unwrap().feed.close();
    }

    /// Sets the node's current snapshot, and exports its state.
    pub fn has_file(&self, file: &SnapshotFile<HostOs>) {
        self.state.lock().unwrap().file = Some(file.into());
        self.exports(lograft_node::load(file, 1).expect("an intact snapshot"));
    }

    /// Sets the state that backups get.
    pub fn exports(&self, store: Store) {
        let mut state = self.state.lock().unwrap();
        let mut header = file::snapshot_header(&store);
        header.configuration.lineage = state.lineage;
        state.exported = Some(Box::new((header, store)));
    }

    /// Makes the node one that has applied its whole log, and has this lineage. Call it before [`Self::exports`].
    pub fn settle(&self, lineage: u64) {
        let mut state = self.state.lock().unwrap();
        state.lineage = lineage;
        state.applied_index = LogIndex::new(9);
    }

    /// The requests so far and their timeouts in milliseconds, in order.
    pub fn seen(&self) -> Vec<(ClientRequest, u64)> {
        self.seen.lock().unwrap().clone()
    }

    /// Clears the list of requests so far.
    pub fn clear_seen(&self) {
        self.seen.lock().unwrap().clear();
    }

    fn take(&self, message: ClientMessage) {
        let mut state = self.state.lock().unwrap();
        match message {
            ClientMessage::Request(pending) => {
                self.seen.lock().unwrap().push((pending.request.clone(), pending.timeout_ms));
                let is_write =
                    matches!(pending.request, ClientRequest::Write(_) | ClientRequest::HandOver { .. });
                let is_barrier = matches!(pending.request, ClientRequest::Barrier);
                if state.mute || state.holds_writes && is_write || state.holds_barriers && is_barrier {
                    state.held.push(pending)
                } else {
                    state.answer(pending)
                }
            }
            ClientMessage::Forward(pending) => unreachable!("clients ask, not peers: {pending:?}"),
            ClientMessage::Repack(done, _slot) => _ = done.send(()),
            ClientMessage::Status(request) => drop(request.respond.send(state.status())),
            ClientMessage::Corruption(..) => {}
        }
    }
}

impl State {
    fn answer(&mut self, pending: PendingRequest) {
        let result = match &self.error {
            Some(error) => Err(error.clone()),
            None => {
                let body = self.body(&pending.request);
                body.map(|body| {
                    let revision = match &body {
                        ResponseBody::Applied(outcome) => outcome.revision,
                        _ => self.store.revision(),
                    };
                    ClientResponse {
                        was_queued: false,
                        header: header(revision),
                        body,
                        auth_state: self.store.enabled_access().cloned(),
                    }
                })
            }
        };
        pending.respond.send(result);
    }

    fn header(&self) -> Header {
        header(self.store.revision())
    }

    fn body(&mut self, request: &ClientRequest) -> Result<ResponseBody, RequestError> {
        Ok(match request {
            ClientRequest::Write(Command::Idempotent(RequestId { issued: Some(_), .. }, _))
                if self.forgets_ids =>
            {
                let revision = self.store.revision();
                let effect = Effect::Refused(Refusal::TooOld { expired_through: revision });
                ResponseBody::Applied(Outcome { revision, effect })
            }
            ClientRequest::Barrier => ResponseBody::Reached,
            ClientRequest::WasDone(request) => ResponseBody::WasDone(self.store.may_have_applied(request)),
            ClientRequest::Get { key, .. } => {
                ResponseBody::Got(self.store.get(key).map(|stored| stored.to_versioned().with_key(key)))
            }
            ClientRequest::List { selection, .. } => ResponseBody::Listed(self.store.page(selection)),
            ClientRequest::View { .. } => ResponseBody::Viewed(Box::new(self.store.clone())),
            ClientRequest::Write(command) => {
                let outcome = self.store.apply_command(self.store.applied().next(), command);
                self.rate_limiter.follow(self.store.access());
                if !self.mutes_watches {
                    self.feed.publish(self.header(), self.store.enabled_access(), Some(&self.store));
                }
                ResponseBody::Applied(outcome)
            }
            ClientRequest::Lease { lease, .. } => ResponseBody::Lease(
                self.store
                    .lease(*lease)
                    .map(|lease| LeaseTime { ttl_ms: lease.ttl_ms, left_ms: lease.ttl_ms }),
            ),
            ClientRequest::HandOver { to } => {
                let leader = to.unwrap_or(NODE);
                ResponseBody::HandedOver { leader, term: Term::new(4) }
            }
            ClientRequest::ChangeMembers(_) | ClientRequest::Members | ClientRequest::NewestMembers => {
                ResponseBody::Members(Membership { lineage: self.lineage, ..membership() })
            }
            ClientRequest::Export => {
                ResponseBody::Exported(self.exported.clone().ok_or(RequestError::NothingApplied)?)
            }
            ClientRequest::Snapshot => ResponseBody::Snapshot(self.file.ok_or(RequestError::NothingApplied)?),
        })
    }

    fn status(&self) -> Status {
        Status {
            header: self.header(),
            name: "n1".to_owned(),
            role: if self.leaderless { RoleName::Follower } else { RoleName::Leader },
            leader: (!self.leaderless).then_some(NODE),
            first_index: LogIndex::new(1),
            last_index: LogIndex::new(9),
            persisted_index: LogIndex::new(9),
            commit_index: self.applied_index,
            applied_index: self.applied_index,
            state_hash: 0xbeef,
            keys: self.store.len() as u64,
            data_bytes: self.store.usage(&lograft_kv::KeyRange::default()).bytes,
            leases: self.store.granted_leases() as u64,
            log_size_bytes: 1 << 20,
            snapshot_index: self.file.map_or(LogIndex::ZERO, |file| file.last.index),
            snapshots: Vec::new(),
            state_bytes: self.store.size_bytes(),
            used_bytes: 0,
            memory: lograft_node::MemoryStatus::default(),
            incidents: Default::default(),
            snapshot_size_bytes: self.file.map_or(0, |file| file.size_bytes),
            pending_requests: self.held.len() as u64,
            queued_writes: 0,
            refused_messages: 0,
            disk_full: false,
            write_blockers: self.write_blockers.clone(),
            all_pinned: true,
            feature_level: level::CURRENT,
            auto_finalize_in_ms: None,
            is_finalizing: false,
            peer_auth_obstacle: None,
            awaits_proofs: false,
            has_data: true,
            vote: lograft_node::health::readiness::Vote::Voter,
            configuration_index: LogIndex::new(2),
            members: self.members.clone(),
        }
    }
}

pub(crate) fn header(revision: Revision) -> Header {
    Header { cluster: CLUSTER, node: NODE, term: Term::new(3), revision }
}

/// The scripted node's fixed membership: voters n1 and n2, and the new learner n3.
fn membership() -> Membership {
    let member = |number: u64| Member {
        id: NodeId::new(NODE.get() + number - 1),
        name: format!("n{number}"),
        peer_urls: vec![format!("http://n{number}:2380")],
    };
    let mut membership = Membership::first(&[member(1), member(2), member(3)]);
    membership.index = LogIndex::new(2);
    membership.learners.extend(membership.voters.pop());
    for member in &mut membership.members[..2] {
        member.incarnation = 7;
        member.feature_level = 3;
    }
    membership.members[2].added_index = LogIndex::new(2);
    membership
}

/// Creates a node handle, and the mailbox that receives its requests.
pub fn handle(limits: Limits) -> (NodeHandle, mpsc::Receiver<ClientMessage>) {
    let feed = ChangeFeed::new(header(Revision::EMPTY_STORE), limits.max_watches);
    feed.set_caught_up(true);
    NodeHandle::new(limits, Arc::new(feed), Arc::default())
}

/// Creates a node that responds by script.
pub fn node(limits: Limits) -> (NodeHandle, Script) {
    let (handle, mut mailbox) = handle(limits);
    let mut store = Store::new();
    store.apply_command(store.applied().next(), &Command::Upgrade { feature_level: level::CURRENT });
    let state = State {
        store,
        feed: Arc::clone(handle.feed()),
        rate_limiter: Arc::clone(&handle.admission().rate_limiter),
        error: None,
        forgets_ids: false,
        mute: false,
        holds_writes: false,
        holds_barriers: false,
        mutes_watches: false,
        held: Vec::new(),
        leaderless: false,
        write_blockers: Vec::new(),
        members: Vec::new(),
        lineage: 0,
        applied_index: LogIndex::new(8),
        file: None,
        exported: None,
    };
    let script = Script { seen: Arc::default(), state: Arc::new(Mutex::new(state)) };
    let actor = script.clone();
    tokio::spawn(async move {
        while let Some(message) = mailbox.recv().await {
            actor.take(message);
        }
    });
    (handle, script)
}
