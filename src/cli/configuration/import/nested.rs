//! Nested documents in YAML, TOML or JSON: a mapping is a folder, and everything else in it is a key.
//!
//! Stored values have no types. An export writes a value without quotes if it [is typed](is_typed), so an import
//! warns of the scalars for which that guess would be wrong. It refuses only what would lose or merge data.

use std::collections::BTreeSet;

use lograft_document::{MAX_DEPTH, Member, Node};
use lograft_types::nested::{Document, is_exact, is_index, is_typed};
use serde::de::IgnoredAny;
use serde_json::Value;

use super::file::{Contents, Invalid};
use super::{json, quote_key, yaml};
use crate::cli::configuration::history::prefix_flag;
use crate::cli::exit::print_first;

// An import reads back whatever an export writes.
const _: () = assert!(lograft_types::nested::MAX_DEPTH <= MAX_DEPTH);

/// Whether a document holds a scalar for which `test` is true.
fn has_scalar(node: &Node, test: fn(&Node) -> bool) -> bool {
    match node {
        Node::Null | Node::Bare | Node::Text(_) | Node::Plain(_) | Node::Literal(_) => test(node),
        Node::List(items) => items.iter().any(|item| has_scalar(item, test)),
        Node::Map(members) => members.iter().any(|member| has_scalar(&member.value, test)),
    }
}

/// Compact JSON. A number that only YAML can spell becomes a string.
fn to_json(node: &Node) -> String {
    let member = |member: &Member| format!("{}:{}", Value::from(&*member.name), to_json(&member.value));
    match node {
        Node::Null | Node::Bare => "null".to_owned(),
        Node::Literal(text) if is_boolean(text) => text.to_ascii_lowercase(),
        Node::Literal(text) if !is_yaml_only(text) => text.clone(),
        Node::Text(text) | Node::Plain(text) | Node::Literal(text) => Value::from(&**text).to_string(),
        Node::List(items) => format!("[{}]", items.iter().map(to_json).collect::<Vec<_>>().join(",")),
        Node::Map(members) => format!("{{{}}}", members.iter().map(member).collect::<Vec<_>>().join(",")),
    }
}

/// Returns the total size of the keys of a node, whose own key has `own_bytes`. Each key repeats the names of its
/// folders, so a small file can have very large keys.
fn key_bytes(node: &Node, own_bytes: usize, indexes_lists: bool) -> usize {
    let inside = |name_bytes: usize, node| key_bytes(node, own_bytes + 1 + name_bytes, indexes_lists);
    let total = match node {
        Node::Map(members) => members.iter().map(|member| inside(member.name.len(), &member.value)).sum(),
        Node::List(items) if indexes_lists => items.iter().map(|item| inside(1, item)).sum(),
        Node::Null | Node::Bare | Node::Text(_) | Node::Plain(_) | Node::Literal(_) | Node::List(_) => 0,
    };
    own_bytes.max(total)
}

fn is_boolean(literal: &str) -> bool {
    literal.eq_ignore_ascii_case("true") || literal.eq_ignore_ascii_case("false")
}

/// Whether a literal is a number that JSON cannot spell, such as `0644` or `.inf`.
fn is_yaml_only(literal: &str) -> bool {
    !is_boolean(literal) && serde_json::from_str::<IgnoredAny>(literal).is_err()
}

/// Whether an export leaves a number unquoted that a reader may change. Within a list, quotes would become part of the
/// value at the next import.
pub(in crate::cli) fn may_be_misread(value: &[u8]) -> bool {
    let Ok(value) = str::from_utf8(value) else { return false };
    let is_inexact = |node: &Node| matches!(node, Node::Literal(text) if !is_exact(text));
    is_typed(value) && json::parse_nested(value).is_ok_and(|node| has_scalar(&node, is_inexact))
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
    let size_bytes = key_bytes(&document, contents.prefix.len(), contents.indexes_lists);
    contents.limit("the keys of a nested file together").check(size_bytes)?;
    let Node::Map(members) = document else {
        return Err(Invalid::new("expected a mapping of names to values"));
    };
    let mut warnings = Vec::new();
    add_folder(&contents.prefix.clone(), members, contents, &mut warnings)?;
    print_first(&warnings);
    Ok(())
}

fn add_folder(
    folder: &[u8],
    members: Vec<Member>,
    contents: &mut Contents,
    warnings: &mut Vec<String>,
) -> Result<(), Invalid> {
    let mut names = BTreeSet::new();
    for Member { name, line, value } in members {
        let key = [folder, name.as_bytes()].concat();
        let refuse = |why: &str| Err(Invalid::at(line, format!("{}: {why}", quote_key(&key))));
        let is_excluded = contents.excludes(&key);
        let mut warn = |what: &str| {
            if !is_excluded {
                warnings.push(contents.warning(line, &key, what));
            }
        };
        if name.is_empty() {
            return refuse("a name is empty");
        }
        if name.split('/').any(str::is_empty) {
            warn(
                "a slash in this name makes a folder without a name, which YAML and nested JSON cannot export",
            );
        } else if name.contains('/') {
            warn("the slash in this name makes a folder, so an export would split the name");
        }
        if !names.insert(name) {
            return refuse("the name occurs twice");
        }
        let is_folder =
            matches!(value, Node::Map(_)) || contents.indexes_lists && matches!(value, Node::List(_));
        if !is_folder
            && has_scalar(&value, |node| matches!(node, Node::Plain(text) if yaml::is_typed_in_1_1(text)))
        {
            warn(
                "YAML 1.1 reads a boolean, number or date here, but an export would quote it as text: write true, \
                 false or plain digits, or add quotes",
            );
        }
        let (text, is_text) = match value {
            Node::Map(members) if !members.is_empty() => {
                if contents.indexes_lists
                    && members.iter().all(|member| is_index(&member.name, members.len()))
                {
                    warn("an export would write this mapping as a list");
                }
                add_folder(&[&key[..], b"/"].concat(), members, contents, warnings)?;
                continue;
            }
            Node::List(items) if contents.indexes_lists && !items.is_empty() => {
                contents.lists.push(key.clone());
                let items = items.into_iter().enumerate();
                let members = items.map(|(index, value)| Member { name: index.to_string(), line, value });
                add_folder(&[&key[..], b"/"].concat(), members.collect(), contents, warnings)?;
                continue;
            }
            Node::List(_) | Node::Map(_) if contents.indexes_lists => {
                let text = to_json(&value);
                let advice = if text == "{}" { "write true to enable it" } else { "leave it out" };
                warn(&format!("it is stored as the text {text}; for Traefik, {advice}"));
                (text, false)
            }
            Node::Null | Node::Bare => {
                contents.add_null(line, key)?;
                continue;
            }
            Node::Text(text) | Node::Plain(text) => (text, true),
            Node::Literal(text) => (text, false),
            Node::List(_) | Node::Map(_) => {
                if has_scalar(&value, |node| matches!(node, Node::Literal(text) if is_yaml_only(text))) {
                    warn("a list is stored as JSON, so numbers such as 0644 or .5 become strings");
                }
                (to_json(&value), false)
            }
        };
        if is_text == is_typed(&text) {
            warn(match is_text {
                true => "the text is stored exactly, but an export would drop the quotes",
                false => "the text is stored exactly, but an export would quote it",
            });
        }
        contents.add(line, key, text.into_bytes())?;
    }
    Ok(())
}

/// Adds a key, without the export's prefix, if an import can read it back.
pub(in crate::cli) fn add_to_export(
    document: &mut Document,
    path: &[u8],
    value: &[u8],
) -> Result<(), &'static str> {
    /// YAML allows 1,024 characters.
    const MAX_NAME_BYTES: usize = 1000;
    if String::from_utf8_lossy(path).split('/').any(|name| yaml::scalar(name).len() > MAX_NAME_BYTES) {
        return Err("it is too long");
    }
    document.add(path, value)
}

pub(in crate::cli) fn to_yaml(document: &Document, indent: &str) -> String {
    let inner = format!("{indent}  ");
    let item = |item: &Document| format!("{indent}- {}", to_yaml(item, &inner).trim_start());
    let member = |(name, member): (&String, &Document)| {
        let separator = if matches!(member, Document::Value(_)) { ' ' } else { '\n' };
        format!("{indent}{}:{separator}{}", yaml::scalar(name), to_yaml(member, &inner))
    };
    match document {
        Document::Value(value) if is_typed(value) => yaml::printable(value) + "\n",
        Document::Value(value) => yaml::scalar(value) + "\n",
        Document::List(items) => items.iter().map(item).collect(),
        Document::Folder(members) if members.is_empty() => "{}\n".to_owned(),
        Document::Folder(members) => members.iter().map(member).collect(),
    }
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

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
            let exported = to_yaml(&document, "");
            assert!(pairs.is_empty() || yaml::looks_exported(&exported), "{exported}");
            for node in [yaml::parse(&exported, None), json::parse_nested(&document.to_json())] {
                let mut contents = Contents::default();
                let mut warnings = Vec::new();
                let Node::Map(members) = node.map_err(|invalid| invalid.why).unwrap() else {
                    panic!("a mapping")
                };
                add_folder(b"", members, &mut contents, &mut warnings)
                    .map_err(|invalid| invalid.why)
                    .unwrap();
                assert_eq!([warnings, contents.nulls.into_values().collect()].concat(), [""; 0]);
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
