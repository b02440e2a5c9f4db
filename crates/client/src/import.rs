//! Imports, copies and moves, by the same code as `lograft import`, `cp` and `mv`.

use std::fs::File;
use std::io::Read;
use std::num::NonZeroUsize;
use std::path::PathBuf;

use bytes::Bytes;
use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use lograft_import::{CopyOptions, Format, ImportOptions, Mode, Notices, Report, Store, StoreError};

use crate::entry::owned;
use crate::{Cause, Client, Error, Outcome, RawClient, Reason, v1};

impl Client {
    /// Imports files below a prefix, as `lograft import` does: it compares them with the store, and writes the
    /// difference. Later files win. A file that has whole keys, such as an export, is limited to those with the prefix.
    ///
    /// Up to 10,000 writes and 2 MiB are one revision. If another client changes one of those keys meanwhile, nothing is
    /// written, and the error is [`Error::ConditionFailed`]. If a larger import stops halfway, the error has the reason
    /// [`Reason::PartiallyApplied`], and a repetition writes the rest.
    ///
    /// ```no_run
    /// # async fn example(client: lograft_client::Client) -> Result<(), lograft_client::Error> {
    /// let import = || client.import("app/").file("base.yaml").file("prod.yaml").prune();
    /// let plan = import().dry_run().await?;
    /// println!("{:?}, {:?}", plan.keys, plan.warnings);
    /// import().if_plan(plan.plan_hash).await?;
    /// # Ok(()) }
    /// ```
    pub fn import(&self, prefix: impl AsRef<[u8]>) -> Import {
        let prefix = Some(prefix.as_ref().to_vec()).filter(|prefix| !prefix.is_empty());
        let options = ImportOptions { prefix, ..ImportOptions::default() };
        Import { raw: self.raw.clone(), sources: Vec::new(), options, mode: Mode::default() }
    }

    /// Copies a key, or with [`CopyKeys::prefix`] all keys with a prefix, as `lograft cp` does. The keys keep their types
    /// and deadlines, and a schema goes along with its whole prefix. It is atomic like an [import](Self::import).
    ///
    /// ```no_run
    /// # async fn example(client: lograft_client::Client) -> Result<(), lograft_client::Error> {
    /// client.copy("staging/", "prod/").prefix().exclude("db").await?;
    /// # Ok(()) }
    /// ```
    pub fn copy(&self, source: impl AsRef<[u8]>, target: impl AsRef<[u8]>) -> CopyKeys {
        let source = source.as_ref().to_vec();
        let target = target.as_ref().to_vec();
        let options = CopyOptions { source, target, ..CopyOptions::default() };
        CopyKeys { raw: self.raw.clone(), options, mode: Mode::default() }
    }

    /// Like [`Self::copy`], and deletes each source together with the write of its copy, as `lograft mv` does.
    pub fn rename(&self, source: impl AsRef<[u8]>, target: impl AsRef<[u8]>) -> CopyKeys {
        let mut request = self.copy(source, target);
        request.options.removes_source = true;
        request
    }
}

/// The options that imports and copies share.
macro_rules! shared_options {
    () => {
        /// Leaves out a key or folder on both sides. It is named with or without the prefix.
        pub fn exclude(mut self, name: impl AsRef<[u8]>) -> Self {
            self.options.exclude.0.push(name.as_ref().to_vec());
            self
        }

        /// Only returns the plan, and checks it against the schemas.
        pub const fn dry_run(mut self) -> Self {
            self.mode.dry_run = true;
            self
        }

        /// Fails with [`Error::ConditionFailed`] unless the plan is that of a dry run with this
        /// [`plan_hash`](Report::plan_hash). This implies [`Self::yes`].
        pub fn if_plan(mut self, plan_hash: impl Into<String>) -> Self {
            self.mode.if_plan = Some(plan_hash.into());
            self
        }

        /// Confirms a plan that deletes more than half of the keys, or that deletes keys although an exclusion matches
        /// none. Such a plan is otherwise refused.
        pub const fn yes(mut self) -> Self {
            self.mode.yes = true;
            self
        }

        /// Refuses a plan that takes several transactions.
        pub const fn atomic(mut self) -> Self {
            self.mode.atomic = true;
            self
        }
    };
}

/// A request to import files; see [`Client::import`].
#[derive(Debug)]
#[must_use = "a request does nothing until it is awaited"]
pub struct Import {
    raw: RawClient,
    sources: Vec<Source>,
    options: ImportOptions,
    mode: Mode,
}

#[derive(Debug)]
enum Source {
    File(PathBuf),
    Text { name: String, text: Bytes },
}

impl Import {
    /// Adds a file. Backups and compressed files need the command line.
    pub fn file(mut self, path: impl Into<PathBuf>) -> Self {
        self.sources.push(Source::File(path.into()));
        self
    }

    /// Adds the contents of a file. Its `name` appears in messages, and its extension can decide the format.
    pub fn text(mut self, name: impl Into<String>, text: impl AsRef<[u8]>) -> Self {
        self.sources.push(Source::Text { name: name.into(), text: owned(text) });
        self
    }

    /// Sets the format of all files. By default, their names and contents decide.
    pub const fn format(mut self, format: Format) -> Self {
        self.options.format = Some(format);
        self
    }

    /// Selects a document of YAML or properties; the first is 1. Several are merged in the order of the calls.
    pub fn document(mut self, number: NonZeroUsize) -> Self {
        self.options.documents.push(number);
        self
    }

    /// Stores the items of a nested list as the keys `NAME/0`, `NAME/1` and so on.
    pub const fn indexed_lists(mut self) -> Self {
        self.options.indexed_lists = true;
        self
    }

    /// Accepts a file that is empty.
    pub const fn allow_empty(mut self) -> Self {
        self.options.allow_empty = true;
        self
    }

    /// Replaces the default limits on the size of a file.
    pub const fn max_file_bytes(mut self, bytes: usize) -> Self {
        self.options.max_file_bytes = Some(bytes);
        self
    }

    /// Also deletes the keys with the prefix that the files lack, except those with a lease or a TTL.
    pub const fn prune(mut self) -> Self {
        self.options.prune = true;
        self
    }

    /// Also sets this JSON Schema for the prefix, in the same revision.
    pub fn schema(mut self, json: impl Into<String>) -> Self {
        self.options.schema = Some(json.into());
        self
    }

    /// Sets the [overrides](crate::SetSchema::overrides) of that schema.
    pub fn overrides(mut self, prefix: impl Into<String>) -> Self {
        self.options.overrides = Some(prefix.into());
        self
    }

    shared_options!();
}

impl IntoFuture for Import {
    type Output = Result<Report, Error>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        let Self { raw, sources, options, mode } = self;
        let invalid = |why| Error::with_reason(Reason::InvalidRequest, why);
        let run = async move {
            let read = tokio::task::spawn_blocking(move || read(options, &sources)).await;
            let (import, mut notices) = read.map_err(|error| invalid(error.to_string()))?.map_err(invalid)?;
            let cluster = import.consult(&raw).await?;
            let job = import.merge(&cluster, &mut notices).map_err(invalid)?;
            job.run(&raw, &mode, notices).await
        };
        run.boxed()
    }
}

fn read(options: ImportOptions, sources: &[Source]) -> Result<(lograft_import::Import, Notices), String> {
    let mut import = lograft_import::Import::new(options, sources.len())?;
    let mut notices = Notices::default();
    for source in sources {
        let (name, mut file): (_, Box<dyn Read>) = match source {
            Source::Text { name, text } => (name.clone(), Box::new(&text[..])),
            Source::File(path) => {
                let name = path.display().to_string();
                let file = File::open(path).map_err(|error| format!("cannot read {name}: {error}"))?;
                (name, Box::new(file))
            }
        };
        import.add_file(&name, &mut file, &mut notices)?;
    }
    Ok((import, notices))
}

/// A request to copy or move keys; see [`Client::copy`] and [`Client::rename`].
#[derive(Debug)]
#[must_use = "a request does nothing until it is awaited"]
pub struct CopyKeys {
    raw: RawClient,
    options: CopyOptions,
    mode: Mode,
}

impl CopyKeys {
    /// Treats the source and the target as prefixes.
    pub const fn prefix(mut self) -> Self {
        self.options.prefix = true;
        self
    }

    /// Also deletes the keys of the target that the source lacks, except those with a lease or a TTL.
    pub const fn prune(mut self) -> Self {
        self.options.delete = true;
        self
    }

    /// Makes the keys that have a TTL permanent.
    pub const fn permanent(mut self) -> Self {
        self.options.permanent = true;
        self
    }

    /// Lets a key with a TTL replace a permanent one, which then expires.
    pub const fn keep_ttls(mut self) -> Self {
        self.options.keep_ttls = true;
        self
    }

    shared_options!();
}

impl IntoFuture for CopyKeys {
    type Output = Result<Report, Error>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        let Self { raw, options, mode } = self;
        let run = async move {
            let mut notices = Notices::default();
            let job = options.read(&raw, &mut notices).await?;
            job.run(&raw, &mode, notices).await
        };
        run.boxed()
    }
}

impl StoreError for Error {
    fn with_reason(reason: Reason, message: String) -> Self {
        if reason == Reason::ConditionFailed {
            return Self::ConditionFailed { found: 0, message };
        }
        let cause = Cause { reason: Some(reason), ..message.into() };
        if reason == Reason::PartiallyApplied { Self::UnknownOutcome(cause) } else { Self::Invalid(cause) }
    }

    fn reason(&self) -> Option<Reason> {
        Self::reason(self)
    }

    fn is_uncertain(&self) -> bool {
        self.outcome() == Outcome::Unknown
    }
}

type Answer<'a, T> = BoxFuture<'a, Result<T, Error>>;

impl Store for RawClient {
    type Error = Error;

    fn get(&self, request: v1::GetRequest) -> Answer<'_, v1::GetResponse> {
        Self::get(self, request).boxed()
    }

    fn list(&self, request: v1::ListRequest) -> Answer<'_, v1::ListResponse> {
        Self::list(self, request).boxed()
    }

    fn txn(&self, request: v1::TxnRequest) -> Answer<'_, v1::TxnResponse> {
        Self::txn(self, request).boxed()
    }

    fn apply(&self, request: v1::ApplyRequest) -> Answer<'_, v1::ApplyResponse> {
        Self::apply(self, request).boxed()
    }

    fn schemas(&self, request: v1::SchemasRequest) -> Answer<'_, v1::SchemasResponse> {
        async move { Self::schemas(self, &request).await }.boxed()
    }

    fn list_ttls(&self, request: v1::ListTtlsRequest) -> Answer<'_, v1::ListTtlsResponse> {
        Self::list_ttls(self, request).boxed()
    }

    fn key_ttl(&self, request: v1::KeyTtlRequest) -> Answer<'_, v1::KeyTtlResponse> {
        Self::key_ttl(self, request).boxed()
    }

    fn who_am_i(&self) -> Answer<'_, v1::WhoAmIResponse> {
        Self::who_am_i(self).boxed()
    }

    fn is_irreversible(&self, request: v1::HistoryStatusRequest) -> Answer<'_, bool> {
        Self::is_irreversible(self, request).boxed()
    }
}
