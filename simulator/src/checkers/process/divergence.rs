//! Checks that a node neither passes on a state that it has given up, nor gives up one too early.
//!
//! See docs/internals/protocol/divergence.md#replicas-that-differ.

use hovercraft_core::applier::Work;
use hovercraft_core::message::Message;
use hovercraft_core::storage::Stored;
use hovercraft_core::{LogIndex, Node, NodeConfig};

use super::rule::require;
use crate::checkers::violation::Result;

/// Checks which states a process serves, hashes and replaces.
#[derive(Debug)]
pub struct Divergence {
    /// How far the node had executed when it last found that it had diverged.
    untrusted_below: LogIndex,
    /// How often the node had diverged when it was last idle.
    known_divergences: u64,
    /// Index of the last snapshot that the applier was told to install.
    installed: LogIndex,
    /// Index of the snapshot on disk at startup.
    loaded: LogIndex,
    /// Index of the last hash that another build has stored, until the replay reaches it.
    unchecked_until: Option<LogIndex>,
}

impl Divergence {
    /// Creates a checker for a process that starts from `stored`.
    pub fn new(config: &NodeConfig, stored: &Stored) -> Self {
        Self {
            untrusted_below: 0,
            known_divergences: 0,
            installed: 0,
            loaded: stored.snapshot_index(),
            unchecked_until: stored
                .hashes
                .iter()
                .filter(|(hash, _)| hash.build_info.build != config.build)
                .map(|(hash, _)| hash.index)
                .rfind(|index| *index <= stored.log.last()),
        }
    }

    /// Records that the applier has executed the log up to `applied`.
    pub fn on_applied(&mut self, node: &Node, applied: LogIndex) {
        // A node that can't finish its replay needs another member's state.
        let counters = node.counters();
        let is_stuck = node.damaged_at().is_some()
            || states_given_up(node) + counters.halts + counters.recoveries > 0;
        self.unchecked_until
            .take_if(|until| applied >= *until || is_stuck);
    }

    /// Records the node's state while its output queue is empty, so later outputs reflect it.
    pub fn on_idle(&mut self, node: &Node) {
        if node.diverged_at().is_some() && !self.knew_of_divergence(node) {
            self.untrusted_below = node.applied();
        }
        self.known_divergences = states_given_up(node);
    }

    /// Whether the node has diverged, and knew that before it produced its current outputs. It can
    /// be repaired and diverge again without being idle in between.
    fn knew_of_divergence(&self, node: &Node) -> bool {
        node.diverged_at().is_some() && states_given_up(node) == self.known_divergences
    }

    /// Checks that a snapshot or hash doesn't come from a state that the node has given up.
    pub fn check_sent(&self, node: &Node, message: &Message) -> Result {
        let is_current = match message {
            // A recovery makes the node's state the right one.
            Message::SnapshotChunk(chunk) => {
                chunk.info.index >= self.untrusted_below || node.counters().recoveries > 0
            }
            Message::StateHash(hash) => hash.index >= self.installed || hash.index == 0,
            Message::FieldHash(hash) => hash.index >= self.installed,
            _ => true,
        };
        let rule = "a node must not pass on a state that has diverged or was replaced \
                    (docs/internals/protocol/divergence.md#replicas-that-differ)";
        require(is_current, node, rule, || format!("sent {message:?}"))
    }

    /// Checks that a diverged state gets no work, and that no snapshot cuts short the comparison
    /// with another build.
    pub fn check_work(&mut self, node: &Node, work: &Work) -> Result {
        let rule = "a node that knows that it has diverged must not give work to its applier \
                    (docs/internals/protocol/divergence.md#replicas-that-differ)";
        require(!self.knew_of_divergence(node), node, rule, || {
            format!("dispatched {work:?}")
        })?;

        let Work::Install(info) = work else {
            return Ok(());
        };
        self.installed = info.index;

        let holds = info.index <= self.loaded
            || self
                .unchecked_until
                .is_none_or(|until| until <= self.loaded);
        let rule = "a node must not fetch a snapshot while it has hashes of another build to check \
                    (docs/internals/protocol/divergence.md#comparing-with-the-past)";
        require(holds, node, rule, || format!("installed {info:?}"))
    }
}

fn states_given_up(node: &Node) -> u64 {
    node.counters().states_diverged + node.counters().states_abandoned
}
