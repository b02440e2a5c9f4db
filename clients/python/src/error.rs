//! The conversion of errors to the exceptions in `lograft._errors`.

use std::time::UNIX_EPOCH;

use lograft_client::{Error, Stale};
use pyo3::exceptions::{PyRuntimeError, PyTimeoutError};
use pyo3::import_exception;
use pyo3::prelude::*;
use pyo3::types::PyType;

macro_rules! exceptions {
    ($($class:ident),* $(,)?) => {
        $(import_exception!(lograft._errors, $class);)*

        /// Imports the classes now, because the import at their first use panics if the interpreter is exiting.
        pub fn import_classes(py: Python<'_>) {
            $(drop(py.get_type::<$class>());)*
        }
    };
}

exceptions!(
    CompactedError,
    ConditionFailedError,
    InvalidArgumentError,
    LeaseExpiredError,
    LockHeldError,
    LockLostError,
    PermissionDeniedError,
    RejectedError,
    UnavailableError,
    UnknownOutcomeError,
);

pub fn invalid(message: impl Into<String>) -> PyErr {
    InvalidArgumentError::new_err(message.into())
}

/// Why a call failed.
pub enum Failure {
    Client(Error),
    LockLost(String),
    TimedOut,
    Panicked,
}

impl From<Error> for Failure {
    fn from(error: Error) -> Self {
        Self::Client(error)
    }
}

impl Failure {
    pub fn raise(self, py: Python<'_>) -> PyErr {
        match self {
            Self::Client(error) => raise(py, &error),
            Self::LockLost(message) => LockLostError::new_err(message),
            Self::TimedOut => PyTimeoutError::new_err("the wait has timed out"),
            Self::Panicked => PyRuntimeError::new_err("a bug in lograft has aborted the call; see stderr"),
        }
    }
}

pub fn raise(py: Python<'_>, error: &Error) -> PyErr {
    let class = match error {
        Error::BadConnection(_) | Error::Failed(_) => py.get_type::<UnavailableError>(),
        Error::UnknownOutcome(_) => py.get_type::<UnknownOutcomeError>(),
        Error::Invalid(_) | Error::Decode(_) => py.get_type::<InvalidArgumentError>(),
        Error::Denied(_) => py.get_type::<PermissionDeniedError>(),
        Error::ConditionFailed { .. } => py.get_type::<ConditionFailedError>(),
        Error::LeaseExpired(cause) if cause.is_lock_lost => py.get_type::<LockLostError>(),
        Error::LeaseExpired(_) => py.get_type::<LeaseExpiredError>(),
        Error::Compacted(_) => py.get_type::<CompactedError>(),
        Error::Rejected(_) => py.get_type::<RejectedError>(),
        Error::LockHeld(_) => py.get_type::<LockHeldError>(),
    };
    match instantiate(&class, error) {
        Ok(exception) => PyErr::from_value(exception),
        Err(failure) => failure,
    }
}

/// Returns the fields of `lograft.Stale`.
pub fn stale_row(py: Python<'_>, stale: Stale) -> (PyErr, f64) {
    (raise(py, &stale.error), stale.since.duration_since(UNIX_EPOCH).unwrap_or_default().as_secs_f64())
}

fn instantiate<'py>(class: &Bound<'py, PyType>, error: &Error) -> PyResult<Bound<'py, PyAny>> {
    let exception = class.call1((error.to_string(),))?;
    if let Some(reason) = error.reason() {
        exception.setattr("reason", reason.as_str())?;
    }
    if let Some(revision) = error.oldest_revision() {
        exception.setattr("oldest_revision", revision)?;
    }
    if let Error::ConditionFailed { found, .. } = error {
        exception.setattr("found", found)?;
    }
    Ok(exception)
}
