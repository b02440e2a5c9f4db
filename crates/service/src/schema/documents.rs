//! Finds the documents that a write changes, and refuses it for the violations that it adds.
//!
//! A document may already have violations: an earlier version has judged it, or the prefix below an override has changed.
//! Those block no write. Only a schema that is being set must fit all of its documents.

use std::collections::BTreeSet;
use std::sync::Arc;

use lograft_kv::{KeyRange, Schema, Store};
use lograft_types::{MAX_APPLIED_KEYS, Revision};

use super::Write;
pub(super) use super::cache::Validators;
use super::layers::{Findings, Layers, range};
use super::meter::Stop;
use super::refusal::Refusal;
use super::validator::{Validator, check_purpose};
use super::violations::Violation;
use crate::Error;

/// Fails if the schemas do not allow a write.
pub(super) fn check(write: &Write<'_>, validators: &Validators) -> Result<(), Error> {
    for schema in write.schemas() {
        let is_new = write.sets(schema);
        if is_new {
            check_purpose(schema, write.effort)?;
        }
        check_schema(write, schema, is_new, &validators.get(schema, write.effort)?.validator)?;
    }
    Ok(())
}

fn check_schema(
    write: &Write<'_>,
    schema: &Arc<Schema>,
    is_new: bool,
    validator: &Validator,
) -> Result<(), Error> {
    let prefix = schema.prefix.as_bytes();
    let mut before = Layers::new(write.before, schema, validator, write.effort);
    let mut after = Layers::new(write.after, schema, validator, write.effort);
    let mut refusal = Refusal::new(write, schema);
    // A violation of the prefix shows in each folder again.
    let mut of_prefix = BTreeSet::new();

    for due in due(write, schema, is_new) {
        let folder = match due {
            Due::Folder(folder) => folder,
            Due::Stray(key) => {
                let overrides = schema.overrides.as_bytes();
                let rule = "an override must be in a folder, such as one for each instance";
                refusal.add(overrides, Violation::new(&key[overrides.len()..], rule));
                continue;
            }
        };
        if let Some(violation) = oversize(write, folder) {
            refusal.add(folder, violation);
            break;
        }

        let mut findings = after.check(folder)?;
        if !is_new && !findings.violations.is_empty() {
            let earlier = before.check(folder)?;
            if !earlier.is_unreadable {
                keep_added(&mut findings, earlier)?;
            } else if write.command.only_deletes() {
                // Deletions repair such a folder, one key at a time. Any other write must leave it valid.
                continue;
            }
        }
        findings.violations.retain(|violation| !of_prefix.contains(&violation.identity));
        if folder == prefix {
            of_prefix.extend(findings.violations.iter().map(|violation| violation.identity));
        }
        refusal.is_partial |= findings.cut_short.is_some();
        for violation in findings.violations {
            refusal.add(folder, violation);
        }
        if refusal.is_full() {
            break;
        }
    }
    refusal.into_result()
}

/// Returns what a write has to be judged by, the schema's own prefix first. Anything without keys fits.
fn due<'a>(write: &'a Write<'_>, schema: &'a Schema, is_new: bool) -> impl Iterator<Item = Due<'a>> {
    let Write { before, after, .. } = *write;
    let prefix = schema.prefix.as_bytes();
    // What an earlier attempt has checked still fits, unless another write has changed it or the prefix below.
    let checked_at = write.checked_at.filter(|revision| before.is_unchanged(&range(prefix), *revision));
    let (own, store, since) = match checked_at {
        Some(revision) => (None, before, revision),
        None if is_new => (Some(Due::Folder(prefix)), after, Revision::new(0)),
        None => (Some(Due::Folder(prefix)), after, before.revision()),
    };

    let candidates = own.into_iter().chain(overrides(store, schema.overrides.as_bytes(), since));
    candidates.filter(move |candidate| {
        let keys = match candidate {
            Due::Folder(folder) => range(folder),
            Due::Stray(key) => KeyRange::only(&key.to_vec().into()),
        };
        after.range(&keys).next().is_some() && (is_new || !after.is_unchanged(&keys, before.revision()))
    })
}

fn oversize(write: &Write<'_>, folder: &[u8]) -> Option<Violation> {
    let usage = write.after.usage(&range(folder));
    let max_bytes = write.max_bytes;
    if usage.keys <= MAX_APPLIED_KEYS as u64 && usage.bytes <= max_bytes as u64 {
        return None;
    }
    Some(Violation::new(
        b"",
        format!("it may hold {MAX_APPLIED_KEYS} keys and {max_bytes} bytes (--max-request-bytes)"),
    ))
}

/// Removes the violations that a document had before.
fn keep_added(after: &mut Findings, before: Findings) -> Result<(), Error> {
    if before.violations.is_empty() {
        return Ok(());
    }
    match (before.cut_short, &after.cut_short) {
        (Some(Stop::Failed(error)), _) => Err(error),
        (_, Some(Stop::Failed(error))) => Err(error.clone()),
        // They cannot be compared, and a refusal would also prevent the repair.
        (Some(Stop::TooComplex | Stop::TooManyErrors), _) => {
            *after = Findings::default();
            Ok(())
        }
        (None, Some(Stop::TooComplex | Stop::TooManyErrors)) => Ok(()),
        (None, None) => {
            let known: BTreeSet<_> = before.violations.iter().map(|violation| violation.identity).collect();
            after.violations.retain(|violation| !known.contains(&violation.identity));
            Ok(())
        }
    }
}

enum Due<'a> {
    /// The schema's prefix, or a folder of its overrides.
    Folder(&'a [u8]),
    /// A key beside those folders.
    Stray(&'a [u8]),
}

/// Returns what may have changed below `prefix` after a revision. An empty prefix means no overrides.
fn overrides<'a>(store: &'a Store, prefix: &[u8], since: Revision) -> impl Iterator<Item = Due<'a>> {
    let start = prefix.len();
    let keys = (start > 0).then(|| store.maybe_changed(&range(prefix), since)).into_iter().flatten();
    let mut last_folder = None;
    keys.filter_map(move |key| {
        let Some(slash) = key[start..].iter().position(|byte| *byte == b'/') else {
            return Some(Due::Stray(key));
        };
        let folder = &key[..=start + slash];
        let is_next = last_folder != Some(folder);
        last_folder = Some(folder);
        is_next.then_some(Due::Folder(folder))
    })
}
