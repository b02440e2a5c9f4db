//! The phase in which the members agree on one of their [converted](crate::data_dir::takeover) etcd states.

use std::path::PathBuf;

use lograft_config::ServerConfig;
use tracing::warn;

use super::StartError;
use super::first_state::{READING, choose_conversion, on_own_thread};
use super::lifecycle::{Lifecycle, Phase};
use super::ports::PortsTls;
use super::preflight::{Grade, check_files};
use crate::data_dir::takeover::checks::survey;
use crate::data_dir::takeover::{Takeover, convert, finish, refusal};

/// Takes over etcd's files, if the data directory has any. This can wait for other members indefinitely.
pub(super) async fn take_over(config: &ServerConfig, lifecycle: &mut Lifecycle) -> Result<(), StartError> {
    if let Some(takeover) = Takeover::begin(config)? {
        let chosen = choose(config, lifecycle, &takeover).await?;
        takeover.commit(&chosen)?;
    }
    Ok(finish(config)?)
}

/// Returns a temporary data directory with the state on which the members have agreed.
async fn choose(
    config: &ServerConfig,
    lifecycle: &mut Lifecycle,
    takeover: &Takeover,
) -> Result<PathBuf, StartError> {
    lifecycle.bind(config).await?;
    lifecycle.enter(Phase::TakingOver, READING);
    let checking = lifecycle.progress("checking etcd's database");
    check(config, lifecycle.tls.clone(), checking).await?;

    let advice = "Lograft cannot join a running etcd cluster: stop etcd on every member, and start Lograft there, \
                  at a peer URL that this node can dial. Until then, etcd can still use this data directory. If a \
                  member has lost its data, remove it in etcd first. If the others already serve as a Lograft cluster, \
                  move this data directory away, and restart the node";
    let prepare = |lifecycle: &Lifecycle, budget, target: PathBuf| {
        let mut settings = config.clone();
        settings.budget = budget;
        let reading = lifecycle.progress("reading etcd's database");
        let writing = lifecycle.progress("writing the snapshot");
        move || convert(&settings, &target, reading, writing)
    };
    choose_conversion(config, lifecycle, &takeover.staging_dir(), advice, prepare, |why| {
        refusal(config, why).into()
    })
    .await
}

/// Logs the warnings of the checks, and fails with all their errors.
async fn check(
    config: &ServerConfig,
    tls: PortsTls,
    mut progress: impl FnMut(u64, u64) + Send + 'static,
) -> Result<(), StartError> {
    let settings = config.clone();
    let mut errors = Vec::new();
    let run = move || check_files(&settings, Some(&tls), &survey(&settings, &mut progress));
    for finding in on_own_thread(run).await {
        match finding.grade {
            Grade::Ok => {}
            Grade::Warning => warn!(check = finding.topic, "{}", finding.text),
            Grade::Error => errors.push(finding.text),
        }
    }
    if errors.is_empty() { Ok(()) } else { Err(refusal(config, errors.join("; ")).into()) }
}
