//! The snapshot sender: a task that sends snapshots to one peer at the node's request.
//!
//! Each transfer has its own connection, so it never delays heartbeats. The first message announces the snapshot. The
//! peer responds with the starting offset: 0, or where an earlier transfer of the same snapshot was interrupted, even
//! one from another node. A few chunks are in flight at a time. When all have arrived, the peer verifies and installs
//! the snapshot, and responds once that is durable. Meanwhile it repeats its last acknowledgement.
//!
//! The sender aborts a failed transfer and reports it. The node retries for as long as the peer needs a snapshot.
//!
//! # Invariants
//! - Each transfer is reported to the node exactly once, with the peer's last response or as a failure. The only
//!   exception is a transfer superseded by one of a later term, which the node no longer tracks. A transfer that is
//!   still running when the link is closed counts as failed.
//! - Failures are reported after a bounded exponential backoff, so a peer that always refuses costs almost nothing.

use std::time::Duration;

use bytes::Bytes;
use lograft_node::{Envelope, Event, SnapshotInfo, Transfer};
use lograft_raft::{InstallSnapshotResponse, Response};
use lograft_runtime::tasks::blocking;
use lograft_storage::HostOs;
use lograft_storage::snapshot::{SnapshotFile, SnapshotId};
use lograft_types::Member;
use tokio::sync::{mpsc, watch};
use tokio::time::{Instant, sleep, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Streaming};
use tracing::{debug, info, warn};

use super::dialer::Dialer;
use super::link::{self, LinkError};
use super::wire::{self, InstallAnswer};
use lograft_actor::pace::Pace;
use lograft_actor::pace::WriteActivity;
use lograft_actor::snapshot_files::SnapshotFiles;
use lograft_actor::{ActorGone, PeerHandle};
use lograft_proto::v1;
use lograft_proto::v1::raft_client::RaftClient;

/// The size of a chunk.
///
/// 256 KiB: the overhead is negligible, and a slow network still acknowledges several chunks per second.
const CHUNK_BYTES: usize = 256 << 10;

/// How many bytes may be sent before they are acknowledged.
///
/// 2 MiB keeps a gigabit network with a 16 ms round trip busy, as well as the disks at both ends. The peer's HTTP/2
/// stream window has the same size.
const WINDOW_BYTES: u64 = 2 << 20;

/// A transfer is aborted after this long without an acknowledgement.
///
/// 20 s: a worn-out disk may take seconds to flush, and sending the 2 MiB window at 100 KiB/s takes this long.
pub(super) const STALL_TIMEOUT: Duration = Duration::from_secs(20);

/// The initial and maximum delay before a failed transfer is reported to the node, which then retries it.
const BACKOFF: (Duration, Duration) = (Duration::from_millis(50), Duration::from_millis(3200));

/// How often a running transfer logs its progress.
const PROGRESS_LOG_INTERVAL: Duration = Duration::from_secs(5);

/// Sends snapshots to one peer. See the [module](self).
#[derive(Debug)]
pub struct SnapshotSender {
    /// The member that receives the snapshots.
    pub peer: Member,
    /// The peer's current URLs.
    pub urls: watch::Receiver<Vec<String>>,
    /// Opens connections to the peer.
    pub dialer: Dialer,
    /// The actor that receives the result of each transfer.
    pub actor: PeerHandle,
    /// This node's snapshot files.
    pub files: SnapshotFiles,
    /// If it shows no writes, a transfer is not throttled.
    pub writes: Option<WriteActivity>,
    /// The transfer that the node currently requests, if any.
    pub transfers: watch::Receiver<Option<Transfer>>,
}

/// The progress of a transfer, as offsets in the file.
#[derive(Clone, Copy, Debug)]
struct TransferProgress {
    /// The starting offset that the peer returned; `None` before its first response.
    begun: Option<u64>,
    next_offset: u64,
}

impl SnapshotSender {
    /// Runs transfers until `transfers` is closed, the actor stops or the task is aborted.
    pub async fn run(self) {
        let mut transfers = self.transfers.clone();
        let mut failures = 0;
        while transfers.changed().await.is_ok() {
            loop {
                let Some(transfer) = *transfers.borrow_and_update() else { break };
                tokio::select! {
                    // Poll the current transfer first, so that its result is reported even if the next transfer is
                    // already waiting.
                    biased;
                    result = self.run_transfer(transfer, &mut failures) => match result {
                        Ok(()) => break,
                        Err(ActorGone) => return,
                    },
                    changed = transfers.changed() => {
                        if changed.is_err() {
                            debug!(peer = %self.peer.name, "snapshot transfer aborted: the link to the peer was closed");
                            // Ignore the error: the actor has already stopped.
                            let _ = self.report_failure(transfer).await;
                            return;
                        }
                        debug!(peer = %self.peer.name, "snapshot transfer superseded by a newer one");
                    }
                }
            }
        }
    }

    /// Runs one transfer and reports its result. `failures` counts consecutive failures.
    async fn run_transfer(&self, transfer: Transfer, failures: &mut usize) -> Result<(), ActorGone> {
        match self.send(transfer, *failures).await {
            Ok((envelope, response)) => {
                *failures = 0;
                let response = Response::InstallSnapshot(response);
                self.actor.report(Event::PeerResponse { envelope, response }).await
            }
            Err(LinkError::ActorGone(gone)) => Err(gone),
            Err(failed) => {
                // Warn only about the first of a series of failures.
                if *failures == 0 {
                    warn!(peer = %self.peer.name, index = transfer.id.index.get(), %failed, "cannot send snapshot to peer; retrying");
                } else {
                    debug!(peer = %self.peer.name, %failed, "cannot send snapshot to peer");
                }
                // The snapshot may be corrupt if it is unreadable, or if the peer says so of the data it has received.
                let is_data_loss =
                    matches!(&failed, LinkError::Status(status) if status.code() == Code::DataLoss);
                if is_data_loss || matches!(failed, LinkError::Snapshot(_)) {
                    self.check_file(transfer.id).await?;
                }
                let doublings = (*failures).min(16);
                *failures += 1;
                sleep((BACKOFF.0 * (1 << doublings)).min(BACKOFF.1)).await;
                self.report_failure(transfer).await
            }
        }
    }

    async fn report_failure(&self, Transfer { to, term, .. }: Transfer) -> Result<(), ActorGone> {
        self.actor.report(Event::TransferFailed { to, term }).await
    }

    /// After a failed transfer, verifies the local snapshot and notifies the node if it is corrupt. If the snapshot is
    /// intact, the peer's disk or the network was at fault, and the same snapshot is sent again.
    async fn check_file(&self, id: SnapshotId) -> Result<(), ActorGone> {
        let files = self.files.clone();
        match blocking(move || files.find_corruption(id)).await {
            Some(error) => self.actor.report(Event::SnapshotCorrupt { id, reason: error.to_string() }).await,
            None => Ok(()),
        }
    }

    async fn send(
        &self,
        transfer: Transfer,
        attempt: usize,
    ) -> Result<(Envelope, InstallSnapshotResponse), LinkError> {
        let files = self.files.clone();
        let file = blocking(move || files.open_file(transfer.id)).await?;
        let info = SnapshotInfo::from(&file);
        let url = link::url(&self.urls.borrow(), attempt);
        let mut client = RaftClient::new(self.dialer.connect(&self.peer.name, &url).await?);
        let envelope = self.actor.envelope_to(self.peer.id);
        let announcement = wire::install_to_wire(envelope, transfer.term, &info);

        let (requests, queue) = mpsc::channel(1);
        // Cannot fail: the new channel has capacity for one message.
        let _ = requests.try_send(announcement.clone());
        let opening = client.install_snapshot(ReceiverStream::new(queue));
        let answers = timeout(STALL_TIMEOUT, opening).await.map_err(|_| stalled())??.into_inner();

        let progress = watch::Sender::new(TransferProgress { begun: None, next_offset: 0 });
        let sent = watch::Sender::new(0);
        let begun = Instant::now();
        let mut acknowledged = progress.subscribe();
        let pace = Pace::new(transfer.bytes_per_second).beside_writes(self.writes.clone());
        let last = tokio::select! {
            last = self.listen(transfer, info, answers, &progress, &sent) => last?,
            failed = push(file, announcement, pace, &requests, &mut acknowledged, &sent) => return Err(failed),
        };
        let TransferProgress { begun: offset, .. } = *progress.borrow();
        info!(
            peer = %self.peer.name,
            index = info.last.index.get(),
            bytes = info.size_bytes - offset.unwrap_or(info.size_bytes),
            seconds = %format_args!("{:.1}", begun.elapsed().as_secs_f64()),
            installed = last.1.installed,
            "finished sending snapshot to peer"
        );
        Ok(last)
    }

    /// Reads the peer's acknowledgements and records them in `progress`. Returns the peer's final response.
    async fn listen(
        &self,
        transfer: Transfer,
        file: SnapshotInfo,
        mut answers: Streaming<v1::InstallSnapshotResponse>,
        progress: &watch::Sender<TransferProgress>,
        sent: &watch::Sender<u64>,
    ) -> Result<(Envelope, InstallSnapshotResponse), LinkError> {
        let mut last_logged = Instant::now();
        let mut deadline = Instant::now() + STALL_TIMEOUT;
        loop {
            let answer = tokio::time::timeout_at(deadline, answers.message()).await;
            let answer = answer.map_err(|_| stalled())??.ok_or(LinkError::Ended)?;
            let (envelope, answer) = wire::install_response_from_wire(&answer, transfer.term)
                .map_err(|refusal| LinkError::Peer(format!("invalid response from the peer: {refusal}")))?;
            if envelope.from != self.peer.id || envelope.check(self.actor.identity()).is_err() {
                self.actor.refused().await?;
                return Err(LinkError::OtherNode { node: envelope.from });
            }
            let next_offset = match answer {
                InstallAnswer::Last(response) => return Ok((envelope, response)),
                InstallAnswer::Received(next_offset) => next_offset,
            };
            let TransferProgress { begun, next_offset: before } = *progress.borrow();
            let max_offset = if begun.is_none() { file.size_bytes } else { *sent.borrow() };
            if next_offset > max_offset {
                let why = format!(
                    "the peer acknowledged {next_offset} bytes of the snapshot, but only {max_offset} were sent"
                );
                return Err(LinkError::Peer(why));
            }
            if begun.is_none() {
                info!(
                    peer = %self.peer.name,
                    index = file.last.index.get(),
                    bytes = file.size_bytes,
                    offset = next_offset,
                    "sending snapshot to peer"
                );
                sent.send_replace(next_offset);
            }
            // Extend the deadline on progress, and also when the peer repeats its final acknowledgement: that is its
            // keepalive while it verifies and installs the snapshot.
            if begun.is_none() || next_offset > before || next_offset == file.size_bytes {
                deadline = Instant::now() + STALL_TIMEOUT;
                progress.send_replace(TransferProgress { begun: begun.or(Some(next_offset)), next_offset });
            }
            if last_logged.elapsed() >= PROGRESS_LOG_INTERVAL {
                last_logged = Instant::now();
                info!(peer = %self.peer.name, next_offset, bytes = file.size_bytes, "snapshot transfer in progress");
            }
        }
    }
}

fn stalled() -> LinkError {
    LinkError::Peer(format!("the peer acknowledged no snapshot data for {} s", STALL_TIMEOUT.as_secs()))
}

/// Sends a snapshot's chunks, starting at the offset that the peer returned. Returns only on failure.
async fn push(
    file: SnapshotFile<HostOs>,
    announcement: v1::InstallSnapshotRequest,
    mut pace: Pace,
    requests: &mpsc::Sender<v1::InstallSnapshotRequest>,
    acknowledged: &mut watch::Receiver<TransferProgress>,
    sent: &watch::Sender<u64>,
) -> LinkError {
    loop {
        let offset = {
            let has_capacity = |now: &TransferProgress| {
                let offset = *sent.borrow();
                now.begun.is_some() && offset < now.next_offset.saturating_add(WINDOW_BYTES)
            };
            // Cannot fail: the watch sender outlives this function.
            let _ = acknowledged.wait_for(has_capacity).await;
            *sent.borrow()
        };
        if offset == announcement.size_bytes {
            return std::future::pending().await;
        }
        let reader = file.clone();
        let data = match blocking(move || reader.read_bytes(offset, CHUNK_BYTES)).await {
            Ok(data) => data,
            Err(error) => return error.into(),
        };
        let bytes = data.len() as u64;
        let crc32c = crc32c::crc32c(&data);
        let chunk =
            v1::InstallSnapshotRequest { offset, data: Bytes::from(data), crc32c, ..announcement.clone() };
        // Update `sent` before sending, because the acknowledgement may arrive before this task resumes.
        sent.send_replace(offset + bytes);
        if requests.send(chunk).await.is_err() {
            // The request stream is closed. Wait here, so that the reader of the response stream fails the transfer
            // with the actual cause.
            return std::future::pending().await;
        }
        sleep(pace.pause_after(bytes)).await;
    }
}

#[cfg(test)]
mod tests;
