//! The gauges that are derived from the fields of a node's status report, and the metrics of the
//! supervisor and the archiver.

r2p2::counters! {
    /// Gauges that are exported as metrics from individual fields of a node's status report, such
    /// as its term.
    pub(super) struct NodeGauges;

    /// Current term of the node.
    term,
    /// 1 if the node is the leader or an unreplicated server, otherwise 0.
    is_leader,
    /// 1 if the node knows a leader or is an unreplicated server, otherwise 0.
    has_leader,
    /// 1 if the node is a voter, knows a leader, and has executed everything that was committed a
    /// second ago; otherwise 0.
    is_ready,
    /// 1 if the node has intact state and a leader that commits, and has not left its waiting work
    /// unexecuted for 5 s; otherwise 0.
    is_serving,
    /// 1 on the leader while the cluster is overloaded, otherwise 0.
    overloaded,
    /// Recent mean time for which datagrams of clients have waited in the node's sockets.
    socket_wait_us,
    /// Recent mean time for which entries have waited for the node's disk.
    disk_wait_us,
    /// Recent mean time for which entries have waited for the node's service.
    service_wait_us,
    /// 1 if the node has a vote, otherwise 0.
    is_voter,
    /// Voters in the last committed membership.
    voters,
    /// Index of the entry on which the service has panicked, or 0. The node executes nothing after
    /// it.
    halted_index,
    /// Index of the first entry in the log.
    log_first_index,
    /// Index of the last entry in the log.
    log_last_index,
    /// Index of the last committed entry.
    log_commit_index,
    /// Index of the last executed entry.
    log_applied_index,
    /// Size of the tables above which writes are refused.
    quota_bytes,
    /// Size of the tables that counts against the quota.
    quota_used_bytes,
    /// 1 while this replica differs from a majority, or replicas differ and no majority agrees.
    diverged,
    /// Bytes of disk space that the node lacks to catch up, to take a snapshot, or to serve a
    /// backup.
    missing_room_bytes,
    /// 1 while this node's system clock has jumped and the node does not trust the new time;
    /// otherwise 0.
    clock_refused,
    /// Version of the service in the node's program.
    program_version,
    /// Version of the service that the cluster executes, or 0 if the node knows none yet.
    version_in_force,
    /// 1 while an operator is holding back the next upgrade of the service's version, otherwise 0.
    upgrade_held,
    /// 1 on a leader while a member has a newer program and the version cannot change, otherwise 0.
    upgrade_waiting,
    /// Requests that were received but are not in the log yet.
    unordered_requests,
    /// Version number (epoch) of the last committed cluster membership. It increases with each
    /// membership change.
    membership_epoch,
}

r2p2::counters! {
    /// Progress of another node, as reported by the leader.
    pub(super) struct PeerGauges;

    /// Index up to which the log of the peer matches that of the leader.
    matched_index,
    /// Index of the last entry that the peer has executed.
    applied_index,
}

r2p2::counters! {
    /// The outcome of collecting the service's own metrics.
    pub(super) struct ServiceGauges;

    /// 1 if this scrape includes the service's own metrics, or the service has none; 0 if they are
    /// unavailable or invalid.
    metrics_up,
}

r2p2::counters! {
    /// Counters of the supervisor of a node, which outlive its restarts.
    pub(crate) struct SupervisorCounters;

    /// Restarts of the node within its process, after a failure.
    restarts,
}

r2p2::counters! {
    /// The state of an archive.
    pub(super) struct ArchiveGauges;

    /// Time since the last moment whose acknowledged writes can all be recovered from the archive.
    /// Until the archiver has caught up, the time since its start.
    age_us,
    /// 1 if the archive has been up to date at least once since the archiver started, otherwise 0.
    has_caught_up,
    /// Index of the last entry in the archive.
    last_index,
}

r2p2::counters! {
    /// Counters of an archiver.
    pub(super) struct ArchiveCounters;

    /// Gaps in the archive: the nodes had deleted entries before the archiver fetched them.
    gaps,
    /// Base backups written to the archive.
    bases,
    /// Attempts at a base backup that have failed.
    bases_failed,
    /// Bytes written to the archive's files of entries.
    written_bytes,
}
