//! TLS for clients and peers: certificate rotation, invalid renewals, and enabling TLS on a running cluster.

use std::fs;
use std::path::{Path, PathBuf};
use std::process::Command;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};

use lograft_client::{Error, Options, RawClient, TlsFiles, v1};
use lograft_harness::process::{Cluster, Node, program, run};
use lograft_harness::{TIMEOUT, pause, until};
use rcgen::{CertificateParams, Issuer, KeyPair};
use tokio::sync::RwLock;
use tokio::time::Instant;

use crate::processes::members::peer_url_of;
use crate::processes::supervisor::{Supervisor, six_ports};

/// A client's TLS files: the CA certificate in `trusted`, and the certificate and key for `name` in `own`.
pub(super) fn files(trusted: &Path, own: &Path, name: &str) -> TlsFiles {
    let own = |end: &str| Some(own.join(format!("{name}.{end}")));
    TlsFiles { cacert: Some(trusted.join("ca.crt")), cert: own("crt"), key: own("key") }
}

/// Writes on a new connection.
async fn write(port: u16, tls: TlsFiles) -> Result<(), Error> {
    let endpoints = vec![format!("https://127.0.0.1:{port}")];
    // On a busy machine, the handshakes after a reload take longer than the default timeouts.
    let options =
        Options { endpoints, tls, command_timeout: TIMEOUT, dial_timeout: TIMEOUT, ..Options::default() };
    let client = RawClient::new(&options)?;
    let set = v1::SetRequest { key: "k".to_owned(), value: "v".to_owned(), ..Default::default() };
    client.set(set).await.map(drop)
}

/// Replaces a file atomically, as a certificate manager should.
fn replace(path: &Path, bytes: &[u8]) {
    let temporary = path.with_extension("new");
    fs::write(&temporary, bytes).expect("the file is written");
    fs::rename(temporary, path).expect("the file is renamed");
}

/// Waits until each node has reloaded its TLS files this many times.
async fn wait_for_reloads(dir: &Path, times: usize) {
    for node in 1..=3 {
        let begun = Instant::now();
        let log = || fs::read_to_string(dir.join(format!("n{node}.log"))).expect("a log");
        // Each reload logs two lines: one for the client port and one for the peer port.
        while log().matches("reloaded the TLS files").count() < 2 * times {
            assert!(begun.elapsed() < TIMEOUT, "n{node} did not reload its TLS files:\n{}", log());
            pause().await;
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_tls_cluster_rotates_its_ca_under_load_and_refuses_no_client() {
    let data = tempfile::tempdir().expect("a directory");
    let mut cluster = Supervisor::start_with(&data.path().join("data"), six_ports(), &["--tls"]);
    cluster.wait_for_log("the cluster is ready", 0).await;
    let base = cluster.base;
    let certs = cluster.dir.join("certs");
    let new = data.path().join("new");
    let old = data.path().join("old");
    let made = |arguments: &[&str]| {
        let dir = new.to_str().expect("text");
        let (code, _, errors) = run(&[&["cert"], arguments, &["--dir", dir]].concat());
        assert_eq!(code, 0, "{errors}");
    };

    // Clients open a new connection for each write while all certificates are replaced.
    let stop = Arc::new(AtomicBool::new(false));
    let writes = Arc::new(AtomicU64::new(0));
    let own = Arc::new(RwLock::new(files(&certs, &certs, "admin")));
    let load = (0..3).map(|node| {
        let stop = Arc::clone(&stop);
        let writes = Arc::clone(&writes);
        let own = Arc::clone(&own);
        tokio::spawn(async move {
            while !stop.load(Ordering::Relaxed) {
                let tls = own.read().await;
                write(base + 2 * node, tls.clone()).await.expect("no client is refused");
                writes.fetch_add(1, Ordering::Relaxed);
            }
        })
    });
    let load: Vec<_> = load.collect();

    fs::create_dir(&old).expect("a directory");
    for name in ["admin.crt", "admin.key", "ca.crt"] {
        fs::copy(certs.join(name), old.join(name)).expect("the file is copied");
    }
    made(&["ca"]);
    let read = |path: PathBuf| fs::read(path).expect("the file exists");
    // First all parties trust both CAs, then each gets a certificate from the new CA.
    replace(&certs.join("ca.crt"), &[read(old.join("ca.crt")), read(new.join("ca.crt"))].concat());
    wait_for_reloads(&cluster.dir, 1).await;
    made(&["client", "admin"]);
    // Waits for the writes in flight, whose retries would still present the old certificate after its CA is removed.
    *own.write().await = files(&certs, &new, "admin");
    for name in ["n1", "n2", "n3"] {
        made(&["node", name]);
        for end in ["key", "crt"] {
            replace(&certs.join(name).with_extension(end), &read(new.join(name).with_extension(end)));
        }
    }
    wait_for_reloads(&cluster.dir, 2).await;
    replace(&certs.join("ca.crt"), &read(new.join("ca.crt")));
    wait_for_reloads(&cluster.dir, 3).await;
    let before = writes.load(Ordering::Relaxed);
    while writes.load(Ordering::Relaxed) < before + 20 {
        assert!(!load.iter().any(tokio::task::JoinHandle::is_finished), "a client was refused");
        pause().await;
    }
    stop.store(true, Ordering::Relaxed);
    for client in load {
        client.await.expect("no client is refused");
    }

    let refused =
        write(base, files(&certs, &old, "admin")).await.expect_err("the old CA is no longer trusted");
    assert!(refused.to_string().contains("another certificate"), "{refused}");
    write(base + 1, files(&certs, &new, "admin"))
        .await
        .expect_err("the peer port rejects client certificates");
    let log = fs::read_to_string(cluster.dir.join("n1.log")).expect("a log");
    assert!(log.contains("the certificate of \"admin\" is not a node certificate"), "{log}");
    let endpoint = format!("127.0.0.1:{base}");
    let plain = run(&["get", "k", "--endpoints", &endpoint]);
    assert!(plain.0 != 0 && plain.2.contains("this port speaks TLS: use https://"), "{plain:?}");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_cluster_survives_a_renewal_with_the_wrong_name_and_the_doctor_reports_it() {
    let data = tempfile::tempdir().expect("a directory");
    let mut cluster = Supervisor::start_with(&data.path().join("data"), six_ports(), &["--tls"]);
    cluster.wait_for_log("the cluster is ready", 0).await;
    let certs = cluster.dir.join("certs");
    let file = |name: &str| certs.join(name).into_os_string().into_string().expect("text");
    // `lograft cert` would add the loopback address, at which all members are.
    let read = |name| fs::read_to_string(certs.join(name)).expect("the file exists");
    let ca = Issuer::from_ca_cert_pem(&read("ca.crt"), KeyPair::from_pem(&read("ca.key")).unwrap()).unwrap();
    let key = KeyPair::generate().unwrap();
    let certificate = CertificateParams::new(["web1".to_owned()]).unwrap().signed_by(&key, &ca).unwrap();
    for node in ["n1", "n2", "n3"] {
        for (end, wrong) in [("key", key.serialize_pem()), ("crt", certificate.pem())] {
            replace(&certs.join(node).with_extension(end), wrong.as_bytes());
        }
    }
    let client = ["--cacert", &file("ca.crt"), "--cert", &file("admin.crt"), "--key", &file("admin.key")];
    let endpoint = format!("https://127.0.0.1:{}", cluster.base);
    let begun = Instant::now();
    loop {
        let (_, findings, errors) = run(&[&["doctor", "--endpoints", &endpoint][..], &client].concat());
        if ["n1", "n2", "n3"].iter().all(|node| findings.contains(&format!("not for {node}"))) {
            break;
        }
        assert!(begun.elapsed() < TIMEOUT, "{findings}{errors}");
        pause().await;
    }
    write(cluster.base, files(&certs, &certs, "admin")).await.expect("the old certificates are still in use");
    let log = fs::read_to_string(cluster.dir.join("n1.log")).expect("a log");
    assert!(log.contains("not for n1"), "{log}");
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_doctor_reports_a_member_that_trusts_another_ca_until_it_is_withdrawn() {
    let mut cluster = Cluster::new(3);
    let data = tempfile::tempdir().expect("a directory");
    let certs = data.path().join("certs");
    let other = data.path().join("other");
    for dir in [&certs, &other] {
        let made = run(&["cert", "all", "n1", "n2", "n3", "--dir", &dir.display().to_string()]);
        assert_eq!(made.0, 0, "{made:?}");
    }
    let cas = [&certs, &other].map(|dir| fs::read(dir.join("ca.crt")).expect("the file exists"));
    for (node, trusted) in cluster.nodes.iter_mut().zip([1, 1, 2]) {
        let own = certs.join(&node.name);
        replace(&own.with_extension("cas"), &cas[..trusted].concat());
        for (flag, end) in [("trusted-ca-file", "cas"), ("cert-file", "crt"), ("key-file", "key")] {
            node.flags.push(format!("--peer-{flag}={}", own.with_extension(end).display()));
        }
        node.start();
    }
    let endpoint = cluster.nodes[0].endpoint();
    let wait_for_doctor = async |should_warn| {
        let begun = Instant::now();
        loop {
            let (_, findings, errors) = run(&["doctor", "--endpoints", &endpoint]);
            let warns = findings.contains("trust different CAs for peers");
            if findings.contains("n3 answers") && warns == should_warn {
                return;
            }
            assert!(begun.elapsed() < TIMEOUT, "{findings}{errors}");
            pause().await;
        }
    };
    wait_for_doctor(true).await;
    replace(&certs.join("n3.cas"), &cas[0]);
    wait_for_doctor(false).await;
}

/// n3's configuration lacks n4, and n4's certificate names no cluster, so n3 must ask its peers to vouch for n4.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_that_was_away_trusts_a_leader_that_joined_meanwhile() {
    let data = tempfile::tempdir().expect("a directory");
    let mut cluster = Supervisor::start_with(&data.path().join("data"), six_ports(), &["--tls"]);
    cluster.wait_for_log("the cluster is ready", 0).await;
    let certs = cluster.dir.join("certs");
    let file = |name: &str| certs.join(name).into_os_string().into_string().expect("text");
    let client = ["--cacert", &file("ca.crt"), "--cert", &file("admin.crt"), "--key", &file("admin.key")];
    let call = |node: u16, args: &[&str]| {
        let endpoint = format!("https://127.0.0.1:{}", cluster.base + 2 * node);
        run(&[args, &client, &["--endpoints", &endpoint]].concat())
    };
    Supervisor::kill(&cluster.wait_for_log("n3 started: pid", 0).await);
    cluster.wait_for_log("n3 was killed", 0).await;
    // With a file in place of its data directory, n3 cannot restart.
    let away = data.path().join("away");
    fs::rename(cluster.data_dir(3), &away).expect("a data directory");
    fs::write(cluster.data_dir(3), "").expect("the path is free");

    let mut joining = Cluster::new(1);
    let fourth = &mut joining.nodes[0];
    let url = format!("https://127.0.0.1:{}", fourth.peer_port);
    let made = run(&["cert", "node", "n4", "--dir", &certs.display().to_string()]);
    assert_eq!(made.0, 0, "{made:?}");
    let begun = Instant::now();
    let until_done = async |args: &[&str]| loop {
        let (code, _, errors) = call(0, args);
        if code == 0 {
            return;
        }
        assert!(begun.elapsed() < TIMEOUT, "{args:?}: {errors}");
        pause().await;
    };
    until_done(&["member", "add", "n4", &url]).await;
    let peers = (1..=3).map(|node| format!("n{node}=https://127.0.0.1:{}", cluster.base + 2 * node - 1));
    let mut command = Command::new(program());
    command.args(["serve", "--name", "n4", "--initial-cluster-state", "existing"]);
    command.args(["--listen-peer-urls", &url]);
    command.args(["--listen-client-urls", &format!("https://127.0.0.1:{}", fourth.client_port)]);
    command.args(["--initial-cluster", &peers.chain([format!("n4={url}")]).collect::<Vec<_>>().join(",")]);
    command.arg("--data-dir").arg(data.path().join("n4.lograft"));
    for port in ["", "peer-"] {
        for (flag, name) in [("trusted-ca-file", "ca.crt"), ("cert-file", "n4.crt"), ("key-file", "n4.key")] {
            command.args([format!("--{port}{flag}"), file(name)]);
        }
    }
    fourth.start_as(command);
    // Promote n4 explicitly: automatic promotion waits while another member is unreachable.
    until_done(&["member", "promote", "n4"]).await;
    until_done(&["move-leader", "n4"]).await;

    until_done(&["set", "k", "v"]).await;
    fs::remove_file(cluster.data_dir(3)).expect("the file exists");
    fs::rename(&away, cluster.data_dir(3)).expect("the original path is free");
    loop {
        let (_, output, errors) = call(2, &["get", "k", "--serializable"]);
        if output == "k\nv\n" {
            break;
        }
        assert!(begun.elapsed() < TIMEOUT, "n3 does not trust n4: {errors}\n{}", fourth.log_tail());
        pause().await;
    }
    until_done(&["move-leader", "n1"]).await;
    until_done(&["member", "remove", "n4"]).await;
    assert_eq!(fourth.wait().code(), Some(6), "the removed node must exit: {}", fourth.log_tail());
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_running_cluster_turns_on_tls_between_its_nodes_one_by_one() {
    let mut cluster = Cluster::start(3).await;
    let certs = cluster.nodes[0].data_dir.with_file_name("certs");
    let made = run(&["cert", "all", "n1", "n2", "n3", "--dir", &certs.display().to_string()]);
    assert_eq!(made.0, 0, "{made:?}");
    for node in &mut cluster.nodes {
        let own = certs.join(&node.name);
        let files = [certs.join("ca.crt"), own.with_extension("crt"), own.with_extension("key")];
        let flags = ["trusted-ca-file", "cert-file", "key-file"];
        node.flags
            .extend(flags.iter().zip(files).map(|(flag, file)| format!("--peer-{flag}={}", file.display())));
        node.terminate();
        node.start();
        node.eventually_sets("it has certificates", &node.name).await;
    }
    // Only --listen-peer-urls gives the node's new https URL; no flag advertises it.
    let speak_tls = |node: &mut Node| {
        node.has_initial_cluster = false;
        let listens =
            |argument: &String| argument.replace("listen-peer-urls=http:", "listen-peer-urls=https:");
        let mut command = Command::new(program());
        command.args(node.arguments().iter().map(listens));
        node.start_as(command);
    };
    let url = |node: &Node| format!("https://127.0.0.1:{}", node.peer_port);
    let is_known = async |node: &Node| {
        let begun = Instant::now();
        while peer_url_of(node, &node.name).await.as_ref() != Some(&url(node)) {
            assert!(begun.elapsed() < TIMEOUT, "the peer URL was not updated: {}", node.log_tail());
            pause().await;
        }
    };
    let first = &mut cluster.nodes[0];
    first.terminate();
    speak_tls(first);
    first.eventually_sets("it speaks TLS", "n1").await;
    is_known(first).await;

    // n2 and n3 switch to TLS while both are down, so neither knows the other's new URL.
    for node in &mut cluster.nodes {
        node.terminate();
    }
    cluster.nodes.iter_mut().for_each(speak_tls);
    for node in &cluster.nodes {
        node.eventually_sets("it speaks TLS", &node.name).await;
        is_known(node).await;
    }
    cluster.heal("all speak TLS", "yes").await;
    cluster.converge().await;
}

/// Restarts a node with peer TLS and the certificates in `certs`, or without either.
fn restart_with_peer_tls(node: &mut Node, certs: Option<&Path>) {
    node.terminate();
    node.has_initial_cluster = false;
    let Some(certs) = certs else { return node.start() };
    let mut command = Command::new(program());
    command.args(node.arguments().iter().map(|word| word.replace("peer-urls=http:", "peer-urls=https:")));
    command.arg("--peer-trusted-ca-file").arg(certs.join("ca.crt"));
    command.arg("--peer-cert-file").arg(certs.join(&node.name).with_extension("crt"));
    command.arg("--peer-key-file").arg(certs.join(&node.name).with_extension("key"));
    node.start_as(command);
}

/// Gives a running node a peer URL with this scheme.
async fn update_scheme(node: &Node, scheme: &str) {
    let url = format!("{scheme}://127.0.0.1:{}", node.peer_port);
    let update = || run(&["member", "update", &node.name, &url, "--endpoints", &node.endpoint()]);
    until("the peer URL is updated", async || update().0 == 0).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn members_move_to_tls_and_back_one_at_a_time_and_all_keep_serving() {
    let mut cluster = Cluster::start(3).await;
    let certs = cluster.nodes[0].data_dir.with_file_name("certs");
    let made = run(&["cert", "all", "n1", "n2", "n3", "--dir", &certs.display().to_string()]);
    assert_eq!(made.0, 0, "{made:?}");
    for (scheme, certs) in [("https", Some(certs.as_path())), ("http", None)] {
        for moving in 0..3 {
            update_scheme(&cluster.nodes[moving], scheme).await;
            restart_with_peer_tls(&mut cluster.nodes[moving], certs);
            // Until the last step, these two have different schemes.
            for leader in ["n1", "n3"] {
                let transfer = || run(&["move-leader", leader, "--endpoints", &cluster.nodes[1].endpoint()]);
                until("the leader has moved", async || transfer().0 == 0).await;
                for node in &cluster.nodes {
                    node.eventually_sets(scheme, &node.name).await;
                }
            }
        }
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_cannot_return_to_plaintext_by_a_restart() {
    let mut cluster = Cluster::start(3).await;
    update_scheme(&cluster.nodes[0], "https").await;
    cluster.nodes[0].terminate();
    // Now that it lacks an entry, it cannot be elected over the links that it dials.
    cluster.nodes[1].eventually_sets("n1", "is down").await;
    cluster.nodes[0].start();
    cluster.nodes[0].eventually_logs("only `member update` turns off peer TLS").await;
    let url = peer_url_of(&cluster.nodes[1], "n1").await.expect("n1 is a member");
    assert!(url.starts_with("https://"), "{url}");
}
