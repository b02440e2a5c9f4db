//! The bound on the cost of the writes that are dispatched but not applied.
//!
//! A write that is only on its way delays no other. So the window grows with what the cluster completes during a round
//! trip, which includes the flush, and distant members or slow disks cost no throughput.
//!
//! The cost of an expiry is a worst case, so its throughput says little about how fast tenants' writes complete. Their
//! part of the window therefore grows only with their own throughput.

use std::ops::{Add, Sub};

use super::Flow;

/// How many round trips the window covers. With more than one, it grows until the cluster is the limit.
const ROUND_TRIPS: u64 = 2;

/// A longer round trip is an outage, or a jump of the clock.
const MAX_ROUND_TRIP_MS: u64 = 1000;

/// The time that a write needs to pass a link of 1 Gbit/s is no part of the round trip: others would wait for it.
const LINK_BYTES_PER_MS: u64 = 125_000;

/// The shortest period of measurement.
const MIN_PERIOD_MS: u64 = 1000;

/// A period lasts at least this many round trips, because its [`DRAINS`] leave the window almost empty.
const PERIOD_ROUND_TRIPS: u64 = 64;

/// Under load, each period begins by emptying the window, and then sends two writes alone. The first may still wait for
/// followers that apply the backlog. Otherwise a queue would pass for a longer round trip, and enlarge the window, which
/// would lengthen the queue.
const DRAINS: u32 = 3;

/// See the [module](self).
#[derive(Debug, Default)]
pub(super) struct Window {
    /// The smallest size.
    base: u64,
    now_ms: u64,
    used: Costs,
    /// The total throughput of the writes that have left the window.
    completed: Costs,
    period_began_ms: u64,
    /// The current period, and the one before it.
    periods: [Measurements; 2],
    /// How often the window must become empty before it takes more than one write again.
    drains_left: u32,
}

#[derive(Clone, Copy, Debug, Default)]
struct Measurements {
    min_round_trip_ms: Option<u64>,
    max_cost_per_ms: Costs,
}

/// A cost, and the part of it that is not that of expiry.
#[derive(Clone, Copy, Debug, Default)]
struct Costs {
    all: u64,
    tenants: u64,
}

impl Costs {
    const fn new(cost: u64, flow: Flow) -> Self {
        Self { all: cost, tenants: if matches!(flow, Flow::Expiry { .. }) { 0 } else { cost } }
    }

    fn combine(self, other: Self, operation: impl Fn(u64, u64) -> u64) -> Self {
        Self { all: operation(self.all, other.all), tenants: operation(self.tenants, other.tenants) }
    }
}

/// Which flows the window has space for.
pub(super) enum Space {
    Full,
    OnlyExpiry,
    AllFlows,
}

/// The state of the window when a write was dispatched.
#[derive(Clone, Copy, Debug)]
pub(super) struct Departure {
    at_ms: u64,
    completed: Costs,
    transmission_ms: u64,
}

impl Window {
    pub(super) fn new(base: u64) -> Self {
        Self { base, ..Self::default() }
    }

    pub(super) const fn base(&self) -> u64 {
        self.base
    }

    pub(super) fn set_time(&mut self, now_ms: u64) {
        self.now_ms = now_ms;
        let period_ms = MIN_PERIOD_MS.max(PERIOD_ROUND_TRIPS * self.round_trip_ms());
        // An idle node keeps what it has measured.
        if self.periods[0].min_round_trip_ms.is_some() && now_ms.abs_diff(self.period_began_ms) >= period_ms {
            self.period_began_ms = now_ms;
            self.periods = [Measurements::default(), self.periods[0]];
            self.drains_left = if self.used.all > 0 { DRAINS } else { 0 };
        }
    }

    fn round_trip_ms(&self) -> u64 {
        self.periods.iter().filter_map(|period| period.min_round_trip_ms).min().unwrap_or(0)
    }

    pub(super) fn space(&self) -> Space {
        if self.drains_left > 0 {
            return if self.used.all == 0 { Space::AllFlows } else { Space::Full };
        }
        let size = self.periods[0].max_cost_per_ms.combine(self.periods[1].max_cost_per_ms, |now, before| {
            self.base.max(ROUND_TRIPS * self.round_trip_ms() * now.max(before))
        });
        if self.used.all >= size.all {
            Space::Full
        } else if self.used.tenants >= size.tenants {
            Space::OnlyExpiry
        } else {
            Space::AllFlows
        }
    }

    pub(super) const fn departure(&self, size_bytes: usize) -> Departure {
        Departure {
            at_ms: self.now_ms,
            completed: self.completed,
            transmission_ms: size_bytes as u64 / LINK_BYTES_PER_MS,
        }
    }

    pub(super) fn add(&mut self, flow: Flow, cost: u64) {
        self.used = self.used.combine(Costs::new(cost, flow), u64::add);
    }

    pub(super) fn measure_round_trip(&mut self, departure: Departure) {
        let round_trip_ms = self
            .now_ms
            .saturating_sub(departure.at_ms.saturating_add(departure.transmission_ms))
            .min(MAX_ROUND_TRIP_MS);
        let shortest_ms = self.periods[0].min_round_trip_ms.get_or_insert(round_trip_ms);
        *shortest_ms = round_trip_ms.min(*shortest_ms);
    }

    /// Frees `cost`, of which `completed` counts as throughput.
    pub(super) fn remove(&mut self, flow: Flow, cost: u64, completed: u64, departure: Departure) {
        self.used = self.used.combine(Costs::new(cost, flow), u64::sub);
        self.completed = self.completed.combine(Costs::new(completed, flow), u64::add);
        if self.used.all == 0 {
            self.drains_left = self.drains_left.saturating_sub(1);
        }

        // A write that has failed early says nothing about a shorter time than the round trip.
        let elapsed_ms = self.now_ms.saturating_sub(departure.at_ms).max(self.round_trip_ms()).max(1);
        let cost_per_ms = self.completed.combine(departure.completed, |now, then| (now - then) / elapsed_ms);
        self.periods[0].max_cost_per_ms = cost_per_ms.combine(self.periods[0].max_cost_per_ms, u64::max);
    }
}
