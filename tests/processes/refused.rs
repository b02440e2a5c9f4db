//! Data directories on which a node must not start: it prints one line with the reason and the remedy, exits
//! with code 1, and never panics.
//!
//! The tests may run as root, which ignores file modes, so they use paths that no user can write.

use std::fs;
use std::path::Path;

use lograft_harness::process::{Cluster, run};

/// Runs a command that must not start a node. Returns its one line on stderr.
#[track_caller]
fn refused(arguments: &[String]) -> String {
    let (code, _, errors) = run(&arguments.iter().map(String::as_str).collect::<Vec<_>>());
    assert_eq!(code, 1, "{errors}");
    let reported: Vec<_> = errors.lines().filter(|line| line.starts_with("lograft: ")).collect();
    assert_eq!(reported.len(), 1, "expected one line: {errors}");
    assert!(!errors.contains("panicked"), "{errors}");
    reported[0].to_owned()
}

fn serve_in(data_dir: &Path) -> Vec<String> {
    let listen = |what| format!("--listen-{what}-urls=http://127.0.0.1:0");
    vec![
        "serve".to_owned(),
        listen("client"),
        listen("peer"),
        "--advertise-client-urls=http://127.0.0.1:1".to_owned(),
        "--initial-advertise-peer-urls=http://127.0.0.1:2".to_owned(),
        format!("--data-dir={}", data_dir.display()),
    ]
}

#[test]
fn an_unwritable_data_directory_prevents_startup() {
    let dir = tempfile::tempdir().expect("a directory");
    let file = dir.path().join("file");
    fs::write(&file, "text").expect("writable");
    for path in [file.join("below"), file.clone(), "/proc/lograft".into(), "/proc/self".into()] {
        let reported = refused(&serve_in(&path));
        assert!(reported.contains(path.to_str().expect("text")), "{reported}");
    }
    assert_eq!(fs::read_to_string(&file).expect("still there"), "text");
}

#[test]
fn a_directory_with_foreign_files_prevents_startup() {
    let dir = tempfile::tempdir().expect("a directory");
    fs::write(dir.path().join("thesis.txt"), "precious").expect("writable");
    let reported = refused(&serve_in(dir.path()));
    assert!(reported.contains(dir.path().to_str().expect("text")), "{reported}");
    assert_eq!(fs::read_dir(dir.path()).expect("readable").count(), 1, "files were added");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_data_directory_of_a_newer_format_prevents_startup() {
    let mut cluster = Cluster::start(1).await;
    let node = &mut cluster.nodes[0];
    node.terminate();
    fs::remove_file(node.data_dir.join("meta.copy.json")).expect("a copy");
    let meta = node.data_dir.join("meta.json");
    let text = fs::read_to_string(&meta).expect("text");
    let mut stamped: serde_json::Value = serde_json::from_str(&text).expect("JSON");
    stamped["format_version"] = 99.into();
    stamped["release"] = "7.1".into();
    fs::write(&meta, stamped.to_string()).expect("writable");
    let reported = refused(&node.arguments());
    assert!(reported.contains("99") && reported.contains("use lograft 7.1"), "{reported}");
    fs::write(&meta, text).expect("writable");
    node.start();
    node.eventually_gets("ready", |_| true).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_data_directory_of_another_node_prevents_startup() {
    let mut cluster = Cluster::start(3).await;
    cluster.nodes.iter_mut().for_each(|node| assert!(node.terminate().success()));
    let theirs = format!("--data-dir={}", cluster.nodes[1].data_dir.display());
    let mut arguments = cluster.nodes[0].arguments();
    arguments
        .iter_mut()
        .find(|argument| argument.starts_with("--data-dir"))
        .expect("the flag is set")
        .clone_from(&theirs);
    let reported = refused(&arguments);
    assert!(reported.contains("n1") && reported.contains("n2"), "{reported}");
}
