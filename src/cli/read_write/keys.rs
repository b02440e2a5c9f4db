//! The subcommands that read and write keys.

use std::ffi::{OsStr, OsString};
use std::os::unix::ffi::OsStrExt;
use std::path::PathBuf;
use std::time::Duration;

use bytes::Bytes;
use clap::builder::{NonEmptyStringValueParser, OsStringValueParser, TypedValueParser};
use clap::{Args, ValueEnum};

use crate::cli::args::{ClientArgs, Format, MessageArg};
use crate::cli::configuration::history::Past;
use crate::cli::coordinate::lease;
use crate::cli::exit::{Code, Failure};
use crate::cli::render;
use crate::cli::subcommands::{INTERRUPTED_WRITE, client, input, run, write_failure};
use crate::cli::terminal::hint;
use crate::cli::terminal::output;
use lograft_client::v1::list_request::Sort;
use lograft_client::v1::op::Op;
use lograft_client::v1::op_result::Result as OpResult;
use lograft_client::{Client, Error, v1};
use lograft_node::config::limits::MAX_LIST_KEYS;

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  lograft get greeting                     print the key, then the value
  lograft get greeting --at 10m            as it was ten minutes ago
  lograft get greeting --revision 812      as it was at revision 812; see `lograft history`
  lograft get logo --value-file logo.png   write the value to a file
  lograft get greeting -w table            also print its mod_revision, for `set --if-mod-revision`
  lograft get --prefix job/                print all keys that begin with job/; or: get job/ --prefix")]
pub struct GetArgs {
    /// Key to read
    #[arg(required_unless_present = "prefix")]
    pub key: Option<OsString>,
    #[command(flatten)]
    pub past: Past,
    /// Read all keys with this prefix, like `list`
    #[arg(long, conflicts_with = "value_file")]
    pub prefix: Option<Option<OsString>>,
    /// With --prefix, print at most this many keys
    #[arg(long, value_name = "KEYS", requires = "prefix")]
    pub limit: Option<u64>,
    /// With --prefix, print only the keys
    #[arg(long, requires = "prefix", conflicts_with_all = ["print_value_only", "value_file"])]
    pub keys_only: bool,
    /// Read the endpoint's local state without consulting the leader; may be stale
    #[arg(long)]
    pub serializable: bool,
    /// Print only the value
    #[arg(long)]
    pub print_value_only: bool,
    /// Write the raw value to this file ("-" for stdout); a new file gets mode 0600
    #[arg(long, value_name = "FILE", conflicts_with = "print_value_only")]
    pub value_file: Option<PathBuf>,
    /// Fail with exit code 4 if the key does not exist
    #[arg(long)]
    pub fail: bool,
    #[command(flatten)]
    pub client: ClientArgs,
}

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  lograft set greeting hello
  lograft set answer -- -42                      store a value that begins with a dash
  printf hello | lograft set greeting            store the value from stdin, byte for byte
  lograft set logo --value-file logo.png         store a file
  lograft set banner 'back soon' --ttl 10m       delete the key after ten minutes
  lograft set limit 20 --if-value 10             store it only if the value is still 10
  lograft set limit 20 --if-mod-revision 7       store it only if the key was last changed at revision 7
  lograft set lock mine --if-mod-revision 0      store it only if the key does not exist
  lograft set empty ''                           store an empty value; empty stdin is rejected

If the response is lost, the write is retried and applied only once. If no response arrives in time, the exit code is 1
and stderr says \"outcome unknown\". With --request-id, you can safely rerun the command.")]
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
    /// Write only if the key exists and has this value
    #[arg(long, value_name = "VALUE", conflicts_with = "if_mod_revision")]
    pub if_value: Option<OsString>,
    /// Write only if this lease exists; fences off a lock holder whose lease has expired
    #[arg(long, value_name = "LEASE")]
    pub if_lease: Option<u64>,
    /// Attach the key to this lease; the key is deleted when the lease expires or is revoked
    #[arg(long, value_name = "LEASE", default_value_t = 0, hide_default_value = true)]
    pub lease: u64,
    /// Delete the key after this time, such as 10m
    #[arg(long, value_name = "DURATION", value_parser = lease::ttl)]
    #[arg(conflicts_with_all = ["lease", "keep_lease"])]
    pub ttl: Option<Duration>,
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
    pub why: MessageArg,
    #[command(flatten)]
    pub client: ClientArgs,
}

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  lograft ls job/                                        the keys that begin with job/, and their values
  lograft list --prefix job/ --keys-only                 only the keys
  lograft list --start 2026-01 --end 2026-04             the keys in this range
  lograft list --sort mod-revision --reverse --limit 3   the three keys that changed last
  lograft list --min-mod-revision 1000                   the keys that changed at revision 1000 or later
  lograft list --count-only                              how many keys there are
  lograft list --prefix job/ --revision 812              the keys as they were at revision 812

All keys are read at one revision. Unless sorted by key, a list is limited to the keys that fit into one response.")]
pub struct ListArgs {
    /// List only keys with this prefix
    #[arg(value_name = "PREFIX")]
    pub argument: Option<OsString>,
    /// The same as the argument PREFIX
    #[arg(long)]
    pub prefix: Option<Option<OsString>>,
    /// Start of the key range (inclusive)
    #[arg(long, value_name = "KEY", value_parser = not_empty())]
    pub start: Option<OsString>,
    /// End of the key range (exclusive)
    #[arg(long, value_name = "KEY", value_parser = not_empty())]
    pub end: Option<OsString>,
    /// Resume the listing after this key
    #[arg(long, value_name = "KEY", default_value = "", hide_default_value = true)]
    pub start_after: OsString,
    #[command(flatten)]
    pub past: Past,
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

/// The keys that an argument and `--prefix` select together.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Target<'a> {
    Key(&'a OsStr),
    Prefix(&'a OsStr),
}

impl<'a> Target<'a> {
    /// Accepts `KEY`, `--prefix PREFIX`, and etcdctl's `PREFIX --prefix`. Neither selects the empty prefix.
    pub fn parse(key: &'a Option<OsString>, prefix: &'a Option<Option<OsString>>) -> Result<Self, Failure> {
        let wrong = |why: &str| Err(Failure::new(Code::BadArguments, format!("{why} (see --help)")));
        match (key, prefix) {
            (Some(key), None) => Ok(Self::Key(key)),
            (Some(prefix), Some(None)) | (None, Some(Some(prefix))) => Ok(Self::Prefix(prefix)),
            (None, None) => Ok(Self::Prefix(OsStr::new(""))),
            (None, Some(None)) => wrong("--prefix needs a prefix: write --prefix PREFIX, or PREFIX --prefix"),
            (Some(_), Some(Some(_))) => {
                wrong("an argument cannot be used with --prefix PREFIX: omit one of them")
            }
        }
    }
}

/// What is printed of each key of a list.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Columns {
    Both,
    Keys,
    /// Applies only to the simple format.
    Values,
}

/// Reads a key, or all with a prefix.
pub fn get(args: &GetArgs) -> Result<(), Failure> {
    let target = Target::parse(&args.key, &args.prefix)?;
    let client = client(&args.client)?;
    let is_found = match target {
        Target::Key(key) => {
            let read = async {
                let is_found = get_key(&client, args, key).await?;
                let key = key.as_bytes();
                // Only a final slash is worth a hint, because scripts test for missing keys.
                if !is_found && !hint::wildcard(key) && key.ends_with(b"/") {
                    hint::keys_below(client.raw(), key).await;
                }
                Ok(is_found)
            };
            run(read, "interrupted")?
        }
        Target::Prefix(prefix) => run(get_prefix(&client, args, prefix), "interrupted")?,
    };
    // A missing key writes no --value-file, so fail: otherwise a script could continue with a stale file.
    if !is_found && (args.fail || args.value_file.is_some()) {
        return Err(Failure::new(Code::NoSuchKey, "key not found"));
    }
    Ok(())
}

/// Prints a key, and returns whether it exists.
async fn get_key(client: &Client, args: &GetArgs, key: &OsStr) -> Result<bool, Failure> {
    let format = args.client.write_out;
    let serializable = args.serializable;
    let keys = v1::DiffRequest { key_bytes: bytes(key), serializable, ..Default::default() };
    let revision = args.past.revision(client.raw(), keys).await?;

    // JSON and tables show the whole response.
    if format != Format::Simple && args.value_file.is_none() {
        let request = v1::GetRequest { key_bytes: bytes(key), revision, serializable, ..Default::default() };
        let answer = client.raw().get(request).await?;
        let is_found = answer.kv.is_some();
        output::print_stored(format, &render::get(format, answer))?;
        return Ok(is_found);
    }
    let get = client.get(key.as_bytes()).at_revision(revision);
    let get = if args.serializable { get.serializable() } else { get };
    let Some(entry) = get.await? else { return Ok(false) };
    match &args.value_file {
        Some(file) => output::write_file(file, entry.value())?,
        None if args.print_value_only => output::print_stored(format, &[entry.value(), b"\n"].concat())?,
        None => output::print_stored(format, &[entry.key(), b"\n", entry.value(), b"\n"].concat())?,
    }
    Ok(true)
}

/// Prints the keys with a prefix, and returns whether there are any.
async fn get_prefix(client: &Client, args: &GetArgs, prefix: &OsStr) -> Result<bool, Failure> {
    let request = v1::ListRequest {
        prefix_bytes: bytes(prefix),
        serializable: args.serializable,
        ..Default::default()
    };
    let request = at_past(client, request, &args.past).await?;
    let columns = match (args.keys_only, args.print_value_only) {
        (true, _) => Columns::Keys,
        (false, true) => Columns::Values,
        (false, false) => Columns::Both,
    };
    let format = args.client.write_out;
    let render = |list| render::list(format, list, args.keys_only);
    Ok(print_list(client, request, args.limit.unwrap_or(0), columns, format, render).await? > 0)
}

/// Stores a value.
pub fn set(args: &SetArgs) -> Result<(), Failure> {
    let client = client(&args.client)?.with_message(&args.why.message);
    let value = match (args.value.as_deref(), &args.value_file) {
        _ if args.keep_value => Vec::new(),
        (_, Some(file)) => input(Some(file))?,
        (Some(dash), None) if dash == "-" => input(None)?,
        (Some(value), None) => value.as_bytes().to_vec(),
        (None, None) => match input(None)? {
            // An empty value is most likely a mistake: a script without a terminal, a command that printed nothing.
            value if value.is_empty() => {
                let message = "no value was given, and stdin is empty: pass '' to store an empty value";
                return Err(Failure::invalid(message));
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
        ttl_ms: args.ttl.map(|ttl| ttl.as_millis().try_into().unwrap_or(u64::MAX)),
        keep_value: args.keep_value,
        request_id: args.request_id.clone().unwrap_or_default(),
        prev_kv: args.prev_kv,
        ..Default::default()
    };
    let answer = run(send_set(&client, args, request), INTERRUPTED_WRITE)?;
    output::print_stored(args.client.write_out, &render::set(args.client.write_out, answer))
}

/// Sends a Set with `--if-value`. Unlike [`Client::set`], it combines that with every field of the request.
async fn send_set(
    client: &Client,
    args: &SetArgs,
    request: v1::SetRequest,
) -> Result<v1::SetResponse, Failure> {
    let written = match &args.if_value {
        Some(expected) => set_if_value(client, request, expected).await,
        None => client.raw().set(request).await,
    };
    written.map_err(|error| write_failure(error, args.if_lease.is_some()))
}

/// Executes a Set in a transaction that compares the key's value.
async fn set_if_value(
    client: &Client,
    mut set: v1::SetRequest,
    expected: &OsStr,
) -> Result<v1::SetResponse, Error> {
    let key_bytes = set.key_bytes.clone();
    let compare = v1::Compare {
        key_bytes: key_bytes.clone(),
        operand: Some(v1::compare::Operand::ValueBytes(bytes(expected))),
        ..Default::default()
    };
    let txn = v1::TxnRequest {
        if_lease: set.if_lease.take(),
        request_id: std::mem::take(&mut set.request_id),
        compare: vec![compare],
        success: vec![v1::Op { op: Some(Op::Set(set)) }],
        ..Default::default()
    };
    let mut answer = client.raw().txn(txn).await?;
    if let Some(OpResult::Set(set)) = answer.results.pop().and_then(|result| result.result) {
        return Ok(v1::SetResponse { header: answer.header, ..set });
    }
    let key = key_bytes.escape_ascii();
    let message =
        format!("not applied: the condition failed: key \"{key}\" has another value, or does not exist");
    Err(Error::ConditionFailed { found: 0, message })
}

/// Lists keys.
pub fn list(args: &ListArgs) -> Result<(), Failure> {
    let (Target::Key(prefix) | Target::Prefix(prefix)) = Target::parse(&args.argument, &args.prefix)?;
    let client = client(&args.client)?;
    let columns = if args.keys_only { Columns::Keys } else { Columns::Both };
    let format = args.client.write_out;
    let render = |list| render::list(format, list, args.keys_only);
    let printed = async {
        let request = at_past(&client, first_page(args, prefix), &args.past).await?;
        print_list(&client, request, args.limit, columns, format, render).await
    };
    run(printed, "interrupted").map(drop)
}

/// Sets the revision of a list.
async fn at_past(client: &Client, list: v1::ListRequest, past: &Past) -> Result<v1::ListRequest, Failure> {
    let keys = v1::DiffRequest {
        prefix_bytes: list.prefix_bytes.clone(),
        start_bytes: list.start_bytes.clone(),
        end_bytes: list.end_bytes.clone(),
        serializable: list.serializable,
        ..Default::default()
    };
    Ok(v1::ListRequest { revision: past.revision(client.raw(), keys).await?, ..list })
}

/// Prints at most `limit` keys (0 for no limit), page by page, all at one revision. Returns how many it printed.
///
/// `render` gets the whole list, without the keys that were already printed page by page.
pub(crate) async fn print_list(
    client: &Client,
    mut request: v1::ListRequest,
    limit: u64,
    columns: Columns,
    format: Format,
    render: impl FnOnce(v1::ListResponse) -> Vec<u8>,
) -> Result<usize, Failure> {
    request.keys_only = columns == Columns::Keys;
    let mut whole = v1::ListResponse::default();
    let mut left = limit;
    let mut count = 0;
    let incomplete = loop {
        // 0 asks for as many keys as the server returns at once. The number left may exceed the server's limit.
        request.limit = if left <= MAX_LIST_KEYS.into() { left as u32 } else { 0 };
        let mut page = client.raw().list_page(&mut request).await?;
        let can_continue = page.more && !page.kvs.is_empty();
        if limit > 0 {
            let remaining = usize::try_from(left).unwrap_or(usize::MAX);
            page.more |= page.kvs.len() > remaining;
            page.kvs.truncate(remaining);
            left -= page.kvs.len() as u64;
        }
        count += page.kvs.len();
        whole.header = whole.header.or(page.header);
        whole.more = page.more;
        whole.count = page.count;
        match format {
            // Print each page immediately, so that a long list is not buffered in memory.
            Format::Simple if columns == Columns::Values => {
                output::print_stored(format, &render::value_lines(&page.kvs))?;
            }
            Format::Simple => {
                output::print_stored(format, &render::list_lines(&page.kvs, request.keys_only))?
            }
            Format::Json | Format::Table => whole.kvs.append(&mut page.kvs),
        }
        if !can_continue || limit > 0 && left == 0 {
            break false;
        }
        if request.sort() != Sort::Key {
            break true;
        }
        if output::is_closed() {
            return Ok(count);
        }
    };
    if count == 0 && whole.count.unwrap_or(0) == 0 {
        hint::wildcard(&request.prefix_bytes);
    }
    output::print_stored(format, &render(whole))?;
    if incomplete {
        let message = "too many keys to sort in one response: narrow the range with a longer --prefix, --start \
                       and --end, or --min-mod-revision";
        return Err(Failure::error(message));
    }
    Ok(count)
}

/// The request for the first page of a list.
fn first_page(args: &ListArgs, prefix: &OsStr) -> v1::ListRequest {
    v1::ListRequest {
        prefix_bytes: bytes(prefix),
        start_bytes: args.start.as_deref().map(bytes).unwrap_or_default(),
        end_bytes: args.end.as_deref().map(bytes).unwrap_or_default(),
        start_after_bytes: bytes(&args.start_after),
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
        if text.is_empty() { Err("must not be empty; omit it instead") } else { Ok(text) }
    };
    OsStringValueParser::new().try_map(check)
}

/// Returns the raw bytes of an argument.
pub fn bytes(argument: &OsStr) -> Bytes {
    Bytes::copy_from_slice(argument.as_bytes())
}
