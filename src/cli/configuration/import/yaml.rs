//! YAML 1.2, read as events, which keeps the lines, and numbers exactly as they were written.

use std::collections::BTreeMap;
use std::num::NonZeroUsize;
use std::str::Chars;

use serde_json::Value;
use yaml_rust2::Yaml;
use yaml_rust2::parser::{Event, Parser, Tag};
use yaml_rust2::scanner::TScalarStyle;

use super::file::Invalid;
use super::nested::{MAX_DEPTH, Member, Node};
use super::quote_key;

const MAX_LISTED_DOCUMENTS: usize = 20;

/// How much anchors and aliases may copy. Nested aliases grow exponentially.
const MAX_COPIED_BYTES: usize = 64 << 20;

/// Whether the first line with contents looks like YAML, and not like `NAME=value`.
pub(super) fn detect(text: &str) -> bool {
    let first = text
        .lines()
        .map(str::trim)
        .find(|line| !line.is_empty() && !line.starts_with('#'))
        .unwrap_or_default();
    first.starts_with(['-', '%', '"']) || first.split('=').next().is_some_and(|name| name.contains(':'))
}

/// Reads the selected document, or the only one. Empty documents do not count.
pub(super) fn parse(text: &str, selected: Option<NonZeroUsize>) -> Result<Node, Invalid> {
    let mut reader = Reader {
        parser: Parser::new_from_str(text),
        line: 1,
        anchors: BTreeMap::new(),
        copied_bytes: 0,
        refusal: None,
    };
    let mut documents = Vec::new();
    while let Some(document) = reader.node(0)? {
        if let Some(refusal) = reader.refusal.take() {
            // The parser accepts an alias to an earlier document, which would bypass the refusal.
            reader.anchors.clear();
            documents.push((describe(&document), Err(refusal)));
        } else if !matches!(document, Node::Null) {
            documents.push((describe(&document), Ok(document)));
        }
    }

    let problem = match selected.map(NonZeroUsize::get) {
        None if documents.is_empty() => return Ok(Node::Map(Vec::new())),
        None if documents.len() == 1 => return documents.swap_remove(0).1,
        Some(number) if number <= documents.len() => return documents.swap_remove(number - 1).1,
        Some(_) if documents.is_empty() => return Err(Invalid::new("it has no documents")),
        Some(number) => format!("it has no document {number}"),
        None => "it has several documents".to_owned(),
    };
    let mut choices = Vec::new();
    for (index, (description, _)) in documents.iter().enumerate().take(MAX_LISTED_DOCUMENTS) {
        choices.push(format!("{} ({description})", index + 1));
    }
    if documents.len() > MAX_LISTED_DOCUMENTS {
        choices.push(format!("and {} more", documents.len() - MAX_LISTED_DOCUMENTS));
    }
    Err(Invalid::new(format!("{problem}; select one with --document: {}", choices.join(", "))))
}

/// Tells a document from the others by its line, and its Spring profile or first name.
fn describe(document: &Node) -> String {
    let Node::Map(members) = document else { return "not a mapping".to_owned() };
    let Some(Member { name, line, .. }) = members.first() else { return "no keys".to_owned() };
    let paths = [".spring.config.activate.on-profile", ".spring.profiles"];
    match paths.into_iter().find_map(|path| text_at(document, path)) {
        Some(profile) => format!("line {line}, profile {}", quote_key(profile.as_bytes())),
        None => format!("line {line}, starts with {}", quote_key(name.as_bytes())),
    }
}

/// Follows a path that has a dot before each name. A name may itself contain dots.
fn text_at<'a>(node: &'a Node, path: &str) -> Option<&'a str> {
    match node {
        Node::Text(text) if path.is_empty() => Some(text.as_str()),
        Node::Map(members) => {
            let path = path.strip_prefix('.')?;
            members.iter().find_map(|member| text_at(&member.value, path.strip_prefix(member.name.as_str())?))
        }
        Node::Null | Node::Text(_) | Node::Literal(_) | Node::List(_) => None,
    }
}

struct Reader<'a> {
    parser: Parser<Chars<'a>>,
    line: usize,
    anchors: BTreeMap<usize, Node>,
    copied_bytes: usize,
    /// The first reason why the current document cannot be imported. It matters only if that document is selected.
    refusal: Option<Invalid>,
}

impl Reader<'_> {
    /// Reads the next node; `None` at the end of a collection or the file.
    fn node(&mut self, depth: usize) -> Result<Option<Node>, Invalid> {
        let (event, marker) =
            self.parser.next_token().map_err(|error| Invalid::at(error.marker().line(), error.info()))?;
        self.line = marker.line();
        let loses_a_tag = match &event {
            Event::Scalar(.., Some(tag)) => !is_string_tag(tag),
            Event::SequenceStart(_, tag) | Event::MappingStart(_, tag) => tag.is_some(),
            _ => false,
        };
        if loses_a_tag {
            self.refuse(self.line, "a tag cannot be stored");
        }
        let (node, anchor) = match event {
            _ if depth > MAX_DEPTH => return Err(self.invalid("it is nested too deeply")),
            Event::Nothing | Event::StreamStart | Event::DocumentStart | Event::DocumentEnd => {
                return self.node(depth);
            }
            Event::StreamEnd | Event::SequenceEnd | Event::MappingEnd => return Ok(None),
            Event::Alias(anchor) => {
                let Some(node) = self.anchors.get(&anchor).cloned() else {
                    self.refuse(self.line, "an alias contains itself, or refers to another document");
                    return Ok(Some(Node::Null));
                };
                self.charge(&node, depth)?;
                (node, 0)
            }
            Event::Scalar(text, TScalarStyle::Plain, anchor, None) => (plain(text), anchor),
            Event::Scalar(text, _, anchor, _) => (Node::Text(text), anchor),
            Event::SequenceStart(anchor, _) => (
                Node::List(
                    std::iter::from_fn(|| self.node(depth + 1).transpose()).collect::<Result<_, _>>()?,
                ),
                anchor,
            ),
            Event::MappingStart(anchor, _) => (Node::Map(self.members(depth + 1)?), anchor),
        };
        if anchor > 0 {
            self.charge(&node, depth)?;
            self.anchors.insert(anchor, node.clone());
        }
        Ok(Some(node))
    }

    fn members(&mut self, depth: usize) -> Result<Vec<Member>, Invalid> {
        let mut members = Vec::new();
        let mut merged = Vec::new();
        while let Some(name) = self.node(depth)? {
            let line = self.line;
            let value = self.node(depth)?.unwrap_or(Node::Null);
            match name {
                Node::Literal(name) if name == "<<" => {
                    merged.extend(if let Node::List(items) = value { items } else { vec![value] })
                }
                Node::Text(name) | Node::Literal(name) => members.push(Member { name, line, value }),
                Node::Null | Node::List(_) | Node::Map(_) => self.refuse(line, "a name must be text"),
            }
        }
        for defaults in merged {
            let Node::Map(mut defaults) = defaults else {
                self.refuse(self.line, "<< needs a mapping");
                continue;
            };
            defaults.retain(|default| members.iter().all(|member| member.name != default.name));
            members.append(&mut defaults);
        }
        Ok(members)
    }

    /// Counts a copy of `node` against the limits.
    fn charge(&mut self, node: &Node, depth: usize) -> Result<(), Invalid> {
        self.copied_bytes += size_of::<Member>();
        match node {
            _ if depth > MAX_DEPTH || self.copied_bytes > MAX_COPIED_BYTES => {
                return Err(self.invalid("its aliases expand too far"));
            }
            Node::Null => {}
            Node::Text(text) | Node::Literal(text) => self.copied_bytes += text.len(),
            Node::List(items) => items.iter().try_for_each(|item| self.charge(item, depth + 1))?,
            Node::Map(members) => {
                for member in members {
                    self.copied_bytes += member.name.len();
                    self.charge(&member.value, depth + 1)?;
                }
            }
        }
        Ok(())
    }

    fn refuse(&mut self, line: usize, why: &str) {
        if self.refusal.is_none() {
            self.refusal = Some(Invalid::at(line, why));
        }
    }

    fn invalid(&self, why: &str) -> Invalid {
        Invalid::at(self.line, why)
    }
}

/// Whether a tag is `!!str`, which means the same as quotes.
fn is_string_tag(tag: &Tag) -> bool {
    tag.handle == "tag:yaml.org,2002:" && tag.suffix == "str"
}

fn plain(text: String) -> Node {
    match &*text {
        "" | "~" | "null" | "Null" | "NULL" => Node::Null,
        _ if text != "<<" && matches!(Yaml::from_str(&text), Yaml::String(_)) => Node::Text(text),
        _ => Node::Literal(text),
    }
}

/// Writes a string, in quotes unless every version of YAML reads it as one.
pub(super) fn scalar(text: &str) -> String {
    const WORDS: &[&str] =
        &["y", "n", "yes", "no", "on", "off", "true", "false", "null", "inf", "infinity", "nan"];
    let is_plain = text.starts_with(|first: char| first.is_ascii_alphabetic() || first == '/')
        && text.chars().all(|letter| letter.is_ascii_alphanumeric() || "_-./@".contains(letter))
        && !WORDS.iter().any(|word| text.eq_ignore_ascii_case(word));
    if is_plain { text.to_owned() } else { printable(&Value::from(text).to_string()) }
}

/// Escapes the characters that JSON allows in strings, and YAML does not.
pub(super) fn printable(json: &str) -> String {
    let escape = |letter| match letter {
        '\u{7f}'..='\u{9f}' | '\u{2028}' | '\u{2029}' | '\u{feff}' | '\u{fffe}' | '\u{ffff}' => {
            format!("\\u{:04x}", letter as u32)
        }
        _ => letter.to_string(),
    };
    json.chars().map(escape).collect()
}
