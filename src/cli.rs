//! The command line: `lograft serve`, `lograft cluster`, the client subcommands, the offline tools (`log`, `verify`,
//! `restore`), and `cert`, which generates certificates.
//!
//! What scripts may rely on: the exit codes ([`Code`]), one line on stderr for each failure, and the output of
//! `-w simple` and `-w json`.
//!
//! A write whose response is lost is retried, and takes effect once. If no response arrives in time, the program
//! reports that the outcome is unknown and leaves the decision to the user.
//!
//! # Caveats
//! - A List of many keys is read page by page, all at the revision of the first page. It fails if history drops that
//!   revision meanwhile.
//! - The flags of `serve` come from the table in [`lograft_config`], not from a derived struct, so that flags,
//!   environment and file cannot drift apart.

#![allow(missing_docs, reason = "only the program and its tests use these modules")]

pub mod args;
pub mod auth;
mod backup_key;
mod bench;
pub mod cert;
mod cluster;
pub mod color;
pub mod command_line;
mod confirm;
pub mod continuous_backup;
pub mod del;
pub mod docs;
mod doctor;
pub mod du;
pub mod edit;
mod etcd;
pub mod events;
pub mod exit;
pub mod export;
#[cfg(any(test, fuzzing))]
pub(crate) mod fuzzing;
mod hint;
pub mod history;
pub mod import;
pub mod keys;
pub mod lease;
pub mod limit;
pub mod lock;
pub mod locks;
mod log;
pub mod logging;
mod login;
pub mod member;
mod node;
pub mod output;
mod parent;
mod recover;
pub mod register;
pub mod render;
mod serve;
mod signals;
mod snapshots;
pub mod subcommands;
mod supervised;
pub mod top;
mod topics;
pub mod txn;
pub mod undo;
pub mod upgrade;
pub mod watch;

use std::process::ExitCode;

use command_line::{Cli, CliCommand};
pub use exit::{Code, Failure};

/// What a build with debug assertions says when it starts a node, a cluster or a benchmark.
const DEBUG_BUILD_NOTE: &str = "this debug build is not for production or measurements: build with --release";

/// Runs the program with the process's arguments.
pub fn main() -> ExitCode {
    // A restore runs in the container of its node.
    node::tune_allocator(None);
    let mut arguments = etcd::route(std::env::args_os().collect());
    if arguments.len() == 1 {
        arguments.push("--help".into());
    }
    if let Some(page) = topics::requested(&arguments) {
        return exit_code(output::print(page));
    }
    let color = color::wanted(&arguments);
    let cli = match command_line::parse(arguments, color) {
        Ok(cli) => cli,
        Err(error) => return exit::bad_arguments(&error),
    };
    exit_code(run(cli))
}

fn exit_code(result: Result<(), Failure>) -> ExitCode {
    match result {
        Ok(()) => ExitCode::SUCCESS,
        Err(failure) => failure.report(),
    }
}

fn run(cli: Cli) -> Result<(), Failure> {
    match cli.subcommand {
        CliCommand::Serve(args) => serve::run(&args, color::on_stderr(cli.color)),
        CliCommand::Etcd { flags } => etcd::run(&flags, color::on_stderr(cli.color)),
        CliCommand::Config(args) => serve::print_config(&args),
        CliCommand::Cluster(args) => cluster::run(&args),
        CliCommand::Key(subcommand) => subcommand.run(),
        CliCommand::Txn(args) => txn::run(&args),
        CliCommand::Export(args) => export::export(&args),
        CliCommand::Import(args) => import::import(&args),
        CliCommand::Du(args) => du::du(&args),
        CliCommand::Cp(args) => import::copy::copy(&args, import::Operation::Copy),
        CliCommand::Mv(args) => import::copy::copy(&args, import::Operation::Move),
        CliCommand::Watch(args) => watch::watch(&args),
        CliCommand::History(args) => history::history(&args),
        CliCommand::Diff(args) => history::diff(&args),
        CliCommand::Undo(args) => undo::undo(&args),
        CliCommand::Compact(args) => history::compact(&args),
        CliCommand::Lease(subcommand) => lease::run_subcommand(&subcommand),
        CliCommand::Lock(args) => lock::lock(&args),
        CliCommand::Locks(args) => locks::locks(&args),
        CliCommand::Elect(args) => lock::elect(&args),
        CliCommand::Register(args) => register::register(&args),
        CliCommand::Status(args) => subcommands::status(&args),
        CliCommand::Health(args) => subcommands::health(&args),
        CliCommand::Top(args) => top::top(&args),
        CliCommand::Doctor(args) => doctor::run(&args),
        CliCommand::MoveLeader(args) => subcommands::move_leader(&args),
        CliCommand::Member(subcommand) => member::member(&subcommand),
        CliCommand::Upgrade(args) => upgrade::run(&args),
        CliCommand::Bench(args) => bench::run(&args),
        CliCommand::Snapshot(args) => snapshots::snapshot(&args),
        CliCommand::Backup(args) => snapshots::backup(&args),
        CliCommand::BackupKey(args) => backup_key::generate(&args),
        CliCommand::Backups(args) => continuous_backup::list(&args),
        CliCommand::Restore(args) => snapshots::restore(&args),
        CliCommand::Recover(args) => recover::run(&args),
        CliCommand::Verify(args) => snapshots::verify(&args),
        CliCommand::Auth(subcommand) => auth::auth(&subcommand),
        CliCommand::Role(subcommand) => auth::role(&subcommand),
        CliCommand::User(subcommand) => auth::user(&subcommand),
        CliCommand::Token(subcommand) => auth::token(&subcommand),
        CliCommand::Limit(subcommand) => limit::run(&subcommand),
        CliCommand::Cert(subcommand) => cert::run(&subcommand),
        CliCommand::Log(args) => log::run(&args),
        CliCommand::Completions { shell } => docs::completions(shell),
        CliCommand::Man { subcommand } => docs::man(&subcommand),
        CliCommand::Version => output::print(&format!("lograft {}\n", env!("CARGO_PKG_VERSION"))),
    }
}
