//! Backups: a database file of this node, streamed as it is on the disk.
//!
//! The bytes come from the file and not from the map: a backup takes no clone, and no memory that grows with the
//! state. A file that is removed meanwhile can still be read, but its space is not free until the backup ends. So a
//! node serves few backups at a time ([`MAX_BACKUPS`]), and ends one whose receiver stalls ([`STALL`]).
//!
//! If no file can be written, because the disk is full or fails, the same bytes come from a clone of the map: that is when
//! a backup is needed most.
//!
//! The last bytes are sent only if the whole file was as it was written. Otherwise the backup ends with an error, and the
//! node writes another file.
//!
//! Caveats: the receiver of a backup must still check the whole file, as the command line does.

use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll, ready};
use std::time::{Duration, SystemTime};

use bytes::Bytes;
use lograft_kv::{Right, Store};
use lograft_node::{
    ClientRequest, ClientResponse, Header, RequestError, ResponseBody, SnapshotInfo, database_lines,
};
use lograft_storage::HostOs;
use lograft_storage::database::{
    BackupStamp, DatabaseBytes, DatabaseError, DatabaseHeader, DatabaseStream, SnapshotId,
};
use lograft_types::{ClusterId, LogIndex, Revision};
use tokio::sync::{OwnedSemaphorePermit, mpsc};
use tokio::time::{sleep, timeout};
use tokio_stream::Stream;
use tokio_stream::wrappers::ReceiverStream;
use tracing::{debug, warn};

use super::caller::Caller;
use super::handle::CallerHandle;
use super::user_stream::UserStream;
use super::{Api, ApiError, convert};
use crate::observe::audit::Act;
use lograft_actor::snapshot_files::Pace;
use lograft_actor::tasks::{blocking, spawn};
use lograft_proto::v1;

/// How many backups a node serves at a time. Each reads the disk that the log is written to, and may keep the space of
/// a file that was removed.
pub const MAX_BACKUPS: usize = 2;
/// A receiver that takes nothing for this long is cut off.
pub const STALL: Duration = Duration::from_secs(30);
/// The size of a chunk.
const CHUNK_BYTES: usize = 256 << 10;
/// Chunks that wait for the receiver, beside the one that was read last.
const WAITING_CHUNKS: usize = 2;
/// How fast a backup reads the disk. Bytes per second: about a third of what a modest disk does.
const BYTES_PER_SECOND: u64 = 96 << 20;
/// How often to try to open a file. If a newer file has replaced it, the next attempt takes that one. This happens once
/// at most, unless files are written as fast as they are requested.
const ATTEMPTS: usize = 3;

/// What a backup is read from.
struct Contents {
    cluster: ClusterId,
    index: LogIndex,
    revision: Revision,
    size_bytes: u64,
    source: Source,
}

enum Source {
    /// The file with this id.
    File(SnapshotId, DatabaseBytes<HostOs>),
    /// The map, as the file that it would make.
    Map(DatabaseStream),
}

impl Source {
    /// The next bytes.
    fn next(&mut self) -> Result<Vec<u8>, DatabaseError> {
        match self {
            Self::File(_, file) => file.next(CHUNK_BYTES),
            Self::Map(stream) => {
                let mut bytes = Vec::with_capacity(CHUNK_BYTES);
                while bytes.len() < CHUNK_BYTES && stream.next(&mut bytes)?.is_none() {}
                Ok(bytes)
            }
        }
    }
}

/// A backup that is being streamed: a stream of chunks. It ends with an error unless all bytes were sent.
#[derive(Debug)]
pub struct Backup {
    cluster: ClusterId,
    index: LogIndex,
    size_bytes: u64,
    header: v1::Header,
    chunks: UserStream<Bytes, ApiError>,
    sent_bytes: u64,
    has_failed: bool,
    stall: Duration,
}

impl Backup {
    /// The size of the file.
    pub fn size_bytes(&self) -> u64 {
        self.size_bytes
    }

    /// A name for the file: cluster and index in hexadecimal.
    pub fn file_name(&self) -> String {
        format!("lograft-{:016x}-{:016x}.db", self.cluster.get(), self.index.get())
    }
}

impl Stream for Backup {
    type Item = Result<v1::BackupChunk, ApiError>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        if self.has_failed || self.sent_bytes == self.size_bytes {
            return Poll::Ready(None);
        }
        let next = ready!(Pin::new(&mut self.chunks).poll_next(context));
        Poll::Ready(Some(match next.unwrap_or_else(|| Err(ApiError::backup_cut_off(self.stall))) {
            Ok(data) => {
                let offset = self.sent_bytes;
                self.sent_bytes += data.len() as u64;
                let header = Some(self.header);
                Ok(v1::BackupChunk { header, offset, data, size_bytes: self.size_bytes })
            }
            Err(error) => {
                self.has_failed = true;
                Err(error)
            }
        }))
    }
}

impl Api {
    /// Makes this node write a database file that covers everything it has applied. `wait` limits how long the caller
    /// waits; `None` means no limit. The node finishes the file in any case.
    ///
    /// # Errors
    /// The file is not written: [`lograft_node::RequestError::SnapshotFailed`], for example because the disk is full.
    pub async fn snapshot(&self, wait: Option<Duration>) -> Result<v1::SnapshotResponse, ApiError> {
        self.admit_by(Right::Backup).await?;
        let (response, _) = within(wait, self.write_file()).await?;
        self.has_right(response.guard.as_deref(), Right::Backup)?;
        convert::snapshot_response(&response)
    }

    /// Begins a backup: a file that covers at least every write that was acknowledged before the call, or only what this
    /// node has applied, if that is asked for. `wait` limits how long the caller waits for that file; `None` means no
    /// limit.
    ///
    /// # Errors
    /// No leader in time, too many backups at a time, or the file cannot be written or opened.
    pub async fn backup(
        &self,
        request: v1::BackupRequest,
        wait: Option<Duration>,
    ) -> Result<Backup, ApiError> {
        self.settle_rights().await;
        // Whoever has no right takes no place, and makes it write no file.
        if request.serializable {
            // It is for the day on which no majority can be asked.
            self.has_right(self.handle.feed().guard().as_deref(), Right::Backup)?;
        } else {
            self.admit_by(Right::Backup).await?;
        }
        let Ok(place) = Arc::clone(&self.backups).try_acquire_owned() else {
            return Err(ApiError::too_many_backups(MAX_BACKUPS));
        };
        let begin = async {
            if !request.serializable {
                // After this, the node has applied everything that was acknowledged before.
                self.confirm(Right::Backup, wait).await?;
            }
            let (response, contents) = self.open().await?;
            // The rights of what is in the file: that is not newer than the response.
            self.has_right(response.guard.as_deref(), Right::Backup)?;
            Ok::<_, ApiError>((response, contents))
        };
        let (response, contents) = within(wait, begin).await?;
        self.announce(|| Some(Act::of_backup()))?;
        self.note(&Ok(response.clone()), |_| Some(Act::of_backup()));
        let stamp = if request.stamped { self.stamp().encode() } else { Vec::new() };
        let (sender, chunks) = mpsc::channel(WAITING_CHUNKS);
        let chunks = Box::pin(ReceiverStream::new(chunks));
        let chunks = UserStream::new(self.clone(), Caller::current(), Some(Right::Backup), chunks);
        let backup = Backup {
            cluster: contents.cluster,
            index: contents.index,
            size_bytes: contents.size_bytes + stamp.len() as u64,
            // More may have been applied while the file was written.
            header: convert::header(Header { revision: contents.revision, ..response.header }),
            chunks,
            sent_bytes: 0,
            has_failed: false,
            stall: self.stall,
        };
        spawn(send(contents, stamp, sender, self.handle.clone(), self.stall, place));
        Ok(backup)
    }

    /// What a backup that is taken now says about itself.
    #[expect(clippy::disallowed_methods, reason = "it is only printed")]
    fn stamp(&self) -> BackupStamp {
        let taken_at = humantime::format_rfc3339_seconds(SystemTime::now()).to_string();
        BackupStamp { taken_at, version: self.version.to_owned() }
    }

    async fn write_file(&self) -> Result<(ClientResponse, SnapshotInfo), RequestError> {
        let response = self.handle.request(ClientRequest::Snapshot, None).await?;
        let ResponseBody::Snapshot(info) = response.body else {
            unreachable!("a Snapshot is answered by a file")
        };
        Ok((response, info))
    }

    async fn open(&self) -> Result<(ClientResponse, Contents), ApiError> {
        let mut attempts = 0;
        loop {
            attempts += 1;
            let (response, info) = match self.write_file().await {
                Err(RequestError::SnapshotFailed { reason }) => {
                    warn!(reason, "a backup comes from memory: no database file can be written");
                    return self.open_map().await;
                }
                written => written?,
            };
            let files = self.files.clone();
            match blocking(move || files.open_file(info.id)).await {
                Ok(file) => {
                    let (header, size_bytes) = (file.header(), file.size_bytes());
                    let (cluster, index, revision) = (header.cluster, header.last.index, header.revision);
                    let source = Source::File(file.id(), file.into_bytes());
                    return Ok((response, Contents { cluster, index, revision, size_bytes, source }));
                }
                Err(error) if attempts == ATTEMPTS => return Err(ApiError::backup_failed(&error)),
                Err(error) => {
                    debug!(%error, "the database file for a backup cannot be used: taking the next one");
                    // Does nothing if a newer file has replaced it.
                    if error.is_lasting() {
                        self.handle.file_damaged(info.id, &error).await?;
                    }
                }
            }
        }
    }

    /// The contents of a file that covers everything applied. Its size is known once it was made: so it is made twice.
    async fn open_map(&self) -> Result<(ClientResponse, Contents), ApiError> {
        let mut response = self.handle.request(ClientRequest::Export, None).await?;
        let ResponseBody::Exported(exported) = std::mem::replace(&mut response.body, ResponseBody::Reached)
        else {
            return Err(ApiError::misfit());
        };
        let contents = blocking(move || {
            let (header, store) = *exported;
            let mut counting = stream(&header, &store);
            let mut bytes = Vec::new();
            while counting.next(&mut bytes)?.is_none() {
                bytes.clear();
            }
            let source = Source::Map(stream(&header, &store));
            let (cluster, index, revision) = (header.cluster, header.last.index, header.revision);
            Ok(Contents { cluster, index, revision, size_bytes: counting.bytes(), source })
        });
        Ok((response, contents.await.map_err(|error: DatabaseError| ApiError::backup_failed(&error))?))
    }
}

/// The file that would be written now, without one.
fn stream(header: &DatabaseHeader, store: &Store) -> DatabaseStream {
    DatabaseStream::new(header.clone(), database_lines(store.lines()))
}

/// Reads the contents and sends them in chunks, with the stamp after the last byte, until the receiver has taken all of
/// them, is gone or stalls.
async fn send(
    contents: Contents,
    stamp: Vec<u8>,
    chunks: mpsc::Sender<Result<Bytes, ApiError>>,
    node: CallerHandle,
    stall: Duration,
    _place: OwnedSemaphorePermit,
) {
    let (mut pace, mut offset) = (Pace::new(BYTES_PER_SECOND), 0);
    let Contents { size_bytes, mut source, .. } = contents;
    while offset < size_bytes {
        let read;
        (source, read) = blocking(move || {
            let read = source.next();
            (source, read)
        })
        .await;
        let chunk = match read {
            Ok(mut data) => {
                offset += data.len() as u64;
                if offset == size_bytes {
                    data.extend_from_slice(&stamp);
                }
                Ok(Bytes::from(data))
            }
            Err(error) => {
                warn!(%error, "a backup ends: its file cannot be read");
                offset = size_bytes;
                if let Source::File(id, _) = source
                    && error.is_lasting()
                {
                    // If the node is stopping, its next start finds the damage.
                    let _ = node.file_damaged(id, &error).await;
                }
                Err(ApiError::backup_failed(&error))
            }
        };
        let read_bytes = chunk.as_ref().map_or(0, |data| data.len() as u64);
        match timeout(stall, chunks.send(chunk)).await {
            Ok(Ok(())) => sleep(pace.pause_after(read_bytes)).await,
            Ok(Err(_)) => return,
            Err(_) => {
                warn!(offset, "a backup ends: its receiver has taken nothing for {} s", stall.as_secs());
                return;
            }
        }
    }
}

async fn within<T, E: Into<ApiError>>(
    wait: Option<Duration>,
    work: impl Future<Output = Result<T, E>>,
) -> Result<T, ApiError> {
    match wait {
        None => work.await.map_err(Into::into),
        Some(wait) => timeout(wait, work).await.map_err(|_| ApiError::no_file_yet(wait))?.map_err(Into::into),
    }
}

#[cfg(test)]
mod tests;
