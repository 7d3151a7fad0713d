//! Detects nodes that continue from an old copy of their data (protocol.md §7.5).
//!
//! Such a node has forgotten votes and entries that it had promised to keep. All members remember
//! the number of the last batch that each of them has stored (`roster`). They refuse a process that
//! begins with less. Two batches with the same number may differ, so the number with which the
//! process has begun counts, and not the number that it has reached.
//!
//! A refused process takes no part in elections and stores nothing more. If the others have a
//! leader, the process stops, and its driver lets the node join as a new member. Otherwise no
//! majority may be left whose data is complete. Then the node waits for the decision of an
//! operator, because its data may be the newest that exists.

use std::collections::BTreeSet;
use std::time::Duration;

use r2p2::Instant;

use super::Node;
use super::output::StopReason;
use crate::config::OldCopy;
use crate::id::{MemberId, NodeId};
use crate::message::{Envelope, MembersQuery, Message, Refused, StateHash};

/// Time for which a refused node waits for a leader before it reports how to continue without one.
const PATIENCE: Duration = Duration::from_secs(3);

/// Knowledge about the age of this node's data.
#[derive(Debug)]
pub(super) struct OldCopies {
    started: Instant,
    /// Number of the last batch in the storage when this process started.
    loaded: u64,
    /// Members that have answered this process. They know of no later batch.
    confirmed_by: BTreeSet<MemberId>,
    /// Set if a member knows of a later batch.
    outdated: Option<Outdated>,
    /// When to exchange news about storage with the other members next.
    exchange_at: Instant,
    /// The number of a stored batch that this node has told to the others.
    told: u64,
}

#[derive(Clone, Copy, Debug)]
struct Outdated {
    proof: OldCopy,
    since: Instant,
    is_reported: bool,
}

impl OldCopies {
    /// State of a process whose storage ends with batch `loaded`; 0 if it has none. `known` is the
    /// proof that an earlier process has received.
    pub(super) fn new(now: Instant, loaded: u64, known: Option<OldCopy>) -> Self {
        let outdated = known.map(|proof| Outdated { proof, since: now, is_reported: false });
        Self { started: now, loaded, confirmed_by: BTreeSet::new(), outdated, exchange_at: now, told: loaded }
    }

    /// Whether this process still has to introduce itself to a member.
    pub(super) fn is_unconfirmed(&self, by: MemberId) -> bool {
        self.loaded > 0 && !self.confirmed_by.contains(&by)
    }
}

impl Node {
    /// The proof that this node continues from an old copy of its data, if there is one. The driver
    /// keeps it for the next process ([`NodeConfig::old_copy`](crate::NodeConfig::old_copy)).
    pub fn old_copy(&self) -> Option<OldCopy> {
        self.old_copies.outdated.map(|outdated| outdated.proof)
    }

    /// A question for the membership, which introduces this process to the receiver.
    pub(super) fn members_query(&self) -> Message {
        Message::MembersQuery(MembersQuery { loaded: self.old_copies.loaded })
    }

    /// Whether the node may handle a message of a member.
    ///
    /// A restarted node answers no request for its vote until all members have confirmed its data,
    /// or until an election timeout has passed. Nothing waits for that vote longer than it would
    /// for an election.
    pub(super) fn may_handle(&mut self, now: Instant, envelope: &Envelope, message: &Message) -> bool {
        match message {
            Message::Members(_) => _ = self.old_copies.confirmed_by.insert(envelope.from),
            Message::Vote(_) if !self.has_confirmed_data(now) => {
                self.counters.votes_unconfirmed += 1;
                return false;
            }
            _ => {}
        }
        let Some(outdated) = self.old_copies.outdated else { return true };
        match message {
            Message::Append(_) | Message::FastAppend(_) | Message::Heartbeat(_) => {
                self.stop_outdated(outdated.proof);
                false
            }
            Message::Refused(_) | Message::Members(_) | Message::MembersQuery(_) => true,
            _ => false,
        }
    }

    fn has_confirmed_data(&self, now: Instant) -> bool {
        now.since(self.old_copies.started) >= self.config.timing.election_min()
            || !self.roster.peers().iter().any(|peer| self.old_copies.is_unconfirmed(*peer))
    }

    /// Handles the refusal of this process by a member that knows of later data.
    pub(super) fn handle_old_copy(&mut self, now: Instant, by: NodeId, refused: Refused) {
        // An earlier process of this node may have sent the refused message.
        if refused.process != self.config.process() || refused.stored <= self.old_copies.loaded {
            self.counters.peer_messages_ignored_unexpected += 1;
            return;
        }
        if self.old_copies.outdated.is_some() {
            return;
        }
        let proof = OldCopy { by, stored: refused.stored };
        self.old_copies.outdated = Some(Outdated { proof, since: now, is_reported: false });
        if self.leading.is_some() {
            return self.stop_outdated(proof);
        }
        tracing::warn!(
            node = %self.config.me.node(), %by, ends_with = self.old_copies.loaded, stored = refused.stored,
            "the data of this node is an old copy, or a power failure has taken its end; the node does not vote, and \
             joins as a new member when it hears a leader"
        );
    }

    fn stop_outdated(&mut self, OldCopy { by, stored }: OldCopy) {
        self.stop(StopReason::OldCopy { by, me: self.config.me, loaded: self.old_copies.loaded, stored });
    }

    /// Forgets that the data is old, because an operator has decided to continue from it.
    pub(super) fn accept_old_copy(&mut self) {
        self.old_copies.outdated = None;
    }

    /// Whether this node may take part in elections. If not, and if it hears no leader for long, it
    /// reports how an operator can continue.
    pub(super) fn may_stand(&mut self, now: Instant) -> bool {
        let Some(outdated) = &mut self.old_copies.outdated else { return true };
        if now.since(outdated.since) >= PATIENCE && !std::mem::replace(&mut outdated.is_reported, true) {
            let node = self.config.me.node().0;
            tracing::error!(
                node, by = %outdated.proof.by, ends_with = self.old_copies.loaded, stored = outdated.proof.stored,
                "the data of this node is older than what it had acknowledged, and no majority of the other nodes has a \
                 leader; start the missing nodes. If a power failure has hit all of them, no majority may have complete \
                 data: compare `last` of all nodes in `hovercraft status`, and let the newest one continue alone with \
                 `hovercraft cluster recover {node} --lose-what-others-acknowledged`"
            );
        }
        false
    }

    /// Periodically tells the other members how much this node has stored, and notes what it has
    /// learnt about them. The messages of a leader reach all members anyway.
    pub(super) fn exchange_storage_news(&mut self, now: Instant) {
        if now < self.old_copies.exchange_at {
            return;
        }
        self.old_copies.exchange_at = now + self.config.timing.election_min();
        let news = self.roster.take_news();
        self.persistence.note_peers(&news);
        let stored = self.persistence.promised();
        if stored > self.old_copies.told && self.leading.is_none() && self.consensus.term() > 0 {
            self.old_copies.told = stored;
            self.send_to_group(&Message::StateHash(StateHash::default()));
        }
    }
}
