//! `lograft lease`.

use std::time::Duration;

use bytes::Bytes;
use clap::Subcommand;
use tokio::time::{Instant, sleep};

use super::args::{ClientArgs, Format};
use super::exit::{Code, Failure, print_stderr};
use super::subcommands::{INTERRUPTED_WRITE, client, run, sleep_or_pend};
use super::{output, render};
use lograft_client::Client;
use lograft_client::v1;
use lograft_config::parse_duration;

pub const LEASE_NOTES: &str = "\
Examples:
  id=$(lograft lease grant 10s)             make a lease that ends after 10 seconds
  lograft set worker/1 here --lease \"$id\"   store a key that ends with it
  lograft lease keep-alive \"$id\"            keep it alive until Ctrl-C
  lograft lease ttl \"$id\" --keys            print what is left of it, and its keys
  lograft lease revoke \"$id\"                end it now

A lease lives on while the cluster changes its leader. Who keeps it alive is told in time if it ends.";

/// How long to wait after a keep-alive that has failed.
const RETRY: Duration = Duration::from_millis(100);

#[derive(Debug, Subcommand)]
pub enum LeaseCommand {
    /// Make a lease; prints its id
    Grant {
        /// How long it lives without a keep-alive, such as 10s
        #[arg(value_parser = ttl)]
        ttl: Duration,
        /// The id that it gets; absent: a random one
        #[arg(long, default_value_t = 0, hide_default_value = true)]
        id: u64,
        /// What it is for, and who holds it: `lease list` tells it
        #[arg(long, default_value = "", hide_default_value = true)]
        name: String,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// End a lease; prints how many keys were deleted with it
    Revoke {
        /// Its id
        id: u64,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Keep a lease alive until Ctrl-C or until stdout is closed; prints its time to live each time
    KeepAlive {
        /// Its id
        id: u64,
        /// Only once
        #[arg(long)]
        once: bool,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Print how much time is left of a lease
    Ttl {
        /// Its id
        id: u64,
        /// Also print the keys that are attached to it
        #[arg(long)]
        keys: bool,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Print all leases: the id, what each is for, who holds it, and since when
    List {
        #[command(flatten)]
        client: ClientArgs,
    },
}

impl LeaseCommand {
    pub const fn client(&self) -> &ClientArgs {
        match self {
            Self::Grant { client, .. }
            | Self::Revoke { client, .. }
            | Self::KeepAlive { client, .. }
            | Self::Ttl { client, .. }
            | Self::List { client } => client,
        }
    }
}

/// Reads the time to live of a lease.
pub fn ttl(text: &str) -> Result<Duration, String> {
    parse_duration(text, Duration::from_millis(1)..=Duration::from_secs(9_000_000_000))
}

pub fn run_subcommand(subcommand: &LeaseCommand) -> Result<(), Failure> {
    let args = subcommand.client();
    let client = client(args)?;
    match subcommand {
        LeaseCommand::Grant { ttl, id, name, .. } => {
            let ttl_ms = u64::try_from(ttl.as_millis()).unwrap_or(u64::MAX);
            let grant = v1::GrantRequest { ttl_ms, id: *id, name: name.clone() };
            let granted = run(async { Ok(client.grant(grant).await?) }, INTERRUPTED_WRITE)?;
            output::print(&render::lease::granted(args.write_out, granted))
        }
        LeaseCommand::Revoke { id, .. } => {
            let revoked = run(async { Ok(client.revoke(*id).await?) }, INTERRUPTED_WRITE)?;
            output::print(&render::lease::revoked(args.write_out, revoked))
        }
        LeaseCommand::KeepAlive { id, once, .. } => keep_alive(&client, *id, *once, args.write_out),
        LeaseCommand::Ttl { id, keys, .. } => {
            let time = run(time_to_live(&client, *id, *keys), "interrupted")?;
            output::print_stored(args.write_out, &render::lease::time_to_live(args.write_out, time))
        }
        LeaseCommand::List { .. } => list(&client, args.write_out),
    }
}

/// The time of a lease, with all pages of its keys if they are wanted.
async fn time_to_live(client: &Client, id: u64, keys: bool) -> Result<v1::TimeToLiveResponse, Failure> {
    let page = |start_after| client.time_to_live(v1::TimeToLiveRequest { id, keys, start_after });
    let mut whole = page(Bytes::new()).await?;
    while let Some(last) = whole.kvs.last().filter(|_| whole.more) {
        let next = page(Bytes::copy_from_slice(last.raw_key())).await?;
        whole.kvs.extend(next.kvs);
        whole.more = next.more;
    }
    Ok(whole)
}

fn keep_alive(client: &Client, id: u64, once: bool, format: Format) -> Result<(), Failure> {
    run(
        async {
            let mut until: Option<Instant> = None;
            loop {
                let sent = Instant::now();
                let kept = tokio::select! {
                    biased;
                    () = sleep_or_pend(until.map(|until| until.saturating_duration_since(sent))) => {
                        let why = format!("lease {id} was not kept alive in time: it may have ended");
                        return Err(Failure::new(Code::Error, why));
                    }
                    kept = client.keep_alive(id) => kept,
                };
                let kept = match kept {
                    Err(error)
                        if error.is_transient()
                            && until.is_some_and(|until| Instant::now() + RETRY < until) =>
                    {
                        print_stderr(&format!("{error}; trying again"));
                        sleep(RETRY).await;
                        continue;
                    }
                    kept => kept?,
                };
                until = Some(sent + Duration::from_millis(kept.ttl_ms));
                if kept.ttl_ms == 0 {
                    return Err(Failure::new(Code::Error, format!("lease {id} has ended, or never was")));
                }
                let pause = Duration::from_millis(kept.ttl_ms / 3).saturating_sub(sent.elapsed());
                output::print(&render::lease::kept(format, kept))?;
                if once || output::is_closed() {
                    return Ok(());
                }
                tokio::select! {
                    () = sleep(pause) => {}
                    () = output::reader_gone() => return Ok(()),
                }
            }
        },
        "",
    )
}

fn list(client: &Client, format: Format) -> Result<(), Failure> {
    let all = async {
        let mut whole = client.leases(v1::LeaseListRequest::default()).await?;
        while whole.more {
            let start_after = whole.leases.last().map_or(0, |last| last.id);
            let next = client.leases(v1::LeaseListRequest { start_after, limit: 0 }).await?;
            whole.leases.extend(next.leases);
            (whole.header, whole.more) = (next.header, next.more);
        }
        Ok(whole)
    };
    output::print(&render::lease::list(format, run(all, "interrupted")?))
}
