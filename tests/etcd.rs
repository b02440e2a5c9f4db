//! etcd's v3 API, through the client port of clusters in this process.

mod auth;
mod authority;
mod election;
mod gateway;
mod kv;
mod leader;
mod lease;
mod maintenance;
mod watch;
