//! `watch -- COMMAND` without `--debounce`: runs the command for each change, and repeats the runs that have failed.
//!
//! As with `--debounce`, a failed run is repeated until it succeeds or a later change replaces it. Here, only a change
//! of the same key does that. Other keys do not wait, or one value that the command rejects would stop them all.

use std::future::pending;
use std::mem::take;

use lograft_client::v1::{self, event::Type};
use tokio::time::{Instant, sleep_until};

use super::debounce::Repeats;
use super::{WatchArgs, run_command};
use crate::cli::exit::{Failure, print_stderr};

/// With this many failed runs the watch gives up, because it keeps their values in memory.
const MAX_FAILED: usize = 1000;

pub(super) struct Runs<'a> {
    args: &'a WatchArgs,
    /// The changes whose run has failed, in the order of their arrival. There is at most one for each key.
    failed: Vec<v1::Event>,
    repeats: Repeats,
    repeat_at: Option<Instant>,
    /// Whether a run has failed under `--once`, which repeats none.
    has_failed_once: bool,
}

impl<'a> Runs<'a> {
    pub(super) fn new(args: &'a WatchArgs) -> Self {
        Self {
            args,
            failed: Vec::new(),
            repeats: Repeats::default(),
            repeat_at: None,
            has_failed_once: false,
        }
    }

    /// Runs the command for each change of a response.
    pub(super) async fn handle(&mut self, response: v1::WatchResponse) -> Result<(), Failure> {
        if response.restart {
            // All current keys follow. Repeating a write could bring back one that was deleted meanwhile.
            self.failed.retain(|event| event.r#type() != Type::Set);
        }
        for event in response.events {
            if let Some(index) = self.failed.iter().position(|failed| key(failed) == key(&event)) {
                let replaced = self.failed.remove(index);
                if let Err(why) = self.run(&replaced).await {
                    print_stderr(&format!("{why}; a later change of the key replaces this one"));
                }
            }
            if let Err(why) = self.run(&event).await {
                self.record(event, why)?;
            }
        }
        Ok(())
    }

    fn record(&mut self, event: v1::Event, why: String) -> Result<(), Failure> {
        if self.args.once {
            print_stderr(&why);
            self.has_failed_once = true;
            return Ok(());
        }

        self.failed.push(event);
        if self.failed.len() >= MAX_FAILED {
            let oldest = self.failed.iter().map(revision).min().unwrap_or_default();
            let why = format!(
                "the command has failed for {MAX_FAILED} keys: correct it, and resume with --from {oldest}"
            );
            return Err(Failure::error(why));
        }
        match self.repeat_at {
            Some(_) => print_stderr(&format!("{why}; it runs again later")),
            None => self.schedule(Err(why)),
        }
        Ok(())
    }

    /// Waits until the failed runs should be repeated. Cancel safe.
    pub(super) async fn due(&self) {
        match self.repeat_at {
            Some(at) => sleep_until(at).await,
            None => pending().await,
        }
    }

    pub(super) async fn repeat(&mut self) {
        let mut first_failure = Ok(());
        for event in take(&mut self.failed) {
            let result = self.run(&event).await;
            if result.is_err() {
                self.failed.push(event);
            }
            first_failure = first_failure.and(result);
        }
        self.schedule(first_failure);
    }

    /// Fails if a run has failed under `--once`.
    pub(super) fn outcome(&self) -> Result<(), Failure> {
        if self.has_failed_once { Err(Failure::error("")) } else { Ok(()) }
    }

    fn schedule(&mut self, result: Result<(), String>) {
        self.repeat_at = self.repeats.pause_after(result).map(|pause| Instant::now() + pause);
    }

    async fn run(&self, event: &v1::Event) -> Result<(), String> {
        let result = run_command(self.args, Some(event), revision(event)).await;
        result.map_err(|why| {
            format!("key {:?} at revision {}: {why}", String::from_utf8_lossy(key(event)), revision(event))
        })
    }
}

fn key(event: &v1::Event) -> &[u8] {
    event.kv.as_ref().map_or(&[], v1::KeyValue::raw_key)
}

fn revision(event: &v1::Event) -> u64 {
    event.kv.as_ref().map_or(0, |kv| kv.mod_revision)
}

#[cfg(test)]
mod tests;
