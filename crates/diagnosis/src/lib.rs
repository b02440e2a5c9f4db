//! What is wrong with a cluster, judged from what its nodes say.
//!
//! `lograft doctor`, `status` and `top`, `/readyz?verbose`, and the page of a node all judge here. They differ only in whom
//! they ask: the doctor asks everybody, and a node also says how the other members have answered it. Nothing is said of a
//! member that nobody has asked.
//!
//! Each finding names what is wrong, and then the least harmful thing to do.
//!
//! Caveat: an election takes a moment, and looks like a fault meanwhile. See [`is_settled`].

#![forbid(unsafe_code)]
#![allow(missing_docs, reason = "only the program uses it")]

mod cluster;
mod write_blockers;

use std::cmp::Reverse;
use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use lograft_proto::v1;
use serde::Serialize;

use cluster::{Cluster, ProbeFailure, failure, node_id};

/// Slower flushes make every write wait, and may cost a leader its leadership.
pub const SLOW_FLUSH: Duration = Duration::from_millis(50);

/// Sections of docs/OPERATIONS.md that findings name.
pub const NO_MAJORITY: &str = "No majority answers";
pub const NO_LEADER: &str = "A member knows no leader";
pub const COMMIT_STALLED: &str = "The leader commits nothing";
pub const TWO_CLUSTERS: &str = "There are two clusters";
pub const LOG_CORRUPT: &str = "A log is damaged";
pub const DISK_FULL: &str = "A disk is full";
pub const AUDIT_LOG: &str = "The audit log cannot be written";
pub const DISK_SLOW: &str = "A disk is slow";
pub const CERTIFICATE_EXPIRED: &str = "A certificate has expired";

/// Where to read more, in brackets.
pub fn see(section: &str) -> String {
    format!(" (docs/OPERATIONS.md, \"{section}\")")
}

/// What is found, the worst last in this order.
#[derive(Clone, Copy, Debug, PartialEq, Eq, PartialOrd, Ord, Serialize)]
#[serde(rename_all = "lowercase")]
pub enum Grade {
    Ok,
    Warning,
    Wrong,
}

/// One thing that was found.
#[derive(Clone, Debug, PartialEq, Eq, Serialize)]
pub struct Finding {
    pub grade: Grade,
    /// The member that it is about; absent if it is about several, or none.
    #[serde(skip_serializing_if = "Option::is_none")]
    pub member: Option<String>,
    /// What it is, and what to do if it is not good.
    pub text: String,
}

impl Finding {
    pub fn ok(text: impl Into<String>) -> Self {
        Self { grade: Grade::Ok, member: None, text: text.into() }
    }

    pub fn warning(text: impl Into<String>) -> Self {
        Self { grade: Grade::Warning, ..Self::ok(text) }
    }

    pub fn wrong(text: impl Into<String>) -> Self {
        Self { grade: Grade::Wrong, ..Self::ok(text) }
    }

    /// The same about this member.
    fn for_member(self, member: &str) -> Self {
        Self { member: Some(member.to_owned()), ..self }
    }
}

/// Why a node did not return its status.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Error {
    /// No connection could be made.
    #[error("cannot connect: {0}")]
    BadConnection(String),
    /// The caller is not authenticated, or lacks the permission.
    #[error("{0}")]
    Denied(String),
    /// Any other failure.
    #[error("{0}")]
    Failed(String),
}

/// A node that was asked for its status.
#[derive(Clone, Copy, Debug)]
pub struct Inquiry<'a> {
    /// Where it was asked.
    pub at: &'a str,
    /// Somebody has named this address, so a node must answer there. Otherwise a member gives it to its clients.
    pub is_named: bool,
    pub answer: &'a Result<v1::StatusResponse, Error>,
}

impl<'a> Inquiry<'a> {
    /// The nodes at these addresses, which somebody has named.
    pub fn named(answers: &'a [(String, Result<v1::StatusResponse, Error>)]) -> Vec<Self> {
        answers.iter().map(|(at, answer)| Self { at, is_named: true, answer }).collect()
    }
}

/// All findings, the worst first.
pub fn diagnose(asked: &[Inquiry<'_>]) -> Vec<Finding> {
    let clusters = clusters(asked);
    let mut findings = Vec::new();
    if clusters.len() > 1 {
        findings.push(multiple_clusters_finding(&clusters));
    }
    for (id, cluster) in &clusters {
        // Whatever else could be said would mix them up.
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
        // A node that has just started does not know yet where clients reach the others.
        let hidden: Vec<_> = clusters.values().flat_map(Cluster::without_address).collect();
        let is_reported =
            |name: &str| findings.iter().any(|found: &Finding| found.member.as_deref() == Some(name));
        if let [one] = hidden.as_slice()
            && clusters.values().any(|cluster| cluster.awaits(one))
            && is_reported(one)
        {
            // It has not run yet, which is said already.
            continue;
        }
        let whose = match hidden.as_slice() {
            _ if clusters.is_empty() => String::new(),
            [] => "; no member gives this address to its clients: is it right?".to_owned(),
            hidden => format!("; it may be {}", hidden.join(" or ")),
        };
        findings.push(Finding::wrong(ProbeFailure::Direct(error).describe(at, false) + &whose));
    }
    findings.sort_by_key(|finding| Reverse(finding.grade));
    findings.dedup();
    findings
}

/// What the cluster of a data directory says about it, if one of its nodes has answered: another directory may have taken its
/// place. `added_index`: the entry that added its node.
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
            "{dir} belongs to no cluster yet: its node joins as soon as `lograft member add NAME URL` has told the members of it"
        )));
    }
    let clusters = clusters(asked);
    let Some(cluster) = clusters.get(&cluster_id) else {
        let other = clusters.keys().next()?;
        let text =
            format!("{dir} is of cluster {cluster_id}, and the nodes that were asked are of cluster {other}");
        return Some(Finding::warning(text + &see(TWO_CLUSTERS)));
    };
    let Some(member) = cluster.members().iter().find(|member| member.id == node_id) else {
        if cluster.newest().is_none_or(|status| status.configuration_index < added_index) {
            return Some(Finding::warning(format!(
                "the nodes that have answered do not know yet that the node of {dir} was added: keep the directory, and \
                 start the other members"
            )));
        }
        let text = format!("the node of {dir} is no member of its cluster any more: delete the directory");
        return Some(Finding::wrong(text));
    };
    let name = &member.name;
    Some(if member.incarnation == 0 || member.incarnation == incarnation {
        Finding::ok(format!("{dir} is the directory by which the cluster knows {name}"))
    } else {
        Finding::wrong(format!(
            "the cluster knows {name} by another data directory than {dir}: start that one"
        ))
    })
}

/// Who leads, and in which term.
pub fn leader(asked: &[Inquiry<'_>]) -> Option<(String, u64)> {
    let clusters = clusters(asked);
    let found = clusters.values().find_map(|cluster| Some((cluster, cluster.leader()?)));
    found.map(|(cluster, (id, term))| (cluster.name(id), term))
}

/// Whether no election is going on: in each cluster, all members that answer agree who leads, and so does the leader.
pub fn is_settled(asked: &[Inquiry<'_>]) -> bool {
    clusters(asked).values().all(Cluster::is_settled)
}

/// Where clients reach the members that have not been asked.
pub fn unasked(asked: &[Inquiry<'_>]) -> Vec<String> {
    let urls = clusters(asked).into_values().flat_map(|cluster| {
        let answers = |id| cluster.answers.iter().any(|(_, status)| node_id(status) == id);
        let silent = cluster.members().iter().filter(|member| !answers(member.id));
        silent.flat_map(|member| cluster.member_endpoints(member.id)).collect::<BTreeSet<_>>()
    });
    urls.filter(|url| !asked.iter().any(|asked| asked.at == url)).collect()
}

/// Those that have answered, by their cluster.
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

/// Nodes of different clusters were taken for one.
fn multiple_clusters_finding(clusters: &BTreeMap<u64, Cluster<'_>>) -> Finding {
    let each = clusters.iter().map(|(id, cluster)| {
        let nodes = cluster.answers.iter().map(|(at, status)| format!("{} at {at}", status.name));
        format!("cluster {id} has {}", nodes.collect::<Vec<_>>().join(", "))
    });
    Finding::wrong(format!(
        "these nodes are of {} clusters, which share no keys: {}: let clients use the nodes of one only, and look which \
         one has your keys (`lograft list --count-only`); take a backup of the other before you give it up{}",
        clusters.len(),
        each.collect::<Vec<_>>().join("; "),
        see(TWO_CLUSTERS)
    ))
}

#[cfg(test)]
mod tests;
