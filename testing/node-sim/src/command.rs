//! The `lograft-node-sim` command line.
//!
//! Without a subcommand it simulates whole clusters; `crashes` tests crash images and `flips` tests bit flips. Each
//! prints statistics and, on failure, a command that reproduces it. The exit code is 0 only if nothing failed.

use std::fmt::Write as _;
use std::io::Write as _;
use std::num::NonZeroUsize;
use std::process::ExitCode;

use clap::{Args, Parser, Subcommand};

mod crashes;
mod flips;
mod seeds;

/// The exit code for invalid arguments.
const BAD_ARGUMENTS: u8 = 128;

/// Lograft's deterministic simulator: runs production nodes on disks that lose unflushed data, and on a network that
/// drops, delays, duplicates and reorders messages and partitions nodes.
#[derive(Debug, Parser)]
#[command(name = "lograft-node-sim", version, args_conflicts_with_subcommands = true, max_term_width = 110)]
struct Cli {
    #[command(subcommand)]
    subcommand: Option<SimCommand>,
    #[command(flatten)]
    seeds: seeds::Arguments,
}

#[derive(Debug, Subcommand)]
enum SimCommand {
    /// Run workloads on the log, and test recovery from the disk states that a power cut could leave after each change
    Crashes(crashes::Arguments),
    /// Write a log, flip every bit of its files one at a time, and recover after each
    Flips(flips::Arguments),
}

/// The `--jobs` option, shared by all subcommands.
#[derive(Clone, Copy, Debug, Args)]
struct Jobs {
    /// Number of threads.
    #[arg(long, value_name = "N", default_value = "2")]
    jobs: NonZeroUsize,
}

/// The result of a run, which determines the exit code.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Outcome {
    /// Nothing failed.
    Passed,
    /// A check failed, or a required coverage mark or fault never occurred.
    Failed,
    /// The arguments are invalid.
    BadArguments,
}

/// Runs with the arguments of this process.
pub fn main() -> ExitCode {
    let cli = match Cli::try_parse() {
        Ok(cli) => cli,
        Err(error) => {
            // The reader may have closed the pipe.
            let _ = error.print();
            return ExitCode::from(if error.use_stderr() { BAD_ARGUMENTS } else { 0 });
        }
    };
    // Silence panics: they are reported with their seed like other failures, and shrinking repeats them many times.
    std::panic::set_hook(Box::new(|_| {}));
    let outcome = match cli.subcommand {
        None => seeds::run(&cli.seeds),
        Some(SimCommand::Crashes(arguments)) => crashes::run(&arguments),
        Some(SimCommand::Flips(arguments)) => flips::run(&arguments),
    };
    match outcome {
        Outcome::Passed => ExitCode::SUCCESS,
        Outcome::Failed => ExitCode::FAILURE,
        Outcome::BadArguments => ExitCode::from(BAD_ARGUMENTS),
    }
}

fn print_line(text: &str, outcome: Outcome) -> Outcome {
    // The reader may have closed the pipe.
    let _ = std::io::stdout().write_all(text.as_bytes());
    outcome
}

/// Appends one row to a table of counts.
fn row(text: &mut String, name: &str, value: impl std::fmt::Display) {
    let _ = writeln!(text, "{name:<34} {value:>12}");
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    #[test]
    fn the_definition_of_the_arguments_is_sound() {
        Cli::command().debug_assert();
    }
}
