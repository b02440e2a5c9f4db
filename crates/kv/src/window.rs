//! A bounded in-memory history of a store's recent changes, for watches.
//!
//! All keys share the window, and one heavy writer must not evict the history of other keys. Large revisions (a large
//! value, or many keys at once) are therefore limited to half of the memory, and are collapsed first, to the key spans
//! that they touched. Watchers that overlap those spans receive a diff; all others skip the revision.

use std::collections::VecDeque;
use std::slice;
use std::sync::Arc;

use bytes::Bytes;
use lograft_types::Revision;

use crate::effect::VersionedValue;
use crate::selection::KeyRange;

/// The maximum bytes of one revision's changes that are delivered in one batch. A single change may be larger.
///
/// 3 MiB, as for a page of a List: gRPC clients accept 4 MiB by default.
const MAX_TOGETHER_BYTES: usize = 3 << 20;

/// A revision is large if its changes take more than the window's bytes divided by this.
///
/// So the window has at least 4096 revisions that are not large, whatever else changes.
const LARGE_DIVISOR: usize = 8192;

/// The memory overhead of a change beyond its key and values: the struct, allocations and encoding.
const CHANGE_BYTES: usize = 400;

/// The maximum number of key spans in a collapsed revision: one per operation of a transaction. Fewer are kept if the
/// keys are long.
const MAX_SPANS: usize = 128;

/// A change of one key.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Change {
    /// The revision of the change.
    pub revision: Revision,
    /// The key.
    pub key: Bytes,
    /// The key's new value; `None`: the key was deleted.
    pub stored: Option<Arc<VersionedValue>>,
    /// The key's previous value, if known.
    pub prev: Option<Arc<VersionedValue>>,
}

impl Change {
    /// Returns the total size of the key, the new value and the previous value, in bytes.
    pub fn size_bytes(&self) -> usize {
        let value =
            |stored: &Option<Arc<VersionedValue>>| stored.as_ref().map_or(0, |stored| stored.value.len());
        self.key.len() + value(&self.stored) + value(&self.prev)
    }

    /// Returns an upper bound on the encoded size of the change, including the previous value.
    pub fn encoded_bytes(&self) -> usize {
        const NUMBERS: usize = 64;
        NUMBERS + self.key.len() + self.size_bytes()
    }

    /// Estimates the change's memory use, including its encoding. The previous value may be shared with an earlier
    /// change.
    fn memory_bytes(&self) -> usize {
        let value = self.stored.as_ref().map_or(0, |stored| stored.value.len());
        CHANGE_BYTES + self.key.len() + value + self.size_bytes()
    }
}

/// The latest changes, up to a number of bytes in memory.
///
/// # Invariants
/// - `revisions` holds, in order, every revision after `start` and up to `present` that changed a key.
/// - `size_bytes` is the sum over `revisions`, and `large_bytes` the sum over those listed in `large`.
#[derive(Clone, Debug)]
pub struct Window {
    revisions: VecDeque<Changes>,
    /// The large revisions that are not collapsed yet, oldest first.
    large: VecDeque<Revision>,
    size_bytes: usize,
    large_bytes: usize,
    max_bytes: usize,
    start: Revision,
    present: Revision,
}

/// The changes of one revision.
#[derive(Clone, Debug)]
pub(crate) struct Changes {
    pub(crate) revision: Revision,
    size_bytes: usize,
    kept: RevisionChanges,
}

/// The retained changes of one revision, in key order.
#[derive(Clone, Debug)]
enum RevisionChanges {
    /// A single change: the common case.
    One(Arc<Change>),
    Several {
        changes: Vec<Arc<Change>>,
        /// Prefix sums of the changes' encoded sizes, so that each watch can get the size of its subrange in O(1).
        bytes_before: Vec<usize>,
    },
    /// A collapsed revision: all changed keys lie within these inclusive spans.
    Spans(Vec<(Bytes, Bytes)>),
}

impl Window {
    /// The window of a store that is at the revision `present`.
    pub fn new(max_bytes: usize, present: Revision) -> Self {
        Self {
            revisions: VecDeque::new(),
            large: VecDeque::new(),
            size_bytes: 0,
            large_bytes: 0,
            max_bytes,
            start: present,
            present,
        }
    }

    /// Clears the window after the store was replaced by one at revision `present`.
    pub fn restart(&mut self, present: Revision) {
        *self = Self::new(self.max_bytes, present);
    }

    /// Appends changes in revision order. Each revision must be complete.
    pub fn extend(&mut self, changes: Vec<Change>) {
        let mut changes = changes.into_iter().map(Arc::new).peekable();
        while let Some(first) = changes.next() {
            self.present = first.revision;
            let mut others = Vec::new();
            while let Some(next) = changes.next_if(|next| next.revision == self.present) {
                others.push(next);
            }
            self.push(RevisionChanges::new(first, others));
        }
    }

    fn push(&mut self, kept: RevisionChanges) {
        let size_bytes = kept.all().iter().map(|change| change.memory_bytes()).sum();
        self.size_bytes += size_bytes;
        self.revisions.push_back(Changes { revision: self.present, size_bytes, kept });
        if size_bytes > self.max_bytes / LARGE_DIVISOR {
            self.large.push_back(self.present);
            self.large_bytes += size_bytes;
        }
        while self.large_bytes > self.max_bytes / 2 {
            let oldest = self
                .large
                .pop_front()
                .expect("the watch history should not be empty while it exceeds its size limit");
            let index = self.revisions.partition_point(|changes| changes.revision < oldest);
            let changes = &mut self.revisions[index];
            self.large_bytes -= changes.size_bytes;
            self.size_bytes -= changes.size_bytes;
            changes.collapse_to_spans(self.max_bytes / LARGE_DIVISOR);
            self.size_bytes += changes.size_bytes;
        }
        while self.size_bytes > self.max_bytes {
            let gone = self
                .revisions
                .pop_front()
                .expect("the watch history should not be empty while it exceeds its size limit");
            self.start = gone.revision;
            self.size_bytes -= gone.size_bytes;
            if self.large.pop_front_if(|oldest| *oldest == gone.revision).is_some() {
                self.large_bytes -= gone.size_bytes;
            }
        }
    }

    /// The last revision of the store.
    pub const fn present(&self) -> Revision {
        self.present
    }

    /// The window covers all revisions after this one, though some may be collapsed to key spans.
    pub const fn start(&self) -> Revision {
        self.start
    }

    /// Returns the revisions after `known`, in order.
    pub(crate) fn after(&self, known: Revision) -> impl Iterator<Item = &Changes> {
        let first = self.revisions.partition_point(|changes| changes.revision <= known);
        self.revisions.range(first..)
    }

    /// Returns one revision's changes within a range; `None` if they were collapsed, or are too large for one batch.
    pub(crate) fn within<'a>(&self, changes: &'a Changes, range: &KeyRange) -> Option<&'a [Arc<Change>]> {
        let is_before_end = |key: &Bytes| range.end.as_ref().is_none_or(|end| key < end);
        match &changes.kept {
            RevisionChanges::One(change) => {
                let is_within = change.key >= range.start && is_before_end(&change.key);
                Some(if is_within { slice::from_ref(change) } else { &[] })
            }
            RevisionChanges::Several { changes, bytes_before } => {
                let first = changes.partition_point(|change| change.key < range.start);
                let end = first + changes[first..].partition_point(|change| is_before_end(&change.key));
                let max_bytes = MAX_TOGETHER_BYTES.min(self.max_bytes / 8);
                let is_too_much = end - first > 1 && bytes_before[end] - bytes_before[first] > max_bytes;
                (!is_too_much).then_some(&changes[first..end])
            }
            RevisionChanges::Spans(spans) => {
                let next = spans.get(spans.partition_point(|(_, last)| *last < range.start));
                next.is_none_or(|(first, _)| !is_before_end(first)).then_some(&[])
            }
        }
    }
}

impl RevisionChanges {
    fn new(first: Arc<Change>, mut changes: Vec<Arc<Change>>) -> Self {
        if changes.is_empty() {
            return Self::One(first);
        }
        changes.insert(0, first);
        // The sort must be stable: if an entry changes a key twice, the last change must stay last.
        changes.sort_by(|one, other| one.key.cmp(&other.key));
        let sums = changes.iter().scan(0, |sum, change| {
            *sum += change.encoded_bytes();
            Some(*sum)
        });
        Self::Several { bytes_before: [0].into_iter().chain(sums).collect(), changes }
    }

    /// Returns the changes; empty if the revision was collapsed to spans.
    fn all(&self) -> &[Arc<Change>] {
        match self {
            Self::One(change) => slice::from_ref(change),
            Self::Several { changes, .. } => changes,
            Self::Spans(_) => &[],
        }
    }
}

impl Changes {
    /// Replaces the changes with key spans of about `max_bytes` in total, so that the revision is no longer large.
    fn collapse_to_spans(&mut self, max_bytes: usize) {
        let changes = self.kept.all();
        let Some(longest) = changes.iter().map(|change| change.key.len()).max() else { return };
        let max_spans = (max_bytes / (size_of::<(Bytes, Bytes)>() + 2 * longest)).clamp(2, MAX_SPANS);
        // Cut between the adjacent keys with the shortest common prefix.
        let in_common = |index: usize| {
            let [one, next] = [index - 1, index].map(|index| &changes[index].key);
            one.iter().zip(next).take_while(|(one, next)| one == next).count()
        };
        let mut cuts: Vec<_> = (1..changes.len()).map(|index| (in_common(index), index)).collect();
        if cuts.len() >= max_spans {
            cuts.select_nth_unstable(max_spans - 1);
            cuts.truncate(max_spans - 1);
        }
        let mut cuts: Vec<_> = cuts.into_iter().map(|(_, index)| index).chain([0, changes.len()]).collect();
        cuts.sort_unstable();
        let span = |cut: &[usize]| (changes[cut[0]].key.clone(), changes[cut[1] - 1].key.clone());
        let spans: Vec<_> = cuts.windows(2).map(span).collect();
        let size_bytes =
            |(first, last): &(Bytes, Bytes)| size_of::<(Bytes, Bytes)>() + first.len() + last.len();
        self.size_bytes = size_of::<Self>() + spans.iter().map(size_bytes).sum::<usize>();
        self.kept = RevisionChanges::Spans(spans);
    }
}
