//! `lograft txn`: runs a transaction from a file or stdin, written as JSON or in etcdctl's line format.
//!
//! ```text
//! mod("lock") = "0"
//! value("owner") != "n2"
//!
//! put lock mine
//!
//! get lock
//! ```
//!
//! The comparisons, the success operations and the failure operations are separated by empty lines. A line that begins
//! with `#` is a comment, and does not end a section.

mod lists;

use std::path::PathBuf;

use clap::Args;

use crate::cli::args::ClientArgs;
use crate::cli::coordinate::lease;
use crate::cli::exit::{Code, Failure};
use crate::cli::render;
use crate::cli::subcommands;
use crate::cli::subcommands::{INTERRUPTED_WRITE, write_failure};
use crate::cli::terminal::output;
use lograft_client::v1;
use lograft_proto::json::parse_txn;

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
If a comparison fails, the output begins with FAILURE and the exit code is 8.
A get with --prefix prints all keys. If that is impossible, the exit code is 1, and the error says whether the
transaction was applied.")]
pub struct TxnArgs {
    /// File containing the transaction; stdin if omitted or "-"
    file: Option<PathBuf>,
    #[command(flatten)]
    pub client: ClientArgs,
}

/// Runs a transaction.
pub fn run(args: &TxnArgs) -> Result<(), Failure> {
    let client = subcommands::client(&args.client)?;
    let text = String::from_utf8(subcommands::input(args.file.as_deref())?)
        .map_err(|_| Failure::invalid("the transaction is not UTF-8".to_owned()))?;
    let is_json = text.trim_start().starts_with('{');
    let txn = if is_json { parse_txn(&text) } else { parse_lines(&text) };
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

/// Parses a transaction in etcdctl's line format. An error does not quote the line, because values may be secret.
fn parse_lines(text: &str) -> Result<v1::TxnRequest, String> {
    let mut txn = v1::TxnRequest::default();
    let mut part = 0;
    for (number, line) in (1..).zip(text.lines()) {
        if line.trim().is_empty() {
            part += 1;
            continue;
        }
        let words = shlex::split(line).ok_or_else(|| format!("line {number}: a quote is not closed"))?;
        let at = |why: String| format!("line {number}: {why}");
        match part {
            // The line contains only a comment.
            _ if words.is_empty() => {}
            0 => txn.compare.push(comparison(&words).map_err(at)?),
            1 => txn.success.push(operation(&words).map_err(at)?),
            2 => txn.failure.push(operation(&words).map_err(at)?),
            _ => return Err(at("too many sections: expected comparisons, success and failure".to_owned())),
        }
    }
    Ok(txn)
}

/// Parses a comparison such as `mod("key") = "7"`, already split into unquoted words.
fn comparison(words: &[String]) -> Result<v1::Compare, String> {
    use v1::compare::{Operand, Result as Relation};
    let wrong = || "not a comparison: write, for example, mod(\"key\") = \"7\"".to_owned();
    let [compared, relation, operand] = words else { return Err(wrong()) };
    let (target, key) = compared.strip_suffix(')').and_then(|text| text.split_once('(')).ok_or_else(wrong)?;
    let number = || operand.parse().map_err(|_| format!("{target}(…) must be compared with a number"));
    let operand = match target {
        "value" | "val" => Operand::Value(operand.clone()),
        "version" | "ver" => Operand::Version(number()?),
        "create" | "c" => Operand::CreateRevision(number()?),
        "mod" | "m" => Operand::ModRevision(number()?),
        "lease" => Operand::Lease(number()?),
        _ => return Err("only value, version, create, mod and lease can be compared".to_owned()),
    };
    let result = match &**relation {
        "=" => Relation::Equal,
        "!=" => Relation::NotEqual,
        ">" => Relation::Greater,
        "<" => Relation::Less,
        _ => return Err(wrong()),
    };
    Ok(v1::Compare {
        key: key.to_owned(),
        result: result.into(),
        operand: Some(operand),
        ..Default::default()
    })
}

/// Parses an operation: `put key value`, `get key` or `del key`.
fn operation(words: &[String]) -> Result<v1::Op, String> {
    use v1::op::Op;
    let words: Vec<&str> = words.iter().map(String::as_str).collect();
    let key = |key: &str| key.to_owned();
    let op = match words[..] {
        ["put" | "set", name, value] => {
            Op::Set(v1::SetRequest { key: key(name), value: key(value), ..Default::default() })
        }
        ["put" | "set", name, value, "--ttl", ttl] | ["put" | "set", "--ttl", ttl, name, value] => {
            let ttl_ms = Some(lease::ttl(ttl)?.as_millis().try_into().unwrap_or(u64::MAX));
            Op::Set(v1::SetRequest { key: key(name), value: key(value), ttl_ms, ..Default::default() })
        }
        ["get", name] => Op::Get(v1::GetRequest { key: key(name), ..Default::default() }),
        ["get", "--prefix", prefix] | ["get", prefix, "--prefix"] => {
            Op::List(v1::ListRequest { prefix: key(prefix), ..Default::default() })
        }
        ["del" | "rm", name] => Op::Delete(v1::DeleteRequest { key: key(name), ..Default::default() }),
        ["del" | "rm", "--prefix", prefix] | ["del" | "rm", prefix, "--prefix"] => {
            Op::DeleteRange(v1::DeleteRangeRequest { prefix: key(prefix), ..Default::default() })
        }
        _ => {
            let why =
                "not an operation: write put KEY VALUE, get KEY or del KEY, and quote a value with spaces";
            return Err(why.to_owned());
        }
    };
    Ok(v1::Op { op: Some(op) })
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_transaction_syntax_of_etcdctl_is_parsed() {
        let text =
            "mod(\"a key\") > \"0\"\nvalue(b) != ''\n\nput 'a key' \"new value\"\ndel --prefix b/\n\nget b\n";
        let json = r#"{"compare":[{"key":"a key","result":"GREATER","mod_revision":0},
            {"key":"b","result":"NOT_EQUAL","value":""}],
            "success":[{"set":{"key":"a key","value":"new value"}},{"delete_range":{"prefix":"b/"}}],
            "failure":[{"get":{"key":"b"}}]}"#;
        assert_eq!(parse_lines(text), parse_txn(json));
        assert_eq!(parse_lines("\nget a").unwrap().success.len(), 1, "no comparison");
        let commented = parse_lines("# free?\nmod(a) = 0\n  \n# take it\nput a b # mine\n").unwrap();
        assert_eq!((commented.compare.len(), commented.success.len(), commented.failure.len()), (1, 1, 0));
    }

    #[test]
    fn a_parse_error_reports_its_line() {
        for (text, expected) in [
            ("mod(a = 7", "line 1: not a comparison"),
            ("size(a) = 7", "line 1: only value, version"),
            ("mod(a) = b", "line 1: mod(…) must be compared with a number"),
            ("\nput a", "line 2: not an operation"),
            ("\nput a b --ttl 5", "line 2: \"5\" is not a duration"),
            ("\nput a 'b", "line 2: a quote is not closed"),
            ("\n\n\nget a", "line 4: too many sections: expected comparisons, success and failure"),
        ] {
            let error = parse_lines(text).unwrap_err();
            assert!(error.starts_with(expected), "{error}");
        }
    }
}
