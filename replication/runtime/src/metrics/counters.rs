//! Counters and gauges of this crate's own threads.

r2p2::counters! {
    /// Counters of a node's network thread.
    pub struct LoopCounters;

    /// Iterations of the network thread.
    iterations,
    /// Times that the network thread waited for datagrams or a timeout.
    sleeps,
    /// Times that a spare thread took over the network, because a call of the service was slow.
    takeovers,
}

r2p2::counters! {
    /// Gauges of the calls that the service is executing.
    pub struct CallGauges;

    /// Time for which the service's oldest unfinished call has run, in steps of 250 ms.
    longest_call_us,
}

r2p2::counters! {
    /// Counters of a node's admin requests.
    pub struct AdminCounters;

    /// Admin requests answered.
    admin_requests_answered,
    /// Admin requests dropped because too many were waiting.
    admin_requests_dropped_full,
    /// Admin requests answered with stale execution statistics, because the applier was too slow to
    /// report them.
    admin_requests_without_report,
}

r2p2::counters! {
    /// Counters of the applier's work queue.
    pub struct QueueCounters;

    /// Work dropped because the applier's queue was full. Only work without a log entry is dropped,
    /// such as retransmissions and direct reads.
    replies_dropped,
}

r2p2::counters! {
    /// Gauges of the applier's work queue.
    pub struct QueueGauges;

    /// Work items queued for the applier, which executes committed log entries.
    queue_length,
    /// Peak number of work items queued for the applier.
    queue_length_peak,
}

r2p2::counters! {
    /// Counters of the idempotency keys.
    pub struct IdempotencyCounters;

    /// Writes that were refused because there was no space for their idempotency key.
    writes_refused,
}

r2p2::counters! {
    /// Gauges of the idempotency keys.
    pub struct IdempotencyGauges;

    /// Size of the remembered idempotency keys and their replies.
    used_bytes,
    /// Space for idempotency keys, of which one client key can use at most three quarters.
    budget_bytes,
}

r2p2::counters! {
    /// Counters of the WAL.
    pub struct DiskCounters;

    /// Batches of entries written to the WAL.
    batches_written,
    /// Times that the disk thread synced the WAL.
    syncs,
}

r2p2::counters! {
    /// Gauges of the WAL.
    pub struct DiskGauges;

    /// WAL batches that are not durable yet.
    batches_waiting,
}

r2p2::counters! {
    /// Disk space of a durable node.
    pub struct SpaceGauges;

    /// Free space on the file system of `data_dir`.
    available_bytes,
    /// Size of the file system of `data_dir`.
    size_bytes,
}

r2p2::counters! {
    /// Counters of a node's process.
    pub struct ProcessCounters;

    /// CPU time of all threads, in user and kernel mode.
    cpu_us,
}

r2p2::counters! {
    /// Gauges of a node's process.
    pub struct ProcessGauges;

    /// Wall-clock time on the node's machine, since the Unix epoch.
    time_us,
    /// Time since the node started.
    uptime_us,
    /// Resident memory of the process.
    resident_memory_bytes,
}

r2p2::counters! {
    /// Counters of the snapshot thread.
    pub struct SnapshotStoreCounters;

    /// Snapshots written.
    snapshots_taken,
    /// Snapshots installed, from other nodes or after a restart.
    snapshots_installed,
    /// Snapshot chunks read for other nodes and for operators.
    snapshot_chunks_read,
    /// Snapshot chunks received and stored.
    snapshot_chunks_received,
    /// Snapshot chunks received and rejected.
    snapshot_chunks_refused,
}

r2p2::counters! {
    /// Counters of a durable node's table files.
    pub struct TableCounters;

    /// Lookups in the table files, and seeks of scans in their sorted runs.
    reads,
    /// Lookups and seeks in the table files that waited for the disk.
    slow_reads,
    /// Time that execution has waited for reads from the table files.
    execution_wait_us,
    /// Time that execution has waited for scans, and for rows that had not been prefetched.
    unprefetched_wait_us,
    /// Bytes of the table files read sequentially after the start, to fill the page cache.
    warm_up_bytes,
    /// Lookups and seeks submitted for background prefetching.
    prefetches,
    /// Lookups and seeks not prefetched, because 8192 others were already queued.
    prefetches_dropped,
    /// Bytes written to the table files by checkpoints and compaction.
    bytes_written,
    /// Writes to the table files that were postponed for lack of disk space.
    waits_for_space,
}

r2p2::counters! {
    /// Gauges of the snapshot thread.
    pub struct SnapshotStoreGauges;

    /// Jobs queued for the snapshot thread.
    jobs_waiting,
}

r2p2::counters! {
    /// Counters of the idle TCP connections through which members detect each other's exit.
    pub struct WatchCounters;

    /// Connections whose peers have identified themselves.
    connections_identified,
    /// Connections that broke while the peer was still running.
    connections_broken,
    /// Exits of other members' processes detected by this node.
    processes_ended,
    /// Connections refused because there were too many, or because the peer is not a member.
    connections_refused,
}
