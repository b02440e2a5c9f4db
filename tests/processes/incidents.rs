//! The incidents in docs/guide/troubleshooting.md that no other test covers: permanent quorum loss, a slow disk, and
//! an expired certificate. Each is resolved with the documented commands.

use std::fs;
use std::process::Command;

use lograft_harness::process::{Cluster, program, run};
use lograft_harness::{TIMEOUT, pause};
use rcgen::{CertificateParams, ExtendedKeyUsagePurpose, Issuer, KeyPair, SanType, date_time_ymd};

use crate::processes::supervisor::{Supervisor, six_ports};
use tokio::time::Instant;

/// Runs the program, asserts that it succeeds, and returns its stdout.
fn lograft(arguments: &[&str]) -> String {
    let (code, output, errors) = run(arguments);
    assert_eq!(code, 0, "{arguments:?}: {errors}");
    output
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_backup_from_the_last_surviving_node_restores_a_new_cluster() {
    let mut cluster = Cluster::start(3).await;
    cluster.heal("kept", "yes").await;
    cluster.converge().await;
    for lost in &mut cluster.nodes[1..] {
        lost.kill();
        fs::remove_dir_all(&lost.data_dir).expect("the data directory exists");
    }
    let survivor = &cluster.nodes[0];
    survivor.eventually_logs("no leader: writes").await;
    let file = survivor.data_dir.with_extension("db").display().to_string();
    lograft(&["backup", "--serializable", &file, "--endpoints", &survivor.endpoint()]);
    cluster.nodes[0].terminate();
    fs::rename(&cluster.nodes[0].data_dir, cluster.nodes[0].data_dir.with_extension("old"))
        .expect("moved away");
    for node in &mut cluster.nodes {
        let flags = node.arguments();
        let wanted = ["--name=", "--data-dir=", "--initial-cluster="];
        let flags = flags.iter().filter(|flag| wanted.iter().any(|wanted| flag.starts_with(wanted)));
        lograft(&["restore", &file].into_iter().chain(flags.map(String::as_str)).collect::<Vec<_>>());
        node.start();
    }
    for node in &cluster.nodes {
        node.eventually_gets("kept", |value| value == Some("yes")).await;
        node.eventually_sets("new", "writes").await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_doctor_queries_the_whole_cluster_and_reports_what_to_start() {
    let mut cluster = Cluster::start(3).await;
    let other = Cluster::start(1).await;
    let (code, findings) = cluster.nodes[0].doctor();
    assert_eq!(code, 0, "{findings}");
    assert!(findings.contains("n2 answers") && findings.contains("n3 answers"), "{findings}");
    cluster.nodes[2].kill();
    let (code, findings) = cluster.nodes[0].doctor();
    assert!(code == 1 && findings.contains("n3 does not answer"), "{findings}");
    assert!(findings.contains("start it") && findings.contains("leads"), "{findings}");
    cluster.nodes[1].kill();
    let (code, findings) = cluster.nodes[0].doctor();
    assert!(code == 1 && findings.contains("quorum is lost"), "{findings}");
    assert!(findings.contains("bring back n2 or n3") && !findings.contains("member replace"), "{findings}");
    let ports = [cluster.nodes[0].client_port, other.nodes[0].client_port];
    let endpoints = ports.map(|port| format!("127.0.0.1:{port}")).join(",");
    let (code, findings, _) = run(&["doctor", "-w", "json", "--endpoints", &endpoints]);
    assert!(code == 1 && findings.contains("these nodes belong to 2 clusters"), "{findings}");
    let (code, _, errors) = run(&["status", "--endpoints", &endpoints]);
    assert!(code == 1 && errors.contains("these nodes belong to 2 clusters"), "{errors}");
}

/// Replaces the certificate of a node by one that has expired.
pub(super) fn expire(certs: &std::path::Path, node: &str) {
    let read =
        |name: &str| fs::read_to_string(certs.join(name)).expect("`lograft cluster --tls` creates the file");
    let signing = KeyPair::from_pem(&read("ca.key")).expect("a key");
    let ca = Issuer::from_ca_cert_pem(&read("ca.crt"), signing).expect("a CA certificate");
    let mut params = CertificateParams::new([node.to_owned()]).expect("a name");
    params.subject_alt_names.push(SanType::IpAddress([127, 0, 0, 1].into()));
    params.extended_key_usages =
        vec![ExtendedKeyUsagePurpose::ServerAuth, ExtendedKeyUsagePurpose::ClientAuth];
    params.not_before = date_time_ymd(2020, 1, 1);
    params.not_after = date_time_ymd(2021, 1, 1);
    let key = KeyPair::generate().expect("the system has random numbers");
    let cert = params.signed_by(&key, &ca).expect("the parameters are sound");
    for (end, text) in [("key", key.serialize_pem()), ("crt", cert.pem())] {
        let path = certs.join(format!("{node}.{end}"));
        fs::write(path.with_extension("new"), text).expect("written");
        fs::rename(path.with_extension("new"), path).expect("replaced");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_expired_renewal_is_named_and_the_node_keeps_serving() {
    let data = tempfile::tempdir().expect("a directory");
    let mut cluster = Supervisor::start_with(&data.path().join("data"), six_ports(), &["--tls"]);
    cluster.wait_for_log("the cluster is ready", 0).await;
    let certs = cluster.dir.join("certs");
    let file = |name: &str| certs.join(name).display().to_string();
    let cacert = file("ca.crt");
    let cert = file("admin.crt");
    let key = file("admin.key");
    let endpoint = format!("https://127.0.0.1:{}", cluster.base);
    let get =
        || run(&["get", "k", "--endpoints", &endpoint, "--cacert", &cacert, "--cert", &cert, "--key", &key]);
    let until = async |wanted: &dyn Fn(&(i32, String, String)) -> bool| {
        let begun = Instant::now();
        loop {
            let got = get();
            if wanted(&got) {
                return;
            }
            assert!(begun.elapsed() < TIMEOUT, "{got:?}");
            pause().await;
        }
    };
    until(&|(code, ..)| *code == 0).await;
    expire(&certs, "n1");
    let log = || fs::read_to_string(cluster.dir.join("n1.log")).expect("a log");
    until(&|(code, ..)| *code == 0 && log().contains("the new TLS files cannot be used")).await;
    assert!(log().contains("expired"), "{}", log());
    assert_eq!(get().0, 0);
    cluster.stop().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[ignore = "needs strace: cargo test --test integration -- --ignored slow_disk"]
async fn a_slow_disk_is_found_by_the_log_the_status_and_the_doctor() {
    let slowly = || {
        let mut command = Command::new("strace");
        command.args(["-D", "-f", "-q", "-o", "/dev/null", "-e", "trace=fdatasync"]);
        command.args(["-e", "inject=fdatasync:delay_exit=120000"]).arg(program());
        command
    };
    let mut cluster = Cluster::new(1);
    let node = &mut cluster.nodes[0];
    let mut command = slowly();
    command.args(node.arguments());
    node.start_as(command);
    node.eventually_sets("k", "v").await;
    node.eventually_logs("slow request").await;
    let latencies = node.status().await.expect("a status").latencies;
    let flush =
        latencies.iter().find(|latency| latency.stage == "flush").expect("the flush latency is reported");
    assert!(flush.p99_us >= 100_000, "{latencies:?}");
    let directory = node.data_dir.display().to_string();
    let endpoint = node.endpoint();
    let mut doctor = slowly();
    doctor.args(["doctor", "--data-dir", &directory, "--endpoints", &endpoint]);
    let reported = doctor.output().expect("strace is installed");
    let reported = String::from_utf8_lossy(&reported.stdout).into_owned();
    assert!(reported.contains("delays every write: use a faster disk"), "{reported}");
}
