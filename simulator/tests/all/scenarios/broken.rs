//! Runs scenarios with a deliberate mistake in the rule that they check. Each of them must fail,
//! which proves that it does not pass whatever the code does.

use std::panic::{AssertUnwindSafe, catch_unwind};

use hovercraft_core::mutation::{self, Mutation};

use super::{
    aggregator, bodies, changes, clients, clusters, divergence, elections, keys, leaders, leases, members, messages,
    moves, multicast, old_copies, overload, paths, plain, reads, upkeep,
};
use crate::{durability, normal_path};

pub(crate) const BROKEN: &[(Mutation, fn())] = &[
    (Mutation::FenceIgnored, clients::an_abandoned_write_is_fenced_by_the_next_one),
    (Mutation::OldCopyAccepted, old_copies::a_node_with_an_old_copy_elects_no_leader),
    (Mutation::OtherClusterHeard, clusters::a_refusal_of_another_cluster_stops_no_node),
    (Mutation::MulticastTrusted, multicast::a_group_works_without_multicast),
    (Mutation::AggregatorNeedsMulticast, multicast::an_aggregator_works_without_multicast),
    (Mutation::AnswerAtLoggedAddress, paths::a_client_behind_nat_never_waits_for_a_timeout),
    (Mutation::ProbesIgnored, paths::datagrams_shrink_and_grow_with_the_path),
    (Mutation::MoveUnproved, moves::a_repeated_datagram_does_not_move_a_member),
    (Mutation::MovesNotRecorded, moves::all_nodes_move_one_after_the_other_and_no_request_fails),
    (Mutation::SettingsOfConfig, clusters::replicas_with_different_configurations_stay_equal),
    (Mutation::HashesIgnored, divergence::a_diverged_follower_fetches_a_fresh_state),
    (Mutation::RepliesNotCompared, divergence::a_wrong_reply_is_found_without_a_state_hash),
    (Mutation::HashesOfAnyVersion, divergence::other_versions_of_the_service_are_not_compared),
    (Mutation::MinorityConvicts, divergence::without_a_majority_replicas_only_report),
    (Mutation::DivergedAnswers, divergence::a_diverged_replica_answers_nothing),
    (Mutation::DivergedLeads, divergence::a_diverged_leader_transfers_leadership),
    (Mutation::DivergedServes, divergence::a_diverged_replica_serves_no_snapshot),
    (Mutation::DivergedStays, divergence::a_diverged_follower_fetches_a_fresh_state),
    (Mutation::ExecutedSkipped, clusters::an_executed_entry_cannot_be_skipped),
    (Mutation::PlainCopyOrdered, clients::a_reused_rid_names_a_new_request),
    (Mutation::NoticeBeyondVerified, messages::a_commit_notice_commits_nothing_in_a_divergent_log),
    (Mutation::AppendNotRepeated, messages::the_last_message_of_an_idle_group_is_repeated_if_it_is_lost),
    (Mutation::ReplacedBodyLost, bodies::the_request_of_a_replaced_entry_is_ordered_again),
    (Mutation::WaitingForgotten, leaders::a_new_leader_orders_requests_that_the_old_one_never_received),
    (Mutation::WaitingForgotten, leaders::requests_survive_a_change_of_leader_and_take_effect_once),
    (Mutation::TruncationSkipped, leaders::requests_survive_a_change_of_leader_and_take_effect_once),
    (Mutation::FollowersUnheard, leaders::a_follower_that_forgot_its_acknowledgements_elects_no_leader),
    (Mutation::LeaderReadsLocally, leaders::a_deposed_leader_serves_no_stale_read_after_a_pause),
    (Mutation::AggCommitUnverified, aggregator::an_agg_commit_commits_nothing_in_a_divergent_log),
    (Mutation::AggCommitOfAnyTerm, aggregator::an_agg_commit_of_an_unknown_term_commits_nothing),
    (Mutation::AggregatorCountsLeaderUnsynced, aggregator::the_aggregator_counts_only_what_the_leader_has_synced),
    (Mutation::AggregatorCountsLearners, aggregator::the_aggregator_does_not_count_learners),
    (Mutation::AggregatorBelowFirst, aggregator::the_aggregator_announces_no_index_of_an_earlier_term),
    (Mutation::AggCommitUnchecked, aggregator::forged_agg_commits_are_counted_and_commit_nothing),
    (Mutation::AggregatorWaitedFor, aggregator::the_group_works_without_a_dead_aggregator_and_arms_the_next),
    (Mutation::TurnsIgnored, elections::of_two_possible_candidates_one_gives_way),
    (Mutation::OldLifeAccused, elections::the_end_of_an_earlier_process_causes_no_election),
    (Mutation::NobodyInherits, elections::the_leader_answers_for_a_dead_replier),
    (Mutation::StrangersNotAsked, changes::a_node_finds_its_group_although_all_others_were_replaced),
    (Mutation::OwnRemovalTaken, members::a_leader_that_forgot_a_removal_can_complete_it),
    (Mutation::HintsOfOld, bodies::a_follower_that_is_behind_sends_no_hints_for_old_requests),
    (Mutation::HintsOfOld, overload::a_resumed_follower_sends_no_hints_for_old_requests),
    (Mutation::HintsBehindLog, bodies::a_follower_behind_a_short_log_sends_no_hints),
    (Mutation::RepeatedUpdatesNotPassed, leases::idle_sessions_survive_a_leader_that_does_not_hear_the_gateway),
    (Mutation::UpdatesWaitForReplier, leases::an_idle_session_survives_a_pause_of_all_services),
    (Mutation::GatewayRefusesUpdates, leases::idle_sessions_survive_a_gateway_without_credits),
    (Mutation::FollowersNotExcused, overload::a_leader_stays_in_office_while_its_followers_do_not_run),
    (Mutation::ReadPlaceOfThePast, reads::no_read_uses_a_log_position_from_a_deposed_leader),
    (Mutation::ReadPlaceOfAnyProcess, reads::a_restarted_node_ignores_positions_requested_before_the_restart),
    (Mutation::ReadPlaceOfAnyTerm, reads::no_read_uses_a_log_position_from_a_deposed_leader),
    (Mutation::FetchedFenceLost, clients::a_given_up_write_is_fenced_by_one_that_the_leader_fetches),
    (Mutation::CopyIgnored, clients::a_write_is_fenced_by_a_later_copy_of_a_waiting_one),
    (Mutation::EveryNodeAcknowledges, normal_path::only_the_leader_sends_an_ack_for_a_sessionless_multi_packet_request),
    (Mutation::LeaderRemovesItself, changes::a_leaving_node_that_is_elected_transfers_leadership),
    (Mutation::NewestSessionEvicted, clients::a_session_too_many_ends_the_one_that_was_unused_for_longest),
    (Mutation::ReplaysAnswered, durability::a_restarted_node_executes_its_log_without_answering),
    (Mutation::NoticesOmitted, messages::an_answer_does_not_wait_for_a_heartbeat),
    (Mutation::VerifiedOutlivesTerm, messages::a_commit_notice_commits_nothing_in_a_divergent_log),
    (Mutation::DeadLeaderBelieved, elections::a_late_heartbeat_does_not_delay_the_election),
    (Mutation::SilenceTolerated, elections::a_dead_leader_is_replaced_after_silence_alone),
    (Mutation::DeafLeaderStays, leaders::a_leader_deaf_to_client_multicast_transfers_leadership),
    (Mutation::StuckLeaderStays, changes::a_leader_whose_disk_hangs_transfers_leadership_to_a_voter),
    (Mutation::ChangeWithoutQuorum, members::a_removal_that_would_leave_no_majority_is_refused),
    (Mutation::PlainHintIgnored, plain::the_same_bytes_are_a_new_request_later_at_every_node),
    (Mutation::SessionsOfOthersUsed, keys::a_client_cannot_use_the_session_of_another),
    (Mutation::ReadersWrite, keys::a_key_without_that_right_cannot_write),
    (Mutation::RevocationIgnored, keys::a_revoked_key_loses_its_sessions_and_gets_no_new_ones),
    (Mutation::FirstComeFirstServed, keys::a_greedy_client_delays_only_itself),
    (Mutation::OneClientBelieved, keys::one_client_cannot_change_the_leader),
    (Mutation::AggregatorTrusted, super::forgers::a_captured_aggregator_commits_nothing),
    (Mutation::AnyClientOperates, keys::a_key_without_that_right_cannot_operate_the_group),
    (Mutation::TimersWaitForRequests, upkeep::a_timer_fires_at_its_time_although_the_cluster_is_idle),
    (Mutation::CopiesBegun, super::workers::only_admitted_requests_begin_early),
    (Mutation::CopiesOvertake, super::workers::workers_change_neither_state_nor_answers),
    (Mutation::WaitingWritesOvertaken, super::workers::workers_change_neither_state_nor_answers),
    (Mutation::WaitingReadsOvertaken, super::workers::workers_change_neither_state_nor_answers),
    (Mutation::TimersOvertaken, super::workers::workers_change_neither_state_nor_answers),
    (Mutation::TimersOfJobsLost, super::workers::workers_change_neither_state_nor_answers),
    (Mutation::CallbacksOvertaken, super::workers::workers_change_neither_state_nor_answers),
    (Mutation::ExpiryOvertaken, super::workers::workers_change_neither_state_nor_answers),
    (Mutation::CheckpointOvertaken, super::workers::workers_change_neither_state_nor_answers),
    (Mutation::PanicFreesPartitions, super::workers::skipping_a_panic_changes_no_earlier_answer),
    (Mutation::UndeclaredPartitionsGiven, super::workers::skipping_a_panic_changes_no_earlier_answer),
    (Mutation::AnsweredWriteSkipped, super::workers::skipping_a_panic_changes_no_earlier_answer),
    (Mutation::TimerTooEarly, upkeep::no_timer_fires_before_its_time_although_the_cluster_is_busy),
    (Mutation::LogTimeStops, upkeep::a_lease_keeps_its_end_when_the_leader_dies_after_an_idle_time),
    (Mutation::MessagesNotRepeated, upkeep::a_lost_message_is_repeated_until_the_client_has_it),
    (Mutation::SnapshotWithoutTimers, upkeep::timers_and_messages_survive_a_restart_from_a_snapshot),
    (Mutation::OwnExpiryIgnored, upkeep::a_dead_client_loses_its_session_after_the_time_that_it_has_chosen),
    (Mutation::KeepAliveIgnored, upkeep::a_dead_client_loses_its_session_after_the_time_that_it_has_chosen),
    (Mutation::UpdatesNotPassed, leases::an_idle_session_survives_a_deaf_leader),
    (Mutation::TimeOfLeader, upkeep::the_time_of_day_is_that_of_most_clocks),
    (Mutation::TimeOfDayGoesBack, upkeep::the_time_of_day_never_goes_back),
    (Mutation::AcknowledgeWithoutBody, bodies::followers_fetch_a_body_that_only_the_leader_received),
];

#[test]
fn a_scenario_fails_where_its_rule_is_broken() {
    let passes = |(mutation, scenario): &&(Mutation, fn())| {
        mutation::set(Some(*mutation));
        let passed = catch_unwind(AssertUnwindSafe(scenario)).is_ok();
        mutation::set(None);
        passed
    };
    let passed: Vec<Mutation> = BROKEN.iter().filter(passes).map(|(mutation, _)| *mutation).collect();
    assert!(passed.is_empty(), "a scenario passes although one of these mistakes is active: {passed:?}");
}
