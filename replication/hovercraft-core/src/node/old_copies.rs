//! Detects nodes that continue from an old copy of their data (protocol.md §7.5).
//!
//! Such a node has forgotten votes and entries that it had promised to keep. All members remember
//! the last batch that each of them has stored, and which process has written it (`roster`). They
//! refuse a process whose data lacks that batch ([`crate::starts`]).
//!
//! A refused process takes no part in elections and stores nothing more. If the others have a
//! leader, the process stops, and its driver lets the node join as a new member. Otherwise no
//! majority may be left whose data is complete. Then the node waits for the decision of an
//! operator, because its data may be the newest that exists.

use std::time::Duration;

use r2p2::Instant;

use super::Node;
use super::output::StopReason;
use crate::config::OldCopy;
use crate::id::NodeId;
use crate::message::{Message, StateHash};

/// Time for which a refused node waits for a leader before it reports how to continue without one.
const PATIENCE: Duration = Duration::from_secs(3);

/// Knowledge about the age of this node's data.
#[derive(Debug)]
pub(super) struct OldCopies {
    /// Number of the last batch in the storage when this process started.
    loaded: u64,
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
        Self { loaded, outdated, exchange_at: now, told: loaded }
    }
}

impl Node {
    /// The proof that this node continues from an old copy of its data, if there is one. The driver
    /// keeps it for the next process ([`NodeConfig::old_copy`](crate::NodeConfig::old_copy)).
    pub fn old_copy(&self) -> Option<OldCopy> {
        self.old_copies.outdated.map(|outdated| outdated.proof)
    }

    /// Whether the node may handle a message of a member.
    ///
    /// A restarted node neither gives nor counts votes until all members have welcomed it, or until
    /// an election timeout has passed. Nothing waits for that vote longer than it would for an
    /// election.
    pub(super) fn may_handle(&mut self, now: Instant, message: &Message) -> bool {
        if matches!(message, Message::Vote(_) | Message::VoteReply(_)) && !self.has_confirmed_data(now) {
            self.counters.votes_unconfirmed += 1;
            return false;
        }
        let Some(outdated) = self.old_copies.outdated else { return true };
        match message {
            Message::Append(_) | Message::Heartbeat(_) => {
                self.stop_outdated(outdated.proof);
                false
            }
            Message::Refused(_) | Message::Members(_) | Message::MembersQuery(_) | Message::Welcome(_) => true,
            _ => false,
        }
    }

    /// Whether the members have had their chance to refuse the data with which this process began.
    pub(super) fn has_confirmed_data(&self, now: Instant) -> bool {
        self.old_copies.loaded == 0
            || self.introductions.is_settled(now, self.roster.peers(), self.config.timing.election_min())
    }

    /// Handles the refusal of this process by a member that knows of a batch `stored`, which the
    /// data of this node lacks.
    pub(super) fn handle_old_copy(&mut self, now: Instant, by: NodeId, stored: u64) {
        if self.old_copies.outdated.is_some() {
            return;
        }
        let proof = OldCopy { by, stored };
        self.old_copies.outdated = Some(Outdated { proof, since: now, is_reported: false });
        if self.leading.is_some() {
            return self.stop_outdated(proof);
        }
        tracing::warn!(
            node = %self.config.me.node(), %by, ends_with = self.old_copies.loaded, stored,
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
