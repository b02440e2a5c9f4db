//! `lograft backup-key`, and the flags `--backup-key-file` and `--accept-plaintext` of other subcommands.

use std::fs::{File, OpenOptions};
use std::io::{self, Write};
use std::os::unix::fs::OpenOptionsExt;
use std::path::{Path, PathBuf};

use clap::Args;
use lograft_continuous_backup::keys::{Keys, MAX_KEYS};

use crate::cli::args::unless_empty;
use crate::cli::exit::Failure;
use crate::cli::terminal::output;

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  lograft backup-key backup.key              create a key file
  lograft backup-key --add backup.key        add a key, to rotate
  age -d -i backup.key monday.db > plain.db  decrypt a backup without Lograft

Pass the file as --backup-key-file to `serve`, `backup`, `restore`, `verify` and `import`. Keep a copy apart
from the cluster and from the backup: without it, nothing can be restored.")]
pub struct BackupKeyArgs {
    /// Key file to create ("-" for stdout)
    file: PathBuf,
    /// Add the key to an existing file
    #[arg(long)]
    add: bool,
}

#[derive(Debug, Args)]
pub struct KeyFileArgs {
    /// Keys that encrypt and decrypt the backup, from `lograft backup-key` or `age-keygen`
    #[arg(long, value_name = "FILE", env = unless_empty("LOGRAFT_BACKUP_KEY_FILE"))]
    backup_key_file: Option<PathBuf>,
}

impl KeyFileArgs {
    pub(crate) fn load(&self) -> Result<Keys, Failure> {
        load(self.backup_key_file.as_deref())
    }
}

#[derive(Debug, Args)]
pub struct PlaintextArgs {
    /// With --backup-key-file: also read data that is not encrypted, which anyone may have written
    #[arg(long)]
    accept_plaintext: bool,
}

impl PlaintextArgs {
    pub(crate) fn apply(&self, keys: Keys) -> Keys {
        if self.accept_plaintext { keys.accepting_plaintext() } else { keys }
    }
}

pub(crate) fn load(path: Option<&Path>) -> Result<Keys, Failure> {
    Keys::load(path).map_err(Failure::invalid)
}

pub(crate) fn generate(args: &BackupKeyArgs) -> Result<(), Failure> {
    let text = Keys::generate();
    if args.file.as_os_str() == "-" {
        return output::print(&text);
    }
    let file = args.file.display();
    if args.add && load(Some(&args.file))?.ids().names().len() == MAX_KEYS {
        return Err(Failure::invalid(format!("{file} has {MAX_KEYS} keys: remove an old one")));
    }
    write(args, &text).map_err(|error| match error.kind() {
        io::ErrorKind::AlreadyExists => {
            Failure::invalid(format!("{file} exists: to add a key to it, pass --add"))
        }
        _ => Failure::error(format!("cannot write {file}: {error}")),
    })?;
    let id = Keys::parse(&text).expect("a generated key should be valid").ids();
    output::print(&format!("{file}: new key {id}. Keep a copy apart from the cluster and from the backup.\n"))
}

fn write(args: &BackupKeyArgs, text: &str) -> io::Result<()> {
    let mut file = OpenOptions::new().append(true).create_new(!args.add).mode(0o600).open(&args.file)?;
    let separator = if args.add { "\n" } else { "" };
    file.write_all(format!("{separator}{text}").as_bytes())?;
    file.sync_all()?;
    File::open(args.file.with_file_name("."))?.sync_all()
}
