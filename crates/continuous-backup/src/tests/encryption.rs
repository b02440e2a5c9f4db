//! Where plaintext may be read and written, and which keys are refused.

use super::*;
use crate::catalog::check_encryption;
use crate::expiry::BackupRetention;
use crate::keys::{KeyIds, MAX_KEYS};
use crate::object::Object;

fn with_new_key(series: &Series) -> Series {
    Series { keys: Keys::parse(&Keys::generate()).unwrap(), ..series.clone() }
}

fn trusting(series: &Series) -> Series {
    Series { keys: series.keys.clone().accepting_plaintext(), ..series.clone() }
}

async fn writable(series: &Series) -> Result<(), String> {
    let catalog = Catalog::latest(series.clone()).await.unwrap();
    catalog.check_keys().and(check_encryption(series).await).map_err(|error| error.to_string())
}

#[tokio::test]
async fn with_a_key_no_plaintext_chunk_is_applied() {
    let dir = tempfile::tempdir().unwrap();
    let plain = series(dir.path(), 1);
    let keyed = with_new_key(&plain);
    keyed.snapshot(1, None).await;
    keyed.chunk(1, 5).await;
    let forged = plain.chunk(5, 9).await;

    for goal in [Goal::Latest, Goal::Revision(point(7).revision), Goal::Time(7500)] {
        let error = keyed.restored(goal).await.unwrap_err();
        assert!(error.contains(&forged) && error.contains("not encrypted"), "{error}");
    }
    assert_eq!(keyed.problems().await, 1);
    assert_eq!(keyed.restored(Goal::Revision(point(5).revision)).await, Ok(5));
    assert_eq!(trusting(&keyed).restored(Goal::Latest).await, Ok(9));

    keyed.chunk(5, 10).await;
    assert_eq!(keyed.restored(Goal::Latest).await, Ok(10));
    assert_eq!(keyed.restored(Goal::Time(7500)).await, Ok(7));
    assert_eq!(keyed.check().await, Ok(()));
}

#[tokio::test]
async fn accepted_plaintext_is_named_if_it_is_applied() {
    let dir = tempfile::tempdir().unwrap();
    let plain = series(dir.path(), 1);
    let keyed = trusting(&with_new_key(&plain));
    keyed.snapshot(1, None).await;
    keyed.chunk(1, 5).await;
    let path = plain.chunk(5, 9).await;

    let all = Catalog::all(&keyed.bucket, &keyed.keys, "").await.unwrap();
    for (goal, is_named) in [(Goal::Latest, true), (Goal::Revision(point(5).revision), false)] {
        let state = restore(&all, goal, OnMismatch::Fail, Budget::default(), &mut |_, _| {}).await.unwrap();
        assert_eq!(state.warnings.concat().contains(&path), is_named, "{goal:?}");
    }
    assert_eq!(keyed.problems().await, 0);
}

#[tokio::test]
async fn forged_plaintext_neither_moves_the_end_nor_lets_anything_expire() {
    let dir = tempfile::tempdir().unwrap();
    let plain = series(dir.path(), 1);
    let keyed = with_new_key(&plain);
    keyed.snapshot(1, None).await;
    keyed.chunk(1, 5).await;
    let forged = plain.chunk(5, 9).await;
    plain.snapshot(9, None).await;

    let retention = BackupRetention { clock_ms: u64::MAX, retention_ms: 0 };
    Expiry::new(keyed.clone(), reporter()).expire(retention).await.unwrap();
    let catalog = Catalog::latest(keyed).await.unwrap();
    assert_eq!(catalog.start(), point(1));
    assert_eq!(catalog.end(), point(5));
    assert!(catalog.refusal_after(LogIndex::ZERO).unwrap().contains(&forged));
}

#[tokio::test]
async fn with_a_key_no_plaintext_snapshot_or_part_is_loaded() {
    let dir = tempfile::tempdir().unwrap();
    let plain = series(dir.path(), 1);
    let keyed = with_new_key(&plain);
    keyed.snapshot(1, None).await;
    plain.snapshot(5, Some(1)).await;
    assert!(keyed.restored(Goal::Latest).await.unwrap_err().contains("not encrypted"));
    assert_eq!(trusting(&keyed).restored(Goal::Latest).await, Ok(5));

    // An encrypted manifest does not vouch for a plaintext part.
    keyed.bucket.delete(keyed.snapshot(5, None).await).await.unwrap();
    assert!(keyed.restored(Goal::Latest).await.unwrap_err().contains("not encrypted"));
    assert!(keyed.check().await.unwrap_err().contains("not encrypted"));

    keyed.snapshot(6, None).await;
    assert_eq!(keyed.restored(Goal::Latest).await, Ok(6));
    assert_eq!(keyed.check().await, Ok(()));
}

#[tokio::test]
async fn plaintext_with_the_name_of_an_encrypted_object_is_corrupt() {
    let dir = tempfile::tempdir().unwrap();
    let plain = series(dir.path(), 1);
    let keyed = with_new_key(&plain);
    let label = Label::Check { index: LogIndex::new(1), time_ms: 0 };
    let (object, data) = plain.encode(label, &Head::new(TERM), &[]);
    let disguised = Object { keys: keyed.keys.ids(), ..object };
    keyed.bucket.put(keyed.path(&disguised), data).await.unwrap();
    assert!(matches!(keyed.read_head(disguised).await, Err(Error::Corrupt(_))));
}

#[tokio::test]
async fn no_plaintext_is_written_where_any_series_is_encrypted() {
    let dir = tempfile::tempdir().unwrap();
    let [old, new] = [1, 2].map(|cluster| series(&dir.path().join("all"), cluster));
    assert_eq!(writable(&new).await, Ok(()));
    old.snapshot(1, None).await;

    let keyed = with_new_key(&old);
    for label in [
        Label::Chunk { end: point(2), after: LogIndex::new(1) },
        Label::Part { index: LogIndex::new(2), upload: 1, number: 0 },
        Label::Manifest { at: point(2), upload: 1, parts: 1, restart_after: None },
    ] {
        assert_eq!(writable(&new).await, Ok(()));
        let path = keyed.add(label, 2, &[]).await;
        assert!(writable(&old).await.unwrap_err().contains("--backup-key-file"), "{label}");
        assert_eq!(writable(&new).await.is_err(), matches!(label, Label::Manifest { .. }), "{label}");
        assert!(writable(&with_new_key(&old)).await.unwrap_err().contains("wrong key"));
        assert_eq!(writable(&keyed).await, Ok(()));
        assert_eq!(writable(&with_new_key(&new)).await, Ok(()));
        keyed.bucket.delete(path).await.unwrap();
    }
}

#[test]
fn a_key_file_has_only_secret_keys_and_not_too_many() {
    let file = |count: usize| (0..count).map(|_| Keys::generate()).collect::<String>();
    Keys::parse(&file(MAX_KEYS)).unwrap();
    Keys::parse(&file(MAX_KEYS + 1)).unwrap_err();

    let public = "age1ql3z7hjy54pw3hyww5ayyfg7zqgvc7w3j2elw8zmrj2kg5sfn9aqmcac8p";
    for text in [public.to_owned(), file(1) + public] {
        assert!(Keys::parse(&text).unwrap_err().contains("not a secret"));
    }
    assert!(!Keys::load(Some(Path::new(&file(1)))).unwrap_err().contains("AGE-SECRET"));
}

#[test]
fn a_set_of_keys_has_one_spelling_and_includes_only_its_subsets() {
    let one = KeyIds::from_suffix(".00000001.age").unwrap();
    let both = KeyIds::from_suffix(".00000001.00000002.age").unwrap();
    assert!(both.includes(one) && !one.includes(both) && !KeyIds::default().includes(one));
    for suffix in [".age", ".1.age", ".00000000.age", ".00000002.00000001.age", ".00000001"] {
        assert_eq!(KeyIds::from_suffix(suffix), None, "{suffix}");
    }
}

#[tokio::test]
async fn a_forged_snapshot_neither_replaces_an_encrypted_one_nor_allows_plaintext() {
    let dir = tempfile::tempdir().unwrap();
    let plain = series(dir.path(), 1);
    let keyed = with_new_key(&plain);
    keyed.snapshot(1, None).await;
    plain.snapshot(1, None).await;
    let retention = BackupRetention { clock_ms: u64::MAX, retention_ms: 0 };
    Expiry::new(keyed.clone(), reporter()).expire(retention).await.unwrap();
    assert_eq!(keyed.restored(Goal::Latest).await, Ok(1));

    plain.snapshot(9, None).await;
    for writer in [plain, series(dir.path(), 2)] {
        assert!(writable(&writer).await.unwrap_err().contains("--backup-key-file"));
    }
}
