//! A cluster with TLS, auth and a continuous backup, whose members each run one of the two programs.

use std::process::Command;
use std::{env, fs, thread};

use lograft_client::{Options, RawClient, TlsFiles, token, v1};
use lograft_harness::auth::{role, set_user};
use lograft_harness::process::{Cluster, Node, program};
use lograft_harness::{TIMEOUT, until};
use lograft_types::level;
use tempfile::TempDir;
use v1::change_auth_request::Change;

use super::clients::{Dialer, PASSWORD, USER};
use super::watchers::WATCHED;

pub(super) const MEMBERS: usize = 3;
/// The lowest limit that a cluster accepts.
pub(super) const HISTORY_BYTES: u64 = 1 << 20;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(super) enum Version {
    Old,
    New,
}

impl Version {
    pub(super) fn command(self) -> Command {
        match self {
            Self::Old => {
                Command::new(env::var("LOGRAFT_PREVIOUS").expect("scripts/soak --only upgrade sets this"))
            }
            Self::New => Command::new(program()),
        }
    }

    /// The highest feature level that the program supports.
    pub(super) const fn feature_level(self) -> u64 {
        match self {
            Self::Old => level::PREVIOUS as u64,
            Self::New => level::CURRENT as u64,
        }
    }
}

/// Runs a command that must succeed, and returns its stdout.
pub(super) fn succeed(command: &mut Command) -> String {
    let output = command.output().expect("the program runs");
    assert!(output.status.success(), "{command:?}: {output:?}");
    String::from_utf8(output.stdout).expect("text")
}

pub(super) struct Members {
    pub(super) cluster: Cluster,
    /// The program with which each member was last started.
    pub(super) versions: [Version; MEMBERS],
    /// Connects as an operator.
    pub(super) root: Dialer,
    /// Connects with a token of [`USER`].
    pub(super) app: Dialer,
    /// Holds the certificates and the backups.
    dir: TempDir,
}

impl Members {
    /// Bootstraps a cluster of the old version.
    pub(super) async fn bootstrap() -> Self {
        let dir = tempfile::tempdir().expect("a directory");
        succeed(Version::Old.command().args(["cert", "all", "n1", "n2", "n3", "--dir"]).arg(dir.path()));
        let cluster = Cluster::new(MEMBERS);
        let root = Dialer(Options {
            endpoints: cluster.endpoints().iter().map(|endpoint| format!("https://{endpoint}")).collect(),
            tls: TlsFiles { cacert: Some(dir.path().join("ca.crt")), ..TlsFiles::default() },
            token: Some(cluster.root_token.clone()),
            command_timeout: TIMEOUT,
            request_ids: true,
            ..Options::default()
        });
        let app_token = token::new();
        let app = root.with_token(app_token.clone());
        let mut members = Self { cluster, versions: [Version::Old; MEMBERS], root, app, dir };

        fs::create_dir(members.path("continuous")).expect("a new directory");
        for member in 0..MEMBERS {
            members.spawn(member, Version::Old);
        }
        for member in 0..MEMBERS {
            members.ready(member).await;
        }

        let client = members.root.lograft();
        set_user(&client, v1::Role { operator: true, ..role("root", "") }, &members.cluster.root_token).await;
        set_user(&client, role(USER, WATCHED), &app_token).await;
        let password = v1::Password { user: USER.into(), password: PASSWORD.into() };
        for change in [Change::SetPassword(password), Change::Enabled(true)] {
            client.change_auth(change).await.expect("the change is applied");
        }
        client.set_history_limit(HISTORY_BYTES).await.expect("the limit is set");
        members
    }

    pub(super) fn path(&self, name: &str) -> String {
        self.dir.path().join(name).display().to_string()
    }

    pub(super) fn backup_url(&self) -> String {
        format!("file://{}", self.path("continuous"))
    }

    pub(super) fn node(&self, member: usize) -> &Node {
        &self.cluster.nodes[member]
    }

    pub(super) fn name(&self, member: usize) -> &str {
        &self.node(member).name
    }

    /// Returns an operator's client of one member.
    pub(super) fn client(&self, member: usize) -> RawClient {
        self.root.only(member).lograft()
    }

    /// Returns an operator's command line for one member, which prints JSON.
    pub(super) fn cli(&self, version: Version, member: usize) -> Command {
        let mut command = version.command();
        command.env("LOGRAFT_ENDPOINTS", &self.root.0.endpoints[member]);
        command.env("LOGRAFT_CACERT", self.path("ca.crt"));
        command.env("LOGRAFT_TOKEN", &self.cluster.root_token);
        command.env("LOGRAFT_WRITE_OUT", "json");
        command
    }

    pub(super) async fn status(&self, member: usize) -> v1::StatusResponse {
        self.client(member).status().await.expect("a status")
    }

    /// Starts a member's process, with the same flags for both versions.
    pub(super) fn spawn(&mut self, member: usize, version: Version) {
        let node = self.node(member);
        let cert = self.path(&format!("{}.crt", node.name));
        let key = self.path(&format!("{}.key", node.name));
        let mut command = version.command();
        command.args(node.arguments().iter().map(|argument| argument.replace("http://", "https://")));
        command.args(["--cert-file", &cert, "--key-file", &key]);
        command.args(["--peer-cert-file", &cert, "--peer-key-file", &key]);
        command.args(["--peer-trusted-ca-file", &self.path("ca.crt")]);
        command.args(["--bcrypt-cost=4", "--max-segment-bytes=1MiB"]);
        // If the log were kept for the backup, no member would need a snapshot. The test waits for uploads instead.
        command.args(["--backup-url", &self.backup_url(), "--backup-log-bytes=0"]);

        self.versions[member] = version;
        self.cluster.nodes[member].start_as(command);
    }

    /// Starts a member, and waits until it has caught up.
    pub(super) async fn start(&mut self, member: usize, version: Version) {
        self.spawn(member, version);
        self.ready(member).await;
    }

    async fn ready(&mut self, member: usize) {
        let client = self.client(member);
        wait_until_serving(&mut self.cluster.nodes[member], &client).await;
    }

    pub(super) fn stop(&mut self, member: usize) {
        let exit = self.cluster.nodes[member].terminate();
        assert!(exit.success(), "{}: {exit}", self.name(member));
    }

    pub(super) async fn make_leader(&self, member: usize) {
        let name = self.name(member);
        until(&format!("{name} leads"), async || {
            // A transfer can time out on a busy machine.
            self.client(member).transfer_leadership(name.into()).await.is_ok()
                && self.status(member).await.role == "leader"
        })
        .await;
    }

    /// Waits until the continuous backup has this revision.
    pub(super) async fn wait_for_upload(&self, revision: u64) {
        let running = (0..MEMBERS).filter(|member| self.node(*member).is_started());
        let clients: Vec<_> = running.map(|member| self.client(member)).collect();
        let mut clients = clients.iter().cycle();
        until(&format!("revision {revision} is backed up"), async || {
            let status = clients.next().expect("a member runs").status().await.expect("a status");
            let backup = status.backup.expect("a backup is configured");
            assert_eq!(backup.error, "", "{}", status.name);
            backup.revision >= revision
        })
        .await;
    }
}

impl Drop for Members {
    fn drop(&mut self) {
        if thread::panicking() {
            for (node, version) in self.cluster.nodes.iter().zip(self.versions) {
                eprintln!("the log of {} ({version:?}) ends with:\n{}", node.name, node.log_tail());
            }
        }
    }
}

/// Waits until a node serves linearizable reads to its client.
pub(super) async fn wait_until_serving(node: &mut Node, client: &RawClient) {
    until(&format!("{} serves reads", node.name), async || {
        assert_eq!(node.try_wait(), None, "{}", node.log_tail());
        client.get(v1::GetRequest { key: "ready".into(), ..Default::default() }).await.is_ok()
    })
    .await;
}
