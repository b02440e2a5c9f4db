//! A writer for bbolt, which produces a whole file as a stream.
//!
//! The meta pages come first, but depend on the size of everything else. So the writer produces each record twice: to
//! assign it to a page, and again when that page is due.

use std::ops::Range;
use std::sync::Arc;

use super::{
    BRANCH_PAGE, ELEMENT_BYTES, FORMAT_VERSION, FREELIST_PAGE, HEADER_BYTES, LEAF_PAGE, MAGIC, META_PAGE,
    meta_checksum,
};

const PAGE_BYTES: usize = 4096;
const FREELIST_AT: u64 = 2;
/// A node ends once it has this size. With several pages to a node, little space is left unused.
const NODE_BYTES: usize = 7 * PAGE_BYTES;
const CHUNK_BYTES: usize = 256 << 10;

/// A key and its value.
type Record = (Vec<u8>, Vec<u8>);

/// Records in strictly ascending order of their keys.
#[derive(Clone)]
pub(crate) struct Bucket {
    len: usize,
    record: Arc<dyn Fn(usize) -> Record + Send + Sync>,
    release: Option<Arc<dyn Fn(usize) + Send + Sync>>,
}

impl Bucket {
    pub(crate) fn new(len: usize, record: impl Fn(usize) -> Record + Send + Sync + 'static) -> Self {
        Self { len, record: Arc::new(record), release: None }
    }

    /// Calls `release` with the number of each record once it has been written.
    pub(crate) fn releasing(self, release: impl Fn(usize) + Send + Sync + 'static) -> Self {
        Self { release: Some(Arc::new(release)), ..self }
    }

    pub(crate) fn listed(records: impl IntoIterator<Item = (impl AsRef<[u8]>, Vec<u8>)>) -> Self {
        let records: Vec<Record> =
            records.into_iter().map(|(key, value)| (key.as_ref().to_vec(), value)).collect();
        Self::new(records.len(), move |number| records[number].clone())
    }

    pub(crate) fn empty() -> Self {
        Self::listed(Vec::<Record>::new())
    }
}

#[derive(Clone, Copy, PartialEq, Eq)]
enum Kind {
    Leaf,
    /// A leaf whose values locate buckets.
    Root,
    /// The values are page ids, which are stored in the elements.
    Branch,
}

struct Node {
    kind: Kind,
    level: Bucket,
    records: Range<usize>,
    pages: Range<u64>,
}

/// Returns the size of a file with these buckets, which must be sorted by name, and its contents in chunks.
pub(crate) fn write(buckets: Vec<(&str, Bucket)>) -> (u64, impl Iterator<Item = Vec<u8>> + use<>) {
    let mut nodes = Vec::new();
    let roots = buckets.into_iter().map(|(name, bucket)| {
        (name, [lay_out(Kind::Leaf, &bucket, &mut nodes), 0].map(u64::to_le_bytes).concat())
    });
    let root = lay_out(Kind::Root, &Bucket::listed(roots), &mut nodes);
    let pages = next_page(&nodes);

    let mut chunk = [0, 1].map(|id| meta_page(id, root, pages)).concat();
    chunk.extend(padded(header(FREELIST_AT..FREELIST_AT + 1, FREELIST_PAGE, 0)));
    let mut nodes = nodes.into_iter();
    let chunks = std::iter::from_fn(move || {
        while chunk.len() < CHUNK_BYTES
            && let Some(node) = nodes.next()
        {
            chunk.extend(node.encode());
        }
        (!chunk.is_empty()).then(|| std::mem::take(&mut chunk))
    });
    (pages * PAGE_BYTES as u64, chunks)
}

fn next_page(nodes: &[Node]) -> u64 {
    nodes.last().map_or(FREELIST_AT + 1, |last| last.pages.end)
}

/// Appends the nodes of one level of a tree and of the levels above it. Returns the tree's root page.
fn lay_out(kind: Kind, level: &Bucket, nodes: &mut Vec<Node>) -> u64 {
    let mut children = Vec::new();
    let mut end = 0;
    loop {
        let start = end;
        let page = next_page(nodes);
        let mut bytes = HEADER_BYTES;
        // bbolt needs two children in every branch, so a last record never gets a node of its own.
        while end < level.len
            && (bytes < NODE_BYTES || kind == Kind::Branch && (end == start + 1 || end + 1 == level.len))
        {
            let (key, value) = (level.record)(end);
            bytes += ELEMENT_BYTES + key.len() + if kind == Kind::Branch { 0 } else { value.len() };
            if end == start {
                children.push((key, page.to_le_bytes().to_vec()));
            }
            end += 1;
        }
        let pages = page..page + bytes.div_ceil(PAGE_BYTES) as u64;
        nodes.push(Node { kind, level: level.clone(), records: start..end, pages });
        if end == level.len {
            return if start == 0 { page } else { lay_out(Kind::Branch, &Bucket::listed(children), nodes) };
        }
    }
}

impl Node {
    fn encode(self) -> Vec<u8> {
        let page_type = if self.kind == Kind::Branch { BRANCH_PAGE } else { LEAF_PAGE };
        let mut node = header(self.pages, page_type, self.records.len());
        let mut data = Vec::new();
        let short = |number: usize| (number as u32).to_le_bytes();
        for number in self.records.clone() {
            let (key, value) = (self.level.record)(number);
            if let Some(release) = &self.level.release {
                release(number);
            }
            // The offset of the key from its element.
            let offset = (self.records.end - number) * ELEMENT_BYTES + data.len();
            data.extend_from_slice(&key);
            if self.kind == Kind::Branch {
                node.extend_from_slice([offset, key.len()].map(short).as_flattened());
                node.extend(value);
            } else {
                node.extend_from_slice(
                    [(self.kind == Kind::Root).into(), offset, key.len(), value.len()]
                        .map(short)
                        .as_flattened(),
                );
                data.extend(value);
            }
        }
        node.extend(data);
        padded(node)
    }
}

fn header(pages: Range<u64>, page_type: u16, elements: usize) -> Vec<u8> {
    let overflow = (pages.end - pages.start - 1) as u32;
    [
        &pages.start.to_le_bytes()[..],
        &page_type.to_le_bytes(),
        &(elements as u16).to_le_bytes(),
        &overflow.to_le_bytes(),
    ]
    .concat()
}

/// The id of a meta page is also that of its transaction.
fn meta_page(id: u64, root: u64, pages: u64) -> Vec<u8> {
    let mut page = header(id..id + 1, META_PAGE, 0);
    page.extend([MAGIC, FORMAT_VERSION, PAGE_BYTES as u32, 0].map(u32::to_le_bytes).concat());
    page.extend([root, 0, FREELIST_AT, pages, id].map(u64::to_le_bytes).concat());
    page.extend(meta_checksum(&page).to_le_bytes());
    padded(page)
}

fn padded(mut node: Vec<u8>) -> Vec<u8> {
    node.resize(node.len().next_multiple_of(PAGE_BYTES), 0);
    node
}
