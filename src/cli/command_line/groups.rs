//! The subcommands, in groups. Defining the flags of all subcommands takes longer than most commands, so the program
//! first tries only the group that its arguments name.

use std::ffi::OsString;

use clap::{Command, CommandFactory, Subcommand};
use clap_complete::Shell;

use super::{
    BackupArgs, BenchArgs, ClusterArgs, DoctorArgs, LogArgs, Program, RecoverArgs, RestoreArgs, ServeArgs,
    VerifyArgs,
};
use crate::cli::args::{ClientArgs, HealthArgs, MoveLeaderArgs, StatusArgs};
use crate::cli::configuration::exec::ExecArgs;
use crate::cli::configuration::export::ExportArgs;
use crate::cli::configuration::history::{CompactArgs, DiffArgs, HistoryArgs};
use crate::cli::configuration::import::ImportArgs;
use crate::cli::configuration::import::copy::CopyArgs;
use crate::cli::configuration::rollout::RolloutCommand;
use crate::cli::configuration::schema::{SCHEMA_NOTES, SchemaCommand};
use crate::cli::configuration::undo::UndoArgs;
use crate::cli::coordinate::lease::{LEASE_NOTES, LeaseCommand};
use crate::cli::coordinate::lock::{ElectArgs, GIVE_UP, LockArgs};
use crate::cli::coordinate::lock_list::LocksArgs;
use crate::cli::coordinate::register::RegisterArgs;
use crate::cli::observe::du::DuArgs;
use crate::cli::observe::top::TopArgs;
use crate::cli::operate::auth::{AUTH_NOTES, AuthCommand, RoleCommand, TokenCommand, UserCommand};
use crate::cli::operate::backup_key::BackupKeyArgs;
use crate::cli::operate::cert::{CERT_NOTES, CertCommand};
use crate::cli::operate::chart::ChartCommand;
use crate::cli::operate::continuous_backup::BackupsArgs;
use crate::cli::operate::federation::{BindingCommand, FEDERATION_NOTES, IssuerCommand};
use crate::cli::operate::limit::{LIMIT_NOTES, LimitCommand};
use crate::cli::operate::login::LOGIN_NOTES;
use crate::cli::operate::member::{MEMBER_NOTES, MemberCommand};
use crate::cli::operate::upgrade::UpgradeArgs;
use crate::cli::read_write::del::DelArgs;
use crate::cli::read_write::edit::EditArgs;
use crate::cli::read_write::keys::{GetArgs, ListArgs, SetArgs};
use crate::cli::read_write::ttl::TtlArgs;
use crate::cli::read_write::txn::TxnArgs;
use crate::cli::read_write::watch::WatchArgs;

const SERVE_EXAMPLES: &str = "\
Examples:
  lograft serve
      run a cluster of one node on 127.0.0.1:2379 and :2380 with its data in ./default.lograft
  lograft serve --name n1 --data-dir /var/lib/lograft \\
      --listen-client-urls http://0.0.0.0:2379 --advertise-client-urls http://10.0.0.1:2379 \\
      --listen-peer-urls http://0.0.0.0:2380 \\
      --initial-cluster n1=http://10.0.0.1:2380,n2=http://10.0.0.2:2380,n3=http://10.0.0.3:2380
      run one node of three; run the same on the other two with their names and addresses

-h lists the settings that most deployments give, and --help lists all.
Each setting is taken from the first source that defines it: the flag, the environment
(LOGRAFT_ and the flag in upper case: LOGRAFT_DATA_DIR), the TOML file named by
--config-file (the flags without dashes are its keys), the default. `lograft config`
takes the same flags, and prints the result and where each value came from.
Sizes may have the unit KiB, MiB or GiB; durations are written as 100ms, 5s or 1m.";

/// Default timeout of `snapshot` and `backup`. Only a very slow disk needs this long to write a snapshot.
const LONG_TIMEOUT: &str = "10m";

const SNAPSHOT_NOTES: &str = "\
The first endpoint that responds writes the snapshot, which contains all entries that it has applied.
--command-timeout defaults to 10 minutes, because a large state takes time to write. The node finishes the
snapshot even if the command times out or is interrupted.";

const COMPLETION_EXAMPLES: &str = "\
Examples:
  source <(lograft completions bash)
  lograft completions zsh > ~/.zfunc/_lograft
  lograft completions fish > ~/.config/fish/completions/lograft.fish";

/// Defines the program with only the group of the first subcommand that `arguments` name; whole if that has no group.
/// The name may in fact be a key or the value of a flag, in which case parsing fails.
pub(super) fn likely_group(arguments: &[OsString]) -> Command {
    fn containing<G: Subcommand>(name: &str) -> Option<Command> {
        G::has_subcommand(name).then(Program::<G>::command)
    }

    let groups = [
        containing::<KeyCommand>,
        containing::<ConfigurationCommand>,
        containing::<CoordinateCommand>,
        containing::<ObserveCommand>,
        containing::<OperateCommand>,
        containing::<AccessCommand>,
        containing::<CliCommand>,
    ];
    let mut names = arguments.iter().skip(1).filter_map(|argument| argument.to_str());
    let named = names.find_map(|name| groups.iter().find_map(|group| group(name)));
    // Clap does not look up aliases, such as `ls`.
    named.unwrap_or_else(Program::<KeyCommand>::command)
}

/// All subcommands.
#[derive(Debug, Subcommand)]
pub enum CliCommand {
    /// Run a node
    #[command(after_help = SERVE_EXAMPLES)]
    Serve(ServeArgs),
    /// Run a local cluster, one process per node, and print its events
    Cluster(ClusterArgs),
    #[command(flatten)]
    Keys(KeyCommand),
    #[command(flatten)]
    Configuration(ConfigurationCommand),
    #[command(flatten)]
    Coordinate(CoordinateCommand),
    #[command(flatten)]
    Observe(ObserveCommand),
    #[command(flatten)]
    Operate(OperateCommand),
    #[command(flatten)]
    Access(AccessCommand),
    /// Print the configuration that `serve` would use, with the source of each value
    Config(ServeArgs),
    /// Run a node with etcd's flags, ETCD_* variables or YAML file
    Etcd {
        /// etcd's flags; `lograft etcd --help` lists them
        #[arg(allow_hyphen_values = true)]
        flags: Vec<String>,
    },
    /// Print completions for a shell
    #[command(after_help = COMPLETION_EXAMPLES)]
    Completions {
        /// Shell to generate completions for
        shell: Shell,
    },
    /// Print a manual page
    Man {
        /// Subcommand to document, such as "serve" or "member add" [default: lograft itself]
        subcommand: Vec<String>,
    },
    /// Print the version
    Version,
}

/// Subcommands that read and write keys.
#[derive(Debug, Subcommand)]
pub enum KeyCommand {
    /// Read a key: prints the key, then the value; nothing if the key does not exist
    Get(GetArgs),
    /// Set a key; prints OK once the write is durable on a majority
    #[command(visible_alias = "put")]
    Set(SetArgs),
    /// Edit a value in $EDITOR; saves it only if the key has not changed meanwhile
    Edit(EditArgs),
    /// Delete a key or all keys with a prefix; prints the number deleted
    #[command(visible_aliases = ["rm", "delete"])]
    Del(DelArgs),
    /// List keys, in bytewise order by default
    #[command(visible_alias = "ls")]
    List(ListArgs),
    /// Print the time that a key has left, or renew its TTL
    Ttl(TtlArgs),
    /// Run a transaction: apply several operations atomically if the comparisons succeed
    Txn(TxnArgs),
    /// Watch keys: print each change, or run a command for it
    Watch(WatchArgs),
}

/// Subcommands that manage configuration and its history.
#[derive(Debug, Subcommand)]
pub enum ConfigurationCommand {
    /// Write keys and values to stdout as JSON lines, JSON, YAML, TOML, properties or an env file
    Export(ExportArgs),
    /// Load keys from an export, a configuration file, Consul, etcd or a backup
    Import(ImportArgs),
    /// Run a program on the settings of a prefix, as variables or in a file
    Exec(ExecArgs),
    /// Show or retry the rollout of a change to the instances of `exec --rollout`
    #[command(subcommand)]
    Rollout(RolloutCommand),
    /// Set, print, list or delete the JSON Schemas that the keys of prefixes must fit
    #[command(subcommand, after_help = SCHEMA_NOTES)]
    Schema(SchemaCommand),
    /// Copy a key or a prefix
    Cp(CopyArgs),
    /// Move a key or a prefix
    Mv(CopyArgs),
    /// List past changes of a key, a prefix or all keys, newest first
    History(HistoryArgs),
    /// Compare two prefixes, or the same keys at two revisions
    Diff(DiffArgs),
    /// Revert recent changes of a key or a prefix, or the changes of one revision
    Undo(UndoArgs),
    /// Discard the history before a revision, including deleted values
    Compact(CompactArgs),
}

/// Subcommands for leases, locks and service discovery.
#[derive(Debug, Subcommand)]
pub enum CoordinateCommand {
    /// Grant, renew, list or revoke leases
    #[command(subcommand, after_help = LEASE_NOTES)]
    Lease(LeaseCommand),
    /// Acquire a distributed lock, and run a command while holding it
    #[command(mut_arg("command_timeout", |flag| flag.help(GIVE_UP)))]
    Lock(LockArgs),
    /// List locks and elections, each with its holders, age and waiters
    Locks(LocksArgs),
    /// Campaign in a leader election, or observe its leader
    #[command(mut_arg("command_timeout", |flag| flag.help(GIVE_UP)))]
    Elect(ElectArgs),
    /// Keep a key in the store while a command runs, for service discovery
    Register(RegisterArgs),
}

/// Subcommands that observe a cluster.
#[derive(Debug, Subcommand)]
pub enum ObserveCommand {
    /// Show a one-line verdict, then the status of every endpoint
    Status(StatusArgs),
    /// Show whether every endpoint is ready and accepts writes
    Health(HealthArgs),
    /// Show the busiest keys, prefixes, users and clients
    Top(TopArgs),
    /// Show the largest prefixes and keys
    Du(DuArgs),
    /// Diagnose the cluster and a node's data directory and disk, and suggest fixes
    Doctor(DoctorArgs),
    /// Benchmark the cluster; prints throughput and latencies
    Bench(BenchArgs),
    /// Print the log of a stopped node as JSON, one entry per line
    Log(LogArgs),
}

/// Subcommands for members, upgrades and backups.
#[derive(Debug, Subcommand)]
pub enum OperateCommand {
    /// Transfer leadership to another member; prints the new leader
    MoveLeader(MoveLeaderArgs),
    /// List, add, remove or replace members
    #[command(subcommand, after_help = MEMBER_NOTES)]
    Member(MemberCommand),
    /// Show the members' versions and the next step of an upgrade, or finalize it
    Upgrade(UpgradeArgs),
    /// Make a node write a snapshot now; prints its index, key count and size
    #[command(after_help = SNAPSHOT_NOTES)]
    #[command(mut_arg("command_timeout", |flag| flag.help("Request timeout").default_value(LONG_TIMEOUT)))]
    Snapshot(ClientArgs),
    /// Download a backup of the cluster from a node
    #[command(mut_arg("command_timeout", |flag| flag.help("Request timeout").default_value(LONG_TIMEOUT)))]
    Backup(BackupArgs),
    /// Show which times a continuous backup can restore
    Backups(BackupsArgs),
    /// Generate a key that encrypts backups
    BackupKey(BackupKeyArgs),
    /// Create a data directory for a new cluster from a backup
    Restore(RestoreArgs),
    /// Turn a survivor's data directory into a new one-member cluster, after the majority is lost
    Recover(RecoverArgs),
    /// Check the integrity of running nodes, a data directory or a backup
    Verify(VerifyArgs),
    /// Run a Job of the Helm chart; not a stable interface
    #[command(subcommand, hide = true)]
    Chart(ChartCommand),
}

/// Subcommands that control access.
#[derive(Debug, Subcommand)]
pub enum AccessCommand {
    /// Enable, disable or show authentication
    #[command(subcommand, after_help = AUTH_NOTES)]
    Auth(AuthCommand),
    /// Print the user that the credentials belong to, and their permissions
    Whoami(ClientArgs),
    /// Manage roles and their permissions (RBAC)
    #[command(subcommand, after_help = AUTH_NOTES)]
    Role(RoleCommand),
    /// Manage users
    #[command(subcommand, after_help = AUTH_NOTES)]
    User(UserCommand),
    /// Create, list or revoke authentication tokens
    #[command(subcommand, after_help = AUTH_NOTES)]
    Token(TokenCommand),
    /// Trust the JWTs of an identity provider, such as Kubernetes, a CI system or your company's sign-in
    #[command(subcommand, after_help = FEDERATION_NOTES)]
    Issuer(IssuerCommand),
    /// Give roles to the tokens of an issuer by their claims
    #[command(subcommand, after_help = FEDERATION_NOTES)]
    Binding(BindingCommand),
    /// Sign in through your company's identity provider, and save the login for later commands
    #[command(after_help = LOGIN_NOTES)]
    Login(ClientArgs),
    /// End the saved login
    Logout(ClientArgs),
    /// Limit the requests and written bytes per second of a user or a client address
    #[command(subcommand, after_help = LIMIT_NOTES)]
    Limit(LimitCommand),
    /// Generate TLS keys and certificates
    #[command(subcommand, after_help = CERT_NOTES)]
    Cert(CertCommand),
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::cli::command_line::Cli;

    #[test]
    fn each_name_and_alias_selects_a_group_that_defines_it() {
        let program = Cli::command();
        let mut ungrouped = Vec::new();
        for subcommand in program.get_subcommands() {
            for name in subcommand.get_all_aliases().chain([subcommand.get_name()]) {
                let arguments = ["lograft", "--endpoints", "a:1", name].map(OsString::from);
                let group = likely_group(&arguments);
                assert!(group.find_subcommand(name).is_some(), "{name}");
                if group.get_subcommands().count() == program.get_subcommands().count() {
                    ungrouped.push(name);
                }
            }
        }
        assert_eq!(ungrouped, ["serve", "cluster", "config", "etcd", "completions", "man", "version"]);
    }
}
