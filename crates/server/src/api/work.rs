//! The work that large transactions are for all nodes, and that goes on when their clients have left.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use lograft_kv::{Command, MAX_TOUCHED_KEYS, Store, Txn};
use lograft_node::{ClientRequest, Consistency, RequestError};
use lograft_types::Revision;
use tokio::runtime::Handle;
use tokio::time::{Instant, sleep};

use super::handle::CallerHandle;
use super::{Api, ApiError, Certainty};
use lograft_actor::tasks::spawn;
use lograft_actor::tenants::{Pool, Share};

/// How many keys the transactions of one user may look at that this node has sent and not answered yet.
///
/// 200,000: two of the largest ones. All nodes carry them out, one after another, and everything else waits meanwhile.
const WORK_KEYS: usize = 2 * MAX_TOUCHED_KEYS;

/// A transaction that cannot look at more keys counts as nothing.
///
/// 1,500: a page of a List, and all else that a transaction may do.
const LITTLE_WORK: usize = 1500;

/// A transaction counts as at least the most that it may be, divided by this: its ranges may fill while it waits.
///
/// 32: a user has 64 transactions over ranges under way at a time.
const UNSEEN_SHARE: usize = 32;

/// The pause before the nodes are asked again whether the work is done.
const RETRY: Duration = Duration::from_secs(1);

/// What a write holds of a budget: its share of the work, or the room for its response. If this is dropped, as when the client
/// hangs up or has set little time, the nodes may still have the work before them, and the leader's response may be on its
/// way. Then it is given back once they are done.
#[derive(Debug)]
pub(super) struct Work<T: Send + 'static = Share> {
    share: Option<T>,
    handle: CallerHandle,
}

/// What all users share.
pub(super) fn pool() -> Arc<Pool> {
    Pool::new(WORK_KEYS)
}

impl Api {
    /// Waits until the caller may have another transaction carried out that looks at so many keys. They hold their part until
    /// the nodes have done it.
    pub(super) async fn admit(&self, txn: &Txn, until: Instant) -> Result<Option<Work>, ApiError> {
        if txn.most_work() <= LITTLE_WORK {
            return Ok(None);
        }
        let least = txn.most_work().min(MAX_TOUCHED_KEYS) / UNSEEN_SHARE;
        // Whoever lacks the right is refused later, and costs nothing here.
        let count = |store: &Store| {
            if self.is_kept_out(store, txn) { 0 } else { store.touches_by(txn, MAX_TOUCHED_KEYS).max(least) }
        };
        self.admit_work(count, until).await
    }

    /// The same for as much work as `count` finds in the state.
    pub(super) async fn admit_work(
        &self,
        count: impl FnOnce(&Store) -> usize,
        until: Instant,
    ) -> Result<Option<Work>, ApiError> {
        let left = until.saturating_duration_since(Instant::now());
        // If this node has no state now, others may.
        let state = self.view(Consistency::Serializable, Some(left)).await;
        let keys = state.map_or(MAX_TOUCHED_KEYS, |(_, store)| count(&store).min(MAX_TOUCHED_KEYS));
        if keys == 0 {
            return Ok(None);
        }
        let work = self.work.wait(self.tenant(), keys, until).await;
        let what = "the keys that a user's transactions may look at";
        let work = work.ok_or(RequestError::Overloaded { what, limit: WORK_KEYS })?;
        Ok(Some(Work::new(work, self.handle.clone())))
    }
}

impl<T: Send + 'static> Work<T> {
    pub(super) fn new(share: T, handle: CallerHandle) -> Self {
        Self { share: Some(share), handle }
    }

    /// The nodes have done it, or will never begin.
    pub(super) fn finish(mut self) {
        self.share = None;
    }
}

/// Ends what an answer is known to end. The rest of it goes on counting: see [`Work`].
pub(super) fn after<T: Send, A>(work: Option<Work<T>>, answer: Result<A, ApiError>) -> Result<A, ApiError> {
    let is_over = answer.as_ref().err().is_none_or(|error| error.certainty == Some(Certainty::NotApplied));
    if let Some(work) = work.filter(|_| is_over) {
        work.finish();
    }
    answer
}

impl<T: Send + 'static> Drop for Work<T> {
    fn drop(&mut self) {
        let Some(share) = self.share.take() else { return };
        // Without a runtime, the program ends.
        if Handle::try_current().is_err() {
            return;
        }
        let handle = self.handle.clone();
        spawn(async move {
            while may_lie_ahead(&handle).await {
                sleep(RETRY).await;
            }
            drop(share);
        });
    }
}

/// Whether the nodes may still have something before them that was written before this. They apply all entries in order, and
/// this one changes nothing: no key has the revision of the empty store.
async fn may_lie_ahead(handle: &CallerHandle) -> bool {
    let never = Some(Revision::EMPTY_STORE);
    let entry = Command::Delete { key: Bytes::from_static(b"\0"), if_mod_revision: never };
    match handle.request(ClientRequest::Write(entry), None).await {
        Ok(_) | Err(RequestError::ShuttingDown) => false,
        // Nothing is on its way after so long, and the stale reads that are left without a majority need the room.
        Err(RequestError::NoLeader { .. }) => false,
        Err(_) => true,
    }
}

#[cfg(test)]
mod tests {
    use futures_util::FutureExt;
    use lograft_kv::{KeyRange, Op};
    use lograft_node::Limits;

    use super::*;
    use crate::budget::{ConnectionBudget, RequestBudget};
    use crate::scripted_node::{api, node};
    use lograft_actor::tenants::Tenant;
    use lograft_proto::v1;

    #[tokio::test]
    async fn work_counts_until_the_nodes_have_done_what_was_written_before() {
        let (handle, script) = node(Limits::default());
        let (pool, somebody) = (Pool::new(4), Tenant::default());
        let take = || Work::new(pool.take(somebody, 1).expect("there is room"), CallerHandle(handle.clone()));
        take().finish();
        assert_eq!(pool.taken_by(somebody), 0);
        script.hold();
        drop(take());
        while script.seen().is_empty() {
            tokio::task::yield_now().await;
        }
        assert_eq!(pool.taken_by(somebody), 1, "nobody knows yet");
        script.release();
        while pool.taken_by(somebody) > 0 {
            tokio::task::yield_now().await;
        }
    }

    #[tokio::test]
    async fn nothing_is_held_for_as_long_as_there_is_no_leader() {
        let (handle, script) = node(Limits::default());
        let (pool, somebody) = (Pool::new(4), Tenant::default());
        script.fail_with(RequestError::NoLeader { waited_ms: 5000 });
        drop(Work::new(pool.take(somebody, 1).expect("there is room"), CallerHandle(handle)));
        while pool.taken_by(somebody) > 0 {
            assert!(script.seen().len() <= 1, "it asks again");
            tokio::task::yield_now().await;
        }
    }

    #[tokio::test]
    async fn the_room_for_a_response_outlives_a_client_that_hangs_up() {
        let limits = Limits::default();
        let (api, script) = api(limits);
        let set = |prev_kv| v1::SetRequest { key: "k".to_owned(), prev_kv, ..Default::default() };
        api.set(set(false), None).await.unwrap();
        script.hold();
        let connection = Arc::new(ConnectionBudget::new(RequestBudget::new(&limits), None));
        let has_room_for = limits.max_pending_bytes / limits.max_value_bytes;
        for _ in 0..2 * has_room_for {
            let ticket = connection.begin(&axum::http::Request::new(())).unwrap();
            assert!(ticket.scope(api.set(set(true), None)).now_or_never().is_none());
            tokio::task::yield_now().await;
        }
        let returns =
            |(request, _): &(ClientRequest, u64)| matches!(request, ClientRequest::Write(Command::Txn(_)));
        let sent = script.seen().into_iter().filter(returns).count();
        assert!((1..=has_room_for).contains(&sent), "{sent} were sent");
    }

    #[tokio::test]
    async fn a_range_counts_although_it_is_still_empty() {
        let (api, _script) = api(Limits::default());
        let delete = Op::DeleteRange { range: KeyRange::default(), prev_kv: false };
        let txn = Txn { success: vec![delete], ..Txn::default() };
        let mut admitted = Vec::new();
        while let Ok(work) = api.admit(&txn, Instant::now()).await {
            admitted.push(work);
            assert!(admitted.len() <= 64);
        }
        assert_eq!(admitted.len(), 64);
    }
}
