use rcgen::{
    CertificateParams, CertificateRevocationList, CertificateRevocationListParams, Issuer, KeyIdMethod,
    KeyPair, RevokedCertParams, date_time_ymd,
};

use super::*;

fn list(serial: u64) -> CertificateRevocationList {
    let revoked = RevokedCertParams {
        serial_number: serial.into(),
        revocation_time: date_time_ymd(2020, 1, 1),
        reason_code: None,
        invalidity_date: None,
    };
    let list = CertificateRevocationListParams {
        this_update: date_time_ymd(2020, 1, 1),
        next_update: date_time_ymd(2021, 1, 1),
        crl_number: serial.into(),
        issuing_distribution_point: None,
        revoked_certs: vec![revoked],
        key_identifier_method: KeyIdMethod::Sha256,
    };
    list.signed_by(&Issuer::new(CertificateParams::default(), KeyPair::generate().unwrap())).unwrap()
}

fn certificate_and_key() -> (String, String) {
    let made = rcgen::generate_simple_self_signed(["n1".to_owned()]).unwrap();
    (made.cert.pem(), made.signing_key.serialize_pem())
}

/// The ways in which two intact files end up in one.
fn joined(first: &str, second: &str) -> [String; 9] {
    let both = format!("{first}{second}");
    [
        format!("{}{second}", first.trim_end()),
        format!("\u{feff}{first}\u{feff}{second}"),
        format!("{first}  {}", second.replace('\n', "\n\t")),
        format!("Issuer: Zürich\n=====\n{first}\n# The next one\n-----\n{second}The end"),
        both.replace('\n', "\r\n"),
        both.replace('\n', "\r"),
        both.replace('\n', " "),
        format!("{both}\0"),
        both,
    ]
}

/// Files in which `second` is corrupt.
fn corrupt_files(first: &str, second: &str) -> Vec<Vec<u8>> {
    let mut files = vec![
        format!("{first}{}", second.replace('\n', r"\n")),
        format!("{first}{}", second.replace("-----", "\u{2014}")),
        format!("{first}{}", second.replace("BEGIN ", "BEGIN TRUSTED ").replace("END ", "END TRUSTED ")),
        format!("{first}{}", second.replace("END ", "END OTHER ")),
        format!("{first}# no line break{second}"),
        format!("{first}{}", second.chars().flat_map(|char| [char, '\0']).collect::<String>()),
    ];
    for cut in DASHES.len() + 1..second.trim_end().len() {
        files.push(format!("{first}{}", &second[..cut]));
        files.push(format!("{}\n{first}", &second[..cut]));
    }
    for cut in 1..second.rfind("--END").unwrap() {
        files.push(format!("{first}{}", &second[cut..]));
    }
    files.into_iter().map(String::into_bytes).collect()
}

#[test]
fn every_block_counts_however_the_files_were_joined() {
    for file in joined(&list(1).pem().unwrap(), &list(2).pem().unwrap()) {
        assert_eq!(revoked_serials(file.as_bytes()), Ok(vec![vec![1], vec![2]]), "{file}");
    }
    let (certificate, key) = certificate_and_key();
    for file in joined(&certificate, &certificate_and_key().0) {
        assert_eq!(certificates(file.as_bytes()).unwrap().len(), 2, "{file}");
    }
    let parameters = "-----BEGIN EC PARAMETERS-----\nBggqhkjOPQMBBw==\n-----END EC PARAMETERS-----\n";
    for file in joined(&certificate, &format!("{parameters}{key}")) {
        assert_eq!(certificates(file.as_bytes()), certificates(certificate.as_bytes()));
        assert_eq!(private_key(file.as_bytes()).unwrap(), private_key(key.as_bytes()).unwrap());
    }
}

#[test]
fn a_corrupt_block_fails_the_whole_file() {
    for file in corrupt_files(&list(1).pem().unwrap(), &list(2).pem().unwrap()) {
        assert!(revoked_serials(&file).is_err(), "{}", file.escape_ascii());
    }
    for file in corrupt_files(&certificate_and_key().0, &certificate_and_key().0) {
        assert!(certificates(&file).is_err(), "{}", file.escape_ascii());
    }
}

#[test]
fn every_list_in_der_counts() {
    let der = [1, 2].map(|serial| list(serial).der().to_vec());
    let both = der.concat();
    assert_eq!(revoked_serials(&both), Ok(vec![vec![1], vec![2]]));

    let pem = list(3).pem().unwrap().into_bytes();
    for file in [both[..both.len() - 1].to_vec(), [&*pem, &der[0]].concat(), [&*der[0], &pem].concat()] {
        assert!(revoked_serials(&file).is_err());
    }
}

#[test]
fn a_block_that_would_have_no_effect_is_an_error_unless_it_is_commented_out() {
    let (certificate, key) = certificate_and_key();
    let list = list(1).pem().unwrap();
    let both = format!("{certificate}{list}");
    let line = certificate.lines().count() + 1;
    let error = certificates(both.as_bytes()).unwrap_err();
    assert!(error.starts_with(&format!("line {line}: ")) && error.contains("X509 CRL"), "{error}");
    assert!(revoked_serials(both.as_bytes()).unwrap_err().contains("CERTIFICATE"));
    assert!(private_key((key + &certificate_and_key().1).as_bytes()).unwrap_err().contains("second key"));

    let disabled: String = certificate_and_key().0.lines().map(|line| format!("# {line}\n")).collect();
    assert_eq!(certificates((disabled + &certificate).as_bytes()).unwrap().len(), 1);
}

#[test]
fn no_error_has_a_part_of_a_key() {
    let (_, key) = certificate_and_key();
    let mut files = corrupt_files("", &key);
    files.push(key.replacen("-----\n", "", 1).into_bytes());
    for file in files {
        let errors = [
            private_key(&file).unwrap_err(),
            certificates(&file).unwrap_err(),
            revoked_serials(&file).unwrap_err(),
        ];
        for error in errors {
            let is_prose = error.split(' ').all(|word| word.len() < 14);
            assert!(is_prose && error.matches(|char: char| char.is_ascii_digit()).count() < 5, "{error}");
        }
    }
}
