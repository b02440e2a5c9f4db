//! Clients that compete for one lock during faults, and check that it never has two holders at once.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use lograft::client::{Client, Error, Lock, Options, RawClient};
use lograft::proto::v1;
use lograft_harness::process::Cluster;
use lograft_harness::{TIMEOUT, pause};
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

/// The prefix of all keys that lock holders write.
pub(crate) const HOLDERS: &str = "holders/";

/// The number of competing clients.
const COUNT: usize = 3;

/// The lock's lease TTL. It is short, so that leases expire during a fault.
const TTL: Duration = Duration::from_millis(1500);

/// Clients that repeatedly acquire the lock until they are stopped.
pub(crate) struct Holders {
    client: RawClient,
    stop: watch::Sender<bool>,
    tasks: Vec<JoinHandle<usize>>,
}

/// The most recently acquired lock; `None` once its holder has released it.
type Last = Arc<Mutex<Option<Arc<Lock>>>>;

impl Holders {
    pub(crate) fn start(cluster: &Cluster, round: &str) -> Self {
        let endpoints: Vec<_> = cluster.endpoints();
        let client = RawClient::new(&Options { endpoints, ..Options::default() }).expect("valid endpoints");
        let (stop, stopped) = watch::channel(false);
        let last = Last::default();
        let tasks = (0..COUNT).map(|_| {
            let name = format!("{HOLDERS}{round}");
            tokio::spawn(take_turns(client.clone(), name, Arc::clone(&last), stopped.clone()))
        });
        Self { tasks: tasks.collect(), client, stop }
    }

    /// Stops the clients and waits until no lease is left. Returns the number of lock acquisitions. All nodes must be
    /// up.
    pub(crate) async fn stop(self) -> usize {
        self.stop.send_replace(true);
        let mut taken = 0;
        for task in self.tasks {
            taken += task.await.expect("a lock has one holder");
        }
        let begun = Instant::now();
        while !self
            .client
            .leases(v1::LeaseListRequest::default())
            .await
            .is_ok_and(|list| list.leases.is_empty())
        {
            assert!(begun.elapsed() < TIMEOUT, "a lease outlives its holder");
            pause().await;
        }
        taken
    }
}

async fn take_turns(
    client: RawClient,
    name: String,
    last: Last,
    mut stopped: watch::Receiver<bool>,
) -> usize {
    let mut taken = 0;
    while !*stopped.borrow() {
        let lock = tokio::select! {
            lock = Client::from(client.clone()).lock(&name).ttl(TTL) => lock,
            _ = stopped.wait_for(|stop| *stop) => break,
        };
        // Acquiring fails if the cluster was unavailable for a while, or if the lease expired during the wait.
        let Ok(lock) = lock.map(Arc::new) else { continue };
        let now = Instant::now();
        {
            let mut last = last.lock().unwrap_or_else(PoisonError::into_inner);
            let still_relies = last.as_ref().is_some_and(|last| last.lease().until() > now);
            assert!(!still_relies, "the lock was granted while the previous holder's lease was valid");
            *last = Some(Arc::clone(&lock));
        }
        taken += 1;
        write_under(&client, &name, &lock).await;
        {
            let mut last = last.lock().unwrap_or_else(PoisonError::into_inner);
            if last.as_ref().is_some_and(|last| Arc::ptr_eq(last, &lock)) {
                *last = None;
            }
        }
        if let Some(lock) = Arc::into_inner(lock) {
            // If the unlock fails, the lease expires anyway.
            let _ = lock.unlock().await;
        }
    }
    taken
}

/// Writes the lock's revision to the protected key, for a while or until the lock is lost. Lock revisions increase from
/// holder to holder, so the overwritten value must never exceed the writer's revision.
async fn write_under(client: &RawClient, name: &str, lock: &Lock) {
    let begun = Instant::now();
    while lock.lease().is_held() && begun.elapsed() < TTL / 3 {
        let set = v1::SetRequest {
            key: format!("{name}-value"),
            value: lock.revision().to_string(),
            if_lease: Some(lock.lease().id()),
            prev_kv: true,
            ..Default::default()
        };
        match client.set(set).await {
            Ok(done) => {
                let before = done.prev_kv.map_or(0, |kv| kv.value.parse().expect("a revision"));
                assert!(before <= lock.revision(), "a late write was applied");
            }
            // The lease has expired, or the cluster is unavailable.
            Err(
                Error::LeaseExpired(_)
                | Error::Failed(_)
                | Error::UnknownOutcome(_)
                | Error::BadConnection(_),
            ) => {}
            Err(error) => panic!("{error}"),
        }
        sleep(Duration::from_millis(20)).await;
    }
}
