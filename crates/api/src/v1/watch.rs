//! Watches.

use futures_util::stream::{BoxStream, StreamExt, TryStreamExt};
use lograft_kv::{Change, EventFilter, KeyRange, Position, VersionedValue};
use lograft_proto::v1;
use lograft_service::{Error, WatchBatch, WatchOptions, WatchStart};
use lograft_types::Revision;

use super::{delete_cause, header, key_or_range, key_range, stored_value};
use crate::call::Call;

impl Call {
    pub(crate) async fn watch(
        self,
        watch: v1::WatchRequest,
    ) -> Result<BoxStream<'static, Result<v1::WatchResponse, Error>>, Error> {
        Ok(self.watch_batches(watch).await?.map_ok(|batch| watch_response(&batch)).boxed())
    }

    /// Starts a watch whose batches the caller converts with [`watch_response`].
    pub(crate) async fn watch_batches(
        &self,
        watch: v1::WatchRequest,
    ) -> Result<BoxStream<'static, Result<WatchBatch, Error>>, Error> {
        let start = match (watch.position.as_str(), watch.initial, watch.from_revision) {
            (_, true, 1..) => {
                return Err(Error::invalid(
                    "the watch options `initial` and `from_revision` are mutually exclusive",
                ));
            }
            ("", true, 0) => WatchStart::Initial,
            ("", false, 0) => WatchStart::Now,
            ("", false, from) => WatchStart::Revision(Revision::new(from)),
            (position, ..) => WatchStart::Resume(Position::parse(position).ok_or_else(|| {
                Error::invalid("invalid position: pass the position from an earlier watch response")
            })?),
        };
        if watch.no_set && watch.no_delete {
            return Err(Error::invalid(
                "no_set and no_delete are mutually exclusive: together they filter out all events",
            ));
        }
        let options = WatchOptions {
            filter: EventFilter {
                sets: !watch.no_set,
                deletes: !watch.no_delete,
                prev_kv: watch.prev_kv,
                authors: watch.authors,
            },
            progress: watch.progress,
            coalesce: !watch.no_coalesce,
        };
        let prefix = (watch.prefix, watch.prefix_bytes);
        let first = (watch.start, watch.start_bytes);
        let range = key_range(prefix, first, (watch.end, watch.end_bytes), self.limits())?;
        let range = key_or_range((watch.key, watch.key_bytes), range, self.limits())?;
        let more = watch.more_prefixes.into_iter().map(|prefix| KeyRange::prefix(&prefix.into()));
        let ranges: Vec<_> = [range].into_iter().chain(more).collect();
        self.service().watch(&self.context, &ranges, start, options).await
    }
}

pub(crate) fn watch_response(batch: &WatchBatch) -> v1::WatchResponse {
    let changes = &batch.changes;
    v1::WatchResponse {
        header: header(batch.header),
        events: changes.changes.iter().map(event).collect(),
        coalesced: changes.is_diff,
        complete_revision: changes.position.complete.get(),
        fragment: changes.position.next_op > 0,
        restart: changes.starts_over,
        position: if batch.is_resumable { changes.position.to_string() } else { String::new() },
        lineage_id: batch.lineage,
        ancestors: batch
            .ancestors
            .iter()
            .map(|ancestor| v1::ClusterInstance {
                cluster_id: ancestor.id.get(),
                lineage_id: ancestor.lineage,
            })
            .collect(),
        schemas_digest: batch.schemas_digest,
        more_prefixes: batch.ranges as u32 - 1,
    }
}

fn event(change: &Change) -> v1::Event {
    let prev_kv = change.prev.as_ref().map(|prev| stored_value(&change.key, &prev.to_versioned()));
    let (r#type, kv) = match &change.stored {
        Some(stored) => (v1::event::Type::Set, stored_value(&change.key, &stored.to_versioned())),
        None => {
            let tombstone = VersionedValue { mod_revision: change.revision, ..VersionedValue::default() };
            (v1::event::Type::Delete, stored_value(&change.key, &tombstone))
        }
    };
    v1::Event {
        r#type: r#type.into(),
        kv: Some(kv),
        prev_kv,
        cause: delete_cause(change.cause),
        user: change.user.as_deref().unwrap_or_default().to_owned(),
        message: change.message.as_deref().unwrap_or_default().to_owned(),
    }
}
