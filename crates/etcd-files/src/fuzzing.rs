//! The fuzz targets for etcd's files.

use std::io;

use lograft_kv::{KeyRange, Store, StoreBlock};
use lograft_node::Limits;
use lograft_node::space::budget::Budget;
use lograft_os::ReadFile;
use prost::Message;

use super::bolt::reader::{Database, MIN_PAGE_BYTES, seal_meta_page};
use super::roster::Roster;
use super::wal::{Record, Wal};
use super::{EtcdError, State, convert, member, read};

const HISTORY_BYTES: usize = 4096;

#[derive(Debug)]
pub(super) struct InMemory(pub(super) Vec<u8>);

impl ReadFile for InMemory {
    fn size_bytes(&self) -> io::Result<u64> {
        Ok(self.0.len() as u64)
    }

    /// Panics instead of failing, because the reader must check each offset before it reads.
    fn read_at(&self, offset: u64, buffer: &mut [u8]) -> io::Result<()> {
        buffer.copy_from_slice(&self.0[offset as usize..][..buffer.len()]);
        Ok(())
    }

    fn sync_and_drop_cache(&self) -> io::Result<()> {
        Ok(())
    }
}

/// A snapshot of etcd. The checksums of its meta pages are repaired first, assuming the smallest page size, so that
/// mutations of their fields take effect.
///
/// The reader stays within the file, and an accepted file yields a store that a node can write and load again.
pub fn etcd_snapshot(bytes: &[u8]) -> &'static str {
    let mut file = InMemory(bytes.to_vec());
    file.0.chunks_mut(MIN_PAGE_BYTES as usize).take(2).for_each(seal_meta_page);
    let (store, facts) =
        match read(&file, &Limits::default(), Budget::default(), &mut |done, total| assert!(done <= total)) {
            Ok(imported) => imported,
            Err(EtcdError::Corrupt(_)) => return "corrupt",
            Err(EtcdError::TooLarge(_) | EtcdError::Memory(_)) => return "too large",
            Err(EtcdError::Io(error)) => unreachable!("reading from memory failed: {error}"),
        };
    assert_loads(&store);
    if let Ok(state) = Database::open(&file, &mut |_, _| {})
        .and_then(|mut database| State::read(&mut database, HISTORY_BYTES, Budget::default()))
    {
        let (with_history, _) =
            convert(state, store.applied(), &Limits::default()).expect("the history has no limits");
        assert!(with_history.range(&KeyRange::default()).eq(store.range(&KeyRange::default())));
        assert_loads(&with_history);
    }
    if facts.warnings.is_empty() { "imported" } else { "warned" }
}

/// A segment of etcd's log, replayed on an empty database. It is read twice: as it is, and regardless of its checksums,
/// so that mutations reach the requests. It is also tried as a `.snap` file.
pub fn etcd_log(bytes: &[u8]) -> &'static str {
    let is_intact = Wal::after(0).read(&InMemory(bytes.to_vec()), true).is_ok();
    let mut wal = Wal::after(0);
    let mut rest = bytes;
    while let Some((head, frames)) = rest.split_first_chunk::<8>() {
        let length = usize::from(u16::from_le_bytes([head[0], head[1]]));
        let Some(Ok(record)) = frames.get(..length).map(Record::decode) else { break };
        if wal.add(&record).is_err() {
            break;
        }
        rest = frames.get(length.next_multiple_of(8)..).unwrap_or_default();
    }
    let Ok(member) = member::replay(
        State::new(HISTORY_BYTES),
        Roster::decode(bytes, 0).unwrap_or_default(),
        wal,
        &Limits::default(),
    ) else {
        return "refused";
    };
    assert_loads(&member.store);
    if is_intact { "replayed" } else { "corrupt" }
}

pub(super) fn assert_loads(store: &Store) {
    let mut lines = store.lines();
    let mut text = Vec::new();
    while lines.next(&mut text) > 0 {}
    assert_eq!(text.len() as u64, store.size_bytes());
    let block = StoreBlock::parse(&text).expect("the lines of an imported store are valid");
    let loaded = Store::assemble([block], store.applied(), store.revision());
    assert_eq!(loaded.expect("an imported store is consistent"), *store);
}

#[cfg(test)]
mod corpora {
    use lograft_fuzz_helpers::play;

    #[test]
    fn etcd_log_corpus() {
        play("etcd_log", super::etcd_log, &["replayed", "refused", "corrupt"]);
    }

    #[test]
    fn etcd_snapshot_corpus() {
        play("etcd_snapshot", super::etcd_snapshot, &["imported", "warned", "corrupt"]);
    }
}
