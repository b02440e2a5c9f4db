//! A double-ended queue with O(1) clone and O(1) indexing.

use std::collections::VecDeque;
use std::sync::Arc;

/// The number of items in a leaf, and of leaves in a branch.
const FANOUT: usize = 64;

/// A queue whose clones share their items. A change after a clone copies only one leaf, its branch and the root.
///
/// Items are addressed as if none had ever been removed from the first branch: `skipped` counts those that were.
#[derive(Clone, Debug)]
pub(crate) struct Deque<T> {
    branches: Shared<Shared<Shared<T>>>,
    skipped: usize,
    len: usize,
}

type Shared<T> = Arc<VecDeque<T>>;

impl<T> Default for Deque<T> {
    fn default() -> Self {
        Self { branches: Arc::default(), skipped: 0, len: 0 }
    }
}

impl<T: Clone> Deque<T> {
    pub(crate) const fn len(&self) -> usize {
        self.len
    }

    /// Returns the positions of an item's branch, of its leaf within the branch, and of the item within the leaf.
    fn path(&self, index: usize) -> Option<[usize; 3]> {
        let address = self.skipped + Some(index).filter(|index| *index < self.len)?;
        let branch = address / FANOUT / FANOUT;
        let leaf = address / FANOUT;
        Some([
            branch,
            if branch == 0 { leaf - self.skipped / FANOUT } else { leaf % FANOUT },
            if leaf == self.skipped / FANOUT { index } else { address % FANOUT },
        ])
    }

    pub(crate) fn get(&self, index: usize) -> Option<&T> {
        let [branch, leaf, item] = self.path(index)?;
        Some(&self.branches[branch][leaf][item])
    }

    /// Returns the number of leading items that satisfy `predicate`, which no later item may satisfy. O(log n).
    pub(crate) fn partition_point(&self, predicate: impl Fn(&T) -> bool) -> usize {
        let mut low = 0;
        let mut high = self.len;
        while low < high {
            let middle = low.midpoint(high);
            match self.get(middle).is_some_and(&predicate) {
                true => low = middle + 1,
                false => high = middle,
            }
        }
        low
    }

    pub(crate) fn get_mut(&mut self, index: usize) -> Option<&mut T> {
        let [branch, leaf, item] = self.path(index)?;
        let branch = Arc::make_mut(&mut Arc::make_mut(&mut self.branches)[branch]);
        Some(&mut Arc::make_mut(&mut branch[leaf])[item])
    }

    /// Like [`Self::get_mut`], but returns `None` instead of copying what a clone shares.
    pub(crate) fn get_unshared(&mut self, index: usize) -> Option<&mut T> {
        let [branch, leaf, item] = self.path(index)?;
        let branch = Arc::get_mut(&mut Arc::get_mut(&mut self.branches)?[branch])?;
        Some(&mut Arc::get_mut(&mut branch[leaf])?[item])
    }

    pub(crate) fn push_back(&mut self, item: T) {
        fn last<U: Clone>(level: &mut Shared<Shared<U>>, is_full: bool) -> &mut Shared<U> {
            let level = Arc::make_mut(level);
            if is_full {
                level.push_back(Arc::new(VecDeque::with_capacity(FANOUT)));
            }
            level.back_mut().expect("a level that is not full must have a node")
        }
        let address = self.skipped + self.len;
        let branch = last(&mut self.branches, address.is_multiple_of(FANOUT * FANOUT));
        let leaf = Arc::make_mut(last(branch, address.is_multiple_of(FANOUT)));
        // A leaf that was copied has no spare capacity, and doubling would exceed the leaf's final size.
        leaf.reserve_exact(FANOUT - address % FANOUT);
        leaf.push_back(item);
        self.len += 1;
    }

    pub(crate) fn pop_front(&mut self) -> Option<T> {
        let branches = Arc::make_mut(&mut self.branches);
        let leaves = Arc::make_mut(branches.front_mut()?);
        let item = Arc::make_mut(&mut leaves[0]).pop_front();
        self.skipped += 1;
        self.len -= 1;
        if self.skipped.is_multiple_of(FANOUT) {
            leaves.pop_front();
        }
        if self.skipped == FANOUT * FANOUT || self.len == 0 {
            branches.pop_front();
            self.skipped = 0;
        }
        item
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;

    use super::*;

    proptest! {
        #[test]
        fn the_deque_matches_a_vec_deque_and_its_clones_are_independent(
            steps in prop::collection::vec((0..6000_usize, 0..6000_usize), 1..6),
        ) {
            let mut deque = Deque::default();
            let mut model = VecDeque::new();
            let mut clones = Vec::new();
            for (pushes, pops) in steps {
                for item in 0..pushes {
                    deque.push_back(item);
                    model.push_back(item);
                }
                clones.push((deque.clone(), model.clone()));
                for _ in 0..pops {
                    prop_assert_eq!(deque.pop_front(), model.pop_front());
                }
                prop_assert_eq!(deque.get_mut(pops).map(|item| *item += 1), model.get_mut(pops).map(|item| *item += 1));
                clones.push((deque.clone(), model.clone()));
            }
            for (deque, model) in clones {
                prop_assert!((0..=deque.len()).map(|index| deque.get(index)).eq(model.iter().map(Some).chain([None])));
            }
        }
    }
}
