//! `lograft limit`: the rate limits of users and client addresses.

use std::net::IpAddr;

use clap::{ArgGroup, Args, Subcommand};
use lograft_client::v1;
use lograft_client::v1::change_auth_request::Change;

use super::auth::{change, show, size};
use crate::cli::args::ClientArgs;
use crate::cli::exit::{Failure, print_stderr};
use crate::cli::render;
use crate::cli::terminal::output;

pub const LIMIT_NOTES: &str = "\
Examples:
  lograft limit set --address 10.0.0.7 --requests 100    allow an address 100 requests per second
  lograft limit set --user batch --bytes 1MiB            allow a user to write 1 MiB per second
  lograft limit remove --user batch                      lift that limit
Each member counts by itself. Keep-alives, status, top and these commands are never limited.
`lograft top` shows the busiest clients, and how many requests each limit has refused.";

#[derive(Debug, Subcommand)]
pub enum LimitCommand {
    /// Create or replace a rate limit
    #[command(group(ArgGroup::new("rate").args(["requests", "bytes"]).required(true).multiple(true)))]
    Set {
        #[command(flatten)]
        limited: LimitedArgs,
        /// Maximum number of requests per second
        #[arg(long, value_name = "N", value_parser = parse_rate)]
        requests: Option<u64>,
        /// Maximum size of the keys and values written per second, such as 1MiB
        #[arg(long, value_name = "BYTES", value_parser = size)]
        bytes: Option<u64>,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// List the rate limits
    List(ClientArgs),
    /// Remove a rate limit
    #[command(visible_alias = "rm")]
    Remove {
        #[command(flatten)]
        limited: LimitedArgs,
        #[command(flatten)]
        client: ClientArgs,
    },
}

/// Whose requests a limit counts.
#[derive(Debug, Args)]
#[group(required = true, multiple = false)]
pub struct LimitedArgs {
    /// The limited user; needs authentication to be enabled
    #[arg(long, value_name = "NAME")]
    user: Option<String>,
    /// The limited client address; an IPv6 address stands for its /64
    #[arg(long, value_name = "IP")]
    address: Option<IpAddr>,
}

impl LimitedArgs {
    fn limit(&self) -> v1::RateLimit {
        v1::RateLimit {
            user: self.user.clone().unwrap_or_default(),
            address: self.address.map(|address| address.to_string()).unwrap_or_default(),
            ..Default::default()
        }
    }
}

fn parse_rate(text: &str) -> Result<u64, String> {
    let rate = text.parse::<u64>().ok().filter(|rate| *rate > 0);
    rate.ok_or_else(|| "use a positive whole number, or `lograft limit remove` to lift a limit".to_owned())
}

/// Runs a subcommand of `limit`.
pub fn run(subcommand: &LimitCommand) -> Result<(), Failure> {
    match subcommand {
        LimitCommand::Set { limited, requests, bytes, client } => {
            let limit = v1::RateLimit {
                requests_per_s: requests.unwrap_or(0),
                bytes_per_s: bytes.unwrap_or(0),
                ..limited.limit()
            };
            change(client, Change::SetRateLimit(limit))?;
            // The limit is set, so a failure of this check must not fail the command.
            if limited.user.is_some() && show(client).is_ok_and(|auth| !auth.enabled) {
                print_stderr("note: this limit is inactive until auth is enabled: see `lograft auth enable`");
            }
            Ok(())
        }
        LimitCommand::List(args) => output::print(&render::limit::list(args.write_out, &show(args)?)),
        LimitCommand::Remove { limited, client } => change(client, Change::RemoveRateLimit(limited.limit())),
    }
}
