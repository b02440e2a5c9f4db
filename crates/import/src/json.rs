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
use lograft_types::ValueType;
use lograft_types::text::TextReader;
use serde::Deserialize;
use serde::de::{Deserializer, IgnoredAny, MapAccess, Visitor};
use serde_json::value::RawValue;

use crate::Format;
use crate::comments::starts_comment;
use crate::file::{Contents, Invalid, Record};
use crate::lifetime::Omission;

/// Whether the start of a file is empty, or has an object on a line of its own that is a record or precedes another line.
pub(crate) fn starts_jsonl(start: &str) -> bool {
    let Some(first) = start.trim().lines().next() else { return true };
    let has_key = |Members(members)| members.iter().any(|(name, _)| name == "key" || name == "key64");
    starts_with_two_values(start) || serde_json::from_str(first).is_ok_and(has_key)
}

/// Whether an object on a line of its own precedes another line that is not a comment.
pub(crate) fn starts_with_two_values(start: &str) -> bool {
    let mut lines = start.lines().filter(|line| !line.trim().is_empty());
    lines.next().is_some_and(is_object) && lines.next().is_some_and(|line| !starts_comment(line))
}

/// Whether the start of a file is that of an export in jsonl.
pub(crate) fn starts_export(start: &str) -> bool {
    start.lines().next().is_none_or(|first| parse_line(first).is_ok())
}

pub(crate) fn is_object(text: &str) -> bool {
    text.trim_start().starts_with('{') && serde_json::from_str::<IgnoredAny>(text).is_ok()
}

/// Whether a file is an object of strings with whole keys, as `--format json` exports it.
pub(crate) fn is_flat_export(text: &str, prefix: &[u8]) -> bool {
    serde_json::from_str(text).is_ok_and(|Members(members)| {
        members.iter().all(|(_, value)| value.get().starts_with('"'))
            && members.iter().any(|(name, _)| name.as_bytes().starts_with(prefix))
    })
}

/// Recognizes the format of a file that is not jsonl; `None` if it is not JSON. If a wrong guess `is_costly`, only an
/// object within the object shows that it is nested.
pub(crate) fn detect(text: &str, prefix: &[u8], is_costly: bool) -> Option<Format> {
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
        return text.starts_with('[').then_some(Format::Consul);
    }
    if serde_json::from_str::<Response>(text).is_ok_and(|response| response.header.cluster_id.is_some()) {
        return Some(Format::Etcd);
    }
    let is_nested = serde_json::from_str(text).is_ok_and(|Members(members)| {
        let slashed = members.iter().filter(|(name, _)| name.contains('/')).count();
        // The export of another prefix has only strings, and mostly a slash in every name.
        let may_be_export = slashed == members.len()
            || slashed > 0 && members.iter().all(|(_, value)| value.get().starts_with('"'));
        !may_be_export
            && !members.iter().any(|(name, _)| name.as_bytes().starts_with(prefix))
            && members.iter().any(|(_, value)| !is_costly || value.get().starts_with('{'))
    });
    Some(if is_nested { Format::NestedJson } else { Format::Json })
}

/// Parses jsonl, of which `text` has been read. Blank lines and unknown fields are ignored.
pub(crate) fn parse_lines(
    mut text: String,
    mut reader: TextReader<impl Read>,
    contents: &mut Contents,
) -> Result<(), Invalid> {
    let mut line = 0;
    while !text.is_empty() {
        for record in text.lines() {
            line += 1;
            if !record.trim().is_empty() {
                let (key, parsed) = parse_line(record).map_err(|why| {
                    let is_cut =
                        serde_json::from_str::<IgnoredAny>(record).is_err_and(|error| error.is_eof());
                    let cause = if is_cut && !text.ends_with('\n') {
                        "; the file is cut off, as when its export has failed"
                    } else {
                        ""
                    };
                    Invalid::at(line, why + cause)
                })?;
                contents.add_record(key, Record { line: Some(line), ..parsed })?;
            }
        }
        text.clear();
        reader.read_line(&mut text, contents.limit("a line of jsonl"))?;
    }
    contents.find_nulls();
    Ok(())
}

/// Returns a key and its record.
fn parse_line(text: &str) -> Result<(Vec<u8>, Record), String> {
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
        #[serde(borrow, rename = "type")]
        value_type: Option<&'a RawValue>,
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
    // Files from other tools may have a field of this name, with any value.
    let value_type =
        line.value_type.and_then(|value_type| parse_part(value_type.get()).ok()).unwrap_or_default();
    let record =
        |value: Vec<u8>, deadline_ms| Record { value: value.into(), value_type, line: None, deadline_ms };
    // Beside a value, a flag of this name is an unknown field like any other.
    let Some(expiring) = line.expiring.filter(|expiring| expiring.get().starts_with('{')) else {
        return Ok((key, record(line_value(line.value, line.value64)?, None)));
    };
    if line.value.is_some() || line.value64.is_some() {
        return Err(r#"the value of a key with a TTL belongs inside "expiring""#.to_owned());
    }

    let Expiring { at, value, value64 } = parse_part(expiring.get())?;
    let deadline = humantime::parse_rfc3339(&at).ok().and_then(|time| time.duration_since(UNIX_EPOCH).ok());
    let deadline = deadline.ok_or(r#""at" is not a time in UTC, such as 2027-01-21T08:30:00Z"#)?;
    Ok((key, record(line_value(value, value64)?, Some(deadline.as_millis() as u64))))
}

fn line_value(value: Option<&RawValue>, value64: Option<String>) -> Result<Vec<u8>, String> {
    match (value, value64) {
        (Some(value), None) => stored_value(value),
        (None, Some(value)) => decode("value64", &value),
        _ => Err(r#"a line of jsonl needs either "value" or "value64", and not null"#.to_owned()),
    }
}

/// Parses one object that maps keys to values. If the format `is_detected`, refuses a file that looks nested.
pub(crate) fn parse_object(text: &str, is_detected: bool, contents: &mut Contents) -> Result<(), Invalid> {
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
            contents.mark_null(Some(line), key.as_bytes(), ValueType::NONE, false);
            contents.add(line, key.into_bytes(), Vec::new())?;
            continue;
        }
        let value = stored_value(value).map_err(|why| Invalid::at(line, why))?;
        contents.add(line, key.into_bytes(), value)?;
    }
    Ok(())
}

/// Parses a document of any shape.
pub(crate) fn parse_nested(text: &str) -> Result<Node, Invalid> {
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
pub(crate) fn parse_consul(text: &str, contents: &mut Contents) -> Result<(), Invalid> {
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
pub(crate) fn parse_etcd(text: &str, contents: &mut Contents) -> Result<(), Invalid> {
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
    serde_json::from_str(text).map_err(|error| {
        let line = error.line().max(1);
        let rest = text.lines().nth(line - 1).and_then(|text| text.get(error.column().saturating_sub(1)..));
        if rest.is_some_and(starts_comment) {
            return Invalid::at(line, "a comment is not closed, or this format does not allow one");
        }
        Invalid::at(line, without_position(&error))
    })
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
