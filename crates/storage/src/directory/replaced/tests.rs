use lograft_mem_os::MemOs;
use lograft_types::{ClusterId, Member};

use super::*;
use crate::directory::parse_meta;
use crate::{DirectoryState, FirstState};

const ID: NodeId = NodeId::new(1);
const DATA: [&str; 5] =
    ["0000000000000001.log", "0000000000000002.log", "0000000000000014.db", "log.summary", META_COPY_FILE];
const OTHERS: [&str; 5] = [LOCK_FILE, "audit.log", "fixtures/peer/key.pem", "snap/db", "snap.etcd/db"];

fn member(id: u64) -> Member {
    Member { id: NodeId::new(id), name: format!("n{id}"), peer_urls: vec![format!("http://n{id}:2380")] }
}

fn old() -> Meta {
    Meta {
        cluster_id: ClusterId::new(7),
        node_id: ID,
        state: DirectoryState::Member(FirstState::Empty),
        members: vec![member(1), member(2)],
        ..Meta::new("n1", 11)
    }
}

fn dir() -> &'static Path {
    Path::new("/data")
}

fn kept(dir: &Path) -> PathBuf {
    dir.join(format!("replaced-{ID}"))
}

fn disk() -> MemOs {
    let os = MemOs::new();
    os.put(&dir().join(META_FILE), encode_meta(&old()).unwrap());
    for name in DATA.into_iter().chain(OTHERS) {
        os.put(&dir().join(name), name.into());
    }
    os
}

fn meta_in(os: &MemOs, dir: &Path) -> Meta {
    parse_meta(dir, &os.contents(&dir.join(META_FILE)).unwrap()).unwrap()
}

fn assert_has(os: &MemOs, dir: &Path, names: &[&str]) {
    for name in names {
        assert_eq!(os.contents(&dir.join(name)).as_deref(), Some(name.as_bytes()), "{name}");
    }
}

/// Does what a replaced node does after a start.
fn run(os: &MemOs) -> io::Result<()> {
    if meta_in(os, dir()) == old() {
        assert_has(os, dir(), &DATA);
        begin(os, dir(), &old(), &successor(&old(), 12))?;
    }
    finish(os, dir(), &meta_in(os, dir()))
}

fn assert_moved(os: &MemOs, kept: &Path) {
    assert_eq!(meta_in(os, dir()), successor(&old(), 12));
    assert_has(os, dir(), &OTHERS);
    assert!(DATA.iter().all(|name| !os.exists(&dir().join(name))));
    assert_eq!(meta_in(os, kept), old());
    assert_has(os, kept, &DATA);
    assert!(os.exists(&kept.join(LOCK_FILE)));
}

/// Returns the disks that a run leaves if it is killed at each step, or after the last.
fn interruptions(start: &MemOs) -> Vec<MemOs> {
    let mut disks = Vec::new();
    loop {
        let os = start.kill();
        os.stop_after(disks.len() as u64);
        let result = run(&os);
        disks.push(os.kill());
        if result.is_ok() {
            return disks;
        }
        assert!(os.has_stopped(), "{result:?}");
    }
}

#[test]
fn a_move_survives_a_kill_and_then_a_power_cut_at_any_steps() {
    for interrupted in interruptions(&disk()).iter().flat_map(interruptions) {
        for seed in 0..8 {
            let os = interrupted.crash(seed);
            run(&os).unwrap();
            assert_moved(&os.crash(seed), &kept(dir()));
        }
    }
}

#[test]
fn a_full_disk_leaves_the_old_identity_intact() {
    for free_bytes in [0, encode_meta(&old()).unwrap().len() as u64] {
        let os = disk();
        os.set_free_bytes(free_bytes);
        assert_eq!(run(&os).unwrap_err().kind(), io::ErrorKind::StorageFull);
        assert_eq!(meta_in(&os, dir()), old());

        os.set_free_bytes(1 << 20);
        run(&os).unwrap();
        assert_moved(&os, &kept(dir()));
    }
}

#[test]
fn files_that_were_set_aside_earlier_are_not_overwritten() {
    let os = disk();
    os.put(&kept(dir()).join(META_FILE), META_FILE.into());
    run(&os).unwrap();
    assert_has(&os, &kept(dir()), &[META_FILE]);
    assert_moved(&os, &dir().join(format!("replaced-{ID}-2")));
}

#[test]
fn the_new_identity_knows_the_latest_peers_and_may_only_join() {
    assert_eq!(successor(&old(), 12).members, [member(2)]);
    for peers in [vec![member(3)], Vec::new()] {
        let new = successor(&Meta { peers: Some(peers.clone()), ..old() }, 12);
        assert_eq!(new.members, peers);
        assert!(new.is_late());
    }
}

#[test]
fn the_directory_stays_locked_and_the_old_files_can_be_inspected() {
    let temporary = tempfile::tempdir().unwrap();
    let path = temporary.path();
    let mut directory = Directory::open(path).unwrap();
    directory.initialize(old()).unwrap();
    assert!(!Directory::has_replaced_files(path));

    directory.set_aside(12).unwrap();
    assert!(Directory::has_replaced_files(path));
    let dirs = Directory::replaced_dirs(path);
    assert!(matches!(&dirs[..], [(name, 1..)] if name.starts_with(PREFIX)), "{dirs:?}");
    assert!(matches!(Directory::open(path), Err(DirectoryError::InUse { .. })));
    assert_eq!(Directory::open_for_inspection(&kept(path)).unwrap().meta(), Some(&old()));
}

#[test]
fn an_interrupted_move_is_refused_by_an_inspection_and_completed_by_a_start() {
    let temporary = tempfile::tempdir().unwrap();
    let path = temporary.path();
    Directory::open(path).unwrap().initialize(old()).unwrap();
    begin(&HostOs, path, &old(), &successor(&old(), 12)).unwrap();

    assert!(Directory::open_for_inspection(path).unwrap_err().to_string().contains("start it once"));
    Directory::open(path).unwrap();
    assert_eq!(Directory::data_files(path).unwrap(), [META_FILE]);
    assert_eq!(Directory::scrub(&kept(path)), None);
}
