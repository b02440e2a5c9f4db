//! What operators get wrong, and what the backup does about it.

use std::io::{BufRead, BufReader, Write};
use std::net::TcpListener;

use lograft_harness::process::{copy_directory, program};

use super::*;

#[tokio::test]
async fn a_cluster_leaves_the_series_that_its_clone_has_written_to() {
    let dir = tempfile::tempdir().unwrap();
    let url = &url_of(dir.path());
    let cluster = start(1, url, &[]).await;
    let real = &cluster.nodes[0];
    backed_up(real, "k", "shared").await;
    let first = backup_status(real).await.series;

    let mut copy = Cluster::new(1);
    let clone = &mut copy.nodes[0];
    real.freeze();
    copy_directory(&real.data_dir, &clone.data_dir);
    clone.add_flags(&[("backup-url", url)]);
    clone.start();
    clone.eventually_sets("k", "started").await;
    backed_up(clone, "k", "clone").await;
    real.thaw();

    until("the clone is noticed", async || backup_status(real).await.series != first).await;
    backed_up(real, "k", "real").await;
    assert_eq!(latest_value(url, &backup_status(real).await.series).await, "real");
    assert_eq!(latest_value(url, &first).await, "clone");
    assert!(real.doctor().1.contains("cloned"));
}

#[tokio::test]
async fn the_check_replaces_a_corrupt_snapshot_and_its_time_outlasts_a_restart() {
    let dir = tempfile::tempdir().unwrap();
    let url = &url_of(dir.path());
    let mut cluster = start(1, url, &[]).await;
    let node = &mut cluster.nodes[0];
    backed_up(node, "k", "kept").await;
    let is_checked = async |node: &Node| backup_status(node).await.checked_ms > 0;
    until("the backup is checked", async || is_checked(node).await).await;
    let before = backup_status(node).await;
    node.terminate();
    node.start();
    until("the check is known", async || is_checked(node).await).await;
    assert_eq!(
        node.metric("lograft_backup_checked_timestamp_seconds").await,
        (before.checked_ms / 1000) as f64
    );

    node.terminate();
    let objects = dir.path().join(before.series);
    fs::remove_dir_all(objects.join("checks")).unwrap();
    for part in fs::read_dir(objects.join("parts")).unwrap() {
        fs::write(part.unwrap().path(), "garbage").unwrap();
    }
    node.start();
    until("the backup is checked again", async || is_checked(node).await).await;
    assert!(node.doctor().1.contains("its checksum does not match"));
    assert_eq!(latest_value(url, "").await, "kept");
}

#[tokio::test]
async fn doctor_names_a_member_with_other_settings_and_a_new_member_gets_the_usual_ones() {
    let key_file = encryption::KeyFile::new();
    let dir = tempfile::tempdir().unwrap();
    let url = &url_of(dir.path());
    let mut cluster = Cluster::new(3);
    cluster.bootstrap();
    for node in &mut cluster.nodes[..2] {
        node.add_flags(&[("backup-url", url), ("backup-retention", "30d"), key_file.flag()]);
        node.start();
    }
    cluster.nodes[0].eventually_sets("k", "v").await;
    let odd = &mut cluster.nodes[2];
    odd.add_flags(&[("backup-url", url), ("backup-retention", "1s")]);
    odd.start();
    until("the first snapshot is uploaded", async || series(url).is_array()).await;
    // A node probes at its start.
    odd.terminate();
    odd.start();
    until("the probe fails", async || backup_status(odd).await.check_error.contains("key is missing")).await;

    let (code, findings) = odd.doctor();
    assert_ne!(code, 0, "{findings}");
    for expected in
        ["n3 has --backup-retention 1s", "n3 has no --backup-key-file", "n3 cannot use the backup"]
    {
        assert!(findings.contains(expected) && !findings.contains("is current"), "{findings}");
    }
    let (_, command, _) = run(&["member", "add", "n4", "http://127.0.0.1:2", "--endpoints", &odd.endpoint()]);
    let flags =
        format!("--backup-url {url} --backup-retention 30d --backup-log-bytes 256MiB --backup-key-file /");
    assert!(command.contains(&flags), "{command}");
}

#[test]
fn https_goes_through_the_proxy_unless_the_host_is_excepted() {
    let proxy = TcpListener::bind("127.0.0.1:0").unwrap();
    let proxy_url = format!("http://user:Secret@{}", proxy.local_addr().unwrap());
    let list = |exceptions: &str| {
        let mut command = Command::new(program());
        command.args(["backups", "s3://bucket"]).env_clear().env("AWS_ENDPOINT_URL", "https://127.0.0.1:1");
        command.env("AWS_ACCESS_KEY_ID", "id").env("AWS_SECRET_ACCESS_KEY", "key");
        String::from_utf8(
            command.env("HTTPS_PROXY", &proxy_url).env("NO_PROXY", exceptions).output().unwrap().stderr,
        )
        .unwrap()
    };
    assert!(!list("example.com,127.0.0.0/8").contains("proxy"));

    let request = std::thread::spawn(move || {
        let (mut stream, _) = proxy.accept().unwrap();
        let head: Vec<_> =
            BufReader::new(&stream).lines().map(Result::unwrap).take_while(|line| !line.is_empty()).collect();
        stream.write_all(b"HTTP/1.1 403 Forbidden\r\n\r\n").unwrap();
        head.join("\n")
    });
    let errors = list("example.com");
    assert!(errors.contains("HTTPS_PROXY") && !errors.contains("Secret"), "{errors}");
    let request = request.join().unwrap();
    assert!(
        request.starts_with("CONNECT 127.0.0.1:1 ") && request.contains("Basic dXNlcjpTZWNyZXQ="),
        "{request}"
    );
}
