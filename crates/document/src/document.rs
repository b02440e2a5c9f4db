//! A document that was put together from keys, and its forms in JSON.

use std::borrow::Cow;
use std::collections::BTreeMap;

use lograft_types::Kind;
use serde_json::Value;

use crate::spelling::{Number, boolean, is_typed};

/// The keys below a folder, or a part of them. A reference to it is a serde [`Deserializer`](serde::Deserializer).
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Document {
    /// The value of a key about which neither a type nor a schema says anything. A reader that asks for a type gets it.
    /// For any other, [`is_typed`] decides.
    Value(String),
    /// A value of a known kind, with its stored text.
    Typed(Kind, String),
    /// The keys and folders in a folder, by name.
    Folder(BTreeMap<String, Document>),
    /// A folder whose names are the indexes of a list.
    List(Vec<Document>),
}

impl Default for Document {
    fn default() -> Self {
        Self::Folder(BTreeMap::new())
    }
}

impl Document {
    /// Returns the stored text of a value; `None` for a folder or a list.
    pub fn text(&self) -> Option<&str> {
        match self {
            Self::Value(text) | Self::Typed(_, text) => Some(text),
            Self::Folder(_) | Self::List(_) => None,
        }
    }

    /// Returns the member of a folder, or the item of a list.
    pub fn get(&self, name: &str) -> Option<&Self> {
        match self {
            Self::Folder(members) => members.get(name),
            Self::List(items) => items.get(name.parse::<usize>().ok()?),
            Self::Value(_) | Self::Typed(..) => None,
        }
    }

    /// Returns the items of a list, or the members of a folder whose names count from 0 without a gap.
    pub fn indexed_items(&self) -> Option<Vec<&Self>> {
        match self {
            Self::Folder(members) => {
                (0..members.len()).map(|index| members.get(&index.to_string())).collect()
            }
            Self::List(items) => Some(items.iter().collect()),
            Self::Value(_) | Self::Typed(..) => None,
        }
    }

    /// Returns the document as a validator checks it. An infinity counts as the largest number, and NaN as text.
    pub fn to_value(&self) -> Value {
        match self {
            Self::Value(text) if is_typed(text) => text.parse().unwrap_or_else(|_| text.as_str().into()),
            Self::Value(text) => text.as_str().into(),
            Self::Typed(kind, text) => to_value(*kind, text),
            Self::Folder(members) => members.iter().map(|(name, member)| (name, member.to_value())).collect(),
            Self::List(items) => items.iter().map(Self::to_value).collect(),
        }
    }

    /// Returns the document as indented JSON, in which each number keeps its digits. An infinity and NaN become text.
    pub fn to_json(&self) -> String {
        let mut json = String::new();
        self.append_json("\n", &mut json);
        json
    }

    /// `indent` begins with a line break.
    fn append_json(&self, indent: &str, json: &mut String) {
        let (brackets, parts): (_, Vec<_>) = match self {
            Self::Value(text) if is_typed(text) => return *json += text,
            Self::Value(text) => return *json += &to_json(Kind::Text, text),
            Self::Typed(kind, text) => return *json += &to_json(*kind, text),
            Self::List(items) => (['[', ']'], items.iter().map(|item| (None, item)).collect()),
            Self::Folder(members) => {
                (['{', '}'], members.iter().map(|(name, part)| (Some(name), part)).collect())
            }
        };

        let inner = format!("{indent}  ");
        json.push(brackets[0]);
        for (at, (name, part)) in parts.into_iter().enumerate() {
            if at > 0 {
                json.push(',');
            }
            *json += &inner;
            if let Some(name) = name {
                *json += &to_json(Kind::Text, name);
                *json += ": ";
            }
            part.append_json(&inner, json);
        }
        *json += indent;
        json.push(brackets[1]);
    }
}

/// Returns the JSON of a value. What JSON cannot spell becomes a string.
pub(crate) fn to_json(kind: Kind, text: &str) -> Cow<'_, str> {
    match kind {
        Kind::Number if let Some(Number::Json(json)) = Number::parse(text) => json,
        Kind::Boolean if let Some(boolean) = boolean(text) => boolean.to_string().into(),
        Kind::Null => "null".into(),
        Kind::Json => text.into(),
        Kind::Text | Kind::Number | Kind::Boolean => {
            serde_json::to_string(text).expect("a string should serialize").into()
        }
    }
}

pub(crate) fn to_value(kind: Kind, text: &str) -> Value {
    match kind {
        Kind::Text => text.into(),
        Kind::Number
            if let Some(Number::NotFinite(number)) = Number::parse(text)
                && number.is_infinite() =>
        {
            f64::MAX.copysign(number).into()
        }
        Kind::Number | Kind::Boolean | Kind::Null | Kind::Json => {
            to_json(kind, text).parse().unwrap_or_else(|_| text.into())
        }
    }
}
