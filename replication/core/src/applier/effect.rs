/// The outcome of one work item.
///
/// An entry has the same effect on every replica, except that a read is
/// [`ReadElsewhere`](Self::ReadElsewhere) on all but its replier.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Effect {
    /// The no-op that starts a term.
    TermStart,
    /// The membership or its epoch changed.
    Membership,
    /// The settings changed, or something else that affects later entries, such as a skip.
    Settings,
    /// A tick entry was applied.
    Tick,
    /// A session was opened.
    SessionOpened,
    /// A write was executed.
    Wrote,
    /// A read was executed, or has become a [slow read](super::SlowRead).
    Queried,
    /// A time-dependent direct read must be retried after a new entry, or a read is waiting for a
    /// view or for news.
    ReadPostponed,
    /// The read is assigned to another node, or this node has withdrawn it.
    ReadElsewhere,
    /// The client is incompatible or may not write, or the leader marked the request as refused.
    Refused,
    /// An earlier entry already executed this write.
    Duplicate,
    /// The request's session has expired or never existed.
    Expired,
    /// The request is below its session's window: the client has the reply or stopped waiting.
    BelowWindow,
    /// The request is above its session's window.
    AboveWindow,
    /// The request has overtaken the write that it must follow.
    Early,
    /// The operation has failed, or the cluster has dropped it.
    Skipped,
    /// The work was ignored because the service has panicked.
    Halted,
    /// A retransmission was answered from the reply cache.
    ReplyRetransmitted,
    /// A retransmission had no cached reply, or a direct read's session couldn't admit or answer
    /// it.
    NoCachedReply,
    /// Probes, retransmitted events or pulled reply packets were sent.
    Retransmitted,
    /// The replicated state was hashed.
    Hashed,
    /// A local read was executed.
    ReadLocally,
}

r2p2::counters! {
    /// Applier counters since startup.
    pub struct ApplierCounters;

    /// Writes executed.
    writes_applied,
    /// Reads executed by this node.
    reads_executed,
    /// Reads executed by another node.
    reads_assigned_elsewhere,
    /// Times a waiting read ran without finding news, and was held.
    reads_held,
    /// Local reads executed, including those for the service's metrics.
    local_reads_executed,
    /// Times the service panicked while collecting its metrics, or produced invalid ones.
    service_metrics_failed,
    /// Requests handed to worker threads.
    requests_on_workers,
    /// Slow reads started on a view of the state.
    reads_on_views,
    /// Times a slow read had to wait for a running one, because too many views were in use.
    waits_for_views,
    /// Slow reads dropped before they ran, because 256 were waiting, their client had stopped
    /// asking about them, or the state became unavailable.
    slow_reads_dropped,
    /// Times execution stalled because the reorder buffer filled up behind a running request.
    waits_for_full_window,
    /// Sessions opened.
    sessions_opened,
    /// Sessions opened by clients built for another service or an incompatible version.
    sessions_of_other_services,
    /// Sessions ended, for any reason.
    sessions_ended,
    /// Service timers fired.
    timers_fired,
    /// Tick entries that fired as many timers as they could, and left due ones for the next.
    ticks_with_timer_backlog,
    /// Events sent to clients for the first time.
    messages_sent,
    /// Events resent, or sent late, because a client's SACK reported them missing.
    messages_retransmitted,
    /// Probes sent to clients with unacknowledged events.
    message_probes_sent,
    /// Events dropped because the unacknowledged ones, or those of one call, exceeded their limit,
    /// normally 24 MiB. Clients are notified of the loss.
    messages_dropped,
    /// Events dropped for exceeding `reply_max`. Clients are notified of the loss.
    messages_too_long,
    /// Events discarded because the client's session is closed or hidden from the service.
    messages_without_session,
    /// Requests refused because of an incompatible or read-only client, the quota, or a panic in
    /// `classify`.
    requests_refused,
    /// Writes refused because the client's key is read-only.
    writes_forbidden,
    /// Writes refused because the tables exceeded the quota.
    writes_over_quota,
    /// Log entries ignored as duplicates of an executed write.
    duplicate_writes,
    /// Log entries ignored because their session had expired.
    entries_ignored_session_expired,
    /// Log entries ignored because their sequence number was below the session's window.
    entries_ignored_below_window,
    /// Log entries ignored because their sequence number was above the session's window.
    entries_ignored_above_window,
    /// Ordered writes ignored because they had overtaken an earlier one, and so are sent again.
    entries_ignored_early,
    /// Operations that were dropped, because they failed or an operator skipped them.
    entries_ignored_excluded,
    /// Work items, such as committed entries, ignored after the service panicked.
    work_ignored_service_halted,
    /// Retransmissions, and direct reads from closed sessions, answered from the session table.
    retransmissions_answered,
    /// Retransmissions with no cached reply, and direct reads from incompatible clients, left
    /// unanswered.
    retransmissions_unanswered,
    /// Writes that panicked, hung or killed the process.
    writes_failed,
    /// Timers and session callbacks that panicked, hung or killed the process. They are tried again
    /// later.
    callbacks_failed,
    /// Session callbacks that were dropped, because 1,048,576 were waiting for another try.
    callbacks_dropped,
    /// Queries that panicked.
    reads_panicked,
    /// Calls of the service's `prefetch` or `prefetch_timer` that panicked.
    prefetches_panicked,
    /// Replies that exceeded `reply_max`.
    replies_too_long,
    /// REPLY GONE replies: the operation was executed, but its reply is no longer cached.
    replies_gone,
    /// Replies sent, regardless of their packet count.
    replies_sent,
    /// Large replies evicted because the pull buffer exceeded 64 MiB. Most were delivered long
    /// before.
    replies_evicted,
    /// Pulls (requests for more packets of a large reply) answered.
    pulls_answered,
    /// Pulls for a reply that this node no longer has. The client retransmits its request.
    pulls_unanswered,
    /// DROP packets sent to tell a client that its request wasn't accepted.
    drops_sent,
    /// Error replies withheld from sessionless clients, whose wire format has no status.
    replies_withheld,
}

impl ApplierCounters {
    /// Counts a prefetch if it has panicked. Only the first is logged, since a faulty `prefetch`
    /// may panic for every request.
    pub(super) fn record_prefetch(&mut self, result: Result<(), String>) {
        let Err(panic) = result else {
            return;
        };
        if self.prefetches_panicked == 0 {
            tracing::warn!(
                panic,
                "the service panicked in `prefetch` or `prefetch_timer`. The state is unaffected, \
                 but cold rows are read more slowly until you fix the service"
            );
        }
        self.prefetches_panicked += 1;
    }

    #[inline(always)]
    pub(super) fn count(&mut self, effect: Effect) {
        // With all cases inline, the loop over an entry's operations computes each counter's
        // address in advance, which a lone operation pays for.
        match effect {
            Effect::Wrote => self.writes_applied += 1,
            Effect::Queried => self.reads_executed += 1,
            _ => self.count_any(effect),
        }
    }

    #[inline(never)]
    fn count_any(&mut self, effect: Effect) {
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
            Effect::Early => &mut self.entries_ignored_early,
            Effect::Skipped => &mut self.entries_ignored_excluded,
            Effect::Halted => &mut self.work_ignored_service_halted,
            Effect::ReplyRetransmitted => &mut self.retransmissions_answered,
            Effect::NoCachedReply => &mut self.retransmissions_unanswered,
        };
        *counter += 1;
    }
}
