//! Replay and expiry, on series that are built by hand. Entry N sets a key at revision N + 1 and at N seconds.

use std::path::Path;

use lograft_kv::{Command, Store, with_time};
use lograft_types::uploads::BackupUrl;
use lograft_types::{ClusterId, Entry, EntryId, EntryKind, LogIndex, Revision, Term};

use super::*;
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

fn series(dir: &Path, cluster: u64) -> Series {
    Series {
        bucket: bucket::open(&BackupUrl::Directory(dir.into()), None).unwrap(),
        cluster: ClusterId::new(cluster),
        lineage: 1,
    }
}

impl Series {
    /// Each cluster with an even id has replaced the one before it.
    async fn add(&self, label: Label, hash_at: u64, body: &[u8]) -> String {
        let replaces = self.cluster.get().is_multiple_of(2).then(|| ClusterId::new(self.cluster.get() - 1));
        let mut head = Head::with_state(TERM, &store(hash_at));
        head.replaces = replaces;
        let (path, data) = self.encode(label, &head, body);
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
        let (at, mut lines, mut body) = (point(index), store(index).lines(), Vec::new());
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
        let state =
            restore(&Catalog::all(&self.bucket, "").await.unwrap(), goal, OnMismatch::Fail, &mut |_, _| {})
                .await
                .map_err(|error| error.to_string())?;
        assert_eq!(state.store, store(state.last.index.get()));
        Ok(state.last.index.get())
    }

    async fn problems(&self) -> usize {
        verify(&Catalog::list(self.clone(), LogIndex::ZERO).await.unwrap(), &mut |_, _| {})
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
    let spans = Catalog::all(&series.bucket, "").await.unwrap()[0].spans();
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
        let all = Catalog::all(&series.bucket, "").await.unwrap();
        restore(&all, Goal::Latest, OnMismatch::Accept, &mut |_, _| {}).await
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
    let (own, other) = (series(dir.path(), 1), series(dir.path(), 3));
    let expire = |since_s: u64| expiry::expire(own.clone(), since_s * 1000, LogIndex::ZERO);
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
    expire(29).await.unwrap();
    expire(1000).await.unwrap_err();
    assert_eq!(own.restored(Goal::Time(29_000)).await, Ok(29));
    assert!(own.restored(Goal::Time(19_000)).await.is_err() && !dir.path().join(old).exists());
    let kept = [own.snapshot(30, None).await, other.snapshot(1, None).await];
    expire(1000).await.unwrap();
    assert_eq!(Catalog::all(&own.bucket, "1-").await.unwrap()[0].counts(), (1, 1));
    assert!(foreign.iter().chain(&kept).all(|path| dir.path().join(path).exists()));
}

#[tokio::test]
async fn only_a_restored_cluster_supersedes_one_that_has_ended() {
    let dir = tempfile::tempdir().unwrap();
    let [old, restored, unrelated] = [1, 2, 3].map(|cluster| series(dir.path(), cluster));
    old.snapshot(5, None).await;
    restored.snapshot(10, None).await;
    assert_eq!((old.restored(Goal::Latest).await, old.restored(Goal::Time(5000)).await), (Ok(10), Ok(5)));
    assert!(old.restored(Goal::Time(7000)).await.unwrap_err().contains("--series"), "it may have expired");
    let went_on = old.chunk(5, 11).await;
    assert!(old.restored(Goal::Latest).await.unwrap_err().contains("--series"));
    old.bucket.delete(went_on).await.unwrap();
    unrelated.snapshot(20, None).await;
    assert!(old.restored(Goal::Latest).await.unwrap_err().contains("--series"));
}
