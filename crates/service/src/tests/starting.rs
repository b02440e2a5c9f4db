//! Requests to a node that has not caught up since it started.

use super::*;

async fn admit(fixture: &Fixture, timeout: Option<Duration>) -> Result<RequestContext, Error> {
    let head = RequestHead {
        policy: MethodPolicy { is_public: false, is_stream: false, is_probe: false },
        line: ("", ""),
        authorization: None,
        size_bytes: 0,
        timeout,
        requires_leader: false,
        trace: None,
    };
    fixture.service.admit(&fixture.admission.connect(Remote::default()), head).await
}

/// A service whose node knows its leader, but is too far behind for a linearizable read.
async fn behind() -> Fixture {
    let fixture = Fixture::new(LONG_MS).await;
    fixture.service.handle().feed().set_caught_up(false);
    fixture.script.fail_with(RequestError::ReadTimedOut { waited_ms: 1 });
    fixture
}

#[tokio::test(start_paused = true)]
async fn a_request_waits_for_an_ordinary_start() {
    let fixture = behind().await;
    let catch_up = async {
        sleep(START_WAIT / 2).await;
        fixture.script.recover();
    };
    let (context, ()) = tokio::join!(admit(&fixture, None), catch_up);
    fixture.service.get(&context.unwrap(), "k".into(), Consistency::Linearizable).await.unwrap();
}

#[tokio::test(start_paused = true)]
async fn a_short_deadline_does_not_skip_the_wait() {
    let fixture = behind().await;
    let error = admit(&fixture, Some(START_WAIT / 10)).await.unwrap_err();
    assert_eq!((error.reason, error.detail), (Reason::NodeLagging, Some(Detail::Starting)));
}

#[tokio::test(start_paused = true)]
async fn after_the_wait_only_what_needs_a_quorum_fails() {
    let fixture = behind().await;
    fixture.script.recover();
    fixture.script.hold_barriers();
    admit(&fixture, None).await.unwrap();
    let begun = Instant::now();
    let context = admit(&fixture, None).await.unwrap();
    assert!(begun.elapsed() < START_WAIT / 10);

    assert_eq!(fixture.service.0.node.confirm().await.unwrap_err().reason, Reason::NoLeader, "not a denial");
    fixture.service.get(&context, "k".into(), Consistency::Serializable).await.unwrap();
    let error = fixture.service.get(&context, "k".into(), Consistency::Linearizable).await.unwrap_err();
    assert_eq!((error.detail, error.outcome), (Some(Detail::Starting), Some(WriteOutcome::NotApplied)));
}

#[tokio::test]
async fn a_lagging_node_lets_a_client_with_a_newer_user_try_another_node() {
    let fixture = Fixture::with_auth().await;
    fixture.service.handle().feed().set_lagging(true);
    fixture.script.fail_with(RequestError::ReadBehind { waited_ms: 1, applied: Default::default() });
    fixture.script.clear_seen();
    let context = fixture.context("newer").await;
    assert_eq!(fixture.script.seen(), [], "the node does not wait for a confirmation");

    let write =
        fixture.service.set(&context, "k".into(), None, Attachment::default(), WriteOptions::default());
    let error = write.await.unwrap_err();
    assert_eq!((error.reason, error.outcome), (Reason::NodeLagging, Some(WriteOutcome::NotApplied)));
}
