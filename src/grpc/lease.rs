//! The service `Lease`.

use std::pin::Pin;

use futures_util::StreamExt;
use tokio_stream::Stream;
use tonic::{Request, Response, Streaming};

use super::deadline;
use crate::api::caller::Caller;
use crate::api::{Api, ApiError};
use crate::budget;
use crate::proto::v1;
use crate::proto::v1::lease_server::Lease;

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
        let place = budget::begin_stream(self.0.tenant()).map_err(ApiError::from)?;
        let (api, caller, ticket) = (self.0.clone(), Caller::current(), budget::current());
        let answered = request.into_inner().map(move |asked| {
            let (api, caller, ticket) = (api.clone(), caller.clone(), ticket.clone());
            async move {
                let answered = budget::within(ticket, api.keep_alive(asked?, None));
                Ok::<_, tonic::Status>(match caller {
                    Some(caller) => caller.scope(answered).await?,
                    None => answered.await?,
                })
            }
        });
        // After an error the client begins anew, perhaps at another node.
        let mut has_failed = false;
        let until_error = answered.buffered(KEEP_ALIVES).take_while(move |answer| {
            // Until the stream ends.
            let _ = &place;
            let goes_on = !has_failed;
            has_failed |= answer.is_err();
            std::future::ready(goes_on)
        });
        Ok(Response::new(Box::pin(until_error.take_until(self.0.handle().feed().closed()))))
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
