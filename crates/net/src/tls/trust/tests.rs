use rcgen::ExtendedKeyUsagePurpose::{Any, ClientAuth, CodeSigning, ServerAuth};
use rcgen::{
    BasicConstraints, CertificateParams, CertifiedIssuer, CustomExtension, DnType, GeneralSubtree, IsCa,
    KeyPair, KeyUsagePurpose, NameConstraints, date_time_ymd,
};
use tokio_rustls::rustls::pki_types::pem::PemObject;

use super::*;

/// A leaf, followed by its CA of X.509 version 1.
const VERSION_1: &str = "\
-----BEGIN CERTIFICATE-----
MIIBRTCB+KADAgECAhRcbPsdBibLOt9vIS55pUeoIPh4cDAFBgMrZXAwDTELMAkG
A1UEAwwCdjEwIBcNMjcwMTAxMjI0MDUzWhgPMjEyNjEyMDgyMjQwNTNaMA8xDTAL
BgNVBAMMBGxlYWYwKjAFBgMrZXADIQBoqZNacMp6fgZpkDX2D8lU0tsEms0Bd1gW
lO+YX2nUvKNmMGQwDwYDVR0RBAgwBoIEbGVhZjAdBgNVHQ4EFgQURwucGlhvgjFO
6c9r4MhYQQbAGPswMgYDVR0jBCswKaERpA8wDTELMAkGA1UEAwwCdjGCFDB0nF/J
/PCSzb4QxahZMYczfdeYMAUGAytlcANBAPasZ8ppNFSDYKODM1qHj+0gOr4udUh9
fqEHZfFIbzTVE6Yc9kPGAFLUborwEa/aT+Hj0+SXjtydPhmQyCymVw4=
-----END CERTIFICATE-----
-----BEGIN CERTIFICATE-----
MIHWMIGJAhQwdJxfyfzwks2+EMWoWTGHM33XmDAFBgMrZXAwDTELMAkGA1UEAwwC
djEwIBcNMjcwMTAxMjI0MDUzWhgPMjEyNjEyMDgyMjQwNTNaMA0xCzAJBgNVBAMM
AnYxMCowBQYDK2VwAyEAh8JZo+iVU5gYxi8DvTB7y2iybNkOQzEYz6h5j19lNjMw
BQYDK2VwA0EA1MB6P2fFYyIwI0TpkckHJ+3wrbQEvDTd3lxUxKuWmhWcISRYAWW5
rbGxe3GizQjNyYZEbIv83sz0Qmz8AIZuBQ==
-----END CERTIFICATE-----
";

/// The year in which the tests verify, unless they name another.
const THIS_YEAR: i32 = 2050;

type Holder = CertifiedIssuer<'static, KeyPair>;
type Change = fn(&mut CertificateParams);

fn start_of(year: i32) -> UnixTime {
    UnixTime::since_unix_epoch(Duration::from_secs(date_time_ymd(year, 1, 1).unix_timestamp().unsigned_abs()))
}

/// The parameters of an unconstrained CA, after `change`.
fn params(name: &str, change: impl FnOnce(&mut CertificateParams)) -> CertificateParams {
    let mut params = CertificateParams::new([name.to_owned()]).unwrap();
    params.distinguished_name.push(DnType::CommonName, name);
    params.is_ca = IsCa::Ca(BasicConstraints::Unconstrained);
    change(&mut params);
    params
}

fn root(change: impl FnOnce(&mut CertificateParams)) -> Holder {
    Holder::self_signed(params("root", change), KeyPair::generate().unwrap()).unwrap()
}

fn issue(name: &str, issuer: &Holder, change: impl FnOnce(&mut CertificateParams)) -> Holder {
    let issuer: &rcgen::Issuer<'_, KeyPair> = issuer;
    Holder::signed_by(params(name, change), KeyPair::generate().unwrap(), issuer).unwrap()
}

fn leaf(issuer: &Holder) -> Holder {
    issue("leaf", issuer, |new| new.is_ca = IsCa::ExplicitNoCa)
}

fn ders(holders: &[&Holder]) -> Vec<CertificateDer<'static>> {
    holders.iter().map(|holder| holder.der().clone()).collect()
}

fn verify(purpose: Purpose, file: &[&Holder], chain: &[&Holder]) -> Result<(), Error> {
    Trust::new(ders(file)).verify_at(purpose, chain[0].der(), &ders(&chain[1..]), start_of(THIS_YEAR))
}

fn violation(verified: Result<(), Error>) -> Option<Violation> {
    verified.err().map(|error| Violation::of(&error).unwrap_or_else(|| panic!("{error}")))
}

fn unknown_extension(is_critical: bool) -> CustomExtension {
    let mut extension = CustomExtension::from_oid_content(&[1, 2, 3, 4], vec![5, 0]);
    extension.set_criticality(is_critical);
    extension
}

#[test]
fn only_a_current_ca_signs_for_others() {
    let cases: [(Change, Option<Violation>); 11] = [
        (|_| {}, None),
        (|ca| ca.is_ca = IsCa::ExplicitNoCa, Some(Violation::MayNotSign)),
        (|ca| ca.is_ca = IsCa::NoCa, Some(Violation::MayNotSign)),
        (|ca| ca.key_usages = vec![KeyUsagePurpose::KeyCertSign], None),
        (|ca| ca.key_usages = vec![KeyUsagePurpose::DigitalSignature], Some(Violation::MayNotSign)),
        (|ca| ca.not_after = date_time_ymd(THIS_YEAR, 1, 1), None),
        (|ca| ca.not_after = date_time_ymd(THIS_YEAR - 1, 1, 1), Some(Violation::CaExpired)),
        (|ca| ca.not_before = date_time_ymd(THIS_YEAR, 1, 1), None),
        (|ca| ca.not_before = date_time_ymd(THIS_YEAR + 1, 1, 1), Some(Violation::CaNotValidYet)),
        (|ca| ca.custom_extensions.push(unknown_extension(false)), None),
        (|ca| ca.custom_extensions.push(unknown_extension(true)), Some(Violation::UnknownExtension)),
    ];
    let good = root(|_| {});
    for (case, (change, expected)) in cases.into_iter().enumerate() {
        let middle = issue("middle", &good, change);
        for purpose in [Purpose::Server, Purpose::Client] {
            for entry in [&root(change), &middle] {
                assert_eq!(violation(verify(purpose, &[&good, entry], &[&leaf(entry)])), expected, "{case}");
            }
            let presented = verify(purpose, &[&good], &[&leaf(&middle), &middle]);
            assert_eq!(presented.is_ok(), expected.is_none(), "{case}: {presented:?}");
        }
    }
}

#[test]
fn every_certificate_of_a_chain_must_allow_the_purpose() {
    let good = root(|_| {});
    for (usage, allowed) in [
        (ServerAuth, &[Purpose::Server][..]),
        (ClientAuth, &[Purpose::Client]),
        (Any, &[Purpose::Server, Purpose::Client]),
        (CodeSigning, &[]),
    ] {
        let ca = issue("middle", &good, |new| new.extended_key_usages.push(usage.clone()));
        let limited = issue("leaf", &good, |new| {
            new.is_ca = IsCa::NoCa;
            new.extended_key_usages.push(usage.clone());
        });
        for purpose in [Purpose::Server, Purpose::Client] {
            let expected = if allowed.contains(&purpose) { None } else { Some(Violation::Usage(purpose)) };
            let verified = [
                verify(purpose, &[&ca], &[&leaf(&ca)]),
                verify(purpose, &[&good], &[&leaf(&ca), &ca]),
                verify(purpose, &[&good], &[&limited]),
                verify(purpose, &[&limited], &[&limited]),
            ];
            assert_eq!(verified.map(violation), [expected; 4], "{usage:?}");
        }
    }
}

#[test]
fn the_path_length_counts_the_intermediates_in_use() {
    for (max, expected) in [(0, Some(Violation::PathTooLong)), (1, None)] {
        let ca = root(|new| new.is_ca = IsCa::Ca(BasicConstraints::Constrained(max)));
        let middle = issue("middle", &ca, |_| {});
        assert_eq!(violation(verify(Purpose::Client, &[&ca], &[&leaf(&middle), &middle])), expected);
        verify(Purpose::Client, &[&ca], &[&leaf(&ca), &middle, &ca]).unwrap();
        verify(Purpose::Client, &[&ca, &middle], &[&leaf(&middle), &middle]).unwrap();
    }
}

#[test]
fn a_ca_signs_only_for_its_permitted_names() {
    for name in ["leaf", "other"] {
        let permitted_subtrees = vec![GeneralSubtree::DnsName(name.to_owned())];
        let names = NameConstraints { permitted_subtrees, excluded_subtrees: Vec::new() };
        let ca = root(|new| new.name_constraints = Some(names));
        assert_eq!(verify(Purpose::Server, &[&ca], &[&leaf(&ca)]).is_ok(), name == "leaf");
    }
}

#[test]
fn an_expired_ca_is_renewed_only_by_one_with_the_same_key() {
    let expired = root(|new| new.not_after = date_time_ymd(THIS_YEAR - 1, 1, 1));
    let key = KeyPair::from_pem(&expired.key().serialize_pem()).unwrap();
    let renewed = Holder::self_signed(params("root", |_| {}), key).unwrap();
    for (other, expected) in [(renewed, None), (root(|_| {}), Some(Violation::CaExpired))] {
        for file in [[&expired, &other], [&other, &expired]] {
            assert_eq!(violation(verify(Purpose::Client, &file, &[&leaf(&expired)])), expected);
        }
    }
}

#[test]
fn a_ca_of_version_1_signs_without_extensions() {
    let chain: Vec<_> = CertificateDer::pem_slice_iter(VERSION_1.as_bytes()).map(Result::unwrap).collect();
    Trust::new(chain[1..].to_vec()).verify_at(Purpose::Client, &chain[0], &[], start_of(THIS_YEAR)).unwrap();
}

#[test]
fn an_entry_stands_for_itself_while_it_is_current_and_names_the_host() {
    for is_ca in [IsCa::ExplicitNoCa, IsCa::Ca(BasicConstraints::Unconstrained)] {
        let listed = root(|new| new.is_ca = is_ca);
        let twin = issue("root", &listed, |_| {});
        let check = ServerCheck::TrustAndHost(Arc::new(Trust::new(ders(&[&listed]))));
        for (shown, host, year, is_valid) in [
            (&listed, "root", THIS_YEAR, true),
            (&twin, "root", THIS_YEAR, false),
            (&listed, "elsewhere", THIS_YEAR, false),
            (&listed, "root", 1971, false),
            (&listed, "root", 5000, false),
        ] {
            let verified =
                check.verify_server_cert(shown.der(), &[], &host.try_into().unwrap(), &[], start_of(year));
            assert_eq!(verified.is_ok(), is_valid, "{host} in {year}: {verified:?}");
        }
    }
}

#[test]
fn a_file_with_a_malformed_entry_is_refused() {
    let file = tempfile::NamedTempFile::new().unwrap();
    let text = format!("{VERSION_1}-----BEGIN CERTIFICATE-----\nAAAA\n-----END CERTIFICATE-----\n");
    std::fs::write(&file, text).unwrap();
    assert!(Trust::load(file.path()).unwrap_err().contains("malformed"));
}
