//! The program of `exec`, with its check and its registration.

use std::process::ExitStatus;
use std::sync::{Arc, OnceLock};
use std::time::Duration;

use futures_util::stream::{self, BoxStream, StreamExt};
use lograft_client::{Check, Client, Register, Registration};
use tokio::sync::{Mutex, watch};
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, sleep_until};

use super::ExecArgs;
use super::delivery::{Delivery, Target};
use super::health::{Condition, Health, Limits};
use crate::cli::coordinate::supervised::Supervised;
use crate::cli::exit::{Code, Failure, print_stderr};
use crate::cli::read_write::keys::bytes;
use crate::cli::run::signals::Signals;

/// The pause before a request or a write that has failed is repeated.
pub(crate) const RETRY_PAUSE: Duration = Duration::from_secs(1);

type Probe = Result<(), String>;

/// What has happened to the program.
pub(crate) enum Event {
    /// Its check has a new result. That happens regularly, even without `--check`.
    Probed,
    Exited,
    /// A signal asks to stop it.
    Stop,
}

/// How a running program takes other settings.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum Switch {
    /// It is serving, so it must not be interrupted before it is unlisted.
    InTurn {
        /// Whether no instance has run the settings yet, so that it is listed only once they have held for a while.
        is_cautious: bool,
    },
    /// It returns to the settings that it had before its turn.
    Back,
    /// It does not work, so it may not react to its signal either.
    Restart,
}

pub(crate) struct Program<'a> {
    client: &'a Client,
    args: &'a ExecArgs,
    target: &'a Target,
    /// The origin of the times in `health`.
    epoch: Instant,
    /// The process, or why there is none.
    process: Result<Supervised, Failure>,
    started_at: Instant,
    /// Whether the process has ever been healthy, so that it is prepared for its signal.
    was_healthy: bool,
    is_signal_due: bool,
    /// See [`Self::is_reloading`].
    is_reloading: bool,
    /// Why the program could not be given the settings of its turn. It still runs the earlier ones.
    refusal: Option<String>,
    health: Health,
    probes: BoxStream<'static, Probe>,
    listing: Option<Listing>,
    written: Option<Delivery>,
    has_write_failed: bool,
}

impl<'a> Program<'a> {
    /// Starts nothing yet, but fails if the cluster refuses the registration.
    pub(crate) async fn prepare(
        client: &'a Client,
        args: &'a ExecArgs,
        target: &'a Target,
    ) -> Result<Self, Failure> {
        let listing = match Listing::new(client, args) {
            Some((listing, request)) => {
                let registration = request().await?;
                listing.registration.get_or_init(|| registration);
                Some(listing)
            }
            None => None,
        };
        let now = Instant::now();
        Ok(Self {
            client,
            args,
            target,
            epoch: now,
            process: Err(Failure::new(Code::Interrupted, "")),
            started_at: now,
            was_healthy: false,
            is_signal_due: false,
            is_reloading: false,
            refusal: None,
            health: Health::new(limits(args), Duration::ZERO, Duration::ZERO),
            probes: stream::pending().boxed(),
            listing,
            written: None,
            has_write_failed: false,
        })
    }

    /// Converts an instant to the time of a [`Condition`].
    pub(crate) fn time_of(&self, instant: Instant) -> Duration {
        instant.saturating_duration_since(self.epoch)
    }

    pub(crate) fn condition(&self) -> Condition {
        if let Some(why) = &self.refusal {
            return Condition::Unhealthy { why: why.clone(), since: self.epoch.elapsed() };
        }
        let (why, is_success) = match &self.process {
            Ok(process) if !process.has_exited() => return self.health.condition().clone(),
            Ok(process) => match process.status() {
                Some(status) => (format!("the program has exited ({status})"), status.success()),
                None => ("the program could not be run".to_owned(), false),
            },
            Err(failure) => (failure.to_string(), false),
        };
        Condition::Exited { why, is_failed_start: !is_success && !self.was_healthy }
    }

    /// Whether the program has had its signal in a rollout, and has not been healthy since.
    pub(crate) const fn is_reloading(&self) -> bool {
        self.is_reloading
    }

    /// Starts the program for the first time. Fails if its file cannot be written.
    pub(crate) fn start_first(&mut self, settings: &Delivery, stop: &mut Signals) -> Result<(), Failure> {
        self.target.write(settings)?;
        self.written = Some(settings.clone());
        self.spawn(settings, stop);
        self.watch(Duration::ZERO, Duration::ZERO);
        Ok(())
    }

    /// Makes [`Self::shut_down`] fail in this way, for a program that has not been started.
    pub(crate) fn abandon(&mut self, failure: Failure) {
        self.process = Err(failure);
    }

    fn spawn(&mut self, settings: &Delivery, stop: &mut Signals) {
        self.process = Supervised::spawn(&self.args.command, &settings.variables(), None, stop);
        self.started_at = Instant::now();
        self.was_healthy = false;
        self.is_signal_due = false;
    }

    /// Judges the program afresh, beginning after `delay`.
    fn watch(&mut self, quarantine: Duration, delay: Duration) {
        self.health = Health::new(limits(self.args), quarantine, self.epoch.elapsed());
        let check = self.args.listing.check();
        let interval = match check {
            Some(_) => self.args.listing.check_interval,
            None => self.args.listing.check_interval.min(self.args.min_healthy),
        };
        let probe = move |due| {
            let check = check.clone();
            async move {
                sleep_until(due).await;
                let next = Instant::now() + interval;
                Some((if let Some(check) = check { check.probe().await } else { Ok(()) }, next))
            }
        };
        self.probes = stream::unfold(Instant::now() + delay, probe).boxed();
        if self.listing.is_none() {
            self.listing = Listing::spawn(self.client, self.args);
        }
    }

    /// Waits for the next event, and passes signals on meanwhile. Cancel safe.
    pub(crate) async fn event(&mut self, stop: &mut Signals) -> Event {
        let Ok(process) = &mut self.process else { return Event::Exited };
        let result = tokio::select! {
            biased;
            is_asked = process.until_stopping(stop) => return if is_asked { Event::Stop } else { Event::Exited },
            Some(result) = self.probes.next() => result,
        };

        self.health.observe(&result, self.epoch.elapsed());
        if *self.health.condition() == Condition::Healthy {
            self.was_healthy = true;
            self.is_reloading = false;
        }
        if let Some(listing) = self.listing.as_ref().filter(|_| self.health.is_cleared()) {
            listing.results.send_modify(|last| *last = result);
        }
        self.send_due_signal();
        Event::Probed
    }

    /// Writes the file. Returns whether that has succeeded, and reports the first failure of several.
    pub(crate) fn write(&mut self, settings: &Delivery) -> bool {
        if self.written.as_ref() == Some(settings) {
            return true;
        }
        let result = self.target.write(settings);
        match &result {
            Ok(()) => self.written = Some(settings.clone()),
            Err(failure) if !self.has_write_failed => print_stderr(&format!("{failure}; trying again")),
            Err(_) => {}
        }
        self.has_write_failed = result.is_err();
        result.is_ok()
    }

    /// Sends the program its signal, if it has one, as soon as it is prepared for it.
    pub(crate) fn reload(&mut self) {
        self.is_signal_due = true;
        self.send_due_signal();
    }

    fn send_due_signal(&mut self) {
        let (Ok(process), Some(signal), true) = (&self.process, self.args.signal, self.is_signal_due) else {
            return;
        };
        // The signal would kill a program that has just started, and has no handler yet.
        if self.was_healthy || process.expects(signal) || self.started_at.elapsed() >= self.args.min_healthy {
            process.signal(signal);
            self.is_signal_due = false;
        }
    }

    /// Gives the program other settings, by its signal or a restart. Returns `false` if a signal asks to stop meanwhile.
    pub(crate) async fn switch(&mut self, settings: &Delivery, how: Switch, stop: &mut Signals) -> bool {
        let is_voluntary = matches!(how, Switch::InTurn { .. });
        if self.refusal.take().is_some() && self.written.as_ref() == Some(settings) {
            return true;
        }
        // A full disk must not take a working program out of service.
        if is_voluntary && let Err(failure) = self.target.rehearse(settings) {
            self.refusal = Some(failure.to_string());
            return true;
        }

        let is_registered = !self.args.register.is_empty();
        let is_cautious = how == Switch::InTurn { is_cautious: true } && is_registered;
        let reloads =
            self.args.signal.is_some() && how != Switch::Restart && self.was_healthy && self.is_running();
        let vacate = async {
            if is_cautious || !reloads {
                self.unlist(is_voluntary).await;
            }
            while !self.write(settings) {
                sleep(RETRY_PAUSE).await;
            }
            if !reloads
                && let Ok(process) = &mut self.process
                && let Err(failure) = process.terminate(sleep(self.args.stop_timeout)).await
            {
                print_stderr(&failure.message);
            }
        };
        tokio::select! {
            biased;
            _ = stop.any() => return false,
            () = vacate => {}
        }

        // Without a check, only time shows that a program has opened its port.
        let is_unchecked = is_registered && !reloads && self.args.listing.check().is_none();
        let quarantine = if is_cautious || is_unchecked { self.args.min_healthy } else { Duration::ZERO };
        self.is_reloading = reloads;
        if reloads {
            self.reload();
            // A check right after the signal would still see the old settings.
            self.watch(quarantine, self.args.listing.check_interval);
        } else {
            self.spawn(settings, stop);
            self.watch(quarantine, Duration::ZERO);
        }
        true
    }

    fn is_running(&self) -> bool {
        self.process.as_ref().is_ok_and(|process| !process.has_exited())
    }

    /// Deletes the key, and gives callers time to notice, unless the program has exited.
    async fn unlist(&mut self, is_voluntary: bool) {
        if let Ok(process) = &mut self.process
            && let Some(registration) = self.listing.as_ref().and_then(|listing| listing.registration.get())
        {
            let drained = async {
                if is_voluntary && registration.close().await.is_err() {
                    print_stderr("the restart waits until the instance is unlisted");
                    wait_until_unlisted(self.client, self.args).await;
                }
                registration.drain(self.args.listing.drain).await;
            };
            tokio::select! {
                biased;
                () = process.exited() => {}
                () = drained => {}
            }
        }
        self.listing = None;
    }

    /// Whether the program has passed its check last time, or has not been given the settings in question yet.
    pub(crate) fn is_passing(&self) -> bool {
        matches!(self.health.condition(), Condition::Healthy | Condition::Starting { is_passing: true, .. })
    }

    /// Drains and stops the program, unless it has exited. Returns its exit status.
    pub(crate) async fn shut_down(self, stop: &mut Signals) -> Result<ExitStatus, Failure> {
        let Self { args, listing, process, probes, .. } = self;
        drop(probes);
        let drain = async move {
            if let Some(registration) = listing.as_ref().and_then(|listing| listing.registration.get()) {
                registration.drain(args.listing.drain).await;
            }
        };
        process?.wind_down(drain, stop).await
    }
}

const fn limits(args: &ExecArgs) -> Limits {
    Limits { start_timeout: args.start_timeout, min_healthy: args.min_healthy }
}

/// Waits out an outage, until the key is deleted, or its lease must have expired so that the key is another instance's.
async fn wait_until_unlisted(client: &Client, args: &ExecArgs) {
    let mut reachable_since = None;
    loop {
        match client.get(bytes(&args.register[0])).await {
            Ok(None) => return,
            Ok(Some(_)) if reachable_since.get_or_insert_with(Instant::now).elapsed() > args.listing.ttl => {
                return;
            }
            Ok(Some(_)) => {}
            Err(_) => reachable_since = None,
        }
        sleep(RETRY_PAUSE).await;
    }
}

/// A registration whose check takes its results from the program's. Dropping it deletes the key.
struct Listing {
    results: watch::Sender<Probe>,
    registration: Arc<OnceLock<Registration>>,
    registering: JoinSet<()>,
}

impl Listing {
    /// Returns a listing that has no registration yet, and a function that requests one; `None` without `--register`.
    fn new(client: &Client, args: &ExecArgs) -> Option<(Self, impl Fn() -> Register + use<>)> {
        let [key, value] = args.register.clone().try_into().ok()?;
        let (results, receiver) = watch::channel(Ok(()));
        let receiver = Arc::new(Mutex::new(receiver));
        let next_result = move || {
            let receiver = Arc::clone(&receiver);
            async move {
                let mut receiver = receiver.lock().await;
                receiver.changed().await.map_err(|_| "the program is stopping".to_owned())?;
                receiver.borrow_and_update().clone()
            }
        };
        let check = Check::function(next_result).interval(Duration::ZERO).timeout(Duration::MAX);

        let client = client.clone();
        let ttl = args.listing.ttl;
        let request = move || client.register(bytes(&key), bytes(&value)).ttl(ttl).check(check.clone());
        Some((Self { results, registration: Arc::default(), registering: JoinSet::new() }, request))
    }

    /// Registers in the background, because the cluster may be unreachable.
    fn spawn(client: &Client, args: &ExecArgs) -> Option<Self> {
        let (mut listing, request) = Self::new(client, args)?;
        let slot = Arc::clone(&listing.registration);
        listing.registering.spawn(async move {
            let registration = persist("not registered", move || request().into_future()).await;
            slot.get_or_init(|| registration);
        });
        Some(listing)
    }
}

/// Repeats a request until it succeeds, and reports its first failure.
pub(crate) async fn persist<T, F>(state: &str, request: impl Fn() -> F) -> T
where
    F: Future<Output = Result<T, lograft_client::Error>>,
{
    let mut is_reported = false;
    loop {
        match request().await {
            Ok(result) => return result,
            Err(error) if !is_reported => print_stderr(&format!("{state}: {error}; trying again")),
            Err(_) => {}
        }
        is_reported = true;
        sleep(RETRY_PAUSE).await;
    }
}
