//! No watch waits for another one on its stream.

use tokio::sync::mpsc::{UnboundedSender, unbounded_channel};

use super::*;

/// A stream of watches of ann, who may read the keys that begin with `a` or `b`.
struct Watches {
    fixture: Fixture,
    commands: UnboundedSender<Result<WatchCommand<()>, Error>>,
    updates: Updates,
}

fn permit_ann(prefixes: &[&'static str]) -> Command {
    let keys = prefixes.iter().map(|prefix| KeyPermission::for_prefix(*prefix, true, false)).collect();
    Command::Access(AccessChange::SetRole { name: "ann".to_owned(), role: Role { keys, ..Role::default() } })
}

impl Watches {
    async fn open() -> Self {
        let fixture = Fixture::with_auth().await;
        fixture.apply(permit_ann(&["a", "b"])).await;
        let (commands, mut received) = unbounded_channel();
        let received = stream::poll_fn(move |context| received.poll_recv(context)).boxed();
        let updates =
            fixture.service.watch_set(&fixture.context("ann").await, received, Change::encoded_bytes);
        Self { fixture, commands, updates: updates.map_ok(|(_, update)| update).boxed() }
    }

    fn create(&self, key: &'static str) {
        let range = KeyRange::only(&key.into());
        let filter = EventFilter::ALL;
        let create = WatchCommand::Create { id: None, range, start: None, filter, progress: true, tag: () };
        self.commands.send(Ok(create)).unwrap();
    }

    async fn set(&self, key: &'static str) {
        self.fixture.apply(Command::Set { key: key.into(), value: "v".into(), if_mod_revision: None }).await;
    }

    /// Names the responses that arrive in a tenth of the time for which a confirmation may wait.
    async fn drain(&mut self) -> Vec<String> {
        let mut names = Vec::new();
        while let Ok(update) = timeout(Duration::from_millis(100), self.updates.try_next()).await {
            names.push(match update.unwrap().unwrap() {
                WatchUpdate::Created(id) => format!("created {id}"),
                WatchUpdate::Refused(_) => "refused".to_owned(),
                WatchUpdate::Events(events) => format!("event {}", events[0].id),
                WatchUpdate::Failed(id, _) => format!("failed {id}"),
                other => format!("{other:?}"),
            });
        }
        names
    }

    fn barriers(&self) -> usize {
        self.fixture.script.seen().iter().filter(|(request, _)| *request == ClientRequest::Barrier).count()
    }
}

#[tokio::test(start_paused = true)]
async fn a_permitted_watch_starts_without_a_quorum() {
    let mut watches = Watches::open().await;
    watches.fixture.script.hold();
    watches.create("a");
    watches.create("b");
    assert_eq!(watches.drain().await, ["created 0", "created 1"]);
}

#[tokio::test(start_paused = true)]
async fn denials_share_a_confirmation_during_which_no_event_is_delayed_or_lost() {
    let mut watches = Watches::open().await;
    watches.create("a");
    assert_eq!(watches.drain().await, ["created 0"]);

    watches.fixture.script.clear_seen();
    watches.fixture.script.hold_barriers();
    for key in ["x", "y", "z", "new", "b"] {
        watches.create(key);
    }
    assert!(watches.drain().await.is_empty());
    watches.set("a").await;
    watches.set("b").await;
    assert_eq!(watches.drain().await, ["event 0"]);

    // The node was lagging, and now applies a permission.
    watches.fixture.apply(permit_ann(&["a", "b", "new"])).await;
    watches.fixture.script.release();
    assert_eq!(watches.drain().await, ["refused", "refused", "refused", "created 1", "created 2", "event 2"]);
    assert!(watches.barriers() <= 2);
}

#[tokio::test(start_paused = true)]
async fn a_watch_that_loses_its_permission_delays_only_the_progress_of_the_stream() {
    for (prefixes, expected) in [(&["b"][..], "failed 0"), (&["a", "b"][..], "event 0")] {
        let mut watches = Watches::open().await;
        watches.create("a");
        watches.create("b");
        watches.drain().await;

        watches.fixture.script.hold_barriers();
        watches.fixture.apply(permit_ann(&["b"])).await;
        watches.set("a").await;
        watches.set("b").await;
        watches.commands.send(Ok(WatchCommand::Progress)).unwrap();
        assert_eq!(watches.drain().await, ["event 1"]);

        watches.fixture.apply(permit_ann(prefixes)).await;
        watches.fixture.script.release();
        assert_eq!(watches.drain().await, [expected, "Progress(None)"]);
    }
}

/// Progress tells a client that its range has not changed up to a revision.
#[tokio::test(start_paused = true)]
async fn a_quiet_watch_that_has_lost_its_permission_gets_no_progress() {
    let mut responses = Vec::new();
    for is_requested in [true, false] {
        let mut watches = Watches::open().await;
        watches.create("a");
        watches.create("b");
        watches.drain().await;

        watches.fixture.apply(permit_ann(&["b"])).await;
        if is_requested {
            watches.commands.send(Ok(WatchCommand::Progress)).unwrap();
        } else {
            let interval_ms = watches.fixture.service.settings().progress_notify_ms;
            tokio::time::advance(Duration::from_millis(interval_ms)).await;
        }
        responses.push(watches.drain().await);
    }
    assert_eq!(responses, [["failed 0", "Progress(None)"], ["Progress(Some(1))", "failed 0"]]);
}

#[tokio::test(start_paused = true)]
async fn a_quiet_watch_survives_a_permission_that_is_revoked_and_granted_again() {
    let mut watches = Watches::open().await;
    watches.create("a");
    watches.drain().await;

    watches.fixture.apply(permit_ann(&[])).await;
    assert!(watches.drain().await.is_empty());
    watches.fixture.apply(permit_ann(&["a"])).await;
    watches.commands.send(Ok(WatchCommand::Progress)).unwrap();
    assert_eq!(watches.drain().await, ["Progress(None)"]);
}

#[tokio::test(start_paused = true)]
async fn a_denial_without_a_quorum_sends_the_client_to_another_node() {
    let mut watches = Watches::open().await;
    watches.create("a");
    watches.drain().await;
    watches.fixture.script.fail_with(RequestError::NoLeader { waited_ms: 1000 });
    watches.create("x");
    assert_eq!(end(watches.updates).await.reason, Reason::NodeLagging);
}

#[tokio::test(start_paused = true)]
async fn a_watch_that_has_lost_its_permission_gets_no_queued_response() {
    let mut watches = Watches::open().await;
    watches.create("a");
    watches.create("b");
    watches.drain().await;
    // Each event is too large to share a response, and one round queues all three.
    for key in ["a", "a", "b"] {
        let value = vec![0; 20_000].into();
        watches.fixture.apply(Command::Set { key: key.into(), value, if_mod_revision: None }).await;
    }
    assert!(matches!(watches.updates.try_next().await, Ok(Some(WatchUpdate::Events(_)))));

    watches.fixture.apply(permit_ann(&["b"])).await;
    assert_eq!(watches.drain().await, ["failed 0", "event 1"]);
}
