//! The calls of the web console: folders, search, locks, the caller's identity, and samples.

use std::time::Duration;

use lograft::proto::v1;
use lograft_harness::TIMEOUT;
use prost::Message;
use tokio::time::{sleep, timeout};

use crate::api::call::{Protocol, call};
use crate::api::cluster::Cluster;
use crate::api::endpoint::Endpoint;

/// Returns the response to a request, which must be the same in every encoding.
async fn ask<T: Message + Default>(node: &Endpoint, method: &'static str, request: &str) -> T {
    let mut responses = Vec::new();
    for (protocol, call) in call(method, request).encodings() {
        let response = node.send(protocol, &call).await.expect(request);
        responses.push(response.transcode_to::<T>().expect("the response type").encode_to_vec());
    }
    assert!(responses.windows(2).all(|pair| pair[0] == pair[1]), "{method} {request}");
    T::decode(&responses[0][..]).expect("a valid message")
}

async fn set_all(cluster: &Cluster, keys: impl Iterator<Item = String>) {
    let sets: Vec<_> = keys.map(|key| format!("success{{set{{{key} value:'value'}}}}")).collect();
    for sets in sets.chunks(128) {
        cluster.run("Kv/Txn", &sets.concat()).await;
    }
}

fn names(entries: &[v1::TreeEntry]) -> Vec<String> {
    entries.iter().map(|entry| format!("{}{}", entry.key, entry.key_bytes.escape_ascii())).collect()
}

#[tokio::test]
async fn a_folder_lists_its_keys_and_counts_those_of_its_subfolders() {
    let cluster = Cluster::start(1, |_| {}).await;
    let keys = ["a/", "a/b", "a/b/c", "a/b/d/e", "a/b0", r"a/\xff/x", "b"];
    set_all(&cluster, keys.iter().map(|key| format!("key_bytes:'{key}'"))).await;
    let tree = async |request| ask::<v1::TreeResponse>(&cluster.nodes[0], "Kv/Tree", request).await;

    let all = tree("prefix:'a/'").await;
    assert_eq!(names(&all.entries), ["a/", "a/b", "a/b/", "a/b0", r"a/\xff/"]);
    let sizes: Vec<_> = all.entries.iter().map(|entry| (entry.keys, entry.size_bytes)).collect();
    assert_eq!((&sizes[1..3], all.keys, all.more), (&[(0, 5), (2, 22)][..], 6, false));
    for (request, expected, more) in [
        ("limit:1", &["a/"][..], true),
        ("prefix:'a/' start:'a/b/d/e' limit:2", &["a/b/", "a/b0"], true),
        ("prefix:'a/' start_after:'a/b/'", &["a/b0", r"a/\xff/"], false),
        ("prefix:'a/' start_after:'a/b/' reverse:true", &["a/b", "a/"], false),
        ("prefix:'a/' start:'z'", &[], false),
    ] {
        let page = tree(request).await;
        assert_eq!(
            (names(&page.entries), page.more),
            (expected.iter().map(ToString::to_string).collect(), more)
        );
    }
}

#[tokio::test]
async fn a_search_stops_after_a_bounded_number_of_keys_and_can_be_continued() {
    let cluster = Cluster::start(1, |_| {}).await;
    let padding = "x".repeat(4000);
    let keys = (0..4500).map(|at| format!("key:'{at:04}{padding}'"));
    set_all(&cluster, keys.chain(["key:'z/Needle'", "key:'z/needles'"].map(str::to_owned))).await;
    let search =
        async |request: &str| ask::<v1::SearchResponse>(&cluster.nodes[0], "Kv/Search", request).await;

    let first = search("text:'NEEDLE'").await;
    assert!(first.entries.is_empty() && first.more);
    let second = search(&format!("text:'NEEDLE' start_after:'{}' limit:1", first.last_key)).await;
    assert_eq!(
        (names(&second.entries), second.more, &second.last_key[..]),
        (vec!["z/Needle".into()], true, "z/Needle")
    );
    let last = search("text:'NEEDLE' prefix:'z/' start_after:'z/Needle' limit:1").await;
    assert_eq!((names(&last.entries), last.more), (vec!["z/needles".into()], false));
}

#[tokio::test]
async fn a_user_sees_the_locks_of_their_keys_but_not_the_leases_of_others() {
    let mut cluster = Cluster::start(1, |_| {}).await;
    cluster.enable_auth().await;
    let root = &cluster.nodes[0];
    let token = cluster.add_user("ann", "keys{prefix:'jobs/' write:true}").await;
    let ann = root.with_token(Some(&token));
    for (node, lease, keys) in [(root, 2, &["jobs/a/2", "secret/2"][..]), (&ann, 1, &["jobs/a/1"])] {
        node.expect::<()>(&call("Lease/Grant", &format!("id:{lease} ttl_ms:3600000 name:'l{lease}'"))).await;
        for key in keys {
            node.expect::<()>(&call("Kv/Set", &format!("key:'{key}' lease:{lease}"))).await;
        }
    }
    let queues = async |node| {
        let locks = ask::<v1::LocksResponse>(node, "Lease/Locks", "").await.locks;
        let candidates = locks.into_iter().flat_map(|lock| lock.candidates);
        let candidates = candidates.inspect(|candidate| assert_ne!(candidate.since_ms, 0));
        candidates.map(|one| format!("{} {} {}", one.key, one.lease_name, one.owner)).collect::<Vec<_>>()
    };
    assert_eq!(queues(root).await, ["jobs/a/2 l2 root", "jobs/a/1 l1 ann", "secret/2 l2 root"]);
    assert_eq!(queues(&ann).await, ["jobs/a/2  ", "jobs/a/1 l1 ann"]);

    for protocol in [Protocol::Grpc, Protocol::Http] {
        let caller = ann.send(protocol, &call("Auth/WhoAmI", "")).await.expect("any user may ask");
        let caller: v1::WhoAmIResponse = caller.transcode_to().expect("the response type");
        let role = caller.permissions.expect("the permissions");
        assert_eq!(
            (&caller.user[..], &role.keys[0].prefix[..], role.lease, role.observer),
            ("ann", "jobs/", true, false)
        );
    }
}

#[tokio::test]
async fn only_a_user_who_may_read_a_candidate_sees_its_value() {
    let mut cluster = Cluster::start(1, |_| {}).await;
    cluster.enable_auth().await;
    let root = &cluster.nodes[0];
    root.expect::<()>(&call("Lease/Grant", "id:1 ttl_ms:3600000")).await;
    root.expect::<()>(&call("Kv/Set", "key:'jobs/a/1' value:'leader' lease:1")).await;
    root.expect::<()>(&call("Lease/Grant", "id:2 ttl_ms:3600000")).await;
    root.expect::<()>(&call("Kv/Set", &format!("key:'jobs/a/2' value:'{}' lease:2", "v".repeat(1025)))).await;
    for (user, role, expected) in
        [("ann", "keys{prefix:'jobs/' read:true}", "leader"), ("bob", "keys{prefix:'jobs/' write:true}", "")]
    {
        let token = cluster.add_user(user, role).await;
        let node = root.with_token(Some(&token));
        let locks = ask::<v1::LocksResponse>(&node, "Lease/Locks", "").await.locks;
        assert_eq!(locks[0].candidates[0].value, expected, "{user}");
        assert_eq!(locks[0].candidates[1].value, "", "a large value is omitted");
    }
}

#[tokio::test]
async fn a_page_of_locks_ends_between_two_locks() {
    let cluster = Cluster::start(1, |_| {}).await;
    // One more than fits into a page.
    for lease in 1..=1001 {
        cluster.run("Lease/Grant", &format!("id:{lease} ttl_ms:3600000")).await;
    }
    let keys = [("a", 2), ("b", 1001), ("c", 1)].into_iter();
    set_all(
        &cluster,
        keys.flat_map(|(name, count)| (1..=count).map(move |id| format!("key:'{name}/{id:x}' lease:{id}"))),
    )
    .await;
    for (after, expected) in
        [("", ("a", 2, 2, true)), ("a", ("b", 1000, 1001, true)), ("b", ("c", 1, 1, false))]
    {
        let page: v1::LocksResponse =
            ask(&cluster.nodes[0], "Lease/Locks", &format!("start_after:'{after}'")).await;
        let [lock] = &page.locks[..] else { panic!("{page:?}") };
        assert_eq!((&lock.name[..], lock.candidates.len(), lock.candidate_count, page.more), expected);
    }
}

#[tokio::test]
async fn one_node_returns_the_samples_and_events_of_all_members() {
    let cluster = Cluster::start(3, |_| {}).await;
    let follower = cluster.nodes[1].expect::<v1::WhoAmIResponse>(&call("Auth/WhoAmI", "")).await.node;
    for _ in 0..7 {
        cluster.nodes[1].expect::<()>(&call("Kv/Set", "key:'k' value:'v'")).await;
    }
    cluster.stop(2).await;
    let writes = |node: &v1::NodeSamples| node.samples.iter().map(|sample| sample.writes).sum::<u64>();
    let is_complete = |nodes: &[v1::NodeSamples]| {
        let mut events = nodes.iter().flat_map(|node| &node.events);
        nodes.iter().any(|node| node.name == follower && writes(node) == 7)
            && events.any(|event| event.problem && event.text.contains("does not respond"))
    };
    let recorded = async {
        loop {
            let response: v1::SamplesResponse = cluster.nodes[0].expect(&call("Cluster/Samples", "")).await;
            if is_complete(&response.nodes) {
                return response;
            }
            sleep(Duration::from_millis(100)).await;
        }
    };
    let response = timeout(TIMEOUT, recorded).await.expect("the writes and the stopped member are recorded");
    assert_eq!(response.nodes.iter().filter(|node| !node.error.is_empty()).count(), 1);
    for sample in response.nodes.iter().flat_map(|node| &node.samples) {
        assert!(sample.time_ms % response.interval_ms == 0 && sample.memory_bytes > 0, "{sample:?}");
        assert!(
            sample.free_disk_bytes.is_some() && (sample.writes > 0) == (sample.write_p99_us > 0),
            "{sample:?}"
        );
    }
    let later = call("Cluster/Samples", &format!("since_time_ms:{}", u64::MAX));
    let later: v1::SamplesResponse = cluster.nodes[0].expect(&later).await;
    assert!(later.nodes.iter().all(|node| node.samples.is_empty() && node.events.is_empty()));
}

#[tokio::test]
async fn usage_ranks_folders_up_to_a_depth_and_keys_at_any_depth() {
    let cluster = Cluster::start(1, |_| {}).await;
    set_all(&cluster, ["/r/a", "a/", "a/b/1", "a/b/2", "a0", "z"].iter().map(|key| format!("key:'{key}'")))
        .await;
    cluster.run("Kv/Set", &format!("key:'c/d/e/f' value:'{}'", "v".repeat(99))).await;
    let usage = async |request| ask::<v1::UsageResponse>(&cluster.nodes[0], "Kv/Usage", request).await;
    let all = usage("depth:2").await;
    let folders: Vec<_> = all.folders.iter().map(|one| (&*one.key, one.keys, one.size_bytes)).collect();
    assert_eq!(folders, [("c/", 1, 106), ("c/d/", 1, 106), ("a/", 3, 27), ("a/b/", 2, 20), ("/r/", 1, 9)]);
    let first = usage("limit:1").await;
    assert_eq!(
        ([names(&first.folders), names(&first.largest_keys)].concat().join(" "), first.keys),
        ("c/ c/d/e/f".to_owned(), 7)
    );
    assert_eq!(names(&usage("prefix:'a/'").await.folders), ["a/b/"]);
}
