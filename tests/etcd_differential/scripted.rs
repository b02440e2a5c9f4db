//! The calls of operators, which are scripted instead of generated. etcd and `lograft etcd` receive them as JSON.

use std::process::Command;
use std::{env, fs};

use lograft_harness::etcd::prefix;
use lograft_harness::http::Request;
use lograft_harness::process::{Cluster, Node};
use lograft_harness::{TIMEOUT, pause, until};
use serde_json::{Value, json};
use tokio::time::Instant;

use super::transcript::mismatch;

const RECORDING: &str = "tests/etcd_differential/scripted.txt";

struct Script {
    cluster: Cluster,
    start: fn(&mut Node),
    /// Ids and URLs that vary between runs, each with the text that stands for it.
    aliases: Vec<(String, String)>,
    lines: Vec<String>,
    /// The token of the latest login.
    token: Option<String>,
}

impl Script {
    /// Runs all calls on a cluster that begins with one member, and returns the transcript.
    async fn run(start: fn(&mut Node)) -> Vec<String> {
        let cluster = Cluster::new(2);
        let ports = cluster.nodes.iter().flat_map(|node| {
            [
                (node.peer_port, format!("peer-{}", node.name)),
                (node.client_port, format!("client-{}", node.name)),
            ]
        });
        let aliases = ports.map(|(port, alias)| (format!("http://127.0.0.1:{port}"), alias)).collect();
        let mut script = Self { cluster, start, aliases, lines: Vec::new(), token: None };
        script.cluster.nodes[0].has_initial_cluster = false;
        start(&mut script.cluster.nodes[0]);
        until("the server is ready", async || script.cluster.etcd(0).range(prefix("a")).await.is_ok()).await;
        script.auth().await;
        script.members().await;
        script.lines
    }

    async fn auth(&mut self) {
        for line in include_str!("auth.txt").lines().filter(|line| !line.starts_with('#')) {
            let (path, request) = line.split_once(' ').expect("a path and a request");
            self.call(path, serde_json::from_str(request).expect("JSON")).await;
        }
    }

    async fn members(&mut self) {
        let unused = "http://127.0.0.1:1";
        let other = "http://127.0.0.1:2";
        self.call("cluster/member/list", json!({})).await;
        for urls in [
            json!([]),
            json!(["nowhere"]),
            json!(["http://host"]),
            json!(["peer-n1"]),
            json!([unused, "peer-n1"]),
        ] {
            self.call("cluster/member/add", json!({"peerURLs": urls, "isLearner": true})).await;
        }
        for (call, request) in [
            ("remove", json!({"ID": "id-1"})),
            ("remove", json!({"ID": 7})),
            ("promote", json!({"ID": 7})),
            ("update", json!({"ID": 7, "peerURLs": [unused]})),
            ("promote", json!({"ID": "id-1"})),
            ("add", json!({"peerURLs": [other, unused], "isLearner": true})),
            ("add", json!({"peerURLs": ["peer-n2"], "isLearner": true})),
            ("promote", json!({"ID": "id-2"})),
            ("update", json!({"ID": "id-2", "peerURLs": ["peer-n1"]})),
            ("remove", json!({"ID": "id-2"})),
            ("add", json!({"peerURLs": ["peer-n2"], "isLearner": true})),
        ] {
            self.call(&format!("cluster/member/{call}"), request).await;
        }
        self.cluster.nodes[1].add_flags(&[("initial-cluster-state", "existing")]);
        (self.start)(&mut self.cluster.nodes[1]);
        self.repeat("cluster/member/list", json!({}), "client-n2").await;
        self.repeat("cluster/member/promote", json!({"ID": "id-3"}), "members").await;
        // etcd takes five seconds to consider a new member healthy.
        self.repeat("cluster/member/add", json!({"peerURLs": [unused]}), "members").await;
        for (call, request) in [
            ("update", json!({"ID": "id-4", "peerURLs": ["http://127.0.0.1:3"]})),
            ("add", json!({"peerURLs": [other]})),
            ("add", json!({"peerURLs": [other], "isLearner": true})),
            ("remove", json!({"ID": "id-3"})),
            ("remove", json!({"ID": "id-4"})),
            ("remove", json!({"ID": "id-4"})),
            ("remove", json!({"ID": "id-3"})),
        ] {
            self.call(&format!("cluster/member/{call}"), request).await;
        }
        assert!(self.cluster.nodes[1].wait().success());
    }

    async fn call(&mut self, path: &str, request: Value) {
        self.repeat(path, request, "").await;
    }

    /// Repeats a call until its response contains `wanted`, and records that response.
    async fn repeat(&mut self, path: &str, request: Value, wanted: &str) {
        let body =
            self.aliases.iter().fold(request.to_string(), |text, (real, alias)| text.replace(alias, real));
        let begun = Instant::now();
        loop {
            let token = self
                .token
                .iter()
                .filter(|_| path != "auth/authenticate")
                .map(|token| format!("authorization: {token}"));
            let post = Request::new("POST", &format!("/v3/{path}")).headers(token).body(body.clone());
            let (_, response) = post.fetch(self.cluster.nodes[0].client_port).await;
            let response = self.normalize(serde_json::from_str(&response).expect("JSON"));
            if response.contains(wanted) {
                return self.lines.extend([format!("{path} {request}"), format!("  -> {response}")]);
            }
            assert!(begun.elapsed() < TIMEOUT, "{path} {request}: {response}");
            pause().await;
        }
    }

    fn normalize(&mut self, mut response: Value) -> String {
        response
            .as_object_mut()
            .expect("an object")
            .retain(|name, _| !["header", "error"].contains(&name.as_str()));
        if let Some(Value::String(token)) = response.get_mut("token") {
            self.token = Some(std::mem::take(token));
        }
        response.sort_all_objects();
        if let Some(Value::Array(members)) = response.get_mut("members") {
            for id in members.iter().filter_map(|member| member["ID"].as_str()) {
                if self.aliases.iter().all(|(real, _)| real != id) {
                    let count = self.aliases.iter().filter(|(_, alias)| alias.starts_with("id-")).count();
                    self.aliases.push((id.to_owned(), format!("id-{}", count + 1)));
                }
            }
            members.sort_by_key(|member| self.aliases.iter().position(|(real, _)| member["ID"] == *real));
        }
        self.aliases.iter().fold(response.to_string(), |text, (real, alias)| text.replace(real, alias))
    }
}

fn assert_recorded(lines: &[String]) {
    let recording = fs::read_to_string(RECORDING).expect("the recording exists");
    if let Some(mismatch) = mismatch(&recording.lines().map(str::to_owned).collect::<Vec<_>>(), lines) {
        panic!("{mismatch}\nIf the requests have changed, run scripts/soak-parts/etcd-differential --record");
    }
}

#[tokio::test]
async fn lograft_returns_the_recorded_responses_of_etcd() {
    assert_recorded(&Script::run(Node::start_as_etcd).await);
}

#[tokio::test]
#[ignore = "needs etcd: scripts/soak-parts/etcd-differential --record"]
async fn the_recording_has_the_responses_of_etcd() {
    let live = Script::run(|node| {
        let mut command = Command::new(env::var("ETCD").expect("ETCD names etcd's binary"));
        command.args(node.etcd_arguments()).env_clear();
        node.start_as(command);
    })
    .await;
    if env::var("UPDATE_GOLDENFILES").is_ok_and(|value| value == "1") {
        fs::write(RECORDING, live.join("\n") + "\n").expect("the recording is writable");
    }
    assert_recorded(&live);
}
