//! The client library against real nodes: failover, restore, a load balancer, a suspended machine, and system roots.

use std::fs;
use std::future::ready;
use std::net::SocketAddr;
use std::process::{Command, Stdio};

use lograft_client::{Change, Client, Error, Mirror, Snapshot};
use lograft_harness::balancer::Balancer;
use lograft_harness::process::{Cluster, program, run};
use lograft_harness::{TIMEOUT, until};
use rustix::process::{Pid, Signal, kill_process};
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::timeout;

use crate::processes::backup::restore;
use crate::processes::supervisor::{Supervisor, six_ports};

fn addresses(cluster: &Cluster) -> Vec<SocketAddr> {
    cluster.nodes.iter().map(|node| ([127, 0, 0, 1], node.client_port).into()).collect()
}

fn connect(endpoints: &str) -> Client {
    Client::builder().endpoints(endpoints).timeout(TIMEOUT).build().expect("valid endpoints")
}

/// Sets two keys in one transaction, and checks that the mirror then equals the cluster's keys.
async fn write_and_compare(client: &Client, mirror: &mut Mirror, value: &str) {
    let written = client.txn().set("m/a", value).set("m/z", value).await.expect("a transaction");
    let mut snapshot = mirror.snapshot();
    while snapshot.revision() < written.revision() {
        snapshot = timeout(TIMEOUT, mirror.changed()).await.expect("a change").expect("the mirror runs");
        let [first, last] = ["m/a", "m/z"].map(|key| snapshot.get(key).map(|entry| entry.value()));
        assert_eq!(first, last, "half a transaction");
    }
    assert!(snapshot.iter().eq(&client.list("m/").await.expect("a list")), "{snapshot:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_mirror_and_a_registration_follow_failovers_and_a_restore() {
    let mut cluster = Cluster::start(3).await;
    let endpoints: Vec<_> = addresses(&cluster).iter().map(ToString::to_string).collect();
    let client = connect(&endpoints.join(","));
    let mut mirror = connect(&endpoints.join(",")).mirror("m/").await.expect("a mirror");
    for node in 0..3 {
        cluster.nodes[node].kill();
        write_and_compare(&client, &mut mirror, &format!("without node {node}")).await;
        cluster.nodes[node].start();
        cluster.ready().await;
    }
    client.set("m/kept", "").await.expect("a write");
    let file = cluster.nodes[0].data_dir.with_extension("db");
    let taken = run(&["backup", &file.display().to_string(), "--endpoints", &endpoints.join(",")]);
    assert_eq!(taken.0, 0, "{taken:?}");
    client.txn().delete("m/kept").set("m/lost", "").await.expect("a transaction");
    let _registration = client.register("service", "up").ttl(10 * TIMEOUT).await.expect("a registration");
    write_and_compare(&client, &mut mirror, "after the backup").await;

    cluster.nodes.iter_mut().for_each(|node| node.kill());
    for node in &mut cluster.nodes {
        fs::remove_dir_all(&node.data_dir).expect("removed");
        assert_eq!(restore(node, &file).0, 0);
        node.start();
    }
    cluster.ready().await;
    write_and_compare(&client, &mut mirror, "after the restore").await;
    let restored = mirror.snapshot();
    assert!(restored.get("m/kept").is_some() && restored.get("m/lost").is_none(), "{restored:?}");
    cluster.nodes[0].eventually_gets("service", |value| value == Some("up")).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_mirror_keeps_its_keys_from_an_unrelated_empty_cluster_but_follows_a_restored_one() {
    let mut cluster = Cluster::start(1).await;
    let node = &mut cluster.nodes[0];
    let [backup, file, volume] = ["db", "mirror", "volume"].map(|end| node.data_dir.with_extension(end));
    assert_eq!(run(&["backup", &backup.display().to_string(), "--endpoints", &node.endpoint()]).0, 0);
    node.set("m/a", "1").await.expect("a write");
    let client = connect(&node.endpoint());
    let mirror = client.mirror("m/").file(&file).await.expect("a mirror");
    let saved = fs::read(&file).expect("the file");
    let parsed = async || {
        let parse = |keys: Snapshot| ready(keys.get("m/a").map(drop).ok_or("a is missing".to_owned()));
        let copy = file.with_extension("copy");
        fs::write(&copy, &saved).expect("a copy");
        client.mirror("m/").file(copy).parse_with(parse).await
    };

    // The same flags give the new cluster the same id.
    node.kill();
    fs::rename(&node.data_dir, &volume).expect("the volume is away");
    node.start();
    node.eventually_sets("other", "").await;
    let is_reported =
        async || mirror.stale().is_some_and(|stale| stale.error.to_string().contains("unrelated"));
    until("the mirror has seen the new cluster", is_reported).await;
    assert_eq!((mirror.snapshot().len(), fs::read(&file).expect("the file")), (1, saved.clone()));
    assert!(matches!(parsed().await, Err(Error::Decode(_))), "the file is of another cluster");

    node.kill();
    fs::remove_dir_all(&node.data_dir).expect("removed");
    fs::rename(&volume, &node.data_dir).expect("the volume is back");
    node.start();
    until("the mirror is current", async || mirror.stale().is_none()).await;
    assert_eq!(mirror.snapshot().len(), 1);

    node.kill();
    fs::remove_dir_all(&node.data_dir).expect("removed");
    assert_eq!(restore(node, &backup).0, 0);
    node.start();
    until("the mirror follows", async || mirror.stale().is_none() && mirror.snapshot().is_empty()).await;
    assert_eq!(parsed().await.expect("the file is of an ancestor").snapshot().len(), 1);

    node.set("m/b", "2").await.expect("a write");
    until("the mirror has a key", async || mirror.snapshot().len() == 1).await;
    node.kill();
    fs::remove_dir_all(&node.data_dir).expect("removed");
    node.start();
    node.eventually_sets("m/c", "3").await;
    until("an unrelated cluster with keys is followed", async || mirror.snapshot().get("m/c").is_some())
        .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_file_of_a_mirror_replaces_invalid_keys_only_of_its_own_cluster() {
    let clusters = [Cluster::start(1).await, Cluster::start(1).await];
    let [own, other] = clusters.each_ref().map(|cluster| connect(&cluster.nodes[0].endpoint()));
    let file = clusters[0].nodes[0].data_dir.with_extension("mirror");
    let open = async |client: &Client| {
        let parse = |keys: Snapshot| ready(keys.get("m/valid").map(drop).ok_or("invalid".to_owned()));
        client.mirror("m/").file(&file).parse_with(parse).await.map(|mirror| mirror.snapshot().len())
    };
    own.set("m/valid", "").await.expect("a write");
    assert_eq!(open(&own).await, Ok(1));
    for client in [&own, &other] {
        client.txn().delete("m/valid").set("m/a", "").set("m/b", "").await.expect("a write");
    }
    assert!(matches!(open(&other).await, Err(Error::Decode(_))));
    assert_eq!(open(&own).await, Ok(1));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lock_does_not_wait_behind_an_attempt_whose_response_was_lost() {
    let cluster = Cluster::start(1).await;
    let node = &cluster.nodes[0];
    let direct = connect(&node.endpoint());
    // The first connection delivers the requests, but no response once the lock has a key. Then the node is unreachable.
    let listener = TcpListener::bind("127.0.0.1:0").await.expect("a port");
    let client = connect(&listener.local_addr().expect("an address").to_string());
    let proxy = async {
        let (mut from_client, mut to_client) = listener.accept().await.expect("a connection").0.into_split();
        let (mut from_node, mut to_node) =
            TcpStream::connect(node.endpoint()).await.expect("a connection").into_split();
        let responses = async {
            let mut bytes = Vec::new();
            while from_node.read_buf(&mut bytes).await.is_ok() && direct.count("job/").await == Ok(0) {
                to_client.write_all(&std::mem::take(&mut bytes)).await.expect("a write");
            }
        };
        tokio::select! {
            _ = tokio::io::copy(&mut from_client, &mut to_node) => {}
            () = responses => {}
        }
        drop((from_client, to_client));
        for _ in 0..5 {
            drop(listener.accept().await);
        }
        loop {
            let mut near = listener.accept().await.expect("a connection").0;
            let mut far = TcpStream::connect(node.endpoint()).await.expect("a connection");
            tokio::spawn(async move { tokio::io::copy_bidirectional(&mut near, &mut far).await });
        }
    };
    tokio::select! {
        () = proxy => {}
        lock = timeout(TIMEOUT, client.lock("job").ttl(10 * TIMEOUT)) => {
            let _lock = lock.expect("the lock is free").expect("a lock");
            assert_eq!(direct.count("job/").await, Ok(1));
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn pings_move_an_idle_watch_away_from_a_hung_node() {
    let cluster = Cluster::start(3).await;
    let request = lograft::proto::v1::WatchRequest::default();
    let client = connect(&cluster.endpoints().join(","));
    let mut watch = client.raw().watch(request).with_silence(10 * TIMEOUT);
    let serving = watch.next().await.expect("a watch").header.expect("a header").node_id;
    for node in &cluster.nodes {
        if node.eventually_status().await.header.expect("a header").node_id == serving {
            node.freeze();
        }
    }
    // This makes the client give up the connection, which only the watch still uses.
    client.set("k", "").await.expect("a write");
    let resumed = timeout(TIMEOUT, watch.next()).await.expect("the watch moves").expect("a response");
    assert_ne!(resumed.header.expect("a header").node_id, serving);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_request_fails_when_the_leader_behind_a_load_balancer_dies() {
    let mut cluster = Cluster::start(3).await;
    let leader = cluster.leader().await;
    let mut backends = addresses(&cluster);
    backends.rotate_left(leader);
    let balancer = Balancer::start(&backends).await;
    let old = connect(&balancer.address);
    let mut watch = old.watch("k").start().await.expect("a watch");
    for round in 0..12_u64 {
        if round == 3 {
            cluster.nodes[leader].kill();
        }
        let client = || if round % 2 == 1 { old.clone() } else { connect(&balancer.address) };
        client().set("k", round.to_string()).await.expect("a write");
        let entry = client().get("k").await.expect("a read").expect("the key exists");
        assert_eq!((entry.json(), entry.version()), (Ok(round), round + 1));
        assert_eq!(client().list("k").await, Ok(vec![entry.clone()]));
        client().watch("k").start().await.map(drop).expect("a watch");
        assert_eq!(timeout(TIMEOUT, watch.next()).await, Ok(Some(Ok(Change::Set(entry)))));
    }
}

/// A library that makes `CLOCK_MONOTONIC` miss 95% of the time after SIGUSR1, as on a machine that is mostly suspended.
const SUSPEND: &str = r"
#include <signal.h>
#include <sys/syscall.h>
#include <time.h>
#include <unistd.h>

static _Atomic long long since_ns;

static long long ns(const struct timespec *time) { return time->tv_sec * 1000000000LL + time->tv_nsec; }

static void suspend(int signal) {
    struct timespec now;
    syscall(SYS_clock_gettime, CLOCK_MONOTONIC, &now);
    since_ns = ns(&now);
}

__attribute__((constructor)) static void install(void) { signal(SIGUSR1, suspend); }

int clock_gettime(clockid_t clock, struct timespec *time) {
    int result = syscall(SYS_clock_gettime, clock, time);
    if (clock == CLOCK_MONOTONIC && since_ns) {
        long long slow = since_ns + (ns(time) - since_ns) / 20;
        *time = (struct timespec){slow / 1000000000, slow % 1000000000};
    }
    return result;
}
";

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(target_os = "linux"), ignore = "needs LD_PRELOAD")]
async fn a_lock_holder_counts_the_time_for_which_its_machine_is_suspended() {
    let cluster = Cluster::start(1).await;
    let [source, library] = ["c", "so"].map(|end| cluster.nodes[0].data_dir.with_extension(end));
    fs::write(&source, SUSPEND).expect("a file");
    let compiled = Command::new("cc").args(["-shared", "-fPIC", "-o"]).args([&library, &source]).status();
    assert!(compiled.expect("a C compiler is installed").success());
    let mut holder = tokio::process::Command::new(program());
    // By the slow clock alone, the holder would rely on its lease for longer than `TIMEOUT`.
    holder.args(["lock", "job", "--ttl=6s", "--endpoints", &addresses(&cluster)[0].to_string()]);
    holder.env("LD_PRELOAD", library).stdout(Stdio::piped()).stderr(Stdio::piped()).kill_on_drop(true);
    let mut holder = holder.spawn().expect("the process starts");
    holder.stdout.as_mut().expect("a pipe").read_u8().await.expect("the lock's key is printed");
    // The node cannot report the loss.
    cluster.nodes[0].freeze();
    let pid = holder.id().and_then(|id| Pid::from_raw(id.cast_signed())).expect("the process runs");
    kill_process(pid, Signal::USR1).expect("the process runs");
    let ended = timeout(TIMEOUT, holder.wait_with_output()).await.expect("the holder notices").unwrap();
    assert!(String::from_utf8_lossy(&ended.stderr).contains("not renewed in time"), "{ended:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_a_ca_the_root_certificates_of_the_system_are_trusted() {
    let data = tempfile::tempdir().expect("a directory");
    let mut cluster = Supervisor::start_with(&data.path().join("data"), six_ports(), &["--tls"]);
    cluster.wait_for_log("the cluster is ready", 0).await;
    let certs = cluster.dir.join("certs");
    assert_eq!(run(&["cert", "ca", "--dir", &certs.join("other").display().to_string()]).0, 0);
    let get = |system_roots: &str, flags: &[&str]| {
        let mut get = Command::new(program());
        get.args(["get", "k", "--cert=admin.crt", "--key=admin.key"]).args(flags).current_dir(&certs);
        get.env("LOGRAFT_ENDPOINTS", format!("https://127.0.0.1:{}", cluster.base));
        let output = get.env("SSL_CERT_FILE", system_roots).env_remove("SSL_CERT_DIR").output();
        let output = output.expect("the program runs");
        if output.status.success() { Ok(()) } else { Err(String::from_utf8(output.stderr).expect("text")) }
    };
    assert_eq!(get("ca.crt", &[]), Ok(()));
    for (refused, why) in [
        (get("other/ca.crt", &[]), "an untrusted CA"),
        (get("ca.crt", &["--cacert=other/ca.crt"]), "an untrusted CA"),
        (get("/dev/null", &[]), "no root certificates"),
    ] {
        assert!(refused.as_ref().is_err_and(|errors| errors.contains(why)), "{refused:?}");
    }
    cluster.stop().await;
}
