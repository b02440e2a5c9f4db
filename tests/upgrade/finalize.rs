//! `lograft upgrade`: what it reports, when it refuses to finalize, and what finalization means for the old program.

use std::collections::BTreeMap;
use std::fs;
use std::ops::Range;
use std::path::{Path, PathBuf};

use lograft_harness::until;
use lograft_types::level;
use serde_json::Value;
use tokio::time::Instant;

use super::Scenario;
use super::members::Version::{New, Old};
use super::members::{MEMBERS, succeed};

impl Scenario {
    /// Waits until `lograft upgrade` reports this state through the first member.
    pub(super) async fn wait_for_state(&self, state: &str) {
        until(&format!("the upgrade is {state}"), async || {
            let output = self.members.cli(New, 0).arg("upgrade").output().expect("the program runs");
            let report: Value =
                serde_json::from_slice(&output.stdout).unwrap_or_else(|_| panic!("{output:?}"));
            assert_eq!(report["feature_level"], self.feature_level, "{report}");
            report["state"] == state
        })
        .await;
    }

    /// Checks that finalization is refused because of a member that is old or down.
    pub(super) fn assert_blocks_finalization(&self, member: usize) {
        let output =
            self.members.cli(New, 0).args(["upgrade", "--finalize"]).output().expect("the program runs");
        assert!(!output.status.success(), "{output:?}");
        assert!(String::from_utf8_lossy(&output.stderr).contains(self.members.name(member)), "{output:?}");
    }

    /// Finalizes the upgrade, and returns the period that this took.
    pub(super) async fn finalize(&mut self) -> Range<Instant> {
        self.log("finalizing");
        self.wait_for_state("ready").await;

        let begun = Instant::now();
        succeed(self.members.cli(New, 0).args(["upgrade", "--finalize"]));
        self.feature_level = New.feature_level();
        self.check_statuses().await;
        self.load.progress().await;
        let period = begun..Instant::now();

        self.wait_for_state("current").await;
        period
    }

    /// Tries to roll each member back, and then restarts it with the new program.
    pub(super) async fn check_rollback_is_refused(&mut self) {
        for member in 0..MEMBERS {
            self.members.stop(member);
            let before = read_files(&self.members.node(member).data_dir);

            self.members.spawn(member, Old);
            let node = &mut self.members.cluster.nodes[member];
            assert!(!node.wait().success());
            let advice = format!("use {}", level::program_name(level::release(level::CURRENT)));
            assert!(node.log_tail().contains(&advice));

            let after = read_files(&node.data_dir);
            for path in before.keys().chain(after.keys()) {
                assert!(before.get(path) == after.get(path), "the old program changed {}", path.display());
            }
            self.members.start(member, New).await;
        }
    }
}

fn read_files(dir: &Path) -> BTreeMap<PathBuf, Vec<u8>> {
    let paths = fs::read_dir(dir).expect("a data directory").map(|entry| entry.expect("an entry").path());
    paths.map(|path| (path.clone(), fs::read(path).expect("a file"))).collect()
}
