//! `lograft import`: its flags, and the dialog around the planner of [`lograft_import`].

pub mod copy;
mod files;
mod render;

use std::ffi::OsString;
use std::io::IsTerminal;
use std::num::NonZeroUsize;
use std::os::unix::ffi::OsStringExt;
use std::path::PathBuf;
use std::sync::Arc;

use clap::Args;
use clap::builder::{PossibleValue, PossibleValuesParser, TypedValueParser};
use lograft_client::{Client, Error, Reason, v1};
use lograft_document::Schema;
use lograft_import::lifetime::Omission;
use lograft_import::schemas::has_key;
use lograft_import::{
    Applied, Import, ImportOptions, Job, Mode, Notice, Notices, Operation, Plan, count_keys, shared_prefix,
};

use super::schema;
use super::secrets::{Reveal, Sides};
use super::undo::revert_command;
use crate::cli::args::{ClientArgs, Format, MessageArg};
use crate::cli::exit::{Code, Failure, print_stderr};
use crate::cli::read_write::keys::not_empty;
use crate::cli::subcommands::{CtrlC, client, run_to_completion};
use crate::cli::terminal::confirm::{confirm, warn_irreversible};
use crate::cli::terminal::output;

const UNCHANGED: &str = "interrupted: nothing was changed";

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  lograft import app.jsonl --dry-run --diff        print what would change, with the values
  lograft import app.jsonl --dry-run --exit-code   exit with 9 if anything would change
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
    #[arg(long, value_parser = format())]
    pub format: Option<lograft_import::Format>,
    /// Of a YAML or properties file with several documents, import these, as in 1,3; the first is 1, and later ones win
    #[arg(long, value_name = "NUMBERS", value_delimiter = ',')]
    pub document: Vec<NonZeroUsize>,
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
    #[command(flatten)]
    pub secrets: Reveal,
    /// With --dry-run, exit with 9 if a key, a type or a schema would change
    #[arg(long, requires = "dry_run")]
    pub exit_code: bool,
}

/// The keys that `import`, `cp`, `mv` and `diff` leave out.
#[derive(Clone, Debug, Default, Args)]
pub struct Exclusions {
    /// Leave out this key or folder on both sides, named with or without the prefix; may be repeated
    #[arg(long, value_name = "NAME", value_parser = not_empty())]
    exclude: Vec<OsString>,
}

impl Exclusions {
    pub fn names(&self) -> lograft_import::Exclusions {
        lograft_import::Exclusions(self.exclude.iter().cloned().map(OsString::into_vec).collect())
    }
}

fn format() -> impl TypedValueParser<Value = lograft_import::Format> {
    let formats = lograft_import::Format::ALL.iter();
    PossibleValuesParser::new(
        formats.map(|format| PossibleValue::new(format.name()).help(format.description())),
    )
    .try_map(|name| name.parse())
}

/// Imports files.
pub fn import(args: &ImportArgs) -> Result<(), Failure> {
    if args.files.iter().chain(&args.schema).filter(|file| file.as_os_str() == "-").count() > 1 {
        return Err(Failure::new(Code::BadArguments, "only one file can be read from stdin"));
    }
    let options = ImportOptions {
        prefix: args.prefix.clone().map(OsString::into_vec),
        format: args.format,
        documents: args.document.clone(),
        indexed_lists: args.indexed_lists,
        max_file_bytes: args.max_file_bytes.map(|bytes| bytes.try_into().unwrap_or(usize::MAX)),
        allow_empty: args.allow_empty,
        prune: args.prune,
        exclude: args.exclusions.names(),
        schema: args.schema.as_deref().map(schema::read).transpose()?,
        overrides: args.overrides.clone(),
    };
    let mut import =
        Import::new(options, args.files.len()).map_err(|why| Failure::new(Code::BadArguments, why))?;
    let client = client(&args.client)?.with_message(&args.why.message);
    let keys = args.plaintext.apply(args.keys.load()?);
    let mut notices = Notices::default();
    for file in &args.files {
        after_notices(files::add(&mut import, args, file, &keys, &mut notices), &mut notices)?;
    }

    run_to_completion(async {
        let mut ctrl_c = CtrlC::listen()?;
        let cluster =
            ctrl_c.interruptible(async { Ok(import.consult(client.raw()).await?) }, UNCHANGED).await?;
        let backup_schemas = import.backup_schemas().cloned().collect();
        let job =
            after_notices(import.merge(&cluster, &mut notices), &mut notices).map_err(Failure::invalid)?;
        let dialog = Dialog {
            preview: args.preview,
            yes: args.yes,
            args: &args.client,
            client,
            copied: None,
            backup_schemas,
        };
        dialog.run(&job, &mut ctrl_c).await
    })
}

/// Prints the notices of a step, and returns its result.
fn after_notices<T>(result: T, notices: &mut Notices) -> T {
    for Notice { is_warning, message } in notices.take() {
        print_stderr(&if is_warning { format!("warning: {message}") } else { message });
    }
    result
}

/// Shows the plan of a job, asks for confirmation, and reports the outcome.
struct Dialog<'a> {
    preview: Preview,
    yes: bool,
    args: &'a ClientArgs,
    client: Client,
    /// The source and the target of a copy or move.
    copied: Option<copy::Pair<'a>>,
    /// The schemas of imported backups, whose secrets are masked too.
    backup_schemas: Vec<v1::Schema>,
}

impl Dialog<'_> {
    async fn run(&self, job: &Job, ctrl_c: &mut CtrlC) -> Result<(), Failure> {
        let plan = ctrl_c.interruptible(self.confirmed_plan(job), UNCHANGED).await?;
        if self.preview.exit_code && plan.has_changes() {
            return Err(Failure::new(
                Code::Differs,
                format!("the {} would make changes", plan.operation.name()),
            ));
        }
        if self.preview.dry_run {
            return Ok(());
        }
        let store = self.client.raw();
        let prepare = async {
            plan.check_longest_ttl(store).await?;
            Ok(self.common_scope(&plan).await)
        };
        let common = ctrl_c.interruptible(prepare, UNCHANGED).await?;

        let bar =
            output::progress_bar("write", plan.changes.len() as u64, "{prefix} [{bar:40}] {pos}/{len} keys");
        let mut notices = Notices::default();
        let applied =
            plan.apply(store, ctrl_c.pressed(), &|done| bar.set_position(done as u64), &mut notices).await;
        bar.finish_and_clear();
        let applied = after_notices(applied, &mut notices);

        let common = common.filter(|_| applied.revisions.len() == 1);
        self.report(&plan, applied, if common.is_some() { common.as_slice() } else { &plan.undo_scopes })
    }

    /// Returns a prefix of both sides of a move. One undo of that is atomic, but needs the permission for it.
    async fn common_scope(&self, plan: &Plan) -> Option<Vec<u8>> {
        let [source, target] = &plan.undo_scopes[..] else { return None };
        let shared = shared_prefix(source, target);
        self.client.count(shared).await.is_ok().then(|| shared.to_vec())
    }

    /// Makes the plan. Asks for confirmation if it removes most keys, as a wrong source would. On a terminal, a copy or
    /// move asks before it replaces any key.
    async fn confirmed_plan(&self, job: &Job) -> Result<Plan, Failure> {
        let Preview { dry_run, diff, .. } = self.preview;
        let format = self.args.write_out;
        let store = self.client.raw();
        let mode = Mode { dry_run, diff, yes: self.yes, ..Mode::default() };
        let mut notices = Notices::default();
        let mut plan = after_notices(job.plan(store, &mode, &mut notices).await, &mut notices)?;
        if plan.irreversible {
            warn_irreversible(plan.operation.name());
        }

        // The plan is printed even if it does not fit a schema, because it shows why.
        let rehearsal = if dry_run { plan.rehearse(store).await } else { Ok(()) };
        let is_import = plan.operation == Operation::Import;
        if dry_run || !is_import && format != Format::Json {
            let diffs = self.masked_diffs(&plan).await?;
            output::print_stored(
                format,
                render::plan(format, &plan, diffs.as_ref(), self.preview).as_bytes(),
            )?;
        }
        rehearsal?;
        if is_import && !dry_run && plan.transactions() > 1 {
            print_stderr(&format!("the import is not atomic: it takes {} transactions", plan.transactions()));
        }

        if dry_run || self.yes {
            return Ok(plan);
        }
        if let Some(removal) = &plan.mass_removal {
            print_stderr(removal);
            confirm("Continue anyway?").await?;
        } else if !is_import && plan.replaced_keys > 0 && std::io::stdin().is_terminal() {
            confirm("Make these changes?").await?;
        }
        Ok(plan)
    }

    /// Returns the old and new values, if the plan is to show them.
    async fn masked_diffs(&self, plan: &Plan) -> Result<Option<render::Diffs>, Failure> {
        let Some(mut diffs) = render::diffs(plan) else { return Ok(None) };
        let of_backups =
            self.backup_schemas.iter().filter(|schema| diffs.keys().any(|key| has_key(schema, key)));
        let mut other_schemas = Vec::new();
        for schema in plan.schemas.iter().map(|change| &change.schema).chain(of_backups) {
            // The values must not be printed if it is unknown which of them the schema is meant to mark.
            let parsed = Schema::new(&schema.prefix, &schema.overrides, &schema.json);
            other_schemas.push(Arc::new(
                parsed.map_err(|why| Failure::invalid(format!("the schema is invalid: {why}")))?,
            ));
        }
        let sides = diffs.iter_mut().map(|(key, versions)| Sides {
            keys: self.copied.map_or_else(|| vec![key.clone()], |pair| pair.with_counterparts(key)),
            revision: 0,
            versions: versions.each_mut().map(Option::as_mut),
        });
        self.preview.secrets.mask(self.client.raw(), sides.collect(), &other_schemas).await?;
        Ok(Some(diffs))
    }

    /// Prints the outcome, and fails unless all changes were written.
    fn report(&self, plan: &Plan, applied: Applied<Error>, scopes: &[Vec<u8>]) -> Result<(), Failure> {
        let undo: Option<Vec<_>> =
            scopes.iter().map(|scope| revert_command(b"", scope, self.args, &applied.revisions)).collect();
        let undo =
            undo.filter(|_| plan.can_undo() && !applied.is_uncertain).map(|commands| commands.join("\n"));
        for change in &applied.expired {
            print_stderr(&Omission::Ended.notice(&change.key));
        }
        let format = self.args.write_out;
        let is_refused = applied.written.is_empty() && applied.failure.as_ref().is_some_and(is_refusal);
        if format == Format::Json || !is_refused {
            output::print_stored(
                format,
                render::outcome(format, plan, &applied, undo.as_deref()).as_bytes(),
            )?;
        }
        if undo.is_some() && !plan.schemas.is_empty() && !plan.reverts_schemas {
            print_stderr("an undo keeps the new schema until the cluster's upgrade to 0.8 is finalized");
        }

        let interrupt = applied.is_interrupted.then(|| Failure::new(Code::Interrupted, "interrupted"));
        if let Some(failure) = interrupt.or(applied.failure.map(Failure::from)) {
            if is_refused {
                return Err(failure);
            }
            let counts = if applied.is_uncertain { "the counts may be too low; " } else { "" };
            let name = plan.operation.name();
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

/// Whether running the command again would fail in the same way.
fn is_refusal(error: &Error) -> bool {
    matches!(error, Error::Invalid(_) | Error::Denied(_) | Error::Rejected(_))
        || error.reason() == Some(Reason::UpgradeRequired)
}

#[cfg(test)]
mod tests;
