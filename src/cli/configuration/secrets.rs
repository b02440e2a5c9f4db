//! Masks the values that a schema marks with `writeOnly`, before a preview, a diff or the history prints them.

use std::sync::Arc;

use bytes::Bytes;
use clap::Args;
use lograft_client::{Client, Error, RawClient, Reason, v1};
use lograft_document::Schema;
use lograft_import::shared_prefix;

/// The size of the keys in one request, which is well below the default limit of a node.
const REQUEST_BYTES: usize = 256 << 10;

/// Fewer than a node accepts, so that even a complex schema is answered within the timeout.
const REQUEST_KEYS: usize = 2000;

/// The flag that turns the masks off.
#[derive(Clone, Copy, Debug, Default, Args)]
pub struct Reveal {
    /// Also print the values that a schema marks as secret, with writeOnly
    #[arg(long)]
    pub reveal: bool,
}

/// The two sides of a change. If either is a secret, both are masked.
pub(super) struct Sides<'a> {
    /// The keys at which these values are, were or will be. A copy has its source and its target.
    pub(super) keys: Vec<Bytes>,
    /// When the earlier value was written, if past schemas count too; otherwise 0.
    pub(super) revision: u64,
    pub(super) versions: [Option<&'a mut v1::KeyVersion>; 2],
}

impl<'a> Sides<'a> {
    /// Two versions of a key in the history.
    pub(super) fn past(key: Bytes, versions: [Option<&'a mut v1::KeyVersion>; 2]) -> Self {
        let revision = versions.iter().flatten().map(|version| version.mod_revision).min().unwrap_or(0);
        Self { keys: vec![key], revision, versions }
    }
}

impl Reveal {
    /// Masks the secrets among `changes`, by the stored schemas and by others, such as those that are about to be set.
    pub(super) async fn mask(
        self,
        client: &RawClient,
        mut changes: Vec<Sides<'_>>,
        other_schemas: &[Arc<Schema>],
    ) -> Result<(), Error> {
        if self.reveal {
            return Ok(());
        }
        let mut owners = Vec::new();
        let mut keys = Vec::new();
        for (at, Sides { keys: names, revision, versions }) in changes.iter().enumerate() {
            let mut types: Vec<_> = versions.iter().flatten().map(|version| &version.r#type).collect();
            types.dedup();
            for (name, value_type) in itertools::iproduct!(names, types) {
                owners.push(at);
                keys.push(v1::DescribedKey {
                    key_bytes: name.clone(),
                    r#type: value_type.clone(),
                    revision: *revision,
                    ..Default::default()
                });
            }
        }

        let stored = are_secret(client, &keys).await?;
        for ((at, key), is_secret) in owners.into_iter().zip(&keys).zip(stored) {
            if is_secret || is_marked(other_schemas, key) {
                changes[at].versions.iter_mut().flatten().for_each(|version| version.value_masked = true);
            }
        }
        Ok(())
    }
}

async fn are_secret(client: &RawClient, keys: &[v1::DescribedKey]) -> Result<Vec<bool>, Error> {
    let longest = keys.iter().map(|key| key.key_bytes.len() + key.r#type.len()).max().unwrap_or(1);
    let mut secrets = Vec::with_capacity(keys.len());
    for chunk in keys.chunks((REQUEST_BYTES / longest.max(1)).clamp(1, REQUEST_KEYS)) {
        let request = v1::DescribeRequest { keys: chunk.to_vec(), secrets_only: true, ..Default::default() };
        match client.describe(&request).await {
            Ok(response) => secrets.extend(response.descriptions.iter().map(|found| found.secret)),
            // A node of 0.7 can only list its present schemas.
            Err(error) if error.reason() == Some(Reason::UpgradeRequired) => {
                let names = keys.iter().map(|key| &key.key_bytes[..]);
                let schemas = Client::from(client.clone())
                    .schemas_for_reading(names.reduce(shared_prefix).unwrap_or_default())
                    .await?;
                return Ok(keys.iter().map(|key| is_marked(&schemas, key)).collect());
            }
            Err(error) => return Err(error),
        }
    }
    Ok(secrets)
}

fn is_marked(schemas: &[Arc<Schema>], key: &v1::DescribedKey) -> bool {
    schemas.iter().any(|schema| schema.is_secret(&key.key_bytes, key.r#type.parse().unwrap_or_default()))
}
