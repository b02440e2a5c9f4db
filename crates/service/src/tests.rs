//! The permits of writes, keep-alives and watches. Most tests of the service go through a front end, in `lograft-api`.

mod auth;
mod backups;
mod budget;
mod overload;
mod rate_limits;
mod replacements;
mod starting;
mod watch_sets;

use std::path::Path;
use std::time::Duration;

use futures_util::future::{BoxFuture, join_all};
use futures_util::stream::BoxStream;
use futures_util::{FutureExt, StreamExt, TryStreamExt, stream};
use lograft_actor::RequestOptions;
use lograft_actor::change_feed::LeaderState;
use lograft_actor::testing::{CLUSTER, Script, node};
use lograft_admission::reservations::{Account, RequestKind, Work};
use lograft_admission::tenants::{PoolPermit, Tenant};
use lograft_kv::{
    AccessChange, Attachment, Change, Command, EventFilter, KeyPermission, KeyRange, KeyValue, Op, Role,
    Selection, Sort, Txn, UserRef,
};
use lograft_node::config::limits::MIN_HISTORY_BYTES;
use lograft_node::space::budget::Budget;
use lograft_node::{ClientRequest, Consistency, Encoded, MemberStatus, RequestError};
use lograft_types::{LeaseId, Revision};
use tokio::task::yield_now;
use tokio::time::{Instant, sleep, timeout};

use super::*;

#[derive(Debug)]
struct Isolated;

impl Environment for Isolated {
    fn ports(&self) -> Vec<PortStatus> {
        Vec::new()
    }

    fn warnings(&self) -> Vec<String> {
        Vec::new()
    }

    fn probe(
        &self,
        _: Header,
        _: MemberStatus,
    ) -> BoxFuture<'static, Result<Vec<lograft_node::WriteBlocker>, String>> {
        unreachable!("these tests have no peers")
    }
}

struct Fixture {
    service: Service,
    admission: Arc<Admission>,
    script: Script,
    handle: NodeHandle,
}

impl Fixture {
    /// A service that has caught up with its node.
    async fn new(request_timeout_ms: u64) -> Self {
        Self::with_limits(&Limits { request_timeout_ms, ..Limits::default() }).await
    }

    async fn with_limits(limits: &Limits) -> Self {
        Self::within(Budget::default(), limits).await
    }

    async fn within(budget: Budget, limits: &Limits) -> Self {
        let (handle, script) = node(*limits);
        let service = Service::new(ServiceConfig {
            ancestors: Vec::new(),
            etcd_version: String::new(),
            etcd_snapshot_encoder: |_| unreachable!("no test takes a backup for etcd"),
            handle: handle.clone(),
            files: SnapshotFiles::new(Path::new("no such directory"), CLUSTER),
            audit_log: None,
            environment: Box::new(Isolated),
            version: "",
            tuning: lograft_node::Tuning::default(),
            requires_auth: false,
            settings: ApiSettings::default(),
            buffer_sizes: BufferSizes::new(budget, limits),
        });
        Self { admission: service.new_admission(), service, script, handle }
    }

    /// Enables auth. The users root and ann may write all keys.
    async fn with_auth() -> Self {
        let limits = Limits { request_timeout_ms: LONG_MS, ..Limits::default() };
        let fixture = Self::with_limits(&limits).await;
        let keys = vec![KeyPermission::for_prefix("", true, true)];
        let mut changes = Vec::new();
        for (name, operator) in [("root", true), ("ann", false)] {
            let role = Role { keys: keys.clone(), operator, ..Role::default() };
            changes.push(AccessChange::SetRole { name: name.to_owned(), role });
            changes.push(AccessChange::SetUser { name: name.to_owned(), roles: [name.to_owned()].into() });
        }
        for change in changes.into_iter().chain([AccessChange::Enable]) {
            let write = ClientRequest::Write(Command::Access(change));
            fixture.handle.request(write, RequestOptions::default()).await.unwrap();
        }
        assert!(fixture.service.0.node.auth().is_some());
        fixture
    }

    /// Admits a request of `user` on a new connection.
    async fn context(&self, user: &str) -> RequestContext {
        self.admit(Remote { certificate_name: Some(user.into()), ..Remote::default() }).await
    }

    async fn admit(&self, remote: Remote) -> RequestContext {
        let connection = self.admission.connect(remote);
        let policy = MethodPolicy { is_public: false, is_stream: false, is_probe: false };
        let head = RequestHead {
            policy,
            line: ("", ""),
            authorization: None,
            size_bytes: 0,
            timeout: None,
            requires_leader: true,
            trace: None,
        };
        self.service.admit(&connection, head).await.unwrap()
    }

    /// A Set that returns the previous value.
    async fn swap(&self, value_bytes: usize) -> Result<(), Error> {
        let context = self.context("").await;
        let value = Some(vec![0; value_bytes].into());
        let options = WriteOptions { prev_kv: true, ..WriteOptions::default() };
        self.service.set(&context, "k".into(), value, Attachment::None, options).await.map(drop)
    }

    async fn delete_all(&self) -> Result<(), Error> {
        self.service.delete_range(&self.context("").await, DeleteRange::default()).await.map(drop)
    }

    /// Polls a write until the node receives it, then drops it like a disconnecting client. Returns whether it arrived.
    async fn abandon(&self, write: impl Future<Output = Result<(), Error>>) -> bool {
        let before = self.writes();
        let mut write = Box::pin(write);
        // The scripted node runs on this thread, so each round is one exchange with it.
        for _ in 0..10 {
            assert!(write.as_mut().now_or_never().is_none());
            yield_now().await;
            if self.writes() > before {
                return true;
            }
        }
        false
    }

    fn writes(&self) -> usize {
        self.script.seen().iter().filter(|(request, _)| matches!(request, ClientRequest::Write(_))).count()
    }
}

/// A request timeout that no test reaches.
const LONG_MS: u64 = 60_000;

/// Takes all permits that the context's tenant can get for this work.
async fn exhaust(context: &RequestContext, work: Work) -> Vec<PoolPermit> {
    let mut permits = Vec::new();
    while let Ok(permit) = context.reservation.reserve_work(work, Instant::now()).await {
        permits.push(permit);
    }
    permits
}

#[tokio::test]
async fn response_memory_outlives_a_client_that_disconnects() {
    let fixture = Fixture::new(LONG_MS).await;
    let limits = Limits::default();
    fixture.swap(limits.max_value_bytes).await.unwrap();
    assert_eq!(fixture.admission.reserved_bytes(), 0);
    let capacity = limits.max_pending_bytes / limits.max_value_bytes;
    let mut submitted = 0;
    for _ in 0..2 * capacity {
        submitted += usize::from(fixture.abandon(fixture.swap(limits.max_value_bytes)).await);
    }
    assert!((1..=capacity).contains(&submitted), "{submitted} were submitted");
    assert!(fixture.admission.reserved_bytes() >= submitted * limits.max_value_bytes);
}

#[tokio::test]
async fn an_abandoned_write_releases_its_permits_after_the_request_timeout_and_adds_nothing_to_the_log() {
    let fixture = Fixture::new(500).await;
    let request_timeout = Duration::from_millis(500);
    let started = Instant::now();
    assert!(fixture.abandon(fixture.swap(0)).await);
    let released = async {
        while fixture.admission.reserved_bytes() > 0 {
            sleep(Duration::from_millis(5)).await;
        }
    };
    timeout(Duration::from_millis(LONG_MS), released).await.unwrap();
    assert!(started.elapsed() >= request_timeout);
    assert_eq!(fixture.writes(), 1);
}

#[tokio::test]
async fn a_failed_write_keeps_its_permits_only_if_it_may_be_in_flight() {
    let fixture = Fixture::new(LONG_MS).await;
    fixture.script.fail_with(RequestError::NoLeader { waited_ms: 5 });
    fixture.swap(0).await.unwrap_err();
    assert_eq!(fixture.admission.reserved_bytes(), 0);
    fixture.script.fail_with(RequestError::UnknownOutcome { reason: "the leader was lost".to_owned() });
    fixture.swap(0).await.unwrap_err();
    assert_ne!(fixture.admission.reserved_bytes(), 0);
}

#[tokio::test]
async fn the_keep_alives_of_one_user_leave_permits_for_those_of_another() {
    let fixture = Fixture::with_auth().await;
    let lease = LeaseId::new(7);
    let mut ann = fixture.context("ann").await;
    let _all = exhaust(&ann, Work::KeepAlive).await;
    ann.shorten_timeout(Duration::from_millis(10));
    assert_eq!(fixture.service.keep_alive(&ann, lease).await.unwrap_err().reason, Reason::Overloaded);
    fixture.service.keep_alive(&fixture.context("root").await, lease).await.unwrap();
}

#[test]
fn streams_use_no_memory_of_unary_calls_and_leave_some_for_other_users() {
    let admission = Admission::new(&Limits::default(), BufferSizes::default(), &Arc::default());
    let reserve = |user, is_stream| {
        let kind = if is_stream { RequestKind::Stream } else { RequestKind::Unary };
        let account = Account { tenant: Tenant::user(user), is_anonymous: false, kind };
        admission.connect(Remote::default()).reserve(account, 0).unwrap()
    };
    let mut responses = Vec::new();
    let mut queued = Vec::new();
    for user in ["a", "b", "c", "d"] {
        responses.extend(std::iter::from_fn(|| reserve(user, true).try_reserve_response(1 << 16)));
    }
    assert!(reserve("a", false).try_reserve_response(1 << 20).is_some());
    let stream = reserve("a", true);
    queued.extend(std::iter::from_fn(|| stream.reserve_queued(1 << 20).ok()));
    assert!(reserve("b", true).reserve_queued(1 << 20).is_ok());
}

#[tokio::test]
async fn a_write_reserves_the_overhead_of_each_pair_that_it_will_return() {
    let fixture = Fixture::new(LONG_MS).await;
    for key in 0..1000 {
        let set = Command::Set { key: key.to_string().into(), value: "".into(), if_mod_revision: None };
        fixture.handle.request(ClientRequest::Write(set), RequestOptions::default()).await.unwrap();
    }
    let context = fixture.context("").await;
    let delete = DeleteRange { prev_kv: true, ..DeleteRange::default() };
    assert!(
        fixture.abandon(fixture.service.delete_range(&context, delete).map(|result| result.map(drop))).await
    );
    assert!(fixture.admission.reserved_bytes() > 1000 * crate::data::keys::PAIR_OVERHEAD_BYTES);
}

#[tokio::test]
async fn only_large_work_is_offloaded_to_another_thread() {
    let context = Fixture::new(LONG_MS).await.context("").await;
    let thread = || std::thread::current().id();
    assert_eq!(offload(&context, 1, thread).await, thread());
    assert_ne!(offload(&context, usize::MAX, thread).await, thread());
}

#[tokio::test]
async fn a_watch_set_that_waits_for_memory_ends_when_the_node_stops_or_loses_its_leader() {
    const VALUE_BYTES: usize = 1 << 16;
    for reason in [Reason::ShuttingDown, Reason::NoLeader] {
        let fixture = Fixture::new(LONG_MS).await;
        fixture.swap(VALUE_BYTES).await.unwrap();
        let context = fixture.context("").await;
        let _all: Vec<_> =
            std::iter::from_fn(|| context.reservation.try_reserve_response(VALUE_BYTES)).collect();
        let create = WatchCommand::Create {
            id: None,
            range: KeyRange::only(&"k".into()),
            start: Some(Revision::EMPTY_STORE),
            filter: EventFilter { sets: true, deletes: true, prev_kv: false, authors: false },
            progress: false,
            tag: (),
        };
        let mut updates =
            fixture.service.watch_set(&context, stream::iter([Ok(create)]).boxed(), Change::encoded_bytes);
        assert!(matches!(updates.next().await, Some(Ok((_, WatchUpdate::Created(_))))));
        // The set may yield to other tasks before it reaches the wait.
        for _ in 0..10 {
            assert!(updates.next().now_or_never().is_none());
            yield_now().await;
        }
        let feed = fixture.service.handle().feed();
        if reason == Reason::NoLeader {
            feed.set_leader(LeaderState::Lost)
        } else {
            feed.close()
        }
        assert_eq!(end(updates).await.reason, reason);
    }
}

fn watch_all(start: Option<Revision>) -> WatchCommand<()> {
    let range = KeyRange::default();
    let filter = EventFilter::ALL;
    WatchCommand::Create { id: None, range, start, filter, progress: false, tag: () }
}

/// Waits for the error that ends a stream.
async fn end<T>(mut items: BoxStream<'_, Result<T, Error>>) -> Error {
    loop {
        if let Err(error) = items.next().await.expect("the stream ends with an error") {
            return error;
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_lagging_node_ends_and_refuses_every_call_that_follows_its_state() {
    let fixture = Fixture::new(LONG_MS).await;
    let service = &fixture.service;
    let context = &fixture.context("").await;
    let grant = async || service.grant(context, None, 60_000, String::new()).await.unwrap().value;
    let holder = grant().await;
    let waiter = grant().await;
    service.campaign(context, b"lock", holder, "".into()).await.unwrap();
    let all = [KeyRange::default()];
    let calls = || {
        let options = WatchOptions { filter: EventFilter::ALL, progress: true, coalesce: true };
        let watch = service.watch(context, &all, WatchStart::Now, options);
        let keep_alives = service.keep_alive_stream(context, stream::pending().boxed());
        join_all([
            end(stream::once(watch).try_flatten().boxed()).boxed(),
            end(service.watch_set(
                context,
                stream::iter([Ok(watch_all(None))]).boxed(),
                Change::encoded_bytes,
            ))
            .boxed(),
            end(stream::once(keep_alives).try_flatten().boxed()).boxed(),
            end(service.observe(context, "lock".into())).boxed(),
            service.campaign(context, b"lock", waiter, "".into()).map(Result::unwrap_err).boxed(),
        ])
    };
    let mut open = calls();
    timeout(Duration::from_secs(60), &mut open).await.expect_err("the calls stay open");
    service.handle().feed().set_lagging(true);
    for calls in [open, calls()] {
        let errors = timeout(Duration::from_secs(1), calls).await.expect("the calls end");
        assert!(errors.iter().all(|error| error.reason == Reason::NodeLagging), "{errors:?}");
    }
    service.handle().feed().set_lagging(false);
    timeout(Duration::from_secs(60), calls()).await.expect_err("new calls stay open");
}

#[tokio::test(start_paused = true)]
async fn a_lagging_leader_keeps_its_keep_alive_streams() {
    let fixture = Fixture::new(LONG_MS).await;
    let feed = fixture.service.handle().feed();
    let context = fixture.context("").await;
    let open = async || fixture.service.keep_alive_stream(&context, stream::pending().boxed()).await.unwrap();
    let earlier = open().await;
    feed.set_leads(true);
    feed.set_lagging(true);
    for mut stream in [earlier, open().await] {
        timeout(Duration::from_secs(60), stream.next()).await.expect_err("the stream stays open");
    }
}

#[tokio::test(start_paused = true)]
async fn a_request_that_requires_a_leader_waits_for_a_failover() {
    let fixture = Fixture::new(LONG_MS).await;
    let feed = fixture.service.handle().feed();
    feed.set_leader(LeaderState::Electing);
    let mut admitted = Box::pin(fixture.context(""));
    timeout(Duration::from_millis(100), &mut admitted).await.expect_err("the request waits");
    feed.set_leader(LeaderState::Known);
    admitted.await;
}

/// The size of the values of [`Fixture::fill`]. Two of them exceed a chunk of a range, and five a fragment of a watch.
const LARGE_BYTES: usize = 500_000;

impl Fixture {
    /// Applies a command as root, bypassing the service. Returns the revision.
    async fn apply(&self, command: Command) -> Revision {
        let command = Command::Authenticated(UserRef::User("root".to_owned()), Box::new(command));
        let response = self.handle.request(ClientRequest::Write(command), RequestOptions::default());
        response.await.unwrap().header.revision
    }

    /// Sets the keys `0` to `9` to large values that consist of `byte`. Returns the last revision.
    async fn fill(&self, byte: u8) -> Revision {
        for key in 0..10 {
            let key = key.to_string().into();
            let value = vec![byte; LARGE_BYTES].into();
            self.apply(Command::Set { key, value, if_mod_revision: None }).await;
        }
        self.service.handle().feed().present().revision
    }

    /// Starts to read all keys as ann, and receives the first chunk.
    async fn start_scan(&self, sort: Sort) -> BoxStream<'static, Result<Vec<KeyValue>, Error>> {
        let txn = Txn {
            success: vec![Op::List(Selection { sort, ..Selection::all(KeyRange::default()) })],
            ..Txn::default()
        };
        let context = self.context("ann").await;
        let read = self.service.read(&context, txn, Consistency::Linearizable, KeyValue::size_bytes).await;
        let mut chunks = read.unwrap().value.scans.pop().flatten().expect("the result is large").chunks;
        assert_eq!(chunks.try_next().await.unwrap().map(|pairs| pairs.len()), Some(1));
        chunks
    }
}

/// Advances the paused clock, as for a client that does not read.
async fn pause() {
    sleep(Duration::from_secs(1)).await;
}

#[tokio::test(start_paused = true)]
async fn a_range_keeps_its_view_only_while_it_is_read_and_then_continues_from_the_history() {
    for sort in [Sort::Key, Sort::ModRevision] {
        for (pauses, compacts) in [(false, true), (true, false), (true, true)] {
            let fixture = Fixture::with_auth().await;
            fixture.fill(1).await;
            let chunks = fixture.start_scan(sort).await;
            let revision = fixture.fill(2).await;
            if compacts {
                fixture.apply(Command::Compact { revision, purge: false }).await;
            }
            if pauses {
                pause().await;
            }
            let rest = chunks.try_concat().await.map_err(|error| error.reason);
            let values = rest.map(|pairs| pairs.iter().map(|pair| pair.stored.value[0]).collect::<Vec<_>>());
            assert_eq!(values, if pauses && compacts { Err(Reason::Compacted) } else { Ok(vec![1; 9]) });
        }
    }
}

#[tokio::test(start_paused = true)]
async fn a_range_reserves_its_first_chunks_and_releases_them_when_its_client_pauses() {
    let fixture = Fixture::with_auth().await;
    fixture.fill(1).await;
    let reserved_chunks = || fixture.admission.reserved_bytes() / LARGE_BYTES;
    let chunks = fixture.start_scan(Sort::Key).await;
    assert_eq!(reserved_chunks(), 8);
    pause().await;
    assert_eq!(reserved_chunks(), 1, "only the chunk that is being sent");
    let rest = chunks.try_concat().await.unwrap();
    assert_eq!(rest.iter().map(|pair| pair.key[0]).collect::<Vec<_>>(), b"123456789");
}

#[tokio::test(start_paused = true)]
async fn an_unread_range_holds_no_permit_for_work_and_ends_with_its_user() {
    let fixture = Fixture::with_auth().await;
    fixture.fill(1).await;
    let context = fixture.context("ann").await;
    let permits = exhaust(&context, Work::Read).await.len();
    let mut chunks = fixture.start_scan(Sort::Key).await;
    assert_eq!(exhaust(&context, Work::Read).await.len(), permits);
    fixture.apply(Command::Access(AccessChange::RemoveUser { name: "ann".to_owned() })).await;
    pause().await;
    assert_eq!(chunks.try_next().await.unwrap_err().reason, Reason::Unauthenticated);
}

#[tokio::test(start_paused = true)]
async fn an_unread_undo_releases_its_view_and_its_slot_and_continues_from_the_history() {
    for compacts in [false, true] {
        let fixture = Fixture::with_auth().await;
        let from = fixture.fill(1).await;
        let revision = fixture.fill(2).await;
        let undo = Undo {
            range: KeyRange::default(),
            since: Since::Revision(from),
            to: None,
            dry_run: false,
            message: String::new(),
        };
        let mut responses = fixture.service.undo(&fixture.context("ann").await, undo).await.unwrap();
        assert_eq!(responses.try_next().await.unwrap().unwrap().total_keys, 10);
        let first = responses.try_next().await.unwrap().unwrap().keys.len();
        pause().await;
        assert_eq!(fixture.service.0.undos.used(), 0);
        if compacts {
            fixture.apply(Command::Compact { revision, purge: false }).await;
        }
        let rest = responses.map_ok(|response| response.keys).try_concat().await;
        let expected = if compacts { Err(Reason::Compacted) } else { Ok(10 - first) };
        assert_eq!(rest.map(|keys| keys.len()).map_err(|error| error.reason), expected);
    }
}

type Updates = BoxStream<'static, Result<WatchUpdate<()>, Error>>;

impl Fixture {
    /// Watches all keys as ann, from a revision on.
    async fn watch_from(&self, start: Revision) -> Updates {
        let commands = stream::iter([Ok(watch_all(Some(start)))]).boxed();
        let updates = self.service.watch_set(&self.context("ann").await, commands, Change::encoded_bytes);
        let mut updates = updates.map_ok(|(_, update)| update).boxed();
        assert!(matches!(updates.try_next().await, Ok(Some(WatchUpdate::Created(_)))));
        updates
    }
}

#[tokio::test]
async fn a_watch_from_before_a_restore_is_sent_to_the_revision_of_the_restore() {
    let fixture = Fixture::with_auth().await;
    let old = fixture.fill(1).await;
    let revision = Revision::new(1 << 40);
    let bump = ClientRequest::Write(Command::Bump { revision, ages_keys: false });
    fixture.handle.request(bump, RequestOptions::default()).await.unwrap();
    let update = fixture.watch_from(old).await.try_next().await;
    assert!(
        matches!(update, Ok(Some(WatchUpdate::Compacted(_, oldest))) if oldest == revision),
        "{update:?}"
    );
    let mut updates = fixture.watch_from(revision).await;
    fixture.apply(Command::Delete { key: "0".into(), if_mod_revision: None }).await;
    assert!(matches!(updates.try_next().await, Ok(Some(WatchUpdate::Events(..)))));
}

#[tokio::test(start_paused = true)]
async fn a_large_revision_is_read_from_the_history_one_fragment_at_a_time() {
    // A compaction at the revision removes only its previous values.
    type Loss = fn(Revision) -> Command;
    let losses: [Option<Loss>; 4] = [
        None,
        Some(|revision| Command::Compact { revision, purge: false }),
        Some(|revision| Command::Compact { revision: revision.next(), purge: false }),
        Some(|_| Command::LimitHistory { limit_bytes: MIN_HISTORY_BYTES }),
    ];
    for loss in losses {
        let fixture = Fixture::with_auth().await;
        fixture.fill(1).await;
        let delete = Op::DeleteRange { range: KeyRange::default(), prev_kv: false };
        let deleted = fixture.apply(Command::Txn(Txn { success: vec![delete], ..Txn::default() })).await;
        let mut updates = fixture.watch_from(deleted).await;
        let Ok(Some(WatchUpdate::LargeRevision(.., mut unsent_bytes))) = updates.try_next().await else {
            panic!("the size comes first")
        };
        assert!(unsent_bytes > 10 * LARGE_BYTES && fixture.admission.reserved_bytes() < LARGE_BYTES);
        fixture.fill(2).await;
        if let Some(loss) = loss {
            fixture.apply(loss(deleted)).await;
            pause().await;
            // The feed drops the history from before a compaction when it next publishes.
            fixture.fill(3).await;
            assert_eq!(updates.try_next().await.unwrap_err().reason, Reason::NodeLagging);
            continue;
        }
        for expected in [(4, true, false), (4, false, false), (2, false, true)] {
            let Ok(Some(WatchUpdate::Fragment(.., fragment))) = updates.try_next().await else {
                panic!("a fragment")
            };
            assert_eq!((fragment.changes.len(), fragment.is_first, fragment.is_last), expected);
            unsent_bytes -= fragment.changes.iter().map(Change::encoded_bytes).sum::<usize>();
        }
        assert_eq!(unsent_bytes, 0);
        assert!(matches!(updates.try_next().await, Ok(Some(WatchUpdate::Events(..)))));
    }
}

#[tokio::test]
async fn an_undo_reports_beforehand_whether_it_can_be_undone() {
    for limit_bytes in [0, MIN_HISTORY_BYTES] {
        let fixture = Fixture::with_auth().await;
        let from = fixture.apply(Command::LimitHistory { limit_bytes }).await;
        fixture.fill(1).await;
        let undo = Undo {
            range: KeyRange::default(),
            since: Since::Revision(from),
            to: None,
            dry_run: true,
            message: String::new(),
        };
        let mut responses = fixture.service.undo(&fixture.context("ann").await, undo).await.unwrap();
        assert_eq!(responses.try_next().await.unwrap().unwrap().is_irreversible, limit_bytes > 0);
    }
}

#[tokio::test]
async fn a_large_write_waits_for_memory_before_it_is_applied() {
    let fixture = Fixture::new(LONG_MS).await;
    fixture.swap(1 << 20).await.unwrap();
    fixture.script.hold_writes();
    let write = || async {
        let mut success = vec![Op::Get { key: "k".into() }; 30];
        success.push(Op::Delete { key: "k".into(), prev_kv: false });
        let command = Command::Txn(Txn { success, ..Txn::default() });
        fixture.service.write(&fixture.context("").await, command).await.map(drop)
    };
    for _ in 0..2 {
        assert!(fixture.abandon(write()).await);
    }
    assert!(!fixture.abandon(write()).await);
}

#[tokio::test]
async fn a_large_transaction_is_proposed_once() {
    let fixture = Fixture::new(LONG_MS).await;
    let value = Some(vec![0; 1 << 20].into());
    let mut success = vec![Op::Get { key: "k".into() }; 5];
    success[0] =
        Op::Set { key: "k".into(), value, lease: Attachment::None, value_type: None, prev_kv: false };
    let txn = Txn { success, ..Txn::default() };
    let context = fixture.context("").await;
    let reply = fixture.service.txn(&context, txn, None, Consistency::Linearizable).await.unwrap();
    assert!(reply.value.size_bytes() > 4 << 20 && fixture.admission.reserved_bytes() > 4 << 20);
    assert_eq!(fixture.writes(), 1);
}

#[tokio::test]
async fn a_write_is_authorized_again_if_its_permission_changes_meanwhile() {
    let fixture = Fixture::with_auth().await;
    let apply = |command| fixture.handle.request(ClientRequest::Write(command), RequestOptions::default());
    let set_roles = |roles| apply(Command::Access(AccessChange::SetUser { name: "ann".to_owned(), roles }));
    let context = fixture.context("ann").await;
    let write = fixture.service.write(&context, Command::Delete { key: "k".into(), if_mod_revision: None });
    let mut write = Box::pin(write.map(|result| result.map(drop)));

    // The user lacks the permission only while the first attempt is applied.
    fixture.script.hold_writes();
    assert!(fixture.abandon(set_roles([].into()).map(|_| Ok(()))).await);
    assert!(fixture.abandon(&mut write).await);
    assert!(fixture.abandon(set_roles(["ann".to_owned()].into()).map(|_| Ok(()))).await);
    fixture.script.release();
    write.await.unwrap();
}

#[tokio::test]
async fn a_large_result_is_charged_whole_or_its_write_is_not_applied() {
    let limits = Limits { max_pending_bytes: 24 << 20, request_timeout_ms: LONG_MS, ..Limits::default() };
    let fixture = Fixture::with_limits(&limits).await;
    fixture.swap(1 << 20).await.unwrap();
    let context = fixture.context("").await;
    let read_and_delete = |reads: usize| {
        let mut success = vec![Op::Get { key: "k".into() }; reads];
        success.push(Op::Delete { key: "k".into(), prev_kv: false });
        fixture.service.txn(&context, Txn { success, ..Txn::default() }, None, Consistency::Linearizable)
    };

    let error = read_and_delete(12).await.map(drop).unwrap_err();
    assert_eq!((error.reason, error.outcome), (Reason::TxnTooLarge, Some(WriteOutcome::NotApplied)));
    assert!(read_and_delete(11).await.unwrap().value.is_change());
    assert!(fixture.admission.reserved_bytes() > 11 << 20);
}

#[tokio::test]
async fn the_result_of_a_read_only_transaction_is_charged_whole() {
    let fixture = Fixture::new(LONG_MS).await;
    fixture.swap(1 << 20).await.unwrap();
    let context = fixture.context("").await;
    let txn = Txn { success: vec![Op::Get { key: "k".into() }; 30], ..Txn::default() };
    fixture.service.txn(&context, txn, None, Consistency::Linearizable).await.unwrap();
    assert!(fixture.admission.reserved_bytes() > 30 << 20);
}

#[tokio::test]
async fn a_transaction_of_many_small_operations_is_charged_for_each() {
    let fixture = Fixture::with_auth().await;
    let success = vec![Op::Txn(Txn::default()); 64];
    let success = vec![Op::Txn(Txn { success, ..Txn::default() }); 64];
    let context = fixture.context("root").await;
    let txn = Txn { success, ..Txn::default() };
    fixture.service.txn(&context, txn, None, Consistency::Linearizable).await.unwrap();
    assert!(fixture.admission.reserved_bytes() > 64 * 64 * size_of::<Op>());
}
