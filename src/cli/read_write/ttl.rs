//! `lograft ttl`: shows or renews the TTL of a key.

use std::ffi::OsString;

use clap::Args;
use lograft_client::{Reason, v1};

use super::keys::{bytes, not_empty};
use crate::cli::args::{ClientArgs, Format};
use crate::cli::exit::{Code, Failure};
use crate::cli::render;
use crate::cli::subcommands::{raw_client, run};
use crate::cli::terminal::output;

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  lograft set session/1 ann --ttl 30m
  lograft ttl session/1             print the milliseconds that are left, or \"none\" for a permanent key
  lograft ttl session/1 --renew     start the 30 minutes again

A renewal changes no revision, and wakes no watcher. It fails for a permanent key, and for one that is attached to
a granted lease, such as a lock. To give a key another TTL, set it again.")]
pub struct TtlArgs {
    /// Key whose TTL to print
    #[arg(value_parser = not_empty())]
    key: OsString,
    /// Restart the key's TTL first
    #[arg(long)]
    renew: bool,
    #[command(flatten)]
    pub client: ClientArgs,
}

/// Prints the time that a key has left.
pub fn ttl(args: &TtlArgs) -> Result<(), Failure> {
    let client = raw_client(&args.client)?;
    let request = v1::KeyTtlRequest { key_bytes: bytes(&args.key), ..Default::default() };
    let ask = async {
        let found = if args.renew { client.renew_key(request).await } else { client.key_ttl(request).await };
        found.map_err(|error| match error.reason() {
            Some(Reason::KeyNotFound) => Failure::new(Code::NoSuchKey, "key not found"),
            _ => error.into(),
        })
    };
    let found = run(ask, "interrupted")?;

    let [ttl_ms, left_ms] =
        [found.ttl_ms, found.left_ms].map(|ms| ms.map_or("none".to_owned(), |ms| ms.to_string()));
    output::print(&match args.client.write_out {
        Format::Simple => format!("{left_ms}\n"),
        Format::Json => render::line(&found),
        Format::Table => render::table(&["TTL MS", "LEFT MS"], [[ttl_ms, left_ms]]),
    })
}
