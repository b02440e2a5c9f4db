//! Operator procedures on a running cluster, including mistakes.

use std::time::Duration;

use lograft_client::v1;
use lograft_client::v1::member_change::Change;
use lograft_types::level;

use super::Lifecycle;
use crate::cluster::{Cluster, End};
use crate::faults::Fault;
use crate::{Violation, require, retry, set_request};

impl Lifecycle<'_> {
    /// Upgrades under faults, sometimes after an attempt that is rolled back. The feature level must rise, but only
    /// after every node is upgraded for good.
    pub(super) fn upgrade(&mut self) -> Result<(), Violation> {
        self.recover()?;
        if self.chance.percent(50) {
            self.roll_out(level::CURRENT, "off")?;
            self.roll_out(level::PREVIOUS, "off")?;
        }
        self.roll_out(level::CURRENT, "1s")?;
        self.cluster.until("the feature level rises", |cluster| {
            cluster.status(0).filter(|status| status.feature_level == level::CURRENT).map(drop)
        })
    }

    /// Restarts one node after another with the release of `feature_level`.
    fn roll_out(&mut self, feature_level: u32, auto_finalize_after: &str) -> Result<(), Violation> {
        for node in self.all() {
            self.cluster.nodes[node].feature_level = feature_level;
            self.cluster.nodes[node].flags.insert("auto-finalize-after", auto_finalize_after.to_owned());
            self.cluster.stop(node);
            self.cluster.start_after(node, Duration::from_millis(self.chance.below(500)));
            self.cluster.disturb(Duration::from_secs(1), self.chance)?;
        }
        self.cluster.disturb(Duration::from_secs(1), self.chance)?;
        self.recover()
    }

    /// Starts a node on an older copy of its data directory, where it must exit. With the current directory, it
    /// resumes.
    pub(super) fn put_back_a_copy(&mut self) -> Result<(), Violation> {
        self.recover()?;
        let node = self.chance.pick(&self.all());
        // The leader must stay up, because only it remembers what the node has acknowledged.
        if self.cluster.leader() == Some(node)
            || !self.cluster.faults.strikes(Fault::OldDirectory, &self.cluster.nodes[node].name)
        {
            return Ok(());
        }
        let directory = self.cluster.data_dir(node);
        let client = self.cluster.client(&[node]);
        let copy = self.cluster.simulation.disk(&directory).kill();
        self.cluster.wait("the node has more than the copy", async move {
            retry(|| client.set(set_request("newer", ""))).await
        })?;
        self.cluster.run_for(Duration::from_secs(1))?;
        self.cluster.kill(node, self.chance.percent(50));
        let newer = self.cluster.simulation.replace_disk(&directory, copy);
        self.cluster.nodes[node].last_end = None;
        self.cluster.start(node);
        self.cluster.until("the node with an older copy of its directory exits", |cluster| {
            matches!(cluster.nodes[node].last_end, Some(End::GoneForGood(_))).then_some(())
        })?;
        self.cluster.simulation.replace_disk(&directory, newer);
        self.cluster.nodes[node].last_end = None;
        Ok(())
    }

    /// After a blackout, a majority starts with unmounted disks, and the other nodes start later. No node with an empty
    /// directory may serve before its disk is mounted again.
    pub(super) fn start_without_mount(&mut self) -> Result<(), Violation> {
        self.recover()?;
        if !self.cluster.faults.strikes(Fault::LostDisk, "a majority") {
            return Ok(());
        }
        let mut nodes = self.all();
        self.chance.shuffle(&mut nodes);
        let (kept, wiped) = nodes.split_at(nodes.len() / 2);
        kept.iter().for_each(|node| self.cluster.kill(*node, false));
        let disks: Vec<_> = wiped.iter().map(|node| self.cluster.lose_disk(*node)).collect();
        for starting in [wiped, kept] {
            starting.iter().for_each(|node| self.cluster.start(*node));
            self.cluster.run_for(Duration::from_secs(4))?;
            require!(
                wiped.iter().all(|node| self.cluster.status(*node).is_none()),
                "a member serves with an empty directory"
            );
        }
        for (&node, disk) in wiped.iter().zip(disks) {
            self.cluster.kill(node, true);
            self.cluster.simulation.replace_disk(&self.cluster.data_dir(node), disk);
            self.cluster.nodes[node].last_end = None;
        }
        Ok(())
    }

    /// Under faults, changes members' peer addresses by both documented procedures, or sets a wrong address.
    pub(super) fn change_addresses(&mut self) -> Result<(), Violation> {
        for _ in 0..self.chance.between(1, 3) {
            self.recover()?;
            let node = self.chance.index(2);
            let fault = self.chance.pick(&[Fault::WrongAddress, Fault::Move, Fault::Move]);
            if !self.cluster.faults.strikes(fault, &self.cluster.nodes[node].name) {
                continue;
            }
            if fault == Fault::WrongAddress {
                self.update(node, format!("http://10.0.9.{node}:2380"))?;
            } else {
                self.move_member(node)?;
            }
            self.cluster.disturb(Duration::from_secs(3), self.chance)?;
            self.recover()?;
            let name = self.cluster.nodes[node].name.clone();
            let url = self.cluster.peer_url(node);
            if fault == Fault::WrongAddress {
                self.update(node, url.clone())?;
            }
            let is_known = |cluster: &Cluster| {
                cluster
                    .status(2)?
                    .members
                    .into_iter()
                    .find(|member| member.name == name && member.peer_urls == [url.clone()])
            };
            self.cluster.until(&format!("the cluster knows {name} at {url}"), is_known)?;
        }
        Ok(())
    }

    fn move_member(&mut self, node: usize) -> Result<(), Violation> {
        self.cluster.nodes[node].peer_port += 1;
        let url = self.cluster.peer_url(node);
        if self.chance.percent(50) {
            // The node's flags need not change.
            self.update(node, url)?;
        } else {
            let flags = &mut self.cluster.nodes[node].flags;
            flags.retain(|flag, _| !flag.starts_with("initial-cluster"));
            flags.insert("initial-advertise-peer-urls", url);
        }
        self.cluster.stop(node);
        self.cluster.start_after(node, Duration::from_millis(self.chance.below(1_500)));
        Ok(())
    }

    fn update(&mut self, node: usize, url: String) -> Result<(), Violation> {
        let member = self.cluster.nodes[node].name.clone();
        self.change(
            &self.all(),
            Change::Update(v1::UpdateMember { member, peer_urls: vec![url], priority: None }),
        )
    }
}
