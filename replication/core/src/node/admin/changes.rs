//! Decides on changes of the membership, the settings and the leader
//! (docs/internals/protocol/restart.md, docs/internals/protocol/membership.md#membership,
//! docs/internals/protocol/upgrades.md#rolling-upgrade,
//! docs/internals/protocol/upgrades.md#settings), whether an operator commands them or the leader
//! begins them itself. Nothing here changes the node: each decision is a [`Change`], which the node
//! carries out.
//!
//! [`crate::membership`] says what the next membership of a change is; this module decides when a
//! leader proposes it.
//!
//! The latest entry of kind [`Settings`](crate::log::entry::EntryKind::Settings) in the log says
//! which settings are in force, so all replicas change over at the same index. The first leader of
//! a cluster begins with those of its configuration, and draws the id.
//!
//! Every [`crate::StateMachine`] has a version. The first leader of a cluster begins with its own
//! version. Later leaders raise it to their own when every member has stated the same program in
//! its acknowledgements, unless an operator holds the change back. The version is never lowered. A
//! node stops before it executes an entry of a version that its program does not fit.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use r2p2::Instant;

use crate::admin::{
    AdminCommand, AdminReply, Applicant, InvalidCommand, LeaderHint, Operation, Precondition,
    Refusal, RefusalReason, cluster_of, node_id,
};
use crate::config::{Mode, NodeConfig};
use crate::consensus::Consensus;
use crate::id::{LogIndex, MemberId, NodeId};
use crate::log::LogRecord;
use crate::log::entry::{Entry, EntryKind};
use crate::log::quota::Quota;
use crate::log::settings::{Settings, Skip};
use crate::membership::{ChangeError, MemberRole, Membership, UNCLAIMED};
use crate::message::AppendEntry;
use crate::node::output::CommandError;
use crate::node::peers::Peers;
use crate::node::replica::Replica;
use crate::node::requests::execution::Execution;
use crate::node::roles::leader::Leader;
use crate::node::roles::time::Timekeeper;
use crate::node::snapshots::Snapshots;

/// Amount by which a node raises its Raft term when an operator makes it the only member, after the
/// others were lost. The jump takes it past any terms in which the lost members may have elected
/// leaders.
const RECOVERY_TERMS: u64 = 1 << 20;

/// Role of a learner that becomes a voter as soon as it has caught up.
const WANTS_VOTE: MemberRole = MemberRole::Learner { promote: true };

/// The action that a node takes for a command, or of its own accord.
#[derive(Debug)]
pub(crate) enum Change {
    /// No action, because the requested state has been reached, or the change is already in
    /// progress.
    None,
    /// No action, because the group has added the joining node as this member.
    Admitted(MemberId),
    /// The leader proposes this membership entry or settings entry.
    Propose(AppendEntry),
    /// The leader transfers leadership to this member.
    Transfer(MemberId),
    /// The leader was told to remove itself, which a leader never does. It refuses the command for
    /// now, and transfers leadership to the given successor, if there is one.
    StepDown(Option<MemberId>),
    /// The node appends this record, a membership with only itself, and continues alone.
    Recover(LogRecord),
    /// The node accepts a large jump in wall-clock time, which it would reject without this command
    /// from an operator.
    AcceptTime,
    /// The node accepts the leader's state as correct, which resolves a divergence between the
    /// replicas.
    AcceptState,
    /// An unreplicated node, which has no log, uses this quota.
    LocalQuota(Quota),
    /// The node takes a snapshot, unless its last snapshot already covers the current state or
    /// reaches this log index.
    Snapshot(LogIndex),
}

/// A read-only view of the parts of a node that are needed to decide on changes of membership,
/// settings or leader.
pub(crate) struct Changes<'a> {
    pub(crate) now: Instant,
    pub(crate) config: &'a NodeConfig,
    pub(crate) replica: &'a Replica,
    pub(crate) leader: Option<&'a Leader>,
    pub(crate) peers: &'a Peers,
    pub(crate) execution: &'a Execution,
    pub(crate) snapshots: &'a Snapshots,
}

/// Methods that decide on operators' commands
/// (docs/internals/protocol/membership.md#clients-and-a-group-that-changes).
impl Changes<'_> {
    /// Decides which action a command requires. `seen` is the state that its sender has read.
    ///
    /// A command whose result exists already is accepted whatever its sender has seen, because it
    /// may be a retransmission of the command that caused this result.
    pub(crate) fn command(
        &self,
        command: &AdminCommand,
        seen: Precondition,
    ) -> Result<Change, CommandError> {
        let change = self.required_change(command, seen)?;
        let has_effect = !matches!(change, Change::None | Change::Admitted(_));
        if has_effect && command.has_precondition() && !mutated!(PreconditionIgnored) {
            self.check_precondition(seen)?;
        }
        Ok(change)
    }

    fn check_precondition(&self, seen: Precondition) -> Result<(), CommandError> {
        if guard!(
            "command-for-other-cluster",
            seen.cluster() != self.peers.cluster()
        ) {
            return Err(CommandError::Outdated("the cluster id"));
        }
        if guard!("command-of-other-term", seen.term() != self.raft().term()) {
            return Err(CommandError::Outdated("the term"));
        }
        if guard!(
            "command-before-config-change",
            seen.config_index() != self.raft().log().config_index()
        ) {
            return Err(CommandError::Outdated("the membership or a setting"));
        }
        Ok(())
    }

    fn required_change(
        &self,
        command: &AdminCommand,
        seen: Precondition,
    ) -> Result<Change, CommandError> {
        let raft = self.raft();
        let leader = raft.leader().map(|leader| u32::from(leader.node()));
        match *command {
            AdminCommand::Add(ref application) => self.admit(&application.applicant()?),
            AdminCommand::Init(ref founders)
                if cluster_of(&founders.boot_ids()?).agrees_with(self.peers.cluster()) =>
            {
                Ok(Change::None)
            }
            AdminCommand::Init(_) => Err(CommandError::refused(
                RefusalReason::Conflict,
                "this node belongs to another cluster already",
            )),
            AdminCommand::Remove(node) => {
                let node = node_id(node)?;
                let committed = raft.committed_membership();
                let is_removed =
                    committed.removed.contains_key(&node) && !committed.awaited.contains(&node);
                if is_removed {
                    Ok(Change::None)
                } else {
                    self.remove(node)
                }
            }
            AdminCommand::Transfer(0) => self.transfer(None),
            AdminCommand::Transfer(to) if Some(to) == leader => Ok(Change::None),
            AdminCommand::Transfer(to) => self.transfer(Some(node_id(to)?)),
            AdminCommand::Set(ref setting) => self.set(&setting.name, setting.value),
            AdminCommand::Quota(bytes) => self.set_quota(Some(bytes)),
            AdminCommand::DefaultQuota(()) => self.set_quota(None),
            AdminCommand::Hold(()) => self.hold_upgrade(),
            AdminCommand::Release(ref release) => {
                let without: Result<Vec<_>, _> =
                    release.without.iter().copied().map(node_id).collect();
                self.release_upgrade(&without?)
            }
            AdminCommand::Revoke(key) => self.revoke(key, false),
            AdminCommand::Reinstate(key) => self.revoke(key, true),
            AdminCommand::AcceptTime(()) => Ok(Change::AcceptTime),
            AdminCommand::AcceptState(node) if Some(node) == leader => Ok(Change::AcceptState),
            AdminCommand::AcceptState(_) => Err(CommandError::refused(
                RefusalReason::Busy,
                "the chosen node does not lead at present; try again",
            )),
            AdminCommand::Skip(Operation { index, position }) => self.skip(
                index,
                u8::try_from(position).map_err(|_| InvalidCommand::Invalid { what: "position" })?,
            ),
            AdminCommand::Recover(node) if node_id(node)? != self.config.me.node() => {
                Err(ChangeError::Unknown(node_id(node)?).into())
            }
            AdminCommand::Recover(_) => {
                // A node that has just continued alone is not elected before its new term is
                // stored.
                let has_new_cluster = raft.is_leader() || seen.cluster() != self.peers.cluster();
                let is_alone = raft.membership().members.len() == 1;
                if is_alone && has_new_cluster {
                    Ok(Change::None)
                } else {
                    self.recover()
                }
            }
            AdminCommand::Snapshot(0) => self.snapshot(LogIndex::MAX),
            AdminCommand::Snapshot(enough) => self.snapshot(enough),
            AdminCommand::Chunk(_) | AdminCommand::Entries(_) => Ok(Change::None),
        }
    }

    /// Returns the change that takes a snapshot up to at least the entry `enough`.
    fn snapshot(&self, enough: LogIndex) -> Result<Change, CommandError> {
        let divergence = self.execution.divergence();
        let missing = self.snapshots.missing_to_serve();
        if self.config.mode == Mode::Unreplicated {
            Err(CommandError::refused(
                RefusalReason::Unsupported,
                "an unreplicated node takes no snapshots",
            ))
        } else if divergence.is_repair_held() {
            let why = "this replica differs from the majority, and takes no snapshot; to save its \
                       state, stop it and copy its data directory";
            Err(CommandError::refused(RefusalReason::Unsupported, why))
        } else if divergence.diverged_at().is_some() {
            Err(CommandError::refused(
                RefusalReason::Busy,
                "the state of this replica has diverged; try again",
            ))
        } else if missing > 0 {
            let why = format!(
                "the disk of {} lacks at least {missing} bytes of room for a snapshot; make room \
                 there, or choose another node",
                self.config.me.node()
            );
            Err(CommandError::refused(RefusalReason::NoRoom, why))
        } else if self.execution.halted().is_some() {
            let why = "the service has panicked on this node, which takes no snapshot since then; \
                       its log names the entry, and `hovercraft cluster skip` gets past it";
            Err(CommandError::refused(RefusalReason::Conflict, why))
        } else {
            Ok(Change::Snapshot(enough))
        }
    }

    /// Builds the reply to an operator's command from its result, `done`. An acceptance carries the
    /// member id in `done`, if any. A refusal carries the reason and a hint at the leader.
    pub(crate) fn reply(&self, done: Result<Option<MemberId>, CommandError>) -> AdminReply {
        match done {
            Ok(member) => AdminReply::Accepted {
                epoch: self.raft().membership().epoch,
                member,
            },
            Err(error) => AdminReply::Refused(Refusal {
                reason: reason(&error),
                text: error.to_string(),
                leader: self.leader_hint(),
            }),
        }
    }

    fn leader_hint(&self) -> Option<LeaderHint> {
        let leader = self.raft().leader()?;
        let member = self
            .raft()
            .membership()
            .get(leader)
            .or_else(|| self.raft().committed_membership().get(leader))?;
        Some(LeaderHint {
            node: leader.node(),
            requests: member.addresses.requests,
        })
    }

    fn raft(&self) -> &Consensus {
        self.replica.raft()
    }

    /// Returns this node's leader state, or an error if the node is not the leader.
    fn must_lead(&self) -> Result<&Leader, CommandError> {
        if self.config.mode == Mode::Unreplicated {
            return Err(CommandError::Unreplicated);
        }
        self.leader.ok_or_else(|| CommandError::NotLeader {
            leader: self.raft().leader().map(MemberId::node),
        })
    }
}

/// Decisions on membership changes and leader transfers.
impl Changes<'_> {
    /// Decides the next membership change for adding `applicant` as a learner
    /// (docs/internals/protocol/restart.md). If the same node is still a member from before it lost
    /// its storage, that old member is removed first.
    pub(crate) fn admit(&self, applicant: &Applicant) -> Result<Change, CommandError> {
        self.may_change()?;
        let Applicant {
            node,
            addresses,
            boot_id,
            after,
            learner,
            join,
            ..
        } = *applicant;
        let latest = self.raft().membership();
        let Some((id, member)) = latest.of_node(node) else {
            if !join && !latest.awaited.contains(&node) {
                return Err(ChangeError::NotListed(node).into());
            }
            if boot_id != UNCLAIMED
                && guard!(
                    "join-after-removal",
                    latest.removed.get(&node) > Some(&after)
                )
            {
                return Err(ChangeError::Outdated(node).into());
            }
            let (id, next) = latest.with_learner(node, addresses, !learner, after)?;
            return self.membership(&next.claimed_by(id, boot_id));
        };
        let owner = latest.boot_ids.get(&id).copied();
        if boot_id == UNCLAIMED && member.addresses != addresses {
            Err(ChangeError::AlreadyMember(id).into())
        } else if boot_id == UNCLAIMED || owner == Some(boot_id) {
            Ok(self
                .raft()
                .committed_membership()
                .get(id)
                .map_or(Change::None, |_| Change::Admitted(id)))
        } else if guard!("join-over-later-incarnation", id.incarnation() > after) {
            Err(ChangeError::Outdated(node).into())
        } else if owner == Some(UNCLAIMED) {
            // No process has had this identity, so it has no promises that this one could break.
            self.membership(
                &latest
                    .with_addresses(&[(id, addresses)])?
                    .claimed_by(id, boot_id),
            )
        } else {
            self.may_replace(id, applicant)?;
            self.membership(&latest.without(node)?.awaiting([node]))
        }
    }

    /// Checks that `applicant`, a process that asks to join the cluster, may take the place of the
    /// existing member `id`.
    fn may_replace(&self, id: MemberId, applicant: &Applicant) -> Result<(), CommandError> {
        let located = self.peers.located(self.raft().membership());
        let at = located
            .get(id)
            .ok_or(ChangeError::Unknown(id.node()))?
            .addresses
            .peers;
        let has_name =
            applicant.name.is_some() && located.names.get(&id) == applicant.name.as_ref();
        let runs = id == self.config.me || self.must_lead()?.followers().may_run(self.now, id);
        if !applicant.join && at != applicant.addresses.peers && !has_name {
            Err(ChangeError::Elsewhere(id, at).into())
        } else if runs {
            Err(ChangeError::StillRuns(id, at).into())
        } else {
            Ok(())
        }
    }

    /// Begins to remove a node. A leader that would remove itself steps down instead.
    pub(crate) fn remove(&self, node: NodeId) -> Result<Change, CommandError> {
        self.may_change()?;
        let next = self.raft().membership().without(node)?;
        if node == self.config.me.node() {
            Ok(Change::StepDown(self.successor()))
        } else {
            self.membership(&next)
        }
    }

    /// Returns the change with which this node continues as the only member, after the majority was
    /// lost. Fails if the node knows a leader.
    pub(crate) fn recover(&self) -> Result<Change, CommandError> {
        if self.config.mode == Mode::Unreplicated {
            return Err(CommandError::Unreplicated);
        }
        if let Some(leader) = self.raft().leader() {
            guard!("recover-beside-leader");
            return Err(CommandError::NotLost {
                leader: leader.node(),
            });
        }
        let me = self.config.me;
        let alone = self
            .raft()
            .membership()
            .alone(me, self.peers.heard())
            .ok_or(ChangeError::Unknown(me.node()))?;
        let body = Bytes::from(alone.emit());
        let entry = Entry::membership(
            body.len(),
            self.raft().log().time_at(self.raft().log().last()),
        );
        Ok(Change::Recover(LogRecord {
            term: self.raft().term() + RECOVERY_TERMS,
            entry,
            body,
            at: self.now,
        }))
    }

    /// Transfers leadership to a voter: to the node `to`, or to the follower with the longest log.
    pub(crate) fn transfer(&self, to: Option<NodeId>) -> Result<Change, CommandError> {
        self.must_lead()?;
        match to {
            None => Ok(self.successor().map_or(Change::None, Change::Transfer)),
            Some(to) if to == self.config.me.node() => Ok(Change::None),
            Some(to) => {
                let (id, member) = self
                    .raft()
                    .membership()
                    .of_node(to)
                    .ok_or(ChangeError::Unknown(to))?;
                if member.role.is_incoming() {
                    Ok(Change::Transfer(id))
                } else {
                    Err(ChangeError::NotVoter(id).into())
                }
            }
        }
    }

    /// Returns the best target for a leader transfer: the follower with the longest log among those
    /// that keep up and may lead. `None` if there is none, or if this node is not the leader.
    pub(crate) fn successor(&self) -> Option<MemberId> {
        self.leader?.followers().successor(self.now, self.raft())
    }

    /// Whether no membership change needs a further step: the membership is not joint, and no
    /// learner waits for promotion.
    pub(crate) fn is_idle(&self) -> bool {
        let membership = self.raft().membership();
        !membership.is_joint()
            && !membership
                .members
                .values()
                .any(|member| member.role == WANTS_VOTE)
    }

    /// Returns the leader's next step in the membership change that is under way. Without such a
    /// change, returns the promotion of a learner that has caught up, if there is one.
    #[inline]
    pub(crate) fn next_step(&self) -> Option<Change> {
        let membership = self.raft().membership();
        if self.is_idle() || self.may_change().is_err() {
            return None;
        }
        if let Some(next) = membership.settled() {
            // The leader would otherwise lead a group to which it does not belong, and the `raft`
            // crate would panic.
            let is_leaving = next.get(self.config.me).is_none();
            return if guard!("leader-settles-own-removal", is_leaving) {
                self.successor().map(Change::Transfer)
            } else {
                self.membership(&next).ok()
            };
        }
        let followers = self.leader?.followers();
        let last = self.raft().log().last();
        let mut learners = membership
            .members
            .iter()
            .filter(|(_, member)| member.role == WANTS_VOTE);
        let (ready, _) = learners.find(|(id, _)| followers.has_caught_up(self.now, **id, last))?;
        self.membership(&membership.promoting(*ready).ok()?).ok()
    }

    /// Returns a proposal to change the membership to `next`. Fails unless this node is the leader
    /// and has recently heard from a quorum of the voters in `next`.
    pub(crate) fn membership(&self, next: &Membership) -> Result<Change, CommandError> {
        let within = self.config.timing.election_min();
        let now = self.now;
        let leader = self.must_lead()?;
        let heard: BTreeSet<MemberId> = leader
            .followers()
            .acknowledging(now, within)
            .chain([self.config.me])
            .collect();
        if !next.is_quorum(|id| heard.contains(&id)) {
            let removed = self
                .raft()
                .membership()
                .members
                .iter()
                .find(|(id, member)| {
                    next.get(**id).is_none_or(|then| {
                        then.role == MemberRole::Leaving && then.role != member.role
                    })
                });
            let voters: Vec<MemberId> = next.incoming().collect();
            let heard_voters = voters.iter().filter(|id| heard.contains(id)).count();
            let about = removed.map_or(self.config.me, |(id, _)| *id);
            return Err(ChangeError::NoQuorum(about, heard_voters, voters.len()).into());
        }
        let body = next.emit();
        let entry = Entry::membership(body.len(), leader.time(now));
        Ok(Change::Propose(AppendEntry {
            entry,
            body: Some(body.into()),
        }))
    }

    /// Checks that this node may propose a membership.
    ///
    /// Only one change may be under way, and an entry of this leader's term must be committed:
    /// before that the leader does not know which changes earlier leaders have committed.
    pub(crate) fn may_change(&self) -> Result<(), CommandError> {
        self.must_lead()?;
        let is_under_way = self.raft().is_membership_uncommitted() && !mutated!(TwoChangesAtOnce);
        let knows_changes = self.raft().commit_is_current() || mutated!(ChangeBeforeOwnEntry);
        if guard!("change-during-transfer", self.raft().is_transferring())
            || !self.replica.is_term_safe()
            || guard!("change-before-own-entry", !knows_changes)
            // The entry would advance the log time, and fire timers with tokens of the former
            // timeline.
            || guard!("change-before-own-timeline", !self.is_founded())
        {
            return Err(CommandError::NotNow);
        }
        if guard!("two-changes-at-once", is_under_way) {
            Err(ChangeError::UnderWay.into())
        } else {
            Ok(())
        }
    }
}

/// Decisions on changes of the cluster's settings.
impl Changes<'_> {
    /// Returns a proposal for the initial settings of a new cluster. The leader proposes them
    /// before anything else. Returns `None` if the cluster already has its settings, or if this
    /// node cannot propose them now. A cluster that starts from another cluster's state keeps the
    /// service version of that state.
    #[inline]
    pub(crate) fn founding_settings(&self, time: &Timekeeper) -> Option<Change> {
        if self.is_founded() {
            return None;
        }

        let leader = self
            .leader
            .filter(|leader| self.may_propose_settings(leader))?;
        let current = self.raft().settings();
        let mut next = if current.service_version() == 0 {
            self.first_settings()
        } else {
            current.clone()
        };
        next.cluster = match self.peers.cluster() {
            known if known.is_complete() => known,
            _ if current.cluster.is_complete() => current.cluster,
            origin => origin.drawn(self.config.cluster_seed),
        };
        let (time, date) = time.time_of_founding(self.now, leader, self.raft())?;
        // A backup may come from a cluster with other disks.
        next.quota.derived = None;
        // The operator may have raised the lease wait after the backup was taken.
        let wait = next
            .timeline
            .lease_wait_s()
            .max(self.config.settings.timeline.lease_wait_s());
        next.timeline = next
            .timeline
            .next(self.raft().log().last() + 1, time, date)
            .with_lease_wait_s(wait);
        Some(Change::Propose(self.settings_entry(&next, leader)))
    }

    /// Returns the settings change that upgrades the cluster to the service version and data format
    /// of this program. The change also lifts an operator's hold on upgrades. The caller has
    /// checked that the members support the new version and format.
    pub(crate) fn upgrade(&self) -> Result<Change, CommandError> {
        let current = self.raft().settings();
        let versions = &self.config.service;
        // This node is about to stop at the settings in force, if it does not fit them.
        versions
            .check(&current.service)
            .map_err(|_| CommandError::NotNow)?;
        // Without a new version no replica tells its service about the entry, so the schemas must
        // stay.
        let service = match versions.version() > current.service_version() {
            true => Arc::clone(versions.own()),
            false => Arc::new(current.service.with_format(versions.own().format())),
        };
        let version_since = self.raft().log().last() + 1;
        self.settings(&Settings {
            service,
            version_since,
            is_upgrade_held: false,
            ..current.clone()
        })
    }

    /// Returns the settings change that blocks upgrades of the service's version until an operator
    /// releases them.
    pub(crate) fn hold_upgrade(&self) -> Result<Change, CommandError> {
        self.must_lead()?;
        self.settings(&Settings {
            is_upgrade_held: true,
            ..self.raft().settings().clone()
        })
    }

    /// Allows upgrades of the service again, after an operator has put them on hold. `without`
    /// lists unresponsive nodes that the upgrade should not wait for. If the list is not empty and
    /// an upgrade is pending, the version changes at once or the command fails.
    pub(crate) fn release_upgrade(&self, without: &[NodeId]) -> Result<Change, CommandError> {
        let leader = self.must_lead()?;
        let membership = self.raft().membership();
        if let Some(unknown) = without.iter().find(|node| !membership.expects(**node)) {
            return Err(ChangeError::Unknown(*unknown).into());
        }
        let upgrade = leader.upgrade(self.now, self.execution.agrees_to_upgrade(), self.raft());
        let Some(upgrade) = upgrade.filter(|_| !without.is_empty()) else {
            return self.settings(&Settings {
                is_upgrade_held: false,
                ..self.raft().settings().clone()
            });
        };
        let released = upgrade.clone().released(without);
        if !released.is_ready() {
            return Err(CommandError::CannotRelease(released.to_string()));
        }
        if let Some(node) = without.iter().find(|node| !upgrade.waits_for(**node)) {
            let why = format!(
                "{node} answers, and has the new program; repeat the command without naming it"
            );
            return Err(CommandError::CannotRelease(why));
        }
        if !membership.is_quorum(|id| !upgrade.waits_for(id.node())) {
            let why = format!("no majority has a program of {}", upgrade.target());
            return Err(CommandError::CannotRelease(why));
        }
        self.upgrade()
    }

    /// Returns the change that sets the cluster setting `name` to `value`. Fails if this node is
    /// not the leader.
    pub(crate) fn set(&self, name: &str, value: u64) -> Result<Change, CommandError> {
        self.must_lead()?;
        self.settings(&self.raft().settings().with(name, value)?)
    }

    /// Returns the change that sets the quota to `bytes`, or back to its default.
    pub(crate) fn set_quota(&self, bytes: Option<u64>) -> Result<Change, CommandError> {
        if self.config.mode == Mode::Unreplicated {
            return Ok(Change::LocalQuota(Quota {
                explicit: bytes,
                derived: None,
            }));
        }
        self.must_lead()?;
        let mut next = self.raft().settings().clone();
        next.quota.explicit = bytes;
        self.settings(&next)
    }

    /// Returns the change that adapts the default quota to the disks of the voters, if one is
    /// needed.
    pub(crate) fn derive_quota(&self, own_disk_size: Option<u64>) -> Result<Change, CommandError> {
        let followers = self.must_lead()?.followers();
        let disk_size = |voter| {
            if voter == self.config.me {
                own_disk_size
            } else {
                followers.get(voter)?.reported().disk_size()
            }
        };

        let current = self.raft().settings();
        match current
            .quota
            .derive(self.raft().membership().incoming().map(disk_size))
        {
            Some(quota) => self.settings(&Settings {
                quota,
                ..current.clone()
            }),
            None => Ok(Change::None),
        }
    }

    /// Returns a proposal to revoke the client authentication key with the number `key`
    /// (docs/internals/protocol/keys.md). If `undo` is set, the proposal makes the key valid again.
    ///
    /// A node refuses requests made with the key as soon as the revocation is in its log. The
    /// leader appends no such requests after that entry. Every replica ends the key's sessions when
    /// it executes the entry.
    fn revoke(&self, key: u32, undo: bool) -> Result<Change, CommandError> {
        self.must_lead()?;
        self.settings(&self.raft().settings().revoking(key, undo)?)
    }

    /// Handles an operator's command that all nodes skip an operation on which the service panics.
    /// The operation is at `position` within the log entry `index`. Returns the change of the
    /// cluster settings that this needs, if any.
    pub(crate) fn skip(&self, index: LogIndex, position: u8) -> Result<Change, CommandError> {
        let leader = self.must_lead()?;
        let halt = self
            .execution
            .halt()
            .filter(|halt| (halt.index, halt.position) == (index, position));
        let needed = halt.map(|halt| halt.skip(self.config.has_partitions));
        if self
            .raft()
            .settings()
            .skip(index)
            .covers(needed.unwrap_or(Skip::least(position)))
        {
            return Ok(Change::None);
        }
        let refused = |reason: String| Err(CommandError::CannotSkip { index, reason });
        let record = self
            .raft()
            .log()
            .read(index)
            .filter(|_| index <= self.raft().commit());
        if index > 0 && self.raft().log().settings_at(index).version_since == index {
            let why = "it changes the version of the service; restart the nodes one by one with a \
                       corrected program";
            return refused(why.to_owned());
        }
        if self.execution.applied() >= index {
            return refused(format!("{} has executed it", self.config.me.node()));
        }
        if self.execution.was_executed_before(index) {
            return refused(format!(
                "a majority executed it before the nodes were restarted, so its client may have \
                 got a reply. Start the previous program, or to lose that write, first start all \
                 nodes with `accept_changed_replies = {index}` in their entries of `nodes`"
            ));
        }
        if self.execution.halted().is_none_or(|at| at > index) {
            return refused("the service has not panicked on it, or before it".to_owned());
        }
        if let Some(at) = self
            .execution
            .halted()
            .filter(|at| *at < index && self.config.has_partitions)
        {
            return refused(format!(
                "a node may have answered it already; skip entry {at} first"
            ));
        }
        if !self.can_restore_before(index) {
            return refused("no state from before it is left, so all nodes would stop".to_owned());
        }
        let is_in_journal = self.raft().log().is_only_in_journal(index);
        let is_halted_there =
            self.execution.halted() == Some(index) && (record.is_some() || is_in_journal);
        if !is_halted_there && record.is_none() && is_in_journal {
            return Err(CommandError::NotNow);
        }
        if !is_halted_there && record.is_none_or(|record| record.entry.kind != EntryKind::Request) {
            return refused("it is no committed request".to_owned());
        }
        let is_bundle = record.is_some_and(|record| record.entry.request.operations() > 1);
        if needed.is_none() && (is_bundle || is_halted_there || position > 0) {
            return refused(format!(
                "the service has not panicked on its operation {position}"
            ));
        }
        for peer in self.peers.members() {
            let follower = leader.followers().get(*peer);
            match follower
                .and_then(|follower| follower.heard().map(|_| follower.reported().applied()))
            {
                None => {
                    let peer = peer.node();
                    return refused(format!(
                        "{peer} may have executed it, and does not answer; start or remove {peer}"
                    ));
                }
                Some(applied) if applied >= index => {
                    return refused(format!("{} has executed it", peer.node()));
                }
                Some(_) => {}
            }
        }
        match self
            .raft()
            .settings()
            .skipping(index, needed.unwrap_or(Skip::FIRST))
        {
            Some(next) => self.settings(&next),
            None => refused("too many entries are skipped already".to_owned()),
        }
    }

    /// Whether this node can return to a state before the entry at `index`, and execute its log
    /// again while skipping that entry. A durable node can do so at least after a restart.
    fn can_restore_before(&self, index: LogIndex) -> bool {
        let first = self.raft().log().first();
        let at = self.execution.halted().unwrap_or(index);
        let mut trusted = self.execution.trusted(self.snapshots.kept());
        self.config.durable
            || first == 1
            || trusted.any(|info| info.index < at && info.index + 1 >= first)
    }

    /// Returns the proposal of a log entry that changes the cluster's settings to `next`, or no
    /// change if the log already has these settings.
    pub(crate) fn settings(&self, next: &Settings) -> Result<Change, CommandError> {
        if next == self.raft().settings() {
            return Ok(Change::None);
        }
        let leader = self
            .leader
            .filter(|leader| self.is_founded() && self.may_propose_settings(leader));
        Ok(Change::Propose(
            self.settings_entry(next, leader.ok_or(CommandError::NotNow)?),
        ))
    }

    /// Whether the leader may propose settings now. Only one change may be under way.
    fn may_propose_settings(&self, leader: &Leader) -> bool {
        let raft = self.raft();
        !guard!(
            "two-settings-at-once",
            raft.log().settings_since() > raft.commit()
        ) && !raft.is_transferring()
            && leader.may_propose(self.now, self.replica)
    }

    /// Whether the log has this cluster's own settings. Until then, no other change is proposed.
    #[inline]
    fn is_founded(&self) -> bool {
        self.peers.has_own_settings(self.raft())
    }

    fn settings_entry(&self, next: &Settings, leader: &Leader) -> AppendEntry {
        let body = next.emit();
        AppendEntry {
            entry: Entry::settings(body.len(), leader.time(self.now)),
            body: Some(body),
        }
    }

    /// The settings with which this node begins a new cluster.
    fn first_settings(&self) -> Settings {
        let limits = &self.config.limits;
        let own = self.config.service.own();
        let service = Arc::new(own.with_format(crate::Format::OLDEST));
        Settings {
            service,
            reply_max: limits.reply_max,
            request_max: limits.request_max,
            ..self.config.settings.clone()
        }
    }
}

/// Maps an error to the machine-readable reason code of a refusal.
fn reason(error: &CommandError) -> RefusalReason {
    match error {
        CommandError::NotLeader { .. } => RefusalReason::NotLeader,
        CommandError::NotNow
        | CommandError::Reading
        | CommandError::Change(ChangeError::UnderWay) => RefusalReason::Busy,
        CommandError::NotLost { .. }
        | CommandError::CannotSkip { .. }
        | CommandError::CannotRelease(_)
        | CommandError::Damaged(_) => RefusalReason::Conflict,
        CommandError::Outdated(_) => RefusalReason::Outdated,
        CommandError::Invalid(invalid) => invalid.reason(),
        CommandError::Refused { reason, .. } => *reason,
        CommandError::Setting(_) => RefusalReason::InvalidCommand,
        CommandError::Unreplicated => RefusalReason::Unsupported,
        CommandError::Change(ChangeError::Unknown(_) | ChangeError::NotListed(_)) => {
            RefusalReason::UnknownNode
        }
        CommandError::Change(
            ChangeError::AlreadyMember(_)
            | ChangeError::AddressTaken(_)
            | ChangeError::Elsewhere(..)
            | ChangeError::StillRuns(..)
            | ChangeError::Outdated(_),
        ) => RefusalReason::Conflict,
        CommandError::Change(ChangeError::LastVoter(_)) => RefusalReason::LastVoter,
        CommandError::Change(ChangeError::NoQuorum(..)) => RefusalReason::NoQuorum,
        CommandError::Change(ChangeError::Full | ChangeError::NotVoter(_)) => RefusalReason::Other,
    }
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::applier::Halt;
    use crate::id::{ClusterId, Incarnation};
    use crate::node::fixture::*;

    fn changes<'a>(parts: &'a Parts, leader: Option<&'a Leader>, now: Instant) -> Changes<'a> {
        let Parts {
            config,
            replica,
            peers,
            execution,
            snapshots,
            ..
        } = parts;
        Changes {
            now,
            config,
            replica,
            leader,
            peers,
            execution,
            snapshots,
        }
    }

    #[test]
    fn a_follower_refuses_a_change_and_a_recovery_and_names_its_leader() {
        let parts = Parts::following(|_| {});
        let leader = NodeId(2);
        assert_eq!(
            changes(&parts, None, START).remove(NodeId(3)).err(),
            Some(CommandError::NotLeader {
                leader: Some(leader)
            })
        );
        assert_eq!(
            changes(&parts, None, START).recover().err(),
            Some(CommandError::NotLost { leader })
        );
        assert!(matches!(
            changes(&Parts::new(|_| {}), None, START).recover(),
            Ok(Change::Recover(_))
        ));
    }

    #[test]
    fn a_change_waits_for_an_entry_of_this_term_and_for_the_change_before() {
        let (mut parts, mut leader) = Parts::elected(|_| {});
        assert_eq!(
            changes(&parts, Some(&leader), START).may_change(),
            Err(CommandError::NotNow)
        );
        parts.acknowledge(START, &mut leader, 2);
        let admitted = changes(&parts, Some(&leader), START).admit(&Applicant::announced(
            NodeId(4),
            addresses(4),
            true,
        ));
        let Ok(Change::Propose(entry)) = admitted else {
            panic!("{admitted:?}")
        };
        parts.extend(vec![entry]);
        assert_eq!(
            changes(&parts, Some(&leader), START).may_change(),
            Err(ChangeError::UnderWay.into())
        );
    }

    #[test]
    fn a_member_is_removed_only_if_a_quorum_of_the_others_was_heard_lately() {
        let (mut parts, mut leader) = Parts::leading(|_| {});
        parts.acknowledge(at(101), &mut leader, 2);
        let changes = changes(&parts, Some(&leader), at(101));
        assert!(matches!(changes.remove(NodeId(3)), Ok(Change::Propose(_))));
        assert_eq!(
            changes.remove(NodeId(2)).err(),
            Some(ChangeError::NoQuorum(member(2), 1, 2).into())
        );
    }

    #[test]
    fn a_process_replaces_only_a_silent_member_whose_place_it_has() {
        let (mut parts, mut leader) = Parts::leading(|_| {});
        parts.acknowledge(at(101), &mut leader, 2);
        let changes = changes(&parts, Some(&leader), at(101));
        let admit = |node, at, after, join| {
            let applicant = Applicant::announced(NodeId(node), addresses(at), false);
            changes
                .admit(&Applicant {
                    boot_id: 77,
                    after: Incarnation(after),
                    join,
                    ..applicant
                })
                .map(drop)
        };
        assert_eq!(
            [
                admit(3, 3, 1, false),
                admit(3, 9, 1, true),
                admit(4, 4, 0, true)
            ],
            [Ok(()), Ok(()), Ok(())]
        );
        for (refused, error) in [
            (
                admit(3, 9, 1, false),
                ChangeError::Elsewhere(member(3), addresses(3).peers),
            ),
            (admit(3, 3, 0, true), ChangeError::Outdated(NodeId(3))),
            (
                admit(2, 9, 1, true),
                ChangeError::StillRuns(member(2), addresses(2).peers),
            ),
            (
                admit(1, 9, 1, true),
                ChangeError::StillRuns(member(1), addresses(1).peers),
            ),
            (admit(4, 4, 0, false), ChangeError::NotListed(NodeId(4))),
        ] {
            assert_eq!(refused, Err(error.into()));
        }
    }

    fn current_state(parts: &Parts) -> Precondition {
        let raft = parts.replica.raft();
        Precondition::new(
            parts.peers.cluster(),
            raft.term(),
            raft.log().config_index(),
        )
    }

    #[test]
    fn a_late_copy_of_a_command_does_not_undo_the_opposite_command() {
        let (mut parts, mut leader) = Parts::leading(|_| {});
        let add = AdminCommand::Add(Applicant::announced(NodeId(4), addresses(4), true).into());
        let opposites = [
            [add, AdminCommand::Remove(4)],
            [AdminCommand::Revoke(7), AdminCommand::Reinstate(7)],
            [AdminCommand::Quota(9), AdminCommand::DefaultQuota(())],
        ];
        let mut copies = Vec::new();
        for command in opposites.iter().flat_map(|pair| pair.iter().chain(pair)) {
            let seen = current_state(&parts);
            let decided = changes(&parts, Some(&leader), START).command(command, seen);
            let Ok(Change::Propose(entry)) = decided else {
                panic!("{command:?}: {decided:?}")
            };
            parts.extend(vec![entry]);
            parts.acknowledge(START, &mut leader, 2);

            let changes = changes(&parts, Some(&leader), START);
            assert!(matches!(
                changes.command(command, seen),
                Ok(Change::None | Change::Admitted(_))
            ));
            // A retry that has seen the result may be late too.
            copies.extend([(command, seen), (command, current_state(&parts))]);
            for (copy, seen) in &copies {
                assert!(
                    !matches!(changes.command(copy, *seen), Ok(Change::Propose(_))),
                    "{copy:?} after {command:?}"
                );
            }
        }
    }

    #[test]
    fn a_request_to_join_from_before_a_removal_is_refused() {
        let (mut parts, mut leader) = Parts::leading(|_| {});
        let announced = || Applicant::announced(NodeId(4), addresses(4), true);
        for command in [
            AdminCommand::Add(announced().into()),
            AdminCommand::Remove(4),
        ] {
            let decided =
                changes(&parts, Some(&leader), START).command(&command, current_state(&parts));
            let Ok(Change::Propose(entry)) = decided else {
                panic!("{command:?}: {decided:?}")
            };
            parts.extend(vec![entry]);
            parts.acknowledge(START, &mut leader, 2);
        }

        let changes = changes(&parts, Some(&leader), START);
        let admit = |after| {
            changes.admit(&Applicant {
                boot_id: 77,
                after: Incarnation(after),
                ..announced()
            })
        };
        assert_eq!(
            admit(0).err(),
            Some(ChangeError::Outdated(NodeId(4)).into())
        );
        assert!(matches!(admit(1), Ok(Change::Propose(_))));
    }

    #[test]
    fn each_part_of_a_precondition_must_match() {
        let parts = Parts::new(|_| {});
        let changes = changes(&parts, None, START);
        let now = current_state(&parts);
        assert!(matches!(
            changes.command(&AdminCommand::Recover(1), now),
            Ok(Change::Recover(_))
        ));

        for seen in [
            Precondition::new(
                ClusterId(now.cluster().0 + 1),
                now.term(),
                now.config_index(),
            ),
            Precondition::new(now.cluster(), now.term() + 1, now.config_index()),
            Precondition::new(now.cluster(), now.term(), now.config_index() + 1),
        ] {
            assert!(matches!(
                changes.command(&AdminCommand::Recover(1), seen),
                Err(CommandError::Outdated(_))
            ));
        }
    }

    #[test]
    fn a_leader_steps_down_instead_of_removing_itself() {
        let (parts, leader) = Parts::leading(|_| {});
        assert!(matches!(
            changes(&parts, Some(&leader), START).remove(NodeId(1)),
            Ok(Change::StepDown(Some(_)))
        ));
    }

    #[test]
    fn a_leaving_leader_transfers_leadership_instead_of_completing_its_removal() {
        let (mut parts, mut leader) = Parts::leading(|_| {});
        // A real leader would have inherited this entry from its predecessor.
        let joint =
            changes(&parts, Some(&leader), START).membership(&group().without(NodeId(1)).unwrap());
        let Ok(Change::Propose(entry)) = joint else {
            panic!("{joint:?}")
        };
        parts.extend(vec![entry]);
        parts.acknowledge(START, &mut leader, 2);
        parts.acknowledge(START, &mut leader, 3);

        let step = changes(&parts, Some(&leader), START).next_step();
        assert!(matches!(step, Some(Change::Transfer(_))), "{step:?}");
    }

    #[test]
    fn an_entry_is_skipped_only_after_a_panic_and_if_no_member_may_have_executed_it() {
        let (mut parts, mut leader) = Parts::elected(|_| {});
        let may_skip =
            |parts: &Parts, leader: &Leader| changes(parts, Some(leader), START).skip(2, 0).is_ok();
        parts.log_request(1, 2);
        parts.acknowledge(START, &mut leader, 2);
        parts.execution.handle_halted(
            Some(Halt {
                index: 2,
                position: 0,
                is_in_timer: false,
            }),
            &mut parts.out,
        );
        assert!(!may_skip(&parts, &leader), "member 3 was not heard");
        parts.acknowledge(START, &mut leader, 3);
        assert!(may_skip(&parts, &leader));
        parts.execution.handle_halted(None, &mut parts.out);
        assert!(!may_skip(&parts, &leader), "the service has not panicked");
    }
}
