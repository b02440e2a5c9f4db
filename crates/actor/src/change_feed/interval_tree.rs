//! An interval tree that finds all key ranges containing a given key.
//!
//! It is a treap: a search tree whose nodes also form a heap of random priorities, which keeps it balanced. Each node
//! stores the maximum range end in its subtree, so a search skips subtrees that end before the key.

use std::cmp::Ordering;
use std::mem::take;

use bytes::Bytes;
use lograft_kv::KeyRange;

/// A map from key ranges to values. Equal ranges share one entry.
#[derive(Debug)]
pub(super) struct IntervalTree<T>(Option<Box<Node<T>>>);

#[derive(Debug)]
struct Node<T> {
    range: KeyRange,
    value: T,
    priority: u64,
    /// The maximum range end in this subtree; `None` if a range is unbounded.
    reach: Option<Bytes>,
    /// The subtree of ranges that sort before this node's range.
    left: IntervalTree<T>,
    right: IntervalTree<T>,
}

impl<T> Default for IntervalTree<T> {
    fn default() -> Self {
        Self(None)
    }
}

impl<T: Default> IntervalTree<T> {
    /// Returns the value for `range`, inserting a default value if the range is absent.
    pub(super) fn entry(&mut self, range: &KeyRange) -> &mut T {
        if self.get_mut(range).is_none() {
            let (before, after) = take(self).split(range);
            let priority = rand::random();
            let reach = range.end.clone();
            let (left, right) = Default::default();
            let node = Node { range: range.clone(), value: T::default(), priority, reach, left, right };
            *self = before.join(Self(Some(Box::new(node)))).join(after);
        }
        self.get_mut(range).expect("the range should be present after insertion")
    }
}

impl<T> IntervalTree<T> {
    /// Returns the value for exactly this range, if present.
    pub(super) fn get_mut(&mut self, range: &KeyRange) -> Option<&mut T> {
        let node = self.0.as_mut()?;
        match order(range, &node.range) {
            Ordering::Less => node.left.get_mut(range),
            Ordering::Equal => Some(&mut node.value),
            Ordering::Greater => node.right.get_mut(range),
        }
    }

    pub(super) fn remove(&mut self, range: &KeyRange) {
        let Some(node) = &mut self.0 else { return };
        match order(range, &node.range) {
            Ordering::Less => node.left.remove(range),
            Ordering::Equal => {
                *self = take(&mut node.left).join(take(&mut node.right));
                return;
            }
            Ordering::Greater => node.right.remove(range),
        }
        node.measure();
    }

    /// Removes every range that contains `key`, and passes its value to `call`.
    pub(super) fn take_key(&mut self, key: &[u8], call: &mut impl FnMut(T)) {
        let Some(node) = &mut self.0 else { return };
        if node.reach.as_ref().is_some_and(|reach| **reach <= *key) {
            return;
        }
        node.left.take_key(key, call);
        if *node.range.start <= *key {
            node.right.take_key(key, call);
        }
        if node.range.contains(key) {
            let found = self.0.take().expect("the tree should not be empty");
            *self = found.left.join(found.right);
            call(found.value);
        } else {
            node.measure();
        }
    }

    /// Removes all ranges, and passes their values to `call`.
    pub(super) fn take_all(&mut self, call: &mut impl FnMut(T)) {
        let Some(mut node) = self.0.take() else { return };
        node.left.take_all(call);
        call(node.value);
        node.right.take_all(call);
    }

    /// Splits the tree into the ranges that sort before `range`, and the rest.
    fn split(self, range: &KeyRange) -> (Self, Self) {
        let Some(mut node) = self.0 else { return Default::default() };
        if order(&node.range, range).is_lt() {
            let (before, after) = take(&mut node.right).split(range);
            node.right = before;
            node.measure();
            (Self(Some(node)), after)
        } else {
            let (before, after) = take(&mut node.left).split(range);
            node.left = after;
            node.measure();
            (before, Self(Some(node)))
        }
    }

    /// Merges two trees. All ranges of `other` must sort after those of `self`.
    fn join(self, other: Self) -> Self {
        match (self.0, other.0) {
            (rest, None) | (None, rest) => Self(rest),
            (Some(mut one), Some(other)) if one.priority > other.priority => {
                one.right = take(&mut one.right).join(Self(Some(other)));
                one.measure();
                Self(Some(one))
            }
            (one, Some(mut other)) => {
                other.left = Self(one).join(take(&mut other.left));
                other.measure();
                Self(Some(other))
            }
        }
    }
}

impl<T> Node<T> {
    /// Recomputes the maximum range end of this subtree.
    fn measure(&mut self) {
        let below = [&self.left, &self.right].into_iter().filter_map(|tree| Some(&tree.0.as_ref()?.reach));
        let furthest = below.chain([&self.range.end]).max_by(|one, other| compare_ends(one, other));
        self.reach = furthest.expect("a subtree should contain at least the range of its root").clone();
    }
}

fn order(one: &KeyRange, other: &KeyRange) -> Ordering {
    one.start.cmp(&other.start).then_with(|| compare_ends(&one.end, &other.end))
}

fn compare_ends(one: &Option<Bytes>, other: &Option<Bytes>) -> Ordering {
    (one.is_none(), one).cmp(&(other.is_none(), other))
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    fn ranges() -> impl Strategy<Value = Vec<KeyRange>> {
        let key = || prop::collection::vec(0..4_u8, 0..3).prop_map(Bytes::from);
        let range = (key(), prop::option::of(key())).prop_map(|(start, end)| KeyRange { start, end });
        prop::collection::vec(range, 0..60)
    }

    proptest! {
        #[test]
        fn a_lookup_returns_the_ranges_that_contain_the_key(added in ranges(), removed in ranges()) {
            let mut tree = IntervalTree::default();
            for range in &added {
                *tree.entry(range) = Some(range.clone());
            }
            removed.iter().for_each(|range| tree.remove(range));
            let mut left: Vec<_> = added.into_iter().filter(|range| !removed.contains(range)).collect();
            left.sort_by(order);
            left.dedup();
            for key in [&[][..], &[0], &[1, 2], &[2], &[3, 3, 3]] {
                let mut found = Vec::new();
                tree.take_key(key, &mut |range: Option<KeyRange>| found.extend(range));
                found.sort_by(order);
                let (expected, others) = left.into_iter().partition(|range| range.contains(key));
                prop_assert_eq!(found, expected);
                left = others;
            }
            let mut rest = Vec::new();
            tree.take_all(&mut |range| rest.extend(range));
            prop_assert_eq!(rest, left);
        }
    }
}
