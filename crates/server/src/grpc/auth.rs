//! The service `Auth`.

use tonic::{Request, Response, Status};

use super::deadline;
use crate::api::Api;
use lograft_proto::v1;
use lograft_proto::v1::auth_server::Auth;

/// Shows and changes who may do what.
#[derive(Clone, Debug)]
pub struct AuthService(pub Api);

#[tonic::async_trait]
impl Auth for AuthService {
    async fn show(
        &self,
        request: Request<v1::ShowAuthRequest>,
    ) -> Result<Response<v1::ShowAuthResponse>, Status> {
        Ok(Response::new(self.0.show_auth(deadline::of(request.metadata())).await?))
    }

    async fn change(
        &self,
        request: Request<v1::ChangeAuthRequest>,
    ) -> Result<Response<v1::ChangeAuthResponse>, Status> {
        let timeout = deadline::of(request.metadata());
        Ok(Response::new(self.0.change_auth(request.into_inner(), timeout).await?))
    }
}
