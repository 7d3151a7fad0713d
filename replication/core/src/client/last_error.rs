//! The reason why a client gets no replies, as far as it can see.

use std::time::Duration;

use r2p2::Instant;
use r2p2::client::KeyRefusal;

use crate::id::GroupId;

/// Maximum age of a node's packet or report that the client still uses to diagnose why it gets no
/// replies. While it gets none, the client asks the nodes for the membership about once a second.
const RECENT: Duration = Duration::from_secs(3);

/// Reason why a client gets no replies. The message says what the client has seen, and what to do.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum LastError {
    /// The nodes refuse the client's key.
    #[error(transparent)]
    Key(KeyRefusal),
    /// No packet from a node has arrived recently. Either the nodes are down, or they do not know
    /// the client's key and ignore it; the client cannot tell which.
    #[error(
        "no node answers; read the nodes' logs or `/readyz` for the reason, or run `hovercraft \
         status`. If they run and report no fault, check that the key of this client belongs to \
         this cluster and was not replaced"
    )]
    NoNode,
    /// The only nodes that answer have no data yet: they still wait to become members of a cluster.
    #[error(
        "the nodes that answer have no data, and wait for their cluster; `hovercraft status` says \
         what to do"
    )]
    NoCluster,
    /// The only nodes that answer belong to this group, which is not the configured one.
    #[error(
        "the nodes that answer belong to group {0}, which is not this client's; check `group` and \
         the addresses in its configuration"
    )]
    OtherGroup(u32),
    /// Nodes answer, and none of them knows a leader.
    #[error(
        "the cluster has no leader; `hovercraft status` shows whether a majority runs, and what \
         to do"
    )]
    NoLeader,
    /// The nodes are reachable, but requests get no reply in time, and the client does not know
    /// why.
    #[error("nodes answer, but requests get no reply in time; run `hovercraft doctor`")]
    NoReply,
}

/// The last times at which a client has heard from the nodes.
#[derive(Debug, Default)]
pub(super) struct Observations {
    packet: Option<Instant>,
    with_leader: Option<Instant>,
    without_leader: Option<Instant>,
    without_data: Option<Instant>,
    other_group: Option<(Instant, GroupId)>,
}

impl Observations {
    pub(super) const fn note_packet(&mut self, now: Instant) {
        self.packet = Some(now);
    }

    /// Notes that a node has reported the members, with or without a leader.
    pub(super) const fn note_report(&mut self, now: Instant, has_leader: bool) {
        *if has_leader {
            &mut self.with_leader
        } else {
            &mut self.without_leader
        } = Some(now);
    }

    /// Records that a node has replied that it has no data, and is not a member yet.
    pub(super) const fn note_waiting(&mut self, now: Instant) {
        self.without_data = Some(now);
    }

    pub(super) const fn note_other_group(&mut self, now: Instant, group: GroupId) {
        self.other_group = Some((now, group));
    }

    /// Returns the likely reason why the client gets no replies, judging by the packets that it has
    /// recently received.
    pub(super) fn last_error(&self, now: Instant) -> LastError {
        let is_recent = |at: Option<Instant>| at.is_some_and(|at| now.since(at) < RECENT);
        // Just after the loss of a majority, a node may still have named the former leader.
        let lacks_leader = self.without_leader > self.with_leader.map(|at| at + RECENT / 6);
        if let Some((at, group)) = self.other_group
            && is_recent(Some(at))
            && !is_recent(self.with_leader.max(self.without_leader))
        {
            return LastError::OtherGroup(group.0);
        }
        match is_recent(self.packet) {
            false => LastError::NoNode,
            true if is_recent(self.without_leader) && lacks_leader => LastError::NoLeader,
            true if is_recent(self.without_data) && !is_recent(self.with_leader) => {
                LastError::NoCluster
            }
            true => LastError::NoReply,
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_recent_observations_explain_a_silence() {
        let mut seen = Observations::default();
        let at = |seconds| Instant::ZERO + Duration::from_secs(seconds);
        assert_eq!(seen.last_error(at(0)), LastError::NoNode);
        seen.note_packet(at(1));
        seen.note_report(at(1), true);
        seen.note_report(at(1), false);
        assert_eq!(
            seen.last_error(at(1)),
            LastError::NoReply,
            "one node without a leader proves nothing"
        );
        seen.note_packet(at(2));
        seen.note_report(at(2), false);
        assert_eq!(
            [4, 5].map(|seconds| seen.last_error(at(seconds))),
            [LastError::NoLeader, LastError::NoNode]
        );
    }
}
