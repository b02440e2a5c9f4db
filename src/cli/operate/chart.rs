//! `lograft chart`: the Jobs of the Helm chart in `deploy/helm`, whose image has no shell.
//!
//! Kubernetes acts first, and the members follow. No Job changes the membership before the StatefulSet has changed, so
//! an upgrade that Kubernetes rejects halfway leaves the members equal to the pods.
//!
//! - `check` runs before each installation, upgrade and rollback, and refuses one that cannot be made safely.
//! - `members` runs beside the pods, and sets the members.
//! - `verify` runs afterwards, and fails unless the members equal the pods.
//!
//! The Jobs read the nodes' status from the metrics listener, which needs no credentials. So they also work while
//! certificates or tokens change. The decisions are in [`rules`].

mod kubernetes;
mod rules;

use std::time::Duration;

use clap::{Args, Subcommand};
use lograft_client::{Options, RawClient};
use lograft_config::parse_members;
use tokio::time::{Instant, sleep};

use super::member::{Wanted, advance};
use crate::cli::args::{ClientArgs, parse_timeout};
use crate::cli::exit::Failure;
use crate::cli::subcommands::{Progress, run_to_completion};
use crate::cli::terminal::output;
use kubernetes::{CLAIMS, CONFIG_MAPS, JOBS, PODS, STATEFUL_SETS};
use rules::{Change, Survey};

/// The maximum of `replicas` in the chart's schema.
const MAX_REPLICAS: u64 = 9;

/// How long no node must be ready until the quorum counts as lost. An election takes much less.
const NO_QUORUM_AFTER: Duration = Duration::from_secs(15);

/// How long `members` waits for its StatefulSet, which every tool applies before the Job.
const SUPERSEDED_AFTER: Duration = Duration::from_secs(60);

const PAUSE: Duration = Duration::from_secs(1);

/// The subcommands of `chart`.
#[derive(Debug, Subcommand)]
pub enum ChartCommand {
    /// Refuse a change that cannot be made safely, or prepare for it
    Check {
        #[command(flatten)]
        release: Release,
        /// The wanted StatefulSet, summarized in JSON
        #[arg(long, value_parser = |text: &str| serde_json::from_str::<Change>(text))]
        change: Change,
    },
    /// Set the members, once the StatefulSet has as many replicas
    Members {
        #[command(flatten)]
        release: Release,
        #[command(flatten)]
        client: Box<ClientArgs>,
    },
    /// Wait until the members equal the list
    Verify {
        #[command(flatten)]
        release: Release,
        /// How long to wait
        #[arg(long, value_parser = parse_timeout)]
        wait: Duration,
    },
}

/// A release of the chart, as its values describe it.
#[derive(Debug, Args)]
pub struct Release {
    /// The name of the StatefulSet
    name: String,
    /// The domain of the pods' host names
    domain: String,
    /// All members with their peer URLs
    #[arg(value_parser = parse_members)]
    members: Wanted,
}

/// Runs a subcommand of `chart`.
pub fn run(subcommand: &ChartCommand) -> Result<(), Failure> {
    let result = match subcommand {
        ChartCommand::Check { release, change } => run_to_completion(check(release, change)),
        ChartCommand::Members { release, client } => run_to_completion(set_members(release, client)),
        ChartCommand::Verify { release, wait } => run_to_completion(verify(release, *wait)),
    };
    output::print(&format!("{}\n", result?))
}

async fn check(release: &Release, change: &Change) -> Result<&'static str, Failure> {
    let name = &release.name;
    let set = kubernetes::get(STATEFUL_SETS, name).await?;
    let first_pod = kubernetes::get(PODS, &format!("{name}-0")).await?;
    // The pods that should run, or have left a volume claim.
    let mut pods = Vec::new();
    for ordinal in 0..MAX_REPLICAS {
        let pod = format!("{name}-{ordinal}");
        let is_wanted = set["spec"]["replicas"].as_u64() > Some(ordinal);
        if is_wanted || !kubernetes::get(CLAIMS, &format!("data-{pod}")).await?.is_null() {
            pods.push(pod);
        }
    }

    let refused = |why| Failure::error(format!("refused, and nothing was changed: {why}"));
    rules::check_immutable_fields(change, &set, &first_pod).map_err(refused)?;
    let has_pods = !first_pod.is_null() || set["status"]["replicas"].as_u64() > Some(0);
    if has_pods && !change.recovers {
        let started = Instant::now();
        let mut nodes = survey(release, &pods).await?;
        while nodes.ready.is_empty() && started.elapsed() < NO_QUORUM_AFTER {
            sleep(PAUSE).await;
            nodes = survey(release, &pods).await?;
        }
        rules::check_members(release, change, &set, &nodes).map_err(refused)?;
    }

    // Without this, the pods of a new cluster would wait for the data of an earlier one.
    if set.is_null() && pods.is_empty() {
        kubernetes::delete(CONFIG_MAPS, &format!("{name}-state")).await?;
    }
    // A Job runs only once, so one of that name must be created anew.
    kubernetes::delete(JOBS, &change.members_job).await?;
    Ok("the change can be applied")
}

async fn set_members(release: &Release, client: &ClientArgs) -> Result<&'static str, Failure> {
    let pods: Vec<_> = release.members.keys().cloned().collect();
    let started = Instant::now();
    let mut progress = Progress::default();
    loop {
        // This is read before every step, because Helm does not delete the Job of an upgrade that has failed.
        let set = kubernetes::get(STATEFUL_SETS, &release.name).await?;
        if set["spec"]["replicas"] != pods.len() {
            if started.elapsed() >= SUPERSEDED_AFTER {
                return Ok("the StatefulSet has another number of replicas, so this Job is obsolete");
            }
            progress.report("the StatefulSet has another number of replicas");
        } else if survey(release, &pods).await?.has_members(&release.members) {
            return Ok("the members equal `replicas`");
        } else if let Err(failure) = advance(&release.members, client).await {
            progress.report(&failure.message);
        }
        sleep(PAUSE).await;
    }
}

async fn verify(release: &Release, wait: Duration) -> Result<&'static str, Failure> {
    let pods: Vec<_> = release.members.keys().cloned().collect();
    let state = kubernetes::get(CONFIG_MAPS, &format!("{}-state", release.name)).await?;
    let started = Instant::now();
    let mut had_quorum = false;
    loop {
        let set = kubernetes::get(STATEFUL_SETS, &release.name).await?;
        let nodes = survey(release, &pods).await?;
        if nodes.has_members(&release.members) {
            return Ok("the members equal `replicas`");
        }

        // A change may be meant to repair a cluster that is down. Pods that Kubernetes counts as ready are not down.
        had_quorum |= !nodes.ready.is_empty();
        let is_down = !had_quorum && !nodes.is_unreachable(&set) && started.elapsed() >= NO_QUORUM_AFTER;
        if is_down && rules::is_established(&set, &state) {
            return Ok("the cluster has no quorum, so its members were not verified");
        }
        if started.elapsed() >= wait {
            return Err(Failure::error(rules::explain_mismatch(release, &set, &nodes)));
        }
        sleep(PAUSE).await;
    }
}

/// Asks these pods whether they are ready, and for their status.
async fn survey(release: &Release, pods: &[String]) -> Result<Survey, Failure> {
    let mut survey = Survey::default();
    if pods.is_empty() {
        return Ok(survey);
    }
    let endpoints = pods.iter().map(|pod| format!("{pod}.{}:2381", release.domain)).collect();
    let client = RawClient::new(&Options { endpoints, ..Options::default() })?;
    for ((_, readiness), (_, status)) in client.ready().await.into_iter().zip(client.statuses().await) {
        let Ok(status) = status else { continue };
        survey.has_response = true;
        if readiness.is_ok() {
            survey.ready.push(status);
        }
    }
    Ok(survey)
}
