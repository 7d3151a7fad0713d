r2p2::counters! {
    /// Gauges derived from the fields of a node's status report.
    pub(super) struct NodeGauges;

    /// The node's current Raft term.
    term,
    /// 1 if the node is the leader or an unreplicated server, otherwise 0.
    is_leader,
    /// 1 if the node knows of a leader or is an unreplicated server, otherwise 0.
    has_leader,
    /// 1 if the node is a voter, has a leader, and has applied everything that was committed a
    /// second ago, otherwise 0.
    is_ready,
    /// 1 if the node's state is intact, its leader is committing, and its pending work has not been
    /// stalled for 5 s, otherwise 0.
    is_serving,
    /// 1 on the leader while the cluster is overloaded, otherwise 0.
    overloaded,
    /// Recent mean time that client datagrams spent queued in the node's sockets.
    socket_wait_us,
    /// Recent mean time that entries spent waiting for the node's disk.
    disk_wait_us,
    /// Recent mean time that entries spent waiting for the node's service.
    service_wait_us,
    /// 1 if the node is a voter, otherwise 0.
    is_voter,
    /// Number of voters in the last committed membership.
    voters,
    /// Index of the entry on which the service panicked, or 0. The node applies nothing after it.
    halted_index,
    /// Index of the first entry in the log.
    log_first_index,
    /// Index of the last entry in the log.
    log_last_index,
    /// Index of the last committed entry.
    log_commit_index,
    /// Index of the last applied entry.
    log_applied_index,
    /// Table size above which writes are rejected.
    quota_bytes,
    /// Table size that counts toward the quota.
    quota_used_bytes,
    /// 1 if this replica differs from the majority, or replicas differ and there is no majority,
    /// otherwise 0.
    diverged,
    /// Additional disk space that the node needs to catch up, take a snapshot or serve a backup.
    disk_shortfall_bytes,
    /// 1 if the system clock has jumped and the node does not trust the new time, otherwise 0.
    clock_refused,
    /// Version of the service in the node's binary.
    build_version,
    /// Version of the service that the cluster is executing, or 0 if the node does not know it yet.
    active_version,
    /// 1 while an operator is holding back the next upgrade, otherwise 0.
    upgrade_held,
    /// 1 on the leader while a member runs a newer build but the active version cannot change,
    /// otherwise 0.
    upgrade_waiting,
    /// Requests that have been received but are not in the log yet.
    unordered_requests,
    /// Epoch of the last committed membership. It increases with every membership change.
    membership_epoch,
}

r2p2::counters! {
    /// A peer's progress, as seen by the leader.
    pub(super) struct PeerGauges;

    /// Highest index at which the peer's log matches the leader's.
    matched_index,
    /// Index of the last entry that the peer has applied.
    applied_index,
}

r2p2::counters! {
    /// The result of collecting the service's own metrics.
    pub(super) struct ServiceGauges;

    /// 1 if this scrape includes the service's own metrics, or the service has none; 0 if they are
    /// unavailable or invalid.
    metrics_up,
}

r2p2::counters! {
    /// Counters that survive a node's restarts.
    pub(crate) struct SupervisorCounters;

    /// In-process restarts of the node after a failure.
    restarts,
}

r2p2::counters! {
    pub(super) struct ArchiveGauges;

    /// Age of the latest point up to which the archive holds every acknowledged write. Until the
    /// archiver first catches up, this is its uptime.
    age_us,
    /// 1 if the archive has been up to date at least once since the archiver started, otherwise 0.
    has_caught_up,
    /// 1 if a base backup is due, and has failed or is taking too long, otherwise 0.
    is_base_overdue,
    /// Index of the last entry in the archive.
    last_index,
}

r2p2::counters! {
    pub(super) struct ArchiveCounters;

    /// Gaps in the archive, where the nodes deleted unarchived entries or a log file was lost.
    gaps,
    /// Base backups written to the archive.
    bases,
    /// Base backups that failed.
    bases_failed,
    /// Bytes written to the archive's log segments.
    written_bytes,
}
