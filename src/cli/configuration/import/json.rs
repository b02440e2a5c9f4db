//! The formats that are based on JSON: jsonl, json, and the exports of Consul and etcd.
//!
//! Records are first parsed as [`RawValue`]s, which are slices of the file. That gives each record its line, and keeps
//! numbers exactly as they were written.

use std::fmt;
use std::io::Read;
use std::time::UNIX_EPOCH;

use base64::Engine;
use base64::engine::general_purpose::STANDARD;
use lograft_document::{MAX_DEPTH, Member, Node};
use lograft_types::text::TextReader;
use serde::Deserialize;
use serde::de::{Deserializer, IgnoredAny, MapAccess, Visitor};
use serde_json::value::RawValue;

use super::super::lifetime::Omission;
use super::file::{Contents, Invalid};
use super::format::ImportFormat;

/// Whether the start of a file is empty, or has an object on a line of its own that is a record or precedes another line.
pub(super) fn starts_jsonl(start: &str) -> bool {
    let mut lines = start.trim().lines();
    let Some(first) = lines.next() else { return true };
    serde_json::from_str::<Members<'_>>(first).is_ok_and(|Members(members)| {
        lines.next().is_some() || members.iter().any(|(name, _)| name == "key" || name == "key64")
    })
}

/// Whether the start of a file is that of an export in jsonl.
pub(super) fn starts_export(start: &str) -> bool {
    start.lines().next().is_none_or(|first| parse_line(first).is_ok())
}

pub(super) fn is_object(text: &str) -> bool {
    text.trim_start().starts_with('{') && serde_json::from_str::<IgnoredAny>(text).is_ok()
}

/// Whether a file is an object of strings with whole keys, as `--format json` exports it.
pub(super) fn is_flat_export(text: &str, prefix: &[u8]) -> bool {
    serde_json::from_str(text).is_ok_and(|Members(members)| {
        members.iter().all(|(_, value)| value.get().starts_with('"'))
            && members.iter().any(|(name, _)| name.as_bytes().starts_with(prefix))
    })
}

/// Recognizes the format of a file that is not jsonl; `None` if it is not JSON.
pub(super) fn detect(text: &str, prefix: &[u8], prunes: bool) -> Option<ImportFormat> {
    #[derive(Deserialize)]
    struct Response {
        header: Header,
    }
    #[derive(Deserialize)]
    struct Header {
        cluster_id: Option<IgnoredAny>,
    }
    let text = text.trim();
    if !text.starts_with('{') {
        return text.starts_with('[').then_some(ImportFormat::Consul);
    }
    if serde_json::from_str::<Response>(text).is_ok_and(|response| response.header.cluster_id.is_some()) {
        return Some(ImportFormat::Etcd);
    }
    let is_whole_key = |name: &str| name.contains('/') || name.as_bytes().starts_with(prefix);
    let is_nested = serde_json::from_str(text).is_ok_and(|Members(members)| {
        members.iter().any(|(_, value)| !prunes || value.get().starts_with('{'))
            && !members.iter().any(|(name, _)| is_whole_key(name))
    });
    Some(if is_nested { ImportFormat::NestedJson } else { ImportFormat::Json })
}

/// Parses jsonl, of which `text` has been read. Blank lines and unknown fields are ignored.
pub(super) fn parse_lines(
    mut text: String,
    mut reader: TextReader<impl Read>,
    contents: &mut Contents,
) -> Result<(), Invalid> {
    let mut line = 0;
    while !text.is_empty() {
        for record in text.lines() {
            line += 1;
            if !record.trim().is_empty() {
                let (key, value, deadline_ms) = parse_line(record).map_err(|why| {
                    let is_cut =
                        serde_json::from_str::<IgnoredAny>(record).is_err_and(|error| error.is_eof());
                    let cause = if is_cut && !text.ends_with('\n') {
                        "; the file is cut off, as when its export has failed"
                    } else {
                        ""
                    };
                    Invalid::at(line, why + cause)
                })?;
                contents.add_until(line, key, value, deadline_ms)?;
            }
        }
        text.clear();
        reader.read_line(&mut text, contents.limit("a line of jsonl"))?;
    }
    Ok(())
}

/// A key, its value and its deadline, if any, in milliseconds since the Unix epoch.
type Pair = (Vec<u8>, Vec<u8>, Option<u64>);

fn parse_line(text: &str) -> Result<Pair, String> {
    #[derive(Deserialize)]
    #[serde(expecting = "an object with a key and a value")]
    struct Line<'a> {
        key: Option<String>,
        key64: Option<String>,
        #[serde(borrow)]
        value: Option<&'a RawValue>,
        value64: Option<String>,
        #[serde(borrow)]
        expiring: Option<&'a RawValue>,
    }
    #[derive(Deserialize)]
    #[serde(expecting = r#"an object with "at" and a value in "expiring""#)]
    struct Expiring<'a> {
        at: String,
        #[serde(borrow)]
        value: Option<&'a RawValue>,
        value64: Option<String>,
    }
    let line: Line<'_> = parse_part(text)?;
    let key = match (line.key, line.key64) {
        (Some(key), None) => key.into_bytes(),
        (None, Some(key)) => decode("key64", &key)?,
        _ => return Err(r#"a line of jsonl needs either "key" or "key64""#.to_owned()),
    };
    // Beside a value, a flag of this name is an unknown field like any other.
    let Some(expiring) = line.expiring.filter(|expiring| expiring.get().starts_with('{')) else {
        return Ok((key, line_value(line.value, line.value64)?, None));
    };
    if line.value.is_some() || line.value64.is_some() {
        return Err(r#"the value of a key with a TTL belongs inside "expiring""#.to_owned());
    }

    let Expiring { at, value, value64 } = parse_part(expiring.get())?;
    let deadline = humantime::parse_rfc3339(&at).ok().and_then(|time| time.duration_since(UNIX_EPOCH).ok());
    let deadline = deadline.ok_or(r#""at" is not a time in UTC, such as 2027-01-21T08:30:00Z"#)?;
    Ok((key, line_value(value, value64)?, Some(deadline.as_millis() as u64)))
}

fn line_value(value: Option<&RawValue>, value64: Option<String>) -> Result<Vec<u8>, String> {
    match (value, value64) {
        (Some(value), None) => stored_value(value),
        (None, Some(value)) => decode("value64", &value),
        _ => Err(r#"a line of jsonl needs either "value" or "value64", and not null"#.to_owned()),
    }
}

/// Parses one object that maps keys to values. If the format `is_detected`, refuses a file that looks nested.
pub(super) fn parse_object(text: &str, is_detected: bool, contents: &mut Contents) -> Result<(), Invalid> {
    let Members(members) = parse_file(text)?;
    if is_detected && members.iter().any(|(name, value)| !name.contains('/') && value.get().starts_with('{'))
    {
        return Err(Invalid::new(
            "it has nested objects: add --format nested-json to make folders of them, or --format json to store \
             each as one value",
        ));
    }
    let mut lines = Lines::new(text);
    for (key, value) in members {
        let line = lines.advance_to(value);
        if value.get() == "null" {
            contents.add_null(line, key.into_bytes())?;
            continue;
        }
        let value = stored_value(value).map_err(|why| Invalid::at(line, why))?;
        contents.add(line, key.into_bytes(), value)?;
    }
    Ok(())
}

/// Parses a document of any shape.
pub(super) fn parse_nested(text: &str) -> Result<Node, Invalid> {
    node(parse_file(text)?, &mut Lines::new(text), 0)
}

fn node(value: &RawValue, lines: &mut Lines<'_>, depth: usize) -> Result<Node, Invalid> {
    let line = lines.advance_to(value);
    let text = value.get();
    let invalid = |why| Invalid::at(line, why);
    Ok(match text.as_bytes()[0] {
        _ if depth > MAX_DEPTH => return Err(invalid("it is nested too deeply".to_owned())),
        b'n' => Node::Null,
        b'"' => Node::Text(parse_part(text).map_err(invalid)?),
        b'[' => {
            let items: Vec<_> = parse_part(text).map_err(invalid)?;
            Node::List(items.into_iter().map(|item| node(item, lines, depth + 1)).collect::<Result<_, _>>()?)
        }
        b'{' => {
            let Members(members) = parse_part(text).map_err(invalid)?;
            let member = |(name, value)| {
                Ok(Member { name, line: lines.advance_to(value), value: node(value, lines, depth + 1)? })
            };
            Node::Map(members.into_iter().map(member).collect::<Result<_, Invalid>>()?)
        }
        _ => Node::Literal(text.to_owned()),
    })
}

/// Parses the output of `consul kv export`. Folders, which are empty keys that end in a slash, are skipped.
pub(super) fn parse_consul(text: &str, contents: &mut Contents) -> Result<(), Invalid> {
    #[derive(Deserialize)]
    #[serde(expecting = "an object with a key, flags and a value")]
    struct Pair {
        key: String,
        /// Required, so that the plain values of another kind of array are never decoded as base64.
        flags: u64,
        value: Option<String>,
    }
    let mut lines = Lines::new(text);
    for pair in parse_file::<Vec<&RawValue>>(text)? {
        let line = lines.advance_to(pair);
        let invalid = |why| Invalid::at(line, format!("not an entry of `consul kv export`: {why}"));
        let Pair { key, flags, value } = parse_part(pair.get()).map_err(invalid)?;
        let value = decode("value", &value.unwrap_or_default()).map_err(invalid)?;
        if !(key.ends_with('/') && value.is_empty()) {
            contents.flagged += usize::from(flags != 0 && key.as_bytes().starts_with(&contents.prefix));
            contents.add(line, key.into_bytes(), value)?;
        }
    }
    Ok(())
}

/// Parses the output of `etcdctl get -w json`, which omits fields that are empty or zero.
pub(super) fn parse_etcd(text: &str, contents: &mut Contents) -> Result<(), Invalid> {
    #[derive(Deserialize)]
    struct Response<'a> {
        header: Header,
        #[serde(borrow, default)]
        kvs: Vec<&'a RawValue>,
        #[serde(default)]
        more: bool,
    }
    #[derive(Deserialize)]
    struct Header {
        /// Only Lograft's own responses have this field. They look alike, but their keys are not base64.
        node_id: Option<IgnoredAny>,
    }
    #[derive(Deserialize)]
    struct Pair {
        key: String,
        value: Option<String>,
        #[serde(default)]
        lease: i64,
    }
    let response: Response<'_> = parse_file(text)?;
    if response.header.node_id.is_some() {
        return Err(Invalid::new("this is the output of `lograft -w json`: use `lograft export` instead"));
    }
    if response.more {
        return Err(Invalid::new("etcd had more keys than it returned: run etcdctl without --limit"));
    }
    let mut lines = Lines::new(text);
    let mut has_values = response.kvs.is_empty();
    for (number, pair) in (1..).zip(response.kvs) {
        let line = lines.advance_to(pair);
        // etcdctl prints a single line, so the line alone does not locate the error.
        let invalid = |why| Invalid::at(line, format!("entry {number}: {why}"));
        let Pair { key, value, lease } = parse_part(pair.get()).map_err(invalid)?;
        has_values |= value.is_some();
        let key = decode("key", &key).map_err(invalid)?;
        let value = decode("value", &value.unwrap_or_default()).map_err(invalid)?;
        if lease != 0 && key.starts_with(&contents.prefix) {
            contents.omitted.insert(key.into(), Omission::Granted);
        } else {
            contents.add(line, key, value)?;
        }
    }
    if has_values { Ok(()) } else { Err(Invalid::new("no key has a value: run etcdctl without --keys-only")) }
}

/// Returns the bytes to store for a value: the text of a string, or else the JSON without white space.
fn stored_value(value: &RawValue) -> Result<Vec<u8>, String> {
    match value.get() {
        string if string.starts_with('"') => parse_part(string).map(String::into_bytes),
        json => {
            let mut in_string = false;
            let mut is_escaped = false;
            let compact = json.bytes().filter(|byte| {
                in_string ^= *byte == b'"' && !is_escaped;
                is_escaped = *byte == b'\\' && !is_escaped;
                in_string || !byte.is_ascii_whitespace()
            });
            Ok(compact.collect())
        }
    }
}

fn decode(field: &str, base64: &str) -> Result<Vec<u8>, String> {
    STANDARD.decode(base64).map_err(|_| format!("{field:?} is not valid base64"))
}

fn parse_file<'a, T: Deserialize<'a>>(text: &'a str) -> Result<T, Invalid> {
    serde_json::from_str(text).map_err(|error| Invalid::at(error.line().max(1), without_position(&error)))
}

/// Parses a part of the file. The caller knows its line.
fn parse_part<'a, T: Deserialize<'a>>(text: &'a str) -> Result<T, String> {
    serde_json::from_str(text).map_err(|error| without_position(&error))
}

fn without_position(error: &serde_json::Error) -> String {
    let position = format!(" at line {} column {}", error.line(), error.column());
    error.to_string().trim_end_matches(&position).to_owned()
}

/// Finds the lines of successive values in a text.
struct Lines<'a> {
    /// The text from the last value on.
    rest: &'a str,
    line: usize,
}

impl<'a> Lines<'a> {
    const fn new(text: &'a str) -> Self {
        Self { rest: text, line: 1 }
    }

    /// Returns the line on which `value` starts. It must be a slice of the text that follows the last value.
    fn advance_to(&mut self, value: &RawValue) -> usize {
        let (skipped, rest) = self.rest.split_at(value.get().as_ptr().addr() - self.rest.as_ptr().addr());
        self.rest = rest;
        self.line += skipped.matches('\n').count();
        self.line
    }
}

/// The members of an object, in order. Unlike a map, it keeps duplicates.
struct Members<'a>(Vec<(String, &'a RawValue)>);

impl<'de> Deserialize<'de> for Members<'de> {
    fn deserialize<D: Deserializer<'de>>(deserializer: D) -> Result<Self, D::Error> {
        deserializer.deserialize_map(Self(Vec::new()))
    }
}

impl<'de> Visitor<'de> for Members<'de> {
    type Value = Self;

    fn expecting(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.write_str("an object that maps keys to values")
    }

    fn visit_map<A: MapAccess<'de>>(mut self, mut map: A) -> Result<Self, A::Error> {
        while let Some(member) = map.next_entry()? {
            self.0.push(member);
        }
        Ok(self)
    }
}
