//! The pulse of a leader: it tells a leader that is gone from one that is only busy.
//!
//! Heartbeats leave between the turns of the actor, and share their thread with the clients. So they can be late by much, and the
//! election timeout has to be long. A pulse comes from a thread that does nothing else, over a connection of its own, and only
//! while the follower's echoes come back. So it stops only if the process is frozen, cut off or deaf, and a follower need not
//! wait long for it. A leader whose actor hangs has a pulse, and is replaced after the election timeout.
//!
//! A follower that misses the pulse doubts its leader: see `doubt.rs` of `lograft_node`. It counts only the time in which it
//! could have heard one, and waits longer where pulses were late before.

use std::sync::LazyLock;
use std::time::Duration;

use futures_util::FutureExt;
use lograft_client::wording;
use lograft_node::Envelope;
use lograft_os::host::is_simulated;
use tokio::runtime::{Builder, Handle, Runtime};
use tokio::sync::{mpsc, watch};
use tokio::task::JoinSet;
use tokio::time::{sleep, timeout};
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status};
use tracing::debug;

use super::dialer::Dialer;
use crate::proto::v1;
use crate::proto::v1::raft_client::RaftClient;

/// The pause between two pulses.
///
/// 25 ms: a deaf leader sends [`OPEN_PULSES`] more, and only then does its followers' wait begin.
const INTERVAL: Duration = Duration::from_millis(25);

/// How many pulses may be without their echo.
///
/// 2: TCP sends a lost packet again at once if a later one arrives, and otherwise only after 200 ms.
pub(super) const OPEN_PULSES: usize = 2;

/// The pause before a stream of pulses that has ended is opened again.
const RETRY: Duration = Duration::from_secs(1);

/// A follower waits at least this long for a pulse, and at least the election timeout divided by [`ELECTION_SHARE`].
///
/// 200 ms: a container that has used up its share of the processors stands still for up to 100 ms.
const LEAST_PATIENCE: Duration = Duration::from_millis(200);
const ELECTION_SHARE: u32 = 5;

/// A follower counts its wait in steps of this length. However long it stands still itself, that is one step.
const STEP: Duration = Duration::from_millis(20);

/// No pulse is missed before so many have come: they show how far away the leader is.
const FIRST_PULSES: u32 = 4;

/// How much of the longest wait is forgotten with each pulse: 100 ms in about a minute.
const FORGOTTEN: Duration = Duration::from_micros(40);

/// The thread of all pulses. `None`: the system had none to give, and followers wait for their election timeout.
static THREAD: LazyLock<Option<Runtime>> = LazyLock::new(|| {
    Builder::new_multi_thread().worker_threads(1).thread_name("lograft-pulse").enable_all().build().ok()
});

/// The pulse for one peer.
#[derive(Clone, Debug)]
pub(super) struct Pulse {
    pub(super) dialer: Dialer,
    /// The peer's name.
    pub(super) peer: String,
    /// Where the link has found it.
    pub(super) url: String,
    pub(super) envelope: Envelope,
    /// Without an echo for this long, the connection is made again: it may be the only one that is dead.
    pub(super) silence: Duration,
}

impl Pulse {
    /// Sends pulses whenever this node leads, until this future is dropped.
    pub(super) async fn while_leading(self, mut leads: watch::Receiver<bool>) -> std::convert::Infallible {
        while leads.wait_for(|leads| *leads).await.is_ok() {
            let thread = if is_simulated() {
                Some(Handle::current())
            } else {
                THREAD.as_ref().map(|it| it.handle().clone())
            };
            // The task ends with the set.
            let mut sending = JoinSet::new();
            if let Some(thread) = thread {
                sending.spawn_on(self.clone().run().boxed(), &thread);
            }
            if leads.wait_for(|leads| !*leads).await.is_err() {
                break;
            }
        }
        std::future::pending().await
    }

    async fn run(self) {
        loop {
            match self.send().await {
                // An older version.
                Err(status) if status.code() == Code::Unimplemented => return,
                Err(status) => debug!(
                    peer = self.peer,
                    status = wording::of_status(&status),
                    "no pulse reaches the peer"
                ),
                Ok(()) => {}
            }
            sleep(RETRY).await;
        }
    }

    /// Sends pulses until their stream ends.
    async fn send(&self) -> Result<(), Status> {
        let channel = self.dialer.connect_once(&self.peer, &self.url, |endpoint| endpoint).await;
        let channel = channel.map_err(|error| Status::unavailable(wording::innermost(&error)))?;
        let Envelope { cluster, from, to, incarnation } = self.envelope;
        let pulse =
            v1::PulseRequest { cluster_id: cluster.get(), from: from.get(), to: to.get(), incarnation };
        let (pulses, queue) = mpsc::channel(OPEN_PULSES);
        // The first one goes with the call: a proxy may wait for a message before it passes anything on.
        pulses.try_send(pulse).expect("the queue is empty");
        let silent = |_| Status::deadline_exceeded("the peer does not respond");
        let mut client = RaftClient::new(channel);
        let opened = timeout(self.silence, client.pulse(ReceiverStream::new(queue))).await;
        let mut echoes = opened.map_err(silent)??.into_inner();
        let mut open = 1;
        loop {
            sleep(INTERVAL).await;
            if open == OPEN_PULSES {
                let Some(_) = timeout(self.silence, echoes.message()).await.map_err(silent)?? else { break };
                open -= 1;
            }
            let Ok(()) = pulses.send(pulse).await else { break };
            open += 1;
        }
        Ok(())
    }
}

/// A follower's wait for the pulses of one stream.
#[derive(Debug)]
pub(super) struct PulseTimer {
    least: Duration,
    pulses: u32,
    /// For the next pulse, so far.
    waited: Duration,
    /// For one of those that came lately.
    longest: Duration,
}

impl PulseTimer {
    pub(super) fn new(election_timeout: Duration) -> Self {
        let least = LEAST_PATIENCE.max(election_timeout / ELECTION_SHARE);
        Self { least, pulses: 0, waited: Duration::ZERO, longest: Duration::ZERO }
    }

    /// A pulse has come.
    pub(super) fn heard(&mut self) {
        self.longest = self.longest.saturating_sub(FORGOTTEN).max(std::mem::take(&mut self.waited));
        self.pulses = self.pulses.saturating_add(1);
    }

    /// Whether the last pulse was the one from which on the next ones would be missed.
    pub(super) const fn has_begun(&self) -> bool {
        self.pulses == FIRST_PULSES
    }

    /// Returns when the next pulse is overdue, once for each. Must be awaited until the pulse comes. Cancel safe.
    pub(super) async fn overdue(&mut self) {
        if self.pulses == 0 {
            return std::future::pending().await;
        }
        loop {
            sleep(STEP).await;
            if self.step() {
                return;
            }
        }
    }

    /// Counts a step. Returns whether the pulse has become overdue with it.
    fn step(&mut self) -> bool {
        let patience = self.least.max(2 * self.longest);
        self.waited += STEP;
        self.pulses >= FIRST_PULSES && (patience..patience + STEP).contains(&self.waited)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const fn ms(ms: u64) -> Duration {
        Duration::from_millis(ms)
    }

    /// Waits so long for a pulse. Returns when it was overdue, in milliseconds.
    fn missed_within(timer: &mut PulseTimer, gap: Duration) -> Vec<u128> {
        let steps = (1..).map(|steps| STEP * steps).take_while(|waited| *waited <= gap);
        let missed = steps.filter(|_| timer.step()).map(|waited| waited.as_millis()).collect();
        timer.heard();
        missed
    }

    /// A timer that has heard pulses at this distance, none of which was overdue.
    fn used_to(gap: Duration, election_timeout: Duration) -> PulseTimer {
        let mut timer = PulseTimer::new(election_timeout);
        assert!((0..2 * FIRST_PULSES).all(|_| missed_within(&mut timer, gap).is_empty()));
        timer
    }

    #[test]
    fn a_pulse_is_missed_once_after_a_fifth_of_the_election_timeout_and_never_sooner_than_200_ms() {
        for (election_ms, patience_ms) in [(300, 200), (1000, 200), (5000, 1000)] {
            assert_eq!(missed_within(&mut used_to(INTERVAL, ms(election_ms)), ms(9000)), [patience_ms]);
        }
    }

    #[test]
    fn a_leader_that_is_far_away_is_never_missed_and_gets_twice_its_time() {
        assert_eq!(missed_within(&mut used_to(ms(300), ms(1000)), ms(9000)), [600]);
    }

    #[test]
    fn a_late_pulse_makes_the_follower_patient_for_a_while() {
        let mut timer = used_to(INTERVAL, ms(1000));
        assert_eq!(missed_within(&mut timer, ms(220)), [200]);
        assert!(missed_within(&mut timer, ms(300)).is_empty());
        (0..5000).for_each(|_| timer.heard());
        assert_eq!(missed_within(&mut timer, ms(9000)), [200]);
    }
}
