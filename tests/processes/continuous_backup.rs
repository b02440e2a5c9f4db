//! Continuous backups of real processes, to a directory and to an S3 server.

mod encryption;
mod operators;
mod s3_faults;

use std::collections::BTreeMap;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::time::Duration;
use std::{env, fs};

use lograft_continuous_backup::keys::Keys;
use lograft_continuous_backup::{Catalog, Goal, OnMismatch, bucket};
use lograft_harness::cluster::set_request;
use lograft_harness::process::{Cluster, Node, run};
use lograft_harness::{pause, until};
use lograft_kv::{KeyRange, Store};
use lograft_node::space::budget::Budget;
use lograft_types::Revision;
use lograft_types::uploads::BackupUrl;
use serde_json::Value;
use tokio::time::Instant;

const PROMISE: Duration = Duration::from_secs(10);

async fn start(count: usize, url: &str, flags: &[(&str, &str)]) -> Cluster {
    let mut cluster = Cluster::new(count);
    for node in &mut cluster.nodes {
        node.add_flags(&[&[("backup-url", url)], flags].concat());
        node.start();
    }
    cluster.ready().await;
    cluster
}

fn url_of(dir: &Path) -> String {
    format!("file://{}", dir.display())
}

fn series(url: &str) -> Value {
    serde_json::from_str(&run(&["backups", url, "-w", "json"]).1).unwrap_or_default()
}

/// Sets a key, and waits until the node has uploaded it. Returns the revision.
async fn backed_up(node: &Node, key: &str, value: &str) -> u64 {
    let revision = node.set(key, value).await.unwrap().header.unwrap().revision;
    until("the write is backed up", async || {
        node.status().await.unwrap().backup.unwrap().revision >= revision
    })
    .await;
    revision
}

fn restore(url: &str, node: &Node) {
    let flags = node.arguments();
    let outcome =
        run(&["restore", url].into_iter().chain(flags[1..].iter().map(String::as_str)).collect::<Vec<_>>());
    assert_eq!(outcome.0, 0, "{outcome:?}");
}

async fn replayed(url: &str, goal: Goal) -> Store {
    replayed_from(url, "", &Keys::default(), goal).await
}

async fn replayed_from(url: &str, series: &str, keys: &Keys, goal: Goal) -> Store {
    let all = Catalog::all(&bucket::open(&BackupUrl::parse(url).unwrap(), None).unwrap(), keys, series)
        .await
        .unwrap();
    lograft_continuous_backup::restore(&all, goal, OnMismatch::Fail, Budget::default(), &mut |_, _| {})
        .await
        .unwrap()
        .store
}

async fn backup_status(node: &Node) -> lograft_proto::v1::BackupStatus {
    node.eventually_status().await.backup.unwrap()
}

/// Returns the latest value of `k` in a series.
async fn latest_value(url: &str, series: &str) -> String {
    let store = replayed_from(url, series, &Keys::default(), Goal::Latest).await;
    String::from_utf8(store.get(b"k").unwrap().value().to_vec()).unwrap()
}

/// Writes through an outage of the target, kills of leaders and a rotation of the key. Then destroys the cluster, and
/// compares its backup with a model.
async fn survive(url: &str, outage: Duration, set_available: impl Fn(bool)) -> encryption::KeyFile {
    let key_file = encryption::KeyFile::new();
    let old_key = key_file.text();
    let mut cluster = start(3, url, &[key_file.flag()]).await;
    until("the first snapshot is uploaded", async || series(url).is_array()).await;
    let client = cluster.lograft();
    let mut writes = BTreeMap::new();
    let write = async {
        for number in 0.. {
            let mut set = set_request(&format!("Secret{}", number % 50), &format!("Secret{number}"));
            set.request_id = number.to_string();
            let header = loop {
                pause().await;
                if let Ok(response) = client.set(set.clone()).await {
                    break response.header.unwrap();
                }
            };
            writes.insert(header.revision, (set.key, set.value, Instant::now()));
        }
    };
    let disturb = async {
        for (is_available, duration) in [(false, outage), (true, PROMISE + PROMISE / 5)] {
            set_available(is_available);
            if is_available {
                key_file.add();
            }
            for _ in 0..2 {
                let leader = cluster.leader().await;
                cluster.nodes[leader].kill();
                cluster.nodes[leader].start();
                tokio::time::sleep(duration / 2).await;
            }
        }
    };
    tokio::select! {
        () = write => {}
        () = disturb => {}
    }
    let destroyed = Instant::now();
    cluster.nodes.iter_mut().for_each(Node::kill);
    drop(cluster);

    encryption::assert_unreadable(url).await;
    let keys = Keys::parse(&key_file.text()).unwrap();
    let new_key = Keys::parse(&key_file.text()[old_key.len()..]).unwrap();
    let latest = replayed_from(url, "", &new_key, Goal::Latest).await.revision().get();
    let lost = writes.range(latest + 1..).next().map_or(Duration::ZERO, |(_, (.., at))| destroyed - *at);
    assert!(lost < PROMISE && latest > 20, "the backup ends at revision {latest}, {lost:?} too early");
    for revision in (0..20).map(|_| rand::random_range(2..latest)) {
        let model: BTreeMap<_, _> = writes
            .range(..=revision)
            .map(|(_, (key, value, _))| (key.as_bytes(), value.as_bytes()))
            .collect();
        let store = replayed_from(url, "", &keys, Goal::Revision(Revision::new(revision))).await;
        assert!(
            store.range(&KeyRange::default()).map(|(key, stored)| (key, stored.value())).eq(model),
            "{revision}"
        );
    }
    assert_eq!(key_file.run(&["verify", url]).0, 0);
    println!("summary: backup: {latest} revisions restored; the last {lost:.1?} of writes were lost");
    key_file
}

#[tokio::test]
async fn a_directory_outlives_its_cluster() {
    let dir = tempfile::tempdir().unwrap();
    let [disk, mount, next] = ["disk", "mount", "next"].map(|name| dir.path().join(name));
    let set_available = |is_available| {
        std::os::unix::fs::symlink(if is_available { &disk } else { Path::new("/dev/null") }, &next).unwrap();
        fs::rename(&next, &mount).unwrap();
    };
    fs::create_dir(&disk).unwrap();
    set_available(true);
    survive(&url_of(&mount), Duration::from_secs(6), set_available).await;
}

#[tokio::test]
#[ignore = "needs an S3 server: scripts/soak-parts/s3-test"]
async fn an_s3_bucket_outlives_its_cluster() {
    let set_available = |is_available| {
        let action = if is_available { "start-server" } else { "stop-server" };
        assert!(Command::new("scripts/soak-parts/s3-test").arg(action).status().unwrap().success());
    };
    let url = env::var("S3_TEST_URL").unwrap();
    let key_file = survive(&url, Duration::from_secs(60), set_available).await;
    encryption::assert_age_decrypts(&url, &key_file).await;
}

#[tokio::test]
async fn members_that_restore_a_growing_backup_start_with_the_same_state() {
    let dir = tempfile::tempdir().unwrap();
    let url = &url_of(dir.path());
    let mut old = start(1, url, &[]).await;
    let mut new = Cluster::new(3);
    for node in &mut new.nodes {
        node.add_flags(&[("backup-url", url)]);
        backed_up(&old.nodes[0], "k", &node.name).await;
        restore(url, node);
    }
    old.nodes[0].kill();
    new.nodes.iter_mut().for_each(Node::start);
    for node in &new.nodes {
        node.eventually_gets("k", |value| value == Some("n3")).await;
    }
    new.converge().await;
    new.nodes[0].eventually_sets("k", "restored").await;
    let leader = &new.nodes[new.leader().await];
    backed_up(leader, "other", "key").await;
    assert_eq!(latest_value(url, &backup_status(leader).await.series).await, "restored");
    let (code, _, errors) = run(&["import", url, "--endpoints", &leader.endpoint()]);
    assert_eq!((code, errors.matches("--series").count()), (3, 2), "{errors}");
    assert_eq!((series(url).as_array().unwrap().len(), run(&["verify", url]).0), (2, 0));
}

#[tokio::test]
async fn a_prefix_is_imported_as_of_a_time_and_a_shutdown_uploads_the_rest() {
    let dir = tempfile::tempdir().unwrap();
    let url = &url_of(dir.path());
    let mut cluster = start(1, url, &[]).await;
    let node = &mut cluster.nodes[0];
    backed_up(node, "app/k", "good").await;
    let time = series(url)[0]["spans"][0]["to"]["time"].clone();
    backed_up(node, "app/k", "bad").await;
    assert!(node.doctor().1.contains("is current: revision 3"));
    assert_eq!(
        run(&[
            "import",
            url,
            "--at",
            time.as_str().unwrap(),
            "--prefix=app/",
            "--endpoints",
            &node.endpoint()
        ])
        .0,
        0
    );
    let members = "--initial-cluster=n1=http://127.0.0.1:1,n2=http://127.0.0.1:2";
    let ambiguous = run(&["restore", url, "--at=1h", "--name=n1", members]);
    assert!(ambiguous.0 == 128 && ambiguous.2.contains("give each of them --at 2"), "{ambiguous:?}");
    let too_early = run(&["import", url, "--at=1h", "--endpoints", &node.endpoint()]);
    assert!(
        too_early.0 == 3 && too_early.2.contains("begins later"),
        "a duration counts back from now: {too_early:?}"
    );
    node.terminate();
    assert_eq!(replayed(url, Goal::Latest).await.get(b"app/k").unwrap().value(), b"good");
}

#[tokio::test]
async fn a_leader_without_a_majority_uploads_the_rest_and_a_revision_includes_later_roles() {
    let dir = tempfile::tempdir().unwrap();
    let url = &url_of(dir.path());
    let mut cluster = start(3, url, &[]).await;
    until("the first snapshot is uploaded", async || series(url).is_array()).await;
    cluster.lograft().set(set_request("k", "v")).await.unwrap();
    assert_eq!(run(&["role", "set", "late", "--endpoints", &cluster.endpoints().join(",")]).0, 0);
    let leader = cluster.leader().await;
    let mut leader = cluster.nodes.remove(leader);
    cluster.nodes.iter_mut().for_each(Node::kill);
    leader.terminate();
    assert!(replayed(url, Goal::Revision(Revision::new(2))).await.access().roles.contains_key("late"));
}

#[tokio::test]
async fn old_points_expire_and_a_wiped_target_is_filled_again() {
    let dir = tempfile::tempdir().unwrap();
    let url = &url_of(&dir.path().join("backup"));
    let cluster = start(1, url, &[("backup-retention", "2s")]).await;
    backed_up(&cluster.nodes[0], "k", "old").await;
    let revision = backed_up(&cluster.nodes[0], "k", "new").await;
    let has_only_the_latest = async || series(url)[0]["spans"][0]["from"]["revision"] == revision;
    until("the old value expires", has_only_the_latest).await;
    fs::rename(dir.path().join("backup"), dir.path().join("gone")).unwrap();
    until("there is a backup again", has_only_the_latest).await;
}

#[tokio::test]
async fn an_interrupted_snapshot_leaves_no_gap() {
    let dir = tempfile::tempdir().unwrap();
    let url = &url_of(dir.path());
    let mut cluster = start(1, url, &[]).await;
    let node = &mut cluster.nodes[0];
    backed_up(node, "k", "first").await;
    backed_up(node, "k", "second").await;
    node.terminate();
    let newest = |dir: &Path| fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path()).max().unwrap();
    let objects = newest(dir.path());
    let [chunk, manifest] = ["log", "snapshots"].map(|kind| newest(&objects.join(kind)));
    let [point, upload] =
        [&chunk, &manifest].map(|path| path.file_name().unwrap().to_str().unwrap().split('-'));
    let name = point.take(3).chain(upload.skip(3)).collect::<Vec<_>>().join("-");
    fs::write(manifest.with_file_name(name), "").unwrap();
    node.start();
    node.eventually_sets("k", "third").await;
    backed_up(node, "k", "fourth").await;
    assert!(!node.logged("incomplete or corrupt").is_empty());
    assert_eq!(series(url)[0]["spans"].as_array().unwrap().len(), 1);
    assert_eq!(replayed(url, Goal::Latest).await.get(b"k").unwrap().value(), b"fourth");
}

#[tokio::test]
async fn a_cluster_on_older_disks_leaves_the_backup_alone() {
    let dir = tempfile::tempdir().unwrap();
    let url = &url_of(&dir.path().join("backup"));
    let mut cluster = start(1, url, &[("backup-retention", "2s")]).await;
    let node = &mut cluster.nodes[0];
    let copy = dir.path().join("copy");
    backed_up(node, "k", "old").await;
    let first = backup_status(node).await.series;
    node.terminate();
    assert!(Command::new("cp").arg("-a").args([&node.data_dir, &copy]).status().unwrap().success());
    node.start();
    node.eventually_sets("k", "lost").await;
    until("a snapshot ends the backup", async || series(url)[0]["spans"][0]["from"]["revision"] == 3).await;
    node.kill();
    fs::remove_dir_all(&node.data_dir).unwrap();
    fs::rename(copy, &node.data_dir).unwrap();
    node.start();
    for _ in 0..10 {
        node.eventually_sets("k", "other").await;
    }
    node.terminate();
    assert_eq!(latest_value(url, &first).await, "lost");
}

#[tokio::test]
async fn older_disks_are_noticed_if_both_histories_end_with_the_same_election() {
    let dir = tempfile::tempdir().unwrap();
    let url = &url_of(&dir.path().join("backup"));
    let mut cluster = start(1, url, &[]).await;
    let node = &mut cluster.nodes[0];
    let copy = dir.path().join("copy");
    backed_up(node, "k", "old").await;
    let first = backup_status(node).await.series;
    node.terminate();
    assert!(Command::new("cp").arg("-a").args([&node.data_dir, &copy]).status().unwrap().success());
    node.start();
    node.eventually_sets("k", "lost").await;
    node.kill();
    node.start();
    until("the write is backed up", async || series(url)[0]["spans"][0]["to"]["revision"] == 3).await;
    node.kill();
    fs::remove_dir_all(&node.data_dir).unwrap();
    fs::rename(copy, &node.data_dir).unwrap();
    for _ in 0..2 {
        node.start();
        node.eventually_sets("k", "other").await;
        node.terminate();
    }
    assert_eq!(latest_value(url, &first).await, "lost");
}

#[tokio::test]
async fn a_binary_value_is_forwarded_replayed_printed_and_backed_up() {
    let dir = tempfile::tempdir().unwrap();
    let url = &url_of(dir.path());
    let mut cluster = start(3, url, &[]).await;
    until("the first snapshot is uploaded", async || series(url).is_array()).await;
    let value = "\0\n\0".repeat(30_000);
    let follower = (cluster.leader().await + 1) % 3;
    let node = &mut cluster.nodes[follower];
    node.eventually_sets("k", &value).await;
    node.eventually_gets("k", |found| found == Some(&value)).await;
    node.terminate();
    let printed = run(&["log", node.data_dir.to_str().unwrap()]).1;
    assert!(printed.contains(&format!(r#""key":"k","value64":"{}""#, "AAoA".repeat(30_000))));
    node.start();
    node.eventually_gets("k", |found| found == Some(&value)).await;
    until("the value is backed up", async || {
        replayed(url, Goal::Latest).await.get(b"k").is_some_and(|stored| stored.value() == value.as_bytes())
    })
    .await;
}

#[tokio::test]
async fn an_error_of_the_server_is_reported_without_the_credentials_that_it_quotes() {
    let listener = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let endpoint = format!("http://{}", listener.local_addr().unwrap());
    let echo = async |headers: axum::http::HeaderMap| {
        let token = headers["x-amz-security-token"].to_str().unwrap();
        (
            axum::http::StatusCode::FORBIDDEN,
            format!("<Error><Code>Length{}</Code><Message>bad {token}</Message>{token}</Error>", token.len()),
        )
    };
    tokio::spawn(axum::serve(listener, axum::Router::new().fallback(echo)).into_future());
    let mut cluster = Cluster::new(1);
    let file = tempfile::NamedTempFile::new().unwrap();
    let node = &mut cluster.nodes[0];
    let mut command = Command::new(lograft_harness::process::program());
    command.arg("etcd").args(node.etcd_arguments()).env_clear().env("LOGRAFT_BACKUP_URL", "s3://bucket/prod");
    command.env("AWS_ENDPOINT_URL", endpoint).env("AWS_SHARED_CREDENTIALS_FILE", file.path());
    node.start_as(command);
    for token in ["SECRET", "ROTATED-SECRET"] {
        let keys = "aws_access_key_id = SECRET\naws_secret_access_key = SECRET";
        fs::write(&file, format!("[default]\n{keys}\naws_session_token = {token}\n")).unwrap();
        let error = async || node.eventually_status().await.backup.unwrap().error;
        until("the error is reported", async || error().await.contains(&format!("Length{}", token.len())))
            .await;
        assert!(error().await.contains("cannot list") && error().await.contains("bad [redacted]"));
        assert!(!error().await.contains("SECRET") && node.logged("SECRET").is_empty());
    }
    assert_eq!(node.metric("lograft_backup_failing").await, 1.0);
    node.eventually_sets("k", "v").await;
}

#[tokio::test]
async fn doctor_fails_for_a_backup_that_has_never_worked_and_not_for_an_outage() {
    let dir = tempfile::tempdir().unwrap();
    let [mount, away] = ["mount", "away"].map(|name| dir.path().join(name));
    fs::write(&mount, "").unwrap();
    let mut cluster = start(1, &url_of(&mount.join("backups")), &[]).await;
    let node = &mut cluster.nodes[0];
    let doctor = async |node: &Node| {
        node.eventually_sets("k", "v").await;
        until("an upload fails", async || backup_status(node).await.error.contains("mount")).await;
        assert_eq!(run(&["health", "--endpoints", &node.endpoint()]).0, 0);
        let (code, output, _) = run(&["doctor", "--endpoints", &node.endpoint()]);
        (code != 0, output.contains("has never worked"))
    };
    assert_eq!(doctor(node).await, (true, true));

    fs::remove_file(&mount).unwrap();
    fs::create_dir(&mount).unwrap();
    backed_up(node, "k", "v").await;
    assert_eq!(node.terminate().code(), Some(0));
    fs::rename(&mount, away).unwrap();
    fs::write(&mount, "").unwrap();
    node.start();
    assert_eq!(doctor(node).await, (false, false), "a restart during an outage");
}

#[tokio::test]
async fn a_backup_that_has_worked_does_not_vouch_for_another_url() {
    let dir = tempfile::tempdir().unwrap();
    let mut cluster = start(1, &url_of(dir.path()), &[]).await;
    let node = &mut cluster.nodes[0];
    backed_up(node, "k", "v").await;
    assert_eq!(node.terminate().code(), Some(0));
    node.flags.clear();
    node.add_flags(&[("backup-url", &url_of(&node.log_path().join("below-a-file")))]);
    node.start();
    until("an upload fails", async || backup_status(node).await.error.contains("below-a-file")).await;
    assert!(backup_status(node).await.never_worked);
}

/// A change of the state machine that alters the effect of an old entry fails here, because the state hashes differ.
#[test]
fn the_backups_of_all_versions_can_be_replayed() {
    let fixtures: Vec<PathBuf> = fs::read_dir("tests/fixtures/continuous")
        .unwrap()
        .map(|entry| entry.unwrap().path().canonicalize().unwrap())
        .collect();
    assert!(!fixtures.is_empty());
    for fixture in fixtures {
        let outcome = run(&["verify", &url_of(&fixture)]);
        assert!(outcome.0 == 0 && !outcome.1.contains("chunks 0"), "{outcome:?}");
    }
}

#[tokio::test]
async fn two_of_three_restored_members_serve_under_etcds_flags() {
    let target = tempfile::tempdir().unwrap();
    let url = url_of(target.path());
    backed_up(&start(1, &url, &[]).await.nodes[0], "k", "restored").await;
    let mut cluster = Cluster::new(3);
    cluster.nodes.iter().for_each(|node| restore(&url, node));
    super::majority::start_third_member_late(&mut cluster).await;
    assert_eq!(cluster.nodes[2].get("k").await.unwrap().as_deref(), Some("restored"));
}
