//! Backup and restore: a cluster is backed up, deleted, restored and compared. An unwiped node cannot join it.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::{Command, Stdio};

use futures_util::{StreamExt, stream};
use lograft::proto::v1;
use lograft::proto::v1::cluster_client::ClusterClient;
use lograft_harness::process::{Cluster, Node, program, run};
use lograft_harness::{TIMEOUT, pause};
use tokio::time::Instant;

const KEYS: usize = 300;

/// Returns the store revision, and every key with its metadata.
async fn contents(node: &Node) -> (u64, Vec<v1::KeyValue>) {
    let list = v1::ListRequest::default();
    let page = node.kv().await.expect("a connection").list(list).await.expect("a list").into_inner();
    assert!(!page.more);
    (page.header.expect("a header").revision, page.kvs)
}

async fn load(cluster: &Cluster) {
    let set = async |key: usize, value: String| {
        cluster.nodes[key % 3]
            .set(&format!("key-{key:04}"), &value)
            .await
            .expect("the write is acknowledged");
    };
    stream::iter(0..KEYS).for_each_concurrent(16, |key| set(key, "v".repeat(key))).await;
    stream::iter((0..KEYS).step_by(7)).for_each_concurrent(16, |key| set(key, "again".to_owned())).await;
}

fn backup(node: &Node, file: &Path) {
    let endpoint = node.endpoint();
    let (code, out, errors) = run(&["backup", &file.display().to_string(), "--endpoints", &endpoint]);
    assert_eq!((code, errors.as_str()), (0, ""));
    assert!(out.contains(&format!("keys {KEYS}")), "{out}");
}

/// Restores a node's directory with the same flags that start the node.
pub(super) fn restore(node: &Node, file: &Path) -> (i32, String, String) {
    let file = file.display().to_string();
    let flags = node.arguments();
    let wanted = ["--name=", "--data-dir=", "--initial-cluster="];
    let flags = flags.iter().filter(|flag| wanted.iter().any(|wanted| flag.starts_with(wanted)));
    let arguments: Vec<&str> = ["restore", &file].into_iter().chain(flags.map(String::as_str)).collect();
    run(&arguments)
}

fn snapshot_file(dir: &Path) -> PathBuf {
    let listed = fs::read_dir(dir).expect("a data directory");
    let mut paths = listed.map(|item| item.expect("an item").path());
    paths.find(|path| path.extension().is_some_and(|extension| extension == "db")).expect("a snapshot")
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_that_was_deleted_is_restored_with_every_key_and_revision() {
    let mut cluster = Cluster::start(3).await;
    load(&cluster).await;
    let (revision, before) = contents(&cluster.nodes[0]).await;
    let dir = tempfile::tempdir().expect("a directory");
    let file = dir.path().join("b.db");
    let missing = file.display().to_string();
    assert_eq!((run(&["verify", &missing]).0, restore(&cluster.nodes[1], &file).0), (3, 3));
    backup(&cluster.nodes[1], &file);
    assert_eq!(run(&["verify", &file.display().to_string()]).0, 0);
    let hash = cluster.nodes[1].status().await.expect("a status").state_hash;
    for node in &mut cluster.nodes {
        node.terminate();
        assert_eq!(run(&["verify", &node.data_dir.display().to_string()]).0, 0);
        let (code, _, errors) = restore(node, &file);
        assert_eq!(code, 3, "restore must refuse a non-empty directory: {errors}");
        fs::remove_dir_all(&node.data_dir).expect("removed");
        let (code, out, errors) = restore(node, &file);
        assert_eq!((code, errors.as_str()), (0, ""));
        assert!(out.contains(&format!("revision {revision}")), "{out}");
    }
    let files = cluster.nodes.iter().map(|node| fs::read(snapshot_file(&node.data_dir)).expect("readable"));
    let files: Vec<_> = files.collect();
    assert!(files.iter().all(|file| *file == files[0]), "each node restores the same bytes");

    for node in &mut cluster.nodes {
        node.start();
    }
    cluster.ready().await;
    for node in &cluster.nodes {
        let (now, contents) = contents(node).await;
        assert_eq!(contents, before, "{}", node.name);
        assert!(now > revision + (1 << 40), "revisions must not be reused after a restore: {now}");
        assert_ne!(node.status().await.expect("a status").state_hash, hash, "{}", node.name);
        assert!(
            node.logged("overrides the bootstrap flags").is_empty(),
            "restore and serve used the same flags, so no warning is expected"
        );
    }
    cluster.nodes[2].set("after", "the restore").await.expect("the write is acknowledged");
    cluster.converge().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_was_restored_alone_does_not_start_as_one_of_three() {
    let mut cluster = Cluster::start(3).await;
    let dir = tempfile::tempdir().expect("a directory");
    let file = dir.path().join("b.db").display().to_string();
    let node = &mut cluster.nodes[0];
    assert_eq!(run(&["backup", &file, &format!("--endpoints=127.0.0.1:{}", node.client_port)]).0, 0);
    node.terminate();
    fs::remove_dir_all(&node.data_dir).expect("removed");
    assert_eq!(
        run(&["restore", &file, "--name=n1", &format!("--data-dir={}", node.data_dir.display())]).0,
        0
    );
    let mut serve = tokio::process::Command::new(program());
    let ended = tokio::time::timeout(TIMEOUT, serve.args(node.arguments()).kill_on_drop(true).output());
    let errors = ended.await.expect("the process exits").expect("the process starts").stderr;
    let errors = String::from_utf8_lossy(&errors);
    assert!(
        errors.contains("lists n2, but the backup was restored for a cluster without that member"),
        "{errors}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_unwiped_node_cannot_join_the_restored_cluster() {
    let mut cluster = Cluster::start(3).await;
    load(&cluster).await;
    let dir = tempfile::tempdir().expect("a directory");
    let file = dir.path().join("b.db");
    backup(&cluster.nodes[0], &file);
    cluster.nodes[0].set("newer", "than the backup").await.expect("the write is acknowledged");
    for node in &mut cluster.nodes {
        node.terminate();
    }
    for node in &mut cluster.nodes[..2] {
        fs::remove_dir_all(&node.data_dir).expect("removed");
        assert_eq!(restore(node, &file).0, 0);
    }
    for node in &mut cluster.nodes {
        node.start();
    }
    // Every initial member must take part in the bootstrap, so that no other data directory can later claim its
    // identity.
    cluster.nodes[0].eventually_logs("n3 (that member belongs to cluster").await;
    cluster.nodes[2].eventually_logs("restore the backup there, too").await;
    let asked = cluster.nodes[2].logged("restore the backup there, too");
    assert!(asked.len() <= 2, "once for each node: {asked:?}");
    cluster.nodes[2].terminate();
    fs::remove_dir_all(&cluster.nodes[2].data_dir).expect("removed");
    // An empty data directory is refused too. Errors to clients name the members that are still awaited.
    cluster.nodes[2].start();
    cluster.nodes[2].eventually_logs("n1 (that member was restored from a backup: stop this node").await;
    let begun = Instant::now();
    loop {
        let refused = cluster.nodes[0].get("newer").await.expect_err("bootstrap is incomplete").to_string();
        if refused.contains("waiting for n3 (that member was not restored from this backup")
            && !refused.contains("n2")
        {
            break;
        }
        assert!(begun.elapsed() < TIMEOUT, "{refused}");
        pause().await;
    }
    cluster.nodes[2].terminate();
    fs::remove_dir_all(&cluster.nodes[2].data_dir).expect("removed");
    assert_eq!(restore(&cluster.nodes[2], &file).0, 0);
    cluster.nodes[2].start();
    cluster.nodes[0].eventually_sets("after", "the restore").await;
    for node in &cluster.nodes {
        let newer = node.get("newer").await.expect("every node serves reads");
        assert_eq!(newer, None, "a write made after the backup survived the restore");
    }
}

const ETCD_SNAPSHOTS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fixtures/etcd-3.5.30");

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_etcd_snapshot_is_restored_on_three_nodes_with_its_revisions_and_leases() {
    let file = Path::new(ETCD_SNAPSHOTS).join("keys.db");
    let mut cluster = Cluster::new(3);
    for node in &mut cluster.nodes {
        let (code, out, errors) = restore(node, &file);
        assert_eq!((code, errors.as_str()), (0, ""));
        assert!(out.contains("revision 217, keys 158, leases 2, from etcd"), "{out}");
        node.start();
    }
    cluster.ready().await;
    for node in &cluster.nodes {
        let (revision, kvs) = contents(node).await;
        assert!(revision > 1 << 36 && kvs.len() == 158, "revision {revision}, {} keys", kvs.len());
        let greeting = kvs.iter().find(|kv| kv.key == "greeting").expect("an imported key");
        assert_eq!((greeting.create_revision, greeting.mod_revision, greeting.version), (2, 206, 3));
    }
    let endpoints = format!("--endpoints=127.0.0.1:{}", cluster.nodes[0].client_port);
    assert_eq!(run(&["get", "leased", &endpoints]).1, "leased\nheld\n");
    assert_eq!(run(&["lease", "revoke", "7", &endpoints]).0, 0);
    assert_eq!(contents(&cluster.nodes[1]).await.1.len(), 157, "the lease's key is deleted with it");
    cluster.converge().await;
}

#[test]
fn a_piped_etcd_snapshot_with_auth_is_restored() {
    let file = Path::new(ETCD_SNAPSHOTS).join("auth.db");
    let (code, reported) = run_with_stdin(&file, &["verify", "-"]);
    assert_eq!(code, Some(0), "{reported}");
    assert!(reported.starts_with("stdin: etcd snapshot, intact: revision 221, keys 1,"), "{reported}");
    let dir = tempfile::tempdir().expect("a directory");
    let data_dir = format!("--data-dir={}", dir.path().join("n1").display());
    let (code, reported) = run_with_stdin(&file, &["restore", "-", &data_dir]);
    assert!(code == Some(0) && !reported.contains("warning"), "{reported}");

    let truncated = dir.path().join("truncated.db");
    fs::write(&truncated, &fs::read(&file).expect("readable")[..8192]).expect("writable");
    let (code, reported) = run_with_stdin(&truncated, &["verify", "-"]);
    assert!(code == Some(1) && reported.contains("etcd snapshot, CORRUPT"), "{reported}");
}

/// Runs the program with this file as its stdin.
fn run_with_stdin(file: &Path, arguments: &[&str]) -> (Option<i32>, String) {
    let stdin = fs::File::open(file).expect("readable");
    let output = Command::new(program()).args(arguments).stdin(stdin).output().expect("the program runs");
    (output.status.code(), String::from_utf8([output.stdout, output.stderr].concat()).expect("text"))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_piped_backup_is_verified_and_restored_and_reports_when_it_was_taken() {
    let cluster = Cluster::start(1).await;
    let node = &cluster.nodes[0];
    node.set("key", "value").await.expect("the write is acknowledged");
    let dir = tempfile::tempdir().expect("a directory");
    let file = dir.path().join("b.db");
    let output = Command::new(program())
        .args(["backup", "-", "--endpoints", &node.endpoint()])
        .stdout(fs::File::create(&file).expect("a file"))
        .output();
    assert!(output.expect("the program runs").status.success());
    let (code, reported) = run_with_stdin(&file, &["verify", "-"]);
    assert_eq!(code, Some(0), "{reported}");
    assert!(reported.starts_with("stdin: snapshot, intact") && reported.contains(", taken 20"), "{reported}");
    let data_dir = dir.path().join("n1").display().to_string();
    let (code, reported) = run_with_stdin(&file, &["restore", "-", "--name=n1", "--data-dir", &data_dir]);
    assert_eq!(code, Some(0), "{reported}");
    assert!(reported.contains("keys 1, taken 20"), "{reported}");
    assert_eq!(run(&["verify", &data_dir]).0, 0);
    let restored = snapshot_file(Path::new(&data_dir));
    let (code, reported) = run_with_stdin(&restored, &["restore", "-", "--name=n1", "--data-dir", &data_dir]);
    assert!(code == Some(3) && reported.contains("copy the backup to another directory"), "{reported}");
    assert!(restored.exists());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_stalled_client_loses_its_backup_slot_and_a_full_pipe_fails_the_backup() {
    let mut cluster = Cluster::start(1).await;
    let node = &mut cluster.nodes[0];
    for key in 0..40 {
        node.set(&format!("{key}"), &"v".repeat(1 << 20)).await.expect("the write is acknowledged");
    }
    let endpoint = node.endpoint();
    let mut cluster = ClusterClient::new(node.channel().await.expect("a connection"));
    let mut stalled = Vec::new();
    for _ in 0..2 {
        stalled.push(cluster.backup(v1::BackupRequest::default()).await.expect("a stream").into_inner());
    }
    let refused =
        cluster.backup(v1::BackupRequest::default()).await.expect_err("too many concurrent backups");
    assert_eq!(refused.code(), tonic::Code::ResourceExhausted);
    // The stalled clients neither read nor disconnect, so the node must abort their backups to free a slot.
    let begun = Instant::now();
    while cluster.backup(v1::BackupRequest::default()).await.is_err() {
        assert!(begun.elapsed() < TIMEOUT, "a stalled client never lost its backup slot");
        pause().await;
    }
    assert!(!node.logged("backup aborted").is_empty(), "{}", node.log_tail());
    // A closed pipe truncates the backup, so the command must fail, unlike `lograft list | head`.
    let mut command = Command::new(program());
    command.args(["backup", "-", "--endpoints", &endpoint]).stdout(Stdio::piped()).stderr(Stdio::piped());
    let mut reader = command.spawn().expect("the program runs");
    drop(reader.stdout.take());
    let output = reader.wait_with_output().expect("the process exits");
    let reported = String::from_utf8(output.stderr).expect("text");
    assert_eq!(output.status.code(), Some(1), "{reported}");
    assert!(reported.contains("backup is incomplete") && reported.lines().count() == 1, "{reported}");
    drop(stalled);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_before_every_start_restores_only_a_new_cluster() {
    let mut cluster = Cluster::start(3).await;
    load(&cluster).await;
    let dir = tempfile::tempdir().expect("a directory");
    let file = dir.path().join("b.db");
    backup(&cluster.nodes[0], &file);
    let restore_if_new = |node: &Node, flags: &[&str]| {
        let arguments = node.arguments();
        let own: Vec<_> = arguments[1..].iter().map(String::as_str).collect();
        let (code, output, errors) =
            run(&[&["restore", "--if-new", file.to_str().unwrap()], &own[..], flags].concat());
        assert_eq!(code, 0, "{errors}");
        output
    };

    let node = &mut cluster.nodes[0];
    assert!(restore_if_new(node, &[]).contains("has data, or is in use"));
    node.terminate();
    assert!(restore_if_new(node, &[]).contains("has data"));
    fs::remove_dir_all(&node.data_dir).expect("removed");
    assert!(restore_if_new(node, &[]).contains("the cluster exists"));
    assert!(!node.data_dir.exists());

    for node in &mut cluster.nodes[1..] {
        super::rejoin::wipe(node);
    }
    let node = &mut cluster.nodes[0];
    assert!(restore_if_new(node, &["--initial-cluster-state=existing"]).contains("is existing"));
    node.start();
    node.eventually_logs("waiting for the other members").await;
    node.terminate();

    // A member that only waits for the others is no cluster yet.
    for node in &mut cluster.nodes {
        assert!(restore_if_new(node, &[]).contains(&format!("keys {KEYS}")));
        assert!(restore_if_new(node, &[]).contains("has data"));
        node.start();
    }
    cluster.ready().await;
    assert_eq!(contents(&cluster.nodes[0]).await.1.len(), KEYS);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restore_expires_the_keys_whose_ttl_has_ended_unless_a_flag_keeps_them() {
    use std::time::Duration;

    use lograft_client::{Client, Ttl};

    const SHORT: Duration = Duration::from_secs(15);
    const LONG: Duration = Duration::from_secs(3600);
    let source = Cluster::start(1).await;
    let client = Client::from(source.lograft());
    client.set("token", "").ttl(SHORT).await.unwrap();
    client.set("override", "").ttl(LONG).await.unwrap();
    let lease =
        client.raw().grant(v1::GrantRequest { ttl_ms: 15_000, ..Default::default() }).await.unwrap().id;
    client.raw().set(v1::SetRequest { key: "held".into(), lease, ..Default::default() }).await.unwrap();
    let file = source.nodes[0].data_dir.with_extension("db").display().to_string();
    assert_eq!(run(&["backup", &file, "--endpoints", &source.nodes[0].endpoint()]).0, 0);
    source.nodes[0].eventually_gets("held", |value| value.is_none()).await;

    for (size, flags) in [(3, &[][..]), (1, &["--keep-ttls"])] {
        let mut cluster = Cluster::new(size);
        for node in &mut cluster.nodes {
            let arguments = node.arguments();
            let own = arguments[1..].iter().map(String::as_str);
            let restored = run(&[&["restore", &file][..], flags, &own.collect::<Vec<_>>()].concat());
            assert_eq!(restored.0, 0, "{restored:?}");
            node.start();
        }
        let keeps = !flags.is_empty();
        let is_served = |value: Option<&str>| {
            assert_eq!(value.is_some(), keeps, "the first read");
            true
        };
        cluster.nodes[0].eventually_gets("token", is_served).await;
        let client = Client::from(cluster.lograft());
        assert!(client.get("held").await.unwrap().is_some(), "its holder may still run");
        let Ttl::Left(left) = client.ttl("override").await.unwrap() else { panic!("a TTL") };
        assert!(left > LONG / 2 && (keeps || left < LONG - SHORT / 2), "{left:?}");
        cluster.converge().await;
    }
}
