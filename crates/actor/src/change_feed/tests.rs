//! Tests which watches a change wakes, and what they then read.

use bytes::Bytes;
use futures_util::FutureExt;
use lograft_kv::{ChangeBatch, Command, KeyRange, Position, Store};
use lograft_types::{LogIndex, Term};

use super::*;
use crate::testing::{CLUSTER, NODE};

fn header(revision: u64) -> Header {
    Header { cluster: CLUSTER, node: NODE, term: Term::new(1), revision: Revision::new(revision) }
}

struct Bench {
    store: Store,
    feed: Arc<ChangeFeed>,
}

impl Bench {
    fn new() -> Self {
        Self { store: Store::new(), feed: Arc::new(ChangeFeed::new(header(1), &Limits::default())) }
    }

    fn set(&mut self, key: &'static str) {
        let (key, value) = (Bytes::from_static(key.as_bytes()), Bytes::new());
        let index = LogIndex::new(self.store.applied().get() + 1);
        self.store.apply_command(index, &Command::Set { key, value, if_mod_revision: None });
        self.publish();
    }

    fn publish(&mut self) {
        self.feed.publish(header(self.store.revision().get()), None, None, self.store.take_changes());
    }

    fn watch(&self, range: KeyRange) -> Subscription {
        let mut watch = {
            let position = Position::at(self.feed.present().revision);
            self.feed.subscribe(Watcher::new(range, position), Tenant::default()).unwrap()
        };
        assert_eq!(watch.read(100), Ok(WindowRead::Nothing));
        watch
    }
}

fn key(key: &'static str) -> KeyRange {
    KeyRange::only(&Bytes::from_static(key.as_bytes()))
}

fn prefix(prefix: &'static str) -> KeyRange {
    KeyRange::prefix(&Bytes::from_static(prefix.as_bytes()))
}

fn is_woken(watch: &Subscription) -> bool {
    watch.woken().now_or_never().is_some()
}

fn revisions(watch: &mut Subscription) -> Vec<u64> {
    match watch.read(100) {
        Ok(WindowRead::ChangeBatch(ChangeBatch { changes, .. })) => {
            changes.iter().map(|change| change.revision.get()).collect()
        }
        other => panic!("{other:?}"),
    }
}

#[test]
fn a_change_wakes_only_matching_watchers() {
    let mut bench = Bench::new();
    let mut watches =
        [key("a"), key("ab"), prefix("a"), prefix("b"), prefix("")].map(|range| bench.watch(range));
    bench.set("ab");
    bench.set("ab");
    assert_eq!(watches.each_ref().map(is_woken), [false, true, true, false, true]);
    assert_eq!(revisions(&mut watches[1]), [2, 3]);
    assert_eq!(watches.each_ref().map(is_woken), [false; 5], "each is woken once");
}

#[test]
fn an_idle_watcher_is_not_behind_if_no_change_matched() {
    let mut bench = Bench::new();
    let mut watch = bench.watch(key("a"));
    let value = "x".repeat(500);
    for _ in 0..Limits::default().watch_window_bytes / 1500 {
        let command = Command::Set { key: "b".into(), value: value.clone().into(), if_mod_revision: None };
        bench.store.apply_command(LogIndex::new(bench.store.applied().get() + 1), &command);
        bench.publish();
    }
    assert!(bench.feed.start() > Revision::EMPTY_STORE, "the window has moved on");
    bench.set("a");
    assert!(is_woken(&watch));
    assert_eq!(revisions(&mut watch), [bench.store.revision().get()]);
}

#[test]
fn a_watcher_at_a_future_revision_sleeps_until_the_node_reaches_it() {
    let mut bench = Bench::new();
    let position = Position::parse("1-3").unwrap();
    let mut watch = bench.feed.subscribe(Watcher::new(key("a"), position), Tenant::default()).unwrap();
    assert_eq!(watch.read(100), Ok(WindowRead::Early(Revision::new(3))));
    bench.set("a");
    assert!(!is_woken(&watch));
    bench.set("b");
    assert!(is_woken(&watch), "the watch is woken although the last change is outside its range");
    assert_eq!(watch.read(100), Ok(WindowRead::Behind));
}

#[test]
fn replacing_the_store_wakes_all_watchers() {
    let bench = Bench::new();
    let mut watch = bench.watch(key("a"));
    bench.feed.publish(header(9), None, Some(Revision::new(9)), Vec::new());
    assert!(is_woken(&watch));
    assert_eq!(watch.read(100), Ok(WindowRead::Behind), "something may have changed");
}

#[test]
fn closing_the_feed_ends_watches_and_rejects_new_ones() {
    let bench = Bench::new();
    let mut watch = bench.watch(key("a"));
    bench.feed.close();
    assert!(is_woken(&watch));
    assert_eq!(watch.read(100), Err(FeedError::Closed));
    let late =
        bench.feed.subscribe(Watcher::new(key("a"), Position::at(Revision::new(1))), Tenant::default());
    assert_eq!(late.map(drop), Err(FeedError::Closed));
}

#[test]
fn one_more_watch_than_allowed_is_refused_until_another_ends() {
    let bench = Bench::new();
    let begin =
        |range| bench.feed.subscribe(Watcher::new(range, Position::at(Revision::new(1))), Tenant::default());
    let mut watches: Vec<_> = (0..MAX_WATCHES).map(|_| begin(prefix("p")).unwrap()).collect();
    assert_eq!(begin(key("a")).map(drop), Err(FeedError::Full));
    watches.pop();
    drop(begin(key("a")).unwrap());
    drop(begin(key("a")).unwrap());
    assert_eq!(bench.feed.watches(), MAX_WATCHES - 1);
    drop(watches);
    let mut ranges = 0;
    bench.feed.state().asleep.take_all(&mut |_| ranges += 1);
    assert_eq!((bench.feed.watches(), ranges), (0, 0));
}
