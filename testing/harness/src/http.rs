//! An HTTP/1.1 client without retries. It panics on a malformed response, and returns the errors of the connection.

mod chunked;

use std::collections::BTreeMap;
use std::io;

use bytes::Bytes;
use http_body_util::{BodyExt, Full};
use hyper::Version;
use hyper::body::Incoming;
use hyper::client::conn::http1::{Builder, SendRequest};
use hyper::header::{HOST, HeaderName, HeaderValue};
use hyper_util::rt::TokioIo;
use serde_json::Value;
use tokio::io::{AsyncRead, AsyncWrite};
use tokio::net::TcpStream;
use tokio::task::JoinHandle;

pub use chunked::Chunked;

use crate::in_time;

/// The size of the read buffer. It is small, so that a slow reader causes backpressure.
const BUFFER_BYTES: usize = 16 << 10;

/// A request. In HTTP/1.1, its host defaults to `localhost`.
pub struct Request(hyper::Request<Full<Bytes>>);

impl Request {
    /// Returns a request without a body. `target` is the path and the query.
    pub fn new(method: &str, target: &str) -> Self {
        let request = hyper::Request::builder().method(method).uri(target).body(Full::default());
        Self(request.expect("a valid method and target"))
    }

    /// Adds headers, each in the form `name: value`.
    pub fn headers(mut self, lines: impl IntoIterator<Item: AsRef<str>>) -> Self {
        for line in lines {
            let (name, value) = line.as_ref().split_once(':').expect("a name and a value");
            let name: HeaderName = name.parse().expect("a header name");
            self.0.headers_mut().append(name, value.trim().parse().expect("a header value"));
        }
        self
    }

    /// Sets the body.
    pub fn body(self, body: impl Into<Vec<u8>>) -> Self {
        Self(self.0.map(|_| body.into().into()))
    }

    /// Uses HTTP/1.0, as nginx does by default. A streamed response then ends with the connection.
    pub fn http10(mut self) -> Self {
        *self.0.version_mut() = Version::HTTP_10;
        self
    }

    /// Sends the request to a loopback port, on a new connection. A response must arrive.
    pub async fn send(self, port: u16) -> Response {
        Connection::open(port).await.expect("the node listens").send(self).await.expect("a response")
    }

    /// Like [`Self::send`], but returns the status code and the whole body.
    pub async fn fetch(self, port: u16) -> (u16, String) {
        let mut response = self.send(port).await;
        (response.status, response.text().await.expect("a complete body"))
    }
}

/// A connection. It closes when it and its last response have been dropped.
pub struct Connection {
    sender: SendRequest<Full<Bytes>>,
    driver: Option<JoinHandle<hyper::Result<()>>>,
}

impl Connection {
    /// Connects to a loopback port.
    pub async fn open(port: u16) -> io::Result<Self> {
        Ok(Self::over(TcpStream::connect(("127.0.0.1", port)).await?).await)
    }

    /// Uses an open stream.
    pub async fn over(stream: impl AsyncRead + AsyncWrite + Send + Unpin + 'static) -> Self {
        let handshake = Builder::new().max_buf_size(BUFFER_BYTES).handshake(TokioIo::new(stream)).await;
        let (sender, driver) = handshake.expect("the handshake of HTTP/1 does no I/O");
        Self { sender, driver: Some(tokio::spawn(driver)) }
    }

    /// Sends a request, and reads the head of the response. The previous response must have been read to its end.
    pub async fn send(&mut self, Request(mut request): Request) -> io::Result<Response> {
        if request.version() == Version::HTTP_11 {
            request.headers_mut().entry(HOST).or_insert(HeaderValue::from_static("localhost"));
        }
        let exchange = async {
            self.sender.ready().await?;
            self.sender.send_request(request).await
        };
        let (head, body) = match in_time("an HTTP response", exchange).await {
            Ok(response) => response.into_parts(),
            Err(error) => return Err(self.cause(error).await),
        };
        let text = |value: &HeaderValue| String::from_utf8_lossy(value.as_bytes()).into_owned();
        let headers = head.headers.iter().map(|(name, value)| (name.to_string(), text(value))).collect();
        Ok(Response { status: head.status.as_u16(), headers, body, buffer: Vec::new() })
    }

    /// Returns why a request failed. An error between requests, such as a second response, is reported by the driver.
    async fn cause(&mut self, mut error: hyper::Error) -> io::Error {
        if let Some(driver) = self.driver.take_if(|_| error.is_closed() || error.is_canceled())
            && let Ok(Err(cause)) = driver.await
        {
            error = cause;
        }
        // hyper has no predicate for this kind of error.
        let is_unsolicited = format!("{error:?}").contains("UnexpectedMessage");
        assert!(!error.is_parse() && !is_unsolicited, "malformed response: {error:?}");
        io::Error::other(error)
    }
}

/// A response whose body is read on demand.
pub struct Response {
    /// The status code.
    pub status: u16,
    /// The headers, by lowercase name.
    pub headers: BTreeMap<String, String>,
    body: Incoming,
    buffer: Vec<u8>,
}

impl Response {
    /// Parses a header as a number, which may be quoted.
    pub fn number(&self, header: &str) -> Option<u64> {
        self.headers.get(header)?.trim_matches('"').parse().ok()
    }

    /// Whether the node reports that a failed write had no effect.
    pub fn is_not_applied(&self) -> bool {
        self.headers.get(lograft_proto::OUTCOME).is_some_and(|outcome| outcome == "not-applied")
    }

    /// Reads the rest of the body.
    pub async fn bytes(&mut self) -> io::Result<Vec<u8>> {
        while self.fill().await? {}
        Ok(std::mem::take(&mut self.buffer))
    }

    /// Reads the rest of the body as UTF-8.
    pub async fn text(&mut self) -> io::Result<String> {
        String::from_utf8(self.bytes().await?).map_err(io::Error::other)
    }

    /// Reads the rest of the body as one JSON document.
    pub async fn json(&mut self) -> io::Result<Value> {
        Ok(serde_json::from_slice(&self.bytes().await?)?)
    }

    /// Reads a line, including its line feed if it has one. Fails at the end of the body.
    pub async fn line(&mut self) -> io::Result<String> {
        let mut line = Vec::new();
        loop {
            let length = io::BufRead::read_until(&mut &self.buffer[..], b'\n', &mut line)?;
            self.buffer.drain(..length);
            if line.ends_with(b"\n") || !self.fill().await? {
                break;
            }
        }
        if line.is_empty() {
            return Err(io::ErrorKind::UnexpectedEof.into());
        }
        String::from_utf8(line).map_err(io::Error::other)
    }

    /// Reads one Server-Sent Event, and returns its fields by name. Fails at the end of the body.
    pub async fn event(&mut self) -> io::Result<BTreeMap<String, String>> {
        let mut fields = BTreeMap::new();
        while let line = self.line().await?
            && line != "\n"
        {
            let (name, value) = line.split_once(':').unwrap_or((&line, ""));
            fields.insert(name.to_owned(), value.trim().to_owned());
        }
        Ok(fields)
    }

    /// Appends the next part of the body to the buffer. Returns false at the end.
    async fn fill(&mut self) -> io::Result<bool> {
        let Some(frame) = in_time("an HTTP body", self.body.frame()).await else { return Ok(false) };
        self.buffer.extend_from_slice(&frame.map_err(io::Error::other)?.into_data().unwrap_or_default());
        Ok(true)
    }
}
