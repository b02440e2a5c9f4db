//! `lograft history`, `diff` and `compact`, and the arguments that they share with `undo` and the reads.

use std::ffi::OsString;
use std::time::{Duration, UNIX_EPOCH};

use bytes::Bytes;
use clap::{ArgGroup, Args, Subcommand};
use futures_util::future::join_all;

use super::import::{Exclusions, copy};
use super::secrets::{Reveal, Sides};
use crate::cli::args::{ClientArgs, Format, parse_revision};
use crate::cli::exit::{Code, Failure, print_stderr};
use crate::cli::read_write::keys::{Target, bytes, not_empty};
use crate::cli::render::history as render;
use crate::cli::render::history::{ChangeLines, Detail};
use crate::cli::subcommands::{INTERRUPTED_WRITE, client_endpoint, raw_client, run};
use crate::cli::terminal::confirm::confirm;
use crate::cli::terminal::hint;
use crate::cli::terminal::output;
use lograft_client::{Error, Options, RawClient, Reason, v1};
use lograft_config::{parse_duration, parse_size};
use lograft_node::config::limits::{MAX_LARGE_PAGE_CHANGES, MAX_LIST_KEYS};
use lograft_os::clock::unix_time_ms;
pub use lograft_types::shell::prefix_flag;

/// How long `history keep` waits for a member's snapshot by default, as `lograft snapshot` does.
const SNAPSHOT_TIMEOUT: Duration = Duration::from_secs(600);

/// The keys whose history is read or reverted.
#[derive(Debug, Args)]
pub struct Selection {
    /// Key to select
    #[arg(value_parser = not_empty())]
    pub key: Option<OsString>,
    /// Select all keys with this prefix
    #[arg(long, value_parser = not_empty())]
    pub prefix: Option<Option<OsString>>,
}

impl Selection {
    /// Checks that the selection is `KEY`, `--prefix PREFIX`, `PREFIX --prefix` or nothing.
    pub fn check(&self) -> Result<(), Failure> {
        Target::parse(&self.key, &self.prefix).map(drop)
    }

    /// Whether neither a key nor a prefix is given, which selects all keys.
    pub fn is_all(&self) -> bool {
        self.key.is_none() && self.prefix.is_none()
    }

    pub fn key_bytes(&self) -> Bytes {
        self.key.as_deref().filter(|_| self.prefix.is_none()).map(bytes).unwrap_or_default()
    }

    pub fn prefix_bytes(&self) -> Bytes {
        let prefix = self.prefix.as_ref().and_then(|prefix| prefix.as_ref().or(self.key.as_ref()));
        prefix.map(|prefix| bytes(prefix)).unwrap_or_default()
    }

    /// Suggests `--prefix` if the selection is a key that ends with a slash or has keys below it. Call this when the
    /// selection had no changes.
    pub async fn suggest_prefix(&self, client: &RawClient) {
        let key = self.key_bytes();
        if !hint::wildcard(&self.prefix_bytes()) && !key.is_empty() && !hint::wildcard(&key) {
            hint::keys_below(client, &key).await;
        }
    }
}

/// A period of the history.
#[derive(Debug, Args)]
pub struct Period {
    /// Start this long ago (10m, 2h), or at an RFC 3339 time (2026-12-30T08:30:00Z)
    #[arg(long, value_name = "WHEN", value_parser = Since::parse_past, conflicts_with = "from")]
    pub since: Option<Since>,
    /// Start with the state at this revision; its own changes are not included
    #[arg(long, value_name = "REVISION", value_parser = parse_revision)]
    pub from: Option<u64>,
    /// End with the changes of this revision [default: the current revision]
    #[arg(long, value_name = "REVISION", value_parser = parse_revision)]
    pub to: Option<u64>,
}

impl Period {
    /// The `since_ms` and `since_time_ms` of a request.
    pub fn since_fields(&self) -> (u64, u64) {
        self.since.map_or((0, 0), Since::fields)
    }
}

/// The state that a read returns: by default the current one.
#[derive(Debug, Args)]
pub struct Past {
    /// Read the state at this revision [default: the current revision]
    #[arg(long, value_name = "REVISION", value_parser = parse_revision)]
    revision: Option<u64>,
    /// Read the state of this long ago (10m, 2h), or at an RFC 3339 time (2026-12-30T08:30:00Z)
    #[arg(long, value_name = "WHEN", value_parser = Since::parse_past, conflicts_with = "revision")]
    at: Option<Since>,
}

impl Past {
    /// Returns the `revision` of a read; 0 for the current state. `keys` selects what will be read: the history and
    /// the caller's permissions differ between keys.
    pub async fn revision(&self, client: &RawClient, keys: v1::DiffRequest) -> Result<u64, Failure> {
        let (since_ms, since_time_ms) = match self.at {
            None => return Ok(self.revision.unwrap_or(0)),
            // A period starts just before its time, but the state at a time includes the changes of that time.
            Some(Since::Time { unix_ms }) => (0, unix_ms + 1),
            Some(ago @ Since::Ago { .. }) => ago.fields(),
        };
        let mut request = v1::DiffRequest { since_ms, since_time_ms, keys_only: true, limit: 1, ..keys };
        match client.diff_page(&mut request).await {
            Ok(page) => Ok(page.from_revision),
            Err(error) => match error.oldest_revision() {
                Some(oldest) => {
                    Err(with_hint(error, &format!("for the oldest state, use --revision {oldest}")))
                }
                None => Err(error.into()),
            },
        }
    }
}

/// The value of `--since` or `--at`. A duration is sent as such, so that only the server's clock matters.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Since {
    Ago { duration_ms: u64 },
    Time { unix_ms: u64 },
}

impl Since {
    /// Ten years: longer than any history reaches back.
    const LONGEST: Duration = Duration::from_secs(10 * 31_557_600);

    const fn fields(self) -> (u64, u64) {
        match self {
            Self::Ago { duration_ms } => (duration_ms, 0),
            Self::Time { unix_ms } => (0, unix_ms),
        }
    }

    /// Like [`Self::parse`], but rejects the future, for which a command would report the present.
    fn parse_past(text: &str) -> Result<Self, String> {
        /// The time may come from a node's clock.
        const MAX_SKEW_MS: u64 = 60_000;

        match Self::parse(text)? {
            Self::Time { unix_ms } if unix_ms > unix_time_ms() + MAX_SKEW_MS => {
                Err("this time is in the future: check its time zone".to_owned())
            }
            since => Ok(since),
        }
    }

    pub(crate) fn parse(text: &str) -> Result<Self, String> {
        if !text.contains([':', '-']) {
            let duration = parse_duration(text, Duration::from_millis(1)..=Self::LONGEST)?;
            return Ok(Self::Ago { duration_ms: duration.as_millis() as u64 });
        }
        parse_time_ms(text).map(|unix_ms| Self::Time { unix_ms }).ok_or_else(|| {
            format!("{text:?} is not an RFC 3339 time: write 2026-12-30T08:30:00Z, or a duration such as 10m")
        })
    }
}

/// Parses an RFC 3339 time after the Unix epoch into milliseconds. `humantime` alone accepts only UTC.
pub(crate) fn parse_time_ms(text: &str) -> Option<u64> {
    let text = text.to_ascii_uppercase().replacen(' ', "T", 1);
    let (local, offset_minutes) = match text.strip_suffix('Z') {
        Some(local) => (local, 0),
        None => {
            let (local, offset) = text.split_at(text.rfind(['+', '-'])?);
            let (hours, minutes) = offset[1..].split_once(':')?;
            let number = |digits: &str, end| digits.parse::<i64>().ok().filter(|number| *number < end);
            let minutes = number(hours, 24)? * 60 + number(minutes, 60)?;
            (local, if offset.starts_with('-') { -minutes } else { minutes })
        }
    };
    let local = humantime::parse_rfc3339(&format!("{local}Z")).ok()?.duration_since(UNIX_EPOCH).ok()?;
    (local.as_millis() as u64).checked_add_signed(-offset_minutes * 60_000).filter(|unix_ms| *unix_ms > 0)
}

#[derive(Debug, Args)]
#[command(disable_help_subcommand = true)]
#[command(after_help = "\
Examples:
  lograft history app/limit                      who changed this key, and when
  lograft history app/limit --diff --limit 3     what its last three changes did
  lograft history --prefix app/ --since 1h       the changes of the last hour, including deletions
  lograft history --prefix app/ --user bob       the changes that bob has made
  lograft history --revision 812 --values        what revision 812 wrote
  lograft history keep 1GiB                      set a fixed limit for the history
  lograft history -- keep                        the changes of a key named keep

A prefix also has the changes of the schemas that lie within it.
Times are in UTC. The user is \"-\" if auth was disabled, or if a lease expired.")]
pub struct HistoryArgs {
    #[command(flatten)]
    pub selection: Selection,
    #[command(flatten)]
    pub period: Period,
    /// List exactly the changes of this revision
    #[arg(long, value_name = "REVISION", value_parser = parse_revision, conflicts_with_all = ["since", "from", "to"])]
    pub revision: Option<u64>,
    /// Print at most this many changes (0 for no limit)
    #[arg(long, value_name = "CHANGES", default_value_t = 0)]
    pub limit: u64,
    /// List only the changes that this user has made
    #[arg(long, value_name = "NAME", value_parser = clap::builder::NonEmptyStringValueParser::new())]
    pub user: Option<String>,
    /// Omit the keys of locks and elections
    #[arg(long)]
    pub no_locks: bool,
    /// Also print the value that each change wrote
    #[arg(long)]
    pub values: bool,
    /// Also print each change as a unified diff
    #[arg(long, conflicts_with = "values")]
    pub diff: bool,
    #[command(flatten)]
    pub secrets: Reveal,
    #[command(flatten)]
    pub client: ClientArgs,
    #[command(subcommand)]
    pub subcommand: Option<HistoryCommand>,
}

#[derive(Debug, Subcommand)]
pub enum HistoryCommand {
    /// Show or set how much history the cluster keeps
    Keep(KeepArgs),
}

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  lograft history keep            show the size of the history, and how far back it reaches
  lograft history keep 1GiB       set a hard limit for the cluster, within what memory and the quota leave
  lograft history keep default    keep the last ten minutes and some older changes: 288 MiB for small data

At the limit, the prefix that uses the most loses its oldest changes first. With a lower limit, each
member writes a snapshot, so that it can restart with less memory. The command waits for that, and warns
about members that do not confirm it.")]
pub struct KeepArgs {
    /// New limit, such as 256MiB, or "default"; if omitted, show the current one
    #[arg(value_name = "SIZE", value_parser = parse_limit)]
    pub limit_bytes: Option<u64>,
    #[command(flatten)]
    pub client: ClientArgs,
}

/// Parses a history limit. On the wire 0 means the default, so a literal 0 is rejected.
fn parse_limit(text: &str) -> Result<u64, String> {
    if text == "default" {
        return Ok(0);
    }
    let size = parse_size(text).filter(|size| *size > 0);
    size.ok_or_else(|| {
        format!("{text:?} is not a size: use a positive integer with the unit KiB, MiB or GiB, or default")
    })
}

#[derive(Debug, Args)]
#[command(group = ArgGroup::new("start").args(["since", "from", "other"]).required(true))]
#[command(after_help = "\
Examples:
  lograft diff prod/ staging/                            what a copy of staging/ to prod/ would change
  lograft diff --prefix app/ --since 10m                 what changed in the last ten minutes
  lograft diff app/limit --from 812 --to 900             compare a key at two revisions
  lograft diff --since 2026-12-30T08:30:00+01:00         compare all keys with their state at this time

Text values are printed as a unified diff, binary values by their sizes.
The exit code is 0 even if keys differ.")]
pub struct DiffArgs {
    #[command(flatten)]
    pub selection: Selection,
    /// Compare with this key instead of the past; both are prefixes if they end with a slash, or with --prefix
    #[arg(value_parser = not_empty(), conflicts_with = "to")]
    pub other: Option<OsString>,
    #[command(flatten)]
    pub exclusions: Exclusions,
    #[command(flatten)]
    pub period: Period,
    #[command(flatten)]
    pub secrets: Reveal,
    #[command(flatten)]
    pub client: ClientArgs,
}

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  lograft compact              discard all history, for example to purge a deleted secret
  lograft compact 812 --yes    discard the history before revision 812, without asking

History is bounded automatically, so routine compaction is not needed. Compaction cannot be undone.
If a running member's files still hold the discarded values, the command names them, and exits with 1.")]
pub struct CompactArgs {
    /// Oldest revision that stays readable [default: the current revision]
    #[arg(value_parser = parse_revision)]
    pub revision: Option<u64>,
    /// Do not ask for confirmation; required if stdin is not a terminal
    #[arg(short, long)]
    pub yes: bool,
    #[command(flatten)]
    pub client: ClientArgs,
}

/// Lists past changes, or runs `history keep`.
pub fn history(args: &HistoryArgs) -> Result<(), Failure> {
    args.selection.check()?;
    let Some(HistoryCommand::Keep(keep_args)) = &args.subcommand else { return changes(args) };
    let Period { since, from, to } = args.period;
    let has_period = since.is_some() || from.is_some() || to.is_some() || args.revision.is_some();
    if !args.selection.is_all()
        || has_period
        || args.limit > 0
        || args.values
        || args.diff
        || args.secrets.reveal
        || args.user.is_some()
        || args.no_locks
    {
        let why = "`history keep` takes only a size: for a key named keep, write `history -- keep`";
        return Err(Failure::new(Code::BadArguments, why));
    }
    keep(keep_args)
}

/// Lists past changes, page by page.
fn changes(args: &HistoryArgs) -> Result<(), Failure> {
    let client = raw_client(&args.client)?;
    let format = args.client.write_out;
    let detail = match (args.values, args.diff) {
        (_, true) => Detail::Diff,
        (true, false) => Detail::Value,
        (false, false) => Detail::None,
    };
    let (since_ms, since_time_ms) = args.period.since_fields();
    let mut request = v1::ChangesRequest {
        key_bytes: args.selection.key_bytes(),
        prefix_bytes: args.selection.prefix_bytes(),
        from_revision: args.period.from.unwrap_or(0),
        to_revision: args.period.to.unwrap_or(0),
        since_ms,
        since_time_ms,
        values: detail != Detail::None,
        user: args.user.clone().unwrap_or_default(),
        no_locks: args.no_locks,
        schemas: true,
        ..Default::default()
    };
    if let Some(revision) = args.revision {
        // Revision 1 is the empty store, and a `from_revision` of 0 would mean no lower bound.
        request.from_revision = (revision - 1).max(1);
        request.to_revision = revision;
    }
    let mut too_short = None;
    let with_keys = args.selection.key_bytes().is_empty();
    let all = async {
        let mut whole = v1::ChangesResponse::default();
        let mut lines = ChangeLines::new(with_keys, detail);
        let mut left = args.limit;
        let mut is_empty = true;
        loop {
            // A page must not exceed the limit, because its token would skip the changes that are cut off.
            let has_room = left >= MAX_LARGE_PAGE_CHANGES.into();
            request.limit = if has_room { 0 } else { left.min(MAX_LIST_KEYS.into()) as u32 };
            let mut page = match client.changes_page(&mut request).await {
                Ok(page) => page,
                // List the changes that remain, and apply the start time here.
                Err(error) if starts_before_history(&client, &request, &error).await => {
                    request.since_ms = 0;
                    request.since_time_ms = 0;
                    too_short = Some(error);
                    continue;
                }
                Err(error) => return Err(error.into()),
            };
            let start_ms = if since_ms > 0 { unix_time_ms().saturating_sub(since_ms) } else { since_time_ms };
            if too_short.is_some()
                && let Some(older) = page.changes.iter().position(|change| change.time_ms < start_ms)
            {
                page.compacted_through = page.changes[older].revision;
                page.changes.truncate(older);
                page.next_page_token.clear();
            }
            if detail != Detail::None {
                let of_keys = page.changes.iter_mut().filter(|change| change.schema.is_none());
                let sides = of_keys.map(|change| {
                    let key = Bytes::copy_from_slice(change.raw_key());
                    Sides::past(key, [change.before.as_mut(), change.after.as_mut()])
                });
                args.secrets.mask(&client, sides.collect(), &[]).await?;
            }
            is_empty &= page.changes.is_empty();
            left = left.saturating_sub(page.changes.len() as u64);
            match format {
                Format::Simple => output::print_stored(format, lines.render(&page.changes).as_bytes())?,
                Format::Json | Format::Table => whole.changes.append(&mut page.changes),
            }
            whole =
                v1::ChangesResponse { header: whole.header.or(page.header), changes: whole.changes, ..page };
            if whole.next_page_token.is_empty() || args.limit > 0 && left == 0 || output::is_closed() {
                if is_empty {
                    args.selection.suggest_prefix(&client).await;
                    if args.user.is_some() {
                        print_stderr("no change by that user; users are recorded only while auth is enabled");
                    }
                }
                return Ok(whole);
            }
        }
    };
    let whole = run(all, "interrupted")?;
    output::print_stored(format, render::changes(format, &whole, with_keys, detail).as_bytes())?;
    match (whole.compacted_through, too_short) {
        (0, _) => {}
        (_, Some(error)) => {
            return Err(with_hint(error, "some older changes were compacted and are not shown"));
        }
        (revision, None) => {
            print_stderr(&format!(
                "changes up to revision {revision} may have been compacted, and be missing here"
            ));
        }
    }
    Ok(())
}

/// Whether a request for a first page failed because the history does not reach back to its start time.
async fn starts_before_history(client: &RawClient, request: &v1::ChangesRequest, error: &Error) -> bool {
    let is_compacted = |error: &Error| error.reason() == Some(Reason::Compacted);
    let has_time = request.since_ms > 0 || request.since_time_ms > 0;
    if !has_time || !request.page_token.is_empty() || !is_compacted(error) {
        return false;
    }
    // An end that a restore has skipped fails with the same reason, so ask again without the end.
    let mut open_ended = v1::ChangesRequest { to_revision: 0, limit: 1, ..request.clone() };
    request.to_revision == 0
        || client.changes_page(&mut open_ended).await.is_err_and(|error| is_compacted(&error))
}

/// Sets the history limit if one is given, and shows the status of the history.
fn keep(args: &KeepArgs) -> Result<(), Failure> {
    let client = raw_client(&args.client)?;
    let status = async {
        if let Some(limit_bytes) = args.limit_bytes {
            let before = client.history_status().await?;
            client.set_history_limit(limit_bytes).await?;
            if (1..=before.limit_bytes).contains(&limit_bytes) {
                confirm_snapshots(&client, &args.client).await?;
            }
        }
        Ok(client.history_status().await?)
    };
    let status = run(status, if args.limit_bytes.is_some() { INTERRUPTED_WRITE } else { "interrupted" })?;
    if args.limit_bytes.is_some_and(|limit_bytes| limit_bytes > status.limit_bytes) {
        print_stderr(&format!(
            "the limit is set, but memory or the quota leaves only {} for now: see `lograft doctor`",
            render::size(status.limit_bytes)
        ));
    }
    output::print(&render::status(args.client.write_out, &status))
}

/// Waits for the snapshots that the members write after a lower limit, and warns about those that it cannot confirm.
async fn confirm_snapshots(client: &RawClient, args: &ClientArgs) -> Result<(), Failure> {
    let members = client.status().await?.members;
    let results =
        join_all(members.iter().map(|member| confirm_snapshot(member, members.len() == 1, args))).await;

    for (member, result) in members.iter().zip(&results) {
        if let Err(failure) = result {
            print_stderr(&format!("warning: {} has not confirmed its snapshot: {failure}", member.name));
        }
    }
    if results.iter().any(Result::is_err) {
        print_stderr(
            "the limit is set for the whole cluster, and each running member saves the shorter history by itself. \
             Before you lower the memory limit of a member that has not confirmed it, run \
             `lograft snapshot --endpoints HOST:PORT` once it has caught up",
        );
    }
    Ok(())
}

async fn confirm_snapshot(member: &v1::Member, is_alone: bool, args: &ClientArgs) -> Result<(), Failure> {
    let endpoints = if is_alone {
        // Its advertised URL need not be reachable from here.
        args.endpoints.urls().iter().map(|url| url.endpoint()).collect()
    } else {
        vec![client_endpoint(member).ok_or_else(|| Failure::error("its client URL is unknown"))?]
    };
    let options = args.options(endpoints)?;
    // A linearizable read waits until the member has applied the limit.
    RawClient::new(&options)?.member_list(false).await?;

    let command_timeout = args.command_timeout.unwrap_or(SNAPSHOT_TIMEOUT);
    let client = RawClient::new(&Options { command_timeout, ..options })?;
    let header = client.snapshot().await?.header.unwrap_or_default();
    if header.node_id != member.id {
        return Err(Failure::error("from here, its client URL leads to another node"));
    }
    Ok(())
}

/// Prints the keys that differ between two revisions, page by page.
pub fn diff(args: &DiffArgs) -> Result<(), Failure> {
    args.selection.check()?;
    if let (Some(one), Some(other)) = (&args.selection.key, &args.other) {
        return copy::diff(
            [&bytes(one), &bytes(other)],
            args.selection.prefix.is_some(),
            &args.exclusions,
            args.secrets,
            &args.client,
        );
    }
    let client = raw_client(&args.client)?;
    let format = args.client.write_out;
    let (since_ms, since_time_ms) = args.period.since_fields();
    let prefix = args.selection.prefix_bytes();
    let mut request = v1::DiffRequest {
        key_bytes: args.selection.key_bytes(),
        prefix_bytes: args.selection.prefix_bytes(),
        from_revision: args.period.from.unwrap_or(0),
        to_revision: args.period.to.unwrap_or(0),
        since_ms,
        since_time_ms,
        ..Default::default()
    };
    let all = async {
        let mut whole = v1::DiffResponse::default();
        let mut is_empty = true;
        loop {
            let mut page = client.diff_page(&mut request).await.map_err(suggest_oldest_revision)?;
            is_empty &= page.diffs.is_empty();
            page.diffs.retain(|diff| {
                let rest = diff.raw_key().strip_prefix(&prefix[..]).unwrap_or_default();
                !args.exclusions.names().covers(&[&prefix[..]], rest)
            });
            let sides = page.diffs.iter_mut().map(|diff| {
                Sides::past(
                    Bytes::copy_from_slice(diff.raw_key()),
                    [diff.before.as_mut(), diff.after.as_mut()],
                )
            });
            args.secrets.mask(&client, sides.collect(), &[]).await?;
            match format {
                Format::Simple => output::print_stored(format, render::diff(format, &page).as_bytes())?,
                Format::Json | Format::Table => whole.diffs.append(&mut page.diffs),
            }
            whole = v1::DiffResponse { header: whole.header.or(page.header), diffs: whole.diffs, ..page };
            if !whole.more || output::is_closed() {
                if is_empty {
                    args.selection.suggest_prefix(&client).await;
                }
                return Ok(whole);
            }
        }
    };
    output::print_stored(format, render::diff(format, &run(all, "interrupted")?).as_bytes())
}

/// Discards the history before a revision.
pub fn compact(args: &CompactArgs) -> Result<(), Failure> {
    let client = raw_client(&args.client)?;
    let mut was_sent = false;
    let compaction = async {
        let before = client.history_status().await?;
        let revision = args.revision.unwrap_or(before.header.map_or(0, |header| header.revision));
        // The server rejects a repeated compaction, but without a revision the requested state holds already.
        let is_repeated = args.revision.is_none() && before.compacted_revision >= revision;
        if !args.yes && !is_repeated {
            confirm(&format!("Permanently discard the history before revision {revision}?")).await?;
        }

        was_sent = true;
        let answer = match client.compact(revision).await {
            Err(Error::Compacted(_)) if is_repeated => v1::CompactResponse { header: before.header },
            answer => answer?,
        };
        Ok((revision, answer))
    };
    let (revision, answer) = run(compaction, "interrupted").map_err(|failure| match failure.code {
        Code::Interrupted if was_sent => Failure::new(Code::Interrupted, INTERRUPTED_WRITE),
        _ => failure,
    })?;
    output::print(&render::compacted(args.client.write_out, revision, &answer))
}

/// Converts an error. If the period starts too early, the message names the earliest start that works.
pub fn suggest_oldest_revision(error: Error) -> Failure {
    match error.oldest_revision() {
        Some(oldest) => with_hint(error, &format!("the history is complete with --from {oldest}")),
        None => error.into(),
    }
}

fn with_hint(error: Error, hint: &str) -> Failure {
    let failure = Failure::from(error);
    Failure::new(failure.code, format!("{failure}; {hint}"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn since_is_a_duration_or_a_time_with_its_offset() {
        assert_eq!(Since::parse("1h 30m"), Ok(Since::Ago { duration_ms: 5_400_000 }));
        for text in ["2001-09-09T01:46:40.5Z", "2001-09-09t03:16:40.500+01:30", "2001-09-08 20:46:40.5-05:00"]
        {
            assert_eq!(Since::parse(text), Ok(Since::Time { unix_ms: 1_000_000_000_500 }), "{text}");
        }
        let without_zone = "2001-09-09T01:46:40";
        for text in ["", "0s", "10", "-1h", "2001-09-09", without_zone, "1970-01-01T00:00:00Z", "é-é:é"] {
            assert!(Since::parse(text).is_err(), "{text}");
        }
    }

    #[test]
    fn a_time_may_be_at_most_a_minute_in_the_future() {
        let ahead = |ms: u64| Since::parse_past(&lograft_continuous_backup::format_time(unix_time_ms() + ms));
        assert!(ahead(50_000).is_ok());
        assert!(ahead(600_000).unwrap_err().contains("in the future"));
    }
}
