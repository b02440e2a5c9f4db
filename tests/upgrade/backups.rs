//! Verifies and restores backups with either program, and compares the result with the model.

use lograft_harness::process::Cluster;
use serde_json::Value;

use super::Scenario;
use super::members::{Version, succeed, wait_until_serving};
use super::model::{assert_same, list_all};

pub(super) struct BackupFile {
    path: String,
    revision: u64,
}

impl Scenario {
    /// Downloads a backup file, with the program that the member runs.
    pub(super) fn download_backup(&mut self, member: usize) {
        let path = self.members.path(&format!("backup-{}.db", self.backup_files.len()));
        let output = succeed(self.members.cli(self.members.versions[member], member).args(["backup", &path]));
        let report: Value = serde_json::from_str(&output).expect("JSON");
        let revision = report["revision"].as_u64().expect(&output);
        self.backup_files.push(BackupFile { path, revision });
    }

    /// Restores every backup file, and the continuous backup at every checkpoint. Returns the number of restores.
    pub(super) async fn check_backups(&self, version: Version) -> usize {
        self.log(&format!("restoring the backups with the {version:?} program"));
        for file in &self.backup_files {
            succeed(version.command().args(["verify", &file.path]));
            self.check_restore(version, &[&file.path], file.revision).await;
        }

        let url = self.members.backup_url();
        succeed(version.command().args(["verify", &url]));
        let listing = succeed(version.command().args(["backups", &url, "--write-out=json"]));
        let series: Value = serde_json::from_str(&listing).expect("JSON");
        assert_eq!(series.as_array().map(Vec::len), Some(1), "the backup has another series: {listing}");
        assert_eq!(series[0]["spans"].as_array().map(Vec::len), Some(1), "the backup has a gap: {listing}");
        for revision in &self.checkpoints {
            self.check_restore(version, &[&url, "--revision", &revision.to_string()], *revision).await;
        }
        self.backup_files.len() + self.checkpoints.len()
    }

    async fn check_restore(&self, version: Version, source: &[&str], revision: u64) {
        let mut restored = Cluster::new(1);
        restored.root_token.clone_from(&self.members.cluster.root_token);
        let client = restored.lograft();
        let node = &mut restored.nodes[0];

        succeed(version.command().arg("restore").args(source).args(&node.arguments()[1..]));
        let mut serve = version.command();
        serve.args(node.arguments());
        node.start_as(serve);
        wait_until_serving(node, &client).await;

        let what = format!("the {version:?} program's restore of {source:?}");
        let expected = self.load.model().contents(revision);
        assert_same(&list_all(&client).await.kvs, &expected, &what);
        let refusal = node.get("any").await.expect_err("auth is enabled");
        assert_eq!(refusal.code(), tonic::Code::Unauthenticated, "{what}");
    }
}
