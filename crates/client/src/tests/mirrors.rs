//! Tests of a mirror's parser, overrides and file.

use std::fs;
use std::os::unix::fs::{PermissionsExt, symlink};

use serde::Deserialize;
use tempfile::tempdir;
use tokio::time::{sleep, timeout};

use super::{HOUR, SECOND, at_once, connect, node};
use crate::v1::change_auth_request::Change;
use crate::{Client, Error, Snapshot, token, v1};

/// What release 0.6 has written for the prefix `m/` and the key `m/a`.
const FILE_OF_0_6: &[u8] =
    b"\x0a\x0a\xd4\x89\x0a\x02\x20\x02\x12\x0e\x18\x02\x20\x02\x28\x01\x4a\x03m/a\x52\x011";

#[derive(Debug, Deserialize)]
struct Settings {
    limit: u32,
    address: Option<std::net::IpAddr>,
}

fn pairs(snapshot: &Snapshot) -> Vec<String> {
    snapshot.iter().map(|entry| format!("{}={}", entry.key_text().unwrap(), entry.text().unwrap())).collect()
}

#[tokio::test(start_paused = true)]
async fn an_invalid_state_keeps_the_last_valid_value_and_is_reported_without_values() {
    let (_port, client, _) = node().await;
    client.set("m/limit", "1").await.unwrap();
    let settings = client.mirror("m/").parse::<Settings>().await.unwrap();
    for key in ["m/limit", "m/address"] {
        let valid = settings.snapshot();
        let revision = client.set(key, "hunter2").await.unwrap();
        let message = at_once(settings.wait_for(revision)).await.unwrap_err().to_string();
        assert!(message.contains(key) && !message.contains("hunter2"), "{message}");
        assert_eq!((settings.snapshot(), settings.value().address), (valid, None));

        let corrected = client.txn().set("m/limit", "2").delete("m/address").await.unwrap();
        at_once(settings.wait_for(corrected.revision())).await.unwrap();
        assert_eq!((settings.value().limit, settings.rejection()), (2, None));
    }
}

#[tokio::test(start_paused = true)]
async fn a_restart_during_a_mistake_gets_the_last_valid_value_from_the_file() {
    let (_port, client, _) = node().await;
    let dir = tempdir().unwrap();
    let open = || client.mirror("m/").file(dir.path().join("mirror")).parse::<Settings>();
    client.set("m/limit", "1").await.unwrap();
    let _running = open().await.unwrap();
    for limit in ["2", "wrong"] {
        client.set("m/limit", limit).await.unwrap();
        sleep(SECOND).await;
    }

    let restarted = open().await.unwrap();
    assert_eq!(restarted.value().limit, 2);
    assert!(restarted.rejection().is_some());
    assert!(matches!(client.mirror("m/").parse::<Settings>().await, Err(Error::Decode(_))));
}

#[tokio::test(start_paused = true)]
async fn a_large_file_is_rewritten_less_often() {
    let (_port, client, _) = node().await;
    let dir = tempdir().unwrap();
    let path = dir.path().join("mirror");
    let _mirror = client.mirror("m/").file(&path).await.unwrap();
    let size_bytes = || fs::metadata(&path).unwrap().len();
    sleep(SECOND).await;
    client.set("m/large", "x".repeat(1 << 20)).await.unwrap();
    sleep(SECOND / 10).await;
    client.delete("m/large").await.unwrap();

    sleep(SECOND / 4).await;
    assert!(size_bytes() > 1 << 20);
    sleep(SECOND).await;
    assert!(size_bytes() < 1 << 10);
}

#[tokio::test(start_paused = true)]
async fn the_last_override_wins_for_as_long_as_it_exists() {
    let (_port, client, _) = node().await;
    client.txn().set("m/k", "base").set("zone/k", "zone").set("host/k", "host").await.unwrap();
    let mut mirror = client.mirror("m/").overrides(["zone/", "host/"]).await.unwrap();
    assert_eq!(pairs(&mirror.snapshot()), ["m/k=host"]);
    for (deleted, shown) in [("host/k", &["m/k=zone"][..]), ("zone/k", &["m/k=base"]), ("m/k", &[])] {
        client.delete(deleted).await.unwrap();
        assert_eq!(pairs(&at_once(mirror.changed()).await.unwrap()), shown);
    }

    for invalid in ["host", "m/host/"] {
        assert!(
            matches!(client.mirror("m/").overrides([invalid]).await, Err(Error::Invalid(_))),
            "{invalid}"
        );
    }
}

#[tokio::test(start_paused = true)]
async fn a_mirror_opens_from_its_file_in_an_outage_and_then_keeps_an_expired_key_for_its_grace() {
    let (port, client, network) = node().await;
    let dir = tempdir().unwrap();
    let path = dir.path().join("mirror");
    let lease = client.lease(HOUR).await.unwrap();
    client.set("m/a", "1").lease(&lease).await.unwrap();
    drop(client.mirror("m/").file(&path).await.unwrap());

    network.is_down.set(true);
    let mut mirror = connect(&port).mirror("m/").file(&path).await.unwrap();
    assert_eq!(pairs(&mirror.snapshot()), ["m/a=1"]);
    assert!(mirror.stale().is_some());

    port.script.expire("m/a");
    network.is_down.set(false);
    sleep(3 * SECOND).await;
    client.set("m/b", "2").await.unwrap();
    assert!(timeout(SECOND, mirror.changed()).await.is_err(), "a later change does not end the grace");
    assert_eq!(pairs(&timeout(5 * SECOND, mirror.changed()).await.unwrap().unwrap()), ["m/b=2"]);
}

#[tokio::test(start_paused = true)]
async fn a_file_of_0_6_is_read_and_replaced_by_a_private_one() {
    let (port, client, network) = node().await;
    let dir = tempdir().unwrap();
    let path = dir.path().join("mirror");
    fs::write(&path, FILE_OF_0_6).unwrap();
    network.is_down.set(true);
    assert_eq!(pairs(&connect(&port).mirror("m/").file(&path).await.unwrap().snapshot()), ["m/a=1"]);

    network.is_down.set(false);
    let _mirror = client.mirror("m/").file(&path).await.unwrap();
    assert_ne!(fs::read(&path).unwrap(), FILE_OF_0_6);
    assert_eq!(fs::metadata(&path).unwrap().permissions().mode() & 0o077, 0);
}

#[tokio::test(start_paused = true)]
async fn a_mirror_never_replaces_what_no_mirror_has_written() {
    let (_port, client, _) = node().await;
    let dir = tempdir().unwrap();
    let path = |name: &str| dir.path().join(name);
    fs::write(path("json"), "{\"workers\": 4}\n").unwrap();
    fs::write(path("protobuf"), [FILE_OF_0_6, b"\x78\x01"].concat()).unwrap();
    fs::create_dir(path("directory")).unwrap();
    symlink("missing", path("dangling")).unwrap();
    for name in ["json", "protobuf", "directory", "dangling"] {
        assert!(matches!(client.mirror("m/").file(path(name)).await, Err(Error::Invalid(_))), "{name}");
    }

    let _mirror = client.mirror("m/").file(path("mirror")).await.unwrap();
    fs::write(path("mirror"), "settings").unwrap();
    client.set("m/a", "1").await.unwrap();
    sleep(SECOND).await;
    assert_eq!(fs::read(path("mirror")).unwrap(), b"settings");
}

#[tokio::test(start_paused = true)]
async fn a_denial_deletes_the_file() {
    let (port, client, _) = node().await;
    let dir = tempdir().unwrap();
    let path = dir.path().join("mirror");
    let _mirror = client.mirror("m/").file(&path).await.unwrap();
    let copy = fs::read(&path).unwrap();

    let token = token::new();
    let root = Client::builder().endpoints(&port.address.to_string()).token(&token).build().unwrap();
    let sha256 = token::digest(&token).unwrap();
    for change in [
        Change::SetRole(v1::Role { name: "root".into(), operator: true, ..Default::default() }),
        Change::SetUser(v1::User { name: "root".into(), roles: vec!["root".into()], ..Default::default() }),
        Change::AddToken(v1::Token { user: "root".into(), sha256, ..Default::default() }),
        Change::Enabled(true),
    ] {
        root.raw().change_auth(change).await.unwrap();
    }
    sleep(SECOND).await;
    assert!(!path.exists());

    fs::write(&path, copy).unwrap();
    assert!(matches!(client.mirror("m/").file(&path).await, Err(Error::Denied(_))));
    assert!(!path.exists());
}
