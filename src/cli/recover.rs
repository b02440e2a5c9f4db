//! `lograft recover`.

use std::path::Path;

use lograft_os::clock::date;
use lograft_server::offline::recover::{RecoverError, Recovery};
use lograft_server::server::name_entries;
use lograft_storage::{Directory, DirectoryError};

use super::args::check_symlinks;
use super::command_line::RecoverArgs;
use super::confirm::confirm;
use super::exit::{Code, Failure};
use super::output::{self, quoted};
use super::snapshots::bar;
use super::subcommands::run_to_completion;

impl From<RecoverError> for Failure {
    fn from(error: RecoverError) -> Self {
        let code = match error {
            RecoverError::Directory(
                DirectoryError::NoMeta { .. }
                | DirectoryError::NotEmpty { .. }
                | DirectoryError::NotADirectory { .. },
            )
            | RecoverError::OtherCluster(..)
            | RecoverError::NeverStarted(_) => Code::InvalidInput,
            RecoverError::Directory(_)
            | RecoverError::Unreadable(_)
            | RecoverError::Disagreement(..)
            | RecoverError::NoState(_)
            | RecoverError::UnknownLog { .. }
            | RecoverError::Write(_)
            | RecoverError::Replace { .. } => Code::Error,
        };
        Self::new(code, format!("nothing was recovered: {error}"))
    }
}

pub(super) fn run(args: &RecoverArgs) -> Result<(), Failure> {
    args.dirs.iter().chain(&args.data_dir).try_for_each(|dir| check_symlinks(dir))?;
    args.data_dir.as_deref().map(Directory::check_for_restore).transpose().map_err(RecoverError::from)?;
    let recovery = Recovery::plan(&args.dirs)?;
    let target = shown(args.data_dir.as_deref().unwrap_or(recovery.source()));
    output::print(&describe(&recovery))?;
    if !args.yes {
        run_to_completion(confirm(&format!("Create a new one-member cluster in {target}?")))?;
    }
    let bar = bar("recover");
    let originals = recovery.write(args.data_dir.as_deref(), |done, total| {
        bar.set_length(total);
        bar.set_position(done);
    });
    bar.finish_and_clear();
    let (name, cluster, originals) = (&recovery.meta.name, recovery.meta.cluster_id, shown(&originals?));
    output::print(&format!(
        "{name} is now the only member of the new cluster {cluster}. The original files are in {originals}.\n\
         Start it with `lograft serve --name {name} --data-dir {target}` and its other usual flags.\n\
         Then add members with `lograft member add`, each with an empty data directory.\n"
    ))
}

/// Drops the other members, if there are any, for etcd's `--force-new-cluster`. No one is there to confirm a known loss.
pub(super) fn force_new_cluster(dir: &Path) -> Result<(), Failure> {
    if !Directory::is_initialized(dir) {
        return Ok(());
    }
    let recovery = Recovery::plan(&[dir.to_owned()]);
    if matches!(recovery, Err(RecoverError::NeverStarted(_))) {
        return Ok(());
    }
    let recovery = recovery?;
    let report = describe(&recovery).trim_end().replace('\n', " ");
    if !recovery.lost.is_empty() || !recovery.doubts.is_empty() || recovery.has_diverged {
        return Err(Failure::new(
            Code::Error,
            format!("{report} To accept that, run `lograft recover {}`", shown(dir)),
        ));
    }
    if !recovery.absent.is_empty() {
        let originals = shown(&recovery.write(None, |_, _| {})?);
        tracing::warn!(
            report,
            originals,
            "this node is now the only member; remove --force-new-cluster before you add others"
        );
    }
    Ok(())
}

/// Says what the new cluster would hold, and what it might lack.
fn describe(recovery: &Recovery) -> String {
    let Recovery { meta, store, last, unconfirmed, lost, doubts, absent, has_diverged, .. } = recovery;
    let (dir, revision) = (shown(recovery.source()), store.revision());
    let time = if store.time_ms() == 0 {
        String::new()
    } else {
        format!(", written {}", date(store.time_ms() / 1000))
    };
    let mut lines = vec![format!(
        "{dir}: member {}, index {}, keys {}, last revision {revision}{time}",
        meta.name,
        last.index,
        store.len()
    )];
    if !lost.is_empty() {
        let entries = name_entries(std::slice::from_ref(lost));
        lines.push(format!("The writes after revision {revision} are lost: {entries} cannot be applied, because the first is corrupt."));
    }
    for (dir, doubt) in doubts {
        lines.push(format!("Writes that only {} had may be missing: {doubt}.", shown(dir)));
    }
    if !absent.is_empty() {
        lines.push(format!(
            "Writes after revision {revision} may be missing: they may have reached only {}.",
            absent.join(", ")
        ));
    } else if lost.is_empty() && doubts.is_empty() {
        lines.push(
            "No acknowledged write is missing, if these are the members' latest directories.".to_owned(),
        );
    }
    if !unconfirmed.is_empty() {
        let entries = name_entries(std::slice::from_ref(unconfirmed));
        lines.push(format!("The state includes {entries}, which may never have been acknowledged."));
    }
    if *has_diverged {
        lines
            .push("This member's state has differed from the majority's, so values may be wrong. Consider leaving it out.".to_owned());
    }
    if let Some(warning) = super::upgrade::new_cluster_warning(store.feature_level()) {
        lines.push(format!("Note that {warning}."));
    }
    lines.join("\n") + "\n"
}

fn shown(path: &Path) -> String {
    quoted(&path.display().to_string())
}
