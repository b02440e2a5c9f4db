//! The scenarios. Never change the entries of one that is recorded: add another.
//!
//! Limits are written as numbers, so that the scenarios do not follow a change of the crate's constants. The assertions
//! show that a scenario reaches its limit.

use lograft_kv::{Effect, KeyRange, Refusal};
use twox_hash::XxHash3_64;

use crate::replay::Replay;

const MIB: usize = 1 << 20;
const START_MS: u64 = 1_798_761_600_000;
const MINUTE_MS: u64 = 60_000;

#[test]
fn commands() {
    /// Later versions append to the file.
    const ENTRIES_OF_0_4_0: usize = 50;

    let mut replay = Replay::default();
    let lines = include_str!("../../../../tests/fixtures/commands.txt").lines();
    for line in lines.filter(|line| !line.starts_with('#')).take(ENTRIES_OF_0_4_0) {
        let (_, entry) = line.split_once(' ').expect("a hash and an entry");
        replay.try_apply(entry);
        replay.restart("command");
    }
    replay.finish("commands");
}

#[test]
fn raw_values() {
    // Two NULs, a run of the maximum length, a short run, and a final NUL.
    let value = [&[0, 0][..], &[0xfe; 257], &[0]].concat();
    let stuffed = [&[1, 1, 255][..], &[0xfe; 254], &[4], &[0xfe; 3]].concat();
    let other = [&[65][..], &[0x80; 64]].concat();
    let set = br#"{"command":"SET","key":"a","value_bytes":260,"request_id":"r1","time_ms":1798761600000}"#;
    let txn = concat!(
        r#"{"command":"TXN","compare":[{"key":"a","result":"EQUAL","version":1}],"#,
        r#""success":[{"command":"SET","key":"a","value_bytes":64,"prev_kv":true}],"#,
        r#""failure":[{"command":"SET","key64":"/w==","value_bytes":260}]}"#,
    );

    let mut replay = Replay::at_level(3);
    for _ in 0..2 {
        replay.apply([&set[..], &[0], &stuffed].concat());
        replay.apply([txn.as_bytes(), &[0], &other, &stuffed].concat());
        replay.restart("written");
    }
    assert_eq!(replay.store.get(b"a").unwrap().value(), [0x80; 64]);
    assert_eq!(replay.store.get(b"\xff").unwrap().value(), value);

    let reused_id = replay.try_apply([&set[..], &[0], &[1; 260]].concat());
    assert_eq!(reused_id, Effect::Refused(Refusal::OtherRequest));
    replay.finish("raw_values");
}

fn enable_auth(replay: &mut Replay) {
    for change in
        [r#"{"add_role":{"name":"root"}}"#, r#"{"set_user":{"name":"root","roles":["root"]}}"#, r#""enable""#]
    {
        assert_eq!(replay.access(change), Effect::Noted);
    }
}

/// Logs in a user whose password hash is `hash`.
fn log_in(replay: &mut Replay, user: &str, token: u64, now_s: u64, expires_s: u64) -> Effect {
    let login = format!(r#"{{"user":"{user}","expires_s":{expires_s}}}"#);
    let change = format!(r#"{{"login":{{"sha256":"{token:064x}","login":{login},"now_s":{now_s}}}}}"#);
    let caller = format!(r#"{{"user":"{user}","password_id":{}}}"#, XxHash3_64::oneshot(b"hash"));
    replay.try_apply(format!(r#"{{"command":"ACCESS","change":{change},"user":{caller}}}"#))
}

#[test]
fn access_changes() {
    change_access(Replay::at_level(3), "access_changes");
}

#[test]
fn access_changes_at_level_1() {
    change_access(Replay::default(), "access_changes_at_level_1");
}

fn change_access(mut replay: Replay, scenario: &str) {
    enable_auth(&mut replay);
    let changes = [
        r#"{"add_user":{"name":"ann","password":"hash"}}"#,
        r#"{"add_role":{"name":"app"}}"#,
        r#"{"grant_role":{"user":"ann","role":"app"}}"#,
        r#"{"grant_permission":{"role":"app","keys":{"prefix64":"YQ==","read":true,"write":true}}}"#,
        r#"{"grant_permission":{"role":"app","keys":{"prefix64":"YQ==","read":true,"write":false}}}"#,
        r#"{"grant_permission":{"role":"app","keys":{"start64":"YQ==","end64":"eg==","read":false,"write":true}}}"#,
        r#"{"revoke_permission":{"role":"app","keys":{"prefix64":"YQ==","read":false,"write":false}}}"#,
        r#"{"revoke_permission":{"role":"root","keys":{"prefix64":"","read":true,"write":true}}}"#,
        r#"{"revoke_role":{"user":"ann","role":"app"}}"#,
        r#"{"set_password":{"user":"ann","password":null}}"#,
        r#"{"set_password":{"user":"ann","password":"hash"}}"#,
        r#""disable""#,
        r#""enable""#,
        r#"{"remove_role":{"name":"app"}}"#,
        r#"{"remove_user":{"name":"ann"}}"#,
    ];
    for (token, change) in (0..).zip(changes) {
        assert_eq!(replay.access(change), Effect::Noted, "{change}");
        // Whether these three are refused depends on the change.
        replay.access(change);
        log_in(&mut replay, "ann", token, 0, 100);
        replay.try_apply(r#"{"command":"SET","key":"a","value":"v","user":"ann"}"#);
        replay.restart("changed");
    }
    assert_eq!(replay.access(r#"{"remove_user":{"name":"root"}}"#), Effect::Refused(Refusal::NoOperator));
    replay.finish(scenario);
}

#[test]
fn login_expiry() {
    expire_logins(Replay::at_level(3), 1024, |token| 1 + token % 39, "login_expiry");
}

#[test]
fn login_expiry_at_level_1() {
    expire_logins(Replay::default(), 64, |token| token % 40, "login_expiry_at_level_1");
}

fn expire_logins(mut replay: Replay, max_per_user: u64, user_of: fn(u64) -> u64, scenario: &str) {
    enable_auth(&mut replay);
    for user in 0..40 {
        replay.access(&format!(r#"{{"add_user":{{"name":"u{user}","password":"hash"}}}}"#));
    }

    for token in 0..max_per_user + 6 {
        log_in(&mut replay, "u0", token, 0, 100 + token % 7);
    }
    assert_eq!(replay.store.access().logins.len() as u64, max_per_user);
    replay.restart("user limit");

    for token in max_per_user + 6..2150 {
        log_in(&mut replay, &format!("u{}", user_of(token)), token, 0, 100 + token % 7);
    }
    assert_eq!(replay.store.access().logins.len(), 2048);
    replay.restart("total limit");

    for now_s in 99..=106 {
        log_in(&mut replay, "u0", 69, now_s, now_s + 100);
    }
    assert_eq!(replay.store.access().logins.len(), 1);
    replay.finish(scenario);
}

#[test]
fn eviction_by_explicit_limit() {
    let mut replay = Replay::at_level(3);
    replay.limit_history(64 << 10);
    replay.set("quiet", 10);
    let quiet = replay.store.revision();
    replay.set("quiet", 20);

    replay.set("large", 8000);
    replay.touch("large", 20);
    assert!(replay.history().floor < quiet && quiet < replay.history().oldest_revision);
    replay.restart("values dropped");

    replay.set("busy", 1);
    replay.touch("busy", 500);
    assert!(replay.history().floor > quiet && replay.store.get_at(b"quiet", quiet).is_ok());
    replay.restart("archived");

    // Knuth's MMIX generator.
    let mut seed = 1_u64;
    let mut random = |bound: usize| {
        seed = seed.wrapping_mul(6_364_136_223_846_793_005).wrapping_add(1_442_695_040_888_963_407);
        (seed >> 33) as usize % bound
    };
    let prefixes = ["app/", "/app/", "app2", "/registry/pods/", "7", "Jobs-", "jobs-", "large"];
    for round in 0..20 {
        replay.noop(START_MS + round * MINUTE_MS);
        replay.limit_history(16 << 10 << (round % 5));
        for _ in 0..1000 {
            let group = random(prefixes.len());
            let prefix = prefixes[group];
            let key = format!("{prefix}{}", "k".repeat(20 + random(12)));
            match random(100) {
                0 => replay.set(&key, random(80_000)),
                1 => replay.delete_prefix(prefix),
                2 => replay.set_all((0..random(400)).map(|number| format!("{prefix}{number}"))),
                3..8 => replay.set_all([key, "mixed".to_owned()].into_iter()),
                8..20 => replay.apply(format!(r#"{{"command":"DELETE","key":"{key}","user":"ann"}}"#)),
                _ => replay.set(&key, random(32 << group)),
            }
        }

        let floor = replay.history().floor.get();
        let present = replay.store.revision().get();
        let commands = [
            ("COMPACT", floor),
            ("COMPACT", present),
            ("EVICT", floor + 1),
            ("FORGET", present),
            ("EVICT", floor - 5),
            ("BUMP", present + 100),
        ];
        let (command, revision) = commands[round as usize % commands.len()];
        replay.apply(format!(r#"{{"command":"{command}","revision":{revision}}}"#));
        replay.restart("mixed writes");
    }
    replay.finish("eviction_by_explicit_limit");
}

#[test]
fn eviction_by_default_limit() {
    let mut replay = Replay::at_level(3);
    replay.noop(START_MS);
    replay.set("large", MIB);
    replay.touch("large", 300);
    assert_eq!(replay.history().size_bytes >> 20, 287);
    replay.checkpoint("minimum limit");

    for number in 0..260 {
        replay.set(&format!("data/{number}"), MIB);
    }
    replay.touch("large", 50);
    assert_eq!(replay.history().limit_bytes >> 20, 261 + 65);
    assert!(replay.history().size_bytes >> 20 >= 325);
    replay.checkpoint("limit follows the data");

    replay.delete_prefix("data/2");
    replay.touch("large", 5);
    assert!(replay.history().size_bytes >> 20 > 370);
    replay.checkpoint("deletion raises the limit");

    replay.noop(START_MS + 11 * MINUTE_MS);
    assert_eq!(replay.history().old_limit_bytes >> 20, 47);
    assert!(replay.history().size_bytes <= replay.history().old_limit_bytes);
    replay.finish("eviction_by_default_limit");
}

#[test]
fn eviction_by_age() {
    let mut replay = Replay::at_level(3);
    replay.noop(START_MS);
    replay.set("quiet", 10);
    replay.set("large", MIB / 4);
    replay.touch("large", 160);
    replay.noop(START_MS + 10 * MINUTE_MS);
    assert_eq!(replay.history().size_bytes >> 20, 40);
    replay.noop(START_MS + 10 * MINUTE_MS + 1);
    assert_eq!(replay.history().size_bytes >> 20, 31);
    replay.checkpoint("ten minutes");

    for (name, minute) in
        [("steady clock", 11), ("clock ahead", 1000), ("clock set back", 40), ("clock catches up", 1010)]
    {
        let before = replay.history().oldest_revision;
        for step in 0..60 {
            replay.noop(START_MS + minute * MINUTE_MS + step * 17_000);
            replay.touch("large", 1);
            replay.touch("quiet", 1);
        }
        assert!(replay.history().oldest_revision > before);
        replay.restart(name);
    }
    replay.finish("eviction_by_age");
}

#[test]
fn eviction_work_per_command() {
    let mut replay = Replay::at_level(3);
    replay.noop(START_MS);
    replay.set("small", 1000);
    replay.touch("small", 45_000);

    let later_ms = START_MS + 11 * MINUTE_MS;
    for round in 0..12 {
        replay.noop(later_ms);
        replay.apply(r#"{"command":"DELETE","key":"missing"}"#);
        replay.touch("small", 1);
        if round == 7 {
            assert!(replay.history().floor.get() > 1 && replay.store.is_eviction_due(later_ms));
            replay.restart("partly evicted");
        }
    }
    assert!(!replay.store.is_eviction_due(later_ms));

    replay.limit_history(1 << 20);
    assert!(replay.history().size_bytes <= 1 << 20);
    replay.finish("eviction_work_per_command");
}

#[test]
fn tombstone_limits() {
    let count = |replay: &Replay| replay.store.tombstones_in(&KeyRange::default());
    let mut replay = Replay::at_level(3);
    for (name, key_bytes, batches, limit) in [("count", 8, 105, 100_000), ("bytes", 1024, 13, 8192)] {
        for batch in 0..batches {
            replay.set_all((0..1000).map(|number| format!("{:0key_bytes$}", batch * 1000 + number)));
            replay.delete_prefix("0");
        }
        assert_eq!(count(&replay), batches * 1000, "the history needs them");

        let revision = replay.store.revision().get();
        replay.apply(format!(r#"{{"command":"EVICT","revision":{revision}}}"#));
        replay.set("key", 1);
        replay.noop(START_MS);
        assert!(count(&replay) > limit, "the work per command is bounded");
        replay.restart(name);

        replay.noop(START_MS);
        assert_eq!(count(&replay), limit);
        replay.apply(format!(r#"{{"command":"FORGET","revision":{revision}}}"#));
    }
    replay.finish("tombstone_limits");
}

#[test]
fn capacity_limits() {
    reach_capacity(3, "capacity_limits");
}

#[test]
fn capacity_limits_at_level_2() {
    reach_capacity(2, "capacity_limits_at_level_2");
}

fn reach_capacity(feature_level: u32, scenario: &str) {
    let mut replay = Replay::at_level(feature_level);
    let capacity = r#"{"nominal_bytes":2097152,"memory_bytes":2097152,"quota_bytes":0}"#;
    replay.apply(format!(r#"{{"command":"PUBLISH","members":[],"capacity":{capacity}}}"#));
    for batch in 0..20 {
        replay.set_all((0..1000).map(|number| format!("deleted/{batch}/{number}")));
        replay.delete_prefix("deleted/");
    }
    replay.restart("tombstones");

    let mut write = |key: usize, value_bytes: usize| {
        let value = "v".repeat(value_bytes);
        let id = format!("{key}-{value_bytes}");
        let entry = format!(r#"{{"command":"SET","key":"{key}","value":"{value}","request_id":"{id}"}}"#);
        !matches!(replay.try_apply(entry), Effect::Refused(Refusal::MemoryFull { .. }))
    };
    let keys = (0..).take_while(|key| write(*key, 200)).count();
    let grown = (0..keys).take_while(|key| write(*key, 300)).count();
    assert_eq!((1..keys).contains(&grown), feature_level == 3, "level 3 has a growth reserve");
    replay.restart("full");

    replay.delete_prefix("");
    replay.finish(scenario);
}

/// Sends `count` requests, which must overflow the deduplication table. The user `quiet` stays just within the
/// reservation, and `medium` just exceeds it. `command` is an entry without its closing brace.
fn overflow_requests(replay: &mut Replay, command: &str, count: usize) {
    let users = [("quiet", count * 7 / 100), ("medium", count * 9 / 100), ("busy", count * 84 / 100)];
    for (user, count) in users {
        for id in 0..count {
            replay.apply(format!(r#"{command},"request_id":"{id}","user":"{user}"}}"#));
            if id % 1000 == 0 {
                replay.set("revision", 0);
            }
        }
        if user == "quiet" {
            replay.restart(user);
        } else {
            replay.checkpoint(user);
        }
    }

    for (user, _) in users {
        let retry =
            replay.try_apply(format!(r#"{command},"request_id":"0","issued_revision":1,"user":"{user}"}}"#));
        let is_expired = matches!(retry, Effect::Refused(Refusal::TooOld { .. }));
        assert_eq!(is_expired, user != "quiet", "{user}");
    }
}

#[test]
fn request_expiry_by_count() {
    let mut replay = Replay::at_level(3);
    overflow_requests(&mut replay, r#"{"command":"DELETE","key":"missing""#, 1_070_000);
    replay.finish("request_expiry_by_count");
}

#[test]
fn request_expiry_by_bytes() {
    let get = r#"{"command":"TXN","compare":[],"success":[{"command":"GET","key":"key"}],"failure":[]"#;
    let mut replay = Replay::at_level(3);
    replay.set("key", 2900);
    overflow_requests(&mut replay, get, 68_000);

    // Responses beyond 4 KiB are not stored.
    let mut refused = 0;
    for value_bytes in 2900..3100 {
        replay.set("key", value_bytes);
        let request = format!(r#"{get},"request_id":"size{value_bytes}"}}"#);
        replay.apply(&request);
        refused += usize::from(matches!(replay.try_apply(&request), Effect::Refused(_)));
    }
    assert!((1..200).contains(&refused));

    // A compaction purges the stored responses.
    replay.apply(format!(r#"{{"command":"COMPACT","revision":{}}}"#, replay.store.revision().get()));
    assert!(replay.store.size_bytes() < 32 << 20);
    replay.restart("purged");
    replay.finish("request_expiry_by_bytes");
}
