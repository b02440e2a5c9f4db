//! Receives snapshots, one at a time, from any sender.
//!
//! The receiver first asks the node whether it needs the snapshot. If so, it writes the chunks to a temporary file.
//! Once all have arrived, it reads the file back from disk, verifies it and renames it. Only then does it ask the node
//! to install the snapshot. The node responds once the install is durable, and that response ends the stream.
//!
//! A partial file outlives its stream, so that an interrupted transfer can resume, even under another leader. A newer
//! stream preempts an older one, and a different snapshot replaces the partial file.
//!
//! All file I/O runs on blocking threads.

use std::sync::Arc;
use std::time::Duration;

use lograft_node::{Envelope, InstallRequest, PeerRequest, PeerResult, Refusal, SnapshotInfo};
use lograft_raft as raft;
use lograft_runtime::tasks::{blocking, spawn};
use lograft_storage::HostOs;
use lograft_storage::snapshot::{
    Progress, ReceiveError, SnapshotError, SnapshotFile, SnapshotHeader, SnapshotReceiver,
};
use lograft_types::{ClusterId, Term};
use tokio::sync::{Mutex, OwnedMutexGuard, mpsc, watch};
use tokio::time::{Instant, interval_at, timeout};
use tonic::{Status, Streaming};
use tracing::{info, warn};

use super::auth::PeerAuth;
use super::service::{gone, refused};
use super::wire;
use lograft_actor::PeerHandle;
use lograft_actor::snapshot_files::{SnapshotFiles, load_threads};
use lograft_proto::v1;

/// The largest snapshot that a node accepts. A sanity limit, far above what fits into a node's memory.
const MAX_FILE_BYTES: u64 = 1 << 40;

/// The largest snapshot chunk accepted. This version sends chunks a quarter of that size.
const MAX_CHUNK_BYTES: usize = 1 << 20;

/// How many responses a snapshot stream may buffer. If the snapshot sender does not read its responses, this node stops
/// reading chunks.
const RESPONSE_QUEUE: usize = 16;

/// A snapshot stream is aborted after waiting this long for its next message.
const IDLE_TIMEOUT: Duration = Duration::from_secs(30);

/// How long a partial snapshot is kept, so that another stream can resume it.
const PARTIAL_FILE_TTL: Duration = Duration::from_secs(120);

/// How often the last acknowledgement is repeated as a keepalive while a received snapshot is verified and installed.
const REPEAT: Duration = Duration::from_secs(1);
// The sender must hear from a busy receiver, and a stream that was aborted must still find its partial file.
const _: () = assert!(2 * REPEAT.as_millis() < super::transfer::STALL_TIMEOUT.as_millis());
const _: () = assert!(IDLE_TIMEOUT.as_millis() < PARTIAL_FILE_TTL.as_millis());

/// The maximum number of threads that verify a received snapshot, so that the other cores can keep serving requests.
const CHECK_THREADS: usize = 2;

/// The snapshot receiver, shared by all streams. Clones share its state.
#[derive(Clone, Debug)]
pub(crate) struct Receiver {
    actor: PeerHandle,
    files: SnapshotFiles,
    incoming: Arc<Mutex<IncomingFile>>,
    /// Identifies the stream that may write to the incoming snapshot.
    turns: Arc<watch::Sender<Turn>>,
    /// Becomes true during shutdown, once the node has answered every request and accepts no more.
    stopping: watch::Receiver<bool>,
}

/// The state of the snapshot file that is being received.
#[derive(Debug, Default)]
enum IncomingFile {
    #[default]
    Nothing,
    /// The snapshot is partial, or complete but unverified.
    Part(SnapshotReceiver<HostOs>),
    /// The snapshot is complete and verified, but still has its temporary file name. The sender is authenticated once
    /// more before the rename. The rename is the point of no return, because a restart loads a renamed snapshot.
    Verified(SnapshotReceiver<HostOs>, SnapshotFile<HostOs>),
    /// The snapshot is durable under its final name, but not installed yet, for example because a deposed leader sent
    /// it.
    Whole(SnapshotInfo, SnapshotHeader),
}

/// Identifies the newest snapshot stream, which is the only one that may write.
#[derive(Clone, Copy, Debug, Default)]
struct Turn {
    term: Term,
    number: u64,
}

/// The state of one snapshot stream after its first message.
struct Stream<'a> {
    receiver: &'a Receiver,
    requests: Streaming<v1::InstallSnapshotRequest>,
    answers: Answers,
    auth: PeerAuth,
    envelope: Envelope,
    install: InstallRequest,
    turn: u64,
}

type IncomingGuard = OwnedMutexGuard<IncomingFile>;

/// The responses to the sender of a snapshot.
type Answers = mpsc::Sender<Result<v1::InstallSnapshotResponse, Status>>;

impl Receiver {
    /// Creates a node's snapshot receiver. Streams end when `stopping` becomes true.
    pub(crate) fn new(actor: PeerHandle, files: SnapshotFiles, stopping: watch::Receiver<bool>) -> Self {
        let turns = Arc::new(watch::Sender::new(Turn::default()));
        Self { actor, files, incoming: Arc::default(), turns, stopping }
    }

    /// Waits until the last stream has left the data directory. The node must be stopping.
    pub(super) async fn finish(&self) {
        assert!(*self.stopping.borrow(), "another stream could start");
        *self.incoming.lock().await = IncomingFile::Nothing;
    }

    /// Starts receiving a snapshot from `requests` in a background task. Returns the channel of responses to the
    /// sender.
    pub(super) fn open(
        &self,
        auth: PeerAuth,
        requests: Streaming<v1::InstallSnapshotRequest>,
    ) -> mpsc::Receiver<Result<v1::InstallSnapshotResponse, Status>> {
        let (answers, answered) = mpsc::channel(RESPONSE_QUEUE);
        let receiver = self.clone();
        spawn(async move {
            if let Err(status) = receiver.receive(auth, requests, answers.clone()).await {
                // Ignore the error: the sender may have disconnected.
                let _ = timeout(IDLE_TIMEOUT, answers.send(Err(status))).await;
            }
        });
        answered
    }

    async fn receive(
        &self,
        mut auth: PeerAuth,
        mut requests: Streaming<v1::InstallSnapshotRequest>,
        answers: Answers,
    ) -> Result<(), Status> {
        let Some(first) = next_message(&mut requests).await? else { return Ok(()) };
        let (envelope, install) = self.require(wire::install_from_wire(&first)).await?;
        self.require(auth.check(envelope.from).await).await?;
        // The node validates the cluster id, node ids, term and index before any file I/O.
        let asked = PeerRequest::Install(install.clone());
        match self.actor.call(envelope, asked).await.map_err(gone)? {
            Err(Refusal::SnapshotNeeded(_)) => {}
            // The node does not need the snapshot, or a deposed leader sent it.
            answer => return answer_last(&answers, self.last_response(answer, &install)?).await,
        }
        let size_bytes = install.file.size_bytes;
        if size_bytes == 0 || size_bytes > MAX_FILE_BYTES {
            let message =
                format!("refused: a snapshot of {size_bytes} bytes (the limit is {MAX_FILE_BYTES})");
            return Err(Status::invalid_argument(message));
        }
        let turn = self.take_turn(install.term)?;
        let mut stream = Stream { receiver: self, requests, answers, auth, envelope, install, turn };
        let result = stream.run(first).await;
        if let Err(status) = &result {
            let peer = stream.envelope.from;
            let index = stream.install.file.last.index.get();
            warn!(%peer, index, reason = status.message(), "snapshot transfer interrupted");
        }
        let receiver = self.clone();
        spawn(async move { receiver.clean_up(turn).await });
        result
    }

    /// Refuses a message unless its check has passed, and counts the refusal in the metrics.
    async fn require<T>(&self, checked: Result<T, Refusal>) -> Result<T, Status> {
        if checked.is_err() {
            // Ignore the error: the actor may have stopped.
            let _ = self.actor.refused().await;
        }
        checked.map_err(|refusal| refused(&refusal))
    }

    /// Converts the node's result into the final response of a snapshot stream.
    fn last_response(
        &self,
        answer: PeerResult,
        install: &InstallRequest,
    ) -> Result<v1::InstallSnapshotResponse, Status> {
        match answer {
            Ok((to, raft::Response::InstallSnapshot(response))) => {
                let envelope = self.actor.envelope_to(to);
                Ok(wire::install_response_to_wire(envelope, &response, install.file.size_bytes))
            }
            Ok(_) => Err(Status::internal("unexpected response type for InstallSnapshot")),
            Err(refusal) => Err(refused(&refusal)),
        }
    }

    /// Makes a new stream the only writer of the incoming snapshot, preempting older streams. Returns the stream's
    /// sequence number. Fails if the current writer has a higher term.
    fn take_turn(&self, term: Term) -> Result<u64, Status> {
        let taken = self.turns.send_if_modified(|turn| {
            let is_newer = term >= turn.term;
            if is_newer {
                *turn = Turn { term, number: turn.number + 1 };
            }
            is_newer
        });
        if taken { Ok(self.turns.borrow().number) } else { Err(replaced()) }
    }

    /// Deletes the partial snapshot after [`PARTIAL_FILE_TTL`], unless another stream has started by then.
    async fn clean_up(&self, turn: u64) {
        let mut turns = self.turns.subscribe();
        let mut stopping = self.stopping.clone();
        tokio::select! {
            () = tokio::time::sleep(PARTIAL_FILE_TTL) => {}
            _ = turns.wait_for(|now| now.number != turn) => return,
            // The node is shutting down. Leave the partial snapshot file, which the next startup deletes.
            _ = stopping.wait_for(|stop| *stop) => return,
        }
        let mut held = Arc::clone(&self.incoming).lock_owned().await;
        if self.turns.borrow().number == turn {
            blocking(move || drop_part(&mut held)).await;
        }
    }
}

impl Stream<'_> {
    async fn run(&mut self, first: v1::InstallSnapshotRequest) -> Result<(), Status> {
        let lock = Arc::clone(&self.receiver.incoming).lock_owned();
        let held = self.unless_over(lock).await?;
        let (mut held, mut next_offset) = self.begin(held).await?;
        let peer = self.envelope.from;
        let bytes = self.install.file.size_bytes;
        let index = self.install.file.last.index.get();
        info!(%peer, index, bytes, offset = next_offset, "receiving snapshot");
        let mut message = first;
        loop {
            (held, next_offset) = self.take(held, message, next_offset).await?;
            self.answer(self.acknowledgement(next_offset)).await?;
            if next_offset == bytes {
                break;
            }
            let Some(next) = self.next_message().await? else { return Ok(()) };
            self.receiver.require(self.check(&next)).await?;
            // The sender may have been removed during the transfer.
            self.receiver.require(self.auth.check(peer).await).await?;
            message = next;
        }
        let SnapshotHeader { configuration, outline, .. } = self.repeating(self.finish(held)).await?;
        info!(%peer, index, bytes, "received snapshot");
        let whole = InstallRequest { received: Some(configuration), outline, ..self.install.clone() };
        let call = self.receiver.actor.call(self.envelope, PeerRequest::Install(whole));
        let answer = self.repeating(async { self.unless_over(call).await }).await?.map_err(gone)?;
        let last = self.receiver.last_response(answer, &self.install)?;
        answer_last(&self.answers, last).await
    }

    /// Returns the offset to resume from: the number of bytes already received, or 0 for a new snapshot.
    async fn begin(&self, mut held: IncomingGuard) -> Result<(IncomingGuard, u64), Status> {
        let SnapshotInfo { id, size_bytes, .. } = self.install.file;
        match &*held {
            IncomingFile::Part(part) if part.id() == id && part.size_bytes() == size_bytes => {
                let next_offset = part.next_offset();
                return Ok((held, next_offset));
            }
            IncomingFile::Whole(file, _) if file.id == id && file.size_bytes == size_bytes => {
                return Ok((held, size_bytes));
            }
            IncomingFile::Verified(part, _) if part.id() == id && part.size_bytes() == size_bytes => {
                return Ok((held, size_bytes));
            }
            IncomingFile::Part(_)
            | IncomingFile::Verified(..)
            | IncomingFile::Whole(..)
            | IncomingFile::Nothing => {}
        }
        let dir = self.receiver.files.clone();
        let begun = blocking(move || {
            // Drop the previous snapshot's temporary file first.
            *held = IncomingFile::Nothing;
            let part = SnapshotReceiver::begin(HostOs, dir.dir(), id, size_bytes)?;
            *held = IncomingFile::Part(part);
            Ok((held, 0))
        });
        self.unless_over(begun).await?.map_err(|error| receive_error_status(&error))
    }

    /// Writes one chunk to the partial snapshot. Returns the offset at which the next chunk must begin.
    async fn take(
        &self,
        mut held: IncomingGuard,
        message: v1::InstallSnapshotRequest,
        next_offset: u64,
    ) -> Result<(IncomingGuard, u64), Status> {
        let v1::InstallSnapshotRequest { offset, data, crc32c, .. } = message;
        if data.len() > MAX_CHUNK_BYTES {
            let refusal = format!("a chunk of {} bytes (the limit is {MAX_CHUNK_BYTES})", data.len());
            return self.receiver.require(Err(Refusal::Malformed(refusal))).await;
        }
        let written = blocking(move || {
            let IncomingFile::Part(part) = &mut *held else { return Ok((held, next_offset)) };
            match part.chunk(offset, &data, crc32c) {
                Ok(next_offset) => Ok((held, next_offset)),
                Err(error) => {
                    if let ReceiveError::Failed(_) = error {
                        drop_part(&mut held);
                    }
                    Err(error)
                }
            }
        });
        self.unless_over(written).await?.map_err(|error| receive_error_status(&error))
    }

    /// Reads the snapshot back, verifies it and renames it. Returns its header. If this stream is
    /// preempted, the next stream for the same snapshot resumes the work.
    async fn finish(&self, mut held: IncomingGuard) -> Result<SnapshotHeader, Status> {
        let mut auth = self.auth.clone();
        loop {
            // Authenticate the sender again before each step of verifying and renaming the snapshot. Verifying a large
            // snapshot takes long, and the sender may be removed from the cluster meanwhile.
            self.receiver.require(auth.check(self.envelope.from).await).await?;
            if let IncomingFile::Whole(file, header) = &*held {
                assert_eq!(
                    file.id, self.install.file.id,
                    "the received snapshot must have the id that its sender announced"
                );
                return Ok(header.clone());
            }
            let cluster = self.receiver.files.cluster();
            let announced = self.install.file;
            let stepped = blocking(move || {
                let stepped = step(&mut held, cluster, announced);
                if stepped.is_err() {
                    drop_part(&mut held);
                }
                stepped.map(|()| held)
            });
            held = self.unless_over(stepped).await?.map_err(|error| file_error_status(&error))?;
        }
    }

    /// Checks that a message belongs to the transfer that this stream announced.
    fn check(&self, message: &v1::InstallSnapshotRequest) -> Result<(), Refusal> {
        let (envelope, install) = wire::install_from_wire(message)?;
        envelope.check(self.receiver.actor.identity())?;
        if (envelope, &install) != (self.envelope, &self.install) {
            return Err(Refusal::Malformed("the chunk does not belong to the announced snapshot".to_owned()));
        }
        Ok(())
    }

    async fn next_message(&mut self) -> Result<Option<v1::InstallSnapshotRequest>, Status> {
        let over = over(self.receiver, &self.answers, self.turn);
        tokio::select! {
            biased;
            status = over => Err(status),
            message = next_message(&mut self.requests) => message,
        }
    }

    fn acknowledgement(&self, next_offset: u64) -> v1::InstallSnapshotResponse {
        let envelope = self.receiver.actor.envelope_to(self.envelope.from);
        wire::received_to_wire(envelope, self.install.term, next_offset)
    }

    async fn answer(&self, answer: v1::InstallSnapshotResponse) -> Result<(), Status> {
        // Ignore a send error: the next `unless_over` or `next_message` detects that the sender has disconnected.
        self.unless_over(self.answers.send(Ok(answer))).await.map(drop)
    }

    /// Runs slow `work`, and meanwhile repeats the last acknowledgement so that the snapshot sender does not time out.
    async fn repeating<T>(&self, work: impl Future<Output = T>) -> T {
        let mut work = std::pin::pin!(work);
        let mut repeat = interval_at(Instant::now() + REPEAT, REPEAT);
        loop {
            tokio::select! {
                biased;
                done = &mut work => return done,
                _ = repeat.tick() => {
                    // Ignore the error: if the channel is full, it already holds an acknowledgement that serves as a
                    // keepalive.
                    let _ = self.answers.try_send(Ok(self.acknowledgement(self.install.file.size_bytes)));
                }
            }
        }
    }

    /// Runs `work`, but fails early if this snapshot stream is preempted, its sender disconnects, or the node shuts
    /// down. Work on a blocking thread cannot be cancelled: it runs to completion, and the next stream waits for it.
    async fn unless_over<T>(&self, work: impl Future<Output = T>) -> Result<T, Status> {
        tokio::select! {
            biased;
            status = over(self.receiver, &self.answers, self.turn) => Err(status),
            done = work => Ok(done),
        }
    }
}

/// Waits until a stream must end: it is preempted, its sender disconnects, or the node shuts down.
async fn over(receiver: &Receiver, answers: &Answers, turn: u64) -> Status {
    let mut turns = receiver.turns.subscribe();
    let mut stopping = receiver.stopping.clone();
    tokio::select! {
        _ = turns.wait_for(|now| now.number != turn) => replaced(),
        () = answers.closed() => Status::cancelled("the snapshot sender disconnected"),
        // A closed `stopping` channel also means that the node has stopped.
        _ = stopping.wait_for(|stop| *stop) => Status::unavailable("the node is shutting down"),
    }
}

/// Advances a fully received snapshot by one step towards installation. Call it repeatedly: the second-to-last step
/// verifies the file's contents, and the last step renames the file.
fn step(
    incoming: &mut IncomingFile,
    cluster: ClusterId,
    announced: SnapshotInfo,
) -> Result<(), SnapshotError> {
    let mut verified = None;
    if let IncomingFile::Part(part) = incoming {
        let Progress::Done(file) = part.step()? else { return Ok(()) };
        check_header(&file, cluster, announced)?;
        lograft_node::verify(&file, load_threads().min(CHECK_THREADS))?;
        verified = Some(file);
    }
    *incoming = match (std::mem::take(incoming), verified) {
        (IncomingFile::Part(part), Some(file)) => IncomingFile::Verified(part, file),
        (IncomingFile::Verified(part, file), _) => {
            let file = part.install(file)?;
            IncomingFile::Whole(SnapshotInfo::from(&file), file.header().clone())
        }
        (unchanged, _) => unchanged,
    };
    Ok(())
}

/// Checks that the snapshot's header matches this cluster and the announced snapshot.
fn check_header(
    file: &SnapshotFile<HostOs>,
    cluster: ClusterId,
    announced: SnapshotInfo,
) -> Result<(), SnapshotError> {
    let header = file.header();
    if header.cluster != cluster {
        let path = file.path().to_owned();
        return Err(SnapshotError::Foreign { path, found: header.cluster, expected: cluster });
    }
    if header.last != announced.last {
        let reason = format!(
            "the snapshot covers entries up to {}, but its sender announced {}",
            header.last, announced.last
        );
        return Err(file.corrupt(reason));
    }
    header.configuration.check().map_err(|error| file.corrupt(error.to_string()))
}

/// Deletes the partially received snapshot.
fn drop_part(incoming: &mut IncomingFile) {
    if let IncomingFile::Part(part) | IncomingFile::Verified(part, _) = std::mem::take(incoming)
        && let Err(error) = part.abort()
    {
        warn!(%error, "cannot remove a partially received snapshot");
    }
}

async fn answer_last(answers: &Answers, last: v1::InstallSnapshotResponse) -> Result<(), Status> {
    // Ignore the error: the sender may have disconnected.
    let _ = timeout(IDLE_TIMEOUT, answers.send(Ok(last))).await;
    Ok(())
}

async fn next_message(
    requests: &mut Streaming<v1::InstallSnapshotRequest>,
) -> Result<Option<v1::InstallSnapshotRequest>, Status> {
    let message = timeout(IDLE_TIMEOUT, requests.message()).await;
    message
        .unwrap_or_else(|_| Err(Status::deadline_exceeded("timed out waiting for the next snapshot chunk")))
}

fn replaced() -> Status {
    Status::aborted("superseded by a newer snapshot transfer")
}

fn receive_error_status(error: &ReceiveError) -> Status {
    match error {
        ReceiveError::OutOfOrder { .. } | ReceiveError::PastSize { .. } => {
            Status::out_of_range(error.to_string())
        }
        ReceiveError::Crc { .. } => Status::data_loss(error.to_string()),
        ReceiveError::NoSpace { .. } => Status::resource_exhausted(error.to_string()),
        ReceiveError::Failed(error) => file_error_status(error),
    }
}

fn file_error_status(error: &SnapshotError) -> Status {
    match error {
        error if error.is_disk_full() => Status::resource_exhausted(error.to_string()),
        SnapshotError::Io { .. } => Status::internal(error.to_string()),
        SnapshotError::Corrupt { .. } | SnapshotError::WrongState(_) => Status::data_loss(error.to_string()),
        SnapshotError::Newer { .. } | SnapshotError::Foreign { .. } => {
            Status::failed_precondition(error.to_string())
        }
    }
}

#[cfg(test)]
mod tests;
