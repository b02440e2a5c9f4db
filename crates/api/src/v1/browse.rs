//! Folders, search and locks.

use lograft_kv::TreeEntry;
use lograft_proto::v1;
use lograft_service::{Error, Lock, LockClient, Matches, Tree, TreeQuery};

use super::{bound, consistency, header, text_or_bytes};
use crate::call::Call;

impl Call {
    pub(crate) async fn tree(self, request: v1::TreeRequest) -> Result<v1::TreeResponse, Error> {
        let limits = self.limits();
        let prefix = bound("prefix", (request.prefix, request.prefix_bytes), limits)?;
        let start = bound("start", (request.start, request.start_bytes), limits)?;
        let after = bound("start_after", (request.start_after, request.start_after_bytes), limits)?;
        if !start.is_empty() && !after.is_empty() {
            return Err(Error::invalid("start and start_after are both given: give one of them"));
        }
        let skips_start = start.is_empty();
        let reverse = request.reverse;
        let limit = request.limit;
        let query =
            TreeQuery { prefix, start: if skips_start { after } else { start }, skips_start, reverse, limit };
        let reply = self.service().tree(&self.context, query, consistency(request.serializable)).await?;
        let Tree { entries, usage } = reply.value;
        Ok(v1::TreeResponse {
            header: header(reply.header),
            entries: entries.items.iter().map(entry).collect(),
            more: entries.more,
            keys: usage.keys,
            size_bytes: usage.bytes,
        })
    }

    pub(crate) async fn usage(self, request: v1::UsageRequest) -> Result<v1::UsageResponse, Error> {
        let prefix = bound("prefix", (request.prefix, request.prefix_bytes), self.limits())?;
        let reply = self
            .service()
            .largest(&self.context, prefix, request.depth, request.limit, consistency(request.serializable))
            .await?;
        Ok(v1::UsageResponse {
            header: header(reply.header),
            keys: reply.value.usage.keys,
            size_bytes: reply.value.usage.bytes,
            folders: reply.value.folders.iter().map(entry).collect(),
            largest_keys: reply.value.keys.iter().map(entry).collect(),
        })
    }

    pub(crate) async fn search(self, request: v1::SearchRequest) -> Result<v1::SearchResponse, Error> {
        let limits = self.limits();
        let prefix = bound("prefix", (request.prefix, request.prefix_bytes), limits)?;
        let after = bound("start_after", (request.start_after, request.start_after_bytes), limits)?;
        let text = bound("text", (request.text, request.text_bytes), limits)?;
        let reply = self
            .service()
            .search(&self.context, &prefix, &after, text, request.limit, consistency(request.serializable))
            .await?;
        let Matches { entries, resume_after } = reply.value;
        let (last_key, last_key_bytes) = resume_after.as_ref().map(text_or_bytes).unwrap_or_default();
        Ok(v1::SearchResponse {
            header: header(reply.header),
            entries: entries.iter().map(entry).collect(),
            more: resume_after.is_some(),
            last_key,
            last_key_bytes,
        })
    }

    pub(crate) async fn locks(self, request: v1::LocksRequest) -> Result<v1::LocksResponse, Error> {
        let prefix = bound("prefix", (request.prefix, request.prefix_bytes), self.limits())?;
        let after = bound("start_after", (request.start_after, request.start_after_bytes), self.limits())?;
        let reply = self.service().locks(&self.context, &prefix, &after).await?;
        let lock = |Lock { name, candidates, count, holders }| {
            let (name, name_bytes) = text_or_bytes(&name);
            let candidates = candidates.into_iter().map(candidate).collect();
            v1::Lock {
                name,
                name_bytes,
                candidates,
                candidate_count: count as u64,
                holder_count: holders as u64,
            }
        };
        let locks = reply.value.items.into_iter().map(lock).collect();
        Ok(v1::LocksResponse { header: header(reply.header), locks, more: reply.value.more })
    }
}

fn entry(entry: &TreeEntry) -> v1::TreeEntry {
    let (key, key_bytes) = text_or_bytes(entry.name());
    let (keys, size_bytes, lease) = match entry {
        TreeEntry::Key { value_bytes, lease, .. } => (0, *value_bytes as u64, lease.get()),
        TreeEntry::Folder { usage, .. } => (usage.keys, usage.bytes, 0),
    };
    v1::TreeEntry { key, key_bytes, keys, size_bytes, lease }
}

fn candidate(client: LockClient) -> v1::LockCandidate {
    let (key, key_bytes) = text_or_bytes(&client.key);
    let (value, value_bytes) = text_or_bytes(&client.value);
    let (owner, label) = client.info.map(|info| (info.owner, info.label)).unwrap_or_default();
    v1::LockCandidate {
        key,
        key_bytes,
        value,
        value_bytes,
        create_revision: client.created.get(),
        since_ms: client.since_ms.unwrap_or_default(),
        lease: client.lease.get(),
        lease_name: label.map(|label| label.name).unwrap_or_default(),
        owner: owner.unwrap_or_default(),
    }
}
