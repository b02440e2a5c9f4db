//! Where the command line ends and the node begins.

use std::time::Duration;

use lograft_os::process::raise_descriptor_limit;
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

/// Runs a node in the foreground until a signal stops it ([`signals`]); returns when it has stopped in order.
///
/// One thread runs everything but the log: for a node of this size that is faster than several, which would only hand
/// its few tasks back and forth.
///
/// # Errors
/// Why the node could not start, or had to stop.
pub(super) fn run_node(config: ServerConfig) -> anyhow::Result<()> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    let stop = signals::wait()?;
    if let Err(error) = raise_descriptor_limit() {
        warn!(%error, "the limit of file descriptors cannot be raised");
    }
    let end = runtime.block_on(async {
        let mut stop = std::pin::pin!(stop);
        let server = tokio::select! {
            biased;
            // A node with a new directory may wait for others until it is told to stop.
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
        // It is no longer certain what the disk holds, so nothing on the way out may touch it.
        ActorEnd::Halted(reason @ HaltReason::LogFailed(_)) => {
            error!("{reason}");
            logging::flush(LOG_FLUSH_TIMEOUT);
            print_stderr(&reason.to_string());
            std::process::abort();
        }
        ActorEnd::Removed(index) => {
            let why = format!(
                "this node was removed from the cluster, by entry {index}: delete its data directory"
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

/// Whoever supervises the process must not start it again.
fn permanently_removed(why: &impl ToString) -> Failure {
    Failure::new(Code::PermanentlyRemoved, why.to_string())
}
