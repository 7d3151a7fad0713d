//! Counters of the node core: everything that it does, repeats or refuses.

r2p2::counters! {
    /// Counters of a node core since its start.
    pub struct Counters;

    /// Client operations that this node has received and stored until they get a log entry. Each
    /// operation of a batched request counts.
    requests_received,
    /// Requests with several operations (bundles) that this node has received and stored to await
    /// their log entry.
    bundles_received,
    /// Duplicate requests: this node had already received them, or has a log entry for them.
    requests_duplicate,
    /// Retransmissions of executed writes, answered from the session's cache.
    requests_answered_from_cache,
    /// Retransmitted reads that had already been executed, and were given another log entry.
    reads_ordered_again,
    /// Direct reads that this node has accepted. They are answered without a log entry of their
    /// own.
    direct_reads_received,
    /// Direct reads dropped because too many were waiting.
    direct_reads_dropped_full,
    /// Direct reads that had to wait for a new entry, because the service asked for the time, or a
    /// timer or session expiry was due.
    direct_reads_postponed,
    /// Local reads that the node's own process has made, including those for the service's metrics.
    local_reads_received,
    /// Local reads refused because the replica was catching up, halted, diverged or under repair.
    local_reads_refused_unavailable,
    /// Local reads refused because too many were pending.
    local_reads_refused_full,
    /// Local reads that timed out while they waited for their position or for the service.
    local_reads_refused_timeout,
    /// Local reads refused because of their request, or a position of another cluster.
    local_reads_refused_invalid,
    /// Queries for a read index. Each covers all direct reads that arrived since the previous one.
    read_indexes_requested,
    /// Read indexes that were ignored, because this node asked for them before it restarted.
    read_indexes_outdated,
    /// Queries for a read index that this leader dropped, because too many were waiting for a
    /// quorum.
    read_queries_dropped_full,
    /// Rounds in which this leader asked the followers to confirm its term for direct reads.
    read_rounds_started,
    /// Empty entries that this leader proposed to give postponed direct reads the current time.
    entries_proposed_for_reads,
    /// Requests refused because they exceed the maximum request length.
    requests_refused_too_long,
    /// Requests refused because their session id or a sequence number is too large for any cluster
    /// or client to have assigned.
    requests_refused_invalid_session,
    /// Bundles (requests with several operations) that were refused because they are malformed, or
    /// have come through a gateway or router.
    requests_refused_invalid_bundle,
    /// Sessionless requests from authenticated clients that were refused because the configuration
    /// does not allow sessionless clients.
    requests_forbidden,
    /// Requests refused because the client's credential has been revoked.
    requests_refused_revoked,
    /// Session updates received by the leader: keep-alives, acknowledgements, and notices that a
    /// session has ended.
    session_updates_received,
    /// SACKs received by the leader, in which clients name the messages that they lack.
    sacks_received,
    /// Session updates (such as keep-alives) and selective acknowledgements from clients that this
    /// node ignored because it is not the leader.
    session_updates_ignored_not_leader,
    /// Session updates, such as keep-alives, that were refused because too many were waiting for a
    /// log entry.
    session_updates_refused_full,
    /// Tick entries proposed: log entries without a request, which carry the time and the
    /// keep-alives of sessions.
    tick_entries_proposed,
    /// Jumps of the time of day that this node has refused to follow: jumps of its own wall clock
    /// and, as the leader, jumps of most members' clocks away from the agreed time.
    clock_jumps_refused,
    /// Requests refused because the node's buffer for requests that have no log entry yet (the
    /// unordered set) was full.
    requests_refused_full,
    /// Requests dropped by the leader because they had waited too long to be ordered.
    requests_refused_waited_too_long,
    /// Requests that were not ordered, because their client had given up.
    requests_refused_given_up,
    /// Requests that got a congestion mark, because they met a standing queue. The mark makes their
    /// clients slow down.
    requests_marked,
    /// Requests in which the client reports that it is slowing down because of a standing queue in
    /// the network.
    requests_over_full_link,
    /// Requests whose client reports that it delays operations for a long time, because its
    /// congestion windows are full.
    requests_held_by_client,
    /// Requests ignored in mode `raft`, because only the leader takes them.
    requests_ignored_not_leader,
    /// Times that this node did not acknowledge the first packet of a multi-packet request from a
    /// client without a session. All nodes receive that packet, and it is another node's job to ask
    /// for the rest.
    handshakes_unacknowledged,
    /// Commands of operators that this version does not understand.
    admin_requests_invalid,
    /// Admin commands that were refused because the client's credential lacks operator rights.
    admin_requests_forbidden,
    /// Received requests that were dropped because they did not get a log entry in time.
    unordered_requests_expired,
    /// Requests for which this node, as leader, has proposed a log entry. A request with several
    /// operations counts once.
    requests_ordered,
    /// Requests that this node, as leader, gave a log entry after a follower had reported them,
    /// because it had not received them itself.
    requests_ordered_by_forward_ids,
    /// Times that the leader had to wait before it proposed requests. Either every node already
    /// owed clients its maximum number of replies, too many entries were unapplied, or the leader
    /// had not heard from a quorum.
    ordering_stalls,
    /// Proposals that Raft dropped during a leader transfer.
    proposals_dropped,
    /// Batches of client requests that this node has appended to the log as the leader.
    batches_proposed,
    /// Client operations for which the leader has chosen this node to send the reply.
    replies_assigned,
    /// Append messages sent at once to all followers that are caught up.
    appends_shared,
    /// Appends sent to one follower: probes, entries that let it catch up, and retransmissions.
    appends_unicast,
    /// Times that entries were retransmitted to a follower because its acknowledgement did not
    /// arrive in time.
    appends_retransmitted,
    /// Appends received.
    appends_received,
    /// Appends rejected because they did not match the log.
    appends_rejected,
    /// Appends that this follower buffered because an earlier Append or a request body had not
    /// arrived yet.
    appends_deferred,
    /// Appends dropped because the follower's buffer was full. It holds the Appends that wait for
    /// an earlier Append or for a request body.
    appends_dropped_full,
    /// Appends refused in whole or in part, because the disk was full, or the log was full of
    /// committed entries that were not applied yet.
    appends_dropped_log_full,
    /// Acknowledgements sent.
    acks_sent,
    /// Acknowledgements of Appends and heartbeats received from followers.
    acks_received,
    /// Acknowledgements sent to the aggregator.
    acks_sent_to_aggregator,
    /// Acknowledgements ignored because they named entries beyond the leader's log.
    acks_ignored_beyond_log,
    /// Messages sent that carry only the commit index, and no log entries.
    commit_notices_sent,
    /// Arm messages sent, with which a leader sets up the aggregator to merge its followers'
    /// acknowledgements.
    aggregator_arms_sent,
    /// Requests to activate the aggregator for this leader (Arm messages) that were not answered in
    /// time.
    aggregator_arms_unanswered,
    /// The leader's requests to set up the aggregator (Arm messages) that were confirmed in time.
    aggregator_arms_confirmed,
    /// The aggregator's replies to activation requests (Arm messages) that arrived too late, or
    /// while this node was not the leader.
    aggregator_arms_confirmed_late,
    /// Times that this node, as leader, stopped using the aggregator because the membership changed
    /// or a member was heard for the first time. The aggregator is the process that merges the
    /// followers' acknowledgements.
    aggregator_disarmed_for_membership,
    /// Times that a leader stopped using the aggregator, the process that merges the followers'
    /// acknowledgements, because its commit announcement (AggCommit) did not arrive in time.
    agg_commits_missed,
    /// AggCommit messages accepted. In them, the aggregator announces the commit index that follows
    /// from the acknowledgements it has merged.
    agg_commits_received,
    /// AggCommits (the followers' acknowledgements, merged by the aggregator) that were ignored
    /// because they belong to another term.
    agg_commits_ignored_other_term,
    /// AggCommits (acknowledgements merged by the aggregator) that the leader has ignored as
    /// outdated or mismatched. They belong to a different activation of the aggregator, or to a
    /// different version of the membership.
    agg_commits_ignored_other_arm,
    /// Commit announcements of the aggregator (AggCommits) that this follower has ignored, because
    /// they are for another version of the membership than its log has.
    agg_commits_ignored_other_epoch,
    /// Log indexes that the aggregator reported for a member (in an AggCommit), and that were
    /// ignored because they are beyond the end of the leader's log.
    agg_commit_indexes_ignored_beyond_log,
    /// Match indexes reported by the aggregator (which merges the followers' acknowledgements) that
    /// this node ignored because it could not verify the member's authentication tag. A few are
    /// normal, because the aggregator's message can overtake the Append that is needed to verify
    /// them.
    agg_commit_indexes_ignored_unproved,
    /// Number of times that this node, as the leader, sent its persisted log index in a separate
    /// message instead of in an Append. The message goes to the aggregator, which merges the
    /// followers' acknowledgements.
    persisted_indexes_sent,
    /// Heartbeats sent.
    heartbeats_sent,
    /// Request bodies that this node lacked when a log entry, or a follower's ForwardIds message,
    /// referred to their request.
    bodies_missing,
    /// Fetch messages sent, which ask another node for missing request bodies.
    fetches_sent,
    /// Missing request bodies that this node has asked other nodes for and received.
    bodies_fetched,
    /// Request bodies sent to other nodes that lacked them and asked for them.
    bodies_sent,
    /// Request bodies that other nodes asked for and this node did not have.
    bodies_unavailable,
    /// Request bodies that this node gave up fetching: a follower had reported the request as
    /// unordered (in a ForwardIds message), but no longer had its body.
    bodies_of_forward_ids_given_up,
    /// Request bodies received from other nodes that this node had not asked for, or that did not
    /// match the request's hash.
    bodies_unexpected,
    /// Missing request bodies that this node did not fetch from other nodes, because too many were
    /// already missing.
    fetches_skipped,
    /// Client packets addressed to all nodes that carried either a new request for the log, or a
    /// part of a multi-packet request.
    client_packets_for_all,
    /// ForwardIds messages sent, in which a follower tells the leader of requests that have had no
    /// log entry for too long.
    forward_ids_sent,
    /// ForwardIds messages that this node has received as the leader. In such a message, a follower
    /// reports client requests that the leader may have missed.
    forward_ids_received,
    /// ForwardIds messages that the leader has ignored, because requests were waiting in its own
    /// socket. In such a message, a follower reports requests that the leader may have missed.
    forward_ids_ignored,
    /// Batches of log entries and other durable state that the node has handed over to be written
    /// to its journal.
    batches_persisted,
    /// Votes and requests for votes dropped because too many waited for the disk.
    votes_dropped,
    /// Entries that this follower committed without waiting for the leader's commit index. With
    /// three voters, it suffices that the follower and the leader have both persisted them
    /// (docs/internals/protocol/normal-case.md#commit).
    entries_committed_without_notice,
    /// Entries replaced by those of another leader or by a snapshot.
    entries_replaced,
    /// Snapshots taken.
    snapshots_taken,
    /// Snapshots and checkpoints that were not saved or received for lack of disk space.
    snapshots_out_of_space,
    /// Times that a lack of disk space made this node drop the log entries or snapshot data that it
    /// kept for other members or backups.
    holds_given_up,
    /// Snapshots and checkpoints not saved, because the service could not write its state.
    snapshots_failed,
    /// Checkpoints written. A checkpoint saves the changes to the service's key-value tables, and
    /// the rest of the replicated state, to disk.
    checkpoints_saved,
    /// Times that execution waited for the service's tables to be saved to disk, because they
    /// changed faster than the disk could write them.
    waits_for_checkpoints,
    /// Snapshots in the snapshot store that could not be read. The node replaces each by a new one.
    /// A missing or unreadable file of the service's tables counts too.
    snapshots_damaged,
    /// Times that a part of the journal could not be read. The node replaces it by a snapshot.
    journal_damaged,
    /// Log entries that were found lost from this node's disk at startup, and were fetched again
    /// from other members.
    entries_repaired,
    /// Requests to other members for log entries or a snapshot that this node's disk has lost.
    repair_fetches,
    /// Ignored replies to this node's requests for log entries or a snapshot that its disk had
    /// lost. The replies were late, were duplicates, or did not match what the node needed.
    repair_replies_ignored,
    /// Reads of a range of log entries from the on-disk journal, after a restart or for a follower
    /// that catches up.
    journal_reads,
    /// Completed scrub passes. Each pass reads the newest snapshot and the write-ahead log to find
    /// damage on the disk.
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
    /// Bytes of log entries sent to archivers.
    archive_bytes_sent,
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
    /// Reports that another member's process has exited, ignored because the process is unknown to
    /// this node or has already been replaced.
    process_exits_outdated,
    /// Messages ignored because the process that had sent them, or had asked for them, has ended.
    peer_messages_ignored_process_ended,
    /// Vote requests that this node left unanswered, because it was collecting pre-votes itself and
    /// had precedence over the other candidate.
    votes_withheld,
    /// Vote requests and votes that this node ignored just after it started. It was still waiting
    /// for all members to confirm that its stored data had not been rolled back.
    votes_unconfirmed,
    /// Replies to clients that this leader has sent in place of a failed node that was assigned to
    /// send them.
    replies_taken_over,
    /// Elections for which this node has campaigned.
    elections_started,
    /// Elections won.
    elections_won,
    /// Leader transfers begun because client multicast did not reach this node.
    leadership_transferred_multicast_lost,
    /// Times that this leader seemed to miss the clients' multicast requests, but postponed
    /// transferring leadership. It waited because it had only just taken over from another leader.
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
    /// Unicast copies of multicast messages, sent to followers that multicast does not reach.
    multicast_copies_sent,
    /// Memberships proposed by this leader.
    memberships_proposed,
    /// Times that an operator made this node continue as the only member of its cluster, after the
    /// other members were lost.
    recoveries,
    /// Number of times that this node stopped executing the log because the service panicked on an
    /// entry.
    halts,
    /// Times that the state of this replica has differed from that of a majority.
    states_diverged,
    /// Times that this replica's diverged state was replaced with the snapshot of another member.
    states_repaired,
    /// Log entries proposed by this leader that set the version of the service.
    versions_proposed,
    /// Messages from other nodes that were ignored because a different process had already used the
    /// sender's member id.
    peer_messages_ignored_other_process,
    /// Messages from other nodes that were ignored because the sender runs on a stale store: a data
    /// directory that has returned to an earlier state.
    peer_messages_ignored_stale_store,
    /// Messages from another durable node that were ignored, because the sending process has not
    /// introduced itself to this node yet, or has ended. A few are normal at each restart.
    peer_messages_ignored_no_peer_hello,
    /// Internal messages that make no sense in the current state.
    peer_messages_ignored_unexpected,
}
