//! `lograft txn` must unquote its lines as `etcdctl txn` does. Both write to Lograft, because the client does that.

use std::env;
use std::fs::{self, File};
use std::process::Command;

use lograft_client::Client;
use lograft_harness::process::{Cluster, command};

/// A value as it is written, and as it is stored.
const VALUES: &[(&str, &[u8])] = &[
    (r#"{"a":"b"}"#, br#"{"a":"b"}"#),
    (r"C:\temp\new", br"C:\temp\new"),
    (r"^\d+$", br"^\d+$"),
    ("it's", b"it's"),
    ("a#b", b"a#b"),
    ("#fff", b"#fff"),
    ("`id`", b"`id`"),
    (r#"a="b""#, br#"a="b""#),
    ("a\u{a0}b", "a\u{a0}b".as_bytes()),
    ("-- -5", b"-5"),
    ("-- #fff", b"#fff"),
    (r#"'{"a": "b\n"}'"#, br#"{"a": "b\n"}"#),
    (r#""two  words # and more""#, b"two  words # and more"),
    (r#""\a\b\f\n\r\t\v\\\"'""#, b"\x07\x08\x0c\n\r\t\x0b\\\"'"),
    (r#""\x00\xff\101\u00e9\U0001F600""#, b"\0\xffA\xc3\xa9\xf0\x9f\x98\x80"),
    (r#""""#, b""),
    ("''", b""),
];

async fn assert_stores_the_values(mut program: Command) {
    let cluster = Cluster::start(1).await;
    let node = &cluster.nodes[0];
    let client = Client::builder().endpoints(&node.endpoint()).build().expect("a client");
    client.set("a \"key\")", "one\\two\n").await.expect("a write");

    let mut text = r#"value("a \"key\")") = "one\\two\n""#.to_owned() + "\r\nmod(`a\\b`)  =  `0`\n\n";
    for (number, (written, _)) in VALUES.iter().enumerate() {
        text += &format!("  put \t{number} {written} \r\n");
    }
    let file = node.data_dir.with_file_name("txn");
    fs::write(&file, text + "\n\n").expect("a file");
    program.args(["txn", "--endpoints", &node.endpoint()]).stdin(File::open(file).expect("a file"));
    let output = program.output().expect("the program runs");
    assert!(output.stdout.starts_with(b"SUCCESS"), "{output:?}");

    for (number, (written, stored)) in VALUES.iter().enumerate() {
        let entry = client.get(number.to_string()).await.expect("a read").expect("a key");
        assert_eq!(entry.value(), *stored, "{written}");
    }
}

#[tokio::test]
async fn lograft_stores_the_values_as_written() {
    assert_stores_the_values(command()).await;
}

#[tokio::test]
#[ignore = "needs etcdctl: scripts/soak-parts/etcd-differential"]
async fn etcdctl_stores_the_same_values() {
    let etcd = env::var("ETCD").expect("ETCD names etcd's binary");
    assert_stores_the_values(Command::new(etcd + "ctl")).await;
}
