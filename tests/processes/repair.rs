//! Corruption of files and of memory, and its repair without an operator.

use std::fs::{self, File};
use std::os::unix::fs::FileExt;

use lograft_fuzz_helpers::chance::Chance;
use lograft_harness::etcd::assert_fails;
use lograft_harness::process::{Cluster, Node, run};
use lograft_harness::until;
use lograft_storage::incidents::{INCIDENTS_FILE, MAX_REBUILDS};
use lograft_storage::{Directory, Log, LogOptions, Meta, RealOs, Salvage};
use lograft_types::EntryId;
use tonic::Code;

use super::corruption::{find, flip_bit};

const VALUES: [&str; 3] = ["Quince-0", "Quince-1", "Quince-2"];

/// Starts a cluster in which `k0` to `k2` have [`VALUES`], in every node's log.
pub(super) async fn filled(count: usize) -> Cluster {
    let cluster = Cluster::start(count).await;
    for (number, value) in VALUES.iter().enumerate() {
        cluster.nodes[0].set(&format!("k{number}"), value).await.expect("the write is acknowledged");
    }
    cluster.converge().await;
    for node in &cluster.nodes {
        until("the log is flushed", async || {
            node.status().await.is_ok_and(|status| status.persisted_index == status.last_index)
        })
        .await;
    }
    cluster
}

pub(super) async fn assert_intact(node: &Node) {
    node.eventually_sets("probe", "written").await;
    assert_eq!(node.contents("k").await.into_values().map(|(value, _)| value).collect::<Vec<_>>(), VALUES);
}

/// Flips a bit in the entry that sets this key.
pub(super) fn corrupt_entry(node: &Node, number: usize) {
    let (path, offset) = find(node, VALUES[number]);
    flip_bit(&path, offset);
}

/// Changes the value of `k1` in a stopped node's log, with valid checksums, so that only a comparison can notice.
fn forge_entry(node: &Node, value: &str) {
    let directory = Directory::open_for_inspection(&node.data_dir).unwrap();
    let identity = directory.meta().unwrap().identity();
    let mut log = Salvage::read(&RealOs, &node.data_dir, identity).unwrap();
    let original = log.entries.clone();
    for mut entry in original.read_after(EntryId::ORIGIN.index).map(Result::unwrap) {
        entry.payload = str::from_utf8(&entry.payload).unwrap().replace(VALUES[1], value).into();
        log.entries.insert(entry);
    }
    Log::rewrite(&RealOs, &node.data_dir, identity, LogOptions::default(), &log, EntryId::ORIGIN).unwrap();
}

/// Flips a bit in every copy of the value of `k1` on a node's heap.
fn corrupt_memory(node: &Node) {
    let process = format!("/proc/{}", node.pid().as_raw_nonzero());
    let value = VALUES[1].as_bytes();
    node.freeze();
    let memory = File::options().read(true).write(true).open(format!("{process}/mem")).unwrap();
    let maps = fs::read_to_string(format!("{process}/maps")).unwrap();
    let mut page = [0; 4096 + 8];
    for line in maps.lines().filter(|line| line.contains("rw-p") && !line.contains('/')) {
        let mut bounds = line.split([' ', '-']).map(|hex| u64::from_str_radix(hex, 16).unwrap());
        for start in (bounds.next().unwrap()..bounds.next().unwrap()).step_by(4096) {
            let read = memory.read_at(&mut page, start).unwrap_or(0);
            if page[..read].contains(&value[0]) {
                for (_, address) in
                    page[..read].windows(value.len()).zip(start..).filter(|(bytes, _)| *bytes == value)
                {
                    memory.write_all_at(&[value[0] ^ 1], address).unwrap();
                }
            }
        }
    }
    node.thaw();
}

fn command(node: &Node, name: &str) -> (i32, String, String) {
    run(&[name, "--endpoints", &node.endpoint()])
}

async fn repaired(node: &Node, kind: &str, times: usize) {
    until(&format!("{} has repaired its {kind}", node.name), async || {
        let incidents = node.eventually_status().await.incidents;
        incidents.iter().filter(|incident| incident.kind == kind && incident.repaired).count() == times
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn nodes_that_have_each_lost_another_entry_repair_each_other_and_report_it() {
    let mut cluster = filled(3).await;
    cluster.nodes.iter_mut().for_each(Node::kill);
    for (number, node) in cluster.nodes.iter_mut().enumerate() {
        corrupt_entry(node, number);
        node.start();
    }
    cluster.ready().await;
    for node in &cluster.nodes {
        assert_intact(node).await;
        assert_eq!(node.metric(r#"lograft_repairs_total{kind="log"}"#).await, 1.0);
        assert!(node.data_dir.join("segment.corrupt").exists());
    }
    let node = &cluster.nodes[0];
    assert_eq!(node.doctor().1.matches("replace this disk").count(), 3);
    until("the console has an event", async || {
        node.http("GET", "/v1/samples", "").await.1.contains("corruption")
    })
    .await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_neither_votes_nor_serves_until_the_only_other_copy_returns() {
    let mut cluster = filled(3).await;
    cluster.nodes[2].terminate();
    cluster.nodes[0].eventually_sets("leader", "elected").await;
    cluster.nodes[0].set("last", "on-two-nodes").await.expect("the write is acknowledged");
    cluster.nodes[..2].iter_mut().for_each(Node::kill);
    let (path, offset) = find(&cluster.nodes[1], "on-two-nodes");
    flip_bit(&path, offset);
    cluster.nodes[1..].iter_mut().for_each(Node::start);
    cluster.nodes[1].eventually_logs("waits for a copy from n1 (").await;
    assert_eq!(cluster.nodes[1].get_serializable("k0").await.unwrap_err().code(), Code::Unavailable);
    for probe in ["/livez", "/livez/serializable_read", "/health?exclude=NOSPACE&serializable=true"] {
        assert_eq!(cluster.nodes[1].http("GET", probe, "").await.0, 200, "{probe}");
    }
    for probe in ["/readyz", "/readyz/serializable_read", "/readyz?exclude=linearizable_read", "/health"] {
        let (status, text) = cluster.nodes[1].http("GET", probe, "").await;
        assert!(status == 503 && text.contains("repairing: "), "{probe}: {status} {text}");
    }
    assert!(cluster.nodes[1].doctor().1.contains("has lost entry"));
    cluster.nodes[2].get("last").await.expect_err("the node that lacks the write must not be elected");

    cluster.nodes[0].start();
    cluster.nodes[1].eventually_gets("last", |value| value == Some("on-two-nodes")).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_that_has_lost_the_removal_of_a_member_does_not_wait_for_it() {
    let mut cluster = filled(3).await;
    let removal = run(&["member", "remove", "n3", "--endpoints", &cluster.nodes[0].endpoint()]);
    assert_eq!(removal.0, 0, "{removal:?}");
    cluster.nodes[2].wait();
    let meta = cluster.nodes[0].data_dir.join("meta.json");
    until("n1 has recorded its only peer", async || {
        let meta: Meta = serde_json::from_slice(&fs::read(&meta).unwrap()).unwrap();
        meta.peers.is_some_and(|peers| peers.len() == 1)
    })
    .await;
    cluster.nodes[..2].iter_mut().for_each(Node::kill);

    let (segment, _) = find(&cluster.nodes[0], VALUES[0]);
    fs::remove_file(segment).unwrap();
    cluster.nodes[0].start();
    cluster.nodes[0].eventually_logs("waits for a copy from n2 (").await;
    cluster.nodes[1].start();
    assert_intact(&cluster.nodes[0]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_without_peers_starts_if_a_snapshot_covers_the_corruption() {
    let mut cluster = filled(1).await;
    let node = &mut cluster.nodes[0];
    assert_eq!(command(node, "snapshot").0, 0);
    node.kill();
    corrupt_entry(node, 1);
    node.start();
    node.eventually_status().await;
    assert_intact(node).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lost_copy_of_the_metadata_or_a_lost_summary_is_reported_and_rewritten() {
    let mut cluster = filled(1).await;
    let node = &mut cluster.nodes[0];
    for (name, kind, times) in
        [("meta.json", "metadata", 1), ("meta.copy.json", "metadata", 2), ("log.summary", "log", 1)]
    {
        node.kill();
        fs::remove_file(node.data_dir.join(name)).unwrap();
        let (code, output, _) = run(&["verify", node.data_dir.to_str().unwrap()]);
        assert!(code == 1 && output.contains(name), "{output}");
        node.start();
        repaired(node, kind, times).await;
    }
    assert_intact(node).await;

    node.kill();
    fs::remove_file(node.data_dir.join("meta.json")).unwrap();
    flip_bit(&node.data_dir.join("meta.copy.json"), 30);
    node.start();
    assert_eq!(node.wait().code(), Some(1));
    assert!(!node.data_dir.join("meta.json").exists(), "the directory must not be taken for a new one");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn verify_heals_every_file_of_a_running_node() {
    let mut cluster = filled(1).await;
    let node = &mut cluster.nodes[0];
    assert_eq!((command(node, "snapshot").0, command(node, "verify").0), (0, 0));
    let meta = node.data_dir.join("meta.json");
    for (kind, (path, offset)) in [
        ("snapshot", (node.files("db").remove(0), 400)),
        ("log", find(node, VALUES[1])),
        ("metadata", (meta, 30)),
    ] {
        flip_bit(&path, offset);
        let (code, output, _) = command(node, "verify");
        assert!(code == 1 && output.contains("REPAIRED"), "{kind}: {output}");
        repaired(node, kind, 1).await;
    }
    assert_eq!(command(node, "verify").0, 0);
    node.terminate();
    assert_eq!(run(&["verify", node.data_dir.to_str().unwrap()]).0, 0);
    node.start();
    assert_intact(node).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
#[cfg_attr(not(target_os = "linux"), ignore = "needs /proc")]
async fn a_leader_with_corrupt_memory_rebuilds_its_state_until_it_has_done_so_too_often() {
    let mut cluster = filled(3).await;
    let leader = cluster.leader().await;
    let node = &mut cluster.nodes[leader];
    for times in 1..=MAX_REBUILDS {
        corrupt_memory(node);
        // The scrubber finds the first by itself, a snapshot the second, and a requested pass the third.
        if times > 1 {
            command(node, ["snapshot", "verify"][times % 2]);
        }
        repaired(node, "memory", times).await;
        assert_intact(node).await;
    }
    assert!(fs::read_to_string(node.data_dir.join("state.corrupt")).unwrap().contains("Puince-1"));

    corrupt_memory(node);
    node.eventually_logs("out of service").await;
    node.kill();
    node.start();
    until("it refuses clients", async || {
        node.get("k1").await.unwrap_err().message().contains("out of service")
    })
    .await;
    assert!(node.terminate().success());
    fs::remove_file(node.data_dir.join(INCIDENTS_FILE)).unwrap();
    node.start();
    assert_intact(node).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_a_majority_writes_are_refused_and_with_one_the_diverged_node_takes_its_state() {
    let mut cluster = filled(3).await;
    cluster.nodes[1..].iter_mut().for_each(Node::kill);
    forge_entry(&cluster.nodes[1], "forged");
    cluster.nodes[1].start();
    for node in &cluster.nodes[..2] {
        node.eventually_logs("no majority agrees").await;
        assert!(node.http("POST", "/v3/maintenance/alarm", "{}").await.1.contains("CORRUPT"));
        assert_eq!(node.http("GET", "/readyz/data_corruption", "").await.0, 503);
    }
    assert_fails(
        cluster.etcd(0).put("k0", "refused", 0).await,
        Code::DataLoss,
        "etcdserver: corrupt cluster",
    );
    assert!(cluster.nodes[0].doctor().1.contains("choose the member to trust"));
    // Its snapshot is wrong too.
    assert_eq!(command(&cluster.nodes[1], "snapshot").0, 0);

    cluster.nodes[2].start();
    repaired(&cluster.nodes[1], "divergence", 1).await;
    for node in &cluster.nodes[..2] {
        repaired(node, "disagreement", 1).await;
    }
    for node in &cluster.nodes {
        assert_intact(node).await;
    }
}

/// Each round corrupts the files of one node four times, while it runs or after it has stopped, and restarts it. The
/// soak test sets `LOGRAFT_CORRUPTIONS` to 50, and `LOGRAFT_FAULT_SEED` selects other positions.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn random_bit_flips_and_zeroed_blocks_lose_nothing() {
    let setting = |name, default| std::env::var(name).map_or(default, |text| text.parse().expect("a number"));
    let mut chance = Chance::new(setting("LOGRAFT_FAULT_SEED", 1), 0);
    let mut cluster = Cluster::start(3).await;
    let rounds = setting("LOGRAFT_CORRUPTIONS", 24) / 4;
    let value = "v".repeat(3000);
    for round in 0..rounds {
        for number in 0..10 {
            cluster.nodes[number % 3].eventually_sets(&format!("k{round}/{number}"), &value).await;
            if chance.percent(15) {
                command(&cluster.nodes[chance.index(3)], "snapshot");
            }
        }
        cluster.converge().await;
        let node = &mut cluster.nodes[chance.index(3)];
        if chance.percent(70) {
            node.kill();
        }
        // No peer can replace both copies of the metadata or of the summary.
        for extension in ["log", "db", chance.pick(&["log", "db"]), chance.pick(&["log", "json", "summary"])]
        {
            while corrupt_a_file(node, extension, &mut chance)
                .or_else(|| corrupt_a_file(node, "log", &mut chance))
                .is_none()
            {}
        }
        if node.is_started() {
            if chance.percent(50) {
                command(node, "verify");
            }
            node.kill();
        }
        node.start();
        let contents = node.contents("k").await;
        assert_eq!(contents.values().filter(|(found, _)| *found == value).count() as u64, 10 * (round + 1));
    }
    cluster.converge().await;
    let repairs: usize = cluster.nodes.iter().map(|node| node.logged("repaired corruption").len()).sum();
    assert!(2 * repairs as u64 >= rounds, "only {repairs} repairs");
    println!(
        "\nsummary: corruption: {} flips and zeroed blocks, {repairs} repairs, nothing lost",
        4 * rounds
    );
}

/// Corrupts the used part of a random file. Returns `None` if there is none, or the node has just removed it.
fn corrupt_a_file(node: &Node, extension: &str, chance: &mut Chance) -> Option<()> {
    let mut paths = node.files(extension);
    chance.shuffle(&mut paths);
    let bytes = fs::read(paths.first()?).ok()?;
    let file = File::options().write(true).open(&paths[0]).ok()?;
    let used_bytes = 512 * (bytes.chunks(512).rposition(|sector| sector != [0; 512])? + 1);
    let at = chance.index(used_bytes.min(bytes.len()));
    let (start, new) = match chance.pick(&[1, 1, 512, 4096]) {
        1 => (at, vec![bytes[at] ^ (1 << chance.below(8))]),
        block => (at - at % block, vec![0; block.min(bytes.len() - (at - at % block))]),
    };
    file.write_all_at(&new, start as u64).ok()
}
