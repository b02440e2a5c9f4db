//! Logs requests that take longer than `--slow-request`: their method, their slowest stage, and the member that this
//! stage waited for.
//!
//! Each node logs the stages that it can observe. For a forwarded write, the follower's log line names the leader, and
//! the leader's log line names the member that delayed the quorum. The actor writes the line, so a request is logged
//! even if its client has stopped waiting.

use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use lograft_kv::{Command, CompareTarget};
use lograft_node::{ClientRequest, Consistency, ForwardRequest, LeaseAction, Node, Status};
use lograft_types::NodeId;
use tokio::time::Instant;

use super::timeline::Batch;
use crate::metrics::Metrics;

/// A request's method, classified by the stages that it goes through.
#[derive(Debug)]
enum Method {
    /// A write from a client of this node.
    Write(&'static str),
    /// A write forwarded by a follower. The payload is decoded only if the request is logged as slow.
    ForwardedWrite(Bytes),
    /// A request other than a write that needs the leader and a quorum.
    Quorum(&'static str),
    /// A request that this node serves alone.
    Local(&'static str),
}

/// Who has sent a request, and for which keys.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RequestDetails {
    /// The key or range; for a transaction, its first one.
    pub keys: Option<CompareTarget>,
    /// The user, if auth is enabled.
    pub user: Option<Arc<str>>,
    /// The client's address. Only the node that the client is connected to knows it.
    pub client: Option<IpAddr>,
}

/// The timestamps of one pending request, for the slow-request log.
#[derive(Debug)]
pub struct Timing {
    method: Method,
    origin: Option<Arc<RequestDetails>>,
    sent_at: Instant,
    taken_at: Instant,
    /// For a write that this node does not propose: when it was forwarded, or refused because its turn did not come.
    pub dequeued_at: Option<Instant>,
    /// For a forwarded write: when the leader's response arrived. The write then waits until this node has applied it.
    pub leader_done_at: Option<Instant>,
}

impl Method {
    fn new(request: &ClientRequest) -> Self {
        let read = |name, consistency: &Consistency| match consistency {
            Consistency::Linearizable => Self::Quorum(name),
            Consistency::Serializable => Self::Local(name),
        };
        match request {
            ClientRequest::Write(command) => Self::Write(command_name(command)),
            ClientRequest::Get { consistency, .. } => read("Get", consistency),
            ClientRequest::List { consistency, .. } => read("List", consistency),
            ClientRequest::View { consistency } => read("Read", consistency),
            ClientRequest::Barrier | ClientRequest::WasDone(_) => Self::Quorum("ReadIndex"),
            ClientRequest::Lease { action, .. } => lease_method(*action),
            ClientRequest::HandOver { .. } => Self::Quorum("TransferLeadership"),
            ClientRequest::ChangeMembers(_) => Self::Quorum("MemberChange"),
            ClientRequest::Members | ClientRequest::NewestMembers => Self::Local("MemberList"),
            ClientRequest::Snapshot => Self::Local("Snapshot"),
            ClientRequest::Export => Self::Local("Backup"),
        }
    }

    const fn is_write(&self) -> bool {
        matches!(self, Self::Write(_) | Self::ForwardedWrite(_))
    }

    fn name(&self) -> &'static str {
        match self {
            Self::Write(name) | Self::Quorum(name) | Self::Local(name) => name,
            Self::ForwardedWrite(payload) => {
                Command::decode(payload).map_or("Internal", |command| command_name(&command))
            }
        }
    }
}

/// Returns the method name that the slow-request log shows for `request`.
pub fn method_name(request: &ClientRequest) -> &'static str {
    Method::new(request).name()
}

impl Timing {
    /// Starts timing a client's request that entered the mailbox at `sent_at`.
    pub fn client(request: &ClientRequest, origin: Option<Arc<RequestDetails>>, sent_at: Instant) -> Self {
        Self {
            method: Method::new(request),
            origin,
            sent_at,
            taken_at: Instant::now(),
            dequeued_at: None,
            leader_done_at: None,
        }
    }

    fn origin(&self) -> Option<Arc<RequestDetails>> {
        let Method::ForwardedWrite(payload) = &self.method else { return self.origin.clone() };
        let command = Command::decode(payload).ok()?;
        let user = command.split_user().0.map(|user| user.user().into());
        Some(Arc::new(RequestDetails { keys: command.first_keys(), user, client: None }))
    }

    /// Starts timing a follower's request that entered the mailbox at `sent_at`.
    pub fn forwarded(request: &ForwardRequest, sent_at: Instant) -> Self {
        let method = match request {
            ForwardRequest::Write(payload) => Method::ForwardedWrite(payload.clone()),
            ForwardRequest::ReadIndex => Method::Quorum("ReadIndex"),
            ForwardRequest::Lease { action, .. } => lease_method(*action),
            ForwardRequest::HandOver(_) => Method::Quorum("TransferLeadership"),
            ForwardRequest::Change(_) => Method::Quorum("MemberChange"),
        };
        Self {
            method,
            origin: None,
            sent_at,
            taken_at: Instant::now(),
            dequeued_at: None,
            leader_done_at: None,
        }
    }
}

const fn lease_method(action: LeaseAction) -> Method {
    Method::Quorum(if matches!(action, LeaseAction::Query) { "TimeToLive" } else { "KeepAlive" })
}

fn command_name(command: &Command) -> &'static str {
    match command {
        Command::Idempotent(_, command)
        | Command::Authenticated(_, command)
        | Command::Annotated(_, command) => command_name(command),
        Command::Set { .. } => "Set",
        Command::Delete { .. } => "Delete",
        Command::Txn(_) => "Txn",
        Command::Grant { .. } => "Grant",
        Command::Revoke { .. } => "Revoke",
        Command::Access(_) => "ChangeAuth",
        Command::Compact { .. } => "Compact",
        Command::LimitHistory { .. } => "SetLimit",
        Command::Noop
        | Command::CompactTombstones { .. }
        | Command::ExpireRequests { .. }
        | Command::EvictHistory { .. }
        | Command::Bump { .. }
        | Command::Upgrade { .. }
        | Command::Publish(_)
        | Command::Checkpoint(_) => "Internal",
    }
}

/// A stage of a request: its name, when it ended, and the members that it waited for, if known.
type Stage = (&'static str, Instant, Option<String>);

/// The slow-request log. See the [module](self).
#[derive(Debug)]
pub struct SlowRequests {
    metrics: Arc<Metrics>,
    /// The current leader, and the time at which this node learned of it.
    leader: Option<(NodeId, Instant)>,
}

impl SlowRequests {
    /// Logs through `metrics`, which has the threshold.
    pub const fn new(metrics: Arc<Metrics>) -> Self {
        Self { metrics, leader: None }
    }

    /// Records the current leader. If the leader has changed, `now` is recorded as the time of the change.
    pub fn set_leader(&mut self, leader: Option<NodeId>, now: Instant) {
        if self.leader.map(|(known, _)| known) != leader {
            self.leader = leader.map(|leader| (leader, now));
        }
    }

    /// Logs a request that completed at `now`, if it was slow. For a write on the leader, `batch` holds the timings of
    /// the batch that contained the write.
    pub fn finish(&self, timing: &Timing, batch: Option<&Batch>, node: &Node, now: Instant) {
        let total = now.saturating_duration_since(timing.sent_at);
        self.metrics.if_slow(total, timing.method.is_write(), |others| {
            let stages = self.stages(timing, batch, &node.status(), now);
            self.metrics.log_slow(
                timing.method.name(),
                timing.origin(),
                total,
                slowest(timing.sent_at, stages),
                others,
            );
        });
    }

    /// The stages that a request went through, in order.
    fn stages(&self, timing: &Timing, batch: Option<&Batch>, status: &Status, now: Instant) -> Vec<Stage> {
        let local = |stage, until| (stage, until, Some(status.name.clone()));
        let mut stages = vec![local("mailbox", timing.taken_at)];
        if matches!(timing.method, Method::Local(_)) {
            stages.push(local("local", now));
            return stages;
        }
        stages.push(("election", self.leader.map_or(now, |(_, since)| since), None));
        if let Some(dequeued_at) = timing.dequeued_at {
            stages.push(local("queue", dequeued_at));
        }
        if let Some(batch) = batch {
            stages.push(local("queue", batch.left_at));
            stages.push(("majority", batch.left_at + batch.majority, Some(batch.completed_by.to_string())));
        } else if status.leader == Some(status.header.node) {
            stages.push(("majority", now, unacknowledged(status).filter(|_| timing.method.is_write())));
        } else {
            let leader = status.members.iter().find(|member| Some(member.id) == status.leader);
            let done_at = timing.leader_done_at.unwrap_or(now);
            stages.push(("leader", done_at, leader.map(|leader| leader.name.clone())));
        }
        stages.push(local("apply", now));
        stages
    }
}

/// On a leader: the voters that have not acknowledged the first uncommitted entry, if there is one.
fn unacknowledged(status: &Status) -> Option<String> {
    let voters = status.members.iter().filter(|member| !member.learner);
    let behind = voters.filter(|voter| voter.match_index.is_some_and(|index| index <= status.commit_index));
    let names: Vec<_> = behind.map(|voter| voter.name.as_str()).collect();
    (status.last_index > status.commit_index && !names.is_empty()).then(|| names.join(","))
}

/// Returns the longest stage and its duration. A stage is measured from the time at which all earlier stages had ended.
fn slowest(start: Instant, stages: Vec<Stage>) -> (&'static str, Duration, Option<String>) {
    let mut began = start;
    let durations = stages.into_iter().map(|(stage, until, member)| {
        let took = until.saturating_duration_since(began);
        began += took;
        (stage, took, member)
    });
    durations
        .max_by_key(|(_, took, _)| *took)
        .expect("a request's timings should include at least its wait in the actor's queue")
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_stage_that_ended_before_the_request_began_takes_no_time() {
        let origin = Instant::now();
        let at = |ms| origin + Duration::from_millis(ms);
        let n2 = Some("n2".to_owned());
        let stages = vec![
            ("mailbox", at(1010), None),
            ("election", at(0), None),
            ("leader", at(1040), n2.clone()),
            ("apply", at(1060), None),
        ];
        assert_eq!(slowest(at(1000), stages), ("leader", Duration::from_millis(30), n2));
    }
}
