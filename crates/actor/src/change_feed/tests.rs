//! Tests which watches a change wakes, and what they then read.

use bytes::Bytes;
use futures_util::FutureExt;
use lograft_kv::{ChangeBatch, Command, EventFilter, KeyRange, Position, Store};
use lograft_types::Term;

use super::*;
use crate::testing::{CLUSTER, NODE};

const MAX_WATCHES: usize = 10_000;

fn header(revision: u64) -> Header {
    Header { cluster: CLUSTER, node: NODE, term: Term::new(1), revision: Revision::new(revision) }
}

struct Bench {
    store: Store,
    feed: Arc<ChangeFeed>,
}

impl Bench {
    fn new() -> Self {
        Self { store: Store::new(), feed: Arc::new(ChangeFeed::new(header(1), MAX_WATCHES)) }
    }

    fn set(&mut self, key: &'static str) {
        let key = Bytes::from_static(key.as_bytes());
        let value = Bytes::new();
        self.apply(&Command::Set { key, value, if_mod_revision: None });
        self.publish();
    }

    fn apply(&mut self, command: &Command) {
        self.store.apply_command(self.store.applied().next(), command);
    }

    /// Applies Sets without publishing them, as if they arrived in a snapshot.
    fn install(&mut self, keys: impl IntoIterator<Item = &'static str>) {
        for key in keys {
            self.apply(&Command::Set { key: key.into(), value: Bytes::new(), if_mod_revision: None });
        }
    }

    fn holds_store(&self) -> bool {
        lock(&self.feed.state).store.is_some()
    }

    fn publish(&mut self) {
        self.feed.publish(header(self.store.revision().get()), None, Some(&self.store));
    }

    fn watch(&self, range: KeyRange) -> Subscription {
        let mut watch = {
            let position = Position::at(self.feed.present().revision);
            self.feed.subscribe(watcher(range, position), Tenant::default(), None).unwrap()
        };
        assert_eq!(watch.read(100), Ok(HistoryRead::Nothing));
        watch
    }
}

fn watcher(range: KeyRange, position: Position) -> Watcher {
    Watcher::new(range, EventFilter::ALL, position)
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
        Ok(HistoryRead::ChangeBatch(ChangeBatch { changes, .. })) => {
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
    bench.apply(&Command::LimitHistory { limit_bytes: 2000 });
    (0..100).for_each(|_| bench.set("b"));
    assert!(bench.feed.history().floor > Revision::EMPTY_STORE, "the history has moved on");
    bench.set("a");
    assert!(is_woken(&watch));
    assert_eq!(revisions(&mut watch), [bench.store.revision().get()]);
}

#[test]
fn a_watcher_at_a_future_revision_sleeps_until_the_node_reaches_it() {
    let mut bench = Bench::new();
    let position = Position::parse("1-3").unwrap();
    let mut watch = bench.feed.subscribe(watcher(key("a"), position), Tenant::default(), None).unwrap();
    assert_eq!(watch.read(100), Ok(HistoryRead::Early(Revision::new(3))));
    bench.set("a");
    assert!(!is_woken(&watch));
    bench.set("b");
    assert!(is_woken(&watch), "the watch is woken although the last change is outside its range");
    assert_eq!(watch.read(100), Ok(HistoryRead::Behind));
}

#[test]
fn the_feed_holds_a_store_only_while_a_watch_is_awake() {
    let mut bench = Bench::new();
    bench.set("b");
    assert!(!bench.holds_store(), "there is no watch");
    let mut watches = [key("a"), key("a")].map(|range| bench.watch(range));
    bench.set("b");
    assert!(!bench.holds_store(), "all watches sleep");
    bench.set("a");
    for watch in &mut watches {
        bench.set("b");
        assert!(bench.holds_store());
        assert_eq!(revisions(watch), [4]);
        assert_eq!(watch.read(100), Ok(HistoryRead::Nothing));
    }
    bench.publish();
    assert!(!bench.holds_store(), "all watches sleep again");
    let [asleep, awake] = watches;
    drop(asleep);
    bench.set("a");
    assert!(bench.holds_store());
    drop(awake);
    bench.publish();
    assert!(!bench.holds_store(), "all watches have ended");
}

#[test]
fn a_compaction_reaches_new_watches_at_once_and_older_ones_after_the_grace_period() {
    let mut bench = Bench::new();
    let mut prompt = bench.watch(key("a"));
    let mut slow = bench.watch(key("a"));
    (0..3).for_each(|_| bench.set("a"));
    bench.apply(&Command::Compact { revision: Revision::new(4), purge: false });
    bench.publish();
    let from_start = watcher(key("a"), Position::at(Revision::new(1)));
    let mut new = bench.feed.subscribe(from_start, Tenant::default(), None).unwrap();
    assert_eq!(new.read(1000), Ok(HistoryRead::Behind));
    assert!(matches!(prompt.read(1000), Ok(HistoryRead::ChangeBatch(batch)) if batch.changes.len() == 3));

    lock(&bench.feed.state).before_compaction.as_mut().unwrap().2 -= COMPACTION_GRACE;
    bench.publish();
    assert_eq!(slow.read(1000), Ok(HistoryRead::Behind));
}

#[test]
fn an_install_wakes_only_matching_watchers_if_the_history_covers_the_gap() {
    let mut bench = Bench::new();
    let mut watches = [key("a"), key("b")].map(|range| bench.watch(range));
    bench.feed.publish(header(1), None, None);
    bench.install(["a", "c", "a"]);
    bench.publish();
    assert_eq!(watches.each_ref().map(is_woken), [true, false]);
    assert_eq!(revisions(&mut watches[0]), [2, 4]);
}

#[test]
fn an_install_beyond_the_history_wakes_all_watchers() {
    let mut bench = Bench::new();
    let mut watch = bench.watch(key("a"));
    bench.apply(&Command::LimitHistory { limit_bytes: 500 });
    bench.install(["b"; 20]);
    bench.publish();
    assert!(is_woken(&watch));
    assert_eq!(watch.read(100), Ok(HistoryRead::Behind), "something may have changed");
}

#[test]
fn an_install_of_very_many_revisions_wakes_all_watchers() {
    let mut bench = Bench::new();
    let mut watch = bench.watch(key("a"));
    bench.install((0..=MAX_MATCHED_REVISIONS).map(|_| "b"));
    bench.publish();
    assert!(is_woken(&watch));
    assert_eq!(watch.read(100), Ok(HistoryRead::Unfinished));
}

#[test]
fn a_new_revision_without_a_store_wakes_all_watchers() {
    let bench = Bench::new();
    let mut watch = bench.watch(key("a"));
    bench.feed.publish(header(9), None, None);
    assert!(is_woken(&watch));
    assert_eq!(watch.read(100), Ok(HistoryRead::Behind), "something may have changed");
}

#[test]
fn closing_the_feed_ends_watches_and_rejects_new_ones() {
    let bench = Bench::new();
    let mut watch = bench.watch(key("a"));
    bench.feed.close();
    assert!(is_woken(&watch));
    assert_eq!(watch.read(100), Err(FeedError::Closed));
    let late =
        bench.feed.subscribe(watcher(key("a"), Position::at(Revision::new(1))), Tenant::default(), None);
    assert_eq!(late.map(drop), Err(FeedError::Closed));
}

#[test]
fn one_more_watch_than_allowed_is_refused_until_another_ends() {
    let bench = Bench::new();
    let begin =
        |range| bench.feed.subscribe(watcher(range, Position::at(Revision::new(1))), Tenant::default(), None);
    let mut watches: Vec<_> = (0..MAX_WATCHES).map(|_| begin(prefix("p")).unwrap()).collect();
    assert_eq!(begin(key("a")).map(drop), Err(FeedError::Full));
    watches.pop();
    drop(begin(key("a")).unwrap());
    drop(begin(key("a")).unwrap());
    assert_eq!(bench.feed.watches(), MAX_WATCHES - 1);
    drop(watches);
    let mut ranges = 0;
    lock(&bench.feed.state).asleep.take_all(&mut |_| ranges += 1);
    assert_eq!((bench.feed.watches(), ranges), (0, 0));
}

#[test]
fn each_range_of_a_watch_wakes_it_and_it_counts_as_busy_once() {
    let mut bench = Bench::new();
    let position = Position::at(Revision::new(1));
    let watcher = Watcher::of_ranges(vec![key("a"), key("c")], EventFilter::ALL, position);
    let mut watch = bench.feed.subscribe(watcher, Tenant::default(), None).unwrap();
    assert_eq!(watch.read(100), Ok(HistoryRead::Nothing));
    bench.set("b");
    assert_eq!((is_woken(&watch), bench.feed.busy_watches()), (false, 0));

    bench.set("c");
    assert!(is_woken(&watch));
    // The watch is still listed under this range, but must not skip the earlier change.
    bench.set("a");
    assert_eq!(bench.feed.busy_watches(), 1);
    assert_eq!(revisions(&mut watch), [3, 4]);
}
