//! Simulated clients: generates their requests and validates the responses.
//!
//! Every response names a revision, and the committed entries determine what the store held at each. A read
//! must have seen exactly that, and a write must have had exactly that effect. A linearizable response must
//! not be older than any response received before the request was made.

use std::collections::{BTreeMap, BTreeSet};

use bytes::Bytes;
use lograft_kv::{
    AccessChange, Attachment, Command, Compare, CompareTarget, Effect, KeyPermission, KeyRange, Op, Operand,
    Ordering, Outcome, Page, Refusal, RequestId, Role, Selection, Sort, Txn, UserRef,
};
use lograft_node::{ClientRequest, ClientResponse, ClientToken, Consistency, RequestError, ResponseBody};
use lograft_types::{LeaseId, Revision, request_id};

use super::history::{Action, History, actions};
use super::model::Model;
use super::past;
use super::scenario::Scenario;
use super::{Violation, ensure};
use lograft_fuzz_helpers::chance::Chance;

/// A request that is waiting for its response.
#[derive(Clone, Debug)]
struct OpenRequest {
    node: usize,
    request: ClientRequest,
    /// The newest revision that any client knew when the request was made.
    floor: Revision,
    /// When the request was sent, on the history's logical clock.
    moment: u64,
    /// The number of auth changes that clients had observed when the request was sent.
    changes: usize,
}

/// A request with a request id (idempotency key).
#[derive(Debug)]
struct IdentifiedRequest {
    /// When the request was first sent, and the newest revision that any client had seen then.
    first_asked: (u64, Revision),
    command: Command,
    outcome: Option<Outcome>,
    is_committed: bool,
}

#[derive(Debug)]
pub(super) struct Clients {
    chance: Chance,
    /// The number of keys.
    keys: u64,
    /// The key whose value has flipped in some node's memory. Views, and writes that return the old value, may show
    /// that.
    pub(super) flipped_key: Option<&'static [u8]>,
    pub(super) history: History,
    /// The Unix time, for the deadlines in request ids.
    pub(super) now_s: u64,
    /// The newest revision read from each node since its last start.
    read_at: BTreeMap<usize, Revision>,
    waiting: BTreeMap<ClientToken, OpenRequest>,
    /// The newest revision in a linearizable response.
    seen_revision: Revision,
    /// The number of auth changes that clients have observed.
    seen_auth_changes: usize,
    /// The values of all writes reported to have had no effect.
    refused: BTreeSet<Bytes>,
    /// Values that were committed.
    committed: BTreeSet<Bytes>,
    /// Revisions claimed by effective writes.
    claimed: BTreeSet<Revision>,
    /// The idempotent requests, by request id.
    marked: BTreeMap<String, IdentifiedRequest>,
    /// Idempotent commands queued for a retry.
    again: Vec<Command>,
    /// Responses received, errors included.
    pub(super) answers: u64,
    /// Acknowledged writes.
    pub(super) acknowledged: u64,
    /// Requests that were answered with an error.
    pub(super) failures: u64,
}

impl Clients {
    pub(super) fn new(scenario: &Scenario) -> Self {
        Self {
            chance: Chance::new(scenario.seed, 3),
            keys: scenario.keys,
            flipped_key: None,
            history: History::default(),
            now_s: 0,
            read_at: BTreeMap::new(),
            waiting: BTreeMap::new(),
            seen_revision: Revision::EMPTY_STORE,
            seen_auth_changes: 0,
            refused: BTreeSet::new(),
            committed: BTreeSet::new(),
            claimed: BTreeSet::new(),
            marked: BTreeMap::new(),
            again: Vec::new(),
            answers: 0,
            acknowledged: 0,
            failures: 0,
        }
    }

    pub(super) fn chance(&mut self) -> &mut Chance {
        &mut self.chance
    }

    /// The number of requests that wait for a response.
    pub(super) fn waiting(&self) -> usize {
        self.waiting.len()
    }

    /// Whether a read waits for a response.
    pub(super) fn a_read_waits(&self) -> bool {
        self.waiting.values().any(|asked| !matches!(asked.request, ClientRequest::Write(_)))
    }

    /// Whether a membership change is waiting for a response.
    pub(super) fn a_change_waits(&self) -> bool {
        self.waiting.values().any(|asked| matches!(asked.request, ClientRequest::ChangeMembers(_)))
    }

    /// Whether this request waits for a response.
    pub(super) fn waits(&self, token: ClientToken) -> bool {
        self.waiting.contains_key(&token)
    }

    /// Records that a client has sent a request to a node.
    pub(super) fn ask(&mut self, token: ClientToken, node: usize, request: ClientRequest) {
        let mut moment = self.history.now();
        let mut floor = self.seen_revision;
        if let ClientRequest::Write(command) = &request {
            let (_, command) = command.split_user();
            if let Command::Idempotent(once, _) = command {
                let first = || IdentifiedRequest {
                    first_asked: (moment, floor),
                    command: command.clone(),
                    outcome: None,
                    is_committed: false,
                };
                (moment, floor) = self.marked.entry(once.id.clone()).or_insert_with(first).first_asked;
            }
            // Lease expiry can delete the key once, at any time, without a client request.
            for key in attached(command) {
                self.history.record_unknown(&key, moment, None);
            }
        }
        let changes = self.seen_auth_changes;
        self.waiting.insert(token, OpenRequest { node, request, floor, moment, changes });
    }

    /// Records that a node went down: its pending requests will never be answered.
    pub(super) fn forget(&mut self, node: usize) {
        self.read_at.remove(&node);
        for (_, asked) in self.waiting.extract_if(.., |_, asked| asked.node == node) {
            let ClientRequest::Write(command) = &asked.request else { continue };
            match command.split_user().1 {
                command @ Command::Idempotent(..) => self.again.push(command.clone()),
                command => record_unknown(&mut self.history, self.keys, asked.moment, command),
            }
        }
    }

    /// Stops waiting and retrying: writes without a response are recorded as having an unknown outcome.
    pub(super) fn give_up(&mut self) {
        while let Some(asked) = self.waiting.values().next() {
            self.forget(asked.node);
        }
        for marked in self.marked.values().filter(|marked| marked.outcome.is_none()) {
            record_unknown(&mut self.history, self.keys, marked.first_asked.0, &marked.command);
        }
    }

    /// Generates a random request. With auth enabled, writes come from privileged, restricted and unknown users.
    pub(super) fn draw(&mut self, token: ClientToken, model: &Model, scenario: &Scenario) -> ClientRequest {
        if scenario.has_auth() && self.chance.percent(5) {
            return self.draw_auth_change(model, scenario);
        }
        match self.draw_any(token, model, scenario) {
            ClientRequest::Write(command) if model.auth().enabled && !is_authenticated(&command) => {
                // A retry must come from the same user as the original request.
                let users = if let Command::Idempotent(..) = command {
                    ["root"; 4]
                } else {
                    ["root", "root", "some", "nobody"]
                };
                ClientRequest::Write(authenticated(command, self.chance.pick(&users)))
            }
            request => request,
        }
    }

    /// Generates the next step towards enabling auth or, once it is enabled, a random auth change.
    fn draw_auth_change(&mut self, model: &Model, scenario: &Scenario) -> ClientRequest {
        let auth = model.auth();
        let role = |keys, operator| Role { keys, operator, ..Role::default() };
        let all = KeyPermission::for_prefix(Bytes::new(), true, true);
        let set_role = |name: &str, role| AccessChange::SetRole { name: name.to_owned(), role };
        let set_user = |name: &str, roles: &[&str]| {
            let roles = roles.iter().map(|role| (*role).to_owned()).collect();
            AccessChange::SetUser { name: name.to_owned(), roles }
        };
        let change = if !auth.roles.contains_key("all") {
            set_role("all", role(vec![all], true))
        } else if !auth.users.contains_key("root") {
            set_user("root", &["all"])
        } else if !auth.enabled {
            AccessChange::Enable
        } else if !auth.roles.contains_key("some") || self.chance.percent(50) {
            let mut permission = || {
                KeyPermission::for_prefix(
                    key_of(self.chance.below(scenario.keys)),
                    self.chance.percent(50),
                    self.chance.percent(70),
                )
            };
            set_role("some", role(vec![permission(), permission()], false))
        } else {
            match self.chance.below(10) {
                0 => AccessChange::Disable,
                1..4 => set_user("some", &[]),
                _ => set_user("some", &["some"]),
            }
        };
        let command = Command::Access(change);
        ClientRequest::Write(if auth.enabled { authenticated(command, "root") } else { command })
    }

    /// Generates a random read, write or retry. `token` makes each written value unique.
    fn draw_any(&mut self, token: ClientToken, model: &Model, scenario: &Scenario) -> ClientRequest {
        if !self.again.is_empty() && self.chance.percent(20) {
            let pos = self.chance.index(self.again.len());
            return ClientRequest::Write(self.again.swap_remove(pos));
        }
        if let Some(command) = past::draw_command(&mut self.chance, model, scenario) {
            return ClientRequest::Write(command);
        }
        let key = key_of(self.chance.below(scenario.keys));
        let consistency =
            if self.chance.percent(70) { Consistency::Linearizable } else { Consistency::Serializable };
        match self.chance.below(100) {
            0..20 => self.set(token, key, None, scenario),
            20..35 => self.draw_txn(token, key, model),
            35..50 => {
                let condition = self.draw_condition(&key, model);
                self.set(token, key, Some(condition), scenario)
            }
            50..57 => ClientRequest::Write(Command::Delete { key, if_mod_revision: None }),
            57..62 => {
                let condition = self.draw_condition(&key, model);
                ClientRequest::Write(Command::Delete { key, if_mod_revision: Some(condition) })
            }
            62..88 => ClientRequest::Get { key, consistency },
            88..93 => ClientRequest::List {
                selection: Box::new(draw_selection(&mut self.chance, &key)),
                consistency,
            },
            93..96 => ClientRequest::View { consistency },
            // An unprivileged user tries to revoke a lease that another client may rely on.
            96 if model.auth().enabled => {
                let lease = model.leases().keys().next().copied().unwrap_or(LeaseId::new(1));
                ClientRequest::Write(authenticated(Command::Revoke { lease, granted: None }, "some"))
            }
            _ => ClientRequest::Barrier,
        }
    }

    /// Generates a random transaction on `key` and other keys.
    fn draw_txn(&mut self, token: ClientToken, key: Bytes, model: &Model) -> ClientRequest {
        let other = key_of(self.chance.below(self.keys));
        let operand = Operand::ModRevision(self.draw_condition(&key, model));
        let result =
            self.chance.pick(&[Ordering::Equal, Ordering::Equal, Ordering::NotEqual, Ordering::Less]);
        let compare = vec![Compare { keys: CompareTarget::Key(key.clone()), result, operand }];
        let value = |part: &str| Bytes::from(format!("v{}{part}", token.0));
        let set = |key, value| Op::Set {
            key,
            value: Some(value),
            lease: Attachment::None,
            value_type: None,
            prev_kv: true,
        };
        let change = match self.chance.below(4) {
            0 => Op::Delete { key: key.clone(), prev_kv: true },
            1 => Op::DeleteRange { range: KeyRange::prefix(&key), prev_kv: true },
            _ => set(key.clone(), value("a")),
        };
        let mut success = vec![Op::Get { key: key.clone() }, change, Op::Get { key: key.clone() }];
        if !KeyRange::prefix(&key).contains(&other) {
            let set = set(other, value("b"));
            success.push(if self.chance.percent(50) {
                Op::Txn(Txn { compare: compare.clone(), success: vec![set], ..Txn::default() })
            } else {
                set
            });
        }
        let failure = vec![Op::Get { key: key.clone() }, Op::List(draw_selection(&mut self.chance, &key))];
        let txn = Txn { compare, success, failure, ..Txn::default() };
        assert_eq!(txn.check(), Ok(()), "clients change each key once");
        let command = Command::Txn(txn);
        if self.chance.percent(50) {
            return ClientRequest::Write(command);
        }
        let issued = Some(self.seen_revision).filter(|_| self.chance.percent(50));
        let id = if token.0.is_multiple_of(3) {
            token.0.to_string()
        } else {
            request_id::with_deadline(self.now_s + token.0 % 2, u128::from(token.0) << 48)
        };
        ClientRequest::Write(Command::Idempotent(RequestId { id, issued }, Box::new(command)))
    }

    /// A Set whose value no other request writes.
    pub(super) fn set(
        &mut self,
        token: ClientToken,
        key: Bytes,
        if_mod_revision: Option<Revision>,
        scenario: &Scenario,
    ) -> ClientRequest {
        // Occasionally write a value that needs a larger segment.
        let longest =
            if self.chance.percent(1) { 3 * scenario.min_segment_bytes } else { scenario.value_bytes };
        let filling = "x".repeat(self.chance.index(usize::try_from(longest).unwrap_or(0) + 1));
        let value = Bytes::from(format!("v{}{filling}", token.0));
        ClientRequest::Write(Command::Set { key, value, if_mod_revision })
    }

    fn draw_condition(&mut self, key: &Bytes, model: &Model) -> Revision {
        let now = model.get(key, model.revision()).map_or(0, |stored| stored.mod_revision.get());
        let wrong = self.chance.below(model.revision().get() + 2);
        Revision::new(self.chance.pick(&[0, now, now, now, wrong]))
    }

    /// Checks a newly committed command: it must not have been rejected or committed before.
    pub(super) fn committed(&mut self, command: &Command) -> Result<(), Violation> {
        if let Command::Idempotent(once, _) = command.split_user().1 {
            // A retry may be committed again, but must have no effect. The model checks that.
            let marked = self.marked.get_mut(&once.id).expect("a client sent this request id");
            if std::mem::replace(&mut marked.is_committed, true) {
                return Ok(());
            }
        }
        for (_, value) in writes(command, self.keys) {
            let Some(value) = value else { continue };
            ensure!(!self.refused.contains(&value), "{command:?} was committed after it had been refused");
            ensure!(self.committed.insert(value), "{command:?} was committed twice");
        }
        Ok(())
    }

    /// Checks a response that a client has received.
    pub(super) fn answered(
        &mut self,
        token: ClientToken,
        result: &Result<ClientResponse, RequestError>,
        model: &Model,
    ) -> Result<(), Violation> {
        let asked = self.waiting.remove(&token);
        let Some(asked) = asked else {
            return Err(Violation::new(format!("{token:?} was answered but is not pending: {result:?}")));
        };
        self.answers += 1;
        match result {
            Ok(answer) => self.check(&asked, answer, model),
            Err(error) => {
                self.failures += 1;
                self.check_error(&asked, error)
            }
        }
    }

    fn check(
        &mut self,
        asked: &OpenRequest,
        answer: &ClientResponse,
        model: &Model,
    ) -> Result<(), Violation> {
        let at = answer.header.revision;
        ensure!(at <= model.revision(), "{asked:?} was answered with a future revision: {answer:?}");
        let true_here = match (&asked.request, &answer.body) {
            (ClientRequest::Write(command), ResponseBody::Applied(outcome)) => {
                self.acknowledged += 1;
                if !self.is_replayed_outcome(command, outcome)? {
                    self.check_claim(asked, &outcome.effect, at)?;
                }
                let is_flipped = matches!(command.split_user().1, Command::Set { key, .. } if self.flipped_key == Some(key));
                at == outcome.revision && (is_flipped || model.explains(command, outcome))
            }
            (ClientRequest::Get { key, .. }, ResponseBody::Got(got)) => {
                let there = model.get(key, at);
                let keys_fit = got.as_ref().is_none_or(|got| got.key == *key);
                keys_fit && got.as_ref().map(|got| &got.stored) == there
            }
            (ClientRequest::List { selection, .. }, ResponseBody::Listed(page)) => {
                *page == model.list(selection, at)
            }
            (ClientRequest::View { .. }, ResponseBody::Viewed(store)) => {
                store.revision() == at
                    && (self.flipped_key.is_some()
                        || store.page(&everything()) == model.list(&everything(), at))
            }
            // Lease responses are checked by the lease holders.
            (ClientRequest::Barrier, ResponseBody::Reached)
            | (ClientRequest::Lease { .. }, ResponseBody::Lease(_)) => true,
            (ClientRequest::HandOver { to }, ResponseBody::HandedOver { leader, .. }) => {
                to.is_none_or(|to| to == *leader)
            }
            // Membership responses are checked in `checks::configurations`.
            (ClientRequest::ChangeMembers(_), ResponseBody::Members(_)) => true,
            _ => false,
        };
        ensure!(true_here, "{asked:?} was answered with a state that never existed: {answer:?}");
        let Some(changes) = model.age_of(answer.auth_state.as_deref()) else {
            return Err(Violation::new(format!(
                "{asked:?} was answered with an auth state that never existed: {answer:?}"
            )));
        };
        if let (ClientRequest::Write(command), ResponseBody::Applied(outcome)) =
            (&asked.request, &answer.body)
            && matches!(command.split_user().1, Command::Access(_))
            && outcome.effect == Effect::Noted
        {
            self.seen_auth_changes = self.seen_auth_changes.max(model.first_age_of(command));
        }
        let is_read = !matches!(asked.request, ClientRequest::Write(_));
        ensure!(
            !is_read || !is_linearizable(&asked.request) || changes >= asked.changes,
            "{asked:?} was answered with a stale auth state: {answer:?}"
        );
        self.remember(asked, &answer.body);
        if !matches!(asked.request, ClientRequest::Write(_)) {
            let read_at = self.read_at.entry(asked.node).or_insert(Revision::EMPTY_STORE);
            ensure!(at >= *read_at, "{asked:?} read an older state than before at its node: {answer:?}");
            *read_at = at;
        }
        if is_linearizable(&asked.request) {
            ensure!(at >= asked.floor, "{asked:?} was answered with a stale revision: {answer:?}");
            self.seen_revision = self.seen_revision.max(at);
        }
        Ok(())
    }

    /// Whether this response to an idempotent request adds no new outcome: it repeats an earlier one, or is a denial.
    fn is_replayed_outcome(&self, command: &Command, outcome: &Outcome) -> Result<bool, Violation> {
        let Command::Idempotent(once, _) = command.split_user().1 else { return Ok(false) };
        if is_denied(&outcome.effect) {
            return Ok(true);
        }
        let Some(first) = &self.marked[&once.id].outcome else { return Ok(false) };
        ensure!(
            first == outcome,
            "{command:?} was retried with a different outcome: {outcome:?}, not {first:?}"
        );
        Ok(true)
    }

    fn remember(&mut self, asked: &OpenRequest, reply: &ResponseBody) {
        if let (ClientRequest::Write(command), ResponseBody::Applied(outcome)) = (&asked.request, reply)
            && let command @ Command::Idempotent(once, _) = command.split_user().1
            && !is_denied(&outcome.effect)
        {
            let marked = self.marked.get_mut(&once.id).expect("a client sent this request id");
            if marked.outcome.replace(outcome.clone()).is_some() {
                return;
            }
            if self.chance.percent(20) {
                self.again.push(command.clone());
            }
        }
        match (&asked.request, reply) {
            (ClientRequest::Write(command), ResponseBody::Applied(outcome)) => {
                let responded = self.history.now();
                for (key, action) in actions(command, &outcome.effect) {
                    self.history.record_at(responded, &key, asked.moment, action);
                }
            }
            (ClientRequest::Get { key, consistency: Consistency::Linearizable }, ResponseBody::Got(got)) => {
                let value = got.as_ref().map(|got| got.stored.value.clone());
                self.history.record(key, asked.moment, Action::Read(value));
            }
            (ClientRequest::List { selection, .. }, ResponseBody::Listed(page))
                if is_linearizable(&asked.request) && selection.sort == Sort::Key && !selection.reverse =>
            {
                self.remember_list(asked.moment, selection, page);
            }
            (ClientRequest::View { consistency: Consistency::Linearizable }, ResponseBody::Viewed(store)) => {
                self.remember_list(asked.moment, &everything(), &store.page(&everything()));
            }
            _ => {}
        }
    }

    /// Records that a List has read every key in its range, both those it returned and those it did not.
    fn remember_list(&mut self, moment: u64, selection: &Selection, page: &Page) {
        let last = page.items.last().map(|item| &item.key);
        let responded = self.history.now();
        for pos in 0..self.keys {
            let key = key_of(pos);
            if !selection.range.contains(&key) || (page.more && Some(&key) > last) {
                continue;
            }
            match page.items.iter().find(|item| item.key == key) {
                Some(_) if selection.keys_only => {}
                Some(item) => {
                    self.history.record_at(
                        responded,
                        &key,
                        moment,
                        Action::Read(Some(item.stored.value.clone())),
                    );
                }
                None => self.history.record_at(responded, &key, moment, Action::Read(None)),
            }
        }
    }

    /// Checks that a write that changed the store has a new and unique revision.
    fn check_claim(&mut self, asked: &OpenRequest, effect: &Effect, at: Revision) -> Result<(), Violation> {
        if effect.is_change() {
            ensure!(at > asked.floor, "{asked:?} claims revision {at}, which predates the request");
            ensure!(
                self.claimed.insert(at),
                "{asked:?} claims revision {at}, which another write has claimed"
            );
        }
        Ok(())
    }

    fn check_error(&mut self, asked: &OpenRequest, error: &RequestError) -> Result<(), Violation> {
        let ClientRequest::Write(command) = &asked.request else {
            let unknown = matches!(error, RequestError::UnknownOutcome { .. })
                && !matches!(asked.request, ClientRequest::ChangeMembers(_));
            ensure!(!unknown, "{asked:?} is a read, but failed with an unknown outcome");
            return Ok(());
        };
        if let command @ Command::Idempotent(..) = command.split_user().1 {
            self.again.push(command.clone());
            return Ok(());
        }
        let unknown = matches!(error, RequestError::UnknownOutcome { .. });
        if unknown {
            record_unknown(&mut self.history, self.keys, asked.moment, command);
            return Ok(());
        }
        for value in writes(command, self.keys).into_iter().filter_map(|(_, value)| value) {
            ensure!(!self.committed.contains(&value), "{asked:?} was refused, but is committed: {error}");
            self.refused.insert(value);
        }
        Ok(())
    }
}

/// Whether a response leaves the request's outcome open: auth rejected it (a retry may be allowed), or the original
/// response was too long to be stored, or has expired.
fn is_denied(effect: &Effect) -> bool {
    matches!(
        effect,
        Effect::Refused(
            Refusal::Unauthenticated | Refusal::Forbidden | Refusal::TooOld { .. } | Refusal::TooLate
        )
    )
}

pub(super) fn is_authenticated(command: &Command) -> bool {
    matches!(command, Command::Authenticated(..))
}

/// A command on behalf of a user.
pub(super) fn authenticated(command: Command, user: &str) -> Command {
    Command::Authenticated(UserRef::User(user.to_owned()), Box::new(command))
}

/// Generates a random selection, which may start after `key`.
pub(super) fn draw_selection(chance: &mut Chance, key: &Bytes) -> Selection {
    let start_after = if chance.percent(50) { key.clone() } else { Bytes::new() };
    Selection {
        range: KeyRange::after(&Bytes::from_static(b"k"), &start_after),
        limit: u32::try_from(chance.between(1, 8)).expect("the limit is at most 8"),
        max_bytes: usize::MAX,
        keys_only: chance.percent(30),
        reverse: chance.percent(30),
        sort: chance.pick(&[Sort::Key, Sort::Key, Sort::Version, Sort::ModRevision]),
        ..Selection::default()
    }
}

pub(super) fn key_of(pos: u64) -> Bytes {
    // The history divides its limit by the first word of the keys.
    Bytes::from(format!("{}{pos}", ["k", "k", "ka"][pos as usize % 3]))
}

/// Records in the history that the outcome of this command is unknown.
fn record_unknown(history: &mut History, keys: u64, moment: u64, command: &Command) {
    for (key, value) in writes(command, keys) {
        history.record_unknown(&key, moment, value);
    }
}

/// Returns the keys that a command may write, with their values (`None`: deleted). `keys` is the number of keys.
fn writes(command: &Command, keys: u64) -> Vec<(Bytes, Option<Bytes>)> {
    match command {
        Command::Set { key, value, .. } => vec![(key.clone(), Some(value.clone()))],
        Command::Delete { key, .. } => vec![(key.clone(), None)],
        Command::Txn(txn) => writes_of(txn, keys),
        Command::Idempotent(_, command)
        | Command::Authenticated(_, command)
        | Command::Annotated(_, command) => writes(command, keys),
        Command::Noop
        | Command::CompactTombstones { .. }
        | Command::ExpireRequests { .. }
        | Command::Compact { .. }
        | Command::LimitHistory { .. }
        | Command::EvictHistory { .. }
        | Command::Bump { .. }
        | Command::Upgrade { .. }
        | Command::Publish(_)
        | Command::Grant { .. }
        | Command::Revoke { .. }
        | Command::Checkpoint(_)
        | Command::Access(_) => Vec::new(),
    }
}

/// Returns the keys that a command attaches to leases. Only lease holders attach keys, always by a top-level Set.
fn attached(command: &Command) -> Vec<Bytes> {
    let Command::Txn(txn) = command.split_user().1 else { return Vec::new() };
    let attached = txn.success.iter().filter_map(|operation| match operation {
        Op::Set { key, lease: Attachment::To(_), .. } => Some(key.clone()),
        _ => None,
    });
    attached.collect()
}

fn writes_of(txn: &Txn, keys: u64) -> Vec<(Bytes, Option<Bytes>)> {
    let of_operation = |operation: &Op| match operation {
        Op::Set { key, value, .. } => vec![(key.clone(), value.clone())],
        Op::Delete { key, .. } => vec![(key.clone(), None)],
        Op::DeleteRange { range, .. } => {
            (0..keys).map(key_of).filter(|key| range.contains(key)).map(|key| (key, None)).collect()
        }
        Op::Get { .. } | Op::List(_) => Vec::new(),
        Op::Txn(txn) => writes_of(txn, keys),
    };
    txn.success.iter().chain(&txn.failure).flat_map(of_operation).collect()
}

/// A selection of all keys with their values.
fn everything() -> Selection {
    Selection { limit: u32::MAX, max_bytes: usize::MAX, ..Selection::default() }
}

fn is_linearizable(request: &ClientRequest) -> bool {
    match request {
        // A retry may return the stored response of the first attempt.
        ClientRequest::Write(command) => !matches!(command.split_user().1, Command::Idempotent(..)),
        ClientRequest::Barrier | ClientRequest::WasDone(_) => true,
        ClientRequest::Lease { .. }
        | ClientRequest::HandOver { .. }
        | ClientRequest::ChangeMembers(_)
        | ClientRequest::Members
        | ClientRequest::NewestMembers
        | ClientRequest::Snapshot
        | ClientRequest::Export => false,
        ClientRequest::Get { consistency, .. }
        | ClientRequest::List { consistency, .. }
        | ClientRequest::View { consistency } => *consistency == Consistency::Linearizable,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_write_that_is_unanswered_at_the_end_may_have_been_read() {
        let mut clients = Clients::new(&Scenario::from_seed(0));
        let set = Command::Set { key: key_of(0), value: "v".into(), if_mod_revision: None };
        clients.ask(ClientToken(1), 0, ClientRequest::Write(set));
        let asked = clients.history.now();
        clients.history.record(&key_of(0), asked, Action::Read(Some("v".into())));
        clients.history.check().expect_err("no recorded write explains the read");
        clients.give_up();
        assert_eq!(clients.history.check().unwrap(), 0);
    }
}
