//! `lograft del`: deletes a key or a prefix. For a prefix, it asks first and then prints how to undo the deletion.

use std::ffi::{OsStr, OsString};
use std::io::IsTerminal;
use std::os::unix::ffi::OsStrExt;

use clap::Args;

use super::keys::{Columns, Target, bytes, print_list};
use crate::cli::args::{ClientArgs, Format, MessageArg};
use crate::cli::configuration::history::prefix_flag;
use crate::cli::configuration::undo::revert_command;
use crate::cli::exit::{Failure, print_stderr};
use crate::cli::render;
use crate::cli::render::undo::count_keys;
use crate::cli::subcommands::{CtrlC, INTERRUPTED_WRITE, client, run, run_to_completion};
use crate::cli::terminal::confirm::{confirm, warn_irreversible};
use crate::cli::terminal::hint;
use crate::cli::terminal::output;
use crate::cli::terminal::output::quoted_bytes;
use lograft_client::{Client, Error, v1};

/// Keys deleted per request. This is half the server's limit, because other clients may add keys concurrently.
const DELETE_BATCH_KEYS: u32 = 50_000;

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  lograft del greeting                        delete one key
  lograft del greeting --if-mod-revision 7    delete it only if it is unchanged since revision 7
  lograft del --prefix job/ --dry-run         print the keys that begin with job/, and delete nothing
  lograft del --prefix job/                   delete them; `lograft del job/ --prefix` does the same

On a terminal, --prefix shows the number of keys and asks for confirmation. It warns first, also with --yes
or --dry-run, if the deletion could not be undone. Afterwards it prints the `undo` command on stderr.")]
pub struct DelArgs {
    /// Key to delete
    #[arg(required_unless_present = "prefix")]
    pub key: Option<OsString>,
    /// Delete all keys with this prefix, in atomic batches of up to 50,000 that divide no schema's prefix
    #[arg(long, conflicts_with = "if_mod_revision")]
    pub prefix: Option<Option<OsString>>,
    /// Delete only if the key's mod_revision equals REVISION
    #[arg(long, value_name = "REVISION")]
    pub if_mod_revision: Option<u64>,
    /// Also print the previous value
    #[arg(long)]
    pub prev_kv: bool,
    /// Print the keys that --prefix would delete, and change nothing
    #[arg(long, requires = "prefix", conflicts_with = "if_mod_revision")]
    pub dry_run: bool,
    /// Do not ask for confirmation on a terminal
    #[arg(short, long)]
    pub yes: bool,
    #[command(flatten)]
    pub why: MessageArg,
    #[command(flatten)]
    pub client: ClientArgs,
}

/// Deletes a key, or all with a prefix.
pub fn del(args: &DelArgs) -> Result<(), Failure> {
    let target = Target::parse(&args.key, &args.prefix)?;
    let client = client(&args.client)?.with_message(&args.why.message);
    match target {
        Target::Key(key) => run(delete_key(&client, args, key), INTERRUPTED_WRITE),
        Target::Prefix(prefix) if prefix.is_empty() => {
            let why = "an empty prefix would delete every key: use non-empty prefixes, or the HTTP request \
                       DELETE /v1/kv?start=%00";
            Err(Failure::invalid(why))
        }
        Target::Prefix(prefix) if args.dry_run => run(dry_run(&client, args, prefix), "interrupted"),
        Target::Prefix(prefix) => run_to_completion(delete_prefix(&client, args, prefix)),
    }
}

async fn delete_key(client: &Client, args: &DelArgs, key: &OsStr) -> Result<(), Failure> {
    let format = args.client.write_out;
    // Only the raw response has the header and the previous value.
    let answer = if format == Format::Json || args.prev_kv {
        let request = v1::DeleteRequest {
            key_bytes: bytes(key),
            if_mod_revision: args.if_mod_revision,
            prev_kv: args.prev_kv,
            ..Default::default()
        };
        client.raw().delete(request).await?
    } else {
        let mut delete = client.delete(key.as_bytes());
        if let Some(revision) = args.if_mod_revision {
            delete = delete.if_revision(revision);
        }
        v1::DeleteResponse { deleted: delete.await?.into(), ..Default::default() }
    };
    if answer.deleted == 0 && !hint::wildcard(key.as_bytes()) && key.as_bytes().ends_with(b"/") {
        hint::keys_below(client.raw(), key.as_bytes()).await;
    }
    output::print_stored(format, &render::del(format, answer))
}

async fn dry_run(client: &Client, args: &DelArgs, prefix: &OsStr) -> Result<(), Failure> {
    let request = v1::ListRequest { prefix_bytes: bytes(prefix), ..Default::default() };
    let columns = if args.prev_kv { Columns::Both } else { Columns::Keys };
    let format = args.client.write_out;
    let irreversible = is_irreversible(client, prefix).await?;
    let render = |list| render::deletion_plan(format, list, !args.prev_kv, irreversible);
    let count = print_list(client, request, 0, columns, format, render).await?;
    if irreversible {
        warn_irreversible("deletion");
    }
    // Without a reader the list stops early, so the count is incomplete.
    if !output::is_closed() {
        print_stderr(&format!("dry run: would delete {}", count_keys(count)));
    }
    Ok(())
}

async fn delete_prefix(client: &Client, args: &DelArgs, prefix: &OsStr) -> Result<(), Failure> {
    let mut ctrl_c = CtrlC::listen()?;
    let warn_and_ask = async {
        if is_irreversible(client, prefix).await? {
            warn_irreversible("deletion");
        }
        // With stderr redirected, the user would not see the question.
        if !args.yes && std::io::stdin().is_terminal() && std::io::stderr().is_terminal() {
            ask(client, prefix).await?;
        }
        Ok(())
    };
    ctrl_c.interruptible(warn_and_ask, "interrupted: nothing was changed").await?;
    let mut deletion = Deletion::default();
    let result = ctrl_c.interruptible(deletion.execute(client, args, prefix), INTERRUPTED_WRITE).await;
    let Deletion { report, revisions, was_retried } = deletion;
    let find_revisions = || {
        let flags = prefix_flag(prefix.as_bytes()) + &args.client.connection_flags();
        format!("to find the revisions to undo, run: lograft history {flags}")
    };
    match result {
        Err(failure) if report.deleted > 0 => {
            let message =
                format!("{failure}; {} keys were deleted before that; {}", report.deleted, find_revisions());
            return Err(Failure::new(failure.code, message));
        }
        Err(failure) if was_retried => {
            let message =
                format!("{failure}; outcome unknown: keys may have been deleted; {}", find_revisions());
            return Err(Failure::error(message));
        }
        result => result?,
    }
    output::print_stored(args.client.write_out, &render::del_range(args.client.write_out, report))?;
    if was_retried {
        print_stderr(&find_revisions());
    } else if let Some(command) = revert_command(b"", prefix.as_bytes(), &args.client, &revisions) {
        let advice = async { Ok(undo_advice(client, prefix, &revisions, command).await) };
        print_stderr(&ctrl_c.interruptible(advice, "").await.unwrap_or_else(|_| find_revisions()));
    }
    Ok(())
}

/// Whether the deletion of a prefix could not be undone.
async fn is_irreversible(client: &Client, prefix: &OsStr) -> Result<bool, Error> {
    let request = v1::HistoryStatusRequest { prefix_bytes: bytes(prefix), ..Default::default() };
    match client.raw().is_irreversible(request).await {
        // The deletion will be denied too, with an error that names the right permission.
        Err(Error::Denied(_)) => Ok(false),
        // A delete may work where a read does not, and is the remedy for a full disk.
        Err(Error::Failed(why)) => {
            print_stderr(&format!("warning: cannot tell whether this deletion can be undone: {why}"));
            Ok(false)
        }
        result => result,
    }
}

/// Shows how many keys have the prefix, and asks for confirmation unless there are none.
async fn ask(client: &Client, prefix: &OsStr) -> Result<(), Failure> {
    let keys = match client.count(prefix.as_bytes()).await {
        Ok(0) => return Ok(()),
        Ok(count) => count_keys(usize::try_from(count).unwrap_or(usize::MAX)),
        // A user may be allowed to write keys, but not to read them.
        Err(Error::Denied(_)) => "all keys".to_owned(),
        Err(error) => return Err(error.into()),
    };
    confirm(&format!("Delete {keys} with the prefix {}?", quoted_bytes(prefix.as_bytes()))).await
}

/// The progress of the deletion of a prefix.
#[derive(Debug, Default)]
struct Deletion {
    /// The responses so far, merged, with the header of the last.
    report: v1::DeleteRangeResponse,
    /// The revisions of the batches that deleted keys.
    revisions: Vec<u64>,
    /// Whether the response to a batch was lost, so that `revisions` may lack one.
    was_retried: bool,
}

impl Deletion {
    async fn execute(&mut self, client: &Client, args: &DelArgs, prefix: &OsStr) -> Result<(), Failure> {
        let request = v1::DeleteRangeRequest {
            prefix_bytes: bytes(prefix),
            prev_kv: args.prev_kv,
            limit: DELETE_BATCH_KEYS,
            ..Default::default()
        };
        loop {
            let batch = match client.raw().delete_range(request.clone()).await {
                // Deleting a prefix is idempotent, so a retry is safe.
                Err(Error::UnknownOutcome(why)) => {
                    print_stderr(&format!(
                        "{why}; deleting the remaining keys: the reported count may be too low"
                    ));
                    self.was_retried = true;
                    client.raw().delete_range(request.clone()).await?
                }
                batch => batch?,
            };
            self.revisions.extend(batch.header.filter(|_| batch.deleted > 0).map(|header| header.revision));
            self.report.header = batch.header;
            self.report.deleted += batch.deleted;
            self.report.prev_kvs.extend(batch.prev_kvs);
            if !batch.more {
                return Ok(());
            }
            print_stderr(&format!("deleted {} keys so far; continuing", self.report.deleted));
        }
    }
}

/// Recommends the command that undoes a deletion with these revisions, after a dry run has checked that the history has
/// kept the values.
async fn undo_advice(client: &Client, prefix: &OsStr, revisions: &[u64], command: String) -> String {
    if client.raw().status().await.is_ok_and(|status| has_full_disk(&status)) {
        return "this deletion may not be undoable: on a full disk, deleting keys discards the history"
            .to_owned();
    }
    let request = v1::UndoRequest {
        prefix_bytes: bytes(prefix),
        from_revision: revisions[0] - 1,
        to_revision: revisions[revisions.len() - 1],
        dry_run: true,
        ..Default::default()
    };
    let has_leased_keys = async {
        let mut plan = client.raw().undo(request);
        while let Some(response) = plan.next().await? {
            if let Some(skips_leased_keys) = response.skips_leased_keys {
                return Ok(skips_leased_keys);
            }
            if response.keys.iter().any(|key| key.action() == v1::undo_key::Action::SkipLeaseExpired) {
                return Ok(true);
            }
        }
        Ok(false)
    };
    match has_leased_keys.await {
        Ok(true) => format!("keys with a lease cannot be brought back; to restore any others, run: {command}"),
        Ok(false) => format!("to undo this, run: {command}"),
        Err(Error::Compacted(_)) => {
            "this deletion cannot be undone: the history could not keep all values; see `lograft history keep`"
                .to_owned()
        }
        Err(_) => format!("to undo this, if the history has kept the values, run: {command}"),
    }
}

fn has_full_disk(status: &v1::StatusResponse) -> bool {
    use v1::write_blocker::Reason::{DiskFull, QuorumDiskFull};
    status.write_blockers.iter().any(|blocker| matches!(blocker.reason(), DiskFull | QuorumDiskFull))
}
