//! The command line: `lograft serve`, `lograft cluster`, the client verbs, and those that work on
//! the files of a stopped node or on a backup: `log`, `verify`, `restore`. `cert` makes certificates.
//!
//! What scripts may rely on: the exit codes ([`Code`]), one line on stderr for each failure, and the output of
//! `-w simple` and `-w json`.
//!
//! A write whose response is lost is sent again, and takes effect once. If no response comes in time, the outcome is
//! unknown: the program says so and leaves the decision to the user.
//!
//! # Caveats
//! - A List of many keys is read page by page: each page is a linearizable read of its own; the whole is not a snapshot.
//! - The flags of `serve` come from the table in [`lograft_config`], not from a derived struct, so that flags,
//!   environment and file cannot drift apart.

#![allow(missing_docs, reason = "only the program and its tests use these modules")]

pub mod args;
pub mod auth;
pub mod authority;
mod backup;
mod bench;
pub mod cert;
mod cluster;
pub mod color;
pub mod command_line;
pub mod docs;
mod doctor;
pub mod events;
pub mod exit;
#[cfg(any(test, fuzzing))]
pub(crate) mod fuzzing;
pub mod keys;
pub mod lease;
pub mod lock;
mod log;
pub mod logging;
pub mod member;
mod node;
pub mod output;
mod parent;
pub mod render;
mod serve;
mod signals;
pub mod top;
pub mod txn;
pub mod verbs;
pub mod watch;

use std::process::ExitCode;

use command_line::{Cli, Verb};
pub use exit::{Code, Failure};

/// Runs the program with the process's arguments.
pub fn main() -> ExitCode {
    let arguments: Vec<_> = std::env::args_os().collect();
    let color = color::wanted(&arguments);
    let cli = match command_line::parse(arguments, color) {
        Ok(cli) => cli,
        Err(error) => return exit::bad_arguments(&error),
    };
    match run(cli) {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => failure.report(),
    }
}

fn run(cli: Cli) -> Result<(), Failure> {
    match cli.verb {
        Verb::Serve(args) => serve::run(&args, color::on_stderr(cli.color)),
        Verb::Config(args) => serve::print_config(&args),
        Verb::Cluster(args) => cluster::run(&args),
        Verb::Key(verb) => verb.run(),
        Verb::Txn(args) => txn::run(&args),
        Verb::Watch(args) => watch::watch(&args),
        Verb::Lease(verb) => lease::run_verb(&verb),
        Verb::Lock(args) => lock::lock(&args),
        Verb::Elect(args) => lock::elect(&args),
        Verb::Status(args) => verbs::status(&args),
        Verb::Health(args) => verbs::health(&args),
        Verb::Top(args) => top::run(&args),
        Verb::Doctor(args) => doctor::run(&args),
        Verb::MoveLeader(args) => verbs::move_leader(&args),
        Verb::Member(verb) => member::member(&verb),
        Verb::Bench(args) => bench::run(&args),
        Verb::Snapshot(args) => backup::snapshot(&args),
        Verb::Backup(args) => backup::backup(&args),
        Verb::Restore(args) => backup::restore(&args),
        Verb::Verify(args) => backup::verify(&args),
        Verb::Auth(verb) => auth::auth(&verb),
        Verb::Role(verb) => auth::role(&verb),
        Verb::User(verb) => auth::user(&verb),
        Verb::Token(verb) => auth::token(&verb),
        Verb::Cert(verb) => cert::run(&verb),
        Verb::Log(args) => log::run(&args),
        Verb::Completions(args) => docs::completions(args.shell),
        Verb::Man(args) => docs::man(&args.verb),
        Verb::Version => output::print(&format!("lograft {}\n", env!("CARGO_PKG_VERSION"))),
    }
}
