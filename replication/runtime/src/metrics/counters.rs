//! Counters and gauges of this crate's own threads, and the gauges of a node's report.

r2p2::counters! {
    /// Counters of a node's network thread.
    pub(crate) struct LoopCounters;

    /// Iterations of the network thread.
    iterations,
    /// Times that the network thread waited for datagrams or a timeout.
    sleeps,
}

r2p2::counters! {
    /// Counters of the requests that operators send to a node.
    pub(crate) struct AdminCounters;

    /// Admin requests answered.
    admin_requests_answered,
    /// Admin requests dropped because too many were waiting.
    admin_requests_dropped_full,
    /// Admin requests answered without up-to-date statistics on the execution of log entries,
    /// because the executing component (the applier) took too long to report them.
    admin_requests_without_report,
}

r2p2::counters! {
    /// Counters of the work queue of the applier, which executes committed log entries.
    pub(crate) struct QueueCounters;

    /// Work that was dropped because the queue of work to execute was full. Only work without a log
    /// entry is dropped, such as retransmissions and reads that bypass the log.
    replies_dropped,
}

r2p2::counters! {
    /// Gauges of the work queue of the applier, which executes committed log entries.
    pub(crate) struct QueueGauges;

    /// Number of work items queued for the applier, which executes committed log entries.
    queue_length,
    /// Largest number of pieces of work that waited for the applier at any time.
    queue_length_peak,
}

r2p2::counters! {
    /// Counters of the log on disk.
    pub(crate) struct DiskCounters;

    /// Batches of entries written to the log on disk.
    batches_written,
    /// Times that the disk thread synced the batches of log entries that it had written.
    syncs,
}

r2p2::counters! {
    /// Gauges that describe the on-disk write-ahead log.
    pub(crate) struct DiskGauges;

    /// Batches of log writes that are not durable on disk yet.
    batches_waiting,
}

r2p2::counters! {
    /// Space on the disk of a durable node.
    pub(crate) struct SpaceGauges;

    /// Space that is left on the file system of `data_dir`.
    available_bytes,
    /// Size of the file system of `data_dir`.
    size_bytes,
}

r2p2::counters! {
    /// Counters of a node's process.
    pub(crate) struct ProcessCounters;

    /// Processor time of all threads, in user and kernel mode.
    cpu_us,
}

r2p2::counters! {
    /// Current values of a node's process.
    pub(crate) struct ProcessGauges;

    /// Time of day on the node's machine, since 1970.
    time_us,
    /// Time since the node has started.
    uptime_us,
    /// Physical memory of the process.
    resident_memory_bytes,
}

r2p2::counters! {
    /// Counters of the thread that stores snapshots.
    pub(crate) struct SnapshotStoreCounters;

    /// Snapshots written.
    snapshots_taken,
    /// Snapshots installed, from other nodes or after a restart.
    snapshots_installed,
    /// Snapshot chunks read for other nodes and for operators.
    snapshot_chunks_read,
    /// Snapshot chunks received and stored.
    snapshot_chunks_received,
    /// Snapshot chunks received and refused.
    snapshot_chunks_refused,
}

r2p2::counters! {
    /// Counters of the file of a durable node's tables.
    pub(crate) struct TableCounters;

    /// Lookups in the files of the tables, because the changes in memory lacked the key.
    reads,
    /// Slow lookups (40 µs or more) in the files that store the service's key-value tables.
    slow_reads,
    /// Number of keys in the service's on-disk tables that background threads were asked to
    /// prefetch.
    prefetches,
    /// Number of keys in the service's on-disk tables that were not prefetched, because 1024 other
    /// keys were already queued.
    prefetches_dropped,
    /// Bytes written to the files of the tables, by checkpoints and by compaction.
    bytes_written,
    /// Writes to the files of the tables that were put off, because the disk had no room.
    waits_for_room,
}

r2p2::counters! {
    /// Current values of the thread that stores snapshots.
    pub(crate) struct SnapshotStoreGauges;

    /// Jobs that wait for the thread that stores snapshots.
    jobs_waiting,
}

r2p2::counters! {
    /// Counters of the idle TCP connections between members, through which a node notices that
    /// another member's process has exited.
    pub(crate) struct WatchCounters;

    /// Connections whose peers have identified themselves.
    connections_identified,
    /// Connections that broke although the process at the other end still runs.
    connections_broken,
    /// Number of times that this node has detected the exit of another member's process.
    processes_ended,
    /// Connections refused because there were too many, or because the peer is not a member.
    connections_refused,
}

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
