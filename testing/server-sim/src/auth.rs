//! Workload: an operator grants and revokes a user's permissions and tokens, while that user and unauthenticated
//! clients send every kind of request to all nodes.
//!
//! No request may be served without permission, even by a node that has just started, lags, or was down when auth was
//! enabled. A response is checked against the permissions at its revision.

mod actions;
mod forbidden;
mod passwords;

use std::ops::Range;
use std::sync::{Arc, Mutex};
use std::time::Duration;

use futures_util::future::join3;
use lograft_client::v1::change_auth_request::Change;
use lograft_client::{Error, Options, RawClient, token, v1};
use lograft_fuzz_helpers::chance::Chance;
use tokio::time::timeout;

use crate::cluster::Cluster;
use crate::faults::Fault;
use crate::keys::model::Answer;
use crate::keys::requests::Generator;
use crate::keys::transport::send_http;
use crate::{
    Verdict, Violation, get_request, locked, read_all, require, retry, revision_of, set_request, sleep_ms,
};
use actions::{Action, Caller, OPERATORS_LEASE};

/// Duration of the fault injection phase.
const FAULTS: Duration = Duration::from_secs(20);
/// A key that the user may read and write. The keys below are write-only and inaccessible to the user.
const OWN: &str = "app/key";
const INBOX: &str = "inbox/key";
const SECRET: &str = "secret";
/// The prefix of the user's random requests.
const OWN_PREFIX: &str = "app/k/";
/// The roles of the user.
const ROLES: [&str; 3] = ["app", "inbox", "docs"];

/// Observations shared by all clients, verified at the end of the run.
#[derive(Debug, Default)]
struct Seen {
    /// The revision ranges in which the user had no permissions.
    denied: Vec<Range<u64>>,
    /// The revision since which the user's token has been revoked, if it is.
    revoked_since: Option<u64>,
    /// The revision and description of each request that was served for the user.
    served: Vec<(u64, String)>,
    /// The keys of the user's writes that were reported as not applied.
    not_applied: Vec<String>,
    /// The number of forbidden requests that were attempted.
    attempts: u64,
    has_ended: bool,
}

type Shared = Arc<Mutex<Seen>>;

/// Retries an auth change until it succeeds. Returns whether an earlier attempt may still be in flight.
pub(crate) async fn change(operator: &RawClient, change: Change) -> bool {
    let mut may_follow = false;
    loop {
        match operator.change_auth(change.clone()).await {
            Ok(_) => return may_follow,
            // An earlier attempt already performed the removal.
            Err(Error::Rejected(_))
                if let Change::RemoveToken(token) = &change
                    && is_removed(operator, token).await =>
            {
                return may_follow;
            }
            Err(error) => may_follow |= matches!(error, Error::UnknownOutcome(_)),
        }
        sleep_ms(100).await;
    }
}

async fn is_removed(operator: &RawClient, token: &v1::Token) -> bool {
    retry(|| operator.show_auth()).await.tokens.iter().all(|known| known.sha256 != token.sha256)
}

/// Writes a marker key and returns its revision. Auth changes consume no revision, so markers order them.
async fn mark(operator: &RawClient) -> u64 {
    revision_of(retry(|| operator.set(set_request(OWN, "mark"))).await.header)
}

pub(crate) fn role(name: &str, prefix: &str, permissions: &str) -> Change {
    let read = permissions.contains('r');
    let write = permissions.contains('w');
    let keys = vec![v1::KeyPermission { prefix: prefix.to_owned(), read, write, ..Default::default() }];
    Change::SetRole(v1::Role {
        name: name.to_owned(),
        keys,
        operator: prefix.is_empty(),
        ..Default::default()
    })
}

pub(crate) fn user(name: &str, roles: &[&str]) -> Change {
    let roles = roles.iter().map(|role| (*role).to_owned()).collect();
    Change::SetUser(v1::User { name: name.to_owned(), roles, ..Default::default() })
}

pub(crate) fn token_of(user: &str, token: &str) -> v1::Token {
    let sha256 = token::digest(token).expect("the token is well-formed");
    v1::Token { user: user.to_owned(), sha256, ..Default::default() }
}

/// Enables auth. Returns a revision from which permissions are enforced.
async fn enable(operator: RawClient, [operators, users, expired]: [String; 3]) -> u64 {
    for first in [
        role("all", "", "rw"),
        role("app", "app/", "rw"),
        role("inbox", "inbox/", "w"),
        role("docs", "docs/", "r"),
        user("operator", &["all"]),
        user("user", &ROLES),
        Change::AddToken(v1::Token { expires_in_s: 1, ..token_of("operator", &expired) }),
        Change::AddToken(token_of("operator", &operators)),
        Change::AddToken(token_of("user", &users)),
        Change::Enabled(true),
    ] {
        change(&operator, first).await;
    }
    let guarded_from = mark(&operator).await;
    crate::grant(operator.clone(), OPERATORS_LEASE).await;
    for key in [INBOX, SECRET] {
        retry(|| operator.set(set_request(key, "secret"))).await;
    }
    // Wait until the token has expired on every node's clock.
    sleep_ms(2_100).await;
    guarded_from
}

/// Repeatedly revokes and restores the user's permissions or token.
async fn operate(operator: RawClient, own: v1::Token, seen: Shared, mut chance: Chance) {
    while !locked(&seen).has_ended {
        sleep_ms(chance.below(1_500)).await;
        let (taken, given) = match chance.below(3) {
            0 => (user("user", &[]), user("user", &ROLES)),
            1 => (role("app", "other/", "rw"), role("app", "app/", "rw")),
            _ => (Change::RemoveToken(own.clone()), Change::AddToken(own.clone())),
        };
        let revokes = matches!(taken, Change::RemoveToken(_));
        change(&operator, taken).await;
        let from = mark(&operator).await;
        locked(&seen).revoked_since = revokes.then_some(from);
        sleep_ms(chance.below(1_000)).await;
        let until = mark(&operator).await;
        locked(&seen).denied.push(from..until);
        locked(&seen).revoked_since = None;
        if change(&operator, given).await {
            // A duplicate change may still be in flight, so the user's permissions are unknown from here on.
            return;
        }
    }
}

/// Sends requests that the user's roles permit.
async fn use_permissions(caller: Caller, seen: Shared, mut chance: Chance) {
    let mut requests = Generator::new(chance.seed(), OWN_PREFIX, 0);
    while !locked(&seen).has_ended {
        let operation = if chance.percent(50) { requests.write() } else { requests.read() }.with_fence(None);
        // An empty range needs no permission, and a transaction without comparisons may have nothing else.
        if !matches!(&operation.op, v1::op::Op::Txn(txn) if txn.compare.is_empty())
            && !requests.misses_all_keys(&operation.op)
            && let Ok(Answer::Done(revision, _)) = caller.transport(&mut chance).send(&operation, "").await
        {
            locked(&seen).served.push((revision, format!("{operation:?}")));
        }
        let action = chance.pick(&Action::ON_KEYS);
        if let Some(revision) = caller.perform(action, OWN, chance.percent(50)).await {
            locked(&seen).served.push((revision, format!("{action:?}")));
        }
        let key = format!("app/{:x}", chance.seed());
        if caller
            .client
            .set(set_request(&key, ""))
            .await
            .is_err_and(|error| !matches!(error, Error::UnknownOutcome(_)))
        {
            locked(&seen).not_applied.push(key);
        }
        sleep_ms(chance.below(100)).await;
    }
}

/// Keeps the user's lease alive at one node. This must fail after the token is revoked, even if the node lags.
async fn keep_alive(client: RawClient, seen: Shared, verdict: Verdict) {
    let lease = retry(|| client.grant(v1::GrantRequest { ttl_ms: 3_600_000, ..Default::default() })).await.id;
    loop {
        let revoked = locked(&seen).revoked_since;
        let is_kept = client.keep_alive(lease).await.is_ok_and(|kept| kept.ttl_ms > 0);
        if is_kept && revoked.is_some() && revoked == locked(&seen).revoked_since {
            verdict.violate("a lease was kept alive with a token that was revoked before".to_owned());
        }
        sleep_ms(100).await;
    }
}

/// Repeats one write. Once it was applied, an auth error must not report it as not applied.
async fn repeat(caller: Caller, verdict: Verdict, seed: u64) {
    let mut requests = Generator::new(seed, OWN_PREFIX, 0);
    let mut write = None;
    let mut was_applied = false;
    loop {
        let (operation, id) = match write.take() {
            Some(applied) if was_applied => write.insert(applied),
            _ => write.insert((requests.write().with_fence(None), format!("{:x}", requests.chance.seed()))),
        };
        if let Some(response) = send_http(&caller.endpoint, caller.token.as_deref(), operation, id).await {
            if was_applied && matches!(response.status, 401 | 403) && response.is_not_applied() {
                verdict.violate("an applied write was reported as not applied".to_owned());
            }
            was_applied |= response.status == 200;
        }
        sleep_ms(400).await;
    }
}

/// Keeps a watch open until the server cancels it, and records the revisions that it receives.
async fn watch(client: RawClient, seen: Shared) {
    loop {
        let mut watch = client.watch(v1::WatchRequest { key: OWN.to_owned(), ..Default::default() });
        while let Ok(Ok(response)) = timeout(Duration::from_secs(3), watch.next()).await {
            // The header may be newer than the events. The user must have had permission at one of the two revisions.
            let changed = response.events.iter().flat_map(|event| &event.kv).map(|kv| kv.mod_revision).max();
            let reported = changed.filter(|changed| *changed == revision_of(response.header));
            locked(&seen).served.extend(reported.map(|revision| (revision, "Watch".to_owned())));
        }
        sleep_ms(100).await;
    }
}

/// Sends forbidden requests as any of the given callers.
async fn intrude(
    callers: Vec<Caller>,
    guarded_from: u64,
    seen: Shared,
    verdict: Verdict,
    mut chance: Chance,
) {
    while !locked(&seen).has_ended {
        let caller = &callers[chance.index(callers.len())];
        let action = if chance.percent(60) {
            chance.pick(&Action::ON_KEYS)
        } else {
            chance.pick(&Action::OPERATOR_ONLY)
        };
        let key = if action.reads_values() && chance.percent(50) { INBOX } else { SECRET };
        let is_stale = chance.percent(50);
        // A node that has not yet applied the enabling of auth serves older data to any caller.
        if let Some(revision) = caller.perform(action, key, is_stale).await
            && (revision >= guarded_from || !action.may_be_stale(is_stale))
        {
            verdict
                .violate(format!("{} was served: {action:?} of {key} at revision {revision}", caller.name));
        }
        if let Err(violation) = forbidden::attempt(caller, guarded_from, &mut chance).await {
            verdict.violate(violation.0);
        }
        locked(&seen).attempts += 2;
        sleep_ms(chance.below(60)).await;
    }
}

/// Revokes a token while a node is partitioned, and uses the token there just before that node catches up.
fn revoke_behind_a_node(
    cluster: &mut Cluster,
    operators: &str,
    chance: &mut Chance,
) -> Result<(), Violation> {
    let leader = cluster.until("a leader is elected", Cluster::leader)?;
    let node = (leader + 1) % 3;
    let token = token::new();
    let [operator, client] = [(leader, operators), (node, &token)].map(|(node, token)| {
        RawClient::new(&Options { token: Some(token.to_owned()), ..cluster.options(&[node]) })
            .expect("the endpoints are valid")
    });
    let admin = operator.clone();
    let user = client.clone();
    let given = token_of("user", &token);
    let (may_follow, lease) = cluster.wait("a new token is served", async move {
        let may_follow = change(&admin, Change::AddToken(given)).await;
        let lease =
            retry(|| user.grant(v1::GrantRequest { ttl_ms: 3_600_000, ..Default::default() })).await.id;
        retry(|| user.keep_alive(lease)).await;
        (may_follow, lease)
    })?;
    cluster.cut_off(node);
    cluster.wait("the token is revoked", async move {
        change(&operator, Change::RemoveToken(token_of("user", &token))).await
    })?;
    let tries = cluster.spawn(async move {
        let (get, set, kept) =
            join3(client.get(get_request(OWN)), client.set(set_request(OWN, "")), client.keep_alive(lease))
                .await;
        [get.is_ok(), set.is_ok(), kept.is_ok_and(|kept| kept.ttl_ms > 0)]
    });
    cluster.run_for(Duration::from_millis(chance.below(100)))?;
    cluster.repair();
    let served = cluster.join("the node answers", vec![tries])?.concat();
    require!(
        may_follow || !served.contains(&true),
        "a revoked token was accepted (read, write, keep-alive): {served:?}"
    );
    Ok(())
}

/// Runs the workload for one seed. Returns the number of responses verified.
///
/// # Errors
/// Fails if an invariant is violated.
pub fn run(cluster: &mut Cluster, chance: &mut Chance) -> Result<u64, Violation> {
    let mut nodes = cluster.bootstrap(3);
    cluster.calm()?;
    let seen = Shared::default();
    let [operators, users, expired, unknown] = [(); 4].map(|()| token::new());
    let caller = |cluster: &Cluster, nodes: &[usize], name, token: Option<&String>| {
        let client = RawClient::new(&Options { token: token.cloned(), ..cluster.options(nodes) })
            .expect("the endpoints are valid");
        Caller { name, client, endpoint: cluster.endpoint(nodes[0]), token: token.cloned() }
    };
    // One node may be down or partitioned while auth is enabled.
    let absence = chance.pick(&[None, Some(Fault::Kill), Some(Fault::Partition)]);
    match absence.filter(|fault| cluster.faults.strikes(*fault, "n3")) {
        Some(Fault::Kill) => cluster.kill(2, true),
        Some(_) => cluster.cut_off(2),
        None => {}
    }
    let operator = caller(cluster, &nodes, "the operator", Some(&operators)).client;
    let tokens = [&operators, &users, &expired].map(String::clone);
    let guarded_from = cluster.wait("auth is enabled", enable(operator.clone(), tokens))?;
    cluster.recover();
    let operating = cluster.spawn(operate(
        operator.clone(),
        token_of("user", &users),
        Arc::clone(&seen),
        Chance::new(chance.seed(), 0),
    ));
    for node in cluster.all() {
        let intruders = [
            ("the user", Some(&users)),
            ("an expired token", Some(&expired)),
            ("an unknown token", Some(&unknown)),
            ("nobody", None),
        ];
        let intruders = intruders.map(|(name, token)| caller(cluster, &[node], name, token)).into();
        cluster.spawn(intrude(
            intruders,
            guarded_from,
            Arc::clone(&seen),
            cluster.verdict.clone(),
            Chance::new(chance.seed(), 0),
        ));
        let here = caller(cluster, &[node], "the user", Some(&users));
        cluster.spawn(keep_alive(here.client.clone(), Arc::clone(&seen), cluster.verdict.clone()));
        cluster.spawn(repeat(here, cluster.verdict.clone(), chance.seed()));
        nodes.rotate_left(1);
        let user = caller(cluster, &nodes, "the user", Some(&users));
        cluster.spawn(watch(user.client.clone(), Arc::clone(&seen)));
        cluster.spawn(use_permissions(user, Arc::clone(&seen), Chance::new(chance.seed(), 0)));
    }
    let alone = nodes.iter().map(|node| cluster.options(&[*node])).collect();
    cluster.spawn(passwords::rotate(operator.clone(), alone, cluster.verdict.clone()));
    cluster.disturb(FAULTS, chance)?;
    cluster.recover();
    locked(&seen).has_ended = true;
    cluster.join("the operator has restored all permissions", vec![operating])?;
    for node in nodes {
        let operator = caller(cluster, &[node], "the operator", Some(&operators)).client;
        let secret = cluster
            .wait("the operator is served", async move { retry(|| operator.get(get_request(SECRET))).await })?
            .kv;
        require!(
            secret.as_ref().is_some_and(|kv| kv.value == "secret"),
            "an unauthorized client changed the secret: {secret:?}"
        );
    }
    let admin = operator.clone();
    let client = caller(cluster, &[0], "the user", Some(&users)).client;
    cluster.wait("the user is served again", async move {
        // A duplicated auth change may have revoked a permission again.
        while client.get(get_request(OWN)).await.is_err() {
            for given in [
                role("app", "app/", "rw"),
                user("user", &["app"]),
                Change::AddToken(token_of("user", &users)),
            ] {
                change(&admin, given).await;
            }
        }
    })?;
    revoke_behind_a_node(cluster, &operators, chance)?;
    let found = cluster.wait("the user's keys are read", read_all(operator, "app/"))?;
    let seen = locked(&seen);
    let applied = seen.not_applied.iter().find(|key| found.contains_key(*key));
    require!(applied.is_none(), "a write was reported as not applied, but its key exists: {applied:?}");
    let written = found.values().filter(|kv| kv.key != OWN).map(|kv| (kv.mod_revision, "Set".to_owned()));
    for (revision, action) in seen.served.iter().cloned().chain(written) {
        let denied = seen.denied.iter().find(|denied| denied.contains(&revision));
        require!(
            denied.is_none(),
            "{action} was served at revision {revision}, but the user had no permission at {denied:?}"
        );
    }
    Ok((seen.served.len() + found.len()) as u64 + seen.attempts)
}
