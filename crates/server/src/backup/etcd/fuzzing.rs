//! The fuzz target for snapshots of etcd.

use std::io;

use lograft_kv::{Store, StoreBlock};
use lograft_node::Limits;

use super::bolt::{Input, MIN_PAGE_BYTES, seal_meta_page};
use super::{EtcdError, read};

impl Input for Vec<u8> {
    fn size_bytes(&self) -> io::Result<u64> {
        Ok(self.len() as u64)
    }

    /// Panics instead of failing, because the reader must check each offset before it reads.
    fn fill(&self, buffer: &mut [u8], offset: u64) -> io::Result<()> {
        buffer.copy_from_slice(&self[offset as usize..][..buffer.len()]);
        Ok(())
    }
}

/// A snapshot of etcd. The checksums of its meta pages are repaired first, assuming the smallest page size, so that
/// mutations of their fields take effect.
///
/// The reader stays within the file, and an accepted file yields a store that a node can write and load again.
pub fn etcd_snapshot(bytes: &[u8]) -> &'static str {
    let mut file = bytes.to_vec();
    file.chunks_mut(MIN_PAGE_BYTES as usize).take(2).for_each(seal_meta_page);
    let (store, facts) = match read(&file, &Limits::default(), &mut |done, total| assert!(done <= total)) {
        Ok(imported) => imported,
        Err(EtcdError::Corrupt(_)) => return "corrupt",
        Err(EtcdError::TooLarge(_)) => return "too large",
        Err(EtcdError::Io(error)) => unreachable!("reading from memory failed: {error}"),
    };
    let (mut lines, mut text) = (store.lines(), Vec::new());
    while lines.next(&mut text) > 0 {}
    assert_eq!(text.len() as u64, store.size_bytes());
    let block = StoreBlock::parse(&text).expect("the lines of an imported store are valid");
    let loaded = Store::assemble([block], store.applied(), store.revision());
    assert_eq!(loaded.expect("an imported store is consistent"), store);
    if facts.warnings.is_empty() { "imported" } else { "warned" }
}
