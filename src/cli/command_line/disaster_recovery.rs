//! The arguments of `lograft snapshot`, `backup`, `restore`, `recover` and `verify`.

use std::path::PathBuf;

use clap::{Arg, Args};

use super::{ClientArgs, Format, SettingFlags};
use crate::cli::args::{StatusArgs, unless_empty};
use crate::cli::operate::backup_key::{KeyFileArgs, PlaintextArgs};
use lograft_config::SETTINGS;

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  lograft backup monday.db
  lograft --endpoints n2:2379 backup - | zstd > monday.db.zst
  curl -fOJ http://127.0.0.1:2379/v1/backup      download a backup over HTTP
  lograft backup --format etcd --data-dir d1 --data-dir d2 etcd.db
                                                 a snapshot for etcd, from two stopped nodes of three

The backup contains every write acknowledged before it started. The file is created only once it is complete
and verified; an existing file is never overwritten. A backup written to stdout is not verified: use
`lograft verify`. --command-timeout limits how long the node may take to begin.")]
pub struct BackupArgs {
    /// Output file ("-" for stdout)
    pub file: PathBuf,
    /// Back up the endpoint's local state without a quorum; the most recent writes may be missing
    #[arg(long)]
    pub serializable: bool,
    /// File format
    #[arg(long, value_enum, default_value_t = BackupFormat::Lograft)]
    pub format: BackupFormat,
    /// Read a stopped node's data directory instead of the endpoints; repeat it for a majority of the voters
    #[arg(long, value_name = "DIR", value_parser = crate::cli::args::data_dir(), conflicts_with = "serializable")]
    pub data_dir: Vec<PathBuf>,
    /// Make the backup even if the members whose directories are not given may have later writes
    #[arg(long, requires = "data_dir")]
    pub accept_missing_writes: bool,
    #[command(flatten)]
    pub keys: KeyFileArgs,
    #[command(flatten)]
    pub client: ClientArgs,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, clap::ValueEnum)]
pub enum BackupFormat {
    /// Everything, for `lograft restore`
    Lograft,
    /// For `etcdutl snapshot restore`: without history, tokens and quotas
    Etcd,
}

#[derive(Debug, Args)]
#[command(mut_args(hide_unused_setting))]
#[command(after_help = "\
Examples:
  lograft restore monday.db --name n1 --data-dir d1 \\
      --initial-cluster n1=http://10.0.0.1:2380,n2=http://10.0.0.2:2380,n3=http://10.0.0.3:2380
      restore one node of three; repeat for the other two
  ssh backup cat monday.db.zst | lograft restore - --name n1 --data-dir d1
      restore a single-node cluster
  lograft restore s3://bucket/prod --at 2026-12-30T14:05:00Z --name n1 --data-dir d1
      restore a point in a continuous backup
  lograft restore etcd.db --name n1 --data-dir d1
      import a file from `etcdctl snapshot save`

Restore the same file for every node of the new cluster, with the same --initial-cluster and
--initial-cluster-token, then start them with `lograft serve` and these flags. This creates a new
cluster: nodes of the old cluster, and nodes that did not restore the file, cannot join it. Keys keep their
values and revisions. Those whose TTL has ended since the backup are deleted before the first read.
The flags have the same meaning as for `serve`.

With --if-new, the command can run before every start of a node. The cluster exists if
--initial-cluster-state is existing, or if a member in --initial-cluster responds that it does. If `serve`
then finds the cluster after all, it drops the restored data and rejoins.")]
pub struct RestoreArgs {
    /// Backup file or etcd snapshot, plain, gzip or zstd ("-" for stdin), or the URL of a continuous backup
    #[arg(value_name = "FILE|URL")]
    pub file: PathBuf,
    /// Do nothing if the data directory has data, or if the cluster exists; give all the flags of `serve`
    #[arg(long)]
    pub if_new: bool,
    /// Give each key with a TTL the time that it had left in the backup, however old the backup is
    #[arg(long)]
    pub keep_ttls: bool,
    #[command(flatten)]
    pub point: crate::cli::operate::continuous_backup::PointArgs,
    #[command(flatten)]
    pub plaintext: PlaintextArgs,
    /// Output format
    #[arg(short = 'w', long, value_name = "FORMAT", value_enum, default_value_t = Format::Simple)]
    #[arg(env = unless_empty("LOGRAFT_WRITE_OUT"))]
    pub write_out: Format,
    #[command(flatten)]
    pub settings: SettingFlags,
}

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  lograft recover /var/lib/lograft           recover a stopped survivor in place
  lograft recover d1 d2 --data-dir new       recover the most advanced survivor into an empty directory

Use this only if a majority of the members is lost for good, and stop all survivors first. It
applies the survivor's whole log, shows which writes may be missing, and asks for confirmation.
The original files are kept. Then start the node with its usual flags, and add members with
`lograft member add`. This creates a new cluster: members of the old cluster can join it only with
an empty data directory.")]
pub struct RecoverArgs {
    /// Data directories of the stopped survivors
    #[arg(value_name = "DIR", required = true, value_parser = crate::cli::args::data_dir())]
    pub dirs: Vec<PathBuf>,
    /// Empty directory for the result [default: the most advanced DIR, whose files move into a subdirectory]
    #[arg(long, value_name = "DIR")]
    pub data_dir: Option<PathBuf>,
    /// Do not ask for confirmation
    #[arg(short, long)]
    pub yes: bool,
}

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  lograft verify --cluster                   the memory and the files of all running members
  lograft verify monday.db
  lograft verify s3://bucket/prod            replay a whole continuous backup
  lograft verify etcd.db                     a file from `etcdctl snapshot save`
  lograft verify /var/lib/lograft            the data directory of a stopped node
  ssh backup cat monday.db.zst | lograft verify -

A running node repairs what it finds; a path is only read. The exit code is 0 if everything is
intact, 1 if corruption is found, even if it is repaired, and 3 if the path is neither a data
directory nor a backup or snapshot.")]
pub struct VerifyArgs {
    /// Data directory, backup URL, or backup file, plain, gzip or zstd ("-" for stdin) [default: the running nodes at
    /// --endpoints]
    #[arg(value_name = "DIR|FILE|URL", conflicts_with = "cluster", value_parser = crate::cli::args::data_dir())]
    pub path: Option<PathBuf>,
    /// With a backup URL: only the series whose name starts with this [default: all]
    #[arg(long, value_name = "NAME", requires = "path")]
    pub series: Option<String>,
    #[command(flatten)]
    pub keys: KeyFileArgs,
    #[command(flatten)]
    pub plaintext: PlaintextArgs,
    #[command(flatten)]
    pub nodes: StatusArgs,
}

/// The settings listed in the help of `restore`. The others are accepted too, so a node's flags can be reused as is.
const SHOWN: [&str; 5] = ["name", "data-dir", "initial-cluster", "initial-cluster-token", "backup-key-file"];

fn hide_unused_setting(flag: Arg) -> Arg {
    let name = flag.get_id().as_str();
    let is_unused = SETTINGS.iter().any(|setting| setting.name == name) && !SHOWN.contains(&name);
    if is_unused { flag.hide(true) } else { flag }
}
