//! No error quotes a secret, wherever it was given, and files with values are private.

use std::fs;
use std::os::unix::fs::PermissionsExt;
use std::process::Stdio;

use base64::Engine as _;
use base64::prelude::BASE64_STANDARD;
use lograft_client::v1;
use lograft_harness::process::{Cluster, program};
use tokio::process::Command;

/// Runs a command in which `@` stands for `secret`, and which must fail. Leading words with `=` are variables.
async fn failure(line: &str, secret: &str) -> String {
    let dir = tempfile::tempdir().unwrap();
    let mut command = Command::new(program());
    command.env_clear().current_dir(&dir).stdin(Stdio::null()).kill_on_drop(true);
    for word in line.split(' ') {
        match word.split_once('=').filter(|_| word.starts_with(|first: char| first.is_ascii_uppercase())) {
            Some((name, value)) => command.env(name, value.replace('@', secret)),
            None => command.arg(word.replace('@', secret)),
        };
    }
    let output = command.output().await.unwrap();
    let printed = String::from_utf8([output.stdout, output.stderr].concat()).unwrap();
    assert!(!output.status.success() && !printed.contains("panicked"), "{line}: {printed}");
    printed
}

#[tokio::test]
async fn a_secret_in_the_wrong_place_is_not_quoted() {
    let key = rcgen::KeyPair::generate().unwrap().serialize_pem();
    let secrets = [
        key.replace('\n', r"\n"),
        BASE64_STANDARD.encode(&key),
        lograft_types::token::new(),
        format!("AGE-SECRET-KEY-1{}", "QPZRY9X8".repeat(7)),
        key,
    ];
    for secret in secrets {
        let part = &secret[secret.len() / 2..][..12];
        for line in [
            "@",
            "set key value @",
            "set key --value-file=@",
            "set key value --ttl=@",
            "get key --token-file=@",
            "get key --endpoints=https://127.0.0.1:1 --cacert=@",
            "LOGRAFT_TOKEN_FILE=@ get key",
            "serve --key-file=@",
            "serve --config-file=@",
            "LOGRAFT_ROOT_TOKEN_FILE=@ config",
            "LOGRAFT_BACKUP_KEY_FILE=@ backups file:///missing",
            "etcd @",
            "ETCD_PEER_KEY_FILE=@ etcd --check",
        ] {
            let printed = failure(line, &secret).await;
            assert!(!printed.contains(part), "{line}: {printed}");
        }
    }
}

#[tokio::test]
async fn a_password_is_not_quoted() {
    for (line, secret) in [
        ("set key @", "--hunter2"),
        ("set key @", "--hunter"),
        ("set key @", "-hunter2"),
        ("set key @", "-whunter2"),
        ("set key @", "-----BEGIN KEY-----\nhunter2"),
        ("set key two @", "hunter2"),
        ("user passwd ann @", "hunter2"),
        ("get key --endpoints @", "root:hunter2@127.0.0.1:1"),
        ("config --backup-url @", "s3://id:a/hunter2@bucket"),
        ("config --advertise-client-urls @", "http://root:hunter2,x@127.0.0.1:1"),
        ("etcd --initial-cluster @", "http://root:hunter2@127.0.0.1:1"),
    ] {
        let printed = failure(line, secret).await;
        assert!(!printed.contains("hunter"), "{line}: {printed}");
    }
    assert!(failure("set key @", "--hunter2").await.contains("position 3: it is not a flag; put '--'"));
}

#[tokio::test]
async fn a_malformed_document_is_not_quoted() {
    let file = tempfile::NamedTempFile::new().unwrap();
    for (line, text) in [
        ("txn @", "\nput password hunter2 again"),
        ("txn @", "value(password) == hunter2"),
        ("txn @", r#"{"success":[{"set":"hunter2"}]}"#),
        ("import @ --format json", r#"["hunter2"]"#),
        ("config --config-file @", "backup-url = \"s3://id:hunter2"),
        ("etcd --config-file @", "discovery-password: \"hunter2"),
    ] {
        fs::write(&file, text).unwrap();
        let printed = failure(line, file.path().to_str().unwrap()).await;
        assert!(!printed.contains("hunter"), "{text}: {printed}");
    }

    let cluster = Cluster::start(1).await;
    for path in ["/v1/login", "/v3/auth/authenticate"] {
        for body in [r#"{"password":73917391}"#, r#""{\"password\":\"73917391\"}""#] {
            let (status, text) = cluster.nodes[0].http("POST", path, body).await;
            assert!(status == 400 && !text.contains("7391"), "{path}: {text}");
        }
    }
}

#[test]
fn a_message_hides_its_secret_from_debug_output() {
    let secret = || "hunter2".to_owned();
    let messages = (
        v1::LoginRequest { user: "ann".to_owned(), password: secret() },
        v1::LoginResponse { token: secret(), ..Default::default() },
        v1::Password { user: "ann".to_owned(), password: secret() },
    );
    let printed = format!("{messages:?}");
    assert!(printed.contains("ann") && !printed.contains("hunter2"), "{printed}");
}

#[tokio::test]
async fn only_its_owner_can_read_a_new_value_file() {
    let cluster = Cluster::start(1).await;
    cluster.nodes[0].http("PUT", "/v1/kv/password", "hunter2").await;
    let dir = tempfile::tempdir().unwrap();
    let path = dir.path().join("value");
    let mode_after_get = async || {
        let mut get = Command::new(program());
        get.args(["get", "password", "--endpoints", &cluster.nodes[0].endpoint(), "--value-file"]).arg(&path);
        assert!(get.status().await.unwrap().success());
        assert_eq!(fs::read(&path).unwrap(), b"hunter2");
        fs::metadata(&path).unwrap().permissions().mode() & 0o777
    };
    assert_eq!(mode_after_get().await, 0o600);

    fs::write(&path, "a longer value").unwrap();
    fs::set_permissions(&path, fs::Permissions::from_mode(0o640)).unwrap();
    assert_eq!(mode_after_get().await, 0o640);
}
