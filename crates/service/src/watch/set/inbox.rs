//! The requests of a stream of watches that are not executed yet. Clients match the responses to them by their order.

use std::collections::VecDeque;

use futures_util::stream::{BoxStream, StreamExt};
use lograft_admission::tenants::PoolPermit;
use lograft_types::Revision;

use super::WatchCommand;
use crate::Error;
use crate::watch::confirmations::Ticket;

/// A stream receives up to this many requests ahead of the one that it executes.
const MAX_INBOX_REQUESTS: usize = 4096;

pub(super) struct Request<T> {
    pub(super) command: Result<WatchCommand<T>, Error>,
    /// The node's revision when the request was received.
    pub(super) revision: Revision,
    /// The confirmation that makes a denial of the request final.
    pub(super) ticket: Ticket,
    /// Without memory, no further request is received until this one is executed.
    pub(super) memory: Option<PoolPermit>,
}

pub(super) struct Inbox<T> {
    /// `None` once the client has closed its side. The watches continue.
    commands: Option<BoxStream<'static, Result<WatchCommand<T>, Error>>>,
    requests: VecDeque<Request<T>>,
}

impl<T> Inbox<T> {
    pub(super) fn new(commands: BoxStream<'static, Result<WatchCommand<T>, Error>>) -> Self {
        Self { commands: Some(commands), requests: VecDeque::new() }
    }

    pub(super) fn can_receive(&self) -> bool {
        self.requests.len() < MAX_INBOX_REQUESTS
            && self.requests.back().is_none_or(|last| last.memory.is_some() && last.command.is_ok())
    }

    /// Waits for the client's next command. This method is cancel safe.
    pub(super) async fn next_command(&mut self) -> Option<Result<WatchCommand<T>, Error>> {
        let command = self.commands.as_mut()?.next().await;
        if command.is_none() {
            self.commands = None;
        }
        command
    }

    pub(super) fn push(&mut self, request: Request<T>) {
        self.requests.push_back(request);
    }

    pub(super) fn front(&self) -> Option<&Request<T>> {
        self.requests.front()
    }

    pub(super) fn pop(&mut self) -> Option<Request<T>> {
        let request = self.requests.pop_front();
        if self.requests.is_empty() {
            // An idle stream keeps no buffer.
            self.requests.shrink_to_fit();
        }
        request
    }
}
