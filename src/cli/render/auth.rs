//! Renders roles, users, tokens, issuers and bindings.

use super::{cell, line, table};
use crate::cli::args::Format;
use lograft_client::v1;
use lograft_os::clock::date;
use lograft_types::token::ID_CHARS;

/// Renders a ChangeAuth response.
pub(in super::super) fn changed(format: Format, changed: v1::ChangeAuthResponse) -> String {
    match format {
        Format::Json => line(&changed),
        Format::Simple | Format::Table => "OK\n".to_owned(),
    }
}

/// Renders the result of `auth enable`: the operators, who can disable auth again, and the existing tokens.
pub(in super::super) fn enabled(format: Format, auth: v1::ShowAuthResponse) -> String {
    if format == Format::Json {
        return line(&auth);
    }
    let is_operator =
        |user: &&v1::User| auth.roles.iter().any(|role| role.operator && user.roles.contains(&role.name));
    let operators: Vec<_> = auth.users.iter().filter(is_operator).map(|user| &*user.name).collect();
    let tokens = match auth.tokens.len() {
        0 => "there are no tokens: users need certificates or passwords\n".to_owned(),
        _ => token_table(&auth),
    };
    format!("OK\noperators: {}\n{tokens}", name(&operators.join(", ")))
}

/// Renders the token list.
pub(in super::super) fn tokens(format: Format, auth: v1::ShowAuthResponse) -> String {
    match format {
        Format::Simple => {
            let line = |token: &v1::Token| {
                format!("{}, {}, expires {}\n", id(token), name(&token.user), at(token.expires_s, "never"))
            };
            auth.tokens.iter().map(line).collect()
        }
        Format::Table => token_table(&auth),
        Format::Json => line(&auth),
    }
}

/// A token's short ID: a prefix of its SHA-256 digest.
fn id(token: &v1::Token) -> String {
    token.sha256.chars().take(ID_CHARS).collect()
}

/// Names may contain control characters.
fn name(name: &str) -> String {
    cell(name.as_bytes())
}

fn at(seconds: u64, otherwise: &str) -> String {
    if seconds == 0 { otherwise.to_owned() } else { date(seconds) }
}

fn token_table(auth: &v1::ShowAuthResponse) -> String {
    let rows = auth.tokens.iter().map(|token| {
        let created = at(token.created_s, "");
        let expires = at(token.expires_s, "never");
        [id(token), name(&token.user), created, expires]
    });
    table(&["TOKEN", "USER", "CREATED", "EXPIRES"], rows)
}

/// Renders the auth state with all roles, users and tokens.
pub(in super::super) fn shown(auth: &v1::ShowAuthResponse) -> String {
    let state = if auth.enabled { "authentication is enabled" } else { "authentication is disabled" };
    let rules = name(&auth.rules);
    let mut tables = [role_table(auth), user_table(auth), token_table(auth)].concat();
    if !auth.issuers.is_empty() {
        tables += &(issuer_table(auth) + &binding_table(auth));
    }
    format!("{state}\npermission rules: {rules}\n{tables}")
}

/// Renders the issuer list.
pub(in super::super) fn issuer_table(auth: &v1::ShowAuthResponse) -> String {
    let rows = auth.issuers.iter().map(|issuer| {
        let audiences = match &*issuer.key_source {
            "kubernetes" => "--kubernetes-audience".to_owned(),
            _ => name(&issuer.audiences.join(", ")),
        };
        let keys = format!("{} ({})", issuer.key_ids.len(), name(&issuer.key_source));
        [
            name(&issuer.name),
            name(&issuer.url),
            audiences,
            claims(&issuer.required_claims),
            name(&issuer.client_id),
            keys,
        ]
    });
    table(&["ISSUER", "URL", "AUDIENCES", "REQUIRED CLAIMS", "CLIENT ID", "KEYS"], rows)
}

/// Renders the binding list.
pub(in super::super) fn binding_table(auth: &v1::ShowAuthResponse) -> String {
    let rows = auth.bindings.iter().map(|binding| {
        [name(&binding.name), name(&binding.issuer), claims(&binding.claims), name(&binding.roles.join(", "))]
    });
    table(&["BINDING", "ISSUER", "CLAIMS", "ROLES"], rows)
}

fn claims(claims: &[v1::Claim]) -> String {
    let each: Vec<_> = claims.iter().map(|claim| format!("{}={}", claim.name, claim.value)).collect();
    name(&each.join(", "))
}

/// Renders the permission rules.
pub(in super::super) fn rules(auth: &v1::ShowAuthResponse) -> String {
    format!("{}\n", name(&auth.rules))
}

/// Renders the user list.
pub(in super::super) fn user_table(auth: &v1::ShowAuthResponse) -> String {
    let rows = auth.users.iter().map(|user| {
        let roles = auth.roles.iter().filter(|role| user.roles.contains(&role.name));
        let quotas = roles.map(|role| (&role.name, used(role))).filter(|(_, used)| !used.is_empty());
        let quotas: Vec<_> = quotas.map(|(role, used)| format!("{role}: {used}")).collect();
        let password = if auth.users_with_password.contains(&user.name) { "yes" } else { "no" };
        [name(&user.name), name(&user.roles.join(", ")), password.to_owned(), name(&quotas.join("; "))]
    });
    let blocked = auth
        .blocked_users
        .iter()
        .map(|user| [name(user), "(blocked)".to_owned(), String::new(), String::new()]);
    table(&["USER", "ROLES", "PASSWORD", "QUOTA USAGE"], rows.chain(blocked))
}

/// Renders the role list.
pub(in super::super) fn role_table(auth: &v1::ShowAuthResponse) -> String {
    let rows = auth.roles.iter().map(|role| {
        let [read, write, privileges] = permissions(role);
        [name(&role.name), read, write, privileges, used(role)]
    });
    table(&["ROLE", "READ", "WRITE", "PRIVILEGES", "QUOTA USAGE"], rows)
}

/// Renders a WhoAmI response.
pub(in super::super) fn caller(format: Format, caller: &v1::WhoAmIResponse) -> String {
    let user = name(&caller.user);
    let [read, write, privileges] = permissions(&caller.permissions.clone().unwrap_or_default())
        .map(|list| if list.is_empty() { "none".to_owned() } else { list });
    match format {
        Format::Json => line(caller),
        _ if caller.user.is_empty() => {
            "authentication is disabled: every client has full access\n".to_owned()
        }
        Format::Simple => format!("{user}\nread: {read}\nwrite: {write}\nprivileges: {privileges}\n"),
        Format::Table => table(&["USER", "READ", "WRITE", "PRIVILEGES"], [[user, read, write, privileges]]),
    }
}

/// Lists what a role may read, what it may write, and its privileges.
fn permissions(role: &v1::Role) -> [String; 3] {
    permission_lists(role).map(|list| list.join(", "))
}

/// Names each permission of a role: `read app/`.
pub(in super::super) fn grants(role: &v1::Role) -> Vec<String> {
    let lists = ["read ", "write ", ""].into_iter().zip(permission_lists(role));
    lists.flat_map(|(verb, list)| list.into_iter().map(move |what| format!("{verb}{what}"))).collect()
}

fn permission_lists(role: &v1::Role) -> [Vec<String>; 3] {
    let prefixes = role.keys.iter().map(|keys| (prefix(keys), [keys.read, keys.write]));
    let all: Vec<_> =
        prefixes.chain(role.ranges.iter().map(|keys| (range(keys), [keys.read, keys.write]))).collect();
    let [read, write] = [0, 1].map(|column| {
        all.iter().filter(|(_, allows)| allows[column]).map(|(keys, _)| keys.clone()).collect()
    });
    let switches = [
        (role.operator, "operator"),
        (role.observer, "observer"),
        (role.backup, "backup"),
        (role.lease, "lease"),
    ];
    let also = switches.into_iter().filter(|(is_on, _)| *is_on).map(|(_, name)| name.to_owned()).collect();
    [read, write, also]
}

fn prefix(keys: &v1::KeyPermission) -> String {
    if keys.raw_prefix().is_empty() { "all keys".to_owned() } else { cell(keys.raw_prefix()) }
}

fn range(keys: &v1::RangePermission) -> String {
    match (keys.raw_from(), keys.raw_to()) {
        (from, []) => format!("from {} on", cell(from)),
        (from, [key @ .., 0]) if key == from => format!("the key {}", cell(key)),
        (from, to) => format!("from {} to {}", cell(from), cell(to)),
    }
}

/// How much of its quota a role uses: `12 of 1000 keys`.
fn used(role: &v1::Role) -> String {
    let parts = |resources: &Option<v1::Resources>| {
        let v1::Resources { keys, bytes, leases, watches } = resources.unwrap_or_default();
        [keys, bytes, leases, watches]
    };
    let names = ["keys", "bytes", "leases", "watches"];
    let parts = parts(&role.used).into_iter().zip(parts(&role.quota)).zip(names);
    let parts = parts.filter(|((_, limit), _)| *limit > 0);
    parts.map(|((used, limit), name)| format!("{used} of {limit} {name}")).collect::<Vec<_>>().join(", ")
}
