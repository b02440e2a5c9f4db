//! Nodes that start on the data directories of etcd. `tests/fixtures/etcd-3.5.30` describes them.

use std::fs;
use std::process::Command;

use lograft_harness::etcd::{Etcd, bytes, next};
use lograft_harness::process::{Cluster, Node, program, run};
use lograft_harness::until;
use lograft_proto::etcd::etcdserverpb as pb;
use lograft_proto::etcd::etcdserverpb::watch_request::RequestUnion;
use lograft_proto::v1;
use lograft_proto::v1::repair_client::RepairClient;

const SEGMENT: &str = "member/wal/0000000000000000-0000000000000000.wal";

fn unpack() -> Cluster {
    unpack_from("members.tar.gz")
}

pub(super) fn unpack_from(archive: &str) -> Cluster {
    let cluster = Cluster::new(3);
    let mut tar = Command::new("tar");
    tar.args(["xzf", &format!("tests/fixtures/etcd-3.5.30/{archive}"), "-C"])
        .arg(cluster.nodes[0].data_dir.parent().unwrap());
    assert!(tar.status().unwrap().success());
    cluster
}

/// Reads etcd's database and log. A takeover adds a suffix to their names.
fn files(node: &Node, suffix: &str) -> [Vec<u8>; 2] {
    [format!("member/snap{suffix}/db"), format!("{SEGMENT}{suffix}")]
        .map(|name| fs::read(node.data_dir.join(name)).unwrap())
}

async fn root(node: &Node) -> Etcd {
    let etcd = Etcd::new(node.client_port);
    let login = || {
        etcd.call::<pb::AuthenticateResponse>(
            "Auth/Authenticate",
            pb::AuthenticateRequest { name: "root".into(), password: "root".into() },
        )
    };
    until("root can log in", async || login().await.is_ok()).await;
    etcd.with("token", &login().await.unwrap().token)
}

#[tokio::test]
async fn the_members_wait_for_each_other_and_continue_the_most_advanced_log() {
    let mut cluster = unpack();
    let before: Vec<_> = cluster.nodes.iter().map(|node| files(node, "")).collect();
    cluster.nodes[1..].iter_mut().for_each(Node::start_as_etcd);
    cluster.nodes[2].eventually_logs("waiting for n1.").await;
    let (status, text) = cluster.nodes[2].http("GET", "/v1/kv/first?serializable=true", "").await;
    assert!(status == 503 && text.contains("stop etcd on every member"), "{text}");
    let refused = cluster.etcd(2).with("hasleader", "true").call::<()>("KV/Range", ()).await.unwrap_err();
    assert_eq!(refused.message(), "there is no connection available", "clients give up after `no leader`");
    let fetch = v1::FetchRequest { first_index: 1, last_index: 1, ..Default::default() };
    let mut repair = RepairClient::connect(super::rejoin::peer_url(&cluster.nodes[2])).await.unwrap();
    assert_eq!(repair.fetch_snapshot(fetch).await.unwrap_err().code(), tonic::Code::FailedPrecondition);
    cluster.nodes[2].kill();
    assert!(files(&cluster.nodes[2], "") == before[2]);
    [2, 0].into_iter().for_each(|node| cluster.nodes[node].start_as_etcd());

    let lagging = root(&cluster.nodes[2]).await;
    let last = lagging.list("last").await[0].mod_revision;
    assert_eq!(lagging.revoke(7).await.unwrap().header.unwrap().revision, last + 1);
    for (node, before) in cluster.nodes.iter_mut().zip(before) {
        until("the stubs exist", async || node.data_dir.join("member/snap/db").is_file()).await;
        node.kill();
        assert!(files(node, ".etcd") == before);
        assert!(files(node, "")[0].starts_with(b"This is a data directory of Lograft."));
        node.start_as_etcd();
    }
    let create = pb::WatchCreateRequest { key: bytes("last"), start_revision: 6, ..Default::default() };
    let request = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let mut watch = root(&cluster.nodes[2]).await.server_stream("Watch/Watch", request).await.unwrap();
    let mut seen = Vec::new();
    while seen.len() < 2 {
        seen.extend(
            next::<pb::WatchResponse>(&mut watch)
                .await
                .unwrap()
                .events
                .into_iter()
                .map(|event| event.kv.unwrap().mod_revision),
        );
    }
    assert_eq!(seen, [last, last + 1]);
}

#[tokio::test]
async fn a_watch_from_the_revision_of_a_compaction_gets_its_events() {
    const COMPACTED: i64 = 5;
    let mut cluster = unpack();
    let node = &mut cluster.nodes[0];
    node.add_flags(&[("force-new-cluster", "true")]);
    node.start_as_etcd();
    let etcd = root(node).await;
    node.eventually_logs("this member was restored alone").await;
    let first_response = async |start_revision| {
        let create = pb::WatchCreateRequest {
            key: bytes("\0"),
            range_end: bytes("\0"),
            start_revision,
            prev_kv: true,
            ..Default::default()
        };
        let request = pb::WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        let mut watch = etcd.server_stream::<pb::WatchResponse>("Watch/Watch", request).await.unwrap();
        assert!(next(&mut watch).await.unwrap().created);
        next(&mut watch).await.unwrap()
    };

    assert_eq!(first_response(COMPACTED - 1).await.compact_revision, COMPACTED);
    let event = first_response(COMPACTED).await.events.remove(0);
    assert_eq!(event.kv.unwrap().mod_revision, COMPACTED);
    assert_eq!(event.prev_kv, None);
}

#[tokio::test]
async fn a_corrupt_log_a_running_etcd_and_another_name_are_refused() {
    let mut cluster = unpack();
    let mut log = fs::read(cluster.nodes[0].data_dir.join(SEGMENT)).unwrap();
    log[20_000..20_100].fill(7);
    fs::write(cluster.nodes[0].data_dir.join(SEGMENT), log).unwrap();
    let database = fs::File::open(cluster.nodes[1].data_dir.join("member/snap/db")).unwrap();
    database.lock().unwrap();
    cluster.nodes[2].add_flags(&[("name", "other")]);
    for (node, reason) in cluster.nodes.iter_mut().zip(["invalid record", "in use", "pass that as --name"]) {
        node.start_as_etcd();
        assert!(!node.wait().success() && !node.logged(reason).is_empty(), "{}", node.log_tail());
        assert_eq!(fs::read_dir(node.data_dir.join("member")).unwrap().count(), 2);
    }
}

/// Returns the exit code and the output of `lograft etcd --check` with a node's flags.
fn check(node: &Node) -> (i32, String) {
    let flags = node.etcd_arguments();
    let mut arguments = vec!["etcd", "--check"];
    arguments.extend(flags.iter().map(String::as_str));
    let (code, findings, _) = run(&arguments);
    (code, findings)
}

#[track_caller]
fn assert_check_and_takeover_refuse(node: &mut Node, reason: &str) {
    let before = files(node, "");
    let (code, findings) = check(node);
    assert!(code == 1 && findings.contains(reason), "{findings}");
    node.start_as_etcd();
    assert!(!node.wait().success() && !node.logged(reason).is_empty(), "{}", node.log_tail());
    assert!(node.logged(r#""level":"fatal""#).is_empty(), "a start script would delete etcd's data");
    assert!(files(node, "") == before);
}

#[tokio::test]
async fn the_check_runs_beside_etcd_and_changes_nothing() {
    let cluster = unpack();
    let node = &cluster.nodes[0];
    let before = files(node, "");
    let database = fs::File::open(node.data_dir.join("member/snap/db")).unwrap();
    database.lock().unwrap();

    let (code, findings) = check(node);
    assert_eq!(code, 0, "{findings}");
    for text in ["settings:", "certificates:", "v2 keys: none", "members:", "disk:", "memory:", "cannot see"]
    {
        assert!(findings.contains(text), "{findings}");
    }
    assert!(findings.contains("network: "), "{findings}");
    assert!(files(node, "") == before);
    assert_eq!(fs::read_dir(node.data_dir.join("member")).unwrap().count(), 2);

    fs::remove_dir_all(&node.data_dir).unwrap();
    let (code, findings) = check(node);
    assert!(code == 1 && findings.contains("no files of etcd"), "{findings}");
    assert!(!node.data_dir.exists());
}

#[tokio::test]
async fn the_check_and_the_takeover_report_changed_urls() {
    let mut cluster = unpack();
    let node = &mut cluster.nodes[0];
    let (code, findings) = check(node);
    assert_eq!(code, 0, "{findings}");

    node.start_as_etcd();
    for change in ["changes the client URLs of n1", "changes the peer URLs of n3"] {
        assert!(findings.contains(change), "{findings}");
        node.eventually_logs(change).await;
    }
}

#[tokio::test]
async fn the_check_and_the_takeover_refuse_the_same_settings() {
    let mut cluster = unpack();
    cluster.nodes[0].add_flags(&[("name", "other")]);
    assert_check_and_takeover_refuse(&mut cluster.nodes[0], "pass that as --name");
    cluster.nodes[1].add_flags(&[("no-such-flag", "1")]);
    assert_check_and_takeover_refuse(&mut cluster.nodes[1], "is not a flag of etcd");
}

#[tokio::test]
async fn the_check_and_the_takeover_refuse_unusable_files() {
    for variable in ["LOGRAFT_BACKUP_KEY_FILE", "LOGRAFT_AUDIT_LOG", "ETCD_LOG_OUTPUTS"] {
        let mut cluster = unpack();
        let node = &mut cluster.nodes[0];
        node.add_flags(&[("force-new-cluster", "true")]);
        let before = files(node, "");
        let command = || {
            let mut command = Command::new(program());
            command.arg("etcd").args(node.etcd_arguments());
            command.env("LOGRAFT_BACKUP_URL", format!("file://{}-backup", node.data_dir.display()));
            command.env(variable, node.data_dir.join("missing/file"));
            command
        };

        let checked = command().arg("--check").output().unwrap();
        let findings = String::from_utf8_lossy(&checked.stdout);
        assert!(!checked.status.success() && findings.contains("missing/file"), "{variable}: {findings}");

        let takeover = command();
        node.start_as(takeover);
        assert!(!node.wait().success() && !node.logged("missing/file").is_empty(), "{}", node.log_tail());
        assert!(files(node, "") == before, "{variable}");
    }
}

#[tokio::test]
async fn the_check_accepts_logs_in_a_directory_that_the_start_creates() {
    let cluster = unpack();
    let node = &cluster.nodes[0];
    let logs = node.data_dir.with_file_name("logs");
    let mut command = Command::new(program());
    command.args(["etcd", "--check", "--enable-log-rotation"]).args(node.etcd_arguments());
    command.env("ETCD_LOG_OUTPUTS", logs.join("etcd.log")).env("LOGRAFT_AUDIT_LOG", logs.join("audit.log"));

    let checked = command.output().unwrap();
    assert!(checked.status.success(), "{}", String::from_utf8_lossy(&checked.stdout));
    assert!(!logs.exists());
}

#[tokio::test]
async fn enable_v2_stops_a_takeover_only_if_v2_keys_would_be_lost() {
    for (fixture, has_keys) in [("logged", true), ("snapshot", true), ("deleted", false)] {
        let mut cluster = unpack_from("v2.tar.gz");
        let node = &mut cluster.nodes[0];
        fs::rename(node.data_dir.with_file_name(fixture), &node.data_dir).unwrap();
        node.members = format!("n1=http://127.0.0.1:{}", node.peer_port);
        node.add_flags(&[("enable-v2", "true")]);
        if has_keys {
            assert_check_and_takeover_refuse(node, "v2 API would be lost (1, such as");
            node.add_flags(&[("enable-v2", "false")]);
        }

        node.start_as_etcd();
        node.eventually_gets("k", |value| value == Some("v")).await;
    }
}

#[tokio::test]
async fn a_node_with_an_empty_directory_leaves_the_log_of_an_etcd_alone() {
    let etcd = unpack();
    let segment = etcd.nodes[0].data_dir.join(SEGMENT);
    let mut cluster = Cluster::new(1);
    cluster.nodes[0].add_flags(&[("wal-dir", segment.parent().unwrap().to_str().unwrap())]);
    cluster.nodes[0].start_as_etcd();
    cluster.ready().await;
    assert!(segment.exists());
}

#[tokio::test]
async fn a_lone_survivor_is_taken_over_once_and_backed_up_for_etcd() {
    let mut cluster = unpack();
    let node = &mut cluster.nodes[0];
    node.add_flags(&[("force-new-cluster", "true")]);
    node.start_as_etcd();
    let etcd = root(node).await;
    etcd.put("new", &"v".repeat(100_000), 0).await.unwrap();
    let mut responses = etcd.server_stream::<pb::SnapshotResponse>("Maintenance/Snapshot", ()).await.unwrap();
    let mut blobs = Vec::new();
    while let Some(response) = responses.message().await.unwrap() {
        blobs.push(response.blob);
    }
    assert_eq!((blobs[0].len(), blobs.last().unwrap().len()), (32 << 10, 32));
    let mut backup = Command::new(program());
    backup.args(["backup", "-", "--format=etcd", "--username=root", "--endpoints", &node.endpoint()]);
    let output = backup.env("LOGRAFT_PASSWORD", "root").output().unwrap();
    assert!(output.stdout == blobs.concat());
    assert!(String::from_utf8_lossy(&output.stderr).contains("--initial-cluster-token"));
    node.kill();
    let dir = node.data_dir.to_str().unwrap();
    for format in ["etcd", "lograft"] {
        let file = format!("{dir}.{format}");
        assert_eq!(run(&["backup", &file, "--format", format, "--data-dir", dir]).0, 0);
        assert_eq!(run(&["verify", &file]).0, 0);
    }
    assert!(fs::read(format!("{dir}.etcd")).unwrap() == blobs.concat());

    let paths = fs::read_dir(node.data_dir.join("member")).unwrap().map(|entry| entry.unwrap().path());
    paths.filter(|path| path.is_file()).for_each(|path| fs::remove_file(path).unwrap());
    node.start_as_etcd();
    assert!(!node.wait().success(), "etcd's outdated files are not read again");
}

#[tokio::test]
#[ignore = "needs strace"]
async fn a_crash_before_any_rename_is_safe() {
    for count in 1..=8 {
        let mut cluster = unpack();
        cluster.nodes[..2].iter_mut().for_each(Node::start_as_etcd);
        let node = &mut cluster.nodes[2];
        let mut strace = Command::new("strace");
        strace.args([
            "-qf",
            "-e",
            "trace=/^rename",
            "-e",
            &format!("inject=/^rename:signal=KILL:when={count}"),
        ]);
        strace.args([program(), "etcd"]).args(node.etcd_arguments());
        node.start_as(strace);
        node.wait();
        assert!(!node.logged("SIGKILL").is_empty(), "{}", node.log_tail());
        node.start_as_etcd();
        assert_eq!(root(node).await.list("last").await.len(), 1, "rename {count}");
    }
}
