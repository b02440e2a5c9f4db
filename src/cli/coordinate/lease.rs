//! `lograft lease`.

use std::time::Duration;

use bytes::Bytes;
use clap::Subcommand;
use futures_util::{Stream, StreamExt, TryStreamExt, stream};

use crate::cli::args::{ClientArgs, Format};
use crate::cli::exit::Failure;
use crate::cli::render;
use crate::cli::render::lease::LeaseStatus;
use crate::cli::subcommands::{INTERRUPTED_WRITE, client, run};
use crate::cli::terminal::output;
use lograft_client::{Client, Error, RawClient, v1};
use lograft_config::parse_duration;

pub const LEASE_NOTES: &str = "\
Examples:
  id=$(lograft lease grant 10s)             create a lease that expires after 10 seconds
  lograft set worker/1 here --lease \"$id\"   store a key that expires with the lease
  lograft lease keep-alive \"$id\"            keep it alive until Ctrl-C
  lograft lease ttl \"$id\" --keys            print its remaining TTL and its keys
  lograft lease revoke \"$id\"                revoke it and delete its keys
  lograft lease list                        find a leaked lease: list all, oldest first

Leases survive leader changes. `keep-alive` fails as soon as the lease may have expired.";

/// How many requests are in flight while every lease or lock is inspected.
const CONCURRENT_REQUESTS: usize = 16;

#[derive(Debug, Subcommand)]
pub enum LeaseCommand {
    /// Create a lease; prints its ID
    Grant {
        /// Time to live (TTL) without a keep-alive, such as 10s
        #[arg(value_parser = ttl)]
        ttl: Duration,
        /// Lease ID [default: random]
        #[arg(long, default_value_t = 0, hide_default_value = true)]
        id: u64,
        /// Description of the lease's purpose or holder, shown by `lease list`
        #[arg(long, default_value = "", hide_default_value = true)]
        name: String,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Revoke a lease and delete its keys; prints the number deleted
    Revoke {
        /// Lease ID
        id: u64,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Renew a lease until Ctrl-C or until stdout is closed; prints the TTL after each renewal
    KeepAlive {
        /// Lease ID
        id: u64,
        /// Renew once and exit
        #[arg(long)]
        once: bool,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Print the remaining TTL of a lease, in milliseconds
    Ttl {
        /// Lease ID
        id: u64,
        /// Also print the keys attached to the lease
        #[arg(long)]
        keys: bool,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// List leases, oldest first, with their time left, key count, owner, name and grant time
    #[command(visible_alias = "ls")]
    List(ClientArgs),
}

impl LeaseCommand {
    pub const fn client(&self) -> &ClientArgs {
        match self {
            Self::Grant { client, .. }
            | Self::Revoke { client, .. }
            | Self::KeepAlive { client, .. }
            | Self::Ttl { client, .. }
            | Self::List(client) => client,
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
            let grant = v1::GrantRequest { ttl_ms, id: *id, name: name.clone(), ..Default::default() };
            let granted = run(async { Ok(client.raw().grant(grant).await?) }, INTERRUPTED_WRITE)?;
            output::print(&render::lease::granted(args.write_out, granted))
        }
        LeaseCommand::Revoke { id, .. } => {
            let revoked = run(async { Ok(client.raw().revoke(*id).await?) }, INTERRUPTED_WRITE)?;
            output::print(&render::lease::revoked(args.write_out, revoked))
        }
        LeaseCommand::KeepAlive { id, once, .. } => {
            run(keep_alive(client.raw(), *id, *once, args.write_out), "")
        }
        LeaseCommand::Ttl { id, keys, .. } => {
            let time = run(time_to_live(&client, *id, *keys), "interrupted")?;
            output::print_stored(args.write_out, &render::lease::time_to_live(args.write_out, time))
        }
        LeaseCommand::List(_) => list(&client, args.write_out),
    }
}

/// Fetches a lease's remaining TTL and, if `keys` is set, all pages of its attached keys.
async fn time_to_live(client: &Client, id: u64, keys: bool) -> Result<v1::TimeToLiveResponse, Failure> {
    let page = |start_after| client.raw().time_to_live(v1::TimeToLiveRequest { id, keys, start_after });
    let mut whole = page(Bytes::new()).await?;
    while let Some(last) = whole.kvs.last().filter(|_| whole.more) {
        let mut next = page(Bytes::copy_from_slice(last.raw_key())).await?;
        whole.kvs.append(&mut next.kvs);
        whole = v1::TimeToLiveResponse { kvs: whole.kvs, ..next };
    }
    Ok(whole)
}

async fn keep_alive(client: &RawClient, id: u64, once: bool, format: Format) -> Result<(), Failure> {
    let mut renewals = client.renewals(id);
    let mut kept = renewals.next().await?;
    loop {
        output::print(&render::lease::kept(format, kept))?;
        if once || output::is_closed() {
            return Ok(());
        }
        kept = tokio::select! {
            kept = renewals.next() => kept?,
            () = output::reader_gone() => return Ok(()),
        };
    }
}

/// Fetches all pages of the lease list, ordered by ID.
async fn all_leases(client: &Client) -> Result<v1::LeaseListResponse, Error> {
    let first = v1::LeaseListRequest { with_time_left: true, large_page: true, ..Default::default() };
    let mut whole = client.raw().leases(first).await?;
    while whole.more {
        let start_after = whole.leases.last().map_or(0, |last| last.id);
        let next = client.raw().leases(v1::LeaseListRequest { start_after, ..first }).await?;
        whole.leases.extend(next.leases);
        whole.header = next.header;
        whole.more = next.more;
    }
    Ok(whole)
}

/// Returns a stream of leases that shows its progress on a terminal if there are many.
fn with_progress<T>(leases: Vec<T>) -> impl Stream<Item = T> {
    let template = "{prefix} [{bar:40}] {pos}/{len}";
    let bar = (leases.len() > 1000).then(|| output::progress_bar("leases", leases.len() as u64, template));
    stream::iter(leases).inspect(move |_| bar.iter().for_each(|bar| bar.inc(1)))
}

fn list(client: &Client, format: Format) -> Result<(), Failure> {
    let all = async {
        let v1::LeaseListResponse { header, mut leases, .. } = all_leases(client).await?;
        leases.sort_by_key(|lease| lease.granted_s);
        let statuses =
            with_progress(leases).map(|lease| inspect(client, lease)).buffered(CONCURRENT_REQUESTS);
        let statuses: Vec<_> = statuses.try_collect().await?;
        Ok(render::lease::list(format, header, statuses.into_iter().flatten().collect()))
    };
    output::print(&run(all, "interrupted")?)
}

/// Adds the time left to a listed lease; `None` if it has ended meanwhile.
async fn inspect(client: &Client, mut info: v1::LeaseInfo) -> Result<Option<LeaseStatus>, Error> {
    // A node of 0.6 does not list it.
    if let Some(left_ms) = info.left_ms.take() {
        return Ok((left_ms > 0).then_some(LeaseStatus { info, left_ms }));
    }
    match client.raw().time_to_live(v1::TimeToLiveRequest { id: info.id, ..Default::default() }).await {
        Err(Error::LeaseExpired(_)) => Ok(None),
        time => Ok(Some(LeaseStatus { info, left_ms: time?.left_ms })),
    }
}
