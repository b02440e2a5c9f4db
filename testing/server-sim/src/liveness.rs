//! Workloads that check availability on a randomly generated network.
//!
//! - [`failover`]: once a majority runs and is connected, a leader serves within a small bound.
//! - [`stability`]: a disturbance below the limit causes no election.
//!
//! Unlike in the other workloads, faults are injected one at a time, and the cluster settles between them.

use std::time::Duration;

use futures_util::StreamExt;
use futures_util::stream::FuturesUnordered;
use lograft_client::{Options, RawClient};
use lograft_fuzz_helpers::chance::Chance;
use lograft_node::config::settings::NodeSettings;
use lograft_node::{RoleName, Tuning};
use lograft_types::Term;

use crate::cluster::Cluster;
use crate::faults::{Fault, TOLERATED_MS};
use crate::network::Path;
use crate::{Violation, require, set_request, sleep_ms};

/// The number of faults per seed.
const EPISODES: u64 = 4;

/// Time allowed from a majority suspecting its leader to a served write, in addition to [`ELECTION_ROUND_TRIPS`]. It
/// covers slow flushes and split votes, and is far below the election timeout of 1 s.
const ELECTION: Duration = Duration::from_millis(350);
/// Round trips per failover: two for pre-vote and vote, three for the first entry and a forwarded write, and five for a
/// split vote and its backoff.
const ELECTION_ROUND_TRIPS: u32 = 10;
/// How long a silent leader may remain unsuspected, on top of [`SUSPICION_ROUND_TRIPS`].
const SUSPICION: Duration = Duration::from_millis(400);
const SUSPICION_ROUND_TRIPS: u32 = 2;
/// Interval between the leader's liveness heartbeats.
const HEARTBEAT_INTERVAL_MS: u64 = 50;
/// How long links may take to return after a restart or a partition, on top of [`RECONNECT_ROUND_TRIPS`].
const RECONNECT: Duration = Duration::from_secs(1);
const RECONNECT_ROUND_TRIPS: u32 = 4;

/// After this long, any election that a disturbance causes has begun, and all links are back.
const AFTERMATH: Duration = Duration::from_millis(2_500);
/// Longer than any fault that is meant to last until the cluster has reacted.
const INDEFINITELY: Duration = Duration::from_secs(3_600);
/// The interval between the writes that find out whether a leader serves.
const PROBE_INTERVAL_MS: u64 = 20;

const LARGE_VALUE_BYTES: usize = 1_000_000;
/// The number of values that a member misses while it is down.
const MISSED_VALUES: usize = 30;
const MISSED_VALUE_BYTES: usize = 50_000;
/// Allowed catch-up traffic beyond the missed data: framing, heartbeats, and the writes of other clients.
const CATCH_UP_OVERHEAD_PERCENT: u64 = 20;

struct Run<'a> {
    cluster: &'a mut Cluster,
    chance: Chance,
    /// A client of each node.
    clients: Vec<RawClient>,
    round_trip: Duration,
    /// The leader and its term when the cluster last settled.
    leader: usize,
    term: Term,
    /// Whether the last episode has already waited for [`AFTERMATH`].
    is_settled: bool,
}

/// Runs a seed in which leaders fail. Returns the number of faults checked.
///
/// # Errors
/// Fails if the cluster was unavailable for too long.
pub fn failover(cluster: &mut Cluster, chance: &mut Chance) -> Result<u64, Violation> {
    use Fault::{Blackout, Kill, LeaderReturns, Partition, Pause, PowerCut, TotalPartition};
    let faults =
        [Kill, Kill, PowerCut, Pause, Partition, LeaderReturns, LeaderReturns, Blackout, TotalPartition];
    play(cluster, chance, &faults, |run, fault| run.lose_leader(fault))
}

/// Runs a seed in which the leader must not change. Returns the number of faults checked.
///
/// # Errors
/// Fails if there was an election, a write failed, or a member was sent far more data than it lacked.
pub fn stability(cluster: &mut Cluster, chance: &mut Chance) -> Result<u64, Violation> {
    use Fault::{CatchUp, DeadConnection, DnsOutage, LargeValue, LossBurst, ShortPause};
    let faults =
        [LossBurst, LossBurst, LossBurst, ShortPause, DeadConnection, DnsOutage, LargeValue, CatchUp];
    play(cluster, chance, &faults, |run, fault| run.disturb(fault))
}

fn play(
    cluster: &mut Cluster,
    chance: &mut Chance,
    faults: &[Fault],
    episode: fn(&mut Run<'_>, Fault) -> Result<(), Violation>,
) -> Result<u64, Violation> {
    // Disable latency spikes and client latency, which would distort the disturbances and the measured times.
    let mut profile = cluster.profile();
    profile.nodes.spike = Duration::ZERO;
    profile.clients = Path::LOCAL;
    cluster.set_profile(profile);
    cluster.settings = NodeSettings { max_segment_bytes: 4 << 20, ..NodeSettings::default() };
    cluster.tuning = Tuning::default();
    let nodes = cluster.bootstrap(chance.pick(&[3, 5]));
    let client = |node: &usize| {
        let options = Options { command_timeout: Duration::from_secs(20), ..cluster.options(&[*node]) };
        RawClient::new(&options).expect("the endpoint is valid")
    };
    let clients: Vec<_> = nodes.iter().map(client).collect();
    // Traffic changes how soon TCP recovers, and whose log is ahead in an election.
    if chance.percent(50) {
        let writer = cluster.client(&nodes);
        cluster.spawn(async move {
            loop {
                drop(writer.set(set_request("background", "v")).await);
                sleep_ms(40).await;
            }
        });
    }
    let round_trip = profile.nodes.round_trip();
    let mut run = Run {
        cluster,
        chance: Chance::new(0, 0),
        clients,
        round_trip,
        leader: 0,
        term: Term::ZERO,
        is_settled: false,
    };
    let mut verified = 0;
    for _ in 0..EPISODES {
        // Use a separate generator, so that skipping a fault does not change later random choices.
        run.chance = Chance::new(chance.seed(), 0);
        let fault = run.chance.pick(faults);
        if fault == Fault::DnsOutage && profile.dns_delay.is_none() {
            continue;
        }
        if run.cluster.faults.strikes(fault, "the cluster") {
            let described = |Violation(what)| Violation(format!("{fault:?}: {what}"));
            run.settle()?;
            episode(&mut run, fault).map_err(described)?;
            verified += 1;
        }
    }
    Ok(verified)
}

impl Run<'_> {
    /// Ends all faults, and waits until all nodes serve and have had time to link to each other since the last one.
    fn settle(&mut self) -> Result<(), Violation> {
        if !std::mem::take(&mut self.is_settled) {
            self.cluster.calm()?;
            self.cluster.run_for(AFTERMATH)?;
        }
        self.cluster.run_for(Duration::from_millis(self.chance.below(200)))?;
        self.leader = self.cluster.until("a leader", Cluster::leader)?;
        self.term = self.highest_term();
        Ok(())
    }

    fn highest_term(&self) -> Term {
        let statuses = self.cluster.all().into_iter().filter_map(|node| self.cluster.status(node));
        statuses.map(|status| status.header.term).max().unwrap_or(Term::ZERO)
    }

    /// The followers, in random order.
    fn followers(&mut self) -> Vec<usize> {
        let mut followers = self.cluster.all();
        followers.retain(|node| *node != self.leader);
        self.chance.shuffle(&mut followers);
        followers
    }

    fn election_bound(&self) -> Duration {
        ELECTION + ELECTION_ROUND_TRIPS * self.round_trip
    }

    fn reconnect_bound(&self) -> Duration {
        RECONNECT + RECONNECT_ROUND_TRIPS * self.round_trip
    }

    /// Requires that a write through one of these nodes succeeds within `bound`.
    fn require_service(&mut self, nodes: &[usize], bound: Duration) -> Result<(), Violation> {
        let clients: Vec<_> = nodes.iter().map(|node| self.clients[*node].clone()).collect();
        let started = self.cluster.simulation.now();
        // Writes keep starting, so that the time does not depend on a client's retries.
        self.cluster.wait("a write is served", async move {
            let mut writes = FuturesUnordered::new();
            for client in clients.iter().cycle() {
                writes.push(client.set(set_request("probe", "v")));
                tokio::select! {
                    biased;
                    Some(Ok(_)) = writes.next() => return,
                    () = sleep_ms(PROBE_INTERVAL_MS) => {}
                }
            }
        })?;
        let took = self.cluster.simulation.now() - started;
        let round_trip = self.round_trip;
        tracing::info!(?took, ?bound, ?round_trip, "a write is served");
        require!(
            took <= bound,
            "no write was served for {took:?}, more than {bound:?} (round trip {round_trip:?})"
        );
        Ok(())
    }

    fn lose_leader(&mut self, fault: Fault) -> Result<(), Violation> {
        let mut others = self.followers();
        // The second of five voters fails before the leader, or is its successor.
        let second_failure = if others.len() == 4 { self.chance.below(3) } else { 0 };
        if second_failure == 1 {
            self.cluster.kill(others.remove(0), self.chance.percent(50));
            self.cluster.run_for(Duration::from_millis(self.chance.below(1_000)))?;
        }
        self.strike_leader(fault, self.leader, &others)?;
        let leads = |node: &usize| self.cluster.status(*node).is_some_and(|it| it.role == RoleName::Leader);
        if second_failure == 2
            && matches!(fault, Fault::Kill | Fault::PowerCut | Fault::Pause | Fault::Partition)
            && let Some(successor) = others.iter().position(leads)
        {
            self.strike_leader(fault, others.remove(successor), &others)?;
        }
        Ok(())
    }

    /// Injects a fault at the leader, and requires that `others`, which are a majority, serve in time.
    fn strike_leader(&mut self, fault: Fault, leader: usize, others: &[usize]) -> Result<(), Violation> {
        let machine = self.cluster.nodes[leader].machine;
        let suspicion = SUSPICION + SUSPICION_ROUND_TRIPS * self.round_trip;
        let before_election = match fault {
            Fault::Kill => {
                self.cluster.kill(leader, true);
                self.round_trip
            }
            Fault::PowerCut => {
                self.cluster.kill(leader, false);
                suspicion
            }
            Fault::Pause => {
                self.cluster.simulation.pause(machine, INDEFINITELY);
                suspicion
            }
            Fault::Partition => {
                self.cluster.cut_off(leader);
                suspicion
            }
            Fault::LeaderReturns => {
                self.cluster.simulation.pause(machine, INDEFINITELY);
                // The followers suspect the leader up to one heartbeat interval before the timeout.
                let election =
                    u64::try_from((suspicion + 2 * self.round_trip).as_millis()).unwrap_or(u64::MAX);
                let earliest =
                    u64::try_from(SUSPICION.as_millis()).unwrap_or(u64::MAX) - HEARTBEAT_INTERVAL_MS;
                self.cluster.run_for(Duration::from_millis(self.chance.between(earliest, election)))?;
                self.cluster.simulation.wake_all();
                Duration::ZERO
            }
            Fault::Blackout => {
                self.cluster.all().into_iter().for_each(|node| self.cluster.kill(node, false));
                self.cluster.run_for(Duration::from_millis(self.chance.below(500)))?;
                others.iter().for_each(|node| self.cluster.start(*node));
                // A new process has no cached addresses.
                self.cluster.profile().dns_delay.unwrap_or_default() + self.reconnect_bound()
            }
            Fault::TotalPartition => {
                self.cluster.all().into_iter().for_each(|node| self.cluster.cut_off(node));
                self.cluster.run_for(Duration::from_millis(self.chance.between(500, 8_000)))?;
                self.cluster.repair();
                self.reconnect_bound()
            }
            _ => unreachable!("{fault:?} does not affect the leader"),
        };
        self.require_service(others, before_election + self.election_bound())
    }

    fn disturb(&mut self, fault: Fault) -> Result<(), Violation> {
        self.is_settled = true;
        let follower = self.followers()[0];
        let node = if self.chance.percent(70) { self.leader } else { follower };
        match fault {
            Fault::LossBurst | Fault::ShortPause | Fault::DeadConnection => {
                let ms = self.chance.between(TOLERATED_MS / 3, 4 * TOLERATED_MS / 3).min(TOLERATED_MS);
                self.cluster.disturb_briefly(fault, node, Duration::from_millis(ms), &mut self.chance);
            }
            Fault::DnsOutage => {
                // The follower loses its connections, and must dial again without DNS.
                self.cluster.disturb_briefly(fault, follower, Duration::ZERO, &mut self.chance);
                self.cluster.cut_off(follower);
                self.cluster.run_for(Duration::from_millis(self.chance.between(3_000, 6_000)))?;
                self.cluster.simulation.heal();
                self.require_service(&[follower], self.reconnect_bound() + self.election_bound())?;
                self.cluster.repair();
            }
            Fault::LargeValue => self.write(node, "large", LARGE_VALUE_BYTES)?,
            Fault::CatchUp => return self.catch_up(follower),
            _ => unreachable!("{fault:?} may cause an election"),
        }
        self.cluster.run_for(AFTERMATH)?;
        // Pre-votes leave the term alone, so an unchanged term does not show that every node has recovered.
        for node in self.cluster.all() {
            self.require_service(&[node], self.reconnect_bound())?;
        }
        self.require_same_term()
    }

    fn require_same_term(&self) -> Result<(), Violation> {
        let before = self.term;
        let after = self.highest_term();
        require!(before == after, "there was an election: term {before} became {after}");
        Ok(())
    }

    fn write(&mut self, node: usize, key: &str, bytes: usize) -> Result<(), Violation> {
        let client = self.clients[node].clone();
        let request = set_request(key, &"v".repeat(bytes));
        let written = self.cluster.wait("a write completes", async move { client.set(request).await })?;
        self.require_same_term()?;
        written.map(drop).map_err(|error| Violation(format!("a write of {bytes} bytes failed: {error}")))
    }

    fn catch_up(&mut self, follower: usize) -> Result<(), Violation> {
        self.cluster.kill(follower, true);
        for number in 0..MISSED_VALUES {
            self.write(self.leader, &format!("missed/{number}"), MISSED_VALUE_BYTES)?;
        }
        let from = self.cluster.nodes[self.leader].machine;
        let to = self.cluster.nodes[follower].machine;
        let before = self.cluster.simulation.bytes_sent(from, to);
        let committed = self.cluster.until("a status", |cluster| cluster.status(self.leader))?.commit_index;
        self.cluster.start(follower);
        self.cluster.until("the member catches up", |cluster| {
            cluster.status(follower).filter(|status| status.applied_index >= committed)
        })?;
        // Duplicates may still be queued.
        self.cluster.run_for(AFTERMATH)?;
        self.require_same_term()?;
        let sent = self.cluster.simulation.bytes_sent(from, to) - before;
        let lacked = (MISSED_VALUES * MISSED_VALUE_BYTES) as u64;
        require!(
            sent <= lacked + lacked * CATCH_UP_OVERHEAD_PERCENT / 100,
            "a member that lacked {lacked} bytes was sent {sent}"
        );
        Ok(())
    }
}
