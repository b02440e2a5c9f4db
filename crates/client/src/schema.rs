//! The schemas of prefixes.

use std::sync::Arc;

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use lograft_document::Schema;

use crate::entry::owned;
use crate::{Client, Error, RawClient, v1};

impl Client {
    /// Sets the JSON Schema of a prefix that ends with a slash. From then on, a write after which the keys would not fit
    /// fails with [`Reason::SchemaViolation`](crate::Reason::SchemaViolation). So does this request, if they do not.
    ///
    /// ```no_run
    /// # async fn example(client: lograft_client::Client) -> Result<(), lograft_client::Error> {
    /// let schema = r#"{"properties": {"limit": {"type": "integer"}}}"#;
    /// client.set_schema("prod/config/", schema).overrides("canary/").await?;
    /// assert!(client.set("prod/config/limit", "ten").await.is_err());
    /// # Ok(()) }
    /// ```
    pub fn set_schema(&self, prefix: impl Into<String>, json: impl Into<String>) -> SetSchema {
        let schema = v1::Schema { prefix: prefix.into(), json: json.into(), overrides: String::new() };
        SetSchema { client: self.clone(), schema, keeps_overrides: true }
    }

    /// Deletes the schema of a prefix, and keeps its keys.
    ///
    /// # Errors
    /// See [`Error`]: [`Error::Rejected`] if there is none.
    pub async fn delete_schema(&self, prefix: impl Into<String>) -> Result<(), Error> {
        self.raw
            .apply(v1::ApplyRequest { delete_schema: prefix.into(), ..Default::default() })
            .await
            .map(drop)
    }

    /// Lists the schemas that apply to any key with a prefix, except those whose keys the user may not read.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn schemas(&self, prefix: impl AsRef<[u8]>) -> Result<Vec<v1::Schema>, Error> {
        self.raw.all_schemas(owned(prefix)).await
    }

    /// Like [`Self::schemas`], in the form that [`nested::read`](crate::nested::read) takes.
    ///
    /// # Errors
    /// See [`Error`].
    pub async fn schemas_for_reading(&self, prefix: impl AsRef<[u8]>) -> Result<Vec<Arc<Schema>>, Error> {
        Ok(for_reading(&self.schemas(prefix).await?))
    }
}

impl RawClient {
    pub(crate) async fn all_schemas(&self, prefix_bytes: Bytes) -> Result<Vec<v1::Schema>, Error> {
        let mut request = v1::SchemasRequest { prefix_bytes, ..Default::default() };
        let mut all = Vec::new();
        loop {
            let page = self.schemas(&request).await?;
            all.extend(page.schemas);
            let Some(last) = all.last().filter(|_| page.more) else { return Ok(all) };
            request.start_after.clone_from(&last.prefix);
        }
    }
}

/// A schema that only a later release understands is left out, so that its keys stay readable.
pub(crate) fn for_reading(listed: &[v1::Schema]) -> Vec<Arc<Schema>> {
    let parsed = listed.iter().map(|schema| Schema::new(&schema.prefix, &schema.overrides, &schema.json));
    parsed.flatten().map(Arc::new).collect()
}

/// A request to set a schema; see [`Client::set_schema`].
#[derive(Debug)]
#[must_use = "a request does nothing until it is awaited"]
pub struct SetSchema {
    client: Client,
    schema: v1::Schema,
    keeps_overrides: bool,
}

impl SetSchema {
    /// Also checks each folder below this prefix, as [laid over](crate::MirrorRequest::overrides) that of the schema.
    /// An empty one means none. By default, the prefix keeps the overrides of its last schema.
    pub fn overrides(mut self, prefix: impl Into<String>) -> Self {
        self.schema.overrides = prefix.into();
        self.keeps_overrides = false;
        self
    }
}

impl IntoFuture for SetSchema {
    type Output = Result<(), Error>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        let Self { client, mut schema, keeps_overrides } = self;
        let set = async move {
            if keeps_overrides {
                let old =
                    client.schemas(&schema.prefix).await?.into_iter().find(|old| old.prefix == schema.prefix);
                schema.overrides = old.map(|old| old.overrides).unwrap_or_default();
            }
            client
                .raw
                .apply(v1::ApplyRequest { set_schema: Some(schema), ..Default::default() })
                .await
                .map(drop)
        };
        set.boxed()
    }
}
