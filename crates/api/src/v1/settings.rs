//! The `Settings` service: descriptions of keys, and the progress of rollouts.

use lograft_proto::v1;
use lograft_rollout::progress::Row;
use lograft_service::{Describe, DescribedKey, Description, Error, quote};
use lograft_types::ValueType;

use super::import::Planner;
use super::{consistency, either, header, optional_revision};
use crate::call::Call;

impl Call {
    pub(crate) async fn describe(self, describe: v1::DescribeRequest) -> Result<v1::DescribeResponse, Error> {
        let request = Describe {
            keys: describe.keys.into_iter().map(described_key).collect::<Result<_, _>>()?,
            secrets_only: describe.secrets_only,
            prefix: describe.prefix.into(),
        };
        let reply =
            self.service().describe(&self.context, request, consistency(describe.serializable)).await?;
        Ok(v1::DescribeResponse {
            header: header(reply.header),
            descriptions: reply.value.keys.into_iter().map(description).collect(),
            names: reply.value.names.keys,
            more_names: reply.value.names.is_cut,
        })
    }

    pub(crate) async fn rollout(self, request: v1::RolloutRequest) -> Result<v1::RolloutResponse, Error> {
        let name = lograft_rollout::parse_name(&request.name).map_err(Error::invalid)?;
        let store = Planner::new(self.clone(), name.len(), String::new());
        let progress = lograft_rollout::read_progress(&store, &name).await.map_err(|failure| failure.0)?;
        let instance = |Row { name, revision, state, reason }| v1::RolloutInstance {
            name,
            revision,
            state: state.name().to_owned(),
            reason,
        };
        Ok(v1::RolloutResponse {
            header: self.who_am_i(v1::WhoAmIRequest {}).await?.header,
            state: progress.state.name().to_owned(),
            reason: progress.reason,
            good_revision: progress.good_revision.unwrap_or(0),
            instances: progress.instances.into_iter().map(instance).collect(),
        })
    }
}

fn described_key(described: v1::DescribedKey) -> Result<DescribedKey, Error> {
    let key = either("key", (described.key, described.key_bytes))?;
    let value_type = match described.r#type.as_str() {
        "" => ValueType::NONE,
        text => text.parse().map_err(|error| Error::invalid(format!("key {}: {error}", quote(&key))))?,
    };
    Ok(DescribedKey { key, value_type, revision: optional_revision(described.revision) })
}

fn description(found: Description) -> v1::Description {
    v1::Description {
        secret: found.is_secret,
        description: found.text,
        types: found.types.into_iter().map(str::to_owned).collect(),
        choices: found.choices,
        default_json: found.default,
    }
}
