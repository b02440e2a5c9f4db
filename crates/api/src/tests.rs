//! The conversions in `v1` and the service below them, against a scripted node.

mod audit;
mod auth;
mod backup;
mod expired_tokens;
mod history;
mod keys;
mod lease;
mod reasons;
mod schema_history;
mod schema_turns;
mod schemas;
mod stale_auth;
mod ttl;
mod txn;
mod value_types;
mod watch;

use std::time::Duration;

use futures_util::stream::StreamExt;
use lograft_kv::{AccessChange, Command, KeyPermission, Role};
use lograft_node::{ClientRequest, Limits, RequestError};
use lograft_proto::v1;
use lograft_proto::v1::change_auth_request::Change;
use lograft_service::{Error, Reason, Remote, WriteOutcome};
use lograft_types::token;

pub(crate) use crate::testing::client::*;
