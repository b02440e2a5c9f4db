//! The accept loop, which must survive any connection's failure.

use std::io;
use std::net::IpAddr;
use std::ops::Deref;
use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use futures_util::future::{BoxFuture, OptionFuture};
use lograft_admission::connections::{SlotResult, overflow};
use lograft_admission::refusals::Refused;
use lograft_net::{Listener, Stream};
use lograft_service::{Error, Reason};
use tokio::sync::watch;
use tokio::task::JoinSet;
use tracing::debug;

use super::{Port, Routes, connection};

/// How long the accept loop pauses when the system has no file descriptor left, unless a connection ends first.
const ACCEPT_PAUSE: Duration = Duration::from_secs(1);

/// Accepts and serves connections until `shutdown` completes. Then stops accepting, and waits for the open requests to
/// finish, for at most the port's grace period.
///
/// An error or panic in one connection never stops the accept loop.
pub(crate) async fn serve(
    listener: impl Deref<Target = Listener>,
    port: Port,
    shutdown: impl Future<Output = ()>,
) {
    let (stop, stopping) = watch::channel(());
    let mut connections = JoinSet::new();
    let mut shutdown = pin!(shutdown);
    let mut pause = pin!(None);
    loop {
        tokio::select! {
            // Leave a waiting connection to the next user of the listener.
            biased;
            () = &mut shutdown => break,
            Some(_) = connections.join_next(), if !connections.is_empty() => pause.set(None),
            Some(()) = OptionFuture::from(pause.as_mut().as_pin_mut()), if pause.is_some() => pause.set(None),
            accepted = listener.accept(), if pause.is_none() => match accepted {
                Ok((stream, from)) => {
                    connections.spawn(admit(&port, stream, from.ip().to_canonical(), stopping.clone()));
                    if port.guards.overflow.is_full() {
                        // Let the open connections proceed before the next one displaces any.
                        tokio::task::yield_now().await;
                    }
                }
                Err(error) if is_connection_error(&error) => {
                    debug!(%error, "a connection broke before it was accepted");
                }
                Err(error) => {
                    port.guards.slots.no_descriptor(&error);
                    pause.set(Some(tokio::time::sleep(ACCEPT_PAUSE)));
                }
            },
        }
    }
    drop(listener);
    drop(stop);
    let finished = async { while connections.join_next().await.is_some() {} };
    if tokio::time::timeout(port.grace.0, finished).await.is_err() {
        debug!(
            connections = connections.len(),
            "shutdown grace period expired: closing connections that still have requests in flight"
        );
    }
}

/// Returns the task that serves a new connection.
fn admit(port: &Port, stream: Stream, from: IpAddr, stopping: watch::Receiver<()>) -> BoxFuture<'static, ()> {
    let current = port.current();
    let charge = current.guards.memory.charge(from, port.socket.tls.is_some());
    match Arc::clone(&port.guards.slots).take(from, charge) {
        SlotResult::Served(slot, charge) => {
            let served = charge.hold_during(Box::pin(connection::serve(current, stream, stopping)));
            Box::pin(async move {
                served.await;
                drop(slot);
            })
        }
        SlotResult::TurnedAway { message, limit } => {
            let error = Error::rejected(Reason::TooManyConnections, message).with_limit(limit);
            let mut port = current;
            if let Routes::Api(front_end) = &port.routes {
                error.record_refusal(front_end.metrics(), Refused::Connection);
            }
            port.refusal = Some(Arc::new(error));
            port.timeouts.first_bytes = overflow::REQUEST_WINDOW;
            let displaced = port.guards.overflow.enter(from);
            Box::pin(async move {
                tokio::select! {
                    biased;
                    _ = tokio::time::timeout(overflow::LIFETIME, displaced) => {}
                    () = connection::serve(port, stream, stopping) => {}
                }
            })
        }
    }
}

/// Whether an error of `accept` concerns one connection only. Any other error is a lack of file descriptors or of
/// memory.
fn is_connection_error(error: &io::Error) -> bool {
    let connection_errors = [
        io::ErrorKind::ConnectionRefused,
        io::ErrorKind::ConnectionAborted,
        io::ErrorKind::ConnectionReset,
        io::ErrorKind::Interrupted,
    ];
    connection_errors.contains(&error.kind())
}
