//! An update that pauses whenever it needs a value, so that Python computes the value on the caller's thread.

use std::sync::Mutex;
use std::time::Duration;

use futures_util::FutureExt;
use futures_util::future::BoxFuture;
use lograft_client::{Client, Entry, Error};
use pyo3::prelude::*;
use tokio::sync::{mpsc, oneshot};

use crate::call::Call;
use crate::convert::{Data, Row};
use crate::error::invalid;
use crate::runtime::{Local, Runtime, lock};

type Reply = oneshot::Sender<Data>;

struct Progress {
    updating: BoxFuture<'static, Result<u64, Error>>,
    requests: mpsc::UnboundedReceiver<(Option<Entry>, Reply)>,
}

#[derive(IntoPyObject)]
enum Step {
    Written(u64),
    NeedsValue(Option<Row>, Update),
}

impl Progress {
    fn advance(mut self, runtime: &'static Runtime) -> Call {
        Call::start(runtime, async move {
            tokio::select! {
                revision = &mut self.updating => Ok(Step::Written(revision?)),
                Some((old, reply)) = self.requests.recv() => {
                    let paused = Local::new(runtime, Mutex::new(Some((self, reply))));
                    Ok(Step::NeedsValue(old.map(Row), Update(paused)))
                }
            }
        })
    }
}

/// An update that waits for its value.
#[pyclass(frozen, module = "lograft._native")]
pub struct Update(Local<Mutex<Option<(Progress, Reply)>>>);

impl Update {
    pub fn start(runtime: &'static Runtime, client: Client, key: Data, ttl: Option<Duration>) -> Call {
        let (sender, requests) = mpsc::unbounded_channel();
        let change = move |old| {
            let (reply, value) = oneshot::channel();
            // The other ends of both channels are dropped only together with this future.
            let _ = sender.send((old, reply));
            value.map(|value| value.map_err(|_| Error::Invalid("the update was abandoned".into())))
        };
        let updating = async move { client.try_update_with_ttl_async(key, ttl, change).await }.boxed();
        Progress { updating, requests }.advance(runtime)
    }
}

#[pymethods]
impl Update {
    fn propose(&self, value: Data) -> PyResult<Call> {
        let (progress, reply) =
            lock(self.0.get()?).take().ok_or_else(|| invalid("the update already has a value"))?;
        // `progress` owns the receiver.
        let _ = reply.send(value);
        Ok(progress.advance(self.0.runtime))
    }
}
