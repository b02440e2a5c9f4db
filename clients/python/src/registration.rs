//! A registration that several Python threads can use.

use std::sync::Arc;

use lograft_client::Check;
use pyo3::prelude::*;
use tokio::sync::watch;

use crate::call::Call;
use crate::convert::{Data, Seconds, within};
use crate::error::{Failure, stale_row};
use crate::runtime::Local;

/// The runs of a check that is a Python function. Rust never calls Python, so Python waits for each run and answers it.
pub struct Runs {
    /// The number of the latest run.
    requested: watch::Receiver<u64>,
    /// The number of the last run that was answered, and why it has failed.
    answered: watch::Sender<(u64, Option<String>)>,
}

pub fn function_check() -> (Check, Runs) {
    let (requests, requested) = watch::channel(0);
    let (answered, answers) = watch::channel((0, None));
    let check = Check::function(move || {
        requests.send_modify(|run| *run += 1);
        let run = *requests.borrow();
        let mut answers = answers.clone();
        async move {
            let answer = answers.wait_for(|(answered, _)| *answered == run).await;
            answer.map_err(|error| error.to_string())?.1.clone().map_or(Ok(()), Err)
        }
    });
    (check, Runs { requested, answered })
}

#[pyclass(frozen, module = "lograft._native")]
pub struct Registration(pub Local<Arc<lograft_client::Registration>>, pub Runs);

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

    /// Answers the run `last`, and waits for the number of a later one. That is 0 once the registration has ended.
    fn next_run(&self, last: u64, failure: Option<String>) -> PyResult<Call> {
        self.0.get()?;
        self.1.answered.send_replace((last, failure));
        let mut requested = self.1.requested.clone();
        Ok(Call::start(self.0.runtime, async move {
            Ok(requested.wait_for(|run| *run > last).await.map_or(0, |run| *run))
        }))
    }

    /// Returns `None` in a forked child.
    fn drain(&self, time: Seconds) -> Option<Call> {
        let registration = Arc::clone(self.0.get().ok()?);
        Some(Call::detached(self.0.runtime, async move {
            registration.drain(time.0).await;
            Ok(())
        }))
    }

    /// Returns `None` in a forked child, which leaves the key to its parent.
    fn close(&self) -> Option<Call> {
        let registration = Arc::clone(self.0.get().ok()?);
        Some(Call::detached(self.0.runtime, async move { registration.close().await }))
    }
}
