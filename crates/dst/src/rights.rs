//! Workload: an operator gives and takes a user's rights and tokens, while that user and a stranger write and read through all
//! nodes.
//!
//! Nobody is served beyond their rights: neither by a node that has just started, nor by one that lags. What a response
//! reflects is told by its revision.

use std::sync::{Arc, Mutex};
use std::time::Duration;

use lograft::client::v1::change_auth_request::Change;
use lograft::client::{Client, Error, Options, token, v1};
use lograft_fuzzing::chance::Chance;
use tokio::time::sleep;

use crate::cluster::{Cluster, ONE_MACHINE};
use crate::play::Summary;
use crate::trace::Trace;
use crate::{Verdict, Violation, locked};

/// How long faults strike.
const FAULTS: Duration = Duration::from_secs(15);
/// By then, everybody must be served again who has the right to, once the faults have ended.
const RECOVERY: Duration = Duration::from_secs(60);
/// How many clients each user has.
const CLIENTS: u64 = 2;

/// What everybody has seen.
#[derive(Debug, Default)]
struct Seen {
    /// The user had no right from the first revision on, and before the second one.
    denied: Vec<(u64, u64)>,
    /// From this revision on, rights are checked.
    guarded_from: u64,
    /// The revisions that the user was served at, by what kind of request.
    served: Vec<(u64, &'static str)>,
    writes: u64,
    has_ended: bool,
}

type Shared = Arc<Mutex<Seen>>;

/// Sends a change until it is made.
async fn change(operator: &Client, change: Change) {
    loop {
        match operator.change_auth(change.clone()).await {
            Ok(_) => return,
            // An earlier attempt has removed it.
            Err(Error::Failed(why)) if why.contains("no such token") => return,
            Err(_) => sleep(Duration::from_millis(100)).await,
        }
    }
}

/// Changes of rights take no revision, so something is written between two of them. Returns its revision.
async fn mark(operator: &Client) -> u64 {
    loop {
        let set = v1::SetRequest { key: "mark".to_owned(), ..Default::default() };
        match operator.set(set).await {
            Ok(response) => return response.header.map_or(0, |header| header.revision),
            Err(_) => sleep(Duration::from_millis(100)).await,
        }
    }
}

fn role(name: &str, prefix: &str, operator: bool) -> Change {
    let keys =
        vec![v1::KeyRight { prefix: prefix.to_owned(), read: true, write: true, ..Default::default() }];
    Change::SetRole(v1::Role { name: name.to_owned(), keys, operator, ..Default::default() })
}

fn user(name: &str, roles: &[&str]) -> Change {
    let roles = roles.iter().map(|role| (*role).to_owned()).collect();
    Change::SetUser(v1::User { name: name.to_owned(), roles, ..Default::default() })
}

fn token_of(user: &str, token: &str) -> v1::Token {
    let sha256 = token::digest(token).expect("it is a token");
    v1::Token { user: user.to_owned(), sha256, ..Default::default() }
}

/// Takes the user's rights or their token, and gives them back.
async fn operate(operator: Client, users_token: String, seen: Shared, mut chance: Chance) {
    let own = token_of("user", &users_token);
    while !locked(&seen).has_ended {
        sleep(Duration::from_millis(chance.below(1_500))).await;
        let (taken, given) = if chance.percent(50) {
            (user("user", &[]), user("user", &["app"]))
        } else {
            (Change::RemoveToken(own.clone()), Change::AddToken(own.clone()))
        };
        change(&operator, taken).await;
        let from = mark(&operator).await;
        sleep(Duration::from_millis(chance.below(1_000))).await;
        let until = mark(&operator).await;
        locked(&seen).denied.push((from, until));
        change(&operator, given).await;
    }
}

/// Writes and reads as fast as it may.
async fn use_rights(client: Client, seen: Shared, mut chance: Chance) {
    while !locked(&seen).has_ended {
        let key = format!("app/{}", chance.below(10));
        let (header, kind) = if chance.percent(60) {
            let set = v1::SetRequest { key, value: "v".to_owned(), ..Default::default() };
            (client.set(set).await.map(|response| response.header), "write")
        } else {
            let serializable = chance.percent(50);
            let get = v1::GetRequest { key, serializable, ..Default::default() };
            (client.get(get).await.map(|response| response.header), "read")
        };
        if let Ok(Some(header)) = header {
            let mut seen = locked(&seen);
            seen.served.push((header.revision, kind));
            seen.writes += u64::from(kind == "write");
        }
        sleep(Duration::from_millis(chance.below(40))).await;
    }
}

/// Tries everything that only a user may do.
async fn intrude(client: Client, seen: Shared, verdict: Verdict, mut chance: Chance) {
    let key = || "app/0".to_owned();
    while !locked(&seen).has_ended {
        let (header, kind) = match chance.below(6) {
            0 => {
                let set = v1::SetRequest { key: key(), ..Default::default() };
                (client.set(set).await.map(|response| response.header), "write")
            }
            number @ 1..3 => {
                let get = v1::GetRequest { key: key(), serializable: number == 1, ..Default::default() };
                (client.get(get).await.map(|response| response.header), "read")
            }
            3 => (client.change_auth(Change::Enabled(false)).await.map(|response| response.header), "change"),
            4 => (client.show_auth().await.map(|response| response.header), "look at the rights"),
            _ => {
                let watch = v1::WatchRequest { key: key(), initial: true, ..Default::default() };
                (client.watch(watch).next().await.map(|response| response.header), "watch")
            }
        };
        // What is older than the rights may be told to everybody.
        let revision = header.ok().flatten().map_or(0, |header| header.revision);
        if revision >= locked(&seen).guarded_from {
            verdict.violate(format!("a stranger was served: a {kind} at revision {revision}"));
        }
        sleep(Duration::from_millis(chance.below(100))).await;
    }
}

/// Plays a seed.
///
/// # Errors
/// What must never happen, happened.
pub fn run(seed: u64, trace: Trace) -> Result<Summary, Violation> {
    let mut chance = Chance::new(seed, 8);
    let mut cluster = Cluster::new(seed, trace, ONE_MACHINE);
    let mut nodes = cluster.found(3);
    let seen = Shared::default();
    let [operators, users, strangers] = [(); 3].map(|()| token::new());
    let client = |cluster: &Cluster, nodes: &[usize], token: &str| {
        Client::new(&Options { token: Some(token.to_owned()), ..cluster.options(nodes) })
            .expect("the endpoints are valid")
    };
    let operator = client(&cluster, &nodes, &operators);
    let (founding, users_own) = (operator.clone(), token_of("user", &users));
    let begins = async move {
        for first in [
            role("all", "", true),
            role("app", "app/", false),
            user("operator", &["all"]),
            user("user", &["app"]),
            Change::AddToken(token_of("operator", &operators)),
            Change::AddToken(users_own),
            Change::Enabled(true),
        ] {
            change(&founding, first).await;
        }
        mark(&founding).await
    };
    let guarded_from = cluster.wait("rights are checked", RECOVERY, begins)?;
    locked(&seen).guarded_from = guarded_from;
    let machine = cluster.clients;
    let operating = operate(operator, users.clone(), Arc::clone(&seen), Chance::new(chance.seed(), 0));
    let operating = cluster.simulation.spawn(machine, operating);
    for number in 0..CLIENTS {
        chance.shuffle(&mut nodes);
        let own = Chance::new(chance.seed(), number);
        let using = use_rights(client(&cluster, &nodes, &users), Arc::clone(&seen), own);
        drop(cluster.simulation.spawn(machine, using));
        let own = Chance::new(chance.seed(), number);
        let verdict = cluster.verdict.clone();
        let intruding = intrude(client(&cluster, &nodes, &strangers), Arc::clone(&seen), verdict, own);
        drop(cluster.simulation.spawn(machine, intruding));
    }
    let mut faults = 0;
    let until = cluster.simulation.now() + FAULTS;
    while cluster.simulation.now() < until {
        cluster.run_for(Duration::from_millis(chance.below(1_500)))?;
        cluster.strike(&mut chance);
        faults += 1;
    }
    cluster.recover();
    locked(&seen).has_ended = true;
    let ended = async move {
        while operating.take().is_none() {
            sleep(Duration::from_millis(100)).await;
        }
    };
    cluster.wait("the operator has given everything back", RECOVERY, ended)?;
    let last = client(&cluster, &nodes, &users);
    let serves = async move {
        while last.set(v1::SetRequest { key: "app/0".to_owned(), ..Default::default() }).await.is_err() {
            sleep(Duration::from_millis(100)).await;
        }
    };
    cluster.wait("the user is served again", RECOVERY, serves)?;
    let seen = locked(&seen);
    for (revision, kind) in &seen.served {
        let is_denied = |(from, until): &&(u64, u64)| from <= revision && revision < until;
        if let Some((from, until)) = seen.denied.iter().find(is_denied) {
            return Err(Violation(format!(
                "a {kind} was served at revision {revision}, and there was no right to it from {from} to {until}"
            )));
        }
    }
    Ok(cluster.summary(seen.writes, faults))
}
