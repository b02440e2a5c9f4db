//! Tests watches as streams of changes.

use lograft_client::{Change, Error, Watch};

use super::setup::{Users, behind_proxy, node, soon};

/// Reads changes, and formats them as `KEY=VALUE`, `-KEY` or `reset`.
async fn read(watch: &mut Watch, count: usize) -> Vec<String> {
    let mut changes = Vec::new();
    for _ in 0..count {
        changes.push(match soon(watch.next()).await.unwrap().unwrap() {
            Change::Set(entry) => format!("{}={}", entry.key().escape_ascii(), entry.value().escape_ascii()),
            Change::Delete { key, .. } => format!("-{}", key.escape_ascii()),
            Change::Reset => "reset".to_owned(),
        });
    }
    changes
}

#[tokio::test]
async fn a_started_watch_reports_every_later_change_in_its_range() {
    let (_port, client) = node().await;
    client.set("a/old", "0").await.unwrap();
    let mut prefix = client.watch_prefix("a/").start().await.unwrap();
    let mut initial = client.watch_prefix("a/").initial().start().await.unwrap();
    let mut one = client.watch(b"a/\xff").start().await.unwrap();
    client.txn().set("b", "").set("a/1", "1").set(b"a/\xff", b"\xfe").await.unwrap();
    client.delete(b"a/\xff").await.unwrap();
    let changes = ["a/1=1", r"a/\xff=\xfe", r"-a/\xff"];
    assert_eq!(read(&mut prefix, 3).await, changes);
    assert_eq!(read(&mut initial, 5).await, [&["reset", "a/old=0"][..], &changes].concat());
    assert_eq!(read(&mut one, 2).await, changes[1..]);
}

#[tokio::test]
async fn a_position_never_includes_an_unread_change() {
    let (_port, client) = node().await;
    client.set("a", "1").await.unwrap();
    client.txn().set("b", "2").set("c", "2").await.unwrap();
    let last = client.set("d", "3").await.unwrap();
    let changes = ["a=1", "b=2", "c=2", "d=3"];
    let mut watch = client.watch_prefix("").resume(0).start().await.unwrap();
    // In the middle of the transaction, the position is still that before it.
    for first_repeated in [0, 1, 1, 3] {
        let stored = watch.position().unwrap().to_string();
        let mut resumed = client.watch_prefix("").resume(stored);
        assert_eq!(read(&mut resumed, 4 - first_repeated).await, changes[first_repeated..]);
        read(&mut watch, 1).await;
    }
    assert_eq!(watch.position(), Some(&last.into()));

    let mut initial = client.watch_prefix("").initial();
    read(&mut initial, 4).await;
    assert_eq!(initial.position(), Some(&"0".into()), "one key is unread, so a resumed watch starts over");
    read(&mut initial, 1).await;
    assert_eq!(initial.position(), Some(&last.into()));
}

#[tokio::test]
async fn a_watch_behind_the_history_marks_the_gap_with_a_reset_unless_it_is_exact() {
    let (_port, client) = node().await;
    client.set("kept", "0").await.unwrap();
    let first = client.set("k", "1").await.unwrap();
    client.set("k", "2").await.unwrap();
    let last = client.set("k", "3").await.unwrap();
    client.raw().compact(last).await.unwrap();
    assert_eq!(read(&mut client.watch_prefix("k").resume(first), 3).await, ["reset", "k=3", "kept=0"]);
    let mut idle = client.watch("kept").resume(first).start().await.unwrap();
    client.delete("kept").await.unwrap();
    assert_eq!(read(&mut idle, 1).await, ["-kept"], "it has missed nothing");
    let mut exact = client.watch("k").resume(first).exact();
    assert!(matches!(exact.next().await, Some(Err(Error::Compacted(_)))));
    assert_eq!(exact.next().await, None);
    // The cluster has not reached this position, so it is from before a restore.
    assert_eq!(read(&mut client.watch("k").resume(last + 100), 2).await, ["reset", "k=3"]);
}

#[tokio::test]
async fn a_watch_ends_after_a_permanent_error() {
    let (port, client) = node().await;
    for mut invalid in [client.watch(""), client.watch("k").resume("nonsense")] {
        assert!(matches!(invalid.next().await, Some(Err(Error::Invalid(_)))));
        assert_eq!(invalid.next().await, None);
    }
    assert!(matches!(client.watch("").start().await, Err(Error::Invalid(_))));
    let users = Users::enable(&port).await;
    let mut watch = users.ann.watch("k").start().await.unwrap();
    users.restrict("other/").await;
    assert!(matches!(soon(watch.next()).await, Some(Err(Error::Denied(_)))));
    assert_eq!(watch.next().await, None);
}

#[tokio::test]
async fn a_snapshot_in_several_responses_is_not_a_gap() {
    let (_port, client) = node().await;
    for number in 0..40 {
        client.set(format!("k{number}"), vec![b'v'; 100_000]).await.unwrap();
    }
    let mut watch = client.watch_prefix("k").initial();
    let changes = read(&mut watch, 41).await;
    assert_eq!(changes.iter().rposition(|change| change == "reset"), Some(0));
    client.delete("k1").await.unwrap();
    assert_eq!(read(&mut watch, 1).await, ["-k1"]);
}

#[tokio::test]
async fn changes_during_a_snapshot_are_not_a_gap_but_a_later_gap_is_one() {
    let (port, writer) = node().await;
    let set_all = async |byte: u8| {
        let mut revision = 0;
        for number in 0..200 {
            revision = writer.set(format!("k{number:03}"), vec![byte; 100_000]).await.unwrap();
        }
        revision
    };
    let resets_until = async |watch: &mut Watch, revision: u64| {
        let mut resets = 0;
        while watch.position() != Some(&revision.into()) {
            resets += usize::from(soon(watch.next()).await.unwrap().unwrap() == Change::Reset);
        }
        resets
    };
    set_all(b'a').await;
    let (client, proxy, _log) = behind_proxy(&port).await;
    let mut watch = client.watch_prefix("k").initial().start().await.unwrap();
    proxy.set_stalled(true);
    let revision = set_all(b'b').await;
    proxy.set_stalled(false);
    assert_eq!(resets_until(&mut watch, revision).await, 1);

    proxy.set_up(0, false);
    let revision = set_all(b'c').await;
    writer.raw().compact(revision).await.unwrap();
    proxy.set_up(0, true);
    assert_eq!(resets_until(&mut watch, revision).await, 1);
}
