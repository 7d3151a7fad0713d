//! Detects nodes that continue from a stale store (docs/internals/protocol/restart.md).
//!
//! Such a node has forgotten votes and entries that it had promised to keep. All members remember
//! the last batch that each of them has stored, and which process has written it (`roster`). They
//! refuse a process whose data lacks that batch ([`crate::storage::starts`]).
//!
//! A refused process takes no part in elections and stores nothing more. If the others have a
//! leader, the process stops, and its driver lets the node join as a new member. Otherwise no
//! majority may be left whose data is complete. Then the node waits for the decision of an
//! operator, because its data may be the newest that exists.

use std::time::Duration;

use r2p2::Instant;

use crate::config::StaleStore;
use crate::id::{MemberId, NodeId};
use crate::message::Message;
use crate::node::context::Context;
use crate::node::output::{Outbox, StopReason};

/// How long a node waits for a leader after another member has rejected it because its on-disk data
/// is outdated. After that, the node logs instructions that tell the operator how to continue
/// without a leader.
const TIMEOUT: Duration = Duration::from_secs(3);

/// Minimum number of Raft ticks that this node waits for a leader after another member has rejected
/// its stored data as outdated. When `TIMEOUT` has passed too, the node logs that it has found no
/// leader. Counting ticks keeps a jump of the clock from triggering that message.
const TICKS_MIN: u32 = 100;

/// Tracks whether this node's on-disk data has reverted to an earlier state. That shows when
/// another member remembers that this node had persisted more than it now has.
#[derive(Debug)]
pub(super) struct StaleStores {
    me: MemberId,
    /// Sequence number of the last write batch that this node's write-ahead log contained when this
    /// process started.
    loaded: u64,
    /// Set if this node's storage has reverted to an earlier state. The proof is that another
    /// member remembers a write of this node that the storage lacked at startup.
    outdated: Option<Outdated>,
    /// Evidence that an operator has overruled, and the WAL batch that stores this decision.
    overruled: Option<(StaleStore, u64)>,
}

/// The proof that this node's storage has reverted to an earlier state, and the time at which the
/// node learned of that.
#[derive(Clone, Copy, Debug)]
struct Outdated {
    proof: StaleStore,
    since: Instant,
    /// Number of Raft ticks since this node learned that its storage has reverted to an earlier
    /// state.
    ticks: u32,
    is_reported: bool,
}

impl StaleStores {
    /// Creates the detector of stale stores: data directories that have returned to an earlier
    /// state. `loaded` is the number of the last write batch on this node's disk; 0 if there is
    /// none. `known` is the evidence that this node's store is stale, if it received any before its
    /// restart.
    pub(super) fn new(now: Instant, me: MemberId, loaded: u64, known: Option<StaleStore>) -> Self {
        let outdated = known.map(|proof| Outdated {
            proof,
            since: now,
            ticks: 0,
            is_reported: false,
        });
        Self {
            me,
            loaded,
            outdated,
            overruled: None,
        }
    }

    /// The evidence that this node's data directory has returned to an earlier state, if there is
    /// any.
    pub(super) fn proof(&self) -> Option<StaleStore> {
        self.outdated.map(|outdated| outdated.proof)
    }

    /// The evidence that applies to the data on disk, whose last durable batch is `persisted`.
    pub(super) fn proof_on_disk(&self, persisted: u64) -> Option<StaleStore> {
        let overruled = self.overruled.filter(|(_, batch)| *batch > persisted);
        self.proof().or(overruled.map(|(proof, _)| proof))
    }

    /// Whether this process has begun with stored data, which could be stale.
    pub(super) fn has_loaded_data(&self) -> bool {
        self.loaded > 0
    }

    /// Whether this node may handle a message from a member. A node whose data directory has
    /// reverted to an earlier state handles only refusals, introductions of processes, and messages
    /// about the membership. It stops when it hears a leader.
    pub(super) fn may_handle(&self, message: &Message, out: &mut Outbox) -> bool {
        let Some(outdated) = self.outdated else {
            return true;
        };
        match message {
            Message::Append(_) | Message::Heartbeat(_) => {
                guard!("stale-store-hears-leader");
                self.stop(outdated.proof, out);
                false
            }
            Message::Refused(_)
            | Message::Members(_)
            | Message::MembersQuery(_)
            | Message::PeerHelloAck(_) => true,
            _ => {
                guard!("stale-store-takes-part");
                false
            }
        }
    }

    /// Handles a message in which the member `by` rejects this node because this node's data
    /// directory is outdated. That member knows that this node once wrote batch number `stored` to
    /// its write-ahead log, but the batch is now missing.
    pub(super) fn handle_refusal(&mut self, by: NodeId, stored: u64, cx: &mut Context<'_>) {
        if self.outdated.is_some() {
            return;
        }
        let proof = StaleStore::RolledBack { by, stored };
        self.outdated = Some(Outdated {
            proof,
            since: cx.now,
            ticks: 0,
            is_reported: false,
        });
        if cx.raft.is_leader() {
            guard!("stale-store-leads");
            return self.stop(proof, cx.out);
        }
        tracing::warn!(
            node = %self.me.node(), %by, ends_with = self.loaded, stored,
            "the store of this node is stale, or a power failure has taken its end; the node does \
             not vote, and joins as a new member when it hears a leader"
        );
    }

    /// Stops this node, because the member `by` knows a later incarnation of it. A durable node
    /// keeps that as evidence, so that its next start asks to be admitted again.
    pub(super) fn handle_successor(&mut self, by: NodeId, is_durable: bool, cx: &mut Context<'_>) {
        let proof = StaleStore::Superseded { by };
        if is_durable {
            self.outdated = Some(Outdated {
                proof,
                since: cx.now,
                ticks: 0,
                is_reported: false,
            });
        }
        self.stop(proof, cx.out);
    }

    fn stop(&self, proof: StaleStore, out: &mut Outbox) {
        let me = self.me;
        out.stop(match proof {
            StaleStore::RolledBack { by, stored } => StopReason::StaleStore {
                by,
                me,
                loaded: self.loaded,
                stored,
            },
            StaleStore::Superseded { by } => StopReason::OtherIncarnation { by, me },
        });
    }

    /// Clears the evidence, because an operator has decided to continue from this data. The WAL
    /// batch `stored_in` records that decision.
    pub(super) fn accept(&mut self, stored_in: u64) {
        self.overruled = self
            .outdated
            .take()
            .map(|outdated| (outdated.proof, stored_in));
    }

    /// Returns whether this node may take part in elections. It may not if its data directory has
    /// lost writes that it had acknowledged. If such a node hears no leader for a long time, this
    /// call logs recovery instructions for the operator.
    pub(super) fn may_campaign(&mut self, now: Instant) -> bool {
        let Some(outdated) = &mut self.outdated else {
            return true;
        };
        outdated.ticks = outdated.ticks.saturating_add(1);
        let has_waited = now.since(outdated.since) >= TIMEOUT && outdated.ticks >= TICKS_MIN;
        if has_waited && !std::mem::replace(&mut outdated.is_reported, true) {
            let node = self.me.node().0;
            tracing::error!(
                node, by = %outdated.proof.witness(), ends_with = self.loaded,
                "the data of this node is older than what it had acknowledged, and no majority of \
                 the other nodes has a leader; start the missing nodes. If a power failure has hit \
                 all of them, no majority may have complete data: compare `last` of all nodes in \
                 `hovercraft status`, and let the newest one continue alone with `hovercraft \
                 cluster recover {node} --lose-what-others-acknowledged`"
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

    /// A process that has loaded 4 batches, after member 2 has said that it had stored 5.
    fn refused(parts: &mut Parts) -> StaleStores {
        let mut copies = StaleStores::new(START, member(1), 4, None);
        assert!(copies.may_campaign(START));
        copies.handle_refusal(NodeId(2), 5, context!(parts, START));
        copies
    }

    #[test]
    fn a_stale_store_takes_no_part_in_elections_until_an_operator_accepts_it() {
        let mut parts = Parts::new(|_| {});
        let mut copies = refused(&mut parts);
        let vote = Message::Vote(vote(false));
        assert!(!copies.may_campaign(START) && !copies.may_handle(&vote, &mut parts.out));
        copies.accept(6);
        assert!(copies.proof_on_disk(5).is_some() && copies.proof_on_disk(6).is_none());
        assert!(copies.may_campaign(START) && copies.may_handle(&vote, &mut parts.out));
    }

    #[test]
    fn a_stale_store_stops_when_it_hears_a_leader_or_is_one() {
        let mut parts = Parts::new(|_| {});
        let copies = refused(&mut parts);
        assert!(!parts.out.is_stopped());
        assert!(
            !copies.may_handle(&Message::Append(append(0, blanks(1))), &mut parts.out)
                && parts.out.is_stopped()
        );
        let (mut parts, _) = Parts::elected(|_| {});
        refused(&mut parts);
        assert!(parts.out.is_stopped());
    }
}
