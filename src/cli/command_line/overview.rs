//! The text of `lograft --help`. Clap cannot group subcommands.

use clap::builder::styling::Styles;

use crate::cli::help::topics;

const TEXT: &str = r#"A Raft-replicated key-value node, and its client

Usage: lograft [--endpoints HOST:PORT,…] [--color WHEN] <COMMAND>

Run:
  cluster                    Run three nodes on this machine
  serve, config              Run one node, or print its settings
  etcd                       Run one node with etcd's flags and data

Read and write:
  get, list, watch           Read a key, list keys, or follow their changes
  set, edit, del, txn        Change a key, or several atomically
  ttl                        Show or renew the time that a key has left

Manage configuration:
  import, export             Load or save keys as YAML, JSON, TOML, properties or an env file
  exec, rollout              Run a program on its settings; follow a change across its instances
  schema                     Refuse the values that do not fit a JSON Schema
  diff                       Compare two prefixes, or two revisions
  cp, mv                     Copy or move a key or a prefix
  history, undo, compact     List, revert or discard past changes

Coordinate:
  lock, elect                Run a command under a lock, or as the elected leader
  register                   Keep a key in the store while a command runs
  locks, lease               List locks; manage leases

Observe:
  status, health, doctor     Check the cluster, and get advice
  du, top                    Find the largest prefixes, or the busiest keys and clients
  bench, log                 Measure the cluster; print a stopped node's log

Operate:
  member, move-leader        Add, remove or replace members; transfer leadership
  upgrade                    Show the next step of an upgrade, or finalize it
  backup, backups, snapshot  Save a backup; list a continuous one; make a node write a snapshot
  backup-key                 Generate a key that encrypts backups
  verify, restore, recover   Check data; start again from a backup, or from a survivor
  auth, user, role, token    Manage authentication and permissions
  issuer, binding            Trust an identity provider; give roles to its tokens
  login, logout, whoami      Sign in through such a provider; show your user and its permissions
  limit                      Limit the request rate of a user or an address
  cert                       Generate TLS certificates

Get help:
  help, man                  Show a command's flags, examples and exit codes
  completions, version       Print shell completions, or the version

Examples:
  lograft cluster
  lograft set greeting hello
  lograft import app.yaml --prefix staging/
  lograft cp staging/ prod/ --prefix
  lograft undo --prefix prod/ --since 10m
  lograft lock cleanup -- ./cleanup.sh

Clients read LOGRAFT_ENDPOINTS (default: 127.0.0.1:2379) and LOGRAFT_TOKEN.
`lograft help flags client-flags` lists those for endpoints, TLS, credentials and timeouts."#;

/// The text and the topics, with headings in clap's style.
pub(super) fn styled() -> String {
    let style = *Styles::default().get_header();
    let text = format!("{TEXT}\n\nTopics of `lograft help TOPIC [SECTION]`:\n{}", topics::list());
    text.lines()
        .map(
            |line| {
                if line.ends_with(':') { format!("{style}{line}{style:#}\n") } else { format!("{line}\n") }
            },
        )
        .collect()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeSet;

    use super::TEXT;

    #[test]
    fn every_subcommand_is_listed_within_sixty_lines() {
        let rows = TEXT.lines().filter_map(|line| line.strip_prefix("  ")?.split_once("  "));
        let listed: BTreeSet<_> = rows.flat_map(|(names, _)| names.split(", ")).collect();
        let command = super::super::command();
        let visible = command.get_subcommands().filter(|subcommand| !subcommand.is_hide_set());
        assert_eq!(listed, visible.map(clap::Command::get_name).chain(["help"]).collect());
        assert!(TEXT.lines().count() <= 60);
    }
}
