//! Turns a parsed file into keys: a mapping is a folder, and everything else in it is a key.

use std::borrow::Cow;
use std::collections::BTreeSet;

use lograft_types::{Kind, MAX_TYPED_SLASHES, Slash, ValueType, quote};

use crate::MAX_NAMES;
use crate::document::to_json;
use crate::spelling::{Number, boolean};

/// A part of a file in YAML, JSON or TOML.
#[derive(Clone, Debug)]
pub enum Node {
    /// Null, spelled out.
    Null,
    /// A name without any value, as `db:` in YAML. It is null too, but often a mapping whose lines are commented out.
    Bare,
    /// A string in quotes or in a block.
    Text(String),
    /// A string without quotes. YAML 1.1 may read it as another type.
    Plain(String),
    /// A number or a boolean, as it was written.
    Literal(String),
    /// A sequence.
    List(Vec<Node>),
    /// A mapping, in the order of the file. A name may occur twice.
    Map(Vec<Member>),
}

/// An entry of a mapping.
#[derive(Clone, Debug)]
pub struct Member {
    /// Its key.
    pub name: String,
    /// The line of its key.
    pub line: usize,
    /// Its value.
    pub value: Node,
}

/// A problem in a file.
#[derive(Debug)]
pub struct Problem {
    /// Where it is.
    pub line: usize,
    /// What it is.
    pub why: String,
}

/// One key of a document.
#[derive(Debug)]
pub struct Leaf<'a> {
    /// The line of its name.
    pub line: usize,
    /// The key, with the prefix.
    pub key: Vec<u8>,
    /// The text of a scalar as it was written, nothing for null, and compact JSON for a collection.
    pub value: Vec<u8>,
    /// Its type.
    pub value_type: ValueType,
    /// What it was made from.
    pub node: &'a Node,
}

impl Node {
    /// Returns the kind and the text that one key would store for this node.
    fn stored(&self) -> (Kind, Cow<'_, str>) {
        match self {
            Self::Null | Self::Bare => (Kind::Null, "".into()),
            Self::Literal(text) if boolean(text).is_some() => (Kind::Boolean, text.into()),
            Self::Literal(text) if Number::parse(text).is_some() => (Kind::Number, text.into()),
            Self::Text(text) | Self::Plain(text) | Self::Literal(text) => (Kind::Text, text.into()),
            Self::List(items) => {
                let items: Vec<_> = items.iter().map(Self::to_json).collect();
                (Kind::Json, format!("[{}]", items.join(",")).into())
            }
            Self::Map(members) => {
                let member = |member: &Member| {
                    format!("{}:{}", to_json(Kind::Text, &member.name), member.value.to_json())
                };
                let members: Vec<_> = members.iter().map(member).collect();
                (Kind::Json, format!("{{{}}}", members.join(",")).into())
            }
        }
    }

    /// Returns the node as compact JSON. An infinity and NaN become strings.
    pub fn to_json(&self) -> String {
        let (kind, text) = self.stored();
        to_json(kind, &text).into_owned()
    }
}

/// Calls `add` for each key of a document, in the order of the file. With `indexes_lists`, a list is a folder too.
///
/// A collection becomes one key if it is empty, or if the keys of its parts would be too deep for [`read`](crate::read)
/// or for their types. Two names can give the same key, as `a/b` beside `a: {b: …}` does, and `add` must refuse that.
///
/// # Errors
/// Fails if the root is not a mapping, a name occurs twice in a folder, or `add` fails.
pub fn flatten(
    root: &Node,
    prefix: &[u8],
    indexes_lists: bool,
    add: impl FnMut(Leaf<'_>) -> Result<(), Problem>,
) -> Result<(), Problem> {
    let Node::Map(members) = root else {
        return Err(Problem { line: 1, why: "expected a mapping of names to values".to_owned() });
    };
    Flattener { key: prefix.to_vec(), slashes: Vec::new(), indexes_lists, add }.members(members, 1)
}

struct Flattener<F> {
    /// The key of the current node, or the prefix of the current folder.
    key: Vec<u8>,
    /// The slashes of `key` after the document's prefix.
    slashes: Vec<Slash>,
    indexes_lists: bool,
    add: F,
}

impl<F: FnMut(Leaf<'_>) -> Result<(), Problem>> Flattener<F> {
    /// `depth` is the number of names in the members' keys.
    fn members(&mut self, members: &[Member], depth: usize) -> Result<(), Problem> {
        let mut names = BTreeSet::new();
        for Member { name, line, value } in members {
            if !names.insert(name) {
                let key = [&self.key, name.as_bytes()].concat();
                return Err(Problem { line: *line, why: format!("{}: the name occurs twice", quote(&key)) });
            }
            self.node(name, *line, value, depth)?;
        }
        Ok(())
    }

    fn node(&mut self, name: &str, line: usize, node: &Node, depth: usize) -> Result<(), Problem> {
        let key_bytes = self.key.len();
        let slashes = self.slashes.len();
        self.key.extend(name.as_bytes());
        self.slashes.extend(own_slashes(name));

        let may_nest = depth < MAX_NAMES;
        match node {
            Node::Map(members)
                if may_nest
                    && !members.is_empty()
                    && members.iter().all(|member| self.has_type_for(Slash::Folder, &member.name)) =>
            {
                self.enter(Slash::Folder);
                self.members(members, depth + 1)?;
            }
            Node::List(items)
                if may_nest
                    && self.indexes_lists
                    && !items.is_empty()
                    && self.has_type_for(Slash::List, "") =>
            {
                self.enter(Slash::List);
                for (index, item) in items.iter().enumerate() {
                    self.node(&index.to_string(), line, item, depth + 1)?;
                }
            }
            _ => self.leaf(line, node)?,
        }

        self.key.truncate(key_bytes);
        self.slashes.truncate(slashes);
        Ok(())
    }

    fn enter(&mut self, slash: Slash) {
        self.key.push(b'/');
        self.slashes.push(slash);
    }

    /// Whether a type can describe the key of a part of the current node.
    fn has_type_for(&self, slash: Slash, name: &str) -> bool {
        let slashes = self.slashes.iter().copied().chain([slash]).chain(own_slashes(name));
        ValueType::new(Kind::Text, slashes).is_some()
    }

    fn leaf(&mut self, line: usize, node: &Node) -> Result<(), Problem> {
        let (kind, text) = node.stored();
        let Some(value_type) = ValueType::new(kind, self.slashes.iter().copied()) else {
            let why = format!("{}: a name at the top may have {MAX_TYPED_SLASHES} slashes", quote(&self.key));
            return Err(Problem { line, why });
        };
        (self.add)(Leaf { line, key: self.key.clone(), value: text.into_owned().into(), value_type, node })
    }
}

fn own_slashes(name: &str) -> impl Iterator<Item = Slash> {
    name.matches('/').map(|_| Slash::Name)
}
