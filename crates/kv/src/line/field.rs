//! A key or value in a snapshot line.
//!
//! The store counts the length of every line without writing it, and a start parses millions of lines. Both are several
//! times slower with serde.

use std::borrow::Cow;

use base64::Engine as _;

use crate::text::{BASE64, Form, base64_len, skip, take_text};

/// A field of JSON: text under its name, or base64 under its name with the suffix `64`.
pub(crate) struct Field<'a> {
    name: &'static str,
    bytes: &'a [u8],
    form: Form,
}

impl<'a> Field<'a> {
    pub(crate) fn new(name: &'static str, bytes: &'a [u8]) -> Self {
        Self { name, bytes, form: Form::detect(bytes) }
    }

    /// Consumes a field if it is exactly as [`Self::append_to`] writes it, and returns its bytes.
    pub(crate) fn take(rest: &mut &'a [u8], name: &'static str) -> Option<Cow<'a, [u8]>> {
        let field = *rest;
        skip(rest, b"\"")?;
        skip(rest, name.as_bytes())?;
        if skip(rest, b"64\":\"").is_some() {
            let end = memchr::memchr(b'"', rest)?;
            // The decoder accepts only canonical base64.
            let bytes = BASE64.decode(&rest[..end]).ok()?;
            *rest = &rest[end + 1..];
            return matches!(Form::detect(&bytes), Form::Base64).then(|| bytes.into());
        }
        skip(rest, b"\":")?;
        let string = *rest;
        skip(rest, b"\"")?;
        if let Some(text) = take_text(rest) {
            return skip(rest, b"\"").map(|()| text.into());
        }
        let text: String = serde_json::Deserializer::from_slice(string).into_iter().next()?.ok()?;
        let mut canonical = Vec::new();
        Field::new(name, text.as_bytes()).append_to(&mut canonical);
        *rest = field.strip_prefix(&canonical[..])?;
        Some(text.into_bytes().into())
    }

    pub(crate) fn encoded_len(&self) -> usize {
        r#""":"""#.len()
            + self.name.len()
            + match self.form {
                Form::Plain => self.bytes.len(),
                Form::Escaped { len } => len,
                Form::Base64 => "64".len() + base64_len(self.bytes.len()),
            }
    }

    pub(crate) fn append_to(&self, json: &mut Vec<u8>) {
        json.push(b'"');
        json.extend_from_slice(self.name.as_bytes());
        match self.form {
            Form::Plain => {
                json.extend_from_slice(b"\":\"");
                json.extend_from_slice(self.bytes);
                json.push(b'"');
            }
            Form::Escaped { .. } => {
                json.extend_from_slice(b"\":");
                let text = str::from_utf8(self.bytes).expect("only UTF-8 is escaped");
                serde_json::to_writer(json, text).expect("writing to a Vec cannot fail");
            }
            Form::Base64 => {
                json.extend_from_slice(b"64\":\"");
                let start = json.len();
                json.resize(start + base64_len(self.bytes.len()), 0);
                BASE64.encode_slice(self.bytes, &mut json[start..]).expect("the length was computed");
                json.push(b'"');
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_field_is_taken_only_in_canonical_base64() {
        let take =
            |base64: &str| Field::take(&mut format!(r#""v64":"{base64}""#).as_bytes(), "v").map(Vec::from);
        assert_eq!(take("/w=="), Some(vec![0xff]));
        for other in ["/w", "/x==", r"\/w==", "/w==\n", "/w==/w==", "YQ==", ""] {
            assert_eq!(take(other), None, "{other}");
        }
    }
}
