//! Tags on the acknowledgements that pass through the aggregator (protocol.md §8). Only nodes can
//! compute them, so a captured aggregator cannot invent a majority.

use r2p2::digest_of;

use super::Node;
use crate::id::{LogIndex, MemberId};
use crate::message::{AggCommit, Figures};

/// First word of the hash. Those of digests and identities end in the byte 0 or 1.
const ACKNOWLEDGEMENT: u64 = 2;

impl Node {
    /// The tag with which a member acknowledges `matched` in this node's term and membership.
    /// `None` without keys, and if this node has never heard the member.
    pub(super) fn ack_tag(&self, id: MemberId, arm: u64, matched: LogIndex) -> Option<u64> {
        if !self.config.has_keys() {
            return None;
        }
        let boot_id = if id == self.config.me { self.config.boot_id } else { self.roster.boot_id(id)? };
        let fact = [self.consensus.term(), self.consensus.membership().epoch, arm, matched].map(u64::to_be_bytes);
        Some(digest_of(&self.config.digest_key, [ACKNOWLEDGEMENT, id.raft(), boot_id], fact.as_flattened()).0 as u64)
    }

    fn trusts_aggregator(&self) -> bool {
        !self.config.has_keys() || mutated!(AggregatorTrusted)
    }

    /// Whether the member has acknowledged what the aggregator says.
    pub(super) fn is_genuine(&self, arm: u64, figures: &Figures) -> bool {
        self.trusts_aggregator() || self.ack_tag(figures.id, arm, figures.matched) == Some(figures.tag)
    }

    /// As a follower: whether a majority has provably stored the announced index, in the present
    /// term.
    pub(super) fn is_proved(&self, said: &AggCommit) -> bool {
        if self.trusts_aggregator() || said.commit <= self.consensus.commit() {
            return true;
        }
        // The leader acknowledges by its Appends, which this node has checked itself.
        let leader = self.consensus.leader().filter(|_| self.following.leader_persisted >= said.commit);
        let has_stored = |id| {
            let figures = said.members.iter().find(|figures| figures.id == id && figures.matched >= said.commit);
            leader == Some(id) || figures.is_some_and(|figures| self.is_genuine(said.arm, figures))
        };
        // A majority commits only an entry of the present term (Raft paper, §5.4.2).
        let log = self.consensus.log();
        log.term_at(said.commit.min(log.last())) == Some(self.consensus.term())
            && self.consensus.membership().is_quorum(has_stored)
    }
}
