//! A document as a serde deserializer.
//!
//! A reader that asks for a type gets it if the text allows that, so `8080` is a valid `String` as well as a valid
//! `u16`, whatever its kind. Any other reader gets the value's own kind.

use lograft_types::Kind;
use lograft_types::mismatch::{Json, Mismatch};
use serde::de::value::{MapAccessDeserializer, MapDeserializer, SeqDeserializer};
use serde::de::{Deserializer, Error as _, IntoDeserializer, Visitor};
use serde_json::Value;

use crate::Document;
use crate::spelling::Number;

impl Document {
    /// Returns text as JSON, however that is spelled; `None` for any other kind.
    fn parsed(&self) -> Option<Value> {
        let (Self::Value(text) | Self::Typed(Kind::Text, text)) = self else { return None };
        serde_json::from_str(text).ok()
    }

    /// Returns a typed number such as `3.0`, which JSON Schema counts as an integer.
    fn whole_float(&self) -> Option<i64> {
        const MAX_EXACT: f64 = (1_u64 << 53) as f64;
        let Self::Typed(Kind::Number, _) = self else { return None };
        let number = self.to_value().as_f64()?;
        (number.fract() == 0.0 && number.abs() < MAX_EXACT).then_some(number as i64)
    }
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

macro_rules! deserialize_integers {
    ($($method:ident)*) => {$(
        fn $method<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Mismatch> {
            match self.whole_float() {
                Some(integer) => visitor.visit_i64(integer),
                None => self.deserialize_f64(visitor),
            }
        }
    )*};
}

impl<'de> Deserializer<'de> for &Document {
    type Error = Mismatch;

    fn deserialize_any<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Mismatch> {
        match self {
            Document::Typed(Kind::Number, text)
                if let Some(Number::NotFinite(number)) = Number::parse(text) =>
            {
                visitor.visit_f64(number)
            }
            Document::Value(_) | Document::Typed(..) => visit_json(self.to_value(), visitor),
            Document::List(items) => SeqDeserializer::new(items.iter()).deserialize_any(visitor),
            Document::Folder(members) => {
                let members = members.iter().map(|(name, member)| (name.as_str(), member));
                MapDeserializer::new(members).deserialize_any(visitor)
            }
        }
    }

    fn deserialize_str<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Mismatch> {
        match self.text() {
            Some(text) => visitor.visit_str(text),
            None => self.deserialize_any(visitor),
        }
    }

    fn deserialize_string<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Mismatch> {
        self.deserialize_str(visitor)
    }

    /// An import that sets no types stores a null as an empty value.
    fn deserialize_option<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Mismatch> {
        match self {
            Document::Value(text) | Document::Typed(Kind::Null, text) if text.is_empty() => {
                visitor.visit_none()
            }
            _ => visitor.visit_some(self),
        }
    }

    fn deserialize_newtype_struct<V: Visitor<'de>>(
        self,
        _: &'static str,
        visitor: V,
    ) -> Result<V::Value, Mismatch> {
        visitor.visit_newtype_struct(self)
    }

    fn deserialize_seq<V: Visitor<'de>>(self, visitor: V) -> Result<V::Value, Mismatch> {
        match self.indexed_items() {
            Some(items) => SeqDeserializer::new(items.into_iter()).deserialize_any(visitor),
            None => self.deserialize_map(visitor),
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
        if let Some(name) = self.text().filter(|name| variants.contains(name)) {
            return visitor.visit_enum(name.into_deserializer());
        }
        if let Document::Folder(members) = self
            && members.len() == 1
        {
            let members = MapDeserializer::new(members.iter().map(|(name, member)| (name.as_str(), member)));
            return visitor.visit_enum(MapAccessDeserializer::new(members));
        }
        let value = self.to_value();
        let Value::String(text) = &value else {
            return value.deserialize_enum(name, variants, visitor).map_err(Mismatch::custom);
        };
        let found = format!("string {text:?}");
        let expected = format!("one of: {}", variants.join(", "));
        value.deserialize_enum(name, variants, visitor).map_err(|_| Mismatch::InvalidType { found, expected })
    }

    deserialize_integers! {
        deserialize_i8 deserialize_i16 deserialize_i32 deserialize_i64 deserialize_i128
        deserialize_u8 deserialize_u16 deserialize_u32 deserialize_u64 deserialize_u128
    }

    deserialize_json! {
        deserialize_bool() deserialize_f32() deserialize_f64() deserialize_map()
        deserialize_struct(&'static str, &'static [&'static str])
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
