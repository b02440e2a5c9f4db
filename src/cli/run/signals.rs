//! Shutdown triggers of a node: SIGTERM, Ctrl-C, a closed terminal, or the exit of the parent process.
//!
//! SIGHUP stops the node only when its terminal has just closed. Otherwise SIGHUP reloads the TLS files ([`reload`]),
//! including in a node that has outlived its terminal.
//!
//! The first trigger starts a graceful shutdown. A further SIGTERM or Ctrl-C exits immediately. Signals are handled on
//! a dedicated thread, because the node's thread may be blocked on an unresponsive disk.
//!
//! Caveat: the process cannot exit while a thread is blocked in the kernel on a frozen disk.

use std::fs::File;
use std::future::Future;
use std::io;
use std::time::Duration;

use lograft_os::process::ignores_hangup;
use tokio::runtime::{Builder, Runtime};
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::sync::{Notify, oneshot};
use tokio::time::sleep;
use tracing::{info, warn};

use super::logging;
use lograft_server::reload;

/// Notified when the parent process has exited.
pub(crate) static PARENT_GONE: Notify = Notify::const_new();

/// How long to wait for the last log line to be written.
const LOG_FLUSH_TIMEOUT: Duration = Duration::from_millis(100);

/// How often to check whether the terminal still exists. A closing terminal sends SIGHUP immediately or not at all.
const TERMINAL_CHECK: Duration = Duration::from_secs(1);

/// If a signal ends the process, its exit code is this plus the signal's number, as in a shell.
pub(crate) const BY_SIGNAL: i32 = 128;

/// The signals that stop a node, a cluster, or the holder of a lock.
pub(crate) struct Signals {
    terminate: Signal,
    interrupt: Signal,
    /// `None` if SIGHUP is not handled.
    hangup: Option<Signal>,
}

/// Whether the process has a terminal that can send it Ctrl-C.
pub(crate) fn has_terminal() -> bool {
    File::open("/dev/tty").is_ok()
}

/// Completes shortly after the controlling terminal has closed.
async fn outlived_terminal() {
    loop {
        sleep(TERMINAL_CHECK).await;
        if !has_terminal() {
            return sleep(TERMINAL_CHECK).await;
        }
    }
}

/// Installs the signal handlers. The returned future completes on the first shutdown trigger.
///
/// # Errors
/// Fails if the handlers cannot be installed.
pub(crate) fn wait() -> io::Result<impl Future<Output = ()>> {
    let runtime = Builder::new_current_thread().enable_all().build()?;
    let signals = {
        let _entered = runtime.enter();
        Signals::install()?
    };
    let (stop, stopped) = oneshot::channel();
    let had_terminal = has_terminal();
    let waiting = move || run(&runtime, signals, had_terminal, stop);
    std::thread::Builder::new().name("lograft-signals".to_owned()).spawn(waiting)?;
    Ok(async {
        // The signal thread runs until the process exits.
        let _ = stopped.await;
    })
}

fn run(runtime: &Runtime, mut signals: Signals, had_terminal: bool, stop: oneshot::Sender<()>) {
    let second = runtime.block_on(async {
        let by_hand = tokio::select! {
            kind = signals.stopping(had_terminal) => {
                info!(signal = name(kind), "received signal; shutting down");
                kind != SignalKind::hangup()
            }
            () = PARENT_GONE.notified() => {
                info!("stdin closed: the parent process has exited; shutting down");
                false
            }
        };
        // The receiver has been dropped if the node failed to start.
        let _ = stop.send(());
        if !by_hand {
            // Service managers send SIGHUP and SIGTERM together, so the first SIGTERM after a SIGHUP must not force an
            // exit.
            signals.by_hand().await;
        }
        signals.by_hand().await
    });
    warn!(signal = name(second), "received a second signal; exiting immediately");
    logging::flush(LOG_FLUSH_TIMEOUT);
    std::process::exit(BY_SIGNAL + second.as_raw_value());
}

impl Signals {
    /// Listens for SIGTERM and Ctrl-C.
    pub(crate) fn without_hangup() -> io::Result<Self> {
        let terminate = signal(SignalKind::terminate())?;
        let interrupt = signal(SignalKind::interrupt())?;
        Ok(Self { terminate, interrupt, hangup: None })
    }

    /// Listens for SIGTERM, Ctrl-C and SIGHUP. An ignored SIGHUP, as under `nohup`, stays ignored.
    pub(crate) fn install() -> io::Result<Self> {
        let hangup = if ignores_hangup() { None } else { Some(signal(SignalKind::hangup())?) };
        Ok(Self { hangup, ..Self::without_hangup()? })
    }

    pub(crate) fn forget_hangup(&mut self) {
        self.hangup = None;
    }

    /// Waits for the first shutdown signal, reloading the TLS files on any other SIGHUP.
    async fn stopping(&mut self, mut had_terminal: bool) -> SignalKind {
        loop {
            let kind = tokio::select! {
                biased;
                kind = self.any() => kind,
                () = outlived_terminal(), if had_terminal => {
                    had_terminal = false;
                    continue;
                }
            };
            if kind != SignalKind::hangup() || had_terminal && !has_terminal() {
                return kind;
            }
            info!("received SIGHUP; reloading TLS files");
            reload::trigger();
        }
    }

    pub(crate) async fn any(&mut self) -> SignalKind {
        let hangup = async {
            match &mut self.hangup {
                Some(hangup) => hangup.recv().await,
                None => std::future::pending().await,
            }
        };
        tokio::select! {
            _ = self.terminate.recv() => SignalKind::terminate(),
            _ = self.interrupt.recv() => SignalKind::interrupt(),
            _ = hangup => SignalKind::hangup(),
        }
    }

    async fn by_hand(&mut self) -> SignalKind {
        tokio::select! {
            _ = self.terminate.recv() => SignalKind::terminate(),
            _ = self.interrupt.recv() => SignalKind::interrupt(),
        }
    }
}

fn name(kind: SignalKind) -> &'static str {
    match kind {
        kind if kind == SignalKind::terminate() => "SIGTERM",
        kind if kind == SignalKind::interrupt() => "SIGINT",
        _ => "SIGHUP",
    }
}
