//! Starts and stops the task of the continuous backup.

use std::time::Duration;

use futures_util::FutureExt;
use lograft_actor::NodeHandle;
use lograft_config::ServerConfig;
use lograft_continuous_backup::{Uploader, bucket};
use lograft_storage::{HostOs, LogReader, Meta};
use lograft_types::uploads::BackupStatus;
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::StartError;

/// How long a shutdown waits for the last upload.
const FINISH_TIMEOUT: Duration = Duration::from_secs(2);

#[derive(Debug, Default)]
pub(super) struct Uploads {
    /// `None` without `--backup-url`.
    pub(super) status: Option<watch::Receiver<BackupStatus>>,
    stop: watch::Sender<()>,
}

impl Uploads {
    pub(super) fn start(
        config: &ServerConfig,
        meta: &Meta,
        node: NodeHandle,
        log: LogReader<HostOs>,
        tasks: &mut JoinSet<()>,
    ) -> Result<Self, StartError> {
        let Some(url) = &config.backup_url else { return Ok(Self::default()) };
        let bucket = bucket::open(url, Some(&config.data_dir)).map_err(StartError::BackupUrl)?;
        let status = watch::Sender::new(BackupStatus { url: url.to_string(), ..BackupStatus::default() });
        let uploads = Self { status: Some(status.subscribe()), ..Self::default() };
        let uploader = Uploader {
            node,
            log,
            bucket,
            retention: config.backup_retention,
            replaces: meta.replaces,
            status,
        };
        tasks.spawn(uploader.run(uploads.stop.subscribe()).boxed());
        Ok(uploads)
    }

    /// Uploads what the node has applied, because there may be no other member to do it.
    pub(super) async fn finish(&self) {
        self.stop.send_replace(());
        drop(tokio::time::timeout(FINISH_TIMEOUT, self.stop.closed()).await);
    }
}
