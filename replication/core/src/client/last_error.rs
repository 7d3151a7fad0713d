use std::time::Duration;

use r2p2::Instant;
use r2p2::client::KeyRefusal;

use crate::id::GroupId;

/// A client without replies queries about once a second.
const OBSERVATION_TTL: Duration = Duration::from_secs(3);

/// Why a client gets no replies. The message describes what it observed, and what to do.
#[derive(Clone, Copy, PartialEq, Eq, Hash, Debug, thiserror::Error)]
#[non_exhaustive]
pub enum LastError {
    /// The nodes reject the client's key.
    #[error(transparent)]
    Key(KeyRefusal),
    /// No node has been heard from recently. The client can't tell whether they are down, or are
    /// ignoring it because they don't know its key.
    #[error(
        "no node answers; read the nodes' logs or `/readyz` for the reason, or run `hovercraft \
         status`. If they are running and report no fault, check that this client's key belongs to \
         this cluster and was not replaced"
    )]
    NoNode,
    /// The only nodes that respond have no data, and are waiting to join a cluster.
    #[error(
        "the nodes that answer have no data and are waiting for their cluster; `hovercraft status` \
         says what to do"
    )]
    NoCluster,
    /// The only nodes that respond are in the given group, rather than the configured one.
    #[error(
        "the nodes that answer belong to group {0}, which is not this client's; check `group` and \
         the addresses in its configuration"
    )]
    OtherGroup(u32),
    /// Nodes respond, but none knows of a leader.
    #[error(
        "the cluster has no leader; `hovercraft status` shows whether a majority is running, and \
         what to do"
    )]
    NoLeader,
    /// Nodes are reachable, but requests time out for an unknown reason.
    #[error(
        "nodes answer, but requests get no reply in time; raise the timeout if the request is a \
         slow one, or else run `hovercraft doctor`"
    )]
    NoReply,
}

#[derive(Debug, Default)]
pub(super) struct Observations {
    last_packet_at: Option<Instant>,
    leader_report_at: Option<Instant>,
    leaderless_report_at: Option<Instant>,
    waiting_report_at: Option<Instant>,
    other_group: Option<(Instant, GroupId)>,
}

impl Observations {
    pub(super) const fn record_packet(&mut self, now: Instant) {
        self.last_packet_at = Some(now);
    }

    pub(super) const fn record_report(&mut self, now: Instant, has_leader: bool) {
        if has_leader {
            self.leader_report_at = Some(now);
        } else {
            self.leaderless_report_at = Some(now);
        }
    }

    pub(super) const fn record_waiting(&mut self, now: Instant) {
        self.waiting_report_at = Some(now);
    }

    pub(super) const fn record_other_group(&mut self, now: Instant, group: GroupId) {
        self.other_group = Some((now, group));
    }

    /// Infers the most likely cause of missing replies from recent responses.
    pub(super) fn last_error(&self, now: Instant) -> LastError {
        let is_recent = |at: Option<Instant>| at.is_some_and(|at| now.since(at) < OBSERVATION_TTL);
        let has_recent_report = is_recent(self.leader_report_at.max(self.leaderless_report_at));
        if let Some((seen_at, group)) = self.other_group
            && is_recent(Some(seen_at))
            && !has_recent_report
        {
            return LastError::OtherGroup(group.0);
        }

        if !is_recent(self.last_packet_at) {
            return LastError::NoNode;
        }

        // A node may still report the former leader just after losing its majority, so allow a
        // grace period.
        let grace_end = self.leader_report_at.map(|at| at + OBSERVATION_TTL / 6);
        let is_leaderless = self.leaderless_report_at > grace_end;
        if is_recent(self.leaderless_report_at) && is_leaderless {
            LastError::NoLeader
        } else if is_recent(self.waiting_report_at) && !is_recent(self.leader_report_at) {
            LastError::NoCluster
        } else {
            LastError::NoReply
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

        seen.record_packet(at(1));
        seen.record_report(at(1), true);
        seen.record_report(at(1), false);
        assert_eq!(
            seen.last_error(at(1)),
            LastError::NoReply,
            "one node without a leader proves nothing"
        );

        seen.record_packet(at(2));
        seen.record_report(at(2), false);
        assert_eq!(
            [4, 5].map(|seconds| seen.last_error(at(seconds))),
            [LastError::NoLeader, LastError::NoNode]
        );
    }
}
