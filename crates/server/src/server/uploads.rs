//! Starts and stops the task of the continuous backup.

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::{BoxFuture, join_all};
use lograft_actor::NodeHandle;
use lograft_api::PeerStatus;
use lograft_config::ServerConfig;
use lograft_continuous_backup::bucket::{self, Bucket};
use lograft_continuous_backup::keys::Keys;
use lograft_continuous_backup::{BackupRetention, Members, Reporter, Uploader};
use lograft_proto::v1;
use lograft_storage::{HostOs, LogReader};
use lograft_types::uploads::{BackupStatus, BackupUrl};
use tokio::sync::watch;
use tokio::task::JoinSet;

use super::StartError;
use crate::peer::Neighbours;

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
        neighbours: Neighbours,
        node: NodeHandle,
        log: LogReader<HostOs>,
        tasks: &mut JoinSet<()>,
    ) -> Result<Self, StartError> {
        let Some(url) = &config.backup_url else { return Ok(Self::default()) };
        let (bucket, keys) = open_target(config, url)?;
        let key_file = config.backup_key_file.clone();
        let (reporter, status) = Reporter::new(BackupStatus {
            url: url.to_string(),
            retention_ms: config.backup_retention.as_millis() as u64,
            log_bytes: config.settings.min_log_bytes,
            key_file: key_file.as_ref().map(|path| path.display().to_string()).unwrap_or_default(),
            key_ids: keys.ids().names(),
            ..BackupStatus::default()
        });

        let uploads = Self { status: Some(status), ..Self::default() };
        let members = Arc::new(Voters { node: node.clone(), neighbours });
        let uploader = Uploader {
            node,
            log,
            max_memory_bytes: config.limits.max_memory_bytes,
            data_dir: config.data_dir.clone(),
            bucket,
            retention: config.backup_retention,
            key_file,
            members,
            reporter,
        };
        tasks.spawn(uploader.run(keys, uploads.stop.subscribe()).boxed());
        Ok(uploads)
    }

    /// Uploads what the node has applied, because there may be no other member to do it.
    pub(super) async fn finish(&self) {
        self.stop.send_replace(());
        drop(tokio::time::timeout(FINISH_TIMEOUT, self.stop.closed()).await);
    }
}

/// Loads what the uploads need. It neither writes nor connects to anything.
pub(super) fn open_target(
    config: &ServerConfig,
    url: &BackupUrl,
) -> Result<(Arc<dyn Bucket>, Keys), StartError> {
    let bucket = bucket::open(url, Some(&config.data_dir))
        .map_err(|error| StartError::Setting(format!("cannot use --backup-url: {error}")))?;
    let keys = Keys::load(config.backup_key_file.as_deref()).map_err(StartError::Setting)?;
    Ok((bucket, keys))
}

#[derive(Debug)]
struct Voters {
    node: NodeHandle,
    neighbours: Neighbours,
}

impl Voters {
    /// Returns an item for each other voter; `None` unless it answers.
    async fn statuses(&self) -> Vec<Option<v1::StatusResponse>> {
        let Ok(own) = self.node.status().await else { return vec![None] };
        let mut requests = Vec::new();
        for member in own.members {
            if member.id != own.header.node && !member.learner {
                requests.push(self.neighbours.status(own.header, member));
            }
        }
        join_all(requests).await.into_iter().map(Result::ok).collect()
    }
}

impl Members for Voters {
    fn retentions(&self) -> BoxFuture<'_, Vec<Option<BackupRetention>>> {
        Box::pin(async { self.statuses().await.into_iter().map(|status| retention(status?)).collect() })
    }

    fn any_has_key(&self) -> BoxFuture<'_, bool> {
        Box::pin(async {
            let mut backups = self.statuses().await.into_iter().filter_map(|status| status?.backup);
            backups.any(|backup| !backup.key_ids.is_empty())
        })
    }
}

fn retention(status: v1::StatusResponse) -> Option<BackupRetention> {
    Some(BackupRetention { clock_ms: status.clock_ms, retention_ms: status.backup?.retention_ms })
}
