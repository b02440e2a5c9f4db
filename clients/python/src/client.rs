//! The requests of a client. `python/lograft/_client.py` documents their arguments.

use std::future::pending;
use std::mem;
use std::path::PathBuf;
use std::sync::{Arc, Mutex};

use lograft_client::{Check, ClientBuilder, Ttl};
use pyo3::prelude::*;
use pyo3::types::PyString;
use tokio::sync::watch;

use crate::call::Call;
use crate::convert::{Data, Number, Row, Seconds, at_most_one, limit_or_max, past_change};
use crate::error::{invalid, raise};
use crate::feed::Feed;
use crate::hold::{Held, Hold};
use crate::import::{self, CopyOptions, FileOptions, Shared, Source};
use crate::parser::Parser;
use crate::registration::{Registration, function_check};
use crate::runtime::{Local, Runtime, lock};
use crate::txn::{Condition, Operation, add_operation};
use crate::update::Update;

/// The part of a client that each process has for itself.
struct Session {
    runtime: &'static Runtime,
    client: lograft_client::Client,
    is_closed: watch::Sender<bool>,
}

impl Session {
    fn closed(&self) -> impl Future<Output = ()> + use<> {
        let mut is_closed = self.is_closed.subscribe();
        async move {
            // A watch outlives a client that is garbage collected without being closed.
            if is_closed.wait_for(|is_closed| *is_closed).await.is_err() {
                pending::<()>().await;
            }
        }
    }
}

enum State {
    /// The background thread starts with the first request, so that a program can fork without threads until then.
    Unused,
    Open(Local<Arc<Session>>),
    Closed,
}

#[pyclass(frozen, module = "lograft._native")]
pub struct Client {
    builder: ClientBuilder,
    /// Locked only under the GIL.
    state: Mutex<State>,
}

impl Client {
    fn build(&self) -> PyResult<lograft_client::Client> {
        self.builder.clone().build().map_err(|error| invalid(error.to_string()))
    }

    fn session(&self, py: Python<'_>) -> PyResult<Arc<Session>> {
        let mut state = lock(&self.state);
        match &*state {
            State::Closed => return Err(invalid("the client is closed")),
            State::Open(session) if let Ok(session) = session.get() => return Ok(Arc::clone(session)),
            State::Open(_) | State::Unused => {}
        }
        let runtime = Runtime::current(py)?;
        let client =
            self.build()?.raw().clone().with_logger(|level, message| runtime.log.push(level, message));
        let session =
            Arc::new(Session { runtime, client: client.into(), is_closed: watch::Sender::new(false) });
        *state = State::Open(Local::new(runtime, Arc::clone(&session)));
        Ok(session)
    }
}

#[pymethods]
impl Client {
    #[new]
    fn new(
        endpoints: &str,
        token: Option<&str>,
        token_file: Option<PathBuf>,
        username: Option<&str>,
        password: Option<&str>,
        insecure_token: bool,
        ca_file: Option<PathBuf>,
        cert_file: Option<PathBuf>,
        key_file: Option<PathBuf>,
        timeout: Option<Seconds>,
        connect_timeout: Option<Seconds>,
    ) -> PyResult<Self> {
        at_most_one(
            "token, token_file and username",
            &[token.is_some(), token_file.is_some(), username.is_some()],
        )?;
        let mut builder = ClientBuilder::default().env().endpoints(endpoints);
        if let Some(token) = token {
            builder = builder.token(token);
        }
        if let Some(path) = token_file {
            builder = builder.token_file(path);
        }
        match (username, password) {
            (Some(user), Some(password)) => builder = builder.password(user, password),
            (None, None) => {}
            _ => return Err(invalid("a login needs both username and password")),
        }
        if insecure_token {
            builder = builder.insecure_token();
        }
        if let Some(path) = ca_file {
            builder = builder.ca_certificate(path);
        }
        match (cert_file, key_file) {
            (Some(certificate), Some(key)) => builder = builder.identity(certificate, key),
            (None, None) => {}
            _ => return Err(invalid("a client certificate needs both cert_file and key_file")),
        }
        if let Some(Seconds(timeout)) = timeout {
            builder = builder.timeout(timeout);
        }
        if let Some(Seconds(timeout)) = connect_timeout {
            builder = builder.connect_timeout(timeout);
        }

        let client = Self { builder, state: Mutex::new(State::Unused) };
        // Report an invalid configuration now rather than on the first request.
        client.build()?;
        Ok(client)
    }

    fn get(&self, py: Python<'_>, key: Data, revision: Option<Number>, serializable: bool) -> PyResult<Call> {
        let session = self.session(py)?;
        let mut get = session.client.get(key);
        if let Some(Number(revision)) = revision {
            get = get.at_revision(revision);
        }
        if serializable {
            get = get.serializable();
        }
        Ok(Call::start(session.runtime, async { Ok(get.await?.map(Row)) }))
    }

    fn list(
        &self,
        py: Python<'_>,
        prefix: Data,
        revision: Option<Number>,
        serializable: bool,
        limit: Option<Number>,
        keys_only: bool,
        reverse: bool,
        start_after: Option<Data>,
    ) -> PyResult<Call> {
        let session = self.session(py)?;
        let mut list = session.client.list(prefix);
        if let Some(Number(revision)) = revision {
            list = list.at_revision(revision);
        }
        if serializable {
            list = list.serializable();
        }
        if keys_only {
            list = list.keys_only();
        }
        if reverse {
            list = list.reverse();
        }
        if let Some(key) = start_after {
            list = list.start_after(key);
        }
        let limit = limit_or_max(limit);
        // The loop reads one entry beyond the limit.
        if let Ok(keys) = limit.saturating_add(1).try_into() {
            list = list.page_size(keys);
        }
        Ok(Call::start(session.runtime, async move {
            let mut rows = Vec::new();
            // Reading comes first, so that a list with limit 0 has a revision too.
            while let Some(entry) = list.next().await.transpose()?
                && rows.len() < limit
            {
                rows.push(Row(entry));
            }
            Ok((rows, list.revision()))
        }))
    }

    fn count(&self, py: Python<'_>, prefix: Data) -> PyResult<Call> {
        let session = self.session(py)?;
        Ok(Call::start(session.runtime, async move { Ok(session.client.count(prefix).await?) }))
    }

    fn history(
        &self,
        py: Python<'_>,
        key: Data,
        prefix: bool,
        user: Option<String>,
        after_revision: Option<Number>,
        limit: Option<Number>,
    ) -> PyResult<Call> {
        let session = self.session(py)?;
        let mut history = session.client.history(key).limit(limit_or_max(limit));
        if prefix {
            history = history.prefix();
        }
        if let Some(user) = user {
            history = history.user(user);
        }
        if let Some(Number(revision)) = after_revision {
            history = history.after_revision(revision);
        }
        Ok(Call::start(session.runtime, async {
            Ok(history.await?.into_iter().map(past_change).collect::<Vec<_>>())
        }))
    }

    fn set(
        &self,
        py: Python<'_>,
        key: Data,
        value: Data,
        if_revision: Option<Number>,
        if_absent: bool,
        if_value: Option<Data>,
        lease: Option<Number>,
        ttl: Option<Seconds>,
        keep_lease: bool,
        fenced_by: Option<&Hold>,
        message: &str,
    ) -> PyResult<Call> {
        at_most_one("if_revision and if_absent", &[if_revision.is_some(), if_absent])?;
        at_most_one("lease, ttl and keep_lease", &[lease.is_some(), ttl.is_some(), keep_lease])?;
        let session = self.session(py)?;
        let mut set = session.client.with_message(message).set(key, value);
        if let Some(Number(revision)) = if_revision {
            set = set.if_revision(revision);
        }
        if if_absent {
            set = set.if_absent();
        }
        if let Some(value) = if_value {
            set = set.if_value(value);
        }
        if let Some(Number(lease)) = lease {
            set = set.lease(lease);
        }
        if let Some(Seconds(ttl)) = ttl {
            set = set.ttl(ttl);
        }
        if keep_lease {
            set = set.keep_lease();
        }
        if let Some(hold) = fenced_by {
            set = hold.fence(|lock| set.fenced_by(lock))?;
        }
        Ok(Call::start(session.runtime, async move { Ok(set.await?) }))
    }

    fn delete(
        &self,
        py: Python<'_>,
        key: Data,
        if_revision: Option<Number>,
        if_value: Option<Data>,
        fenced_by: Option<&Hold>,
        message: &str,
    ) -> PyResult<Call> {
        let session = self.session(py)?;
        let mut delete = session.client.with_message(message).delete(key);
        if let Some(Number(revision)) = if_revision {
            delete = delete.if_revision(revision);
        }
        if let Some(value) = if_value {
            delete = delete.if_value(value);
        }
        if let Some(hold) = fenced_by {
            delete = hold.fence(|lock| delete.fenced_by(lock))?;
        }
        Ok(Call::start(session.runtime, async move { Ok(delete.await?) }))
    }

    fn delete_prefix(&self, py: Python<'_>, prefix: Data, message: &str) -> PyResult<Call> {
        let session = self.session(py)?;
        let client = session.client.with_message(message);
        Ok(Call::start(session.runtime, async move { Ok(client.delete_prefix(prefix).await?) }))
    }

    fn import_files(
        &self,
        py: Python<'_>,
        prefix: Data,
        sources: Vec<Source>,
        options: FileOptions,
        shared: Shared,
    ) -> PyResult<Call> {
        let session = self.session(py)?;
        let request = import::import(&session.client, prefix, sources, options, shared)?;
        Ok(Call::start(session.runtime, async move { Ok(import::report(request.await?)) }))
    }

    fn copy(
        &self,
        py: Python<'_>,
        source: Data,
        target: Data,
        is_move: bool,
        options: CopyOptions,
        shared: Shared,
    ) -> PyResult<Call> {
        let session = self.session(py)?;
        let request = import::copy(&session.client, source, target, is_move, options, shared);
        Ok(Call::start(session.runtime, async move { Ok(import::report(request.await?)) }))
    }

    fn set_schema(
        &self,
        py: Python<'_>,
        prefix: String,
        json: String,
        overrides: Option<String>,
    ) -> PyResult<Call> {
        let session = self.session(py)?;
        let mut request = session.client.set_schema(prefix, json);
        if let Some(overrides) = overrides {
            request = request.overrides(overrides);
        }
        Ok(Call::start(session.runtime, async move { Ok(request.await?) }))
    }

    fn delete_schema(&self, py: Python<'_>, prefix: String) -> PyResult<Call> {
        let session = self.session(py)?;
        Ok(Call::start(session.runtime, async move { Ok(session.client.delete_schema(prefix).await?) }))
    }

    fn schemas(&self, py: Python<'_>, prefix: Data) -> PyResult<Call> {
        let session = self.session(py)?;
        Ok(Call::start(session.runtime, async move {
            let schemas = session.client.schemas(prefix).await?.into_iter();
            Ok(schemas.map(|schema| (schema.prefix, schema.json, schema.overrides)).collect::<Vec<_>>())
        }))
    }

    fn update(&self, py: Python<'_>, key: Data, ttl: Option<Seconds>, message: &str) -> PyResult<Call> {
        let session = self.session(py)?;
        Ok(Update::start(session.runtime, session.client.with_message(message), key, ttl.map(|ttl| ttl.0)))
    }

    fn ttl(&self, py: Python<'_>, key: Data) -> PyResult<Call> {
        let session = self.session(py)?;
        Ok(Call::start(session.runtime, async move {
            Ok(match session.client.ttl(key).await? {
                Ttl::Absent => None,
                Ttl::Permanent => Some(f64::INFINITY),
                Ttl::Left(left) => Some(left.as_secs_f64()),
            })
        }))
    }

    fn renew(&self, py: Python<'_>, key: Data) -> PyResult<Call> {
        let session = self.session(py)?;
        Ok(Call::start(session.runtime, async move { Ok(session.client.renew(key).await?) }))
    }

    fn txn(
        &self,
        py: Python<'_>,
        conditions: Vec<PyRef<'_, Condition>>,
        operations: Vec<Operation>,
        fenced_by: Option<&Hold>,
        message: &str,
    ) -> PyResult<Call> {
        let session = self.session(py)?;
        let mut txn =
            operations.into_iter().try_fold(session.client.with_message(message).txn(), add_operation)?;
        for condition in conditions {
            txn = txn.when(condition.0.clone());
        }
        if let Some(hold) = fenced_by {
            txn = hold.fence(|lock| txn.fenced_by(lock))?;
        }
        Ok(Call::start(session.runtime, async move {
            let result = txn.await?;
            let rows: Vec<_> = result.entries().iter().cloned().map(Row).collect();
            Ok((result.succeeded(), result.revision(), rows))
        }))
    }

    fn watch(
        &self,
        py: Python<'_>,
        key: Data,
        prefix: bool,
        initial: bool,
        from_revision: Option<Number>,
        resume: Option<&Bound<'_, PyAny>>,
        exact: bool,
        authors: bool,
    ) -> PyResult<Call> {
        at_most_one("from_revision and resume", &[from_revision.is_some(), resume.is_some()])?;
        let session = self.session(py)?;
        let mut watch = if prefix { session.client.watch_prefix(key) } else { session.client.watch(key) };
        if initial {
            watch = watch.initial();
        }
        if let Some(Number(revision)) = from_revision {
            watch = watch.resume(revision.saturating_sub(1));
        }
        if let Some(resume) = resume {
            watch = match resume.cast::<PyString>() {
                Ok(position) => watch.resume(position.to_str()?),
                Err(_) => watch.resume(resume.extract::<Number>()?.0),
            };
        }
        if exact {
            watch = watch.exact();
        }
        if authors {
            watch = watch.authors();
        }
        Ok(Call::start(session.runtime, async move {
            let watch = watch.start().await?;
            let position = watch.position().map(ToString::to_string);
            Ok((Feed::watch(session.runtime, watch, session.closed()), position))
        }))
    }

    /// With `parses`, the call finishes only if the parser is answered.
    fn mirror(
        &self,
        py: Python<'_>,
        prefix: Data,
        overrides: Vec<String>,
        file: Option<PathBuf>,
        parses: bool,
    ) -> PyResult<(Call, Option<Parser>)> {
        let session = self.session(py)?;
        let mut request = session.client.mirror(prefix).overrides(overrides);
        if let Some(path) = file {
            request = request.file(path);
        }
        let (parser, opening) = if parses {
            let (parser, request) = Parser::attach(session.runtime, request);
            (Some(parser), request.into_future())
        } else {
            (None, request.into_future())
        };
        let call = Call::start(session.runtime, async move {
            let mirror = opening.await?;
            Ok(Feed::mirror(session.runtime, mirror, session.closed()))
        });
        Ok((call, parser))
    }

    /// `check` has its text, or `None` for a function, and its interval and timeout.
    fn register(
        &self,
        py: Python<'_>,
        key: Data,
        value: Data,
        ttl: Seconds,
        check: Option<(Option<String>, Seconds, Seconds)>,
    ) -> PyResult<Call> {
        let session = self.session(py)?;
        let mut request = session.client.register(key, value).ttl(ttl.0);
        let (function, runs) = function_check();
        if let Some((text, interval, timeout)) = check {
            let check =
                text.as_deref().map_or(Ok(function), Check::new).map_err(|error| raise(py, &error))?;
            request = request.check(check.interval(interval.0).timeout(timeout.0));
        }
        Ok(Call::start(session.runtime, async move {
            let registration = request.await?;
            Ok(Registration(Local::new(session.runtime, Arc::new(registration)), runs))
        }))
    }

    fn lease(&self, py: Python<'_>, ttl: Seconds) -> PyResult<Call> {
        let session = self.session(py)?;
        Ok(Call::start(session.runtime, async move {
            let lease = session.client.lease(ttl.0).await?;
            Ok(Hold::new(session.runtime, Held::Lease(lease)))
        }))
    }

    fn campaign(
        &self,
        py: Python<'_>,
        name: String,
        value: Data,
        slots: Number,
        ttl: Seconds,
        timeout: Option<Seconds>,
    ) -> PyResult<Call> {
        let session = self.session(py)?;
        let mut request =
            session.client.campaign(name, value).slots(slots.0.try_into().unwrap_or(u32::MAX)).ttl(ttl.0);
        if let Some(Seconds(timeout)) = timeout {
            request = request.timeout(timeout);
        }
        Ok(Call::start(session.runtime, async move {
            let lock = request.await?;
            let key = lock.key().to_owned();
            let revision = lock.revision();
            Ok((Hold::new(session.runtime, Held::Lock(lock)), key, revision))
        }))
    }

    fn leader(&self, py: Python<'_>, name: String) -> PyResult<Call> {
        let session = self.session(py)?;
        Ok(Call::start(session.runtime, async move { Ok(session.client.leader(&name).await?.map(Row)) }))
    }

    /// Ends every wait, and revokes the leases, also if the call is cancelled. Other requests in flight continue, so
    /// that their outcome is known. Returns `None` if this process has nothing to close.
    fn close(&self) -> Option<Call> {
        let State::Open(session) = mem::replace(&mut *lock(&self.state), State::Closed) else { return None };
        let session = session.get().ok()?;
        session.is_closed.send_replace(true);
        let client = session.client.clone();
        Some(Call::detached(session.runtime, async move { client.close().await }))
    }
}
