//! A mirror with a parser. It follows a plain mirror, and takes over only the states that the parser accepts.

use std::collections::BTreeSet;
use std::fmt;
use std::future::ready;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use lograft_types::mismatch::Mismatch;
use serde::de::DeserializeOwned;
use tokio::sync::watch;

use super::{Mirror, MirrorRequest, Snapshot, State};
use crate::lifetime::Task;
use crate::retry::Retry;
use crate::{Entry, Error};

/// How many of the changed keys a rejection names.
const NAMED_KEYS: usize = 5;

type Parse<T> = Box<dyn FnMut(Snapshot) -> BoxFuture<'static, Result<T, String>> + Send>;

impl MirrorRequest {
    /// Deserializes each state once, like [`Snapshot::nested`], and keeps the last one that was valid.
    ///
    /// ```no_run
    /// #[derive(serde::Deserialize)]
    /// struct Settings {
    ///     limit: u32,
    /// }
    ///
    /// # async fn example(client: lograft_client::Client) -> Result<(), lograft_client::Error> {
    /// let settings = client.mirror("app/").file("app.mirror").parse::<Settings>().await?;
    /// println!("the limit is {}", settings.value().limit);
    /// # Ok(()) }
    /// ```
    ///
    /// An invalid state is logged with its revision and field, but without values, and [`Mirror::rejection`] reports it.
    /// The [file](Self::file) keeps the last valid state too. If neither the keys nor the file are valid, opening fails
    /// with [`Error::Decode`].
    pub fn parse<T: DeserializeOwned + Send + 'static>(self) -> ParseRequest<T> {
        self.parse_with(|snapshot| ready(deserialize(&snapshot)))
    }

    /// Like [`Self::parse`], with any function. Its error is logged, so it should not quote a value. It must not block
    /// its thread, and later states wait for it.
    pub fn parse_with<T, F>(self, mut parse: impl FnMut(Snapshot) -> F + Send + 'static) -> ParseRequest<T>
    where
        F: Future<Output = Result<T, String>> + Send + 'static,
    {
        let parse = move |snapshot| {
            let parsing = catch_unwind(AssertUnwindSafe(|| parse(snapshot)));
            let parsed = async { AssertUnwindSafe(parsing?).catch_unwind().await };
            parsed.map(|parsed| parsed.unwrap_or_else(|_| Err("the parser has panicked".to_owned()))).boxed()
        };
        ParseRequest { request: self, parse: Box::new(parse) }
    }
}

/// A request for a [`Mirror`] with a parser; see [`MirrorRequest::parse`].
#[must_use = "a request does nothing until it is awaited"]
pub struct ParseRequest<T> {
    request: MirrorRequest,
    parse: Parse<T>,
}

impl<T: Send + Sync + 'static> ParseRequest<T> {
    async fn open(self) -> Result<Mirror<T>, Error> {
        let Self { request, mut parse } = self;
        let log = Retry::new(&request.raw, "mirror of", &request.prefix);
        let (source, file) = request.start().await?;
        let (latest, version) = {
            let state = source.state.borrow();
            (state.snapshot.clone(), state.version)
        };

        let mut state = match parse(latest.clone()).await {
            Ok(value) => State::new(latest, value),
            Err(why) => {
                let error = rejection(&latest, &why, None);
                let Some(file) = &file else { return Err(error) };
                let Some(saved) = file.read_beside(&latest).await else { return Err(error) };
                let Ok(value) = parse(saved.clone()).await else { return Err(error) };

                let error = rejection(&latest, &why, Some(&saved));
                log.warn(&format!("opened from its file: {error}"));
                State { rejection: Some((latest.revision, error)), ..State::new(saved, value) }
            }
        };
        copy_status(&source.state.borrow(), &mut state);

        let (sender, state) = watch::channel(state);
        let behind = Arc::clone(&source.behind);
        let task = Task(tokio::spawn(follow(source, version, parse, sender, log)));
        Ok(Mirror::new(state, behind, task).keep_in(file).await)
    }
}

impl<T: Send + Sync + 'static> IntoFuture for ParseRequest<T> {
    type Output = Result<Mirror<T>, Error>;
    type IntoFuture = BoxFuture<'static, Self::Output>;

    fn into_future(self) -> Self::IntoFuture {
        self.open().boxed()
    }
}

impl<T> fmt::Debug for ParseRequest<T> {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        formatter.debug_struct("ParseRequest").field("request", &self.request).finish_non_exhaustive()
    }
}

/// Parses each version of `source` after `parsed_version`, until it is closed.
async fn follow<T>(
    mut source: Mirror,
    mut parsed_version: u64,
    mut parse: Parse<T>,
    target: watch::Sender<State<T>>,
    log: Retry,
) {
    loop {
        let (latest, version) = {
            let state = source.state.borrow_and_update();
            (state.snapshot.clone(), state.version)
        };
        let mut parsed = None;
        if version != parsed_version {
            tokio::select! {
                result = parse(latest.clone()) => parsed = Some(result),
                () = forward_status(source.state.clone(), &target) => return,
            }
        }
        parsed_version = version;

        let was_rejected = target.borrow().rejection.is_some();
        let parsed = match parsed {
            Some(Err(why)) => {
                let error = rejection(&latest, &why, Some(&target.borrow().snapshot));
                log.warn(&format!("keeping the last valid state: {error}"));
                Some(Err(error))
            }
            Some(Ok(value)) => {
                if was_rejected {
                    log.info(&format!("revision {} is valid again", latest.revision));
                }
                Some(Ok(value))
            }
            None => None,
        };

        target.send_modify(|state| {
            copy_status(&source.state.borrow(), state);
            match (parsed, &mut state.rejection) {
                (Some(Ok(value)), _) => {
                    state.snapshot = latest;
                    state.value = Arc::new(value);
                    state.rejection = None;
                    state.version += 1;
                }
                (Some(Err(error)), rejection) => *rejection = Some((latest.revision, error)),
                (None, Some((revision, _))) => *revision = latest.revision,
                (None, None) => state.snapshot = latest,
            }
        });
        if source.state.changed().await.is_err() {
            return;
        }
    }
}

/// Keeps a slow parser from hiding an outage or a denial. Returns once `source` is closed.
pub(super) async fn forward_status<T>(mut source: watch::Receiver<State>, target: &watch::Sender<State<T>>) {
    while source.changed().await.is_ok() {
        target.send_modify(|state| copy_status(&source.borrow(), state));
    }
}

fn copy_status<T>(source: &State, target: &mut State<T>) {
    target.error.clone_from(&source.error);
    target.current_at = source.current_at;
}

/// Describes a rejection, with the keys that have changed since the last valid state.
fn rejection(rejected: &Snapshot, why: &str, valid: Option<&Snapshot>) -> Error {
    let mut message = format!("revision {} is invalid: {why}", rejected.revision);
    if let Some(valid) = valid {
        let contents = |entry: &Entry| (entry.clone().into_value(), entry.value_type().kind());
        let differs = |key: &&[u8]| rejected.get(key).map(contents) != valid.get(key).map(contents);
        let changed: BTreeSet<_> =
            rejected.iter().chain(valid.iter()).map(Entry::key).filter(differs).collect();
        let mut names: Vec<_> =
            changed.iter().take(NAMED_KEYS).map(|key| key.escape_ascii().to_string()).collect();
        if changed.len() > NAMED_KEYS {
            names.push(format!("{} more", changed.len() - NAMED_KEYS));
        }
        if !names.is_empty() {
            message += &format!(" (changed since revision {}: {})", valid.revision, names.join(", "));
        }
    } else {
        message += &format!(" (no earlier state of {} is known)", rejected.prefix.escape_ascii());
    }
    Error::Decode(message)
}

fn deserialize<T: DeserializeOwned>(snapshot: &Snapshot) -> Result<T, String> {
    let document = snapshot.document().map_err(|error| error.to_string())?;
    snapshot.deserialize(&document).map_err(|error| {
        let problem = match error.inner() {
            name @ (Mismatch::MissingField(_) | Mismatch::UnknownField(_)) => name.to_string(),
            Mismatch::InvalidType { expected, .. } => format!("expected {expected}"),
            // These may quote the value.
            Mismatch::UnknownVariant(_) | Mismatch::Other(_) => "its type rejects the value".to_owned(),
        };

        // The path may continue into a value that is JSON.
        let mut field = Vec::new();
        let mut part = Some(&document);
        for segment in error.path() {
            let Some(collection) = part.filter(|part| part.text().is_none()) else { break };
            let name = segment.to_string();
            part = collection.get(name.trim_matches(['[', ']']));
            field.push(name);
        }
        if field.is_empty() { problem } else { format!("{}: {problem}", field.join(".")) }
    })
}
