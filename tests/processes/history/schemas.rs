//! Schemas and types in `history`, `diff` and `undo`.

use super::*;

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn the_deletion_of_a_schema_is_listed_and_can_be_undone_at_another_member() {
    let cluster = Cluster::start(3).await;
    let [first, second, third] = &cluster.nodes[..] else { panic!("three nodes") };
    let schema = v1::Schema {
        prefix: "app/".into(),
        json: r#"{"properties":{"limit":{"type":"integer"}}}"#.into(),
        ..Default::default()
    };
    let request = v1::ApplyRequest { set_schema: Some(schema), ..Default::default() };
    client(&cluster.nodes).apply(request).await.unwrap();
    let deleted = revision_of(first, "schema del app/ -m 'in my way'");
    ok(first, "set app/limit ten");

    assert_contains(
        &ok(second, "history --prefix app/ --diff"),
        &["schema del", "in my way", "schema set", "integer"],
    );
    let listed = json(second, "history --prefix app/");
    assert_eq!(
        (&listed["changes"][1], &listed["schema_changes"][0]["revision"]),
        (&Value::Null, &deleted.into())
    );

    assert_contains(&fails(third, &format!("undo --revision {deleted} -y"), INVALID_INPUT), &["app/limit"]);
    let output = ok(third, &format!("undo --prefix app/ --from {} -y", deleted - 1));
    assert_contains(&output, &["the schema of app/", "done: 1 schema created, 1 key deleted"]);
    fails(first, "set app/limit ten", INVALID_INPUT);
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_change_of_the_type_alone_is_shown_and_undone() {
    let cluster = Cluster::start(3).await;
    let node = &cluster.nodes[1];
    let untyped = revision_of(node, "set port 80");
    let change = v1::KeyChange {
        key: "port".into(),
        value: "80".into(),
        r#type: "number".into(),
        ..Default::default()
    };
    client(&cluster.nodes)
        .apply(v1::ApplyRequest { changes: vec![change], ..Default::default() })
        .await
        .unwrap();
    assert_contains(&ok(node, "-w json get port"), &[r#""type":"number""#]);

    for line in ["history port", &format!("diff port --from {untyped}")] {
        assert_contains(&ok(node, line), &["type: none -> number\n"]);
    }
    ok(node, "undo port -y");
    assert!(!ok(node, "-w json get port").contains("type"));
}
