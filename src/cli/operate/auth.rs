//! `lograft auth`, `role`, `user` and `token`: authentication and role-based access control.

use std::fs::{File, OpenOptions};
use std::io::Write as _;
use std::num::NonZeroU64;
use std::os::unix::fs::OpenOptionsExt as _;
use std::path::{Path, PathBuf};
use std::time::Duration;

use clap::{Args, Subcommand};

use crate::cli::args::{ClientArgs, Format, check_symlinks};
use crate::cli::exit::{Failure, print_stderr};
use crate::cli::render;
use crate::cli::subcommands::{INTERRUPTED_WRITE, raw_client, run};
use crate::cli::terminal::{output, password};
use lograft_client::v1::change_auth_request::Change;
use lograft_client::{Reason, v1};
use lograft_config::parse_duration;
use lograft_config::parse_size;
use lograft_types::token;
use serde_json::json;

pub const AUTH_NOTES: &str = "\
Examples:
  lograft user set admin root                              create a user with the built-in role for full access
  lograft user passwd admin                                set a password, for use with --username admin
  lograft user passwd --username ann                       change your own password
  lograft token new admin admin.token                      write a token for admin to a new file
  lograft auth enable --token-file admin.token             enable authentication
  lograft role set saver --backup                          create a role that can only take backups
  lograft role set app --write app/ --max-bytes 1GiB       create a role with a 1 GiB quota
  lograft token new saver saver.token --expires-in 30d     create a token that expires in 30 days
  lograft token revoke 3f2a91c4d07e                        revoke a token by its ID
A client with a certificate needs no token: its common name is the user name. Passwords and tokens are
accepted only over TLS or from the same machine, unless the node allows plaintext.
While auth is enabled, at least one user must have an operator role.";

#[derive(Debug, Subcommand)]
pub enum AuthCommand {
    /// Enable authentication and permission checks
    Enable(ClientArgs),
    /// Disable authentication, giving every client full access
    Disable(ClientArgs),
    /// Show whether authentication is enabled, and all roles, users and tokens
    Show(ClientArgs),
    /// Show or change the rules by which the cluster checks permissions
    Rules {
        /// The new rules
        #[arg(value_parser = ["etcd", "lograft"])]
        rules: Option<String>,
        #[command(flatten)]
        client: ClientArgs,
    },
}

#[derive(Debug, Subcommand)]
pub enum RoleCommand {
    /// Create a role, or replace its permissions or quotas
    #[command(after_help = "\
A command that names only quotas keeps the role's permissions. Any other replaces them all, and prints those
that it has removed. A quota changes only when it is named, and `none` removes it.")]
    Set {
        /// Role name
        name: String,
        #[command(flatten)]
        keys: Box<KeyArgs>,
        /// Allow managing members, leadership and permissions; implies --observer, --backup and --lease
        #[arg(long)]
        operator: bool,
        /// Allow viewing status, metrics and members
        #[arg(long)]
        observer: bool,
        /// Allow taking backups, which contain all keys
        #[arg(long)]
        backup: bool,
        /// Allow granting leases (implied by any --write permission)
        #[arg(long)]
        lease: bool,
        #[command(flatten)]
        quota: QuotaArgs,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// List roles and their quota usage
    List(ClientArgs),
    /// Remove a role, and revoke it from its users
    #[command(visible_alias = "rm")]
    Remove(NameArgs),
}

/// The keys that a role may read and write.
#[derive(Debug, Args)]
pub struct KeyArgs {
    /// Allow reading keys with this prefix ('' for all keys)
    #[arg(long, value_name = "PREFIX")]
    read: Vec<String>,
    /// Allow setting and deleting keys with this prefix ('' for all keys)
    #[arg(long, value_name = "PREFIX")]
    write: Vec<String>,
    /// Allow reading this key
    #[arg(long, value_name = "KEY")]
    read_key: Vec<String>,
    /// Allow setting and deleting this key
    #[arg(long, value_name = "KEY")]
    write_key: Vec<String>,
    /// Allow reading the keys from START to before END ('' for no end)
    #[arg(long, num_args = 2, value_names = ["START", "END"])]
    read_range: Vec<String>,
    /// Allow setting and deleting the keys from START to before END ('' for no end)
    #[arg(long, num_args = 2, value_names = ["START", "END"])]
    write_range: Vec<String>,
}

impl KeyArgs {
    /// Refuses a prefix with a `*`. The role would be replaced by one that lacks the intended permission.
    fn check_wildcards(&self) -> Result<(), Failure> {
        for (flag, prefixes) in [("--read", &self.read), ("--write", &self.write)] {
            for prefix in prefixes {
                let Some((start, end)) = prefix.split_once('*') else { continue };
                // The start of `a/*/b` would permit more keys than the user meant.
                let remedy = if end.is_empty() {
                    format!("use {flag} {}", output::quoted(start))
                } else {
                    format!("repeat {flag} for each prefix")
                };
                let why = format!(
                    "nothing was changed: the * in {} is not a wildcard: {remedy} (or {flag}-range for keys that \
                     contain a *)",
                    output::quoted(prefix)
                );
                return Err(Failure::invalid(why));
            }
        }
        Ok(())
    }

    fn prefixes(&self) -> Vec<v1::KeyPermission> {
        merge(&self.read, &self.write, |prefix, read, write| v1::KeyPermission {
            prefix,
            read,
            write,
            ..Default::default()
        })
    }

    fn ranges(&self) -> Vec<v1::RangePermission> {
        let listed = |keys: &[String], bounds: &[String]| -> Vec<_> {
            keys.iter()
                .map(|key| [key.clone(), format!("{key}\0")])
                .chain(bounds.as_chunks().0.to_vec())
                .collect()
        };
        let reads = listed(&self.read_key, &self.read_range);
        let writes = listed(&self.write_key, &self.write_range);
        merge(&reads, &writes, |[from, to], read, write| v1::RangePermission {
            from,
            to,
            read,
            write,
            ..Default::default()
        })
    }
}

/// Makes one permission for keys that may be both read and written.
fn merge<K: Clone + PartialEq, P>(reads: &[K], writes: &[K], permission: fn(K, bool, bool) -> P) -> Vec<P> {
    let all = reads.iter().chain(writes.iter().filter(|keys| !reads.contains(keys)));
    all.map(|keys| permission(keys.clone(), reads.contains(keys), writes.contains(keys))).collect()
}

/// The quota of a role, shared by all of its users. 0 stands for `none`, as in the API.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, Args)]
pub struct QuotaArgs {
    /// Quota: maximum number of keys that the role may write
    #[arg(long, value_name = "N", value_parser = count_or_none)]
    max_keys: Option<u64>,
    /// Quota: maximum size of keys and values that the role may write, such as 1GiB
    #[arg(long, value_name = "BYTES", value_parser = size_or_none)]
    max_bytes: Option<u64>,
    /// Quota: maximum number of leases held by all of the role's users
    #[arg(long, value_name = "N", value_parser = count_or_none)]
    max_leases: Option<u64>,
    /// Quota: maximum number of watches per node for all of the role's users
    #[arg(long, value_name = "N", value_parser = count_or_none)]
    max_watches: Option<u64>,
}

impl QuotaArgs {
    /// Returns `old` with the limits that are named.
    fn replace(self, old: v1::Resources) -> Option<v1::Resources> {
        let quota = v1::Resources {
            keys: self.max_keys.unwrap_or(old.keys),
            bytes: self.max_bytes.unwrap_or(old.bytes),
            leases: self.max_leases.unwrap_or(old.leases),
            watches: self.max_watches.unwrap_or(old.watches),
        };
        (quota != v1::Resources::default()).then_some(quota)
    }
}

fn count_or_none(text: &str) -> Result<u64, String> {
    if text == "none" {
        return Ok(0);
    }
    text.parse().map(NonZeroU64::get).map_err(|_| format!("{text:?} is neither a positive number nor none"))
}

fn size_or_none(text: &str) -> Result<u64, String> {
    if text == "none" { Ok(0) } else { size(text) }
}

#[derive(Debug, Args)]
pub struct NameArgs {
    /// Its name
    pub(super) name: String,
    #[command(flatten)]
    pub(super) client: ClientArgs,
}

#[derive(Debug, Args)]
pub struct BlockArgs {
    /// The user, such as corp:ann@example.com
    #[arg(value_name = "ISSUER:IDENTITY")]
    user: String,
    #[command(flatten)]
    client: ClientArgs,
}

#[derive(Debug, Subcommand)]
pub enum UserCommand {
    /// Create a user, or replace the user's roles
    Set {
        /// User name; for certificate authentication, the certificate's common name (CN)
        name: String,
        /// Roles to assign
        roles: Vec<String>,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Set a user's password, from a prompt or the first line of stdin; this ends the user's logins
    Passwd {
        /// User name [default: yourself, given your old password in LOGRAFT_PASSWORD or at a prompt]
        name: Option<String>,
        /// Remove the password instead
        #[arg(long, requires = "name")]
        remove: bool,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Refuse all tokens of an issuer's user, and end their logins
    Block(BlockArgs),
    /// Lift a block
    Unblock(BlockArgs),
    /// List users, their roles and their quota usage
    #[command(visible_alias = "ls")]
    List(ClientArgs),
    /// Remove a user and the user's tokens
    #[command(visible_alias = "rm")]
    Remove(NameArgs),
}

#[derive(Debug, Subcommand)]
pub enum TokenCommand {
    /// Create a token for a user; the secret cannot be retrieved later
    New {
        /// User name
        user: String,
        /// Write the token to this new file, readable only by you [default: print it]
        file: Option<PathBuf>,
        /// Token lifetime, such as 30d [default: never expires]
        #[arg(long, value_name = "DURATION", value_parser = parse_lifetime)]
        expires_in: Option<Duration>,
        #[command(flatten)]
        client: ClientArgs,
    },
    /// Print a random token without contacting a cluster, for `serve --root-token-file`
    Generate,
    /// List tokens and sign-ins by ID, without their secrets
    List(ClientArgs),
    /// Revoke a token, or end a sign-in
    #[command(visible_aliases = ["remove", "rm"])]
    Revoke {
        /// Token ID, as printed by `token list`
        token: String,
        #[command(flatten)]
        client: ClientArgs,
    },
}

/// Parses a positive size in bytes.
pub(crate) fn size(text: &str) -> Result<u64, String> {
    let size = parse_size(text).filter(|size| *size > 0);
    size.ok_or_else(|| format!("{text:?} is not a positive size: use a value such as 1000000, 64MiB or 1GiB"))
}

/// Parses a token lifetime.
fn parse_lifetime(text: &str) -> Result<Duration, String> {
    /// 100 years of 365.25 days, which is how `humantime` counts years.
    const LONGEST: Duration = Duration::from_secs(100 * 31_557_600);
    parse_duration(text, Duration::from_secs(1)..=LONGEST)
}

/// Runs a subcommand of `auth`.
pub fn auth(subcommand: &AuthCommand) -> Result<(), Failure> {
    match subcommand {
        AuthCommand::Enable(args) => {
            let client = raw_client(args)?;
            let shown = async {
                // Afterwards, a caller with a password would have to log in first.
                let auth = client.show_auth().await?;
                let header = client.change_auth(Change::Enabled(true)).await?.header;
                Ok(v1::ShowAuthResponse { header, enabled: true, ..auth })
            };
            output::print(&render::auth::enabled(args.write_out, run(shown, INTERRUPTED_WRITE)?))
        }
        AuthCommand::Disable(args) => change(args, Change::Enabled(false)),
        AuthCommand::Rules { rules: Some(rules), client } => change(client, Change::SetRules(rules.clone())),
        AuthCommand::Rules { rules: None, client } => print_state(client, render::auth::rules),
        AuthCommand::Show(args) => print_state(args, render::auth::shown),
    }
}

/// Runs a subcommand of `role`.
pub fn role(subcommand: &RoleCommand) -> Result<(), Failure> {
    match subcommand {
        &RoleCommand::Set { ref name, ref keys, operator, observer, backup, lease, quota, ref client } => {
            keys.check_wildcards()?;
            let ranges = keys.ranges();
            let keys = keys.prefixes();
            let name = name.clone();
            let role =
                v1::Role { name, keys, ranges, operator, observer, backup, lease, quota: None, used: None };
            set_role(client, role, quota)
        }
        RoleCommand::List(args) => print_state(args, render::auth::role_table),
        RoleCommand::Remove(args) => change(&args.client, Change::RemoveRole(args.name.clone())),
    }
}

/// Gives a role the permissions of `named` and the limits of `quota`.
fn set_role(args: &ClientArgs, named: v1::Role, quota: QuotaArgs) -> Result<(), Failure> {
    let old = show(args)?.roles.into_iter().find(|role| role.name == named.name);
    let is_new = old.is_none();
    let old = old.unwrap_or_else(|| v1::Role { name: named.name.clone(), ..Default::default() });

    let names_only_quotas = quota != QuotaArgs::default() && render::auth::grants(&named).is_empty();
    let permitted = if names_only_quotas { old.clone() } else { named };
    let new = v1::Role { quota: quota.replace(old.quota.unwrap_or_default()), used: None, ..permitted };
    let kept = render::auth::grants(&new);
    change(args, Change::SetRole(new))?;

    if is_new && names_only_quotas {
        print_stderr(&format!("created the role {}, which has no permissions", output::quoted(&old.name)));
    }
    for removed in render::auth::grants(&old).iter().filter(|grant| !kept.contains(grant)) {
        print_stderr(&format!("removed: {removed}"));
    }
    Ok(())
}

/// Runs a subcommand of `user`.
pub fn user(subcommand: &UserCommand) -> Result<(), Failure> {
    match subcommand {
        UserCommand::Set { name, roles, client } => {
            let user = v1::User { name: name.clone(), roles: roles.clone(), tokens: Vec::new() };
            change(client, Change::SetUser(user))
        }
        UserCommand::Passwd { name, remove, client } => set_password(client, name.as_ref(), *remove),
        UserCommand::Block(args) => change(&args.client, Change::BlockUser(args.user.clone())),
        UserCommand::Unblock(args) => change(&args.client, Change::UnblockUser(args.user.clone())),
        UserCommand::List(args) => print_state(args, render::auth::user_table),
        UserCommand::Remove(args) => change(&args.client, Change::RemoveUser(args.name.clone())),
    }
}

fn set_password(args: &ClientArgs, name: Option<&String>, remove: bool) -> Result<(), Failure> {
    // Ask for the caller's own password first.
    let client = raw_client(args)?;
    let is_own = name.is_none() || name == args.username.as_ref() && !remove;
    let old_password = if is_own { password::password()? } else { String::new() };
    let new_password = if remove { String::new() } else { password::new_password()? };

    let changing = async {
        if let Some(user) = name {
            let password = v1::Password { user: user.clone(), password: new_password.clone() };
            match client.change_auth(Change::SetPassword(password)).await {
                // Only an operator may set a password without the old one.
                Err(error) if is_own && error.reason() == Some(Reason::PermissionDenied) => {}
                changed => return Ok(changed?),
            }
        }
        Ok(client.change_password(v1::ChangePasswordRequest { old_password, new_password }).await?)
    };
    output::print(&render::auth::changed(args.write_out, run(changing, INTERRUPTED_WRITE)?))
}

/// Runs a subcommand of `token`.
pub fn token(subcommand: &TokenCommand) -> Result<(), Failure> {
    match subcommand {
        TokenCommand::New { user, file, expires_in, client } => {
            let secret = token::new();
            let sha256 = token::digest(&secret).expect("a newly generated token should be well-formed");
            let user = user.clone();
            let expires_in_s = expires_in.map_or(0, |lifetime| lifetime.as_secs());
            add_token(
                client,
                v1::Token { user, sha256, expires_in_s, ..Default::default() },
                &secret,
                file.as_deref(),
            )
        }
        TokenCommand::Generate => output::print(&format!("{}\n", token::new())),
        TokenCommand::List(args) => output::print(&render::auth::tokens(args.write_out, show(args)?)),
        TokenCommand::Revoke { token, client } => {
            let token = v1::Token { sha256: token.clone(), ..Default::default() };
            change(client, Change::RemoveToken(token))
        }
    }
}

/// Adds a token, and prints its secret or writes it to a new file. A token whose secret is lost is revoked.
fn add_token(
    client: &ClientArgs,
    token: v1::Token,
    secret: &str,
    file: Option<&Path>,
) -> Result<(), Failure> {
    let revocation = Change::RemoveToken(v1::Token { sha256: token.sha256.clone(), ..Default::default() });
    let shown = if client.write_out == Format::Json {
        let secret = file.is_none().then_some(secret);
        render::line(&json!({"token": secret, "user": token.user, "sha256": token.sha256}))
    } else if file.is_none() {
        format!("{secret}\n")
    } else {
        String::new()
    };
    let mut created = file.map(create_token_file).transpose()?;
    let remove_file = || file.map(std::fs::remove_file);
    if let Err(failure) = request(client, Change::AddToken(token)) {
        remove_file();
        return Err(failure);
    }

    // Unlike `output::print`, this fails if stdout has no reader.
    let written = created.as_mut().map_or(Ok(()), |file| writeln!(file, "{secret}"));
    let Err(error) = written.and_then(|()| std::io::stdout().write_all(shown.as_bytes())) else {
        return Ok(());
    };
    remove_file();
    let outcome = match request(client, revocation) {
        Ok(_) => "it has been revoked",
        Err(_) => "find it with `lograft token list`, and revoke it",
    };
    Err(Failure::error(format!("cannot write the new token: {error}; {outcome}")))
}

/// Requires a new file: an existing one may be readable by others, or hold another token.
fn create_token_file(path: &Path) -> Result<File, Failure> {
    check_symlinks(path)?;
    OpenOptions::new().write(true).create_new(true).mode(0o600).open(path).map_err(|error| {
        Failure::invalid(format!(
            "cannot write a token to {}: {error} (the path must name a new file)",
            path.display()
        ))
    })
}

/// Prints the caller's user and permissions.
pub fn who_am_i(args: &ClientArgs) -> Result<(), Failure> {
    let client = raw_client(args)?;
    let caller = run(async { Ok(client.who_am_i().await?) }, "interrupted")?;
    output::print(&render::auth::caller(args.write_out, &caller))
}

/// Prints the auth state: all of it as JSON, or else the part that `text` renders.
pub(super) fn print_state(
    args: &ClientArgs,
    text: fn(&v1::ShowAuthResponse) -> String,
) -> Result<(), Failure> {
    let auth = show(args)?;
    output::print(&if args.write_out == Format::Json { render::line(&auth) } else { text(&auth) })
}

pub(crate) fn show(args: &ClientArgs) -> Result<v1::ShowAuthResponse, Failure> {
    let client = raw_client(args)?;
    run(async { Ok(client.show_auth().await?) }, "interrupted")
}

/// Applies an auth change and prints OK.
pub(crate) fn change(args: &ClientArgs, change: Change) -> Result<(), Failure> {
    let changed = request(args, change)?;
    output::print(&render::auth::changed(args.write_out, changed))
}

fn request(args: &ClientArgs, change: Change) -> Result<v1::ChangeAuthResponse, Failure> {
    let client = raw_client(args)?;
    run(async { Ok(client.change_auth(change).await?) }, INTERRUPTED_WRITE)
}
