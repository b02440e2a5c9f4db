//! `lograft exec`: runs a program on the settings of a prefix.
//!
//! `source` follows the settings, `delivery` turns them into variables or a file, and `program` runs, checks and
//! registers the program. With `--rollout`, [`super::rollout`] decides when the program takes a change.

mod delivery;
pub(super) mod health;
pub(super) mod program;
pub(super) mod source;

use std::ffi::OsString;
use std::path::PathBuf;
use std::process::ExitStatus;
use std::time::Duration;

use clap::builder::NonEmptyStringValueParser;
use clap::{ArgGroup, Args};
use lograft_client::Client;
use lograft_rollout::parse_name;
use rustix::process::Signal;
use tokio::time::timeout;

use super::formats::FileFormat;
use super::formats::variables::parse_prefix;
use super::rollout::member;
use crate::cli::args::{ClientArgs, parse_timeout};
use crate::cli::coordinate::register::ListingArgs;
use crate::cli::coordinate::supervised::{LAST_REQUEST, exit_like, signals};
use crate::cli::exit::{Code, Failure, print_stderr};
use crate::cli::run::signals::Signals;
use crate::cli::subcommands::client;
use delivery::Target;
use program::{Event, Program};
use source::Source;

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  lograft exec --prefix prod/api/ --overrides canary/api-1/ -- ./api
                                      start the program with prod/api/db/host in DB_HOST
  lograft exec --prefix prod/api/ --file api.yaml --signal HUP -- ./api
                                      keep a file current, and signal the program after each change
  lograft exec --prefix prod/api/ --rollout api --check http://localhost:8080/health -- ./api
                                      let the instances restart in turns, and stop a bad change at the first

The program never starts without its settings. Once it runs, an outage, a denial or invalid settings are
reported, and leave it running. Without --rollout, a change restarts nothing.

A setting replaces an inherited variable, and a null removes it. Variables that make a program load code or use
a proxy, PATH and LOGRAFT_* are refused. No such list is complete, so use --env-prefix if those who may write
the settings must not run code here.

A rollout keeps its keys under rollouts/NAME/, which each instance must be able to read and write.

Signals, the drain and the exit code are as for `lograft register`.")]
#[command(group = ArgGroup::new("checked").args(["rollout", "register"]).multiple(true))]
#[command(mut_arg("check", |flag| flag.requires("checked").help(CHECK_HELP)))]
pub struct ExecArgs {
    /// Prefix of the settings, ending with a slash
    #[arg(long, value_parser = NonEmptyStringValueParser::new())]
    pub(super) prefix: String,
    /// Lay the keys of this prefix over the settings; may be repeated, and later ones win
    #[arg(long, value_name = "PREFIX")]
    pub(super) overrides: Vec<String>,
    /// Keep a binary copy of the last good settings in this file, to start from it during an outage
    #[arg(long, value_name = "FILE")]
    mirror_file: Option<PathBuf>,

    /// Begin the name of each variable with this, such as APP_
    #[arg(long, value_name = "TEXT", value_parser = parse_prefix)]
    env_prefix: Option<String>,
    /// Keep the lower-case letters of a name that is valid as it is, such as TF_VAR_region
    #[arg(long)]
    keep_case: bool,
    /// Let the settings set this variable, although it is one of those that are refused; may be repeated
    #[arg(long, value_name = "NAME")]
    allow_env: Vec<String>,

    /// Write the settings to this file instead of variables, and keep it current
    #[arg(long, value_name = "FILE")]
    file: Option<PathBuf>,
    /// Format of the file [default: by its extension, where .json is nested-json]
    #[arg(long, value_enum, requires = "file")]
    format: Option<FileFormat>,
    /// In a nested format, also write untyped keys NAME/0, NAME/1 and so on as a list
    #[arg(long, requires = "file")]
    indexed_lists: bool,
    /// Send the program this signal after the file has changed, such as HUP; it ends a program that has no handler
    #[arg(long, value_parser = parse_signal, requires = "file")]
    signal: Option<Signal>,

    /// Take each change in turns with the other instances of this rollout, by a restart or by --signal
    #[arg(long, value_name = "NAME", value_parser = parse_name)]
    rollout: Option<String>,
    /// Name of this instance in `rollout status` [default: its registered key, or its host and process id]
    #[arg(long, value_name = "NAME", value_parser = NonEmptyStringValueParser::new(), requires = "rollout")]
    pub(super) instance: Option<String>,
    /// Time that the program has to exit for a restart, before it is killed
    #[arg(long, value_name = "DURATION", value_parser = parse_timeout, default_value = "30s", requires = "rollout")]
    stop_timeout: Duration,
    /// Time that the program has to become healthy
    #[arg(long, value_name = "DURATION", value_parser = parse_timeout, default_value = "5m", requires = "rollout")]
    start_timeout: Duration,
    /// Time for which the program must stay healthy, before its settings count as good
    #[arg(long, value_name = "DURATION", value_parser = parse_timeout, default_value = "10s", requires = "rollout")]
    min_healthy: Duration,

    /// Keep this key in the store while the program is healthy, as `lograft register` does
    #[arg(long, num_args = 2, value_names = ["KEY", "VALUE"], action = clap::ArgAction::Set)]
    pub(super) register: Vec<OsString>,
    #[command(flatten)]
    pub(super) listing: ListingArgs,
    #[command(flatten)]
    pub client: ClientArgs,
    /// Program to run, and its arguments
    #[arg(last = true, required = true)]
    command: Vec<OsString>,
}

const CHECK_HELP: &str = "The program is healthy while this passes: an HTTP URL, tcp://HOST:PORT, or a shell command [default: while it runs]";

fn parse_signal(text: &str) -> Result<Signal, &'static str> {
    let name = text.to_ascii_uppercase();
    Ok(match name.strip_prefix("SIG").unwrap_or(&name) {
        "HUP" => Signal::HUP,
        "INT" => Signal::INT,
        "QUIT" => Signal::QUIT,
        "TERM" => Signal::TERM,
        "USR1" => Signal::USR1,
        "USR2" => Signal::USR2,
        "ALRM" => Signal::ALARM,
        "WINCH" => Signal::WINCH,
        _ => return Err("expected HUP, USR1, USR2, INT, QUIT, TERM, ALRM or WINCH"),
    })
}

/// Runs a program on its settings.
pub async fn exec(args: &ExecArgs) -> Result<(), Failure> {
    lograft_os::huge_pages::resume();
    let target = Target::new(args)?;
    let client = client(&args.client)?;
    let mut stop = signals()?;
    let ended = match &args.rollout {
        Some(name) => member::run(&client, args, name, &target, &mut stop).await,
        None => follow(&client, args, &target, &mut stop).await,
    };
    let is_closed = matches!(timeout(LAST_REQUEST, client.close()).await, Ok(Ok(())));
    if !is_closed && ended.is_ok() {
        print_stderr("the keys of this instance could not be deleted, so they may stay until their TTL ends");
    }
    exit_like(ended?)
}

/// Runs a step before the start of the program, unless a signal asks to stop.
pub(super) async fn unless_stopped<T>(
    stop: &mut Signals,
    step: impl Future<Output = Result<T, Failure>>,
) -> Result<T, Failure> {
    tokio::select! {
        biased;
        _ = stop.any() => Err(Failure::new(Code::Interrupted, "")),
        result = step => result,
    }
}

/// Runs the program once, and keeps its file and the mirror's file current.
async fn follow(
    client: &Client,
    args: &ExecArgs,
    target: &Target,
    stop: &mut Signals,
) -> Result<ExitStatus, Failure> {
    let opening = async {
        let (mut source, program) =
            tokio::try_join!(Source::open(client, args, target), Program::prepare(client, args, target))?;
        let settings = source.latest_or_saved().await?;
        source.approve(&settings).await;
        Ok((source, program, settings))
    };
    let (mut source, mut program, mut running) = unless_stopped(stop, opening).await?;
    program.start_first(&running.content, stop)?;

    loop {
        tokio::select! {
            biased;
            event = program.event(stop) => match event {
                Event::Stop | Event::Exited => return program.shut_down(stop).await,
                Event::Probed => {}
            },
            () = source.changed() => {}
        }

        // This runs after each probe too, which repeats a write that has failed.
        let Some(latest) = source.target() else { continue };
        source.approve(&latest).await;
        if latest.content == running.content {
            continue;
        }
        let revision = latest.revision;
        if args.file.is_none() {
            print_stderr(&format!(
                "the settings have changed at revision {revision}: restart the program to apply them"
            ));
        } else if program.write(&latest.content) {
            print_stderr(&format!("the file now has the settings of revision {revision}"));
            program.reload();
        } else {
            continue;
        }
        running = latest;
    }
}
