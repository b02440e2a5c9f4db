//! `lograft snapshot`, `lograft backup`, `lograft restore` and `lograft verify`.

mod render;

use std::io::{IsTerminal, Write};
use std::path::Path;

use indicatif::ProgressBar;

use lograft_client::Chunks;
use lograft_config::ServerConfig;
use lograft_server::backup::receiver::{BackupError, IncomingBackup, PartSequence};
use lograft_server::backup::restore::{RestoreError, restore as restore_into};
use lograft_server::backup::source::STDIN;
use lograft_server::backup::verify::{FileFacts, VerifyError, verify as verify_path};

use crate::cli::args::{ClientArgs, check_symlinks};
use crate::cli::command_line::{BackupArgs, RestoreArgs, VerifyArgs};

use super::exit::{Code, Failure};
use super::subcommands::{client, run};
use super::{output, serve};
use lograft_storage::DirectoryError;
use lograft_storage::snapshot::SnapshotFile;

impl From<BackupError> for Failure {
    fn from(error: BackupError) -> Self {
        let code = match &error {
            BackupError::Exists { .. } | BackupError::NoName { .. } => Code::InvalidInput,
            BackupError::InUse { .. }
            | BackupError::NoSpace { .. }
            | BackupError::Broken { .. }
            | BackupError::Invalid(_)
            | BackupError::Io { .. } => Code::Error,
        };
        Self::new(code, format!("no backup was made: {error}"))
    }
}

impl From<RestoreError> for Failure {
    fn from(error: RestoreError) -> Self {
        match error {
            RestoreError::Config(error) => error.into(),
            RestoreError::Unreadable(_)
            | RestoreError::Inside { .. }
            | RestoreError::Directory(
                DirectoryError::NotEmpty { .. } | DirectoryError::NotADirectory { .. },
            ) => Self::new(Code::InvalidInput, format!("nothing was restored: {error}")),
            RestoreError::Directory(_)
            | RestoreError::Snapshot(_)
            | RestoreError::Members(_)
            | RestoreError::Pipe(_) => Self::new(Code::Error, format!("nothing was restored: {error}")),
        }
    }
}

/// Makes a node write a snapshot.
pub(super) fn snapshot(args: &ClientArgs) -> Result<(), Failure> {
    let client = client(args)?;
    let answer =
        run(async { Ok(client.snapshot().await?) }, "interrupted: the node continues writing the snapshot")?;
    output::print(&render::snapshot(args.write_out, answer))
}

/// Takes a backup.
pub(super) fn backup(args: &BackupArgs) -> Result<(), Failure> {
    let client = client(&args.client)?;
    if args.file.as_os_str() == "-" {
        if std::io::stdout().is_terminal() {
            let message = "refusing to write a backup to a terminal: specify a file or redirect stdout";
            return Err(Failure::new(Code::InvalidInput, message));
        }
        return run(async { to_stdout(client.backup(args.serializable).await?).await }, INTERRUPTED);
    }
    check_symlinks(&args.file)?;
    // Create the output file first, so that the node does not write a snapshot in vain if this fails.
    let incoming = IncomingBackup::create(&args.file)?;
    let file = run(async { to_file(client.backup(args.serializable).await?, incoming).await }, INTERRUPTED)?;
    output::print(&render::backup(args.client.write_out, &args.file, &FileFacts::from(&file)))
}

const INTERRUPTED: &str = "interrupted: no backup was made";

async fn to_file(
    mut chunks: Chunks,
    mut incoming: IncomingBackup,
) -> Result<SnapshotFile<lograft_storage::HostOs>, Failure> {
    let bar = bar("backup");
    while let Some(chunk) = chunks.next().await? {
        incoming.add(chunk.offset, &chunk.data, chunk.size_bytes)?;
        bar.set_length(chunk.size_bytes);
        bar.set_position(incoming.bytes());
    }
    bar.set_prefix("verify");
    let file = incoming.finish()?;
    bar.finish_and_clear();
    Ok(file)
}

async fn to_stdout(mut chunks: Chunks) -> Result<(), Failure> {
    let bar = bar("backup");
    let mut arrived = PartSequence::default();
    let mut stdout = std::io::stdout().lock();
    let failed = |error| {
        Failure::new(Code::Error, format!("the backup is incomplete: cannot write to stdout: {error}"))
    };
    while let Some(chunk) = chunks.next().await? {
        arrived.add(chunk.offset, chunk.data.len(), chunk.size_bytes)?;
        stdout.write_all(&chunk.data).map_err(failed)?;
        bar.set_length(chunk.size_bytes);
        bar.set_position(arrived.bytes());
    }
    arrived.finish()?;
    stdout.flush().map_err(failed)?;
    bar.finish_and_clear();
    Ok(())
}

/// Makes a data directory from a backup.
pub(super) fn restore(args: &RestoreArgs) -> Result<(), Failure> {
    let config = ServerConfig::for_restore(&serve::layers(&args.settings.flags)?)?;
    refuse_terminal(&args.file)?;
    check_symlinks(&args.file)?;
    check_symlinks(&config.data_dir)?;
    let bar = bar("restore");
    let restored = restore_into(&args.file, &config, |written, total| {
        bar.set_length(total);
        bar.set_position(written);
    });
    bar.finish_and_clear();
    output::print(&render::restored(args.write_out, &config.data_dir, &restored?))
}

/// Verifies a data directory or a backup.
pub(super) fn verify(args: &VerifyArgs) -> Result<(), Failure> {
    refuse_terminal(&args.path)?;
    check_symlinks(&args.path)?;
    let findings = verify_path(&args.path).map_err(|error| {
        let code = match &error {
            VerifyError::Neither { .. } | VerifyError::Io { .. } => Code::InvalidInput,
            VerifyError::Directory(_) | VerifyError::Snapshot(_) | VerifyError::Pipe(_) => Code::Error,
        };
        Failure::new(code, error.to_string())
    })?;
    output::print(&render::findings(args.write_out, &args.path, &findings))?;
    match findings.count() {
        (_, 0) if findings.refusal.is_some() => {
            let message = format!(
                "{}: the files are intact, but a node would refuse to start with them",
                args.path.display()
            );
            Err(Failure::new(Code::Error, message))
        }
        (_, 0) => Ok(()),
        (parts, corrupt) => {
            let newer_parts = findings.files.iter().filter(|file| file.is_newer()).count();
            Err(Failure::new(Code::Error, corruption_message(&args.path, parts, corrupt, newer_parts)))
        }
    }
}

/// Refuses to read a backup from a terminal.
fn refuse_terminal(file: &Path) -> Result<(), Failure> {
    if file.as_os_str() == STDIN && std::io::stdin().is_terminal() {
        let message = "refusing to read a backup from a terminal: specify a file or redirect stdin";
        return Err(Failure::new(Code::InvalidInput, message));
    }
    Ok(())
}

fn corruption_message(path: &Path, parts: usize, corrupt: usize, newer_parts: usize) -> String {
    let path = path.display();
    match (corrupt - newer_parts, newer_parts) {
        (0, newer) => format!(
            "{path}: {newer} of {parts} parts were written by a newer version (each snapshot and \
            the log count as one part)"
        ),
        (corrupt, 0) => format!(
            "{path}: {corrupt} of {parts} parts are corrupt (each snapshot and the log count as one part)"
        ),
        (corrupt, newer) => {
            format!(
                "{path}: {corrupt} of {parts} parts are corrupt, and {newer} were written by a newer version (each \
                 snapshot and the log count as one part)"
            )
        }
    }
}

/// A progress bar in bytes.
fn bar(name: &'static str) -> ProgressBar {
    output::progress_bar(name, 0, "{prefix:7} [{bar:40}] {percent:>3} %  {bytes} of {total_bytes}")
}
