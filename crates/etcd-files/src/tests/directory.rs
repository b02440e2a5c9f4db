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
    member::read_from(
        os,
        Path::new("/member/snap"),
        Path::new("/member/wal"),
        &Limits::default(),
        &mut |_, _| {},
    )
}

#[test]
fn only_a_restored_directory_that_never_had_a_leader_is_unused() {
    for (name, is_unused) in
        [("restored", true), ("campaigned", true), ("led", false), ("bootstrapped", false)]
    {
        assert_eq!(read_member(&unpack(name)).unwrap().is_unused, is_unused, "{name}");
    }
}
