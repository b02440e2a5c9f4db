//! Delays the bytes of TCP connections, as a long distance does. It does not limit the bandwidth.

use std::collections::VecDeque;
use std::io;
use std::sync::Mutex;
use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::tcp::{ReadHalf, WriteHalf};
use tokio::net::{TcpListener, TcpStream};
use tokio::time::{Instant, sleep_until, timeout_at};

use crate::free_row;

/// The most bytes that one direction of a connection reads at a time.
const BUFFER_BYTES: usize = 64 << 10;

/// Starts a proxy for a loopback port, with this delay in each direction, and returns the proxy's port. The proxy works
/// with any protocol, and stops with the runtime.
pub async fn start_proxy(backend_port: u16, one_way: Duration) -> u16 {
    let port = free_row(1);
    let listener = TcpListener::bind(("127.0.0.1", port)).await.expect("a free port");
    tokio::spawn(async move {
        loop {
            let (client, _) = listener.accept().await.expect("a connection");
            tokio::spawn(forward(client, backend_port, one_way));
        }
    });
    port
}

async fn forward(mut client: TcpStream, backend_port: u16, one_way: Duration) -> io::Result<()> {
    let mut backend = TcpStream::connect(("127.0.0.1", backend_port)).await?;
    client.set_nodelay(true)?;
    backend.set_nodelay(true)?;

    let delay = Mutex::new(one_way);
    let (from_client, to_client) = client.split();
    let (from_backend, to_backend) = backend.split();
    tokio::try_join!(
        copy(DelayedReader::new(from_client, &delay), to_backend),
        copy(DelayedReader::new(from_backend, &delay), to_client),
    )?;
    Ok(())
}

async fn copy(mut source: DelayedReader<'_>, mut sink: WriteHalf<'_>) -> io::Result<()> {
    loop {
        let bytes = source.read().await?;
        if bytes.is_empty() {
            return sink.shutdown().await;
        }
        sink.write_all(&bytes).await?;
    }
}

/// Returns the result of each read after a delay. It keeps reading meanwhile, so that the delays do not add up.
pub struct DelayedReader<'a> {
    source: ReadHalf<'a>,
    delay: &'a Mutex<Duration>,
    buffer: Vec<u8>,
    /// Each result with the time at which it is due, oldest first.
    in_flight: VecDeque<(Instant, io::Result<Vec<u8>>)>,
    has_ended: bool,
}

impl<'a> DelayedReader<'a> {
    /// Wraps one direction of a connection. A change of `delay` applies to the bytes that arrive afterwards.
    pub fn new(source: ReadHalf<'a>, delay: &'a Mutex<Duration>) -> Self {
        Self { source, delay, buffer: vec![0; BUFFER_BYTES], in_flight: VecDeque::new(), has_ended: false }
    }

    /// Returns the next bytes, which are empty at EOF.
    pub async fn read(&mut self) -> io::Result<Vec<u8>> {
        if self.in_flight.is_empty() {
            self.receive().await;
        }
        let (due, read) = self.in_flight.pop_front().expect("a result was received");
        while Instant::now() < due {
            if self.has_ended {
                sleep_until(due).await;
            } else {
                // A read that times out has consumed nothing.
                let _ = timeout_at(due, self.receive()).await;
            }
        }
        read
    }

    async fn receive(&mut self) {
        let read = self.source.read(&mut self.buffer).await;
        self.has_ended = matches!(read, Ok(0) | Err(_));
        let due = Instant::now() + *self.delay.lock().expect("no proxy panicked");
        self.in_flight.push_back((due, read.map(|count| self.buffer[..count].to_vec())));
    }
}
