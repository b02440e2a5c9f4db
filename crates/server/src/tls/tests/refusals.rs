//! Certificates that differ from an accepted one in a single condition.

use std::fs;

use rcgen::{DistinguishedName, DnType, IsCa, Issuer, KeyPair, SerialNumber};
use tokio_rustls::rustls::sign::{CertifiedKey, SingleCertAndKey};

use super::etcd::{for_hosts, marked_as_ca, peer_port, revocation_list};
use super::*;

/// A CA whose key Go supports, and ring does not.
const P521_CA: &str = "\
-----BEGIN CERTIFICATE-----
MIIB/DCCAV6gAwIBAgIUTh8jqE7YEcjfSWIzxtq8BbdatiQwCgYIKoZIzj0EAwIw
DzENMAsGA1UEAwwEcDUyMTAgFw0yNzAxMDEyMjQwNTZaGA8yMTI2MTIwODIyNDA1
NlowDzENMAsGA1UEAwwEcDUyMTCBmzAQBgcqhkjOPQIBBgUrgQQAIwOBhgAEAQaN
8hS+qT7FTuAz0n1cNmp/4LXpcM95ig6mgNtsD2MtNGBxMngRzVBkIbcQ10e6LNrP
uDHRCoY8Nmb8N+ctEAEdAeZVl6KOGrg479NtA3hDZPjNfr4lYNq1uW3VslUVHH7F
O8kDIwfaM9Sjzrc9EKMUbvx2edsSgj6BxJbETYXn/RwAo1MwUTAdBgNVHQ4EFgQU
a7UgRdAjcCecPezsU6qGaSzQDCgwHwYDVR0jBBgwFoAUa7UgRdAjcCecPezsU6qG
aSzQDCgwDwYDVR0TAQH/BAUwAwEB/zAKBggqhkjOPQQDAgOBiwAwgYcCQXKNwsKe
BzYUGdk2LcSiCEu9SR8zfUnL5m/g5wCFvODHK+B4M6SLEByjLhbiSFqXG0XT2gwC
kapEU+eQUJwxYgALAkIBIMWuHUq3SguBvKWauSG8k9cXdOAOEfopSkSEoh7X/YqN
ZTJvhVCgK0S9OS+nNbzbzpH5MxvoSD4MFG6evYEgrUA=
-----END CERTIFICATE-----
";

const LEAF_SERIAL: u64 = 100;
const INTERMEDIATE_SERIAL: u64 = 200;

/// Writes the files of "node", whose chain has an intermediate, and which trusts its own root.
fn with_intermediate(dir: &Path, mut root: CertificateParams, mut middle: CertificateParams) -> PortTls {
    let mut leaf = for_hosts(&["node", HERE]);
    leaf.serial_number = Some(SerialNumber::from(LEAF_SERIAL));
    middle.serial_number = Some(SerialNumber::from(INTERMEDIATE_SERIAL));
    middle.distinguished_name.push(DnType::CommonName, "middle");
    root.distinguished_name.push(DnType::CommonName, "root");

    let [root_key, middle_key, leaf_key] = [(); 3].map(|()| KeyPair::generate().unwrap());
    let root_pem = root.self_signed(&root_key).unwrap().pem();
    let middle_pem = middle.signed_by(&middle_key, &Issuer::new(root, root_key)).unwrap().pem();
    let leaf_pem = leaf.signed_by(&leaf_key, &Issuer::new(middle, middle_key)).unwrap().pem();

    let Pair { cert, key } = Pair::at(dir, "node");
    fs::write(&cert, leaf_pem + &middle_pem).unwrap();
    fs::write(&key, leaf_key.serialize_pem()).unwrap();
    fs::write(dir.join("root.crt"), root_pem).unwrap();
    PortTls::new(cert, key, Some(dir.join("root.crt")))
}

fn expired_ca() -> CertificateParams {
    let mut params = marked_as_ca();
    params.not_after = (system_time() - DAY).into();
    params
}

/// Whether both sides complete a handshake in which `server` has to be the member "node" of cluster 7.
async fn connects(client: &Tls, server: &Tls) -> bool {
    let listener = TcpListener::bind((HERE, 0)).await.unwrap();
    let dialed = TcpStream::connect(listener.local_addr().unwrap()).await.unwrap();
    let accepted = listener.accept().await.unwrap().0;
    let (accepted, dialed) = tokio::join!(
        server.accept(Box::new(accepted), http::Version::HTTP_2),
        client.connect(Box::new(dialed), "node", "", Some(ClusterId::new(7)))
    );
    accepted.is_ok() && dialed.is_ok()
}

#[tokio::test]
async fn a_listed_certificate_that_is_no_ca_signs_for_no_caller_peer_or_server() {
    for is_ca in [true, false] {
        let ca = Ca::with_node(HERE);
        let dir = tempfile::tempdir().unwrap();
        let mut signer = marked_as_ca();
        if !is_ca {
            signer.is_ca = IsCa::ExplicitNoCa;
        }
        let files = with_intermediate(dir.path(), signer, marked_as_ca());
        let cacert = files.trusted_ca.clone();
        let wary = load_port(PortTls { trusted_ca: cacert.clone(), ..ca.port_files("node", None) }).unwrap();
        let (port, signed) = open(PortTls { trusted_ca: Some(ca.cert()), ..files }).await;

        assert_eq!(connects(&signed, &wary).await, is_ca);
        assert_eq!(connects(&wary, &signed).await, is_ca);
        let client = TlsFiles { cacert, ..ca.client_files(Some((&ca, "node"))) };
        assert_eq!(get(format!("https://{}", port.address), client).await.is_ok(), is_ca);
    }
}

#[tokio::test]
async fn a_revoked_leaf_or_intermediate_is_refused_in_both_directions() {
    let dir = tempfile::tempdir().unwrap();
    let files = with_intermediate(dir.path(), marked_as_ca(), marked_as_ca());
    let other = load_port(files.clone()).unwrap();
    let list = dir.path().join("crl");
    let files = PortTls { crl: Some(list.clone()), ..files };
    for (serials, is_accepted) in
        [([1, 2], true), ([LEAF_SERIAL, 2], false), ([1, INTERMEDIATE_SERIAL], false)]
    {
        let lists = serials.map(|serial| revocation_list(serial).pem().unwrap()).concat();
        fs::write(&list, &lists).unwrap();
        let port = load_port(files.clone()).unwrap();
        assert_eq!(connects(&other, &port).await, is_accepted, "{serials:?}");
        assert_eq!(connects(&port, &other).await, is_accepted, "{serials:?}");
        assert_eq!(port.loaded().accepts(&other.loaded().chain), is_accepted, "an open connection");
        assert_ne!(port.warnings().concat().contains("is revoked"), is_accepted);
        assert_ne!(port.is_revoked(), is_accepted);

        fs::write(&list, &lists[..lists.len() - 40]).unwrap();
        assert!(load_port(files.clone()).unwrap_err().contains("truncated"));
    }
}

#[test]
fn a_broken_certificate_file_delays_no_revocation() {
    let dir = tempfile::tempdir().unwrap();
    let list = dir.path().join("crl");
    fs::write(&list, revocation_list(1).der()).unwrap();
    let files =
        PortTls { crl: Some(list.clone()), ..with_intermediate(dir.path(), marked_as_ca(), marked_as_ca()) };
    let port = load_port(files.clone()).unwrap();
    let before = port.loaded();

    fs::write(&files.cert, "broken").unwrap();
    fs::write(&list, revocation_list(LEAF_SERIAL).der()).unwrap();
    port.refresh(false);
    assert!(before.accepts(&before.chain) && !port.loaded().accepts(&before.chain));
    assert!(!port.loaded().accepts_same(&before), "open connections are verified again");
    assert!(port.warnings().concat().contains("the old ones stay in use"));
}

#[tokio::test]
async fn a_connection_ends_when_its_ca_or_its_intermediate_expires() {
    let ends = async |root: CertificateParams, middle: CertificateParams| {
        let dir = tempfile::tempdir().unwrap();
        let port = Arc::new(load_port(with_intermediate(dir.path(), root, middle)).unwrap());
        let opened = system_time() - 2 * DAY;
        let shown = PeerCertificate::read(&port.loaded().chain, port.loaded(), opened).unwrap().unwrap();
        tokio::time::timeout(Duration::from_secs(30), port.wait_until_invalid(shown)).await.is_ok()
    };
    let ended = tokio::join!(ends(expired_ca(), marked_as_ca()), ends(marked_as_ca(), expired_ca()));
    assert_eq!(ended, (true, true));
}

/// Loads a port that presents its certificate, but signs its handshakes with the key in `key_file`.
fn signing_with(files: PortTls, key_file: &Path) -> Tls {
    let key = tls::provider().key_provider.load_private_key(tls::private_key(key_file).unwrap()).unwrap();
    let mut loaded = load(&files).unwrap();
    let resolver = Arc::new(SingleCertAndKey::from(CertifiedKey::new(loaded.chain.clone(), key)));
    Arc::make_mut(&mut loaded.server).cert_resolver = Arc::<SingleCertAndKey>::clone(&resolver);
    Arc::make_mut(&mut loaded.client).client_auth_cert_resolver = resolver;
    let port = load_port(files).unwrap();
    lock(&port.current).loaded = Arc::new(loaded);
    port
}

#[tokio::test]
async fn a_certificate_is_useless_without_its_key() {
    let ca = Ca::with_node(HERE);
    let honest = load_port(ca.port_files("node", Some(&ca))).unwrap();
    for allows_tls13 in [true, false] {
        for (key, is_accepted) in [("node.key", true), ("ca.key", false)] {
            let mut files = ca.port_files("node", Some(&ca));
            files.policy.allows_tls13 = allows_tls13;
            let other = signing_with(files, &ca.dir.path().join(key));
            assert_eq!(connects(&other, &honest).await, is_accepted);
            assert_eq!(connects(&honest, &other).await, is_accepted);
            let port = scripted_node::Port::open_tls(Arc::new(other)).await;
            let read = get(format!("https://{}", port.address), ca.client_files(Some((&ca, "node")))).await;
            assert_eq!(read.is_ok(), is_accepted, "{read:?}");
        }
    }
}

#[test]
fn no_session_can_be_resumed() {
    let ca = Ca::with_node(HERE);
    let server = load(&ca.port_files("node", Some(&ca))).unwrap().server;
    assert!(!server.session_storage.can_cache());
    assert!(!server.ticketer.enabled());
}

#[tokio::test]
async fn without_a_ca_file_a_private_ca_is_not_trusted() {
    let ca = Ca::with_node(HERE);
    let with_file = load_port(ca.port_files("node", Some(&ca))).unwrap();
    let mut files = ca.port_files("node", None);
    let without = load_port(files.clone()).unwrap();
    assert!(connects(&with_file, &without).await, "this port asks for no certificate");
    assert!(!connects(&without, &with_file).await);
    files.policy.uses_system_cas = true;
    match load_port(files) {
        Ok(port) => assert!(!connects(&with_file, &port).await),
        Err(error) => assert!(error.contains("no root certificates"), "{error}"),
    }
}

fn bound_to(cluster: ClusterId) -> CertificateParams {
    let mut params = for_hosts(&["node"]);
    params.subject_alt_names.push(SanType::URI(format!("lograft://{cluster}/node").try_into().unwrap()));
    params
}

#[tokio::test]
async fn a_bound_certificate_counts_for_no_other_cluster_or_member() {
    let ca = Ca::with_node(HERE);
    let dialer = load_port(ca.port_files("node", Some(&ca))).unwrap();
    let ours = ClusterId::new(7);
    for (cluster, is_accepted) in [(ours, true), (ClusterId::new(8), false)] {
        ca.issuer.issue("bound", bound_to(cluster)).unwrap();
        let server = load_port(ca.port_files("bound", Some(&ca))).unwrap();
        assert_eq!(connects(&dialer, &server).await, is_accepted);
        assert_eq!(server.identifies("node", "", ours), is_accepted);

        let mut shown = certificate(&bound_to(cluster));
        assert_eq!(shown.is_bound_to(ours), is_accepted);
        shown.is_for_any_member = true;
        assert_eq!(shown.identifies("node", &[], Some(ours)), is_accepted);
        assert!(!shown.identifies("other", &[], Some(ours)));
    }
}

#[test]
fn a_member_needs_server_auth_and_a_real_name() {
    let cluster = ClusterId::new(7);
    for (usage, is_member) in
        [(ExtendedKeyUsagePurpose::ServerAuth, true), (ExtendedKeyUsagePurpose::ClientAuth, false)]
    {
        let mut params = bound_to(cluster);
        params.extended_key_usages = vec![usage];
        let shown = certificate(&params);
        assert_eq!(shown.identifies("node", &[], Some(cluster)), is_member);
        assert_eq!(shown.is_bound_to(cluster), is_member);
        assert_eq!(shown.is_node_certificate(), is_member);
    }
    assert!(!certificate(&for_hosts(&[])).is_node_certificate());
    let placeholder = format!("{}1", lograft_types::UNNAMED_PREFIX);
    assert!(!certificate(&for_hosts(&[placeholder.as_str()])).identifies(&placeholder, &[], None));
}

#[test]
fn allowed_names_and_hosts_must_both_match_exactly() {
    let policy = TlsPolicy {
        allowed_common_names: vec!["other".to_owned(), "peer".to_owned()],
        allowed_hosts: vec!["other".to_owned(), "db.example".to_owned()],
        ..TlsPolicy::default()
    };
    for (name, host, is_allowed) in [
        (Some("peer"), "db.example", true),
        (Some("peer2"), "db.example", false),
        (Some("Peer"), "db.example", false),
        (None, "db.example", false),
        (Some("peer"), "a.db.example", false),
        (Some("other"), "elsewhere", false),
    ] {
        let mut params = for_hosts(&[host]);
        params.distinguished_name = DistinguishedName::new();
        params.distinguished_name.push(DnType::OrganizationName, "peer");
        if let Some(name) = name {
            params.distinguished_name.push(DnType::CommonName, name);
        }
        assert_eq!(certificate(&params).check_allowed(&policy).is_ok(), is_allowed, "{name:?} at {host}");
    }
}

#[tokio::test]
async fn a_common_name_is_a_user_only_if_the_policy_says_so() {
    let ca = Ca::with_node(HERE);
    ca.issuer.issue_client("root", YEAR).unwrap();
    for (names_users, expected) in [(true, Some("root")), (false, None)] {
        let mut files = ca.port_files("node", Some(&ca));
        files.policy.names_users = names_users;
        let port = Arc::new(load_port(files).unwrap());
        assert_eq!(shown(&port, ca.port_files("root", Some(&ca))).await.certificate.common_name(), expected);
    }
}

#[test]
fn a_renewal_with_an_expired_intermediate_is_not_adopted() {
    let dir = tempfile::tempdir().unwrap();
    let port = load_port(with_intermediate(dir.path(), marked_as_ca(), marked_as_ca())).unwrap();
    with_intermediate(dir.path(), marked_as_ca(), expired_ca());
    port.refresh(true);
    assert!(port.warnings()[0].contains("intermediate certificate is expired"), "{:?}", port.warnings());
    assert!(port.expires() > system_time());
}

#[test]
fn a_generated_certificate_is_replaced_once_it_has_expired() {
    let ca = Ca::new();
    let Pair { cert, key } = ca.issuer.issue("old", expired_ca()).unwrap();
    let port = load_port(PortTls { cert, key, ..peer_port(&ca, "--peer-auto-tls") }).unwrap();
    assert!(port.expires() > system_time());
}

#[test]
fn a_ca_with_an_unsupported_key_stops_a_takeover() {
    let ca = Ca::with_node(HERE);
    fs::write(ca.cert(), fs::read_to_string(ca.cert()).unwrap() + P521_CA).unwrap();
    let port = load_port(ca.port_files("node", Some(&ca))).unwrap();
    assert!(port.check_takeover().unwrap_err().contains("unsupported key"));
}

#[tokio::test]
async fn the_status_is_served_over_tls_beyond_the_connection_limit() {
    let ca = Ca::with_node(HERE);
    let tls = load_port(ca.port_files("node", None)).unwrap();
    let port = scripted_node::Port::open_full_tls(Arc::new(tls)).await;
    let endpoints = vec![format!("https://{}", port.address)];
    let client =
        RawClient::new(&Options { endpoints, tls: ca.client_files(None), ..Options::default() }).unwrap();
    let statuses = client.statuses().await;
    assert!(statuses[0].1.is_ok(), "{statuses:?}");
}
