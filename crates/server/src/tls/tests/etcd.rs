//! Certificates and settings that installations of etcd have.

use std::collections::BTreeMap;
use std::fs;

use rcgen::{
    BasicConstraints, CertificateRevocationListParams, DnType, DnValue, IsCa, Issuer, KeyIdMethod, KeyPair,
    RevokedCertParams, SerialNumber,
};

use super::*;

const PEER_FILES: &str =
    "--peer-cert-file @/node.crt --peer-key-file @/node.key --peer-trusted-ca-file @/ca.crt";

/// Translates etcd's `flags` for a peer port. `@` stands for the CA's directory.
pub(super) fn peer_port(ca: &Ca, flags: &str) -> PortTls {
    let line = format!("--data-dir @/data --listen-peer-urls https://127.0.0.1:2380 {flags}");
    let dir = ca.dir.path().to_str().unwrap();
    let words: Vec<_> = line.split_whitespace().map(|word| word.replace('@', dir)).collect();
    lograft_config::etcd::translate(&words, &BTreeMap::new()).unwrap().config.peer_tls.unwrap()
}

pub(super) fn for_hosts(hosts: &[&str]) -> CertificateParams {
    CertificateParams::new(hosts.iter().map(|host| (*host).to_owned()).collect::<Vec<_>>()).unwrap()
}

/// The parameters of `openssl req -x509`.
pub(super) fn marked_as_ca() -> CertificateParams {
    let mut params = for_hosts(&["node", HERE]);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    params
}

#[test]
fn the_last_common_name_counts_in_every_encoding() {
    for last in [
        DnValue::Utf8String("app".to_owned()),
        DnValue::BmpString("app".try_into().unwrap()),
        DnValue::TeletexString("app".try_into().unwrap()),
    ] {
        let mut params = params("root", YEAR);
        params.distinguished_name.push(DnType::CustomDnType(vec![2, 5, 4, 3]), last);
        assert_eq!(certificate(&params).common_name(), Some("app"));
    }
}

#[tokio::test]
async fn a_peer_certificate_counts_only_from_its_hosts() {
    let ca = Ca::with_node(HERE);
    for (hosts, flag, is_accepted) in [
        (&[HERE][..], "", true),
        (&["10.0.0.1", "localhost"], "", true),
        (&["10.0.0.1"], "", false),
        (&["*.invalid"], "", false),
        (&[], "", true),
        (&["10.0.0.1"], "--experimental-peer-skip-client-san-verification", true),
    ] {
        ca.issuer.issue("caller", for_hosts(hosts)).unwrap();
        let port = peer_port(&ca, &format!("{PEER_FILES} {flag}"));
        let (dialed, _) = meet(ca.port_files("caller", Some(&ca)), port, "node").await;
        assert_eq!(dialed.is_ok(), is_accepted, "{hosts:?} {flag}: {dialed:?}");
    }
}

#[tokio::test]
async fn a_client_certificate_is_a_member_only_where_peers_have_separate_ones() {
    let ca = Ca::with_node(HERE);
    ca.issuer.issue_client("out", YEAR).unwrap();
    let flags = format!("{PEER_FILES} --peer-client-cert-file @/out.crt --peer-client-key-file @/out.key");
    let separate = peer_port(&ca, &flags);
    assert_eq!(meet(separate.clone(), separate.clone(), "node").await, (Ok(()), Some(true)));
    let usual = Arc::new(load_port(peer_port(&ca, PEER_FILES)).unwrap());
    assert!(!shown(&usual, separate).await.certificate.is_node_certificate());
}

#[tokio::test]
async fn a_generated_certificate_is_saved_on_request_and_kept() {
    let ca = Ca::new();
    let files = peer_port(&ca, "--peer-auto-tls");
    assert_eq!(meet(files.clone(), files.clone(), "n2").await, (Ok(()), None));
    assert!(!ca.dir.path().join("data").exists());

    let (port, first) = open(files.clone()).await;
    first.save_generated();
    let cacert = Some(ca.dir.path().join("data/fixtures/peer/cert.pem"));
    get(format!("https://{}", port.address), TlsFiles { cacert, ..TlsFiles::default() }).await.unwrap();
    let second = load_port(files).unwrap();
    assert_eq!(second.loaded().chain, first.loaded().chain);
    assert_eq!(second.warnings(), [""; 0]);
}

#[tokio::test]
async fn a_self_signed_certificate_counts_for_its_usages_if_it_is_trusted() {
    for (usages, is_accepted) in [(Vec::new(), true), (vec![ExtendedKeyUsagePurpose::ServerAuth], false)] {
        let ca = Ca::new();
        let files = ca.port_files("ca", Some(&ca));
        let key = KeyPair::generate().unwrap();
        let mut params = marked_as_ca();
        params.extended_key_usages = usages;
        fs::write(&files.cert, params.self_signed(&key).unwrap().pem()).unwrap();
        fs::write(&files.key, key.serialize_pem()).unwrap();

        let (port, tls) = open(files.clone()).await;
        assert_eq!(tls.check_takeover(), Ok(()));
        let read = get(format!("https://{}", port.address), ca.client_files(Some((&ca, "ca")))).await;
        assert_eq!(read.is_ok(), is_accepted, "{read:?}");
        assert_eq!(meet(files.clone(), files, "node").await.0.is_ok(), is_accepted);
    }
}

#[test]
fn a_certificate_that_only_etcd_accepts_stops_a_takeover() {
    let ca = Ca::with_node(HERE);
    let check = || load_port(ca.port_files("node", Some(&ca))).unwrap().check_takeover();
    assert_eq!(check(), Ok(()));
    ca.issuer.issue("node", marked_as_ca()).unwrap();
    assert!(check().unwrap_err().contains("CA:TRUE"));
}

pub(super) fn revocation_list(serial: u64) -> rcgen::CertificateRevocationList {
    let revoked = RevokedCertParams {
        serial_number: SerialNumber::from(serial),
        revocation_time: system_time().into(),
        reason_code: None,
        invalidity_date: None,
    };
    let list = CertificateRevocationListParams {
        this_update: system_time().into(),
        next_update: (system_time() + DAY).into(),
        crl_number: SerialNumber::from(serial),
        issuing_distribution_point: None,
        revoked_certs: vec![revoked],
        key_identifier_method: KeyIdMethod::Sha256,
    };
    list.signed_by(&Issuer::new(marked_as_ca(), KeyPair::generate().unwrap())).unwrap()
}

#[tokio::test]
async fn a_revoked_certificate_loses_its_connections_and_gets_no_new_ones() {
    let ca = Ca::with_node(HERE);
    let mut params = for_hosts(&["n1", HERE]);
    params.serial_number = Some(SerialNumber::from(200_u64));
    ca.issuer.issue("n1", params).unwrap();
    let stolen = ca.port_files("n1", Some(&ca));
    let list = ca.dir.path().join("crl");
    fs::write(&list, revocation_list(1).der()).unwrap();
    let files = peer_port(&ca, &format!("{PEER_FILES} --peer-crl-file @/crl"));
    let port = Arc::new(load_port(files.clone()).unwrap());
    let closed = Arc::clone(&port).wait_until_invalid(shown(&port, stolen.clone()).await);
    let server = Arc::new(load_port(stolen.clone()).unwrap());
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    let stream = Box::new(TcpStream::connect(listener.local_addr().unwrap()).await.unwrap());
    let accepting = server.accept(Box::new(listener.accept().await.unwrap().0), http::Version::HTTP_2);
    let (_accepted, dialed) = tokio::join!(accepting, port.connect(stream, "n1", "", None));
    let mut dialed = crate::tls::revocable::Revocable::new(dialed.unwrap(), Arc::clone(&port));
    dialed.write_all(b"entries").await.unwrap();

    fs::write(&list, revocation_list(200).pem().unwrap()).unwrap();
    port.refresh(false);
    tokio::time::timeout(Duration::from_secs(20), closed).await.expect("the connection is closed");
    assert!(dialed.write_all(b"entries").await.unwrap_err().to_string().contains("revoked"));
    assert_eq!(meet(stolen.clone(), files.clone(), "node").await.1, None);
    assert!(meet(files.clone(), stolen, "n1").await.0.unwrap_err().contains("revoked"));

    fs::write(&list, "").unwrap();
    assert!(load_port(files).unwrap_err().contains("not a revocation list"));
}
