use std::collections::VecDeque;

use super::*;

const WINDOW: u64 = 256_000;
const SMALL: u64 = 500;
const LARGE: u64 = 1_000_000;

const fn flow(tenant: u64) -> Flow {
    Flow::Ordinary(TenantId(tenant))
}

/// A queue whose writes are numbered in the order of their arrival.
struct Bench {
    queue: WriteQueue<usize>,
    pushed: usize,
}

impl Bench {
    fn new() -> Self {
        Self { queue: WriteQueue::new(WINDOW), pushed: 0 }
    }

    fn push(&mut self, flow: Flow, count: usize, cost: u64) {
        for _ in 0..count {
            self.queue.push(flow, self.pushed, cost);
            self.pushed += 1;
        }
    }

    fn dispatch(&mut self) -> Vec<(usize, Charge)> {
        let mut started = Vec::new();
        while let Some(turn) = self.queue.next(&[]) {
            started.push((turn.id, self.queue.start(turn, 0)));
        }
        started
    }
}

#[test]
fn beside_a_full_window_only_a_light_write_of_another_flow_passes() {
    for (next, count, cost, passing) in [
        (flow(1), 1, SMALL, 0),
        (Flow::Urgent(TenantId(1)), 1, SMALL, 1),
        (flow(2), 1, SMALL, 1),
        (flow(2), 1000, SMALL, 16),
        (flow(2), 1, LARGE, 0),
    ] {
        let mut bench = Bench::new();
        bench.push(flow(1), 10, LARGE);
        assert_eq!(bench.dispatch().len(), 1, "a write of any cost enters an empty window");
        assert!(bench.queue.is_backlogged());
        bench.push(next, count, cost);
        assert_eq!(bench.dispatch().len(), passing, "{count} of {cost} from {next:?}");
    }
}

#[test]
fn many_light_flows_are_bounded_too() {
    let mut bench = Bench::new();
    (0..5000).for_each(|tenant| bench.push(flow(tenant), 1, SMALL));
    assert_eq!(bench.dispatch().len() as u64, (WINDOW + WINDOW / 8) / SMALL);
}

#[test]
fn a_new_flow_is_next_however_large_its_write() {
    let mut bench = Bench::new();
    bench.push(flow(1), 10, LARGE);
    let (_, first) = bench.dispatch().remove(0);
    bench.push(flow(2), 1, 50 * LARGE);
    bench.queue.finish(first);
    assert_eq!(bench.queue.next(&[]).map(|turn| turn.flow), Some(flow(2)));
    assert_eq!(bench.queue.next(&[flow(2)]).map(|turn| turn.id), Some(1));
}

#[test]
fn backlogs_get_equal_shares_of_the_cost_and_keep_their_order() {
    let costs = [40_000, 100_000, LARGE];
    let mut bench = Bench::new();
    (0..3).for_each(|tenant| bench.push(flow(tenant), 1000, costs[tenant as usize]));
    let mut served = [const { Vec::new() }; 3];
    while served[2].len() < 20 {
        for (id, charge) in bench.dispatch() {
            served[id / 1000].push(id);
            bench.queue.finish(charge);
        }
    }
    for (ids, cost) in served.iter().zip(costs) {
        assert!((ids.len() as u64 * cost).abs_diff(20 * LARGE) <= LARGE, "{} of {cost}", ids.len());
        assert!(ids.windows(2).all(|pair| pair[1] == pair[0] + 1));
    }
}

#[test]
fn tenants_with_one_large_write_each_do_not_starve_a_backlog() {
    let mut bench = Bench::new();
    bench.push(flow(0), 1000, 40_000);
    (1..4).for_each(|tenant| bench.push(flow(tenant), 1, LARGE));
    let mut backlog_served = 0;
    for _ in 0..100 {
        for (id, charge) in bench.dispatch() {
            let served = charge.flow;
            bench.queue.finish(charge);
            if id < 1000 {
                backlog_served += 1;
            } else {
                bench.push(served, 1, LARGE);
            }
        }
    }
    assert!(backlog_served > 100, "{backlog_served}");
}

/// Keeps one write of each of the `busy` flows pending. Calls `served` for each write until that returns `false`.
fn serve(bench: &mut Bench, busy: impl Fn(Flow) -> Option<u64>, mut served: impl FnMut(Flow, u64) -> bool) {
    let mut in_flight = VecDeque::new();
    loop {
        in_flight.extend(bench.dispatch());
        let (_, charge) = in_flight.pop_front().expect("a write");
        let Charge { flow, cost, .. } = charge;
        bench.queue.finish(charge);
        if !served(flow, cost) {
            return;
        }
        if let Some(cost) = busy(flow) {
            bench.push(flow, 1, cost);
        }
    }
}

#[test]
fn one_large_write_waits_for_few_rounds_of_many_small_ones() {
    const FLOWS: u64 = 2000;
    let mut bench = Bench::new();
    (1..=FLOWS).for_each(|tenant| bench.push(flow(tenant), 1, SMALL));
    bench.push(flow(0), 1, LARGE);
    let mut before = 0;
    serve(
        &mut bench,
        |_| Some(SMALL),
        |served, _| {
            before += 1;
            assert!(before < 2 * FLOWS, "the large write starves");
            served != flow(0)
        },
    );
}

#[test]
fn the_addresses_of_an_ipv6_network_split_one_share() {
    const COST: u64 = 100_000;
    let neighbor = |host: u64| flow(7 | host << 48);
    let mut bench = Bench::new();
    (1..=10).for_each(|host| bench.push(neighbor(host), 1000, COST));
    bench.push(flow(1), 1000, COST);
    let mut order = Vec::new();
    serve(
        &mut bench,
        |_| None,
        |served, _| {
            order.push(served);
            order.len() < 400
        },
    );
    let count = |wanted| order.iter().filter(|served| **served == wanted).count();
    assert!((190..=210).contains(&count(flow(1))), "{}", count(flow(1)));
    assert!((1..=10).all(|host| (18..=22).contains(&count(neighbor(host)))));
}

#[test]
fn work_that_was_estimated_but_not_done_does_not_enlarge_the_window() {
    let mut bench = Bench::new();
    bench.push(flow(1), 1, 16 * LARGE);
    let (_, mut charge) = bench.dispatch().remove(0);
    bench.queue.set_time(2);
    bench.queue.arrived(&charge);
    charge.applied(200, 1);
    bench.queue.finish(charge);
    bench.push(flow(1), 100, LARGE);
    assert_eq!(bench.dispatch().len(), 1);
}

#[test]
fn the_time_to_transmit_a_large_write_does_not_enlarge_the_window() {
    let mut bench = Bench::new();
    bench.push(flow(1), 100, LARGE);
    let charge = bench.queue.start(bench.queue.next(&[]).unwrap(), LARGE as usize);
    bench.queue.set_time(8);
    bench.queue.arrived(&charge);
    bench.queue.finish(charge);
    assert_eq!(bench.dispatch().len(), 1);
}

#[test]
fn a_forwarded_write_enlarges_the_window_little_whatever_its_estimate() {
    let mut bench = Bench::new();
    bench.push(flow(1), 1, 16 * LARGE);
    let (_, charge) = bench.dispatch().remove(0);
    bench.queue.set_time(2);
    bench.queue.arrived(&charge);
    bench.queue.finish(charge);
    bench.push(flow(1), 100, LARGE);
    assert_eq!(bench.dispatch().len(), 1);
}

#[test]
fn the_throughput_of_expiry_enlarges_the_window_only_for_expiry() {
    let expiry = Flow::Expiry { is_key_ttl: true };
    let mut bench = Bench::new();
    bench.push(expiry, 1, LARGE);
    let (_, charge) = bench.dispatch().remove(0);
    bench.queue.set_time(2);
    bench.queue.arrived(&charge);
    bench.queue.finish(charge);

    bench.push(flow(1), 100, WINDOW / 2);
    assert_eq!(bench.dispatch().len(), 2);
    bench.push(expiry, 100, WINDOW / 2);
    assert_eq!(bench.dispatch().len(), 2, "the whole window has doubled");
}

#[test]
fn a_revocation_is_urgent_also_with_a_user() {
    let tenant = TenantId(1);
    let as_user =
        |command| Command::Authenticated(lograft_kv::UserRef::User("ann".to_owned()), Box::new(command));
    let revoke = Command::Revoke { lease: lograft_types::LeaseId::new(1), granted: None };
    for command in [revoke.clone(), as_user(revoke)] {
        assert_eq!(Flow::new(tenant, &command), Flow::Urgent(tenant));
    }
    assert_eq!(Flow::new(tenant, &as_user(Command::Noop)), Flow::Ordinary(tenant));
}

#[test]
fn large_revocations_of_expired_leases_leave_turns_to_a_backlog() {
    let expiry = Flow::Expiry { is_key_ttl: false };
    let mut bench = Bench::new();
    bench.push(flow(1), 100, LARGE);
    bench.queue.push(expiry, usize::MAX, 0);
    let mut backlog_served = 0;
    for _ in 0..50 {
        let turn = bench.queue.next(&[]).unwrap();
        let charge = bench.queue.start(Turn { cost: LARGE, ..turn }, 0);
        bench.queue.push(expiry, usize::MAX, 0);
        bench.queue.finish(charge);
        backlog_served += u64::from(turn.flow != expiry);
    }
    assert_eq!(backlog_served, 50 / (1 + EXPIRY_WEIGHT));
}

#[test]
fn nothing_remains_of_an_idle_flow() {
    let mut bench = Bench::new();
    bench.push(flow(1), 2, LARGE);
    let (_, charge) = bench.dispatch().remove(0);
    bench.queue.remove(flow(1), 1);
    bench.queue.finish(charge);
    assert!(bench.queue.flows.is_empty() && bench.queue.turns.is_empty());
}

/// Floods a cluster that applies one write per millisecond, for 4 s at each of these round trips. Returns the writes
/// applied in the last second, and the longest backlog of the applier in that second.
fn flood(round_trips_ms: &[u64]) -> (u64, usize) {
    let mut bench = Bench::new();
    let mut on_their_way = VecDeque::new();
    let mut committed = VecDeque::new();
    let end_ms = 4000 * round_trips_ms.len() as u64;
    let mut applied = 0;
    let mut backlog = 0;
    bench.push(flow(1), end_ms as usize + 1000, 100_000);
    for now_ms in 0..end_ms {
        bench.queue.set_time(now_ms);
        let commit_ms = now_ms + round_trips_ms[now_ms as usize / 4000];
        on_their_way.extend(bench.dispatch().into_iter().map(|(_, charge)| (commit_ms, charge)));
        while let Some((_, charge)) = on_their_way.pop_front_if(|(at_ms, _)| *at_ms <= now_ms) {
            bench.queue.arrived(&charge);
            committed.push_back(charge);
        }
        let is_measured = now_ms >= end_ms - 1000;
        if is_measured {
            backlog = committed.len().max(backlog);
        }
        if let Some(charge) = committed.pop_front() {
            bench.queue.finish(charge);
            applied += u64::from(is_measured);
        }
    }
    (applied, backlog)
}

#[test]
fn the_window_covers_the_round_trip_and_follows_its_changes() {
    for (round_trips_ms, max_backlog) in
        [(&[0][..], 3), (&[5], 15), (&[40], 85), (&[1, 40], 85), (&[40, 1], 6)]
    {
        let (applied, backlog) = flood(round_trips_ms);
        assert!(applied > 900 && backlog <= max_backlog, "{round_trips_ms:?}: {applied}, {backlog}");
    }
}
