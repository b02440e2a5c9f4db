use super::super::lines::parse;
use super::*;
use crate::Node;

/// Executes these operations, and completes their list as if the server had sent only its first key.
async fn listed(client: &RawClient, operations: &str) -> Result<Vec<String>, String> {
    let txn = parse(&format!("\n{operations}")).unwrap();
    let mut answer = client.txn(txn.clone()).await.unwrap();
    let list = list_in(&mut answer);
    list.kvs.truncate(1);
    list.more = true;

    complete(client, &txn, &mut answer).await?;
    Ok(list_in(&mut answer).kvs.iter().map(|kv| kv.raw_key().escape_ascii().to_string()).collect())
}

fn list_in(answer: &mut v1::TxnResponse) -> &mut v1::ListResponse {
    let list = answer.results.iter_mut().find_map(|result| match &mut result.result {
        Some(OpResult::List(list)) => Some(list),
        _ => None,
    });
    list.unwrap()
}

#[tokio::test]
async fn a_list_is_completed_with_the_keys_that_it_has_seen_or_fails() {
    let node = Node::temporary().await.unwrap();
    let client = node.client();
    let raw = client.raw();
    assert_eq!(listed(raw, "put k1 v\nput k2 v\nget --prefix k\nput other v").await.unwrap(), ["k1", "k2"]);
    assert_eq!(listed(raw, "get --prefix k\nput k3 v").await.unwrap(), ["k1", "k2"]);
    assert!(listed(raw, "put k4 v\nget --prefix k\nput k5 v").await.is_err());
}
