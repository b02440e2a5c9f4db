//! `lograft member`: lists and changes the cluster's membership.
//!
//! A new member also has to be started, with the right flags. So `add` and `replace` print the whole command. Two of
//! its values are guesses that the user may edit: the data directory, and the port for clients.

mod plan;
mod set;

use clap::{Args, Subcommand};

use lograft_client::HttpUrl;
use lograft_client::RawClient;
use lograft_client::v1;
use lograft_client::v1::member_change::Change;

pub(super) use plan::Wanted;
pub(super) use set::advance;

use crate::cli::args::ClientArgs;
use crate::cli::exit::{Failure, print_stderr};
use crate::cli::render;
use crate::cli::subcommands::{client_endpoint, connect_to, raw_client, run};
use crate::cli::terminal::output;
use crate::cli::terminal::output::quoted;

pub const MEMBER_NOTES: &str = "\
Examples:
  lograft member list -w table
  lograft member add n4 http://10.0.0.4:2380     prints the command that starts n4
  lograft member remove n4
  lograft member set n1=URL,n2=URL,n3=URL        add, move and remove members to match a list
  lograft member replace n3                      discard n3's data: replace it with an empty node
  lograft member update n3 http://10.0.0.9:2380  n3 has moved, with its data directory
  lograft member update n3 --priority 0          n3 leads only while no other voter can
`lograft help membership` explains how to grow, shrink and repair a cluster.";

const REMOVE_NOTES: &str = "\
The command returns once the cluster no longer depends on the member. The member exits with code 6, and
does not start again unless you add it again. If the member is the leader, it transfers leadership first.
Removal is rejected for the last voter, or if the remaining running members would not be a majority.";

const PROMOTE_NOTES: &str = "\
Promotes a learner that was added with --no-auto-promote. Fails if the learner has not caught up.";

/// The subcommands of `member`.
#[derive(Debug, Subcommand)]
pub enum MemberCommand {
    /// List the members
    List(ListArgs),
    /// Add a member; prints the command that starts it
    Add(AddArgs),
    /// Promote a learner to a voter
    #[command(after_help = PROMOTE_NOTES)]
    Promote(OneMemberArgs),
    /// Remove a member
    #[command(after_help = REMOVE_NOTES, visible_alias = "rm")]
    Remove(OneMemberArgs),
    /// Update a member's peer URLs or its leader priority
    Update(UpdateArgs),
    /// Replace a member with an empty node; prints the command that starts the replacement
    Replace(ReplaceArgs),
    /// Make the members equal to a list; does nothing if they are
    Set(set::SetArgs),
}

#[cfg(any(test, fuzzing))]
impl MemberCommand {
    /// The flags common to all client subcommands.
    pub fn client(&self) -> &ClientArgs {
        match self {
            Self::List(args) => &args.client,
            Self::Add(args) => &args.client,
            Self::Promote(args) | Self::Remove(args) => &args.client,
            Self::Update(args) => &args.client,
            Self::Replace(args) => &args.client,
            Self::Set(args) => &args.client,
        }
    }
}

#[derive(Debug, Args)]
pub struct ListArgs {
    /// Read the endpoint's local member list without consulting the leader; may be stale
    #[arg(long)]
    serializable: bool,
    #[command(flatten)]
    client: ClientArgs,
}

#[derive(Debug, Args)]
#[command(after_help = "\
The member joins as a learner, which receives the log but does not vote. Start it with the printed command;
adjust the data directory and client port if needed, and add the flags that the other members use. It is
promoted to a voter automatically once it has caught up. Repeating the command with the same name and URL
changes nothing and prints the start command again.")]
pub struct AddArgs {
    /// Name of the new member
    name: String,
    /// Peer URL of the new member: http://HOST:PORT
    url: String,
    /// Keep the member a learner until `member promote` is run
    #[arg(long)]
    no_auto_promote: bool,
    #[command(flatten)]
    client: ClientArgs,
}

#[derive(Debug, Args)]
pub struct OneMemberArgs {
    /// Member name or ID
    member: String,
    #[command(flatten)]
    client: ClientArgs,
}

#[derive(Debug, Args)]
#[command(after_help = "\
The URLs replace the member's current peer URLs. Move the data directory to the new host, and start the member
there with the same --name.
To move a member without its data directory, use `member replace`.
A leader hands over to a voter of higher priority once that voter has been healthy and up to date for 10
seconds. Any voter can still win an election.")]
pub struct UpdateArgs {
    /// Member name or ID
    member: String,
    /// New peer URLs: http://HOST:PORT
    #[arg(required_unless_present = "priority", value_name = "URL")]
    urls: Vec<String>,
    /// New leader priority, from 0 to 1000; members start with 1
    #[arg(long, value_name = "N", conflicts_with = "urls")]
    priority: Option<u32>,
    #[command(flatten)]
    client: ClientArgs,
}

#[derive(Debug, Args)]
#[command(after_help = "\
A member that has lost its data directory normally rejoins by itself. Use this if it does not, if it gets a new
URL, or to discard its data. One atomic membership change removes the old member and adds a new one with the
same name. If the old member is still running, it exits with code 6. Start the replacement with the printed
command, or with the old flags: it then sets the old files aside.
The change is rejected if the other running members are not a majority.")]
pub struct ReplaceArgs {
    /// Member name or ID
    member: String,
    /// Peer URL of the replacement [default: the old member's peer URLs]
    url: Option<String>,
    /// Keep the replacement a learner until `member promote` is run; inherited if the old member had this flag
    #[arg(long)]
    no_auto_promote: bool,
    #[command(flatten)]
    client: ClientArgs,
}

/// Runs a subcommand of `member`.
pub fn member(subcommand: &MemberCommand) -> Result<(), Failure> {
    match subcommand {
        MemberCommand::List(args) => list(args),
        MemberCommand::Add(args) => {
            let client = raw_client(&args.client)?;
            let urls = vec![args.url.clone()];
            let changes = vec![add(args.name.clone(), urls, args.no_auto_promote)];
            let added = async {
                Ok((client.member_change(changes).await?, shared_settings(&client, &args.client).await))
            };
            let (changed, settings) = run(added, INTERRUPTED)?;
            print_with_command(&args.client, changed, &args.name, AddKind::New, settings)
        }
        MemberCommand::Replace(args) => replace(args),
        MemberCommand::Set(args) => set::set(args),
        MemberCommand::Promote(args) => {
            let promote = v1::PromoteMember { member: args.member.clone() };
            change(&args.client, Change::Promote(promote))
        }
        MemberCommand::Remove(args) => {
            let remove = v1::RemoveMember { member: args.member.clone() };
            change(&args.client, Change::Remove(remove))
        }
        MemberCommand::Update(args) => {
            let update = v1::UpdateMember {
                member: args.member.clone(),
                peer_urls: args.urls.clone(),
                priority: args.priority,
            };
            change(&args.client, Change::Update(update))
        }
    }
}

const INTERRUPTED: &str = "interrupted: outcome unknown: the membership change may still be applied; check with `lograft member list`";

fn add(name: String, peer_urls: Vec<String>, no_auto_promote: bool) -> v1::MemberChange {
    let add = v1::AddMember { name, peer_urls, no_auto_promote };
    v1::MemberChange { change: Some(Change::Add(add)) }
}

fn change(args: &ClientArgs, change: Change) -> Result<(), Failure> {
    let client = raw_client(args)?;
    let changes = vec![v1::MemberChange { change: Some(change) }];
    let changed = run(async { Ok(client.member_change(changes).await?) }, INTERRUPTED)?;
    output::print(&render::members_changed(args.write_out, changed, None))
}

fn list(args: &ListArgs) -> Result<(), Failure> {
    let client = raw_client(&args.client)?;
    let list = async {
        let mut list = client.member_list(args.serializable).await?;
        add_leader_progress(&mut list, &args.client).await;
        Ok(list)
    };
    output::print(&render::members(args.client.write_out, run(list, "interrupted")?))
}

/// Adds each member's replication progress, which only the leader tracks. Omitted if the leader does not respond.
async fn add_leader_progress(list: &mut v1::MemberListResponse, args: &ClientArgs) {
    let asked = list.header.as_ref().map_or(0, |header| header.node_id);
    if asked == list.leader_id {
        return;
    }
    let leader = list.members.iter().find(|member| member.id == list.leader_id);
    let Some(endpoint) = leader.and_then(client_endpoint) else { return };
    let Ok(client) = connect_to(vec![endpoint], args) else { return };
    let Ok(status) = client.status().await else { return };
    if status.header.as_ref().is_none_or(|header| header.node_id != status.leader_id) {
        return;
    }
    list.last_index = status.last_index;
    for member in &mut list.members {
        if let Some(known) = status.members.iter().find(|known| known.id == member.id) {
            member.match_index = known.match_index;
            member.progress.clone_from(&known.progress);
            member.data_loss_count = known.data_loss_count;
            member.waits_for.clone_from(&known.waits_for);
            member.rejoin_waits_for.clone_from(&known.rejoin_waits_for);
        }
    }
}

fn replace(args: &ReplaceArgs) -> Result<(), Failure> {
    let client = raw_client(&args.client)?;
    let replaced = async {
        let old = find(&client, &args.member).await?;
        let urls = args.url.clone().map_or(old.peer_urls.clone(), |url| vec![url]);
        let client_url = old.client_urls.first().filter(|_| urls == old.peer_urls);
        let kind = AddKind::Replacement { client_url: client_url.and_then(|url| HttpUrl::parse(url).ok()) };
        // Remove by ID, because another client may replace the member concurrently.
        let remove = v1::RemoveMember { member: old.id.to_string() };
        let remove = v1::MemberChange { change: Some(Change::Remove(remove)) };
        let no_auto_promote = args.no_auto_promote || old.no_auto_promote;
        let changes = vec![remove, add(old.name.clone(), urls, no_auto_promote)];
        // Ask first, because the endpoint may be the member that is replaced.
        let settings = shared_settings(&client, &args.client).await;
        Ok((client.member_change(changes).await?, old.name, kind, settings))
    };
    let (changed, name, kind, settings) = run(replaced, INTERRUPTED)?;
    print_with_command(&args.client, changed, &name, kind, settings)
}

/// The member with this name or id.
async fn find(client: &RawClient, named: &str) -> Result<v1::Member, Failure> {
    let members = client.member_list(false).await?.members;
    let stays = || members.iter().filter(|member| !member.leaving);
    let found = stays().find(|member| member.name == named);
    let found = found.or_else(|| stays().find(|member| member.id.to_string() == named));
    found.cloned().ok_or_else(|| {
        let names: Vec<&str> = stays().map(|member| member.name.as_str()).collect();
        let message = format!("{named} is not a member: the members are {}", names.join(", "));
        Failure::error(message)
    })
}

/// The settings that a new member must have in common with the others.
struct SharedSettings {
    requires_client_certs: bool,
    backup_flags: Vec<String>,
}

/// Reads the members' settings from their status.
async fn shared_settings(client: &RawClient, args: &ClientArgs) -> SharedSettings {
    let status = match client.status_with_others().await {
        Ok(status) => status,
        Err(error) => {
            print_stderr(&format!(
                "cannot read the members' backup settings ({error}): add any to the printed command"
            ));
            // A client that has a certificate probably needs it.
            let requires_client_certs = args.own_cert.as_ref().is_some_and(|path| !path.is_empty());
            return SharedSettings { requires_client_certs, backup_flags: Vec::new() };
        }
    };
    let members: Vec<_> =
        status.others.iter().filter_map(|other| other.status.as_ref()).chain([&status]).collect();
    let mut ports = members.iter().flat_map(|member| &member.ports);
    SharedSettings {
        requires_client_certs: ports.any(|port| port.audience == "clients" && !port.ca_hash.is_empty()),
        backup_flags: backup_flags(&members),
    }
}

/// The flags that give a new member the backup settings of the others.
fn backup_flags(members: &[&v1::StatusResponse]) -> Vec<String> {
    let Some((_, backup)) = lograft_diagnosis::usual_backup(members) else { return Vec::new() };
    if backup.url.starts_with("s3://") {
        print_stderr("the new member also needs the AWS_* variables of the others");
    }
    if !backup.key_file.is_empty() {
        print_stderr("the new member also needs a copy of the backup's key file");
    }
    lograft_diagnosis::backup_flags(backup)
        .into_iter()
        .flat_map(|(flag, value)| [flag.to_owned(), value])
        .collect()
}

fn print_with_command(
    args: &ClientArgs,
    changed: v1::MemberChangeResponse,
    name: &str,
    kind: AddKind,
    settings: SharedSettings,
) -> Result<(), Failure> {
    let mut words = start_command(&changed.members, name, kind.clone())?;
    if let AddKind::Replacement { client_url } = kind
        && client_url.is_none_or(|url| !words.contains(&url.to_string()))
    {
        print_stderr("the client URL in the printed command is a guess: change it if clients expect another");
    }
    // The path of the CA file is unknown. This flag keeps the node from starting without one, and serving any client.
    if settings.requires_client_certs && uses_tls(&words, "--listen-client-urls") {
        words.push(CLIENT_CERT_AUTH.to_owned());
    }
    words.extend(settings.backup_flags);
    if let Some(hint) = tls_hint(&words) {
        print_stderr(&hint);
    }
    let command: Vec<String> = words.iter().map(|word| quoted(word)).collect();
    output::print(&render::members_changed(args.write_out, changed, Some(command.join(" "))))
}

const CLIENT_CERT_AUTH: &str = "--client-cert-auth";

/// Whether the start command `words` gives `flag` an `https` URL.
fn uses_tls(words: &[String], flag: &str) -> bool {
    words.windows(2).any(|pair| pair[0] == flag && pair[1].starts_with("https://"))
}

/// Names the TLS flags that the start command `words` lacks, if it listens on an `https` URL.
fn tls_hint(words: &[String]) -> Option<String> {
    let mut flags = Vec::new();
    if uses_tls(words, "--listen-client-urls") {
        flags.extend(["--cert-file", "--key-file"]);
    }
    if words.iter().any(|word| word == CLIENT_CERT_AUTH) {
        flags.extend(["--trusted-ca-file", "any --client-crl-file"]);
    }
    if uses_tls(words, "--listen-peer-urls") {
        flags.extend(["--peer-cert-file", "--peer-key-file", "--peer-trusted-ca-file"]);
    }
    let (last, others) = flags.split_last()?;
    let others = others.join(", ");
    Some(format!("the new member also needs its TLS flags: add {others} and {last} to the printed command"))
}

/// Whether a member is new or a replacement, which determines the suggested data directory and client URL.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum AddKind {
    /// The default data directory is unused.
    New,
    /// The default data directory may still hold the files of the old member of the same name.
    Replacement {
        /// Where clients know the old member, unless the replacement has another peer URL.
        client_url: Option<HttpUrl>,
    },
}

/// Builds the `serve` arguments that start member `name` of an existing cluster.
pub fn start_command(members: &[v1::Member], name: &str, kind: AddKind) -> Result<Vec<String>, Failure> {
    let stays = || members.iter().filter(|member| !member.leaving);
    let new = stays().find(|member| member.name == name);
    let new = new.ok_or_else(|| {
        Failure::error(format!(
            "{name} was added, but is not in the member list: it may have been \
        removed concurrently"
        ))
    })?;
    let peer = HttpUrl::parse(new.peer_urls.first().map_or("", String::as_str)).map_err(Failure::error)?;
    let data_dir = match kind {
        AddKind::New => format!("{name}.lograft"),
        AddKind::Replacement { .. } => format!("{name}-{}.lograft", new.added_index),
    };
    let client = match kind {
        // On another host, the URL may belong to a proxy or a published port, where the node cannot listen.
        AddKind::Replacement { client_url: Some(url) } if url.host() == peer.host() => url,
        AddKind::Replacement { .. } | AddKind::New => client_url(members, &peer),
    };
    let listen = |url: &HttpUrl| match url.socket_addr() {
        Some(_) => url.to_string(),
        // A host name may mean any machine, so the node cannot listen on it.
        None => format!("{}://0.0.0.0:{}", if url.is_tls() { "https" } else { "http" }, url.port()),
    };
    let url_of = |member: &v1::Member| Some(format!("{}={}", member.name, member.peer_urls.first()?));
    let initial: Vec<String> = stays().filter_map(url_of).collect();
    let mut words = vec!["lograft".to_owned(), "serve".to_owned()];
    let mut flag = |flag: &str, value: String| words.extend([flag.to_owned(), value]);
    flag("--name", name.to_owned());
    flag("--data-dir", data_dir);
    flag("--listen-peer-urls", listen(&peer));
    flag("--initial-advertise-peer-urls", peer.to_string());
    flag("--listen-client-urls", listen(&client));
    flag("--advertise-client-urls", client.to_string());
    flag("--initial-cluster", initial.join(","));
    flag("--initial-cluster-state", "existing".to_owned());
    Ok(words)
}

/// Guesses a member's client URL: the port just below its peer port, as in the documentation, or else the first higher
/// port that no member uses on that host.
fn client_url(members: &[v1::Member], peer: &HttpUrl) -> HttpUrl {
    let client_urls = members.iter().flat_map(|member| &member.client_urls);
    // One URL with TLS is enough, because a plaintext URL beside it is usually meant for local clients only.
    let with_tls = client_urls.filter_map(|url| HttpUrl::parse(url).ok()).map(|url| url.is_tls()).max();
    let peer = &peer.with_tls(with_tls.unwrap_or(peer.is_tls()));
    let urls = members.iter().flat_map(|member| member.peer_urls.iter().chain(&member.client_urls));
    let used: Vec<HttpUrl> = urls.filter_map(|url| HttpUrl::parse(url).ok()).collect();
    let before = peer.port().checked_sub(1).filter(|port| *port > 0);
    let after = (peer.port()..u16::MAX).map(|port| port + 1);
    let candidates = before.into_iter().chain(after).map(|port| peer.with_port(port));
    let free = candidates.into_iter().find(|url| !used.contains(url));
    // Only if the peer port is the highest one, and the port before it is in use.
    free.unwrap_or_else(|| peer.with_port(2379))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_tls_hint_names_the_flags_of_each_port_that_uses_tls() {
        for (peers, clients) in [("http", "http"), ("https", "http"), ("http", "https"), ("https", "https")] {
            let member = |name: &str| v1::Member {
                name: name.to_owned(),
                peer_urls: vec![format!("{peers}://{name}:2380")],
                ..Default::default()
            };
            let first = v1::Member { client_urls: vec![format!("{clients}://n1:2379")], ..member("n1") };
            let hint = tls_hint(&start_command(&[first, member("n2")], "n2", AddKind::New).unwrap());
            assert_eq!(hint.is_some(), peers == "https" || clients == "https");
            let hint = hint.unwrap_or_default();
            for flag in ["--peer-cert-file", "--peer-key-file", "--peer-trusted-ca-file"] {
                assert_eq!(hint.contains(flag), peers == "https", "{flag}: {hint}");
            }
            for flag in ["--cert-file", "--key-file"] {
                assert_eq!(hint.contains(flag), clients == "https", "{flag}: {hint}");
            }
        }
    }
}
