//! For `testing/fuzz`: any bytes as a command line.

use std::ffi::OsStr;
use std::os::unix::ffi::OsStrExt;
use std::time::Duration;

use clap::ColorChoice;
use clap::error::ErrorKind;

use super::exit::one_line;
use crate::cli::args::ClientArgs;
use crate::cli::command_line::{self, ClusterArgs, ServeArgs, Verb};
use lograft_config::{HttpUrl, Layers, ServerConfig};

/// Any arguments, each ended by a zero byte, as `/proc` shows those of a process.
///
/// They are accepted, or refused in one line. Accepted values are within the bounds that the help states.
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
                let said = one_line(&error.render().to_string());
                assert!(!said.contains('\n'), "one line: {said:?}");
                return "refused";
            }
        };
    match cli.verb {
        Verb::Serve(args) | Verb::Config(args) => serve(&args),
        Verb::Cluster(args) => cluster(&args),
        Verb::Key(verb) => client(verb.client()),
        Verb::Status(args) | Verb::Health(args) => client(&args.client),
        Verb::Top(args) | Verb::Snapshot(args) => client(&args),
        Verb::Bench(args) => {
            super::bench::check_plan(&args);
            client(&args.client)
        }
        Verb::Member(verb) => client(verb.client()),
        Verb::MoveLeader(args) => client(&args.client),
        Verb::Txn(args) => client(&args.client),
        Verb::Watch(args) => client(&args.client),
        Verb::Lease(verb) => client(verb.client()),
        Verb::Lock(args) => client(&args.client),
        Verb::Elect(args) => client(&args.client),
        Verb::Backup(args) => client(&args.client),
        Verb::Restore(args) => settings(&args.settings.flags),
        Verb::Auth(_) | Verb::Role(_) | Verb::User(_) | Verb::Token(_) => "auth",
        Verb::Log(_) | Verb::Verify(_) | Verb::Cert(_) | Verb::Doctor(_) => "log",
        Verb::Completions(_) | Verb::Man(_) | Verb::Version => "help",
    }
}

/// Flags mean the same whether they are checked here or in `lograft config`; no file is opened.
fn serve(args: &ServeArgs) -> &'static str {
    settings(&args.flags)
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
    super::cluster::check_plan(args);
    "cluster"
}

fn client(args: &ClientArgs) -> &'static str {
    let endpoints = args.endpoints.urls();
    assert!(!endpoints.is_empty());
    for endpoint in &endpoints {
        assert_eq!(HttpUrl::parse_endpoint(&endpoint.to_string()).as_ref(), Ok(endpoint));
    }
    let waits = Duration::from_millis(1)..=Duration::from_secs(86_400);
    assert!(waits.contains(&args.patience()) && waits.contains(&args.dial_timeout));
    "client"
}
