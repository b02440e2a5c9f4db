//! Replaces `spans.rs` without the Cargo feature `opentelemetry`. Neither type can be constructed.

#![allow(missing_docs, reason = "spans.rs documents the interface")]

use std::convert::Infallible;

use tokio::time::Instant;

#[derive(Debug)]
pub struct Traces(Infallible);

#[derive(Clone, Debug)]
pub struct Trace(Infallible);

impl Traces {
    pub fn begin(&self, _name: &'static str, _parent: Option<&str>) -> Option<Trace> {
        match self.0 {}
    }

    pub fn end(&self) {
        match self.0 {}
    }
}

impl Trace {
    pub fn traceparent(&self) -> String {
        match self.0 {}
    }

    pub fn add(&self, _name: &'static str, _from: Instant, _until: Instant, _by: Option<&str>) {
        match self.0 {}
    }

    pub fn end(&self, _code: &'static str) {
        match self.0 {}
    }
}
