//! The `History` service: changes, diffs, undo and the settings of the history.

use bytes::Bytes;
use futures_util::stream::{BoxStream, StreamExt, TryStreamExt};
use lograft_kv::{
    Author, ChangePosition, KeyDiff, KeyRange, Metadata, PastChange, PastSchemaChange, Schema, Usage, Version,
};
use lograft_proto::v1;
use lograft_service::{
    Changes, ChangesToken, Diff, Error, ListedChange, PageLimit, Reply, Since, Undo, UndoAction, UndoKey,
    UndoProgress,
};
use lograft_types::Revision;

use super::{
    bound, consistency, delete_cause, header, key_or_range, key_range, key_text_or_bytes, optional_revision,
    text_or_bytes,
};
use crate::call::Call;

impl Call {
    pub(crate) async fn changes(self, list: v1::ChangesRequest) -> Result<v1::ChangesResponse, Error> {
        let prefix = (list.prefix, list.prefix_bytes);
        let start = (list.start, list.start_bytes);
        let range = key_range(prefix, start, (list.end, list.end_bytes), self.limits())?;
        let request = Changes {
            range: key_or_range((list.key, list.key_bytes), range, self.limits())?,
            since: since(list.from_revision, list.since_ms, list.since_time_ms)?,
            to: optional_revision(list.to_revision),
            limit: PageLimit::new(list.limit, list.large_page),
            values: list.values,
            token: page_token(&list.page_token)?,
            user: Some(list.user).filter(|user| !user.is_empty()),
            no_locks: list.no_locks,
            schemas: list.schemas,
        };
        let Reply { header: reply_header, value: page } =
            self.service().changes(&self.context, request, consistency(list.serializable)).await?;
        let size_bytes = page.size_bytes;
        let response = move || v1::ChangesResponse {
            header: header(reply_header),
            changes: page.changes.iter().map(|past| change(past, list.values)).collect(),
            next_page_token: page.next.map(|token| token.to_string()).unwrap_or_default(),
            compacted_through: page.compacted_through.map_or(0, Revision::get),
        };
        Ok(self.offload(size_bytes, response).await)
    }

    pub(crate) async fn diff(self, diff: v1::DiffRequest) -> Result<v1::DiffResponse, Error> {
        let prefix = (diff.prefix, diff.prefix_bytes);
        let start = (diff.start, diff.start_bytes);
        let range = key_range(prefix, start, (diff.end, diff.end_bytes), self.limits())?;
        let mut range = key_or_range((diff.key, diff.key_bytes), range, self.limits())?;
        let start_after = bound("start_after", (diff.start_after, diff.start_after_bytes), self.limits())?;
        if !start_after.is_empty() {
            range = range.and(&KeyRange::after(&Bytes::new(), &start_after));
        }
        let since = since(diff.from_revision, diff.since_ms, diff.since_time_ms)?.ok_or_else(|| {
            Error::invalid("no earlier state is given: set from_revision, since_ms or since_time_ms")
        })?;
        let to = optional_revision(diff.to_revision);
        let keys_only = diff.keys_only;
        let request =
            Diff { range, since, to, limit: PageLimit::new(diff.limit, diff.large_page), keys_only };
        let Reply { header: reply_header, value: page } =
            self.service().diff(&self.context, request, consistency(diff.serializable)).await?;
        let size_bytes = page.size_bytes;
        let response = move || v1::DiffResponse {
            header: header(reply_header),
            diffs: page.diffs.iter().map(|diff| key_diff(diff, !keys_only)).collect(),
            more: page.more,
            from_revision: page.from.get(),
            to_revision: page.to.get(),
        };
        Ok(self.offload(size_bytes, response).await)
    }

    pub(crate) async fn undo(
        self,
        undo: v1::UndoRequest,
    ) -> Result<BoxStream<'static, Result<v1::UndoResponse, Error>>, Error> {
        let prefix = (undo.prefix, undo.prefix_bytes);
        let start = (undo.start, undo.start_bytes);
        let range = key_range(prefix, start, (undo.end, undo.end_bytes), self.limits())?;
        let range = key_or_range((undo.key, undo.key_bytes), range, self.limits())?;
        let since = since(undo.from_revision, undo.since_ms, undo.since_time_ms)?;
        let is_one_revision =
            undo.from_revision > 0 && undo.to_revision.checked_sub(undo.from_revision) == Some(1);
        let (since, to) = match (undo.revision, since, optional_revision(undo.to_revision)) {
            (0, None, _) => {
                return Err(Error::invalid(
                    "no period is given: set revision, from_revision, since_ms or since_time_ms",
                ));
            }
            (0, Some(_), _) if range == KeyRange::default() && !is_one_revision => {
                return Err(Error::invalid(
                    "no keys are given: set key, prefix, start or end; to revert every key, set start to one zero \
                     byte (%00 in a URL)",
                ));
            }
            (0, Some(since), to) => (since, to),
            (revision, None, None) => {
                (Since::Revision(Revision::new(revision - 1)), Some(Revision::new(revision)))
            }
            (..) => {
                return Err(Error::invalid(
                    "revision cannot be combined with from_revision, since_ms, since_time_ms or to_revision",
                ));
            }
        };
        let request = Undo { range, since, to, dry_run: undo.dry_run, message: undo.message };
        Ok(self.service().undo(&self.context, request).await?.map_ok(undo_response).boxed())
    }

    pub(crate) async fn history_status(
        self,
        request: v1::HistoryStatusRequest,
    ) -> Result<v1::HistoryStatusResponse, Error> {
        let Reply { header: reply_header, value: status } =
            self.service().history_status(&self.context).await?;
        let prefix = bound("prefix", (request.prefix, request.prefix_bytes), self.limits())?;
        let replaced = Usage { keys: request.replaced_keys, bytes: request.replaced_bytes };
        let replaced = (replaced != Usage::default()).then_some(replaced);
        let has_change = replaced.is_some() || !prefix.is_empty();
        let irreversible = has_change && !self.service().can_undo(&self.context, prefix, replaced).await?;
        Ok(v1::HistoryStatusResponse {
            header: header(reply_header),
            size_bytes: status.size_bytes,
            limit_bytes: status.limit_bytes,
            default_limit: status.is_default_limit,
            oldest_revision: status.oldest_revision.get(),
            oldest_time_ms: status.oldest_time_ms,
            compacted_revision: status.compacted.get(),
            purged_revision: status.purged.get(),
            irreversible,
        })
    }

    pub(crate) async fn set_history_limit(
        self,
        request: v1::SetHistoryLimitRequest,
    ) -> Result<v1::SetHistoryLimitResponse, Error> {
        let reply_header = self.service().limit_history(&self.context, request.limit_bytes).await?;
        Ok(v1::SetHistoryLimitResponse { header: header(reply_header) })
    }

    pub(crate) async fn compact(self, request: v1::CompactRequest) -> Result<v1::CompactResponse, Error> {
        let reply_header = self.service().purge(&self.context, Revision::new(request.revision)).await?;
        Ok(v1::CompactResponse { header: header(reply_header) })
    }
}

/// Returns the start of a period, which at most one of the three fields may give.
fn since(from_revision: u64, since_ms: u64, since_time_ms: u64) -> Result<Option<Since>, Error> {
    match (from_revision, since_ms, since_time_ms) {
        (0, 0, 0) => Ok(None),
        (from, 0, 0) => Ok(Some(Since::Revision(Revision::new(from)))),
        (0, ago_ms, 0) => Ok(Some(Since::AgoMs(ago_ms))),
        (0, 0, time_ms) => Ok(Some(Since::TimeMs(time_ms))),
        _ => Err(Error::invalid(
            "from_revision, since_ms and since_time_ms are mutually exclusive: give one of them",
        )),
    }
}

fn page_token(text: &str) -> Result<Option<ChangesToken>, Error> {
    let invalid = || Error::invalid("invalid page_token: pass the next_page_token of the previous response");
    (!text.is_empty()).then(|| ChangesToken::parse(text).ok_or_else(invalid)).transpose()
}

fn change(change: &ListedChange, with_values: bool) -> v1::Change {
    match change {
        ListedChange::Key(past) => key_change(past, with_values),
        ListedChange::Schema(past) => schema_change(past, with_values),
    }
}

/// Returns the fields that all changes of a revision share.
fn revision_fields(position: ChangePosition, author: &Author, message: Option<&str>) -> v1::Change {
    v1::Change {
        revision: position.revision.get(),
        time_ms: author.time_ms,
        user: author.user.as_deref().unwrap_or_default().to_owned(),
        message: message.unwrap_or_default().to_owned(),
        ..Default::default()
    }
}

fn schema_change(past: &PastSchemaChange, with_json: bool) -> v1::Change {
    let convert = |schema: &Schema| v1::Schema {
        prefix: schema.prefix.clone(),
        overrides: schema.overrides.clone(),
        json: if with_json { schema.json.clone() } else { String::new() },
    };
    let schema = v1::SchemaChange {
        prefix: past.change.prefix().to_owned(),
        before: past.change.before.as_deref().map(convert),
        after: past.change.after.as_deref().map(convert),
        json_compacted: past.change.is_dropped(),
    };
    v1::Change {
        schema: Some(schema),
        ..revision_fields(past.position, &past.author, past.message.as_deref())
    }
}

fn key_change(change: &PastChange, with_values: bool) -> v1::Change {
    let v1::KeyDiff { key, key_bytes, before, after } = key_diff(&change.diff, with_values);
    v1::Change {
        after,
        before,
        key,
        key_bytes,
        cause: delete_cause(change.cause),
        ..revision_fields(change.position, &change.author, change.message.as_deref())
    }
}

fn key_diff(diff: &KeyDiff, with_values: bool) -> v1::KeyDiff {
    let (key, key_bytes) = key_text_or_bytes(&diff.key);
    let convert =
        |version: &Option<Version>| version.as_ref().map(|version| key_version(version, with_values));
    v1::KeyDiff { key, key_bytes, before: convert(&diff.before), after: convert(&diff.after) }
}

fn key_version(version: &Version, with_value: bool) -> v1::KeyVersion {
    let Metadata { size_bytes, create_revision, mod_revision, version: count, lease, value_type } =
        version.metadata();
    let stored = version.retained().filter(|_| with_value);
    let (value, value_bytes) =
        stored.map(|stored| text_or_bytes(&stored.to_versioned().value)).unwrap_or_default();
    v1::KeyVersion {
        value,
        value_bytes,
        size_bytes: size_bytes.into(),
        create_revision: create_revision.get(),
        mod_revision: mod_revision.get(),
        version: count,
        lease: lease.get(),
        value_compacted: version.retained().is_none(),
        r#type: value_type.to_field(),
        value_masked: false,
    }
}

fn undo_response(progress: UndoProgress) -> v1::UndoResponse {
    v1::UndoResponse {
        header: header(progress.header),
        from_revision: progress.from.get(),
        to_revision: progress.to.get(),
        total_keys: progress.total_keys,
        atomic: progress.is_atomic,
        irreversible: progress.is_irreversible,
        skips_leased_keys: Some(progress.skips_leased_keys),
        keys: progress.keys.iter().map(undo_key).collect(),
    }
}

fn undo_key(undone: &UndoKey) -> v1::UndoKey {
    use v1::undo_key::Action as Wire;
    let action = match undone.action {
        UndoAction::Create => Wire::Create,
        UndoAction::Restore => Wire::Restore,
        UndoAction::Delete => Wire::Delete,
        UndoAction::SkipChanged => Wire::SkipChanged,
        UndoAction::SkipLeased | UndoAction::SkipDeadlineLost => Wire::SkipLeaseExpired,
    };
    let (key, key_bytes) = text_or_bytes(&undone.key);
    // This is not an action of its own, because a client reads an action that it does not know as CREATE.
    let deadline_lost = undone.action == UndoAction::SkipDeadlineLost;
    v1::UndoKey {
        key,
        key_bytes,
        action: action.into(),
        size_bytes: undone.size_bytes,
        deadline_lost,
        schema: undone.is_schema,
    }
}
