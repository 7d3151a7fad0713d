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
    /// Messages from nodes that were ignored because they use another version of the message
    /// format.
    messages_ignored_other_version,
    /// Internal messages of groups that this aggregator does not serve.
    messages_ignored_other_group,
    /// Messages from nodes that were ignored because they belong to another cluster than the one
    /// whose leader has set up the aggregator.
    messages_ignored_other_cluster,
    /// Messages from nodes that were ignored because the aggregator does not process their kind.
    messages_ignored_not_needed,
    /// Accepted Arm requests, with which a leader sets up the aggregator for its term.
    arms_accepted,
    /// Requests to set up (arm) the aggregator for a leader that were refused because they came
    /// from an unknown address. Such an address is accepted only after no leader has been heard for
    /// the time `silence`.
    arms_refused_unknown_sender,
    /// Requests to set up the aggregator for a leader (Arm messages) that were refused because
    /// their membership does not list the sender as a voter. The sender's address and boot id must
    /// match too.
    arms_refused_not_voter,
    /// Requests to set up the aggregator for a leader (Arm messages) that were refused as stale.
    /// They were late, belonged to an earlier term, or came from a second leader of the same term.
    arms_refused_stale,
    /// Replies dropped because too many were waiting. Leaders retransmit their requests.
    replies_dropped,
    /// Appends accepted from the leader that has currently set up the aggregator for its group.
    appends_accepted,
    /// Appends forwarded to all other members, if there is no multicast.
    appends_forwarded,
    /// Appends not forwarded because too many were waiting.
    appends_dropped_full,
    /// Appends ignored because they lack an arm id: the id that the aggregator issues to a leader
    /// when that leader activates it.
    appends_ignored_not_armed,
    /// Appends ignored because their arm id, which names one setup of the aggregator by a leader,
    /// is not the current one.
    appends_ignored_other_arm,
    /// Appends that were ignored because they did not come from the leader that set up the
    /// aggregator, although they carry that setup's id (the arm id).
    appends_ignored_not_leader,
    /// Acknowledgements of Appends that the aggregator has accepted on arrival. Those of voters
    /// count towards the commit index.
    acks_counted,
    /// Acknowledgements from followers that the aggregator ignored because they were meant to go
    /// directly to the leader. They lack the id that the aggregator assigns when a leader activates
    /// it.
    acks_ignored_not_armed,
    /// Acknowledgements ignored because their arm id, which identifies one activation of the
    /// aggregator by a leader, is not the current one.
    acks_ignored_other_arm,
    /// Acknowledgements ignored because their term is not the one for which the leader has set up
    /// the aggregator.
    acks_ignored_other_term,
    /// Acknowledgements ignored because the sender's membership version (epoch) differs from the
    /// version for which the leader has set up the aggregator.
    acks_ignored_other_epoch,
    /// Acknowledgements from senders that are not members, or from a wrong address.
    acks_ignored_unknown_sender,
    /// Acknowledgements ignored because the sender's boot id (the random id of a member's data)
    /// differs from the one that the leader stated for that member.
    acks_ignored_other_boot_id,
    /// Followers' acknowledgements that reached the aggregator before the leader's Append message
    /// that they acknowledge.
    acks_early,
    /// Acknowledgements that reached the aggregator before the Append that they acknowledge, and
    /// were dropped because that Append did not arrive in time.
    acks_ignored_without_append,
    /// Number of times that the aggregator has announced a new commit index to the group's members.
    commits_announced,
    /// Messages that report the members' progress to the leader when the commit index has not
    /// risen.
    changes_forwarded,
}

r2p2::counters! {
    /// Current values of an [`Aggregator`](super::Aggregator).
    pub struct Gauges;

    /// Groups for which a leader has set up this aggregator, even if that leader no longer uses it.
    armed_groups,
    /// Groups for which a leader has set up this aggregator, and whose members get a unicast copy
    /// of each message instead of multicast.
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
