//! Checks that the metrics and settings used in `deploy/` exist.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use lograft_harness::process::{Cluster, run};

fn read(path: &str) -> String {
    fs::read_to_string(Path::new("deploy").join(path)).expect("the file exists")
}

/// Returns the words in `text` that have the prefix `start`.
fn words<'a>(text: &'a str, start: &'a str) -> BTreeSet<&'a str> {
    let words = text.split(|letter: char| !letter.is_ascii_alphanumeric() && letter != '_');
    words.filter(|word| word.starts_with(start)).collect()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_metric_of_the_alerts_and_of_the_dashboard_exists() {
    let cluster = Cluster::start(3).await;
    let leader = &cluster.nodes[cluster.leader().await];
    leader.set("k", "v").await.expect("the write succeeds");
    lograft_harness::until("the disk is measured", async || {
        leader.http("GET", "/metrics", "").await.1.contains("lograft_disk_free_bytes")
    })
    .await;
    let (_, metrics) = leader.http("GET", "/metrics", "").await;
    for file in ["prometheus/alerts.yml", "grafana/lograft.json"] {
        let text = read(file);
        let names: BTreeSet<_> = words(&text, "lograft_").union(&words(&text, "process_")).copied().collect();
        assert!(names.len() > 5, "{names:?}");
        for name in names {
            let is_there = metrics.lines().any(|line| line.starts_with(name));
            assert!(is_there, "{file} uses {name}, which is not exported:\n{metrics}");
        }
    }
}

#[test]
fn the_settings_of_the_service_and_of_the_pods_are_valid() {
    let (code, _, errors) = run(&["config", "--config-file", "deploy/systemd/lograft.toml"]);
    assert_eq!(code, 0, "{errors}");
    let (_, help, _) = run(&["serve", "--help"]);
    let text = [read("kubernetes/lograft.yaml"), read("systemd/lograft.service")].concat();
    let names = words(&text, "LOGRAFT_");
    assert!(names.len() > 5, "{names:?}");
    for name in names {
        assert!(help.contains(&format!("{name}]")), "{name} is not a setting");
    }
}
