//! On-demand snapshots, and backups.
//!
//! A backup is encoded from a clone of the in-memory store, so it needs no disk, which may be full or failing when a
//! backup is needed most. It goes through a temporary file if memory may run short (see [`Spool`]). The clone keeps
//! replaced values alive, so a node serves few backups at a time, and aborts one whose client stalls.
//!
//! The last bytes are sent only if the clone has matched its state hash. Otherwise the backup ends with an error, and the
//! node repairs itself. The client must still verify the backup that it received, as the CLI does.

mod check;

use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use futures_util::stream::{self, BoxStream, StreamExt};
use lograft_actor::pace::Pace;
use lograft_admission::spool::{Spool, SpoolError};
use lograft_kv::Store;
use lograft_node::{ClientRequest, ClientResponse, Encoded, Event, Header, ResponseBody, SnapshotInfo};
use lograft_os::clock::system_time;
use lograft_os::threads;
use lograft_runtime::tasks::{blocking, spawn};
use lograft_storage::snapshot::{BackupStamp, SnapshotError};
use lograft_types::{LogIndex, Reason, Revision};
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tracing::warn;

use crate::access::authorizer::{Freshness, Permission};
use crate::stream::StreamPermission;
use crate::{Error, Reply, RequestContext, Service};
use check::Check;

/// How many backups a node serves concurrently.
pub const MAX_BACKUPS: usize = 2;

/// A backup that its client has abandoned ends within this time, so a new one waits that long for its place.
const ABANDONED_WITHIN: Duration = Duration::from_secs(2);

/// The capacity of the queue of backup chunks for the client. The sending task holds one more chunk while the queue is
/// full.
const QUEUED_CHUNKS: usize = 2;

/// The rate limit of a backup beside writes.
const BYTES_PER_SECOND: u64 = 96 << 20;

/// The rate limit of the pass that measures a backup before its first chunk. It applies for one second only,
/// because the pass cannot be cancelled, and counts towards the client's timeout.
const MEASURED_BYTES_PER_SECOND: u64 = 2 * BYTES_PER_SECOND;

/// The options of a backup request.
#[derive(Clone, Copy, Debug, Default)]
pub struct BackupOptions {
    /// Whether to back up this node's local state, which works without a majority. If false, the backup includes every
    /// write that was acknowledged before the call.
    pub serializable: bool,
    /// Whether to append a trailer to the backup that records the time of the backup and the Lograft version.
    pub stamped: bool,
    /// Encodes the backup in another format than that of Lograft's snapshots.
    pub encoder: Option<fn(&Store) -> Encoded>,
}

/// A backup that is being streamed.
pub struct Backup {
    /// The response header, with the revision of the backup.
    pub header: Header,
    /// The index of the last log entry that the backup covers.
    pub index: LogIndex,
    /// The total size of the backup, in bytes.
    pub size_bytes: u64,
    /// The backup's bytes. If the backup is incomplete, the stream ends with an error.
    pub chunks: BoxStream<'static, Result<Bytes, Error>>,
}

impl fmt::Debug for Backup {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("Backup").field("index", &self.index).finish_non_exhaustive()
    }
}

struct Contents {
    index: LogIndex,
    revision: Revision,
    size_bytes: u64,
    spool: Spool,
    check: Check,
}

impl Service {
    /// Writes a snapshot that covers everything this node has applied. The wait is limited by the client's deadline,
    /// not by `--request-timeout`. The node finishes the snapshot even if the deadline passes.
    ///
    /// # Errors
    /// Fails if the principal may not take backups, or with [`Reason::SnapshotFailed`] if the write fails or times out.
    pub async fn snapshot(&self, context: &RequestContext) -> Result<Reply<SnapshotInfo>, Error> {
        self.0.authorizer.authorize(context, Permission::Backup, Freshness::ConfirmDenial).await?;
        let (response, value) = within_client_deadline(context, self.write_snapshot(context)).await?;
        Ok(Reply { header: response.header, value })
    }

    /// Starts a backup.
    ///
    /// # Errors
    /// Fails if the principal may not take backups, too many backups are running, no leader responds in time, or the
    /// snapshot cannot be produced ([`Reason::SnapshotFailed`]).
    pub async fn backup(&self, context: &RequestContext, options: BackupOptions) -> Result<Backup, Error> {
        // `Freshness::Confirmed` runs a read barrier, so the backup also includes every previously acknowledged write.
        let freshness = if options.serializable { Freshness::Local } else { Freshness::Confirmed };
        self.0.authorizer.authorize(context, Permission::Backup, freshness).await?;
        let Ok(Ok(permit)) =
            tokio::time::timeout(ABANDONED_WITHIN, Arc::clone(&self.0.backups).acquire_owned()).await
        else {
            let message = format!(
                "this node is already serving {MAX_BACKUPS} backups: use another node, or try again later"
            );
            return Err(Error::new(Reason::Overloaded, message));
        };
        let permit = Arc::new(permit);
        let (response, contents) = self.open_store(context, &permit, options.encoder).await?;
        self.0.audit.backup(context, &response)?;
        let taken_at = humantime::format_rfc3339_seconds(system_time()).to_string();
        let stamp = BackupStamp { taken_at, version: self.version().to_owned() };
        let stamp = if options.stamped && options.encoder.is_none() { stamp.encode() } else { Vec::new() };
        let index = contents.index;
        let size_bytes = contents.size_bytes + stamp.len() as u64;
        let header = Header { revision: contents.revision, ..response.header };
        let (sender, receiver) = mpsc::channel(QUEUED_CHUNKS);
        let service = self.clone();
        spawn(async move {
            service.send_chunks(contents, stamp, sender).await;
            drop(permit);
        });
        let chunks = receive_chunks(receiver, size_bytes, self.0.tuning.backup_stall);
        Ok(Backup {
            header,
            index,
            size_bytes,
            chunks: self.while_authorized(context, StreamPermission::Backup, chunks),
        })
    }

    async fn write_snapshot(
        &self,
        context: &RequestContext,
    ) -> Result<(ClientResponse, SnapshotInfo), Error> {
        let response = self.read_backup(context, ClientRequest::Snapshot).await?;
        let ResponseBody::Snapshot(info) = response.body else {
            unreachable!("a Snapshot request must return a Snapshot response")
        };
        Ok((response, info))
    }

    /// Prepares a backup, and starts to check its state.
    async fn open_store(
        &self,
        context: &RequestContext,
        permit: &Arc<OwnedSemaphorePermit>,
        encoder: Option<fn(&Store) -> Encoded>,
    ) -> Result<(ClientResponse, Contents), Error> {
        let mut response = self.read_backup(context, ClientRequest::Export).await?;
        let ResponseBody::Exported(exported) = std::mem::replace(&mut response.body, ResponseBody::Reached)
        else {
            return Err(Error::unexpected_response());
        };
        let old_states = self.handle().admission().old_states.clone();
        let _pin = old_states.pin();
        // A clone keeps alive what is overwritten meanwhile, so a node whose memory runs out waits for the check.
        let held = (Arc::clone(permit), old_states.pin());
        let check = Check::start(exported.1.clone(), held, self.pacer(BYTES_PER_SECOND));
        let dir = self.0.files.dir().to_owned();
        let max_memory_bytes = self.limits().max_memory_bytes;
        let mut pacer = self.pacer(MEASURED_BYTES_PER_SECOND);
        let mut measured_bytes = 0;
        let pace = move |bytes| {
            measured_bytes += bytes;
            if measured_bytes <= MEASURED_BYTES_PER_SECOND {
                pacer(bytes);
            }
        };
        let contents = blocking_with(permit, move || {
            let (header, store) = *exported;
            let encoded = encoder
                .map_or_else(|| Encoded::snapshot(&header, &store, pace), |encode| Ok(encode(&store)))?;
            let spool = Spool::new(encoded.chunks, encoded.size_bytes, dir, max_memory_bytes, old_states);
            Ok(Contents {
                index: header.last.index,
                revision: header.revision,
                size_bytes: encoded.size_bytes,
                spool,
                check,
            })
        });
        Ok((response, contents.await.map_err(|error: SnapshotError| failed(&error))?))
    }

    /// Returns a function that blocks after a number of bytes, to limit a thread's rate beside writes. It does not
    /// while memory is short, because the node may then be waiting for that thread.
    fn pacer(&self, bytes_per_second: u64) -> impl FnMut(u64) + Send + use<> {
        let mut pace = Pace::new(bytes_per_second).beside_writes(Some(self.handle().write_activity()));
        let shortage = self.handle().admission().memory_shortage();
        let old_states = self.handle().admission().old_states.clone();
        move |bytes| {
            if *shortage.borrow() || old_states.must_release() {
                return;
            }
            let pause = pace.pause_after(bytes);
            if !pause.is_zero() {
                threads::sleep(pause);
            }
        }
    }

    /// Waits for the check of a backup's state.
    async fn confirm_intact(&self, check: &mut Check) -> Result<(), Error> {
        if check.is_intact().await? {
            return Ok(());
        }
        self.handle().report_corruption(Event::StateCorrupt).await?;
        Err(Error::new(Reason::Repairing, "the state of this node is corrupt: use another node"))
    }

    /// Sends the snapshot followed by the backup stamp (time and version). Stops early if the client disconnects or
    /// stalls.
    async fn send_chunks(
        &self,
        contents: Contents,
        stamp: Vec<u8>,
        chunks: mpsc::Sender<Result<Bytes, Error>>,
    ) {
        let mut pace = Pace::new(BYTES_PER_SECOND).beside_writes(Some(self.handle().write_activity()));
        let mut offset = 0;
        let stall = self.0.tuning.backup_stall;
        let Contents { size_bytes, mut spool, mut check, .. } = contents;
        while offset < size_bytes {
            let can_send = async { timeout(stall, chunks.reserve()).await };
            let slot;
            (spool, slot) = match spool.wait_for(can_send).await {
                Ok((spool, Ok(Ok(slot)))) => (spool, slot),
                Ok((_, Ok(Err(_)))) => return,
                Ok((_, Err(_))) => return warn!(offset, "{}", aborted(stall)),
                Err(error) => {
                    let error = given_up(&error);
                    warn!(offset, "{error}");
                    // The client may be gone.
                    let _ = timeout(stall, chunks.send(Err(error))).await;
                    return;
                }
            };

            let read;
            (read, spool) = blocking(move || (spool.next_chunk(), spool)).await;
            let mut data = match read {
                Ok(data) => data.expect("the chunks should add up to the size"),
                Err(error) => {
                    warn!(%error, "backup aborted: it cannot be encoded");
                    return slot.send(Err(failed(&error)));
                }
            };
            let pause = pace.pause_after(data.len() as u64);
            offset += data.len() as u64;
            if offset == size_bytes {
                if let Err(error) = self.confirm_intact(&mut check).await {
                    return slot.send(Err(error));
                }
                data.extend_from_slice(&stamp);
            }
            slot.send(Ok(data.into()));
            if !pause.is_zero() {
                sleep(pause).await;
            }
        }
        // This may be the last reference to many old values.
        blocking(move || drop(spool)).await;
    }
}

/// Runs `work` on a thread that shares the backup's permit, because the thread goes on if the client disconnects.
async fn blocking_with<T: Send + 'static>(
    permit: &Arc<OwnedSemaphorePermit>,
    work: impl FnOnce() -> T + Send + 'static,
) -> T {
    let permit = Arc::clone(permit);
    blocking(move || (work(), permit)).await.0
}

/// Streams the backup chunks from the channel. Yields an error if the channel closes before `size_bytes` have arrived.
fn receive_chunks(
    receiver: mpsc::Receiver<Result<Bytes, Error>>,
    size_bytes: u64,
    stall: Duration,
) -> BoxStream<'static, Result<Bytes, Error>> {
    let chunks = stream::unfold((receiver, size_bytes), move |(mut receiver, left_bytes)| async move {
        if left_bytes == 0 {
            return None;
        }
        let chunk = receiver.recv().await.unwrap_or_else(|| Err(aborted(stall)));
        let left_bytes = chunk.as_ref().map_or(0, |data| left_bytes.saturating_sub(data.len() as u64));
        Some((chunk, (receiver, left_bytes)))
    });
    chunks.boxed()
}

async fn within_client_deadline<T>(
    context: &RequestContext,
    work: impl Future<Output = Result<T, Error>>,
) -> Result<T, Error> {
    let Some(deadline) = context.client_deadline else { return work.await };
    let waited_ms = deadline.saturating_duration_since(Instant::now()).as_millis();
    timeout_at(deadline, work).await.unwrap_or_else(|_| {
        let message = format!(
            "the snapshot was not written within {waited_ms} ms: the node keeps writing it; retry with a longer timeout"
        );
        Err(Error::new(Reason::SnapshotFailed, message))
    })
}

fn failed(error: &SnapshotError) -> Error {
    Error::new(Reason::SnapshotFailed, format!("the backup failed: {error}; retry, or use another node"))
}

fn given_up(error: &SpoolError) -> Error {
    match error {
        SpoolError::OutOfMemory => {
            Error::new(Reason::BackupAborted, format!("backup aborted: {error}; retry, or use another node"))
        }
        SpoolError::Failed(error) => failed(error),
    }
}

fn aborted(stall: Duration) -> Error {
    Error::new(
        Reason::BackupAborted,
        format!("backup aborted: the client read nothing for {} s", stall.as_secs()),
    )
}
