//! Counters and gauges of this crate's own threads.

r2p2::counters! {
    /// Counters of a node's network thread.
    pub struct LoopCounters;

    /// Iterations of the network thread.
    iterations,
    /// Times that the network thread waited for datagrams or a timeout.
    sleeps,
}

r2p2::counters! {
    /// Counters of the requests that operators send to a node.
    pub struct AdminCounters;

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
    pub struct QueueCounters;

    /// Work that was dropped because the queue of work to execute was full. Only work without a log
    /// entry is dropped, such as retransmissions and reads that bypass the log.
    replies_dropped,
}

r2p2::counters! {
    /// Gauges of the work queue of the applier, which executes committed log entries.
    pub struct QueueGauges;

    /// Number of work items queued for the applier, which executes committed log entries.
    queue_length,
    /// Largest number of pieces of work that waited for the applier at any time.
    queue_length_peak,
}

r2p2::counters! {
    /// Counters of the log on disk.
    pub struct DiskCounters;

    /// Batches of entries written to the log on disk.
    batches_written,
    /// Times that the disk thread synced the batches of log entries that it had written.
    syncs,
}

r2p2::counters! {
    /// Gauges that describe the on-disk write-ahead log.
    pub struct DiskGauges;

    /// Batches of log writes that are not durable on disk yet.
    batches_waiting,
}

r2p2::counters! {
    /// Space on the disk of a durable node.
    pub struct SpaceGauges;

    /// Space that is left on the file system of `data_dir`.
    available_bytes,
    /// Size of the file system of `data_dir`.
    size_bytes,
}

r2p2::counters! {
    /// Counters of a node's process.
    pub struct ProcessCounters;

    /// Processor time of all threads, in user and kernel mode.
    cpu_us,
}

r2p2::counters! {
    /// Current values of a node's process.
    pub struct ProcessGauges;

    /// Time of day on the node's machine, since 1970.
    time_us,
    /// Time since the node has started.
    uptime_us,
    /// Physical memory of the process.
    resident_memory_bytes,
}

r2p2::counters! {
    /// Counters of the thread that stores snapshots.
    pub struct SnapshotStoreCounters;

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
    pub struct TableCounters;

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
    waits_for_space,
}

r2p2::counters! {
    /// Current values of the thread that stores snapshots.
    pub struct SnapshotStoreGauges;

    /// Jobs that wait for the thread that stores snapshots.
    jobs_waiting,
}

r2p2::counters! {
    /// Counters of the idle TCP connections between members, through which a node notices that
    /// another member's process has exited.
    pub struct WatchCounters;

    /// Connections whose peers have identified themselves.
    connections_identified,
    /// Connections that broke although the process at the other end still runs.
    connections_broken,
    /// Number of times that this node has detected the exit of another member's process.
    processes_ended,
    /// Connections refused because there were too many, or because the peer is not a member.
    connections_refused,
}
