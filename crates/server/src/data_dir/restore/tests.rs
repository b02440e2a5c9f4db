//! Tests of restoring intact and corrupt backups into new, used and partially restored directories.

use std::fs;
use std::os::unix::fs::symlink;

use lograft_kv::{AccessChange, Command, RequestId, Role, Store};
use lograft_storage::snapshot::{SnapshotFile, snapshot_path};
use lograft_storage::{Log, LogOptions};
use lograft_types::{HardState, LogIndex};

use super::*;
use crate::data_dir::verify::verify;
use crate::data_dir::{DataDirError, open_directory};
use crate::scripted_node::{CLUSTER, snapshot_file, write_snapshot};
use lograft_config::{Layers, StoredIdentity};

const MEMBERS: &str = "n1=http://10.0.0.1:2380,n2=http://10.0.0.2:2380";

struct Bench {
    dir: tempfile::TempDir,
    backup: SnapshotFile<HostOs>,
}

impl Bench {
    fn new(keys: u64, value_bytes: usize) -> Self {
        let dir = tempfile::tempdir().unwrap();
        let backup = snapshot_file(dir.path(), keys, value_bytes);
        Self { dir, backup }
    }

    fn config_with(&self, name: &str, more: &[(&str, &str)]) -> ServerConfig {
        let data_dir = self.dir.path().join(name).display().to_string();
        let flags = [("name", name), ("data-dir", &data_dir), ("initial-cluster", MEMBERS)];
        // The first occurrence of a flag wins.
        let flags = more.iter().chain(&flags);
        let flags: Vec<_> = flags.map(|(flag, value)| ((*flag).to_owned(), (*value).to_owned())).collect();
        ServerConfig::from_layers(&Layers::load(&flags, &|_| None).unwrap()).unwrap()
    }

    fn config(&self, name: &str) -> ServerConfig {
        self.config_with(name, &[])
    }

    fn restore(&self, name: &str) -> Result<RestoreReport, RestoreError> {
        restore(self.backup.path(), &self.config(name), &Keys::default(), |_, _| {})
    }
}

#[test]
fn each_node_restores_the_same_bytes_and_keeps_the_state() {
    let bench = Bench::new(3000, 1000);
    let [one, two] = ["n1", "n2"].map(|name| bench.restore(name).unwrap());
    assert_eq!(fs::read(&one.path).unwrap(), fs::read(&two.path).unwrap());
    assert_ne!(one.meta.incarnation, two.meta.incarnation);
    assert_ne!(one.meta.node_id, two.meta.node_id);
    assert_eq!((one.meta.members.len(), one.meta.state.first().snapshot()), (2, Some(bench.backup.id())));
    let old = bench.backup.header();
    let new = &one.header;
    assert_eq!(
        (new.last, new.revision, new.state_hash, new.keys),
        (old.last, old.revision, old.state_hash, old.keys)
    );
    assert_eq!(new.configuration, Membership::first(&one.meta.members));
    let cluster = one.meta.cluster_id;
    assert_ne!(cluster, CLUSTER);
    let file = SnapshotFile::open(&HostOs, &one.path, Some(cluster)).unwrap();
    let [store, before] = [&file, &bench.backup].map(|file| lograft_node::load(file, 1).unwrap());
    assert_eq!(store.state_hash(), before.state_hash());
    assert!(store.lines().next(&mut Vec::new()) > 0);
    // The first start begins the log after the backup's last entry, and in its term: no vote is given in an older one.
    let dir = bench.dir.path().join("n1");
    let opened = Log::open(HostOs, &dir, one.meta.identity(), LogOptions::default(), new.last);
    let (_, recovered) = opened.unwrap();
    assert_eq!(recovered.log_start, old.last);
    assert_eq!(recovered.hard_state, HardState { term: old.last.term, vote: None });
}

#[test]
fn a_restored_cluster_has_a_unique_id() {
    let bench = Bench::new(10, 10);
    let restored = bench.restore("n1").unwrap().meta;
    // Nodes with the same flags that did not restore the backup get another cluster id.
    let unrestored = bench.config("n2").bootstrap_identity(1).unwrap();
    assert_ne!(restored.cluster_id, unrestored.identity.cluster);
    // The cluster id also differs for another backup of the same cluster, and for another cluster token.
    let other = Bench::new(11, 10);
    assert_ne!(other.restore("n1").unwrap().meta.cluster_id, restored.cluster_id);
    let token = bench.config_with("n2", &[("initial-cluster-token", "other")]);
    let token = restore(bench.backup.path(), &token, &Keys::default(), |_, _| {}).unwrap().meta;
    assert_ne!(token.cluster_id, restored.cluster_id);
    // The restored node starts with the flags of the restore, without a warning.
    open_directory(&bench.config("n1")).unwrap();
    let existing = StoredIdentity {
        identity: restored.identity(),
        name: "n1",
        cluster_token: restored.cluster_token.as_deref(),
        is_first: true,
        members: &restored.members,
    };
    assert_eq!(bench.config("n1").reconcile(&existing).unwrap(), None);
    let other = bench.config_with("n1", &[("initial-cluster-token", "other")]);
    assert!(other.reconcile(&existing).unwrap().is_some());
}

#[test]
fn a_node_alone_is_restored_without_a_list_of_members() {
    let bench = Bench::new(1, 1);
    let data_dir = bench.dir.path().join("alone").display().to_string();
    let flags = [("name".to_owned(), "alone".to_owned()), ("data-dir".to_owned(), data_dir)];
    let alone = ServerConfig::from_layers(&Layers::load(&flags, &|_| None).unwrap()).unwrap();
    let restored = restore(bench.backup.path(), &alone, &Keys::default(), |_, _| {}).unwrap();
    assert_eq!(restored.meta.members.len(), 1);
    open_directory(&alone).unwrap();
}

#[test]
fn a_corrupt_or_truncated_backup_is_refused_and_creates_no_directory() {
    let bench = Bench::new(3, 1);
    let path = bench.dir.path().join("broken.db");
    let whole = fs::read(bench.backup.path()).unwrap();
    let refused = |bytes: &[u8], what: &str| {
        fs::write(&path, bytes).unwrap();
        let restored = restore(&path, &bench.config("n1"), &Keys::default(), |_, _| {});
        match restored {
            Err(RestoreError::Snapshot(_)) => {}
            Err(RestoreError::UnknownFormat { .. }) if !snapshot::has_snapshot_prefix(bytes) => {}
            restored => panic!("{what}: {restored:?}"),
        }
        // `verify` fails outright, instead of reporting corruption, if the file lacks the snapshot prefix.
        let found = verify(&path);
        assert!(found.is_err() || found.unwrap().count() == (1, 1), "{what}");
    };
    for at in 0..whole.len() {
        for flip in [1, 0x80, 0xff] {
            let mut bytes = whole.clone();
            bytes[at] ^= flip;
            refused(&bytes, &format!("byte {at} ^ {flip}"));
        }
        refused(&whole[..at], &format!("cut at {at}"));
    }
    refused(&[&whole[..], b"\n"].concat(), "a byte more");
    assert!(!bench.dir.path().join("n1").exists());
    fs::write(&path, &whole).unwrap();
    restore(&path, &bench.config("n1"), &Keys::default(), |_, _| {}).unwrap();
}

#[test]
fn a_directory_with_anything_in_it_is_refused_and_left_as_it_was() {
    let bench = Bench::new(3, 1);
    for (name, file) in
        [("a", "notes.txt"), ("b", "meta.json"), ("c", "0000000000000001.log"), ("d", "log.summary")]
    {
        let dir = bench.dir.path().join(name);
        fs::create_dir(&dir).unwrap();
        fs::write(dir.join(file), "precious").unwrap();
        let config = bench.config_with("n1", &[("data-dir", dir.to_str().unwrap())]);
        let error = restore(bench.backup.path(), &config, &Keys::default(), |_, _| {}).unwrap_err();
        assert!(matches!(error, RestoreError::Directory(DirectoryError::NotEmpty { .. })), "{error}");
        assert!(error.to_string().contains(file), "{error}");
        let left: Vec<_> = fs::read_dir(&dir).unwrap().map(|item| item.unwrap().file_name()).collect();
        assert_eq!(left, [file]);
    }
    bench.restore("n1").unwrap();
    let again = bench.restore("n1").unwrap_err();
    assert!(matches!(again, RestoreError::Directory(DirectoryError::NotEmpty { .. })), "{again}");
}

#[test]
fn a_restore_that_was_cut_short_at_any_step_starts_no_node_and_can_be_repeated() {
    let bench = Bench::new(3, 1);
    let whole = bench.restore("n2").unwrap();
    let index = LogIndex::new(4);
    let dir = bench.dir.path().join("n1");
    let named = snapshot_path(&dir, index);
    let temporary = named.with_extension("db.tmp");
    // A snapshot left by an earlier attempt to restore another backup.
    let newer = snapshot_path(&dir, LogIndex::new(9));
    let bytes = fs::read(&whole.path).unwrap();
    for left in [vec![], vec![&temporary], vec![&named], vec![&named, &temporary], vec![&newer]] {
        fs::create_dir(&dir).unwrap();
        fs::write(dir.join("LOCK"), "").unwrap();
        fs::write(dir.join("meta.json.tmp"), "{").unwrap();
        fs::write(dir.join("restore.started"), "").unwrap();
        left.iter().for_each(|path| fs::write(path, &bytes[..bytes.len() / 2]).unwrap());
        let error = open_directory(&bench.config("n1")).unwrap_err();
        assert!(matches!(error, DataDirError::Directory(DirectoryError::Unfinished { .. })), "{error}");
        assert!(error.to_string().contains("`lograft restore` again"), "{error}");
        bench.restore("n1").unwrap();
        assert_eq!(fs::read(&named).unwrap(), bytes);
        assert!(!temporary.exists() && !newer.exists());
        open_directory(&bench.config("n1")).unwrap();
        fs::remove_dir_all(&dir).unwrap();
    }
}

#[test]
fn a_backup_in_the_directory_to_be_filled_is_refused_and_left_as_it_was() {
    let bench = Bench::new(3, 1);
    let outside = bench.dir.path();
    let whole = fs::read(bench.backup.path()).unwrap();
    let dir = outside.join("n1");
    fs::create_dir(&dir).unwrap();
    let link_to_dir = outside.join("link-to-directory");
    symlink(&dir, &link_to_dir).unwrap();
    for name in ["0000000000000004.db", "0000000000000009.db", "backup.db.tmp"] {
        let inside = dir.join(name);
        fs::write(&inside, &whole).unwrap();
        let link = outside.join("link.db");
        symlink(&inside, &link).unwrap();
        for file in [&inside, &link, &link_to_dir.join(name), &dir.join("..").join("n1").join(name)] {
            for dir in [&dir, &link_to_dir] {
                let config = bench.config_with("n1", &[("data-dir", dir.to_str().unwrap())]);
                let error = restore(file, &config, &Keys::default(), |_, _| {}).unwrap_err();
                assert!(matches!(error, RestoreError::Inside { .. }), "{file:?}: {error}");
                assert!(error.to_string().contains("copy the backup to another directory"), "{error}");
                assert_eq!(fs::read(&inside).unwrap(), whole);
            }
        }
        // Follow the error's advice. The restore is still refused: the file in the directory may be an only backup.
        let copied = outside.join("copied.db");
        fs::copy(&inside, &copied).unwrap();
        let error = restore(&copied, &bench.config("n1"), &Keys::default(), |_, _| {}).unwrap_err();
        assert!(matches!(error, RestoreError::Directory(DirectoryError::NotEmpty { .. })), "{error}");
        fs::remove_file(&inside).unwrap();
        restore(&copied, &bench.config("n1"), &Keys::default(), |_, _| {}).unwrap();
        assert_eq!(fs::read(&copied).unwrap(), whole);
        fs::remove_file(&link).unwrap();
        fs::remove_dir_all(&dir).unwrap();
        fs::create_dir(&dir).unwrap();
    }
}

#[test]
fn blocks_without_keys_are_restored_like_others() {
    let dir = tempfile::tempdir().unwrap();
    let access = Command::Access(AccessChange::SetRole { name: "reader".to_owned(), role: Role::default() });
    let set = Command::Set { key: "k".into(), value: "v".into(), if_mod_revision: None };
    for keys in [0, 1] {
        let mut store = Store::new();
        store.apply_command(LogIndex::new(1), &access);
        let id = |request| RequestId { id: format!("{request:0>1000}"), issued: None };
        for request in 2..3000 {
            let delete = Command::Delete { key: "gone".into(), if_mod_revision: None };
            store.apply_command(LogIndex::new(request), &Command::Idempotent(id(request), Box::new(delete)));
        }
        (0..keys).for_each(|key| drop(store.apply_command(LogIndex::new(3000 + key), &set)));
        let backup = write_snapshot(dir.path(), &store);
        assert!((0..backup.blocks() - 1).all(|block| backup.read_block(block).unwrap().keys == 0));
        assert!(backup.blocks() > 2);
        let bench = Bench { dir: tempfile::tempdir().unwrap(), backup };
        let restored = SnapshotFile::open(&HostOs, &bench.restore("n1").unwrap().path, None).unwrap();
        assert_eq!(lograft_node::load(&restored, 1).unwrap(), store, "{keys} keys");
    }
}

#[test]
fn the_cluster_id_follows_the_state_in_a_snapshot_of_etcd() {
    const FIXTURES: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/../../tests/fixtures/etcd-3.5.30");
    let dir = tempfile::tempdir().unwrap();
    let restore = |fixture: &str, name: &str| {
        let data_dir = dir.path().join(name).display().to_string();
        let members =
            "n1=http://10.0.0.1:2380,n2=http://10.0.0.2:2380,n3=http://10.0.0.3:2380,n4=http://10.0.0.4:2380";
        let flags = [("name", name), ("data-dir", &data_dir), ("initial-cluster", members)];
        let flags = flags.map(|(flag, value)| (flag.to_owned(), value.to_owned()));
        let config = ServerConfig::for_restore(&Layers::load(&flags, &|_| None).unwrap()).unwrap();
        restore(&Path::new(FIXTURES).join(fixture), &config, &Keys::default(), |_, _| {})
    };
    let [one, two] = ["n1", "n2"].map(|name| restore("keys.db", name).unwrap());
    assert_eq!(one.meta.cluster_id, two.meta.cluster_id);
    assert_eq!(fs::read(one.path).unwrap(), fs::read(two.path).unwrap());
    for (fixture, name) in [("auth.db", "n3"), ("empty.db", "n4")] {
        assert_ne!(restore(fixture, name).unwrap().meta.cluster_id, one.meta.cluster_id);
        let findings = verify(&dir.path().join(name)).unwrap();
        assert!(findings.count().1 == 0 && findings.refusal.is_none(), "{findings:?}");
    }
}
