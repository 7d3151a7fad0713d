//! Sends a command to the leader, and repeats it until it has taken effect.

use std::time::Duration;

use hovercraft_core::admin::{
    AdminCommand, AdminReply, Applicant, MembersReport, Operation, Precondition, Query,
    RefusalReason, Release, parse_node_id,
};
use hovercraft_core::id::{GroupId, Incarnation, LogIndex, MemberId, NodeId, Term};
use hovercraft_core::membership::{Addresses, MemberRole};
use hovercraft_core::node::StatusReport;
use r2p2::{Address, Instant};

use super::error::{OperatorError, TransferError};
use super::overview::Overview;
use super::queries::{reports_for, request_addresses};
use super::{Operator, QUERY_TIMEOUT, RETRY_AFTER, SETTLE_TIME, Transport};
use crate::BoxFuture;

/// How long a `NoQuorum` or `Conflict` refusal must persist to be final, because a new leader needs
/// a moment to hear from all followers.
const REFUSAL_FINAL_AFTER: Duration = Duration::from_millis(500);

/// How to tell that a command has taken effect.
enum Goal<'a> {
    Members(&'a mut dyn FnMut(&MembersReport) -> bool),
    /// A predicate on the leader's status. Not evaluated while a membership or settings change is
    /// uncommitted.
    Leader(&'a mut dyn FnMut(&StatusReport) -> bool),
}

#[derive(Clone, Copy)]
struct Acceptance {
    at: Instant,
    term: Term,
}

#[derive(Default)]
struct Attempts {
    last_failure: Option<OperatorError>,
    refusal_streak: Option<RefusalStreak>,
    /// A leader accepted the command, or may have and the reply was lost.
    may_have_begun: bool,
    /// The incarnation that the first attempt at an `add` or `remove` targeted.
    incarnation: Option<Incarnation>,
}

#[derive(Clone, Copy)]
struct RefusalStreak {
    by: Address,
    since: Instant,
}

impl Attempts {
    /// Returns the precondition for `command`. Fails if it would now target a later incarnation of
    /// the node than its first attempt did.
    fn precondition(
        &mut self,
        command: &AdminCommand,
        report: &MembersReport,
    ) -> Result<Precondition, OperatorError> {
        let membership = &report.membership;
        let node = match command {
            AdminCommand::Add(application) => application.announced_node(),
            AdminCommand::Remove(node) => parse_node_id(*node).ok(),
            _ => None,
        };
        let Some(node) = node else {
            return Ok(report.precondition());
        };
        if report.has_later_membership {
            // The report doesn't show the latest membership, so return a precondition that fails.
            return Ok(Precondition::default());
        }

        let current = match command {
            // Ignore a current member, which may be the result of this very command.
            AdminCommand::Add(_) => membership.removed.get(&node).copied(),
            _ => membership.last_incarnations().get(&node).copied(),
        };
        let current = current.unwrap_or(Incarnation(0));
        let original = *self.incarnation.get_or_insert(current);
        if current > original {
            return Err(OperatorError::OtherIncarnation(node));
        }

        Ok(report.precondition())
    }
}

/// Result of an accepted command.
#[derive(Clone, Copy, PartialEq, Eq, Debug)]
pub struct Accepted {
    /// The node that accepted the command.
    pub by: Address,
    /// The membership epoch that contains the change or, if it is still in progress, the epoch in
    /// which it began.
    pub epoch: u64,
    /// The new member, if the command added one.
    pub member: Option<MemberId>,
}

impl Operator<dyn Transport + '_> {
    /// Sends a command to the leader, retrying until it is accepted, permanently refused, or
    /// `timeout` expires.
    ///
    /// Retrying after a lost reply is safe, because a command describes the desired state rather
    /// than a change.
    pub fn command<'a>(
        &'a mut self,
        command: &'a AdminCommand,
        timeout: Duration,
    ) -> BoxFuture<'a, Result<Accepted, OperatorError>> {
        Box::pin(async move {
            let deadline = self.now() + timeout;
            let mut attempts = Attempts::default();
            loop {
                if let Some(report) = self.members_for_attempt(&mut attempts, deadline).await?
                    && let Some(accepted) = self
                        .try_command(command, &report, &mut attempts, deadline)
                        .await?
                {
                    return Ok(accepted);
                }

                if self.now() >= deadline
                    && let Some(failure) = attempts.last_failure.take()
                {
                    return Err(failure);
                }
                self.pause().await?;
            }
        })
    }

    /// Fetches the membership for the next attempt.
    async fn members_for_attempt(
        &mut self,
        attempts: &mut Attempts,
        deadline: Instant,
    ) -> Result<Option<MembersReport>, OperatorError> {
        let remaining = deadline.since(self.now());
        match self.members(remaining).await {
            Ok(report) => Ok(Some(report)),
            Err(error) if error.is_silence() => {
                // A last round that the deadline cut short doesn't show that the nodes are down.
                if remaining >= QUERY_TIMEOUT || attempts.last_failure.is_none() {
                    attempts.last_failure = Some(error);
                }
                Ok(None)
            }
            Err(error) => Err(error),
        }
    }

    /// Sends a command once to the leader. Records a retryable failure in `attempts` and returns
    /// `None`.
    async fn try_command(
        &mut self,
        command: &AdminCommand,
        report: &MembersReport,
        attempts: &mut Attempts,
        deadline: Instant,
    ) -> Result<Option<Accepted>, OperatorError> {
        let Some(leader) = report.leader().map(|(_, leader)| leader.addresses.requests) else {
            attempts.last_failure = Some(OperatorError::NoLeader {
                epoch: report.membership.epoch,
            });
            return Ok(None);
        };

        let refused_since = attempts
            .refusal_streak
            .take()
            .filter(|streak| streak.by == leader);
        let timeout = deadline.since(self.now()).min(QUERY_TIMEOUT);

        let mut precondition = Precondition::default();
        if command.has_precondition() {
            match self.members_of(leader, timeout).await {
                Ok(report) => precondition = attempts.precondition(command, &report)?,
                Err(error)
                    if error.is_silence()
                        || matches!(error, OperatorError::OtherCluster { .. }) =>
                {
                    attempts.last_failure.get_or_insert(error);
                    return Ok(None);
                }
                Err(error) => return Err(error),
            }
        }

        let failure = match self
            .send_command(leader, command, precondition, timeout)
            .await
        {
            Ok(accepted) => {
                attempts.may_have_begun = true;
                if accepted.member.is_some() || !matches!(command, AdminCommand::Add(_)) {
                    return Ok(Some(accepted));
                }
                // The change has started but isn't committed yet.
                OperatorError::NotCommitted
            }
            Err(error) if error.is_silence() => {
                attempts.may_have_begun = true;
                attempts.last_failure.take().unwrap_or(error)
            }
            Err(OperatorError::Refused(refusal)) => {
                let now = self.now();
                let reason = refusal.reason;
                let error = OperatorError::Refused(refusal);
                match reason {
                    RefusalReason::NotLeader | RefusalReason::Busy | RefusalReason::Outdated => {}
                    RefusalReason::NoQuorum | RefusalReason::Conflict => {
                        let streak = refused_since.unwrap_or(RefusalStreak {
                            by: leader,
                            since: now,
                        });
                        attempts.refusal_streak = Some(streak);
                        if now.since(streak.since) >= REFUSAL_FINAL_AFTER {
                            return Err(error);
                        }
                    }
                    _ => return Err(error),
                }
                error
            }
            Err(error) => return Err(error),
        };
        attempts.last_failure = Some(failure);
        Ok(None)
    }

    /// Sends a command to the node at `address`, conditional on the state that it just reported.
    ///
    /// If that state changes in between, this retries for up to `timeout`.
    pub async fn command_to(
        &mut self,
        address: Address,
        command: &AdminCommand,
        timeout: Duration,
    ) -> Result<Accepted, OperatorError> {
        let deadline = self.now() + timeout;
        let report = self.members_of(address, timeout).await?;
        let mut precondition = report.precondition();

        loop {
            match self
                .send_command(address, command, precondition, timeout)
                .await
            {
                Err(OperatorError::Refused(refusal))
                    if refusal.reason == RefusalReason::Outdated && self.now() < deadline => {}
                result => return result,
            }

            precondition = self.members_of(address, timeout).await?.precondition();
            if !precondition.cluster().agrees_with(report.cluster) {
                return Err(OperatorError::OtherCluster {
                    address,
                    found: precondition.cluster(),
                    chosen: report.cluster,
                });
            }
        }
    }

    /// Sends `command` to one node and decodes the reply, turning a refusal into an error.
    pub(super) async fn send_command(
        &mut self,
        address: Address,
        command: &AdminCommand,
        precondition: Precondition,
        timeout: Duration,
    ) -> Result<Accepted, OperatorError> {
        let reply = self
            .ask_one(address, command.encode_with(precondition), timeout)
            .await?;

        match AdminReply::decode(&reply) {
            None => Err(OperatorError::Unreadable { address }),
            Some(AdminReply::Accepted { epoch, member }) => Ok(Accepted {
                by: address,
                epoch,
                member,
            }),
            Some(AdminReply::Refused(refusal)) => Err(OperatorError::Refused(refusal)),
        }
    }

    /// Sends a command to the leader and waits until `done` accepts the reported membership.
    ///
    /// The command is resent until then, because a change is lost if the leader fails before
    /// committing it.
    ///
    /// # Errors
    /// As for [`Operator::command`], plus [`OperatorError::NotYet`] if the change is incomplete
    /// after `timeout`, and [`OperatorError::Undecided`] if it may have begun.
    pub async fn command_until(
        &mut self,
        command: &AdminCommand,
        timeout: Duration,
        mut done: impl FnMut(&MembersReport) -> bool,
    ) -> Result<MembersReport, OperatorError> {
        self.retry_until(command, timeout, Goal::Members(&mut done))
            .await
    }

    /// Sends a command to the leader and waits until `done` accepts the leader's status.
    ///
    /// Reports are ignored while the leader has an uncommitted membership or settings change. Fails
    /// like [`Operator::command_until`].
    pub async fn command_until_status(
        &mut self,
        command: &AdminCommand,
        timeout: Duration,
        mut done: impl FnMut(&StatusReport) -> bool,
    ) -> Result<(), OperatorError> {
        self.retry_until(command, timeout, Goal::Leader(&mut done))
            .await?;
        Ok(())
    }

    /// Adds a node ahead of starting its process, and returns a committed membership that contains
    /// it.
    ///
    /// Succeeds if the node is already a member. Fails like [`Operator::command_until`].
    pub async fn add(
        &mut self,
        node: NodeId,
        addresses: Addresses,
        learner: bool,
        timeout: Duration,
    ) -> Result<MembersReport, OperatorError> {
        let command = AdminCommand::Add(Applicant::announced(node, addresses, learner).into());
        let is_added = |report: &MembersReport| {
            report
                .membership
                .member_of(node)
                .is_some_and(|(_, member)| member.role != MemberRole::Leaving)
        };
        self.command_until(&command, timeout, is_added).await
    }

    /// Removes a node, running or not, and returns a committed membership that neither contains it
    /// nor expects it to rejoin.
    ///
    /// Fails like [`Operator::command_until`].
    pub async fn remove(
        &mut self,
        node: NodeId,
        timeout: Duration,
    ) -> Result<MembersReport, OperatorError> {
        let is_removed = |report: &MembersReport| !report.membership.is_expected(node);
        self.command_until(&AdminCommand::Remove(node.into()), timeout, is_removed)
            .await
    }

    /// Transfers leadership to `to`, or to any other node if `None`.
    ///
    /// Returns the previous leader and a report that shows the new one.
    pub async fn transfer(
        &mut self,
        to: Option<NodeId>,
        timeout: Duration,
    ) -> Result<(NodeId, MembersReport), TransferError> {
        let report = self.members(timeout).await?;
        let old_leader = report.leader.ok_or(TransferError::NoLeader)?;
        let is_old_leader = |voter: MemberId| voter.node() == old_leader;
        if to.is_none() && report.membership.incoming().all(is_old_leader) {
            return Err(TransferError::OnlyVoter);
        }

        // A diverged leader hands over immediately, so every retry would cause two elections.
        if let Some((id, member)) = to.and_then(|to| report.membership.member_of(to))
            && self
                .status(member.addresses.requests, QUERY_TIMEOUT)
                .await
                .is_ok_and(|status| status.diverged_at.is_some())
        {
            return Err(TransferError::Diverged(id.node()));
        }

        let is_done = |report: &MembersReport| {
            report.leader.is_some_and(|leader| match to {
                Some(to) => leader == to,
                None => leader != old_leader,
            })
        };
        // Node id 0 means any other node.
        let command = AdminCommand::Transfer(to.map_or(0, u32::from));
        let report = self.command_until(&command, timeout, is_done).await?;
        Ok((old_leader, report))
    }

    /// Holds upgrades, so the active version stays the same even when all members run a newer
    /// build.
    ///
    /// Fails like [`Operator::command_until`].
    pub async fn hold_upgrade(&mut self, timeout: Duration) -> Result<(), OperatorError> {
        let is_held = |leader: &StatusReport| leader.is_upgrade_held;
        self.command_until_status(&AdminCommand::Hold(()), timeout, is_held)
            .await
    }

    /// Skips the operation at `index` that panicked the leader's service, and waits until the
    /// leader is past it.
    ///
    /// An entry may bundle several operations. The command identifies the exact one, so a late
    /// duplicate can't skip another. See docs/internals/protocol/panics.md#the-verdict.
    ///
    /// # Errors
    /// As for [`Operator::members_by_leader`] and [`Operator::command_until`], plus
    /// [`OperatorError::Unready`] if the leader is still replaying its log after an earlier skip or
    /// another member may have executed the operation, and [`OperatorError::PartlyExecuted`] if one
    /// has.
    pub async fn skip(&mut self, index: LogIndex, timeout: Duration) -> Result<(), OperatorError> {
        let deadline = self.now() + timeout;
        let halted_position = |status: &StatusReport| {
            if status.halted != Some(index) {
                return None;
            }
            u8::try_from(status.halted_position).ok()
        };

        // Find the operation's position in its bundle, or use 0 if the leader hasn't halted at
        // `index`.
        let position = loop {
            let report = self
                .members_by_leader(deadline.since(self.now()).max(SETTLE_TIME))
                .await?;
            let Some((_, leader)) = report.leader() else {
                break 0;
            };
            let status = self
                .status(
                    leader.addresses.requests,
                    deadline.since(self.now()).max(SETTLE_TIME),
                )
                .await?;

            match halted_position(&status) {
                Some(position) => {
                    let reasons = self.doubts_about_skip(index, &report, &status).await?;
                    if reasons.is_empty() {
                        break position;
                    }
                    if self.now() >= deadline {
                        return Err(OperatorError::Unready { timeout, reasons });
                    }
                    self.pause().await?;
                }
                None if !status.skipped.contains(&index) => break 0,
                None if status.applied >= index => return Ok(()),
                // The leader is replaying its log after an earlier skip, and may panic on another
                // operation.
                None if self.now() < deadline => self.pause().await?,
                None => {
                    let reasons = vec![format!("the leader has not replayed entry {index} yet")];
                    return Err(OperatorError::Unready { timeout, reasons });
                }
            }
        };

        let is_done = |leader: &StatusReport| {
            leader.skipped.contains(&index) && halted_position(leader) != Some(position)
        };
        let command = AdminCommand::Skip(Operation {
            index,
            position: position.into(),
        });
        self.command_until_status(&command, deadline.since(self.now()), is_done)
            .await
    }

    /// Describes the members that may have executed the operation on which `leader` has halted, and
    /// fails if one certainly has.
    ///
    /// The leader only knows which whole entries its followers have executed, but one that got
    /// further into a bundle may have answered the operation.
    async fn doubts_about_skip(
        &mut self,
        index: LogIndex,
        report: &MembersReport,
        leader: &StatusReport,
    ) -> Result<Vec<String>, OperatorError> {
        let statuses = self
            .statuses(&request_addresses(report), SETTLE_TIME)
            .await?;
        let overview = Overview::new(report.clone(), statuses);

        let mut doubts = Vec::new();
        for node in report.membership.members.keys().map(|id| id.node()) {
            let Some(member) = overview.status(node) else {
                doubts.push(format!(
                    "{node} may have executed it, and does not answer; start or remove {node}"
                ));
                continue;
            };

            let is_further = member.applied >= index
                || (member.halted == Some(index)
                    && member.halted_position > leader.halted_position);
            // After an earlier skip, a member may just be replaying faster than the leader.
            if is_further && !member.skipped.contains(&index) {
                return Err(OperatorError::PartlyExecuted {
                    node: member.node,
                    index,
                });
            }
            // The leader's build will panic at the same place. We can't wait for that, because a
            // diverged replica never gets there.
            if is_further || (member.halted.is_none() && member.build != leader.build) {
                doubts.push(format!(
                    "{node} has not halted at the leader's operation, and may execute it"
                ));
            }
        }
        Ok(doubts)
    }

    /// Releases held upgrades, and waits until the active version has changed.
    ///
    /// The upgrade proceeds even if the nodes in `without` are down. If `without` is empty, this
    /// also returns when the leader reports that the upgrade is waiting for a member. Fails like
    /// [`Operator::command_until`].
    pub async fn release_upgrade(
        &mut self,
        without: &[NodeId],
        timeout: Duration,
    ) -> Result<(), OperatorError> {
        let is_done = |leader: &StatusReport| {
            let has_changed = leader.active_version >= leader.build_version
                && leader.active_format >= leader.build_format;
            let is_waiting = without.is_empty() && leader.upgrade_waits.is_some();
            !leader.is_upgrade_held && (has_changed || is_waiting)
        };

        let without = without.iter().copied().map(u32::from).collect();
        let command = AdminCommand::Release(Release { without });
        self.command_until_status(&command, timeout, is_done).await
    }

    /// Returns the status of the node at `address` once its view of the leader is stable, or `None`
    /// on timeout.
    ///
    /// The view must hold for one second, or half of `timeout` if that is shorter. Call this before
    /// [`Operator::recover`], because a single status can mislead: a node has no leader during an
    /// election, and briefly keeps following a dead one.
    pub async fn steady_status(
        &mut self,
        address: Address,
        timeout: Duration,
    ) -> Result<Option<StatusReport>, OperatorError> {
        let deadline = self.now() + timeout;
        let mut status = self.status(address, timeout).await?;
        self.target.check_group(address, GroupId(status.group))?;

        let settle_time = SETTLE_TIME.min(timeout / 2);
        let mut stable_since = self.now();
        while self.now().since(stable_since) < settle_time {
            if self.now() >= deadline {
                return Ok(None);
            }
            self.pause().await?;

            let previous_leader = status.leader;
            status = self
                .status(address, deadline.since(self.now()).max(SETTLE_TIME))
                .await?;
            if status.leader != previous_leader {
                stable_since = self.now();
            }
        }
        Ok(Some(status))
    }

    /// Makes `node`, at `address`, continue as the only member after a majority was lost.
    ///
    /// Returns the node's membership report once it leads, or `None` if it accepted the command but
    /// didn't become leader within `timeout`.
    ///
    /// # Errors
    /// As for [`Operator::command_to`], plus [`OperatorError::HasLeader`] if any node reports a
    /// leader. If the node's state changes before the command arrives, the refusal is final,
    /// because the majority may be back. After [`OperatorError::Undecided`], the node may have
    /// recovered or may yet do so.
    pub fn recover(
        &mut self,
        node: NodeId,
        address: Address,
        timeout: Duration,
    ) -> BoxFuture<'_, Result<Option<MembersReport>, OperatorError>> {
        Box::pin(async move {
            let deadline = self.now() + timeout;
            let has_recovered = |report: &MembersReport| {
                report.leader == Some(node) && report.membership.members.len() == 1
            };

            self.forget_cluster();
            let initial = self.members_of(address, timeout).await?;
            if has_recovered(&initial) {
                return Ok(Some(initial));
            }

            self.set_member_addresses(request_addresses(&initial));
            let addresses = self.known_addresses();
            let replies = self
                .ask(&addresses, Query::Members.encode(), QUERY_TIMEOUT)
                .await?;
            for (address, report) in reports_for(self.target, &replies) {
                if let Some(leader) = report.leader {
                    return Err(OperatorError::HasLeader { address, leader });
                }
            }

            // From here on, silence may mean that the node acted and its replies were lost.
            let undecided = |error: OperatorError| {
                if error.is_silence() {
                    OperatorError::Undecided(Box::new(error))
                } else {
                    error
                }
            };
            let command = AdminCommand::Recover(node.into());
            self.send_command(address, &command, initial.precondition(), timeout)
                .await
                .map_err(undecided)?;

            loop {
                let report = self
                    .members_of(address, deadline.since(self.now()).max(SETTLE_TIME))
                    .await
                    .map_err(undecided)?;
                if has_recovered(&report) {
                    return Ok(Some(report));
                }
                if self.now() >= deadline {
                    return Ok(None);
                }
                self.pause().await?;
            }
        })
    }

    /// Resends a command to the current leader until `goal` is reached or `timeout` expires.
    fn retry_until<'a>(
        &'a mut self,
        command: &'a AdminCommand,
        timeout: Duration,
        mut goal: Goal<'a>,
    ) -> BoxFuture<'a, Result<MembersReport, OperatorError>> {
        Box::pin(async move {
            let deadline = self.now() + timeout;
            let mut attempts = Attempts::default();
            let mut accepted: Option<Acceptance> = None;
            // Older memberships prove nothing: a lagging node may report one from before a node
            // joined, which looks like a successful removal.
            let mut epoch_min = 0;
            loop {
                if let Some(report) = self.members_for_attempt(&mut attempts, deadline).await? {
                    // Only the leader can tell whether a command conflicts with the current state,
                    // so the goal counts only after it accepts. The exception is a transfer whose
                    // reply was lost, since a retry would make the new leader hand over too.
                    let is_transfer = matches!(command, AdminCommand::Transfer(_));
                    let may_be_done =
                        accepted.is_some() || (is_transfer && attempts.last_failure.is_some());
                    if may_be_done
                        && report.membership.epoch >= epoch_min
                        && self.is_goal_reached(&mut goal, &report).await?
                    {
                        return Ok(report);
                    }

                    let now = self.now();
                    let should_send = accepted.is_none_or(|last| {
                        last.term != report.term || now.since(last.at) >= RETRY_AFTER
                    });
                    if should_send
                        && let Some(Accepted { epoch, .. }) = self
                            .try_command(command, &report, &mut attempts, deadline)
                            .await?
                    {
                        if matches!(command, AdminCommand::Add(_) | AdminCommand::Remove(_)) {
                            epoch_min = epoch;
                        }
                        accepted = Some(Acceptance {
                            at: self.now(),
                            term: report.term,
                        });
                        attempts.last_failure = Some(OperatorError::NotYet {
                            epoch: report.membership.epoch,
                        });
                        continue;
                    }
                }

                if self.now() >= deadline
                    && let Some(failure) = attempts.last_failure.take()
                {
                    if attempts.may_have_begun && !matches!(failure, OperatorError::NotYet { .. }) {
                        return Err(OperatorError::Undecided(Box::new(failure)));
                    }
                    return Err(failure);
                }
                self.pause().await?;
            }
        })
    }

    /// Evaluates `goal` against `report`, or against the status of the leader that it names.
    async fn is_goal_reached(
        &mut self,
        goal: &mut Goal<'_>,
        report: &MembersReport,
    ) -> Result<bool, OperatorError> {
        let done = match goal {
            Goal::Members(done) => return Ok(done(report)),
            Goal::Leader(done) => done,
        };
        let Some((_, leader)) = report.leader() else {
            return Ok(false);
        };

        match self.status(leader.addresses.requests, QUERY_TIMEOUT).await {
            Ok(status) => {
                let is_leader = matches!(status.role.as_str(), "leader" | "unreplicated");
                Ok(is_leader && !status.is_changing && done(&status))
            }
            Err(OperatorError::NoReply { .. }) => Ok(false),
            Err(error) => Err(error),
        }
    }
}
