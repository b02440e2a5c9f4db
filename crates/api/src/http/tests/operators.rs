//! The HTTP endpoints for operators and health probes.

use super::*;

#[tokio::test]
async fn a_backup_is_streamed_with_its_length_and_file_name() {
    let dir = tempfile::tempdir().unwrap();
    let file = lograft_actor::testing::snapshot_file(dir.path(), 30, 20_000);
    let edge = Edge::connect(&Client::with_file(&file, |_| {}));
    let snapshot = edge.send("POST", "/v1/snapshot", "").await.json();
    assert_eq!((&snapshot["index"], &snapshot["keys"]), (&json!(31), &json!(30)));
    assert_eq!(snapshot["size_bytes"], file.size_bytes());
    assert_eq!(snapshot["header"]["term"], 3);
    let backup = edge.get("/v1/backup").await;
    assert_eq!(backup.status(), 200);
    assert_eq!(backup.header("content-type"), "application/x-ndjson");
    assert_eq!(backup.header("x-accel-buffering"), "no");
    assert_eq!(backup.header("content-length"), backup.body.len().to_string());
    let name = "attachment; filename=\"lograft-00000000000000c1-000000000000001f.db\"";
    assert_eq!(backup.header("content-disposition"), name);
    let after = backup.body.as_bytes().strip_prefix(&*std::fs::read(file.path()).unwrap());
    assert!(
        after.is_some_and(|line| line.starts_with(b"{\"backup\":{\"taken_at\":\"20")),
        "it says when it was taken"
    );
    edge.get("/v1/backup?from=1")
        .await
        .assert_invalid("unknown parameter \"from\"; supported parameters: serializable, etcd_format");
}

#[tokio::test]
async fn a_node_without_a_snapshot_returns_an_error() {
    let edge = Edge::new();
    let message = RequestError::NothingApplied.to_string();
    edge.send("POST", "/v1/snapshot", "").await.assert_error(503, Reason::NodeLagging, &message);
    edge.get("/v1/backup").await.assert_error(503, Reason::NodeLagging, &message);
}

#[tokio::test]
async fn leadership_moves_by_a_post() {
    let edge = Edge::new();
    let moved = edge.send("POST", "/v1/leader", "").await;
    assert_eq!(moved.status(), 200);
    assert_eq!(moved.json()["leader_id"], "171");
    assert_eq!(edge.script.seen().pop().unwrap().0, ClientRequest::HandOver { to: None });
    let unknown = edge.send("POST", "/v1/leader?to=n9", "").await;
    unknown.assert_error(
        404,
        Reason::MemberNotFound,
        "no member has the name or id \"n9\": the members are ",
    );
    let error = RequestError::NotHandedOver("n2 has not answered".to_owned());
    edge.script.fail_with(error.clone());
    let refused = edge.send("POST", "/v1/leader", "").await;
    refused.assert_error(412, Reason::TransferFailed, &error.to_string());
    assert_eq!(edge.get("/v1/leader").await.status(), 405);
}

#[tokio::test]
async fn members_are_listed_by_a_get_and_changed_by_a_post() {
    let edge = Edge::new();
    let list = edge.get("/v1/members?serializable").await.json();
    assert_eq!((&list["leader_id"], &list["last_index"]), (&json!("171"), &json!(9)));
    let learner = json!({
        "id": "173", "name": "n3", "peer_urls": ["http://n3:2380"], "client_urls": [], "match_index": 0,
        "progress": "", "learner": true, "leaving": false, "incarnation": "0", "pinned": false, "added_index": 2,
        "feature_level": 0, "no_auto_promote": false, "data_loss_count": 0, "priority": 1,
    });
    assert_eq!(list["members"][2], learner);
    assert_eq!(edge.script.seen().pop().unwrap().0, ClientRequest::Members);

    let body = r#"{"changes":[{"add":{"name":"n4","peer_urls":["http://n4:2380"],"no_auto_promote":true}},
        {"remove":{"member":"n2"}},{"promote":{"member":"173"}}]}"#;
    let changed = edge.send("POST", "/v1/members", body).await;
    assert_eq!((changed.status(), &changed.json()["members"][0]["name"]), (200, &json!("n1")));
    let expected = vec![
        MemberChange::Add {
            name: "n4".to_owned(),
            peer_urls: vec!["http://n4:2380".to_owned()],
            no_auto_promote: true,
        },
        MemberChange::Remove { member: "n2".to_owned() },
        MemberChange::Promote { member: "173".to_owned() },
    ];
    assert_eq!(edge.script.seen().pop().unwrap().0, ClientRequest::ChangeMembers(expected));
    let body = r#"{"changes":[{"update":{"member":"n3","peer_urls":["http://n9:1"]}}]}"#;
    assert_eq!(edge.send("POST", "/v1/members", body).await.status(), 200);

    let error = RequestError::NotChanged("n9 is not a member: the members are n1".to_owned());
    edge.script.fail_with(error.clone());
    let refused = edge.send("POST", "/v1/members", body).await;
    refused.assert_error(412, Reason::MemberChangeRejected, &error.to_string());
    assert_eq!(refused.header("lograft-outcome"), "not-applied");
}

#[tokio::test]
async fn a_malformed_member_change_gets_a_one_line_error() {
    let edge = Edge::new();
    for (body, fragment) in [
        ("", "EOF while parsing"),
        ("[]", "expected an object"),
        ("{}", "missing field `changes`"),
        (r#"{"changes":[{"join":{"name":"n4"}}]}"#, "unknown variant `join`"),
        (r#"{"changes":[{"add":{"name":"n4"}}]}"#, "missing field `peer_urls`"),
        (r#"{"changes":[{"remove":{"member":"n4","force":true}}]}"#, "unknown field `force`"),
        (r#"{"changes":[{"remove":["n4"]}]}"#, "invalid type: sequence, expected an object"),
        (r#"{"changes":[{"remove":{"member":4}}]}"#, "invalid type: integer, expected"),
        (r#"{"changes":[]}"#, "no membership change given: add, promote, remove or update a member"),
        (r#"{"changes":[{"remove":{"member":"-"}}]}"#, "is not a valid member: give a name or an id"),
    ] {
        let refused = edge.send("POST", "/v1/members", body).await;
        let message = refused.json()["message"].as_str().unwrap().to_owned();
        assert_eq!(refused.status(), 400, "{body}: {message}");
        assert!(message.contains(fragment) && !message.contains('\n'), "{body}: {message}");
    }
    let large = edge.send("POST", "/v1/members", "x".repeat((256 << 10) + 1)).await;
    large.assert_error(413, Reason::RequestTooLarge, "the body is 262145 bytes, the limit is 262144");
    let latin = edge.send("POST", "/v1/members", vec![b'{', 0xff]).await;
    latin.assert_invalid("the body is not UTF-8: the byte at offset 1 is invalid");
    edge.send("POST", "/v1/members?to=n1", "{}")
        .await
        .assert_invalid("unknown parameter \"to\"; supported parameters: none");
    assert_eq!(edge.script.seen(), [], "the node is not asked");
}

#[tokio::test]
async fn each_etcd_health_check_has_its_own_path() {
    let edge = Edge::new();
    assert_eq!(edge.get("/readyz/linearizable_read").await.body, "ok\n");
    assert_eq!(edge.get("/readyz/non_learner?verbose").await.body, "[+]non_learner ok\nok\n");
    edge.script.fail_with(RequestError::ReadTimedOut { waited_ms: 5000 });
    edge.script.lose_leader(true);
    let why = lograft_node::health::readiness::NotReady::Unconfirmed;
    let failed = edge.get("/readyz/linearizable_read").await;
    assert_eq!((failed.status(), failed.body), (503, format!("[-]linearizable_read failed: {why}\n")));
    for (path, status) in [
        ("/livez/serializable_read", 200),
        ("/readyz/serializable_read", 200),
        ("/readyz/data_corruption", 200),
        ("/readyz/linearizable_read?exclude=linearizable_read", 200),
        ("/livez/linearizable_read", 404),
        ("/readyz/other", 404),
    ] {
        assert_eq!(edge.get(path).await.status(), status, "{path}");
    }
}

#[tokio::test]
async fn probes_distinguish_liveness_from_readiness() {
    let edge = Edge::new();
    let healthy = "{\"health\":\"true\",\"reason\":\"\"}\n";
    for (path, body) in [("/livez", "ok\n"), ("/readyz", "ok\n"), ("/health", healthy)] {
        let answer = edge.get(path).await;
        assert_eq!((answer.status(), answer.body.as_str()), (200, body), "{path}");
    }
    let versions = json!({ "lograft": "1.2.3", "api": "v1", "etcdserver": "3.5.30", "etcdcluster": "3.5.0" });
    assert_eq!(edge.get("/version").await.json(), versions);

    edge.script.fail_with(RequestError::ReadTimedOut { waited_ms: 5000 });
    edge.script.lose_leader(true);
    let why = lograft_node::health::readiness::NotReady::Unconfirmed;
    assert_eq!(edge.get("/livez").await.status(), 200, "a node without a leader is alive");
    for (path, status) in [
        ("/livez?verbose&exclude=a", 200),
        ("/readyz?exclude=a&exclude=linearizable_read", 200),
        ("/health?exclude=NOSPACE&serializable=true", 200),
        ("/health?exclude=NOSPACE&serializable=false", 503),
    ] {
        assert_eq!(edge.get(path).await.status(), status, "{path}");
    }
    let ready = edge.get("/readyz").await;
    assert_eq!((ready.status(), ready.body), (503, format!("{why}\n")));
    let health = edge.get("/health").await;
    assert_eq!(health.status(), 503);
    assert_eq!(health.json(), json!({ "health": "false", "reason": why.to_string() }));
    let verbose = edge.get("/readyz?verbose").await;
    assert_eq!(verbose.status(), 503);
    let begin = "[+]node n1 (follower)\n[+]applied 8 of 8 committed entries\n";
    let end = format!("[-]ready: {why}\n");
    assert!(verbose.body.starts_with(begin) && verbose.body.ends_with(&end), "{}", verbose.body);
    assert!(verbose.body.contains("\n[-]n1: no leader is known"), "as in `lograft doctor`: {}", verbose.body);
}

#[tokio::test(start_paused = true)]
async fn a_probe_fails_before_a_prober_gives_up() {
    let edge = Edge::new();
    edge.script.hold();
    for path in ["/readyz", "/health"] {
        let begun = tokio::time::Instant::now();
        assert_eq!(edge.get(path).await.status(), 503, "{path}");
        assert!(begun.elapsed().as_millis() < 1000, "{path}");
    }
}

#[tokio::test]
async fn the_status_shows_ids_as_text_and_numbers_as_numbers() {
    let edge = Edge::new();
    let status = edge.get("/v1/status").await.json();
    assert_eq!(status["leader_id"], "171");
    assert_eq!(status["state_hash"], "0000000000000000000000000000beef");
    assert_eq!((&status["role"], &status["last_index"]), (&json!("leader"), &json!(9)));
    edge.script.lose_leader(true);
    assert_eq!(edge.get("/v1/status").await.json().get("leader_id"), None);
}

#[tokio::test]
async fn only_strict_readiness_fails_during_an_alarm() {
    for (has_strict_readiness, status) in [(false, 200), (true, 503)] {
        let client = Client::configured(lograft_node::Limits::default(), |config| {
            config.settings.has_strict_readiness = has_strict_readiness;
        });
        let edge = Edge::connect(&client);
        assert_eq!(edge.get("/readyz").await.status(), 200);
        edge.script.report_write_blockers(vec![lograft_node::WriteBlocker::Corrupt]);
        assert_eq!(edge.get("/readyz").await.status(), status);
        assert_eq!(edge.get("/readyz?exclude=data_corruption").await.status(), 200);
    }
}
