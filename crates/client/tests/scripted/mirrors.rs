//! Tests that a mirror always equals the keys at one revision.

use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};
use std::os::unix::net::UnixListener;
use std::time::Duration;

use lograft_client::{Client, Error, Snapshot};
use lograft_harness::balancer::Balancer;
use lograft_harness::until;

use super::setup::{LONG, Log, Users, behind_proxy, connect, node, soon};

/// Sets keys under `m/` whose values fill many watch responses. Returns the last revision.
async fn fill(client: &Client, byte: u8) -> u64 {
    let mut revision = 0;
    for number in 0..30 {
        revision = client.set(format!("m/{number:02}"), vec![byte; 100_000]).await.unwrap();
    }
    revision
}

async fn assert_is_exact(client: &Client, snapshot: &Snapshot) {
    let listed = client.list("m/").at_revision(snapshot.revision()).await.unwrap();
    assert!(snapshot.iter().eq(&listed), "the mirror differs at revision {}", snapshot.revision());
}

#[tokio::test]
async fn a_mirror_follows_its_prefix_and_a_snapshot_never_changes() {
    let (_port, client) = node().await;
    let mut mirror = client.mirror("m/").await.unwrap();
    let empty = mirror.snapshot();
    let mut clone = mirror.clone();
    client.set("other", "").await.unwrap();
    let revision = client.txn().set("m/a", "1").set(b"m/\xff", b"\xfe").await.unwrap().revision();
    let both = soon(mirror.changed()).await.unwrap();
    assert_eq!((both.len(), both.revision()), (2, revision));
    assert_eq!(both.get(b"m/\xff").unwrap().value(), b"\xfe");
    assert_eq!(soon(clone.changed()).await.as_ref(), Ok(&both));
    drop(mirror);
    client.delete("m/a").await.unwrap();
    assert_eq!(soon(clone.changed()).await.unwrap().get("m/a"), None);
    assert!(empty.is_empty() && both.get("m/a").is_some());
}

#[tokio::test]
async fn a_revision_in_several_fragments_appears_at_once() {
    let (_port, client) = node().await;
    for batch in 0..10 {
        let keys = (0..100).map(|number| format!("m/{batch}/{number:04000}"));
        keys.fold(client.txn(), |txn, key| txn.set(key, "")).await.unwrap();
    }
    let mut mirror = client.mirror("m/").await.unwrap();
    assert_eq!(mirror.snapshot().len(), 1000);
    // The deleted keys add up to 4 MB, and a response has at most 3 MiB.
    let (changed, deleted) = tokio::join!(soon(mirror.changed()), client.delete_prefix("m/"));
    assert_eq!((changed.unwrap().len(), deleted), (0, Ok(1000)));
}

#[tokio::test]
async fn a_load_in_several_batches_shows_no_half_transaction() {
    let (port, client) = node().await;
    fill(&client, 0).await;
    let load = connect(port.address);
    let write = async {
        for round in 0.. {
            // These are the first and the last key.
            client.txn().set("m/!", format!("{round}")).set("m/~", format!("{round}")).await.unwrap();
        }
    };
    let follow = async {
        let mut mirror = load.mirror("m/").await.unwrap();
        let mut snapshots = vec![mirror.snapshot()];
        for _ in 0..3 {
            snapshots.push(mirror.changed().await.unwrap());
        }
        snapshots
    };
    let snapshots = tokio::select! {
        () = write => unreachable!(),
        snapshots = soon(follow) => snapshots,
    };
    for snapshot in snapshots {
        assert_is_exact(&client, &snapshot).await;
    }
}

#[tokio::test]
async fn a_coalesced_diff_appears_at_once() {
    let (port, client) = node().await;
    fill(&client, 0).await;
    let proxy = Balancer::start(&[port.address]).await;
    let mut mirror = connect(&proxy.address).mirror("m/").await.unwrap();
    proxy.set_up(0, false);
    fill(&client, 1).await;
    client.delete("m/07").await.unwrap();
    let last = client.set("m/00", "overwritten twice").await.unwrap();
    client.raw().compact(last).await.unwrap();
    assert_eq!(mirror.snapshot().len(), 30, "a disconnected mirror keeps its state");
    proxy.set_up(0, true);
    let snapshot = soon(mirror.changed()).await.unwrap();
    assert_eq!(snapshot.revision(), last);
    assert_is_exact(&client, &snapshot).await;
}

#[tokio::test]
async fn a_mirror_waits_for_any_revision() {
    let (_port, client) = node().await;
    let mirror = client.mirror("m/").await.unwrap();
    let own = client.set("m/a", "1").await.unwrap();
    assert!(soon(mirror.wait_for(own)).await.unwrap().get("m/a").is_some());
    // With one progress notification for each, these would time out.
    soon(async {
        for _ in 0..10 {
            let elsewhere = client.set("other", "").await.unwrap();
            assert_eq!(mirror.wait_for(elsewhere).await.unwrap().revision(), elsewhere);
        }
    })
    .await;
    let next = mirror.snapshot().revision() + 1;
    let (reached, _) = tokio::join!(soon(mirror.wait_for(next)), client.delete("m/a"));
    assert!(reached.unwrap().is_empty());
}

#[tokio::test]
async fn a_snapshot_is_deserialized_with_the_types_that_its_reader_asks_for() {
    #[derive(Debug, PartialEq, serde::Deserialize)]
    struct Database {
        port: u16,
        password: String,
        ratio: f64,
        hosts: Vec<String>,
        weights: Vec<u8>,
        limit: Option<u32>,
    }
    type Settings = std::collections::BTreeMap<String, Database>;

    let (_port, client) = node().await;
    let snapshot = async |prefix| client.mirror(prefix).await.unwrap().snapshot();
    for pair in ["port=5432", "password=1234", "ratio=0.50", r#"hosts=["a b"]"#, "weights/0=7", "limit="] {
        let (name, value) = pair.split_once('=').unwrap();
        client.set(format!("m/db/{name}"), value).await.unwrap();
    }
    let hosts = vec!["a b".to_owned()];
    let expected =
        Database { port: 5432, password: "1234".into(), ratio: 0.5, hosts, weights: vec![7], limit: None };
    assert_eq!(snapshot("m/").await.nested::<Settings>().unwrap()["db"], expected);
    let guessed = serde_json::json!(
        {"port": 5432, "password": 1234, "ratio": "0.50", "hosts": ["a b"], "weights": {"0": 7}, "limit": ""}
    );
    assert_eq!(snapshot("m/db/").await.nested(), Ok(guessed));

    for (key, prefix, problem) in
        [("m/db/port", "m/", "db.port: invalid type"), ("m/db", "m/", "also a key"), ("m", "m", "a slash")]
    {
        client.set(key, "text").await.unwrap();
        let error = snapshot(prefix).await.nested::<Settings>().unwrap_err();
        assert!(matches!(&error, Error::Decode(why) if why.contains(problem)), "{error}");
    }
}

#[tokio::test]
async fn after_an_outage_a_mirror_keeps_its_whole_state_until_leased_keys_return_or_the_grace_ends() {
    let (port, other) = node().await;
    let (client, proxy, mut log) = behind_proxy(&port).await;
    let register = async |key: &str| other.set(key, "up").ttl(LONG).await.unwrap();
    for key in ["m/1", "m/2"] {
        register(key).await;
    }
    let mut mirror = client.mirror("m/").await.unwrap();

    for returns in [true, false] {
        let before = mirror.snapshot();
        proxy.set_up(0, false);
        log.expect("not current").await;
        // The outage must be longer than a failover.
        tokio::time::sleep(Duration::from_secs(2)).await;
        port.script.expire("m/1");
        other.set("m/setting", returns.to_string()).await.unwrap();
        proxy.set_up(0, true);
        until("it holds back", async || {
            mirror.stale().is_some_and(|stale| stale.error.to_string().contains("may return"))
        })
        .await;
        assert_eq!(mirror.snapshot(), before);

        if returns {
            register("m/1").await;
        }
        let after = soon(mirror.changed()).await.unwrap();
        assert_eq!(after.get("m/1").is_some(), returns);
        assert_is_exact(&other, &after).await;
        log.expect("current again").await;

        // A key that leaves on purpose is not held back, even during the grace.
        soon(mirror.wait_for(register("m/3").await)).await.unwrap();
        let unlisted = other.txn().delete("m/3").await.unwrap().revision();
        soon(mirror.wait_for(unlisted)).await.unwrap();
        soon(mirror.changed()).await.unwrap();
        log.assert_is_empty();
    }

    // The grace is over, so this key leaves at once, and the mirror is never stale.
    port.script.expire("m/2");
    until("the key leaves", async || mirror.snapshot().get("m/2").is_none()).await;
    assert_eq!(soon(mirror.changed()).await.unwrap().len(), 1);
    log.assert_is_empty();
}

#[tokio::test]
async fn a_key_that_expires_while_the_connection_is_stalled_is_held_back() {
    let (port, other) = node().await;
    let (client, proxy, mut log) = behind_proxy(&port).await;
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("mirror");
    let lease = other.lease(LONG).await.unwrap();
    other.set("m/1", "up").lease(&lease).await.unwrap();
    drop(other.mirror("m/").file(&path).await.unwrap());
    let running = client.mirror("m/").await.unwrap();

    proxy.set_stalled(true);
    let starting = tokio::spawn(client.mirror("m/").file(&path).into_future());
    port.script.expire("m/1");
    // The outage is too short to end the connection, or to fail the start.
    tokio::time::sleep(Duration::from_secs(4)).await;
    proxy.set_stalled(false);

    log.expect("may return").await;
    for mirror in [soon(starting).await.unwrap().unwrap(), running] {
        until("it holds back", async || mirror.stale().is_some()).await;
        assert_eq!(mirror.snapshot().len(), 1);
    }
}

#[tokio::test]
async fn a_mirror_opens_from_its_file_while_the_cluster_is_unreachable() {
    let (port, other) = node().await;
    let (client, proxy, mut log) = behind_proxy(&port).await;
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("mirror");
    let dead = Client::connect(&super::dead().await).unwrap();
    let from_file = async || dead.mirror("m/").file(&path).await.map(|mirror| mirror.snapshot());
    assert!(from_file().await.unwrap_err().is_transient(), "there is no file yet");

    let first = other.mirror("m/").file(&path).await.unwrap();
    assert_eq!(from_file().await, Ok(first.snapshot()));
    assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o777, 0o600);
    let written = soon(first.wait_for(other.set(b"m/\xff", b"\xfe").await.unwrap())).await.unwrap();
    until("the change is saved", async || from_file().await.unwrap().iter().eq(written.iter())).await;
    drop(first);

    proxy.set_up(0, false);
    let mut second = client.mirror("m/").file(&path).await.unwrap();
    assert!(second.stale().is_some() && second.current().unwrap().iter().eq(written.iter()));
    other.txn().delete(b"m/\xff").set("m/new", "").await.unwrap();
    proxy.set_up(0, true);
    assert_is_exact(&other, &soon(second.changed()).await.unwrap()).await;
    log.expect("current again").await;
    until("the change is saved", async || from_file().await.unwrap().get("m/new").is_some()).await;
    drop(second);

    let (dead, mut log) = Log::attach(&dead);
    assert!(dead.mirror("other/").file(&path).await.is_err());
    log.expect("belongs to another prefix").await;
    let mut bytes = fs::read(&path).unwrap();
    *bytes.last_mut().unwrap() ^= 1;
    for corrupt in [&bytes[..], &[]] {
        fs::write(&path, corrupt).unwrap();
        assert!(dead.mirror("m/").file(&path).await.is_err());
        log.expect("is corrupt").await;
    }
    assert_eq!(fs::read_dir(dir.path()).unwrap().count(), 1, "no temporary file is left");
}

#[tokio::test]
async fn a_denial_deletes_the_file_and_an_unwritable_file_only_warns() {
    let (port, _) = node().await;
    let users = Users::enable(&port).await;
    let (ann, mut log) = Log::attach(&users.ann);
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("missing/mirror");
    let mirror = ann.mirror("m/").file(&path).await.unwrap();
    log.expect("not up to date").await;
    fs::create_dir(path.parent().unwrap()).unwrap();
    log.expect("up to date again").await;

    users.restrict("other/").await;
    until("the file is deleted", async || !path.exists()).await;
    users.restrict("m/").await;
    until("the file is written again", async || path.exists()).await;
    drop(mirror);
    users.restrict("other/").await;
    assert!(matches!(ann.mirror("m/").file(&path).await, Err(Error::Denied(_))));
    assert!(!path.exists());
}

/// What release 0.6 has written for the prefix `m/` and the key `m/a`.
const FILE_OF_0_6: &[u8] =
    b"\x0a\x0a\xd4\x89\x0a\x02\x20\x02\x12\x0e\x18\x02\x20\x02\x28\x01\x4a\x03m/a\x52\x011";

#[tokio::test]
async fn a_mirror_refuses_a_path_that_has_anything_but_a_mirror_file() {
    let (_port, client) = node().await;
    let dir = tempfile::tempdir().unwrap();
    let path = |name: &str| dir.path().join(name);
    let with_more = [FILE_OF_0_6, b"\x78\x01"].concat();
    let files: [(&str, &[u8]); 4] = [
        ("json", b"{\"workers\": 4}\n"),
        ("short", b"1\n"),
        ("protobuf", b"abcd\n\x02 \x02x1"),
        ("more", &with_more),
    ];
    for (name, contents) in files {
        fs::write(path(name), contents).unwrap();
    }
    fs::create_dir(path("directory")).unwrap();
    UnixListener::bind(path("socket")).unwrap();
    symlink("json", path("link")).unwrap();
    symlink("missing", path("dangling")).unwrap();

    let names = ["json", "short", "protobuf", "more", "directory", "socket", "link", "dangling"];
    for client in [client, Client::connect(&super::dead().await).unwrap()] {
        for name in names {
            let opened = client.mirror("m/").file(path(name)).await;
            assert!(matches!(opened, Err(Error::Invalid(_))), "{name}: {opened:?}");
        }
    }
    for (name, contents) in files {
        assert_eq!(fs::read(path(name)).unwrap(), contents);
    }
    assert_eq!(fs::read_dir(&dir).unwrap().count(), names.len());
}

#[tokio::test]
async fn a_mirror_replaces_an_empty_file_and_that_of_any_mirror() {
    let (_port, client) = node().await;
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("mirror");
    let dead = Client::connect(&super::dead().await).unwrap();
    fs::write(&path, FILE_OF_0_6).unwrap();
    let old = dead.mirror("m/").file(&path).await.unwrap().snapshot();
    assert_eq!(old.get("m/a").unwrap().value(), b"1");

    for contents in [FILE_OF_0_6, b"", b"lograft mirror\0\x01corrupt", b"lograft mirror\0\x02newer"] {
        fs::write(&path, contents).unwrap();
        let written = client.mirror("other/").file(&path).await.unwrap().snapshot();
        assert_eq!(dead.mirror("other/").file(&path).await.unwrap().snapshot(), written);
    }
}

#[tokio::test]
async fn a_file_that_takes_the_place_of_a_mirror_file_is_neither_replaced_nor_deleted() {
    let (port, _) = node().await;
    let users = Users::enable(&port).await;
    let dir = tempfile::tempdir().unwrap();
    for is_denied in [false, true] {
        let path = dir.path().join(is_denied.to_string());
        let (ann, mut log) = Log::attach(&users.ann);
        let _mirror = ann.mirror("m/").file(&path).await.unwrap();
        fs::write(&path, "settings").unwrap();
        if is_denied {
            users.restrict("other/").await;
        } else {
            users.root.set("m/a", "1").await.unwrap();
        }
        log.expect("no mirror has written").await;
        assert_eq!(fs::read(&path).unwrap(), b"settings");
        fs::remove_file(&path).unwrap();
        log.expect("up to date again").await;
    }
}

#[tokio::test]
async fn a_mirror_keeps_a_symbolic_link_and_writes_its_target() {
    let (port, _) = node().await;
    let users = Users::enable(&port).await;
    let dir = tempfile::tempdir().unwrap();
    let [link, target] = ["link", "target"].map(|name| dir.path().join(name));
    fs::write(&target, "").unwrap();
    symlink("target", &link).unwrap();
    let _mirror = users.ann.mirror("m/").file(&link).await.unwrap();
    let is_empty = || fs::read(&target).unwrap().is_empty();
    assert!(!is_empty());

    users.restrict("other/").await;
    until("the denial empties the file", async || is_empty()).await;
    users.restrict("m/").await;
    until("the file is written again", async || !is_empty()).await;
    assert!(link.is_symlink());
}
