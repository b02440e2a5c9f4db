//! `lograft auth`, `role`, `user` and `token`: who may do what.

use std::fs::OpenOptions;
use std::io::Write as _;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::PathBuf;
use std::time::Duration;

use clap::{Args, Subcommand, value_parser};

use super::args::ClientArgs;
use super::args::check_symlinks;
use super::exit::{Code, Failure, print_stderr};
use super::output;
use super::render;
use super::subcommands::{INTERRUPTED_WRITE, client, run};
use lograft_client::v1;
use lograft_client::v1::change_auth_request::Change;
use lograft_config::parse_duration;
use lograft_config::parse_size;
use lograft_types::token;

pub const AUTH_NOTES: &str = "\
Examples:
  lograft role set all --read '' --write '' --operator     a role that may do everything
  lograft user set admin all                               give it to the user admin
  lograft token new admin admin.token                      write a token for admin to a new file
  lograft auth enable --token-file admin.token             check rights from now on
  lograft role set saver --backup                          a role that may only take backups
  lograft role set app --write app/ --max-bytes 1GiB       a role whose keys take 1 GiB at most
  lograft token new saver saver.token --expires-in 30d     a token that is good for 30 days
  lograft token revoke 3f2a91c4d07e                        nobody gets in with this one any more
A client with a certificate needs no token: its common name is the user. Tokens are only taken
over TLS, or on the same machine. While rights are checked, there is always an operator.";

#[derive(Debug, Subcommand)]
pub enum AuthCommand {
    /// Check rights from now on
    Enable(ClientArgs),
    /// Let everybody do everything
    Disable(ClientArgs),
    /// Print all roles, users and tokens
    Show(ClientArgs),
}

#[derive(Debug, Subcommand)]
pub enum RoleCommand {
    /// Add a role, or replace it
    Set {
        /// Its name
        name: String,
        /// Its users may read the keys that begin with this; '' means all
        #[arg(long, value_name = "PREFIX")]
        read: Vec<String>,
        /// Its users may set and delete the keys that begin with this; '' means all
        #[arg(long, value_name = "PREFIX")]
        write: Vec<String>,
        /// Its users may change the members, the leader and the rights, and do what the other switches allow
        #[arg(long)]
        operator: bool,
        /// Its users may see the status, the metrics and the members
        #[arg(long)]
        observer: bool,
        /// Its users may take backups, which hold all keys
        #[arg(long)]
        backup: bool,
        /// Its users may grant leases; whoever may write a key may do that, too
        #[arg(long)]
        lease: bool,
        #[command(flatten)]
        quota: QuotaArgs,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Print all roles, and how much of their quotas is used
    List(ClientArgs),
    /// Remove a role, also from its users
    #[command(visible_alias = "rm")]
    Remove(NameArgs),
}

/// What the users of a role may add to, until there is so much.
#[derive(Clone, Copy, Debug, Args)]
pub struct QuotaArgs {
    /// Its users add no key once there are so many that they may write
    #[arg(long, value_name = "N", value_parser = value_parser!(u64).range(1..))]
    max_keys: Option<u64>,
    /// Its users add nothing once the keys that they may write are so large with their values, such as 1GiB
    #[arg(long, value_name = "BYTES", value_parser = size)]
    max_bytes: Option<u64>,
    /// Its users have at most so many leases together
    #[arg(long, value_name = "N", value_parser = value_parser!(u64).range(1..))]
    max_leases: Option<u64>,
    /// Its users have at most so many watches together, on each node
    #[arg(long, value_name = "N", value_parser = value_parser!(u64).range(1..))]
    max_watches: Option<u64>,
}

#[derive(Debug, Args)]
pub struct NameArgs {
    /// The name
    name: String,
    #[command(flatten)]
    client: ClientArgs,
}

#[derive(Debug, Subcommand)]
pub enum UserCommand {
    /// Add a user, or replace their roles
    Set {
        /// Their name: the common name of their certificate, if they have one
        name: String,
        /// Their roles
        roles: Vec<String>,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Print the users, their roles, and how much of their quotas is used
    #[command(visible_alias = "ls")]
    List(ClientArgs),
    /// Remove a user with their tokens
    #[command(visible_alias = "rm")]
    Remove(NameArgs),
}

#[derive(Debug, Subcommand)]
pub enum TokenCommand {
    /// Make a token for a user: nobody can print it again
    New {
        /// The user
        user: String,
        /// Write it to this new file, which only you can read; absent: print it
        file: Option<PathBuf>,
        /// It names nobody after this time, such as 30d [default: it does not expire]
        #[arg(long, value_name = "DURATION", value_parser = parse_lifetime)]
        expires_in: Option<Duration>,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Print all tokens: not the secrets, but how they are known
    List(ClientArgs),
    /// Revoke a token: it names nobody any more
    #[command(visible_aliases = ["remove", "rm"])]
    Revoke {
        /// How it is known, as `token list` prints it
        token: String,
        #[command(flatten)]
        client: ClientArgs,
    },
}

/// Reads a number of bytes.
fn size(text: &str) -> Result<u64, String> {
    let size = parse_size(text).filter(|size| *size > 0);
    size.ok_or_else(|| format!("{text:?} is not a number of bytes above 0: write 1000000, 64MiB or 1GiB"))
}

/// Reads for how long a token is good.
fn parse_lifetime(text: &str) -> Result<Duration, String> {
    /// A hundred years, as durations count them.
    const LONGEST: Duration = Duration::from_secs(100 * 31_557_600);
    parse_duration(text, Duration::from_secs(1)..=LONGEST)
}

/// Runs a verb of `auth`.
pub fn auth(subcommand: &AuthCommand) -> Result<(), Failure> {
    match subcommand {
        AuthCommand::Enable(args) => {
            let client = client(args)?;
            let shown = async {
                client.change_auth(Change::Enabled(true)).await?;
                Ok(client.show_auth().await?)
            };
            output::print(&render::auth::enabled(args.write_out, run(shown, INTERRUPTED_WRITE)?))
        }
        AuthCommand::Disable(args) => change(args, Change::Enabled(false)),
        AuthCommand::Show(args) => output::print(&render::auth::shown(args.write_out, show(args)?)),
    }
}

/// Runs a verb of `role`.
pub fn role(subcommand: &RoleCommand) -> Result<(), Failure> {
    match subcommand {
        &RoleCommand::Set {
            ref name,
            ref read,
            ref write,
            operator,
            observer,
            backup,
            lease,
            quota,
            ref client,
        } => {
            let permission = |prefix: &String, read, write| v1::KeyPermission {
                prefix: prefix.clone(),
                read,
                write,
                ..Default::default()
            };
            let reads = read.iter().map(|prefix| permission(prefix, true, write.contains(prefix)));
            let writes = write.iter().filter(|prefix| !read.contains(prefix));
            let keys = reads.chain(writes.map(|prefix| permission(prefix, false, true))).collect();
            let QuotaArgs { max_keys, max_bytes, max_leases, max_watches } = quota;
            let quota = v1::Resources {
                keys: max_keys.unwrap_or(0),
                bytes: max_bytes.unwrap_or(0),
                leases: max_leases.unwrap_or(0),
                watches: max_watches.unwrap_or(0),
            };
            let quota = Some(quota).filter(|quota| *quota != v1::Resources::default());
            let name = name.clone();
            let role = v1::Role { name, keys, operator, observer, backup, lease, quota, used: None };
            change(client, Change::SetRole(role))
        }
        RoleCommand::List(args) => output::print(&render::auth::roles(args.write_out, show(args)?)),
        RoleCommand::Remove(args) => change(&args.client, Change::RemoveRole(args.name.clone())),
    }
}

/// Runs a verb of `user`.
pub fn user(subcommand: &UserCommand) -> Result<(), Failure> {
    match subcommand {
        UserCommand::Set { name, roles, client } => {
            let user = v1::User { name: name.clone(), roles: roles.clone(), tokens: Vec::new() };
            change(client, Change::SetUser(user))
        }
        UserCommand::List(args) => output::print(&render::auth::users(args.write_out, show(args)?)),
        UserCommand::Remove(args) => change(&args.client, Change::RemoveUser(args.name.clone())),
    }
}

/// Runs a verb of `token`.
pub fn token(subcommand: &TokenCommand) -> Result<(), Failure> {
    match subcommand {
        TokenCommand::New { user, file, expires_in, client } => {
            let secret = token::new();
            let sha256 = token::digest(&secret).expect("it was just made");
            let (user, expires_in_s) = (user.clone(), expires_in.map_or(0, |lifetime| lifetime.as_secs()));
            let token = v1::Token { user, sha256, expires_in_s, ..Default::default() };
            let Some(path) = file else {
                request(client, Change::AddToken(token))?;
                output::print(&format!("{secret}\n"))?;
                if output::is_closed() {
                    print_stderr(
                        "stdout is closed, so the new token is lost: find it with `lograft token list`, and revoke it",
                    );
                }
                return Ok(());
            };
            check_symlinks(path)?;
            let unwritable = |error| {
                Failure::new(
                    Code::InvalidInput,
                    format!("cannot write a token to {}: {error}: a new file is needed", path.display()),
                )
            };
            // Never into a file that others can read already, or over another token.
            let created = OpenOptions::new().write(true).create_new(true).mode(0o600).open(path);
            let mut created = created.map_err(unwritable)?;
            if let Err(failure) = request(client, Change::AddToken(token)) {
                // It is empty.
                let _ = std::fs::remove_file(path);
                return Err(failure);
            }
            writeln!(created, "{secret}").map_err(unwritable)
        }
        TokenCommand::List(args) => output::print(&render::auth::tokens(args.write_out, show(args)?)),
        TokenCommand::Revoke { token, client } => {
            let token = v1::Token { sha256: token.clone(), ..Default::default() };
            change(client, Change::RemoveToken(token))
        }
    }
}

fn show(args: &ClientArgs) -> Result<v1::ShowAuthResponse, Failure> {
    let client = client(args)?;
    run(async { Ok(client.show_auth().await?) }, "interrupted")
}

/// Makes a change, and prints OK.
fn change(args: &ClientArgs, change: Change) -> Result<(), Failure> {
    let changed = request(args, change)?;
    output::print(&render::auth::changed(args.write_out, changed))
}

fn request(args: &ClientArgs, change: Change) -> Result<v1::ChangeAuthResponse, Failure> {
    let client = client(args)?;
    run(async { Ok(client.change_auth(change).await?) }, INTERRUPTED_WRITE)
}
