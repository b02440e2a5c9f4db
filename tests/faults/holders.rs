//! Clients that want the same lock, whatever happens to the nodes. It never has two holders at once.

use std::sync::{Arc, Mutex, PoisonError};
use std::time::Duration;

use lograft::client::{Client, Error, Lock, Options};
use lograft::proto::v1;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::{Instant, sleep};

use crate::support::{Cluster, TIMEOUT, pause};

/// Every key that a holder writes begins with this.
pub(crate) const HOLDERS: &str = "holders/";

/// How many there are.
const COUNT: usize = 3;

/// Short, so that leases end while a fault lasts.
const TTL: Duration = Duration::from_millis(1500);

/// They want the lock until they are stopped.
pub(crate) struct Holders {
    client: Client,
    stop: watch::Sender<bool>,
    tasks: Vec<JoinHandle<usize>>,
}

/// Until when the last holder can rely on the lock; `None`: it has released it.
type Last = Arc<Mutex<Option<Arc<Lock>>>>;

impl Holders {
    pub(crate) fn start(cluster: &Cluster, round: &str) -> Self {
        let endpoints: Vec<_> =
            cluster.nodes.iter().map(|node| format!("127.0.0.1:{}", node.client_port)).collect();
        let client = Client::new(&Options { endpoints, ..Options::default() }).expect("addresses");
        let (stop, stopped) = watch::channel(false);
        let last = Last::default();
        let tasks = (0..COUNT).map(|_| {
            let name = format!("{HOLDERS}{round}");
            tokio::spawn(take_turns(client.clone(), name, Arc::clone(&last), stopped.clone()))
        });
        Self { tasks: tasks.collect(), client, stop }
    }

    /// Returns how often somebody has got the lock, once no lease is left. All nodes must serve.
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

async fn take_turns(client: Client, name: String, last: Last, mut stopped: watch::Receiver<bool>) -> usize {
    let mut taken = 0;
    while !*stopped.borrow() {
        let lock = tokio::select! {
            lock = client.lock(&name, TTL) => lock,
            _ = stopped.wait_for(|stop| *stop) => break,
        };
        // No node may have served it for a while, or its lease was lost before its turn.
        let Ok(lock) = lock.map(Arc::new) else { continue };
        let now = Instant::now();
        {
            let mut last = last.lock().unwrap_or_else(PoisonError::into_inner);
            let still_relies = last.as_ref().is_some_and(|last| last.lease().until() > now);
            assert!(!still_relies, "a lock was given away while its holder relied on it");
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
            // If no node takes it, the lease ends by itself.
            let _ = lock.unlock().await;
        }
    }
    taken
}

/// Writes what the lock protects, for some time or until the lock is lost. Each holder has a higher revision than those
/// before it: what stands there must never be higher than that of its writer.
async fn write_under(client: &Client, name: &str, lock: &Lock) {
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
            // The lease has ended, or nobody serves it.
            Err(Error::Failed(_) | Error::UnknownOutcome(_) | Error::BadConnection(_)) => {}
            Err(error) => panic!("{error}"),
        }
        sleep(Duration::from_millis(20)).await;
    }
}
