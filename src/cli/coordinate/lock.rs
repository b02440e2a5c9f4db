//! `lograft lock` and `lograft elect`.

use std::ffi::OsString;
use std::mem::ManuallyDrop;
use std::pin::pin;
use std::time::Duration;

use clap::builder::NonEmptyStringValueParser;
use clap::{Args, value_parser};
use lograft_client::{Client, Error, Lock, LockRequest};
use lograft_types::lock_key::MAX_SLOTS;
use tokio::process::Command;
use tokio::time::{sleep, timeout};

use super::lease;
use super::supervised::{GRACE, LAST_REQUEST, Supervised, exit_like, signals};
use crate::cli::args::{ClientArgs, Format};
use crate::cli::exit::{Code, Failure, print_stderr};
use crate::cli::read_write::keys::bytes;
use crate::cli::render;
use crate::cli::run::signals::Signals;
use crate::cli::subcommands::{CtrlC, client};
use crate::cli::terminal::output;
use lograft_client::v1;

/// The help of `--command-timeout` for `lock` and `elect`, where it limits the total wait as well as each request.
pub const GIVE_UP: &str = "Maximum time to wait [default: no limit]";

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  lograft lock cleanup -- ./cleanup.sh     run a command while holding the lock
  lograft lock cleanup                     hold the lock until Ctrl-C
  lograft lock backups --slots 3 -- ./backup.sh
                                           let at most three commands run at once
  lograft lock cleanup --command-timeout 1m -- ./cleanup.sh
                                           give up after a minute, with exit code 7 if the lock is still held

The command gets LOGRAFT_LOCK_KEY, LOGRAFT_LOCK_LEASE and LOGRAFT_LOCK_REVISION in its environment. The lock is
lost if no quorum is reachable for the TTL, or if its key is deleted or overwritten. The command then gets
SIGTERM, and SIGKILL after 5 seconds. Without a terminal, its whole process group is signaled. This covers
child processes, unless they start their own process group (`timeout` does, unless run with --foreground).
The group also gets SIGTERM if `lograft lock` or the command is killed. The signals QUIT, USR1, USR2, ALRM and
WINCH are passed on to the command, and so is HUP without a terminal.

A command may keep running briefly after losing the lock. To fence its writes, use
`lograft set … --if-lease \"$LOGRAFT_LOCK_LEASE\"`, which fails once the lease has expired or been revoked.
`lograft locks` lists the lease of each holder. To break a lock, use `lograft lease revoke`: deleting only the
key leaves the lease valid until the holder notices. A waiting client outlasts any outage, and joins the
queue again if it has lost its place.

If clients give different --slots, none ever shares the lock with more holders than it allows.
LOGRAFT_LOCK_REVISION orders the holders only if there is one slot.

The exit code is that of the command, or 128 plus the signal number.")]
pub struct LockArgs {
    /// Lock name
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    name: String,
    /// How many clients may hold the lock at once, from 1 to 1000
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = value_parser!(u32).range(1..=i64::from(MAX_SLOTS)))]
    slots: u32,
    /// Lease TTL: how long the lock stays held if this process dies
    #[arg(long, value_name = "DURATION", value_parser = lease::ttl, default_value = "10s")]
    ttl: Duration,
    #[command(flatten)]
    pub client: ClientArgs,
    /// Command to run while holding the lock; if omitted, print the lock key and hold the lock until Ctrl-C
    #[arg(last = true)]
    command: Vec<OsString>,
}

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  lograft elect jobs \"$HOSTNAME\"     campaign; once elected, print the key and value, and lead until Ctrl-C
  lograft elect jobs \"$HOSTNAME\" -- ./run.sh
                                     run a command once elected, and resign when it exits
  lograft elect jobs                 print the leader whenever it changes

The leader is the oldest candidate. If it dies or is partitioned, the next candidate takes over after the TTL.
Delete the leader's key to force a new leader.")]
pub struct ElectArgs {
    /// Election name
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    name: String,
    /// Value to publish as leader; if omitted, observe the election instead of campaigning
    value: Option<OsString>,
    /// Lease TTL: how long leadership is kept if this process dies
    #[arg(long, value_name = "DURATION", value_parser = lease::ttl, default_value = "10s")]
    ttl: Duration,
    #[command(flatten)]
    pub client: ClientArgs,
    /// Command to run while leading; it gets the variables and signals that `lock` describes
    #[arg(last = true, requires = "value")]
    command: Vec<OsString>,
}

/// Waits for a lock, and runs a command while it is held.
pub async fn lock(args: &LockArgs) -> Result<(), Failure> {
    let client = &client(&args.client)?;
    let mut stop = signals()?;
    let request = client.lock(&args.name).slots(args.slots).ttl(args.ttl);
    let lock = take(client, request, args.client.command_timeout, &mut stop).await?;
    if let Some(command) = args.command.split_first() {
        return run_command(client, lock, command, &mut stop).await;
    }
    output::print(&format!("{}\n", lock.key()))?;
    hold(client, lock, &mut stop).await
}

/// Runs a command while `lock` is held, and releases it. If the command fails, exits with its code.
async fn run_command(
    client: &Client,
    lock: Lock,
    (program, arguments): (&OsString, &[OsString]),
    stop: &mut Signals,
) -> Result<(), Failure> {
    let mut command = Command::new(program);
    command
        .args(arguments)
        .env("LOGRAFT_LOCK_KEY", lock.key())
        .env("LOGRAFT_LOCK_LEASE", lock.lease().id().to_string())
        .env("LOGRAFT_LOCK_REVISION", lock.revision().to_string());
    let mut child = match Supervised::spawn(command, stop).await {
        Ok(child) => child,
        Err(failure) => {
            release(client, lock).await;
            return Err(failure);
        }
    };
    // Dropping the lock would release it. After an error or a panic the command may still run, so the lease is then
    // left to expire.
    let lock = ManuallyDrop::new(lock);
    tokio::select! {
        () = child.exited() => {}
        () = lock.lost() => print_stderr(&format!("the lock is lost: {}; terminating the command", why_lost(&lock))),
        _ = stop.any() => {}
    }
    let ended = child.finish(sleep(GRACE)).await?;
    release(client, ManuallyDrop::into_inner(lock)).await;
    exit_like(ended)
}

/// Waits for the lock, until `max_wait` has passed or a signal arrives.
async fn take(
    client: &Client,
    request: LockRequest,
    max_wait: Option<Duration>,
    stop: &mut Signals,
) -> Result<Lock, Failure> {
    let max_wait = max_wait.unwrap_or(Duration::MAX);
    let failure = tokio::select! {
        lock = request.timeout(max_wait) => match lock {
            Ok(lock) => return Ok(lock),
            Err(Error::LockHeld(_)) => {
                let why = format!("timed out after {max_wait:?}: the lock or leadership is held by another client");
                Failure::new(Code::NotAcquired, why)
            }
            Err(error) => error.into(),
        },
        _ = stop.any() => Failure::new(Code::Interrupted, ""),
    };
    // If leaving the queue fails, the lease expires on its own.
    let _ = timeout(LAST_REQUEST, client.close()).await;
    Err(failure)
}

/// Holds a lock until it is lost or this process receives a signal.
async fn hold(client: &Client, lock: Lock, stop: &mut Signals) -> Result<(), Failure> {
    tokio::select! {
        () = lock.lost() => {
            let why = format!("the lock or leadership is lost: {}", why_lost(&lock));
            // Exit promptly: another candidate may already lead, and the caller learns of the loss only from the exit.
            let _ = timeout(LAST_REQUEST, release(client, lock)).await;
            Err(Failure::error(why))
        }
        _ = stop.any() => {
            release(client, lock).await;
            Ok(())
        }
    }
}

fn why_lost(lock: &Lock) -> &'static str {
    if lock.lease().is_held() {
        "its key was deleted, was overwritten without its lease, or is no longer readable by this user"
    } else {
        "its lease was revoked or not renewed in time: no quorum was reachable, or the token is no longer valid"
    }
}

async fn release(client: &Client, lock: Lock) {
    if !lock.lease().is_held() {
        return;
    }
    // Revoke the lease even if the lock key was deleted, because the lease would still let stale writes pass.
    let is_held = lock.is_held();
    drop(lock);
    if let Err(error) = client.close().await
        && is_held
    {
        print_stderr(&format!("lock not released: {error}"));
    }
}

/// Campaigns in an election or, without a value, observes it.
pub async fn elect(args: &ElectArgs) -> Result<(), Failure> {
    let client = &client(&args.client)?;
    let Some(value) = &args.value else {
        return CtrlC::listen()?.interruptible(observe(client, args), "").await;
    };
    let mut stop = signals()?;
    let request = client.campaign(&args.name, bytes(value)).ttl(args.ttl);
    let lock = take(client, request, args.client.command_timeout, &mut stop).await?;
    if let Some(command) = args.command.split_first() {
        return run_command(client, lock, command, &mut stop).await;
    }
    let own = v1::GetRequest { key: lock.key().to_owned(), ..Default::default() };
    let printed = match client.raw().get(own).await {
        Ok(own) => print_leader(args.client.write_out, own),
        Err(error) => Err(error.into()),
    };
    if printed.is_err() {
        release(client, lock).await;
        return printed;
    }
    hold(client, lock, &mut stop).await
}

/// Prints each new leader until Ctrl-C or `--command-timeout`.
async fn observe(client: &Client, args: &ElectArgs) -> Result<(), Failure> {
    let max_wait = args.client.command_timeout;
    let mut timed_out = pin!(sleep(max_wait.unwrap_or(Duration::MAX)));
    let mut observer = client.raw().observe(&args.name);
    let mut is_led = None;
    loop {
        let leader = tokio::select! {
            leader = observer.next() => leader?,
            () = output::reader_gone(), if max_wait.is_none() && is_led.is_some() => return Ok(()),
            () = &mut timed_out => {
                let why = format!("timed out after {:?}: the election has no leader", max_wait.unwrap_or_default());
                return if is_led == Some(true) { Ok(()) } else { Err(Failure::new(Code::NotAcquired, why)) };
            }
        };
        is_led = Some(leader.kv.is_some());
        print_leader(args.client.write_out, leader)?;
        // With a timeout, the exit code reports whether there is a leader by then.
        if max_wait.is_none() && output::is_closed() {
            return Ok(());
        }
    }
}

fn print_leader(format: Format, leader: v1::GetResponse) -> Result<(), Failure> {
    output::print_stored(format, &render::get(format, leader))
}
