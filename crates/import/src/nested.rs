//! Nested documents in YAML, TOML or JSON: a mapping is a folder, and everything else in it is a key with a type.

use lograft_document::{Leaf, Node, Problem};
use lograft_types::shell::prefix_flag;

use crate::file::{Contents, Invalid, Record};
use crate::yaml;

/// Whether a document holds a scalar for which `test` is true.
fn has_scalar(node: &Node, test: fn(&Node) -> bool) -> bool {
    match node {
        Node::Null | Node::Bare | Node::Text(_) | Node::Plain(_) | Node::Literal(_) => test(node),
        Node::List(items) => items.iter().any(|item| has_scalar(item, test)),
        Node::Map(members) => members.iter().any(|member| has_scalar(&member.value, test)),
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

/// Checks that names can be appended to a prefix.
///
/// # Errors
/// Says how to correct it.
pub fn check_folder(prefix: &[u8]) -> Result<(), String> {
    if prefix.is_empty() || prefix.ends_with(b"/") {
        return Ok(());
    }
    Err(format!(
        "the prefix of nested keys must end with a slash: use {}",
        prefix_flag(&[prefix, b"/"].concat())
    ))
}

/// Adds the keys of a document below the prefix of `contents`.
pub(crate) fn flatten(document: &Node, indexes_lists: bool, contents: &mut Contents) -> Result<(), Invalid> {
    check_folder(&contents.prefix).map_err(Invalid::new)?;
    let size_bytes = key_bytes(document, contents.prefix.len(), indexes_lists);
    contents.limit("the keys of a nested file together").check(size_bytes)?;
    if !matches!(document, Node::Map(_)) {
        return Err(Invalid::new("expected a mapping of names to values"));
    }
    let prefix = contents.prefix.clone();
    lograft_document::flatten(document, &prefix, indexes_lists, |leaf| {
        let line = leaf.line;
        add(leaf, indexes_lists, contents).map_err(|invalid| Problem { line, why: invalid.why })
    })?;
    Ok(())
}

fn add(leaf: Leaf<'_>, indexes_lists: bool, contents: &mut Contents) -> Result<(), Invalid> {
    let Leaf { line, key, value, value_type, node } = leaf;
    if has_scalar(node, |node| matches!(node, Node::Plain(text) if yaml::is_typed_in_1_1(text))) {
        let what = "YAML 1.1 reads a boolean, number or date here, but it is stored as text: write true, false or \
                    plain digits, or add quotes";
        contents.warn(line, &key, what);
    }
    if has_scalar(node, |node| matches!(node, Node::Literal(text) if yaml::is_octal_in_1_1(text))) {
        let what = "YAML 1.1 reads a number with a leading zero as octal, but it is read as decimal: write 0o before \
                    octal digits, or add quotes";
        contents.warn(line, &key, what);
    }
    match node {
        Node::Map(members) if indexes_lists && members.is_empty() => {
            contents.warn(line, &key, "it is stored as the text {}; for Traefik, write true to enable it");
        }
        Node::List(items) if indexes_lists && items.is_empty() => {
            contents.warn(line, &key, "it is stored as the text []; for Traefik, leave it out");
        }
        Node::Null | Node::Bare => {
            contents.mark_null(Some(line), &key, value_type, matches!(node, Node::Bare))
        }
        Node::Text(_) | Node::Plain(_) | Node::Literal(_) | Node::List(_) | Node::Map(_) => {}
    }
    contents.add_record(key, Record { value: value.into(), value_type, line: Some(line), deadline_ms: None })
}
