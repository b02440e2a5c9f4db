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
mod saved_login;
pub mod subcommands;
pub mod terminal;

use std::process::ExitCode;

use command_line::{
    AccessCommand, Cli, CliCommand, ConfigurationCommand, CoordinateCommand, KeyCommand, ObserveCommand,
    OperateCommand,
};
use configuration::import::copy::copy;
use coordinate::init::run_supervisor;
pub use exit::{Code, Failure};
use lograft_import::Operation;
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
        CliCommand::Keys(subcommand) => run_keys(subcommand),
        CliCommand::Configuration(subcommand) => run_configuration(subcommand),
        CliCommand::Coordinate(subcommand) => run_coordinate(subcommand),
        CliCommand::Observe(subcommand) => run_observe(subcommand),
        CliCommand::Operate(subcommand) => run_operate(subcommand),
        CliCommand::Access(subcommand) => run_access(subcommand),
        CliCommand::Completions { shell } => help::generated::completions(shell),
        CliCommand::Man { subcommand } => help::generated::man(&subcommand),
        CliCommand::Version => terminal::output::print(&format!("lograft {}\n", env!("CARGO_PKG_VERSION"))),
    }
}

fn run_keys(subcommand: KeyCommand) -> Result<(), Failure> {
    match subcommand {
        KeyCommand::Get(args) => read_write::keys::get(&args),
        KeyCommand::Set(args) => read_write::keys::set(&args),
        KeyCommand::Edit(args) => run_to_completion(read_write::edit::edit(&args)),
        KeyCommand::Del(args) => read_write::del::del(&args),
        KeyCommand::List(args) => read_write::keys::list(&args),
        KeyCommand::Ttl(args) => read_write::ttl::ttl(&args),
        KeyCommand::Txn(args) => read_write::txn::run(&args),
        KeyCommand::Watch(args) => read_write::watch::watch(&args),
    }
}

fn run_configuration(subcommand: ConfigurationCommand) -> Result<(), Failure> {
    match subcommand {
        ConfigurationCommand::Export(args) => configuration::export::export(&args),
        ConfigurationCommand::Import(args) => configuration::import::import(&args),
        ConfigurationCommand::Exec(args) => run_supervisor(configuration::exec::exec(&args)),
        ConfigurationCommand::Rollout(subcommand) => configuration::rollout::run_subcommand(&subcommand),
        ConfigurationCommand::Schema(subcommand) => configuration::schema::run_subcommand(&subcommand),
        ConfigurationCommand::Cp(args) => run_to_completion(copy(&args, Operation::Copy)),
        ConfigurationCommand::Mv(args) => run_to_completion(copy(&args, Operation::Move)),
        ConfigurationCommand::History(args) => configuration::history::history(&args),
        ConfigurationCommand::Diff(args) => configuration::history::diff(&args),
        ConfigurationCommand::Undo(args) => configuration::undo::undo(&args),
        ConfigurationCommand::Compact(args) => configuration::history::compact(&args),
    }
}

fn run_coordinate(subcommand: CoordinateCommand) -> Result<(), Failure> {
    match subcommand {
        CoordinateCommand::Lease(subcommand) => coordinate::lease::run_subcommand(&subcommand),
        CoordinateCommand::Lock(args) => run_supervisor(coordinate::lock::lock(&args)),
        CoordinateCommand::Locks(args) => coordinate::lock_list::locks(&args),
        CoordinateCommand::Elect(args) => run_supervisor(coordinate::lock::elect(&args)),
        CoordinateCommand::Register(args) => run_supervisor(coordinate::register::register(&args)),
    }
}

fn run_observe(subcommand: ObserveCommand) -> Result<(), Failure> {
    match subcommand {
        ObserveCommand::Status(args) => observe::status::status(&args),
        ObserveCommand::Health(args) => observe::status::health(&args),
        ObserveCommand::Top(args) => observe::top::top(&args),
        ObserveCommand::Du(args) => observe::du::du(&args),
        ObserveCommand::Doctor(args) => observe::doctor::run(&args),
        ObserveCommand::Bench(args) => observe::bench::run(&args),
        ObserveCommand::Log(args) => observe::log::run(&args),
    }
}

fn run_operate(subcommand: OperateCommand) -> Result<(), Failure> {
    match subcommand {
        OperateCommand::MoveLeader(args) => operate::move_leader::move_leader(&args),
        OperateCommand::Member(subcommand) => operate::member::member(&subcommand),
        OperateCommand::Upgrade(args) => operate::upgrade::run(&args),
        OperateCommand::Snapshot(args) => operate::backup::snapshot(&args),
        OperateCommand::Backup(args) => operate::backup::backup(&args),
        OperateCommand::Backups(args) => operate::continuous_backup::list(&args),
        OperateCommand::BackupKey(args) => operate::backup_key::generate(&args),
        OperateCommand::Restore(args) => operate::backup::restore(&args),
        OperateCommand::Recover(args) => operate::recover::run(&args),
        OperateCommand::Verify(args) => operate::backup::verify(&args),
        OperateCommand::Chart(subcommand) => operate::chart::run(&subcommand),
    }
}

fn run_access(subcommand: AccessCommand) -> Result<(), Failure> {
    match subcommand {
        AccessCommand::Auth(subcommand) => operate::auth::auth(&subcommand),
        AccessCommand::Whoami(args) => operate::auth::who_am_i(&args),
        AccessCommand::Role(subcommand) => operate::auth::role(&subcommand),
        AccessCommand::User(subcommand) => operate::auth::user(&subcommand),
        AccessCommand::Token(subcommand) => operate::auth::token(&subcommand),
        AccessCommand::Issuer(subcommand) => operate::federation::issuer(&subcommand),
        AccessCommand::Binding(subcommand) => operate::federation::binding(&subcommand),
        AccessCommand::Login(args) => operate::login::login(&args),
        AccessCommand::Logout(args) => operate::login::logout(&args),
        AccessCommand::Limit(subcommand) => operate::limit::run(&subcommand),
        AccessCommand::Cert(subcommand) => operate::cert::run(&subcommand),
    }
}
