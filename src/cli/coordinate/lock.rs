//! `lograft lock` and `lograft elect`.

use std::convert::Infallible;
use std::ffi::OsString;
use std::future::pending;
use std::mem::ManuallyDrop;
use std::pin::pin;
use std::time::Duration;

use clap::builder::NonEmptyStringValueParser;
use clap::{Args, value_parser};
use lograft_client::{Client, Error, Lock, LockRequest};
use lograft_os::clock::uptime;
use lograft_types::lock_key::MAX_SLOTS;
use tokio::time::{Instant, sleep, timeout};

use super::lease;
use super::supervised::{GRACE, LAST_REQUEST, Supervised, exit_like, signals};
use super::watchdog::{Deadline, Order, Sender};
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

/// The grace of a command whose lock is already lost. The next holder may be running, so this only lets a signal
/// handler exit.
const LAST_MOMENT: Duration = Duration::from_millis(250);

/// How long the release of a lock may take. That is enough to fail over from a hung node.
const RELEASE_TIMEOUT: Duration = Duration::from_secs(3);

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  lograft lock cleanup -- ./cleanup.sh     run a command while holding the lock
  lograft lock cleanup                     hold the lock until Ctrl-C
  lograft lock backups --slots 3 -- ./backup.sh
                                           let at most three commands run at once
  lograft lock cleanup --no-wait -- ./cleanup.sh
                                           skip the command, with exit code 7, if the lock is held
  lograft lock cleanup --command-timeout 1m -- ./cleanup.sh
                                           give up after a minute, with exit code 7 if the lock is still held

The command gets LOGRAFT_LOCK_KEY, LOGRAFT_LOCK_LEASE and LOGRAFT_LOCK_REVISION in its environment. The signals
QUIT, USR1, USR2, ALRM and WINCH are passed on to it, and so is HUP without a terminal.

If renewals fail, or `lograft lock` is paused or killed, the command and all its descendants get SIGTERM, and
then SIGKILL before the lease can expire. The grace between the two is a fifth of the TTL, and at most 5
seconds. If the lease is revoked, or the key is deleted or overwritten, they get SIGTERM at once, and SIGKILL
within 250 ms. What the command leaves running when it exits by itself is not signaled.

A process of another user, as under sudo, cannot be signaled, and a whole machine can pause. So fence writes with
`lograft set … --if-lease \"$LOGRAFT_LOCK_LEASE\"`, which fails once the lease has expired or been revoked.
`lograft locks` lists the lease of each holder. To break a lock, use `lograft lease revoke`: deleting only the
key leaves the lease valid until the holder notices. A waiting client outlasts any outage, and joins the
queue again if it has lost its place.

If clients give different --slots, none ever shares the lock with more holders than it allows.
LOGRAFT_LOCK_REVISION orders the holders only if there is one slot.

The exit code is 1 if the lock was lost. Otherwise it is that of the command, or 128 plus the signal number.")]
pub struct LockArgs {
    /// Lock name
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    name: String,
    /// How many clients may hold the lock at once, from 1 to 1000
    #[arg(long, value_name = "N", default_value_t = 1, value_parser = value_parser!(u32).range(1..=i64::from(MAX_SLOTS)))]
    slots: u32,
    /// Exit with 7 at once if the lock is held
    #[arg(long)]
    no_wait: bool,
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

/// When a command is stopped, so that it has exited before its lease can expire.
#[derive(Clone, Copy, Debug)]
struct Schedule {
    ttl: Duration,
}

impl Schedule {
    /// The time between SIGTERM and SIGKILL.
    fn grace(self) -> Duration {
        GRACE.min(self.ttl / 5)
    }

    /// How long before the lease can expire the command gets SIGTERM. SIGKILL needs some time to take effect too.
    fn notice(self) -> Duration {
        self.grace() + self.ttl / 20
    }

    /// Renews often enough to make up for the notice: an outage of two thirds of the TTL ends no command.
    fn renewal_interval(self) -> Duration {
        self.ttl / 3 - self.notice()
    }

    /// The deadline for a lease that is valid until then.
    fn deadline(self, until: Instant) -> Deadline {
        // In this order, a pause between the two readings only makes the deadline earlier.
        let expiry = uptime() + until.saturating_duration_since(Instant::now());
        Deadline { at: expiry.saturating_sub(self.notice()), grace: self.grace() }
    }
}

/// Waits for a lock, and runs a command while it is held.
pub async fn lock(args: &LockArgs) -> Result<(), Failure> {
    let client = &client(&args.client)?;
    let mut stop = signals()?;
    let request = client.lock(&args.name).slots(args.slots).ttl(args.ttl);
    let max_wait = if args.no_wait { Some(Duration::ZERO) } else { args.client.command_timeout };
    if !args.command.is_empty() {
        return run_command(client, request, args.ttl, max_wait, &args.command, &mut stop).await;
    }
    let lock = take(client, request, max_wait, &mut stop).await?;
    output::print(&format!("{}\n", lock.key()))?;
    hold(lock, &mut stop).await
}

/// Takes a lock, runs a command while it is held, and releases it. If the command fails, exits with its code.
async fn run_command(
    client: &Client,
    request: LockRequest,
    ttl: Duration,
    max_wait: Option<Duration>,
    command: &[OsString],
    stop: &mut Signals,
) -> Result<(), Failure> {
    let schedule = Schedule { ttl };
    let lock = take(client, request.renew_every(schedule.renewal_interval()), max_wait, stop).await?;
    // A lock that is acquired at the end of an outage may have too little time left to start a command.
    tokio::select! {
        biased;
        () = lock.lost() => return Err(give_up(lock, "; the command was not started").await),
        _ = stop.any() => return release(lock).await.and(Err(Failure::new(Code::Interrupted, ""))),
        () = lock.lease().valid_past(Instant::now() + ttl / 2) => {}
    }

    let variables = [
        ("LOGRAFT_LOCK_KEY", lock.key().to_owned()),
        ("LOGRAFT_LOCK_LEASE", lock.lease().id().to_string()),
        ("LOGRAFT_LOCK_REVISION", lock.revision().to_string()),
    ];
    let variables = variables.each_ref().map(|(name, value)| (*name, Some(value.as_ref())));
    let mut child =
        Supervised::spawn(command, &variables, Some(schedule.deadline(lock.lease().until())), stop)?;
    // Dropping the lock would release it. After an error or a panic the command may still run, so the lease is then
    // left to expire.
    let lock = ManuallyDrop::new(lock);
    let orders = child.orders();
    let ended = tokio::select! {
        biased;
        never = follow_lease(&lock, schedule, &orders) => match never {},
        ended = async {
            child.until_stopping(stop).await;
            child.finish(sleep(GRACE)).await
        } => ended,
    };

    if !child.has_stopped() {
        return ended.map(drop);
    }
    let lock = ManuallyDrop::into_inner(lock);
    if child.is_expired() {
        return Err(give_up(lock, "; the command was terminated").await);
    }
    release(lock).await?;
    exit_like(ended?)
}

/// Reports each renewal to the watchdog, and then the loss of the lock.
async fn follow_lease(lock: &Lock, schedule: Schedule, orders: &Sender) -> Infallible {
    loop {
        let until = lock.lease().until();
        orders.send(&Order::Extend(schedule.deadline(until)));
        tokio::select! {
            biased;
            () = lock.lost() => break,
            () = lock.lease().valid_past(until) => {}
        }
    }
    orders.send(&Order::Expire(LAST_MOMENT.min(schedule.grace())));
    pending().await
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
            Err(Error::LockHeld(_)) if max_wait.is_zero() => {
                Failure::new(Code::NotAcquired, "the lock is held by another client")
            }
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
async fn hold(lock: Lock, stop: &mut Signals) -> Result<(), Failure> {
    tokio::select! {
        () = lock.lost() => Err(give_up(lock, "").await),
        _ = stop.any() => release(lock).await,
    }
}

/// Releases what is left of a lock that is lost, or nearly so. Returns the failure, which ends with `consequence`.
async fn give_up(lock: Lock, consequence: &str) -> Failure {
    let why = if lock.lease().is_held() && !lock.is_held() {
        "its lease was revoked, or its key was deleted, was overwritten, or is no longer readable by this user"
    } else {
        "its lease was revoked or not renewed in time: no quorum was reachable, or the token is no longer valid"
    };
    // Revoke the lease even if the lock key was deleted, because the lease would still let stale writes pass.
    if lock.lease().is_held() {
        // Exit promptly: another candidate may already lead, and the caller learns of the loss only from the exit.
        let _ = timeout(LAST_REQUEST, lock.unlock()).await;
    }
    Failure::error(format!("the lock or leadership is lost: {why}{consequence}"))
}

/// Releases a lock. Fails only if it was lost before, which the release itself may be the first to show.
async fn release(lock: Lock) -> Result<(), Failure> {
    if !lock.is_held() {
        return Err(give_up(lock, "").await);
    }
    match timeout(RELEASE_TIMEOUT, lock.unlock()).await {
        Ok(Ok(())) => {}
        Ok(Err(lost @ Error::LeaseExpired(_))) => return Err(lost.into()),
        Ok(Err(error)) => {
            print_stderr(&format!("lock not released, so it stays until its TTL ends: {error}"))
        }
        Err(_) => {
            print_stderr("lock not released, so it stays until its TTL ends: the cluster did not respond")
        }
    }
    Ok(())
}

/// Campaigns in an election or, without a value, observes it.
pub async fn elect(args: &ElectArgs) -> Result<(), Failure> {
    let client = &client(&args.client)?;
    let Some(value) = &args.value else {
        return CtrlC::listen()?.interruptible(observe(client, args), "").await;
    };
    let mut stop = signals()?;
    let request = client.campaign(&args.name, bytes(value)).ttl(args.ttl);
    let max_wait = args.client.command_timeout;
    if !args.command.is_empty() {
        return run_command(client, request, args.ttl, max_wait, &args.command, &mut stop).await;
    }
    let lock = take(client, request, max_wait, &mut stop).await?;
    let own = v1::GetRequest { key: lock.key().to_owned(), ..Default::default() };
    let printed = match client.raw().get(own).await {
        Ok(own) => print_leader(args.client.write_out, own),
        Err(error) => Err(error.into()),
    };
    if printed.is_err() {
        return printed.and(release(lock).await);
    }
    hold(lock, &mut stop).await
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

#[cfg(test)]
mod tests;
