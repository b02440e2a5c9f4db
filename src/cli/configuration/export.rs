//! `lograft export`: writes the keys with a prefix, as of one revision, in a format that `lograft import` reads.

use std::collections::BTreeMap;
use std::ffi::OsString;
use std::io::IsTerminal;
use std::os::unix::ffi::OsStrExt;
use std::pin::pin;
use std::sync::Arc;

use clap::Args;
use futures_util::{Stream, TryStreamExt, stream};
use lograft_client::{Client, Entry, Error, RawClient, v1};
use lograft_document::Schema;
use lograft_import::lifetime::{BATCH_KEYS, Lifetime, Lifetimes, Omission};
use lograft_import::quote_key;
use lograft_types::LeaseId;
use lograft_types::lock_key::lock_name;

use super::formats::jsonl::{self, LINE_END};
use super::formats::variables::{Naming, parse_prefix};
use super::formats::{FileFormat, Layout, Refusal};
use super::history::Past;
use crate::cli::args::{ClientArgs, Format};
use crate::cli::exit::{Code, Failure, print_stderr};
use crate::cli::read_write::keys::Target;
use crate::cli::subcommands::{client, run};
use crate::cli::terminal::output;

/// How much jsonl output is collected before it is written.
const FLUSH_BYTES: usize = 64 << 10;

/// The size of the values at which a batch of keys ends early. The TTLs of a batch are looked up together.
const BATCH_BYTES: usize = 4 << 20;

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  lograft export --prefix app/ > app.jsonl             every byte; `lograft import` reads it back
  lograft export --prefix app/ --format env > app.env  app/db/port becomes DB_PORT=5432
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
    #[arg(long, value_enum, default_value_t = FileFormat::Jsonl)]
    pub format: FileFormat,
    /// Lay the keys of this prefix over the others, as `exec` does; may be repeated, and later ones win
    #[arg(long, value_name = "PREFIX", conflicts_with = "skip_ttl")]
    pub overrides: Vec<String>,
    #[command(flatten)]
    naming: NamingArgs,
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

#[derive(Debug, Args)]
struct NamingArgs {
    /// In env, begin the name of each variable with this, such as APP_
    #[arg(long, value_name = "TEXT", value_parser = parse_prefix)]
    env_prefix: Option<String>,
    /// In env, write all names in upper case, as `exec` does, even those that are valid as they are
    #[arg(long)]
    upper_case: bool,
}

impl NamingArgs {
    const fn is_given(&self) -> bool {
        self.env_prefix.is_some() || self.upper_case
    }
}

/// Writes the keys to stdout.
pub fn export(args: &ExportArgs) -> Result<(), Failure> {
    let (Target::Key(prefix) | Target::Prefix(prefix)) = Target::parse(&args.argument, &args.prefix)?;
    let prefix = prefix.as_bytes();
    if args.naming.is_given() && args.format != FileFormat::Env {
        return Err(Failure::new(Code::BadArguments, "--env-prefix and --upper-case need --format env"));
    }
    args.layout().check(prefix)?;

    let client = client(&args.client)?;
    let written = async {
        if args.overrides.is_empty() {
            write_keys(&client, args, prefix).await
        } else {
            write_overridden(&client, args, prefix).await
        }
    };
    run(written, "interrupted: the export is incomplete")
}

impl ExportArgs {
    fn layout(&self) -> Layout {
        let prefix = self.naming.env_prefix.clone().unwrap_or_default();
        let naming = Naming { prefix, keeps_case: !self.naming.upper_case };
        Layout { format: self.format, indexes_lists: self.indexed_lists, naming }
    }

    async fn revision(&self, client: &Client, prefix: &[u8]) -> Result<u64, Failure> {
        let selected = v1::DiffRequest { prefix_bytes: prefix.to_vec().into(), ..Default::default() };
        self.past.revision(client.raw(), selected).await
    }
}

/// Writes the keys as an instance with these overrides sees them. Overrides usually have a TTL, so that is only reported.
async fn write_overridden(client: &Client, args: &ExportArgs, prefix: &[u8]) -> Result<(), Failure> {
    let revision = args.revision(client, prefix).await?;
    let snapshot = client.mirror(prefix).overrides(&args.overrides).read_at(revision, revision).await?;
    let entries: Vec<_> = snapshot.iter().collect();
    print_whole(args, prefix, &entries, snapshot.schemas())?;
    for entry in entries.iter().filter(|entry| entry.lease().is_some()) {
        print_stderr(&format!(
            "warning: {} has a TTL or a lease, which the export lacks",
            quote_key(entry.key())
        ));
    }
    Ok(())
}

async fn write_keys(client: &Client, args: &ExportArgs, prefix: &[u8]) -> Result<(), Failure> {
    // The schemas are listed while the keys are read.
    let schemas = args.format.is_nested().then(|| {
        let client = client.clone();
        let prefix = prefix.to_vec();
        tokio::spawn(async move { client.schemas_for_reading(prefix).await })
    });
    let revision = args.revision(client, prefix).await?;
    let list = v1::ListRequest { prefix_bytes: prefix.to_vec().into(), revision, ..Default::default() };
    let entries = pin!(read_ahead(client.raw(), list));
    let mut source = Source {
        client,
        prefix,
        revision,
        entries,
        lifetimes: Lifetimes::new(client.raw()),
        ended_leases: None,
        skips_ttls: args.skip_ttl,
        has_begun: false,
    };
    let mut jsonl = String::new();
    // The other formats may still refuse a later key, and must then have written nothing.
    let mut collected = Vec::new();
    let mut has_granted = false;
    while let Some(batch) = source.next_batch().await.map_err(|failure| source.explain(failure))? {
        for (entry, fate) in batch {
            let deadline_ms = match fate {
                Fate::Permanent => None,
                Fate::Until { deadline_ms } => Some(deadline_ms),
                Fate::Omitted(omission) => {
                    has_granted |= omission == Omission::Granted;
                    print_stderr(&omission.notice(entry.key()));
                    continue;
                }
                Fate::Skipped => {
                    print_stderr(&format!("leaving out {}: it has a TTL or a lease", quote_key(entry.key())));
                    continue;
                }
            };
            if args.format == FileFormat::Jsonl {
                jsonl += &jsonl::line(&entry, deadline_ms);
            } else if deadline_ms.is_some() {
                return Err(refusal(Refusal::new(
                    &entry,
                    "it has a TTL, and --skip-ttl leaves such keys out",
                )));
            } else {
                collected.push(entry);
            }
        }
        if jsonl.len() >= FLUSH_BYTES {
            print_unfinished(&mut jsonl)?;
            if output::is_closed() {
                return Ok(());
            }
        }
        // The runtime has one thread, on which the next page is received too.
        tokio::task::yield_now().await;
    }

    if !jsonl.is_empty() {
        print_unfinished(&mut jsonl)?;
        return output::print_stored(Format::Json, jsonl.as_bytes());
    }
    if has_granted && collected.is_empty() {
        return Err(Failure::invalid(
            "nothing was exported: to read the keys of granted leases, use `lograft get --prefix`",
        ));
    }
    let schemas = match schemas {
        Some(listing) => listing.await.expect("listing the schemas should not panic")?,
        None => Vec::new(),
    };
    print_whole(args, prefix, &collected.iter().collect::<Vec<_>>(), &schemas)
}

/// Lists keys one page ahead of their reader, so that the node prepares a page while the one before it is written.
fn read_ahead(client: &RawClient, first: v1::ListRequest) -> impl Stream<Item = Result<Entry, Error>> {
    let fetch = move |mut request| {
        let client = client.clone();
        tokio::spawn(async move { client.list_page(&mut request).await.map(|page| (page, request)) })
    };
    let pages = stream::try_unfold(Some(fetch(first)), move |fetching| async move {
        let Some(fetching) = fetching else { return Ok::<_, Error>(None) };
        let (page, next) = fetching.await.expect("listing keys should not panic")?;
        let entries = stream::iter(page.kvs.into_iter().map(|pair| Ok(Entry::from(pair))));
        Ok(Some((entries, page.more.then(|| fetch(next)))))
    });
    pages.try_flatten()
}

fn print_whole(
    args: &ExportArgs,
    prefix: &[u8],
    entries: &[&Entry],
    schemas: &[Arc<Schema>],
) -> Result<(), Failure> {
    let layout = args.layout();
    let text = layout.render(prefix, entries, schemas).map_err(refusal)?;
    for warning in layout.warnings(prefix, entries, schemas) {
        print_stderr(&format!("warning: {warning}"));
    }
    let escaping = if args.format == FileFormat::Env { Format::Simple } else { Format::Json };
    output::print_stored(escaping, text.as_bytes())?;
    if entries.is_empty() {
        crate::cli::terminal::hint::wildcard(prefix);
        print_stderr("warning: no keys were found, so the export is empty");
    }
    Ok(())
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

fn refusal(Refusal { key, why }: Refusal) -> Failure {
    Failure::invalid(format!("cannot export {} in this format: {why}; use --format jsonl", quote_key(&key)))
}

#[cfg(test)]
mod tests;
