//! Results of the applier's work, and their counters.

/// Result of a piece of work.
///
/// For an entry it is the same on every replica, except for [`Queried`](Self::Queried) and
/// [`ReadElsewhere`](Self::ReadElsewhere), and for [`Skipped`](Self::Skipped) if the entry is a
/// read.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub enum Effect {
    /// The first entry of a term, which has no effect.
    TermStart,
    /// An entry that sets the membership. It does not concern the service.
    Membership,
    /// An entry has set the settings of the cluster, or other work has changed how later entries
    /// are executed or answered.
    Settings,
    /// A tick entry: it keeps sessions alive, acknowledges messages or sets the time of day.
    Tick,
    /// A session was opened.
    SessionOpened,
    /// A write was executed.
    Wrote,
    /// A read was executed.
    Queried,
    /// The entry is a read that another node executes.
    ReadElsewhere,
    /// The request was refused without a call of the service: its client does not fit the version
    /// in force, or lacks the right to write.
    Refused,
    /// The write was already executed by an earlier entry.
    Duplicate,
    /// The request's session has expired or never existed. The request was not executed.
    Expired,
    /// The client has received the reply or has given up. The request was not executed.
    BelowWindow,
    /// The seq is above the session's window. The request was not executed.
    AboveWindow,
    /// The settings of the cluster exclude the entry from execution.
    Skipped,
    /// The work was ignored, because the service has panicked.
    Halted,
    /// A retransmission was answered.
    AnsweredAgain,
    /// A retransmission has no reply: the write has not been executed, or the client no longer
    /// waits for it.
    NothingToAnswer,
    /// Clients were probed, or messages were retransmitted.
    Repeated,
    /// The state was hashed.
    Hashed,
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
    /// Requests handed to worker threads.
    requests_on_workers,
    /// Long reads for which writes had to wait: the service gave no view, or there were too many
    /// views.
    long_reads_without_view,
    /// Times that entries waited because a read had used its view for too long.
    waits_for_old_views,
    /// Times that work waited because too much was scheduled behind a running request.
    waits_for_full_window,
    /// Sessions opened.
    sessions_opened,
    /// Sessions opened by clients of another service, or of a version that does not fit.
    sessions_of_other_services,
    /// Sessions ended, for any reason.
    sessions_ended,
    /// Timers of the service that have fired.
    timers_fired,
    /// Messages of the service sent to clients for the first time.
    messages_sent,
    /// Messages sent again or late, because a SACK of their client has named them.
    messages_retransmitted,
    /// Probes sent to clients with unacknowledged messages.
    message_probes_sent,
    /// Unacknowledged messages dropped because all together exceeded 64 MiB. Their clients learn that.
    messages_dropped,
    /// Messages longer than `reply_max`. Their clients learn that they miss one.
    messages_too_long,
    /// Messages to clients without a session, which have no effect.
    messages_without_session,
    /// Requests refused as not executed: the version in force does not know them, their client is
    /// one of another service, its key permits only reads, or `classify` has panicked on them.
    requests_refused,
    /// Writes refused because the key of their client permits only reads.
    writes_forbidden,
    /// Entries whose write was already executed.
    duplicate_writes,
    /// Entries of expired sessions.
    entries_ignored_session_expired,
    /// Entries below their session's window.
    entries_ignored_below_window,
    /// Entries above their session's window.
    entries_ignored_above_window,
    /// Entries excluded from execution by the settings of the cluster.
    entries_ignored_excluded,
    /// Pieces of work ignored since the service has panicked.
    work_ignored_service_halted,
    /// Retransmissions, and direct reads of ended sessions, answered from the session table.
    retransmissions_answered,
    /// Retransmissions, and direct reads of clients of another service, without a reply.
    retransmissions_unanswered,
    /// Queries that panicked.
    reads_panicked,
    /// Replies longer than `reply_max`.
    replies_too_long,
    /// Answers with the status REPLY GONE.
    replies_gone,
    /// Replies sent, each of one or more packets.
    replies_sent,
    /// Long replies dropped because all together exceeded 64 MiB. Most have arrived long before.
    replies_evicted,
    /// Pulls answered, in which clients ask for packets of a long reply.
    pulls_answered,
    /// Pulls for a reply that this node no longer has. The client retransmits its request.
    pulls_unanswered,
    /// DROPs sent in place of a reply.
    drops_sent,
    /// Replies withheld from sessionless clients, whose format cannot express them.
    replies_withheld,
}

impl ApplierCounters {
    #[inline(always)]
    pub(super) fn count(&mut self, effect: Effect) {
        let counter = match effect {
            Effect::TermStart | Effect::Membership | Effect::Settings | Effect::Tick => return,
            Effect::Repeated | Effect::Hashed => return,
            Effect::SessionOpened => &mut self.sessions_opened,
            Effect::Wrote => &mut self.writes_applied,
            Effect::Queried => &mut self.reads_executed,
            Effect::ReadElsewhere => &mut self.reads_assigned_elsewhere,
            Effect::Refused => &mut self.requests_refused,
            Effect::Duplicate => &mut self.duplicate_writes,
            Effect::Expired => &mut self.entries_ignored_session_expired,
            Effect::BelowWindow => &mut self.entries_ignored_below_window,
            Effect::AboveWindow => &mut self.entries_ignored_above_window,
            Effect::Skipped => &mut self.entries_ignored_excluded,
            Effect::Halted => &mut self.work_ignored_service_halted,
            Effect::AnsweredAgain => &mut self.retransmissions_answered,
            Effect::NothingToAnswer => &mut self.retransmissions_unanswered,
        };
        *counter += 1;
    }
}
