//! Every text input in every encoding. The reference of the flags, which is generated from the program, lists the inputs.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;
use std::time::Duration;

use lograft_harness::process::{Cluster, command};
use lograft_harness::until;
use lograft_os::clock::system_time;
use rcgen::{CertificateRevocationListParams, Issuer, KeyIdMethod, KeyPair};

const REFERENCE: &str = include_str!("../../docs/reference/flags.md");

/// The flags whose files are only written, or are read byte for byte.
const NOT_TEXT: [&str; 4] = ["--audit-log", "--file", "--mirror-file", "--value-file"];

/// The tests of issuers read these in every encoding, because they need a provider.
const ISSUER: &str = "--ca-file --client-secret-file --jwks-file";

const SERVE: &str = "serve --config-file lograft.toml --root-token-file token --backup-key-file backup.key \
    --cert-file n1.crt --key-file n1.key --trusted-ca-file ca.crt --client-crl-file crl.pem \
    --peer-cert-file n1.crt --peer-key-file n1.key --peer-trusted-ca-file ca.crt --peer-crl-file crl.pem";

const CLIENT: &str = "--cacert ca.crt --cert admin.crt --key admin.key --token-file token";

const IMPORT: &str = "import --prefix app/ --prune --yes --schema schema.json";

/// For each format of `import`, a file that sets `app/city` to `Zürich`.
const IMPORTS: [(&str, &str); 9] = [
    ("jsonl", "{\"key\":\"app/city\",\"value\":\"Zürich\"}\n"),
    ("json", "{\n\"app/city\": \"Zürich\"\n}\n"),
    ("yaml", "city: Zürich\n"),
    ("nested-json", "{\n\"city\": \"Zürich\"\n}\n"),
    ("toml", "city = 'Zürich'\n"),
    ("env", "city=Zürich\n"),
    ("properties", "city Zürich\n"),
    ("consul", "[\n{\"key\":\"app/city\",\"flags\":0,\"value\":\"WsO8cmljaA==\"}\n]\n"),
    (
        "etcd",
        "{\"header\":{\"cluster_id\":1},\n\"kvs\":[{\"key\":\"YXBwL2NpdHk=\",\"value\":\"WsO8cmljaA==\"}],\"count\":1}\n",
    ),
];

/// The text as editors and shells save it.
pub(super) fn encodings(text: &str) -> [Vec<u8>; 5] {
    let windows = text.replace('\n', "\r\n");
    let marked = format!("\u{feff}{windows}");
    [
        text.trim_end().into(),
        windows.into(),
        marked.encode_utf16().flat_map(u16::to_le_bytes).collect(),
        marked.encode_utf16().flat_map(u16::to_be_bytes).collect(),
        marked.into(),
    ]
}

/// Runs a command line in `dir`, and returns its output if it succeeds.
fn run_in(dir: &Path, line: &str) -> Result<String, String> {
    let output = command().args(line.split_whitespace()).current_dir(dir).output().expect("the program runs");
    let text = |bytes| String::from_utf8(bytes).expect("text");
    if output.status.success() {
        Ok(text(output.stdout))
    } else {
        Err(format!("{line}: {}", text(output.stderr)))
    }
}

fn revocation_list(dir: &Path) -> String {
    let read = |name| fs::read_to_string(dir.join(name)).expect("a file");
    let key = KeyPair::from_pem(&read("ca.key")).expect("a key");
    let list = CertificateRevocationListParams {
        this_update: system_time().into(),
        next_update: (system_time() + Duration::from_hours(24)).into(),
        crl_number: 1.into(),
        issuing_distribution_point: None,
        revoked_certs: Vec::new(),
        key_identifier_method: KeyIdMethod::Sha256,
    };
    let issuer = Issuer::from_ca_cert_pem(&read("ca.crt"), key).expect("a CA");
    list.signed_by(&issuer).and_then(|list| list.pem()).expect("a list")
}

#[test]
fn every_file_flag_and_format_is_tested_here() {
    let flags = REFERENCE.split('`').filter_map(|code| code.strip_suffix(" FILE"));
    let flags: BTreeSet<_> = flags.filter(|flag| flag.starts_with("--") && !flag.contains(' ')).collect();
    let words = [SERVE, CLIENT, IMPORT, ISSUER].into_iter().flat_map(str::split_whitespace).chain(NOT_TEXT);
    assert_eq!(&flags - &words.collect(), BTreeSet::new());
    assert!(flags.contains("--config-file"));

    let (_, formats) = REFERENCE.split_once("or else by the contents] (").expect("the formats of an import");
    let formats = formats.split(')').next().expect("a list").split(',').map(str::trim);
    assert!(formats.eq(IMPORTS.map(|(format, _)| format).into_iter().chain(["backup"])));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_text_input_is_read_in_every_encoding() {
    for encoding in 0..encodings("").len() {
        let mut cluster = Cluster::new(1);
        let node = &mut cluster.nodes[0];
        let dir = node.data_dir.parent().expect("the cluster's directory").to_owned();
        let save = |name: &str, text: &str| fs::write(dir.join(name), &encodings(text)[encoding]).unwrap();
        run_in(&dir, "cert all n1 --dir .").unwrap();
        run_in(&dir, "backup-key backup.key").unwrap();
        save("crl.pem", &revocation_list(&dir));
        for name in ["ca.crt", "n1.crt", "n1.key", "admin.crt", "admin.key", "backup.key"] {
            save(name, &fs::read_to_string(dir.join(name)).unwrap());
        }
        save("token", &run_in(&dir, "token generate").unwrap());
        save("schema.json", "{\n\"properties\": {\"city\": {\"enum\": [\"Zürich\", \"Genève\"]}}\n}\n");
        save("txn", "\nput app/city Genève\n");
        let [clients, peers] =
            [node.client_port, node.peer_port].map(|port| format!("https://127.0.0.1:{port}"));
        let backups = format!("file://{}/backups", dir.display());
        let settings = format!(
            "# Zürich\nname = 'n1'\nlisten-client-urls = '{clients}'\nlisten-peer-urls = '{peers}'\n"
        );
        save("lograft.toml", &format!("{settings}backup-url = '{backups}'\n"));

        let mut serve = command();
        serve.args(SERVE.split_whitespace()).current_dir(&dir);
        node.start_as(serve);
        let client = |line: &str| {
            run_in(&dir, &format!("{line} {CLIENT} --endpoints {clients} --command-timeout 60s"))
        };
        let is_done = async || node.try_wait().is_some() || client("set ready yes").is_ok();
        until("the node serves", is_done).await;
        client("set ready yes").unwrap_or_else(|error| panic!("{encoding}: {error}\n{}", node.log_tail()));

        client("schema set app/ schema.json").unwrap();
        for (format, text) in IMPORTS {
            client("txn txn").unwrap();
            assert_eq!(client("get app/city --print-value-only").unwrap().trim(), "Genève");
            save("input", text);
            client(&format!("{IMPORT} input --format {format}")).unwrap();
            assert_eq!(client("get app/city --print-value-only").unwrap().trim(), "Zürich", "{format}");
        }
    }
}
