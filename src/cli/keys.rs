//! The subcommands that read and write keys.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;

use bytes::Bytes;
use clap::builder::{NonEmptyStringValueParser, OsStringValueParser, TypedValueParser};
use clap::{Args, Subcommand, ValueEnum};

use super::args::{ClientArgs, EXIT_CODES, Format};
use super::exit::{Code, Failure, print_stderr};
use super::subcommands::{INTERRUPTED_WRITE, client, input, run};
use super::{output, render};
use lograft_client::v1::list_request::Sort;
use lograft_client::{Error, v1};

/// The key-value subcommands, flattened into the top level of the command line.
#[derive(Debug, Subcommand)]
pub enum KeyCommand {
    /// Read a key: prints the key, then the value; nothing if the key does not exist
    #[command(after_help = EXIT_CODES)]
    Get(GetArgs),
    /// Set a key; prints OK once the write is durable on a majority
    #[command(after_help = SET_NOTES, visible_alias = "put")]
    Set(SetArgs),
    /// Delete a key or all keys with a prefix; prints the number deleted
    #[command(after_help = EXIT_CODES, visible_alias = "rm")]
    Del(DelArgs),
    /// List keys, in bytewise order by default
    #[command(after_help = format!("{LIST_NOTES}\n\n{EXIT_CODES}"))]
    List(ListArgs),
}

impl KeyCommand {
    /// Runs the subcommand.
    pub fn run(&self) -> Result<(), Failure> {
        match self {
            Self::Get(args) => get(args),
            Self::Set(args) => set(args),
            Self::Del(args) => del(args),
            Self::List(args) => list(args),
        }
    }

    /// The flags common to all client subcommands.
    #[cfg(any(test, fuzzing))]
    pub fn client(&self) -> &ClientArgs {
        match self {
            Self::Get(args) => &args.client,
            Self::Set(args) => &args.client,
            Self::Del(args) => &args.client,
            Self::List(args) => &args.client,
        }
    }
}

const SET_NOTES: &str = "\
Examples:
  lograft set greeting hello
  lograft set answer -- -42                      store a value that begins with a dash
  printf hello | lograft set greeting            store the value from stdin, byte for byte
  lograft set logo --value-file logo.png         store a file
  lograft set lock mine --if-mod-revision 0      store it only if the key does not exist
  lograft set empty ''                           store an empty value; empty stdin is rejected

If the response is lost, the write is retried and applied only once. If no response arrives in time, the exit code is 1
and stderr says \"outcome unknown\". With --request-id, you can safely rerun the command.";

const LIST_NOTES: &str = "\
Examples:
  lograft list --prefix job/ --keys-only                 the keys that begin with job/
  lograft list --start 2026-01 --end 2026-04             the keys in this range
  lograft list --sort mod-revision --reverse --limit 3   the three keys that changed last
  lograft list --min-mod-revision 1000                   the keys that changed at revision 1000 or later
  lograft list --count-only                              how many keys there are

Unless sorted by key, a list is limited to the keys that fit into one response.";

#[derive(Debug, Args)]
pub struct GetArgs {
    /// Key to read
    pub key: OsString,
    /// Read the endpoint's local state without consulting the leader; may be stale
    #[arg(long)]
    pub serializable: bool,
    /// Print only the value
    #[arg(long)]
    pub print_value_only: bool,
    /// Write the raw value to this file ("-" for stdout)
    #[arg(long, value_name = "FILE", conflicts_with = "print_value_only")]
    pub value_file: Option<PathBuf>,
    /// Fail with exit code 4 if the key does not exist
    #[arg(long)]
    pub fail: bool,
    #[command(flatten)]
    pub client: ClientArgs,
}

#[derive(Debug, Args)]
pub struct SetArgs {
    /// Key to set
    pub key: OsString,
    /// Value; read from stdin if omitted or "-". Empty stdin is accepted only with "-"
    pub value: Option<OsString>,
    /// Read the raw value from this file
    #[arg(long, value_name = "FILE", conflicts_with = "value")]
    pub value_file: Option<PathBuf>,
    /// Write only if the key's mod_revision equals REVISION (0: only if the key does not exist)
    #[arg(long, value_name = "REVISION")]
    pub if_mod_revision: Option<u64>,
    /// Write only if this lease exists; fences off a lock holder whose lease has expired
    #[arg(long, value_name = "LEASE")]
    pub if_lease: Option<u64>,
    /// Attach the key to this lease; the key is deleted when the lease expires or is revoked
    #[arg(long, value_name = "LEASE", default_value_t = 0, hide_default_value = true)]
    pub lease: u64,
    /// Keep the key's current lease
    #[arg(long, conflicts_with = "lease")]
    pub keep_lease: bool,
    /// Keep the key's current value
    #[arg(long, conflicts_with_all = ["value", "value_file"])]
    pub keep_value: bool,
    /// Idempotency key: a retry with the same ID is applied at most once [default: random]
    #[arg(long, value_name = "ID", value_parser = NonEmptyStringValueParser::new())]
    pub request_id: Option<String>,
    /// Also print the previous value
    #[arg(long)]
    pub prev_kv: bool,
    #[command(flatten)]
    pub client: ClientArgs,
}

#[derive(Debug, Args)]
pub struct DelArgs {
    /// Key to delete
    #[arg(required_unless_present = "prefix")]
    pub key: Option<OsString>,
    /// Delete all keys with this prefix, in atomic batches of up to 50,000
    #[arg(long, conflicts_with_all = ["key", "if_mod_revision"])]
    pub prefix: Option<OsString>,
    /// Delete only if the key's mod_revision equals REVISION
    #[arg(long, value_name = "REVISION")]
    pub if_mod_revision: Option<u64>,
    /// Also print the previous value
    #[arg(long)]
    pub prev_kv: bool,
    #[command(flatten)]
    pub client: ClientArgs,
}

#[derive(Debug, Args)]
pub struct ListArgs {
    /// List only keys with this prefix
    #[arg(long, default_value = "", hide_default_value = true)]
    pub prefix: OsString,
    /// Start of the key range (inclusive)
    #[arg(long, value_name = "KEY", value_parser = not_empty())]
    pub start: Option<OsString>,
    /// End of the key range (exclusive)
    #[arg(long, value_name = "KEY", value_parser = not_empty())]
    pub end: Option<OsString>,
    /// Resume the listing after this key
    #[arg(long, value_name = "KEY", default_value = "", hide_default_value = true)]
    pub start_after: OsString,
    /// Sort field
    #[arg(long, value_name = "WHAT", value_enum, default_value_t = SortBy::Key)]
    pub sort: SortBy,
    /// Reverse the sort order
    #[arg(long)]
    pub reverse: bool,
    /// Print at most this many keys (0 for no limit)
    #[arg(long, value_name = "KEYS", default_value_t = 0)]
    pub limit: u64,
    /// Print only the keys
    #[arg(long)]
    pub keys_only: bool,
    /// Print only the number of keys
    #[arg(long, conflicts_with_all = ["limit", "keys_only", "start_after"])]
    pub count_only: bool,
    /// List only keys last modified at or after this revision
    #[arg(long, value_name = "REVISION", default_value_t = 0, hide_default_value = true)]
    pub min_mod_revision: u64,
    /// List only keys last modified at or before this revision
    #[arg(long, value_name = "REVISION", default_value_t = 0, hide_default_value = true)]
    pub max_mod_revision: u64,
    /// List only keys created at or after this revision
    #[arg(long, value_name = "REVISION", default_value_t = 0, hide_default_value = true)]
    pub min_create_revision: u64,
    /// List only keys created at or before this revision
    #[arg(long, value_name = "REVISION", default_value_t = 0, hide_default_value = true)]
    pub max_create_revision: u64,
    /// Read the endpoint's local state without consulting the leader; may be stale
    #[arg(long)]
    pub serializable: bool,
    #[command(flatten)]
    pub client: ClientArgs,
}

/// The values of `--sort`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum SortBy {
    Key,
    Version,
    CreateRevision,
    ModRevision,
}

impl From<SortBy> for Sort {
    fn from(sort: SortBy) -> Self {
        match sort {
            SortBy::Key => Self::Key,
            SortBy::Version => Self::Version,
            SortBy::CreateRevision => Self::CreateRevision,
            SortBy::ModRevision => Self::ModRevision,
        }
    }
}

/// Keys deleted per request. This is half the server's limit, because other clients may add keys concurrently.
const DELETE_BATCH_KEYS: u32 = 50_000;

/// A page size that every server allows: its limit is far higher.
const SMALL_PAGE: u64 = 100;

/// Reads a key.
fn get(args: &GetArgs) -> Result<(), Failure> {
    let client = client(&args.client)?;
    let key_bytes = bytes(&args.key);
    let request = v1::GetRequest { key_bytes, serializable: args.serializable, ..Default::default() };
    let answer = run(async { Ok(client.get(request).await?) }, "interrupted")?;
    let is_missing = answer.kv.is_none();
    if let (Some(file), Some(kv)) = (&args.value_file, &answer.kv) {
        output::write_file(file, kv.raw_value())?;
    } else if args.value_file.is_none() {
        let format = args.client.write_out;
        output::print_stored(format, &render::get(format, answer, args.print_value_only))?;
    }
    // A missing key writes no --value-file, so fail: otherwise a script could continue with a stale file.
    if is_missing && (args.fail || args.value_file.is_some()) {
        return Err(Failure::new(Code::NoSuchKey, "key not found"));
    }
    Ok(())
}

/// Stores a value.
fn set(args: &SetArgs) -> Result<(), Failure> {
    let client = client(&args.client)?;
    let value = match (args.value.as_deref(), &args.value_file) {
        _ if args.keep_value => Vec::new(),
        (_, Some(file)) => input(Some(file))?,
        (Some(dash), None) if dash == "-" => input(None)?,
        (Some(value), None) => value.as_bytes().to_vec(),
        (None, None) => match input(None)? {
            // An empty value is most likely a mistake: a script without a terminal, a command that printed nothing.
            value if value.is_empty() => {
                let message = "no value was given, and stdin is empty: pass '' to store an empty value";
                return Err(Failure::new(Code::InvalidInput, message));
            }
            value => value,
        },
    };
    let request = v1::SetRequest {
        key_bytes: bytes(&args.key),
        value_bytes: value.into(),
        if_mod_revision: args.if_mod_revision,
        if_lease: args.if_lease,
        lease: args.lease,
        keep_lease: args.keep_lease,
        keep_value: args.keep_value,
        request_id: args.request_id.clone().unwrap_or_default(),
        prev_kv: args.prev_kv,
        ..Default::default()
    };
    let answer = run(async { Ok(client.set(request).await?) }, INTERRUPTED_WRITE)?;
    output::print_stored(args.client.write_out, &render::set(args.client.write_out, answer))
}

/// Deletes a key, or all with a prefix.
fn del(args: &DelArgs) -> Result<(), Failure> {
    let client = client(&args.client)?;
    let Some(key) = &args.key else {
        let prefix_bytes = args.prefix.as_deref().map(bytes).unwrap_or_default();
        if prefix_bytes.is_empty() {
            let why = "an empty prefix would delete every key: use non-empty prefixes, or the HTTP request \
                       DELETE /v1/kv?start=%00";
            return Err(Failure::new(Code::InvalidInput, why));
        }
        let request = v1::DeleteRangeRequest {
            prefix_bytes,
            prev_kv: args.prev_kv,
            limit: DELETE_BATCH_KEYS,
            ..Default::default()
        };
        let answer = run(
            async {
                let mut whole = v1::DeleteRangeResponse { more: true, ..Default::default() };
                let mut is_unsure = false;
                while whole.more {
                    if whole.deleted > 0 {
                        print_stderr(&format!("deleted {} keys so far; continuing", whole.deleted));
                    }
                    let part = match client.delete_range(request.clone()).await {
                        // Deleting a prefix is idempotent, so a retry is safe.
                        Err(Error::UnknownOutcome(why)) if !is_unsure => {
                            print_stderr(&format!(
                                "{why}; deleting the remaining keys: the reported count may be too low"
                            ));
                            is_unsure = true;
                            continue;
                        }
                        part => part?,
                    };
                    is_unsure = false;
                    whole.deleted += part.deleted;
                    whole.prev_kvs.extend(part.prev_kvs);
                    (whole.header, whole.more) = (part.header, part.more);
                }
                Ok(whole)
            },
            INTERRUPTED_WRITE,
        )?;
        return output::print_stored(
            args.client.write_out,
            &render::del_range(args.client.write_out, answer),
        );
    };
    let request = v1::DeleteRequest {
        key_bytes: bytes(key),
        if_mod_revision: args.if_mod_revision,
        prev_kv: args.prev_kv,
        ..Default::default()
    };
    let answer = run(async { Ok(client.delete(request).await?) }, INTERRUPTED_WRITE)?;
    output::print_stored(args.client.write_out, &render::del(args.client.write_out, answer))
}

/// Reads keys in order, page by page.
fn list(args: &ListArgs) -> Result<(), Failure> {
    let client = client(&args.client)?;
    run(
        async {
            let mut whole = v1::ListResponse::default();
            let (mut incomplete, mut changed) = (false, false);
            let mut start_after = bytes(&args.start_after);
            let mut left = args.limit;
            loop {
                // 0 asks for as many keys as the server returns at once. The number left may exceed the server's limit.
                let limit = if (1..=SMALL_PAGE).contains(&left) { left as u32 } else { 0 };
                let request = v1::ListRequest { start_after_bytes: start_after, limit, ..first_page(args) };
                let mut page = client.list(request).await?;
                let last = page.kvs.last().map(|kv| Bytes::copy_from_slice(kv.raw_key()));
                if args.limit > 0 {
                    let remaining = usize::try_from(left).unwrap_or(usize::MAX);
                    page.more |= page.kvs.len() > remaining;
                    page.kvs.truncate(remaining);
                    left -= page.kvs.len() as u64;
                }
                // Later pages may miss concurrent changes. A watch from the first page's revision delivers them.
                let revision = |header: &Option<v1::Header>| header.map(|header| header.revision);
                changed |= whole.header.is_some() && revision(&whole.header) != revision(&page.header);
                whole.header = whole.header.or(page.header);
                whole.more = page.more;
                whole.count = page.count;
                match args.client.write_out {
                    // Print each page immediately, so that a long list is not buffered in memory.
                    Format::Simple if page.count.is_none() => {
                        output::print_stored(Format::Simple, &render::list_lines(&page.kvs, args.keys_only))?;
                    }
                    Format::Simple | Format::Json | Format::Table => whole.kvs.append(&mut page.kvs),
                }
                match last {
                    Some(last) if page.more && (args.limit == 0 || left > 0) => {
                        if args.sort != SortBy::Key {
                            incomplete = true;
                            break;
                        }
                        if output::is_closed() {
                            return Ok(());
                        }
                        start_after = last;
                    }
                    _ => break,
                }
            }
            let whole_revision = whole.header;
            output::print_stored(
                args.client.write_out,
                &render::list(args.client.write_out, whole, args.keys_only),
            )?;
            if changed {
                let revision = whole_revision.map_or(0, |header| header.revision);
                print_stderr(&format!(
                    "keys changed during the listing: the output is complete as of revision {revision}, and may \
                     include later changes"
                ));
            }
            if incomplete {
                let message = "too many keys to sort in one response: narrow the range with a longer \
                               --prefix, --start and --end, or --min-mod-revision";
                return Err(Failure::new(Code::Error, message));
            }
            Ok(())
        },
        "interrupted",
    )
}

/// The request for the first page of a list.
fn first_page(args: &ListArgs) -> v1::ListRequest {
    v1::ListRequest {
        prefix_bytes: bytes(&args.prefix),
        start_bytes: args.start.as_deref().map(bytes).unwrap_or_default(),
        end_bytes: args.end.as_deref().map(bytes).unwrap_or_default(),
        keys_only: args.keys_only,
        count_only: args.count_only,
        serializable: args.serializable,
        reverse: args.reverse,
        sort: Sort::from(args.sort).into(),
        min_mod_revision: args.min_mod_revision,
        max_mod_revision: args.max_mod_revision,
        min_create_revision: args.min_create_revision,
        max_create_revision: args.max_create_revision,
        ..Default::default()
    }
}

/// A parser that rejects an empty argument, which the wire format cannot distinguish from an absent one.
pub fn not_empty() -> impl TypedValueParser<Value = OsString> {
    let check = |text: OsString| {
        if text.is_empty() { Err("must not be empty; omit the flag instead") } else { Ok(text) }
    };
    OsStringValueParser::new().try_map(check)
}

/// Returns the raw bytes of an argument.
pub fn bytes(argument: &OsStr) -> Bytes {
    Bytes::copy_from_slice(argument.as_bytes())
}
