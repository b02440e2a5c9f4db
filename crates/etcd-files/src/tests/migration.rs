//! The replay of etcd's log, and the snapshots that Lograft writes for etcd.

use std::process::Command;

use lograft_kv::{AccessChange, Command as Write, KeyPermission, KeyRange, Role};

use super::*;
use crate::fuzzing::assert_loads;
use crate::snapshot::encode;
use crate::wal::Wal;

/// Returns the database and the log of a member whose database is far behind.
fn member_files() -> [Vec<u8>; 2] {
    ["snap/db", "wal/0000000000000000-0000000000000000.wal"].map(|name| {
        Command::new("tar")
            .args(["xzOf", &format!("{FIXTURES}/members.tar.gz"), &format!("n1/member/{name}")])
            .output()
            .unwrap()
            .stdout
    })
}

fn state(database: &[u8]) -> State {
    State::read(
        &mut Database::open(&InMemory(database.to_vec()), &mut |_, _| {}).unwrap(),
        usize::MAX,
        Budget::default(),
    )
    .unwrap()
}

fn replayed(state: State, log: &[u8]) -> Result<member::MemberData, EtcdError> {
    let mut wal = Wal::after(state.index);
    wal.read(&InMemory(log.to_vec()), true)?;
    member::replay(state, roster::Roster::default(), wal, &Limits::default())
}

fn exported(store: &Store) -> Vec<u8> {
    let encoded = encode(store);
    let file = encoded.chunks.collect::<Result<Vec<_>, _>>().unwrap().concat();
    assert_eq!(file.len() as u64, encoded.size_bytes);
    file
}

#[test]
fn the_replay_has_the_same_outcome_as_in_etcd_at_every_revision() {
    let [database, log] = member_files();
    let (expected, _) =
        convert(state(&fixture("members.db")), IMPORT_ENTRY.index, &Limits::default()).unwrap();
    for start in [state(&database), State::new(usize::MAX)] {
        let member = replayed(start, &log).unwrap();
        assert!(member.replayed > 500 && member.members.len() == 3);
        for revision in (5..=expected.revision().get()).map(Revision::new) {
            assert_eq!(
                member.store.pairs_hash_at(revision).unwrap(),
                expected.pairs_hash_at(revision).unwrap(),
                "{revision}"
            );
        }
        assert!(exported(&member.store) == exported(&expected), "the leases, users or roles differ");
        assert_loads(&member.store);
    }
}

#[test]
fn only_a_torn_end_of_the_log_is_dropped() {
    let [database, log] = member_files();
    let last = replayed(state(&database), &log).unwrap().last;
    let middle = log.len() / 1024 * 512;
    for end in (middle..).step_by(512).take(10) {
        for zeros in [0, 4096] {
            let torn = [&log[..end], &vec![0; zeros]].concat();
            assert!(replayed(state(&database), &torn).unwrap().last.index < last.index);
        }
    }
    for at in middle..middle + 200 {
        let mut flipped = log.clone();
        flipped[at] ^= 0x10;
        // Padding has no checksum.
        assert!(!replayed(state(&database), &flipped).is_ok_and(|member| member.last != last), "{at}");
    }
    let mut hole = log;
    hole[middle..][..4096].fill(0);
    assert!(replayed(state(&database), &hole).is_err());
}

#[test]
fn a_member_with_the_alarm_corrupt_is_refused() {
    let [database, log] = member_files();
    let mut alarmed = state(&database);
    alarmed.index = replayed(state(&database), &log).unwrap().last.index.get();
    alarmed.alarms.insert((lograft_proto::etcd::etcdserverpb::AlarmType::Corrupt.into(), 1));
    assert_refused(replayed(alarmed, &log), "alarm CORRUPT");
}

#[test]
fn an_exported_store_is_imported_unchanged() {
    for name in ["empty.db", "keys.db", "auth.db", "members.db"] {
        let (store, _) = imported(&fixture(name)).unwrap();
        let (again, facts) = imported(&exported(&store)).unwrap();
        assert!(again == store && facts.has_sha256, "{name}");
    }
    // These values need a leaf each, and the tree three levels.
    let mut store = Store::new();
    for number in 0..1000 {
        let set = Write::Set {
            key: number.to_string().into(),
            value: vec![b'v'; 30_000].into(),
            if_mod_revision: None,
        };
        store.apply_command(store.applied().next(), &set);
    }
    let again = imported(&exported(&store)).unwrap().0;
    let all = KeyRange::default();
    assert!(again.range(&all).eq(store.range(&all)));
}

#[test]
fn exactly_the_operators_become_root_in_etcd() {
    let mut store = Store::new();
    let limited = Role { keys: vec![KeyPermission::for_prefix("a", true, false)], ..Role::default() };
    for change in [
        AccessChange::SetRole { name: "root".into(), role: limited.clone() },
        AccessChange::SetRole { name: "ops".into(), role: Role { operator: true, ..Role::default() } },
        AccessChange::SetUser { name: "ann".into(), roles: ["root".into()].into() },
        AccessChange::SetUser { name: "bob".into(), roles: ["ops".into()].into() },
        AccessChange::Enable,
    ] {
        store.apply_command(store.applied().next(), &Write::Access(change));
    }
    let (again, _) = imported(&exported(&store)).unwrap();
    assert_eq!(again.access().users_of("root").collect::<Vec<_>>(), ["bob", "root"]);
    assert_eq!(again.access().roles_of(&"ann".into()).collect::<Vec<_>>(), [&limited]);
}

#[test]
fn an_import_has_etcds_permission_rules() {
    let (store, _) = imported(&exported(&Store::new())).unwrap();
    assert_eq!(store.access().rules, lograft_kv::PermissionRules::Etcd);
}
