//! Raw chunked transfer encoding, for tests of stalled request bodies and of where chunks end, which hyper hides.

use serde_json::Value;
use tokio::io::{AsyncBufReadExt, AsyncReadExt, AsyncWriteExt, BufReader};
use tokio::net::TcpStream;

use crate::in_time;

/// A POST request and its successful response, both chunked, on a connection of their own.
pub struct Chunked {
    stream: BufReader<TcpStream>,
    /// The status line and the headers of the response, once a chunk has been read.
    pub head: String,
}

impl Chunked {
    /// Sends the head of the request to a loopback port.
    pub async fn post(port: u16, path: &str) -> Self {
        let mut stream = TcpStream::connect(("127.0.0.1", port)).await.expect("the node listens");
        let head = format!("POST {path} HTTP/1.1\r\nhost: localhost\r\ntransfer-encoding: chunked\r\n\r\n");
        stream.write_all(head.as_bytes()).await.expect("the connection is open");
        Self { stream: BufReader::new(stream), head: String::new() }
    }

    /// Sends a chunk. An empty one ends the body.
    pub async fn send(&mut self, text: &str) {
        let chunk = format!("{:x}\r\n{text}\r\n", text.len());
        self.stream.write_all(chunk.as_bytes()).await.expect("the connection is open");
    }

    /// Returns the next chunk; an empty one at the end.
    pub async fn chunk(&mut self) -> Vec<u8> {
        while !self.head.ends_with("\r\n\r\n") {
            let line = self.line().await;
            self.head += &line;
        }
        assert!(self.head.starts_with("HTTP/1.1 200"), "{}", self.head);
        let length = usize::from_str_radix(self.line().await.trim(), 16).expect("a chunk size");
        let mut chunk = vec![0; length + 2];
        in_time("a chunk", self.stream.read_exact(&mut chunk)).await.expect("a complete chunk");
        chunk.truncate(length);
        chunk
    }

    /// Returns the next JSON document, which must be one line in one chunk.
    pub async fn message(&mut self) -> Value {
        let chunk = self.chunk().await;
        assert_eq!(chunk.iter().position(|byte| *byte == b'\n'), Some(chunk.len() - 1));
        serde_json::from_slice(&chunk).expect("JSON")
    }

    async fn line(&mut self) -> String {
        let mut line = String::new();
        let length = in_time("an HTTP response", self.stream.read_line(&mut line)).await.expect("text");
        assert!(length > 0, "the response ended early");
        line
    }
}
