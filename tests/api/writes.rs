//! Every write with each condition and fence, compared with the [`Model`].

pub(crate) mod etcd;

use lograft::proto::{FOUND_MOD_REVISION, v1};
use lograft_harness::auth::digest;
use prost_reflect::{DynamicMessage, Value};
use tonic::Code;

use crate::api::call::{Call, Protocol, call, coin, product};
use crate::api::cluster::{Cluster, SAMPLE};
use crate::api::endpoint::{Endpoint, Reply};
use crate::api::model::{LEASE, Model, Rejection};

/// The state before each case: `w/a` has a lease, `w/m` is missing, and `v` and `x` surround the ranges.
const RESET: &str = r"
    success{set{key:'v' value:'v'}}
    success{set{key:'w/a' value:'a' lease:7}}
    success{set{key:'w/b' value:'b'}}
    success{set{key_bytes:'w/\xff' value_bytes:'\xfe'}}
    success{delete{key:'w/m'}}
    success{set{key:'x' value:'x'}}";

const WRITER: &str = "operator:true keys{read:true write:true}";

/// No fence, a live lease and a missing lease.
const FENCES: [&str; 3] = ["", "if_lease:7", "if_lease:8"];

/// A write. `$REV` stands for the `mod_revision` of all keys.
pub(crate) struct Case {
    method: &'static str,
    request: String,
    header: &'static str,
}

impl Case {
    pub(crate) fn call(&self, revision: u64, id: Option<&str>) -> Call {
        let id = id.map(|id| format!("request_id:'{id}' issued_revision:{revision}")).unwrap_or_default();
        let fill = |text: &str| text.replace("$REV", &revision.to_string());
        call(self.method, &format!("{} {id}", fill(&self.request))).with_header(&fill(self.header))
    }
}

pub(crate) fn cases() -> Vec<Case> {
    let mut cases = Vec::new();
    let mut add = |method, header, parts: &[&[&str]]| {
        cases.extend(product(parts).into_iter().map(|request| Case { method, request, header }));
    };
    let keys = ["key:'w/a'", "key:'w/m'"];
    let prev_kv = ["", "prev_kv:true"];
    let sets = [
        "value:'new'",
        "value:'new' prev_kv:true lease:7",
        "value:'new' lease:8",
        "value:'new' keep_lease:true",
        "keep_value:true",
    ];
    for (condition, header) in [
        ("", ""),
        ("if_mod_revision:0", ""),
        ("if_mod_revision:$REV", ""),
        ("if_mod_revision:1", ""),
        ("", "If-None-Match: *"),
        ("", "If-Match: *"),
        ("", "If-Match: \"$REV\""),
        ("", "If-Match: \"1\""),
    ] {
        add("Kv/Set", header, &[&keys, &[condition], &FENCES, &sets]);
        add("Kv/Delete", header, &[&keys, &[condition], &FENCES, &prev_kv]);
    }
    add("Kv/Set", "", &[&[r"key_bytes:'w/\xff'"], &["", r"value_bytes:'\xfd'"], &prev_kv]);
    add("Kv/Delete", "", &[&[r"key_bytes:'w/\xff'"], &prev_kv]);
    let ranges = ["prefix:'w/'", "start:'w/b'", "prefix:'w/' end:'w/b'", "prefix:'y'"];
    add("Kv/DeleteRange", "", &[&ranges, &["", "limit:2", "limit:3"], &FENCES, &prev_kv]);

    let branches = "success{set{key:'w/b' value:'then'}} failure{set{key:'w/b' value:'else'}}";
    let targets = ["key:'w/a'", "key:'w/m'", "prefix:'w/'"];
    let relations = ["", "result:NOT_EQUAL", "result:GREATER", "result:LESS"];
    let operands = ["value:'a'", "version:1", "create_revision:$REV", "mod_revision:$REV", "lease:7"];
    add("Kv/Txn", "", &[&["compare{"], &targets, &relations, &operands, &["}"], &[branches]]);

    let reads = "BRANCH{get{key:'w/a'}} BRANCH{list{prefix:'w/'}}";
    let mut operations = product(&[&["set{key:'w/a'"], &sets, &["}"]]);
    operations.extend(product(&[
        &["delete{key:'w/a'", "delete_range{start:'w/a' end:'x'"],
        &prev_kv,
        &["}"],
    ]));
    for operation in operations {
        let branch = |name| format!("BRANCH{{{operation}}} {reads}").replace("BRANCH", name);
        let then = branch("success");
        let otherwise = format!("compare{{key:'w/a' version:0}} {}", branch("failure"));
        add("Kv/Txn", "", &[&[&then, &otherwise, &format!("success{{txn{{{otherwise}}}}}")], &FENCES]);
    }
    cases
}

/// Removes the header of a response, and returns its revision.
fn take_revision(response: &mut DynamicMessage) -> u64 {
    let header = response.take_field_by_name("header").expect("a header");
    header.as_message().expect("a message").transcode_to::<v1::Header>().expect("a header").revision
}

/// The parts of a reply that the model predicts. Every error must report `not-applied`.
fn observed(reply: Reply, context: &str) -> Result<(String, u64), Rejection> {
    match reply {
        Ok(mut response) => {
            let revision = take_revision(&mut response);
            Ok((response.to_text_format(), revision))
        }
        Err(failure) => {
            assert_eq!(failure.outcome(), Some("not-applied"), "{context}: {failure:?}");
            let found = failure.headers.get(FOUND_MOD_REVISION);
            Err((failure.code, found.map(|revision| revision.parse().expect("a number"))))
        }
    }
}

struct Fixture {
    cluster: Cluster,
    model: Model,
    protocol: Protocol,
    token: String,
    /// The leader and a follower, or the only node twice, with the token of the user `writer`.
    nodes: [Endpoint; 2],
    /// The revision of the last [`RESET`].
    reset_revision: u64,
}

impl Fixture {
    async fn start(size: usize, protocol: Protocol) -> Self {
        let mut cluster = Cluster::start(size, |_| {}).await;
        cluster.enable_auth().await;
        cluster.run("Lease/Grant", &format!("id:{LEASE} ttl_ms:3600000")).await;
        let token = cluster.add_user("writer", WRITER).await;
        let nodes = [0, size - 1].map(|node| cluster.nodes[node].with_token(Some(&token)));
        Self { cluster, model: Model::new(), protocol, token, nodes, reset_revision: 0 }
    }

    async fn reset(&mut self) -> u64 {
        if self.model.revision != self.reset_revision {
            let reset = call("Kv/Txn", RESET);
            self.cluster.nodes[0].expect::<()>(&reset).await;
            self.model.apply(&reset).expect("the reset is valid");
            self.reset_revision = self.model.revision;
        }
        self.reset_revision
    }

    /// Sends a write for the first time, and compares the reply with the model's.
    async fn write(&mut self, node: usize, call: &Call) -> Result<(String, u64), Rejection> {
        let context = format!("{call} through node {node}");
        let expected =
            self.model.apply(call).map(|response| (response.to_text_format(), self.model.revision));
        assert_eq!(
            observed(self.nodes[node].send(self.protocol, call).await, &context),
            expected,
            "{context}"
        );
        expected
    }

    /// Sends a write again. It must get its first reply.
    async fn retry(&self, node: usize, call: &Call, first: &Result<(String, u64), Rejection>) {
        let reply = self.nodes[node].send(self.protocol, call).await;
        // A DeleteRange with a limit may cover other keys the second time.
        let is_unknown = reply.as_ref().is_err_and(|failure| failure.outcome() == Some("unknown"));
        if !(is_unknown && first.is_ok() && call.message.has_field_by_name("limit")) {
            let context = format!("retry of {call} through node {node}");
            assert_eq!(observed(reply, &context), *first, "{context}");
        }
    }

    async fn assert_state(&self, context: impl std::fmt::Display) {
        let list: v1::ListResponse = self.cluster.nodes[0].expect(&call("Kv/List", "")).await;
        let state = (list.header.expect("a header").revision, list.kvs);
        assert_eq!(state, (self.model.revision, self.model.with_prefix(b"")), "after {context}");
    }

    /// Sends cases under a request id, once through each node. Returns the writes that were applied.
    async fn run_with_ids(&mut self, step: usize) -> Vec<(Call, (String, u64))> {
        let mut applied = Vec::new();
        for (index, case) in self.cases().iter().step_by(step).enumerate() {
            let revision = self.reset().await;
            let node = coin(index);
            let call = case.call(revision, Some(&format!("id-{index}")));
            let call = if node == 0 { call } else { call.with_bytes() };
            let first = self.write(node, &call).await;
            self.retry(1 - node, &call, &first).await;
            self.assert_state(&call).await;
            applied.extend(first.ok().filter(|_| self.model.revision > revision).map(|first| (call, first)));
        }
        applied
    }

    async fn run_without_ids(&mut self) {
        for (index, case) in self.cases().iter().skip(1).step_by(SAMPLE).enumerate() {
            let call = case.call(self.reset().await, None);
            let _ = self.write(coin(index), &call).await;
            self.assert_state(&call).await;
        }
    }

    fn cases(&self) -> Vec<Case> {
        cases().into_iter().filter(|case| self.protocol == Protocol::Http || case.header.is_empty()).collect()
    }

    /// Retries applied writes after each way to lose the permission, and again once it is restored.
    async fn retry_without_permission(&self, applied: &[(Call, (String, u64))]) {
        let withdrawals = [
            ("set_role{name:'writer' keys{prefix:'other' write:true}}".to_owned(), Code::PermissionDenied, 1),
            ("remove_role:'writer'".to_owned(), Code::PermissionDenied, SAMPLE),
            (format!("remove_token{{sha256:'{}'}}", digest(&self.token)), Code::Unauthenticated, SAMPLE),
            ("remove_user:'writer'".to_owned(), Code::Unauthenticated, SAMPLE),
        ];
        for (withdrawal, code, step) in withdrawals {
            self.cluster.change_auth(&withdrawal).await;
            for (index, (call, _)) in applied.iter().enumerate().step_by(step) {
                let context = format!("{call} after {withdrawal}");
                let failure =
                    self.nodes[index % 2].send(self.protocol, call).await.map(drop).expect_err(&context);
                assert_eq!((failure.code, failure.outcome()), (code, Some("unknown")), "{context}");
            }
            self.cluster.set_user("writer", WRITER, &self.token).await;
        }
        for (index, (call, first)) in applied.iter().enumerate().step_by(SAMPLE) {
            // The keys have changed since the first attempt, so a limit would select other keys.
            if !call.message.has_field_by_name("limit") {
                self.retry(index % 2, call, &Ok(first.clone())).await;
            }
        }
        self.assert_state("all retries").await;
    }

    /// Checks that a retry reports an unknown outcome if the first response was too large to be cached.
    async fn retry_large_responses(&mut self) {
        for (method, request) in [
            ("Kv/Set", "key:'large' value:'small' prev_kv:true"),
            ("Kv/Delete", "key:'large' prev_kv:true"),
            ("Kv/DeleteRange", "prefix:'large' prev_kv:true"),
            ("Kv/Txn", "success{get{key:'large'}} success{set{key:'large' value:'small'}}"),
        ] {
            let large = call("Kv/Set", "key:'large'").with_field("value", Value::String("x".repeat(8 << 10)));
            self.write(0, &large).await.expect("a plain Set");
            let call = call(method, &format!("{request} request_id:'{method}'"));
            self.write(1, &call).await.expect("an unconditional write");
            let failure = self.nodes[0].send(self.protocol, &call).await.map(drop).expect_err(method);
            assert_eq!(failure.outcome(), Some("unknown"), "{call}");
            self.assert_state(&call).await;
        }
    }

    /// A condition, fence or id that cannot be honored is rejected, not ignored.
    async fn reject_invalid_writes(&mut self) {
        self.reset().await;
        let used_id = call("Kv/Set", "key:'w/m' value:'first' request_id:'used'");
        self.write(0, &used_id).await.expect("a plain Set");
        let mut invalid = Vec::new();
        for (method, request) in [
            ("Kv/Set", "key:'w/a' value:'new'"),
            ("Kv/Delete", "key:'w/a'"),
            ("Kv/DeleteRange", "prefix:'w/'"),
            ("Kv/Txn", "success{delete{key:'w/a'}}"),
        ] {
            let requests = product(&[&[request], &["issued_revision:1", "if_lease:0", "request_id:'used'"]]);
            invalid.extend(requests.iter().map(|request| call(method, request)));
            invalid.push(call(method, request).with_header("If-None-Match: \"1\""));
        }
        let sets = ["set{key:'w/a' value:'new'", "delete{key:'w/a'"];
        let others = ["delete_range{prefix:'w/'", "txn{success{delete{key:'w/a'}}"];
        let operations = [
            product(&[&sets, &["if_mod_revision:1", "if_lease:8", "request_id:'inner'"]]),
            product(&[&others, &["if_lease:8", "request_id:'inner'"]]),
            product(&[&others[..1], &["limit:1"]]),
        ];
        invalid.extend(operations.concat().iter().map(|op| call("Kv/Txn", &format!("success{{{op}}}}}"))));
        invalid.extend([
            call("Kv/Set", "key:'w/a' value:'new' keep_value:true"),
            call("Kv/Set", "key:'w/a' value:'new' keep_lease:true lease:7"),
            call("Kv/Set", "key:'w/a' value:'new' if_mod_revision:1").with_header("If-Match: *"),
            call("Kv/Set", "key:'w/a' value:'new' ttl_ms:0"),
            call("Kv/Set", "key:'w/a' value:'new' ttl_ms:9000000000001"),
            call("Kv/Set", "key:'w/a' value:'new' ttl_ms:1000 lease:7"),
            call("Kv/Set", "key:'w/a' value:'new' ttl_ms:1000 keep_lease:true"),
            call("Kv/Set", "key:'w/a' value:'new' ttl_ms:1000 keep_lease:true lease:7"),
            call("Kv/Txn", "failure{set{key:'w/a' value:'new' ttl_ms:0}}"),
            call("Kv/DeleteRange", ""),
            call("Kv/DeleteRange", "prefix:'w/'").with_header("If-Match: \"1\""),
            call("Kv/Txn", "success{delete{key:'w/a'}}").with_header("If-Match: \"1\""),
        ]);
        for call in invalid.iter().filter(|call| call.supports(self.protocol)) {
            let reply = observed(self.nodes[1].send(self.protocol, call).await, &call.to_string());
            assert_eq!(reply, Err((Code::InvalidArgument, None)), "{call}");
            self.assert_state(call).await;
        }
    }
}

async fn check_writes(protocol: Protocol) {
    for (size, step) in [(1, 1), (2, SAMPLE)] {
        let mut fixture = Fixture::start(size, protocol).await;
        let applied = fixture.run_with_ids(step).await;
        fixture.retry_without_permission(&applied).await;
        fixture.retry_large_responses().await;
        if size == 1 {
            fixture.run_without_ids().await;
            fixture.reject_invalid_writes().await;
        }
    }
}

#[tokio::test]
async fn grpc_writes_match_the_model_and_are_applied_once() {
    check_writes(Protocol::Grpc).await;
}

#[tokio::test]
async fn http_writes_match_the_model_and_are_applied_once() {
    check_writes(Protocol::Http).await;
}
