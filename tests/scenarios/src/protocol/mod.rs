//! Failure schedules as tests. Each was found by looking for a way to lose, duplicate or stall an
//! operation.
//!
//! The list names the tests for each failure, by section of protocol.md. In a test's doc comment,
//! the schedule in brackets is what would happen without the rule that the test guards.
//! A name starts with the test's file, so it works as a filter for `cargo test -p scenarios`. The
//! scenarios in `random` draw their parameters from seeds.
//!
//! - docs/reference/glossary.md, docs/internals/protocol/sessions.md, a rid is used again, with
//!   another body or with the same one: `retransmissions::a_reused_rid_names_a_new_request`
//! - docs/internals/protocol/wire.md#multi-packet-messages, a read answered again by another
//!   replica fills the gaps of the first reply:
//!   `retransmissions::fragments_of_two_replies_are_not_mixed`
//! - docs/internals/protocol/wire.md#multi-packet-messages, a second ACK aborts the C client:
//!   `normal_operation::only_the_leader_sends_an_ack_for_a_sessionless_multi_packet_request`
//! - docs/internals/protocol/sessions.md, 7 overtakes 6:
//!   `retransmissions::a_later_operation_may_overtake_an_earlier_one`
//! - docs/internals/protocol/sessions.md, a timed-out SET 1 is executed after SET 2:
//!   `retransmissions::an_abandoned_write_is_fenced_by_the_next_one`, `retransmissions::a_given_up_write_is_fenced_by_one_that_the_leader_fetches`, `retransmissions::a_write_is_fenced_by_a_later_copy_of_a_waiting_one`
//! - docs/internals/protocol/sessions.md, an expired client retransmits an increment:
//!   `retransmissions::a_retransmission_in_an_expired_session_is_not_executed`
//! - docs/internals/protocol/sessions.md, a new leader whose clock is one hour ahead expires all
//!   sessions:
//!   `retransmissions::an_hour_without_a_leader_expires_no_session`, `clocks::a_new_leader_whose_clock_is_one_hour_ahead_expires_no_session`
//! - docs/internals/protocol/sessions.md, a lease that was idle lasts longer after the leader's
//!   death: `timers_and_events::a_lease_keeps_its_end_when_the_leader_dies_after_an_idle_time`
//! - docs/internals/protocol/sessions.md, a client of another service or version connects, or a
//!   refusal is delayed: `handshakes`
//! - docs/internals/protocol/keys.md, the keys are replaced while a client keeps its old one:
//!   `encryption`
//! - docs/internals/protocol/clusters.md#time-of-day, the leader's clock is one hour ahead:
//!   `timers_and_events::the_time_of_day_is_that_of_most_clocks`
//! - docs/internals/protocol/sessions.md, docs/internals/protocol/clusters.md#time-of-day,
//!   docs/internals/protocol/clusters.md#timelines, an idle cluster restarts, all clocks jump, or
//!   the end of the log is lost: `log_time`
//! - docs/internals/protocol/bundles.md, one operation of a bundle times out, is cancelled, panics
//!   or has a huge reply; the shared reply is lost; the leader dies: `bundles`
//! - docs/internals/protocol/normal-case.md#append, the last Append, notice or acknowledgement of
//!   an idle system is lost:
//!   `messages::the_last_message_of_an_idle_group_is_retransmitted_if_it_is_lost`
//! - docs/internals/protocol/normal-case.md#order-and-replier,
//!   docs/internals/protocol/loss.md#missing-body,
//!   docs/internals/protocol/loss.md#lost-or-reordered-append,
//!   docs/internals/protocol/snapshots.md#a-node-falls-behind-or-joins, nodes are far away, links
//!   are narrow, or disks are slow: `flow_control`
//! - docs/internals/protocol/normal-case.md#commit, a replier waits for the commit index:
//!   `messages::a_reply_does_not_wait_for_a_heartbeat`
//! - docs/internals/protocol/normal-case.md#acknowledgement, a report per reply doubles the
//!   datagrams of a busy group:
//!   `messages::followers_report_applied_entries_with_their_acknowledgements`
//! - docs/internals/protocol/normal-case.md#apply-and-reply,
//!   docs/internals/protocol/loss.md#retransmission, the replier crashes between commit and reply:
//!   `retransmissions::the_leader_answers_again_after_the_replier_crashed`
//! - docs/internals/protocol/normal-case.md#direct-reads, a deposed leader names a log position for
//!   reads, and another leader's entry comes there:
//!   `reads::no_read_uses_a_log_position_from_a_deposed_leader`
//! - docs/internals/protocol/normal-case.md#direct-reads, a restarted node uses the reply to a
//!   question that it asked before:
//!   `reads::a_restarted_node_ignores_positions_requested_before_the_restart`
//! - docs/internals/protocol/services.md#events, a watcher is behind a lossy or narrow link, far
//!   away, or silent: `watchers`
//! - docs/internals/protocol/services.md#local-reads, a local read meets a replica that lags,
//!   restarts, halts or diverges: `local_reads`
//! - docs/internals/protocol/invariants.md#notices-commit-only-verified-entries, a commit notice or
//!   an AggCommit overtakes its Append on a follower with a divergent log:
//!   `messages::a_commit_notice_commits_nothing_in_a_divergent_log`, `aggregator::an_agg_commit_commits_nothing_in_a_divergent_log`
//! - docs/internals/protocol/invariants.md#notices-commit-only-verified-entries, an AggCommit
//!   arrives before any other message of its term:
//!   `aggregator::an_agg_commit_of_an_unknown_term_commits_nothing`
//! - docs/internals/protocol/invariants.md#the-aggregator-only-repeats, the aggregator counts the
//!   leader and one follower, and the leader loses power before its sync:
//!   `aggregator::the_aggregator_counts_only_what_the_leader_has_synced`
//! - docs/internals/protocol/invariants.md#the-aggregator-only-repeats, the aggregator counts a
//!   learner: `aggregator::the_aggregator_does_not_count_learners`
//! - docs/internals/protocol/invariants.md#the-aggregator-only-repeats, the aggregator announces an
//!   index of an earlier term: `aggregator::the_aggregator_announces_no_index_of_an_earlier_term`
//! - docs/internals/protocol/invariants.md#no-panics-on-network-input, messages are malformed,
//!   corrupted or forged: `spoofing`
//! - docs/internals/protocol/loss.md#missing-body, no follower receives a body:
//!   `bodies::followers_fetch_a_body_that_only_the_leader_received`
//! - docs/internals/protocol/loss.md#missing-body, lost bodies use up all fetches in flight:
//!   `regressions::lost_bodies_do_not_block_the_fetching_of_others`
//! - docs/internals/protocol/loss.md#missing-body, bodies expire on followers while their requests
//!   still wait at the leader:
//!   `bodies::the_leader_orders_no_request_whose_body_followers_have_dropped`
//! - docs/internals/protocol/loss.md#missing-body, a leader does not receive client multicast:
//!   `failover::a_leader_deaf_to_client_multicast_transfers_leadership`
//! - docs/internals/protocol/loss.md#missing-body, a follower that is behind sends ForwardIds
//!   messages for requests ordered long ago:
//!   `bodies::a_follower_that_is_behind_sends_no_forward_ids_for_old_requests`
//! - docs/internals/protocol/loss.md#missing-body, a follower was paused while its requests were
//!   ordered: `pauses::a_resumed_follower_sends_no_forward_ids_for_old_requests`
//! - docs/internals/protocol/elections.md#leader-dies, an overloaded machine elects leaders in
//!   place of living ones: `pauses::an_overloaded_machine_causes_few_elections`,
//!   `pauses::a_leader_stays_in_office_while_its_followers_do_not_run`
//! - docs/internals/protocol/elections.md#leader-dies, requests wait when the leader dies:
//!   `failover::a_new_leader_orders_requests_that_the_old_one_never_received`
//! - docs/internals/protocol/elections.md#leader-dies, requests are executed twice after a change
//!   of the leader: `failover::requests_survive_a_change_of_leader_and_take_effect_once`
//! - docs/internals/protocol/elections.md#leader-dies, the body of a truncated entry is gone on all
//!   nodes: `bodies::the_request_of_a_replaced_entry_is_ordered_again`
//! - docs/internals/protocol/elections.md#leader-dies, one leader after the other dies:
//!   `elections::a_dead_leader_is_replaced_by_one_election_within_2_ms`
//! - docs/internals/protocol/elections.md#leader-dies, two candidates of one term split the votes:
//!   `elections::of_two_possible_candidates_one_gives_way`
//! - docs/internals/protocol/elections.md#leader-dies, the first node to ask for votes has the
//!   shorter log: `elections::a_node_with_a_longer_log_campaigns_at_once`
//! - docs/internals/protocol/elections.md#leader-dies, a connection breaks, or that of an earlier
//!   process ends, and the leader lives: `elections::a_broken_connection_causes_no_election`,
//!   `elections::the_end_of_an_earlier_process_causes_no_election`
//! - docs/internals/protocol/elections.md#leader-dies, a leader's last messages arrive after its
//!   end is known: `elections::a_late_heartbeat_does_not_delay_the_election`
//! - docs/internals/protocol/elections.md#leader-dies, a replier dies and its client never
//!   retransmits: `elections::the_leader_answers_for_a_dead_replier`
//! - docs/internals/protocol/elections.md#leader-dies, no node is told of the leader's end:
//!   `elections::a_dead_leader_is_replaced_after_silence_alone`
//! - docs/internals/protocol/loss.md#missing-body,
//!   docs/internals/protocol/elections.md#leader-dies,
//!   docs/internals/protocol/elections.md#partition-pause-asymmetric-loss,
//!   docs/internals/protocol/networks.md#networks-without-multicast, the leader falls silent under
//!   load, or overload makes it seem so: `failure_detection`
//! - docs/internals/protocol/snapshots.md#a-node-falls-behind-or-joins,
//!   docs/internals/protocol/membership.md#membership, a new node catches up from the log and
//!   becomes a voter: `reconfiguration::a_learner_catches_up_from_the_log_and_becomes_a_voter`
//! - docs/internals/protocol/snapshots.md#a-node-falls-behind-or-joins,
//!   docs/internals/protocol/membership.md#membership, the log that a new node reads names only
//!   nodes that are gone:
//!   `interrupted_changes::a_new_node_gets_the_bodies_although_their_nodes_are_gone`
//! - docs/internals/protocol/restart.md, a node votes twice in one term:
//!   `failover::a_restarted_in_memory_node_does_not_vote_again`, `durability::a_vote_survives_a_crash`
//! - docs/internals/protocol/restart.md, a node acknowledges, forgets, and elects a node that has
//!   missed the entry: `failover::a_follower_that_forgot_its_acknowledgements_elects_no_leader`
//! - docs/internals/protocol/restart.md, the file that marks a used identity was on a disk that is
//!   gone:
//!   `normal_operation::a_second_process_with_the_identity_of_a_member_is_refused_and_says_why`, `durability::a_replaced_disk_is_refused`
//! - docs/internals/protocol/normal-case.md#commit, docs/internals/protocol/restart.md, 8, a
//!   process that has forgotten its promises commits early, counts through the aggregator, or is
//!   refused by members that have moved: `amnesia`
//! - docs/internals/protocol/restart.md, the data of a node is replaced by an old copy:
//!   `stale_stores`
//! - docs/internals/protocol/restart.md, a node rejoins, and meets the data or the log entries of
//!   its predecessor: `rejoins`
//! - docs/internals/protocol/restart.md, two processes have the same node id:
//!   `spoofing::a_second_process_with_a_known_node_id_is_refused`
//! - docs/internals/protocol/restart.md, a node without its old state rejoins:
//!   `reconfiguration::a_restarted_in_memory_node_joins_as_its_next_incarnation`, `reconfiguration::a_leader_that_lost_its_state_can_rejoin_and_lead`
//! - docs/internals/protocol/restart.md, a majority has lost its state:
//!   `reconfiguration::a_majority_that_lost_its_state_decides_nothing`
//! - docs/internals/protocol/membership.md#membership, a learner counts:
//!   `reconfiguration::learners_neither_vote_nor_lead`
//! - docs/internals/protocol/membership.md#membership, a removed node disturbs the group, whether
//!   it knows of its removal or not:
//!   `reconfiguration::a_removed_follower_is_told_and_stops`, `reconfiguration::a_node_removed_while_cut_off_causes_no_election`
//! - docs/internals/protocol/membership.md#membership, a removed voter refuses its vote to the
//!   nodes that are left: `reconfiguration::a_leader_that_forgot_a_removal_can_complete_it`
//! - docs/internals/protocol/membership.md#membership, an operator stops the next node in the
//!   middle of a replacement:
//!   `reconfiguration::a_group_is_not_ready_before_a_replaced_node_has_its_vote`, `reconfiguration::a_node_that_waits_for_its_vote_is_not_ready`
//! - docs/internals/protocol/membership.md#membership, the leader is removed:
//!   `reconfiguration::a_leader_transfers_leadership_before_it_is_removed`
//! - docs/internals/protocol/membership.md#membership, a dead node is replaced:
//!   `reconfiguration::a_dead_node_can_be_replaced`
//! - docs/internals/protocol/membership.md#membership, all nodes are replaced under load:
//!   `reconfiguration::all_nodes_can_be_replaced_under_load`
//! - docs/internals/protocol/membership.md#membership, a group grows from one node to five and
//!   shrinks again: `reconfiguration::a_group_grows_to_five_nodes_and_shrinks_to_one`
//! - docs/internals/protocol/membership.md#membership, a change would remove the last voter or the
//!   quorum, names an unknown node or a used address, or comes during another change:
//!   `reconfiguration::impossible_changes_are_refused_with_a_reason`, `reconfiguration::a_removal_that_would_leave_no_majority_is_refused`
//! - docs/internals/protocol/membership.md#membership, the leader dies at any step of a change:
//!   `interrupted_changes::a_membership_change_survives_a_crash_of_the_leader_at_any_step`, `interrupted_changes::a_new_leader_completes_or_discards_a_membership_change`
//! - docs/internals/protocol/membership.md#membership, a voter that is leaving is elected:
//!   `interrupted_changes::a_leaving_node_that_is_elected_transfers_leadership`
//! - docs/internals/protocol/membership.md#membership, the entry of a change is replaced by another
//!   leader's: `interrupted_changes::an_uncommitted_membership_change_is_rolled_back`
//! - docs/internals/protocol/membership.md#membership, a node restarts with an uncommitted change
//!   in its log: `interrupted_changes::a_restarted_node_uses_the_latest_membership_in_its_log`
//! - docs/internals/protocol/membership.md#membership, a node was removed while it was away, and
//!   knows no current member:
//!   `interrupted_changes::a_removed_node_is_told_by_a_member_it_does_not_know`
//! - docs/internals/protocol/membership.md#membership, all other nodes were replaced while a node
//!   was away, or one by its next incarnation:
//!   `interrupted_changes::a_node_finds_its_group_although_all_others_were_replaced`, `interrupted_changes::a_node_accepts_the_next_incarnation_of_a_peer`
//! - docs/internals/protocol/membership.md#membership,
//!   docs/internals/protocol/membership.md#clients-and-a-group-that-changes, all nodes that the
//!   clients know are replaced under load:
//!   `discovery::clients_follow_a_group_whose_nodes_are_all_replaced`
//! - docs/internals/protocol/membership.md#membership,
//!   docs/internals/protocol/membership.md#clients-and-a-group-that-changes, nodes were replaced
//!   while a client was idle, and the only one that it still knows does not lead:
//!   `discovery::an_idle_client_finds_the_group_through_one_known_node`
//! - docs/internals/protocol/membership.md#membership,
//!   docs/internals/protocol/membership.md#clients-and-a-group-that-changes, a node names a newer
//!   epoch and dies before it can name the members:
//!   `discovery::a_client_asks_another_node_for_the_members_if_the_first_one_dies`
//! - docs/internals/protocol/snapshots.md#a-node-falls-behind-or-joins,
//!   docs/internals/protocol/membership.md#membership, a node starts from a snapshot and has not
//!   executed the membership entries:
//!   `discovery::a_node_started_from_a_snapshot_names_the_current_epoch`
//! - docs/internals/protocol/elections.md#partition-pause-asymmetric-loss, a leader reaches one
//!   node of a connected majority, or one link is cut:
//!   `failover::a_connected_majority_replaces_a_leader_that_reaches_one_of_its_nodes`, `failover::a_cut_link_causes_one_election_at_most`
//! - docs/internals/protocol/elections.md#partition-pause-asymmetric-loss, a leader that hangs
//!   would transfer leadership to a learner:
//!   `interrupted_changes::a_leader_whose_disk_hangs_transfers_leadership_to_a_voter`
//! - docs/internals/protocol/elections.md#partition-pause-asymmetric-loss, a deposed leader
//!   continues after a pause: `failover::a_deposed_leader_serves_no_stale_read_after_a_pause`
//! - docs/internals/protocol/elections.md#partition-pause-asymmetric-loss, heartbeats without
//!   acknowledgements prevent the election of a leader with a quorum:
//!   `failover::a_leader_that_receives_no_acknowledgements_is_replaced`
//! - docs/internals/protocol/membership.md#clients-and-a-group-that-changes, `recover` arrives
//!   late, or while the group has a leader: `disaster_recovery`
//! - docs/internals/protocol/divergence.md#replicas-that-differ, a bug of the service damages the
//!   state of one replica, or of all: `divergence`
//! - docs/internals/protocol/divergence.md#replicas-that-differ, nodes restart with a program that
//!   executes the log differently: `replay`
//! - docs/internals/protocol/archive.md#archive-and-replay, an archiver meets an uncommitted tail,
//!   a restore, a skip, an upgrade, a compacted log or a clock that was set back: `archives`
//! - docs/internals/protocol/aggregator.md, the aggregator dies, restarts, runs twice, returns from
//!   an earlier term, or is cut off: `aggregator`
//! - docs/internals/protocol/flow-control.md, an overload or an outage goes unreported: `overload`
//! - docs/internals/protocol/flow-control.md, clients give up, pause, or meet their own bursts and
//!   copies: `congestion`
//! - docs/internals/protocol/flow-control.md, the operations of a client time out together:
//!   `random::failovers::leader_falls_silent`
//! - docs/internals/protocol/flow-control.md, the registration or the farewell of a dead worker is
//!   late: `routers`

pub(crate) mod clients;
mod execution;
mod leadership;
mod membership;
mod network;
mod operator;
mod replication;
mod security;
mod storage;
mod time;
mod upgrades;
