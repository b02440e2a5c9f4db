//! The service `Lease`.

use std::pin::Pin;
use std::task::{Context, Poll, ready};

use futures_util::StreamExt;
use futures_util::future::BoxFuture;
use futures_util::stream::FuturesOrdered;
use tokio::sync::oneshot;
use tokio_stream::Stream;
use tonic::{Request, Response, Streaming};

use super::deadline;
use crate::api::caller::Caller;
use crate::api::user_stream::UserStream;
use crate::api::{Api, ApiError};
use crate::budget::{self, StreamTicket};
use lograft_actor::tasks::spawn;
use lograft_actor::tenants::{Share, Tenant};
use lograft_proto::v1;
use lograft_proto::v1::lease_server::Lease;

/// How many keep-alives of one stream may be under way. More wait in the connection.
///
/// 64: somebody who keeps thousands of leases alive does not wait for a round trip between the nodes for each.
const KEEP_ALIVES: usize = 64;

/// Serves leases through the node.
#[derive(Clone, Debug)]
pub struct LeaseService(pub Api);

#[tonic::async_trait]
impl Lease for LeaseService {
    type KeepAliveStream = Pin<Box<dyn Stream<Item = Result<v1::KeepAliveResponse, tonic::Status>> + Send>>;

    async fn grant(
        &self,
        request: Request<v1::GrantRequest>,
    ) -> Result<Response<v1::GrantResponse>, tonic::Status> {
        let timeout = deadline::of(request.metadata());
        Ok(Response::new(self.0.grant(request.into_inner(), timeout).await?))
    }

    async fn revoke(
        &self,
        request: Request<v1::RevokeRequest>,
    ) -> Result<Response<v1::RevokeResponse>, tonic::Status> {
        let timeout = deadline::of(request.metadata());
        Ok(Response::new(self.0.revoke(request.into_inner(), timeout).await?))
    }

    async fn keep_alive(
        &self,
        request: Request<Streaming<v1::KeepAliveRequest>>,
    ) -> Result<Response<Self::KeepAliveStream>, tonic::Status> {
        // A stream may be silent for ever, so nobody gets one who is no user.
        self.0.check_user(deadline::of(request.metadata())).await?;
        let tenant = self.0.tenant();
        let keep_alives = KeepAlives {
            _place: budget::begin_stream(tenant).map_err(ApiError::from)?,
            api: self.0.clone(),
            caller: Caller::current(),
            tenant,
            ticket: budget::stream_ticket(),
            stopping: Box::pin(self.0.handle().feed().closed()),
            requests: Some(request.into_inner()),
            under_way: FuturesOrdered::new(),
        };
        Ok(Response::new(Box::pin(UserStream::new(
            self.0.clone(),
            Caller::current(),
            None,
            Box::pin(keep_alives),
        ))))
    }

    async fn time_to_live(
        &self,
        request: Request<v1::TimeToLiveRequest>,
    ) -> Result<Response<v1::TimeToLiveResponse>, tonic::Status> {
        let timeout = deadline::of(request.metadata());
        Ok(Response::new(self.0.time_to_live(request.into_inner(), timeout).await?))
    }

    async fn list(
        &self,
        request: Request<v1::LeaseListRequest>,
    ) -> Result<Response<v1::LeaseListResponse>, tonic::Status> {
        let timeout = deadline::of(request.metadata());
        Ok(Response::new(self.0.leases(request.into_inner(), timeout).await?))
    }
}

type Answer = Result<v1::KeepAliveResponse, tonic::Status>;

/// The responses of a stream of keep-alives, in the order of its requests.
///
/// A keep-alive of a few bytes takes kilobytes while it is under way. So the place of the stream is good for one, and each
/// further one needs a place of its own.
struct KeepAlives {
    _place: Option<Share>,
    api: Api,
    caller: Option<Caller>,
    tenant: Tenant,
    ticket: StreamTicket,
    stopping: BoxFuture<'static, ()>,
    /// `None`: no more are taken.
    requests: Option<Streaming<v1::KeepAliveRequest>>,
    under_way: FuturesOrdered<BoxFuture<'static, Answer>>,
}

impl KeepAlives {
    /// Begins the requests that have arrived, as far as there are places.
    fn take_requests(&mut self, context: &mut Context<'_>) {
        while let Some(requests) = &mut self.requests
            && self.under_way.len() < KEEP_ALIVES
        {
            let place = match self.under_way.len() {
                0 => None,
                _ => match self.ticket.further_place(self.tenant) {
                    None => return,
                    place => place,
                },
            };
            match requests.poll_next_unpin(context) {
                Poll::Pending => return,
                Poll::Ready(None) => self.requests = None,
                Poll::Ready(Some(request)) => self.begin(request, place),
            }
        }
    }

    fn begin(&mut self, request: Result<v1::KeepAliveRequest, tonic::Status>, place: Option<Share>) {
        let (api, caller, ticket) = (self.api.clone(), self.caller.clone(), self.ticket.ticket());
        let (mut respond, response) = oneshot::channel();
        // A task of its own: this stream is polled only while its client reads, and what a keep-alive holds must come back.
        spawn(async move {
            let answered = async {
                let answered = budget::within(ticket, api.keep_alive(request?, None));
                Ok(Caller::scope_of(caller, answered).await?)
            };
            tokio::select! {
                answer = answered => drop(respond.send(answer)),
                () = respond.closed() => {}
            }
        });
        self.under_way.push_back(Box::pin(async move {
            let _place = place;
            response.await.unwrap_or_else(|_| Err(stopping()))
        }));
    }
}

fn stopping() -> tonic::Status {
    tonic::Status::unavailable("the node is shutting down: go on at another one")
}

impl Stream for KeepAlives {
    type Item = Answer;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Answer>> {
        if self.requests.is_none() && self.under_way.is_empty() {
            return Poll::Ready(None);
        }
        let answer = if self.stopping.as_mut().poll(context).is_ready() {
            Some(Err(stopping()))
        } else {
            self.take_requests(context);
            ready!(self.under_way.poll_next_unpin(context))
        };
        match answer {
            None if self.requests.is_some() => Poll::Pending,
            Some(Err(error)) => {
                // The client begins anew, perhaps at another node.
                (self.requests, self.under_way) = (None, FuturesOrdered::new());
                Poll::Ready(Some(Err(error)))
            }
            answer => Poll::Ready(answer),
        }
    }
}
