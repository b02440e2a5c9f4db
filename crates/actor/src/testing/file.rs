//! Small snapshots for tests.

use std::path::Path;

use bytes::Bytes;
use lograft_kv::{Command, Store};
use lograft_storage::HostOs;
use lograft_storage::snapshot::{Progress, SnapshotFile, SnapshotHeader};
use lograft_types::{EntryId, LogIndex, Member, Membership, Term};

use super::{CLUSTER, NODE};

/// Returns the store of a single-node cluster whose first log entries set `keys` keys.
pub fn store(keys: u64, value_bytes: usize) -> Store {
    let mut store = Store::new();
    for index in 1..=keys {
        let value = Bytes::from(format!("{index} {}", "v".repeat(value_bytes)));
        let key = Bytes::from(format!("key {index:06}"));
        store.apply_command(LogIndex::new(index), &Command::Set { key, value, if_mod_revision: None });
    }
    store.skip(LogIndex::new(keys + 1));
    store
}

/// Writes a snapshot of the store that [`store`] returns for these arguments.
pub fn snapshot_file(dir: &Path, keys: u64, value_bytes: usize) -> SnapshotFile<HostOs> {
    write_snapshot(dir, &store(keys, value_bytes))
}

/// Returns the snapshot header of a single-node cluster with this store.
pub(super) fn snapshot_header(store: &Store) -> SnapshotHeader {
    let peer_urls = vec!["http://127.0.0.1:2380".to_owned()];
    SnapshotHeader {
        cluster: CLUSTER,
        last: EntryId::new(Term::new(3), store.applied()),
        revision: store.revision(),
        state_hash: store.state_hash(),
        configuration: Membership::first(&[Member { id: NODE, name: "old".to_owned(), peer_urls }]),
        keys: store.len() as u64,
        outline: Default::default(),
    }
}

/// Writes a snapshot of `store` into `dir`.
pub fn write_snapshot(dir: &Path, store: &Store) -> SnapshotFile<HostOs> {
    let mut writer = lograft_node::snapshot_writer(HostOs, dir, snapshot_header(store), store.lines());
    loop {
        if let Progress::Done(file) = writer.step().expect("the disk works") {
            return file;
        }
    }
}
