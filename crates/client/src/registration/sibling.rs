//! Finds the other workers of an instance while a new registration waits for its check.
//!
//! They share the key and its value, but pass their first checks at different times. The key's current holder does not
//! tell a late worker whether it has a predecessor or a successor. Having seen its own instance listed does.

use bytes::Bytes;

use crate::raw::RawClient;
use crate::retry::Pauses;
use crate::{Entry, v1};

/// A write of the key with the registration's own value, under the lease of another process.
#[derive(Clone, Copy, Debug)]
pub(super) struct Sibling {
    pub(super) cluster_id: u64,
    pub(super) create_revision: u64,
    pub(super) mod_revision: u64,
    pub(super) lease: u64,
}

/// Keeps the latest sibling in `latest`. Returns only after a restore, since the order of the holders is then unknown.
///
/// Errors are only retried here, because the first attempt to list the key reports them.
pub(super) async fn track(client: &RawClient, key: &Bytes, value: &Bytes, latest: &mut Option<Sibling>) {
    let mut pauses = Pauses::default();
    let first = loop {
        match client.get(v1::GetRequest { key_bytes: key.clone(), ..Default::default() }).await {
            Ok(response) => break response,
            Err(_) => pauses.next().await,
        }
    };
    let v1::Header { revision, cluster_id, .. } = first.header.unwrap_or_default();
    let as_sibling = |kv: Option<v1::KeyValue>| {
        let entry = kv.map(Entry::from).filter(|entry| entry.value() == value)?;
        Some(Sibling {
            cluster_id,
            create_revision: entry.create_revision(),
            mod_revision: entry.revision(),
            lease: entry.lease()?,
        })
    };
    *latest = as_sibling(first.kv);

    let mut watch = client.watch_key_after(key, revision);
    loop {
        match watch.next().await {
            Ok(response) if response.restart => break,
            Ok(response) => {
                *latest =
                    response.events.into_iter().rev().find_map(|event| as_sibling(event.kv)).or(*latest);
            }
            Err(_) => pauses.next().await,
        }
    }
    *latest = None;
}
