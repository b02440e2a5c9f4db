//! Removes what no point in the retention window needs: everything before the newest intact snapshot that is older.
//!
//! No single member decides that. The snapshot must be old enough by the clock and the setting of every member that
//! answers, a majority must answer, and the target's own dates must agree.

mod decision;

use std::collections::BTreeMap;
use std::fmt::Debug;
use std::io;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::BoxFuture;
use futures_util::{StreamExt, TryStreamExt, stream};
use lograft_os::clock::unix_time_ms;
use lograft_runtime::tasks::blocking;
use lograft_types::LogIndex;
use lograft_types::uploads::BackupTask::Expiry as TASK;
use tokio::time::{Instant, sleep};
use tracing::info;

use crate::bucket::Listed;
use crate::catalog::{Catalog, Trust, find_parts};
use crate::check::pace;
use crate::object::{CHECKS, CHUNKS, MANIFESTS, Object, ObjectId, PARTS, Series, sort_key};
use crate::report::{Backoff, Reporter};
use crate::{Error, unless_corrupt};
use decision::{Decision, Facts, agree, decide, is_expired};

const CONCURRENT_DELETES: usize = 8;

/// The pause between two runs, unless a quarter of the retention is shorter.
const PERIOD: Duration = Duration::from_secs(600);
/// The longest pause after failures, and between the attempts on a target that forbids deletion.
const LONGEST_PAUSE: Duration = Duration::from_hours(6);

/// A member's clock and its `--backup-retention`.
#[derive(Clone, Copy, Debug)]
pub struct BackupRetention {
    /// In milliseconds since the Unix epoch.
    pub clock_ms: u64,
    /// In milliseconds.
    pub retention_ms: u64,
}

/// Asks the other members of the cluster.
pub trait Members: Debug + Send + Sync {
    /// Returns an item for each other voter: `None` unless it answers, and has a backup.
    fn retentions(&self) -> BoxFuture<'_, Vec<Option<BackupRetention>>>;

    /// Whether any other voter reports a key for the backup.
    fn any_has_key(&self) -> BoxFuture<'_, bool>;
}

#[derive(Debug)]
pub(crate) struct Expiry {
    series: Series,
    reporter: Reporter,
    /// Whether a snapshot was intact, by its manifest. None is downloaded twice.
    verdicts: BTreeMap<ObjectId, bool>,
    /// The snapshot before which everything was removed.
    done: Option<Object>,
    /// The newest date of a target that takes no writes, and when that was read.
    last_date: Option<(u64, Instant)>,
}

impl Expiry {
    pub(crate) const fn new(series: Series, reporter: Reporter) -> Self {
        Self { series, reporter, verdicts: BTreeMap::new(), done: None, last_date: None }
    }

    pub(crate) async fn run(mut self, retention: Duration, members: Arc<dyn Members>) {
        let period = PERIOD.min(retention / 4);
        let first_backoff = Backoff::new(period / 20, LONGEST_PAUSE);
        let mut backoff = first_backoff.clone();
        loop {
            let own =
                BackupRetention { clock_ms: unix_time_ms(), retention_ms: retention.as_millis() as u64 };
            let Some(agreed) = agree(own, &members.retentions().await) else {
                info!("nothing expires from the backup until a majority reports its --backup-retention");
                sleep(period).await;
                continue;
            };
            let expired = self.expire(agreed).await;
            self.reporter.record(TASK, &expired);
            match expired {
                Ok(Deletion::Allowed) => {
                    backoff = first_backoff.clone();
                    sleep(period).await;
                }
                Ok(Deletion::Forbidden) => sleep(LONGEST_PAUSE.min(retention)).await,
                Err(_) => sleep(backoff.next()).await,
            }
        }
    }

    pub(crate) async fn expire(&mut self, agreed: BackupRetention) -> Result<Deletion, Error> {
        let mut manifests = self.series.list(MANIFESTS, LogIndex::ZERO).await?;
        let trust = Trust::new(&self.series, &manifests);
        manifests.retain(|manifest| trust.admits(manifest));
        self.verdicts.retain(|id, _| manifests.iter().any(|manifest| manifest.id() == *id));

        let mut facts = Facts { manifests: &manifests, trust, done: self.done, agreed, target_time_ms: None };
        let bases = loop {
            match decide(facts) {
                Decision::ReadTargetClock => facts.target_time_ms = Some(self.target_time_ms().await?),
                Decision::RemoveBefore(bases) if bases.is_empty() => return Ok(Deletion::Allowed),
                Decision::RemoveBefore(bases) => break bases,
            }
        };

        let parts = self.series.list(PARTS, LogIndex::ZERO).await?;
        for position in bases {
            if self.is_intact(&manifests[position], &parts).await? {
                return self.remove_before(manifests[position], &manifests[..position]).await;
            }
        }
        Ok(Deletion::Allowed)
    }

    /// Returns the time by the target's clock, or an earlier one.
    async fn target_time_ms(&mut self) -> Result<u64, Error> {
        let Ok(probe) = self.series.put_check(LogIndex::ZERO, unix_time_ms()).await else {
            // A target that is full must still expire.
            let catalog = Catalog::latest(self.series.clone()).await?;
            let newest_ms =
                catalog.chunks.last().or(catalog.manifests.last()).map_or(0, |object| object.stored_ms);
            let (date_ms, read) = self.last_date.get_or_insert((newest_ms, Instant::now()));
            return Ok(date_ms.saturating_add(read.elapsed().as_millis() as u64));
        };
        self.last_date = None;
        let checks = self.series.list(CHECKS, LogIndex::ZERO).await?;
        // If it stays, it expires like the others.
        let _ = self.series.bucket.delete(self.series.path(&probe)).await;
        Ok(checks.iter().find(|check| check.checksum == probe.checksum).map_or(0, |probe| probe.stored_ms))
    }

    async fn is_intact(&mut self, manifest: &Object, parts: &[Object]) -> Result<bool, Error> {
        let Ok(parts) = find_parts(&self.series, parts, manifest) else { return Ok(false) };
        if let Some(verdict) = self.verdicts.get(&manifest.id()) {
            return Ok(*verdict);
        }
        let mut is_intact = true;
        for object in parts.iter().chain([manifest]) {
            let fetched = self.reporter.reread(TASK, &self.series, || self.series.fetch(*object)).await;
            if unless_corrupt(fetched)?.is_none() {
                self.reporter
                    .incident(format!("{} is corrupt, so older objects are kept", self.series.path(object)));
                is_intact = false;
                break;
            }
            pace(object).await;
        }
        self.verdicts.insert(manifest.id(), is_intact);
        Ok(is_intact)
    }

    async fn remove_before(&mut self, base: Object, earlier: &[Object]) -> Result<Deletion, Error> {
        let series = &self.series;
        for dir in [MANIFESTS, PARTS, CHUNKS, CHECKS] {
            let mut listed = series.bucket.list(format!("{series}/{dir}"), sort_key(LogIndex::ZERO)).await?;
            let earlier = earlier.to_vec();
            let expired = blocking(move || {
                let is_expired = |object| is_expired(object, base, &earlier);
                listed.retain(|file| Object::parse(dir, &as_completed(file)).is_some_and(is_expired));
                listed
            });
            let deletes = stream::iter(expired.await)
                .map(|file| series.bucket.delete(format!("{series}/{dir}/{}", file.name)));
            match deletes.buffer_unordered(CONCURRENT_DELETES).try_collect::<()>().await {
                Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
                    info!(%error, "the backup's target forbids deletion, so nothing expires");
                    self.reporter.update(|status| status.forbids_deletion = true);
                    return Ok(Deletion::Forbidden);
                }
                deleted => deleted?,
            }
        }
        self.reporter.update(|status| status.forbids_deletion = false);
        self.done = Some(base);
        Ok(Deletion::Allowed)
    }
}

/// What a run has found out about the target.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Deletion {
    Allowed,
    Forbidden,
}

/// Gives a temporary file that a crash has left in a directory the name that it would have had.
fn as_completed(file: &Listed) -> Listed {
    match file.name.strip_suffix(".tmp").and_then(|name| name.rsplit_once('.')) {
        Some((name, random)) if random.len() == 8 && u32::from_str_radix(random, 16).is_ok() => {
            Listed { name: name.to_owned(), ..*file }
        }
        Some(_) | None => file.clone(),
    }
}
