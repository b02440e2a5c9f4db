//! Admission within a small memory budget.

use lograft_node::space::budget::{Budget, LimitSource, MIN_MEMORY_LIMIT_BYTES};

use super::*;

const BUDGET: Budget = Budget { limit_bytes: MIN_MEMORY_LIMIT_BYTES, source: LimitSource::Machine };

async fn smallest_node(limits: Limits) -> Fixture {
    let fixture = Fixture::within(BUDGET, &Limits { request_timeout_ms: LONG_MS, ..limits }).await;
    measure(&fixture, 24);
    fixture
}

fn measure(fixture: &Fixture, used_mib: u64) {
    fixture.admission.free_memory().measured(BUDGET, used_mib << 20, 0);
}

#[tokio::test]
async fn the_largest_value_passes_in_the_smallest_budget() {
    let limits = Limits { max_value_bytes: 8 << 20, max_request_bytes: 8 << 20, ..Limits::default() };
    let fixture = smallest_node(limits).await;
    fixture.swap(limits.max_value_bytes).await.unwrap();
    let context = fixture.context("").await;
    let read = fixture.service.get(&context, "k".into(), Consistency::Linearizable).await;
    assert!(read.unwrap().value.is_some());
}

#[tokio::test]
async fn a_node_that_is_short_of_memory_refuses_large_work_until_its_buffers_drain() {
    let fixture = smallest_node(Limits::default()).await;
    let service = &fixture.service;
    let account = Account { tenant: Tenant::user("busy"), is_anonymous: false, kind: RequestKind::Unary };
    let backlog = fixture.admission.connect(Remote::default()).reserve(account, 7 << 20).unwrap();
    service.receive(&fixture.context("").await, 500_000).unwrap();

    measure(&fixture, 84);
    let context = fixture.context("").await;
    assert_eq!(service.receive(&context, 500_000).unwrap_err().reason, Reason::Overloaded);
    service.receive(&context, 1000).unwrap();
    fixture.delete_all().await.unwrap();

    drop(backlog);
    service.receive(&context, 500_000).unwrap();
}

#[tokio::test]
async fn some_of_many_interleaved_bodies_can_be_written() {
    let fixture = smallest_node(Limits::default()).await;
    let mut writers = Vec::new();
    for _ in 0..64 {
        writers.push(fixture.context("").await);
    }
    for part in 1..=20 {
        writers.retain(|writer| fixture.service.receive_part(writer, part * 50_000, 1_000_000).is_ok());
    }
    assert!(!writers.is_empty());
    for writer in &writers {
        writer.reservation().cover_write(1_000_000).unwrap();
    }
}

#[tokio::test]
async fn large_bodies_leave_memory_for_small_requests() {
    let fixture = smallest_node(Limits::default()).await;
    let large = fixture.context("").await;
    let refusal = (1..10_000).find_map(|part| fixture.service.receive(&large, part * 4096).err()).unwrap();
    assert!(refusal.to_string().contains("free memory"), "{refusal}");
    fixture.service.receive(&fixture.context("").await, 10_000).unwrap();
}

#[tokio::test]
async fn a_refusal_for_a_flag_names_the_flag() {
    let fixture = smallest_node(Limits { max_pending_bytes: 4 << 20, ..Limits::default() }).await;
    let context = fixture.context("").await;
    let error = context.reservation().reserve_queued(64 << 20).unwrap_err();
    assert!(error.to_string().contains("max-pending-bytes"), "{error}");
}
