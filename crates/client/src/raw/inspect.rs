//! The RPCs that show the state of a cluster, what fills it, and who loads it.

use super::{Error, RawClient, STATUS, v1};

impl RawClient {
    /// The status of the first endpoint that responds.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn status(&self) -> Result<v1::StatusResponse, Error> {
        self.read(STATUS, &v1::StatusRequest::default()).await
    }

    /// Like [`Self::status`], but the node also reports the status that it fetched from the other members.
    ///
    /// # Errors
    /// See [`Self::status`].
    pub async fn status_with_others(&self) -> Result<v1::StatusResponse, Error> {
        self.read(STATUS, &v1::StatusRequest { others: true }).await
    }

    /// Returns the busiest keys, prefixes, users and clients of the last minutes.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn top(&self) -> Result<v1::TopResponse, Error> {
        self.read("/lograft.v1.Cluster/Top", &v1::TopRequest {}).await
    }

    /// Lists one page of schemas.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn schemas(&self, request: &v1::SchemasRequest) -> Result<v1::SchemasResponse, Error> {
        self.read("/lograft.v1.Kv/Schemas", request).await.map_err(Error::for_new_method)
    }

    /// Returns what the schemas say about keys, such as which of them are secrets.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn describe(&self, request: &v1::DescribeRequest) -> Result<v1::DescribeResponse, Error> {
        self.read("/lograft.v1.Settings/Describe", request).await.map_err(Error::for_new_method)
    }

    /// Returns the largest folders and keys with a prefix.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn usage(&self, request: v1::UsageRequest) -> Result<v1::UsageResponse, Error> {
        self.read("/lograft.v1.Kv/Usage", &request).await
    }
}
