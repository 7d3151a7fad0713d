//! Plans changes to the membership, settings and leadership, for the node to carry out.
//!
//! See docs/internals/protocol/membership.md#membership and
//! docs/internals/protocol/upgrades.md#settings.

use std::collections::BTreeSet;
use std::sync::Arc;

use bytes::Bytes;
use r2p2::Instant;
use r2p2::wire::KeyEpochs;

use crate::Format;
use crate::admin::{
    AdminCommand, AdminReply, Applicant, InvalidCommand, LeaderHint, Operation, Precondition,
    Refusal, RefusalReason, parse_node_id, provisional_cluster_id,
};
use crate::applier::Halt;
use crate::config::{Mode, NodeConfig};
use crate::consensus::Consensus;
use crate::id::{LogIndex, MemberId, NodeId};
use crate::log::LogRecord;
use crate::log::entry::{Entry, EntryKind};
use crate::log::key_budget::KeyBudget;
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

/// Term increment for a recovery, to get past any terms in which the lost members may have elected
/// leaders.
const RECOVERY_TERM_INCREMENT: u64 = 1 << 20;

const PROMOTABLE_LEARNER: MemberRole = MemberRole::Learner { promote: true };

#[derive(Debug)]
pub(crate) enum Change {
    None,
    Admitted(MemberId),
    Propose(AppendEntry),
    Transfer(MemberId),
    /// The leader was asked to remove itself, so it hands over to this successor, if any.
    StepDown(Option<MemberId>),
    Recover(LogRecord),
    AcceptTime,
    AcceptState,
    LocalQuota(Quota),
    /// Take a snapshot, unless the latest one covers this index or the current state.
    Snapshot(LogIndex),
}

pub(crate) struct ChangePlanner<'a> {
    pub(crate) now: Instant,
    pub(crate) config: &'a NodeConfig,
    pub(crate) replica: &'a Replica,
    pub(crate) leader: Option<&'a Leader>,
    pub(crate) peers: &'a Peers,
    pub(crate) execution: &'a Execution,
    pub(crate) snapshots: &'a Snapshots,
}

impl ChangePlanner<'_> {
    /// Skips the precondition if `command` has already taken effect, since it may be a
    /// retransmission.
    pub(crate) fn plan_command(
        &self,
        command: &AdminCommand,
        precondition: Precondition,
    ) -> Result<Change, CommandError> {
        let change = self.required_change(command, precondition)?;
        let has_effect = !matches!(change, Change::None | Change::Admitted(_));
        if has_effect && command.has_precondition() && !mutated!(PreconditionIgnored) {
            self.check_precondition(precondition)?;
        }
        Ok(change)
    }

    fn check_precondition(&self, precondition: Precondition) -> Result<(), CommandError> {
        if guard!(
            "command-for-other-cluster",
            precondition.cluster() != self.peers.cluster()
        ) {
            return Err(CommandError::Outdated("the cluster id"));
        }
        if guard!(
            "command-of-other-term",
            precondition.term() != self.raft().term()
        ) {
            return Err(CommandError::Outdated("the term"));
        }
        if guard!(
            "command-before-config-change",
            precondition.config_index() != self.raft().log().config_index()
        ) {
            return Err(CommandError::Outdated("the membership or a setting"));
        }

        Ok(())
    }

    /// Returns the change that `command` calls for, or [`Change::None`] if there is nothing to do.
    fn required_change(
        &self,
        command: &AdminCommand,
        precondition: Precondition,
    ) -> Result<Change, CommandError> {
        let raft = self.raft();
        let leader = raft.leader().map(|leader| u32::from(leader.node()));

        match *command {
            AdminCommand::Add(ref application) => self.admit(&application.to_applicant()?),
            AdminCommand::Init(ref founders)
                if provisional_cluster_id(&founders.boot_ids()?)
                    .agrees_with(self.peers.cluster()) =>
            {
                Ok(Change::None)
            }
            AdminCommand::Init(_) => Err(CommandError::refused(
                RefusalReason::Conflict,
                "this node already belongs to another cluster",
            )),
            AdminCommand::Remove(node) => {
                let node = parse_node_id(node)?;
                // An uncommitted removal can still be overwritten, so it's too early to report
                // success.
                let committed = raft.committed_membership();
                let is_removed =
                    committed.removed.contains_key(&node) && !committed.awaited.contains(&node);
                if is_removed {
                    Ok(Change::None)
                } else {
                    self.remove(node)
                }
            }
            AdminCommand::Transfer(0) => self.transfer_leadership(None),
            AdminCommand::Transfer(to) if Some(to) == leader => Ok(Change::None),
            AdminCommand::Transfer(to) => self.transfer_leadership(Some(parse_node_id(to)?)),
            AdminCommand::Set(ref setting) => self.change_setting(&setting.name, setting.value),
            AdminCommand::Quota(bytes) => self.set_quota(Some(bytes)),
            AdminCommand::DefaultQuota(()) => self.set_quota(None),
            AdminCommand::Hold(()) => self.hold_upgrade(),
            AdminCommand::Release(ref release) => {
                let without: Result<Vec<_>, _> =
                    release.without.iter().copied().map(parse_node_id).collect();
                self.release_upgrade(&without?)
            }
            AdminCommand::Revoke(key) => self.revoke_key(key),
            AdminCommand::Reinstate(key) => self.reinstate_key(key),
            AdminCommand::AcceptTime(()) => Ok(Change::AcceptTime),
            AdminCommand::AcceptState(node) if Some(node) == leader => Ok(Change::AcceptState),
            AdminCommand::AcceptState(_) => Err(CommandError::refused(
                RefusalReason::Busy,
                "the chosen node is not currently the leader; try again",
            )),
            AdminCommand::Skip(Operation { index, position }) => {
                let position = u8::try_from(position)
                    .map_err(|_| InvalidCommand::Invalid { what: "position" })?;
                self.skip_operation(index, position)
            }
            AdminCommand::Recover(node) if parse_node_id(node)? != self.config.me.node() => {
                Err(ChangeError::Unknown(parse_node_id(node)?).into())
            }
            AdminCommand::Recover(_) => {
                // A freshly recovered node isn't elected until its new term is persisted.
                let has_new_cluster =
                    raft.is_leader() || precondition.cluster() != self.peers.cluster();
                let is_alone = raft.membership().members.len() == 1;
                if is_alone && has_new_cluster {
                    Ok(Change::None)
                } else {
                    self.recover()
                }
            }
            AdminCommand::Snapshot(0) => self.request_snapshot(LogIndex::MAX),
            AdminCommand::Snapshot(min_index) => self.request_snapshot(min_index),
            AdminCommand::Chunk(_)
            | AdminCommand::Entries(_)
            | AdminCommand::KeyUse(_)
            | AdminCommand::Data(_) => Ok(Change::None),
        }
    }

    /// Requests a snapshot that covers `min_index`, or explains why this node can't take one.
    fn request_snapshot(&self, min_index: LogIndex) -> Result<Change, CommandError> {
        let divergence = self.execution.divergence();
        let missing = self.snapshots.shortfall_to_serve();

        if self.config.mode == Mode::Unreplicated {
            let why = "an unreplicated node takes no snapshots";
            return Err(CommandError::refused(RefusalReason::Unsupported, why));
        }
        if divergence.is_repair_held() {
            let why = "this replica differs from the majority and cannot take a snapshot; to save \
                               its state, stop it and copy its data directory";
            return Err(CommandError::refused(RefusalReason::Unsupported, why));
        }
        if divergence.diverged_at().is_some() {
            let why = "the state of this replica has diverged; try again";
            return Err(CommandError::refused(RefusalReason::Busy, why));
        }
        if missing > 0 {
            let why = format!(
                "{} needs at least {missing} more bytes of disk space for a snapshot; free up \
                         space there, or choose another node",
                self.config.me.node()
            );
            return Err(CommandError::refused(RefusalReason::NoSpace, why));
        }
        if self.execution.halted_at().is_some() {
            let why = "the service panicked on this node, so it cannot take a snapshot; \
                       `hovercraft doctor` says how to continue";
            return Err(CommandError::refused(RefusalReason::Conflict, why));
        }

        Ok(Change::Snapshot(min_index))
    }

    pub(crate) fn build_reply(&self, result: Result<Option<MemberId>, CommandError>) -> AdminReply {
        match result {
            Ok(member) => AdminReply::Accepted {
                epoch: self.raft().membership().epoch,
                member,
            },
            Err(error) => AdminReply::Refused(Refusal {
                reason: refusal_reason(&error),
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

    fn require_leader(&self) -> Result<&Leader, CommandError> {
        if self.config.mode == Mode::Unreplicated {
            return Err(CommandError::Unreplicated);
        }
        self.leader.ok_or_else(|| CommandError::NotLeader {
            leader: self.raft().leader().map(MemberId::node),
        })
    }
}

impl ChangePlanner<'_> {
    /// Returns the next step in adding `applicant` as a learner.
    ///
    /// If the node is still a member from before it lost its storage, the old member is removed
    /// first.
    pub(crate) fn admit(&self, applicant: &Applicant) -> Result<Change, CommandError> {
        self.check_can_change_membership()?;
        let Applicant {
            node,
            addresses,
            ref name,
            boot_id,
            last_incarnation,
            learner,
            join,
        } = *applicant;

        let latest = self.raft().membership();
        let Some((id, member)) = latest.member_of(node) else {
            if !join && !latest.awaited.contains(&node) {
                return Err(ChangeError::NotListed(node).into());
            }
            // A late copy of the process's request must not undo a `remove`.
            let was_removed_since = latest.removed.get(&node) > Some(&last_incarnation);
            if boot_id != UNCLAIMED && guard!("join-after-removal", was_removed_since) {
                return Err(ChangeError::Outdated(node).into());
            }

            let (id, next) = latest.with_learner(node, addresses, !learner, last_incarnation)?;
            return self.propose_membership(&next.claimed_by(id, boot_id, name.as_ref()));
        };

        let member_boot_id = latest.boot_ids.get(&id).copied();
        if boot_id == UNCLAIMED && member.addresses != addresses {
            Err(ChangeError::AlreadyMember(id).into())
        } else if boot_id == UNCLAIMED || member_boot_id == Some(boot_id) {
            // The process may use the identity only once it's committed. Otherwise a deposed leader
            // and its successor could give it to two processes.
            match self.raft().committed_membership().get(id) {
                Some(_) => Ok(Change::Admitted(id)),
                None => Ok(Change::None),
            }
        } else if guard!(
            "join-over-later-incarnation",
            id.incarnation() > last_incarnation
        ) {
            // A late request from an earlier process must not evict its replacement.
            Err(ChangeError::Outdated(node).into())
        } else if member_boot_id == Some(UNCLAIMED) {
            // No process has used this identity yet, so there are no promises to break.
            let next =
                latest
                    .with_addresses(&[(id, addresses)])?
                    .claimed_by(id, boot_id, name.as_ref());
            self.propose_membership(&next)
        } else {
            self.check_can_replace(id, applicant)?;
            // Until the node is added again, the remaining members would all look ready, and an
            // operator might stop the next one. Listing it as awaited prevents that.
            self.propose_membership(&latest.without(node)?.with_awaited([node]))
        }
    }

    fn check_can_replace(&self, id: MemberId, applicant: &Applicant) -> Result<(), CommandError> {
        let membership = self.peers.with_verified_addresses(self.raft().membership());
        let member = membership.get(id).ok_or(ChangeError::Unknown(id.node()))?;
        let address = member.addresses.peers;
        let has_same_name =
            applicant.name.is_some() && membership.names.get(&id) == applicant.name.as_ref();
        let may_be_running = id == self.config.me
            || self
                .require_leader()?
                .followers()
                .may_be_running(self.now, id);

        if !applicant.join && address != applicant.addresses.peers && !has_same_name {
            return Err(ChangeError::Elsewhere(id, address).into());
        }
        if may_be_running {
            return Err(ChangeError::StillRunning(id, address).into());
        }
        Ok(())
    }

    pub(crate) fn remove(&self, node: NodeId) -> Result<Change, CommandError> {
        self.check_can_change_membership()?;
        let next = self.raft().membership().without(node)?;
        if node == self.config.me.node() {
            Ok(Change::StepDown(self.successor()))
        } else {
            self.propose_membership(&next)
        }
    }

    /// Makes this node the only member after the majority was lost.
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
        let membership = self
            .raft()
            .membership()
            .with_sole_member(me, self.peers.heard_members())
            .ok_or(ChangeError::Unknown(me.node()))?;
        let body = Bytes::from(membership.emit());
        let log = self.raft().log();
        let entry = Entry::membership(body.len(), log.time_at(log.last()));

        Ok(Change::Recover(LogRecord {
            term: self.raft().term() + RECOVERY_TERM_INCREMENT,
            entry,
            body,
            arrived_at: self.now,
        }))
    }

    pub(crate) fn transfer_leadership(&self, to: Option<NodeId>) -> Result<Change, CommandError> {
        self.require_leader()?;
        let Some(to) = to else {
            return Ok(self.successor().map_or(Change::None, Change::Transfer));
        };
        if to == self.config.me.node() {
            return Ok(Change::None);
        }

        let membership = self.raft().membership();
        let (id, member) = membership.member_of(to).ok_or(ChangeError::Unknown(to))?;
        if !member.role.is_incoming() {
            return Err(ChangeError::NotVoter(id).into());
        }
        Ok(Change::Transfer(id))
    }

    pub(crate) fn successor(&self) -> Option<MemberId> {
        self.leader?.followers().successor(self.now, self.raft())
    }

    pub(crate) fn is_membership_settled(&self) -> bool {
        let membership = self.raft().membership();
        !membership.is_joint()
            && !membership
                .members
                .values()
                .any(|member| member.role == PROMOTABLE_LEARNER)
    }

    /// Completes a joint change, or else promotes a learner that has caught up.
    #[inline]
    pub(crate) fn next_membership_change(&self) -> Option<Change> {
        let membership = self.raft().membership();
        if self.is_membership_settled() || self.check_can_change_membership().is_err() {
            return None;
        }

        if let Some(next) = membership.leave_joint() {
            // The `raft` crate panics if the leader isn't a member of its group.
            let is_leaving = next.get(self.config.me).is_none();
            return if guard!("leader-settles-own-removal", is_leaving) {
                self.successor().map(Change::Transfer)
            } else {
                self.propose_membership(&next).ok()
            };
        }

        let followers = self.leader?.followers();
        let last = self.raft().log().last();
        let (caught_up, _) = membership
            .members
            .iter()
            .filter(|(_, member)| member.role == PROMOTABLE_LEARNER)
            .find(|(id, _)| followers.has_caught_up(self.now, **id, last))?;

        let next = membership.with_promoted(*caught_up).ok()?;
        self.propose_membership(&next).ok()
    }

    /// Fails unless we've recently heard from a quorum of `next`'s voters.
    pub(crate) fn propose_membership(&self, next: &Membership) -> Result<Change, CommandError> {
        let max_silence = self.config.timing.election_min();
        let now = self.now;
        let leader = self.require_leader()?;
        let responsive: BTreeSet<MemberId> = leader
            .followers()
            .recently_heard(now, max_silence)
            .chain([self.config.me])
            .collect();

        // The entry takes effect when it's appended. If its voters had no live quorum, the group
        // could neither commit it nor undo it.
        if !next.is_quorum(|id| responsive.contains(&id)) {
            // The error names the member being removed, or this node if there is none.
            let members = &self.raft().membership().members;
            let removed = members.iter().find(|(id, member)| {
                next.get(**id).is_none_or(|updated| {
                    updated.role == MemberRole::Leaving && updated.role != member.role
                })
            });
            let voters: Vec<MemberId> = next.incoming().collect();
            let responsive_voters = voters.iter().filter(|id| responsive.contains(id)).count();
            let subject = removed.map_or(self.config.me, |(id, _)| *id);
            return Err(ChangeError::NoQuorum(subject, responsive_voters, voters.len()).into());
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
    /// Only one change may be in flight. The leader must also have committed an entry in its own
    /// term, or it can't know which changes its predecessors committed.
    pub(crate) fn check_can_change_membership(&self) -> Result<(), CommandError> {
        self.require_leader()?;

        let is_change_in_flight =
            self.raft().is_membership_uncommitted() && !mutated!(TwoChangesAtOnce);
        let has_committed_own_entry =
            self.raft().has_committed_in_term() || mutated!(ChangeBeforeOwnEntry);
        if guard!("change-during-transfer", self.raft().is_transferring())
            || !self.replica.is_term_persisted()
            || guard!("change-before-own-entry", !has_committed_own_entry)
            // The entry would advance log time and end sessions with the old timeline's tokens.
            || guard!("change-before-own-timeline", !self.has_initial_settings())
        {
            return Err(CommandError::NotNow);
        }
        if guard!("two-changes-at-once", is_change_in_flight) {
            return Err(ChangeError::InProgress.into());
        }

        Ok(())
    }
}

impl ChangePlanner<'_> {
    /// Proposes a new cluster's initial settings, which precede any other proposal.
    ///
    /// Returns `None` if the cluster already has settings or they can't be proposed yet. A cluster
    /// that starts from another cluster's state keeps that state's service version.
    #[inline]
    pub(crate) fn propose_initial_settings(&self, time: &Timekeeper) -> Option<Change> {
        if self.has_initial_settings() {
            return None;
        }

        let leader = self
            .leader
            .filter(|leader| self.can_propose_settings(leader))?;
        let current = self.raft().settings();
        let mut next = if current.service_version() == 0 {
            self.configured_settings(leader.founding_format())
        } else {
            current.clone()
        };
        next.cluster = match self.peers.cluster() {
            id if id.is_complete() => id,
            _ if current.cluster.is_complete() => current.cluster,
            partial_id => partial_id.complete_with(self.config.cluster_seed),
        };

        let (time, date) = time.initial_time(self.now, leader, self.raft(), self.execution)?;

        // A backup may come from a cluster with different disks. Its keys keep their budget until
        // ours are known, so that none is forgotten in the meantime.
        next.quota.derived = None;
        next.obsolete_revoked.clear();
        next.builds = self.own_build_in(next.service.format());

        // The operator may have raised the lease wait after the backup was taken.
        let configured_wait_s = self.config.settings.timeline.lease_wait_s();
        let lease_wait_s = next.timeline.lease_wait_s().max(configured_wait_s);
        let entry_index = self.raft().log().last() + 1;
        next.timeline = next
            .timeline
            .next(entry_index, time, date)
            .with_lease_wait_s(lease_wait_s);

        Some(Change::Propose(Self::settings_entry(&next, time)))
    }

    /// Upgrades the cluster to this build's service version and data format, and lifts any hold.
    ///
    /// The caller must have checked that the members support both.
    pub(crate) fn propose_upgrade(&self) -> Result<Change, CommandError> {
        let current = self.raft().settings();
        let versions = &self.config.service;
        // If we're incompatible with the current settings, we're about to stop.
        versions
            .check(&current.service)
            .map_err(|_| CommandError::NotNow)?;

        // Services are only notified of this entry if the version changes, so otherwise the schemas
        // must stay the same.
        let service = if versions.version() > current.service_version() {
            Arc::clone(versions.own())
        } else {
            Arc::new(current.service.with_format(versions.own().format()))
        };

        let version_since = self.raft().log().last() + 1;
        self.propose_settings(&Settings {
            // Without this, the keys would briefly take the whole quota of a small disk.
            keys: self.derive_key_budget(service.format(), current.quota, false),
            builds: if current.builds.is_empty() {
                self.own_build_in(service.format())
            } else {
                current.builds.clone()
            },
            service,
            version_since,
            is_upgrade_held: false,
            ..current.clone()
        })
    }

    /// The other members report their builds once they see that theirs is missing.
    fn own_build_in(&self, format: Format) -> Vec<u64> {
        Vec::from_iter((format >= Format::SECOND).then_some(self.config.build))
    }

    pub(crate) fn hold_upgrade(&self) -> Result<Change, CommandError> {
        self.require_leader()?;
        self.propose_settings(&Settings {
            is_upgrade_held: true,
            ..self.raft().settings().clone()
        })
    }

    /// Lifts the hold on upgrades, without waiting for the unresponsive nodes in `without`.
    ///
    /// If any nodes are listed and an upgrade is pending, it either happens immediately or the
    /// command fails.
    pub(crate) fn release_upgrade(&self, without: &[NodeId]) -> Result<Change, CommandError> {
        let leader = self.require_leader()?;
        let membership = self.raft().membership();
        if let Some(unknown) = without.iter().find(|node| !membership.is_expected(**node)) {
            return Err(ChangeError::Unknown(*unknown).into());
        }

        let agrees = self.execution.can_upgrade();
        let pending = leader.pending_upgrade(self.now, agrees, self.raft());
        let Some(upgrade) = pending.filter(|_| !without.is_empty()) else {
            return self.propose_settings(&Settings {
                is_upgrade_held: false,
                ..self.raft().settings().clone()
            });
        };

        let released = upgrade.clone().with_hold_released(without);
        if !released.is_ready() {
            return Err(CommandError::CannotRelease(released.to_string()));
        }
        if let Some(node) = without.iter().find(|node| !upgrade.is_waiting_for(**node)) {
            let why = format!(
                "{node} is responding and runs the new build; repeat the command without it"
            );
            return Err(CommandError::CannotRelease(why));
        }
        if !membership.is_quorum(|id| !upgrade.is_waiting_for(id.node())) {
            let why = format!("no majority runs a build with {}", upgrade.target());
            return Err(CommandError::CannotRelease(why));
        }

        self.propose_upgrade()
    }

    pub(crate) fn change_setting(&self, name: &str, value: u64) -> Result<Change, CommandError> {
        self.require_leader()?;
        self.propose_settings(&self.raft().settings().with_value(name, value)?)
    }

    pub(crate) fn set_quota(&self, bytes: Option<u64>) -> Result<Change, CommandError> {
        if self.config.mode == Mode::Unreplicated {
            return Ok(Change::LocalQuota(Quota {
                explicit: bytes,
                derived: None,
            }));
        }

        self.require_leader()?;
        let mut next = self.raft().settings().clone();
        next.quota.explicit = bytes;
        self.propose_settings(&next)
    }

    /// Updates the default quota and the default space for idempotency keys to match the disks.
    pub(crate) fn derive_quota(&self, own_disk_size: Option<u64>) -> Result<Change, CommandError> {
        let followers = self.require_leader()?.followers();
        let disk_size = |voter| {
            if voter == self.config.me {
                own_disk_size
            } else {
                followers.get(voter)?.reported().disk_size()
            }
        };

        let current = self.raft().settings();
        let membership = self.raft().membership();
        let quota = current
            .quota
            .derive_default(membership.incoming().map(disk_size))
            .unwrap_or(current.quota);

        let have_all_disks = membership.members.keys().all(|id| disk_size(*id).is_some());
        let keys = self.derive_key_budget(current.service.format(), quota, have_all_disks);

        if (quota, keys) == (current.quota, current.keys) {
            return Ok(Change::None);
        }
        self.propose_settings(&Settings {
            quota,
            keys,
            ..current.clone()
        })
    }

    fn derive_key_budget(&self, format: Format, quota: Quota, have_all_disks: bool) -> KeyBudget {
        let current = self.raft().settings().keys;
        match quota.derived {
            // A build of format 1 would drop the budget, and so hash other settings than its peers.
            _ if format < Format::SECOND => current,
            _ if !self.config.durable => KeyBudget {
                derived: self.config.settings.keys.derived,
                ..current
            },
            Some(capacity) => current.on_disks(capacity, have_all_disks),
            None => current,
        }
    }

    /// Nodes reject a key as soon as its revocation is in their log, but its sessions end only when
    /// the entry is executed.
    pub(crate) fn revoke_key(&self, key: u64) -> Result<Change, CommandError> {
        let epochs = self.accepted_key_epochs()?;
        self.propose_settings(&self.raft().settings().with_revocation(key, epochs)?)
    }

    fn reinstate_key(&self, key: u64) -> Result<Change, CommandError> {
        self.require_leader()?;
        let settings = self.raft().settings();
        self.propose_settings(&settings.with_revocation(key, KeyEpochs::NONE)?)
    }

    /// Forgets the revocations in epochs that no member accepts anymore.
    pub(crate) fn forget_revocations(&self) -> Result<Change, CommandError> {
        let settings = self.raft().settings();
        if settings.revoked.is_empty() {
            return Ok(Change::None);
        }
        match settings.with_revocations_within(self.accepted_key_epochs()?) {
            Some(next) => self.propose_settings(&next),
            None => Ok(Change::None),
        }
    }

    /// Returns the epochs whose client keys some member may accept.
    ///
    /// The leader's own key file doesn't tell, because during a rotation a follower may still
    /// accept an epoch that the leader has dropped, and forward those requests.
    fn accepted_key_epochs(&self) -> Result<KeyEpochs, CommandError> {
        let followers = self.require_leader()?.followers();
        let accepted_by = |id: &MemberId| {
            if *id == self.config.me || mutated!(EpochsOfLeaderOnly) {
                return self.config.key_epochs;
            }
            followers
                .get(*id)
                .map_or(KeyEpochs::ALL, |follower| follower.reported().key_epochs())
        };
        let members = self.raft().membership().members.keys();
        Ok(members
            .map(accepted_by)
            .fold(self.config.key_epochs, KeyEpochs::union))
    }

    /// Makes all nodes skip an operation on which the service panics.
    pub(crate) fn skip_operation(
        &self,
        index: LogIndex,
        position: u8,
    ) -> Result<Change, CommandError> {
        let leader = self.require_leader()?;
        let halt = self
            .execution
            .halt()
            .filter(|halt| (halt.index, halt.position) == (index, position));
        let required_skip = halt.map(|halt| halt.skip());
        let existing_skip = self.raft().log().skip_at(index, LogIndex::MAX);
        let is_decided = match required_skip {
            Some(required) => existing_skip.contains(required),
            None => existing_skip.affects(position),
        };
        if is_decided {
            return Ok(Change::None);
        }

        // Read before the checks, so that any WAL read is scheduled even if one of them fails.
        let log = self.raft().log();
        let record = match log.read(index) {
            Some(record) if index <= self.raft().commit() => Some(record),
            _ => None,
        };
        self.check_safe_to_skip(index)?;

        let is_in_wal = log.is_only_in_wal(index);
        let is_halted_at_index =
            self.execution.halted_at() == Some(index) && (record.is_some() || is_in_wal);
        if !is_halted_at_index && record.is_none() && is_in_wal {
            return Err(CommandError::NotNow);
        }
        if !is_halted_at_index
            && record.is_none_or(|record| record.entry.kind != EntryKind::Request)
        {
            return Err(cannot_skip(index, "it is not a committed request"));
        }
        let is_bundle = record.is_some_and(|record| record.entry.request.operations() > 1);
        if required_skip.is_none() && (is_bundle || is_halted_at_index || position > 0) {
            let why = format!("the service has not panicked on its operation {position}");
            return Err(cannot_skip(index, why));
        }
        self.check_no_follower_executed(leader, index)?;

        let skip = required_skip.unwrap_or(Skip::operation(position));
        if log.settings_at(index - 1).has_format_2() {
            // Our own failures include those that were decided before.
            let calls = required_skip.unwrap_or(existing_skip.union(skip));
            let next = log.settings();
            return self
                .propose_settings(&next.with_verdict(index, calls.union(Skip::BY_OPERATOR)));
        }
        match self.raft().settings().with_skip(index, skip) {
            Some(next) => self.propose_settings(&next),
            None => Err(cannot_skip(index, "too many entries are already skipped")),
        }
    }

    /// Makes all nodes drop these `calls`, on which our own service has halted.
    pub(crate) fn propose_verdict(
        &self,
        index: LogIndex,
        calls: Skip,
    ) -> Result<Change, CommandError> {
        self.check_safe_to_skip(index)?;
        self.propose_settings(&self.raft().settings().with_verdict(index, calls))
    }

    fn check_safe_to_skip(&self, index: LogIndex) -> Result<(), CommandError> {
        // A session callback may also fail in such an entry.
        let halt = self.execution.halt().filter(|halt| halt.index == index);
        let is_callback = halt.is_some_and(|halt| halt.failure.is_some());
        if index > 0 && self.raft().log().settings_at(index).version_since == index && !is_callback
        {
            let why = "it changes the version of the service; restart the nodes one by one with a \
                               fixed build";
            return Err(cannot_skip(index, why));
        }
        if self.execution.applied() >= index {
            let why = format!("{} has executed it", self.config.me.node());
            return Err(cannot_skip(index, why));
        }
        if self.execution.was_executed_before(index) {
            let why = format!(
                "a majority executed it before the nodes were restarted, so its client may have \
                 received a reply. Start the previous build, or to lose that write, first start \
                 all nodes with `accept_changed_replies = {index}` in their entries of `nodes`"
            );
            return Err(cannot_skip(index, why));
        }

        let halted = self.execution.halted_at();
        if halted.is_none_or(|halted_at| halted_at > index) {
            let why = "the service has not panicked on it, or before it";
            return Err(cannot_skip(index, why));
        }
        if let Some(at) = halted.filter(|at| *at < index && self.config.has_partitions) {
            let why = format!("a node may have answered it already; skip entry {at} first");
            return Err(cannot_skip(index, why));
        }
        if !self.can_restore_before(index) {
            let why = "the leader keeps its data only in memory, and has no earlier state to \
                       replay from. Unless another node has one, a fixed build cannot help either. \
                       Restore a backup or start a new cluster, with a `data_dir`";
            return Err(cannot_skip(index, why));
        }

        Ok(())
    }

    /// Checks that every follower has reported in, and that none has executed the entry at `index`.
    fn check_no_follower_executed(
        &self,
        leader: &Leader,
        index: LogIndex,
    ) -> Result<(), CommandError> {
        for member in self.peers.members() {
            let peer = member.node();
            let follower = leader.followers().get(*member);
            let Some(follower) = follower.filter(|follower| follower.heard().is_some()) else {
                let why = format!(
                    "{peer} may have executed it, and does not answer; start or remove {peer}"
                );
                return Err(cannot_skip(index, why));
            };
            if follower.reported().applied() >= index {
                return Err(cannot_skip(index, format!("{peer} has executed it")));
            }
        }

        Ok(())
    }

    /// Whether this node can roll back to before `index` and replay its log without that entry. A
    /// durable node always can, if necessary by restarting.
    fn can_restore_before(&self, index: LogIndex) -> bool {
        let first_index = self.raft().log().first();
        let halted_at = self.execution.halted_at().unwrap_or(index);
        let mut snapshots = self.execution.trusted_snapshots(self.snapshots.fetchable());

        self.config.durable
            || self.execution.halt().is_some_and(Halt::is_intact)
            || first_index == 1
            || snapshots
                .any(|snapshot| snapshot.index < halted_at && snapshot.index + 1 >= first_index)
    }

    pub(crate) fn propose_settings(&self, next: &Settings) -> Result<Change, CommandError> {
        if next == self.raft().settings() {
            return Ok(Change::None);
        }

        let leader = self
            .leader
            .filter(|leader| self.has_initial_settings() && self.can_propose_settings(leader))
            .ok_or(CommandError::NotNow)?;
        Ok(Change::Propose(Self::settings_entry(
            next,
            leader.time(self.now),
        )))
    }

    /// Whether the leader can propose settings now.
    ///
    /// Only one settings entry may be uncommitted at a time.
    fn can_propose_settings(&self, leader: &Leader) -> bool {
        let raft = self.raft();
        let has_uncommitted_settings = raft.log().settings_since() > raft.commit();

        !guard!("two-settings-at-once", has_uncommitted_settings)
            && !raft.is_transferring()
            && leader.may_propose(self.now, self.replica)
    }

    /// Whether the log contains this cluster's own settings, which must precede any other change.
    #[inline]
    fn has_initial_settings(&self) -> bool {
        self.peers.has_own_settings(self.raft())
    }

    fn settings_entry(next: &Settings, time: Instant) -> AppendEntry {
        let body = next.emit();
        AppendEntry {
            entry: Entry::settings(body.len(), time),
            body: Some(body),
        }
    }

    fn configured_settings(&self, format: Format) -> Settings {
        let limits = &self.config.limits;
        let build = self.config.service.own();
        Settings {
            service: Arc::new(build.with_format(format)),
            reply_max: limits.reply_max,
            request_max: limits.request_max,
            keys: self.derive_key_budget(format, Quota::default(), false),
            ..self.config.settings.clone()
        }
    }
}

fn cannot_skip(index: LogIndex, reason: impl Into<String>) -> CommandError {
    CommandError::CannotSkip {
        index,
        reason: reason.into(),
    }
}

fn refusal_reason(error: &CommandError) -> RefusalReason {
    match error {
        CommandError::NotLeader { .. } => RefusalReason::NotLeader,
        CommandError::NotNow
        | CommandError::Reading
        | CommandError::Change(ChangeError::InProgress) => RefusalReason::Busy,
        CommandError::NotLost { .. }
        | CommandError::CannotSkip { .. }
        | CommandError::CannotRelease(_)
        | CommandError::Damaged(_) => RefusalReason::Conflict,
        CommandError::Outdated(_) => RefusalReason::Outdated,
        CommandError::Invalid(invalid) => invalid.refusal_reason(),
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
            | ChangeError::StillRunning(..)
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
    use crate::applier::{Cause, Halt};
    use crate::id::{ClusterId, Incarnation};
    use crate::membership::HostName;
    use crate::node::fixture::*;

    fn changes<'a>(
        parts: &'a Parts,
        leader: Option<&'a Leader>,
        now: Instant,
    ) -> ChangePlanner<'a> {
        let Parts {
            config,
            replica,
            peers,
            execution,
            snapshots,
            ..
        } = parts;
        ChangePlanner {
            now,
            config,
            replica,
            leader,
            peers,
            execution,
            snapshots,
        }
    }

    /// Appends the entry that `plan` must propose, and has member 2 acknowledge it.
    #[track_caller]
    fn replicate(
        parts: &mut Parts,
        leader: &mut Leader,
        plan: impl FnOnce(ChangePlanner<'_>) -> Result<Change, CommandError>,
    ) {
        let change = plan(changes(parts, Some(leader), START));
        let Ok(Change::Propose(entry)) = change else {
            panic!("no entry was proposed: {change:?}")
        };
        parts.extend(vec![entry]);
        parts.acknowledge(START, leader, 2);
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
            changes(&parts, Some(&leader), START).check_can_change_membership(),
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
            changes(&parts, Some(&leader), START).check_can_change_membership(),
            Err(ChangeError::InProgress.into())
        );
    }

    #[test]
    fn a_member_is_removed_only_if_a_quorum_of_the_others_was_heard_recently() {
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
                    last_incarnation: Incarnation(after),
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
                ChangeError::StillRunning(member(2), addresses(2).peers),
            ),
            (
                admit(1, 9, 1, true),
                ChangeError::StillRunning(member(1), addresses(1).peers),
            ),
            (admit(4, 4, 0, false), ChangeError::NotListed(NodeId(4))),
        ] {
            assert_eq!(refused, Err(error.into()));
        }
    }

    /// A learner reports its name only once its log lists it. A pod that is rescheduled before then
    /// comes back without data, at another address.
    #[test]
    fn a_learner_that_never_caught_up_is_replaced_by_a_process_with_its_host_name() {
        let announced = Applicant::announced(NodeId(4), addresses(4), false);
        let first = Applicant {
            name: HostName::parse(b"four"),
            boot_id: 77,
            last_incarnation: Incarnation(1),
            ..announced.clone()
        };
        let second = Applicant {
            addresses: addresses(9),
            boot_id: 78,
            last_incarnation: Incarnation(2),
            join: false,
            ..first.clone()
        };

        for applicants in [&[&first][..], &[&announced, &first]] {
            let (mut parts, mut leader) = Parts::leading(|_| {});
            for applicant in applicants {
                replicate(&mut parts, &mut leader, |changes| changes.admit(applicant));
            }

            parts.acknowledge(at(101), &mut leader, 2);
            let change = changes(&parts, Some(&leader), at(101)).admit(&second);
            assert!(matches!(change, Ok(Change::Propose(_))), "{change:?}");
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
            replicate(&mut parts, &mut leader, |changes| {
                changes.plan_command(command, seen)
            });

            let changes = changes(&parts, Some(&leader), START);
            assert!(matches!(
                changes.plan_command(command, seen),
                Ok(Change::None | Change::Admitted(_))
            ));
            // A retry sent after seeing the result can also be delayed.
            copies.extend([(command, seen), (command, current_state(&parts))]);
            for (copy, seen) in &copies {
                assert!(
                    !matches!(changes.plan_command(copy, *seen), Ok(Change::Propose(_))),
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
            let seen = current_state(&parts);
            replicate(&mut parts, &mut leader, |changes| {
                changes.plan_command(&command, seen)
            });
        }

        let changes = changes(&parts, Some(&leader), START);
        let admit = |after| {
            changes.admit(&Applicant {
                boot_id: 77,
                last_incarnation: Incarnation(after),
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
            changes.plan_command(&AdminCommand::Recover(1), now),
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
                changes.plan_command(&AdminCommand::Recover(1), seen),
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
        replicate(&mut parts, &mut leader, |changes| {
            changes.propose_membership(&group().without(NodeId(1)).unwrap())
        });
        parts.acknowledge(START, &mut leader, 3);

        let step = changes(&parts, Some(&leader), START).next_membership_change();
        assert!(matches!(step, Some(Change::Transfer(_))), "{step:?}");
    }

    #[test]
    fn an_entry_is_skipped_only_after_a_panic_and_if_no_member_may_have_executed_it() {
        let (mut parts, mut leader) = Parts::elected(|_| {});
        let may_skip = |parts: &Parts, leader: &Leader| {
            changes(parts, Some(leader), START)
                .skip_operation(2, 0)
                .is_ok()
        };
        parts.log_request(1, 2);
        parts.acknowledge(START, &mut leader, 2);
        parts.execution.handle_halted(
            Some(Halt {
                index: 2,
                position: 0,
                cause: Cause::Write,
                failure: None,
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
