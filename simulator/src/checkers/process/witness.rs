//! A node is a witness of the data of the other members (protocol.md §7.5). It accepts no process
//! whose data lacks a batch that it has heard of, and stores what it has heard. It also tells the
//! others what it has stored itself.

use std::collections::BTreeMap;
use std::time::Duration;

use hovercraft_core::message::{Envelope, Message};
use hovercraft_core::storage::starts::Starts;
use hovercraft_core::storage::{PeerStorage, Persist, Stored};
use hovercraft_core::{Destination, MemberId, Node, NodeConfig};
use r2p2::Instant;

use super::require;
use crate::checkers::Result;

/// Number of rounds after which news must be on their way to the disk and to the other members. A
/// node takes them up in one round, and waits one more for a batch with other contents.
const ROUNDS: usize = 2;

/// The account of one process.
#[derive(Debug)]
pub struct Witness {
    boot_ids: BTreeMap<MemberId, u64>,
    /// The latest batch of each member that an accepted message has named.
    heard: Vec<PeerStorage>,
    /// The same, as far as it is in the batches of this node.
    written: Vec<PeerStorage>,
    /// The latest batch of this node that a message to the group has named.
    told: u64,
    /// Length of a round, in which the node exchanges news at least once, and the end of this one.
    round: (Duration, Instant),
    /// `heard`, and the last batch of this node with a promise, at the beginning of the last rounds.
    due: [(Vec<PeerStorage>, u64); ROUNDS],
}

impl Witness {
    /// Creates the account of a process that starts with the data `stored`.
    pub fn new(config: &NodeConfig, stored: &Stored) -> Self {
        Self {
            boot_ids: stored.boot_ids.iter().copied().collect(),
            heard: stored.peers.clone(),
            written: stored.peers.clone(),
            told: 0,
            round: (config.timing.election_min() + config.timing.tick, Instant::ZERO),
            due: Default::default(),
        }
    }

    /// Checks a message that the node has accepted.
    ///
    /// # Errors
    /// Its sender has forgotten promises of which the node knows.
    pub fn accepted(&mut self, node: &Node, envelope: &Envelope, message: &Message) -> Result {
        let Envelope { from: member, boot_id, process, stored, .. } = *envelope;
        let known = self.heard.iter().copied().find(|known| known.member == member && known.stored > 0);
        let has_data = known.is_none_or(|known| match message {
            _ if known.process == process => true,
            Message::MembersQuery(query) => has_batch(&query.starts, known),
            _ => false,
        });
        let is_same = *self.boot_ids.entry(member).or_insert(boot_id) == boot_id;
        let rule = "a witness accepts no process that has forgotten a promise (protocol.md §7.5)";
        require(is_same && has_data, node, rule, || format!("knows {known:?}, and accepts {envelope:?}"))?;
        if known.is_none_or(|known| known.process != process || known.stored < stored) {
            PeerStorage::update(&mut self.heard, &[PeerStorage { member, process, stored }]);
        }
        Ok(())
    }

    /// Records a batch for the disk.
    pub fn persists(&mut self, batch: &Persist) {
        PeerStorage::update(&mut self.written, &batch.peers);
    }

    /// Records a message that the node sends.
    pub fn sends(&mut self, to: Destination, envelope: &Envelope) {
        if to == Destination::Group {
            self.told = self.told.max(envelope.stored);
        }
    }

    /// Checks a node that has no more outputs and no overdue timer. `promised` is its last safe batch
    /// with a vote or with entries.
    ///
    /// # Errors
    /// Old news have not reached its disk, or the other members.
    pub fn settled(&mut self, now: Instant, node: &Node, promised: u64) -> Result {
        if now < self.round.1 {
            return Ok(());
        }
        self.round.1 = now + self.round.0;
        let (heard, promised) = std::mem::replace(&mut self.due[0], (self.heard.clone(), promised));
        self.due.rotate_left(1);
        let rule = "members learn and store within 300 ms how much a node has stored (protocol.md §7.5)";
        let is_written = |news: &&PeerStorage| {
            let written = self.written.iter().find(|written| written.member == news.member);
            news.stored == 0 || written.is_some_and(|it| it.process != news.process || it.stored >= news.stored)
        };
        let lost = heard.iter().find(|news| node.membership().get(news.member).is_some() && !is_written(news));
        require(lost.is_none(), node, rule, || format!("has not stored {lost:?}"))?;
        // A leader's heartbeats tell the members, and an earlier leader begins to tell in this round.
        let may_be_silent = node.counters().elections_won > 0 || node.consensus().term() == 0;
        require(may_be_silent || self.told >= promised, node, rule, || format!("has not told of batch {promised}"))
    }
}

/// Returns whether the data with these starts has the batch `known`, from the same writer.
fn has_batch(starts: &Starts, known: PeerStorage) -> bool {
    let writer = starts.iter().filter(|start| start.loaded < known.stored).last();
    starts.iter().last().is_some_and(|newest| newest.loaded >= known.stored)
        && writer.is_none_or(|writer| writer.process == known.process)
}
