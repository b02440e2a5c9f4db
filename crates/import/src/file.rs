//! The keys that a job wants to write, and the reader that fills them from a file in any format.

use std::collections::BTreeMap;
use std::collections::btree_map::Entry;
use std::fmt::Display;
use std::io::{self, Read};

use bytes::Bytes;
use lograft_document::{Node, Typed};
use lograft_types::text::{Limit, TextReader};
use lograft_types::{Kind, Slash, ValueType};

use crate::format::{self, Format, Named};
use crate::lifetime::Omission;
use crate::nulls::Null;
use crate::parents::slash_at;
use crate::store::Stored;
use crate::{
    Exclusions, ImportOptions, Notices, comments, env, json, nested, properties, quote_key, shared_prefix,
    toml, yaml,
};

/// The limit for the formats that an export can have. `--max-file-bytes` replaces it.
const MAX_BYTES: usize = 128 << 20;

/// The limit for the formats that people write by hand.
const MAX_HANDWRITTEN_BYTES: usize = 16 << 20;

/// Which stored keys a job removes under a name, although it does not prune.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Absent {
    /// All, since they belong to the document of a schema.
    AllKeys,
    /// Only the permanent ones with a type. Any other may not be a setting, as a lock is not.
    ImportedKeys,
}

/// A value to write.
#[derive(Debug, Default)]
pub struct Record {
    /// Its bytes.
    pub value: Bytes,
    /// Its type. Without one, the write is plain.
    pub value_type: ValueType,
    /// The line on which the record starts; `None` in a backup.
    pub line: Option<usize>,
    /// When the key expires, in milliseconds since the Unix epoch; `None` if it is permanent.
    pub deadline_ms: Option<u64>,
}

impl Typed for Record {
    fn value(&self) -> &[u8] {
        &self.value
    }

    fn value_type(&self) -> ValueType {
        self.value_type
    }

    fn set_value(&mut self, value: &'static [u8]) {
        self.value = Bytes::from_static(value);
    }

    fn set_value_type(&mut self, value_type: ValueType) {
        self.value_type = value_type;
    }
}

/// The keys of a document, of several merged ones, or of the source of a copy.
#[derive(Debug, Default)]
pub(crate) struct Contents {
    /// The file's name in messages.
    pub(crate) name: String,
    /// Whether keys that the file lacks will be deleted, which makes a wrong guess of its format costly.
    pub(crate) prunes: bool,
    /// Whether it is an error to give a permanent key a deadline.
    pub(crate) protects_permanent_keys: bool,
    /// The prefix that all records have; may be empty.
    pub(crate) prefix: Vec<u8>,
    pub(crate) records: BTreeMap<Bytes, Record>,
    /// How many keys are ignored because they lack the prefix.
    pub(crate) outside: usize,
    /// The keys that are neither written nor pruned. Without its lease, a lock would be held forever.
    pub(crate) omitted: BTreeMap<Bytes, Omission>,
    /// How many records lose their Consul flags.
    pub(crate) flagged: usize,
    /// Whether the file is YAML, TOML or nested JSON.
    pub(crate) is_nested: bool,
    /// Whether the file has the names of settings, as those and env and properties files do, rather than whole keys.
    pub(crate) has_names: bool,
    /// The nulls. Each has a record, unless it has removed a mapping of an earlier file.
    pub(crate) nulls: BTreeMap<Bytes, Null>,
    /// The names under which only the records may remain, because a null or a list replaces what is there.
    pub(crate) absent: BTreeMap<Bytes, Absent>,
    /// The size of all keys that were made of the prefix and a name.
    pub(crate) named_key_bytes: usize,
    /// What may be read otherwise than its author has meant.
    pub(crate) warnings: Vec<String>,
    /// What a warning says before the line: the file's name, if there are several.
    pub(crate) origin: String,
    /// `--max-file-bytes`.
    pub(crate) max_bytes: Option<usize>,
    pub(crate) exclusions: Exclusions,
    /// The keys of the records that the exclusions have removed.
    pub(crate) excluded: Vec<Bytes>,
    /// For a copy or move: the prefix that the records come from.
    pub(crate) source_prefix: Vec<u8>,
    /// For a move: the key that each record comes from.
    pub(crate) sources: BTreeMap<Bytes, Stored>,
}

/// Why a file cannot be imported.
#[derive(Debug)]
pub(crate) struct Invalid {
    pub(crate) line: Option<usize>,
    pub(crate) why: String,
}

impl Invalid {
    pub(crate) fn new(why: impl Display) -> Self {
        Self { line: None, why: why.to_string() }
    }

    pub(crate) fn at(line: usize, why: impl Display) -> Self {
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
    /// The message for a problem with this file.
    pub(crate) fn refusal(&self, Invalid { line, why }: Invalid) -> String {
        let line = line.map_or(String::new(), |line| format!(", line {line}"));
        format!("nothing was imported: {}{line}: {why}", self.name)
    }

    /// Whether a key must be neither written nor pruned.
    pub(crate) fn excludes(&self, key: &[u8]) -> bool {
        let prefixes = [&self.source_prefix[..], &self.prefix[..]];
        key.strip_prefix(&self.prefix[..]).is_some_and(|rest| self.exclusions.covers(&prefixes, rest))
    }

    /// Removes the excluded records, and fails if that leaves none.
    pub(crate) fn remove_excluded(&mut self) -> Result<(), String> {
        let excluded: Vec<Bytes> = self.records.keys().filter(|key| self.excludes(key)).cloned().collect();
        for key in &excluded {
            self.records.remove(key);
            self.sources.remove(key);
        }
        self.excluded = excluded;
        if !self.excluded.is_empty() && self.records.is_empty() {
            return Err("nothing was changed: --exclude leaves no key".to_owned());
        }
        Ok(())
    }

    /// The longest prefix that all keys share.
    pub(crate) fn common_prefix(&self) -> &[u8] {
        let mut keys = self.records.keys();
        let Some(first) = keys.next() else { return &[] };
        shared_prefix(first, keys.next_back().unwrap_or(first))
    }

    /// Adds a permanent record without a type, unless its key lacks the prefix.
    pub(crate) fn add(&mut self, line: usize, key: Vec<u8>, value: Vec<u8>) -> Result<(), Invalid> {
        self.add_record(key, Record { value: value.into(), line: Some(line), ..Record::default() })
    }

    /// Adds a record, unless its key lacks the prefix.
    pub(crate) fn add_record(&mut self, key: Vec<u8>, record: Record) -> Result<(), Invalid> {
        let line = record.line;
        if key.is_empty() {
            return Err(Invalid { line, why: "the key is empty".to_owned() });
        }
        if !key.starts_with(&self.prefix) {
            self.outside += 1;
            return Ok(());
        }
        if self.has_names {
            // Each key repeats the prefix, so a small file can have very large keys.
            self.named_key_bytes += key.len();
            self.limit("the keys of a file together").check(self.named_key_bytes)?;
        }
        match self.records.entry(key.into()) {
            Entry::Vacant(slot) => {
                slot.insert(record);
                Ok(())
            }
            Entry::Occupied(first) => {
                let place = first.get().line.map_or(String::new(), |line| format!(", first on line {line}"));
                Err(Invalid { line, why: format!("duplicate key {}{place}", quote_key(first.key())) })
            }
        }
    }

    /// Notes that the record of a key stands for null.
    pub(crate) fn mark_null(
        &mut self,
        line: Option<usize>,
        key: &[u8],
        value_type: ValueType,
        is_bare: bool,
    ) {
        if key.starts_with(&self.prefix) {
            let null = Null { value_type, place: self.place(line, key), is_bare };
            self.nulls.insert(Bytes::copy_from_slice(key), null);
        }
    }

    /// Marks the nulls among records that come from a store.
    pub(crate) fn find_nulls(&mut self) {
        for (key, record) in &self.records {
            let value_type = record.value_type;
            if value_type.kind() == Some(Kind::Null) && !value_type.is_inherited() && record.value.is_empty()
            {
                let null = Null { value_type, place: self.place(record.line, key), is_bare: false };
                self.nulls.insert(key.clone(), null);
            }
        }
    }

    pub(crate) fn warn(&mut self, line: usize, key: &[u8], what: &str) {
        if !self.excludes(key) {
            self.warnings.push(format!("{}: {what}", self.place(Some(line), key)));
        }
    }

    fn place(&self, line: Option<usize>, key: &[u8]) -> String {
        let line = line.map_or(String::new(), |line| format!("line {line}: "));
        format!("{}{line}{}", self.origin, quote_key(key))
    }

    pub(crate) fn has_types(&self) -> bool {
        self.records.values().any(|record| !record.value_type.is_none())
    }

    /// Makes all writes plain, for a cluster that cannot store types yet. No reader could then nest an empty name.
    pub(crate) fn drop_types(&mut self, notices: &mut Notices) -> Result<(), String> {
        if !self.has_types() {
            return Ok(());
        }
        for (key, record) in self.records.iter().filter(|(_, record)| !record.value_type.is_none()) {
            let ends_name = |at: usize| {
                key.get(at)
                    .is_none_or(|byte| *byte == b'/' && slash_at(key, record.value_type, at) != Slash::Name)
            };
            let is_empty_at = |at: usize| ends_name(at) && (at == self.prefix.len() || ends_name(at - 1));
            if self.is_nested && (self.prefix.len()..=key.len()).any(is_empty_at) {
                let why =
                    format!("{}: a name is empty, which needs a finalized upgrade to 0.8", quote_key(key));
                return Err(self.refusal(Invalid { line: record.line, why }));
            }
        }
        self.records.values_mut().for_each(|record| record.value_type = ValueType::NONE);
        notices.warn(
            "types are not kept until the cluster's upgrade to 0.8 is finalized, so readers guess them: import again \
             after that"
                .to_owned(),
        );
        Ok(())
    }

    /// The limit for a part of the file.
    pub(crate) fn limit(&self, name: &'static str) -> Limit {
        Limit { name, bytes: self.max_bytes.unwrap_or(MAX_BYTES) }
    }

    /// Reads a file, and returns the keys of each selected document. `self` has its name and options, and no keys.
    pub(crate) fn parse(
        &self,
        mut reader: TextReader<impl Read>,
        options: &ImportOptions,
        named: Named,
    ) -> Result<Vec<Self>, Invalid> {
        let given = options.format;
        let mut text = read_start(&mut reader, self.limit("an import"))?;
        if given == Some(Format::Backup) || given.is_none() && is_backup(text.as_bytes()) {
            return Err(Invalid::new("only `lograft import` reads a backup"));
        }
        if text.trim().is_empty() {
            let why = "it is empty, as when the command that writes it has failed; if that is intended, as for the \
                       export of an empty prefix, add --allow-empty";
            return if options.allow_empty { Ok(vec![self.blank()]) } else { Err(Invalid::new(why)) };
        }
        if given.map_or_else(|| format::is_jsonl(named, &text), |given| given == Format::Jsonl) {
            check_flags(Format::Jsonl, options)?;
            return Ok(vec![
                self.filled(Format::Jsonl, |contents| json::parse_lines(text, reader, contents))?,
            ]);
        }

        reader.read_rest(&mut text, self.limit("an import"))?;
        let may_be_json =
            given.map_or(named.may_be_json(), |given| matches!(given, Format::Json | Format::NestedJson));
        if may_be_json
            && let Some(blanked) = comments::blank_out(&text)
            // YAML may begin with a comment and a brace too.
            && (given.is_some() || named == Named::Json || !text.trim_start().starts_with('#') || json::is_object(&blanked))
        {
            text = blanked;
        }
        let format = given.map_or_else(|| format::decide(named, &text, &self.prefix, self.prunes), Ok)?;
        check_flags(format, options)?;
        if matches!(format, Format::Toml | Format::Properties) {
            let bytes = self.max_bytes.unwrap_or(MAX_HANDWRITTEN_BYTES);
            Limit { name: "TOML and properties", bytes }.check(text.len())?;
        }
        self.parse_as(format, &text, options).map_err(|invalid| {
            if given.is_some() || !named.may_be_json() || invalid.line.is_none() {
                return invalid;
            }
            Invalid { why: format!("{} (read with --format {})", invalid.why, format.name()), ..invalid }
        })
    }

    fn parse_as(&self, format: Format, text: &str, options: &ImportOptions) -> Result<Vec<Self>, Invalid> {
        let nested = |root: &Node| {
            self.filled(format, |contents| nested::flatten(root, options.indexed_lists, contents))
        };
        let document = match format {
            Format::Yaml => return yaml::parse(text, &options.documents)?.iter().map(nested).collect(),
            Format::Properties => {
                let add = |pairs| self.filled(format, |contents| properties::add(pairs, contents));
                return properties::parse(text, &options.documents)?.into_iter().map(add).collect();
            }
            Format::NestedJson => nested(&json::parse_nested(text)?),
            Format::Toml => nested(&toml::parse(text)?),
            Format::Json => {
                self.filled(format, |contents| json::parse_object(text, options.format.is_none(), contents))
            }
            Format::Env => {
                self.filled(format, |contents| env::parse(text, options.prefix.as_deref(), contents))
            }
            Format::Consul => self.filled(format, |contents| json::parse_consul(text, contents)),
            Format::Etcd => self.filled(format, |contents| json::parse_etcd(text, contents)),
            Format::Jsonl | Format::Backup => unreachable!("{format:?} should not be read whole"),
        };
        Ok(vec![document?])
    }

    /// Returns contents with the same name and options, and no keys.
    fn blank(&self) -> Self {
        Self {
            name: self.name.clone(),
            origin: self.origin.clone(),
            prunes: self.prunes,
            max_bytes: self.max_bytes,
            exclusions: self.exclusions.clone(),
            prefix: self.prefix.clone(),
            ..Self::default()
        }
    }

    fn filled(
        &self,
        format: Format,
        fill: impl FnOnce(&mut Self) -> Result<(), Invalid>,
    ) -> Result<Self, Invalid> {
        let has_names = format.is_nested() || matches!(format, Format::Env | Format::Properties);
        let mut contents = Self { is_nested: format.is_nested(), has_names, ..self.blank() };
        fill(&mut contents).map(|()| contents)
    }
}

/// Refuses the flags that a format does not have.
fn check_flags(format: Format, options: &ImportOptions) -> Result<(), Invalid> {
    if !options.documents.is_empty() && !matches!(format, Format::Yaml | Format::Properties) {
        return Err(Invalid::new("--document needs --format yaml or properties"));
    }
    if options.indexed_lists && !format.is_nested() {
        return Err(Invalid::new("--indexed-lists needs --format yaml, toml or nested-json"));
    }
    Ok(())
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

/// Whether a file starts with the header of a snapshot. `{"format":` alone could also start a JSON object of keys.
pub fn is_backup(head: &[u8]) -> bool {
    let Some(rest) = head.strip_prefix(br#"{"format":"#) else { return false };
    let digits = rest.iter().take_while(|byte| byte.is_ascii_digit()).count();
    rest[digits..].starts_with(br#","cluster":"#)
}
