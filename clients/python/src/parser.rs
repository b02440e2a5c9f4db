//! The parser of a mirror. Rust never calls Python, so a Python thread waits for each state and answers it.

use std::sync::Arc;

use lograft_client::{MirrorRequest, ParseRequest};
use pyo3::prelude::*;
use tokio::sync::{Mutex, mpsc, oneshot};

use crate::call::Call;
use crate::feed::Snapshot;
use crate::runtime::{Local, Runtime};

type Reply = oneshot::Sender<Result<(), String>>;

struct Requests {
    receiver: mpsc::UnboundedReceiver<(lograft_client::Snapshot, Reply)>,
    unanswered: Option<Reply>,
}

#[pyclass(frozen, module = "lograft._native")]
pub struct Parser(Local<Arc<Mutex<Requests>>>);

impl Parser {
    /// Adds a parser to a request. Python keeps the parsed value.
    pub fn attach(runtime: &'static Runtime, request: MirrorRequest) -> (Self, ParseRequest<()>) {
        let (sender, receiver) = mpsc::unbounded_channel();
        let request = request.parse_with(move |snapshot| {
            let (reply, answer) = oneshot::channel();
            // If the thread has ended, so has the reply.
            let _ = sender.send((snapshot, reply));
            async { answer.await.unwrap_or_else(|_| Err("the parser has stopped".to_owned())) }
        });
        (Self(Local::new(runtime, Arc::new(Mutex::new(Requests { receiver, unanswered: None })))), request)
    }
}

#[pymethods]
impl Parser {
    /// Answers the last state, and waits for the next. That is `None` once the mirror has ended.
    fn next(&self, failure: Option<String>) -> PyResult<Call> {
        let requests = Arc::clone(self.0.get()?);
        Ok(Call::start(self.0.runtime, async move {
            let mut requests = requests.lock().await;
            if let Some(reply) = requests.unanswered.take() {
                // The mirror may have ended.
                let _ = reply.send(failure.map_or(Ok(()), Err));
            }
            let Some((snapshot, reply)) = requests.receiver.recv().await else { return Ok(None) };
            requests.unanswered = Some(reply);
            Ok(Some(Snapshot(snapshot)))
        }))
    }
}
