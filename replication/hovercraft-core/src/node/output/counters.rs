//! Counters of the node core: everything that it does, repeats or refuses.

r2p2::counters! {
    /// Counters of a node core since its start.
    pub struct Counters;

    /// Operations taken into the unordered set, alone or in bundles.
    requests_received,
    /// Requests with several operations taken into the unordered set.
    bundles_received,
    /// Copies of requests that this node already has, or that the log names.
    requests_duplicate,
    /// Retransmissions of executed writes, answered from the session's cache.
    requests_answered_from_cache,
    /// Retransmissions of executed reads, ordered again.
    reads_ordered_again,
    /// Direct reads: reads that were sent to this node alone.
    direct_reads_received,
    /// Direct reads dropped because too many waited.
    direct_reads_dropped_full,
    /// Direct reads that needed another place, because another leader's entry came at the index of
    /// theirs.
    direct_reads_displaced,
    /// Questions to the leader for a place in the log. Each is for all direct reads since the one
    /// before.
    read_indexes_requested,
    /// Read indexes that were ignored, because an earlier process of this node has asked for them.
    read_indexes_outdated,
    /// Entries proposed, as leader, only to be places for direct reads.
    entries_proposed_for_reads,
    /// Requests longer than the limit.
    requests_refused_too_long,
    /// Requests with a session id or seq that no group assigns.
    requests_refused_invalid_session,
    /// Bundles that are malformed, or have come through a gateway or router.
    requests_refused_invalid_bundle,
    /// Requests without a session of clients with a key, while sessionless clients are not allowed.
    requests_forbidden,
    /// Requests under a revoked key.
    requests_refused_revoked,
    /// Updates of sessions received by the leader: keep-alives, acknowledgements, and ends.
    session_updates_received,
    /// SACKs received by the leader, in which clients name the messages that they lack.
    sacks_received,
    /// Updates of sessions and SACKs ignored because this node does not lead.
    session_updates_ignored_not_leader,
    /// Updates of sessions refused because too many were waiting.
    session_updates_refused_full,
    /// Tick entries proposed.
    tick_entries_proposed,
    /// Jumps of the time of day that this node has refused.
    clock_jumps_refused,
    /// Requests refused because the unordered set was full.
    requests_refused_full,
    /// Requests dropped by the leader because they had waited too long to be ordered.
    requests_refused_waited_too_long,
    /// Requests that were not ordered, because their client had given up.
    requests_refused_given_up,
    /// Requests that were marked, because they have met a standing queue. Their clients slow down.
    requests_marked,
    /// Requests whose client sees a standing queue in the network, and slows down.
    requests_over_full_link,
    /// Requests whose client holds operations back for long, because its windows are full.
    requests_held_by_client,
    /// Requests ignored in mode `raft`, because only the leader takes them.
    requests_ignored_not_leader,
    /// First packets of sessionless requests to the group that this node did not acknowledge,
    /// because another node must.
    handshakes_unacknowledged,
    /// Commands of operators that this version does not understand.
    admin_requests_invalid,
    /// Commands of clients whose key has no right to operate the cluster.
    admin_requests_forbidden,
    /// Bodies that expired before they were ordered.
    unordered_requests_expired,
    /// Requests ordered, as leader. A bundle counts once.
    requests_ordered,
    /// Requests ordered, as leader, that only a follower had received.
    requests_ordered_by_forward_ids,
    /// Times that ordering waited, because no node could be the replier, the window was full, or no
    /// quorum was heard.
    ordering_stalls,
    /// Proposals that Raft dropped during a leader transfer.
    proposals_dropped,
    /// Batches of requests proposed.
    batches_proposed,
    /// Operations of which this node is the replier.
    replies_assigned,
    /// Appends sent to all followers in step at once.
    appends_shared,
    /// Appends sent to one follower: probes, entries that let it catch up, and retransmissions.
    appends_unicast,
    /// Appends repeated because an acknowledgement did not arrive in time.
    appends_retransmitted,
    /// Appends received.
    appends_received,
    /// Appends rejected because they did not match the log.
    appends_rejected,
    /// Appends held back until an earlier one or a body arrives.
    appends_deferred,
    /// Appends dropped because too many were held back.
    appends_dropped_full,
    /// Appends refused because the log was full of committed entries that were not applied yet.
    appends_dropped_log_full,
    /// Acknowledgements sent.
    acks_sent,
    /// Acknowledgements received.
    acks_received,
    /// Acknowledgements sent to the aggregator.
    acks_sent_to_aggregator,
    /// Acknowledgements ignored because they named entries beyond the leader's log.
    acks_ignored_beyond_log,
    /// Commit notices sent.
    commit_notices_sent,
    /// Arm messages sent to the aggregator.
    aggregator_arms_sent,
    /// Arm messages that were not answered in time.
    aggregator_arms_unanswered,
    /// Arm messages answered in time: the aggregator was armed.
    aggregator_arms_confirmed,
    /// Replies to Arm messages that came too late, or to a node that does not lead.
    aggregator_arms_confirmed_late,
    /// Times that a leader disarmed the aggregator, because the membership changed or a member was
    /// heard for the first time.
    aggregator_disarmed_for_membership,
    /// Times that a leader disarmed the aggregator, because an AggCommit did not arrive in time.
    agg_commits_missed,
    /// AggCommits accepted.
    agg_commits_received,
    /// AggCommits of another term, ignored.
    agg_commits_ignored_other_term,
    /// AggCommits with another arm id or epoch than the leader's, ignored.
    agg_commits_ignored_other_arm,
    /// AggCommits with another epoch than that of the follower's log, ignored.
    agg_commits_ignored_other_epoch,
    /// Numbers of a member in an AggCommit that go beyond the leader's log, ignored.
    agg_commit_indexes_ignored_beyond_log,
    /// Indexes in AggCommits that their tags did not prove. A few overtake the Append that proves
    /// them.
    agg_commit_indexes_ignored_unproved,
    /// Times that a leader told the aggregator its persisted index without an Append.
    persisted_indexes_sent,
    /// Heartbeats sent.
    heartbeats_sent,
    /// Bodies found missing: an entry or a ForwardIds message named them.
    bodies_missing,
    /// Fetch messages sent.
    fetches_sent,
    /// Bodies received by Fetch.
    bodies_fetched,
    /// Bodies given to other nodes.
    bodies_sent,
    /// Bodies that other nodes asked for and this node did not have.
    bodies_unavailable,
    /// Bodies that a ForwardIds message named, and that its sender no longer had.
    bodies_of_forward_ids_given_up,
    /// Bodies received that this node had not asked for, or that did not match their identity.
    bodies_unexpected,
    /// Missing bodies that were not asked for, because too many were missing.
    fetches_skipped,
    /// Packets to all nodes that had a new request for the log, or a part of a long one.
    client_packets_for_all,
    /// ForwardIds messages sent.
    forward_ids_sent,
    /// ForwardIds messages received as leader.
    forward_ids_received,
    /// ForwardIds messages that the leader has ignored, because requests were waiting in its own
    /// socket.
    forward_ids_ignored,
    /// Batches given to the driver to be persisted.
    batches_persisted,
    /// Votes and requests for votes dropped because too many waited for the disk.
    votes_dropped,
    /// Entries committed without a notice, because this node and the leader had persisted them
    /// (§5.6).
    entries_committed_without_notice,
    /// Entries replaced by those of another leader or by a snapshot.
    entries_replaced,
    /// Snapshots taken.
    snapshots_taken,
    /// Snapshots not taken, or not received, because there was no room.
    snapshots_out_of_space,
    /// Times that this node gave up the journal or the views that it kept for others, for lack of room.
    holds_given_up,
    /// Snapshots not taken, because the service could not write its state.
    snapshots_failed,
    /// Checkpoints of the tables written.
    checkpoints_saved,
    /// Checkpoints not written, because the disk was full or the service could not write its
    /// fields.
    checkpoints_failed,
    /// Times that execution waited for a checkpoint, because the tables changed faster than the disk
    /// took them.
    waits_for_checkpoints,
    /// Snapshots in the snapshot store that could not be read. The node replaces each by a new one.
    snapshots_damaged,
    /// Times that a part of the journal could not be read. The node replaces it by a snapshot.
    journal_damaged,
    /// Entries that the disk had lost at the start, and that other members have replaced.
    entries_repaired,
    /// Requests for such entries, or for a lost snapshot.
    repair_fetches,
    /// Replies to them that came late or twice, or did not fit.
    repair_replies_ignored,
    /// Runs of entries read from the journal, after a restart or for a follower that catches up.
    journal_reads,
    /// Complete checks of the newest snapshot and the journal.
    scrub_passes,
    /// Snapshots received, complete and checked.
    snapshots_received,
    /// Snapshots received that contained nothing new.
    snapshots_outdated,
    /// Snapshots received that replaced the log and state of this node.
    snapshots_installed,
    /// Times that a follower was told that it needs a snapshot.
    snapshots_offered,
    /// Reports of followers about an installed snapshot whose last entry is not in this leader's
    /// log.
    snapshot_reports_ignored,
    /// Snapshot chunks given to other nodes and to operators.
    snapshot_chunks_sent,
    /// Requests for snapshot chunks refused because too many were being read.
    snapshot_chunks_refused,
    /// Snapshot chunks asked for; a chunk that is asked for again counts again.
    snapshot_chunks_requested,
    /// Snapshot chunks received.
    snapshot_chunks_received,
    /// Snapshot chunks that did not arrive in time.
    snapshot_chunks_timed_out,
    /// Snapshot chunks received that were damaged or malformed.
    snapshot_chunks_ignored_damaged,
    /// Snapshot chunks received that this node had not asked for, or that belong to another
    /// snapshot.
    snapshot_chunks_ignored_unexpected,
    /// Times that a snapshot transfer went on with another source.
    snapshot_sources_changed,
    /// Snapshot transfers given up before they were complete.
    snapshot_transfers_abandoned,
    /// Changes of term or role.
    role_changes,
    /// Times that the leader was suspected because its operating system had reported the end of its
    /// process.
    leader_suspected_process_ended,
    /// Times that the leader was suspected because it was silent for too long.
    leader_suspected_silent,
    /// Times that the leader asked this node to take over.
    leader_suspected_transfer,
    /// Times that a suspected leader was heard again in the same term.
    leader_suspicions_withdrawn,
    /// Reported ends of processes that this node does not know, or that another process has already
    /// replaced.
    process_exits_outdated,
    /// Messages ignored because the process that had sent them, or had asked for them, has ended.
    peer_messages_ignored_process_ended,
    /// Requests for votes left unanswered because this node was to be elected first.
    votes_withheld,
    /// Requests for votes and votes ignored because this node had just started, and not all members
    /// had confirmed that they know of no later data of it.
    votes_unconfirmed,
    /// Replies that this leader has given in place of a failed replier.
    replies_taken_over,
    /// Elections for which this node has campaigned.
    elections_started,
    /// Elections won.
    elections_won,
    /// Leader transfers begun because client multicast did not reach this node.
    leadership_transferred_multicast_lost,
    /// Times that this leader seemed deaf, and stayed because another leader had just handed over.
    leadership_transfers_postponed,
    /// Leader transfers begun because the disk or the service of this node hung.
    leadership_transferred_hang,
    /// Internal datagrams received.
    peer_packets_received,
    /// Internal datagrams that are not R2P2, or of the wrong type.
    peer_packets_malformed,
    /// Internal messages of several datagrams that never became complete.
    peer_messages_ignored_incomplete,
    /// Internal messages that do not parse.
    peer_messages_ignored_malformed,
    /// Internal messages in another version of the format. The programs of the two nodes cannot
    /// work together.
    peer_messages_ignored_other_version,
    /// Internal messages for another group.
    peer_messages_ignored_other_group,
    /// Internal messages of another cluster, which uses addresses of this one.
    peer_messages_ignored_other_cluster,
    /// Internal messages whose sender is not a member, or does not use the member's address.
    peer_messages_ignored_unknown_sender,
    /// Internal messages not sent because the address of the receiver is not known.
    peer_messages_without_address,
    /// Copies by unicast of messages to the group, for followers that multicast does not reach.
    multicast_copies_sent,
    /// Memberships proposed by this leader.
    memberships_proposed,
    /// Times that this node continued alone, as an operator had commanded.
    recoveries,
    /// Times that the service has panicked on an entry, so that this node executes nothing more.
    halts,
    /// Times that the state of this replica has differed from that of a majority.
    states_diverged,
    /// Times that the snapshot of another member has replaced such a state.
    states_repaired,
    /// Versions of the service proposed by this leader.
    versions_proposed,
    /// Internal messages of another process than the first one heard with the same identity.
    peer_messages_ignored_other_process,
    /// Internal messages of processes that continue from a stale store.
    peer_messages_ignored_stale_store,
    /// Internal messages of a durable node's process that has not introduced itself yet, or has
    /// ended. A few are normal at each restart.
    peer_messages_ignored_no_peer_hello,
    /// Internal messages that make no sense in the current state.
    peer_messages_ignored_unexpected,
}
