//! Turns keys into the text of a file, for `export` and `exec`. It does no I/O.

pub(super) mod jsonl;
mod properties;
#[cfg(test)]
mod tests;
mod toml;
pub(super) mod variables;

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;

use clap::ValueEnum;
use lograft_client::Entry;
use lograft_document::{
    Document, Kind, Node, Number, Schema, Unreadable, is_exact, is_typed, read, read_indexed, yaml,
};
use lograft_import::{check_folder, quote_key};
use serde_json::Value;
use serde_json::value::RawValue;

use crate::cli::exit::{Code, Failure};
use variables::Naming;

/// The values of `--format`.
#[derive(Clone, Copy, Debug, PartialEq, Eq, ValueEnum)]
pub enum FileFormat {
    /// One {"key":…,"value":…} per line; key64 and value64 hold the base64 of bytes that are not UTF-8
    Jsonl,
    /// One object that maps each key to a string; UTF-8 only
    Json,
    /// The keys without the prefix, nested at their slashes; UTF-8 only
    Yaml,
    /// The same in JSON
    NestedJson,
    /// The same in TOML, which has no null
    Toml,
    /// Java's properties, where db/host becomes db.host; UTF-8 only
    Properties,
    /// NAME=value lines for dotenv or a shell, where db/host becomes DB_HOST; UTF-8 only
    Env,
}

impl FileFormat {
    pub(super) const fn is_nested(self) -> bool {
        matches!(self, Self::Yaml | Self::NestedJson | Self::Toml | Self::Properties)
    }

    /// The format in which a program expects a file of this name, such as `app.json` or `.env.local`.
    pub(super) fn of_file(path: &Path) -> Option<Self> {
        let name = path.file_name()?.to_string_lossy().to_lowercase();
        let by_extension = |extension| match extension {
            "json" => Some(Self::NestedJson),
            "yml" => Some(Self::Yaml),
            other => Self::from_str(other, false).ok(),
        };
        name.split('.').skip(1).filter_map(by_extension).last()
    }
}

/// A key that a format cannot represent.
#[derive(Debug)]
pub(super) struct Refusal {
    pub(super) key: Vec<u8>,
    /// A clause about the key. It quotes no value.
    pub(super) why: String,
}

impl Refusal {
    pub(super) fn new(entry: &Entry, why: impl Into<String>) -> Self {
        Self { key: entry.key().to_vec(), why: why.into() }
    }
}

/// A format and its options.
#[derive(Clone, Debug)]
pub(super) struct Layout {
    pub(super) format: FileFormat,
    pub(super) indexes_lists: bool,
    pub(super) naming: Naming,
}

impl Layout {
    /// Checks that the options fit the format, and the format fits the prefix.
    pub(super) fn check(&self, prefix: &[u8]) -> Result<(), Failure> {
        if self.format.is_nested() {
            return check_folder(prefix).map_err(Failure::invalid);
        }
        if self.indexes_lists {
            let why = "--indexed-lists needs --format yaml, nested-json, toml or properties";
            return Err(Failure::new(Code::BadArguments, why));
        }
        Ok(())
    }

    /// Returns the whole file. All entries have `prefix`, and are in the order of their keys.
    pub(super) fn render(
        &self,
        prefix: &[u8],
        entries: &[&Entry],
        schemas: &[Arc<Schema>],
    ) -> Result<String, Refusal> {
        let document = || self.document(prefix, entries, schemas);
        match self.format {
            FileFormat::Jsonl => Ok(entries.iter().map(|entry| jsonl::line(entry, None)).collect()),
            FileFormat::Json => flat_json(entries),
            FileFormat::Yaml => Ok(document()?.to_yaml()),
            FileFormat::NestedJson => match entries.iter().find(|entry| is_not_finite(entry)) {
                Some(entry) => Err(Refusal::new(entry, "JSON has neither infinity nor NaN, unlike YAML")),
                None => Ok(document()?.to_json() + "\n"),
            },
            FileFormat::Toml => toml::render(prefix, &document()?),
            FileFormat::Properties => properties::render(prefix, &document()?),
            FileFormat::Env => self.naming.render(prefix, entries),
        }
    }

    /// Returns what a reader of the file may find surprising.
    pub(super) fn warnings(&self, prefix: &[u8], entries: &[&Entry], schemas: &[Arc<Schema>]) -> Vec<String> {
        match self.format {
            FileFormat::Yaml | FileFormat::NestedJson | FileFormat::Toml if schemas.is_empty() => {
                let keys =
                    entries.iter().filter(|entry| may_be_misread(entry)).map(|entry| quote_key(entry.key()));
                keys.map(|key| format!("{key} has a number that a reader may round or respell")).collect()
            }
            FileFormat::Env => self.naming.mixed_case(prefix, entries).into_iter().collect(),
            FileFormat::Yaml | FileFormat::NestedJson | FileFormat::Toml => Vec::new(),
            FileFormat::Jsonl | FileFormat::Json | FileFormat::Properties => Vec::new(),
        }
    }

    fn document(
        &self,
        prefix: &[u8],
        entries: &[&Entry],
        schemas: &[Arc<Schema>],
    ) -> Result<Document, Refusal> {
        let keys = entries.iter().map(|entry| (entry.key(), entry.value(), entry.value_type()));
        let document = if self.indexes_lists {
            read_indexed(prefix, keys, schemas)
        } else {
            read(prefix, keys, schemas)
        };
        document.map_err(|Unreadable { key, why }| Refusal { key, why: why.to_owned() })
    }
}

/// Each member has its own line, so that an import never mistakes the object for a line of jsonl.
fn flat_json(entries: &[&Entry]) -> Result<String, Refusal> {
    let mut json = "{".to_owned();
    for (at, entry) in entries.iter().enumerate() {
        let key = entry.key_text().map_err(|_| Refusal::new(entry, "it is not UTF-8"))?;
        let value = entry.text().map_err(|_| Refusal::new(entry, "its value is not UTF-8"))?;
        json +=
            &format!("{}\n  {}: {}", if at == 0 { "" } else { "," }, Value::from(key), Value::from(value));
    }
    Ok(json + "\n}\n")
}

/// Takes one level of a JSON value apart. Numbers keep their digits.
fn unfold(json: &str) -> Document {
    let json = json.trim();
    let inner = |part: &RawValue| Document::Typed(Kind::Json, part.get().to_owned());
    if let Ok(members) = serde_json::from_str::<BTreeMap<String, &RawValue>>(json) {
        return Document::Folder(members.into_iter().map(|(name, member)| (name, inner(member))).collect());
    }
    if let Ok(items) = serde_json::from_str::<Vec<&RawValue>>(json) {
        return Document::List(items.into_iter().map(inner).collect());
    }
    match json {
        "null" => Document::Typed(Kind::Null, String::new()),
        "true" | "false" => Document::Typed(Kind::Boolean, json.to_owned()),
        _ if Number::parse(json).is_some() => Document::Typed(Kind::Number, json.to_owned()),
        _ => Document::Typed(Kind::Text, serde_json::from_str(json).unwrap_or_else(|_| json.to_owned())),
    }
}

fn is_not_finite(entry: &Entry) -> bool {
    entry.value_type().kind() == Some(Kind::Number)
        && matches!(entry.text().map(Number::parse), Ok(Some(Number::NotFinite(_))))
}

/// Whether untyped text is written with a number that a reader may change. Within a list, quotes would become part of the
/// value at the next import.
fn may_be_misread(entry: &Entry) -> bool {
    fn is_inexact(node: &Node) -> bool {
        match node {
            Node::Literal(text) => !is_exact(text),
            Node::List(items) => items.iter().any(is_inexact),
            Node::Map(members) => members.iter().any(|member| is_inexact(&member.value)),
            Node::Null | Node::Bare | Node::Text(_) | Node::Plain(_) => false,
        }
    }
    let Ok(text) = entry.text() else { return false };
    let is_guessed = entry.value_type().is_none() && is_typed(text) && !is_exact(text);
    is_guessed
        && yaml::parse(text).is_ok_and(|documents| documents.iter().any(|parsed| is_inexact(&parsed.root)))
}
