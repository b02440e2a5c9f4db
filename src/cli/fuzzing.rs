//! For `testing/fuzz-targets`: any bytes as a command line.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::time::Duration;

use clap::ColorChoice;
use clap::error::ErrorKind;

use super::exit::one_line;
use crate::cli::args::ClientArgs;
use crate::cli::command_line::{self, CliCommand, ClusterArgs, ServeArgs};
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
        CliCommand::Get(args) => client(&args.client),
        CliCommand::Set(args) => client(&args.client),
        CliCommand::Edit(args) => client(&args.client),
        CliCommand::Del(args) => client(&args.client),
        CliCommand::List(args) => client(&args.client),
        CliCommand::Status(args) => client(&args.client),
        CliCommand::Health(args) => client(&args.targets.client),
        CliCommand::Top(args) => client(&args.client),
        CliCommand::Snapshot(args) => client(&args),
        CliCommand::Bench(args) => {
            super::observe::bench::check_plan(&args);
            client(&args.client)
        }
        CliCommand::Member(subcommand) => client(subcommand.client()),
        CliCommand::Upgrade(args) => client(&args.client),
        CliCommand::MoveLeader(args) => client(&args.client),
        CliCommand::Txn(args) => client(&args.client),
        CliCommand::Export(args) => client(&args.client),
        CliCommand::Import(args) => client(&args.client),
        CliCommand::Du(args) => client(&args.client),
        CliCommand::Cp(args) => client(&args.client),
        CliCommand::Mv(args) => client(&args.client),
        CliCommand::Ttl(args) => client(&args.client),
        CliCommand::Whoami(args) => client(&args),
        CliCommand::Watch(args) => client(&args.client),
        CliCommand::History(args) => client(&args.client),
        CliCommand::Diff(args) => client(&args.client),
        CliCommand::Undo(args) => client(&args.client),
        CliCommand::Compact(args) => client(&args.client),
        CliCommand::Lease(subcommand) => client(subcommand.client()),
        CliCommand::Lock(args) => client(&args.client),
        CliCommand::Locks(args) => client(&args.client),
        CliCommand::Register(args) => client(&args.client),
        CliCommand::Elect(args) => client(&args.client),
        CliCommand::Backup(args) => client(&args.client),
        CliCommand::Restore(args) => settings(&args.settings.flags),
        CliCommand::Auth(_)
        | CliCommand::Role(_)
        | CliCommand::User(_)
        | CliCommand::Token(_)
        | CliCommand::Schema(_)
        | CliCommand::Limit(_) => "auth",
        CliCommand::Log(_)
        | CliCommand::Verify(_)
        | CliCommand::Backups(_)
        | CliCommand::BackupKey(_)
        | CliCommand::Recover(_)
        | CliCommand::Cert(_)
        | CliCommand::Chart(_)
        | CliCommand::Doctor(_) => "log",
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
