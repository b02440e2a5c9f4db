//! Encoded requests of both APIs, against a scripted node.

mod audit_completeness;
mod both_apis;
mod credentials;
mod floods;
mod methods;
mod rare_paths;
mod undo_batches;
mod watch_timers;
mod wire;

use std::sync::Arc;
use std::time::Duration;

use futures_util::stream::StreamExt;
use lograft_api::testing::client::*;
use lograft_kv::{AccessChange, Command};
use lograft_node::{Limits, RequestError};
use lograft_proto::v1;
use lograft_service::{Reason, Remote, WriteOutcome};
use lograft_types::token;

use wire::Wire;
