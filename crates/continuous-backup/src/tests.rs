//! Replay and expiry, on series that are built by hand. Entry N sets a key at revision N + 1 and at N seconds.

mod encryption;
mod idle;
mod refusals;

use std::fs::File;
use std::path::Path;
use std::sync::LazyLock;
use std::time::{Duration, UNIX_EPOCH};

use lograft_kv::{Command, Store, with_time};
use lograft_node::space::budget::Budget;
use lograft_types::uploads::BackupUrl;
use lograft_types::{ClusterId, Entry, EntryId, EntryKind, LogIndex, Revision, Term};

use super::*;
use crate::check::Checker;
use crate::expiry::Expiry;
use crate::keys::Keys;
use crate::link::Link;
use crate::object::{Head, Label, encode_entries};

const TERM: Term = Term::new(1);

fn entry(index: u64) -> Entry {
    let set = Command::Set {
        key: (index % 7).to_string().into(),
        value: index.to_string().into(),
        if_mod_revision: None,
    };
    Entry {
        id: EntryId::new(TERM, LogIndex::new(index)),
        kind: EntryKind::Normal,
        payload: with_time(&set.encode(), index * 1000),
    }
}

fn store(index: u64) -> Store {
    let mut store = Store::new();
    (1..=index).map(entry).for_each(|entry| drop(store.apply(entry.id.index, &entry.payload).unwrap()));
    store
}

fn point(index: u64) -> Point {
    Point { index: LogIndex::new(index), revision: Revision::new(index + 1), time_ms: index * 1000 }
}

fn link(index: u64) -> Link {
    static FIRST: LazyLock<Link> = LazyLock::new(Link::begin);
    FIRST.extend(&(1..=index).map(entry).collect::<Vec<_>>())
}

fn reporter() -> Reporter {
    Reporter::new(Default::default()).0
}

fn series(dir: &Path, cluster: u64) -> Series {
    Series {
        bucket: bucket::open(&BackupUrl::Directory(dir.into()), None).unwrap(),
        cluster: ClusterId::new(cluster),
        lineage: 1,
        keys: Keys::default(),
    }
}

impl Series {
    async fn add(&self, label: Label, hash_at: u64, body: &[u8]) -> String {
        self.add_with(label, Head::with_state(TERM, &store(hash_at)), body).await
    }

    async fn add_with(&self, label: Label, mut head: Head, body: &[u8]) -> String {
        let linked = if let Label::Chunk { after, .. } = label { after } else { label.point().index };
        head.link = Some(link(linked.get()));
        let (object, data) = self.encode(label, &head, body);
        let path = self.path(&object);
        self.bucket.put(path.clone(), data).await.unwrap();
        path
    }

    async fn chunk(&self, after: u64, last: u64) -> String {
        let entries: Vec<_> = (after + 1..=last).map(entry).collect();
        self.add(
            Label::Chunk { end: point(last), after: LogIndex::new(after) },
            last,
            &encode_entries(&entries),
        )
        .await
    }

    /// Returns the path of the only part.
    async fn snapshot(&self, index: u64, restart_after: Option<u64>) -> String {
        let at = point(index);
        let mut lines = store(index).lines();
        let mut body = Vec::new();
        while lines.next(&mut body) > 0 {}
        self.add(
            Label::Manifest { at, upload: 1, parts: 1, restart_after: restart_after.map(LogIndex::new) },
            index,
            &[],
        )
        .await;
        self.add(Label::Part { index: at.index, upload: 1, number: 0 }, index, &body).await
    }

    async fn corrupt(&self, path: String) {
        self.bucket.put(path, "garbage".into()).await.unwrap();
    }

    /// Returns the index of the restored state.
    async fn restored(&self, goal: Goal) -> Result<u64, String> {
        let state = restore(
            &Catalog::all(&self.bucket, &self.keys, "").await.unwrap(),
            goal,
            OnMismatch::Fail,
            Budget::default(),
            &mut |_, _| {},
        )
        .await
        .map_err(|error| error.to_string())?;
        assert_eq!(state.store, store(state.last.index.get()));
        Ok(state.last.index.get())
    }

    async fn check(&self) -> Result<(), String> {
        let checker =
            Checker { series: self.clone(), reporter: reporter(), needs_snapshot: Default::default() };
        checker.check(&Catalog::latest(self.clone()).await.unwrap()).await.map_err(|error| error.to_string())
    }

    async fn problems(&self) -> usize {
        verify(&Catalog::list(self.clone(), LogIndex::ZERO).await.unwrap(), Budget::default(), &mut |_, _| {})
            .await
            .unwrap()
            .len()
    }
}

#[tokio::test]
async fn every_point_outside_a_gap_is_restored_from_overlapping_chunks() {
    let dir = tempfile::tempdir().unwrap();
    let series = series(dir.path(), 1);
    for (index, restart_after) in [(2, None), (9, None), (20, Some(15))] {
        series.snapshot(index, restart_after).await;
    }
    for (after, last) in [(2, 5), (2, 7), (5, 9), (7, 12), (12, 15), (20, 25)] {
        series.chunk(after, last).await;
    }
    for index in 1..30 {
        let expected = matches!(index, 2..=15 | 20..=25).then_some(index);
        assert_eq!(series.restored(Goal::Revision(point(index).revision)).await.ok(), expected);
        let expected = matches!(index, 2..15 | 20..).then_some(index.min(25));
        assert_eq!(series.restored(Goal::Time(index * 1000 + 500)).await.ok(), expected);
    }
    let spans = Catalog::all(&series.bucket, &series.keys, "").await.unwrap()[0].spans();
    assert_eq!(
        spans,
        [
            Span { from: point(2), to: point(15), gap: Some(Gap::Recorded) },
            Span { from: point(20), to: point(25), gap: None }
        ]
    );
    assert_eq!(series.problems().await, 0);
    series.bucket.delete(series.chunk(12, 15).await).await.unwrap();
    assert_eq!(series.problems().await, 1, "the recorded gap does not hide a loss before it");
}

#[tokio::test]
async fn a_time_within_a_corrupt_chunk_is_restored_only_if_another_has_its_entries() {
    let dir = tempfile::tempdir().unwrap();
    let series = series(dir.path(), 1);
    series.snapshot(1, None).await;
    series.corrupt(series.chunk(1, 6).await).await;
    assert!(series.restored(Goal::Time(4500)).await.unwrap_err().ends_with("--revision 2"));

    series.chunk(1, 3).await;
    series.chunk(3, 9).await;
    for index in 1..=9 {
        assert_eq!(series.restored(Goal::Time(index * 1000 + 500)).await, Ok(index));
    }
}

#[tokio::test]
async fn a_restore_warns_if_the_clock_was_behind_when_the_series_began() {
    // The chunk is stored on time, so only the snapshot's date can show that its first entries are dated too early.
    for (snapshot_date_s, time_s, warns) in [(3, 10, false), (90, 10, true), (90, 70, true), (90, 99, false)]
    {
        let dir = tempfile::tempdir().unwrap();
        let series = series(dir.path(), 1);
        series.snapshot(2, None).await;
        let chunk = series.chunk(2, 100).await;
        let manifests = series.list(object::MANIFESTS, LogIndex::ZERO).await.unwrap();
        for (path, date_s) in [(series.path(&manifests[0]), snapshot_date_s), (chunk, 101)] {
            let date = UNIX_EPOCH + Duration::from_secs(date_s);
            File::open(dir.path().join(path)).unwrap().set_modified(date).unwrap();
        }

        let all = Catalog::all(&series.bucket, &series.keys, "").await.unwrap();
        let goal = Goal::Time(time_s * 1000);
        let state = restore(&all, goal, OnMismatch::Fail, Budget::default(), &mut |_, _| {}).await.unwrap();
        assert_eq!(state.last.index.get(), time_s);
        let has_warned = state.warnings.iter().any(|warning| warning.contains("the leader's clock"));
        assert_eq!(has_warned, warns, "stored at {snapshot_date_s} s, restored to {time_s} s");
    }
}

#[tokio::test]
async fn corruption_is_bypassed_or_reported_with_the_last_point() {
    let dir = tempfile::tempdir().unwrap();
    let series = series(dir.path(), 1);
    series.snapshot(1, None).await;
    series.chunk(1, 5).await;
    series.corrupt(series.snapshot(5, None).await).await;
    series.chunk(9, 12).await;
    assert!(series.restored(Goal::Latest).await.unwrap_err().ends_with("--revision 6"));
    series.corrupt(series.chunk(5, 9).await).await;
    assert!(series.restored(Goal::Latest).await.unwrap_err().ends_with("--revision 6"));
    assert_eq!(series.restored(Goal::Revision(Revision::new(6))).await, Ok(5));
    series.chunk(5, 10).await;
    assert_eq!((series.restored(Goal::Latest).await, series.problems().await), (Ok(12), 2));
    series
        .add(Label::Chunk { end: point(13), after: LogIndex::new(12) }, 1, &encode_entries(&[entry(13)]))
        .await;
    assert!(series.restored(Goal::Latest).await.unwrap_err().contains("recorded hash"));
}

#[tokio::test]
async fn a_hash_mismatch_can_be_accepted_but_a_missing_chunk_cannot() {
    let dir = tempfile::tempdir().unwrap();
    let series = series(dir.path(), 1);
    let accept = async || {
        let all = Catalog::all(&series.bucket, &series.keys, "").await.unwrap();
        restore(&all, Goal::Latest, OnMismatch::Accept, Budget::default(), &mut |_, _| {}).await
    };
    series.snapshot(1, None).await;
    series.chunk(1, 5).await;
    assert!(accept().await.unwrap().warnings.is_empty());

    series
        .add(Label::Chunk { end: point(6), after: LogIndex::new(5) }, 1, &encode_entries(&[entry(6)]))
        .await;
    assert!(series.restored(Goal::Latest).await.unwrap_err().contains("--accept-hash-mismatch"));
    let state = accept().await.unwrap();
    assert_eq!(state.store, store(6));
    assert!(state.warnings[0].contains("(revision 6): check the data"), "{:?}", state.warnings);

    series.chunk(7, 9).await;
    assert!(accept().await.unwrap_err().to_string().contains("are missing"));

    series.snapshot(9, None).await;
    let manifest = Label::Manifest { at: point(9), upload: 1, parts: 1, restart_after: None };
    series.bucket.delete(series.add(manifest, 9, &[]).await).await.unwrap();
    series.add(manifest, 1, &[]).await;
    assert!(series.restored(Goal::Latest).await.unwrap_err().contains("--accept-hash-mismatch"));
    let state = accept().await.unwrap();
    assert_eq!((state.store, state.warnings.len()), (store(9), 1));
}

#[tokio::test]
async fn expiry_keeps_the_window_the_last_intact_snapshot_and_foreign_objects() {
    let dir = tempfile::tempdir().unwrap();
    let own = series(dir.path(), 1);
    let other = series(dir.path(), 3);
    let expire = async |since_s: u64| {
        for manifest in own.list(object::MANIFESTS, LogIndex::ZERO).await.unwrap() {
            let date = UNIX_EPOCH + Duration::from_millis(manifest.label.point().time_ms);
            File::open(dir.path().join(own.path(&manifest))).unwrap().set_modified(date).unwrap();
        }
        Expiry::new(own.clone(), reporter())
            .expire(BackupRetention { clock_ms: since_s * 1000, retention_ms: 0 })
            .await
    };
    for index in [10, 20, 30] {
        own.snapshot(index, None).await;
        own.chunk(index, index + 10).await;
    }
    let old = own.chunk(10, 20).await;
    let foreign = [format!("{old}.copy"), format!("{own}/log/00000000000000000001.lz4")];
    for path in foreign.clone() {
        own.corrupt(path).await;
    }
    own.corrupt(own.snapshot(30, None).await).await;
    let fast_clocks = BackupRetention { clock_ms: u64::MAX, retention_ms: 3_600_000 };
    Expiry::new(own.clone(), reporter()).expire(fast_clocks).await.unwrap();
    assert!(dir.path().join(&old).exists(), "the target's dates contradict the clocks");
    expire(29).await.unwrap();
    expire(1000).await.unwrap();
    assert_eq!(own.restored(Goal::Time(29_000)).await, Ok(29));
    assert!(own.restored(Goal::Time(19_000)).await.is_err() && !dir.path().join(old).exists());
    let kept = [own.snapshot(30, None).await, other.snapshot(1, None).await];
    expire(1000).await.unwrap();
    assert_eq!(Catalog::all(&own.bucket, &own.keys, "1-").await.unwrap()[0].counts(), (1, 1));
    assert!(foreign.iter().chain(&kept).all(|path| dir.path().join(path).exists()));
}

#[tokio::test]
async fn a_later_series_never_supersedes_a_quiet_one() {
    let dir = tempfile::tempdir().unwrap();
    let [quiet, rehearsal] = [1, 2].map(|cluster| series(dir.path(), cluster));
    quiet.snapshot(3, None).await;
    quiet.chunk(3, 5).await;
    rehearsal.snapshot(10, None).await;
    for goal in [
        Goal::Latest,
        Goal::Time(4000),
        Goal::Time(7000),
        Goal::Time(11_000),
        Goal::Revision(point(10).revision),
    ] {
        assert_eq!(quiet.restored(goal).await.unwrap_err().matches("--series").count(), 2, "{goal:?}");
    }
}

#[tokio::test]
async fn nothing_after_a_fork_is_restored_even_without_state_hashes() {
    for last in [7, 9, 11] {
        let dir = tempfile::tempdir().unwrap();
        let series = series(dir.path(), 1);
        series.snapshot(1, None).await;
        for (after, last) in [(1, 5), (5, 9), (9, 12)] {
            series.chunk(after, last).await;
        }
        assert_eq!(series.check().await, Ok(()));
        let mut entries: Vec<_> = (6..=last).map(entry).collect();
        entries[0].payload = entry(5).payload;
        series
            .add_with(
                Label::Chunk { end: point(last), after: LogIndex::new(5) },
                Head::new(TERM),
                &encode_entries(&entries),
            )
            .await;

        for goal in [Goal::Latest, Goal::Revision(point(6).revision), Goal::Time(6500)] {
            let error = series.restored(goal).await.unwrap_err();
            assert!(error.contains("cloned") && error.ends_with("--revision 6"), "{error}");
        }
        assert_eq!(series.restored(Goal::Revision(point(5).revision)).await, Ok(5));
        assert!(series.check().await.unwrap_err().contains("does not continue"));
    }
}

#[tokio::test]
async fn the_check_notices_each_object_that_is_corrupt_or_missing() {
    let dir = tempfile::tempdir().unwrap();
    let series = series(dir.path(), 1);
    for victim in 0..2 {
        let paths = [series.snapshot(1, None).await, series.chunk(1, 5).await, series.chunk(5, 9).await];
        assert_eq!(series.check().await, Ok(()));
        series.corrupt(paths[victim].clone()).await;
        assert!(series.check().await.unwrap_err().contains(&paths[victim]));
        series.bucket.delete(paths[victim].clone()).await.unwrap();
        assert!(series.check().await.unwrap_err().contains("missing"));
    }
}

#[tokio::test]
async fn any_key_of_a_file_decrypts_and_a_wrong_key_is_no_corruption() {
    let dir = tempfile::tempdir().unwrap();
    let plain = series(dir.path(), 1);
    let texts = [(); 2].map(|()| Keys::generate());
    let with = |text: &str| Series { keys: Keys::parse(text).unwrap(), ..plain.clone() };
    let [old, both, new] = [with(&texts[0]), with(&texts.concat()), with(&texts[1])];
    old.snapshot(1, None).await;
    both.chunk(1, 5).await;
    assert_eq!(old.restored(Goal::Latest).await, Ok(5));
    for (series, expected) in [(&plain, "key is missing"), (&new, "wrong key")] {
        let error = series.restored(Goal::Latest).await.unwrap_err();
        assert!(error.contains(expected) && !error.contains("corrupt"), "{error}");
    }
    both.snapshot(5, None).await;
    assert_eq!(new.restored(Goal::Latest).await, Ok(5));
    assert_eq!(both.problems().await, 0);

    let error = Keys::parse(&texts[0].replace("KEY-1", "KEY-1Q")).unwrap_err();
    assert!(error.contains("line 2") && !error.contains("AGE-SECRET"), "{error}");
    Keys::parse("# nothing").unwrap_err();
}
