//! `lograft cp` and `mv`, which import keys from the store itself, and `lograft diff` of two prefixes.

use std::ffi::OsString;
use std::os::unix::ffi::OsStrExt;

use bytes::Bytes;
use clap::Args;
use itertools::Itertools;
use lograft_client::{Client, Entry, Error, v1};
use lograft_import::{CopyOptions, Notices, Operation, check_slashes, quote_key};

use super::{Dialog, Exclusions, Preview, after_notices};
use crate::cli::args::{ClientArgs, MessageArg};
use crate::cli::configuration::secrets::{Reveal, Sides};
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
keeps all keys with a lease or a TTL.

Keys keep their types. A schema goes along with its whole prefix, unless the target has one.")]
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

/// Two keys or prefixes that are compared.
#[derive(Clone, Copy)]
pub(super) struct Pair<'a> {
    names: [&'a [u8]; 2],
    is_prefix: bool,
}

impl Pair<'_> {
    /// Returns a key, and the keys that correspond to it on the other side.
    pub(super) fn with_counterparts(self, key: &[u8]) -> Vec<Bytes> {
        let [one, other] = self.names;
        let counterparts = [(one, other), (other, one)].into_iter().filter_map(|(from, to)| {
            let rest = key.strip_prefix(from).filter(|rest| self.is_prefix || rest.is_empty())?;
            Some([to, rest].concat().into())
        });
        counterparts.chain([Bytes::copy_from_slice(key)]).collect()
    }
}

/// Copies or moves keys.
pub async fn copy(args: &CopyArgs, operation: Operation) -> Result<(), Failure> {
    let options = CopyOptions {
        source: args.source.as_bytes().to_vec(),
        target: args.target.as_bytes().to_vec(),
        prefix: args.prefix,
        removes_source: operation == Operation::Move,
        delete: args.delete,
        exclude: args.exclusions.names(),
        permanent: args.permanent,
        keep_ttls: args.keep_ttls,
    };
    let client = client(&args.client)?.with_message(&args.why.message);
    let mut notices = Notices::default();
    let job = after_notices(options.read(client.raw(), &mut notices).await, &mut notices)?;
    if job.is_empty() && !hint::wildcard(&options.source) && !args.prefix {
        hint::keys_below(client.raw(), &options.source).await;
    }
    let copied = Some(Pair { names: [&options.source, &options.target], is_prefix: args.prefix });
    let dialog = Dialog {
        preview: args.preview,
        yes: args.yes,
        args: &args.client,
        client,
        copied,
        backup_schemas: Vec::new(),
    };
    dialog.run(&job, &mut CtrlC::listen()?).await
}

/// Prints how two keys or prefixes differ, at one revision.
pub fn diff(
    names: [&[u8]; 2],
    is_prefix: bool,
    exclusions: &Exclusions,
    secrets: Reveal,
    args: &ClientArgs,
) -> Result<(), Failure> {
    let client = client(args)?;
    let is_prefix = is_prefix || names.iter().any(|name| name.ends_with(b"/"));
    check_slashes(names[0], names[1], is_prefix).map_err(Failure::invalid)?;
    let exclusions = exclusions.names();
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
            let is_same = one.zip(other).is_some_and(|(one, other)| {
                let [one_type, other_type] = [one, other].map(Entry::value_type);
                let has_same_type =
                    one_type.is_none() || other_type.is_none() || one_type.is_like(other_type);
                one.value() == other.value() && has_same_type
            });
            if is_same || exclusions.covers(&names, rest) {
                return None;
            }
            let (key, key_bytes) = text_or_bytes(rest);
            Some(v1::KeyDiff { key, key_bytes, before: one.map(version), after: other.map(version) })
        });
        let mut diffs: Vec<_> = diffs.collect();
        let sides = diffs.iter_mut().map(|diff| Sides {
            keys: names.iter().map(|name| [name, diff.raw_key()].concat().into()).collect(),
            revision: 0,
            versions: [diff.before.as_mut(), diff.after.as_mut()],
        });
        secrets.mask(client.raw(), sides.collect(), &[]).await?;
        Ok(v1::DiffResponse { header, diffs, more: false, from_revision: revision, to_revision: revision })
    };
    output::print_stored(
        args.write_out,
        render::history::diff_below(args.write_out, &run(compare, "interrupted")?, names).as_bytes(),
    )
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
