//! Checks that nodes notice when a peer has lost data, by acting as its *witnesses*.
//!
//! Each node numbers the batches that it writes to disk, and reports the latest number to its
//! peers. The peers must persist that number. If the node later restarts without that batch, they
//! must refuse it. See docs/internals/protocol/restart.md.

use std::collections::BTreeMap;
use std::time::Duration;

use hovercraft_core::message::{Envelope, Message};
use hovercraft_core::storage::starts::Starts;
use hovercraft_core::storage::{PeerStorage, Persist, Stored};
use hovercraft_core::{Destination, MemberId, Node, NodeConfig};
use r2p2::Instant;

use super::rule::require;
use crate::checkers::violation::Result;

/// Rounds within which a node must persist its peers' batch numbers and report its own: one to
/// collect them, and one to wait for a write batch to piggyback on.
const ROUNDS: usize = 2;

/// Checks what a process remembers about its peers' storage.
#[derive(Debug)]
pub struct Witness {
    boot_ids: BTreeMap<MemberId, u64>,
    /// The latest batch that each member reported in an accepted message.
    received_reports: Vec<PeerStorage>,
    /// The latest batch of each member that this node has written to its own disk.
    written_reports: Vec<PeerStorage>,
    last_announced_batch: u64,
    /// The node exchanges batch numbers at least once per round.
    round_len: Duration,
    round_end: Instant,
    recent_rounds: [Round; ROUNDS],
}

/// What a node knew at the start of a round.
#[derive(Debug, Default)]
struct Round {
    received_reports: Vec<PeerStorage>,
    /// Our last batch with a vote or entries.
    promised: u64,
}

impl Witness {
    /// Creates a checker for a process that starts from `stored`.
    pub fn new(config: &NodeConfig, stored: &Stored) -> Self {
        Self {
            boot_ids: stored.boot_ids.iter().copied().collect(),
            received_reports: stored.peers.clone(),
            written_reports: stored.peers.clone(),
            last_announced_batch: 0,
            round_len: config.timing.election_min() + config.timing.tick,
            round_end: Instant::ZERO,
            recent_rounds: Default::default(),
        }
    }

    /// Checks that a message's sender has kept its boot id and reported batches, and records its
    /// new report.
    pub fn check_accepted(
        &mut self,
        node: &Node,
        envelope: &Envelope,
        message: &Message,
    ) -> Result {
        let Envelope {
            from: member,
            boot_id,
            process,
            stored,
            ..
        } = *envelope;

        let known = self
            .received_reports
            .iter()
            .copied()
            .find(|known| known.member == member && known.stored > 0);
        // A new process can only prove that it has the batch through the start history in a
        // MembersQuery.
        let has_data = known.is_none_or(|known| match message {
            _ if known.process == process => true,
            Message::MembersQuery(query) => has_batch(&query.starts, known),
            _ => false,
        });
        let has_same_boot_id = *self.boot_ids.entry(member).or_insert(boot_id) == boot_id;

        let rule = "a witness must not accept a process that has forgotten a promise \
                    (docs/internals/protocol/restart.md)";
        require(has_same_boot_id && has_data, node, rule, || {
            format!("accepted {envelope:?} despite knowing {known:?}")
        })?;

        if known.is_none_or(|known| known.process != process || known.stored < stored) {
            let report = PeerStorage {
                member,
                process,
                stored,
            };
            PeerStorage::update(&mut self.received_reports, &[report]);
        }
        Ok(())
    }

    /// Records the peer reports in a write batch that the node submits.
    pub fn on_write(&mut self, batch: &Persist) {
        PeerStorage::update(&mut self.written_reports, &batch.peers);
    }

    /// Records the batch number in a message to the whole group.
    pub fn on_send(&mut self, to: Destination, envelope: &Envelope) {
        if to == Destination::Group {
            self.last_announced_batch = self.last_announced_batch.max(envelope.stored);
        }
    }

    /// Checks that a node persists its peers' batch numbers, and announces its own, within `ROUNDS`
    /// rounds.
    ///
    /// The node must be idle with no overdue timer. `promised` is its last durable batch with a
    /// vote or entries.
    pub fn check_idle(&mut self, now: Instant, node: &Node, promised: u64) -> Result {
        if now < self.round_end {
            return Ok(());
        }

        self.round_end = now + self.round_len;
        let round = Round {
            received_reports: self.received_reports.clone(),
            promised,
        };
        let oldest = std::mem::replace(&mut self.recent_rounds[0], round);
        self.recent_rounds.rotate_left(1);

        let rule = "members must learn and persist each other's batch numbers within 300 ms \
        (docs/internals/protocol/restart.md)";
        // A lagging log may still list a member that the node knows to be gone for good.
        let is_member = |member| {
            node.membership().get(member).is_some()
                && !node.learned_membership().was_removed(member)
        };
        let lost = oldest
            .received_reports
            .iter()
            .find(|report| is_member(report.member) && !self.is_written(report));
        require(lost.is_none(), node, rule, || {
            format!("has not persisted {lost:?}")
        })?;

        // A leader announces through its heartbeats, and a former leader only starts announcing in
        // this round.
        let may_be_silent = node.counters().elections_won > 0 || node.consensus().term() == 0;
        let has_announced = self.last_announced_batch >= oldest.promised;
        require(may_be_silent || has_announced, node, rule, || {
            format!("has not announced batch {}", oldest.promised)
        })
    }

    /// A superseding report also counts.
    fn is_written(&self, report: &PeerStorage) -> bool {
        if report.stored == 0 {
            return true;
        }

        self.written_reports
            .iter()
            .find(|written| written.member == report.member)
            .is_some_and(|written| {
                written.process != report.process || written.stored >= report.stored
            })
    }
}

/// Returns whether a store with this history of `starts` contains the `known` batch, written by the
/// same process.
fn has_batch(starts: &Starts, known: PeerStorage) -> bool {
    let writer = starts
        .iter()
        .filter(|start| start.last_loaded_batch < known.stored)
        .last();
    let newest = starts.iter().last();
    newest.is_some_and(|newest| newest.last_loaded_batch >= known.stored)
        && writer.is_none_or(|writer| writer.process == known.process)
}
