//! Results of the applier's work, and their counters.

/// Result of one piece of work by the applier, which executes committed log entries and answers
/// clients.
///
/// A log entry has the same result on every replica, unless it is a read, which only one replica
/// executes. The result of a read may be [`Queried`](Self::Queried),
/// [`ReadElsewhere`](Self::ReadElsewhere) or [`Skipped`](Self::Skipped), depending on the replica.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Effect {
    /// The first entry of a term, which has no effect.
    TermStart,
    /// An entry has set the membership, or the node has raised the membership epoch that responses
    /// report. Neither concerns the service.
    Membership,
    /// The cluster's settings were set by a log entry. This variant also reports other work that
    /// changes how later entries are executed or answered, such as an order to skip an entry.
    Settings,
    /// A tick entry was applied. Such an entry has no request: it keeps sessions alive, records
    /// clients' acknowledgements of the service's messages, or sets the time of day.
    Tick,
    /// A session was opened.
    SessionOpened,
    /// A write was executed.
    Wrote,
    /// A read was executed.
    Queried,
    /// A direct read depends on the time, and must run again after a new entry.
    ReadPostponed,
    /// The entry is a read that another node executes.
    ReadElsewhere,
    /// The request was refused without being executed. Its client is incompatible with the active
    /// version of the service or lacks the right to write, or the leader has marked it as refused.
    Refused,
    /// The write was already executed by an earlier entry.
    Duplicate,
    /// The request's session has expired or never existed. The request was not executed.
    Expired,
    /// The request is below its session's window of sequence numbers: the client already has the
    /// reply or has given up. The request was not executed.
    BelowWindow,
    /// The request's sequence number is above the window that its session accepts. The request was
    /// not executed.
    AboveWindow,
    /// The operation was not executed, because an operator has decided to skip it.
    Skipped,
    /// The work was ignored, because the service has panicked.
    Halted,
    /// A retransmitted request was answered from the session table, without being executed again.
    ReplyRetransmitted,
    /// A retransmitted request gets no reply, because none is cached or the client no longer waits
    /// for it. Also the result of a read that bypasses the log, if its session can neither admit
    /// nor answer it.
    NoCachedReply,
    /// The applier did retransmission work. It probed clients for missing acknowledgements, resent
    /// messages that the service had pushed, or sent requested packets of a long reply.
    Retransmitted,
    /// The replicated state was hashed, for comparison with other replicas.
    Hashed,
    /// A local read was executed.
    ReadLocally,
}

r2p2::counters! {
    /// Counters of an applier since its start.
    pub struct ApplierCounters;

    /// Writes executed.
    writes_applied,
    /// Reads executed by this node.
    reads_executed,
    /// Reads executed by another node.
    reads_assigned_elsewhere,
    /// Local reads executed, including those for the service's metrics.
    local_reads_executed,
    /// Times that the service's metrics were invalid, or the service panicked while it collected
    /// them.
    service_metrics_failed,
    /// Requests handed to worker threads.
    requests_on_workers,
    /// Long-running reads that made writes wait, because they could not run on their own copy of
    /// the state. Either the service provided no copy, or too many copies were in use.
    long_reads_without_view,
    /// Times that log entries had to wait, because a long read had held its copy of the state (a
    /// view) for too long.
    waits_for_old_views,
    /// Times that execution had to wait because the parallel scheduler's reorder buffer was full:
    /// too much work was queued behind a request that was still running.
    waits_for_full_window,
    /// Sessions opened.
    sessions_opened,
    /// Sessions opened by clients that were built for another service, or for an incompatible
    /// version of this service.
    sessions_of_other_services,
    /// Sessions ended, for any reason.
    sessions_ended,
    /// Timers of the service that have fired.
    timers_fired,
    /// Messages of the service sent to clients for the first time.
    messages_sent,
    /// Messages from the service to a client that were sent again, or sent late, because the
    /// client's selective acknowledgement (SACK) reported them as missing.
    messages_retransmitted,
    /// Probes sent to clients that have not acknowledged all messages pushed by the service.
    message_probes_sent,
    /// Messages from the service to clients that were dropped because all unacknowledged messages
    /// together exceeded 64 MiB. The affected clients are told of the loss.
    messages_dropped,
    /// Messages from the service to clients that were dropped because they were longer than
    /// `reply_max`. Their clients learn that they miss one.
    messages_too_long,
    /// Messages from the service that were discarded because their client has no session, or one
    /// that is hidden from the service.
    messages_without_session,
    /// Requests refused without execution. The cluster's active service version does not know them,
    /// their client belongs to another service or may only read, the quota is exceeded, or
    /// `classify` has panicked on them.
    requests_refused,
    /// Writes refused because the key of their client permits only reads.
    writes_forbidden,
    /// Writes refused because the tables exceeded the quota.
    writes_over_quota,
    /// Log entries that were not executed, because they duplicate a write that had already been
    /// executed.
    duplicate_writes,
    /// Log entries that were not executed, because their client's session had expired.
    entries_ignored_session_expired,
    /// Log entries that were not executed, because their sequence number was below the range that
    /// their session still accepts.
    entries_ignored_below_window,
    /// Log entries that were not executed, because the request's sequence number was beyond the
    /// range that its client session currently accepts.
    entries_ignored_above_window,
    /// Log entries that were not executed, because an operator has told the cluster to skip them.
    entries_ignored_excluded,
    /// Work items, such as committed entries, that were not executed because the service had
    /// panicked earlier.
    work_ignored_service_halted,
    /// Requests that were answered from the table of client sessions instead of being executed.
    /// These are retransmitted requests, and reads that bypassed the log after the client's session
    /// had ended.
    retransmissions_answered,
    /// Requests that this node did not answer. This counts retransmissions for which no reply is
    /// cached. It also counts reads that bypass the log, if their client is incompatible with the
    /// service.
    retransmissions_unanswered,
    /// Queries that panicked.
    reads_panicked,
    /// Replies longer than `reply_max`.
    replies_too_long,
    /// Replies with the status REPLY GONE: the operation was executed earlier, but its reply is no
    /// longer cached.
    replies_gone,
    /// Replies sent, each of one or more packets.
    replies_sent,
    /// Long replies that were dropped from the buffer from which clients fetch their remaining
    /// packets, because all together exceeded 64 MiB. Most of them have reached their clients long
    /// before.
    replies_evicted,
    /// Pulls answered, in which clients ask for packets of a long reply.
    pulls_answered,
    /// Pulls (a client's requests for more packets of a long reply) for a reply that this node no
    /// longer has. The client retransmits its original request.
    pulls_unanswered,
    /// DROP packets sent in place of a reply. A DROP tells a client that its request was not
    /// accepted.
    drops_sent,
    /// Replies with an error status that were not sent, because the client has no session and its
    /// wire format cannot express a status.
    replies_withheld,
}

impl ApplierCounters {
    #[inline(always)]
    pub(super) fn count(&mut self, effect: Effect) {
        let counter = match effect {
            Effect::TermStart | Effect::Membership | Effect::Settings | Effect::Tick => return,
            Effect::Retransmitted | Effect::Hashed | Effect::ReadPostponed => return,
            Effect::SessionOpened => &mut self.sessions_opened,
            Effect::Wrote => &mut self.writes_applied,
            Effect::Queried => &mut self.reads_executed,
            Effect::ReadLocally => &mut self.local_reads_executed,
            Effect::ReadElsewhere => &mut self.reads_assigned_elsewhere,
            Effect::Refused => &mut self.requests_refused,
            Effect::Duplicate => &mut self.duplicate_writes,
            Effect::Expired => &mut self.entries_ignored_session_expired,
            Effect::BelowWindow => &mut self.entries_ignored_below_window,
            Effect::AboveWindow => &mut self.entries_ignored_above_window,
            Effect::Skipped => &mut self.entries_ignored_excluded,
            Effect::Halted => &mut self.work_ignored_service_halted,
            Effect::ReplyRetransmitted => &mut self.retransmissions_answered,
            Effect::NoCachedReply => &mut self.retransmissions_unanswered,
        };
        *counter += 1;
    }
}
