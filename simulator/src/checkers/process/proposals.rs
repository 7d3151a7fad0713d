//! A leader proposes an entry only if the acknowledgements it has received permit it.
//!
//! See docs/internals/protocol/normal-case.md#order-and-replier.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use hovercraft_core::log::entry::{Entry, EntryKind};
use hovercraft_core::log::tick_entry::TickEntry;
use hovercraft_core::message::{Envelope, Execution, Message};
use hovercraft_core::{Format, LogIndex, MemberId, Node, NodeConfig, Skip};
use r2p2::Instant;

use super::rule::require;
use crate::checkers::changes::is_quorum;
use crate::checkers::violation::Result;

/// Checks a leader's proposals against its followers' acknowledgements.
#[derive(Debug)]
pub struct Proposals {
    election_timeout: Duration,
    replier_timeout: Duration,
    service_fingerprint: u64,
    /// The service version and format of this build.
    supported: (u32, Format),
    elected_at: Instant,
    followers: BTreeMap<MemberId, Follower>,
    /// The halts and divergences that followers have reported since the election.
    halted: BTreeSet<(LogIndex, MemberId)>,
    diverged: BTreeSet<MemberId>,
    is_commanded: bool,
    /// The count of the last tick in this term that could fire timers.
    timers_max: u16,
}

#[derive(Clone, Copy, Debug, Default)]
struct Follower {
    heard: Instant,
    applied: LogIndex,
    /// The service fingerprint that the follower agrees to, or 0.
    fingerprint: u64,
}

impl Proposals {
    /// Creates a checker for a new process.
    pub fn new(config: &NodeConfig) -> Self {
        Self {
            election_timeout: config.timing.election_min(),
            replier_timeout: config.timing.fresh,
            service_fingerprint: config.service.own().fingerprint(),
            supported: (config.service.version(), config.service.own().format()),
            elected_at: Instant::ZERO,
            followers: BTreeMap::new(),
            halted: BTreeSet::new(),
            diverged: BTreeSet::new(),
            is_commanded: false,
            timers_max: 0,
        }
    }

    /// Records an election win, discarding earlier reports.
    pub fn on_elected(&mut self, now: Instant) {
        self.elected_at = now;
        self.followers.clear();
        self.halted.clear();
        self.diverged.clear();
        self.timers_max = 0;
    }

    /// Records whether the current step executes an operator command.
    pub fn set_commanded(&mut self, is_commanded: bool) {
        self.is_commanded = is_commanded;
    }

    /// Records a report before the node gets it, because a verdict may follow at once.
    pub fn on_receive(&mut self, envelope: &Envelope, message: &Message) {
        let Message::ExecutionReport(report) = message else {
            return;
        };
        match report.execution {
            Execution::Halted(failed) => _ = self.halted.insert((failed.index, envelope.from)),
            Execution::Diverged => _ = self.diverged.insert(envelope.from),
            Execution::Running => {}
        }
    }

    /// Records a follower's acknowledgement from the current term.
    pub fn on_accepted(&mut self, now: Instant, envelope: &Envelope, message: &Message) {
        if !matches!(message, Message::AppendAck(_) | Message::Installed(_)) {
            return;
        }

        let follower = self.followers.entry(envelope.from).or_default();
        follower.heard = now;
        if let Message::AppendAck(ack) = message {
            follower.applied = ack.applied;
            if ack.version > 0 {
                follower.fingerprint = ack.fingerprint;
            }
        }
    }

    /// Checks a proposal against the acknowledgements received.
    pub fn check_proposal(
        &self,
        now: Instant,
        node: &Node,
        index: LogIndex,
        entry: &Entry,
    ) -> Result {
        let me = node.me();
        let log = node.consensus().log();
        let members = log.membership_at(index);
        let is_reachable = |id| id == me || self.recent_report(now, id).is_some();
        let describe = || {
            let followers = &self.followers;
            format!("proposed entry {index} at {now:?}; followers: {followers:?}")
        };

        match entry.kind {
            EntryKind::TermStart => Ok(()),
            EntryKind::Membership => {
                let rule = "a quorum of a new membership's voters must be reachable \
        (docs/internals/protocol/membership.md#membership)";
                require(is_quorum(members, is_reachable), node, rule, describe)
            }
            EntryKind::Settings => {
                self.check_upgrade(now, node, index)?;
                self.check_skips(node, index)
            }
            _ => {
                let active = &log.settings_at(index).service;
                let (version, format) = self.supported;
                let is_supported = active.version() <= version && active.format() <= format;
                let rule = "a leader must not order requests for a version that it can't classify \
                            (docs/internals/protocol/upgrades.md#rolling-upgrade)";
                require(is_supported || !entry.is_request(), node, rule, describe)?;

                // A new leader has no acknowledgements yet, so its votes count for one election
                // timeout.
                let is_new_leader = now.since(self.elected_at) <= self.election_timeout;
                let rule = "a leader without a quorum must not order requests \
                        (docs/internals/protocol/elections.md#partition-pause-asymmetric-loss)";
                require(
                    is_new_leader || is_quorum(members, is_reachable),
                    node,
                    rule,
                    describe,
                )?;

                let is_responsive = |id| {
                    self.followers
                        .get(&id)
                        .is_some_and(|follower| now.since(follower.heard) <= self.replier_timeout)
                };
                let is_replier = |id: MemberId| id.node() == entry.replier && is_responsive(id);
                let is_eligible = entry.replier == me.node() || members.incoming().any(is_replier);
                let rule = "the replier must be the leader or a recently heard voter \
        (docs/internals/protocol/normal-case.md#order-and-replier)";
                require(is_eligible, node, rule, describe)
            }
        }
    }

    /// Checks that a tick with timers waits for the previous one, and at most doubles its count.
    pub fn check_timers(&mut self, node: &Node, index: LogIndex) -> Result {
        let timers_at = |index| {
            let record = node.consensus().log().get(index);
            record
                .filter(|record| record.entry.kind == EntryKind::Tick)
                .and_then(|record| TickEntry::parse(&record.body))
                .map_or(0, |tick| tick.timers_max)
        };
        let count = timers_at(index);
        if count == 0 {
            return Ok(());
        }

        let previous = std::mem::replace(&mut self.timers_max, count);
        let unapplied = (node.applied() + 1..index).find(|earlier| timers_at(*earlier) > 0);
        let is_paced = unapplied.is_none() && (count == 16 || count <= 2 * previous);
        let rule = "a tick with timers must wait for the previous one, and start at 16 or at most \
                    double its count (docs/internals/protocol/services.md#backlogs)";
        require(is_paced, node, rule, || {
            format!("entry {index} has count {count} after {previous}; unapplied: {unapplied:?}")
        })
    }

    fn recent_report(&self, now: Instant, id: MemberId) -> Option<&Follower> {
        self.followers
            .get(&id)
            .filter(|follower| now.since(follower.heard) <= self.election_timeout)
    }

    /// Checks that the settings entry at `index` changes the version or format only upwards, and
    /// only if enough members run the new build.
    fn check_upgrade(&self, now: Instant, node: &Node, index: LogIndex) -> Result {
        let log = node.consensus().log();
        let before = log.settings_at(index - 1);
        let after = log.settings_at(index);
        let members = log.membership_at(index);

        let old_version = before.service_version();
        let new_version = after.service_version();
        let old_format = before.service.format();
        let new_format = after.service.format();
        if old_version == 0 || (old_version == new_version && old_format == new_format) {
            return Ok(());
        }

        let has_new_build = |id| {
            id == node.me()
                || self
                    .recent_report(now, id)
                    .is_some_and(|follower| follower.fingerprint == self.service_fingerprint)
        };
        // Only an operator can lift a hold or override silent members.
        let is_permitted = if self.is_commanded {
            is_quorum(members, has_new_build)
        } else {
            !before.is_upgrade_held
                && members.awaited.is_empty()
                && members.members.keys().copied().all(has_new_build)
        };
        let is_upgrade = new_version >= old_version && new_format >= old_format;

        let rule = "the version may rise only when all members recently reported the new build \
        (docs/internals/protocol/upgrades.md#rolling-upgrade)";
        require(is_permitted && is_upgrade, node, rule, || {
            format!(
                "changed version {old_version} (format {old_format:?}) to {new_version} (format \
                 {new_format:?}) at index {index}, time {now:?}; followers: {:?}",
                self.followers
            )
        })
    }

    /// Checks that the settings entry at `index` skips only an entry that no member has executed.
    fn check_skips(&self, node: &Node, index: LogIndex) -> Result {
        let log = node.consensus().log();
        let before = log.settings_at(index - 1);
        let after = log.settings_at(index);
        let members = log.membership_at(index);

        let Some(&skipped) = after
            .skipped
            .keys()
            .find(|entry| !before.skip_at(**entry).contains(after.skip_at(**entry)))
        else {
            return Ok(());
        };

        let verdict = after.skip_at(skipped);
        if log.settings_at(skipped - 1).service.format() > Format::FIRST
            && !verdict.contains(Skip::BY_OPERATOR)
        {
            return self.check_verdict(node, skipped, verdict);
        }

        let applied_by = |id| {
            if id == node.me() {
                Some(node.applied())
            } else {
                Some(self.followers.get(&id)?.applied)
            }
        };
        let is_unexecuted = members
            .members
            .keys()
            .all(|id| applied_by(*id).is_some_and(|applied| applied < skipped));

        let rule = "an entry may be skipped only if all members report not having executed it \
                    (docs/internals/protocol/panics.md#the-verdict)";
        require(is_unexecuted, node, rule, || {
            format!("skipped entry {skipped}; followers: {:?}", self.followers)
        })
    }

    /// Checks a verdict on the entry at `index` against the followers' reports.
    fn check_verdict(&self, node: &Node, index: LogIndex, verdict: Skip) -> Result {
        let raft = node.consensus();
        let replier = raft.log().get(index).map(|record| record.entry.replier);
        let agrees = |id: MemberId| {
            let applied = self.followers.get(&id).map(|follower| follower.applied);
            let is_behind = applied.is_some_and(|it| it + 1 < index);
            let is_presumed = verdict.contains(Skip::PRESUMED) && applied < Some(index);
            if self.halted.contains(&(index, id)) || self.diverged.contains(&id) {
                true
            } else if Some(id.node()) == replier {
                is_behind && is_presumed
            } else {
                is_behind || is_presumed
            }
        };
        let mut members = raft.membership().members.keys();
        let holds = node.applied() < index && members.all(|id| *id == node.me() || agrees(*id));

        let rule = "a call may be dropped only if it has failed on its replier, and on all other \
                    members that may have begun it unless the verdict admits a presumption \
                    (docs/internals/protocol/panics.md#the-verdict)";
        require(holds, node, rule, || {
            format!(
                "dropped {verdict:?} of entry {index}; followers: {:?}; halts: {:?}",
                self.followers, self.halted
            )
        })
    }
}
