//! Backups of a scripted node whose database file is real.

use tokio_stream::StreamExt;

use lograft_storage::database::DatabaseFile;

use super::*;
use crate::scripted_node::{self, api_with_file, database_file};

/// Several chunks.
const VALUE_BYTES: usize = 4 << 10;
const KEYS: u64 = 400;
/// A time limit that a test lets pass.
const BRIEF: Duration = Duration::from_millis(50);

async fn read(backup: &mut Backup) -> Result<Vec<u8>, ApiError> {
    let mut bytes = Vec::new();
    while let Some(chunk) = backup.next().await {
        let chunk = chunk?;
        assert_eq!((chunk.offset, chunk.size_bytes), (bytes.len() as u64, backup.size_bytes()));
        assert!(!chunk.data.is_empty() && chunk.header.is_some());
        bytes.extend_from_slice(&chunk.data);
    }
    Ok(bytes)
}

#[tokio::test]
async fn a_backup_is_the_file_byte_for_byte_even_when_it_was_removed() {
    let dir = tempfile::tempdir().unwrap();
    let file = database_file(dir.path(), KEYS, VALUE_BYTES);
    let (api, _) = api_with_file(&file);
    let mut backup = api.backup(Default::default(), None).await.unwrap();
    assert_eq!(backup.file_name(), "lograft-00000000000000c1-0000000000000191.db");
    let expected = std::fs::read(file.path()).unwrap();
    assert!(expected.len() > 4 * CHUNK_BYTES);
    std::fs::remove_file(file.path()).unwrap();
    assert_eq!(read(&mut backup).await.unwrap(), expected);
    assert!(backup.next().await.is_none());
    let gone = api.backup(Default::default(), None).await.unwrap_err();
    assert_eq!(gone.code, tonic::Code::Unavailable);
    assert!(gone.message.contains("ask again, or another node"), "{gone}");
}

#[tokio::test]
async fn a_backup_that_nobody_reads_ends_when_rights_begin_to_be_checked() {
    let dir = tempfile::tempdir().unwrap();
    let (api, _) = api_with_file(&database_file(dir.path(), KEYS, VALUE_BYTES));
    let mut backup = api.backup(Default::default(), None).await.unwrap();
    let api = crate::api::caller::tests::with_rights(api).await;
    let places = api.backups.acquire_many(MAX_BACKUPS as u32);
    drop(tokio::time::timeout(STALL / 2, places).await.expect("its place is free"));
    assert_eq!(read(&mut backup).await.unwrap_err().code, tonic::Code::Unauthenticated);
}

/// Changes a bit of a file.
fn damage(file: &DatabaseFile<HostOs>, at: u64) {
    let mut bytes = std::fs::read(file.path()).unwrap();
    bytes[usize::try_from(at).unwrap()] ^= 1;
    std::fs::write(file.path(), bytes).unwrap();
}

#[tokio::test]
async fn a_damaged_file_never_passes_for_a_backup_and_the_next_backup_is_good() {
    let size_bytes = database_file(tempfile::tempdir().unwrap().path(), KEYS, VALUE_BYTES).size_bytes();
    // The second block is only read on the way.
    let second = size_bytes / 4 * 3;
    for at in [20, second, size_bytes - 20] {
        let dir = tempfile::tempdir().unwrap();
        let next = database_file(dir.path(), KEYS + 1, VALUE_BYTES);
        let file = database_file(dir.path(), KEYS, VALUE_BYTES);
        let (api, script) = api_with_file(&file);
        script.repairs_with(SnapshotInfo::from(&next));
        damage(&file, at);
        let mut backup = api.backup(Default::default(), None).await.unwrap();
        if at == second {
            let error = read(&mut backup).await.map(drop).unwrap_err();
            assert!(error.message.contains("is damaged") && error.message.contains("ask again"), "{error}");
            assert!(backup.next().await.is_none());
            backup = api.backup(Default::default(), None).await.unwrap();
        }
        assert!(read(&mut backup).await.unwrap() == std::fs::read(next.path()).unwrap());
    }
}

#[tokio::test]
async fn a_node_that_can_write_no_file_gives_the_same_bytes_from_memory() {
    let dir = tempfile::tempdir().unwrap();
    let store = scripted_node::store(KEYS, VALUE_BYTES);
    let would_be = scripted_node::write_database(dir.path(), &store);
    let (api, script) = scripted_node::api(lograft_node::Limits::default());
    script.cannot_write(store);
    let mut backup = api.backup(Default::default(), None).await.unwrap();
    assert_eq!(backup.size_bytes(), would_be.size_bytes());
    assert!(read(&mut backup).await.unwrap() == std::fs::read(would_be.path()).unwrap());
}

#[tokio::test]
async fn a_backup_says_when_it_was_taken_to_those_who_want_to_know() {
    let dir = tempfile::tempdir().unwrap();
    let file = database_file(dir.path(), KEYS, VALUE_BYTES);
    let (api, _) = api_with_file(&file);
    let whole = std::fs::read(file.path()).unwrap();
    let mut backup =
        api.backup(v1::BackupRequest { stamped: true, ..Default::default() }, None).await.unwrap();
    let bytes = read(&mut backup).await.unwrap();
    assert!(bytes.starts_with(&whole));
    let copy = dir.path().join("copy");
    std::fs::write(&copy, &bytes).unwrap();
    let copy = DatabaseFile::open(&HostOs, &copy, None).unwrap();
    let stamp = copy.stamp().unwrap();
    assert_eq!((copy.id(), &*stamp.version), (file.id(), scripted_node::VERSION));
    assert!(humantime::parse_rfc3339(&stamp.taken_at).is_ok(), "{stamp:?}");
}

#[tokio::test]
async fn backups_are_few_and_each_gives_its_place_back() {
    let dir = tempfile::tempdir().unwrap();
    let (api, _) = api_with_file(&database_file(dir.path(), KEYS, VALUE_BYTES));
    let mut backups = Vec::new();
    for _ in 0..MAX_BACKUPS {
        backups.push(api.backup(Default::default(), None).await.unwrap());
    }
    let refused = api.clone().backup(Default::default(), None).await.unwrap_err();
    assert_eq!(refused.code, tonic::Code::ResourceExhausted);
    assert!(refused.message.contains("serves 2 backups already"), "{refused}");
    backups.clear();
    // The sending task notices with its next chunk.
    drop(Arc::clone(&api.backups).acquire_many_owned(MAX_BACKUPS as u32).await);
    read(&mut api.backup(Default::default(), None).await.unwrap()).await.unwrap();
}

#[tokio::test]
async fn a_receiver_that_stalls_is_cut_off_and_learns_it() {
    let dir = tempfile::tempdir().unwrap();
    let file = database_file(dir.path(), KEYS, VALUE_BYTES);
    let api = Api { stall: BRIEF, ..api_with_file(&file).0 };
    let mut backup = api.backup(Default::default(), None).await.unwrap();
    let first = backup.next().await.unwrap().unwrap();
    assert_eq!(first.data.len(), CHUNK_BYTES);
    // Its place is free although the receiver has not hung up.
    drop(Arc::clone(&api.backups).acquire_many_owned(MAX_BACKUPS as u32).await);
    // The chunks that were read before still arrive, followed by the reason. Without it they could pass for a whole
    // file.
    let mut end = None;
    while let Some(chunk) = backup.next().await {
        end = Some(chunk);
    }
    let error = end.unwrap().unwrap_err();
    assert_eq!(error.code, tonic::Code::Aborted);
    assert!(error.message.contains("cut off"), "{error}");
}

#[tokio::test]
async fn a_slow_receiver_that_takes_something_now_and_then_gets_all() {
    let dir = tempfile::tempdir().unwrap();
    let file = database_file(dir.path(), KEYS, VALUE_BYTES);
    let api = Api { stall: Duration::from_secs(2), ..api_with_file(&file).0 };
    let mut backup = api.backup(Default::default(), None).await.unwrap();
    let (mut bytes, begun) = (0, tokio::time::Instant::now());
    while let Some(chunk) = backup.next().await {
        bytes += chunk.unwrap().data.len() as u64;
        sleep(api.stall / 4).await;
    }
    assert!(begun.elapsed() > api.stall);
    assert_eq!(bytes, file.size_bytes());
}

#[tokio::test]
async fn a_node_gives_what_it_has_without_asking_a_majority_if_told_so() {
    let dir = tempfile::tempdir().unwrap();
    let (api, script) = api_with_file(&database_file(dir.path(), KEYS, VALUE_BYTES));
    for serializable in [true, false] {
        api.backup(v1::BackupRequest { serializable, ..Default::default() }, None).await.unwrap();
        let asked = script.seen().iter().any(|(request, _)| matches!(request, ClientRequest::Barrier));
        assert_eq!(asked, !serializable);
    }
}

#[tokio::test]
async fn whoever_waits_for_a_file_waits_no_longer_than_it_likes() {
    let (api, script) = scripted_node::api(lograft_node::Limits::default());
    script.hold();
    let wait = BRIEF;
    for error in [
        api.snapshot(Some(wait)).await.unwrap_err(),
        api.backup(Default::default(), Some(wait)).await.unwrap_err(),
    ] {
        assert_eq!(error.code, tonic::Code::Unavailable);
        assert!(error.message.contains("within 50 ms"), "{error}");
    }
    // An abandoned backup keeps no place.
    assert_eq!(api.backups.available_permits(), MAX_BACKUPS);
}

#[tokio::test]
async fn a_backup_begins_with_a_linearizable_point() {
    let dir = tempfile::tempdir().unwrap();
    let file = database_file(dir.path(), 1, 1);
    let (api, script) = api_with_file(&file);
    api.backup(Default::default(), None).await.unwrap();
    let asked: Vec<_> = script.seen().into_iter().map(|(request, _)| request).collect();
    assert_eq!(asked, [ClientRequest::Barrier, ClientRequest::Snapshot]);
}
