use super::*;
use crate::v1::write_blocker::Reason;

/// The status of node `id` in a healthy three-node cluster led by n1.
fn node(id: u64) -> v1::StatusResponse {
    let member = |id: u64| v1::Member {
        id,
        name: format!("n{id}"),
        client_urls: vec![format!("http://n{id}:2379")],
        incarnation: id,
        ..Default::default()
    };
    v1::StatusResponse {
        header: Some(v1::Header { cluster_id: 7, node_id: id, term: 3, ..Default::default() }),
        name: format!("n{id}"),
        role: if id == 1 { "leader" } else { "follower" }.to_owned(),
        leader_id: 1,
        members: vec![member(1), member(2), member(3)],
        version: "1".to_owned(),
        ..Default::default()
    }
}

fn without_leader(id: u64) -> v1::StatusResponse {
    v1::StatusResponse { leader_id: 0, role: "pre-candidate".to_owned(), ..node(id) }
}

fn blocked(id: u64, reason: Reason) -> v1::StatusResponse {
    let blocker = v1::WriteBlocker { reason: reason.into(), message: "why".to_owned() };
    v1::StatusResponse { write_blockers: vec![blocker], ..node(id) }
}

type Answer = (String, Result<v1::StatusResponse, Error>);

fn at_home(status: v1::StatusResponse) -> Answer {
    (format!("{}:2379", status.name), Ok(status))
}

fn refused(at: &str) -> Answer {
    (at.to_owned(), Err(Error::BadConnection(format!("{at}: Connection refused"))))
}

/// Returns the warnings and errors, one per line, each prefixed with its grade.
fn found(answers: &[Answer]) -> String {
    let findings = diagnose(&Inquiry::named(answers)).into_iter().filter(|finding| finding.grade > Grade::Ok);
    findings.map(|finding| format!("{:?} {}\n", finding.grade, finding.text)).collect()
}

#[track_caller]
fn assert_found(answers: &[Answer], fragments: &[&str]) {
    let found = found(answers);
    let line = found.lines().find(|line| fragments.iter().all(|fragments| line.contains(fragments)));
    assert!(line.is_some(), "no line has {fragments:?}:\n{found}");
}

#[test]
fn a_healthy_cluster_has_no_problems() {
    let answers = [at_home(node(1)), at_home(node(2)), at_home(node(3)), at_home(node(2))];
    assert_eq!(found(&answers), "");
    assert_eq!(leader(&Inquiry::named(&answers)), Some(("n1".to_owned(), 3)));
    assert!(is_settled(&Inquiry::named(&answers)));
}

#[test]
fn a_member_that_is_not_ready_is_reported_once() {
    let not_ready = |status| v1::StatusResponse { not_ready: "why".to_owned(), ..status };
    for (third, expected) in [
        (not_ready(node(3)), "Error n3 is not ready (why)"),
        (v1::StatusResponse { last_index: 1_000_000, ..not_ready(node(3)) }, "Error n3 is not ready (why)"),
        (not_ready(without_leader(3)), "Error n3 knows no leader"),
        (not_ready(blocked(3, Reason::ShuttingDown)), "Error n3 rejects writes"),
    ] {
        let found = found(&[at_home(node(1)), at_home(node(2)), at_home(third)]);
        assert!(found.starts_with(expected) && found.lines().count() == 1, "{found}");
    }
    let leaderless = [1, 2, 3].map(|id| at_home(not_ready(without_leader(id))));
    assert!(!found(&leaderless).contains("not ready"), "{}", found(&leaderless));
}

#[test]
fn nodes_of_two_clusters_are_distinguished() {
    let mut other = node(1);
    other.header.as_mut().unwrap().cluster_id = 8;
    let answers = [at_home(node(1)), ("elsewhere:2379".to_owned(), Ok(other))];
    assert_found(&answers, &["Error", "2 clusters", "7 has n1 at n1:2379", "8 has n1 at elsewhere:2379"]);
}

#[test]
fn a_double_bootstrap_is_not_mistaken_for_a_removal() {
    let with_incarnation = |pinned_to: u64, mut status: v1::StatusResponse| {
        for member in &mut status.members {
            member.pinned = true;
            member.incarnation = pinned_to;
        }
        at_home(status)
    };
    let mut earlier = v1::StatusResponse { configuration_index: 9, ..without_leader(3) };
    earlier.members.remove(1);
    let answers = [with_incarnation(2, node(1)), with_incarnation(2, node(2)), with_incarnation(1, earlier)];
    assert_found(&answers, &["Error n1 and n3 belong to two separate instances"]);
    assert!(!found(&answers).contains("removed"));
}

#[test]
fn a_member_that_knows_no_leader_is_named_with_the_reason() {
    let mut cut_off = without_leader(3);
    let error = "the node's certificate has expired".to_owned();
    cut_off.others = vec![v1::OtherMember { name: "n1".to_owned(), status: None, error }];
    let answers = [at_home(node(1)), at_home(node(2)), at_home(cut_off)];
    assert_found(
        &answers,
        &["Error n3 knows no leader", "n1 leads", "n3 cannot reach n1: the node's certificate"],
    );
    assert!(!is_settled(&Inquiry::named(&answers)), "an election looks the same");
}

#[test]
fn a_leader_that_was_replaced_and_does_not_know_it_is_cut_off() {
    let mut old = node(2);
    old.leader_id = 2;
    old.role = "leader".to_owned();
    old.header.as_mut().unwrap().term = 2;
    assert_found(&[at_home(old), at_home(node(1))], &["Error n2 still follows n2", "n1 leads in term 3"]);
}

#[test]
fn a_voter_that_is_down_is_started_before_it_is_replaced() {
    let answers = [at_home(node(1)), at_home(node(2)), refused("n3:2379")];
    assert_found(&answers, &["Error n3 does not answer", "start it", "`lograft member replace n3`"]);
    // The voter is also reported as down if only another member queried it.
    let error = "Connection refused".to_owned();
    let others = vec![v1::OtherMember { name: "n3".to_owned(), status: None, error }];
    let answers = [at_home(v1::StatusResponse { others, ..node(1) })];
    assert_found(
        &answers,
        &["Error n3 does not answer n1 (Connection refused): start n3, or, if it is running"],
    );
    // n2 was not queried.
    assert!(!found(&answers).contains("n2"), "{}", found(&answers));
}

#[test]
fn no_replacement_is_advised_without_a_quorum() {
    let answers = [at_home(without_leader(1)), refused("n2:2379"), refused("n3:2379")];
    assert_found(&answers, &["Error quorum is lost", "there is no leader", "bring back n2 or n3"]);
    assert!(!found(&answers).contains("member replace"), "the members cannot change");
    // The leader has not noticed the loss of quorum yet.
    let answers = [at_home(node(1)), refused("n2:2379"), refused("n3:2379")];
    assert_found(&answers, &["Error n1 leads, but only 1 of 3 voters answered", "bring back n2 or n3"]);
    assert!(!is_settled(&Inquiry::named(&answers)));
}

#[test]
fn a_node_that_reaches_no_peer_may_be_partitioned() {
    let mut cut_off = without_leader(3);
    cut_off.members.iter_mut().for_each(|member| member.client_urls.clear());
    let silent = |name: &str| v1::OtherMember {
        name: name.to_owned(),
        status: None,
        error: "connection closed".to_owned(),
    };
    cut_off.others = vec![silent("n1"), silent("n2")];
    let answers = [at_home(cut_off), refused("n1:2379")];
    assert_found(&answers, &["Error n3 cannot reach a majority", "start n1 or n2, or, if they are running"]);
    assert_found(&answers, &["Error n1:2379 does not answer", "may belong to n1 or n2"]);
}

#[test]
fn one_leaderless_node_implies_nothing_about_the_other_members() {
    assert_found(&[at_home(without_leader(1))], &["Error n1: no leader is known", "2 of 3 voters must run"]);
    let answers = [at_home(without_leader(1)), at_home(without_leader(2))];
    assert_found(&answers, &["Error there is no leader, although 2 of 3 voters run"]);
}

#[test]
fn an_expired_certificate_calls_for_renewal_and_not_for_replacement() {
    let expired = Error::Tls("n2:2379: the node's certificate has expired".to_owned(), TlsFailure::Expired);
    let answers = [at_home(node(1)), ("n2:2379".to_owned(), Err(expired)), at_home(node(3))];
    assert_found(&answers, &["Error n2 cannot be reached", "has expired", "`lograft cert node`"]);
    assert!(!found(&answers).contains("replace n2"));

    let with_expiry = |certificate_expires, ca_expires| {
        let audience = "peers".to_owned();
        let ports = vec![v1::PortStatus { audience, certificate_expires, ca_expires, ..Default::default() }];
        [at_home(v1::StatusResponse { ports, clock_ms: 100_000, ..node(1) })]
    };
    assert_found(&with_expiry(99, 101), &["Error n1 cannot use TLS for peers"]);
    assert_found(&with_expiry(101, 99), &["Error n1 cannot use TLS for peers"]);
    assert!(!found(&with_expiry(101, 0)).contains("TLS"));
}

#[test]
fn an_unreachable_address_is_an_error_only_if_the_user_gave_it() {
    let others = vec![v1::OtherMember { name: "n2".to_owned(), status: Some(node(2)), error: String::new() }];
    let n1 = at_home(v1::StatusResponse { others, ..node(1) });
    let answers = [n1.clone(), refused("n2:2379")];
    assert_found(&answers, &["Error n2 is running, but is unreachable from here at n2:2379"]);
    let mut asked = Inquiry::named(&answers);
    asked[1].is_named = false;
    let grades: Vec<_> = diagnose(&asked).into_iter().map(|finding| finding.grade).collect();
    assert_eq!(grades.first(), Some(&Grade::Warning), "it may be in a network of its own");
    assert_found(
        &[n1, refused("mistyped:2379")],
        &["Error mistyped:2379 does not answer", "no member advertises this client address"],
    );
}

#[test]
fn remaining_members_are_queried_at_their_client_urls() {
    let answers = [at_home(node(1)), refused("n2:2379")];
    assert_eq!(unasked(&Inquiry::named(&answers)), ["n3:2379"]);
}

#[test]
fn a_node_that_was_removed_and_still_runs_is_named() {
    let mut members = node(1).members;
    members.pop();
    let now = v1::StatusResponse { members, configuration_index: 9, ..node(1) };
    assert_found(
        &[at_home(now), at_home(without_leader(3))],
        &["Error n3 at n3:2379 was removed", "stop it"],
    );
}

#[test]
fn a_joining_node_with_an_old_configuration_is_not_reported_as_removed() {
    let new = blocked(4, Reason::DiskFull);
    assert_eq!(found(&[at_home(new)]).lines().count(), 1, "only its disk is full");
}

#[test]
fn a_learner_that_lags_or_does_not_run_is_named() {
    let learner = |incarnation| v1::Member {
        id: 4,
        name: "n4".to_owned(),
        client_urls: vec!["http://n4:2379".to_owned()],
        learner: true,
        added_index: 5,
        incarnation,
        ..Default::default()
    };
    let mut leader = node(1);
    leader.members.push(learner(4));
    leader.commit_index = 20_000;
    leader.applied_index = 20_000;
    let lagging = v1::StatusResponse { members: leader.members.clone(), applied_index: 5, ..node(4) };
    let answers = [at_home(leader.clone()), at_home(lagging)];
    assert_found(&answers, &["Warning n4 lags by 19995 entries"]);
    leader.members[3].progress = "snapshot".to_owned();
    let new = v1::StatusResponse { members: leader.members.clone(), commit_index: 0, ..node(4) };
    assert_found(
        &[at_home(leader.clone()), at_home(new)],
        &["Warning n4 is a non-voting learner", "the log of the leader"],
    );
    assert_found(
        &[at_home(leader.clone()), refused("n4:2379")],
        &["Error n4 does not answer", "start it", "a non-voting learner"],
    );
    leader.members[3] = learner(0);
    assert_found(&[at_home(leader), refused("n4:2379")], &["Error n4 was added, but has not started yet"]);
}

#[test]
fn a_node_that_rejects_the_request_is_not_reported_as_down() {
    let denied = ("n2:2379".to_owned(), Err(Error::Denied("permission denied".to_owned())));
    assert_found(&[denied], &["Error n2:2379 runs", "as an observer or an operator"]);
    let new = ("n2:2379".to_owned(), Err(Error::Failed("this node is new, and waits for n1".to_owned())));
    assert_found(&[new], &["Error n2:2379 runs", "waits for n1"]);
}

#[test]
fn every_write_blocker_is_reported_as_an_error() {
    for reason in [Reason::ShuttingDown, Reason::QuorumDiskFull, Reason::AuditLog, Reason::Unspecified] {
        assert_found(&[at_home(blocked(1, reason))], &["Error n1 rejects writes: why"]);
    }
    assert_found(&[at_home(blocked(1, Reason::CommitStalled))], &["Error n1 commits no writes: why", "MTU"]);
}

#[test]
fn deleting_keys_is_advised_only_if_they_fill_the_disk() {
    let advice = |data_dir_bytes, keys| {
        let disk_usage =
            Some(v1::DiskUsage { used_bytes: 100_000_000, data_dir_bytes, replaced: Vec::new() });
        found(&[at_home(v1::StatusResponse { disk_usage, keys, ..blocked(1, Reason::DiskFull) })])
    };
    assert!(advice(90_000_000, 5).contains("its data takes 90 MB and other files 10 MB: delete keys"));
    assert!(advice(10_000_000, 5).contains("other files 90 MB: remove other files"));
    assert!(advice(90_000_000, 0).contains("MB: enlarge the file system"));
}

#[test]
fn a_replaced_directory_on_a_full_disk_is_named() {
    let replaced = vec![v1::ReplacedDirectory { name: "replaced-7".to_owned(), size_bytes: 60_000_000 }];
    let disk_usage = Some(v1::DiskUsage { used_bytes: 100_000_000, data_dir_bytes: 40_000_000, replaced });
    let status = v1::StatusResponse { disk_usage, ..blocked(1, Reason::DiskFull) };
    assert_found(&[at_home(status)], &["replaced-7 in the data directory takes 60 MB"]);
}

#[test]
fn members_that_cannot_reach_each_other_are_pointed_to_initial_cluster() {
    let moved = |id: u64| {
        let error = "Connection refused".to_owned();
        let other = |other| v1::OtherMember { name: format!("n{other}"), status: None, error: error.clone() };
        let others = (1..=3).filter(|other| *other != id).map(other).collect();
        at_home(v1::StatusResponse { others, ..without_leader(id) })
    };
    for asked in 1..=3 {
        assert_found(&(1..=asked).map(moved).collect::<Vec<_>>(), &["Error", "--initial-cluster"]);
    }
}

#[test]
fn problems_in_the_status_of_a_node_become_findings() {
    let full = blocked(1, Reason::DiskFull);
    assert_found(&[at_home(full)], &["Error the disk of n1 is full"]);
    let stuck = blocked(1, Reason::DiskStuck);
    assert_found(&[at_home(stuck)], &["Error the disk of n1 does not finish a flush"]);
    let latencies = vec![v1::StageLatency { stage: "flush".to_owned(), p99_us: 120_000 }];
    assert_found(
        &[at_home(v1::StatusResponse { latencies, ..node(1) })],
        &["Warning the disk of n1 is slow", "120ms"],
    );
    let hashed = |id, hash: &str| at_home(v1::StatusResponse { state_hash: hash.into(), ..node(id) });
    assert_found(&[hashed(1, "one"), hashed(2, ""), hashed(3, "other")], &["Error n1 and n3 differ"]);
    let newer = v1::StatusResponse { version: "2".to_owned(), ..node(2) };
    assert_found(
        &[at_home(node(1)), at_home(newer)],
        &["Warning the nodes run different versions (1 and 2): finish the upgrade"],
    );
    let mut leader = node(1);
    leader.members[2].data_loss_count = 1;
    assert_found(&[at_home(leader)], &["Error the disk of n3 has lost data", "`lograft member replace n3`"]);
    let mut even = node(1);
    even.members.pop();
    assert_found(&[at_home(even)], &["Warning 2 voters tolerate no more failures than 1"]);
}

#[test]
fn clock_skew_is_measured_from_one_node() {
    let at = |id, clock_ms| v1::StatusResponse { clock_ms, ..node(id) };
    let other = |status: v1::StatusResponse| v1::OtherMember {
        name: status.name.clone(),
        status: Some(status),
        error: String::new(),
    };
    let seen = |others| at_home(v1::StatusResponse { others, ..at(1, 100_000) });
    let answers = [seen(vec![other(at(2, 100_900)), other(at(3, 42_000))])];
    assert_found(&answers, &["Warning the clock of n3 is 58s behind that of n2"]);
    assert_eq!(found(&[seen(vec![other(at(2, 100_900))])]), "");
    // Separate queries are not compared, because the second may have been made much later.
    assert_eq!(found(&[at_home(at(1, 100_000)), at_home(at(2, 105_000))]), "");
}

#[test]
fn a_member_at_an_unexpected_address_is_reported_with_that_address() {
    let mut leader = v1::StatusResponse { commit_index: 1, ..node(1) };
    leader.members[2].peer_urls = vec!["http://old:2380".to_owned()];
    let error = "Connection refused".to_owned();
    leader.others = vec![v1::OtherMember { name: "n3".to_owned(), status: None, error }];
    let answers = [at_home(leader.clone()), at_home(node(2)), at_home(node(3))];
    assert_found(
        &answers,
        &[
            "Warning n3 is running, but n1 cannot reach n3 at http://old:2380",
            "`lograft member update n3 URL`",
        ],
    );
    let answers = [at_home(leader), at_home(node(2)), at_home(without_leader(3))];
    assert_found(&answers, &["Error n3 knows no leader", "n1 cannot reach n3 at http://old:2380"]);
}

#[test]
fn stopping_the_rejected_duplicate_process_is_advised() {
    let mut leader = node(1);
    leader.members[2].copy_urls = vec!["http://copy:2379".to_owned()];
    let copy = ("copy:2379".to_owned(), Ok(without_leader(3)));
    let answers = [copy, at_home(leader), at_home(node(2))];
    assert_found(
        &answers,
        &["Error two processes run as n3", "at http://copy:2379: stop that process permanently"],
    );
    assert_eq!(found(&answers).lines().count(), 1, "{}", found(&answers));
}

#[test]
fn each_endpoint_of_a_member_must_follow_the_leader() {
    let copy = ("copy:2379".to_owned(), Ok(without_leader(3)));
    let mut answers = [at_home(node(1)), at_home(node(2)), at_home(node(3)), copy];
    for _ in 0..2 {
        assert_found(&answers, &["Error n3 at copy:2379 knows no leader", "n1 leads"]);
        assert!(!is_settled(&Inquiry::named(&answers)), "an election looks the same");
        answers.reverse();
    }
}

#[test]
fn a_data_directory_is_compared_with_what_its_cluster_knows() {
    let answers = [at_home(node(1)), at_home(node(2)), at_home(node(3))];
    let asked = Inquiry::named(&answers);
    let added_at = |added_index, cluster, id, incarnation| {
        let found = check_data_dir(&asked, "DIR", cluster, id, incarnation, added_index);
        let found = found.expect("nodes have answered");
        (found.grade, found.text)
    };
    let found = |cluster, id, incarnation| added_at(0, cluster, id, incarnation);
    assert_eq!(found(7, 3, 3).0, Grade::Ok);
    let (grade, text) = found(7, 3, 33);
    assert!(
        grade == Grade::Error
            && text.contains(
                "not the data directory that the cluster has on record for \
    n3"
            ),
        "{text}"
    );
    let (grade, text) = found(7, 4, 4);
    assert!(
        grade == Grade::Error && text.contains("no longer a member") && !text.contains("delete"),
        "{text}"
    );
    let (grade, text) = added_at(120, 7, 4, 4);
    assert!(grade == Grade::Warning && text.contains("keep the directory"), "they may lag: {text}");
    assert!(found(8, 3, 3).1.contains("belongs to cluster 8"));
    assert_eq!(check_data_dir(&[], "DIR", 7, 3, 3, 0), None);
}

#[test]
fn a_replacement_that_has_not_run_yet_is_named_once() {
    let error = "Connection refused".to_owned();
    let others = vec![v1::OtherMember { name: "n3".to_owned(), status: None, error }];
    let mut leader = v1::StatusResponse { others, commit_index: 1, ..node(1) };
    let new =
        v1::Member { id: 9, name: "n3".to_owned(), added_index: 5, learner: true, ..Default::default() };
    leader.members[2] = new;
    let answers = [at_home(leader), at_home(node(2)), refused("n3:2379")];
    assert_found(
        &answers,
        &["Error n3 was added, but has not started yet", "`replace` printed", "a new data directory"],
    );
    assert_eq!(found(&answers).matches("Error").count(), 1, "{}", found(&answers));
}

#[test]
fn memory_is_a_problem_only_if_the_data_or_a_member_nears_its_limit() {
    let with_memory = |id, limit_mib: u64, data_mib: u64| {
        let memory = v1::MemoryStatus {
            limit_bytes: limit_mib << 20,
            data_bytes: data_mib << 20,
            history_bytes: (120 - data_mib) << 20,
            data_limit_bytes: 90 << 20,
            own_data_limit_bytes: 90 << 20,
            ..Default::default()
        };
        v1::StatusResponse { memory: Some(memory), ..node(id) }
    };
    let uneven = [at_home(with_memory(1, 512, 1)), at_home(with_memory(2, 256, 1))];
    assert_eq!(found(&uneven), "");
    let findings = diagnose(&Inquiry::named(&uneven));
    assert!(findings.iter().any(|finding| finding.text.starts_with("n2 is the smallest voter")));

    let full = [1, 2, 3].map(|id| {
        at_home(v1::StatusResponse {
            memory: with_memory(id, 256, 91).memory,
            ..blocked(id, Reason::MemoryFull)
        })
    });
    assert_found(&full, &["Error", "91 MiB of 90 MiB"]);
    assert_eq!(found(&full).lines().count(), 1);

    assert_found(&[at_home(with_memory(1, 0, 1))], &["Warning", "n1 does not know", "--memory-limit"]);

    let mut status = with_memory(1, 256, 80);
    assert_found(&[at_home(status.clone())], &["Warning", "80 MiB", "beyond 90 MiB"]);

    status.memory.as_mut().unwrap().used_bytes = 240 << 20;
    status.members[2].waits_for = "more memory: it needs 230 MiB".to_owned();
    status.members[2].lacks_memory = true;
    let answers = [at_home(status)];
    assert_found(&answers, &["n1 is short of memory", "240 MiB of 256 MiB"]);
    assert_found(&answers, &["learner n3", "230 MiB"]);
}

#[test]
fn the_linked_troubleshooting_sections_exist() {
    let page = concat!(env!("CARGO_MANIFEST_DIR"), "/../../docs/guide/troubleshooting.md");
    let page = std::fs::read_to_string(page).unwrap();
    for section in [
        NO_MAJORITY,
        NO_LEADER,
        COMMIT_STALLED,
        CORRUPTION,
        STATES_DIFFER,
        TWO_CLUSTERS,
        LOG_CORRUPT,
        DIRECTORY_LOST,
        DISK_FULL,
        MEMORY_FULL,
        AUDIT_LOG,
        DISK_SLOW,
        CERTIFICATE_EXPIRED,
    ] {
        assert!(page.contains(&format!("\n## {section}\n")), "{section}");
    }
}

#[test]
fn each_stage_of_an_upgrade_has_its_next_step() {
    // The cluster's level, the level that each member supports, and whether n3 is down.
    for (feature_level, supported, is_down, state, step) in [
        (0, [7, 7, 7], false, UpgradeState::Current, "wait until"),
        (6, [6, 6, 6], false, UpgradeState::Current, "restart the members with lograft 0.8"),
        (6, [6, 7, 6], false, UpgradeState::Mixed, "restart n1, n3 with lograft 0.8"),
        (6, [6, 7, 6], true, UpgradeState::Blocked, "start n3 before"),
        (6, [7, 7, 7], true, UpgradeState::Blocked, "start n3 before"),
        (
            6,
            [7, 7, 7],
            false,
            UpgradeState::Ready,
            "lograft 0.7; otherwise the cluster finalizes by itself after 3 h",
        ),
        (7, [7, 7, 7], false, UpgradeState::Current, "none"),
    ] {
        let mut answers = [1, 2, 3].map(|id| {
            let auto_finalize_in_ms = Some((6 - id) * 3_600_000);
            let mut status = v1::StatusResponse { feature_level, auto_finalize_in_ms, ..node(id) };
            for (member, level) in status.members.iter_mut().zip(supported) {
                member.feature_level = level;
            }
            at_home(status)
        });
        if is_down {
            answers[2] = refused("n3:2379");
        }
        let upgrade = upgrade(&Inquiry::named(&answers)).unwrap();
        assert!(upgrade.state == state && upgrade.next_step.contains(step), "{upgrade:?}");
        assert_eq!(
            found(&answers).contains("Warning the upgrade is not finalized"),
            state != UpgradeState::Current
        );
    }
}

#[test]
fn finalizing_is_not_advised_on_doubtful_evidence() {
    for (mut status, step) in [
        (v1::StatusResponse { finalizing: true, ..node(1) }, "do not roll back"),
        (blocked(1, Reason::Corrupt), "first resolve"),
        (blocked(1, Reason::DiskFull), "first resolve"),
        (node(1), "`lograft upgrade` shows"),
    ] {
        status.feature_level = 3;
        status.members.iter_mut().for_each(|member| member.feature_level = 4);
        assert_found(&[at_home(status)], &["the upgrade is not finalized", step]);
    }
}

#[test]
fn an_upgrade_is_advised_for_a_member_downgraded_too_far() {
    let at_level = |id, feature_level| {
        let mut status = v1::StatusResponse { feature_level, ..node(id) };
        status.members.iter_mut().for_each(|member| member.feature_level = feature_level);
        at_home(status)
    };
    let answers = [at_level(1, 9), at_level(2, 9), at_level(3, 8)];
    assert_found(&answers, &["Error n3 runs version 1 with feature level 8", "uses 9", "a newer lograft"]);
}

#[test]
fn in_the_middle_of_a_removal_the_voters_that_stay_need_a_majority_of_their_own() {
    let removing_n3 = |id| {
        let mut status = without_leader(id);
        status.members[2].leaving = true;
        at_home(status)
    };
    let answers = [removing_n3(1), refused("n2:2379"), removing_n3(3)];
    assert_found(&answers, &["Error quorum is lost", "2 of 2 voters must run", "bring back n2"]);
    assert!(!found(&answers).contains("member replace"), "the members cannot change");
}

#[test]
fn members_that_trust_different_cas_are_named() {
    for (audience, flag) in [("clients", "--trusted-ca-file"), ("peers", "--peer-trusted-ca-file")] {
        let trusting = |id, ca_hash: &str| {
            let port =
                v1::PortStatus { audience: audience.into(), ca_hash: ca_hash.into(), ..Default::default() };
            at_home(v1::StatusResponse { ports: vec![port], ..node(id) })
        };
        let answers =
            |[n1, n2, n3]: [&str; 3]| [trusting(1, n1), trusting(2, n2), trusting(3, n3), trusting(1, n1)];
        assert_eq!(found(&answers(["", "", ""])), "");
        assert_eq!(found(&answers(["a", "a", "a"])), "");
        assert_found(&answers(["a", "", "a"]), &["Warning", flag, "is missing on n2,"]);
        assert_eq!(found(&answers(["a", "", "a"])).lines().count(), 1);
        assert_found(&answers(["a", "b", "a"]), &["Warning", flag, "(n1 and n3 versus n2)"]);
        assert_eq!(found(&answers(["a", "b", ""])).lines().count(), 2);
    }
}

#[test]
fn corruption_is_an_error_until_it_is_repaired_and_then_a_warning_for_a_week() {
    let after = |days: u64, kind: &str, repaired| {
        let incidents = vec![v1::Incident { kind: kind.to_owned(), repaired, ..Default::default() }];
        [at_home(v1::StatusResponse { incidents, clock_ms: days * 86_400_000, ..node(1) })]
    };
    assert_found(&after(8, "log", false), &["Error", "n1 is repairing", "replace this disk"]);
    assert_found(&after(6, "divergence", true), &["Warning", "n1 has repaired", "memory"]);
    assert!(!found(&after(8, "log", true)).contains("corruption"));
}

fn rejoining(at: &str, reason: &str) -> Answer {
    (at.to_owned(), Err(Error::Rejoining(format!("rejoining: {reason}"))))
}

#[test]
fn only_repeated_replacements_are_a_problem() {
    const DAY_MS: u64 = 86_400_000;
    let replaced_on = |days: [u64; 2]| {
        let mut leader = v1::StatusResponse { clock_ms: 30 * DAY_MS, ..node(1) };
        leader.members[2].rejoin_times_ms = days.map(|day| day * DAY_MS).to_vec();
        [at_home(leader)]
    };
    let once = replaced_on([1, 29]);
    assert_eq!(found(&once), "");
    let notice = Finding::ok("n3 lost its data directory, and was replaced 24 h ago").for_member("n3");
    assert!(diagnose(&Inquiry::named(&once)).contains(&notice));
    assert_found(&replaced_on([28, 29]), &["Warning n3 lost", "volume is persistent"]);
}

#[test]
fn a_waiting_node_is_reported_once_with_the_leaders_reason() {
    let mut leader = node(1);
    leader.members[2].rejoin_waits_for = "why".to_owned();
    let answers = [at_home(leader.clone()), at_home(node(2)), rejoining("n3:2379", "why")];
    assert_found(&answers, &["Error a node named n3", "rejoining: why"]);
    assert_eq!(found(&answers).lines().count(), 1);

    assert_found(&[at_home(leader), at_home(node(3))], &["Warning a node named n3", "rejoining: why"]);
}

#[test]
fn a_waiting_node_does_not_count_toward_the_quorum() {
    let answers = [at_home(without_leader(1)), refused("n2:2379"), rejoining("n3:2379", "no quorum")];
    assert_found(&answers, &["Error quorum is lost", "bring back n2 or n3 with its original data directory"]);
    assert_found(&answers, &["Error n3 has an empty data directory", "rejoining: no quorum"]);
    assert!(!found(&answers).contains("member replace"), "the members cannot change");
}

#[test]
fn a_waiting_node_refers_to_the_guide_once() {
    let section = crate::see("A data directory is lost");
    let answers = [at_home(without_leader(1)), rejoining("n3:2379", &format!("no quorum{section}"))];
    assert_eq!(found(&answers).matches(&section).count(), 1);
}
