//! For `testing/fuzz-targets`: any bytes as a command line.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::time::Duration;

use clap::ColorChoice;
use clap::error::ErrorKind;

use super::exit::one_line;
use crate::cli::args::ClientArgs;
use crate::cli::command_line::{
    self, AccessCommand, CliCommand, ClusterArgs, ConfigurationCommand, CoordinateCommand, KeyCommand,
    ObserveCommand, OperateCommand, ServeArgs,
};
use lograft_config::{HttpUrl, Layers, ServerConfig};

/// Fuzz target for the command line. Arguments are NUL-terminated, as in `/proc/PID/cmdline`.
///
/// Arguments must be accepted or rejected with a one-line error. Accepted values must be within the documented bounds.
pub fn arguments(bytes: &[u8]) -> &'static str {
    let bytes = bytes.strip_suffix(&[0]).unwrap_or(bytes);
    let arguments = bytes.split(|byte| *byte == 0).map(|argument| OsStr::from_bytes(argument).to_owned());
    let cli =
        match command_line::parse(std::iter::once("lograft".into()).chain(arguments), ColorChoice::Never) {
            Ok(cli) => cli,
            Err(error) if matches!(error.kind(), ErrorKind::DisplayHelp | ErrorKind::DisplayVersion) => {
                return "help";
            }
            Err(error) => {
                let text = one_line(&error.render().to_string());
                assert!(!text.contains('\n'), "one line: {text:?}");
                return "refused";
            }
        };
    match cli.subcommand {
        CliCommand::Serve(args) | CliCommand::Config(args) => serve(&args),
        CliCommand::Cluster(args) => cluster(&args),
        CliCommand::Keys(KeyCommand::Get(args)) => client(&args.client),
        CliCommand::Keys(KeyCommand::Set(args)) => client(&args.client),
        CliCommand::Keys(KeyCommand::Edit(args)) => client(&args.client),
        CliCommand::Keys(KeyCommand::Del(args)) => client(&args.client),
        CliCommand::Keys(KeyCommand::List(args)) => client(&args.client),
        CliCommand::Observe(ObserveCommand::Status(args)) => client(&args.client),
        CliCommand::Observe(ObserveCommand::Health(args)) => client(&args.targets.client),
        CliCommand::Observe(ObserveCommand::Top(args)) => client(&args.client),
        CliCommand::Operate(OperateCommand::Snapshot(args)) => client(&args),
        CliCommand::Observe(ObserveCommand::Bench(args)) => {
            super::observe::bench::check_plan(&args);
            client(&args.client)
        }
        CliCommand::Operate(OperateCommand::Member(subcommand)) => client(subcommand.client()),
        CliCommand::Operate(OperateCommand::Upgrade(args)) => client(&args.client),
        CliCommand::Operate(OperateCommand::MoveLeader(args)) => client(&args.client),
        CliCommand::Keys(KeyCommand::Txn(args)) => client(&args.client),
        CliCommand::Configuration(ConfigurationCommand::Export(args)) => client(&args.client),
        CliCommand::Configuration(ConfigurationCommand::Import(args)) => client(&args.client),
        CliCommand::Configuration(ConfigurationCommand::Exec(args)) => client(&args.client),
        CliCommand::Configuration(ConfigurationCommand::Rollout(subcommand)) => client(subcommand.client()),
        CliCommand::Observe(ObserveCommand::Du(args)) => client(&args.client),
        CliCommand::Configuration(ConfigurationCommand::Cp(args)) => client(&args.client),
        CliCommand::Configuration(ConfigurationCommand::Mv(args)) => client(&args.client),
        CliCommand::Keys(KeyCommand::Ttl(args)) => client(&args.client),
        CliCommand::Access(
            AccessCommand::Whoami(args) | AccessCommand::Login(args) | AccessCommand::Logout(args),
        ) => client(&args),
        CliCommand::Keys(KeyCommand::Watch(args)) => client(&args.client),
        CliCommand::Configuration(ConfigurationCommand::History(args)) => client(&args.client),
        CliCommand::Configuration(ConfigurationCommand::Diff(args)) => client(&args.client),
        CliCommand::Configuration(ConfigurationCommand::Undo(args)) => client(&args.client),
        CliCommand::Configuration(ConfigurationCommand::Compact(args)) => client(&args.client),
        CliCommand::Coordinate(CoordinateCommand::Lease(subcommand)) => client(subcommand.client()),
        CliCommand::Coordinate(CoordinateCommand::Lock(args)) => client(&args.client),
        CliCommand::Coordinate(CoordinateCommand::Locks(args)) => client(&args.client),
        CliCommand::Coordinate(CoordinateCommand::Register(args)) => client(&args.client),
        CliCommand::Coordinate(CoordinateCommand::Elect(args)) => client(&args.client),
        CliCommand::Operate(OperateCommand::Backup(args)) => client(&args.client),
        CliCommand::Operate(OperateCommand::Restore(args)) => settings(&args.settings.flags),
        CliCommand::Access(AccessCommand::Auth(_))
        | CliCommand::Access(AccessCommand::Role(_))
        | CliCommand::Access(AccessCommand::User(_))
        | CliCommand::Access(
            AccessCommand::Token(_) | AccessCommand::Issuer(_) | AccessCommand::Binding(_),
        )
        | CliCommand::Configuration(ConfigurationCommand::Schema(_))
        | CliCommand::Access(AccessCommand::Limit(_)) => "auth",
        CliCommand::Observe(ObserveCommand::Log(_))
        | CliCommand::Operate(OperateCommand::Verify(_))
        | CliCommand::Operate(OperateCommand::Backups(_))
        | CliCommand::Operate(OperateCommand::BackupKey(_))
        | CliCommand::Operate(OperateCommand::Recover(_))
        | CliCommand::Access(AccessCommand::Cert(_))
        | CliCommand::Operate(OperateCommand::Chart(_))
        | CliCommand::Observe(ObserveCommand::Doctor(_)) => "log",
        CliCommand::Completions { .. }
        | CliCommand::Man { .. }
        | CliCommand::Version
        | CliCommand::Etcd { .. } => "help",
    }
}

/// Validates the flags as `lograft config` does, but without opening any file.
fn serve(args: &ServeArgs) -> &'static str {
    settings(&args.settings.flags)
}

fn settings(flags: &[(String, String)]) -> &'static str {
    let layers = Layers::merge(flags, &|_| None, None).expect("flags alone can be merged");
    if let Err(error) = ServerConfig::from_layers(&layers) {
        assert!(!error.to_string().contains('\n'), "one line: {error}");
    }
    "serve"
}

fn cluster(args: &ClusterArgs) -> &'static str {
    assert!((1..=9).contains(&args.nodes));
    super::run::cluster::check_plan(args);
    "cluster"
}

fn client(args: &ClientArgs) -> &'static str {
    let endpoints = args.endpoints.urls();
    assert!(!endpoints.is_empty());
    for endpoint in &endpoints {
        assert_eq!(HttpUrl::parse_endpoint(&endpoint.to_string()).as_ref(), Ok(endpoint));
    }
    let waits = Duration::from_millis(1)..=Duration::from_secs(86_400);
    assert!(waits.contains(&args.timeout()) && waits.contains(&args.dial_timeout));
    "client"
}
