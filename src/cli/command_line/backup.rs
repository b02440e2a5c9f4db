//! The arguments of `lograft snapshot`, `backup`, `restore` and `verify`.

use std::path::PathBuf;

use clap::{ArgMatches, Args, Command, FromArgMatches};

use super::{ClientArgs, Format, config_file_flag, flag, given_settings};
use lograft_config::{SETTINGS, Setting};

pub(super) const BACKUP_NOTES: &str = "\
Examples:
  lograft backup monday.db
  lograft --endpoints n2:2379 backup - | zstd > monday.db.zst
  curl -fOJ http://127.0.0.1:2379/v1/backup      the same over HTTP

The backup holds every write that was acknowledged before it began. The file is there
whole and verified, or not at all; a file of that name is never replaced. What goes to
stdout is not verified: `lograft verify` does it. --command-timeout is how long the node
may take to write the file before the first byte comes.";

pub(super) const RESTORE_NOTES: &str = "\
Examples:
  lograft restore monday.db --name n1 --data-dir d1 \\
      --initial-cluster n1=http://10.0.0.1:2380,n2=http://10.0.0.2:2380,n3=http://10.0.0.3:2380
      make the directory of one node of three; run the same for the other two
  zstd -dc monday.db.zst | lograft restore - --name n1 --data-dir d1
      make the directory of a node that is alone

Restore the same file for every node of the new cluster, with the same --initial-cluster and
--initial-cluster-token, then start them with `lograft serve` and these flags. The cluster is
a new one: nodes of the old one, and nodes that did not restore the file, cannot join it.
Keys keep their values and revisions. The flags mean what they mean to `serve`.";

pub(super) const VERIFY_NOTES: &str = "\
Examples:
  lograft verify monday.db
  lograft verify /var/lib/lograft            of a stopped node
  zstd -dc monday.db.zst | lograft verify -

Nothing is changed. The exit code is 0 if everything is whole, 1 if something is damaged,
3 if it is neither a data directory nor a database file.";

#[derive(Debug, Args)]
pub struct BackupArgs {
    /// The file to write; "-" for stdout
    pub file: PathBuf,
    /// Take what the endpoint has, although no majority answers any more; the writes of the last moment may be missing
    #[arg(long)]
    pub serializable: bool,
    #[command(flatten)]
    pub client: ClientArgs,
}

#[derive(Debug, Args)]
pub struct RestoreArgs {
    /// The backup; "-" for stdin
    pub file: PathBuf,
    /// How to print
    #[arg(short = 'w', long, value_name = "FORMAT", value_enum, default_value_t = Format::Simple)]
    pub write_out: Format,
    #[command(flatten)]
    pub settings: RestoreSettings,
}

#[derive(Debug, Args)]
pub struct VerifyArgs {
    /// A node's data directory, or a backup; "-" for a backup from stdin
    #[arg(value_name = "DIR|FILE")]
    pub path: PathBuf,
    /// How to print
    #[arg(short = 'w', long, value_name = "FORMAT", value_enum, default_value_t = Format::Simple)]
    pub write_out: Format,
}

/// The settings of `serve`, of which a restore reads a few: pairs of a setting and its value.
#[derive(Clone, Debug, Default)]
pub struct RestoreSettings {
    pub flags: Vec<(String, String)>,
}

/// What the help shows. The others are taken, too, so that the flags of the node fit as they are.
const SHOWN: [&str; 4] = ["name", "data-dir", "initial-cluster", "initial-cluster-token"];

impl FromArgMatches for RestoreSettings {
    fn from_arg_matches(matches: &ArgMatches) -> Result<Self, clap::Error> {
        Ok(Self { flags: given_settings(matches) })
    }

    fn update_from_arg_matches(&mut self, matches: &ArgMatches) -> Result<(), clap::Error> {
        *self = Self::from_arg_matches(matches)?;
        Ok(())
    }
}

impl Args for RestoreSettings {
    fn augment_args(command: Command) -> Command {
        let flag = |setting: &Setting| flag(setting).hide(!SHOWN.contains(&setting.name));
        SETTINGS.iter().fold(command.arg(config_file_flag()), |command, setting| command.arg(flag(setting)))
    }

    fn augment_args_for_update(command: Command) -> Command {
        Self::augment_args(command)
    }
}
