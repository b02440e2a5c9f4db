//! Transactions through every node: all of their changes take effect, or none.

use lograft::proto::v1;
use lograft_harness::in_process::Cluster;
use serde_json::json;
use tonic::Code;

fn op(op: v1::op::Op) -> v1::Op {
    v1::Op { op: Some(op) }
}

fn set(key: &str, value: u64) -> v1::Op {
    let key = key.to_owned();
    let value = value.to_string();
    op(v1::op::Op::Set(v1::SetRequest { key, value, ..Default::default() }))
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn every_operation_is_answered_through_every_node() {
    let cluster = Cluster::three().await;
    for node in &cluster.nodes {
        for key in ["t/a", "t/b", "t/c"] {
            node.set(key, "1").await.expect("set");
        }
        let txn = json!({
            "compare": [{"prefix": "t/", "result": "EQUAL", "value": "1"}],
            "success": [
                {"get": {"key": "t/a"}},
                {"set": {"key": "t/a", "value": "2", "prev_kv": true}},
                {"delete": {"key": "t/b"}},
                {"txn": {"compare": [{"key": "t/b", "version": 0}], "failure": [{"get": {"key": "t/a"}}]}},
                {"delete_range": {"prefix": "t/c", "prev_kv": true}},
                {"list": {"prefix": "t/", "keys_only": true}},
            ],
        });
        let (status, body) = node.http("POST", "/v1/txn", &txn.to_string()).await;
        assert_eq!(status, 200, "{body}");
        let answer: serde_json::Value = serde_json::from_str(&body).expect("JSON");
        assert_eq!(answer["succeeded"], true, "{answer}");
        let results = &answer["results"];
        assert_eq!(results[0]["get"]["kv"]["value"], "1", "{answer}");
        assert_eq!(results[1]["set"]["prev_kv"]["value"], "1");
        assert_eq!(results[2]["delete"]["deleted"], 1);
        assert_eq!(results[3]["txn"]["results"][0]["get"]["kv"]["value"], "2", "{answer}");
        assert_eq!(results[4]["delete_range"]["prev_kvs"][0]["key"], "t/c", "{answer}");
        assert_eq!(results[5]["list"]["kvs"][0]["mod_revision"], answer["header"]["revision"], "{answer}");
        // The first transaction changed the compared keys, so its comparison now fails.
        let (_, body) = node.http("POST", "/v1/txn", &txn.to_string()).await;
        assert!(body.contains(r#""succeeded":false,"results":[]"#), "{body}");

        let (status, body) = node.http("DELETE", "/v1/kv?prefix=t/", "").await;
        assert!(status == 200 && body.contains(r#""deleted":1"#), "{body}");
        for key in ["t/a", "t/b", "t/c"] {
            node.set(key, "1").await.expect("set");
        }
        for (deleted, more) in [(2, true), (1, false), (0, false)] {
            let (_, body) = node.http("DELETE", "/v1/kv?prefix=t/&limit=2", "").await;
            let answer: serde_json::Value = serde_json::from_str(&body).expect("JSON");
            let reported = (answer["deleted"].as_u64(), answer["more"].as_bool().unwrap_or_default());
            assert_eq!(reported, (Some(deleted), more), "{body}");
        }
        let (status, body) = node.http("DELETE", "/v1/kv", "").await;
        assert!(status == 400 && body.contains("no range is given"), "{body}");
    }
    let twice = v1::TxnRequest { success: vec![set("a", 1), set("a", 2)], ..Default::default() };
    let refused = cluster.nodes[0].kv().txn(twice).await.expect_err("a key would change twice");
    assert_eq!((refused.code(), refused.message().contains("twice")), (Code::InvalidArgument, true));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_list_without_a_limit_is_complete_or_the_transaction_changes_nothing() {
    let cluster = Cluster::start(1, &[]).await;
    let client = lograft::client::Client::from(cluster.lograft());
    let take_all = async |prefix: &str| {
        let list = op(v1::op::Op::List(v1::ListRequest { prefix: prefix.into(), ..Default::default() }));
        let delete = v1::DeleteRangeRequest { prefix: prefix.into(), ..Default::default() };
        let success = vec![list, op(v1::op::Op::DeleteRange(delete))];
        client.raw().txn(v1::TxnRequest { success, ..Default::default() }).await
    };
    for (prefix, value) in [("small/", vec![b'v'; 10]), ("large/", vec![b'v'; 30_000])] {
        for batch in 0..30 {
            let keys = (0..50).map(|number| format!("{prefix}{batch}/{number}"));
            keys.fold(client.txn(), |txn, key| txn.set(key, &value)).await.unwrap();
        }
    }

    let result = take_all("small/").await.unwrap().results.remove(0).result;
    let Some(v1::op_result::Result::List(page)) = result else { panic!("{result:?}") };
    assert_eq!((page.kvs.len(), page.more, client.count("small/").await), (1500, false, Ok(0)));
    let error = take_all("large/").await.unwrap_err();
    assert_eq!(
        (error.outcome(), client.count("large/").await),
        (lograft::client::Outcome::NotApplied, Ok(1500))
    );
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn no_option_cuts_a_list_without_a_limit() {
    let cluster = Cluster::start(1, &[]).await;
    let client = lograft::client::Client::from(cluster.lograft());
    for batch in 0..11 {
        (0..100).fold(client.txn(), |txn, key| txn.set(format!("{batch}/{key}"), "v")).await.unwrap();
    }
    let plain = v1::ListRequest::default();
    for list in [
        v1::ListRequest { reverse: true, ..plain.clone() },
        v1::ListRequest { keys_only: true, ..plain.clone() },
        v1::ListRequest { serializable: true, ..plain.clone() },
        v1::ListRequest { large_page: true, ..plain.clone() },
        v1::ListRequest { min_mod_revision: 1, start_after: "!".into(), ..plain.clone() },
        v1::ListRequest { sort: v1::list_request::Sort::Version.into(), ..plain },
    ] {
        // A transaction that only reads takes another path.
        for writes in [
            vec![],
            vec![op(v1::op::Op::Delete(v1::DeleteRequest { key: "x".into(), ..Default::default() }))],
        ] {
            let success = [vec![op(v1::op::Op::List(list.clone()))], writes].concat();
            let result = client
                .raw()
                .txn(v1::TxnRequest { success, ..Default::default() })
                .await
                .unwrap()
                .results
                .remove(0)
                .result;
            let Some(v1::op_result::Result::List(page)) = result else { panic!("{result:?}") };
            assert_eq!((page.kvs.len(), page.more), (1100, false), "{list:?}");
        }
    }
}
