//! The conversion of errors to the exceptions in `lograft._errors`.

use lograft_client::Error;
use pyo3::exceptions::{PyRuntimeError, PyTimeoutError};
use pyo3::import_exception;
use pyo3::prelude::*;

import_exception!(lograft._errors, CompactedError);
import_exception!(lograft._errors, ConditionFailedError);
import_exception!(lograft._errors, InvalidArgumentError);
import_exception!(lograft._errors, LeaseExpiredError);
import_exception!(lograft._errors, LockHeldError);
import_exception!(lograft._errors, LockLostError);
import_exception!(lograft._errors, PermissionDeniedError);
import_exception!(lograft._errors, RejectedError);
import_exception!(lograft._errors, UnavailableError);
import_exception!(lograft._errors, UnknownOutcomeError);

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
    /// The client reports a lost lock as an expired lease, so only the request distinguishes the two.
    pub fn new(error: Error, needs_lock: bool) -> Self {
        if needs_lock && let Error::LeaseExpired(cause) = error {
            return Self::LockLost(cause.message);
        }
        Self::Client(error)
    }

    pub fn raise(self, py: Python<'_>) -> PyErr {
        match self {
            Self::Client(error) => raise(py, &error),
            Self::LockLost(message) => LockLostError::new_err(message),
            Self::TimedOut => PyTimeoutError::new_err("no change arrived before the timeout"),
            Self::Panicked => PyRuntimeError::new_err("a bug in lograft has aborted the call; see stderr"),
        }
    }
}

pub fn raise(py: Python<'_>, error: &Error) -> PyErr {
    let class = match error {
        Error::BadConnection(_) | Error::Failed(_) => UnavailableError::new_err,
        Error::UnknownOutcome(_) => UnknownOutcomeError::new_err,
        Error::Invalid(_) | Error::Decode(_) => InvalidArgumentError::new_err,
        Error::Denied(_) => PermissionDeniedError::new_err,
        Error::ConditionFailed { .. } => ConditionFailedError::new_err,
        Error::LeaseExpired(_) => LeaseExpiredError::new_err,
        Error::Compacted(_) => CompactedError::new_err,
        Error::Rejected(_) => RejectedError::new_err,
        Error::LockHeld(_) => LockHeldError::new_err,
    };
    let exception = class(error.to_string());
    add_details(exception.value(py), error).err().unwrap_or(exception)
}

fn add_details(exception: &Bound<'_, PyAny>, error: &Error) -> PyResult<()> {
    if let Some(reason) = error.reason() {
        exception.setattr("reason", reason.as_str())?;
    }
    if let Some(revision) = error.oldest_revision() {
        exception.setattr("oldest_revision", revision)?;
    }
    if let Error::ConditionFailed { found, .. } = error {
        exception.setattr("found", found)?;
    }
    Ok(())
}
