//! Decides whether a member of etcd can be taken over. `lograft etcd --check` and the takeover run the same checks,
//! but only the former dials the members, which are stopped during a takeover.
//!
//! They write nothing, bind no port, and keep no values in memory, so they can run beside etcd.

mod reachability;

use lograft_admission::memory::detect_budget;
use lograft_config::{HttpUrl, ServerConfig};
use lograft_etcd_files::member::Survey;
use lograft_os::clock::system_time;

use super::ports::PortsTls;
use super::uploads;
pub use crate::data_dir::takeover::checks::Finding;
use crate::data_dir::takeover::checks::{check_survey, dialed_urls, survey};
pub use lograft_diagnosis::Grade;

/// Runs all checks. Blocks while it reads etcd's files and dials the members, so it must not run in a task.
pub fn check(config: &ServerConfig) -> Vec<Finding> {
    let mut config = config.clone();
    config.budget = detect_budget(config.limits.max_memory_bytes);
    let tls = PortsTls::open(&config);
    let survey = survey(&config, &mut |_, _| {});

    let mut findings = check_files(&config, tls.as_ref().ok(), &survey);
    if let Err(error) = tls {
        findings.push(Finding::new(Grade::Error, "certificates", error.to_string()));
    }
    if let Ok(survey) = survey {
        findings.extend(reachability::check(&config, &survey));
    }
    findings
}

/// Checks the settings, etcd's files and, with `tls`, the certificates.
pub(super) fn check_files(
    config: &ServerConfig,
    tls: Option<&PortsTls>,
    survey: &Result<Survey, String>,
) -> Vec<Finding> {
    let mut findings = Vec::new();
    // The node opens the backup only after the takeover, when etcd can no longer start.
    if let Some(url) = &config.backup_url
        && let Err(error) = uploads::open_target(config, url)
    {
        findings.push(Finding::new(Grade::Error, "settings", error.to_string()));
    }

    let mut own_urls = Vec::new();
    match survey {
        Ok(survey) => {
            own_urls = dialed_urls(config, survey);
            findings.extend(check_survey(config, survey));
        }
        Err(why) => findings.push(Finding::new(Grade::Error, "data", why)),
    }
    if let Some(tls) = tls {
        findings.extend(check_certificates(config, tls, &own_urls));
    }
    findings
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
