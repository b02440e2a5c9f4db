//! Backups from a scripted node, compared with a real snapshot file of its state.

use lograft_actor::testing::{snapshot_file, store};
use lograft_service::MAX_BACKUPS;
use lograft_storage::HostOs;
use lograft_storage::snapshot::SnapshotFile;

use super::*;
use crate::testing;

/// Large enough for the backup to span several chunks.
const VALUE_BYTES: usize = 4 << 10;
const KEYS: u64 = 400;
/// A timeout that is short enough for a test to wait out.
const BRIEF: Duration = Duration::from_millis(50);

async fn read(backup: &mut Stream<v1::BackupChunk>) -> Result<Vec<u8>, Error> {
    let mut bytes = Vec::new();
    let mut sizes = Vec::new();
    while let Some(chunk) = backup.next().await {
        let chunk = chunk?;
        assert_eq!(chunk.offset, bytes.len() as u64);
        assert!(!chunk.data.is_empty() && chunk.header.is_some());
        bytes.extend_from_slice(&chunk.data);
        sizes.push(chunk.size_bytes);
    }
    assert!(sizes.iter().all(|size| *size == bytes.len() as u64), "{sizes:?}");
    Ok(bytes)
}

/// Starts a backup as soon as the node has a slot for it.
async fn start_when_free(api: &Client) -> Stream<v1::BackupChunk> {
    let mut started = None;
    eventually(async || match api.backup_chunks(Default::default()).await {
        Ok(backup) => started.replace(backup).is_none(),
        Err(error) if error.reason == Reason::Overloaded => false,
        Err(error) => panic!("{error}"),
    })
    .await;
    started.unwrap()
}

/// Occupies all backup slots with backups that are never read.
async fn start_all(api: &Client) -> Vec<Stream<v1::BackupChunk>> {
    let mut backups = Vec::new();
    for _ in 0..MAX_BACKUPS {
        backups.push(start_when_free(api).await);
    }
    backups
}

/// A client of a node that aborts a stalled backup only after the test has timed out.
fn without_stall_limit(file: &SnapshotFile<HostOs>) -> Client {
    Client::with_file(file, |config| config.tuning.backup_stall = 10 * STEP_TIMEOUT)
}

#[tokio::test]
async fn a_backup_equals_a_snapshot_of_the_state_and_needs_no_file() {
    let dir = tempfile::tempdir().unwrap();
    let file = snapshot_file(dir.path(), KEYS, VALUE_BYTES);
    let api = without_stall_limit(&file);
    let expected = std::fs::read(file.path()).unwrap();
    assert!(expected.len() > 1 << 20);
    std::fs::remove_file(file.path()).unwrap();
    let mut backup = api.backup_chunks(Default::default()).await.unwrap();
    assert_eq!(read(&mut backup).await.unwrap(), expected);
    assert!(backup.next().await.is_none());
}

#[tokio::test]
async fn an_unread_backup_ends_when_auth_is_enabled() {
    let dir = tempfile::tempdir().unwrap();
    let api = without_stall_limit(&snapshot_file(dir.path(), KEYS, VALUE_BYTES));
    let mut backup = api.backup_chunks(Default::default()).await.unwrap();
    let api = api.with_auth().await;
    start_all(&api.user("root")).await;
    assert_eq!(reason(read(&mut backup).await), Reason::Unauthenticated);
}

#[tokio::test]
async fn a_backup_of_corrupt_memory_is_never_completed() {
    let mut store = store(KEYS, VALUE_BYTES);
    assert!(store.inject_bit_flip(b"key 000399", 100));
    let api = Client::new();
    api.script.exports(store);
    let mut backup = api.backup_chunks(Default::default()).await.unwrap();
    assert_eq!(reason(read(&mut backup).await), Reason::Repairing);
}

#[tokio::test]
async fn a_backup_has_a_timestamp_on_request() {
    let dir = tempfile::tempdir().unwrap();
    let file = snapshot_file(dir.path(), KEYS, VALUE_BYTES);
    let api = without_stall_limit(&file);
    let whole = std::fs::read(file.path()).unwrap();
    let mut backup =
        api.backup_chunks(v1::BackupRequest { stamped: true, ..Default::default() }).await.unwrap();
    let bytes = read(&mut backup).await.unwrap();
    assert!(bytes.starts_with(&whole));
    let copy = dir.path().join("copy");
    std::fs::write(&copy, &bytes).unwrap();
    let copy = SnapshotFile::open(&HostOs, &copy, None).unwrap();
    let stamp = copy.stamp().unwrap();
    assert_eq!((copy.id(), &*stamp.version), (file.id(), testing::VERSION));
    assert!(humantime::parse_rfc3339(&stamp.taken_at).is_ok(), "{stamp:?}");
}

#[tokio::test]
async fn concurrent_backups_are_limited_and_each_releases_its_slot() {
    let dir = tempfile::tempdir().unwrap();
    let api = without_stall_limit(&snapshot_file(dir.path(), KEYS, VALUE_BYTES));
    let backups = start_all(&api).await;
    assert_eq!(reason(api.backup_chunks(Default::default()).await), Reason::Overloaded);
    drop(backups);
    for mut backup in start_all(&api).await {
        read(&mut backup).await.unwrap();
    }
}

#[tokio::test]
async fn a_stalled_backup_client_gets_an_error() {
    let dir = tempfile::tempdir().unwrap();
    let file = snapshot_file(dir.path(), KEYS, VALUE_BYTES);
    let api = Client::with_file(&file, |config| config.tuning.backup_stall = BRIEF);
    let mut stalled = start_all(&api).await;
    // A slot is freed although no client has disconnected.
    let _next = start_when_free(&api).await;
    // Without an error, the client could mistake the queued chunks for a complete file.
    let ends = futures_util::future::join_all(stalled.iter_mut().map(read)).await;
    assert!(ends.into_iter().any(|end| end.is_err_and(|error| error.reason == Reason::BackupAborted)));
}

#[tokio::test]
async fn a_slow_client_that_keeps_reading_receives_the_whole_backup() {
    let dir = tempfile::tempdir().unwrap();
    let file = snapshot_file(dir.path(), KEYS, VALUE_BYTES);
    let stall = Duration::from_secs(2);
    let api = Client::with_file(&file, |config| config.tuning.backup_stall = stall);
    let mut backup = api.backup_chunks(Default::default()).await.unwrap();
    let mut bytes = 0;
    let begun = tokio::time::Instant::now();
    while let Some(chunk) = backup.next().await {
        bytes += chunk.unwrap().data.len() as u64;
        tokio::time::sleep(stall / 4).await;
    }
    assert!(begun.elapsed() > stall);
    assert_eq!(bytes, file.size_bytes());
}

#[tokio::test]
async fn a_serializable_backup_needs_no_quorum() {
    let dir = tempfile::tempdir().unwrap();
    let api = without_stall_limit(&snapshot_file(dir.path(), KEYS, VALUE_BYTES));
    // A node that has just started first tries to catch up.
    api.set(set("a")).await.unwrap();
    for serializable in [true, false] {
        let before = api.seen().len();
        let _backup =
            api.backup_chunks(v1::BackupRequest { serializable, ..Default::default() }).await.unwrap();
        let expected = [ClientRequest::Barrier, ClientRequest::Export];
        assert_eq!(api.seen()[before..], expected[usize::from(serializable)..]);
    }
}

#[tokio::test]
async fn the_wait_for_a_snapshot_ends_at_the_deadline_of_the_client() {
    let api = Client { timeout: Some(BRIEF), ..Client::new() };
    api.set(set("a")).await.unwrap();
    api.script.hold();
    assert_eq!(reason(api.snapshot(v1::SnapshotRequest {}).await), Reason::SnapshotFailed);
}

#[tokio::test]
async fn a_backup_that_has_lost_its_permission_gets_no_chunk_before_a_majority_confirms_that() {
    let api = Client::new().with_auth().await;
    api.script.exports(store(KEYS, VALUE_BYTES));
    let mut backup = api.user("saver").backup_chunks(Default::default()).await.unwrap();
    next(&mut backup).await.unwrap();

    // A lagging node confirms nothing.
    api.handle().feed().set_lagging(true);
    api.apply_as_root(AccessChange::SetRole { name: "saver".to_owned(), role: Role::default() }).await;
    assert_eq!(reason(next(&mut backup).await), Reason::NodeLagging);
}
