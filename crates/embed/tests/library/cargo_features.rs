//! What works without the Cargo features, and what is refused. `scripts/check` enables all features, and
//! `cargo test -p lograft-embed --test library` none.

use std::fs;
use std::path::Path;
use std::time::Duration;

use lograft_continuous_backup::keys::{self, KeyError, Keys};
use lograft_continuous_backup::{self as backup, Catalog, Goal, OnMismatch, State, bucket};
use lograft_embed::Node;
use lograft_types::uploads::BackupUrl;
use tokio::time::{sleep, timeout};

use super::{PROCESS, TestResult};

#[cfg(not(all(feature = "s3", feature = "backup-encryption", feature = "opentelemetry")))]
async fn assert_refused(feature: &str, flag: &str, value: &str) -> TestResult {
    let directory = tempfile::tempdir()?;
    let builder = Node::builder(directory.path().join("data"))
        .flag("backup-url", format!("file://{}/backup", directory.path().display()))
        .flag(flag, value);

    let error = builder.start().await.unwrap_err().to_string();
    assert!(error.contains(&format!("--{flag} needs the Cargo feature `{feature}`")), "{error}");
    assert_eq!(fs::read_dir(directory.path())?.count(), 0, "nothing is written");
    Ok(())
}

#[cfg(not(all(feature = "s3", feature = "backup-encryption", feature = "opentelemetry")))]
#[tokio::test]
async fn a_setting_whose_feature_is_disabled_is_refused_before_anything_is_written() -> TestResult {
    if !cfg!(feature = "s3") {
        assert_refused("s3", "backup-url", "s3://bucket/prefix").await?;
    }
    if !cfg!(feature = "backup-encryption") {
        assert_refused("backup-encryption", "backup-key-file", "backup.key").await?;
    }
    if !cfg!(feature = "opentelemetry") {
        assert_refused("opentelemetry", "otlp-endpoint", "http://127.0.0.1:4317").await?;
    }
    Ok(())
}

async fn restore(target: &Path) -> Result<State, backup::Error> {
    let bucket = bucket::open(&BackupUrl::Directory(target.to_owned()), None)?;
    let all = Catalog::all(&bucket, &Keys::default(), "").await?;
    backup::restore(&all, Goal::Latest, OnMismatch::Fail, Default::default(), &mut |_, _| {}).await
}

/// Runs a node until its only key can be restored from `target`.
async fn back_up_a_key(target: &Path) -> TestResult {
    let _shared = PROCESS.read().await;
    let directory = tempfile::tempdir()?;
    let url = format!("file://{}", target.display());
    let node = Node::builder(directory.path().join("data")).flag("backup-url", url).start().await?;
    node.client().set("key", "value").await?;

    let uploaded = async {
        while !restore(target).await.is_ok_and(|state| state.store.get(b"key").is_some()) {
            sleep(Duration::from_millis(50)).await;
        }
    };
    timeout(Duration::from_secs(60), uploaded).await?;
    node.shutdown().await?;
    Ok(())
}

#[tokio::test]
async fn a_backup_to_a_directory_needs_no_feature() -> TestResult {
    let target = tempfile::tempdir()?;
    back_up_a_key(target.path()).await
}

/// Gives every object the name of an encrypted one. A reader without a key decides by the name.
fn mark_as_encrypted(path: &Path) -> TestResult {
    if path.is_dir() {
        for entry in fs::read_dir(path)? {
            mark_as_encrypted(&entry?.path())?;
        }
    } else if path.extension().is_some_and(|extension| extension == "lz4") {
        fs::rename(path, path.with_extension("lz4.0000abcd.age"))?;
    }
    Ok(())
}

#[tokio::test]
async fn encrypted_data_is_reported_with_its_remedy_and_not_as_corruption() -> TestResult {
    let target = tempfile::tempdir()?;
    back_up_a_key(target.path()).await?;
    mark_as_encrypted(target.path())?;

    let remedy = if cfg!(feature = "backup-encryption") {
        "--backup-key-file"
    } else {
        "Cargo feature `backup-encryption`"
    };
    let error = restore(target.path()).await.err();
    assert!(matches!(&error, Some(backup::Error::Key(why)) if why.contains(remedy)), "{error:?}");
    assert!(matches!(Keys::default().open(keys::MAGIC), Err(KeyError::Missing)));
    Ok(())
}
