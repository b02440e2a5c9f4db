//! Faults after which everything has to go on by itself.

use std::time::Duration;

use lograft_fuzzing::chance::Chance;

use crate::cluster::Cluster;

/// The longest that a node is away, in milliseconds.
const AWAY_MS: u64 = 1_500;

impl Cluster {
    /// Strikes once: nodes lose their power or their links, end, are told to stop, or do nothing for a while.
    pub fn strike(&mut self, chance: &mut Chance) {
        let nodes: Vec<usize> = (0..self.nodes.len()).collect();
        let (node, other) = (chance.pick(&nodes), chance.pick(&nodes));
        let soon = Duration::from_millis(chance.below(AWAY_MS));
        match chance.below(8) {
            0..3 => {
                self.kill(node, chance.percent(30));
                self.start_after(node, soon);
            }
            3 => {
                for node in nodes {
                    self.kill(node, false);
                    self.start_after(node, Duration::from_millis(chance.below(AWAY_MS)));
                }
            }
            4 => {
                self.stop(node);
                self.start_after(node, soon + Duration::from_millis(100));
            }
            5 => self.simulation.pause(self.nodes[node].machine, soon),
            6 => {
                let (from, to) = (self.nodes[node].machine, self.nodes[other].machine);
                self.simulation.cut(from, to);
                if chance.percent(50) {
                    self.simulation.cut(to, from);
                }
            }
            _ => self.simulation.heal(),
        }
    }

    /// The faults end: all links are repaired, and all nodes run.
    pub fn recover(&mut self) {
        self.simulation.heal();
        (0..self.nodes.len()).for_each(|node| self.start(node));
    }
}
