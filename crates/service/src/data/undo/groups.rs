//! Keeps together what schemas tie together, when an undo takes several transactions.
//!
//! A part of a document may not fit its schema, an override may fit only over its restored prefix, and an earlier schema
//! may fit only the earlier keys. So each schema is reverted in one transaction with its keys and overrides. Only if
//! they exceed [`ATOMIC`] do some folders of the overrides follow later, each of them whole.
//!
//! A prefix may have far more keys at a time without its schema. Those are divided, while no schema applies.

use std::collections::{BTreeMap, VecDeque};

use bytes::Bytes;
use lograft_kv::{Compacted, KeyRange, joined};

use super::plan::{ATOMIC, BATCH, DOCUMENTS, Plan, Step, TxnSize};
use crate::node_client::view::keys::Keys;

/// What remains to be reverted of a schema, or of several that overlap before and after the undo.
#[derive(Debug, Default)]
pub(super) struct Group {
    schemas: Vec<Step>,
    /// The keys that are never divided.
    whole: Vec<KeyRange>,
    overrides: Option<Overrides>,
}

/// Keys that may be divided between folders.
#[derive(Clone, Debug)]
struct Overrides {
    prefix_len: usize,
    remaining: KeyRange,
}

impl Group {
    /// Returns the group of an undo that fits into one transaction.
    pub(super) fn everything(range: &KeyRange, schemas: Vec<Step>) -> Self {
        Self { schemas, whole: vec![range.clone()], overrides: None }
    }

    /// Returns the groups of a range, given the steps that write its schemas.
    pub(super) fn all(store: &Keys, range: &KeyRange, schemas: Vec<Step>) -> VecDeque<Self> {
        let earlier = schemas.iter().filter_map(|step| step.schema.as_ref()?.after.as_ref());
        let earlier = earlier.map(|schema| [&*schema.prefix, &*schema.overrides]);
        let mut members: Vec<_> = store.schema_prefixes(range).chain(earlier).collect();
        members.sort_unstable();
        members.dedup();

        let mut groups = VecDeque::new();
        let mut by_prefix = BTreeMap::new();
        for members in overlapping(&members) {
            by_prefix.extend(members.iter().map(|[prefix, _]| (prefix.as_bytes().to_vec(), groups.len())));
            groups.push_back(Self::new(&members, range));
        }
        for step in schemas {
            groups[by_prefix[&step.report.key[..]]].schemas.push(step);
        }
        groups
    }

    fn new(members: &[[&str; 2]], range: &KeyRange) -> Self {
        let selected = |prefix: &str| keys_of(prefix).and(range);
        let (whole, overrides) = match members {
            [[prefix, overrides]] if !overrides.is_empty() => (
                vec![selected(prefix)],
                Some(Overrides { prefix_len: overrides.len(), remaining: selected(overrides) }),
            ),
            _ => (members.iter().flat_map(prefixes).map(selected).collect(), None),
        };
        let whole = joined(whole.into_iter().filter(|range| !range.is_empty()).collect());
        Self {
            schemas: Vec::new(),
            whole,
            overrides: overrides.filter(|overrides| !overrides.remaining.is_empty()),
        }
    }

    /// Returns all keys of some groups, as sorted ranges.
    pub(super) fn ranges(groups: &VecDeque<Self>) -> Vec<KeyRange> {
        let overrides = groups.iter().filter_map(|group| Some(&group.overrides.as_ref()?.remaining));
        joined(groups.iter().flat_map(|group| &group.whole).chain(overrides).cloned().collect())
    }

    /// Takes the steps of the next transaction from the first groups; none if all are done.
    pub(super) fn next_steps(
        groups: &mut VecDeque<Self>,
        plan: &Plan,
        store: &Keys,
    ) -> Result<Vec<Step>, Compacted> {
        let mut batch = Vec::new();
        let mut size = TxnSize::default();
        while let Some(group) = groups.front_mut() {
            let (steps, rest) = group.steps(plan, store)?;
            let fits = steps.iter().all(|step| size.add(step, BATCH));
            if !fits && !batch.is_empty() {
                break;
            }
            batch.extend(steps);
            if let Some(rest) = rest {
                *group = rest;
                break;
            }
            groups.pop_front();
        }
        Ok(batch)
    }

    /// Returns the group's writes, and what does not fit into their transaction.
    fn steps(&self, plan: &Plan, store: &Keys) -> Result<(Vec<Step>, Option<Self>), Compacted> {
        let is_write =
            |step: &Result<Step, Compacted>| step.as_ref().map_or(true, |step| step.report.action.is_write());
        let mut steps = self.schemas.clone();
        let mut size = TxnSize::default();
        for range in &self.whole {
            for step in plan.steps(store, range)?.filter(is_write) {
                let step = step?;
                if !size.add(&step, DOCUMENTS) {
                    return Ok(self.divide(steps, &step.report.key));
                }
                steps.push(step);
            }
        }
        let Some(Overrides { prefix_len, remaining }) = &self.overrides else { return Ok((steps, None)) };

        let mut size = TxnSize::default();
        for step in &steps {
            size.add(step, ATOMIC);
        }
        // The present folder, and the number of steps before it.
        let mut folder = Bytes::new();
        let mut earlier_steps = steps.len();
        for step in plan.steps(store, remaining)?.filter(is_write) {
            let step = step?;
            let key = &step.report.key;
            let slash = key[*prefix_len..].iter().position(|byte| *byte == b'/');
            let own_folder = key.slice(..slash.map_or(key.len(), |slash| prefix_len + slash + 1));
            if own_folder != folder {
                folder = own_folder;
                earlier_steps = steps.len();
            }
            if !size.add(&step, ATOMIC) && earlier_steps > 0 {
                steps.truncate(earlier_steps);
                let remaining = remaining.and(&KeyRange { start: folder, end: None });
                let overrides = Some(Overrides { prefix_len: *prefix_len, remaining });
                return Ok((steps, Some(Self { overrides, ..Self::default() })));
            }
            steps.push(step);
        }
        Ok((steps, None))
    }

    /// Ends a transaction before the key `next`. A schema that is deleted goes now, and one that is set waits for the
    /// last of its keys.
    fn divide(&self, steps: Vec<Step>, next: &Bytes) -> (Vec<Step>, Option<Self>) {
        let sets_schema = |step: &Step| step.schema.as_ref().is_some_and(|change| change.after.is_some());
        let (schemas, steps) = steps.into_iter().partition(sets_schema);
        let from_next = KeyRange { start: next.clone(), end: None };
        let whole = self.whole.iter().map(|range| range.and(&from_next)).filter(|range| !range.is_empty());
        (steps, Some(Self { schemas, whole: whole.collect(), overrides: self.overrides.clone() }))
    }
}

fn keys_of(prefix: &str) -> KeyRange {
    KeyRange::prefix(&Bytes::copy_from_slice(prefix.as_bytes()))
}

fn prefixes<'a>(member: &[&'a str; 2]) -> impl Iterator<Item = &'a str> + use<'a> {
    (*member).into_iter().filter(|prefix| !prefix.is_empty())
}

/// Divides schemas, each given by its prefix and overrides, into as many sets as possible that share no key.
fn overlapping<'a>(members: &[[&'a str; 2]]) -> impl Iterator<Item = Vec<[&'a str; 2]>> + use<'a> {
    let mut sorted = Vec::new();
    for (number, member) in members.iter().enumerate() {
        sorted.extend(prefixes(member).map(|prefix| (prefix, number)));
    }
    sorted.sort_unstable();

    // Each member points to an earlier one of its set, or to itself.
    let mut parents: Vec<_> = (0..members.len()).collect();
    let root = |parents: &[usize], mut number: usize| {
        while parents[number] != number {
            number = parents[number];
        }
        number
    };
    let mut outermost: Option<(&str, usize)> = None;
    for (prefix, number) in sorted {
        match outermost {
            Some((outer, other)) if prefix.starts_with(outer) => {
                let one = root(&parents, number);
                let other = root(&parents, other);
                parents[one.max(other)] = one.min(other);
            }
            _ => outermost = Some((prefix, number)),
        }
    }

    let mut sets = BTreeMap::<_, Vec<_>>::new();
    for (number, member) in members.iter().enumerate() {
        sets.entry(root(&parents, number)).or_default().push(*member);
    }
    sets.into_values()
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn schemas_that_overlap_through_their_prefixes_or_overrides_are_one_set() {
        let members = [["a/", ""], ["a/b/", "x/"], ["ab/", ""], ["c/", "x/y/"], ["d/", "e/"], ["d/", "f/"]];
        let sets: Vec<_> = overlapping(&members).collect();
        let expected = [&[0, 1, 3][..], &[2], &[4, 5]];
        assert_eq!(sets, expected.map(|set| set.iter().map(|at| members[*at]).collect::<Vec<_>>()));
    }
}
