//! The planner against a node, through the Rust client.

use std::time::Duration;

use lograft_client::{Action, Client, Error, Reason, Report, Ttl};
use lograft_continuous_backup::format_time;
use lograft_import::{CopyOptions, Mode, Notices};
use lograft_os::clock::unix_time_ms;

use crate::Node;

const HOUR: Duration = Duration::from_secs(3600);

const SCHEMA: &str = r#"{"type":"object","properties":{"limit":{"type":"integer"}}}"#;

async fn import(client: &Client, prefix: &str, yaml: &str) -> Report {
    client.import(prefix).text("a.yaml", yaml).await.unwrap()
}

/// Each key with its value and type.
async fn stored(client: &Client, prefix: &str) -> String {
    let entries = client.list(prefix).await.unwrap();
    let shown = entries.iter().map(|entry| {
        format!("{}={}<{}>", entry.key_text().unwrap(), entry.text().unwrap(), entry.value_type().to_field())
    });
    shown.collect::<Vec<_>>().join(" ")
}

/// The prefix and overrides of each schema.
async fn schemas(client: &Client) -> String {
    let schemas = client.schemas("").await.unwrap();
    schemas
        .iter()
        .map(|schema| format!("{}[{}]", schema.prefix, schema.overrides))
        .collect::<Vec<_>>()
        .join(" ")
}

fn warns(report: &Report, text: &str) -> bool {
    report.warnings.iter().any(|warning| warning.contains(text))
}

#[tokio::test]
async fn an_import_beyond_one_transaction_is_one_revision_or_writes_nothing() {
    let node = Node::temporary().await.unwrap();
    let client = node.client().with_message("why");
    let file: String = (0..300).map(|number| format!("K{number}=v\n")).collect();
    let import = || client.import("app/").text("a.env", &file);

    let outdated = import().dry_run().await.unwrap();
    node.client().set("app/K99", "meanwhile").await.unwrap();
    assert!(matches!(import().if_plan(outdated.plan_hash).await, Err(Error::ConditionFailed { .. })));
    assert_eq!(client.count("app/").await, Ok(1));

    let plan = import().dry_run().await.unwrap();
    assert_eq!(import().if_plan(plan.plan_hash).await.unwrap().revisions.len(), 1);
    assert_eq!(client.count("app/").await, Ok(300));
    assert_eq!(client.history("app/K0").await.unwrap()[0].message.as_deref(), Some("why"));
}

#[tokio::test]
async fn a_key_gets_the_deadline_of_the_file_and_a_granted_lease_keeps_its_key() {
    let node = Node::temporary().await.unwrap();
    let client = node.client();
    let lease = client.lease(HOUR).await.unwrap();
    let txn = client.txn().set_with_lease("app/lock", "", &lease).set_with_ttl("app/session", "", HOUR);
    txn.set_with_ttl("app/permanent", "v", HOUR).set("app/pruned", "").await.unwrap();

    let expiring = |name: &str, at_ms: u64| {
        format!(r#"{{"key":"app/{name}","expiring":{{"at":"{}","value":"v"}}}}"#, format_time(at_ms))
    };
    let permanent = r#"{"key":"app/permanent","value":"v"}"#.to_owned();
    let lines = [permanent, expiring("expired", 1000), expiring("token", unix_time_ms() + 3_600_000)];
    client.import("app/").text("a.jsonl", lines.join("\n")).prune().await.unwrap();

    let entries = client.list("app/").await.unwrap();
    let keys: Vec<_> = entries.iter().map(|entry| entry.key_text().unwrap()).collect();
    assert_eq!(keys, ["app/lock", "app/permanent", "app/session", "app/token"]);
    assert_eq!(client.ttl("app/permanent").await, Ok(Ttl::Permanent));
    assert!(matches!(client.ttl("app/token").await, Ok(Ttl::Left(left)) if left.abs_diff(HOUR) < HOUR / 10));

    let refused = client.import("app/").text("a.env", "lock=mine\n").await;
    assert!(refused.is_err_and(|error| error.to_string().contains("granted lease")));
}

#[tokio::test]
async fn a_schema_is_set_together_with_the_keys_or_not_at_all() {
    let node = Node::temporary().await.unwrap();
    let client = node.client();
    for (file, fits) in [("limit: many", false), ("limit: 5", true)] {
        let result = client.import("app/").text("a.yaml", file).schema(SCHEMA).await;
        assert_eq!(result.is_ok(), fits, "{file}");
        assert_eq!(client.count("app/").await, Ok(u64::from(fits)));
        assert_eq!(client.schemas("app/").await.unwrap().len(), usize::from(fits));
    }
}

#[tokio::test]
async fn a_type_alone_is_a_change_and_an_untyped_file_keeps_it() {
    let node = Node::temporary().await.unwrap();
    let client = node.client();
    client.set("app/port", "80").await.unwrap();
    for (file, changes) in [("port: 80", true), ("port: 80", false), ("port: '80'", true)] {
        assert_eq!(import(&client, "app/", file).await.has_changes(), changes, "{file}");
    }
    assert!(!client.import("app/").text("a.env", "port=80").await.unwrap().has_changes());
    client.import("app/").text("a.env", "port=81").await.unwrap();
    assert_eq!(stored(&client, "").await, "app/port=81<text?>");
    assert!(!import(&client, "app/", "port: '81'").await.has_changes());
}

#[tokio::test]
async fn a_mapping_replaces_a_stored_null_or_empty_mapping_without_pruning() {
    let node = Node::temporary().await.unwrap();
    let client = node.client();
    import(&client, "app/", "a: null\nb: {}\nc: 1\nd: {e: 1}").await;
    let report = import(&client, "app/", "a: {x: 1}\nb: {x: 1}\nc/x: 1\nd: {}").await;
    let removed: Vec<_> = report.keys.iter().filter(|(action, _)| *action == Action::Remove).collect();
    assert_eq!(removed, [&(Action::Remove, "app/a".into()), &(Action::Remove, "app/b".into())]);
    assert_eq!(report.warnings, [""; 0]);
    assert!(warns(&import(&client, "app/", "c: {y: 1}").await, "both a key and a folder"));
}

#[tokio::test]
async fn a_library_call_that_prunes_most_keys_needs_a_confirmation() {
    let node = Node::temporary().await.unwrap();
    let client = node.client();
    import(&client, "app/", "a: 1\nb: 1\nc: 1").await;
    let prune = || client.import("app/").text("a.yaml", "a: 1").prune();
    assert_eq!(prune().await.unwrap_err().reason(), Some(Reason::InvalidRequest));
    assert_eq!(prune().yes().await.unwrap().counts.removed, 2);
}

#[tokio::test]
async fn a_copy_and_a_move_take_types_and_whole_schemas_along() {
    let node = Node::temporary().await.unwrap();
    let client = node.client();
    client
        .import("a/x/")
        .text("a.yaml", "limit: 1\nb/c: '2'")
        .schema(SCHEMA)
        .overrides("canary/")
        .await
        .unwrap();
    client.import("a/y/").text("a.yaml", "limit: 1").schema(SCHEMA).await.unwrap();

    let copy = client.copy("a/", "b/").prefix().await.unwrap();
    assert!(warns(&copy, "leaves out its overrides") && copy.revisions.len() == 1, "{copy:?}");
    assert_eq!(stored(&client, "b/x/").await, "b/x/b/c=2<text:n> b/x/limit=1<number>");
    assert_eq!(schemas(&client).await, "a/x/[canary/] a/y/[] b/x/[] b/y/[]");
    assert!(!client.copy("a/", "b/").prefix().await.unwrap().has_changes());

    client.rename("a/", "c/").prefix().await.unwrap();
    assert_eq!(schemas(&client).await, "b/x/[] b/y/[] c/x/[canary/] c/y/[]");

    client.set("c", "1").await.unwrap();
    assert_eq!(client.copy("c", "key").await.unwrap().schemas, [""; 0]);
    let part = client.copy("c/x/", "d/").prefix().exclude("limit").await.unwrap();
    assert!(part.schemas.is_empty() && warns(&part, "keys are left out"), "{part:?}");
    client.set_schema("e/", r#"{"type":"object"}"#).await.unwrap();
    assert!(warns(&client.rename("c/y/", "e/").prefix().await.unwrap(), "e/ keeps its own"));
    assert_eq!(client.schemas("e/").await.unwrap()[0].json, r#"{"type":"object"}"#);
    assert!(warns(&client.rename("c/x/limit", "away").await.unwrap(), "leave the schema of c/x/"));
}

#[tokio::test]
async fn a_copy_and_a_move_keep_a_schema_that_was_set_after_their_plan() {
    for (removes_source, changed) in [(false, "b/"), (true, "b/"), (true, "a/")] {
        let node = Node::temporary().await.unwrap();
        let client = node.client();
        client.import("a/").text("a.yaml", "limit: 1").schema(SCHEMA).await.unwrap();
        let options = CopyOptions {
            source: "a/".into(),
            target: "b/".into(),
            prefix: true,
            removes_source,
            ..CopyOptions::default()
        };
        let mut notices = Notices::default();
        let job = options.read(client.raw(), &mut notices).await.unwrap();
        let plan = job.plan(client.raw(), &Mode::default(), &mut notices).await.unwrap();

        client.set_schema(changed, r#"{"type":"object"}"#).await.unwrap();
        let before = client.schemas("").await.unwrap();
        let applied = plan.apply(client.raw(), std::future::pending(), &|_| (), &mut notices).await;
        assert_eq!(client.schemas("").await.unwrap(), before);
        assert_eq!(applied.failure.unwrap().reason(), Some(Reason::ConditionFailed));
        assert_eq!(stored(&client, "").await, "a/limit=1<number>");
    }
}

#[tokio::test]
async fn promoting_an_override_that_removes_a_mapping_deletes_that_mapping() {
    let node = Node::temporary().await.unwrap();
    let client = node.client();
    let base = client.import("app/").text("a.yaml", "db: {host: a}\nlimit: 1");
    base.schema(r#"{"properties":{"db":{"type":"object"}}}"#).overrides("canary/").await.unwrap();
    import(&client, "canary/a/", "db: null").await;
    client.rename("canary/a/", "app/").prefix().await.unwrap();
    assert_eq!(stored(&client, "").await, "app/limit=1<number>");
}
