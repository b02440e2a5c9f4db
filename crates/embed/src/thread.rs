//! The thread that runs a node.
//!
//! It has its own runtime, so the application cannot delay heartbeats by blocking, and every task and blocking thread
//! of the node ends with it.

use std::any::Any;
use std::net::SocketAddr;
use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::thread::{self, JoinHandle};

use lograft_actor::ActorEnd;
use lograft_config::ServerConfig;
use lograft_os::threads;
use lograft_server::data_dir::DataDirError;
use lograft_server::server::{KeptLock, Server, StartError, serve_observed};
use tokio::sync::{Notify, mpsc, watch};

use crate::Error;

/// As much as the main thread has, on which `lograft serve` runs its node.
const STACK_BYTES: usize = 8 << 20;

/// A running node. Dropping it stops the node as a crash would, and joins the thread.
#[derive(Debug)]
pub struct NodeThread {
    signals: Arc<Signals>,
    end: watch::Receiver<Option<Result<ActorEnd, Error>>>,
    thread: Option<JoinHandle<()>>,
}

#[derive(Debug, Default)]
struct Signals {
    stop: Notify,
    kill: Notify,
}

impl NodeThread {
    /// Starts a node, and returns it with its client addresses when it serves.
    ///
    /// # Errors
    /// Fails if the node cannot start. Nothing is left running.
    pub async fn start(mut config: ServerConfig) -> Result<(Self, Vec<SocketAddr>), Error> {
        config.notifies_systemd = false;
        let signals = Arc::<Signals>::default();
        let received = Arc::clone(&signals);
        let (report_end, end) = watch::channel(None);
        let (report_serving, mut serving) = mpsc::channel(1);

        let builder = thread::Builder::new().name("lograft-node".to_owned()).stack_size(STACK_BYTES);
        let thread = builder.spawn(move || {
            // No thread may write to the data directory once another node can lock it.
            let lock = KeptLock::default();
            let end = threads::scope(|| {
                catch_unwind(AssertUnwindSafe(|| run(config, &lock, &received, report_serving)))
            });
            drop(lock);
            report_end.send_replace(Some(end.unwrap_or_else(|panic| Err(panic_error(&*panic)))));
        });
        let node = Self { signals, end, thread: Some(thread.map_err(Error::start)?) };

        match serving.recv().await {
            Some(addresses) => Ok((node, addresses)),
            None => Err(node.ended().await.expect_err("only a failure should end a node before it serves")),
        }
    }

    /// Begins a graceful shutdown.
    pub fn begin_stop(&self) {
        self.signals.stop.notify_one();
    }

    /// Waits until the node and its runtime have ended.
    ///
    /// # Errors
    /// Fails if the node has panicked, or could not start again for a repair.
    pub async fn ended(&self) -> Result<ActorEnd, Error> {
        let mut reports = self.end.clone();
        let end = reports.wait_for(Option::is_some).await.ok().and_then(|end| (*end).clone());
        end.expect("the thread should report its end")
    }
}

impl Drop for NodeThread {
    fn drop(&mut self) {
        // A graceful shutdown would wait for clients whose tasks run on the thread that is blocked here.
        self.signals.kill.notify_one();
        if let Some(thread) = self.thread.take() {
            // The thread catches its panics.
            let _ = thread.join();
        }
    }
}

fn run(
    config: ServerConfig,
    lock: &KeptLock,
    signals: &Signals,
    serving: mpsc::Sender<Vec<SocketAddr>>,
) -> Result<ActorEnd, Error> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build().map_err(Error::start)?;
    let on_serving = move |server: &Server| {
        // Only the first start is awaited. A repair keeps the addresses.
        let _ = serving.try_send(server.client_addresses().to_vec());
    };
    let served =
        serve_observed(config, Box::pin(signals.stop.notified()), lock.clone(), Box::new(on_serving));
    let end = runtime.block_on(async {
        tokio::select! {
            end = served => end,
            () = signals.kill.notified() => Ok(ActorEnd::ShutDown),
        }
    });
    if matches!(end, Err(StartError::DataDir(DataDirError::Removed { .. }))) {
        return Err(Error::Removed);
    }
    end.map_err(Error::start)
}

fn panic_error(panic: &(dyn Any + Send)) -> Error {
    let literal = panic.downcast_ref::<&str>().copied();
    let formatted = panic.downcast_ref::<String>().map(String::as_str);
    Error::Halted(format!("panic: {}", literal.or(formatted).unwrap_or("no message")))
}
