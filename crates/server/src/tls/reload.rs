//! Reloads the TLS files when they change, and on request, which SIGHUP triggers.

use std::os::unix::fs::MetadataExt as _;
use std::path::Path;
use std::sync::{Arc, LazyLock};
use std::time::{Duration, SystemTime};

use lograft_config::PortTls;
use lograft_os::sync::lock;
use lograft_runtime::tasks::blocking;
use tokio::sync::watch;
use tokio::time::{Instant, sleep};
use tracing::{info, warn};

use super::Tls;
use super::credentials::load;
use super::revocation::Revoked;
use super::warnings::DAY;

/// How often the TLS files are checked for changes.
const POLL_INTERVAL: Duration = Duration::from_secs(1);

/// A file's modification time, size and mode, to detect changes; `None` if it is missing or not a regular file.
pub(super) type Version = Option<(SystemTime, u64, u32)>;

static RELOAD: LazyLock<watch::Sender<()>> = LazyLock::new(|| watch::Sender::new(()));

/// Asks all subscribers to reload their files.
pub fn trigger() {
    RELOAD.send_replace(());
}

/// Subscribes to future reload requests.
pub fn subscribe() -> watch::Receiver<()> {
    RELOAD.subscribe()
}

/// Reloads TLS files when they change, and warns daily about certificates that expire soon. Never returns.
pub(crate) async fn keep_fresh(ports: Vec<Arc<Tls>>) {
    let mut warned = Instant::now();
    let mut reloads = subscribe();
    loop {
        if warned.elapsed() >= DAY {
            ports.iter().for_each(|port| port.log_warnings());
            warned = Instant::now();
        }
        let asked = tokio::select! {
            _ = reloads.changed() => true,
            () = sleep(POLL_INTERVAL) => false,
        };
        let ports = ports.clone();
        blocking(move || ports.iter().for_each(|port| port.refresh(asked))).await;
    }
}

pub(super) fn versions(files: &PortTls) -> Vec<Version> {
    let version = |path: &Path| {
        // Ignore anything but regular files: a pipe can be read only once, so it must not trigger a reload.
        let metadata = std::fs::metadata(path).ok().filter(std::fs::Metadata::is_file)?;
        Some((metadata.modified().ok()?, metadata.len(), metadata.mode()))
    };
    files.all().map(version).collect()
}

impl Tls {
    /// Reloads the TLS files if they have changed or were rejected before, or unconditionally if `in_any_case`.
    pub(super) fn refresh(&self, in_any_case: bool) {
        // A certificate that was not valid yet may have become valid.
        self.update_defects();
        // Record the versions before reading, so that a file that changes meanwhile is read again.
        let versions = versions(&self.files);
        let are_new = {
            let mut current = lock(&self.current);
            std::mem::replace(&mut current.versions, versions) != current.versions
                || current.rejection.is_some()
        };
        if !in_any_case && !are_new {
            return;
        }
        let cert = self.files.cert.display();
        let checked =
            load(&self.files).and_then(|new| match self.verifier.regression(&self.loaded(), &new) {
                Some(defects) => Err(format!("{cert}: {defects}")),
                None => Ok(new),
            });
        match checked {
            Ok(loaded) => {
                let mut current = lock(&self.current);
                current.loaded = Arc::new(loaded);
                current.rejection = None;
                drop(current);
                self.update_defects();
                info!(%cert, "reloaded the TLS files; new connections use them");
                self.log_warnings();
                if are_new {
                    self.replaced.send_replace(());
                }
            }
            Err(error) => {
                self.refresh_revocations();
                let rejection = format!(
                    "the new TLS files cannot be used, so the old ones stay in use; fix them before the node \
                     restarts: {error}"
                );
                if lock(&self.current).rejection.replace(rejection.clone()).as_ref() != Some(&rejection)
                    || in_any_case
                {
                    warn!("{rejection}");
                }
            }
        }
    }

    /// Reloads only the revocation list, which must not wait until the other files are repaired.
    fn refresh_revocations(&self) {
        let Some(Ok(revoked)) = self.files.crl.as_deref().map(Revoked::load) else { return };
        let mut current = lock(&self.current);
        if revoked != current.loaded.revoked {
            Arc::make_mut(&mut current.loaded).revoked = revoked;
            drop(current);
            info!("reloaded the revocation list");
            self.replaced.send_replace(());
        }
    }
}
