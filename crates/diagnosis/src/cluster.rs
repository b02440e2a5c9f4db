//! The checks that apply to the nodes of one cluster.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use super::{
    CERTIFICATE_EXPIRED, DISK_SLOW, Finding, Grade, Inquiry, NO_LEADER, NO_MAJORITY, ProbeFailure,
    SLOW_FLUSH, see,
};
use crate::{Error, Upgrade, rejoin, v1};
use lograft_net::tls::TlsFailure;
use lograft_types::HttpUrl;

/// The replication lag above which a member is reported as possibly slow or partitioned.
const MAX_LAG_ENTRIES: u64 = 10_000;

/// Clock skew above this is reported. A node queries its peers' clocks concurrently and waits for less than a second,
/// so query latency cannot explain a difference this large.
const MAX_CLOCK_SKEW: Duration = Duration::from_secs(2);

/// Advice for running members that cannot reach each other. It does not suggest `lograft member update`, because that
/// command needs a leader.
const ADDRESSES_CHANGED: &str =
    "if their addresses have changed, restart each member with all current peer URLs in --initial-cluster";

/// The nodes of one cluster.
#[derive(Default)]
pub(super) struct Cluster<'a> {
    /// The endpoint and status of each node that responded.
    pub(super) answers: Vec<(&'a str, &'a v1::StatusResponse)>,
    /// All status queries that were made, including failed ones and those to other clusters.
    pub(super) asked: Vec<Inquiry<'a>>,
}

impl<'a> Cluster<'a> {
    /// All known statuses: those returned directly first, then those relayed by other members.
    pub(super) fn statuses(&self) -> impl Iterator<Item = &'a v1::StatusResponse> {
        let own = self.answers.iter().map(|(_, status)| *status);
        own.chain(self.others().filter_map(|(_, other)| other.status.as_ref()))
    }

    /// The results of the status queries that members sent to their peers, each with the querying member's name.
    fn others(&self) -> impl Iterator<Item = (&'a str, &'a v1::OtherMember)> {
        let reported_by = |(_, status): &(&str, &'a v1::StatusResponse)| {
            let status: &'a v1::StatusResponse = status;
            status.others.iter().map(|other| (status.name.as_str(), other))
        };
        self.answers.iter().flat_map(reported_by)
    }

    pub(super) fn member_status(&self, id: u64) -> Option<&'a v1::StatusResponse> {
        self.statuses().find(|status| node_id(status) == id)
    }

    /// A member's status that does not name `leader`, and whose it is. All endpoints of the member are checked, because
    /// one of them may belong to a cloned machine.
    fn not_following(&self, member: &v1::Member, leader: u64) -> Option<(String, &'a v1::StatusResponse)> {
        let answers: Vec<_> =
            self.answers.iter().filter(|(_, status)| node_id(status) == member.id).collect();
        if answers.len() > 1 {
            let (at, status) = answers.into_iter().find(|(_, status)| status.leader_id != leader)?;
            return Some((format!("{} at {at}", member.name), status));
        }
        let status = self.member_status(member.id).filter(|status| status.leader_id != leader)?;
        Some((member.name.clone(), status))
    }

    /// The members as of the newest configuration that any node knows.
    pub(super) fn members(&self) -> &'a [v1::Member] {
        self.newest().map(|status| status.members.as_slice()).unwrap_or_default()
    }

    pub(super) fn newest(&self) -> Option<&'a v1::StatusResponse> {
        self.statuses().max_by_key(|status| (status.configuration_index, status.commit_index))
    }

    /// The name of a member, or its ID if the newest configuration does not list the member.
    pub(super) fn name(&self, id: u64) -> String {
        let member = self.members().iter().find(|member| member.id == id);
        member.map_or_else(|| id.to_string(), |member| member.name.clone())
    }

    /// All client endpoints that any node lists for the member.
    pub(super) fn member_endpoints(&self, id: u64) -> BTreeSet<String> {
        let known = self.statuses().flat_map(|status| &status.members).filter(|member| member.id == id);
        let urls = known.flat_map(|member| &member.client_urls);
        urls.filter_map(|url| Some(HttpUrl::parse_endpoint(url).ok()?.endpoint())).collect()
    }

    /// Finds the member whose client address or name is `at`.
    pub(super) fn member_at(&self, at: &str) -> Option<&'a v1::Member> {
        let at = HttpUrl::parse_endpoint(at).map_or_else(|_| at.to_owned(), |url| url.endpoint());
        self.members()
            .iter()
            .find(|member| member.name == at || self.member_endpoints(member.id).contains(&at))
    }

    /// The names of members that did not respond and have no known client URL.
    pub(super) fn without_address(&self) -> Vec<&'a str> {
        let is_hidden = |member: &&'a v1::Member| {
            self.member_status(member.id).is_none() && self.member_endpoints(member.id).is_empty()
        };
        self.members().iter().filter(is_hidden).map(|member| member.name.as_str()).collect()
    }

    /// Whether the member `name` was added to the cluster but has never started.
    pub(super) fn awaits(&self, name: &str) -> bool {
        self.members().iter().any(|member| member.name == name && has_not_run(member))
    }

    /// The ID and term of the leader with the highest reported term. Leaders of earlier terms have been deposed.
    pub(super) fn leader(&self) -> Option<(u64, u64)> {
        let known = self.statuses().filter(|status| status.leader_id != 0);
        let latest = known.max_by_key(|status| (term(status), status.role == "leader"))?;
        Some((latest.leader_id, term(latest)))
    }

    /// Whether the leader has a quorum, and all responding members, including the leader, report the same leader.
    pub(super) fn is_settled(&self) -> bool {
        let Some((leader, _)) = self.leader() else { return false };
        let leads = self.member_status(leader).is_some_and(|status| status.role == "leader");
        let all_follow = self.members().iter().all(|member| self.not_following(member, leader).is_none());
        leads && !self.voters().is_lost() && all_follow
    }

    /// Returns the voters that decide whether the cluster has a quorum. During a membership change, the voters of the
    /// new configuration need their own majority. If too many of them are down, the leaving voters are omitted.
    fn voters(&self) -> Voters<'a> {
        let staying = self.voters_among(|member| !member.leaving);
        if staying.is_lost() { staying } else { self.voters_among(|_| true) }
    }

    fn voters_among(&self, counts: impl Fn(&v1::Member) -> bool) -> Voters<'a> {
        let all: Vec<_> = self.members().iter().filter(|member| !member.learner && counts(member)).collect();
        let is_running = |member: &&v1::Member| self.member_status(member.id).is_some();
        let (running, missing): (Vec<_>, Vec<_>) = all.iter().copied().partition(is_running);
        let is_down = |member: &&v1::Member| {
            self.probe_failure(member).is_some_and(|probe_failure| probe_failure.is_down())
        };
        let silent = missing.into_iter().filter(is_down).collect();
        Voters { count: all.len(), running, silent }
    }

    /// Runs all checks. Findings about individual members are in member order.
    pub(super) fn run_checks(&self) -> Vec<Finding> {
        let members = self.members();
        let voters = self.voters();
        let leader = self.leader();
        let mut findings = vec![self.check_leader(&voters, leader)];
        for member in members {
            match self.member_status(member.id) {
                Some(status) => findings.extend(self.check_running(member, status, leader)),
                None => findings.extend(self.check_unreachable(member, voters.is_lost())),
            }
            let reports_data_loss = |status: &v1::StatusResponse| {
                status.members.iter().any(|known| known.id == member.id && known.data_loss_count > 0)
            };
            findings.extend(self.check_duplicate_process(member));
            findings.extend(rejoin::findings(self, member));
            if self.statuses().any(reports_data_loss) {
                let name = &member.name;
                let text = format!(
                    "the disk of {name} has lost data: replace the disk, then run `lograft member replace {name}`"
                );
                findings.push(Finding::error(text).for_member(name));
            }
        }
        if voters.count > 0 && voters.count.is_multiple_of(2) {
            findings.push(Finding::warning(format!(
                "{} voters tolerate no more failures than {}: add a member, or remove one",
                voters.count,
                voters.count - 1
            )));
        }
        findings.extend(self.check_non_members(leader));
        findings.extend(self.check_state_hashes());
        findings.extend(self.check_clock_skew());
        findings.extend(self.check_trusted_cas("clients", "--trusted-ca-file"));
        findings.extend(self.check_trusted_cas("peers", "--peer-trusted-ca-file"));
        findings.extend(super::memory::findings(self));
        findings.extend(Upgrade::new(self).finding());
        let running: Vec<_> = members.iter().filter_map(|member| self.member_status(member.id)).collect();
        findings.extend(super::uploads::findings(&running));
        // Without a leader and a quorum, no member is ready.
        if leader.is_some() && !voters.is_lost() {
            findings.extend(self.check_readiness(&findings));
        }
        findings
    }

    /// Reports the members that are not ready, except those for which an error was `found`, which names the cause.
    fn check_readiness(&self, found: &[Finding]) -> Vec<Finding> {
        let mut findings = Vec::new();
        for member in self.members() {
            let name = &member.name;
            let is_explained = found
                .iter()
                .any(|finding| finding.grade == Grade::Error && finding.member.as_ref() == Some(name));
            if !is_explained
                && let Some(v1::StatusResponse { not_ready: why, .. }) = self.member_status(member.id)
                && !why.is_empty()
            {
                let text = format!(
                    "{name} is not ready ({why}): if this lasts, check its log, disk, CPU and network"
                );
                findings.push(Finding::error(text).for_member(name));
            }
        }
        findings
    }

    /// Checks that the cluster has a leader and a quorum.
    fn check_leader(&self, voters: &Voters<'_>, leader: Option<(u64, u64)>) -> Finding {
        let count = voters.count;
        let majority = voters.majority();
        let running = voters.running.len();
        let silent: Vec<_> =
            voters.silent.iter().map(|member| rejoin::what_to_bring_back(self, member)).collect();
        let silent = silent.join(" or ");
        if voters.is_lost() {
            // If the missing voters were queried only through a peer, they may be running and that peer partitioned.
            let is_alone = voters
                .silent
                .iter()
                .all(|member| matches!(self.probe_failure(member), Some(ProbeFailure::ViaPeer(..))));
            let text = match (leader, voters.running.as_slice()) {
                (Some((leader, _)), _) => format!(
                    "{} leads, but only {running} of {count} voters answered, and a quorum needs {majority}: bring \
                     back {silent}",
                    self.name(leader)
                ),
                (None, [one]) if is_alone => format!(
                    "{} cannot reach a majority of the {count} voters, so it has no leader and rejects writes: \
                     start {silent}, or, if they are running, check the network and the peer certificates",
                    one.name
                ),
                (None, _) => format!(
                    "quorum is lost, so there is no leader and writes fail: {majority} of {count} voters must run, \
                     but {running} answered; bring back {silent}, and the cluster resumes without data loss. Only \
                     if their disks are permanently lost, stop a surviving member and run `lograft recover` on its \
                     data directory"
                ),
            };
            let moved = if is_alone { format!("; {ADDRESSES_CHANGED}") } else { String::new() };
            return Finding::error(text + &moved + &see(NO_MAJORITY));
        }
        if let Some((leader, term)) = leader {
            return Finding::ok(format!("{} leads {count} voters in term {term}", self.name(leader)));
        }
        if running < majority {
            let answering: BTreeSet<_> =
                self.answers.iter().map(|(_, status)| status.name.as_str()).collect();
            return Finding::error(format!(
                "{}: no leader is known, so writes are \
                 rejected; {majority} of {count} voters must run and reach each other: \
                 run `lograft doctor` to check all members",
                answering.into_iter().collect::<Vec<_>>().join(" and "),
            ));
        }
        let link_errors = |one: &&v1::Member| {
            let others = voters.running.iter();
            others.filter_map(|other| self.between(&one.name, &other.name)).collect::<Vec<_>>()
        };
        Finding::error(format!(
            "there is no leader, although {running} of {count} voters run: check that they can reach each other's \
             peer ports; \
             {ADDRESSES_CHANGED}; see their logs for details{}",
            in_brackets(&voters.running.iter().flat_map(link_errors).collect::<Vec<_>>())
        ))
    }

    /// Why the member's status could not be fetched; `None` if no query to it failed.
    pub(super) fn probe_failure(&self, member: &v1::Member) -> Option<ProbeFailure<'a>> {
        let mut failed = self.asked.iter().filter_map(failure);
        let here = failed.find(|(at, _)| self.member_at(at).is_some_and(|found| found.id == member.id));
        here.map(|(_, error)| ProbeFailure::Direct(error)).or_else(|| {
            let mut there = self.others();
            let (by, other) =
                there.find(|(_, other)| other.name == member.name && !other.error.is_empty())?;
            Some(ProbeFailure::ViaPeer(by, &other.error))
        })
    }

    fn check_unreachable(&self, member: &v1::Member, is_lost: bool) -> Option<Finding> {
        // The findings about memory or the rejoin name the cause.
        if super::memory::unmet_need(self, member).is_some() || rejoin::leaders_reason(self, member).is_some()
        {
            return None;
        }
        let probe_failure = self.probe_failure(member)?;
        let name = &member.name;
        let text = if has_not_run(member) {
            format!(
                "{name} was added, but has not started \
                 yet: start it with the command that `lograft member add` or `replace` \
                 printed, and a new data directory ({})",
                probe_failure.why()
            )
        } else {
            // Do not suggest a replacement without a quorum, because membership cannot change then.
            probe_failure.describe(name, !is_lost)
        };
        let text = match self.known_to_leader(member).filter(|_| member.learner) {
            Some((_, lag)) => format!("{text}; it is a non-voting learner, and lags by {lag} entries"),
            None => text,
        };
        Some(Finding::error(text).for_member(name))
    }

    /// The leader's member list entry for `member`, and the member's replication lag in log entries.
    pub(super) fn known_to_leader(&self, member: &v1::Member) -> Option<(&'a v1::Member, u64)> {
        let leader = self.statuses().find(|status| status.role == "leader")?;
        let known = leader.members.iter().find(|known| known.id == member.id)?;
        Some((known, leader.last_index.saturating_sub(known.match_index)))
    }

    /// Checks a running member's reachability, version, leader, disk and lag. `leader` is the leader's ID and term.
    fn check_running(
        &self,
        member: &v1::Member,
        status: &v1::StatusResponse,
        leader: Option<(u64, u64)>,
    ) -> Vec<Finding> {
        let mut findings = self.check_reachability(member);
        findings.extend(self.check_feature_level(status).or_else(|| self.check_follower(member, leader)));
        findings.extend(Self::check_host(&member.name, status));
        findings.extend(self.check_progress(member, status));
        findings.into_iter().map(|finding| finding.for_member(&member.name)).collect()
    }

    /// Reports the addresses at which a running member is and is not reachable.
    fn check_reachability(&self, member: &v1::Member) -> Vec<Finding> {
        let name = &member.name;
        let mut findings = Vec::new();
        match self.answers.iter().find(|(_, status)| node_id(status) == member.id) {
            // The member was queried by name, so there is no address to show.
            Some((at, _)) if at == name => findings.push(Finding::ok(format!("{name} answers"))),
            Some((at, _)) => findings.push(Finding::ok(format!("{name} answers at {at}"))),
            None => findings.push(Finding::ok(format!("{name} is running, according to another member"))),
        }
        for asked in &self.asked {
            let Some((at, error)) = failure(asked) else { continue };
            if self.member_at(at).is_none_or(|found| found.id != member.id) {
                continue;
            }
            let has_expired = matches!(error, Error::Tls(_, TlsFailure::Expired));
            let text = if has_expired {
                ProbeFailure::Direct(error).describe(name, false)
            } else {
                format!(
                    "{name} is running, but is unreachable from here at {at} ({error}): check the address and any firewall"
                )
            };
            // An address from the member list may be on a private network, so failing to reach it is only a warning.
            let grade = if asked.is_named || has_expired { Grade::Error } else { Grade::Warning };
            findings.push(Finding { grade, member: None, text });
        }
        findings
    }

    /// Reports a member whose version is too old for the cluster's feature level.
    fn check_feature_level(&self, status: &v1::StatusResponse) -> Option<Finding> {
        let own = status.members.iter().find(|member| member.id == node_id(status))?.feature_level;
        let needed = self.statuses().map(|status| status.feature_level).max()?;
        (own < needed).then(|| {
            Finding::error(format!(
                "{} runs version {} with feature level {own}, but the cluster uses {needed}, so the other members \
                 reject it: upgrade it to {}",
                status.name, status.version, super::upgrade::program_at(needed)
            ))
        })
    }

    /// Checks that a running member follows the current leader.
    fn check_follower(&self, member: &v1::Member, leader: Option<(u64, u64)>) -> Option<Finding> {
        // The cluster rejects a second process with the same member ID. `check_duplicate_process` reports that.
        if !self.copy_urls(member.id).is_empty() {
            return None;
        }
        if let Some((leader, term)) = leader
            && let Some((who, status)) = self.not_following(member, leader)
        {
            let name = &member.name;
            let leader = self.name(leader);
            let knows = match status.leader_id {
                0 => "knows no leader".to_owned(),
                other => format!("still follows {} as its leader", self.name(other)),
            };
            let reasons = [self.between(name, &leader), self.between(&leader, name)];
            return Some(Finding::error(format!(
                "{who} {knows} and rejects writes, although {leader} leads in term {term}. The two nodes must be \
                 able to reach each other's peer ports: check the peer URLs, the network, the peer certificates \
                 and the log of {name}{}{}",
                in_brackets(&reasons.into_iter().flatten().collect::<Vec<_>>()),
                see(NO_LEADER)
            )));
        }
        self.check_peer_address(member)
    }

    /// Checks what a node reports about itself: its reasons for rejecting writes, its warnings and its flush latency.
    fn check_host(name: &str, status: &v1::StatusResponse) -> Vec<Finding> {
        let mut findings = super::write_blockers::findings(name, status);
        findings.extend(super::incidents::findings(name, status));
        for port in &status.ports {
            let has_passed = |time_s: u64| (1..status.clock_ms / 1000).contains(&time_s);
            if has_passed(port.certificate_expires) || has_passed(port.ca_expires) {
                let text = format!("{name} cannot use TLS for {}: a certificate has expired", port.audience);
                findings.push(Finding::error(text + &see(CERTIFICATE_EXPIRED)));
            }
        }
        findings.extend(status.warnings.iter().map(|warning| Finding::warning(format!("{name}: {warning}"))));
        let flushes = status.latencies.iter().find(|latency| latency.stage == "flush");
        let flushes = Duration::from_micros(flushes.map_or(0, |latency| latency.p99_us));
        if flushes > SLOW_FLUSH {
            findings.push(Finding::warning(format!(
                "the disk of {name} is slow, p99 flush latency is {flushes:.0?}: run `lograft doctor --data-dir \
                 DIR` on its machine for details{}",
                see(DISK_SLOW)
            )));
        }
        findings
    }

    /// Reports a running member's lag and, for a learner, when it will be promoted.
    fn check_progress(&self, member: &v1::Member, status: &v1::StatusResponse) -> Vec<Finding> {
        let name = &member.name;
        let mut findings = Vec::new();
        let committed = self.statuses().map(|status| status.commit_index).max().unwrap_or_default();
        let lag = committed.max(status.last_index).saturating_sub(status.applied_index);
        // A member that is not ready gets an error with the same advice.
        if lag > MAX_LAG_ENTRIES && status.not_ready.is_empty() {
            findings.push(Finding::warning(format!(
                "{name} lags by {lag} entries: check its disk, CPU and network"
            )));
        }
        if member.learner && super::memory::unmet_need(self, member).is_none() {
            let vote = if member.no_auto_promote {
                format!("promote it with `lograft member promote {name}`")
            } else {
                "it will be promoted once it has caught up".to_owned()
            };
            let text = format!("{name} is a non-voting learner, and lags by {lag} entries: {vote}");
            let known = self.known_to_leader(member);
            findings.push(if known.is_none_or(|(known, _)| known.progress == "replicate") {
                Finding::ok(text)
            } else {
                Finding::warning(text + "; if it does not catch up soon, check the log of the leader")
            });
        }
        findings
    }

    /// Describes the error and peer URL of a failed status query from member `one` to member `other`.
    fn between(&self, one: &str, other: &str) -> Option<String> {
        let found =
            self.others().find(|(by, asked)| *by == one && asked.name == other && !asked.error.is_empty())?;
        let member = self.members().iter().find(|member| member.name == other);
        let at = member.and_then(|member| member.peer_urls.first());
        let at = at.map_or(String::new(), |url| format!(" at {url}"));
        Some(format!("{one} cannot reach {other}{at}: {}", found.1.error))
    }

    /// Reports a healthy follower that is unreachable at its configured peer URL. Replication to such a follower works
    /// only as long as its peers remember its actual address.
    fn check_peer_address(&self, member: &v1::Member) -> Option<Finding> {
        let name = &member.name;
        let (by, _) = self.others().find(|(_, other)| other.name == *name && !other.error.is_empty())?;
        Some(Finding::warning(format!(
            "{name} is running, but {}: if its peer URL has changed, run `lograft member update {name} URL`",
            self.between(by, name)?
        )))
    }

    /// The client URLs of rejected processes that run with a copy of the member's data directory.
    fn copy_urls(&self, id: u64) -> BTreeSet<&'a str> {
        let known = self.statuses().flat_map(|status| &status.members).filter(|member| member.id == id);
        known.flat_map(|member| &member.copy_urls).map(String::as_str).collect()
    }

    fn check_duplicate_process(&self, member: &v1::Member) -> Option<Finding> {
        let name = &member.name;
        let copies = self.copy_urls(member.id);
        let copies = copies.into_iter().collect::<Vec<_>>().join(" and ");
        (!copies.is_empty()).then(|| {
            let text = format!(
                "two processes run as {name}, with copies of one data directory. The cluster rejects the process \
                 that serves clients at {copies}: stop that process permanently. If {name} \
                 has only just restarted, this may be a false alarm: first check again in a minute"
            );
            Finding::error(text).for_member(name)
        })
    }

    /// Detects a cluster that was bootstrapped or restored twice with the same flags. Both instances have the same
    /// cluster ID, but their initial members have different incarnations (the random IDs of their data directories).
    pub(super) fn check_double_bootstrap(&self) -> Option<Finding> {
        let initial_members = |status: &'a v1::StatusResponse| {
            status.members.iter().filter(|member| member.pinned && member.added_index == 0)
        };
        let differ = |first, other| {
            initial_members(first).any(|known| {
                initial_members(other)
                    .any(|member| known.id == member.id && known.incarnation != member.incarnation)
            })
        };
        let (first, other) = self
            .statuses()
            .find_map(|first| Some((first, self.statuses().find(|other| differ(first, other))?)))?;
        Some(Finding::error(format!(
            "{} and {} belong to two separate instances of the cluster, which was bootstrapped or restored twice \
             with the same flags: find the instance that has your keys (`lograft list --count-only \
             --serializable`), stop the nodes of the other, and check again{}",
            first.name,
            other.name,
            see(super::TWO_CLUSTERS)
        )))
    }

    /// Checks responding nodes that the newest known configuration does not list. Such a node was either removed, or
    /// added so recently that no responding node has applied the membership change.
    fn check_non_members(&self, leader: Option<(u64, u64)>) -> Vec<Finding> {
        let newest = self.newest().map_or(0, |status| status.configuration_index);
        let is_member = |id| self.members().iter().any(|member| member.id == id);
        let non_members = self.answers.iter().filter(|(_, status)| !is_member(node_id(status)));
        let findings = non_members.flat_map(|(at, status)| {
            let name = status.name.clone();
            if newest > status.configuration_index {
                let text = format!(
                    "{name} at {at} was removed from the cluster, but is still running: stop it, and remove it from \
                     your clients' endpoints"
                );
                return vec![Finding::error(text).for_member(&name)];
            }
            self.check_running(&v1::Member { id: node_id(status), name, ..Default::default() }, status, leader)
        });
        findings.collect()
    }

    /// Checks that nodes with the same applied index have the same state hash.
    fn check_state_hashes(&self) -> Vec<Finding> {
        let mut states = BTreeMap::new();
        let mut findings = Vec::new();
        // The hash is empty if the caller may not read every value.
        for status in self.statuses().filter(|status| !status.state_hash.is_empty()) {
            let (name, hash) =
                *states.entry(status.applied_index).or_insert((&status.name, &status.state_hash));
            if *hash != status.state_hash {
                findings.push(Finding::error(format!(
                    "{name} and {} differ in their state hash at index {}: a member that differs from a majority repairs \
                     itself within seconds",
                    status.name, status.applied_index
                )));
            }
        }
        findings
    }

    /// Checks that all members trust the same CAs on one port. Any member serves all data, so the most permissive one
    /// decides who has access.
    fn check_trusted_cas(&self, audience: &str, flag: &str) -> Vec<Finding> {
        let mut names_by_hash = BTreeMap::<&str, Vec<&str>>::new();
        for status in self.members().iter().filter_map(|member| self.member_status(member.id)) {
            if let Some(port) = status.ports.iter().find(|port| port.audience == audience) {
                names_by_hash.entry(&port.ca_hash).or_default().push(&status.name);
            }
        }
        let mut findings = Vec::new();
        if let Some(names) = names_by_hash.remove("")
            && !names_by_hash.is_empty()
        {
            findings.push(Finding::warning(format!(
                "{flag} is missing on {}, where {audience} need no certificate: set it on all members",
                names.join(" and ")
            )));
        }
        if names_by_hash.len() > 1 {
            let groups: Vec<_> = names_by_hash.values().map(|names| names.join(" and ")).collect();
            findings.push(Finding::warning(format!(
                "the members trust different CAs for {audience} ({}): install the same {flag} on all members",
                groups.join(" versus ")
            )));
        }
        findings
    }

    /// Checks for clock skew. Only timestamps that one node collected at the same time are compared.
    fn check_clock_skew(&self) -> Option<Finding> {
        self.answers.iter().find_map(|(_, status)| {
            let others = status.others.iter().filter_map(|other| other.status.as_ref());
            let clocks = || others.clone().chain([*status]).filter(|status| status.clock_ms > 0);
            let late = clocks().min_by_key(|status| status.clock_ms)?;
            let early = clocks().max_by_key(|status| status.clock_ms)?;
            let apart = Duration::from_millis(early.clock_ms - late.clock_ms);
            (apart > MAX_CLOCK_SKEW).then(|| {
                Finding::warning(format!(
                    "the clock of {} is {:?} behind that of {}: this affects certificate validation and log \
                     timestamps; synchronize the clocks with NTP",
                    late.name,
                    Duration::from_secs(apart.as_secs()),
                    early.name
                ))
            })
        })
    }
}

/// The voting members, by reachability.
struct Voters<'a> {
    count: usize,
    running: Vec<&'a v1::Member>,
    /// The voters that were queried and did not respond.
    silent: Vec<&'a v1::Member>,
}

impl Voters<'_> {
    fn majority(&self) -> usize {
        self.count / 2 + 1
    }

    /// Whether too many voters are down for a quorum. The leader may not have stepped down yet.
    fn is_lost(&self) -> bool {
        !self.silent.is_empty() && self.count - self.silent.len() < self.majority()
    }
}

/// Whether a member was added to an existing cluster but has never started.
fn has_not_run(member: &v1::Member) -> bool {
    member.incarnation == 0 && member.added_index > 0
}

pub(super) fn failure<'a>(asked: &Inquiry<'a>) -> Option<(&'a str, &'a Error)> {
    Some((asked.at, asked.answer.as_ref().err()?))
}

pub(super) fn node_id(status: &v1::StatusResponse) -> u64 {
    status.header.as_ref().map_or(0, |header| header.node_id)
}

/// The Raft term that a node reports.
pub fn term(status: &v1::StatusResponse) -> u64 {
    status.header.as_ref().map_or(0, |header| header.term)
}

fn in_brackets(reasons: &[String]) -> String {
    if reasons.is_empty() { String::new() } else { format!(" ({})", reasons.join("; ")) }
}
