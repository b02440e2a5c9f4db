//! A mirror whose file keeps only the states that its owner has approved.

use tokio::sync::watch;

use super::file::MirrorFile;
use super::parser::forward_status;
use super::{Mirror, MirrorRequest, Snapshot, State};
use crate::Error;
use crate::lifetime::Task;

impl MirrorRequest {
    /// Opens a mirror that writes a state to its [file](Self::file) only once it is [approved](Approval::approve), for a
    /// program that learns only by running on its settings whether they are good.
    ///
    /// # Errors
    /// Fails if the keys cannot be loaded.
    pub async fn with_approval(self) -> Result<(Mirror, Approval), Error> {
        let (mirror, file) = self.start().await?;
        let source = mirror.state.clone();
        let approved = watch::channel(State::new(mirror.snapshot(), ())).0;
        Ok((mirror, Approval { source, approved, file, writing: None }))
    }
}

/// Decides what the file of a mirror keeps; see [`MirrorRequest::with_approval`].
#[derive(Debug)]
pub struct Approval {
    source: watch::Receiver<State>,
    approved: watch::Sender<State>,
    /// The file, until the first approval hands it to `writing`.
    file: Option<MirrorFile>,
    writing: Option<Task>,
}

impl Approval {
    /// Returns the state that an earlier process has approved; `None` after the first approval by this one.
    pub async fn saved(&self) -> Option<Snapshot> {
        let latest = self.source.borrow().snapshot.clone();
        self.file.as_ref()?.read_beside(&latest).await
    }

    /// Makes the file keep this state. The first call waits for the write, and later ones do not.
    pub async fn approve(&mut self, mut snapshot: Snapshot) {
        let is_from_file = {
            let source = self.source.borrow();
            let is_from_file = source.error.is_some() && source.snapshot == snapshot;
            // A state that was read at a past revision does not know its cluster.
            if snapshot.origin.is_unknown() {
                snapshot.origin = source.snapshot.origin.clone();
            }
            is_from_file
        };
        let first = self.file.take();
        self.approved.send_modify(|state| {
            state.snapshot = snapshot;
            state.version += u64::from(first.is_none());
        });

        let Some(mut file) = first else { return };
        let states = self.approved.subscribe();
        if !is_from_file {
            file.update(&states).await;
        }
        let mut source = self.source.clone();
        source.mark_changed();
        let approved = self.approved.clone();
        self.writing = Some(Task(tokio::spawn(async move {
            tokio::join!(forward_status(source, &approved), file.follow(states));
        })));
    }
}
