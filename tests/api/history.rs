//! Reads of past revisions, lists of changes, diffs, compaction and eviction, over gRPC and HTTP.

mod undo;
mod watches;

use std::ops::Range;

use lograft::proto::v1;
use prost::Message;
use prost_reflect::Value;
use tonic::Code;

use crate::api::call::{Call, Protocol, call};
use crate::api::cluster::Cluster;
use crate::api::endpoint::{Endpoint, Failure};

const PROTOCOLS: [Protocol; 2] = [Protocol::Grpc, Protocol::Http];

/// A node, and the protocol of all requests to it.
struct Client {
    endpoint: Endpoint,
    protocol: Protocol,
}

impl Client {
    /// Starts a cluster, and returns a client of its last node: a follower, if there is one.
    async fn start(size: usize, protocol: Protocol) -> (Cluster, Self) {
        let cluster = Cluster::start(size, |_| {}).await;
        let endpoint = cluster.nodes[size - 1].clone();
        (cluster, Self { endpoint, protocol })
    }

    fn with_token(&self, token: &str) -> Self {
        Self { endpoint: self.endpoint.with_token(Some(token)), protocol: self.protocol }
    }

    async fn send<T: Message + Default>(&self, call: &Call) -> T {
        let reply = self.endpoint.send(self.protocol, call).await;
        let response = reply.unwrap_or_else(|failure| panic!("{:?} {call}: {failure:?}", self.protocol));
        response.transcode_to().expect("the expected response type")
    }

    async fn ok<T: Message + Default>(&self, method: &'static str, request: &str) -> T {
        self.send(&call(method, request)).await
    }

    /// Sends a request that must fail with `reason`.
    async fn fails(&self, method: &'static str, request: &str, reason: &str) -> Failure {
        let context = format!("{:?} {method} {request}", self.protocol);
        let reply = self.endpoint.send(self.protocol, &call(method, request)).await;
        let failure = reply.map(drop).expect_err(&context);
        assert_eq!(failure.reason.as_deref(), Some(reason), "{context}: {failure:?}");
        failure
    }

    /// Sends a write, and returns its revision.
    async fn write(&self, method: &'static str, request: &str) -> u64 {
        // The header is the first field of every response.
        self.ok::<v1::CompactResponse>(method, request).await.header.expect("a header").revision
    }

    async fn set(&self, key: &str, value: &str) -> u64 {
        let set = call("Kv/Set", &format!("key:'{key}'")).with_field("value", Value::String(value.into()));
        self.send::<v1::SetResponse>(&set).await.header.expect("a header").revision
    }

    /// Sets the keys `many/NUMBER`, each to a different value of `value_bytes` bytes.
    async fn set_many(&self, numbers: Range<usize>, value_bytes: usize) {
        for chunk in numbers.collect::<Vec<_>>().chunks(100) {
            let operation = |number| {
                let key = format!("many/{number:04}");
                let value = format!("{number:04}").repeat(value_bytes / 4);
                v1::Op { op: Some(v1::op::Op::Set(v1::SetRequest { key, value, ..Default::default() })) }
            };
            let mut txn = call("Kv/Txn", "");
            let request =
                v1::TxnRequest { success: chunk.iter().map(operation).collect(), ..Default::default() };
            txn.message.transcode_from(&request).expect("a Txn");
            self.endpoint.expect::<()>(&txn).await;
        }
    }

    /// Overwrites the key `flood` until a history of the minimum size has dropped its first values.
    async fn flood(&self) {
        self.write("History/SetLimit", "limit_bytes:1048576").await;
        for round in 0..20 {
            self.set("flood", &format!("{round:04}").repeat(25 << 10)).await;
        }
    }

    async fn value_at(&self, key: &str, revision: u64) -> String {
        let found: v1::GetResponse = self.ok("Kv/Get", &format!("key:'{key}' revision:{revision}")).await;
        found.kv.expect("the key exists").value
    }

    /// Lists keys in pages, with the other fields of `request`.
    async fn list(&self, request: &str) -> Vec<v1::KeyValue> {
        let mut kvs: Vec<v1::KeyValue> = Vec::new();
        loop {
            let last = kvs.last().map_or("", |kv| &kv.key);
            let page: v1::ListResponse = self.ok("Kv/List", &format!("{request} start_after:'{last}'")).await;
            kvs.extend(page.kvs);
            if !page.more {
                return kvs;
            }
        }
    }

    /// Returns all keys as `KEY=VALUE`.
    async fn pairs(&self) -> Vec<String> {
        self.list("").await.iter().map(|kv| format!("{}={}", kv.key, kv.value)).collect()
    }

    /// Returns one page of changes as `REVISION KEY BEFORE>AFTER`, and the token of the next page.
    async fn changes(&self, request: &str) -> (Vec<String>, String) {
        let page: v1::ChangesResponse = self.ok("History/Changes", request).await;
        let show = |change: &v1::Change| {
            format!("{} {}", change.revision, transition(&change.key, &change.before, &change.after))
        };
        (page.changes.iter().map(show).collect(), page.next_page_token)
    }

    /// Writes the revisions 2 to 7.
    async fn write_script(&self) {
        self.set("app/a", "1").await;
        self.write("Kv/Txn", "success{set{key:'app/c' value:'1'}} success{set{key:'app/b' value:'1'}}").await;
        self.set("app/a", "2").await;
        self.write("Kv/Delete", "key:'app/b'").await;
        self.set("other", "1").await;
        self.set("app/d", "1").await;
    }
}

/// Formats a change as `KEY BEFORE>AFTER`, with `-` for a missing key and `?` for a dropped value.
fn transition(key: &str, before: &Option<v1::KeyVersion>, after: &Option<v1::KeyVersion>) -> String {
    let show = |version: &Option<v1::KeyVersion>| match version {
        None => "-".to_owned(),
        Some(version) if version.value_compacted => "?".to_owned(),
        Some(version) => version.value.clone(),
    };
    format!("{key} {}>{}", show(before), show(after))
}

#[tokio::test]
async fn a_read_at_a_revision_returns_what_a_read_returned_then() {
    for protocol in PROTOCOLS {
        let (_cluster, client) = Client::start(2, protocol).await;
        let mut states = vec![(1, Vec::new())];
        for (method, request) in [
            ("Kv/Txn", "success{set{key:'c' value:'1'}} success{set{key:'a' value:'1'}}"),
            ("Kv/Set", "key:'b' value:'1'"),
            ("Kv/Set", "key:'a' value:'2'"),
            ("Kv/DeleteRange", "start:'b'"),
            ("Kv/Set", "key:'c' value:'again'"),
            ("Kv/Delete", "key:'a'"),
        ] {
            states.push((client.write(method, request).await, client.list("").await));
        }
        for (revision, mut kvs) in states {
            let at = format!("revision:{revision}");
            for key in ["a", "b", "c"] {
                let get = format!("key:'{key}' {at}");
                match kvs.iter().find(|kv| kv.key == key) {
                    None if protocol == Protocol::Http => {
                        drop(client.fails("Kv/Get", &get, "KEY_NOT_FOUND").await)
                    }
                    kv => assert_eq!(client.ok::<v1::GetResponse>("Kv/Get", &get).await.kv.as_ref(), kv),
                }
            }
            let counted: v1::ListResponse = client.ok("Kv/List", &format!("{at} count_only:true")).await;
            assert_eq!(counted.count, Some(kvs.len() as u64), "{at}");
            assert_eq!(counted.header.expect("a header").revision, 7);
            assert_eq!(client.list(&format!("{at} limit:1")).await, kvs, "{at}");
            kvs.reverse();
            assert_eq!(client.list(&format!("{at} limit:2 reverse:true")).await, kvs, "{at}");
        }
    }
}

#[tokio::test]
async fn changes_are_listed_newest_first_in_pages() {
    let all = ["7 app/d ->1", "5 app/b 1>-", "4 app/a 1>2", "3 app/b ->1", "3 app/c ->1", "2 app/a ->1"];
    for protocol in PROTOCOLS {
        let (_cluster, client) = Client::start(1, protocol).await;
        client.write_script().await;
        for (request, expected) in [
            ("prefix:'app/'", &all[..]),
            ("prefix:'app/' since_ms:3600000", &all[..]),
            ("prefix:'app/' from_revision:3 to_revision:6", &all[1..3]),
            ("prefix:'app/' since_time_ms:9999999999999", &[]),
            ("key:'app/b'", &[all[1], all[3]]),
            ("start:'app/c' end:'app/d'", &all[4..5]),
            ("start:'b' end:'a'", &[]),
        ] {
            assert_eq!(client.changes(&format!("{request} values:true")).await.0, expected, "{request}");
        }

        // A page may end within a revision. The token keeps the period, so later writes do not appear.
        let (first, token) = client.changes("prefix:'app/' values:true from_revision:2 limit:4").await;
        client.set("app/c", "late").await;
        let (second, token) =
            client.changes(&format!("prefix:'app/' values:true page_token:'{token}'")).await;
        assert_eq!([first, second].concat(), all[..5]);
        assert_eq!(token, "");

        let page: v1::ChangesResponse = client.ok("History/Changes", "key:'app/c'").await;
        let late = &page.changes[0];
        let after = page.changes[0].after.as_ref().expect("a Set");
        assert_eq!((&*after.value, after.size_bytes, after.version, after.create_revision), ("", 4, 2, 3));
        assert!(late.time_ms >= page.changes[1].time_ms && page.changes[1].time_ms > 0);
        assert_eq!(page.compacted_through, 0);
        let (since, _) = client.changes(&format!("key:'app/c' since_time_ms:{}", late.time_ms)).await;
        assert!(since[0].starts_with("8 "), "{since:?}");
    }
}

#[tokio::test]
async fn a_change_names_its_user() {
    let mut cluster = Cluster::start(2, |_| {}).await;
    cluster.run("Kv/Set", "key:'k' value:'1'").await;
    cluster.enable_auth().await;
    let token = cluster.add_user("ann", "keys{prefix:'k' read:true write:true}").await;
    cluster.run("Kv/Set", "key:'k' value:'2'").await;
    let ann = cluster.nodes[1].with_token(Some(&token));
    ann.expect::<()>(&call("Kv/Delete", "key:'k'")).await;
    for protocol in PROTOCOLS {
        let page: v1::ChangesResponse =
            Client { endpoint: ann.clone(), protocol }.ok("History/Changes", "key:'k'").await;
        assert_eq!(page.changes.iter().map(|change| &*change.user).collect::<Vec<_>>(), ["ann", "root", ""]);
    }
}

#[tokio::test]
async fn a_diff_lists_the_keys_that_differ() {
    for protocol in PROTOCOLS {
        let (_cluster, client) = Client::start(1, protocol).await;
        client.write_script().await;
        client.set("app/c", "1").await;
        let all = ["app/a 1>2", "app/b 1>-", "app/d ->1"];
        for (request, expected, more, period) in [
            ("prefix:'app/' from_revision:3", &all[..], false, (3, 8)),
            ("prefix:'app/' from_revision:3 limit:2", &all[..2], true, (3, 8)),
            ("prefix:'app/' from_revision:3 start_after:'app/b'", &all[2..], false, (3, 8)),
            ("prefix:'app/' from_revision:3 start_after:'z'", &[], false, (3, 8)),
            ("key:'app/a' from_revision:3 start_after:'app/a'", &[], false, (3, 8)),
            ("from_revision:4 to_revision:5", &all[1..2], false, (4, 5)),
            ("key:'app/a' from_revision:3 keys_only:true", &["app/a >"], false, (3, 8)),
            ("end:'app/c' since_ms:3600000", &["app/a ->2"], false, (1, 8)),
            ("since_time_ms:9999999999999", &[], false, (8, 8)),
        ] {
            let page: v1::DiffResponse = client.ok("History/Diff", request).await;
            let diffs: Vec<_> =
                page.diffs.iter().map(|diff| transition(&diff.key, &diff.before, &diff.after)).collect();
            assert_eq!(diffs, expected, "{request}");
            assert_eq!((page.more, (page.from_revision, page.to_revision)), (more, period), "{request}");
        }
    }
}

#[tokio::test]
async fn binary_keys_and_values_are_listed_and_restored() {
    for protocol in PROTOCOLS {
        let (_cluster, client) = Client::start(1, protocol).await;
        client.write("Kv/Set", r"key_bytes:'\xff' value_bytes:'\xfe'").await;
        client.write("Kv/Delete", r"key_bytes:'\xff'").await;
        let page: v1::ChangesResponse = client.ok("History/Changes", r"key_bytes:'\xff' values:true").await;
        let change = &page.changes[0];
        let before = page.changes[0].before.as_ref().expect("a value");
        assert_eq!((&*change.key_bytes, &*before.value_bytes), (&[0xff][..], &[0xfe][..]));
        assert_eq!(*client.undo("revision:3").await[1].keys[0].key_bytes, [0xff]);
    }
}

#[tokio::test]
async fn contradictory_requests_and_future_revisions_are_rejected() {
    for protocol in PROTOCOLS {
        let (_cluster, client) = Client::start(1, protocol).await;
        client.write_script().await;
        for method in ["History/Changes", "History/Diff", "History/Undo"] {
            for request in [
                "key:'a' prefix:'a' from_revision:2",
                "key:'a' from_revision:2 since_ms:1",
                "key:'a' since_ms:1 since_time_ms:1",
                "key:'a' from_revision:3 to_revision:2",
            ] {
                client.fails(method, request, "INVALID_REQUEST").await;
            }
            client.fails(method, "key:'a' from_revision:8", "FUTURE_REVISION").await;
            client.fails(method, "key:'a' from_revision:2 to_revision:8", "FUTURE_REVISION").await;
        }
        for (method, request) in [
            ("Kv/Txn", "success{get{key:'a' revision:2}}"),
            ("Kv/Txn", "failure{txn{success{list{revision:2}}}}"),
            ("History/Changes", "page_token:'next'"),
            ("History/Diff", "key:'a'"),
            ("History/Undo", "key:'a'"),
            ("History/Undo", "from_revision:2"),
            ("History/Undo", "revision:3 from_revision:2"),
            ("History/Undo", "revision:3 to_revision:3"),
            ("History/SetLimit", "limit_bytes:1048575"),
            ("History/Compact", ""),
        ] {
            let failure = client.fails(method, request, "INVALID_REQUEST").await;
            assert_eq!(failure.outcome(), Some("not-applied"), "{method} {request}");
        }
        for (method, request, outcome) in [
            ("Kv/Get", "key:'a' revision:8", None),
            ("Kv/List", "revision:18446744073709551615", None),
            ("History/Changes", "page_token:'0-8.0'", None),
            ("History/Undo", "revision:8", Some("not-applied")),
            ("History/Compact", "revision:8", Some("not-applied")),
        ] {
            let failure = client.fails(method, request, "FUTURE_REVISION").await;
            assert_eq!((failure.code, failure.outcome()), (Code::OutOfRange, outcome), "{method} {request}");
        }
    }
}

#[tokio::test]
async fn a_compaction_keeps_its_revision_and_discards_what_that_deleted() {
    for protocol in PROTOCOLS {
        let (_cluster, client) = Client::start(2, protocol).await;
        client.set("kept", "1").await;
        client.set("password", "secret").await;
        assert_eq!(client.write("Kv/Delete", "key:'password'").await, 4);
        client.set("kept", "2").await;
        client.write("History/Compact", "revision:4").await;

        for (method, request) in [
            ("Kv/Get", "key:'password' revision:3"),
            ("Kv/List", "revision:3"),
            ("History/Changes", "from_revision:2"),
            ("History/Diff", "from_revision:3"),
            ("History/Undo", "revision:4"),
            ("History/Compact", "revision:4"),
            ("Kv/Watch", "from_revision:3 no_coalesce:true"),
        ] {
            let failure = client.fails(method, request, "COMPACTED").await;
            assert_eq!((failure.code, failure.oldest_revision), (Code::OutOfRange, Some(4)), "{method}");
        }
        assert_eq!(client.value_at("kept", 4).await, "1");
        assert_eq!(client.list("revision:4").await.len(), 1);
        assert_eq!(client.changes("values:true").await.0, ["5 kept 1>2", "4 password ?>-"]);
        let page: v1::ChangesResponse = client.ok("History/Changes", "").await;
        assert_eq!(page.compacted_through, 3);
        let status: v1::HistoryStatusResponse = client.ok("History/Status", "").await;
        assert_eq!((status.oldest_revision, status.compacted_revision), (4, 4));

        let watch: v1::WatchResponse =
            client.ok("Kv/Watch", "from_revision:4 prev_kv:true no_coalesce:true").await;
        let deletion = &watch.events[0];
        assert_eq!((deletion.r#type(), &deletion.prev_kv), (v1::event::Type::Delete, &None));
    }
}

#[tokio::test]
async fn a_flood_of_large_values_evicts_only_its_own_history() {
    for protocol in PROTOCOLS {
        let (_cluster, client) = Client::start(1, protocol).await;
        client.set("quiet", "1").await;
        client.set("quiet", "2").await;
        client.flood().await;
        assert_eq!(client.value_at("quiet", 2).await, "1");
        assert_eq!(client.changes("key:'quiet' values:true").await.0, ["3 quiet 1>2", "2 quiet ->1"]);

        let failure = client.fails("Kv/Get", "key:'flood' revision:4", "COMPACTED").await;
        let oldest = failure.oldest_revision.expect("the oldest revision");
        assert!(client.value_at("flood", oldest).await.starts_with(&format!("{:04}", oldest - 4)));
        client.fails("Kv/List", &format!("revision:{}", oldest - 1), "COMPACTED").await;
        client.fails("History/Diff", "from_revision:4", "COMPACTED").await;
        // Keys and metadata outlive the values.
        assert_eq!(client.list("revision:4 keys_only:true").await.len(), 2);
        client.ok::<()>("History/Diff", "from_revision:4 keys_only:true").await;
        let (changes, _) = client.changes("key:'flood' values:true to_revision:5").await;
        assert_eq!(changes, ["5 flood ?>?", "4 flood ->?"]);

        let status: v1::HistoryStatusResponse = client.ok("History/Status", "").await;
        assert_eq!((status.limit_bytes, status.default_limit), (1 << 20, false));
        assert!((1..=1 << 20).contains(&status.size_bytes) && status.oldest_time_ms > 0, "{status:?}");
        client.write("History/SetLimit", "").await;
        let status: v1::HistoryStatusResponse = client.ok("History/Status", "").await;
        assert_eq!((status.limit_bytes, status.default_limit), (288 << 20, true));
    }
}

#[tokio::test]
async fn a_user_who_may_write_all_keys_may_compact_but_not_set_the_limit() {
    for protocol in PROTOCOLS {
        let (mut cluster, client) = Client::start(1, protocol).await;
        client.write_script().await;
        cluster.enable_auth().await;
        let writer = client.with_token(&cluster.add_user("writer", "keys{write:true}").await);
        writer.write("History/Compact", "revision:2").await;
        writer.fails("History/SetLimit", "limit_bytes:1048576", "PERMISSION_DENIED").await;
        let operator = client.with_token(&cluster.add_user("operator", "operator:true").await);
        operator.write("History/Compact", "revision:3").await;
    }
}

#[tokio::test]
async fn large_page_has_one_meaning_in_every_method() {
    let cluster = Cluster::start(1, |_| {}).await;
    let node = &cluster.nodes[0];
    for id in 1..=1001 {
        let grant = format!("id:{id} ttl_ms:3600000 lock:'k{id}' lock_value:'v'");
        node.expect::<()>(&call("Lease/Grant", &grant)).await;
    }
    let cases = [
        ("Kv/List", "", "kvs"),
        ("Kv/List", "revision:1002", "kvs"),
        ("History/Changes", "from_revision:1", "changes"),
        ("History/Diff", "from_revision:1", "diffs"),
        ("Lease/List", "", "leases"),
    ];
    for method in crate::api::call::methods() {
        let is_tested = cases.iter().any(|(name, ..)| call(name, "").method == method);
        assert_eq!(method.input().get_field_by_name("large_page").is_some(), is_tested, "{}", method.name());
    }
    for (method, request, field) in cases {
        for (size, expected) in [("", 1000), ("large_page:true", 1001), ("large_page:true limit:5", 5)] {
            let call = call(method, &format!("{request} {size}"));
            let page = node.send(Protocol::Grpc, &call).await.expect("a page");
            let items = page.get_field_by_name(field).and_then(|items| items.as_list().map(<[_]>::len));
            assert_eq!(items, Some(expected), "{call}");
        }
    }
}

#[tokio::test]
async fn each_large_range_of_a_transaction_is_complete_although_the_client_pauses() {
    let cluster = Cluster::start(1, |_| {}).await;
    let node = &cluster.nodes[0];
    let value = "v".repeat(100_000);
    for key in (0..80).flat_map(|number| [format!("a/{number}"), format!("b/{number}")]) {
        node.expect::<()>(&call("Kv/Set", &format!("key:'{key}' value:'{value}'"))).await;
    }
    let ranges =
        "success{request_range{key:'a/' range_end:'a0'}} success{request_range{key:'b/' range_end:'b0'}}";
    let mut responses = node.open(Protocol::Http, &call("etcd.KV/Txn", ranges)).await.expect("a response");
    // A node keeps a view for 100 ms. Nothing shows when it has dropped it.
    tokio::time::sleep(std::time::Duration::from_millis(500)).await;
    let response: lograft_proto::etcd::etcdserverpb::TxnResponse =
        responses.next().await.expect("a whole response").transcode_to().expect("its type");
    let bytes: Vec<_> =
        response.responses.iter().map(|range| prost::Message::encoded_len(range) / value.len()).collect();
    assert_eq!(bytes, [80, 80]);
}
