//! Lograft's main guarantees, each shown on real processes. Read it from top to bottom.
//!
//! Every test starts its own nodes, on free ports and in a temporary directory. A busy machine can cause an election at
//! any moment. So the tests use Lograft's client, which retries, or repeat a request [`until`] it succeeds.
//!
//! `cargo test` runs this file. The suites of `main.rs` test the same guarantees more thoroughly.

use std::fs;
use std::net::TcpStream;
use std::process::Stdio;
use std::time::Duration;

use lograft::client::{Change, Client, ClientBuilder, Error, key};
use lograft::proto::v1;
use lograft::proto::v1::raft_client::RaftClient;
use lograft_harness::process::{Cluster, Node, command, run};
use lograft_harness::{TIMEOUT, etcd, free_row, in_time, until};

// Three nodes, and three APIs.

#[tokio::test]
async fn three_nodes_elect_one_leader() {
    let cluster = Cluster::start(3).await;

    until("one node leads, and the others follow it", async || {
        let mut roles = Vec::new();
        let mut leaders = Vec::new();
        for node in &cluster.nodes {
            let status = node.eventually_status().await;
            roles.push(status.role);
            leaders.push(status.leader_id);
        }
        roles.sort();
        roles == ["follower", "follower", "leader"] && leaders == [leaders[0]; 3]
    })
    .await;
}

#[tokio::test]
async fn a_grpc_set_through_one_node_is_visible_through_all() {
    let cluster = Cluster::start(3).await;

    for writer in &cluster.nodes {
        client_of(writer).set("greeting", &writer.name).await.unwrap();
        for reader in &cluster.nodes {
            assert_eq!(value(&client_of(reader), "greeting").await, writer.name);
        }
    }
}

#[tokio::test]
async fn keys_are_set_and_read_over_http() {
    let cluster = Cluster::start(3).await;

    assert_eq!(http(&cluster.nodes[0], "PUT", "/v1/kv/greeting", "hello").await.0, 200);

    assert_eq!(http(&cluster.nodes[1], "GET", "/v1/kv/greeting", "").await, (200, "hello".to_owned()));
    assert_eq!(http(&cluster.nodes[2], "GET", "/v1/kv/missing", "").await.0, 404);
}

#[tokio::test]
async fn etcds_api_serves_the_same_keys() {
    let cluster = Cluster::start(3).await;
    let client = client(&cluster);

    until("etcd's Put succeeds", async || cluster.etcd(0).put("app/etcd", "put", 0).await.is_ok()).await;
    client.set("app/lograft", "set").await.unwrap();

    assert_eq!(value(&client, "app/etcd").await, "put");
    until("etcd's Range succeeds", async || {
        let Ok(range) = cluster.etcd(1).range(etcd::prefix("app/")).await else { return false };
        let values: Vec<_> = range.kvs.into_iter().map(|kv| kv.value).collect();
        assert_eq!(values, ["put", "set"]);
        true
    })
    .await;
}

#[tokio::test]
async fn lograft_cluster_starts_three_nodes_for_the_command_line() {
    let dir = tempfile::tempdir().unwrap();
    let ports = free_row(6);
    let mut command = tokio::process::Command::from(command());
    command.args(["cluster", "--base-client-port", &ports.to_string(), "--data-dir"]);
    command.arg(dir.path().join("data")).stdin(Stdio::null()).kill_on_drop(true);
    let output = fs::File::create(dir.path().join("output")).unwrap();
    command.stdout(output.try_clone().unwrap()).stderr(output);
    let mut cluster = command.spawn().unwrap();
    until("the cluster is ready", async || {
        let output = fs::read_to_string(dir.path().join("output")).unwrap();
        assert!(cluster.try_wait().unwrap().is_none(), "{output}");
        output.contains("the cluster is ready")
    })
    .await;

    let n1 = format!("127.0.0.1:{ports}");
    let n3 = format!("127.0.0.1:{}", ports + 4);
    assert_eq!(lograft_at(&n1, &["set", "greeting", "hello"]), "OK\n");
    assert_eq!(lograft_at(&n3, &["get", "greeting"]), "greeting\nhello\n");

    cluster.kill().await.unwrap();
    for endpoint in [n1, n3] {
        until("the nodes stop with the command", async || TcpStream::connect(&endpoint).is_err()).await;
    }
}

// Raft by hand: the test plays the leader of a real follower.

#[tokio::test]
async fn an_appended_entry_takes_effect_once_it_is_committed() {
    let (cluster, heartbeat) = follower_without_a_leader().await;
    let follower = &cluster.nodes[0];
    let index = heartbeat.prev_log_index + 1;
    let term = heartbeat.term;

    let command = r#"{"command":"SET","key":"author","value":"me"}"#.into();
    let entry = v1::Entry { index, term, command, kind: v1::EntryKind::Normal.into() };
    let append = v1::AppendEntriesRequest { entries: vec![entry], ..heartbeat.clone() };
    let response = append_entries(follower, append).await;
    assert!(response.success);
    assert_eq!(response.match_index, index);
    assert!(follower.eventually_status().await.commit_index < index, "the entry is only on disk");
    assert_eq!(local_value(follower, "author").await, None);

    let commit = v1::AppendEntriesRequest {
        prev_log_index: index,
        prev_log_term: term,
        leader_commit: index,
        ..heartbeat
    };
    assert!(append_entries(follower, commit).await.success);
    until("the entry is applied", async || local_value(follower, "author").await.as_deref() == Some("me"))
        .await;
}

#[tokio::test]
async fn a_follower_rejects_a_gap_in_its_log_and_a_leader_of_an_old_term() {
    let (cluster, heartbeat) = follower_without_a_leader().await;
    let follower = &cluster.nodes[0];
    assert!(append_entries(follower, heartbeat.clone()).await.success);

    let gap = v1::AppendEntriesRequest { prev_log_index: heartbeat.prev_log_index + 10, ..heartbeat.clone() };
    assert!(!append_entries(follower, gap).await.success);

    let old = v1::AppendEntriesRequest { term: heartbeat.term - 1, ..heartbeat.clone() };
    let response = append_entries(follower, old).await;
    assert!(!response.success);
    assert_eq!(response.term, heartbeat.term, "the response tells the old leader to step down");
}

// Failures.

#[tokio::test]
async fn a_killed_leader_loses_no_acknowledged_write() {
    let mut cluster = Cluster::start(3).await;
    let client = client(&cluster);
    let writer = tokio::spawn(set_keys(client.clone(), 200));

    until("the writes have begun", async || client.count("keys/").await.unwrap() >= 10).await;
    let leader = cluster.leader().await;
    cluster.nodes[leader].kill();
    writer.await.unwrap();

    assert_has_keys(&client, 200).await;
}

#[tokio::test]
async fn a_minority_acknowledges_no_write_and_serves_only_stale_reads() {
    let mut cluster = Cluster::start(3).await;
    client(&cluster).set("greeting", "hello").await.unwrap();
    cluster.converge().await;

    cluster.nodes[1].kill();
    cluster.nodes[2].kill();

    let survivor = &cluster.nodes[0];
    let (write, read) = tokio::join!(survivor.set("greeting", "alone"), survivor.get("greeting"));
    assert_eq!(write.unwrap_err().code(), tonic::Code::Unavailable);
    assert_eq!(read.unwrap_err().code(), tonic::Code::Unavailable);
    assert_eq!(local_value(survivor, "greeting").await.as_deref(), Some("hello"));
}

#[tokio::test]
async fn a_restart_recovers_the_keys_from_the_mapped_log() {
    let mut cluster = Cluster::start(1).await;
    let client = client(&cluster);
    set_keys(client.clone(), 20).await;

    let node = &mut cluster.nodes[0];
    node.kill();
    let segment = fs::read(&node.files("log")[0]).unwrap();
    assert!(String::from_utf8_lossy(&segment).contains(r#""command":"SET","key":"keys/007","value":"7""#));
    assert!(node.files("db").is_empty(), "there is no snapshot to start from");
    node.start();
    cluster.ready().await;

    assert_has_keys(&client, 20).await;
}

#[tokio::test]
async fn a_member_that_was_down_catches_up() {
    let mut cluster = Cluster::start(3).await;
    cluster.nodes[2].kill();
    set_keys(client(&cluster), 20).await;

    cluster.nodes[2].start();

    cluster.converge().await;
    assert_eq!(local_value(&cluster.nodes[2], "keys/019").await.as_deref(), Some("19"));
}

#[tokio::test]
async fn a_member_that_has_lost_its_disk_rejoins_by_itself() {
    let mut cluster = Cluster::start(3).await;
    let client = client(&cluster);
    set_keys(client.clone(), 20).await;
    let old_id = voter_id(&client, "n3").await;

    let node = &mut cluster.nodes[2];
    node.kill();
    fs::remove_dir_all(&node.data_dir).unwrap();
    node.start();

    // It has forgotten its votes, so it must return as another member.
    until("n3 votes again", async || voter_id(&client, "n3").await != old_id).await;
    cluster.nodes[0].kill();
    assert_has_keys(&client_of(&cluster.nodes[2]), 20).await;
}

// Coordination.

#[tokio::test]
async fn a_transaction_changes_all_of_its_keys_or_none() {
    let cluster = Cluster::start(3).await;
    let client = client(&cluster);
    let claim = |name| client.txn().when(key("owner").is_absent()).set("owner", name).set(name, "won");

    let (ann, bob) = tokio::join!(claim("ann"), claim("bob"));

    assert_ne!(ann.unwrap().succeeded(), bob.unwrap().succeeded());
    let winner = value(&client, "owner").await;
    assert_eq!(value(&client, &winner).await, "won");
    assert_eq!(client.count("").await.unwrap(), 2, "the loser has written nothing");
}

#[tokio::test]
async fn a_watch_reports_every_change_in_order_although_each_node_dies_in_turn() {
    let mut cluster = Cluster::start(3).await;
    let client = client(&cluster);
    let mut watch = client.watch_prefix("app/").start().await.unwrap();

    for at in 0..3 {
        cluster.nodes[at].kill();
        let revision = client.set("app/color", "blue").await.unwrap();
        client.delete("app/color").await.unwrap();

        let set = in_time("the write", watch.next()).await.unwrap().unwrap();
        assert!(matches!(&set, Change::Set(entry) if entry.revision() == revision), "{set:?}");
        let delete = in_time("the deletion", watch.next()).await.unwrap().unwrap();
        assert!(matches!(&delete, Change::Delete { key, .. } if key == "app/color"), "{delete:?}");

        cluster.nodes[at].start();
        cluster.ready().await;
    }
}

#[tokio::test]
async fn a_key_disappears_when_its_lease_is_no_longer_renewed() {
    let cluster = Cluster::start(3).await;
    let client = client(&cluster);

    // A busy machine can delay the write until the lease has expired.
    until("the key is attached to a lease", async || {
        let Ok(lease) = client.lease(Duration::from_secs(2)).await else { return false };
        let written = client.set("workers/1", "up").lease(&lease).await;
        lease.abandon();
        written.is_ok()
    })
    .await;

    until("the key is deleted", async || client.get("workers/1").await.unwrap().is_none()).await;
}

#[tokio::test]
async fn a_lock_has_one_holder_at_a_time() {
    let cluster = Cluster::start(3).await;
    let ann = client_of(&cluster.nodes[0]).lock("cleanup").ttl(TIMEOUT).await.unwrap();
    let bob = client_of(&cluster.nodes[1]).lock("cleanup").ttl(TIMEOUT).join().await.unwrap();
    assert!(client_of(&cluster.nodes[2]).try_lock("cleanup").await.unwrap().is_none());
    assert!(ann.is_held() && !bob.is_held());

    ann.unlock().await.unwrap();

    in_time("Bob's turn", bob.turn()).await.unwrap();
    assert!(bob.is_held());
}

#[tokio::test]
async fn a_holder_that_has_lost_its_lock_cannot_write() {
    let cluster = Cluster::start(1).await;
    let client = client(&cluster);
    let lock = client.lock("cleanup").ttl(TIMEOUT).await.unwrap();
    client.set("result", "in time").fenced_by(&lock).await.unwrap();
    let late_write = client.set("result", "too late").fenced_by(&lock);

    lograft_at(&cluster.nodes[0].endpoint(), &["lease", "revoke", &lock.lease().id().to_string()]);

    assert!(matches!(late_write.await, Err(Error::LeaseExpired(_))));
    assert_eq!(value(&client, "result").await, "in time");
}

// Operations.

#[tokio::test]
async fn a_user_over_tls_writes_only_the_keys_of_their_role() {
    let certs = tempfile::tempdir().unwrap();
    let file = |name: &str| certs.path().join(name).display().to_string();
    for subject in [&["ca"][..], &["node", "n1"], &["client", "admin"], &["client", "web"]] {
        lograft(&[&["cert"], subject, &["--dir", &file("")]].concat());
    }
    let mut cluster = Cluster::new(1);
    let node = &mut cluster.nodes[0];
    node.add_flags(&[("cert-file", &file("n1.crt")), ("key-file", &file("n1.key"))]);
    node.add_flags(&[("trusted-ca-file", &file("ca.crt"))]);
    let mut serve = command();
    serve.args(node.arguments().iter().map(|flag| flag.replace("client-urls=http:", "client-urls=https:")));
    node.start_as(serve);

    // The client certificate authenticates the user.
    let url = format!("https://{}", node.endpoint());
    let anonymous = builder(&url).ca_certificate(file("ca.crt"));
    let web = anonymous.clone().identity(file("web.crt"), file("web.key")).build().unwrap();
    until("the node serves", async || web.get("app/color").await.is_ok()).await;
    let admin = ["--cacert", &file("ca.crt"), "--cert", &file("admin.crt"), "--key", &file("admin.key")];
    for command in ["user set admin root", "role set app --write app/", "user set web app", "auth enable"] {
        lograft_at(&url, &command.split(' ').chain(admin).collect::<Vec<_>>());
    }

    web.set("app/color", "blue").await.unwrap();
    assert!(matches!(web.set("other", "value").await, Err(Error::Denied(_))));
    let refusal = anonymous.build().unwrap().set("app/color", "red").await.unwrap_err();
    assert!(refusal.to_string().contains("certificate"), "{refusal}");
}

#[tokio::test]
async fn a_mistake_can_be_undone() {
    let cluster = Cluster::start(1).await;
    let client = client(&cluster);
    client.set("app/limit", "10").await.unwrap();
    let mistake = client.set("app/limit", "0").await.unwrap();

    lograft_at(&cluster.nodes[0].endpoint(), &["undo", "--revision", &mistake.to_string(), "--yes"]);

    assert_eq!(value(&client, "app/limit").await, "10");
}

#[tokio::test]
async fn a_backup_restores_a_destroyed_cluster() {
    let dir = tempfile::tempdir().unwrap();
    let backup = dir.path().join("backup.db").display().to_string();
    let old = Cluster::start(1).await;
    set_keys(client(&old), 20).await;
    lograft_at(&old.nodes[0].endpoint(), &["backup", &backup]);
    drop(old);

    let new = Cluster::new(3);
    for node in &new.nodes {
        let data_dir = format!("--data-dir={}", node.data_dir.display());
        lograft(&["restore", &backup, "--name", &node.name, &data_dir, "--initial-cluster", &node.members]);
    }
    let new = new.started().await;

    assert_has_keys(&client(&new), 20).await;
}

// Helpers.

fn builder(endpoints: &str) -> ClientBuilder {
    Client::builder().endpoints(endpoints).timeout(TIMEOUT).connect_timeout(TIMEOUT)
}

/// Returns a client that fails over between all nodes.
fn client(cluster: &Cluster) -> Client {
    builder(&cluster.endpoints().join(",")).build().unwrap()
}

fn client_of(node: &Node) -> Client {
    builder(&node.endpoint()).build().unwrap()
}

/// Reads a key that must exist.
async fn value(client: &Client, key: &str) -> String {
    client.get(key).await.unwrap().expect("the key exists").text().unwrap().to_owned()
}

/// Reads a node's own copy of a key, which needs no quorum and may be stale.
async fn local_value(node: &Node, key: &str) -> Option<String> {
    let entry = client_of(node).get(key).serializable().await.unwrap()?;
    Some(entry.text().unwrap().to_owned())
}

/// Sets `keys/000` to 0, `keys/001` to 1, and so on.
async fn set_keys(client: Client, count: usize) {
    for number in 0..count {
        client.set(format!("keys/{number:03}"), number.to_string()).await.unwrap();
    }
}

/// Checks that each write of [`set_keys`] was applied exactly once.
async fn assert_has_keys(client: &Client, count: usize) {
    let entries = client.list("keys/").await.unwrap();
    assert_eq!(entries.len(), count);
    for (number, entry) in entries.iter().enumerate() {
        assert_eq!(entry.text().unwrap(), number.to_string());
        assert_eq!(entry.version(), 1);
    }
}

/// Sends an HTTP request, and repeats it while the cluster is unavailable. Returns the status and the body.
async fn http(node: &Node, method: &str, path: &str, body: &str) -> (u16, String) {
    let mut response = (503, String::new());
    until("the cluster is available", async || {
        response = node.http(method, path, body).await;
        response.0 != 503
    })
    .await;
    response
}

/// Runs the command line, which must succeed, and returns its output.
fn lograft(arguments: &[&str]) -> String {
    let (code, output, errors) = run(arguments);
    assert_eq!(code, 0, "lograft {arguments:?}: {errors}");
    output
}

fn lograft_at(endpoints: &str, arguments: &[&str]) -> String {
    lograft(&[arguments, &["--endpoints", endpoints, "--command-timeout", "60s"]].concat())
}

/// Waits until a member is pinned to its data directory, and votes. Returns its id.
async fn voter_id(client: &Client, name: &str) -> u64 {
    let mut voter = None;
    until("the member votes", async || {
        let members = client.raw().member_list(false).await.unwrap().members;
        voter = members.into_iter().find(|member| member.name == name && member.pinned && !member.learner);
        voter.is_some()
    })
    .await;
    voter.unwrap().id
}

/// Stops a cluster of three, and starts only n1. Also returns the heartbeat that n2 would send it as the leader of the
/// next term.
async fn follower_without_a_leader() -> (Cluster, v1::AppendEntriesRequest) {
    let mut cluster = Cluster::start(3).await;
    client(&cluster).set("greeting", "hello").await.unwrap();
    cluster.converge().await;
    cluster.nodes.iter_mut().for_each(Node::kill);

    let follower = &mut cluster.nodes[0];
    let log = lograft(&["log", &follower.data_dir.display().to_string()]);
    let last: serde_json::Value = serde_json::from_str(log.lines().last().unwrap()).unwrap();
    let last_index = last["index"].as_u64().unwrap();
    follower.start();

    let status = follower.eventually_status().await;
    let header = status.header.unwrap();
    let leader = status.members.iter().find(|member| member.name == "n2").unwrap();
    let heartbeat = v1::AppendEntriesRequest {
        cluster_id: header.cluster_id,
        from: leader.id,
        incarnation: leader.incarnation,
        to: header.node_id,
        term: header.term + 1,
        leader_id: leader.id,
        prev_log_index: last_index,
        prev_log_term: last["term"].as_u64().unwrap(),
        leader_commit: last_index,
        ..Default::default()
    };
    (cluster, heartbeat)
}

/// Calls AppendEntries on a node's peer port.
async fn append_entries(node: &Node, request: v1::AppendEntriesRequest) -> v1::AppendEntriesResponse {
    let call = async {
        let mut peer = RaftClient::connect(format!("http://127.0.0.1:{}", node.peer_port)).await.unwrap();
        let mut responses = peer.append_entries(tokio_stream::once(request)).await.unwrap().into_inner();
        responses.message().await.unwrap().expect("a response")
    };
    in_time("the follower's response", call).await
}
