//! Decides whether a member of etcd can be taken over. `lograft etcd --check` and the takeover run the same checks.
//!
//! They write nothing, bind no port, and keep no values in memory, so they can run beside etcd.

use lograft_config::{HttpUrl, ServerConfig};
use lograft_etcd_files::member::{self, Survey};
use lograft_node::limits::MIB;
use lograft_os::clock::system_time;
use lograft_os::{cgroup, file_system, process};
use lograft_service::{memory, quote};
use lograft_storage::ETCD_SNAP_DIR;

use super::in_memory_warning;
use super::ports::PortsTls;
use super::takeover::{self, Owner};

/// What a snapshot's line has besides the key and the value.
const LINE_OVERHEAD_BYTES: u64 = 120;
/// The four smallest segments of a log.
const MIN_LOG_BYTES: u64 = 4 << 20;
/// The disk space that "Sizing" in `docs/PERFORMANCE.md` recommends, in snapshots.
const RECOMMENDED_COPIES: u64 = 7;
const MIN_RECOMMENDED_DISK_BYTES: u64 = 1_000_000_000;
/// A takeover holds one segment of etcd's log in memory, besides the store.
const SEGMENT_BYTES: u64 = 64_000_000;

/// What a finding means for the takeover.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Grade {
    /// Nothing needs to be done.
    Ok,
    /// The takeover proceeds, and logs the finding.
    Warning,
    /// The takeover stops while etcd can still use the directory.
    Error,
}

/// The result of one check.
#[derive(Clone, Debug)]
pub struct Finding {
    /// What it means for the takeover.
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

/// Runs all checks. Blocks while it reads etcd's files.
pub fn check(config: &ServerConfig) -> Vec<Finding> {
    match PortsTls::open(config) {
        Ok(tls) => check_with(config, Some(&tls)),
        Err(error) => {
            let mut findings = check_with(config, None);
            findings.push(Finding::new(Grade::Error, "certificates", error.to_string()));
            findings
        }
    }
}

/// Like [`check`], with TLS files that are already loaded. Without them, it skips the certificates.
pub(super) fn check_with(config: &ServerConfig, tls: Option<&PortsTls>) -> Vec<Finding> {
    let mut findings = Vec::new();
    let mut own_urls = Vec::new();
    match survey(config) {
        Ok(survey) => {
            own_urls = dialed_urls(config, &survey);
            findings.extend(check_data(config, &survey));
            findings.push(check_v2(config, &survey.v2_keys));
            findings.extend(check_members(config, &survey));
            findings.extend(check_resources(config, &survey));
        }
        Err(why) => findings.push(Finding::new(Grade::Error, "data", why)),
    }
    if let Some(tls) = tls {
        findings.extend(check_certificates(config, tls, &own_urls));
    }
    findings
}

fn survey(config: &ServerConfig) -> Result<Survey, String> {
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
        member::survey(&snap_dir, &takeover::wal_dir(config), &config.limits).map_err(takeover::explain)?;
    if config.force_new_cluster {
        let own = survey.identity.node.get();
        survey.members.retain(|member| member.id == own);
    }
    Ok(survey)
}

/// Returns the URLs at which the other members reach this one. etcd stores them, and ignores later flags.
fn dialed_urls(config: &ServerConfig, survey: &Survey) -> Vec<HttpUrl> {
    if survey.members.len() == 1 {
        return Vec::new();
    }
    let id = survey.identity.node;
    // `check_members` reports the error.
    let members = takeover::convert_members(config, id, survey.members.clone()).unwrap_or_default();
    let urls = members.iter().filter(|member| member.id == id).flat_map(|member| &member.peer_urls);
    urls.filter_map(|url| HttpUrl::parse(url).ok()).collect()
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
    match takeover::convert_members(config, survey.identity.node, survey.members.clone()) {
        Ok(members) => {
            let names: Vec<_> = members.iter().map(|member| member.name.as_str()).collect();
            let text = format!("the takeover needs each of: {}", names.join(", "));
            findings.push(Finding::new(Grade::Ok, "members", text));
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
        let value_bytes = survey.data.bytes + survey.history_bytes;
        findings.push(check_disk(free_bytes, value_bytes + survey.data.keys * LINE_OVERHEAD_BYTES));
    }
    if let Some(warning) = in_memory_warning(&config.data_dir) {
        findings.push(Finding::new(Grade::Warning, "disk", warning));
    }

    let limits = [cgroup::memory_limit_bytes(), process::machine_memory_bytes()];
    if let Some(limit_bytes) = limits.into_iter().flatten().min() {
        let full_history_bytes = match config.limits.quota_bytes {
            0 => survey.data.bytes.max(lograft_kv::MIN_RECENT_HISTORY_BYTES),
            quota_bytes => quota_bytes.saturating_sub(survey.data.bytes),
        };
        let needed_bytes = memory::min_bytes(survey.data, survey.history_bytes);
        let padded_bytes = memory::needed_bytes(survey.data, survey.history_bytes) + SEGMENT_BYTES;
        let later_bytes = memory::needed_bytes(survey.data, full_history_bytes).max(padded_bytes);
        findings.push(check_memory(limit_bytes, needed_bytes, later_bytes));
    }
    findings
}

fn check_disk(free_bytes: u64, snapshot_bytes: u64) -> Finding {
    let needed_bytes = snapshot_bytes + MIN_LOG_BYTES;
    // Binary values are stored in base64.
    let later_bytes = MIN_RECOMMENDED_DISK_BYTES.max(RECOMMENDED_COPIES * snapshot_bytes / 3 * 4);
    let grade = grade_capacity(free_bytes, needed_bytes, later_bytes);

    let [free, needed, later] = [free_bytes, needed_bytes, later_bytes].map(mebibytes);
    let remedy = if grade == Grade::Ok { "" } else { ": free disk space, or enlarge the volume" };
    let text =
        format!("{free} are free; the takeover needs at least {needed}, and {later} are recommended{remedy}");
    Finding::new(grade, "disk", text)
}

fn check_memory(limit_bytes: u64, needed_bytes: u64, later_bytes: u64) -> Finding {
    let grade = grade_capacity(limit_bytes, needed_bytes, later_bytes);
    let [limit, needed, later] = [limit_bytes, needed_bytes, later_bytes].map(mebibytes);
    let remedy = match grade {
        Grade::Ok => "",
        Grade::Warning => ": raise the memory limit, lower --quota-backend-bytes, or compact regularly",
        Grade::Error => ": raise the memory limit, or delete keys and run `etcdctl compact`",
    };
    let text = format!(
        "the limit is {limit}; the takeover needs at least {needed}, and a full history up to {later}{remedy}"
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

/// Clients verify the server's certificate as they did with etcd. Peers now do so by Lograft's rules.
fn check_certificates(config: &ServerConfig, tls: &PortsTls, own_urls: &[HttpUrl]) -> Vec<Finding> {
    let peers = tls.peers_at(config, own_urls);
    let mut findings = Vec::new();
    for (audience, port) in [("clients", &tls.clients), ("peers", &peers)] {
        for warning in port.iter().flat_map(|port| port.warnings()) {
            let text = format!("TLS for {audience}: {warning}");
            findings.push(Finding::new(Grade::Warning, "certificates", text));
        }
    }
    if own_urls.iter().any(HttpUrl::is_tls)
        && let Some(peers) = &peers
        && (peers.has_defects() || peers.expires() < system_time())
    {
        let text = "the other members would refuse this member's peer certificate, as the warnings explain: replace it";
        findings.push(Finding::new(Grade::Error, "certificates", text));
    }
    if findings.is_empty() {
        let has_files = tls.clients.is_some() || tls.peers.is_some();
        let text = if has_files { "this member's are usable" } else { "none are configured" };
        findings.push(Finding::new(Grade::Ok, "certificates", text));
    }
    findings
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
            assert_eq!(check_memory(bytes, 2 << 30, 5 << 30).grade, grade);
        }
    }
}
