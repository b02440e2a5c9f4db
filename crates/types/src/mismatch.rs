//! Why data does not fit a type. `serde_json` reports that only as text, which code must not decide by.

use std::fmt::Display;

use serde::de::value::{MapAccessDeserializer, MapDeserializer, SeqDeserializer};
use serde::de::{self, DeserializeOwned, Deserializer, Expected, IntoDeserializer, Unexpected, Visitor};
use serde_json::Value;

/// An error of deserialization.
#[derive(Clone, Debug, PartialEq, Eq, thiserror::Error)]
pub enum Mismatch {
    /// The type has no field of this name.
    #[error("unknown field `{}`", .0.escape_debug())]
    UnknownField(String),
    /// The type has no variant of this name.
    #[error("unknown variant `{}`", .0.escape_debug())]
    UnknownVariant(String),
    /// The data lacks this field.
    #[error("missing field `{0}`")]
    MissingField(&'static str),
    /// The data has another type, or a value that the type cannot hold.
    #[error("invalid type: {found}, expected {expected}")]
    InvalidType {
        /// What the data has, which may quote its value.
        found: String,
        /// What the type needs.
        expected: String,
    },
    /// Anything else.
    #[error("{0}")]
    Other(String),
}

impl Mismatch {
    /// Returns why `json` is not a `T`, if that is an unknown field or variant. It then comes from a newer version.
    pub fn unknown_name<T: DeserializeOwned>(json: &[u8]) -> Option<Self> {
        let mismatch = T::deserialize(Json(serde_json::from_slice(json).ok()?)).err()?;
        matches!(mismatch, Self::UnknownField(_) | Self::UnknownVariant(_)).then_some(mismatch)
    }
}

impl de::Error for Mismatch {
    fn custom<T: Display>(message: T) -> Self {
        Self::Other(message.to_string())
    }

    fn unknown_field(name: &str, _: &'static [&'static str]) -> Self {
        Self::UnknownField(name.to_owned())
    }

    fn unknown_variant(name: &str, _: &'static [&'static str]) -> Self {
        Self::UnknownVariant(name.to_owned())
    }

    fn missing_field(name: &'static str) -> Self {
        Self::MissingField(name)
    }

    fn invalid_type(found: Unexpected<'_>, expected: &dyn Expected) -> Self {
        Self::InvalidType { found: found.to_string(), expected: expected.to_string() }
    }

    fn invalid_value(found: Unexpected<'_>, expected: &dyn Expected) -> Self {
        Self::invalid_type(found, expected)
    }
}

/// A JSON value as a deserializer whose error is a [`Mismatch`]. The keys of its objects are always text.
#[derive(Debug)]
pub struct Json(pub Value);

fn members<'de>(object: serde_json::Map<String, Value>) -> impl de::MapAccess<'de, Error = Mismatch> {
    MapDeserializer::new(object.into_iter().map(|(name, value)| (name, Json(value))))
}

impl<'de> Deserializer<'de> for Json {
    type Error = Mismatch;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Mismatch> {
        match self.0 {
            Value::Array(items) => SeqDeserializer::new(items.into_iter().map(Self)).deserialize_any(visitor),
            Value::Object(object) => visitor.visit_map(members(object)),
            Value::Number(number) => match (number.as_u64(), number.as_i64()) {
                (Some(unsigned), _) => visitor.visit_u64(unsigned),
                (None, Some(signed)) => visitor.visit_i64(signed),
                (None, None) => visitor.visit_f64(number.as_f64().unwrap_or(f64::NAN)),
            },
            Value::String(text) => visitor.visit_string(text),
            Value::Bool(flag) => visitor.visit_bool(flag),
            Value::Null => visitor.visit_unit(),
        }
    }

    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Mismatch> {
        if self.0.is_null() { visitor.visit_none() } else { visitor.visit_some(self) }
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        visitor: V,
    ) -> Result<V::Value, Mismatch> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_enum<V: Visitor<'de>>(
        self,
        _: &'static str,
        _: &'static [&'static str],
        visitor: V,
    ) -> Result<V::Value, Mismatch> {
        match self.0 {
            Value::String(name) => visitor.visit_enum(name.into_deserializer()),
            Value::Object(object) => visitor.visit_enum(MapAccessDeserializer::new(members(object))),
            _ => self.deserialize_any(visitor),
        }
    }

    serde::forward_to_deserialize_any! {
        bool i8 i16 i32 i64 i128 u8 u16 u32 u64 u128 f32 f64 char str string bytes byte_buf unit unit_struct seq tuple
        tuple_struct map struct identifier ignored_any
    }
}

impl IntoDeserializer<'_, Mismatch> for Json {
    type Deserializer = Self;

    fn into_deserializer(self) -> Self {
        self
    }
}

#[cfg(test)]
mod tests {
    use serde::Deserialize;

    use super::*;

    #[derive(Deserialize)]
    #[serde(deny_unknown_fields)]
    #[expect(dead_code, reason = "only the error is used")]
    enum Shape {
        Dot,
        Group { parts: Vec<Option<Shape>>, size: u8 },
    }

    #[test]
    fn only_an_unknown_name_counts_however_deep_it_is() {
        let unknown =
            |json: &str| Mismatch::unknown_name::<Shape>(json.as_bytes()).map(|name| name.to_string());
        assert_eq!(unknown(r#"{"Group":{"parts":[null,"Dot","Ring"]}}"#).unwrap(), "unknown variant `Ring`");
        assert_eq!(unknown(r#"{"Group":{"parts":[],"size":1,"z":1}}"#).unwrap(), "unknown field `z`");
        for other in [r#""Dot""#, r#"{"Group":{}}"#, r#"{"Group":{"size":"unknown field `z`"}}"#, r#"{"Ring"#]
        {
            assert_eq!(unknown(other), None, "{other}");
        }
    }
}
