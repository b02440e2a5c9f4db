//! The leader's daily check: rereads what a restore of the latest state needs, one object at a time.
//!
//! It verifies the checksums, the keys, the snapshot's state hash and the links of the chunks. It does not apply the
//! entries, which would take a second copy of the state. A good check leaves an object, from which all members learn its
//! time.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use lograft_kv::{BlockCheck, StoreCheck};
use lograft_os::clock::unix_time_ms;
use lograft_types::uploads::BackupTask::Check as TASK;
use tokio::time::sleep;
use tracing::info;

use crate::Error;
use crate::catalog::Catalog;
use crate::link::{self, Link};
use crate::object::{Object, Series, decode_entries};
use crate::report::{Backoff, Reporter};

const PERIOD: Duration = Duration::from_hours(24);
/// A retention below a day shortens the period, down to this.
const MIN_PERIOD: Duration = Duration::from_secs(30);
/// The pause after corruption was found. A target that corrupts everything ends up being read once a day.
const RECHECK: Backoff = Backoff::new(Duration::from_secs(10), PERIOD);
/// How often the task looks for the snapshot that it has asked for.
const POLL: Duration = Duration::from_secs(2);

/// The rate limit, in stored bytes.
const BYTES_PER_SECOND: u64 = 8 << 20;
/// What a request counts as, in addition to its object.
const REQUEST_BYTES: u64 = 64 << 10;

/// Pauses after an object was reread.
pub(crate) async fn pace(object: &Object) {
    sleep(Duration::from_millis((object.size_bytes + REQUEST_BYTES) * 1000 / BYTES_PER_SECOND)).await;
}

#[derive(Debug)]
pub(crate) struct Checker {
    pub(crate) series: Series,
    pub(crate) reporter: Reporter,
    /// Set to ask the uploader for a snapshot. It clears this once that is stored.
    pub(crate) needs_snapshot: Arc<AtomicBool>,
}

impl Checker {
    /// Checks regularly. `checked_ms` is the time of the last good check by any member.
    pub(crate) async fn run(self, retention: Duration, checked_ms: Option<u64>) {
        let period = retention.clamp(MIN_PERIOD, PERIOD);
        let age =
            checked_ms.map_or(period, |time_ms| Duration::from_millis(unix_time_ms().abs_diff(time_ms)));
        sleep(period.saturating_sub(age)).await;

        let mut backoff = RECHECK;
        loop {
            while self.needs_snapshot.load(Ordering::Relaxed) {
                sleep(POLL).await;
            }
            let checked = self.check_latest().await;
            self.reporter.record(TASK, &checked);
            if let Err(error) = checked {
                self.reporter.incident(format!("the backup had to start again from a snapshot: {error}"));
                self.needs_snapshot.store(true, Ordering::Relaxed);
                sleep(backoff.next()).await;
            } else {
                backoff = RECHECK;
                sleep(period).await;
            }
        }
    }

    async fn check_latest(&self) -> Result<(), Error> {
        let list = || async { Ok(Catalog::latest(self.series.clone()).await?) };
        let mut catalog = self.reporter.retry(TASK, list).await?;
        while let Err(error) = self.check(&catalog).await {
            // A newer snapshot may have let the objects expire.
            let newer = self.reporter.retry(TASK, list).await?;
            if newer.manifests.last() == catalog.manifests.last() {
                return Err(error);
            }
            catalog = newer;
        }

        let end = catalog.end();
        let time_ms = unix_time_ms();
        self.reporter.retry(TASK, || self.series.put_check(end.index, time_ms)).await?;
        self.reporter.update(|status| status.checked_ms = time_ms);
        info!(series = %self.series, %end, "checked the backup");
        Ok(())
    }

    pub(crate) async fn check(&self, catalog: &Catalog) -> Result<(), Error> {
        // One state may have been uploaded again, in place of a corrupt copy.
        let mut snapshot = Err(Error::Corrupt("all snapshots are missing".to_owned()));
        for manifest in catalog.manifests.iter().rev() {
            if snapshot.is_err() {
                snapshot = self.check_snapshot(catalog, manifest).await;
            }
        }
        let mut link = snapshot?;

        let mut index = catalog.start().index;
        let mut cause = None;
        for chunk in catalog.chunks_after(index) {
            if chunk.after() > index {
                continue;
            }
            match self.reporter.reread(TASK, &self.series, || self.series.read(*chunk, decode_entries)).await
            {
                Ok((head, entries)) => {
                    let Ok((entered, later)) = link::enter(link, index, &head, &entries) else {
                        let path = self.series.path(chunk);
                        return Err(Error::Corrupt(format!(
                            "{path} does not continue the objects before it"
                        )));
                    };
                    link = entered.map(|link| link.extend(later));
                    index = chunk.index();
                    cause = None;
                }
                // Another uploader may have stored the same entries.
                Err(error @ Error::Corrupt(_)) => cause = Some(error),
                Err(error) => return Err(error),
            }
            pace(chunk).await;
        }
        if index < catalog.end().index {
            return Err(cause
                .unwrap_or_else(|| Error::Corrupt(format!("the entries after index {index} are missing"))));
        }
        Ok(())
    }

    async fn check_snapshot(&self, catalog: &Catalog, manifest: &Object) -> Result<Option<Link>, Error> {
        let head = self.reporter.reread(TASK, &self.series, || self.series.read_head(*manifest)).await?;
        let mismatch =
            || Error::Corrupt(format!("{} does not match its state hash", self.series.path(manifest)));
        let mut sums = StoreCheck::default();
        for part in catalog.parts_of(manifest)? {
            let read = || {
                self.series
                    .read(part, |_, lines| BlockCheck::parse(&lines).map_err(|error| error.to_string()))
            };
            let (_, block) = self.reporter.reread(TASK, &self.series, read).await?;
            sums.add(block).map_err(|_| mismatch())?;
            pace(&part).await;
        }
        let state_hash = sums.state_hash(manifest.label.point().revision).map_err(|_| mismatch())?;
        if Some(state_hash) != head.state_hash {
            return Err(mismatch());
        }
        Ok(head.link)
    }
}
