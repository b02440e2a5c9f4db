//! Arguments from Python, and the tuples from which the Python layer builds its results.

use std::time::Duration;

use lograft_client::{DeleteCause, Entry, PastChange, PastValue};
use pyo3::exceptions::PyTypeError;
use pyo3::prelude::*;
use pyo3::types::{PyBytes, PyInt, PyString, PyTuple};

use crate::error::invalid;

/// Longer durations are reduced to this, so that deadlines cannot overflow.
const MAX_SECONDS: f64 = 1e10;

/// A key or value: `bytes`, or the UTF-8 of a `str`.
pub struct Data(Vec<u8>);

impl FromPyObject<'_, '_> for Data {
    type Error = PyErr;

    fn extract(object: Borrowed<'_, '_, PyAny>) -> PyResult<Self> {
        if let Ok(text) = object.cast::<PyString>() {
            return Ok(Self(match text.to_str() {
                Ok(text) => text.into(),
                Err(_) => text.call_method1("encode", ("utf-8", "surrogateescape"))?.extract()?,
            }));
        }
        if let Ok(bytes) = object.cast::<PyBytes>() {
            return Ok(Self(bytes.as_bytes().into()));
        }
        Err(PyTypeError::new_err(format!("expected str or bytes, not {}", object.get_type().name()?)))
    }
}

impl AsRef<[u8]> for Data {
    fn as_ref(&self) -> &[u8] {
        &self.0
    }
}

/// Returns the bytes that are stored for a key or value.
#[pyfunction]
pub fn encode(data: Data) -> Vec<u8> {
    data.0
}

/// A revision, id or count.
pub struct Number(pub u64);

impl FromPyObject<'_, '_> for Number {
    type Error = PyErr;

    fn extract(object: Borrowed<'_, '_, PyAny>) -> PyResult<Self> {
        let number = object.extract::<u64>();
        if number.is_err() && object.is_instance_of::<PyInt>() {
            return Err(invalid("expected an integer from 0 to 2**64 - 1"));
        }
        number.map(Self)
    }
}

pub fn limit_or_max(limit: Option<Number>) -> usize {
    limit.and_then(|limit| limit.0.try_into().ok()).unwrap_or(usize::MAX)
}

pub struct Seconds(pub Duration);

impl FromPyObject<'_, '_> for Seconds {
    type Error = PyErr;

    fn extract(object: Borrowed<'_, '_, PyAny>) -> PyResult<Self> {
        let seconds: f64 = object.extract()?;
        if seconds.is_nan() || seconds < 0.0 {
            return Err(invalid(format!("expected 0 or more seconds, not {seconds}")));
        }
        Ok(Self(Duration::from_secs_f64(seconds.min(MAX_SECONDS))))
    }
}

/// Returns the output of a future, or `None` if the timeout expires first.
pub async fn within<T>(timeout: Option<Seconds>, future: impl Future<Output = T>) -> Option<T> {
    match timeout {
        Some(Seconds(timeout)) => tokio::time::timeout(timeout, future).await.ok(),
        None => Some(future.await),
    }
}

/// Refuses options that contradict each other.
pub fn at_most_one(names: &str, are_given: &[bool]) -> PyResult<()> {
    if are_given.iter().filter(|is_given| **is_given).count() > 1 {
        return Err(invalid(format!("pass at most one of {names}")));
    }
    Ok(())
}

/// The result of a call that returns `None`. `()` would become an empty tuple.
pub const NONE: Option<()> = None;

/// The fields of `lograft.Entry`.
pub struct Row(pub Entry);

impl<'py> IntoPyObject<'py> for Row {
    type Target = PyTuple;
    type Output = Bound<'py, PyTuple>;
    type Error = PyErr;

    fn into_pyobject(self, py: Python<'py>) -> PyResult<Self::Output> {
        let Self(entry) = self;
        (
            entry.key(),
            entry.value(),
            entry.revision(),
            entry.create_revision(),
            entry.version(),
            entry.lease(),
        )
            .into_pyobject(py)
    }
}

/// The entry, and whether its value was compacted.
type PastRow = (Option<Row>, bool);

type ChangeRow = (Vec<u8>, u64, u64, Option<String>, PastRow, PastRow, Option<&'static str>, Option<String>);

pub fn past_change(change: PastChange) -> ChangeRow {
    let row = |value| match value {
        PastValue::Absent => (None, false),
        PastValue::Compacted => (None, true),
        PastValue::Present(entry) => (Some(Row(entry)), false),
    };
    (
        change.key,
        change.revision,
        change.time_ms,
        change.user,
        row(change.before),
        row(change.after),
        change.cause.map(DeleteCause::name),
        change.message,
    )
}
