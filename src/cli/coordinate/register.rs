//! `lograft register`.

use std::ffi::OsString;
use std::process::ExitStatus;
use std::time::Duration;

use clap::Args;
use lograft_client::Client;
use tokio::process::Command;
use tokio::time::sleep;

use super::lease;
use super::supervised::{GRACE, Supervised, exit_like, signals};
use crate::cli::args::ClientArgs;
use crate::cli::exit::{Code, Failure, print_stderr};
use crate::cli::read_write::keys::bytes;
use crate::cli::run::signals::Signals;
use crate::cli::subcommands::client;

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  lograft register services/api/host-1 10.0.0.7:8080 -- ./api     keep the key while the command runs
  lograft register services/api/host-1 10.0.0.7:8080              keep the key until Ctrl-C

The key is written again after an outage, a restore or a deletion. The command starts and keeps running even
while the cluster is unreachable, or another process has registered the key; stderr reports both.

On SIGTERM, SIGHUP or Ctrl-C, the key is deleted, and then the command gets SIGTERM. After a second signal, it
has 5 seconds to exit. Send any other signal, such as for a reload, to the command itself.

The exit code is that of the command, or 128 plus the signal number.")]
pub struct RegisterArgs {
    /// Key to register
    key: OsString,
    /// Its value, such as the address of a service
    value: OsString,
    /// Lease TTL: how long the key stays if this process dies
    #[arg(long, value_name = "DURATION", value_parser = lease::ttl, default_value = "10s")]
    ttl: Duration,
    #[command(flatten)]
    pub client: ClientArgs,
    /// Command to run while the key is registered; if omitted, keep the key until Ctrl-C
    #[arg(last = true)]
    command: Vec<OsString>,
}

/// Keeps a key in the store while a command runs.
pub async fn register(args: &RegisterArgs) -> Result<(), Failure> {
    let client = client(&args.client)?;
    let mut stop = signals()?;
    let served = serve(&client, args, &mut stop).await;
    // The key is deleted first, so that no new clients find a command that is shutting down.
    if let Err(error) = client.close().await {
        print_stderr(&error.to_string());
    }

    let ended = match &mut served? {
        Ending::Signal(None) => ExitStatus::default(),
        Ending::Signal(Some(child)) => {
            // A service may need long to finish its requests. Its supervisor sets the limit.
            let grace = async {
                stop.any().await;
                sleep(GRACE).await;
            };
            child.finish(grace).await?
        }
        Ending::Exit(child) => child.finish(sleep(GRACE)).await?,
    };
    exit_like(ended)
}

/// Why the registration ends, with the command.
enum Ending {
    Signal(Option<Supervised>),
    Exit(Supervised),
}

async fn serve(client: &Client, args: &RegisterArgs, stop: &mut Signals) -> Result<Ending, Failure> {
    let _registration = tokio::select! {
        registration = client.register(bytes(&args.key), bytes(&args.value)).ttl(args.ttl) => registration?,
        _ = stop.any() => return Err(Failure::new(Code::Interrupted, "")),
    };
    let Some((program, arguments)) = args.command.split_first() else {
        stop.any().await;
        return Ok(Ending::Signal(None));
    };

    let mut command = Command::new(program);
    command.args(arguments);
    let mut child = Supervised::spawn(command).await?;
    tokio::select! {
        () = child.exited() => Ok(Ending::Exit(child)),
        _ = stop.any() => Ok(Ending::Signal(Some(child))),
    }
}
