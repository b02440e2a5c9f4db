//! The audit events that requests produce.

use lograft_proto::json::parse_txn;
use tempfile::NamedTempFile;

use super::*;

fn read(log: &NamedTempFile) -> String {
    std::fs::read_to_string(log).unwrap()
}

#[tokio::test]
async fn every_event_has_its_user_in_the_audit_log() {
    let log = NamedTempFile::new().unwrap();
    let api = audited(log.path(), false).with_auth().await;
    let setup_lines = read(&log).lines().count();
    let (secret, token) = new_token("root");
    api.user("root").change(Change::AddToken(token)).await.unwrap();
    let root = api.bearer(&secret);
    root.change(Change::Enabled(false)).await.unwrap();
    // Even with auth disabled, the token identifies the user who enables it.
    root.change(Change::Enabled(true)).await.unwrap();
    root.transfer_leadership(Default::default()).await.unwrap();
    root.member_change(remove_member("n3")).await.unwrap();
    root.set(set("a")).await.unwrap();
    assert_eq!(reason(api.user("ann").set(set("a")).await), Reason::PermissionDenied);
    assert_eq!(reason(api.show_auth(v1::ShowAuthRequest {}).await), Reason::Unauthenticated);
    let lines = read(&log);
    let events = lines.lines().skip(setup_lines).map(|line| {
        let line: serde_json::Value = serde_json::from_str(line).unwrap();
        format!("{}: {}", line["user"].as_str().unwrap_or("-"), line["change"].as_str().unwrap())
    });
    let expected = [
        "root: token new",
        "root: auth disable",
        "root: auth enable",
        "root: move leader",
        "root: members",
        "root: set",
        "ann: refused",
        "-: refused",
    ];
    assert_eq!(events.collect::<Vec<_>>(), expected, "{lines}");
}

#[tokio::test]
async fn an_invalid_token_does_not_hide_the_certificate_from_the_audit_log() {
    let log = NamedTempFile::new().unwrap();
    audited(log.path(), false).user("mal").bearer("x").set(set("a")).await.unwrap();
    assert!(read(&log).contains(r#""user":"mal","change":"set""#), "{}", read(&log));
}

#[tokio::test]
async fn an_idle_watch_ends_when_its_read_permission_is_revoked() {
    let log = NamedTempFile::new().unwrap();
    let api = audited(log.path(), false).with_auth().await;
    let mut watch = api.user("ann").watch(watch("a")).await.unwrap();
    next(&mut watch).await.unwrap();
    api.apply_as_root(AccessChange::SetRole { name: "ann".to_owned(), role: Role::default() }).await;
    assert_eq!(reason(next(&mut watch).await), Reason::PermissionDenied);
    assert!(read(&log).contains(r#""user":"ann","change":"refused","ranges":[["a","b"]]"#), "{}", read(&log));
}

#[tokio::test]
async fn a_denial_names_the_attempted_action_and_starts_with_the_forbidden_key() {
    let log = NamedTempFile::new().unwrap();
    let api = audited(log.path(), false).with_auth().await;
    let keys = vec![KeyPermission::for_prefix("a", true, true)];
    let role = Role { keys, ..Role::default() };
    api.apply_as_root(AccessChange::SetRole { name: "ann".to_owned(), role }).await;
    let setup_lines = read(&log).lines().count();
    let ann = api.user("ann");
    assert_eq!(reason(ann.set(set("secret")).await), Reason::PermissionDenied);
    let delete = v1::DeleteRequest { key: "secret".to_owned(), ..Default::default() };
    assert_eq!(reason(ann.delete(delete).await), Reason::PermissionDenied);
    for txn in [
        r#"{"success":[{"get":{"key":"secret"}}]}"#,
        r#"{"success":[{"set":{"key":"a","value":"v"}},{"get":{"key":"secret"}}]}"#,
        r#"{"success":[{"set":{"key":"a","value":"v"}},{"set":{"key":"other","value":"v"}}]}"#,
    ] {
        assert_eq!(reason(ann.txn(parse_txn(txn).unwrap()).await), Reason::PermissionDenied, "{txn}");
    }

    let lines = read(&log);
    let events = lines.lines().skip(setup_lines).map(|line| {
        let line: serde_json::Value = serde_json::from_str(line).unwrap();
        format!("{} {}", line["attempted"].as_str().unwrap_or("-"), line["keys"])
    });
    let expected = [
        r#"set ["secret"]"#,
        r#"delete ["secret"]"#,
        r#"read ["secret"]"#,
        r#"txn ["secret","a"]"#,
        r#"txn ["other","a"]"#,
    ];
    assert_eq!(events.collect::<Vec<_>>(), expected, "{lines}");
}

#[tokio::test]
async fn a_denied_undo_is_audited_as_an_undo() {
    let log = NamedTempFile::new().unwrap();
    let api = audited(log.path(), false).with_auth().await;
    let revision = api.user("root").set(set("ab")).await.unwrap().header.unwrap().revision;
    let undo = v1::UndoRequest { prefix: "a".to_owned(), revision, ..Default::default() };
    assert_eq!(reason(api.user("ann").undo(undo).await.map(drop)), Reason::PermissionDenied);
    let denial = r#""user":"ann","change":"refused","keys":["ab"],"target":"POST /test","attempted":"undo""#;
    assert!(read(&log).contains(denial), "{}", read(&log));
}

#[tokio::test]
async fn an_attempt_on_the_lease_of_another_user_is_in_the_audit_log() {
    for attempt in ["keep-alive", "ttl", "fence", "revoke"] {
        for (id, user, lines) in [(6, "ann", 0), (8, "ann", 1), (8, "eyes", 1)] {
            let log = NamedTempFile::new().unwrap();
            let api = audited(log.path(), false).with_auth().await;
            api.user("root").grant(grant(8)).await.unwrap();
            let api = api.user(user);
            match attempt {
                "keep-alive" => drop(api.keep_alive(v1::KeepAliveRequest { id }).await),
                "ttl" => drop(api.time_to_live(v1::TimeToLiveRequest { id, ..Default::default() }).await),
                "fence" => drop(api.txn(v1::TxnRequest { if_lease: Some(id), ..Default::default() }).await),
                _ => drop(api.revoke(v1::RevokeRequest { id }).await),
            }
            let denial = format!(r#""user":"{user}","change":"refused""#);
            assert_eq!(read(&log).matches(&denial).count(), lines, "{attempt} of {id} by {user}");
        }
    }
}

#[tokio::test]
#[cfg_attr(not(target_os = "linux"), ignore = "needs /dev/full")]
async fn a_required_log_that_cannot_be_written_blocks_changes() {
    for is_required in [false, true] {
        let api = audited("/dev/full".as_ref(), is_required);
        for error in [api.set(set("a")).await.err(), api.transfer_leadership(Default::default()).await.err()]
        {
            assert_eq!(
                error.map(|error| (error.reason, error.outcome)),
                is_required.then_some((Reason::AuditUnavailable, Some(WriteOutcome::NotApplied)))
            );
        }
        let is_change = |request| matches!(request, ClientRequest::Write(_) | ClientRequest::HandOver { .. });
        assert_eq!(api.seen().into_iter().any(is_change), !is_required);
    }
}

#[tokio::test]
async fn the_message_of_a_write_is_audited_unless_the_write_is_denied() {
    let log = NamedTempFile::new().unwrap();
    let api = audited(log.path(), false).with_auth().await;
    let request = |message: &str| v1::SetRequest { message: message.to_owned(), ..set("a") };
    api.user("root").set(request("by root")).await.unwrap();
    assert_eq!(reason(api.user("ann").set(request("by ann")).await), Reason::PermissionDenied);
    let lines = read(&log);
    assert!(lines.contains(r#""message":"by root""#) && lines.contains("refused"), "{lines}");
    assert!(!lines.contains("by ann"), "{lines}");
}
