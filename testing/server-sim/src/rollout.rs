//! Workload: a rollout takes down one member after another, at the moment when the previous one passes `/readyz`.
//!
//! Most members return with an empty disk, and the others with a disk that has fallen behind. The rollout knows nothing
//! but the probe, so the cluster survives only if "ready" means that the next member may be taken down.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use lograft_client::v1;
use lograft_client::v1::member_change::Change;
use lograft_fuzz_helpers::chance::Chance;

use crate::cluster::Cluster;
use crate::faults::Fault;
use crate::identity::{change_members, removal};
use crate::lifecycle::ledger::Ledger;
use crate::network::{Path, Profile};
use crate::rejoin::start_members;
use crate::{
    RECOVERY, Verdict, Violation, get_request, http, require, retry, revision_of, set_request, sleep_ms,
};

/// A key that is written before the rollout, and never deleted.
const OLD_KEY: &str = "old";
/// The size of the values that make up the bulk of the data.
const VALUE_BYTES: usize = 30_000;
/// The longest that a member is cut off: more than any request waits for a start to end.
const MAX_CUT_MS: u64 = 8_000;

/// The state of one run.
struct Rollout<'a> {
    cluster: &'a mut Cluster,
    chance: &'a mut Chance,
    /// The nodes from this one on are permanent learners.
    voters: usize,
}

/// A member that has just passed its probe.
#[derive(Clone, Copy)]
struct Ready {
    node: usize,
    /// The revision of a write that was acknowledged while the member was down.
    missed_revision: u64,
}

/// Runs the workload. Returns the number of keys verified.
///
/// # Errors
/// Fails if an invariant was violated.
pub fn run(cluster: &mut Cluster, chance: &mut Chance) -> Result<u64, Violation> {
    // A probe's latency would give the member time to become what it has claimed to be.
    cluster.set_profile(Profile { clients: Path::LOCAL, ..cluster.profile() });
    let voters = chance.pick(&[3, 3, 3, 5]);
    let learners = usize::from(chance.percent(30));
    let is_etcd = chance.percent(40);
    for _ in 0..voters + learners {
        let node = cluster.add_node();
        if is_etcd {
            cluster.run_as_etcd(node);
        }
    }
    start_members(cluster, voters)?;
    let ledger = Ledger::default();
    ledger.start_writers(cluster, 1, chance);

    let mut nodes = cluster.all();
    chance.shuffle(&mut nodes);
    let mut rollout = Rollout { cluster, chance, voters };
    rollout.write(&nodes, "the cluster accepts writes")?;
    let mut previous = None;
    for &node in &nodes {
        previous = Some(rollout.cycle(node, previous)?);
    }
    // The last member has to pass the same test as the others.
    rollout.cluster.kill(nodes[0], false);
    rollout.check_without(nodes[0], previous)?;

    cluster.calm()?;
    Ok(ledger.settle(cluster)?.len() as u64)
}

impl Rollout<'_> {
    fn name(&self, node: usize) -> String {
        self.cluster.nodes[node].name.clone()
    }

    /// Takes a member down, starts it again, and returns at the moment when it is ready.
    fn cycle(&mut self, node: usize, previous: Option<Ready>) -> Result<Ready, Violation> {
        let name = self.name(node);
        let is_wiped = self.chance.percent(75) && self.cluster.faults.strikes(Fault::LostDisk, &name);
        if is_wiped {
            self.cluster.lose_disk(node);
        } else {
            self.cluster.kill(node, self.chance.percent(50));
        }
        let missed_revision = self.check_without(node, previous)?;
        if is_wiped && self.chance.percent(50) {
            self.replace_by_hand(node)?;
        }

        self.cluster.start(node);
        let is_starting = Arc::new(AtomicBool::new(true));
        if is_wiped {
            let verdict = self.cluster.verdict.clone();
            self.cluster.spawn(read_old_key(self.cluster.endpoint(node), verdict, Arc::clone(&is_starting)));
        }
        if self.chance.percent(30) && self.cluster.faults.strikes(Fault::Partition, &name) {
            self.cluster.until(&format!("{name} is a member"), |cluster| cluster.status(node))?;
            self.cut_off(node)?;
        }
        self.poll_until_ready(node)?;
        if self.chance.percent(15) && self.cluster.faults.strikes(Fault::Partition, &name) {
            self.cut_off(node)?;
            self.poll_until_ready(node)?;
        }
        is_starting.store(false, Ordering::Relaxed);
        Ok(Ready { node, missed_revision })
    }

    /// Does what `lograft member replace` does, so that the member need not rejoin by itself.
    fn replace_by_hand(&mut self, node: usize) -> Result<(), Violation> {
        let mut others = self.cluster.all();
        others.remove(node);
        let peer_urls = vec![self.cluster.peer_url(node)];
        let addition =
            v1::AddMember { name: self.name(node), peer_urls, no_auto_promote: node >= self.voters };
        let changes = [removal(self.cluster, node), Change::Add(addition)];
        change_members(self.cluster, &others, &changes)
    }

    /// Checks that the cluster works without a member that is down. Returns the revision of a write that it has missed.
    fn check_without(&mut self, down: usize, previous: Option<Ready>) -> Result<u64, Violation> {
        let mut through = self.cluster.all();
        through.remove(down);
        if let Some(ready) = previous {
            self.check_status(ready)?;
            through = vec![ready.node];
        }
        self.write(&through, &format!("there is a quorum without {}", self.name(down)))
    }

    /// Checks that a member that has just passed its probe has caught up, and has its role.
    fn check_status(&mut self, Ready { node, missed_revision }: Ready) -> Result<(), Violation> {
        let name = self.name(node);
        let status = self.cluster.next_status(node)?;
        let revision = status.header.revision.get();
        require!(revision >= missed_revision, "{name} is ready at revision {revision} of {missed_revision}");

        let own = status.members.iter().find(|member| member.id == status.header.node);
        let is_committed = status.configuration_index <= status.commit_index;
        let votes = is_committed && own.is_some_and(|member| !member.learner);
        require!(votes == (node < self.voters), "{name} is ready before it has its role: {own:?}");
        Ok(())
    }

    /// Adds a random amount of data, and reads it back. Returns the revision of the last write.
    fn write(&mut self, through: &[usize], what: &str) -> Result<u64, Violation> {
        let client = self.cluster.client(through);
        let values = self.chance.pick(&[0, 0, 3, 30]);
        let prefix = self.chance.seed();
        self.cluster.wait(what, async move {
            let value = "x".repeat(VALUE_BYTES);
            for number in 0..values {
                retry(|| client.set(set_request(&format!("bulk/{prefix}/{number}"), &value))).await;
            }
            let written = retry(|| client.set(set_request(OLD_KEY, ""))).await;
            retry(|| client.get(get_request(OLD_KEY))).await;
            revision_of(written.header)
        })
    }

    /// Cuts a member off from the others for a while, and checks that it is not ready meanwhile.
    fn cut_off(&mut self, node: usize) -> Result<(), Violation> {
        self.cluster.cut_off(node);
        let until = self.cluster.simulation.now() + Duration::from_millis(self.chance.between(1, MAX_CUT_MS));
        while self.cluster.simulation.now() < until {
            require!(!self.probe(node)?, "{} is ready, although it is cut off", self.name(node));
            self.cluster.run_for(Duration::from_millis(100))?;
        }
        self.cluster.repair();
        Ok(())
    }

    fn poll_until_ready(&mut self, node: usize) -> Result<(), Violation> {
        let deadline = self.cluster.simulation.now() + RECOVERY;
        while !self.probe(node)? {
            require!(self.cluster.simulation.now() < deadline, "{} has not become ready", self.name(node));
            // Most of the time passes before the node is a member.
            if self.cluster.status(node).is_none() {
                self.cluster.run_for(Duration::from_millis(20))?;
            }
        }
        Ok(())
    }

    /// Whether `/readyz` succeeds. Returns in the millisecond in which the response arrives.
    fn probe(&mut self, node: usize) -> Result<bool, Violation> {
        let endpoint = self.cluster.endpoint(node);
        let probe = self.cluster.spawn(async move {
            http::send(&endpoint, "GET /readyz", &[], "").await.is_some_and(|response| response.status == 200)
        });
        loop {
            self.cluster.step()?;
            if let Some(is_ready) = probe.take() {
                return Ok(is_ready);
            }
        }
    }
}

/// Checks that a member that has started with an empty disk answers no read from its empty state.
async fn read_old_key(endpoint: String, verdict: Verdict, is_starting: Arc<AtomicBool>) {
    let request = format!("GET /v1/kv/{OLD_KEY}?serializable=true");
    while is_starting.load(Ordering::Relaxed) {
        let response = http::send(&endpoint, &request, &[], "").await;
        if response.is_some_and(|response| response.status == 404) {
            verdict.violate(format!("a serializable read at {endpoint} has not found an old key"));
        }
        sleep_ms(20).await;
    }
}
