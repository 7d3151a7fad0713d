//! Checks that a node acts as a witness: it remembers the last write batch that each other member
//! has reported (docs/internals/protocol/restart.md). It must store those reports, and accept no
//! process whose data lacks a reported batch. It must also report its own last batch to the others.

use std::collections::BTreeMap;
use std::time::Duration;

use hovercraft_core::message::{Envelope, Message};
use hovercraft_core::storage::starts::Starts;
use hovercraft_core::storage::{PeerStorage, Persist, Stored};
use hovercraft_core::{Destination, MemberId, Node, NodeConfig};
use r2p2::Instant;

use super::rule::require;
use crate::checkers::violation::Result;

/// Number of rounds within which a node must write the batch numbers of other members to its disk,
/// and report its own. It picks them up in one round, and waits one more for a write batch with
/// other contents.
const ROUNDS: usize = 2;

/// Checks that one process remembers how much the other members have stored, and refuses those that
/// have lost data.
#[derive(Debug)]
pub struct Witness {
    boot_ids: BTreeMap<MemberId, u64>,
    /// For each member: the latest write batch that it has reported in a message that this node
    /// accepted.
    heard: Vec<PeerStorage>,
    /// For each member: the latest of its write batches that this node has recorded in a write to
    /// its own disk.
    written: Vec<PeerStorage>,
    /// Number of this node's latest write batch that it has reported in a message to the whole
    /// group.
    told: u64,
    /// Length of a round, in which the node exchanges batch numbers at least once, and the time at
    /// which the current round ends.
    round: (Duration, Instant),
    /// For the start of each recent round, oldest first: a copy of `heard`, and this node's last
    /// write batch with a vote or entries.
    due: [(Vec<PeerStorage>, u64); ROUNDS],
}

impl Witness {
    /// Creates the checker for a process that starts with the data `stored`.
    pub fn new(config: &NodeConfig, stored: &Stored) -> Self {
        Self {
            boot_ids: stored.boot_ids.iter().copied().collect(),
            heard: stored.peers.clone(),
            written: stored.peers.clone(),
            told: 0,
            round: (
                config.timing.election_min() + config.timing.tick,
                Instant::ZERO,
            ),
            due: Default::default(),
        }
    }

    /// Checks a message that the node has accepted.
    ///
    /// # Errors
    /// The sender has another boot id than before, or lacks a write batch that it has earlier
    /// reported to this node.
    pub fn accepted(&mut self, node: &Node, envelope: &Envelope, message: &Message) -> Result {
        let Envelope {
            from: member,
            boot_id,
            process,
            stored,
            ..
        } = *envelope;
        let known = self
            .heard
            .iter()
            .copied()
            .find(|known| known.member == member && known.stored > 0);
        let has_data = known.is_none_or(|known| match message {
            _ if known.process == process => true,
            Message::MembersQuery(query) => has_batch(&query.starts, known),
            _ => false,
        });
        let is_same = *self.boot_ids.entry(member).or_insert(boot_id) == boot_id;
        let rule = "a witness accepts no process that has forgotten a promise \
                    (docs/internals/protocol/restart.md)";
        require(is_same && has_data, node, rule, || {
            format!("knows {known:?}, and accepts {envelope:?}")
        })?;
        if known.is_none_or(|known| known.process != process || known.stored < stored) {
            PeerStorage::update(
                &mut self.heard,
                &[PeerStorage {
                    member,
                    process,
                    stored,
                }],
            );
        }
        Ok(())
    }

    /// Records the reports about other members in a write batch that the node gives to its disk.
    pub fn persists(&mut self, batch: &Persist) {
        PeerStorage::update(&mut self.written, &batch.peers);
    }

    /// Records a message that the node sends.
    pub fn sends(&mut self, to: Destination, envelope: &Envelope) {
        if to == Destination::Group {
            self.told = self.told.max(envelope.stored);
        }
    }

    /// Checks a node that has no more outputs and no overdue timer. `promised` is the number of its
    /// last durable batch with a vote or entries.
    ///
    /// # Errors
    /// After `ROUNDS` rounds, the node has not stored a member's batch number, or has not reported
    /// its own to the group.
    pub fn settled(&mut self, now: Instant, node: &Node, promised: u64) -> Result {
        if now < self.round.1 {
            return Ok(());
        }
        self.round.1 = now + self.round.0;
        let (heard, promised) = std::mem::replace(&mut self.due[0], (self.heard.clone(), promised));
        self.due.rotate_left(1);
        let rule = "members learn and store within 300 ms how much a node has stored \
                    (docs/internals/protocol/restart.md)";
        let is_written = |news: &&PeerStorage| {
            let written = self
                .written
                .iter()
                .find(|written| written.member == news.member);
            news.stored == 0
                || written.is_some_and(|it| it.process != news.process || it.stored >= news.stored)
        };
        let lost = heard
            .iter()
            .find(|news| node.membership().get(news.member).is_some() && !is_written(news));
        require(lost.is_none(), node, rule, || {
            format!("has not stored {lost:?}")
        })?;
        // A leader's heartbeats tell the members, and an earlier leader begins to tell in this
        // round.
        let may_be_silent = node.counters().elections_won > 0 || node.consensus().term() == 0;
        require(may_be_silent || self.told >= promised, node, rule, || {
            format!("has not told of batch {promised}")
        })
    }
}

/// Returns whether a store with the history of process starts `starts` contains the batch `known`,
/// written by the process that `known` names.
fn has_batch(starts: &Starts, known: PeerStorage) -> bool {
    let writer = starts
        .iter()
        .filter(|start| start.loaded < known.stored)
        .last();
    starts
        .iter()
        .last()
        .is_some_and(|newest| newest.loaded >= known.stored)
        && writer.is_none_or(|writer| writer.process == known.process)
}
