//! Nested documents in YAML or JSON: a mapping is a folder, and everything else in it is a key.
//!
//! Stored values have no types. An export writes a value without quotes if it [is typed](is_typed), so an import
//! refuses the scalars for which that guess would be wrong.

use std::collections::{BTreeMap, BTreeSet};

use serde_json::Value;

use super::file::{Contents, Invalid};
use super::{json, quote_key, yaml};
use crate::cli::exit::print_stderr;
use crate::cli::history::prefix_flag;

pub(super) const MAX_DEPTH: usize = 64;
const MAX_LISTED_LOSSES: usize = 20;

/// A part of a document.
#[derive(Clone, Debug)]
pub(super) enum Node {
    Null,
    Text(String),
    /// A number or a boolean, as it was written.
    Literal(String),
    List(Vec<Node>),
    Map(Vec<Member>),
}

#[derive(Clone, Debug)]
pub(super) struct Member {
    pub(super) name: String,
    pub(super) line: usize,
    pub(super) value: Node,
}

impl Node {
    /// Whether it holds a number that a reader may change.
    fn has_inexact_number(&self) -> bool {
        match self {
            Self::Null | Self::Text(_) => false,
            Self::Literal(text) => !is_exact(text),
            Self::List(items) => items.iter().any(Self::has_inexact_number),
            Self::Map(members) => members.iter().any(|member| member.value.has_inexact_number()),
        }
    }

    /// Compact JSON, unless a literal has a spelling that only YAML knows.
    fn to_json(&self) -> String {
        let member = |member: &Member| format!("{}:{}", Value::from(&*member.name), member.value.to_json());
        match self {
            Self::Null => "null".to_owned(),
            Self::Text(text) => Value::from(&**text).to_string(),
            Self::Literal(text) => text.clone(),
            Self::List(items) => {
                format!("[{}]", items.iter().map(Self::to_json).collect::<Vec<_>>().join(","))
            }
            Self::Map(members) => format!("{{{}}}", members.iter().map(member).collect::<Vec<_>>().join(",")),
        }
    }
}

/// Whether a literal keeps its spelling in a reader that holds every number as a 64-bit float.
fn is_exact(literal: &str) -> bool {
    const MAX_EXACT_INTEGER: f64 = ((1_u64 << 53) - 1) as f64;
    match literal {
        "true" | "false" => true,
        "-0" => false,
        _ => literal
            .parse::<f64>()
            .is_ok_and(|number| number.abs() <= MAX_EXACT_INTEGER && number.to_string() == literal),
    }
}

/// Whether an export writes a value as a number, a boolean, a list or an empty mapping.
fn is_typed(value: &str) -> bool {
    let Ok(node) = json::parse_nested(value) else { return false };
    let has_type = match &node {
        Node::Null | Node::Text(_) => false,
        // `1.0` is the usual spelling of a whole float, so quotes would break more files than they protect.
        Node::Literal(text) => is_exact(text.strip_suffix(".0").unwrap_or(text)),
        Node::List(_) => true,
        Node::Map(members) => members.is_empty(),
    };
    has_type && node.to_json() == value
}

/// Whether an export leaves a number unquoted that a reader may change. Within a list, quotes would become part of the
/// value at the next import.
pub(in crate::cli) fn may_be_misread(value: &[u8]) -> bool {
    let Ok(value) = str::from_utf8(value) else { return false };
    is_typed(value) && json::parse_nested(value).is_ok_and(|node| node.has_inexact_number())
}

/// Checks that names can be appended to a prefix.
pub(in crate::cli) fn check_folder(prefix: &[u8]) -> Result<(), String> {
    if prefix.is_empty() || prefix.ends_with(b"/") {
        return Ok(());
    }
    Err(format!(
        "the prefix of nested keys must end with a slash: use {}",
        prefix_flag(&[prefix, b"/"].concat())
    ))
}

/// Adds the keys of a document below the prefix of `contents`.
pub(super) fn flatten(document: Node, contents: &mut Contents) -> Result<(), Invalid> {
    check_folder(&contents.prefix).map_err(Invalid::new)?;
    let Node::Map(members) = document else {
        return Err(Invalid::new("expected a mapping of names to values"));
    };
    let mut losses = Vec::new();
    add_folder(&contents.prefix.clone(), members, contents, &mut losses)?;
    for loss in losses.iter().take(MAX_LISTED_LOSSES) {
        print_stderr(loss);
    }
    if losses.len() > MAX_LISTED_LOSSES {
        print_stderr(&format!("and {} more", losses.len() - MAX_LISTED_LOSSES));
    }
    if losses.is_empty() || contents.is_lossy {
        return Ok(());
    }
    Err(Invalid::new("an export would differ from this file, as listed above; to accept that, pass --lossy"))
}

fn add_folder(
    folder: &[u8],
    members: Vec<Member>,
    contents: &mut Contents,
    losses: &mut Vec<String>,
) -> Result<(), Invalid> {
    let mut names = BTreeSet::new();
    for Member { name, line, value } in members {
        let key = [folder, name.as_bytes()].concat();
        let refuse = |why: &str| Err(Invalid::at(line, format!("{}: {why}", quote_key(&key))));
        let is_excluded = contents.excludes(&key);
        let mut lose = |what: &str| {
            if !is_excluded {
                losses.push(format!("line {line}: {}: {what}", quote_key(&key)));
            }
        };
        if name.is_empty() {
            return refuse("a name is empty");
        }
        if name.contains('/') {
            lose("an export would split this name at its slash");
        }
        if !names.insert(name) {
            return refuse("the name occurs twice");
        }
        let (text, is_text) = match value {
            Node::Map(members) if !members.is_empty() => {
                if contents.indexes_lists
                    && members.iter().all(|member| is_index(&member.name, members.len()))
                {
                    lose("an export would write this mapping as a list");
                }
                add_folder(&[&key[..], b"/"].concat(), members, contents, losses)?;
                continue;
            }
            Node::List(items) if contents.indexes_lists && !items.is_empty() => {
                let items = items.into_iter().enumerate();
                let members = items.map(|(index, value)| Member { name: index.to_string(), line, value });
                add_folder(&[&key[..], b"/"].concat(), members.collect(), contents, losses)?;
                continue;
            }
            Node::List(_) | Node::Map(_) if contents.indexes_lists => {
                let text = value.to_json();
                let advice = if text == "{}" { "write true to enable it" } else { "leave it out" };
                print_stderr(&format!(
                    "warning: line {line}: {} is stored as the text {text}; for Traefik, {advice}",
                    quote_key(&key)
                ));
                (text, false)
            }
            Node::Null => {
                lose("null cannot be stored, so it becomes an empty value");
                (String::new(), true)
            }
            Node::Text(text) => (text, true),
            Node::Literal(_) | Node::List(_) | Node::Map(_) => (value.to_json(), false),
        };
        if is_text == is_typed(&text) {
            lose(match is_text {
                true => "the text is stored exactly, but an export would drop the quotes",
                false => "the text is stored exactly, but an export would quote it",
            });
        }
        contents.add(line, key, text.into_bytes())?;
    }
    Ok(())
}

/// Whether `name` is what an import calls an item of a list of this length.
fn is_index(name: &str, length: usize) -> bool {
    name.parse::<usize>().is_ok_and(|index| index < length && index.to_string() == name)
}

/// Collects keys for an export.
#[derive(Debug, Default)]
pub(in crate::cli) struct Document {
    value: Option<String>,
    members: BTreeMap<String, Document>,
    /// The items of a list, which has no `members`.
    items: Vec<Document>,
}

impl Document {
    /// Adds a key without the export's prefix. Keys must be added in order.
    pub(in crate::cli) fn add(&mut self, path: &[u8], value: &[u8]) -> Result<(), &'static str> {
        /// YAML allows 1,024 characters.
        const MAX_NAME_BYTES: usize = 1000;
        let mut place = self;
        for (depth, name) in str::from_utf8(path).map_err(|_| "it is not UTF-8")?.split('/').enumerate() {
            if name.is_empty() {
                return Err("it has an empty name before or after a slash");
            }
            if depth >= MAX_DEPTH / 2 || yaml::scalar(name).len() > MAX_NAME_BYTES {
                return Err("it is too long or too deep");
            }
            if place.value.is_some() {
                return Err("one of its folders is also a key");
            }
            place = place.members.entry(name.to_owned()).or_default();
        }
        place.value = Some(str::from_utf8(value).map_err(|_| "its value is not UTF-8")?.to_owned());
        Ok(())
    }

    /// Turns each folder whose names count from 0 without a gap into a list. The top stays a mapping, as an import
    /// needs.
    pub(in crate::cli) fn restore_lists(&mut self) {
        for folder in self.members.values_mut() {
            folder.restore_lists();
            let length = folder.members.len();
            if folder.members.keys().all(|name| is_index(name, length)) {
                for index in 0..length {
                    folder.items.extend(folder.members.remove(&index.to_string()));
                }
            }
        }
    }

    pub(in crate::cli) fn to_yaml(&self, indent: &str) -> String {
        let inner = format!("{indent}  ");
        let item = |item: &Self| format!("{indent}- {}", item.to_yaml(&inner).trim_start());
        let member = |(name, member): (&String, &Self)| {
            let separator = if member.value.is_some() { ' ' } else { '\n' };
            format!("{indent}{}:{separator}{}", yaml::scalar(name), member.to_yaml(&inner))
        };
        match &self.value {
            Some(value) if is_typed(value) => yaml::printable(value) + "\n",
            Some(value) => yaml::scalar(value) + "\n",
            None if !self.items.is_empty() => self.items.iter().map(item).collect(),
            None if self.members.is_empty() => "{}\n".to_owned(),
            None => self.members.iter().map(member).collect(),
        }
    }

    pub(in crate::cli) fn to_json(&self, indent: &str) -> String {
        let inner = format!("{indent}  ");
        let member = |(name, member): (&String, &Self)| {
            format!("\n{inner}{}: {}", Value::from(&**name), member.to_json(&inner))
        };
        match &self.value {
            Some(value) if is_typed(value) => value.clone(),
            Some(value) => Value::from(&**value).to_string(),
            None if !self.items.is_empty() => {
                let items = self.items.iter().map(|item| format!("\n{inner}{}", item.to_json(&inner)));
                format!("[{}\n{indent}]", items.collect::<Vec<_>>().join(","))
            }
            None => {
                format!("{{{}\n{indent}}}", self.members.iter().map(member).collect::<Vec<_>>().join(","))
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::collection::btree_map;
    use proptest::test_runner::TestRunner;

    use super::*;

    #[test]
    fn an_export_is_imported_byte_for_byte() {
        let text = r#"(?s)[ -~]{0,4}|.{0,3}|null|True|no|<<|inf|\{\}|-?0?[1-9]{1,22}(\.10)?(e999)?|\[1, ?\{"[^"]":null\}\]"#;
        let round_trip = |mut pairs: BTreeMap<String, String>| {
            let mut document = Document::default();
            pairs.retain(|key, value| {
                !key.split('/').any(str::is_empty) && document.add(key.as_bytes(), value.as_bytes()).is_ok()
            });
            for node in [yaml::parse(&document.to_yaml(""), None), json::parse_nested(&document.to_json(""))]
            {
                let mut contents = Contents::default();
                node.and_then(|node| flatten(node, &mut contents)).map_err(|invalid| invalid.why).unwrap();
                let imported = contents.records.iter().map(|(key, record)| (&key[..], &record.value[..]));
                assert!(imported.eq(pairs.iter().map(|(key, value)| (key.as_bytes(), value.as_bytes()))));
            }
            Ok(())
        };
        TestRunner::deterministic()
            .run(&btree_map(&*format!("([ab]/){{0,2}}({text})"), text, 0..20), round_trip)
            .unwrap();
    }
}
