//! Fuzz targets for `testing/fuzz-targets` that submit arbitrary client messages.

use std::rc::Rc;
use std::time::Duration;

use lograft_actor::testing::{Script, node};
use lograft_kv::{AccessChange, Command};
use lograft_node::ClientRequest;
use lograft_node::config::limits::{KIB, Limits, MAX_LIST_KEYS, MIN_HISTORY_BYTES};
use lograft_os::RealOs;
use lograft_os::host::{DynOs, Host, simulate};
use lograft_proto::v1;
use lograft_service::validate::MAX_AUTH_NAME_BYTES;
use lograft_service::validate::{MAX_MEMBER_CHANGES, MAX_REQUEST_ID_BYTES};
use lograft_service::{Error, Remote};
use lograft_types::{HttpUrl, MAX_LEASE_NAME_BYTES, MAX_NAME_BYTES, MAX_URL_BYTES, MemberChange};
use tokio::runtime::{Builder, Runtime};
use tonic::Code;

use crate::call::Call;
use crate::error::code;
use crate::{Session, testing};

/// Small limits, so that short inputs can exceed them.
fn limits() -> Limits {
    Limits { max_key_bytes: 12, max_value_bytes: 20, ..Limits::default() }
}

/// A host without extra threads, so that the outcome of an input does not depend on the OS scheduler.
struct SingleThreaded;

impl Host for SingleThreaded {
    fn disk(&self) -> &dyn DynOs {
        &RealOs
    }

    fn spawn(&self, _: &'static str, work: Box<dyn FnOnce() + Send>) {
        work();
    }

    fn yield_now(&self) {
        panic!("deadlock: there is no other thread to wait for");
    }

    fn now(&self) -> Duration {
        Duration::ZERO
    }
}

fn deterministic_runtime() -> Runtime {
    simulate(Rc::new(SingleThreaded));
    Builder::new_current_thread().enable_time().start_paused(true).build().expect("a runtime for one thread")
}

/// Runs `play` with a connection to a new scripted node.
pub fn run<T>(limits: Limits, play: impl AsyncFnOnce(&Session, &Script) -> T) -> T {
    thread_local! {
        static RUNTIME: Runtime = deterministic_runtime();
    }
    let play = async {
        let (handle, script) = node(limits);
        let remote = Remote { is_private: true, ..Remote::default() };
        let session = testing::front_end(testing::config(handle)).connect(remote);
        let result = play(&session, &script).await;
        // The scripted node exits when its last handle is dropped, so no state leaks into the next input.
        drop(session);
        tokio::task::yield_now().await;
        result
    };
    RUNTIME.with(|runtime| runtime.block_on(play))
}

/// Makes a call. Returns the last request that reached the node, or `None` if the call was rejected before that.
fn submit<T>(method: impl AsyncFnOnce(Call) -> Result<T, Error>) -> Option<ClientRequest> {
    run(limits(), async |session, script| {
        let call = testing::call(session, None, None, false).await.expect("an idle node admits a request");
        let error = method(call).await.err();
        let mut seen = script.seen();
        seen.iter().for_each(|(request, _)| keeps_to(request, &limits()));
        assert!(
            error.as_ref().is_none_or(|error| !error.message().is_empty() && !error.message().contains('\n'))
        );
        let is_invalid = error.as_ref().is_some_and(|error| code(error) == Code::InvalidArgument);
        assert_eq!(seen.is_empty(), is_invalid, "{error:?}");
        seen.pop().map(|(request, _)| request)
    })
}

/// Checks that a client's request is accepted if and only if it is within the limits.
fn taken(request: Option<ClientRequest>, keeps_to_limits: bool) -> Option<ClientRequest> {
    assert_eq!(request.is_some(), keeps_to_limits, "{request:?}");
    request
}

/// Returns the content of a text-or-bytes field, or `None` if both forms are set or it exceeds `max_bytes`.
fn text_or_bytes<'a>(text: &'a str, bytes: &'a [u8], max_bytes: usize) -> Option<&'a [u8]> {
    let one = [text.as_bytes(), bytes].into_iter().find(|one| !one.is_empty()).unwrap_or_default();
    (one.len() <= max_bytes && (text.is_empty() || bytes.is_empty())).then_some(one)
}

fn valid_key<'a>(text: &'a str, bytes: &'a [u8]) -> Option<&'a [u8]> {
    text_or_bytes(text, bytes, limits().max_key_bytes).filter(|key| !key.is_empty())
}

/// Fuzzes Get. Returns a label for the outcome.
pub fn get(get: v1::GetRequest) -> &'static str {
    let key = valid_key(&get.key, &get.key_bytes);
    let Some(request) = taken(submit(async |call| call.get(get.clone()).await), key.is_some()) else {
        return "refused";
    };
    if get.revision == 0 {
        assert_eq!(Some(request.size_bytes()), key.map(<[u8]>::len));
    }
    "get"
}

/// Fuzzes Set. Returns a label for the outcome.
pub fn set(set: v1::SetRequest) -> &'static str {
    let v1::SetRequest { key, key_bytes, value, value_bytes, if_mod_revision, .. } = set.clone();
    let plain = v1::SetRequest { key, key_bytes, value, value_bytes, if_mod_revision, ..Default::default() };
    if set != plain {
        return write(submit(async |call| call.set(set).await));
    }
    let key = valid_key(&set.key, &set.key_bytes);
    let value = text_or_bytes(&set.value, &set.value_bytes, limits().max_value_bytes);
    let request = taken(submit(async |call| call.set(plain).await), key.is_some() && value.is_some());
    let (Some(ClientRequest::Write(command)), Some(key), Some(value)) = (request, key, value) else {
        return "refused";
    };
    assert!(command.encode().len() <= Command::max_encoded_bytes(key.len(), value.len()));
    let if_mod_revision = if_mod_revision.map(lograft_types::Revision::new);
    let copied = bytes::Bytes::copy_from_slice;
    assert_eq!(command, Command::Set { key: copied(key), value: copied(value), if_mod_revision });
    "set"
}

/// Fuzzes Delete. Returns a label for the outcome.
pub fn delete(delete: v1::DeleteRequest) -> &'static str {
    let v1::DeleteRequest { key, key_bytes, if_mod_revision, .. } = delete.clone();
    let plain = v1::DeleteRequest { key, key_bytes, if_mod_revision, ..Default::default() };
    if delete != plain {
        return write(submit(async |call| call.delete(delete).await));
    }
    let fits = valid_key(&plain.key, &plain.key_bytes).is_some();
    let Some(ClientRequest::Write(command)) = taken(submit(async |call| call.delete(plain).await), fits)
    else {
        return "refused";
    };
    assert_eq!(Command::decode(&command.encode()), Ok(command));
    "delete"
}

/// Checks the encoded size and the round trip of a write that has extra options, such as a lease.
fn write(request: Option<ClientRequest>) -> &'static str {
    match request {
        Some(ClientRequest::Write(command)) => {
            let encoded = command.encode();
            assert!(encoded.len() <= largest_encoded(command.size_bytes(), 1), "{} bytes", encoded.len());
            assert_eq!(Command::decode(&encoded), Ok(command));
            "write"
        }
        Some(other) => panic!("expected a write: {other:?}"),
        None => "refused",
    }
}

/// An upper bound on the encoded size of a command whose keys and values total `bytes`. It allows for base64, the
/// overhead of each operation, and the request id.
const fn largest_encoded(bytes: usize, operations: usize) -> usize {
    bytes * 4 / 3 + operations * 512 + KIB
}

/// Fuzzes List. Returns a label for the outcome.
pub fn list(list: v1::ListRequest) -> &'static str {
    let fits = |text: &str, bytes: &[u8]| text_or_bytes(text, bytes, limits().max_key_bytes).is_some();
    let has_start = !(list.start_after.is_empty() && list.start_after_bytes.is_empty());
    let fits = fits(&list.prefix, &list.prefix_bytes)
        && fits(&list.start_after, &list.start_after_bytes)
        && fits(&list.start, &list.start_bytes)
        && fits(&list.end, &list.end_bytes)
        && list.limit <= MAX_LIST_KEYS
        && (0..4).contains(&list.sort)
        && (list.sort == 0 || !has_start);
    taken(submit(async |call| call.list(list).await), fits).map_or("refused", |_| "list")
}

/// Fuzzes Txn. Returns a label for the outcome.
pub fn txn(message: v1::TxnRequest) -> &'static str {
    match submit(async |call| call.txn(message).await) {
        Some(ClientRequest::Write(command)) => {
            let encoded = command.encode();
            assert!(
                encoded.len() <= largest_encoded(command.size_bytes(), limits().max_total_txn_ops()),
                "{} bytes",
                encoded.len()
            );
            assert_eq!(Command::decode(&encoded), Ok(command));
            "txn"
        }
        Some(_) => "read",
        None => "refused",
    }
}

/// Checks that a request that reaches the node is within the limits.
pub fn keeps_to(asked: &ClientRequest, limits: &Limits) {
    match asked {
        ClientRequest::Write(Command::Idempotent(request_id, command)) => {
            assert!((1..=MAX_REQUEST_ID_BYTES).contains(&request_id.id.len()));
            keeps_to(&ClientRequest::Write((**command).clone()), limits);
        }
        ClientRequest::Write(Command::Authenticated(user_ref, command)) => {
            assert!((1..=MAX_AUTH_NAME_BYTES).contains(&user_ref.user().len()));
            keeps_to(&ClientRequest::Write((**command).clone()), limits);
        }
        ClientRequest::Write(Command::Access(change)) => {
            if let AccessChange::SetRole { name, .. } | AccessChange::SetUser { name, .. } = change {
                assert!((1..=MAX_AUTH_NAME_BYTES).contains(&name.len()), "{name:?}");
            }
            if let AccessChange::SetRole { role, .. } = change {
                assert!(
                    role.keys.iter().all(|permission| permission.range.start.len() <= limits.max_key_bytes)
                );
            }
        }
        ClientRequest::Write(Command::Grant { lease, ttl_ms, label }) => {
            assert!(lease.get() > 0 && (1..=limits.max_lease_ttl_ms).contains(ttl_ms));
            assert!(label.as_ref().is_none_or(|label| label.name.len() <= MAX_LEASE_NAME_BYTES));
        }
        ClientRequest::Write(Command::Revoke { lease, granted }) => {
            assert!(lease.get() > 0 && granted.is_none());
        }
        ClientRequest::Write(Command::Txn(txn)) => {
            assert_eq!(txn.check(), Ok(()), "no key may change twice");
        }
        ClientRequest::Write(Command::Compact { revision, .. }) => assert!(revision.get() > 0),
        ClientRequest::Write(Command::LimitHistory { limit_bytes }) => {
            assert!(!(1..MIN_HISTORY_BYTES).contains(limit_bytes));
        }
        ClientRequest::Write(command) => {
            let key = command.single_key().expect("leaders propose all other commands, no client does");
            assert!((1..=limits.max_key_bytes).contains(&key.len()), "a key of {} bytes", key.len());
            let bytes = asked.size_bytes();
            assert!(bytes - key.len() <= limits.max_value_bytes, "{bytes} bytes");
        }
        ClientRequest::Get { key, .. } => assert!((1..=limits.max_key_bytes).contains(&key.len())),
        ClientRequest::List { selection, .. } => {
            // The successor of a key is one byte longer than the key.
            assert!(selection.range.size_bytes() <= 2 * limits.max_key_bytes + 1);
            assert!((1..=MAX_LIST_KEYS).contains(&selection.limit));
        }
        ClientRequest::ChangeMembers(changes) => {
            assert!((1..=MAX_MEMBER_CHANGES).contains(&changes.len()), "{} changes", changes.len());
            changes.iter().for_each(can_be_made);
        }
        ClientRequest::View { .. }
        | ClientRequest::Barrier
        | ClientRequest::WasDone(_)
        | ClientRequest::Lease { .. }
        | ClientRequest::HandOver { .. }
        | ClientRequest::Members
        | ClientRequest::NewestMembers
        | ClientRequest::Snapshot
        | ClientRequest::Export => {}
    }
}

/// Asserts that the change's member name and URLs are valid in a configuration.
fn can_be_made(change: &MemberChange) {
    let (member, peer_urls) = match change {
        MemberChange::Add { name, peer_urls, .. } => (name, peer_urls.as_slice()),
        MemberChange::Update { member, peer_urls, .. } => (member, peer_urls.as_slice()),
        MemberChange::Promote { member } | MemberChange::Remove { member } => (member, &[][..]),
        MemberChange::FinalizeUpgrade | MemberChange::Fork { .. } => return,
        MemberChange::Name { .. } | MemberChange::Pin { .. } => panic!("only peers pin"),
    };
    assert!((1..=MAX_NAME_BYTES).contains(&member.len()) && !member.contains(char::is_control));
    for url in peer_urls {
        let parsed = HttpUrl::parse(url).expect("a URL");
        assert!(url.len() <= MAX_URL_BYTES && parsed.to_string() == *url && !parsed.is_unspecified());
    }
}
