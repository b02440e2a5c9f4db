//! Undo: its plan, its transactions, and what it refuses.

use lograft::proto::v1;

use super::{Client, PROTOCOLS};
use crate::api::call::call;

impl Client {
    /// Runs an undo, and returns all of its responses.
    pub(super) async fn undo(&self, request: &str) -> Vec<v1::UndoResponse> {
        let opened = self.endpoint.open(self.protocol, &call("History/Undo", request)).await;
        let mut stream = opened.expect(request);
        let mut responses = Vec::new();
        let mut reported = 0;
        loop {
            let response = stream.next().await.expect(request);
            let response: v1::UndoResponse = response.transcode_to().expect("an UndoResponse");
            assert_eq!(response.keys.is_empty(), responses.is_empty(), "only the first response has no keys");
            reported += response.keys.len() as u64;
            let is_last = reported == response.total_keys;
            responses.push(response);
            if is_last {
                stream.expect_end().await;
                return responses;
            }
        }
    }

    async fn revision(&self) -> u64 {
        self.ok::<v1::HistoryStatusResponse>("History/Status", "").await.header.expect("a header").revision
    }
}

/// Formats the keys of an undo as `ACTION KEY`.
fn actions(responses: &[v1::UndoResponse]) -> Vec<String> {
    let keys = responses.iter().flat_map(|response| &response.keys);
    keys.map(|key| format!("{} {}", key.action().as_str_name(), key.key)).collect()
}

#[tokio::test]
async fn a_small_undo_is_one_revision_that_can_itself_be_undone() {
    for protocol in PROTOCOLS {
        let (_cluster, client) = Client::start(2, protocol).await;
        client.write_script().await;
        let before = client.pairs().await;
        let request = "prefix:'app/' from_revision:3";
        let plan = client.undo(&format!("{request} dry_run:true")).await;
        assert_eq!(actions(&plan), ["RESTORE app/a", "CREATE app/b", "DELETE app/d"]);
        assert_eq!((plan[0].from_revision, plan[0].to_revision, plan[0].atomic), (3, 7, true));
        assert_eq!(client.revision().await, 7);

        let done = client.undo(request).await;
        assert_eq!(actions(&done), actions(&plan));
        assert_eq!((done.len(), done[1].header.expect("a header").revision), (2, 8));
        assert_eq!(client.pairs().await, ["app/a=1", "app/b=1", "app/c=1", "other=1"]);

        for rerun in [request, "prefix:'app/' from_revision:3 to_revision:7"] {
            assert_eq!(client.undo(rerun).await[0].total_keys, 0);
        }
        assert_eq!(
            actions(&client.undo("revision:8").await),
            ["RESTORE app/a", "DELETE app/b", "CREATE app/d"]
        );
        assert_eq!((client.pairs().await, client.revision().await), (before, 9));

        let without_keys = client.undo("from_revision:8 to_revision:9").await;
        assert_eq!(actions(&without_keys), actions(&plan), "a period with both ends needs no keys");

        client.undo(r"start:'\0' since_ms:3600000").await;
        assert_eq!(client.list("").await, []);
    }
}

#[tokio::test]
async fn a_deletion_can_be_listed_and_undone_after_a_flood_of_small_changes_elsewhere() {
    let (_cluster, client) = Client::start(1, PROTOCOLS[0]).await;
    client.write("History/SetLimit", "limit_bytes:1048576").await;
    client.set("app/a", "1").await;
    client.set("app/b", "2").await;
    let deletion = client.write("Kv/DeleteRange", "prefix:'app/'").await;
    client.set_many(0..12_000, 4).await;
    client.fails("Kv/List", &format!("revision:{deletion} prefix:'many/'"), "COMPACTED").await;
    let period = format!("from_revision:{} to_revision:{deletion}", deletion - 1);
    assert_eq!(client.changes(&period).await.0.len(), 2);
    assert_eq!(client.changes("prefix:'app/' since_ms:3600000").await.0.len(), 4);
    assert_eq!(
        actions(&client.undo(&format!("revision:{deletion}")).await),
        ["CREATE app/a", "CREATE app/b"]
    );
}

#[tokio::test]
async fn a_large_undo_takes_several_transactions_and_restores_every_value() {
    for protocol in PROTOCOLS {
        let (_cluster, client) = Client::start(1, protocol).await;
        client.set_many(0..10_100, 16).await;
        let before = client.pairs().await;
        let revision = client.write("Kv/DeleteRange", "prefix:'many/'").await;
        let done = client.undo(&format!("revision:{revision}")).await;
        assert_eq!(
            done.iter().map(|response| response.keys.len()).collect::<Vec<_>>(),
            [&[0][..], &[1000; 10], &[100]].concat()
        );
        assert!(!done[0].atomic);
        assert_eq!((client.pairs().await, client.revision().await), (before, revision + 11));
    }
}

#[tokio::test]
async fn a_key_that_changed_or_had_a_lease_is_reported_and_left_alone() {
    for protocol in PROTOCOLS {
        let (_cluster, client) = Client::start(1, protocol).await;
        for (lease, key) in [(7, "k/early"), (8, "k/late"), (9, "k/leased")] {
            client.ok::<()>("Lease/Grant", &format!("id:{lease} ttl_ms:3600000")).await;
            client.write("Kv/Set", &format!("key:'{key}' value:'old' lease:{lease}")).await;
        }
        let from = client.set("k/busy", "old").await;
        let to = client.write("Kv/DeleteRange", "prefix:'k/'").await;
        client.ok::<()>("Lease/Revoke", "id:7").await;
        let plan = client.undo(&format!("prefix:'k/' from_revision:{from} dry_run:true")).await;
        assert_eq!((plan[0].to_revision, plan[0].skips_leased_keys), (to, Some(true)));
        let busy = client.undo(&format!("key:'k/busy' from_revision:{from} dry_run:true")).await;
        assert_eq!(busy[0].skips_leased_keys, Some(false));
        let leased =
            ["SKIP_LEASE_EXPIRED k/early", "SKIP_LEASE_EXPIRED k/late", "SKIP_LEASE_EXPIRED k/leased"];
        assert_eq!(actions(&plan), [&["CREATE k/busy"][..], &leased].concat());

        client.set("k/busy", "new").await;
        client.ok::<()>("Lease/Revoke", "id:8").await;
        let period = format!("from_revision:{from} to_revision:{to}");
        let done = client.undo(&format!("prefix:'k/' {period}")).await;
        assert_eq!(actions(&done), [&["SKIP_CHANGED k/busy"][..], &leased].concat());

        // A key that is named by itself returns if its lease still exists.
        assert_eq!(
            actions(&client.undo(&format!("key:'k/late' {period}")).await),
            ["SKIP_LEASE_EXPIRED k/late"]
        );
        assert_eq!(actions(&client.undo(&format!("key:'k/leased' {period}")).await), ["CREATE k/leased"]);
        assert_eq!(client.pairs().await, ["k/busy=new", "k/leased=old"]);
        assert_eq!(client.list("prefix:'k/leased'").await[0].lease, 9);
    }
}

#[tokio::test]
async fn an_undo_restores_what_was_permanent_deletes_no_leased_key_and_reports_lost_deadlines() {
    for protocol in PROTOCOLS {
        let (mut cluster, client) = Client::start(1, protocol).await;
        cluster.enable_auth().await;
        let role = "keys{read:true write:true}";
        let ann = client.with_token(&cluster.add_user("ann", role).await);
        let bob = client.with_token(&cluster.add_user("bob", role).await);
        let set = async |request: &str| ann.write("Kv/Set", request).await;
        for id in [7, 8] {
            ann.ok::<()>("Lease/Grant", &format!("id:{id} ttl_ms:3600000")).await;
        }
        for key in ["deleted", "edited", "refreshed", "replaced"] {
            set(&format!("key:'k/{key}' value:'old' ttl_ms:3600000")).await;
        }
        set("key:'k/revoked' value:'old' lease:8").await;
        set("key:'k/to-lease' value:'old'").await;
        let from = set("key:'k/to-ttl' value:'old'").await;

        ann.write("Kv/Delete", "key:'k/deleted'").await;
        set("key:'k/edited' value:'new' keep_lease:true").await;
        set("key:'k/new-lease' value:'new' lease:7").await;
        set("key:'k/new-ttl' value:'new' ttl_ms:3600000").await;
        set("key:'k/refreshed' value:'old' ttl_ms:3600000").await;
        set("key:'k/replaced' value:'new'").await;
        set("key:'k/revoked' value:'new' keep_lease:true").await;
        ann.ok::<()>("Lease/Revoke", "id:8").await;
        set("key:'k/to-lease' value:'new' lease:7").await;
        set("key:'k/to-ttl' value:'new' ttl_ms:3600000").await;

        let done = bob.undo(&format!("prefix:'k/' from_revision:{from}")).await;
        assert_eq!(actions(&done[1..2]), ["RESTORE k/edited", "RESTORE k/to-lease", "RESTORE k/to-ttl"]);
        let lost = done[2].keys.iter().filter(|key| key.deadline_lost).map(|key| &*key.key);
        assert_eq!((lost.collect::<Vec<_>>(), done[2].keys.len()), (vec!["k/deleted", "k/replaced"], 6));
        let by_name = ann.undo(&format!("key:'k/new-ttl' from_revision:{from}")).await;
        assert_eq!(actions(&by_name), ["SKIP_LEASE_EXPIRED k/new-ttl"]);

        let ttls: v1::ListTtlsResponse = bob.ok("Lease/ListTtls", "prefix:'k/'").await;
        let kinds = ttls.keys.iter().map(|key| match (key.lease, key.left_ms) {
            (0, None) => "permanent",
            (7, None) => "granted",
            (_, Some(3_000_000..=3_600_000)) => "ttl",
            _ => panic!("{key:?}"),
        });
        let keys: Vec<_> =
            bob.pairs().await.iter().zip(kinds).map(|(pair, kind)| format!("{pair} {kind}")).collect();
        assert_eq!(
            keys,
            [
                "k/edited=old ttl",
                "k/new-lease=new granted",
                "k/new-ttl=new ttl",
                "k/refreshed=old ttl",
                "k/replaced=new permanent",
                "k/to-lease=old permanent",
                "k/to-ttl=old permanent"
            ]
        );
    }
}

#[tokio::test]
async fn an_undo_that_lacks_one_value_changes_nothing() {
    for protocol in PROTOCOLS {
        let (_cluster, client) = Client::start(1, protocol).await;
        client.set("a", "old").await;
        let from = client.set("flood", &"x".repeat(100 << 10)).await;
        client.set("a", "new").await;
        client.flood().await;
        let revision = client.revision().await;
        let failure =
            client.fails("History/Undo", &format!("start:'a' from_revision:{from}"), "COMPACTED").await;
        assert_eq!((failure.outcome(), client.revision().await), (Some("not-applied"), revision));

        let oldest = failure.oldest_revision.expect("the oldest revision");
        assert_eq!(
            actions(&client.undo(&format!("start:'a' from_revision:{oldest}")).await),
            ["RESTORE flood"]
        );
        assert_eq!(actions(&client.undo(&format!("key:'a' from_revision:{from}")).await), ["RESTORE a"]);
    }
}

#[tokio::test]
async fn an_undo_is_refused_before_any_write_if_one_key_is_not_writable() {
    for protocol in PROTOCOLS {
        let (mut cluster, client) = Client::start(1, protocol).await;
        // The protected key comes last, in the second transaction.
        client.set_many(0..1100, 4).await;
        client.set("protected", "1").await;
        let revision = client.write("Kv/DeleteRange", "start:'a'").await;
        cluster.enable_auth().await;
        let role = "keys{read:true} keys{prefix:'many/' write:true}";
        let user = client.with_token(&cluster.add_user("user", role).await);
        for dry_run in [true, false] {
            let request = format!("revision:{revision} dry_run:{dry_run}");
            let failure = user.fails("History/Undo", &request, "PERMISSION_DENIED").await;
            assert_eq!((failure.outcome(), user.revision().await), (Some("not-applied"), revision));
        }
        // Only the keys of the plan must be writable, not the whole range.
        assert_eq!(user.undo(&format!("revision:{revision} end:'p'")).await[0].total_keys, 1100);
        let page: v1::ChangesResponse = user.ok("History/Changes", "limit:1").await;
        assert_eq!(page.changes[0].user, "user");
    }
}

#[tokio::test]
async fn a_lease_id_that_is_granted_again_does_not_revive_the_keys_of_the_earlier_lease() {
    for protocol in PROTOCOLS {
        let (_cluster, client) = Client::start(1, protocol).await;
        client.ok::<()>("Lease/Grant", "id:7 ttl_ms:3600000").await;
        let from = client.write("Kv/Set", "key:'k/earlier' value:'1' lease:7").await;
        client.ok::<()>("Lease/Revoke", "id:7").await;
        client.ok::<()>("Lease/Grant", "id:7 ttl_ms:3600000").await;
        let done = client.undo(&format!("key:'k/earlier' from_revision:{from}")).await;
        assert_eq!(actions(&done), ["SKIP_LEASE_EXPIRED k/earlier"]);

        let from = client.write("Kv/Set", "key:'k/later' value:'1' lease:7").await;
        client.write("Kv/DeleteRange", "prefix:'k/'").await;
        let done = client.undo(&format!("key:'k/later' from_revision:{from}")).await;
        assert_eq!(actions(&done), ["CREATE k/later"]);
        assert_eq!(client.pairs().await, ["k/later=1"]);
    }
}

#[tokio::test]
async fn a_large_undo_stays_within_a_key_quota_that_its_result_satisfies() {
    for protocol in PROTOCOLS {
        let (mut cluster, client) = Client::start(1, protocol).await;
        client.set_many(0..6000, 4).await;
        let before = client.pairs().await;
        let from = client.revision().await;
        // The keys to delete sort after the keys to create.
        client.write("Kv/DeleteRange", "prefix:'many/'").await;
        client.set_many(6000..12_000, 4).await;
        cluster.enable_auth().await;
        let role = "keys{read:true write:true} quota{keys:6000}";
        let user = client.with_token(&cluster.add_user("user", role).await);
        let done = user.undo(&format!("prefix:'many/' from_revision:{from}")).await;
        assert_eq!((done[0].atomic, done[0].total_keys), (false, 12_000));
        assert_eq!(user.pairs().await, before);
    }
}

#[tokio::test]
async fn an_undo_needs_only_its_own_revisions_although_their_tombstones_have_expired() {
    let cluster =
        crate::api::cluster::Cluster::start(1, |config| config.tuning.tombstone_retention_ms = 100).await;
    let client = Client { endpoint: cluster.nodes[0].clone(), protocol: PROTOCOLS[0] };
    cluster.run("History/SetLimit", "limit_bytes:1048576").await;
    for key in ["deleted", "twice", "rewritten", "overwritten", "untouched"] {
        cluster.run("Kv/Set", &format!("key:'app/{key}' value:'old'")).await;
    }
    let from = client.revision().await;
    let first = "success{delete{key:'app/deleted'}} success{set{key:'app/twice' value:'new'}}
        success{delete{key:'app/rewritten'}} success{set{key:'app/overwritten' value:'new'}}";
    cluster.run("Kv/Txn", first).await;
    cluster
        .run("Kv/Txn", "success{delete{key:'app/twice'}} success{set{key:'app/created' value:'new'}}")
        .await;
    cluster.run("Kv/Set", "key:'app/rewritten' value:'later'").await;
    cluster.run("Kv/Delete", "key:'app/overwritten'").await;

    let period = format!("prefix:'app/' from_revision:{from} to_revision:{}", from + 2);
    let busy = format!("key:'busy/key' value:'{}'", "v".repeat(200));
    let has_gap = async || {
        for _ in 0..200 {
            cluster.run("Kv/Set", &busy).await;
        }
        client.endpoint.send(client.protocol, &call("History/Diff", &period)).await.is_err()
    };
    lograft_harness::until("the tombstones have expired", has_gap).await;

    assert_eq!(
        actions(&client.undo(&period).await),
        [
            "DELETE app/created",
            "CREATE app/deleted",
            "CREATE app/twice",
            "SKIP_CHANGED app/overwritten",
            "SKIP_CHANGED app/rewritten"
        ]
    );
    let keys: v1::ListResponse = client.ok("Kv/List", "prefix:'app/'").await;
    let values: Vec<_> = keys.kvs.iter().map(|kv| &*kv.value).collect();
    assert_eq!(values, ["old", "later", "old", "old"]);
}
