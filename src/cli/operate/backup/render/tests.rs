//! Tests of the `snapshot` and `verify` output, which scripts parse.

use super::*;
use lograft_actor::testing::snapshot_file;
use lograft_server::data_dir::verify::verify;

#[test]
fn an_intact_or_corrupt_file_is_rendered_in_each_format() {
    let dir = tempfile::tempdir().unwrap();
    let file = snapshot_file(dir.path(), 2, 1);
    let path = file.path();
    let found = verify(path).unwrap();
    let summary = format!("index 3, revision 3, keys 2, bytes {}, cluster 193", file.size_bytes());
    let line = findings(Format::Simple, path, &found);
    assert_eq!(line, format!("{}: snapshot, intact: {summary}\n", path.display()));
    assert!(findings(Format::Table, path, &found).contains(&summary));
    let document: Value = serde_json::from_str(&findings(Format::Json, path, &found)).unwrap();
    assert_eq!((&document["whole"], &document["files"][0]["keys"]), (&json!(true), &json!(2)));
    assert_eq!(document["files"][0]["cluster_id"], "193");

    let mut bytes = std::fs::read(path).unwrap();
    let last = bytes.len() - 3;
    bytes[last] ^= 1;
    std::fs::write(path, bytes).unwrap();
    let found = verify(path).unwrap();
    assert!(findings(Format::Simple, path, &found).contains("snapshot, CORRUPT: "));
    assert!(findings(Format::Table, path, &found).contains("| CORRUPT |"));
    let document: Value = serde_json::from_str(&findings(Format::Json, path, &found)).unwrap();
    assert_eq!(document["whole"], false);
    assert!(document["files"][0]["error"].is_string(), "{document}");
}

#[test]
fn a_snapshot_is_rendered_in_each_format() {
    let answer = v1::SnapshotResponse { header: None, index: 7, keys: 3, size_bytes: 900 };
    assert_eq!(snapshot(Format::Simple, answer), "index 7, keys 3, bytes 900\n");
    let document: Value = serde_json::from_str(&snapshot(Format::Json, answer)).unwrap();
    assert_eq!((&document["index"], &document["size_bytes"]), (&json!(7), &json!(900)));
    assert!(snapshot(Format::Table, answer).contains("| 7 "));
}
