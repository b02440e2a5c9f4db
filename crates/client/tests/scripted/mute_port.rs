//! A server that never responds.

use tokio::io::AsyncReadExt;
use tokio::net::TcpListener;

/// A port on which the kernel accepts connections but nothing responds, like that of a hung process.
pub(super) struct MutePort {
    pub(super) address: String,
    listener: TcpListener,
}

impl MutePort {
    pub(super) async fn open() -> Self {
        let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
        Self { address: listener.local_addr().unwrap().to_string(), listener }
    }

    /// Whether a request arrived on the next connection, which must have been closed.
    pub(super) async fn got_a_request(&self) -> bool {
        let (mut stream, _) = self.listener.accept().await.unwrap();
        let mut bytes = Vec::new();
        stream.read_to_end(&mut bytes).await.unwrap();
        holds_a_request(&bytes)
    }
}

/// Whether the bytes that an HTTP/2 client sent on a new connection contain a request with a body, unlike a probe.
pub(super) fn holds_a_request(bytes: &[u8]) -> bool {
    const PREFACE_BYTES: usize = 24;
    const HEADERS_FRAME: u8 = 1;
    const END_STREAM: u8 = 1;
    let mut frames = bytes.get(PREFACE_BYTES..).unwrap_or_default();
    while let [high, middle, low, kind, flags, _, _, _, _, rest @ ..] = frames {
        let payload_bytes = u32::from_be_bytes([0, *high, *middle, *low]) as usize;
        if *kind == HEADERS_FRAME && flags & END_STREAM == 0 && rest.len() >= payload_bytes {
            return true;
        }
        frames = rest.get(payload_bytes..).unwrap_or_default();
    }
    false
}
