//! `lograft watch`: prints changes as they happen, or runs a command for each.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::pin::pin;
use std::process::Stdio;

use clap::Args;
use tokio::io::AsyncWriteExt;
use tokio::process::Command;

use super::args::ClientArgs;
use super::exit::{Code, Failure, print_stderr};
use super::keys::{bytes, not_empty};
use super::subcommands::{client, run, sleep_or_pend};
use super::{output, render};
use lograft_client::v1;
use lograft_client::v1::event::Type;

pub const WATCH_NOTES: &str = "\
Examples:
  lograft watch greeting                        print each change of a key, until Ctrl-C
  lograft watch --prefix job/ --initial         print the current keys, then each change
  lograft watch greeting --from 17              print every change from revision 17 on
  lograft watch greeting --once                 wait for the next change; --command-timeout limits the wait
  lograft watch --prefix conf/ -- ./reload.sh   run a command for each change

Each change is printed as SET, the key and the value, or as DELETE and the key. A command gets the value on
stdin, and LOGRAFT_WATCH_EVENT (SET or DELETE), LOGRAFT_WATCH_KEY and LOGRAFT_WATCH_REVISION in its environment.
Commands run one at a time.

If a node fails, the watch resumes at the next endpoint without missing events. After a long disconnection,
it may skip intermediate changes or deletions, and then prints a warning on stderr.";

#[derive(Debug, Args)]
pub struct WatchArgs {
    /// Key to watch; if omitted, watch the given range or all keys
    pub key: Option<OsString>,
    /// Watch keys with this prefix
    #[arg(long, default_value = "", hide_default_value = true, conflicts_with = "key")]
    pub prefix: OsString,
    /// Start of the key range (inclusive)
    #[arg(long, value_name = "KEY", value_parser = not_empty(), conflicts_with = "key")]
    pub start: Option<OsString>,
    /// End of the key range (exclusive)
    #[arg(long, value_name = "KEY", value_parser = not_empty(), conflicts_with = "key")]
    pub end: Option<OsString>,
    /// Start at this revision (0 for new changes only)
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
    #[command(flatten)]
    pub client: ClientArgs,
    /// Command to run for each change, instead of printing it
    #[arg(last = true)]
    pub command: Vec<OsString>,
}

/// Watches keys until interrupted or, with `--once`, until the first change.
pub fn watch(args: &WatchArgs) -> Result<(), Failure> {
    if args.key.as_ref().is_some_and(|key| key.is_empty()) {
        // On the wire, an empty key is the same as no key, which would watch all keys.
        return Err(Failure::new(
            Code::InvalidInput,
            "key is 0 bytes, the minimum is 1: omit the key to watch all keys",
        ));
    }
    let client = client(&args.client)?;
    let request = v1::WatchRequest {
        key_bytes: args.key.as_deref().map(bytes).unwrap_or_default(),
        prefix_bytes: bytes(&args.prefix),
        start_bytes: args.start.as_deref().map(bytes).unwrap_or_default(),
        end_bytes: args.end.as_deref().map(bytes).unwrap_or_default(),
        from_revision: args.from,
        initial: args.initial,
        prev_kv: args.prev_kv,
        ..Default::default()
    };
    run(
        async {
            let mut watch = client.watch(request);
            let (mut has_begun, mut is_diff) = (false, false);
            // With --once, the exit code reports whether a change happened.
            let only_prints = args.command.is_empty() && !args.once;
            let mut reader_gone = pin!(output::reader_gone());
            let max_wait = args.client.command_timeout.filter(|_| args.once);
            let mut timed_out = pin!(sleep_or_pend(max_wait));
            loop {
                let next = tokio::select! {
                    next = watch.next() => next,
                    // `lograft watch | head -1` must exit when the reader does, without waiting for another change.
                    () = &mut reader_gone, if only_prints => return Ok(()),
                    () = &mut timed_out => {
                        let why = format!("no change received within {:?}", max_wait.unwrap_or_default());
                        return Err(Failure::new(Code::Error, why));
                    }
                };
                let response = match next {
                    Ok(response) => response,
                    Err(error) if has_begun && error.is_transient() => {
                        print_stderr(&format!("{error}; trying again"));
                        continue;
                    }
                    Err(error) => return Err(error.into()),
                };
                if let Some(gap) = gap(&response, has_begun || !args.initial, is_diff) {
                    print_stderr(gap);
                }
                is_diff = response.coalesced;
                has_begun = true;
                let is_done = args.once
                    && response.complete_revision > 0
                    && (args.initial || !response.events.is_empty());
                handle_response(args, response).await?;
                if is_done || only_prints && output::is_closed() {
                    return Ok(());
                }
            }
        },
        "",
    )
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

async fn handle_response(args: &WatchArgs, response: v1::WatchResponse) -> Result<(), Failure> {
    let Some((program, arguments)) = args.command.split_first() else {
        let format = args.client.write_out;
        return output::print_stored(format, &render::watch(format, response));
    };
    for event in response.events {
        if let Err(error) = run_for(program, arguments, &event).await {
            print_stderr(&format!("{}: {error}", program.display()));
        }
    }
    Ok(())
}

/// Runs the command for one event and waits for it to exit. The command's exit code is ignored.
async fn run_for(program: &OsStr, arguments: &[OsString], event: &v1::Event) -> std::io::Result<()> {
    let kv = event.kv.clone().unwrap_or_default();
    let mut child = Command::new(program)
        .args(arguments)
        .env("LOGRAFT_WATCH_EVENT", event.r#type().as_str_name())
        .env("LOGRAFT_WATCH_KEY", OsStr::from_bytes(kv.raw_key()))
        .env("LOGRAFT_WATCH_REVISION", kv.mod_revision.to_string())
        .stdin(Stdio::piped())
        .kill_on_drop(true)
        .spawn()?;
    let mut stdin = child.stdin.take().expect("stdin should be piped");
    let value = async move {
        if event.r#type() == Type::Set {
            // The command may exit without reading its stdin.
            let _ = stdin.write_all(kv.raw_value()).await;
        }
    };
    let (ended, ()) = tokio::join!(child.wait(), value);
    ended.map(drop)
}

#[cfg(test)]
mod tests {
    use super::*;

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
}
