//! A leader proposes an entry only if the acknowledgements that it has received permit that
//! (docs/internals/protocol/normal-case.md#order-and-replier,
//! docs/internals/protocol/membership.md#membership, docs/internals/protocol/divergence.md#panics,
//! docs/internals/protocol/upgrades.md#rolling-upgrade).

use std::collections::BTreeMap;
use std::time::Duration;

use hovercraft_core::log::entry::{Entry, EntryKind};
use hovercraft_core::message::{Envelope, Message};
use hovercraft_core::{LogIndex, MemberId, Node, NodeConfig};
use r2p2::Instant;

use super::rule::require;
use crate::checkers::violation::Result;

/// Checks each entry that one process proposes as leader against the acknowledgements that it has
/// received.
#[derive(Debug)]
pub struct Proposals {
    election_timeout: Duration,
    /// Maximum age of a follower's last acknowledgement for the leader to choose it as replier (the
    /// node that replies to the client).
    replier_timeout: Duration,
    /// Fingerprint of the service in the program of this process.
    fingerprint: u64,
    elected: Instant,
    /// What each follower has last reported in the current term.
    followers: BTreeMap<MemberId, Follower>,
    /// Whether the present step carries out a command of an operator.
    is_commanded: bool,
}

#[derive(Clone, Copy, Debug, Default)]
struct Follower {
    heard: Instant,
    applied: LogIndex,
    /// Fingerprint of the service to which the follower agrees; 0 for none.
    fingerprint: u64,
}

impl Proposals {
    /// Creates the checker for a process that has not been leader yet.
    pub fn new(config: &NodeConfig) -> Self {
        Self {
            election_timeout: config.timing.election_min(),
            replier_timeout: config.timing.fresh,
            fingerprint: config.service.own().fingerprint(),
            elected: Instant::ZERO,
            followers: BTreeMap::new(),
            is_commanded: false,
        }
    }

    /// Records that this process was elected leader, and forgets the followers' earlier reports.
    pub fn leads(&mut self, now: Instant) {
        self.elected = now;
        self.followers.clear();
    }

    /// Records whether the present step carries out a command of an operator.
    pub fn set_commanded(&mut self, is_commanded: bool) {
        self.is_commanded = is_commanded;
    }

    /// Records a message of the present term that the node has accepted.
    pub fn accepted(&mut self, now: Instant, envelope: &Envelope, message: &Message) {
        if matches!(message, Message::AppendAck(_) | Message::Installed(_)) {
            let follower = self.followers.entry(envelope.from).or_default();
            follower.heard = now;
            if let Message::AppendAck(ack) = message {
                follower.applied = ack.applied;
                follower.fingerprint = if ack.version > 0 {
                    ack.fingerprint
                } else {
                    follower.fingerprint
                };
            }
        }
    }

    /// Checks the new entry of the leader at `index`.
    ///
    /// # Errors
    /// The leader has not received the acknowledgements that this kind of entry requires.
    pub fn proposes(&self, now: Instant, node: &Node, index: LogIndex, entry: &Entry) -> Result {
        let me = node.me();
        let log = node.consensus().log();
        let members = log.membership_at(index);
        let is_heard = |id| id == me || self.fresh(now, id).is_some();
        let proposes = || {
            format!(
                "proposes entry {index} at {now:?}, and has heard {:?}",
                self.followers
            )
        };
        match entry.kind {
            EntryKind::TermStart => Ok(()),
            EntryKind::Membership => {
                let rule = "a membership needs a quorum of its voters that the leader hears \
                            (docs/internals/protocol/membership.md#membership)";
                require(members.is_quorum(is_heard), node, rule, proposes)
            }
            EntryKind::Settings => {
                self.check_upgrade(now, node, index)?;
                self.check_skips(node, index)
            }
            _ => {
                // The votes for the leader count as long as acknowledgements do.
                let is_new = now.since(self.elected) <= self.election_timeout;
                let rule = "a leader that hears no quorum orders nothing \
                            (docs/internals/protocol/elections.md#partition-pause-asymmetric-loss)";
                require(is_new || members.is_quorum(is_heard), node, rule, proposes)?;
                let is_fresh = |id| {
                    self.followers
                        .get(&id)
                        .is_some_and(|it| now.since(it.heard) <= self.replier_timeout)
                };
                let is_eligible = |id: MemberId| id.node() == entry.replier && is_fresh(id);
                let rule = "the replier is the leader, or a voter that it has lately heard \
                            (docs/internals/protocol/normal-case.md#order-and-replier)";
                require(
                    entry.replier == me.node() || members.incoming().any(is_eligible),
                    node,
                    rule,
                    proposes,
                )
            }
        }
    }

    /// Returns the last report of follower `id`, if the leader received it within the last election
    /// timeout.
    fn fresh(&self, now: Instant, id: MemberId) -> Option<&Follower> {
        self.followers
            .get(&id)
            .filter(|follower| now.since(follower.heard) <= self.election_timeout)
    }

    fn check_upgrade(&self, now: Instant, node: &Node, index: LogIndex) -> Result {
        let log = node.consensus().log();
        let before = log.settings_at(index - 1);
        let after = log.settings_at(index);
        let members = log.membership_at(index);
        let [old, new] =
            [before, after].map(|settings| (settings.service_version(), settings.service.format()));
        if old == new || old.0 == 0 {
            return Ok(());
        }
        // Only an operator can end a hold, or leave out members that are silent.
        let agrees = |id| {
            id == node.me()
                || self
                    .fresh(now, id)
                    .is_some_and(|it| it.fingerprint == self.fingerprint)
        };
        let is_permitted = match self.is_commanded {
            true => members.is_quorum(agrees),
            false => {
                !before.is_upgrade_held
                    && members.awaited.is_empty()
                    && members.members.keys().copied().all(agrees)
            }
        };
        let rule = "the version rises when all members have lately stated the new program \
                    (docs/internals/protocol/upgrades.md#rolling-upgrade)";
        require(
            is_permitted && new.0 >= old.0 && new.1 >= old.1,
            node,
            rule,
            || {
                format!(
                    "changes {old:?} to {new:?} at index {index} and {now:?}, and has heard {:?}",
                    self.followers
                )
            },
        )
    }

    fn check_skips(&self, node: &Node, index: LogIndex) -> Result {
        let log = node.consensus().log();
        let before = log.settings_at(index - 1);
        let after = log.settings_at(index);
        let members = log.membership_at(index);
        let Some(&skipped) = after
            .skipped
            .keys()
            .find(|at| !before.skip(**at).covers(after.skip(**at)))
        else {
            return Ok(());
        };
        let applied = |id| {
            if id == node.me() {
                Some(node.applied())
            } else {
                Some(self.followers.get(&id)?.applied)
            }
        };
        let is_open = members
            .members
            .keys()
            .all(|id| applied(*id).is_some_and(|applied| applied < skipped));
        let rule = "an entry is skipped only if each member reports that it has not executed it \
                    (docs/internals/protocol/divergence.md#panics)";
        require(is_open, node, rule, || {
            format!("skips entry {skipped}, and has heard {:?}", self.followers)
        })
    }
}
