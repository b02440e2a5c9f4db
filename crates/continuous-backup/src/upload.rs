//! The task that keeps a backup up to date.
//!
//! The leader uploads. It learns from the bucket where its predecessor has stopped, and reads the entries from its log,
//! so the write path does nothing for a backup and never waits for one. If the log no longer has them, it starts again
//! from a snapshot. A member without a leader uploads the entries that it has applied: there may never be another leader.

mod snapshot;

use std::sync::Arc;
use std::time::Duration;

use futures_util::FutureExt;
use lograft_actor::tasks::blocking;
use lograft_actor::{NodeHandle, RequestOptions};
use lograft_kv::{Command, time_of};
use lograft_node::{ClientRequest, Event, ResponseBody, RoleName};
use lograft_os::clock::unix_time_ms;
use lograft_storage::snapshot::SnapshotHeader;
use lograft_storage::{HostOs, LogReader, ReadError};
use lograft_types::uploads::BackupStatus;
use lograft_types::{ClusterId, Entry, EntryKind, LogIndex};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use tracing::warn;
use twox_hash::XxHash3_64;

use crate::bucket::Bucket;
use crate::catalog::Catalog;
use crate::expiry::expire;
use crate::object::{Head, Label, MANIFESTS, OBJECT_BYTES, Point, Series, decode_entries, encode_entries};
use crate::{Error, unless_corrupt};

/// The pause between two rounds. Of ten seconds, it leaves enough for an election and the next leader's first round.
const PAUSE: Duration = Duration::from_secs(2);
/// How long entries that record only the passing of time may wait, and how often the bucket is checked.
const IDLE_PERIOD: Duration = Duration::from_secs(600);
/// A snapshot is due after this long, or after a quarter of the retention, because only a snapshot lets anything expire.
const SNAPSHOT_PERIOD: Duration = Duration::from_hours(24);
/// A snapshot is also due after this many chunks, which a new leader must list and a restore must fetch.
const MAX_CHUNKS: u64 = 5000;
/// It is also due once the chunks are this many times as large as the last one, or as [`MIN_SNAPSHOT_BYTES`].
const GROWTH_FACTOR: u64 = 4;
const MIN_SNAPSHOT_BYTES: u64 = 64 << 20;

/// What the task needs. See the [crate](crate).
#[derive(Clone, Debug)]
pub struct Uploader {
    /// The node.
    pub node: NodeHandle,
    /// Its log.
    pub log: LogReader<HostOs>,
    /// Where the backup is.
    pub bucket: Arc<dyn Bucket>,
    /// For how long every point stays restorable.
    pub retention: Duration,
    /// The cluster from whose backup this one was restored.
    pub replaces: Option<ClusterId>,
    /// Receives the progress.
    pub status: watch::Sender<BackupStatus>,
}

/// The end of the backup, and how much follows its last snapshot.
#[derive(Debug, Default)]
struct Cursor {
    /// Has the index 0 if there is no snapshot.
    end: Point,
    snapshot_ms: u64,
    snapshot_bytes: u64,
    chunks: u64,
    chunk_bytes: u64,
}

/// The state of one period in which this node uploads.
#[derive(Debug, Default)]
struct Shift {
    /// `None` if the bucket must be asked.
    cursor: Option<Cursor>,
    snapshot: Job<Point>,
    expiry: Job<LogIndex>,
}

/// Recurring work that runs beside the uploads of entries.
#[derive(Debug, Default)]
struct Job<T> {
    task: JoinSet<Result<T, Error>>,
    /// The result of the last run that succeeded.
    result: T,
    error: Option<String>,
    ended: Option<Instant>,
}

impl<T: 'static> Job<T> {
    fn has_just_ended(&mut self) -> bool {
        let Some(ended) = self.task.try_join_next() else { return false };
        let ended = ended
            .expect("a job should not panic")
            .inspect_err(|error| warn!(%error, "cannot maintain the backup"));
        self.error = ended.map(|result| self.result = result).err().map(|error| error.to_string());
        self.ended = Some(Instant::now());
        true
    }

    fn has_rested(&self, pause: Duration) -> bool {
        let pause = if self.error.is_some() { pause / 20 } else { pause };
        self.task.is_empty() && self.ended.is_none_or(|ended| ended.elapsed() >= pause)
    }
}

impl Uploader {
    /// Uploads until the node has stopped. Once `stopping` changes, it does a last round.
    pub async fn run(self, mut stopping: watch::Receiver<()>) {
        let (mut shift, mut was_leaderless, mut is_last, mut failures) =
            (Shift::default(), false, false, 0_u64);
        while let Ok(node) = self.node.status().await {
            let leads = node.role == RoleName::Leader;
            let is_stranded = std::mem::replace(&mut was_leaderless, node.leader.is_none()) && was_leaderless;
            if leads || is_stranded || is_last && was_leaderless {
                let begun_ms = unix_time_ms();
                self.status.send_modify(|status| _ = status.current_at_ms.get_or_insert(begun_ms));
                let error = self.round(&mut shift, leads).await.err().map(|error| error.to_string());
                failures = if error.is_some() { failures + 1 } else { 0 };
                if failures.is_power_of_two() {
                    warn!(error, failures, "cannot update the backup; retrying");
                }
                self.status.send_modify(|status| {
                    status.current_at_ms = error.is_none().then_some(begun_ms).or(status.current_at_ms);
                    status.error = error
                        .or_else(|| shift.snapshot.error.clone())
                        .or_else(|| shift.expiry.error.clone())
                        .unwrap_or_default();
                });
            } else {
                shift = Shift::default();
                self.status.send_modify(|status| {
                    *status = BackupStatus { url: status.url.clone(), ..BackupStatus::default() }
                });
            }
            if is_last {
                return;
            }
            is_last = timeout(PAUSE, stopping.changed()).await.is_ok();
        }
    }

    /// Brings the backup up to the node's current state.
    async fn round(&self, shift: &mut Shift, leads: bool) -> Result<(), Error> {
        // Asking the bucket again also reveals objects that were lost.
        if shift.snapshot.has_just_ended() | shift.expiry.has_just_ended() {
            shift.cursor = None;
        }
        let exported = self
            .node
            .request(ClientRequest::Export, RequestOptions::default())
            .await
            .map(|response| response.body);
        let (header, store) = match exported {
            Ok(ResponseBody::Exported(state)) if state.0.configuration.lineage != 0 => *state,
            Err(error) if leads => return Err(Error::node(error)),
            // The cluster has only just begun.
            Ok(_) | Err(_) => return Ok(()),
        };
        let series = Series {
            bucket: Arc::clone(&self.bucket),
            cluster: header.cluster,
            lineage: header.configuration.lineage,
        };
        let mut cursor = match shift.cursor.take() {
            Some(cursor) => cursor,
            None => self.find_end(&series, leads).await?,
        };
        // The expiry comes first, because it may free the space for the uploads.
        let pause = IDLE_PERIOD.min(self.retention / 4);
        if leads && shift.expiry.has_rested(pause) {
            let since_ms = unix_time_ms().saturating_sub(self.retention.as_millis() as u64);
            shift.expiry.task.spawn(expire(series.clone(), since_ms, shift.expiry.result).boxed());
        }

        self.publish(cursor.end);
        let head = Head::with_state(header.last.term, &store);
        if cursor.end.index == LogIndex::ZERO
            || !self.send_entries(&series, &mut cursor, &header, head).await?
        {
            if leads {
                // A first snapshot records a gap too, because an interrupted one may precede it.
                let restart_after = Some(cursor.end.index.max(LogIndex::new(1)));
                if cursor.end.index > LogIndex::ZERO {
                    warn!(after = %cursor.end, "the backup has a gap, because the log was compacted; uploading a snapshot");
                }
                self.publish(snapshot::upload(self, &series, header, store, restart_after).await?);
            }
            return Ok(());
        }
        let may_retry = shift.snapshot.error.is_none() || shift.snapshot.has_rested(pause);
        if leads
            && shift.snapshot.task.is_empty()
            && may_retry
            && cursor.end.index == header.last.index
            && self.needs_snapshot(&cursor)
        {
            let uploader = self.clone();
            shift.snapshot.task.spawn(
                async move { snapshot::upload(&uploader, &series, header, store, None).await }.boxed(),
            );
        }
        shift.cursor = Some(cursor);
        Ok(())
    }

    fn needs_snapshot(&self, cursor: &Cursor) -> bool {
        cursor.chunks >= MAX_CHUNKS
            || cursor.chunk_bytes >= GROWTH_FACTOR * cursor.snapshot_bytes.max(MIN_SNAPSHOT_BYTES)
            || cursor.chunks > 0 && age(cursor.snapshot_ms) >= SNAPSHOT_PERIOD.min(self.retention / 4)
    }

    fn publish(&self, end: Point) {
        self.status
            .send_modify(|status| (status.newest_write_ms, status.revision) = (end.time_ms, end.revision));
    }

    /// Finds the last point that can be restored from the newest intact snapshot.
    async fn find_end(&self, series: &Series, leads: bool) -> Result<Cursor, Error> {
        for manifest in series.list(MANIFESTS, LogIndex::ZERO).await?.into_iter().rev() {
            let cursor = self.find_end_from(series, manifest.index(), leads).await?;
            if cursor.end.index > LogIndex::ZERO {
                return Ok(cursor);
            }
            warn!(index = %manifest.index(), "a snapshot in the backup is incomplete or corrupt; skipping it");
        }
        Ok(Cursor::default())
    }

    async fn find_end_from(&self, series: &Series, first: LogIndex, leads: bool) -> Result<Cursor, Error> {
        let catalog = Catalog::list(series.clone(), first).await?;
        // One snapshot may have been uploaded again, in place of a corrupt copy.
        let mut intact = None;
        for manifest in &catalog.manifests {
            if let Ok(parts) = catalog.parts_of(manifest)
                && let Some((head, ())) = unless_corrupt(series.read(*manifest, |_, _| Ok(())).await)?
            {
                intact = Some((
                    manifest.label.point(),
                    head.entry_hash,
                    parts.iter().map(|part| part.size_bytes).sum(),
                ));
            }
        }
        let Some((start, entry_hash, snapshot_bytes)) = intact else { return Ok(Cursor::default()) };
        // Only the last upload can have been interrupted.
        let mut corrupt = Vec::new();
        let (chain, last) = 'find: loop {
            let chain = catalog.chain(start.index, &corrupt);
            for chunk in chain.iter().rev() {
                let Some((_, entries)) = unless_corrupt(series.read(*chunk, decode_entries).await)? else {
                    corrupt.push(*chunk);
                    continue 'find;
                };
                if let Some(entry) = entries.into_iter().rfind(is_command) {
                    break 'find (chain, Some((entry.id.index, hash(entry))));
                }
            }
            break (chain, entry_hash.map(|hash| (start.index, hash)));
        };
        let end = chain.last().map_or(start, |chunk| chunk.label.point());
        if leads {
            self.check_same_history(end.index, last).await?;
        }
        let chunk_bytes = chain.iter().map(|chunk| chunk.size_bytes).sum();

        Ok(Cursor {
            end,
            snapshot_ms: start.time_ms,
            snapshot_bytes,
            chunks: chain.len() as u64,
            chunk_bytes,
        })
    }

    /// Fails if the backup ends with an entry that this cluster has not committed.
    async fn check_same_history(&self, end: LogIndex, last: Option<(LogIndex, u64)>) -> Result<(), Error> {
        let is_ahead =
            async || self.node.status().await.map(|status| end > status.commit_index).map_err(Error::node);
        // Only a new leader needs this. The last upload of a cluster that is shutting down has no majority.
        if is_ahead().await? {
            self.node
                .request(ClientRequest::Barrier, RequestOptions::default())
                .await
                .map_err(Error::node)?;
        }
        let differs = match last {
            Some((index, theirs)) => self.entry_hash(index).await.is_some_and(|own| own != theirs),
            None => false,
        };
        if is_ahead().await? || differs {
            let why =
                "the backup has entries that this cluster lacks, as after a start from copies of older disks";
            return Err(Error::node(format!("{why}: restore it, or choose another --backup-url")));
        }
        Ok(())
    }

    /// The hash of the last command up to a committed `index`, if it is in this node's log. Other entries, such as the
    /// first one of a leader, can be the same in different histories.
    async fn entry_hash(&self, index: LogIndex) -> Option<u64> {
        self.node.status().await.ok().filter(|status| index <= status.persisted_index)?;
        let log = self.log.clone();
        let indexes = std::iter::successors(Some(index), |index| index.prev());
        blocking(move || {
            indexes
                .take_while(|index| *index > LogIndex::ZERO)
                .map_while(|index| log.read(index, index, 0).ok()?.pop())
                .find(is_command)
                .map(hash)
        })
        .await
    }

    /// Uploads the entries up to the state with `header`. Returns false if the log no longer has them.
    async fn send_entries(
        &self,
        series: &Series,
        cursor: &mut Cursor,
        header: &SnapshotHeader,
        last_head: Head,
    ) -> Result<bool, Error> {
        // Beyond the durable entries, the disk may still hold replaced ones.
        let begun = Instant::now();
        while self.node.status().await.map_err(Error::node)?.persisted_index < header.last.index {
            if begun.elapsed() > PAUSE {
                return Err(Error::node("this node's disk is behind"));
            }
            sleep(PAUSE / 40).await;
        }
        while cursor.end.index < header.last.index {
            let (log, own, from, header) = (self.log.clone(), series.clone(), cursor.end, header.clone());
            let may_wait =
                age(from.time_ms) < IDLE_PERIOD.min(self.retention / 4) && !self.needs_snapshot(cursor);
            let encoded = blocking(move || {
                let entries = log.read(from.index.next(), header.last.index, OBJECT_BYTES)?;
                let last = entries.last().expect("a read should return an entry").id;
                let is_current = last == header.last;
                if is_current && may_wait && entries.iter().all(is_housekeeping) {
                    return Ok(None);
                }
                let time_ms =
                    entries.iter().rev().find_map(|entry| time_of(&entry.payload)).unwrap_or(from.time_ms);
                let end = Point {
                    index: last.index,
                    revision: if is_current { header.revision } else { from.revision },
                    time_ms,
                };
                let head = if is_current { last_head } else { Head::new(last.term) };
                Ok(Some((
                    end,
                    own.encode(Label::Chunk { end, after: from.index }, &head, &encode_entries(&entries)),
                )))
            });
            let (end, (path, data)) = match encoded.await {
                Ok(Some(chunk)) => chunk,
                Ok(None) => break,
                Err(ReadError::Gone { .. }) => return Ok(false),
                Err(error) => {
                    if let ReadError::Corrupt { index, .. } = error {
                        self.node
                            .report_corruption(Event::EntryCorrupt { index, reason: error.to_string() })
                            .await
                            .map_err(Error::node)?;
                    }
                    return Err(Error::node(error));
                }
            };
            cursor.chunk_bytes += data.len() as u64;
            self.bucket.put(path, data).await?;
            (cursor.end, cursor.chunks) = (end, cursor.chunks + 1);
            self.publish(end);
        }
        Ok(true)
    }
}

/// Whether an entry is one that a leader appends even without writes.
fn is_housekeeping(entry: &Entry) -> bool {
    entry.kind != EntryKind::Normal
        || matches!(
            Command::decode(&entry.payload),
            Ok(Command::Checkpoint(_) | Command::Publish(_) | Command::CompactTombstones { .. })
        )
}

fn is_command(entry: &Entry) -> bool {
    entry.kind == EntryKind::Normal
}

fn age(time_ms: u64) -> Duration {
    Duration::from_millis(unix_time_ms().abs_diff(time_ms))
}

fn hash(entry: Entry) -> u64 {
    XxHash3_64::oneshot(&encode_entries(&[entry]))
}
