//! What tells a node to stop: SIGTERM, Ctrl-C, or the end of the terminal or of the process that started it.
//!
//! SIGHUP stops it only when its terminal ends. Otherwise it takes its files again, as other servers do ([`reload`]), also
//! if it has outlived its terminal.
//!
//! The first of them stops the node in order. After that, another SIGTERM or Ctrl-C ends the process at once. A thread
//! of its own waits for them, because the node's thread may be waiting for a disk that does not respond.
//!
//! Caveat: while a thread waits for a frozen disk inside the kernel, the process cannot end.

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

/// Notified when the process that started this one is gone.
pub(super) static PARENT_GONE: Notify = Notify::const_new();

/// How long to wait for the last log line to be written.
const LOG_FLUSH_TIMEOUT: Duration = Duration::from_millis(100);

/// How often to look whether the terminal is still there. SIGHUP comes at once when it ends, or not at all.
const TERMINAL_CHECK: Duration = Duration::from_secs(1);

/// If a signal ends the process, its exit code is this plus the signal's number, as in a shell.
const BY_SIGNAL: i32 = 128;

/// The signals that stop a node, a cluster, or the holder of a lock.
pub(super) struct Signals {
    terminate: Signal,
    interrupt: Signal,
    /// `None` if nobody listens for it.
    hangup: Option<Signal>,
}

/// Whether the process has a terminal that can send it Ctrl-C.
pub(super) fn has_terminal() -> bool {
    File::open("/dev/tty").is_ok()
}

/// Returns a while after the end of the terminal.
async fn outlived_terminal() {
    loop {
        sleep(TERMINAL_CHECK).await;
        if !has_terminal() {
            return sleep(TERMINAL_CHECK).await;
        }
    }
}

/// Begins to wait. The future completes with the first signal that stops the node.
///
/// # Errors
/// The handlers cannot be installed.
pub(super) fn wait() -> io::Result<impl Future<Output = ()>> {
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
        // The thread ends with the process.
        let _ = stopped.await;
    })
}

fn run(runtime: &Runtime, mut signals: Signals, had_terminal: bool, stop: oneshot::Sender<()>) {
    let second = runtime.block_on(async {
        let by_hand = tokio::select! {
            kind = signals.stopping(had_terminal) => {
                info!(signal = name(kind), "told to stop");
                kind != SignalKind::hangup()
            }
            () = PARENT_GONE.notified() => {
                info!("stdin has ended: whoever started this node is gone, so it stops");
                false
            }
        };
        // A node that did not start needs no signal.
        let _ = stop.send(());
        if !by_hand {
            // Service managers send SIGHUP and SIGTERM together, so the first SIGTERM after a SIGHUP does not mean "at
            // once".
            signals.by_hand().await;
        }
        signals.by_hand().await
    });
    warn!(signal = name(second), "told to stop again: ending at once");
    logging::flush(LOG_FLUSH_TIMEOUT);
    std::process::exit(BY_SIGNAL + second.as_raw_value());
}

impl Signals {
    /// Listens for SIGTERM and Ctrl-C.
    pub(super) fn without_hangup() -> io::Result<Self> {
        let (terminate, interrupt) = (signal(SignalKind::terminate())?, signal(SignalKind::interrupt())?);
        Ok(Self { terminate, interrupt, hangup: None })
    }

    /// Also listens for SIGHUP, unless the process was told to ignore it, as below `nohup`.
    pub(super) fn install() -> io::Result<Self> {
        let hangup = if ignores_hangup() { None } else { Some(signal(SignalKind::hangup())?) };
        Ok(Self { hangup, ..Self::without_hangup()? })
    }

    /// The first signal that stops the node.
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
            info!("told to read the files for TLS again");
            reload::trigger();
        }
    }

    pub(super) async fn any(&mut self) -> SignalKind {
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
