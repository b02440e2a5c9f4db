//! Reads and validates the file of an import, in any format.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::fmt::Display;
use std::fs::File;
use std::io::{self, IsTerminal, Read};
use std::num::NonZeroUsize;
use std::path::Path;

use bytes::Bytes;
use clap::ValueEnum;
use lograft_actor::snapshot_files::load_threads;
use lograft_continuous_backup::format_time;
use lograft_continuous_backup::keys::Keys;
use lograft_kv::{KeyRange, Store};
use lograft_os::descriptors::{anonymous_file, path_of};
use lograft_server::data_dir::archive::Unpacked;
use lograft_storage::HostOs;
use lograft_storage::snapshot::SnapshotFile;
use lograft_types::file::check_symlinks;
use lograft_types::text::{Limit, TextReader};

use super::super::lifetime::Omission;
use super::format::{self, ImportFormat, Named};
use super::{Exclusions, ImportArgs, env, json, nested, properties, quote_key, toml, yaml};
use crate::cli::exit::{Failure, print_stderr};

/// The limit for the formats that an export can have. `--max-file-bytes` replaces it.
const MAX_BYTES: usize = 128 << 20;

/// The limit for the formats that people write by hand.
const MAX_HANDWRITTEN_BYTES: usize = 16 << 20;

/// A value in the file.
pub(super) struct Record {
    pub(super) value: Bytes,
    /// The line on which the record starts; `None` in a backup.
    pub(super) line: Option<usize>,
    /// When the key expires, in milliseconds since the Unix epoch; `None` if it is permanent.
    pub(super) deadline_ms: Option<u64>,
}

/// The keys of a file.
#[derive(Default)]
pub(super) struct Contents {
    /// The file's name in messages.
    pub(super) name: String,
    /// Whether keys that the file lacks will be deleted, which makes a wrong guess of its format costly.
    pub(super) prunes: bool,
    /// `--allow-empty`.
    pub(super) may_be_empty: bool,
    /// Whether it is an error to give a permanent key a deadline.
    pub(super) protects_permanent_keys: bool,
    /// The prefix that all records have; may be empty.
    pub(super) prefix: Vec<u8>,
    pub(super) records: BTreeMap<Bytes, Record>,
    /// How many keys are ignored because they lack the prefix.
    pub(super) outside: usize,
    /// The keys that are neither written nor pruned. Without its lease, a lock would be held forever.
    pub(super) omitted: BTreeMap<Bytes, Omission>,
    /// How many records lose their Consul flags.
    pub(super) flagged: usize,
    /// Whether the file is YAML, TOML or nested JSON.
    pub(super) is_nested: bool,
    /// A warning for each null. Only these change a value, so other warnings must not crowd them out.
    pub(super) nulls: BTreeMap<Bytes, String>,
    /// The nulls under a schema. There must be neither such a key nor such a folder.
    pub(super) absent: Vec<Bytes>,
    /// The lists that have become folders.
    pub(super) lists: Vec<Vec<u8>>,
    /// What a warning says before the line: the file's name, if there are several.
    pub(super) origin: String,
    /// Whether a nested list becomes a folder, and not one key.
    pub(super) indexes_lists: bool,
    /// The selected document of a YAML file.
    pub(super) document: Option<NonZeroUsize>,
    /// `--max-file-bytes`.
    pub(super) max_bytes: Option<usize>,
    pub(super) exclusions: Exclusions,
    /// The keys of the records that the exclusions have removed.
    pub(super) excluded: Vec<Bytes>,
    /// For a copy or move: the prefix that the records come from.
    pub(super) source_prefix: Vec<u8>,
    /// For a move: the key that each record comes from.
    pub(super) sources: BTreeMap<Bytes, lograft_client::Entry>,
}

/// Why a file cannot be imported.
pub(super) struct Invalid {
    pub(super) line: Option<usize>,
    pub(super) why: String,
}

impl Invalid {
    pub(super) fn new(why: impl Display) -> Self {
        Self { line: None, why: why.to_string() }
    }

    pub(super) fn at(line: usize, why: impl Display) -> Self {
        Self { line: Some(line), ..Self::new(why) }
    }
}

impl From<io::Error> for Invalid {
    fn from(error: io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::FileTooLarge => Self::new(format!("{error}; --max-file-bytes raises it")),
            _ => Self::new(format!("cannot read it: {error}")),
        }
    }
}

impl Contents {
    /// Returns the contents of one file of an import, without any keys yet.
    pub(super) fn new(args: &ImportArgs, file: &Path) -> Self {
        let name = if file.as_os_str() == "-" { "stdin".to_owned() } else { file.display().to_string() };
        Self {
            origin: if args.files.len() > 1 { format!("{name}, ") } else { String::new() },
            name,
            prunes: args.prune,
            may_be_empty: args.allow_empty,
            indexes_lists: args.indexed_lists,
            document: args.document,
            max_bytes: args.max_file_bytes.map(|bytes| bytes.try_into().unwrap_or(usize::MAX)),
            exclusions: args.exclusions.clone(),
            prefix: args.prefix.clone().unwrap_or_default().into_encoded_bytes(),
            ..Self::default()
        }
    }

    /// Reads the keys with a prefix from a file, or from stdin if its name is "-".
    pub(super) fn read(
        &mut self,
        file: &Path,
        format: Option<ImportFormat>,
        keys: &Keys,
        prefix: Option<&[u8]>,
    ) -> Result<(), Failure> {
        let path = Some(file).filter(|path| path.as_os_str() != "-");
        let unreadable = |error: io::Error| self.failure(error.into());
        let input = open(path, keys).map_err(unreadable)?;

        if format.map_or_else(|| is_backup(&input.head), |format| format == ImportFormat::Backup) {
            if let Some(path) = path.filter(|path| path.is_file() && !input.is_packed) {
                return self.read_backup(path);
            }
            let copy = seekable(input.into_reader()).map_err(unreadable)?;
            return self.read_backup(&path_of(&copy));
        }
        let reader = TextReader::new(input.into_reader());
        self.parse(reader, format, Named::of(file), prefix).map_err(|invalid| self.failure(invalid))
    }

    /// The failure for a problem with this file.
    pub(super) fn failure(&self, Invalid { line, why }: Invalid) -> Failure {
        let line = line.map_or(String::new(), |line| format!(", line {line}"));
        Failure::invalid(format!("nothing was imported: {}{line}: {why}", self.name))
    }

    /// Whether a key must be neither written nor pruned.
    pub(super) fn excludes(&self, key: &[u8]) -> bool {
        let prefixes = [&self.source_prefix[..], &self.prefix[..]];
        key.strip_prefix(&self.prefix[..]).is_some_and(|rest| self.exclusions.covers(&prefixes, rest))
    }

    /// Removes the excluded records, and fails if that leaves none.
    pub(super) fn remove_excluded(&mut self) -> Result<(), Failure> {
        let excluded: Vec<Bytes> = self.records.keys().filter(|key| self.excludes(key)).cloned().collect();
        for key in &excluded {
            self.records.remove(key);
            self.sources.remove(key);
        }
        self.excluded = excluded;
        if !self.excluded.is_empty() && self.records.is_empty() {
            return Err(Failure::invalid("nothing was changed: --exclude leaves no key"));
        }
        Ok(())
    }

    /// The longest prefix that all keys share.
    pub(super) fn common_prefix(&self) -> &[u8] {
        let mut keys = self.records.keys();
        let Some(first) = keys.next() else { return &[] };
        let last = keys.next_back().unwrap_or(first);
        &first[..first.iter().zip(last).take_while(|(a, b)| a == b).count()]
    }

    /// Adds a permanent record, unless its key lacks the prefix.
    pub(super) fn add(&mut self, line: usize, key: Vec<u8>, value: Vec<u8>) -> Result<(), Invalid> {
        self.add_until(line, key, value, None)
    }

    /// Adds a record that may have a deadline, unless its key lacks the prefix.
    pub(super) fn add_until(
        &mut self,
        line: usize,
        key: Vec<u8>,
        value: Vec<u8>,
        deadline_ms: Option<u64>,
    ) -> Result<(), Invalid> {
        if key.is_empty() {
            return Err(Invalid::at(line, "the key is empty"));
        }
        if !key.starts_with(&self.prefix) {
            self.outside += 1;
            return Ok(());
        }
        match self.records.entry(key.into()) {
            Entry::Vacant(slot) => {
                slot.insert(Record { value: value.into(), line: Some(line), deadline_ms });
                Ok(())
            }
            Entry::Occupied(first) => {
                let place = first.get().line.map_or(String::new(), |line| format!(", first on line {line}"));
                Err(Invalid::at(line, format!("duplicate key {}{place}", quote_key(first.key()))))
            }
        }
    }

    /// Adds a record with an empty value in place of a null.
    pub(super) fn add_null(&mut self, line: usize, key: Vec<u8>) -> Result<(), Invalid> {
        if key.starts_with(&self.prefix) && !self.excludes(&key) {
            let warning = self.warning(line, &key, "null is stored as an empty value");
            self.nulls.insert(key.clone().into(), warning);
        }
        self.add(line, key, Vec::new())
    }

    pub(super) fn warning(&self, line: usize, key: &[u8], what: &str) -> String {
        format!("warning: {}line {line}: {}: {what}", self.origin, quote_key(key))
    }

    /// The limit for a part of the file.
    pub(super) fn limit(&self, name: &'static str) -> Limit {
        Limit { name, bytes: self.max_bytes.unwrap_or(MAX_BYTES) }
    }

    fn parse(
        &mut self,
        mut reader: TextReader<impl Read>,
        given: Option<ImportFormat>,
        named: Named,
        prefix: Option<&[u8]>,
    ) -> Result<(), Invalid> {
        let mut text = read_start(&mut reader, self.limit("an import"))?;
        if text.trim().is_empty() {
            let why = "it is empty, as when the command that writes it has failed; if that is intended, as for the \
                       export of an empty prefix, add --allow-empty";
            return if self.may_be_empty { Ok(()) } else { Err(Invalid::new(why)) };
        }
        if given.map_or_else(|| format::is_jsonl(named, &text), |given| given == ImportFormat::Jsonl) {
            self.check_flags(ImportFormat::Jsonl)?;
            return json::parse_lines(text, reader, self);
        }

        reader.read_rest(&mut text, self.limit("an import"))?;
        let format = given.map_or_else(|| format::decide(named, &text, &self.prefix, self.prunes), Ok)?;
        self.check_flags(format)?;
        if matches!(format, ImportFormat::Toml | ImportFormat::Properties) {
            let bytes = self.max_bytes.unwrap_or(MAX_HANDWRITTEN_BYTES);
            Limit { name: "TOML and properties", bytes }.check(text.len())?;
        }
        let parsed = match format {
            ImportFormat::Yaml => {
                yaml::parse(&text, self.document).and_then(|root| nested::flatten(root, self))
            }
            ImportFormat::NestedJson => {
                json::parse_nested(&text).and_then(|root| nested::flatten(root, self))
            }
            ImportFormat::Toml => nested::flatten(toml::parse(&text)?, self),
            ImportFormat::Json => json::parse_object(&text, given.is_none(), self),
            ImportFormat::Env => env::parse(&text, prefix, self),
            ImportFormat::Properties => properties::parse(&text, self),
            ImportFormat::Consul => json::parse_consul(&text, self),
            ImportFormat::Etcd => json::parse_etcd(&text, self),
            ImportFormat::Jsonl | ImportFormat::Backup => unreachable!("{format:?} should not be read whole"),
        };
        parsed.map_err(|invalid| match format.to_possible_value() {
            Some(value) if given.is_none() && named == Named::Nothing && invalid.line.is_some() => Invalid {
                why: format!("{} (read with --format {})", invalid.why, value.get_name()),
                ..invalid
            },
            Some(_) | None => invalid,
        })
    }

    /// Refuses the flags that a format does not have.
    fn check_flags(&mut self, format: ImportFormat) -> Result<(), Invalid> {
        if self.document.is_some() && format != ImportFormat::Yaml {
            return Err(Invalid::new("--document needs --format yaml"));
        }
        self.is_nested = matches!(format, ImportFormat::Yaml | ImportFormat::NestedJson | ImportFormat::Toml);
        if self.indexes_lists && !self.is_nested {
            return Err(Invalid::new("--indexed-lists needs --format yaml, toml or nested-json"));
        }
        Ok(())
    }

    /// Loads a backup, which verifies all of it.
    fn read_backup(&mut self, path: &Path) -> Result<(), Failure> {
        let store = SnapshotFile::open_as(&HostOs, path, Path::new(&self.name), None)
            .and_then(|file| lograft_node::load(&file, load_threads()))
            .map_err(|error| Failure::invalid(format!("nothing was imported: {error}")))?;
        print_stderr(&format!(
            "using the state of {} (revision {})",
            format_time(store.time_ms()),
            store.revision()
        ));
        self.add_store(&store);
        Ok(())
    }

    /// Takes the keys of a backup.
    pub(super) fn add_store(&mut self, store: &Store) {
        for (key, stored) in store.range(&KeyRange::prefix(&self.prefix.clone().into())) {
            let key = Bytes::copy_from_slice(key);
            let deadline_ms = match store.lease(stored.lease()) {
                None => None,
                Some(lease) if lease.is_key_ttl => {
                    Some(store.time_ms().saturating_add(store.key_ttl_left_ms(lease)))
                }
                Some(_) => {
                    self.omitted.insert(key, Omission::Granted);
                    continue;
                }
            };
            self.records.insert(key, Record { value: stored.to_versioned().value, line: None, deadline_ms });
        }
        self.outside = store.len() - self.records.len() - self.omitted.len();
    }
}

/// Reads up to the second line that is not blank.
fn read_start(reader: &mut TextReader<impl Read>, limit: Limit) -> io::Result<String> {
    let mut text = String::new();
    let mut lines = 0;
    let mut start = 0;
    while lines < 2 && reader.read_line(&mut text, limit)? {
        lines += usize::from(!text[start..].trim().is_empty());
        start = text.len();
    }
    Ok(text)
}

/// Opens a file or stdin.
fn open(path: Option<&Path>, keys: &Keys) -> io::Result<Unpacked> {
    match path {
        Some(path) => {
            check_symlinks(path).and_then(|()| File::open(path)).and_then(|file| Unpacked::new(file, keys))
        }
        None if io::stdin().is_terminal() => {
            Err(io::Error::other("it is a terminal; specify a file or redirect stdin"))
        }
        None => Unpacked::new(io::stdin(), keys),
    }
}

/// Whether a file starts with the header of a snapshot. `{"format":` alone could also start a JSON object of keys.
fn is_backup(head: &[u8]) -> bool {
    let Some(rest) = head.strip_prefix(br#"{"format":"#) else { return false };
    let digits = rest.iter().take_while(|byte| byte.is_ascii_digit()).count();
    rest[digits..].starts_with(br#","cluster":"#)
}

/// Copies a stream to an anonymous file, because a backup is read from its end first.
fn seekable(mut pipe: impl Read) -> io::Result<File> {
    let mut file = anonymous_file()?;
    io::copy(&mut pipe, &mut file)?;
    Ok(file)
}
