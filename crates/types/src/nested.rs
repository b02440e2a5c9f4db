//! Keys as a document that is nested at their slashes. This undoes what `lograft import` does to YAML or JSON.
//!
//! Stored values have no types. A reader that asks for a type gets it, so `8080` is a valid `String` as well as a valid
//! `u16`. For any other reader, [`is_typed`] decides.

use std::collections::BTreeMap;

use crate::mismatch::{Json, Mismatch};
use serde::de::value::{MapDeserializer, SeqDeserializer};
use serde::de::{Deserializer, Error as _, IgnoredAny, IntoDeserializer, Visitor};
use serde_json::Value;

/// How deeply a document may be nested. The folders of a key may take half of that.
pub const MAX_DEPTH: usize = 64;

/// The keys below a folder, or a part of them. A reference to it is a serde [`Deserializer`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum Document {
    /// The value of a key.
    Value(String),
    /// The keys and folders in a folder, by name.
    Folder(BTreeMap<String, Document>),
    /// A folder after [`Self::restore_lists`].
    List(Vec<Document>),
}

impl Default for Document {
    fn default() -> Self {
        Self::Folder(BTreeMap::new())
    }
}

impl Document {
    /// Adds a key, without the prefix of the document's folder. Keys must be added in order.
    ///
    /// # Errors
    /// Says why a nested document cannot represent the key or its value.
    pub fn add(&mut self, path: &[u8], value: &[u8]) -> Result<(), &'static str> {
        let path = str::from_utf8(path).map_err(|_| "it is not UTF-8")?;
        let value = str::from_utf8(value).map_err(|_| "its value is not UTF-8")?;
        let mut part = self;
        for (depth, name) in path.split('/').enumerate() {
            if name.is_empty() {
                return Err("it has an empty name before or after a slash");
            }
            if depth >= MAX_DEPTH / 2 {
                return Err("it is too deep");
            }
            let Self::Folder(members) = part else { return Err("one of its folders is also a key") };
            part = members.entry(name.to_owned()).or_default();
        }
        *part = Self::Value(value.to_owned());
        Ok(())
    }

    /// Turns each folder whose names count from 0 without a gap into a list. The top stays a folder.
    pub fn restore_lists(&mut self) {
        let Self::Folder(members) = self else { return };
        for member in members.values_mut() {
            member.restore_lists();
            if let Some(items) = member.indexed_items() {
                *member = Self::List(items.into_iter().cloned().collect());
            }
        }
    }

    /// Returns the members of a folder whose names count from 0 without a gap, in that order.
    pub fn indexed_items(&self) -> Option<Vec<&Self>> {
        let Self::Folder(members) = self else { return None };
        (0..members.len()).map(|index| members.get(&index.to_string())).collect()
    }

    /// Returns the document as indented JSON.
    pub fn to_json(&self) -> String {
        self.to_indented_json("")
    }

    fn to_indented_json(&self, indent: &str) -> String {
        let inner = format!("{indent}  ");
        let item = |item: &Self| format!("\n{inner}{}", item.to_indented_json(&inner));
        let member = |(name, member): (&String, &Self)| {
            format!("\n{inner}{}: {}", Value::from(&**name), member.to_indented_json(&inner))
        };
        match self {
            Self::Value(value) if is_typed(value) => value.clone(),
            Self::Value(value) => Value::from(&**value).to_string(),
            Self::List(items) => {
                format!("[{}\n{indent}]", items.iter().map(item).collect::<Vec<_>>().join(","))
            }
            Self::Folder(members) => {
                format!("{{{}\n{indent}}}", members.iter().map(member).collect::<Vec<_>>().join(","))
            }
        }
    }

    /// Returns the value of a key as JSON, however that is spelled.
    fn parsed(&self) -> Option<Value> {
        let Self::Value(value) = self else { return None };
        serde_json::from_str(value).ok()
    }
}

/// Whether a stored value stands for a number, a boolean, a list or an empty mapping, rather than for text. It does if
/// it is spelled exactly as an import stores those.
pub fn is_typed(value: &str) -> bool {
    if serde_json::from_str::<IgnoredAny>(value).is_err() {
        return false;
    }
    if value.starts_with('[') {
        return is_compact(value);
    }
    // `1.0` is the usual spelling of a whole float, so quotes would break more files than they protect.
    value == "{}" || is_exact(value.strip_suffix(".0").unwrap_or(value))
}

/// Whether valid JSON has neither white space nor needless escapes, and stays within [`MAX_DEPTH`].
fn is_compact(mut json: &str) -> bool {
    let mut depth = 0;
    while let Some(first) = json.bytes().next() {
        let mut length = 1;
        match first {
            b'[' | b'{' => depth += 1,
            b']' | b'}' => depth -= 1,
            b'"' => {
                let Some(Ok(text)) = serde_json::Deserializer::from_str(json).into_iter::<Value>().next()
                else {
                    return false;
                };
                let spelling = text.to_string();
                if !json.starts_with(&spelling) {
                    return false;
                }
                length = spelling.len();
            }
            _ => {}
        }
        if first.is_ascii_whitespace() || depth > MAX_DEPTH {
            return false;
        }
        json = &json[length..];
    }
    true
}

/// Whether a literal keeps its spelling in a reader that holds every number as a 64-bit float.
pub fn is_exact(literal: &str) -> bool {
    const MAX_EXACT_INTEGER: f64 = ((1_u64 << 53) - 1) as f64;
    match literal {
        "true" | "false" => true,
        "-0" => false,
        _ => literal
            .parse::<f64>()
            .is_ok_and(|number| number.abs() <= MAX_EXACT_INTEGER && number.to_string() == literal),
    }
}

/// Whether `name` is what an import calls an item of a list of this length.
pub fn is_index(name: &str, length: usize) -> bool {
    name.parse::<usize>().is_ok_and(|index| index < length && index.to_string() == name)
}

fn visit_json<'de, V: Visitor<'de>>(value: Value, visitor: V) -> Result<V::Value, Mismatch> {
    match value {
        // Only `serde_json` reads the names of an object as numbers.
        Value::Array(_) | Value::Object(_) => value.deserialize_any(visitor).map_err(Mismatch::custom),
        scalar => Json(scalar).deserialize_any(visitor),
    }
}

/// Implements the methods for types that are stored as JSON.
macro_rules! deserialize_json {
    ($($method:ident($($argument:ty),*))*) => {$(
        fn $method<V: Visitor<'de>>(self, $(_: $argument,)* visitor: V) -> Result<V::Value, Mismatch> {
            match self.parsed() {
                Some(value) => visit_json(value, visitor),
                None => self.deserialize_any(visitor),
            }
        }
    )*};
}

impl<'de> Deserializer<'de> for &Document {
    type Error = Mismatch;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Mismatch> {
        match self {
            Document::Value(value) if is_typed(value) => {
                visit_json(value.parse().map_err(Mismatch::custom)?, visitor)
            }
            Document::Value(value) => visitor.visit_str(value),
            Document::List(items) => SeqDeserializer::new(items.iter()).deserialize_any(visitor),
            Document::Folder(members) => {
                let members = members.iter().map(|(name, member)| (name.as_str(), member));
                MapDeserializer::new(members).deserialize_any(visitor)
            }
        }
    }

    fn deserialize_str<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Mismatch> {
        match self {
            Document::Value(value) => visitor.visit_str(value),
            Document::Folder(_) | Document::List(_) => self.deserialize_any(visitor),
        }
    }

    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Mismatch> {
        self.deserialize_str(visitor)
    }

    /// An import stores a null as an empty value.
    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Mismatch> {
        if matches!(self, Document::Value(value) if value.is_empty()) {
            return visitor.visit_none();
        }
        visitor.visit_some(self)
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        visitor: V,
    ) -> Result<V::Value, Mismatch> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Mismatch> {
        match (self.indexed_items(), self.parsed()) {
            (Some(items), _) => SeqDeserializer::new(items.into_iter()).deserialize_any(visitor),
            (None, Some(value)) => visit_json(value, visitor),
            (None, None) => self.deserialize_any(visitor),
        }
    }

    fn deserialize_tuple<V: Visitor<'de>>(self, _: usize, visitor: V) -> Result<V::Value, Mismatch> {
        self.deserialize_seq(visitor)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        name: &'static str,
        variants: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Mismatch> {
        // A variant may be named like a number.
        if let Document::Value(name) = self
            && variants.contains(&name.as_str())
        {
            return visitor.visit_enum(name.as_str().into_deserializer());
        }
        let value: Value = self.to_json().parse().map_err(Mismatch::custom)?;
        let Value::String(text) = &value else {
            return value.deserialize_enum(name, variants, visitor).map_err(Mismatch::custom);
        };
        let found = format!("string {text:?}");
        let expected = format!("one of: {}", variants.join(", "));
        value.deserialize_enum(name, variants, visitor).map_err(|_| Mismatch::InvalidType { found, expected })
    }

    deserialize_json! {
        deserialize_bool() deserialize_i8() deserialize_i16() deserialize_i32() deserialize_i64() deserialize_i128()
        deserialize_u8() deserialize_u16() deserialize_u32() deserialize_u64() deserialize_u128() deserialize_f32()
        deserialize_f64() deserialize_map() deserialize_struct(&'static str, &'static [&'static str])
    }

    serde::forward_to_deserialize_any! {
        char bytes byte_buf unit unit_struct tuple_struct identifier ignored_any
    }
}

impl IntoDeserializer<'_, Mismatch> for &Document {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}
