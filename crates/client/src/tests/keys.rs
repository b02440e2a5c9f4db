//! Tests of single reads and writes.

use std::time::Duration;

use tokio::time::timeout;

use super::{HOUR, node};
use crate::{Client, Error, Reason, Ttl};

#[tokio::test(start_paused = true)]
async fn the_next_endpoint_is_tried_if_a_connection_takes_over_50_ms() {
    let (port, ..) = node().await;
    let client = Client::connect(&format!("127.0.0.1:999,{}", port.address)).unwrap();
    assert!(timeout(Duration::from_millis(100), client.set("k", "v")).await.is_ok_and(|set| set.is_ok()));
}

#[tokio::test(start_paused = true)]
async fn an_update_gives_its_ttl_only_to_a_key_that_it_creates() {
    let (_port, client, _) = node().await;
    let update = async |key: &str| {
        client.try_update_with_ttl(key, HOUR, |_| Ok::<_, Error>("v")).await.unwrap();
        client.get(key).await.unwrap().unwrap().lease()
    };
    let lease = update("counter").await;
    assert!(lease.is_some());
    assert_eq!(update("counter").await, lease);

    client.set("setting", "").await.unwrap();
    assert_eq!(update("setting").await, None);
}

#[tokio::test(start_paused = true)]
async fn a_ttl_is_read_and_renewed_by_the_name_of_its_key() {
    let (_port, client, _) = node().await;
    client.set("session", "").ttl(HOUR).await.unwrap();
    client.set("setting", "").await.unwrap();

    assert!(matches!(client.ttl("session").await, Ok(Ttl::Left(_))));
    assert_eq!(client.ttl("setting").await, Ok(Ttl::Permanent));
    assert_eq!(client.ttl("missing").await, Ok(Ttl::Absent));
    assert_eq!(client.renew("session").await, Ok(true));
    assert_eq!(client.renew("missing").await, Ok(false));
    assert_eq!(client.renew("setting").await.unwrap_err().reason(), Some(Reason::NoKeyTtl));
}
