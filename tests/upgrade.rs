//! Upgrades a cluster of the previous release member by member, rolls it back, upgrades it again and finalizes the
//! upgrade. `scripts/soak --only upgrade` runs this with both real programs.
//!
//! The cluster has TLS, auth, a continuous backup and a full history. Clients of both APIs write, watch and hold leases
//! throughout. The test checks that:
//!
//! - the keys on every member, the events of every watch and every restored backup match the acknowledged writes;
//! - each version leads the other, sends it a snapshot, repairs its log, and loads the snapshots that it has written;
//! - the members, which compare their state hashes, report no corruption but the injected one;
//! - the old program accepts all data directories and backups until the finalization, and no data directory after it.
//!
//! Pauses in writes are reported but not limited, because they depend on the machine. Members stop gracefully: crashes
//! and partitions are left to `faults`.

mod backups;
mod clients;
mod finalize;
mod load;
mod members;
mod mixed;
mod model;
mod watchers;
mod writers;

use std::ops::Range;
use std::time::Duration;

use lograft_client::{Client, Reason, v1};
use lograft_harness::{TIMEOUT, until};
use tokio::time::{Instant, timeout};

use backups::BackupFile;
use clients::Api;
use load::Load;
use members::Version::{self, New, Old};
use members::{HISTORY_BYTES, MEMBERS, Members, succeed};

// With several workers, hyper can leave a request unanswered that one thread queues while another closes the
// connection. A deadline would cover that too, but would hide a member that hangs.
#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "needs the previous release: scripts/soak --only upgrade"]
async fn the_previous_release_is_upgraded_rolled_back_and_finalized_under_load() {
    let mut scenario = Scenario::start().await;
    let old_version = scenario.members.status(0).await.version;
    scenario.download_backup(0);
    scenario.checkpoint(0).await;
    scenario.load.write_bulk(HISTORY_BYTES).await;

    // The upgrade and the rollback.
    for version in [New, Old] {
        scenario.replace_program(0, version).await;
        scenario.exercise_mixed(0).await;
        scenario.replace_program(1, version).await;
        scenario.exercise_mixed(2).await;
        scenario.replace_program(2, version).await;
        scenario.checkpoint(1).await;
    }

    // The second upgrade restarts the leader each time.
    for member in 0..MEMBERS {
        scenario.members.make_leader(member).await;
        scenario.replace_program(member, New).await;
        if member + 1 < MEMBERS {
            scenario.members.make_leader(member).await;
            scenario.wait_for_state("mixed").await;
            scenario.assert_blocks_finalization(member + 1);
        }
    }
    scenario.stop_and_verify(2);
    scenario.assert_blocks_finalization(2);
    scenario.members.start(2, New).await;
    scenario.download_backup(0);
    scenario.checkpoint(1).await;
    let mut restores = scenario.check_backups(Old).await;

    let finalization = scenario.finalize().await;
    scenario.check_rollback_is_refused().await;
    scenario.download_backup(0);
    scenario.checkpoint(2).await;
    let events = scenario.load.stop().await;
    let overall = scenario.begun..Instant::now();

    succeed(scenario.members.cli(New, 0).args(["verify", "--cluster"]));
    restores += scenario.check_backups(New).await;
    scenario.check_statuses().await;

    let new_version = scenario.members.status(0).await.version;
    let writes = scenario.load.model().changes("", u64::MAX).len();
    println!(
        "summary: upgrade: {old_version} to {new_version}, back, again and finalized: {writes} writes, {events} watch \
         events, {} snapshots and {} repairs between versions, {restores} restores, nothing lost",
        scenario.snapshot_installs,
        scenario.corruptions.iter().sum::<usize>(),
    );
    println!(
        "summary: upgrade: longest pause in all writes (in one client's): {} overall, {} in rolling restarts, {} in the \
         finalization",
        scenario.load.longest_pause(&[overall]),
        scenario.load.longest_pause(&scenario.restarts),
        scenario.load.longest_pause(&[finalization]),
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 1)]
#[ignore = "needs the previous release: scripts/soak --only upgrade"]
async fn the_previous_release_loses_no_ttl_in_a_mixed_cluster() {
    let mut members = Members::bootstrap().await;
    members.stop(0);
    members.start(0, New).await;
    let ttl = Duration::from_secs(2);
    for member in 0..MEMBERS {
        let client = Client::from(members.client(member));
        client.set("alone", "").ttl(ttl).await.expect("a write");
        client.txn().set_with_ttl("in-txn", "", ttl).await.expect("a transaction");
        for key in ["alone", "in-txn"] {
            until("the key expires", async || client.get(key).await.expect("a read").is_none()).await;
        }
    }
}

/// The cluster, its clients, and what the test has done so far.
struct Scenario {
    load: Load,
    members: Members,
    begun: Instant,
    /// The level that the cluster must report.
    feature_level: u64,
    /// The number of corruptions injected into each member.
    corruptions: [usize; MEMBERS],
    snapshot_installs: usize,
    /// The revisions at which the continuous backup is restored.
    checkpoints: Vec<u64>,
    backup_files: Vec<BackupFile>,
    /// The periods in which a member was restarted with the other program.
    restarts: Vec<Range<Instant>>,
}

impl Scenario {
    async fn start() -> Self {
        let members = Members::bootstrap().await;
        members.wait_for_upload(1).await;
        let load = Load::start(&members).await;
        load.progress().await;
        Self {
            load,
            members,
            begun: Instant::now(),
            feature_level: Old.feature_level(),
            corruptions: [0; MEMBERS],
            snapshot_installs: 0,
            checkpoints: Vec::new(),
            backup_files: Vec::new(),
            restarts: Vec::new(),
        }
    }

    fn log(&self, step: &str) {
        println!("{:6.1} s {:?}: {step}", self.begun.elapsed().as_secs_f64(), self.members.versions);
    }

    /// Stops a member, and checks that the old program accepts its data directory.
    fn stop_and_verify(&mut self, member: usize) {
        self.members.stop(member);
        succeed(Old.command().arg("verify").arg(&self.members.node(member).data_dir));
    }

    /// Restarts a member with the other program, which must load a snapshot and replay a log of the current one.
    async fn replace_program(&mut self, member: usize, version: Version) {
        self.log(&format!("restarting {} with the {version:?} program", self.members.name(member)));
        let snapshot = self.members.client(member).snapshot().await.expect("a snapshot is written");
        self.load.progress().await;

        let begun = Instant::now();
        self.stop_and_verify(member);
        self.members.start(member, version).await;
        self.load.progress().await;
        self.restarts.push(begun..Instant::now());

        let loaded =
            self.members.node(member).logged("loaded snapshot").pop().expect("a snapshot was loaded");
        assert!(loaded.contains(&format!("index={} ", snapshot.index)), "{snapshot:?}: {loaded}");
    }

    /// Has `leader` serve logins, expire a lease and upload to the backup. Then checks all members and watches.
    async fn checkpoint(&mut self, leader: usize) {
        self.log(&format!("checking with {} as the leader", self.members.name(leader)));
        self.members.make_leader(leader).await;
        self.load.progress().await;
        let revision = self.load.model().revision();

        timeout(TIMEOUT, self.check_logins()).await.expect("the logins are answered");
        self.load.expire_a_lease().await;
        self.members.wait_for_upload(revision).await;
        self.checkpoints.push(revision);

        self.load.check(&self.members).await;
        self.check_statuses().await;
    }

    /// Logs in through each member, and uses the token on the next one.
    async fn check_logins(&self) {
        for member in 0..MEMBERS {
            for api in [Api::Lograft, Api::Etcd] {
                let token = self.members.app.only(member).login(api).await.0.token.expect("a token");
                let client = self.members.app.only((member + 1) % MEMBERS).with_token(token).lograft();
                let get = |key: &str| client.get(v1::GetRequest { key: key.into(), ..Default::default() });

                get(watchers::WATCHED).await.expect("the login is valid on another member");
                let refusal = get("other").await.expect_err("the user may not read this key");
                assert_eq!(refusal.reason(), Some(Reason::PermissionDenied), "{refusal}");
            }
        }
    }

    /// Checks the feature level, and that the only incidents are the injected ones, all repaired.
    async fn check_statuses(&self) {
        for (member, injected) in self.corruptions.into_iter().enumerate() {
            let v1::StatusResponse { name, feature_level, incidents, .. } = self.members.status(member).await;
            assert_eq!(feature_level, self.feature_level, "{name}");

            let alarms = self.members.node(member).logged("detected corruption");
            assert_eq!(alarms.len(), injected, "{name}: {alarms:?}");
            let found: Vec<_> =
                incidents.iter().map(|incident| (&*incident.kind, incident.repaired)).collect();
            assert_eq!(found, vec![("log", true); injected], "{name}: {incidents:?}");
        }
    }
}
