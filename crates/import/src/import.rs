//! An import: files that are read one by one, and then merged.

use std::collections::BTreeMap;
use std::io::Read;
use std::num::NonZeroUsize;

use bytes::Bytes;
use lograft_proto::v1;
use lograft_types::schema_text;
use lograft_types::text::TextReader;

use crate::file::{Contents, Invalid, Record};
use crate::format::Named;
use crate::lifetime::Omission;
use crate::schemas::{self, SchemaChange};
use crate::{
    Cluster, Exclusions, Format, Job, Notices, Operation, Store, count_keys, nulls, quote_key, shared_prefix,
};

/// The options of `lograft import`, under the same names.
#[derive(Clone, Debug, Default)]
pub struct ImportOptions {
    /// Selects the keys of a file that has whole keys, and precedes the names of any other.
    pub prefix: Option<Vec<u8>>,
    /// The format of all files; by default, their names and contents decide.
    pub format: Option<Format>,
    /// The documents to take from each file, in the order in which to merge them. The first is 1.
    pub documents: Vec<NonZeroUsize>,
    /// Whether a nested list becomes a folder, and not one key.
    pub indexed_lists: bool,
    /// Replaces the default limits on the size of a file.
    pub max_file_bytes: Option<usize>,
    /// Whether a file may be empty.
    pub allow_empty: bool,
    /// Whether to delete the keys with the prefix that the files lack.
    pub prune: bool,
    /// The keys that are neither written nor deleted.
    pub exclude: Exclusions,
    /// A JSON Schema to set for the prefix.
    pub schema: Option<String>,
    /// The overrides of that schema; by default, the prefix keeps its own.
    pub overrides: Option<String>,
}

/// What an import takes from a backup.
#[derive(Debug, Default)]
pub struct Backup {
    /// The keys with the import's prefix, except those of granted leases.
    pub records: BTreeMap<Bytes, Record>,
    /// The keys with that prefix that belong to a granted lease.
    pub granted: Vec<Bytes>,
    /// The number of all other keys.
    pub outside: usize,
    /// All schemas.
    pub schemas: Vec<v1::Schema>,
}

/// The files of an import. Errors are messages for the user, and mean that the input is invalid.
#[derive(Debug)]
pub struct Import {
    options: ImportOptions,
    /// Whether a warning must name its file.
    has_several_files: bool,
    /// One for each selected document of each file.
    layers: Vec<Contents>,
    /// The schemas of the backups, by prefix.
    backup_schemas: BTreeMap<String, v1::Schema>,
}

impl Import {
    /// Starts an import of this many files.
    ///
    /// # Errors
    /// Fails if the options contradict each other.
    pub fn new(options: ImportOptions, files: usize) -> Result<Self, String> {
        let why = if files == 0 {
            "an import needs a file"
        } else if options.prune && options.prefix.as_ref().is_none_or(Vec::is_empty) {
            "--prune needs a prefix that is not empty"
        } else if options.schema.is_some() && options.prefix.is_none() {
            "--schema needs a prefix"
        } else if options.overrides.is_some() && options.schema.is_none() {
            "--overrides needs a schema"
        } else {
            let backup_schemas = BTreeMap::new();
            return Ok(Self { options, has_several_files: files > 1, layers: Vec::new(), backup_schemas });
        };
        Err(why.to_owned())
    }

    /// Reads and validates the next file. Its `name` appears in messages, and its extension can decide the format.
    ///
    /// # Errors
    /// Fails if the file cannot be read, is invalid, or has keys but none for the prefix.
    pub fn add_file(&mut self, name: &str, file: &mut dyn Read, notices: &mut Notices) -> Result<(), String> {
        let empty = self.empty_contents(name);
        let documents = empty.parse(TextReader::new(file), &self.options, Named::of(name));
        for contents in documents.map_err(|invalid| empty.refusal(invalid))? {
            self.add(contents, notices)?;
        }
        Ok(())
    }

    /// Takes a backup as the next file.
    ///
    /// # Errors
    /// Fails if it has keys, but none to import.
    pub fn add_backup(&mut self, name: &str, backup: Backup, notices: &mut Notices) -> Result<(), String> {
        let Backup { records, granted, outside, schemas } = backup;
        let omitted = granted.into_iter().map(|key| (key, Omission::Granted)).collect();
        let mut contents = Contents { records, omitted, outside, ..self.empty_contents(name) };
        contents.find_nulls();
        self.backup_schemas.extend(schemas.into_iter().map(|schema| (schema.prefix.clone(), schema)));
        self.add(contents, notices)
    }

    /// The number of keys in all files so far.
    pub fn keys(&self) -> usize {
        self.layers.iter().map(|layer| layer.records.len()).sum()
    }

    /// The size of those keys and their values.
    pub fn size_bytes(&self) -> usize {
        self.layers
            .iter()
            .flat_map(|layer| &layer.records)
            .map(|(key, record)| key.len() + record.value.len())
            .sum()
    }

    /// The schemas of the backups so far, whether or not the import takes them along.
    pub fn backup_schemas(&self) -> impl Iterator<Item = &v1::Schema> {
        self.backup_schemas.values()
    }

    /// Asks the store for what [`Self::merge`] needs to know, if anything.
    ///
    /// # Errors
    /// Fails if the store does.
    pub async fn consult<S: Store>(&self, store: &S) -> Result<Cluster, S::Error> {
        let depends = |layer: &Contents| layer.has_types() || !layer.nulls.is_empty();
        if self.options.schema.is_none() && self.backup_schemas.is_empty() && !self.layers.iter().any(depends)
        {
            return Ok(Cluster::default());
        }
        Cluster::read(store, self.options.prefix.as_deref().unwrap_or_default()).await
    }

    /// Lays each file over the earlier ones.
    ///
    /// # Errors
    /// Fails if the files contradict each other, or leave nothing to import.
    pub fn merge(self, cluster: &Cluster, notices: &mut Notices) -> Result<Job, String> {
        let own_schema = self.own_schema(cluster)?;
        let mut known: Vec<&v1::Schema> = own_schema.iter().collect();
        known.extend(
            cluster.schemas.iter().filter(|old| own_schema.iter().all(|new| new.prefix != old.prefix)),
        );
        let rules = nulls::Rules::new(known, &self.layers);

        let mut layers = self.layers.into_iter();
        let mut contents = layers.next().ok_or("an import needs a file")?;
        for later in layers {
            contents.merge(later, &rules)?;
        }
        if contents.records.is_empty() && contents.prunes {
            return Err(contents.refusal(nothing_to_keep(&contents)));
        }
        contents.remove_excluded()?;
        let mut scope =
            if contents.prefix.is_empty() { contents.common_prefix() } else { &contents.prefix }.to_vec();
        rules.apply(&mut contents, cluster, notices)?;
        if !cluster.has_types {
            contents.drop_types(notices)?;
        }

        let schemas = match own_schema {
            Some(schema) if cluster.schemas.contains(&schema) => Vec::new(),
            Some(schema) => vec![SchemaChange { schema, source: None, expected: Vec::new() }],
            None => {
                let sources = Vec::from_iter(self.backup_schemas.into_values());
                schemas::take_along(Operation::Import, &sources, &contents, cluster, notices)
            }
        };
        for change in &schemas {
            scope.truncate(shared_prefix(&scope, change.schema.prefix.as_bytes()).len());
        }
        Ok(Job {
            operation: Operation::Import,
            contents,
            source_guard: None,
            schemas,
            has_types: cluster.has_types,
            undo_scopes: vec![scope],
        })
    }

    fn own_schema(&self, cluster: &Cluster) -> Result<Option<v1::Schema>, String> {
        let ImportOptions { schema: Some(json), prefix: Some(prefix), overrides, .. } = &self.options else {
            return Ok(None);
        };
        let prefix = str::from_utf8(prefix).map_err(|_| "the prefix of a schema must be UTF-8")?;
        let json = schema_text::within_limit(json.clone()).map_err(|why| format!("the schema: {why}"))?;
        Ok(Some(schemas::replacement(&cluster.schemas, prefix, json, overrides.as_deref())))
    }

    fn empty_contents(&self, name: &str) -> Contents {
        Contents {
            name: name.to_owned(),
            origin: if self.has_several_files { format!("{name}, ") } else { String::new() },
            prunes: self.options.prune,
            max_bytes: self.options.max_file_bytes,
            exclusions: self.options.exclude.clone(),
            prefix: self.options.prefix.clone().unwrap_or_default(),
            ..Contents::default()
        }
    }

    /// Rejects a file that has keys, but none for the prefix, and reports what is not imported.
    fn add(&mut self, mut contents: Contents, notices: &mut Notices) -> Result<(), String> {
        let prefix = quote_key(&contents.prefix);
        notices.warn_first(std::mem::take(&mut contents.warnings));
        for (key, omission) in &contents.omitted {
            notices.note(omission.notice(key));
        }
        if contents.records.is_empty() && !contents.omitted.is_empty() {
            return Err(
                contents.refusal(Invalid::new("every selected key had a lease, and would become permanent"))
            );
        }
        if contents.records.is_empty() && contents.outside > 0 && contents.prunes {
            return Err(contents.refusal(nothing_to_keep(&contents)));
        }
        if contents.records.is_empty() && contents.outside > 0 {
            return Err(contents.refusal(Invalid::new(format!(
                "it has no key with the prefix {prefix}; --prefix selects keys, and is prepended only in nested \
                 and env files: for nested JSON, add --format nested-json"
            ))));
        }
        if contents.outside > 0 {
            notices.note(format!("ignoring {} outside {prefix}", count_keys(contents.outside)));
        }
        if contents.flagged > 0 {
            notices.note(format!("ignoring the Consul flags of {}", count_keys(contents.flagged)));
        }
        self.layers.push(contents);
        Ok(())
    }
}

fn nothing_to_keep(contents: &Contents) -> Invalid {
    Invalid::new(format!(
        "it has no key with the prefix {}, so --prune would delete them all; for that, use `lograft del \
         --prefix`, and to prepend the prefix to JSON names, --format nested-json",
        quote_key(&contents.prefix)
    ))
}
