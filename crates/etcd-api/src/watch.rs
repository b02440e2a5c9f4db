//! The Watch service: any number of watches on one stream.

use std::future::ready;

use bytes::Bytes;
use futures_util::stream::{self, StreamExt, TryStreamExt};
use lograft_api::call::{Call, Messages};
use lograft_api::error::ToStatus;
use lograft_api::grpc::transport::frame;
use lograft_api::method::Output as _;
use lograft_kv::{Change, EventFilter};
use lograft_node::Header;
use lograft_proto::etcd::etcdserverpb as pb;
use lograft_proto::etcd::etcdserverpb::watch_create_request::FilterType;
use lograft_proto::etcd::etcdserverpb::watch_request::RequestUnion;
use lograft_service::{Error, Fragment, Reason, WatchCommand, WatchRefusal, WatchUpdate};
use lograft_types::Revision;
use prost::Message;
use tokio::time::{Instant, timeout_at};
use tonic::{Code, Status};

use crate::error::{Failure, status};
use crate::events::{encode, event, measure};
use crate::output::{Output, Piece};
use crate::{Responses, header, key_range};

/// The watch id of a response that belongs to no watch, or to all.
const NO_WATCH: i64 = -1;

/// Whether the client of a watch accepts a revision in several responses.
#[derive(Clone, Copy, Debug)]
struct AcceptsFragments(bool);

pub(crate) async fn watch(call: Call, requests: Messages<pb::WatchRequest>) -> Result<Output, Failure> {
    let commands = requests.try_filter_map(|request| ready(Ok(request.request_union.map(command))));
    if let Err(error) = call.service().require_authentication(&call.context) {
        return refuse_all(&call, commands.boxed(), error).map(Output::stream);
    }

    let updates = call.service().watch_set(&call.context, commands.boxed(), measure);
    let updates = updates.map_err(interruption);
    Ok(Output::Stream(updates.try_filter_map(|(at, update)| ready(piece(at, update))).boxed()))
}

/// Converts the error that ends a stream of watches. A client that is no longer authenticated may have a password.
/// After UNAVAILABLE it logs in and resumes its watches, while any other code is final.
fn interruption(error: Error) -> Status {
    if !needs_login(&error) {
        return Failure::for_stream(error).status();
    }
    let denial = status(&error);
    Status::with_metadata(Code::Unavailable, denial.message(), denial.metadata().clone())
}

const fn needs_login(error: &Error) -> bool {
    matches!(error.reason, Reason::Unauthenticated | Reason::TokenExpired)
}

/// Serves a client that is not authenticated. As in etcd, each watch is canceled with the denial, on which clients get
/// a new token. The stream fails after `--request-timeout`, so that it cannot stay idle.
fn refuse_all(
    call: &Call,
    commands: Messages<WatchCommand<AcceptsFragments>>,
    error: Error,
) -> Result<Responses<pb::WatchResponse>, Failure> {
    if error.reason == Reason::NoLeader {
        return Err(error.into());
    }
    // The header is empty, because the revision and the ids are only for users.
    let refusal = refusal(Some(pb::ResponseHeader::default()), cancel_reason(&error));
    let deadline = Instant::now() + call.context.capped_timeout(None);

    let refuser = Refuser { commands, refusal, error, deadline };
    let refusals = stream::try_unfold(refuser, Refuser::refuse_next);
    Ok(refusals.map_err(Failure::for_stream).boxed())
}

/// The state of the stream that [`refuse_all`] returns.
struct Refuser {
    commands: Messages<WatchCommand<AcceptsFragments>>,
    refusal: pb::WatchResponse,
    /// The error that ends the stream at `deadline`.
    error: Error,
    deadline: Instant,
}

impl Refuser {
    /// Waits for the next request to create a watch, and returns its refusal.
    async fn refuse_next(mut self) -> Result<Option<(pb::WatchResponse, Self)>, Error> {
        while let Ok(command) = timeout_at(self.deadline, self.commands.try_next()).await {
            match command? {
                Some(WatchCommand::Create { .. }) => return Ok(Some((self.refusal.clone(), self))),
                Some(WatchCommand::Cancel(_) | WatchCommand::Progress) => {}
                None => return Ok(None),
            }
        }
        Err(self.error)
    }
}

fn refusal(header: Option<pb::ResponseHeader>, cancel_reason: String) -> pb::WatchResponse {
    pb::WatchResponse {
        header,
        watch_id: NO_WATCH,
        created: true,
        canceled: true,
        cancel_reason,
        ..Default::default()
    }
}

fn command(request: RequestUnion) -> WatchCommand<AcceptsFragments> {
    let create = match request {
        RequestUnion::CreateRequest(create) => create,
        RequestUnion::CancelRequest(cancel) => return WatchCommand::Cancel(cancel.watch_id),
        RequestUnion::ProgressRequest(_) => return WatchCommand::Progress,
    };

    let allows = |filter: FilterType| !create.filters.contains(&filter.into());
    let filter = EventFilter {
        sets: allows(FilterType::Noput),
        deletes: allows(FilterType::Nodelete),
        prev_kv: create.prev_kv,
        authors: false,
    };
    // An empty key stands for the smallest one.
    let key = if create.key.is_empty() { Bytes::from_static(&[0]) } else { create.key };
    let start = match create.start_revision {
        0 => None,
        revision => Some(Revision::new(revision.max(0).cast_unsigned())),
    };

    WatchCommand::Create {
        id: if create.watch_id == 0 { None } else { Some(create.watch_id) },
        range: key_range(key, create.range_end),
        start,
        filter,
        progress: create.progress_notify,
        tag: AcceptsFragments(create.fragment),
    }
}

/// Encodes an update; `None` if the client gets nothing for it.
fn piece(at: Header, update: WatchUpdate<AcceptsFragments>) -> Result<Option<Piece>, Status> {
    let response_for = |watch_id| pb::WatchResponse { header: header(at), watch_id, ..Default::default() };
    let events = |changes: Vec<Change>| changes.iter().map(event).collect();

    let response = match update {
        WatchUpdate::Events(responses) => return Ok(Some(Piece::Messages(encode(at, &responses)))),
        WatchUpdate::LargeRevision(_, AcceptsFragments(true), _) => return Ok(None),
        WatchUpdate::Fragment(id, AcceptsFragments(true), Fragment { changes, is_last, .. }) => {
            pb::WatchResponse { events: events(changes), fragment: !is_last, ..response_for(id) }
        }
        WatchUpdate::LargeRevision(id, AcceptsFragments(false), bytes) => {
            return Piece::head(&response_for(id), bytes).map(Some);
        }
        WatchUpdate::Fragment(_, AcceptsFragments(false), Fragment { changes, is_first, is_last }) => {
            let response = pb::WatchResponse { events: events(changes), ..Default::default() };
            let events = response.encode_to_vec().into();
            return Ok(Some(Piece::Events { events, is_first, is_last }));
        }
        WatchUpdate::Created(id) => pb::WatchResponse { created: true, ..response_for(id) },
        WatchUpdate::Refused(WatchRefusal::Error(error)) | WatchUpdate::Failed(_, error)
            if needs_login(&error) =>
        {
            return Err(interruption(error));
        }
        WatchUpdate::Refused(cause) => refusal(header(at), refusal_reason(cause)),
        WatchUpdate::Progress(id) => response_for(id.unwrap_or(NO_WATCH)),
        WatchUpdate::Canceled(id) => pb::WatchResponse { canceled: true, ..response_for(id) },
        // The header has no revision, because some clients resume after the revision of every response.
        WatchUpdate::Compacted(id, oldest) => pb::WatchResponse {
            header: header(Header { revision: Revision::new(0), ..at }),
            canceled: true,
            compact_revision: oldest.get().cast_signed(),
            ..response_for(id)
        },
        WatchUpdate::Failed(id, error) => pb::WatchResponse {
            header: header(Header { revision: Revision::new(0), ..at }),
            canceled: true,
            cancel_reason: cancel_reason(&error),
            ..response_for(id)
        },
    };
    Ok(Some(Piece::Messages(frame(&response))))
}

/// Returns etcd's text for a watch that was not created.
fn refusal_reason(cause: WatchRefusal) -> String {
    match cause {
        WatchRefusal::InvalidStart => Failure::COMPACTED.status().message().to_owned(),
        WatchRefusal::EmptyRange => "mvcc: watcher range is empty".to_owned(),
        WatchRefusal::DuplicateId => "mvcc: duplicate watch ID provided on the WatchStream".to_owned(),
        WatchRefusal::Error(error) => cancel_reason(&error),
    }
}

/// Formats an error as Go prints a gRPC status, which is what clients compare the reason with.
fn cancel_reason(error: &Error) -> String {
    let status = status(error);
    format!("rpc error: code = {:?} desc = {}", status.code(), status.message())
}
