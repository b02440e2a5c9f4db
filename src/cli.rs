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
pub mod command_line;
pub mod configuration;
pub mod coordinate;
pub mod exit;
#[cfg(any(test, fuzzing))]
pub(crate) mod fuzzing;
pub mod help;
pub mod observe;
pub mod operate;
pub mod read_write;
pub mod render;
pub mod run;
pub mod subcommands;
pub mod terminal;

use std::process::ExitCode;

use command_line::{Cli, CliCommand};
use configuration::import::{Operation, copy::copy};
use coordinate::init::run_supervisor;
pub use exit::{Code, Failure};
use subcommands::run_to_completion;

/// What a build with debug assertions says when it starts a node, a cluster or a benchmark.
const DEBUG_BUILD_NOTE: &str = "this debug build is not for production or measurements: build with --release";

/// Runs the program with the process's arguments.
pub fn main() -> ExitCode {
    // A restore runs in the container of its node.
    run::node::tune_allocator(None);
    let mut arguments = run::etcd::route(std::env::args_os().collect());
    if let Some(result) = coordinate::watchdog::run_if_requested(&arguments) {
        return exit_code(result);
    }
    if arguments.len() == 1 {
        arguments.push("--help".into());
    }
    if let Some(text) = help::topics::requested(&arguments) {
        return exit_code(text.and_then(|text| terminal::output::print(&text)));
    }
    let color = terminal::color::wanted(&arguments);
    let cli = match command_line::parse(&arguments, color) {
        Ok(cli) => cli,
        Err(error) => return exit::bad_arguments(&error, &arguments),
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
        CliCommand::Serve(args) => run::serve::run(&args, terminal::color::on_stderr(cli.color)),
        CliCommand::Etcd { flags } => run::etcd::run(&flags, terminal::color::on_stderr(cli.color)),
        CliCommand::Config(args) => run::serve::print_config(&args),
        CliCommand::Cluster(args) => run::cluster::run(&args),
        CliCommand::Get(args) => read_write::keys::get(&args),
        CliCommand::Set(args) => read_write::keys::set(&args),
        CliCommand::Edit(args) => run_to_completion(read_write::edit::edit(&args)),
        CliCommand::Del(args) => read_write::del::del(&args),
        CliCommand::List(args) => read_write::keys::list(&args),
        CliCommand::Txn(args) => read_write::txn::run(&args),
        CliCommand::Export(args) => configuration::export::export(&args),
        CliCommand::Import(args) => configuration::import::import(&args),
        CliCommand::Schema(subcommand) => configuration::schema::run_subcommand(&subcommand),
        CliCommand::Du(args) => observe::du::du(&args),
        CliCommand::Cp(args) => run_to_completion(copy(&args, Operation::Copy)),
        CliCommand::Mv(args) => run_to_completion(copy(&args, Operation::Move)),
        CliCommand::Ttl(args) => read_write::ttl::ttl(&args),
        CliCommand::Whoami(args) => operate::auth::who_am_i(&args),
        CliCommand::Watch(args) => read_write::watch::watch(&args),
        CliCommand::History(args) => configuration::history::history(&args),
        CliCommand::Diff(args) => configuration::history::diff(&args),
        CliCommand::Undo(args) => configuration::undo::undo(&args),
        CliCommand::Compact(args) => configuration::history::compact(&args),
        CliCommand::Lease(subcommand) => coordinate::lease::run_subcommand(&subcommand),
        CliCommand::Lock(args) => run_supervisor(coordinate::lock::lock(&args)),
        CliCommand::Locks(args) => coordinate::lock_list::locks(&args),
        CliCommand::Elect(args) => run_supervisor(coordinate::lock::elect(&args)),
        CliCommand::Register(args) => run_supervisor(coordinate::register::register(&args)),
        CliCommand::Status(args) => observe::status::status(&args),
        CliCommand::Health(args) => observe::status::health(&args),
        CliCommand::Top(args) => observe::top::top(&args),
        CliCommand::Doctor(args) => observe::doctor::run(&args),
        CliCommand::MoveLeader(args) => operate::move_leader::move_leader(&args),
        CliCommand::Member(subcommand) => operate::member::member(&subcommand),
        CliCommand::Upgrade(args) => operate::upgrade::run(&args),
        CliCommand::Bench(args) => observe::bench::run(&args),
        CliCommand::Snapshot(args) => operate::backup::snapshot(&args),
        CliCommand::Backup(args) => operate::backup::backup(&args),
        CliCommand::BackupKey(args) => operate::backup_key::generate(&args),
        CliCommand::Backups(args) => operate::continuous_backup::list(&args),
        CliCommand::Restore(args) => operate::backup::restore(&args),
        CliCommand::Recover(args) => operate::recover::run(&args),
        CliCommand::Verify(args) => operate::backup::verify(&args),
        CliCommand::Auth(subcommand) => operate::auth::auth(&subcommand),
        CliCommand::Role(subcommand) => operate::auth::role(&subcommand),
        CliCommand::User(subcommand) => operate::auth::user(&subcommand),
        CliCommand::Token(subcommand) => operate::auth::token(&subcommand),
        CliCommand::Limit(subcommand) => operate::limit::run(&subcommand),
        CliCommand::Cert(subcommand) => operate::cert::run(&subcommand),
        CliCommand::Chart(subcommand) => operate::chart::run(&subcommand),
        CliCommand::Log(args) => observe::log::run(&args),
        CliCommand::Completions { shell } => help::generated::completions(shell),
        CliCommand::Man { subcommand } => help::generated::man(&subcommand),
        CliCommand::Version => terminal::output::print(&format!("lograft {}\n", env!("CARGO_PKG_VERSION"))),
    }
}
