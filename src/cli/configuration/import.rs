//! `lograft import`: validates a file, compares it with one revision of the store, and writes the difference.
//!
//! An import keeps no state of its own. After an interruption, the next run finds a smaller difference.

mod apply;
mod batches;
pub mod copy;
pub(crate) mod env;
mod exclude;
mod file;
mod format;
mod json;
mod merge;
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

use bytes::Bytes;
use clap::Args;
use lograft_client::{Client, v1};
use lograft_types::MAX_APPLIED_KEYS;

use super::lifetime::Omission;
use super::schema;
use super::undo::revert_command;
use crate::cli::args::{ClientArgs, Format, MessageArg};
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

const UNCHANGED: &str = "interrupted: nothing was changed";

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  lograft import app.jsonl --dry-run --diff        print what would change, with the values
  lograft import base.yaml prod.yaml --prefix app/ merge two files, of which the later wins
  lograft import app.json --prefix app/ --prune    also delete the keys of app/ that the file lacks
  lograft import app.yaml --prefix app/            db: {port: 5432} becomes app/db/port
  lograft import db.properties --prefix app/       db.url=x becomes app/db.url
  lograft import .env --prefix app/                PORT=8080 becomes app/PORT
  lograft import monday.db --prefix app/           recover one prefix from a backup
  consul kv export | lograft import -              migrate from Consul

All files are validated before the first write. Up to 10,000 changes and 2 MiB are written in one revision. If
another client changes one of those keys meanwhile, nothing is written, and the exit code is 8. A larger import
takes several transactions, and leaves only that key alone; if it is interrupted, run it again.

A key gets the deadline that it has in the file, or else becomes permanent. Keys that have expired, and those of
granted leases in a backup or in etcd, are left out and named. The import fails rather than overwrite a key of a
granted lease, such as a lock. --prune keeps all keys with a lease or a TTL.")]
pub struct ImportArgs {
    /// File to import ("-" for stdin), or the URL of a continuous backup; several are merged, and later ones win
    #[arg(required = true, value_name = "FILE")]
    pub files: Vec<PathBuf>,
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
    /// Accept a file that is empty, as the export of an empty prefix is
    #[arg(long)]
    pub allow_empty: bool,
    /// Delete the keys with the prefix that are not in the file
    #[arg(long, requires = "prefix")]
    pub prune: bool,
    #[command(flatten)]
    pub exclusions: Exclusions,
    /// Also set this JSON Schema for the prefix, in the same step
    #[arg(long, value_name = "FILE", requires = "prefix")]
    pub schema: Option<PathBuf>,
    /// The overrides of --schema, as for `lograft schema set` [default: as before]
    #[arg(long, value_name = "PREFIX", requires = "schema")]
    pub overrides: Option<String>,
    #[command(flatten)]
    pub preview: Preview,
    /// Do not ask for confirmation if --prune deletes more than half of the existing keys
    #[arg(short, long)]
    pub yes: bool,
    #[command(flatten)]
    pub why: MessageArg,
    #[command(flatten)]
    pub client: ClientArgs,
}

/// The flags that show a plan instead of applying it.
#[derive(Clone, Copy, Debug, Args)]
pub struct Preview {
    /// Print the plan, check it against the schemas, and change nothing
    #[arg(long)]
    pub dry_run: bool,
    /// With --dry-run, also print the old and new values
    #[arg(long, requires = "dry_run")]
    pub diff: bool,
}

/// Imports files.
pub fn import(args: &ImportArgs) -> Result<(), Failure> {
    let prefix = args.prefix.as_deref().map(OsStr::as_bytes);
    if args.prune && prefix.is_none_or(<[u8]>::is_empty) {
        return Err(Failure::new(Code::BadArguments, "--prune needs a prefix that is not empty"));
    }
    if args.files.iter().chain(&args.schema).filter(|file| file.as_os_str() == "-").count() > 1 {
        return Err(Failure::new(Code::BadArguments, "only one file can be read from stdin"));
    }
    let client = client(&args.client)?.with_message(&args.why.message);
    let keys = args.plaintext.apply(args.keys.load()?);
    let json = args.schema.as_deref().map(schema::read).transpose()?;

    let read = |file: &PathBuf| {
        let mut contents = Contents::new(args, file);
        match args.point.replay(file, &keys, &[])? {
            Some(state) => contents.add_store(&state.store),
            None => contents.read(file, args.format, &keys, prefix)?,
        }
        check_selection(&contents)?;
        Ok::<_, Failure>(contents)
    };
    let mut contents = read(&args.files[0])?;
    for file in &args.files[1..] {
        contents.merge(read(file)?);
    }
    if contents.records.is_empty() && contents.prunes {
        return Err(contents.failure(nothing_to_keep(&contents)));
    }
    contents.remove_excluded()?;

    let scope = if contents.prefix.is_empty() { contents.common_prefix() } else { &contents.prefix }.to_vec();
    run_to_completion(async {
        let mut ctrl_c = CtrlC::listen()?;
        let schema =
            ctrl_c.interruptible(consult_schemas(&client, args, json, &mut contents), UNCHANGED).await?;
        let job = Job {
            operation: Operation::Import,
            source_guard: None,
            schema,
            preview: args.preview,
            yes: args.yes,
            args: &args.client,
            client,
            contents,
        };
        job.run(&mut ctrl_c, &[&scope], None).await
    })
}

/// Removes the nulls that lie under a schema. Returns the schema with this `json`, unless the prefix has it already.
async fn consult_schemas(
    client: &Client,
    args: &ImportArgs,
    json: Option<String>,
    contents: &mut Contents,
) -> Result<Option<v1::Schema>, Failure> {
    if json.is_none() && contents.nulls.is_empty() {
        return Ok(None);
    }
    let stored = schema::applying_to(client, &contents.prefix).await?;
    let new = match (json, str::from_utf8(&contents.prefix)) {
        (None, _) => None,
        (Some(json), Ok(prefix)) => {
            Some(schema::replacement(&stored, prefix, json, args.overrides.as_deref()))
        }
        (Some(_), Err(_)) => return Err(Failure::invalid("the prefix of a schema must be UTF-8")),
    };

    let is_checked = |key: &Bytes| stored.iter().chain(&new).any(|schema| batches::has_key(schema, key));
    for (key, warning) in std::mem::take(&mut contents.nulls) {
        if is_checked(&key) {
            contents.records.remove(&key);
            contents.absent.push(key);
        } else {
            contents.nulls.insert(key, warning);
        }
    }
    let absent =
        contents.absent.iter().map(|key| format!("{}: under a schema, null means no key", quote_key(key)));
    print_first(&absent.collect::<Vec<_>>());
    print_first(&contents.nulls.values().cloned().collect::<Vec<_>>());
    Ok(new.filter(|new| !stored.contains(new)))
}

fn nothing_to_keep(contents: &Contents) -> Invalid {
    Invalid::new(format!(
        "it has no key with the prefix {}, so --prune would delete them all; for that, use `lograft del \
         --prefix`, and to prepend the prefix to JSON names, --format nested-json",
        quote_key(&contents.prefix)
    ))
}

/// Rejects a file that has keys, but none for the prefix, and warns about what is not imported.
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
    if contents.records.is_empty() && contents.outside > 0 && contents.prunes {
        return Err(contents.failure(nothing_to_keep(contents)));
    }
    if contents.records.is_empty() && contents.outside > 0 {
        return Err(contents.failure(Invalid::new(format!(
            "it has no key with the prefix {prefix}; --prefix selects keys, and is prepended only in nested \
             and env files: for nested JSON, add --format nested-json"
        ))));
    }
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

/// Refuses a plan after which permanent keys would expire.
fn check_new_deadlines(plan: &Plan) -> Result<(), Failure> {
    if plan.new_deadlines.is_empty() {
        return Ok(());
    }
    let keys = plan
        .new_deadlines
        .iter()
        .map(|key| format!("{} is permanent, but its source has a TTL", quote_key(key)));
    print_first(&keys.collect::<Vec<_>>());
    Err(Failure::invalid(format!(
        "nothing was changed: {} would begin to expire; add --permanent to write the new values without a TTL, or \
         --keep-ttls to let them expire",
        count_keys(plan.new_deadlines.len())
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
    /// The schema to set together with the keys.
    schema: Option<v1::Schema>,
    preview: Preview,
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

    /// `scopes` are the prefixes that contain all changes, in the order in which to undo them. If all changes take one
    /// revision, a `common` prefix of them lets one undo do that.
    async fn run(&self, ctrl_c: &mut CtrlC, scopes: &[&[u8]], common: Option<&[u8]>) -> Result<(), Failure> {
        let plan = ctrl_c.interruptible(self.confirmed_plan(), UNCHANGED).await?;
        if self.preview.dry_run {
            return Ok(());
        }
        ctrl_c.interruptible(check_longest_ttl(&self.client, &plan), UNCHANGED).await?;
        let interrupt = pin!(async {
            ctrl_c.pressed().await;
            Failure::new(Code::Interrupted, "interrupted")
        });
        let applied = apply(&self.client, &plan, self.operation == Operation::Import, interrupt).await;
        let common = common.filter(|_| applied.revisions.len() == 1);
        self.report(&plan, applied, if common.is_some() { common.as_slice() } else { scopes })
    }

    /// Makes the plan. Asks for confirmation if it removes most keys, as a wrong source would. On a terminal, a copy or
    /// move asks before it replaces any key.
    async fn confirmed_plan(&self) -> Result<Plan, Failure> {
        let contents = &self.contents;
        let format = self.args.write_out;
        let is_import = self.operation == Operation::Import;
        let mut plan = Plan::new(&self.client, contents, self.preview.diff).await?;
        check_held(&plan)?;
        if contents.protects_permanent_keys {
            check_new_deadlines(&plan)?;
        }
        let expiring = plan
            .new_deadlines
            .iter()
            .map(|key| format!("warning: {} is permanent, and will expire", quote_key(key)));
        print_first(&expiring.collect::<Vec<_>>());
        for key in &plan.expired {
            Omission::Ended.report(key);
        }
        let dry_run = self.preview.dry_run;
        plan.schema = self.schema.clone();
        batches::divide(&self.client, &mut plan).await?;
        let is_replacing_move = self.operation == Operation::Move && contents.prunes;
        plan.is_indivisible |= is_replacing_move;
        if is_replacing_move && plan.batches.len() > 1 {
            // After an interruption, a second run would delete the keys that the first has moved.
            let why = "a move with --delete must fit one transaction: use `cp --delete`, then `del --prefix`";
            return Err(Failure::invalid(why));
        }
        if plan.batches.iter().any(|batch| batch.iter().flat_map(Change::writes).count() > MAX_APPLIED_KEYS) {
            return Err(Failure::invalid(format!(
                "nothing was changed: a schema needs all its keys in one transaction, of up to {MAX_APPLIED_KEYS} \
                 writes; a move takes two for each key, so use `cp`, then `del --prefix`"
            )));
        }
        mistakes::check_prefix(contents, &plan)?;
        mistakes::check_exclusions(contents, &plan, self.yes || dry_run)?;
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
        // The plan is printed even if it does not fit a schema, because it shows why.
        let rehearsal = if dry_run { apply::rehearse(&self.client, &mut plan).await } else { Ok(()) };
        if dry_run || !is_import && format != Format::Json {
            output::print_stored(format, render::plan(format, &plan, self.name(), self.preview).as_bytes())?;
        }
        rehearsal?;
        if is_import && !dry_run && plan.batches.len() > 1 {
            print_stderr(&format!("the import is not atomic: it takes {} transactions", plan.batches.len()));
        }
        if dry_run || self.yes {
            return Ok(plan);
        }
        let removed = plan.changes.iter().filter(|change| change.action == Action::Remove).count();
        let existing = removed + count(&plan.changes, Action::Change) + plan.unchanged;
        if contents.prunes && removed > existing / 2 {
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
        if undo.is_some() && plan.schema.is_some() {
            print_stderr("an undo keeps the new schema, and fails if the old keys do not fit it");
        }
        if let Some(failure) = applied.failure {
            if applied.is_refused && applied.written.is_empty() {
                return Err(failure);
            }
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

#[cfg(test)]
mod tests;
