//! With authentication enabled, a peer port without TLS serves only members, in every phase of a node.

use std::fs;

use lograft::proto::v1;
use lograft::proto::v1::dialback_client::DialbackClient;
use lograft::proto::v1::raft_client::RaftClient;
use lograft::proto::v1::repair_client::RepairClient;
use lograft_harness::process::{Cluster, Node, run};
use lograft_harness::{in_time, until};
use lograft_storage::{Directory, Meta};
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status};

use super::backup::restore;
use super::corruption::{find, flip_bit};
use super::rejoin::{peer_url, rejoined, voter, wipe};

/// The version of the peer protocol.
const PROTOCOL: u32 = 4;

/// A caller that claims to have been added this late gets no notice of its removal.
const NEVER_REMOVED: u64 = 1 << 30;

fn meta(node: &Node) -> Meta {
    serde_json::from_slice(&fs::read(node.data_dir.join("meta.json")).expect("the metadata")).expect("JSON")
}

/// Runs a subcommand through one node, as the operator.
fn as_root(cluster: &Cluster, node: usize, arguments: &[&str]) -> (i32, String, String) {
    let token = cluster.nodes[0].data_dir.with_file_name("root.token");
    fs::write(&token, &cluster.root_token).expect("the token is written");
    let endpoint = cluster.nodes[node].endpoint();
    run(&[arguments, &["--endpoints", &endpoint, "--token-file", token.to_str().expect("text")]].concat())
}

/// Waits until each of `nodes` forwards a write, and has the key `password`.
async fn assert_serve(cluster: &Cluster, nodes: &[usize]) {
    for &node in nodes {
        until("a write succeeds", async || as_root(cluster, node, &["set", "k", "v"]).0 == 0).await;
        until("the key is there", async || {
            as_root(cluster, node, &["get", "password"]).1.contains("hunter2")
        })
        .await;
    }
}

async fn protected(count: usize) -> Cluster {
    let cluster = Cluster::start(count).await;
    cluster.heal("password", "hunter2").await;
    cluster.enable_auth().await;
    assert_serve(&cluster, &Vec::from_iter(0..count)).await;
    cluster
}

/// A program that knows everything that is no secret about the member that it claims to be.
struct Impostor {
    channel: Channel,
    claimed: Meta,
    target: Meta,
}

impl Impostor {
    async fn connect(target: &Node, claimed: &Node) -> Self {
        let channel = Endpoint::from_shared(peer_url(target)).expect("a URL").connect_lazy();
        let mut dialback = DialbackClient::new(channel.clone());
        let mut challenge = None;
        until("the port answers", async || {
            challenge = dialback.challenge(v1::ChallengeRequest {}).await.ok();
            challenge.is_some()
        })
        .await;

        // It repeats what it has received, and offers the oldest possible secret.
        let challenge = challenge.expect("a challenge").into_inner();
        let secret = Some(v1::PeerSecret { key: vec![0; 32].into(), created_ms: 0 });
        let proof =
            v1::ProveRequest { hmac: challenge.secret_sha256, ticket: challenge.ticket_sha256, secret };
        assert_eq!(dialback.prove(proof).await.expect("an answer").into_inner().secret, None);
        Self { channel, claimed: meta(claimed), target: meta(target) }
    }

    /// The ids of the cluster, the sender and the recipient, and the sender's incarnation.
    fn envelope(&self) -> [u64; 4] {
        let from = if self.claimed == self.target { 77 } else { self.claimed.node_id.get() };
        [self.target.cluster_id.get(), from, self.target.node_id.get(), self.claimed.incarnation]
    }

    async fn fetch(&self) -> [Option<Status>; 2] {
        let [cluster_id, from, to, incarnation] = self.envelope();
        let request = v1::FetchRequest {
            cluster_id,
            from,
            to,
            incarnation,
            first_index: 1,
            last_index: 99,
            added_index: NEVER_REMOVED,
            ..Default::default()
        };
        let mut repair = RepairClient::new(self.channel.clone());
        [repair.fetch(request.clone()).await.err(), repair.fetch_snapshot(request).await.err()]
    }

    async fn assert_gets_no_data(&self) {
        assert_unauthenticated(self.fetch().await);
    }

    async fn assert_can_do_nothing(&self) {
        self.assert_gets_no_data().await;

        let [cluster_id, from, to, incarnation] = self.envelope();
        let name = self.claimed.name.clone();
        let peer_urls = vec!["http://127.0.0.1:1".to_owned()];
        let mut raft = RaftClient::new(self.channel.clone());
        let hello = v1::HandshakeRequest {
            cluster_id,
            from,
            to,
            incarnation,
            name: name.clone(),
            peer_urls: peer_urls.clone(),
            protocol: PROTOCOL,
            added_index: NEVER_REMOVED,
            ..Default::default()
        };
        let moved =
            v1::JoinRequest { name, incarnation, peer_urls, protocol: PROTOCOL, ..Default::default() };
        let status = v1::MemberStatusRequest { cluster_id, from, to, traffic: true, ..Default::default() };
        let vote =
            v1::RequestVoteRequest { cluster_id, from, to, incarnation, term: 99, ..Default::default() };
        let timeout = v1::TimeoutNowRequest { cluster_id, from, to, incarnation, ..Default::default() };
        let hashes = v1::CompareHashesRequest { cluster_id, from, to, incarnation, ..Default::default() };
        assert_unauthenticated([
            raft.handshake(hello).await.err(),
            raft.join(moved).await.err(),
            raft.status(status).await.err(),
            raft.request_vote(vote).await.err(),
            raft.timeout_now(timeout).await.err(),
            raft.compare_hashes(hashes).await.err(),
            raft.append_entries(tokio_stream::pending()).await.err(),
            raft.forward(tokio_stream::pending()).await.err(),
            raft.install_snapshot(tokio_stream::pending()).await.err(),
            raft.liveness(tokio_stream::empty()).await.err(),
        ]);
    }
}

#[track_caller]
fn assert_unauthenticated<const N: usize>(failures: [Option<Status>; N]) {
    let codes = failures.each_ref().map(|failure| failure.as_ref().map(Status::code));
    assert_eq!(codes, [Some(Code::Unauthenticated); N], "{failures:?}");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn enabling_authentication_shuts_out_everyone_but_the_members_and_breaks_no_link() {
    let cluster = Cluster::start(3).await;
    cluster.heal("password", "hunter2").await;
    let leader = cluster.leader().await;
    let impostor = Impostor::connect(&cluster.nodes[leader], &cluster.nodes[(leader + 1) % 3]).await;
    assert!(impostor.fetch().await[0].is_none(), "without authentication, the port is open");
    let (requests, queued) = tokio::sync::mpsc::channel(1);
    let mut raft = RaftClient::new(impostor.channel.clone());
    let stream = tokio_stream::wrappers::ReceiverStream::new(queued);
    let mut responses = raft.forward(stream).await.expect("a stream").into_inner();

    cluster.enable_auth().await;
    assert_serve(&cluster, &[0, 1, 2]).await;
    for (index, node) in cluster.nodes.iter().enumerate() {
        Impostor::connect(node, &cluster.nodes[(index + 1) % 3]).await.assert_can_do_nothing().await;
        assert_eq!(node.logged("has not proved").iter().filter(|line| line.contains("no link")).count(), 0);
    }

    let [cluster_id, from, to, incarnation] = impostor.envelope();
    let command = br#"{"command":"SET","key":"password","value":"forged"}"#.as_slice().into();
    let request = Some(v1::forward_request::Request::Command(command));
    let write = v1::ForwardRequest {
        cluster_id,
        from,
        to,
        incarnation,
        id: 1,
        timeout_ms: 9000,
        request,
        ..Default::default()
    };
    requests.send(write).await.expect("the stream is open");
    let response = loop {
        let next = in_time("a response", responses.message()).await.expect("no error").expect("a response");
        if let Some(response) = next.response {
            break response;
        }
    };
    assert!(format!("{response:?}").contains("has not proved"), "{response:?}");
    assert_serve(&cluster, &[leader]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_lone_node_is_protected_and_grows() {
    let mut cluster = protected(1).await;
    Impostor::connect(&cluster.nodes[0], &cluster.nodes[0]).await.assert_can_do_nothing().await;

    let mut other = Cluster::new(1);
    let mut joining = other.nodes.remove(0);
    joining.name = "n2".to_owned();
    joining.has_initial_cluster = false;
    let known = format!("--initial-cluster=n1={},n2={}", peer_url(&cluster.nodes[0]), peer_url(&joining));
    joining.flags = vec![known, "--initial-cluster-state=existing".to_owned()];
    assert_eq!(as_root(&cluster, 0, &["member", "add", "n2", &peer_url(&joining)]).0, 0);
    joining.start();
    cluster.nodes.push(joining);

    voter(&cluster, 1).await;
    assert_serve(&cluster, &[0, 1]).await;
    Impostor::connect(&cluster.nodes[1], &cluster.nodes[0]).await.assert_can_do_nothing().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_that_has_missed_the_enabling_completes_a_quorum_with_or_without_the_secret() {
    for has_secret in [true, false] {
        let mut cluster = Cluster::start(3).await;
        cluster.heal("password", "hunter2").await;
        cluster.nodes[2].kill();
        if !has_secret {
            let without = Meta { peer_secret: None, ..meta(&cluster.nodes[2]) };
            Directory::open(&cluster.nodes[2].data_dir).unwrap().update(without).unwrap();
        }
        cluster.nodes[0].eventually_sets("k", "v").await;
        cluster.enable_auth().await;
        assert_serve(&cluster, &[0, 1]).await;

        cluster.nodes[0].kill();
        cluster.nodes[2].start();
        assert_serve(&cluster, &[1, 2]).await;
        Impostor::connect(&cluster.nodes[2], &cluster.nodes[0]).await.assert_can_do_nothing().await;
    }
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_member_that_has_moved_is_accepted_by_peers_that_know_only_its_old_address() {
    let mut cluster = protected(3).await;
    let has_one_secret = async || {
        cluster.nodes.iter().all(|node| meta(node).peer_secret == meta(&cluster.nodes[0]).peer_secret)
    };
    until("all have recorded one secret", has_one_secret).await;
    let node = &mut cluster.nodes[2];
    node.kill();
    node.peer_port = lograft_harness::free_ports(1)[0];
    let url = peer_url(node);
    node.has_initial_cluster = false;
    node.add_flags(&[("initial-advertise-peer-urls", &url)]);
    node.start();

    assert_serve(&cluster, &[2]).await;
    until("the URL is recorded", async || as_root(&cluster, 0, &["member", "list"]).1.contains(&url)).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_wiped_member_rejoins() {
    let mut cluster = protected(3).await;
    let old = voter(&cluster, 2).await;
    wipe(&mut cluster.nodes[2]);
    cluster.nodes[2].start();

    rejoined(&cluster, 2, &old).await;
    assert_serve(&cluster, &[2]).await;
    Impostor::connect(&cluster.nodes[2], &cluster.nodes[0]).await.assert_can_do_nothing().await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_node_is_protected_without_a_quorum_and_while_it_repairs_its_log() {
    let mut cluster = protected(3).await;
    until("the requirement is recorded", async || meta(&cluster.nodes[2]).auth_required_at.get() > 0).await;
    cluster.nodes.iter_mut().for_each(Node::kill);
    cluster.nodes[2].start();
    Impostor::connect(&cluster.nodes[2], &cluster.nodes[0]).await.assert_can_do_nothing().await;

    cluster.nodes[2].kill();
    let (segment, offset) = find(&cluster.nodes[2], "hunter2");
    flip_bit(&segment, offset);
    cluster.nodes[2].start();
    cluster.nodes[2].eventually_logs("to corruption").await;
    Impostor::connect(&cluster.nodes[2], &cluster.nodes[0]).await.assert_gets_no_data().await;

    cluster.nodes[..2].iter_mut().for_each(Node::start);
    assert_serve(&cluster, &[2]).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_restored_node_keeps_its_state_from_others_and_a_backup_has_no_secret() {
    let mut cluster = protected(3).await;
    let backup = cluster.nodes[0].data_dir.with_file_name("backup.db");
    assert_eq!(as_root(&cluster, 0, &["backup", backup.to_str().expect("text")]).0, 0);
    let old_secret = meta(&cluster.nodes[0]).peer_secret;
    for node in &mut cluster.nodes {
        wipe(node);
        assert_eq!(restore(node, &backup).0, 0);
        assert_eq!(meta(node).peer_secret, None);
    }

    cluster.nodes[0].start();
    Impostor::connect(&cluster.nodes[0], &cluster.nodes[1]).await.assert_gets_no_data().await;
    cluster.nodes[1..].iter_mut().for_each(Node::start);
    assert_serve(&cluster, &[0, 1, 2]).await;
    Impostor::connect(&cluster.nodes[0], &cluster.nodes[1]).await.assert_can_do_nothing().await;
    assert_ne!(meta(&cluster.nodes[0]).peer_secret, old_secret);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn disabling_authentication_opens_the_port_again() {
    let cluster = protected(1).await;
    cluster.change_auth(lograft_client::v1::change_auth_request::Change::Enabled(false)).await;
    let impostor = Impostor::connect(&cluster.nodes[0], &cluster.nodes[0]).await;
    assert!(impostor.fetch().await[0].is_none());
}
