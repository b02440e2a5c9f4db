//! The slots of backups.

use super::*;

#[tokio::test]
async fn an_abandoned_backup_keeps_its_slot_until_its_thread_is_done() {
    static STARTED: tokio::sync::Notify = tokio::sync::Notify::const_new();
    static GATE: tokio::sync::Mutex<()> = tokio::sync::Mutex::const_new(());
    fn encode(_: &lograft_kv::Store) -> Encoded {
        STARTED.notify_one();
        drop(GATE.blocking_lock());
        Encoded { size_bytes: 0, chunks: Box::new(std::iter::empty()) }
    }
    let fixture = Fixture::new(LONG_MS).await;
    fixture.script.exports(lograft_kv::Store::new());
    let context = fixture.context("").await;
    let options = BackupOptions { serializable: true, stamped: false, encoder: Some(encode) };
    let gate = GATE.lock().await;
    for running in 0..=MAX_BACKUPS {
        tokio::select! {
            biased;
            result = fixture.service.backup(&context, options) => {
                assert_eq!((running, result.unwrap_err().reason), (MAX_BACKUPS, Reason::Overloaded));
            }
            () = STARTED.notified() => assert!(running < MAX_BACKUPS),
        }
    }

    drop(gate);
    drop(fixture.service.0.backups.acquire().await.unwrap());
    fixture.service.backup(&context, options).await.unwrap();
}
