//! `watch --mirror`: runs the command with all keys of a prefix.

use std::collections::BTreeMap;
use std::time::Duration;

use bytes::Bytes;
use lograft_client::{Error, Mirror, Snapshot};
use tokio::time::{Instant, timeout, timeout_at};

use super::debounce::{MAX_PERIODS, Repeats};
use super::{WatchArgs, run_with_input};
use crate::cli::exit::{Failure, print_stderr};
use crate::cli::subcommands::client;

/// The quiet period without `--debounce`. Ten times as much is still less than the default drain of `register`.
pub(crate) const QUIET_PERIOD: Duration = Duration::from_millis(200);

pub(super) async fn follow(args: &WatchArgs, prefix: Bytes) -> Result<(), Failure> {
    let mut request = client(&args.client)?.mirror(prefix).overrides(&args.overrides);
    if let Some(path) = &args.mirror_file {
        request = request.file(path);
    }
    let mut mirror = request.await?;

    let mut repeats = Repeats::default();
    // The input of the last run, unless that has failed.
    let mut applied = None;
    loop {
        let mut pause = None;
        if let Ok(snapshot) = mirror.current() {
            let input = to_json(&snapshot);
            if applied.as_ref() != Some(&input) {
                let result = run_with_input(args, &[], snapshot.revision(), input.as_bytes()).await;
                if args.once {
                    return result.map_err(Failure::error);
                }
                applied = result.is_ok().then_some(input);
                pause = repeats.pause_after(result);
            }
        } else {
            // The command runs once the denial has ended.
            mirror.mark_changed();
        }

        if let Ok(changed) = timeout(pause.unwrap_or(Duration::MAX), mirror.changed()).await {
            changed?;
            wait_out_burst(&mut mirror, args.debounce.unwrap_or(QUIET_PERIOD)).await?;
        }
    }
}

/// Waits until the mirror has had no change for `quiet_period`, or for [`MAX_PERIODS`] times as long. Returns the
/// state after the last of these changes.
pub(crate) async fn wait_out_burst(
    mirror: &mut Mirror,
    quiet_period: Duration,
) -> Result<Option<Snapshot>, Error> {
    let mut last = None;
    let deadline = Instant::now() + quiet_period * MAX_PERIODS;
    while Instant::now() < deadline {
        let Ok(changed) = timeout_at(deadline.min(Instant::now() + quiet_period), mirror.changed()).await
        else {
            break;
        };
        last = Some(changed?);
    }
    Ok(last)
}

fn to_json(snapshot: &Snapshot) -> String {
    let mut object = BTreeMap::new();
    for entry in snapshot.iter() {
        match (entry.key_text(), entry.text()) {
            (Ok(key), Ok(value)) => {
                object.insert(key, value);
            }
            (Err(error), _) | (_, Err(error)) => print_stderr(&format!("leaving out {error}")),
        }
    }
    serde_json::to_string(&object).expect("a map of strings should have a JSON form") + "\n"
}
