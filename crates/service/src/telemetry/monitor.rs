//! A node's last hour: periodic samples of its load, and the events that an operator would want to know about.
//!
//! Both are kept in memory, so that the web console can show the recent past without a monitoring system. Events are
//! derived from the status once a second. A condition that lasts for less than that may be missed.

use std::collections::VecDeque;
use std::sync::Mutex;
use std::time::Duration;

use lograft_kv::KeyRange;
use lograft_node::health::cluster_events::{ClusterEvent, EventTracker, Observation};
use lograft_node::{MemberStatus, Status, WriteBlocker};
use lograft_os::clock::unix_time_ms;
use lograft_os::sync::lock;
use lograft_os::{file_system, process};
use lograft_runtime::tasks::blocking;
use lograft_storage::incidents::Incident;
use lograft_telemetry::metrics::{Interval, SlowRequest};
use tokio::time::{Instant, sleep};

use crate::access::authorizer::{Freshness, Permission};
use crate::{Error, RequestContext, Service};

/// The time between two samples. Samples are taken at its multiples on the wall clock, so those of different nodes
/// line up.
pub const SAMPLE_INTERVAL_MS: u64 = 5000;

/// How long samples and events are kept.
const RETENTION_MS: u64 = 3_600_000;
/// How many samples of a member are kept.
pub const MAX_SAMPLES: usize = (RETENTION_MS / SAMPLE_INTERVAL_MS) as usize;
const MAX_EVENTS: usize = 200;

const CHECK_INTERVAL: Duration = Duration::from_secs(1);

/// The approximate size of a sample, an event or a slow request in a response.
const RECORD_BYTES: usize = 512;

/// A node's load during one interval, and its resources at the end.
#[derive(Clone, Debug)]
pub struct Sample {
    /// The end of the interval, in milliseconds since the Unix epoch: a multiple of [`SAMPLE_INTERVAL_MS`].
    pub time_ms: u64,
    /// The measured length of the interval.
    pub duration: Duration,
    /// The requests and their latencies.
    pub load: Interval,
    /// The free space of the data directory's file system; `None` if it cannot be measured.
    pub free_disk_bytes: Option<u64>,
    /// The resident memory of the process.
    pub memory_bytes: u64,
}

/// A change in the state of a node or its cluster.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Event {
    /// When the node noticed the change, in milliseconds since the Unix epoch.
    pub time_ms: u64,
    /// Whether the change is for the worse.
    pub is_problem: bool,
    /// A description for operators. Nodes describe a change of the whole cluster in the same words.
    pub text: String,
}

/// What a node has recorded after some time, oldest first.
#[derive(Clone, Debug)]
pub struct Recording {
    /// The samples.
    pub samples: Vec<Sample>,
    /// The events.
    pub events: Vec<Event>,
    /// The slow requests that were logged.
    pub slow_requests: Vec<SlowRequest>,
}

#[derive(Debug, Default)]
pub(crate) struct Monitor(Mutex<Records>);

#[derive(Debug, Default)]
struct Records {
    samples: VecDeque<Sample>,
    events: VecDeque<Event>,
}

impl Monitor {
    pub(crate) fn record(&self, ClusterEvent { is_problem, text }: ClusterEvent) {
        let event = Event { time_ms: unix_time_ms(), is_problem, text };
        push(&mut lock(&self.0).events, event, MAX_EVENTS);
    }
}

fn push<T>(records: &mut VecDeque<T>, record: T, max: usize) {
    if records.len() == max {
        records.pop_front();
    }
    records.push_back(record);
}

impl Service {
    /// Records samples and events, and maintains the auth state. Never returns; the server runs it as a background
    /// task.
    pub async fn monitor(self) {
        tokio::join!(
            self.record_samples(),
            self.record_events(),
            self.0.traffic.keep_recent(),
            self.keep_sessions(),
            self.keep_issuer_keys()
        );
    }

    /// Returns what this node has recorded after `since_ms` (Unix time), and its status. This works without a majority.
    ///
    /// Response memory is also reserved for the recordings of the other members, which the front end adds.
    ///
    /// # Errors
    /// Fails if the principal lacks the observe permission, or the node has stopped.
    pub async fn recording(
        &self,
        context: &RequestContext,
        since_ms: u64,
    ) -> Result<(Status, Recording), Error> {
        self.0.authorizer.authorize(context, Permission::Observe, Freshness::Local).await?;
        let status = self.handle().status().await?;
        let samples = unix_time_ms().saturating_sub(since_ms).min(RETENTION_MS) / SAMPLE_INTERVAL_MS;
        context.reserve_response(status.members.len() * (samples as usize + 1) * RECORD_BYTES).await?;
        Ok((status, self.recording_for_peer(since_ms)))
    }

    /// Whether this node's auth state may decide who sees the keys and hashes that peers have just reported. Those may
    /// be newer than that state, so a majority must confirm that auth is disabled.
    pub async fn can_authorize_peer_data(&self) -> bool {
        self.0.node.auth().is_some() || self.has_majority().await
    }

    /// Returns whether the caller may see the names of some keys, by this node's auth state, as for a serializable
    /// read.
    pub fn may_read(&self, context: &RequestContext) -> impl Fn(&KeyRange) -> bool + Send + use<> {
        let auth = self.0.node.auth();
        let context = context.clone();
        move |keys: &KeyRange| {
            let reads = |range: &KeyRange| Permission::Read(range).check(&context, auth.as_ref()).is_ok();
            if !keys.is_empty() {
                return reads(keys);
            }
            // Anyone may read an empty range, but its bounds still name keys.
            keys.end.iter().chain([&keys.start]).all(|bound| reads(&KeyRange::only(bound)))
        }
    }

    /// Like [`Self::recording`] without a permission check, for a peer that the peer port has authenticated.
    pub fn recording_for_peer(&self, since_ms: u64) -> Recording {
        let since_ms = since_ms.max(unix_time_ms().saturating_sub(RETENTION_MS));
        let records = lock(&self.0.monitor.0);
        Recording {
            samples: records.samples.iter().filter(|sample| sample.time_ms > since_ms).cloned().collect(),
            events: records.events.iter().filter(|event| event.time_ms > since_ms).cloned().collect(),
            slow_requests: self.handle().metrics().slow_requests(since_ms),
        }
    }

    async fn record_samples(&self) {
        let mut began = Instant::now();
        loop {
            // The next boundary that is not imminent, because the timer may have fired just before the last one.
            let now_ms = unix_time_ms();
            let time_ms = (now_ms + SAMPLE_INTERVAL_MS / 5).next_multiple_of(SAMPLE_INTERVAL_MS);
            sleep(Duration::from_millis(time_ms - now_ms)).await;
            let load = self.handle().metrics().end_interval();
            let duration = began.elapsed();
            began += duration;
            let files = self.0.files.clone();
            let free_disk_bytes = blocking(move || file_system::free_bytes(files.dir())).await;
            let sample =
                Sample { time_ms, duration, load, free_disk_bytes, memory_bytes: process::resident_bytes() };
            push(&mut lock(&self.0.monitor.0).samples, sample, MAX_SAMPLES);
        }
    }

    async fn record_events(&self) {
        let mut changes = Changes::default();
        while let Ok(status) = self.status_with_blockers().await {
            for event in changes.after(status) {
                self.0.monitor.record(event);
            }
            sleep(CHECK_INTERVAL).await;
        }
    }
}

/// Adds changes of membership, replication and snapshots to the events of an [`EventTracker`].
#[derive(Default)]
struct Changes {
    tracker: EventTracker,
    previous: Option<Status>,
    /// The members that this node, as the leader, has reported as unresponsive.
    unresponsive: Vec<String>,
}

impl Changes {
    /// Returns the events since the previous status.
    fn after(&mut self, now: Status) -> Vec<ClusterEvent> {
        let name = &now.name;
        let mut events = Vec::new();
        let before = self.previous.take();
        if before.is_none() {
            events.push(ClusterEvent::notice(format!("{name} started")));
        }
        events.extend(self.tracker.observe(&[observation(&now)]));
        events.extend(incident_changes(before.as_ref(), &now));
        if let Some(before) = &before {
            events.extend(member_changes(before, &now));
            events.extend(self.replication_changes(before, &now));
            if now.snapshot_index > before.snapshot_index {
                events.push(ClusterEvent::notice(format!(
                    "{name} has a new snapshot at index {}",
                    now.snapshot_index
                )));
            }
        }
        self.previous = Some(now);
        events
    }

    /// On the leader: the members that have stopped or resumed replicating.
    fn replication_changes(&mut self, before: &Status, now: &Status) -> Vec<ClusterEvent> {
        self.unresponsive.retain(|name| now.members.iter().any(|member| member.name == *name));
        let mut events = Vec::new();
        for member in &now.members {
            let leader = &now.name;
            let name = &member.name;
            let reported = self.unresponsive.iter().position(|reported| reported == name);
            let was = find(before, member).and_then(|member| member.progress);
            match (was, member.progress, reported) {
                // A new leader probes every member briefly.
                (Some("probe"), Some("probe"), None) => {
                    self.unresponsive.push(name.clone());
                    events.push(ClusterEvent::problem(format!("{name} does not respond to {leader}")));
                }
                (_, Some("replicate"), Some(position)) => {
                    self.unresponsive.remove(position);
                    events.push(ClusterEvent::notice(format!("{name} responds to {leader} again")));
                }
                (_, Some("snapshot"), _) if was != member.progress => {
                    events.push(ClusterEvent::notice(format!("{leader} sends a snapshot to {name}")));
                }
                _ => {}
            }
        }
        events
    }
}

fn find<'a>(status: &'a Status, member: &MemberStatus) -> Option<&'a MemberStatus> {
    status.members.iter().find(|known| known.id == member.id)
}

fn observation(status: &Status) -> Observation {
    let leader = status.members.iter().find(|member| Some(member.id) == status.leader);
    let blockers = status.write_blockers.iter().filter(|blocker| **blocker != WriteBlocker::NoLeader);
    Observation {
        name: status.name.clone(),
        term: status.header.term.get(),
        leader: leader.map(|leader| leader.name.clone()),
        write_blockers: blockers.map(ToString::to_string).collect(),
    }
}

/// A repair may restart the node, so its first status reports the incidents that are recent enough to be shown.
fn incident_changes(before: Option<&Status>, now: &Status) -> Vec<ClusterEvent> {
    let mut events = Vec::new();
    for incident @ Incident { kind, number, detail, .. } in now.incidents.all() {
        let known = match before {
            Some(before) => {
                before.incidents.all().iter().find(|known| (known.kind, known.number) == (*kind, *number))
            }
            None => (incident.time_ms.saturating_add(RETENTION_MS) < unix_time_ms()).then_some(incident),
        };
        if known.is_none() {
            events.push(ClusterEvent::problem(format!("{} detected corruption: {detail}", now.name)));
        }
        if incident.is_repaired && known.is_none_or(|known| !known.is_repaired) {
            events.push(ClusterEvent::notice(format!("{} repaired corruption: {detail}", now.name)));
        }
    }
    events
}

/// Omits the removal and the addition of a member that rejoins: see [`Service::report_replacements`].
fn member_changes(before: &Status, now: &Status) -> Vec<ClusterEvent> {
    let has_rejoined = |name: &str| {
        now.members.iter().any(|member| member.name == name && !member.rejoin_times_ms.is_empty())
    };
    let removed =
        before.members.iter().filter(|member| find(now, member).is_none() && !has_rejoined(&member.name));
    let removed = removed.map(|member| format!("{} was removed", member.name));
    let changed = now.members.iter().filter_map(|member| match find(before, member) {
        None => member.rejoin_times_ms.is_empty().then(|| format!("{} was added", member.name)),
        Some(was) => (was.learner && !member.learner).then(|| format!("{} became a voter", member.name)),
    });
    removed.chain(changed).map(ClusterEvent::notice).collect()
}
