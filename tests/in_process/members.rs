//! Membership changes over gRPC and HTTP: which are rejected, and with which error.

use lograft::proto::v1;
use lograft::proto::v1::member_change::Change;
use lograft_harness::in_process::{Cluster, Node};
use lograft_harness::pause;
use serde_json::{Value, json};
use tonic::{Code, Status};

fn add(name: &str, url: &str) -> Value {
    json!({ "add": { "name": name, "peer_urls": [url] } })
}

fn remove(member: &str) -> Value {
    json!({ "remove": { "member": member } })
}

fn promote(member: &str) -> Value {
    json!({ "promote": { "member": member } })
}

fn update(member: &str, url: &str) -> Value {
    json!({ "update": { "member": member, "peer_urls": [url] } })
}

/// Converts a membership change from JSON to its protobuf message.
fn message(change: &Value) -> v1::MemberChange {
    let text = |value: &Value| value.as_str().expect("text").to_owned();
    let urls = |value: &Value| value["peer_urls"].as_array().expect("URLs").iter().map(text).collect();
    let (kind, fields) = change.as_object().and_then(|change| change.iter().next()).expect("one change");
    let change = match kind.as_str() {
        "add" => Change::Add(v1::AddMember {
            name: text(&fields["name"]),
            peer_urls: urls(fields),
            no_auto_promote: false,
        }),
        "remove" => Change::Remove(v1::RemoveMember { member: text(&fields["member"]) }),
        "promote" => Change::Promote(v1::PromoteMember { member: text(&fields["member"]) }),
        "update" => Change::Update(v1::UpdateMember {
            member: text(&fields["member"]),
            peer_urls: urls(fields),
            priority: None,
        }),
        other => panic!("{other}"),
    };
    v1::MemberChange { change: Some(change) }
}

async fn change(node: &Node, changes: &[Value]) -> Result<v1::MemberChangeResponse, Status> {
    let changes = changes.iter().map(message).collect();
    Ok(node.cluster().member_change(v1::MemberChangeRequest { changes }).await?.into_inner())
}

/// Sends invalid changes over gRPC and HTTP. Returns the gRPC code, and the one-line error that both must report.
async fn refused(node: &Node, changes: &[Value]) -> (Code, String) {
    let status = change(node, changes).await.expect_err("the request is rejected");
    let body = json!({ "changes": changes }).to_string();
    let (http_status, body) = node.http("POST", "/v1/members", &body).await;
    let document: Value = serde_json::from_str(&body).expect("JSON");
    assert_eq!(document["message"], status.message(), "gRPC and HTTP must report the same error");
    let expected = if status.code() == Code::InvalidArgument { 400 } else { 412 };
    assert_eq!(http_status, expected, "{body}");
    assert!(!status.message().contains('\n'), "one line: {}", status.message());
    (status.code(), status.message().to_owned())
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn an_invalid_membership_change_is_refused_in_one_line_with_a_remedy() {
    let cluster = Cluster::with(1, 1, &[]).await;
    let node = &cluster.nodes[0];
    while node.status().await.expect("a status").configuration_index == 0 {
        pause().await;
    }
    let n1 = node.status().await.expect("a status").members[0].peer_urls[0].clone();
    change(node, &[add("n2", "http://127.0.0.1:1")]).await.expect("a learner");
    let failed = Code::FailedPrecondition;
    let invalid = Code::InvalidArgument;
    for (changes, code, expected) in [
        (vec![], invalid, "no membership change given: add, promote, remove or update a member"),
        (vec![remove("n9")], failed, "n9 is not a member: the members are "),
        (vec![promote("9")], failed, "9 is not a member: the members are "),
        (vec![update("n9", "http://127.0.0.1:3")], failed, "n9 is not a member: the members are "),
        (
            vec![add("n2", "http://127.0.0.1:3")],
            failed,
            "n2 is already a member at http://127.0.0.1:1: choose another name, or change its URL with `lograft member update`",
        ),
        (vec![add("n3", &n1)], failed, " already"),
        (vec![update("n2", &n1)], failed, " already"),
        (vec![promote("n2")], failed, "too far behind to vote"),
        (vec![promote("n2")], failed, "promote it when it has caught up"),
        (vec![remove("n1")], failed, "the last voter cannot be removed: promote another member first"),
        (vec![remove("n1"), promote("n2")], failed, "promote it when it has caught up"),
        (
            vec![remove("n2"), update("n1", "http://127.0.0.1:3")],
            invalid,
            "a member update cannot be combined with other changes: send it separately",
        ),
        (vec![add("n 3", "http://127.0.0.1:3")], invalid, "is not a valid name: use 1 to 64 letters"),
        (vec![add("n3", "127.0.0.1:3")], invalid, "is not a URL: write http://HOST:PORT"),
    ] {
        let (found, reported) = refused(node, &changes).await;
        assert!(reported.contains(expected), "{changes:?}: {reported:?} does not contain {expected:?}");
        assert_eq!(found, code, "{reported}");
    }
    change(node, &[remove("n2")]).await.expect("the learner is removed");
    let (_, reported) = refused(node, &[remove("n2")]).await;
    assert_eq!(reported, "not changed: n2 is not a member: the members are n1");
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn without_a_majority_no_change_of_the_members_begins() {
    let flags = [("election-timeout", "30s"), ("heartbeat-interval", "100ms"), ("request-timeout", "1s")];
    let mut cluster = Cluster::with(2, 2, &flags).await;
    let leader = cluster.leader().await;
    while !cluster.nodes[leader].status().await.expect("a status").all_pinned {
        pause().await;
    }
    // The leader heard from the follower a moment ago, so it has not yet noticed the loss of its quorum.
    cluster.stop(1 - leader).await;
    let node = &cluster.nodes[leader];
    let before = node.status().await.expect("a status");
    let refused =
        change(node, &[add("n3", "http://127.0.0.1:3")]).await.expect_err("the change needs a quorum");
    assert_eq!(refused.code(), Code::Unavailable, "{refused}");
    assert_eq!(refused.metadata().get("lograft-outcome").expect("an outcome"), "not-applied");
    assert_eq!(node.status().await.expect("a status").configuration_index, before.configuration_index);
    // A serializable member list needs no quorum.
    let list = v1::MemberListRequest { serializable: true };
    let list = node.cluster().member_list(list).await.expect("a list").into_inner();
    assert_eq!(list.members.len(), 2);

    let other = 1 - leader;
    cluster.nodes[other].start().await;
    while change(&cluster.nodes[other], &[add("n3", "http://127.0.0.1:3")]).await.is_err() {
        pause().await;
    }
}
