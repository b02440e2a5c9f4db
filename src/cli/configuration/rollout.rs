//! Rollouts, in which the instances of `exec --rollout` take each change in turns, and `lograft rollout`.
//!
//! There is no coordinator. [`lograft_rollout`] has what the instances share, `instance` makes their decisions, and
//! `member` carries them out. `docs/decisions/rollouts.md` has the reasons for the rules.

pub(super) mod instance;
pub(super) mod member;
#[cfg(test)]
mod simulation;
#[cfg(test)]
mod tests;

use std::time::Duration;

use clap::{Args, Subcommand};
use lograft_client::Error;
use lograft_rollout::board::Keys;
use lograft_rollout::progress::{Progress, State};
use lograft_rollout::{parse_name, read_board, read_progress};
use serde_json::json;
use tokio::time::{Instant, sleep};

use crate::cli::args::{ClientArgs, Format, parse_timeout};
use crate::cli::exit::Failure;
use crate::cli::render::{columns, line};
use crate::cli::subcommands::{self, POLL_INTERVAL, client, run};
use crate::cli::terminal::output::{self, visible};

#[derive(Debug, Subcommand)]
pub enum RolloutCommand {
    /// List the instances with the revisions that they run, and say why a rollout has stopped
    Status(StatusArgs),
    /// Let the instances try again the settings that have failed
    Retry(RolloutArgs),
}

impl RolloutCommand {
    /// The client flags, which both subcommands have.
    pub const fn client(&self) -> &ClientArgs {
        match self {
            Self::Status(StatusArgs { rollout, .. }) | Self::Retry(rollout) => &rollout.client,
        }
    }
}

#[derive(Debug, Args)]
pub struct RolloutArgs {
    /// Name of the rollout, as given to `exec --rollout`
    #[arg(value_parser = parse_name)]
    name: String,
    #[command(flatten)]
    pub client: ClientArgs,
}

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  lograft rollout status api           show how far the last change has come
  lograft import api.yaml --prefix prod/api/ && lograft rollout status api --wait
                                       deploy, and fail unless all instances become healthy on the change

An instance is current, starting, trying, waiting, held or unhealthy. It is held if the newest settings have
failed or are invalid. The next change starts afresh, and so does `lograft rollout retry`.

This needs read permission for rollouts/NAME/, the settings and their overrides.")]
pub struct StatusArgs {
    /// Wait until the rollout has finished; the exit code is 1 if it has stopped instead
    #[arg(long)]
    wait: bool,
    /// Give up waiting after this long, with exit code 1 [default: no limit]
    #[arg(long, value_name = "DURATION", value_parser = parse_timeout, requires = "wait")]
    timeout: Option<Duration>,
    #[command(flatten)]
    rollout: RolloutArgs,
}

/// Runs `lograft rollout`.
pub fn run_subcommand(subcommand: &RolloutCommand) -> Result<(), Failure> {
    match subcommand {
        RolloutCommand::Status(args) => run(status(args), "interrupted"),
        RolloutCommand::Retry(args) => run(retry(args), subcommands::INTERRUPTED_WRITE),
    }
}

async fn status(args: &StatusArgs) -> Result<(), Failure> {
    let RolloutArgs { name, client: client_args } = &args.rollout;
    let client = client(client_args)?;
    let begun = Instant::now();
    let is_over = || !args.wait || args.timeout.is_some_and(|timeout| begun.elapsed() >= timeout);

    let mut waiting = subcommands::Progress::default();
    let mut progress = read_progress(client.raw(), name).await?;
    while progress.state == State::Running && !is_over() {
        waiting.report(&progress.reason);
        sleep(POLL_INTERVAL).await;
        match read_progress(client.raw(), name).await {
            Ok(read) => progress = read,
            Err(error) if error.is_transient() => progress.reason = error.to_string(),
            Err(error) => return Err(error.into()),
        }
    }

    output::print(&render(client_args.write_out, &progress))?;
    match progress.state {
        State::Stopped if args.wait => {
            Err(Failure::error(format!("the rollout has stopped: {}", progress.reason)))
        }
        State::Running if args.wait => Err(Failure::error(format!("timed out: {}", progress.reason))),
        State::Finished | State::Stopped | State::Running => Ok(()),
    }
}

fn render(format: Format, progress: &Progress) -> String {
    if format == Format::Json {
        return line(progress);
    }
    let mut text = format!("{}: {}\n", progress.state.name(), visible(&progress.reason, ""));
    if let Some(revision) = progress.good_revision.filter(|_| progress.state != State::Finished) {
        text += &format!("last good revision: {revision}\n");
    }
    let rows = progress.instances.iter().map(|row| {
        let mut state = row.state.name().to_owned();
        if !row.reason.is_empty() && !progress.reason.ends_with(&row.reason) {
            state += &format!(": {}", visible(&row.reason, ""));
        }
        [visible(&row.name, ""), row.revision.to_string(), state]
    });
    text + &columns(format, ["INSTANCE", "REVISION", "STATE"], rows)
}

async fn retry(args: &RolloutArgs) -> Result<(), Failure> {
    let client = client(&args.client)?;
    let is_retried = loop {
        let board = read_board(client.raw(), &args.name).await?;
        let Some(record) = board.retried() else { break false };
        match client
            .set(Keys::new(&args.name).record(), member::json(&record))
            .if_revision(board.record_revision)
            .await
        {
            Ok(_) => break true,
            Err(Error::ConditionFailed { .. }) => {}
            Err(error) => return Err(error.into()),
        }
    };
    output::print(&match args.client.write_out {
        Format::Json => line(&json!({ "retried": is_retried })),
        Format::Simple | Format::Table if is_retried => "OK\n".to_owned(),
        Format::Simple | Format::Table => "nothing to retry: no attempt has failed\n".to_owned(),
    })
}
