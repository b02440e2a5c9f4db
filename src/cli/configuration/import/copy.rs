//! `lograft cp` and `mv`, which import keys from the store itself, and `lograft diff` of two prefixes.

use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt;

use bytes::Bytes;
use clap::Args;
use itertools::Itertools;
use lograft_client::{Client, Entry, Error, v1};

use super::super::lifetime::Lifetimes;
use super::file::{Contents, Record};
use super::plan::not_written_after;
use super::{Exclusions, Job, Operation, Preview, UNCHANGED, quote_key};
use crate::cli::args::{ClientArgs, MessageArg};
use crate::cli::exit::{Failure, print_stderr};
use crate::cli::read_write::keys::not_empty;
use crate::cli::render;
use crate::cli::render::history::{text_or_bytes, version_of};
use crate::cli::subcommands::{CtrlC, client, run};
use crate::cli::terminal::{hint, output};

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  lograft cp staging/ prod/ --prefix --dry-run    print what would change; --diff adds the values
  lograft cp staging/ prod/ --prefix --delete     make prod/ equal to staging/
  lograft cp dev/ prod/ --prefix --exclude db     leave prod/db and the keys below it alone
  lograft mv app/old app/new                      rename one key
  lograft mv canary/a/ prod/ --prefix --permanent promote the overrides of a canary

Up to 10,000 writes and 2 MiB are atomic; moving a key takes two writes, which are never separated. The command
stops with exit code 8 if another client changes a key that the plan replaces or removes. If it is atomic, and no
source key has a lease or a TTL, a new key in the source stops it too. The output ends with the command that undoes it.

A key with a TTL keeps its deadline, and replaces a permanent key only with --permanent or --keep-ttls. Keys of
granted leases, such as locks, are left out and named, and the command fails rather than overwrite one. --delete
keeps all keys with a lease or a TTL.")]
pub struct CopyArgs {
    /// Key or prefix to read
    #[arg(value_parser = not_empty())]
    source: OsString,
    /// Key or prefix to write
    #[arg(value_parser = not_empty())]
    target: OsString,
    /// Treat SOURCE and TARGET as prefixes
    #[arg(long)]
    prefix: bool,
    /// Delete the keys of TARGET that SOURCE lacks
    #[arg(long, requires = "prefix")]
    delete: bool,
    #[command(flatten)]
    exclusions: Exclusions,
    /// Make the keys that have a TTL permanent
    #[arg(long)]
    permanent: bool,
    /// Let a key with a TTL replace a permanent one, which then expires
    #[arg(long, conflicts_with = "permanent")]
    keep_ttls: bool,
    #[command(flatten)]
    preview: Preview,
    /// Do not ask for confirmation. Without a terminal, only a --delete of most keys needs this
    #[arg(short, long)]
    yes: bool,
    #[command(flatten)]
    pub why: MessageArg,
    #[command(flatten)]
    pub client: ClientArgs,
}

/// Copies or moves keys.
pub async fn copy(args: &CopyArgs, operation: Operation) -> Result<(), Failure> {
    let source = args.source.as_bytes();
    let target = args.target.as_bytes();
    check_slashes(source, target, args.prefix)?;
    if source == target || args.prefix && (source.starts_with(target) || target.starts_with(source)) {
        return Err(Failure::invalid("the source and the target overlap"));
    }
    let client = client(&args.client)?.with_message(&args.why.message);
    let mut contents = Contents {
        name: quote_key(source),
        prunes: args.delete,
        protects_permanent_keys: !args.keep_ttls,
        prefix: target.to_vec(),
        source_prefix: source.to_vec(),
        exclusions: args.exclusions.clone(),
        ..Contents::default()
    };
    let entries = read(&client, source, args.prefix, 0).await?;
    let newest = entries.iter().map(Entry::revision).max().unwrap_or(0);
    // A guard covers a whole prefix, so a lock or a session in it would fail the transaction.
    let has_leases = entries.iter().any(|entry| entry.lease().is_some());
    let source_guard = (!has_leases).then(|| not_written_after(source, args.prefix, newest));
    let lifetimes = Lifetimes::new(&client).find(&entries).await?;
    for (entry, lifetime) in entries.into_iter().zip(lifetimes) {
        let key = Bytes::from([target, &entry.key()[source.len()..]].concat());
        let carried = lifetime.map(|lifetime| lifetime.for_copy(entry.key())).transpose()?;
        let deadline_ms = match carried.transpose() {
            Ok(_) if args.permanent => None,
            Ok(deadline_ms) => deadline_ms,
            Err(omission) => {
                omission.report(entry.key());
                contents.omitted.insert(key, omission);
                continue;
            }
        };
        if operation == Operation::Move {
            contents.sources.insert(key.clone(), entry.clone());
        }
        contents.records.insert(key, Record { value: entry.into_value(), line: None, deadline_ms });
    }
    if contents.records.is_empty() && !contents.omitted.is_empty() {
        return Err(Failure::invalid("nothing was changed: every selected key is left out"));
    }
    if contents.records.is_empty() {
        if !hint::wildcard(source) && !args.prefix {
            hint::keys_below(client.raw(), source).await;
        }
        return Err(Failure::invalid(format!("nothing was changed: {} selects no key", contents.name)));
    }
    contents.remove_excluded()?;
    let shared = &source[..source.iter().zip(target).take_while(|(one, other)| one == other).count()];
    let mut ctrl_c = CtrlC::listen()?;
    // An undo cannot restore a source that had a TTL, but it can take back a promotion. A permanent source must return.
    let is_promotion = args.permanent && contents.sources.values().all(|source| source.lease().is_some());
    let undoes_source = operation == Operation::Move && !is_promotion;
    let scopes: &[_] = if undoes_source { &[source, target] } else { &[target] };
    // One undo is atomic, but needs the permission for a prefix of both.
    let is_permitted = async { Ok(undoes_source && client.count(shared).await.is_ok()) };
    let common = ctrl_c.interruptible(is_permitted, UNCHANGED).await?.then_some(shared);
    let job = Job {
        operation,
        contents,
        source_guard,
        schema: None,
        preview: args.preview,
        yes: args.yes,
        args: &args.client,
        client,
    };
    job.run(&mut ctrl_c, scopes, common).await
}

/// Prints how two keys or prefixes differ, at one revision.
pub fn diff(
    names: [&[u8]; 2],
    is_prefix: bool,
    exclusions: &Exclusions,
    args: &ClientArgs,
) -> Result<(), Failure> {
    let client = client(args)?;
    let is_prefix = is_prefix || names.iter().any(|name| name.ends_with(b"/"));
    check_slashes(names[0], names[1], is_prefix)?;
    if is_prefix {
        hint::missing_slash(names[1]);
    }
    let compare = async {
        let header = client.raw().history_status().await?.header;
        let revision = header.map_or(0, |header| header.revision);
        let [ones, others] = names.map(|name| read(&client, name, is_prefix, revision));
        let (ones, others) = tokio::try_join!(ones, others)?;
        for (name, entries) in names.into_iter().zip([&ones, &others]) {
            if entries.is_empty() && !hint::wildcard(name) {
                print_stderr(&format!("{} selects no key", quote_key(name)));
            }
        }
        if ones.is_empty() && others.is_empty() {
            return Err(Failure::invalid(
                "nothing to compare; prefixes end with a slash: `lograft diff prod/ staging/`",
            ));
        }

        let [ones, others] = [(names[0], &ones), (names[1], &others)]
            .map(|(name, entries)| entries.iter().map(move |entry| (&entry.key()[name.len()..], entry)));
        let diffs = ones.merge_join_by(others, |one, other| one.0.cmp(other.0)).filter_map(|pair| {
            let (one, other) = pair.left_and_right();
            let (rest, _) = one.or(other)?;
            let [one, other] = [one, other].map(|side| side.map(|(_, entry)| entry));
            if one.map(Entry::value) == other.map(Entry::value) || exclusions.covers(&names, rest) {
                return None;
            }
            let (key, key_bytes) = text_or_bytes(rest);
            Some(v1::KeyDiff { key, key_bytes, before: one.map(version), after: other.map(version) })
        });
        Ok(v1::DiffResponse {
            header,
            diffs: diffs.collect(),
            more: false,
            from_revision: revision,
            to_revision: revision,
        })
    };
    output::print_stored(
        args.write_out,
        render::history::diff_below(args.write_out, &run(compare, "interrupted")?, names).as_bytes(),
    )
}

fn check_slashes(one: &[u8], other: &[u8], is_prefix: bool) -> Result<(), Failure> {
    let why = match [one, other].map(|name| name.ends_with(b"/")) {
        [true, false] | [false, true] if is_prefix => {
            "only one of the prefixes ends with a slash: add the other one"
        }
        [true, _] | [_, true] if !is_prefix => {
            "a name ends with a slash: give two whole keys, or two prefixes and --prefix"
        }
        _ => return Ok(()),
    };
    Err(Failure::invalid(why))
}

async fn read(client: &Client, name: &[u8], is_prefix: bool, revision: u64) -> Result<Vec<Entry>, Error> {
    let entries = match is_prefix {
        true => client.list(name).at_revision(revision).await?,
        false => Vec::from_iter(client.get(name).at_revision(revision).await?),
    };
    Ok(entries)
}

fn version(entry: &Entry) -> v1::KeyVersion {
    v1::KeyVersion {
        create_revision: entry.create_revision(),
        mod_revision: entry.revision(),
        version: entry.version(),
        lease: entry.lease().unwrap_or(0),
        r#type: entry.value_type().to_field(),
        ..version_of(entry.value())
    }
}
