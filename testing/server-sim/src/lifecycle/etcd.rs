//! Changes members through etcd's API, as an installer does: it reads the list, and repeats a call until the list is
//! right.

use lograft_proto::etcd::etcdserverpb as pb;
use tokio::time::timeout;

use crate::keys::etcd::connect;
use crate::sleep_ms;

/// How long one attempt may take.
const ATTEMPT: std::time::Duration = std::time::Duration::from_secs(8);

/// What is to become of the member at a peer URL.
#[derive(Clone, Debug)]
pub(super) enum Goal {
    Added { is_learner: bool },
    Promoted,
    MovedTo(String),
    Removed,
}

/// Tries each endpoint in turn until the goal is reached.
pub(super) async fn pursue(endpoints: Vec<String>, url: String, goal: Goal) {
    for endpoint in endpoints.iter().cycle() {
        if timeout(ATTEMPT, attempt(endpoint, &url, &goal)).await == Ok(Some(true)) {
            return;
        }
        sleep_ms(100).await;
    }
}

/// Returns whether the goal was reached before this attempt.
async fn attempt(endpoint: &str, url: &str, goal: &Goal) -> Option<bool> {
    let etcd = connect(endpoint).await?;
    let list = etcd
        .call::<pb::MemberListResponse>("Cluster/MemberList", pb::MemberListRequest { linearizable: true });
    let mut found = list.await.ok()?.members.into_iter().filter(|member| member.peer_ur_ls == [url]);
    let member = found.next().map(|member| (member.id, member.is_learner));
    assert_eq!(found.next(), None, "a repeated call has added {url} twice");
    let result: Result<(), _> = match (goal.clone(), member) {
        (Goal::Added { is_learner }, None) => {
            etcd.call(
                "Cluster/MemberAdd",
                pb::MemberAddRequest { peer_ur_ls: vec![url.to_owned()], is_learner },
            )
            .await
        }
        (Goal::Promoted, Some((id, true))) => {
            etcd.call("Cluster/MemberPromote", pb::MemberPromoteRequest { id }).await
        }
        (Goal::MovedTo(url), Some((id, _))) => {
            etcd.call("Cluster/MemberUpdate", pb::MemberUpdateRequest { id, peer_ur_ls: vec![url] }).await
        }
        (Goal::Removed, Some((id, _))) => {
            etcd.call("Cluster/MemberRemove", pb::MemberRemoveRequest { id }).await
        }
        (Goal::Promoted, None) => panic!("the member at {url} is lost"),
        (Goal::Added { .. } | Goal::Promoted, Some(_)) | (Goal::MovedTo(_) | Goal::Removed, None) => {
            return Some(true);
        }
    };
    tracing::info!(?goal, ?result, "called etcd's API");
    Some(false)
}
