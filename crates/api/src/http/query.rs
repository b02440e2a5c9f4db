//! Parses the key in a URL's path and the parameters in its query string.
//!
//! Decoding is strict: a percent sign without two hexadecimal digits is an error and not a character, so that
//! no key is addressed by mistake.

use bytes::Bytes;
use lograft_proto::json::{FIELDS, Field};
use lograft_service::{Error, quote};
use percent_encoding::percent_decode_str;
use prost::{Message, encoding};

use super::operations::Operation;
use crate::method;

pub(super) fn invalid_value(name: &str, value: &str, wanted: &str) -> Error {
    Error::invalid(format!("parameter {name} is {}, but must be {wanted}", quote(value)))
}

pub(super) fn not_utf8(field: &str, error: &std::str::Utf8Error) -> Error {
    Error::invalid(format!("{field} is not UTF-8: the byte at offset {} is invalid", error.valid_up_to()))
}

/// Percent-decodes a key in the path or a component of the query.
pub(super) fn decode(field: &'static str, raw: &str) -> Result<Bytes, Error> {
    let bytes = raw.as_bytes();
    let is_escape =
        |at: usize| bytes.get(at + 1..at + 3).is_some_and(|digits| digits.iter().all(u8::is_ascii_hexdigit));
    if !(0..bytes.len()).filter(|&at| bytes[at] == b'%').all(is_escape) {
        return Err(Error::invalid(format!(
            "{field}: \"%\" must be followed by two hexadecimal digits; the character itself is written %25"
        )));
    }
    Ok(percent_decode_str(raw).collect())
}

fn text(field: &'static str, raw: &str) -> Result<String, Error> {
    String::from_utf8(decode(field, raw)?.into()).map_err(|error| not_utf8(field, &error.utf8_error()))
}

/// The field of the request that a parameter sets. A key or prefix may be any bytes, so it sets `NAME_bytes`.
fn field(operation: &Operation, name: &str) -> Option<&'static Field> {
    let find = |full_name: &str| FIELDS.iter().find(|field| field.full_name == full_name);
    let full_name = format!("lograft.v1.{}.{name}", operation.request);
    find(&format!("{full_name}_bytes"))
        .filter(|field| field.proto_type == "bytes")
        .or_else(|| find(&full_name))
}

/// The parameters that may be given more than once.
const REPEATABLE: [&str; 2] = ["exclude", "more_prefixes"];

/// A request's query parameters. Unknown and duplicate parameters are rejected.
#[derive(Debug, Default)]
pub(super) struct Query {
    parameters: Vec<(String, Bytes)>,
}

impl Query {
    /// Parses `raw`, which may hold only the parameters in `known`.
    pub(super) fn parse(raw: Option<&str>, known: &[&str]) -> Result<Self, Error> {
        let mut parameters: Vec<(String, Bytes)> = Vec::new();
        for parameter in raw.unwrap_or_default().split('&').filter(|parameter| !parameter.is_empty()) {
            let (name, value) = parameter.split_once('=').unwrap_or((parameter, ""));
            let name = text("query", &name.replace('+', " "))?;
            let value = decode("query", &value.replace('+', " "))?;
            if !known.contains(&name.as_str()) {
                let known = if known.is_empty() { "none".to_owned() } else { known.join(", ") };
                return Err(Error::invalid(format!(
                    "unknown parameter {}; supported parameters: {known}",
                    quote(name)
                )));
            }
            if !REPEATABLE.contains(&name.as_str()) && parameters.iter().any(|(earlier, _)| *earlier == name)
            {
                return Err(Error::invalid(format!("parameter {name:?} is given twice")));
            }
            parameters.push((name, value));
        }
        Ok(Self { parameters })
    }

    /// Like [`Self::parse`], with further parameters in `body`.
    pub(super) fn parse_with_body(raw: Option<&str>, body: &[u8], known: &[&str]) -> Result<Self, Error> {
        let body = str::from_utf8(body).map_err(|error| not_utf8("the body", &error))?;
        Self::parse(Some(&format!("{}&{body}", raw.unwrap_or_default())), known)
    }

    /// Returns the request of `operation`, in which each parameter has set the field of its name. The handler must
    /// convert enums, and the parameters that name no field.
    pub(super) fn request<M: Message + Default>(&self, operation: &Operation) -> Result<M, Error> {
        method::decode(&self.encode(operation)?)
    }

    fn encode(&self, operation: &Operation) -> Result<Vec<u8>, Error> {
        let mut message = Vec::new();
        for &name in operation.parameters {
            let Some(value) = self.get(name) else { continue };
            let Some(&Field { number: tag, proto_type, .. }) = field(operation, name) else { continue };
            let number = || self.number(name).map(Option::unwrap_or_default);
            match proto_type {
                "bool" => encoding::bool::encode(tag, &self.flag(name)?, &mut message),
                "uint64" => encoding::uint64::encode(tag, &number()?, &mut message),
                "uint32" => encoding::uint64::encode(tag, &number()?.min(u32::MAX.into()), &mut message),
                "string" => {
                    for (_, value) in self.parameters.iter().filter(|(given, _)| given == name) {
                        let text = str::from_utf8(value).map_err(|error| not_utf8(name, &error))?;
                        encoding::string::encode(tag, &text.to_owned(), &mut message);
                    }
                }
                "bytes" if matches!(name, "key" | "start" | "end") => {
                    encoding::bytes::encode(tag, &self.key(name)?, &mut message);
                }
                "bytes" => encoding::bytes::encode(tag, value, &mut message),
                _ => {}
            }
        }
        Ok(message)
    }

    fn get(&self, name: &str) -> Option<&Bytes> {
        self.parameters.iter().find(|(known, _)| known == name).map(|(_, value)| value)
    }

    /// Whether any occurrence of a parameter has this value.
    pub(super) fn has(&self, name: &str, value: &str) -> bool {
        self.parameters.iter().any(|(known, given)| known == name && given == value)
    }

    /// Returns a key or range bound; empty if it is absent. An explicitly empty value is rejected, because it probably
    /// comes from an unset variable and would select all keys.
    pub(super) fn key(&self, name: &'static str) -> Result<Bytes, Error> {
        let wanted = "a key of at least one byte";
        match self.get(name) {
            Some(key) if key.is_empty() => Err(invalid_value(name, "", wanted)),
            key => Ok(key.cloned().unwrap_or_default()),
        }
    }

    /// Returns a parameter as text, if present.
    pub(super) fn text(&self, name: &str) -> Result<Option<&str>, Error> {
        self.get(name).map(|value| str::from_utf8(value).map_err(|error| not_utf8(name, &error))).transpose()
    }

    /// Parses a parameter as an unsigned integer, if present.
    pub(super) fn number(&self, name: &'static str) -> Result<Option<u64>, Error> {
        let wanted = "a number from 0 to 18446744073709551615";
        self.text(name)?
            .map(|value| {
                // A sign is not allowed, though Rust would accept a plus.
                let digits = value.bytes().all(|byte| byte.is_ascii_digit());
                value.parse().ok().filter(|_| digits).ok_or_else(|| invalid_value(name, value, wanted))
            })
            .transpose()
    }

    /// Returns the milliseconds that `name` gives as a duration such as `10m`, or `name_ms` as a number, if present.
    pub(super) fn duration_ms(&self, name: &str, name_ms: &'static str) -> Result<Option<u64>, Error> {
        let wanted = "a duration of at least 1ms, such as 90s, 10m or 2h";
        match (self.text(name)?, self.number(name_ms)?) {
            (None, duration_ms) => Ok(duration_ms),
            (Some(_), Some(_)) => {
                Err(Error::invalid(format!("{name} and {name_ms} are both given: give one of them")))
            }
            (Some(text), None) => humantime::parse_duration(text)
                .ok()
                .and_then(|duration| u64::try_from(duration.as_millis()).ok())
                .filter(|duration_ms| *duration_ms > 0)
                .map(Some)
                .ok_or_else(|| invalid_value(name, text, wanted)),
        }
    }

    /// Parses a boolean parameter. A name without a value means true.
    pub(super) fn flag(&self, name: &'static str) -> Result<bool, Error> {
        match self.text(name)? {
            Some("" | "true" | "1") => Ok(true),
            None | Some("false" | "0") => Ok(false),
            Some(value) => Err(invalid_value(name, value, "true or false")),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::http::ROUTES;

    /// A parameter that sets no field is ignored, which could drop the condition of a write.
    #[test]
    fn every_parameter_sets_a_field_unless_its_handler_converts_it() {
        const CONVERTED: [&str; 4] = ["from", "since", "sort", "ttl"];
        for operation in
            ROUTES.iter().map(|route| route.operation).filter(|operation| !operation.request.is_empty())
        {
            for name in operation.parameters.iter().filter(|name| !CONVERTED.contains(name)) {
                let query = Query::parse(Some(&format!("{name}=1")), operation.parameters).unwrap();
                assert!(!query.encode(operation).unwrap().is_empty(), "{name} of {}", operation.id);
            }
        }
    }
}
