//! Clients that maintain copies of the keys by watching them, through all node failures.

use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use lograft_client::{Options, RawClient};
use lograft_proto::v1;
use tokio::task::JoinHandle;

use crate::Wait;
use crate::copy::{Contents, Copy};
use crate::process::{Cluster, Node};

/// Watch clients that run until this value is dropped.
pub struct Watchers(Vec<Watcher>);

struct Watcher {
    prefix: &'static str,
    copy: Arc<Mutex<Copy>>,
    task: JoinHandle<()>,
}

impl Watchers {
    /// Starts one watcher for each prefix. Each has all endpoints, and tries a different node first.
    pub fn start(cluster: &Cluster, prefixes: &[&'static str]) -> Self {
        let mut endpoints = cluster.endpoints();
        let watchers = prefixes.iter().map(|prefix| {
            endpoints.rotate_left(1);
            let options = Options { endpoints: endpoints.clone(), ..Options::default() };
            let copy = Arc::default();
            let task = tokio::spawn(listen(options, prefix, Arc::clone(&copy)));
            Watcher { prefix, copy, task }
        });
        Self(watchers.collect())
    }

    /// Waits until the copies equal what this node holds. No client may be writing.
    pub async fn agree(&self, node: &Node) {
        let wait = Wait::begin();
        for watcher in &self.0 {
            let contents = node.contents(watcher.prefix).await;
            while watcher.copy().keys != contents {
                assert!(
                    !watcher.task.is_finished(),
                    "a watcher received an invalid response: see the panic above"
                );
                wait.pause(|| watcher.differs(&contents)).await;
            }
        }
    }

    /// Returns the total number of events received, and the number of coalesced responses.
    pub fn event_counts(&self) -> (usize, usize) {
        let copies = self.0.iter().map(Watcher::copy);
        copies.fold((0, 0), |sum, copy| (sum.0 + copy.changes, sum.1 + copy.diffs))
    }
}

impl Drop for Watchers {
    fn drop(&mut self) {
        self.0.iter().for_each(|watcher| watcher.task.abort());
    }
}

impl Watcher {
    fn copy(&self) -> MutexGuard<'_, Copy> {
        self.copy.lock().unwrap_or_else(PoisonError::into_inner)
    }

    /// Describes the first keys that differ, for a failure message.
    fn differs(&self, contents: &Contents) -> String {
        let copy = self.copy();
        let keys = contents.keys().chain(copy.keys.keys());
        let wrong = keys.filter(|key| contents.get(*key) != copy.keys.get(*key)).take(5);
        let wrong = wrong.map(|key| format!("{key}: {:?}, not {:?}", copy.keys.get(key), contents.get(key)));
        format!(
            "the watcher of {:?} has a wrong copy at revision {}: {:#?}",
            self.prefix,
            copy.complete,
            wrong.collect::<Vec<_>>()
        )
    }
}

async fn listen(options: Options, prefix: &str, copy: Arc<Mutex<Copy>>) {
    let client = RawClient::new(&options).expect("valid endpoints");
    let request = v1::WatchRequest { prefix: prefix.to_owned(), initial: true, ..Default::default() };
    let mut watch = client.watch(request);
    loop {
        match watch.next().await {
            Ok(response) => copy.lock().expect("the mutex is not poisoned").apply(response),
            // The cluster was unavailable for a while; the watch resumes on the next call.
            Err(error) => assert!(error.is_transient(), "{error}"),
        }
    }
}
