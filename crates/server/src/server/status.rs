//! Connects the API and the peers, which do not know each other: each needs the other for the status of a member.

use futures_util::future::BoxFuture;
use lograft_node::{Header, MemberStatus};
use lograft_proto::v1;
use tonic::Status;

use crate::api::{Api, OtherMembers};
use crate::peer::{Neighbours, StatusSource};

impl OtherMembers for Neighbours {
    fn status<'a>(
        &'a self,
        own: Header,
        member: &'a MemberStatus,
    ) -> BoxFuture<'a, Result<v1::StatusResponse, String>> {
        Box::pin(self.status(own, member))
    }
}

impl StatusSource for Api {
    fn status(&self) -> BoxFuture<'_, Result<v1::StatusResponse, Status>> {
        Box::pin(async { Ok(self.own_status().await?) })
    }
}
