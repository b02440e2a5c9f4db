//! The rules that the simulation does not reach, one scene each.

use std::time::Duration;

use lograft_rollout::board::{Board, Layers, Origin, Phase, Problem, Version};
use lograft_rollout::progress::{Standing, State};

use super::instance::{Action, Decision, Facts, Instance, Settings};
use crate::cli::configuration::exec::health::{Condition, Health, Limits};

const SECOND: Duration = Duration::from_secs(1);
const BOOTING: Condition = Condition::Starting { has_passed: false, is_passing: false };

/// The settings after a write at `revision`. The canary's overrides were written at `canary`.
fn settings(revision: u64, canary: Option<u64>, content: &'static str) -> Settings<&'static str> {
    let version = |written| Version { written, keys: 1 };
    let overrides = canary.map(|written| ("canary/".to_owned(), version(written))).into_iter().collect();
    let layers = Layers { base: version(revision), overrides };
    let revision = revision.max(canary.unwrap_or(0));
    Settings { revision, overrides_revision: revision, layers, content }
}

/// The same, with overrides that no other instance has.
fn regional(at: usize, revision: u64, written: u64, content: &'static str) -> Settings<&'static str> {
    let mut settings = settings(revision, Some(written), content);
    settings.layers.overrides = [(format!("region-{at}/"), Version { written, keys: 1 })].into();
    settings
}

fn unhealthy(since: Duration) -> Condition {
    Condition::Unhealthy { why: "down".to_owned(), since }
}

fn exited(is_failed_start: bool) -> Condition {
    Condition::Exited { why: "crashed".to_owned(), is_failed_start }
}

/// Instances whose writes take effect at once. Each change arrives at 10 seconds.
struct Scene {
    board: Board,
    instances: Vec<Instance<&'static str>>,
}

impl Scene {
    /// Healthy instances on `first`.
    fn new(first: &[Settings<&'static str>]) -> Self {
        let instance = |(at, first): (usize, &Settings<_>)| {
            Instance::new(at.to_string(), format!("api-{at}"), "app/".to_owned(), first.clone())
        };
        let mut scene =
            Self { board: Board::default(), instances: first.iter().enumerate().map(instance).collect() };
        for (at, first) in first.iter().enumerate() {
            scene.step(at, first, &Condition::Healthy, false);
        }
        scene
    }

    fn three() -> Self {
        Self::new(&[(); 3].map(|()| settings(1, None, "old")))
    }

    fn step(
        &mut self,
        at: usize,
        target: &Settings<&'static str>,
        program: &Condition,
        has_turn: bool,
    ) -> Decision {
        let board = Some(&self.board);
        let facts = Facts {
            target: Some(target),
            changed_at: 10 * SECOND,
            board,
            program: Some(program),
            is_reloading: false,
            has_turn,
        };
        let decision = self.instances[at].step(&facts);
        self.board.instances.insert(at.to_string(), self.instances[at].presence(decision.phase.clone()));
        self.board.record = decision.record.clone().or(self.board.record.take());
        decision
    }

    /// Lets an instance record and begin an attempt.
    fn attempt(&mut self, at: usize, target: &Settings<&'static str>) -> Action {
        assert_eq!(self.step(at, target, &Condition::Healthy, true).action, Action::Keep);
        let action = self.step(at, target, &Condition::Healthy, true).action;
        assert!(matches!(action, Action::Try { .. }), "{action:?}");
        action
    }

    fn fail(&mut self, at: usize, target: &Settings<&'static str>) {
        self.attempt(at, target);
        assert_eq!(self.step(at, target, &exited(true), true).action, Action::GoBack("crashed".to_owned()));
        self.step(at, target, &Condition::Healthy, false);
    }

    fn succeed(&mut self, at: usize, target: &Settings<&'static str>) -> Action {
        let action = self.attempt(at, target);
        assert!(self.step(at, target, &Condition::Healthy, true).is_proven);
        action
    }

    fn good_revision(&self) -> u64 {
        self.board.record.as_ref().unwrap().good.revision
    }
}

#[test]
fn only_the_first_instance_is_cautious_and_only_the_last_finishes() {
    let mut scene = Scene::three();
    let new = settings(2, None, "new");
    assert_eq!(scene.board.progress(&new.layers).state, State::Running, "before any instance has noticed");
    for at in 0..3 {
        assert_eq!(scene.good_revision(), 1);
        assert_eq!(scene.succeed(at, &new), Action::Try { is_first: at == 0 });
    }
    assert_eq!(scene.good_revision(), 2);
    assert_eq!(scene.board.progress(&new.layers).state, State::Finished);

    let mut alone = Scene::new(&[settings(1, None, "old")]);
    assert_eq!(alone.attempt(0, &new), Action::Try { is_first: false }, "nothing else could serve");
}

#[test]
fn an_instance_that_was_unhealthy_already_takes_no_turn_and_never_goes_back() {
    let mut scene = Scene::three();
    let new = settings(2, None, "new");
    scene.attempt(0, &new);
    assert_eq!(
        scene.step(1, &new, &unhealthy(11 * SECOND), false).action,
        Action::Keep,
        "it awaits the verdict"
    );
    let forced = scene.step(2, &new, &unhealthy(9 * SECOND), false);
    assert_eq!((forced.action, forced.wants_turn, forced.phase), (Action::Force, false, Phase::Starting));
    assert_eq!(scene.step(2, &new, &unhealthy(20 * SECOND), false).action, Action::Keep);
    assert_eq!(scene.step(2, &new, &exited(true), false).action, Action::Exit);

    scene.step(0, &new, &Condition::Healthy, true);
    assert_eq!(scene.step(1, &new, &unhealthy(11 * SECOND), false).action, Action::Force);
}

#[test]
fn not_even_a_broken_instance_takes_what_has_failed_until_a_retry() {
    let mut scene = Scene::three();
    let bad = settings(2, None, "bad");
    scene.fail(0, &bad);
    assert_eq!(scene.step(1, &bad, &unhealthy(SECOND), false).action, Action::Keep);
    assert_eq!(scene.step(1, &bad, &exited(true), false).action, Action::Exit);
    assert!(!scene.step(2, &bad, &Condition::Healthy, false).wants_turn);
    let progress = scene.board.progress(&bad.layers);
    assert_eq!(
        (progress.state, &*progress.reason),
        (State::Stopped, "revision 2 has failed on api-0: crashed")
    );

    scene.board.record = scene.board.retried();
    assert_eq!(scene.board.retried(), None);
    scene.attempt(0, &bad);
    assert_eq!(scene.board.retried(), None, "an attempt that is under way stays");
}

#[test]
fn after_a_failure_unhealthy_instances_try_the_next_change_one_at_a_time() {
    let mut scene = Scene::three();
    let bad = settings(2, None, "bad");
    scene.fail(0, &bad);
    let down = unhealthy(SECOND);
    for at in 0..3 {
        scene.step(at, &bad, &down, false);
    }
    assert_eq!(scene.board.progress(&bad.layers).instances[1].state, Standing::Unhealthy);

    for (next, works) in [(settings(3, None, "still bad"), false), (settings(4, None, "corrected"), true)] {
        for at in 0..3 {
            assert_eq!(scene.step(at, &next, &down, false).action, Action::Keep);
        }
        assert!(matches!(scene.step(0, &next, &down, false).action, Action::Try { .. }));
        assert_eq!(scene.step(1, &next, &down, false).action, Action::Keep);
        let verdict = scene.step(0, &next, if works { &Condition::Healthy } else { &down }, false).action;
        assert_eq!(matches!(verdict, Action::GoBack(_)), !works);
        assert_eq!(scene.step(1, &next, &down, false).action == Action::Force, works);
    }
    assert!(!scene.board.has_failed(), "the correction has become good");
}

#[test]
fn after_a_failure_a_broken_instance_leaves_the_verdict_to_a_working_one() {
    let mut scene = Scene::three();
    scene.fail(0, &settings(2, None, "bad"));
    let new = settings(3, None, "new");
    for _ in 0..2 {
        assert_eq!(scene.step(2, &new, &unhealthy(SECOND), false).action, Action::Keep);
    }
    scene.succeed(0, &new);
    assert_eq!(scene.step(2, &new, &unhealthy(SECOND), false).action, Action::Force);
}

#[test]
fn an_undo_restarts_nothing_and_ends_the_stop() {
    let mut scene = Scene::three();
    scene.fail(0, &settings(2, None, "bad"));
    let undone = settings(3, None, "old");
    for at in 0..3 {
        let decision = scene.step(at, &undone, &Condition::Healthy, false);
        assert_eq!((decision.action, decision.wants_turn), (Action::Keep, false));
    }
    assert_eq!(scene.board.progress(&undone.layers).state, State::Finished);
}

#[test]
fn a_correction_replaces_an_attempt_that_is_stuck_and_keeps_its_way_back() {
    let mut scene = Scene::three();
    scene.attempt(0, &settings(2, None, "hangs"));
    let next = settings(3, None, "crashes");
    let passing = Condition::Starting { has_passed: true, is_passing: true };
    for _ in 0..2 {
        assert_eq!(
            scene.step(0, &next, &passing, true).action,
            Action::Keep,
            "one that passes is finished first"
        );
    }
    scene.step(0, &next, &BOOTING, true);
    assert!(matches!(scene.step(0, &next, &BOOTING, true).action, Action::Try { .. }));
    scene.step(0, &next, &exited(true), true);
    assert_eq!(scene.instances[0].running().content, "old");
}

#[test]
fn a_lost_turn_stops_no_attempt_and_going_back_needs_no_cluster() {
    let mut scene = Scene::three();
    let bad = settings(2, None, "bad");
    scene.attempt(0, &bad);
    assert_eq!(scene.step(0, &bad, &BOOTING, false).action, Action::Keep);
    for _ in 0..2 {
        assert_eq!(scene.step(1, &bad, &Condition::Healthy, true).action, Action::Keep);
    }

    let crashed = exited(true);
    let cut_off = Facts {
        target: None,
        changed_at: SECOND,
        board: None,
        program: Some(&crashed),
        is_reloading: false,
        has_turn: false,
    };
    assert!(matches!(scene.instances[0].step(&cut_off).action, Action::GoBack(_)));
    scene.step(0, &bad, &Condition::Healthy, true);
    assert_eq!(scene.board.progress(&bad.layers).state, State::Stopped, "the failure is reported later");
}

#[test]
fn an_instance_that_is_stopped_in_its_attempt_has_failed_unless_it_passes() {
    for (is_passing, state) in [(true, State::Running), (false, State::Stopped)] {
        let mut scene = Scene::three();
        let new = settings(2, None, "new");
        scene.attempt(0, &new);
        let facts = Facts {
            target: Some(&new),
            changed_at: SECOND,
            board: Some(&scene.board),
            program: None,
            is_reloading: false,
            has_turn: false,
        };
        scene.board.record = scene.instances[0].leave(&facts, is_passing);
        scene.board.instances.remove("0");
        assert_eq!(scene.board.progress(&new.layers).state, state);
    }
}

#[test]
fn a_failed_override_holds_only_the_instances_that_have_it() {
    let old = settings(1, Some(1), "old");
    let mut scene = Scene::new(&[old.clone(), old, settings(1, None, "old")]);
    scene.fail(0, &settings(1, Some(2), "bad"));
    assert!(!scene.step(1, &settings(1, Some(2), "bad"), &Condition::Healthy, false).wants_turn);
    let origin =
        Origin { revision: None, version: Version { written: 1, keys: 1 }, overrides_revision: Some(1) };
    assert_eq!(scene.board.origin(&settings(1, Some(2), "bad").layers), Some(origin));
    assert_eq!(scene.board.origin(&settings(1, Some(3), "corrected").layers), None);
    assert_eq!(scene.board.origin(&settings(1, None, "old").layers), None);

    let both = settings(3, Some(2), "new and bad");
    scene.fail(0, &both);
    scene.succeed(2, &settings(3, None, "new"));
    assert_eq!(scene.good_revision(), 3);
    let progress = scene.board.progress(&both.layers);
    let standings: Vec<_> = progress.instances.iter().map(|row| row.state).collect();
    assert_eq!(
        (progress.state, &standings[..]),
        (State::Stopped, &[Standing::Held, Standing::Held, Standing::Current][..])
    );
}

#[test]
fn a_failed_override_is_remembered_until_it_changes_or_succeeds() {
    let mut scene = Scene::new(&[settings(1, Some(1), "old"), settings(1, None, "old")]);
    scene.fail(0, &settings(1, Some(2), "needs a new key"));
    scene.succeed(1, &settings(3, None, "new"));
    let both = settings(3, Some(2), "has the new key");
    assert_eq!(scene.board.origin(&both.layers).unwrap().overrides_revision, Some(1));

    scene.succeed(0, &both);
    assert_eq!(scene.board.origin(&both.layers), None);
}

#[test]
fn an_instance_that_started_on_past_overrides_passes_their_revision_on() {
    let mut scene = Scene::new(&[Settings { revision: 5, ..settings(1, Some(1), "old") }]);
    let bad = settings(1, Some(6), "bad");
    scene.fail(0, &bad);
    assert_eq!(scene.board.origin(&bad.layers).unwrap().overrides_revision, Some(1));
}

#[test]
fn a_change_of_the_prefix_and_of_all_overrides_stops_at_the_first_instance() {
    let mut scene = Scene::new(&[0, 1, 2].map(|at| regional(at, 1, 1, "old")));
    scene.fail(0, &regional(0, 2, 2, "bad"));
    assert!(!scene.step(1, &regional(1, 2, 2, "bad"), &Condition::Healthy, false).wants_turn);
    let mut present = regional(0, 2, 2, "").layers;
    present.overrides.extend([1, 2].into_iter().flat_map(|at| regional(at, 2, 2, "").layers.overrides));
    assert_eq!(scene.board.progress(&present).state, State::Stopped);

    scene.succeed(1, &regional(1, 3, 3, "new"));
    scene.fail(0, &regional(0, 3, 3, "bad"));
    scene.succeed(2, &regional(2, 3, 3, "new"));
}

#[test]
fn an_instance_that_started_from_its_file_does_not_blame_the_prefix_for_its_overrides() {
    let from_file = Settings { layers: Layers::default(), ..settings(1, None, "old") };
    let mut scene = Scene::new(&[settings(1, None, "old"), from_file]);
    scene.fail(1, &settings(2, Some(2), "bad"));
    scene.succeed(0, &settings(2, None, "new"));
}

#[test]
fn settings_on_which_no_program_was_healthy_are_not_recorded_as_good() {
    let first = settings(1, None, "sick");
    let instance = Instance::new("0".to_owned(), "api-0".to_owned(), "app/".to_owned(), first.clone());
    let mut scene = Scene { board: Board::default(), instances: vec![instance] };
    for program in [BOOTING, unhealthy(SECOND)] {
        assert_eq!(scene.step(0, &first, &program, false).record, None);
    }
    assert_eq!(scene.step(0, &settings(2, None, "new"), &unhealthy(SECOND), false).action, Action::Force);
}

#[test]
fn a_change_that_an_override_hides_is_not_proven_by_its_instance() {
    let mut scene = Scene::new(&[settings(1, Some(1), "hidden"), settings(1, None, "old")]);
    let bad = settings(2, None, "bad");
    scene.step(1, &bad, &BOOTING, false);
    scene.step(0, &settings(2, Some(1), "hidden"), &Condition::Healthy, false);
    assert_eq!(scene.good_revision(), 1);
    assert_eq!(scene.step(1, &bad, &BOOTING, false).action, Action::Keep);
    assert_eq!(scene.attempt(1, &bad), Action::Try { is_first: true });
}

#[test]
fn a_program_that_cannot_start_on_outdated_settings_gets_the_newest() {
    let mut scene = Scene::three();
    let new = settings(2, None, "new");
    assert_eq!(scene.step(1, &new, &exited(false), false).action, Action::Exit, "it has worked on them");
    assert_eq!(scene.step(1, &new, &exited(true), false).action, Action::Force);

    assert_eq!(scene.step(2, &new, &BOOTING, false).action, Action::Keep);
    for _ in 0..2 {
        assert_eq!(scene.step(0, &new, &Condition::Healthy, true).action, Action::Keep, "only it serves");
    }
    scene.step(1, &new, &Condition::Healthy, false);
    scene.succeed(0, &new);
    assert_eq!(scene.step(2, &new, &BOOTING, false).action, Action::Force);
}

#[test]
fn an_instance_that_is_unhealthy_on_the_newest_settings_stops_the_rollout() {
    let mut scene = Scene::three();
    let old = settings(1, None, "old");
    scene.step(1, &old, &unhealthy(SECOND), false);
    let progress = scene.board.progress(&old.layers);
    assert_eq!((progress.state, &*progress.reason), (State::Stopped, "api-1 is unhealthy: down"));
}

#[test]
fn invalid_settings_stop_the_rollout_only_while_they_last() {
    let mut scene = Scene::new(&[settings(1, None, "old")]);
    let invalid = settings(2, None, "").layers;
    let problem = Problem { layers: invalid.clone(), why: "two keys".to_owned() };
    scene.board.instances.get_mut("0").unwrap().problem = Some(problem);
    assert_eq!(scene.board.progress(&invalid).reason, "api-0 is held: two keys");
    assert_eq!(scene.board.progress(&settings(3, None, "").layers).state, State::Running);
}

#[test]
fn a_program_is_healthy_only_after_passing_without_a_break() {
    let limits = Limits { start_timeout: 8 * SECOND, min_healthy: 3 * SECOND };
    // One result per second. The condition after each is starting, healthy or unhealthy, and in upper case once cleared.
    for (quarantine, results, expected) in [
        (0, "--++++--+---++++", "SSSSSHHHHHHUSSSH"),
        (0, "++-++-++-", "SSSSSSSSU"),
        (0, "---------+", "SSSSSSSSUS"),
        (0, "+---", "SSSU"),
        (2, "+-++++++", "ssssSSSH"),
    ] {
        let mut health = Health::new(limits, quarantine * SECOND, Duration::ZERO);
        let mut conditions = String::new();
        for (second, result) in (0..).zip(results.chars()) {
            health.observe(&if result == '+' { Ok(()) } else { Err("down".to_owned()) }, second * SECOND);
            let letter = format!("{:?}", health.condition()).remove(0);
            conditions.push(if health.is_cleared() { letter } else { letter.to_ascii_lowercase() });
        }
        assert_eq!(conditions, expected, "{results}");
    }
}
