//! The YAML reader of etcd's configuration file and of `lograft import`.
//!
//! It reads YAML 1.2 as events, which keeps the lines, and numbers exactly as they were written. It expands aliases and
//! merge keys, within a limit.

use std::collections::{BTreeMap, BTreeSet};
use std::iter::Chain;
use std::option;
use std::str::Chars;

use yaml_rust2::Yaml;
use yaml_rust2::parser::{Event, Parser, Tag};
use yaml_rust2::scanner::TScalarStyle;

use crate::{MAX_DEPTH, Member, Node, Problem};

/// How much anchors and aliases may copy. Nested aliases grow exponentially.
const MAX_COPIED_BYTES: usize = 64 << 20;

/// A document of a file.
#[derive(Debug)]
pub struct Document {
    /// What could be read.
    pub root: Node,
    /// The first reason why `root` is not the whole document. It matters only if this document is used.
    pub refusal: Option<Problem>,
}

/// Reads the documents that are not empty.
///
/// # Errors
/// Fails if the text is not YAML, or exceeds a limit.
pub fn parse(text: &str) -> Result<Vec<Document>, Problem> {
    let mut reader = Reader {
        // The library reads an empty block at the very end as a line break, so end with a comment.
        parser: Parser::new(text.chars().chain(text.ends_with('\n').then_some('#'))),
        line: 1,
        anchors: BTreeMap::new(),
        copied_bytes: 0,
        refusal: None,
    };
    let mut documents = Vec::new();
    while let Some(root) = reader.node(0)? {
        let refusal = reader.refusal.take();
        if refusal.is_some() {
            // The parser accepts an alias to an earlier document, which would bypass the refusal.
            reader.anchors.clear();
        }
        if refusal.is_some() || !matches!(root, Node::Null | Node::Bare) {
            documents.push(Document { root, refusal });
        }
    }
    Ok(documents)
}

/// Spells the value of a [`Node::Literal`] as Rust does, so that `0x10` becomes `16`.
pub fn normalize(literal: &str) -> String {
    let value = Yaml::from_str(literal);
    match (&value, value.as_f64()) {
        (Yaml::Integer(number), _) => number.to_string(),
        (Yaml::Boolean(boolean), _) => boolean.to_string(),
        (_, Some(number)) => number.to_string(),
        (_, None) => literal.to_owned(),
    }
}

struct Reader<'a> {
    parser: Parser<Chain<Chars<'a>, option::IntoIter<char>>>,
    line: usize,
    anchors: BTreeMap<usize, Node>,
    copied_bytes: usize,
    /// That of the current document.
    refusal: Option<Problem>,
}

impl Reader<'_> {
    /// Reads the next node; `None` at the end of a collection or the file.
    fn node(&mut self, depth: usize) -> Result<Option<Node>, Problem> {
        let (event, marker) = self
            .parser
            .next_token()
            .map_err(|error| Problem { line: error.marker().line(), why: error.info().to_owned() })?;
        self.line = marker.line();
        let loses_a_tag = match &event {
            Event::Scalar(.., Some(tag)) => !is_string_tag(tag),
            Event::SequenceStart(_, tag) | Event::MappingStart(_, tag) => tag.is_some(),
            _ => false,
        };
        if loses_a_tag {
            self.refuse(self.line, "a tag is not supported");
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

    fn members(&mut self, depth: usize) -> Result<Vec<Member>, Problem> {
        let mut members = Vec::new();
        let mut merged = Vec::new();
        while let Some(name) = self.node(depth)? {
            let line = self.line;
            let value = self.node(depth)?.unwrap_or(Node::Null);
            match name {
                Node::Literal(name) if name == "<<" => {
                    merged.extend(if let Node::List(items) = value { items } else { vec![value] })
                }
                Node::Text(name) | Node::Plain(name) | Node::Literal(name) => {
                    members.push(Member { name, line, value })
                }
                Node::Null | Node::Bare | Node::List(_) | Node::Map(_) => {
                    self.refuse(line, "a name must be text: render or quote a template such as {{ x }}")
                }
            }
        }
        if merged.is_empty() {
            return Ok(members);
        }

        let mut names: BTreeSet<String> = members.iter().map(|member| member.name.clone()).collect();
        for defaults in merged {
            let Node::Map(mut defaults) = defaults else {
                self.refuse(self.line, "<< needs a mapping");
                continue;
            };
            defaults.retain(|default| !names.contains(&default.name));
            names.extend(defaults.iter().map(|default| default.name.clone()));
            members.append(&mut defaults);
        }
        Ok(members)
    }

    /// Counts a copy of `node` against the limits.
    fn charge(&mut self, node: &Node, depth: usize) -> Result<(), Problem> {
        self.copied_bytes += size_of::<Member>();
        match node {
            _ if depth > MAX_DEPTH || self.copied_bytes > MAX_COPIED_BYTES => {
                return Err(self.invalid("its aliases expand too far: the limit is 64 MiB"));
            }
            Node::Null | Node::Bare => {}
            Node::Text(text) | Node::Plain(text) | Node::Literal(text) => self.copied_bytes += text.len(),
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
            self.refusal = Some(Problem { line, why: why.to_owned() });
        }
    }

    fn invalid(&self, why: &str) -> Problem {
        Problem { line: self.line, why: why.to_owned() }
    }
}

/// Whether a tag is `!!str`, which means the same as quotes.
fn is_string_tag(tag: &Tag) -> bool {
    tag.handle == "tag:yaml.org,2002:" && tag.suffix == "str"
}

fn plain(text: String) -> Node {
    match &*text {
        "" => Node::Bare,
        "~" | "null" | "Null" | "NULL" => Node::Null,
        _ if text != "<<" && matches!(Yaml::from_str(&text), Yaml::String(_)) => Node::Plain(text),
        _ => Node::Literal(text),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn nested_aliases_are_refused() {
        let mut text = "a0: &a0 [x]\n".to_owned();
        for level in 1..12 {
            text += &format!("a{level}: &a{level} [{}]\n", format!("*a{},", level - 1).repeat(9));
        }
        assert!(parse(&text).unwrap_err().why.contains("aliases expand too far"));
    }

    #[test]
    fn an_empty_block_at_the_end_is_empty() {
        for (text, expected) in
            [("a: |\n", ""), ("a: >\n", ""), ("a: |\n  x\n", "x\n"), ("a: |+\n  x\n\n", "x\n\n")]
        {
            let Node::Map(members) = parse(text).unwrap().remove(0).root else { panic!("a mapping") };
            assert!(
                matches!(&members[0].value, Node::Text(value) if value == expected),
                "{text:?}: {members:?}"
            );
        }
    }

    #[test]
    fn a_merge_adds_only_the_missing_names() {
        let documents = parse("a: own\n<<: [{a: first, b: first}, {b: second, c: second}]\n").unwrap();
        let Node::Map(members) = &documents[0].root else { panic!("a mapping") };
        let shown: Vec<_> =
            members.iter().map(|member| format!("{} {:?}", member.name, member.value)).collect();
        assert_eq!(shown, [r#"a Plain("own")"#, r#"b Plain("first")"#, r#"c Plain("second")"#]);
    }
}
