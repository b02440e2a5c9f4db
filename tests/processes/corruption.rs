//! Log corruption on a node without peers: a torn tail is truncated and logged, and a lost entry prevents startup.

use std::fs;
use std::os::unix::fs::FileExt;
use std::path::{Path, PathBuf};

use lograft_harness::process::{Cluster, Node, run};

/// Returns the log segment that contains this text, and the text's offset in it.
pub(crate) fn find(node: &Node, text: &str) -> (PathBuf, u64) {
    let mut locations = node.files("log").into_iter().filter_map(|path| {
        let bytes = fs::read(&path).expect("a segment");
        let found = bytes.windows(text.len()).position(|window| window == text.as_bytes())?;
        Some((path, found as u64))
    });
    locations.next().expect("the text is in the log")
}

pub(crate) fn flip_bit(path: &Path, offset: u64) {
    let file = fs::OpenOptions::new().read(true).write(true).open(path).expect("a segment");
    let mut byte = [0];
    file.read_exact_at(&mut byte, offset).expect("readable");
    byte[0] ^= 1;
    file.write_all_at(&byte, offset).expect("writable");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_whose_directory_is_swapped_acknowledges_nothing_more_and_must_not_be_restarted() {
    let mut cluster = Cluster::start(1).await;
    let node = &mut cluster.nodes[0];
    node.set("before", "kept").await.expect("the write is acknowledged");
    let original = node.data_dir.with_extension("original");
    fs::rename(&node.data_dir, &original).expect("the data directory exists");
    fs::create_dir(&node.data_dir).expect("the original path is free");
    node.set("after", "would be lost").await.expect_err("the data directory was swapped");
    assert_eq!(node.wait().code(), Some(6));
    let reported = fs::read_to_string(node.log_path()).expect("a log");
    assert!(reported.contains("restore the original directory"), "{reported}");

    fs::remove_dir_all(&node.data_dir).expect("the file exists");
    fs::rename(&original, &node.data_dir).expect("the original path is free");
    node.start();
    node.eventually_gets("before", |value| value == Some("kept")).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_bit_flip_in_the_middle_of_the_log_prevents_startup() {
    let mut cluster = Cluster::start(1).await;
    let node = &mut cluster.nodes[0];
    node.set("first", "corrupt-value").await.expect("the write is acknowledged");
    node.set("second", "proves that the first was durable").await.expect("the write is acknowledged");
    node.kill();
    let (path, offset) = find(node, "corrupt-value");
    flip_bit(&path, offset);

    node.start();
    assert_eq!(node.wait().code(), Some(1));
    let reported = fs::read_to_string(node.log_path()).expect("a log");
    let name = path.file_name().expect("a name").to_str().expect("text");
    assert!(reported.contains(name) && reported.contains("offset"), "{reported}");
    // The error must warn against an older or empty directory, which would lose acknowledged writes.
    assert!(
        reported.contains("Keep this data directory") && reported.contains("lose acknowledged writes"),
        "{reported}"
    );
    assert!(!reported.contains("new identity") && !reported.contains("from a copy"), "{reported}");
    assert!(reported.contains("restore your newest backup (`lograft help troubleshooting`"), "{reported}");

    flip_bit(&path, offset);
    node.start();
    node.eventually_gets("first", |value| value == Some("corrupt-value")).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_torn_tail_is_truncated_and_logged() {
    let mut cluster = Cluster::start(1).await;
    let node = &mut cluster.nodes[0];
    node.set("kept", "1").await.expect("the write is acknowledged");
    node.terminate();
    // Simulate a torn, unacknowledged write: garbage after the last record.
    let (path, _) = find(node, "kept");
    let bytes = fs::read(&path).expect("a segment");
    let end = bytes.iter().rposition(|byte| *byte != 0).expect("records") as u64 + 1;
    let behind = end.next_multiple_of(8);
    let file = fs::OpenOptions::new().write(true).open(&path).expect("a segment");
    file.write_all_at(&[0xAB; 100], behind).expect("writable");

    node.start();
    node.eventually_gets("kept", |value| value == Some("1")).await;
    let reported = fs::read_to_string(node.log_path()).expect("a log");
    assert!(reported.contains("torn"), "{reported}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_log_of_a_stopped_node_is_printed_with_one_entry_per_line() {
    let mut cluster = Cluster::start(1).await;
    let node = &mut cluster.nodes[0];
    node.set("greeting", "hello").await.expect("the write is acknowledged");
    let directory = node.data_dir.to_str().expect("text").to_owned();
    let (code, _, errors) = run(&["log", &directory]);
    assert_eq!(code, 1, "the log of a running node must not be read");
    assert!(errors.contains("in use"), "{errors}");

    node.kill();
    let (code, output, errors) = run(&["log", &directory]);
    assert_eq!(code, 0, "{errors}");
    let lines: Vec<serde_json::Value> =
        output.lines().map(|line| serde_json::from_str(line).expect("a JSON object on each line")).collect();
    assert!(
        lines
            .iter()
            .any(|line| line["key"] == "greeting" && line["value"] == "hello" && line["command"] == "SET"),
        "{output}"
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn missing_log_files_are_reported() {
    let mut cluster = Cluster::start(1).await;
    let node = &mut cluster.nodes[0];
    node.set("greeting", "hello").await.expect("the write is acknowledged");
    node.kill();
    for path in node.files("log") {
        fs::remove_file(path).expect("a segment");
    }
    let directory = node.data_dir.to_str().expect("text").to_owned();
    let (code, output, errors) = run(&["log", &directory]);
    assert_eq!((code, output.as_str()), (1, ""), "{errors}");
    assert!(errors.contains("created earlier") && errors.contains(&directory), "{errors}");

    fs::remove_file(node.data_dir.join("log.summary")).expect("the marker file exists");
    let (code, output, errors) = run(&["log", &directory]);
    assert_eq!((code, output.as_str()), (1, ""), "{errors}");
    assert!(errors.contains("holds no log") && errors.contains(&directory), "{errors}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_whose_log_was_removed_does_not_start_afresh() {
    let mut cluster = Cluster::start(1).await;
    let node = &mut cluster.nodes[0];
    node.set("kept", "1").await.expect("the write is acknowledged");
    node.kill();
    for entry in fs::read_dir(&node.data_dir).expect("a directory") {
        let path = entry.expect("an entry").path();
        if path.to_string_lossy().contains("log") && !path.ends_with("meta.json") && !path.ends_with("LOCK") {
            fs::remove_file(path).expect("removed");
        }
    }
    node.start();
    assert_eq!(node.wait().code(), Some(1), "{}", node.log_tail());
    assert!(!node.logged("is missing, including this node").is_empty(), "{}", node.log_tail());
}
