//! `lograft register`.

use std::ffi::OsString;
use std::process::ExitStatus;
use std::time::Duration;

use clap::Args;
use lograft_client::{Check, Client};
use tokio::time::timeout;

use super::lease;
use super::supervised::{LAST_REQUEST, Supervised, exit_like, signals};
use crate::cli::args::{ClientArgs, parse_timeout};
use crate::cli::exit::{Code, Failure, print_stderr};
use crate::cli::read_write::keys::bytes;
use crate::cli::run::signals::Signals;
use crate::cli::subcommands::client;

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  lograft register services/api/host-1 10.0.0.7:8080 --check http://10.0.0.7:8080/health -- ./api
                                                        keep the key while the command runs and is healthy
  lograft register services/api/host-1 10.0.0.7:8080    keep the key until Ctrl-C

One passed check lists the key, and three failures in a row unlist it. An HTTP check passes with a status from
200 to 399, and does not verify a certificate. A command runs in /bin/sh, and passes with exit code 0.

A new process takes the key over from another, which then stands by. The key is written again after an outage,
a restore or a deletion. The command starts and keeps running even while the cluster is unreachable.

On SIGTERM or SIGINT, the key is deleted, and the command gets SIGTERM after --drain. A second signal ends the
drain, and gives the command 5 seconds to exit. Ctrl-C on a terminal reaches the command at once. The command
also gets the signals QUIT, USR1, USR2, ALRM, WINCH and HUP, except that HUP stops it on a terminal.

SIGTERM goes to the command's process group or, on a terminal, to the command alone. Its other descendants get
it once the command has exited. What the command leaves running when it exits by itself is not signaled.

The exit code is that of the command, or 128 plus the signal number.")]
pub struct RegisterArgs {
    /// Key to register
    key: OsString,
    /// Its value, such as the address of a service
    value: OsString,
    #[command(flatten)]
    listing: ListingArgs,
    #[command(flatten)]
    pub client: ClientArgs,
    /// Command to run while the key is registered; if omitted, keep the key until Ctrl-C
    #[arg(last = true)]
    command: Vec<OsString>,
}

/// The flags of `register` and `exec` that decide when an instance is listed.
#[derive(Debug, Args)]
pub(crate) struct ListingArgs {
    /// Lease TTL: how long the key stays if this process dies
    #[arg(long, value_name = "DURATION", value_parser = lease::ttl, default_value = "10s")]
    pub(crate) ttl: Duration,
    /// List the key only while this check passes: an HTTP URL, tcp://HOST:PORT, or a shell command
    #[arg(long, value_name = "URL|COMMAND", value_parser = Check::new)]
    check: Option<Check>,
    /// Time between two checks
    #[arg(long, value_name = "DURATION", value_parser = parse_timeout, default_value = "1s", requires = "check")]
    pub(crate) check_interval: Duration,
    /// Time after which a check counts as failed
    #[arg(long, value_name = "DURATION", value_parser = parse_timeout, default_value = "2s", requires = "check")]
    check_timeout: Duration,
    /// Time between deleting the key and stopping the command, in which callers notice
    #[arg(long, value_name = "DURATION", value_parser = parse_drain, default_value = "3s")]
    pub(crate) drain: Duration,
}

impl ListingArgs {
    pub(crate) fn check(&self) -> Option<Check> {
        Some(self.check.clone()?.interval(self.check_interval).timeout(self.check_timeout))
    }
}

fn parse_drain(text: &str) -> Result<Duration, String> {
    if humantime::parse_duration(text) == Ok(Duration::ZERO) {
        Ok(Duration::ZERO)
    } else {
        parse_timeout(text)
    }
}

/// Keeps a key in the store while a command runs.
pub async fn register(args: &RegisterArgs) -> Result<(), Failure> {
    // A health check may be a command.
    lograft_os::huge_pages::resume();
    let client = client(&args.client)?;
    let mut stop = signals()?;
    let ended = serve(&client, args, &mut stop).await;
    match timeout(LAST_REQUEST, client.close()).await {
        Ok(Ok(())) => {}
        Ok(Err(_)) | Err(_) => {
            print_stderr("the key could not be deleted, so it may stay until its TTL ends")
        }
    }
    exit_like(ended?)
}

async fn serve(client: &Client, args: &RegisterArgs, stop: &mut Signals) -> Result<ExitStatus, Failure> {
    let mut request = client.register(bytes(&args.key), bytes(&args.value)).ttl(args.listing.ttl);
    if let Some(check) = args.listing.check() {
        request = request.check(check);
    }
    let registration = tokio::select! {
        registration = request => registration?,
        _ = stop.any() => return Err(Failure::new(Code::Interrupted, "")),
    };
    if args.command.is_empty() {
        stop.any().await;
        tokio::select! {
            () = registration.drain(args.listing.drain) => {}
            _ = stop.any() => {}
        }
        return Ok(ExitStatus::default());
    }

    let mut child = Supervised::spawn(&args.command, &[], None, stop)?;
    child.until_stopping(stop).await;
    child.wind_down(async move { registration.drain(args.listing.drain).await }, stop).await
}
