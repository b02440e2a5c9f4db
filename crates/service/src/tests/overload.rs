//! What a node still serves while clients have exhausted a limit.

use super::*;

#[tokio::test]
async fn each_connection_has_memory_for_one_probe() {
    let fixture = Fixture::new(LONG_MS).await;
    let connection = fixture.admission.connect(Remote::default());
    let head = |is_probe| RequestHead {
        policy: MethodPolicy { is_public: true, is_stream: false, is_probe },
        line: ("", ""),
        authorization: None,
        size_bytes: 1000,
        timeout: None,
        requires_leader: false,
        trace: None,
    };
    let mut held = Vec::new();
    while let Ok(context) = fixture.service.admit(&connection, head(false)).await {
        held.push(context);
    }

    let _probe = fixture.service.admit(&connection, head(true)).await.unwrap();
    assert_eq!(fixture.service.admit(&connection, head(true)).await.unwrap_err().reason, Reason::Overloaded);
}

#[tokio::test]
async fn a_node_without_permits_for_clients_is_ready() {
    let fixture = Fixture::with_limits(&Limits { max_pending_requests: 1, ..Limits::default() }).await;
    fixture.script.hold_writes();
    for user in ["a", "b"] {
        let handover = ClientRequest::HandOver { to: None };
        let options = RequestOptions { tenant: Tenant::user(user), ..RequestOptions::default() };
        assert!(fixture.handle.request(handover, options).now_or_never().is_none());
    }

    let context = fixture.admit(Remote { address: Some([10, 0, 0, 1].into()), ..Remote::default() }).await;
    assert_eq!(fixture.service.0.node.barrier(&context).await.unwrap_err().reason, Reason::Overloaded);
    fixture.service.readiness(context.deadline).await.unwrap();
}

#[tokio::test]
async fn a_watch_without_memory_is_refused_alone_and_leaves_memory_for_queued_requests() {
    let fixture = Fixture::new(LONG_MS).await;
    let context = fixture.context("").await;
    let commands = stream::iter([Ok(watch_all(None)), Ok(watch_all(None))]).boxed();
    let mut updates = fixture.service.watch_set(&context, commands, Change::encoded_bytes);
    assert!(matches!(updates.next().await, Some(Ok((_, WatchUpdate::Created(0))))));

    let mut held: Vec<_> =
        std::iter::from_fn(|| context.reservation.reserve_watch(1 << 19, 0).ok()).collect();
    held.pop();
    let (_, update) = updates.next().await.unwrap().unwrap();
    let WatchUpdate::Refused(WatchRefusal::Error(error)) = update else { panic!("{update:?}") };
    assert_eq!(error.reason, Reason::Overloaded);

    drop(held);
    fixture.swap(1).await.unwrap();
    assert!(matches!(updates.next().await, Some(Ok((_, WatchUpdate::Events(_))))));
}

#[tokio::test(start_paused = true)]
async fn the_keep_alives_of_a_closed_stream_hold_their_memory_until_their_tasks_end() {
    let fixture = Fixture::new(LONG_MS).await;
    let leases = stream::repeat(Ok(LeaseId::new(7))).boxed();
    let mut renewals = fixture.service.keep_alive_stream(&fixture.context("").await, leases).await.unwrap();
    let idle_bytes = fixture.admission.reserved_bytes();
    fixture.script.hold();
    assert!(renewals.next().now_or_never().is_none());
    let busy_bytes = fixture.admission.reserved_bytes();
    assert!(busy_bytes > idle_bytes);

    // The tasks run on this thread, so they cannot end before the next `await`.
    drop(renewals);
    assert_eq!(fixture.admission.reserved_bytes(), busy_bytes);
    sleep(Duration::from_millis(1)).await;
    assert_eq!(fixture.admission.reserved_bytes(), 0);
}
