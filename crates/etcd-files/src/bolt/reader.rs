//! A reader for bbolt, the B+ tree file in which etcd stores its state. It can only scan a bucket in key order.
//!
//! [`super`] describes the layout.
//!
//! The file is untrusted. Work is linear in its size, because a reader reads no more pages than the file has, and the
//! elements of a node cover no more bytes than the node has. One node per level of the tree is in memory at a time.

use lograft_os::ReadFile;
use ring::digest::{Context, SHA256, SHA256_OUTPUT_LEN};

use super::{
    BRANCH_PAGE, ELEMENT_BYTES, FORMAT_VERSION, HEADER_BYTES, LEAF_PAGE, MAGIC, META_CHECKSUM_AT,
    meta_checksum,
};
use crate::{EtcdError, corrupt};

/// A bucket's value begins with its root page and a sequence number.
const BUCKET_BYTES: usize = 16;

/// The smallest page size. The size of a database is a multiple of it, which reveals whether a SHA-256 follows.
pub(crate) const MIN_PAGE_BYTES: u64 = 512;
/// bbolt uses the page size of the operating system, which is at most 64 KiB.
const MAX_PAGE_BYTES: u64 = 64 << 10;
/// The largest node. bbolt splits a large node that has more than four values, and Lograft's have at most 256 MiB.
const MAX_NODE_BYTES: u64 = 1 << 30;
/// A branch has at least two children, so no real tree is this deep.
const MAX_DEPTH: usize = 48;

/// Whether these bytes look like the beginning of a bbolt file.
pub(crate) fn has_magic(head: &[u8]) -> bool {
    field(head, HEADER_BYTES).is_ok_and(|magic| u32::from_le_bytes(magic) == MAGIC)
}

/// The location of a bucket's tree.
#[derive(Debug)]
pub(crate) enum Bucket {
    /// The id of the root page.
    Paged(u64),
    /// The only node of a small bucket, which is stored in the bucket's value.
    Inline(Vec<u8>),
}

impl Bucket {
    /// Decodes a value of the root bucket.
    pub(crate) fn decode(value: &[u8]) -> Result<Self, EtcdError> {
        Ok(match u64::from_le_bytes(field(value, 0)?) {
            0 => Self::Inline(value.get(BUCKET_BYTES..).unwrap_or_default().to_vec()),
            page => Self::Paged(page),
        })
    }
}

/// The contents of a valid meta page.
#[derive(Clone, Copy, Debug)]
struct MetaPage {
    page_bytes: u64,
    root: u64,
    pages: u64,
    transaction: u64,
}

impl MetaPage {
    /// Reads the meta page at `offset`; `None` if there is no valid one.
    fn read(input: &dyn ReadFile, offset: u64) -> Result<Option<Self>, EtcdError> {
        let mut page = [0; META_CHECKSUM_AT + 8];
        if offset + page.len() as u64 > input.size_bytes()? {
            return Ok(None);
        }
        input.read_at(offset, &mut page)?;
        let long = |at| field(&page, at).map(u64::from_le_bytes);
        let short = |at| field(&page, at).map(u32::from_le_bytes);
        let page_bytes = u64::from(short(24)?);
        let is_valid = has_magic(&page)
            && short(20)? == FORMAT_VERSION
            && long(META_CHECKSUM_AT)? == meta_checksum(&page)
            && page_sizes().any(|size| size == page_bytes)
            && (offset == 0 || offset == page_bytes);
        Ok(is_valid.then_some(Self { page_bytes, root: long(32)?, pages: long(56)?, transaction: long(64)? }))
    }

    /// Returns the valid meta page of the latest transaction.
    fn newest(input: &dyn ReadFile) -> Result<Self, EtcdError> {
        let first = Self::read(input, 0)?;
        let mut found = Vec::from_iter(first);
        // Without a valid first page, the page size, and so the position of the second page, is unknown.
        for offset in page_sizes().filter(|size| first.is_none_or(|first| first.page_bytes == *size)) {
            found.extend(Self::read(input, offset)?);
        }
        found.into_iter().max_by_key(|meta| meta.transaction).ok_or_else(|| corrupt("no meta page is valid"))
    }
}

fn page_sizes() -> impl Iterator<Item = u64> {
    (MIN_PAGE_BYTES.ilog2()..=MAX_PAGE_BYTES.ilog2()).map(|exponent| 1 << exponent)
}

/// Makes the checksum of a meta page match its fields.
#[cfg(any(test, fuzzing))]
pub(crate) fn seal_meta_page(page: &mut [u8]) {
    if page.len() >= META_CHECKSUM_AT + 8 {
        let checksum = meta_checksum(page);
        page[META_CHECKSUM_AT..][..8].copy_from_slice(&checksum.to_le_bytes());
    }
}

/// Receives a key and its value.
type Visit<'a> = dyn FnMut(&[u8], &[u8]) -> Result<(), EtcdError> + 'a;

/// An open bbolt file. Each bucket may be scanned once.
pub(crate) struct Database<'a> {
    input: &'a dyn ReadFile,
    meta: MetaPage,
    /// Whether the file ends with a SHA-256, which has been verified.
    pub(crate) has_sha256: bool,
    /// Exceeds the number of pages only if the trees have a cycle or share a page.
    pages_read: u64,
    progress: &'a mut dyn FnMut(u64, u64),
}

impl<'a> Database<'a> {
    /// Verifies the SHA-256, if there is one, and finds the root. This and each scan call `progress` with the bytes
    /// that they have read, and an upper bound.
    pub(crate) fn open(
        input: &'a dyn ReadFile,
        progress: &'a mut dyn FnMut(u64, u64),
    ) -> Result<Self, EtcdError> {
        let size_bytes = input.size_bytes()?;
        let trailer_bytes = size_bytes % MIN_PAGE_BYTES;
        let data_bytes = size_bytes - trailer_bytes;
        let has_sha256 = trailer_bytes == SHA256_OUTPUT_LEN as u64;
        if has_sha256 {
            verify_sha256(input, data_bytes, progress)?;
        } else if trailer_bytes != 0 {
            return Err(corrupt("the file ends within a page: it is truncated, or data was appended"));
        }
        let meta = MetaPage::newest(input)?;
        let present = data_bytes / meta.page_bytes;
        if meta.pages > present {
            return Err(corrupt(format!("the file is truncated: it has {present} of {} pages", meta.pages)));
        }
        Ok(Self { input, meta, has_sha256, pages_read: 0, progress })
    }

    /// Allows each bucket to be scanned once more.
    pub(crate) const fn rewind(&mut self) {
        self.pages_read = 0;
    }

    /// The bucket whose keys are the names of the other buckets.
    pub(crate) const fn root(&self) -> Bucket {
        Bucket::Paged(self.meta.root)
    }

    /// Calls `visit` for each key of a bucket, in strictly ascending order.
    pub(crate) fn scan(&mut self, bucket: Bucket, visit: &mut Visit<'_>) -> Result<(), EtcdError> {
        // bbolt has no empty keys.
        self.scan_after(bucket, &[], visit)
    }

    /// Like [`Self::scan`], but only for the keys after `start`.
    pub(crate) fn scan_after(
        &mut self,
        bucket: Bucket,
        start: &[u8],
        visit: &mut Visit<'_>,
    ) -> Result<(), EtcdError> {
        let mut previous = Vec::new();
        let mut in_order = |key: &[u8], value: &[u8]| {
            if key <= &previous[..] {
                return Err(corrupt("the keys of a bucket are out of order"));
            }
            key.clone_into(&mut previous);
            if key > start { visit(key, value) } else { Ok(()) }
        };
        match bucket {
            Bucket::Paged(page) => self.scan_subtree(page, 1, start, &mut in_order),
            Bucket::Inline(node) => scan_leaf(&node, &mut in_order),
        }
    }

    fn scan_subtree(
        &mut self,
        page: u64,
        depth: usize,
        start: &[u8],
        visit: &mut Visit<'_>,
    ) -> Result<(), EtcdError> {
        if depth > MAX_DEPTH {
            return Err(corrupt(format!("a tree has more than {MAX_DEPTH} levels")));
        }
        let node = self.read_node(page)?;
        if u16::from_le_bytes(field(&node, 8)?) != BRANCH_PAGE {
            return scan_leaf(&node, visit);
        }
        let mut children = Vec::new();
        for at in elements(&node)? {
            if !start.is_empty() && first_key(&node, at)? <= start {
                children.clear();
            }
            children.push(u64::from_le_bytes(field(&node, at + 8)?));
        }
        drop(node);
        children.into_iter().try_for_each(|child| self.scan_subtree(child, depth + 1, start, visit))
    }

    /// Reads a page and its overflow pages.
    fn read_node(&mut self, page: u64) -> Result<Vec<u8>, EtcdError> {
        let MetaPage { page_bytes, pages, .. } = self.meta;
        if !(2..pages).contains(&page) {
            return Err(corrupt(format!("a tree refers to page {page}, which is not a data page")));
        }
        let mut node = vec![0; page_bytes as usize];
        self.input.read_at(page * page_bytes, &mut node)?;
        if u64::from_le_bytes(field(&node, 0)?) != page {
            return Err(corrupt(format!("page {page} has the header of another page")));
        }
        let length = 1 + u64::from(u32::from_le_bytes(field(&node, 12)?));
        if length > pages - page || length * page_bytes > MAX_NODE_BYTES {
            return Err(corrupt(format!("page {page} has too many overflow pages")));
        }
        self.pages_read += length;
        if self.pages_read > pages {
            return Err(corrupt("a page is used more than once"));
        }
        node.resize((length * page_bytes) as usize, 0);
        self.input.read_at((page + 1) * page_bytes, &mut node[page_bytes as usize..])?;
        (self.progress)(self.pages_read * page_bytes, pages * page_bytes);
        Ok(node)
    }
}

/// Returns the key of a branch's element. All keys of the earlier children are less.
fn first_key(node: &[u8], at: usize) -> Result<&[u8], EtcdError> {
    let offset = u32::from_le_bytes(field(node, at)?) as usize;
    let length = u32::from_le_bytes(field(node, at + 4)?) as usize;
    slice(node, at.saturating_add(offset), length)
}

fn scan_leaf(node: &[u8], visit: &mut Visit<'_>) -> Result<(), EtcdError> {
    if u16::from_le_bytes(field(node, 8)?) != LEAF_PAGE {
        return Err(corrupt("a page in a tree has the wrong type"));
    }
    let mut unused_bytes = node.len();
    for at in elements(node)? {
        let number = |offset| field(node, at + offset).map(|bytes| u32::from_le_bytes(bytes) as usize);
        let key_at = at.saturating_add(number(4)?);
        let key = slice(node, key_at, number(8)?)?;
        let value = slice(node, key_at + key.len(), number(12)?)?;
        let unused = unused_bytes.checked_sub(key.len() + value.len());
        unused_bytes = unused.ok_or_else(|| corrupt("the values in a page overlap"))?;
        visit(key, value)?;
    }
    Ok(())
}

/// Returns the offsets of a node's elements, as its header claims them.
fn elements(node: &[u8]) -> Result<impl Iterator<Item = usize>, EtcdError> {
    let count = usize::from(u16::from_le_bytes(field(node, 10)?));
    Ok((0..count).map(|number| HEADER_BYTES + number * ELEMENT_BYTES))
}

fn slice(bytes: &[u8], at: usize, length: usize) -> Result<&[u8], EtcdError> {
    bytes
        .get(at..)
        .and_then(|rest| rest.get(..length))
        .ok_or_else(|| corrupt("an offset is outside its page"))
}

fn field<const N: usize>(bytes: &[u8], at: usize) -> Result<[u8; N], EtcdError> {
    Ok(slice(bytes, at, N)?.try_into().expect("the slice has the requested length"))
}

fn verify_sha256(
    input: &dyn ReadFile,
    data_bytes: u64,
    progress: &mut dyn FnMut(u64, u64),
) -> Result<(), EtcdError> {
    const CHUNK_BYTES: u64 = 1 << 20;
    let mut hash = Context::new(&SHA256);
    let mut chunk = Vec::new();
    for offset in (0..data_bytes).step_by(CHUNK_BYTES as usize) {
        chunk.resize(CHUNK_BYTES.min(data_bytes - offset) as usize, 0);
        input.read_at(offset, &mut chunk)?;
        hash.update(&chunk);
        progress(offset + chunk.len() as u64, data_bytes);
    }
    let mut expected = [0; SHA256_OUTPUT_LEN];
    input.read_at(data_bytes, &mut expected)?;
    if hash.finish().as_ref() == expected { Ok(()) } else { Err(corrupt("its SHA-256 does not match")) }
}
