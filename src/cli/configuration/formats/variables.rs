//! Keys as environment variables: `db/host` is `DB_HOST`.

use std::collections::BTreeMap;

use lograft_client::Entry;
use lograft_import::{check_folder, env, quote_key};

use super::Refusal;

/// How keys are named as variables.
#[derive(Clone, Debug, Default)]
pub(crate) struct Naming {
    /// What each name begins with.
    pub(crate) prefix: String,
    /// Whether a name that is valid as it is keeps its lower-case letters.
    pub(crate) keeps_case: bool,
}

/// Parses the value of `--env-prefix`.
pub(crate) fn parse_prefix(text: &str) -> Result<String, &'static str> {
    if env::is_name(text) { Ok(text.to_owned()) } else { Err("expected letters, digits and _, such as APP_") }
}

impl Naming {
    /// Returns each entry with the name of its variable, in the same order.
    pub(crate) fn variables<'a>(
        &self,
        prefix: &[u8],
        entries: &[&'a Entry],
    ) -> Result<Vec<(String, &'a Entry)>, Refusal> {
        let mut variables = Vec::with_capacity(entries.len());
        let mut keys = BTreeMap::new();
        for &entry in entries {
            let name = self.name(prefix, entry).map_err(|why| Refusal::new(entry, why))?;
            if let Some(other) = keys.insert(name.clone(), entry.key()) {
                return Err(Refusal::new(entry, format!("{} is the variable {name} too", quote_key(other))));
            }
            variables.push((name, entry));
        }
        Ok(variables)
    }

    fn name(&self, prefix: &[u8], entry: &Entry) -> Result<String, &'static str> {
        const NO_NAME: &str = "the part after the prefix is not a variable name (letters, digits and _)";
        let path = str::from_utf8(&entry.key()[prefix.len()..]).map_err(|_| NO_NAME)?;
        if self.keeps_case && env::is_name(path) {
            return Ok(self.prefix.clone() + path);
        }
        // Any other prefix may end within a name.
        if check_folder(prefix).is_err() && !env::is_name(path) || path.is_empty() || !path.is_ascii() {
            return Err(NO_NAME);
        }

        let mut name = self.prefix.clone();
        // `origins[0]` is `ORIGINS_0`, as Spring reads it.
        for letter in path.chars().filter(|letter| *letter != ']') {
            name.push(if letter.is_ascii_alphanumeric() { letter.to_ascii_uppercase() } else { '_' });
        }
        if env::is_name(&name) {
            Ok(name)
        } else {
            Err("its variable would begin with a digit: pass --env-prefix")
        }
    }

    /// Returns an env file. It records the prefix only if an import can then restore the keys.
    pub(super) fn render(&self, prefix: &[u8], entries: &[&Entry]) -> Result<String, Refusal> {
        let variables = self.variables(prefix, entries)?;
        let mut text = String::new();
        if variables.iter().all(|(name, entry)| name.as_bytes() == &entry.key()[prefix.len()..]) {
            text =
                env::header(prefix).map_err(|why| Refusal { key: prefix.to_vec(), why: why.to_owned() })?;
        }
        for (name, entry) in variables {
            text += &env::line(name.as_bytes(), entry.value()).map_err(|why| Refusal::new(entry, why))?;
        }
        Ok(text)
    }

    /// Returns a warning if one name stays in lower case although another is converted.
    pub(super) fn mixed_case(&self, prefix: &[u8], entries: &[&Entry]) -> Option<String> {
        let is_kept = |entry: &Entry| str::from_utf8(&entry.key()[prefix.len()..]).is_ok_and(env::is_name);
        if !self.keeps_case || entries.iter().all(|entry| is_kept(entry)) {
            return None;
        }
        let is_lower = |entry: &Entry| entry.key()[prefix.len()..].iter().any(u8::is_ascii_lowercase);
        let key = quote_key(entries.iter().find(|entry| is_kept(entry) && is_lower(entry))?.key());
        Some(format!(
            "the name of {key} keeps its lower case: --upper-case names all variables as `exec` does"
        ))
    }
}
