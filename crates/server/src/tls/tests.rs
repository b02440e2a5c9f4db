use std::fs::Permissions;
use std::os::unix::fs::PermissionsExt;
use std::path::{Path, PathBuf};
use std::time::Duration;

use lograft_client::{Error, Options, RawClient, TlsFiles, v1};
use lograft_config::TlsPolicy;
use lograft_net::tls::EXPIRED;
use lograft_node::config::limits::Limits;
use rcgen::{CertificateParams, ExtendedKeyUsagePurpose, SanType};
use tempfile::TempDir;
use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::Instant;

mod credentials;
mod etcd;
mod refusals;
mod renewal;

use super::credentials::parse;
use super::peer_certificate::VERIFIED_WITHIN;
use super::warnings::{DAY, WARNING, expiry_warning};
use super::*;
use crate::scripted_node;
use crate::tls::ca::{CertificateAuthority, Folders, Pair, alternative_names, params, provide};

const YEAR: Duration = Duration::from_secs(365 * 24 * 60 * 60);
const HERE: &str = "127.0.0.1";

/// A CA with a temporary directory for its files.
struct Ca {
    issuer: CertificateAuthority,
    dir: TempDir,
}

impl Ca {
    fn new() -> Self {
        let dir = tempfile::tempdir().unwrap();
        Self { issuer: CertificateAuthority::create(dir.path(), YEAR).unwrap(), dir }
    }

    /// Creates a CA, and issues a node certificate that is valid for `host`.
    fn with_node(host: &str) -> Self {
        let ca = Self::new();
        ca.issuer.issue_node("node", &[host.to_owned()], YEAR).unwrap();
        ca
    }

    fn cert(&self) -> PathBuf {
        CertificateAuthority::files(self.dir.path()).cert
    }

    fn port_files(&self, name: &str, trusted: Option<&Self>) -> PortTls {
        let Pair { cert, key } = Pair::at(self.dir.path(), name);
        PortTls::new(cert, key, trusted.map(Self::cert))
    }

    /// The TLS files of a client that trusts this CA.
    fn client_files(&self, own: Option<(&Self, &str)>) -> TlsFiles {
        let own = own.map(|(issuer, name)| Pair::at(issuer.dir.path(), name));
        let (cert, key) = own.map(|Pair { cert, key }| (cert, key)).unzip();
        TlsFiles { cacert: Some(self.cert()), cert, key }
    }
}

/// Loads a client port's TLS files, without checks of host names or CAs.
fn load_port(files: PortTls) -> Result<Tls, String> {
    Tls::open(files, Verifier::Clients { hosts: Vec::new(), ca_files: Vec::new() })
}

async fn open(files: PortTls) -> (scripted_node::Port, Arc<Tls>) {
    let tls = Arc::new(load_port(files).unwrap());
    (scripted_node::Port::open_tls(Arc::clone(&tls)).await, tls)
}

async fn get(endpoint: String, tls: TlsFiles) -> Result<(), Error> {
    let client = RawClient::new(&Options { endpoints: vec![endpoint], tls, ..Options::default() })?;
    client.get(v1::GetRequest { key: "k".to_owned(), ..Default::default() }).await.map(drop)
}

#[track_caller]
fn assert_error_contains(result: Result<(), Error>, expected_text: &str) {
    let error = result.expect_err("it must fail").to_string();
    assert!(error.contains(expected_text), "{error:?} does not say {expected_text:?}");
}

#[tokio::test]
async fn a_client_trusts_only_the_ca_that_it_was_given() {
    let ours = Ca::with_node(HERE);
    let (port, _) = open(ours.port_files("node", None)).await;
    let endpoint = || format!("https://{}", port.address);
    get(endpoint(), ours.client_files(None)).await.unwrap();
    assert_error_contains(get(endpoint(), Ca::new().client_files(None)).await, "an untrusted CA");
    assert_error_contains(get(endpoint(), TlsFiles::default()).await, "--cacert");
    let other = Ca::new();
    let mut elsewhere = params("node", YEAR);
    elsewhere.subject_alt_names = vec![SanType::DnsName("other.example".try_into().unwrap())];
    other.issuer.issue("node", elsewhere).unwrap();
    let (port, _) = open(other.port_files("node", None)).await;
    let elsewhere = get(format!("https://{}", port.address), other.client_files(None)).await;
    assert_error_contains(elsewhere, "not valid for name");
}

#[tokio::test]
async fn a_port_that_requires_certificates_accepts_only_valid_ones_from_its_ca() {
    let ours = Ca::with_node(HERE);
    let clients = Ca::new();
    let untrusted = Ca::new();
    clients.issuer.issue_client("ann", YEAR).unwrap();
    untrusted.issuer.issue_client("eve", YEAR).unwrap();
    let mut expired = params("old", YEAR);
    expired.not_after = (system_time() - Duration::from_secs(60)).into();
    expired.extended_key_usages = vec![ExtendedKeyUsagePurpose::ClientAuth];
    clients.issuer.issue("old", expired).unwrap();
    let mut server = params("server", YEAR);
    server.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth];
    clients.issuer.issue("server", server).unwrap();
    let (port, _) = open(ours.port_files("node", Some(&clients))).await;
    let endpoint = || format!("https://{}", port.address);
    get(endpoint(), ours.client_files(Some((&clients, "ann")))).await.unwrap();
    let alone = params("alone", YEAR);
    let key = rcgen::KeyPair::generate().unwrap();
    let Pair { cert: own, key: own_key } = Pair::at(clients.dir.path(), "alone");
    std::fs::write(own, alone.self_signed(&key).unwrap().pem()).unwrap();
    std::fs::write(own_key, key.serialize_pem()).unwrap();
    let refused = [None, Some((&untrusted, "eve")), Some((&clients, "alone"))];
    for refused in refused {
        assert_error_contains(
            get(endpoint(), ours.client_files(refused)).await,
            "another certificate (--cert, --key)",
        );
    }
    assert_error_contains(
        get(endpoint(), ours.client_files(Some((&clients, "server")))).await,
        "extended key usage",
    );
    // The client detects that its own certificate has expired, if it trusts the issuing CA.
    let old = TlsFiles { cacert: Some(both(&ours, &clients)), ..ours.client_files(Some((&clients, "old"))) };
    assert_error_contains(get(endpoint(), old).await, "old.crt (--cert) has expired");
    assert_eq!(port.script.seen().len(), 1);
}

/// Writes a file with the certificates of two CAs.
fn both(one: &Ca, other: &Ca) -> PathBuf {
    let path = one.dir.path().join("both.crt");
    let read = |ca: &Ca| std::fs::read_to_string(ca.cert()).unwrap();
    std::fs::write(&path, read(one) + &read(other)).unwrap();
    path
}

#[tokio::test]
async fn mixing_up_http_and_https_gives_a_clear_error() {
    let ours = Ca::with_node(HERE);
    let (port, _) = open(ours.port_files("node", None)).await;
    let plain = scripted_node::Port::open(Limits::default()).await;
    assert_error_contains(
        get(port.address.to_string(), TlsFiles::default()).await,
        "this port speaks TLS: use https://",
    );
    let to_plain = get(format!("https://{}", plain.address), ours.client_files(None)).await;
    assert_error_contains(to_plain, "the port does not speak TLS");
    assert_error_contains(
        get(plain.address.to_string(), ours.client_files(None)).await,
        "no endpoint uses https://",
    );
}

#[tokio::test]
async fn new_files_are_used_for_new_connections_and_bad_ones_never() {
    let old = Ca::with_node(HERE);
    let new = Ca::with_node(HERE);
    let (port, tls) = open(old.port_files("node", None)).await;
    let endpoint = || format!("https://{}", port.address);
    let options = Options { endpoints: vec![endpoint()], tls: old.client_files(None), ..Options::default() };
    let connected = RawClient::new(&options).unwrap();
    let read = async || connected.get(v1::GetRequest { key: "k".to_owned(), ..Default::default() }).await;
    read().await.unwrap();
    let files = Pair::at(old.dir.path(), "node");
    std::fs::write(&files.key, "no key").unwrap();
    tls.refresh(false);
    get(endpoint(), old.client_files(None)).await.unwrap();
    let better = Pair::at(new.dir.path(), "node");
    std::fs::copy(better.cert, files.cert).unwrap();
    std::fs::copy(better.key, files.key).unwrap();
    tls.refresh(false);
    get(endpoint(), new.client_files(None)).await.unwrap();
    assert_error_contains(get(endpoint(), old.client_files(None)).await, "an untrusted CA");
    read().await.expect("the existing connection stays open");
}

#[test]
fn unusable_tls_files_are_reported_by_path() {
    let ours = Ca::with_node("h");
    let other = Ca::with_node("h");
    let fails = |files: PortTls, expected_text: &[&str]| {
        let error = load_port(files).unwrap_err();
        assert!(
            expected_text.iter().all(|word| error.contains(word)),
            "{error:?} does not say {expected_text:?}"
        );
    };
    let good = || ours.port_files("node", None);
    let another = other.port_files("node", None);
    fails(PortTls { key: another.key, ..good() }, &["node.key is not the key of", "node.crt"]);
    fails(PortTls { cert: ours.dir.path().join("nowhere"), ..good() }, &["nowhere"]);
    fails(PortTls { trusted_ca: Some(good().key), ..good() }, &["node.key", "no certificate"]);
    let empty = ours.dir.path().join("empty.crt");
    std::fs::write(&empty, "").unwrap();
    fails(PortTls { trusted_ca: Some(empty), ..good() }, &["empty.crt", "no certificate"]);
    fails(PortTls { cert: ours.dir.path().to_owned(), ..good() }, &["Is a directory"]);
}

/// Connects one node to another, expecting the member `wanted`. Returns the connecting side's result, and whether the
/// accepting side received a certificate of `n1`.
async fn meet(from: PortTls, to: PortTls, wanted: &str) -> (Result<(), String>, Option<bool>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let address = listener.local_addr().unwrap();
    let from = load_port(from).unwrap();
    let to = load_port(to).unwrap();
    let accepting = async {
        let (stream, _) = listener.accept().await.unwrap();
        match to.accept(Box::new(stream), http::Version::HTTP_2).await {
            Ok(AcceptedStream::Tls(mut stream, shown)) => {
                // The connecting side may have disconnected.
                let _ = stream.write_all(b"!").await;
                shown.map(|shown| shown.certificate.identifies("n1", &[], Some(ClusterId::new(7))))
            }
            Ok(AcceptedStream::Plain(_)) => panic!("it speaks TLS"),
            Err(_) => None,
        }
    };
    let connecting = async {
        let stream = TcpStream::connect(address).await.unwrap();
        let stream = from.connect(Box::new(stream), wanted, "", Some(ClusterId::new(7))).await;
        let mut stream = stream.map_err(|error| error.to_string())?;
        stream.read_exact(&mut [0]).await.map(drop).map_err(|error| error.to_string())
    };
    tokio::join!(connecting, accepting)
}

#[tokio::test]
async fn peers_authenticate_each_other_by_certificate_name() {
    let ca = Ca::new();
    let untrusted = Ca::new();
    for name in ["n1", "n2", "n3"] {
        // The host name is irrelevant between nodes: the test never connects to it.
        ca.issuer.issue_node(name, &["elsewhere.example".to_owned()], YEAR).unwrap();
    }
    untrusted.issuer.issue_node("n1", &[], YEAR).unwrap();
    ca.issuer.issue_client("ann", YEAR).unwrap();
    let files_for = |name: &str| ca.port_files(name, Some(&ca));
    assert_eq!(meet(files_for("n1"), files_for("n2"), "n2").await, (Ok(()), Some(true)));
    assert_eq!(
        meet(files_for("n3"), files_for("n2"), "n2").await,
        (Ok(()), Some(false)),
        "another member's certificate"
    );
    let (elsewhere, _) = meet(files_for("n1"), files_for("n3"), "n2").await;
    assert_eq!(
        elsewhere.unwrap_err(),
        "the peer's certificate is for n3, localhost, elsewhere.example, not for n2"
    );
    let (client_there, _) = meet(files_for("n1"), files_for("ann"), "ann").await;
    assert!(client_there.is_err(), "a client's certificate is not good for a node");
    let (unknown, seen) = meet(untrusted.port_files("n1", Some(&ca)), files_for("n2"), "n2").await;
    assert!(unknown.is_err() && seen.is_none(), "{unknown:?}, {seen:?}");
}

fn certificate(params: &CertificateParams) -> Certificate {
    let key = rcgen::KeyPair::generate().unwrap();
    Certificate::read(params.self_signed(&key).unwrap().der()).unwrap()
}

#[test]
fn a_renewed_certificate_keeps_the_names_of_the_old_one() {
    let ca = Ca::with_node("db.example");
    let hosts = ["10.0.0.7", "fd00::7"].map(str::to_owned);
    ca.issuer.issue_node("node", &hosts, YEAR).unwrap();
    ca.issuer.issue_node("node", &[], YEAR).unwrap();
    let names = alternative_names(&Pair::at(ca.dir.path(), "node").cert).unwrap();
    let dns = ["node", "localhost", "db.example"].map(|name| SanType::DnsName(name.try_into().unwrap()));
    let ip = ["127.0.0.1", "::1", "10.0.0.7", "fd00::7"].map(|ip| SanType::IpAddress(ip.parse().unwrap()));
    assert!(dns.iter().chain(&ip).all(|name| names.contains(name)), "{names:?}");
    assert_eq!(names.len(), dns.len() + ip.len(), "each once: {names:?}");
}

#[test]
fn a_certificate_in_a_folder_is_renewed_there_and_keeps_its_names() {
    let dir = tempfile::tempdir().unwrap();
    Folders::provide(dir.path(), &["n1".to_owned()], &["db.example".to_owned()]).unwrap();
    let folders = Folders::find(dir.path()).unwrap();
    let renewed = folders.issue_node("n1", &[], YEAR).unwrap();
    assert_eq!(renewed, Pair::at(&dir.path().join("n1"), "n1"));
    let host = SanType::DnsName("db.example".try_into().unwrap());
    assert!(alternative_names(&renewed.cert).unwrap().contains(&host));
    let ann = folders.issue_client("ann", YEAR).unwrap();
    assert_eq!(ann, Pair::at(&dir.path().join("ann"), "ann"));
    folders.issue_client("n1", YEAR).expect_err("the folder is the node's");
    folders.issue_node("ann", &[], YEAR).expect_err("the folder is the client's");
    std::fs::remove_file(CertificateAuthority::files(&dir.path().join("clients")).key).unwrap();
    let error = Folders::find(dir.path()).unwrap().issue_client("bob", YEAR).unwrap_err();
    assert!(error.contains("clients/ca.key is missing"), "{error}");
}

#[test]
fn a_key_is_never_replaced_by_one_of_another_kind() {
    let ca = Ca::with_node(HERE);
    let dir = ca.dir.path();
    let issuer = &ca.issuer;
    issuer.issue_client("ann", YEAR).unwrap();
    std::fs::copy(ca.cert(), dir.join("clients.crt")).unwrap();
    std::fs::write(dir.join("lone.key"), "a key").unwrap();
    let contents = || {
        let paths = std::fs::read_dir(dir).unwrap().map(|entry| entry.unwrap().path());
        paths.map(|path| (std::fs::read(&path).unwrap(), path)).collect::<BTreeSet<_>>()
    };
    let before = contents();
    for (error, expected_text) in [
        (issuer.issue_client("node", YEAR).unwrap_err(), "belongs to a node"),
        (issuer.issue_node("ann", &[], YEAR).unwrap_err(), "belongs to a client"),
        (issuer.issue_client("clients", YEAR).unwrap_err(), "belongs to a CA"),
        (issuer.issue_node("ca", &[], YEAR).unwrap_err(), "belongs to a CA"),
        (issuer.issue_client("lone", YEAR).unwrap_err(), "without a certificate"),
        (provide(dir, ["node", "ann"], &[]).unwrap_err(), "belongs to a client"),
        (provide(dir, ["node", "admin"], &[]).unwrap_err(), "reserved for the admin client"),
    ] {
        assert!(error.contains(expected_text), "{error:?} does not say {expected_text:?}");
    }
    assert_eq!(contents(), before);
    issuer.issue_client("ann", YEAR).expect("a renewal");
}

#[test]
fn a_ca_signs_only_with_the_key_of_its_own_certificate() {
    let old = Ca::new();
    let new = Ca::new();
    let both = [&new, &old].map(|ca| std::fs::read_to_string(ca.cert()).unwrap()).concat();
    std::fs::write(old.cert(), both).unwrap();
    CertificateAuthority::open(old.dir.path()).expect("while one replaces the other, the file has both");
    std::fs::copy(new.cert(), old.cert()).unwrap();
    let error = CertificateAuthority::open(old.dir.path()).unwrap_err();
    assert!(error.contains("does not match any certificate in"), "{error}");
}

#[test]
fn a_uri_names_a_member_of_one_cluster() {
    let mut params = params("any", YEAR);
    let cluster = ClusterId::new(0xab);
    params.subject_alt_names = vec![SanType::URI(format!("lograft://{cluster}/n1").try_into().unwrap())];
    let shown = certificate(&params);
    assert!(shown.identifies("n1", &[], Some(cluster)) && shown.identifies("n1", &[], None));
    assert!(
        !shown.identifies("n1", &[], Some(ClusterId::new(1))) && !shown.identifies("n2", &[], Some(cluster))
    );
    params.subject_alt_names.push(SanType::DnsName("n1".try_into().unwrap()));
    assert!(!certificate(&params).identifies("n1", &[], Some(ClusterId::new(1))), "the URI binds it");
    assert!(
        !certificate(&crate::tls::ca::params("n1", YEAR)).identifies("n1", &[], None),
        "the common name does not identify a member"
    );
}

#[test]
fn a_certificate_that_expires_soon_is_reported() {
    assert_eq!(expiry_warning("the", system_time() + YEAR), None);
    assert!(expiry_warning("the", system_time() + 12 * DAY + DAY / 2).unwrap().contains("in 12 days"));
    assert!(expiry_warning("the", system_time() - DAY).unwrap().contains("has expired"));
}

#[test]
fn a_world_readable_key_is_reported_until_it_is_fixed() {
    let ca = Ca::with_node(HERE);
    let files = ca.port_files("node", None);
    let allow = |mode| std::fs::set_permissions(&files.key, Permissions::from_mode(mode)).unwrap();
    // A group-readable key may be intended, for example in a Kubernetes pod.
    allow(0o640);
    let tls = load_port(files.clone()).unwrap();
    assert!(tls.warnings().is_empty(), "{:?}", tls.warnings());
    allow(0o644);
    tls.refresh(false);
    let warnings = tls.warnings();
    assert!(warnings.len() == 1 && warnings[0].contains("node.key"), "{warnings:?}");
    allow(0o600);
    tls.refresh(false);
    assert!(tls.warnings().is_empty(), "{:?}", tls.warnings());
}

/// Performs a handshake with the `client` certificate, and returns that certificate as the port received it.
async fn shown(port: &Arc<Tls>, client: PortTls) -> PeerCertificate {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let stream = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
    let client = load_port(client).unwrap();
    let accepting =
        async { port.accept(Box::new(listener.accept().await.unwrap().0), http::Version::HTTP_2).await };
    let (accepted, _connected) = tokio::join!(accepting, client.connect(Box::new(stream), "node", "", None));
    let Ok(AcceptedStream::Tls(_, Some(shown))) = accepted else { panic!("it has a good certificate") };
    shown
}

#[tokio::test]
async fn a_certificate_is_valid_until_it_expires_or_its_ca_is_withdrawn() {
    let ca = Ca::with_node(HERE);
    let next = Ca::new();
    let mut short = params("short", YEAR);
    short.not_after = (system_time() + Duration::from_secs(4)).into();
    ca.issuer.issue("short", short).unwrap();
    ca.issuer.issue_client("ann", YEAR).unwrap();
    let trusted = ca.dir.path().join("trusted.crt");
    std::fs::copy(ca.cert(), &trusted).unwrap();
    let files = PortTls { trusted_ca: Some(trusted.clone()), ..ca.port_files("node", None) };
    let port = Arc::new(load_port(files).unwrap());
    let begun = Instant::now();
    let expires = Arc::clone(&port).wait_until_invalid(shown(&port, ca.port_files("short", Some(&ca))).await);
    tokio::time::timeout(Duration::from_secs(20), expires).await.expect("it expires");
    assert!(begun.elapsed() < Duration::from_secs(15), "the expiry is detected promptly");

    // An expired certificate that the chain does not need must not close the connection.
    let mut spare = params("spare", YEAR);
    spare.not_after = (system_time() - Duration::from_secs(60)).into();
    let spare = spare.self_signed(&rcgen::KeyPair::generate().unwrap()).unwrap().pem();
    let cert = Pair::at(ca.dir.path(), "ann").cert;
    let own = std::fs::read_to_string(&cert).unwrap();
    std::fs::write(&cert, own + &spare).unwrap();
    let mut counts =
        Box::pin(Arc::clone(&port).wait_until_invalid(shown(&port, ca.port_files("ann", Some(&ca))).await));
    let texts = [&ca, &next].map(|ca| std::fs::read_to_string(ca.cert()).unwrap());
    for (ca_roots, ends) in [(texts.concat(), false), (texts[1].clone(), true)] {
        std::fs::write(&trusted, ca_roots).unwrap();
        port.refresh(false);
        let ended = tokio::time::timeout(VERIFIED_WITHIN + Duration::from_secs(2), &mut counts).await;
        assert_eq!(ended.is_ok(), ends, "the issuing CA is still trusted: {}", !ends);
    }
}

#[test]
fn the_ca_hash_depends_only_on_the_set_of_trusted_cas() {
    let ca = Ca::with_node(HERE);
    let other = Ca::new();
    let hash = |cas: &[&Ca]| {
        let trusted = ca.dir.path().join("trusted.crt");
        let text: String = cas.iter().map(|ca| std::fs::read_to_string(ca.cert()).unwrap()).collect();
        std::fs::write(&trusted, text).unwrap();
        let files = PortTls { trusted_ca: Some(trusted), ..ca.port_files("node", None) };
        load_port(files).unwrap().ca_hash().unwrap()
    };
    assert_eq!(hash(&[&ca, &other]), hash(&[&other, &ca, &other]));
    assert_ne!(hash(&[&ca, &other]), hash(&[&ca]));
    assert_ne!(hash(&[&other]), hash(&[&ca]));
    assert_eq!(load_port(ca.port_files("node", None)).unwrap().ca_hash(), None);
}

#[test]
fn the_default_hosts_of_an_issued_certificate_identify_no_other_member() {
    let ca = Ca::new();
    let pair = ca.issuer.issue_node("web1", &["10.0.0.1".to_owned()], YEAR).unwrap();
    let shown = Certificate::read(&tls::certificates(&pair.cert).unwrap()[0]).unwrap();
    let identifies = |member, host| shown.identifies(member, &[format!("https://{host}:2380")], None);
    for host in ["localhost", "LocalHost.", "127.0.0.1", "[::1]", "[::ffff:127.0.0.1]"] {
        assert!(identifies("web1", host) && !identifies("n1", host), "{host}");
    }
    assert!(identifies("n1", "10.0.0.1"), "the operator chose this host");
    assert!(identifies(lograft_types::UNNAMED_PREFIX, "127.0.0.1"), "this member has only a host");
}

#[test]
fn a_certificate_identifies_the_members_at_its_hosts() {
    let names = ["*.etcd.svc", "Host.example", "10.0.0.1", "fd00::1"].map(str::to_owned);
    let mut params = CertificateParams::new(names).unwrap();
    let identifies = |params: &CertificateParams, host| {
        certificate(params).identifies("n1", &[format!("https://{host}:2380")], None)
    };
    for host in ["a.etcd.svc", "host.example", "host.example.", "10.0.0.1", "[fd00::1]"] {
        assert!(identifies(&params, host), "{host}");
    }
    for host in ["etcd.svc", "a.b.etcd.svc", "a.host.example", "10.0.0.2"] {
        assert!(!identifies(&params, host), "{host}");
    }
    params.subject_alt_names.push(SanType::URI("lograft://7/n2".try_into().unwrap()));
    assert!(!identifies(&params, "10.0.0.1"), "the URI binds the certificate to another member");
}

#[tokio::test]
async fn both_sides_enforce_their_versions_cipher_suites_and_allowed_names() {
    let ca = Ca::with_node(HERE);
    let connects = async |server: &TlsPolicy, client: &TlsPolicy| {
        let [server, client] = [server, client].map(|policy| {
            load_port(PortTls { policy: policy.clone(), ..ca.port_files("node", Some(&ca)) }).unwrap()
        });
        let listener = TcpListener::bind((HERE, 0)).await.unwrap();
        let dialed = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
        let accepted = listener.accept().await.unwrap().0;
        let (accepted, dialed) = tokio::join!(
            server.accept(Box::new(accepted), http::Version::HTTP_2),
            client.connect(Box::new(dialed), "node", "", None)
        );
        accepted.is_ok() && dialed.is_ok()
    };
    let any = TlsPolicy::default;
    let tls12 =
        |suite| TlsPolicy { tls12_suites: vec![any().tls12_suites[suite]], allows_tls13: false, ..any() };
    let tls13 = || TlsPolicy { tls12_suites: Vec::new(), ..any() };
    let name = |name: &str| TlsPolicy { allowed_common_names: vec![name.to_owned()], ..any() };
    let host = |host: &str| TlsPolicy { allowed_hosts: vec![host.to_owned()], ..any() };
    for (one, other, expected) in [
        (tls12(0), any(), true),
        (tls13(), any(), true),
        (tls12(0), tls13(), false),
        (tls12(0), tls12(1), false),
        (name("Lograft node node"), host(HERE), true),
        (name("other"), any(), false),
        (host("10.0.0.1"), any(), false),
    ] {
        assert_eq!(
            [connects(&one, &other).await, connects(&other, &one).await],
            [expected; 2],
            "{one:?}, {other:?}"
        );
    }
}
