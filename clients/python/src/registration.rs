//! A registration that several Python threads can use.

use std::sync::Arc;

use pyo3::prelude::*;

use crate::call::Call;
use crate::convert::{Data, Seconds, within};
use crate::error::{Failure, stale_row};
use crate::runtime::Local;

#[pyclass(frozen, module = "lograft._native")]
pub struct Registration(pub Local<Arc<lograft_client::Registration>>);

#[pymethods]
impl Registration {
    fn stale(&self, py: Python<'_>) -> PyResult<Option<(PyErr, f64)>> {
        Ok(self.0.get()?.stale().map(|stale| stale_row(py, stale)))
    }

    fn wait(&self, timeout: Option<Seconds>) -> PyResult<Call> {
        let registration = Arc::clone(self.0.get()?);
        Ok(Call::start(self.0.runtime, async move {
            Ok(within(timeout, registration.registered()).await.ok_or(Failure::TimedOut)??)
        }))
    }

    fn update(&self, value: Data) -> PyResult<Call> {
        let registration = Arc::clone(self.0.get()?);
        Ok(Call::start(self.0.runtime, async move { Ok(registration.update(value).await?) }))
    }

    /// Returns `None` in a forked child, which leaves the key to its parent.
    fn close(&self) -> Option<Call> {
        let registration = Arc::clone(self.0.get().ok()?);
        Some(Call::detached(self.0.runtime, async move { registration.close().await }))
    }
}
