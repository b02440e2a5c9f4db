//! The decisions of the chart's Jobs. An object of Kubernetes is its JSON, which is null if it does not exist.

use lograft_client::v1;
use serde::Deserialize;
use serde_json::{Map, Value};

use super::{Release, Wanted};

/// What an installation, upgrade or rollback is about to apply.
#[derive(Clone, Debug, Default, Deserialize)]
#[serde(rename_all = "camelCase")]
pub struct Change {
    selector: Map<String, Value>,
    storage_size: String,
    storage_class: String,
    /// Identifies the pod template. The StatefulSet has the hash of its own in an annotation.
    template_hash: String,
    /// Whether `recoverFrom` is set.
    pub(super) recovers: bool,
    /// The name of the Job that sets the members.
    pub(super) members_job: String,
}

/// What the nodes report.
#[derive(Debug, Default)]
pub(super) struct Survey {
    /// The status of each ready node. A node is ready only if the cluster has a quorum.
    pub(super) ready: Vec<v1::StatusResponse>,
    /// Whether any node has responded, ready or not.
    pub(super) has_response: bool,
}

impl Survey {
    /// Whether there is a quorum, and every ready node has exactly these members, as voters.
    pub(super) fn has_members(&self, wanted: &Wanted) -> bool {
        let is_wanted = |member: &v1::Member| wanted.contains_key(&member.name) && !member.learner;
        let agrees = |members: &[v1::Member]| members.len() == wanted.len() && members.iter().all(is_wanted);
        !self.ready.is_empty() && self.ready.iter().all(|status| agrees(&status.members))
    }

    /// Whether the Job cannot reach pods that Kubernetes counts as ready.
    pub(super) fn is_unreachable(&self, set: &Value) -> bool {
        !self.has_response && set["status"]["readyReplicas"].as_u64() > Some(0)
    }

    /// The voters in the newest configuration; none without a quorum.
    fn voters(&self) -> Vec<&v1::Member> {
        let newest = self.ready.iter().max_by_key(|status| status.configuration_index);
        newest.iter().flat_map(|status| &status.members).filter(|member| !member.learner).collect()
    }
}

const UNREACHABLE: &str = "pods are ready, but this Job cannot reach their port 2381: allow that traffic";

/// Refuses what Kubernetes would reject only after other objects have changed.
pub(super) fn check_immutable_fields(change: &Change, set: &Value, first_pod: &Value) -> Result<(), String> {
    let labels = &first_pod["metadata"]["labels"];
    let keeps_selector = match set["spec"]["selector"]["matchLabels"].as_object() {
        Some(selector) => *selector == change.selector,
        // A StatefulSet that was deleted without its pods can come back only with a selector that matches them.
        None => first_pod.is_null() || change.selector.iter().all(|(key, value)| labels[key] == *value),
    };
    if !keeps_selector {
        let needed = !change.selector.contains_key("app");
        return Err(format!("the selector of the existing pods cannot change: set legacySelector={needed}"));
    }

    let claim = &set["spec"]["volumeClaimTemplates"][0]["spec"];
    let Some(size) = claim["resources"]["requests"]["storage"].as_str() else { return Ok(()) };
    let class = claim["storageClassName"].as_str().unwrap_or_default();
    let is_resized =
        matches!((bytes(size), bytes(&change.storage_size)), (Some(old), Some(new)) if old != new);
    if is_resized || class != change.storage_class {
        return Err(format!(
            "an upgrade cannot change the volumes: keep storage.size={size} and storage.className={class:?}, or \
             see `lograft help kubernetes grow-the-volumes`"
        ));
    }
    Ok(())
}

/// Parses the usual forms of a quantity. Kubernetes rewrites them, such as `1024Mi` to `1Gi`.
fn bytes(quantity: &str) -> Option<u64> {
    let base: f64 = if quantity.ends_with('i') { 1024.0 } else { 1000.0 };
    let (number, unit) = quantity.split_at(quantity.find(char::is_alphabetic).unwrap_or(quantity.len()));
    let units = ["", "", "k", "Ki", "M", "Mi", "G", "Gi", "T", "Ti"];
    let power = units.iter().position(|known| *known == unit)? / 2;
    Some((number.parse::<f64>().ok()? * base.powi(power as i32)).round() as u64)
}

/// Refuses a change that would cost a cluster its quorum, or could never finish. It refuses nothing without a quorum.
pub(super) fn check_members(
    release: &Release,
    change: &Change,
    set: &Value,
    nodes: &Survey,
) -> Result<(), String> {
    if nodes.is_unreachable(set) {
        return Err(UNREACHABLE.to_owned());
    }
    let voters = nodes.voters();
    if voters.is_empty() {
        return Ok(());
    }
    let wanted = &release.members;
    let kept: Vec<_> = voters.iter().filter(|voter| wanted.contains_key(&voter.name)).collect();

    let wants_tls = wanted.values().any(|url| url.is_tls());
    let uses_tls = kept.iter().any(|voter| voter.peer_urls.iter().all(|url| url.starts_with("https://")));
    if uses_tls && !wants_tls {
        return Err("TLS cannot be turned off once a member uses it: keep tls.secretName".to_owned());
    }
    // The rollout would wait for the new pods, and the Job that adds them would wait for TLS at the old ones.
    if wants_tls && !uses_tls && kept.len() < wanted.len() {
        return Err("turn TLS on and raise `replicas` in separate upgrades".to_owned());
    }

    // Kubernetes stops the surplus pods while they still vote, and a rollout stops one more at a time.
    let ready = kept.iter().filter(|voter| nodes.ready.iter().any(|node| node.name == voter.name)).count();
    let restarts = set["metadata"]["annotations"]["lograft/template-hash"] != change.template_hash
        || set["status"]["currentRevision"] != set["status"]["updateRevision"];
    let running = ready.saturating_sub(usize::from(restarts));
    if kept.len() < voters.len() && running * 2 <= voters.len() {
        let list: Vec<_> = wanted.iter().map(|(name, url)| format!("{name}={url}")).collect();
        return Err(format!(
            "only {running} of {} voters would keep running, which is not a quorum. Lower `replicas` in smaller \
             steps, while all pods are ready and nothing else changes. Or first remove the members: kubectl exec \
             {}-0 -- /lograft member set --yes {}",
            voters.len(),
            release.name,
            list.join(",")
        ));
    }
    Ok(())
}

/// Whether this StatefulSet has had a healthy cluster. Each successful change creates the ConfigMap `state` anew.
pub(super) fn is_established(set: &Value, state: &Value) -> bool {
    // The times have a fixed width, and are in UTC.
    let [set, state] = [set, state].map(|object| object["metadata"]["creationTimestamp"].as_str());
    set.is_some() && state >= set
}

/// Says why the members do not equal the list, and what to do.
pub(super) fn explain_mismatch(release: &Release, set: &Value, nodes: &Survey) -> String {
    let name = &release.name;
    if nodes.is_unreachable(set) {
        return UNREACHABLE.to_owned();
    }
    if nodes.ready.is_empty() {
        return format!(
            "no member is ready: `kubectl describe pod {name}-0` and `kubectl logs {name}-0` say why. Kept volumes \
             need a quorum of their members, so raise `replicas` if you have lowered it. To start without any \
             data, delete the StatefulSet and all its volume claims: the next installation then resets {name}-state"
        );
    }
    let voters: Vec<_> = nodes.voters().iter().map(|voter| voter.name.as_str()).collect();
    format!(
        "the members do not equal `replicas`: the voters are {}. Correct what this log reports, and repeat the \
         upgrade: kubectl logs -l app.kubernetes.io/instance={name},app.kubernetes.io/component=members",
        voters.join(", ")
    )
}

#[cfg(test)]
mod tests {
    use lograft_config::parse_members;
    use serde_json::json;

    use super::*;

    fn release(scheme: &str, replicas: usize) -> Release {
        let list: Vec<_> = (0..replicas).map(|pod| format!("kv-{pod}={scheme}://kv-{pod}:2380")).collect();
        let members = parse_members(&list.join(",")).unwrap();
        Release { name: "kv".to_owned(), domain: String::new(), members }
    }

    /// A cluster of `voters` members, of which the pods with these ordinals are ready.
    fn nodes(scheme: &str, voters: usize, ready: &[usize]) -> Survey {
        let member = |(name, url): (String, lograft_net::HttpUrl)| v1::Member {
            name,
            peer_urls: vec![url.to_string()],
            ..Default::default()
        };
        let members: Vec<_> = release(scheme, voters).members.into_iter().map(member).collect();
        let status = |pod| v1::StatusResponse {
            name: format!("kv-{pod}"),
            members: members.clone(),
            ..Default::default()
        };
        Survey { ready: ready.iter().map(status).collect(), has_response: true }
    }

    fn set() -> Value {
        json!({
            "metadata": {"annotations": {"lograft/template-hash": "same"}},
            "spec": {
                "selector": {"matchLabels": {"app": "kv"}},
                "volumeClaimTemplates": [{"spec": {"resources": {"requests": {"storage": "1536Mi"}}}}],
            },
            "status": {"currentRevision": "a", "updateRevision": "a", "readyReplicas": 3},
        })
    }

    fn no_change() -> Change {
        Change {
            selector: Map::from_iter([("app".to_owned(), json!("kv"))]),
            storage_size: "1536Mi".to_owned(),
            template_hash: "same".to_owned(),
            ..Change::default()
        }
    }

    #[test]
    fn lowering_replicas_must_leave_a_running_quorum() {
        let lower = |voters, ready: &[usize], replicas| {
            check_members(&release("http", replicas), &no_change(), &set(), &nodes("http", voters, ready))
        };
        assert_eq!(lower(5, &[0, 1, 2, 3, 4], 3), Ok(()));
        assert_eq!(lower(3, &[0, 1], 2), Ok(()));
        assert!(lower(5, &[0, 2, 3, 4], 3).is_err());
        assert!(lower(2, &[0, 1], 1).is_err());
        assert!(lower(3, &[0, 1, 2], 1).unwrap_err().ends_with("member set --yes kv-0=http://kv-0:2380"));
        assert_eq!(lower(1, &[0], 1), Ok(()), "the members were removed first");
        assert_eq!(lower(3, &[], 1), Ok(()), "there is no quorum to lose");
    }

    #[test]
    fn a_rollout_takes_one_more_voter_only_from_a_cluster_that_shrinks() {
        let all = nodes("http", 5, &[0, 1, 2, 3, 4]);
        let restart = Change { template_hash: "other".to_owned(), ..no_change() };
        assert!(check_members(&release("http", 3), &restart, &set(), &all).is_err());
        assert_eq!(check_members(&release("http", 4), &restart, &set(), &all), Ok(()));
        assert_eq!(check_members(&release("http", 1), &restart, &set(), &nodes("http", 1, &[0])), Ok(()));

        let mut rolling = set();
        rolling["status"]["updateRevision"] = json!("b");
        assert!(check_members(&release("http", 3), &no_change(), &rolling, &all).is_err());
    }

    #[test]
    fn tls_is_turned_on_by_itself_and_never_off() {
        let apply = |from, to, replicas| {
            check_members(&release(to, replicas), &no_change(), &set(), &nodes(from, 3, &[0, 1, 2]))
        };
        assert_eq!(apply("http", "https", 3), Ok(()));
        assert_eq!(apply("https", "https", 5), Ok(()));
        assert!(apply("http", "https", 5).unwrap_err().contains("separate upgrades"));
        assert!(apply("https", "http", 3).unwrap_err().contains("TLS cannot be turned off"));
    }

    #[test]
    fn ready_pods_that_do_not_respond_are_not_a_lost_quorum() {
        let silent = Survey::default();
        assert!(check_members(&release("http", 1), &no_change(), &set(), &silent).is_err());
        assert_eq!(check_members(&release("http", 1), &no_change(), &Value::Null, &silent), Ok(()));
    }

    #[test]
    fn the_selector_must_match_the_stateful_set_or_its_orphaned_pods() {
        let standard = Change { selector: Map::from_iter([("name".to_owned(), json!("kv"))]), ..no_change() };
        let old_pod = json!({"metadata": {"labels": {"app": "kv"}}});
        let new_pod = json!({"metadata": {"labels": {"app": "kv", "name": "kv"}}});
        assert!(check_immutable_fields(&standard, &set(), &new_pod).unwrap_err().ends_with("=true"));
        assert!(check_immutable_fields(&standard, &Value::Null, &old_pod).is_err());
        assert_eq!(check_immutable_fields(&standard, &Value::Null, &new_pod), Ok(()));
        assert_eq!(check_immutable_fields(&standard, &Value::Null, &Value::Null), Ok(()));
    }

    #[test]
    fn the_volumes_cannot_change_but_their_size_may_be_written_differently() {
        let check = |size: &str, class: &str| {
            let change =
                Change { storage_size: size.to_owned(), storage_class: class.to_owned(), ..no_change() };
            check_immutable_fields(&change, &set(), &Value::Null)
        };
        for size in ["1536Mi", "1.5Gi", "1610612736", "1610612736000m", "1.610612736e9"] {
            assert_eq!(check(size, ""), Ok(()), "{size}");
        }
        assert!(check("1536M", "").is_err());
        assert!(check("1536Mi", "fast").is_err());
    }

    #[test]
    fn every_ready_node_must_have_exactly_the_wanted_voters() {
        let wanted = release("http", 3).members;
        assert!(nodes("http", 3, &[0, 1]).has_members(&wanted));
        assert!(!nodes("http", 3, &[]).has_members(&wanted));
        assert!(!nodes("http", 5, &[0, 1, 2]).has_members(&wanted));

        let mut joining = nodes("http", 3, &[0]);
        joining.ready[0].members[2].learner = true;
        assert!(!joining.has_members(&wanted));
        let mut split = nodes("http", 3, &[1, 2]);
        split.ready.extend(nodes("http", 1, &[0]).ready);
        assert!(!split.has_members(&wanted));
    }

    #[test]
    fn a_state_that_is_older_than_the_stateful_set_is_that_of_an_earlier_installation() {
        let created = |time: &str| json!({"metadata": {"creationTimestamp": time}});
        let set = created("2027-01-02T00:00:00Z");
        assert!(is_established(&set, &created("2027-01-02T00:00:09Z")));
        assert!(!is_established(&set, &created("2027-01-01T00:00:00Z")));
        assert!(!is_established(&set, &Value::Null));
    }
}
