//! Finalizing an upgrade, from a data directory of the previous release. `scripts/soak --only upgrade` also runs its
//! binary.

use std::fs;
use std::path::Path;

use lograft_harness::process::{Cluster, Node, run};
use lograft_harness::until;
use lograft_storage::FORMAT_VERSION;
use lograft_types::level;
use serde_json::Value;

use crate::processes::backup::restore;
use crate::processes::compatibility::unpack_data_dir;

const PREVIOUS: &str = concat!(env!("CARGO_MANIFEST_DIR"), "/tests/fixtures/format-0.7.0");

/// Runs a subcommand as the operator. Returns its stdout and stderr, if it succeeds.
fn admin(node: &Node, arguments: &[&str]) -> Result<String, String> {
    let token = format!("--token-file={PREVIOUS}/admin.token");
    let (code, out, errors) = run(&[arguments, &["--endpoints", &node.endpoint(), &token]].concat());
    if code == 0 { Ok(out + &errors) } else { Err(out + &errors) }
}

async fn start_upgraded(auto_finalize_after: &str) -> Cluster {
    let mut cluster = Cluster::new(1);
    let node = &mut cluster.nodes[0];
    unpack_data_dir(Path::new(PREVIOUS), node);
    node.add_flags(&[("auto-finalize-after", auto_finalize_after)]);
    node.start();
    until("the node serves", async || admin(node, &["get", "app/limit"]).is_ok()).await;
    cluster
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn issuers_wait_for_the_end_of_an_upgrade() {
    let cluster = start_upgraded("1h").await;
    let issuer = super::federation::provider::Provider::start().await;
    let set = || admin(&cluster.nodes[0], &["issuer", "set", "ci", &issuer.url, "--audience", "lograft"]);
    let refusal = set().unwrap_err();
    assert!(refusal.contains("needs feature level 7"), "{refusal}");
    admin(&cluster.nodes[0], &["upgrade", "--finalize"]).unwrap();
    until("the issuer is accepted", async || set().is_ok()).await;
}

fn directory_format(node: &Node) -> Value {
    let meta = fs::read_to_string(node.data_dir.join("meta.json")).expect("the metadata exists");
    serde_json::from_str::<Value>(&meta).expect("JSON")["format_version"].take()
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_files_keep_their_format_until_the_operator_finalizes() {
    let mut cluster = start_upgraded("off").await;
    let node = &mut cluster.nodes[0];
    let level_line = format!("\n{{\"feature_level\":{},", level::CURRENT);
    let backup_has_level = |node: &Node| admin(node, &["backup", "-"]).unwrap().contains(&level_line);
    for subcommand in ["upgrade", "status", "doctor"] {
        let output = admin(node, &[subcommand]).unwrap();
        assert!(output.contains("upgrade --finalize") && output.contains("finalization is off"), "{output}");
    }
    assert_eq!(node.http("POST", "/v1/upgrade/finalize", "").await.0, 401);
    assert!(!backup_has_level(node));
    assert_eq!(directory_format(node), FORMAT_VERSION);

    for _ in 0..2 {
        let output = admin(node, &["upgrade", "--finalize"]).unwrap();
        assert!(output.contains(&format!("cluster: feature level {}", level::CURRENT)), "{output}");
    }
    assert!(backup_has_level(node));
    assert_eq!(directory_format(node), FORMAT_VERSION + 1);

    node.kill();
    node.start();
    until("the node serves", async || admin(node, &["set", "after", "restart"]).is_ok()).await;
    assert!(!admin(node, &["doctor"]).unwrap().contains("upgrade"));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_upgrade_is_finalized_automatically() {
    let cluster = start_upgraded("1s").await;
    until("the format rises", async || directory_format(&cluster.nodes[0]) == FORMAT_VERSION + 1).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restarted_node_lists_the_client_url_of_a_dead_member() {
    let mut cluster = Cluster::start(3).await;
    let [first, _, dead] = &mut cluster.nodes[..] else { unreachable!("there are three nodes") };
    let url = format!("\"http://{}\"", dead.endpoint());
    until("the URL is replicated", async || first.http("GET", "/v1/backup", "").await.1.contains(&url)).await;
    dead.kill();
    first.kill();
    first.start();
    first.eventually_gets("ready", |_| true).await;
    for (method, path, body) in [("GET", "/v1/members", ""), ("POST", "/v3/cluster/member/list", "{}")] {
        let (_, members) = first.http(method, path, body).await;
        assert!(members.contains(&url), "{members}");
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restored_directory_has_the_format_of_its_backup_until_the_cluster_starts() {
    let mut cluster = Cluster::new(1);
    let node = &mut cluster.nodes[0];
    let (code, _, errors) = restore(node, &Path::new(PREVIOUS).join("backup.db"));
    assert!(code == 0 && errors.contains("cannot be rolled back"), "{errors}");
    assert_eq!(directory_format(node), FORMAT_VERSION);
    node.start();
    until("the format rises", async || directory_format(node) == FORMAT_VERSION + 1).await;

    let backup = node.data_dir.with_extension("db");
    admin(node, &["set", "after", "restore"]).unwrap();
    admin(node, &["backup", &backup.display().to_string()]).unwrap();
    let next = Cluster::new(1);
    let (code, _, errors) = restore(&next.nodes[0], &backup);
    assert_eq!((code, errors.as_str()), (0, ""));
    assert_eq!(directory_format(&next.nodes[0]), FORMAT_VERSION + 1);
}
