//! The clap definitions of the subcommands and their arguments.

mod bench;
mod disaster_recovery;
mod doctor;
mod groups;
mod layout;
mod overview;
#[cfg(test)]
mod reference_tests;
#[cfg(test)]
mod start_command_tests;
mod variables;

use std::ffi::OsString;
use std::path::PathBuf;

use clap::error::ErrorKind;
use clap::parser::ValueSource;
use clap::{Arg, ArgMatches, Args, ColorChoice, Command, CommandFactory, FromArgMatches, Parser, Subcommand};

pub use bench::BenchArgs;
pub use disaster_recovery::{BackupArgs, BackupFormat, RecoverArgs, RestoreArgs, VerifyArgs};
pub use doctor::DoctorArgs;
pub use groups::{
    AccessCommand, CliCommand, ConfigurationCommand, CoordinateCommand, KeyCommand, ObserveCommand,
    OperateCommand,
};

use super::args::{ClientArgs, EXIT_CODES, Endpoints, Format};
use lograft_config::{CONFIG_FILE_SETTING, Kind, SETTINGS, Setting, env_name};

const TOP_LEVEL_NOTES: &str = "\
Client flags may also come before the subcommand: lograft --endpoints n1:2379 get greeting

Environment:
  LOGRAFT_ENDPOINTS   endpoints for client subcommands (--endpoints takes precedence)
  LOGRAFT_TOKEN       authentication token; or LOGRAFT_TOKEN_FILE, but not both
  LOGRAFT_…           each client flag and each flag of `serve`: LOGRAFT_DATA_DIR for --data-dir
  NO_COLOR            disable colors (--color takes precedence)";

/// The parsed command line.
pub type Cli = Program<CliCommand>;

/// A Raft-replicated key-value node, and its client
#[derive(Debug, Parser)]
#[command(name = "lograft", version)]
#[command(subcommand_required = true, arg_required_else_help = true)]
#[command(after_help = format!("{TOP_LEVEL_NOTES}\n\n{EXIT_CODES}"))]
pub struct Program<S: Subcommand> {
    /// Color the help and the `serve` log: auto (on a terminal, unless NO_COLOR is set), always or never
    #[arg(
        long,
        global = true,
        value_name = "WHEN",
        value_enum,
        default_value_t = ColorChoice::Auto,
        hide_possible_values = true,
        display_order = 900
    )]
    pub color: ColorChoice,
    #[command(subcommand)]
    pub subcommand: S,
}

/// Ends the help of `command` and of all its subcommands with the exit codes.
fn with_exit_codes(command: Command) -> Command {
    let notes = command.get_after_help().map_or_else(String::new, |notes| format!("{notes}\n\n"));
    command.after_help(notes + EXIT_CODES).mut_subcommands(with_exit_codes)
}

/// Describes all subcommands and flags, for manual pages and completions.
pub fn manual() -> Command {
    Cli::command().mut_subcommands(with_exit_codes)
}

/// Client flags are also accepted before the subcommand, but only client subcommands read their environment variables.
fn with_early_flags(command: Command) -> Command {
    command.args(client_flags().map(|flag| flag.global(true).hide(true).env(None)))
}

/// Builds the clap command with its help.
fn command() -> Command {
    // Only a terminal has a width. The notes below the flags are wrapped already.
    let width = rustix::termios::tcgetwinsize(std::io::stdout()).map_or(120, |size| size.ws_col.min(120));
    with_early_flags(variables::hide_in_help(manual()).mut_subcommands(layout::shorten))
        .term_width(width.into())
        .override_help(overview::styled())
}

fn client_flags() -> impl Iterator<Item = Arg> {
    let flags = ClientArgs::augment_args(Command::new("client"));
    flags.get_arguments().cloned().collect::<Vec<_>>().into_iter()
}

/// Parses the command line.
///
/// # Errors
/// Fails if the arguments are invalid. Clap also returns `--help` and `--version` output as an error.
pub fn parse(
    arguments: impl IntoIterator<Item = impl Into<OsString>>,
    color: ColorChoice,
) -> Result<Cli, clap::Error> {
    let arguments: Vec<OsString> = arguments.into_iter().map(Into::into).collect();
    // Laying out the help takes longer than most commands, and only an error shows it.
    parse_with(with_early_flags(groups::likely_group(&arguments)), &arguments)
        .or_else(|_| parse_with(command().color(color), &arguments))
}

fn parse_with(mut command: Command, arguments: &[OsString]) -> Result<Cli, clap::Error> {
    let matches = command
        .try_get_matches_from_mut(arguments)
        .map_err(|error| variables::hide_in_error(&command, error))?;
    check_client_flags(&mut command, &matches)?;
    Cli::from_arg_matches(&matches)
}

/// Checks that the subcommand accepts the client flags given before or after it.
fn check_client_flags(command: &mut Command, matches: &ArgMatches) -> Result<(), clap::Error> {
    let mut definition = &*command;
    let mut flags = matches;
    let mut subcommand = Vec::new();
    while let Some((name, inner)) = flags.subcommand() {
        definition = definition.find_subcommand(name).expect("the matched subcommand should be defined");
        flags = inner;
        subcommand = [subcommand, vec![name]].concat();
    }
    let subcommand = subcommand.join(" ");
    // Every subcommand inherits the global copies of the flags that it does not define itself.
    let takes = |flag: &Arg| {
        definition.get_arguments().any(|own| own.get_id() == flag.get_id() && !own.is_global_set())
    };
    let given: Vec<Arg> = client_flags()
        .filter(|flag| flags.value_source(flag.get_id().as_str()) == Some(ValueSource::CommandLine))
        .collect();
    if let Some(flag) = given.iter().find(|flag| !takes(flag)) {
        let flag = flag.get_long().unwrap_or_default();
        let message = format!("--{flag} is a client flag: {subcommand} does not accept it");
        return Err(command.error(ErrorKind::UnknownArgument, message));
    }
    let no_endpoint = given.iter().any(|flag| flag.get_id() == "endpoints")
        && flags.get_one::<Endpoints>("endpoints").is_some_and(|endpoints| endpoints.is_empty());
    if no_endpoint {
        return Err(command.error(ErrorKind::InvalidValue, "--endpoints is empty: specify HOST:PORT"));
    }
    Ok(())
}

#[derive(Debug, Args)]
pub struct LogArgs {
    /// The node's data directory
    #[arg(value_parser = crate::cli::args::data_dir())]
    pub dir: PathBuf,
    /// Start at this log index
    #[arg(long, value_name = "INDEX", default_value_t = 0)]
    pub from: u64,
    /// Print at most this many lines (0 for no limit)
    #[arg(long, value_name = "LINES", default_value_t = 0)]
    pub limit: u64,
    /// Print all log records, including terms, votes, sync markers and overwritten entries
    #[arg(long)]
    pub records: bool,
}

/// Arguments of `lograft cluster`. The words after `--` are flags for each node, or a command.
#[derive(Clone, Debug, Args)]
#[command(after_help = "\
Ports: node 1 serves clients on 2379 and peers on 2380. Nodes 2 to 6 prefix these ports with their
number (node 2: 22379 and 22380). Nodes 7 to 9 add 100 times their number (node 7: 3079 and 3080).
With --base-client-port P, node i serves clients on P + 2(i − 1) and peers on the next
port.

Each node logs to DIR/NAME.log. The nodes stop when this process exits, even if it is killed.

The nodes get equal parts of the memory of the machine or cgroup. To set the limit of each node
instead, use `-- --memory-limit BYTES` or LOGRAFT_MEMORY_LIMIT.

With --temporary, COMMAND starts once the cluster is ready, and finds it in LOGRAFT_ENDPOINTS,
ETCDCTL_ENDPOINTS and LOGRAFT_URL. The cluster ends with the command, and returns its exit code.")]
pub struct ClusterArgs {
    /// Number of nodes
    #[arg(long, value_name = "N", default_value_t = 3, value_parser = clap::value_parser!(u16).range(1..=9))]
    pub nodes: u16,
    /// Parent directory of the nodes' data directories (n1.lograft, n2.lograft, …)
    #[arg(long, value_name = "DIR", default_value = "./lograft-data")]
    pub data_dir: PathBuf,
    /// Enable mutual TLS, with a CA and certificates generated in DIR/certs
    #[arg(long)]
    pub tls: bool,
    /// Do not restart a node that exits
    #[arg(long)]
    pub no_restart: bool,
    /// Assign consecutive ports starting at PORT instead of the default ports
    #[arg(long, value_name = "PORT", value_parser = clap::value_parser!(u16).range(1..))]
    pub base_client_port: Option<u16>,
    /// Use free ports, and a temporary directory that is removed at the end
    #[arg(long, conflicts_with_all = ["data_dir", "base_client_port"])]
    pub temporary: bool,
    /// Flags for each node, as in `-- --log-level debug`; with --temporary, a command to run, as in `-- pytest`
    #[arg(last = true, value_name = "SERVE-FLAGS|COMMAND")]
    pub serve_flags: Vec<String>,
}

/// The flags of `serve` and `config`.
#[derive(Clone, Debug, Args)]
pub struct ServeArgs {
    #[command(flatten)]
    pub settings: SettingFlags,
    /// Whether to shut down when stdin is closed, which means that the parent process has exited.
    #[arg(long, hide = true, help = "Shut down when stdin is closed")]
    pub exit_on_stdin_eof: bool,
}

/// The settings on the command line.
#[derive(Clone, Debug)]
pub struct SettingFlags {
    /// The flags that were given, as (setting, value) pairs.
    pub flags: Vec<(String, String)>,
}

impl FromArgMatches for SettingFlags {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        let names = SETTINGS.iter().map(|setting| setting.name).chain([CONFIG_FILE_SETTING]);
        let given =
            names.filter_map(|name| Some((name.to_owned(), matches.get_one::<String>(name)?.clone())));
        Ok(Self { flags: given.collect() })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

impl Args for SettingFlags {
    fn augment_args(command: Command) -> Command {
        let file = Arg::new(CONFIG_FILE_SETTING)
            .long(CONFIG_FILE_SETTING)
            .value_name("FILE")
            .help("TOML configuration file, with the flag names as keys [env: LOGRAFT_CONFIG_FILE]");
        command.arg(file).args(SETTINGS.iter().map(flag))
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}

/// The settings that most deployments give. `serve -h` lists only these, and `serve --help` all.
const DEPLOYMENT_SETTINGS: [&str; 20] = [
    "name",
    "data-dir",
    "listen-client-urls",
    "advertise-client-urls",
    "listen-peer-urls",
    "listen-metrics-urls",
    "root-token-file",
    "initial-advertise-peer-urls",
    "initial-cluster",
    "initial-cluster-state",
    "cert-file",
    "key-file",
    "trusted-ca-file",
    "peer-cert-file",
    "peer-key-file",
    "peer-trusted-ca-file",
    "log-level",
    "backup-url",
    "backup-key-file",
    "memory-limit",
];

/// Builds the flag for a setting. The value stays a string and is parsed by `lograft_config`, because it may also come
/// from the environment or a file.
fn flag(setting: &Setting) -> Arg {
    let default = setting.default.map_or(String::new(), |default| format!(" [default: {default}]"));
    let flag = match setting.kind {
        Kind::Switch => {
            Arg::new(setting.name).num_args(0..=1).require_equals(true).default_missing_value("true")
        }
        _ => Arg::new(setting.name),
    };
    flag.long(setting.name)
        .value_name(setting.value_name)
        .help(format!("{}{default}", setting.help))
        .long_help(format!("{}{default} [env: {}]", setting.help, env_name(setting.name)))
        .hide_short_help(!DEPLOYMENT_SETTINGS.contains(&setting.name))
        .help_heading(setting.group)
}

#[cfg(test)]
mod tests {
    use std::ffi::OsStr;
    use std::time::Duration;

    use super::*;

    #[test]
    fn the_definition_of_the_arguments_is_sound() {
        command().debug_assert();
    }

    fn read(arguments: &[&str]) -> Result<Cli, clap::Error> {
        parse([&["lograft"], arguments].concat(), ColorChoice::Never)
    }

    fn endpoints(cli: Cli) -> Vec<String> {
        let CliCommand::Keys(KeyCommand::Get(args)) = cli.subcommand else { panic!("a get") };
        args.client.endpoints.urls().iter().map(ToString::to_string).collect()
    }

    #[test]
    fn client_flags_may_come_before_the_subcommand() {
        let cli = read(&["--endpoints", "a:1", "-w", "json", "--command-timeout", "7s", "get", "k"]).unwrap();
        let CliCommand::Keys(KeyCommand::Get(args)) = &cli.subcommand else { panic!("a get") };
        assert_eq!((args.client.write_out, args.client.timeout()), (Format::Json, Duration::from_secs(7)));
        assert_eq!(endpoints(cli), ["http://a:1"]);
        assert_eq!(endpoints(read(&["get", "k", "--endpoints", "b:2"]).unwrap()), ["http://b:2"]);
        for subcommand in [&["serve"][..], &["cluster"], &["config"], &["log", "d"], &["version"]] {
            for flags in
                [[&["--endpoints", "a:1"][..], subcommand].concat(), [subcommand, &["-w", "json"]].concat()]
            {
                let refused = read(&flags).unwrap_err().to_string();
                assert!(refused.contains("is a client flag"), "{flags:?}: {refused}");
            }
        }
    }

    #[test]
    fn member_subcommands_take_client_flags_anywhere() {
        let text = |arguments: &[&str]| {
            let CliCommand::Operate(OperateCommand::Member(args)) = read(arguments).unwrap().subcommand
            else {
                panic!("not of members")
            };
            let client = args.client();
            let endpoints: Vec<_> = client.endpoints.urls().iter().map(ToString::to_string).collect();
            (endpoints.join(","), client.write_out)
        };
        let expected = ("http://a:1".to_owned(), Format::Table);
        for arguments in [
            &["member", "list", "--endpoints", "a:1", "-w", "table"][..],
            &["--endpoints", "a:1", "-w", "table", "member", "list"],
            &["--endpoints", "a:1", "member", "-w", "table", "list"],
            &["member", "add", "n4", "http://h:1", "--no-auto-promote", "--endpoints", "a:1", "-w", "table"],
            &["member", "promote", "n4", "--endpoints", "a:1", "-w", "table"],
            &["member", "rm", "n4", "--endpoints", "a:1", "-w", "table"],
            &["member", "update", "n4", "http://h:1", "http://h:2", "--endpoints", "a:1", "-w", "table"],
            &["member", "replace", "n4", "--endpoints", "a:1", "-w", "table"],
            &["member", "replace", "n4", "http://h:1", "--endpoints", "a:1", "-w", "table"],
        ] {
            assert_eq!(text(arguments), expected, "{arguments:?}");
        }
        for unusable in
            [&["member"][..], &["member", "add", "n4"], &["member", "update", "n4"], &["member", "fly"]]
        {
            read(unusable).unwrap_err();
        }
    }

    #[test]
    fn a_list_of_endpoints_may_end_with_a_comma_and_the_flag_must_not_be_empty() {
        assert_eq!(
            endpoints(read(&["get", "k", "--endpoints", "a:1, b:2,"]).unwrap()),
            ["http://a:1", "http://b:2"]
        );
        for nothing in ["", ",", " "] {
            let refused = read(&["get", "k", "--endpoints", nothing]).unwrap_err().to_string();
            assert!(refused.contains("--endpoints is empty"), "{refused}");
            assert_eq!(Endpoints::parse(nothing).unwrap().urls().len(), 1, "a variable may be empty");
        }
    }

    #[test]
    fn snapshot_and_backup_have_a_longer_default_timeout() {
        let timeout = |arguments: &[&str]| match read(arguments).unwrap().subcommand {
            CliCommand::Operate(OperateCommand::Snapshot(args)) => args.timeout().as_secs(),
            CliCommand::Operate(OperateCommand::Backup(args)) => args.client.timeout().as_secs(),
            other => panic!("{other:?}"),
        };
        assert_eq!(timeout(&["snapshot"]), 600);
        assert_eq!(timeout(&["--endpoints", "a:1", "backup", "f"]), 600);
        assert_eq!(timeout(&["--command-timeout", "7s", "snapshot"]), 7);
        assert_eq!(timeout(&["backup", "f", "--command-timeout", "7s"]), 7);
    }

    #[test]
    fn subcommands_have_common_aliases_and_help_takes_a_subcommand() {
        assert!(matches!(read(&["put", "k", "v"]).unwrap().subcommand, CliCommand::Keys(KeyCommand::Set(_))));
        assert!(matches!(read(&["rm", "k"]).unwrap().subcommand, CliCommand::Keys(KeyCommand::Del(_))));
        let help = read(&["help", "serve"]).unwrap_err();
        assert!(help.kind() == ErrorKind::DisplayHelp && help.to_string().contains("--data-dir"), "{help}");
    }

    #[test]
    fn a_value_may_be_the_name_of_another_subcommand() {
        for arguments in [&["ls", "status"][..], &["--token-file", "token", "list", "lock"]] {
            let subcommand = read(arguments).unwrap().subcommand;
            assert!(matches!(subcommand, CliCommand::Keys(KeyCommand::List(_))), "{subcommand:?}");
        }
    }

    #[test]
    fn a_value_may_begin_with_a_dash_after_a_double_dash() {
        let cli = Cli::try_parse_from(["lograft", "set", "answer", "--", "-42"]).unwrap();
        let CliCommand::Keys(KeyCommand::Set(args)) = cli.subcommand else { panic!("a set") };
        assert_eq!(args.value.as_deref(), Some(OsStr::new("-42")));
    }

    #[test]
    fn endpoints_are_a_list() {
        let cli = Cli::try_parse_from(["lograft", "get", "k", "--endpoints", "a:1,http://b:2"]).unwrap();
        let CliCommand::Keys(KeyCommand::Get(args)) = cli.subcommand else { panic!("a get") };
        let shown: Vec<String> = args.client.endpoints.urls().iter().map(ToString::to_string).collect();
        assert_eq!(shown, ["http://a:1", "http://b:2"]);
    }

    #[test]
    fn every_deployment_setting_exists() {
        for name in DEPLOYMENT_SETTINGS {
            assert!(SETTINGS.iter().any(|setting| setting.name == name), "{name}");
        }
    }

    #[test]
    fn serve_keeps_only_explicit_flags() {
        let cli = Cli::try_parse_from(["lograft", "serve", "--max-key-bytes", "7"]).unwrap();
        let CliCommand::Serve(args) = cli.subcommand else { panic!("a serve") };
        assert_eq!(args.settings.flags, [("max-key-bytes".to_owned(), "7".to_owned())]);
        assert!(!args.exit_on_stdin_eof);
    }
}
