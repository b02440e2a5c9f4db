//! `lograft snapshot`, `lograft backup`, `lograft restore` and `lograft verify`.

mod render;
mod scrub;

use std::io::{IsTerminal, Write};
use std::path::Path;

use indicatif::ProgressBar;

use lograft_client::Chunks;
use lograft_config::ServerConfig;
use lograft_server::backup::archive::ArchiveError;
use lograft_server::backup::etcd::{EtcdError, EtcdFacts};
use lograft_server::backup::receiver::{BackupError, IncomingBackup, PartSequence};
use lograft_server::backup::restore::{EtcdAuth, RestoreError, restore_with};
use lograft_server::backup::source::{STDIN, SourceError};
use lograft_server::backup::verify::{FileFacts, VerifyError, verify_with_progress};

use crate::cli::args::{ClientArgs, check_symlinks};
use crate::cli::command_line::{BackupArgs, RestoreArgs, VerifyArgs};

use super::exit::{Code, Failure};
use super::subcommands::{raw_client, run};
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
            RestoreError::Source(ref source) => {
                Self::new(source_code(source), format!("nothing was restored: {error}"))
            }
            RestoreError::Unreadable(_)
            | RestoreError::Etcd(EtcdError::Io(_))
            | RestoreError::EtcdAuth
            | RestoreError::Inside { .. }
            | RestoreError::Directory(
                DirectoryError::NotEmpty { .. } | DirectoryError::NotADirectory { .. },
            ) => Self::new(Code::InvalidInput, format!("nothing was restored: {error}")),
            RestoreError::Directory(_)
            | RestoreError::Snapshot(_)
            | RestoreError::Etcd(EtcdError::Corrupt(_) | EtcdError::TooLarge(_))
            | RestoreError::Members(_)
            | RestoreError::UnknownFormat { .. } => {
                Self::new(Code::Error, format!("nothing was restored: {error}"))
            }
        }
    }
}

const fn source_code(error: &SourceError) -> Code {
    match error {
        SourceError::Unreadable { .. }
        | SourceError::Archive { source: ArchiveError::Unsupported(_), .. } => Code::InvalidInput,
        SourceError::Archive { source: ArchiveError::Truncated | ArchiveError::Corrupt(_), .. }
        | SourceError::Spool { .. } => Code::Error,
    }
}

/// Makes a node write a snapshot.
pub(super) fn snapshot(args: &ClientArgs) -> Result<(), Failure> {
    let client = raw_client(args)?;
    let answer =
        run(async { Ok(client.snapshot().await?) }, "interrupted: the node continues writing the snapshot")?;
    output::print(&render::snapshot(args.write_out, answer))
}

/// Takes a backup.
pub(super) fn backup(args: &BackupArgs) -> Result<(), Failure> {
    let client = raw_client(&args.client)?;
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
    let etcd_auth = if args.drop_etcd_auth { EtcdAuth::Drop } else { EtcdAuth::Refuse };
    let restored = restore_with(&args.file, &config, etcd_auth, |done, total| {
        bar.set_length(total);
        bar.set_position(done);
    });
    bar.finish_and_clear();
    let restored = restored.map_err(|error| restore_failure(&args.file, error))?;
    restored.etcd.iter().for_each(warn_about_import);
    output::print(&render::restored(args.write_out, &config.data_dir, &restored))
}

/// Converts the error of a restore, and names the file if the error does not.
fn restore_failure(file: &Path, error: RestoreError) -> Failure {
    let RestoreError::Etcd(cause) = &error else { return error.into() };
    let name = if file.as_os_str() == STDIN { Path::new("stdin") } else { file };
    Failure { message: format!("nothing was restored: {}: {cause}", name.display()), ..error.into() }
}

/// Prints to stderr how the state imported from etcd differs from etcd's, or from what the settings allow.
fn warn_about_import(facts: &EtcdFacts) {
    let auth = "etcd had authentication enabled, but its users and roles are not imported: any client can use \
        the restored cluster until you set up authentication";
    for warning in facts.warnings.iter().map(String::as_str).chain(facts.auth_enabled.then_some(auth)) {
        // A closed stderr must not fail a restore that has succeeded.
        drop(writeln!(std::io::stderr(), "lograft: warning: {warning}"));
    }
}

/// Verifies running nodes, a data directory or a backup.
pub(super) fn verify(args: &VerifyArgs) -> Result<(), Failure> {
    let Some(path) = &args.path else { return scrub::verify_nodes(&args.nodes) };
    refuse_terminal(path)?;
    check_symlinks(path)?;
    let bar = bar("verify");
    let findings = verify_with_progress(path, |done, total| {
        bar.set_length(total);
        bar.set_position(done);
    });
    bar.finish_and_clear();
    let findings = findings.map_err(|error| {
        let code = match &error {
            VerifyError::Directory(DirectoryError::InUse { .. }) => {
                let advice =
                    "to check a running node, run `lograft verify --endpoints HOST:PORT` without a path";
                return Failure::new(
                    Code::Error,
                    format!("{} is in use by another process: {advice}", path.display()),
                );
            }
            VerifyError::Neither { .. } | VerifyError::Io { .. } => Code::InvalidInput,
            VerifyError::Directory(_) | VerifyError::Snapshot(_) => Code::Error,
            VerifyError::Source(error) => source_code(error),
        };
        Failure::new(code, error.to_string())
    })?;
    output::print(&render::findings(args.nodes.client.write_out, path, &findings))?;
    if let Some(etcd) = &findings.etcd {
        let failed = |_| Failure::new(Code::Error, format!("{} cannot be restored", etcd.path.display()));
        return etcd.result.as_ref().map(warn_about_import).map_err(failed);
    }
    match findings.count() {
        (_, 0) if findings.refusal.is_some() => {
            let message = format!(
                "{}: the files are intact, but a node would refuse to start with them",
                path.display()
            );
            Err(Failure::new(Code::Error, message))
        }
        (_, 0) => Ok(()),
        (parts, corrupt) => {
            let newer_parts = findings.files.iter().filter(|file| file.is_newer()).count();
            let mut message = corruption_message(path, parts, corrupt, newer_parts);
            // For a single file, the message already starts with its name.
            if findings.meta.is_some() {
                let snapshots = findings.files.iter().filter_map(|file| file.result.as_ref().err());
                snapshots.for_each(|error| message += &format!("; {error}"));
                let log = findings.log.iter().filter(|log| log.is_corrupt()).flat_map(|log| &log.problem);
                log.for_each(|problem| message += &format!("; {problem}"));
            }
            Err(Failure::new(Code::Error, message))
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
pub(super) fn bar(name: &'static str) -> ProgressBar {
    output::progress_bar(name, 0, "{prefix:7} [{bar:40}] {percent:>3} %  {bytes} of {total_bytes}")
}
