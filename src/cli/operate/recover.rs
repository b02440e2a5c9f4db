//! `lograft recover`.

use std::path::{Path, PathBuf};

use lograft_node::space::budget::Budget;
use lograft_server::data_dir::recover::{RecoverError, Recovery};
use lograft_storage::{Directory, DirectoryError};

use super::backup::progress;
use crate::cli::args::check_symlinks;
use crate::cli::command_line::RecoverArgs;
use crate::cli::exit::{Code, Failure, print_stderr};
use crate::cli::subcommands::run_to_completion;
use crate::cli::terminal::confirm::confirm;
use crate::cli::terminal::output;
use crate::cli::terminal::output::quoted;

impl From<RecoverError> for Failure {
    fn from(error: RecoverError) -> Self {
        let code = match error {
            RecoverError::Directory(
                DirectoryError::NoMeta { .. }
                | DirectoryError::NotEmpty { .. }
                | DirectoryError::NotADirectory { .. },
            )
            | RecoverError::OtherCluster(..)
            | RecoverError::OtherHistory(..)
            | RecoverError::NeverStarted(_) => Code::InvalidInput,
            RecoverError::Directory(_)
            | RecoverError::Unreadable(_)
            | RecoverError::Disagreement(..)
            | RecoverError::NoState(_)
            | RecoverError::UnknownLog { .. }
            | RecoverError::Unconfirmed { .. }
            | RecoverError::Write(_)
            | RecoverError::Replace { .. } => Code::Error,
        };
        Self::new(code, format!("nothing was recovered: {error}"))
    }
}

pub(crate) fn run(args: &RecoverArgs) -> Result<(), Failure> {
    args.dirs.iter().chain(&args.data_dir).try_for_each(|dir| check_symlinks(dir))?;
    args.data_dir.as_deref().map(Directory::check_for_restore).transpose().map_err(RecoverError::from)?;
    let recovery = plan(&args.dirs, crate::cli::run::serve::adopt_budget(&[])?)?;
    let target = shown(args.data_dir.as_deref().unwrap_or(recovery.source()));
    output::print(&recovery.describe())?;
    if !args.yes {
        run_to_completion(confirm(&format!("Create a new one-member cluster in {target}?")))?;
    }
    let originals = recovery.write(args.data_dir.as_deref(), progress("recover"));
    let name = &recovery.meta.name;
    let cluster = recovery.meta.cluster_id;
    let originals = shown(&originals?);
    output::print(&format!(
        "{name} is now the only member of the new cluster {cluster}. The original files are in {originals}.\n\
         Start it with `lograft serve --name {name} --data-dir {target}` and its other usual flags, or with its usual `etcd` command.\n\
         Then add members with `lograft member add`, each with an empty data directory.\n"
    ))
}

/// Plans a recovery. If the directories cannot be combined, prints what each one holds.
pub(crate) fn plan(dirs: &[PathBuf], budget: Budget) -> Result<Recovery, RecoverError> {
    let planned = Recovery::plan(dirs, budget);
    if let Err(RecoverError::OtherCluster(lines) | RecoverError::OtherHistory(_, _, lines)) = &planned {
        for line in lines {
            print_stderr(line);
        }
    }
    planned
}

fn shown(path: &Path) -> String {
    quoted(&path.display().to_string())
}
