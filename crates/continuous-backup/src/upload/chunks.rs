//! Uploads the entries after the end of a series.

use std::time::Duration;

use lograft_kv::{Command, time_of};
use lograft_node::Event;
use lograft_runtime::tasks::blocking;
use lograft_storage::ReadError;
use lograft_storage::snapshot::SnapshotHeader;
use lograft_types::{Entry, EntryKind, LogIndex};
use tokio::time::{Instant, sleep};

use super::cursor::Verdict;
use super::{PAUSE, Shift, Uploader, age};
use crate::Error;
use crate::object::{Head, Label, Point, encode_entries};

/// How long entries that record only the passing of time may wait.
const IDLE_PERIOD: Duration = Duration::from_secs(600);

impl Uploader {
    /// Uploads the entries up to the state with `header` and `last_head`. Returns false if the series has no snapshot, or
    /// the log no longer has them.
    pub(super) async fn send_entries(
        &self,
        shift: &mut Shift,
        header: &SnapshotHeader,
        last_head: Head,
        may_wait: bool,
    ) -> Result<bool, Error> {
        let Some(cursor) = &mut shift.cursor else { return Ok(false) };
        self.wait_for_disk(header.last.index).await?;
        while cursor.end.index < header.last.index {
            let from = cursor.end;
            let Some(entries) = self.read_log(from.index.next(), header.last.index).await? else {
                return Ok(false);
            };
            let last = entries.last().expect("a read should return an entry").id;
            let is_current = last == header.last;
            let is_recent = age(from.time_ms) < IDLE_PERIOD.min(self.retention / 4);
            if is_current
                && may_wait
                && is_recent
                && from.revision == header.revision
                && entries.iter().all(is_housekeeping)
            {
                break;
            }

            let end = Point {
                index: last.index,
                revision: if is_current { header.revision } else { from.revision },
                time_ms: entries
                    .iter()
                    .rev()
                    .find_map(|entry| time_of(&entry.payload))
                    .unwrap_or(from.time_ms),
            };
            let link = cursor.link;
            let mut head = if is_current { last_head } else { Head::new(last.term) };
            head.link = Some(link);
            if entries.iter().all(|entry| entry.kind != EntryKind::Normal) {
                head.entry_hash = self.entry_hash(last.index).await;
            }
            let series = shift.series.clone();
            let label = Label::Chunk { end, after: from.index };
            let encode =
                move || (series.encode(label, &head, &encode_entries(&entries)), link.extend(&entries));
            let ((chunk, data), link) = blocking(encode).await;

            // It may replace a corrupt object with the same name.
            shift.verdicts.remove(&chunk.id());
            self.bucket.put(shift.series.path(&chunk), data).await?;
            shift.verdicts.insert(chunk.id(), Verdict::Own(link));
            cursor.end = end;
            cursor.link = link;
            cursor.chunks += 1;
            cursor.chunk_bytes += chunk.size_bytes;
            self.publish(cursor.reported_end());
        }
        Ok(true)
    }

    /// Beyond the durable entries, the disk may still hold replaced ones.
    pub(super) async fn wait_for_disk(&self, index: LogIndex) -> Result<(), Error> {
        let begun = Instant::now();
        while self.node.status().await.map_err(Error::node)?.persisted_index < index {
            if begun.elapsed() > PAUSE {
                return Err(Error::node("this node's disk is behind"));
            }
            sleep(PAUSE / 40).await;
        }
        Ok(())
    }

    /// Reads entries for one chunk; `None` if the first was compacted.
    async fn read_log(&self, first: LogIndex, last: LogIndex) -> Result<Option<Vec<Entry>>, Error> {
        let log = self.log.clone();
        let object_bytes = self.object_bytes();
        match blocking(move || log.read(first, last, object_bytes)).await {
            Ok(entries) => Ok(Some(entries)),
            Err(ReadError::Gone { .. }) => Ok(None),
            Err(error) => {
                if let ReadError::Corrupt { index, .. } = error {
                    let event = Event::EntryCorrupt { index, reason: error.to_string() };
                    self.node.report_corruption(event).await.map_err(Error::node)?;
                }
                Err(Error::node(error))
            }
        }
    }
}

/// Whether an entry is one that a leader appends even without writes.
fn is_housekeeping(entry: &Entry) -> bool {
    entry.kind != EntryKind::Normal
        || matches!(
            Command::decode(&entry.payload),
            Ok(Command::Checkpoint(_)
                | Command::Publish(_)
                | Command::Noop
                | Command::CompactTombstones { .. }
                | Command::ExpireRequests { .. })
        )
}
