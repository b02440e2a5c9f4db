//! A full disk: writes are rejected with a clear error, everything else works, and the node recovers.

use std::fs;
use std::io::Write;
use std::path::{Path, PathBuf};
use std::process::Command;

use lograft::proto::v1;
use lograft_harness::process::{Cluster, run};
use lograft_harness::{TIMEOUT, pause};
use tokio::time::{Instant, timeout};
use tonic::Code;

/// A small file system in memory. Dropping it unmounts it.
pub(crate) struct SmallDisk(PathBuf);

impl SmallDisk {
    pub(crate) fn mount(at: &Path, options: &str) -> Self {
        std::fs::create_dir_all(at).expect("a directory");
        mount(at, options);
        Self(at.to_owned())
    }

    pub(crate) fn path(&self) -> &Path {
        &self.0
    }

    pub(crate) fn grow(&self) {
        mount(&self.0, "remount,size=256m");
    }
}

impl Drop for SmallDisk {
    fn drop(&mut self) {
        // Unmount lazily: a node that is still running may have open files there.
        let _ = Command::new("umount").arg("-l").arg(&self.0).status();
    }
}

fn mount(at: &Path, options: &str) {
    let mut command = Command::new("mount");
    command.args(["-t", "tmpfs", "-o", options, "tmpfs"]).arg(at);
    assert!(command.status().expect("mount runs").success(), "only root can mount");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "mounts file systems, needs root: cargo test --test integration -- --ignored full_disk"]
async fn a_full_disk_rejects_writes_serves_reads_and_recovers() {
    let mut cluster = Cluster::new(3);
    let disks: Vec<_> = cluster
        .nodes
        .iter_mut()
        .map(|node| {
            let disk = SmallDisk::mount(&node.data_dir.with_extension("disk"), "size=8m");
            node.data_dir = disk.0.join("data");
            disk
        })
        .collect();
    cluster.nodes.iter_mut().for_each(|node| node.start());
    cluster.ready().await;
    let leader = cluster.leader().await;
    cluster.nodes[leader].set("kept", "1").await.expect("there is space");
    let value = "v".repeat(64 << 10);
    let mut keys = 0;
    let refused = loop {
        keys += 1;
        match cluster.nodes[leader].set(&format!("filler-{keys}"), &value).await {
            Ok(_) => {}
            Err(status) if status.code() == Code::ResourceExhausted => break status,
            // The last value may fit on the leader but on no follower.
            Err(status) => assert_eq!(status.code(), Code::Unavailable, "{status}"),
        }
    };
    assert!(refused.message().contains("disk") && refused.message().contains("full"), "{refused}");
    assert_eq!(refused.metadata().get("lograft-outcome").expect("an outcome"), "not-applied");

    let nearly_full =
        "the disk is nearly full: accepting only deletes until there is space for the next snapshot";
    for node in &cluster.nodes {
        // Leadership moves to any node with free space, so every disk eventually fills.
        node.eventually_logs(nearly_full).await;
    }
    let leader = cluster.leader().await;
    let status = cluster.nodes[leader].status().await.expect("a status");
    assert!(status.disk_full);
    let (code, reported) = cluster.nodes[leader].doctor();
    assert!(code == 1 && reported.contains("full") && reported.contains("delete keys"), "{code}: {reported}");
    for node in &cluster.nodes {
        let (code, reported) = crate::processes::health::health(node);
        assert!(code == 5 && reported.contains("the disk is full"), "{code}: {reported}");
    }
    let term = status.header.expect("a header").term;
    for index in 0..30 {
        // Each read needs a round of heartbeats.
        let found = cluster.nodes[index % 3].get("kept").await.expect("reads still work");
        assert_eq!(found.as_deref(), Some("1"));
        let refused = cluster.nodes[index % 3].set("filler", &value).await.expect_err("still full");
        assert!([Code::ResourceExhausted, Code::Unavailable].contains(&refused.code()), "{refused}");
    }
    let status = cluster.nodes[leader].status().await.expect("a status");
    assert_eq!(status.header.expect("a header").term, term, "unexpected election: heartbeats need no disk");

    disks.iter().for_each(SmallDisk::grow);
    cluster.nodes[leader].eventually_logs("the disk has space again: accepting writes").await;
    cluster.heal("filler", &value).await;
    cluster.converge().await;
    for node in &mut cluster.nodes {
        assert_eq!(node.terminate().code(), Some(0));
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "mounts file systems, needs root: cargo test --test integration -- --ignored full_disk"]
async fn deleting_keys_recovers_from_a_full_disk() {
    let mut cluster = Cluster::new(1);
    let node = &mut cluster.nodes[0];
    let disk = SmallDisk::mount(&node.data_dir.with_extension("disk"), "size=24m");
    node.data_dir = disk.0.join("data");
    node.start();
    let value = "v".repeat(16 << 10);
    let mut keys = 0;
    node.eventually_sets("kept", "1").await;
    while node.set(&format!("filler-{keys}"), &value).await.is_ok() {
        keys += 1;
    }
    let backup = disk.0.with_extension("db").display().to_string();
    let (code, _, errors) = run(&["backup", &backup, "--endpoints", &node.endpoint()]);
    assert_eq!(code, 0, "a backup needs no space on the node's disk: {errors}");
    assert_eq!(run(&["verify", &backup]).0, 0);
    for key in 0..keys {
        node.delete(&format!("filler-{key}")).await.expect("deletes are accepted on a full disk");
    }
    let begun = Instant::now();
    while let Err(status) = node.set("after", &value).await {
        assert!(begun.elapsed() < TIMEOUT, "{status}: {}", node.log_tail());
        pause().await;
    }
    assert_eq!(node.get("kept").await.expect("a value").as_deref(), Some("1"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "mounts file systems, needs root: cargo test --test integration -- --ignored full_disk"]
async fn deleting_keys_recovers_from_full_disks_on_all_followers() {
    let mut cluster = Cluster::new(3);
    let disks = [1, 2].map(|follower| {
        let node = &mut cluster.nodes[follower];
        let disk = SmallDisk::mount(&node.data_dir.with_extension("disk"), "size=24m");
        node.data_dir = disk.0.join("data");
        disk
    });
    cluster.nodes.iter_mut().for_each(|node| node.start());
    cluster.ready().await;
    cluster.heal("kept", "1").await;
    let value = "v".repeat(16 << 10);
    let mut keys = 0;
    while cluster.nodes[0].set(&format!("filler-{keys}"), &value).await.is_ok() {
        keys += 1;
    }
    assert!(keys > 100, "only {keys} writes were accepted");
    for key in 0..keys {
        cluster.nodes[0].delete(&format!("filler-{key}")).await.expect("deletes are accepted on a full disk");
    }
    cluster.heal("after", &value).await;
    cluster.converge().await;
    drop(disks);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs root and mkfs.btrfs: cargo test --test integration -- --ignored btrfs"]
async fn a_node_starts_on_btrfs_although_the_disk_is_full() {
    let dir = tempfile::tempdir().expect("a directory");
    let image = dir.path().join("image");
    let at = dir.path().join("disk");
    fs::File::create(&image).and_then(|file| file.set_len(400 << 20)).expect("an image");
    fs::create_dir(&at).expect("a directory");
    assert!(Command::new("mkfs.btrfs").arg("-q").arg(&image).status().expect("the process runs").success());
    assert!(
        Command::new("mount")
            .args(["-o", "loop"])
            .args([&image, &at])
            .status()
            .expect("the process runs")
            .success()
    );
    let disk = SmallDisk(at);
    let mut cluster = Cluster::new(1);
    let node = &mut cluster.nodes[0];
    node.data_dir = disk.0.join("data");
    node.start();
    node.eventually_sets("kept", "1").await;
    let mut filler = fs::File::create(disk.0.join("filler")).expect("a file");
    while filler.write_all(&[1; 1 << 20]).and_then(|()| filler.sync_all()).is_ok() {}
    node.kill();
    node.start();
    node.eventually_gets("kept", |value| value == Some("1")).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "mounts file systems, needs root: cargo test --test integration -- --ignored full_disk"]
async fn a_backup_or_a_restore_to_a_full_disk_fails_clearly_and_leaves_nothing() {
    let cluster = Cluster::start(1).await;
    let node = &cluster.nodes[0];
    for key in 0..3 {
        node.set(&format!("{key}"), &"v".repeat(1 << 20)).await.expect("the write is acknowledged");
    }
    let dir = tempfile::tempdir().expect("a directory");
    let disk = SmallDisk::mount(&dir.path().join("small"), "size=1m");
    let endpoint = node.endpoint();
    let small = disk.0.join("b.db").display().to_string();
    let (code, out, errors) = run(&["backup", &small, "--endpoints", &endpoint]);
    assert_eq!((code, out.as_str()), (1, ""), "{errors}");
    assert!(errors.contains("no backup was made") && errors.contains("bytes left"), "{errors}");
    assert_eq!(std::fs::read_dir(&disk.0).expect("readable").count(), 0);

    let whole = dir.path().join("b.db").display().to_string();
    assert_eq!(run(&["backup", &whole, "--endpoints", &endpoint]).0, 0);
    let data = disk.0.join("data");
    let flag = format!("--data-dir={}", data.display());
    let (code, _, errors) = run(&["restore", &whole, &flag]);
    assert_eq!(code, 1, "{errors}");
    assert!(errors.contains("nothing was restored") && errors.contains("No space left"), "{errors}");
    assert!(!data.join("meta.json").exists());
    disk.grow();
    let (code, _, errors) = run(&["restore", &whole, &flag]);
    assert_eq!(code, 0, "a retry into the same directory must succeed: {errors}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "mounts file systems, needs root: cargo test --test integration -- --ignored full_disk"]
async fn a_follower_with_a_full_disk_serves_no_watch_until_it_has_caught_up() {
    let mut cluster = Cluster::new(3);
    let disk = SmallDisk::mount(&cluster.nodes[2].data_dir.with_extension("disk"), "size=8m");
    cluster.nodes[2].data_dir = disk.0.join("data");
    cluster.nodes.iter_mut().for_each(|node| node.start());
    cluster.ready().await;
    let mut kv = cluster.nodes[2].kv().await.expect("a connection");
    let request = || v1::WatchRequest { key: "quiet".to_owned(), ..Default::default() };
    let mut watch = kv.watch(request()).await.expect("a watch").into_inner();
    watch.message().await.expect("the first response");
    let value = "v".repeat(256 << 10);
    for key in 0..64 {
        cluster.nodes[0].eventually_sets(&format!("filler-{key}"), &value).await;
    }
    let ended = timeout(TIMEOUT, watch.message()).await.expect("the watch ends").expect_err("with an error");
    let refused = kv.watch(request()).await.expect_err("no watch starts");
    assert_eq!([ended.code(), refused.code()], [Code::Unavailable; 2]);
    disk.grow();
    cluster.nodes[2].eventually_logs("the node has caught up").await;
    kv.watch(request()).await.expect("watches are served again");
}
