//! Imports, copies and moves. The planner calls the other methods of the API, so each checks the caller's permissions.

use std::num::NonZeroUsize;
use std::sync::atomic::{AtomicUsize, Ordering};

use bytes::Bytes;
use futures_util::future::BoxFuture;
use futures_util::{FutureExt, TryFutureExt};
use lograft_import::{
    Action, CopyOptions, Exclusions, Import, ImportOptions, Job, Mode, Notices, Store, StoreError,
    reserve_for_reading,
};
use lograft_proto::v1;
use lograft_service::{Error, Reason, WriteOutcome, quote, validate};
use prost::Message;

use super::{bound, either, text_or_bytes};
use crate::call::Call;

/// The files of an import, and the documents that it takes from each.
const MAX_FILES: usize = 16;

/// Each warning may repeat the name of its file.
const MAX_NAME_BYTES: usize = 255;

/// Each exclusion is compared with each key.
const MAX_EXCLUSIONS: usize = 128;

/// The most keys in the files, or in a prefix that is listed. They are compared on a request thread.
const MAX_KEYS: usize = 25_000;

/// The size of a prefix that is listed with its values.
const MAX_LISTED_BYTES: u64 = 32 << 20;

/// The memory of a key in a plan, beside two copies of its bytes.
const PLANNED_KEY_BYTES: usize = 512;

/// The memory of a parsed schema, for each byte of its text.
const PARSED_SCHEMA_BYTES: usize = 16;

const MAX_WARNINGS: usize = 200;

impl Call {
    pub(crate) async fn import(self, request: v1::ImportRequest) -> Result<v1::ImportResponse, Error> {
        self.service().require_authentication(&self.context)?;
        if request.files.len().max(request.documents.len()) > MAX_FILES {
            return Err(Error::invalid(format!(
                "an import may have {MAX_FILES} files, and {MAX_FILES} documents"
            )));
        }
        let store = Planner::new(self.clone(), request.encoded_len(), request.message);
        store.reserve(PARSED_SCHEMA_BYTES * request.schema.len())?;
        let prefix = bound("prefix", (request.prefix, request.prefix_bytes), self.limits())?;
        let format = (!request.format.is_empty()).then(|| request.format.parse()).transpose();
        let documents: Option<_> =
            request.documents.iter().map(|number| NonZeroUsize::new(*number as usize)).collect();
        let options = ImportOptions {
            prefix: (!prefix.is_empty()).then(|| prefix.to_vec()),
            format: format.map_err(Error::invalid)?,
            documents: documents.ok_or_else(|| Error::invalid("the first of the documents is 1"))?,
            indexed_lists: request.indexed_lists,
            max_file_bytes: Some(self.limits().max_request_bytes),
            allow_empty: request.allow_empty,
            prune: request.prune,
            exclude: self.exclusions(request.exclude)?,
            schema: (!request.schema.is_empty()).then_some(request.schema),
            overrides: request.overrides,
        };

        // Aliases can make much work of a small file.
        let read = move || store.read(options, request.files).map(|read| (store, read));
        let (store, (import, mut notices)) = self.offload(usize::MAX, read).await?;
        let cluster = import.consult(&store).await?;
        let merge = move || import.merge(&cluster, &mut notices).map(|job| (job, notices));
        let (job, notices) = self.offload(usize::MAX, merge).await.map_err(Error::invalid)?;
        store.run(&job, mode(request.dry_run, request.yes, request.if_plan), notices).await
    }

    pub(crate) async fn copy(self, request: v1::CopyRequest) -> Result<v1::ImportResponse, Error> {
        let store = Planner::new(self.clone(), request.encoded_len(), request.message);
        let options = CopyOptions {
            source: bound("source", (request.source, request.source_bytes), self.limits())?.into(),
            target: bound("target", (request.target, request.target_bytes), self.limits())?.into(),
            prefix: request.is_prefix,
            removes_source: request.delete_source,
            delete: request.prune,
            exclude: self.exclusions(request.exclude)?,
            permanent: request.permanent,
            keep_ttls: request.keep_ttls,
        };
        let store = Planner { added_key_bytes: options.target.len(), ..store };
        let mut notices = Notices::default();
        let job = options.read(&store, &mut notices).await?;
        store.run(&job, mode(request.dry_run, request.yes, request.if_plan), notices).await
    }

    fn exclusions(&self, names: Vec<String>) -> Result<Exclusions, Error> {
        if names.len() > MAX_EXCLUSIONS {
            return Err(Error::invalid(format!("exclude may have {MAX_EXCLUSIONS} names")));
        }
        names.iter().try_for_each(|name| validate::bound("exclude", name.as_bytes(), self.limits()))?;
        Ok(Exclusions(names.into_iter().map(String::into_bytes).collect()))
    }
}

fn mode(dry_run: bool, yes: bool, if_plan: String) -> Mode {
    Mode { dry_run, diff: false, yes, atomic: true, if_plan: (!if_plan.is_empty()).then_some(if_plan) }
}

/// The store as one request sees it. What the planner reads counts as a part of that request's body.
pub(super) struct Planner {
    call: Call,
    message: String,
    /// By how much the copy of a key may be longer than the key.
    added_key_bytes: usize,
    reserved_bytes: AtomicUsize,
}

impl Planner {
    pub(super) fn new(call: Call, request_bytes: usize, message: String) -> Self {
        Self { call, message, added_key_bytes: 0, reserved_bytes: AtomicUsize::new(2 * request_bytes) }
    }

    /// Reserves more memory until the request ends.
    fn reserve(&self, bytes: usize) -> Result<(), Error> {
        self.reserved_bytes.fetch_add(bytes, Ordering::Relaxed);
        self.reserve_briefly(0)
    }

    /// Reserves memory that later steps can reuse.
    fn reserve_briefly(&self, bytes: usize) -> Result<(), Error> {
        let total_bytes = self.reserved_bytes.load(Ordering::Relaxed).saturating_add(bytes);
        Ok(self.call.context.reservation().cover_body(total_bytes)?)
    }

    /// Takes over the memory of a response. A request must not hold that of one while it waits for another.
    fn keep<T>(&self, response: T, bytes: usize) -> Result<T, Error> {
        self.reserve(bytes)?;
        drop(self.call.context.reservation().take_response_permit(0));
        Ok(response)
    }

    fn pairs_bytes(&self, pairs: &[v1::KeyValue]) -> usize {
        pairs.iter().map(|pair| 2 * (pair.encoded_len() + self.added_key_bytes) + PLANNED_KEY_BYTES).sum()
    }

    fn read(&self, options: ImportOptions, files: Vec<v1::ImportFile>) -> Result<(Import, Notices), Error> {
        let limits = self.call.limits();
        let format = options.format;
        let mut import = Import::new(options, files.len()).map_err(Error::invalid)?;
        let mut notices = Notices::default();
        for v1::ImportFile { name, text, text_bytes } in files {
            if name.len() > MAX_NAME_BYTES {
                return Err(Error::invalid(format!("the name of a file may have {MAX_NAME_BYTES} bytes")));
            }
            let name = if name.is_empty() { "the file" } else { &name };
            let text = either("text", (text, text_bytes))?;
            let too_large = |bytes: usize| {
                let why =
                    format!("reading {} may take {bytes} bytes of memory: use `lograft import`", quote(name));
                Error::rejected(Reason::RequestTooLarge, why)
            };
            reserve_for_reading(name, &text, format, |bytes| {
                if bytes > limits.max_pending_bytes {
                    return Err(too_large(bytes));
                }
                self.reserve_briefly(bytes + limits.max_request_bytes)
            })?;
            let before_bytes = import.size_bytes();
            import.add_file(name, &mut &text[..], &mut notices).map_err(Error::invalid)?;
            if import.keys() > MAX_KEYS {
                let why = format!("the files have more than {MAX_KEYS} keys: use `lograft import`");
                return Err(Error::rejected(Reason::RequestTooLarge, why));
            }
            self.reserve(2 * (import.size_bytes() - before_bytes))?;
        }
        self.reserve(PLANNED_KEY_BYTES * import.keys())?;
        Ok((import, notices))
    }

    async fn run(&self, job: &Job, mode: Mode, notices: Notices) -> Result<v1::ImportResponse, Error> {
        let present = self.who_am_i().await?.header;
        let report = job.run(self, &mode, notices).await?;
        let key = |(action, key): &(Action, Bytes)| {
            let action = match action {
                Action::Add => v1::imported_key::Action::Add,
                Action::Change => v1::imported_key::Action::Change,
                Action::Remove => v1::imported_key::Action::Remove,
            };
            let (key, key_bytes) = text_or_bytes(key);
            v1::ImportedKey { key, key_bytes, action: action.into() }
        };
        let mut warnings = report.warnings;
        if warnings.len() > MAX_WARNINGS {
            let others = warnings.split_off(MAX_WARNINGS).len();
            warnings.push(format!("and {others} more"));
        }
        let revision = report.revisions.first().copied().unwrap_or(0);
        Ok(v1::ImportResponse {
            header: present.map(|present| v1::Header { revision: present.revision.max(revision), ..present }),
            revision,
            keys: report.keys.iter().map(key).collect(),
            unchanged: report.counts.unchanged as u64,
            schemas: report.schemas,
            warnings,
            irreversible: report.irreversible,
            plan_hash: report.plan_hash,
        })
    }

    /// Refuses to continue a listing that is too large.
    async fn check_size(&self, list: &v1::ListRequest) -> Result<(), Error> {
        let request =
            v1::TreeRequest { prefix_bytes: list.prefix_bytes.clone(), limit: 1, ..Default::default() };
        let tree = self.keep(self.call.clone().tree(request).await?, 0)?;
        if tree.keys <= MAX_KEYS as u64 && (list.keys_only || tree.size_bytes <= MAX_LISTED_BYTES) {
            return Ok(());
        }
        let prefix = quote(&list.prefix_bytes);
        let why = format!(
            "{prefix} has more than {MAX_KEYS} keys or {MAX_LISTED_BYTES} bytes: use the command line"
        );
        Err(Error::rejected(Reason::RequestTooLarge, why))
    }
}

/// Carries the service's errors through the planner.
#[derive(Debug)]
pub(super) struct Failure(pub(super) Error);

impl std::fmt::Display for Failure {
    fn fmt(&self, formatter: &mut std::fmt::Formatter<'_>) -> std::fmt::Result {
        self.0.fmt(formatter)
    }
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        Self(error)
    }
}

/// An error without an outcome is that of a read, which precedes the write or follows its refusal.
impl From<Failure> for Error {
    fn from(Failure(error): Failure) -> Self {
        if error.outcome.is_none() { error.with_outcome(WriteOutcome::NotApplied) } else { error }
    }
}

impl StoreError for Failure {
    fn with_reason(reason: Reason, message: String) -> Self {
        let outcome =
            if reason == Reason::PartiallyApplied { WriteOutcome::Unknown } else { WriteOutcome::NotApplied };
        Self(Error::new(reason, message).with_outcome(outcome))
    }

    fn reason(&self) -> Option<Reason> {
        Some(self.0.reason)
    }

    fn is_uncertain(&self) -> bool {
        self.0.outcome == Some(WriteOutcome::Unknown)
    }
}

type Answer<'a, T> = BoxFuture<'a, Result<T, Failure>>;

impl Store for Planner {
    type Error = Failure;

    fn get(&self, request: v1::GetRequest) -> Answer<'_, v1::GetResponse> {
        Box::pin(async {
            let response = self.call.clone().get(request).await?;
            let bytes = self.pairs_bytes(response.kv.as_slice());
            Ok(self.keep(response, bytes)?)
        })
    }

    fn list(&self, request: v1::ListRequest) -> Answer<'_, v1::ListResponse> {
        Box::pin(async move {
            // Small pages let other requests have the thread in between.
            let page =
                self.call.clone().list(v1::ListRequest { large_page: false, ..request.clone() }).await?;
            let bytes = self.pairs_bytes(&page.kvs);
            let page = self.keep(page, bytes)?;
            if page.more && request.start_after_bytes.is_empty() {
                self.check_size(&request).await?;
            }
            Ok(page)
        })
    }

    fn txn(&self, request: v1::TxnRequest) -> Answer<'_, v1::TxnResponse> {
        self.call.clone().txn(request).err_into().boxed()
    }

    fn apply(&self, request: v1::ApplyRequest) -> Answer<'_, v1::ApplyResponse> {
        self.call
            .clone()
            .apply(v1::ApplyRequest { message: self.message.clone(), ..request })
            .err_into()
            .boxed()
    }

    fn schemas(&self, request: v1::SchemasRequest) -> Answer<'_, v1::SchemasResponse> {
        Box::pin(async {
            let page = self.call.clone().schemas(request).await?;
            let bytes = PARSED_SCHEMA_BYTES * page.encoded_len();
            Ok(self.keep(page, bytes)?)
        })
    }

    fn list_ttls(&self, request: v1::ListTtlsRequest) -> Answer<'_, v1::ListTtlsResponse> {
        Box::pin(async {
            let page = self.call.clone().list_ttls(request).await?;
            let bytes = page.encoded_len();
            Ok(self.keep(page, bytes)?)
        })
    }

    fn key_ttl(&self, request: v1::KeyTtlRequest) -> Answer<'_, v1::KeyTtlResponse> {
        self.call.clone().key_ttl(request).err_into().boxed()
    }

    fn who_am_i(&self) -> Answer<'_, v1::WhoAmIResponse> {
        Box::pin(async { Ok(self.keep(self.call.clone().who_am_i(v1::WhoAmIRequest {}).await?, 0)?) })
    }

    fn is_irreversible(&self, request: v1::HistoryStatusRequest) -> Answer<'_, bool> {
        self.call.clone().history_status(request).map_ok(|status| status.irreversible).err_into().boxed()
    }
}
