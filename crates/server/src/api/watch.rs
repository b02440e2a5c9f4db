//! Watches: what changes in a range of keys, for as long as somebody wants to know.
//!
//! A response is made only when the client takes it. So a slow client costs nothing but what it knows
//! ([`lograft_kv::Watcher`]), and when it takes the next response, that holds everything since the last one.

use std::sync::Arc;
use std::time::Duration;

use bytes::Bytes;
use lograft_kv::{Access, Change, KeyRange, Position, Right, Store, VersionedValue, Watcher, WindowRead};
use lograft_node::limits::{KIB, Limits};
use lograft_node::{ClientRequest, Consistency, Header, RequestError, ResponseBody};
use lograft_types::Revision;
use prost::Message;
use tokio::task::yield_now;
use tokio::time::{Instant, sleep, sleep_until, timeout_at};
use tokio_stream::Stream;

use super::caller::{Caller, tenant};
use super::check::Invalid;
use super::keys::{key, key_range, with_key};
use super::offload::{KEY_BYTES, Place, is_large};
use super::user_stream::UserStream;
use super::{Api, ApiError, convert, search_cost_bytes};
use crate::budget::{self, StreamTicket, stream_ticket};
use lograft_actor::change_feed::{MAX_WATCHES, NoFeed, Subscription};
use lograft_proto::{EncodedWatchResponse, v1};

/// How often a watch without changes tells its progress, if its client wants to know.
pub const PROGRESS: Duration = Duration::from_secs(10);

/// To look for changes and to send a response is as much work as to send this many bytes more.
const LOOK_BYTES: usize = KIB;

/// After a response, the next one gathers what changes for this long. Otherwise, a thousand watches of a busy key would
/// cost more than the writes.
const GATHERING: Duration = Duration::from_millis(10);

/// How long a watch that needs the map waits if the node has no time for it.
const RETRY: Duration = Duration::from_millis(100);

/// A watch. See the [module](self).
#[derive(Debug)]
pub struct Watch {
    subscription: Subscription,
    api: Api,
    /// Who watches. They may lose the right meanwhile.
    caller: Option<Caller>,
    ticket: StreamTicket,
    wanted: WatchFilter,
    progress: Duration,
    /// When the last response was made; `None`: there was none.
    last: Option<Instant>,
    /// The last response told everything: the next one gathers.
    gathers: bool,
    /// When the watch began, the client was ahead of this node.
    is_ahead: bool,
    /// The client wants to hear of a later revision than the newest one. Until that has come, it has no position: elsewhere,
    /// one that nobody has reached would be taken for that of another history.
    begins_later: bool,
}

/// What a client wants to hear.
#[derive(Clone, Copy, Debug)]
struct WatchFilter {
    sets: bool,
    deletions: bool,
    prev_kv: bool,
    progress: bool,
    differences: bool,
}

impl WatchFilter {
    fn includes(self, change: &Change) -> bool {
        if change.stored.is_some() { self.sets } else { self.deletions }
    }

    /// How many bytes of a change are sent, at most.
    fn bytes_of(self, change: &Change) -> usize {
        match &change.prev {
            _ if !self.includes(change) => 0,
            Some(prev) if !self.prev_kv => change.encoded_bytes() - prev.value.len(),
            _ => change.encoded_bytes(),
        }
    }
}

/// What a client is told at a time.
#[derive(Clone, Debug)]
pub struct WatchMessage {
    header: Header,
    news: lograft_kv::ChangeBatch,
    prev_kv: bool,
    /// See [`Watch::begins_later`].
    has_position: bool,
}

impl Api {
    /// Begins a watch. One without a beginning tells what changes from now on, so this node first hears what is old news to
    /// others. Without a majority it soon begins with what this node has. One that first tells what is there is a read, and
    /// needs a majority like any other.
    ///
    /// # Errors
    /// A broken limit, too many watches, changes that are gone, or no leader in time.
    pub async fn watch(&self, watch: v1::WatchRequest) -> Result<Watch, ApiError> {
        let wanted = WatchFilter {
            sets: !watch.no_set,
            deletions: !watch.no_delete,
            prev_kv: watch.prev_kv,
            progress: watch.progress,
            differences: !watch.no_net,
        };
        let position = position(&watch)?;
        let goes_on = !watch.position.is_empty();
        let is_read = watch.initial && !goes_on;
        let range = range(watch, self.limits())?;
        let feed = self.handle.feed();
        self.may_watch(&range).await?;
        if position.is_none() {
            self.is_current().await;
        } else if is_read && !self.is_current().await {
            // At once, so that the client has time left for another node.
            return Err(ApiError::watch_is_behind());
        }
        // A node that catches up may have learned meanwhile that rights are checked, and not yet of this caller.
        self.may_watch(&range).await?;
        let present = feed.present().revision;
        let position = position.unwrap_or_else(|| Position::at(present));
        if !wanted.differences && position.is_whole() && position.complete < feed.start() {
            return Err(ApiError::changes_gone(position.complete));
        }
        let subscription = feed
            .subscribe(Watcher::new(range, position), tenant(feed.guard().as_deref()))
            .map_err(|error| match error {
                NoFeed::Full => ApiError::too_many_watches(MAX_WATCHES),
                NoFeed::Closed => ApiError::watch_ended(),
            })?;
        if let Some(access) = feed.guard() {
            self.check_watches(&access)?;
        }
        let progress = self.progress;
        Ok(Watch {
            subscription,
            api: self.clone(),
            caller: Caller::current(),
            ticket: stream_ticket(),
            wanted,
            progress,
            last: None,
            gathers: false,
            is_ahead: goes_on && position.newest > present,
            begins_later: !goes_on && position.newest > present,
        })
    }

    /// Checks that the watches of the caller, with the one that has just begun, are within the quotas of their roles.
    fn check_watches(&self, access: &Access) -> Result<(), ApiError> {
        let Some(user) = self.user(Some(access))? else { return Ok(()) };
        for (name, role) in access.quotas_of(&user) {
            let most = role.quota.watches;
            if most > 0 && self.watches_of(access, name) > most {
                return Err(ApiError::over_quota(name, "watches", most));
            }
        }
        Ok(())
    }
}

/// What it costs to look for a difference: at the keys that are there, and at those that are gone.
fn catch_up_cost_bytes(store: &Store, range: &KeyRange) -> usize {
    let gone = usize::try_from(store.deletions_in(range)).unwrap_or(usize::MAX);
    search_cost_bytes(store, range).saturating_add(gone.saturating_mul(KEY_BYTES))
}

/// Where a watch begins; `None`: with the next change.
fn position(watch: &v1::WatchRequest) -> Result<Option<Position>, Invalid> {
    if !watch.position.is_empty() {
        let position = Position::parse(&watch.position);
        return position.map(Some).ok_or(Invalid::Watch("position must be that of an earlier response"));
    }
    Ok(match watch.from_revision {
        _ if watch.initial => Some(Position::default()),
        0 => None,
        // Nobody needs to hear of the time before the first change.
        from => Some(Position::at(Revision::new(from - 1).max(Revision::EMPTY_STORE))),
    })
}

/// The keys that are watched.
fn range(mut watch: v1::WatchRequest, limits: &Limits) -> Result<KeyRange, Invalid> {
    if watch.initial && watch.from_revision > 0 {
        return Err(Invalid::Watch("a watch is either initial or has a from_revision: give one of them"));
    }
    if watch.no_set && watch.no_delete {
        return Err(Invalid::Watch(
            "with both no_set and no_delete, there is nothing to tell: give one of them",
        ));
    }
    // A part of the request would keep all of it in memory for as long as the watch lasts.
    for part in [&mut watch.key_bytes, &mut watch.prefix_bytes, &mut watch.start_bytes, &mut watch.end_bytes]
    {
        *part = Bytes::copy_from_slice(part);
    }
    let range = key_range(
        (watch.prefix, watch.prefix_bytes),
        (watch.start, watch.start_bytes),
        (watch.end, watch.end_bytes),
        limits,
    )?;
    if watch.key.is_empty() && watch.key_bytes.is_empty() {
        return Ok(range);
    }
    if range != KeyRange::default() {
        return Err(Invalid::Watch("a watch has either a key or a range: give one of them"));
    }
    Ok(KeyRange::only(&key(watch.key, watch.key_bytes, limits)?))
}

impl Watch {
    /// Waits for the next response. After an error, there is none.
    ///
    /// # Errors
    /// The node stops, or the changes are gone and the client does not want a difference.
    pub async fn next(&mut self) -> Result<WatchMessage, ApiError> {
        // What it takes counts for the client, as for any other request.
        let (caller, ticket) = (self.caller.clone(), self.ticket.ticket());
        let next = budget::within(ticket, self.next_message());
        Caller::scope_of(caller, next).await
    }

    async fn next_message(&mut self) -> Result<WatchMessage, ApiError> {
        if let (Some(last), true) = (self.last, std::mem::take(&mut self.gathers)) {
            sleep_until(last + GATHERING).await;
        }
        if self.last.is_none() {
            self.api.settle_rights().await;
        }
        let (mut is_due, mut is_confirmed) = (false, false);
        let news = loop {
            if self.is_ahead {
                self.check_history().await?;
            }
            match self.read().await {
                Err(NoFeed::Closed | NoFeed::Full) => return Err(ApiError::watch_ended()),
                // Tell at once from which revision on.
                // Or what the client has heard of elsewhere is not here yet.
                Ok(WindowRead::Nothing | WindowRead::Early(_)) if self.last.is_none() => {
                    break self.progress();
                }
                Ok(WindowRead::Nothing | WindowRead::Early(_)) if is_due && !is_confirmed => {
                    // Changes that a node has not heard of are no silence. It may have no leader, or lag because its disk is
                    // full.
                    let has_leader =
                        self.api.handle.status().await.is_ok_and(|status| status.leader.is_some());
                    if !has_leader || !self.api.is_current().await {
                        return Err(ApiError::watch_is_behind());
                    }
                    // Something may have come meanwhile.
                    is_confirmed = true;
                }
                Ok(WindowRead::Nothing | WindowRead::Early(_)) if is_due => break self.progress(),
                // After the silence, the next look says how far it reaches.
                Ok(WindowRead::Nothing | WindowRead::Early(_)) => is_due = self.is_quiet_for_long().await,
                Ok(WindowRead::Unfinished) => yield_now().await,
                Ok(WindowRead::ChangeBatch(news)) => {
                    self.gathers = news.position.complete >= self.api.handle.feed().present().revision;
                    if let Some(news) = self.wanted(news) {
                        break news;
                    }
                }
                Ok(WindowRead::Behind) => {
                    if let Some(news) = self.catch_up().await?
                        && let Some(news) = self.wanted(news)
                    {
                        self.ticket.for_response(self.subscription.tenant(), news.cost_bytes()).await;
                        break news;
                    }
                }
            }
        };
        // The news is not newer than these rights.
        if !self.api.may_watch(self.subscription.watcher.range()).await? {
            // The client asks for this news again, and is judged by the newer rights.
            return Err(ApiError::watch_is_behind());
        }
        self.last = Some(Instant::now());
        Ok(news)
    }

    /// Looks into the window when it is this watch's turn. There is room to send the changes that it returns.
    async fn read(&mut self) -> Result<WindowRead, NoFeed> {
        let response_bytes = self.api.limits().watch_response_bytes;
        let Self { subscription, ticket, wanted, .. } = self;
        loop {
            subscription.queue.turn().await;
            let known = subscription.watcher.position();
            let reading = subscription.read(response_bytes)?;
            let (work_bytes, sent_bytes) = match &reading {
                WindowRead::ChangeBatch(news) => {
                    let sent_bytes = news.changes.iter().map(|change| wanted.bytes_of(change)).sum();
                    (KEY_BYTES * news.changes.len() + sent_bytes, sent_bytes)
                }
                WindowRead::Unfinished | WindowRead::Behind => (response_bytes, 0),
                WindowRead::Nothing | WindowRead::Early(_) => (0, 0),
            };
            subscription.queue.spend(LOOK_BYTES + work_bytes);
            if ticket.has_room(sent_bytes) {
                return Ok(reading);
            }
            // Thousands may wait, so none keeps the changes meanwhile: it reads them again.
            drop(reading);
            subscription.watcher = Watcher::new(subscription.watcher.range().clone(), known);
            ticket.for_response(subscription.tenant(), sent_bytes).await;
        }
    }

    /// All news as a stream. It ends after an error, and once the caller may not read its keys any more.
    pub fn into_stream(self) -> impl Stream<Item = Result<WatchMessage, ApiError>> + Send {
        let (api, caller) = (self.api.clone(), self.caller.clone());
        let right = Some(Right::Read(self.subscription.watcher.range().clone()));
        let news = futures_util::stream::unfold(Some(self), |watch| async {
            let mut watch = watch?;
            let next = watch.next().await;
            let rest = next.is_ok().then_some(watch);
            Some((next, rest))
        });
        UserStream::new(api, caller, right, Box::pin(news))
    }

    /// Finds out whether a position that is ahead of this node is ahead of the whole cluster, too. Then it is of another
    /// history, such as that of the same backup when it was restored before, and the client starts over.
    async fn check_history(&mut self) -> Result<(), ApiError> {
        let known = self.subscription.watcher.position();
        let present = || self.api.handle.feed().present().revision;
        if known.newest > present() {
            if !self.api.is_current().await {
                // Nobody can tell now.
                return Ok(());
            }
            if known.newest > present() {
                if !self.wanted.differences {
                    return Err(ApiError::changes_gone(known.complete));
                }
                self.subscription.watcher.start_over();
            }
        }
        self.is_ahead = false;
        Ok(())
    }

    /// Waits until something may have changed. Returns whether the client should hear that nothing has.
    async fn is_quiet_for_long(&self) -> bool {
        let last = self.last.unwrap_or_else(Instant::now);
        let woken = self.subscription.woken();
        if self.wanted.progress {
            return timeout_at(last + self.progress, woken).await.is_err();
        }
        if self.is_ahead {
            // Soon somebody may be able to tell whose history this is.
            let _ = timeout_at(Instant::now() + self.progress, woken).await;
        } else {
            woken.await;
        }
        false
    }

    /// Takes the next part of the difference from the map.
    async fn catch_up(&mut self) -> Result<Option<lograft_kv::ChangeBatch>, ApiError> {
        let known = self.subscription.watcher.position();
        let consistency = Consistency::Serializable;
        let response_bytes = self.api.limits().watch_response_bytes;
        let mut place = None;
        loop {
            match self.api.handle.request(ClientRequest::View { consistency }, None).await {
                Ok(answer) => {
                    let ResponseBody::Viewed(store) = answer.body else { return Err(ApiError::misfit()) };
                    let mut watcher = self.subscription.watcher.clone();
                    let place = match place.take() {
                        Some(place) => place,
                        None if is_large(catch_up_cost_bytes(&store, watcher.range())) => {
                            // Nobody waits with an old state in its hands.
                            drop(store);
                            place = Some(Place::for_much(self.api.tenant()).await);
                            continue;
                        }
                        None => Place::for_little(),
                    };
                    let catch_up = move || {
                        let news = watcher.catch_up(&store, response_bytes);
                        (watcher, news)
                    };
                    let (watcher, news) = place.run(catch_up).await;
                    self.subscription.watcher = watcher;
                    // Who was told a part of what is there has to be told the rest.
                    if news.is_some() && known.is_whole() && !self.wanted.differences {
                        return Err(ApiError::changes_gone(known.complete));
                    }
                    return Ok(news);
                }
                Err(RequestError::ShuttingDown) => return Err(ApiError::watch_ended()),
                // The node is busy, or loads another map. Others have their turns meanwhile.
                Err(_) => {
                    place = None;
                    sleep(RETRY).await;
                }
            }
        }
    }

    /// What the client wants to hear of this news.
    fn wanted(&self, mut news: lograft_kv::ChangeBatch) -> Option<WatchMessage> {
        news.changes.retain(|change| self.wanted.includes(change));
        // Whoever waits for what is there must hear when that was all.
        if news.changes.is_empty() && !news.is_difference {
            return None;
        }
        let prev_kv = self.wanted.prev_kv;
        Some(WatchMessage { header: self.api.handle.feed().present(), news, prev_kv, has_position: true })
    }

    fn progress(&self) -> WatchMessage {
        let position = self.subscription.watcher.position();
        let news = lograft_kv::ChangeBatch { position, ..lograft_kv::ChangeBatch::default() };
        let header = self.api.handle.feed().present();
        let has_position = !self.begins_later || position.newest <= header.revision;
        WatchMessage { header, news, prev_kv: false, has_position }
    }
}

impl WatchMessage {
    /// What it costs to write it down: as much as handling this many bytes.
    pub(crate) fn cost_bytes(&self) -> usize {
        self.news.changes.iter().map(|change| change.encoded_bytes()).sum()
    }

    fn position(&self) -> String {
        if self.has_position { self.news.position.to_string() } else { String::new() }
    }

    /// For gRPC.
    pub fn encoded(self) -> EncodedWatchResponse {
        let position = self.position();
        let Self { header, news, prev_kv, .. } = self;
        let encode = |change: &Arc<Change>| {
            let has_prev = prev_kv && change.prev.is_some();
            if has_prev {
                encode(change, true)
            } else {
                change.encoded.get_or_init(|| encode(change, false)).clone()
            }
        };
        EncodedWatchResponse {
            header: Some(convert::header(header)),
            events: news.changes.iter().map(encode).collect(),
            net: news.is_difference,
            complete_revision: news.position.complete.get(),
            restart: news.starts_over,
            position,
        }
    }
}

impl From<WatchMessage> for v1::WatchResponse {
    fn from(news: WatchMessage) -> Self {
        let position = news.position();
        let WatchMessage { header, news, prev_kv, .. } = news;
        Self {
            header: Some(convert::header(header)),
            events: news.changes.iter().map(|change| event(change, prev_kv)).collect(),
            net: news.is_difference,
            complete_revision: news.position.complete.get(),
            restart: news.starts_over,
            position,
        }
    }
}

fn encode(change: &Change, prev_kv: bool) -> Bytes {
    event(change, prev_kv).encode_to_vec().into()
}

fn event(change: &Change, prev_kv: bool) -> v1::Event {
    let prev = change.prev.as_ref().filter(|_| prev_kv);
    let prev_kv = prev.map(|prev| with_key(&change.key, prev));
    let (r#type, kv) = match &change.stored {
        Some(stored) => (v1::event::Type::Set, with_key(&change.key, stored)),
        None => {
            let kv = with_key(&change.key, &VersionedValue::default());
            (v1::event::Type::Delete, v1::KeyValue { mod_revision: change.revision.get(), ..kv })
        }
    };
    v1::Event { r#type: r#type.into(), kv: Some(kv), prev_kv }
}

#[cfg(test)]
mod tests;
