//! `lograft upgrade`: shows the progress of a rolling upgrade, and finalizes it.

use std::time::Duration;

use clap::Args;
use lograft_client::{RawClient, v1};
use lograft_diagnosis::{Inquiry, MemberVersion, Upgrade, UpgradeState};
use lograft_types::level;
use tokio::time::{sleep, timeout};

use crate::cli::args::{ClientArgs, Format};
use crate::cli::exit::{Failure, print_stderr};
use crate::cli::observe::status::{check_same_cluster, for_diagnosis};
use crate::cli::render::{line, table};
use crate::cli::subcommands;
use crate::cli::terminal::output;

/// How long to wait until every member has learned of the finalization.
const PROPAGATION_TIMEOUT: Duration = Duration::from_secs(5);
const POLL_INTERVAL: Duration = Duration::from_millis(50);

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  lograft upgrade                show each member's version, and the next step
  lograft upgrade --finalize     enable the new release's features

To upgrade, restart one member at a time with the next minor release. Until the upgrade is finalized, every
member can go back to the previous release. Finalizing needs all members to be running, and cannot be undone.
It also happens automatically, by default after a day: see --auto-finalize-after of `lograft serve`.")]
pub struct UpgradeArgs {
    /// Raise the cluster's feature level. Afterwards, no member can go back to the previous release
    #[arg(long)]
    finalize: bool,
    #[command(flatten)]
    pub client: ClientArgs,
}

pub(crate) fn run(args: &UpgradeArgs) -> Result<(), Failure> {
    let client = subcommands::raw_client(&args.client)?;
    let upgrade = if args.finalize {
        subcommands::run(
            finalize(&client),
            "interrupted: `lograft upgrade` shows whether the upgrade was finalized",
        )?
    } else {
        subcommands::run(survey(&client), "interrupted")?
    };
    output::print(&render(args.client.write_out, &upgrade))
}

/// Asks the endpoints about all members. One endpoint that responds is enough.
async fn survey(client: &RawClient) -> Result<Upgrade, Failure> {
    let answers = client.statuses_with_others().await;
    check_same_cluster(&answers, |status| status.header.map_or(0, |header| header.cluster_id))?;
    if let Some(upgrade) = lograft_diagnosis::upgrade(&Inquiry::named(&for_diagnosis(&answers))) {
        return Ok(upgrade);
    }
    let error = answers.into_iter().find_map(|(_, answer)| answer.err());
    Err(error.expect("a client should have at least one endpoint").into())
}

async fn finalize(client: &RawClient) -> Result<Upgrade, Failure> {
    // The leader checks this too, but its refusal would not name the next step.
    let before = survey(client).await?;
    match before.state {
        UpgradeState::Ready => {}
        UpgradeState::Current if before.feature_level >= level::CURRENT.into() => return Ok(before),
        UpgradeState::Current | UpgradeState::Mixed | UpgradeState::Blocked | UpgradeState::Finalizing => {
            return Err(Failure::error(format!("cannot finalize the upgrade yet: {}", before.next_step)));
        }
    }

    let feature_level = client.finalize_upgrade().await?.feature_level;
    print_stderr(&format!("finalized the upgrade to feature level {feature_level}"));
    if timeout(PROPAGATION_TIMEOUT, wait_for_members(client, feature_level)).await.is_err() {
        print_stderr("warning: not every member has confirmed the new level yet: run `lograft doctor`");
    }
    survey(client).await
}

/// Waits until an endpoint reports that it and all other members are at `feature_level`.
async fn wait_for_members(client: &RawClient, feature_level: u64) {
    let has_level = |status: &v1::StatusResponse| status.feature_level >= feature_level;
    loop {
        let answers = client.statuses_with_others().await;
        for status in answers.into_iter().filter_map(|(_, answer)| answer.ok()) {
            if has_level(&status)
                && status.others.iter().all(|other| other.status.as_ref().is_some_and(has_level))
            {
                return;
            }
        }
        sleep(POLL_INTERVAL).await;
    }
}

fn render(format: Format, upgrade: &Upgrade) -> String {
    let members = match format {
        Format::Json => return line(upgrade),
        Format::Simple => upgrade.members.iter().map(member_line).collect(),
        Format::Table => {
            table(&["NAME", "VERSION", "SUPPORTED LEVEL"], upgrade.members.iter().map(member_row))
        }
    };
    format!("{members}cluster: feature level {}\nnext step: {}\n", upgrade.feature_level, upgrade.next_step)
}

fn member_line(MemberVersion { name, version, feature_level, .. }: &MemberVersion) -> String {
    match version {
        Some(version) => format!("{name}: version {version}, supports feature level {feature_level}\n"),
        None => format!("{name}: unreachable\n"),
    }
}

fn member_row(MemberVersion { name, version, feature_level, .. }: &MemberVersion) -> [String; 3] {
    match version {
        Some(version) => [name.clone(), version.clone(), feature_level.to_string()],
        None => [name.clone(), "unreachable".to_owned(), String::new()],
    }
}
