//! Java's properties, with the names that Spring gives to the same document in YAML: `db.host` and `origins[0]`.

use std::collections::BTreeMap;
use std::fmt::Write;

use lograft_document::{Document, Kind};
use lograft_import::quote_key;

use super::{Refusal, unfold};

pub(super) fn render(prefix: &[u8], document: &Document) -> Result<String, Refusal> {
    let mut file = File::default();
    file.add_document("", prefix, document)?;
    Ok(file.text)
}

#[derive(Default)]
struct File {
    text: String,
    /// The key of each property.
    keys: BTreeMap<String, Vec<u8>>,
}

impl File {
    /// `folder` is the key of `document`, followed by a slash.
    fn add_document(&mut self, name: &str, folder: &[u8], document: &Document) -> Result<(), Refusal> {
        let below = |part: &str| [folder, part.as_bytes(), b"/"].concat();
        let key = folder.strip_suffix(b"/").unwrap_or(folder);
        match document {
            Document::Folder(members) => members
                .iter()
                .try_for_each(|(part, member)| self.add_document(&dotted(name, part), &below(part), member)),
            Document::List(items) if items.is_empty() => self.add(name, key, ""),
            Document::List(items) => items.iter().enumerate().try_for_each(|(index, item)| {
                self.add_document(&format!("{name}[{index}]"), &below(&index.to_string()), item)
            }),
            Document::Typed(Kind::Json, json) => self.add_document(name, folder, &unfold(json)),
            Document::Typed(Kind::Null, _) => self.add(name, key, ""),
            Document::Value(text) | Document::Typed(Kind::Text | Kind::Number | Kind::Boolean, text) => {
                self.add(name, key, text)
            }
        }
    }

    fn add(&mut self, name: &str, key: &[u8], value: &str) -> Result<(), Refusal> {
        if let Some(other) = self.keys.insert(name.to_owned(), key.to_vec()) {
            return Err(Refusal {
                key: key.to_vec(),
                why: format!("{} is the same property", quote_key(&other)),
            });
        }
        self.append(name, " =:#!");
        self.text.push('=');
        // A reader skips the spaces before a value.
        let (first, rest) = value.split_at(usize::from(value.starts_with(' ')));
        self.append(first, " ");
        self.append(rest, "");
        self.text.push('\n');
        Ok(())
    }

    /// Appends only ASCII, because some programs read the file as Latin-1, and others as UTF-8.
    fn append(&mut self, text: &str, special: &str) {
        for unit in text.encode_utf16() {
            match u8::try_from(unit).map(char::from) {
                Ok('\n') => self.text += r"\n",
                Ok(letter) if letter == '\\' || special.contains(letter) => self.text.extend(['\\', letter]),
                Ok(letter @ ' '..='~') => self.text.push(letter),
                Ok(_) | Err(_) => {
                    write!(self.text, "\\u{unit:04X}").expect("writing to a String cannot fail")
                }
            }
        }
    }
}

fn dotted(name: &str, part: &str) -> String {
    if name.is_empty() { part.to_owned() } else { format!("{name}.{part}") }
}
