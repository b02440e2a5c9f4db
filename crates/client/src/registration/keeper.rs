//! The task of a registration.
//!
//! It compares the key with what it should be, corrects it, and waits for a reason to look again. Every write is
//! conditional on the revision that the task has read, so neither a delayed write nor a rival goes unnoticed. To unlist
//! the key, the task revokes its lease, which also fences a write that is still in flight.

use std::convert::Infallible;
use std::time::Duration;

use bytes::Bytes;
use tokio::sync::watch;

use super::claim::{Claim, Decision, Facts, Overwritten};
use super::{Found, State, Wanted, registered_revision, sibling};
use crate::check::{Check, Health};
use crate::lifetime::Task;
use crate::raw::Received;
use crate::retry::{Retry, wall_clock};
use crate::{Client, Entry, Error, Lease, v1};

/// A revision that no key has.
const NO_REVISION: u64 = u64::MAX >> 1;

pub(super) struct Keeper {
    client: Client,
    key: Bytes,
    /// The last value that was stored, or else the first one.
    value: Bytes,
    ttl: Duration,
    lease: Option<Lease>,
    claim: Claim,
    health: watch::Receiver<Health>,
    checking: Option<Task>,
    retry: Retry,
}

fn unhealthy(why: &str) -> Error {
    Error::Failed(format!("its check does not pass: {why}").into())
}

impl Keeper {
    pub(super) fn new(client: Client, key: Bytes, value: Bytes, ttl: Duration) -> Self {
        let retry = Retry::new(&client.raw, "registration of", &key);
        Self {
            client,
            key,
            value,
            ttl,
            lease: None,
            claim: Claim::NEW,
            health: watch::channel(Ok(())).1,
            checking: None,
            retry,
        }
    }

    /// Makes the first attempt. With a check, that only finds out whether the cluster would refuse the key.
    pub(super) async fn begin(&mut self, check: Option<Check>) -> Result<Found, Error> {
        let Some(check) = check else {
            let outcome = self.reconcile(&self.value.clone()).await;
            if !outcome.as_ref().is_err_and(Error::is_refusal) {
                self.log(&outcome);
            }
            return outcome;
        };

        if let Err(error) = self.rehearse().await
            && error.is_refusal()
        {
            return Err(error);
        }
        let why = "it has not succeeded yet";
        let sender;
        (sender, self.health) = watch::channel(Err(why.to_owned()));
        self.checking = Some(Task(tokio::spawn(check.run(sender))));
        Err(unhealthy(why))
    }

    /// Makes the requests of a registration, with a write whose condition fails.
    async fn rehearse(&mut self) -> Result<u64, Error> {
        self.client.get(&self.key).await?;
        let lease = self.valid_lease(false).await?;
        self.client.set(&self.key, &self.value).lease(lease).if_revision(NO_REVISION).await
    }

    pub(super) fn into_lease(self) -> Option<Lease> {
        self.lease
    }

    pub(super) async fn run(&mut self, mut wanted: watch::Receiver<Wanted>, state: watch::Sender<State>) {
        let mut health = self.health.clone();
        let has_check = self.checking.is_some();
        if has_check {
            self.warm_up(&mut wanted, &state).await;
        }
        loop {
            if has_check {
                self.stay_unlisted(&mut wanted, &state).await;
                self.retry.info("its check passes: listing the key");
            }
            let listed = async {
                if has_check {
                    self.attempt(&mut wanted, &state).await;
                }
                self.stay_listed(&mut wanted, &state).await
            };
            // Without a check, the sender is gone, and the key stays listed.
            let failed = async { health.wait_for(Result::is_err).await.map(|failed| failed.clone()) };
            let why = tokio::select! {
                never = listed => match never {},
                Ok(Err(why)) = failed => why,
            };
            self.unlist(&why, &state);
        }
    }

    fn unlist(&mut self, why: &str, state: &watch::Sender<State>) {
        self.retry.warn(&format!("unlisting the key: {}", unhealthy(why)));
        // Whatever prevents the next listing is logged anew.
        self.retry = Retry::new(&self.client.raw, "registration of", &self.key);
        self.claim.unlist(self.lease.take().map(|lease| lease.id()));
        state.send_modify(|state| {
            if registered_revision(&state.outcome).is_ok() {
                state.registered_at = wall_clock();
            }
        });
    }

    /// Notes whether another worker lists the instance before the first passed check. A restore ends this early.
    async fn warm_up(&mut self, wanted: &mut watch::Receiver<Wanted>, state: &watch::Sender<State>) {
        let client = self.client.raw.clone();
        let key = self.key.clone();
        let value = self.value.clone();
        let mut latest = None;
        tokio::select! {
            () = self.stay_unlisted(wanted, state) => {}
            () = sibling::track(&client, &key, &value, &mut latest) => {}
        }
        self.claim.set_sibling(latest);
    }

    /// Waits until the check passes. An update meanwhile only changes the value that will be stored.
    async fn stay_unlisted(&mut self, wanted: &mut watch::Receiver<Wanted>, state: &watch::Sender<State>) {
        let mut health = self.health.clone();
        loop {
            let Err(why) = health.borrow_and_update().clone() else { return };
            let version = wanted.borrow_and_update().version;
            state.send_modify(|state| {
                state.refusal.take_if(|_| state.version != version);
                state.version = version;
                state.outcome = Err(unhealthy(&why));
            });

            tokio::select! {
                _ = health.changed() => if let Err(why) = &*health.borrow() {
                    self.retry.warn(&format!("not listed yet: {}", unhealthy(why)));
                },
                Ok(()) = wanted.changed() => {}
            }
        }
    }

    /// Keeps the key as it should be, forever.
    async fn stay_listed(
        &mut self,
        wanted: &mut watch::Receiver<Wanted>,
        state: &watch::Sender<State>,
    ) -> Infallible {
        loop {
            let outcome = state.borrow().outcome.clone();
            tokio::select! {
                () = self.wait_for_next_attempt(&outcome) => {}
                Ok(()) = wanted.changed() => {}
            }
            if registered_revision(&outcome).is_ok() {
                state.send_modify(|state| state.registered_at = wall_clock());
            }
            // The next attempt may take long to fail.
            if outcome.is_ok() && !self.lease.as_ref().is_some_and(Lease::is_held) {
                let lost = Err(Error::Failed("its lease was revoked, or was not renewed in time".into()));
                state.send_modify(|state| state.outcome.clone_from(&lost));
                self.log(&lost);
            }
            self.attempt(wanted, state).await;
        }
    }

    async fn attempt(&mut self, wanted: &mut watch::Receiver<Wanted>, state: &watch::Sender<State>) {
        let Wanted { version, value } = wanted.borrow_and_update().clone();
        let last = state.borrow().clone();
        // A write whose outcome is unknown may have listed the key too.
        state.send_modify(|state| state.was_listed = true);
        let (outcome, refusal) = match last.refusal {
            Some(refusal) if last.version == version => {
                (self.reconcile(&self.value.clone()).await, Some(refusal))
            }
            Some(_) | None => self.store(value).await,
        };
        self.log(&outcome);
        state.send_replace(State { version, refusal, outcome, was_listed: true, ..last });
    }

    /// Registers a value. If the cluster refuses it but accepts the previous one, keeps that and also returns the refusal.
    async fn store(&mut self, value: Bytes) -> (Result<Found, Error>, Option<Error>) {
        let outcome = self.reconcile(&value).await;
        match &outcome {
            Ok(Found { rival: None, .. }) => self.value = value,
            Err(refusal @ (Error::Invalid(_) | Error::Rejected(_))) if value != self.value => {
                if let Ok(found) = self.reconcile(&self.value.clone()).await {
                    self.retry.warn(&format!("keeping the previous value: {refusal}"));
                    return (Ok(found), Some(refusal.clone()));
                }
            }
            Ok(_) | Err(_) => {}
        }
        (outcome, None)
    }

    /// Pauses after a failure. Otherwise waits until the key changes, its watch ends, or the lease may have expired.
    async fn wait_for_next_attempt(&mut self, outcome: &Result<Found, Error>) {
        let (Ok(found), Some(lease)) = (outcome, &self.lease) else { return self.retry.pause().await };
        let changed = async {
            let mut watch = self.client.raw.watch_key_after(&self.key, found.revision);
            while let Ok(Received::Response(response)) = watch.receive().await {
                if !response.restart && response.events.is_empty() {
                    continue;
                }
                // A rival may leave at any moment, and callers then have no instance until the key is taken back.
                let mut written = response.events.iter().filter_map(|event| event.kv.as_ref());
                if found.rival.is_some() || written.any(|kv| kv.lease != 0 && kv.lease != lease.id()) {
                    return;
                }
                break;
            }
            // Another program may undo each write, or the watch may be refused each time.
            self.retry.pause().await;
        };
        tokio::select! {
            () = changed => {}
            () = lease.lost() => {}
        }
    }

    /// Gives the key this value, unless it belongs to another process.
    async fn reconcile(&mut self, value: &Bytes) -> Result<Found, Error> {
        loop {
            let get = v1::GetRequest { key_bytes: self.key.clone(), ..Default::default() };
            let response = self.client.raw.get(get).await?;
            let v1::Header { revision, cluster_id, .. } = response.header.unwrap_or_default();
            let entry = response.kv.map(Entry::from);
            let mod_revision = entry.as_ref().map_or(0, Entry::revision);
            let create_revision = entry.as_ref().map_or(0, Entry::create_revision);
            let attached_to = entry.as_ref().and_then(Entry::lease);

            // A key that has left the lease may have expired with it.
            let is_attached = attached_to == self.lease.as_ref().map(Lease::id);
            let lease = self.valid_lease(is_attached).await?;
            let has_value = entry.is_some_and(|entry| entry.value() == value);

            let facts = Facts { cluster_id, mod_revision, create_revision, attached_to, has_value, lease };
            let overwritten = match self.claim.decide(facts) {
                Decision::StandBy { rival } => {
                    self.claim.stand_by();
                    return Ok(Found { revision, rival: Some(rival) });
                }
                Decision::Keep => {
                    self.claim.confirm(mod_revision, cluster_id);
                    return Ok(Found { revision, rival: None });
                }
                Decision::Write(overwritten) => overwritten,
            };

            let revision =
                match self.client.set(&self.key, value).lease(lease).if_revision(mod_revision).await {
                    Err(Error::ConditionFailed { .. }) => continue,
                    revision => revision?,
                };
            match overwritten {
                Overwritten::Expected => {}
                Overwritten::Predecessor(other) => {
                    self.retry.info(&format!("took the key over from lease {other}"))
                }
                Overwritten::ForeignValue => {
                    self.retry.warn("replaced a value that another client has written, or that a restore has brought back");
                }
                Overwritten::Deletion => {
                    self.retry.warn("the key was deleted or has expired, and was written again")
                }
            }
            self.claim.confirm(revision, cluster_id);
            return Ok(Found { revision, rival: None });
        }
    }

    /// Returns the id of a valid lease. After an outage that is usually the old one, so the key never disappears.
    async fn valid_lease(&mut self, is_known_to_exist: bool) -> Result<u64, Error> {
        if let Some(lease) = &mut self.lease {
            if is_known_to_exist && lease.is_held() {
                return Ok(lease.id());
            }
            match lease.resume().await {
                Ok(true) => return Ok(lease.id()),
                // The client's new token may be that of another user than the lease's owner.
                Ok(false) | Err(Error::Denied(_)) => self.lease = None,
                Err(error) => return Err(error),
            }
        }
        let purpose = self.key.escape_ascii().to_string();
        let lease = self.client.lease_for(&purpose, self.ttl).await?;
        Ok(self.lease.insert(lease).id())
    }

    fn log(&mut self, outcome: &Result<Found, Error>) {
        match registered_revision(outcome) {
            Ok(_) => self.retry.succeeded("registered"),
            Err(error) => self.retry.failed("not registered", &error),
        }
    }
}
