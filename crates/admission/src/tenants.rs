//! Fair sharing of a node's resources, so that no single user or client address can exhaust them.
//!
//! A tenant is a user or, while auth is disabled, a client address. A tenant may hold at most three times the unused
//! part of a [`Pool`]. So a single tenant can take three quarters of the pool, and the next one still finds capacity.
//! Shares shrink as tenants are added and converge to equal parts, without any count of the tenants. The last unit of a
//! small pool is reserved for a tenant that holds nothing yet.
//!
//! A host can use any address of its IPv6 /64 network, but so can its neighbors. Each address has the usual share, and all
//! of them together must leave an eighth of the pool.
//!
//! A pool of bytes may also draw on the node's [free memory](crate::free_memory).
//!
//! Source: the dynamic thresholds of Choudhury and Hahne (1998), designed for the packet buffers of network switches.

use std::collections::btree_map::Entry;
use std::collections::{BTreeMap, VecDeque};
use std::net::IpAddr;
use std::sync::{Arc, Mutex};

use lograft_node::TenantId;
use lograft_os::sync::lock;
use lograft_types::NodeId;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};
use twox_hash::XxHash3_64;

use crate::free_memory::Backing;

/// The fairness factor: one user or client address may hold at most this many times as much of a pool as remains free.
pub(crate) const FACTOR: usize = 3;

/// The fairness factor for all addresses of an IPv6 network together.
const NETWORK_FACTOR: usize = 2 * FACTOR + 1;

/// The unit of fair sharing on a node: a user or a client address.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq, PartialOrd, Ord)]
pub struct Tenant(u64);

impl Tenant {
    /// Returns the tenant (quota owner) for an authenticated user.
    pub fn user(name: &str) -> Self {
        Self::hashed(name.as_bytes())
    }

    /// Returns the tenant (quota owner) for a client address.
    pub fn from_address(address: IpAddr) -> Self {
        match address.to_canonical() {
            IpAddr::V4(address) => Self::hashed(&address.octets()),
            IpAddr::V6(address) => {
                let host = XxHash3_64::oneshot(&address.octets()) & TenantId::HOST_BITS;
                Self(Self::hashed(&address.octets()[..8]).0 | host | 1 << 63)
            }
        }
    }

    fn hashed(name: &[u8]) -> Self {
        Self(XxHash3_64::oneshot(name) & !TenantId::HOST_BITS)
    }

    /// The tenant that stands for the /64 network of an IPv6 address; `None` for any other tenant.
    pub(crate) fn network(self) -> Option<Self> {
        TenantId(self.0).network().map(|network| Self(network.0))
    }

    /// Returns the tenant (quota owner) for a forwarded request. `named` is the tenant id in the request. If it is 0,
    /// the request counts against the quota of the forwarding node.
    pub fn forwarded(named: u64, node: NodeId) -> Self {
        Self(if named == 0 { node.get() } else { named })
    }

    /// Returns the numeric id that identifies this user or client address in forwarded requests.
    pub const fn get(self) -> u64 {
        self.0
    }
}

/// Returns an IPv4 address unchanged, or the /64 network of an IPv6 address.
pub fn network(address: IpAddr) -> IpAddr {
    match address.to_canonical() {
        IpAddr::V6(address) => IpAddr::V6((address.to_bits() >> 64 << 64).into()),
        address => address,
    }
}

/// Checks whether an allocation from a pool of `size` units is within a client's fair share. `own` is the amount that
/// this client would hold after the allocation, and `total` is the amount that all clients would hold.
pub fn is_fair(size: usize, total: usize, own: usize) -> bool {
    size.checked_sub(total).is_some_and(|left| own == 1 || own <= FACTOR * left)
}

/// A limited resource, such as pending requests or bytes, shared fairly among tenants (users or client addresses).
///
/// # Invariants
/// - A tenant holds the sum of its permits, so only permits of one pool and one tenant may be merged.
/// - The total is the sum of what the tenants hold.
#[derive(Debug)]
pub struct Pool {
    size: usize,
    taken: Mutex<Occupancy>,
}

/// Why a pool has refused a permit.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Shortfall {
    /// The tenant has its share of the pool's size.
    Quota,
    /// The tenant has its share of the node's free memory.
    Memory,
}

#[derive(Debug, Default)]
struct Occupancy {
    backing: Option<Backing>,
    total: usize,
    by_tenant: BTreeMap<Tenant, usize>,
    /// What the addresses of each IPv6 network hold together.
    by_network: BTreeMap<Tenant, usize>,
    /// The callers waiting for a permit, grouped by user or client address, in arrival order.
    waiting: BTreeMap<Tenant, VecDeque<Waiter>>,
    /// A counter of all callers that have ever waited for a permit, used to number waiters in arrival order.
    arrivals: u64,
}

#[derive(Debug)]
struct Waiter {
    /// The waiter's sequence number, in arrival order.
    arrival: u64,
    amount: usize,
    give: oneshot::Sender<PoolPermit>,
}

/// What a tenant's first waiter asks for. Claims sort in the order in which they are served.
#[derive(PartialEq, Eq, PartialOrd, Ord)]
struct Claim {
    holds_permits: bool,
    arrival: u64,
    tenant: Tenant,
    amount: usize,
}

/// An amount reserved from a pool. Dropping the permit releases it.
#[derive(Debug)]
pub struct PoolPermit {
    pool: Arc<Pool>,
    tenant: Tenant,
    amount: usize,
}

impl Pool {
    /// Creates a pool that is sized so that a single user or client address can take `for_one` units.
    pub fn new(for_one: usize) -> Arc<Self> {
        Arc::new(Self { size: Self::size(for_one), taken: Mutex::default() })
    }

    pub(crate) fn backed(for_one: usize, backing: Backing) -> Arc<Self> {
        let taken = Occupancy { backing: Some(backing), ..Occupancy::default() };
        Arc::new(Self { size: Self::size(for_one), taken: Mutex::new(taken) })
    }

    /// Returns the total size of a pool from which a single user or client address can take `for_one` units.
    pub const fn size(for_one: usize) -> usize {
        for_one + for_one.div_ceil(FACTOR)
    }

    /// Returns how many units of the pool `tenant` holds.
    pub fn taken_by(&self, tenant: Tenant) -> usize {
        lock(&self.taken).by_tenant.get(&tenant).copied().unwrap_or(0)
    }

    /// Acquires a permit without waiting. Returns `None` if `amount` exceeds the free capacity or `tenant`'s quota.
    pub fn take(self: &Arc<Self>, tenant: Tenant, amount: usize) -> Option<PoolPermit> {
        self.take_leaving(tenant, amount, 0)
    }

    /// Acquires `amount` units without waiting. Returns `None` unless the quota of `tenant` would still allow a further
    /// `more` units afterwards.
    pub fn take_leaving(self: &Arc<Self>, tenant: Tenant, amount: usize, more: usize) -> Option<PoolPermit> {
        self.try_take(tenant, amount, more).ok()
    }

    /// Like [`Self::take_leaving`]. Unless `more` is 0, it also leaves a part of the tenant's free memory.
    ///
    /// # Errors
    /// What the tenant is short of.
    pub fn try_take(
        self: &Arc<Self>,
        tenant: Tenant,
        amount: usize,
        more: usize,
    ) -> Result<PoolPermit, Shortfall> {
        let mut taken = lock(&self.taken);
        taken.check(self.size, tenant, amount, more)?;
        taken.add(tenant, amount);
        drop(taken);
        Ok(PoolPermit { pool: Arc::clone(self), tenant, amount })
    }

    /// Returns what keeps `tenant` from taking `amount` now.
    pub fn shortfall(&self, tenant: Tenant, amount: usize) -> Option<Shortfall> {
        lock(&self.taken).check(self.size, tenant, amount, 0).err()
    }

    /// Returns how many units of the pool are in use.
    pub fn used(&self) -> usize {
        lock(&self.taken).total
    }

    /// Acquires a permit without waiting, and without overtaking queued callers that have priority. Returns `None`
    /// whenever [`Self::wait`] would have to wait.
    pub fn take_in_turn(self: &Arc<Self>, tenant: Tenant, amount: usize) -> Option<PoolPermit> {
        let is_taken = lock(&self.taken).take_in_turn(self.size, tenant, amount);
        is_taken.then(|| PoolPermit { pool: Arc::clone(self), tenant, amount })
    }

    /// Waits for a permit. Returns `None` if the deadline `until` passes first.
    pub async fn wait(self: &Arc<Self>, tenant: Tenant, amount: usize, until: Instant) -> Option<PoolPermit> {
        let given = {
            let mut taken = lock(&self.taken);
            if taken.take_in_turn(self.size, tenant, amount) {
                return Some(PoolPermit { pool: Arc::clone(self), tenant, amount });
            }
            let (give, given) = oneshot::channel();
            taken.arrivals += 1;
            let waiter = Waiter { arrival: taken.arrivals, amount, give };
            taken.waiting.entry(tenant).or_default().push_back(waiter);
            given
        };
        // If this waiter times out or is cancelled, serve the waiters queued behind it.
        let _next = HandOut(self);
        timeout_at(until, given).await.ok()?.ok()
    }

    /// Grants free capacity to waiting callers, round-robin by tenant (user or client address).
    ///
    /// Tenants that hold no permits are served first. If there is not enough capacity for one of these tenants, the
    /// round stops there, so that smaller requests of other tenants cannot starve it.
    pub(crate) fn hand_out(self: &Arc<Self>) {
        let mut given = Vec::new();
        let mut taken = lock(&self.taken);
        loop {
            let before = given.len();
            for Claim { holds_permits, tenant, amount, .. } in taken.first_claims() {
                if taken.take(self.size, tenant, amount) {
                    let waiter = taken.pop_waiter(tenant);
                    given.push((waiter.give, PoolPermit { pool: Arc::clone(self), tenant, amount }));
                } else if !holds_permits {
                    break;
                }
            }
            if given.len() == before {
                break;
            }
        }
        drop(taken);
        for (give, permit) in given {
            // If the waiter was cancelled, dropping the permit returns it to the pool.
            drop(give.send(permit));
        }
    }
}

impl PoolPermit {
    /// Returns how many units of the pool this permit holds.
    pub const fn amount(&self) -> usize {
        self.amount
    }

    /// Moves `amount` into a new permit, or everything if this permit holds less.
    pub fn split(&mut self, amount: usize) -> Self {
        let amount = amount.min(self.amount);
        self.amount -= amount;
        Self { pool: Arc::clone(&self.pool), tenant: self.tenant, amount }
    }

    /// Merges another permit into this one.
    ///
    /// # Panics
    /// Panics unless both have the same pool and the same owner.
    pub fn merge(&mut self, mut more: Self) {
        assert!(Arc::ptr_eq(&self.pool, &more.pool), "merged permits must have the same pool");
        assert_eq!(self.tenant, more.tenant, "merged permits must have the same tenant");
        self.amount += std::mem::take(&mut more.amount);
    }

    /// Returns the user or client address that holds this permit.
    pub const fn tenant(&self) -> Tenant {
        self.tenant
    }
}

impl Occupancy {
    /// Checks that `tenant` may take `amount` from a pool of `size`, and `more` afterwards.
    fn check(&self, size: usize, tenant: Tenant, amount: usize, more: usize) -> Result<(), Shortfall> {
        let own = self.by_tenant.get(&tenant).map_or(amount, |own| own + amount);
        let total = self.total + amount;
        if !is_fair(size, total + more, own + more) {
            return Err(Shortfall::Quota);
        }

        let shared = tenant
            .network()
            .map(|network| self.by_network.get(&network).map_or(amount, |held| held + amount));
        if shared.is_some_and(|shared| shared > own && shared + more > NETWORK_FACTOR * (size - total - more))
        {
            return Err(Shortfall::Quota);
        }

        let Some(backing) = &self.backing else { return Ok(()) };
        // `more` suits the size of the pool, of which only a small part may be free.
        let more = more.min(own / 8);
        if backing.admits(tenant, amount + more, own + more, total + more, self.by_tenant.len()) {
            Ok(())
        } else {
            Err(Shortfall::Memory)
        }
    }

    fn add(&mut self, tenant: Tenant, amount: usize) {
        self.total += amount;
        *self.by_tenant.entry(tenant).or_default() += amount;
        if let Some(network) = tenant.network() {
            *self.by_network.entry(network).or_default() += amount;
        }
        if let Some(backing) = &self.backing {
            backing.take(tenant, amount);
        }
    }

    /// Takes `amount` units, unless that exceeds the quota of `tenant` or the free capacity. Returns whether it did.
    fn take(&mut self, size: usize, tenant: Tenant, amount: usize) -> bool {
        let is_there = self.check(size, tenant, amount, 0).is_ok();
        if is_there {
            self.add(tenant, amount);
        }
        is_there
    }

    /// Takes `amount` units if the quota allows it and no queued caller has priority. Returns whether the units were
    /// taken. A queued caller has priority if it belongs to the same tenant (user or client address), or to a tenant
    /// that holds no permits.
    fn take_in_turn(&mut self, size: usize, tenant: Tenant, amount: usize) -> bool {
        !self.waiting.contains_key(&tenant)
            && !self.has_new_tenant_waiting()
            && self.take(size, tenant, amount)
    }

    /// Whether the tenant holds no permits.
    fn is_new(&self, tenant: Tenant) -> bool {
        !self.by_tenant.contains_key(&tenant)
    }

    /// Whether any user or client address that holds no permits is waiting for one.
    fn has_new_tenant_waiting(&self) -> bool {
        let waits = |queue: &VecDeque<Waiter>| queue.iter().any(|waiter| !waiter.give.is_closed());
        self.waiting.iter().any(|(tenant, queue)| self.is_new(*tenant) && waits(queue))
    }

    /// Returns the claims in order. Each waiter is inspected only once, because another thread can cancel it at any time.
    fn first_claims(&mut self) -> Vec<Claim> {
        let tenants: Vec<Tenant> = self.waiting.keys().copied().collect();
        let mut claims = Vec::new();
        for tenant in tenants {
            if let Some(&Waiter { arrival, amount, .. }) = self.first_waiter(tenant) {
                claims.push(Claim { holds_permits: !self.is_new(tenant), arrival, tenant, amount });
            }
        }
        claims.sort_unstable();
        claims
    }

    /// Returns the first waiter of `tenant` that is not cancelled, and discards the cancelled waiters before it.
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
        let queue = self.waiting.get_mut(&tenant).expect("the wait queue should not be empty");
        let first = queue.pop_front().expect("the wait queue should not be empty");
        if queue.is_empty() {
            self.waiting.remove(&tenant);
        }
        first
    }
}

/// A guard that grants free capacity to the pool's waiters when dropped.
struct HandOut<'p>(&'p Arc<Pool>);

impl Drop for HandOut<'_> {
    fn drop(&mut self) {
        self.0.hand_out();
    }
}

impl Drop for PoolPermit {
    fn drop(&mut self) {
        let mut taken = lock(&self.pool.taken);
        assert!(self.amount <= taken.total, "a permit must not release more than the pool has granted");
        taken.total -= self.amount;
        if let Some(backing) = &taken.backing {
            backing.release(self.tenant, self.amount);
        }
        if let Some(network) = self.tenant.network()
            && let Entry::Occupied(mut shared) = taken.by_network.entry(network)
        {
            *shared.get_mut() -= self.amount;
            if *shared.get() == 0 {
                shared.remove();
            }
        }
        if let Entry::Occupied(mut own) = taken.by_tenant.entry(self.tenant) {
            assert!(self.amount <= *own.get(), "a permit must not release more than its tenant holds");
            *own.get_mut() -= self.amount;
            if *own.get() == 0 {
                own.remove();
            }
        }
        assert!(taken.total == 0 || !taken.by_tenant.is_empty(), "every unit in use must have a tenant");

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
            assert!(lock(&pool.taken).by_tenant.is_empty());
        }
    }

    #[test]
    fn an_address_leaves_space_for_its_neighbors_and_a_network_for_other_networks() {
        let at = |address: &str| Tenant::from_address(address.parse().unwrap());
        assert_eq!(at("::ffff:10.0.0.1"), at("10.0.0.1"));
        let pool = Pool::new(600);
        let take_all = |address: &str| std::iter::from_fn(|| pool.take(at(address), 1)).collect::<Vec<_>>();

        let held: Vec<_> = (1..50).map(|host| take_all(&format!("2001:db8::{host}"))).collect();
        assert_eq!([held[0].len(), held[1].len(), pool.used()], [600, 100, 700]);
        assert_eq!(take_all("2001:db8:0:1::1").len(), 75);
        drop(held);
        assert!(lock(&pool.taken).by_network.is_empty());
    }

    #[tokio::test]
    async fn waiters_are_served_in_order_and_tenants_take_turns() {
        let pool = Pool::new(9);
        let until = Instant::now() + Duration::from_secs(60);
        let one = Tenant::user("one");
        let other = Tenant::user("other");
        let mut held = fill(&pool, one);
        let mut waits = VecDeque::new();
        for tenant in [one, one, one, other] {
            let mut wait = Box::pin(pool.wait(tenant, 1, until));
            assert!(tenant == other || wait.as_mut().now_or_never().is_none());
            waits.push_back(wait);
        }
        drop(waits.pop_back().unwrap().await.expect("the pool has capacity for another tenant"));
        for _ in 0..2 {
            held.pop();
            let next = waits.pop_front().unwrap().await.expect("the oldest waiter is served");
            assert!(
                waits.front_mut().unwrap().as_mut().now_or_never().is_none(),
                "no waiter overtakes another"
            );
            held.push(next);
        }
        drop(waits);
        drop(held);
        assert_eq!(fill(&pool, other).len(), 9, "a cancelled waiter holds nothing");
    }

    #[tokio::test]
    async fn small_requests_do_not_starve_a_large_one_from_a_new_tenant() {
        let pool = Pool::new(1000);
        let until = Instant::now() + Duration::from_secs(60);
        let busy: Vec<_> = (0..3).map(|tenant| Tenant::user(&tenant.to_string())).collect();
        let mut held = VecDeque::new();
        while let Some(permit) = busy.iter().find_map(|tenant| pool.take(*tenant, 5)) {
            held.push_back(permit);
        }
        let mut new_tenant = Box::pin(pool.wait(Tenant::user("new"), 125, until));
        assert!(new_tenant.as_mut().now_or_never().is_none());
        let mut waiting: VecDeque<_> = VecDeque::new();
        for returned in 0.. {
            assert!(returned < 100, "the busy tenants starve the new one");
            let permit = held.pop_front().expect("the busy tenants hold permits");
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
        let pool = Pool::new(4);
        let until = Instant::now() + Duration::from_secs(60);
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
            let (index, permit) = ready.expect("a waiter is served");
            let (at, _) = waits.remove(index).unwrap();
            served[at] += 1;
            drop(permit);
            waits.push_back((at, Box::pin(pool.wait(tenants[at], 2, until))));
        }
        assert!(served.iter().all(|times| (8..=12).contains(times)), "{served:?}");
    }

    #[tokio::test]
    async fn a_waiter_can_be_cancelled_while_another_thread_hands_out_permits() {
        let pool = Pool::new(1);
        let tenant = Tenant::user("ann");
        let held = pool.take(tenant, 1).unwrap();
        let (running, stopped) = oneshot::channel::<()>();
        std::thread::scope(|scope| {
            scope.spawn(|| {
                while !running.is_closed() {
                    pool.hand_out();
                }
            });
            let _stopped = stopped;
            let deadline = Instant::now() + Duration::from_secs(3600);
            for _ in 0..20_000 {
                assert!(pool.wait(tenant, 1, deadline).now_or_never().is_none());
            }
        });
        drop(held);
        assert_eq!(pool.used(), 0);
    }
}
