//! Node counters. Their doc comments become the help text of the exported metrics.

r2p2::counters! {
    /// Event counts since the node started.
    pub struct Counters;

    /// Client operations received and buffered for ordering, counting each operation in a bundle.
    requests_received,
    /// Bundles (requests with several operations) received and buffered for ordering.
    bundles_received,
    /// Duplicate requests, which were already buffered or in the log.
    requests_duplicate,
    /// Retransmitted writes answered from the session cache.
    requests_answered_from_cache,
    /// Retransmitted reads that had already been executed and were accepted again.
    reads_ordered_again,
    /// IN_PROGRESS packets sent, which tell a client to keep waiting for a read.
    in_progress_sent,
    /// Reads that were queued behind slow work, and that their clients were told to send elsewhere.
    reads_withdrawn,
    /// Retransmitted reads that weren't remembered as possibly slow, because 1,024 already were.
    retried_reads_dropped_full,
    /// Direct reads accepted. They are answered without a log entry of their own.
    direct_reads_received,
    /// Waiting reads accepted.
    waiting_reads_received,
    /// Waiting reads answered at once, because the node already had 16,384 or 16 MiB of them.
    waiting_reads_not_held,
    /// Waiting reads dropped because their client's timeout passed before their turn.
    waiting_reads_abandoned,
    /// Direct reads dropped because the queue was full.
    direct_reads_dropped_full,
    /// Direct reads that waited for a new entry because the service read the time, or a session
    /// expiry was due.
    direct_reads_postponed,
    /// Local reads issued by the node's own process, including those for service metrics.
    local_reads_received,
    /// Local reads refused because the replica was catching up, halted, diverged or under repair.
    local_reads_refused_unavailable,
    /// Local reads refused because too many were pending.
    local_reads_refused_full,
    /// Local reads that timed out waiting for their position or for the service.
    local_reads_refused_timeout,
    /// Local reads refused because the request was invalid or the position was from another
    /// cluster.
    local_reads_refused_invalid,
    /// Read index queries. Each covers all direct reads since the previous one.
    read_indexes_requested,
    /// Read indexes ignored because they were requested before a restart.
    read_indexes_outdated,
    /// Read index queries the leader dropped because too many were waiting for a quorum.
    read_queries_dropped_full,
    /// Rounds in which the leader confirmed its term for direct reads.
    read_rounds_started,
    /// Tick entries proposed to give postponed direct reads the current time.
    entries_proposed_for_reads,
    /// Requests refused for exceeding the maximum request size.
    requests_refused_too_long,
    /// Requests refused because their session id or a sequence number was out of range.
    requests_refused_invalid_session,
    /// Bundles refused because they were malformed or came through a gateway or router.
    requests_refused_invalid_bundle,
    /// Authenticated requests refused because sessionless clients are disabled.
    requests_forbidden,
    /// Requests refused because the client's key is revoked.
    requests_refused_revoked,
    /// Session updates (keep-alives, acknowledgements and session closes) received as leader.
    session_updates_received,
    /// Selective acknowledgements (SACKs) received from clients as leader.
    sacks_received,
    /// Session updates and SACKs ignored because this node was not the leader.
    session_updates_ignored_not_leader,
    /// Session updates refused because too many were waiting for a log entry.
    session_updates_refused_full,
    /// Tick entries proposed. They fire timers and carry the time and keep-alives, but no request.
    tick_entries_proposed,
    /// Clock jumps ignored, either of the local wall clock or, as leader, of most members' clocks.
    clock_jumps_refused,
    /// Requests refused because the buffer of unordered requests was full.
    requests_refused_full,
    /// Requests the leader dropped because they waited too long to be ordered.
    requests_refused_waited_too_long,
    /// Requests that the leader held back, because the same key's call of that method had failed.
    requests_throttled,
    /// Requests dropped before ordering because the client's deadline had passed.
    requests_refused_abandoned,
    /// Requests that met a standing queue and got a congestion mark, which slows the client down.
    requests_marked,
    /// Requests from clients that reported backing off because of a standing queue in the network.
    requests_over_full_link,
    /// Requests from clients that reported long delays because their congestion windows were full.
    requests_held_by_client,
    /// Requests ignored in `raft` mode because this node was not the leader.
    requests_ignored_not_leader,
    /// Multi-packet sessionless requests whose first packet was left for another node to
    /// acknowledge.
    handshakes_unacknowledged,
    /// Admin requests that this version does not understand.
    admin_requests_invalid,
    /// Admin requests refused because the key has no operator permission.
    admin_requests_forbidden,
    /// Buffered requests that expired without getting a log entry.
    unordered_requests_expired,
    /// Requests ordered as leader. A bundle counts once.
    requests_ordered,
    /// Requests ordered as leader that only a follower had received.
    requests_ordered_by_forward_ids,
    /// Times that ordering stalled because all repliers' queues were full, too many entries were
    /// unapplied, or the leader had not heard from a quorum.
    ordering_stalls,
    /// Proposals that Raft dropped during a leadership transfer.
    proposals_dropped,
    /// Batches of requests appended to the log as leader.
    batches_proposed,
    /// Client operations for which this node was chosen as the replier.
    replies_assigned,
    /// Appends shared by all up-to-date followers.
    appends_shared,
    /// Appends sent to a single follower: probes, catch-up entries and retransmissions.
    appends_unicast,
    /// Retransmissions to a follower whose acknowledgement timed out.
    appends_retransmitted,
    /// Appends received.
    appends_received,
    /// Appends rejected because they did not match the log.
    appends_rejected,
    /// Appends buffered to wait for an earlier Append or a request body.
    appends_deferred,
    /// Appends dropped because the buffer of deferred Appends was full.
    appends_dropped_full,
    /// Appends fully or partly dropped because the disk was full, or the log was full of committed
    /// but unapplied entries.
    appends_dropped_log_full,
    /// Acknowledgements sent.
    acks_sent,
    /// Acknowledgements of Appends and heartbeats received.
    acks_received,
    /// Acknowledgements sent to the aggregator.
    acks_sent_to_aggregator,
    /// Acknowledgements ignored because their index was beyond the leader's log.
    acks_ignored_beyond_log,
    /// Commit notices sent. They carry the commit index but no entries.
    commit_notices_sent,
    /// Arm messages sent to activate the aggregator.
    aggregator_arms_sent,
    /// Arm messages that timed out.
    aggregator_arms_unanswered,
    /// Arm messages that the aggregator confirmed in time.
    aggregator_arms_confirmed,
    /// Arm confirmations that arrived too late, or while this node was not the leader.
    aggregator_arms_confirmed_late,
    /// Times that the aggregator was disarmed because the membership changed or a member was first
    /// heard from.
    aggregator_disarmed_for_membership,
    /// Times that the leader stopped using the aggregator because an AggCommit timed out.
    agg_commits_missed,
    /// AggCommits (the aggregator's merged acknowledgements) accepted.
    agg_commits_received,
    /// AggCommits ignored because they were for another term.
    agg_commits_ignored_other_term,
    /// AggCommits the leader ignored because they were for another arm id or membership epoch.
    agg_commits_ignored_other_arm,
    /// AggCommits a follower ignored because they were for another membership epoch.
    agg_commits_ignored_other_epoch,
    /// Match indexes in AggCommits ignored because they were beyond the leader's log.
    agg_commit_indexes_ignored_beyond_log,
    /// Match indexes in AggCommits ignored because their tag could not be verified. A few are
    /// normal, since an AggCommit can overtake the Append needed to verify it.
    agg_commit_indexes_ignored_unproved,
    /// Times that the leader sent its persisted index to the aggregator separately from an Append.
    persisted_indexes_sent,
    /// Heartbeats sent.
    heartbeats_sent,
    /// Request bodies that were missing when a log entry or ForwardIds message referred to them.
    bodies_missing,
    /// Fetch messages sent to request missing bodies.
    fetches_sent,
    /// Missing request bodies fetched from other nodes.
    bodies_fetched,
    /// Request bodies sent in response to a Fetch.
    bodies_sent,
    /// Request bodies that a Fetch asked for but this node did not have.
    bodies_unavailable,
    /// Fetches abandoned because the follower that reported the request no longer had its body.
    forwarded_bodies_abandoned,
    /// Request bodies from other nodes that were unsolicited or did not match their hash.
    bodies_unexpected,
    /// Fetches skipped because too many bodies were already missing.
    fetches_skipped,
    /// Client packets addressed to all nodes that carried a new request for the log or part of a
    /// multi-packet request.
    client_packets_for_all,
    /// ForwardIds messages sent, which tell the leader about requests it may have missed.
    forward_ids_sent,
    /// ForwardIds messages received as leader.
    forward_ids_received,
    /// ForwardIds messages the leader ignored because requests were queued in its own socket.
    forward_ids_ignored,
    /// Batches of log entries and other durable state submitted to the WAL.
    batches_persisted,
    /// Votes and vote requests dropped because too many were waiting for the disk.
    votes_dropped,
    /// Entries a follower committed without waiting for the leader's commit index, which is safe
    /// with three voters once both have persisted them.
    entries_committed_without_notice,
    /// Entries replaced by those of another leader or by a snapshot.
    entries_replaced,
    /// Snapshots taken.
    snapshots_taken,
    /// Snapshots and checkpoints not saved or received because of insufficient disk space.
    snapshots_out_of_space,
    /// Times that low disk space forced this node to drop entries or snapshots retained for other
    /// members or backups.
    holds_abandoned,
    /// Snapshots and checkpoints that failed because the service could not write its state.
    snapshots_failed,
    /// Checkpoints written. Each saves the changed table rows and the rest of the replicated state.
    checkpoints_saved,
    /// Times that execution waited for a checkpoint because the tables changed faster than the disk
    /// could write.
    waits_for_checkpoints,
    /// Unreadable snapshots, and missing or unreadable table files. Each snapshot is replaced by a
    /// new one.
    snapshots_damaged,
    /// Times that part of the WAL was unreadable. It is replaced by a snapshot.
    wal_damaged,
    /// Log entries found lost at startup and fetched from other members.
    entries_repaired,
    /// Repair requests sent for lost log entries or snapshots.
    repair_fetches,
    /// Repair replies ignored because they were late, duplicated or not what the node needed.
    repair_replies_ignored,
    /// WAL reads, after a restart or for a follower that is catching up.
    wal_reads,
    /// Completed scrub passes. Each checks the newest snapshot and the WAL for damage.
    scrub_passes,
    /// Snapshots fully received and verified.
    snapshots_received,
    /// Snapshots received that contained nothing new.
    snapshots_outdated,
    /// Snapshots received that replaced this node's log and state.
    snapshots_installed,
    /// Times that a follower was told that it needs a snapshot.
    snapshots_offered,
    /// Reports of an installed snapshot ignored because its last entry was not in the leader's log.
    snapshot_reports_ignored,
    /// Snapshot chunks sent to other nodes and to operators.
    snapshot_chunks_sent,
    /// Bytes of log entries sent to archivers.
    archive_bytes_sent,
    /// Snapshot chunk requests refused because too many reads were in flight.
    snapshot_chunks_refused,
    /// Snapshot chunks that were requested again while this node was still reading them.
    snapshot_chunks_awaited,
    /// Snapshot chunks requested, including retries.
    snapshot_chunks_requested,
    /// Snapshot chunks received.
    snapshot_chunks_received,
    /// Snapshot chunks considered lost, because they had not arrived soon after a later one.
    snapshot_chunks_timed_out,
    /// Snapshot chunks received that were damaged or malformed.
    snapshot_chunks_ignored_damaged,
    /// Snapshot chunks received that were unsolicited or from another snapshot.
    snapshot_chunks_ignored_unexpected,
    /// Times that a snapshot transfer switched to another source.
    snapshot_sources_changed,
    /// Snapshot transfers abandoned.
    snapshot_transfers_abandoned,
    /// Changes of term or role.
    role_changes,
    /// Times that the leader was suspected because its OS reported that its process had exited.
    leader_suspected_process_ended,
    /// Times that the leader was suspected because it was silent for too long.
    leader_suspected_silent,
    /// Times that the leader asked this node to take over.
    leader_suspected_transfer,
    /// Times that a suspected leader was heard from again in the same term.
    leader_suspicions_withdrawn,
    /// Process exit notifications ignored because the process was unknown or already replaced.
    process_exits_outdated,
    /// Messages ignored because the process that sent or requested them had exited.
    peer_messages_ignored_process_ended,
    /// Vote requests left unanswered because this node was collecting pre-votes and had precedence.
    votes_withheld,
    /// Votes and vote requests ignored at startup, before the members had confirmed that this
    /// node's data was not rolled back.
    votes_unconfirmed,
    /// Client replies the leader sent on behalf of a failed replier.
    replies_taken_over,
    /// Elections started.
    elections_started,
    /// Elections won.
    elections_won,
    /// Leadership transfers started because client multicast did not reach this node.
    leadership_transferred_multicast_lost,
    /// Leadership transfers for lost client multicast that were postponed because this node had
    /// only just taken over.
    leadership_transfers_postponed,
    /// Leadership transfers started because this node's disk or service hung.
    leadership_transferred_hang,
    /// Internal datagrams received.
    peer_packets_received,
    /// Internal datagrams that were not valid R2P2 or had the wrong type.
    peer_packets_malformed,
    /// Multi-packet internal messages that were never completed.
    peer_messages_ignored_incomplete,
    /// Internal messages that failed to parse.
    peer_messages_ignored_malformed,
    /// Internal messages in an unsupported format version, which means that the two builds are
    /// incompatible.
    peer_messages_ignored_other_version,
    /// Internal messages for another group.
    peer_messages_ignored_other_group,
    /// Internal messages from another cluster that shares addresses with this one.
    peer_messages_ignored_other_cluster,
    /// Internal messages from a non-member, or from the wrong address.
    peer_messages_ignored_unknown_sender,
    /// Internal messages not sent because the receiver's address was unknown.
    peer_messages_without_address,
    /// Unicast copies of multicast messages, sent to followers that multicast does not reach.
    multicast_copies_sent,
    /// Membership changes proposed.
    memberships_proposed,
    /// Times that an operator recovered the cluster with this node as its only member.
    recoveries,
    /// Times that execution halted because the service panicked.
    halts,
    /// Times that this replica's state diverged from the majority.
    states_diverged,
    /// Times that this replica gave up its state because a call failed on only some members, as
    /// happens while a fix is rolled out.
    states_abandoned,
    /// Times that a diverged or abandoned state was replaced with another member's snapshot.
    states_repaired,
    /// Service version changes proposed.
    versions_proposed,
    /// Internal messages ignored because another process had already used the sender's member id.
    peer_messages_ignored_other_process,
    /// Internal messages ignored because the sender's data directory was rolled back.
    peer_messages_ignored_stale_store,
    /// Internal messages ignored because the durable sender had not introduced itself yet, or had
    /// exited. A few are normal after a restart.
    peer_messages_ignored_no_peer_hello,
    /// Internal messages that were unexpected in the current state.
    peer_messages_ignored_unexpected,
}
