//! The latest changes of a store, for those who watch it.
//!
//! The changes of all keys share its memory, and nobody may empty the history of the others. So what takes much memory, a
//! large value or many keys at once, has half of it, and loses its contents first: what remains is between which keys
//! something has changed. Who watches those is told the difference, and all others pass over it.

use std::collections::VecDeque;
use std::slice;
use std::sync::Arc;

use bytes::Bytes;
use lograft_types::Revision;

use crate::effect::VersionedValue;
use crate::selection::KeyRange;

/// The most bytes of changes at one revision that are delivered together. A single change may have more.
///
/// 3 MiB, as for a page of a List: gRPC clients accept 4 MiB by default.
const MAX_TOGETHER_BYTES: usize = 3 << 20;

/// A revision is large if its changes take more than the window's bytes divided by this.
///
/// So the window has at least 4096 revisions that are not large, whatever else changes.
const LARGE_DIVISOR: usize = 8192;

/// What a change takes in memory beside its key and its values: itself, and what surrounds those and their encoded form.
const CHANGE_BYTES: usize = 400;

/// What is left of a large revision names at most so many parts of the keys, and fewer if they are long: one for each
/// operation of a transaction.
const MAX_SPANS: usize = 128;

/// A change of one key.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct Change {
    /// When it was made.
    pub revision: Revision,
    /// The key.
    pub key: Bytes,
    /// What the key holds since then; `None`: it was deleted.
    pub stored: Option<Arc<VersionedValue>>,
    /// What it held before, if that is known.
    pub prev: Option<Arc<VersionedValue>>,
}

impl Change {
    /// The bytes of its key and values.
    pub fn size_bytes(&self) -> usize {
        let value =
            |stored: &Option<Arc<VersionedValue>>| stored.as_ref().map_or(0, |stored| stored.value.len());
        self.key.len() + value(&self.stored) + value(&self.prev)
    }

    /// At least the bytes of its encoded form, with what the key held before.
    pub fn encoded_bytes(&self) -> usize {
        const NUMBERS: usize = 64;
        NUMBERS + self.key.len() + self.size_bytes()
    }

    /// About what it keeps in memory, with its encoded form. What a key held before may be shared with an earlier change.
    fn memory_bytes(&self) -> usize {
        let value = self.stored.as_ref().map_or(0, |stored| stored.value.len());
        CHANGE_BYTES + self.key.len() + value + self.size_bytes()
    }
}

/// The latest changes, up to a number of bytes in memory.
///
/// # Invariants
/// - Every revision after `start` and up to `present` that has changed something is here, in order.
/// - `size_bytes` is the sum over all of them, and `large_bytes` over those in `large`.
#[derive(Clone, Debug)]
pub struct Window {
    revisions: VecDeque<Changes>,
    /// The large revisions whose changes are here, the oldest first.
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

/// What is known of the changes of one revision, in the order of the keys.
#[derive(Clone, Debug)]
enum RevisionChanges {
    /// As most revisions have.
    One(Arc<Change>),
    Several {
        changes: Vec<Arc<Change>>,
        /// The bytes of the encoded changes before each one, and of all. Many watches ask for the sum of a part.
        bytes_before: Vec<usize>,
    },
    /// Nothing has changed but keys between two of these, both included.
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

    /// The store was replaced by one at the revision `present`. What has changed in between is not known.
    pub fn restart(&mut self, present: Revision) {
        *self = Self::new(self.max_bytes, present);
    }

    /// Adds the next changes: all those of each revision.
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
            let oldest = self.large.pop_front().expect("it holds bytes");
            let index = self.revisions.partition_point(|changes| changes.revision < oldest);
            let changes = &mut self.revisions[index];
            self.large_bytes -= changes.size_bytes;
            self.size_bytes -= changes.size_bytes;
            changes.collapse_to_spans(self.max_bytes / LARGE_DIVISOR);
            self.size_bytes += changes.size_bytes;
        }
        while self.size_bytes > self.max_bytes {
            let gone = self.revisions.pop_front().expect("it holds bytes");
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

    /// What has changed after this revision is here, or at least where.
    pub const fn start(&self) -> Revision {
        self.start
    }

    /// What has changed after a revision, in order.
    pub(crate) fn after(&self, known: Revision) -> impl Iterator<Item = &Changes> {
        let first = self.revisions.partition_point(|changes| changes.revision <= known);
        self.revisions.range(first..)
    }

    /// The changes of one revision in a range; `None` if they are gone, or too many to be delivered together.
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
        // Stable: whatever comes from the log, the last change of a key must stay the last.
        changes.sort_by(|one, other| one.key.cmp(&other.key));
        let sums = changes.iter().scan(0, |sum, change| {
            *sum += change.encoded_bytes();
            Some(*sum)
        });
        Self::Several { bytes_before: [0].into_iter().chain(sums).collect(), changes }
    }

    /// The changes; none if only their spans are left.
    fn all(&self) -> &[Arc<Change>] {
        match self {
            Self::One(change) => slice::from_ref(change),
            Self::Several { changes, .. } => changes,
            Self::Spans(_) => &[],
        }
    }
}

impl Changes {
    /// Keeps only where something has changed, in about `max_bytes`: what is left is not large any more.
    fn collapse_to_spans(&mut self, max_bytes: usize) {
        let changes = self.kept.all();
        let Some(longest) = changes.iter().map(|change| change.key.len()).max() else { return };
        let max_spans = (max_bytes / (size_of::<(Bytes, Bytes)>() + 2 * longest)).clamp(2, MAX_SPANS);
        // Neighbours are told apart where their keys have the least in common.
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
