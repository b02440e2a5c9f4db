//! A copy or a move, which imports keys from the store itself.

use bytes::Bytes;
use futures_util::TryStreamExt;
use futures_util::future::try_join3;
use lograft_types::Slash;

use crate::file::{Absent, Contents, Record};
use crate::lifetime::Lifetimes;
use crate::parents::slash_at;
use crate::plan::not_written_after;
use crate::store::{self, Listing, Stored, invalid};
use crate::{Cluster, Exclusions, Job, Notices, Operation, Store, nulls, quote_key, schemas};

/// The arguments of `lograft cp` and `mv`, under the same names.
#[derive(Clone, Debug, Default)]
pub struct CopyOptions {
    /// The key or prefix to read.
    pub source: Vec<u8>,
    /// The key or prefix to write.
    pub target: Vec<u8>,
    /// Whether both are prefixes.
    pub prefix: bool,
    /// Whether this is a move.
    pub removes_source: bool,
    /// Whether to delete the keys of the target that the source lacks.
    pub delete: bool,
    /// The keys to leave out on both sides.
    pub exclude: Exclusions,
    /// Whether the keys that have a TTL become permanent.
    pub permanent: bool,
    /// Whether a key with a TTL may replace a permanent one.
    pub keep_ttls: bool,
}

impl CopyOptions {
    /// Reads the source.
    ///
    /// # Errors
    /// Fails if the store does, the options are invalid, or they leave out every key.
    pub async fn read<S: Store>(&self, store: &S, notices: &mut Notices) -> Result<Job, S::Error> {
        self.check().map_err(invalid::<S::Error>)?;
        let Self { source, target, .. } = self;
        let operation = if self.removes_source { Operation::Move } else { Operation::Copy };
        let (entries, mut source_schemas, cluster) =
            try_join3(self.entries(store), schemas::applying_to(store, source), Cluster::read(store, target))
                .await?;
        source_schemas.retain(|schema| self.prefix || source.starts_with(schema.prefix.as_bytes()));

        let newest = entries.iter().map(|entry| entry.revision).max().unwrap_or(0);
        // A guard covers a whole prefix, so a lock or a session in it would fail the transaction.
        let has_leases = entries.iter().any(|entry| entry.is_leased);
        let source_guard = (!has_leases).then(|| not_written_after(source, self.prefix, newest));

        let mut contents = self.contents(store, entries, notices).await?;
        contents.remove_excluded().map_err(invalid::<S::Error>)?;
        // An undo cannot restore a source that had a TTL, but it can take back a promotion. A permanent source must return.
        let is_promotion = self.permanent && contents.sources.values().all(|source| source.is_leased);
        let mut undo_scopes = vec![target.clone()];
        if self.removes_source && !is_promotion {
            undo_scopes.insert(0, source.clone());
        }

        contents.find_nulls();
        merge_like_overrides(&mut contents);
        let rules = nulls::Rules::new(cluster.schemas.iter().collect(), std::slice::from_ref(&contents));
        rules.apply(&mut contents, &cluster, notices).map_err(invalid::<S::Error>)?;
        let schemas = schemas::take_along(operation, &source_schemas, &contents, &cluster, notices);
        Ok(Job { operation, contents, source_guard, schemas, has_types: cluster.has_types, undo_scopes })
    }

    fn check(&self) -> Result<(), &'static str> {
        let Self { source, target, .. } = self;
        check_slashes(source, target, self.prefix)?;
        if source.is_empty() || target.is_empty() {
            Err("the source and the target must not be empty")
        } else if source == target
            || self.prefix && (source.starts_with(target) || target.starts_with(source))
        {
            Err("the source and the target overlap")
        } else if self.delete && !self.prefix {
            Err("--delete needs --prefix")
        } else if self.permanent && self.keep_ttls {
            Err("--permanent and --keep-ttls contradict each other")
        } else {
            Ok(())
        }
    }

    async fn entries<S: Store>(&self, store: &S) -> Result<Vec<Stored>, S::Error> {
        if self.prefix {
            return store::list(store, &self.source, 0, Listing::Pairs).try_collect().await;
        }
        Ok(Vec::from_iter(store::get(store, self.source.clone().into(), 0).await?))
    }

    /// Returns the records for the target.
    async fn contents<S: Store>(
        &self,
        store: &S,
        entries: Vec<Stored>,
        notices: &mut Notices,
    ) -> Result<Contents, S::Error> {
        let mut contents = Contents {
            name: quote_key(&self.source),
            prunes: self.delete,
            protects_permanent_keys: !self.keep_ttls,
            prefix: self.target.clone(),
            source_prefix: self.source.clone(),
            exclusions: self.exclude.clone(),
            ..Contents::default()
        };
        let leased: Vec<_> = entries.iter().map(Stored::leased_key).collect();
        let lifetimes = Lifetimes::new(store).find(&leased).await?;
        for (entry, lifetime) in entries.into_iter().zip(lifetimes) {
            let key = Bytes::from([&self.target, &entry.key[self.source.len()..]].concat());
            let carried = lifetime.map(|lifetime| lifetime.for_copy::<S::Error>(&entry.key)).transpose()?;
            let deadline_ms = match carried.transpose() {
                Ok(_) if self.permanent => None,
                Ok(deadline_ms) => deadline_ms,
                Err(omission) => {
                    notices.note(omission.notice(&entry.key));
                    contents.omitted.insert(key, omission);
                    continue;
                }
            };
            let value_type = entry.value_type.copied(&entry.key, &key);
            let record = Record { value: entry.value.clone(), value_type, line: None, deadline_ms };
            contents.records.insert(key.clone(), record);
            if self.removes_source {
                contents.sources.insert(key, entry);
            }
        }
        if contents.records.is_empty() && !contents.omitted.is_empty() {
            return Err(invalid("nothing was changed: every selected key is left out"));
        }
        Ok(contents)
    }
}

/// Lets the lists and nulls of a copy replace what the target has there, so that a promotion gives the document that the
/// canary had.
fn merge_like_overrides(contents: &mut Contents) {
    contents.is_nested = contents.has_types();
    let lists = contents.records.iter().filter_map(|(key, record)| {
        let is_list = |at: &usize| key[*at] == b'/' && slash_at(key, record.value_type, *at) == Slash::List;
        (contents.prefix.len()..key.len()).find(is_list).map(|at| key.slice(..at))
    });
    let names = lists.chain(contents.nulls.keys().cloned());
    contents.absent.extend(names.map(|name| (name, Absent::ImportedKeys)));
}

/// Checks that two names are both keys, or both prefixes.
///
/// # Errors
/// Says how to correct them.
pub fn check_slashes(one: &[u8], other: &[u8], is_prefix: bool) -> Result<(), &'static str> {
    match [one, other].map(|name| name.ends_with(b"/")) {
        [true, false] | [false, true] if is_prefix => {
            Err("only one of the prefixes ends with a slash: add the other one")
        }
        [true, _] | [_, true] if !is_prefix => {
            Err("a name ends with a slash: give two whole keys, or two prefixes and --prefix")
        }
        _ => Ok(()),
    }
}
