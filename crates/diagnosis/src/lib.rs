//! Diagnoses cluster problems from the statuses of the nodes.
//!
//! `lograft doctor`, `status`, `/readyz?verbose` and the web console all use this crate. They differ only in
//! which nodes they query: `doctor` queries every member, and a node's status can also include the results of its own
//! peer queries. Members that were not queried are not reported on.
//!
//! Each finding states the problem, followed by the least destructive remedy.
//!
//! Caveat: an election in progress looks like a fault. See [`is_settled`].

#![forbid(unsafe_code)]
#![allow(missing_docs, reason = "this crate is internal to the lograft binary")]

mod cluster;
mod incidents;
mod memory;
mod probe_failure;
mod rejoin;
mod upgrade;
mod uploads;
mod write_blockers;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use lograft_net::tls::TlsFailure;
use lograft_proto::v1;
use serde::Serialize;

pub use cluster::term;
use cluster::{Cluster, failure, node_id};
use probe_failure::ProbeFailure;
pub use upgrade::{MemberVersion, Upgrade, UpgradeState};
pub use uploads::{backup_flags, is_backup_behind, last_backup_check, newest_backed_up, usual_backup};

/// The p99 flush latency above which a disk is reported as slow. Slow flushes delay every write, and may cause a
/// leader change.
pub const SLOW_FLUSH: Duration = Duration::from_millis(50);

/// The title of the section in docs/guide/troubleshooting.md on quorum loss. The constants below name other sections.
pub const NO_MAJORITY: &str = "Quorum is lost";
pub const NO_LEADER: &str = "A member has no leader";
pub const COMMIT_STALLED: &str = "Commits are stalled";
pub const TWO_CLUSTERS: &str = "There are two clusters";
pub const LOG_CORRUPT: &str = "A log is corrupt";
pub const CORRUPTION: &str = "A node reports corruption";
pub const STATES_DIFFER: &str = "The members disagree";
pub const DIRECTORY_LOST: &str = "A data directory is lost";
pub const DISK_FULL: &str = "A disk is full";
pub const MEMORY_FULL: &str = "Memory is full";
pub const AUDIT_LOG: &str = "The audit log cannot be written";
pub const BACKUP_BEHIND: &str = "The backup is behind";
pub const DISK_SLOW: &str = "A disk is slow";
pub const CERTIFICATE_EXPIRED: &str = "A certificate has expired";

/// Formats a parenthesized reference to a section of the troubleshooting guide.
pub fn see(section: &str) -> String {
    format!(" (`lograft help troubleshooting`, \"{section}\")")
}

/// Formats a clause, to follow a finding about disk space, that names a `replaced-ID` directory.
pub fn replaced_advice(name: &str, size_bytes: u64) -> String {
    format!(
        "; {name} in the data directory takes {} MB for the files of a replaced member, which the node does not \
         need: move it away or delete it",
        size_bytes.div_ceil(1_000_000)
    )
}

/// Formats a duration in one unit, rounded down.
fn short_duration(duration_ms: u64) -> String {
    match duration_ms / 1000 {
        seconds @ ..120 => format!("{seconds} s"),
        seconds @ 120..7200 => format!("{} min", seconds / 60),
        seconds => format!("{} h", seconds / 3600),
    }
}

/// The severity of a finding, in ascending order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Grade {
    Ok,
    Warning,
    Error,
}

/// The result of one check.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Finding {
    pub grade: Grade,
    /// The affected member; `None` if the finding concerns several members or none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub member: Option<String>,
    /// The description, followed by the remedy if there is a problem.
    pub text: String,
}

impl Finding {
    pub fn ok(text: impl Into<String>) -> Self {
        Self { grade: Grade::Ok, member: None, text: text.into() }
    }

    pub fn warning(text: impl Into<String>) -> Self {
        Self { grade: Grade::Warning, ..Self::ok(text) }
    }

    pub fn error(text: impl Into<String>) -> Self {
        Self { grade: Grade::Error, ..Self::ok(text) }
    }

    /// Attributes the finding to `member`.
    fn for_member(self, member: &str) -> Self {
        Self { member: Some(member.to_owned()), ..self }
    }
}

/// The verdict on a cluster.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Health {
    /// No check found an error. There may be warnings.
    Healthy,
    /// There are errors, but the cluster is known to accept writes.
    Degraded,
    Unhealthy,
}

impl Health {
    /// `findings` is the result of [`diagnose`] for `asked`.
    pub fn new(asked: &[Inquiry<'_>], findings: &[Finding]) -> Self {
        let accepts_writes =
            |status: &v1::StatusResponse| status.role == "leader" && status.write_blockers.is_empty();
        if findings.iter().all(|finding| finding.grade < Grade::Error) {
            Self::Healthy
        } else if is_settled(asked)
            && clusters(asked).values().flat_map(Cluster::statuses).any(accepts_writes)
        {
            Self::Degraded
        } else {
            Self::Unhealthy
        }
    }

    pub const fn as_str(self) -> &'static str {
        match self {
            Self::Healthy => "healthy",
            Self::Degraded => "degraded",
            Self::Unhealthy => "unhealthy",
        }
    }
}

/// Why a node did not return its status.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// No connection could be made.
    #[error("cannot connect: {0}")]
    BadConnection(String),
    /// The node runs, but TLS has failed.
    #[error("cannot connect: {0}")]
    Tls(String, TlsFailure),
    /// The node has an empty data directory. The text is its status.
    #[error("{0}")]
    Rejoining(String),
    /// The caller is not authenticated, or lacks the permission.
    #[error("{0}")]
    Denied(String),
    /// Any other failure.
    #[error("{0}")]
    Failed(String),
}

/// A status query to one node, and its result.
#[derive(Clone, Copy, Debug)]
pub struct Inquiry<'a> {
    /// The endpoint or member name that was queried.
    pub at: &'a str,
    /// Whether the user specified this address, which makes a failed query an error rather than a warning. If false,
    /// the address came from the member list.
    pub is_named: bool,
    pub answer: &'a Result<v1::StatusResponse, Error>,
}

impl<'a> Inquiry<'a> {
    /// Wraps the responses from endpoints that the user gave explicitly.
    pub fn named(answers: &'a [(String, Result<v1::StatusResponse, Error>)]) -> Vec<Self> {
        answers.iter().map(|(at, answer)| Self { at, is_named: true, answer }).collect()
    }
}

/// Runs all checks and returns the findings, most severe first.
pub fn diagnose(asked: &[Inquiry<'_>]) -> Vec<Finding> {
    let clusters = clusters(asked);
    let mut findings = Vec::new();
    if clusters.len() > 1 {
        findings.push(multiple_clusters_finding(&clusters));
    }
    for (id, cluster) in &clusters {
        // After a double bootstrap, skip the other checks, which would mix up the two cluster instances.
        for mut finding in
            cluster.check_double_bootstrap().map_or_else(|| cluster.run_checks(), |finding| vec![finding])
        {
            if clusters.len() > 1 {
                finding.text = format!("cluster {id}: {}", finding.text);
            }
            findings.push(finding);
        }
    }
    for (at, error) in asked.iter().filter(|asked| asked.is_named).filter_map(failure) {
        if clusters.values().any(|cluster| cluster.member_at(at).is_some()) {
            continue;
        }
        // A node that has just started does not have the other members' client URLs yet.
        let hidden: Vec<_> = clusters.values().flat_map(Cluster::without_address).collect();
        let is_reported =
            |name: &str| findings.iter().any(|found: &Finding| found.member.as_deref() == Some(name));
        if let [one] = hidden.as_slice()
            && clusters.values().any(|cluster| cluster.awaits(one))
            && is_reported(one)
        {
            // The address probably belongs to the added member that has not started yet, which is already reported.
            continue;
        }
        let whose = match hidden.as_slice() {
            _ if clusters.is_empty() => String::new(),
            [] => "; no member advertises this client address: check that it is correct".to_owned(),
            hidden => format!("; this address may belong to {}", hidden.join(" or ")),
        };
        findings.push(Finding::error(ProbeFailure::Direct(error).describe(at, false) + &whose));
    }
    findings.sort_by_key(|finding| Reverse(finding.grade));
    findings.dedup();
    findings
}

/// Checks that a data directory is the one that its cluster has on record for the member. Returns `None` if no node
/// responded. `added_index` is the log index of the membership change that added the member.
pub fn check_data_dir(
    asked: &[Inquiry<'_>],
    dir: &str,
    cluster_id: u64,
    node_id: u64,
    incarnation: u64,
    added_index: u64,
) -> Option<Finding> {
    if cluster_id == 0 {
        return Some(Finding::warning(format!(
            "{dir} belongs to no cluster yet: unless its node is rejoining, it will join once it is added with \
             `lograft member add NAME URL`"
        )));
    }
    let clusters = clusters(asked);
    let Some(cluster) = clusters.get(&cluster_id) else {
        let other = clusters.keys().next()?;
        let text =
            format!("{dir} belongs to cluster {cluster_id}, but the queried nodes belong to cluster {other}");
        return Some(Finding::warning(text + &see(TWO_CLUSTERS)));
    };
    let Some(member) = cluster.members().iter().find(|member| member.id == node_id) else {
        if cluster.newest().is_none_or(|status| status.configuration_index < added_index) {
            return Some(Finding::warning(format!(
                "{dir} belongs to a newly added member, and the responding nodes have not yet applied that \
                 membership change: keep the directory, and start the other members"
            )));
        }
        // The id does not prove that the queried nodes are the same instance of the cluster.
        let text = format!(
            "the node that owns {dir} is no longer a member, or the cluster was bootstrapped again: start the node, \
             which reports if it was removed"
        );
        return Some(Finding::error(text));
    };
    let name = &member.name;
    Some(if member.incarnation == 0 || member.incarnation == incarnation {
        Finding::ok(format!("{dir} is the data directory that the cluster has on record for {name}"))
    } else {
        Finding::error(format!(
            "{dir} is not the data directory that the cluster has on record for {name}: start {name} with its \
             original directory"
        ))
    })
}

/// Returns the progress of the cluster's upgrade; `None` if no node responded. The nodes must belong to one cluster.
pub fn upgrade(asked: &[Inquiry<'_>]) -> Option<Upgrade> {
    clusters(asked).values().next().map(Upgrade::new)
}

/// Returns the leader's name and term.
pub fn leader(asked: &[Inquiry<'_>]) -> Option<(String, u64)> {
    let clusters = clusters(asked);
    let found = clusters.values().find_map(|cluster| Some((cluster, cluster.leader()?)));
    found.map(|(cluster, (id, term))| (cluster.name(id), term))
}

/// Whether no election is in progress: in each cluster, all responding members agree on a leader that has a quorum.
pub fn is_settled(asked: &[Inquiry<'_>]) -> bool {
    clusters(asked).values().all(Cluster::is_settled)
}

/// Returns the client endpoints of members that have not been queried yet.
pub fn unasked(asked: &[Inquiry<'_>]) -> Vec<String> {
    let urls = clusters(asked).into_values().flat_map(|cluster| {
        let answers = |id| cluster.answers.iter().any(|(_, status)| node_id(status) == id);
        let silent = cluster.members().iter().filter(|member| !answers(member.id));
        silent.flat_map(|member| cluster.member_endpoints(member.id)).collect::<BTreeSet<_>>()
    });
    urls.filter(|url| !asked.iter().any(|asked| asked.at == url)).collect()
}

/// Groups the responding nodes by cluster ID.
fn clusters<'a>(asked: &[Inquiry<'a>]) -> BTreeMap<u64, Cluster<'a>> {
    let mut clusters: BTreeMap<u64, Cluster<'a>> = BTreeMap::new();
    for asked in asked {
        if let Ok(status) = asked.answer {
            let id = status.header.as_ref().map_or(0, |header| header.cluster_id);
            clusters.entry(id).or_default().answers.push((asked.at, status));
        }
    }
    for cluster in clusters.values_mut() {
        cluster.asked = asked.to_vec();
    }
    clusters
}

/// The finding for endpoints that belong to different clusters.
fn multiple_clusters_finding(clusters: &BTreeMap<u64, Cluster<'_>>) -> Finding {
    let each = clusters.iter().map(|(id, cluster)| {
        let nodes = cluster.answers.iter().map(|(at, status)| format!("{} at {at}", status.name));
        format!("cluster {id} has {}", nodes.collect::<Vec<_>>().join(", "))
    });
    Finding::error(format!(
        "these nodes belong to {} clusters with separate data ({}): find the cluster that has your keys (`lograft \
         list --count-only`), and point all clients at it; back up the other cluster before decommissioning it{}",
        clusters.len(),
        each.collect::<Vec<_>>().join("; "),
        see(TWO_CLUSTERS)
    ))
}

#[cfg(test)]
mod tests;
