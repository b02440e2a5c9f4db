//! `lograft-node-sim flips`: flips every bit of a log, one at a time, and tests recovery.

use std::time::Instant;

use clap::Args;

use super::{Jobs, Outcome, print_line, row};
use crate::bits::{self, Flips};

#[derive(Debug, Args)]
pub(super) struct Arguments {
    /// Minimum size of the log's records, in KiB; each flipped bit costs one full recovery
    #[arg(long, value_name = "N", default_value_t = 64, value_parser = clap::value_parser!(u64).range(1..=1024))]
    kib: u64,
    /// Seed from which the log is generated
    #[arg(long, value_name = "N", default_value_t = 0)]
    seed: u64,
    /// Flip only this bit, numbered across all files (as printed by a failing run)
    #[arg(long, value_name = "N")]
    bit: Option<u64>,
    #[command(flatten)]
    jobs: Jobs,
}

#[expect(clippy::disallowed_methods, reason = "wall time does not affect the simulated runs")]
pub(super) fn run(arguments: &Arguments) -> Outcome {
    let &Arguments { kib, seed, bit, jobs } = arguments;
    let jobs = jobs.jobs.get();
    let started = Instant::now();
    let outcome = match bit {
        Some(bit) => bits::flip(seed, kib, bit),
        None => bits::run(seed, kib, jobs),
    };
    let flips = match outcome {
        Ok(flips) => flips,
        Err(failure) => {
            let text = format!("{failure}\nsummary: bit flips: failed\n");
            return print_line(&text, Outcome::Failed);
        }
    };
    let Flips { bits, detected, harmless, cut, files } = flips;
    let mut text = String::new();
    row(&mut text, "files", files);
    row(&mut text, "seconds", format!("{:.1}", started.elapsed().as_secs_f64()));
    row(&mut text, "threads", jobs);
    row(&mut text, "bits flipped", bits);
    row(&mut text, "detected", detected);
    row(&mut text, "harmless (padding, unused space)", harmless);
    row(&mut text, "truncated (tail not proved)", cut);
    text += &format!(
        "summary: bit flips: {bits} bits, {detected} detected, {harmless} harmless, {cut} cut, 0 lost\n"
    );
    print_line(&text, Outcome::Passed)
}
