//! The layout of bbolt, the B+ tree file in which etcd stores its state.
//!
//! The file is a sequence of pages, and all numbers are little-endian. A tree node occupies one page and its overflow
//! pages: a header, a table of elements, then the keys and values to which the elements point. Pages 0 and 1 are meta
//! pages, which locate the root bucket. The values of the root bucket locate the named buckets.

pub(crate) mod reader;
pub(crate) mod writer;

/// The first field of a meta page.
const MAGIC: u32 = 0xED0C_DAED;
/// The second field of a meta page.
const FORMAT_VERSION: u32 = 2;
/// A node begins with its page id, type, number of elements and number of overflow pages.
const HEADER_BYTES: usize = 16;
/// The size of an element, in a leaf or a branch.
const ELEMENT_BYTES: usize = 16;
/// The checksum of a meta page begins at this offset, and covers everything between the header and itself.
const META_CHECKSUM_AT: usize = 72;
/// The type of an inner node.
const BRANCH_PAGE: u16 = 1;
/// The type of a node with values.
const LEAF_PAGE: u16 = 2;
const META_PAGE: u16 = 4;
const FREELIST_PAGE: u16 = 16;

/// The 64-bit FNV-1a hash of a meta page's fields.
fn meta_checksum(page: &[u8]) -> u64 {
    let step = |hash: u64, byte: &u8| (hash ^ u64::from(*byte)).wrapping_mul(0x0100_0000_01b3);
    page[HEADER_BYTES..META_CHECKSUM_AT].iter().fold(0xcbf2_9ce4_8422_2325, step)
}
