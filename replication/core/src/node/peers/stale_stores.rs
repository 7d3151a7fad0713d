//! Decides what a node does when it learns that its store is *stale*, meaning that its data
//! directory was rolled back to an earlier state. See docs/internals/protocol/restart.md.
//!
//! Such a node has forgotten votes and entries that it promised to keep. To detect a rollback,
//! members remember the last batch of writes that each peer stored, and which process wrote it
//! (`roster`). They refuse a process whose data is missing that batch ([`crate::storage::starts`]).
//!
//! With durability `os`, a power loss has the same effect. That needs no witness, because the store
//! reports it at startup.
//!
//! A stale process stays out of elections and stores nothing further. If the other members have a
//! leader, the node stops so that it can rejoin as a new member. Otherwise it waits for an
//! operator, because its data may be the newest that is left.

use std::time::Duration;

use r2p2::Instant;

use crate::config::StaleStore;
use crate::id::{MemberId, NodeId};
use crate::message::Message;
use crate::node::context::Context;
use crate::node::output::{Outbox, StopReason};

const LEADER_WAIT_TIMEOUT: Duration = Duration::from_secs(3);

/// Ticks that must pass too, so that a clock jump can't end the wait.
const LEADER_WAIT_TICKS_MIN: u32 = 100;

#[derive(Debug)]
pub(super) struct StaleStores {
    me: MemberId,
    /// The last batch in the WAL at startup.
    loaded_batch: u64,
    staleness: Option<Staleness>,
    overruled: Option<OverruledEvidence>,
}

#[derive(Clone, Copy, Debug)]
struct OverruledEvidence {
    proof: StaleStore,
    batch: u64,
}

#[derive(Clone, Copy, Debug)]
struct Staleness {
    proof: StaleStore,
    since: Instant,
    ticks: u32,
    is_reported: bool,
}

impl Staleness {
    fn new(proof: StaleStore, now: Instant) -> Self {
        Self {
            proof,
            since: now,
            ticks: 0,
            is_reported: false,
        }
    }
}

impl StaleStores {
    /// `loaded` is 0 if the WAL is empty.
    pub(super) fn new(
        now: Instant,
        me: MemberId,
        loaded: u64,
        earlier_evidence: Option<StaleStore>,
    ) -> Self {
        let outdated = earlier_evidence.map(|proof| Staleness::new(proof, now));
        Self {
            me,
            loaded_batch: loaded,
            staleness: outdated,
            overruled: None,
        }
    }

    pub(super) fn evidence(&self) -> Option<StaleStore> {
        self.staleness.map(|outdated| outdated.proof)
    }

    pub(super) fn evidence_on_disk(&self, persisted: u64) -> Option<StaleStore> {
        match self.overruled {
            Some(OverruledEvidence { proof, batch }) if batch > persisted => {
                self.evidence().or(Some(proof))
            }
            _ => self.evidence(),
        }
    }

    pub(super) fn has_loaded_data(&self) -> bool {
        self.loaded_batch > 0
    }

    /// Also stops a stale node when it hears a leader.
    pub(super) fn may_handle(&self, message: &Message, out: &mut Outbox) -> bool {
        let Some(outdated) = self.staleness else {
            return true;
        };
        match message {
            // A group with a leader can do without our data, so it's safe to rejoin as a new
            // member.
            Message::Append(_) | Message::Heartbeat(_) => {
                guard!("stale-store-hears-leader");
                self.stop(outdated.proof, out);
                false
            }
            Message::Refused(_)
            | Message::Members(_)
            | Message::MembersQuery(_)
            | Message::PeerHelloAck(_) => true,
            // A machine that boots with a new address hears no leader until it has answered.
            Message::Locate(_) => true,
            _ => {
                guard!("stale-store-takes-part");
                false
            }
        }
    }

    /// Member `by` knows that this node once held WAL batch `stored`.
    pub(super) fn handle_refusal(&mut self, by: NodeId, stored: u64, cx: &mut Context<'_>) {
        if self.staleness.is_some() {
            return;
        }

        let proof = StaleStore::RolledBack { by, stored };
        self.staleness = Some(Staleness::new(proof, cx.now));
        // A leader can't wait to hear one, and must not go on with a log that may be missing
        // committed entries.
        if cx.raft.is_leader() {
            guard!("stale-store-leads");
            self.stop(proof, cx.out);
            return;
        }

        tracing::warn!(
            node = %self.me.node(),
            %by,
            loaded_batch = self.loaded_batch,
            stored_batch = stored,
            "this node's store is stale or was truncated by a power failure; it will not vote, and \
             will rejoin as a new member when it hears a leader"
        );
    }

    /// Stops this node because member `by` knows a later incarnation of it. A durable node keeps
    /// the evidence, so that it asks to rejoin at its next start.
    pub(super) fn handle_superseded(&mut self, by: NodeId, is_durable: bool, cx: &mut Context<'_>) {
        let proof = StaleStore::Superseded { by };
        if is_durable {
            self.staleness = Some(Staleness::new(proof, cx.now));
        }
        self.stop(proof, cx.out);
    }

    fn stop(&self, proof: StaleStore, out: &mut Outbox) {
        let me = self.me;
        out.stop(match proof {
            StaleStore::RolledBack { by, stored } => StopReason::StaleStore {
                by,
                me,
                loaded: self.loaded_batch,
                stored,
            },
            StaleStore::Superseded { by } => StopReason::OtherIncarnation { by, me },
            StaleStore::Unsynced => StopReason::Unsynced { me },
        });
    }

    /// Discards the evidence because the node continues alone from this data. WAL batch `batch`
    /// records that it's alone.
    pub(super) fn overrule(&mut self, batch: u64) {
        self.overruled = self
            .staleness
            .take()
            .map(|Staleness { proof, .. }| OverruledEvidence { proof, batch });
    }

    /// Whether this node may take part in elections.
    ///
    /// Also logs recovery instructions if a stale node has waited too long for a leader.
    pub(super) fn may_campaign(&mut self, now: Instant) -> bool {
        let Some(outdated) = &mut self.staleness else {
            return true;
        };

        outdated.ticks = outdated.ticks.saturating_add(1);
        let has_waited = now.since(outdated.since) >= LEADER_WAIT_TIMEOUT
            && outdated.ticks >= LEADER_WAIT_TICKS_MIN;
        if has_waited && !outdated.is_reported {
            outdated.is_reported = true;
            let node = self.me.node().0;
            tracing::error!(
                node,
                evidence = ?outdated.proof,
                loaded_batch = self.loaded_batch,
                "this node's store is stale, so it may be missing writes that it acknowledged, and \
                 the other nodes have no leader; start the missing nodes. If no majority has \
                 complete data, run `hovercraft cluster recover` for the node that \
                 `hovercraft status` names"
            );
        }
        false
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::node::context::context;
    use crate::node::fixture::*;

    /// A process that loaded 4 batches, after member 2 reported that it had stored 5.
    fn refused(parts: &mut Parts) -> StaleStores {
        let mut stores = StaleStores::new(START, member(1), 4, None);
        assert!(stores.may_campaign(START));
        stores.handle_refusal(NodeId(2), 5, context!(parts, START));
        stores
    }

    #[test]
    fn a_stale_store_takes_no_part_in_elections_until_an_operator_accepts_it() {
        let mut parts = Parts::new(|_| {});
        let mut stores = refused(&mut parts);
        let vote = Message::Vote(vote(false));
        assert!(!stores.may_campaign(START) && !stores.may_handle(&vote, &mut parts.out));
        stores.overrule(6);
        assert!(stores.evidence_on_disk(5).is_some() && stores.evidence_on_disk(6).is_none());
        assert!(stores.may_campaign(START) && stores.may_handle(&vote, &mut parts.out));
    }

    #[test]
    fn a_stale_store_stops_when_it_hears_a_leader_or_is_one() {
        let mut parts = Parts::new(|_| {});
        let stores = refused(&mut parts);
        assert!(!parts.out.is_stopped());
        assert!(
            !stores.may_handle(&Message::Append(append(0, blanks(1))), &mut parts.out)
                && parts.out.is_stopped()
        );

        let (mut parts, _) = Parts::elected(|_| {});
        refused(&mut parts);
        assert!(parts.out.is_stopped());
    }
}
