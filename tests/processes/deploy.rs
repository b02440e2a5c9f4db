//! Checks that the metrics and settings used in `deploy/` exist.

use std::collections::BTreeSet;
use std::fs;
use std::path::Path;

use lograft_config::{CONFIG_FILE_SETTING, SETTINGS, env_name};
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
fn the_settings_of_the_service_are_valid() {
    let (code, _, errors) = run(&["config", "--config-file", "deploy/systemd/lograft.toml"]);
    assert_eq!(code, 0, "{errors}");
    let variables: BTreeSet<_> = SETTINGS.iter().map(|setting| env_name(setting.name)).collect();
    for name in words(&read("systemd/lograft.service"), "LOGRAFT_") {
        assert!(variables.contains(name), "{name} is not a setting");
    }
}

#[test]
fn the_chart_either_makes_a_setting_or_accepts_it_as_a_value() {
    let template = read("helm/templates/statefulset.yaml");
    let mut own = words(&template, "LOGRAFT_");
    // The prefix of the operator's settings, and a variable of the command line.
    assert!(own.remove("LOGRAFT_") && own.remove("LOGRAFT_ENDPOINTS"));

    let mut expected = BTreeSet::from(["allowed-host"]);
    for setting in SETTINGS.iter().filter(|setting| setting.name != CONFIG_FILE_SETTING) {
        if !own.remove(env_name(setting.name).as_str()) {
            expected.insert(setting.name);
        }
    }
    assert!(own.is_empty(), "these are not settings: {own:?}");

    let schema: serde_json::Value = serde_json::from_str(&read("helm/values.schema.json")).expect("JSON");
    let accepted = schema["properties"]["settings"]["propertyNames"]["enum"].as_array().expect("a list");
    assert_eq!(accepted.iter().filter_map(|name| name.as_str()).collect::<BTreeSet<_>>(), expected);
}
