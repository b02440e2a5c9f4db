//! `lograft export`: writes the keys with a prefix, as of one revision, in a format that `lograft import` reads.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io::{IsTerminal, Write};
use std::os::unix::ffi::OsStrExt;
use std::sync::Arc;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use clap::{Args, ValueEnum};
use futures_util::{Stream, TryStreamExt};
use lograft_client::{Client, Entry, Error, RawClient, v1};
use lograft_continuous_backup::format_time;
use lograft_document::{
    Kind, Node, Number, Schema, Unreadable, is_exact, is_typed, read, read_indexed, yaml,
};
use lograft_import::lifetime::{BATCH_KEYS, Lifetime, Lifetimes, Omission};
use lograft_import::{check_folder, env, quote_key};
use lograft_types::LeaseId;
use lograft_types::lock_key::lock_name;
use serde_json::Value;

use super::history::Past;
use crate::cli::args::{ClientArgs, Format};
use crate::cli::exit::{Code, Failure, print_stderr};
use crate::cli::read_write::keys::Target;
use crate::cli::subcommands::{client, run};
use crate::cli::terminal::output;

/// How much jsonl output is collected before it is written.
const FLUSH_BYTES: usize = 64 << 10;

/// How each line of jsonl ends.
const LINE_END: &str = "}\n";

/// The size of the values at which a batch of keys ends early. The TTLs of a batch are looked up together.
const BATCH_BYTES: usize = 4 << 20;

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  lograft export --prefix app/ > app.jsonl             every byte; `lograft import` reads it back
  lograft export --prefix app/ --format env > app.env  app/PORT becomes PORT=8080
  lograft export --prefix app/ --format yaml           app/db/port becomes db: {port: 5432}
  lograft export --prefix app/ --revision 812          the keys as they were at revision 812

All keys are read at one revision. If a format cannot represent a key, its value or its TTL, nothing is written, and the
error names the key. Only jsonl has the deadline of a key with a TTL. Keys of granted leases, such as locks, are left
out and named. Until a jsonl export has finished, its last line is incomplete, so that an import refuses it.")]
pub struct ExportArgs {
    /// Export only keys with this prefix [default: all keys]
    #[arg(value_name = "PREFIX")]
    pub argument: Option<OsString>,
    /// The same as the argument PREFIX
    #[arg(long)]
    pub prefix: Option<Option<OsString>>,
    /// File format
    #[arg(long, value_enum, default_value_t = ExportFormat::Jsonl)]
    pub format: ExportFormat,
    /// In a nested format, also write untyped keys NAME/0, NAME/1 and so on as a list
    #[arg(long)]
    pub indexed_lists: bool,
    /// Leave out the keys with a TTL
    #[arg(long)]
    pub skip_ttl: bool,
    #[command(flatten)]
    pub past: Past,
    #[command(flatten)]
    pub client: ClientArgs,
}

/// The values of `--format`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum ExportFormat {
    /// One {"key":…,"value":…} per line; key64 and value64 hold the base64 of bytes that are not UTF-8
    Jsonl,
    /// One object that maps each key to a string; UTF-8 only
    Json,
    /// The keys without the prefix, nested at their slashes; UTF-8 only
    Yaml,
    /// The same in JSON
    NestedJson,
    /// NAME=value lines for dotenv or a shell, where NAME is the key without the prefix; UTF-8 only
    Env,
}

impl ExportFormat {
    const fn is_nested(self) -> bool {
        matches!(self, Self::Yaml | Self::NestedJson)
    }
}

/// Writes the keys to stdout.
pub fn export(args: &ExportArgs) -> Result<(), Failure> {
    let (Target::Key(prefix) | Target::Prefix(prefix)) = Target::parse(&args.argument, &args.prefix)?;
    if args.indexed_lists && !args.format.is_nested() {
        return Err(Failure::new(Code::BadArguments, "--indexed-lists needs --format yaml or nested-json"));
    }
    let client = client(&args.client)?;
    run(write_keys(&client, args, prefix.as_bytes()), "interrupted: the export is incomplete")
}

async fn write_keys(client: &Client, args: &ExportArgs, prefix: &[u8]) -> Result<(), Failure> {
    // The schemas are listed while the keys are read.
    let schemas = args.format.is_nested().then(|| {
        let client = client.clone();
        let prefix = prefix.to_vec();
        tokio::spawn(async move { client.schemas_for_reading(prefix).await })
    });
    let escaping = if args.format == ExportFormat::Env { Format::Simple } else { Format::Json };
    let mut text = match args.format {
        ExportFormat::Jsonl => String::new(),
        ExportFormat::Yaml | ExportFormat::NestedJson => {
            check_folder(prefix).map_err(Failure::invalid)?;
            String::new()
        }
        ExportFormat::Json => "{".to_owned(),
        ExportFormat::Env => env::header(prefix).map_err(|why| refusal(prefix, why))?,
    };
    let mut keys = 0;
    let mut granted = 0;
    let mut nested = Vec::new();
    let selected = v1::DiffRequest { prefix_bytes: prefix.to_vec().into(), ..Default::default() };
    let revision = args.past.revision(client.raw(), selected).await?;
    let mut source = Source {
        client,
        prefix,
        revision,
        entries: client.list(prefix).at_revision(revision),
        lifetimes: Lifetimes::new(client.raw()),
        ended_leases: None,
        skips_ttls: args.skip_ttl,
        has_begun: false,
    };
    while let Some(batch) = source.next_batch().await.map_err(|failure| source.explain(failure))? {
        for (entry, fate) in batch {
            let deadline_ms = match fate {
                Fate::Permanent => None,
                Fate::Until { deadline_ms } => Some(deadline_ms),
                Fate::Omitted(omission) => {
                    granted += usize::from(omission == Omission::Granted);
                    print_stderr(&omission.notice(entry.key()));
                    continue;
                }
                Fate::Skipped => {
                    print_stderr(&format!("leaving out {}: it has a TTL or a lease", quote_key(entry.key())));
                    continue;
                }
            };
            let record = match args.format {
                ExportFormat::Jsonl => Ok(jsonl_line(&entry, deadline_ms)),
                _ if deadline_ms.is_some() => Err("it has a TTL, and --skip-ttl leaves such keys out"),
                ExportFormat::Json => json_member(&entry, keys == 0),
                ExportFormat::Yaml | ExportFormat::NestedJson => {
                    nested.push(entry);
                    keys += 1;
                    continue;
                }
                ExportFormat::Env => env::line(&entry.key()[prefix.len()..], entry.value()),
            };
            text += &record.map_err(|why| refusal(entry.key(), why))?;
            keys += 1;
        }
        // The other formats may still refuse a later key, and must then have written nothing.
        if args.format == ExportFormat::Jsonl && text.len() >= FLUSH_BYTES {
            print_unfinished(&mut text)?;
            if output::is_closed() {
                return Ok(());
            }
        }
    }
    if granted > 0 && keys == 0 {
        return Err(Failure::invalid(
            "nothing was exported: to read the keys of granted leases, use `lograft get --prefix`",
        ));
    }
    if let Some(listing) = schemas {
        let schemas = listing.await.expect("listing the schemas should not panic")?;
        text = nested_text(args, prefix, &nested, &schemas)?;
    }
    match args.format {
        ExportFormat::Json => text += "\n}\n",
        ExportFormat::Jsonl => print_unfinished(&mut text)?,
        ExportFormat::Yaml | ExportFormat::NestedJson | ExportFormat::Env => {}
    }
    output::print_stored(escaping, text.as_bytes())?;
    if keys == 0 {
        crate::cli::terminal::hint::wildcard(prefix);
        print_stderr("warning: no keys were found, so the export is empty");
    }
    Ok(())
}

fn nested_text(
    args: &ExportArgs,
    prefix: &[u8],
    entries: &[Entry],
    schemas: &[Arc<Schema>],
) -> Result<String, Failure> {
    let keys = entries.iter().map(|entry| (entry.key(), entry.value(), entry.value_type()));
    let document =
        if args.indexed_lists { read_indexed(prefix, keys, schemas) } else { read(prefix, keys, schemas) };
    let document = document.map_err(|Unreadable { key, why }| refusal(&key, why))?;
    for entry in entries.iter().filter(|entry| schemas.is_empty() && may_be_misread(entry)) {
        let key = quote_key(entry.key());
        print_stderr(&format!("warning: {key} has a number that a reader may round or respell"));
    }
    if args.format == ExportFormat::Yaml {
        return Ok(document.to_yaml());
    }

    let is_not_finite = |entry: &&Entry| {
        entry.value_type().kind() == Some(Kind::Number)
            && matches!(entry.text().map(Number::parse), Ok(Some(Number::NotFinite(_))))
    };
    match entries.iter().find(is_not_finite) {
        Some(entry) => Err(refusal(entry.key(), "JSON has neither infinity nor NaN, unlike YAML")),
        None => Ok(document.to_json() + "\n"),
    }
}

/// Whether untyped text is written with a number that a reader may change. Within a list, quotes would become part of the
/// value at the next import.
fn may_be_misread(entry: &Entry) -> bool {
    fn is_inexact(node: &Node) -> bool {
        match node {
            Node::Literal(text) => !is_exact(text),
            Node::List(items) => items.iter().any(is_inexact),
            Node::Map(members) => members.iter().any(|member| is_inexact(&member.value)),
            Node::Null | Node::Bare | Node::Text(_) | Node::Plain(_) => false,
        }
    }
    let Ok(text) = entry.text() else { return false };
    let is_guessed = entry.value_type().is_none() && is_typed(text) && !is_exact(text);
    is_guessed
        && yaml::parse(text).is_ok_and(|documents| documents.iter().any(|parsed| is_inexact(&parsed.root)))
}

/// Writes lines of jsonl, except for the end of the last one, which stays in `text`. Until that follows, the last line of
/// the output is invalid JSON, so an import never takes a part of an export for all of it.
fn print_unfinished(text: &mut String) -> Result<(), Failure> {
    let unfinished = text.len().saturating_sub(LINE_END.len());
    if std::io::stdout().is_terminal() {
        output::print_stored(Format::Json, &text.as_bytes()[..unfinished])?;
    } else {
        output::print_pieces(pieces(&text.as_bytes()[..unfinished]))?;
    }
    text.drain(..unfinished);
    Ok(())
}

/// Divides jsonl into pieces that a pipe takes whole or not at all, so that a killed export ends with one of them. No
/// piece ends with a complete line, unless `rest` does.
fn pieces(mut rest: &[u8]) -> impl Iterator<Item = &[u8]> {
    std::iter::from_fn(move || {
        let mut end = rest.len().min(rustix::pipe::PIPE_BUF);
        while end < rest.len() && rest[end - 1..=end].contains(&b'\n') {
            end -= 1;
        }
        rest.split_off(..end).filter(|piece| !piece.is_empty())
    })
}

/// What an export does with a key.
enum Fate {
    Permanent,
    Until {
        deadline_ms: u64,
    },
    Omitted(Omission),
    /// `--skip-ttl` leaves it out.
    Skipped,
}

/// The keys of an export.
struct Source<'a, S> {
    client: &'a Client,
    prefix: &'a [u8],
    /// The past revision to export; 0 for the present.
    revision: u64,
    entries: S,
    lifetimes: Lifetimes<'a, RawClient>,
    /// How each key has left each of its leases since `revision`. It is read when the first key with a lease is met.
    ended_leases: Option<BTreeMap<(Vec<u8>, u64), v1::DeleteCause>>,
    skips_ttls: bool,
    /// Whether a key has been read.
    has_begun: bool,
}

impl<S: Stream<Item = Result<Entry, Error>> + Unpin> Source<'_, S> {
    /// Returns the next keys; `None` at the end.
    async fn next_batch(&mut self) -> Result<Option<Vec<(Entry, Fate)>>, Failure> {
        let mut entries = Vec::new();
        let mut bytes = 0;
        while entries.len() < BATCH_KEYS
            && bytes < BATCH_BYTES
            && let Some(entry) = self.entries.try_next().await?
        {
            self.has_begun = true;
            bytes += entry.value().len();
            entries.push(entry);
        }
        if entries.is_empty() {
            return Ok(None);
        }

        let leased: Vec<_> = entries.iter().map(|entry| entry.lease().map(|_| entry.key())).collect();
        let lifetimes =
            if self.skips_ttls { vec![None; entries.len()] } else { self.lifetimes.find(&leased).await? };
        let mut batch = Vec::new();
        for (entry, lifetime) in entries.into_iter().zip(lifetimes) {
            let fate = match entry.lease().zip(lifetime) {
                Some((lease, lifetime)) => self.fate(entry.key(), lease, lifetime).await?,
                None if entry.lease().is_some() => Fate::Skipped,
                None => Fate::Permanent,
            };
            batch.push((entry, fate));
        }
        Ok(Some(batch))
    }

    fn explain(&self, failure: Failure) -> Failure {
        if self.has_begun {
            Failure::new(failure.code, format!("the export is incomplete: {failure}"))
        } else {
            failure
        }
    }

    /// Decides about a key that had `lease` at the exported revision, and has `lifetime` now.
    async fn fate(&mut self, key: &[u8], lease: u64, lifetime: Lifetime) -> Result<Fate, Failure> {
        if self.revision > 0 && self.ended_leases.is_none() {
            self.ended_leases = Some(self.read_ended_leases().await?);
        }
        let Some(cause) = self.ended_leases.as_ref().and_then(|ended| ended.get(&(key.to_vec(), lease)))
        else {
            return Ok(lifetime
                .for_copy::<Error>(key)?
                .map_or_else(Fate::Omitted, |deadline_ms| Fate::Until { deadline_ms }));
        };
        if matches!(cause, v1::DeleteCause::Expired | v1::DeleteCause::Revoked) {
            return Ok(Fate::Omitted(Omission::Ended));
        }
        if lock_name(key, LeaseId::new(lease)).is_some() || self.exists(lease).await? {
            return Ok(Fate::Omitted(Omission::Granted));
        }
        Err(Failure::invalid(format!(
            "cannot export {}: it was deleted or overwritten after revision {}, and the history does not have the \
             deadline of its TTL; --skip-ttl leaves such keys out, and `lograft get --revision` reads them",
            quote_key(key),
            self.revision
        )))
    }

    async fn read_ended_leases(&self) -> Result<BTreeMap<(Vec<u8>, u64), v1::DeleteCause>, Error> {
        let mut ended = BTreeMap::new();
        let mut request = v1::ChangesRequest {
            prefix_bytes: self.prefix.to_vec().into(),
            from_revision: self.revision,
            ..Default::default()
        };
        loop {
            let page = self.client.raw().changes_page(&mut request).await?;
            for change in &page.changes {
                let [before, after] = [&change.before, &change.after]
                    .map(|state| state.as_ref().map_or(0, |state| state.lease));
                if before != 0 && before != after {
                    ended.insert((change.raw_key().to_vec(), before), change.cause());
                }
            }
            if page.next_page_token.is_empty() {
                return Ok(ended);
            }
        }
    }

    /// Whether a lease exists. Only a granted one outlasts its key.
    async fn exists(&self, id: u64) -> Result<bool, Error> {
        match self.client.raw().time_to_live(v1::TimeToLiveRequest { id, ..Default::default() }).await {
            // A denial means that it is another user's.
            Ok(_) | Err(Error::Denied(_)) => Ok(true),
            Err(Error::LeaseExpired(_)) => Ok(false),
            Err(error) => Err(error),
        }
    }
}

/// The value of a key with a deadline is nested, so that the importer of 0.6 refuses the line. It ignores unknown fields,
/// and would make the key permanent.
fn jsonl_line(entry: &Entry, deadline_ms: Option<u64>) -> String {
    let mut line = Vec::with_capacity(entry.key().len() + entry.value().len() + 32);
    line.push(b'{');
    append_field(&mut line, "key", entry.key());
    line.push(b',');
    if let Some(at) = deadline_ms.map(format_time) {
        line.extend(format!("\"expiring\":{{\"at\":\"{at}\",").as_bytes());
    }
    append_field(&mut line, "value", entry.value());
    if deadline_ms.is_some() {
        line.push(b'}');
    }
    if !entry.value_type().is_none() {
        write!(line, ",\"type\":\"{}\"", entry.value_type()).expect("writing to a Vec cannot fail");
    }
    line.extend(LINE_END.as_bytes());
    String::from_utf8(line).expect("JSON should be UTF-8")
}

/// Appends a member of a JSON object. Bytes that are not UTF-8 become base64, and their name ends in 64.
fn append_field(line: &mut Vec<u8>, name: &str, bytes: &[u8]) {
    line.push(b'"');
    line.extend(name.as_bytes());
    if let Ok(text) = str::from_utf8(bytes) {
        line.extend(b"\":");
        serde_json::to_writer(line, text).expect("a string should serialize");
    } else {
        line.extend(format!("64\":\"{}\"", STANDARD.encode(bytes)).as_bytes());
    }
}

/// Each member has its own line, so that an import never mistakes the object for a line of jsonl.
fn json_member(entry: &Entry, is_first: bool) -> Result<String, &'static str> {
    let key = entry.key_text().map_err(|_| "it is not UTF-8")?;
    let value = entry.text().map_err(|_| "its value is not UTF-8")?;
    Ok(format!("{}\n  {}: {}", if is_first { "" } else { "," }, Value::from(key), Value::from(value)))
}

fn refusal(key: &[u8], why: &str) -> Failure {
    let message = format!("cannot export {} in this format: {why}; use --format jsonl", quote_key(key));
    Failure::invalid(message)
}

#[cfg(test)]
mod tests;
