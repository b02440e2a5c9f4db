//! Runs the server for `lograft serve`, and maps the way it stops to an exit code.

use std::time::Duration;

use lograft_os::process::{raise_descriptor_limit, release_free_memory};
use tracing::{error, warn};

use lograft_actor::ActorEnd;
use lograft_config::ServerConfig;
use lograft_node::HaltReason;
use lograft_server::server::systemd;
use lograft_server::server::{Server, StartError};

use super::exit::{Code, Failure, print_stderr};
use super::{logging, signals};

/// How long to wait for the last log lines to be written before the process aborts.
const LOG_FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// How often free memory is returned to the operating system.
const MEMORY_RELEASE_INTERVAL: Duration = Duration::from_secs(2);

/// Runs a node in the foreground until a signal stops it ([`signals`]); returns after a graceful shutdown.
///
/// The node uses a single-threaded runtime. With so few tasks, that is faster than handing them between threads.
///
/// # Errors
/// Fails if the node cannot start, or halts on an error.
pub(super) fn run_node(config: ServerConfig) -> anyhow::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let stop = signals::wait()?;
    if let Err(error) = raise_descriptor_limit() {
        warn!(%error, "cannot raise the file descriptor limit");
    }
    // The allocator has a heap for each thread, so this must run on the actor's thread.
    runtime.spawn(async {
        loop {
            tokio::time::sleep(MEMORY_RELEASE_INTERVAL).await;
            release_free_memory();
        }
    });
    let end = runtime.block_on(async {
        let mut stop = std::pin::pin!(stop);
        let server = tokio::select! {
            biased;
            // A node with a new data directory may wait for its peers indefinitely, so startup must be interruptible.
            () = &mut stop => return Ok(ActorEnd::ShutDown),
            server = Server::start(config) => server.map_err(start_failure)?,
        };
        let addresses: Vec<_> = server.client_addresses().iter().map(ToString::to_string).collect();
        systemd::ready(&format!("listening for clients at {}", addresses.join(", ")));
        let stop = async {
            stop.await;
            systemd::stopping();
        };
        anyhow::Ok(server.run(stop).await)
    })?;
    match end {
        ActorEnd::ShutDown => Ok(()),
        // The on-disk state is unknown after a log failure, so abort without running cleanup that could write to it.
        ActorEnd::Halted(reason @ HaltReason::LogFailed(_)) => {
            error!("{reason}");
            logging::flush(LOG_FLUSH_TIMEOUT);
            print_stderr(&reason.to_string());
            std::process::abort();
        }
        ActorEnd::Removed(index) => {
            let why = format!(
                "this node was removed from the cluster at log index {index}: delete its data directory"
            );
            Err(permanently_removed(&why).into())
        }
        ActorEnd::Halted(
            reason @ (HaltReason::Outdated { .. } | HaltReason::Displaced(_) | HaltReason::DirectoryLost(_)),
        ) => Err(permanently_removed(&reason).into()),
        ActorEnd::Halted(reason) => Err(reason.into()),
    }
}

fn start_failure(error: StartError) -> anyhow::Error {
    match error {
        StartError::Removed { .. } | StartError::Outdated { .. } | StartError::Displaced { .. } => {
            permanently_removed(&error).into()
        }
        error => error.into(),
    }
}

/// A failure whose exit code means that the service manager must not restart the node.
fn permanently_removed(why: &impl ToString) -> Failure {
    Failure::new(Code::PermanentlyRemoved, why.to_string())
}
