//! Refuses a plan that would change other keys than the user meant.
//!
//! Such a plan is refused with `--yes` too, because a script passes that before it has seen the plan. Arguments that a
//! correct script could have, such as an exclusion of a key that does not exist yet, only cause a warning.

use std::collections::BTreeSet;

use lograft_types::shell::quoted_bytes;

use crate::file::Contents;
use crate::{Action, Notices, Plan, quote_key};

/// A message lists at most this many replacements for a wildcard.
const MAX_SUGGESTIONS: usize = 20;

/// Whether a prefix lacks a final separator, such as a slash or an underscore.
pub fn ends_within_name(prefix: &[u8]) -> bool {
    prefix.last().is_some_and(u8::is_ascii_alphanumeric)
}

/// Returns the hint for a prefix that ends within a name.
pub fn missing_slash(prefix: &[u8]) -> String {
    let [prefix, other, folder] =
        ["", "2/x", "/"].map(|end| quoted_bytes(&[prefix, end.as_bytes()].concat()));
    format!("the prefix {prefix} has no final slash, so it also covers {other}: did you mean {folder}?")
}

/// Refuses a prefix without a final slash that names a folder, if the plan also changes a key beside that folder.
pub(crate) fn check_prefix(contents: &Contents, plan: &Plan, notices: &mut Notices) -> Result<(), String> {
    let prefix = &contents.prefix[..];
    if !ends_within_name(prefix) {
        return Ok(());
    }
    let folder = [prefix, b"/"].concat();
    let mut changed = plan.changes.iter().map(|change| &change.key[..]);
    let Some(outside) = changed.find(|key| *key != prefix && !key.starts_with(&folder)) else {
        return Ok(());
    };
    if !rests(contents, plan).any(|rest| rest.starts_with(b"/")) {
        notices.note(missing_slash(prefix));
        return Ok(());
    }

    let mut corrected = format!("the prefix {}", quoted_bytes(&folder));
    if !contents.source_prefix.is_empty() {
        let source = [&contents.source_prefix[..], b"/"].concat();
        corrected = format!("the prefixes {} {}", quoted_bytes(&source), quoted_bytes(&folder));
    }
    Err(refusal(&format!(
        "{} has no final slash, so {} would change too: use {corrected}",
        quote_key(prefix),
        quote_key(outside)
    )))
}

/// Checks the exclusions that match no key. One with a `*` is refused. Any other may be misspelled, and is refused if
/// the plan removes a key, unless `allows_removals`.
pub(crate) fn check_exclusions(
    contents: &Contents,
    plan: &Plan,
    allows_removals: bool,
    notices: &mut Notices,
) -> Result<(), String> {
    let excluded = contents.excluded.iter().chain(&plan.kept_excluded);
    let excluded: Vec<&[u8]> = excluded.filter_map(|key| key.strip_prefix(&contents.prefix[..])).collect();
    let unused = contents.exclusions.unused(&[&contents.source_prefix, &contents.prefix], &excluded);

    if let Some(pattern) = unused.iter().find(|name| name.contains(&b'*')) {
        return Err(refusal(&format!(
            "--exclude {} protects no key, because * is not a wildcard: {}",
            quote_key(pattern),
            wildcard_remedy(pattern, contents, plan)
        )));
    }
    for name in &unused {
        notices.warn(format!("--exclude {} matches no key", quote_key(name)));
    }
    let removes = plan.changes.iter().any(|change| change.action == Action::Remove);
    if !unused.is_empty() && removes && !allows_removals {
        return Err(refusal(
            "a misspelled --exclude protects no key from deletion: correct it, or add --yes",
        ));
    }
    Ok(())
}

fn refusal(why: &str) -> String {
    format!("nothing was changed: {why}")
}

/// The keys of the records and of the changes, without the prefix. A key may occur twice.
fn rests<'a>(contents: &'a Contents, plan: &'a Plan) -> impl Iterator<Item = &'a [u8]> {
    let keys = contents.records.keys().chain(plan.changes.iter().map(|change| &change.key));
    keys.filter_map(move |key| key.strip_prefix(&contents.prefix[..]))
}

/// Suggests the flags that exclude the keys and folders that `pattern` would match if `*` were a wildcard.
fn wildcard_remedy(pattern: &[u8], contents: &Contents, plan: &Plan) -> String {
    let prefixes: [&[u8]; 3] = [b"", &contents.source_prefix, &contents.prefix];
    let mut flags = BTreeSet::new();
    for rest in rests(contents, plan) {
        let ends = (1..rest.len()).filter(|end| rest[*end] == b'/' || rest[*end - 1] == b'/');
        for end in ends.chain([rest.len()]) {
            let name = &rest[..end];
            if prefixes.iter().any(|prefix| matches_wildcards(pattern, &[*prefix, name].concat())) {
                flags.insert(format!("--exclude {}", quoted_bytes(&[&contents.prefix[..], name].concat())));
                break;
            }
        }
    }

    let flags = Vec::from_iter(flags);
    match flags.len() {
        0 => "remove it, or name each key or folder".to_owned(),
        1..=MAX_SUGGESTIONS => format!("replace it with {}", flags.join(" ")),
        count => format!("name each of the {count} keys or their folders, as in {}", flags[0]),
    }
}

/// Whether `name` matches a pattern in which each `*` stands for any bytes.
fn matches_wildcards(pattern: &[u8], name: &[u8]) -> bool {
    let parts: Vec<&[u8]> = pattern.split(|byte| *byte == b'*').collect();
    let [first, middle @ .., last] = &parts[..] else { return pattern == name };
    let Some(mut rest) = name.strip_prefix(*first) else { return false };
    for part in middle {
        let Some(at) = (0..=rest.len()).find(|at| rest[*at..].starts_with(part)) else { return false };
        rest = &rest[at + part.len()..];
    }
    rest.ends_with(last)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_star_stands_for_any_bytes() {
        for pattern in ["*", "*/host", "**/host", "db/*", "d*/*st", "db/host"] {
            assert!(matches_wildcards(pattern.as_bytes(), b"db/host"), "{pattern}");
        }
        for pattern in ["*/hos", "b/*", "*x*", "db/h*host", "*host*t", "db"] {
            assert!(!matches_wildcards(pattern.as_bytes(), b"db/host"), "{pattern}");
        }
    }
}
