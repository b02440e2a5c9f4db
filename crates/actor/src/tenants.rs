//! What the users of a node share, so that none of them can take it all.
//!
//! A tenant is a user or, while rights are not checked, the address of a client. What a tenant has of a [`Pool`] may be at most
//! three times what is left over for everybody else. So one alone can have three quarters of it, and whoever comes next finds
//! something. The more tenants there are, the less each may have: they soon have equal parts, and nobody has to count them.
//! The last one of a few places is for somebody who has none.
//!
//! Source: the dynamic thresholds of Choudhury and Hahne (1998), for the buffers of switches.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, VecDeque};
use std::net::IpAddr;
use std::sync::{Arc, Mutex, MutexGuard, PoisonError};

use lograft_types::NodeId;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};
use twox_hash::XxHash3_64;

/// So much of what is left over a tenant may have.
const FACTOR: usize = 3;

/// Who shares a node with others.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Tenant(u64);

impl Tenant {
    /// A user.
    pub fn user(name: &str) -> Self {
        Self(XxHash3_64::oneshot(name.as_bytes()))
    }

    /// Whoever has this address. A machine may choose any address of its IPv6 network.
    pub fn from_address(address: IpAddr) -> Self {
        Self(match network(address) {
            IpAddr::V4(address) => XxHash3_64::oneshot(&address.octets()),
            IpAddr::V6(address) => XxHash3_64::oneshot(&address.octets()),
        })
    }

    /// Whom a node has named that forwards a request; 0: it sends the request for itself.
    pub fn forwarded(named: u64, node: NodeId) -> Self {
        Self(if named == 0 { node.get() } else { named })
    }

    /// A separate tenant for one kind of this tenant's requests. Lane 0 is the tenant itself.
    #[must_use]
    pub const fn lane(self, lane: u64) -> Self {
        Self(self.0 ^ lane.rotate_right(8))
    }

    /// What another node is told.
    pub const fn get(self) -> u64 {
        self.0
    }
}

/// The address, or the network of 64 bits if it is an IPv6 address.
pub fn network(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => IpAddr::V6((address.to_bits() >> 64 << 64).into()),
        address => address,
    }
}

/// Whether a tenant may have `own` of something of this size, if all together then have `total`.
pub fn is_fair(size: usize, total: usize, own: usize) -> bool {
    size.checked_sub(total).is_some_and(|left| own == 1 || own <= FACTOR * left)
}

/// Places, bytes, or whatever else there is only so much of.
#[derive(Debug)]
pub struct Pool {
    size: usize,
    taken: Mutex<Occupancy>,
}

#[derive(Debug, Default)]
struct Occupancy {
    total: usize,
    by_tenant: BTreeMap<Tenant, usize>,
    /// Those who wait for a share, in order.
    waiting: BTreeMap<Tenant, VecDeque<Waiter>>,
    /// How many have waited.
    arrivals: u64,
}

#[derive(Debug)]
struct Waiter {
    /// Rises with each one.
    arrival: u64,
    amount: usize,
    give: oneshot::Sender<PoolPermit>,
}

/// A part of a pool, until it is dropped.
#[derive(Debug)]
pub struct PoolPermit {
    pool: Arc<Pool>,
    tenant: Tenant,
    amount: usize,
}

impl Pool {
    /// A pool of which a tenant alone can have this much.
    pub fn new(for_one: usize) -> Arc<Self> {
        Arc::new(Self { size: Self::size(for_one), taken: Mutex::default() })
    }

    /// How much all tenants together can have, if one alone can have this much.
    pub const fn size(for_one: usize) -> usize {
        for_one + for_one.div_ceil(FACTOR)
    }

    /// How much a tenant has.
    pub fn taken_by(&self, tenant: Tenant) -> usize {
        self.taken().by_tenant.get(&tenant).copied().unwrap_or(0)
    }

    /// Takes a share; `None`: the tenant has enough, or nothing is left.
    pub fn take(self: &Arc<Self>, tenant: Tenant, amount: usize) -> Option<PoolPermit> {
        self.take_leaving(tenant, amount, 0)
    }

    /// The same, if the tenant could have so much more after that.
    pub fn take_leaving(self: &Arc<Self>, tenant: Tenant, amount: usize, more: usize) -> Option<PoolPermit> {
        let mut taken = self.taken();
        let is_taken =
            taken.has_capacity(self.size, tenant, amount + more) && taken.take(self.size, tenant, amount);
        drop(taken);
        is_taken.then(|| PoolPermit { pool: Arc::clone(self), tenant, amount })
    }

    /// How much all tenants hold.
    pub fn used(&self) -> usize {
        self.taken().total
    }

    /// Takes a share if [`Self::wait`] would not have to wait for it.
    pub fn take_in_turn(self: &Arc<Self>, tenant: Tenant, amount: usize) -> Option<PoolPermit> {
        let is_taken = self.taken().take_in_turn(self.size, tenant, amount);
        is_taken.then(|| PoolPermit { pool: Arc::clone(self), tenant, amount })
    }

    /// Waits for a share; `None`: there was none by `until`.
    pub async fn wait(self: &Arc<Self>, tenant: Tenant, amount: usize, until: Instant) -> Option<PoolPermit> {
        let given = {
            let mut taken = self.taken();
            if taken.take_in_turn(self.size, tenant, amount) {
                return Some(PoolPermit { pool: Arc::clone(self), tenant, amount });
            }
            let (give, given) = oneshot::channel();
            taken.arrivals += 1;
            let waiter = Waiter { arrival: taken.arrivals, amount, give };
            taken.waiting.entry(tenant).or_default().push_back(waiter);
            given
        };
        // Others may have waited for this one, until it gives up.
        let _next = HandOut(self);
        timeout_at(until, given).await.ok()?.ok()
    }

    /// Gives what is left to those who wait: one share to each tenant in turn, first to those who have nothing. As long as one
    /// of these needs more than is left, nobody else gets more.
    fn hand_out(self: &Arc<Self>) {
        let mut given = Vec::new();
        let mut taken = self.taken();
        loop {
            let mut tenants: Vec<Tenant> = taken.waiting.keys().copied().collect();
            tenants.retain(|tenant| taken.first_waiter(*tenant).is_some());
            tenants.sort_by_key(|tenant| {
                let arrival = taken.first_waiter(*tenant).map(|waiter| waiter.arrival);
                (!taken.is_new(*tenant), arrival)
            });
            let before = given.len();
            for tenant in tenants {
                let is_new = taken.is_new(tenant);
                let amount = taken.first_waiter(tenant).map_or(0, |waiter| waiter.amount);
                if taken.take(self.size, tenant, amount) {
                    let waiter = taken.pop_waiter(tenant);
                    given.push((waiter.give, PoolPermit { pool: Arc::clone(self), tenant, amount }));
                } else if is_new {
                    break;
                }
            }
            if given.len() == before {
                break;
            }
        }
        drop(taken);
        for (give, permit) in given {
            // If nobody waits for it any more, it comes back.
            drop(give.send(permit));
        }
    }

    fn taken(&self) -> MutexGuard<'_, Occupancy> {
        self.taken.lock().unwrap_or_else(PoisonError::into_inner)
    }
}

impl PoolPermit {
    /// How much it is.
    pub const fn amount(&self) -> usize {
        self.amount
    }

    /// Takes this much of it, or all of it if it is less.
    pub fn split(&mut self, amount: usize) -> Self {
        let amount = amount.min(self.amount);
        self.amount -= amount;
        Self { pool: Arc::clone(&self.pool), tenant: self.tenant, amount }
    }

    /// Adds another share of the same tenant.
    pub fn merge(&mut self, mut more: Self) {
        debug_assert!(Arc::ptr_eq(&self.pool, &more.pool) && self.tenant == more.tenant);
        self.amount += std::mem::take(&mut more.amount);
    }

    /// Whose it is.
    pub const fn tenant(&self) -> Tenant {
        self.tenant
    }
}

impl Occupancy {
    /// Whether a tenant may take this much of a pool of this size.
    fn has_capacity(&self, size: usize, tenant: Tenant, amount: usize) -> bool {
        let own = self.by_tenant.get(&tenant).map_or(amount, |own| own + amount);
        is_fair(size, self.total + amount, own)
    }

    /// Takes this much, unless the tenant has enough or nothing is left.
    fn take(&mut self, size: usize, tenant: Tenant, amount: usize) -> bool {
        let is_there = self.has_capacity(size, tenant, amount);
        if is_there {
            self.total += amount;
            *self.by_tenant.entry(tenant).or_default() += amount;
        }
        is_there
    }

    /// Takes this much, unless that would overtake a waiter of the same tenant, or of one that holds nothing yet.
    fn take_in_turn(&mut self, size: usize, tenant: Tenant, amount: usize) -> bool {
        !self.waiting.contains_key(&tenant)
            && !self.has_new_tenant_waiting()
            && self.take(size, tenant, amount)
    }

    /// Whether a tenant has nothing yet.
    fn is_new(&self, tenant: Tenant) -> bool {
        !self.by_tenant.contains_key(&tenant)
    }

    /// Whether one waits who has nothing yet.
    fn has_new_tenant_waiting(&self) -> bool {
        let waits = |queue: &VecDeque<Waiter>| queue.iter().any(|waiter| !waiter.give.is_closed());
        self.waiting.iter().any(|(tenant, queue)| self.is_new(*tenant) && waits(queue))
    }

    /// The first of a tenant's requests that still waits. Forgets those before it, which have given up.
    fn first_waiter(&mut self, tenant: Tenant) -> Option<&Waiter> {
        let queue = self.waiting.get_mut(&tenant)?;
        while queue.front().is_some_and(|waiter| waiter.give.is_closed()) {
            queue.pop_front();
        }
        if queue.is_empty() {
            self.waiting.remove(&tenant);
        }
        self.waiting.get(&tenant)?.front()
    }

    fn pop_waiter(&mut self, tenant: Tenant) -> Waiter {
        let queue = self.waiting.get_mut(&tenant).expect("it has a first one");
        let first = queue.pop_front().expect("it has a first one");
        if queue.is_empty() {
            self.waiting.remove(&tenant);
        }
        first
    }
}

/// Lets others have what is left when this is dropped.
struct HandOut<'p>(&'p Arc<Pool>);

impl Drop for HandOut<'_> {
    fn drop(&mut self) {
        self.0.hand_out();
    }
}

impl Drop for PoolPermit {
    fn drop(&mut self) {
        let mut taken = self.pool.taken();
        taken.total -= self.amount;
        if let Entry::Occupied(mut own) = taken.by_tenant.entry(self.tenant) {
            *own.get_mut() -= self.amount;
            if *own.get() == 0 {
                own.remove();
            }
        }
        let is_wanted = !taken.waiting.is_empty();
        drop(taken);
        if is_wanted {
            self.pool.hand_out();
        }
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use futures_util::FutureExt;

    use super::*;

    fn fill(pool: &Arc<Pool>, tenant: Tenant) -> Vec<PoolPermit> {
        std::iter::from_fn(|| pool.take(tenant, 1)).collect()
    }

    #[test]
    fn a_greedy_tenant_leaves_capacity_for_each_new_tenant() {
        for for_one in 1..100 {
            let pool = Pool::new(for_one);
            let first = fill(&pool, Tenant::user("0"));
            assert_eq!(first.len(), for_one);
            let others: Vec<_> =
                (1..3).map(|tenant| fill(&pool, Tenant::user(&tenant.to_string()))).collect();
            assert!(!others[0].is_empty(), "of {for_one}");
            assert!(for_one < 40 || !others[1].is_empty(), "of {for_one}");
            drop((first, others));
            assert_eq!(fill(&pool, Tenant::user("5")).len(), for_one, "everything was given back");
            assert!(pool.taken().by_tenant.is_empty());
        }
    }

    #[test]
    fn the_addresses_of_a_network_are_one_tenant() {
        let at = |address: &str| Tenant::from_address(address.parse().unwrap());
        assert_eq!(at("2001:db8::1"), at("2001:db8::ffff:0:1"));
        assert_ne!(at("2001:db8::1"), at("2001:db8:0:1::1"));
        assert_eq!(at("::ffff:10.0.0.1"), at("10.0.0.1"));
        assert_ne!(at("10.0.0.1"), at("10.0.0.2"));
    }

    #[tokio::test]
    async fn waiters_are_served_in_order_and_tenants_take_turns() {
        let (pool, until) = (Pool::new(9), Instant::now() + Duration::from_secs(60));
        let (one, other) = (Tenant::user("one"), Tenant::user("other"));
        let mut held = fill(&pool, one);
        let mut waits = VecDeque::new();
        for tenant in [one, one, one, other] {
            let mut wait = Box::pin(pool.wait(tenant, 1, until));
            assert!(tenant == other || wait.as_mut().now_or_never().is_none());
            waits.push_back(wait);
        }
        drop(waits.pop_back().unwrap().await.expect("there is room for another tenant"));
        for _ in 0..2 {
            held.pop();
            let next = waits.pop_front().unwrap().await.expect("it is the first");
            assert!(waits.front_mut().unwrap().as_mut().now_or_never().is_none(), "nobody overtakes");
            held.push(next);
        }
        drop(waits);
        drop(held);
        assert_eq!(fill(&pool, other).len(), 9, "who gives up takes nothing");
    }

    #[tokio::test]
    async fn small_requests_do_not_starve_a_large_one_from_a_new_tenant() {
        let (pool, until) = (Pool::new(1000), Instant::now() + Duration::from_secs(60));
        let busy: Vec<_> = (0..3).map(|tenant| Tenant::user(&tenant.to_string())).collect();
        let mut held = VecDeque::new();
        while let Some(permit) = busy.iter().find_map(|tenant| pool.take(*tenant, 5)) {
            held.push_back(permit);
        }
        let mut new_tenant = Box::pin(pool.wait(Tenant::user("new"), 125, until));
        assert!(new_tenant.as_mut().now_or_never().is_none());
        let mut waiting: VecDeque<_> = VecDeque::new();
        for returned in 0.. {
            assert!(returned < 100, "each of the others goes on as before");
            let permit = held.pop_front().expect("they hold a lot");
            waiting.push_back(Box::pin(pool.wait(permit.tenant(), 5, until)));
            assert!(waiting.back_mut().unwrap().as_mut().now_or_never().is_none());
            drop(permit);
            if new_tenant.as_mut().now_or_never().is_some() {
                break;
            }
        }
    }

    #[tokio::test]
    async fn tenants_with_one_request_each_are_served_in_arrival_order() {
        let (pool, until) = (Pool::new(4), Instant::now() + Duration::from_secs(60));
        let tenants: Vec<_> = (0..12).map(|tenant| Tenant::user(&tenant.to_string())).collect();
        let mut served = vec![0; tenants.len()];
        let mut waits: VecDeque<_> =
            (0..tenants.len()).map(|at| (at, Box::pin(pool.wait(tenants[at], 2, until)))).collect();
        for _ in 0..10 * tenants.len() {
            let mut ready = None;
            for (index, (_, wait)) in waits.iter_mut().enumerate() {
                if let Some(permit) = wait.as_mut().now_or_never() {
                    ready = Some((index, permit));
                    break;
                }
            }
            let (index, permit) = ready.expect("somebody is served");
            let (at, _) = waits.remove(index).unwrap();
            served[at] += 1;
            drop(permit);
            waits.push_back((at, Box::pin(pool.wait(tenants[at], 2, until))));
        }
        assert!(served.iter().all(|times| (8..=12).contains(times)), "{served:?}");
    }
}
