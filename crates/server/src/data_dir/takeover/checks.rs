//! Checks etcd's data, its members, and the disk and memory that a takeover needs. The checks write nothing.

use lograft_config::{HttpUrl, ServerConfig};
use lograft_diagnosis::Grade;
use lograft_etcd_files::member::{self, Survey};
use lograft_kv::{Capacity, StateMemory, Usage};
use lograft_node::Limits;
use lograft_node::config::limits::MIB;
use lograft_node::space::budget::Budget;
use lograft_os::file_system;
use lograft_service::quote;
use lograft_storage::ETCD_SNAP_DIR;
use lograft_types::{Member, level};

use crate::data_dir::takeover::{self, Owner, members, older_releases};
use crate::data_dir::{in_memory_warning, recommended_disk_bytes};

/// What a snapshot's line has besides the key and the value.
const LINE_OVERHEAD_BYTES: u64 = 120;
/// The four smallest segments of a log.
const MIN_LOG_BYTES: u64 = 4 << 20;

/// The result of one check.
#[derive(Clone, Debug)]
pub struct Finding {
    /// The takeover logs a warning and proceeds. An error stops it while etcd can still use the directory.
    pub grade: Grade,
    /// What was checked, such as `memory`.
    pub topic: &'static str,
    /// What was found and, unless that is fine, the remedy.
    pub text: String,
}

impl Finding {
    /// Creates a finding.
    pub fn new(grade: Grade, topic: &'static str, text: impl Into<String>) -> Self {
        Self { grade, topic, text: text.into() }
    }
}

/// Reads etcd's files, without keeping any values.
pub(crate) fn survey(config: &ServerConfig, progress: &mut dyn FnMut(u64, u64)) -> Result<Survey, String> {
    let dir = config.data_dir.display();
    match Owner::find(&config.data_dir) {
        Owner::Etcd => {}
        Owner::Both => return Err(format!("{dir}: {}", takeover::EARLIER_TAKEOVER)),
        Owner::Lograft => {
            return Err(format!("{dir} already belongs to Lograft: run `lograft doctor` instead"));
        }
        Owner::Neither => {
            return Err(format!(
                "found no files of etcd in {dir}: use etcd's user, working directory, flags and variables"
            ));
        }
    }

    let snap_dir = config.data_dir.join(ETCD_SNAP_DIR);
    let mut survey =
        member::survey(&snap_dir, &takeover::wal_dir(config), &config.limits, config.budget, progress)
            .map_err(takeover::explain)?;
    if config.force_new_cluster {
        let own = survey.identity.node.get();
        survey.members.retain(|member| member.id == own);
    }
    Ok(survey)
}

/// Returns the members that will dial each other. A sole member dials none.
pub(crate) fn dialed_members(config: &ServerConfig, survey: &Survey) -> Vec<Member> {
    if survey.members.len() == 1 {
        return Vec::new();
    }
    // `check_members` reports the error.
    members::convert(config, survey.identity.node, &survey.members).unwrap_or_default()
}

/// Returns the URLs at which the other members reach this one. etcd stores them, and ignores later flags.
pub(crate) fn dialed_urls(config: &ServerConfig, survey: &Survey) -> Vec<HttpUrl> {
    let id = survey.identity.node;
    let members = dialed_members(config, survey);
    let urls = members.iter().filter(|member| member.id == id).flat_map(|member| &member.peer_urls);
    urls.filter_map(|url| HttpUrl::parse(url).ok()).collect()
}

pub(crate) fn check_survey(config: &ServerConfig, survey: &Survey) -> Vec<Finding> {
    let mut findings = check_data(config, survey);
    findings.push(check_v2(config, &survey.v2_keys));
    findings.extend(check_members(config, survey));
    for warning in older_releases::warnings(&survey.clients, config.client_tls.is_some()) {
        findings.push(Finding::new(Grade::Warning, "clients", warning));
    }
    findings.extend(check_version(&config.etcd_version, survey.clients.minor_version));
    findings.extend(check_resources(config, survey));
    findings
}

/// Warns if the clients will see an older version of etcd than before.
fn check_version(reported: &str, minor_version: Option<u32>) -> Option<Finding> {
    let minor = minor_version?;
    let reported_minor: u32 = reported.strip_prefix("3.")?.split('.').next()?.parse().ok()?;
    if reported_minor >= minor {
        return None;
    }
    let text = format!(
        "this is etcd 3.{minor}, but Lograft reports {reported}, which clients with RejectOldCluster may refuse: \
         set --etcd-version, as LOGRAFT_ETCD_VERSION=3.{minor}.0"
    );
    Some(Finding::new(Grade::Warning, "clients", text))
}

fn check_data(config: &ServerConfig, survey: &Survey) -> Vec<Finding> {
    let dir = config.data_dir.display();
    let text = format!("{} keys with {} in {dir}", survey.data.keys, mebibytes(survey.data.bytes));
    let mut findings = vec![Finding::new(Grade::Ok, "data", text)];
    findings.extend(survey.warnings.iter().map(|warning| Finding::new(Grade::Warning, "data", warning)));
    findings
}

fn check_v2(config: &ServerConfig, keys: &[String]) -> Finding {
    let Some(first) = keys.first() else { return Finding::new(Grade::Ok, "v2 keys", "none") };
    let lost = format!("keys of the v2 API would be lost ({}, such as {})", keys.len(), quote(first));
    if config.etcd_v2 {
        let remedy = "move their clients and the keys that they need to the v3 API, then remove --enable-v2";
        Finding::new(Grade::Error, "v2 keys", format!("{lost}: {remedy}"))
    } else {
        let remedy = "if they are still needed, start etcd with --enable-v2, and copy them to the v3 API";
        Finding::new(Grade::Warning, "v2 keys", format!("{lost}: {remedy}"))
    }
}

fn check_members(config: &ServerConfig, survey: &Survey) -> Vec<Finding> {
    let mut findings = Vec::new();
    match members::convert(config, survey.identity.node, &survey.members) {
        Ok(members) => {
            let names: Vec<_> = members.iter().map(|member| member.name.as_str()).collect();
            let text = format!("the takeover needs each of: {}", names.join(", "));
            findings.push(Finding::new(Grade::Ok, "members", text));
            for change in members::changes(config, survey.identity.node, &survey.members, &members) {
                findings.push(Finding::new(Grade::Warning, "members", change));
            }
        }
        Err(why) => findings.push(Finding::new(Grade::Error, "members", why)),
    }
    for learner in survey.members.iter().filter(|member| member.is_learner) {
        let id = learner.id;
        let text = format!(
            "the learner {id:x} would become a voter: run `etcdctl member promote {id:x}` or \
             `etcdctl member remove {id:x}` first"
        );
        findings.push(Finding::new(Grade::Warning, "members", text));
    }
    findings
}

fn check_resources(config: &ServerConfig, survey: &Survey) -> Vec<Finding> {
    let mut findings = Vec::new();
    if let Some(free_bytes) = file_system::free_bytes(&config.data_dir) {
        let history_bytes = kept_history_bytes(config.budget, survey.memory);
        let value_bytes = survey.data.bytes + history_bytes;
        findings.push(check_disk(free_bytes, value_bytes + survey.data.keys * LINE_OVERHEAD_BYTES));
    }
    if let Some(warning) = in_memory_warning(&config.data_dir) {
        findings.push(Finding::new(Grade::Warning, "disk", warning));
    }

    findings.extend(check_space(&config.limits, config.budget, survey.data, survey.memory));
    findings
}

/// Checks that a node with this state would fit into its memory, and accept writes.
pub(super) fn check_space(limits: &Limits, budget: Budget, pairs: Usage, state: StateMemory) -> Vec<Finding> {
    let mut findings = Vec::new();
    if budget.limit_bytes > 0 {
        findings.push(check_memory(budget, state));
    }
    if limits.quota_bytes > 0 && pairs.quota_bytes() >= limits.quota_bytes {
        let text = format!(
            "the data fills the space quota: raise --quota-backend-bytes above {}, or delete keys",
            pairs.quota_bytes()
        );
        findings.push(Finding::new(Grade::Error, "data", text));
    }
    findings
}

fn kept_history_bytes(budget: Budget, state: StateMemory) -> u64 {
    match budget.capacity_bytes() {
        0 => state.history_bytes,
        capacity_bytes => {
            let max_bytes = Capacity::new(capacity_bytes).max_history_bytes(level::CURRENT);
            state.history_bytes.min(max_bytes).min(capacity_bytes.saturating_sub(state.data_bytes))
        }
    }
}

fn check_disk(free_bytes: u64, snapshot_bytes: u64) -> Finding {
    let needed_bytes = snapshot_bytes + MIN_LOG_BYTES;
    // Binary values are stored in base64.
    let later_bytes = recommended_disk_bytes(snapshot_bytes / 3 * 4);
    let grade = grade_capacity(free_bytes, needed_bytes, later_bytes);

    let [free, needed, later] = [free_bytes, needed_bytes, later_bytes].map(mebibytes);
    let remedy = if grade == Grade::Ok { "" } else { ": free disk space, or enlarge the volume" };
    let text =
        format!("{free} are free; the takeover needs at least {needed}, and {later} are recommended{remedy}");
    Finding::new(grade, "disk", text)
}

fn check_memory(budget: Budget, state: StateMemory) -> Finding {
    let data = StateMemory { data_bytes: state.data_bytes, ..StateMemory::default() };
    let needed_bytes = Budget::needed_bytes(data);
    // The history may take half of the capacity.
    let doubled = StateMemory { history_bytes: 2 * state.history_bytes, ..StateMemory::default() };
    let later_bytes = Budget::needed_bytes(state).max(Budget::needed_bytes(doubled));
    let grade = grade_capacity(budget.limit_bytes, needed_bytes, later_bytes);

    let [limit, needed, later] = [budget.limit_bytes, needed_bytes, later_bytes].map(mebibytes);
    let remedy = match grade {
        Grade::Ok => String::new(),
        Grade::Warning => {
            let kept = mebibytes(kept_history_bytes(budget, state));
            format!(": only the latest {kept} of history are kept, unless you raise the memory limit")
        }
        Grade::Error => ": raise the memory limit, or delete keys".to_owned(),
    };
    let source = budget.source.name();
    let text = format!(
        "the limit is {limit} ({source}); the data needs {needed}, and with its history {later}{remedy}"
    );
    Finding::new(grade, "memory", text)
}

/// Only what the takeover itself needs can stop it.
fn grade_capacity(available_bytes: u64, needed_bytes: u64, later_bytes: u64) -> Grade {
    if available_bytes < needed_bytes {
        Grade::Error
    } else if available_bytes < later_bytes {
        Grade::Warning
    } else {
        Grade::Ok
    }
}

fn mebibytes(bytes: u64) -> String {
    format!("{} MiB", bytes.div_ceil(MIB as u64))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_shortage_is_an_error_only_if_the_takeover_does_not_fit() {
        for (bytes, grade) in [(1 << 30, Grade::Error), (2 << 30, Grade::Warning), (10 << 30, Grade::Ok)] {
            assert_eq!(check_disk(bytes, 1 << 30).grade, grade);
        }
    }

    #[test]
    fn data_that_could_not_grow_is_an_error_and_a_shorter_history_a_warning() {
        let budget = Budget { limit_bytes: 256 << 20, ..Budget::default() };
        for (data_mib, history_mib, grade) in
            [(134_u64, 20_u64, Grade::Ok), (1, 100, Grade::Warning), (135, 0, Grade::Error)]
        {
            let state = StateMemory {
                data_bytes: data_mib << 20,
                history_bytes: history_mib << 20,
                records_bytes: 0,
            };
            assert_eq!(check_memory(budget, state).grade, grade);
        }
    }
}
