//! `lograft locks`: lists the holders and the waiters of each lock or election.

use std::ffi::OsString;

use clap::Args;
use lograft_client::v1;
use lograft_os::clock::unix_time_ms;

use crate::cli::args::ClientArgs;
use crate::cli::exit::{Failure, print_stderr};
use crate::cli::read_write::keys::bytes;
use crate::cli::render::locks as render;
use crate::cli::render::locks::{Candidate, Queue};
use crate::cli::subcommands::{raw_client, run};
use crate::cli::terminal::output;

#[derive(Debug, Args)]
#[command(after_help = "\
Examples:
  lograft locks                  list all locks and elections, including those of etcd's clients
  lograft locks jobs/ -w table   list those whose name begins with jobs/
  lograft lease revoke LEASE     break a lock, or remove a waiter

Waiters are listed in the order in which they get the lock. The age is the time since a client asked for the lock.
With auth enabled, a user sees the locks whose keys they may read or write.")]
pub struct LocksArgs {
    /// List only locks whose name has this prefix
    #[arg(default_value = "", hide_default_value = true)]
    pub prefix: OsString,
    #[command(flatten)]
    pub client: ClientArgs,
}

/// Lists the locks, ordered by name.
pub fn locks(args: &LocksArgs) -> Result<(), Failure> {
    let client = raw_client(&args.client)?;
    let queues = async {
        let mut request = v1::LocksRequest { prefix_bytes: bytes(&args.prefix), ..Default::default() };
        let mut queues = Vec::new();
        loop {
            let page = client.locks(request.clone()).await?;
            queues.extend(page.locks.iter().filter_map(queue));
            let Some(last) = page.locks.into_iter().next_back().filter(|_| page.more) else {
                return Ok(queues);
            };
            request.start_after = last.name;
            request.start_after_bytes = last.name_bytes;
        }
    };
    output::print(&render::locks(args.client.write_out, &run(queues, "interrupted")?))
}

fn queue(lock: &v1::Lock) -> Option<Queue> {
    let name = lossy(&lock.name, &lock.name_bytes);
    let unlisted = lock.candidate_count.saturating_sub(lock.candidates.len() as u64);
    if unlisted > 0 {
        print_stderr(&format!("warning: the last {unlisted} waiters for {name:?} are not listed"));
    }
    let mut candidates = lock.candidates.iter().map(|candidate| Candidate {
        key: lossy(&candidate.key, &candidate.key_bytes),
        value: lossy(&candidate.value, &candidate.value_bytes),
        create_revision: candidate.create_revision,
        lease: candidate.lease.to_string(),
        lease_name: candidate.lease_name.clone(),
        owner: candidate.owner.clone(),
        age_s: (candidate.since_ms > 0).then(|| unix_time_ms().saturating_sub(candidate.since_ms) / 1000),
    });
    let holders: Vec<_> = candidates.by_ref().take(lock.holder_count as usize).collect();
    Some(Queue { name, holder: holders.first()?.clone(), holders, waiters: candidates.collect() })
}

/// Returns whichever variant of a field is set, as text.
fn lossy(text: &str, bytes: &[u8]) -> String {
    format!("{text}{}", String::from_utf8_lossy(bytes))
}
