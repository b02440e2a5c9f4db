//! Keeps balancing gRPC clients away from a node that has not finished starting.
//!
//! gRPC libraries send no request before the server's half of the HTTP/2 handshake has arrived, and then send their
//! share of all requests. Few of them repeat a failed write. So a starting node withholds its half.
//!
//! A client that sends a request without waiting has chosen this node anyway, and gets a response. That is how probes,
//! curl and Lograft's own clients learn what the node is waiting for.

use std::io::Cursor;

use lograft_net::Duplex;
use lograft_service::START_WAIT;
use tokio::io::{self, AsyncReadExt};
use tokio::sync::watch;
use tokio::time::timeout;
use tracing::debug;

use super::connection::PREFACE;

/// The size of a frame's header, and the type of the frame that begins a request (RFC 9113 §4.1, §6.2).
const FRAME_HEADER_BYTES: usize = 9;
const HEADERS: u8 = 1;

/// How much is read in search of a request. A client's settings take less than 100 bytes.
const MAX_READ_BYTES: usize = 512;

/// See the [module](self). It is closed at first.
#[derive(Clone, Debug, Default)]
pub(crate) struct HandshakeGate(watch::Sender<bool>);

impl HandshakeGate {
    pub(crate) fn open(&self) {
        self.0.send_replace(true);
    }

    pub(super) fn is_open(&self) -> bool {
        *self.0.borrow()
    }

    /// Waits until the gate opens or the client sends a request. Returns `None` if neither happens within
    /// [`START_WAIT`]: the connection must then be closed, so that the client tries its next address.
    pub(super) async fn hold(&self, mut stream: Box<dyn Duplex>) -> Option<Box<dyn Duplex>> {
        let mut received = Vec::with_capacity(MAX_READ_BYTES);
        let mut is_open = self.0.subscribe();
        let waiting = async {
            while !has_request(&received) && received.len() < MAX_READ_BYTES {
                tokio::select! {
                    biased;
                    _ = is_open.wait_for(|is_open| *is_open) => break,
                    read = stream.read_buf(&mut received) => {
                        if !matches!(read, Ok(1..)) {
                            return false;
                        }
                    }
                }
            }
            true
        };
        if timeout(START_WAIT, waiting).await != Ok(true) {
            debug!("closing HTTP/2 connection: the node is still starting");
            return None;
        }

        let (reader, writer) = io::split(stream);
        Some(Box::new(io::join(Cursor::new(received).chain(reader), writer)))
    }
}

/// Whether a request begins in the first bytes of an HTTP/2 connection.
fn has_request(received: &[u8]) -> bool {
    let mut offset = PREFACE.len();
    while let Some(&[high, middle, low, frame_type, ..]) = received.get(offset..) {
        if frame_type == HEADERS {
            return true;
        }
        offset += FRAME_HEADER_BYTES + u32::from_be_bytes([0, high, middle, low]) as usize;
    }
    false
}
