//! Selects among the documents of a YAML or properties file.

use std::collections::BTreeSet;
use std::num::NonZeroUsize;

use crate::file::Invalid;
use crate::quote_key;

const MAX_LISTED: usize = 20;

/// The settings by which Spring assigns a document to a profile.
pub(crate) const PROFILE_NAMES: [&str; 2] = ["spring.config.activate.on-profile", "spring.profiles"];

/// Returns the selected documents in the order of the selection, or else the only one, if any.
pub(crate) fn select<T>(
    documents: Vec<T>,
    selected: &[NonZeroUsize],
    describe: impl Fn(&T) -> String,
) -> Result<Vec<T>, Invalid> {
    let mut seen = BTreeSet::new();
    if let Some(number) = selected.iter().find(|number| !seen.insert(**number)) {
        return Err(Invalid::new(format!("--document has {number} twice")));
    }
    let problem = match selected.iter().find(|number| number.get() > documents.len()) {
        Some(_) if documents.is_empty() => return Err(Invalid::new("it has no documents")),
        Some(number) => format!("it has no document {number}"),
        None if !selected.is_empty() => {
            let mut left: Vec<_> = documents.into_iter().map(Some).collect();
            return Ok(selected.iter().filter_map(|number| left[number.get() - 1].take()).collect());
        }
        None if documents.len() <= 1 => return Ok(documents),
        None => "it has several documents".to_owned(),
    };
    let mut choices = Vec::new();
    for (index, document) in documents.iter().enumerate().take(MAX_LISTED) {
        choices.push(format!("{} ({})", index + 1, describe(document)));
    }
    if documents.len() > MAX_LISTED {
        choices.push(format!("and {} more", documents.len() - MAX_LISTED));
    }
    Err(Invalid::new(format!("{problem}; select one or more with --document: {}", choices.join(", "))))
}

/// Tells a document from the others by its line, and its Spring profile or first name.
pub(crate) fn description(line: usize, first_name: &str, profile: Option<&str>) -> String {
    match profile {
        Some(profile) => format!("line {line}, profile {}", quote_key(profile.as_bytes())),
        None => format!("line {line}, starts with {}", quote_key(first_name.as_bytes())),
    }
}
