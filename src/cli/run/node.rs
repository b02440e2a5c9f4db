//! Runs the server for `lograft serve`, and maps the way it stops to an exit code.

use std::time::Duration;

use futures_util::future::FutureExt;
use lograft_os::huge_pages;
use lograft_os::process::{
    anonymous_bytes, conserve_memory, cpu_time, fill_pages_in_order, raise_descriptor_limit,
    release_free_memory, release_in_small_pieces,
};
use tokio::runtime::Runtime;
use tracing::{error, info, warn};

use lograft_actor::ActorEnd;
use lograft_admission::memory::detect_budget;
use lograft_config::{LogFormat, ServerConfig};
use lograft_node::HaltReason;
use lograft_server::data_dir::DataDirError;
use lograft_server::etcd_log::REMOVED;
use lograft_server::server::{StartError, serve};
use lograft_storage::Directory;
use lograft_storage::etcd_layout::Database;

use super::{logging, signals};
use crate::cli::DEBUG_BUILD_NOTE;
use crate::cli::exit::{Code, Failure, print_stderr};

/// How long to wait for the last log lines to be written before the process aborts.
const LOG_FLUSH_TIMEOUT: Duration = Duration::from_secs(1);

/// How often free memory is returned to the operating system, and the use of huge pages is decided.
const MEMORY_INTERVAL: Duration = Duration::from_secs(1);

/// A node is busy if it uses this much CPU time in that interval.
const BUSY_TIME: Duration = Duration::from_millis(250);

/// Below this memory limit, the allocator must not hold memory in reserve.
const SMALL_LIMIT_BYTES: u64 = 1 << 30;

/// Adapts the allocator to the memory limit of the process.
pub(crate) fn tune_allocator(max_memory_bytes: Option<u64>) {
    fill_pages_in_order();
    release_in_small_pieces();
    if (1..SMALL_LIMIT_BYTES).contains(&detect_budget(max_memory_bytes).limit_bytes) {
        conserve_memory();
    }
}

/// Runs a node in the foreground until a signal stops it ([`signals`]); returns after a graceful shutdown.
///
/// The node uses a single-threaded runtime. With so few tasks, that is faster than handing them between threads.
///
/// # Errors
/// Fails if the node cannot start, or halts on an error.
pub(crate) fn run_node(config: ServerConfig) -> anyhow::Result<()> {
    let stop = signals::wait()?.boxed();
    if cfg!(debug_assertions) {
        info!("{DEBUG_BUILD_NOTE}");
    }
    if let Err(error) = raise_descriptor_limit() {
        warn!(%error, "cannot raise the file descriptor limit");
    }
    tune_allocator(config.limits.max_memory_bytes);
    huge_pages::manage();
    let exits_cleanly = config.policies.exits_cleanly_if_removed;
    // After a fatal line, Bitnami's script deletes the data directory. A refused takeover must leave it to etcd.
    let logs_fatal =
        config.log_format == LogFormat::Json && Database::find(&config.data_dir) != Database::Etcd;
    // The runtime must outlive the abort below: dropping it would wait for a disk that may have failed.
    let runtime = new_runtime()?;
    let data_dir = config.data_dir.clone();
    let result = runtime.block_on(serve(config, stop));
    // Only an empty node is refused in this way, so it has nothing to lose, unless it has set files aside.
    if logs_fatal
        && matches!(result, Err(StartError::NotAwaited(_)))
        && !Directory::has_replaced_files(&data_dir)
    {
        logging::fatal_json("this node cannot be a member of its cluster with this data directory");
    }
    let end = match result {
        Ok(end) => end,
        Err(error @ StartError::DataDir(DataDirError::Removed { .. })) if exits_cleanly => {
            warn!(error = REMOVED, "{error}");
            return Ok(());
        }
        Err(StartError::DataDir(error)) if error.is_permanent() => {
            return Err(permanently_removed(&error).into());
        }
        Err(error) => return Err(error.into()),
    };
    match end {
        ActorEnd::ShutDown | ActorEnd::Corrupt(_) | ActorEnd::Replaced => Ok(()),
        // The on-disk state is unknown after a log failure, so abort without running cleanup that could write to it.
        ActorEnd::Halted(reason @ HaltReason::LogFailed(_)) => {
            error!("{reason}");
            logging::flush(LOG_FLUSH_TIMEOUT);
            print_stderr(&reason.to_string());
            std::process::abort();
        }
        ActorEnd::Removed(_) if exits_cleanly => {
            warn!(error = REMOVED, "this node was removed from the cluster: delete its data directory");
            Ok(())
        }
        ActorEnd::Removed(index) => {
            let why = format!(
                "this node was removed from the cluster at log index {index}: delete its data directory"
            );
            Err(permanently_removed(&why).into())
        }
        ActorEnd::Halted(
            reason @ (HaltReason::Outdated { .. }
            | HaltReason::Displaced(_)
            | HaltReason::Dismissed(_)
            | HaltReason::DirectoryLost(_)),
        ) => Err(permanently_removed(&reason).into()),
        ActorEnd::Halted(reason) => Err(reason.into()),
    }
}

fn new_runtime() -> std::io::Result<Runtime> {
    let runtime = tokio::runtime::Builder::new_current_thread().enable_all().build()?;
    // The allocator has a heap for each thread, so this must run on the actor's thread.
    runtime.spawn(async {
        loop {
            let before = cpu_time();
            tokio::time::sleep(MEMORY_INTERVAL).await;
            huge_pages::adapt(anonymous_bytes(), cpu_time() - before >= BUSY_TIME);
            release_free_memory();
        }
    });
    Ok(runtime)
}

/// A failure whose exit code means that the service manager must not restart the node.
fn permanently_removed(why: &impl ToString) -> Failure {
    Failure::new(Code::PermanentlyRemoved, why.to_string())
}
