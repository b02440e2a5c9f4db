//! `lograft member`: who the members are, and how they change.
//!
//! A new member also has to be started, with the right flags. So `add` and `replace` print the whole command. Two of
//! its values are guesses that the user may edit: the data directory, and the port for clients.

use clap::{Args, Subcommand};

use lograft_client::Client;
use lograft_client::HttpUrl;
use lograft_client::v1;
use lograft_client::v1::member_change::Change;

use super::args::{ClientArgs, EXIT_CODES};
use super::exit::{Code, Failure};
use super::output::quoted;
use super::subcommands::{client, client_endpoint, connect_to, run};
use super::{output, render};

pub const MEMBER_NOTES: &str = "\
Examples:
  lograft member list -w table
  lograft member add n4 http://10.0.0.4:2380     prints the command that starts n4
  lograft member remove n4
  lograft member replace n3                      n3 lost its disk: a new data directory takes its place
  lograft member update n3 http://10.0.0.9:2380  n3 has moved, with its data directory
docs/OPERATIONS.md says how to grow, shrink and repair a cluster.";

const ADD_NOTES: &str = "\
The member comes as a learner: it receives the log, and has no vote. Start it with the command that is printed; edit
its data directory and its port for clients as you like, and add the flags that the other members have. As soon as it
has caught up, it gets its vote by itself. The same name and URL again change nothing, and print the command again.";

const REMOVE_NOTES: &str = "\
It returns when nothing depends on the member any more. The member's process ends with exit code 6, and its data
directory cannot be used again. A leader hands over first. It is refused if the members that remain and run are no
majority, and for the last one that has a vote.";

const REPLACE_NOTES: &str = "\
For a member whose data directory is lost, damaged or to be given up. The old one goes, and a new one of the same name
comes, in one change: there is no moment at which only half of that is done. If the old one still runs, its process ends
with exit code 6. Start the new one with the command that is printed, or with the flags that it always had; its data
directory must be new, so the command names another one. It is refused if the other members that run are no majority.";

const UPDATE_NOTES: &str = "\
The URLs take the place of those that the member had. Move its data directory along, and start it there with the same
--name. An empty directory at the new place does not become this member: that is what `member replace` is for.";

const PROMOTE_NOTES: &str = "\
For a member that was added with --no-auto-promote. It is refused while the member has not caught up.";

/// The verbs of `member`.
#[derive(Debug, Subcommand)]
pub enum MemberCommand {
    /// List the members
    #[command(after_help = EXIT_CODES)]
    List(ListArgs),
    /// Add a member; prints the command that starts it
    #[command(after_help = format!("{ADD_NOTES}\n\n{EXIT_CODES}"))]
    Add(AddArgs),
    /// Give a learner a vote
    #[command(after_help = format!("{PROMOTE_NOTES}\n\n{EXIT_CODES}"))]
    Promote(OneMemberArgs),
    /// Remove a member
    #[command(after_help = format!("{REMOVE_NOTES}\n\n{EXIT_CODES}"), visible_alias = "rm")]
    Remove(OneMemberArgs),
    /// Change how the other members reach a member
    #[command(after_help = format!("{UPDATE_NOTES}\n\n{EXIT_CODES}"))]
    Update(UpdateArgs),
    /// Give up a member's data directory for a new one; prints the command that starts it
    #[command(after_help = format!("{REPLACE_NOTES}\n\n{EXIT_CODES}"))]
    Replace(ReplaceArgs),
}

#[cfg(any(test, fuzzing))]
impl MemberCommand {
    /// The flags of the client verbs.
    pub fn client(&self) -> &ClientArgs {
        match self {
            Self::List(args) => &args.client,
            Self::Add(args) => &args.client,
            Self::Promote(args) | Self::Remove(args) => &args.client,
            Self::Update(args) => &args.client,
            Self::Replace(args) => &args.client,
        }
    }
}

#[derive(Debug, Args)]
pub struct ListArgs {
    /// List what the endpoint knows at once; it may be behind
    #[arg(long)]
    serializable: bool,
    #[command(flatten)]
    client: ClientArgs,
}

#[derive(Debug, Args)]
pub struct AddArgs {
    /// The name of the new member
    name: String,
    /// Where the other members reach it: http://HOST:PORT
    url: String,
    /// Give it a vote only by `member promote`
    #[arg(long)]
    no_auto_promote: bool,
    #[command(flatten)]
    client: ClientArgs,
}

#[derive(Debug, Args)]
pub struct OneMemberArgs {
    /// The name or id of the member
    member: String,
    #[command(flatten)]
    client: ClientArgs,
}

#[derive(Debug, Args)]
pub struct UpdateArgs {
    /// The name or id of the member
    member: String,
    /// Where the other members reach it from now on: http://HOST:PORT
    #[arg(required = true, value_name = "URL")]
    urls: Vec<String>,
    #[command(flatten)]
    client: ClientArgs,
}

#[derive(Debug, Args)]
pub struct ReplaceArgs {
    /// The name or id of the member
    member: String,
    /// Where the other members reach the new one; absent: where they reached the old one
    url: Option<String>,
    /// Give the new one a vote only by `member promote`, as was said of the old one if it was added with this flag
    #[arg(long)]
    no_auto_promote: bool,
    #[command(flatten)]
    client: ClientArgs,
}

/// Runs a verb of `member`.
pub fn member(subcommand: &MemberCommand) -> Result<(), Failure> {
    match subcommand {
        MemberCommand::List(args) => list(args),
        MemberCommand::Add(args) => {
            let client = client(&args.client)?;
            let urls = vec![args.url.clone()];
            let changes = vec![add(args.name.clone(), urls, args.no_auto_promote)];
            let changed = run(async { Ok(client.member_change(changes).await?) }, INTERRUPTED)?;
            print_with_command(&args.client, changed, &args.name, AddKind::New)
        }
        MemberCommand::Replace(args) => replace(args),
        MemberCommand::Promote(args) => {
            let promote = v1::PromoteMember { member: args.member.clone() };
            change(&args.client, Change::Promote(promote))
        }
        MemberCommand::Remove(args) => {
            let remove = v1::RemoveMember { member: args.member.clone() };
            change(&args.client, Change::Remove(remove))
        }
        MemberCommand::Update(args) => {
            let update = v1::UpdateMember { member: args.member.clone(), peer_urls: args.urls.clone() };
            change(&args.client, Change::Update(update))
        }
    }
}

const INTERRUPTED: &str =
    "interrupted: outcome unknown: the members may or may not change: `lograft member list` shows them";

fn add(name: String, peer_urls: Vec<String>, no_auto_promote: bool) -> v1::MemberChange {
    let add = v1::AddMember { name, peer_urls, no_auto_promote };
    v1::MemberChange { change: Some(Change::Add(add)) }
}

fn change(args: &ClientArgs, change: Change) -> Result<(), Failure> {
    let client = client(args)?;
    let changes = vec![v1::MemberChange { change: Some(change) }];
    let changed = run(async { Ok(client.member_change(changes).await?) }, INTERRUPTED)?;
    output::print(&render::members_changed(args.write_out, changed, None))
}

fn list(args: &ListArgs) -> Result<(), Failure> {
    let client = client(&args.client)?;
    let list = run(
        async {
            let mut list = client.member_list(args.serializable).await?;
            add_leader_progress(&mut list, &args.client).await;
            Ok(list)
        },
        "interrupted",
    )?;
    output::print(&render::members(args.client.write_out, list))
}

/// Adds how far each member's log has got, which only the leader knows. If the leader does not answer, the list omits
/// it.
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
        }
    }
}

fn replace(args: &ReplaceArgs) -> Result<(), Failure> {
    let client = client(&args.client)?;
    let replaced = async {
        let old = find(&client, &args.member).await?;
        let urls = args.url.clone().map_or(old.peer_urls, |url| vec![url]);
        // By id, because somebody else may replace the member meanwhile.
        let remove = v1::RemoveMember { member: old.id.to_string() };
        let remove = v1::MemberChange { change: Some(Change::Remove(remove)) };
        let no_auto_promote = args.no_auto_promote || old.no_auto_promote;
        let changes = vec![remove, add(old.name.clone(), urls, no_auto_promote)];
        Ok((client.member_change(changes).await?, old.name))
    };
    let (changed, name) = run(replaced, INTERRUPTED)?;
    print_with_command(&args.client, changed, &name, AddKind::Replacement)
}

/// The member with this name or id.
async fn find(client: &Client, named: &str) -> Result<v1::Member, Failure> {
    let members = client.member_list(false).await?.members;
    let stays = || members.iter().filter(|member| !member.leaving);
    let found = stays().find(|member| member.name == named);
    let found = found.or_else(|| stays().find(|member| member.id.to_string() == named));
    found.cloned().ok_or_else(|| {
        let names: Vec<&str> = stays().map(|member| member.name.as_str()).collect();
        let message = format!("{named} is no member: the members are {}", names.join(", "));
        Failure::new(Code::Error, message)
    })
}

fn print_with_command(
    args: &ClientArgs,
    changed: v1::MemberChangeResponse,
    name: &str,
    kind: AddKind,
) -> Result<(), Failure> {
    let words = start_command(&changed.members, name, kind)?;
    let command: Vec<String> = words.iter().map(|word| quoted(word)).collect();
    output::print(&render::members_changed(args.write_out, changed, Some(command.join(" "))))
}

/// What may be in the usual data directory of a new member.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AddKind {
    /// Nothing.
    New,
    /// What is left of a member that had the same name.
    Replacement,
}

/// The command that starts this member of an existing cluster, as words.
pub fn start_command(members: &[v1::Member], name: &str, kind: AddKind) -> Result<Vec<String>, Failure> {
    let unusable = |message: String| Failure::new(Code::Error, message);
    let stays = || members.iter().filter(|member| !member.leaving);
    let new = stays().find(|member| member.name == name);
    let new =
        new.ok_or_else(|| unusable(format!("{name} was added, and is not in the list: is it gone again?")))?;
    let peer = HttpUrl::parse(new.peer_urls.first().map_or("", String::as_str)).map_err(unusable)?;
    let client = client_url(members, &peer);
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
    flag(
        "--data-dir",
        match kind {
            AddKind::New => format!("{name}.lograft"),
            AddKind::Replacement => format!("{name}-{}.lograft", new.added_index),
        },
    );
    flag("--listen-peer-urls", listen(&peer));
    flag("--initial-advertise-peer-urls", peer.to_string());
    flag("--listen-client-urls", listen(&client));
    flag("--advertise-client-urls", client.to_string());
    flag("--initial-cluster", initial.join(","));
    flag("--initial-cluster-state", "existing".to_owned());
    Ok(words)
}

/// Guesses where clients reach a member: at the port before its peer port, as everywhere in the documentation, or at
/// the next port after it that no member uses on that machine.
fn client_url(members: &[v1::Member], peer: &HttpUrl) -> HttpUrl {
    let client_urls = members.iter().flat_map(|member| &member.client_urls);
    let with_tls = client_urls.filter_map(|url| HttpUrl::parse(url).ok()).map(|url| url.is_tls()).next();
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
