//! History: paged reads at one revision, past changes, and undo.

use std::collections::BTreeSet;

use bytes::Bytes;
use prost::Message;
use tokio::time::timeout;
use tonic::Code;

use super::call::{Call, Responses};
use super::failure::{self, Failure};
use super::{Backoff, Error, RawClient, Reason, v1};

impl RawClient {
    /// Reads one page of a list, and advances `list` to the next page. Call it again while the response has `more`.
    /// All pages come from one revision. Only a list that is sorted by key can be continued.
    ///
    /// # Errors
    /// See [`Error`]. The reason is [`Reason::Compacted`] if history no longer has the revision of the first page.
    pub async fn list_page(&self, list: &mut v1::ListRequest) -> Result<v1::ListResponse, Error> {
        let page: v1::ListResponse =
            self.read_page("/lograft.v1.Kv/List", list, |list| &mut list.serializable).await?;
        if list.revision == 0 {
            list.revision = page.header.map_or(0, |header| header.revision);
        }
        // The first page is small, so that it arrives soon.
        list.large_page = true;
        if let Some(last) = page.kvs.last() {
            list.start_after.clear();
            list.start_after_bytes = Bytes::copy_from_slice(last.raw_key());
        }
        Ok(page)
    }

    /// Reads one page of past changes, newest first, and advances `changes` to the next page. Call it again while the
    /// response has a `next_page_token`. Without a `limit`, the pages after the first are large.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn changes_page(&self, changes: &mut v1::ChangesRequest) -> Result<v1::ChangesResponse, Error> {
        let page: v1::ChangesResponse = self
            .read_page("/lograft.v1.History/Changes", changes, |changes| &mut changes.serializable)
            .await?;
        changes.page_token.clone_from(&page.next_page_token);
        changes.large_page = true;
        Ok(page)
    }

    /// Reads one page of the keys that differ between two revisions, and advances `diff` to the next page. Call it
    /// again while the response has `more`. All pages compare the same two revisions. Without a `limit`, those
    /// after the first are large.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn diff_page(&self, diff: &mut v1::DiffRequest) -> Result<v1::DiffResponse, Error> {
        let page: v1::DiffResponse =
            self.read_page("/lograft.v1.History/Diff", diff, |diff| &mut diff.serializable).await?;
        diff.from_revision = page.from_revision;
        diff.to_revision = page.to_revision;
        diff.since_ms = 0;
        diff.since_time_ms = 0;
        diff.large_page = true;
        if let Some(last) = page.diffs.last() {
            diff.start_after.clear();
            diff.start_after_bytes = Bytes::copy_from_slice(last.raw_key());
        }
        Ok(page)
    }

    /// Reads a page. A serializable read may reach a node that has not yet applied the revision of the first page; it
    /// is then repeated as a linearizable read.
    async fn read_page<R: Message, A: Message + Default>(
        &self,
        method: &'static str,
        request: &mut R,
        serializable: fn(&mut R) -> &mut bool,
    ) -> Result<A, Error> {
        match self.read(method, request).await {
            Err(error) if error.reason() == Some(Reason::FutureRevision) && *serializable(request) => {}
            page => return page,
        }
        *serializable(request) = false;
        self.read(method, request).await
    }

    /// Creates an undo, which starts on first use.
    pub fn undo(&self, request: v1::UndoRequest) -> Undo {
        Undo {
            client: self.clone(),
            request: v1::UndoRequest { message: self.message_or(request.message), ..request },
            stream: None,
            keys_left: None,
            reported: BTreeSet::new(),
            backoff: None,
        }
    }

    /// Returns the size and extent of the history.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn history_status(&self) -> Result<v1::HistoryStatusResponse, Error> {
        self.read("/lograft.v1.History/Status", &v1::HistoryStatusRequest::default()).await
    }

    /// Whether the change that a request describes could not be undone.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn is_irreversible(&self, request: v1::HistoryStatusRequest) -> Result<bool, Error> {
        let status: v1::HistoryStatusResponse = self.read("/lograft.v1.History/Status", &request).await?;
        Ok(status.irreversible)
    }

    /// Sets the maximum size of the history for the whole cluster; 0 restores the default.
    ///
    /// # Errors
    /// See [`Error`]: [`Error::UnknownOutcome`] if the limit may or may not have been set.
    pub async fn set_history_limit(&self, limit_bytes: u64) -> Result<v1::SetHistoryLimitResponse, Error> {
        self.write("/lograft.v1.History/SetLimit", v1::SetHistoryLimitRequest { limit_bytes }).await
    }

    /// Discards the history before `revision`.
    ///
    /// # Errors
    /// See [`Error`]: [`Error::UnknownOutcome`] if the history may or may not have been discarded.
    pub async fn compact(&self, revision: u64) -> Result<v1::CompactResponse, Error> {
        self.write("/lograft.v1.History/Compact", v1::CompactRequest { revision }).await
    }
}

/// An undo that resumes on the next endpoint if its node fails, with the revisions of its first response.
///
/// No key is reported twice. The keys of a transaction whose response was lost are reverted, but not reported.
#[derive(Debug)]
pub struct Undo {
    client: RawClient,
    /// The request for the next connection.
    request: v1::UndoRequest,
    /// The open stream and the index of its endpoint.
    stream: Option<(usize, Responses)>,
    /// How many keys the open stream has yet to report; `None` before its first response.
    keys_left: Option<u64>,
    /// The keys reported so far, and whether each stands for a schema. A resumed stream reports skipped keys again.
    reported: BTreeSet<(Vec<u8>, bool)>,
    /// Limits the retries since a key was last reported.
    backoff: Option<Backoff>,
}

impl Undo {
    /// Waits for the next response; `None` once the undo is complete. The first response has no keys, nor has the first
    /// one after resuming.
    ///
    /// # Errors
    /// See [`Error`]. Earlier transactions stay applied. To continue, start another undo with the `from_revision` and
    /// `to_revision` of the first response.
    pub async fn next(&mut self) -> Result<Option<v1::UndoResponse>, Error> {
        loop {
            let (at, stream) = match &mut self.stream {
                Some(connected) => connected,
                none => {
                    let call = Call::streaming("/lograft.v1.History/Undo");
                    none.insert(self.client.open_stream(call, &self.request).await?)
                }
            };
            let at = *at;
            let waited = self.client.command_timeout;
            let failure = match timeout(waited, stream.next()).await {
                // The undo waits for a rate limit.
                Ok(Ok(Some(v1::UndoResponse { keys, .. })))
                    if keys.is_empty() && self.keys_left.is_some() =>
                {
                    continue;
                }
                Ok(Ok(Some(response))) => return Ok(Some(self.record(response))),
                _ if self.keys_left == Some(0) => return Ok(None),
                Ok(Ok(None)) => Failure::Status(tonic::Status::unavailable("the undo ended early")),
                Ok(Err(status)) => Failure::Status(status),
                Err(_) => {
                    self.client.endpoints[at].disconnect();
                    Failure::Silent(waited)
                }
            };
            self.stream = None;
            self.keys_left = None;
            let backoff = self.backoff.get_or_insert_with(|| Backoff::new(self.client.deadline()));
            if !is_resumable(&failure) || !backoff.next().await {
                let address = self.client.endpoints[at].address();
                return Err(if self.request.dry_run {
                    Error::from_read(&[(address, failure)])
                } else {
                    Error::from_write(address, &failure)
                });
            }
            self.client.fail_over(at);
        }
    }

    /// Records what a resumed undo needs, and removes the keys that an earlier stream has reported.
    fn record(&mut self, mut response: v1::UndoResponse) -> v1::UndoResponse {
        self.client.cluster.responded(response.header.map(|header| header.cluster_id));
        // A request for one revision is fixed already, and only that kind may leave out the keys.
        if self.request.revision == 0 {
            let request = &mut self.request;
            request.from_revision = response.from_revision;
            request.to_revision = response.to_revision;
            request.since_ms = 0;
            request.since_time_ms = 0;
        }
        let keys_left = self.keys_left.unwrap_or(response.total_keys);
        self.keys_left = Some(keys_left.saturating_sub(response.keys.len() as u64));
        response.keys.retain(|key| self.reported.insert((key.raw_key().to_vec(), key.schema)));
        if !response.keys.is_empty() {
            self.backoff = None;
        }
        response
    }
}

/// Whether an undo that was interrupted by this failure may succeed if it is resumed.
fn is_resumable(failure: &Failure) -> bool {
    let Failure::Status(status) = failure else { return true };
    failure::is_local(status)
        || status.code() == Code::Unavailable
        || matches!(failure::reason(status), Some(Reason::OutcomeUnknown | Reason::Overloaded))
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::Options;

    fn response(keys: &[&str]) -> v1::UndoResponse {
        let key = |key: &&str| v1::UndoKey { key: (*key).to_owned(), ..Default::default() };
        let keys = keys.iter().map(key).collect();
        v1::UndoResponse { from_revision: 4, to_revision: 5, total_keys: 3, keys, ..Default::default() }
    }

    fn undo(request: v1::UndoRequest) -> Undo {
        RawClient::new(&Options::default()).unwrap().undo(request)
    }

    #[test]
    fn an_undo_resumes_with_the_revisions_of_its_first_response() {
        let mut period = undo(v1::UndoRequest { since_ms: 1000, ..Default::default() });
        period.record(response(&[]));
        assert_eq!(
            period.request,
            v1::UndoRequest { from_revision: 4, to_revision: 5, ..Default::default() }
        );

        let request = v1::UndoRequest { revision: 5, ..Default::default() };
        let mut single = undo(request.clone());
        single.record(response(&[]));
        assert_eq!(single.request, request);
    }

    #[test]
    fn a_resumed_undo_reports_no_key_twice() {
        let mut undo = undo(v1::UndoRequest::default());
        assert_eq!(undo.record(response(&["c", "a"])), response(&["c", "a"]));
        assert_eq!(undo.keys_left, Some(1));
        undo.keys_left = None;
        assert_eq!(undo.record(response(&["a", "b", "c"])), response(&["b"]));
        assert_eq!(undo.keys_left, Some(0));
    }
}
