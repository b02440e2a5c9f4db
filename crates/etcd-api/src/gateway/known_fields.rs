//! Reads a request's JSON, and keeps only the fields that its message has.
//!
//! etcd ignores an unknown field, but refuses an unknown enum name. prost-reflect has one option for both, so it gets a
//! document without unknown fields, and is then strict.

use std::fmt;

use prost_reflect::Kind;
use serde::de::{
    DeserializeSeed, Deserializer, Error, IgnoredAny, MapAccess, SeqAccess, Unexpected, Visitor,
};
use serde_json::{Map, Value};

/// The type of the value to read. Scalars are passed on unchecked.
pub(super) struct KnownFields {
    pub(super) kind: Kind,
    pub(super) is_list: bool,
}

impl<'de> DeserializeSeed<'de> for KnownFields {
    type Value = Value;

    fn deserialize<D: Deserializer<'de>>(self, deserializer: D) -> Result<Value, D::Error> {
        deserializer.deserialize_any(self)
    }
}

impl<'de> Visitor<'de> for KnownFields {
    type Value = Value;

    fn expecting(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(match self.kind {
            _ if self.is_list => "a list",
            Kind::Message(_) => "an object",
            _ => "a single value",
        })
    }

    fn visit_map<A: MapAccess<'de>>(self, mut object: A) -> Result<Value, A::Error> {
        let Some(message) = self.kind.as_message().filter(|_| !self.is_list) else {
            return Err(Error::invalid_type(Unexpected::Map, &self));
        };
        let mut known = Map::new();
        while let Some(name) = object.next_key::<String>()? {
            let Some(field) =
                message.get_field_by_name(&name).or_else(|| message.get_field_by_json_name(&name))
            else {
                object.next_value::<IgnoredAny>()?;
                continue;
            };
            let value = object.next_value_seed(Self { kind: field.kind(), is_list: field.is_list() })?;
            let other_name = if name == field.name() { field.json_name() } else { field.name() };
            if other_name != name && known.remove(other_name).is_some_and(|other| other != value) {
                return Err(Error::custom(format!("{other_name} and {name} give one field two values")));
            }
            known.insert(name, value);
        }
        Ok(known.into())
    }

    fn visit_seq<A: SeqAccess<'de>>(self, mut list: A) -> Result<Value, A::Error> {
        if !self.is_list {
            return Err(Error::invalid_type(Unexpected::Seq, &self));
        }
        let element = || Self { kind: self.kind.clone(), is_list: false };
        std::iter::from_fn(|| list.next_element_seed(element()).transpose()).collect()
    }

    fn visit_str<E>(self, text: &str) -> Result<Value, E> {
        // Go's base64 decoder ignores line breaks, which MIME encoders insert.
        let is_wrapped = self.kind == Kind::Bytes && (text.contains('\n') || text.contains('\r'));
        Ok(if is_wrapped { text.replace(['\r', '\n'], "").into() } else { text.into() })
    }

    fn visit_i64<E>(self, number: i64) -> Result<Value, E> {
        Ok(number.into())
    }

    fn visit_u64<E>(self, number: u64) -> Result<Value, E> {
        Ok(number.into())
    }

    fn visit_f64<E>(self, number: f64) -> Result<Value, E> {
        Ok(number.into())
    }

    fn visit_bool<E>(self, flag: bool) -> Result<Value, E> {
        Ok(flag.into())
    }

    fn visit_unit<E>(self) -> Result<Value, E> {
        Ok(Value::Null)
    }
}
