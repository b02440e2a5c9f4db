//! `lograft lock` and `lograft elect`.

use std::ffi::OsString;
use std::future::Future;
use std::os::unix::process::ExitStatusExt;
use std::pin::pin;
use std::process::{ExitStatus, Stdio};
use std::time::Duration;

use bytes::Bytes;
use clap::Args;
use clap::builder::NonEmptyStringValueParser;
use lograft_client::{Client, Error, Lock};
use lograft_os::process::{has_group, kill_group, terminate, terminate_group, terminate_on_parent_exit};
use tokio::io::AsyncWriteExt;
use tokio::process::{Child, Command};
use tokio::time::{sleep, timeout};

use super::args::{ClientArgs, Format};
use super::exit::{Code, Failure, print_stderr};
use super::keys::bytes;
use super::signals::{Signals, has_terminal};
use super::subcommands::{client, run, run_to_completion, sleep_or_pend};
use super::{lease, output, render};
use lograft_client::v1;

pub const LOCK_NOTES: &str = "\
Examples:
  lograft lock cleanup -- ./cleanup.sh     run a command while nobody else does
  lograft lock cleanup                     have the lock until Ctrl-C
  lograft lock cleanup --command-timeout 1m -- ./cleanup.sh
                                           give up after a minute, with exit code 7 if others were first

The command gets LOGRAFT_LOCK_KEY, LOGRAFT_LOCK_LEASE and LOGRAFT_LOCK_REVISION in its environment. If the lock is lost,
because no majority of the cluster was reached for the time to live or because somebody has deleted or set its key, the
command gets SIGTERM, and SIGKILL after 5 seconds; without a terminal, so does its process group. That has all that a
script starts, but for what makes a group of its own: write `timeout --foreground`. The group gets SIGTERM, too, if
`lograft lock` or the command is killed.

A command may still be late: `lograft set … --if-lease \"$LOGRAFT_LOCK_LEASE\"` is refused once the lease has ended. So
take a lock away with `lograft lease revoke`: if only its key is deleted, the lease lasts until its holder has noticed.
The exit code is that of the command, or 128 and the signal's number.

Whoever waits has a key, too, and fails if somebody deletes it.";

pub const ELECT_NOTES: &str = "\
Examples:
  lograft elect jobs \"$HOSTNAME\"     wait until this candidate leads; print its key and value; lead until Ctrl-C
  lograft elect jobs                 print who leads, each time that it changes

The leader is the oldest candidate. If it ends or is cut off, the next one leads after the time to live. A candidate whose
key is deleted is out: to have another leader, delete the key of this one.";

/// What `--command-timeout` means for both, and for each request on the way.
pub const GIVE_UP: &str = "Give up waiting after this time; absent: wait for as long as it takes";

/// How long to wait for a request that is on its way when the program is to end.
const LAST_REQUEST: Duration = Duration::from_secs(1);

/// The pause before it gets in line again.
const RETRY: Duration = Duration::from_millis(100);

/// How long a command whose lock is lost has to end by itself.
const GRACE: Duration = Duration::from_secs(5);

#[derive(Debug, Args)]
pub struct LockArgs {
    /// The name of the lock
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    name: String,
    /// How long others wait if this machine dies
    #[arg(long, value_name = "DURATION", value_parser = lease::ttl, default_value = "10s")]
    ttl: Duration,
    #[command(flatten)]
    pub client: ClientArgs,
    /// Run this while the lock is held; absent: print its key
    #[arg(last = true)]
    command: Vec<OsString>,
}

#[derive(Debug, Args)]
pub struct ElectArgs {
    /// The name of the election
    #[arg(value_parser = NonEmptyStringValueParser::new())]
    name: String,
    /// What everybody can read about the leader; absent: print who leads
    value: Option<OsString>,
    /// How long others wait if this machine dies
    #[arg(long, value_name = "DURATION", value_parser = lease::ttl, default_value = "10s")]
    ttl: Duration,
    #[command(flatten)]
    pub client: ClientArgs,
}

/// Listens for Ctrl-C, SIGTERM and SIGHUP.
fn signals() -> Result<Signals, Failure> {
    Signals::install().map_err(|error| Failure::new(Code::Error, format!("cannot wait for signals: {error}")))
}

/// Waits for a lock, and runs a command while it is held.
pub fn lock(args: &LockArgs) -> Result<(), Failure> {
    let client = client(&args.client)?;
    let ended = run_to_completion(async {
        let mut stop = signals()?;
        let queue = || client.queue(&args.name, Bytes::new(), args.ttl);
        let lock = take(queue, args.client.command_timeout, &mut stop).await?;
        let Some((program, arguments)) = args.command.split_first() else {
            output::print(&format!("{}\n", lock.key()))?;
            hold(lock, &mut stop).await?;
            return Ok(None);
        };
        let mut command = Command::new(program);
        command
            .args(arguments)
            .env("LOGRAFT_LOCK_KEY", lock.key())
            .env("LOGRAFT_LOCK_LEASE", lock.lease().id().to_string())
            .env("LOGRAFT_LOCK_REVISION", lock.revision().to_string());
        terminate_on_parent_exit(command.as_std_mut());
        // What a script has started ends with it. At a terminal, the command belongs to the group in front: only that may read
        // from it, and Ctrl-Z has to stop both.
        let is_alone = !has_terminal();
        if is_alone {
            command.process_group(0);
        }
        let mut sentinel = is_alone.then(Sentinel::start).flatten();
        let ended = match command.spawn() {
            Ok(child) => {
                if let (Some(sentinel), Some(group)) = (&mut sentinel, child.id()) {
                    sentinel.guard(group).await;
                }
                run_locked(child, is_alone, &lock, &mut stop).await
            }
            Err(error) => Err(Failure::new(Code::InvalidInput, format!("{}: {error}", program.display()))),
        };
        release(lock).await;
        ended.map(Some)
    })?;
    match ended.and_then(|status: ExitStatus| status.code().or(status.signal().map(|signal| 128 + signal))) {
        None | Some(0) => Ok(()),
        Some(code) => std::process::exit(code),
    }
}

/// Gets in line, and waits for its turn: for ever if there is no `max_wait`. Whoever loses their place because no majority was
/// reached for a while gets in line again.
async fn take<Q: Future<Output = Result<Lock, Error>>>(
    queue: impl Fn() -> Q,
    max_wait: Option<Duration>,
    stop: &mut Signals,
) -> Result<Lock, Failure> {
    let mut given_up = pin!(give_up(max_wait, stop));
    let mut was_in_line = false;
    loop {
        let mut queue = pin!(queue());
        let lock = tokio::select! {
            lock = &mut queue => match lock {
                Err(error) if was_in_line && (error.is_transient() || matches!(error, Error::UnknownOutcome(_))) => {
                    sleep(RETRY).await;
                    continue;
                }
                lock => lock?,
            },
            why = &mut given_up => {
                // It may be in line already, and does not know it yet.
                return Err(match timeout(LAST_REQUEST, queue).await {
                    Ok(Ok(lock)) => leave(lock, why).await,
                    _ => unanswered(why),
                });
            }
        };
        was_in_line = true;
        let error = tokio::select! {
            turn = lock.turn() => match turn {
                Ok(()) => return Ok(lock),
                Err(error) => error,
            },
            why = &mut given_up => return Err(leave(lock, why).await),
        };
        let is_expired = !lock.lease().is_held();
        release(lock).await;
        if !is_expired {
            return Err(error.into());
        }
        print_stderr(&format!("{error}; getting in line again"));
    }
}

/// Leaves the line. Returns why: others were first only if the cluster still answers.
async fn leave(lock: Lock, why: Failure) -> Failure {
    match timeout(LAST_REQUEST, lock.unlock()).await {
        Ok(Ok(())) => why,
        _ => unanswered(why),
    }
}

/// Why nobody waits any longer, if the cluster has not answered.
fn unanswered(why: Failure) -> Failure {
    if why.code != Code::NotAcquired {
        return why;
    }
    Failure::new(
        Code::Error,
        "given up: the cluster did not answer: `lograft doctor` says why, and who is missing",
    )
}

/// Returns why nobody waits any longer.
async fn give_up(max_wait: Option<Duration>, stop: &mut Signals) -> Failure {
    tokio::select! {
        () = sleep_or_pend(max_wait) => {
            let waited = max_wait.unwrap_or_default();
            Failure::new(Code::NotAcquired, format!("given up after {waited:?}: others were first"))
        }
        _ = stop.any() => Failure::new(Code::Interrupted, ""),
    }
}

/// Waits for the command. It is told to end if the lock is lost, or if this program is.
async fn run_locked(
    mut child: Child,
    is_alone: bool,
    lock: &Lock,
    stop: &mut Signals,
) -> Result<ExitStatus, Failure> {
    let cannot = |error| Failure::new(Code::Error, format!("cannot wait for the command: {error}"));
    let pid = child.id().expect("nobody has waited for it");
    tokio::select! {
        ended = child.wait() => {
            let ended = ended.map_err(cannot)?;
            // A script that is killed leaves behind what it was waiting for.
            if !is_alone || ended.signal().is_none() {
                return Ok(ended);
            }
        }
        () = lock.lost() => print_stderr(&format!("the lock is lost: {}: the command is told to end", why_lost(lock))),
        _ = stop.any() => {}
    }
    // If it has just ended, there is nobody to tell.
    let _ = if is_alone { terminate_group(pid) } else { terminate(pid) };
    let all_end = async {
        let ended = child.wait().await;
        // The next one gets the lock only when nothing of this one is at work any more.
        while is_alone && has_group(pid) {
            sleep(RETRY).await;
        }
        ended
    };
    if let Ok(ended) = timeout(GRACE, all_end).await {
        return ended.map_err(cannot);
    }
    if is_alone {
        let _ = kill_group(pid);
    }
    // It may have ended already.
    let _ = child.start_kill();
    child.wait().await.map_err(cannot)
}

/// A process that tells a group to end if this program is killed, which closes its pipe. The kernel tells only the command
/// itself, and a script does not pass that on. A sentinel that is dropped tells nobody.
struct Sentinel(Child);

impl Sentinel {
    /// `None`: there is no shell, and so no script either.
    fn start() -> Option<Self> {
        let mut shell = Command::new("/bin/sh");
        shell.args(["-c", r#"read -r group && { read -r _; kill -TERM "-$group"; }"#]);
        shell.stdin(Stdio::piped()).stdout(Stdio::null()).stderr(Stdio::null());
        shell.process_group(0).kill_on_drop(true).spawn().ok().map(Self)
    }

    async fn guard(&mut self, group: u32) {
        let pipe = self.0.stdin.as_mut().expect("it is piped");
        // If it is gone, the kernel still tells the command.
        let _ = pipe.write_all(format!("{group}\n").as_bytes()).await;
    }
}

/// Keeps a lock until it is lost or somebody ends the program.
async fn hold(lock: Lock, stop: &mut Signals) -> Result<(), Failure> {
    tokio::select! {
        () = lock.lost() => {
            let why = format!("it is lost: {}", why_lost(&lock));
            // The next one may lead already, and only the end of this program says that this one does not.
            let _ = timeout(LAST_REQUEST, release(lock)).await;
            Err(Failure::new(Code::Error, why))
        }
        _ = stop.any() => {
            release(lock).await;
            Ok(())
        }
    }
}

fn why_lost(lock: &Lock) -> &'static str {
    if lock.lease().is_held() {
        "its key was deleted, or set without its lease, or may not be read any more"
    } else {
        "its lease has ended, or was not kept alive in time: no majority was reached, or the token is no longer good"
    }
}

async fn release(lock: Lock) {
    if !lock.lease().is_held() {
        return;
    }
    // Without its key, the lock is lost, but its lease would still let late writes pass.
    let is_held = lock.is_held();
    if let Err(error) = lock.unlock().await
        && is_held
    {
        print_stderr(&format!("not released: {error}: others wait until its time is over"));
    }
}

/// Leads, or prints who does.
pub fn elect(args: &ElectArgs) -> Result<(), Failure> {
    let client = client(&args.client)?;
    let Some(value) = &args.value else { return observe(&client, args) };
    run_to_completion(async {
        let mut stop = signals()?;
        let queue = || client.queue(&args.name, bytes(value), args.ttl);
        let lock = take(queue, args.client.command_timeout, &mut stop).await?;
        let own = v1::GetRequest { key: lock.key().to_owned(), ..Default::default() };
        let printed = match client.get(own).await {
            Ok(own) => print_leader(args.client.write_out, own),
            Err(error) => Err(error.into()),
        };
        if printed.is_err() {
            release(lock).await;
            return printed;
        }
        hold(lock, &mut stop).await
    })
}

/// Prints each leader, until Ctrl-C or for as long as the user said.
fn observe(client: &Client, args: &ElectArgs) -> Result<(), Failure> {
    run(
        async {
            let max_wait = args.client.command_timeout;
            let mut timed_out = pin!(sleep_or_pend(max_wait));
            let mut watch =
                client.watch(v1::WatchRequest { prefix: format!("{}/", args.name), ..Default::default() });
            let mut printed = None;
            loop {
                let next = tokio::select! {
                    next = watch.next() => next,
                    () = output::reader_gone(), if max_wait.is_none() && printed.is_some() => return Ok(()),
                    () = &mut timed_out => {
                        let why = format!("given up after {:?}: nobody leads", max_wait.unwrap_or_default());
                        let is_led = matches!(printed, Some(Some(_)));
                        return if is_led { Ok(()) } else { Err(Failure::new(Code::NotAcquired, why)) };
                    }
                };
                let leader = match next {
                    Ok(_) => client.leader(&args.name).await,
                    Err(error) => Err(error),
                };
                let leader = match leader {
                    Err(error) if error.is_transient() && printed.is_some() => {
                        print_stderr(&format!("{error}; trying again"));
                        sleep(RETRY).await;
                        continue;
                    }
                    leader => leader?,
                };
                if printed.as_ref() != Some(&leader.kv) {
                    printed = Some(leader.kv.clone());
                    print_leader(args.client.write_out, leader)?;
                }
                // With a timeout, the exit code reports whether there is a leader by then.
                if max_wait.is_none() && output::is_closed() {
                    return Ok(());
                }
            }
        },
        "",
    )
}

fn print_leader(format: Format, leader: v1::GetResponse) -> Result<(), Failure> {
    output::print_stored(format, &render::get(format, leader, false))
}
