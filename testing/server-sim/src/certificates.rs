//! Workload: all ports use TLS, and the CA is rotated as documented in docs/guide/tls.md while faults are injected.
//!
//! No acknowledged write may be lost, and all nodes must eventually serve. A certificate that has expired or whose CA
//! is no longer trusted grants no access, even on an existing connection. A peer cannot impersonate another member.
//!
//! The certificates are real files in a temporary directory. Their keys are not derived from the seed, but Ed25519
//! signatures have a fixed length, so packet sizes stay deterministic.

#![expect(
    clippy::disallowed_methods,
    clippy::disallowed_types,
    reason = "certificates are not part of a data directory"
)]

use std::fs::{self, File};
use std::path::Path;
use std::sync::{Arc, Mutex};
use std::time::{Duration, SystemTime};

use futures_util::FutureExt;
use lograft_client::{Options, RawClient, TlsFiles, tls};
use lograft_fuzz_helpers::chance::Chance;
use lograft_net::Duplex;
use lograft_proto::v1;
use lograft_proto::v1::raft_client::RaftClient;
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, DnType, ExtendedKeyUsagePurpose, IsCa, KeyPair,
    PKCS_ED25519,
};
use tempfile::TempDir;
use tokio_rustls::TlsConnector;
use tokio_rustls::rustls::ClientConfig;
use tonic::transport::Endpoint;

use crate::cluster::Cluster;
use crate::lifecycle::ledger::Ledger;
use crate::{Violation, get_request, locked, require, sleep_ms};

/// The CA bundle that all nodes and clients trust.
const TRUSTED: &str = "ca.crt";
/// Duration of fault injection between two rotation steps. Nodes poll their certificate files every second.
const STEP: Duration = Duration::from_secs(4);
/// Deadline for closing a connection whose certificate became invalid: 3 s to detect that, plus a 10 s grace period.
const DISCONNECT_TIMEOUT: Duration = Duration::from_secs(15);
const YEAR: Duration = Duration::from_secs(365 * 24 * 3600);

pub(crate) struct TestCa(CertifiedIssuer<'static, KeyPair>);

impl TestCa {
    fn new(name: &str) -> Self {
        let mut params = params(name, Vec::new(), YEAR);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        Self(CertifiedIssuer::self_signed(params, key()).expect("the certificate parameters are valid"))
    }

    /// Writes a certificate and its key. If `hosts` is not empty, the certificate is also valid for servers.
    fn issue(&self, name: &str, hosts: Vec<String>, valid: Duration) -> TlsFiles {
        let serves = (!hosts.is_empty()).then_some(ExtendedKeyUsagePurpose::ServerAuth);
        let mut params = params(name, hosts, valid);
        let key = key();
        params.extended_key_usages =
            serves.into_iter().chain([ExtendedKeyUsagePurpose::ClientAuth]).collect();
        let cert_file = format!("{name}.crt");
        let key_file = format!("{name}.key");
        write(
            &cert_file,
            &params.signed_by(&key, &self.0).expect("the certificate parameters are valid").pem(),
        );
        write(&key_file, &key.serialize_pem());
        TlsFiles { cacert: Some(TRUSTED.into()), cert: Some(cert_file.into()), key: Some(key_file.into()) }
    }

    fn issue_node(&self, cluster: &Cluster, node: usize) {
        let name = &cluster.nodes[node].name;
        let endpoint = cluster.endpoint(node);
        let (host, _) = endpoint.split_once(':').expect("the endpoint has a port");
        self.issue(name, vec![name.clone(), host.to_owned()], YEAR);
    }
}

fn key() -> KeyPair {
    KeyPair::generate_for(&PKCS_ED25519).expect("rcgen supports Ed25519")
}

fn params(name: &str, hosts: Vec<String>, valid: Duration) -> CertificateParams {
    let mut params = CertificateParams::new(hosts).expect("the hosts are valid names or addresses");
    params.distinguished_name.push(DnType::CommonName, name);
    params.serial_number = Some(1.into());
    params.not_after = (SystemTime::now() + valid).into();
    params
}

/// Writes a file and sets its mtime to the simulated time, because nodes detect changes by mtime.
fn write(path: &str, text: &str) {
    tracing::info!(path, "a file is replaced");
    fs::write(path, text).expect("the directory exists");
    let file = File::open(path).expect("the file was just written");
    file.set_permissions(std::os::unix::fs::PermissionsExt::from_mode(0o600))
        .expect("this process owns the file");
    file.set_modified(SystemTime::now()).expect("this process owns the file");
}

/// Spawns a client that keeps reading and watching, and counts its successful responses in `served`.
fn linger(cluster: &mut Cluster, node: usize, tls: TlsFiles, served: &Arc<Mutex<u64>>) {
    let client = RawClient::new(&Options { tls, ..cluster.options(&[node]) }).expect("the TLS files exist");
    let mut watch = client.watch(v1::WatchRequest { prefix: "register/".to_owned(), ..Default::default() });
    let watched = Arc::clone(served);
    cluster.spawn(async move {
        while watch.next().await.is_ok() {
            *locked(&watched) += 1;
        }
    });
    let read = Arc::clone(served);
    cluster.spawn::<()>(async move {
        loop {
            let is_served = client.get(get_request("any")).await.is_ok();
            *locked(&read) += u64::from(is_served);
            sleep_ms(1_000).await;
        }
    });
}

/// Whether n1 answers a harmless vote request that claims to be from n2 but uses the certificate of `name`.
fn speaks_for_n2(cluster: &mut Cluster, name: &str) -> Result<bool, Violation> {
    let status = cluster.until("n1 reports its status", |cluster| cluster.status(0))?;
    let n2 = status.members.iter().find(|member| member.name == "n2").expect("n2 is a member");
    let cluster_id = status.header.cluster.get();
    let to = status.header.node.get();
    let vote = v1::RequestVoteRequest {
        cluster_id,
        from: n2.id.get(),
        to,
        incarnation: n2.incarnation,
        candidate_id: n2.id.get(),
        term: 1,
        pre_vote: true,
        ..Default::default()
    };
    let written = "the files were written";
    let trust = tls::Trust::load(Path::new(TRUSTED)).expect(written);
    let config = ClientConfig::builder_with_provider(tls::provider()).with_safe_default_protocol_versions();
    let config = config
        .expect("the provider supports the TLS versions")
        .dangerous()
        .with_custom_certificate_verifier(Arc::new(tls::ServerCheck::TrustAndHost(trust)));
    let cert = tls::certificates(Path::new(&format!("{name}.crt"))).expect(written);
    let key = tls::private_key(Path::new(&format!("{name}.key"))).expect(written);
    let connector = TlsConnector::from(Arc::new(config.with_client_auth_cert(cert, key).expect(written)));
    let address = cluster.peer_address(0);
    let connect = move || {
        let connector = connector.clone();
        async move {
            let stream = connector
                .connect(
                    "n1".try_into().expect("n1 is a valid server name"),
                    lograft_net::connect(address).await?,
                )
                .await?;
            Ok(Box::new(stream) as Box<dyn Duplex>)
        }
        .boxed()
    };
    cluster.wait("n1 answers or refuses", async move {
        let Ok(channel) = lograft_net::channel(Endpoint::from_static("http://n1"), Box::new(connect)).await
        else {
            return false;
        };
        RaftClient::new(channel).request_vote(vote).await.is_ok()
    })
}

/// Makes all nodes and clients use TLS. Returns the directory of the certificates, and their CA.
pub(crate) fn enable_tls(cluster: &mut Cluster) -> (TempDir, TestCa) {
    // Work in a temporary directory, so that the relative file names are identical in every run.
    let directory = tempfile::Builder::new()
        .prefix(&format!("lograft-server-sim-{}", std::process::id()))
        .tempdir()
        .expect("a directory can be made");
    std::env::set_current_dir(directory.path()).expect("the directory was just created");
    cluster.simulation.expect_ciphers();
    let ca = TestCa::new("old");
    write(TRUSTED, &ca.0.pem());
    cluster.tls = Some(ca.issue("admin", Vec::new(), YEAR));
    for node in cluster.all() {
        ca.issue_node(cluster, node);
        let node = &mut cluster.nodes[node];
        let files = [format!("{}.crt", node.name), format!("{}.key", node.name), TRUSTED.to_owned()];
        node.flags.extend(["cert-file", "key-file", "trusted-ca-file"].into_iter().zip(files.clone()));
        node.flags.extend(["peer-cert-file", "peer-key-file", "peer-trusted-ca-file"].into_iter().zip(files));
    }
    (directory, ca)
}

/// Runs the workload for one seed. Returns the number of responses verified.
///
/// # Errors
/// Fails if an invariant is violated.
pub fn run(cluster: &mut Cluster, chance: &mut Chance) -> Result<u64, Violation> {
    let nodes: Vec<_> = (0..3).map(|_| cluster.add_node()).collect();
    let (_directory, old) = enable_tls(cluster);
    let new = TestCa::new("new");
    cluster.list_members(&nodes);
    cluster.calm()?;
    let ledger = Ledger::default();
    ledger.start_writers(cluster, 1, chance);
    cluster.disturb(STEP, chance)?;
    write(TRUSTED, &(old.0.pem() + &new.0.pem()));
    cluster.disturb(STEP, chance)?;
    for &node in &nodes {
        new.issue_node(cluster, node);
        cluster.disturb(STEP / 2, chance)?;
    }
    new.issue("admin", Vec::new(), YEAR);
    cluster.calm()?;

    // Inject no faults here: a restart would close the connections that the server must close on its own.
    let served = [(); 2].map(|()| Arc::default());
    linger(cluster, chance.pick(&nodes), old.issue("withdrawn", Vec::new(), YEAR), &served[0]);
    linger(cluster, chance.pick(&nodes), new.issue("expiring", Vec::new(), STEP), &served[1]);
    let times_served = || served.each_ref().map(|times| *locked(times));
    cluster.run_for(STEP / 2)?;
    let successor = chance.percent(50).then(|| TestCa::new("next").0.pem());
    write(TRUSTED, &(new.0.pem() + &successor.unwrap_or_default()));
    cluster.run_for(STEP / 2 + DISCONNECT_TIMEOUT)?;
    let before = times_served();
    require!(!before.contains(&0), "a client with a valid certificate was not served: {before:?}");
    cluster.run_for(STEP / 2)?;
    require!(
        times_served() == before,
        "clients with an untrusted and an expired certificate were served {before:?} times, then {:?}",
        times_served()
    );

    new.issue("web1", vec!["web1".to_owned()], YEAR);
    old.issue("former", vec!["n2".to_owned()], YEAR);
    for name in ["n2", "n3", "web1", "admin", "former"] {
        let speaks = speaks_for_n2(cluster, name)?;
        require!(
            speaks == (name == "n2"),
            "wrong result for the certificate of {name}: accepted as n2 = {speaks}"
        );
    }
    Ok(ledger.settle(cluster)?.len() as u64)
}
