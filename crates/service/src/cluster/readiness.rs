//! Gathers the facts for [`lograft_node::health::readiness`], and holds requests back while the node starts.
//!
//! | Until the node has caught up | a watch, or a request that needs a quorum | any other request |
//! |---|---|---|
//! | in the first [`START_WAIT`], unless no quorum is found | waits | waits |
//! | later, with its own data | fails at once | is served |
//! | later, without data | fails at once | fails at once |
//! | later, if auth is set up but disabled | fails at once | fails at once, except for a user who may take backups |
//!
//! Such failures were certainly not applied, so a client can repeat the request on another node. Probes, status and
//! metrics are always answered.

use std::sync::atomic::Ordering;
use std::time::Duration;

use lograft_actor::change_feed::LeaderState;
use lograft_node::health::readiness::{Facts, NotReady, Quorum, decide, ends_start};
use lograft_node::{Consistency, RequestError, Status};
use lograft_types::LogIndex;
use tokio::time::{Instant, sleep, timeout_at};

use crate::access::authorizer::Permission;
use crate::{Error, Reachability, Reason, RequestContext, Service};

/// How long a request waits for a starting node.
///
/// 3 s is longer than an election takes, and twice the time for which a new node listens for an existing cluster. A
/// client with the usual timeout of 5 s can still try another node.
pub const START_WAIT: Duration = Duration::from_secs(3);

/// How long a request still waits after [`START_WAIT`] if the node has a leader, which it may have found just now.
const LATE_WAIT: Duration = Duration::from_millis(250);

/// The pause between two attempts of a starting node to reach a quorum.
const RETRY_PAUSE: Duration = Duration::from_millis(50);
// Even the shortest wait must have time for a second attempt.
const _: () = assert!(RETRY_PAUSE.as_millis() < LATE_WAIT.as_millis());

/// What a node knows about the connections with its peers.
#[derive(Clone, Copy, Default)]
struct Contacts {
    voters: usize,
    refusing_voters: usize,
    is_unreached: bool,
    has_unusable_certificate: bool,
    was_ready: bool,
}

impl Contacts {
    /// Returns whether the node counts as refused, as unreached, and as having an unusable certificate.
    const fn obstacles(self) -> [bool; 3] {
        // A problem with a certificate stops a rollout, but must not take a node away from the clients that it has.
        [
            self.refusing_voters > 0 && 2 * (self.voters - self.refusing_voters) <= self.voters,
            !self.was_ready && self.is_unreached,
            !self.was_ready && self.has_unusable_certificate,
        ]
    }
}

impl Service {
    /// Checks that the node is ready, by `deadline`. This needs no authentication.
    ///
    /// # Errors
    /// Returns the reason if it is not.
    pub async fn readiness(&self, deadline: Instant) -> Result<(), NotReady> {
        let quorum = if self.handle().is_leaving() {
            Quorum::Unconfirmed
        } else {
            timeout_at(deadline, self.0.node.check_quorum()).await.unwrap_or(Quorum::Unconfirmed)
        };
        let status = self.handle().status().await.map_err(|_| NotReady::Stopping)?;

        let readiness = decide(self.facts(&status, quorum));
        if ends_start(readiness) {
            self.0.has_started.store(true, Ordering::Relaxed);
        }
        if readiness.is_ok() {
            self.0.was_ready.store(true, Ordering::Relaxed);
        }
        readiness
    }

    /// Waits until [`Self::readiness`] differs from `known`, and returns it.
    pub async fn next_readiness(&self, known: Option<NotReady>) -> Result<(), NotReady> {
        loop {
            let readiness = self.readiness(Instant::now() + START_WAIT).await;
            if readiness.is_ok() || readiness.err() != known {
                return readiness;
            }
            sleep(RETRY_PAUSE).await;
        }
    }

    /// Why the node has not [finished starting](ends_start); `None` once it has.
    pub(crate) fn unfinished_start(&self, status: &Status) -> Option<NotReady> {
        if self.0.has_started.load(Ordering::Relaxed) {
            return None;
        }
        self.not_ready(status)
    }

    /// Why the node is not ready. To be prompt, it trusts a known leader instead of attempting a read.
    pub(crate) fn not_ready(&self, status: &Status) -> Option<NotReady> {
        let quorum = match self.handle().feed().leader_state() {
            LeaderState::Known => Quorum::Confirmed,
            LeaderState::Electing | LeaderState::Missing => Quorum::Unconfirmed,
            LeaderState::Lost => Quorum::Lost,
        };
        decide(self.facts(status, quorum)).err()
    }

    /// Returns the details of `why` that only operators may see, if there are any.
    pub async fn explain_readiness(&self, why: NotReady) -> Option<String> {
        self.cause(why, &self.handle().status().await.ok()?)
    }

    pub(crate) fn cause(&self, why: NotReady, status: &Status) -> Option<String> {
        let Reachability { refusals, unreached } = self.0.environment.reachability();
        let mut causes = Vec::new();
        if why == NotReady::Unreached {
            causes.extend(unreached);
        } else if why != NotReady::Refused {
            return None;
        }
        for member in &status.members {
            if let Some(refusal) = refusals.get(&member.id) {
                causes.push(format!("{} runs, but cannot be used ({refusal})", member.name));
            }
        }
        Some(causes.join("; "))
    }

    fn facts(&self, status: &Status, quorum: Quorum) -> Facts {
        // The first configuration needs the feature level of every initial member. While one has not started, a
        // majority serves without it.
        let have_all_started = status.members.iter().all(|member| member.feature_level > 0);
        let Reachability { refusals, unreached } = self.0.environment.reachability();
        let voters = status.members.iter().filter(|member| !member.learner);
        let contacts = Contacts {
            voters: voters.clone().count(),
            refusing_voters: voters.filter(|voter| refusals.contains_key(&voter.id)).count(),
            is_unreached: unreached.is_some(),
            has_unusable_certificate: self.0.environment.has_unusable_certificate(),
            was_ready: self.0.was_ready.load(Ordering::Relaxed),
        };
        let [is_refused, is_unreached, has_unusable_certificate] = contacts.obstacles();
        Facts {
            is_refused,
            is_unreached,
            has_unusable_certificate,
            is_stopping: self.handle().is_leaving(),
            has_data: self.has_data(status),
            is_caught_up: self.0.node.has_caught_up() && !self.handle().feed().is_lagging(),
            quorum,
            vote: status.vote,
            awaits_first_configuration: status.configuration_index == LogIndex::ZERO && have_all_started,
        }
    }

    fn has_data(&self, status: &Status) -> bool {
        status.has_data && !self.0.node.awaits_auth()
    }

    /// Lets a request wait for a node that has not caught up yet. Keys may have changed while it was down, and auth may
    /// have been enabled.
    ///
    /// # Errors
    /// Fails if the node still has no data, or the client's deadline has come first.
    pub(crate) async fn await_start(&self, context: &RequestContext) -> Result<(), Error> {
        let mut end = self.0.start_deadline;
        if self.handle().feed().leader_state() == LeaderState::Known {
            end = end.max(Instant::now() + LATE_WAIT);
        }

        let attempts = async {
            while Instant::now() < end && self.0.node.check_quorum().await == Quorum::Unconfirmed {
                sleep(RETRY_PAUSE).await;
            }
        };
        let client_deadline = context.client_deadline.unwrap_or(end);
        if timeout_at(end.min(client_deadline), attempts).await.is_err() && client_deadline < end {
            self.0.node.check_caught_up()?;
        }

        if self.0.node.has_caught_up() || self.has_data(&self.handle().status().await?) {
            return Ok(());
        }
        Err(RequestError::Starting(NotReady::Empty).into())
    }

    /// Refuses a request to a node that has not caught up, if auth may have been enabled since its local state.
    ///
    /// A restart can go back to before the last entries that the node had applied, and those may include the one that
    /// enables auth. Only a state with an operator can be that close to it.
    pub(crate) async fn check_disabled_auth(&self, context: &RequestContext) -> Result<(), Error> {
        if self.0.node.has_caught_up() || self.0.node.auth().is_some() {
            return Ok(());
        }
        let (access, _) =
            self.0.node.read_access(Consistency::Serializable).await.map_err(Error::not_applied)?;
        if access.operators().next().is_none() || Permission::Backup.check(context, Some(&access)).is_ok() {
            return Ok(());
        }
        Ok(self.0.node.check_caught_up()?)
    }
}

/// The reason of the errors that a node returns while it is not ready.
pub(crate) const fn reason(why: NotReady) -> Reason {
    match why {
        NotReady::Stopping => Reason::ShuttingDown,
        NotReady::Empty
        | NotReady::AwaitsVote
        | NotReady::Bootstrapping
        | NotReady::Unreached
        | NotReady::UnusableCertificate => Reason::Bootstrapping,
        NotReady::CatchingUp => Reason::NodeLagging,
        NotReady::NoQuorum | NotReady::Refused | NotReady::IsolatedLearner | NotReady::Unconfirmed => {
            Reason::NoLeader
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_node_is_refused_only_if_the_other_voters_form_no_majority() {
        for (voters, refusing_voters, expected) in
            [(1, 0, false), (2, 1, true), (3, 1, false), (3, 2, true), (4, 2, true), (5, 2, false)]
        {
            let contacts = Contacts { voters, refusing_voters, ..Contacts::default() };
            assert_eq!(contacts.obstacles(), [expected, false, false], "{refusing_voters} of {voters}");
        }
    }

    #[test]
    fn one_peer_that_refuses_a_node_delays_its_start_but_does_not_end_its_service() {
        let starting = Contacts {
            voters: 3,
            refusing_voters: 1,
            is_unreached: true,
            has_unusable_certificate: true,
            was_ready: false,
        };
        assert_eq!(starting.obstacles(), [false, true, true]);
        assert_eq!(Contacts { was_ready: true, ..starting }.obstacles(), [false; 3]);
    }
}
