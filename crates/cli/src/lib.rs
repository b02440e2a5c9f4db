//! The definition of the command line, and the verbs that need no node.
//!
//! The package `lograft` has the others, which run nodes, read their files or put a load on them. Nobody waits for what this
//! crate computes, so it is built without optimisation, in a third of the time.

#![forbid(unsafe_code)]
#![allow(missing_docs, reason = "only the program uses this crate")]

pub mod args;
pub mod auth;
pub mod authority;
pub mod cert;
pub mod color;
pub mod command_line;
pub mod docs;
pub mod events;
pub mod exit;
pub mod keys;
pub mod lease;
pub mod lock;
pub mod member;
pub mod output;
pub mod render;
pub mod top;
pub mod txn;
pub mod verbs;
pub mod watch;
