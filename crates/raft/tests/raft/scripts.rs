//! The golden scripts, one test each, in the order of the course in `scripts/README.md`.

use std::path::{Path, PathBuf};

use crate::script::Script;

macro_rules! scripts {
    ($($name:ident),+ $(,)?) => {
        const NAMES: &[&str] = &[$(stringify!($name)),+];

        $(#[test]
        fn $name() {
            run(stringify!($name));
        })+
    };
}

scripts! {
    one_node_leads_and_commits_alone,
    three_nodes_elect_a_leader,
    a_command_is_replicated_and_committed,
    section_5_1_a_higher_term_makes_everyone_a_follower,
    section_5_1_a_stale_term_is_rejected,
    section_5_2_a_node_starts_as_a_follower,
    section_5_2_heartbeats_maintain_leadership,
    section_5_2_a_follower_without_a_leader_starts_an_election,
    section_5_2_a_candidate_with_a_majority_leads,
    section_5_2_a_voter_votes_once_a_term,
    section_5_2_a_candidate_follows_an_elected_leader,
    section_5_2_a_split_vote_ends_with_another_election,
    section_5_2_timeouts_are_random,
    section_5_2_two_leaders_in_a_term_make_a_node_halt,
    a_pre_vote_changes_nothing,
    nodes_of_different_terms_elect_a_leader,
    a_rejoining_node_is_not_disruptive,
    a_pause_and_a_burst_of_ticks_are_not_disruptive,
    a_leader_without_a_majority_steps_down,
    a_leader_that_can_send_but_not_receive_steps_down,
    a_suspected_leader_is_replaced_at_once,
    the_longer_log_campaigns_when_a_shorter_one_asks,
    a_one_way_link_failure_elects_no_new_leader,
    section_5_3_a_leader_sends_its_entries_to_all_at_once,
    section_5_3_a_majority_commits,
    section_5_3_a_majority_commits_without_the_leaders_disk,
    section_5_3_a_commit_covers_all_that_precedes,
    section_5_3_followers_learn_what_is_committed,
    section_5_3_a_follower_checks_the_previous_entry,
    section_5_3_a_follower_drops_what_conflicts,
    section_5_3_an_old_append_drops_nothing,
    section_5_3_commit_goes_to_the_last_new_entry_at_most,
    a_probe_finds_where_the_logs_agree,
    a_long_divergence_takes_a_round_a_term,
    figure_7_a_leader_repairs_every_follower,
    entries_that_were_not_committed_may_be_lost,
    lost_messages_are_sent_again,
    a_lost_link_leads_back_to_probing,
    an_acknowledgement_from_before_a_lost_link_does_not_count,
    a_slow_follower_does_not_delay_commits,
    a_busy_follower_is_asked_again_later,
    section_5_5_a_repeated_request_does_no_harm,
    section_5_5_messages_that_come_twice_do_no_harm,
    section_5_5_a_crashed_follower_catches_up,
    a_vote_waits_for_the_disk,
    a_vote_is_remembered_after_a_crash,
    a_term_is_used_only_when_durable,
    an_acknowledgement_waits_for_the_disk,
    a_leader_counts_itself_when_its_disk_is_done,
    an_older_flush_does_not_count_for_a_replaced_entry,
    all_nodes_restart_and_keep_what_was_committed,
    a_node_that_forgot_its_vote_breaks_raft,
    a_node_that_forgot_its_log_breaks_raft,
    section_5_4_1_a_vote_request_carries_the_last_entry,
    section_5_4_1_a_voter_denies_a_log_that_is_behind,
    section_5_4_1_a_candidate_that_lacks_a_committed_entry_cannot_win,
    section_5_4_2_an_old_entry_is_not_committed_by_counting,
    figure_8_an_entry_on_a_majority_is_overwritten,
    figure_8_an_entry_of_the_own_term_commits_the_old_one,
    section_5_4_3_a_conflict_with_what_is_committed_halts,
    section_8_a_leader_begins_with_an_entry_of_its_own,
    section_8_a_read_is_confirmed_by_a_majority,
    reads_that_wait_share_a_round,
    a_response_to_an_older_round_confirms_nothing,
    a_read_waits_for_the_leaders_first_entry,
    a_read_is_lost_with_its_leader,
    a_paused_leader_serves_no_read,
    section_7_a_follower_behind_a_compaction_gets_a_snapshot,
    a_slow_follower_is_passed_by_a_compaction,
    a_late_acknowledgement_avoids_a_snapshot,
    section_7_a_log_that_does_not_match_a_snapshot_is_discarded,
    section_7_a_log_that_matches_a_snapshot_is_kept,
    a_stale_snapshot_changes_nothing,
    entries_covered_by_a_snapshot_count_as_matching,
    an_install_waits_for_the_disk,
    heartbeats_continue_while_a_snapshot_is_sent,
    a_lost_snapshot_is_sent_again,
    an_outdated_snapshot_is_followed_by_another,
    a_leader_changes_while_a_snapshot_is_sent,
    a_node_starts_with_the_commit_index_that_it_knows,
    a_leader_hands_over,
    a_leader_brings_its_successor_up_to_date_first,
    a_handover_is_given_up,
    a_slow_successor_gets_time_to_campaign,
    a_late_timeout_now_is_ignored,
    leadership_is_not_handed_to_an_ineligible_node,
    a_leader_with_a_full_disk_hands_over,
    a_leader_whose_flush_is_stuck_hands_over,
    a_leader_stays_if_all_disks_stall,
    a_follower_that_cannot_write_does_not_take_over,
    a_successor_that_declines_is_passed_over,
    section_6_a_voter_votes_for_a_candidate_that_it_does_not_know,
    section_6_a_follower_obeys_a_leader_that_it_does_not_know,
    section_6_a_newly_added_node_may_have_to_lead,
    section_6_a_configuration_counts_from_its_entry_on,
    section_7_a_snapshot_carries_its_configuration,
    section_6_the_first_configuration_is_due,
    section_6_a_change_goes_through_a_joint_configuration,
    section_6_one_change_at_a_time,
    section_6_figure_10_two_majorities_cannot_form,
    section_6_no_change_before_an_entry_of_the_own_term,
    section_6_a_later_leader_ends_the_change,
    section_6_a_change_is_undone_with_its_entry,
    section_6_a_change_that_could_not_commit_is_refused,
    section_6_a_learner_does_not_count,
    section_6_a_lagging_learner_is_not_promoted,
    section_6_one_node_grows_and_shrinks_again,
    section_6_a_leader_that_leaves_ends_the_change_first,
    section_6_a_leader_that_leaves_alone_steps_down,
    section_6_a_node_outside_its_configuration_may_have_to_lead,
    section_6_a_removed_node_does_not_campaign,
    section_6_a_node_unaware_of_its_removal_is_not_disruptive,
    an_acknowledgement_of_a_node_that_was_removed_does_not_count_for_its_successor,
    a_quorum_is_more_than_half,
    what_a_majority_has_is_committed,
    section_6_a_joint_configuration_needs_both_majorities,
}

fn directory() -> PathBuf {
    Path::new(env!("CARGO_MANIFEST_DIR")).join("tests/raft/scripts")
}

/// A script is named like its test, with the section number as in the paper: `section_5_4_1_a_voter` is
/// `5.4.1-a-voter`.
fn file_name(test: &str) -> String {
    let Some(rest) = test.strip_prefix("section_") else { return test.replace('_', "-") };
    let words: Vec<_> = rest.split('_').collect();
    let is_number = |word: &&&str| word.bytes().all(|byte| byte.is_ascii_digit());
    let (section, name) = words.split_at(words.iter().take_while(is_number).count());
    format!("{}-{}", section.join("."), name.join("-"))
}

fn run(test: &str) {
    let path = directory().join(file_name(test));
    goldenscript::run(&mut Script::default(), &path)
        .unwrap_or_else(|error| panic!("{}: {error}", path.display()));
}

#[test]
#[expect(clippy::disallowed_methods, reason = "the scripts are files of this test")]
fn every_script_has_a_test_and_is_listed_in_the_readme() {
    let mut found: Vec<_> = std::fs::read_dir(directory())
        .expect("the scripts directory exists")
        .map(|file| file.expect("a file").file_name().into_string().expect("a name in UTF-8"))
        .filter(|name| name != "README.md")
        .collect();
    found.sort();
    let mut tested: Vec<_> = NAMES.iter().map(|name| file_name(name)).collect();
    let course = std::fs::read_to_string(directory().join("README.md")).expect("README.md is readable");
    let positions: Vec<_> = tested.iter().map(|name| (course.find(&format!("({name})")), name)).collect();
    for (position, name) in &positions {
        assert!(position.is_some(), "README.md does not list {name}");
    }
    assert!(positions.is_sorted(), "README.md and scripts.rs list the scripts in different orders");
    tested.sort();
    assert_eq!(found, tested);
}
