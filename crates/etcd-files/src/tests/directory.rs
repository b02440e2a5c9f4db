//! Data directories that etcd and etcdutl wrote, on a simulated disk.

use std::process::Command;

use lograft_mem_os::MemOs;

use super::*;
use crate::member::MemberData;

/// Copies a member's files from `restored.tar.gz` to `/member`.
fn unpack(member: &str) -> MemOs {
    let archive = format!("{FIXTURES}/restored.tar.gz");
    let tar = |options: &str, name: &str| {
        Command::new("tar").args([options, &archive, name]).output().unwrap().stdout
    };
    let os = MemOs::default();
    let names = String::from_utf8(tar("tzf", member)).unwrap();
    for name in names.lines().filter(|name| !name.ends_with('/')) {
        let path = Path::new(&name[member.len()..]);
        os.make_dir(path.parent().unwrap()).unwrap();
        os.write_file(path, &tar("xzOf", name)).unwrap();
    }
    os
}

fn read_member(os: &MemOs) -> Result<MemberData, EtcdError> {
    member::read(
        os,
        Path::new("/member/snap"),
        Path::new("/member/wal"),
        &Limits::default(),
        Budget::default(),
        &mut |_, _| {},
    )
}

#[test]
fn a_directory_has_the_initial_term_until_it_has_had_a_leader() {
    for (name, is_unused) in
        [("restored", true), ("campaigned", true), ("led", false), ("bootstrapped", true)]
    {
        assert_eq!(
            read_member(&unpack(name)).unwrap().last.term == member::INITIAL_TERM,
            is_unused,
            "{name}"
        );
    }
}

#[test]
fn a_directory_without_the_start_of_its_log_is_refused() {
    let os = unpack("restored");
    let wal = Path::new("/member/wal");
    let later = wal.join("0000000000000001-0000000000000004.wal");
    os.rename(&wal.join("0000000000000000-0000000000000000.wal"), &later).unwrap();
    assert_refused(read_member(&os), "the start of the log is not in /member/wal");
    os.remove(&later).unwrap();
    os.remove_dir(wal).unwrap();
    assert_refused(read_member(&os), "/member/wal");
}

#[test]
fn a_corrupt_raft_snapshot_is_refused() {
    let os = unpack("restored");
    let path = Path::new("/member/snap/0000000000000001-0000000000000003.snap");
    let mut bytes = os.read_file(path, usize::MAX).unwrap();
    *bytes.last_mut().unwrap() ^= 1;
    os.write_file(path, &bytes).unwrap();
    assert_refused(read_member(&os), ".snap file is invalid");
}

#[test]
fn a_directory_of_etcd_3_8_needs_no_raft_snapshot() {
    let os = unpack("led");
    let expected = read_member(&os).unwrap();
    let dir = Path::new("/member/snap");
    for name in os.list(dir).unwrap().iter().filter(|name| *name != "db") {
        os.remove(&dir.join(name)).unwrap();
    }
    let mut database = os.read_file(&dir.join("db"), usize::MAX).unwrap();
    let version = b"clusterVersion3.5";
    while let Some(at) = database.windows(version.len()).position(|window| window == version) {
        database[at + version.len() - 1] = b'8';
    }
    os.write_file(&dir.join("db"), &database).unwrap();
    // As after a purge, the first segment does not begin the log.
    let wal = Path::new("/member/wal");
    let later = wal.join("0000000000000001-0000000000000003.wal");
    os.rename(&wal.join("0000000000000000-0000000000000000.wal"), &later).unwrap();

    let read = read_member(&os).unwrap();
    let ids = |data: &MemberData| data.members.iter().map(|member| member.id).collect::<Vec<_>>();
    assert_eq!((ids(&read), read.last), (ids(&expected), expected.last));
    assert!(!read.members.is_empty());
}
