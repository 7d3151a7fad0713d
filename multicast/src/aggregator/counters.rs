use super::arming::AckRejection;

r2p2::counters! {
    /// Event counts for an [`Aggregator`](super::Aggregator).
    pub struct Counters;

    /// Datagrams received.
    packets_received,
    /// Datagrams that were not a single-packet internal message.
    packets_malformed,
    /// Internal messages that could not be parsed.
    messages_ignored_malformed,
    /// Messages ignored because they use a different wire format version.
    messages_ignored_other_version,
    /// Messages for groups that this aggregator does not serve.
    messages_ignored_other_group,
    /// Messages from a cluster other than the one that armed the aggregator.
    messages_ignored_other_cluster,
    /// Messages of a kind that the aggregator does not process.
    messages_ignored_not_needed,
    /// Arm requests accepted. A leader sends one to start using the aggregator for its term.
    arms_accepted,
    /// Arm requests refused because they came from an unknown address before the `silence` period
    /// had passed.
    arms_refused_unknown_sender,
    /// Arm requests refused because they do not list the sender, with its address and boot id, as a
    /// voter.
    arms_refused_not_voter,
    /// Arm requests refused because they were late, from an earlier term, or from a second leader
    /// in the same term.
    arms_refused_stale,
    /// Replies dropped because the queue was full. Leaders retry.
    replies_dropped,
    /// Appends accepted from the leader that armed the aggregator.
    appends_accepted,
    /// Appends relayed to the followers because there is no multicast.
    appends_forwarded,
    /// Appends not relayed because the queue was full.
    appends_dropped_full,
    /// Appends ignored because they carry no arm id.
    appends_ignored_not_armed,
    /// Appends ignored because their arm id is not the current one.
    appends_ignored_other_arm,
    /// Appends with the current arm id that did not come from the leader.
    appends_ignored_not_leader,
    /// Acknowledgements accepted on arrival. Those from voters count towards the commit index.
    acks_counted,
    /// Acknowledgements ignored because they carry no arm id, and so were meant for the leader.
    acks_ignored_not_armed,
    /// Acknowledgements ignored because their arm id is not the current one.
    acks_ignored_other_arm,
    /// Acknowledgements ignored because the aggregator is armed for a different term.
    acks_ignored_other_term,
    /// Acknowledgements ignored because the aggregator is armed for a different membership epoch.
    acks_ignored_other_epoch,
    /// Acknowledgements from a non-member or from the wrong address.
    acks_ignored_unknown_sender,
    /// Acknowledgements whose boot id differs from the one that the leader listed for the sender.
    acks_ignored_other_boot_id,
    /// Acknowledgements that arrived before their Append.
    acks_early,
    /// Early acknowledgements dropped because their Append did not arrive in time.
    acks_ignored_without_append,
    /// New commit indexes announced to the group.
    commits_announced,
    /// Progress reports sent to the leader without a new commit index.
    changes_forwarded,
}

r2p2::counters! {
    /// Gauges for an [`Aggregator`](super::Aggregator).
    pub struct Gauges;

    /// Groups that a leader has armed, whether or not it still uses the aggregator.
    armed_groups,
    /// Armed groups whose members are reached by unicast instead of multicast.
    groups_without_multicast,
}

impl Counters {
    pub(super) fn count_rejected_ack(&mut self, reason: AckRejection) {
        let counter = match reason {
            AckRejection::NotArmed => &mut self.acks_ignored_not_armed,
            AckRejection::OtherArm => &mut self.acks_ignored_other_arm,
            AckRejection::OtherTerm => &mut self.acks_ignored_other_term,
            AckRejection::OtherEpoch => &mut self.acks_ignored_other_epoch,
            AckRejection::UnknownSender => &mut self.acks_ignored_unknown_sender,
            AckRejection::OtherProcess => &mut self.acks_ignored_other_boot_id,
            AckRejection::Early => &mut self.acks_early,
        };
        *counter += 1;
    }
}
