//! Which renewed files a node adopts, and what it reports about them.

use std::fs;

use rcgen::{BasicConstraints, IsCa, KeyPair};

use super::*;

/// A self-signed certificate without extensions, as `openssl x509 -req` makes it by default.
const VERSION_1: &str = "\
-----BEGIN CERTIFICATE-----
MIIBFjCBvQIUZZ3snGeQqWInAKJLnWKqFpr2/aAwCgYIKoZIzj0EAwIwDTELMAkG
A1UEAwwCdjEwIBcNMjYxMjI2MjEwMTE4WhgPMjEyNjEyMDIyMTAxMThaMA0xCzAJ
BgNVBAMMAnYxMFkwEwYHKoZIzj0CAQYIKoZIzj0DAQcDQgAEYSN+O5E0haMUkt9F
vzKxTYnxJgSEocahr9f1bsSZaSN0VJvyJlBt6TxDNA3iKNhD7puIAGNXxwNfDLy6
4KbB1jAKBggqhkjOPQQDAgNIADBFAiEAkRl+THi3OKsLuGzy+AZZuOpQ9QCxhttz
6wjdyFuUN1cCIAh90ALsIYfJMg4Zmg/PoNQA3EAlJ29h9S8FinjzHRM2
-----END CERTIFICATE-----
";

const CLUSTER: ClusterId = ClusterId::new(7);

/// The peer port and the client port of a node that uses one set of files for both.
fn ports(ca: &Ca) -> [Tls; 2] {
    let peers =
        Verifier::Peers { member: "node".to_owned(), peer_url: String::new(), cluster: CLUSTER.into() };
    let clients = Verifier::Clients { hosts: vec![HERE.to_owned()], ca_files: vec![ca.cert()] };
    [peers, clients].map(|verifier| Tls::open(ca.port_files("node", Some(ca)), verifier).unwrap())
}

/// The parameters of a certificate that is good for both ports, after `change`.
fn changed(change: impl FnOnce(&mut CertificateParams)) -> CertificateParams {
    let mut params = params("node", YEAR);
    params.subject_alt_names =
        vec![SanType::DnsName("node".try_into().unwrap()), SanType::IpAddress(HERE.parse().unwrap())];
    change(&mut params);
    params
}

/// Reloads the files. Returns the warning if they are rejected, and checks that the old ones then stay in use.
fn reload(port: &Tls) -> Option<String> {
    let before = port.loaded();
    port.refresh(true);
    let rejection = port.warnings().into_iter().find(|warning| warning.contains("the old ones stay in use"));
    assert_eq!(Arc::ptr_eq(&before, &port.loaded()), rejection.is_some(), "{rejection:?}");
    rejection
}

#[test]
fn a_renewal_is_adopted_only_if_the_other_side_would_accept_it() {
    use ExtendedKeyUsagePurpose::{ClientAuth, ServerAuth};
    type Renew = fn(&Ca);
    fn issue(ca: &Ca, change: impl FnOnce(&mut CertificateParams)) {
        ca.issuer.issue("node", changed(change)).unwrap();
    }
    fn file(ca: &Ca, name: &str) -> PathBuf {
        ca.dir.path().join(name)
    }
    fn truncate(path: &Path) {
        fs::write(path, &fs::read(path).unwrap()[..100]).unwrap();
    }
    fn copy_from_another_ca(ca: &Ca, names: &[&str]) {
        let other = Ca::with_node(HERE);
        for name in names {
            fs::copy(file(&other, name), file(ca, name)).unwrap();
        }
    }
    let both = |expected_text| [Some(expected_text); 2];
    let bound_elsewhere: Renew = |ca| {
        issue(ca, |new| new.subject_alt_names.push(SanType::URI("lograft://1/node".try_into().unwrap())))
    };
    // What the peer port and the client port report; `None`: the port adopts the files.
    let cases: [(Renew, [Option<&str>; 2]); 19] = [
        (|ca| issue(ca, |_| {}), [None, None]),
        (|ca| issue(ca, |new| new.extended_key_usages = vec![ServerAuth]), [Some("clientAuth"), None]),
        (|ca| issue(ca, |new| new.extended_key_usages = vec![ClientAuth]), both("serverAuth")),
        (|ca| issue(ca, |new| new.not_after = (system_time() - DAY / 48).into()), both(EXPIRED)),
        (|ca| issue(ca, |new| new.not_before = (system_time() + DAY).into()), both("not valid before")),
        (|ca| issue(ca, |new| drop(new.subject_alt_names.remove(0))), [Some("not for node"), None]),
        (|ca| issue(ca, |new| drop(new.subject_alt_names.remove(1))), [None, Some("host 127.0.0.1")]),
        (bound_elsewhere, [Some("not for node"), None]),
        (|ca| issue(ca, |new| new.is_ca = IsCa::Ca(BasicConstraints::Unconstrained)), both("CA:TRUE")),
        (|ca| copy_from_another_ca(ca, &["node.crt", "node.key"]), both("not signed by a trusted CA")),
        (|ca| copy_from_another_ca(ca, &["ca.crt"]), [Some("not signed by a trusted CA"), None]),
        (|ca| copy_from_another_ca(ca, &["ca.crt", "node.crt", "node.key"]), [None, None]),
        (|ca| copy_from_another_ca(ca, &["node.key"]), both("is not the key of")),
        (|ca| truncate(&file(ca, "node.crt")), both("in the middle of a certificate")),
        (|ca| truncate(&file(ca, "node.key")), both("in the middle of a key")),
        (|ca| truncate(&file(ca, "ca.crt")), both("ca.crt")),
        (|ca| fs::remove_file(file(ca, "node.crt")).unwrap(), both("No such file")),
        (|ca| fs::write(file(ca, "node.crt"), VERSION_1).unwrap(), both("X.509 version 1")),
        (
            |ca| fs::write(file(ca, "node.key"), "-----BEGIN ENCRYPTED PRIVATE KEY-----\n").unwrap(),
            both("encrypted with a passphrase"),
        ),
    ];
    for (case, (renew, expected)) in cases.into_iter().enumerate() {
        let ca = Ca::with_node(HERE);
        let ports = ports(&ca);
        renew(&ca);
        for (port, expected) in ports.iter().zip(expected) {
            match (reload(port), expected) {
                (None, None) => {}
                (Some(warning), Some(expected_text)) if warning.contains(expected_text) => {}
                (warning, _) => {
                    panic!("case {case}, {:?}: {warning:?}, expected {expected:?}", port.verifier)
                }
            }
        }
    }
}

#[test]
fn rejected_files_are_tried_again_although_they_have_not_changed() {
    let ca = Ca::with_node(HERE);
    let next = Ca::with_node(HERE);
    let verifier = Verifier::Clients { hosts: Vec::new(), ca_files: vec![ca.cert()] };
    let port = Tls::open(ca.port_files("node", None), verifier).unwrap();
    for name in ["node.crt", "node.key"] {
        fs::copy(next.dir.path().join(name), ca.dir.path().join(name)).unwrap();
    }
    assert!(reload(&port).is_some());
    let replaced = port.replaced.subscribe();
    fs::rename(both(&ca, &next), ca.cert()).unwrap();
    port.refresh(false);
    assert_eq!(port.warnings(), [""; 0]);
    assert!(replaced.has_changed().unwrap());
}

#[test]
fn a_defect_of_the_certificate_in_use_is_reported_and_blocks_no_renewal() {
    let ca = Ca::new();
    let server_only = || changed(|new| new.extended_key_usages = vec![ExtendedKeyUsagePurpose::ServerAuth]);
    for first in [server_only(), changed(|new| new.not_after = (system_time() - DAY / 48).into())] {
        ca.issuer.issue("node", first).unwrap();
        let [peers, _] = ports(&ca);
        assert_eq!(peers.warnings().len(), 1, "{:?}", peers.warnings());
        ca.issuer.issue("node", server_only()).unwrap();
        assert_eq!(reload(&peers), None);
        assert!(peers.warnings()[0].contains("clientAuth"), "{:?}", peers.warnings());
    }
}

#[test]
fn a_ca_that_expires_is_reported_unless_it_was_reissued() {
    let ca = Ca::with_node(HERE);
    let original = fs::read_to_string(ca.cert()).unwrap();
    let name = parse(&ca.cert(), &tls::certificates(&ca.cert()).unwrap()).unwrap().remove(0);
    let key = KeyPair::from_pem(&fs::read_to_string(CertificateAuthority::files(ca.dir.path()).key).unwrap())
        .unwrap();
    let issued = |name: &str, not_after: SystemTime| {
        let mut params = params(name, YEAR);
        params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
        params.not_before = (system_time() - YEAR).into();
        params.not_after = not_after.into();
        params.self_signed(&key).unwrap().pem()
    };
    let name = name.common_name().unwrap();
    let past = system_time() - DAY;
    let soon = system_time() + 12 * DAY + DAY / 2;
    let rekeyed = params(name, 2 * YEAR).self_signed(&KeyPair::generate().unwrap()).unwrap().pem();
    for (file, expected_text, is_far) in [
        (rekeyed + &issued(name, soon), Some("CA certificate expires in 12 days"), false),
        (issued(name, past), Some("ca.crt: the CA certificate has expired"), false),
        (
            issued(name, soon) + &issued("next", system_time() + YEAR),
            Some("CA certificate expires in 12 days"),
            false,
        ),
        (issued("former", past) + &original, Some("the CA \"former\" expired on"), true),
        (issued(name, past) + &original, None, true),
    ] {
        fs::write(ca.cert(), file).unwrap();
        for port in ports(&ca) {
            let warnings = port.warnings();
            assert_eq!(warnings.len(), expected_text.iter().len(), "{warnings:?}");
            assert!(
                expected_text.is_none_or(|expected_text| warnings[0].contains(expected_text)),
                "{warnings:?}"
            );
            assert_eq!(port.ca_expires().unwrap() > system_time() + WARNING, is_far);
        }
    }
}

#[test]
fn a_certificate_that_does_not_verify_may_be_replaced_by_one_of_an_unknown_ca() {
    for has_ca_file in [false, true] {
        let ca = Ca::new();
        let public = Ca::with_node(HERE);
        ca.issuer
            .issue("node", changed(|new| new.is_ca = IsCa::Ca(BasicConstraints::Unconstrained)))
            .unwrap();
        let ca_files = Vec::from_iter(has_ca_file.then(|| ca.cert()));
        let port = Tls::open(ca.port_files("node", None), Verifier::Clients { hosts: Vec::new(), ca_files })
            .unwrap();
        for name in ["node.crt", "node.key"] {
            fs::copy(public.dir.path().join(name), ca.dir.path().join(name)).unwrap();
        }
        assert_eq!(reload(&port), None);
        assert_eq!(port.warnings(), [""; 0]);
    }
}

#[test]
fn a_certificate_of_another_cluster_is_reported_once_the_cluster_is_known() {
    let ca = Ca::new();
    let uri = SanType::URI("lograft://1/node".try_into().unwrap());
    ca.issuer.issue("node", changed(|new| new.subject_alt_names.push(uri))).unwrap();
    let verifier = Verifier::Peers {
        member: "node".to_owned(),
        peer_url: String::new(),
        cluster: std::sync::OnceLock::new(),
    };
    let port = Tls::open(ca.port_files("node", Some(&ca)), verifier).unwrap();
    assert_eq!(port.warnings(), [""; 0]);
    port.set_cluster(CLUSTER);
    assert!(port.warnings()[0].contains("will be refused"), "{:?}", port.warnings());
}

#[tokio::test]
async fn a_handshake_with_a_ca_certificate_fails_with_a_clear_error() {
    let ca = Ca::with_node(HERE);
    ca.issuer.issue("sub", changed(|new| new.is_ca = IsCa::Ca(BasicConstraints::Unconstrained))).unwrap();
    let (port, _) = open(ca.port_files("node", Some(&ca))).await;
    assert_error_contains(
        get(format!("https://{}", port.address), ca.client_files(Some((&ca, "sub")))).await,
        "CA:TRUE",
    );
    let (port, _) = open(ca.port_files("sub", None)).await;
    assert_error_contains(get(format!("https://{}", port.address), ca.client_files(None)).await, "CA:TRUE");
}
