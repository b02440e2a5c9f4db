//! The member lists of etcd and `lograft etcd`, after a start with the same flags and after the same changes.
//!
//! There is no recording, because etcd derives some URLs from the machine's default route.

use std::env;
use std::process::Command;

use lograft::proto::etcd::etcdserverpb as pb;
use lograft_harness::etcd::{Etcd, prefix};
use lograft_harness::process::{Cluster, program};
use lograft_harness::{TIMEOUT, free_ports, pause};
use tokio::time::Instant;
use tonic::Status;

use super::differences::MEMBER_UPDATE;
use super::transcript::mismatch;

const CLIENT_FLAGS: &str =
    " --listen-client-urls=http://127.0.0.1:CLIENT --advertise-client-urls=http://127.0.0.1:CLIENT";

/// The flags of the member that receives the [`CHANGES`].
const GROWING: &str =
    "--name=m --listen-peer-urls=http://127.0.0.1:PEER --initial-advertise-peer-urls=http://127.0.0.1:PEER";

/// A membership change, with comma-separated peer URLs. A new voter would cost etcd its quorum.
#[derive(Clone, Copy, Debug)]
enum Change {
    AddLearner(&'static str),
    RemoveLearner,
    UpdateLearner(&'static str),
    UpdateVoter(&'static str),
}

const CHANGES: &[Change] = &[
    Change::AddLearner("https://127.0.0.1:1"),
    Change::UpdateVoter("https://127.0.0.1:1"),
    Change::UpdateVoter("https://127.0.0.1:2"),
    Change::RemoveLearner,
    Change::AddLearner("http://127.0.0.1:2"),
    Change::RemoveLearner,
    Change::AddLearner("https://127.0.0.1:3,http://127.0.0.1:4"),
    Change::UpdateVoter("http://127.0.0.1:6,http://127.0.0.1:5"),
    Change::UpdateLearner("https://127.0.0.1:3"),
    Change::UpdateLearner("http://127.0.0.1:3"),
];

impl Change {
    async fn apply(self, etcd: &Etcd) -> Result<(), Status> {
        let members = members(etcd).await;
        let split = |urls: &str| urls.split(',').map(str::to_owned).collect::<Vec<_>>();
        // The learner never starts, and so has no name.
        let name = if matches!(self, Self::UpdateVoter(_)) { "m" } else { "" };
        let id = members.iter().find(|member| member.name == name).map_or(0, |member| member.id);
        match self {
            Self::AddLearner(urls) => {
                let request = pb::MemberAddRequest { peer_ur_ls: split(urls), is_learner: true };
                etcd.call::<pb::MemberAddResponse>("Cluster/MemberAdd", request).await.map(drop)
            }
            Self::RemoveLearner => {
                let request = pb::MemberRemoveRequest { id };
                etcd.call::<pb::MemberRemoveResponse>("Cluster/MemberRemove", request).await.map(drop)
            }
            Self::UpdateLearner(urls) | Self::UpdateVoter(urls) => {
                let request = pb::MemberUpdateRequest { id, peer_ur_ls: split(urls) };
                etcd.call::<pb::MemberUpdateResponse>("Cluster/MemberUpdate", request).await.map(drop)
            }
        }
    }
}

/// Returns the members in the order of their names.
async fn members(etcd: &Etcd) -> Vec<pb::Member> {
    let request = pb::MemberListRequest { linearizable: true };
    let mut list: pb::MemberListResponse = etcd.call("Cluster/MemberList", request).await.expect("a list");
    list.members.sort_by(|one, other| one.name.cmp(&other.name));
    list.members
}

fn describe(member: pb::Member) -> String {
    format!("{:?}", pb::Member { id: 0, ..member })
}

/// Starts a server, and returns its member list at the start and after each change.
async fn transcript(server: &[&str], flags: &str, client_port: u16, changes: &[Change]) -> Vec<String> {
    // The data directory and Unix sockets are created in the working directory.
    let directory = tempfile::tempdir().expect("a directory");
    let mut command = Command::new(server[0]);
    command.args(&server[1..]).args(flags.split(' ')).current_dir(directory.path()).env_clear();
    let mut cluster = Cluster::new_in(directory, 1);
    let node = &mut cluster.nodes[0];
    node.start_as(command);

    let etcd = Etcd::new(client_port);
    let begun = Instant::now();
    while etcd.range(prefix("a")).await.is_err() {
        if node.try_wait().is_some() || begun.elapsed() > TIMEOUT {
            return vec![format!("{server:?} does not serve: {}", node.log_tail())];
        }
        pause().await;
    }

    let mut lines: Vec<_> = members(&etcd).await.into_iter().map(describe).collect();
    for change in changes {
        let result = change.apply(&etcd).await.map_err(|status| status.message().to_owned());
        lines.push(format!("{change:?}: {result:?}"));
        for mut member in members(&etcd).await {
            if matches!(change, Change::UpdateLearner(_)) && MEMBER_UPDATE.is_allowed() {
                member.is_learner = false;
            }
            lines.push(describe(member));
        }
    }
    lines
}

/// Runs both servers on the same ports, one after the other. Returns their first difference.
async fn compare(flags: &str, changes: &[Change]) -> Option<String> {
    let mut flags = flags.to_owned();
    if !flags.contains("client-urls") {
        flags.push_str(CLIENT_FLAGS);
    }
    let ports = free_ports(3);
    for (name, port) in ["CLIENT", "PEER", "SPARE"].into_iter().zip(&ports) {
        flags = flags.replace(name, &port.to_string());
    }

    let etcd = env::var("ETCD").expect("ETCD names etcd's binary: see scripts/soak-parts/etcd-differential");
    let expected = transcript(&[&etcd], &flags, ports[0], changes).await;
    let found = transcript(&[program(), "etcd"], &flags, ports[0], changes).await;
    mismatch(&expected, &found).map(|mismatch| format!("{flags}\n{mismatch}"))
}

#[tokio::test]
#[ignore = "needs etcd: scripts/soak-parts/etcd-differential"]
async fn lograft_lists_the_same_members_as_a_live_etcd() {
    let mut differences = Vec::new();
    for flags in include_str!("member_list.txt").lines().filter(|line| line.starts_with("--")) {
        differences.extend(compare(flags, &[]).await);
    }
    differences.extend(compare(GROWING, CHANGES).await);
    assert!(differences.is_empty(), "{}", differences.join("\n\n"));
}
