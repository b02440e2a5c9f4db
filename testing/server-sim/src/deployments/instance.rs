//! An instance of a service: a process on its own machine, which registers its name under a key.

use std::future::ready;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use lograft_client::{Check, Client, Entry, Registration};

use crate::Violation;
use crate::cluster::Cluster;
use crate::simulation::{MachineId, data_dir};

const CHECK_INTERVAL: Duration = Duration::from_millis(300);
/// In this time, a check fails often enough to unlist its instance.
pub(super) const TIME_TO_FAIL: Duration = CHECK_INTERVAL.saturating_mul(5);

pub(super) struct Instance {
    /// The name of the machine, and the value of the key.
    pub(super) name: String,
    pub(super) machine: MachineId,
    is_healthy: Arc<AtomicBool>,
    registration: Registration,
}

impl Instance {
    /// Starts an instance whose check does not pass yet.
    pub(super) fn start(
        cluster: &mut Cluster,
        client: Client,
        key: &'static str,
        ttl: Duration,
    ) -> Result<Self, Violation> {
        let is_healthy = Arc::new(AtomicBool::new(false));
        let probed = Arc::clone(&is_healthy);
        let probe =
            move || ready(if probed.load(Ordering::Relaxed) { Ok(()) } else { Err("it is unhealthy") });
        let check = Check::function(probe).interval(CHECK_INTERVAL);

        let name = format!("client{}", cluster.client_machines.len());
        let value = name.clone();
        let machine = cluster.spawn_on_own_machine(async {});
        let registering = async move { client.register(key, value).ttl(ttl).check(check).await };
        let task = cluster.simulation.spawn(machine, registering);
        let registration = cluster.until("an instance starts", |_| task.take())?;
        let registration =
            registration.map_err(|error| Violation(format!("{name} cannot start: {error}")))?;
        Ok(Self { name, machine, is_healthy, registration })
    }

    pub(super) fn set_healthy(&self, is_healthy: bool) {
        tracing::info!(instance = self.name, is_healthy, "the check changes");
        self.is_healthy.store(is_healthy, Ordering::Relaxed);
    }

    /// Whether the instance believes that it holds its key.
    pub(super) fn is_listed(&self) -> bool {
        self.registration.stale().is_none()
    }

    pub(super) fn owns(&self, entry: &Entry) -> bool {
        entry.value() == self.name.as_bytes()
    }

    /// Begins a drain that lasts for the rest of the run.
    pub(super) fn drain(self, cluster: &mut Cluster) {
        let Self { name, machine, registration, .. } = self;
        tracing::info!(instance = name, "draining");
        cluster.simulation.spawn(machine, async move { registration.drain(Duration::from_hours(1)).await });
    }

    /// Kills the process. Without power, its connections are not closed.
    pub(super) fn kill(self, cluster: &mut Cluster, has_power: bool) {
        tracing::info!(instance = self.name, has_power, "killed");
        cluster.simulation.kill(self.machine, &data_dir(&self.name), has_power);
    }
}
