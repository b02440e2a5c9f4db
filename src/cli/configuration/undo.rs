//! `lograft undo`: plans with a dry run, asks for confirmation, and then reverts exactly the revisions of that plan.

use std::io::Write;

use clap::{ArgGroup, Args};

use super::history::{Period, Selection, prefix_flag, suggest_oldest_revision};
use crate::cli::args::{ClientArgs, Format, MessageArg, parse_revision};
use crate::cli::exit::{Code, Failure, print_stderr};
use crate::cli::render::undo as render;
use crate::cli::render::undo::is_write;
use crate::cli::subcommands::{raw_client, run};
use crate::cli::terminal::confirm::{confirm, warn_irreversible};
use crate::cli::terminal::output;
use crate::cli::terminal::output::quoted_bytes;
use lograft_client::v1::undo_key::Action;
use lograft_client::{RawClient, v1};

/// How many keys of a plan are shown before asking for confirmation.
const PREVIEW_KEYS: usize = 20;

/// A suggested command lists at most this many revisions, if it can name a period instead.
const MAX_LISTED_REVISIONS: usize = 20;

#[derive(Debug, Args)]
#[command(group = ArgGroup::new("start").args(["since", "from", "revision"]))]
#[command(after_help = "\
Examples:
  lograft undo app/limit                    revert the last change of this key
  lograft undo --prefix app/ --since 10m    revert the last ten minutes
  lograft undo --revision 812               revert exactly this change
  lograft undo app/limit --from 790 -y      restore its state at revision 790
  lograft undo --revision 812 --dry-run     only print the plan

An undo shows its plan and asks for confirmation. It writes new revisions, so
it can itself be undone. A key that changed after the period is left alone,
and the exit code is then 1. So is a key with a TTL that was deleted or
overwritten, because the history does not have its deadline. An undo never
deletes a key with a TTL or a lease, and reverts the key of a granted lease
only by its name. If history lacks a value that is needed, nothing is changed.
A large undo takes several transactions; if it is interrupted, it prints the
command that continues it. Schemas are reverted with their keys if their whole
prefix is selected.")]
pub struct UndoArgs {
    #[command(flatten)]
    pub selection: Selection,
    #[command(flatten)]
    pub period: Period,
    /// Revert exactly the changes of this revision; a key or prefix is then optional
    #[arg(long, value_name = "REVISION", value_parser = parse_revision, conflicts_with = "to")]
    pub revision: Option<u64>,
    /// Print the whole plan, and change nothing
    #[arg(long)]
    pub dry_run: bool,
    /// Do not ask for confirmation; required if stdin is not a terminal
    #[arg(short, long)]
    pub yes: bool,
    #[command(flatten)]
    pub why: MessageArg,
    #[command(flatten)]
    pub client: ClientArgs,
}

impl UndoArgs {
    /// Whether the flags say which changes to revert. Otherwise it is the last one of the key.
    const fn has_start(&self) -> bool {
        self.revision.is_some() || self.period.since.is_some() || self.period.from.is_some()
    }
}

/// The progress of a confirmed undo.
#[derive(Debug, Default)]
struct Progress {
    /// The responses so far, merged: the keys of all, the header of the last, and the other fields of the first.
    report: v1::UndoResponse,
    /// The store's revision before the first write.
    begun_revision: u64,
    /// The revisions that the reported transactions wrote.
    revisions: Vec<u64>,
    /// Whether the undo moved to another node, so that `revisions` may lack a transaction.
    was_resumed: bool,
}

/// Reverts the changes of a period.
pub fn undo(args: &UndoArgs) -> Result<(), Failure> {
    args.selection.check()?;
    if args.selection.is_all() && args.revision.is_none() {
        let why = "specify a key or --prefix: only --revision can revert changes of any key";
        return Err(Failure::new(Code::BadArguments, why));
    }
    if !args.has_start() && (args.selection.prefix.is_some() || args.period.to.is_some()) {
        let why = "with --prefix or --to, specify which changes to revert: --since, --from or --revision";
        return Err(Failure::new(Code::BadArguments, why));
    }
    let client = raw_client(&args.client)?.with_message(&args.why.message);
    let format = args.client.write_out;
    let print = |text: String| output::print_stored(format, text.as_bytes());
    let mut progress = None;
    let work = async {
        let plan = plan(&client, args).await?;
        if plan.keys.is_empty() {
            args.selection.suggest_prefix(&client).await;
        }
        if plan.irreversible {
            warn_irreversible("undo");
        }
        if args.dry_run {
            return print(render::plan(format, &plan, usize::MAX));
        }
        if !plan.keys.iter().any(is_write) {
            progress = Some(Progress { report: plan, ..Progress::default() });
            return Ok(());
        }
        match format {
            Format::Simple | Format::Table => print(render::plan(format, &plan, PREVIEW_KEYS))?,
            Format::Json if args.yes => {}
            // Stdout has only the JSON document.
            Format::Json => {
                drop(write!(std::io::stderr(), "{}", render::plan(Format::Simple, &plan, PREVIEW_KEYS)));
            }
        }
        if !args.yes {
            confirm("Undo these changes?").await?;
        }
        let report = v1::UndoResponse { keys: Vec::new(), ..plan };
        progress.insert(Progress { report, ..Progress::default() }).execute(&client, args).await
    };
    let result = run(work, "interrupted");
    let Some(progress) = progress else { return result };
    let report = &progress.report;
    if let Err(failure) = result {
        // A schema has refused the only transaction, so there is nothing to continue.
        if failure.code == Code::InvalidInput && report.atomic && report.keys.is_empty() {
            return Err(failure);
        }
        print(render::outcome(format, report, false, None))?;
        let period = match args.revision {
            Some(revision) => format!("--revision {revision}"),
            None => format!("--from {} --to {}", report.from_revision, report.to_revision),
        };
        let command = command(args, &format!("{period} --yes"));
        let message = format!("{failure}; the counts may be too low; to continue the undo, run: {command}");
        return Err(Failure::new(failure.code, message));
    }
    print(render::outcome(format, report, true, progress.reverse_command(args).as_deref()))?;
    check_skipped(args, report)
}

/// Fails if keys were skipped because they changed after the period or their deadline is lost, or if leases prevented
/// all that was asked for.
fn check_skipped(args: &UndoArgs, report: &v1::UndoResponse) -> Result<(), Failure> {
    let lost = report.keys.iter().filter(|key| key.deadline_lost).count();
    if !report.keys.is_empty() && report.keys.iter().all(|key| key.action() == Action::SkipLeaseExpired) {
        if !args.selection.key_bytes().is_empty() {
            return Err(Failure::error(
                "nothing was changed: the key's earlier TTL or lease has ended, or is another user's, or the key would be \
                 deleted but has one: for that, use `lograft del`",
            ));
        }
        if args.revision.is_some() && lost == 0 {
            return Err(Failure::error("nothing was changed: the keys have or had a lease or a TTL"));
        }
    }

    let mut problems = Vec::new();
    if lost > 0 {
        problems.push(format!(
            "could not restore {} with a TTL or a lease, because the history does not have deadlines; \
             `lograft get --revision {}` reads the earlier values",
            render::count_keys(lost),
            report.from_revision
        ));
    }
    problems.extend(describe_changed(args, report));
    if problems.is_empty() { Ok(()) } else { Err(Failure::error(problems.join("; "))) }
}

/// Describes the keys that were skipped because they changed after the period; `None` if there are none.
fn describe_changed(args: &UndoArgs, report: &v1::UndoResponse) -> Option<String> {
    let changed: Vec<_> = report.keys.iter().filter(|key| key.action() == Action::SkipChanged).collect();
    let keys = render::count_all(changed.iter().copied())?;
    let revision = report.to_revision;
    let mut message = format!("skipped {keys} that changed after revision {revision}");
    if !report.keys.iter().any(is_write) {
        let flags = format!("--from {}", report.from_revision);
        // Unlike --revision, --from needs a key or prefix.
        let command = match changed[..] {
            [only] if only.schema => command_for(b"", only.raw_key(), &args.client, &flags),
            [only] => command_for(only.raw_key(), b"", &args.client, &flags),
            _ if args.selection.is_all() => command_for(b"KEY", b"", &args.client, &flags),
            _ => command(args, &flags),
        };
        message += &format!("; to revert the later changes too, run: {command}");
    }
    Some(message)
}

/// The request for the selected keys, with `--revision` if it was given, but without a period.
fn request(args: &UndoArgs) -> v1::UndoRequest {
    v1::UndoRequest {
        key_bytes: args.selection.key_bytes(),
        prefix_bytes: args.selection.prefix_bytes(),
        revision: args.revision.unwrap_or(0),
        ..Default::default()
    }
}

/// Makes a dry run, and merges its responses.
async fn plan(client: &RawClient, args: &UndoArgs) -> Result<v1::UndoResponse, Failure> {
    let (since_ms, since_time_ms) = args.period.since_fields();
    let mut request = v1::UndoRequest {
        from_revision: args.period.from.unwrap_or(0),
        to_revision: args.period.to.unwrap_or(0),
        since_ms,
        since_time_ms,
        dry_run: true,
        ..request(args)
    };
    if !args.has_start() {
        request.revision = last_change(client, &args.selection).await?;
    }

    let is_one_revision = request.revision > 0;
    let explain = |error| if is_one_revision { Failure::from(error) } else { suggest_oldest_revision(error) };
    let mut dry_run = client.undo(request);
    let mut plan = dry_run.next().await.map_err(explain)?.unwrap_or_default();
    while let Some(response) = dry_run.next().await.map_err(explain)? {
        plan.keys.extend(response.keys);
    }
    Ok(plan)
}

/// Returns the revision of the last change of the selected key, which may be its deletion.
async fn last_change(client: &RawClient, selection: &Selection) -> Result<u64, Failure> {
    let key = selection.key_bytes();
    let mut request = v1::ChangesRequest { key_bytes: key.clone(), limit: 1, ..Default::default() };
    if let Some(change) = client.changes_page(&mut request).await?.changes.first() {
        return Ok(change.revision);
    }
    selection.suggest_prefix(client).await;
    Err(Failure::invalid(format!(
        "nothing was changed: the history has no change of {}; the key never existed, or its changes were compacted",
        quoted_bytes(&key)
    )))
}

impl Progress {
    /// Executes the plan whose revisions are in `self.report`.
    async fn execute(&mut self, client: &RawClient, args: &UndoArgs) -> Result<(), Failure> {
        let mut request = request(args);
        if args.revision.is_none() {
            request.from_revision = self.report.from_revision;
            request.to_revision = self.report.to_revision;
        }
        let mut undo = client.undo(request);
        let Some(first) = undo.next().await? else { return Ok(()) };
        self.begun_revision = first.header.map_or(0, |header| header.revision);
        self.report = first;
        let total = self.report.total_keys;
        let template = "{prefix} [{bar:40}] {pos}/{len} keys";
        let bar = (!self.report.atomic).then(|| output::progress_bar("undo", total, template));
        while let Some(response) = undo.next().await? {
            self.was_resumed |= response.keys.is_empty();
            if response.keys.iter().any(is_write) {
                self.revisions.extend(response.header.map(|header| header.revision));
            }
            self.report.header = response.header;
            self.report.keys.extend(response.keys);
            let done = self.report.keys.len() as u64;
            match &bar {
                Some(bar) if bar.is_hidden() => print_stderr(&format!("processed {done} of {total} keys")),
                Some(bar) => bar.set_position(done),
                None => {}
            }
        }
        // Dropping the bar clears it.
        drop(bar);
        if self.was_resumed {
            print_stderr(&format!(
                "the undo was resumed after a failure: the reported counts may be too low; to find its revisions, \
                 use `lograft history --from {}`",
                self.begun_revision
            ));
        }
        Ok(())
    }

    /// The shell command that reverts this undo. `None` if it wrote nothing, cannot be undone, or has unknown
    /// revisions.
    fn reverse_command(&self, args: &UndoArgs) -> Option<String> {
        if self.was_resumed || self.report.irreversible {
            return None;
        }
        let selection = &args.selection;
        revert_command(&selection.key_bytes(), &selection.prefix_bytes(), &args.client, &self.revisions)
    }
}

/// The shell command that reverts the ascending `revisions` for a key or a prefix, or for all keys if both are empty.
/// `None` if there are no revisions.
pub fn revert_command(key: &[u8], prefix: &[u8], client: &ClientArgs, revisions: &[u64]) -> Option<String> {
    let command = |flags: &str| command_for(key, prefix, client, flags);
    let is_contiguous = revisions.windows(2).all(|pair| pair[0] + 1 == pair[1]);
    match revisions {
        [] => None,
        [revision] => Some(command(&format!("--revision {revision}"))),
        // A period needs a key or prefix, and must not include the writes of other clients.
        [first, .., last] if is_contiguous && !(key.is_empty() && prefix.is_empty()) => {
            Some(command(&format!("--from {} --to {last}", first.saturating_sub(1))))
        }
        [first, .., last] if revisions.len() > MAX_LISTED_REVISIONS && !prefix.is_empty() => {
            let command = command(&format!("--from {} --to {last}", first.saturating_sub(1)));
            Some(format!("{command}  # check the plan: other clients also wrote in this period"))
        }
        // Newest first: each intermediate state has existed before, so it fits the same quotas.
        revisions => {
            let revisions: Vec<_> = revisions.iter().rev().map(u64::to_string).collect();
            Some(format!("for r in {}; do {}; done", revisions.join(" "), command("--revision $r")))
        }
    }
}

/// The `undo` command with these flags, for the same keys and the same cluster as `args`.
fn command(args: &UndoArgs, flags: &str) -> String {
    command_for(&args.selection.key_bytes(), &args.selection.prefix_bytes(), &args.client, flags)
}

/// The `undo` command with these flags for a key or a prefix; for all keys if both are empty.
fn command_for(key: &[u8], prefix: &[u8], client: &ClientArgs, flags: &str) -> String {
    let connection = client.connection_flags();
    match (key, prefix) {
        ([], []) => format!("lograft undo {flags}{connection}"),
        ([], _) => format!("lograft undo {} {flags}{connection}", prefix_flag(prefix)),
        ([b'-', ..], _) => format!("lograft undo {flags}{connection} -- {}", quoted_bytes(key)),
        _ => format!("lograft undo {} {flags}{connection}", quoted_bytes(key)),
    }
}

#[cfg(test)]
mod tests {
    use clap::ColorChoice;

    use super::*;
    use crate::cli::command_line::{CliCommand, ConfigurationCommand, parse};

    fn reverse(arguments: &[&str], revisions: &[u64], was_resumed: bool) -> Option<String> {
        let arguments = [&["lograft", "undo", "--endpoints=undo:1", "--revision=3"], arguments].concat();
        let CliCommand::Configuration(ConfigurationCommand::Undo(args)) =
            parse(arguments, ColorChoice::Never).unwrap().subcommand
        else {
            panic!("an undo")
        };
        let progress = Progress { revisions: revisions.to_vec(), was_resumed, ..Progress::default() };
        // The user's environment may add flags.
        let connection = args.client.connection_flags();
        assert!(connection.starts_with(" --endpoints undo:1"), "{connection}");
        progress.reverse_command(&args).map(|command| command.replace(&connection, " …"))
    }

    #[test]
    fn the_reverse_command_covers_every_transaction_and_no_other_revision() {
        let prefix = ["--prefix", "a b/"];
        assert_eq!(reverse(&prefix, &[], false), None);
        assert_eq!(reverse(&[], &[7], false).unwrap(), "lograft undo --revision 7 …");
        assert_eq!(reverse(&["--", "-k"], &[7], false).unwrap(), "lograft undo --revision 7 … -- -k");
        assert_eq!(
            reverse(&prefix, &[7, 8, 9], false).unwrap(),
            "lograft undo --prefix 'a b/' --from 6 --to 9 …"
        );
        assert_eq!(
            reverse(&prefix, &[7, 9], false).unwrap(),
            "for r in 9 7; do lograft undo --prefix 'a b/' --revision $r …; done"
        );
        assert_eq!(reverse(&["k\n"], &[9], false).unwrap(), r"lograft undo $'k\x0a' --revision 9 …");
        assert_eq!(
            reverse(&[], &[7, 8], false).unwrap(),
            "for r in 8 7; do lograft undo --revision $r …; done"
        );
        assert_eq!(reverse(&prefix, &[9], true), None);
    }

    #[test]
    fn a_lost_deadline_fails_an_undo_that_has_restored_the_other_keys() {
        let arguments = ["lograft", "undo", "--revision=3"];
        let CliCommand::Configuration(ConfigurationCommand::Undo(args)) =
            parse(arguments, ColorChoice::Never).unwrap().subcommand
        else {
            panic!("an undo")
        };
        let key = |action: Action| v1::UndoKey { action: action.into(), ..Default::default() };
        for deadline_lost in [false, true] {
            let skipped = v1::UndoKey { deadline_lost, ..key(Action::SkipLeaseExpired) };
            let report = v1::UndoResponse { keys: vec![key(Action::Restore), skipped], ..Default::default() };
            assert_eq!(check_skipped(&args, &report).is_err(), deadline_lost);
        }
    }
}
