//! An ordered map of keys to values whose clone is O(1): a B+ tree of shared nodes.
//!
//! A clone shares every node. A change copies the shared nodes on its path and works in place on the others, so
//! without a live clone it costs as much as in a map of the standard library. All pairs are in leaves, all leaves are
//! at the same depth, and a node holds up to [`MAX_SLOTS`] slots. The measurements that led to this choice are in
//! `docs/decisions/ordered-map.md`.
//!
//! Each slot of an inner node stores an upper bound on the revisions in its subtree, so a search for changes since a
//! revision ([`OrderedMap::range_since`]) skips older subtrees. It also stores the subtree's key count and size, so a
//! range can be counted without scanning it ([`OrderedMap::usage`]).
//!
//! Invariants:
//! - The keys of a node are ascending. The key of an inner slot is at most the smallest key in its subtree, and greater
//!   than every key in the previous slot's subtree. The first slot repeats the bound of the node's own slot (empty on
//!   the left edge of the tree) and is never compared with.
//! - Every node but the root has at least [`MIN_SLOTS`] slots; an inner root has at least two.
//! - A slot's `newest` is an upper bound on the revisions in its subtree. It is not lowered when a value is removed.
//! - A slot's `usage` is the total of the pairs in its subtree.
//!
//! Caveats: a long-lived clone keeps old nodes and values in memory while the map changes. Dropping the last clone of a
//! large map takes as long as walking through it.

mod repack;

use std::cmp::Ordering;
use std::hint::black_box;
use std::iter::Sum;
use std::ops::{Add, Bound, Sub};
use std::slice;
use std::sync::Arc;

use lograft_types::Revision;

use crate::map::key::{Key, SearchKey};

/// The maximum number of slots of a node. Larger nodes make the tree shallower and smaller, but searches and the first
/// change after a clone more expensive.
const MAX_SLOTS: usize = 24;

/// The minimum number of slots of a node other than the root. Well below half of [`MAX_SLOTS`], so that a node that was
/// just split is not soon joined again.
const MIN_SLOTS: usize = MAX_SLOTS / 4;

/// A map value with a modification revision and a size.
pub(crate) trait MapValue {
    /// The revision of the last change.
    fn revised_at(&self) -> Revision;

    /// The size of the value in bytes, excluding its key.
    fn size_bytes(&self) -> usize {
        0
    }
}

impl<T: MapValue + ?Sized> MapValue for Arc<T> {
    fn revised_at(&self) -> Revision {
        (**self).revised_at()
    }

    fn size_bytes(&self) -> usize {
        (**self).size_bytes()
    }
}

impl MapValue for Revision {
    fn revised_at(&self) -> Revision {
        *self
    }
}

/// A count of keys and their total size.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct Usage {
    /// The number of keys.
    pub keys: u64,
    /// The total bytes of the keys and their values.
    pub bytes: u64,
}

impl Usage {
    /// Returns the usage of one key with a value of `value_bytes` bytes.
    pub(crate) const fn for_pair(key: &[u8], value_bytes: usize) -> Self {
        Self { keys: 1, bytes: (key.len() + value_bytes) as u64 }
    }
}

impl Add for Usage {
    type Output = Self;

    fn add(self, other: Self) -> Self {
        Self { keys: self.keys + other.keys, bytes: self.bytes + other.bytes }
    }
}

impl Sub for Usage {
    type Output = Self;

    fn sub(self, other: Self) -> Self {
        Self { keys: self.keys - other.keys, bytes: self.bytes - other.bytes }
    }
}

impl Sum for Usage {
    fn sum<I: Iterator<Item = Self>>(parts: I) -> Self {
        parts.fold(Self::default(), Self::add)
    }
}

/// An ordered map from bytes to values, with an O(1) clone. `V` is cloned when a shared leaf is copied, so it should
/// be cheap to clone.
#[derive(Clone, Debug)]
pub(crate) struct OrderedMap<V> {
    root: Arc<Node<V>>,
    len: usize,
}

/// The keys are not strictly ascending.
#[derive(Clone, Copy, Debug, PartialEq, Eq, thiserror::Error)]
#[error("keys are not in strictly ascending order")]
pub(crate) struct OrderError;

#[derive(Clone, Debug)]
enum Node<V> {
    Leaf(Vec<(Key, V)>),
    Inner(Vec<Child<V>>),
}

/// A slot of an inner node: a lower bound of the keys in the child, and the child.
type Child<V> = (Key, Branch<V>);

/// A child of an inner node.
#[derive(Clone, Debug)]
struct Branch<V> {
    node: Arc<Node<V>>,
    /// An upper bound on the revisions in the subtree.
    newest: Revision,
    usage: Usage,
}

impl<V> Default for OrderedMap<V> {
    fn default() -> Self {
        Self { root: Arc::new(Node::Leaf(Vec::new())), len: 0 }
    }
}

impl<V> OrderedMap<V> {
    /// How many keys there are.
    pub(crate) const fn len(&self) -> usize {
        self.len
    }

    /// Whether there are no keys.
    pub(crate) const fn is_empty(&self) -> bool {
        self.len == 0
    }

    /// The value of a key.
    pub(crate) fn get(&self, key: &[u8]) -> Option<&V> {
        self.root.get(&SearchKey::new(key))
    }

    /// The pairs from a key on, in bytewise order of the keys. Finds the first pair in O(log n).
    pub(crate) fn range_from<'a>(&'a self, start: Bound<&[u8]>) -> Range<'a, V> {
        self.range_since(start, Revision::new(0))
    }

    /// Like [`Self::range_from`], but skips most pairs last changed before `since`. The caller must filter out the
    /// rest.
    pub(crate) fn range_since<'a>(&'a self, start: Bound<&[u8]>, since: Revision) -> Range<'a, V> {
        let start = start.map(SearchKey::new);
        let mut inner = Vec::new();
        let mut node = &*self.root;
        loop {
            match node {
                Node::Inner(children) => {
                    let at = match &start {
                        Bound::Unbounded => 0,
                        Bound::Included(key) | Bound::Excluded(key) => child_index(children, key),
                    };
                    inner.push(children[at + 1..].iter());
                    node = &children[at].1.node;
                }
                Node::Leaf(pairs) => {
                    let at = match &start {
                        Bound::Unbounded => 0,
                        Bound::Included(key) => find(pairs, key).unwrap_or_else(|at| at),
                        Bound::Excluded(key) => find(pairs, key).map_or_else(|at| at, |at| at + 1),
                    };
                    return Range { inner, leaf: pairs[at..].iter(), is_reversed: false, since };
                }
            }
        }
    }

    /// The pairs before a key, or all pairs, in reverse order. Finds the first one in O(log n).
    pub(crate) fn reversed_before<'a>(&'a self, end: Option<&[u8]>) -> Range<'a, V> {
        let end = end.map(SearchKey::new);
        let mut inner = Vec::new();
        let mut node = &*self.root;
        loop {
            match node {
                Node::Inner(children) => {
                    let at = end.map_or(children.len() - 1, |key| child_index(children, &key));
                    inner.push(children[..at].iter());
                    node = &children[at].1.node;
                }
                Node::Leaf(pairs) => {
                    let at = end.map_or(pairs.len(), |key| find(pairs, &key).unwrap_or_else(|at| at));
                    let since = Revision::new(0);
                    return Range { inner, leaf: pairs[..at].iter(), is_reversed: true, since };
                }
            }
        }
    }
}

impl<V: MapValue> OrderedMap<V> {
    /// Loads the nodes that lookups of these keys will read into the CPU cache.
    ///
    /// In a large map, one lookup incurs about ten sequential cache misses. Here all lookups descend together, level by
    /// level. The reads within a level are independent, so the CPU overlaps their misses.
    pub(crate) fn prefetch<'k>(&self, keys: impl Iterator<Item = &'k [u8]>) {
        let mut searches: Vec<_> = keys.map(|key| (SearchKey::new(key), &*self.root)).collect();
        while let Some((_, Node::Inner(_))) = searches.first() {
            for (key, node) in &mut searches {
                let Node::Inner(children) = node else {
                    unreachable!("all leaves must be at the same depth")
                };
                *node = &children[child_index(children, key)].1.node;
            }
            black_box(searches.iter().map(|(_, node)| node.slots()).sum::<usize>());
            black_box(searches.iter().map(|(_, node)| node.key_bytes()).sum::<usize>());
        }
        let values: Vec<_> = searches.into_iter().filter_map(|(key, leaf)| leaf.get(&key)).collect();
        black_box(values.into_iter().map(|value| value.size_bytes()).sum::<usize>());
    }

    /// Returns the usage of the keys from `start` up to but excluding `end` (`None`: unbounded). O(log n).
    pub(crate) fn usage(&self, start: &[u8], end: Option<&[u8]>) -> Usage {
        if end.is_some_and(|end| end <= start) {
            return Usage::default();
        }
        self.usage_before(end) - self.usage_before(Some(start))
    }

    fn usage_before(&self, end: Option<&[u8]>) -> Usage {
        let end = end.map(SearchKey::new);
        let mut node = &*self.root;
        let mut usage = Usage::default();
        loop {
            match node {
                Node::Inner(children) => {
                    let at = end.map_or(children.len() - 1, |key| child_index(children, &key));
                    usage = usage + node.usage_of_first(at);
                    node = &children[at].1.node;
                }
                Node::Leaf(pairs) => {
                    let at = end.map_or(pairs.len(), |key| find(pairs, &key).unwrap_or_else(|at| at));
                    return usage + node.usage_of_first(at);
                }
            }
        }
    }

    /// Builds a map from strictly ascending pairs in O(n), filling every node.
    ///
    /// # Errors
    /// Fails if the keys are not strictly ascending.
    pub(crate) fn from_sorted(pairs: impl IntoIterator<Item = (Key, V)>) -> Result<Self, OrderError> {
        let mut leaves = Level::default();
        let mut len = 0;
        for pair in pairs {
            let before = leaves.open.last().or_else(|| leaves.full.last()?.last());
            if before.is_some_and(|(key, _)| *key >= pair.0) {
                return Err(OrderError);
            }
            leaves.push(pair);
            len += 1;
        }
        // The empty key is a lower bound of every key.
        let mut nodes = leaves.nodes(Node::Leaf);
        while nodes.len() > 1 {
            let mut level = Level::default();
            nodes.into_iter().for_each(|child| level.push(child));
            nodes = level.nodes(Node::Inner);
        }
        let root = nodes.pop().map_or_else(|| Arc::new(Node::Leaf(Vec::new())), |(_, root)| root.node);
        Ok(Self { root, len })
    }
}

/// The slots of all nodes of one level while a map is built from the leaves up.
struct Level<T> {
    full: Vec<Vec<(Key, T)>>,
    open: Vec<(Key, T)>,
}

impl<T> Default for Level<T> {
    fn default() -> Self {
        Self { full: Vec::new(), open: Vec::new() }
    }
}

impl<T> Level<T> {
    fn push(&mut self, slot: (Key, T)) {
        if self.open.len() == MAX_SLOTS {
            self.full.push(std::mem::take(&mut self.open));
        }
        if self.open.is_empty() {
            self.open.reserve_exact(MAX_SLOTS);
        }
        self.open.push(slot);
    }

    /// The nodes, each with a lower bound of its keys.
    fn nodes<V: MapValue>(mut self, node: fn(Vec<(Key, T)>) -> Node<V>) -> Vec<Child<V>> {
        if let Some(before) = self.full.last_mut()
            && self.open.len() < MIN_SLOTS
        {
            let mut moved = before.split_off(MAX_SLOTS - MIN_SLOTS);
            moved.append(&mut self.open);
            self.open = moved;
        }
        if !self.open.is_empty() {
            self.full.push(self.open);
        }
        let nodes = self.full.into_iter().enumerate().map(|(at, slots)| {
            let bound = if at == 0 { Key::from(&[][..]) } else { slots[0].0.clone() };
            (bound, Branch::new(node(slots)))
        });
        nodes.collect()
    }
}

impl<V: Clone + MapValue> OrderedMap<V> {
    /// Stores a value and returns the key's previous value. Copies the key's bytes only if the key is new.
    pub(crate) fn insert(&mut self, key: &[u8], value: V) -> Option<V> {
        self.update(key, |_| value)
    }

    /// Stores a value computed from the previous one, with a single lookup. Returns the previous value.
    pub(crate) fn update(&mut self, key: &[u8], make: impl FnOnce(Option<&V>) -> V) -> Option<V> {
        let Insertion { old, sibling, .. } = insert(&mut self.root, &SearchKey::new(key), make);
        if let Some(sibling) = sibling {
            let left = std::mem::replace(&mut self.root, Arc::new(Node::Inner(Vec::new())));
            // The empty key is a lower bound of every key.
            self.root = Arc::new(Node::Inner(vec![(Key::from(&[][..]), Branch::from_shared(left)), sibling]));
        }
        if old.is_none() {
            self.len += 1;
        }
        old
    }

    /// Removes a key and returns its value. Copies nothing if there is no such key.
    pub(crate) fn remove(&mut self, key: &[u8]) -> Option<V> {
        let key = SearchKey::new(key);
        self.root.get(&key)?;
        let removed = remove(&mut self.root, &key);
        self.len -= 1;
        if let Node::Inner(children) = &*self.root
            && let [(_, only)] = &children[..]
        {
            self.root = Arc::clone(&only.node);
        }
        Some(removed)
    }
}

impl<V> Node<V> {
    fn get(&self, key: &SearchKey<'_>) -> Option<&V> {
        let mut node = self;
        loop {
            match node {
                Self::Inner(children) => node = &children[child_index(children, key)].1.node,
                Self::Leaf(pairs) => return find(pairs, key).ok().map(|at| &pairs[at].1),
            }
        }
    }

    /// Returns the total length of the keys in the node's slots.
    fn key_bytes(&self) -> usize {
        match self {
            Self::Leaf(pairs) => pairs.iter().map(|(key, _)| key.len()).sum(),
            Self::Inner(children) => children.iter().map(|(key, _)| key.len()).sum(),
        }
    }

    fn slots(&self) -> usize {
        match self {
            Self::Leaf(pairs) => pairs.len(),
            Self::Inner(children) => children.len(),
        }
    }
}

impl<V: MapValue> Node<V> {
    /// Returns an upper bound on the revisions in the subtree.
    fn newest(&self) -> Revision {
        let newest = match self {
            Self::Leaf(pairs) => pairs.iter().map(|(_, value)| value.revised_at()).max(),
            Self::Inner(children) => children.iter().map(|(_, branch)| branch.newest).max(),
        };
        newest.unwrap_or(Revision::new(0))
    }

    /// Returns the total usage of the node's first `slots` slots.
    fn usage_of_first(&self, slots: usize) -> Usage {
        match self {
            Self::Leaf(pairs) => {
                pairs[..slots].iter().map(|(key, value)| Usage::for_pair(key, value.size_bytes())).sum()
            }
            Self::Inner(children) => children[..slots].iter().map(|(_, branch)| branch.usage).sum(),
        }
    }
}

impl<V: MapValue> Branch<V> {
    fn new(node: Node<V>) -> Self {
        Self::from_shared(Arc::new(node))
    }

    fn from_shared(node: Arc<Node<V>>) -> Self {
        Self { newest: node.newest(), usage: node.usage_of_first(node.slots()), node }
    }

    /// Recomputes `newest` and `usage` after the node's slots have changed.
    fn measure(&mut self) {
        self.newest = self.node.newest();
        self.usage = self.node.usage_of_first(self.node.slots());
    }
}

/// The position of a key in a leaf, or where to insert it.
///
/// Here and in [`child_index`] the search is linear: in a large map, each comparison of a long key reads cold memory. A
/// binary search must finish one comparison before starting the next, but a linear scan lets the CPU read ahead.
fn find<V>(pairs: &[(Key, V)], key: &SearchKey<'_>) -> Result<usize, usize> {
    for (at, (other, _)) in pairs.iter().enumerate() {
        match other.compare(key) {
            Ordering::Less => {}
            Ordering::Equal => return Ok(at),
            Ordering::Greater => return Err(at),
        }
    }
    Err(pairs.len())
}

/// The position of the child whose range of keys includes `key`.
fn child_index<V>(children: &[Child<V>], key: &SearchKey<'_>) -> usize {
    children[1..].iter().take_while(|(bound, _)| bound.compare(key).is_le()).count()
}

/// The result of an insertion into a subtree, which the parent uses to update its slot.
struct Insertion<V> {
    /// The key's previous value.
    old: Option<V>,
    /// The revision of the new value.
    revised_at: Revision,
    usage: Usage,
    /// The node's new right sibling, if it had to be split.
    sibling: Option<Child<V>>,
}

/// Inserts into a subtree.
fn insert<V: Clone + MapValue>(
    node: &mut Arc<Node<V>>,
    key: &SearchKey<'_>,
    make: impl FnOnce(Option<&V>) -> V,
) -> Insertion<V> {
    match Arc::make_mut(node) {
        Node::Leaf(pairs) => {
            let found = find(pairs, key);
            let value = make(found.ok().map(|at| &pairs[at].1));
            let revised_at = value.revised_at();
            let usage = Usage::for_pair(key.bytes, value.size_bytes());
            let (old, sibling) = match found {
                Ok(at) => (Some(std::mem::replace(&mut pairs[at].1, value)), None),
                Err(at) => (None, add_slot(pairs, at, (Key::from(key.bytes), value), Node::Leaf)),
            };
            Insertion { old, revised_at, usage, sibling }
        }
        Node::Inner(children) => {
            let at = child_index(children, key);
            let branch = &mut children[at].1;
            let mut insertion = insert(&mut branch.node, key, make);
            branch.newest = branch.newest.max(insertion.revised_at);
            branch.usage = branch.usage + insertion.usage;
            if let Some(old) = &insertion.old {
                branch.usage = branch.usage - Usage::for_pair(key.bytes, old.size_bytes());
            }
            if let Some(sibling) = insertion.sibling.take() {
                branch.measure();
                insertion.sibling = add_slot(children, at + 1, sibling, Node::Inner);
            }
            insertion
        }
    }
}

/// Inserts a slot into a node. Returns the node's new right sibling if the node was split.
fn add_slot<V: MapValue, T>(
    slots: &mut Vec<(Key, T)>,
    at: usize,
    slot: (Key, T),
    node: fn(Vec<(Key, T)>) -> Node<V>,
) -> Option<Child<V>> {
    // No spare capacity: the allocator rounds sizes up, so most of these calls do not move the node.
    slots.reserve_exact(1);
    slots.insert(at, slot);
    split(slots, node)
}

/// Removes a key from a subtree, which must contain it.
fn remove<V: Clone + MapValue>(node: &mut Arc<Node<V>>, key: &SearchKey<'_>) -> V {
    match Arc::make_mut(node) {
        Node::Leaf(pairs) => {
            let at = find(pairs, key).expect("the subtree must contain the key to remove");
            pairs.remove(at).1
        }
        Node::Inner(children) => {
            let at = child_index(children, key);
            let branch = &mut children[at].1;
            let removed = remove(&mut branch.node, key);
            branch.usage = branch.usage - Usage::for_pair(key.bytes, removed.size_bytes());
            if branch.node.slots() < MIN_SLOTS && children.len() > 1 {
                join(children, at.saturating_sub(1));
            }
            removed
        }
    }
}

/// Splits off the upper half if there are too many slots.
fn split<V: MapValue, T>(slots: &mut Vec<(Key, T)>, node: fn(Vec<(Key, T)>) -> Node<V>) -> Option<Child<V>> {
    if slots.len() <= MAX_SLOTS {
        return None;
    }
    let upper = slots.split_off(slots.len() / 2);
    // Keys that arrive in order never touch the lower half again, so it should not keep spare capacity.
    slots.shrink_to_fit();
    let bound = upper[0].0.clone();
    Some((bound, Branch::new(node(upper))))
}

/// Joins the child at `left` with the next one; splits them evenly if they do not fit into one node.
fn join<V: Clone + MapValue>(children: &mut Vec<Child<V>>, left: usize) {
    let (_, right) = children.remove(left + 1);
    let branch = &mut children[left].1;
    let sibling = match (Arc::make_mut(&mut branch.node), Arc::unwrap_or_clone(right.node)) {
        (Node::Leaf(pairs), Node::Leaf(more)) => {
            pairs.reserve_exact(more.len());
            pairs.extend(more);
            split(pairs, Node::Leaf)
        }
        (Node::Inner(slots), Node::Inner(more)) => {
            // The right node's first slot repeats the bound just removed from the parent, so it is a valid separator.
            slots.extend(more);
            split(slots, Node::Inner)
        }
        (Node::Leaf(_), Node::Inner(_)) | (Node::Inner(_), Node::Leaf(_)) => {
            unreachable!("all leaves must be at the same depth")
        }
    };
    branch.measure();
    if let Some(sibling) = sibling {
        children.insert(left + 1, sibling);
    }
}

/// Pairs in order; see [`OrderedMap::range_from`], [`OrderedMap::range_since`] and [`OrderedMap::reversed_before`].
#[derive(Debug)]
pub(crate) struct Range<'a, V> {
    /// The remaining children of each inner node on the path, starting at the root.
    inner: Vec<slice::Iter<'a, Child<V>>>,
    leaf: slice::Iter<'a, (Key, V)>,
    is_reversed: bool,
    /// Subtrees whose values are all older than this revision are skipped.
    since: Revision,
}

impl<V> Range<'_, V> {
    /// Skips most pairs last changed before `since`. The caller must filter out the rest.
    #[must_use]
    pub(crate) fn since(self, since: Revision) -> Self {
        Self { since, ..self }
    }
}

impl<'a, V> Iterator for Range<'a, V> {
    type Item = (&'a [u8], &'a V);

    fn next(&mut self) -> Option<Self::Item> {
        loop {
            let pair = if self.is_reversed { self.leaf.next_back() } else { self.leaf.next() };
            if let Some((key, value)) = pair {
                return Some((key, value));
            }
            let children = self.inner.last_mut()?;
            let branch = if self.is_reversed { children.next_back() } else { children.next() };
            match branch.map(|(_, branch)| branch) {
                None => drop(self.inner.pop()),
                Some(branch) if branch.newest < self.since => {}
                Some(branch) => match &*branch.node {
                    Node::Inner(children) => self.inner.push(children.iter()),
                    Node::Leaf(pairs) => self.leaf = pairs.iter(),
                },
            }
        }
    }
}

#[cfg(test)]
mod tests;
