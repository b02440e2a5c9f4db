//! TOML, which has no null, and only integers of 64 bits.

use lograft_document::{Document, Kind, Number, is_typed};
use toml::Value;

use super::{Refusal, unfold};

pub(super) fn render(prefix: &[u8], document: &Document) -> Result<String, Refusal> {
    let root = convert(prefix, document)?;
    toml::to_string(&root)
        .map_err(|_| Refusal { key: prefix.to_vec(), why: "TOML needs a mapping here".to_owned() })
}

/// `folder` is the key of `document`, followed by a slash.
fn convert(folder: &[u8], document: &Document) -> Result<Value, Refusal> {
    let below = |name: &str, part| convert(&[folder, name.as_bytes(), b"/"].concat(), part);
    let refusal = |why: &str| Refusal {
        key: folder.strip_suffix(b"/").unwrap_or(folder).to_vec(),
        why: why.to_owned(),
    };
    match document {
        Document::Folder(members) => {
            let members = members.iter().map(|(name, member)| Ok((name.clone(), below(name, member)?)));
            members.collect::<Result<_, _>>().map(Value::Table)
        }
        Document::List(items) => {
            let items = items.iter().enumerate().map(|(index, item)| below(&index.to_string(), item));
            items.collect::<Result<_, _>>().map(Value::Array)
        }
        Document::Value(json) if is_typed(json) => convert(folder, &unfold(json)),
        Document::Typed(Kind::Json, json) => convert(folder, &unfold(json)),
        Document::Value(text) | Document::Typed(Kind::Text, text) => Ok(text.as_str().into()),
        Document::Typed(Kind::Boolean, _) => Ok(Value::Boolean(document.to_value() == true)),
        Document::Typed(Kind::Number, text) => {
            number(text).ok_or_else(|| refusal("its number exceeds TOML's 64 bits"))
        }
        Document::Typed(Kind::Null, _) => {
            Err(refusal("TOML has no null: delete the key, or use YAML or JSON"))
        }
    }
}

fn number(text: &str) -> Option<Value> {
    match Number::parse(text)? {
        Number::NotFinite(number) => Some(Value::Float(number)),
        Number::Json(json) if json.contains(['.', 'e', 'E']) => {
            json.parse().ok().filter(|number: &f64| number.is_finite()).map(Value::Float)
        }
        Number::Json(json) => json.parse().ok().map(Value::Integer),
    }
}
