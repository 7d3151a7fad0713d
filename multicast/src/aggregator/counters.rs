//! Counters of the aggregator: accepted messages, and refused ones by reason.

use super::arming::Refused;

r2p2::counters! {
    /// Counters of an [`Aggregator`](super::Aggregator) since its start.
    pub struct Counters;

    /// Datagrams received.
    packets_received,
    /// Datagrams that are not a single-packet internal message.
    packets_malformed,
    /// Internal messages that could not be parsed.
    messages_ignored_malformed,
    /// Internal messages with another version of the layouts.
    messages_ignored_other_version,
    /// Internal messages of groups that this aggregator does not serve.
    messages_ignored_other_group,
    /// Internal messages of another cluster than the one that is armed.
    messages_ignored_other_cluster,
    /// Internal messages that an aggregator does not need.
    messages_ignored_not_needed,
    /// Armings accepted.
    arms_accepted,
    /// Arm requests from unknown addresses while a leader is active.
    arms_refused_unknown_sender,
    /// Arm requests whose sender is not a voter of the stated membership.
    arms_refused_not_voter,
    /// Arm requests that are late, belong to an earlier term, or come from a second leader of the
    /// term.
    arms_refused_stale,
    /// Replies dropped because too many were waiting. Leaders retransmit their requests.
    replies_dropped,
    /// Appends of the current arming.
    appends_accepted,
    /// Appends forwarded to all other members, if there is no multicast.
    appends_forwarded,
    /// Appends not forwarded because too many were waiting.
    appends_dropped_full,
    /// Appends without an arm id.
    appends_ignored_not_armed,
    /// Appends with another arm id.
    appends_ignored_other_arm,
    /// Appends with the current arm id from another sender than its leader.
    appends_ignored_not_leader,
    /// Acknowledgements counted.
    acks_counted,
    /// Acknowledgements without an arm id, which are meant for a leader.
    acks_ignored_not_armed,
    /// Acknowledgements with another arm id.
    acks_ignored_other_arm,
    /// Acknowledgements of another term.
    acks_ignored_other_term,
    /// Acknowledgements of members with another membership epoch.
    acks_ignored_other_epoch,
    /// Acknowledgements from senders that are not members, or from a wrong address.
    acks_ignored_unknown_sender,
    /// Acknowledgements from a process with another boot id than the leader stated.
    acks_ignored_other_boot_id,
    /// Acknowledgements that arrived before their Append.
    acks_early,
    /// Early acknowledgements dropped because their Append did not arrive in time.
    acks_ignored_without_append,
    /// Commit indexes announced.
    commits_announced,
    /// Messages sent for other changes.
    changes_forwarded,
}

r2p2::counters! {
    /// Current values of an [`Aggregator`](super::Aggregator).
    pub struct Gauges;

    /// Groups whose leader uses this aggregator.
    armed_groups,
    /// Armed groups whose members get copies instead of multicast.
    groups_without_multicast,
}

impl Counters {
    pub(super) fn refuse(&mut self, refused: Refused) {
        *match refused {
            Refused::NotArmed => &mut self.acks_ignored_not_armed,
            Refused::OtherArm => &mut self.acks_ignored_other_arm,
            Refused::OtherTerm => &mut self.acks_ignored_other_term,
            Refused::OtherEpoch => &mut self.acks_ignored_other_epoch,
            Refused::Stranger => &mut self.acks_ignored_unknown_sender,
            Refused::OtherProcess => &mut self.acks_ignored_other_boot_id,
            Refused::Early => &mut self.acks_early,
        } += 1;
    }
}
