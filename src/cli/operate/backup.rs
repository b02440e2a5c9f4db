//! `lograft snapshot`, `lograft backup`, `lograft restore` and `lograft verify`.

mod render;
mod scrub;

use std::io::{IsTerminal, Stdout, Write};
use std::path::{Path, PathBuf};

use futures_util::TryFutureExt;
use indicatif::ProgressBar;

use lograft_client::{RawClient, v1};
use lograft_config::ServerConfig;
use lograft_continuous_backup::keys::{KeyError, Keys, Sealed};
use lograft_etcd_files::{EtcdError, EtcdFacts};
use lograft_server::data_dir::archive::ArchiveError;
use lograft_server::data_dir::receiver::{BackupError, IncomingBackup, PartSequence};
use lograft_server::data_dir::recover::Recovery;
use lograft_server::data_dir::restore::{self, RestoreError};
use lograft_server::data_dir::source::{STDIN, SourceError};
use lograft_server::data_dir::verify::{FileFacts, VerifyError, verify_with_progress};
use lograft_server::server::find_existing_member;

use crate::cli::args::{ClientArgs, check_symlinks};
use crate::cli::command_line::{BackupArgs, BackupFormat, RestoreArgs, VerifyArgs};

use super::{backup_key, continuous_backup};
use crate::cli::exit::{Code, Failure, print_stderr};
use crate::cli::run::serve;
use crate::cli::subcommands::{raw_client, run};
use crate::cli::terminal::output;
use lograft_storage::{Directory, DirectoryError};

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
        let code = match error {
            RestoreError::Config(error) => return error.into(),
            RestoreError::Source(ref source) => source_code(source),
            RestoreError::Unreadable(_)
            | RestoreError::Etcd(EtcdError::Io(_))
            | RestoreError::Inside { .. }
            | RestoreError::Directory(
                DirectoryError::NotEmpty { .. } | DirectoryError::NotADirectory { .. },
            ) => Code::InvalidInput,
            RestoreError::Directory(_)
            | RestoreError::Snapshot(_)
            | RestoreError::Etcd(EtcdError::Corrupt(_) | EtcdError::TooLarge(_) | EtcdError::Memory(_))
            | RestoreError::Load(_)
            | RestoreError::Members(_)
            | RestoreError::UnknownFormat { .. } => Code::Error,
        };
        Self::new(code, format!("nothing was restored: {error}"))
    }
}

fn source_code(error: &SourceError) -> Code {
    let SourceError::Unreadable { source, .. } = error else { return Code::Error };
    match ArchiveError::of(source) {
        Some(
            ArchiveError::Truncated(_) | ArchiveError::Corrupt(..) | ArchiveError::Key(KeyError::Corrupt(_)),
        ) => Code::Error,
        Some(ArchiveError::Unsupported(_) | ArchiveError::Key(_)) | None => Code::InvalidInput,
    }
}

/// Makes a node write a snapshot.
pub(crate) fn snapshot(args: &ClientArgs) -> Result<(), Failure> {
    let client = raw_client(args)?;
    let answer =
        run(async { Ok(client.snapshot().await?) }, "interrupted: the node continues writing the snapshot")?;
    output::print(&render::snapshot(args.write_out, answer))
}

/// Takes a backup.
pub(crate) fn backup(args: &BackupArgs) -> Result<(), Failure> {
    if super::continuous_backup::as_url(&args.file).is_some() {
        let why = "this command writes a file: for a URL, see `serve --backup-url` and `lograft backups`";
        return Err(Failure::new(Code::BadArguments, why));
    }
    // A backup often runs on the machine of a node, whose requests come first.
    lograft_os::process::lower_thread_priority();
    let etcd_format = args.format == BackupFormat::Etcd;
    let keys = args.keys.load()?;
    // Create the output file first, so that the node does not write a snapshot in vain if this fails.
    let mut target = Target::open(&args.file, &keys)?;
    let bar = bar("backup");
    let mut add = |offset: u64, data: &[u8], size_bytes| {
        bar.set_length(size_bytes);
        bar.set_position(offset + data.len() as u64);
        target.add(offset, data, size_bytes)
    };
    let revision = if args.data_dir.is_empty() {
        let request = v1::BackupRequest { serializable: args.serializable, stamped: true, etcd_format };
        let mut revision = 0;
        download(&raw_client(&args.client)?, request, |chunk| {
            revision = chunk.header.unwrap_or_default().revision;
            add(chunk.offset, &chunk.data, chunk.size_bytes)
        })?;
        revision
    } else {
        let state = read_stopped(&args.data_dir, args.accept_missing_writes)?;
        let has_password = state.store.access().operators().any(|(_, user)| user.password.is_some());
        if etcd_format && state.store.access().enabled && !has_password {
            print_stderr("warning: no operator has a password, so only a certificate can administer etcd");
        }
        let encoded = state.backup(etcd_format).map_err(BackupError::Invalid)?;
        let mut offset = 0;
        for chunk in encoded.chunks {
            let chunk = chunk.map_err(BackupError::Invalid)?;
            add(offset, &chunk, encoded.size_bytes)?;
            offset += chunk.len() as u64;
        }
        state.store.revision().get()
    };
    bar.set_prefix("verify");
    let report = match target {
        Target::Stdout(arrived, stdout) => {
            arrived.finish()?;
            stdout.finish().map_err(stdout_failure)?;
            String::new()
        }
        Target::File(incoming) if etcd_format => {
            let size_bytes = incoming.bytes();
            incoming.finish_etcd()?;
            render::etcd_backup(args.client.write_out, &args.file, revision, size_bytes)
        }
        Target::File(incoming) => {
            render::backup(args.client.write_out, &args.file, &FileFacts::from(&incoming.finish()?))
        }
    };
    bar.finish_and_clear();
    if !keys.ids().is_empty() {
        print_stderr(&format!("the backup is encrypted with the key {}", keys.ids()));
        if etcd_format {
            print_stderr("note: etcd cannot read it until you decrypt it with `age -d -i KEY_FILE`");
        }
    }
    if etcd_format {
        print_stderr("note: etcd has no tokens, issuers or bindings, so this format leaves them out");
        print_stderr(
            "note: give `etcdutl snapshot restore` an --initial-cluster-token that this cluster has never had: \
             the Raft term starts over, and clients such as Patroni refuse a known cluster id with a lower term",
        );
    }
    output::print(&report)
}

/// Passes the chunks of a backup to `write`. That may block on a slow pipe, so the connection runs on another thread,
/// where it keeps exchanging pings.
fn download(
    client: &RawClient,
    request: v1::BackupRequest,
    mut write: impl FnMut(v1::BackupChunk) -> Result<(), Failure>,
) -> Result<(), Failure> {
    let (sender, mut receiver) = tokio::sync::mpsc::channel(1);
    let receive = async move {
        let mut chunks = client.backup_with(request).await?;
        while let Some(chunk) = chunks.next().await? {
            if sender.send(chunk).await.is_err() {
                break;
            }
        }
        Ok(())
    };
    std::thread::scope(move |scope| {
        let receiving = scope.spawn(|| run(receive, "interrupted: no backup was made"));
        while let Some(chunk) = receiver.blocking_recv() {
            write(chunk)?;
        }
        receiving.join().expect("the download should not panic")
    })
}

/// Returns the most advanced state in the directories of stopped nodes.
fn read_stopped(dirs: &[PathBuf], accepts_missing_writes: bool) -> Result<Recovery, Failure> {
    let failed = |why: String| Failure::error(format!("no backup was made: {why}"));
    let budget = serve::adopt_budget(&[])?;
    let state = super::recover::plan(dirs, budget).map_err(|error| failed(error.to_string()))?;
    if state.has_diverged || !state.lost.is_empty() {
        let dir = state.source().display();
        return Err(failed(format!("{dir} is corrupt: use another member, or run `lograft recover` first")));
    }
    if let Some((dir, ambiguity)) = state.ambiguities.first() {
        return Err(failed(format!(
            "{}: {ambiguity}; leave it out, or run `lograft recover` first",
            dir.display()
        )));
    }
    if let Some(eviction) = &state.eviction {
        print_stderr(&format!("warning: the backup has {eviction}"));
    }
    if state.may_lack_writes {
        let absent = state.absent.join(", ");
        let risk = format!("{absent} may have acknowledged writes after revision {}", state.store.revision());
        if !accepts_missing_writes {
            return Err(failed(format!(
                "{risk}: repeat --data-dir for a majority of the voters or, if their disks are lost, add \
                 --accept-missing-writes"
            )));
        }
        print_stderr(&format!("warning: {risk}"));
    }
    Ok(state)
}

/// Where a backup goes.
enum Target {
    File(IncomingBackup),
    Stdout(PartSequence, Sealed<Stdout>),
}

impl Target {
    fn open(file: &Path, keys: &Keys) -> Result<Self, Failure> {
        if file.as_os_str() != "-" {
            check_symlinks(file)?;
            return Ok(Self::File(IncomingBackup::create(file, keys.clone())?));
        }
        if std::io::stdout().is_terminal() {
            let message = "refusing to write a backup to a terminal: specify a file or redirect stdout";
            return Err(Failure::invalid(message));
        }
        Ok(Self::Stdout(PartSequence::default(), keys.seal(std::io::stdout()).map_err(stdout_failure)?))
    }

    fn add(&mut self, offset: u64, data: &[u8], size_bytes: u64) -> Result<(), Failure> {
        match self {
            Self::File(incoming) => Ok(incoming.add(offset, data, size_bytes)?),
            Self::Stdout(arrived, stdout) => {
                arrived.add(offset, data.len(), size_bytes)?;
                stdout.write_all(data).map_err(stdout_failure)
            }
        }
    }
}

fn stdout_failure(error: impl std::fmt::Display) -> Failure {
    Failure::error(format!("the backup is incomplete: cannot write to stdout: {error}"))
}

/// Makes a data directory from a backup.
pub(crate) fn restore(args: &RestoreArgs) -> Result<(), Failure> {
    let layers = serve::layers(&args.settings.flags)?;
    let mut config = ServerConfig::for_restore(&layers)?;
    config.restores_tentatively = args.if_new;
    config.restore_keeps_ttls = args.keep_ttls;
    check_symlinks(&config.data_dir)?;
    if args.if_new {
        if let Some(reason) = why_not_new(&ServerConfig::from_layers(&layers)?)? {
            return output::print(&render::restore_skipped(args.write_out, &reason));
        }
        restore::discard_waiting(&config.data_dir)?;
    }

    refuse_terminal(&args.file)?;
    check_symlinks(&args.file)?;
    if !config.others().is_empty() {
        args.point.check_repeatable()?;
    }
    if continuous_backup::as_url(&args.file).is_some() {
        // Fail before the slow replay.
        Directory::check_for_restore(&config.data_dir).map_err(RestoreError::from)?;
    }
    let keys = args.plaintext.apply(backup_key::load(config.backup_key_file.as_deref())?);
    let replayed = args.point.replay(&args.file, &keys, &args.settings.flags)?;
    let progress = progress("restore");
    let restored = match replayed {
        Some(state) => restore::restore_replayed(&state, args.point.goal(), &config, progress),
        None => {
            serve::adopt_budget(&args.settings.flags)?;
            restore::restore(&args.file, &config, &keys, progress)
        }
    };
    let restored = restored.map_err(|error| restore_failure(&args.file, error))?;
    restored.etcd.iter().for_each(warn_about_import);
    if let Some(warning) = &restored.warning {
        print_stderr(&format!("warning: {warning}"));
    }
    if restored.etcd.is_none()
        && let Some(warning) = lograft_types::level::new_cluster_warning(restored.feature_level)
    {
        crate::cli::exit::print_stderr(&format!("warning: {warning}"));
    }
    output::print(&render::restored(args.write_out, &config.data_dir, &restored))
}

/// Explains why the node of `config` is not about to start a new cluster; `None` if it is.
fn why_not_new(config: &ServerConfig) -> Result<Option<String>, Failure> {
    if restore::has_data(&config.data_dir) {
        return Ok(Some(format!("{} has data, or is in use", config.data_dir.display())));
    }
    if !config.may_bootstrap() {
        return Ok(Some("--initial-cluster-state is existing".to_owned()));
    }

    let asked = find_existing_member(config)
        .map_err(|error| Failure::error(format!("nothing was restored: {error}")));
    let member = run(asked, "interrupted: nothing was restored")?;
    Ok(member.map(|member| format!("the cluster exists, according to {member}")))
}

/// Converts the error of a restore, and names the file if the error does not.
fn restore_failure(file: &Path, error: RestoreError) -> Failure {
    let RestoreError::Etcd(cause) = &error else { return error.into() };
    let name = if file.as_os_str() == STDIN { Path::new("stdin") } else { file };
    Failure { message: format!("nothing was restored: {}: {cause}", name.display()), ..error.into() }
}

/// Prints to stderr how the state imported from etcd differs from etcd's, or from what the settings allow.
fn warn_about_import(facts: &EtcdFacts) {
    for warning in &facts.warnings {
        // A closed stderr must not fail a restore that has succeeded.
        drop(writeln!(std::io::stderr(), "lograft: warning: {warning}"));
    }
}

/// Verifies running nodes, a data directory or a backup.
pub(crate) fn verify(args: &VerifyArgs) -> Result<(), Failure> {
    let Some(path) = &args.path else { return scrub::verify_nodes(&args.nodes) };
    let keys = args.plaintext.apply(args.keys.load()?);
    if let Some(url) = continuous_backup::as_url(path) {
        return continuous_backup::verify(url, &keys, args.series.as_deref(), args.nodes.client.write_out);
    }
    refuse_terminal(path)?;
    check_symlinks(path)?;
    let findings = verify_with_progress(path, &keys, progress("verify"));
    let findings = findings.map_err(|error| {
        let code = match &error {
            VerifyError::Directory(DirectoryError::InUse { .. }) => {
                let advice =
                    "to check a running node, run `lograft verify --endpoints HOST:PORT` without a path";
                return Failure::error(format!("{} is in use by another process: {advice}", path.display()));
            }
            VerifyError::Neither { .. } => Code::InvalidInput,
            VerifyError::Directory(_) | VerifyError::Snapshot(_) => Code::Error,
            VerifyError::Source(error) => source_code(error),
        };
        Failure::new(code, error.to_string())
    })?;
    output::print(&render::findings(args.nodes.client.write_out, path, &findings))?;
    if let Some(etcd) = &findings.etcd {
        let failed = |_| Failure::error(format!("{} cannot be restored", etcd.path.display()));
        return etcd.result.as_ref().map(warn_about_import).map_err(failed);
    }
    match findings.count() {
        (_, 0) if findings.refusal.is_some() => {
            let message = format!(
                "{}: the files are intact, but a node would refuse to start with them",
                path.display()
            );
            Err(Failure::error(message))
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
            Err(Failure::error(message))
        }
    }
}

/// Refuses to read a backup from a terminal.
fn refuse_terminal(file: &Path) -> Result<(), Failure> {
    if file.as_os_str() == STDIN && std::io::stdin().is_terminal() {
        let message = "refusing to read a backup from a terminal: specify a file or redirect stdin";
        return Err(Failure::invalid(message));
    }
    Ok(())
}

fn corruption_message(path: &Path, parts: usize, corrupt: usize, newer_parts: usize) -> String {
    let what = match (corrupt - newer_parts, newer_parts) {
        (0, newer) => format!("{newer} of {parts} parts were written by a newer version"),
        (corrupt, 0) => format!("{corrupt} of {parts} parts are corrupt"),
        (corrupt, newer) => {
            format!("{corrupt} of {parts} parts are corrupt, and {newer} were written by a newer version")
        }
    };
    format!("{}: {what} (each snapshot and the log count as one part)", path.display())
}

/// A progress bar in bytes.
pub(crate) fn bar(name: &'static str) -> ProgressBar {
    output::progress_bar(name, 0, "{prefix:7} [{bar:40}] {percent:>3} %  {bytes} of {total_bytes}")
}

/// Returns a callback that shows the bytes done and their total in a [`bar`], which disappears when it is dropped.
pub(crate) fn progress(name: &'static str) -> impl FnMut(u64, u64) + Send {
    let bar = bar(name);
    move |done, total| {
        bar.set_length(total);
        bar.set_position(done);
    }
}
