//! `lograft import`: validates a file, compares it with one revision of the store, and writes the difference.
//!
//! An import keeps no state of its own. After an interruption, the next run finds a smaller difference.

mod apply;
pub mod copy;
pub(crate) mod env;
mod exclude;
mod file;
mod format;
mod json;
mod mistakes;
pub(crate) mod nested;
mod parents;
mod plan;
mod properties;
mod render;
mod toml;
mod yaml;

use std::ffi::{OsStr, OsString};
use std::io::IsTerminal;
use std::num::NonZeroUsize;
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;
use std::pin::pin;

use clap::Args;
use lograft_client::{Client, v1};

use super::lifetime::Omission;
use super::undo::revert_command;
use crate::cli::args::{ClientArgs, Format};
use crate::cli::exit::{Code, Failure, print_first, print_stderr};
use crate::cli::render::undo::count_keys;
use crate::cli::subcommands::{CtrlC, client, run_to_completion};
use crate::cli::terminal::confirm::{confirm, warn_irreversible};
use crate::cli::terminal::output;
use crate::cli::terminal::output::quoted_bytes;
use apply::{Applied, apply, check_longest_ttl};
pub use exclude::Exclusions;
use file::{Contents, Invalid};
pub use format::ImportFormat;
use plan::{Action, Change, Plan, count};

/// A transaction can compare two prefixes of this size, on any version of the cluster.
const MAX_GUARDED_KEYS: usize = lograft_kv::MAX_TOUCHED_KEYS / 4;

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  lograft import app.jsonl --dry-run               print what would change
  lograft import app.json --prefix app/ --prune    also delete the keys of app/ that the file lacks
  lograft import app.yaml --prefix app/            db: {port: 5432} becomes app/db/port
  lograft import db.properties --prefix app/       db.url=x becomes app/db.url
  lograft import .env --prefix app/                PORT=8080 becomes app/PORT
  lograft import monday.db --prefix app/           recover one prefix from a backup
  consul kv export | lograft import -              migrate from Consul

The whole file is validated before the first write. A key that another client changes during the import is
left alone, and the exit code is then 8. Up to 96 changes and 1 MiB are written atomically. A larger import
takes several transactions; if it is interrupted, run it again.

A key gets the deadline that it has in the file, or else becomes permanent. Keys that have expired, and those of
granted leases in a backup or in etcd, are left out and named. The import fails rather than overwrite a key of a
granted lease, such as a lock. --prune keeps all keys with a lease or a TTL.")]
pub struct ImportArgs {
    /// File to import ("-" for stdin), or the URL of a continuous backup
    pub file: PathBuf,
    #[command(flatten)]
    pub point: crate::cli::operate::continuous_backup::PointArgs,
    #[command(flatten)]
    pub keys: crate::cli::operate::backup_key::KeyFileArgs,
    #[command(flatten)]
    pub plaintext: crate::cli::operate::backup_key::PlaintextArgs,
    /// Import only keys with this prefix; for a nested, env or properties file, prepend it to each name
    #[arg(long)]
    pub prefix: Option<OsString>,
    /// File format [default: by the extension, or else by the contents]
    #[arg(long, value_enum)]
    pub format: Option<ImportFormat>,
    /// Of a YAML file with several documents, import this one; the first is 1
    #[arg(long, value_name = "NUMBER")]
    pub document: Option<NonZeroUsize>,
    /// In a nested file, store the items of a list as the keys NAME/0, NAME/1 and so on, as Traefik reads them
    #[arg(long)]
    pub indexed_lists: bool,
    /// The largest file, line of jsonl, or total of nested keys [default: 128MiB; 16MiB for TOML and properties]
    #[arg(long, value_name = "SIZE", value_parser = crate::cli::operate::auth::size)]
    pub max_file_bytes: Option<u64>,
    /// Delete the keys with the prefix that are not in the file
    #[arg(long, requires = "prefix")]
    pub prune: bool,
    #[command(flatten)]
    pub exclusions: Exclusions,
    /// Print the plan, and change nothing
    #[arg(long)]
    pub dry_run: bool,
    /// Do not ask for confirmation if --prune deletes more than half of the existing keys
    #[arg(short, long)]
    pub yes: bool,
    #[command(flatten)]
    pub client: ClientArgs,
}

/// Imports a file.
pub fn import(args: &ImportArgs) -> Result<(), Failure> {
    let prefix = args.prefix.as_deref().map(OsStr::as_bytes);
    if args.prune && prefix.is_none_or(<[u8]>::is_empty) {
        return Err(Failure::new(Code::BadArguments, "--prune needs a prefix that is not empty"));
    }
    let client = client(&args.client)?;
    let keys = args.plaintext.apply(args.keys.load()?);
    let mut contents = Contents::new(args);
    match args.point.replay(&args.file, &keys, &[])? {
        Some(state) => contents.add_store(&state.store),
        None => contents.read(args, &keys, prefix)?,
    }
    check_selection(&contents)?;
    contents.remove_excluded()?;
    let job = Job {
        operation: Operation::Import,
        source_guard: None,
        dry_run: args.dry_run,
        yes: args.yes,
        args: &args.client,
        client,
        contents,
    };
    let scope =
        if job.contents.prefix.is_empty() { job.contents.common_prefix() } else { &job.contents.prefix };
    run_to_completion(job.run(&[scope]))
}

/// Rejects a file that has nothing for the prefix, and warns about what is not imported.
fn check_selection(contents: &Contents) -> Result<(), Failure> {
    let prefix = quote_key(&contents.prefix);
    for (key, omission) in &contents.omitted {
        omission.report(key);
    }
    if contents.records.is_empty() && !contents.omitted.is_empty() {
        return Err(
            contents.failure(Invalid::new("every selected key had a lease, and would become permanent"))
        );
    }
    if contents.records.is_empty() && contents.prunes {
        return Err(contents.failure(Invalid::new(format!(
            "it has no key with the prefix {prefix}, so --prune would delete them all; for that, use `lograft del \
             --prefix`, and to prepend the prefix to JSON names, --format nested-json"
        ))));
    }
    if contents.records.is_empty() && contents.outside > 0 {
        return Err(contents.failure(Invalid::new(format!(
            "it has no key with the prefix {prefix}; --prefix selects keys, and is prepended only in nested \
             and env files: for nested JSON, add --format nested-json"
        ))));
    }
    print_first(&contents.nulls);
    if contents.outside > 0 {
        print_stderr(&format!("ignoring {} outside {prefix}", count_keys(contents.outside)));
    }
    if contents.flagged > 0 {
        print_stderr(&format!("ignoring the Consul flags of {}", count_keys(contents.flagged)));
    }
    Ok(())
}

/// Refuses a plan that would take keys from the holders of granted leases.
fn check_held(plan: &Plan) -> Result<(), Failure> {
    if plan.held.is_empty() {
        return Ok(());
    }
    let held = plan.held.iter().map(|key| format!("{} belongs to a granted lease", quote_key(key)));
    print_first(&held.collect::<Vec<_>>());
    Err(Failure::invalid(format!(
        "nothing was changed: not overwriting {} with a granted lease, as a lock has; leave such keys out with \
         --exclude, or replace them with `lograft set`",
        count_keys(plan.held.len())
    )))
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Operation {
    Import,
    Copy,
    Move,
}

/// Makes the store match `contents`.
struct Job<'a> {
    operation: Operation,
    contents: Contents,
    /// Holds until someone writes to the source of a copy or move; `None` if that has leased keys.
    source_guard: Option<v1::Compare>,
    dry_run: bool,
    yes: bool,
    args: &'a ClientArgs,
    client: Client,
}

impl Job<'_> {
    const fn name(&self) -> &'static str {
        match self.operation {
            Operation::Import => "import",
            Operation::Copy => "copy",
            Operation::Move => "move",
        }
    }

    /// `scopes` are the prefixes that contain all changes, in the order in which to undo them.
    async fn run(&self, scopes: &[&[u8]]) -> Result<(), Failure> {
        let mut ctrl_c = CtrlC::listen()?;
        let plan = ctrl_c.interruptible(self.confirmed_plan(), "interrupted: nothing was changed").await?;
        if self.dry_run {
            return Ok(());
        }
        let check = check_longest_ttl(&self.client, &plan.changes);
        ctrl_c.interruptible(check, "interrupted: nothing was changed").await?;
        let interrupt = pin!(async {
            ctrl_c.pressed().await;
            Failure::new(Code::Interrupted, "interrupted")
        });
        self.report(
            &plan,
            apply(&self.client, &plan, self.operation == Operation::Import, interrupt).await,
            scopes,
        )
    }

    /// Makes the plan. Asks for confirmation if it removes most keys, as a wrong source would. On a terminal, a copy or
    /// move asks before it replaces any key.
    async fn confirmed_plan(&self) -> Result<Plan, Failure> {
        let contents = &self.contents;
        let format = self.args.write_out;
        let is_import = self.operation == Operation::Import;
        let mut plan = Plan::new(&self.client, contents).await?;
        check_held(&plan)?;
        for key in &plan.expired {
            Omission::Ended.report(key);
        }
        plan.is_indivisible = self.operation == Operation::Move && contents.prunes;
        if plan.is_indivisible && apply::batches(&plan.changes).len() > 1 {
            // After an interruption, a second run would delete the keys that the first has moved.
            let why = "a move with --delete must fit one transaction: use `cp --delete`, then `del --prefix`";
            return Err(Failure::invalid(why));
        }
        mistakes::check_prefix(contents, &plan)?;
        mistakes::check_exclusions(contents, &plan, self.yes || self.dry_run)?;
        let excluded = contents.excluded.len() + plan.kept_excluded.len();
        if let Some(guard) = &self.source_guard
            && contents.records.len() + excluded <= MAX_GUARDED_KEYS
        {
            plan.guards.push(guard.clone());
            // A guard covers a whole prefix, so a lock or a session in it would fail the transaction.
            if contents.prunes && !plan.has_leases {
                plan.guards.push(plan::not_written_after(&contents.prefix, true, plan.revision));
            }
        }
        let change = v1::HistoryStatusRequest {
            prefix_bytes: contents.common_prefix().to_vec().into(),
            replaced_keys: plan.replaced.keys,
            replaced_bytes: plan.replaced.bytes,
            ..Default::default()
        };
        if change.replaced_keys > 0 && self.client.raw().is_irreversible(change).await? {
            plan.irreversible = true;
            warn_irreversible(self.name());
        }
        let flag = if is_import { "--prune" } else { "--delete" };
        let kept = plan
            .kept_leased
            .iter()
            .map(|key| format!("{flag} keeps {}: it has a lease or a TTL", quote_key(key)));
        print_first(&kept.collect::<Vec<_>>());
        if plan.ttl_writes > 0 {
            let keys = count_keys(plan.ttl_writes);
            print_stderr(&format!(
                "warning: an undo cannot revert this {} for {keys} with a TTL",
                self.name()
            ));
        }
        if contents.is_nested {
            parents::warn(&self.client, contents, &plan).await;
        }
        let shows_plan = self.dry_run || !is_import && format != Format::Json;
        if shows_plan {
            output::print_stored(format, render::plan(format, &plan, self.name(), self.dry_run).as_bytes())?;
        }
        if self.dry_run || self.yes {
            return Ok(plan);
        }
        let removed = plan.changes.iter().filter(|change| change.action == Action::Remove).count();
        let existing = removed + count(&plan.changes, Action::Change) + plan.unchanged;
        if removed > existing / 2 {
            let existing = count_keys(existing);
            let prefix = quote_key(&contents.prefix);
            print_stderr(&format!(
                "{flag} would delete {removed} of {existing} in {prefix}; --dry-run lists them"
            ));
            confirm("Continue anyway?").await?;
        } else if !is_import && plan.replaced.keys > 0 && std::io::stdin().is_terminal() {
            confirm("Make these changes?").await?;
        }
        Ok(plan)
    }

    /// Prints the outcome, and fails unless all changes were written.
    fn report(&self, plan: &Plan, applied: Applied, scopes: &[&[u8]]) -> Result<(), Failure> {
        let undo: Option<Vec<_>> =
            scopes.iter().map(|scope| revert_command(b"", scope, self.args, &applied.revisions)).collect();
        let reverts_some = plan.changes.iter().flat_map(Change::writes).count() > plan.ttl_writes;
        let can_undo = reverts_some && !applied.is_uncertain && !plan.irreversible;
        let undo = undo.filter(|_| can_undo).map(|commands| commands.join("\n"));
        for change in &applied.expired {
            Omission::Ended.report(&change.key);
        }
        let format = self.args.write_out;
        let name = self.name();
        output::print_stored(format, render::outcome(format, plan, &applied, undo.as_deref()).as_bytes())?;
        if let Some(failure) = applied.failure {
            let counts = if applied.is_uncertain { "the counts may be too low; " } else { "" };
            return Err(Failure::new(
                failure.code,
                format!("{failure}; {counts}to continue, run the {name} again"),
            ));
        }
        if applied.conflicts.is_empty() {
            return Ok(());
        }
        let keys = count_keys(applied.conflicts.len());
        let message =
            format!("skipped {keys} that changed during the import; to overwrite, run the import again");
        Err(Failure::new(Code::ConditionFailed, message))
    }
}

/// Quotes a key for a message, and shortens a long one.
pub(crate) fn quote_key(key: &[u8]) -> String {
    const MAX_BYTES: usize = 200;
    if key.len() <= MAX_BYTES { quoted_bytes(key) } else { quoted_bytes(&key[..MAX_BYTES]) + "…" }
}
