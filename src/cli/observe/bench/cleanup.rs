//! Deletes the keys that a benchmark has created.

use futures_util::{StreamExt, TryStreamExt, stream};

use lograft_bench::{PREFIX, Plan};
use lograft_client::{Client, Error, v1};

use crate::cli::terminal::output;

/// The keys of a transaction. The result of more deletions would be too large for the cluster to keep for a retry.
const MAX_TXN_KEYS: usize = 96;

/// The total size of the keys in one transaction, well below the default limit of a request.
const MAX_TXN_BYTES: usize = 256 << 10;

/// Returns the cluster's current revision. It needs only the permissions of the benchmark itself.
pub(super) async fn revision(client: &Client) -> Result<u64, Error> {
    let request = v1::GetRequest { key: PREFIX.to_owned(), ..Default::default() };
    Ok(client.raw().get(request).await?.header.map_or(0, |header| header.revision))
}

/// Deletes the keys of the plan that were created after `start_revision`. All other keys with the prefix stay.
pub(super) async fn delete_keys(client: &Client, plan: &Plan, start_revision: u64) -> Result<(), Error> {
    let bar = output::progress_bar("clean", 0, "{prefix:5} {pos} keys deleted");
    let keys_per_txn = (MAX_TXN_BYTES / plan.key_bytes).clamp(1, MAX_TXN_KEYS);
    // Each page is read at the current revision, because the deletions may push an earlier one out of the history.
    let mut request = v1::ListRequest {
        prefix: PREFIX.to_owned(),
        keys_only: true,
        min_create_revision: start_revision + 1,
        ..Default::default()
    };
    loop {
        let page = client.raw().list(request.clone()).await?;
        let own: Vec<_> =
            page.kvs.iter().map(v1::KeyValue::raw_key).filter(|key| plan.has_key(key)).collect();
        let delete =
            |keys: &[&[u8]]| keys.iter().fold(client.txn(), |txn, key| txn.delete(key)).into_future();
        let txns = stream::iter(own.chunks(keys_per_txn)).map(delete);
        txns.buffer_unordered(plan.clients).try_collect::<Vec<_>>().await?;
        bar.inc(own.len() as u64);
        let Some(last) = page.kvs.last().filter(|_| page.more) else { return Ok(()) };
        request.start_after_bytes = last.raw_key().to_vec().into();
    }
}
