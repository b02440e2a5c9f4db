//! Runs the writers and the watchers, compares the cluster with the model, and measures the pauses in writes.

use std::ops::Range;
use std::sync::atomic::{AtomicBool, Ordering};
use std::sync::{Arc, Mutex, MutexGuard};
use std::time::Duration;

use lograft_client::{RawClient, v1};
use lograft_harness::{set_request, until};
use tokio::task::JoinHandle;
use tokio::time::Instant;

use super::clients::{Api, Dialer};
use super::members::{MEMBERS, Members};
use super::model::{Change, Model, assert_same, list_all};
use super::watchers::{WATCHED, Watcher, from_lograft};
use super::writers::{Routing, Writer};

/// The prefix that fills the history. The largest prefix is evicted first, so the watches can still resume exactly.
const BULK: &str = "bulk/";
const WRITERS: usize = 5;
const EXPIRING_TTL_MS: u64 = 2000;

/// The state that the writers share with the test.
#[derive(Default)]
pub(super) struct Shared {
    model: Mutex<Model>,
    /// For each writer, the times of its acknowledgments.
    times: Mutex<[Vec<Instant>; WRITERS]>,
    is_stopping: AtomicBool,
}

impl Shared {
    pub(super) fn acknowledge(&self, writer: usize, change: Change) {
        self.model.lock().unwrap().record(change);
        self.times.lock().unwrap()[writer].push(Instant::now());
    }

    pub(super) fn is_running(&self) -> bool {
        !self.is_stopping.load(Ordering::Relaxed)
    }
}

pub(super) struct Load {
    shared: Arc<Shared>,
    root: RawClient,
    watchers: Vec<Watcher>,
    writer_tasks: Vec<JoinHandle<()>>,
    watcher_tasks: Vec<JoinHandle<()>>,
}

impl Load {
    /// The clients log in only once, so their logins must outlast all restarts.
    pub(super) async fn start(members: &Members) -> Self {
        let mut load = Self {
            shared: Arc::default(),
            root: members.root.lograft(),
            watchers: Vec::new(),
            writer_tasks: Vec::new(),
            watcher_tasks: Vec::new(),
        };
        for api in [Api::Lograft, Api::Etcd] {
            let login = members.app.login(api).await;
            // One watch fails over. The others wait for their member, and resume from the history that it has loaded.
            load.add_watcher(api, members.app.clone());
            for member in 0..MEMBERS {
                load.add_watcher(api, login.only(member));
            }
            load.add_writer(api, members.app.clone(), Routing::Failover, WATCHED, 8);
            load.add_writer(api, login, Routing::RoundRobin, WATCHED, 8);
        }
        load.add_writer(Api::Lograft, members.root.clone(), Routing::Failover, BULK, 2048);
        load
    }

    fn add_watcher(&mut self, api: Api, dialer: Dialer) {
        let watcher = Watcher::new(api, dialer);
        self.watcher_tasks.push(tokio::spawn(watcher.clone().run()));
        self.watchers.push(watcher);
    }

    fn add_writer(
        &mut self,
        api: Api,
        mut dialer: Dialer,
        routing: Routing,
        prefix: &'static str,
        value_bytes: usize,
    ) {
        let id = self.writer_tasks.len();
        dialer.0.endpoints.rotate_left(id % MEMBERS);
        let writer = Writer { id, routing, prefix, value_bytes, dialer, shared: Arc::clone(&self.shared) };
        self.writer_tasks.push(tokio::spawn(writer.run(api)));
    }

    pub(super) fn model(&self) -> MutexGuard<'_, Model> {
        self.shared.model.lock().unwrap()
    }

    fn assert_running(&self) {
        let mut tasks = self.writer_tasks.iter().chain(&self.watcher_tasks);
        assert!(!tasks.any(JoinHandle::is_finished), "a client has failed: see the panic above");
    }

    /// Waits until each writer has begun and completed a write. The model then has all changes from before this call.
    pub(super) async fn progress(&self) {
        let counts = || self.shared.times.lock().unwrap().each_ref().map(Vec::len);
        let before = counts();
        until("all writers make progress", async || {
            self.assert_running();
            counts().into_iter().zip(before).all(|(now, before)| now >= before + 2)
        })
        .await;
    }

    /// Sets a key that no writer owns, and returns the revision.
    pub(super) async fn set(&self, key: &str, value: &str, lease: u64) -> u64 {
        let response = self.root.set(v1::SetRequest { lease, ..set_request(key, value) }).await;
        let revision = response.expect("the write is acknowledged").header.expect("a header").revision;
        self.model().record(Change { revision, key: key.into(), value: Some(value.into()), lease });
        revision
    }

    /// Adds at least this many bytes to the log and to the history.
    pub(super) async fn write_bulk(&self, size_bytes: u64) {
        let value = ".".repeat(32 << 10);
        for _ in (0..size_bytes).step_by(value.len()) {
            self.set(&format!("{BULK}large"), &value, 0).await;
        }
    }

    /// Checks that a lease without renewals expires, but not early, and that its key is deleted.
    pub(super) async fn expire_a_lease(&self) {
        let key = format!("{WATCHED}expiring");
        let begun = Instant::now();
        let grant = v1::GrantRequest { ttl_ms: EXPIRING_TTL_MS, ..Default::default() };
        let lease = self.root.grant(grant).await.expect("the lease is granted").id;
        let from_revision = self.set(&key, "leased", lease).await + 1;

        let mut watch =
            self.root.watch(v1::WatchRequest { key: key.clone(), from_revision, ..Default::default() });
        let mut events = Vec::new();
        until("the lease expires", async || {
            events = watch.next().await.expect("the watch continues").events;
            !events.is_empty()
        })
        .await;

        assert!(begun.elapsed() >= Duration::from_millis(EXPIRING_TTL_MS), "the lease expired early");
        let revision = from_lograft(events.remove(0)).revision;
        self.model().record(Change { revision, key, value: None, lease: 0 });
    }

    /// Compares the keys on every member, and the events of every watch, with the model.
    pub(super) async fn check(&self, members: &Members) {
        for member in 0..MEMBERS {
            let acknowledged = self.model().revision();
            let list = list_all(&members.client(member)).await;
            let revision = list.header.expect("a header").revision;
            assert!(revision >= acknowledged, "{} lacks revision {acknowledged}", members.name(member));
            self.progress().await;
            let expected = self.model().contents(revision);
            assert_same(&list.kvs, &expected, members.name(member));
        }

        let revision = self.model().revision();
        self.progress().await;
        self.check_watches(revision).await;
    }

    /// Returns the number of events that all watches together have received up to this revision.
    async fn check_watches(&self, revision: u64) -> usize {
        let expected = self.model().changes(WATCHED, revision);
        let last = expected.last().expect("a watched key was written").revision;
        for watcher in &self.watchers {
            until(&format!("{} reaches revision {last}", watcher.name()), async || {
                self.assert_running();
                watcher.revision() >= last
            })
            .await;
            assert_same(&watcher.events(revision), &expected, &watcher.name());
        }
        expected.len() * self.watchers.len()
    }

    /// Stops the writers, and checks the watches a last time. Returns the number of their events.
    pub(super) async fn stop(&mut self) -> usize {
        self.shared.is_stopping.store(true, Ordering::Relaxed);
        until("the writers stop", async || self.writer_tasks.iter().all(JoinHandle::is_finished)).await;
        for task in self.writer_tasks.drain(..) {
            task.await.expect("the writer has not failed");
        }

        self.check_watches(u64::MAX).await
    }

    /// Describes the longest time without an acknowledgment in these periods: for all writers at once, and for one.
    pub(super) fn longest_pause(&self, periods: &[Range<Instant>]) -> String {
        let times = self.shared.times.lock().unwrap();
        let mut merged = times.concat();
        merged.sort();

        let all = longest_gap(&merged, periods);
        let one = times.iter().map(|times| longest_gap(times, periods)).max().expect("there are writers");
        format!("{} ms ({} ms)", all.as_millis(), one.as_millis())
    }
}

impl Drop for Load {
    fn drop(&mut self) {
        self.writer_tasks.iter().chain(&self.watcher_tasks).for_each(JoinHandle::abort);
    }
}

/// The longest interval between consecutive times that overlaps one of the periods.
fn longest_gap(times: &[Instant], periods: &[Range<Instant>]) -> Duration {
    let overlaps =
        |gap: &&[Instant]| periods.iter().any(|period| gap[0] < period.end && gap[1] > period.start);
    times.windows(2).filter(overlaps).map(|gap| gap[1] - gap[0]).max().expect("writes in these periods")
}
