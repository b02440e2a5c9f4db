//! `lograft watch`: prints changes as they happen, or runs a command for each.

mod debounce;
mod each;
pub(crate) mod mirror;

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;
use std::pin::pin;
use std::process::Stdio;
use std::time::Duration;

use clap::Args;
use lograft_os::job::Job;
use rustix::process::Pid;
use tokio::io::AsyncWriteExt;
use tokio::process::{Child, Command};
use tokio::time::{Instant, sleep, sleep_until, timeout};

use super::keys::{Target, bytes, not_empty};
use crate::cli::args::{ClientArgs, Format, parse_timeout};
use crate::cli::coordinate::supervised::GRACE;
use crate::cli::exit::{Failure, print_stderr};
use crate::cli::render;
use crate::cli::subcommands::{client, run};
use crate::cli::terminal::output;
use debounce::{Burst, Repeats};
use each::Runs;
use lograft_client::DeleteCause;
use lograft_client::v1::event::Type;
use lograft_client::{RawWatch, v1};

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  lograft watch greeting                        print each change of a key, until Ctrl-C
  lograft watch --prefix job/ --initial         print the current keys, then each change
  lograft watch greeting --from 17              print every change from revision 17 on
  lograft watch greeting --once                 wait for the next change; --command-timeout limits the wait
  lograft watch --prefix conf/ -- ./copy.sh     run a command for each change
  lograft watch --prefix conf/ --debounce 1s -- systemctl reload app
                                                reload a service once after each burst of changes
  lograft watch --prefix services/api/ --mirror -- ./upstreams.sh
                                                give a command all keys, at the start and after changes

Each change is printed as SET, the key and the value, or as DELETE and the key. A command gets the value on
stdin, and LOGRAFT_WATCH_EVENT (SET or DELETE), LOGRAFT_WATCH_KEY and LOGRAFT_WATCH_REVISION in its environment.
For a deletion, LOGRAFT_WATCH_CAUSE is deleted, expired or revoked, if known. LOGRAFT_WATCH_USER and
LOGRAFT_WATCH_MESSAGE say who has made the change and why, or are empty. Commands run one at a time.

A run that fails is repeated after a pause, which grows from 1 to 30 seconds. Other keys do not wait for it. If
its key changes again, it is tried a last time before that change. The watch exits with 1 if 1000 keys have a
failed run or, with --once, if any run has failed.

With --debounce, the command runs once no key has changed for that time, or after ten times as long if changes
continue. It gets only the last change. With --initial, it also runs once at the start, however many keys exist.

With --mirror, the command gets all keys on stdin, as a JSON object of keys and values. Those that are not UTF-8
are left out. After an outage or a restore, it is not run for up to 5 seconds if keys with a lease are missing.

If a node fails, the watch resumes at the next endpoint without missing events. After a long disconnection,
it may skip intermediate changes, and then prints a warning on stderr, or fails with --from. If it cannot
tell which keys were deleted, as after a restore, it exits with 1. With -w json, --debounce or --mirror, it
starts over instead.")]
pub struct WatchArgs {
    /// Key to watch; if omitted, watch the given range or all keys
    pub key: Option<OsString>,
    /// Watch keys with this prefix
    #[arg(long)]
    pub prefix: Option<Option<OsString>>,
    /// Start of the key range (inclusive)
    #[arg(long, value_name = "KEY", value_parser = not_empty(), conflicts_with = "key")]
    pub start: Option<OsString>,
    /// End of the key range (exclusive)
    #[arg(long, value_name = "KEY", value_parser = not_empty(), conflicts_with = "key")]
    pub end: Option<OsString>,
    /// Start at this revision, and fail if the history lacks a change (0 for new changes only)
    #[arg(long, value_name = "REVISION", default_value_t = 0, hide_default_value = true)]
    pub from: u64,
    /// First print the current keys and values
    #[arg(long, conflicts_with = "from")]
    pub initial: bool,
    /// Exit after the first batch of changes; with --initial, after the current keys
    #[arg(long)]
    pub once: bool,
    /// Also print the previous value
    #[arg(long)]
    pub prev_kv: bool,
    /// Also print the user and the message of each change; a command always gets them
    #[arg(long)]
    pub authors: bool,
    /// Run the command once per burst of changes, when no key has changed for this time, such as 1s
    #[arg(long, value_name = "DURATION", value_parser = parse_timeout, requires = "command")]
    pub debounce: Option<Duration>,
    /// Give the command all keys of --prefix as JSON, at the start and after changes; --debounce is 200ms by default
    #[arg(long, requires_all = ["command", "prefix"], conflicts_with_all = ["start", "end", "from", "prev_kv", "authors"])]
    pub mirror: bool,
    /// Cache the keys of --mirror in this binary file, and start from it while the cluster is unreachable
    #[arg(long, value_name = "FILE", requires = "mirror")]
    pub mirror_file: Option<PathBuf>,
    /// Lay the keys of this prefix over those of --mirror; may be repeated, and later ones win
    #[arg(long, value_name = "PREFIX", requires = "mirror")]
    pub overrides: Vec<String>,
    /// Stop a run of the command after this long, and count it as failed; 0 for no limit
    #[arg(long, value_name = "DURATION", value_parser = parse_run_timeout, default_value = "5m")]
    pub run_timeout: Duration,
    #[command(flatten)]
    pub client: ClientArgs,
    /// Command to run for each change, instead of printing it
    #[arg(last = true)]
    pub command: Vec<OsString>,
}

fn parse_run_timeout(text: &str) -> Result<Duration, String> {
    if matches!(text, "0" | "0s") { Ok(Duration::MAX) } else { parse_timeout(text) }
}

/// Watches keys until interrupted or, with `--once`, until the first change.
pub fn watch(args: &WatchArgs) -> Result<(), Failure> {
    let mut request = v1::WatchRequest {
        start_bytes: args.start.as_deref().map(bytes).unwrap_or_default(),
        end_bytes: args.end.as_deref().map(bytes).unwrap_or_default(),
        from_revision: args.from,
        initial: args.initial,
        prev_kv: args.prev_kv,
        authors: args.authors || !args.command.is_empty(),
        // `--from` asks for every change since a revision, but a debounced command gets only the last one anyway.
        no_coalesce: args.from > 0 && args.debounce.is_none(),
        ..Default::default()
    };
    match Target::parse(&args.key, &args.prefix)? {
        // On the wire, an empty key is the same as no key, which would watch all keys.
        Target::Key(key) if key.is_empty() => {
            let why = "key is 0 bytes, the minimum is 1: omit the key to watch all keys";
            return Err(Failure::invalid(why));
        }
        Target::Key(key) => request.key_bytes = bytes(key),
        Target::Prefix(prefix) if args.mirror => return run(mirror::follow(args, bytes(prefix)), ""),
        Target::Prefix(prefix) => request.prefix_bytes = bytes(prefix),
    }
    // Ranges, previous values and the bounds of a batch exist only in the raw watch.
    run(follow(args, client(&args.client)?.raw().watch(request)), "")
}

async fn follow(args: &WatchArgs, mut watch: RawWatch) -> Result<(), Failure> {
    let mut has_begun = false;
    let mut is_diff = false;
    // Whether the consumer may have keys.
    let mut may_have_keys = !args.initial;
    let mut batch = FirstBatch::default();
    // The keys of --initial are no burst to wait out.
    let mut burst =
        (args.debounce.is_some() && args.initial).then(|| Burst::new(Duration::ZERO, Instant::now()));
    let mut repeats = Repeats::default();
    let mut runs = Runs::new(args);
    // With --once, the exit code reports whether a change happened.
    let only_prints = args.command.is_empty() && !args.once;
    let mut reader_gone = pin!(output::reader_gone());
    let max_wait = args.client.command_timeout.filter(|_| args.once);
    let mut timed_out = pin!(sleep(max_wait.unwrap_or(Duration::MAX)));
    loop {
        let due = burst.as_ref().and_then(Burst::due);
        let response = tokio::select! {
            biased;
            () = sleep_until(due.unwrap_or_else(Instant::now)), if due.is_some() => {
                let mut ended = burst.take().expect("only a burst should be due");
                let result = run_command(args, ended.last_event.as_ref(), ended.revision).await;
                if args.once {
                    return result.map_err(Failure::error);
                }
                if let Some(pause) = repeats.pause_after(result) {
                    ended.repeat(pause, args.debounce.unwrap_or_default(), Instant::now());
                    burst = Some(ended);
                }
                continue;
            }
            () = runs.due() => {
                runs.repeat().await;
                continue;
            }
            // `lograft watch | head -1` must exit when the reader does, without waiting for another change.
            () = &mut reader_gone, if only_prints => return Ok(()),
            () = &mut timed_out, if due.is_none() => {
                let why = format!("no change received within {:?}", max_wait.unwrap_or_default());
                return Err(Failure::error(why));
            }
            response = watch.follow() => response?,
        };
        if response.restart && may_have_keys && !can_restart(args) {
            return Err(Failure::error(
                "cannot tell which keys were deleted, because the watch is too far behind, or the cluster was restored \
                 or replaced: discard any copy of the keys, and start again with --initial; --mirror and -w json \
                 continue by themselves",
            ));
        }
        may_have_keys |= !response.events.is_empty();
        if let Some(gap) = gap(&response, has_begun || !args.initial, is_diff) {
            print_stderr(gap);
        }
        is_diff = response.coalesced;
        has_begun = true;
        if let Some(quiet_period) = args.debounce {
            if burst.is_some() || response.restart || !response.events.is_empty() {
                let now = Instant::now();
                burst.get_or_insert_with(|| Burst::new(quiet_period, now)).add(response, now);
            }
            continue;
        }
        let is_done = args.once && batch.ends_with(&response, args.initial);
        if args.command.is_empty() {
            let format = args.client.write_out;
            output::print_stored(format, &render::watch(format, response, args.authors))?;
        } else {
            runs.handle(response).await?;
        }
        if is_done || only_prints && output::is_closed() {
            return runs.outcome();
        }
    }
}

/// Whether the consumer stays correct if the watch restarts with a snapshot, which has no deletions. JSON output marks
/// the restart, and a debounced command never relies on single events.
fn can_restart(args: &WatchArgs) -> bool {
    args.debounce.is_some() || args.command.is_empty() && args.client.write_out == Format::Json
}

/// Detects the end of the batch that `--once` waits for. A large revision or diff spans several responses.
#[derive(Debug, Default)]
struct FirstBatch {
    /// The highest revision of any event so far; 0 before the first event.
    newest_revision: u64,
}

impl FirstBatch {
    /// Records a response, and returns whether it completes the batch. With `initial`, the batch may be empty.
    fn ends_with(&mut self, response: &v1::WatchResponse, initial: bool) -> bool {
        let earlier = if response.restart { 0 } else { self.newest_revision };
        let revisions = response.events.iter().filter_map(|event| Some(event.kv.as_ref()?.mod_revision));
        self.newest_revision = revisions.fold(earlier, u64::max);
        (initial || self.newest_revision > 0) && response.complete_revision >= self.newest_revision.max(1)
    }
}

/// Returns a warning if the response skips events. `wants_changes` is false while the snapshot requested by `--initial`
/// is expected. `is_diff` is true if the previous response was part of a diff, and so already caused a warning.
fn gap(response: &v1::WatchResponse, wants_changes: bool, is_diff: bool) -> Option<&'static str> {
    if response.restart && wants_changes {
        return Some(
            "the watch is too far behind, or the cluster was restored or replaced: printing all current keys; \
             deletions since the last event are not reported",
        );
    }
    (response.coalesced && !response.restart && !is_diff).then_some(
        "the node has compacted some events: a diff follows, with only the latest change of each key",
    )
}

/// Runs the command for an event. There is none for a snapshot without keys.
async fn run_command(args: &WatchArgs, event: Option<&v1::Event>, revision: u64) -> Result<(), String> {
    let kv = event.and_then(|event| event.kv.clone()).unwrap_or_default();
    let kind = event.map(v1::Event::r#type);
    let cause = event.and_then(|event| DeleteCause::from_wire(event.cause()));
    // With a NUL, the command could never start.
    let message = event.map(|event| event.message.replace('\0', " ")).unwrap_or_default();
    let variables = [
        ("LOGRAFT_WATCH_USER", OsStr::new(event.map_or("", |event| &event.user))),
        ("LOGRAFT_WATCH_MESSAGE", OsStr::new(&message)),
        ("LOGRAFT_WATCH_CAUSE", OsStr::new(cause.map_or("", DeleteCause::name))),
        ("LOGRAFT_WATCH_EVENT", OsStr::new(kind.map_or("", |kind| kind.as_str_name()))),
        ("LOGRAFT_WATCH_KEY", OsStr::from_bytes(kv.raw_key())),
    ];
    let input = if kind == Some(Type::Set) { kv.raw_value() } else { &[] };
    run_with_input(args, &variables, revision, input).await
}

/// Runs the command, and waits for it to exit. Returns why it has failed or could not be run.
async fn run_with_input(
    args: &WatchArgs,
    variables: &[(&str, &OsStr)],
    revision: u64,
    input: &[u8],
) -> Result<(), String> {
    let Some((program, arguments)) = args.command.split_first() else { return Ok(()) };
    let cannot_run = |error| format!("{}: {error}", program.display());
    let mut job = Job::new(false);
    lograft_os::huge_pages::resume();
    let mut child = Command::new(program)
        .args(arguments)
        .envs(variables.iter().copied())
        .env("LOGRAFT_WATCH_REVISION", revision.to_string())
        .stdin(Stdio::piped())
        .kill_on_drop(true)
        .spawn()
        .map_err(cannot_run)?;
    let mut stdin = child.stdin.take().expect("stdin should be piped");
    let writing = async move {
        // The command may exit without reading its stdin.
        let _ = stdin.write_all(input).await;
    };

    let finished = timeout(args.run_timeout, async { tokio::join!(child.wait(), writing).0 }).await;
    let Ok(status) = finished else {
        stop(&mut job, &mut child).await;
        return Err(format!("the command was stopped after {:?} (--run-timeout)", args.run_timeout));
    };
    let status = status.map_err(cannot_run)?;
    if status.success() { Ok(()) } else { Err(format!("the command failed ({status})")) }
}

/// Ends a command and its descendants, so that they cannot overwrite the work of the next run.
async fn stop(job: &mut Job, child: &mut Child) {
    let Some(pid) = child.id().and_then(|id| Pid::from_raw(id.cast_signed())) else { return };
    job.started(pid, false);
    job.terminate();
    if timeout(GRACE, child.wait()).await.is_ok() {
        job.reaped();
    }
    job.kill();
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn once_waits_for_the_last_fragment_of_a_revision() {
        let kv = Some(v1::KeyValue { mod_revision: 8, ..Default::default() });
        let progress = v1::WatchResponse { complete_revision: 7, ..Default::default() };
        let events = vec![v1::Event { kv, ..Default::default() }];
        let fragment = v1::WatchResponse { events, fragment: true, ..progress.clone() };
        let last = v1::WatchResponse { complete_revision: 8, fragment: false, ..fragment.clone() };
        let mut batch = FirstBatch::default();
        let ends = [&progress, &fragment, &progress, &last].map(|response| batch.ends_with(response, false));
        assert_eq!(ends, [false, false, false, true]);
    }

    #[test]
    fn a_gap_is_reported_once_if_every_change_was_requested() {
        let diff = v1::WatchResponse { coalesced: true, ..Default::default() };
        let restart = v1::WatchResponse { restart: true, ..diff.clone() };
        assert!(gap(&restart, true, false).is_some_and(|gap| gap.contains("deletions since the last event")));
        assert!(gap(&diff, true, false).is_some_and(|gap| gap.contains("a diff follows")));
        assert_eq!(gap(&diff, true, true), None, "its next part");
        assert_eq!(gap(&restart, false, false), None, "--initial asks for it");
        assert_eq!(gap(&v1::WatchResponse::default(), true, false), None);
    }

    #[tokio::test]
    async fn a_restart_fails_a_watch_whose_command_would_miss_deletions() {
        use crate::cli::command_line::{CliCommand, KeyCommand, parse};

        let node = crate::Node::temporary().await.unwrap();
        let client = node.client();
        client.set("k", "v").await.unwrap();
        for (flag, fails) in [("--from=3", true), ("--initial", false), ("--debounce=1ms", false)] {
            let arguments = ["lograft", "watch", "--once", flag, "--", "true"];
            let CliCommand::Keys(KeyCommand::Watch(args)) =
                parse(arguments, clap::ColorChoice::Never).unwrap().subcommand
            else {
                panic!("a watch")
            };
            // A snapshot begins with a restart, as a watch does after a restore.
            let watch = client.raw().watch(v1::WatchRequest { initial: true, ..Default::default() });
            assert_eq!(follow(&args, watch).await.is_err(), fails, "{flag}");
        }
    }
}
