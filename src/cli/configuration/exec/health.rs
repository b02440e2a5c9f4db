//! Judges a program by the results of its check. It has no clock: times are durations since any fixed moment.

use std::time::Duration;

use lograft_client::Check;
use lograft_net::wording::format_rounded;

/// How a program fares on the settings that it was last given.
#[derive(Clone, Debug, PartialEq, Eq)]
pub(crate) enum Condition {
    /// It has not passed its check for long enough yet.
    Starting {
        /// Whether it has passed at all, so that it may be serving.
        has_passed: bool,
        is_passing: bool,
    },
    Healthy,
    Unhealthy {
        why: String,
        /// When its check began to fail.
        since: Duration,
    },
    Exited {
        why: String,
        /// Whether it has failed without ever being healthy.
        is_failed_start: bool,
    },
}

#[derive(Clone, Copy, Debug)]
pub(crate) struct Limits {
    pub(crate) start_timeout: Duration,
    pub(crate) min_healthy: Duration,
}

/// The record of a program's checks since it was last given settings.
#[derive(Clone, Debug)]
pub(crate) struct Health {
    limits: Limits,
    /// How long the program must pass its check before it is listed. `min_healthy` begins after that.
    quarantine: Duration,
    begun: Duration,
    /// Since when the check has had its present result.
    streak_begun: Duration,
    failures: u32,
    is_cleared: bool,
    condition: Condition,
}

impl Health {
    pub(crate) const fn new(limits: Limits, quarantine: Duration, now: Duration) -> Self {
        let condition = Condition::Starting { has_passed: false, is_passing: false };
        Self {
            limits,
            quarantine,
            begun: now,
            streak_begun: now,
            failures: 0,
            is_cleared: quarantine.is_zero(),
            condition,
        }
    }

    pub(crate) const fn condition(&self) -> &Condition {
        &self.condition
    }

    /// Whether the quarantine is over.
    pub(crate) const fn is_cleared(&self) -> bool {
        self.is_cleared
    }

    pub(crate) fn observe(&mut self, result: &Result<(), String>, now: Duration) {
        match result {
            Ok(()) => self.pass(now),
            Err(why) => self.fail(why, now),
        }
    }

    fn pass(&mut self, now: Duration) {
        self.failures = 0;
        match self.condition {
            Condition::Healthy | Condition::Exited { .. } => return,
            Condition::Starting { is_passing: true, .. } => {}
            Condition::Starting { is_passing: false, .. } => self.streak_begun = now,
            Condition::Unhealthy { .. } => {
                self.begun = now;
                self.streak_begun = now;
            }
        }

        let passed_for = now - self.streak_begun;
        self.is_cleared |= passed_for >= self.quarantine;
        self.condition = if passed_for >= self.quarantine + self.limits.min_healthy {
            Condition::Healthy
        } else {
            Condition::Starting { has_passed: true, is_passing: true }
        };
    }

    fn fail(&mut self, why: &str, now: Duration) {
        if self.failures == 0 {
            self.streak_begun = now;
        }
        self.failures = self.failures.saturating_add(1);

        let unhealthy =
            |what: &str| Condition::Unhealthy { why: format!("{what}: {why}"), since: self.streak_begun };
        self.condition = match self.condition {
            Condition::Healthy | Condition::Starting { has_passed: true, .. }
                if self.failures >= Check::MAX_FAILURES =>
            {
                unhealthy("its check has failed")
            }
            Condition::Starting { .. } if now - self.begun >= self.limits.start_timeout => unhealthy(
                &format!("it did not become healthy within {}", format_rounded(self.limits.start_timeout)),
            ),
            Condition::Starting { has_passed, .. } => Condition::Starting { has_passed, is_passing: false },
            Condition::Healthy | Condition::Unhealthy { .. } | Condition::Exited { .. } => return,
        };
    }
}
