//! Tests the client against scripted nodes and faulty servers.

use std::time::Duration;

use tokio::io::{AsyncReadExt, AsyncWriteExt};
use tokio::net::TcpListener;
use tokio::task::JoinHandle;
use tokio::time::Instant;

use lograft_client::{Cause, Error, Options, RawClient, Reason};
use lograft_kv::{Command, RequestId};
use lograft_node::config::limits::Limits;
use lograft_node::{ClientRequest, RequestError};
use lograft_proto::v1;
use lograft_server::scripted_node::{CLUSTER, Port};
use lograft_types::{ClusterId, Revision};

use mute_port::{MutePort, holds_a_request};

mod backups;
mod credentials;
mod holders;
mod keys;
mod locks;
mod mirrors;
mod mute_port;
mod outages;
mod pipelining;
mod proxies;
mod registrations;
mod resuming;
mod settings;
mod setup;
mod watches;

fn cause(reason: Reason, message: impl ToString) -> Cause {
    Cause { reason: Some(reason), ..message.to_string().into() }
}

fn client(endpoints: &[String]) -> RawClient {
    RawClient::new(&Options { endpoints: endpoints.to_vec(), ..Options::default() }).unwrap()
}

fn set() -> v1::SetRequest {
    v1::SetRequest { key: "k".to_owned(), value: "v".to_owned(), ..Default::default() }
}

fn get() -> v1::GetRequest {
    v1::GetRequest { key: "k".to_owned(), ..Default::default() }
}

/// An address that nothing listens on.
async fn dead() -> String {
    format!("127.0.0.1:{}", lograft_harness::free_row(1))
}

/// Opens a node of another cluster at the address of one that has ended.
async fn another_cluster_at(address: std::net::SocketAddr) -> Port {
    // A process that another test is spawning may still have the old listener.
    lograft_harness::until("the port is closed", async || {
        tokio::net::TcpStream::connect(address).await.is_err()
    })
    .await;
    Port::open_in_at(ClusterId::new(8), address).await
}

/// A server that breaks each connection once a request has arrived. It exits after `connections` connections.
async fn breaking(connections: usize) -> (String, JoinHandle<()>) {
    let listener = TcpListener::bind("127.0.0.1:0").await.unwrap();
    const EMPTY_SETTINGS: &[u8] = &[0, 0, 0, 4, 0, 0, 0, 0, 0];
    let address = listener.local_addr().unwrap().to_string();
    let server = tokio::spawn(async move {
        for _ in 0..connections {
            let (mut stream, _) = listener.accept().await.unwrap();
            stream.write_all(EMPTY_SETTINGS).await.unwrap();
            let mut bytes = Vec::new();
            while !holds_a_request(&bytes) {
                stream.read_buf(&mut bytes).await.unwrap();
            }
        }
    });
    (address, server)
}

#[tokio::test]
async fn a_connection_that_cannot_be_made_is_tried_at_the_next_endpoint() {
    let port = Port::open(Limits::default()).await;
    let client = client(&[dead().await, dead().await, port.address.to_string()]);
    client.set(set()).await.unwrap();
    assert_eq!(client.get(get()).await.unwrap().kv.unwrap().value, "v");
    assert_eq!(client.list(v1::ListRequest::default()).await.unwrap().kvs.len(), 1);
    assert_eq!(client.status().await.unwrap().name, "n1");
    let gone = v1::DeleteRequest { key: "k".to_owned(), ..Default::default() };
    assert_eq!(client.delete(gone).await.unwrap().deleted, 1);
}

#[tokio::test]
async fn without_any_connection_each_endpoint_is_named_with_its_reason() {
    let endpoints = [dead().await, dead().await];
    let Err(Error::BadConnection(message)) = client(&endpoints).set(set()).await else { panic!() };
    for endpoint in endpoints {
        assert!(message.contains(&format!("{endpoint}: Connection refused")), "{message}");
    }
}

/// The request ids of the writes that a node received.
fn marks(port: &Port) -> Vec<RequestId> {
    let mark = |(request, _): (ClientRequest, u64)| match request {
        ClientRequest::Write(Command::Idempotent(once, _)) => Some(once),
        _ => None,
    };
    port.script.seen().into_iter().filter_map(mark).collect()
}

fn ids(port: &Port) -> Vec<String> {
    marks(port).into_iter().map(|once| once.id).collect()
}

#[tokio::test]
async fn a_write_whose_response_is_lost_is_sent_again_with_its_id() {
    let lost = Port::open(Limits::default()).await;
    let slow = Port::open(Limits::default()).await;
    let port = Port::open(Limits::default()).await;
    let (broken, _server) = breaking(1).await;
    lost.script.fail_with(RequestError::UnknownOutcome { reason: "the leader was lost".to_owned() });
    slow.script.hold();
    let endpoints = [&lost.address, &slow.address, &port.address].map(ToString::to_string);
    let client = client_with_dial_timeout(&[&[broken], &endpoints[..]].concat(), Duration::from_secs(30));
    client.set(set()).await.unwrap();
    let id = ids(&lost);
    assert!(id.len() == 1 && id[0].len() == 32, "{id:?}");
    assert_eq!((ids(&slow), ids(&port)), (id.clone(), id));
}

#[tokio::test]
async fn a_write_carries_its_issued_revision_only_on_retry() {
    let lost = Port::open(Limits::default()).await;
    let port = Port::open(Limits::default()).await;
    let client = client(&[&lost.address, &port.address].map(ToString::to_string));
    client.set(set()).await.unwrap();
    lost.script.fail_with(RequestError::UnknownOutcome { reason: "the leader was lost".to_owned() });
    client.set(set()).await.unwrap();
    let issued = |port: &Port| -> Vec<_> { marks(port).into_iter().map(|once| once.issued).collect() };
    assert_eq!(issued(&lost), [None, None], "first attempts have no issued_revision");
    assert_eq!(issued(&port), [Some(Revision::new(2))], "the revision of the first write");
}

#[tokio::test]
async fn a_write_rejected_on_retry_may_have_been_applied_before() {
    let lost = Port::open(Limits::default()).await;
    let full = Port::open(Limits::default()).await;
    lost.script.fail_with(RequestError::UnknownOutcome { reason: "the leader was lost".to_owned() });
    full.script.fail_with(RequestError::DiskFull { node: "n2".to_owned() });
    let result = client(&[&lost.address, &full.address].map(ToString::to_string)).set(set()).await;
    let Err(Error::UnknownOutcome(why)) = result else { panic!("{result:?}") };
    assert_eq!(why.reason, Some(Reason::OutcomeUnknown));
    assert!(why.contains("the leader was lost") && why.contains("disk"), "{why}");
    assert!(!why.contains("not applied"), "{why}");
    assert_eq!(marks(&full).len(), 1);
}

#[tokio::test]
async fn a_write_whose_retry_cannot_connect_reports_both_failures() {
    let (address, _server) = breaking(1).await;
    let result = client(std::slice::from_ref(&address)).set(set()).await;
    let Err(Error::UnknownOutcome(why)) = result else { panic!("{result:?}") };
    assert!(why.starts_with(&format!("outcome unknown: {address}: ")), "{why}");
    assert!(why.contains(&format!("retry failed: cannot connect: {address}: Connection refused")), "{why}");
}

#[tokio::test]
async fn a_write_that_is_fenced_out_on_retry_was_not_applied() {
    let lost = Port::open(Limits::default()).await;
    let port = Port::open(Limits::default()).await;
    lost.script.fail_with(RequestError::UnknownOutcome { reason: "the leader was lost".to_owned() });
    let fenced = v1::SetRequest { if_lease: Some(7), ..set() };
    let result = client(&[&lost.address, &port.address].map(ToString::to_string)).set(fenced).await;
    assert!(matches!(result, Err(Error::LeaseExpired(_))), "{result:?}");
}

#[tokio::test]
async fn the_write_after_one_that_was_not_retried_goes_to_the_next_node() {
    let lost = Port::open(Limits::default()).await;
    let port = Port::open(Limits::default()).await;
    lost.script.fail_with(RequestError::UnknownOutcome { reason: "the leader was lost".to_owned() });
    let endpoints = [&lost.address, &port.address].map(ToString::to_string).into();
    let client = RawClient::new(&Options { endpoints, request_ids: false, ..Options::default() }).unwrap();
    assert!(matches!(client.set(set()).await, Err(Error::UnknownOutcome(_))));
    client.set(set()).await.unwrap();
}

#[tokio::test]
async fn a_range_deletion_with_a_limit_gets_the_whole_timeout() {
    let port = Port::open(Limits::default()).await;
    let client = client_with_dial_timeout(&[port.address.to_string()], Duration::from_secs(30));
    let delete = v1::DeleteRangeRequest { prefix: "k".to_owned(), limit: 10, ..Default::default() };
    client.delete_range(delete).await.unwrap();
    let (request, timeout_ms) = port.script.seen().pop().unwrap();
    assert!(matches!(request, ClientRequest::Write(_)) && timeout_ms > 2000, "{request:?}, {timeout_ms} ms");
}

#[tokio::test]
async fn a_write_too_old_to_deduplicate_is_not_retried() {
    let lost = Port::open(Limits::default()).await;
    let port = Port::open(Limits::default()).await;
    let client = client(&[&lost.address, &port.address].map(ToString::to_string));
    client.set(set()).await.unwrap();
    lost.script.fail_with(RequestError::UnknownOutcome { reason: "the leader was lost".to_owned() });
    port.script.expire_request_ids();
    let Err(Error::UnknownOutcome(message)) = client.set(set()).await else { panic!() };
    assert!(message.contains("too old to know"), "{message}");
    assert_eq!(marks(&port).len(), 1);
}

#[tokio::test]
async fn a_read_fails_over_to_a_working_endpoint() {
    let port = Port::open(Limits::default()).await;
    let leaderless = Port::open(Limits::default()).await;
    leaderless.script.fail_with(RequestError::ReadTimedOut { waited_ms: 5 });
    let (broken, _server) = breaking(1).await;
    let client = client(&[broken, leaderless.address.to_string(), port.address.to_string()]);
    assert_eq!(client.get(get()).await.unwrap().kv, None);
    assert_eq!((leaderless.script.seen().len(), port.script.seen().len()), (1, 1));
}

/// A client whose timeout is long enough on any machine, but too short to wait out a hung endpoint.
fn client_with_dial_timeout(endpoints: &[String], dial_timeout: Duration) -> RawClient {
    let command_timeout = Duration::from_secs(30);
    let endpoints = endpoints.to_vec();
    RawClient::new(&Options { endpoints, dial_timeout, command_timeout, ..Options::default() }).unwrap()
}

#[tokio::test]
async fn a_read_does_not_wait_for_an_endpoint_that_hangs() {
    let mute = MutePort::open().await;
    let held = Port::open(Limits::default()).await;
    held.script.hold();
    let port = Port::open(Limits::default()).await;
    let endpoints = [mute.address.clone(), held.address.to_string(), port.address.to_string()];
    let client = client_with_dial_timeout(&endpoints, Duration::from_secs(30));
    assert_eq!(client.get(get()).await.unwrap().kv, None);
    assert_eq!((held.script.seen().len(), port.script.seen().len()), (1, 1));
    client.get(get()).await.unwrap();
    assert_eq!(
        (held.script.seen().len(), port.script.seen().len()),
        (1, 2),
        "it stays with the one that answers"
    );
}

#[tokio::test]
async fn a_write_skips_a_hanging_endpoint_without_sending_to_it() {
    for dial_timeout in [Duration::from_millis(100), Duration::from_secs(30)] {
        let mute = MutePort::open().await;
        let port = Port::open(Limits::default()).await;
        let client =
            client_with_dial_timeout(&[mute.address.clone(), port.address.to_string()], dial_timeout);
        client.set(set()).await.unwrap();
        assert_eq!(port.script.seen().len(), 1);
        drop(client);
        assert!(!mute.got_a_request().await, "the write was sent to the hung endpoint");
    }
}

#[tokio::test]
async fn a_write_that_times_out_has_an_unknown_outcome() {
    let held = Port::open(Limits::default()).await;
    held.script.hold();
    let command_timeout = Duration::from_secs(1);
    let options =
        Options { endpoints: vec![held.address.to_string()], command_timeout, ..Options::default() };
    let Err(Error::UnknownOutcome(message)) = RawClient::new(&options).unwrap().set(set()).await else {
        panic!()
    };
    let expected = format!("outcome unknown: {}: no response within 1s: ", held.address);
    assert!(message.starts_with(&expected), "{message}");
}

#[tokio::test]
async fn an_error_names_each_endpoint_and_what_happened_there() {
    let refused = std::io::Error::from(rustix::io::Errno::CONNREFUSED);
    let dead = dead().await;
    let mute = MutePort::open().await;
    let client = client_with_dial_timeout(&[dead.clone(), mute.address.clone()], Duration::from_millis(100));
    let expected =
        format!("{dead}: {refused}; {}: connected, but the node sent no response within 100ms", mute.address);
    assert_eq!(client.set(set()).await, Err(Error::BadConnection(expected.clone().into())));
    assert_eq!(client.get(get()).await, Err(Error::BadConnection(expected.into())));

    let leaderless = Port::open(Limits::default()).await;
    let why = RequestError::ReadTimedOut { waited_ms: 5 };
    leaderless.script.fail_with(why.clone());
    let client =
        client_with_dial_timeout(&[leaderless.address.to_string(), dead.clone()], Duration::from_secs(30));
    let expected = format!("{}: {why}; {dead}: {refused}", leaderless.address);
    assert_eq!(client.get(get()).await, Err(Error::Failed(cause(Reason::NoLeader, expected))));
}

#[tokio::test]
async fn a_transient_rejection_fails_over_to_the_next_endpoint() {
    let stopping = Port::open(Limits::default()).await;
    let port = Port::open(Limits::default()).await;
    let endpoints = [stopping.address.to_string(), port.address.to_string()];
    for error in [RequestError::ShuttingDown, RequestError::Replaced] {
        stopping.script.fail_with(error);
        client(&endpoints).set(set()).await.unwrap();
        client(&endpoints).get(get()).await.unwrap();
    }
    assert_eq!((stopping.script.seen().len(), port.script.seen().len()), (4, 4));
}

#[tokio::test]
async fn an_endpoint_of_another_cluster_reads_and_writes_nothing() {
    let mut home = Port::open_in(CLUSTER).await;
    let other = Port::open_in(ClusterId::new(8)).await;
    let endpoints = [&home.address, &other.address].map(ToString::to_string).to_vec();
    let options = Options { endpoints, command_timeout: Duration::from_secs(1), ..Options::default() };
    let client = RawClient::new(&options).unwrap();
    client.set(set()).await.unwrap();
    home.begin_shutdown();
    home.ended().await;
    for result in [client.set(set()).await.map(drop), client.get(get()).await.map(drop)] {
        let Err(Error::Failed(message)) = result else { panic!("{result:?}") };
        assert!(message.contains("belongs to cluster 8") && message.contains("for cluster 193"), "{message}");
    }
    assert_eq!(other.script.seen(), []);
}

#[tokio::test]
async fn the_last_used_endpoint_is_skipped_once_it_belongs_to_another_cluster() {
    let mut wiped = Port::open_in_at(CLUSTER, dead().await.parse().unwrap()).await;
    let home = Port::open_in(CLUSTER).await;
    let address = wiped.address;
    let client =
        client_with_dial_timeout(&[address.to_string(), home.address.to_string()], Duration::from_secs(30));
    client.set(set()).await.unwrap();
    wiped.begin_shutdown();
    wiped.ended().await;
    let stray = another_cluster_at(address).await;
    client.set(set()).await.unwrap();
    assert_eq!((stray.script.seen().len(), home.script.seen().len()), (0, 1));
}

#[tokio::test]
async fn a_client_switches_clusters_once_all_its_endpoints_belong_to_the_new_one() {
    let mut lost = Port::open_in_at(CLUSTER, dead().await.parse().unwrap()).await;
    let address = lost.address;
    let client = client_with_dial_timeout(&[address.to_string()], Duration::from_secs(30));
    client.set(set()).await.unwrap();
    lost.begin_shutdown();
    lost.ended().await;
    let new = another_cluster_at(address).await;
    client.set(set()).await.unwrap();
    assert_eq!(new.script.seen().len(), 1);
}

#[tokio::test]
async fn watch_responses_imply_nothing_about_other_endpoints() {
    let home = Port::open_in(CLUSTER).await;
    let other = Port::open_in(ClusterId::new(8)).await;
    let endpoints = [&home.address, &other.address].map(ToString::to_string).to_vec();
    let options = Options { endpoints, command_timeout: Duration::from_millis(200), ..Options::default() };
    let client = RawClient::new(&options).unwrap();
    let neighbour = client_with_dial_timeout(&[home.address.to_string()], Duration::from_secs(30));
    let mut watch = client.watch(v1::WatchRequest::default());
    watch.next().await.unwrap();
    for _ in 0..4 {
        // The client fails over, so its current endpoint may be in the other cluster when the watch receives an event.
        home.script.fail_with(RequestError::ShuttingDown);
        client.set(set()).await.unwrap_err();
        home.script.recover();
        neighbour.set(set()).await.unwrap();
        while watch.next().await.unwrap().events.is_empty() {}
    }
    assert_eq!(other.script.seen(), []);
}

#[tokio::test]
async fn a_transient_rejection_is_retried() {
    let port = Port::open(Limits::default()).await;
    port.script.fail_with(RequestError::ShuttingDown);
    let script = port.script.clone();
    let client = client_with_dial_timeout(&[port.address.to_string()], Duration::from_secs(30));
    let back = tokio::spawn(async move {
        while script.seen().len() < 3 {
            tokio::task::yield_now().await;
        }
        script.recover();
    });
    client.set(set()).await.unwrap();
    back.await.unwrap();
    assert!(port.script.seen().len() > 3);
}

#[tokio::test]
async fn retries_continue_if_a_node_goes_down_after_a_transient_rejection() {
    let mut port = Port::open(Limits::default()).await;
    port.script.fail_with(RequestError::ShuttingDown);
    let command_timeout = Duration::from_millis(500);
    let options =
        Options { endpoints: vec![port.address.to_string()], command_timeout, ..Options::default() };
    let client = RawClient::new(&options).unwrap();
    let begun = Instant::now();
    let written = tokio::spawn(async move { client.set(set()).await });
    while port.script.seen().is_empty() {
        tokio::task::yield_now().await;
    }
    port.begin_shutdown();
    port.ended().await;
    assert!(matches!(written.await.unwrap(), Err(Error::BadConnection(_))));
    assert!(begun.elapsed() > command_timeout / 4, "given up after {:?}", begun.elapsed());
}

#[tokio::test]
async fn permanent_errors_are_not_retried() {
    let full = Port::open(Limits::default()).await;
    let port = Port::open(Limits::default()).await;
    full.script.fail_with(RequestError::DiskFull { node: "n1".to_owned() });
    let client = client(&[full.address.to_string(), port.address.to_string()]);
    assert!(matches!(client.set(set()).await, Err(Error::Failed(_))));
    assert_eq!((full.script.seen().len(), port.script.seen().len()), (1, 0));
}

#[tokio::test]
async fn leadership_is_moved_by_one_request() {
    let port = Port::open(Limits::default()).await;
    let client = client(&[dead().await, port.address.to_string()]);
    let moved = client.transfer_leadership(String::new()).await.unwrap();
    assert_eq!(moved.leader_id, lograft_server::scripted_node::NODE.get());
    port.script.fail_with(RequestError::NotHandedOver("n2 is too far behind".to_owned()));
    let why = "not handed over: n2 is too far behind".to_owned();
    assert_eq!(
        client.transfer_leadership(String::new()).await,
        Err(Error::Rejected(cause(Reason::TransferFailed, why)))
    );
    // Each call starts by reading the auth state.
    let begun = port.script.seen().into_iter().filter(|(request, _)| *request == ClientRequest::Barrier);
    assert_eq!(begun.count(), 2);
}

#[tokio::test]
async fn a_change_of_the_members_is_never_sent_again_once_it_may_have_been_made() {
    let port = Port::open(Limits::default()).await;
    let client = client(&[dead().await, port.address.to_string()]);
    assert_eq!(client.member_list(false).await.unwrap().members.len(), 3);
    let remove = v1::RemoveMember { member: "n2".to_owned() };
    let remove =
        || vec![v1::MemberChange { change: Some(v1::member_change::Change::Remove(remove.clone())) }];
    assert_eq!(client.member_change(remove()).await.unwrap().members.len(), 3);
    let asked = port.script.seen().len();
    for (error, expected) in [
        (
            RequestError::NotChanged("n2 is no member".to_owned()),
            Error::Rejected(cause(Reason::MemberChangeRejected, "not changed: n2 is no member")),
        ),
        (
            RequestError::UnknownOutcome { reason: "the leader was lost".to_owned() },
            Error::UnknownOutcome(cause(
                Reason::OutcomeUnknown,
                RequestError::UnknownOutcome { reason: "the leader was lost".to_owned() },
            )),
        ),
    ] {
        port.script.fail_with(error);
        assert_eq!(client.member_change(remove()).await, Err(expected));
    }
    assert_eq!(port.script.seen().len(), asked + 2);
}

#[tokio::test]
async fn a_connection_lost_between_two_writes_is_made_again() {
    let mut port = Port::open(Limits::default()).await;
    let other = Port::open(Limits::default()).await;
    let client = client(&[port.address.to_string(), other.address.to_string()]);
    client.set(set()).await.unwrap();
    port.begin_shutdown();
    port.ended().await;
    // The first call may find the connection lost, but then its outcome is unknown; the second one succeeds.
    match client.set(set()).await {
        Ok(_) => {}
        Err(Error::UnknownOutcome(_)) => drop(client.set(set()).await.unwrap()),
        Err(error) => panic!("{error:?}"),
    }
    assert_eq!(other.script.seen().len(), 1);
}

#[tokio::test]
async fn a_timeout_is_an_unknown_outcome_for_a_write_and_a_failure_for_a_read() {
    let port = Port::open(Limits::default()).await;
    port.script.hold();
    let options = Options {
        endpoints: vec![port.address.to_string()],
        command_timeout: Duration::from_millis(100),
        ..Options::default()
    };
    let client = RawClient::new(&options).unwrap();
    assert!(matches!(client.set(set()).await, Err(Error::UnknownOutcome(_))));
    assert!(matches!(client.get(get()).await, Err(Error::Failed(_))));
}

#[tokio::test]
async fn errors_are_classified_for_the_caller() {
    let port = Port::open(Limits::default()).await;
    // A temporarily rejected request is retried until the timeout.
    let command_timeout = Duration::from_millis(100);
    let endpoints = vec![port.address.to_string()];
    let client = RawClient::new(&Options { endpoints, command_timeout, ..Options::default() }).unwrap();
    let empty = v1::SetRequest { value: "v".to_owned(), ..Default::default() };
    let invalid = Error::Invalid(cause(Reason::InvalidRequest, "key is 0 bytes, the minimum is 1"));
    assert_eq!(client.set(empty).await, Err(invalid.clone()));
    assert_eq!(client.get(v1::GetRequest::default()).await, Err(invalid));
    let conditional = v1::SetRequest { if_mod_revision: Some(4), ..set() };
    let Err(Error::ConditionFailed { found, message }) = client.set(conditional).await else { panic!() };
    assert_eq!(found, 0);
    assert!(message.ends_with("if_mod_revision is 4, but there is no such key (0)"), "{message}");
    for error in [
        RequestError::NoLeader { waited_ms: 5000 },
        RequestError::Overloaded { what: "max-pending-requests", limit: 4096 },
        RequestError::Replaced,
        RequestError::ShuttingDown,
    ] {
        port.script.fail_with(error.clone());
        let Err(Error::Failed(message)) = client.set(set()).await else { panic!("{error}") };
        // The node reports how long one attempt waited, and the client adds the total time of all attempts.
        assert!(message.starts_with(&error.to_string()), "{message}");
    }
    let unknown = RequestError::UnknownOutcome { reason: "the leader was lost".to_owned() };
    port.script.fail_with(unknown.clone());
    let Err(Error::UnknownOutcome(why)) = client.set(set()).await else { panic!() };
    assert!(why.reason == Some(Reason::OutcomeUnknown) && why.starts_with(&unknown.to_string()), "{why}");
}

#[tokio::test]
async fn every_endpoint_is_asked_for_its_status() {
    let one = Port::open(Limits::default()).await;
    let two = Port::open(Limits::default()).await;
    let endpoints = [one.address.to_string(), dead().await, two.address.to_string()];
    let statuses = client(&endpoints).statuses().await;
    let answered: Vec<_> =
        statuses.iter().map(|(endpoint, status)| (endpoint.as_str(), status.is_ok())).collect();
    let expected: Vec<_> = endpoints.iter().map(String::as_str).zip([true, false, true]).collect();
    assert_eq!(answered, expected);
    assert!(matches!(statuses[1].1, Err(Error::BadConnection(_))));

    let mute = MutePort::open().await;
    let held = Options {
        endpoints: vec![mute.address.clone(), one.address.to_string()],
        command_timeout: Duration::from_millis(200),
        ..Options::default()
    };
    let statuses = RawClient::new(&held).unwrap().statuses().await;
    let Err(Error::BadConnection(message)) = &statuses[0].1 else { panic!("{statuses:?}") };
    assert!(
        message.starts_with(&format!("{}: connected, but the node sent no response", mute.address)),
        "{message}"
    );
}

#[tokio::test]
async fn calls_may_run_on_other_tasks() {
    let port = Port::open(Limits::default()).await;
    let client = std::sync::Arc::new(client(&[port.address.to_string()]));
    let calls: Vec<_> = (0..8)
        .map(|_| {
            let client = client.clone();
            tokio::spawn(async move { client.set(set()).await })
        })
        .collect();
    for call in calls {
        call.await.unwrap().unwrap();
    }
}

#[test]
fn malformed_endpoints_are_rejected() {
    // The tests of the configuration, which uses the same parser, cover what a URL may look like.
    for (endpoint, why) in [("h", "no port"), ("h:0", "port 0"), ("", "no port")] {
        let options = Options { endpoints: vec![endpoint.to_owned()], ..Options::default() };
        let Err(Error::Invalid(message)) = RawClient::new(&options) else { panic!("{endpoint:?}") };
        assert!(message.starts_with("endpoint ") && message.contains(why), "{message}");
    }
    let none = Options { endpoints: Vec::new(), ..Options::default() };
    assert_eq!(RawClient::new(&none).unwrap_err(), Error::Invalid("no endpoint was given".into()));
    for endpoint in ["h:1", "http://h:1", "http://h:1/", "[::1]:2379", "127.0.0.1:2379"] {
        let options = Options { endpoints: vec![endpoint.to_owned()], ..Options::default() };
        assert!(RawClient::new(&options).is_ok(), "{endpoint}");
    }
}

#[tokio::test]
async fn a_watch_resumes_from_its_position_at_another_endpoint() {
    let first = Port::open(Limits::default()).await;
    let second = Port::open(Limits::default()).await;
    // Both nodes have the same changes, as in a real cluster.
    let write = async || {
        for port in [&first, &second] {
            client(&[port.address.to_string()]).set(set()).await.unwrap();
        }
    };
    write().await;
    let watching = client(&[first.address.to_string(), second.address.to_string()]);
    let mut watch = watching.watch(v1::WatchRequest::default());
    assert_eq!(watch.next().await.unwrap().complete_revision, 2);
    write().await;
    let revisions = |response: v1::WatchResponse| -> Vec<u64> {
        response.events.into_iter().map(|event| event.kv.unwrap().mod_revision).collect()
    };
    assert_eq!(revisions(watch.next().await.unwrap()), [3]);
    first.script.close_feed();
    write().await;
    write().await;
    let mut received = Vec::new();
    while received.len() < 2 {
        received.extend(revisions(watch.next().await.unwrap()));
    }
    assert_eq!(received, [4, 5]);
}

#[tokio::test]
async fn a_watch_with_a_partial_initial_snapshot_restarts_elsewhere() {
    /// Each value fills a response, and together they exceed the flow-control window.
    const KEYS: usize = 60;
    let first = Port::open(Limits::default()).await;
    let second = Port::open(Limits::default()).await;
    for port in [&first, &second] {
        let writer = client(&[port.address.to_string()]);
        for key in 0..KEYS {
            let large = v1::SetRequest { key: format!("{key:02}"), value: "x".repeat(100_000), ..set() };
            writer.set(large).await.unwrap();
        }
    }
    let watching = client(&[first.address.to_string(), second.address.to_string()]);
    let mut watch = watching.watch(v1::WatchRequest { initial: true, ..Default::default() });
    let begun = watch.next().await.unwrap();
    assert_eq!((begun.restart, begun.complete_revision, &*begun.position), (true, 0, "0-61"));
    first.script.close_feed();
    let mut keys = begun.events.len();
    let mut restarts = 0;
    loop {
        let response = watch.next().await.unwrap();
        if response.restart {
            keys = 0;
            restarts += 1;
        }
        keys += response.events.len();
        if response.complete_revision > 0 {
            break;
        }
    }
    assert_eq!((keys, restarts), (KEYS, 1));
}

#[tokio::test]
async fn a_watch_fails_over_from_a_silent_node() {
    let first = Port::open(Limits::default()).await;
    let second = Port::open(Limits::default()).await;
    client(&[second.address.to_string()]).set(set()).await.unwrap();
    let watching = client(&[first.address.to_string(), second.address.to_string()]);
    let mut watch = watching.watch(v1::WatchRequest::default()).with_silence(Duration::from_millis(100));
    assert_eq!(watch.next().await.unwrap().complete_revision, 1);
    let next = watch.next().await.unwrap();
    assert_eq!((next.events.len(), next.complete_revision), (1, 2), "only the second node has the change");
}

#[tokio::test]
async fn a_watch_reports_an_invalid_request_or_unreachable_endpoints() {
    let port = Port::open(Limits::default()).await;
    let client = client(&[port.address.to_string()]);
    let wrong = v1::WatchRequest { initial: true, from_revision: 1, ..Default::default() };
    assert!(matches!(client.watch(wrong).next().await, Err(Error::Invalid(_))));
    let options = Options {
        endpoints: vec![dead().await],
        command_timeout: Duration::from_millis(100),
        ..Options::default()
    };
    let lost = RawClient::new(&options).unwrap();
    let error = lost.watch(v1::WatchRequest::default()).next().await.unwrap_err();
    assert!(matches!(&error, Error::BadConnection(_)) && error.is_transient(), "{error}");
}
