use std::time::Duration;

use futures_util::FutureExt;
use lograft_node::space::budget::Pressure;
use tokio::time::Instant;

use super::*;
use crate::tenants::{PoolPermit, Shortfall};

/// Records a measurement of a node with 200 MiB, of which 180 can be free.
fn measure(memory: &FreeMemory, used_mib: u64) {
    memory.measured(Budget { limit_bytes: 200 << 20, ..Budget::default() }, used_mib << 20, 0);
}

fn using(used_mib: u64) -> Arc<FreeMemory> {
    let memory = Arc::new(FreeMemory::default());
    measure(&memory, used_mib);
    memory
}

fn new_pool(memory: &Arc<FreeMemory>, tenure: Tenure) -> Arc<Pool> {
    memory.pool(tenure, FreeMemory::ANY_BYTES, 4 * MIB)
}

fn fill(pool: &Arc<Pool>, user: &str) -> Vec<PoolPermit> {
    std::iter::from_fn(|| pool.take(Tenant::user(user), MIB)).collect()
}

#[test]
fn one_tenant_gets_most_of_the_free_memory_but_starves_nobody_across_pools() {
    let memory = using(20);
    let pools: Vec<_> = (0..4).map(|_| new_pool(&memory, Tenure::Lasting)).collect();
    let held: Vec<_> = pools.iter().map(|pool| fill(pool, "greedy")).collect();
    assert_eq!(held[0].len(), 120);
    assert!(!fill(&pools[0], "modest").is_empty());

    drop(held);
    assert_eq!(memory.bytes(), 160 * MIB);
}

#[test]
fn many_tenants_stop_short_of_pressure() {
    let pool = new_pool(&using(20), Tenure::Lasting);
    let held: Vec<_> = (0..200).filter_map(|user| pool.take(Tenant::user(&user.to_string()), MIB)).collect();
    assert!((140..150).contains(&held.len()), "{}", held.len());
}

#[test]
fn measurements_replace_the_estimate_of_a_lasting_permit() {
    let memory = using(0);
    let held = new_pool(&memory, Tenure::Lasting).take(Tenant::user("ann"), 50 * MIB);
    assert_eq!(memory.bytes(), 130 * MIB);
    for _ in 0..32 {
        measure(&memory, 20);
    }
    assert_eq!(memory.bytes(), 160 * MIB);
    drop(held);
    assert_eq!(memory.bytes(), 160 * MIB, "only a measurement shows that the memory is back");
}

#[test]
fn a_transfer_is_refused_only_if_memory_is_exhausted_and_many_clients_hold_it() {
    let memory = using(20);
    let held = fill(&new_pool(&memory, Tenure::Lasting), "greedy");
    assert!(memory.check_transfers(|_| 189 << 20));
    assert!(!memory.check_transfers(|_| 191 << 20));
    drop(held);
    assert!(memory.check_transfers(|_| 191 << 20));
}

#[test]
fn without_free_memory_a_pool_has_its_floor() {
    let memory = using(180);
    let pool = new_pool(&memory, Tenure::Brief);
    let held = fill(&pool, "greedy");
    assert_eq!(held.len(), 4);

    measure(&memory, 189);
    assert_eq!(pool.try_take(Tenant::user("ann"), MIB, 0).unwrap_err(), Shortfall::Memory);
    assert!(pool.take(Tenant::user("ann"), 8 * KIB).is_some());
}

#[test]
fn some_new_tenants_pass_after_the_state_has_taken_what_a_greedy_tenant_left() {
    let memory = using(20);
    let pool = new_pool(&memory, Tenure::Lasting);
    let _held = fill(&pool, "greedy");
    measure(&memory, 180);
    assert!(pool.take(Tenant::user("greedy"), KIB).is_none());

    let new_tenants: Vec<_> =
        (0..200).filter_map(|user| pool.take(Tenant::user(&user.to_string()), LITTLE_BYTES)).collect();
    assert_eq!(new_tenants.len(), 63);
    assert!(pool.take(new_tenants[0].tenant(), KIB).is_none());
}

#[tokio::test]
async fn a_measurement_wakes_the_waiters_that_fit() {
    let memory = using(180);
    let pool = new_pool(&memory, Tenure::Brief);
    let until = Instant::now() + Duration::from_secs(3600);
    let mut wait = Box::pin(pool.wait(Tenant::user("ann"), 20 * MIB, until));
    assert!(wait.as_mut().now_or_never().is_none());
    measure(&memory, 179);
    assert!(memory.needs_measurement());
    measure(&memory, 20);
    assert!(wait.now_or_never().flatten().is_some());
}

#[test]
fn lasting_pressure_sheds_the_tenant_that_holds_most_down_to_the_floor() {
    let memory = using(20);
    let held = fill(&new_pool(&memory, Tenure::Lasting), "greedy");
    let [mut older, mut newer, modest] =
        ["greedy", "greedy", "modest"].map(|user| Box::pin(memory.sheddable(Tenant::user(user)).shed()));

    for pressure in [Pressure::Critical, Pressure::High, Pressure::Critical] {
        memory.shed(pressure, 2000);
    }
    assert!(newer.as_mut().now_or_never().is_none(), "peaks close nothing");
    memory.shed(Pressure::Critical, 1000);
    assert!(newer.now_or_never().is_some());
    assert!(older.as_mut().now_or_never().is_none());

    memory.shed(Pressure::None, 10);
    memory.shed(Pressure::Exhausted, 30);
    assert!(older.now_or_never().is_some());

    drop(held);
    memory.shed(Pressure::Exhausted, 1000);
    assert!(modest.now_or_never().is_none());
}
