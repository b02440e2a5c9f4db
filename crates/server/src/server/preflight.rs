//! Decides whether a member of etcd can be taken over. `lograft etcd --check` and the takeover run the same checks.
//!
//! They write nothing, bind no port, and keep no values in memory, so they can run beside etcd.

use lograft_actor::memory::detect_budget;
use lograft_config::{HttpUrl, ServerConfig};
use lograft_os::clock::system_time;

use super::ports::PortsTls;
use super::uploads;
pub use crate::data_dir::takeover::checks::{Finding, Grade};
use crate::data_dir::takeover::checks::{check_survey, dialed_urls, survey};

/// Runs all checks. Blocks while it reads etcd's files.
pub fn check(config: &ServerConfig) -> Vec<Finding> {
    let mut config = config.clone();
    config.budget = detect_budget(config.limits.max_memory_bytes);
    match PortsTls::open(&config) {
        Ok(tls) => check_with(&config, Some(&tls), &mut |_, _| {}),
        Err(error) => {
            let mut findings = check_with(&config, None, &mut |_, _| {});
            findings.push(Finding::new(Grade::Error, "certificates", error.to_string()));
            findings
        }
    }
}

/// Like [`check`], with TLS files that are already loaded. Without them, it skips the certificates.
pub(super) fn check_with(
    config: &ServerConfig,
    tls: Option<&PortsTls>,
    progress: &mut dyn FnMut(u64, u64),
) -> Vec<Finding> {
    let mut findings = Vec::new();
    // The node opens the backup only after the takeover, when etcd can no longer start.
    if let Some(url) = &config.backup_url
        && let Err(error) = uploads::open_target(config, url)
    {
        findings.push(Finding::new(Grade::Error, "settings", error.to_string()));
    }

    let mut own_urls = Vec::new();
    match survey(config, progress) {
        Ok(survey) => {
            own_urls = dialed_urls(config, &survey);
            findings.extend(check_survey(config, &survey));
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
