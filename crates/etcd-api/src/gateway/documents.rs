//! Splits the request body of a stream into JSON documents, as it arrives.

use axum::body::Body;
use bytes::{Buf, Bytes};
use futures_util::stream::{self, StreamExt};
use lograft_api::call::Messages;
use lograft_api::error::from_status;
use lograft_service::{Error, Reason};
use tonic::Status;

/// Returns the documents in `body`, converted by `parse`. None may be longer than `max_bytes`.
///
/// As in etcd, text that is not an object ends the requests but not the call. Unlike in etcd, it is an error if it
/// comes first, and so is any object that `parse` rejects, because the client would otherwise wait forever.
pub(super) fn split(
    body: Body,
    max_bytes: usize,
    parse: impl Fn(&[u8]) -> Result<Bytes, Error> + Send + 'static,
) -> Messages<Bytes> {
    let state = (body.into_data_stream(), Bytes::new(), Splitter::default(), parse, true);
    let documents =
        stream::try_unfold(state, move |(mut body, mut frame, mut splitter, parse, is_first)| async move {
            let document = loop {
                let document = splitter.feed(&mut frame);
                if document.as_ref().unwrap_or(&splitter.partial).len() > max_bytes {
                    let message = format!("a request of this stream exceeds the limit of {max_bytes} bytes");
                    return Err(Error::rejected(Reason::RequestTooLarge, message));
                }
                if let Some(document) = document {
                    break document;
                }
                match body.next().await {
                    Some(next) => frame = next.map_err(body_error)?,
                    None if splitter.partial.is_empty() || !is_first => return Ok(None),
                    None => return Err(Error::invalid("the request cannot be read: its JSON is incomplete")),
                }
            };
            match parse(&document) {
                Ok(message) => Ok(Some((message, (body, frame, splitter, parse, false)))),
                Err(error) if is_first || document.starts_with(b"{") => Err(error),
                Err(_) => {
                    // The HTTP library notices that a client has disconnected only if the body is read to its end.
                    while body.next().await.transpose().map_err(body_error)?.is_some() {}
                    Ok(None)
                }
            }
        });
    documents.boxed()
}

fn body_error(error: axum::Error) -> Error {
    from_status(&Status::from_error(error.into_inner()))
}

/// Finds the end of each document by counting braces. It visits each byte once, and leaves validation to the parser.
#[derive(Debug, Default)]
struct Splitter {
    partial: Vec<u8>,
    depth: usize,
    is_in_string: bool,
    is_escaped: bool,
    /// How many bytes of the document `null` have been read.
    null_bytes: usize,
}

impl Splitter {
    /// Consumes `frame` up to the end of the next document, and returns that. A byte that cannot start an object or
    /// `null` is a document of its own, which the parser rejects.
    fn feed(&mut self, frame: &mut Bytes) -> Option<Vec<u8>> {
        if self.partial.is_empty() {
            frame.advance(frame.len() - frame.trim_ascii_start().len());
        }
        let end = frame.iter().position(|byte| self.is_last(*byte));
        self.partial.extend(&frame.split_to(end.map_or(frame.len(), |end| end + 1)));
        if frame.is_empty() {
            // An idle stream must not keep its last frame alive.
            *frame = Bytes::new();
        }
        end.map(|_| std::mem::take(&mut self.partial))
    }

    fn is_last(&mut self, byte: u8) -> bool {
        if self.depth == 0 && byte == b"null"[self.null_bytes] {
            self.null_bytes = (self.null_bytes + 1) % b"null".len();
            return self.null_bytes == 0;
        }
        match byte {
            _ if self.is_escaped => self.is_escaped = false,
            b'\\' if self.is_in_string => self.is_escaped = true,
            b'"' => self.is_in_string = !self.is_in_string,
            b'{' if !self.is_in_string => self.depth += 1,
            b'}' if !self.is_in_string => self.depth = self.depth.saturating_sub(1),
            _ => {}
        }
        self.depth == 0
    }
}

#[cfg(test)]
mod tests {
    use std::convert::Infallible;

    use super::*;

    /// Returns the documents of a body that arrives in frames of `frame_bytes`, with a limit of 32 bytes.
    async fn documents(text: &'static str, frame_bytes: usize) -> Vec<Result<Bytes, Reason>> {
        let body =
            Body::from_stream(stream::iter(text.as_bytes().chunks(frame_bytes).map(Ok::<_, Infallible>)));
        let parse = |text: &[u8]| match serde_json::from_slice::<serde_json::Map<_, _>>(text) {
            Ok(_) => Ok(Bytes::copy_from_slice(text)),
            Err(error) => Err(Error::invalid(error.to_string())),
        };
        split(body, 32, parse).map(|document| document.map_err(|error| error.reason)).collect().await
    }

    #[tokio::test]
    async fn documents_do_not_depend_on_how_the_body_is_chunked() {
        let ok = |text: &'static str| Ok(Bytes::from(text));
        for (text, expected) in [
            (" \n", vec![]),
            (r#" {"a":{"b":"}\"{\\"}}{} {} "#, vec![ok(r#"{"a":{"b":"}\"{\\"}}"#), ok("{}"), ok("{}")]),
            ("{} x {}", vec![ok("{}")]),
            ("{} {x} {}", vec![ok("{}"), Err(Reason::InvalidRequest)]),
            ("{} {", vec![ok("{}")]),
            ("} {}", vec![Err(Reason::InvalidRequest)]),
            ("{", vec![Err(Reason::InvalidRequest)]),
            (r#"{}{"a":"a string that does not end in time"#, vec![ok("{}"), Err(Reason::RequestTooLarge)]),
        ] {
            for frame_bytes in 1..=text.len() {
                assert_eq!(documents(text, frame_bytes).await, expected, "{text} in frames of {frame_bytes}");
            }
        }
    }
}
