//! `lograft txn`: runs a transaction from a file or stdin, written as JSON or in etcdctl's line format.

mod lines;
mod lists;

use std::path::PathBuf;

use clap::Args;

use crate::cli::args::{ClientArgs, MessageArg};
use crate::cli::exit::{Code, Failure};
use crate::cli::render;
use crate::cli::subcommands;
use crate::cli::subcommands::{INTERRUPTED_WRITE, write_failure};
use crate::cli::terminal::output;
use lograft_client::v1;
use lograft_proto::json::parse_txn;
use lograft_types::text::{self, Limit};

/// Far above the default `--max-request-bytes`.
const LIMIT: Limit = Limit { name: "a transaction", bytes: 128 << 20 };

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  lograft txn <<'END'
  version(\"lock\") = \"0\"

  put lock mine
  put lock/since today

  get lock
  END
      store both keys if there is no lock, or else print its holder
  echo '{\"compare\":[{\"key\":\"lock\",\"version\":0}],\"success\":[{\"set\":{\"key\":\"lock\",\"value\":\"mine\"}}]}' | lograft txn
      the same as JSON, with the fields of the gRPC message

The input has three sections, separated by an empty line: the comparisons, the operations to run if all
comparisons succeed, and the operations to run otherwise.
Comparisons: value, version, create, mod or lease of a key, then =, !=, < or >. Operations: put KEY VALUE, get KEY and del KEY;
put takes --ttl DURATION, and get and del take --prefix.
As in etcdctl, a word is stored as written, unless it begins with a quote. Double quotes know Go's escapes, such as \\n and
\\xff, and single quotes none. A comment begins with #, on its own line or after a complete statement.
If a comparison fails, the output begins with FAILURE and the exit code is 8.
A get with --prefix prints all keys. If they are too large for one response, the transaction fails and changes
nothing.")]
pub struct TxnArgs {
    /// File containing the transaction; stdin if omitted or "-"
    file: Option<PathBuf>,
    #[command(flatten)]
    pub why: MessageArg,
    #[command(flatten)]
    pub client: ClientArgs,
}

/// Runs a transaction.
pub fn run(args: &TxnArgs) -> Result<(), Failure> {
    let client = subcommands::client(&args.client)?.with_message(&args.why.message);
    let text = subcommands::read_input(args.file.as_deref(), |reader| text::read(reader, LIMIT))?;
    let is_json = text.trim_start().starts_with('{');
    let txn = if is_json { parse_txn(&text) } else { lines::parse(&text) };
    let txn = txn.map_err(Failure::invalid)?;
    if txn == v1::TxnRequest::default() {
        return Err(Failure::invalid(
            "the transaction is empty: check the file or the command that feeds stdin".to_owned(),
        ));
    }
    let is_fenced = txn.if_lease.is_some();
    let mut answer = None;
    let sent = async {
        let sent = client.raw().txn(txn.clone()).await.map_err(|error| write_failure(error, is_fenced))?;
        Ok(lists::complete(client.raw(), &txn, answer.insert(sent)).await)
    };
    let (completed, answer) = match (subcommands::run(sent, INTERRUPTED_WRITE), answer) {
        (Ok(completed), Some(answer)) => (completed, answer),
        // The outcome is known, and only the reading of a list was interrupted.
        (Err(_), Some(answer)) => (Err("interrupted".to_owned()), answer),
        (result, None) => return result.map(drop),
    };

    let incomplete = completed.err().map(|why| {
        let outcome = if lists::has_changed_keys(&answer) { "was applied" } else { "changed nothing" };
        Failure::error(format!("the transaction {outcome}, but a list in its output is incomplete: {why}"))
    });
    let failure = (!answer.succeeded).then(|| {
        let ran =
            if answer.results.is_empty() { "nothing was changed" } else { "the failure operations ran" };
        Failure::new(Code::ConditionFailed, format!("a comparison failed: {ran}"))
    });
    output::print_stored(args.client.write_out, &render::txn(args.client.write_out, answer))?;
    incomplete.or(failure).map_or(Ok(()), Err)
}
